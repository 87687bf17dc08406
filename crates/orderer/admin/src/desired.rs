//! Describes desired changes to a channel configuration, using the key names of `configtx.yaml`.
//!
//! A [`DesiredConfig`] lists only the settings to change, and all others keep their values. It is
//! read from a file that resembles part of a `configtx.yaml` ([`DesiredConfig::from_yaml`]) or
//! built by a command, and then applied to the current configuration ([`DesiredConfig::apply`]).
//! Applying it is idempotent. This module does not validate the result or check who must sign the
//! update.

use std::collections::BTreeMap;
use std::str::FromStr;

use prost::Message;
use quorate_fabric::config::{
    APPLICATION_GROUP, CAPABILITIES, ChannelConfig, ConfigError, ETCDRAFT, ORDERER_GROUP, decode,
};
use quorate_fabric::proto::common::{self, Config, ConfigGroup};
use quorate_fabric::proto::{etcdraft, msp, orderer, protos};
use serde::Deserialize;

use crate::genesis::yaml::{self, Organization, Policy, ScalarText};
use crate::genesis::{
    GenesisError, ProfileFiles, organization_group, parse_duration, parse_number, put_capabilities,
    put_value, raft_consenter, read_policy, setting_error,
};

const ADMINS: &str = "Admins";
/// The policy that authorises changes to the channel-wide orderer addresses.
const ORDERER_ADMINS: &str = "/Channel/Orderer/Admins";
const CONSENSUS_TYPE: &str = "ConsensusType";

/// The reason why a desired configuration cannot be read or applied.
#[derive(Debug, thiserror::Error)]
pub enum DesiredConfigError {
    /// The file is not valid YAML, or contains a key that cannot be set.
    #[error("cannot read the desired configuration: {0}")]
    Yaml(quorate_fabric::yaml::YamlError),
    /// A setting is invalid, or a file that it names cannot be used.
    #[error(transparent)]
    Setting(#[from] GenesisError),
    /// A value of the current channel configuration cannot be decoded.
    #[error("cannot apply the change to the current configuration")]
    Current(#[from] ConfigError),
}

/// The desired values for parts of a channel configuration. Settings that are not listed stay
/// unchanged.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct DesiredConfig {
    /// The changes to the orderer group.
    pub orderer: DesiredOrderer,
    /// The changes to the application group.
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

impl DesiredPolicy {
    /// Creates a signature policy from a rule such as `OR('Org1MSP.admin')`.
    #[must_use]
    pub fn signature(rule: String) -> Self {
        Self(Policy {
            kind: "Signature".to_owned(),
            rule,
        })
    }
}

/// An unparsed number, size or duration, such as `10`, `64 KB` or `200ms`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Scalar(ScalarText);

impl FromStr for Scalar {
    type Err = std::convert::Infallible;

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
    /// The change to the channel-wide orderer addresses.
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
    /// The maximum size of a single message.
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
    /// The Raft options to change.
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
#[derive(Debug, Clone, Default, Deserialize)]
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
    /// The number of block bytes after which a Raft snapshot is taken.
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

/// A change to a list of strings in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum ListChange {
    /// Replaces the whole list.
    Replace(Vec<String>),
    /// Adds and removes individual elements of the list.
    Edit(ListEdit),
}

/// The elements to add to and remove from a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct ListEdit {
    /// The elements to append to the list, unless they are already in it.
    pub add: Vec<String>,
    /// The elements to remove from the list, at any position.
    pub remove: Vec<String>,
}

impl ListChange {
    /// Creates a change that adds `element` to the list.
    #[must_use]
    pub fn adding(element: String) -> Self {
        Self::Edit(ListEdit {
            add: vec![element],
            remove: Vec::new(),
        })
    }

    /// Creates a change that removes `element` from the list.
    #[must_use]
    pub fn removing(element: String) -> Self {
        Self::Edit(ListEdit {
            add: Vec::new(),
            remove: vec![element],
        })
    }

