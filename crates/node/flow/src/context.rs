//! The operations that a native flow awaits, and its sessions with other parties.
//!
//! This module only builds requests and decodes their replies. The flow's [`SharedState`] performs
//! or replays each request.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::account::{Account, AccountLookup, AccountName};
use quorate_ledger::limits::MAX_READABLE_ATTACHMENT_BYTES;
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::vault::{AggregateQuery, Criteria, Group, Page, VaultQuery};
use quorate_ledger::{
    AttachmentId, ContractRef, FilteredTransaction, NetworkBasis, NotarisationMessage,
    NotarisationRequest, NotarisationResponse, RequestSignature, SignedTransaction, StateAndRef,
    StateRef, Timestamp, TransactionSignature, TxId, WireTransaction,
};

use crate::availability::Backoff;
use crate::commit::{Audience, Delivery, Direction, Distribution, Finality, StatesToRecord};
use crate::error::FlowError;
use crate::ids::{ClientTag, FlowId, SessionId};
use crate::journal::{
    FailoverWait, HostRequest, Inquirer, LockQuery, LockTarget, Reply, Request, Selection,
    SelectionRequest, SignaturePolicy,
};
use crate::state::SharedState;
use crate::values::LogLevel;

/// Extracts the value of a flow operation's reply, or fails naming the `expected` type.
macro_rules! expect_reply {
    ($reply:expr, $variant:path, $expected:literal) => {
        match $reply {
            $variant(value) => Ok(value),
            other => Err(unexpected_reply($expected, &other)),
        }
    };
}

mod apps;
pub(crate) mod deposits;
mod fresh_keys;
mod owners;
mod stages;
mod states;
pub(crate) mod supervisor;
mod transfers;

/// A flow's handle to the node. All non-deterministic work, such as messaging, storage, signing and
/// reading the clock, goes through it.
#[derive(Clone)]
pub struct Context {
    state: SharedState,
    /// The flow name sent when this context opens a session. The peer selects its responder by it.
    flow: &'static str,
}

/// A two-way message channel to a flow on another node or on this node.
#[derive(Clone)]
pub struct Session {
    ctx: Context,
    id: SessionId,
    peer: X500Name,
    /// The failover state, if the peer is one of several nodes that provide a service.
    service: Option<ServiceFailover>,
    /// How long each receive on this session waits for a message. `None` waits indefinitely.
    timeout: Option<Duration>,
    /// When every receive times out, however many messages the peer has sent until then.
    deadline: Option<Timestamp>,
    is_informed: bool,
    /// The sandbox's check of each transaction that the peer offers.
    screen: Option<Screen>,
}

/// A transaction that a peer has offered and that is not verified yet.
pub struct Offer {
    /// The transaction.
    pub transaction: SignedTransaction,
    /// The applications of its inputs.
    pub input_apps: BTreeSet<String>,
    /// The applications of its reference states.
    pub reference_apps: BTreeSet<String>,
}

pub(crate) type Screen = Arc<dyn Fn(Offer) -> Screening + Send + Sync>;
type Screening = Pin<Box<dyn Future<Output = Result<(), FlowError>> + Send>>;

/// The state that lets a session fail over between the nodes of a service, such as a notary.
#[derive(Clone)]
struct ServiceFailover {
    name: X500Name,
    failover: FailoverWait,
}

impl Context {
    pub(crate) fn new(state: SharedState) -> Self {
        Self { state, flow: "" }
    }

    /// Returns a context whose sessions start the responder of `flow`.
    pub(crate) fn for_flow(&self, flow: &'static str) -> Self {
        let state = self.state.clone();
        Self { state, flow }
    }

    /// Returns the ID of this flow.
    pub fn flow_id(&self) -> FlowId {
        self.state.lock().flow()
    }

    /// Returns the party on whose behalf this node runs the flow.
    pub fn me(&self) -> Party {
        self.state.lock().sessions().header().me.clone()
    }

    /// Returns the accounts to which the flow is limited, if a limited RPC user has started it.
    #[doc(hidden)]
    pub fn account_scope(&self) -> Option<crate::AccountScope> {
        self.state.lock().sessions().header().scope.clone()
    }

