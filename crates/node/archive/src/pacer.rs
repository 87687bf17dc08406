//! Throttles a job, and tracks its progress.

use std::sync::Mutex;

use quorate_runtime::Clock;
use quorate_runtime::tasks::lock;
use quorate_runtime::throttle::Throttle;

use crate::job::Progress;

/// A job works a third of the time.
const PAUSE_FACTOR: u32 = 2;

pub(crate) struct Pacer {
    throttle: Throttle,
    progress: Mutex<Progress>,
}

impl Pacer {
    pub(crate) fn new(clock: Clock) -> Self {
        let progress = Progress { stage: "Starting".to_owned(), ..Progress::default() };
        Self { throttle: Throttle::new(clock, PAUSE_FACTOR), progress: Mutex::new(progress) }
    }

    /// Notes the progress, and returns the pause before the next step.
    pub(crate) fn step(
        &self,
        stage: &str,
        done: u64,
        total: u64,
    ) -> impl Future<Output = ()> + Send + use<> {
        *lock(&self.progress) = Progress { stage: stage.to_owned(), done, total };
        self.throttle.pause()
    }

    pub(crate) fn progress(&self) -> Progress {
        lock(&self.progress).clone()
    }
}
