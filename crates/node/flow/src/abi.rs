//! The messages between the node and the flow module of a WebAssembly application.
//!
//! The node calls the module with an [`Input`]. A flow has an instance of its own, which returns a
//! [`Step`] whenever the flow needs the node, and continues at the next [`Input::Resume`].
//!
//! Messages are Borsh. Installed packages depend on the encodings, so variants may only be
//! appended. Any other change needs a new ABI version. Applications do not use this module.

use std::io::{self, Read, Write};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::account::AccountLookup;
use quorate_ledger::vault::{AggregateQuery, Criteria, VaultQuery};
use quorate_ledger::{
    AttachmentId, FilteredTransaction, SignedTransaction, StateRef, TransactionState, TxId,
    WireTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::FlowError;
use crate::ids::FlowId;
use crate::registry::Dependency;
use crate::values::{
    AccountScope, Finality, LockTarget, LogLevel, SelectionRequest, SignaturePolicy, StatesToRecord,
};

/// A request from the node to a flow module.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub enum Input {
    /// Returns the [`Description`].
    Describe,
    /// Starts a flow in a new instance. Returns a [`Step`].
    Start(Start),
    /// Continues the instance's flow. Returns a [`Step`].
    Resume(Resume),
    /// Checks the JSON arguments of the named flow. Returns the problem, as an `Option<String>`.
    CheckArguments(String, String),
    /// `App::check_settings`. Returns the problem, as an `Option<String>`.
    CheckSettings(Json<serde_json::Value>),
    /// `FlowRegistry::arguments_schema`. Returns JSON.
    ArgumentsSchema(String),
    /// `FlowRegistry::legal_names`.
    LegalNames(String),
    /// `App::read_state`. Returns JSON.
    ReadState(TransactionState),
    /// `App::read_holding`.
    ReadHolding(TransactionState),
    /// Maps a state with the schema at this index. Returns its rows.
    MapState(u32, TransactionState),
    /// `App::check_recovered`, with the fields of `Recovered`. Returns the consent, or the error as
    /// JSON.
    CheckRecovered(Box<WireTransaction>, Party, Vec<PublicKey>, Json<serde_json::Value>),
}

/// What a flow module provides.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub struct Description {
    /// The name of the application.
    pub name: String,
    /// The version of the application.
    pub version: u32,
    /// The name of each flow, and whether clients may start it.
    pub flows: Vec<(String, bool)>,
    /// The names of the flows that have a responder.
    pub responders: Vec<String>,
    /// The names of native side effects, which a package cannot run.
    pub side_effects: Vec<String>,
    /// A JSON list with the name, table, versions and state types of each mapped schema.
    pub schemas: String,
    /// `App::dependencies`.
    pub dependencies: Vec<Dependency>,
}

/// The values that stay the same for the whole of a flow.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub struct Start {
    /// The name of the flow, or of the initiating flow for a responder.
    pub flow: String,
    /// `Context::flow_id`.
    pub id: FlowId,
    /// `Context::me`.
    pub me: Party,
    /// `Context::api_version`.
    pub api_version: u32,
    /// The flow's arguments as JSON. Empty for a responder.
    pub arguments: String,
    /// For a responder, the peer of session 0.
    pub initiator: Option<X500Name>,
    /// The accounts of a limited RPC user, for `Context::own_key`. The node enforces them itself.
    pub scope: Option<AccountScope>,
}

/// The node's response to a [`Call`].
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub enum Resume {
    /// The encoded return value of the function that the call names.
    Value(Vec<u8>),
    /// The call failed.
    Failed(Json<FlowError>),
    /// The call needs the result of its `check` callback. The flow may make other calls, and then
    /// makes [`Call::Checked`], whose response completes the original call.
    Check(SignedTransaction),
}

/// What a flow has done since its last input.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub struct Step {
    /// The texts passed to `Context::progress`, at most [`MAX_PROGRESS_STEPS`].
    pub progress: Vec<String>,
    /// The arguments of `Context::log`.
    pub logs: Vec<(LogLevel, String)>,
    /// The call that the flow awaits.
    pub call: Call,
}

pub use crate::values::MAX_LOG_MESSAGES;

/// Maximum number of progress texts in a [`Step`]. A flow drops the oldest ones.
pub const MAX_PROGRESS_STEPS: usize = 32;