    /// Returns the [`API_VERSION`](crate::API_VERSION) of the release that started this flow.
    ///
    /// A replay must request the operations that the journal records. Code whose operations have
    /// changed in a later version must keep the old ones for flows with an earlier version.
    pub fn api_version(&self) -> u32 {
        self.state.lock().sessions().header().api_version
    }

    /// Opens a session with `peer`, which runs the responder registered for the current flow.
    /// Nothing is sent until the first send or receive.
    pub async fn session(&self, peer: &X500Name) -> Result<Session, FlowError> {
        self.session_for(peer, self.flow).await
    }

    /// Opens a session with `peer`, which runs the responder registered for the flow named `flow`.
    pub async fn session_for(&self, peer: &X500Name, flow: &str) -> Result<Session, FlowError> {
        let request = Request::OpenSession { peer: peer.clone(), flow: flow.to_owned() };
        let reply = self.operation(request).await?;
        let id = expect_reply!(reply, Reply::Session, "a session")?;
        // If the peer is a service, the session is with one of the service's nodes.
        let chosen = self.state.lock().sessions().peer(id).cloned();
        Ok(self.attach_session(id, chosen.unwrap_or_else(|| peer.clone())))
    }

    /// Returns the node's current time. The time never decreases within a flow.
    pub async fn now(&self) -> Result<Timestamp, FlowError> {
        let reply = self.operation(Request::Now).await?;
        expect_reply!(reply, Reply::Time, "a time")
    }

    /// Suspends the flow for `duration`. A crash and restart does not extend the sleep.
    pub async fn sleep(&self, duration: Duration) -> Result<(), FlowError> {
        self.perform(Request::Sleep(duration)).await
    }

    /// Suspends the flow until it may repeat a request to an overloaded notary.
    pub(crate) async fn back_off(&self, backoff: Backoff) -> Result<(), FlowError> {
        self.perform(Request::Backoff(backoff)).await
    }

    /// Returns 32 unpredictable bytes. A replay of the flow returns the same bytes.
    pub async fn entropy(&self) -> Result<[u8; 32], FlowError> {
        let reply = self.operation(Request::Entropy).await?;
        let entropy = expect_reply!(reply, Reply::Entropy, "entropy")?;
        Ok(*entropy.as_bytes())
    }

    /// Reports the flow's current progress step to clients and operators.
    pub fn progress(&self, step: &str) {
        self.state.lock().set_progress(step);
    }

    /// Writes a message to the node's log, with the flow's ID and name. A replay does not repeat the
    /// messages before the flow's last stored operation, but may repeat later ones.
    ///
    /// The node keeps 1,000 characters of a message, and 64 messages between two operations. In a
    /// package, a panic loses the messages since the last operation.
    pub fn log(&self, level: LogLevel, message: impl AsRef<str>) {
        self.state.lock().log(level, message.as_ref());
    }

    pub(crate) async fn enter_sub_flow(&self, flow: &'static str) -> Result<(), FlowError> {
        self.perform(Request::EnterSubFlow(flow)).await
    }

    /// Looks up a party in the network map by its legal name.
    pub async fn party(&self, name: &X500Name) -> Result<Party, FlowError> {
        let reply = self.operation(Request::Party(name.clone())).await?;
        expect_reply!(reply, Reply::Party, "a party")
    }

    /// Looks up a party in the network map by its identity key.
    pub async fn party_of_key(&self, key: &PublicKey) -> Result<Party, FlowError> {
        let reply = self.operation(Request::PartyOfKey(key.clone())).await?;
        expect_reply!(reply, Reply::Party, "a party")
    }

    /// Checks that this node accepts the tokens of the application `app` from `issuer`.
    ///
    /// The network map must list the issuer with this key, because contracts check only keys. The issuer
    /// must also be this node, or be in `apps.quorate.acceptedIssuers.<app>`. In development mode, every
    /// member is accepted unless there is such a list.
    pub async fn check_issuer(&self, app: &str, issuer: &Party) -> Result<(), FlowError> {
        self.perform(Request::CheckIssuer(app.to_owned(), issuer.clone())).await
    }

    #[doc(hidden)]
    pub async fn find_account(&self, lookup: AccountLookup) -> Result<Option<Account>, FlowError> {
        let reply = self.host_request(HostRequest::Account(lookup)).await?;
        expect_reply!(reply, Reply::Account, "an account")
    }

