//! Nodes that this one has learnt of from others: the side of the node in `quorate_flow::standard::receive_identities` and
//! its counterpart.
//!
//! The network map judges what comes. What counts is kept in the database, for the next start and for whichever machine of
//! the node takes over: the folder of node infos is the operator's, and each machine has its own.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::standard::NodeInfoRequest;
use quorate_flow::{FlowError, HostError, SideEffect};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::network::{NodeInfo, SignedNodeInfo};
use quorate_runtime::tasks::chain;
use quorate_storage::{Error as StoreError, Store, UnitOfWork, Writer};
use serde::Serialize;
use serde_json::Value;
use tokio::sync::watch;

use crate::host::from_commit;
use crate::network_map::{Introducer, NODE_INFO_PREFIX, NetworkSnapshot, node_info_file};

/// How long flows may take to hear of a change of the network map. They do so at once; only a stopping node does not.
const TOLD_WITHIN: Duration = Duration::from_secs(5);

/// Answers flows that introduce nodes to each other. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Introductions {
    pub(crate) map: Introducer,
    /// What flows have been told of the network.
    pub(crate) told: watch::Receiver<Arc<NetworkSnapshot>>,
    pub(crate) writer: Writer,
}

/// Tells the network map of the nodes that others have introduced before.
pub(crate) async fn recall(store: &Store, map: &Introducer) -> Result<(), StoreError> {
    let mut infos: Vec<SignedNodeInfo> = Vec::new();
    for kept in store.settings(NODE_INFO_PREFIX).await? {
        match serde_json::from_str(&kept) {
            Ok(info) => infos.push(info),
            Err(error) => tracing::error!(%error, "a node info in the database cannot be read"),
        }
    }
    if infos.is_empty() {
        return Ok(());
    }
    for introduced in map.introduce(infos).await.unwrap_or_default() {
        if let Err(error) = introduced {
            tracing::warn!(error = %chain(&error), "a node info that another node has passed on counts no longer");
        }
    }
    Ok(())
}

impl SideEffect for Introductions {
    fn perform(
        &self,
        _: String,
        arguments: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, HostError>> + Send>> {
        let this = self.clone();
        Box::pin(async move {
            let request: NodeInfoRequest = serde_json::from_value(arguments).map_err(malformed)?;
            match request {
                NodeInfoRequest::Of(keys) => json(&this.nodes_of(&keys)),
                NodeInfoRequest::Lacking(offered) => json(&this.lacking(offered)),
                NodeInfoRequest::Signed(names) => json(&this.signed(&names)?),
                NodeInfoRequest::Learn(infos) => json(&this.learn(infos).await?),
            }
        })
    }
}

fn json(answer: &impl Serialize) -> Result<Value, HostError> {
    serde_json::to_value(answer).map_err(malformed)
}

fn malformed(error: serde_json::Error) -> HostError {
    FlowError::internal(format!("node infos: {error}")).into()
}

impl Introductions {
    fn nodes_of(&self, keys: &BTreeSet<PublicKey>) -> BTreeMap<X500Name, u64> {
        let speaks = |node: &&NodeInfo| {
            let mut identities = node.identities.iter();
            identities.any(|identity| keys.contains(identity.owning_key()))
        };
        let network = self.told.borrow();
        let nodes = network.nodes().filter(speaks);
        nodes
            .map(|node| (node.identities[0].name().clone(), node.serial))
            .collect()
    }

    fn lacking(&self, offered: BTreeMap<X500Name, u64>) -> BTreeSet<X500Name> {
        let network = self.told.borrow();
        let own = network.own().identities[0].name();
        let news = |name: &X500Name, serial: u64| match network.node(name) {
            Some(known) => known.serial < serial && name != own,
            None => true,
        };
        offered
            .into_iter()
            .filter_map(|(name, serial)| news(&name, serial).then_some(name))
            .collect()
    }

    fn signed(&self, names: &BTreeSet<X500Name>) -> Result<Vec<SignedNodeInfo>, FlowError> {
        let network = self.told.borrow();
        let signed = |name| {
            let info = network.signed_node(name).cloned();
            info.ok_or_else(|| FlowError::unknown(format_args!("the node info of {name}")))
        };
        names.iter().map(signed).collect()
    }

    /// Returns when what counts is durable, and flows find the nodes. May be repeated.
    async fn learn(
        &self,
        infos: Vec<SignedNodeInfo>,
    ) -> Result<Result<BTreeSet<X500Name>, String>, HostError> {
        let Some(introduced) = self.map.introduce(infos.clone()).await else {
            return Err(HostError::Transient("the node is stopping".to_owned()));
        };
        let mut known = BTreeMap::new();
        let mut refused = None;
        for (info, introduced) in infos.into_iter().zip(introduced) {
            match introduced {
                Ok(Some(name)) => drop(known.insert(name, info)),
                Ok(None) => {}
                Err(error) => refused = Some(chain(&error)),
            }
        }
        if !known.is_empty() {
            self.wait_until_told(&known).await?;
            let mut unit = UnitOfWork::new();
            for (name, info) in &known {
                let kept = serde_json::to_string(info).map_err(malformed)?;
                unit.settings.push((node_info_file(name), Some(kept)));
                tracing::info!(node = %name, "another node has passed on the info of this one");
            }
            let committed = self.writer.commit(unit).await;
            committed.map_err(|error| from_commit(&error))?;
        }
        Ok(match refused {
            Some(why) => Err(why),
            None => Ok(known.into_keys().collect()),
        })
    }

    async fn wait_until_told(
        &self,
        known: &BTreeMap<X500Name, SignedNodeInfo>,
    ) -> Result<(), HostError> {
        let mut told = self.told.clone();
        let told = told.wait_for(|network| {
            let mut known = known.iter();
            known.all(|(name, info)| network.signed_node(name) == Some(info))
        });
        if tokio::time::timeout(TOLD_WITHIN, told).await.is_err() {
            let why = "flows have not heard of the new nodes yet".to_owned();
            return Err(HostError::Transient(why));
        }
        Ok(())
    }
}
