//! Renders messages that are only displayed, such as endorsed transactions, from tables of their
//! fields. No table refers to itself, so the recursion is bounded.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_fabric::wire::{self, FieldReader};
use serde_json::{Map, Value};

use self::Kind::{
    Bool, Bytes, BytesMap, Custom, Encoded, Enum, Int32, List, Message, OneOf, Text, Uint32, Uint64,
};

/// The maximum number of fields rendered for one message and its parts. An empty list element takes
/// two bytes on the wire, but hundreds as JSON.
const MAX_FIELDS: usize = 1 << 20;

/// The number, name and type of each field of a protobuf message.
type Schema = &'static [(u32, &'static str, Kind)];

pub(super) enum Kind {
    Bool,
    Int32,
    Uint32,
    Uint64,
    Enum(&'static [&'static str]),
    Text,
    Bytes,
    /// A map from strings to bytes.
    BytesMap,
    Message(Schema),
    /// A message in a `oneof`, which is left out if it is absent.
    OneOf(Schema),
    /// Bytes that contain a message.
    Encoded(Schema),
    Custom(fn(&[u8]) -> Value),
    List(&'static Kind),
}

/// Renders an encoded message. Returns base64 if it is malformed or has too many fields.
pub(super) fn render(schema: Schema, encoded: &[u8]) -> Value {
    Renderer { remaining_fields: MAX_FIELDS }.encoded(schema, encoded)
}

/// Renders an encoded message. Returns `None` if it is malformed or reaches `max_fields` fields.
pub(super) fn render_within(schema: Schema, encoded: &[u8], max_fields: usize) -> Option<Value> {
    let mut renderer = Renderer { remaining_fields: max_fields };
    let value = renderer.message(schema, encoded)?;
    (renderer.remaining_fields > 0).then_some(value)
}

struct Renderer {
    remaining_fields: usize,
}

impl Renderer {
    fn encoded(&mut self, schema: Schema, encoded: &[u8]) -> Value {
        if encoded.is_empty() {
            return Value::Null;
        }
        self.message(schema, encoded).unwrap_or_else(|| super::bytes(encoded))
    }

    fn message(&mut self, schema: Schema, encoded: &[u8]) -> Option<Value> {
        let mut out = Map::new();
        for (number, name, kind) in schema {
            let mut varint = 0;
            let mut parts = Vec::new();
            let mut fields = FieldReader::new(encoded);
            while let Some(field) = fields.next().ok()? {
                match field.value {
                    _ if field.number != *number => {}
                    wire::Value::Varint(value) => varint = value,
                    wire::Value::Bytes(range) => {
                        self.remaining_fields = self.remaining_fields.checked_sub(1)?;
                        parts.push(&encoded[range]);
                    }
                    _ => {}
                }
            }
            if !(parts.is_empty() && matches!(kind, OneOf(_))) {
                out.insert((*name).to_owned(), self.field(kind, varint, &parts)?);
            }
        }
        Some(out.into())
    }

    /// Renders a field from its last varint and all of its length-delimited occurrences.
    fn field(&mut self, kind: &Kind, varint: u64, parts: &[&[u8]]) -> Option<Value> {
        self.remaining_fields = self.remaining_fields.checked_sub(1)?;
        let last = parts.last().copied().unwrap_or_default();
        Some(match kind {
            Bool => (varint != 0).into(),
            Int32 => (varint as i32).into(),
            Uint32 => (varint as u32).into(),
            Uint64 => varint.to_string().into(),
            Enum(names) => {
                names.get(varint as usize).map_or((varint as i32).into(), |name| (*name).into())
            }
            Text => str::from_utf8(last).ok()?.into(),
            Bytes | Message(_) if parts.is_empty() => Value::Null,
            Bytes => STANDARD.encode(last).into(),
            Message(schema) | OneOf(schema) => self.message(schema, &parts.concat())?,
            Encoded(schema) => self.encoded(schema, last),
            Custom(render) => render(last),
            List(kind) => {
                parts.iter().map(|part| self.field(kind, 0, &[part])).collect::<Option<_>>()?
            }
            BytesMap => {
                let entries = parts.iter().map(|part| {
                    let mut entry = self.message(NAMED_BYTES, part)?;
                    Some((entry["name"].as_str()?.to_owned(), entry["value"].take()))
                });
                entries.collect::<Option<_>>()?
            }
        })
    }
}

const LANGUAGES: &[&str] = &["UNDEFINED", "GOLANG", "NODE", "CAR", "JAVA"];
const ROTATIONS: &[&str] = &["ROTATION_UNSPECIFIED", "ROTATION_OFF", "ROTATION_ON"];

pub(super) const HEADER_EXTENSION: Schema = &[(2, "chaincode_id", Message(CHAINCODE_ID))];
const CHAINCODE_ID: Schema = &[(1, "path", Text), (2, "name", Text), (3, "version", Text)];

pub(super) const TRANSACTION: Schema = &[(1, "actions", List(&Message(ACTION)))];
const ACTION: Schema =
    &[(1, "header", Custom(super::signature_header)), (2, "payload", Encoded(ACTION_PAYLOAD))];
