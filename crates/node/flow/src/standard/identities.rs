//! Parties of a transaction who do not know each other are introduced by one who knows both.
//!
//! Nodes know each other by signed infos, which operators hand out. Of whom a node has none, it cannot say whose key it
//! sees, nor send anything there. An info is signed by the node that it is about, which the network's authority has
//! certified: it is as good from anybody's hands.

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::SignedTransaction;
use quorate_ledger::network::SignedNodeInfo;
use serde::{Deserialize, Serialize};

use crate::context::{Context, Session};
use crate::error::FlowError;

/// Most nodes that one exchange introduces.
pub const MAX_INTRODUCED: usize = 100;

/// Most bytes of their infos.
const MAX_INFO_BYTES: usize = 4 * 1024 * 1024;

/// The side effect that every node performs for these flows. Its argument is a [`NodeInfoRequest`].
pub const NODE_INFOS: &str = "quorate.NodeInfos";

/// What a flow asks of its node's network map. Nodes are named by their legal names.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum NodeInfoRequest {
    /// The nodes that speak for these keys, each with the serial of its info. → `BTreeMap<X500Name, u64>`
    Of(BTreeSet<PublicKey>),
    /// Which of these nodes are not known, or by an older info only. → `BTreeSet<X500Name>`
    Lacking(BTreeMap<X500Name, u64>),
    /// The infos of these nodes. → `Vec<SignedNodeInfo>`
    Signed(BTreeSet<X500Name>),
    /// Judge these infos like those that operators hand out, and keep what counts: the nodes that are known by them, or why
    /// one is not to be believed. → `Result<BTreeSet<X500Name>, String>`
    Learn(Vec<SignedNodeInfo>),
}

/// The keys of those who take part in a transaction: participants of what it produces, signers, notary.
pub fn parties_of(transaction: &SignedTransaction) -> BTreeSet<PublicKey> {
    let wire = transaction.wire();
    let participants = wire.outputs().iter().flat_map(|state| &state.participants);
    let notary = wire.notary().map(|notary| &notary.owning_key);
    let mut keys: BTreeSet<PublicKey> = participants.chain(notary).cloned().collect();
    keys.extend(transaction.required_signers());
    keys
}

/// Introduces the holders of `keys` to the other side, which must run [`receive_identities`]. Keys of strangers to this
/// node are passed over. Returns the nodes that the other side says it has learnt of.
pub async fn send_identities(
    ctx: &Context,
    session: &Session,
    keys: impl IntoIterator<Item = PublicKey>,
) -> Result<BTreeSet<X500Name>, FlowError> {
    let request = NodeInfoRequest::Of(keys.into_iter().collect());
    let offered: BTreeMap<X500Name, u64> = ctx.side_effect(NODE_INFOS, &request).await?;
    if offered.len() > MAX_INTRODUCED {
        return Err(FlowError::internal(format!(
            "{} nodes speak for these keys, {MAX_INTRODUCED} can be introduced at a time",
            offered.len()
        )));
    }
    session.send(&offered).await?;
    let wanted: BTreeSet<X500Name> = session.receive().await?;
    // Whom else this node knows is not the other side's business.
    if let Some(name) = wanted.iter().find(|name| !offered.contains_key(*name)) {
        let why = format!("{name} was not offered");
        return Err(session.malformed("a request for node infos", why));
    }
    if wanted.is_empty() {
        return Ok(wanted);
    }
    let request = NodeInfoRequest::Signed(wanted);
    let infos: Vec<SignedNodeInfo> = ctx.side_effect(NODE_INFOS, &request).await?;
    // One by one: together they may be more than a message carries.
    for info in infos {
        session.send(&info).await?;
    }
    session.receive().await
}

/// The other side of [`send_identities`]: asks for the infos that this node lacks, has it check and keep them, and returns
/// the nodes that it knows by them. From then on they are parties like any others.
///
/// An info that is not to be believed is an error. One that is true and does not count, because this node's operator has
/// brought another one, say, is left out.
pub async fn receive_identities(
    ctx: &Context,
    session: &Session,
) -> Result<BTreeSet<X500Name>, FlowError> {
    let offered: BTreeMap<X500Name, u64> = session.receive().await?;
    if offered.len() > MAX_INTRODUCED {
        let why = format!(
            "it names {} nodes, {MAX_INTRODUCED} are possible",
            offered.len()
        );
        return Err(session.malformed("an offer of node infos", why));
    }
    let request = NodeInfoRequest::Lacking(offered);
    let wanted: BTreeSet<X500Name> = ctx.side_effect(NODE_INFOS, &request).await?;
    session.send(&wanted).await?;
    if wanted.is_empty() {
        return Ok(wanted);
    }
    let mut infos = Vec::with_capacity(wanted.len());
    let mut bytes = 0;
    while infos.len() < wanted.len() {
        let info: SignedNodeInfo = session.receive().await?;
        bytes += info.encode().len();
        if bytes > MAX_INFO_BYTES {
            let why = format!("they have more than {MAX_INFO_BYTES} bytes");
            return Err(session.malformed("a few node infos", why));
        }
        infos.push(info);
    }
    let request = NodeInfoRequest::Learn(infos);
    let learnt: Result<BTreeSet<X500Name>, String> = ctx.side_effect(NODE_INFOS, &request).await?;
    let learnt = learnt.map_err(|why| session.malformed("a node info to be believed", why))?;
    session.send(&learnt).await?;
    Ok(learnt)
}
