//! `quorate network`: the network operator's commands.

mod bootstrap;
mod key_successions;
mod members;
mod parameters;
mod requests;
mod root;
mod serve;
mod signers;

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use comfy_table::{Table, presets};
use quorate_flow::App;
use quorate_ledger::limits::MAX_NETWORK_FILE_BYTES;
use quorate_ledger::network::KeySuccessions;
use quorate_network_services::Registry;
use quorate_network_services::config::Configuration;
use quorate_node_network::notary_history::Export;
use quorate_runtime::Clock;
use quorate_storage::network::NetworkStore;
use serde_json::Value;

use crate::node::configuration::load_options;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a network without a doorman from a directory of `*_node.conf` files. Run it again to
    /// add nodes
    Bootstrap(bootstrap::Arguments),
    /// Run a local network with your applications and the web console
    Dev(crate::companion::Arguments),
    /// Create and use the root CA, on an offline machine
    #[command(subcommand)]
    Root(root::Command),
    /// Manage the keys and certificates of the doorman and the network map
    Signers(signers::Arguments),
    /// Create or upgrade the database tables of the doorman and the network map
    Migrate(ServiceLocation),
    /// Run the doorman and the network map service
    Serve(serve::Arguments),
    /// Admit new members: list, approve and reject certificate requests
    Requests(requests::Arguments),
    /// Show, set and update the network parameters, such as the list of notaries
    Parameters(parameters::Arguments),
    /// List the members that have certificates, and whether the map lists them
    Members(members::ListArguments),
    /// Remove a member from the network: permanently revoke all its certificates
    Revoke(members::RevokeArguments),
    /// Publish a CRL or the key successions that the offline root CA has signed
    ///
    /// The CRL may also be that of another CA above the doorman. The publication of a key succession
    /// cannot be undone.
    Publish {
        #[command(flatten)]
        location: ServiceLocation,
        /// A CRL in PEM or DER, such as that from `quorate network root revoke`, or the file from
        /// `quorate network root replace-key`
        file: PathBuf,
    },
    /// Check a member's request to replace its stolen identity key, before the root signs it
    CheckSuccession {
        #[command(flatten)]
        location: ServiceLocation,
        /// The file from `quorate keys replace --identity`
        request: PathBuf,
    },
    /// Serve the map again after the network services' database was restored or has lost commits
    ///
    /// First repeat the lost revocations and parameter changes.
    Resume(ServiceLocation),
}

/// Options that locate the configuration of the network services.
#[derive(Args)]
struct ServiceLocation {
    /// Base directory of the network services
    #[arg(short, long, default_value = ".", global = true)]
    base_directory: PathBuf,
    /// Configuration file [default: network.conf in the base directory]
    #[arg(short = 'f', long, global = true)]
    config_file: Option<PathBuf>,
}

impl ServiceLocation {
    fn load(&self) -> Result<Configuration> {
        let base = crate::canonical_base_directory(&self.base_directory)?;
        Ok(Configuration::load(&base, self.config_file.as_deref(), &load_options())?)
    }

    async fn open(&self) -> Result<Registry> {
        Ok(Registry::open(&self.load()?, Clock::system()).await?)
    }

    /// Runs a command with the database and the signing keys, and then closes the database.
    async fn run(&self, command: impl AsyncFnOnce(&Registry) -> Result<()>) -> Result<ExitCode> {
        let registry = self.open().await?;
        let outcome = command(&registry).await;
        registry.close().await;
        outcome.map(|()| ExitCode::SUCCESS)
    }
}

pub(crate) async fn run(arguments: Arguments, apps: Vec<Arc<dyn App>>) -> Result<ExitCode> {
    match arguments.command {
        Command::Bootstrap(arguments) => bootstrap::run(arguments, apps).await,
        Command::Dev(_) => Err(crate::companion::exec()),
        Command::Root(command) => root::run(command),
        Command::Signers(arguments) => signers::run(arguments),
        Command::Migrate(location) => migrate(&location).await,
        Command::Serve(arguments) => serve::run(arguments).await,
        Command::Requests(arguments) => requests::run(arguments).await,
        Command::Parameters(arguments) => parameters::run(arguments).await,
        Command::Members(arguments) => members::list(arguments).await,
        Command::Revoke(arguments) => members::revoke(arguments).await,
        Command::Publish { location, file } => {
            location.run(async |registry| publish(registry, &file).await).await
        }
        Command::CheckSuccession { location, request } => {
            location.run(async |registry| key_successions::check(registry, &request).await).await
        }
        Command::Resume(location) => location.run(resume).await,
    }
}

async fn publish(registry: &Registry, file: &Path) -> Result<()> {
    const DER_SEQUENCE: u8 = 0x30;
    let bytes = read_document(file)?;
    // Key successions come first, because a legal name in them can look like a PEM header.
    let error = match KeySuccessions::decode(&bytes) {
        Ok(all) => {
            let new = quorate_network_services::key_successions::import(registry, &all).await?;
            show!("Published the key successions (all: {}, new: {new})", all.count());
            return Ok(());
        }
        Err(error) => anyhow::Error::new(error),
    };
    if bytes.first() != Some(&DER_SEQUENCE)
        && !String::from_utf8_lossy(&bytes).contains("-----BEGIN")
    {
        let file = file.display();
        return Err(error.context(format!("{file} is neither a CRL nor valid key successions")));
    }
    match registry.import_crl(&bytes).await? {
        true => show!("Published the CRL."),
        false => show!("This CRL, or a newer one, is already published."),
    }
    Ok(())
}

async fn resume(registry: &Registry) -> Result<()> {
    registry.resume().await?;
    show!("The network services continue with the current content of the database.");
    Ok(())
}

async fn migrate(location: &ServiceLocation) -> Result<ExitCode> {
    let database = location.load()?.database;
    let store = NetworkStore::connect(database.store_options()).await?;
    store.migrate().await?;
    store.close().await;
    show!("The schema of {} is current.", database.url);
    Ok(ExitCode::SUCCESS)
}

/// Reads a CSR, CRL or node info, which may come from another organisation.
fn read_document(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let limit = MAX_NETWORK_FILE_BYTES;
    let file = std::fs::File::open(path);
    let read = file.and_then(|file| file.take(limit as u64 + 1).read_to_end(&mut bytes));
    read.with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(bytes.len() <= limit, "{} exceeds {limit} bytes", path.display());
    Ok(bytes)
}

/// Prints the text fields `columns` of each row.
fn print_table(columns: &[&str], rows: &[Value]) -> Result<()> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(columns.iter().map(|name| name.to_uppercase()));
    for row in rows {
        table.add_row(columns.iter().map(|name| row[name].as_str().unwrap_or("-")));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    Ok(crate::print(&(table.trim_fmt() + "\n"))?)
}

/// Opens the final histories of notaries, and prints their digests for the operator to compare.
fn open_histories(directories: &[PathBuf]) -> Result<Vec<Export>> {
    let mut exports = Vec::new();
    for directory in directories {
        let export = Export::open(directory)?;
        show!("{export}");
        exports.push(export);
    }
    Ok(exports)
}
