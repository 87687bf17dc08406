//! The request and response types of the RPC API.
//!
//! Applications, the node, the web API and the shell share these types. Their JSON field names are
//! camelCase. [`crate::wire`] converts them to and from protobuf for gRPC. Start reading at
//! [`StartFlow`], [`FlowStatus`] and [`VaultPage`].

mod administration;
mod apps;
mod control;
mod failover;
mod failure;
mod flows;
mod ledger;
mod overview;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::network;
use quorate_ledger::vault::{self, StateStatus};
use quorate_ledger::view::TransactionView;
use quorate_ledger::{
    AttachmentId, ContractRef, ContractState, SignedTransaction, StateAndRef, StateError, StateRef,
    Timestamp, TransactionState, TxId,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::administration::{AuditPage, AuditRecord, ConfigurationSetting, NodeConfiguration};
pub use self::apps::{AppGrants, AppStatus, InstalledApp, InstalledApps, RejectedPackage};
pub use self::control::{
    HealthCheck, InstanceReport, MonitoringSnapshot, NotaryWorkerStatus, PingResult,
};
pub use self::failover::{
    FailoverHistory, InstanceStatus, OwnershipPeriod, OwnershipTransfer, Partitions, is_running,
};
pub use self::failure::{FailureKind, FlowFailure};
pub use self::flows::{
    DEFAULT_FLOWS_PER_PAGE, FlowDetails, FlowEntry, FlowEvent, FlowEventKind, FlowOrder, FlowPage,
    FlowQuery, MAX_COUNTED_FLOWS, MAX_FLOWS_PER_PAGE,
};
pub use self::ledger::{
    Balance, Balances, Holding, ScheduledFlow, TransactionDetails, TransactionOutline,
    TransactionStatus, TransactionSummary,
};
pub use self::overview::{
    ActivitySample, DatabaseOverview, InstanceOverview, MAX_ACTIVITY_SECONDS, MIN_ACTIVITY_SECONDS,
    NodeActivity, NodeHealth, NodeOverview, NodeWarning, NotaryConflict, NotaryCounters,
    NotaryKind, NotaryOverview, NotaryStatus, NotaryWorker, PeerOverview, Reachability,
};

/// The maximum length of a client id (the idempotency key of a flow start), in bytes.
pub const MAX_CLIENT_ID_BYTES: usize = 128;
/// The maximum length of a flow class name, in bytes.
pub const MAX_FLOW_NAME_BYTES: usize = 256;
/// The maximum size of a flow's JSON-encoded arguments or result, in bytes.
pub const MAX_JSON_BYTES: usize = 8 * 1024 * 1024;
/// The maximum number of array elements and object members in the JSON of one request. A parsed
/// value can take a hundred times the memory of its text, so a limit in bytes is not enough.
pub const MAX_JSON_VALUES: usize = 100_000;
/// The maximum size of an attachment in the API, in bytes. It equals the ledger's limit.
pub const MAX_ATTACHMENT_BYTES: usize = quorate_ledger::limits::MAX_ATTACHMENT_BYTES;
/// The number of vault updates that one long poll of the vault returns unless it sets a limit.
pub const DEFAULT_UPDATES_PER_POLL: usize = 100;
/// The maximum size, in bytes, of each chunk in which an attachment is streamed.
pub const ATTACHMENT_CHUNK_BYTES: usize = 256 * 1024;

/// The error returned for a malformed flow id or client id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The flow id is not in UUID format.
    #[error("'{0}' is not a flow id of the form xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx")]
    FlowId(String),
    /// The client id is empty, is too long or contains control characters.
    #[error("a client id must have 1 to {MAX_CLIENT_ID_BYTES} bytes and no control characters")]
    ClientId,
}

/// The id of one run of a flow, written as 32 hex digits in UUID format.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
#[schemars(extend("format" = "uuid"))]
pub struct FlowId(String);

