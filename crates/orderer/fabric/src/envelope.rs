//! Envelopes: the signed messages that clients submit, orderers order and blocks contain.
//!
//! [`RawEnvelope`] keeps the received bytes and gives zero-copy access to their fields.
//! [`EnvelopeParts`] parses the payload as far as an orderer needs it. Authorising the signer is
//! left to policies.

use std::ops::Range;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use prost::Message;
use prost_types::Timestamp;

use crate::msp::{SignError, Signer};
use crate::policy::SignedData;
use crate::proto::common;
use crate::wire::{self, FieldReader, Malformed, Value};

/// The reason why bytes are not a valid protobuf message. The messages match those of Fabric's
/// protobuf library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A tag, length or value is truncated or invalid.
    #[error("proto: cannot parse invalid wire-format data")]
    Malformed,
    /// A string field is not valid UTF-8.
    #[error("string field contains invalid UTF-8")]
    Utf8,
}

impl From<Malformed> for WireError {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

/// An envelope together with the encoding in which it is stored in a block.
///
/// The encoding is the one that Fabric would store: the payload, the signature, then unknown fields
/// in their original order. If the received bytes already have this form, as they do for all common
/// clients, they are kept without copying.
#[derive(Clone, PartialEq, Eq)]
pub struct RawEnvelope {
    encoded: Bytes,
    payload: Bytes,
    signature: Bytes,
}

impl RawEnvelope {
    /// Decodes an envelope. If a field occurs twice, the last value wins. Unknown fields are
    /// preserved.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid protobuf message.
    pub fn decode(received: Bytes) -> Result<Self, WireError> {
        let mut payload = 0..0;
        let mut signature = 0..0;
        let mut unknown: Vec<Range<usize>> = Vec::new();
        let mut known_bytes = 0;
        let mut fields = FieldReader::new(&received);
        while let Some(field) = fields.next()? {
            match (field.number, field.value) {
                (1, Value::Bytes(range)) => payload = range,
                (2, Value::Bytes(range)) => signature = range,
                _ => {
                    unknown.push(field.span);
                    continue;
                }
            }
            known_bytes += field.span.len();
        }
        // The received bytes are canonical if the fields are in order, occur once, are not empty
        // and use minimal varints. Apart from the order, comparing the total length suffices,
        // because every deviation takes more bytes.
        let ordered = (signature.is_empty() || payload.start < signature.start)
            && unknown.first().is_none_or(|first| first.start >= payload.end.max(signature.end));
        if ordered && known_bytes == known_len(payload.len(), signature.len()) {
            return Ok(Self {
                payload: received.slice(payload),
                signature: received.slice(signature),
                encoded: received,
            });
        }
        let unknown: Vec<&[u8]> = unknown.into_iter().map(|span| &received[span]).collect();
        let payload = &received[payload];
        let signature = &received[signature];
        Ok(Self::assemble(payload, signature, &unknown))
    }

    /// Creates an envelope from an encoded `Payload` and the signature over it.
    #[must_use]
    pub fn new(payload: &[u8], signature: &[u8]) -> Self {
        Self::assemble(payload, signature, &[])
    }

    fn assemble(payload: &[u8], signature: &[u8], unknown: &[&[u8]]) -> Self {
        let known = known_len(payload.len(), signature.len());
        let total = known + unknown.iter().map(|field| field.len()).sum::<usize>();
        let mut out = Vec::with_capacity(total);
        let mut append_field = |number, value: &[u8]| {
            if !value.is_empty() {
                wire::put_bytes(&mut out, number, value);
            }
            out.len() - value.len()..out.len()
        };
        let payload = append_field(1, payload);
        let signature = append_field(2, signature);
        for field in unknown {
            out.extend_from_slice(field);
        }
        let encoded = Bytes::from(out);
        Self { payload: encoded.slice(payload), signature: encoded.slice(signature), encoded }
    }

    /// Returns the encoded envelope, as it is stored in blocks and forwarded to other orderers.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the envelope's encoded `Payload` message.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Returns the sender's signature over the envelope's payload.
    pub fn signature(&self) -> &Bytes {
        &self.signature
    }

