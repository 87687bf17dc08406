//! Renders Fabric messages as human-readable indented trees. Hashes are shown in hexadecimal,
//! policies in the syntax of `configtx.yaml`, and certificates by subject and expiry.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use quorate_fabric::block;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope, SignatureHeader};
use quorate_fabric::proto::common::HeaderType;
use quorate_fabric::proto::{common, etcdraft, msp, orderer};
use quorate_runtime::net;
use serde_json::Value;
use x509_parser::pem::Pem;

/// The maximum length of a string that is shown in full in the text rendering of a Fabric message.
/// Longer strings are client data or cryptographic material and are abbreviated.
const MAX_SHOWN_CHARS: usize = 120;

/// Renders a block as an indented tree.
#[must_use]
pub fn block_text(block: &common::Block) -> String {
    let mut out = TreeWriter::default();
    match &block.header {
        Some(header) => {
            out.line(0, &format!("block {}", header.number));
            let header_hash = hex::encode(block::header_hash(header));
            out.line(1, &format!("header hash: {header_hash}"));
            let previous_hash = hex_or_none(&header.previous_hash);
            out.line(1, &format!("previous hash: {previous_hash}"));
            let mismatch_note = match block::check_data_hash(block) {
                Ok(()) => "",
                Err(_) => " (does not match the data)",
            };
            let data_hash = hex_or_none(&header.data_hash);
            out.line(1, &format!("data hash: {data_hash}{mismatch_note}"));
        }
        None => out.line(0, "block without header"),
    }
    metadata(&mut out, block);
    let data = block.data.iter().flat_map(|data| &data.data);
    for (index, encoded) in data.enumerate() {
        out.line(1, &format!("envelope {index}: {} bytes", encoded.len()));
        if let Ok(envelope) = RawEnvelope::decode(encoded.clone()) {
            summarise_envelope(&mut out, 2, &envelope, LastUpdate::Show);
        }
        out.value(2, &super::envelope(encoded));
    }
    out.text
}

/// Whether the text rendering of a channel configuration includes the update that produced it. An
/// update nested in that update is never shown, because a valid one contains none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LastUpdate {
    Show,
    Hide,
}

/// Writes a summary of an envelope: its type, its channel and its signer.
pub(super) fn summarise_envelope(
    out: &mut TreeWriter,
    depth: usize,
    envelope: &RawEnvelope,
    update: LastUpdate,
) {
    let Ok(parts) = EnvelopeParts::parse(envelope) else {
        return;
    };
    let header = &parts.channel_header;
    let kind = HeaderType::try_from(header.header_type).map_or_else(
        |_| format!("type {}", header.header_type),
        |kind| kind.as_str_name().to_owned(),
    );
    out.line(depth, &format!("{kind} for channel {}", header.channel_id));
    if envelope.signature().is_empty() {
        out.line(depth, "not signed");
    } else {
        let creator = parts.signature_header().map(|header| header.creator);
        let creator = creator.unwrap_or_default();
        out.line(depth, &format!("signed by {}", signer(&creator)));
    }
    match HeaderType::try_from(header.header_type) {
        Ok(HeaderType::Config) => {
            if let Ok(config) = common::ConfigEnvelope::decode(&parts.data[..]) {
                summarise_config(out, depth, &config, update);
            }
        }
        Ok(HeaderType::ConfigUpdate) => {
            if let Ok(update) = common::ConfigUpdateEnvelope::decode(&parts.data[..]) {
                summarise_update(out, depth, &update);
            }
        }
        _ => {}
    }
}

pub(super) fn summarise_update(
    out: &mut TreeWriter,
    depth: usize,
    envelope: &common::ConfigUpdateEnvelope,
) {
    if envelope.signatures.is_empty() {
        out.line(depth, "the update has no config signatures");
    }
    for signature in &envelope.signatures {
        let header = SignatureHeader::decode(&signature.signature_header.clone().into());
        let creator = header.map(|header| header.creator).unwrap_or_default();
        out.line(depth, &format!("config signature of {}", signer(&creator)));
    }
}

