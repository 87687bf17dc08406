//! Handles the requests that flows make to their node: signing, verification, backchain lookups and
//! vault queries.
//!
//! A request is repeated if a crash loses the journal entry of its result. Every request therefore
//! either changes nothing or is deduplicated by flow id and operation number.

mod accounts;
mod ancestors;
mod key_successions;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_flow::standard::{CONTRACT_UPGRADE, KEY_SUCCESSIONS};
use quorate_flow::{
    AttachmentDigest, AttachmentHandle, ContentId, Finality, FlowError, FlowId, HTTP_EFFECT_SUFFIX,
    HostError, HostRequest, LockQuery, Recording, Reply, Selection, SelectionRequest, SideEffect,
    SignaturePolicy, StatesToRecord, pieces,
};
use quorate_identity::{FreshKeys, HmacKey, Party, PublicKey, SigningError, SigningKey, X500Name};
use quorate_ledger::fresh_key::KeyLink;
use quorate_ledger::limits::MAX_LOAD_BYTES;
use quorate_ledger::network::FormerNotary;
use quorate_ledger::vault::{Criteria, PageRequest, StateStatus, VaultQuery};
use quorate_ledger::verifier::{self, ContractRun, Request, Source, StoredStatus, Verdict};
use quorate_ledger::{
    Attachment, AttachmentId, Contract, ContractRef, NotarisationRequest, SignedTransaction,
    StateRef, Timestamp, TxId, try_sign_transaction,
};
use quorate_node_network::agreement::SeenParameters;
use quorate_node_network::key_succession_query::KeySuccessionFetcher;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::PeerClient;
use quorate_notary::NotaryHandle as Notary;
use quorate_runtime::tasks::{blocking, error_chain, lock};
use quorate_storage::{
    CommitError, InFlightTransaction, LockError, LockRequest, SelectionError, Selector, Store,
    UnitOfWork, Writer,
};
use tokio::sync::{SemaphorePermit, watch};

use self::accounts::Accounts;
use self::key_successions::FetchKeySuccessions;
use self::transactions::FinalTransactions;
use super::contracts::Contracts;
use super::deposits::{Cause, DepositError, Depositor};
use super::forgeries::Forgeries;
use super::load_budget::LoadBudget;
use super::open_notaries::OpenNotaries;
use super::permits::CategoryPermits;

/// The maximum number of flow requests, such as signing, handled at once for one [`FlowCategory`].
const MAX_CONCURRENT_REQUESTS: usize = 128;

/// The maximum number of side effects performed concurrently for one [`FlowCategory`]. Side effects
/// have a separate limit, so that flows can still sign and verify while an application's side
/// effects hang.
const MAX_CONCURRENT_EFFECTS: usize = 32;

/// The maximum number of concurrent requests from system flows (health checks, finality recovery).
const MAX_SYSTEM_REQUESTS: usize = 8;

/// A category of flows with its own concurrency limits.
///
/// The limits isolate the categories. A node flooded by peers still serves its clients, a node busy
/// with clients still responds to peers, and the node's own health checks always run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlowCategory {
    /// Flows started by this node's clients or services.
    Initiator,
    /// Flows that respond to other parties' flows.
    Responder,
    /// The node's own health check flows, both initiators and responders.
    System,
}

/// The maximum number of unfinalised transactions that a recovery flow receives per request.
const IN_FLIGHT_PAGE_SIZE: u32 = 100;

/// The services that the node provides to flows.
pub struct FlowHost {
    store: Store,
    writer: Writer,
    keys: BTreeMap<PublicKey, SigningKey>,
    identity: PublicKey,
    contracts: std::sync::Mutex<Arc<Contracts>>,
    effects: BTreeMap<String, Arc<dyn SideEffect>>,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    notary: Option<Notary>,
    depositor: Option<Depositor>,
    open_notaries: Option<OpenNotaries>,
    refuses_states: bool,
    forgeries: Arc<Forgeries>,
    initiator_permits: CategoryPermits,
    responder_permits: CategoryPermits,
    system_permits: CategoryPermits,
    transactions: FinalTransactions,
    accounts: Accounts,
    fresh_keys: Option<FreshKeys>,
    key_successions: Option<KeySuccessionFetcher>,
    pub(crate) load_budget: LoadBudget,
    selector: Selector,
    /// The last in-flight (unfinalised) transaction returned to the recovery flow. The next page of
    /// such transactions starts after it.
    in_flight_cursor: tokio::sync::Mutex<Option<InFlightTransaction>>,
    /// The network parameter hashes seen in transactions, so that a mismatch is logged only once.
    parameters: Mutex<SeenParameters>,
}

/// Signs with `key`. An HSM key signs on a blocking thread, because the HSM may be slow.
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
        false => FlowError::NeedsOperator(error.to_string()).into(),
    })
}

