//! Sends a transaction together with the part of its backchain that the receiver lacks.
//!
//! The receiver requests missing transactions level by level. The sender serves only the backchain
//! and attachments of the offered transaction. The receiver verifies the backchain in topological
//! order before it accepts the transaction, and then records the backchain. The receiving flow
//! holds each attachment until a transaction that references it is recorded.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::{Attachment, AttachmentId, SignedTransaction, TxId, canonical};

use crate::commit::{Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::journal::SignaturePolicy;

/// Maximum number of backchain transactions that are transferred with one transaction.
pub const MAX_DEPENDENCIES: usize = 20_000;

/// Maximum number of bytes that are transferred with one transaction. The limit applies separately
/// to its backchain transactions and to attachments.
pub const MAX_DEPENDENCY_BYTES: usize = 64 * 1024 * 1024;

/// Maximum number of transaction IDs in one backchain request.
const MAX_IDS_PER_REQUEST: usize = 200;

/// Maximum size of the transactions in one backchain response, in bytes. The sender lowers it if
/// the network's message size limit is smaller. The receiver requests the remainder again.
const MAX_DELIVERY_BYTES: usize = 4 * 1024 * 1024;

const WRONG_TYPE: &str = "received a different type of message";

/// A message of the protocol that sends a transaction and its backchain to a peer. The order of the
/// variants is part of the wire format.
#[derive(BorshSerialize, BorshDeserialize)]
enum ExchangeMessage {
    Offer(SignedTransaction),
    Request(Vec<TxId>),
    Deliver(Vec<SignedTransaction>),
    RequestAttachment(AttachmentId),
    DeliverAttachment(Vec<u8>),
    Accepted,
}

/// A received and verified transaction, with the backchain that was fetched for it.
#[derive(Debug, Clone)]
pub struct ReceivedTransaction {
    /// The transaction that the peer sent.
    pub transaction: SignedTransaction,
    /// The verified backchain transactions that were missing from the store, in topological order.
    pub dependencies: Vec<SignedTransaction>,
}

/// Sends a transaction to the peer and serves its backchain until the peer has verified and
/// accepted it.
pub async fn send_transaction(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    offer(session, transaction).await?;
    serve_backchain(ctx, session, transaction).await
}

/// Sends a transaction without waiting for the peer's backchain requests. The caller must call
/// [`serve_backchain`] next.
pub(super) async fn offer(
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    send_message(session, &ExchangeMessage::Offer(transaction.clone())).await
}

/// Serves the backchain and attachments of an offered transaction until the peer accepts the
/// transaction.
pub(super) async fn serve_backchain(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    // Serving arbitrary IDs would disclose unrelated transactions to the peer.
    let mut allowed: BTreeSet<TxId> = dependencies_of(transaction);
    let mut attachments: BTreeSet<AttachmentId> = attachments_of(transaction);
    // Everything served stays in the journal until the flow finishes, so serve each item only once.
    let mut delivered: BTreeSet<TxId> = BTreeSet::new();
    let mut delivered_attachments: BTreeSet<AttachmentId> = BTreeSet::new();
    let mut byte_limit = MAX_DELIVERY_BYTES;
    loop {
        match receive_message(session).await? {
            ExchangeMessage::Accepted => return Ok(()),
            ExchangeMessage::Request(ids) => {
                if ids.len() > MAX_IDS_PER_REQUEST {
                    let reason = "the request contains too many transaction ids";
                    return Err(session.malformed("a backchain request", reason));
                }
                if let Some(id) = ids.iter().find(|id| !allowed.contains(id)) {
                    let reason = format!(
                        "transaction {id} is not in the backchain of the offered transaction"
                    );
                    return Err(session.malformed("a backchain request", reason));
                }
                if let Some(id) = ids.iter().find(|id| delivered.contains(id)) {
                    let reason = format!("transaction {id} was already delivered");
                    return Err(session.malformed("a backchain request", reason));
                }
                // Loaded transactions stay in the journal, so load only as many as fit in one
                // response.
                let delivery = ctx.transactions_within(ids, byte_limit).await?;
                let mut bytes = 0;
                for transaction in &delivery {
                    bytes += transaction.encode().len();
                    allowed.extend(dependencies_of(transaction));
                    attachments.extend(attachments_of(transaction));
                }
                let mut message = ExchangeMessage::Deliver(delivery);
                // The message size limit may change, but replay stays deterministic because each
                // attempt's result is journalled.
                while let Err(error) = send_message(session, &message).await {
                    let too_large = matches!(error, FlowError::TooLarge { .. });
                    match &mut message {
                        ExchangeMessage::Deliver(batch) if too_large && batch.len() > 1 => {
                            batch.truncate(batch.len() / 2);
                            bytes /= 2;
                            byte_limit = bytes;
                        }
                        _ => return Err(error),
                    }
                }
                if let ExchangeMessage::Deliver(batch) = message {
                    delivered.extend(batch.iter().map(SignedTransaction::id));
                }
            }
            ExchangeMessage::RequestAttachment(id) => {
                if !attachments.contains(&id) {
                    let reason = "the attachment is not referenced by the offered transaction or \
                         its backchain";
                    return Err(session.malformed("an attachment request", reason));
                }
                if !delivered_attachments.insert(id) {
                    let reason = "the attachment was already delivered";
                    return Err(session.malformed("an attachment request", reason));
                }
                let data = ctx.attachment(id).await?;
                send_message(session, &ExchangeMessage::DeliverAttachment(data)).await?;
            }
            _ => return Err(session.malformed("a backchain request", WRONG_TYPE)),
        }
    }
}

/// Receives a transaction, fetches its backchain, verifies both and accepts the transaction.
///
/// The backchain is recorded, but the transaction itself is not. Its attachments are available only
/// to this flow until the flow records the transaction.
pub async fn receive_transaction(
    ctx: &Context,
    session: &Session,
    signatures: SignaturePolicy,
) -> Result<ReceivedTransaction, FlowError> {
    let received = receive_and_verify(ctx, session, |_| signatures).await?;
    let backchain = received.dependencies.clone();
    ctx.record(backchain, StatesToRecord::None, Finality::Final)
        .await?;
    accept(session).await?;
    Ok(received)
}

/// Receives a transaction, fetches its backchain and verifies both, without recording or accepting
/// anything.
pub(super) async fn receive_and_verify(
    ctx: &Context,
    session: &Session,
    signatures: impl FnOnce(&SignedTransaction) -> SignaturePolicy,
) -> Result<ReceivedTransaction, FlowError> {
    let ExchangeMessage::Offer(transaction) = receive_message(session).await? else {
        return Err(session.malformed("a transaction", WRONG_TYPE));
    };
    let dependencies = resolve_backchain(ctx, session, &transaction).await?;
    let policy = signatures(&transaction);
    ctx.verify_with(&transaction, dependencies.clone(), policy)
        .await?;
    Ok(ReceivedTransaction {
        transaction,
        dependencies,
    })
}

/// Notifies the sender that its transaction has been verified and accepted.
pub(super) async fn accept(session: &Session) -> Result<(), FlowError> {
    send_message(session, &ExchangeMessage::Accepted).await
}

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
                bytes += dependency.encode().len();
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
    fetch_attachments(ctx, session, attachments).await?;
    Ok(topological_sort(fetched))
}