    /// Returns the size in bytes of the payload plus the signature, which is what
    /// `AbsoluteMaxBytes` and `PreferredMaxBytes` limit.
    pub fn size(&self) -> usize {
        self.payload.len() + self.signature.len()
    }

    /// Converts the envelope to the generated protobuf type, for embedding in other messages.
    /// Unknown fields are lost.
    pub fn to_proto(&self) -> common::Envelope {
        common::Envelope { payload: self.payload.clone(), signature: self.signature.clone() }
    }
}

impl From<&common::Envelope> for RawEnvelope {
    fn from(envelope: &common::Envelope) -> Self {
        Self::new(&envelope.payload, &envelope.signature)
    }
}

/// Returns the encoded length of an envelope that has no unknown fields.
fn known_len(payload: usize, signature: usize) -> usize {
    [payload, signature].into_iter().filter(|length| *length > 0).map(wire::bytes_field_len).sum()
}

/// Shows only sizes, because payloads are large and contain client data.
impl std::fmt::Debug for RawEnvelope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RawEnvelope")
            .field("payload", &self.payload.len())
            .field("signature", &self.signature.len())
            .finish()
    }
}

/// The reason why an envelope's payload or headers are invalid. The messages match Fabric's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// The payload is not a valid `Payload` message.
    #[error("error unmarshalling Payload: {0}")]
    Payload(WireError),
    /// The payload has no header.
    #[error("header not set")]
    NoHeader,
    /// The payload header has no channel header.
    #[error("channel header not set")]
    NoChannelHeader,
    /// The channel header is not a valid `ChannelHeader` message.
    #[error("error unmarshalling channel header: error unmarshalling ChannelHeader: {0}")]
    ChannelHeader(WireError),
    /// The signature header is not a valid `SignatureHeader` message.
    #[error("GetSignatureHeaderFromBytes failed, err {0}")]
    SignatureHeader(WireError),
}

/// The channel header of an envelope, decoded by the same rules as in Fabric.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ChannelHeader {
    /// The numeric `HeaderType`. The orderer treats an unknown number as a normal,
    /// non-configuration message.
    pub header_type: i32,
    /// The message protocol version that the sender put in the channel header.
    pub version: i32,
    /// The time at which the sender created the message.
    pub timestamp: Option<Timestamp>,
    /// The channel name as the sender wrote it, not yet checked against Fabric's naming rules.
    pub channel_id: String,
    /// The ID that the client gave to the transaction in this envelope.
    pub tx_id: String,
    /// Fabric's `epoch` header field, which is always 0 in practice.
    pub epoch: u64,
    /// The channel header's `extension` field, whose format depends on the header type.
    pub extension: Bytes,
    /// The hash of the sender's TLS certificate, which binds a request to its connection.
    pub tls_cert_hash: Bytes,
}

impl ChannelHeader {
    /// Decodes a `ChannelHeader` message.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid protobuf message, or if a string field is not
    /// valid UTF-8.
    pub fn decode(encoded: &Bytes) -> Result<Self, WireError> {
        let mut header = Self::default();
        let mut fields = FieldReader::new(encoded);
        while let Some(field) = fields.next()? {
            match (field.number, field.value) {
                // Protobuf truncates a varint to its low 32 bits for 32-bit fields.
                (1, Value::Varint(value)) => header.header_type = value as i32,
                (2, Value::Varint(value)) => header.version = value as i32,
                (3, Value::Bytes(range)) => {
                    let timestamp = header.timestamp.get_or_insert_default();
                    merge_timestamp(timestamp, &encoded[range])?;
                }
                (4, Value::Bytes(range)) => header.channel_id = text(&encoded[range])?,
                (5, Value::Bytes(range)) => header.tx_id = text(&encoded[range])?,
                (6, Value::Varint(value)) => header.epoch = value,
                (7, Value::Bytes(range)) => header.extension = encoded.slice(range),
                (8, Value::Bytes(range)) => header.tls_cert_hash = encoded.slice(range),
                _ => {}
            }
        }
        Ok(header)
    }

