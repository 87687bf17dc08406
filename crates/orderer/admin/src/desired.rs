//! Describes desired changes to a channel configuration, using the key names of `configtx.yaml`.
//!
//! A [`DesiredConfig`] lists only the settings to change, and all others keep their values. It is
//! read from a file that resembles part of a `configtx.yaml` ([`DesiredConfig::from_yaml`]) or
//! built by a command, and then applied to the current configuration ([`DesiredConfig::apply`]).
//! Applying it is idempotent. This module does not validate the result or check who must sign the
//! update.

use std::collections::btree_map::{BTreeMap, Entry};
use std::str::FromStr;

use prost::Message;
use quorate_fabric::config::{
    APPLICATION_GROUP, CAPABILITIES, ChannelConfig, ConfigError, ETCDRAFT, ORDERER_GROUP, decode,
};
use quorate_fabric::proto::common::{self, Config, ConfigGroup};
use quorate_fabric::proto::protos::{self, ApiResource};
use quorate_fabric::proto::{etcdraft, msp, orderer};
use quorate_fabric::yaml::Dialect;
use quorate_runtime::net;
use serde::Deserialize;

use crate::genesis::yaml::{self, Organization, Policy, ScalarText};
use crate::genesis::{
    ADMINS, GenesisError, ORDERER_ADMINS, ProfileFiles, load_msp, organization_group,
    parse_duration, parse_number, put_capabilities, put_value, raft_consenter, read_policy,
    setting_error,
};

type Result<T, E = DesiredConfigError> = std::result::Result<T, E>;

/// The reason why a desired configuration cannot be read or applied.
#[derive(Debug, thiserror::Error)]
pub enum DesiredConfigError {
    /// The file is not valid YAML, or contains a key that cannot be set.
    #[error("cannot read the desired channel configuration: {0}")]
    Yaml(quorate_fabric::yaml::YamlError),
    /// A setting of the desired channel configuration is invalid, or names an unusable file.
    #[error(transparent)]
    Setting(#[from] GenesisError),
    /// A value of the channel's current configuration cannot be decoded, so it cannot be changed.
    #[error("cannot apply the change to the current channel configuration")]
    Current(#[from] ConfigError),
}

/// The desired values for parts of a channel configuration. Settings that are not listed stay
/// unchanged.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredConfig {
    /// The desired changes to the `Orderer` group of the channel configuration.
    pub orderer: DesiredOrderer,
    /// The desired changes to the `Application` group of the channel configuration.
    pub application: DesiredApplication,
    /// The channel capabilities to enable (`true`) or disable (`false`).
    pub capabilities: BTreeMap<String, bool>,
    /// The channel policies to set, by name. A null value removes the policy.
    pub policies: BTreeMap<String, Option<DesiredPolicy>>,
}

/// A policy definition in the syntax of `configtx.yaml`.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
pub struct DesiredPolicy(Policy);

/// A number, size or duration as written in YAML, such as `10`, `64 KB` or `200ms`, not yet parsed.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Scalar(ScalarText);

impl FromStr for Scalar {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(ScalarText(text.to_owned())))
    }
}

/// The desired changes to the orderer group of a channel.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredOrderer {
    /// Whether the channel should be in normal operation or in maintenance mode.
    pub state: Option<DesiredState>,
    /// How long the orderer waits for more messages before it cuts a partial block.
    pub batch_timeout: Option<Scalar>,
    /// The size limits at which a block is cut.
    pub batch_size: DesiredBatchSize,
    /// The maximum number of channels that a system channel may create.
    pub max_channels: Option<u64>,
    /// The entries to add, remove or replace in the channel-wide list of orderer addresses.
    pub addresses: Option<ListChange>,
    /// The changes to the consenter set and the Raft options.
    pub etcd_raft: DesiredRaft,
    /// The orderer capabilities to enable (`true`) or disable (`false`).
    pub capabilities: BTreeMap<String, bool>,
    /// The orderer policies to set, by name. A null value removes the policy.
    pub policies: BTreeMap<String, Option<DesiredPolicy>>,
    /// The orderer organisations to add or change, by group name. A null value removes the
    /// organisation.
    pub organizations: BTreeMap<String, Option<DesiredOrganization>>,
}