impl FlowHost {
    /// Creates the services for a node that holds `keys`. `identity` is the owning key of the
    /// node's legal identity. Its signing key must be among `keys`.
    pub fn new(
        store: Store,
        writer: Writer,
        keys: Vec<SigningKey>,
        identity: PublicKey,
        contracts: Contracts,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        notary: Option<Notary>,
    ) -> Self {
        let permits = || CategoryPermits::new(MAX_CONCURRENT_REQUESTS, MAX_CONCURRENT_EFFECTS);
        let keys = keys.into_iter();
        Self {
            selector: Selector::new(store.clone(), writer.clone(), Duration::ZERO),
            forgeries: Arc::new(Forgeries::new(store.clone(), network.clone(), None)),
            transactions: FinalTransactions::new(store.clone()),
            accounts: Accounts::new(store.clone()),
            fresh_keys: None,
            key_successions: None,
            store,
            writer,
            keys: keys.map(|key| (key.public().clone(), key)).collect(),
            identity,
            effects: BTreeMap::new(),
            contracts: Arc::new(contracts).into(),
            network,
            notary,
            depositor: None,
            open_notaries: None,
            refuses_states: false,
            initiator_permits: permits(),
            responder_permits: permits(),
            system_permits: CategoryPermits::new(MAX_SYSTEM_REQUESTS, MAX_SYSTEM_REQUESTS),
            load_budget: LoadBudget::new(),
            in_flight_cursor: tokio::sync::Mutex::default(),
            parameters: Mutex::default(),
        }
    }

    /// Registers the handler of a side effect that the node, not an application, offers to flows.
    pub fn with_effect(mut self, name: &str, effect: Arc<dyn SideEffect>) -> Self {
        self.effects.insert(name.to_owned(), effect);
        self
    }

    /// Replaces the contracts. Only built-in applications have side effects, and those do not change.
    pub fn set_applications(&self, applications: &super::applications::Applications) {
        let replacement = Arc::new(self.contracts().with_applications(applications));
        *quorate_runtime::tasks::lock(&self.contracts) = replacement;
    }

    fn contracts(&self) -> Arc<Contracts> {
        Arc::clone(&quorate_runtime::tasks::lock(&self.contracts))
    }

    /// Registers the side effects of the installed applications.
    pub fn with_app_effects(mut self, effects: &BTreeMap<String, Arc<dyn SideEffect>>) -> Self {
        self.effects.extend(effects.clone());
        self
    }

    /// Makes the host refuse new states under a notary whose workers are closed.
    pub fn refusing_closed_notaries(mut self, peers: PeerClient) -> Self {
        self.open_notaries = Some(OpenNotaries::new(peers));
        self
    }

    /// Sets the depositor of the flows' transactions. A notary's own nodes have none.
    pub fn with_depositor(mut self, depositor: Option<Depositor>) -> Self {
        self.depositor = depositor;
        self
    }

    /// Sets the secret from which the IDs of the node's new accounts are derived.
    pub fn with_account_secret(mut self, secret: HmacKey) -> Self {
        self.accounts.secret = Some(secret);
        self
    }

    /// Sets the secrets of the node's fresh keys.
    pub fn with_fresh_keys(mut self, keys: FreshKeys) -> Self {
        self.fresh_keys = Some(keys);
        self
    }

    /// Lets the node fetch the key successions that a peer or a notary knows before it does.
    pub fn fetching_key_successions(mut self, fetcher: KeySuccessionFetcher) -> Self {
        self.key_successions = Some(fetcher.clone());
        self.with_effect(KEY_SUCCESSIONS, Arc::new(FetchKeySuccessions(fetcher)))
    }

    /// Sets whether the node refuses new vault states, because it cannot deposit them.
    pub fn refusing_states(mut self, refuses_states: bool) -> Self {
        self.refuses_states = refuses_states;
        self
    }

    /// Shares the instance's audit, which outlives this host.
    pub fn with_forgeries(mut self, forgeries: Arc<Forgeries>) -> Self {
        self.forgeries = forgeries;
        self
    }

    pub(crate) fn forgeries(&self) -> Arc<Forgeries> {
        Arc::clone(&self.forgeries)
    }

    /// Lets coin selection wait up to `timeout` for soft-locked states. The default is not to wait.
    pub fn with_soft_lock_timeout(mut self, timeout: Duration) -> Self {
        self.selector = Selector::new(self.store.clone(), self.writer.clone(), timeout);
        self
    }

    /// Returns the number of flows that are waiting to select states.
    pub(crate) fn waiting_selections(&self) -> usize {
        self.selector.waiting()
    }

    /// Caches transactions that were just recorded, because they are likely to be spent or sent to
    /// peers soon.
    pub(crate) fn cache_recorded(&self, recorded: &[Recording]) {
        // Skip partly signed copies, because the database may hold signatures that they lack.
        let is_complete = |recording: &&Recording| {
            recording.finality == Finality::Final
                && recording.transaction.missing_signers().is_empty()
        };
        let recorded = recorded.iter().filter(is_complete);
        self.transactions.cache(recorded.map(|it| (&it.transaction, it.is_hidden)));
    }

