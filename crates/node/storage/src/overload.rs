//! Decides by how much an overloaded instance lengthens its shared lease.

use std::time::Duration;

use tokio::time::Instant;

const MAX_FACTOR: u32 = 16;

/// Two slow renewals within this time double the factor. This long with only fast ones halves it.
const WINDOW: Duration = Duration::from_secs(60);

/// The recent history of an instance's renewals. It outlasts lease terms.
#[derive(Default)]
pub(crate) struct Overload {
    doublings: u32,
    slow_at: Option<Instant>,
    /// When the factor last fell, or half of it would not have been enough.
    needed_at: Option<Instant>,
}

impl Overload {
    pub(crate) fn factor(&self) -> u32 {
        1 << self.doublings
    }

    pub(crate) fn record(&mut self, elapsed: Duration, allowed: Duration, now: Instant) {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now - at < WINDOW);
        if elapsed > allowed / 2 {
            let previous = self.slow_at.replace(now);
            if is_recent(previous) && self.factor() < MAX_FACTOR {
                self.doublings += 1;
            }
        }
        if elapsed > allowed / 4 {
            self.needed_at = Some(now);
        } else if !is_recent(self.needed_at) {
            self.doublings = self.doublings.saturating_sub(1);
            self.needed_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn factor_follows_repeated_slow_renewals() {
        let start = Instant::now();
        let mut overload = Overload::default();
        let mut factor_after = |second, percent| {
            let now = start + Duration::from_secs(second);
            overload.record(Duration::from_secs(percent), Duration::from_secs(100), now);
            overload.factor()
        };
        assert_eq!([0, 100].map(|at| factor_after(at, 900)), [1, 1]);
        assert_eq!([101, 102, 103, 104, 105].map(|at| factor_after(at, 60)), [2, 4, 8, 16, 16]);
        assert_eq!(factor_after(200, 30), 16);
        assert_eq!([259, 260, 261, 320].map(|at| factor_after(at, 1)), [16, 8, 8, 4]);
    }
}
