//! What the code under test says in its log.

use std::fmt::{Debug, Write as _};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tracing::dispatcher::{DefaultGuard, Dispatch};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{NoSubscriber, set_default};
use tracing::{Event, Metadata, Subscriber};

/// How long [`Ear::wait_for`] waits.
const PATIENCE: Duration = Duration::from_secs(30);

/// Hears what the thread logs on which it was opened, until it is dropped.
pub struct Ear {
    lines: Arc<Mutex<Vec<String>>>,
    _guard: DefaultGuard,
}

impl Ear {
    /// Hears the events that are `wanted`.
    #[must_use]
    pub fn open(wanted: fn(&Metadata<'_>) -> bool) -> Self {
        Self::attentive(wanted, |_| ())
    }

    /// The same, and has `look` see each line at the moment at which it is said.
    #[must_use]
    pub fn attentive(
        wanted: fn(&Metadata<'_>) -> bool,
        look: impl Fn(&str) + Send + Sync + 'static,
    ) -> Self {
        // While a process has one subscriber only, tracing asks the thread that comes first to a place in the code
        // whether anybody listens there, and keeps the answer for all threads.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(NoSubscriber::default()));
        let lines = Arc::default();
        let listener = Listener {
            wanted,
            look: Box::new(look),
            lines: Arc::clone(&lines),
        };
        Self {
            lines,
            _guard: set_default(listener),
        }
    }

    /// What was heard since the last call: `LEVEL message field=value …`.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.lines.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The first line with this text that was not taken.
    ///
    /// # Panics
    /// If nobody says it in half a minute.
    pub async fn wait_for(&self, text: &str) -> String {
        let begun = Instant::now();
        loop {
            if let Some(line) = self.heard(text) {
                return line;
            }
            let patient = begun.elapsed() < PATIENCE;
            assert!(patient, "nobody says '{text}': {:#?}", self.take());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn heard(&self, text: &str) -> Option<String> {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().find(|line| line.contains(text)).cloned()
    }
}

struct Listener {
    wanted: fn(&Metadata<'_>) -> bool,
    look: Box<dyn Fn(&str) + Send + Sync>,
    lines: Arc<Mutex<Vec<String>>>,
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing into a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        (self.wanted)(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let text = format!(
            "{} {}{}",
            event.metadata().level(),
            line.message,
            line.fields
        );
        (self.look)(&text);
        self.lines
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(text);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