    /// Handles a step that the store has rejected, because it relies on archived history. Returns whether
    /// a repetition would behave differently, because a lookup or the cache was outdated.
    pub(crate) async fn forget_archived(
        &self,
        found: &quorate_flow::Found,
        recorded: &[Recording],
    ) -> bool {
        let mut used = found.clone();
        for Recording { transaction, .. } in recorded {
            used.transactions.extend(quorate_flow::standard::dependencies_of(transaction));
            used.attachments.extend(transaction.wire().attachments());
        }
        // If this read fails, the repeated step is rejected again.
        let Ok(pruned) = self.store.pruned_among(&used).await else { return true };
        // If nothing is pruned any more, an import or another flow has stored it again.
        self.transactions.forget(&pruned.transactions)
            || !pruned.transactions.is_disjoint(&found.transactions)
            || !pruned.attachments.is_disjoint(&found.attachments)
            || pruned.is_empty()
    }

    /// Returns whether a request may wait for other flows, a peer, an audit or a long read. A node that is
    /// stopping abandons it.
    pub(crate) fn may_wait(request: &HostRequest) -> bool {
        matches!(
            request,
            HostRequest::Select(_)
                | HostRequest::Deposit { .. }
                | HostRequest::Verify { .. }
                | HostRequest::DigestDraft { .. }
        )
    }

    /// Fails unless all `notaries` are open. The flow will deposit with `deposit_notary`.
    async fn check_open(
        &self,
        notaries: &[X500Name],
        deposit_notary: Option<&X500Name>,
    ) -> Result<(), DepositError> {
        let Some(open_notaries) = &self.open_notaries else {
            return Ok(());
        };
        let network = Arc::clone(&self.network.borrow());
        for notary in notaries {
            let result = open_notaries.check(notary, &network).await;
            if let (Err(_), Some(depositor)) = (&result, &self.depositor) {
                depositor.probe(deposit_notary).await;
            }
            result?;
        }
        Ok(())
    }