    pub(crate) async fn derive_account(&self, name: AccountName) -> Result<Account, FlowError> {
        match self.host_request(HostRequest::DeriveAccount(name)).await? {
            Reply::Account(Some(account)) => Ok(account),
            other => Err(unexpected_reply("a new account", &other)),
        }
    }

    /// Returns the parties in the network map, including this node, sorted by legal name. Notaries
    /// and their workers are left out.
    pub async fn members(&self) -> Result<Vec<Party>, FlowError> {
        let reply = self.operation(Request::Members).await?;
        expect_reply!(reply, Reply::Parties, "parties")
    }

    /// Returns the notaries of the network, oldest first. The first is the default for new states,
    /// and adding a notary does not change it.
    pub async fn notaries(&self) -> Result<Vec<NotaryInfo>, FlowError> {
        let reply = self.operation(Request::Notaries).await?;
        expect_reply!(reply, Reply::Notaries, "notaries")
    }

    /// Returns the legal names of the nodes that act for `party`. For a service, these are all the
    /// nodes that provide it.
    pub async fn nodes_of(&self, party: &X500Name) -> Result<Vec<X500Name>, FlowError> {
        let reply = self.operation(Request::NodesOf(party.clone())).await?;
        expect_reply!(reply, Reply::Names, "names")
    }

    /// Returns the other available workers of `notary`. If all its workers are unavailable,
    /// including this node, returns all the others.
    pub(crate) async fn other_workers(
        &self,
        notary: &X500Name,
    ) -> Result<Vec<X500Name>, FlowError> {
        let reply = self.operation(Request::OtherWorkers(notary.clone())).await?;
        expect_reply!(reply, Reply::Names, "names")
    }

    /// Returns the names of the services that this node provides in addition to its own identity.
    pub(crate) async fn services(&self) -> Result<Vec<X500Name>, FlowError> {
        let reply = self.operation(Request::Services).await?;
        expect_reply!(reply, Reply::Names, "names")
    }

    /// Returns the hash of the current network parameters, or `None` if the network has none.
    pub async fn network_parameters(&self) -> Result<Option<SecureHash>, FlowError> {
        let reply = self.operation(Request::Parameters).await?;
        expect_reply!(reply, Reply::Hash, "a hash")
    }

    #[doc(hidden)]
    pub async fn basis(
        &self,
        signers: BTreeSet<PublicKey>,
        parents: BTreeSet<TxId>,
    ) -> Result<NetworkBasis, FlowError> {
        let reply = self.operation(Request::Basis(signers)).await?;
        let mut basis = expect_reply!(reply, Reply::Basis, "the basis of a transaction")?;
        if !basis.signing_keys.is_empty() && !parents.is_empty() {
            let request = HostRequest::StaleSigners(parents.into_iter().collect());
            let reply = self.host_request(request).await?;
            let parties = expect_reply!(reply, Reply::Parties, "parties")?;
            basis.stale_signers = parties.into_iter().map(|party| party.owning_key).collect();
        }
        Ok(basis)
    }

    /// Returns whether a transaction needs no notary, and has a signer that was replaced after it was
    /// built. The thief of that key could have made it at any time.
    ///
    /// For a verified transaction, this equals `KeySuccessions::is_stale`. The journal keeps the result.
    pub(crate) async fn is_stale(&self, wire: &WireTransaction) -> Result<bool, FlowError> {
        if wire.needs_notary() {
            return Ok(false);
        }
        let now = self.basis(wire.party_signers().cloned().collect(), BTreeSet::new()).await?;
        Ok(now.key_successions > wire.key_successions() && now.signing_keys != *wire.signing_keys())
    }

    /// Returns the name and code hash of the installed contract called `name`. Use it for
    /// issuance: the outputs of a transaction with inputs of the contract keep the inputs' code.
    pub async fn contract(&self, name: &str) -> Result<ContractRef, FlowError> {
        let reply = self.operation(Request::Contract(name.to_owned())).await?;
        expect_reply!(reply, Reply::Contract, "a contract")
    }

    pub(crate) async fn settings_json(&self, app: &str) -> Result<String, FlowError> {
        let reply = self.operation(Request::Settings(app.to_owned())).await?;
        expect_reply!(reply, Reply::Json, "settings")
    }

