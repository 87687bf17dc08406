//! `quorate channel set`: changes channel settings, with one command-line option per setting.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{ArgGroup, Args, ValueEnum};
use quorate_orderer_admin::desired::{
    DesiredBatchSize, DesiredConfig, DesiredOrderer, DesiredOrganization, DesiredRaft,
    DesiredRaftOptions, DesiredState, ListChange, ListEdit, Scalar,
};
use quorate_orderer_admin::reconfigure::{Reconfiguration, ReconfigureError};

use super::access::ChannelAccess;
use super::reconfigure::UpdateOptions;

type Organizations = BTreeMap<String, Option<DesiredOrganization>>;

#[derive(Args)]
#[command(group = ArgGroup::new("settings").required(true).multiple(true))]
pub(super) struct Arguments {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    access: ChannelAccess,
    #[command(flatten)]
    options: UpdateOptions,
}

#[derive(Args)]
struct Settings {
    /// How long to wait for more messages before cutting a partial block, such as 200ms or 2s
    #[arg(long, group = "settings", value_name = "DURATION")]
    batch_timeout: Option<Scalar>,
    /// Maximum number of messages per block
    #[arg(long, group = "settings", value_name = "NUMBER")]
    max_message_count: Option<Scalar>,
    /// Maximum size of a message, such as 10 MB
    #[arg(long, group = "settings", value_name = "SIZE")]
    absolute_max_bytes: Option<Scalar>,
    /// Maximum size of a block that contains more than one message, such as 2 MB
    #[arg(long, group = "settings", value_name = "SIZE")]
    preferred_max_bytes: Option<Scalar>,
    /// Amount of block data between two Raft snapshots, such as 16 MB
    #[arg(long, group = "settings", value_name = "SIZE")]
    snapshot_interval_size: Option<Scalar>,
    /// Duration of a Raft tick, such as 500ms
    #[arg(long, group = "settings", value_name = "DURATION")]
    tick_interval: Option<Scalar>,
    /// Number of ticks without contact from the leader before a follower starts an election
    #[arg(long, group = "settings", value_name = "NUMBER")]
    election_tick: Option<Scalar>,
    /// Number of ticks between heartbeats
    #[arg(long, group = "settings", value_name = "NUMBER")]
    heartbeat_tick: Option<Scalar>,
    /// Maximum number of blocks that are proposed but not yet committed
    #[arg(long, group = "settings", value_name = "NUMBER")]
    max_inflight_blocks: Option<Scalar>,
    /// Put the channel into normal or maintenance mode
    #[arg(long, group = "settings", value_enum)]
    state: Option<State>,
    /// Set the ACL policy of a resource, such as qscc/GetChainInfo=/Channel/Application/Readers
    #[arg(long, group = "settings", value_name = "RESOURCE=POLICY")]
    acl: Vec<String>,
    /// Remove the ACL entry of a resource, which restores its default policy
    #[arg(long, group = "settings", value_name = "RESOURCE")]
    remove_acl: Vec<String>,
    /// Enable a capability, such as application=V2_5. channel=V3_0 requires an endpoint for every
    /// orderer organisation (--endpoint), and no global addresses (--remove-global-addresses)
    #[arg(long, group = "settings", value_name = "channel|orderer|application=NAME")]
    capability: Vec<String>,
    /// Disable a capability
    #[arg(long, group = "settings", value_name = "channel|orderer|application=NAME")]
    remove_capability: Vec<String>,
    /// Add an organisation, such as application/Org3, or replace its MSP definition. Requires
    /// --org-msp-dir
    #[arg(
        long,
        group = "settings",
        requires = "org_msp_dir",
        value_name = "orderer|application/NAME"
    )]
    org: Option<String>,
    /// MSP directory of the organisation given by --org
    #[arg(long, requires = "org", value_name = "DIR")]
    org_msp_dir: Option<PathBuf>,
    /// MSP ID of the organisation given by --org. Required for a new organisation
    #[arg(long, requires = "org", value_name = "ID")]
    org_msp_id: Option<String>,
    /// Remove an organisation
    #[arg(long, group = "settings", value_name = "orderer|application/NAME")]
    remove_org: Vec<String>,
    /// Add a client endpoint to an orderer organisation
    #[arg(long, group = "settings", value_name = "ORG=HOST:PORT")]
    endpoint: Vec<String>,
    /// Remove a client endpoint from an orderer organisation
    #[arg(long, group = "settings", value_name = "ORG=HOST:PORT")]
    remove_endpoint: Vec<String>,
    /// Remove all channel-wide orderer addresses (OrdererAddresses), so that clients use only the
    /// endpoints of the organisations
    #[arg(long, group = "settings")]
    remove_global_addresses: bool,
    /// Add an anchor peer to an application organisation
    #[arg(long, group = "settings", value_name = "ORG=HOST:PORT")]
    anchor_peer: Vec<String>,
    /// Remove an anchor peer from an application organisation
    #[arg(long, group = "settings", value_name = "ORG=HOST:PORT")]
    remove_anchor_peer: Vec<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum State {
    Normal,
    Maintenance,
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    let desired = arguments.settings.desired()?;
    let enables_v3_0 = desired.capabilities.get("V3_0") == Some(&true);
    let change = async |channel: &Reconfiguration<'_>| match channel.apply(&desired).await {
        Err(ReconfigureError::Config(error)) if enables_v3_0 => bail!(
            "{error}; V3_0 requires an endpoint for every orderer organisation (--endpoint) and \
             no global addresses (--remove-global-addresses)"
        ),
        outcome => Ok(outcome?),
    };
    let options = &arguments.options;
    let access = &arguments.access;
    options.run(access, PathBuf::new(), change).await?;
    Ok(ExitCode::SUCCESS)
}

