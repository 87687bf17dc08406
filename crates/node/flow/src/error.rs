//! Flow errors, as values that can be stored for a flow's replay and displayed.

use quorate_identity::X500Name;
use quorate_ledger::canonical::message_with_cause;
#[cfg(not(target_family = "wasm"))]
use quorate_ledger::verifier::{InvalidTransaction, Rejection};
use quorate_ledger::{BuildError, DecodeError, NotaryError, SignaturesError, StateError, TxId};
use serde::{Deserialize, Serialize};

use crate::failure::{Failure, FailureKind};
use crate::ids::FlowId;

/// An error that a flow's code receives from an operation, or returns as its result.
///
/// Errors are recorded in the journal, so a replay receives the same error.
///
/// When a flow fails, the peers of its open sessions are notified. A peer receives the text of
/// application errors ([`Failed`](Self::Failed)), of transaction errors
/// ([`Verification`](Self::Verification), [`Notary`](Self::Notary)) and of errors about that peer's
/// own messages. All other errors are private to this node, its clients and its operator, because
/// they can reveal vault contents, storage or key failures, or the flow's other counterparties. For
/// those, the peer receives only the flow ID, which the operator can look up in the log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum FlowError {
    /// The application failed the flow deliberately. The text is sent to counterparties.
    #[error("{0}")]
    Failed(String),
    /// A failure local to this node. Its text is not sent to counterparties.
    #[error("{0}")]
    Internal(String),
    /// An application's error with a code. See [`Self::with_code`].
    #[error("{message}")]
    Coded {
        /// The code by which a program recognises the error.
        code: String,
        /// The text for people.
        message: String,
        /// See [`Self::retryable`].
        is_retryable: bool,
        /// Whether counterparties receive neither the text nor the code.
        is_private: bool,
    },
    /// The counterparty's flow failed with an error.
    #[error("{message}; reported by {peer}")]
    Counterparty {
        /// The legal name of the counterparty.
        peer: X500Name,
        /// The error text that the counterparty sent.
        message: String,
        /// The typed form of the error, as the counterparty has stated it.
        failure: Failure,
    },
    /// The counterparty declined to start a responder flow for the session.
    #[error("{peer} rejected the session: {reason}")]
    Rejected {
        /// The legal name of the counterparty.
        peer: X500Name,
        /// The reason that the counterparty gave.
        reason: String,
    },
    /// The counterparty's flow finished while this flow was still expecting a message.
    #[error("the flow of {peer} ended while this flow was waiting for a message from it")]
    SessionEnded {
        /// The legal name of the counterparty.
        peer: X500Name,
    },
    /// The counterparty no longer has its side of the session.
    #[error("{peer} has lost this session, probably because its database was restored")]
    SessionLost {
        /// The legal name of the counterparty.
        peer: X500Name,
    },
    /// No message arrived before the receive timeout expired.
    #[error("{peer} did not respond within {milliseconds} ms")]
    TimedOut {
        /// The legal name of the counterparty.
        peer: X500Name,
        /// The timeout, in milliseconds.
        milliseconds: u64,
    },
    /// The counterparty sent a message that the flow did not expect or could not decode.
    #[error("invalid message from {peer}: expected {expected}: {reason}")]
    Malformed {
        /// The legal name of the counterparty.
        peer: X500Name,
        /// A description of the expected message.
        expected: String,
        /// The reason why the message is invalid.
        reason: String,
    },
    /// A payload exceeds the maximum message size, which depends on the network parameters.
    #[error("a message of {bytes} bytes exceeds the limit of {most} bytes; send it in parts")]
    TooLarge {
        /// The size of the payload, in bytes.
        bytes: usize,
        /// The maximum payload size, in bytes.
        most: usize,
    },
    /// A transaction failed contract or signature verification.
    #[error("{reason} (transaction {tx} is not valid)")]
    Verification {
        /// The ID of the invalid transaction.
        tx: TxId,
        /// The reason why verification failed.
        reason: String,
    },
    /// A transaction's backchain is too large to send to a peer or to load for verification.
    #[error(
        "the backchain of transaction {tx} is too large to send or verify, mostly because of \
         transaction {parent}; use other states than its outputs, or ask the issuer to redeem \
         and reissue them, which starts a new backchain"
    )]
    BackchainTooLarge {
        /// The ID of the transaction that was to be sent or verified.
        tx: TxId,
        /// The transaction that contributes most to the size, together with its own backchain.
        parent: TxId,
    },
    /// The notary rejected the transaction.
    #[error("{error} (the notary rejected transaction {tx})")]
    Notary {
        /// The ID of the rejected transaction.
        tx: TxId,
        /// The error that the notary returned.
        error: NotaryError,
    },
    /// A transaction may be notarised, now or later. The flow must not repeat its work, and should
    /// return this error. The node resolves the transaction in the background.
    #[error("cannot complete or cancel transaction {tx}: {reason}")]
    InDoubt {
        /// The ID of the transaction.
        tx: TxId,
        /// Why the transaction was not completed, and why it was not cancelled.
        reason: String,
    },
    /// The vault does not have enough unconsumed, unlocked states. If `available` is at least
    /// `wanted`, the amount is spread over more states than the request allows.
    ///
    /// The amounts are in the unit of the summed column. An application that shows users a
    /// different unit should convert this error into a [`FlowError::Internal`] in that unit.
    #[error("{}", insufficient_message(*wanted, *available))]
    Insufficient {
        /// The amount that the flow asked to soft-lock.
        wanted: i64,
        /// The total amount in the matching unlocked vault states.
        available: i64,
    },
    /// This node does not know a party, contract, transaction or state.
    #[error("{what} is not known to this node")]
    Unknown {
        /// A description of the party, contract, transaction or state that this node does not know.
        what: String,
    },
    /// Sends the flow to the flow hospital for an operator to inspect, instead of failing it.
    #[error("this flow needs operator attention: {0}")]
    NeedsOperator(String),
    /// A notary worker declined the session because it is in draining mode.
    #[error("{peer} is draining; try another worker of its notary")]
    Draining {
        /// The legal name of the worker.
        peer: X500Name,
    },
}