/// Everything that a flow can request. The fields are the arguments of the named function.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub enum Call {
    /// Ends the flow with a JSON result or an error.
    Finish(Result<String, Json<FlowError>>),
    /// Returns from the innermost [`Resume::Check`].
    Checked(Result<(), Json<FlowError>>),
    /// `Context::session_for`. Returns a [`SessionHandle`] and the name of the chosen node.
    OpenSession(X500Name, String),
    /// `Session::send_bytes`.
    Send(SessionHandle, Vec<u8>),
    /// `Session::receive_bytes`.
    Receive(SessionHandle),
    /// `Session::close`.
    Close(SessionHandle),
    /// `Context::now`.
    Now,
    /// `Context::sleep`.
    Sleep(Micros),
    /// `Context::entropy`.
    Entropy,
    /// `Context::party`.
    Party(X500Name),
    /// `Context::party_of_key`.
    PartyOfKey(PublicKey),
    /// `Context::members`.
    Members,
    /// `Context::notaries`.
    Notaries,
    /// `Context::nodes_of`.
    NodesOf(X500Name),
    /// `Context::network_parameters`.
    NetworkParameters,
    /// `Context::contract`.
    Contract(String),
    /// `Context::settings`. Returns JSON.
    Settings(String),
    /// `Context::side_effect`. Returns JSON.
    SideEffect(String, String),
    /// `Context::record`.
    Record(Vec<SignedTransaction>, StatesToRecord, Finality),
    /// `Context::sign`.
    Sign(Box<WireTransaction>, Vec<PublicKey>),
    /// `Context::verify_with`.
    Verify(SignedTransaction, Vec<SignedTransaction>, SignaturePolicy),
    /// `Context::missing_transactions`.
    MissingTransactions(Vec<TxId>),
    /// `Context::transactions`.
    Transactions(Vec<TxId>),
    /// `Context::states`.
    States(Vec<StateRef>),
    /// `Context::query`. Returns JSON.
    Query(Json<VaultQuery>),
    /// `Context::aggregate`. Returns JSON.
    Aggregate(Json<AggregateQuery>),
    /// `Context::lock_states`.
    LockStates(Json<Criteria>, LockTarget, u32),
    /// `Context::select_states`.
    SelectStates(Json<SelectionRequest>),
    /// `Context::avoid_states`.
    AvoidStates(Vec<StateRef>),
    /// `Context::missing_attachments`.
    MissingAttachments(Vec<AttachmentId>),
    /// `Context::attachment`.
    Attachment(AttachmentId),
    /// `Context::store_attachment`.
    StoreAttachment(Vec<u8>),
    /// `standard::send_transaction`.
    SendTransaction(SessionHandle, SignedTransaction),
    /// `standard::receive_transaction`.
    ReceiveTransaction(SessionHandle, SignaturePolicy),
    /// `standard::collect_signatures`. Like the next four, it returns only the signatures, because
    /// decoding a transaction again would be slow.
    CollectSignatures(SignedTransaction, Vec<SessionHandle>),
    /// `standard::sign_offer`.
    SignTransaction(SessionHandle, Vec<PublicKey>),
    /// `standard::finalise`.
    Finalise(SignedTransaction, Vec<SessionHandle>),
    /// `standard::receive_finality_if`.
    ReceiveFinalityIf(SessionHandle, StatesToRecord),
    /// `standard::notarise`.
    Notarise(SignedTransaction),
    /// `standard::receive_finality`.
    ReceiveFinality(SessionHandle, Option<TxId>, StatesToRecord),
    /// `standard::send_identities`.
    SendIdentities(SessionHandle, Vec<PublicKey>),
    /// `standard::receive_identities`.
    ReceiveIdentities(SessionHandle),
    /// Runs the standard flow with this name and these JSON arguments. Returns JSON.
    StandardFlow(String, Json<serde_json::Value>),
    /// `Context::sign_tear_off`.
    SignTearOff(FilteredTransaction, Vec<PublicKey>),
    /// Returns the account, if the node knows it.
    FindAccount(AccountLookup),
    /// `Context::check_issuer`.
    CheckIssuer(String, Party),
    /// `Context::fresh_key`.
    FreshKey(PublicKey),
    /// `Context::owner_of`.
    OwnerOf(PublicKey),
    /// Returns the `NetworkBasis` of a transaction with these signers and parents.
    Basis(Vec<PublicKey>, Vec<TxId>),
}

/// Refers to one of the flow's own sessions. A module never sees a session ID.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub struct SessionHandle {
    /// The position of the session, in order of opening.
    pub index: u32,
    /// The timeout of each receive.
    pub timeout: Option<Micros>,
    /// Whether `Session::informed` has marked the session.
    pub is_informed: bool,
}

/// A duration in microseconds. Longer durations saturate.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub struct Micros(pub u64);

impl From<Duration> for Micros {
    fn from(duration: Duration) -> Self {
        Self(duration.as_micros().try_into().unwrap_or(u64::MAX))
    }
}

/// Maximum size of a [`Json`] value from a module, in bytes. Parsing can enlarge it a hundredfold.
const MAX_JSON_BYTES: usize = 1 << 20;

/// A value that is encoded as a string of JSON. Recursive types need this, because Borsh has no
/// depth limit. It also lets queries gain optional fields.
#[derive(Debug, Clone)]
pub struct Json<T>(pub T);

impl<T: Serialize> BorshSerialize for Json<T> {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        BorshSerialize::serialize(&serde_json::to_vec(&self.0)?, writer)
    }
}

impl<T: DeserializeOwned> BorshDeserialize for Json<T> {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let text = String::deserialize_reader(reader)?;
        if cfg!(not(target_family = "wasm")) && text.len() > MAX_JSON_BYTES {
            let reason = format!("more than {MAX_JSON_BYTES} bytes of JSON");
            return Err(io::Error::other(reason));
        }
        Ok(Self(serde_json::from_str(&text)?))
    }
}