    fn apply(&self, list: &mut Vec<String>) {
        match self {
            Self::Replace(replacement) => list.clone_from(replacement),
            Self::Edit(edit) => {
                list.retain(|element| !edit.remove.contains(element));
                for element in &edit.add {
                    if !list.contains(element) {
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
    /// Returns [`DesiredConfigError::Yaml`], with line and column, if the text is invalid.
    pub fn from_yaml(text: &str) -> Result<Self, DesiredConfigError> {
        quorate_fabric::yaml::parse(text).map_err(DesiredConfigError::Yaml)
    }

    /// Returns the `current` configuration with the desired changes applied. Unchanged values keep
    /// their exact encoding.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid or a file that it names cannot be used.
    pub fn apply(
        &self,
        current: &ChannelConfig,
        files: &dyn ProfileFiles,
    ) -> Result<Config, DesiredConfigError> {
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
        self.application
            .apply(channel.groups.get_mut(APPLICATION_GROUP), files)?;
        Ok(config)
    }
}

impl DesiredOrderer {
    fn apply(
        &self,
        group: &mut ConfigGroup,
        files: &dyn ProfileFiles,
    ) -> Result<(), DesiredConfigError> {
        put_policies(group, "Orderer", &self.policies)?;
        change_capabilities(group, &self.capabilities)?;
        let size = &self.batch_size;
        change(
            group,
            "BatchSize",
            ADMINS,
            |value: &mut orderer::BatchSize| {
                let section = "Orderer.BatchSize";
                set_number(
                    section,
                    "MaxMessageCount",
                    &size.max_message_count,
                    &mut value.max_message_count,
                )?;
                set_number(
                    section,
                    "AbsoluteMaxBytes",
                    &size.absolute_max_bytes,
                    &mut value.absolute_max_bytes,
                )?;
                set_number(
                    section,
                    "PreferredMaxBytes",
                    &size.preferred_max_bytes,
                    &mut value.preferred_max_bytes,
                )
            },
        )?;
        if let Some(Scalar(ScalarText(text))) = &self.batch_timeout {
            let timeout = parse_duration("Orderer.BatchTimeout", text, "")?.to_string();
            change(
                group,
                "BatchTimeout",
                ADMINS,
                |value: &mut orderer::BatchTimeout| {
                    value.timeout = timeout;
                    Ok(())
                },
            )?;
        }
        if let Some(max_channels) = self.max_channels {
            change(
                group,
                "ChannelRestrictions",
                ADMINS,
                |value: &mut orderer::ChannelRestrictions| {
                    value.max_count = max_channels;
                    Ok(())
                },
            )?;
        }
        change(
            group,
            CONSENSUS_TYPE,
            ADMINS,
            |value: &mut orderer::ConsensusType| {
                if let Some(state) = self.state {
                    value.state = match state {
                        DesiredState::Normal => orderer::consensus_type::State::Normal,
                        DesiredState::Maintenance => orderer::consensus_type::State::Maintenance,
                    } as i32;
                }
                self.etcd_raft.apply(value, files)
            },
        )?;
        for (name, desired) in &self.organizations {
            let Some(org) = change_organization("Orderer", group, name, desired.as_ref(), files)?
            else {
                continue;
            };
            if let Some(change) = desired
                .as_ref()
                .and_then(|org| org.orderer_endpoints.as_ref())
            {
                change_addresses(org, "Endpoints", ADMINS, change)?;
            }
            if desired
                .as_ref()
                .is_some_and(|org| org.anchor_peers.is_some())
            {
                return Err(setting_error(
                    format!("Orderer organization {name}"),
                    "AnchorPeers can only be set for application organisations",
                )
                .into());
            }
        }
        Ok(())
    }
}

impl DesiredRaft {
    fn apply(
        &self,
        kind: &mut orderer::ConsensusType,
        files: &dyn ProfileFiles,
    ) -> Result<(), DesiredConfigError> {
        let options = &self.options;
        if self.consenters.is_empty() && !options.is_any_set() {
            return Ok(());
        }
        if kind.r#type != ETCDRAFT {
            let problem = format!("the channel's consensus type is {}", kind.r#type);
            return Err(setting_error("Orderer.EtcdRaft", problem).into());
        }
        let mut metadata: etcdraft::ConfigMetadata = decode(&kind.metadata)?;
        let before = metadata.clone();
        let value = metadata.options.get_or_insert_default();
        let section = "Orderer.EtcdRaft.Options";
        if let Some(Scalar(ScalarText(text))) = &options.tick_interval {
            value.tick_interval =
                parse_duration(&format!("{section}.TickInterval"), text, "")?.to_string();
        }
        set_number(
            section,
            "ElectionTick",
            &options.election_tick,
            &mut value.election_tick,
        )?;
        set_number(
            section,
            "HeartbeatTick",
            &options.heartbeat_tick,
            &mut value.heartbeat_tick,
        )?;
        set_number(
            section,
            "MaxInflightBlocks",
            &options.max_inflight_blocks,
            &mut value.max_inflight_blocks,
        )?;
        set_number(
            section,
            "SnapshotIntervalSize",
            &options.snapshot_interval_size,
            &mut value.snapshot_interval_size,
        )?;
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
    fn is_any_set(&self) -> bool {
        [
            &self.tick_interval,
            &self.election_tick,
            &self.heartbeat_tick,
            &self.max_inflight_blocks,
            &self.snapshot_interval_size,
        ]
        .into_iter()
        .any(Option::is_some)
    }
}

impl DesiredApplication {
    fn apply(
        &self,
        group: Option<&mut ConfigGroup>,
        files: &dyn ProfileFiles,
    ) -> Result<(), DesiredConfigError> {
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
        change(group, "ACLs", ADMINS, |value: &mut protos::AcLs| {
            for (resource, policy) in &self.acls {
                match policy {
                    None => drop(value.acls.remove(resource)),
                    Some(policy) => {
                        let policy_ref = policy.clone();
                        let resource = resource.clone();
                        value
                            .acls
                            .insert(resource, protos::ApiResource { policy_ref });
                    }
                }
            }
            Ok(())
        })?;
        for (name, desired) in &self.organizations {
            let desired = desired.as_ref();
            let Some(org) = change_organization("Application", group, name, desired, files)? else {
                continue;
            };
            if let Some(change) = desired.and_then(|org| org.anchor_peers.as_ref()) {
                change_anchor_peers(org, change)?;
            }
            if desired.is_some_and(|org| org.orderer_endpoints.is_some()) {
                return Err(setting_error(
                    format!("Application organization {name}"),
                    "OrdererEndpoints can only be set for orderer organisations",
                )
                .into());
            }
        }
        Ok(())
    }
}

/// Decodes a value of a configuration group, applies `edit`, and stores the result only if it
/// differs. An unchanged value therefore keeps the encoding that another tool produced, and an
/// absent value that stays empty is not created.
fn change<M: Message + Default + PartialEq + Clone>(
    group: &mut ConfigGroup,
    name: &str,
    mod_policy: &str,
    edit: impl FnOnce(&mut M) -> Result<(), DesiredConfigError>,
) -> Result<(), DesiredConfigError> {
    let existing = group.values.get(name);
    let before: M = match existing {
        Some(value) => decode(&value.value)?,
        None => M::default(),
    };
    let mut after = before.clone();
    edit(&mut after)?;
    if after == before {
        return Ok(());
    }
    match group.values.get_mut(name) {
        Some(value) => value.value = after.encode_to_vec(),
        None => put_value(group, name, mod_policy, &after),
    }
    Ok(())
}

fn set_number(
    section: &str,
    name: &str,
    desired: &Option<Scalar>,
    value: &mut u32,
) -> Result<(), DesiredConfigError> {
    if let Some(Scalar(text)) = desired {
        *value = parse_number(&format!("{section}.{name}"), Some(text.clone()))?;
    }
    Ok(())
}

fn put_policies(
    group: &mut ConfigGroup,
    section: &str,
    desired: &BTreeMap<String, Option<DesiredPolicy>>,
) -> Result<(), DesiredConfigError> {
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

fn change_capabilities(
    group: &mut ConfigGroup,
    desired: &BTreeMap<String, bool>,
) -> Result<(), DesiredConfigError> {
    let existing = group.values.get(CAPABILITIES);
    let before: common::Capabilities = match existing {
        Some(value) => decode(&value.value)?,
        None => common::Capabilities::default(),
    };
    let mut required: BTreeMap<String, bool> = before
        .capabilities
        .keys()
        .map(|name| (name.clone(), true))
        .collect();
    let original = required.clone();
    for (name, desired) in desired {
        if *desired {
            required.insert(name.clone(), true);
        } else {
            required.remove(name);
        }
    }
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
) -> Result<(), DesiredConfigError> {
    let (ListChange::Replace(added) | ListChange::Edit(ListEdit { add: added, .. })) = list;
    for address in added {
        split_address(name, address)?;
    }
    change(
        group,
        name,
        mod_policy,
        |value: &mut common::OrdererAddresses| {
            list.apply(&mut value.addresses);
            Ok(())
        },
    )
}

fn change_anchor_peers(
    group: &mut ConfigGroup,
    list: &ListChange,
) -> Result<(), DesiredConfigError> {
    change(
        group,
        "AnchorPeers",
        ADMINS,
        |value: &mut protos::AnchorPeers| {
            let peers = value.anchor_peers.iter();
            let mut addresses = peers
                .map(|peer| format!("{}:{}", peer.host, peer.port))
                .collect();
            list.apply(&mut addresses);
            value.anchor_peers = addresses
                .iter()
                .map(|address| {
                    let (host, port) = split_address("AnchorPeers", address)?;
                    Ok(protos::AnchorPeer {
                        host,
                        port: i32::from(port),
                    })
                })
                .collect::<Result<_, DesiredConfigError>>()?;
            Ok(())
        },
    )
}

/// Splits `host:port` into host and port.
fn split_address(section: &str, address: &str) -> Result<(String, u16), DesiredConfigError> {
    let problem = || setting_error(section, format!("{address:?} is not of the form host:port"));
    let (host, port) = address.rsplit_once(':').ok_or_else(problem)?;
    let port = port.parse::<u16>().ok().filter(|port| *port > 0);
    match port {
        Some(port) if !host.is_empty() => Ok((host.to_owned(), port)),
        _ => Err(problem().into()),
    }
}

fn change_consenter(
    consenters: &mut Vec<etcdraft::Consenter>,
    address: &str,
    desired: Option<&DesiredConsenter>,
    files: &dyn ProfileFiles,
) -> Result<(), DesiredConfigError> {
    let (host, port) = split_address("Orderer.EtcdRaft.Consenters", address)?;
    let index = consenters
        .iter()
        .position(|candidate| candidate.host == host && candidate.port == u32::from(port));
    let Some(desired) = desired else {
        if let Some(index) = index {
            consenters.remove(index);
        }
        return Ok(());
    };
    let desired = yaml::Consenter {
        host: Some(host),
        port: Some(port),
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

/// Creates, changes or removes the configuration group of an organisation. Returns the group, or
/// `None` if it was removed.
fn change_organization<'a>(
    section: &str,
    group: &'a mut ConfigGroup,
    name: &str,
    desired: Option<&DesiredOrganization>,
    files: &dyn ProfileFiles,
) -> Result<Option<&'a mut ConfigGroup>, DesiredConfigError> {
    let Some(desired) = desired else {
        group.groups.remove(name);
        return Ok(None);
    };
    let org_section = format!("{section} organization {name}");
    if let Some(existing) = group.groups.get(name) {
        let mut org = existing.clone();
        put_policies(&mut org, &org_section, &desired.policies)?;
        if let Some(dir) = &desired.msp_dir {
            replace_msp(&mut org, desired.id.as_deref(), name, dir, files)?;
        }
        group.groups.insert(name.to_owned(), org);
        return Ok(group.groups.get_mut(name));
    }
    let (Some(id), Some(dir)) = (&desired.id, &desired.msp_dir) else {
        return Err(setting_error(
            org_section,
            "is not in the channel; set ID and MSPDir to add it",
        )
        .into());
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
    let org = organization_group(section, &organization, files)?;
    group.groups.insert(name.to_owned(), org);
    Ok(group.groups.get_mut(name))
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

fn replace_msp(
    org: &mut ConfigGroup,
    id: Option<&str>,
    name: &str,
    dir: &str,
    files: &dyn ProfileFiles,
) -> Result<(), DesiredConfigError> {
    let id = match id {
        Some(id) => id.to_owned(),
        None => msp_id(org)?,
    };
    let dir = std::path::PathBuf::from(dir);
    let definition = files.msp(&dir, &id).map_err(|source| GenesisError::Msp {
        organization: name.to_owned(),
        dir,
        source: Box::new(source),
    })?;
    change(org, "MSP", ADMINS, |value: &mut msp::MspConfig| {
        *value = definition;
        Ok(())
    })
}

/// Returns the MSP ID in an organisation's configuration group.
fn msp_id(org: &ConfigGroup) -> Result<String, DesiredConfigError> {
    let encoded = org.values.get("MSP").map(|value| &value.value[..]);
    let outer: msp::MspConfig = decode(encoded.unwrap_or_default())?;
    let inner: msp::FabricMspConfig = decode(&outer.config)?;
    Ok(inner.name)
}
