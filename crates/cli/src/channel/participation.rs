//! `quorate channel join | list | remove`: manages an orderer's channels through the channel
//! participation API on its admin endpoint.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use quorate_orderer_admin::admin_client::{AdminClient, ChannelInfoResponse, ChannelListResponse};
use serde::Serialize;

use super::{load_client_tls, read_file};

#[derive(Subcommand)]
pub(super) enum Command {
    /// Join an orderer to the channel of a configuration block
    ///
    /// This does not make it a consenter. To add an orderer to a running channel, use `quorate channel
    /// consenter add --join`.
    Join {
        #[command(flatten)]
        orderer: AdminArgs,
        /// The channel's genesis block or its latest configuration block
        #[arg(short = 'b', long)]
        config_block: PathBuf,
    },
    /// List the channels of an orderer, or show its role, status and height in one of them
    List {
        #[command(flatten)]
        orderer: AdminArgs,
        /// Show the details of this channel
        #[arg(short = 'c', long = "channelID", visible_alias = "channel-id")]
        channel: Option<String>,
    },
    /// Remove an orderer from a channel and delete its copy of the channel's data
    Remove {
        #[command(flatten)]
        orderer: AdminArgs,
        /// Channel name
        #[arg(short = 'c', long = "channelID", visible_alias = "channel-id")]
        channel: String,
    },
}

/// Options for connecting and authenticating to an orderer's admin endpoint. They match those of
/// Fabric's `osnadmin`.
#[derive(Args)]
pub(super) struct AdminArgs {
    /// Admin endpoint of the orderer, as host:port
    #[arg(short = 'o', long)]
    orderer_address: String,
    /// CA certificates (PEM) for verifying the orderer's TLS certificate
    #[arg(long, requires = "client_cert")]
    ca_file: Option<PathBuf>,
    /// Client TLS certificate (PEM)
    #[arg(long, requires = "client_key")]
    client_cert: Option<PathBuf>,
    /// Private key (PEM) of the client TLS certificate
    #[arg(long, requires = "ca_file")]
    client_key: Option<PathBuf>,
    /// Verify the orderer's TLS certificate as of this many seconds ago, to accept an expired
    /// certificate
    #[arg(long, default_value_t = 0)]
    #[arg(value_parser = crate::seconds(0))]
    tls_handshake_time_shift: u64,
    /// Timeout in seconds for the orderer's response
    #[arg(long, default_value_t = 30)]
    #[arg(value_parser = crate::seconds(0))]
    timeout: u64,
    /// Print the orderer's response as JSON
    #[arg(long)]
    json: bool,
}

impl AdminArgs {
    fn client(&self) -> Result<AdminClient> {
        let client_files = self.client_cert.as_deref().zip(self.client_key.as_deref());
        let shift = Duration::from_secs(self.tls_handshake_time_shift);
        let tls = load_client_tls(self.ca_file.as_deref(), client_files, shift)?;
        let timeout = Duration::from_secs(self.timeout);
        Ok(AdminClient::new(&self.orderer_address, tls, timeout)?)
    }

    fn print_response(&self, response: &impl Serialize, text: &str) -> Result<ExitCode> {
        if self.json {
            crate::print_json(response)?;
        } else {
            show!("{text}");
        }
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Join { orderer, config_block } => {
            let block = read_file(&config_block)?;
            if block.is_empty() {
                bail!("{} is empty", config_block.display());
            }
            let joined = orderer.client()?.join(&block).await?;
            orderer.print_response(&joined, &format!("joined {}", format_channel(&joined)))
        }
        Command::List { orderer, channel: None } => {
            let channels = orderer.client()?.list().await?;
            orderer.print_response(&channels, &format_channel_list(&channels))
        }
        Command::List { orderer, channel: Some(channel) } => {
            let info = orderer.client()?.info(&channel).await?;
            orderer.print_response(&info, &format_channel(&info))
        }
        Command::Remove { orderer, channel } => {
            orderer.client()?.remove(&channel).await?;
            let response = serde_json::json!({ "removed": channel });
            orderer.print_response(&response, &format!("left channel {channel}"))
        }
    }
}

fn format_channel(channel: &ChannelInfoResponse) -> String {
    let summary = format!(
        "channel {}: {}, {}, height {}",
        channel.name, channel.consensus_relation, channel.status, channel.height
    );
    match &channel.replication {
        Some(progress) => format!("{summary}; replicating: {progress}"),
        None => summary,
    }
}

fn format_channel_list(channels: &ChannelListResponse) -> String {
    let system = channels.system_channel.iter();
    let system = system.map(|channel| format!("{} (system channel)", channel.name));
    let others = channels.channels.iter().flatten();
    let others = others.map(|channel| channel.name.clone());
    let names: Vec<_> = system.chain(others).collect();
    if names.is_empty() { "this orderer has no channels".to_owned() } else { names.join("\n") }
}