async fn fetch_attachments(
    ctx: &Context,
    session: &Session,
    attachments: BTreeSet<AttachmentId>,
) -> Result<(), FlowError> {
    if attachments.is_empty() {
        return Ok(());
    }
    let ids = attachments.into_iter().collect();
    let mut bytes = 0;
    for id in ctx.missing_attachments(ids).await? {
        send_message(session, &ExchangeMessage::RequestAttachment(id)).await?;
        let ExchangeMessage::DeliverAttachment(data) = receive_message(session).await? else {
            return Err(session.malformed("an attachment", WRONG_TYPE));
        };
        let attachment =
            Attachment::new(data).map_err(|error| session.malformed("an attachment", error))?;
        if attachment.id() != id {
            let reason = "the content does not match the requested hash";
            return Err(session.malformed("an attachment", reason));
        }
        bytes += attachment.content().len();
        if bytes > MAX_DEPENDENCY_BYTES {
            return Err(FlowError::failed(format!(
                "the attachments of the offered transaction and its backchain exceed \
                 {MAX_DEPENDENCY_BYTES} bytes"
            )));
        }
        ctx.hold_attachment(attachment);
    }
    Ok(())
}

/// Sorts transactions so that each follows its dependencies. Cycles are impossible, because a
/// transaction's ID is a hash over the IDs of its dependencies.
fn topological_sort(mut fetched: BTreeMap<TxId, SignedTransaction>) -> Vec<SignedTransaction> {
    let mut ordered = Vec::with_capacity(fetched.len());
    let mut stack: Vec<TxId> = fetched.keys().rev().copied().collect();
    while let Some(id) = stack.last().copied() {
        let mut unsorted_parents = fetched.get(&id).map(dependencies_of).unwrap_or_default();
        unsorted_parents.retain(|parent| fetched.contains_key(parent));
        if unsorted_parents.is_empty() {
            stack.pop();
            ordered.extend(fetched.remove(&id));
        } else {
            stack.extend(unsorted_parents);
        }
    }
    ordered
}

fn dependencies_of(transaction: &SignedTransaction) -> BTreeSet<TxId> {
    let wire = transaction.wire();
    let states = wire.inputs().iter().chain(wire.references());
    states.map(|reference| reference.tx).collect()
}

fn attachments_of(transaction: &SignedTransaction) -> BTreeSet<AttachmentId> {
    transaction.wire().attachments().iter().copied().collect()
}

async fn send_message(session: &Session, message: &ExchangeMessage) -> Result<(), FlowError> {
    session.send_bytes(canonical::encode(message)).await
}

async fn receive_message(session: &Session) -> Result<ExchangeMessage, FlowError> {
    let bytes = session.receive_bytes().await?;
    borsh::from_slice(&bytes)
        .map_err(|error| session.malformed("a transaction exchange message", error))
}
