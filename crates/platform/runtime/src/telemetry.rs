//! Logging to the console and to size-limited files, with levels that can be changed at run time.
//!
//! The default layout matches Corda's logs: `[INFO ] 2019-05-23T07:15:11,450Z [thread]
//! messaging.peers - connected {peer=…}`. Control characters in messages and values are escaped to
//! prevent log injection. Levels are set by a [`LogSpec`] in Fabric's notation, such as
//! `messaging,node.network=debug:info`. A logger's name is its module path with dots and without
//! the `quorate_` prefix. The `quorate-node-*` crates are below `node`, so
//! `quorate_node_network::router` becomes `node.network.router`.
//!
//! The orderer uses [Fabric's layout](FabricFormat) instead, sets Fabric's logger names as explicit
//! targets (`orderer.consensus.etcdraft`), and parses specifications [as Fabric
//! does](LogSpec::fabric).
//!
//! The binary calls [`init`] once at startup. Tests use [`build`].

mod audit_monitor;
mod corda;
mod fabric;
mod filter;
mod limiter;
mod rolling_file;
mod spec;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use tokio::time::Instant;
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Event, Subscriber, span};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::{Layer, Registry, reload};

use crate::Metrics;
use crate::health::Health;
use crate::metrics::families::IntCounterVec;
use crate::tasks::lock;
use filter::LevelFilterLayer;

pub use fabric::{FabricFormat, FormatError};
pub use limiter::LogLimiter;
pub use rolling_file::{RollingFile, reopen_files};
pub use spec::{Level, LogSpec, SpecError};

/// The `tracing` target of audit records. No log level disables them.
pub const AUDIT_TARGET: &str = "quorate::audit";

/// The limit on `PUT /logspec`. Each change writes an audit record of up to the size of a request.
pub(crate) const MAX_CHANGES_PER_MINUTE: usize = 30;
/// The minimum length of the token for `PUT /logspec`. Guesses are not rate-limited.
pub(crate) const MIN_TOKEN_BYTES: usize = 32;

/// The default size, in bytes, at which a log file is rotated.
pub const DEFAULT_MAX_FILE_BYTES: u64 = 100 * 1024 * 1024;

/// The default number of rotated log files to keep.
pub const DEFAULT_MAX_ROTATED_FILES: u32 = 10;

/// Logging options: levels, destinations and layout.
#[derive(Debug, Clone)]
pub struct Options {
    /// The log level of each logger.
    pub spec: LogSpec,
    /// The minimum severity of lines that are also written to standard error. `None` disables
    /// console output.
    pub console: Option<Level>,
    /// The log file's path and rotation settings. `None` disables file output.
    pub file: Option<FileOptions>,
    /// The file that receives each [audit record](AUDIT_TARGET) as a line of JSON, and the size in
    /// bytes at which it is rotated.
    pub audit_file: Option<(PathBuf, u64)>,
    /// The format of each log line.
    pub layout: Layout,
    /// If set, log lines are counted by level in the metrics `logging_entries_checked` and
    /// `logging_entries_written`.
    pub metrics: Option<Metrics>,
}

/// The format of log lines.
#[derive(Debug, Clone, Default)]
pub enum Layout {
    /// Corda's log format.
    #[default]
    Corda,
    /// One JSON object per line.
    Json,
    /// Fabric's log format, with a configurable pattern.
    Fabric(FabricFormat),
}

impl Default for Options {
    fn default() -> Self {
        Self {
            spec: LogSpec::default(),
            console: Some(Level::Info),
            file: None,
            audit_file: None,
            layout: Layout::Corda,
            metrics: None,
        }
    }
}

/// The path and size-based rotation settings of a log file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileOptions {
    /// The path of the log file, such as `logs/node-<hostname>.log`. Missing directories are
    /// created. Rotated files get the suffixes `.1`, `.2` and so on, with `.1` being the newest.
    pub path: PathBuf,
    /// The size, in bytes, at which the log file is rotated.
    pub max_bytes: u64,
    /// The number of rotated log files to keep, at least one.
    pub max_rotated_files: u32,
}