impl FlowId {
    /// Returns the id in canonical form: lower case, with dashes.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Creates a flow id from its 16 bytes.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let mut text = String::with_capacity(36);
        for (i, byte) in bytes.iter().enumerate() {
            if matches!(i, 4 | 6 | 8 | 10) {
                text.push('-');
            }
            text.push_str(&format!("{byte:02x}"));
        }
        Self(text)
    }
}

impl FromStr for FlowId {
    type Err = IdError;

    /// Parses a flow id in upper or lower case, with or without UUID dashes. Enclosing square
    /// brackets, as printed in logs, are ignored.
    fn from_str(text: &str) -> Result<Self, IdError> {
        let invalid = || IdError::FlowId(text.chars().take(64).collect());
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        let is_dash_placement_valid =
            |(i, c): (usize, char)| (c == '-') == matches!(i, 8 | 13 | 18 | 23);
        let digits = match bare.len() {
            32 => bare.to_owned(),
            36 if bare.char_indices().all(is_dash_placement_valid) => bare.replace('-', ""),
            _ => return Err(invalid()),
        };
        let mut bytes = [0; 16];
        hex::decode_to_slice(&digits, &mut bytes).map_err(|_| invalid())?;
        Ok(Self::from_bytes(bytes))
    }
}

impl TryFrom<String> for FlowId {
    type Error = IdError;

    fn try_from(text: String) -> Result<Self, IdError> {
        text.parse()
    }
}

impl From<FlowId> for String {
    fn from(id: FlowId) -> Self {
        id.0
    }
}

impl fmt::Display for FlowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An idempotency key that a client chooses for starting a flow. Repeating the request with the
/// same client id reattaches to the same flow, and returns the same result once the flow has
/// finished.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
#[schemars(extend("minLength" = 1, "maxLength" = MAX_CLIENT_ID_BYTES))]
#[schemars(extend("pattern" = r"^[^\x00-\x1F\x7F-\x9F]*$"))]
pub struct ClientId(String);

impl ClientId {
    /// Creates a client id. Fails unless `text` has 1 to [`MAX_CLIENT_ID_BYTES`] bytes and no
    /// control characters.
    pub fn new(text: impl Into<String>) -> Result<Self, IdError> {
        let text = text.into();
        if text.is_empty() || text.len() > MAX_CLIENT_ID_BYTES || text.chars().any(char::is_control)
        {
            return Err(IdError::ClientId);
        }
        Ok(Self(text))
    }

    /// Returns the client id as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClientId {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        Self::new(text)
    }
}

impl TryFrom<String> for ClientId {
    type Error = IdError;

    fn try_from(text: String) -> Result<Self, IdError> {
        Self::new(text)
    }
}

impl From<ClientId> for String {
    fn from(id: ClientId) -> Self {
        id.0
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A request to start a flow.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StartFlow {
    /// An optional idempotency key, which lets the client repeat the request without starting a
    /// second flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<ClientId>,
    /// The name of the flow class, such as `cash.Payment`.
    #[schemars(length(min = 1, max = MAX_FLOW_NAME_BYTES))]
    pub flow: String,
    /// The flow's arguments, as a JSON object.
    #[serde(default = "empty_arguments")]
    #[schemars(extend("type" = ["object", "null"], "additionalProperties" = true))]
    pub arguments: Value,
    /// In a retry, the incarnation that the node's database had before the first attempt. The
    /// client libraries set it for their automatic retries, so applications normally leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<u64>,
}

fn empty_arguments() -> Value {
    Value::Object(serde_json::Map::new())
}

/// Identifies a flow that a request started or reattached to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowHandle {
    /// The id of the flow.
    pub flow_id: FlowId,
    /// The client id with which the flow was started, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<ClientId>,
    /// Whether an earlier request with the same client id had already started the flow.
    pub reattached: bool,
}

/// Selects a flow by flow id or by client id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlowKey {
    /// Selects the flow with this flow id.
    Flow(FlowId),
    /// Selects the flow that was started with this client id.
    Client(ClientId),
}

