//! Warns while the instances of a node differ in the signers or grants of packages. Flows move
//! between instances, so a withdrawn grant has no effect until all of them have restarted.

use std::time::Duration;

use quorate_runtime::Tasks;
use quorate_storage::lease;
use tokio::time::{sleep, timeout};

use crate::lifecycle::membership::Profile;
use crate::lifecycle::membership::compatibility::hash_grants;
use crate::lifecycle::prepared::{LEASE_RESOURCE, PreparedNode};
use crate::lifecycle::warnings::{Warning, Warnings};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

const REMEDY: &str = "Give all instances the same node.conf settings, and restart them in turn.";

/// Spawns the task that publishes the warning, in every role.
pub(crate) fn monitor(prepared: &PreparedNode, warnings: &Warnings, tasks: &Tasks) {
    if !prepared.configuration.mutual_exclusion.enabled {
        return;
    }
    let ours = Some(hash_grants(&prepared.configuration.cordapps));
    let store = prepared.store.clone();
    let warnings = warnings.clone();
    let poll = async move {
        loop {
            // The last value stays during a database outage, which other checks report.
            if let Ok(Ok(leases)) = timeout(POLL_TIMEOUT, lease::all(&store, LEASE_RESOURCE)).await
            {
                let mut live = leases.iter().filter(|it| it.is_valid_for_holder());
                let other = live.find(|it| Profile::of(it).is_some_and(|it| it.grants != ours));
                let warning = other.map(|lease| {
                    let instance = lease.holder.instance();
                    let message = format!(
                        "The instance {instance} has other cordapps.signers or cordapps.grants."
                    );
                    Warning::new(message, REMEDY)
                });
                warnings.set("grants-differ", warning);
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("grant warning", async move {
        let _: Option<()> = shutdown.run(poll).await;
    });
}
