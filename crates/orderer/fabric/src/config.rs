//! Parses and validates channel configurations, and applies configuration updates.
//!
//! A [`ChannelConfig`] can only be built from a configuration that is valid and that this orderer
//! supports. [`ChannelConfig::propose_update`] computes the next configuration from an update.
//! [`raft_config`] validates the consenter set and the options of etcdraft channels. The state of
//! the running cluster is passed in as arguments. The orderer, not this module, checks whether the
//! sender may submit messages to the channel.
//!
//! The rules and the error messages are those of Fabric v2.5 and v3.1, because clients match on
//! the messages.

pub mod capabilities;
mod certificates;
mod creation;
mod difference;
pub mod duration;
mod elements;
mod error;
pub mod groups;
mod maintenance;
pub mod raft_config;
mod review;
mod update;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use capabilities::{ApplicationCapabilities, ChannelCapabilities, OrdererCapabilities};
pub use creation::CreatedChannel;
pub use difference::compute_update;
pub use error::{ConfigError, decode};
pub use groups::{
    ApplicationGroup, ApplicationOrg, BatchSize, ConsensusState, Consortium, OrdererGroup,
    OrdererOrg, OrganisationConfig,
};
pub use review::{
    PolicyCheck, UpdateReview, UpdateSigner, config_update_message, merge_signatures,
    parse_config_update,
};
pub use update::{ProposedUpdate, sign_update};

use crate::envelope::{ChannelId, EnvelopeParts, RawEnvelope};
use crate::msp::Membership;
use crate::policy::Policies;
use crate::proto::common::{
    Block, BlockDataHashingStructure, Capabilities, Config, ConfigEnvelope, ConfigGroup,
    HashingAlgorithm, HeaderType, OrdererAddresses, Orderers,
};
use crate::proto::etcdraft::ConfigMetadata;
use error::{Context, reject};
use groups::{MspCollection, ValueReader};
use quorate_identity::x509::Certificate;

/// The only consensus type that this orderer supports.
pub const ETCDRAFT: &str = "etcdraft";
/// The consensus type of SmartBFT.
pub const BFT: &str = "BFT";
/// The reason that is given for rejecting the consensus type [`BFT`].
pub const BFT_UNSUPPORTED: &str =
    "Quorate does not support SmartBFT; use etcdraft, or Fabric's orderer for this channel";

/// The name of the root group in configuration paths.
const ROOT_GROUP: &str = "Channel";
/// The name of the group that configures the ordering service.
pub const ORDERER_GROUP: &str = "Orderer";
/// The name of the group that configures the peer organisations.
pub const APPLICATION_GROUP: &str = "Application";
const CONSORTIUMS_GROUP: &str = "Consortiums";
/// The key of the channel configuration value that lists a group's required capabilities.
pub const CAPABILITIES: &str = "Capabilities";

/// A validated channel configuration at one sequence number. Every group is parsed and valid, the
/// orderer group is present, and all required capabilities are supported.
pub struct ChannelConfig {
    channel_id: String,
    config: Config,
    capabilities: ChannelCapabilities,
    orderer: OrdererGroup,
    application: Option<ApplicationGroup>,
    consortiums: Option<BTreeMap<String, Consortium>>,
    orderer_addresses: Vec<String>,
    raft_metadata: ConfigMetadata,
    membership: Arc<Membership>,
    policies: Policies,
}

impl ChannelConfig {
    /// Parses and validates a channel configuration.
    ///
    /// # Errors
    /// Returns an error with Fabric's message if the configuration is incomplete, malformed,
    /// inconsistent or unsupported.
    pub fn new(channel_id: &str, config: Config) -> Result<Self, ConfigError> {
        ParsedConfig::new(channel_id, config)?.into_supported()
    }

    /// Parses and validates the channel configuration in a CONFIG message.
    ///
    /// # Errors
    /// Returns an error if the envelope is not a CONFIG message, or if [`ChannelConfig::new`]
    /// rejects the configuration.
    pub fn from_envelope(envelope: &RawEnvelope) -> Result<Self, ConfigError> {
        let (channel_id, config) = parse_config_envelope(envelope)?;
        let Some(config) = config.config else {
            return reject("channelconfig Config cannot be nil");
        };
        Self::new(&channel_id, config)
    }

