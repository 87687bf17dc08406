//! Validates Broadcast messages, with the same order of checks and the same error texts as Fabric.
//!
//! These functions are pure and can run on any thread. They take the configuration, the message and
//! the time. Whether there is a leader is checked later, by the channel.
//!
//! [`classify`] determines the kind of request. [`validate_normal`] validates a normal message.
//! [`validate_update`] validates a configuration update and builds the `CONFIG` message for the
//! block. [`validate_creation`] validates a channel creation request and builds the system
//! channel's `ORDERER_TRANSACTION`.

use std::collections::BTreeSet;
use std::fmt::Display;

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::RaftId;
use quorate_fabric::config::{ChannelConfig, ConsensusState, CreatedChannel, raft_config};
use quorate_fabric::envelope::{self, ChannelHeader, EnvelopeParts, RawEnvelope};
use quorate_fabric::msp::{self, Signer};
use quorate_fabric::policy::SignedData;
use quorate_fabric::proto::common::{
    ChannelHeader as ChannelHeaderMessage, ConfigEnvelope, HeaderType, Status,
};
use quorate_fabric::proto::etcdraft::ConfigMetadata;
use quorate_fabric::proto::orderer::ConsensusType;
use quorate_identity::UnixTime;
use quorate_runtime::entropy::Entropy;

use super::assembly::NONCE_BYTES;
use super::consenters::consensus_type;

const WRITERS: &str = "/Channel/Writers";
const ORDERER_WRITERS: &str = "/Channel/Orderer/Writers";

/// The rejection of a message, as returned in a Broadcast response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{info}")]
pub struct Rejection {
    /// The status code of the Broadcast response that rejects the message.
    pub status: Status,
    /// The reason for the rejection, sent in the `info` field of the Broadcast response.
    pub info: String,
}

impl Rejection {
    /// Creates the rejection of a Broadcast message, with a status code and an explanation.
    pub fn new(status: Status, info: impl Into<String>) -> Self {
        Self { status, info: info.into() }
    }

    fn bad_request(info: impl Display) -> Self {
        Self::new(Status::BadRequest, info.to_string())
    }

    fn invalid_update(channel: &str, reason: impl Display) -> Self {
        let context = format!("error applying config update to existing channel '{channel}'");
        Self::bad_request(reason).with_context(&context)
    }

    fn with_context(mut self, context: &str) -> Self {
        self.info = format!("{context}: {}", self.info);
        self
    }
}

/// The kind of message that a channel orders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MessageKind {
    /// A message whose content the ordering service does not interpret.
    Normal,
    /// A `CONFIG` envelope that changes the channel's configuration or, in a system channel, an
    /// `ORDERER_TRANSACTION` that creates a channel. Such a message gets a block of its own.
    Config,
}

/// The kind of request that a Broadcast client makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RequestClass {
    /// A Broadcast request to order a normal (non-configuration) message.
    Normal,
    /// A configuration update. If the channel does not exist, this asks the system channel to
    /// create it.
    ConfigUpdate,
}

/// The orderer settings that control the validation of Broadcast messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ValidationRules {
    /// `General.Authentication.NoExpirationChecks`: whether senders with expired certificates are
    /// accepted.
    pub no_expiration_checks: bool,
}

/// Returns the envelope's channel header, which holds the channel name and the message type.
///
/// # Errors
/// Returns `BAD_REQUEST` if the header cannot be decoded.
pub fn channel_header(envelope: &RawEnvelope) -> Result<ChannelHeader, Rejection> {
    EnvelopeParts::parse(envelope)
        .map(|parts| parts.channel_header)
        .map_err(|error| Rejection::bad_request(format!("could not determine channel ID: {error}")))
}