impl FileOptions {
    /// Creates options for the log file `path` with the default rotation limits.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            max_bytes: DEFAULT_MAX_FILE_BYTES,
            max_rotated_files: DEFAULT_MAX_ROTATED_FILES,
        }
    }
}

/// The error returned when logging cannot be initialised.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The log file cannot be opened.
    #[error(
        "cannot open the log file {}; check that its directory exists and is writable",
        path.display()
    )]
    File {
        /// The path of the log file.
        path: PathBuf,
        /// The I/O error from opening the log file.
        source: io::Error,
    },
    /// Logging has already been initialised in this process.
    #[error("logging is already initialised in this process")]
    AlreadySet,
}

/// A handle for reading and changing log levels at run time. Cheap to clone.
#[derive(Clone)]
pub struct LogControl {
    spec: Arc<Mutex<LogSpec>>,
    filter: Option<reload::Handle<LevelFilterLayer, Registry>>,
    token_file: Option<PathBuf>,
    audit_file: Option<Arc<RollingFile>>,
    /// The times of the last minute's changes, oldest first.
    changes: Arc<Mutex<VecDeque<Instant>>>,
}

impl LogControl {
    /// Creates a handle that is not attached to any logger, for tests.
    pub fn detached() -> Self {
        Self {
            spec: Arc::default(),
            filter: None,
            token_file: None,
            audit_file: None,
            changes: Arc::default(),
        }
    }

    /// Adds the check `audit-log` to `health`, if there is an audit file.
    pub fn register_health(&self, health: &Health) {
        if let Some(file) = &self.audit_file {
            file.register_health(health);
        }
    }

    /// Authorises `PUT /logspec` for clients that present the content of `logspec.token` in
    /// `directory`. The file is read for each request, so creating it needs no restart.
    pub fn with_token_in(self, directory: &Path) -> Self {
        Self { token_file: Some(directory.join("logspec.token")), ..self }
    }

    /// Returns whether the bearer of `token` may change the log levels.
    pub(crate) async fn accepts_token(&self, token: &[u8]) -> bool {
        let Some(path) = &self.token_file else {
            return false;
        };
        token.len() >= MIN_TOKEN_BYTES
            && tokio::fs::read(path)
                .await
                .is_ok_and(|expected| verify_slices_are_equal(expected.trim_ascii(), token).is_ok())
    }

    /// Counts a client's change of the levels, unless it would exceed [`MAX_CHANGES_PER_MINUTE`].
    pub(crate) fn admit_change(&self) -> bool {
        let mut changes = lock(&self.changes);
        changes.retain(|change| change.elapsed() < Duration::from_secs(60));
        let is_admitted = changes.len() < MAX_CHANGES_PER_MINUTE;
        if is_admitted {
            changes.push_back(Instant::now());
        }
        is_admitted
    }

    /// Returns the log levels currently in effect, as a logging specification.
    pub fn spec(&self) -> LogSpec {
        lock(&self.spec).clone()
    }

    /// Replaces the log levels with those in `spec`. The change applies immediately to all loggers.
    pub fn set(&self, spec: LogSpec) {
        let mut current = lock(&self.spec);
        if let Some(filter) = &self.filter {
            // Reloading fails only if the subscriber has been dropped, in which case the levels no
            // longer matter.
            let _ = filter.reload(spec.levels());
        }
        *current = spec;
    }

    /// Returns the logger names in the current log level specification that may be misspelt: their
    /// part before the first dot matches no component that has tried to log so far.
    pub fn unmatched_loggers(&self) -> Vec<String> {
        let Some(filter) = &self.filter else {
            return Vec::new();
        };
        let loggers = filter.with_current(LevelFilterLayer::unmatched_loggers);
        loggers.unwrap_or_default()
    }
}

impl fmt::Debug for LogControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LogControl").field(&self.spec().to_string()).finish()
    }
}

/// Initialises logging for the whole process.
///
/// # Errors
/// Returns an error if the log file cannot be opened or logging is already initialised.
pub fn init(options: &Options) -> Result<LogControl, Error> {
    let (dispatch, control) = build(options)?;
    tracing::dispatcher::set_global_default(dispatch).map_err(|_| Error::AlreadySet)?;
    Ok(control)
}

