//! The `quorate` command line: arguments, output and exit codes. The servers are in other crates.
//!
//! [`run`] is the whole program. Call it from your own `main` to build a binary that contains your
//! applications.
//!
//! There is one module per group of subcommands: `node`, `firewall`, `watchdog`, `shell`, `network`,
//! `keys`, `app`, `orderer` and `channel`. `service` has what the long-running commands share.
//! `companion` passes `demo`, `bench` and `network dev` to the `quorate-dev` program. `headings` groups
//! the commands in `--help`, and `spellings` translates Corda's and Fabric's commands.
//!
//! `build.rs` embeds the files that `quorate app new` writes: `template/`, `examples/starter`,
//! `Cargo.lock`, and the source of the crates that applications import.

#![allow(clippy::print_stderr)]

/// Prints a line and ignores write errors, so that a closed standard output does not cause a panic.
macro_rules! show {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

mod app;
mod channel;
mod companion;
mod exit;
mod firewall;
mod headings;
mod help_files;
mod keys;
mod network;
mod node;
mod orderer;
mod password_file;
mod progress;
mod roots;
mod service;
mod shell;
mod spellings;
#[cfg(test)]
mod tests;
mod watchdog;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use quorate_flow::App;
use quorate_identity::UnixTime;
use quorate_runtime::Clock;

use exit::{Exit, UsageError};
use node::{database, explain, notary};
use spellings::Translation;

/// The release version of the binary.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The git commit that the binary was built from, or `unknown`. Set by `build.rs`.
pub const REVISION: &str = env!("BUILD_REVISION");

/// The text that `--version` prints after the binary's name.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_REVISION"), ")");

const EXIT_CODES: &str = "Exit codes:
  0   success, or healthy
  1   failed, or found a fault
  2   invalid usage
  3   incomplete, pending, or could not be checked
  69  the watchdog has exceeded its restart limit
  75  another instance is active, and this one is configured not to wait
  78  invalid configuration
Only `quorate node health` differs: it uses the exit codes of a Nagios plugin.";

/// A fault-tolerant permissioned ledger shared between organisations.
#[derive(Parser)]
#[command(name = "quorate", version = VERSION, propagate_version = true, after_help = EXIT_CODES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a ledger node, and register, monitor, fail over, back up or recover it
    Node(node::Arguments),
    /// Create, build, sign, install and retire applications
    App(app::Arguments),
    /// Set up, recover or retire a notary, and operate a notary cluster
    Notary(notary::Arguments),
    /// Run a firewall between a node and its peers: a float, a bridge, or both
    Firewall(firewall::Arguments),
    /// Run an ordering node from a Fabric orderer configuration, and check, back up or prune its
    /// ledgers
    Orderer(orderer::Arguments),
    /// Supervise a node: check its health and restart it when it fails
    Watchdog(watchdog::Arguments),
    /// Migrate a node's database schema, run SQL queries, and read the RPC audit log
    Database(database::Arguments),
    /// Create and operate a network: its CAs, members, doorman, network map and parameters
    Network(network::Arguments),
    /// Renew certificates, replace stolen keys, change trusted roots, generate keys, and edit key
    /// stores and passwords
    Keys(keys::Arguments),
    /// Create, join, inspect and reconfigure the channels of an ordering service
    Channel(channel::Arguments),
    /// Connect to a running node to start, inspect, retry or kill flows, and to query the vault
    ///
    /// In the shell, `help` lists the commands. For example, `flow hospital` shows the flows that need
    /// an operator, and `flow retry ID` retries one.
    Shell(shell::ShellArgs),
    /// Explain a node's error code and how to fix the problem
    Explain(explain::Arguments),
    /// Run a demo in which a node's instances are killed and frozen during payments
    Demo(companion::Arguments),
    /// Run benchmarks on the local machine
    Bench(companion::Arguments),
    /// Print a shell completion script
    Completions(help_files::CompletionsArguments),
    /// Write a man page for each command
    ManPages(help_files::ManPagesArguments),
}