impl fmt::Display for FlowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flow(id) => write!(f, "flow {id}"),
            Self::Client(id) => write!(f, "the flow of client id '{id}'"),
        }
    }
}

/// The lifecycle state of a flow.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum FlowState {
    /// The flow is running or scheduled to run.
    Running,
    /// The flow is waiting for a message or a timer.
    Suspended,
    /// The flow hit an unexpected error and is in the flow hospital until it is retried or killed.
    Hospitalised,
    /// An operator has paused the flow.
    Paused,
    /// The flow finished with a result.
    Completed,
    /// The flow finished with an error.
    Failed,
    /// An operator killed the flow.
    Killed,
    /// The flow finished while the client was not receiving updates, and its outcome is no longer
    /// known. Only a client-side flow watcher reports this state.
    Gone,
}

impl FlowState {
    /// Returns whether this is a terminal state: completed, failed, killed or gone.
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Killed | Self::Gone)
    }
}

/// The current status of a flow.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowStatus {
    /// The id of the flow.
    pub flow_id: FlowId,
    /// The name of the flow class.
    pub class: String,
    /// The client id with which the flow was started, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<ClientId>,
    /// The flow's lifecycle state.
    pub state: FlowState,
    /// The most recent progress step that the flow reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// A description of what the flow is waiting for, such as a peer, a timer or an operator. For a
    /// flow that another instance runs, only the list of all flows has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
    /// The time at which the flow started.
    pub started_at: Timestamp,
    /// The time at which the flow finished, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Timestamp>,
    /// The flow's result, if it has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Value>,
    /// The error that made the flow fail or sent it to the flow hospital.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The typed form of the error, if the flow has failed or was killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FlowFailure>,
    /// The node instance that is running the flow or ran it last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A batch of flow status changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowUpdates {
    /// The cursor to pass in the next request for updates. In hot-warm and hot-hot, it is valid on
    /// every instance for a few minutes, and otherwise only for the process that issued it. An
    /// instance that does not recognise it responds with all unfinished flows.
    pub cursor: u64,
    /// Whether `flows` lists all unfinished flows, because the node did not recognise the request's
    /// cursor. Any previously reported flow that is missing from such a list has finished.
    pub all: bool,
    /// The current status of each flow that has changed.
    pub flows: Vec<FlowStatus>,
}

/// A finished flow whose outcome the node retains under its client id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FinishedFlow {
    /// The client id with which the flow was started.
    pub client_id: ClientId,
    /// The user who started the flow.
    pub user: String,
    /// The id of the flow.
    pub flow_id: FlowId,
    /// The name of the flow class.
    pub class: String,
    /// Whether the flow completed successfully.
    pub succeeded: bool,
    /// The time at which the flow finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Timestamp>,
}

/// A flow that is in the flow hospital, either under observation or waiting to retry a failed
/// operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HospitalRecord {
    /// The id of the flow.
    pub flow_id: FlowId,
    /// The name of the flow class.
    pub class: String,
    /// The time at which the flow was admitted, or at which the operation first failed.
    pub admitted_at: Timestamp,
    /// The number of consecutive failures without progress.
    pub attempts: u32,
    /// The error that sent the flow to the hospital.
    pub error: String,
    /// `retry` if the node retries automatically, or `observation` if the flow waits for an
    /// operator.
    pub treatment: String,
    /// The time of the next automatic retry. Absent while a retry is running, or if the flow is
    /// under observation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_attempt_at: Option<Timestamp>,
}

/// A flow's checkpoint in human-readable form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Checkpoint {
    /// The id of the flow.
    pub flow_id: FlowId,
    /// The name of the flow class.
    pub class: String,
    /// The flow's sessions, journal and pending operation, as JSON.
    pub content: Value,
}

/// A flow class that clients can start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RegisteredFlow {
    /// The name of the flow class.
    pub name: String,
    /// The name of the application that provides the flow.
    pub app: String,
    /// The names of the flow's arguments that take a party's legal name or a list of legal names.
    pub parties: Vec<String>,
    /// The JSON Schema of the flow's arguments. Absent if its package provides none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
}

