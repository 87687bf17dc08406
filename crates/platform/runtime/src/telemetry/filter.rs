//! Filters log events by the levels of a [`LogSpec`](super::LogSpec).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::tasks::lock;

/// Converts a `tracing` target to a logger name by removing the `quorate_` prefix and replacing
/// `::` with dots. The `quorate_node_*` crates are placed below `node`. Explicit dotted targets are
/// unchanged.
pub(super) fn logger(target: &str) -> Cow<'_, str> {
    let target = target.strip_prefix("quorate_").unwrap_or(target);
    if let Some(part) = target.strip_prefix("node_") {
        Cow::Owned(format!("node.{}", part.replace("::", ".")))
    } else if target.contains("::") {
        Cow::Owned(target.replace("::", "."))
    } else {
        Cow::Borrowed(target)
    }
}

/// A `tracing` layer that filters events by logger. A logger without its own level inherits that of
/// its nearest ancestor in the dotted hierarchy.
#[derive(Debug, Clone)]
pub(super) struct LevelFilterLayer {
    pub(super) default: LevelFilter,
    pub(super) loggers: BTreeMap<String, LevelFilter>,
    /// Log levels that apply only to the named logger, and not to loggers below it in the dotted
    /// hierarchy.
    pub(super) exact: BTreeMap<String, LevelFilter>,
    /// The top-level logger names (up to the first dot) of all components that have tried to log.
    pub(super) seen_components: Arc<Mutex<BTreeSet<String>>>,
}

fn top_level_name(logger: &str) -> &str {
    logger.split('.').next().unwrap_or(logger)
}

impl LevelFilterLayer {
    fn level_for(&self, target: &str) -> LevelFilter {
        if target == super::AUDIT_TARGET {
            return LevelFilter::INFO;
        }
        let name = logger(target);
        if let Some(level) = self.exact.get(name.as_ref()) {
            return *level;
        }
        let mut candidate = name.as_ref();
        loop {
            if let Some(level) = self.loggers.get(candidate) {
                return *level;
            }
            match candidate.rfind('.') {
                Some(dot) => candidate = &candidate[..dot],
                None => return self.default,
            }
        }
    }

    /// Returns the configured logger names that may be misspelt: their part before the first dot
    /// matches no component that has tried to log.
    pub(super) fn unmatched_loggers(&self) -> Vec<String> {
        let seen_components = lock(&self.seen_components);
        let loggers = self.loggers.keys();
        loggers
            .filter(|logger| !seen_components.contains(top_level_name(logger)))
            .cloned()
            .collect()
    }

    fn is_enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= self.level_for(metadata.target())
    }
}

impl<S: Subscriber> Layer<S> for LevelFilterLayer {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        let component = top_level_name(&logger(metadata.target())).to_owned();
        lock(&self.seen_components).insert(component);
        // The result depends only on the callsite, so `tracing` can cache it until the levels
        // change.
        if self.is_enabled(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.is_enabled(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let levels = self.loggers.values().chain(self.exact.values());
        levels.copied().chain([self.default, self.level_for(super::AUDIT_TARGET)]).max()
    }
}
