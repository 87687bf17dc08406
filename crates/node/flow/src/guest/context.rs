//! `Context` and `Session` in WebAssembly, where each operation is a [`Call`] to the node.

#![allow(missing_docs, reason = "the native module documents the same items")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use borsh::BorshDeserialize;
use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::account::{Account, AccountLookup};
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::vault::{AggregateQuery, Criteria, Group, Page, VaultQuery};
use quorate_ledger::{
    AttachmentId, ContractRef, FilteredTransaction, NetworkBasis, SignedTransaction, StateAndRef,
    StateRef, Timestamp, TransactionSignature, TxId, WireTransaction,
};
use serde::de::DeserializeOwned;

use crate::abi::{Call, Json, MAX_PROGRESS_STEPS, Resume, SessionHandle, Start};
use crate::error::FlowError;
use crate::ids::FlowId;
use crate::values::{
    Finality, LockTarget, LogLevel, MAX_LOG_MESSAGES, Selection, SelectionRequest, SignaturePolicy,
    StatesToRecord, log_text,
};

thread_local! {
    pub(crate) static CALL: Cell<Option<Call>> = const { Cell::new(None) };
    pub(crate) static RESPONSE: Cell<Option<Resume>> = const { Cell::new(None) };
    pub(crate) static PROGRESS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    pub(crate) static LOGS: RefCell<Vec<(LogLevel, String)>> = const { RefCell::new(Vec::new()) };
    static FRESH_KEYS: RefCell<BTreeSet<PublicKey>> = const { RefCell::new(BTreeSet::new()) };
}

/// Suspends the flow until the node responds to `request`.
pub(crate) fn exchange(request: Call) -> impl Future<Output = Resume> {
    assert!(
        CALL.replace(Some(request)).is_none() && RESPONSE.take().is_none(),
        "the flow started a second operation while one was pending; await them one at a time"
    );
    future::poll_fn(|_| RESPONSE.take().map_or(Poll::Pending, Poll::Ready))
}

fn decode<T: BorshDeserialize>(response: Resume) -> Result<T, FlowError> {
    match response {
        Resume::Value(bytes) => Ok(borsh::from_slice(&bytes).expect("the node follows the ABI")),
        Resume::Failed(Json(error)) => Err(error),
        Resume::Check(_) => unreachable!("the call has no callback"),
    }
}

pub(crate) async fn call<T: BorshDeserialize>(request: Call) -> Result<T, FlowError> {
    decode(exchange(request).await)
}

pub(crate) async fn call_json<T: DeserializeOwned>(request: Call) -> Result<T, FlowError> {
    call(request).await.map(|Json(value)| value)
}

#[derive(Clone)]
pub struct Context {
    start: Arc<Start>,
    flow: &'static str,
}

#[derive(Clone)]
pub struct Session {
    pub(crate) handle: SessionHandle,
    pub(crate) peer: X500Name,
}

impl Context {
    pub(crate) fn new(start: Arc<Start>) -> Self {
        Self { start, flow: "" }
    }

    pub(crate) fn for_flow(&self, flow: &'static str) -> Self {
        let start = Arc::clone(&self.start);
        Self { start, flow }
    }

    /// Needs no journal entry, because the code of a pinned flow cannot change.
    pub(crate) async fn enter_sub_flow(&self, _: &'static str) -> Result<(), FlowError> {
        Ok(())
    }

    pub fn flow_id(&self) -> FlowId {
        self.start.id
    }

    pub fn me(&self) -> Party {
        self.start.me.clone()
    }

    #[doc(hidden)]
    pub fn account_scope(&self) -> Option<crate::AccountScope> {
        self.start.scope.clone()
    }

    pub fn api_version(&self) -> u32 {
        self.start.api_version
    }

    pub fn progress(&self, step: &str) {
        PROGRESS.with_borrow_mut(|steps| {
            if steps.len() == MAX_PROGRESS_STEPS {
                steps.remove(0);
            }
            steps.push(step.to_owned());
        });
    }

    pub fn log(&self, level: LogLevel, message: impl AsRef<str>) {
        LOGS.with_borrow_mut(|logs| {
            if logs.len() < MAX_LOG_MESSAGES {
                logs.push((level, log_text(message.as_ref())));
            }
        });
    }

