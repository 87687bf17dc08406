//! Answers what flows ask of their node: signatures, verification, history, vault.
//!
//! Requests may come twice (the journal entry of the first answer was lost in a crash), so each
//! either changes nothing or is recognised by flow and operation number.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};

use quorate_flow::{
    Finality, FlowError, FlowId, HostError, HostRequest, Recording, Reply, SideEffect,
    SignaturePolicy,
};
use quorate_identity::{Party, PublicKey, SigningError, SigningKey};
use quorate_ledger::network::NetworkParameters;
use quorate_ledger::vault::VaultUpdate;
use quorate_ledger::{
    Attachment, AttachmentId, Contracts, LedgerTransaction, NotarisationRequest, SignedTransaction,
    StateAndRef, StateRef, Timestamp, TransactionState, TxId, WireTransaction,
    try_sign_transaction,
};
use quorate_notary::Handle as Notary;
use quorate_runtime::tasks::{blocking, chain};
use quorate_storage::{
    CommitError, InFlight, LockError, LockRequest, NewAttachment, Store, UnitOfWork, Writer,
};
use tokio::sync::{Semaphore, broadcast, watch};

use crate::agreement::HeardOf;
use crate::applications::Applications;
use crate::driver::panic_text;
use crate::network_map::NetworkSnapshot;

/// Requests of one kind of flow that are being answered at a time, see [`Pool`].
const MAX_CONCURRENT: usize = 128;

/// Side effects of one kind of flow that are performed at a time. They are counted apart: when those of an application
/// hang, flows can still sign and verify.
const MAX_EFFECTS: usize = 32;

/// Requests of the node's own checks that are being answered at a time.
const MAX_OF_SYSTEM: usize = 8;

/// Kinds of flows that cannot take each other's turns: a node that is flooded by peers still serves its own clients, one whose
/// clients keep it busy still answers peers, and its own checks work in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Flows that clients or services of this node have started.
    Own,
    /// Flows that answer other parties'.
    Answering,
    /// The node's own checks, on both sides.
    System,
}

/// The turns of one kind of flow.
struct Permits {
    requests: Semaphore,
    effects: Semaphore,
}

impl Permits {
    fn new(requests: usize, effects: usize) -> Self {
        Self {
            requests: Semaphore::new(requests),
            effects: Semaphore::new(effects),
        }
    }
}

/// Verified transactions that are kept in memory: the inputs of the near future.
const CACHED_TRANSACTIONS: usize = 4_096;

/// Bytes of their states and commands, roughly.
const CACHED_BYTES: usize = 64 * 1024 * 1024;

/// Transactions that are read at a time for a flow that wants many, for they may be large and it may have room for few.
const READ_AT_A_TIME: usize = 16;

/// Transactions in flight that a flow looks after at a time.
const MAX_IN_FLIGHT: u32 = 100;

/// Vault updates that a slow tracker may lag behind before it reads them from the store.
const UPDATES_KEPT: usize = 4_096;

/// The node's services to flows.
pub(crate) struct Host {
    store: Store,
    writer: Writer,
    keys: BTreeMap<PublicKey, SigningKey>,
    identity: PublicKey,
    contracts: Arc<Contracts>,
    effects: BTreeMap<String, Arc<dyn SideEffect>>,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    notary: Option<Notary>,
    own: Permits,
    answering: Permits,
    system: Permits,
    cache: Mutex<Cache>,
    updates: broadcast::Sender<VaultUpdate>,
    /// The last transaction in flight that a flow has asked for.
    looked_after: tokio::sync::Mutex<Option<InFlight>>,
    /// Under which network parameters transactions are made.
    parameters: Mutex<HeardOf>,
}

/// Finds what a transaction refers to.
struct Found {
    states: HashMap<StateRef, TransactionState>,
    attachments: HashMap<AttachmentId, Attachment>,
}

