//! Slows background work down in proportion to the time that its steps take. A busy database makes the
//! steps longer, and so the pauses too.

use std::sync::Mutex;
use std::time::Duration;

use crate::Clock;
use crate::tasks::lock;

/// Shorter steps are added up, because a timer cannot measure their pauses.
const MIN_WORK: Duration = Duration::from_millis(20);

const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Limits the share of the time in which one job works.
pub struct Throttle {
    clock: Clock,
    pause_factor: u32,
    /// The monotonic time at which the last pause ended.
    resumed_at: Mutex<Duration>,
}

impl Throttle {
    /// A pause lasts `pause_factor` times as long as the work before it. With 2, the job works a third
    /// of the time.
    pub fn new(clock: Clock, pause_factor: u32) -> Self {
        Self { resumed_at: Mutex::new(clock.monotonic()), clock, pause_factor }
    }

    /// Returns the pause before the next step. It lasts at most 5 s.
    pub fn pause(&self) -> impl Future<Output = ()> + Send + use<> {
        let now = self.clock.monotonic();
        let mut resumed_at = lock(&self.resumed_at);
        let work = now.saturating_sub(*resumed_at);
        let pause = (work >= MIN_WORK).then(|| (work * self.pause_factor).min(MAX_PAUSE));
        if let Some(pause) = pause {
            *resumed_at = now + pause;
        }
        let clock = self.clock.clone();
        async move {
            if let Some(pause) = pause {
                clock.sleep(pause).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_is_proportional_to_the_work_up_to_a_limit() {
        let throttle = Throttle::new(Clock::system(), 2);
        // A pause does not count as part of the next step.
        let steps = [(100, 200), (100, 200), (60_000, 5_000), (15, 0), (15, 60)];
        for (step_millis, pause_millis) in steps {
            sleep(Duration::from_millis(step_millis)).await;
            let paused_at = Instant::now();
            throttle.pause().await;
            assert_eq!(paused_at.elapsed(), Duration::from_millis(pause_millis));
        }
    }
}
