//! Channel creation through a system channel. A CONFIG_UPDATE for a channel that does not exist yet
//! is applied to a template, which is built from the system channel's configuration and the
//! consortium that the update names.
//!
//! The result is stored in a system channel block as an ORDERER_TRANSACTION, from which
//! [`CreatedChannel`] reads it.

use prost::Message as _;

use super::error::{Context, decode, reject};
use super::update::{ProposedUpdate, parse_signed_update};
use super::{
    APPLICATION_GROUP, CONSORTIUMS_GROUP, ChannelConfig, ConfigError, ConsensusState,
    ORDERER_GROUP, ParsedConfig, parse_config_envelope, raft_config, single_envelope,
};
use crate::envelope::{EnvelopeParts, RawEnvelope};
use crate::proto::common::{
    Block, Config, ConfigEnvelope, ConfigGroup, ConfigPolicy, ConfigUpdate, ConfigValue,
    Consortium, HeaderType,
};
use crate::{BlockNumber, block};
use quorate_identity::UnixTime;

/// The key of the channel group value that names the consortium.
const CONSORTIUM: &str = "Consortium";
const ADMINS: &str = "Admins";
const CREATION_POLICY: &str = "ChannelCreationPolicy";

/// A channel that is created by a block of the system channel.
#[derive(Debug, Clone)]
pub struct CreatedChannel {
    /// The name of the new channel.
    pub channel_id: String,
    /// The genesis block of the new channel. It is unsigned and identical on every orderer.
    pub genesis: Block,
    /// The content of the CONFIG message in the genesis block.
    pub config: ConfigEnvelope,
}

impl CreatedChannel {
    /// Returns the channel that a system channel block creates, or `None` if the block creates no
    /// channel.
    ///
    /// # Errors
    /// Returns an error if the block contains a malformed ORDERER_TRANSACTION.
    pub fn from_block(block: &Block) -> Result<Option<Self>, ConfigError> {
        // A block with several messages, or with an undecodable one, does not create a channel.
        single_envelope(block).map_or(Ok(None), |envelope| Self::from_envelope(&envelope))
    }

