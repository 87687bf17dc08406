//! The ledger DSL, which tests contracts without flows or signatures.

use std::collections::BTreeMap;
use std::error::Error;

use quorate_flow::App;
use quorate_flow::standard::StandardApp;
use quorate_identity::{Party, SecureHash};
use quorate_ledger::network::{KeySuccessions, NetworkParameters, NotaryInfo};
use quorate_ledger::verifier::{MemoryStore, Request, Source, verify_in_memory};
use quorate_ledger::{
    Attachment, AttachmentId, Command, ContractState, SignaturePolicy, SignedTransaction,
    StateAndRef, StateRef, TimeWindow, Timestamp, TransactionBuilder, TransactionState, TxId,
};

use crate::contracts::{Contracts, error_chain};
use crate::parties::{NOTARY, party};

/// A ledger for contract tests, in which labels name the states. Its notary is `party("Notary")`.
///
/// It applies all the rules by which a node verifies a new transaction, and assumes that every
/// required signer will sign.
///
/// The [crate documentation](crate#test-a-contract) has an example. Clone the ledger to try
/// alternative histories.
#[derive(Clone)]
pub struct TestLedger {
    contracts: Contracts,
    notary: Party,
    parameters: NetworkParameters,
    history: History,
    labels: BTreeMap<String, StateAndRef>,
    consumed: BTreeMap<StateRef, TxId>,
}

/// The data that new transactions can refer to.
#[derive(Clone, Default)]
struct History {
    transactions: BTreeMap<TxId, SignedTransaction>,
    attachments: BTreeMap<AttachmentId, Vec<u8>>,
}

impl MemoryStore for History {
    fn final_transaction(&self, id: &TxId) -> Option<&SignedTransaction> {
        self.transactions.get(id)
    }

    fn is_in_flight(&self, _: &TxId) -> bool {
        false
    }

    fn is_in_vault(&self, _: &StateRef) -> bool {
        false
    }

    fn attachment(&self, id: &AttachmentId) -> Option<&[u8]> {
        self.attachments.get(id).map(Vec::as_slice)
    }
}

/// A transaction under construction. Its methods panic if a label is unknown, or if the contract of
/// a state is not installed.
#[must_use = "end the transaction with `verifies` or `fails_with`"]
pub struct TestTransaction<'a> {
    ledger: &'a mut TestLedger,
    builder: TransactionBuilder,
    output_labels: Vec<String>,
}

/// Proves that a transaction ended with an assertion, so that a
/// [`tweak`](TestTransaction::tweak) cannot omit it.
#[derive(Debug)]
pub struct Checked(());

impl TestLedger {
    /// Creates an empty ledger with the contracts of `app`.
    pub fn new(app: &dyn App) -> Self {
        let notary = NotaryInfo { identity: party(NOTARY), validating: false };
        let mut ledger = Self {
            contracts: Contracts::default(),
            notary: party(NOTARY),
            parameters: NetworkParameters::initial(vec![notary], Timestamp::EPOCH),
            history: History::default(),
            labels: BTreeMap::new(),
            consumed: BTreeMap::new(),
        };
        ledger.install(&StandardApp);
        ledger.install(app);
        ledger
    }

    /// Adds the contracts of another application or version. New states get the code of the version
    /// that was installed last.
    pub fn install(&mut self, app: &dyn App) {
        self.contracts.install(app);
    }

    /// Adds a state without verifying how it was created. Panics if the label is in use, or if no
    /// transaction can have this output, for example because it has no participants.
    #[track_caller]
    pub fn given<S: ContractState>(&mut self, label: &str, state: &S) {
        let builder = TransactionBuilder::new(self.notary.clone())
            .add_output(self.encode(state))
            .add_command(Command::new("given", [party("Given").owning_key]));
        match builder.build(self.salt()) {
            Ok(wire) => self.add(SignedTransaction::unsigned(wire), &[label.to_owned()]),
            Err(error) => panic!("the state {label:?} is invalid: {}", error_chain(&error)),
        }
    }

