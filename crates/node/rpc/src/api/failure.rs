//! The typed form of a flow's error.

use quorate_identity::X500Name;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The part of a flow's error on which a program can act.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowFailure {
    /// The class of the error.
    pub kind: FailureKind,
    /// The code that the application has given the error, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Whether a new flow with the same arguments, and a new client id, can succeed without anybody's
    /// intervention.
    pub retryable: bool,
    /// The counterparty whose flow failed, if any. The other fields are then only its claims.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported_by: Option<X500Name>,
}

/// The class of a flow's error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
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
    /// Any other failure, including one whose details a counterparty keeps private.
    Internal,
    /// An operator has killed the flow.
    Killed,
    /// The flow's work may have taken effect. Check the ledger before you repeat it.
    OutcomeUnknown,
}