/// The desired consensus state of a channel: normal operation or maintenance mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DesiredState {
    /// The channel orders transactions normally.
    Normal,
    /// The channel only orders configuration updates from the administrators of the ordering
    /// service.
    Maintenance,
}

/// The desired size limits at which a block is cut.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredBatchSize {
    /// The maximum number of messages in a block.
    pub max_message_count: Option<Scalar>,
    /// The maximum size of a single message that the channel accepts for ordering.
    pub absolute_max_bytes: Option<Scalar>,
    /// The maximum size of a block that contains several messages.
    pub preferred_max_bytes: Option<Scalar>,
}

/// The desired changes to the consenter set and the options of a Raft channel.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredRaft {
    /// The consenters to add or change, by `host:port`. An existing consenter gets the given
    /// certificates. A null value removes the consenter.
    pub consenters: BTreeMap<String, Option<DesiredConsenter>>,
    /// The Raft options of the channel to change, such as the tick interval.
    pub options: DesiredRaftOptions,
}

/// The paths of the PEM files that contain a consenter's TLS certificates.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct DesiredConsenter {
    /// The path of the client TLS certificate, which identifies the consenter to other orderers.
    #[serde(rename = "ClientTLSCert")]
    pub client_tls_cert: String,
    /// The path of the server TLS certificate, which the consenter presents when other orderers
    /// connect to it.
    #[serde(rename = "ServerTLSCert")]
    pub server_tls_cert: String,
}

/// The desired Raft options of a channel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredRaftOptions {
    /// The duration of one Raft tick.
    pub tick_interval: Option<Scalar>,
    /// The number of ticks without contact with a leader before a follower starts an election.
    pub election_tick: Option<Scalar>,
    /// The number of ticks between the leader's heartbeats.
    pub heartbeat_tick: Option<Scalar>,
    /// The maximum number of blocks that are proposed but not yet committed.
    pub max_inflight_blocks: Option<Scalar>,
    /// The total size of the blocks, in bytes, that are written between two Raft snapshots.
    pub snapshot_interval_size: Option<Scalar>,
}

/// The desired changes to the application group of a channel.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredApplication {
    /// The ACL entries to set, from resource name to policy path. A null value removes the entry.
    #[serde(rename = "ACLs")]
    pub acls: BTreeMap<String, Option<String>>,
    /// The application capabilities to enable (`true`) or disable (`false`).
    pub capabilities: BTreeMap<String, bool>,
    /// The application policies to set, by name. A null value removes the policy.
    pub policies: BTreeMap<String, Option<DesiredPolicy>>,
    /// The application organisations to add or change, by group name. A null value removes the
    /// organisation.
    pub organizations: BTreeMap<String, Option<DesiredOrganization>>,
}

/// The definition of a new organisation, or the changes to an existing organisation.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredOrganization {
    /// The organisation's MSP ID. Required for a new organisation.
    #[serde(rename = "ID")]
    pub id: Option<String>,
    /// The organisation's MSP directory. Required for a new organisation. For an existing
    /// organisation, it replaces the MSP definition.
    #[serde(rename = "MSPDir")]
    pub msp_dir: Option<String>,
    /// The organisation's policies to set, by name. A null value removes the policy. A new
    /// organisation without policies gets the default ones.
    pub policies: BTreeMap<String, Option<DesiredPolicy>>,
    /// The change to the addresses (`host:port`) of the organisation's orderers.
    pub orderer_endpoints: Option<ListChange>,
    /// The change to the organisation's anchor peers (`host:port`), which peers of other
    /// organisations contact first.
    pub anchor_peers: Option<ListChange>,
}

/// A change to a list of strings in a channel configuration, such as the orderer addresses.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "expected a list, or the lists Add and Remove")]
pub enum ListChange {
    /// Replaces the whole list in the channel configuration with these elements.
    Replace(Vec<String>),
    /// Adds and removes individual elements of the list.
    Edit(ListEdit),
}

