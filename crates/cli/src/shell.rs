//! `quorate shell`: an equivalent of Corda's shell that works over RPC.
//!
//! The shell runs a single command given as arguments, runs a script from standard input until a
//! line fails, or prompts interactively at a terminal.

mod arguments;
mod attachments;
mod commands;
mod error;
mod interactive;
mod invoke;
mod names;
pub(crate) mod output;
#[cfg(test)]
mod tests;

use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Args;
use quorate_identity::rpc_tls::{RpcIdentity, rpc_client_config};
use quorate_rpc::{Client, ClientError, Event, Events, Options, Password, Tls};
use serde_json::Value;

use self::commands::{NextStep, ShellSession};
use self::error::CommandError;
use self::interactive::{Prompt, PromptInput};
use self::output::{OutputFormat, Sink, escape_controls};
use crate::exit::Exit;

const DEFAULT_PORT: u16 = 10003;

/// Maximum length of a script line, in bytes.
const MAX_LINE_BYTES: usize = 1024 * 1024;

/// How long connecting to the node may take before the shell prints why it is still waiting.
const CONNECT_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Timeout for finding out whether the addresses are RPC ports.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(3);

// How a command connects to a node. A doc comment would replace the help text of the command.
#[derive(Args, Clone)]
pub(crate) struct ConnectionArgs {
    /// RPC address of the node, as host:port. Give several addresses for a node with several
    /// instances [default: QUORATE_RPC_ADDRESS, unless --host or --port is given]
    #[arg(long, short = 'a', value_delimiter = ',', conflicts_with_all = ["host", "port"])]
    address: Vec<String>,

    /// RPC host of the node [default: localhost]
    #[arg(long)]
    host: Option<String>,

    /// RPC port of the node [default: 10003]
    #[arg(long, short = 'p')]
    port: Option<u16>,

    /// RPC user name
    #[arg(long, short = 'u', env = "QUORATE_RPC_USER")]
    user: String,

    /// RPC password. Prefer --password-file or the environment variable, because other users can
    /// see the command line
    #[arg(long, env = "QUORATE_RPC_PASSWORD", hide_env_values = true)]
    password: Option<String>,

    /// File whose first line is the RPC password. Overrides --password
    #[arg(long)]
    password_file: Option<PathBuf>,

    /// Use TLS and trust the certificates in this PEM file (the node's own certificate or CA
    /// certificates)
    #[arg(long, value_name = "PEM")]
    tls_trust: Option<PathBuf>,

    /// Name to expect in the node's certificate, if it differs from the host name
    #[arg(long, requires = "tls_trust")]
    tls_server_name: Option<String>,

    /// Client certificate to present to the node, followed by its issuers
    #[arg(long, value_name = "PEM", requires = "tls_trust", requires = "tls_key")]
    tls_cert: Option<PathBuf>,

    /// Unencrypted private key of the client certificate
    #[arg(long, value_name = "PEM", requires = "tls_cert")]
    tls_key: Option<PathBuf>,

    /// Timeout in seconds for connecting and for each response
    #[arg(long, default_value_t = 30)]
    #[arg(value_parser = crate::seconds(0))]
    timeout: u64,
}

/// Connect to a running node to start flows, query the vault and administer it.
#[derive(Args, Clone)]
pub(crate) struct ShellArgs {
    #[command(flatten)]
    connection: ConnectionArgs,

    /// Output format for results
    #[arg(long, value_enum, default_value_t = OutputFormat::Yaml)]
    output_format: OutputFormat,

    /// Timeout in seconds for the result of a flow
    #[arg(long, default_value_t = 300)]
    #[arg(value_parser = crate::seconds(0))]
    flow_timeout: u64,

    /// Continue a script after a command fails. The shell still exits with the highest code of
    /// the failed commands
    #[arg(long)]
    keep_going: bool,

    /// Command history file [default: .quorate_history in the home directory]
    #[arg(long)]
    history_file: Option<PathBuf>,

