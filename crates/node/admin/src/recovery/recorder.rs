//! Verifies recovered transactions by the rules that flows apply, and records them in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::standard::dependencies_of;
use quorate_flow::{
    AttachmentHandle, ClientTag, Distribution, Finality, FlowError, HostError, SignaturePolicy,
    StatesToRecord,
};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::network::FormerNotary;
use quorate_ledger::verifier::{
    self, ContractRun, InvalidTransaction, Request, Source, StoredStatus, Verdict,
};
use quorate_ledger::{
    Attachment, AttachmentId, Contract, ContractRef, SignedTransaction, StateRef, TxId,
    VerificationError,
};
use quorate_node::restore::RecoveryError;
use quorate_node_flow_runner::contracts::Contracts;
use quorate_node_network::map::NetworkSnapshot;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Holding, NewAttachment, UnitOfWork};

use super::consent;
use super::ledger::Ledger;

/// The number of transactions, and their size in bytes, at which a batch is committed.
const MAX_BATCH_TRANSACTIONS: usize = 500;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The reason why a transaction is not recorded.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("it is not valid: {0}")]
    Invalid(String),
    #[error("it cannot be verified: {0}")]
    MissingContract(String),
    #[error("it cannot be verified at the moment")]
    Unverified(#[source] HostError),
    #[error("transaction {0} of its backchain is not available")]
    MissingParent(TxId),
    #[error("the member does not have its attachment {0}")]
    MissingAttachment(AttachmentId),
}

/// What has happened to a valid transaction.
pub(super) enum Added {
    /// It is recorded. Whether it is final depends only on its signatures.
    Recorded { is_final: bool },
    /// Its states lack consent, as the text describes. If it is final, it is stored without them.
    Held(String),
}