    /// Parses and validates the channel configuration in a configuration block. A system channel
    /// block that creates another channel is not accepted, because it contains the other channel's
    /// configuration.
    ///
    /// # Errors
    /// Returns an error if the block is not a configuration block, or if [`ChannelConfig::new`]
    /// rejects the configuration.
    pub fn from_block(block: &Block) -> Result<Self, ConfigError> {
        Self::from_envelope(&single_envelope(block)?)
    }

    /// Returns the name of the channel that this configuration belongs to.
    pub fn channel_id(&self) -> &str {
        &self.channel_id
    }

    /// Returns the configuration sequence number, which counts the channel's updates. A message
    /// that was validated under a different sequence number must be validated again.
    pub fn sequence(&self) -> u64 {
        self.config.sequence
    }

    /// Returns the protobuf message from which this configuration was parsed.
    pub fn proto(&self) -> &Config {
        &self.config
    }

    /// Returns the capabilities that the channel group requires of orderers and peers.
    pub fn capabilities(&self) -> &ChannelCapabilities {
        &self.capabilities
    }

    /// Returns the orderer group of the configuration.
    pub fn orderer(&self) -> &OrdererGroup {
        &self.orderer
    }

    /// Returns the application group, or `None` if there is none, as in a system channel.
    pub fn application(&self) -> Option<&ApplicationGroup> {
        self.application.as_ref()
    }

    /// Returns the consortiums by name, or `None` if the channel is not a system channel.
    pub fn consortiums(&self) -> Option<&BTreeMap<String, Consortium>> {
        self.consortiums.as_ref()
    }

    /// Returns the size limits at which a block is cut.
    pub fn batch_size(&self) -> BatchSize {
        self.orderer.batch_size
    }

    /// Returns how long the orderer waits for more messages before it cuts a partial block.
    pub fn batch_timeout(&self) -> Duration {
        self.orderer.batch_timeout
    }

    /// Returns the name of the consensus type. This orderer can only serve [`ETCDRAFT`] channels.
    pub fn consensus_type(&self) -> &str {
        &self.orderer.consensus_type
    }

    /// Appends the reason to Fabric's `message` about an unsupported consensus type, if Fabric 3
    /// would serve this channel with SmartBFT.
    pub fn explain_consensus_type(&self, message: String) -> String {
        if self.consensus_type() == BFT && self.capabilities.has_v3_0() {
            return format!("{message}: {BFT_UNSUPPORTED}");
        }
        message
    }

    /// Returns whether the channel is in normal operation or in maintenance mode.
    pub fn state(&self) -> ConsensusState {
        self.orderer.state
    }

    /// Returns the channel's consenters and Raft options. The result is empty if the consensus type
    /// is not etcdraft or the metadata cannot be decoded. [`raft_config::metadata`] reports the
    /// reason.
    pub fn raft_metadata(&self) -> &ConfigMetadata {
        &self.raft_metadata
    }

    /// Returns the addresses of the channel's orderers, each with the TLS CAs that may have issued
    /// its certificate.
    ///
    /// Per-organisation endpoints take precedence. If no organisation has any, the channel-wide
    /// addresses are returned, each with the TLS CAs of all orderer organisations.
    pub fn orderer_endpoints(&self) -> Vec<OrdererEndpoint> {
        let organisations = self.orderer.organisations.values();
        let org_endpoints: Vec<OrdererEndpoint> = organisations
            .flat_map(|org| {
                let tls_cas = self.org_tls_cas(org);
                org.endpoints.iter().map(move |address| OrdererEndpoint {
                    address: address.clone(),
                    tls_cas: Arc::clone(&tls_cas),
                })
            })
            .collect();
        if !org_endpoints.is_empty() {
            return org_endpoints;
        }
        let organisations = self.orderer.organisations.values();
        let all_cas: Arc<[Certificate]> =
            organisations.flat_map(|org| self.org_tls_cas(org).to_vec()).collect();
        self.orderer_addresses
            .iter()
            .map(|address| OrdererEndpoint {
                address: address.clone(),
                tls_cas: Arc::clone(&all_cas),
            })
            .collect()
    }