    /// Records transactions, along with the attachments that were received for them. They are
    /// committed atomically with the flow's next checkpoint, without any unrequired signatures.
    ///
    /// The flow first waits until the notary has stored an encrypted copy.
    pub async fn record(
        &self,
        transactions: Vec<SignedTransaction>,
        states: StatesToRecord,
        finality: Finality,
    ) -> Result<(), FlowError> {
        let kept = match finality {
            Finality::Void => return self.record_deposited(transactions, states, finality).await,
            Finality::InFlight => states.max(StatesToRecord::OnlyRelevant),
            Finality::Final => states,
        };
        self.deposit(transactions.iter().map(|it| self.deposit_of(it, kept)).collect()).await?;
        self.record_deposited(transactions, states, finality).await
    }

    /// Like [`Self::record`], for transactions that need no further deposit.
    pub(crate) async fn record_deposited(
        &self,
        transactions: Vec<SignedTransaction>,
        states: StatesToRecord,
        finality: Finality,
    ) -> Result<(), FlowError> {
        self.settle_stages(&transactions, finality);
        let attachments = match finality {
            Finality::Void => Vec::new(),
            Finality::InFlight | Finality::Final => self.held_attachments(transactions.iter()),
        };
        let recordings =
            transactions.iter().map(|it| self.recording(it, states, finality)).collect();
        let request = Request::Record { recordings, attachments };
        self.perform(request).await
    }

    /// Makes the node owe `deliveries` from the flow's next checkpoint on.
    pub(crate) fn record_deliveries(&self, deliveries: Vec<Delivery>) {
        self.state.lock().record_deliveries(deliveries);
    }

    /// Signs a transaction with each key in `by`. Each must be the identity key of this node, the
    /// key of one of its accounts, or one of its [fresh keys](Self::fresh_key).
    ///
    /// # Errors
    /// If a key is [confirming](WireTransaction::confirming_keys), fails unless the transaction is valid
    /// and the vault has the node's stale issuances among its inputs and reference states.
    pub async fn sign(
        &self,
        transaction: &WireTransaction,
        by: Vec<PublicKey>,
    ) -> Result<Vec<TransactionSignature>, FlowError> {
        self.check_fresh_signers(transaction, &by).await?;
        // A peer may have supplied a thief's issuance, and can use the signature without this node.
        if by.iter().any(|key| transaction.confirming_keys().contains(key)) {
            let unsigned = SignedTransaction::unsigned(transaction.clone());
            let policy = SignaturePolicy::AllBut(unsigned.missing_signers().into_iter().collect());
            self.verify_with(&unsigned, Vec::new(), policy).await?;
        }
        self.sign_id(transaction.id(), by).await
    }

    /// Like [`Self::sign`], for a transaction of which this node sees only a part. The signatures
    /// cover the hidden parts too. A package needs the operator's grant `signTearOffs`.
    ///
    /// # Errors
    /// Refuses a fresh key, whose signature would also accept any hidden output for that key. After a
    /// key succession, also refuses a [confirming key](WireTransaction::confirming_keys).
    pub async fn sign_tear_off(
        &self,
        tear_off: &FilteredTransaction,
        by: Vec<PublicKey>,
    ) -> Result<Vec<TransactionSignature>, FlowError> {
        if by.iter().any(PublicKey::is_fresh) {
            return Err(FlowError::internal("a fresh key cannot sign a tear-off"));
        }
        let checked = by.iter().try_for_each(|key| tear_off.check_not_confirming(key));
        checked.map_err(|error| FlowError::failed(format!("cannot sign the tear-off: {error}")))?;
        self.sign_id(tear_off.id(), by).await
    }

    async fn sign_id(
        &self,
        id: TxId,
        by: Vec<PublicKey>,
    ) -> Result<Vec<TransactionSignature>, FlowError> {
        let reply = self.host_request(HostRequest::Sign { id, by }).await?;
        expect_reply!(reply, Reply::Signatures, "signatures")
    }

