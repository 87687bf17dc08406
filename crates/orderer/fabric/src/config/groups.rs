//! Parses the orderer, application and consortium groups of a channel configuration into plain
//! values.
//!
//! Keys that Fabric v3.1 does not know and unexpected nested groups are rejected, so that a channel
//! never contains settings that its nodes cannot interpret.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::duration::GoDuration;
use super::error::{Context, decode, reject};
use super::{ApplicationCapabilities, ChannelCapabilities, ConfigError, OrdererCapabilities};
use crate::msp::{Membership, Msp, MspVersion};
use crate::proto::common::{
    Capabilities, ConfigGroup, Consenter, OrdererAddresses, Orderers, Policy,
};
use crate::proto::msp::MspConfig;
use crate::proto::orderer as values;
use crate::proto::protos::{AcLs, AnchorPeers};

/// The size limits at which a block is cut. All three are positive, and `preferred_max_bytes` does
/// not exceed `absolute_max_bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSize {
    /// The maximum number of messages in a block.
    pub max_message_count: u32,
    /// The maximum size of a single message, in bytes.
    pub absolute_max_bytes: u32,
    /// The preferred maximum size of a block, in bytes. A block is cut before it exceeds this size,
    /// and a larger message gets a block of its own.
    pub preferred_max_bytes: u32,
}

/// Whether a channel is in normal operation or in maintenance mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsensusState {
    /// The channel orders transactions normally.
    Normal,
    /// The channel only orders configuration updates from the administrators of the ordering
    /// service.
    Maintenance,
}

impl ConsensusState {
    /// Returns Fabric's name for the state, such as `STATE_NORMAL`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "STATE_NORMAL",
            Self::Maintenance => "STATE_MAINTENANCE",
        }
    }
}

/// The parsed orderer group of a channel configuration.
#[derive(Debug, Clone)]
pub struct OrdererGroup {
    /// The name of the consensus type, such as `etcdraft`.
    pub consensus_type: String,
    /// The encoded metadata specific to the consensus type.
    pub consensus_metadata: Vec<u8>,
    /// Whether the channel is in normal operation or in maintenance mode.
    pub state: ConsensusState,
    /// The size limits at which a block is cut.
    pub batch_size: BatchSize,
    /// How long the orderer waits for more messages before it cuts a partial block.
    pub batch_timeout: Duration,
    /// The maximum number of channels that a system channel may create, or 0 for no limit.
    pub max_channels: u64,
    /// The capabilities that orderers must support.
    pub capabilities: OrdererCapabilities,
    /// The orderer identities of the `Orderers` value, which etcdraft does not need.
    pub consenter_mapping: Vec<Consenter>,
    /// The orderer organisations, keyed by the name of their configuration group.
    pub organisations: BTreeMap<String, OrdererOrg>,
}

/// The settings common to all kinds of organisation in a channel configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrganisationConfig {
    /// The name of the organisation's configuration group.
    pub name: String,
    /// The organisation's MSP ID.
    pub msp_id: String,
}

/// An organisation of the orderer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrdererOrg {
    /// The organisation's name and MSP ID.
    pub organisation: OrganisationConfig,
    /// The addresses of the organisation's orderers, as `host:port`.
    pub endpoints: Vec<String>,
}

/// The parsed application group of a channel configuration.
#[derive(Debug, Clone)]
pub struct ApplicationGroup {
    /// The capabilities that peers must support.
    pub capabilities: ApplicationCapabilities,
    /// The application organisations, keyed by the name of their configuration group.
    pub organisations: BTreeMap<String, ApplicationOrg>,
}

/// An organisation of the application group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplicationOrg {
    /// The organisation's name and MSP ID.
    pub organisation: OrganisationConfig,
}

/// A consortium of a system channel.
#[derive(Debug, Clone, PartialEq)]
pub struct Consortium {
    /// The consortium's organisations, keyed by the name of their configuration group.
    pub organisations: BTreeMap<String, OrganisationConfig>,
    /// The policy that authorises the creation of channels for the consortium. Empty if it is not
    /// configured.
    pub channel_creation_policy: Policy,
}

