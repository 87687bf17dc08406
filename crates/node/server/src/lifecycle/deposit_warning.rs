//! Warns while some of the node's transactions may have no copy outside its database.
//!
//! The warning fails no check, because the node works and a restart would not help.

use std::time::Duration;

use quorate_node_flow_runner::deposits::repair;
use quorate_runtime::Tasks;
use quorate_runtime::operations::Health;
use tokio::time::{sleep, timeout};

use super::control::NodeControl;
use super::prepared::PreparedNode;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// Spawns the task that publishes the warning, in every role.
pub(super) fn monitor(
    prepared: &PreparedNode,
    control: &NodeControl,
    health: &Health,
    tasks: &Tasks,
) {
    let is_notary = prepared.configuration.notary.is_some();
    let (code, text) = match is_notary {
        true => (
            "vault-not-deposited",
            "a notary's node makes no deposits, so a restore can lose the states in its vault; \
             move them to another node",
        ),
        false => (
            "deposit-repair-pending",
            "a repair of the deposits is pending; if this lasts, check the notary's workers and \
             make a backup",
        ),
    };
    let store = prepared.store.clone();
    let network = prepared.network.clone();
    let control = control.clone();
    let health = health.clone();
    let poll = async move {
        loop {
            let workers = repair::all_workers(&network.borrow());
            let check = async {
                match is_notary {
                    true => store.unconsumed_references(None, 1).await.map(|it| !it.is_empty()),
                    false => repair::is_pending(&store, &workers).await,
                }
            };
            // The last value stays during a database outage, which other checks report.
            if let Ok(Ok(is_raised)) = timeout(POLL_TIMEOUT, check).await {
                health.set_warning(code, is_raised);
                control.set_deposit_warning(is_raised.then_some(text));
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("deposit warning", async move {
        let _: Option<()> = shutdown.run(poll).await;
    });
}
