//! `quorate app`: the life cycle of an application package, from a new project to a node.

mod build;
mod inspect;
mod install;
mod installed;
mod project;
mod sign;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use quorate_flow::App;
use quorate_wasm::Package;

/// The Unix permissions of a package file. A node may run as another user.
const PACKAGE_MODE: u32 = 0o644;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a Rust project with a contract, flows and tests
    New(project::Arguments),
    /// Replace a project's SDK with that of this release
    Update(project::UpdateArguments),
    /// Compile a project to a package, signed with the project's development key
    Build(build::Arguments),
    /// Verify a package, and show its hashes, signers, contracts and flows
    Inspect(inspect::Arguments),
    /// Sign a package with a production key
    Sign(sign::Arguments),
    /// Copy a package to nodes, and wait until the running nodes have loaded it
    Install(install::Arguments),
    /// List the applications of a running node, and the packages that it has rejected
    List(installed::ListArgs),
    /// Permanently stop a running node from using a package for new flows and transactions
    Retire(installed::RetireArgs),
}

pub(crate) async fn run(arguments: Arguments, apps: Vec<Arc<dyn App>>) -> Result<ExitCode> {
    match arguments.command {
        Command::New(arguments) => project::run(&arguments),
        Command::Update(arguments) => project::update(&arguments),
        Command::Build(arguments) => build::run(arguments, &apps),
        Command::Inspect(arguments) => inspect::run(&arguments),
        Command::Sign(arguments) => sign::run(&arguments),
        Command::Install(arguments) => install::run(&arguments).await,
        Command::List(arguments) => installed::list(arguments).await,
        Command::Retire(arguments) => installed::retire(arguments).await,
    }
}

fn read_package(path: &Path) -> Result<Package> {
    Package::read(path).with_context(|| format!("cannot use {}", path.display()))
}

fn write_package(package: &Package, path: &Path) -> Result<()> {
    quorate_atomic_file::replace(path, &package.encode(), PACKAGE_MODE)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the paths of a directory's entries, sorted.
fn list_directory(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .with_context(|| format!("cannot read the directory {}", dir.display()))?;
    paths.sort();
    Ok(paths)
}