    /// Returns whether the channel header has the given header type.
    #[must_use]
    pub fn has_type(&self, header_type: common::HeaderType) -> bool {
        self.header_type == header_type as i32
    }
}

/// The signature header of an envelope, decoded by the same rules as in Fabric.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SignatureHeader {
    /// The sender's identity, as an encoded `SerializedIdentity`.
    pub creator: Bytes,
    /// The nonce that the sender chose for this message.
    pub nonce: Bytes,
}

impl SignatureHeader {
    /// Decodes a `SignatureHeader` message.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid protobuf message.
    pub fn decode(encoded: &Bytes) -> Result<Self, WireError> {
        let mut header = Self::default();
        let mut fields = FieldReader::new(encoded);
        while let Some(field) = fields.next()? {
            match (field.number, field.value) {
                (1, Value::Bytes(range)) => header.creator = encoded.slice(range),
                (2, Value::Bytes(range)) => header.nonce = encoded.slice(range),
                _ => {}
            }
        }
        Ok(header)
    }
}

/// The payload of an envelope, parsed as far as an orderer needs it.
#[derive(Debug, Clone, PartialEq)]
pub struct EnvelopeParts {
    /// The decoded channel header of the envelope's payload.
    pub channel_header: ChannelHeader,
    /// The encoded signature header. It is only decoded when the signature is verified.
    pub signature_header: Bytes,
    /// The payload data, whose format depends on the header type.
    pub data: Bytes,
}

impl EnvelopeParts {
    /// Parses the payload of an envelope, with the same checks in the same order as Fabric.
    ///
    /// # Errors
    /// Returns an error with Fabric's message if the payload or its channel header is missing or
    /// malformed.
    pub fn parse(envelope: &RawEnvelope) -> Result<Self, EnvelopeError> {
        let payload = Payload::decode(envelope.payload()).map_err(EnvelopeError::Payload)?;
        if !payload.has_header {
            return Err(EnvelopeError::NoHeader);
        }
        if payload.channel_header.is_empty() {
            return Err(EnvelopeError::NoChannelHeader);
        }
        Ok(Self {
            channel_header: ChannelHeader::decode(&payload.channel_header)
                .map_err(EnvelopeError::ChannelHeader)?,
            signature_header: payload.signature_header,
            data: payload.data,
        })
    }

    /// Decodes the signature header. If the envelope has none, the creator and the nonce are empty.
    ///
    /// # Errors
    /// Returns [`EnvelopeError::SignatureHeader`] if the header is not a valid protobuf message.
    pub fn signature_header(&self) -> Result<SignatureHeader, EnvelopeError> {
        SignatureHeader::decode(&self.signature_header).map_err(EnvelopeError::SignatureHeader)
    }

    /// Returns the payload, creator and signature of `envelope` for policy evaluation. `self` must
    /// have been parsed from `envelope`.
    ///
    /// # Errors
    /// Returns [`EnvelopeError::SignatureHeader`] if the signature header cannot be decoded.
    pub fn signed_data(&self, envelope: &RawEnvelope) -> Result<SignedData, EnvelopeError> {
        Ok(SignedData {
            data: envelope.payload().clone(),
            identity: self.signature_header()?.creator,
            signature: envelope.signature().clone(),
        })
    }
}

/// The fields of an envelope's `Payload` message, each still protobuf-encoded.
#[derive(Default)]
struct Payload {
    has_header: bool,
    channel_header: Bytes,
    signature_header: Bytes,
    data: Bytes,
}

impl Payload {
    fn decode(encoded: &Bytes) -> Result<Self, WireError> {
        let mut payload = Self::default();
        let mut fields = FieldReader::new(encoded);
        while let Some(field) = fields.next()? {
            match (field.number, field.value) {
                // Protobuf merges a repeated message field into its earlier occurrence.
                (1, Value::Bytes(range)) => payload.merge_header(&encoded.slice(range))?,
                (2, Value::Bytes(range)) => payload.data = encoded.slice(range),
                _ => {}
            }
        }
        Ok(payload)
    }

