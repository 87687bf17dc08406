//! Confirms this worker's clock against those of the other workers, through the log.
//!
//! The worker writes a *probe*, a record that asks for replies. A record whose base includes the
//! probe was stamped after the probe was sent and before it is received. As in NTP, that round trip
//! bounds the difference between the two clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_ledger::Timestamp;
use quorate_runtime::Clock;

/// The largest difference from another worker's clock that still confirms this worker's.
pub(super) const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// How long a confirmation is valid.
const CONFIRMATION_VALIDITY: Duration = Duration::from_secs(5);

/// A larger difference between elapsed wall time and monotonic time means that the clock was set.
const MAX_DRIFT: Duration = Duration::from_millis(100);

/// The wall time and the monotonic time at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub(super) wall: Timestamp,
    monotonic: Duration,
}

impl Reading {
    pub(super) fn now(clock: &Clock) -> Self {
        Self { wall: Timestamp::from_micros(clock.now_micros()), monotonic: clock.monotonic() }
    }

    /// Returns the time since `earlier`, or `None` if the clock has been set since.
    fn since(self, earlier: Self) -> Option<Duration> {
        let elapsed = self.monotonic.saturating_sub(earlier.monotonic);
        let wall_micros = self.wall.as_micros().saturating_sub(earlier.wall.as_micros());
        let drift = i128::from(wall_micros).abs_diff(elapsed.as_micros() as i128);
        (drift <= MAX_DRIFT.as_micros()).then_some(elapsed)
    }
}

#[derive(Debug, Default)]
pub(super) struct ClockCheck {
    /// The block with the last probe, and when the probe was first sent.
    probe: Option<(u64, Reading)>,
    /// When each other worker last confirmed this worker's clock.
    confirmations: BTreeMap<String, Reading>,
    /// The workers whose last record was stamped later than this worker's clock allows.
    ahead: BTreeSet<String>,
}

impl ClockCheck {
    pub(super) fn on_probe(&mut self, block: u64, sent: Reading) {
        self.probe = Some((block, sent));
    }

    /// Handles a record of another `worker`, which has the base block `base` and the time `stamp`.
    pub(super) fn on_record(&mut self, worker: &str, base: u64, stamp: Timestamp, now: Reading) {
        if stamp.since(now.wall) <= CLOCK_TOLERANCE {
            self.ahead.remove(worker);
        } else if self.ahead.insert(worker.to_owned()) {
            // This machine may have been paused, which stops both of its clocks. A clock that
            // stays ahead must not cancel the confirmations of a third worker again.
            self.cancel();
        }
        if let Some((block, sent)) = self.probe
            && base >= block
            && now.since(sent).is_some()
            && stamp.since(sent.wall) <= CLOCK_TOLERANCE
            && now.wall.since(stamp) <= CLOCK_TOLERANCE
        {
            self.confirmations.insert(worker.to_owned(), now);
        }
    }

    /// Discards all confirmations. Only a new probe can confirm the clock again.
    pub(super) fn cancel(&mut self) {
        self.probe = None;
        self.confirmations.clear();
    }

    /// Returns the workers whose confirmations are still valid.
    pub(super) fn confirmed_by(&self, now: Reading) -> impl Iterator<Item = &String> {
        let is_valid =
            move |at: Reading| now.since(at).is_some_and(|age| age <= CONFIRMATION_VALIDITY);
        self.confirmations.iter().filter_map(move |(worker, at)| is_valid(*at).then_some(worker))
    }

    pub(super) fn is_confirmed(&self, now: Reading) -> bool {
        self.confirmed_by(now).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_that_jumps_ahead_cancels_the_confirmation_once() {
        let (clock, _manual) = Clock::manual(1_000_000_000);
        let now = Reading::now(&clock);
        let later = now.wall + Duration::from_secs(600);
        let mut check = ClockCheck::default();
        check.on_probe(1, now);
        check.on_record("B", 1, now.wall, now);
        assert!(check.is_confirmed(now));
        check.on_record("B", 2, later, now);
        assert!(!check.is_confirmed(now));
        check.on_probe(3, now);
        check.on_record("C", 3, now.wall, now);
        check.on_record("B", 3, later, now);
        assert!(check.is_confirmed(now));
    }

    /// Returns a reading from times in milliseconds.
    fn reading(wall: i64, monotonic: u64) -> Reading {
        let wall = Timestamp::from_micros(wall * 1_000);
        Reading { wall, monotonic: Duration::from_millis(monotonic) }
    }

    #[test]
    fn reply_confirms_the_clock_only_within_the_tolerance() {
        for (case, base, stamp, received, is_confirmed) in [
            ("fast by the tolerance", 5, 1_000, reading(400, 400), true),
            ("may be too fast", 5, 1_001, reading(400, 400), false),
            ("slow by the tolerance", 5, -600, reading(400, 400), true),
            ("may be too slow", 5, -601, reading(400, 400), false),
            ("written before the probe", 4, 200, reading(400, 400), false),
            ("own clock has drifted", 5, 200, reading(500, 400), true),
            ("own clock was set", 5, 200, reading(501, 400), false),
        ] {
            let mut check = ClockCheck::default();
            check.on_probe(5, reading(0, 0));
            check.on_record("B", base, reading(stamp, 0).wall, received);
            assert_eq!(check.is_confirmed(received), is_confirmed, "{case}");
        }
    }
}
