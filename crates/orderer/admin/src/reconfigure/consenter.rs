//! Adds a consenter to a channel, removes it, or replaces its TLS certificates. The address at
//! which clients reach the consenter is added or removed with it.

use std::path::Path;
use std::time::Duration;

use quorate_blockstore::StoredBlock;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, is_system_channel};
use quorate_fabric::proto::etcdraft::Consenter;
use quorate_runtime::net;
use quorate_runtime::tasks::error_chain;
use tokio::time::{Instant, sleep};

use super::health::{self, PROBE_TIMEOUT, cluster_address};
use super::proposal::CurrentConfig;
use super::{BlockRequest, Event, Outcome, Reconfiguration, ReconfigureError, Result, UpdateMode};
use crate::admin_client::{AdminClient, AdminError};
use crate::deliver_client::{BlockSelector, DeliverError};
use crate::desired::{DesiredConfig, DesiredConsenter, DesiredOrganization, ListChange};

/// The suffix of the channel participation API's error when the orderer already has the channel.
const CHANNEL_EXISTS: &str = "channel already exists";
/// The suffix of the channel participation API's error when the orderer has a system channel,
/// through which it receives all other channels.
const SYSTEM_CHANNEL_EXISTS: &str = "system channel exists";
/// Poll interval while waiting for a new consenter to catch up.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The TLS certificates of a consenter, as names of PEM files in [`Reconfiguration::files`].
#[derive(Debug, Clone)]
pub struct ConsenterCertificates {
    /// The name of the PEM file with the consenter's server TLS certificate.
    pub server: String,
    /// The name of the PEM file with the consenter's client TLS certificate, or `None` if it uses
    /// its server certificate as a client too.
    pub client: Option<String>,
}

/// An orderer to add to a channel's consenters.
#[derive(Debug, Clone)]
pub struct NewConsenter {
    /// The `host:port` at which other orderers reach the new orderer's cluster service.
    pub address: String,
    /// The new orderer's TLS certificates, which the channel configuration will list.
    pub certificates: ConsenterCertificates,
    /// The `host:port` at which clients reach the new orderer, to be added to the channel's orderer
    /// endpoints. `None` leaves those endpoints unchanged.
    pub endpoint: Option<String>,
    /// The orderer organisation to whose endpoints the new orderer's client address is added.
    /// Optional if the channel has only one orderer organisation.
    pub org: Option<String>,
}

/// The result of [`Reconfiguration::join_and_add_consenter`].
pub enum JoinOutcome {
    /// The update that adds the consenter was only checked or signed, because the [`UpdateMode`]
    /// does not allow submitting it. Once the update is in effect, call `join_and_add_consenter`
    /// again to finish.
    Pending(Outcome),
    /// The new orderer is an active consenter. Holds the outcome of the follow-up update that adds
    /// its client address to the channel configuration.
    Active(Outcome),
}

/// Whether an orderer must already be running when it is added to a channel's consenters.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Startup {
    /// The new orderer must be running now, because the same operation joins it to the channel.
    AlreadyRunning,
    /// The new orderer may be started after it has been added to the channel's consenters.
    MayStartLater,
}

/// The current role in the channel of the orderer that is being added.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The new orderer only copies blocks, because the channel does not list it as a consenter yet.
    Follower,
    Consenter,
}