/// The MSPs found so far while parsing a configuration. Each MSP ID may have only one definition.
pub(super) struct MspCollection {
    version: MspVersion,
    by_id: BTreeMap<String, (MspConfig, Arc<Msp>)>,
}

/// The `MSPConfig.type` value of MSPs based on X.509 certificates.
const MSP_TYPE_FABRIC: i32 = 0;
/// The `MSPConfig.type` value of MSPs based on anonymous credentials (Idemix).
const MSP_TYPE_IDEMIX: i32 = 1;

impl MspCollection {
    pub(super) fn new(version: MspVersion) -> Self {
        Self { version, by_id: BTreeMap::new() }
    }

    fn add(&mut self, config: MspConfig) -> Result<String, ConfigError> {
        if ![MSP_TYPE_FABRIC, MSP_TYPE_IDEMIX].contains(&config.r#type) {
            return reject(format!("Setup error: unsupported msp type {}", config.r#type));
        }
        if config.r#type == MSP_TYPE_IDEMIX && self.version >= MspVersion::V3_0 {
            return reject(
                "creating the MSP manager failed: Invalid *IdemixNewOpts. Version not recognized \
                 [4]; a channel with the capability V3_0 cannot have Idemix organisations",
            );
        }
        let msp = Msp::shared(&config, self.version).map_err(|error| {
            ConfigError::new(format!("setting up the MSP manager failed: {error}"))
        })?;
        let id = msp.id().to_owned();
        match self.by_id.get(&id) {
            Some((known, _)) if *known != config => {
                reject(format!("Attempted to define two different versions of MSP: {id}"))
            }
            Some(_) => Ok(id),
            None => {
                self.by_id.insert(id.clone(), (config, msp));
                Ok(id)
            }
        }
    }

    pub(super) fn into_membership(self) -> Membership {
        Membership::new(self.by_id.into_values().map(|(_, msp)| msp))
    }
}

/// Reads the values of a configuration group one by one. Any value left at the end is rejected as
/// an unknown key.
pub(super) struct ValueReader<'a> {
    values: BTreeMap<&'a str, &'a [u8]>,
}

impl<'a> ValueReader<'a> {
    pub(super) fn new(group: &'a ConfigGroup) -> Self {
        let values = group.values.iter();
        let values = values.map(|(key, value)| (key.as_str(), value.value.as_slice()));
        Self { values: values.collect() }
    }

    /// Removes and decodes the value under `key`. Returns the default message if the key is absent.
    pub(super) fn take<M: prost::Message + Default>(
        &mut self,
        key: &str,
    ) -> Result<M, ConfigError> {
        self.values
            .remove(key)
            .map_or_else(|| Ok(M::default()), decode)
            .context("failed to deserialize values")
    }

    pub(super) fn finish(self) -> Result<(), ConfigError> {
        match self.values.keys().next() {
            None => Ok(()),
            Some(key) => reject(format!("failed to deserialize values: Unexpected key {key}")),
        }
    }
}

fn organisation(
    name: &str,
    msp: MspConfig,
    msps: &mut MspCollection,
) -> Result<OrganisationConfig, ConfigError> {
    let msp_id = msps.add(msp)?;
    if msp_id.is_empty() {
        return reject(format!("MSP for org {name} has empty MSP ID"));
    }
    Ok(OrganisationConfig { name: name.to_owned(), msp_id })
}

fn batch_size(value: &values::BatchSize) -> Result<BatchSize, ConfigError> {
    for (name, number) in [
        ("max message count", value.max_message_count),
        ("absolute max bytes", value.absolute_max_bytes),
        ("preferred max bytes", value.preferred_max_bytes),
    ] {
        if number == 0 {
            return reject(format!(
                "Attempted to set the batch size {name} to an invalid value: 0"
            ));
        }
    }
    if value.preferred_max_bytes > value.absolute_max_bytes {
        return reject(format!(
            "Attempted to set the batch size preferred max bytes ({}) greater than the absolute \
             max bytes ({}).",
            value.preferred_max_bytes, value.absolute_max_bytes
        ));
    }
    Ok(BatchSize {
        max_message_count: value.max_message_count,
        absolute_max_bytes: value.absolute_max_bytes,
        preferred_max_bytes: value.preferred_max_bytes,
    })
}