    /// Command to run. If omitted, commands are read from the terminal or from standard input
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs the shell. The exit code is 0 on success, 1 if a command failed, 2 for a usage error and 3
/// if the outcome is unknown.
pub(crate) async fn run(args: ShellArgs) -> anyhow::Result<ExitCode> {
    let options = client_options(&args.connection)?;
    let mut output = Stdout;
    let client = match connect(options).await {
        Ok(client) => client,
        Err(error) => {
            let failure = CommandError::from(error);
            print_failure(&failure);
            return Ok(ExitCode::from(failure.exit_code()));
        }
    };
    let flow_timeout = Duration::from_secs(args.flow_timeout);
    let mut session = ShellSession::new(client, args.output_format, flow_timeout);
    let code = if !args.command.is_empty() {
        let line = args.command.join(" ");
        match session.execute(&line, &mut output).await {
            Ok(_) => 0,
            Err(failure) => {
                print_failure(&failure);
                failure.exit_code()
            }
        }
    } else if std::io::stdin().is_terminal() {
        interactive(session, &args, &mut output).await?;
        0
    } else {
        run_script(session, args.keep_going, &mut output).await
    };
    Ok(ExitCode::from(code))
}

/// Connects to the node. If that takes long, fails on a wrong port. Otherwise prints the last
/// connection error and keeps waiting, since the cause may be a failover.
pub(crate) async fn connect(options: Options) -> Result<Client, ClientError> {
    let started = Instant::now();
    let client = Client::new(options.clone())?;
    let diagnosis = async {
        tokio::time::sleep(CONNECT_NOTICE_DELAY).await;
        let diagnosis = tokio::time::timeout(DIAGNOSIS_TIMEOUT, options.diagnose_addresses());
        if let Ok(Some(reason)) = diagnosis.await {
            return Some(reason);
        }
        let reason = client.connect_error()?;
        let reason = escape_controls(&reason);
        let seconds = options.call_timeout.as_secs();
        let _ = writeln!(
            std::io::stderr().lock(),
            "not connected yet: {reason}; retrying for up to {seconds} s (--timeout)"
        );
        None
    };
    tokio::select! {
        connected = client.connected() => connected?,
        Some(reason) = diagnosis => {
            let addresses = options.addresses.join(", ");
            let waited = started.elapsed();
            return Err(ClientError::Unreachable { method: "connect", addresses, waited, reason });
        }
    }
    Ok(client)
}

pub(crate) fn client_options(args: &ConnectionArgs) -> anyhow::Result<Options> {
    // clap would treat the variable as --address, which conflicts with --host and --port.
    let variable = std::env::var("QUORATE_RPC_ADDRESS").ok();
    let addresses = if !args.address.is_empty() {
        args.address.clone()
    } else if let (Some(list), None, None) = (variable, &args.host, args.port) {
        list.split(',').map(str::to_owned).collect()
    } else {
        let host = args.host.as_deref().unwrap_or("localhost");
        let port = args.port.unwrap_or(DEFAULT_PORT);
        vec![quorate_runtime::net::join(host, port)]
    };
    let password = match (&args.password_file, &args.password) {
        (None, Some(password)) => Password::new(password.clone()),
        (Some(path), _) => Password::new(crate::password_file::read(path)?.as_str()),
        (None, None) if std::io::stdin().is_terminal() => interactive::prompt_password(&args.user)?,
        (None, None) => bail!(
            "the password of RPC user '{}' is missing: pass --password-file or set \
             QUORATE_RPC_PASSWORD",
            args.user
        ),
    };
    let mut options = Options::new(addresses, &args.user, password);
    options.call_timeout = Duration::from_secs(args.timeout);
    options.connect_timeout = options.connect_timeout.min(options.call_timeout);
    if let Some(path) = &args.tls_trust {
        let file = path.display();
        let context = || format!("cannot load the trusted certificates from {file}");
        let trusted = std::fs::read(path).with_context(context)?;
        let clock = Arc::new(crate::now);
        let mut config = rpc_client_config(&trusted, &[], clock).with_context(context)?;
        if let (Some(certificate), Some(key)) = (&args.tls_cert, &args.tls_key) {
            config = RpcIdentity::load_files(&[certificate.clone(), key.clone()], "")
                .and_then(|identity| identity.client_config(&config))
                .context("cannot use --tls-cert and --tls-key")?;
        }
        options.tls = Some(Tls { config, server_name: args.tls_server_name.clone() });
    }
    Ok(options)
}

/// A [`Sink`] that writes to standard output and flushes after each block of text.
struct Stdout;

impl Sink for Stdout {
    fn line(&mut self, text: &str) -> Result<(), CommandError> {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{}", escape_controls(text)).and_then(|()| out.flush()).map_err(|error| {
            match error.kind() {
                std::io::ErrorKind::BrokenPipe => CommandError::OutputClosed,
                _ => CommandError::Incomplete(format!(
                    "cannot write the output, although the command may have succeeded: {error}"
                )),
            }
        })
    }

    /// Writes a stream item as one line of JSON regardless of the output format, so that other
    /// programs can process items as they arrive.
    fn item(&mut self, value: Value) -> Result<bool, CommandError> {
        self.line(&value.to_string())?;
        Ok(true)
    }
}

