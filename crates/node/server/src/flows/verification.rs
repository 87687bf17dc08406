//! Decides whether one transaction is valid. The caller looks up its states and attachments.

use std::collections::HashMap;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_flow::{FlowError, HostError, SignaturePolicy};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::contract_policy::RetirementError;
use quorate_ledger::network::NetworkParameters;
use quorate_ledger::{
    Attachment, AttachmentId, ContractRef, ContractRegistry, LedgerTransaction, ResolutionError,
    SignaturesError, SignedTransaction, StateRef, TransactionState, TxId, VerificationError,
    WireTransaction,
};
use quorate_runtime::tasks::{blocking, error_chain, lock, panic_text};
use tokio::sync::Semaphore;

/// The average verification time above which contracts run on blocking threads.
const SLOW_VERIFICATION: Duration = Duration::from_millis(1);
/// The weight of the previous average against one new verification time. It is high, so that a
/// briefly preempted thread does not make fast contracts count as slow.
const HISTORY_WEIGHT: u32 = 15;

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
    #[error(transparent)]
    Retired(#[from] RetirementError),
    #[error("contract {contract} cannot have a state of type {state_type} of another application")]
    ForeignType { contract: String, state_type: String },
    #[error(
        "this node signs an upgrade only to a version that its operator has installed, and {} \
         with code hash {} is not installed", .0.name, .0.code
    )]
    UpgradeNotInstalled(ContractRef),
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

pub(super) fn resolve(
    transaction: &SignedTransaction,
    resolved: &ResolvedReferences,
) -> Result<LedgerTransaction, ResolutionError> {
    LedgerTransaction::resolve(
        Arc::clone(transaction.wire()),
        |reference| resolved.states.get(reference).cloned(),
        |id| resolved.attachments.get(id).cloned(),
    )
}

/// Verifies a transaction against the platform rules and the contracts of its states.
pub(super) fn run_contracts(
    ledger: &LedgerTransaction,
    contracts: &ContractRegistry,
    may_mix: impl Fn(&ContractRef) -> bool,
) -> Result<(), InvalidTransaction> {
    // The transaction is untrusted input to application code. If a contract panics on it, the
    // transaction is invalid.
    let verify = || ledger.verify_allowing_mixed(contracts, may_mix);
    match catch_unwind(AssertUnwindSafe(verify)) {
        Ok(verified) => Ok(verified?),
        Err(panic) => {
            Err(InvalidTransaction::ContractPanicked(panic_text(panic.as_ref()).to_owned()))
        }
    }
}

/// Chooses the thread on which contracts run.
///
/// Slow contracts on the async executor would delay each statement of the writer. It would then
/// hold the write turn for long, and so stop the node's other instances too.
pub(crate) struct ContractRunner {
    /// The exponential moving average of the time that a verification takes.
    average: Mutex<Duration>,
    /// One permit per CPU, so that the executor's threads still get CPU time promptly.
    threads: Arc<Semaphore>,
}

impl ContractRunner {
    pub(crate) fn new() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self { average: Mutex::default(), threads: Arc::new(Semaphore::new(cpus)) }
    }

    /// Runs native contracts, on a blocking thread only while they are slow.
    pub(super) async fn run_built_in<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HostError> {
        let timed = move || {
            let started_at = Instant::now();
            (run(), started_at.elapsed())
        };
        let is_slow = *lock(&self.average) > SLOW_VERIFICATION;
        let (result, elapsed) = match is_slow {
            false => timed(),
            true => self.run_blocking(timed).await?,
        };
        let mut average = lock(&self.average);
        *average = (*average * HISTORY_WEIGHT + elapsed) / (HISTORY_WEIGHT + 1);
        Ok(result)
    }

    /// Runs contracts on a blocking thread. Any call of a module may take seconds.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HostError> {
        let permit = Arc::clone(&self.threads).acquire_owned().await;
        let ran = blocking("contract verification", move || {
            let _permit = permit;
            run()
        });
        (ran.await).map_err(|failure| HostError::Transient(failure.to_string()))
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

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn slow_contract_moves_to_a_blocking_thread() {
        let (runner, executor) = (ContractRunner::new(), thread::current().id());
        let is_inline = move || {
            // One verification of this length raises the average above the limit.
            thread::sleep(SLOW_VERIFICATION * 2 * HISTORY_WEIGHT);
            thread::current().id() == executor
        };
        assert_eq!(runner.run_built_in(is_inline).await, Ok(true));
        assert_eq!(runner.run_built_in(is_inline).await, Ok(false));
    }
}
