//! Estimates the progress, rate and remaining time of block replication.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_orderer_admin::status::Progress;

/// The period over which the block rate is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// The minimum interval between two ledger height samples for the replication rate estimate.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between log messages about the progress of block replication.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Replication counts as stalled after this long without a block. Consenters fetch blocks in
/// batches, so shorter gaps are normal.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Estimates the rate of block replication from samples of the ledger height.
#[derive(Debug, Default)]
pub(crate) struct RateEstimator {
    /// Ledger heights, each with the time at which it was first observed.
    samples: VecDeque<(Duration, u64)>,
    last_sampled: Option<Duration>,
    last_logged: Option<Duration>,
}

/// The block replication progress computed from a sample of the ledger height.
pub(crate) struct ProgressSample {
    pub(crate) progress: Progress,
    /// Whether the progress should be logged now.
    pub(crate) should_log: bool,
}

impl RateEstimator {
    /// Records the ledger height at monotonic time `now` and returns the progress. Returns `None`
    /// if the previous sample is too recent and the target is not reached.
    pub(crate) fn sample(
        &mut self,
        now: Duration,
        height: u64,
        target: u64,
    ) -> Option<ProgressSample> {
        let is_recent = |at: Duration| now.saturating_sub(at) < SAMPLE_INTERVAL;
        if self.last_sampled.is_some_and(is_recent) && height < target {
            return None;
        }
        self.last_sampled = Some(now);
        let is_stale = |at: Duration| now.saturating_sub(at) >= STALL_TIMEOUT;
        let newest = self.samples.back();
        if newest.is_some_and(|(at, sampled_height)| *sampled_height == height && is_stale(*at)) {
            // Drop the old samples, so that the stall does not lower the rate once blocks arrive
            // again.
            self.samples.clear();
        }
        let newest = self.samples.back();
        if newest.is_none_or(|(_, sampled_height)| *sampled_height != height) {
            self.samples.push_back((now, height));
        }
        while self.samples.len() > 2 && now.saturating_sub(self.samples[0].0) > RATE_WINDOW {
            self.samples.pop_front();
        }
        let (since, from) = self.samples.front().copied().unwrap_or((now, height));
        let millis = u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX);
        let blocks = height.saturating_sub(from);
        let rate = blocks.saturating_mul(1000).checked_div(millis);
        let remaining = target.saturating_sub(height);
        let progress = Progress {
            height,
            target,
            blocks_per_second: rate.unwrap_or(0),
            seconds_left: match blocks {
                _ if remaining == 0 => Some(0),
                0 => None,
                blocks => Some(remaining.saturating_mul(millis) / blocks / 1000),
            },
        };
        let last_logged = self.last_logged.get_or_insert(now);
        let should_log = now.saturating_sub(*last_logged) >= LOG_INTERVAL;
        if should_log {
            *last_logged = now;
        }
        if remaining == 0 {
            // Replication is complete, so the next one starts with fresh state.
            *self = Self::default();
        }
        Some(ProgressSample { progress, should_log })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;

    #[test]
    fn rate_covers_recent_window() {
        let mut estimator = RateEstimator::default();
        let second = Duration::from_secs;
        let first = estimator.sample(second(100), 0, 10_000).unwrap();
        assert_eq!(first.progress.seconds_left, None);
        assert!(estimator.sample(second(100), 1, 10_000).is_none());
        for elapsed in 1..=30 {
            let sample = estimator.sample(second(100 + elapsed), elapsed * 100, 10_000).unwrap();
            assert_eq!(sample.progress.blocks_per_second, 100);
            assert_eq!(sample.progress.seconds_left, Some(100 - elapsed));
            assert_eq!(sample.should_log, elapsed % 10 == 0, "{elapsed}");
        }
        // Replication stalls.
        for elapsed in 31..=60 {
            estimator.sample(second(100 + elapsed), 3000, 10_000);
        }
        let stuck = estimator.sample(second(161), 3000, 10_000).unwrap().progress;
        assert_eq!((stuck.blocks_per_second, stuck.seconds_left), (0, None));
        assert_eq!(
            stuck.to_string(),
            "3000 of 10000 blocks, 0 blocks/s, no blocks received recently"
        );
        let finished = estimator.sample(second(161), 10_000, 10_000).unwrap().progress;
        assert_eq!(finished.seconds_left, Some(0));
    }

    #[test]
    fn batched_fetches_are_not_reported_as_stalled() {
        let mut estimator = RateEstimator::default();
        for elapsed in 0..100 {
            let sample = estimator.sample(Duration::from_secs(elapsed), elapsed / 20 * 100, 1000);
            let remaining = sample.unwrap().progress.seconds_left;
            assert_eq!(remaining.is_some(), elapsed >= 20, "{elapsed}");
        }
    }

    #[test]
    fn idle_and_stalled_periods_do_not_lower_rate() {
        let mut estimator = RateEstimator::default();
        let mut sample =
            |at, height, target| estimator.sample(Duration::from_secs(at), height, target);
        sample(0, 100, 100).unwrap();
        let behind = sample(3600, 101, 1101).unwrap();
        assert_eq!((behind.progress.seconds_left, behind.should_log), (None, false));
        let flowing = sample(3601, 201, 1101).unwrap().progress;
        assert_eq!((flowing.blocks_per_second, flowing.seconds_left), (100, Some(9)));
        for at in 3602..=5400 {
            sample(at, 201, 1101);
        }
        let resumed = sample(5401, 301, 1101).unwrap().progress;
        assert_eq!((resumed.blocks_per_second, resumed.seconds_left), (3, Some(240)));
    }
}