/// The elements to add to and remove from a list in a channel configuration, such as its addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct ListEdit {
    /// The elements to append to the configuration list, unless they are already in it.
    pub add: Vec<String>,
    /// The elements to remove from the configuration list, wherever they occur in it.
    pub remove: Vec<String>,
}

impl ListChange {
    /// Creates a change that adds `element` to a list in the channel configuration.
    #[must_use]
    pub fn adding(element: String) -> Self {
        Self::Edit(ListEdit { add: vec![element], remove: Vec::new() })
    }

    /// Creates a change that removes `element` from a list in the channel configuration.
    #[must_use]
    pub fn removing(element: String) -> Self {
        Self::Edit(ListEdit { add: Vec::new(), remove: vec![element] })
    }

    fn apply(&self, list: &mut Vec<String>) {
        match self {
            Self::Replace(replacement) => list.clone_from(replacement),
            Self::Edit(edit) => {
                let contains = |addresses: &[String], address: &str| {
                    addresses.iter().any(|listed| net::is_same_address(listed, address))
                };
                list.retain(|element| !contains(&edit.remove, element));
                for element in &edit.add {
                    if !contains(list, element) {
                        list.push(element.clone());
                    }
                }
            }
        }
    }
}

impl DesiredConfig {
    /// Parses a desired configuration from YAML text.
    ///
    /// # Errors
    /// Returns [`DesiredConfigError::Yaml`], with the line, if the text is invalid.
    pub fn from_yaml(text: &str) -> Result<Self> {
        quorate_fabric::yaml::parse(text, Dialect::Strict)
            .map(|(desired, _)| desired)
            .map_err(DesiredConfigError::Yaml)
    }

    /// Returns the `current` configuration with the desired changes applied. Unchanged values keep
    /// their exact encoding.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid or a file that it names cannot be used.
    pub fn apply(&self, current: &ChannelConfig, files: &dyn ProfileFiles) -> Result<Config> {
        let mut config = current.proto().clone();
        let channel = config.channel_group.get_or_insert_default();
        put_policies(channel, "Channel", &self.policies)?;
        change_capabilities(channel, &self.capabilities)?;
        if let Some(change) = &self.orderer.addresses {
            change_addresses(channel, "OrdererAddresses", ORDERER_ADMINS, change)?;
        }
        if let Some(group) = channel.groups.get_mut(ORDERER_GROUP) {
            self.orderer.apply(group, files)?;
        }
        self.application.apply(channel.groups.get_mut(APPLICATION_GROUP), files)?;
        Ok(config)
    }
}

impl DesiredOrderer {
    fn apply(&self, group: &mut ConfigGroup, files: &dyn ProfileFiles) -> Result<()> {
        put_policies(group, "Orderer", &self.policies)?;
        change_capabilities(group, &self.capabilities)?;
        self.batch_size.apply(group)?;
        if let Some(Scalar(ScalarText(text))) = &self.batch_timeout {
            let timeout = parse_duration("Orderer.BatchTimeout", text)?.to_string();
            let timeout = orderer::BatchTimeout { timeout };
            update_value(group, "BatchTimeout", ADMINS, &timeout)?;
        }
        if let Some(max_count) = self.max_channels {
            let restrictions = orderer::ChannelRestrictions { max_count };
            update_value(group, "ChannelRestrictions", ADMINS, &restrictions)?;
        }
        let mut consensus: orderer::ConsensusType = read_value(group, "ConsensusType")?;
        if let Some(state) = self.state {
            consensus.state = match state {
                DesiredState::Normal => orderer::consensus_type::State::Normal,
                DesiredState::Maintenance => orderer::consensus_type::State::Maintenance,
            } as i32;
        }
        self.etcd_raft.apply(&mut consensus, files)?;
        update_value(group, "ConsensusType", ADMINS, &consensus)?;
        for (name, desired) in &self.organizations {
            let Some(desired) = desired else {
                group.groups.remove(name);
                continue;
            };
            let org = change_organization("Orderer", group, name, desired, files)?;
            if let Some(change) = &desired.orderer_endpoints {
                change_addresses(org, "Endpoints", ADMINS, change)?;
            }
            if desired.anchor_peers.is_some() {
                let problem = "AnchorPeers can only be set for application organisations";
                return Err(setting_error(format!("Orderer organization {name}"), problem).into());
            }
        }
        Ok(())
    }
}

