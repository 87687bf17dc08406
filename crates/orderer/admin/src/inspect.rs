//! Renders blocks, envelopes and channel configurations as JSON and as text.
//!
//! The JSON structure and names are those of Fabric's `configtxlator`, on which scripts rely. Byte
//! fields of a known message type are decoded in place, 64-bit numbers are strings, other bytes are
//! base64, and absent fields are `null`. Unlike in `configtxlator`, a part that cannot be decoded
//! is not an error and stays base64.
//!
//! Start with [`block`]. [`block_text`] and [`config_text`] produce human-readable text instead.
//! [`Document`] detects the message type of a file. [`summary`] decodes with tight limits.

mod difference;
mod document;
mod schema;
pub mod summary;
mod text;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::{DecodeError, Message};
use serde_json::{Value, json};
use time::OffsetDateTime;

pub use self::difference::config_difference;
pub use self::document::Document;
pub use self::text::{block_text, config_text};
use quorate_fabric::config::{BFT, ETCDRAFT};
use quorate_fabric::proto::common::{self, HeaderType, policy::PolicyType};
use quorate_fabric::proto::{etcdraft, msp, orderer, protos};

/// The maximum nesting depth of envelopes that are decoded when a block is rendered as JSON. Deeper
/// ones stay base64. Real blocks nest two levels: a configuration envelope contains the envelope of
/// the update that produced it.
const MAX_ENVELOPE_DEPTH: usize = 8;

/// The kind of a configuration group, given by its position in the tree. It determines the types of
/// the group's values and sub-groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GroupKind {
    Channel,
    Orderer,
    OrdererOrg,
    Application,
    ApplicationOrg,
    Consortiums,
    Consortium,
    ConsortiumOrg,
    Unknown,
}

impl GroupKind {
    fn child(self, name: &str) -> Self {
        match (self, name) {
            (Self::Channel, "Orderer") => Self::Orderer,
            (Self::Channel, "Application") => Self::Application,
            (Self::Channel, "Consortiums") => Self::Consortiums,
            (Self::Orderer, _) => Self::OrdererOrg,
            (Self::Application, _) => Self::ApplicationOrg,
            (Self::Consortiums, _) => Self::Consortium,
            (Self::Consortium, _) => Self::ConsortiumOrg,
            _ => Self::Unknown,
        }
    }
}

/// Renders a block as JSON, decoding configurations and endorsed transactions. The block
/// metadata stays base64.
#[must_use]
pub fn block(block: &common::Block) -> Value {
    let data = block.data.as_ref();
    let data = data.map(|data| json!({ "data": list(&data.data, |bytes| envelope(bytes)) }));
    let header = block.header.as_ref().map(|header| {
        json!({
            "number": header.number.to_string(),
            "previous_hash": bytes(&header.previous_hash),
            "data_hash": bytes(&header.data_hash),
        })
    });
    let metadata = block
        .metadata
        .as_ref()
        .map(|metadata| json!({ "metadata": bytes_list(&metadata.metadata) }));
    json!({ "header": header, "data": data, "metadata": metadata })
}

/// Renders an encoded envelope as JSON.
#[must_use]
pub fn envelope(encoded: &[u8]) -> Value {
    inner_envelope(encoded, MAX_ENVELOPE_DEPTH)
}

fn inner_envelope(encoded: &[u8], depth: usize) -> Value {
    let Some(depth) = depth.checked_sub(1) else {
        return bytes(encoded);
    };
    decoded(encoded, |envelope: common::Envelope| {
        json!({
            "payload": decoded(&envelope.payload, |message| payload(message, depth)),
            "signature": bytes(&envelope.signature),
        })
    })
}

/// Renders a channel configuration as JSON.
#[must_use]
pub fn config(config: &common::Config) -> Value {
    json!({
        "sequence": config.sequence.to_string(),
        "channel_group": config.channel_group.as_ref().map(|root| group(root, GroupKind::Channel)),
    })
}

