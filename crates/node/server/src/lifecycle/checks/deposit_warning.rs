//! Warns while the node's deposits fail, or some of its transactions may have no copy outside its
//! database. On a notary's node, it also keeps the members' quota up to date, and warns before one
//! reaches it.

use std::sync::Arc;
use std::time::Duration;

use quorate_node_flow_runner::copy_repair;
use quorate_node_flow_runner::deposits::repair;
use quorate_node_network::deposit_space::DepositSpace;
use quorate_runtime::Tasks;
use quorate_storage::Store;
use tokio::time::{sleep, timeout};

use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::warnings::{Warning, Warnings};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

const FAILURE_REMEDY: &str = "Ask the notary's operator to correct the cause. Waiting flows continue \
    by themselves, and the next successful deposit clears this warning.";

const SPACE_REMEDY: &str = "Provide more disk space, raise `notary.maxDepositSize` and restart.";

const COPIES_MESSAGE: &str = "Only one worker may have some of the notary's transactions.";
const COPIES_REMEDY: &str = "Start all workers, and wait before you wipe or remove one.";

/// Spawns the task that publishes the warnings, in every role.
pub(crate) fn monitor(prepared: &PreparedNode, warnings: &Warnings, tasks: &Tasks) {
    let is_notary = prepared.configuration.notary.is_some();
    let (code, message, remedy) = match is_notary {
        true => (
            "vault-not-deposited",
            "A notary's node makes no deposits, so a restore can lose the states in its vault.",
            "Move them to another node.",
        ),
        false => (
            "deposit-repair-pending",
            "A repair of the deposits is pending.",
            "If this lasts, check the notary's workers and make a backup.",
        ),
    };
    let failures = prepared.deposit_failures.clone();
    let store = prepared.store.clone();
    let network = prepared.network.clone();
    let warnings = warnings.clone();
    let space = prepared.deposit_space().cloned();
    let poll = async move {
        loop {
            let snapshot = Arc::clone(&network.borrow());
            let failing = failures.describe(snapshot.parameters());
            warnings.set("deposits-failing", failing.map(|it| Warning::new(it, FAILURE_REMEDY)));
            let check = async {
                let is_raised = match is_notary {
                    true => !store.unconsumed_references(None, 1).await?.is_empty(),
                    false => repair::is_pending(&store, &repair::all_workers(&snapshot)).await?,
                };
                let lacks_copies = copy_repair::is_pending(&store, &snapshot).await?;
                Ok::<_, quorate_storage::Error>((is_raised, lacks_copies))
            };
            // The last value stays during a database outage, which other checks report.
            if let Ok(Ok((is_raised, lacks_copies))) = timeout(POLL_TIMEOUT, check).await {
                warnings.set(code, is_raised.then(|| Warning::new(message, remedy)));
                let copies = lacks_copies.then(|| Warning::new(COPIES_MESSAGE, COPIES_REMEDY));
                warnings.set("notary-copies-pending", copies);
            }
            // This has no timeout, because the quota must be updated even if the query is slow.
            if let Some(space) = &space
                && let Ok(shortage) = update_quota(space, &store).await
            {
                warnings
                    .set("deposit-space-low", shortage.map(|it| Warning::new(it, SPACE_REMEDY)));
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("deposit warning", async move {
        let _: Option<()> = shutdown.run(poll).await;
    });
}

/// Returns a warning if a member uses half of the updated quota. A new member can shrink the quota
/// by a quarter, and the last eighth is reserved.
async fn update_quota(
    space: &DepositSpace,
    store: &Store,
) -> Result<Option<String>, quorate_storage::Error> {
    let fullest = space.update(store).await?;
    let quota = space.quota();
    Ok(fullest.filter(|(_, used)| *used >= quota / 2).map(|(member, used)| {
        format!(
            "The deposits of {member} take {used} bytes, and its payments stop near the quota of \
             {quota}, which shrinks when members join."
        )
    }))
}
