//! Decides whether one transaction is valid. The caller looks up its states and attachments.

use std::collections::HashMap;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_flow::{FlowError, HostError, SignaturePolicy};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::network::NetworkParameters;
use quorate_ledger::{
    Attachment, AttachmentId, ContractRegistry, LedgerTransaction, ResolutionError,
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
    run_contracts(&resolve(transaction, resolved)?, contracts)
}

fn resolve(
    transaction: &SignedTransaction,
    resolved: &ResolvedReferences,
) -> Result<LedgerTransaction, ResolutionError> {
    LedgerTransaction::resolve(
        Arc::clone(transaction.wire()),
        |reference| resolved.states.get(reference).cloned(),
        |id| resolved.attachments.get(id).cloned(),
    )
}

fn run_contracts(
    ledger: &LedgerTransaction,
    contracts: &ContractRegistry,
) -> Result<(), InvalidTransaction> {
    // The transaction is untrusted input to application code. If a contract panics on it, the
    // transaction is invalid.
    match catch_unwind(AssertUnwindSafe(|| ledger.verify(contracts))) {
        Ok(verified) => Ok(verified?),
        Err(panic) => Err(InvalidTransaction::ContractPanicked(
            panic_text(panic.as_ref()).to_owned(),
        )),
    }
}

/// Runs [`verify_contracts`] for flows, on blocking threads while the contracts are slow.
///
/// Slow contracts on the async executor would delay each statement of the writer. It would then
/// hold the write turn for long, and so stop the node's other instances too.
pub(crate) struct ContractVerifier {
    contracts: Arc<ContractRegistry>,
    /// The exponential moving average of the time that a verification takes.
    average: Mutex<Duration>,
    /// One permit per CPU, so that the executor's threads still get CPU time promptly.
    threads: Arc<Semaphore>,
}

impl ContractVerifier {
    pub(crate) fn new(contracts: Arc<ContractRegistry>) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            contracts,
            average: Mutex::default(),
            threads: Arc::new(Semaphore::new(cpus)),
        }
    }

    /// Like [`verify_contracts`]. It is cancellation-safe, but a contract that has started runs to
    /// its end.
    pub(crate) async fn verify(
        &self,
        transaction: &SignedTransaction,
        resolved: &ResolvedReferences,
    ) -> Result<(), HostError> {
        let invalid = |error: InvalidTransaction| error.into_flow_error(transaction.id());
        let ledger = resolve(transaction, resolved).map_err(|error| invalid(error.into()))?;
        let contracts = Arc::clone(&self.contracts);
        let run = move || {
            let started_at = Instant::now();
            (run_contracts(&ledger, &contracts), started_at.elapsed())
        };
        let is_slow = *lock(&self.average) > SLOW_VERIFICATION;
        let (verified, elapsed) = match is_slow {
            false => run(),
            true => {
                let permit = Arc::clone(&self.threads).acquire_owned().await;
                let ran = blocking("contract verification", move || {
                    let _permit = permit;
                    run()
                });
                (ran.await).map_err(|failure| HostError::Transient(failure.to_string()))?
            }
        };
        let mut average = lock(&self.average);
        *average = (*average * HISTORY_WEIGHT + elapsed) / (HISTORY_WEIGHT + 1);
        Ok(verified.map_err(invalid)?)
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
    use std::thread::{self, ThreadId};

    use quorate_identity::{KeyPair, SecureHash, X500Name};
    use quorate_ledger::{Command, Contract, ContractRef, ContractViolation, TransactionBuilder};

    use super::*;

    /// Records the thread of each verification, and rejects the transaction.
    #[derive(Default)]
    struct SlowContract(Mutex<Vec<ThreadId>>);

    impl Contract for SlowContract {
        fn name(&self) -> &str {
            "slow.Contract"
        }

        fn code(&self) -> SecureHash {
            SecureHash::ZERO
        }

        fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
            lock(&self.0).push(thread::current().id());
            // One verification of this length raises the average above the limit.
            thread::sleep(SLOW_VERIFICATION * 2 * HISTORY_WEIGHT);
            Err(ContractViolation::new("rejected"))
        }
    }

    fn transaction(contract: &dyn Contract) -> SignedTransaction {
        let key = KeyPair::ed25519_from_seed(&[1; 32]).public().clone();
        let name = X500Name::new("Notary", "London", "GB").unwrap();
        let wire = TransactionBuilder::without_notary()
            .add_output(TransactionState {
                contract: ContractRef {
                    name: contract.name().to_owned(),
                    code: contract.code(),
                },
                state_type: "slow.State".to_owned(),
                data: vec![1],
                participants: vec![key.clone()],
                notary: Party::new(name, key.clone()),
            })
            .add_command(Command::new("slow.Do", [key]));
        SignedTransaction::unsigned(wire.build([1; 32]).unwrap())
    }

    #[tokio::test]
    async fn slow_contract_moves_to_a_blocking_thread_with_the_same_result() {
        let contract = Arc::new(SlowContract::default());
        let mut contracts = ContractRegistry::new();
        contracts.register(contract.clone()).unwrap();
        let verifier = ContractVerifier::new(Arc::new(contracts));
        let transaction = transaction(contract.as_ref());
        let resolved = ResolvedReferences {
            states: HashMap::new(),
            attachments: HashMap::new(),
        };
        let first = verifier.verify(&transaction, &resolved).await.unwrap_err();
        let second = verifier.verify(&transaction, &resolved).await.unwrap_err();
        assert_eq!(first, second);
        let (threads, executor) = (lock(&contract.0), thread::current().id());
        let is_inline = Vec::from_iter(threads.iter().map(|thread| *thread == executor));
        assert_eq!(is_inline, [true, false]);
    }
}
