//! Exchanges node infos, so that a party can introduce transaction participants that do not know
//! each other.
//!
//! Operators normally distribute the signed node infos. Without a party's node info, a node can
//! neither map the party's key to a name nor send it messages. A node info is signed by the node
//! that it describes, whose key is certified by the network's CA, so it can be accepted from any
//! sender.

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::network::SignedNodeInfo;
use serde::{Deserialize, Serialize};

use crate::context::{Context, Session};
use crate::error::FlowError;

/// Maximum number of node infos that a flow can introduce to a peer at a time.
pub const MAX_INTRODUCED: usize = 100;

/// Maximum total bytes of the node infos that a flow accepts from a peer in one introduction.
const MAX_INFO_BYTES: usize = 4 * 1024 * 1024;

/// The name of the built-in side effect through which flows that exchange node infos access the
/// network map. Its argument is a [`NodeInfoRequest`].
pub const NODE_INFOS: &str = "quorate.NodeInfos";

/// A request from a flow to its node's network map. Nodes are identified by legal name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum NodeInfoRequest {
    /// Looks up the nodes that own these keys. Returns each node's name and node info serial as a
    /// `BTreeMap<X500Name, u64>`.
    Of(BTreeSet<PublicKey>),
    /// Finds which of these nodes are unknown or have a node info with an older serial. Returns a
    /// `BTreeSet<X500Name>`.
    Lacking(BTreeMap<X500Name, u64>),
    /// Loads the signed node infos of these nodes. Returns a `Vec<SignedNodeInfo>`.
    Signed(BTreeSet<X500Name>),
    /// Validates these node infos like those that an operator installs, and imports the applicable
    /// ones. Returns a `Result<BTreeSet<X500Name>, String>` with the names of the imported nodes or
    /// the reason why a node info is untrusted.
    Learn(Vec<SignedNodeInfo>),
}

/// Offers the peer the node infos of the owners of `keys`, skipping keys that this node does not
/// know. The peer must run [`receive_identities`]. Returns the nodes that the peer reports as
/// imported.
pub async fn send_identities(
    ctx: &Context,
    session: &Session,
    keys: impl IntoIterator<Item = PublicKey>,
) -> Result<BTreeSet<X500Name>, FlowError> {
    let request = NodeInfoRequest::Of(keys.into_iter().collect());
    let offered: BTreeMap<X500Name, u64> = ctx.side_effect(NODE_INFOS, &request).await?;
    if offered.len() > MAX_INTRODUCED {
        return Err(FlowError::internal(format!(
            "these keys belong to {} nodes, but at most {MAX_INTRODUCED} can be introduced \
             at a time",
            offered.len()
        )));
    }
    session.send(&offered).await?;
    let requested: BTreeSet<X500Name> = session.receive().await?;
    // Do not disclose which other nodes this node knows.
    if let Some(name) = requested.iter().find(|name| !offered.contains_key(*name)) {
        let reason = format!("{name} was not offered");
        return Err(session.malformed("a request for node infos", reason));
    }
    if requested.is_empty() {
        return Ok(requested);
    }
    let request = NodeInfoRequest::Signed(requested);
    let infos: Vec<SignedNodeInfo> = ctx.side_effect(NODE_INFOS, &request).await?;
    // Send each node info separately, because together they may exceed the message size limit.
    for info in infos {
        session.send(&info).await?;
    }
    session.receive().await
}

/// The counterpart of [`send_identities`]. Requests the node infos that this node lacks, validates
/// them and adds them to the network map. Returns the names of the imported nodes.
///
/// An untrusted node info causes an error. A valid node info that is superseded, for example by one
/// that the operator installed, is skipped.
pub async fn receive_identities(
    ctx: &Context,
    session: &Session,
) -> Result<BTreeSet<X500Name>, FlowError> {
    let offered: BTreeMap<X500Name, u64> = session.receive().await?;
    if offered.len() > MAX_INTRODUCED {
        let reason =
            format!("the offer lists {} nodes, but the limit is {MAX_INTRODUCED}", offered.len());
        return Err(session.malformed("an offer of node infos", reason));
    }
    let request = NodeInfoRequest::Lacking(offered);
    let requested: BTreeSet<X500Name> = ctx.side_effect(NODE_INFOS, &request).await?;
    session.send(&requested).await?;
    if requested.is_empty() {
        return Ok(requested);
    }
    let mut infos = Vec::with_capacity(requested.len());
    let mut bytes = 0;
    while infos.len() < requested.len() {
        let info: SignedNodeInfo = session.receive().await?;
        bytes += info.encode().len();
        if bytes > MAX_INFO_BYTES {
            let reason = format!("their total size exceeds {MAX_INFO_BYTES} bytes");
            return Err(session.malformed("node infos", reason));
        }
        infos.push(info);
    }
    let request = NodeInfoRequest::Learn(infos);
    let imported: Result<BTreeSet<X500Name>, String> =
        ctx.side_effect(NODE_INFOS, &request).await?;
    let imported = imported.map_err(|reason| session.malformed("a trusted node info", reason))?;
    session.send(&imported).await?;
    Ok(imported)
}
