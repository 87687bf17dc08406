//! `quorate channel consenter add | remove | rotate`: changes a channel's consenter set, one
//! consenter at a time. If several channels are given, the same change is applied to each.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use quorate_blockstore::StoredBlock;
use quorate_fabric::config::desired::{
    DesiredConsenter, DesiredOrganization, DesiredRaft, ListChange,
};
use quorate_fabric::config::{ChannelConfig, DesiredConfig, is_system_channel};
use quorate_fabric::genesis::DiskFiles;
use quorate_fabric::proto::etcdraft::Consenter;
use quorate_orderer_admin::admin_client::{AdminClient, AdminError, ChannelInfoResponse};
use quorate_orderer_admin::deliver_client::{BlockSelector, DeliverError, RejectionStatus};
use quorate_orderer_admin::status::Progress;
use tokio::time::{Instant, sleep};

use super::access::{self, ChannelAccess, ChannelSession};
use super::health;
use super::load_client_tls;
use super::proposal::{CurrentConfig, Proposal, UpdateOptions};

/// The suffix of the channel participation API's error when the orderer already has the channel.
const CHANNEL_EXISTS: &str = "channel already exists";
/// The suffix of the channel participation API's error when the orderer has a system channel,
/// through which it receives all other channels.
const SYSTEM_CHANNEL_EXISTS: &str = "system channel exists";
/// Poll interval while waiting for a new consenter to catch up.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Subcommand)]
pub(super) enum Command {
    /// Add a consenter and its client endpoint
    ///
    /// With --join, the command runs the whole procedure. The new orderer joins the channel and
    /// copies the blocks, then becomes a consenter. Once it is active, its endpoint is published to
    /// clients. Without --join, the consenter and its endpoint are added immediately, and you must
    /// then run `quorate channel join`.
    ///
    /// If the update needs other signatures, --join fails without changing anything unless you also
    /// pass --output. In that case the new orderer joins and copies the blocks, and the update is
    /// written to a file for signing. After the update has taken effect, run the same command
    /// without --output to finish.
    Add {
        /// Cluster address of the new consenter, to which other orderers connect
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        certificates: CertificateArgs,
        /// Client endpoint of the new consenter, if it differs from the cluster address
        #[arg(long, value_name = "HOST:PORT")]
        endpoint: Option<String>,
        /// Orderer organisation of the new consenter. Optional if the channel has only one
        #[arg(long, value_name = "NAME")]
        org: Option<String>,
        /// Do not change the channel's client endpoints
        #[arg(long, conflicts_with_all = ["endpoint", "org"])]
        no_endpoint: bool,
        #[command(flatten)]
        join: Join,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Remove a consenter and its client endpoint
    ///
    /// A running orderer detects its removal and then follows or leaves the channel automatically.
    /// An orderer that is down no longer counts towards the quorum.
    Remove {
        /// Cluster address of the consenter, to which other orderers connect
        #[arg(value_name = "HOST:PORT")]
        address: String,
        /// Client endpoint of the consenter. Required only if it cannot be derived from the cluster
        /// address or from the TLS certificates of the endpoints on the same host
        #[arg(long, value_name = "HOST:PORT")]
        endpoint: Option<String>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Replace the TLS certificates of a consenter
    ///
    /// Afterwards, restart the consenter with the new certificates. If the new certificates use the
    /// same key, the restart alone is enough and this command is not needed.
    Rotate {
        /// Cluster address of the consenter, to which other orderers connect
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        certificates: CertificateArgs,
        #[command(flatten)]
        common: CommonArgs,
    },
}

#[derive(Args, Clone)]
pub(super) struct CommonArgs {
    #[command(flatten)]
    access: ChannelAccess,
    #[command(flatten)]
    options: UpdateOptions,
}

#[derive(Args)]
pub(super) struct CertificateArgs {
    /// Server TLS certificate (PEM) of the consenter. Also its client certificate unless
    /// --client-tls-cert is given
    #[arg(long, value_name = "FILE")]
    tls_cert: PathBuf,
    /// Client TLS certificate (PEM) of the consenter
    #[arg(long, value_name = "FILE")]
    client_tls_cert: Option<PathBuf>,
}

/// Options for connecting to the admin endpoint of a new consenter.
#[derive(Args)]
pub(super) struct Join {
    /// Join the new orderer to the channel through this admin endpoint, and wait until it is an
    /// active consenter (with --output, until it has copied the blocks)
    #[arg(long, conflicts_with = "dry_run", value_name = "HOST:PORT")]
    join: Option<String>,
    /// CA certificates (PEM) for verifying the admin endpoint's TLS certificate
    #[arg(long, requires_all = ["join", "admin_client_cert"], value_name = "FILE")]
    admin_ca_file: Option<PathBuf>,
    /// Client TLS certificate (PEM) for the admin endpoint
    #[arg(long, requires = "admin_client_key", value_name = "FILE")]
    admin_client_cert: Option<PathBuf>,
    /// Private key (PEM) of the client TLS certificate for the admin endpoint
    #[arg(long, requires = "admin_ca_file", value_name = "FILE")]
    admin_client_key: Option<PathBuf>,
}

impl Join {
    fn admin_client(&self, access: &ChannelAccess) -> Result<Option<AdminClient>> {
        let Some(address) = &self.join else {
            return Ok(None);
        };
        let files = (
            &self.admin_ca_file,
            &self.admin_client_cert,
            &self.admin_client_key,
        );
        let tls = match files {
            (Some(roots), Some(certificate), Some(key)) => Some(load_client_tls(
                roots,
                Some((certificate, key)),
                access.time_shift(),
                None,
            )?),
            _ => None,
        };
        Ok(Some(AdminClient::new(address, tls, access.timeout())?))
    }
}

impl CertificateArgs {
    fn to_desired(&self) -> DesiredConsenter {
        let text = |path: &Path| path.display().to_string();
        let client = self.client_tls_cert.as_deref().unwrap_or(&self.tls_cert);
        DesiredConsenter {
            client_tls_cert: text(client),
            server_tls_cert: text(&self.tls_cert),
        }
    }
}

impl Command {
    fn common(&self) -> &CommonArgs {
        match self {
            Self::Add { common, .. }
            | Self::Remove { common, .. }
            | Self::Rotate { common, .. } => common,
        }
    }

    async fn run_on_channel(&self, common: &CommonArgs) -> Result<ExitCode> {
        let session = common.access.open()?;
        let result = self.apply(&session, common).await;
        session.close().await;
        result
    }

    async fn apply(&self, session: &ChannelSession, common: &CommonArgs) -> Result<ExitCode> {
        match self {
            Self::Add {
                address,
                certificates,
                endpoint,
                org,
                no_endpoint,
                join,
                ..
            } => {
                let endpoint = endpoint.as_ref().unwrap_or(address);
                let addition = AddConsenter {
                    consenter: (address.clone(), certificates.to_desired()),
                    endpoint: (!no_endpoint).then(|| endpoint.clone()),
                    org: org.clone(),
                };
                match join.admin_client(&common.access)? {
                    None => addition.add_without_join(session, common).await,
                    Some(admin) => addition.join_and_add(session, common, &admin).await,
                }
            }
            Self::Remove {
                address, endpoint, ..
            } => {
                let endpoint = match endpoint {
                    Some(endpoint) => endpoint.clone(),
                    None => find_client_endpoint(session, common, address).await?,
                };
                update_channel(session, common, |config| {
                    find_consenter(config, address)?;
                    let mut desired = consenter_change(address, None);
                    remove_endpoint(config, &endpoint, &mut desired);
                    Ok(desired)
                })
                .await
            }
            Self::Rotate {
                address,
                certificates,
                ..
            } => {
                update_channel(session, common, |config| {
                    let current = find_consenter(config, address)?;
                    if certificates.client_tls_cert.is_none()
                        && current.client_tls_cert != current.server_tls_cert
                    {
                        bail!(
                            "{address} has different client and server certificates; pass \
                             its client certificate with --client-tls-cert, even if that \
                             certificate does not change"
                        );
                    }
                    let certificates = certificates.to_desired();
                    check_certificates_unused(config, address, &certificates)?;
                    Ok(consenter_change(address, Some(certificates)))
                })
                .await
            }
        }
    }
}

pub(super) async fn run(command: Command) -> Result<ExitCode> {
    let common = command.common();
    let channels = common.access.per_channel();
    if channels.len() > 1 && common.options.writes_file() {
        bail!("--output supports only one channel; run the command once per channel");
    }
    let mut failed = Vec::new();
    let mut exit_code = ExitCode::SUCCESS;
    for access in &channels {
        let common = CommonArgs {
            access: access.clone(),
            options: common.options.clone(),
        };
        match command.run_on_channel(&common).await {
            Ok(code) if code == ExitCode::SUCCESS => {}
            Ok(code) => exit_code = code,
            Err(error) if channels.len() == 1 => return Err(error),
            // A failure in one channel, such as a missing leader, must not prevent the change in
            // the others.
            Err(error) => {
                eprintln!("channel {}: {error:#}", access.channel);
                failed.push(&*access.channel);
            }
        }
    }
    if !failed.is_empty() {
        bail!(
            "succeeded in {} of {} channels; failed in {}",
            channels.len() - failed.len(),
            channels.len(),
            failed.join(",")
        );
    }
    if let Command::Rotate { address, .. } = &command
        && common.options.submits()
    {
        show!(
            "next: install the new certificate and key on {address} (General.TLS, \
             General.Cluster) and restart it. `quorate channel consenter` rejects further \
             rotations until that consenter is healthy"
        );
    }
    Ok(exit_code)
}

/// Returns a configuration change that adds or replaces the consenter at `address`, or removes it
/// if `to` is `None`.
fn consenter_change(address: &str, to: Option<DesiredConsenter>) -> DesiredConfig {
    let mut desired = DesiredConfig::default();
    desired.orderer.etcd_raft = DesiredRaft {
        consenters: BTreeMap::from([(address.to_owned(), to)]),
        ..DesiredRaft::default()
    };
    desired
}

fn consenter_addresses(config: &ChannelConfig) -> Vec<String> {
    let consenters = config.raft_metadata().consenters.iter();
    consenters.map(health::cluster_address).collect()
}

fn find_consenter<'a>(config: &'a ChannelConfig, address: &str) -> Result<&'a Consenter> {
    let mut consenters = config.raft_metadata().consenters.iter();
    let found = consenters.find(|member| health::cluster_address(member) == address);
    found.with_context(|| {
        format!(
            "{address} is not a consenter of channel {}; its consenters are {}",
            config.channel_id(),
            consenter_addresses(config).join(", ")
        )
    })
}

