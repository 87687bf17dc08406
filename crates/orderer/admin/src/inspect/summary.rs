//! Decodes envelopes for display inside a running orderer, with limits on memory and output size.
//!
//! Every string is abbreviated and free of control characters, but is not escaped for HTML. No
//! signature is verified. Start at [`Envelope`].

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope, SignatureHeader};
use quorate_fabric::proto::common::{Config, ConfigEnvelope, ConfigUpdateEnvelope, HeaderType};
use quorate_fabric::proto::msp::SerializedIdentity;
use quorate_fabric::wire::{self, FieldReader};
use quorate_identity::x509::Certificate;
use serde_json::Value;

use super::schema;

/// The size of the largest envelope that is decoded, in bytes.
const MAX_ENVELOPE_BYTES: usize = 4 << 20;
/// The size of the largest identity or header extension that is decoded, in bytes.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// The maximum number of protobuf fields in a decoded transaction or configuration. A field can
/// take two bytes on the wire, but hundreds in memory.
const MAX_FIELDS: usize = 20_000;
/// The number of bytes that are shown of a name or key.
const MAX_NAME_BYTES: usize = 128;
/// The number of bytes that are shown of an argument or value.
const MAX_VALUE_BYTES: usize = 512;
/// The number of items that are shown of a list.
const MAX_ITEMS: usize = 50;

/// The reason why an envelope or its data is not shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SummaryError {
    /// The envelope exceeds the size limit.
    #[error("the envelope is larger than {} MiB", MAX_ENVELOPE_BYTES >> 20)]
    TooLarge,
    /// The bytes are not an envelope with a channel header.
    #[error("the envelope is malformed")]
    Malformed,
    /// The data does not match the envelope's type, or exceeds the limit on fields.
    #[error("the data is malformed or has more than {MAX_FIELDS} fields")]
    Data,
}

/// The first items of a list.
#[derive(Debug, Clone)]
pub struct Excerpt<T> {
    /// At most 50 items.
    pub items: Vec<T>,
    /// The number of further items.
    pub omitted: usize,
}

impl<T> Excerpt<T> {
    /// Applies `convert` to the first items of `all`, and counts the rest.
    pub fn new<S>(all: impl IntoIterator<Item = S>, convert: impl FnMut(S) -> T) -> Self {
        let mut all = all.into_iter().fuse();
        Self { items: all.by_ref().take(MAX_ITEMS).map(convert).collect(), omitted: all.count() }
    }
}

/// An envelope whose channel header is decoded.
#[derive(Debug, Clone)]
pub struct Envelope(EnvelopeParts);

impl Envelope {
    /// Decodes an entry of a block.
    ///
    /// # Errors
    /// Returns an error if the envelope is too large or malformed.
    pub fn decode(encoded: &Bytes) -> Result<Self, SummaryError> {
        if encoded.len() > MAX_ENVELOPE_BYTES {
            return Err(SummaryError::TooLarge);
        }
        let envelope = RawEnvelope::decode(encoded.clone()).ok();
        let parts = envelope.and_then(|envelope| EnvelopeParts::parse(&envelope).ok());
        parts.map(Self).ok_or(SummaryError::Malformed)
    }

    /// Returns Fabric's name of the header type, such as `ENDORSER_TRANSACTION`.
    pub fn kind(&self) -> String {
        let number = self.0.channel_header.header_type;
        HeaderType::try_from(number)
            .map_or_else(|_| format!("type {number}"), |kind| kind.as_str_name().to_owned())
    }

    /// Returns the transaction ID that the client chose. It may be empty.
    pub fn id(&self) -> String {
        preview(self.0.channel_header.tx_id.as_bytes(), MAX_NAME_BYTES)
    }

    /// Returns the creation time that the client claims, in seconds since the Unix epoch.
    pub fn created(&self) -> Option<i64> {
        let seconds = self.0.channel_header.timestamp?.seconds;
        time::OffsetDateTime::from_unix_timestamp(seconds).is_ok().then_some(seconds)
    }

    /// Describes the envelope's creator with [`identity`].
    pub fn creator(&self) -> String {
        signer(&self.0.signature_header)
    }

    /// Returns the start of the payload data, as text or in hexadecimal.
    pub fn data(&self) -> String {
        preview(&self.0.data, MAX_VALUE_BYTES)
    }

