//! Converts between the API's data types and their protobuf messages.
//!
//! Only this crate and the node's gRPC server use the generated types. Conversion to protobuf
//! cannot fail. Conversion from protobuf validates every field, and the error names the invalid
//! field.
//!
//! Start reading at [`Wire`]. It is implemented first for field types, and then field by field for
//! messages. A new data type usually needs only one `message!` line.

mod abridge;
mod codec;

use std::collections::BTreeMap;
use std::fmt::Display;

use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::vault::{
    AggregateQuery, AggregateValue, Group, PageCursor, StateStatus, VaultQuery,
};
use quorate_ledger::{
    AttachmentId, ContractRef, SignedTransaction, StateRef, Timestamp, TxId, network,
};
use serde_json::Value;

pub use self::codec::BytesCodec;
use crate::api;

/// The generated messages and client of the protobuf package `quorate.rpc.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod proto {
    tonic::include_proto!("quorate.rpc.v1");
}

/// The error returned when a received protobuf message has an invalid field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct WireError {
    /// The name of the invalid field.
    pub field: &'static str,
    /// The reason why the field is invalid.
    pub reason: String,
}

impl WireError {
    pub(crate) fn new(field: &'static str, reason: impl Display) -> Self {
        let mut reason = reason.to_string();
        if let Some((end, _)) = reason.char_indices().nth(MAX_REASON_CHARS) {
            reason.truncate(end);
        }
        Self { field, reason }
    }
}

/// The maximum length of an error reason, in characters. The limit is needed because the reason may
/// quote untrusted input.
const MAX_REASON_CHARS: usize = 300;

type WireResult<T> = Result<T, WireError>;

/// A type that is sent as the protobuf type `P`, which is a message or the type of a field.
pub trait Wire<P>: Sized {
    /// Converts the value to its protobuf form.
    fn into_proto(self) -> P;

