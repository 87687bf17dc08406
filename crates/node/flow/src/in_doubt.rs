//! What is known about a flow's transactions when the flow fails or is killed.
//!
//! Ending a flow does not withdraw its notarisation request. A client that took such a flow for
//! failed would pay twice, so the flow's result is an [`UnknownOutcome`].

use std::collections::BTreeMap;
use std::fmt;

use quorate_ledger::TxId;
use serde::{Deserialize, Serialize};

/// How far a flow has taken one of its transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Only this node may submit the transaction, and this flow has yet to do so.
    Proposed,
    /// Notarisation was requested, or another member can request it.
    InDoubt,
    Final,
    /// The transaction is final, and concerns no other party.
    FinalAlone,
    /// Like `FinalAlone`, but without inputs, so a repeated flow would issue its states again.
    IssuedAlone,
}

/// The transactions of a flow that take effect, or may do so, even if the flow is killed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commitments {
    /// The transactions that the notary may have signed or may still sign.
    pub in_doubt: Vec<TxId>,
    /// The transactions that are already final.
    pub finalised: Vec<TxId>,
}

impl Commitments {
    pub(crate) fn from_stages(stages: &BTreeMap<TxId, Stage>) -> Self {
        let at = |wanted: &[Stage]| {
            let matching = stages.iter().filter(|(_, stage)| wanted.contains(stage));
            matching.map(|(id, _)| *id).collect()
        };
        Self {
            in_doubt: at(&[Stage::InDoubt]),
            finalised: at(&[Stage::Final, Stage::FinalAlone, Stage::IssuedAlone]),
        }
    }

    /// Returns true if no transaction is in doubt or final.
    pub fn is_empty(&self) -> bool {
        self.in_doubt.is_empty() && self.finalised.is_empty()
    }
}

impl fmt::Display for Commitments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let in_doubt = self.in_doubt.iter();
        let finalised = self.finalised.iter();
        let parts: Vec<String> = in_doubt
            .map(|id| format!("transaction {id} may have been notarised or may still be"))
            .chain(finalised.map(|id| format!("transaction {id} is already final")))
            .collect();
        f.write_str(&parts.join("; "))
    }
}

/// The result of a flow that was ended although its work may have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownOutcome {
    /// Why the flow was ended.
    pub reason: String,
    /// The flow's transactions as of its last checkpoint. After a database restore, the flow may
    /// have made others.
    pub transactions: Commitments,
}

impl fmt::Display for UnknownOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "outcome unknown: {}", self.reason)?;
        if !self.transactions.is_empty() {
            write!(f, "; {}", self.transactions)?;
        }
        f.write_str("; check the ledger before you repeat the request")
    }
}
