//! Slows a job down in proportion to the time that its steps take. A busy database makes the steps longer,
//! and so the pauses too.

use std::sync::Mutex;
use std::time::Duration;

use quorate_runtime::Clock;
use quorate_runtime::tasks::lock;

use crate::job::Progress;

/// The length of a pause, as a multiple of the step before it. A job thus works a third of the time.
const PAUSE_FACTOR: u32 = 2;

const MAX_PAUSE: Duration = Duration::from_secs(5);

pub(crate) struct Throttle {
    clock: Clock,
    /// The monotonic time at which the current step began.
    resumed_at: Mutex<Duration>,
    progress: Mutex<Progress>,
}

impl Throttle {
    pub(crate) fn new(clock: Clock) -> Self {
        let progress = Progress { stage: "Starting".to_owned(), ..Progress::default() };
        Self { resumed_at: Mutex::new(clock.monotonic()), clock, progress: Mutex::new(progress) }
    }

    /// Notes the progress, and returns the pause before the next step.
    pub(crate) fn step(
        &self,
        stage: &str,
        done: u64,
        total: u64,
    ) -> impl Future<Output = ()> + Send + use<> {
        *lock(&self.progress) = Progress { stage: stage.to_owned(), done, total };
        let now = self.clock.monotonic();
        let mut resumed_at = lock(&self.resumed_at);
        let pause = (now.saturating_sub(*resumed_at) * PAUSE_FACTOR).min(MAX_PAUSE);
        *resumed_at = now + pause;
        let clock = self.clock.clone();
        async move { clock.sleep(pause).await }
    }

    pub(crate) fn progress(&self) -> Progress {
        lock(&self.progress).clone()
    }
}