    /// Returns an organisation's TLS root and intermediate certificates. Clients trust both kinds.
    fn org_tls_cas(&self, org: &OrdererOrg) -> Arc<[Certificate]> {
        self.membership
            .msp(&org.organisation.msp_id)
            .map(|msp| [msp.tls_intermediates(), msp.tls_roots()].concat())
            .unwrap_or_default()
            .into()
    }

    /// Returns the channel-wide orderer addresses. Per-organisation addresses are in
    /// [`OrdererOrg::endpoints`].
    pub fn orderer_addresses(&self) -> &[String] {
        &self.orderer_addresses
    }

    /// Returns the channel's MSPs, which determine the organisation that an identity belongs to.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    /// Returns the policies of all configuration groups.
    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    fn channel_group(&self) -> &ConfigGroup {
        self.config
            .channel_group
            .as_ref()
            .expect("parsing rejects a configuration without a channel group")
    }

    /// Checks that the valid configuration `next` is allowed to replace this configuration.
    ///
    /// # Errors
    /// Returns an error if `next` removes the application group, adds or removes the consortiums
    /// group, changes an organisation's MSP ID, or changes the consensus type without the required
    /// capability.
    pub fn check_successor(&self, next: &Self) -> Result<(), ConfigError> {
        let old_type = self.consensus_type();
        let new_type = next.consensus_type();
        if !self.capabilities.consensus_type_migration() && old_type != new_type {
            return reject(format!(
                "attempted to change consensus type from {old_type} to {new_type}"
            ));
        }
        let old = &self.orderer.organisations;
        let new = &next.orderer.organisations;
        check_msp_ids("orderer", old, new, |org| &org.organisation.msp_id)?;

        if let Some(application) = &self.application {
            let Some(next_application) = &next.application else {
                return reject("current config has application section, but new config does not");
            };
            let old = &application.organisations;
            let new = &next_application.organisations;
            check_msp_ids("application", old, new, |org| &org.organisation.msp_id)?;
        }

        match (&self.consortiums, &next.consortiums) {
            (None, None) => {}
            (None, Some(_)) => {
                return reject("current config has no consortiums section, but new config does");
            }
            (Some(_), None) => {
                return reject("current config has consortiums section, but new config does not");
            }
            (Some(consortiums), Some(next_consortiums)) => {
                for (name, consortium) in consortiums {
                    let Some(next_consortium) = next_consortiums.get(name) else {
                        continue;
                    };
                    let old = &consortium.organisations;
                    let new = &next_consortium.organisations;
                    check_msp_ids(&format!("consortium {name}"), old, new, |org| &org.msp_id)?;
                }
            }
        }
        Ok(())
    }
}

/// The address of an orderer, with the CAs to trust when connecting to it.
#[derive(Debug, Clone)]
pub struct OrdererEndpoint {
    /// The orderer's address, as `host:port`.
    pub address: String,
    /// The TLS CA certificates of the orderer's organisation, or of all orderer organisations if
    /// the address comes from the channel-wide `OrdererAddresses` list.
    pub tls_cas: Arc<[Certificate]>,
}

/// Omits the policies and the MSPs from the `Debug` output, because they are of no use in a log.
impl fmt::Debug for ChannelConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelConfig")
            .field("channel_id", &self.channel_id)
            .field("sequence", &self.config.sequence)
            .finish_non_exhaustive()
    }
}

/// Checks that no organisation changes its MSP ID. Adding and removing organisations is allowed.
fn check_msp_ids<Org>(
    section: &str,
    old: &BTreeMap<String, Org>,
    new: &BTreeMap<String, Org>,
    msp_id_of: fn(&Org) -> &String,
) -> Result<(), ConfigError> {
    for (name, org) in old {
        let msp_id = msp_id_of(org);
        if let Some(new_id) = new.get(name).map(msp_id_of)
            && new_id != msp_id
        {
            return reject(format!(
                "{section} org {name} attempted to change MSP ID from {msp_id} to {new_id}"
            ));
        }
    }
    Ok(())
}