/// Classifies a client's message by its header type. Unknown types are normal messages.
///
/// # Errors
/// Returns `BAD_REQUEST` for `CONFIG` and `ORDERER_TRANSACTION`, which only orderers may create.
pub fn classify(header: &ChannelHeader) -> Result<RequestClass, Rejection> {
    if header.has_type(HeaderType::ConfigUpdate) {
        Ok(RequestClass::ConfigUpdate)
    } else if header.has_type(HeaderType::Config) || header.has_type(HeaderType::OrdererTransaction)
    {
        Err(Rejection::bad_request("message is of type that cannot be processed directly"))
    } else {
        Ok(RequestClass::Normal)
    }
}

/// Validates a normal message against the channel configuration.
///
/// # Errors
/// Returns a rejection if the channel is in maintenance mode, the message is empty or too large, or
/// the sender is expired or not authorised to write.
pub fn validate_normal(
    config: &ChannelConfig,
    envelope: &RawEnvelope,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<(), Rejection> {
    reject_in_maintenance(config)?;
    validate_envelope(config, envelope, rules, now)
}

/// Runs the checks of [`validate_normal`] except for the signature and the policy, which a follower
/// leaves to the leader.
///
/// # Errors
/// Returns a rejection if the channel is in maintenance mode, the message is empty or too large, or
/// the sender's certificate has expired.
pub fn validate_without_signature(
    config: &ChannelConfig,
    envelope: &RawEnvelope,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<(), Rejection> {
    reject_in_maintenance(config)?;
    validate_size_and_expiry(config, envelope, rules, now).map(|_| ())
}

fn reject_in_maintenance(config: &ChannelConfig) -> Result<(), Rejection> {
    if in_maintenance(config) {
        return Err(Rejection::new(
            Status::ServiceUnavailable,
            "normal transactions are rejected: maintenance mode",
        ));
    }
    Ok(())
}

fn in_maintenance(config: &ChannelConfig) -> bool {
    config.orderer().capabilities.consensus_type_migration()
        && config.state() != ConsensusState::Normal
}

/// Runs the checks that every message must pass, in this order: non-empty payload, size limit,
/// sender expiry, and the writers policy.
fn validate_envelope(
    config: &ChannelConfig,
    envelope: &RawEnvelope,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<(), Rejection> {
    let creator = validate_size_and_expiry(config, envelope, rules, now)?;
    let path = if in_maintenance(config) { ORDERER_WRITERS } else { WRITERS };
    let missing = || Rejection::bad_request(format!("could not find policy {path}"));
    let policy = config.policies().get(path).ok_or_else(missing)?;
    let signed = SignedData {
        data: envelope.payload().clone(),
        identity: creator,
        signature: envelope.signature().clone(),
    };
    policy
        .evaluate(&[signed])
        .map_err(|error| Rejection::new(Status::Forbidden, format!("{error}: permission denied")))
}

/// Checks that the message is neither empty nor too large and that its sender has not expired.
/// Returns the claimed sender identity.
fn validate_size_and_expiry(
    config: &ChannelConfig,
    envelope: &RawEnvelope,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<Bytes, Rejection> {
    if envelope.payload().is_empty() {
        return Err(Rejection::bad_request("message payload is empty"));
    }
    let max_size = usize::try_from(config.batch_size().absolute_max_bytes).unwrap_or(usize::MAX);
    let size = envelope.size();
    if size > max_size {
        return Err(Rejection::bad_request(format!(
            "message payload is {size} bytes and exceeds maximum allowed {max_size} bytes"
        )));
    }
    let creator = EnvelopeParts::parse(envelope)
        .and_then(|parts| parts.signature_header())
        .map(|header| header.creator)
        .map_err(|error| {
            Rejection::bad_request(format!("could not convert message to signedData: {error}"))
        })?;
    // The expiry check also applies to identities that the channel does not know. If the
    // certificate cannot be parsed, the policy check decides.
    if !rules.no_expiration_checks && msp::has_expired(&creator, now) {
        return Err(Rejection::bad_request("broadcast client identity expired"));
    }
    Ok(creator)
}

/// The channel state and the signer that are needed to validate a configuration update.
pub struct UpdateContext<'a> {
    /// The current channel configuration, to which the configuration update applies.
    pub config: &'a ChannelConfig,
    /// The consenters' Raft IDs, in the order in which the channel configuration lists them.
    pub consenters: &'a [RaftId],
    /// The Raft IDs of the consenters that have recently responded to the leader.
    pub active: &'a [RaftId],
    /// Signs the `CONFIG` message that the orderer builds from a configuration update.
    pub signer: &'a dyn Signer,
    /// The source of the nonce in the `CONFIG` message that is built from a configuration update.
    pub entropy: &'a Entropy,
}

/// Validates a configuration update and returns the `CONFIG` message to order.
///
/// # Errors
/// Returns a rejection if the sender is not authorised or the update is invalid for the current
/// configuration.
pub fn validate_update(
    context: &UpdateContext<'_>,
    envelope: &RawEnvelope,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<RawEnvelope, Rejection> {
    let config = context.config;
    let channel = context.config.channel_id();
    let failed = |stage: &str, rejection: Rejection| {
        let context = format!("config update for existing channel did not pass {stage} checks");
        rejection.with_context(&context)
    };
    validate_envelope(config, envelope, rules, now).map_err(|error| failed("initial", error))?;
    let proposed = config
        .propose_update(envelope)
        .map_err(|error| Rejection::invalid_update(channel, error))?;
    let numbers = |ids: &[RaftId]| ids.iter().map(|id| id.0).collect::<Vec<_>>();
    let consenters = numbers(context.consenters);
    let active = numbers(context.active);
    raft_config::check_change(config, &proposed.next, &consenters, &active, now)
        .map_err(|error| Rejection::invalid_update(channel, error))?;
    let data = proposed.envelope.encode_to_vec();
    let message = signed_envelope(context, now, HeaderType::Config, channel, data)?;
    validate_envelope(config, &message, rules, now).map_err(|error| failed("final", error))?;
    config
        .check_maintenance(&proposed)
        .map_err(|error| failed("maintenance", Rejection::bad_request(error)))?;
    Ok(message)
}

/// Validates a channel creation request against the system channel's configuration, and returns the
/// `ORDERER_TRANSACTION` to order. `channels` is the number of existing channels, or 0 if unknown.
///
/// The request is authorised by the signatures inside it, not by its sender.
///
/// # Errors
/// Returns a rejection if the request is invalid or the system channel does not allow the new
/// channel.
pub fn validate_creation(
    context: &UpdateContext<'_>,
    envelope: &RawEnvelope,
    channels: u64,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<RawEnvelope, Rejection> {
    let system = context.config;
    let proposed = system.propose_channel(envelope).map_err(Rejection::bad_request)?;
    let channel = proposed.next.channel_id();
    let data = proposed.envelope.encode_to_vec();
    let config = signed_envelope(context, now, HeaderType::Config, channel, data)?;
    let channel = system.channel_id();
    let data = config.encoded().to_vec();
    let message = signed_envelope(context, now, HeaderType::OrdererTransaction, channel, data)?;
    validate_envelope(system, &message, rules, now)?;
    system.check_creation(&proposed, channels, now).map_err(|error| {
        // The request may succeed once maintenance mode ends.
        let status =
            if in_maintenance(system) { Status::ServiceUnavailable } else { Status::BadRequest };
        Rejection::new(status, error.to_string())
    })?;
    Ok(message)
}

/// Validates a message for a channel of which this orderer is not a consenter. The sender of an
/// invalid message gets the validation error rather than `SERVICE_UNAVAILABLE`.
///
/// # Errors
/// Returns a rejection if the message is invalid.
pub fn validate_unserved(
    config: &ChannelConfig,
    class: RequestClass,
    envelope: &RawEnvelope,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<(), Rejection> {
    match class {
        RequestClass::Normal => validate_normal(config, envelope, rules, now),
        RequestClass::ConfigUpdate => validate_envelope(config, envelope, rules, now),
    }
}

/// Revalidates and rebuilds a `CONFIG` message or an `ORDERER_TRANSACTION` that was built under an
/// earlier configuration or by another orderer.
///
/// # Errors
/// Returns a rejection if the message is malformed or its update is invalid under the current
/// configuration.
pub fn revalidate_config(
    context: &UpdateContext<'_>,
    envelope: &RawEnvelope,
    rules: &ValidationRules,
    now: UnixTime,
) -> Result<RawEnvelope, Rejection> {
    let created = created_channel(envelope)?;
    let creates = created.is_some();
    let config = match created {
        Some(created) => created.config,
        None => config_envelope(envelope)?,
    };
    let Some(last) = config.last_update else {
        return Err(Rejection::bad_request("config message has no last update"));
    };
    let original = RawEnvelope::new(&last.payload, &last.signature);
    if creates {
        validate_creation(context, &original, 0, rules, now)
    } else {
        validate_update(context, &original, rules, now)
    }
}

/// Rejects a request to create a channel that is among the existing `channels`. This happens if
/// another request created the channel after this one was validated.
pub(super) fn check_not_duplicate(
    envelope: &RawEnvelope,
    channels: &BTreeSet<String>,
) -> Result<(), Rejection> {
    if let Ok(Some(created)) = created_channel(envelope)
        && channels.contains(&created.channel_id)
    {
        // Use the error prefix that a later request would get, which is treated as an update of the
        // existing channel.
        let reason = "another request has created it";
        return Err(Rejection::invalid_update(&created.channel_id, reason));
    }
    Ok(())
}

fn created_channel(envelope: &RawEnvelope) -> Result<Option<CreatedChannel>, Rejection> {
    CreatedChannel::from_envelope(envelope).map_err(Rejection::bad_request)
}

/// Returns the configuration in a [`MessageKind::Config`] message: the channel's next
/// configuration, or that of a new channel. Returns `BAD_REQUEST` if there is none.
pub fn extract_config(envelope: &RawEnvelope) -> Result<ConfigEnvelope, Rejection> {
    match created_channel(envelope)? {
        Some(created) => Ok(created.config),
        None => config_envelope(envelope),
    }
}

/// Decodes the `ConfigEnvelope` of a `CONFIG` message.
///
/// # Errors
/// Returns `BAD_REQUEST` if the envelope is not a well-formed `CONFIG` message.
pub fn config_envelope(envelope: &RawEnvelope) -> Result<ConfigEnvelope, Rejection> {
    let parts = EnvelopeParts::parse(envelope).map_err(Rejection::bad_request)?;
    if !parts.channel_header.has_type(HeaderType::Config) {
        return Err(Rejection::bad_request("message is not of type CONFIG"));
    }
    ConfigEnvelope::decode(parts.data).map_err(|error| {
        Rejection::bad_request(format!("error unmarshalling ConfigEnvelope: {error}"))
    })
}

/// Returns the Raft consenters and options in a configuration, or `None` if they are missing or
/// malformed.
pub(super) fn consensus_metadata(config: &ConfigEnvelope) -> Option<ConfigMetadata> {
    let value = consensus_type(config.config.as_ref()?.channel_group.as_ref())?;
    let consensus = ConsensusType::decode(value.value.as_slice()).ok()?;
    ConfigMetadata::decode(consensus.metadata.as_slice()).ok()
}

/// Builds an envelope signed by this orderer. Its timestamp determines how long a rotated
/// consenter's previous certificates are accepted.
fn signed_envelope(
    context: &UpdateContext<'_>,
    now: UnixTime,
    header_type: HeaderType,
    channel: &str,
    data: Vec<u8>,
) -> Result<RawEnvelope, Rejection> {
    let nonce: [u8; NONCE_BYTES] = context.entropy.bytes();
    let header = ChannelHeaderMessage {
        r#type: header_type as i32,
        timestamp: Some(prost_types::Timestamp { seconds: now.0, nanos: 0 }),
        channel_id: channel.to_owned(),
        ..ChannelHeaderMessage::default()
    };
    envelope::sign(&header, data, &nonce, context.signer)
        .map_err(|error| Rejection::new(Status::ServiceUnavailable, error.to_string()))
}
