//! Sends a transaction together with the part of its backchain that the receiver lacks.
//!
//! The offer carries the nearest ancestors that the receiver probably lacks, which is enough for an
//! ordinary payment ([`send`], [`receive`]). The receiver requests anything else in pages of many
//! levels, newest first ([`pages`], [`download`]). Both sides keep the data of a long transfer in
//! the database ([`staging`]). Attachments travel in [`pieces`].
//!
//! The sender serves only the backchain and attachments of the offered transaction. The receiver
//! uses stored data only if the sender has it too ([`possession`]). It verifies the backchain in
//! topological order, and records it only when it accepts the transaction. The receiving flow holds
//! each attachment until a transaction that references it is recorded.
//!
//! A receiver requests a [hidden](crate::Recording::is_hidden) transaction as if it lacked it.
//!
//! No transaction is recorded before its parents, or before the whole backchain is verified.

mod download;
mod pages;
mod pieces;
mod possession;
mod receive;
mod send;
mod staging;
mod walk;

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::{AttachmentId, SignedTransaction, TxId, canonical};

use crate::context::Session;
use crate::error::FlowError;

pub(super) use possession::Sender;
pub use possession::is_entitled;
pub use receive::receive_transaction;
pub(super) use receive::{
    ResolvedOffer, accept, accept_keeping, receive_and_verify, resolve_backchain,
};
pub use send::send_transaction;
pub(super) use send::{ServedBackchain, offer};
pub use walk::AncestorWalk;

/// Maximum number of backchain transactions that ledger recovery holds in memory for one
/// transaction. [`BackchainLimits`](crate::BackchainLimits) applies to flows.
pub const MAX_DEPENDENCIES: usize = 20_000;

/// Maximum size of the backchain transactions that are held in memory for one transaction, in bytes.
pub const MAX_DEPENDENCY_BYTES: usize = quorate_ledger::limits::MAX_LOAD_BYTES as usize;

/// Maximum number of transactions in a page, and of IDs in the request for one.
const MAX_PAGE_TRANSACTIONS: usize = 500;

/// Maximum size of a page with more than one transaction, in bytes.
const MAX_PAGE_BYTES: usize = 1024 * 1024;

const WRONG_TYPE: &str = "received a different type of message";

/// Maps transactions to their *origin*: the parent of the offered transaction through which they
/// were first reached. If a transfer exceeds a limit, the error names the origin to avoid.
type Origins = BTreeMap<TxId, TxId>;

/// A message of the protocol that sends a transaction and its backchain to a peer. The order of the
/// variants is part of the wire format.
#[derive(BorshSerialize, BorshDeserialize)]
enum ExchangeMessage {
    /// A transaction, with ancestors as if the receiver had requested a page of its parents.
    Offer(SignedTransaction, Vec<SignedTransaction>),
    RequestPage(PageRequest),
    /// Each transaction was requested, or is a parent of an earlier one in the message.
    Deliver(Vec<SignedTransaction>),
    RequestPiece(PieceRequest),
    DeliverPiece(Piece),
    Accepted,
    /// Like `Accepted`, from a receiver that keeps all outputs in its vault.
    AcceptedAsObserver,
    /// For an attachment that the receiver already has. See [`possession`].
    RequestAttachmentProof(AttachmentId),
    DeliverAttachmentProof(Vec<u8>),
}

/// Requests transactions and their nearest ancestors.
#[derive(BorshSerialize, BorshDeserialize)]
struct PageRequest {
    ids: BTreeSet<TxId>,
    /// The maximum number of transactions in the page.
    length: u32,
    /// The receiver's limits on the whole transfer. The sender applies them too, because only the
    /// sender's flow can choose other inputs.
    max_transactions: u64,
    max_bytes: u64,
}

/// Requests the next piece of an attachment.
#[derive(BorshSerialize, BorshDeserialize)]
struct PieceRequest {
    id: AttachmentId,
    /// The token of the transfer's previous piece, or 0.
    token: u64,
    /// The receiver's limit on all attachments of the transfer, which the sender applies too.
    max_bytes: u64,
}

#[derive(BorshSerialize, BorshDeserialize)]
struct Piece {
    /// The size of the whole attachment in bytes.
    size: u64,
    /// A random value. A peer that requests pieces without reading them would fill the outbox.
    token: u64,
    bytes: Vec<u8>,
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