    /// Serves a request from `flow`, such as signing or a vault query, within the concurrency
    /// limits of `category`. `sequence` is the request's position among the flow's operations.
    pub(crate) async fn handle_request(
        &self,
        flow: FlowId,
        category: FlowCategory,
        sequence: u32,
        request: HostRequest,
    ) -> Result<Reply, HostError> {
        // Fetch before taking a permit, so that a slow peer cannot hold all of them.
        let received = received(&request);
        let known = self.network.borrow().key_successions().count();
        if let Some((sender, _)) = received.iter().find(|it| it.1.wire().key_successions() > known)
            && let Some(fetcher) = &self.key_successions
        {
            Box::pin(fetcher.fetch(sender)).await;
        }
        for (sender, transaction) in received {
            self.contracts().fetch_missing(transaction, sender).await?;
        }
        let is_for_peer = category == FlowCategory::Responder;
        let category = match category {
            FlowCategory::Initiator => &self.initiator_permits,
            FlowCategory::Responder => &self.responder_permits,
            FlowCategory::System => &self.system_permits,
        };
        let runs_modules = self.contracts().may_run_modules();
        let _permits = category.acquire(&request, runs_modules).await;
        match request {
            HostRequest::Sign { id, by } => self.sign(id, &by).await,
            HostRequest::SignNotarisation { request } => self.sign_notarisation(request).await,
            HostRequest::Notarise { requester, message, invalid } => {
                let notary = self.notary.as_ref().ok_or_else(|| {
                    FlowError::internal(
                        "this node is not a notary: its node.conf has no notary {} section",
                    )
                })?;
                let response = match invalid {
                    None => notary.notarise(requester, *message).await,
                    Some(reason) => notary.refuse(requester, *message, reason).await,
                };
                match response {
                    Some(response) => Ok(Reply::NotaryResponse(response)),
                    None => Err(HostError::Transient("the notary is stopping".to_owned())),
                }
            }
            HostRequest::ChargeMember { member, bytes } => {
                let refusal = self.notary.as_ref().and_then(|it| it.charge_bytes(&member, bytes));
                Ok(refusal.map_or(Reply::Done, Reply::NotaryResponse))
            }
            HostRequest::Verify {
                transaction,
                dependencies,
                attachments,
                recorded,
                signatures,
                sender,
            } => {
                let request = Request {
                    transaction: &transaction,
                    signatures: &signatures,
                    source: Source::of_flow(sender.as_ref()),
                    dependencies: &dependencies,
                    verified: &recorded,
                };
                self.verify(request, &attachments).await?;
                // `finalise` commits an issuance after this check, and before its deposit.
                if self.refuses_states
                    && sender.is_none()
                    && signatures == SignaturePolicy::AllButNotary
                    && !transaction.wire().needs_notary()
                {
                    self.refuse_new_states(&transaction, StatesToRecord::OnlyRelevant)?;
                }
                Ok(Reply::Done)
            }
            HostRequest::MissingTransactions { ids, inquirer } => {
                Ok(Reply::TxIds(self.missing(ids, inquirer).await?))
            }
            HostRequest::Unshown { peer, offered, ids } => {
                Ok(Reply::TxIds(self.unshown(peer, offered, ids).await?))
            }
            HostRequest::Transactions { ids, max_bytes } => {
                let found = self.transactions_within(ids, max_bytes).await?;
                Ok(Reply::Transactions(found))
            }
            HostRequest::StaleSigners(ids) => {
                let network = Arc::clone(&self.network.borrow());
                let find = |found: &BTreeMap<TxId, SignedTransaction>| {
                    let parents = found.values().map(|parent| parent.wire().as_ref());
                    Ok(Reply::Parties(network.key_successions().all_stale_signers(parents)))
                };
                self.read_producers(&ids, find).await
            }
            HostRequest::Ancestors(query) => Ok(Reply::Transactions(self.ancestors(query).await?)),
            HostRequest::Deposit {
                notary,
                peer,
                deposits,
                attachments,
                must_be_open,
                may_detach,
                ..
            } => {
                if self.refuses_states {
                    for it in &deposits {
                        self.refuse_new_states(&it.transaction, it.states)?;
                    }
                }
                // A peer also chooses the backchain that an initiator receives.
                let is_for_peer =
                    is_for_peer || deposits.iter().any(|it| it.states == StatesToRecord::None);
                let cause = if is_for_peer { Cause::Peer(peer.as_ref()) } else { Cause::Own };
                let notary = notary.as_ref();
                if may_detach
                    && !is_for_peer
                    && let (Some(depositor), [deposit]) = (&self.depositor, &deposits[..])
                    && depositor.detach(notary, deposit)
                {
                    return Ok(Reply::Pending);
                }
                let mut result = match &self.depositor {
                    Some(depositor) => {
                        depositor.deposit(notary, deposits, &attachments, cause).await
                    }
                    None => Ok(()),
                };
                if result.is_ok() && !must_be_open.is_empty() {
                    result = Box::pin(self.check_open(&must_be_open, notary)).await;
                }
                match result {
                    Ok(()) => Ok(Reply::Done),
                    Err(DepositError::Unavailable(reason)) => Ok(Reply::Unavailable(reason)),
                    Err(error) => Err(FlowError::failed(error.to_string()).into()),
                }
            }
            HostRequest::Staged { transfer, keys } => {
                let entries = self.store.staged(transfer, keys).await;
                Ok(Reply::Staged(entries.map_err(store_error)?))
            }
            HostRequest::StagingUsage { peer, transfer } => {
                let usage = self.store.staging_usage(&peer, transfer).await;
                Ok(Reply::StagingUsage(usage.map_err(store_error)?))
            }
            HostRequest::InFlight { id, before } => self.in_flight(id, before).await,
            HostRequest::MarkConsumed { states } => {
                let unit = UnitOfWork::consumed_elsewhere(states);
                self.writer.commit(unit).await.map_err(commit_error)?;
                Ok(Reply::Done)
            }
            HostRequest::States { refs } => self.states(&refs).await,
            HostRequest::Account(lookup) => {
                Ok(Reply::Account(self.accounts.find(lookup).await.map_err(store_error)?))
            }
            HostRequest::DeriveAccount(name) => {
                Ok(Reply::Account(Some(self.accounts.derive(&self.identity, name)?)))
            }
            HostRequest::FreshKey { owner, entropy } => {
                let key = self.fresh_keys.as_ref().and_then(|it| it.create(&owner, &entropy));
                let refusal = || FlowError::internal(format!("{owner} cannot have fresh keys"));
                Ok(Reply::Keys(vec![Some(key.ok_or_else(refusal)?)]))
            }
            HostRequest::FreshKeyOwners(keys) => {
                Ok(Reply::Keys(keys.iter().map(|key| self.fresh_owner(key)).collect()))
            }
            HostRequest::KeyLink(key) => {
                let page = self.store.vault_query(&KeyLink::query(&key)).await;
                let links = page.map_err(store_error)?.states.into_iter();
                Ok(Reply::States(links.map(|it| it.state).collect()))
            }
            HostRequest::Query(query) => {
                let page = self.store.vault_query(&query).await.map_err(query_error)?;
                Ok(Reply::Page(page))
            }
            HostRequest::Aggregate(query) => {
                let groups = self.store.vault_aggregate(&query).await;
                Ok(Reply::Groups(groups.map_err(query_error)?))
            }
            HostRequest::Lock(query) => {
                let request = lock_request(flow, sequence, query);
                let states = self.selector.lock_states(request).await;
                Ok(Reply::States(states.map_err(selection_error)?))
            }
            HostRequest::Select(request) => self.select(flow, sequence, request).await,
            HostRequest::AvoidStates { refs } => {
                self.selector.avoid(refs);
                Ok(Reply::Done)
            }
            HostRequest::MissingAttachments { ids } => {
                let missing = self.store.missing_attachments(&ids).await;
                Ok(Reply::Attachments(missing.map_err(store_error)?))
            }
            HostRequest::Attachment { id } => {
                match self.store.attachment(&id).await.map_err(store_error)? {
                    Some(stored) => Ok(Reply::Attachment(stored.handle)),
                    None => Err(FlowError::unknown(format_args!("attachment {id}")).into()),
                }
            }
            HostRequest::ReadAttachment { content, range } => {
                let bytes = self.store.read_attachment(content, range).await;
                Ok(Reply::Payload(bytes.map_err(store_error)?))
            }
            HostRequest::DigestDraft { content, size } => {
                Ok(Reply::Attachment(Box::pin(self.digest(content, size)).await?))
            }
            HostRequest::StoreAttachment { data } => {
                // A duplicate would be written as a draft, only to be deleted.
                let id = AttachmentId::of(&data);
                if self.store.attachment(&id).await.map_err(store_error)?.is_none() {
                    let unit = UnitOfWork::attachment(&data, format!("flow {flow}"));
                    self.writer.commit(unit).await.map_err(commit_error)?;
                }
                Ok(Reply::Done)
            }
            HostRequest::SideEffect { name, arguments } => {
                self.perform_side_effect(flow, sequence, &name, &arguments).await
            }
        }
    }