const ACTION_PAYLOAD: Schema = &[
    (1, "chaincode_proposal_payload", Encoded(PROPOSAL)),
    (2, "action", Message(ENDORSED_ACTION)),
];
const PROPOSAL: Schema = &[(1, "input", Encoded(INVOCATION)), (2, "TransientMap", BytesMap)];
const INVOCATION: Schema = &[(1, "chaincode_spec", Message(CHAINCODE_SPEC))];
const CHAINCODE_SPEC: Schema = &[
    (1, "type", Enum(LANGUAGES)),
    (2, "chaincode_id", Message(CHAINCODE_ID)),
    (3, "input", Message(INPUT)),
    (4, "timeout", Int32),
];
const INPUT: Schema =
    &[(1, "args", List(&Bytes)), (2, "decorations", BytesMap), (3, "is_init", Bool)];
const ENDORSED_ACTION: Schema = &[
    (1, "proposal_response_payload", Encoded(RESPONSE_PAYLOAD)),
    (2, "endorsements", List(&Message(ENDORSEMENT))),
];
const ENDORSEMENT: Schema = &[(1, "endorser", Bytes), (2, "signature", Bytes)];
const RESPONSE_PAYLOAD: Schema =
    &[(1, "proposal_hash", Bytes), (2, "extension", Encoded(CHAINCODE_ACTION))];
const CHAINCODE_ACTION: Schema = &[
    (1, "results", Encoded(RESULTS)),
    (2, "events", Encoded(EVENT)),
    (3, "response", Message(RESPONSE)),
    (4, "chaincode_id", Message(CHAINCODE_ID)),
];
const EVENT: Schema = &[
    (1, "chaincode_id", Text),
    (2, "tx_id", Text),
    (3, "event_name", Text),
    (4, "payload", Bytes),
];
const RESPONSE: Schema = &[(1, "status", Int32), (2, "message", Text), (3, "payload", Bytes)];
const RESULTS: Schema =
    &[(1, "data_model", Enum(&["KV"])), (2, "ns_rwset", List(&Message(NAMESPACE)))];
const NAMESPACE: Schema = &[
    (1, "namespace", Text),
    (2, "rwset", Encoded(READ_WRITE_SET)),
    (3, "collection_hashed_rwset", List(&Message(COLLECTION))),
];
const COLLECTION: Schema =
    &[(1, "collection_name", Text), (2, "hashed_rwset", Bytes), (3, "pvt_rwset_hash", Bytes)];
const READ_WRITE_SET: Schema = &[
    (1, "reads", List(&Message(READ))),
    (2, "range_queries_info", List(&Message(RANGE_QUERY))),
    (3, "writes", List(&Message(WRITE))),
    (4, "metadata_writes", List(&Message(METADATA_WRITE))),
];
const READ: Schema = &[(1, "key", Text), (2, "version", Message(VERSION))];
const VERSION: Schema = &[(1, "block_num", Uint64), (2, "tx_num", Uint64)];
const RANGE_QUERY: Schema = &[
    (1, "start_key", Text),
    (2, "end_key", Text),
    (3, "itr_exhausted", Bool),
    (4, "raw_reads", OneOf(RAW_READS)),
    (5, "reads_merkle_hashes", OneOf(MERKLE_SUMMARY)),
];
const RAW_READS: Schema = &[(1, "kv_reads", List(&Message(READ)))];
const MERKLE_SUMMARY: Schema =
    &[(1, "max_degree", Uint32), (2, "max_level", Uint32), (3, "max_level_hashes", List(&Bytes))];
const WRITE: Schema = &[(1, "key", Text), (2, "is_delete", Bool), (3, "value", Bytes)];
const METADATA_WRITE: Schema = &[(1, "key", Text), (2, "entries", List(&Message(NAMED_BYTES)))];
const NAMED_BYTES: Schema = &[(1, "name", Text), (2, "value", Bytes)];

pub(super) const ORDERERS: Schema = &[(1, "consenter_mapping", List(&Message(CONSENTER)))];
const CONSENTER: Schema = &[
    (1, "id", Uint32),
    (2, "host", Text),
    (3, "port", Uint32),
    (4, "msp_id", Text),
    (5, "identity", Bytes),
    (6, "client_tls_cert", Bytes),
    (7, "server_tls_cert", Bytes),
];

pub(super) const BFT_OPTIONS: Schema = &[
    (1, "request_batch_max_count", Uint64),
    (2, "request_batch_max_bytes", Uint64),
    (3, "request_batch_max_interval", Text),
    (4, "incoming_message_buffer_size", Uint64),
    (5, "request_pool_size", Uint64),
    (6, "request_forward_timeout", Text),
    (7, "request_complain_timeout", Text),
    (8, "request_auto_remove_timeout", Text),
    (9, "request_max_bytes", Uint64),
    (10, "view_change_resend_interval", Text),
    (11, "view_change_timeout", Text),
    (12, "leader_heartbeat_timeout", Text),
    (13, "leader_heartbeat_count", Uint64),
    (14, "collect_timeout", Text),
    (15, "sync_on_start", Bool),
    (16, "speed_up_view_change", Bool),
    (17, "leader_rotation", Enum(ROTATIONS)),
    (18, "decisions_per_leader", Uint64),
];
