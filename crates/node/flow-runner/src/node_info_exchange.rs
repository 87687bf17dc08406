//! Exchanges node infos with peers. This is the node's side of
//! `quorate_flow::standard::receive_identities` and the matching send operation.
//!
//! The network map validates received node infos. Accepted ones are stored in the database, so that
//! they survive a restart or failover. They are not written to the node info directory, which the
//! operator manages and which each instance has separately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_flow::standard::NodeInfoRequest;
use quorate_flow::{FlowError, HostError, SideEffect};
use quorate_identity::{PublicKey, SecureHash, X500Name};
use quorate_ledger::network::{NodeInfo, SignedNodeInfo};
use quorate_node_network::map::{
    MapHandle, NODE_INFO_PREFIX, NetworkSnapshot, look_up, node_info_file,
};
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Error as StoreError, Store, UnitOfWork, Writer};
use serde::Serialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::host::commit_error;

/// How long to wait for flows to see a network map change. Flows see it immediately unless the node
/// is stopping.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The side effect through which flows read node infos and import those of peers. Cheap to clone.
#[derive(Clone)]
pub struct NodeInfoExchange {
    pub map: MapHandle,
    /// The network map snapshot that flows currently see.
    pub flow_snapshot: watch::Receiver<Arc<NetworkSnapshot>>,
    pub writer: Writer,
}

/// Loads the node infos that peers sent earlier from the database into the network map.
#[derive(Default)]
pub struct StoredNodeInfos {
    /// The hashes of those already loaded, because verifying them again is expensive.
    loaded: BTreeSet<SecureHash>,
}

impl StoredNodeInfos {
    /// Imports the node infos that are new since the last call.
    pub async fn load(&mut self, store: &Store, map: &MapHandle) -> Result<(), StoreError> {
        let mut infos = Vec::<SignedNodeInfo>::new();
        let mut hashes = BTreeSet::new();
        for stored in store.settings(NODE_INFO_PREFIX).await? {
            let hash = SecureHash::sha256(stored.as_bytes());
            hashes.insert(hash);
            if !self.loaded.contains(&hash) {
                match serde_json::from_str(&stored) {
                    Ok(info) => infos.push(info),
                    Err(error) => tracing::error!(%error, "cannot read a stored node info"),
                }
            }
        }
        if !infos.is_empty() {
            let results = map.import(infos).await.unwrap_or_default();
            for error in results.into_iter().filter_map(Result::err) {
                tracing::warn!(error = %error_chain(&error),
                    "a stored node info that was received from a peer is no longer valid");
            }
        }
        self.loaded = hashes;
        Ok(())
    }
}

impl SideEffect for NodeInfoExchange {
    fn perform(&self, _: String, arguments: Value) -> BoxFuture<'static, Result<Value, HostError>> {
        let this = self.clone();
        Box::pin(async move {
            let request: NodeInfoRequest = serde_json::from_value(arguments).map_err(json_error)?;
            match request {
                NodeInfoRequest::Of(keys) => to_json(&this.serials_of_key_owners(&keys)),
                NodeInfoRequest::Lacking(offered) => {
                    look_up(&this.flow_snapshot, &Vec::from_iter(offered.keys().cloned())).await;
                    to_json(&this.missing_or_outdated(offered))
                }
                NodeInfoRequest::Signed(names) => to_json(&this.signed_infos(&names)?),
                NodeInfoRequest::Learn(infos) => to_json(&this.import(infos).await?),
            }
        })
    }
}

fn to_json(response: &impl Serialize) -> Result<Value, HostError> {
    serde_json::to_value(response).map_err(json_error)
}

fn json_error(error: serde_json::Error) -> HostError {
    FlowError::internal(format!("invalid JSON in the node info exchange: {error}")).into()
}

impl NodeInfoExchange {
    fn serials_of_key_owners(&self, keys: &BTreeSet<PublicKey>) -> BTreeMap<X500Name, u64> {
        let owns_key = |node: &&NodeInfo| {
            let mut identities = node.identities.iter();
            identities.any(|identity| keys.contains(identity.owning_key()))
        };
        let network = self.flow_snapshot.borrow();
        let nodes = network.nodes().filter(owns_key);
        nodes.map(|node| (node.identities[0].name().clone(), node.serial)).collect()
    }

    fn missing_or_outdated(&self, offered: BTreeMap<X500Name, u64>) -> BTreeSet<X500Name> {
        let network = self.flow_snapshot.borrow();
        if network.has_service() {
            // A peer must not bring back a member that the service has removed.
            return BTreeSet::new();
        }
        let own = network.own().identities[0].name();
        let is_newer = |name: &X500Name, serial: u64| match network.node(name) {
            Some(known) => known.serial < serial && name != own,
            None => true,
        };
        offered
            .into_iter()
            .filter_map(|(name, serial)| is_newer(&name, serial).then_some(name))
            .collect()
    }

    fn signed_infos(&self, names: &BTreeSet<X500Name>) -> Result<Vec<SignedNodeInfo>, FlowError> {
        let network = self.flow_snapshot.borrow();
        let lookup = |name| {
            let info = network.signed_node(name).cloned();
            info.ok_or_else(|| FlowError::unknown(format_args!("the node info of {name}")))
        };
        names.iter().map(lookup).collect()
    }

    /// Imports node infos received from a peer. Returns once the accepted ones are durable and
    /// visible to flows. This operation is idempotent.
    ///
    /// The inner result, including the text of a rejection, is stored in the flow's journal.
    async fn import(
        &self,
        infos: Vec<SignedNodeInfo>,
    ) -> Result<Result<BTreeSet<X500Name>, String>, HostError> {
        let Some(introduced) = self.map.import(infos.clone()).await else {
            return Err(HostError::Transient("the node is stopping".to_owned()));
        };
        let mut accepted = BTreeMap::new();
        let mut rejection = None;
        for (info, introduced) in infos.into_iter().zip(introduced) {
            match introduced {
                Ok(Some(name)) => drop(accepted.insert(name, info)),
                Ok(None) => {}
                Err(error) => rejection = Some(error_chain(&error)),
            }
        }
        if !accepted.is_empty() {
            self.wait_until_visible_to_flows(&accepted).await?;
            let mut unit = UnitOfWork::new();
            for (name, info) in &accepted {
                let stored = serde_json::to_string(info).map_err(json_error)?;
                unit.settings.push((node_info_file(name), Some(stored)));
                tracing::info!(node = %name, "received a node info from a peer");
            }
            self.writer.commit(unit).await.map_err(commit_error)?;
        }
        Ok(match rejection {
            Some(reason) => Err(reason),
            None => Ok(accepted.into_keys().collect()),
        })
    }

    async fn wait_until_visible_to_flows(
        &self,
        expected: &BTreeMap<X500Name, SignedNodeInfo>,
    ) -> Result<(), HostError> {
        let mut flow_snapshot = self.flow_snapshot.clone();
        let visible = flow_snapshot.wait_for(|network| {
            let mut expected = expected.iter();
            expected.all(|(name, info)| network.signed_node(name) == Some(info))
        });
        if timeout(PROPAGATION_TIMEOUT, visible).await.is_err() {
            let reason = "the new node infos are not visible to flows yet".to_owned();
            return Err(HostError::Transient(reason));
        }
        Ok(())
    }
}
