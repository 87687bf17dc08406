//! Fixtures for the verifier: a node in memory that records its I/O, and a configurable contract.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use quorate_identity::{Party, PublicKey, SecureHash};
use quorate_ledger::contract_policy::Retirement;
use quorate_ledger::network::{FormerNotary, KeySuccessions, NetworkParameters, NotaryInfo};
use quorate_ledger::notary_history::Index;
use quorate_ledger::verifier::{
    self, ContractRun, Host, InstalledContracts, Rejection, Request, Rules, Source, StoredStatus,
    Verdict,
};
use quorate_ledger::{
    Attachment, AttachmentId, Contract, ContractRef, ContractViolation, LedgerTransaction,
    SignaturePolicy, SignedTransaction, StateRef, Timestamp, TransactionState, TxId,
};

use crate::sample::{CoinContract, code, coin, issue, party, public, signed};

/// A contract with a name and a fixed result. It lists the coin contract's code as a predecessor.
#[derive(Clone, Copy)]
pub(crate) struct Stub(pub(crate) &'static str, pub(crate) fn() -> Result<(), ContractViolation>);

impl Stub {
    pub(crate) fn state(&self) -> TransactionState {
        let contract = ContractRef { name: self.0.to_owned(), code: self.code() };
        TransactionState { contract, state_type: format!("{}.State", self.0), ..coin(1, "Alice") }
    }
}

impl Contract for Stub {
    fn name(&self) -> &str {
        self.0
    }

    fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
        self.1()
    }

    fn predecessors(&self) -> Vec<SecureHash> {
        vec![code()]
    }
}

/// An expensive operation that the verifier has requested.
#[derive(Debug, PartialEq)]
pub(crate) enum Call {
    Reserve(u64),
    LoadTransaction(TxId),
    LoadAttachment(AttachmentId),
    RunBuiltIn,
    RunModules,
    /// The preceding run gave no verdict.
    RunFailed,
}

pub(crate) struct Node {
    pub(crate) parameters: NetworkParameters,
    pub(crate) retired: Vec<Retirement>,
    pub(crate) contracts: InstalledContracts,
    /// The module that the node offers for every contract that is not installed.
    pub(crate) trusted: Option<Stub>,
    pub(crate) own_key: PublicKey,
    pub(crate) statuses: BTreeMap<TxId, StoredStatus>,
    /// The transactions in the final history of each former notary.
    pub(crate) committed: Vec<(Party, TxId)>,
    /// The spent states in the final history of each former notary.
    pub(crate) spent: Vec<(Party, StateRef)>,
    pub(crate) forged: Vec<TxId>,
    pub(crate) key_successions: KeySuccessions,
    pub(crate) vault: Vec<StateRef>,
    transactions: BTreeMap<TxId, (SignedTransaction, u64)>,
    attachments: BTreeMap<AttachmentId, (Attachment, u64)>,
    calls: Mutex<Vec<Call>>,
}

impl Node {
    /// Creates Alice's node, which has the coin contract built in and has stored `issue(100)`.
    pub(crate) fn new() -> Self {
        let notary = |name| NotaryInfo { identity: party(name), validating: false };
        let notaries = ["Notary", "Second", "Third", "Other"].map(notary).into();
        let mut node = Self {
            parameters: NetworkParameters::initial(notaries, Timestamp::EPOCH),
            retired: Vec::new(),
            contracts: InstalledContracts::default(),
            trusted: None,
            own_key: public("Alice"),
            statuses: BTreeMap::new(),
            committed: Vec::new(),
            spent: Vec::new(),
            forged: Vec::new(),
            key_successions: KeySuccessions::default(),
            vault: Vec::new(),
            transactions: BTreeMap::new(),
            attachments: BTreeMap::new(),
            calls: Mutex::default(),
        };
        node.contracts.add_app(vec![Arc::new(CoinContract)], false);
        node.store(&signed(issue(100), &["Bank"]), 1);
        node
    }

    /// Stores a final transaction, and reports its size as `size` bytes.
    pub(crate) fn store(&mut self, tx: &SignedTransaction, size: u64) {
        self.transactions.insert(tx.id(), (tx.clone(), size));
    }

