//! `quorate network key-successions`: the online steps of replacing a member's stolen identity key.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use quorate_ledger::network::{KeySuccessionRequest, KeySuccessions};
use quorate_network_services::{Registry, key_successions};

use super::{ServiceLocation, read_document};

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    location: ServiceLocation,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check that a request names the member's own key, before the root signs it
    Check {
        /// The file from `quorate node initial-registration --replace-identity`
        request: PathBuf,
    },
    /// Publish the key successions that the root has signed. This cannot be undone
    Import {
        /// The file from `quorate network root replace-key`
        file: PathBuf,
    },
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let command = async |registry: &Registry| {
        match &arguments.command {
            Command::Check { request } => {
                let request = read_request(request)?;
                key_successions::check(registry, &request).await?;
                show!("The request is for {}.", describe_keys(&request));
                show!("Ask the member for its hash, and run `quorate network root replace-key`.");
            }
            Command::Import { file } => {
                let all = KeySuccessions::decode(&read_document(file)?)
                    .with_context(|| format!("cannot read {}", file.display()))?;
                let new = key_successions::import(registry, &all).await?;
                show!("Published the key successions (all: {}, new: {new})", all.count());
            }
        }
        Ok(())
    };
    arguments.location.run(command).await
}

pub(super) fn read_request(file: &Path) -> Result<KeySuccessionRequest> {
    KeySuccessionRequest::decode(&read_document(file)?)
        .with_context(|| format!("cannot read {}", file.display()))
}

pub(super) fn describe_keys(request: &KeySuccessionRequest) -> String {
    let owning = request.party.owning_key.to_string_short();
    let signing = request.signing_key.to_string_short();
    format!("{} (owning key {owning}, new signing key {signing})", request.party)
}
