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

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_is_twice_the_step_up_to_a_limit() {
        let throttle = Throttle::new(Clock::system());
        // A pause does not count as part of the next step.
        for (step_millis, pause_millis) in [(100, 200), (100, 200), (60_000, 5_000), (10, 20)] {
            sleep(Duration::from_millis(step_millis)).await;
            let paused_at = Instant::now();
            throttle.step("Pruning", 1, 2).await;
            assert_eq!(paused_at.elapsed(), Duration::from_millis(pause_millis));
        }
        assert_eq!(
            throttle.progress(),
            Progress { stage: "Pruning".to_owned(), done: 1, total: 2 }
        );
    }
}
