//! Captures the log output of the code under test.

use std::fmt::{Debug, Write as _};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tracing::dispatcher::{DefaultGuard, Dispatch};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{NoSubscriber, set_default};
use tracing::{Event, Metadata, Subscriber};

/// The timeout of [`LogCapture::wait_for`].
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Captures the log events of the thread that created it, until it is dropped.
pub struct LogCapture {
    lines: Arc<Mutex<Vec<String>>>,
    _guard: DefaultGuard,
}

impl LogCapture {
    /// Starts capturing the events for which `filter` returns true.
    #[must_use]
    pub fn start(filter: fn(&Metadata<'_>) -> bool) -> Self {
        Self::with_callback(filter, |_| ())
    }

    /// Starts capturing like [`LogCapture::start`], and also calls `on_line` synchronously for each
    /// captured line.
    #[must_use]
    pub fn with_callback(
        filter: fn(&Metadata<'_>) -> bool,
        on_line: impl Fn(&str) + Send + Sync + 'static,
    ) -> Self {
        // Register a second subscriber. With only one, `tracing` caches whether a callsite is
        // enabled based on the first thread that reaches it, and applies that result to all
        // threads.
        static SECOND_SUBSCRIBER: OnceLock<Dispatch> = OnceLock::new();
        SECOND_SUBSCRIBER.get_or_init(|| Dispatch::new(NoSubscriber::default()));
        let lines = Arc::default();
        let subscriber =
            CaptureSubscriber { filter, on_line: Box::new(on_line), lines: Arc::clone(&lines) };
        Self { lines, _guard: set_default(subscriber) }
    }

    /// Removes and returns the lines captured so far, each formatted as
    /// `LEVEL message field=value …`.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.lines.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits for a captured line that contains `text`, and returns the first match. Lines removed
    /// by [`LogCapture::take`] are not searched.
    ///
    /// # Panics
    /// Panics if no such line is logged within 30 seconds.
    pub async fn wait_for(&self, text: &str) -> String {
        let started = Instant::now();
        loop {
            if let Some(line) = self.find_line(text) {
                return line;
            }
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "timed out waiting for a log line containing '{text}': {:#?}",
                self.take()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn find_line(&self, text: &str) -> Option<String> {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().find(|line| line.contains(text)).cloned()
    }
}

struct CaptureSubscriber {
    filter: fn(&Metadata<'_>) -> bool,
    on_line: Box<dyn Fn(&str) + Send + Sync>,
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

impl Subscriber for CaptureSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        (self.filter)(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let level = event.metadata().level();
        let text = format!("{level} {}{}", line.message, line.fields);
        (self.on_line)(&text);
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).push(text);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