    /// Excludes the states of retired contracts, which would make the flow's transaction invalid.
    fn without_retired(&self, mut request: SelectionRequest) -> SelectionRequest {
        let retired = self.contracts().retired_codes();
        if !retired.is_empty() {
            let usable = Criteria::Not(Box::new(Criteria::ContractCodes(retired)));
            let alternatives = request.alternatives.into_iter();
            request.alternatives = alternatives.map(|it| it.and(usable.clone())).collect();
        }
        request
    }

    async fn select(
        &self,
        flow: FlowId,
        sequence: u32,
        request: SelectionRequest,
    ) -> Result<Reply, HostError> {
        let usable = self.without_retired(request.clone());
        let selection = self.selector.select(flow, sequence, &usable).await;
        let mut selection = selection.map_err(selection_error)?;
        if let Selection::Insufficient(shortages) = &mut selection
            && usable != request
        {
            let retired = Criteria::ContractCodes(self.contracts().retired_codes());
            for (shortage, criteria) in shortages.iter_mut().zip(request.alternatives) {
                let mut query =
                    VaultQuery::new(criteria.and(Criteria::unconsumed()).and(retired.clone()));
                query.page = PageRequest::first(1);
                let page = self.store.vault_query(&query).await.map_err(query_error)?;
                shortage.has_retired = !page.states.is_empty();
            }
        }
        Ok(Reply::Selection(selection))
    }

    /// Fails if the vault would keep an output.
    fn refuse_new_states(
        &self,
        transaction: &SignedTransaction,
        states: StatesToRecord,
    ) -> Result<(), HostError> {
        let wire = transaction.wire();
        let keeps_outputs = wire.outputs().iter().any(|output| match states {
            StatesToRecord::None => false,
            StatesToRecord::OnlyRelevant => {
                let mut keys = output.participants.iter();
                keys.any(|key| {
                    self.keys.contains_key(key.host()) || self.fresh_owner(key).is_some()
                })
            }
            StatesToRecord::AllVisible => true,
        });
        if !keeps_outputs {
            return Ok(());
        }
        let id = transaction.id();
        let reason = format!(
            "transaction {id} is refused: a notary's node takes no states, because it makes no \
             deposits and a restore would lose them; use a separate node as the party"
        );
        Err(FlowError::failed(reason).into())
    }

    fn fresh_owner(&self, key: &PublicKey) -> Option<PublicKey> {
        self.fresh_keys.as_ref()?.owner_of(key)
    }

    fn key(&self, key: &PublicKey) -> Result<SigningKey, FlowError> {
        let successions = self.network.borrow().key_successions().clone();
        if let Some(succession) = successions.replacement_of(key, successions.count()) {
            let successor = self.keys.get(&succession.signing_key).ok_or_else(|| {
                FlowError::internal(format!(
                    "key succession {} has replaced {key}, and this node does not hold the new key",
                    succession.number
                ))
            })?;
            return Ok(successor.for_replaced(key.clone()));
        }
        if let Some(fresh) = self.fresh_keys.as_ref().and_then(|it| it.signing_key(key)) {
            return Ok(fresh);
        }
        let host = self.keys.get(key.host()).ok_or_else(|| {
            FlowError::internal(format!("this node does not hold the private key of {key}"))
        })?;
        Ok(key.account().map_or_else(|| host.clone(), |id| host.for_account(id)))
    }

    async fn sign(&self, id: TxId, by: &[PublicKey]) -> Result<Reply, HostError> {
        let mut signatures = Vec::with_capacity(by.len());
        for key in by {
            let sign = move |key: &SigningKey| try_sign_transaction(key, &id);
            signatures.push(sign_with(&self.key(key)?, sign).await?);
        }
        Ok(Reply::Signatures(signatures))
    }