/// A ledger state as returned to RPC clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct State {
    /// The id of the transaction that created the state, and the state's output index.
    pub reference: StateRef,
    /// The contract that governs the state.
    pub contract: ContractRef,
    /// The name of the state's type, such as `cash.Cash.State`.
    pub state_type: String,
    /// The state's canonical encoding. In JSON, it is base64.
    #[serde(with = "base64_bytes")]
    #[schemars(with = "String", extend("contentEncoding" = "base64"))]
    pub data: Vec<u8>,
    /// The public keys of the state's participants.
    pub participants: Vec<PublicKey>,
    /// The notary that is responsible for the state.
    pub notary: Party,
    /// The state's fields as JSON, if the node has the application that can decode them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Value>,
}

impl State {
    /// Converts a ledger state to its API form. `content` holds the decoded fields, if available.
    pub fn new(state: StateAndRef, content: Option<Value>) -> Self {
        Self {
            reference: state.reference,
            contract: state.state.contract,
            state_type: state.state.state_type,
            data: state.state.data,
            participants: state.state.participants,
            notary: state.state.notary,
            content,
        }
    }

    /// Converts this state to the ledger's [`StateAndRef`] type.
    pub fn to_ledger(&self) -> StateAndRef {
        StateAndRef {
            state: TransactionState {
                contract: self.contract.clone(),
                state_type: self.state_type.clone(),
                data: self.data.clone(),
                participants: self.participants.clone(),
                notary: self.notary.clone(),
            },
            reference: self.reference,
        }
    }

    /// Decodes the state as the application type `S`. Fails if the state has another type or its
    /// bytes are invalid.
    pub fn read<S: ContractState>(&self) -> Result<S, StateError> {
        self.to_ledger().state.read::<S>()
    }
}

/// A state in the vault, with its vault metadata.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VaultState {
    /// The ledger state. In JSON, its fields are inlined.
    #[serde(flatten)]
    pub state: State,
    /// Whether the state is unconsumed or consumed.
    pub status: StateStatus,
    /// The time at which the transaction that created the state was recorded.
    pub recorded_at: Timestamp,
    /// The time at which the transaction that consumed the state was recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumed_at: Option<Timestamp>,
    /// The id of the transaction that consumed the state. If only the notary has reported the
    /// consumption, this is the hash of that id until the node records the transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumed_by: Option<TxId>,
    /// The flow that holds a soft lock on the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_by: Option<FlowId>,
}

impl VaultState {
    /// Converts a vault row to its API form. `content` holds the decoded fields, if available.
    pub fn new(row: vault::VaultState, content: Option<Value>) -> Self {
        Self {
            state: State::new(row.state, content),
            status: row.status,
            recorded_at: row.recorded_at,
            consumed_at: row.consumed_at,
            consumed_by: row.consumed_by,
            locked_by: row.locked_by.map(|holder| FlowId::from_bytes(*holder.as_bytes())),
        }
    }
}

/// One page of the results of a vault query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VaultPage {
    /// The states on this page.
    pub states: Vec<VaultState>,
    /// The total number of matching states on all pages. It is absent if the request had a cursor
    /// or `skipTotal`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
    /// The requested page number, starting at 1. A cursor does not advance it.
    pub number: u32,
    /// The maximum number of states per page.
    pub size: u32,
    /// The cursor for the next page, to be passed as `page.after`. It is absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<quorate_ledger::vault::PageCursor>,
}

/// A position in a node's stream of vault updates. A subscriber resumes with the updates that
/// follow its cursor. In JSON it is an opaque string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "CursorJson", into = "String")]
pub struct VaultCursor {
    /// The incarnation of the node's database, which changes whenever the database is restored. A
    /// restored database gives the same positions to other updates.
    pub incarnation: u64,
    /// The position among the updates of that incarnation.
    pub position: u64,
    /// Identifies the updates after `position` if archiving had changed them when the node issued the
    /// cursor. Otherwise it is 0.
    pub revision: u64,
}