fn print_failure(failure: &CommandError) {
    if matches!(failure, CommandError::OutputClosed) {
        return;
    }
    let text = escape_controls(&failure.to_string());
    // If standard error cannot be written, the exit code still reports the failure.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// Runs each line of standard input as a command and returns the exit code. Stops at the first
/// failure unless `keep_going` is set.
async fn run_script(mut session: ShellSession, keep_going: bool, output: &mut dyn Sink) -> u8 {
    let mut code = 0;
    for number in 1_u64.. {
        let line = match next_line().await {
            Ok(Some(line)) => line,
            Ok(None) => break,
            Err(error) => {
                print_failure(&CommandError::Failed(format!("line {number}: {error:#}")));
                return code.max(Exit::Failed.code());
            }
        };
        match session.execute(&line, output).await {
            Ok(NextStep::Continue) => {}
            Ok(NextStep::Exit) => break,
            Err(CommandError::OutputClosed) => {
                let notice = "standard output is closed, so the script has stopped after line";
                let _ = writeln!(std::io::stderr().lock(), "{notice} {number}");
                return Exit::Incomplete.code();
            }
            Err(failure) => {
                let _ = write!(std::io::stderr().lock(), "line {number}: ");
                print_failure(&failure);
                // A later failure must not hide an unknown outcome.
                code = code.max(failure.exit_code());
                if !keep_going {
                    break;
                }
            }
        }
    }
    code
}

async fn next_line() -> anyhow::Result<Option<String>> {
    let read = quorate_runtime::tasks::blocking("input", || {
        let mut line = Vec::new();
        let mut input = std::io::Read::take(std::io::stdin().lock(), MAX_LINE_BYTES as u64 + 1);
        input.read_until(b'\n', &mut line)?;
        Ok::<_, std::io::Error>(line)
    });
    let line = read.await.context("cannot read standard input")??;
    if line.is_empty() {
        return Ok(None);
    }
    if line.len() > MAX_LINE_BYTES {
        bail!("an input line is longer than {MAX_LINE_BYTES} bytes");
    }
    String::from_utf8(line).map(Some).context("the input is not valid UTF-8")
}

async fn interactive(
    mut session: ShellSession,
    args: &ShellArgs,
    output: &mut dyn Sink,
) -> anyhow::Result<()> {
    session.interactive = std::io::stdout().is_terminal();
    let mut events = session.client.events();
    let connected = session.client.connected_to();
    let organisation = connected.as_ref().map_or("quorate", |(_, name)| name.organisation());
    if let Some((address, name)) = &connected {
        let greeting = format!(
            "Connected to {name} at {address}. Type 'help' to list the commands or 'bye' \
             to exit."
        );
        let _ = output.line(&greeting);
    }
    let flows = match session.client.registered_flows().await {
        Ok(flows) => flows.into_iter().map(|flow| flow.name).collect(),
        // The user may lack permission to list flows. Completion then omits flow names.
        Err(_) => Vec::new(),
    };
    let mut prompt = Prompt::start(organisation, history_file(args), flows)?;
    loop {
        let line = match prompt.read().await? {
            PromptInput::Line(line) => line,
            PromptInput::Cancelled => continue,
            PromptInput::Eof => return Ok(()),
        };
        print_connection_events(&mut events, output).await;
        let outcome = tokio::select! {
            outcome = session.execute(&line, output) => outcome,
            _ = tokio::signal::ctrl_c() => {
                if let Some(what) = session.interrupted_flow_notice() {
                    let _ = output.line(&what);
                }
                continue;
            }
        };
        match outcome {
            Ok(NextStep::Continue) => {}
            Ok(NextStep::Exit) | Err(CommandError::OutputClosed) => return Ok(()),
            Err(failure) => print_failure(&failure),
        }
        print_connection_events(&mut events, output).await;
    }
}

/// Prints the connection and disconnection events that have occurred since the last call.
async fn print_connection_events(events: &mut Events, output: &mut dyn Sink) {
    loop {
        let event = tokio::time::timeout(Duration::ZERO, events.next()).await;
        let line = match event {
            Ok(Some(Event::Connected { address, .. })) => format!("[connected to {address}]"),
            Ok(Some(Event::Disconnected { address, reason })) => {
                format!("[disconnected from {address}: {reason}]")
            }
            Ok(None) | Err(_) => return,
        };
        let _ = output.line(&line);
    }
}

fn history_file(args: &ShellArgs) -> Option<PathBuf> {
    args.history_file.clone().or_else(|| {
        let home = std::env::var_os("HOME")?;
        Some(Path::new(&home).join(".quorate_history"))
    })
}