    async fn sign_notarisation(&self, request: NotarisationRequest) -> Result<Reply, HostError> {
        let sign = move |key: &SigningKey| request.try_sign(key);
        let signature = sign_with(&self.key(&self.identity)?, sign).await?;
        Ok(Reply::RequestSignature(signature))
    }

    async fn perform_side_effect(
        &self,
        flow: FlowId,
        sequence: u32,
        name: &str,
        arguments: &str,
    ) -> Result<Reply, HostError> {
        let upgrade = (name == CONTRACT_UPGRADE).then(|| self.contracts().upgrade_effect());
        let effect = upgrade.as_ref().or(self.effects.get(name)).ok_or_else(|| {
            FlowError::unknown(match name.strip_suffix(HTTP_EFFECT_SUFFIX) {
                Some(name) => format!("HTTP endpoint '{name}' (set httpEndpoints.{name}.url)"),
                None => format!("side effect '{name}' (no installed application provides it)"),
            })
        })?;
        let arguments = serde_json::from_str(arguments).map_err(|error| {
            FlowError::internal(format!("invalid arguments for the side effect {name}: {error}"))
        })?;
        let result = effect.perform(format!("{flow}/{sequence}"), arguments).await?;
        Ok(Reply::Json(result.to_string()))
    }

    /// Converts a flow's next request into a soft lock that can join the commit of the flow's
    /// current step, which saves a commit. If the result is `None` or the lock is not granted,
    /// [`Self::handle_request`] serves the request after that commit.
    pub(crate) fn first_lock_attempt(
        &self,
        flow: FlowId,
        sequence: u32,
        request: HostRequest,
    ) -> Option<LockRequest> {
        match request {
            HostRequest::Lock(query) => {
                let request = lock_request(flow, sequence, query);
                Some(self.selector.without_avoided(request))
            }
            HostRequest::Select(request) => {
                self.selector.first_attempt(flow, sequence, &self.without_retired(request))
            }
            _ => None,
        }
    }

    /// Handles [`HostRequest::Transactions`]. Returns the requested transactions in order, up to
    /// `max_bytes` in total. The first one is returned even if it exceeds the limit.
    async fn transactions_within(
        &self,
        ids: Vec<TxId>,
        max_bytes: usize,
    ) -> Result<Vec<SignedTransaction>, HostError> {
        let mut sizes = self.transactions.sizes(&ids).await.map_err(store_error)?;
        let mut selected = Vec::new();
        let mut bytes = 0;
        for id in ids {
            let Some(size) = sizes.remove(&id) else {
                continue;
            };
            if bytes + size > max_bytes as u64 && !selected.is_empty() {
                break;
            }
            bytes += size;
            selected.push(id);
        }
        let _reserved = self.load_budget.reserve(bytes).await;
        let mut found = self.transactions.load(&selected).await.map_err(store_error)?;
        Ok(selected.iter().filter_map(|id| found.remove(id)).collect())
    }

    /// Returns the next page of transactions that have been in flight (not finalised) since before
    /// `before`.
    ///
    /// Successive calls cycle through all pages, so that transactions that stay unresolved do not
    /// starve the others.
    async fn next_in_flight(&self, before: Timestamp) -> Result<Vec<TxId>, HostError> {
        let mut in_flight_cursor = self.in_flight_cursor.lock().await;
        let read = async |after| {
            let found = self.store.transactions_in_flight(before, after, IN_FLIGHT_PAGE_SIZE);
            found.await.map_err(store_error)
        };
        let mut found = read(*in_flight_cursor).await?;
        if found.is_empty() && in_flight_cursor.is_some() {
            found = read(None).await?;
        }
        *in_flight_cursor = found.last().copied();
        Ok(found.into_iter().map(|found| found.tx).collect())
    }

    async fn in_flight(&self, id: Option<TxId>, before: Timestamp) -> Result<Reply, HostError> {
        let ids = match id {
            Some(id) => vec![id],
            None => self.next_in_flight(before).await?,
        };
        // A peer can leave large transactions in flight, so the page also ends at a size limit.
        let mut in_flight = Vec::new();
        let mut bytes = 0;
        for tx in ids {
            let mut stored = self.store.transactions(&[tx]).await.map_err(store_error)?;
            let Some(stored) = stored.remove(&tx).filter(|stored| !stored.is_final) else {
                continue;
            };
            bytes += stored.transaction.encoded_len() as u64;
            in_flight.push(stored.transaction);
            if bytes >= MAX_LOAD_BYTES {
                let since = stored.recorded_at;
                *self.in_flight_cursor.lock().await = Some(InFlightTransaction { since, tx });
                break;
            }
        }
        Ok(Reply::Transactions(in_flight))
    }

