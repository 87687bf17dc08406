//! Test harness: orderer clusters, clients and the ledger checker.

pub(crate) mod checker;
pub(crate) mod client;
pub(crate) mod network;
pub(crate) mod switch;

use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

/// Maximum duration of any wait before the test fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(30);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Waits for a condition. The poll interval grows with the time waited, because a poll can cost a
/// TLS handshake or a process.
pub(crate) async fn until<T>(
    description: &str,
    mut condition: impl AsyncFnMut() -> Option<T>,
) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        let waited = started.elapsed();
        assert!(
            waited < TIMEOUT,
            "timed out after {TIMEOUT:?} waiting until {description}"
        );
        sleep((waited / 3).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// Microseconds since the epoch.
pub(crate) fn now_micros() -> i64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros();
    i64::try_from(now).unwrap()
}

/// A seeded pseudo-random number generator.
pub(crate) struct SeededRng(u64);

impl SeededRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a random number below `end`.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        // SplitMix64.
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        usize::try_from((z ^ (z >> 31)) % end as u64).unwrap()
    }

    /// Returns a random duration of less than `end` milliseconds.
    pub(crate) fn millis(&mut self, end: usize) -> Duration {
        Duration::from_millis(self.below(end) as u64)
    }
}