/// Renders a channel configuration update as JSON.
#[must_use]
pub fn config_update(update: &common::ConfigUpdate) -> Value {
    let set = |root: &Option<common::ConfigGroup>| {
        root.as_ref().map(|root| group(root, GroupKind::Channel))
    };
    json!({
        "channel_id": update.channel_id,
        "read_set": set(&update.read_set),
        "write_set": set(&update.write_set),
        "isolated_data": object(&update.isolated_data, |_, data| STANDARD.encode(data).into()),
    })
}

/// Decodes an embedded message and renders it with `render`. Falls back to base64 if the bytes
/// cannot be decoded, and returns `null` if they are empty.
fn decoded<M: Message + Default>(encoded: &[u8], render: impl FnOnce(M) -> Value) -> Value {
    if encoded.is_empty() {
        return Value::Null;
    }
    M::decode(encoded).map_or_else(|_| bytes(encoded), render)
}

fn bytes(value: &[u8]) -> Value {
    if value.is_empty() {
        return Value::Null;
    }
    STANDARD.encode(value).into()
}

/// Renders a list of byte strings as base64. Empty elements stay empty strings instead of becoming
/// `null`.
fn bytes_list(values: &[impl AsRef<[u8]>]) -> Value {
    values.iter().map(|value| STANDARD.encode(value)).collect()
}

fn list<T>(elements: &[T], render: impl Fn(&T) -> Value) -> Value {
    elements.iter().map(render).collect()
}

fn object<T>(members: &BTreeMap<String, T>, render: impl Fn(&str, &T) -> Value) -> Value {
    let members = members.iter();
    members.map(|(name, member)| (name, render(name, member))).collect()
}

/// Renders a protobuf enum value as its name, or as its number if the value is unknown.
fn enum_name<E: TryFrom<i32>>(number: i32, name: fn(&E) -> &'static str) -> Value {
    E::try_from(number).map_or_else(|_| number.into(), |value| name(&value).into())
}

fn payload(payload: common::Payload, depth: usize) -> Value {
    let Some(header) = payload.header else {
        return json!({ "header": null, "data": bytes(&payload.data) });
    };
    let kind = common::ChannelHeader::decode(&header.channel_header[..])
        .ok()
        .and_then(|header| HeaderType::try_from(header.r#type).ok());
    let data = match kind {
        Some(HeaderType::Config) => {
            decoded(&payload.data, |message| config_envelope(message, depth))
        }
        Some(HeaderType::ConfigUpdate) => decoded(&payload.data, config_update_envelope),
        Some(HeaderType::OrdererTransaction) => inner_envelope(&payload.data, depth),
        Some(HeaderType::DeliverSeekInfo) => decoded(&payload.data, seek_info),
        Some(HeaderType::EndorserTransaction) => schema::render(schema::TRANSACTION, &payload.data),
        Some(HeaderType::Message) => plain_message(&payload.data),
        _ => bytes(&payload.data),
    };
    json!({
        "header": {
            "channel_header": decoded(&header.channel_header, channel_header),
            "signature_header": signature_header(&header.signature_header),
        },
        "data": data,
    })
}

/// Renders the data of a `MESSAGE` envelope. `configtxlator` reads it as a `ConfigValue`, which is
/// done here only if it hides no bytes.
fn plain_message(data: &[u8]) -> Value {
    decoded(data, |value: common::ConfigValue| {
        if value.encoded_len() != data.len() {
            return bytes(data);
        }
        json!({
            "version": value.version.to_string(),
            "value": bytes(&value.value),
            "mod_policy": value.mod_policy,
        })
    })
}

fn channel_header(header: common::ChannelHeader) -> Value {
    // Protobuf's JSON has 0, 3, 6 or 9 decimal places, as `Timestamp` prints them.
    let timestamp = header
        .timestamp
        .filter(|time| OffsetDateTime::from_unix_timestamp(time.seconds).is_ok())
        .map(|time| time.to_string());
    let extension = if header.r#type == HeaderType::EndorserTransaction as i32 {
        schema::render(schema::HEADER_EXTENSION, &header.extension)
    } else {
        bytes(&header.extension)
    };
    json!({
        "type": header.r#type,
        "version": header.version,
        "timestamp": timestamp,
        "channel_id": header.channel_id,
        "tx_id": header.tx_id,
        "epoch": header.epoch.to_string(),
        "extension": extension,
        "tls_cert_hash": bytes(&header.tls_cert_hash),
    })
}

fn signature_header(encoded: &[u8]) -> Value {
    decoded(encoded, |header: common::SignatureHeader| {
        let creator = decoded(&header.creator, identity);
        json!({ "creator": creator, "nonce": bytes(&header.nonce) })
    })
}

fn identity(identity: msp::SerializedIdentity) -> Value {
    json!({ "mspid": identity.mspid, "id_bytes": bytes(&identity.id_bytes) })
}

fn config_envelope(envelope: common::ConfigEnvelope, depth: usize) -> Value {
    let update = envelope.last_update;
    json!({
        "config": envelope.config.as_ref().map(config),
        "last_update": update.map(|update| inner_envelope(&update.encode_to_vec(), depth)),
    })
}

fn config_update_envelope(envelope: common::ConfigUpdateEnvelope) -> Value {
    let signatures = list(&envelope.signatures, |signature| {
        json!({
            "signature_header": signature_header(&signature.signature_header),
            "signature": bytes(&signature.signature),
        })
    });
    json!({
        "config_update": decoded(&envelope.config_update, |update| config_update(&update)),
        "signatures": signatures,
    })
}

fn seek_info(seek: orderer::SeekInfo) -> Value {
    use orderer::seek_info::{SeekBehavior, SeekErrorResponse};
    let position = |position: Option<orderer::SeekPosition>| {
        use orderer::seek_position::Type;
        position.map(|position| match position.r#type {
            Some(Type::Newest(_)) => json!({ "newest": {} }),
            Some(Type::Oldest(_)) => json!({ "oldest": {} }),
            Some(Type::NextCommit(_)) => json!({ "next_commit": {} }),
            Some(Type::Specified(specified)) => {
                json!({ "specified": { "number": specified.number.to_string() } })
            }
            None => json!({}),
        })
    };
    json!({
        "start": position(seek.start),
        "stop": position(seek.stop),
        "behavior": enum_name(seek.behavior, SeekBehavior::as_str_name),
        "error_response": enum_name(seek.error_response, SeekErrorResponse::as_str_name),
    })
}

