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
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::{Instant, sleep};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Default timeout for waiting on a condition.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Chooses one of `count` victims for fault number `round`: first each of them in turn, then at
/// random.
pub(crate) fn choose_victim(rng: &mut Xoshiro256PlusPlus, round: usize, count: usize) -> usize {
    if round < count {
        round
    } else {
        rng.random_range(0..count)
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
