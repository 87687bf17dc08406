//! Decides whether one transaction is valid. The caller looks up its states and attachments.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use quorate_flow::{FlowError, SignaturePolicy};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::network::NetworkParameters;
use quorate_ledger::{
    Attachment, AttachmentId, ContractRegistry, LedgerTransaction, ResolutionError,
    SignaturesError, SignedTransaction, StateRef, TransactionState, TxId, VerificationError,
    WireTransaction,
};
use quorate_runtime::tasks::{error_chain, panic_text};

/// The states and attachments that a transaction refers to.
pub(crate) struct ResolvedReferences {
    pub(crate) states: HashMap<StateRef, TransactionState>,
    pub(crate) attachments: HashMap<AttachmentId, Attachment>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidTransaction {
    #[error(
        "the transaction has {size} bytes including its attachments, but the network parameters \
         allow at most {max} (maxTransactionSize); split it into smaller transactions, or raise \
         the network's limit"
    )]
    TooLarge { size: u64, max: u64 },
    #[error(
        "the transaction names {0} (key {key}), which is not a notary of the network according \
         to this node's network parameters; use a listed notary, or give this node the latest \
         parameters",
        key = .0.owning_key.to_string_short()
    )]
    UntrustedNotary(Box<Party>),
    #[error(transparent)]
    Signatures(#[from] SignaturesError),
    #[error(transparent)]
    Unresolved(#[from] ResolutionError),
    #[error(transparent)]
    Contract(#[from] VerificationError),
    #[error("a contract panicked: {0}")]
    ContractPanicked(String),
}

impl InvalidTransaction {
    pub(crate) fn into_flow_error(self, tx: TxId) -> FlowError {
        let reason = error_chain(&self);
        FlowError::Verification { tx, reason }
    }
}

/// Verifies the notaries and signatures of a transaction, which needs no other data.
pub(crate) fn verify_signatures(
    transaction: &SignedTransaction,
    policy: &SignaturePolicy,
    parameters: &NetworkParameters,
) -> Result<(), InvalidTransaction> {
    let wire = transaction.wire();
    // Accept former notaries too, because the backchain may predate the current network parameters.
    check_notaries(wire, |party| parameters.is_or_was_notary(party))?;
    // Exempt the notary's key only if the transaction needs notarisation. Otherwise the notary is
    // never contacted, so any signature that it owes as an ordinary party must already be present.
    let notary = wire.notary().filter(|_| wire.needs_notary());
    let notary = notary.map(|notary| notary.owning_key.clone());
    let exempt: Vec<PublicKey> = match policy {
        SignaturePolicy::All => Vec::new(),
        SignaturePolicy::AllButNotary => notary.into_iter().collect(),
        SignaturePolicy::AllBut(keys) => keys.iter().cloned().chain(notary).collect(),
    };
    Ok(transaction.verify_signatures_except(&exempt)?)
}

/// Verifies a transaction against the platform rules and the contracts of its states.
pub(crate) fn verify_contracts(
    transaction: &SignedTransaction,
    resolved: &ResolvedReferences,
    contracts: &ContractRegistry,
) -> Result<(), InvalidTransaction> {
    let ledger = LedgerTransaction::resolve(
        Arc::clone(transaction.wire()),
        |reference| resolved.states.get(reference).cloned(),
        |id| resolved.attachments.get(id).cloned(),
    )?;
    // The transaction is untrusted input to application code. If a contract panics on it, the
    // transaction is invalid.
    match catch_unwind(AssertUnwindSafe(|| ledger.verify(contracts))) {
        Ok(verified) => Ok(verified?),
        Err(panic) => Err(InvalidTransaction::ContractPanicked(
            panic_text(panic.as_ref()).to_owned(),
        )),
    }
}

/// Checks a new transaction against the size limit and the notary list of the network parameters.
/// `attachment_bytes` is the total size of its attachments.
pub(crate) fn check_network_rules(
    transaction: &SignedTransaction,
    attachment_bytes: u64,
    parameters: &NetworkParameters,
) -> Result<(), InvalidTransaction> {
    let size = transaction.encoded_len() as u64 + attachment_bytes;
    let max = parameters.max_transaction_size;
    if size > max {
        return Err(InvalidTransaction::TooLarge { size, max });
    }
    check_notaries(transaction.wire(), |party| parameters.is_notary(party))
}

/// Checks that `is_trusted` accepts the transaction's notary and the notary of every output. A
/// party that is wrongly trusted as a notary could allow double spends.
fn check_notaries(
    transaction: &WireTransaction,
    is_trusted: impl Fn(&Party) -> bool,
) -> Result<(), InvalidTransaction> {
    let outputs = transaction.outputs().iter().map(|state| &state.notary);
    let mut notaries = transaction.notary().into_iter().chain(outputs);
    match notaries.find(|party| !is_trusted(party)) {
        Some(party) => Err(InvalidTransaction::UntrustedNotary(Box::new(party.clone()))),
        None => Ok(()),
    }
}
