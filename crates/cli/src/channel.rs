//! `quorate channel`: administers the channels of an ordering service. It works with both Quorate
//! and Fabric orderers.

mod access;
mod consenter;
mod fetch;
mod genesis;
mod inspect;
mod participation;
mod reconfigure;
mod set;
mod update;

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use quorate_identity::mutual_tls::{ClientTls, Credentials, Roots};

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a channel's genesis block from a profile in configtx.yaml
    Genesis(genesis::Arguments),
    /// Show the contents of a block, envelope, configuration or configuration update
    Inspect(inspect::Arguments),
    /// Fetch one block of a channel from an orderer
    Fetch(fetch::Arguments),
    /// Add or remove an orderer in a channel's Raft cluster, or rotate its TLS certificate
    #[command(subcommand)]
    Consenter(Box<consenter::Command>),
    /// Change a channel's settings, such as its batch size, organisations or capabilities
    Set(Box<set::Arguments>),
    /// Apply the changes in a YAML file to a channel, or submit a signed configuration update
    Update(Box<update::Arguments>),
    /// Sign a configuration update file
    Sign(update::SignArguments),
    #[command(flatten)]
    Participation(participation::Command),
}

pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    match arguments.command {
        Command::Genesis(arguments) => genesis::run(&arguments),
        Command::Inspect(arguments) => inspect::run(&arguments),
        Command::Fetch(arguments) => fetch::run(&arguments).await,
        Command::Consenter(command) => consenter::run(*command).await,
        Command::Set(arguments) => set::run(&arguments).await,
        Command::Update(arguments) => update::run(&arguments).await,
        Command::Sign(arguments) => update::sign(&arguments),
        Command::Participation(command) => participation::run(command).await,
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    // The error below would print a private key that was given instead of its file name.
    if path.to_string_lossy().contains("-----BEGIN") {
        bail!("an option contains PEM data, but requires the name of a file");
    }
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// What [`write_atomically`] does if the target file already exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfExists {
    Fail,
    Replace,
}

/// Writes a file atomically and durably.
///
/// With [`IfExists::Fail`], an existing file causes an `AlreadyExists` error. With
/// [`IfExists::Replace`], a special file such as a pipe is written to directly.
fn write_atomically(path: &Path, bytes: &[u8], if_exists: IfExists) -> std::io::Result<()> {
    // Resolve symbolic links so that a link such as `/dev/stdout` is not replaced by a regular
    // file.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if if_exists == IfExists::Replace
        && fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
    {
        return fs::write(path, bytes);
    }
    // Blocks are not secret, so use the usual mode and let the umask restrict it.
    match if_exists {
        IfExists::Fail => quorate_atomic_file::create_new(path, bytes, 0o666),
        IfExists::Replace => quorate_atomic_file::replace(path, bytes, 0o666),
    }
}

/// Loads the TLS settings for connecting to an orderer. Returns `None` if there are no `roots`.
///
/// `roots` is the file of trusted CA certificates, and `client_files` are the client's certificate
/// and key. `grace` is how long an expired server certificate is still accepted.
pub(crate) fn load_client_tls(
    roots: Option<&Path>,
    client_files: Option<(&Path, &Path)>,
    grace: Duration,
) -> Result<Option<ClientTls>> {
    let Some(roots) = roots else {
        return Ok(None);
    };
    let trusted = read_file(roots)?;
    let credentials = match client_files {
        Some((certificate, key)) => {
            let files = || format!("{} and {}", certificate.display(), key.display());
            let parsed = Credentials::from_pem(&read_file(certificate)?, &read_file(key)?);
            Some(parsed.with_context(files)?)
        }
        None => None,
    };
    Ok(Some(ClientTls {
        credentials,
        roots: Roots::from_pem([trusted.as_slice()])
            .with_context(|| roots.display().to_string())?,
        clock: Arc::new(crate::now),
        grace,
        alpn: Vec::new(),
    }))
}