    /// Signs a notarisation request with this node's legal identity key.
    pub(crate) async fn sign_notarisation(
        &self,
        request: NotarisationRequest,
    ) -> Result<RequestSignature, FlowError> {
        let request = HostRequest::SignNotarisation { request };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::RequestSignature, "a signature")
    }

    /// Validates a notarisation request and records its inputs as spent. Only a notary can do this.
    /// `invalid` is the reason to refuse a transaction that failed verification.
    pub(crate) async fn commit_as_notary(
        &self,
        requester: Party,
        message: NotarisationMessage,
        invalid: Option<String>,
    ) -> Result<NotarisationResponse, FlowError> {
        let message = Box::new(message);
        let request = HostRequest::Notarise { requester, message, invalid };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::NotaryResponse, "a notarisation response")
    }

    /// Charges `member` for bytes that this validating notary is about to store. Returns the
    /// response to its request if it is over its rate.
    pub(crate) async fn charge_member(
        &self,
        member: X500Name,
        bytes: u64,
    ) -> Result<Option<NotarisationResponse>, FlowError> {
        match self.host_request(HostRequest::ChargeMember { member, bytes }).await? {
            Reply::Done => Ok(None),
            reply => expect_reply!(reply, Reply::NotaryResponse, "an overload").map(Some),
        }
    }

    /// Verifies a transaction together with `dependencies`, the part of its backchain that is not
    /// in the store. The dependencies must be in topological order.
    pub async fn verify_with(
        &self,
        transaction: &SignedTransaction,
        dependencies: Vec<SignedTransaction>,
        signatures: SignaturePolicy,
    ) -> Result<(), FlowError> {
        self.verify_with_staged(None, Vec::new(), transaction, dependencies, signatures).await
    }

    /// Like [`Self::verify_with`], with `staged` parents that are verified but not recorded yet.
    /// `sender` is the session in which the transactions arrived.
    pub(crate) async fn verify_with_staged(
        &self,
        sender: Option<&Session>,
        staged: Vec<SignedTransaction>,
        transaction: &SignedTransaction,
        dependencies: Vec<SignedTransaction>,
        signatures: SignaturePolicy,
    ) -> Result<(), FlowError> {
        let attachments = self.held_attachments(dependencies.iter().chain([transaction]));
        let request = HostRequest::Verify {
            transaction: transaction.clone(),
            dependencies,
            attachments,
            recorded: staged,
            signatures,
            sender: sender.map(|session| session.counterparty().clone()),
        };
        self.perform(Request::Host(request)).await
    }

    /// Returns the IDs in `ids` for which the store has no final transaction.
    pub async fn missing_transactions(&self, ids: Vec<TxId>) -> Result<Vec<TxId>, FlowError> {
        self.missing_for(Inquirer::Node, ids).await
    }

    /// Like [`Self::missing_transactions`], and includes those that are hidden from `inquirer`.
    pub(crate) async fn missing_for(
        &self,
        inquirer: Inquirer,
        ids: Vec<TxId>,
    ) -> Result<Vec<TxId>, FlowError> {
        let request = HostRequest::MissingTransactions { ids, inquirer };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::TxIds, "transaction ids")
    }

    /// Loads final transactions from the store. Unknown IDs are skipped.
    pub async fn transactions(&self, ids: Vec<TxId>) -> Result<Vec<SignedTransaction>, FlowError> {
        self.transactions_within(ids, usize::MAX).await
    }

    /// Loads as many of the given final transactions as fit in `max_bytes`. The first transaction
    /// is returned even if it exceeds the limit.
    pub(crate) async fn transactions_within(
        &self,
        ids: Vec<TxId>,
        max_bytes: usize,
    ) -> Result<Vec<SignedTransaction>, FlowError> {
        let request = HostRequest::Transactions { ids, max_bytes };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::Transactions, "transactions")
    }

    /// Loads transactions that are not final yet and were recorded before `before`: the one with
    /// the given `id`, or the first batch of them if `id` is `None`.
    pub(crate) async fn in_flight_transactions(
        &self,
        id: Option<TxId>,
        before: Timestamp,
    ) -> Result<Vec<SignedTransaction>, FlowError> {
        let request = HostRequest::InFlight { id, before };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::Transactions, "transactions")
    }

    /// Marks vault states as consumed by transactions that this node does not have, either because
    /// they belong to other parties or because the node lost them.
    pub(crate) async fn mark_consumed(
        &self,
        states: Vec<(StateRef, TxId)>,
    ) -> Result<(), FlowError> {
        self.perform(Request::Host(HostRequest::MarkConsumed { states })).await
    }

    /// Queries the vault and returns one page of states. They are unconsumed unless the
    /// [`Criteria`] ask for consumed states. Only [`Page::next`] shows whether more states match,
    /// because large states shorten a page.
    pub async fn query(&self, query: VaultQuery) -> Result<Page, FlowError> {
        let reply = self.host_request(HostRequest::Query(query)).await?;
        expect_reply!(reply, Reply::Page, "a page of states")
    }

    /// Computes counts, sums, minima, maxima and averages of vault states in the database.
    pub async fn aggregate(&self, query: AggregateQuery) -> Result<Vec<Group>, FlowError> {
        let reply = self.host_request(HostRequest::Aggregate(query)).await?;
        expect_reply!(reply, Reply::Groups, "groups of states")
    }

    /// Selects unconsumed, unlocked vault states and soft-locks them until this flow finishes. It
    /// never waits for locked states, unlike [`select_states`](Self::select_states).
    ///
    /// To lock the output of a transaction that this flow has just recorded, before another flow can
    /// select it, name it in [`LockTarget::References`]. Another flow can come first only if the
    /// transaction was completed without this one. An operator can do that for any transaction. The
    /// node does it once a notary has signed, if the flow is paused or takes more than 10 seconds.
    pub async fn lock_states(
        &self,
        criteria: Criteria,
        target: LockTarget,
        max_states: u32,
    ) -> Result<Vec<StateAndRef>, FlowError> {
        let request = HostRequest::Lock(LockQuery { criteria, target, max_states });
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::States, "states")
    }

    /// Selects unconsumed, unlocked vault states that cover an amount, and soft-locks them until
    /// this flow finishes. It succeeds whenever up to `max_states` unlocked states of one
    /// alternative cover the amount.
    ///
    /// Waiting flows are served in order of arrival. Declare a
    /// [`SelectionIndex`](quorate_ledger::schema::SelectionIndex), so that the cost does not grow
    /// with the vault.
    pub async fn select_states(&self, request: SelectionRequest) -> Result<Selection, FlowError> {
        let reply = self.host_request(HostRequest::Select(request)).await?;
        expect_reply!(reply, Reply::Selection, "a selection")
    }

    /// Makes the soft lock requests of all flows select these states only if no others
    /// suffice. This is a hint: the node keeps a limited number of them, until it restarts.
    pub async fn avoid_states(&self, refs: Vec<StateRef>) -> Result<(), FlowError> {
        self.perform(Request::Host(HostRequest::AvoidStates { refs })).await
    }

    /// Returns the IDs in `ids` of the attachments that are neither in the store nor already
    /// received by this flow.
    pub async fn missing_attachments(
        &self,
        ids: Vec<AttachmentId>,
    ) -> Result<Vec<AttachmentId>, FlowError> {
        let request = HostRequest::MissingAttachments { ids };
        let reply = self.host_request(request).await?;
        let mut ids = expect_reply!(reply, Reply::Attachments, "attachment ids")?;
        ids.retain(|id| !self.state.lock().received_attachments().contains_key(id));
        Ok(ids)
    }

    /// Returns the content of an attachment that is stored, or that this flow has received.
    ///
    /// # Errors
    /// Fails if it exceeds [`MAX_READABLE_ATTACHMENT_BYTES`]. Only RPC clients can read a larger one.
    pub async fn attachment(&self, id: AttachmentId) -> Result<Vec<u8>, FlowError> {
        let handle = self.find_attachment(id).await?;
        check_attachment_size(handle.size)?;
        self.read_attachment(handle.content, 0..handle.size).await
    }

    /// Stores an attachment permanently, whether or not a transaction references it.
    ///
    /// # Errors
    /// Fails if it exceeds [`MAX_READABLE_ATTACHMENT_BYTES`]. Only RPC clients can store a larger one.
    pub async fn store_attachment(&self, data: Vec<u8>) -> Result<(), FlowError> {
        check_attachment_size(data.len() as u64)?;
        self.perform(Request::Host(HostRequest::StoreAttachment { data })).await
    }

    pub(crate) async fn side_effect_json(
        &self,
        name: &str,
        arguments: String,
    ) -> Result<String, FlowError> {
        let name = name.to_owned();
        let request = HostRequest::SideEffect { name, arguments };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::Json, "the result of a side effect")
    }

    /// Creates a [`Session`] handle for an existing session of this flow.
    pub(crate) fn attach_session(&self, id: SessionId, peer: X500Name) -> Session {
        Session {
            ctx: self.clone(),
            id,
            peer,
            service: None,
            timeout: None,
            deadline: None,
            is_informed: false,
            screen: None,
        }
    }

    async fn host_request(&self, request: HostRequest) -> Result<Reply, FlowError> {
        self.operation(Request::Host(request)).await
    }

    async fn perform(&self, request: Request) -> Result<(), FlowError> {
        match self.operation(request).await? {
            Reply::Done => Ok(()),
            other => Err(unexpected_reply("an empty reply", &other)),
        }
    }

    async fn operation(&self, request: Request) -> Result<Reply, FlowError> {
        match self.state.operation(request).await {
            Reply::Failed(error) => Err(error),
            reply => Ok(reply),
        }
    }
}