    async fn states(&self, refs: &[StateRef]) -> Result<Reply, HostError> {
        let ids: BTreeSet<TxId> = refs.iter().map(|reference| reference.tx).collect();
        let read = |found: &BTreeMap<TxId, SignedTransaction>| {
            let mut states = Vec::with_capacity(refs.len());
            for reference in refs {
                let state = found
                    .get(&reference.tx)
                    .and_then(|transaction| transaction.wire().output(reference.index))
                    .ok_or_else(|| FlowError::unknown(format_args!("state {reference}")))?;
                states.push(state);
            }
            Ok(Reply::States(states))
        };
        self.read_producers(&Vec::from_iter(ids), read).await
    }

    /// Loads the transactions that have produced some states, within the memory budget.
    async fn read_producers(
        &self,
        ids: &[TxId],
        read: impl FnOnce(&BTreeMap<TxId, SignedTransaction>) -> Result<Reply, HostError>,
    ) -> Result<Reply, HostError> {
        let bytes = self.transactions.sizes(ids).await.map_err(store_error)?.values().sum();
        if bytes > MAX_LOAD_BYTES {
            return Err(FlowError::internal(format!(
                "cannot load states from transactions of {bytes} bytes at once: the limit is \
                 {MAX_LOAD_BYTES} bytes; request fewer states"
            ))
            .into());
        }
        let _reserved = self.load_budget.reserve(bytes).await;
        read(&self.transactions.load(ids).await.map_err(store_error)?)
    }

    async fn digest(&self, content: ContentId, size: u64) -> Result<AttachmentHandle, HostError> {
        let mut digest = AttachmentDigest::default();
        for range in pieces(size) {
            digest.update(&self.store.read_attachment(content, range).await.map_err(store_error)?);
        }
        Ok(digest.handle(content))
    }

    async fn verify(
        &self,
        request: Request<'_>,
        drafts: &[AttachmentHandle],
    ) -> Result<(), HostError> {
        if *request.signatures != SignaturePolicy::All {
            self.warn_on_parameter_mismatch(request.transaction);
        }
        let network = Arc::clone(&self.network.borrow());
        let verified = verifier::verify(
            request,
            self.contracts().rules(&network),
            &VerifierHost(self, drafts),
        )
        .await;
        if verified.is_err() && request.source == Source::Local {
            // The next payment must not select a forged coin that is not marked yet.
            for input in request.transaction.wire().inputs() {
                if matches!(self.forgeries.contains(input.tx).await, Ok(true)) {
                    self.selector.avoid(vec![*input]);
                }
            }
        }
        verified
    }

    /// Logs one warning if a transaction's signers use different network parameters than this node.
    /// The operator may never have received the latest parameters.
    ///
    /// The mismatch does not cause a rejection by itself, but it may explain a rejection that
    /// follows.
    fn warn_on_parameter_mismatch(&self, transaction: &SignedTransaction) {
        let Some(parameters_hash) = transaction.wire().parameters().copied() else {
            return;
        };
        let network = Arc::clone(&self.network.borrow());
        let current = network.parameters_hash();
        let proposed = network.proposed_parameters();
        if proposed.is_some_and(|proposed| proposed.hash() == parameters_hash) {
            // The operator has already been notified of this proposal.
            return;
        }
        let seen = || lock(&self.parameters);
        let known = seen().is_known(parameters_hash, current);
        // Anyone can put any hash in a transaction, so require a known party's valid signature.
        if known || transaction.check_signatures_valid().is_err() {
            return;
        }
        let signed = |party: &&Party| transaction.is_signed_by(&party.owning_key);
        let mut signers = network.parties().filter(signed);
        if signers.any(|signer| seen().record_if_new(parameters_hash, &signer.name)) {
            tracing::warn!(
                transaction = %transaction.id(),
                parameters = %parameters_hash,
                %current,
                "a transaction uses different network parameters than this node: its signer \
                 has either newer parameters that this node lacks, or outdated ones; contact \
                 the operator who distributes the network's files"
            );
        }
    }
}

/// The I/O with which the verifier serves a flow, which holds these drafts.
struct VerifierHost<'a>(&'a FlowHost, &'a [AttachmentHandle]);

impl<'a> verifier::Host for VerifierHost<'a> {
    type Error = HostError;
    type Reservation = Option<SemaphorePermit<'a>>;

