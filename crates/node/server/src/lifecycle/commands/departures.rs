//! The members that have left the network, and the operator's acknowledgement of them.
//!
//! A recovery cannot ask a former member. The acknowledgement is stored in the database, so a copy
//! that contains it was made after the member had left, and has lost no exchange with that member.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_node_network::map::revoked_certificates;
use quorate_node_network::map_service::MapService;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Error, Store};
use serde::{Deserialize, Serialize};

use crate::lifecycle::prepared::PreparedNode;

const SETTING: &str = "acknowledgedDepartures";

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The members that are no longer in the network map.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Departures {
    /// The members that are revoked, blocked or dropped.
    pub names: BTreeSet<X500Name>,
    /// The number of revoked certificates in a network without a map service. A CRL has no names,
    /// and the node info of a revoked member may have been deleted.
    pub revoked_certificates: usize,
}

impl Departures {
    pub(crate) fn current(prepared: &PreparedNode) -> Self {
        let service = prepared.map_service.iter();
        let mut names = BTreeSet::from_iter(service.flat_map(MapService::all_members));
        let network = prepared.network.borrow();
        names.extend(network.revoked().iter().cloned());
        let members = network.member_names();
        names.retain(|name| !members.contains(name));
        let revoked_certificates = match prepared.map_service {
            Some(_) => 0,
            None => revoked_certificates(prepared.keys.trust()),
        };
        Self { names, revoked_certificates }
    }

    pub(crate) async fn acknowledged(store: &Store) -> Result<Self, Error> {
        let stored = store.setting(SETTING).await?;
        Ok(stored.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }

    pub(crate) async fn acknowledge(&self, store: &Store) -> Result<(), Error> {
        let text = serde_json::to_string(self).expect("names serialise to JSON");
        store.acknowledge(&[(SETTING, Some(text))]).await
    }
}

/// Returns the databases that hold an acknowledgement. Each can lose commits without the other.
pub(crate) fn stores(prepared: &PreparedNode) -> Vec<Store> {
    let shared = prepared.notary_database.iter().map(|shared| &shared.store);
    shared.chain([&prepared.store]).cloned().collect()
}

/// Spawns the task with which an active instance withdraws the acknowledgement of a member that has
/// returned.
pub(crate) fn watch_returns(prepared: &PreparedNode, tasks: &Tasks) {
    let stores = stores(prepared);
    let mut network = prepared.network.clone();
    network.mark_changed();
    let watch = async move {
        while network.changed().await.is_ok() {
            let snapshot = network.borrow_and_update().clone();
            for store in &stores {
                if let Err(error) = withdraw(store, snapshot.member_names()).await {
                    tracing::debug!(
                        error = error_chain(&error),
                        "cannot check for returned members"
                    );
                    tokio::time::sleep(RETRY_DELAY).await;
                    network.mark_changed();
                }
            }
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("returned members", async move {
        shutdown.run(watch).await;
    });
}

async fn withdraw(store: &Store, members: BTreeSet<&X500Name>) -> Result<(), Error> {
    let mut departures = Departures::acknowledged(store).await?;
    let before = departures.names.len();
    departures.names.retain(|name| !members.contains(name));
    if departures.names.len() < before {
        departures.acknowledge(store).await?;
        tracing::info!("withdrew the acknowledgement of a former member that has returned");
    }
    Ok(())
}