/// Most recently recorded transactions, oldest out.
#[derive(Default)]
struct Cache {
    transactions: HashMap<TxId, SignedTransaction>,
    order: VecDeque<TxId>,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, transaction: &SignedTransaction) {
        let id = transaction.id();
        if self.transactions.insert(id, transaction.clone()).is_none() {
            self.order.push_back(id);
            self.bytes += Self::size(transaction);
        }
        while self.order.len() > CACHED_TRANSACTIONS || self.bytes > CACHED_BYTES {
            let Some(oldest) = self.order.pop_front() else {
                return;
            };
            if let Some(gone) = self.transactions.remove(&oldest) {
                self.bytes -= Self::size(&gone);
            }
        }
    }

    /// Of what can be large, and is the same however many signatures there are.
    fn size(transaction: &SignedTransaction) -> usize {
        let wire = transaction.wire();
        let outputs = wire.outputs().iter().map(|state| state.data.len());
        let commands = wire.commands().iter().map(|command| command.data.len());
        let inputs = size_of_val(wire.inputs());
        outputs.chain(commands).sum::<usize>() + inputs
    }
}

/// Has a key sign. That of a device signs beside the asynchronous threads, for it may take its time.
async fn sign_with<T: Send + 'static>(
    key: &SigningKey,
    sign: impl FnOnce(&SigningKey) -> Result<T, SigningError> + Send + 'static,
) -> Result<T, HostError> {
    let signed = if key.is_remote() {
        let key = key.clone();
        blocking("signing", move || sign(&key))
            .await
            .map_err(|failure| HostError::Transient(failure.to_string()))?
    } else {
        sign(key)
    };
    signed.map_err(|error| match error.is_transient() {
        true => HostError::KeyUnavailable(error.to_string()),
        false => FlowError::NeedsCare(error.to_string()).into(),
    })
}

impl Host {
    /// Services over this store, for the holder of these keys. `identity` is the legal
    /// identity's key, and one of them.
    pub(crate) fn new(
        store: Store,
        writer: Writer,
        keys: Vec<SigningKey>,
        identity: PublicKey,
        applications: &Applications,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        notary: Option<Notary>,
    ) -> Self {
        Self {
            store,
            writer,
            keys: keys
                .into_iter()
                .map(|key| (key.public().clone(), key))
                .collect(),
            identity,
            contracts: Arc::clone(&applications.contracts),
            effects: applications.effects.clone(),
            network,
            notary,
            own: Permits::new(MAX_CONCURRENT, MAX_EFFECTS),
            answering: Permits::new(MAX_CONCURRENT, MAX_EFFECTS),
            system: Permits::new(MAX_OF_SYSTEM, MAX_OF_SYSTEM),
            cache: Mutex::new(Cache::default()),
            updates: broadcast::Sender::new(UPDATES_KEPT),
            looked_after: tokio::sync::Mutex::default(),
            parameters: Mutex::default(),
        }
    }

    /// The same, with a side effect that is the node's own.
    pub(crate) fn with_effect(mut self, name: &str, effect: Arc<dyn SideEffect>) -> Self {
        self.effects.insert(name.to_owned(), effect);
        self
    }

    /// Tells those who follow the vault.
    pub(crate) fn recorded(&self, updates: &[VaultUpdate]) {
        for update in updates {
            // Nobody may be listening.
            let _ = self.updates.send(update.clone());
        }
    }

    /// Vault updates from now on.
    pub(crate) fn updates(&self) -> broadcast::Receiver<VaultUpdate> {
        self.updates.subscribe()
    }

    /// Remembers what has just been recorded: it is spent or sent on soon.
    pub(crate) fn remember(&self, recorded: &[Recording]) {
        // The store may know of signatures that this copy lacks.
        let whole = |recording: &&Recording| {
            recording.finality == Finality::Final
                && recording.transaction.missing_signers().is_empty()
        };
        let recorded = recorded.iter().filter(whole);
        self.keep(recorded.map(|recording| &recording.transaction));
    }