fn group(group: &common::ConfigGroup, group_kind: GroupKind) -> Value {
    // The recursion is bounded, because the protobuf decoder limits the nesting depth.
    let groups = object(&group.groups, |name, inner| self::group(inner, group_kind.child(name)));
    let values = object(&group.values, |name, entry| {
        json!({
            "version": entry.version.to_string(),
            "mod_policy": entry.mod_policy,
            "value": value(group_kind, name, &entry.value),
        })
    });
    let policies = object(&group.policies, |_, entry| {
        json!({
            "version": entry.version.to_string(),
            "mod_policy": entry.mod_policy,
            "policy": entry.policy.as_ref().map(policy),
        })
    });
    json!({
        "version": group.version.to_string(),
        "mod_policy": group.mod_policy,
        "groups": groups,
        "values": values,
        "policies": policies,
    })
}

/// Renders a configuration value, whose type is determined by its name and the kind of its group.
fn value(group_kind: GroupKind, name: &str, encoded: &[u8]) -> Value {
    if encoded.is_empty() {
        return Value::Null;
    }
    decode_value(group_kind, name, encoded).unwrap_or_else(|_| bytes(encoded))
}

fn decode_value(group_kind: GroupKind, name: &str, encoded: &[u8]) -> Result<Value, DecodeError> {
    use GroupKind::{
        Application, ApplicationOrg, Channel, Consortium, ConsortiumOrg, Orderer, OrdererOrg,
    };
    Ok(match (group_kind, name) {
        (Channel, "HashingAlgorithm") => {
            json!({ "name": common::HashingAlgorithm::decode(encoded)?.name })
        }
        (Channel, "BlockDataHashingStructure") => {
            json!({ "width": common::BlockDataHashingStructure::decode(encoded)?.width })
        }
        (Channel, "OrdererAddresses") | (OrdererOrg, "Endpoints") => {
            json!({ "addresses": common::OrdererAddresses::decode(encoded)?.addresses })
        }
        (Channel, "Consortium") => json!({ "name": common::Consortium::decode(encoded)?.name }),
        (Channel | Orderer | Application, "Capabilities") => {
            let capabilities = common::Capabilities::decode(encoded)?.capabilities;
            json!({ "capabilities": object(&capabilities, |_, _| json!({})) })
        }
        (Channel | Orderer, "Orderers") => schema::render(schema::ORDERERS, encoded),
        (Orderer, "ConsensusType") => consensus_type(Message::decode(encoded)?),
        (Orderer, "BatchSize") => {
            let size = orderer::BatchSize::decode(encoded)?;
            json!({
                "max_message_count": size.max_message_count,
                "absolute_max_bytes": size.absolute_max_bytes,
                "preferred_max_bytes": size.preferred_max_bytes,
            })
        }
        (Orderer, "BatchTimeout") => {
            json!({ "timeout": orderer::BatchTimeout::decode(encoded)?.timeout })
        }
        (Orderer, "KafkaBrokers") => {
            json!({ "brokers": orderer::KafkaBrokers::decode(encoded)?.brokers })
        }
        (Orderer, "ChannelRestrictions") => {
            let restrictions = orderer::ChannelRestrictions::decode(encoded)?;
            json!({ "max_count": restrictions.max_count.to_string() })
        }
        (Application, "ACLs") => {
            let acls = protos::AcLs::decode(encoded)?.acls;
            json!({ "acls": object(&acls, |_, acl| json!({ "policy_ref": acl.policy_ref })) })
        }
        (ApplicationOrg, "AnchorPeers") => {
            let peers = protos::AnchorPeers::decode(encoded)?.anchor_peers;
            let peers = list(&peers, |peer| json!({ "host": peer.host, "port": peer.port }));
            json!({ "anchor_peers": peers })
        }
        (Consortium, "ChannelCreationPolicy") => policy(&common::Policy::decode(encoded)?),
        (OrdererOrg | ApplicationOrg | ConsortiumOrg, "MSP") => {
            msp_config(Message::decode(encoded)?)
        }
        _ => bytes(encoded),
    })
}