impl VaultCursor {
    /// The cursor before the first vault update of any incarnation.
    pub const START: Self = Self::new(0, 0);

    /// Creates a cursor with revision 0.
    pub const fn new(incarnation: u64, position: u64) -> Self {
        Self { incarnation, position, revision: 0 }
    }

    /// Returns the cursor with another revision.
    #[must_use]
    pub const fn with_revision(self, revision: u64) -> Self {
        Self { revision, ..self }
    }
}

impl JsonSchema for VaultCursor {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "VaultCursor".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        String::json_schema(generator)
    }
}

impl fmt::Display for VaultCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { incarnation: 0, position, revision: 0 } => write!(f, "{position}"),
            Self { incarnation, position, revision: 0 } => write!(f, "{incarnation}-{position}"),
            Self { incarnation, position, revision } => {
                write!(f, "{incarnation}-{position}-{revision}")
            }
        }
    }
}

impl FromStr for VaultCursor {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (incarnation, rest) = text.split_once('-').unwrap_or(("0", text));
        let (position, revision) = rest.split_once('-').unwrap_or((rest, "0"));
        Ok(Self::new(incarnation.parse()?, position.parse()?).with_revision(revision.parse()?))
    }
}

impl From<VaultCursor> for String {
    fn from(cursor: VaultCursor) -> Self {
        cursor.to_string()
    }
}

/// The shell passes a cursor that has only digits as a number.
#[derive(Deserialize)]
#[serde(untagged)]
enum CursorJson {
    Position(u64),
    Text(String),
}

impl TryFrom<CursorJson> for VaultCursor {
    type Error = std::num::ParseIntError;

    fn try_from(json: CursorJson) -> Result<Self, Self::Error> {
        match json {
            CursorJson::Position(position) => Ok(Self::new(0, position)),
            CursorJson::Text(text) => text.parse(),
        }
    }
}

/// The changes that one transaction made to the vault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VaultUpdate {
    /// The position of this update in the stream of vault updates.
    pub cursor: VaultCursor,
    /// The id of the transaction that caused the update.
    pub tx: TxId,
    /// The states that the transaction added to the vault.
    pub produced: Vec<State>,
    /// The vault states that the transaction consumed.
    pub consumed: Vec<State>,
    /// The time at which the transaction was recorded.
    pub recorded_at: Timestamp,
    /// True if the transaction's changes are too large for one update, and continue in the next.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
}

/// A batch of vault updates.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VaultUpdates {
    /// The cursor to pass in the next request, to receive the updates after this batch.
    pub cursor: VaultCursor,
    /// The vault updates, oldest first.
    pub updates: Vec<VaultUpdate>,
}

/// A transaction stored by the node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Transaction {
    /// The id of the transaction.
    pub id: TxId,
    /// The transaction with its signatures.
    pub signed: SignedTransaction,
    /// Whether the transaction is final. It is false while the transaction awaits notarisation.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// The time at which the node recorded the transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recorded_at: Option<Timestamp>,
    /// The transaction's components as human-readable JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Value>,
}

impl Transaction {
    /// Converts a recorded transaction to its API form and fills in [`Transaction::content`].
    /// `read` decodes a state to JSON, or returns `None` if no application knows its type.
    pub fn new(
        signed: SignedTransaction,
        is_final: bool,
        recorded_at: Option<Timestamp>,
        read: impl Fn(&TransactionState) -> Option<Value>,
    ) -> Self {
        let view = TransactionView::from_signed(&signed, read);
        Self {
            id: signed.id(),
            content: serde_json::to_value(view).ok(),
            signed,
            is_final,
            recorded_at,
        }
    }
}