    pub async fn session(&self, peer: &X500Name) -> Result<Session, FlowError> {
        self.session_for(peer, self.flow).await
    }

    pub async fn session_for(&self, peer: &X500Name, flow: &str) -> Result<Session, FlowError> {
        let (handle, peer) = call(Call::OpenSession(peer.clone(), flow.to_owned())).await?;
        Ok(Session { handle, peer })
    }

    pub async fn now(&self) -> Result<Timestamp, FlowError> {
        call(Call::Now).await
    }

    pub async fn sleep(&self, duration: Duration) -> Result<(), FlowError> {
        call(Call::Sleep(duration.into())).await
    }

    pub async fn entropy(&self) -> Result<[u8; 32], FlowError> {
        call(Call::Entropy).await
    }

    pub async fn party(&self, name: &X500Name) -> Result<Party, FlowError> {
        call(Call::Party(name.clone())).await
    }

    pub async fn party_of_key(&self, key: &PublicKey) -> Result<Party, FlowError> {
        call(Call::PartyOfKey(key.clone())).await
    }

    #[doc(hidden)]
    pub async fn find_account(&self, lookup: AccountLookup) -> Result<Option<Account>, FlowError> {
        call(Call::FindAccount(lookup)).await
    }

    pub async fn fresh_key(&self, owner: &PublicKey) -> Result<PublicKey, FlowError> {
        let key: PublicKey = call(Call::FreshKey(owner.clone())).await?;
        FRESH_KEYS.with_borrow_mut(|keys| keys.insert(key.clone()));
        Ok(key)
    }

    pub async fn owner_of(&self, key: &PublicKey) -> Result<Option<PublicKey>, FlowError> {
        if !key.is_fresh() {
            return Ok(Some(key.clone()));
        }
        let owner: Option<PublicKey> = call(Call::OwnerOf(key.clone())).await?;
        if owner.as_ref().is_some_and(|owner| self.is_host_of(owner)) {
            FRESH_KEYS.with_borrow_mut(|keys| keys.insert(key.clone()));
        }
        Ok(owner)
    }

    /// Makes the flow act for those of `keys` that are fresh keys of this node, as a native flow does
    /// when it signs. Its checks would otherwise overlook their states.
    pub(crate) async fn find_fresh_keys(&self, keys: &[PublicKey]) -> Result<(), FlowError> {
        for key in keys.iter().filter(|key| key.is_fresh() && !self.has_fresh_key(key)) {
            self.owner_of(key).await?;
        }
        Ok(())
    }

    pub(crate) fn has_fresh_key(&self, key: &PublicKey) -> bool {
        FRESH_KEYS.with_borrow(|keys| keys.contains(key))
    }

    pub async fn check_issuer(&self, app: &str, issuer: &Party) -> Result<(), FlowError> {
        call(Call::CheckIssuer(app.to_owned(), issuer.clone())).await
    }

    pub async fn members(&self) -> Result<Vec<Party>, FlowError> {
        call(Call::Members).await
    }

    pub async fn notaries(&self) -> Result<Vec<NotaryInfo>, FlowError> {
        call(Call::Notaries).await
    }

    pub async fn nodes_of(&self, party: &X500Name) -> Result<Vec<X500Name>, FlowError> {
        call(Call::NodesOf(party.clone())).await
    }

    pub async fn network_parameters(&self) -> Result<Option<SecureHash>, FlowError> {
        call(Call::NetworkParameters).await
    }

    #[doc(hidden)]
    pub async fn basis(
        &self,
        signers: BTreeSet<PublicKey>,
        parents: BTreeSet<TxId>,
    ) -> Result<NetworkBasis, FlowError> {
        call(Call::Basis(signers.into_iter().collect(), parents.into_iter().collect())).await
    }

    pub async fn contract(&self, name: &str) -> Result<ContractRef, FlowError> {
        call(Call::Contract(name.to_owned())).await
    }

    pub(crate) async fn settings_json(&self, app: &str) -> Result<String, FlowError> {
        call(Call::Settings(app.to_owned())).await
    }

    pub(crate) async fn side_effect_json(
        &self,
        name: &str,
        arguments: String,
    ) -> Result<String, FlowError> {
        call(Call::SideEffect(name.to_owned(), arguments)).await
    }