impl FlowError {
    /// Creates an application error whose text is sent to counterparties.
    pub fn failed(reason: impl Into<String>) -> Self {
        Self::Failed(reason.into())
    }

    /// Returns [`Self::failed`] with `reason`, unless `condition` holds.
    pub fn require(condition: bool, reason: &str) -> Result<(), Self> {
        if condition { Ok(()) } else { Err(Self::failed(reason)) }
    }

    /// Creates a local error whose text is not sent to counterparties.
    pub fn internal(reason: impl Into<String>) -> Self {
        Self::Internal(reason.into())
    }

    /// Creates an error for an item, described by `what`, that this node does not know.
    pub fn unknown(what: impl std::fmt::Display) -> Self {
        Self::Unknown { what: what.to_string() }
    }

    /// Adds a code to an error of [`Self::failed`] or [`Self::internal`], which clients receive. So
    /// do counterparties, if they receive the text. Any other error is returned unchanged.
    ///
    /// A code has 1 to 64 letters, digits, dots, dashes and underscores, or else it is left out.
    ///
    /// ```
    /// use quorate_flow::FlowError;
    ///
    /// let error = FlowError::failed("the auction has not started").with_code("auction.NotOpen");
    /// assert!(error.retryable().failure().is_retryable);
    /// ```
    #[must_use]
    pub fn with_code(self, code: impl Into<String>) -> Self {
        let (message, is_private) = match self {
            Self::Failed(message) => (message, false),
            Self::Internal(message) => (message, true),
            other => return other,
        };
        Self::Coded { code: code.into(), message, is_retryable: false, is_private }
    }

    /// States that a later flow with the same arguments can succeed. It affects only an error
    /// [with a code](Self::with_code).
    #[must_use]
    pub fn retryable(mut self) -> Self {
        if let Self::Coded { is_retryable, .. } = &mut self {
            *is_retryable = true;
        }
        self
    }

    /// Returns the typed form of the error. For a counterparty's error, it is only that party's claim.
    pub fn failure(&self) -> Failure {
        use FailureKind as Kind;
        let (kind, is_retryable) = match self {
            Self::Coded { code, is_retryable, .. } => {
                let code = Some(code.clone());
                return Failure { code, ..Failure::new(Kind::Application, *is_retryable) }
                    .sanitised();
            }
            Self::Counterparty { failure, .. } => return failure.sanitised(),
            Self::Failed(_) => (Kind::Application, false),
            Self::Verification { .. } => (Kind::InvalidTransaction, false),
            // A new flow selects other states, and builds a transaction with another ID and time.
            Self::Notary { error, .. } => match error {
                NotaryError::Conflict { .. } => (Kind::Conflict, true),
                NotaryError::TransactionInvalid(_) => (Kind::InvalidTransaction, false),
                NotaryError::Cancelled
                | NotaryError::CutOff
                | NotaryError::TimeWindowInvalid { .. } => (Kind::Notary, true),
                error => (Kind::Notary, error.is_transient()),
            },
            Self::Insufficient { .. } => (Kind::Insufficient, false),
            Self::Unknown { .. } => (Kind::NotFound, false),
            Self::TooLarge { .. } | Self::BackchainTooLarge { .. } => (Kind::TooLarge, false),
            Self::TimedOut { .. } | Self::SessionLost { .. } | Self::Draining { .. } => {
                (Kind::Unavailable, true)
            }
            Self::Rejected { .. } | Self::SessionEnded { .. } | Self::Malformed { .. } => {
                (Kind::Protocol, false)
            }
            Self::Internal(_) | Self::InDoubt { .. } | Self::NeedsOperator(_) => {
                (Kind::Internal, false)
            }
        };
        Failure::new(kind, is_retryable)
    }