impl Reconfiguration<'_> {
    /// Adds a consenter and its client endpoint in one update. The new consenter counts towards the
    /// quorum at once, so the caller must then join that orderer to the channel.
    ///
    /// # Errors
    /// As [`Reconfiguration::apply`].
    pub async fn add_consenter(&self, new: &NewConsenter) -> Result<Outcome> {
        self.check_reachable(new, Startup::MayStartLater).await?;
        let current = CurrentConfig::fetch(self.session).await?;
        let mut desired = self.addition(&current.config, new)?;
        new.add_endpoint(&current.config, &mut desired)?;
        self.change(&current, &desired).await
    }

    /// Joins a running orderer to the channel through its admin endpoint, waits until it has copied
    /// the blocks, makes it a consenter, and publishes its client endpoint once it is active.
    ///
    /// With [`UpdateMode::Prepare`], the orderer still joins and copies the blocks. With
    /// [`UpdateMode::DryRun`], it does not join, and all checks run except that of the signatures.
    ///
    /// # Errors
    /// As [`Reconfiguration::apply`]. Also fails if the orderer cannot join or catch up in time.
    pub async fn join_and_add_consenter(
        &self,
        new: &NewConsenter,
        admin: &AdminClient,
    ) -> Result<JoinOutcome> {
        // Check the admin endpoint first: an orderer that cannot join must not count towards the
        // quorum.
        admin.list().await?;
        self.check_reachable(new, Startup::AlreadyRunning).await?;
        let is_new = self.check_addition(new).await?;
        // A consenter counts towards the quorum as soon as it is added, so copy the blocks first if
        // possible.
        let may_join = self.mode != UpdateMode::DryRun;
        let is_following =
            may_join && is_new && self.join(&new.address, admin, Role::Follower).await?;
        if is_following {
            self.wait_for_catch_up(new, admin, Role::Follower).await?;
        }
        let current = CurrentConfig::fetch(self.session).await?;
        let outcome = self.change(&current, &self.addition(&current.config, new)?).await?;
        if !may_join || matches!(outcome, Outcome::Prepared { .. }) {
            return Ok(JoinOutcome::Pending(outcome));
        }
        if !is_following {
            self.join(&new.address, admin, Role::Consenter).await?;
        }
        self.wait_for_catch_up(new, admin, Role::Consenter).await?;
        if new.endpoint.is_none() {
            return Ok(JoinOutcome::Active(Outcome::Unchanged));
        }
        let current = CurrentConfig::fetch(self.session).await?;
        let mut desired = DesiredConfig::default();
        new.add_endpoint(&current.config, &mut desired)?;
        self.change(&current, &desired).await.map(JoinOutcome::Active)
    }

    /// Removes the consenter with the cluster address `address`, and its client endpoint. If
    /// `endpoint` is `None`, it is derived from `address` or from the endpoints' TLS certificates.
    ///
    /// # Errors
    /// As [`Reconfiguration::apply`].
    pub async fn remove_consenter(&self, address: &str, endpoint: Option<&str>) -> Result<Outcome> {
        let endpoint = match endpoint {
            Some(endpoint) => endpoint.to_owned(),
            None => self.find_client_endpoint(address).await?,
        };
        let current = CurrentConfig::fetch(self.session).await?;
        find_consenter(&current.config, address)?;
        let mut desired = consenter_change(address, None);
        for org in remove_endpoint(&current.config, &endpoint, &mut desired) {
            self.emit(Event::Warning(&format!(
                "{endpoint} stays listed, because it is the last endpoint of {org} and the \
                 capability V3_0 requires one; replace it, or remove the organisation"
            )));
        }
        self.change(&current, &desired).await
    }

    /// Replaces the TLS certificates that the channel lists for the consenter with the cluster
    /// address `address`. The operator must then restart that orderer with the new certificates.
    ///
    /// # Errors
    /// As [`Reconfiguration::apply`].
    pub async fn rotate_consenter(
        &self,
        address: &str,
        certificates: &ConsenterCertificates,
    ) -> Result<Outcome> {
        let current = CurrentConfig::fetch(self.session).await?;
        let consenter = find_consenter(&current.config, address)?;
        if certificates.client.is_none() && consenter.client_tls_cert != consenter.server_tls_cert {
            let address = address.to_owned();
            return Err(ReconfigureError::ClientCertificateRequired { address });
        }
        for file in [certificates.client(), &certificates.server] {
            self.read_unused_certificate(&current.config, address, file)?;
        }
        let desired = consenter_change(address, Some(certificates));
        self.change(&current, &desired).await
    }

    /// Returns the configuration change that adds `new` to the consenter set, but does not add its
    /// client address to the orderer endpoints.
    fn addition(&self, config: &ChannelConfig, new: &NewConsenter) -> Result<DesiredConfig> {
        let address = &new.address;
        let certificates = &new.certificates;
        let client = self.read_unused_certificate(config, address, certificates.client())?;
        let server = self.read_unused_certificate(config, address, &certificates.server)?;
        // Adding the same certificates again is a no-op. Different certificates need a rotation.
        if let Ok(existing) = find_consenter(config, address)
            && (existing.client_tls_cert != client || existing.server_tls_cert != server)
        {
            let address = address.clone();
            return Err(ReconfigureError::AlreadyAConsenter { address });
        }
        Ok(consenter_change(address, Some(certificates)))
    }

    fn read_certificate(&self, file: &str) -> Result<Vec<u8>> {
        let pem = self.files.certificate(Path::new(file));
        pem.map_err(|source| ReconfigureError::ReadCertificate { file: file.to_owned(), source })
    }

    /// Reads a certificate for the consenter at `address`, and fails if another consenter uses it.
    /// Consenters are identified by their certificates, so these must be unique.
    fn read_unused_certificate(
        &self,
        config: &ChannelConfig,
        address: &str,
        file: &str,
    ) -> Result<Vec<u8>> {
        let pem = self.read_certificate(file)?;
        for other in &config.raft_metadata().consenters {
            let uses_it = other.client_tls_cert == pem || other.server_tls_cert == pem;
            if uses_it && !health::is_at(other, address) {
                let owner = cluster_address(other);
                let file = file.to_owned();
                return Err(ReconfigureError::CertificateInUse { file, owner });
            }
        }
        Ok(pem)
    }

    /// Returns the address at which clients reach the consenter that other orderers reach at
    /// `address`.
    async fn find_client_endpoint(&self, address: &str) -> Result<String> {
        let config = CurrentConfig::fetch(self.session).await?.config;
        let endpoints = health::client_endpoints(self.session, &config).await;
        let mut pairs = config.raft_metadata().consenters.iter().zip(endpoints);
        let found = pairs.find(|(member, _)| health::is_at(member, address));
        // An address that is not a consenter is rejected later, when the update is built.
        Ok(found.map_or_else(|| address.to_owned(), |(_, endpoint)| endpoint))
    }

    /// Checks that `new` can be added as a consenter, before that orderer copies any blocks.
    /// Returns `false` if the orderer is already a consenter.
    async fn check_addition(&self, new: &NewConsenter) -> Result<bool> {
        let current = CurrentConfig::fetch(self.session).await?;
        new.add_endpoint(&current.config, &mut DesiredConfig::default())?;
        let Some(proposal) = self.propose(&current, &self.addition(&current.config, new)?)? else {
            return Ok(false);
        };
        let review = &proposal.review;
        self.validate(&current, &review.next).await?;
        if !review.is_authorised() && matches!(self.mode, UpdateMode::Submit { .. }) {
            self.emit(Event::Proposed { current: &current.config, review });
            return Err(ReconfigureError::SignaturesMissingBeforeJoin);
        }
        Ok(true)
    }

    /// Checks that the new consenter is reachable at its cluster address and presents the given TLS
    /// certificate. Adding a consenter with a wrong address or certificate reduces the channel's
    /// fault tolerance.
    async fn check_reachable(&self, new: &NewConsenter, startup: Startup) -> Result<()> {
        let must_be_running = startup == Startup::AlreadyRunning;
        // Fetching the configuration also makes the session trust the channel's TLS CAs.
        let current = CurrentConfig::fetch(self.session).await?;
        // A channel with two consenters needs both for a quorum. If the second is unreachable,
        // ordering stops and the change cannot be undone.
        let must_be_reachable =
            must_be_running || current.config.raft_metadata().consenters.len() == 1;
        let address = new.address.clone();
        let file = new.certificates.server.clone();
        let certificate = self.read_certificate(&file)?;
        match self.session.server_key(&address, PROBE_TIMEOUT).await {
            Ok(Some(key)) if !health::has_public_key(&certificate, &key) => {
                Err(ReconfigureError::CertificateMismatch { address, file })
            }
            Ok(_) if must_be_running => self.check_client_endpoint(new).await,
            Ok(_) => Ok(()),
            Err(source) if must_be_reachable && !self.force => {
                Err(ReconfigureError::ClusterAddressUnreachable { address, source })
            }
            Err(error) => {
                self.emit(Event::Warning(&format!(
                    "{}; the new consenter counts towards the quorum from now on, but cannot \
                     vote until it is reachable",
                    error_chain(&error)
                )));
                Ok(())
            }
        }
    }

    /// Checks that the client address given for a new consenter serves Deliver requests and is not
    /// a cluster-only listener. A rejected request passes the check, because the orderer may not
    /// have the channel yet.
    async fn check_client_endpoint(&self, new: &NewConsenter) -> Result<()> {
        let Some(endpoint) = new.endpoint.clone() else {
            return Ok(());
        };
        match self.probe(&endpoint).await {
            Ok(_) | Err(DeliverError::Rejected { .. }) => Ok(()),
            Err(_) if self.force => Ok(()),
            Err(source) => Err(ReconfigureError::EndpointUnreachable { endpoint, source }),
        }
    }

    async fn probe(&self, endpoint: &str) -> Result<StoredBlock, DeliverError> {
        let request = BlockRequest::immediate(BlockSelector::Newest);
        self.session.fetch_block(endpoint, request, PROBE_TIMEOUT).await
    }

    async fn fetch_block(&self, which: BlockSelector) -> Result<StoredBlock> {
        let request = BlockRequest::immediate(which);
        let found = self.session.fetch_from_any(request).await;
        Ok(found.map_err(ReconfigureError::BlockUnavailable)?.1)
    }

    /// Joins a new orderer to the channel through its admin endpoint, using the latest config
    /// block. Returns `true` if it has joined, now or earlier. Returns `false`, without joining it,
    /// if a system channel prevents the join: the orderer then gets the channel only after a config
    /// update has made it a consenter.
    async fn join(&self, address: &str, admin: &AdminClient, role: Role) -> Result<bool> {
        let block = self.fetch_block(BlockSelector::Config).await?;
        let is_system = is_system_channel(&block.block());
        if is_system && role == Role::Follower {
            return Ok(false);
        }
        match admin.join(block.encoded()).await {
            Ok(_) => self.emit(Event::Joined { address, block: block.number() }),
            Err(AdminError::Rejected { status: 405, reason })
                if reason.ends_with(CHANNEL_EXISTS)
                    || is_system && reason.ends_with(SYSTEM_CHANNEL_EXISTS) =>
            {
                self.emit(Event::AlreadyJoined { address });
            }
            Err(AdminError::Rejected { status: 405, reason })
                if reason.ends_with(SYSTEM_CHANNEL_EXISTS) =>
            {
                if role == Role::Consenter {
                    self.emit(Event::JoinsThroughSystemChannel { address });
                }
                return Ok(false);
            }
            Err(source) => {
                let address = address.to_owned();
                return Err(match role {
                    Role::Consenter => ReconfigureError::ConsenterJoinFailed { address, source },
                    Role::Follower => ReconfigureError::JoinFailed { address, source },
                });
            }
        }
        if is_system {
            let info = admin.info(&self.session.channel).await?;
            // A consenter that was removed and is added again is a `config-tracker`, which detects
            // the change without a restart.
            if info.consensus_relation == "consenter" && info.status == "inactive" {
                let address = address.to_owned();
                return Err(ReconfigureError::RestartRequired { address });
            }
        }
        Ok(true)
    }

    /// Waits until the joining orderer has all of the channel's current blocks. For a consenter,
    /// also waits until it is active and knows the leader.
    async fn wait_for_catch_up(
        &self,
        new: &NewConsenter,
        admin: &AdminClient,
        role: Role,
    ) -> Result<()> {
        let address = &*new.address;
        let last = self.fetch_block(BlockSelector::Newest).await?.number();
        let timeout = self.session.timeout;
        let deadline = Instant::now() + timeout;
        let mut reported_height = None;
        loop {
            let info = admin.info(&self.session.channel).await?;
            let height = BlockNumber(info.height);
            let caught_up = height > last;
            if caught_up && role == Role::Follower {
                self.emit(Event::CaughtUp { address, height });
                return Ok(());
            }
            let is_active =
                caught_up && info.consensus_relation == "consenter" && info.status == "active";
            if is_active && self.knows_leader(new).await {
                self.emit(Event::Active { address, height });
                return Ok(());
            }
            if reported_height.replace(height) != Some(height) {
                let info = &info;
                self.emit(Event::CatchingUp { address, info, last });
            }
            if Instant::now() > deadline {
                let address = address.to_owned();
                return Err(if is_active {
                    ReconfigureError::Isolated { address }
                } else {
                    ReconfigureError::CatchingUp {
                        address,
                        is_consenter: role == Role::Consenter,
                        timeout,
                        height,
                        target: last + 1,
                    }
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the new consenter knows the leader, which shows that the other orderers can
    /// reach it. A leaderless orderer responds SERVICE_UNAVAILABLE. Returns `true` if its client
    /// endpoint is unreachable from here.
    async fn knows_leader(&self, new: &NewConsenter) -> bool {
        let endpoint = new.endpoint.as_ref().unwrap_or(&new.address);
        let response = self.probe(endpoint).await;
        !response.is_err_and(|error| error.is_leaderless())
    }
}

impl ConsenterCertificates {
    fn client(&self) -> &str {
        self.client.as_ref().unwrap_or(&self.server)
    }
}

impl NewConsenter {
    /// Extends `desired` to add the address at which clients reach a new consenter, either to the
    /// channel-wide address list or to an organisation's list, depending on which the channel uses.
    fn add_endpoint(&self, config: &ChannelConfig, desired: &mut DesiredConfig) -> Result<()> {
        let Some(endpoint) = &self.endpoint else {
            return Ok(());
        };
        let organisations = &config.orderer().organisations;
        let no_org_endpoints = organisations.values().all(|org| org.endpoints.is_empty());
        let addition = Some(ListChange::adding(endpoint.clone()));
        // Clients ignore the channel-wide addresses as soon as any organisation has an endpoint.
        if no_org_endpoints && !config.orderer_addresses().is_empty() && self.org.is_none() {
            desired.orderer.addresses = addition;
            return Ok(());
        }
        let known: Vec<String> = organisations.keys().cloned().collect();
        let name = match (&self.org, &known[..]) {
            (Some(name), _) if organisations.contains_key(name) => name,
            (None, [only]) => only,
            (Some(name), _) => {
                let name = name.clone();
                return Err(ReconfigureError::UnknownOrganisation { name, known });
            }
            (None, _) => return Err(ReconfigureError::OrganisationRequired { known }),
        };
        change_org_endpoints(desired, name, addition);
        Ok(())
    }
}

/// Returns a configuration change that adds or replaces the consenter at `address`, or removes it
/// if `to` is `None`.
fn consenter_change(address: &str, to: Option<&ConsenterCertificates>) -> DesiredConfig {
    let to = to.map(|certificates| DesiredConsenter {
        client_tls_cert: certificates.client().to_owned(),
        server_tls_cert: certificates.server.clone(),
    });
    let mut desired = DesiredConfig::default();
    let consenters = &mut desired.orderer.etcd_raft.consenters;
    consenters.insert(address.to_owned(), to);
    desired
}

fn find_consenter<'a>(config: &'a ChannelConfig, address: &str) -> Result<&'a Consenter> {
    let consenters = &config.raft_metadata().consenters;
    let found = consenters.iter().find(|member| health::is_at(member, address));
    found.ok_or_else(|| ReconfigureError::NotAConsenter {
        address: address.to_owned(),
        channel: config.channel_id().to_owned(),
        consenters: consenters.iter().map(cluster_address).collect(),
    })
}

fn change_org_endpoints(desired: &mut DesiredConfig, name: &str, change: Option<ListChange>) {
    let org = DesiredOrganization { orderer_endpoints: change, ..DesiredOrganization::default() };
    let organizations = &mut desired.orderer.organizations;
    organizations.insert(name.to_owned(), Some(org));
}

/// Extends `desired` to remove `endpoint` from every endpoint list that contains it. Returns the
/// organisations that keep it, because their list must not become empty.
fn remove_endpoint(
    config: &ChannelConfig,
    endpoint: &str,
    desired: &mut DesiredConfig,
) -> Vec<String> {
    let removal = || Some(ListChange::removing(endpoint.to_owned()));
    let is_endpoint = |listed: &String| net::is_same_address(listed, endpoint);
    let mut kept = Vec::new();
    for (name, org) in &config.orderer().organisations {
        let is_last = org.endpoints.iter().all(is_endpoint);
        if is_last && config.capabilities().has_v3_0() {
            kept.push(name.clone());
        } else if org.endpoints.iter().any(is_endpoint) {
            change_org_endpoints(desired, name, removal());
        }
    }
    let addresses = config.orderer_addresses();
    if addresses.iter().any(is_endpoint) {
        desired.orderer.addresses = removal();
    }
    kept
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn last_endpoint_is_kept_with_v3_0() {
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fixtures/fabric/formats/genesis.block");
        let block = quorate_fabric::block::parse(std::fs::read(path).unwrap().into()).unwrap();
        let config = ChannelConfig::from_block(&block).unwrap();
        let mut desired = DesiredConfig::default();
        assert_eq!(remove_endpoint(&config, "127.0.0.1:18970", &mut desired), ["Mill"]);
        assert!(desired.orderer.organizations.is_empty());
    }
}