    async fn transaction_sizes(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, u64>, HostError> {
        self.0.transactions.sizes(ids).await.map_err(store_error)
    }

    async fn attachment_sizes(
        &self,
        ids: &[AttachmentId],
    ) -> Result<BTreeMap<AttachmentId, u64>, HostError> {
        let mut sizes = self.0.store.attachment_sizes(ids).await.map_err(store_error)?;
        sizes.extend(self.1.iter().map(|draft| (draft.id, draft.size)));
        Ok(sizes)
    }

    async fn reserve(&self, bytes: u64) -> Self::Reservation {
        self.0.load_budget.reserve(bytes).await
    }

    async fn transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, SignedTransaction>, HostError> {
        self.0.transactions.load(ids).await.map_err(store_error)
    }

    async fn attachment(&self, id: AttachmentId) -> Result<Option<Attachment>, HostError> {
        let store = &self.0.store;
        let handle = match self.1.iter().find(|draft| draft.id == id) {
            Some(draft) => Some(*draft),
            None => store.attachment(&id).await.map_err(store_error)?.map(|it| it.handle),
        };
        let Some(handle) = handle else { return Ok(None) };
        let bytes = Box::pin(store.read_attachment(handle.content, 0..handle.size)).await;
        Ok(Attachment::new(bytes.map_err(store_error)?).ok())
    }

    async fn status(&self, id: TxId) -> Result<Option<StoredStatus>, HostError> {
        let stored = self.0.store.transactions(&[id]).await.map_err(store_error)?;
        Ok(stored.get(&id).map(|stored| match stored.is_final {
            true => StoredStatus::Final,
            false => StoredStatus::InFlight,
        }))
    }

    async fn is_in_history(&self, notary: &FormerNotary, id: TxId) -> Result<bool, HostError> {
        let network = Arc::clone(&self.0.network.borrow());
        // The box keeps this rare path out of the future of every request.
        let page = Box::pin(network.notary_histories().find(notary, id)).await;
        Ok(page.map_err(|error| HostError::Transient(error_chain(&error)))?.is_some())
    }

    async fn find_spent(
        &self,
        notary: &FormerNotary,
        states: &[StateRef],
    ) -> Result<Option<StateRef>, HostError> {
        let network = Arc::clone(&self.0.network.borrow());
        let spent = Box::pin(network.notary_histories().consumers(notary, states)).await;
        Ok(spent.map_err(|error| HostError::Transient(error_chain(&error)))?.into_keys().next())
    }

    async fn is_forged(&self, id: TxId) -> Result<bool, HostError> {
        self.0.forgeries.contains(id).await
    }

    async fn is_in_vault(&self, state: StateRef) -> Result<bool, HostError> {
        let criteria = Criteria::Refs(vec![state]).and(Criteria::Status(StateStatus::All));
        let page = Box::pin(self.0.store.vault_query(&VaultQuery::new(criteria))).await;
        Ok(!page.map_err(store_error)?.states.is_empty())
    }

    fn is_own_key(&self, key: &PublicKey) -> bool {
        self.0.contracts().is_own_key(key)
    }

    async fn trusted_contract(
        &self,
        transaction: &SignedTransaction,
        contract: &ContractRef,
    ) -> Result<Option<Arc<dyn Contract>>, HostError> {
        self.0.contracts().trusted(transaction, contract).await
    }

    async fn run(&self, run: ContractRun) -> Result<Verdict, HostError> {
        self.0.contracts().run(run).await
    }

    async fn yield_now(&self) {
        tokio::task::yield_now().await;
    }
}

/// Returns the transactions from a peer that `request` verifies, each with that peer.
fn received(request: &HostRequest) -> Vec<(&X500Name, &SignedTransaction)> {
    let HostRequest::Verify { transaction, dependencies, sender: Some(sender), .. } = request
    else {
        return Vec::new();
    };
    let all = dependencies.iter().chain([transaction]);
    all.map(|transaction| (sender, transaction)).collect()
}

/// Adds the flow and its operation number, by which the store deduplicates a repeated request.
fn lock_request(flow: FlowId, sequence: u32, query: LockQuery) -> LockRequest {
    LockRequest {
        flow,
        seq: sequence,
        criteria: query.criteria,
        target: query.target,
        max_states: query.max_states,
    }
}

/// Converts a database error into a transient error, because the database may have recovered when
/// the request is retried.
fn store_error(error: quorate_storage::Error) -> HostError {
    HostError::Transient(error_chain(&error))
}

/// Converts the error of a vault query. An invalid query fails the request, because a retry cannot
/// succeed.
fn query_error(error: quorate_storage::Error) -> HostError {
    match error {
        quorate_storage::Error::Query(error) => {
            HostError::Failed(FlowError::internal(error.to_string()))
        }
        error => store_error(error),
    }
}

fn selection_error(error: SelectionError) -> HostError {
    match error {
        SelectionError::Lock(LockError::Insufficient { available, requested: wanted }) => {
            FlowError::Insufficient { wanted, available }.into()
        }
        SelectionError::Lock(LockError::Commit(error)) => commit_error(error),
        SelectionError::Lock(LockError::FlowEnded(_))
        | SelectionError::Search(quorate_storage::Error::Query(_)) => {
            FlowError::internal(error_chain(&error)).into()
        }
        SelectionError::Search(_) | SelectionError::Contended => {
            HostError::Transient(error_chain(&error))
        }
    }
}

/// Returns the error for a request that this instance abandons. The flow's next owner repeats it.
pub(crate) fn stopping_error() -> HostError {
    HostError::Transient("the node is stopping".to_owned())
}

pub(crate) fn commit_error(error: CommitError) -> HostError {
    match error {
        CommitError::Rejected(_) => HostError::Failed(FlowError::internal(error_chain(&error))),
        _ => HostError::Transient(error_chain(&error)),
    }
}