/// Builds the `tracing` subscriber that [`init`] installs, for use with
/// [`tracing::dispatcher::with_default`].
///
/// # Errors
/// Returns an error if the log file cannot be opened.
pub fn build(options: &Options) -> Result<(Dispatch, LogControl), Error> {
    let (filter, handle) = reload::Layer::new(options.spec.levels());
    let console = options.console.map(|level| {
        let lines = layer(io::stderr, &options.layout);
        match level {
            // Avoid a per-layer filter where possible. With one, `tracing` re-evaluates every
            // disabled callsite each time it is hit.
            Level::Trace => lines,
            _ => Box::new(lines.with_filter(LevelFilter::from(level))),
        }
    });
    let file = match &options.file {
        None => None,
        Some(file) => {
            let writer = RollingFile::open(file)
                .map_err(|source| Error::File { path: file.path.clone(), source })?;
            Some(WithoutAttribution(layer(Arc::new(writer), &options.layout)))
        }
    };
    let audit_file = match &options.audit_file {
        None => None,
        Some((path, max_bytes)) => {
            let writer = RollingFile::open_audit(path, *max_bytes)
                .map_err(|source| Error::File { path: path.clone(), source })?;
            Some(Arc::new(writer))
        }
    };
    let audit = audit_file.as_ref().map(|file| {
        // Reporting an error on a full standard error would panic. The health check reports it.
        let lines = tracing_subscriber::fmt::layer().log_internal_errors(false);
        let lines = lines.with_writer(Arc::clone(file)).json();
        AuditLayer(lines.flatten_event(true).with_current_span(false).with_span_list(false))
    });
    let counter_layer = options.metrics.as_ref().map(EntryCounterLayer::new);
    let subscriber =
        Registry::default().with(filter).with(counter_layer).with(console).with(audit).with(file);
    let control = LogControl {
        spec: Arc::new(Mutex::new(options.spec.clone())),
        filter: Some(handle),
        token_file: None,
        audit_file,
        changes: Arc::default(),
    };
    Ok((Dispatch::new(subscriber), control))
}

fn layer<S, W>(writer: W, layout: &Layout) -> Box<dyn Layer<S> + Send + Sync>
where
    S: tracing::Subscriber + for<'a> tracing_subscriber::registry::LookupSpan<'a>,
    W: for<'a> tracing_subscriber::fmt::MakeWriter<'a> + Send + Sync + 'static,
{
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(false)
        .log_internal_errors(false);
    match layout {
        Layout::Corda => Box::new(layer.event_format(corda::CordaFormatter)),
        Layout::Json => Box::new(layer.json()),
        Layout::Fabric(format) => Box::new(
            layer
                .event_format(fabric::FabricFormatter(format.clone()))
                .fmt_fields(fabric::LogfmtFields),
        ),
    }
}

/// Passes only audit records to a layer. A per-layer filter would slow down disabled callsites.
struct AuditLayer<L>(L);

impl<S: Subscriber, L: Layer<S>> Layer<S> for AuditLayer<L> {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        if event.metadata().target() == AUDIT_TARGET {
            self.0.on_event(event, context);
        }
    }
}

/// Hides the audit records of flows from a layer, because each payment causes several.
struct WithoutAttribution<L>(L);

impl<S: Subscriber, L: Layer<S>> Layer<S> for WithoutAttribution<L> {
    fn on_new_span(&self, fields: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        self.0.on_new_span(fields, id, context);
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, context: Context<'_, S>) {
        self.0.on_record(id, values, context);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let metadata = event.metadata();
        if metadata.target() != AUDIT_TARGET || metadata.fields().field("started_by").is_none() {
            self.0.on_event(event, context);
        }
    }
}

/// Counts the log lines that pass the level filter.
///
/// Fabric has separate counters for checked and written entries. It does not check entries below
/// the active level, so both counters have the same value.
struct EntryCounterLayer {
    checked: IntCounterVec,
    written: IntCounterVec,
}

impl EntryCounterLayer {
    fn new(metrics: &Metrics) -> Self {
        Self {
            checked: metrics.counter_family(
                "logging_entries_checked",
                "Number of log entries checked against the active logging level",
                &["level"],
            ),
            written: metrics.counter_family(
                "logging_entries_written",
                "Number of log entries that are written",
                &["level"],
            ),
        }
    }
}

