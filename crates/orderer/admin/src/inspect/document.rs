//! Detects which Fabric message a file contains, and renders it.

use bytes::Bytes;
use prost::Message;
use quorate_fabric::block;
use quorate_fabric::envelope::{ChannelId, EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::{
    Block, Config, ConfigEnvelope, ConfigGroup, ConfigUpdate, ConfigUpdateEnvelope, HeaderType,
};
use quorate_fabric::wire::{FieldReader, Value as Field};
use serde_json::Value;

use super::text::{self, LastUpdate, TreeWriter};

/// A file that contains one of the protobuf messages of the ordering service.
///
/// Encoded protobuf does not identify its message type, and the same bytes often decode as several
/// types. The types are therefore tried from the most to the least distinctive, and a candidate
/// must have the fields that every real message of its type has.
#[derive(Debug, Clone)]
pub enum Document {
    /// A file that contains a Fabric block (`common.Block`).
    Block(Box<Block>),
    /// A `common.Envelope`, with its original encoding.
    Envelope(RawEnvelope),
    /// A `common.ConfigEnvelope`, the payload data of a configuration block.
    ConfigEnvelope(Box<ConfigEnvelope>),
    /// A file that contains a channel configuration (`common.Config`).
    Config(Box<Config>),
    /// A `common.ConfigUpdateEnvelope`, a configuration update with its signatures.
    ConfigUpdateEnvelope(Box<ConfigUpdateEnvelope>),
    /// A `common.ConfigUpdate`, a configuration update without signatures.
    ConfigUpdate(Box<ConfigUpdate>),
}

impl Document {
    /// Detects the message type of `bytes` and decodes them. Returns `None` if they match no
    /// supported type.
    #[must_use]
    pub fn detect(bytes: &[u8]) -> Option<Self> {
        let bytes = Bytes::copy_from_slice(bytes);
        block(&bytes)
            .or_else(|| envelope(&bytes))
            .or_else(|| update_envelope(&bytes))
            .or_else(|| update(&bytes))
            .or_else(|| config_envelope(&bytes))
            .or_else(|| config(&bytes))
    }

    /// Returns the name of the message type, such as `block`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Block(_) => "block",
            Self::Envelope(_) => "envelope",
            Self::ConfigEnvelope(_) => "config envelope",
            Self::Config(_) => "config",
            Self::ConfigUpdateEnvelope(_) => "config update envelope",
            Self::ConfigUpdate(_) => "config update",
        }
    }

    /// Renders the message as JSON, as `configtxlator proto_decode` does.
    #[must_use]
    pub fn json(&self) -> Value {
        match self {
            Self::Block(block) => super::block(block),
            Self::Envelope(envelope) => super::envelope(envelope.encoded()),
            Self::ConfigEnvelope(envelope) => {
                super::config_envelope((**envelope).clone(), super::MAX_ENVELOPE_DEPTH)
            }
            Self::Config(config) => super::config(config),
            Self::ConfigUpdateEnvelope(envelope) => {
                super::config_update_envelope((**envelope).clone())
            }
            Self::ConfigUpdate(update) => super::config_update(update),
        }
    }

    /// Renders the Fabric message as human-readable text: its type, a summary, and then all fields
    /// as an indented tree.
    #[must_use]
    pub fn text(&self) -> String {
        let mut out = TreeWriter::default();
        match self {
            Self::Block(block) => return text::block_text(block),
            Self::Config(config) => return text::config_text(config),
            Self::Envelope(envelope) => {
                out.line(0, &format!("envelope: {} bytes", envelope.encoded().len()));
                text::summarise_envelope(&mut out, 1, envelope, LastUpdate::Show);
            }
            Self::ConfigEnvelope(envelope) => {
                out.line(0, self.kind());
                text::summarise_config(&mut out, 1, envelope, LastUpdate::Show);
            }
            Self::ConfigUpdateEnvelope(envelope) => {
                out.line(0, self.kind());
                text::summarise_update(&mut out, 1, envelope);
            }
            Self::ConfigUpdate(_) => out.line(0, self.kind()),
        }
        out.value(1, &self.json());
        out.text
    }
}

fn is_non_empty_group(group: &ConfigGroup) -> bool {
    !(group.groups.is_empty() && group.values.is_empty() && group.policies.is_empty())
}

/// Decodes `bytes` as a Fabric block. Returns `None` unless the block has data and a header whose
/// hashes are empty or have the length of a SHA-256 hash.
fn block(bytes: &Bytes) -> Option<Document> {
    let block = Block::decode(bytes.clone()).ok()?;
    let header = block.header.as_ref()?;
    let hash = |hash: &[u8]| hash.is_empty() || hash.len() == size_of::<block::Hash>();
    let is_plausible =
        block.data.is_some() && hash(&header.data_hash) && hash(&header.previous_hash);
    is_plausible.then(|| Document::Block(Box::new(block)))
}

/// Decodes `bytes` as a Fabric envelope. Returns `None` unless its channel header has a known type
/// and a channel name, transaction ID or timestamp.
fn envelope(bytes: &Bytes) -> Option<Document> {
    let envelope = RawEnvelope::decode(bytes.clone()).ok()?;
    let parts = EnvelopeParts::parse(&envelope).ok()?;
    let header = &parts.channel_header;
    let known = HeaderType::try_from(header.header_type).is_ok();
    let channel = ChannelId::new(&header.channel_id).is_ok();
    (known && (channel || !header.tx_id.is_empty() || header.timestamp.is_some()))
        .then_some(Document::Envelope(envelope))
}

/// Returns whether the protobuf message in `bytes` contains only the `known` field numbers, all of
/// them length-delimited.
fn has_only_fields(bytes: &Bytes, known: &[u32]) -> bool {
    let mut fields = FieldReader::new(bytes);
    loop {
        match fields.next() {
            Ok(None) => return true,
            Ok(Some(field)) if known.contains(&field.number) => {
                if !matches!(field.value, Field::Bytes(_)) {
                    return false;
                }
            }
            _ => return false,
        }
    }
}

fn update_envelope(bytes: &Bytes) -> Option<Document> {
    if !has_only_fields(bytes, &[1, 2]) {
        return None;
    }
    let envelope = ConfigUpdateEnvelope::decode(bytes.clone()).ok()?;
    update(&Bytes::copy_from_slice(&envelope.config_update))?;
    Some(Document::ConfigUpdateEnvelope(Box::new(envelope)))
}

fn update(bytes: &Bytes) -> Option<Document> {
    let update = ConfigUpdate::decode(bytes.clone()).ok()?;
    let has_channel_id = ChannelId::new(&update.channel_id).is_ok();
    let has_write_set = update.write_set.is_some();
    (has_channel_id && has_write_set).then(|| Document::ConfigUpdate(Box::new(update)))
}

fn config_envelope(bytes: &Bytes) -> Option<Document> {
    let envelope = ConfigEnvelope::decode(bytes.clone()).ok()?;
    let group = envelope.config.as_ref()?.channel_group.as_ref()?;
    is_non_empty_group(group).then(|| Document::ConfigEnvelope(Box::new(envelope)))
}

fn config(bytes: &Bytes) -> Option<Document> {
    let config = Config::decode(bytes.clone()).ok()?;
    is_non_empty_group(config.channel_group.as_ref()?).then(|| Document::Config(Box::new(config)))
}