    pub async fn record(
        &self,
        transactions: Vec<SignedTransaction>,
        states: StatesToRecord,
        finality: Finality,
    ) -> Result<(), FlowError> {
        call(Call::Record(transactions, states, finality)).await
    }

    pub async fn sign(
        &self,
        transaction: &WireTransaction,
        by: Vec<PublicKey>,
    ) -> Result<Vec<TransactionSignature>, FlowError> {
        self.find_fresh_keys(&by).await?;
        call(Call::Sign(Box::new(transaction.clone()), by)).await
    }

    pub async fn sign_tear_off(
        &self,
        tear_off: &FilteredTransaction,
        by: Vec<PublicKey>,
    ) -> Result<Vec<TransactionSignature>, FlowError> {
        call(Call::SignTearOff(tear_off.clone(), by)).await
    }

    pub async fn verify_with(
        &self,
        transaction: &SignedTransaction,
        dependencies: Vec<SignedTransaction>,
        signatures: SignaturePolicy,
    ) -> Result<(), FlowError> {
        call(Call::Verify(transaction.clone(), dependencies, signatures)).await
    }

    pub async fn missing_transactions(&self, ids: Vec<TxId>) -> Result<Vec<TxId>, FlowError> {
        call(Call::MissingTransactions(ids)).await
    }

    pub async fn transactions(&self, ids: Vec<TxId>) -> Result<Vec<SignedTransaction>, FlowError> {
        call(Call::Transactions(ids)).await
    }

    pub async fn states(&self, refs: Vec<StateRef>) -> Result<Vec<StateAndRef>, FlowError> {
        call(Call::States(refs)).await
    }

    pub async fn query(&self, query: VaultQuery) -> Result<Page, FlowError> {
        call_json(Call::Query(Json(query))).await
    }

    pub async fn aggregate(&self, query: AggregateQuery) -> Result<Vec<Group>, FlowError> {
        call_json(Call::Aggregate(Json(query))).await
    }

    pub async fn lock_states(
        &self,
        criteria: Criteria,
        target: LockTarget,
        max_states: u32,
    ) -> Result<Vec<StateAndRef>, FlowError> {
        call(Call::LockStates(Json(criteria), target, max_states)).await
    }

    pub async fn select_states(&self, request: SelectionRequest) -> Result<Selection, FlowError> {
        call(Call::SelectStates(Json(request))).await
    }

    pub async fn avoid_states(&self, refs: Vec<StateRef>) -> Result<(), FlowError> {
        call(Call::AvoidStates(refs)).await
    }

    pub async fn missing_attachments(
        &self,
        ids: Vec<AttachmentId>,
    ) -> Result<Vec<AttachmentId>, FlowError> {
        call(Call::MissingAttachments(ids)).await
    }

    pub async fn attachment(&self, id: AttachmentId) -> Result<Vec<u8>, FlowError> {
        call(Call::Attachment(id)).await
    }

    pub async fn store_attachment(&self, data: Vec<u8>) -> Result<(), FlowError> {
        call(Call::StoreAttachment(data)).await
    }
}

impl Session {
    pub fn counterparty(&self) -> &X500Name {
        &self.peer
    }

    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let mut session = self.clone();
        session.handle.timeout = Some(timeout.into());
        session
    }

    #[must_use]
    pub fn informed(&self) -> Self {
        let mut session = self.clone();
        session.handle.is_informed = true;
        session
    }

    pub async fn send_bytes(&self, payload: Vec<u8>) -> Result<(), FlowError> {
        call(Call::Send(self.handle, payload)).await
    }

    pub async fn receive_bytes(&self) -> Result<Vec<u8>, FlowError> {
        call(Call::Receive(self.handle)).await
    }

    pub async fn receive_bytes_within(
        &self,
        timeout: Option<Duration>,
    ) -> Result<Vec<u8>, FlowError> {
        let timeout = timeout.map(Into::into);
        call(Call::Receive(SessionHandle { timeout, ..self.handle })).await
    }

    pub async fn close(&self) -> Result<(), FlowError> {
        call(Call::Close(self.handle)).await
    }
}