    /// Starts an empty transaction.
    pub fn transaction(&mut self) -> TestTransaction<'_> {
        TestTransaction {
            builder: TransactionBuilder::new(self.notary.clone()),
            ledger: self,
            output_labels: Vec::new(),
        }
    }

    /// Returns the state with this label, even if it is consumed. Panics if there is none.
    #[track_caller]
    pub fn state(&self, label: &str) -> StateAndRef {
        match self.labels.get(label) {
            Some(state) => state.clone(),
            None => panic!("{label:?} is not one of the labels {:?}", self.labels.keys()),
        }
    }

    #[track_caller]
    fn encode<S: ContractState>(&self, state: &S) -> TransactionState {
        match self.contracts.latest.get(S::CONTRACT) {
            Some(code) => TransactionState::new(state, *code, self.notary.clone()),
            None => panic!("no installed application has the contract {}", S::CONTRACT),
        }
    }

    /// Adds a transaction, given the labels of its outputs.
    #[track_caller]
    fn add(&mut self, transaction: SignedTransaction, labels: &[String]) {
        let wire = transaction.wire();
        for (label, output) in labels.iter().zip(wire.outputs_with_refs()) {
            assert!(!self.labels.contains_key(label), "two states have the label {label:?}");
            self.labels.insert(label.clone(), output);
        }
        self.consumed.extend(wire.inputs().iter().map(|input| (*input, wire.id())));
        self.history.transactions.insert(transaction.id(), transaction);
    }

    /// Returns a salt that changes whenever a transaction is added.
    fn salt(&self) -> [u8; 32] {
        let count = self.history.transactions.len() as u64;
        *SecureHash::sha256(&count.to_le_bytes()).as_bytes()
    }

    fn verify(&self, builder: TransactionBuilder) -> Result<SignedTransaction, Box<dyn Error>> {
        let wire = builder.build(self.salt())?;
        for (label, StateAndRef { reference, .. }) in &self.labels {
            let is_used =
                wire.inputs().contains(reference) || wire.references().contains(reference);
            if is_used && let Some(by) = self.consumed.get(reference) {
                return Err(format!("double spend: {label:?} is already consumed by {by}").into());
            }
        }
        let transaction = SignedTransaction::unsigned(wire);
        let signers = Vec::from_iter(transaction.required_signers());
        let request = Request {
            transaction: &transaction,
            signatures: &SignaturePolicy::AllBut(signers.clone()),
            source: Source::Local,
            dependencies: &[],
            verified: &[],
        };
        let key_successions = KeySuccessions::default();
        let rules = self.contracts.rules(&self.parameters, &key_successions);
        verify_in_memory(request, rules, &self.history, &signers).map_err(|it| it.reason_text())?;
        Ok(transaction)
    }
}

impl TestTransaction<'_> {
    /// Consumes the state with this label.
    #[track_caller]
    pub fn input(mut self, label: &str) -> Self {
        self.builder = self.builder.add_input(self.ledger.state(label));
        self
    }

    /// Reads the state with this label without consuming it.
    #[track_caller]
    pub fn reference(mut self, label: &str) -> Self {
        self.builder = self.builder.add_reference(self.ledger.state(label));
        self
    }

    /// Creates a state, which later transactions can name by `label`.
    #[track_caller]
    pub fn output<S: ContractState>(self, label: &str, state: &S) -> Self {
        let state = self.ledger.encode(state);
        self.raw_output(label, state)
    }

    /// Like [`output`](Self::output), for a state with another type name, code or invalid data.
    pub fn raw_output(mut self, label: &str, state: TransactionState) -> Self {
        self.builder = self.builder.add_output(state);
        self.output_labels.push(label.to_owned());
        self
    }

    /// Adds a command without data, which the parties with these organisations must sign.
    pub fn command<'s>(self, kind: &str, signers: impl IntoIterator<Item = &'s str>) -> Self {
        let keys = signers.into_iter().map(|signer| party(signer).owning_key);
        self.raw_command(Command::new(kind, keys))
    }

    /// Adds any command, such as one with data.
    pub fn raw_command(mut self, command: Command) -> Self {
        self.builder = self.builder.add_command(command);
        self
    }

    /// Attaches a file. Panics if it is too large.
    pub fn attachment(mut self, content: &[u8]) -> Self {
        let attachment = Attachment::new(content).unwrap_or_else(|error| panic!("{error}"));
        self.builder = self.builder.add_attachment(attachment.id());
        self.ledger.history.attachments.insert(attachment.id(), content.to_vec());
        self
    }

    /// Sets or replaces the time window. The ledger has no clock, so only contracts check it.
    pub fn time_window(mut self, window: TimeWindow) -> Self {
        self.builder = self.builder.time_window(window);
        self
    }

    /// Checks a variant on copies of the transaction and the ledger, and returns the original.
    pub fn tweak(self, variant: impl FnOnce(TestTransaction<'_>) -> Checked) -> Self {
        variant(TestTransaction {
            ledger: &mut self.ledger.clone(),
            builder: self.builder.clone(),
            output_labels: self.output_labels.clone(),
        });
        self
    }

    /// Asserts that the transaction is valid and is no double spend, and adds it to the ledger.
    #[track_caller]
    pub fn verifies(self) -> Checked {
        let transaction = match self.ledger.verify(self.builder) {
            Ok(transaction) => transaction,
            Err(error) => panic!("the transaction is invalid: {}", error_chain(&*error)),
        };
        self.ledger.add(transaction, &self.output_labels);
        Checked(())
    }

    /// Asserts that the transaction is rejected with an error that contains `text`. The error for a
    /// consumed input or reference state contains `double spend`.
    #[track_caller]
    pub fn fails_with(self, text: &str) -> Checked {
        let Err(error) = self.ledger.verify(self.builder) else {
            panic!("expected an error with {text:?}, but the transaction is valid");
        };
        let error = error_chain(&*error);
        assert!(error.contains(text), "expected an error with {text:?}, but got: {error}");
        Checked(())
    }
}