impl<S: Subscriber> Layer<S> for EntryCounterLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = match *event.metadata().level() {
            tracing::Level::ERROR => "error",
            tracing::Level::WARN => "warn",
            tracing::Level::INFO => "info",
            tracing::Level::DEBUG => "debug",
            tracing::Level::TRACE => "payload",
        };
        self.checked.with_label_values(&[level]).inc();
        self.written.with_label_values(&[level]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_options(path: &std::path::Path) -> Options {
        Options { console: None, file: Some(FileOptions::new(path)), ..Options::default() }
    }

    fn lines(path: &std::path::Path) -> Vec<String> {
        std::fs::read_to_string(path).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn corda_layout_escapes_control_characters() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/node-host.log");
        let (dispatch, _) = build(&file_options(&path)).unwrap();
        tracing::dispatcher::with_default(&dispatch, || {
            tracing::info!(
                target: "quorate_messaging::bridge",
                peer = "O=B\n[ERROR] forged", tries = 3, "Bridge\rup"
            );
            let span = tracing::info_span!("flow", id = 7);
            span.in_scope(|| tracing::warn!(target: "other", "within"));
        });
        let lines = lines(&path);
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines[0].starts_with("[INFO ] 20"), "{}", lines[0]);
        assert!(
            lines[0]
                .ends_with(r"messaging.bridge - Bridge\rup {peer=O=B\n[ERROR] forged, tries=3}"),
            "{}",
            lines[0]
        );
        assert!(lines[1].starts_with("[WARN ] "), "{}", lines[1]);
        assert!(lines[1].ends_with("other - within {flow.id=7}"), "{}", lines[1]);
    }

    #[test]
    fn audit_file_has_only_audit_records_at_any_level() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let options = Options {
            audit_file: Some((path.clone(), u64::MAX)),
            ..file_options(&dir.path().join("node.log"))
        };
        let (dispatch, control) = build(&options).unwrap();
        tracing::dispatcher::with_default(&dispatch, || {
            for spec in ["debug", "off", "quorate.audit=off:info"] {
                control.set(spec.parse().unwrap());
                tracing::info!(target: AUDIT_TARGET, user = "ops", started_by = "ops", "starting");
                tracing::error!("not an audit record");
            }
        });
        assert!(!lines(&dir.path().join("node.log")).concat().contains("started_by"));
        let lines = lines(&path);
        assert_eq!(lines.len(), 3, "{lines:?}");
        assert!(lines.iter().all(|line| line.contains(r#""user":"ops""#)), "{lines:?}");
    }

    /// Libraries emit a trace event for every network frame that they send, so disabled events must
    /// cost nothing.
    #[test]
    fn disabled_callsites_are_cached() {
        use tracing::Metadata;
        use tracing::callsite::{Callsite, Identifier};
        use tracing::field::FieldSet;
        use tracing::metadata::Kind;
        use tracing::subscriber::Interest;

        struct TestCallsite;
        static METADATA: Metadata<'static> = Metadata::new(
            "a frame",
            "h2::proto",
            tracing::Level::TRACE,
            None,
            None,
            None,
            FieldSet::new(&[], Identifier(&TestCallsite)),
            Kind::EVENT,
        );
        impl Callsite for TestCallsite {
            fn set_interest(&self, _: Interest) {}
            fn metadata(&self) -> &Metadata<'_> {
                &METADATA
            }
        }

        // The orderer's setup: every line that passes the level filter goes to the console.
        let options = Options {
            console: Some(Level::Trace),
            metrics: Some(Metrics::new()),
            ..Options::default()
        };
        let (dispatch, control) = build(&options).unwrap();
        assert!(dispatch.register_callsite(&METADATA).is_never());
        control.set("trace".parse().unwrap());
        assert!(dispatch.register_callsite(&METADATA).is_always());
    }

    #[test]
    fn levels_change_at_run_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.log");
        let (dispatch, control) = build(&file_options(&path)).unwrap();
        let log_both = || {
            tracing::debug!(target: "quorate_node_network::router", "a");
            tracing::debug!(target: "quorate_messaging", "b");
        };
        tracing::dispatcher::with_default(&dispatch, || {
            log_both();
            assert!(lines(&path).is_empty());
            control.set("node.network=debug:info".parse().unwrap());
            log_both();
            assert_eq!(lines(&path).len(), 1);
            control.set("node=error:debug".parse().unwrap());
            log_both();
        });
        let lines = lines(&path);
        assert!(lines[1].contains("messaging - b"), "{lines:?}");
        assert_eq!(control.spec().to_string(), "node=error:debug");
    }

    #[test]
    fn unmatched_loggers_are_reported() {
        let options = Options { console: None, ..Options::default() };
        let (dispatch, control) = build(&options).unwrap();
        tracing::dispatcher::with_default(&dispatch, || {
            tracing::info!(target: "quorate_messaging::bridge", "a");
            control.set("mesaging,messaging.link=debug:info".parse().unwrap());
            assert_eq!(control.unmatched_loggers(), ["mesaging"]);
        });
    }

    #[test]
    fn json_layout_writes_valid_json() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.log");
        let options = Options { layout: Layout::Json, ..file_options(&path) };
        let (dispatch, _) = build(&options).unwrap();
        tracing::dispatcher::with_default(&dispatch, || tracing::info!(n = 1, "hello"));
        let line: serde_json::Value = serde_json::from_str(&lines(&path)[0]).unwrap();
        assert_eq!(line["fields"]["message"], "hello");
    }

    #[test]
    fn fabric_layout_matches_fabric() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("orderer.log");
        let metrics = Metrics::new();
        let options = Options {
            spec: LogSpec::fabric("orderer.consensus.etcdraft=debug:exact.=debug:info").unwrap(),
            console: None,
            file: Some(FileOptions::new(&path)),
            audit_file: None,
            layout: Layout::Fabric(FabricFormat::default()),
            metrics: Some(metrics.clone()),
        };
        let (dispatch, _) = build(&options).unwrap();
        tracing::dispatcher::with_default(&dispatch, || {
            tracing::info!(
                target: "orderer.consensus.etcdraft",
                snapshot = "a b", node = 2, channel = "c1", "Raft leader changed: 0 -> 1"
            );
            tracing::debug!(target: "orderer.consensus.etcdraft.sub", "shown");
            tracing::debug!(target: "orderer.consensus.etcdraftx", "not shown");
            tracing::debug!(target: "exact", "shown");
            tracing::debug!(target: "exact.sub", "not shown");
            let span = tracing::info_span!("chain", channel = "c2", node = 3);
            span.in_scope(
                || tracing::error!(target: "orderer", reason = "x=\"y\"\n[31m", "two\nlines"),
            );
        });
        let lines = lines(&path);
        assert_eq!(lines.len(), 4, "{lines:#?}");
        // The timestamp and the line's sequence number vary between runs.
        let (head, tail) = lines[0].split_at(5);
        assert_eq!(head, "\u{1b}[34m", "{}", lines[0]);
        assert_eq!(&tail[4..5], "-");
        assert_eq!(&tail[19..28], &format!("{} UTC ", &tail[19..23]), "{tail}");
        let rest = &tail[28..];
        assert!(rest.starts_with("[orderer.consensus.etcdraft] tests -> INFO 0"), "{rest}");
        assert!(
            rest.ends_with(
                "\u{1b}[0m Raft leader changed: 0 -> 1 channel=c1 node=2 snapshot=\"a b\""
            ),
            "{rest}"
        );
        assert!(lines[1].contains(" -> DEBU "), "{}", lines[1]);
        assert!(
            lines[3]
                .ends_with("\u{1b}[0m two\\nlines channel=c2 node=3 reason=\"x=\\\"y\\\"\\n[31m\""),
            "{}",
            lines[3]
        );
        assert!(lines[3].contains("[orderer] tests -> ERRO "), "{}", lines[3]);
        let text = metrics.render();
        for counter in ["checked", "written"] {
            for (level, count) in [("info", 1), ("debug", 2), ("error", 1)] {
                let line = format!("logging_entries_{counter}{{level=\"{level}\"}} {count}\n");
                assert!(text.contains(&line), "{line}{text}");
            }
        }
    }
}
