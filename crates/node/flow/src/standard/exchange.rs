//! A transaction travels with as much of its history as the receiver lacks.
//!
//! The receiver asks for what it does not hold, level by level; the sender hands out nothing but
//! the offered transaction's own history and attachments. The receiver verifies the history in
//! topological order before it accepts, and keeps it. An attachment stays with the receiving flow
//! until a transaction that names it is recorded.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::{Attachment, AttachmentId, SignedTransaction, TxId};

use crate::commit::{Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::journal::SignaturePolicy;

/// Most transactions of history that one exchange transfers.
pub const MAX_DEPENDENCIES: usize = 20_000;

/// Most bytes of history that one exchange transfers, and most bytes of attachments.
pub const MAX_DEPENDENCY_BYTES: usize = 64 * 1024 * 1024;

/// Most transactions that one message asks for.
const MAX_IDS_PER_REQUEST: usize = 200;

/// A delivery has no more transactions than fit into this size, or into less if the network's messages are smaller; the
/// rest is asked for again.
const DELIVERY_BYTES: usize = 4 * 1024 * 1024;

/// What the two sides say to each other. The order of the variants is part of the protocol.
#[derive(BorshSerialize, BorshDeserialize)]
enum Exchange {
    Offer(SignedTransaction),
    Request(Vec<TxId>),
    Deliver(Vec<SignedTransaction>),
    RequestAttachment(AttachmentId),
    DeliverAttachment(Vec<u8>),
    Accepted,
}

/// A transaction that was received and verified, with the history that came along.
#[derive(Debug, Clone)]
pub struct Received {
    /// The transaction.
    pub transaction: SignedTransaction,
    /// What the store did not hold of its history, verified, in topological order.
    pub dependencies: Vec<SignedTransaction>,
}

/// Sends a transaction and serves its history until the other side has verified it.
pub async fn send_transaction(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    offer(session, transaction).await?;
    serve(ctx, session, transaction).await
}

/// Sends a transaction without waiting for what the other side needs to verify it; [`serve`]
/// must follow.
pub(super) async fn offer(
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    say(session, &Exchange::Offer(transaction.clone())).await
}

/// Serves the history of an offered transaction until the other side accepts.
pub(super) async fn serve(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    // Handing out anything by its id would tell a peer about dealings that are not its own.
    let mut allowed: BTreeSet<TxId> = dependencies_of(transaction);
    let mut attachments: BTreeSet<AttachmentId> = attachments_of(transaction);
    // What was read to be handed out stays in the journal until this flow ends. Nobody needs it twice.
    let mut delivered: BTreeSet<TxId> = BTreeSet::new();
    let mut delivered_attachments: BTreeSet<AttachmentId> = BTreeSet::new();
    let mut room = DELIVERY_BYTES;
    loop {
        match hear(session).await? {
            Exchange::Accepted => return Ok(()),
            Exchange::Request(ids) => {
                if ids.len() > MAX_IDS_PER_REQUEST {
                    return Err(session.malformed("a request for history", "it asks too much"));
                }
                if let Some(id) = ids.iter().find(|id| !allowed.contains(id)) {
                    let why = format!("transaction {id} is not part of the offered one's history");
                    return Err(session.malformed("a request for history", why));
                }
                if let Some(id) = ids.iter().find(|id| delivered.contains(id)) {
                    let why = format!("transaction {id} was delivered before");
                    return Err(session.malformed("a request for history", why));
                }
                // What is read stays in the journal, so no more is read than one delivery has room for.
                let delivery = ctx.transactions_within(ids, room).await?;
                let mut bytes = 0;
                for transaction in &delivery {
                    bytes += transaction.encode().len();
                    allowed.extend(dependencies_of(transaction));
                    attachments.extend(attachments_of(transaction));
                }
                let mut message = Exchange::Deliver(delivery);
                // How much the network permits may change. What came of an attempt is in the journal, and stays.
                while let Err(error) = say(session, &message).await {
                    let too_large = matches!(error, FlowError::TooLarge { .. });
                    match &mut message {
                        Exchange::Deliver(several) if too_large && several.len() > 1 => {
                            several.truncate(several.len() / 2);
                            bytes /= 2;
                            room = bytes;
                        }
                        _ => return Err(error),
                    }
                }
                if let Exchange::Deliver(several) = message {
                    delivered.extend(several.iter().map(SignedTransaction::id));
                }
            }
            Exchange::RequestAttachment(id) => {
                if !attachments.contains(&id) {
                    let why = "the attachment is not part of the offered transaction's history";
                    return Err(session.malformed("a request for an attachment", why));
                }
                if !delivered_attachments.insert(id) {
                    let why = "the attachment was delivered before";
                    return Err(session.malformed("a request for an attachment", why));
                }
                let data = ctx.attachment(id).await?;
                say(session, &Exchange::DeliverAttachment(data)).await?;
            }
            _ => return Err(session.malformed("a request for history", "another message came")),
        }
    }
}

/// Receives a transaction, fetches and verifies its history, verifies it and accepts it. The
/// history is recorded; the transaction itself is not, and its attachments are only this flow's
/// until it records the transaction.
pub async fn receive_transaction(
    ctx: &Context,
    session: &Session,
    signatures: SignaturePolicy,
) -> Result<Received, FlowError> {
    let received = receive_and_verify(ctx, session, |_| signatures).await?;
    ctx.record(
        received.dependencies.clone(),
        StatesToRecord::None,
        Finality::Final,
    )
    .await?;
    accept(session).await?;
    Ok(received)
}

/// Receives, resolves and verifies; nothing is recorded or answered yet.
pub(super) async fn receive_and_verify(
    ctx: &Context,
    session: &Session,
    signatures: impl FnOnce(&SignedTransaction) -> SignaturePolicy,
) -> Result<Received, FlowError> {
    let Exchange::Offer(transaction) = hear(session).await? else {
        return Err(session.malformed("a transaction", "another message came"));
    };
    let dependencies = resolve(ctx, session, &transaction).await?;
    let policy = signatures(&transaction);
    ctx.verify_with(&transaction, dependencies.clone(), policy)
        .await?;
    Ok(Received {
        transaction,
        dependencies,
    })
}

/// Tells the sender that the transaction is verified.
pub(super) async fn accept(session: &Session) -> Result<(), FlowError> {
    say(session, &Exchange::Accepted).await
}

/// Fetches the history that the store lacks, in topological order.
pub(super) async fn resolve(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<Vec<SignedTransaction>, FlowError> {
    let mut fetched: BTreeMap<TxId, SignedTransaction> = BTreeMap::new();
    let mut bytes = 0;
    let mut wanted = dependencies_of(transaction);
    let mut attachments = attachments_of(transaction);
    while !wanted.is_empty() {
        let ids: Vec<TxId> = std::mem::take(&mut wanted).into_iter().collect();
        let mut missing: BTreeSet<TxId> = ctx.missing(ids).await?.into_iter().collect();
        while !missing.is_empty() {
            let ask: Vec<TxId> = missing.iter().copied().take(MAX_IDS_PER_REQUEST).collect();
            say(session, &Exchange::Request(ask.clone())).await?;
            let Exchange::Deliver(delivery) = hear(session).await? else {
                return Err(session.malformed("a delivery of history", "another message came"));
            };
            if delivery.is_empty() {
                let why = format!("it does not hold transaction {}", ask[0]);
                return Err(session.malformed("a delivery of history", why));
            }
            for dependency in delivery {
                if !missing.remove(&dependency.id()) {
                    let why = "it holds a transaction that was not asked for";
                    return Err(session.malformed("a delivery of history", why));
                }
                bytes += dependency.encode().len();
                if fetched.len() >= MAX_DEPENDENCIES || bytes > MAX_DEPENDENCY_BYTES {
                    return Err(FlowError::failed(format!(
                        "the history of transaction {} exceeds {MAX_DEPENDENCIES} transactions or \
                         {MAX_DEPENDENCY_BYTES} bytes, more than one exchange transfers; let the issuer of its states take them \
                         back and issue new ones, which begin without a history",
                        transaction.id()
                    )));
                }
                attachments.extend(attachments_of(&dependency));
                let more = dependencies_of(&dependency);
                wanted.extend(more.into_iter().filter(|id| !fetched.contains_key(id)));
                fetched.insert(dependency.id(), dependency);
            }
        }
        wanted.retain(|id| !fetched.contains_key(id));
    }
    fetch_attachments(ctx, session, attachments).await?;
    Ok(in_order(fetched))
}

async fn fetch_attachments(
    ctx: &Context,
    session: &Session,
    attachments: BTreeSet<AttachmentId>,
) -> Result<(), FlowError> {
    if attachments.is_empty() {
        return Ok(());
    }
    let missing = ctx
        .missing_attachments(attachments.into_iter().collect())
        .await?;
    let mut bytes = 0;
    for id in missing {
        say(session, &Exchange::RequestAttachment(id)).await?;
        let Exchange::DeliverAttachment(data) = hear(session).await? else {
            return Err(session.malformed("an attachment", "another message came"));
        };
        let attachment =
            Attachment::new(data).map_err(|error| session.malformed("an attachment", error))?;
        if attachment.id() != id {
            return Err(session.malformed("an attachment", "its bytes have another hash"));
        }
        bytes += attachment.content().len();
        if bytes > MAX_DEPENDENCY_BYTES {
            return Err(FlowError::failed(format!(
                "the attachments of the offered history exceed {MAX_DEPENDENCY_BYTES} bytes"
            )));
        }
        ctx.keep_delivered(attachment);
    }
    Ok(())
}

/// Orders transactions so that each comes after those it depends on. Ids are hashes of content
/// that names the dependencies, so there are no cycles.
fn in_order(mut fetched: BTreeMap<TxId, SignedTransaction>) -> Vec<SignedTransaction> {
    let mut ordered = Vec::with_capacity(fetched.len());
    let mut stack: Vec<TxId> = fetched.keys().rev().copied().collect();
    while let Some(id) = stack.last().copied() {
        let waiting = fetched.get(&id).map(|transaction| {
            dependencies_of(transaction)
                .into_iter()
                .filter(|dependency| fetched.contains_key(dependency))
                .collect::<Vec<_>>()
        });
        match waiting {
            Some(waiting) if !waiting.is_empty() => stack.extend(waiting),
            _ => {
                stack.pop();
                ordered.extend(fetched.remove(&id));
            }
        }
    }
    ordered
}

fn dependencies_of(transaction: &SignedTransaction) -> BTreeSet<TxId> {
    let wire = transaction.wire();
    wire.inputs()
        .iter()
        .chain(wire.references())
        .map(|reference| reference.tx)
        .collect()
}

fn attachments_of(transaction: &SignedTransaction) -> BTreeSet<AttachmentId> {
    transaction.wire().attachments().iter().copied().collect()
}

async fn say(session: &Session, message: &Exchange) -> Result<(), FlowError> {
    let bytes = borsh::to_vec(message).map_err(|e| {
        FlowError::internal(format!("a message to {}: {e}", session.counterparty()))
    })?;
    session.send_bytes(bytes).await
}

async fn hear(session: &Session) -> Result<Exchange, FlowError> {
    let bytes = session.receive_bytes().await?;
    borsh::from_slice(&bytes)
        .map_err(|error| session.malformed("a message of a transaction exchange", error))
}