/// A filter for listing attachments. An empty filter matches all attachments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AttachmentQuery {
    /// Matches attachments from this uploader, written as `user NAME` or `flow ID`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("pattern" = r"^(user|flow) [^\x00]*$"))]
    pub uploader: Option<String>,
    /// Matches attachments stored at or after this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Timestamp>,
    /// Matches attachments stored before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// The metadata of an attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AttachmentInfo {
    /// The attachment's id, which is the hash of its contents.
    pub id: AttachmentId,
    /// The size of the attachment, in bytes.
    pub size: u64,
    /// The first uploader of the attachment: `user NAME`, or `flow ID` if a flow recorded it.
    pub uploader: String,
    /// The time at which the attachment was stored, according to the database's clock.
    pub stored_at: Timestamp,
}

/// One identity in a network map entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    /// The identity's legal name and public key.
    pub party: Party,
    /// The DER certificate chain, starting with the identity's own certificate. In JSON, each
    /// certificate is base64.
    #[serde(with = "base64_list")]
    #[schemars(with = "Vec<String>")]
    pub certificates: Vec<Vec<u8>>,
}

/// A node's entry in the network map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeInfo {
    /// The addresses at which the node listens, as `host:port`.
    pub addresses: Vec<String>,
    /// The node's identities. The first one is its main legal identity.
    pub legal_identities: Vec<Identity>,
    /// The platform version that the node runs.
    pub platform_version: u32,
    /// A serial number that increases with each new version of the entry.
    pub serial: u64,
}

/// A snapshot of the network map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NetworkMap {
    /// The hash of the entries. A request for updates that passes this hash returns once the
    /// entries differ.
    pub hash: SecureHash,
    /// The entries of all nodes in the network map.
    pub nodes: Vec<NodeInfo>,
}

impl NetworkMap {
    /// Creates a network map and computes its hash. The same entries in the same order give the
    /// same hash on every node instance.
    pub fn new(nodes: Vec<NodeInfo>) -> Self {
        let bytes = serde_json::to_vec(&nodes).unwrap_or_default();
        Self { hash: SecureHash::sha256(&bytes), nodes }
    }
}

/// A change to one node's entry in the network map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum NetworkMapChange {
    /// A node was added to the network map.
    Added {
        /// The entry of the added node.
        node: NodeInfo,
    },
    /// A node's entry in the network map changed.
    Modified {
        /// The node's new entry.
        node: NodeInfo,
        /// The node's previous entry.
        previous_node: NodeInfo,
    },
    /// A node was removed from the network map.
    Removed {
        /// The last entry of the removed node.
        node: NodeInfo,
    },
}

/// A node's current network parameters and any proposed update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NetworkParameters {
    /// The hash by which transactions refer to the current network parameters.
    pub hash: SecureHash,
    /// The network parameters that are currently in effect.
    pub parameters: network::NetworkParameters,
    /// The proposed update to the network parameters, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<ParametersUpdate>,
}

/// A proposed update to the network parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ParametersUpdate {
    /// The hash of the proposed parameters, which an operator passes to accept them.
    pub hash: SecureHash,
    /// The proposed network parameters.
    pub parameters: network::NetworkParameters,
    /// The proposer's description of the change and its reason.
    pub description: String,
    /// The deadline for accepting the update, and the time at which accepted parameters take
    /// effect.
    pub update_deadline: Timestamp,
    /// Whether an operator of this node has accepted the update.
    pub accepted: bool,
}

/// The current role of a node instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    /// The instance is starting and does not serve requests yet.
    Starting,
    /// The instance is a standby that is ready to take over from the active instance.
    Standby,
    /// The instance is active and serves requests.
    Active,
    /// The instance serves only queries.
    ReadOnly,
    /// The instance is shutting down.
    Stopping,
}

/// A lease and the node instance that holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Lease {
    /// The name of the resource that the lease protects.
    pub resource: String,
    /// The host, directory and process of the instance that holds the lease.
    pub holder: String,
    /// The lease generation, which serves as the fencing token.
    pub generation: u64,
    /// The time of the last lease renewal, according to the database's clock.
    pub renewed_at: Timestamp,
}