    fn merge_header(&mut self, header: &Bytes) -> Result<(), WireError> {
        self.has_header = true;
        let mut fields = FieldReader::new(header);
        while let Some(field) = fields.next()? {
            match (field.number, field.value) {
                (1, Value::Bytes(range)) => self.channel_header = header.slice(range),
                (2, Value::Bytes(range)) => self.signature_header = header.slice(range),
                _ => {}
            }
        }
        Ok(())
    }
}

fn merge_timestamp(timestamp: &mut Timestamp, encoded: &[u8]) -> Result<(), WireError> {
    let mut fields = FieldReader::new(encoded);
    while let Some(field) = fields.next()? {
        match (field.number, field.value) {
            (1, Value::Varint(value)) => timestamp.seconds = value as i64,
            (2, Value::Varint(value)) => timestamp.nanos = value as i32,
            _ => {}
        }
    }
    Ok(())
}

fn text(bytes: &[u8]) -> Result<String, WireError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| WireError::Utf8)
}

/// Computes the transaction ID from the nonce and the creator, as Fabric clients do.
#[must_use]
pub fn tx_id(nonce: &[u8], creator: &[u8]) -> String {
    hex::encode(digest(&SHA256, &[nonce, creator].concat()))
}

/// Encodes the `SignatureHeader` that identifies `signer` in an envelope, a block signature or a
/// configuration update.
pub(crate) fn signature_header(signer: &dyn Signer, nonce: &[u8]) -> Vec<u8> {
    let creator = signer.creator().to_vec();
    let nonce = nonce.to_vec();
    common::SignatureHeader { creator, nonce }.encode_to_vec()
}

/// Builds and signs an envelope. The signer must not have used `nonce` before.
///
/// # Errors
/// Returns an error if the signer's key cannot be used.
pub fn sign(
    channel_header: &common::ChannelHeader,
    data: Vec<u8>,
    nonce: &[u8],
    signer: &dyn Signer,
) -> Result<RawEnvelope, SignError> {
    let payload = common::Payload {
        header: Some(common::Header {
            channel_header: channel_header.encode_to_vec(),
            signature_header: signature_header(signer, nonce),
        }),
        data,
    }
    .encode_to_vec();
    let signature = signer.sign(&payload)?;
    Ok(RawEnvelope::new(&payload, &signature))
}

/// A valid channel name: a lower-case letter followed by lower-case letters, digits, dots and
/// dashes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChannelId(String);

impl ChannelId {
    /// The maximum length of a channel name, in bytes.
    pub const MAX_LENGTH: usize = 249;

    /// Validates a channel name.
    ///
    /// # Errors
    /// Returns an error if the name is empty, is too long or contains illegal characters.
    pub fn new(name: &str) -> Result<Self, ChannelIdError> {
        if name.is_empty() {
            return Err(ChannelIdError::Empty);
        }
        if name.len() > Self::MAX_LENGTH {
            return Err(ChannelIdError::TooLong);
        }
        let is_allowed =
            |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'.' || c == b'-';
        if !name.as_bytes()[0].is_ascii_lowercase() || !name.bytes().all(is_allowed) {
            return Err(ChannelIdError::Characters(name.to_owned()));
        }
        Ok(Self(name.to_owned()))
    }

    /// Returns the channel name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for ChannelId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::str::FromStr for ChannelId {
    type Err = ChannelIdError;
    fn from_str(name: &str) -> Result<Self, ChannelIdError> {
        Self::new(name)
    }
}

/// The reason why a string is not a valid channel name. The messages match Fabric's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChannelIdError {
    /// The channel name is empty.
    #[error("channel ID illegal, cannot be empty")]
    Empty,
    /// The channel name is longer than [`ChannelId::MAX_LENGTH`] bytes.
    #[error("channel ID illegal, cannot be longer than {}", ChannelId::MAX_LENGTH)]
    TooLong,
    /// The channel name contains an illegal character.
    #[error("'{0}' contains illegal characters")]
    Characters(String),
}
