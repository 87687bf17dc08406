//! `quorate channel genesis`: creates a channel's genesis block from a profile in `configtx.yaml`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs};

use anyhow::{Context, Result, bail};
use clap::Args;
use quorate_blockstore::StoredBlock;
use quorate_fabric::config::{ChannelConfig, raft_config};
use quorate_fabric::envelope::ChannelId;
use quorate_fabric::yaml;
use quorate_orderer_admin::deliver_client::NONCE_BYTES;
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_orderer_admin::warnings::warnings;
use quorate_runtime::Entropy;

use super::{IfExists, write_atomically};

const CONFIGTX_FILES: [&str; 2] = ["configtx.yaml", "configtx.yml"];
/// The directories that `configtxgen` searches after `FABRIC_CFG_PATH`.
const DEFAULT_DIRS: [&str; 2] = [".", "/etc/hyperledger/fabric"];

#[derive(Args)]
pub(super) struct Arguments {
    /// Name of the profile in configtx.yaml
    #[arg(long)]
    profile: String,
    /// Channel name
    #[arg(short = 'c', long = "channelID", visible_alias = "channel-id", value_name = "NAME")]
    channel: String,
    /// Output file for the genesis block
    #[arg(long, visible_alias = "outputBlock", value_name = "FILE")]
    output_block: PathBuf,
    /// Directory that contains configtx.yaml. Relative paths in that file are resolved against it
    /// [default: the first of $FABRIC_CFG_PATH, . and /etc/hyperledger/fabric that contains it]
    #[arg(long, visible_alias = "configPath", value_name = "DIR")]
    config_path: Option<PathBuf>,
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
    let files = DiskFiles(dir);
    for warning in profile.warnings(&files) {
        eprintln!("warning: {warning}");
    }
    let name = &arguments.profile;
    let nonce: [u8; NONCE_BYTES] = Entropy::system().bytes();
    let block = profile
        .genesis_block(&channel, &files, now.0, &nonce)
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
    let if_exists = if arguments.force { IfExists::Replace } else { IfExists::Fail };
    match write_atomically(path, block.encoded(), if_exists) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => bail!(
            "{} already exists, and orderers that join with different genesis blocks cannot \
             form one channel; if no orderer has joined with the existing block, overwrite it \
             with --force",
            path.display()
        ),
        result => result.with_context(|| format!("cannot write {}", path.display()))?,
    }
    show!("genesis block of channel {channel} written to {}", path.display());
    for consenter in &config.raft_metadata().consenters {
        show!("  consenter {}", quorate_runtime::net::join(&consenter.host, consenter.port));
    }
    Ok(ExitCode::SUCCESS)
}

/// Loads the profile. Also returns the directory against which the profile's relative paths are
/// resolved.
fn load_profile(arguments: &Arguments) -> Result<(Profile, PathBuf)> {
    let paths: Vec<PathBuf> = match &arguments.config_path {
        Some(path) => vec![path.clone()],
        None => env::var_os("FABRIC_CFG_PATH")
            .into_iter()
            .map(PathBuf::from)
            .chain(DEFAULT_DIRS.map(PathBuf::from))
            .collect(),
    };
    // A path may also name the file itself.
    let file = paths
        .iter()
        .flat_map(|path| {
            CONFIGTX_FILES.map(|name| path.join(name)).into_iter().chain([path.clone()])
        })
        .find(|file| file.is_file())
        .unwrap_or_else(|| paths[0].join(CONFIGTX_FILES[0]));
    let bytes = fs::read(&file).with_context(|| {
        format!(
            "cannot read {} (set its directory with --config-path or FABRIC_CFG_PATH)",
            file.display()
        )
    })?;
    let text = yaml::text(&bytes);
    let variable = |name: &str| env::var(name).ok();
    let profile = Profile::from_yaml_and_environment(&text, &arguments.profile, &variable)
        .with_context(|| file.display().to_string())?;
    let dir = file.parent().unwrap_or(Path::new("."));
    Ok((profile, dir.to_owned()))
}
