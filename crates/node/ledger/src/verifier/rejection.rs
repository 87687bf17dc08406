//! The reasons for which the verifier rejects a transaction.

use std::error::Error;

use quorate_identity::Party;

use crate::contract_policy::RetirementError;
use crate::ledger_transaction::{ResolutionError, VerificationError};
use crate::limits::{MAX_ATTACHMENT_BYTES, MAX_LOAD_BYTES};
use crate::reference::{StateRef, TxId};
use crate::signed_transaction::SignaturesError;
use crate::state::ContractRef;

/// The error returned when a transaction or one of its ancestors is not valid.
#[derive(Debug, thiserror::Error)]
#[error("transaction {tx} is not valid")]
pub struct Rejection {
    /// The ID of the invalid transaction.
    pub tx: TxId,
    /// The rule that it violates.
    #[source]
    pub reason: Box<InvalidTransaction>,
}

impl Rejection {
    pub(super) fn new(tx: TxId, reason: impl Into<InvalidTransaction>) -> Self {
        Self { tx, reason: Box::new(reason.into()) }
    }

    /// Returns the reason with all its causes, as a flow or a peer receives it.
    pub fn reason_text(&self) -> String {
        // The broken rule comes first, because it is what a user needs to read.
        if let InvalidTransaction::Contract(VerificationError::ContractRejected {
            contract,
            source,
            ..
        }) = &*self.reason
        {
            return format!("{source}, according to contract {contract}");
        }
        let mut text = self.reason.to_string();
        for cause in std::iter::successors(self.reason.source(), |&cause| cause.source()) {
            let cause = cause.to_string();
            // Some errors already include the cause in their own message.
            if !text.ends_with(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        text
    }
}

/// A rule of the verifier that a transaction violates.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidTransaction {
    /// A transaction that is not final exceeds the network's size limit.
    #[error(
        "the transaction has {size} bytes including its attachments, but the network parameters \
         allow at most {max} (maxTransactionSize); split it into smaller transactions, or raise \
         the network's limit"
    )]
    TooLarge {
        /// The size of the transaction and its attachments, in bytes.
        size: u64,
        /// The limit, in bytes.
        max: u64,
    },
    /// The transaction or one of its outputs has a notary that the parameters do not list.
    #[error(
        "the transaction names {0} (key {key}), which is not a notary of the network according \
         to this node's network parameters; use a listed notary, or give this node the latest \
         parameters",
        key = .0.owning_key.to_string_short()
    )]
    UntrustedNotary(Box<Party>),
    /// The transaction needs a former notary, which did not commit it before it retired.
    #[error(
        "its notary {0} has retired, and it is not in that notary's final history; if it has the \
         notary's signature, report a misuse of the retired key to the network operator"
    )]
    NotInFinalHistory(Box<Party>),
    /// A succession names a notary that has not retired, or moves its states to another notary than
    /// its successor.
    #[error(
        "{notary} is not the successor of a retired notary {former} according to this node's \
         network parameters; use the successor that the parameters name, or give this node the \
         latest parameters"
    )]
    NotSuccessor {
        /// The transaction's notary.
        notary: Box<Party>,
        /// The notary of the inputs.
        former: Box<Party>,
    },
    /// A succession moves a state that a former notary has recorded as spent.
    #[error("state {0} was spent before the notary {1} retired; leave it out")]
    SpentInFinalHistory(StateRef, Box<Party>),
    /// The transaction uses an output of a forgery that was stored before the notary retired.
    #[error(
        "it descends from a forgery: transaction {0} or one of its ancestors contradicts the final \
         history of a retired notary; use other states, and report it to the network operator"
    )]
    ForgedParent(TxId),
    /// The transaction states this number of key successions, and the node knows fewer.
    #[error(
        "it states {0} key successions, and this node knows fewer; check that the node can reach the \
         network map service"
    )]
    UnknownKeySuccession(u32),
    /// A transaction that is not final states fewer key successions than the node knows.
    #[error(
        "it was built before key succession {0}, which replaced a member's key; repeat the flow, which \
         must build it with `Context::build`"
    )]
    CutOff(u32),
    /// The transaction's signing keys are not those of its key successions.
    #[error("its signing keys differ from those that its key successions name")]
    WrongSigningKeys,
    /// The transaction uses a stale issuance without the signature of the party that seems to have made it.
    #[error(
        "state {0} was issued without a notary under a key that {1} has since replaced, so a thief may \
         have forged it; that party must sign in a command of the state's application, and the builder \
         must have had the issuance"
    )]
    StaleIssuance(StateRef, Box<Party>),
    /// This node's signature would confirm a stale issuance that is not in its vault.
    #[error(
        "state {0} was issued under this node's replaced key, and is not in its vault; report the \
         forgery to the network operator"
    )]
    ForgedIssuance(StateRef),
    /// A signature is missing or invalid.
    #[error(transparent)]
    Signatures(#[from] SignaturesError),
    /// The stored parents are too large to load.
    #[error("its parents exceed {MAX_LOAD_BYTES} bytes, mostly because of transaction {largest}")]
    ParentsTooLarge {
        /// The ID of the largest parent.
        largest: TxId,
    },
    /// The attachments exceed the limit of every network. Holds their size in bytes.
    #[error("its attachments have {0} bytes, but the limit is {MAX_ATTACHMENT_BYTES}")]
    AttachmentsTooLarge(u64),
    /// A state or an attachment is unknown.
    #[error(transparent)]
    Unresolved(#[from] ResolutionError),
    /// The transaction uses retired code.
    #[error(transparent)]
    Retired(#[from] RetirementError),
    /// An output has a state type that belongs to another application than its contract.
    #[error(
        "contract {contract} cannot have a state of type {state_type} of another application; \
         both names must start with the application's name and a dot"
    )]
    ForeignType {
        /// The name of the output's contract.
        contract: String,
        /// The name of the output's type.
        state_type: String,
    },
    /// This node must sign an upgrade to a contract that it has not installed.
    #[error(
        "this node signs an upgrade only to a version that its operator has installed, and {} \
         with code hash {} is not installed", .0.name, .0.code
    )]
    UpgradeNotInstalled(ContractRef),
    /// The transaction violates a platform rule or a contract, or a contract is not available.
    #[error(transparent)]
    Contract(#[from] VerificationError),
    /// A contract panicked. Holds the panic message.
    #[error("a contract panicked: {0}")]
    ContractPanicked(String),
}