/// Fails if another consenter already uses one of the certificates. Consenters are identified by
/// their certificates, so these must be unique.
fn check_certificates_unused(
    config: &ChannelConfig,
    address: &str,
    desired: &DesiredConsenter,
) -> Result<()> {
    for file in [&desired.client_tls_cert, &desired.server_tls_cert] {
        let pem = super::read_file(Path::new(file))?;
        let consenters = config.raft_metadata().consenters.iter();
        for other in consenters.filter(|member| health::cluster_address(member) != address) {
            if other.client_tls_cert == pem || other.server_tls_cert == pem {
                bail!(
                    "{file} is already the certificate of consenter {}; each consenter needs \
                     its own",
                    health::cluster_address(other)
                );
            }
        }
    }
    Ok(())
}

/// Extends `desired` to remove `endpoint` from every endpoint list that contains it.
fn remove_endpoint(config: &ChannelConfig, endpoint: &str, desired: &mut DesiredConfig) {
    let removal = || Some(ListChange::removing(endpoint.to_owned()));
    for (name, org) in &config.orderer().organisations {
        if org.endpoints.iter().any(|listed| listed == endpoint) {
            let org = DesiredOrganization {
                orderer_endpoints: removal(),
                ..DesiredOrganization::default()
            };
            desired
                .orderer
                .organizations
                .insert(name.clone(), Some(org));
        }
    }
    if config
        .orderer_addresses()
        .iter()
        .any(|listed| listed == endpoint)
    {
        desired.orderer.addresses = removal();
    }
}