    /// Keeps transactions in memory that are in the store as final.
    fn keep<'a>(&self, transactions: impl Iterator<Item = &'a SignedTransaction>) {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        for transaction in transactions {
            cache.insert(transaction);
        }
    }

    /// Answers operation `sequence` of `flow`, which is of the kind `pool`.
    pub(crate) async fn answer(
        &self,
        flow: FlowId,
        pool: Pool,
        sequence: u32,
        request: HostRequest,
    ) -> Result<Reply, HostError> {
        let pool = match pool {
            Pool::Own => &self.own,
            Pool::Answering => &self.answering,
            Pool::System => &self.system,
        };
        let permits = match &request {
            HostRequest::SideEffect { .. } => &pool.effects,
            _ => &pool.requests,
        };
        let Ok(_permit) = permits.acquire().await else {
            return Err(HostError::Transient("the node is stopping".to_owned()));
        };
        match request {
            HostRequest::Sign { id, by } => self.sign(id, &by).await,
            HostRequest::SignNotarisation { request } => self.sign_notarisation(request).await,
            HostRequest::Notarise { requester, message } => {
                let notary = self.notary.as_ref().ok_or_else(|| {
                    FlowError::internal("this node is not a notary: its node.conf has no notary {}")
                })?;
                match notary.notarise(requester, *message).await {
                    Some(answer) => Ok(Reply::NotaryAnswer(answer)),
                    None => Err(HostError::Transient("the notary is stopping".to_owned())),
                }
            }
            HostRequest::Verify {
                transaction,
                dependencies,
                attachments,
                signatures,
            } => {
                self.verify(&transaction, &dependencies, attachments, &signatures)
                    .await?;
                Ok(Reply::Done)
            }
            HostRequest::Missing { ids } => {
                let known: BTreeSet<TxId> =
                    self.final_transactions(&ids).await?.into_keys().collect();
                let missing = ids.into_iter().filter(|id| !known.contains(id)).collect();
                Ok(Reply::TxIds(missing))
            }
            HostRequest::Transactions { ids, max_bytes } => {
                let found = self.transactions_within(ids, max_bytes).await?;
                Ok(Reply::Transactions(found))
            }
            HostRequest::InFlight { id, before } => self.in_flight(id, before).await,
            HostRequest::NoteConsumed { states } => {
                let unit = UnitOfWork::consumed_elsewhere(states);
                match self.writer.commit(unit).await {
                    Ok(committed) => {
                        self.recorded(&committed.vault_updates);
                        Ok(Reply::Done)
                    }
                    Err(error) => Err(from_commit(&error)),
                }
            }
            HostRequest::States { refs } => self.states(&refs).await,
            HostRequest::Query(query) => {
                let page = self.store.vault_query(&query).await.map_err(from_store)?;
                Ok(Reply::Page(page))
            }
            HostRequest::Lock {
                criteria,
                target,
                max_states,
            } => {
                let request = LockRequest {
                    flow,
                    seq: sequence,
                    criteria,
                    target,
                    max_states,
                };
                match self.writer.lock_states(request).await {
                    Ok(states) => Ok(Reply::States(states)),
                    Err(LockError::Insufficient { available, wanted }) => {
                        Err(FlowError::Insufficient { wanted, available }.into())
                    }
                    Err(LockError::FlowEnded(flow)) => {
                        Err(FlowError::internal(format!("flow {flow} has ended")).into())
                    }
                    Err(LockError::Commit(error)) => Err(from_commit(&error)),
                }
            }
            HostRequest::MissingAttachments { ids } => {
                let missing = self.store.missing_attachments(&ids).await;
                Ok(Reply::Attachments(missing.map_err(from_store)?))
            }
            HostRequest::Attachment { id } => {
                match self.store.attachment(&id).await.map_err(from_store)? {
                    Some(stored) => Ok(Reply::Payload(stored.bytes)),
                    None => Err(FlowError::unknown(format_args!("attachment {id}")).into()),
                }
            }
            HostRequest::StoreAttachment { data } => {
                let attachment =
                    Attachment::new(data).map_err(|e| FlowError::internal(e.to_string()))?;
                let unit = UnitOfWork::attachment(NewAttachment {
                    id: attachment.id(),
                    bytes: attachment.content().into(),
                    uploader: format!("flow {flow}"),
                });
                match self.writer.commit(unit).await {
                    Ok(_) => Ok(Reply::Done),
                    Err(error) => Err(from_commit(&error)),
                }
            }
            HostRequest::SideEffect { name, arguments } => {
                self.perform(flow, sequence, &name, &arguments).await
            }
        }
    }

    fn key(&self, key: &PublicKey) -> Result<&SigningKey, FlowError> {
        self.keys.get(key).ok_or_else(|| {
            FlowError::internal(format!("this node does not hold the private key of {key}"))
        })
    }

    async fn sign(&self, id: TxId, by: &[PublicKey]) -> Result<Reply, HostError> {
        let mut signatures = Vec::with_capacity(by.len());
        for key in by {
            let sign = move |key: &SigningKey| try_sign_transaction(key, &id);
            signatures.push(sign_with(self.key(key)?, sign).await?);
        }
        Ok(Reply::Signatures(signatures))
    }

    async fn sign_notarisation(&self, request: NotarisationRequest) -> Result<Reply, HostError> {
        let sign = move |key: &SigningKey| request.try_sign(key);
        let signature = sign_with(self.key(&self.identity)?, sign).await?;
        Ok(Reply::RequestSignature(signature))
    }

    async fn perform(
        &self,
        flow: FlowId,
        sequence: u32,
        name: &str,
        arguments: &str,
    ) -> Result<Reply, HostError> {
        let effect = self.effects.get(name).ok_or_else(|| {
            FlowError::unknown(format_args!(
                "side effect '{name}' (no installed application has it)"
            ))
        })?;
        let arguments = serde_json::from_str(arguments)
            .map_err(|error| FlowError::internal(format!("arguments of {name}: {error}")))?;
        let result = effect
            .perform(format!("{flow}/{sequence}"), arguments)
            .await?;
        Ok(Reply::Json(result.to_string()))
    }

    /// Final transactions by id, from memory or the store.
    async fn final_transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, SignedTransaction>, HostError> {
        let mut found = BTreeMap::new();
        let mut wanted = Vec::new();
        {
            let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
            for id in ids {
                match cache.transactions.get(id) {
                    Some(transaction) => drop(found.insert(*id, transaction.clone())),
                    None => wanted.push(*id),
                }
            }
        }
        if !wanted.is_empty() {
            let stored = self.store.transactions(&wanted).await.map_err(from_store)?;
            let stored: Vec<SignedTransaction> = stored
                .into_values()
                .filter(|stored| stored.is_final)
                .map(|stored| stored.transaction)
                .collect();
            self.keep(stored.iter());
            found.extend(stored.into_iter().map(|t| (t.id(), t)));
        }
        Ok(found)
    }

    /// Answers [`HostRequest::Transactions`].
    async fn transactions_within(
        &self,
        mut ids: Vec<TxId>,
        max_bytes: usize,
    ) -> Result<Vec<SignedTransaction>, HostError> {
        let mut known = BTreeSet::new();
        ids.retain(|id| known.insert(*id));
        let mut fitting = Vec::new();
        let mut bytes = 0;
        for portion in ids.chunks(READ_AT_A_TIME) {
            let mut found = self.final_transactions(portion).await?;
            for transaction in portion.iter().filter_map(|id| found.remove(id)) {
                bytes += transaction.encode().len();
                if bytes > max_bytes && !fitting.is_empty() {
                    return Ok(fitting);
                }
                fitting.push(transaction);
            }
        }
        Ok(fitting)
    }

    /// Some that have been in flight since before a time; the next ones when this is asked again, so that those whose fate
    /// stays open do not keep the others from being looked after.
    async fn next_in_flight(&self, before: Timestamp) -> Result<Vec<TxId>, HostError> {
        let mut looked_after = self.looked_after.lock().await;
        let read = async |after| {
            let found = self
                .store
                .transactions_in_flight(before, after, MAX_IN_FLIGHT);
            found.await.map_err(from_store)
        };
        let mut found = read(*looked_after).await?;
        if found.is_empty() && looked_after.is_some() {
            found = read(None).await?;
        }
        *looked_after = found.last().copied();
        Ok(found.into_iter().map(|found| found.tx).collect())
    }

    async fn in_flight(&self, id: Option<TxId>, before: Timestamp) -> Result<Reply, HostError> {
        let ids = match id {
            Some(id) => vec![id],
            None => self.next_in_flight(before).await?,
        };
        let mut stored = self.store.transactions(&ids).await.map_err(from_store)?;
        let oldest_first = ids.iter().filter_map(|id| stored.remove(id));
        let in_flight = oldest_first.filter(|stored| !stored.is_final);
        Ok(Reply::Transactions(
            in_flight.map(|stored| stored.transaction).collect(),
        ))
    }

    async fn states(&self, refs: &[StateRef]) -> Result<Reply, HostError> {
        let ids: Vec<TxId> = refs
            .iter()
            .map(|reference| reference.tx)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
        let found = self.final_transactions(&ids).await?;
        let mut states = Vec::with_capacity(refs.len());
        for reference in refs {
            let state = found
                .get(&reference.tx)
                .and_then(|transaction| transaction.wire().output(reference.index))
                .ok_or_else(|| FlowError::unknown(format_args!("state {reference}")))?;
            states.push(state);
        }
        Ok(Reply::States(states))
    }

    /// Verifies signatures, history and contracts: first of the dependencies, each building on
    /// those before it and on the store, then of the transaction.
    async fn verify(
        &self,
        transaction: &SignedTransaction,
        dependencies: &[SignedTransaction],
        attachments: Vec<Attachment>,
        signatures: &SignaturePolicy,
    ) -> Result<(), HostError> {
        if *signatures != SignaturePolicy::All {
            self.compare_parameters(transaction);
            self.check_permitted(transaction).await?;
        }
        let all = || dependencies.iter().chain(std::iter::once(transaction));
        let mut ids = BTreeSet::new();
        let mut named = BTreeSet::new();
        for one in all() {
            let wire = one.wire();
            ids.extend(wire.inputs().iter().chain(wire.references()).map(|r| r.tx));
            named.extend(wire.attachments().iter().copied());
        }
        for dependency in dependencies {
            ids.remove(&dependency.id());
        }
        let ids: Vec<TxId> = ids.into_iter().collect();
        let mut known = self.final_transactions(&ids).await?;
        let mut found = Found {
            states: HashMap::new(),
            attachments: attachments.into_iter().map(|one| (one.id(), one)).collect(),
        };
        for id in named {
            if !found.attachments.contains_key(&id)
                && let Some(stored) = self.store.attachment(&id).await.map_err(from_store)?
                && let Ok(attachment) = Attachment::new(stored.bytes)
            {
                found.attachments.insert(id, attachment);
            }
        }
        for one in all() {
            for reference in one.wire().inputs().iter().chain(one.wire().references()) {
                if let Some(StateAndRef { state, .. }) = known
                    .get(&reference.tx)
                    .and_then(|producer| producer.wire().output(reference.index))
                {
                    found.states.insert(*reference, state);
                }
            }
            let policy = if one.id() == transaction.id() {
                signatures
            } else {
                &SignaturePolicy::All
            };
            self.verify_one(one, &found, policy)
                .map_err(|reason| FlowError::Verification {
                    tx: one.id(),
                    reason,
                })?;
            known.insert(one.id(), one.clone());
            // A long history must not keep this thread from everybody else.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Says once if parties who have signed a transaction follow other network parameters than this node, whose operator may
    /// never have been given the newest ones. Nothing is refused for that; but what is refused next may be so because of it.
    fn compare_parameters(&self, transaction: &SignedTransaction) {
        let Some(named) = transaction.wire().parameters().copied() else {
            return;
        };
        let network = Arc::clone(&self.network.borrow());
        let in_force = network.parameters_hash();
        let proposed = network.proposed_parameters();
        if proposed.is_some_and(|proposed| proposed.hash() == named) {
            // Those the operator has been told of.
            return;
        }
        let heard_of = || {
            let heard_of = self.parameters.lock();
            heard_of.unwrap_or_else(PoisonError::into_inner)
        };
        let known = heard_of().knows(named, in_force);
        // Anybody can name any. Only parties whose signatures hold are listened to.
        if known || transaction.check_signatures_valid().is_err() {
            return;
        }
        let signed = |party: &&Party| transaction.is_signed_by(&party.owning_key);
        let mut makers = network.parties().filter(signed);
        if makers.any(|maker| heard_of().is_news(named, &maker.name)) {
            tracing::warn!(
                transaction = %transaction.id(),
                parameters = %named,
                %in_force,
                "a transaction is made under other network parameters than those in force here: its maker has newer ones, of \
                 which this node knows nothing, or still follows former ones; ask whoever hands out the network's files"
            );
        }
    }

    /// A transaction that is being made keeps to what the network permits. One that has been made before the network changed
    /// its mind must still be brought to its end.
    async fn check_permitted(&self, transaction: &SignedTransaction) -> Result<(), HostError> {
        let verdict = permitted(transaction, self.network.borrow().parameters());
        let Err(reason) = verdict else {
            return Ok(());
        };
        let tx = transaction.id();
        let stored = self.store.transactions(&[tx]).await.map_err(from_store)?;
        match stored.is_empty() {
            true => Err(FlowError::Verification { tx, reason }.into()),
            false => Ok(()),
        }
    }

    fn verify_one(
        &self,
        transaction: &SignedTransaction,
        found: &Found,
        policy: &SignaturePolicy,
    ) -> Result<(), String> {
        // History may be older than the network parameters.
        let known = |party: &Party| self.network.borrow().parameters().is_or_was_notary(party);
        check_notaries(transaction.wire(), known)?;
        // Where it is not needed as the notary, nobody will ask it any more: what it signs as a party must be there.
        let wire = transaction.wire();
        let notary = || {
            wire.notary()
                .filter(|_| wire.needs_notary())
                .map(|notary| notary.owning_key.clone())
        };
        let exempt: Vec<PublicKey> = match policy {
            SignaturePolicy::All => Vec::new(),
            SignaturePolicy::AllButNotary => notary().into_iter().collect(),
            SignaturePolicy::AllBut(keys) => keys.iter().cloned().chain(notary()).collect(),
        };
        transaction
            .verify_signatures_except(&exempt)
            .map_err(|error| chain(&error))?;
        let ledger = LedgerTransaction::resolve(
            Arc::clone(transaction.wire()),
            |reference| found.states.get(reference).cloned(),
            |id| found.attachments.get(id).cloned(),
        )
        .map_err(|error| chain(&error))?;
        // The content is a stranger's and the code an application's: what it cannot digest is not
        // valid.
        let verified = catch_unwind(AssertUnwindSafe(|| ledger.verify(&self.contracts)));
        match verified {
            Ok(verdict) => verdict.map_err(|error| chain(&error)),
            Err(panic) => Err(format!(
                "a contract panicked: {}",
                panic_text(panic.as_ref())
            )),
        }
    }
}

/// What the network asks of transactions that are made now.
fn permitted(
    transaction: &SignedTransaction,
    parameters: &NetworkParameters,
) -> Result<(), String> {
    let (size, max) = (transaction.encode().len(), parameters.max_transaction_size);
    if size as u64 > max {
        return Err(format!(
            "it has {size} bytes, but the network parameters permit {max} (maxTransactionSize); make several smaller ones, or \
             let the network agree on larger ones"
        ));
    }
    check_notaries(transaction.wire(), |party| parameters.is_notary(party))
}

/// That `known` holds for everybody whom a transaction names as a notary, of itself or of what it produces. Whoever is
/// believed to be one can have a state spent as often as he likes.
fn check_notaries(
    transaction: &WireTransaction,
    known: impl Fn(&Party) -> bool,
) -> Result<(), String> {
    let outputs = transaction.outputs().iter().map(|state| &state.notary);
    let mut named = transaction.notary().into_iter().chain(outputs);
    match named.find(|party| !known(party)) {
        Some(stranger) => Err(format!(
            "it names {stranger} (key {}), who is no notary of the network by this node's network parameters; use one that they \
             name, or give this node the latest ones",
            stranger.owning_key.to_string_short()
        )),
        None => Ok(()),
    }
}

/// The store may be back when the request is repeated.
fn from_store(error: quorate_storage::Error) -> HostError {
    HostError::Transient(chain(&error))
}

pub(crate) fn from_commit(error: &CommitError) -> HostError {
    match error {
        CommitError::Refused(_) => HostError::Failed(FlowError::internal(chain(error))),
        _ => HostError::Transient(chain(error)),
    }
}