    /// Returns the chaincode that the header of an endorser transaction names.
    pub fn chaincode(&self) -> Option<String> {
        let header = &self.0.channel_header;
        if !header.has_type(HeaderType::EndorserTransaction)
            || header.extension.len() > MAX_HEADER_BYTES
        {
            return None;
        }
        let extension = schema::render(schema::HEADER_EXTENSION, &header.extension);
        extension["chaincode_id"].get("name").map(name)
    }

    /// Decodes an endorser transaction. Returns `None` for other types.
    ///
    /// # Errors
    /// Returns an error if the data is malformed or too complex. Like Fabric's peers, this function
    /// requires exactly one action.
    pub fn invocation(&self) -> Result<Option<Invocation>, SummaryError> {
        if !self.0.channel_header.has_type(HeaderType::EndorserTransaction) {
            return Ok(None);
        }
        let transaction = schema::render_within(schema::TRANSACTION, &self.0.data, MAX_FIELDS);
        let transaction = transaction.ok_or(SummaryError::Data)?;
        let [action] = elements(&transaction["actions"]) else {
            return Err(SummaryError::Data);
        };
        Invocation::new(&action["payload"]).map(Some).ok_or(SummaryError::Data)
    }

    /// Decodes a configuration envelope. Returns `None` for other types.
    ///
    /// # Errors
    /// Returns an error if the data is malformed or too complex.
    pub fn configuration(&self) -> Result<Option<Configuration>, SummaryError> {
        if !self.0.channel_header.has_type(HeaderType::Config) {
            return Ok(None);
        }
        if exceeds_field_limit(&self.0.data) {
            return Err(SummaryError::Data);
        }
        let envelope =
            ConfigEnvelope::decode(self.0.data.clone()).map_err(|_| SummaryError::Data)?;
        let update = envelope.last_update.as_ref().and_then(|update| {
            ConfigUpdateEnvelope::decode(EnvelopeParts::parse(&update.into()).ok()?.data).ok()
        });
        let signatures = update.unwrap_or_default().signatures;
        Ok(Some(Configuration {
            config: envelope.config.ok_or(SummaryError::Data)?,
            signers: Excerpt::new(signatures, |signature| {
                signer(&signature.signature_header.into())
            }),
        }))
    }
}

/// The content of a configuration block.
#[derive(Debug, Clone)]
pub struct Configuration {
    /// The complete configuration, for [`config_text`](super::config_text) and
    /// [`config_difference`](super::config_difference).
    pub config: Config,
    /// The identities in the signatures of the update that produced the configuration.
    pub signers: Excerpt<String>,
}

/// The chaincode call in an endorser transaction, with its simulated results.
#[derive(Debug, Clone)]
pub struct Invocation {
    /// The call's arguments. By convention, the first one names the function.
    pub arguments: Excerpt<String>,
    /// The status, message and payload that the chaincode returned.
    pub response: String,
    /// The name and payload of the chaincode's event, if it set one.
    pub event: Option<String>,
    /// The identities in the endorsements.
    pub endorsers: Excerpt<String>,
    /// The keys that the chaincode read and wrote.
    pub accesses: Excerpt<KeyAccess>,
}

/// An entry of a transaction's read-write set.
#[derive(Debug, Clone)]
pub struct KeyAccess {
    /// The kind of access, such as `Read` or `Delete`.
    pub operation: &'static str,
    /// The chaincode that owns the key.
    pub namespace: String,
    /// The key, key range or private data collection.
    pub key: String,
    /// The written value, or the version that was read. May be empty.
    pub value: String,
}

impl Invocation {
    /// Returns `None` if a part is missing, or has stayed base64 because it is malformed.
    fn new(payload: &Value) -> Option<Self> {
        let call = payload["chaincode_proposal_payload"]["input"].get("chaincode_spec")?;
        let outcome = &payload["action"]["proposal_response_payload"]["extension"];
        let response = outcome.get("response")?;
        let event = &outcome["events"];
        let namespaces = elements(&outcome["results"]["ns_rwset"]);
        let sets = namespaces.iter().map(|namespace| &namespace["rwset"]);
        if sets.chain([&outcome["results"], event]).any(Value::is_string) {
            return None;
        }
        // Writes come first, so that they are the last to be omitted.
        let lists = [
            ("Write", "/rwset/writes"),
            ("Write metadata", "/rwset/metadata_writes"),
            ("Private data", "/collection_hashed_rwset"),
            ("Read range", "/rwset/range_queries_info"),
            ("Read", "/rwset/reads"),
        ];
        let mut accesses = Vec::new();
        for (operation, path) in lists {
            for namespace in namespaces {
                let entries = namespace.pointer(path).map(elements).unwrap_or_default();
                accesses.extend(entries.iter().map(|entry| (operation, namespace, entry)));
            }
        }
        let status = response["status"].as_i64().unwrap_or_default();
        let message = name(&response["message"]);
        let result = value(&response["payload"]);
        let endorsements = elements(&payload["action"]["endorsements"]);
        Some(Self {
            arguments: Excerpt::new(elements(&call["input"]["args"]), value),
            response: format!("{status} {message} {result}"),
            event: event
                .get("event_name")
                .map(|title| format!("{} {}", name(title), value(&event["payload"]))),
            endorsers: Excerpt::new(endorsements, |entry| identity(&binary(&entry["endorser"]))),
            accesses: Excerpt::new(accesses, KeyAccess::new),
        })
    }
}

