//! Fault injection and assertions on top of `quorate_devtools::local_network`.
//!
//! [`payments`] generates load and records its results, and [`consistency`] checks the databases
//! afterwards. Start reading at [`network::Network`].

pub(crate) mod consistency;
pub(crate) mod network;
pub(crate) mod payments;
pub(crate) mod session;

use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::LocalNode;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::task::block_in_place;

/// Default timeout for waiting on a condition.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `quorate node handover`. The caller must wait for the successor, which may take longer than the
/// command waits.
pub(crate) fn hand_over(node: &LocalNode) -> Result<()> {
    let output = block_in_place(|| node.command(&["handover"]).output())?;
    ensure!(matches!(output.status.code(), Some(0 | 3)), "the handover failed: {output:?}");
    Ok(())
}

/// Chooses one of `count` victims for fault number `round`: first each of them in turn, then at
/// random.
pub(crate) fn choose_victim(rng: &mut Xoshiro256PlusPlus, round: usize, count: usize) -> usize {
    if round < count { round } else { rng.random_range(0..count) }
}

/// Waits until an idle node's next payment deposits before its offer. For one second after a
/// successful deposit, it would deposit in the background. No API shows when that second ends.
pub(crate) async fn wait_for_synchronous_deposits() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

pub(crate) fn ensure_contains(text: &str, fragments: &[&str]) -> Result<()> {
    for fragment in fragments {
        ensure!(text.contains(fragment), "no {fragment:?} in: {text}");
    }
    Ok(())
}

pub(crate) fn millis(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}