/// Collects verified transactions from one member. Add them in dependency order.
pub(super) struct Recorder<'a> {
    ledger: &'a Ledger<'a>,
    /// The transactions to which the operator has consented.
    approved: &'a BTreeSet<TxId>,
    /// The transactions whose deposits show that the node had accepted them.
    deposited: &'a BTreeSet<TxId>,
    network: Arc<NetworkSnapshot>,
    member: X500Name,
    /// The transactions that this recorder has accepted as final, which may not be committed yet.
    accepted: BTreeMap<TxId, SignedTransaction>,
    batch: UnitOfWork,
    batch_bytes: usize,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(
        ledger: &'a Ledger<'a>,
        approved: &'a BTreeSet<TxId>,
        deposited: &'a BTreeSet<TxId>,
        member: &X500Name,
    ) -> Self {
        Self {
            ledger,
            approved,
            deposited,
            network: Arc::clone(&ledger.node.prepared.network.borrow()),
            member: member.clone(),
            accepted: BTreeMap::new(),
            batch: UnitOfWork::new(),
            batch_bytes: 0,
        }
    }

    /// Verifies a transaction and adds it to the batch, with the drafts of those attachments that are
    /// not stored. `before` is how the node already holds it.
    pub(super) async fn add(
        &mut self,
        transaction: &SignedTransaction,
        attachments: &[AttachmentHandle],
        may_be_in_flight: bool,
        states: StatesToRecord,
        before: Option<&Holding>,
    ) -> Result<Result<Added, Rejection>, RecoveryError> {
        // Further signatures could leave no space for those of a stored copy.
        let transaction = transaction.without_unrequired_signatures();
        let missing = transaction.missing_signers();
        let has_signed = consent::has_signed(self.ledger.node, &transaction);
        let is_final = missing.is_empty();
        let policy = if is_final || !may_be_in_flight {
            SignaturePolicy::All
        } else if has_signed {
            // A node keeps what it has signed, even if other parties have yet to sign.
            SignaturePolicy::AllBut(missing.into_iter().collect())
        } else {
            SignaturePolicy::AllButNotary
        };
        if let Err(rejection) = self.verify(&transaction, attachments, &policy).await? {
            return Ok(Err(rejection));
        }
        let was_accepted = self.deposited.contains(&transaction.id())
            || before.is_some_and(|it| !it.is_final || it.states > StatesToRecord::None);
        // The node may have shared its own transaction only as backchain, such as an issuance to
        // itself. Its states must then enter the vault or be reported as held.
        let states = match has_signed || was_accepted {
            true => states.max(StatesToRecord::OnlyRelevant),
            false => states,
        };
        // An in-flight transaction enters the vault when it becomes final, whatever `states` is.
        let needs_consent = !was_accepted && (!is_final || states > StatesToRecord::None);
        let objection = needs_consent
            .then(|| consent::objection(self.ledger.node, self.approved, &transaction));
        let added = match objection.flatten() {
            Some(objection) if !is_final => return Ok(Ok(Added::Held(objection))),
            Some(objection) => Added::Held(objection),
            None => Added::Recorded { is_final },
        };
        for attachment in attachments {
            // Mark the batch as full to force a commit. The next transaction may name the same
            // attachment, and verification reads it only from the store.
            self.batch_bytes = MAX_BATCH_BYTES;
            let uploader = format!("recovery from {}", self.member);
            self.batch.attachments.push(NewAttachment::new(*attachment, uploader));
        }
        let finality = match is_final {
            true => Finality::Final,
            false => Finality::InFlight,
        };
        if is_final {
            self.accepted.insert(transaction.id(), transaction.clone());
        } else if before.is_none() {
            // Its flow was lost with it.
            self.batch.abandoned.push(transaction.id());
        }
        self.batch_bytes += transaction.encoded_len();
        // The report counts a held transaction too, so its states are removed only now.
        let mut recording = self.ledger.recording(transaction, states, finality, before);
        if matches!(added, Added::Held(_)) {
            recording.states = StatesToRecord::None;
        }
        self.batch.recordings.push(recording);
        Ok(Ok(added))
    }

    /// Adds the distribution record of the transaction that was just added, and the client tag of
    /// this node's flow that made it.
    pub(super) fn add_exchange(&mut self, record: Distribution, client_tag: Option<ClientTag>) {
        let tagged = client_tag.map(|tag| (tag, record.tx));
        self.batch.recovered_client_tags.extend(tagged);
        self.add_client_tag(record.tx, client_tag);
        self.batch.distributions.push(record);
    }

    /// Stores the client tag with the transaction that was just added.
    pub(super) fn add_client_tag(&mut self, id: TxId, client_tag: Option<ClientTag>) {
        self.batch.client_tags.extend(client_tag.map(|tag| (id, tag)));
    }

    pub(super) async fn commit_if_full(&mut self) -> Result<(), RecoveryError> {
        if self.batch.recordings.len() >= MAX_BATCH_TRANSACTIONS
            || self.batch_bytes >= MAX_BATCH_BYTES
        {
            self.commit().await?;
        }
        Ok(())
    }

    pub(super) async fn commit(&mut self) -> Result<(), RecoveryError> {
        if !self.batch.recordings.is_empty() {
            self.batch_bytes = 0;
            fail::fail_point!("recovery::before_recording");
            self.ledger.commit_recordings(std::mem::take(&mut self.batch)).await?;
            fail::fail_point!("recovery::after_recording");
        }
        Ok(())
    }

    async fn verify(
        &self,
        transaction: &SignedTransaction,
        drafts: &[AttachmentHandle],
        policy: &SignaturePolicy,
    ) -> Result<Result<(), Rejection>, RecoveryError> {
        let parents = dependencies_of(transaction);
        let accepted =
            Vec::from_iter(parents.iter().filter_map(|id| self.accepted.get(id)).cloned());
        let request = Request {
            transaction,
            signatures: policy,
            source: Source::Recovery,
            dependencies: &[],
            verified: &accepted,
        };
        let host = VerifierHost {
            store: self.ledger,
            contracts: &self.ledger.contracts,
            member: &self.member,
            drafts,
        };
        let rules = self.ledger.contracts.rules(&self.network);
        match Box::pin(verifier::verify(request, rules, &host)).await {
            Ok(()) => Ok(Ok(())),
            Err(Failure::Rejected(rejection)) => Ok(Err(rejection)),
            Err(Failure::Store(error)) => Err(error.into()),
        }
    }
}

/// Verifies a stored final transaction, whose parents and attachments must be stored too.
pub(super) async fn verify_stored(
    ledger: &Ledger<'_>,
    transaction: &SignedTransaction,
) -> Result<Result<(), Rejection>, RecoveryError> {
    let none = BTreeSet::new();
    let own_name = &ledger.node.prepared.configuration.my_legal_name;
    let recorder = Recorder::new(ledger, &none, &none, own_name);
    recorder.verify(transaction, &[], &SignaturePolicy::All).await
}

/// The reason why a verification did not succeed. A database error ends the recovery.
enum Failure {
    Rejected(Rejection),
    Store(quorate_storage::Error),
}

impl From<verifier::Rejection> for Failure {
    fn from(rejection: verifier::Rejection) -> Self {
        use VerificationError::{CodeMismatch, UnknownContract};
        Self::Rejected(match *rejection.reason {
            InvalidTransaction::Contract(UnknownContract { .. } | CodeMismatch { .. }) => {
                Rejection::MissingContract(rejection.reason_text())
            }
            _ => Rejection::Invalid(rejection.reason_text()),
        })
    }
}

