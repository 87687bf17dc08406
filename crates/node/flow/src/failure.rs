//! The part of a flow's error on which a program can act, at a client or at a counterparty.

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

/// Maximum length of an application's error code, in bytes.
const MAX_CODE_BYTES: usize = 64;

/// The class of a [`FlowError`](crate::FlowError). The order of the variants is part of the wire format.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize,
)]
pub enum FailureKind {
    /// The application has refused.
    Application,
    /// A transaction breaks a rule of a contract or of the platform.
    InvalidTransaction,
    /// Another transaction has spent one of the states first.
    Conflict,
    /// The notary has refused for another reason.
    Notary,
    /// The vault has too few unlocked states.
    Insufficient,
    /// A party, contract, transaction or state is not known.
    NotFound,
    /// A message or a backchain is too large.
    TooLarge,
    /// A peer did not respond, or has lost the session.
    Unavailable,
    /// A peer has rejected or ended the session, or has sent an unexpected message.
    Protocol,
    /// Any other failure. For a counterparty, also every failure whose details are private.
    Internal,
}

/// The typed form of an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
pub struct Failure {
    /// The class of the error.
    pub kind: FailureKind,
    /// The code of [`FlowError::with_code`](crate::FlowError::with_code), if any.
    pub code: Option<String>,
    /// Whether a new flow with the same arguments can succeed without anybody's intervention.
    pub is_retryable: bool,
}

impl Failure {
    /// Creates a failure without a code.
    pub const fn new(kind: FailureKind, is_retryable: bool) -> Self {
        Self { kind, code: None, is_retryable }
    }

    /// Drops a code that is too long or has unusual characters. It may come from a peer.
    pub(crate) fn sanitised(&self) -> Self {
        let is_valid = |code: &&String| {
            (1..=MAX_CODE_BYTES).contains(&code.len())
                && code.bytes().all(|it| it.is_ascii_alphanumeric() || b"._-".contains(&it))
        };
        Self { code: self.code.as_ref().filter(is_valid).cloned(), ..*self }
    }
}