fn consensus_type(value: orderer::ConsensusType) -> Value {
    let metadata = match value.r#type.as_str() {
        ETCDRAFT => decoded(&value.metadata, raft_metadata),
        BFT => schema::render(schema::BFT_OPTIONS, &value.metadata),
        _ => bytes(&value.metadata),
    };
    json!({
        "type": value.r#type,
        "metadata": metadata,
        "state": enum_name(value.state, orderer::consensus_type::State::as_str_name),
    })
}

fn raft_metadata(metadata: etcdraft::ConfigMetadata) -> Value {
    let consenters = list(&metadata.consenters, |consenter| {
        json!({
            "host": consenter.host,
            "port": consenter.port,
            "client_tls_cert": bytes(&consenter.client_tls_cert),
            "server_tls_cert": bytes(&consenter.server_tls_cert),
        })
    });
    let options = metadata.options.map(|options| {
        json!({
            "tick_interval": options.tick_interval,
            "election_tick": options.election_tick,
            "heartbeat_tick": options.heartbeat_tick,
            "max_inflight_blocks": options.max_inflight_blocks,
            "snapshot_interval_size": options.snapshot_interval_size,
        })
    });
    json!({ "consenters": consenters, "options": options })
}

fn policy(policy: &common::Policy) -> Value {
    let value = match PolicyType::try_from(policy.r#type) {
        Ok(PolicyType::Signature) => decoded(&policy.value, signature_policy),
        Ok(PolicyType::ImplicitMeta) => {
            decoded(&policy.value, |meta: common::ImplicitMetaPolicy| {
                json!({
                    "rule": enum_name(meta.rule, common::implicit_meta_policy::Rule::as_str_name),
                    "sub_policy": meta.sub_policy,
                })
            })
        }
        _ => bytes(&policy.value),
    };
    json!({ "type": policy.r#type, "value": value })
}

fn signature_policy(envelope: common::SignaturePolicyEnvelope) -> Value {
    json!({
        "version": envelope.version,
        "rule": envelope.rule.as_ref().map(rule),
        "identities": list(&envelope.identities, principal),
    })
}

fn rule(policy: &common::SignaturePolicy) -> Value {
    use common::signature_policy::Type;
    match &policy.r#type {
        Some(Type::SignedBy(index)) => json!({ "signed_by": index }),
        Some(Type::NOutOf(gate)) => {
            json!({ "n_out_of": { "n": gate.n, "rules": list(&gate.rules, rule) } })
        }
        None => json!({}),
    }
}

fn principal(principal: &common::MspPrincipal) -> Value {
    use common::msp_principal::Classification;
    let kind = Classification::try_from(principal.principal_classification);
    let value = match kind {
        Ok(Classification::Role) => decoded(&principal.principal, |role: common::MspRole| {
            json!({
                "msp_identifier": role.msp_identifier,
                "role": enum_name(role.role, common::msp_role::MspRoleType::as_str_name),
            })
        }),
        Ok(Classification::OrganizationUnit) => {
            decoded(&principal.principal, |unit: common::OrganizationUnit| {
                json!({
                    "msp_identifier": unit.msp_identifier,
                    "organizational_unit_identifier": unit.organizational_unit_identifier,
                    "certifiers_identifier": bytes(&unit.certifiers_identifier),
                })
            })
        }
        Ok(Classification::Identity) => decoded(&principal.principal, identity),
        _ => bytes(&principal.principal),
    };
    json!({
        "principal_classification":
            enum_name(principal.principal_classification, Classification::as_str_name),
        "principal": value,
    })
}

fn msp_config(config: msp::MspConfig) -> Value {
    const FABRIC: i32 = 0;
    const IDEMIX: i32 = 1;
    let inner = match config.r#type {
        FABRIC => decoded(&config.config, fabric_msp),
        IDEMIX => decoded(&config.config, idemix_msp),
        _ => bytes(&config.config),
    };
    json!({ "type": config.r#type, "config": inner })
}

/// Renders an Idemix MSP without its signer, which is a secret.
fn idemix_msp(msp: msp::IdemixMspConfig) -> Value {
    json!({
        "name": msp.name,
        "ipk": bytes(&msp.ipk),
        "signer": null,
        "revocation_pk": bytes(&msp.revocation_pk),
        "epoch": msp.epoch.to_string(),
    })
}

fn fabric_msp(msp: msp::FabricMspConfig) -> Value {
    let unit = |unit: &msp::FabricOuIdentifier| {
        json!({
            "certificate": bytes(&unit.certificate),
            "organizational_unit_identifier": unit.organizational_unit_identifier,
        })
    };
    let optional_unit =
        |identifier: &Option<msp::FabricOuIdentifier>| identifier.as_ref().map(unit);
    let node_ous = msp.fabric_node_ous.as_ref().map(|ous| {
        json!({
            "enable": ous.enable,
            "client_ou_identifier": optional_unit(&ous.client_ou_identifier),
            "peer_ou_identifier": optional_unit(&ous.peer_ou_identifier),
            "admin_ou_identifier": optional_unit(&ous.admin_ou_identifier),
            "orderer_ou_identifier": optional_unit(&ous.orderer_ou_identifier),
        })
    });
    let crypto = msp.crypto_config.as_ref().map(|crypto| {
        json!({
            "signature_hash_family": crypto.signature_hash_family,
            "identity_identifier_hash_function": crypto.identity_identifier_hash_function,
        })
    });
    // The private key is omitted. It never belongs in a channel configuration and must never be
    // shown.
    let signing_identity = msp
        .signing_identity
        .as_ref()
        .map(|signer| json!({ "public_signer": bytes(&signer.public_signer) }));
    json!({
        "name": msp.name,
        "root_certs": bytes_list(&msp.root_certs),
        "intermediate_certs": bytes_list(&msp.intermediate_certs),
        "admins": bytes_list(&msp.admins),
        "revocation_list": bytes_list(&msp.revocation_list),
        "signing_identity": signing_identity,
        "organizational_unit_identifiers": list(&msp.organizational_unit_identifiers, unit),
        "crypto_config": crypto,
        "tls_root_certs": bytes_list(&msp.tls_root_certs),
        "tls_intermediate_certs": bytes_list(&msp.tls_intermediate_certs),
        "fabric_node_ous": node_ous,
    })
}