/// Runs the command in the process's arguments and returns the exit code for `main`.
///
/// `apps` are always installed in the node that `quorate node` runs, and `quorate database` manages
/// their tables. The built-in `cash` application is added if `node.conf` selects it, with
/// `builtInApps` or `devMode`.
///
/// Call this once, and not from an async runtime. It starts its own runtime and installs the
/// process-wide TLS provider, log subscriber and signal handlers. Errors are printed to standard
/// error. After `--help`, `--version` or a usage error, the process exits without returning.
///
/// ```no_run
/// # let my_app = quorate_cash::CashApp;
/// let exit_code = quorate_cli::run(vec![std::sync::Arc::new(my_app)]);
/// ```
pub fn run(apps: Vec<Arc<dyn App>>) -> ExitCode {
    let mut parser = headings::apply(Arguments::command());
    let words = match spellings::translate(&parser, std::env::args_os().collect()) {
        Translation::Run(words) => words,
        Translation::OrdererVersion => {
            show!("orderer:\n Version: {RELEASE}\n Commit SHA: {REVISION}");
            return ExitCode::SUCCESS;
        }
        Translation::Refused(message) => {
            clap::Error::raw(clap::error::ErrorKind::InvalidSubcommand, message + "\n").exit()
        }
    };
    let arguments = parser
        .try_get_matches_from_mut(words)
        .and_then(|matches| Arguments::from_arg_matches(&matches))
        .unwrap_or_else(|error| error.exit());
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    if provider.install_default().is_err() {
        eprintln!("quorate: a cryptographic provider is already installed");
        return ExitCode::FAILURE;
    }
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("quorate: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(async {
        match arguments.command {
            Command::Node(arguments) => node::run(arguments, apps).await,
            Command::App(arguments) => app::run(arguments, apps).await,
            Command::Firewall(arguments) => firewall::run(arguments).await,
            Command::Orderer(arguments) => orderer::run(arguments).await,
            Command::Watchdog(arguments) => watchdog::run(arguments, Arguments::command()).await,
            Command::Database(arguments) => database::run(arguments, apps).await,
            Command::Network(arguments) => network::run(arguments, apps).await,
            Command::Notary(arguments) => notary::run(arguments, apps).await,
            Command::Channel(arguments) => channel::run(arguments).await,
            Command::Keys(arguments) => Box::pin(keys::run(arguments)).await,
            Command::Shell(arguments) => shell::run(arguments).await,
            Command::Explain(arguments) => explain::run(&arguments),
            Command::Demo(_) | Command::Bench(_) => Err(companion::exec()),
            Command::Completions(arguments) => {
                help_files::print_completions(&arguments, Arguments::command())
            }
            Command::ManPages(arguments) => {
                help_files::write_man_pages(&arguments, Arguments::command())
            }
        }
    });
    result.unwrap_or_else(|error| {
        let exit = if error.is::<UsageError>() { Exit::Usage } else { Exit::Failed };
        exit.report(error.as_ref())
    })
}

/// Writes a command's result to standard output. A broken pipe, as caused by `head`, is ignored.
/// Other errors, such as a full disk, are returned.
pub(crate) fn print(text: &str) -> std::io::Result<()> {
    use std::io::Write as _;
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error),
        _ => Ok(()),
    }
}

fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    Ok(print(&(serde_json::to_string_pretty(value)? + "\n"))?)
}

fn exit_code(succeeded: bool) -> ExitCode {
    if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Parses an option in seconds, from `min` on. The maximum keeps a deadline from overflowing.
fn seconds(min: u64) -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(min..=u32::MAX.into())
}

fn now() -> UnixTime {
    UnixTime(Clock::system().now_seconds())
}

fn canonical_base_directory(path: &Path) -> anyhow::Result<PathBuf> {
    path.canonicalize()
        .with_context(|| format!("cannot access the base directory {}", path.display()))
}

/// Returns the process's environment variables. Variables that are not valid Unicode are skipped,
/// because they cannot be settings.
pub(crate) fn environment<C: FromIterator<(String, String)>>() -> C {
    let variables = std::env::vars_os();
    variables
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}