impl From<HostError> for Failure {
    fn from(error: HostError) -> Self {
        Self::Rejected(match error {
            HostError::Failed(FlowError::Verification { reason, .. }) => Rejection::Invalid(reason),
            error => Rejection::Unverified(error),
        })
    }
}

/// The I/O with which the verifier checks a transaction from `member`.
struct VerifierHost<'a> {
    store: &'a Ledger<'a>,
    contracts: &'a Contracts,
    member: &'a X500Name,
    drafts: &'a [AttachmentHandle],
}

impl verifier::Host for VerifierHost<'_> {
    type Error = Failure;
    // Recovery verifies one transaction at a time, so it needs no budget.
    type Reservation = ();

    async fn transaction_sizes(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, u64>, Failure> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let sizes = self.store.final_transaction_sizes(ids).await.map_err(Failure::Store)?;
        // The report explains a missing parent by the reason why that parent was not recorded.
        match ids.iter().find(|id| !sizes.contains_key(id)) {
            Some(missing) => Err(Failure::Rejected(Rejection::MissingParent(*missing))),
            None => Ok(sizes),
        }
    }

    async fn attachment_sizes(
        &self,
        ids: &[AttachmentId],
    ) -> Result<BTreeMap<AttachmentId, u64>, Failure> {
        let mut sizes = self.store.attachment_sizes(ids).await.map_err(Failure::Store)?;
        sizes.extend(self.drafts.iter().map(|draft| (draft.id, draft.size)));
        Ok(sizes)
    }

    async fn reserve(&self, _: u64) {}

    async fn transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, SignedTransaction>, Failure> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let stored = self.store.transactions(ids).await.map_err(Failure::Store)?;
        let stored = stored.into_iter().filter(|(_, stored)| stored.is_final);
        Ok(stored.map(|(id, stored)| (id, stored.transaction)).collect())
    }

    async fn attachment(&self, id: AttachmentId) -> Result<Option<Attachment>, Failure> {
        let found = match self.drafts.iter().find(|draft| draft.id == id) {
            Some(draft) => Some((self.store.written_store(), *draft)),
            None => self.store.attachment(&id).await.map_err(Failure::Store)?,
        };
        let Some((store, handle)) = found else { return Ok(None) };
        let bytes = store.read_attachment(handle.content, 0..handle.size).await;
        Ok(Attachment::new(bytes.map_err(Failure::Store)?).ok())
    }

    async fn status(&self, id: TxId) -> Result<Option<StoredStatus>, Failure> {
        let stored = self.store.transactions(&[id]).await.map_err(Failure::Store)?;
        Ok(stored.get(&id).map(|stored| match stored.is_final {
            true => StoredStatus::Final,
            false => StoredStatus::InFlight,
        }))
    }

    async fn is_in_history(&self, notary: &FormerNotary, id: TxId) -> Result<bool, Failure> {
        let network = Arc::clone(&self.store.node.prepared.network.borrow());
        let page = network.notary_histories().find(notary, id).await;
        Ok(page.map_err(|error| HostError::Transient(error_chain(&error)))?.is_some())
    }

    async fn find_spent(
        &self,
        notary: &FormerNotary,
        states: &[StateRef],
    ) -> Result<Option<StateRef>, Failure> {
        let network = Arc::clone(&self.store.node.prepared.network.borrow());
        let spent = network.notary_histories().consumers(notary, states).await;
        Ok(spent.map_err(|error| HostError::Transient(error_chain(&error)))?.into_keys().next())
    }

    async fn is_forged(&self, id: TxId) -> Result<bool, Failure> {
        Ok(self.store.forgeries.contains(id).await?)
    }

    /// A recovery signs nothing, so it never confirms a stale issuance.
    async fn is_in_vault(&self, _: StateRef) -> Result<bool, Failure> {
        Ok(false)
    }

    fn is_own_key(&self, key: &PublicKey) -> bool {
        self.contracts.is_own_key(key)
    }

    async fn trusted_contract(
        &self,
        transaction: &SignedTransaction,
        contract: &ContractRef,
    ) -> Result<Option<Arc<dyn Contract>>, Failure> {
        self.contracts.fetch_missing(transaction, self.member).await?;
        Ok(self.contracts.trusted(transaction, contract).await?)
    }

    async fn run(&self, run: ContractRun) -> Result<Verdict, Failure> {
        Ok(self.contracts.run(run).await?)
    }

    async fn yield_now(&self) {
        tokio::task::yield_now().await;
    }
}