pub(super) fn summarise_config(
    out: &mut TreeWriter,
    depth: usize,
    envelope: &common::ConfigEnvelope,
    update: LastUpdate,
) {
    if let Some(config) = &envelope.config {
        summarise_consenters(out, depth, config);
    }
    let last_update = envelope.last_update.as_ref();
    if let Some(last_update) = last_update.filter(|_| update == LastUpdate::Show) {
        out.line(depth, "created by the update");
        summarise_envelope(out, depth + 1, &last_update.into(), LastUpdate::Hide);
    }
}

/// Writes the configuration sequence number and, for an etcdraft channel, the consenters.
fn summarise_consenters(out: &mut TreeWriter, depth: usize, config: &common::Config) {
    let sequence = config.sequence;
    out.line(depth, &format!("config sequence {sequence}"));
    let root = config.channel_group.as_ref();
    let consensus = root
        .and_then(|root| root.groups.get("Orderer"))
        .and_then(|orderer| orderer.values.get("ConsensusType"))
        .and_then(|value| orderer::ConsensusType::decode(&value.value[..]).ok());
    let metadata = consensus
        .filter(|consensus| consensus.r#type == "etcdraft")
        .and_then(|consensus| etcdraft::ConfigMetadata::decode(&consensus.metadata[..]).ok());
    for consenter in metadata.iter().flat_map(|metadata| &metadata.consenters) {
        let etcdraft::Consenter { host, port, .. } = consenter;
        let rendered = certificate(&consenter.client_tls_cert);
        let rendered = rendered.unwrap_or_else(|| "without a readable certificate".to_owned());
        out.line(depth, &format!("consenter {}, {rendered}", net::join(host, port)));
    }
}

/// Renders a channel configuration as an indented tree.
#[must_use]
pub fn config_text(config: &common::Config) -> String {
    let mut out = TreeWriter::default();
    summarise_consenters(&mut out, 0, config);
    out.value(0, &super::config(config));
    out.text
}

fn metadata(out: &mut TreeWriter, block: &common::Block) {
    out.line(1, "metadata");
    match block::last_config(block) {
        Ok(number) => out.line(2, &format!("last config: block {number}")),
        Err(error) => out.line(2, &format!("last config: {error}")),
    }
    match block::consenter_metadata(block) {
        Ok(Some(raft)) => {
            let index = raft.raft_index;
            let ids = raft.consenter_ids;
            let next = raft.next_consenter_id;
            let summary = format!("raft: index {index}, consenters {ids:?}, next {next}");
            out.line(2, &summary);
        }
        Ok(None) => {}
        Err(error) => out.line(2, &format!("raft: {error}")),
    }
    match block::signatures(block) {
        Ok(signatures) => {
            for signature in signatures {
                out.line(2, &format!("signed by {}", signer(&signature.identity)));
            }
        }
        Err(error) => out.line(2, &format!("signatures: {error}")),
    }
}

fn signer(serialized: &[u8]) -> String {
    let Ok(identity) = msp::SerializedIdentity::decode(serialized) else {
        return "an unknown identity".to_owned();
    };
    let certificate = certificate(&identity.id_bytes).unwrap_or_else(|| "?".to_owned());
    format!("{}: {certificate}", identity.mspid)
}

fn hex_or_none(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "none".to_owned();
    }
    hex::encode(bytes)
}

/// Describes the first certificate of a PEM text by its subject and expiry.
fn certificate(pem: &[u8]) -> Option<String> {
    let pem = Pem::iter_from_buffer(pem).next()?.ok()?;
    let certificate = pem.parse_x509().ok()?;
    let until = certificate.validity().not_after;
    Some(format!("{} (until {until})", certificate.subject()))
}

/// Returns the serial number of the base64-encoded PEM certificate in a JSON string. The serial
/// number may be the only visible difference between a certificate and its renewal.
pub(super) fn serial(value: &Value) -> Option<String> {
    let pem = STANDARD.decode(value.as_str()?).ok()?;
    let pem = Pem::iter_from_buffer(&pem).next()?.ok()?;
    let certificate = pem.parse_x509().ok()?;
    Some(certificate.tbs_certificate.raw_serial_as_string())
}