impl Session {
    /// Returns the legal name of the peer.
    pub fn counterparty(&self) -> &X500Name {
        &self.peer
    }

    /// Sends raw bytes to the peer. They leave the node once the flow's next checkpoint is durable.
    pub async fn send_bytes(&self, payload: Vec<u8>) -> Result<(), FlowError> {
        let session = self.id;
        *self.ctx.state.lock().unshared_entropy() = None;
        self.ctx.perform(Request::Send { session, payload }).await
    }

    /// Returns the tag of the peer flow's client ID, if the peer opened this session with one.
    pub(crate) fn peer_client_tag(&self) -> Option<ClientTag> {
        let mut state = self.ctx.state.lock();
        let session = state.sessions().header().sessions.get(&self.id)?;
        session.peer_client_tag
    }

    /// Records that transaction `tx` was exchanged with the peer, whose vault keeps the outputs
    /// selected by `visibility`.
    pub(crate) fn record_distribution(
        &self,
        tx: TxId,
        direction: Direction,
        visibility: StatesToRecord,
    ) {
        if self.peer == self.ctx.me().name {
            return;
        }
        // A transaction that is only shown to a party is not the result of the client's request.
        let is_result = visibility != StatesToRecord::None;
        let distribution = Distribution {
            tx,
            peer: Audience::Node(self.peer.clone()),
            direction,
            visibility,
            client_tag: self.peer_client_tag().filter(|_| is_result),
        };
        self.ctx.state.lock().record_distribution(distribution);
    }