fn batch_timeout(value: &values::BatchTimeout) -> Result<Duration, ConfigError> {
    let timeout: GoDuration = value.timeout.parse().map_err(|error| {
        ConfigError::new(format!("Attempted to set the batch timeout to a invalid value: {error}"))
    })?;
    match timeout.to_std() {
        Some(duration) if !duration.is_zero() => Ok(duration),
        _ => {
            reject(format!("Attempted to set the batch timeout to a non-positive value: {timeout}"))
        }
    }
}

/// Checks the syntax of a Kafka broker address. Kafka is not supported, but a channel that was
/// migrated from Kafka may still list its brokers.
fn check_broker(broker: &str) -> Result<(), ConfigError> {
    let is_valid = broker.split_once(':').is_some_and(|(host, port)| {
        let is_host_char = |c: char| c.is_ascii_alphanumeric() || c == '.' || c == '-';
        let is_alphanumeric = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
        port.bytes().all(|byte| byte.is_ascii_digit())
            && port.parse::<u16>().is_ok()
            && (host.is_empty()
                || (host.chars().all(is_host_char)
                    && is_alphanumeric(host.chars().next())
                    && is_alphanumeric(host.chars().last())))
    });
    if !is_valid {
        return reject(format!("Invalid broker entry: {broker}"));
    }
    Ok(())
}

impl OrdererGroup {
    pub(super) fn parse(
        group: &ConfigGroup,
        channel: &ChannelCapabilities,
        msps: &mut MspCollection,
    ) -> Result<Self, ConfigError> {
        let mut values = ValueReader::new(group);
        let consensus: values::ConsensusType = values.take("ConsensusType")?;
        let size: values::BatchSize = values.take("BatchSize")?;
        let timeout: values::BatchTimeout = values.take("BatchTimeout")?;
        let kafka: values::KafkaBrokers = values.take("KafkaBrokers")?;
        let restrictions: values::ChannelRestrictions = values.take("ChannelRestrictions")?;
        let orderers: Orderers = values.take("Orderers")?;
        let capabilities: Capabilities = values.take("Capabilities")?;
        values.finish()?;
        let batch_size = batch_size(&size)?;
        let batch_timeout = batch_timeout(&timeout)?;
        // Fabric 3 no longer checks the brokers.
        for broker in kafka.brokers.iter().filter(|_| !channel.has_v3_0()) {
            check_broker(broker)?;
        }
        let mut organisations = BTreeMap::new();
        for (name, group) in &group.groups {
            organisations.insert(name.clone(), OrdererOrg::parse(name, group, channel, msps)?);
        }
        let without_endpoints: Vec<&str> = organisations
            .iter()
            .filter(|(_, org)| org.endpoints.is_empty())
            .map(|(name, _)| name.as_str())
            .collect();
        if channel.has_v3_0() && !without_endpoints.is_empty() {
            return reject(format!(
                "some orderer organizations endpoints are empty: [{}]",
                without_endpoints.join(" ")
            ));
        }
        Ok(Self {
            state: if consensus.state() == values::consensus_type::State::Maintenance {
                ConsensusState::Maintenance
            } else {
                ConsensusState::Normal
            },
            consensus_type: consensus.r#type,
            consensus_metadata: consensus.metadata,
            batch_size,
            batch_timeout,
            max_channels: restrictions.max_count,
            capabilities: OrdererCapabilities::new(capabilities),
            consenter_mapping: orderers.consenter_mapping,
            organisations,
        })
    }
}