#[derive(Default)]
pub(super) struct TreeWriter {
    pub(super) text: String,
}

impl TreeWriter {
    pub(super) fn line(&mut self, depth: usize, text: &str) {
        let indent = 2 * depth;
        writeln!(self.text, "{:indent$}{text}", "").expect("writing to a String cannot fail");
    }

    /// Writes the members of an object or the elements of a list, one per line, with nested values
    /// indented.
    pub(super) fn value(&mut self, depth: usize, value: &Value) {
        match value {
            Value::Object(members) => {
                for (name, member) in members {
                    self.member(depth, name, member);
                }
            }
            Value::Array(elements) => {
                for (index, element) in elements.iter().enumerate() {
                    self.member(depth, &format!("- {index}"), element);
                }
            }
            other => self.line(depth, &inline(other)),
        }
    }

    fn member(&mut self, depth: usize, name: &str, value: &Value) {
        if let Some(policy) = policy(value) {
            return self.line(depth, &format!("{name}: {policy}"));
        }
        match value {
            // Absent and empty values are omitted.
            Value::Null => {}
            Value::Object(members) if members.is_empty() => {
                // A capability is an empty object, so only its name is shown. The empty sections of
                // a group are omitted.
                if !["groups", "values", "policies", "isolated_data"].contains(&name) {
                    self.line(depth, name);
                }
            }
            Value::Array(elements) if elements.is_empty() => {}
            Value::Object(_) | Value::Array(_) => {
                self.line(depth, name);
                self.value(depth + 1, value);
            }
            scalar => self.line(depth, &format!("{name}: {}", inline(scalar))),
        }
    }
}

pub(super) fn inline(value: &Value) -> String {
    let Value::String(text) = value else {
        return value.to_string();
    };
    let certificate = STANDARD
        .decode(text)
        .ok()
        .filter(|bytes| bytes.starts_with(b"-----BEGIN "))
        .and_then(|bytes| certificate(&bytes));
    match certificate {
        Some(certificate) => certificate,
        None if text.len() > MAX_SHOWN_CHARS => {
            let head: String = text.chars().take(MAX_SHOWN_CHARS / 2).collect();
            format!("{head}... ({} characters)", text.chars().count())
        }
        None => text.clone(),
    }
}

/// Renders a policy in the syntax of `configtx.yaml`. Returns `None` if the value is not a policy
/// or cannot be expressed in that syntax.
pub(super) fn policy(value: &Value) -> Option<String> {
    let inner = value.get("value")?;
    value.get("type")?;
    if let (Some(rule), Some(sub_policy)) = (inner.get("rule"), inner.get("sub_policy")) {
        return Some(format!("{} {}", rule.as_str()?, sub_policy.as_str()?));
    }
    let identities = inner.get("identities")?.as_array()?;
    let principals = identities.iter().map(|identity| {
        let role = identity.get("principal")?;
        let msp = role.get("msp_identifier")?.as_str()?;
        let role = role.get("role")?.as_str()?.to_lowercase();
        // Each rule repeats the name, so long names would make the output quadratic in size.
        (msp.len() <= MAX_SHOWN_CHARS).then(|| format!("'{msp}.{role}'"))
    });
    let principals: Vec<String> = principals.collect::<Option<_>>()?;
    rule(inner.get("rule")?, &principals)
}

fn rule(value: &Value, principals: &[String]) -> Option<String> {
    if let Some(index) = value.get("signed_by") {
        let index = usize::try_from(index.as_i64()?).ok()?;
        return principals.get(index).cloned();
    }
    let gate = value.get("n_out_of")?;
    let n = gate.get("n")?.as_i64()?;
    let rules = gate.get("rules")?.as_array()?;
    let rendered = rules.iter().map(|inner| rule(inner, principals));
    let rendered = rendered.collect::<Option<Vec<_>>>()?.join(", ");
    Some(match n {
        1 => format!("OR({rendered})"),
        n if n > 0 && n == rules.len() as i64 => format!("AND({rendered})"),
        0 => "any identity".to_owned(),
        n => format!("OutOf({n}, {rendered})"),
    })
}
