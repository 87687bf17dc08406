//! `quorate channel genesis`: creates a channel's genesis block from a profile in `configtx.yaml`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use quorate_blockstore::StoredBlock;
use quorate_fabric::config::{ChannelConfig, raft_config};
use quorate_fabric::envelope::ChannelId;
use quorate_orderer_admin::deliver_client::NONCE_BYTES;
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_orderer_admin::warnings::warnings;
use quorate_runtime::Entropy;

use super::{IfExists, write_atomically};

const CONFIGTX_FILE: &str = "configtx.yaml";

#[derive(Args)]
pub(super) struct Arguments {
    /// Name of the profile in configtx.yaml
    #[arg(long)]
    profile: String,
    /// Channel name
    #[arg(
        short = 'c',
        long = "channelID",
        visible_alias = "channel-id",
        value_name = "NAME"
    )]
    channel: String,
    /// Output file for the genesis block
    #[arg(long, visible_alias = "outputBlock", value_name = "FILE")]
    output_block: PathBuf,
    /// Directory that contains configtx.yaml. Relative paths in that file are resolved against it
    #[arg(
        long,
        visible_alias = "configPath",
        env = "FABRIC_CFG_PATH",
        value_name = "DIR",
        default_value = "."
    )]
    config_path: PathBuf,
    /// Overwrite an existing output file
    #[arg(long)]
    force: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let channel = ChannelId::new(&arguments.channel).context(
        "a channel name must start with a lower-case letter and contain only lower-case \
         letters, digits, dots and dashes",
    )?;
    let now = crate::now();
    let (profile, dir) = load_profile(arguments)?;
    let name = &arguments.profile;
    let nonce: [u8; NONCE_BYTES] = Entropy::system().bytes();
    let block = profile
        .genesis_block(&channel, &DiskFiles(dir), now.0, &nonce)
        .with_context(|| format!("cannot create a genesis block from profile {name}"))?;

    // Run the orderer's validation now, so that an invalid block is detected before an orderer
    // tries to join with it.
    let invalid_block = || format!("orderers would reject the genesis block of profile {name}");
    let config = ChannelConfig::from_block(&block).with_context(invalid_block)?;
    raft_config::check(&config, now).with_context(invalid_block)?;
    let block = StoredBlock::new(&block).with_context(invalid_block)?;
    for warning in warnings(&config, now) {
        eprintln!("warning: {warning}");
    }

    let path = &arguments.output_block;
    let if_exists = if arguments.force {
        IfExists::Replace
    } else {
        IfExists::Fail
    };
    match write_atomically(path, block.encoded(), if_exists) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => bail!(
            "{} already exists, and orderers that join with different genesis blocks cannot \
             form one channel; if no orderer has joined with the existing block, overwrite it \
             with --force",
            path.display()
        ),
        result => result.with_context(|| format!("cannot write {}", path.display()))?,
    }
    show!(
        "genesis block of channel {channel} written to {}",
        path.display()
    );
    for consenter in &config.raft_metadata().consenters {
        show!("  consenter {}:{}", consenter.host, consenter.port);
    }
    Ok(ExitCode::SUCCESS)
}

/// Loads the profile. Also returns the directory against which the profile's relative paths are
/// resolved.
fn load_profile(arguments: &Arguments) -> Result<(Profile, PathBuf)> {
    let config_path = &arguments.config_path;
    let file = if config_path.is_file() {
        config_path.clone()
    } else {
        config_path.join(CONFIGTX_FILE)
    };
    let text = fs::read_to_string(&file).with_context(|| {
        format!(
            "cannot read {} (set its directory with --config-path or FABRIC_CFG_PATH)",
            file.display()
        )
    })?;
    let profile = Profile::from_yaml(&text, &arguments.profile)
        .with_context(|| file.display().to_string())?;
    let dir = file.parent().unwrap_or(Path::new("."));
    Ok((profile, dir.to_owned()))
}
