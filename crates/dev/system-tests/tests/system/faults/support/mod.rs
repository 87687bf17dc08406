//! Networks of real processes, and fault injection for them.
//!
//! [`network`] configures and runs the processes, [`gate`] proxies their connections, [`payments`]
//! generates load and records its results, and [`ledger_dump`] checks the databases afterwards. Start
//! reading at [`network::Network`].

pub(crate) mod gate;
pub(crate) mod ledger_dump;
pub(crate) mod network;
pub(crate) mod payments;

use std::time::Duration;

use anyhow::{Result, bail};
use quorate_testkit::tier;
use tokio::time::{Instant, sleep};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Default timeout for waiting on a condition.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A seeded random number generator (SplitMix64).
#[derive(Debug)]
pub(crate) struct SeededRng(u64);

impl SeededRng {
    /// Starts from the seed of this test run.
    pub(crate) fn seeded() -> Self {
        Self(tier::seed())
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound as u64) as usize
    }

    /// Chooses one of `count` victims for fault number `round`: first each of them in turn, then at
    /// random.
    pub(crate) fn victim(&mut self, round: usize, count: usize) -> usize {
        if round < count {
            round
        } else {
            self.below(count)
        }
    }

    pub(crate) fn between(&mut self, min: Duration, max: Duration) -> Duration {
        min + (max - min).mul_f64(self.below(1_001) as f64 / 1_000.0)
    }
}

/// Polls `condition` until it succeeds, and returns the time waited. The timeout error includes the
/// condition's last message.
pub(crate) async fn until(
    description: &str,
    timeout: Duration,
    mut condition: impl AsyncFnMut() -> Result<Result<(), String>>,
) -> Result<Duration> {
    let started = Instant::now();
    loop {
        match condition().await? {
            Ok(()) => return Ok(started.elapsed()),
            Err(state) if started.elapsed() > timeout => {
                bail!("{description}: not within {timeout:?}: {state}")
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Formats a duration in milliseconds.
pub(crate) fn millis(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}