    /// Notes that the peer has sent a part of a backchain that this flow records as hidden. It would
    /// otherwise have to send that part again with every later transaction.
    pub(crate) fn record_hidden_backchain(&self, ids: impl Iterator<Item = TxId>) {
        if self.ctx.hides_history() {
            for tx in ids {
                self.record_distribution(tx, Direction::Received, StatesToRecord::None);
            }
        }
    }

    pub(crate) fn id(&self) -> SessionId {
        self.id
    }

    /// Returns a copy of this session that can fail over between the nodes that provide `service`.
    ///
    /// A receive fails with [`FlowError::TimedOut`] if the configured timeout expires or the
    /// peer is unavailable, and the service has another node to try or has retired. `attempt` is the
    /// number of previous timeouts. Late payloads from the `earlier` sessions are also accepted.
    pub(crate) fn with_failover(
        &self,
        service: &X500Name,
        attempt: u32,
        earlier: Vec<SessionId>,
    ) -> Self {
        Self {
            service: Some(ServiceFailover {
                name: service.clone(),
                failover: FailoverWait { attempt, earlier },
            }),
            ..self.clone()
        }
    }

    /// Returns a copy of this session in which each receive fails with [`FlowError::TimedOut`]
    /// after `timeout`. Use it while holding soft locks, so that a silent peer cannot keep them.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns a copy of this session whose peer [`finalise`](crate::standard::finalise) only
    /// informs. The peer cannot reject or delay the transaction, and the flow does not wait for it.
    ///
    /// Once the transaction is final, the node offers it to a new run of the session's responder
    /// until the peer accepts. Nothing is sent in this session, so that responder must begin with
    /// [`receive_finality`](crate::standard::receive_finality).
    #[must_use]
    pub fn informed(&self) -> Self {
        Self { is_informed: true, ..self.clone() }
    }