/// Returns the client endpoint of the consenter with the cluster address `address`.
async fn find_client_endpoint(
    session: &ChannelSession,
    common: &CommonArgs,
    address: &str,
) -> Result<String> {
    let config = CurrentConfig::fetch(session, &common.access).await?.config;
    let endpoints = health::client_endpoints(session, &config).await;
    let mut pairs = consenter_addresses(&config).into_iter().zip(endpoints);
    let found = pairs.find(|(candidate, _)| candidate == address);
    // An address that is not a consenter is rejected later, when the update is built.
    Ok(found.map_or_else(|| address.to_owned(), |(_, endpoint)| endpoint))
}

/// Builds the desired change from the current configuration, then submits, writes or shows the
/// update as the options specify.
async fn update_channel(
    session: &ChannelSession,
    common: &CommonArgs,
    build_desired: impl FnOnce(&ChannelConfig) -> Result<DesiredConfig>,
) -> Result<ExitCode> {
    let (current, proposal) = propose(session, common, build_desired).await?;
    match proposal {
        None => {
            show!("the channel already has this configuration");
            Ok(ExitCode::SUCCESS)
        }
        Some(proposal) => proposal.execute(session, &current, &common.options).await,
    }
}

/// Fetches the current configuration and builds the update that applies the desired change. The
/// update is `None` if nothing would change.
async fn propose(
    session: &ChannelSession,
    common: &CommonArgs,
    desired: impl FnOnce(&ChannelConfig) -> Result<DesiredConfig>,
) -> Result<(CurrentConfig, Option<Proposal>)> {
    let current = CurrentConfig::fetch(session, &common.access).await?;
    let desired = desired(&current.config)?;
    let config = desired.apply(&current.config, &DiskFiles(PathBuf::new()))?;
    let proposal = Proposal::new(session, &current, &config, &common.options)?;
    Ok((current, proposal))
}

