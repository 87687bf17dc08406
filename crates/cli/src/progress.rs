//! A progress bar for commands that run in stages.

use std::io::{self, Write as _};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use quorate_node_network::peer_queries::PendingQueries;

/// How often a command names the members that it is waiting for.
const WAITING_INTERVAL: Duration = Duration::from_secs(5);

/// How long a member may take to respond before it is named.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);

/// Draws on standard error if that is a terminal, and disappears when it is dropped.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    pub(crate) fn new() -> Self {
        Self::with_template("{msg} [{wide_bar}] {pos}/{len} ({elapsed})")
    }

    /// Creates a bar whose items are bytes. Its clock also runs between updates.
    pub(crate) fn bytes() -> Self {
        Self::ticking("{msg} [{wide_bar}] {bytes}/{total_bytes} ({elapsed})")
    }

    /// Creates a display for a wait of unknown length.
    pub(crate) fn spinner(stage: &str) -> Self {
        let progress = Self::ticking("{spinner} {msg} ({elapsed})");
        progress.update(stage, 0, 0);
        progress
    }

    /// Prints a line to standard output, above the bar.
    pub(crate) fn print(&self, line: &str) {
        self.0.suspend(|| show!("{line}"));
    }

    fn ticking(template: &str) -> Self {
        let progress = Self::with_template(template);
        if !progress.0.is_hidden() {
            progress.0.enable_steady_tick(Duration::from_secs(1));
        }
        progress
    }

    /// Runs `work` with a bar for `stage`. `work` reports its finished and its total bytes.
    pub(crate) fn of_bytes<T>(stage: &str, work: impl FnOnce(&mut dyn FnMut(u64, u64)) -> T) -> T {
        let progress = Self::bytes();
        progress.update(stage, 0, 0);
        work(&mut |done, total| progress.update(stage, done, total))
    }

    fn with_template(template: &str) -> Self {
        let style = ProgressStyle::with_template(template);
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::new(0).with_style(style.progress_chars("=> "));
        Self(bar.with_finish(ProgressFinish::AndClear))
    }

    /// Shows that `done` of the `total` items of `stage` are finished.
    pub(crate) fn update(&self, stage: &str, done: u64, total: u64) {
        self.0.set_length(total.max(done));
        self.0.set_position(done);
        self.0.set_message(stage.to_owned());
    }

    /// Awaits `work`. Meanwhile it regularly names the members whose responses are overdue, even if
    /// standard error is not a terminal.
    pub(crate) async fn report_waiting<T>(
        &self,
        pending: &PendingQueries,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = Box::pin(work);
        loop {
            if let Ok(result) = tokio::time::timeout(WAITING_INTERVAL, &mut work).await {
                return result;
            }
            for member in pending.overdue(OVERDUE_AFTER) {
                let print = || writeln!(io::stderr(), "Waiting for a response from {member}");
                let _ = self.0.suspend(print);
            }
        }
    }
}