impl KeyAccess {
    fn new((operation, namespace, entry): (&'static str, &Value, &Value)) -> Self {
        let keys = ["key", "collection_name", "start_key", "end_key"];
        let keys = keys.iter().filter_map(|key| entry.get(key).map(name));
        Self {
            operation: if entry["is_delete"] == true { "Delete" } else { operation },
            namespace: name(&namespace["namespace"]),
            key: Vec::from_iter(keys).join(" to "),
            value: match entry.get("version") {
                None => value(&entry["value"]),
                Some(Value::Null) => "did not exist".to_owned(),
                Some(version) => format!(
                    "block {}, transaction {}",
                    name(&version["block_num"]),
                    name(&version["tx_num"])
                ),
            },
        }
    }
}

/// Describes an encoded `SerializedIdentity` by its common name and MSP ID.
pub fn identity(encoded: &[u8]) -> String {
    let decoded = match encoded.len() {
        0 => return "none".to_owned(),
        1..=MAX_HEADER_BYTES => SerializedIdentity::decode(encoded).ok(),
        _ => None,
    };
    let Some(identity) = decoded else {
        return "unreadable identity".to_owned();
    };
    let msp = preview(identity.mspid.as_bytes(), MAX_NAME_BYTES);
    let certificate = Certificate::from_pem(&identity.id_bytes);
    let name = certificate.as_ref().map_or("no certificate", Certificate::common_name);
    format!("{} ({msp})", preview(name.as_bytes(), MAX_NAME_BYTES))
}

fn signer(signature_header: &Bytes) -> String {
    identity(&SignatureHeader::decode(signature_header).unwrap_or_default().creator)
}

/// Renders at most `max_bytes` of `bytes`: as text if they are UTF-8, and otherwise in hexadecimal.
/// Control and invisible characters, with which a client could disguise a value, are escaped.
pub fn preview(bytes: &[u8], max_bytes: usize) -> String {
    let mut out = String::new();
    match str::from_utf8(bytes) {
        Ok(text) => {
            for character in text[..text.floor_char_boundary(max_bytes)].chars() {
                match character {
                    ' '..='~' => out.push(character),
                    _ => out.extend(character.escape_debug()),
                }
            }
        }
        Err(_) => out = format!("0x{}", hex::encode(&bytes[..bytes.len().min(max_bytes)])),
    }
    if bytes.len() > max_bytes {
        out.push_str(&format!("… ({} bytes)", bytes.len()));
    }
    out
}

fn elements(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn name(text: &Value) -> String {
    preview(text.as_str().unwrap_or_default().as_bytes(), MAX_NAME_BYTES)
}

fn value(base64: &Value) -> String {
    preview(&binary(base64), MAX_VALUE_BYTES)
}

fn binary(base64: &Value) -> Vec<u8> {
    STANDARD.decode(base64.as_str().unwrap_or_default()).unwrap_or_default()
}

/// Returns whether decoding `message` and all messages in it could yield more than [`MAX_FIELDS`]
/// fields. The count is an upper bound, because it treats every byte string as a message.
fn exceeds_field_limit(message: &[u8]) -> bool {
    let mut pending = vec![message];
    let mut count = 0;
    while let Some(message) = pending.pop() {
        let mut fields = FieldReader::new(message);
        while let Ok(Some(field)) = fields.next() {
            count += 1;
            if count > MAX_FIELDS {
                return true;
            }
            if let wire::Value::Bytes(range) = field.value {
                pending.push(&message[range]);
            }
        }
    }
    false
}
