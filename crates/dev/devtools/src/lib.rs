//! `quorate-dev`, the companion program that implements `quorate demo`, `quorate bench` and
//! `quorate network dev`. Start with [`run`].
//!
//! The commands start nodes and orderers as child processes of the server program that `--server`
//! names. `local_network`, `local_orderers` and `local_notary_cluster` launch those processes, for
//! the system tests too. The server does not depend on this crate.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod bench;
mod demo;
mod dev_network;
mod holdings;
pub mod http;
pub mod local_network;
pub mod local_notary_cluster;
pub mod local_orderers;
mod network_dir;
pub mod process;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::{CommandFactory as _, Parser, Subcommand};
use quorate_runtime::tasks::error_chain;

/// Demos, benchmarks and development networks for Quorate. `quorate` runs this program for these
/// commands.
#[derive(Parser)]
// Usage messages show the commands as users type them.
#[command(name = "quorate-dev", bin_name = "quorate", version)]
struct Arguments {
    /// Program that runs the nodes and orderers. `quorate` passes its own path
    #[arg(long, value_name = "FILE", default_value = process::DEFAULT_SERVER)]
    server: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a demo in which a node's instances are killed and frozen during payments
    Demo(demo::Arguments),
    /// Run benchmarks on the local machine
    Bench(bench::Arguments),
    /// Run a network for developing applications
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Write this program's man pages, for the release packages
    #[command(hide = true)]
    ManPages { directory: PathBuf },
}

#[derive(Subcommand)]
enum NetworkCommand {
    /// Run a local network with your applications and the web console
    Dev(dev_network::Arguments),
}

/// Runs the command in `arguments`, which start with the program's name, and returns the exit code
/// for `main`. A demo or benchmark fails if one of its checks fails.
///
/// Call this once, and not from an async runtime. After `--help` or a usage error, the process exits
/// without returning.
pub fn run(arguments: Vec<OsString>) -> ExitCode {
    execute(Arguments::parse_from(arguments)).unwrap_or_else(|error| {
        eprintln!("quorate: {}", error_chain(error.as_ref()));
        ExitCode::FAILURE
    })
}

fn execute(arguments: Arguments) -> Result<ExitCode> {
    process::set_server(&arguments.server)?;
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    ensure!(provider.install_default().is_ok(), "a cryptographic provider is already installed");
    let runtime = tokio::runtime::Runtime::new().context("cannot start")?;
    match arguments.command {
        Command::Demo(arguments) => runtime.block_on(Box::pin(demo::run(arguments))),
        Command::Bench(arguments) => runtime.block_on(Box::pin(bench::run(arguments))),
        Command::Network(NetworkCommand::Dev(arguments)) => {
            runtime.block_on(dev_network::run(arguments))
        }
        Command::ManPages { directory } => write_man_pages(&directory).map(|()| ExitCode::SUCCESS),
    }
}

fn write_man_pages(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Arguments::command(), directory))
        .with_context(|| format!("cannot write the man pages to {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two Debian packages cannot install the same file.
    #[test]
    fn man_pages_have_other_names_than_those_of_the_server() {
        let directory = tempfile::tempdir().unwrap();
        write_man_pages(directory.path()).unwrap();
        assert!(directory.path().join("quorate-dev-bench-node.1").is_file());
        for page in std::fs::read_dir(directory.path()).unwrap() {
            let name = page.unwrap().file_name();
            assert!(name.to_string_lossy().starts_with("quorate-dev"), "{name:?}");
        }
    }

    #[test]
    fn help_shows_the_command_that_users_type() {
        let arguments = ["quorate-dev", "--server", "/opt/quorate", "network", "dev", "--help"];
        let help = Arguments::try_parse_from(arguments).err().unwrap().to_string();
        assert!(help.contains("Usage: quorate network dev [OPTIONS]"), "{help}");
    }
}