    /// Stores an attachment, and reports its size as `size` bytes.
    pub(crate) fn store_attachment(&mut self, content: &[u8], size: u64) {
        let attachment = Attachment::new(content).unwrap();
        self.attachments.insert(attachment.id(), (attachment, size));
    }

    pub(crate) fn retire_notary(&mut self, name: &str, successor: &str) {
        self.parameters.notaries.retain(|notary| notary.identity != party(name));
        let mut former = FormerNotary::new(&Index::new(party(name)), false);
        former.successor = Some(party(successor));
        self.parameters.former_notaries.push(former);
    }

    pub(crate) fn verify(&self, request: Request<'_>) -> Result<(), Rejection> {
        let Self { parameters, key_successions, retired, contracts, .. } = self;
        let rules = Rules { parameters, key_successions, retired, contracts };
        let verifying = pin!(verifier::verify(request, rules, self));
        match verifying.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => result,
            Poll::Pending => panic!("this host never waits"),
        }
    }

    /// Returns the calls since the previous use of this method.
    pub(crate) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    fn record(&self, call: Call) {
        self.calls.lock().unwrap().push(call);
    }
}

/// Returns the request for a transaction that a peer proposes before notarisation.
pub(crate) fn proposal(transaction: &SignedTransaction) -> Request<'_> {
    Request {
        transaction,
        signatures: &SignaturePolicy::AllButNotary,
        source: Source::Peer,
        dependencies: &[],
        verified: &[],
    }
}

impl Host for Node {
    type Error = Rejection;
    type Reservation = ();

    async fn transaction_sizes(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, u64>, Rejection> {
        Ok(ids.iter().filter_map(|id| Some((*id, self.transactions.get(id)?.1))).collect())
    }

    async fn attachment_sizes(
        &self,
        ids: &[AttachmentId],
    ) -> Result<BTreeMap<AttachmentId, u64>, Rejection> {
        Ok(ids.iter().filter_map(|id| Some((*id, self.attachments.get(id)?.1))).collect())
    }

    async fn reserve(&self, bytes: u64) {
        self.record(Call::Reserve(bytes));
    }

    async fn transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, SignedTransaction>, Rejection> {
        ids.iter().for_each(|id| self.record(Call::LoadTransaction(*id)));
        Ok(ids.iter().filter_map(|id| Some((*id, self.transactions.get(id)?.0.clone()))).collect())
    }

    async fn attachment(&self, id: AttachmentId) -> Result<Option<Attachment>, Rejection> {
        self.record(Call::LoadAttachment(id));
        Ok(self.attachments.get(&id).map(|(attachment, _)| attachment.clone()))
    }

    async fn status(&self, id: TxId) -> Result<Option<StoredStatus>, Rejection> {
        Ok(self.statuses.get(&id).copied())
    }

    async fn is_in_history(&self, notary: &FormerNotary, id: TxId) -> Result<bool, Rejection> {
        Ok(self.committed.contains(&(notary.identity.clone(), id)))
    }

    async fn find_spent(
        &self,
        notary: &FormerNotary,
        states: &[StateRef],
    ) -> Result<Option<StateRef>, Rejection> {
        Ok(states.iter().copied().find(|it| self.spent.contains(&(notary.identity.clone(), *it))))
    }

    async fn is_forged(&self, id: TxId) -> Result<bool, Rejection> {
        Ok(self.forged.contains(&id))
    }

    async fn is_in_vault(&self, state: StateRef) -> Result<bool, Rejection> {
        Ok(self.vault.contains(&state))
    }

    fn is_own_key(&self, key: &PublicKey) -> bool {
        *key == self.own_key
    }

    async fn trusted_contract(
        &self,
        _: &SignedTransaction,
        _: &ContractRef,
    ) -> Result<Option<Arc<dyn Contract>>, Rejection> {
        Ok(self.trusted.map(|stub| Arc::new(stub) as Arc<dyn Contract>))
    }

    async fn run(&self, run: ContractRun) -> Result<Verdict, Rejection> {
        self.record(if run.has_modules() { Call::RunModules } else { Call::RunBuiltIn });
        run.run().inspect_err(|_| self.record(Call::RunFailed))
    }

    async fn yield_now(&self) {}
}
