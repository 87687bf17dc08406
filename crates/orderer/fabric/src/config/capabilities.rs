//! Fabric capabilities: the feature levels that a configuration group requires of nodes, and the
//! behaviour that each enables.

use std::collections::BTreeSet;

use super::ConfigError;
use crate::msp::MspVersion;
use crate::proto::common::Capabilities;

/// The channel capabilities that this orderer supports, the same as in Fabric v3.1.
const SUPPORTED_CHANNEL_CAPABILITIES: [&str; 6] =
    ["V1_1", "V1_3", "V1_4_2", "V1_4_3", "V2_0", "V3_0"];
/// The orderer capabilities that this orderer supports.
const SUPPORTED_ORDERER_CAPABILITIES: [&str; 3] = ["V1_1", "V1_4_2", "V2_0"];

/// The Fabric feature levels, such as `V2_0`, that both orderers and peers must support.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChannelCapabilities(BTreeSet<String>);

/// The Fabric feature levels, such as `V2_0`, that orderers must support to serve the channel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OrdererCapabilities(BTreeSet<String>);

/// The capabilities of the application group. Peers must support them, but orderers need not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApplicationCapabilities(BTreeSet<String>);

impl ChannelCapabilities {
    /// Wraps the `Capabilities` value of a channel group, without checking that it is supported.
    pub fn new(capabilities: Capabilities) -> Self {
        Self(capabilities.capabilities.into_keys().collect())
    }

    /// Returns the names of the required channel capabilities, sorted.
    pub fn required(&self) -> &BTreeSet<String> {
        &self.0
    }

    /// Returns whether orderer organisations may define their own endpoints. If not, channel-wide
    /// orderer addresses are mandatory.
    pub fn org_specific_orderer_endpoints(&self) -> bool {
        contains_any(&self.0, &["V1_4_2", "V1_4_3", "V2_0", "V3_0"])
    }

    /// Returns whether the channel capabilities allow the consensus type to change (in maintenance
    /// mode).
    pub fn consensus_type_migration(&self) -> bool {
        contains_any(&self.0, &["V1_4_2", "V1_4_3", "V2_0", "V3_0"])
    }

    /// Returns whether the channel requires Fabric 3. It then has only per-organisation orderer
    /// endpoints, accepts Ed25519 identities, and lets block signatures name a consenter by its ID.
    pub fn has_v3_0(&self) -> bool {
        self.0.contains("V3_0")
    }

    /// Returns the rules by which the channel's MSPs validate identities.
    pub fn msp_version(&self) -> MspVersion {
        if self.has_v3_0() { MspVersion::V3_0 } else { MspVersion::V1_4_3 }
    }

    pub(super) fn check_supported(&self) -> Result<(), ConfigError> {
        check_supported("Channel", &self.0, &SUPPORTED_CHANNEL_CAPABILITIES)
    }
}

impl OrdererCapabilities {
    pub(super) fn new(capabilities: Capabilities) -> Self {
        Self(capabilities.capabilities.into_keys().collect())
    }

    /// Returns the names of the required orderer capabilities, sorted.
    pub fn required(&self) -> &BTreeSet<String> {
        &self.0
    }

    /// Returns whether the template configuration from which a system channel creates a new channel
    /// has all versions set to zero and inherits the system channel's mod policy.
    pub fn predictable_channel_template(&self) -> bool {
        contains_any(&self.0, &SUPPORTED_ORDERER_CAPABILITIES)
    }

    /// Returns whether maintenance mode, and with it consensus type migration, is enabled.
    pub fn consensus_type_migration(&self) -> bool {
        contains_any(&self.0, &["V1_4_2", "V2_0"])
    }

    /// Returns whether the template configuration from which a system channel creates a new channel
    /// stores the channel creation policy under the name `Admins`.
    pub fn use_channel_creation_policy_as_admins(&self) -> bool {
        contains_any(&self.0, &["V2_0"])
    }

    pub(super) fn check_supported(&self) -> Result<(), ConfigError> {
        check_supported("Orderer", &self.0, &SUPPORTED_ORDERER_CAPABILITIES)
    }
}

impl ApplicationCapabilities {
    pub(super) fn new(capabilities: Capabilities) -> Self {
        Self(capabilities.capabilities.into_keys().collect())
    }

    /// Returns the names of the required application capabilities, sorted.
    pub fn required(&self) -> &BTreeSet<String> {
        &self.0
    }

    /// Returns whether the application group may define access control lists.
    pub fn allows_acls(&self) -> bool {
        contains_any(&self.0, &["V1_2", "V1_3", "V1_4_2", "V2_0", "V2_5"])
    }
}

fn contains_any(required: &BTreeSet<String>, names: &[&str]) -> bool {
    names.iter().any(|&name| required.contains(name))
}

/// Checks that all `required` capabilities are `known`. The error names the unsupported capability
/// twice, as Fabric's does.
fn check_supported(
    title: &str,
    required: &BTreeSet<String>,
    known: &[&str],
) -> Result<(), ConfigError> {
    let Some(unknown) = required.iter().find(|name| !known.contains(&name.as_str())) else {
        return Ok(());
    };
    let group = title.to_lowercase();
    let missing = format!("{title} capability {unknown} is required but not supported");
    Err(ConfigError::incompatible(format!(
        "config requires unsupported {group} capabilities: {missing}: {missing}"
    )))
}
