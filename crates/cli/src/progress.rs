//! A progress bar for commands that run in stages.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Draws on standard error if that is a terminal, and disappears when it is dropped.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    pub(crate) fn new() -> Self {
        let style = ProgressStyle::with_template("{msg} [{wide_bar}] {pos}/{len} ({elapsed})");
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
}