impl DesiredBatchSize {
    fn apply(&self, group: &mut ConfigGroup) -> Result<()> {
        let parse = |name, Scalar(text): &Scalar| parse_number("Orderer.BatchSize", name, text);
        let mut size: orderer::BatchSize = read_value(group, "BatchSize")?;
        if let Some(text) = &self.max_message_count {
            size.max_message_count = parse("MaxMessageCount", text)?;
        }
        if let Some(text) = &self.absolute_max_bytes {
            size.absolute_max_bytes = parse("AbsoluteMaxBytes", text)?;
        }
        if let Some(text) = &self.preferred_max_bytes {
            size.preferred_max_bytes = parse("PreferredMaxBytes", text)?;
        }
        update_value(group, "BatchSize", ADMINS, &size)
    }
}

impl DesiredRaft {
    fn apply(&self, kind: &mut orderer::ConsensusType, files: &dyn ProfileFiles) -> Result<()> {
        if self.consenters.is_empty() && self.options == DesiredRaftOptions::default() {
            return Ok(());
        }
        if kind.r#type != ETCDRAFT {
            let problem = format!("the channel's consensus type is {}", kind.r#type);
            return Err(setting_error("Orderer.EtcdRaft", problem).into());
        }
        let mut metadata: etcdraft::ConfigMetadata = decode(&kind.metadata)?;
        let before = metadata.clone();
        self.options.apply(metadata.options.get_or_insert_default())?;
        for (address, desired) in &self.consenters {
            change_consenter(&mut metadata.consenters, address, desired.as_ref(), files)?;
        }
        if metadata != before {
            kind.metadata = metadata.encode_to_vec();
        }
        Ok(())
    }
}

impl DesiredRaftOptions {
    fn apply(&self, options: &mut etcdraft::Options) -> Result<()> {
        let section = "Orderer.EtcdRaft.Options";
        let parse = |name, Scalar(text): &Scalar| parse_number(section, name, text);
        if let Some(Scalar(ScalarText(text))) = &self.tick_interval {
            let interval = parse_duration(&format!("{section}.TickInterval"), text)?;
            options.tick_interval = interval.to_string();
        }
        if let Some(text) = &self.election_tick {
            options.election_tick = parse("ElectionTick", text)?;
        }
        if let Some(text) = &self.heartbeat_tick {
            options.heartbeat_tick = parse("HeartbeatTick", text)?;
        }
        if let Some(text) = &self.max_inflight_blocks {
            options.max_inflight_blocks = parse("MaxInflightBlocks", text)?;
        }
        if let Some(text) = &self.snapshot_interval_size {
            options.snapshot_interval_size = parse("SnapshotIntervalSize", text)?;
        }
        Ok(())
    }
}

impl DesiredApplication {
    fn apply(&self, group: Option<&mut ConfigGroup>, files: &dyn ProfileFiles) -> Result<()> {
        let Some(group) = group else {
            let is_empty = self.acls.is_empty()
                && self.capabilities.is_empty()
                && self.policies.is_empty()
                && self.organizations.is_empty();
            let error =
                || setting_error("Application", "the channel has no application group").into();
            return is_empty.then_some(()).ok_or_else(error);
        };
        put_policies(group, "Application", &self.policies)?;
        change_capabilities(group, &self.capabilities)?;
        let mut value: protos::AcLs = read_value(group, "ACLs")?;
        for (resource, policy) in self.acls.clone() {
            match policy {
                Some(policy_ref) => value.acls.insert(resource, ApiResource { policy_ref }),
                None => value.acls.remove(&resource),
            };
        }
        update_value(group, "ACLs", ADMINS, &value)?;
        for (name, desired) in &self.organizations {
            let Some(desired) = desired else {
                group.groups.remove(name);
                continue;
            };
            let org = change_organization("Application", group, name, desired, files)?;
            if let Some(change) = &desired.anchor_peers {
                change_anchor_peers(org, change)?;
            }
            if desired.orderer_endpoints.is_some() {
                let section = format!("Application organization {name}");
                let problem = "OrdererEndpoints can only be set for orderer organisations";
                return Err(setting_error(section, problem).into());
            }
        }
        Ok(())
    }
}