/// A valid channel configuration that has not yet been checked for compatibility with this orderer.
struct ParsedConfig {
    channel_id: String,
    config: Config,
    channel: ChannelGroup,
    policies: Policies,
}

impl ParsedConfig {
    fn new(channel_id: &str, config: Config) -> Result<Self, ConfigError> {
        let Some(group) = &config.channel_group else {
            return reject("config must contain a channel group");
        };
        check_capabilities_order(group)?;
        let channel = ChannelGroup::parse(group).context("initializing channelconfig failed")?;
        let policies =
            Policies::new(ROOT_GROUP, group, Arc::clone(&channel.membership)).map_err(|error| {
                ConfigError::new(format!("initializing policymanager failed: {error}"))
            })?;
        let context = "initializing configtx manager failed";
        if let Err(error) = ChannelId::new(channel_id) {
            return reject(format!("{context}: bad channel ID: {error}"));
        }
        elements::elements(Some(group))
            .context("error converting config to map")
            .context(context)?;
        Ok(Self { channel_id: channel_id.to_owned(), channel, policies, config })
    }

    /// Converts the parsed configuration into a [`ChannelConfig`], provided that it has an orderer
    /// group and this orderer supports all required capabilities.
    fn into_supported(self) -> Result<ChannelConfig, ConfigError> {
        let channel = self.channel;
        let Some(orderer) = channel.orderer else {
            return Err(ConfigError::incompatible("config does not contain orderer config"));
        };
        orderer.capabilities.check_supported()?;
        channel.capabilities.check_supported()?;
        let raft_metadata = if orderer.consensus_type == ETCDRAFT {
            decode(&orderer.consensus_metadata).unwrap_or_default()
        } else {
            ConfigMetadata::default()
        };
        Ok(ChannelConfig {
            channel_id: self.channel_id,
            config: self.config,
            capabilities: channel.capabilities,
            orderer,
            application: channel.application,
            consortiums: channel.consortiums,
            orderer_addresses: channel.orderer_addresses,
            raft_metadata,
            membership: channel.membership,
            policies: self.policies,
        })
    }
}

/// Checks that channel and application capabilities are only enabled if orderer capabilities are,
/// because older orderers might not understand them.
fn check_capabilities_order(group: &ConfigGroup) -> Result<(), ConfigError> {
    let Some(orderer) = group.groups.get(ORDERER_GROUP) else {
        return Ok(());
    };
    if orderer.values.contains_key(CAPABILITIES) {
        return Ok(());
    }
    let application = group.groups.get(APPLICATION_GROUP);
    let sections = [("channel", Some(group)), ("application", application)];
    for (section, group) in sections {
        if group.is_some_and(|group| group.values.contains_key(CAPABILITIES)) {
            return reject(format!(
                "cannot enable {section} capabilities without orderer support first"
            ));
        }
    }
    Ok(())
}

/// The parsed values and sub-groups of `Channel`, the root group of a channel configuration.
struct ChannelGroup {
    capabilities: ChannelCapabilities,
    orderer_addresses: Vec<String>,
    orderer: Option<OrdererGroup>,
    application: Option<ApplicationGroup>,
    consortiums: Option<BTreeMap<String, Consortium>>,
    membership: Arc<Membership>,
}