impl OrdererOrg {
    fn parse(
        name: &str,
        group: &ConfigGroup,
        channel: &ChannelCapabilities,
        msps: &mut MspCollection,
    ) -> Result<Self, ConfigError> {
        if !group.groups.is_empty() {
            return reject("OrdererOrg config does not allow sub-groups");
        }
        if !channel.org_specific_orderer_endpoints() && group.values.contains_key("Endpoints") {
            return reject(format!(
                "Orderer Org {name} cannot contain endpoints value until V1_4_2+ capabilities \
                 have been enabled"
            ));
        }
        let mut values = ValueReader::new(group);
        let endpoints: OrdererAddresses = values.take("Endpoints")?;
        let msp: MspConfig = values.take("MSP")?;
        values.finish()?;
        Ok(Self { organisation: organisation(name, msp, msps)?, endpoints: endpoints.addresses })
    }
}

impl ApplicationGroup {
    pub(super) fn parse(
        group: &ConfigGroup,
        msps: &mut MspCollection,
    ) -> Result<Self, ConfigError> {
        let mut values = ValueReader::new(group);
        let _: AcLs = values.take("ACLs")?;
        let capabilities: Capabilities = values.take("Capabilities")?;
        values.finish()?;
        let capabilities = ApplicationCapabilities::new(capabilities);
        if !capabilities.allows_acls() && group.values.contains_key("ACLs") {
            return reject("ACLs may not be specified without the required capability");
        }
        let mut organisations = BTreeMap::new();
        for (name, group) in &group.groups {
            organisations.insert(name.clone(), ApplicationOrg::parse(name, group, msps)?);
        }
        Ok(Self { capabilities, organisations })
    }
}

impl ApplicationOrg {
    fn parse(
        name: &str,
        group: &ConfigGroup,
        msps: &mut MspCollection,
    ) -> Result<Self, ConfigError> {
        if !group.groups.is_empty() {
            return reject("ApplicationOrg config does not allow sub-groups");
        }
        let mut values = ValueReader::new(group);
        let _: AnchorPeers = values.take("AnchorPeers")?;
        let msp: MspConfig = values.take("MSP")?;
        values.finish()?;
        Ok(Self { organisation: organisation(name, msp, msps)? })
    }
}

/// Parses the consortiums in a `Consortiums` group. The values of that group itself are ignored.
pub(super) fn parse_consortiums(
    group: &ConfigGroup,
    msps: &mut MspCollection,
) -> Result<BTreeMap<String, Consortium>, ConfigError> {
    let mut consortiums = BTreeMap::new();
    for (name, group) in &group.groups {
        consortiums.insert(name.clone(), Consortium::parse(group, msps)?);
    }
    Ok(consortiums)
}

impl Consortium {
    fn parse(group: &ConfigGroup, msps: &mut MspCollection) -> Result<Self, ConfigError> {
        let mut values = ValueReader::new(group);
        let channel_creation_policy: Policy = values.take("ChannelCreationPolicy")?;
        values.finish()?;
        let mut organisations = BTreeMap::new();
        for (name, group) in &group.groups {
            if !group.groups.is_empty() {
                return reject("organizations do not support sub-groups");
            }
            let mut values = ValueReader::new(group);
            let msp: MspConfig = values.take("MSP")?;
            values.finish()?;
            organisations.insert(name.clone(), organisation(name, msp, msps)?);
        }
        Ok(Self { organisations, channel_creation_policy })
    }
}

/// Summarises a configuration group in protobuf text style, for use in an error message.
pub(super) fn summarise(group: &ConfigGroup) -> String {
    let mut text = String::new();
    if group.version != 0 {
        text.push_str(&format!("version:{} ", group.version));
    }
    let members = [
        ("groups", group.groups.len()),
        ("values", group.values.len()),
        ("policies", group.policies.len()),
    ];
    for (kind, count) in members.iter().filter(|(_, count)| *count > 0) {
        text.push_str(&format!("{kind}:{count} "));
    }
    if !group.mod_policy.is_empty() {
        text.push_str(&format!("mod_policy:{:?} ", group.mod_policy));
    }
    text
}
