//! How flows of API version 1 receive a backchain: level by level, and into memory. Their journals
//! record these operations.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::{SignedTransaction, TxId};

use super::download::fetch_attachments;
use super::{
    ExchangeMessage, MAX_DEPENDENCIES, MAX_DEPENDENCY_BYTES, MAX_IDS_PER_REQUEST, WRONG_TYPE,
    attachments_of, dependencies_of, receive_message, send_message, topological_sort,
};
use crate::context::{Context, Session};
use crate::error::FlowError;

/// Fetches the backchain transactions and attachments that are missing from the store. Returns the
/// transactions in topological order.
pub(super) async fn resolve_backchain(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<Vec<SignedTransaction>, FlowError> {
    let mut fetched: BTreeMap<TxId, SignedTransaction> = BTreeMap::new();
    let mut bytes = 0;
    let mut needed = dependencies_of(transaction);
    let mut attachments = attachments_of(transaction);
    while !needed.is_empty() {
        let ids: Vec<TxId> = std::mem::take(&mut needed).into_iter().collect();
        let mut missing: BTreeSet<TxId> =
            ctx.missing_transactions(ids).await?.into_iter().collect();
        while !missing.is_empty() {
            let requested: Vec<TxId> = missing.iter().copied().take(MAX_IDS_PER_REQUEST).collect();
            send_message(session, &ExchangeMessage::Request(requested.clone())).await?;
            let ExchangeMessage::Deliver(delivery) = receive_message(session).await? else {
                return Err(session.malformed("a backchain response", WRONG_TYPE));
            };
            if delivery.is_empty() {
                let reason = format!("the peer does not have transaction {}", requested[0]);
                return Err(session.malformed("a backchain response", reason));
            }
            for dependency in delivery {
                if !missing.remove(&dependency.id()) {
                    let reason = "the response contains a transaction that was not requested";
                    return Err(session.malformed("a backchain response", reason));
                }
                bytes += dependency.encoded_len();
                if fetched.len() >= MAX_DEPENDENCIES || bytes > MAX_DEPENDENCY_BYTES {
                    return Err(FlowError::failed(format!(
                        "the backchain of transaction {} exceeds the transfer limit of \
                         {MAX_DEPENDENCIES} transactions or {MAX_DEPENDENCY_BYTES} bytes; ask \
                         the issuer to redeem and reissue the states, which starts a new \
                         backchain",
                        transaction.id()
                    )));
                }
                attachments.extend(attachments_of(&dependency));
                let parents = dependencies_of(&dependency);
                needed.extend(parents.into_iter().filter(|id| !fetched.contains_key(id)));
                fetched.insert(dependency.id(), dependency);
            }
        }
        needed.retain(|id| !fetched.contains_key(id));
    }
    fetch_attachments(ctx, session, attachments, &mut 0).await?;
    Ok(topological_sort(fetched))
}