/// Decodes a value of a configuration group. An absent value decodes as empty.
fn read_value<M: Message + Default>(group: &ConfigGroup, name: &str) -> Result<M> {
    let encoded = group.values.get(name).map(|value| &value.value[..]);
    Ok(decode(encoded.unwrap_or_default())?)
}

/// Stores `value` in a channel configuration group only if it differs from the current value. An
/// unchanged value therefore keeps the encoding that another tool produced, and an absent value
/// that stays empty is not created. `mod_policy` applies only to a new value.
fn update_value<M: Message + Default + PartialEq>(
    group: &mut ConfigGroup,
    name: &str,
    mod_policy: &str,
    value: &M,
) -> Result<()> {
    if *value != read_value::<M>(group, name)? {
        match group.values.get_mut(name) {
            Some(existing) => existing.value = value.encode_to_vec(),
            None => put_value(group, name, mod_policy, value),
        }
    }
    Ok(())
}

fn put_policies(
    group: &mut ConfigGroup,
    section: &str,
    desired: &BTreeMap<String, Option<DesiredPolicy>>,
) -> Result<()> {
    for (name, desired) in desired {
        let Some(DesiredPolicy(desired)) = desired else {
            group.policies.remove(name);
            continue;
        };
        let policy = read_policy(&format!("{section} policy {name}"), desired)?;
        match group.policies.get_mut(name) {
            Some(existing) => existing.policy = policy.policy,
            None => drop(group.policies.insert(name.clone(), policy)),
        }
    }
    Ok(())
}

fn change_capabilities(group: &mut ConfigGroup, desired: &BTreeMap<String, bool>) -> Result<()> {
    let existing = group.values.get(CAPABILITIES);
    let before: common::Capabilities = read_value(group, CAPABILITIES)?;
    let names = before.capabilities.into_keys();
    let original: BTreeMap<String, bool> = names.map(|name| (name, true)).collect();
    let mut required = original.clone();
    required.extend(desired.clone());
    required.retain(|_, is_enabled| *is_enabled);
    if required != original {
        let mod_policy = existing.map(|value| value.mod_policy.clone());
        put_capabilities(group, Some(&required));
        if required.is_empty() {
            group.values.remove(CAPABILITIES);
        } else if let (Some(mod_policy), Some(value)) =
            (mod_policy, group.values.get_mut(CAPABILITIES))
        {
            value.mod_policy = mod_policy;
        }
    }
    Ok(())
}

fn change_addresses(
    group: &mut ConfigGroup,
    name: &str,
    mod_policy: &str,
    list: &ListChange,
) -> Result<()> {
    let (ListChange::Replace(added) | ListChange::Edit(ListEdit { add: added, .. })) = list;
    for address in added {
        split_address(name, address)?;
    }
    let mut value: common::OrdererAddresses = read_value(group, name)?;
    list.apply(&mut value.addresses);
    update_value(group, name, mod_policy, &value)
}

fn change_anchor_peers(group: &mut ConfigGroup, list: &ListChange) -> Result<()> {
    let mut value: protos::AnchorPeers = read_value(group, "AnchorPeers")?;
    let peers = value.anchor_peers.drain(..);
    // Each host keeps its spelling, so that the update changes no other anchor peer.
    let mut addresses = peers.map(|peer| format!("{}:{}", peer.host, peer.port)).collect();
    list.apply(&mut addresses);
    for address in &addresses {
        let (host, port) = split_address("AnchorPeers", address)?;
        let port = i32::from(port);
        value.anchor_peers.push(protos::AnchorPeer { host, port });
    }
    update_value(group, "AnchorPeers", ADMINS, &value)
}