struct AddConsenter {
    consenter: (String, DesiredConsenter),
    endpoint: Option<String>,
    org: Option<String>,
}

impl AddConsenter {
    async fn add_without_join(
        &self,
        session: &ChannelSession,
        common: &CommonArgs,
    ) -> Result<ExitCode> {
        self.check_reachable(session, common, false).await?;
        let result = update_channel(session, common, |config| {
            let mut desired = self.desired_config(config)?;
            self.add_endpoint(config, &mut desired)?;
            Ok(desired)
        })
        .await?;
        if common.options.submits() {
            show!(
                "next: join the new orderer with the new configuration block (`quorate \
                 channel fetch config`, then `quorate channel join`); until then it counts \
                 towards the quorum but cannot vote"
            );
        }
        Ok(result)
    }

    async fn join_and_add(
        &self,
        session: &ChannelSession,
        common: &CommonArgs,
        admin: &AdminClient,
    ) -> Result<ExitCode> {
        // Check the admin endpoint first: an orderer that cannot join must not count towards the
        // quorum.
        admin.list().await?;
        self.check_reachable(session, common, true).await?;
        let desired = |config: &ChannelConfig| self.desired_config(config);
        let new_consenter = NewConsenter {
            addition: self,
            session,
            common,
            admin,
        };
        let is_new = self.check_addition(session, common).await?;
        // A consenter counts towards the quorum as soon as it is added, so copy the blocks first if
        // possible.
        let is_following = is_new && new_consenter.join(false).await?;
        if is_following {
            new_consenter.wait_for_catch_up(false).await?;
        }
        update_channel(session, common, desired).await?;
        if is_new && common.options.writes_file() {
            show!(
                "once the update has taken effect, run the same command without --output; it \
                 waits until {} is an active consenter",
                new_consenter.address()
            );
            return Ok(ExitCode::SUCCESS);
        }
        if !is_following {
            new_consenter.join(true).await?;
        }
        new_consenter.wait_for_catch_up(true).await?;
        if self.endpoint.is_some() {
            update_channel(session, common, |config| {
                let mut desired = DesiredConfig::default();
                self.add_endpoint(config, &mut desired)?;
                Ok(desired)
            })
            .await?;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Validates the addition before any blocks are copied. Returns `false` if the orderer is
    /// already a consenter.
    async fn check_addition(&self, session: &ChannelSession, common: &CommonArgs) -> Result<bool> {
        let desired = |config: &ChannelConfig| {
            self.add_endpoint(config, &mut DesiredConfig::default())?;
            self.desired_config(config)
        };
        let (current, Some(proposal)) = propose(session, common, desired).await? else {
            return Ok(false);
        };
        proposal
            .validate(session, &current, &common.options)
            .await?;
        if !proposal.review.is_authorised() && !common.options.writes_file() {
            proposal.print_summary(&current);
            bail!(
                "signatures are missing, so nothing was changed; add --output FILE to let \
                 the new orderer join and copy the blocks, and to write the update for the \
                 signers listed above"
            );
        }
        Ok(true)
    }

    /// Checks that the new consenter is reachable at its cluster address and presents the given TLS
    /// certificate. Adding a consenter with a wrong address or certificate reduces the channel's
    /// fault tolerance.
    async fn check_reachable(
        &self,
        session: &ChannelSession,
        common: &CommonArgs,
        must_be_running: bool,
    ) -> Result<()> {
        // Fetching the configuration also makes the session trust the channel's TLS CAs.
        let current = CurrentConfig::fetch(session, &common.access).await?;
        // A channel with two consenters needs both for a quorum. If the second is unreachable,
        // ordering stops and the change cannot be undone.
        let must_be_reachable =
            must_be_running || current.config.raft_metadata().consenters.len() == 1;
        let (
            address,
            DesiredConsenter {
                server_tls_cert, ..
            },
        ) = &self.consenter;
        let certificate = super::read_file(Path::new(server_tls_cert))?;
        match session.server_key(address, health::PROBE_TIMEOUT).await {
            Ok(Some(key)) if !health::has_public_key(&certificate, &key) => {
                bail!(
                    "rejected: the TLS certificate of the orderer at {address} differs from \
                     {server_tls_cert}, so the other orderers would not connect to it; pass \
                     the certificate from its orderer.yaml (General.TLS.Certificate or \
                     General.Cluster.ServerCertificate)"
                )
            }
            Ok(_) if must_be_running => self.check_client_endpoint(session, common).await,
            Ok(_) => Ok(()),
            Err(reason) => {
                let reason = super::proposal::error_chain(&reason);
                if must_be_reachable && !common.options.force {
                    bail!(
                        "rejected: cannot reach the new orderer at its cluster address \
                         {address}: {reason}. If only the other orderers can reach that \
                         address, use --force"
                    );
                }
                eprintln!(
                    "warning: {reason}; the new consenter counts towards the quorum from now \
                     on, but cannot vote until it is reachable"
                );
                Ok(())
            }
        }
    }

    /// Checks that the endpoint to be published serves clients and is not a cluster-only listener.
    /// A rejection passes the check, because the orderer may not have the channel yet.
    async fn check_client_endpoint(
        &self,
        session: &ChannelSession,
        common: &CommonArgs,
    ) -> Result<()> {
        let Some(endpoint) = &self.endpoint else {
            return Ok(());
        };
        let request = access::BlockRequest::immediate(BlockSelector::Newest);
        match session
            .fetch_block(endpoint, request, health::PROBE_TIMEOUT)
            .await
        {
            Ok(_) | Err(DeliverError::Rejected { .. }) => Ok(()),
            Err(_) if common.options.force => Ok(()),
            Err(reason) => bail!(
                "rejected: the new orderer does not serve clients at {endpoint}: {}. If it \
                 has a separate cluster listener (General.Cluster.ListenPort), pass its \
                 client address with --endpoint. If only clients can reach that address, use \
                 --force",
                super::proposal::error_chain(&reason)
            ),
        }
    }

    fn desired_config(&self, config: &ChannelConfig) -> Result<DesiredConfig> {
        let (address, certificates) = &self.consenter;
        check_certificates_unused(config, address, certificates)?;
        if consenter_addresses(config).contains(address) {
            // Adding the same certificates again is a no-op. Different certificates require the
            // `rotate` command.
            let same = config.raft_metadata().consenters.iter().any(|member| {
                let read = |file: &String| std::fs::read(file).ok();
                health::cluster_address(member) == *address
                    && read(&certificates.client_tls_cert).as_ref() == Some(&member.client_tls_cert)
                    && read(&certificates.server_tls_cert).as_ref() == Some(&member.server_tls_cert)
            });
            if !same {
                bail!(
                    "{address} is already a consenter with different certificates; use \
                     `quorate channel consenter rotate` to change them"
                );
            }
        }
        Ok(consenter_change(address, Some(certificates.clone())))
    }

    /// Extends `desired` to add the client endpoint, either to the channel-wide address list or to
    /// an organisation's list, depending on which the channel uses.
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
        let names: Vec<&str> = organisations.keys().map(String::as_str).collect();
        let name = match (&self.org, &names[..]) {
            (Some(name), _) if organisations.contains_key(name) => name,
            (None, [only]) => *only,
            (Some(name), _) => bail!(
                "unknown orderer organisation {name}; the channel has {}",
                names.join(", ")
            ),
            (None, _) => bail!(
                "specify the consenter's organisation with --org: {}",
                names.join(", ")
            ),
        };
        let org = DesiredOrganization {
            orderer_endpoints: addition,
            ..DesiredOrganization::default()
        };
        desired
            .orderer
            .organizations
            .insert(name.to_owned(), Some(org));
        Ok(())
    }
}

/// A running orderer that is being added to the channel as a consenter.
struct NewConsenter<'a> {
    addition: &'a AddConsenter,
    session: &'a ChannelSession,
    common: &'a CommonArgs,
    admin: &'a AdminClient,
}

