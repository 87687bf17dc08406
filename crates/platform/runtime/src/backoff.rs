//! Exponential backoff between retries.
//!
//! The caller counts its retries, decides when the count starts again, and sleeps on its own clock.
//! It also adds any jitter, with [`Entropy::jitter`](crate::Entropy::jitter), so that delays are
//! reproducible under seeded entropy.
//!
//! This module wraps the `backon` crate. The RPC client uses `backon` directly, and the pure `flow`
//! crate computes its own delays.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

/// The cap on how many times a retry delay is doubled. By then, even one nanosecond has grown to
/// centuries.
const MAX_DOUBLINGS: u32 = 64;

/// A delay between retries that doubles with each retry, up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `min`. If `max` is shorter, every delay is `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max }
    }

    /// Returns how long to wait before the next attempt after `retries` earlier retries. The first
    /// delay is for `retries` = 0.
    pub fn delay(self, retries: u32) -> Duration {
        let delay = ExponentialBuilder::new()
            .with_min_delay(self.min)
            .with_max_delay(self.max)
            .without_max_times()
            .build()
            .nth(retries.min(MAX_DOUBLINGS) as usize)
            .unwrap_or(self.max);
        // `backon` multiplies in `f32`. Without rounding, logs would show `200.000003ms`.
        let millis = u64::try_from((delay.as_micros() + 500) / 1000).unwrap_or(u64::MAX);
        Duration::from_millis(millis).max(self.min).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_exactly_up_to_maximum() {
        let millis = Duration::from_millis;
        let backoff = Backoff::new(millis(100), millis(30_000));
        let delays = [0, 1, 2, 8, 9, u32::MAX].map(|retries| backoff.delay(retries));
        assert_eq!(delays, [100, 200, 400, 25_600, 30_000, 30_000].map(millis));
        assert_eq!(Backoff::new(millis(9), millis(5)).delay(0), millis(5));
    }
}