    /// Returns what `peer` receives when the local flow `flow` fails with this error. Private errors
    /// are replaced by a generic one.
    pub(crate) fn for_peer(&self, peer: &X500Name, flow: FlowId) -> (String, Failure) {
        let may_disclose = match self {
            Self::Failed(_) | Self::Verification { .. } | Self::Notary { .. } => true,
            Self::Coded { is_private, .. } => !is_private,
            Self::BackchainTooLarge { .. } => true,
            Self::Counterparty { peer: subject, .. }
            | Self::Rejected { peer: subject, .. }
            | Self::Draining { peer: subject }
            | Self::SessionEnded { peer: subject }
            | Self::SessionLost { peer: subject }
            | Self::TimedOut { peer: subject, .. }
            | Self::Malformed { peer: subject, .. } => subject == peer,
            Self::Internal(_)
            | Self::InDoubt { .. }
            | Self::TooLarge { .. }
            | Self::Insufficient { .. }
            | Self::Unknown { .. }
            | Self::NeedsOperator(_) => false,
        };
        if may_disclose {
            return (self.to_string(), self.failure());
        }
        let message = format!(
            "flow {flow} failed with an internal error; ask the operator of its node for details"
        );
        (message, Failure::new(FailureKind::Internal, false))
    }
}

/// Lets `?` convert these errors. They become [`FlowError::Internal`], because they can describe this
/// node's states.
macro_rules! internal_from {
    ($($source:ty),*) => {$(
        impl From<$source> for FlowError {
            fn from(error: $source) -> Self {
                Self::Internal(message_with_cause(&error))
            }
        }
    )*};
}

internal_from!(BuildError, DecodeError, SignaturesError, StateError);

fn insufficient_message(requested: i64, available: i64) -> String {
    if available < requested {
        return format!(
            "insufficient balance in the vault: {requested} requested, {available} available"
        );
    }
    format!(
        "cannot select {requested} from the vault: {available} is available, but it is \
         spread over more states than one transaction can consume; merge states first by \
         moving smaller amounts to yourself"
    )
}

/// The reason why the node could not complete a [`HostRequest`](crate::HostRequest).
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum HostError {
    /// The node temporarily failed to perform a flow's request. It is retried with backoff, and the
    /// flow is hospitalised if all attempts fail.
    #[error("{0}")]
    Transient(String),
    /// The HSM that holds a private key is unreachable. The request is retried according to
    /// [`SigningRetries`](crate::SigningRetries).
    #[error("{0}")]
    KeyUnavailable(String),
    /// The node cannot perform a flow's request. It is not retried, and the flow gets the error.
    #[error(transparent)]
    Failed(#[from] FlowError),
}

#[cfg(not(target_family = "wasm"))]
impl From<Rejection> for HostError {
    fn from(rejection: Rejection) -> Self {
        let tx = rejection.tx;
        Self::Failed(match *rejection.reason {
            // A flow can recover from this by choosing other inputs.
            InvalidTransaction::ParentsTooLarge { largest } => {
                FlowError::BackchainTooLarge { tx, parent: largest }
            }
            // A new flow builds its transaction with the key succession.
            InvalidTransaction::CutOff(_) => FlowError::Coded {
                code: "quorate.CutOff".to_owned(),
                message: format!("transaction {tx} is refused: {}", rejection.reason_text()),
                is_retryable: true,
                is_private: false,
            },
            _ => FlowError::Verification { tx, reason: rejection.reason_text() },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insufficient_message_distinguishes_shortfall_from_fragmentation() {
        let text = |wanted, available| FlowError::Insufficient { wanted, available }.to_string();
        assert_eq!(text(5, 3), "insufficient balance in the vault: 5 requested, 3 available");
        for available in [5, 6] {
            let text = text(5, available);
            assert!(text.contains("more states than one transaction can consume"), "{text}");
        }
    }
}