/// The status of the outbound message queue to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerQueue {
    /// The legal name of the peer.
    pub peer: X500Name,
    /// The number of messages waiting to be delivered to the peer.
    pub queued: u64,
    /// Whether the node is currently connected to the peer.
    pub connected: bool,
    /// The time at which the oldest waiting message was queued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_at: Option<Timestamp>,
    /// The most recent connection error, if the peer is not connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

/// An application that the node has loaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppInfo {
    /// The name of the application.
    pub name: String,
    /// The version of the application.
    pub version: String,
}

/// Diagnostic information about a node instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Diagnostics {
    /// The release version of the node software.
    pub version: String,
    /// The source revision that the node was built from.
    pub revision: String,
    /// The platform version that the node runs.
    pub platform_version: u32,
    /// The legal name of the node.
    pub legal_name: X500Name,
    /// Identifies this process among the instances of the node.
    pub instance: String,
    /// The current role of this instance.
    pub role: Role,
    /// The lease that allows the node to write to its database, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Lease>,
    /// The number of flows in each lifecycle state.
    pub flows_by_state: BTreeMap<FlowState, u64>,
    /// The outbound message queues, one per peer.
    pub queues: Vec<PeerQueue>,
    /// Whether flow draining mode is enabled.
    pub draining: bool,
    /// Whether the node will shut down once its flows have finished.
    pub stops_when_drained: bool,
    /// The time at which the process started.
    pub started_at: Timestamp,
    /// The applications that the node has loaded.
    pub apps: Vec<AppInfo>,
}

/// How long the node waits for an event before it responds, in milliseconds (at most 30000).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct WaitMillis(pub u64);

impl WaitMillis {
    /// The longest time that one long poll waits.
    pub const MAX: Self = Self(30_000);

    /// Returns the time to wait, limited to [`WaitMillis::MAX`].
    pub fn duration(self) -> Duration {
        Duration::from_millis(self.0.min(Self::MAX.0))
    }
}

/// Computes the id of an attachment, which is the hash of its contents.
pub fn attachment_id(bytes: &[u8]) -> AttachmentId {
    AttachmentId::from(SecureHash::sha256(bytes))
}

mod base64_bytes {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(deserializer)?;
        STANDARD.decode(text).map_err(serde::de::Error::custom)
    }
}

mod base64_list {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        list: &[Vec<u8>],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(list.iter().map(|bytes| STANDARD.encode(bytes)))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<Vec<u8>>, D::Error> {
        Vec::<String>::deserialize(deserializer)?
            .into_iter()
            .map(|text| STANDARD.decode(text).map_err(serde::de::Error::custom))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn flow_ids_are_read_as_logs_and_people_write_them(bytes: [u8; 16]) {
            let id = FlowId::from_bytes(bytes);
            let bare = hex::encode(bytes);
            for text in [id.to_string(), id.to_string().to_uppercase(), bare, format!("[{id}]")] {
                prop_assert_eq!(text.parse(), Ok(id.clone()));
            }
        }

        #[test]
        fn no_text_is_a_panic(text: String) {
            let _ = text.parse::<FlowId>();
            let _ = ClientId::new(text);
        }
    }

    #[test]
    fn invalid_ids_are_rejected() {
        let good = FlowId::from_bytes([1; 16]).to_string();
        for bad in ["", "[", "]", &good[1..], &good.replace('-', "_"), &good.replace('0', "g")] {
            assert!(bad.parse::<FlowId>().is_err(), "{bad}");
        }
        for bad in ["", "a\nb", &"x".repeat(MAX_CLIENT_ID_BYTES + 1)] {
            assert_eq!(ClientId::new(bad), Err(IdError::ClientId), "{bad}");
        }
        let unknown = serde_json::from_str::<StartFlow>(r#"{"flow":"a.B","args":{}}"#);
        assert!(unknown.unwrap_err().to_string().contains("args"));
    }
}