impl Settings {
    fn desired(&self) -> Result<DesiredConfig> {
        let mut desired = DesiredConfig {
            orderer: DesiredOrderer {
                state: self.state.map(|state| match state {
                    State::Normal => DesiredState::Normal,
                    State::Maintenance => DesiredState::Maintenance,
                }),
                addresses: self.remove_global_addresses.then(|| ListChange::Replace(Vec::new())),
                batch_timeout: self.batch_timeout.clone(),
                batch_size: DesiredBatchSize {
                    max_message_count: self.max_message_count.clone(),
                    absolute_max_bytes: self.absolute_max_bytes.clone(),
                    preferred_max_bytes: self.preferred_max_bytes.clone(),
                },
                etcd_raft: DesiredRaft {
                    consenters: BTreeMap::new(),
                    options: DesiredRaftOptions {
                        tick_interval: self.tick_interval.clone(),
                        election_tick: self.election_tick.clone(),
                        heartbeat_tick: self.heartbeat_tick.clone(),
                        max_inflight_blocks: self.max_inflight_blocks.clone(),
                        snapshot_interval_size: self.snapshot_interval_size.clone(),
                    },
                },
                ..DesiredOrderer::default()
            },
            ..DesiredConfig::default()
        };
        for (values, required) in [(&self.capability, true), (&self.remove_capability, false)] {
            for text in values {
                let (group, name) = split_pair(text, '=', "channel|orderer|application=NAME")?;
                let capabilities = match group {
                    "channel" => &mut desired.capabilities,
                    "orderer" => &mut desired.orderer.capabilities,
                    "application" => &mut desired.application.capabilities,
                    _ => bail!(
                        "invalid capability {text:?}: the group must be channel, orderer \
                         or application"
                    ),
                };
                capabilities.insert(name.to_owned(), required);
            }
        }
        let acls = &mut desired.application.acls;
        for text in &self.acl {
            let (resource, policy) = split_pair(text, '=', "RESOURCE=POLICY")?;
            acls.insert(resource.to_owned(), Some(policy.to_owned()));
        }
        for resource in &self.remove_acl {
            acls.insert(resource.clone(), None);
        }
        self.apply_organizations(&mut desired)?;
        for (values, is_addition) in [(&self.endpoint, true), (&self.remove_endpoint, false)] {
            for text in values {
                let (org, address) = split_pair(text, '=', "ORG=HOST:PORT")?;
                let org = organization_entry(&mut desired.orderer.organizations, org)?;
                edit_list(&mut org.orderer_endpoints, address, is_addition);
            }
        }
        for (values, is_addition) in [(&self.anchor_peer, true), (&self.remove_anchor_peer, false)]
        {
            for text in values {
                let (org, address) = split_pair(text, '=', "ORG=HOST:PORT")?;
                let org = organization_entry(&mut desired.application.organizations, org)?;
                edit_list(&mut org.anchor_peers, address, is_addition);
            }
        }
        Ok(desired)
    }

    fn apply_organizations(&self, desired: &mut DesiredConfig) -> Result<()> {
        fn select_section<'a, 'b>(
            desired: &'a mut DesiredConfig,
            text: &'b str,
        ) -> Result<(&'a mut Organizations, &'b str)> {
            let (section, name) = split_pair(text, '/', "orderer|application/NAME")?;
            match section {
                "orderer" => Ok((&mut desired.orderer.organizations, name)),
                "application" => Ok((&mut desired.application.organizations, name)),
                _ => bail!(
                    "invalid organisation {text:?}: the section must be orderer or \
                     application"
                ),
            }
        }
        if let (Some(text), Some(dir)) = (&self.org, &self.org_msp_dir) {
            let (organizations, name) = select_section(desired, text)?;
            let org = organization_entry(organizations, name)?;
            org.id.clone_from(&self.org_msp_id);
            // A relative path is resolved against the current directory.
            org.msp_dir = Some(dir.display().to_string());
        }
        for text in &self.remove_org {
            let (organizations, name) = select_section(desired, text)?;
            organizations.insert(name.to_owned(), None);
        }
        Ok(())
    }
}

fn split_pair<'a>(text: &'a str, separator: char, form: &str) -> Result<(&'a str, &'a str)> {
    text.split_once(separator)
        .filter(|(before, after)| !before.is_empty() && !after.is_empty())
        .with_context(|| format!("invalid value {text:?}: expected {form}"))
}

fn organization_entry<'a>(
    organizations: &'a mut Organizations,
    name: &str,
) -> Result<&'a mut DesiredOrganization> {
    let entry = organizations.entry(name.to_owned());
    entry
        .or_insert_with(|| Some(DesiredOrganization::default()))
        .as_mut()
        .with_context(|| format!("organisation {name} cannot be both removed and changed"))
}

fn edit_list(list: &mut Option<ListChange>, element: &str, is_addition: bool) {
    let ListChange::Edit(edit) = list.get_or_insert_with(|| ListChange::Edit(ListEdit::default()))
    else {
        return;
    };
    let elements = if is_addition { &mut edit.add } else { &mut edit.remove };
    elements.push(element.to_owned());
}