impl NewConsenter<'_> {
    fn address(&self) -> &str {
        &self.addition.consenter.0
    }

    async fn fetch_block(&self, which: BlockSelector) -> Result<StoredBlock> {
        let request = access::BlockRequest::immediate(which);
        let found = self
            .session
            .fetch_from_any(&self.common.access.orderer, request)
            .await;
        let (_, block) = found.map_err(|errors| {
            let errors: Vec<String> = errors.iter().map(super::proposal::error_chain).collect();
            anyhow::anyhow!(
                "cannot fetch a block from any orderer:\n{}",
                errors.join("\n")
            )
        })?;
        Ok(block)
    }

    /// Joins the orderer to the channel with the latest configuration block. Returns `false` if the
    /// network has a system channel, in which case the orderer receives the channel only after it
    /// has become a consenter.
    async fn join(&self, is_consenter: bool) -> Result<bool> {
        let address = self.address();
        let block = self.fetch_block(BlockSelector::Config).await?;
        let is_system = is_system_channel(&block.block());
        if is_system && !is_consenter {
            return Ok(false);
        }
        match self.admin.join(block.encoded()).await {
            Ok(_) => show!("{address} joined with block {}", block.number()),
            Err(AdminError::Rejected {
                status: 405,
                reason,
            }) if reason.ends_with(CHANNEL_EXISTS)
                || is_system && reason.ends_with(SYSTEM_CHANNEL_EXISTS) =>
            {
                show!("{address} has already joined the channel");
            }
            Err(AdminError::Rejected {
                status: 405,
                reason,
            }) if reason.ends_with(SYSTEM_CHANNEL_EXISTS) => {
                if is_consenter {
                    show!(
                        "{address} has a system channel and will join this channel \
                         automatically"
                    );
                }
                return Ok(false);
            }
            Err(error) if is_consenter => {
                return Err(error).with_context(|| {
                    format!(
                        "{address} is now a consenter but failed to join; run `quorate \
                         channel join`, or undo the change with `quorate channel consenter \
                         remove {address}`"
                    )
                });
            }
            Err(error) => {
                return Err(error).with_context(|| {
                    format!("{address} failed to join and was not added as a consenter")
                });
            }
        }
        if is_system {
            let info = self.admin.info(&self.session.channel).await?;
            // A consenter that was removed and is added again is a `config-tracker`, which detects
            // the change without a restart.
            if info.consensus_relation == "consenter" && info.status == "inactive" {
                bail!(
                    "{address} is now a consenter of the system channel, but must be \
                     restarted to serve it; restart it, then run the same command to \
                     continue"
                );
            }
        }
        Ok(true)
    }

    /// Waits until the orderer has all current blocks. If `is_consenter` is set, also waits until
    /// it is active and knows the leader.
    async fn wait_for_catch_up(&self, is_consenter: bool) -> Result<()> {
        let address = self.address();
        let target = self.fetch_block(BlockSelector::Newest).await?.number();
        let timeout = self.common.access.timeout();
        let deadline = Instant::now() + timeout;
        let mut height = None;
        loop {
            let info = self.admin.info(&self.session.channel).await?;
            let caught_up = info.height > target;
            if caught_up && !is_consenter {
                show!("{address} has {} blocks", info.height);
                return Ok(());
            }
            let is_active =
                caught_up && info.consensus_relation == "consenter" && info.status == "active";
            if is_active && self.knows_leader().await {
                show!(
                    "{address} is an active consenter with {} blocks",
                    info.height
                );
                return Ok(());
            }
            if height != Some(info.height) {
                show!(
                    "{address}: {}, {}, {}",
                    info.consensus_relation,
                    info.status,
                    format_progress(&info, target)
                );
                height = Some(info.height);
            }
            if Instant::now() > deadline && is_active {
                bail!(
                    "{address} has all blocks but knows no leader, because the other \
                     orderers cannot reach it at that address. Check their logs and fix the \
                     cause, or undo the change with `quorate channel consenter remove \
                     {address}`"
                );
            }
            if Instant::now() > deadline {
                let membership = if is_consenter {
                    "is a consenter"
                } else {
                    "is not a consenter yet"
                };
                bail!(
                    "{address} {membership} and is still catching up after {timeout:?} \
                     (--timeout): {} of {} blocks. Its client endpoint has not been published \
                     yet; run the same command to continue",
                    info.height,
                    target + 1
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the new consenter knows the leader, which shows that the other orderers can
    /// reach it. A leaderless orderer responds SERVICE_UNAVAILABLE. Returns `true` if its client
    /// endpoint is unreachable from here.
    async fn knows_leader(&self) -> bool {
        let endpoint = self.addition.endpoint.as_deref().unwrap_or(self.address());
        let request = access::BlockRequest::immediate(BlockSelector::Newest);
        let response = self
            .session
            .fetch_block(endpoint, request, health::PROBE_TIMEOUT)
            .await;
        !matches!(
            response,
            Err(DeliverError::Rejected {
                status: RejectionStatus::ServiceUnavailable,
                ..
            })
        )
    }
}

/// Formats the catch-up progress of a new consenter, with the estimated remaining time if the
/// orderer reports one.
fn format_progress(info: &ChannelInfoResponse, target: u64) -> String {
    let height = info.height;
    match info.replication {
        Some(progress) if progress.seconds_left.is_some() => {
            // The orderer updates its progress less often than it is polled, so use the current
            // height.
            Progress { height, ..progress }.to_string()
        }
        _ => format!("{height} of {} blocks", target + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_time_estimate_when_known() {
        let mut info = ChannelInfoResponse {
            name: "books".to_owned(),
            url: String::new(),
            consensus_relation: "follower".to_owned(),
            status: "onboarding".to_owned(),
            height: 120,
            replication: None,
        };
        assert_eq!(format_progress(&info, 999), "120 of 1000 blocks");
        let mut progress = Progress {
            height: 100,
            target: 1000,
            blocks_per_second: 0,
            seconds_left: None,
        };
        info.replication = Some(progress);
        assert_eq!(format_progress(&info, 999), "120 of 1000 blocks");
        progress.blocks_per_second = 10;
        progress.seconds_left = Some(90);
        info.replication = Some(progress);
        assert_eq!(
            format_progress(&info, 999),
            "120 of 1000 blocks, 10 blocks/s, about 1 min 30 s left"
        );
    }
}
