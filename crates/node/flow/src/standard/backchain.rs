//! Sends a transaction together with the part of its backchain that the receiver lacks.
//!
//! The receiver requests missing transactions level by level. The sender serves only the backchain
//! and attachments of the offered transaction. The receiver verifies the backchain in topological
//! order before it accepts the transaction, and then records the backchain. The receiving flow
//! holds each attachment until a transaction that references it is recorded.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::{Attachment, AttachmentId, SignedTransaction, TxId, canonical};

use crate::commit::{Direction, Finality, StatesToRecord};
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
    /// Like `Accepted`, from a receiver that keeps all outputs in its vault.
    AcceptedAsObserver,
}

/// A received and verified transaction, with the backchain that was fetched for it.
#[derive(Debug, Clone)]
pub struct ReceivedTransaction {
    /// The transaction that the peer sent.
    pub transaction: SignedTransaction,
    /// The verified backchain transactions that were missing from the store, in topological order.
    pub dependencies: Vec<SignedTransaction>,
}

/// The part of an offered transaction's backchain that the peer may request, and the size of what
/// it has requested so far.
///
/// The sender applies the receiver's limits too, because only the sender's flow can choose other
/// inputs, and needs to know which input is to blame.
struct ServedBackchain {
    offered: TxId,
    /// The transactions that the peer may request. Each is mapped to the parent of the offered
    /// transaction through which it was first reached.
    transactions: BTreeMap<TxId, TxId>,
    /// The attachments that the peer may request, mapped in the same way.
    attachments: BTreeMap<AttachmentId, TxId>,
    counted: BTreeSet<TxId>,
    transaction_bytes: usize,
    attachment_bytes: usize,
    /// The share of the limits that each parent and its backchain have used, in bytes.
    shares: BTreeMap<TxId, usize>,
}

impl ServedBackchain {
    fn new(transaction: &SignedTransaction) -> Self {
        let offered = transaction.id();
        let parents = dependencies_of(transaction).into_iter();
        let attachments = attachments_of(transaction).into_iter();
        Self {
            offered,
            transactions: parents.map(|parent| (parent, parent)).collect(),
            attachments: attachments.map(|id| (id, offered)).collect(),
            counted: BTreeSet::new(),
            transaction_bytes: 0,
            attachment_bytes: 0,
            shares: BTreeMap::new(),
        }
    }

    /// Counts a requested transaction once, and allows the peer to request what it refers to.
    fn add_transaction(&mut self, transaction: &SignedTransaction) -> Result<(), FlowError> {
        let id = transaction.id();
        let parent = self.transactions.get(&id).copied().unwrap_or(id);
        if !self.counted.insert(id) {
            return Ok(());
        }
        for dependency in dependencies_of(transaction) {
            self.transactions.entry(dependency).or_insert(parent);
        }
        for attachment in attachments_of(transaction) {
            self.attachments.entry(attachment).or_insert(parent);
        }
        let bytes = transaction.encoded_len();
        self.transaction_bytes += bytes;
        // A small transaction still uses its part of the limit on the number of transactions.
        self.charge(parent, bytes.max(MAX_DEPENDENCY_BYTES / MAX_DEPENDENCIES))
    }

    fn add_attachment(&mut self, parent: TxId, bytes: usize) -> Result<(), FlowError> {
        self.attachment_bytes += bytes;
        self.charge(parent, bytes)
    }

    /// Adds to the share of `parent`, and fails if the transfer now exceeds a limit.
    fn charge(&mut self, parent: TxId, bytes: usize) -> Result<(), FlowError> {
        *self.shares.entry(parent).or_default() += bytes;
        if self.counted.len() <= MAX_DEPENDENCIES
            && self.transaction_bytes.max(self.attachment_bytes) <= MAX_DEPENDENCY_BYTES
        {
            return Ok(());
        }
        let largest = self.shares.iter().max_by_key(|(_, share)| **share);
        Err(FlowError::BackchainTooLarge {
            tx: self.offered,
            parent: largest.map_or(parent, |(id, _)| *id),
        })
    }
}

/// Sends a transaction to the peer and serves its backchain until the peer has verified and
/// accepted it.
pub async fn send_transaction(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    offer(session, transaction).await?;
    serve_and_record(ctx, session, transaction, StatesToRecord::None).await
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
    serve(ctx, session, transaction).await.map(drop)
}

