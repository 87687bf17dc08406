//! The network map in the node's database: one setting for the map and the parameters in effect,
//! and one for each node info. Active instances update them by compare-and-set.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::network::{SignedNetworkMap, SignedNetworkParameters, SignedNodeInfo};
use quorate_storage::{Error as StoreError, Store, UnitOfWork, Writer};
use serde::{Deserialize, Serialize};

use super::{HeldMap, MapContext, MapService, MapServiceError, MapState, report};
use crate::map::{NODE_INFO_PREFIX, node_info_file};

const RECORD_SETTING: &str = "networkMap";
const NODE_PREFIX: &str = "networkMap/";

/// Limits the time for which storing a large network delays the commits of flows.
const MAX_NODES_PER_COMMIT: usize = 200;

/// The value of [`RECORD_SETTING`]. Other releases read it, so a new field needs a default.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Record {
    map: Option<SignedNetworkMap>,
    /// The parameters in effect, which differ from the map's until the operator accepts those.
    pub(super) parameters: Option<SignedNetworkParameters>,
    /// The node infos that are stored.
    pub(super) nodes: BTreeMap<X500Name, SecureHash>,
}

impl Record {
    pub(super) async fn read(store: &Store) -> Result<Self, StoreError> {
        Ok(Self::decode(store.setting(RECORD_SETTING).await?.as_deref()))
    }

    fn decode(stored: Option<&str>) -> Self {
        let decoded = stored.map_or_else(|| Ok(Self::default()), serde_json::from_str);
        decoded.unwrap_or_else(|error| {
            tracing::error!(%error, "ignoring the malformed network map in the database");
            Self::default()
        })
    }

    pub(super) fn map(&self) -> Option<Arc<HeldMap>> {
        let signed = self.map.clone()?;
        let content = signed.unverified().ok()?;
        Some(Arc::new(HeldMap { signed, content }))
    }
}

/// Returns the parameters that an instance of the node has last put into effect.
pub(crate) async fn stored_parameters(
    store: &Store,
) -> Result<Option<SignedNetworkParameters>, StoreError> {
    Ok(Record::read(store).await?.parameters)
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("strings and maps of strings serialise to JSON")
}

fn node_setting(prefix: &str, name: &X500Name) -> String {
    format!("{prefix}{}", node_info_file(name))
}

/// Returns the stored node infos of the map's members, without verifying them.
pub(super) async fn node_infos(
    store: &Store,
) -> Result<Vec<(X500Name, SignedNodeInfo)>, StoreError> {
    read_node_infos(store, NODE_PREFIX).await
}

async fn read_node_infos(
    store: &Store,
    prefix: &str,
) -> Result<Vec<(X500Name, SignedNodeInfo)>, StoreError> {
    let decode = |stored: &String| {
        let signed: SignedNodeInfo = serde_json::from_str(stored).ok()?;
        let name = signed.unverified().ok()?.legal_identity()?.name().clone();
        Some((name, signed))
    };
    let stored = store.settings(&format!("{prefix}{NODE_INFO_PREFIX}")).await?;
    Ok(stored.iter().filter_map(decode).collect())
}

/// Returns the unit that deletes the map, its node infos and those that peers have sent, and the
/// number of node infos. The parameters in effect stay, because only the operator may change them.
pub async fn clearing_unit(store: &Store) -> Result<(UnitOfWork, usize), StoreError> {
    let mut unit = UnitOfWork::new();
    // The node infos from peers are stored without a prefix.
    for prefix in [NODE_PREFIX, ""] {
        let infos = read_node_infos(store, prefix).await?;
        unit.settings.extend(infos.iter().map(|(name, _)| (node_setting(prefix, name), None)));
    }
    let count = unit.settings.len();
    let record = Record { parameters: Record::read(store).await?.parameters, ..Record::default() };
    unit.settings.push((RECORD_SETTING.to_owned(), Some(to_json(&record))));
    Ok((unit, count))
}

/// Stores the follower's state after each poll, until the follower stops. Cancellation-safe.
pub(super) async fn keep_current(mut service: MapService, writer: Writer) {
    let mut failure = None;
    service.state.mark_changed();
    while service.state.changed().await.is_ok() {
        let state = service.state.borrow_and_update().clone();
        let stored = store(&service.context, &state, &writer).await;
        report(&mut failure, &stored, "cannot store the network map; retrying after the next poll");
    }
}

async fn store(
    context: &MapContext,
    state: &MapState,
    writer: &Writer,
) -> Result<(), MapServiceError> {
    let mut stored = context.store.setting(RECORD_SETTING).await?;
    while let Some(unit) = next_unit(context, state, stored.as_deref()) {
        let committed = writer.commit(unit).await;
        let current = context.store.setting(RECORD_SETTING).await?;
        // Losing the race against another instance is not a failure.
        if current == stored {
            return Ok(committed.map(drop)?);
        }
        stored = current;
    }
    Ok(())
}

/// Returns the next step from the stored record towards `state`. No step undoes another instance's.
fn next_unit(context: &MapContext, state: &MapState, stored: Option<&str>) -> Option<UnitOfWork> {
    let mut record = Record::decode(stored);
    let map = &state.map;
    if record.map().is_some_and(|it| it.signed != map.signed && !context.supersedes(map, &it)) {
        return None;
    }
    record.map = Some(map.signed.clone());
    let in_effect = &state.parameters().signed;
    if record.parameters.is_none() || *in_effect == map.content.parameters {
        record.parameters = Some(in_effect.clone());
    }
    let listed = &map.content.node_infos;
    let mut unit = UnitOfWork::new();
    for (name, _) in record.nodes.extract_if(.., |name, _| !listed.contains_key(name)) {
        unit.settings.push((node_setting(NODE_PREFIX, &name), None));
    }
    for (name, node) in state.listing.nodes.iter() {
        if let Some(hash) = listed.get(name)
            && record.nodes.get(name) != Some(hash)
            && unit.settings.len() < MAX_NODES_PER_COMMIT
            && node.signed.hash() == *hash
        {
            record.nodes.insert(name.clone(), *hash);
            unit.settings.push((node_setting(NODE_PREFIX, name), Some(to_json(&node.signed))));
        }
    }
    // Compare after decoding, so that the fields of a later release cause no write.
    let record = to_json(&record);
    if record == to_json(&Record::decode(stored)) {
        return None;
    }
    unit.settings.push((RECORD_SETTING.to_owned(), Some(record)));
    unit.expected_settings = vec![(RECORD_SETTING.to_owned(), stored.map(str::to_owned))];
    Some(unit)
}
