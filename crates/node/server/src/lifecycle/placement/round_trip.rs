//! Estimates an instance's round-trip time to the database from its lease polls. It has no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The estimate covers the polls of this period, and at least [`MIN_POLLS`].
const WINDOW: Duration = Duration::from_secs(3);
const MIN_POLLS: usize = 5;

/// A published time is kept while it differs from the estimate by at most this, or by a quarter.
const TOLERANCE_MILLIS: u64 = 2;

/// The end and the duration of each recent poll, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips(VecDeque<(Instant, Duration)>);

impl RoundTrips {
    /// Records a poll, and returns the estimate once there are enough polls. That is the shortest
    /// one, because load delays some polls, but distance delays all.
    pub(crate) fn record(&mut self, elapsed: Duration, now: Instant) -> Option<Duration> {
        let polls = &mut self.0;
        polls.push_back((now, elapsed));
        while polls.len() > MIN_POLLS && now - polls[0].0 > WINDOW {
            polls.pop_front();
        }
        if polls.len() < MIN_POLLS {
            return None;
        }
        polls.iter().map(|(_, elapsed)| *elapsed).min()
    }
}

/// Returns the milliseconds to publish for `estimate`. Each change costs a write, so the
/// `published` value is kept if it is close.
pub(crate) fn quantise(estimate: Duration, published: Option<u64>) -> u64 {
    let millis = estimate.as_micros().div_ceil(1_000) as u64;
    let is_close = |old: &u64| old.abs_diff(millis) <= TOLERANCE_MILLIS.max(old / 4);
    published.filter(is_close).unwrap_or(millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_is_the_shortest_recent_poll() {
        let mut round_trips = RoundTrips::default();
        let mut now = Instant::now();
        let mut poll = |millis: u64| {
            let elapsed = Duration::from_millis(millis);
            now += elapsed;
            round_trips.record(elapsed, now).map(|it| it.as_millis())
        };
        assert_eq!([900, 900, 900, 900, 1].map(&mut poll), [None, None, None, None, Some(1)]);
        assert_eq!([100; 30].map(&mut poll), [Some(1); 30]);
        assert_eq!(poll(100), Some(100));
        // A few stalls change nothing, even if each outlasts the window.
        assert_eq!([5_000; 4].map(&mut poll), [Some(100); 4]);
        assert_eq!(poll(5_000), Some(5_000));
    }

    #[test]
    fn jitter_does_not_change_the_published_time() {
        let mut published = None;
        let micros = [300, 1_100, 2_900, 100_000, 120_000, 80_000, 130_000, 300];
        let results = micros.map(|micros| {
            let millis = quantise(Duration::from_micros(micros), published);
            published = Some(millis);
            millis
        });
        assert_eq!(results, [1, 1, 1, 100, 100, 100, 130, 1]);
    }
}