    /// Validates and converts a received value. `field` names the value in the error.
    fn from_proto(field: &'static str, value: P) -> WireResult<Self>;
}

/// Validates and converts a received message.
pub fn decode<P, T: Wire<P>>(message: P) -> WireResult<T> {
    T::from_proto("message", message)
}

fn missing(field: &'static str) -> WireError {
    WireError::new(field, "is missing")
}

fn parse_text<T: std::str::FromStr<Err: Display>>(
    field: &'static str,
    text: &str,
) -> WireResult<T> {
    text.parse().map_err(|error| WireError::new(field, error))
}

fn parse_json<T: serde::de::DeserializeOwned>(field: &'static str, text: &str) -> WireResult<T> {
    let size = text.len();
    let limit = api::MAX_JSON_BYTES;
    if size > limit {
        let reason = format!("{size} bytes of JSON exceed the limit of {limit} bytes");
        return Err(WireError::new(field, reason));
    }
    serde_json::from_str(text).map_err(|error| WireError::new(field, error))
}

/// Parses JSON that a client has sent.
fn parse_request_json<T: serde::de::DeserializeOwned>(
    field: &'static str,
    text: &str,
) -> WireResult<T> {
    check_json_values(field, text.as_bytes())?;
    parse_json(field, text)
}

/// Rejects JSON text that has more than [`api::MAX_JSON_VALUES`] values, a number that parsing would
/// [round](is_rounded), or a key that `serde_json` reserves. An empty array or object counts as having
/// one element. `field` names the text in the error.
pub fn check_json_values(field: &'static str, json: &[u8]) -> Result<(), WireError> {
    let mut values = 0;
    let mut rest = json;
    while let Some(byte) = rest.first() {
        let mut length = 1;
        match byte {
            b'"' => {
                length = string_length(rest);
                let (string, after) = rest.split_at(length);
                if after.trim_ascii_start().starts_with(b":") && is_reserved_key(string) {
                    let reason = format!("a key must not start with {RESERVED_KEY_PREFIX}");
                    return Err(WireError::new(field, reason));
                }
            }
            b'[' | b'{' | b',' => values += 1,
            b'-' | b'0'..=b'9' => {
                let is_part = |it: &&u8| it.is_ascii_digit() || b".eE+-".contains(it);
                length = rest.iter().take_while(is_part).count();
                let number = String::from_utf8_lossy(&rest[..length]);
                if is_rounded(&number) {
                    let reason = format!("write this number in quotes, or it is rounded: {number}");
                    return Err(WireError::new(field, reason));
                }
            }
            _ => {}
        }
        rest = &rest[length..];
    }
    let limit = api::MAX_JSON_VALUES;
    if values > limit {
        let reason = format!("{values} JSON values exceed the limit of {limit}");
        return Err(WireError::new(field, reason));
    }
    Ok(())
}

/// Returns the length of the JSON string at the start of `json`, including its quotes. An unterminated
/// string takes the whole input.
fn string_length(json: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    json.len()
}

/// `serde_json` parses the string under such a key as more JSON, if any crate in the build enables its
/// feature `raw_value` or `arbitrary_precision`. That JSON would escape [`check_json_values`].
const RESERVED_KEY_PREFIX: &str = "$serde_json::private::";

/// Decodes the quoted key first, because any of its characters may be escaped.
fn is_reserved_key(quoted: &[u8]) -> bool {
    matches!(quoted.get(1), Some(b'$' | b'\\'))
        && serde_json::from_slice::<String>(quoted)
            .is_ok_and(|key| key.starts_with(RESERVED_KEY_PREFIX))
}

/// Returns whether a JSON number has more digits than a 64-bit integer or an `f64` can hold. After
/// parsing, nothing would show that `1.000000000000000001` was not `1.0`.
pub fn is_rounded(number: &str) -> bool {
    let significant_digits = |text: &str| {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
    };
    number.parse::<u64>().is_err()
        && number.parse::<i64>().is_err()
        && number.parse::<f64>().is_ok_and(|parsed| {
            significant_digits(&format!("{parsed:e}")) != significant_digits(number)
        })
}

/// Implements [`Wire`] for each listed type from two closures, one per direction.
macro_rules! convert {
    ($($Type:ty),+ => $Proto:ty: $encode:expr, $decode:expr) => {$(
        impl Wire<$Proto> for $Type {
            fn into_proto(self) -> $Proto {
                let encode: fn(Self) -> $Proto = $encode;
                encode(self)
            }

            fn from_proto(field: &'static str, value: $Proto) -> WireResult<Self> {
                let decode: fn(&'static str, $Proto) -> WireResult<Self> = $decode;
                decode(field, value)
            }
        }
    )+};
}

/// Implements [`Wire`] for a struct by converting each field. `a as b` means that the field `a` is
/// called `b` in the message. `without c` names a field that only the message has.
macro_rules! message {
    ($Type:ty => $Message:ident { $($field:ident $(as $renamed:ident)?),* $(,)? }
        $(without $extra:ident)?) => {
        impl Wire<proto::$Message> for $Type {
            fn into_proto(self) -> proto::$Message {
                $(let $field = self.$field.into_proto();)*
                proto::$Message { $($($renamed:)? $field,)* $($extra: Default::default())? }
            }

            fn from_proto(_: &'static str, message: proto::$Message) -> Result<Self, WireError> {
                let proto::$Message { $($($renamed:)? $field,)* $($extra: _)? } = message;
                Ok(Self {$(
                    $field: {
                        let name = [$(stringify!($renamed),)? stringify!($field)][0];
                        Wire::from_proto(name, $field)?
                    },
                )*})
            }
        }
    };
}
pub(crate) use message;

/// Implements [`Wire`] for a value that is the only field of a message.
macro_rules! wrapper {
    ($Type:ty => $Message:ident.$field:ident) => {
        convert!($Type => proto::$Message:
            |value| proto::$Message { $field: value.into_proto() },
            |_, message| Wire::from_proto(stringify!($field), message.$field));
    };
}

/// Implements [`Wire`] for a nested message that must be present. Protobuf makes each one optional.
macro_rules! required {
    ($Type:ty => $Message:ident) => {
        convert!($Type => Option<proto::$Message>:
            |value| Some(value.into_proto()),
            |field, message| decode(message.ok_or_else(|| missing(field))?));
    };
}

/// Implements [`Wire`] for an enum whose variants have the same names in protobuf.
macro_rules! enumeration {
    ($Enum:ident { $($Variant:ident),* $(,)? }) => {
        convert!(api::$Enum => i32:
            |value| match value {
                $(api::$Enum::$Variant => proto::$Enum::$Variant.into(),)*
            },
            |field, number| match proto::$Enum::try_from(number).unwrap_or_default() {
                $(proto::$Enum::$Variant => Ok(api::$Enum::$Variant),)*
                proto::$Enum::Unspecified => Err(missing(field)),
            });
    };
}

// Field types.

convert!(bool => bool: |value| value, |_, value| Ok(value));
convert!(u32 => u32: |value| value, |_, value| Ok(value));
convert!(u64 => u64: |value| value, |_, value| Ok(value));
convert!(String => String: |value| value, |_, value| Ok(value));
convert!(Vec<u8> => Vec<u8>: |value| value, |_, value| Ok(value));
convert!(Timestamp => i64: |time| time.as_micros(), |_, micros| Ok(Timestamp::from_micros(micros)));
convert!(api::FlowId, api::ClientId, TxId, AttachmentId, StateRef, SecureHash, PublicKey, X500Name
    => String: |value| value.to_string(), |field, text| parse_text(field, &text));
// Serialising these types cannot fail.
convert!(Value, network::NetworkParameters => String:
    |value| serde_json::to_string(&value).unwrap_or_default(),
    |field, text| parse_json(field, &text));
convert!(PageCursor => String: |cursor| cursor.0, |_, text| Ok(PageCursor(text)));
convert!(VaultQuery, AggregateQuery => String:
    |query| serde_json::to_string(&query).unwrap_or_default(),
    |field, text| parse_request_json(field, &text));
required!(Party => Party);
required!(api::State => State);

impl<P, T: Wire<P>> Wire<Option<P>> for Option<T> {
    fn into_proto(self) -> Option<P> {
        self.map(T::into_proto)
    }

    fn from_proto(field: &'static str, value: Option<P>) -> WireResult<Self> {
        value.map(|value| T::from_proto(field, value)).transpose()
    }
}

impl<P, T: Wire<P>> Wire<Vec<P>> for Vec<T> {
    fn into_proto(self) -> Vec<P> {
        self.into_iter().map(T::into_proto).collect()
    }

    fn from_proto(field: &'static str, items: Vec<P>) -> WireResult<Self> {
        items.into_iter().map(|item| T::from_proto(field, item)).collect()
    }
}

// Replies that hold a single value.

convert!(() => proto::Empty: |()| proto::Empty {}, |_, _| Ok(()));
wrapper!(bool => BoolReply.value);
wrapper!(u64 => CountReply.count);
wrapper!(Timestamp => TimeReply.micros);
wrapper!(AttachmentId => AttachmentIdReply.id);
wrapper!(Option<Party> => PartyReply.party);
wrapper!(X500Name => LegalNameReply.name);
wrapper!(Vec<Party> => PartyList.parties);
wrapper!(Vec<api::FlowStatus> => FlowList.flows);
wrapper!(Vec<api::FinishedFlow> => FinishedFlows.flows);
wrapper!(Vec<api::HospitalRecord> => HospitalList.records);
wrapper!(Vec<api::Checkpoint> => Checkpoints.checkpoints);
wrapper!(Vec<api::RegisteredFlow> => RegisteredFlowsReply.flows);
wrapper!(Vec<api::AttachmentInfo> => AttachmentList.attachments);
wrapper!(Vec<Group> => GroupList.groups);
wrapper!(Vec<api::NodeInfo> => NetworkMap.nodes);

// Applications.

enumeration!(AppStatus { Current, Superseded, Retired });
message!(api::InstalledApps => InstalledAppsReply { apps, rejected });
message!(api::InstalledApp => InstalledApp {
    name, version, status, package, contract_code, signers, upgrade_deadline, grants,
});
message!(api::AppGrants => AppGrants { read, sign, sign_tear_offs, attachments, fresh_keys });
message!(api::RejectedPackage => RejectedPackage { file, package, reason });

// Flows.

enumeration!(FlowState {
    Running,
    Suspended,
    Hospitalised,
    Paused,
    Completed,
    Failed,
    Killed,
    Gone
});
message!(api::FlowHandle => FlowHandle { flow_id, client_id, reattached });
message!(api::FlowStatus => FlowStatus {
    flow_id, class, client_id, state, progress, waiting_for, started_at, finished_at,
    result as result_json, error, failure, owner,
});
message!(api::FlowFailure => FlowFailure { kind, code, retryable, reported_by });
enumeration!(FailureKind {
    Application,
    InvalidTransaction,
    Conflict,
    Notary,
    Insufficient,
    NotFound,
    TooLarge,
    Unavailable,
    Protocol,
    Internal,
    Killed,
    OutcomeUnknown
});
message!(api::FlowUpdates => FlowUpdates { cursor, all, flows } without more);
message!(api::FinishedFlow => FinishedFlow { client_id, user, flow_id, class, succeeded, finished_at });
message!(api::HospitalRecord => HospitalRecord {
    flow_id, class, admitted_at, attempts, error, treatment, next_attempt_at,
});
message!(api::Checkpoint => Checkpoint { flow_id, class, content as content_json });
message!(api::RegisteredFlow => RegisteredFlow { name, app, parties, schema as schema_json });
enumeration!(FlowOrder { Newest, LongestSuspended });
enumeration!(FlowEventKind { Progress, Waiting, Transaction, Hospitalised, Paused });
message!(api::FlowQuery => FlowQuery {
    states, class, party, text, suspended_before, started_before, order, after, limit,
});
message!(api::FlowPage => FlowPage { flows, remaining, next });
message!(api::FlowEntry => FlowEntry { status, started_by, parties, updated_at });
message!(api::FlowEvent => FlowEvent { at, kind, text });
message!(api::FlowDetails => FlowDetailsReply {
    flow, arguments as arguments_json, timeline, timeline_truncated,
});
required!(api::FlowQuery => FlowQuery);
required!(api::FlowStatus => FlowStatus);
required!(api::FlowEntry => FlowEntry);

impl Wire<proto::StartFlowRequest> for api::StartFlow {
    fn into_proto(self) -> proto::StartFlowRequest {
        proto::StartFlowRequest {
            client_id: self.client_id.into_proto(),
            flow: self.flow,
            arguments_json: self.arguments.into_proto(),
            incarnation: self.incarnation,
        }
    }

    fn from_proto(_: &'static str, request: proto::StartFlowRequest) -> WireResult<Self> {
        let arguments = match request.arguments_json.trim() {
            "" => Value::Object(serde_json::Map::new()),
            text => parse_request_json("arguments_json", text)?,
        };
        Ok(Self {
            client_id: Wire::from_proto("client_id", request.client_id)?,
            flow: request.flow,
            arguments,
            incarnation: request.incarnation,
        })
    }
}

impl Wire<Option<proto::flow_status_request::Key>> for api::FlowKey {
    fn into_proto(self) -> Option<proto::flow_status_request::Key> {
        Some(match self {
            Self::Flow(id) => proto::flow_status_request::Key::FlowId(id.into()),
            Self::Client(id) => proto::flow_status_request::Key::ClientId(id.into()),
        })
    }

    fn from_proto(
        field: &'static str,
        key: Option<proto::flow_status_request::Key>,
    ) -> WireResult<Self> {
        use proto::flow_status_request::Key;
        match key.ok_or_else(|| missing(field))? {
            Key::FlowId(id) => parse_text("flow_id", &id).map(Self::Flow),
            Key::ClientId(id) => parse_text("client_id", &id).map(Self::Client),
        }
    }
}

// The ledger and the vault.

message!(Party => Party { name, owning_key });
message!(api::VaultState => VaultState {
    state, status, recorded_at, consumed_at, consumed_by, locked_by,
});
convert!(api::VaultPage => proto::VaultPage:
|page| abridge::page(proto::VaultPage {
    states: page.states.into_proto(),
    total: page.total.into_proto(),
    number: page.number.into_proto(),
    size: page.size.into_proto(),
    next: page.next.into_proto(),
}),
|_, page| Ok(api::VaultPage {
    states: Wire::from_proto("states", page.states)?,
    total: Wire::from_proto("total", page.total)?,
    number: Wire::from_proto("number", page.number)?,
    size: Wire::from_proto("size", page.size)?,
    next: Wire::from_proto("next", page.next)?,
}));
message!(Group => Group { key, values });
convert!(api::VaultUpdate => proto::VaultUpdate:
|update| abridge::update(proto::VaultUpdate {
    cursor: update.cursor.position,
    incarnation: update.cursor.incarnation,
    revision: update.cursor.revision,
    tx: update.tx.into_proto(),
    produced: update.produced.into_proto(),
    consumed: update.consumed.into_proto(),
    recorded_at: update.recorded_at.into_proto(),
    position_only: false,
    more: update.more,
}),
|_, update| Ok(api::VaultUpdate {
    cursor: api::VaultCursor::new(update.incarnation, update.cursor).with_revision(update.revision),
    tx: Wire::from_proto("tx", update.tx)?,
    produced: Wire::from_proto("produced", update.produced)?,
    consumed: Wire::from_proto("consumed", update.consumed)?,
    recorded_at: Wire::from_proto("recorded_at", update.recorded_at)?,
    more: update.more,
}));
message!(api::Holding => Holding { amount, unit, owner, issuer });
required!(api::Holding => Holding);
message!(api::Balance => Balance { state_type, total, states });
message!(api::Balances => Balances { balances, incomplete });
message!(api::ScheduledFlow => ScheduledFlow { due_at, flow, state });
wrapper!(Vec<api::ScheduledFlow> => ScheduledFlowList.flows);
enumeration!(TransactionStatus { Final, InFlight, Archived, Missing });
convert!(SignedTransaction => Vec<u8>:
    |signed| signed.encode(),
    |field, bytes| SignedTransaction::decode(&bytes).map_err(|error| WireError::new(field, error)));
convert!(api::TransactionDetails => proto::TransactionDetailsReply:
|details| abridge::details(proto::TransactionDetailsReply {
    status: details.status.into_proto(),
    recorded_at: details.recorded_at.into_proto(),
    signed: details.signed.into_proto(),
    states: details.states.into_proto(),
}),
|_, details| Ok(api::TransactionDetails {
    status: Wire::from_proto("status", details.status)?,
    recorded_at: Wire::from_proto("recorded_at", details.recorded_at)?,
    signed: Wire::from_proto("signed", details.signed)?,
    states: Wire::from_proto("states", details.states)?,
}));
message!(api::TransactionOutline => TransactionOutline {
    commands, input_count, output_count, holdings, parents, parent_count,
});
message!(api::TransactionSummary => TransactionSummary { id as tx, status, recorded_at, outline });
wrapper!(Vec<api::TransactionSummary> => TransactionList.transactions);
message!(api::AttachmentQuery => AttachmentQuery { uploader, from, until });
message!(api::AttachmentInfo => AttachmentInfo { id, size, uploader, stored_at });

impl Wire<proto::AggregateValue> for AggregateValue {
    fn into_proto(self) -> proto::AggregateValue {
        use proto::aggregate_value::Value;
        let value = match self {
            Self::Integer(number) => Some(Value::Integer(number.to_string())),
            Self::Decimal(text) => Some(Value::Decimal(text)),
            Self::Text(text) => Some(Value::Text(text)),
            Self::Bytes(bytes) => Some(Value::Binary(bytes)),
            Self::Null => None,
        };
        proto::AggregateValue { value }
    }

    fn from_proto(field: &'static str, message: proto::AggregateValue) -> WireResult<Self> {
        use proto::aggregate_value::Value;
        Ok(match message.value {
            Some(Value::Integer(text)) => Self::Integer(parse_text(field, &text)?),
            Some(Value::Decimal(text)) => Self::Decimal(text),
            Some(Value::Text(text)) => Self::Text(text),
            Some(Value::Binary(bytes)) => Self::Bytes(bytes),
            None => Self::Null,
        })
    }
}

impl Wire<i32> for StateStatus {
    fn into_proto(self) -> i32 {
        match self {
            Self::Consumed => proto::StateStatus::Consumed.into(),
            // A stored state is either consumed or unconsumed. `All` occurs only in queries.
            Self::Unconsumed | Self::All => proto::StateStatus::Unconsumed.into(),
        }
    }

    fn from_proto(field: &'static str, number: i32) -> WireResult<Self> {
        match proto::StateStatus::try_from(number).unwrap_or_default() {
            proto::StateStatus::Unspecified => Err(missing(field)),
            proto::StateStatus::Unconsumed => Ok(Self::Unconsumed),
            proto::StateStatus::Consumed => Ok(Self::Consumed),
        }
    }
}

impl Wire<proto::State> for api::State {
    fn into_proto(self) -> proto::State {
        proto::State {
            reference: self.reference.into_proto(),
            contract: self.contract.name,
            contract_code: self.contract.code.into_proto(),
            state_type: self.state_type,
            data: self.data,
            participants: self.participants.into_proto(),
            notary: self.notary.into_proto(),
            content_json: self.content.into_proto(),
        }
    }

    fn from_proto(_: &'static str, state: proto::State) -> WireResult<Self> {
        Ok(Self {
            reference: Wire::from_proto("reference", state.reference)?,
            contract: ContractRef {
                name: state.contract,
                code: Wire::from_proto("contract_code", state.contract_code)?,
            },
            state_type: state.state_type,
            data: state.data,
            participants: Wire::from_proto("participants", state.participants)?,
            notary: Wire::from_proto("notary", state.notary)?,
            content: Wire::from_proto("content_json", state.content_json)?,
        })
    }
}

impl Wire<proto::TransactionReply> for api::Transaction {
    fn into_proto(self) -> proto::TransactionReply {
        abridge::transaction(proto::TransactionReply {
            tx: self.id.into_proto(),
            signed: self.signed.encode(),
            r#final: self.is_final,
            recorded_at: self.recorded_at.into_proto(),
            content_json: self.content.into_proto(),
        })
    }

    fn from_proto(_: &'static str, reply: proto::TransactionReply) -> WireResult<Self> {
        let signed = SignedTransaction::decode(&reply.signed)
            .map_err(|error| WireError::new("signed", error))?;
        let id: TxId = parse_text("tx", &reply.tx)?;
        if signed.id() != id {
            let reason = "does not match the id of the signed transaction";
            return Err(WireError::new("tx", reason));
        }
        Ok(Self {
            id,
            signed,
            is_final: reply.r#final,
            recorded_at: Wire::from_proto("recorded_at", reply.recorded_at)?,
            content: Wire::from_proto("content_json", reply.content_json)?,
        })
    }
}

// Instances and failover.

convert!(api::Partitions => u64: |set| set.0, |_, mask| Ok(api::Partitions(mask)));
message!(api::InstanceStatus => InstanceStatus {
    instance, role, release, generation, renewed_millis_ago, partitions, drained, preferred,
    web_url, operations_url,
});
message!(api::FailoverHistory => FailoverHistoryReply {
    mode, instance, now, failback_delay_millis, handover_backoff_millis, instances, periods,
    transfers,
});
message!(api::OwnershipPeriod => OwnershipPeriod {
    instance, generation, partitions, from, until,
});
message!(api::OwnershipTransfer => OwnershipTransfer {
    from, to, generation, partitions, reason, error_code, planned, lost_at, gained_at, gap_millis,
});

// The node and its network.

message!(api::Identity => Identity { party, certificates });
message!(api::NodeInfo => NodeInfoReply {
    addresses, legal_identities as identities, platform_version, serial,
});
message!(api::NetworkParameters => NetworkParametersReply {
    hash, parameters as parameters_json, update,
});
message!(api::ParametersUpdate => ParametersUpdate {
    hash, parameters as parameters_json, description, update_deadline, accepted,
});
message!(api::Lease => Lease { resource, holder, generation, renewed_at });
message!(api::PeerQueue => PeerQueue { peer, queued, connected, oldest_at, last_error });
wrapper!(Vec<api::PeerQueue> => PeerQueueList.queues);
message!(api::NodeOverview => NodeOverviewReply {
    legal_name, instance, mode, health, summary, warnings, instances, databases, notaries, peers,
    peer_count,
});
enumeration!(NodeHealth { Healthy, Degraded, Unavailable });
message!(api::NodeWarning => NodeWarning { code, critical, message, remedy });
message!(api::InstanceOverview => InstanceOverview {
    instance, role, release, partitions, drained, preferred,
});
message!(api::DatabaseOverview => DatabaseOverview {
    engine, url, failure, quarantine, replicas, slots, synchronous,
});
enumeration!(Reachability { Unknown, Up, NotSigning, Down });
message!(api::PeerOverview => PeerOverview { name, reachability, queued, stalled });
enumeration!(NotaryKind { Single, SharedDatabase, Cluster });
message!(api::NotaryOverview => NotaryOverview { name, validating, kind, workers });
message!(api::NotaryWorker => NotaryWorker {
    name, reachability, round_trip_micros, problem, counters,
});
message!(api::NotaryCounters => NotaryCounters {
    signed, conflicts, queued, applied_blocks, lag_blocks,
});
message!(api::NotaryStatus => NotaryStatusReply { notaries, conflicts });
message!(api::NotaryConflict => NotaryConflict { at, worker, requester, tx, state, state_count });
message!(api::ActivitySample => ActivitySample {
    at, interval_millis, completed, failed, mean_micros, p95_micros, unfinished, stuck, hospitalised,
    outbound, notarised, notary_batch_micros, notary_queued, commit_micros, round_trip_micros,
    database_bytes, replication_lag_micros,
});
message!(api::NodeActivity => NodeActivityReply { since, until, step_seconds, samples, latest });
message!(api::NodeConfiguration => NodeConfigurationReply { instance, settings, warnings });
message!(api::ConfigurationSetting => ConfigurationSetting { key, value, source });
message!(api::AuditPage => AuditLogReply { records, next });
message!(api::AuditRecord => AuditRecord { at, user, interface, action, parameters, allowed });
message!(api::AppInfo => App { name, version });
message!(api::Diagnostics => DiagnosticsReply {
    version, revision, platform_version, legal_name, instance, role, lease, flows_by_state, queues,
    draining, stops_when_drained, started_at, apps,
});

/// Every role of a node instance, such as active or standby, with its name in protobuf messages.
const ROLES: [(api::Role, &str); 5] = [
    (api::Role::Starting, "STARTING"),
    (api::Role::Standby, "STANDBY"),
    (api::Role::Active, "ACTIVE"),
    (api::Role::ReadOnly, "READ_ONLY"),
    (api::Role::Stopping, "STOPPING"),
];

impl Wire<String> for api::Role {
    fn into_proto(self) -> String {
        let found = ROLES.iter().find(|(role, _)| *role == self);
        found.map_or("STARTING", |(_, name)| name).to_owned()
    }

    fn from_proto(field: &'static str, text: String) -> WireResult<Self> {
        let found = ROLES.iter().find(|(_, name)| *name == text);
        found.map(|(role, _)| *role).ok_or_else(|| missing(field))
    }
}

/// A protobuf map cannot have enum keys, so the keys are the names of the enum's values.
impl Wire<BTreeMap<String, u64>> for BTreeMap<api::FlowState, u64> {
    fn into_proto(self) -> BTreeMap<String, u64> {
        let named = self.into_iter().map(|(state, count)| {
            let number: i32 = state.into_proto();
            let state = proto::FlowState::try_from(number).unwrap_or_default();
            (state.as_str_name().to_owned(), count)
        });
        named.collect()
    }

    fn from_proto(field: &'static str, counts: BTreeMap<String, u64>) -> WireResult<Self> {
        let counts = counts.into_iter().map(|(name, count)| {
            let state = proto::FlowState::from_str_name(&name)
                .ok_or_else(|| WireError::new(field, "contains an unknown flow state"))?;
            Ok((api::FlowState::from_proto(field, i32::from(state))?, count))
        });
        counts.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_inside_a_string_cannot_escape_the_checks() {
        let check = |json: &str| check_json_values("body", json.as_bytes());
        for smuggled in [
            r#"{"$serde_json::private::RawValue":"1.000000000000000001"}"#,
            r#"[{"\u0024serde_json::private::RawValue" : "[0,0]"}]"#,
            r#"{"a":"\\","b":{"$serde\u005fjson::private::Number":"1"}}"#,
        ] {
            assert!(check(smuggled).is_err(), "{smuggled}");
        }
        for harmless in [r#"{"$ref":"$serde_json::private::RawValue"}"#, r#"{"\"#, "\""] {
            assert!(check(harmless).is_ok(), "{harmless}");
        }
    }

    #[test]
    fn only_numbers_that_parsing_preserves_are_accepted() {
        let check = |value: &str| check_json_values("body", format!("[true, {value}]").as_bytes());
        for exact in [
            "100.50",
            "0.0",
            "-1.50E+3",
            "0.30000000000000004",
            "18446744073709551615",
            "-9223372036854775808",
            "1.50000000000000000000000",
            r#""1.000000000000000001""#,
            r#""\" 1.000000000000000001""#,
        ] {
            assert!(check(exact).is_ok(), "{exact}");
        }
        for rounded in [
            "1.000000000000000001",
            "-0.99999999999999999",
            "1000000000000000001e-18",
            "100000000000000000001",
            "-9223372036854775809",
            "1e-400",
            r#"{"a\\": 10000000000.00000001}"#,
        ] {
            assert!(check(rounded).is_err(), "{rounded}");
        }
    }
}