impl ChannelGroup {
    fn parse(group: &ConfigGroup) -> Result<Self, ConfigError> {
        let mut values = ValueReader::new(group);
        let hashing: HashingAlgorithm = values.take("HashingAlgorithm")?;
        let structure: BlockDataHashingStructure = values.take("BlockDataHashingStructure")?;
        let addresses: OrdererAddresses = values.take("OrdererAddresses")?;
        let _: Orderers = values.take("Orderers")?;
        let _: crate::proto::common::Consortium = values.take("Consortium")?;
        let capabilities: Capabilities = values.take(CAPABILITIES)?;
        values.finish()?;
        let capabilities = ChannelCapabilities::new(capabilities);
        // Blocks are always hashed with SHA-256, regardless of this setting.
        if !["SHA256", "SHA3_256"].contains(&hashing.name.as_str()) {
            return reject(format!("Unknown hashing algorithm type: {}", hashing.name));
        }
        if structure.width != u32::MAX {
            return reject(
                "BlockDataHashStructure width only supported at MaxUint32 in this version",
            );
        }
        if !capabilities.org_specific_orderer_endpoints() && addresses.addresses.is_empty() {
            return reject("Must set some OrdererAddresses");
        }
        if capabilities.has_v3_0() && !addresses.addresses.is_empty() {
            return reject(
                "global OrdererAddresses are not allowed with V3_0 capability, use org specific \
                 addresses only",
            );
        }
        let mut msps = MspCollection::new(capabilities.msp_version());
        let mut parsed = Self {
            capabilities,
            orderer_addresses: addresses.addresses,
            orderer: None,
            application: None,
            consortiums: None,
            membership: Arc::new(Membership::new([])),
        };
        for (name, group) in &group.groups {
            let context = format!("could not create channel {name} sub-group config");
            match name.as_str() {
                APPLICATION_GROUP => {
                    let application = ApplicationGroup::parse(group, &mut msps);
                    parsed.application = Some(application.context(context)?);
                }
                ORDERER_GROUP => {
                    let orderer = OrdererGroup::parse(group, &parsed.capabilities, &mut msps);
                    parsed.orderer = Some(orderer.context(context)?);
                }
                CONSORTIUMS_GROUP => {
                    let consortiums = groups::parse_consortiums(group, &mut msps);
                    parsed.consortiums = Some(consortiums.context(context)?);
                }
                _ => {
                    return reject(format!(
                        "Disallowed channel group: {}",
                        groups::summarise(group)
                    ));
                }
            }
        }
        let mut membership = msps.into_membership();
        if let Some(orderer) = &parsed.orderer
            && parsed.capabilities.has_v3_0()
        {
            membership.add_consenters(&orderer.consenter_mapping);
        }
        parsed.membership = Arc::new(membership);
        Ok(parsed)
    }
}

/// Returns whether a configuration block belongs to a system channel. Does not validate the
/// configuration.
#[must_use]
pub fn is_system_channel(block: &Block) -> bool {
    channel_group(block).is_some_and(|group| group.groups.contains_key(CONSORTIUMS_GROUP))
}

/// Returns whether the configuration in a block has an orderer group. Does not validate the
/// configuration.
#[must_use]
pub fn has_orderer_group(block: &Block) -> bool {
    channel_group(block).is_some_and(|group| group.groups.contains_key(ORDERER_GROUP))
}

fn channel_group(block: &Block) -> Option<ConfigGroup> {
    let (_, config) = parse_config_envelope(&single_envelope(block).ok()?).ok()?;
    config.config?.channel_group
}

/// Returns the envelope of a block that contains exactly one envelope.
fn single_envelope(block: &Block) -> Result<RawEnvelope, ConfigError> {
    let envelopes = block.data.as_ref().map_or(&[][..], |data| &data.data);
    let [envelope] = envelopes else {
        return reject(format!(
            "a configuration block must contain exactly one envelope, but this block \
             contains {}",
            envelopes.len()
        ));
    };
    RawEnvelope::decode(envelope.clone())
        .map_err(|error| ConfigError::new(format!("error unmarshalling Envelope: {error}")))
}

/// Parses a CONFIG message and returns its channel name and its `ConfigEnvelope`.
fn parse_config_envelope(envelope: &RawEnvelope) -> Result<(String, ConfigEnvelope), ConfigError> {
    let parts =
        EnvelopeParts::parse(envelope).map_err(|error| ConfigError::new(error.to_string()))?;
    if !parts.channel_header.has_type(HeaderType::Config) {
        return reject(format!("unexpected header type: {}", parts.channel_header.header_type));
    }
    let config = decode(&parts.data).context("failed to unmarshal config envelope from payload")?;
    Ok((parts.channel_header.channel_id, config))
}