fn split_address(section: &str, address: &str) -> Result<(String, u16)> {
    if let Some((host, port)) = address.rsplit_once(':')
        && let Ok(port @ 1..) = port.parse::<u16>()
        && !host.is_empty()
    {
        return Ok((host.to_owned(), port));
    }
    Err(setting_error(section, format!("{address:?} is not of the form host:port")).into())
}

fn change_consenter(
    consenters: &mut Vec<etcdraft::Consenter>,
    address: &str,
    desired: Option<&DesiredConsenter>,
    files: &dyn ProfileFiles,
) -> Result<()> {
    let (host, port) = split_address("Orderer.EtcdRaft.Consenters", address)?;
    let index = consenters.iter().position(|candidate| {
        net::is_same_address(&net::join(&candidate.host, candidate.port), address)
    });
    let Some(desired) = desired else {
        if let Some(index) = index {
            consenters.remove(index);
        }
        return Ok(());
    };
    let desired = yaml::Consenter {
        // A certificate rotation must not change how the host is written.
        host: Some(index.map_or(host, |index| consenters[index].host.clone())),
        port: Some(port.into()),
        client_tls_cert: Some(desired.client_tls_cert.clone()),
        server_tls_cert: Some(desired.server_tls_cert.clone()),
    };
    let consenter = raft_consenter(&desired, files)?;
    match index {
        Some(index) => consenters[index] = consenter,
        None => consenters.push(consenter),
    }
    Ok(())
}

/// Creates or changes the configuration group of an organisation, and returns that group.
fn change_organization<'a>(
    section: &str,
    group: &'a mut ConfigGroup,
    name: &str,
    desired: &DesiredOrganization,
    files: &dyn ProfileFiles,
) -> Result<&'a mut ConfigGroup> {
    let org_section = format!("{section} organization {name}");
    let vacant = match group.groups.entry(name.to_owned()) {
        Entry::Vacant(vacant) => vacant,
        Entry::Occupied(existing) => {
            let org = existing.into_mut();
            put_policies(org, &org_section, &desired.policies)?;
            if let Some(dir) = &desired.msp_dir {
                let id = desired.id.clone().map_or_else(|| msp_id(org), Ok)?;
                update_value(org, "MSP", ADMINS, &load_msp(name, dir, &id, files)?)?;
            }
            return Ok(org);
        }
    };
    let (Some(id), Some(dir)) = (&desired.id, &desired.msp_dir) else {
        let problem = "is not in the channel; set ID and MSPDir to add it";
        return Err(setting_error(org_section, problem).into());
    };
    let policies = desired.policies.iter().filter_map(|(name, policy)| {
        let DesiredPolicy(policy) = policy.as_ref()?;
        Some((name.clone(), policy.clone()))
    });
    let mut policies: BTreeMap<String, Policy> = policies.collect();
    if policies.is_empty() {
        policies = default_policies(section, id);
    }
    let organization = Organization::new(name, id, dir, policies);
    Ok(vacant.insert(organization_group(section, &organization, files)?))
}

/// Returns the default policies of a new organisation. They follow Fabric's samples, but work both
/// with and without node OUs.
fn default_policies(section: &str, msp_id: &str) -> BTreeMap<String, Policy> {
    let rule = |role: &str| Policy {
        kind: "Signature".to_owned(),
        rule: format!("OR('{msp_id}.{role}')"),
    };
    let mut policies = BTreeMap::from([
        ("Readers".to_owned(), rule("member")),
        ("Writers".to_owned(), rule("member")),
        (ADMINS.to_owned(), rule("admin")),
    ]);
    if section == APPLICATION_GROUP {
        policies.insert("Endorsement".to_owned(), rule("member"));
    }
    policies
}

fn msp_id(org: &ConfigGroup) -> Result<String> {
    let outer: msp::MspConfig = read_value(org, "MSP")?;
    let inner: msp::FabricMspConfig = decode(&outer.config)?;
    Ok(inner.name)
}
