//! The forwarded transactions and errors that a channel exchanges with the orderer-to-orderer
//! transport, [`Peers`](super::Peers).

use bytes::Bytes;
use quorate_consensus::Term;

use super::checks::Rejection;

/// A transaction to forward to another consenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The configuration sequence at which the transaction was validated, or `None` if the receiver
    /// must validate it.
    pub validated_at: Option<u64>,
    /// If set, only the leader of this Raft term may order the transaction, and only during that
    /// term. The sender retains the transaction and forwards it to the next leader if it does not
    /// commit. If `None`, the receiver is responsible for getting it ordered.
    pub term: Option<Term>,
    /// The encoded envelope of the forwarded transaction.
    pub envelope: Bytes,
}

/// The reason why a transaction could not be forwarded to the leader.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The other orderer rejected the transaction as invalid. A retry would not help.
    #[error(transparent)]
    Rejected(Rejection),
    /// The receiving orderer would have to validate the transaction or order it only in one Raft
    /// term, and it is not known to support that. Nothing was sent.
    #[error(
        "the transaction was not forwarded: the other orderer is not known to validate forwarded \
         transactions or to restrict them to one Raft term"
    )]
    Unsupported,
    /// The connection is down or broke, or the other orderer cannot order at the moment. The
    /// transaction may have been accepted anyway.
    #[error("{0}")]
    Failed(String),
}