    pub(crate) fn screen(&self) -> Option<&Screen> {
        self.screen.as_ref()
    }

    pub(crate) fn is_informed(&self) -> bool {
        self.is_informed
    }

    /// Returns the delivery of transaction `tx` to this session's responder.
    pub(crate) async fn delivery(&self, tx: TxId) -> Result<Delivery, FlowError> {
        let recipient = self.ctx.party(&self.peer).await?.owning_key;
        let mut state = self.ctx.state.lock();
        match state.sessions().header().sessions.get(&self.id) {
            Some(session) if session.initiator && !session.opened => {
                Ok(Delivery { tx, recipient, flow: session.flow.clone() })
            }
            _ => Err(FlowError::internal(format!(
                "cannot inform {} through a session that is in use; open a new one",
                self.peer
            ))),
        }
    }

    /// Like [`Self::with_timeout`], unless the application has already set a timeout.
    pub(crate) fn with_default_timeout(&self, timeout: Duration) -> Self {
        self.with_timeout(self.timeout.unwrap_or(timeout))
    }

    /// Returns a copy of this session whose receives together wait for at most `limit`, or for the
    /// application's timeout if that is longer.
    pub(crate) async fn with_total_timeout(&self, limit: Duration) -> Result<Self, FlowError> {
        let deadline = self.ctx.now().await? + limit.max(self.timeout.unwrap_or_default());
        Ok(Self { deadline: Some(deadline), ..self.clone() })
    }

    /// Waits for the next message from the peer and returns its raw bytes.
    pub async fn receive_bytes(&self) -> Result<Vec<u8>, FlowError> {
        if let Some(deadline) = self.deadline {
            let left = deadline.since(self.ctx.now().await?);
            return self.receive_bytes_within(Some(self.timeout.unwrap_or(left).min(left))).await;
        }
        let Some(mut service) = self.service.clone() else {
            return self.receive_bytes_within(self.timeout).await;
        };
        loop {
            let failover = Some(service.failover.clone());
            let received = self.receive_payload(None, failover).await;
            let Err(FlowError::TimedOut { .. }) = &received else {
                return received;
            };
            let nodes = self.ctx.nodes_of(&service.name).await?;
            if nodes.iter().any(|node| *node != self.peer) {
                return received;
            }
            // A retired notary never responds.
            if self.ctx.notaries().await?.iter().all(|it| it.identity.name != service.name) {
                return received;
            }
            // There is no other node to fail over to. The request is durable, so keep waiting.
            service.failover.attempt = service.failover.attempt.saturating_add(1);
        }
    }

    /// Waits for the next message from the peer and returns its raw bytes. Fails with
    /// [`FlowError::TimedOut`] if `timeout` expires first.
    pub async fn receive_bytes_within(
        &self,
        timeout: Option<Duration>,
    ) -> Result<Vec<u8>, FlowError> {
        self.receive_payload(timeout, None).await
    }

    async fn receive_payload(
        &self,
        timeout: Option<Duration>,
        failover: Option<FailoverWait>,
    ) -> Result<Vec<u8>, FlowError> {
        let request = Request::Receive { session: self.id, timeout, failover };
        let reply = self.ctx.operation(request).await?;
        expect_reply!(reply, Reply::Payload, "a payload")
    }

    /// Ends the session now. Otherwise it stays open until this flow finishes.
    pub async fn close(&self) -> Result<(), FlowError> {
        self.ctx.perform(Request::Close(self.id)).await
    }
}

fn check_attachment_size(size: u64) -> Result<(), FlowError> {
    if size <= MAX_READABLE_ATTACHMENT_BYTES as u64 {
        return Ok(());
    }
    Err(FlowError::internal(format!(
        "an attachment of {size} bytes exceeds the limit of {MAX_READABLE_ATTACHMENT_BYTES} bytes \
         that a flow can read or store; let an RPC client download or upload it"
    )))
}

/// Builds the error for a flow operation's reply of the wrong type. The replay check has already
/// matched the request, so the node is at fault and not the flow.
fn unexpected_reply(expected: &str, reply: &Reply) -> FlowError {
    FlowError::NeedsOperator(format!(
        "the node returned the wrong type of reply: expected {expected}, got {}",
        reply.kind()
    ))
}
