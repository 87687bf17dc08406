//! Converts between the API's data types and their protobuf messages.
//!
//! Only this crate and the node's gRPC server use the generated types. Conversion to protobuf
//! cannot fail. Conversion from protobuf validates every field, and the error names the invalid
//! field.

use std::fmt::Display;
use std::str::FromStr;

use quorate_identity::Party;
use quorate_ledger::vault::{Cursor, StateStatus};
use quorate_ledger::{ContractRef, SignedTransaction, Timestamp};
use serde_json::Value;

use crate::api;

/// The generated messages, client and server of the protobuf package `quorate.rpc.v1`.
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
    fn new(field: &'static str, reason: impl Display) -> Self {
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

/// Parses a string field of a protobuf message with [`FromStr`]. `field` names the field in the
/// error.
pub fn parse_field<T>(field: &'static str, text: &str) -> WireResult<T>
where
    T: FromStr,
    T::Err: Display,
{
    text.parse().map_err(|error| WireError::new(field, error))
}

/// Parses a string field that contains JSON, after checking its size limit.
pub fn parse_json<T: serde::de::DeserializeOwned>(
    field: &'static str,
    text: &str,
) -> WireResult<T> {
    if text.len() > api::MAX_JSON_BYTES {
        return Err(WireError::new(
            field,
            format_args!(
                "{} bytes of JSON exceed the limit of {} bytes",
                text.len(),
                api::MAX_JSON_BYTES
            ),
        ));
    }
    serde_json::from_str(text).map_err(|error| WireError::new(field, error))
}

/// Serialises a value whose conversion to JSON cannot fail.
fn to_json_string<T: serde::Serialize>(value: &T) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

fn parse_optional_json(field: &'static str, text: Option<String>) -> WireResult<Option<Value>> {
    text.map(|text| parse_json(field, &text)).transpose()
}

fn required<T>(field: &'static str, value: Option<T>) -> WireResult<T> {
    value.ok_or_else(|| WireError::new(field, "is missing"))
}

fn timestamp(micros: i64) -> Timestamp {
    Timestamp::from_micros(micros)
}

fn convert_list<P, T: TryFrom<P, Error = WireError>>(items: Vec<P>) -> WireResult<Vec<T>> {
    items.into_iter().map(T::try_from).collect()
}

/// Validates the `client_id` field of a received message.
pub fn client_id(text: String) -> WireResult<api::ClientId> {
    api::ClientId::new(text).map_err(|error| WireError::new("client_id", error))
}

impl From<api::StartFlow> for proto::StartFlowRequest {
    fn from(request: api::StartFlow) -> Self {
        Self {
            client_id: request.client_id.map(String::from),
            flow: request.flow,
            arguments_json: request.arguments.to_string(),
        }
    }
}

impl TryFrom<proto::StartFlowRequest> for api::StartFlow {
    type Error = WireError;

    fn try_from(request: proto::StartFlowRequest) -> WireResult<Self> {
        let arguments = match request.arguments_json.trim() {
            "" => Value::Object(serde_json::Map::new()),
            text => parse_json("arguments_json", text)?,
        };
        Ok(Self {
            client_id: request.client_id.map(client_id).transpose()?,
            flow: request.flow,
            arguments,
        })
    }
}

impl From<api::FlowHandle> for proto::FlowHandle {
    fn from(handle: api::FlowHandle) -> Self {
        Self {
            flow_id: handle.flow_id.into(),
            client_id: handle.client_id.map(String::from),
            reattached: handle.reattached,
        }
    }
}

impl TryFrom<proto::FlowHandle> for api::FlowHandle {
    type Error = WireError;

    fn try_from(handle: proto::FlowHandle) -> WireResult<Self> {
        Ok(Self {
            flow_id: parse_field("flow_id", &handle.flow_id)?,
            client_id: handle.client_id.map(client_id).transpose()?,
            reattached: handle.reattached,
        })
    }
}

impl From<api::FlowKey> for proto::flow_status_request::Key {
    fn from(key: api::FlowKey) -> Self {
        match key {
            api::FlowKey::Flow(id) => Self::FlowId(id.into()),
            api::FlowKey::Client(id) => Self::ClientId(id.into()),
        }
    }
}

impl TryFrom<Option<proto::flow_status_request::Key>> for api::FlowKey {
    type Error = WireError;

    fn try_from(key: Option<proto::flow_status_request::Key>) -> WireResult<Self> {
        match required("key", key)? {
            proto::flow_status_request::Key::FlowId(id) => {
                Ok(Self::Flow(parse_field("flow_id", &id)?))
            }
            proto::flow_status_request::Key::ClientId(id) => Ok(Self::Client(client_id(id)?)),
        }
    }
}

impl From<api::FlowState> for proto::FlowState {
    fn from(state: api::FlowState) -> Self {
        match state {
            api::FlowState::Running => Self::Running,
            api::FlowState::Suspended => Self::Suspended,
            api::FlowState::Hospitalised => Self::Hospitalised,
            api::FlowState::Paused => Self::Paused,
            api::FlowState::Completed => Self::Completed,
            api::FlowState::Failed => Self::Failed,
            api::FlowState::Killed => Self::Killed,
            api::FlowState::Gone => Self::Gone,
        }
    }
}

impl TryFrom<proto::FlowState> for api::FlowState {
    type Error = WireError;

    fn try_from(state: proto::FlowState) -> WireResult<Self> {
        match state {
            proto::FlowState::Unspecified => Err(WireError::new("state", "is missing")),
            proto::FlowState::Running => Ok(Self::Running),
            proto::FlowState::Suspended => Ok(Self::Suspended),
            proto::FlowState::Hospitalised => Ok(Self::Hospitalised),
            proto::FlowState::Paused => Ok(Self::Paused),
            proto::FlowState::Completed => Ok(Self::Completed),
            proto::FlowState::Failed => Ok(Self::Failed),
            proto::FlowState::Killed => Ok(Self::Killed),
            proto::FlowState::Gone => Ok(Self::Gone),
        }
    }
}

impl From<api::FlowStatus> for proto::FlowStatus {
    fn from(flow: api::FlowStatus) -> Self {
        Self {
            flow_id: flow.flow_id.into(),
            class: flow.class,
            client_id: flow.client_id.map(String::from),
            state: proto::FlowState::from(flow.state).into(),
            progress: flow.progress,
            waiting_for: flow.waiting_for,
            started_at: flow.started_at.as_micros(),
            finished_at: flow.finished_at.map(|instant| instant.as_micros()),
            result_json: flow.result.map(|value| value.to_string()),
            error: flow.error,
            owner: flow.owner,
        }
    }
}

impl TryFrom<proto::FlowStatus> for api::FlowStatus {
    type Error = WireError;

    fn try_from(flow: proto::FlowStatus) -> WireResult<Self> {
        Ok(Self {
            flow_id: parse_field("flow_id", &flow.flow_id)?,
            state: flow.state().try_into()?,
            class: flow.class,
            client_id: flow.client_id.map(client_id).transpose()?,
            progress: flow.progress,
            waiting_for: flow.waiting_for,
            started_at: timestamp(flow.started_at),
            finished_at: flow.finished_at.map(timestamp),
            result: parse_optional_json("result_json", flow.result_json)?,
            error: flow.error,
            owner: flow.owner,
        })
    }
}

impl TryFrom<proto::FlowList> for Vec<api::FlowStatus> {
    type Error = WireError;

    fn try_from(reply: proto::FlowList) -> WireResult<Self> {
        convert_list(reply.flows)
    }
}

impl TryFrom<proto::FlowUpdates> for api::FlowUpdates {
    type Error = WireError;

    fn try_from(updates: proto::FlowUpdates) -> WireResult<Self> {
        Ok(Self {
            cursor: updates.cursor,
            all: updates.all,
            flows: convert_list(updates.flows)?,
        })
    }
}

impl From<Vec<api::FinishedFlow>> for proto::FinishedFlows {
    fn from(flows: Vec<api::FinishedFlow>) -> Self {
        let flows = flows.into_iter().map(|flow| proto::FinishedFlow {
            client_id: flow.client_id.into(),
            flow_id: flow.flow_id.into(),
            class: flow.class,
            succeeded: flow.succeeded,
            finished_at: flow.finished_at.map(|instant| instant.as_micros()),
        });
        Self {
            flows: flows.collect(),
        }
    }
}

impl TryFrom<proto::FinishedFlows> for Vec<api::FinishedFlow> {
    type Error = WireError;

    fn try_from(reply: proto::FinishedFlows) -> WireResult<Self> {
        let flows = reply.flows.into_iter().map(|flow| {
            Ok(api::FinishedFlow {
                client_id: client_id(flow.client_id)?,
                flow_id: parse_field("flow_id", &flow.flow_id)?,
                class: flow.class,
                succeeded: flow.succeeded,
                finished_at: flow.finished_at.map(timestamp),
            })
        });
        flows.collect()
    }
}

impl From<api::FlowControl> for proto::FlowControl {
    fn from(action: api::FlowControl) -> Self {
        match action {
            api::FlowControl::PauseAll => Self::PauseAll,
            api::FlowControl::PauseAllHospitalized => Self::PauseAllHospitalized,
            api::FlowControl::RetryAllPaused => Self::RetryAllPaused,
            api::FlowControl::RetryAllPausedHospitalized => Self::RetryAllPausedHospitalized,
        }
    }
}

impl TryFrom<proto::FlowControl> for api::FlowControl {
    type Error = WireError;

    fn try_from(action: proto::FlowControl) -> WireResult<Self> {
        match action {
            proto::FlowControl::Unspecified => Err(WireError::new("action", "is missing")),
            proto::FlowControl::PauseAll => Ok(Self::PauseAll),
            proto::FlowControl::PauseAllHospitalized => Ok(Self::PauseAllHospitalized),
            proto::FlowControl::RetryAllPaused => Ok(Self::RetryAllPaused),
            proto::FlowControl::RetryAllPausedHospitalized => Ok(Self::RetryAllPausedHospitalized),
        }
    }
}

impl From<api::HospitalRecord> for proto::HospitalRecord {
    fn from(record: api::HospitalRecord) -> Self {
        Self {
            flow_id: record.flow_id.into(),
            class: record.class,
            admitted_at: record.admitted_at.as_micros(),
            attempts: record.attempts,
            error: record.error,
            treatment: record.treatment,
            next_attempt_at: record.next_attempt_at.map(|instant| instant.as_micros()),
        }
    }
}

impl TryFrom<proto::HospitalList> for Vec<api::HospitalRecord> {
    type Error = WireError;

    fn try_from(reply: proto::HospitalList) -> WireResult<Self> {
        let records = reply.records.into_iter().map(|record| {
            Ok(api::HospitalRecord {
                flow_id: parse_field("flow_id", &record.flow_id)?,
                class: record.class,
                admitted_at: timestamp(record.admitted_at),
                attempts: record.attempts,
                error: record.error,
                treatment: record.treatment,
                next_attempt_at: record.next_attempt_at.map(timestamp),
            })
        });
        records.collect()
    }
}

impl From<api::Checkpoint> for proto::Checkpoint {
    fn from(checkpoint: api::Checkpoint) -> Self {
        Self {
            flow_id: checkpoint.flow_id.into(),
            class: checkpoint.class,
            content_json: checkpoint.content.to_string(),
        }
    }
}

impl TryFrom<proto::Checkpoints> for Vec<api::Checkpoint> {
    type Error = WireError;

    fn try_from(reply: proto::Checkpoints) -> WireResult<Self> {
        let checkpoints = reply.checkpoints.into_iter().map(|checkpoint| {
            Ok(api::Checkpoint {
                flow_id: parse_field("flow_id", &checkpoint.flow_id)?,
                class: checkpoint.class,
                content: parse_json("content_json", &checkpoint.content_json)?,
            })
        });
        checkpoints.collect()
    }
}

impl From<Vec<api::RegisteredFlow>> for proto::RegisteredFlowsReply {
    fn from(flows: Vec<api::RegisteredFlow>) -> Self {
        let flows = flows.into_iter().map(|flow| proto::RegisteredFlow {
            name: flow.name,
            app: flow.app,
            parties: flow.parties,
        });
        Self {
            flows: flows.collect(),
        }
    }
}

impl TryFrom<proto::RegisteredFlowsReply> for Vec<api::RegisteredFlow> {
    type Error = WireError;

    fn try_from(reply: proto::RegisteredFlowsReply) -> WireResult<Self> {
        let flows = reply.flows.into_iter().map(|flow| api::RegisteredFlow {
            name: flow.name,
            app: flow.app,
            parties: flow.parties,
        });
        Ok(flows.collect())
    }
}

/// Converts a party to its protobuf message.
pub fn party_to_proto(party: Party) -> proto::Party {
    proto::Party {
        name: party.name.to_string(),
        owning_key: party.owning_key.to_string(),
    }
}

/// Validates a protobuf party and converts it to a [`Party`].
pub fn party_from_proto(party: proto::Party) -> WireResult<Party> {
    Ok(Party {
        name: parse_field("party.name", &party.name)?,
        owning_key: parse_field("party.owning_key", &party.owning_key)?,
    })
}

impl From<api::State> for proto::State {
    fn from(state: api::State) -> Self {
        Self {
            reference: state.reference.to_string(),
            contract: state.contract.name,
            contract_code: state.contract.code.to_string(),
            state_type: state.state_type,
            data: state.data,
            participants: state.participants.iter().map(ToString::to_string).collect(),
            notary: Some(party_to_proto(state.notary)),
            content_json: state.content.map(|value| value.to_string()),
        }
    }
}

impl TryFrom<proto::State> for api::State {
    type Error = WireError;

    fn try_from(state: proto::State) -> WireResult<Self> {
        Ok(Self {
            reference: parse_field("reference", &state.reference)?,
            contract: ContractRef {
                name: state.contract,
                code: parse_field("contract_code", &state.contract_code)?,
            },
            state_type: state.state_type,
            data: state.data,
            participants: state
                .participants
                .iter()
                .map(|key| parse_field("participants", key))
                .collect::<WireResult<_>>()?,
            notary: party_from_proto(required("notary", state.notary)?)?,
            content: parse_optional_json("content_json", state.content_json)?,
        })
    }
}

impl From<api::VaultState> for proto::VaultState {
    fn from(row: api::VaultState) -> Self {
        let status = match row.status {
            StateStatus::Consumed => proto::StateStatus::Consumed,
            // A stored state is either consumed or unconsumed. `All` occurs only in queries.
            StateStatus::Unconsumed | StateStatus::All => proto::StateStatus::Unconsumed,
        };
        Self {
            state: Some(row.state.into()),
            status: status.into(),
            recorded_at: row.recorded_at.as_micros(),
            consumed_at: row.consumed_at.map(|instant| instant.as_micros()),
            consumed_by: row.consumed_by.map(|tx| tx.to_string()),
            locked_by: row.locked_by.map(String::from),
        }
    }
}

impl TryFrom<proto::VaultState> for api::VaultState {
    type Error = WireError;

    fn try_from(row: proto::VaultState) -> WireResult<Self> {
        let status = match row.status() {
            proto::StateStatus::Unspecified => return Err(WireError::new("status", "is missing")),
            proto::StateStatus::Unconsumed => StateStatus::Unconsumed,
            proto::StateStatus::Consumed => StateStatus::Consumed,
        };
        Ok(Self {
            state: required("state", row.state)?.try_into()?,
            status,
            recorded_at: timestamp(row.recorded_at),
            consumed_at: row.consumed_at.map(timestamp),
            consumed_by: row
                .consumed_by
                .map(|tx| parse_field("consumed_by", &tx))
                .transpose()?,
            locked_by: row
                .locked_by
                .map(|flow| parse_field("locked_by", &flow))
                .transpose()?,
        })
    }
}

impl From<api::VaultPage> for proto::VaultPage {
    fn from(page: api::VaultPage) -> Self {
        Self {
            states: page.states.into_iter().map(Into::into).collect(),
            total: page.total,
            number: page.number,
            size: page.size,
        }
    }
}

impl TryFrom<proto::VaultPage> for api::VaultPage {
    type Error = WireError;

    fn try_from(page: proto::VaultPage) -> WireResult<Self> {
        Ok(Self {
            states: convert_list(page.states)?,
            total: page.total,
            number: page.number,
            size: page.size,
        })
    }
}

impl From<api::VaultUpdate> for proto::VaultUpdate {
    fn from(update: api::VaultUpdate) -> Self {
        Self {
            cursor: update.cursor.0,
            tx: update.tx.to_string(),
            produced: update.produced.into_iter().map(Into::into).collect(),
            consumed: update.consumed.into_iter().map(Into::into).collect(),
            recorded_at: update.recorded_at.as_micros(),
            position_only: false,
        }
    }
}

impl TryFrom<proto::VaultUpdate> for api::VaultUpdate {
    type Error = WireError;

    fn try_from(update: proto::VaultUpdate) -> WireResult<Self> {
        Ok(Self {
            cursor: Cursor(update.cursor),
            tx: parse_field("tx", &update.tx)?,
            produced: convert_list(update.produced)?,
            consumed: convert_list(update.consumed)?,
            recorded_at: timestamp(update.recorded_at),
        })
    }
}

impl From<api::Transaction> for proto::TransactionReply {
    fn from(transaction: api::Transaction) -> Self {
        Self {
            tx: transaction.id.to_string(),
            signed: transaction.signed.encode(),
            r#final: transaction.is_final,
            recorded_at: transaction.recorded_at.map(|instant| instant.as_micros()),
            content_json: transaction.content.map(|value| value.to_string()),
        }
    }
}

impl TryFrom<proto::TransactionReply> for api::Transaction {
    type Error = WireError;

    fn try_from(reply: proto::TransactionReply) -> WireResult<Self> {
        let signed = SignedTransaction::decode(&reply.signed)
            .map_err(|error| WireError::new("signed", error))?;
        let id = parse_field("tx", &reply.tx)?;
        if signed.id() != id {
            return Err(WireError::new(
                "tx",
                "does not match the id of the signed transaction",
            ));
        }
        Ok(Self {
            id,
            signed,
            is_final: reply.r#final,
            recorded_at: reply.recorded_at.map(timestamp),
            content: parse_optional_json("content_json", reply.content_json)?,
        })
    }
}

impl From<api::AttachmentQuery> for proto::AttachmentQuery {
    fn from(query: api::AttachmentQuery) -> Self {
        Self {
            uploader: query.uploader,
            from: query.from.map(|instant| instant.as_micros()),
            until: query.until.map(|instant| instant.as_micros()),
        }
    }
}

impl From<proto::AttachmentQuery> for api::AttachmentQuery {
    fn from(query: proto::AttachmentQuery) -> Self {
        Self {
            uploader: query.uploader,
            from: query.from.map(timestamp),
            until: query.until.map(timestamp),
        }
    }
}

impl From<Vec<api::AttachmentInfo>> for proto::AttachmentList {
    fn from(attachments: Vec<api::AttachmentInfo>) -> Self {
        let attachments = attachments.into_iter().map(|value| proto::AttachmentInfo {
            id: value.id.to_string(),
            size: value.size,
            uploader: value.uploader,
            stored_at: value.stored_at.as_micros(),
        });
        Self {
            attachments: attachments.collect(),
        }
    }
}

impl TryFrom<proto::AttachmentList> for Vec<api::AttachmentInfo> {
    type Error = WireError;

    fn try_from(reply: proto::AttachmentList) -> WireResult<Self> {
        let attachments = reply.attachments.into_iter().map(|value| {
            Ok(api::AttachmentInfo {
                id: parse_field("id", &value.id)?,
                size: value.size,
                uploader: value.uploader,
                stored_at: timestamp(value.stored_at),
            })
        });
        attachments.collect()
    }
}

impl From<api::NodeInfo> for proto::NodeInfoReply {
    fn from(info: api::NodeInfo) -> Self {
        let identities = info
            .legal_identities
            .into_iter()
            .map(|identity| proto::Identity {
                party: Some(party_to_proto(identity.party)),
                certificates: identity.certificates,
            });
        Self {
            addresses: info.addresses,
            identities: identities.collect(),
            platform_version: info.platform_version,
            serial: info.serial,
        }
    }
}

impl TryFrom<proto::NodeInfoReply> for api::NodeInfo {
    type Error = WireError;

    fn try_from(reply: proto::NodeInfoReply) -> WireResult<Self> {
        let identities = reply.identities.into_iter().map(|identity| {
            Ok(api::Identity {
                party: party_from_proto(required("identities.party", identity.party)?)?,
                certificates: identity.certificates,
            })
        });
        Ok(Self {
            addresses: reply.addresses,
            legal_identities: identities.collect::<WireResult<_>>()?,
            platform_version: reply.platform_version,
            serial: reply.serial,
        })
    }
}

impl From<Vec<api::NodeInfo>> for proto::NetworkMap {
    fn from(nodes: Vec<api::NodeInfo>) -> Self {
        Self {
            nodes: nodes.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<proto::NetworkMap> for Vec<api::NodeInfo> {
    type Error = WireError;

    fn try_from(reply: proto::NetworkMap) -> WireResult<Self> {
        convert_list(reply.nodes)
    }
}

impl From<Vec<Party>> for proto::PartyList {
    fn from(parties: Vec<Party>) -> Self {
        Self {
            parties: parties.into_iter().map(party_to_proto).collect(),
        }
    }
}

impl TryFrom<proto::PartyList> for Vec<Party> {
    type Error = WireError;

    fn try_from(reply: proto::PartyList) -> WireResult<Self> {
        reply.parties.into_iter().map(party_from_proto).collect()
    }
}

impl From<api::NetworkParameters> for proto::NetworkParametersReply {
    fn from(value: api::NetworkParameters) -> Self {
        Self {
            hash: value.hash.to_string(),
            parameters_json: to_json_string(&value.parameters),
            update: value.update.map(|update| proto::ParametersUpdate {
                hash: update.hash.to_string(),
                parameters_json: to_json_string(&update.parameters),
                description: update.description,
                update_deadline: update.update_deadline.as_micros(),
                accepted: update.accepted,
            }),
        }
    }
}

impl TryFrom<proto::NetworkParametersReply> for api::NetworkParameters {
    type Error = WireError;

    fn try_from(reply: proto::NetworkParametersReply) -> WireResult<Self> {
        let update = reply.update.map(|update| {
            Ok(api::ParametersUpdate {
                hash: parse_field("update.hash", &update.hash)?,
                parameters: parse_json("update.parameters_json", &update.parameters_json)?,
                description: update.description,
                update_deadline: timestamp(update.update_deadline),
                accepted: update.accepted,
            })
        });
        Ok(Self {
            hash: parse_field("hash", &reply.hash)?,
            parameters: parse_json("parameters_json", &reply.parameters_json)?,
            update: update.transpose()?,
        })
    }
}

impl From<api::Diagnostics> for proto::DiagnosticsReply {
    fn from(value: api::Diagnostics) -> Self {
        let flows_by_state = value.flows_by_state.into_iter().map(|(state, count)| {
            let name = proto::FlowState::from(state).as_str_name();
            (name.to_owned(), count)
        });
        let queues = value.queues.into_iter().map(|queue| proto::PeerQueue {
            peer: queue.peer.to_string(),
            queued: queue.queued,
            connected: queue.connected,
            oldest_at: queue.oldest_at.map(|instant| instant.as_micros()),
            last_error: queue.last_error,
        });
        let apps = value.apps.into_iter().map(|app| proto::App {
            name: app.name,
            version: app.version,
        });
        Self {
            version: value.version,
            revision: value.revision,
            platform_version: value.platform_version,
            legal_name: value.legal_name.to_string(),
            instance: value.instance,
            role: role_name(value.role).to_owned(),
            lease: value.lease.map(|lease| proto::Lease {
                resource: lease.resource,
                holder: lease.holder,
                generation: lease.generation,
                renewed_at: lease.renewed_at.as_micros(),
            }),
            flows_by_state: flows_by_state.collect(),
            queues: queues.collect(),
            draining: value.draining,
            stops_when_drained: value.stops_when_drained,
            started_at: value.started_at.as_micros(),
            apps: apps.collect(),
        }
    }
}

/// Every instance role with its wire name.
const ROLES: [(api::Role, &str); 5] = [
    (api::Role::Starting, "STARTING"),
    (api::Role::Standby, "STANDBY"),
    (api::Role::Active, "ACTIVE"),
    (api::Role::ReadOnly, "READ_ONLY"),
    (api::Role::Stopping, "STOPPING"),
];

fn role_name(role: api::Role) -> &'static str {
    ROLES
        .iter()
        .find(|(known, _)| *known == role)
        .map_or("STARTING", |(_, name)| name)
}

impl TryFrom<proto::DiagnosticsReply> for api::Diagnostics {
    type Error = WireError;

    fn try_from(reply: proto::DiagnosticsReply) -> WireResult<Self> {
        let role = ROLES.iter().find(|(_, name)| *name == reply.role);
        let flows_by_state = reply.flows_by_state.into_iter().map(|(state, count)| {
            let state = proto::FlowState::from_str_name(&state).ok_or_else(|| {
                WireError::new("flows_by_state", "contains an unknown flow state")
            })?;
            Ok((state.try_into()?, count))
        });
        let queues = reply.queues.into_iter().map(|queue| {
            Ok(api::PeerQueue {
                peer: parse_field("queues.peer", &queue.peer)?,
                queued: queue.queued,
                connected: queue.connected,
                oldest_at: queue.oldest_at.map(timestamp),
                last_error: queue.last_error,
            })
        });
        let apps = reply.apps.into_iter().map(|app| api::AppInfo {
            name: app.name,
            version: app.version,
        });
        Ok(Self {
            version: reply.version,
            revision: reply.revision,
            platform_version: reply.platform_version,
            legal_name: parse_field("legal_name", &reply.legal_name)?,
            instance: reply.instance,
            role: required("role", role)?.0,
            lease: reply.lease.map(|lease| api::Lease {
                resource: lease.resource,
                holder: lease.holder,
                generation: lease.generation,
                renewed_at: timestamp(lease.renewed_at),
            }),
            flows_by_state: flows_by_state.collect::<WireResult<_>>()?,
            queues: queues.collect::<WireResult<_>>()?,
            draining: reply.draining,
            stops_when_drained: reply.stops_when_drained,
            started_at: timestamp(reply.started_at),
            apps: apps.collect(),
        })
    }
}
