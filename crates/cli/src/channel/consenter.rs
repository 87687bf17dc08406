//! `quorate channel consenter add | remove | rotate`: changes a channel's consenter set, one
//! consenter at a time. If several channels are given, the same change is applied to each.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use quorate_orderer_admin::admin_client::AdminClient;
use quorate_orderer_admin::reconfigure::{
    ConsenterCertificates, JoinOutcome, NewConsenter, Outcome, Reconfiguration,
};

use super::access::ChannelAccess;
use super::load_client_tls;
use super::reconfigure::UpdateOptions;

const JOIN_NEXT: &str = "next: join the new orderer with the new configuration block (`quorate \
    channel fetch config`, then `quorate channel join`); until then it counts towards the quorum \
    but cannot vote";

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

#[derive(Args)]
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
        let certificate = &self.admin_client_cert;
        let key = &self.admin_client_key;
        let client_files = certificate.as_deref().zip(key.as_deref());
        let roots = self.admin_ca_file.as_deref();
        let tls = load_client_tls(roots, client_files, access.time_shift())?;
        Ok(Some(AdminClient::new(address, tls, access.timeout())?))
    }
}

impl CertificateArgs {
    fn file_names(&self) -> ConsenterCertificates {
        let text = |path: &Path| path.display().to_string();
        ConsenterCertificates {
            server: text(&self.tls_cert),
            client: self.client_tls_cert.as_deref().map(text),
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

    async fn run_on_channel(&self, access: &ChannelAccess) -> Result<()> {
        let options = &self.common().options;
        let mut next_step = None;
        let change = async |channel: &Reconfiguration<'_>| -> Result<Outcome> {
            Ok(match self {
                Self::Add { address, certificates, endpoint, org, no_endpoint, join, .. } => {
                    let endpoint = endpoint.as_ref().unwrap_or(address);
                    let new = NewConsenter {
                        address: address.clone(),
                        certificates: certificates.file_names(),
                        endpoint: (!no_endpoint).then(|| endpoint.clone()),
                        org: org.clone(),
                    };
                    let Some(admin) = join.admin_client(access)? else {
                        next_step = options.submits().then(|| JOIN_NEXT.to_owned());
                        return Ok(channel.add_consenter(&new).await?);
                    };
                    match channel.join_and_add_consenter(&new, &admin).await? {
                        JoinOutcome::Active(outcome) => outcome,
                        JoinOutcome::Pending(outcome) => {
                            next_step = Some(format!(
                                "once the update has taken effect, run the same command without \
                                 --output; it waits until {address} is an active consenter"
                            ));
                            outcome
                        }
                    }
                }
                Self::Remove { address, endpoint, .. } => {
                    channel.remove_consenter(address, endpoint.as_deref()).await?
                }
                Self::Rotate { address, certificates, .. } => {
                    channel.rotate_consenter(address, &certificates.file_names()).await?
                }
            })
        };
        options.run(access, PathBuf::new(), change).await?;
        if let Some(next_step) = next_step {
            show!("{next_step}");
        }
        Ok(())
    }
}

pub(super) async fn run(command: Command) -> Result<ExitCode> {
    let common = command.common();
    let channels = common.access.per_channel();
    if channels.len() > 1 && common.options.writes_file() {
        bail!("--output supports only one channel; run the command once per channel");
    }
    let mut failed = Vec::new();
    for access in &channels {
        match command.run_on_channel(access).await {
            Ok(()) => {}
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
            "the consenter change succeeded in {} of {} channels; failed in {}",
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
    Ok(ExitCode::SUCCESS)
}
