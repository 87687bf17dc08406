//! The reasons why a notary refuses a transaction. Unlike the rest of the notarisation protocol,
//! they are available to WebAssembly applications.

use std::{collections::BTreeMap, fmt};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::Party;
use serde::{Deserialize, Serialize};

use crate::{
    limits::MAX_REASON_BYTES,
    reference::{HashedTxId, StateRef, TxId},
    time::{TimeWindow, Timestamp},
};

/// The cause of a notarisation conflict on one state: the transaction that already consumed it.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ConsumingTx {
    /// The hashed ID of the transaction that consumed the state. The ID itself would let the
    /// requester follow the state's successors.
    pub tx_hash: HashedTxId,
    /// True if the rejected transaction used the state as a reference state and not as an input.
    pub as_reference: bool,
}

impl ConsumingTx {
    /// Describes a conflict with transaction `tx`.
    pub fn new(tx: TxId, as_reference: bool) -> Self {
        Self { tx_hash: HashedTxId::of(&tx), as_reference }
    }
}

/// The reason why a notary did not sign a transaction.
#[derive(
    Clone,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    thiserror::Error,
)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
#[non_exhaustive]
pub enum NotaryError {
    /// Other transactions have already consumed some of the states. This error is permanent.
    #[error("some states are already consumed: {}", ConflictSummary(consumed))]
    Conflict {
        /// The ID of the rejected transaction.
        tx: TxId,
        /// The conflicting states, each with the transaction that consumed it.
        consumed: BTreeMap<StateRef, ConsumingTx>,
    },
    /// The notary's current time is outside the transaction's time window. A retry can help only if
    /// the window has not started yet.
    #[error("the notary's time {now} is outside the transaction's time window {window}")]
    TimeWindowInvalid {
        /// The time window of the transaction.
        window: TimeWindow,
        /// The notary's time when it checked the request.
        now: Timestamp,
    },
    /// The transaction or tear-off sent to the notary is invalid. This error is permanent.
    #[error("the notary found the transaction invalid: {0}")]
    TransactionInvalid(String),
    /// The request does not carry a valid signature from the requester. This error is permanent.
    #[error("the notary rejected the signature of the request: {0}")]
    RequestSignatureInvalid(String),
    /// The transaction specifies a different notary. This error is permanent.
    #[error(
        "the request was sent to notary {asked}, but the transaction's notary is {}",
        wanted.as_ref().map_or("none".to_owned(), Party::to_string)
    )]
    WrongNotary {
        /// The notary that the transaction specifies, if any.
        wanted: Option<Party>,
        /// The notary that received the request.
        asked: Party,
    },
    /// The notary is overloaded, or its cluster has not decided the request. The requester should retry after a delay.
    #[error(
        "the notary is overloaded or cannot reach a decision; retry in {retry_after_millis} ms"
    )]
    Overloaded {
        /// The suggested delay before a retry, in milliseconds.
        retry_after_millis: u64,
    },
    /// A notary failure that no other variant covers. Retrying the request may succeed.
    #[error("the notary cannot process the request: {0}")]
    General(String),
    /// A party has cancelled the transaction. This error is permanent.
    #[error("one of its parties has cancelled it")]
    Cancelled,
    /// The notary knows a key succession that the transaction's builder did not. This error is permanent.
    #[error("a member's key was replaced after it was built; repeat the flow")]
    CutOff,
}

impl NotaryError {
    /// Returns the error for transaction `tx`, of whose states `consumed` are spent. They may
    /// include [markers](StateRef::is_marker).
    pub fn for_spent_states(tx: TxId, mut consumed: BTreeMap<StateRef, ConsumingTx>) -> Self {
        let is_cancelled = consumed.remove(&StateRef::cancellation_marker(tx)).is_some();
        let is_cut_off = consumed.keys().any(StateRef::is_cut_off_marker);
        consumed.retain(|state, _| !state.is_cut_off_marker());
        match consumed.is_empty() {
            true if is_cancelled => Self::Cancelled,
            true if is_cut_off => Self::CutOff,
            _ => Self::Conflict { tx, consumed },
        }
    }

    /// Cuts the error's text to [`MAX_REASON_BYTES`].
    pub(crate) fn truncate(&mut self) {
        if let Self::TransactionInvalid(reason)
        | Self::RequestSignatureInvalid(reason)
        | Self::General(reason) = self
        {
            reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        }
    }

    /// Returns true if the error proves that no node of the notary can ever notarise the
    /// transaction, whichever member submits it. Any other error concerns one request to one worker.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Conflict { .. } | Self::Cancelled | Self::CutOff)
    }

    /// Returns true if retrying the same request later may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Overloaded { .. } | Self::General(_) => true,
            Self::TimeWindowInvalid { window, now } => {
                window.from().is_some_and(|from| *now < from)
            }
            _ => false,
        }
    }
}

/// Formats the first few conflicting states of a rejected transaction, followed by a count of the
/// rest.
struct ConflictSummary<'a>(&'a BTreeMap<StateRef, ConsumingTx>);

impl fmt::Display for ConflictSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAX_LISTED: usize = 3;
        for (index, (state, by)) in self.0.iter().take(MAX_LISTED).enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            let reference = if by.as_reference { " (used as a reference state)" } else { "" };
            let hash = by.tx_hash;
            write!(
                f,
                "{separator}{state} by the transaction with the hashed id {hash}{reference}"
            )?;
        }
        match self.0.len().checked_sub(MAX_LISTED) {
            Some(more) if more > 0 => write!(f, ", and {more} more"),
            _ => Ok(()),
        }
    }
}
