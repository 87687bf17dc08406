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