/// Like [`serve_backchain`], and writes a distribution record if the peer accepts. `visibility` is
/// what the peer keeps in its vault, unless it is an observer.
pub(super) async fn serve_and_record(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
    visibility: StatesToRecord,
) -> Result<(), FlowError> {
    let stated = serve(ctx, session, transaction).await?;
    let visibility = stated.unwrap_or(visibility);
    session.record_distribution(transaction.id(), Direction::Sent, visibility);
    Ok(())
}

/// Returns the visibility that the peer states when it accepts the transaction, if any.
async fn serve(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<Option<StatesToRecord>, FlowError> {
    // Serving arbitrary IDs would disclose unrelated transactions to the peer.
    let mut served = ServedBackchain::new(transaction);
    // Everything served stays in the journal until the flow finishes, so serve each item only once.
    let mut delivered: BTreeSet<TxId> = BTreeSet::new();
    let mut delivered_attachments: BTreeSet<AttachmentId> = BTreeSet::new();
    let mut byte_limit = MAX_DELIVERY_BYTES;
    loop {
        match receive_message(session).await? {
            ExchangeMessage::Accepted => return Ok(None),
            ExchangeMessage::AcceptedAsObserver => return Ok(Some(StatesToRecord::AllVisible)),
            ExchangeMessage::Request(ids) => {
                if ids.len() > MAX_IDS_PER_REQUEST {
                    let reason = "the request contains too many transaction ids";
                    return Err(session.malformed("a backchain request", reason));
                }
                if let Some(id) = ids.iter().find(|id| !served.transactions.contains_key(id)) {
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
                    bytes += transaction.encoded_len();
                    served.add_transaction(transaction)?;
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
                let Some(&parent) = served.attachments.get(&id) else {
                    let reason = "the attachment is not referenced by the offered transaction or \
                         its backchain";
                    return Err(session.malformed("an attachment request", reason));
                };
                if !delivered_attachments.insert(id) {
                    let reason = "the attachment was already delivered";
                    return Err(session.malformed("an attachment request", reason));
                }
                let data = ctx.attachment(id).await?;
                served.add_attachment(parent, data.len())?;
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
    record_receipt(session, &received, StatesToRecord::None);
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

/// Like [`accept`], for a transaction of which this node keeps `states`. The sender notes an
/// observer, so that the observer can recover its vault.
pub(super) async fn accept_keeping(
    session: &Session,
    states: StatesToRecord,
) -> Result<(), FlowError> {
    match states {
        StatesToRecord::AllVisible => {
            send_message(session, &ExchangeMessage::AcceptedAsObserver).await
        }
        StatesToRecord::None | StatesToRecord::OnlyRelevant => accept(session).await,
    }
}

/// Writes the distribution records for a received transaction, of which the sender keeps
/// `visibility`.
///
/// Anyone who knows a state's reference can name it as a reference state, so that gives the sender
/// no right to recover the state's transaction. The sender gets a record for each such transaction
/// that it has delivered.
pub(super) fn record_receipt(
    session: &Session,
    received: &ReceivedTransaction,
    visibility: StatesToRecord,
) {
    let all = received.dependencies.iter().chain([&received.transaction]);
    let references = all.flat_map(|transaction| transaction.wire().references());
    let referenced: BTreeSet<TxId> = references.map(|state| state.tx).collect();
    let delivered = received.dependencies.iter().map(SignedTransaction::id);
    for id in delivered.filter(|id| referenced.contains(id)) {
        session.record_distribution(id, Direction::Received, StatesToRecord::None);
    }
    session.record_distribution(received.transaction.id(), Direction::Received, visibility);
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
pub fn topological_sort(mut fetched: BTreeMap<TxId, SignedTransaction>) -> Vec<SignedTransaction> {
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

/// Returns the IDs of the transactions that produced a transaction's inputs and reference states.
pub fn dependencies_of(transaction: &SignedTransaction) -> BTreeSet<TxId> {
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

#[cfg(test)]
mod tests {
    use quorate_identity::SecureHash;

    use super::*;

    #[test]
    fn exceeded_limit_names_the_parent_with_the_largest_share() {
        let [tx, large, small] = [0, 1, 2].map(|n| TxId::new(SecureHash::sha256(&[n])));
        let mut served = ServedBackchain {
            offered: tx,
            transactions: BTreeMap::new(),
            attachments: BTreeMap::new(),
            counted: BTreeSet::new(),
            transaction_bytes: 0,
            attachment_bytes: 0,
            shares: BTreeMap::new(),
        };
        assert_eq!(served.add_attachment(large, MAX_DEPENDENCY_BYTES), Ok(()));
        let error = FlowError::BackchainTooLarge { tx, parent: large };
        assert_eq!(served.add_attachment(small, 1), Err(error));
    }
}