    /// Returns the channel that a message will create when it is committed, or `None` if the
    /// message is not an ORDERER_TRANSACTION.
    ///
    /// # Errors
    /// Returns an error if the message is a malformed ORDERER_TRANSACTION.
    pub fn from_envelope(envelope: &RawEnvelope) -> Result<Option<Self>, ConfigError> {
        let creation = HeaderType::OrdererTransaction;
        match EnvelopeParts::parse(envelope) {
            Ok(parts) if parts.channel_header.has_type(creation) => {
                Self::from_parts(&parts).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns the channel that an ORDERER_TRANSACTION creates.
    ///
    /// # Errors
    /// Returns an error if the transaction does not contain a valid CONFIG message.
    pub fn from_parts(transaction: &EnvelopeParts) -> Result<Self, ConfigError> {
        let inner = RawEnvelope::decode(transaction.data.clone())
            .map_err(|error| ConfigError::new(format!("error unmarshalling Envelope: {error}")))?;
        let (channel_id, config) = parse_config_envelope(&inner)?;
        Ok(Self {
            channel_id,
            genesis: block::new_block(BlockNumber::ZERO, &[], vec![inner.encoded().clone()]),
            config,
        })
    }
}

impl ChannelConfig {
    /// Validates a channel creation request (a CONFIG_UPDATE sent to this system channel) and
    /// computes the new channel's first configuration. The caller wraps the resulting envelope in a
    /// CONFIG message of the new channel, and that message in an ORDERER_TRANSACTION of the system
    /// channel.
    ///
    /// The caller must also check that the sender may write to the system channel, and call
    /// [`ChannelConfig::check_creation`].
    ///
    /// # Errors
    /// Returns an error if the request is malformed, is not authorised or results in an invalid
    /// configuration.
    pub fn propose_channel(&self, envelope: &RawEnvelope) -> Result<ProposedUpdate, ConfigError> {
        let template = self.template(envelope)?;
        let applied = template.apply_update(envelope).context(format_args!(
            "error validating channel creation transaction for new channel '{}', could not \
             successfully apply update to template configuration",
            template.channel_id()
        ))?;
        let next = ParsedConfig::new(template.channel_id(), applied.config.clone())
            .context("config does not validly parse")?
            .into_supported()
            .context("config update is not compatible")?;
        template.check_successor(&next).context("new bundle invalid")?;
        Ok(applied.into_proposed(envelope, next))
    }

    /// Checks that this system channel may create the `proposed` channel now. `channels` is the
    /// number of existing channels, including the system channel.
    ///
    /// # Errors
    /// Returns an error if the channel limit is reached, the system channel is in maintenance mode,
    /// or a consenter of the new channel is not a consenter of the system channel.
    pub fn check_creation(
        &self,
        proposed: &ProposedUpdate,
        channels: u64,
        now: UnixTime,
    ) -> Result<(), ConfigError> {
        let max_channels = self.orderer().max_channels;
        // `channels` includes the system channel, which does not count towards the limit.
        if max_channels > 0 && channels > max_channels {
            return reject(format!(
                "channel creation would exceed maximimum number of channels: {max_channels}"
            ));
        }
        if self.state() == ConsensusState::Maintenance {
            return reject("channel creation is not permitted: maintenance mode");
        }
        raft_config::check_creation(self, &proposed.next, now)
    }

    /// Builds the template configuration to which a channel creation update is applied.
    fn template(&self, envelope: &RawEnvelope) -> Result<Self, ConfigError> {
        let failure_context = |part: &str| {
            format!("Failing initial channel config creation because of {part} unmarshaling error")
        };
        let signed = parse_signed_update(envelope)?;
        let update: ConfigUpdate =
            decode(&signed.config_update).context(failure_context("config update"))?;
        let name = EnvelopeParts::parse(envelope)
            .map_err(|error| ConfigError::new(format!("{}: {error}", failure_context("payload"))))?
            .channel_header
            .channel_id;
        if update.channel_id != name {
            return reject(format!(
                "Failing initial channel config creation: mismatched channel IDs: '{}' != '{name}'",
                update.channel_id
            ));
        }
        let config = Config { sequence: 0, channel_group: Some(self.template_group(&update)?) };
        Self::new(&name, config)
    }

    fn template_group(&self, update: &ConfigUpdate) -> Result<ConfigGroup, ConfigError> {
        let Some(write_set) = &update.write_set else {
            return reject("Config update has an empty writeset");
        };
        let Some(application) = write_set.groups.get(APPLICATION_GROUP) else {
            return reject("Config update has missing application group");
        };
        if application.version != 1 {
            return reject(format!(
                "Config update for channel creation does not set application group version to 1, \
                 was {}",
                application.version
            ));
        }
        let Some(value) = write_set.values.get(CONSORTIUM) else {
            return reject("Consortium config value missing");
        };
        let consortium: Consortium =
            decode(&value.value).context("Error reading unmarshaling consortium name")?;
        let Some(consortiums) = self.consortiums() else {
            return reject(
                "The ordering system channel does not appear to resources creating channels",
            );
        };
        let Some(consortium_config) = consortiums.get(&consortium.name) else {
            return reject(format!("Unknown consortium name: {}", consortium.name));
        };

        let capabilities = &self.orderer().capabilities;
        let as_admins = capabilities.use_channel_creation_policy_as_admins();
        let policy_name = creation_policy_name(application, as_admins);
        let mut template =
            ConfigGroup { mod_policy: policy_name.to_owned(), ..ConfigGroup::default() };
        let policy = ConfigPolicy {
            version: 0,
            policy: Some(consortium_config.channel_creation_policy.clone()),
            mod_policy: policy_name.to_owned(),
        };
        template.policies.insert(policy_name.to_owned(), policy);
        let system = self.channel_group();
        let members = system
            .groups
            .get(CONSORTIUMS_GROUP)
            .and_then(|consortiums| consortiums.groups.get(&consortium.name))
            .map(|consortium| &consortium.groups)
            .filter(|members| !members.is_empty());
        // A consortium without members skips the membership check.
        if let Some(members) = members {
            if application.groups.is_empty() {
                return reject(
                    "Proposed configuration has no application group members, but consortium \
                     contains members",
                );
            }
            for name in application.groups.keys() {
                let Some(member) = members.get(name) else {
                    return reject(format!(
                        "Attempted to include member {name} which is not in the consortium"
                    ));
                };
                template.groups.insert(name.clone(), member.clone());
            }
        }

        let mut group = ConfigGroup {
            values: system.values.clone(),
            policies: system.policies.clone(),
            ..ConfigGroup::default()
        };
        if let Some(orderer) = system.groups.get(ORDERER_GROUP) {
            group.groups.insert(ORDERER_GROUP.to_owned(), orderer.clone());
        }
        group.groups.insert(APPLICATION_GROUP.to_owned(), template);
        let value = ConfigValue {
            version: 0,
            value: consortium.encode_to_vec(),
            mod_policy: ADMINS.to_owned(),
        };
        group.values.insert(CONSORTIUM.to_owned(), value);
        if capabilities.predictable_channel_template() {
            group.mod_policy.clone_from(&system.mod_policy);
            zero_versions(&mut group);
        }
        Ok(group)
    }
}

/// Returns the name under which the consortium's channel creation policy is stored in the
/// application group of the template configuration for a new channel.
///
/// Older tools write an `Admins` policy at version 0, which must not already exist in the group.
/// The name `Admins` is therefore only used if the request does not create that policy.
fn creation_policy_name(application: &ConfigGroup, as_admins: bool) -> &'static str {
    let admins = application.policies.get(ADMINS);
    let admins_is_new = admins.is_some_and(|policy| policy.version == 0);
    if as_admins && !application.policies.is_empty() && !admins_is_new {
        ADMINS
    } else {
        CREATION_POLICY
    }
}

pub(super) fn zero_versions(group: &mut ConfigGroup) {
    group.version = 0;
    for value in group.values.values_mut() {
        value.version = 0;
    }
    for policy in group.policies.values_mut() {
        policy.version = 0;
    }
    group.groups.values_mut().for_each(zero_versions);
}
