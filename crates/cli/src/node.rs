//! `quorate node`: runs a node until it is asked to stop.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use quorate_identity::UnixTime;
use quorate_identity::X500Name;
use quorate_identity::node_keys::KeyPurpose;
use quorate_identity::obfuscation::ObfuscationKey;
use quorate_node::config::{FILE_NAME, LoadOptions, NodeConfiguration};
use quorate_node::control::{self, Answer, Question};
use quorate_node::crypto_service;
use quorate_node::network_map::node_info_file;
use quorate_node::node_keys::{FORMER, KeysOptions, renew_certificates};
use quorate_node::{Milestone, Node, NodeError, NodeOptions, Reason};
use quorate_runtime::config::OnUnknownKeys;
use quorate_runtime::operations::{Health, Operations, Readiness, Version};
use quorate_runtime::tasks::chain;
use quorate_runtime::telemetry::{self, FileOptions, LogSpec};
use quorate_runtime::{Clock, Entropy, Metrics, Tasks, host, http, in_use};

use zeroize::Zeroizing;

use crate::reasons;
use crate::service_manager::ServiceManager;
use crate::watchdog::{self, Checked};

/// How long everything outside of the node may take to stop.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long the running process may take to answer: longer than what it does may take by itself.
const ANSWER_PATIENCE: Duration = Duration::from_secs(35);

/// How long a self-check may take to be answered: longer than the process gives it.
const CHECK_PATIENCE: Duration = Duration::from_secs(12);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    place: Place,
    /// Log to the console too
    #[arg(short = 'v', long, alias = "verbose")]
    log_to_console: bool,
    /// What to log instead of what the configuration says: a level, or names and levels as in
    /// 'node=debug:info'
    #[arg(long)]
    logging_level: Option<LogSpec>,
    /// Do not continue the flows of before, but keep them paused until they are retried
    #[arg(long)]
    pause_all_flows: bool,
    /// Only answer questions: the database may be that of another instance, or a copy
    #[arg(long)]
    readonly_mode: bool,
    /// What to do about keys of the configuration that nobody knows: fail, warn or ignore
    #[arg(long, global = true)]
    on_unknown_config_keys: Option<OnUnknownKeys>,
    /// Install the application of `quorate demo` that tries to spend cash twice
    #[arg(long, hide = true)]
    demonstrate_theft: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Where a node lives.
#[derive(Args, Clone)]
pub(crate) struct Place {
    /// The node's directory
    #[arg(short, long, default_value = ".", global = true)]
    base_directory: PathBuf,
    /// The configuration, if it is not node.conf in that directory
    #[arg(short = 'f', long, global = true)]
    config_file: Option<PathBuf>,
    /// Development mode, whatever the configuration says
    #[arg(long, global = true)]
    dev_mode: bool,
    /// The seed with which values of the configuration were obfuscated
    #[arg(long, global = true, env = SEED_VARIABLE, hide_env_values = true)]
    config_obfuscation_seed: Option<String>,
    /// The passphrase with which they were obfuscated; other users of this machine can see a command line, so prefer the
    /// environment variable
    #[arg(long, global = true, env = PASSPHRASE_VARIABLE, hide_env_values = true)]
    config_obfuscation_passphrase: Option<Zeroizing<String>>,
}

/// Where services get the seed and passphrase of obfuscated configurations from, as Corda's do.
const SEED_VARIABLE: &str = "CONFIG_OBFUSCATION_SEED";
const PASSPHRASE_VARIABLE: &str = "CONFIG_OBFUSCATION_PASSPHRASE";

#[derive(Subcommand)]
enum Command {
    /// Check the configuration and show it as the node understands it
    ValidateConfiguration,
    /// Write the node's signed entry for other nodes' network maps, and stop
    GenerateNodeInfo,
    /// Hide what is marked as `<encrypt{…}>` in a configuration; prints the result unless told to write it
    ObfuscateConfig {
        /// The configuration; node.conf in the base directory unless given
        file: Option<PathBuf>,
        /// Write the result to this file; without a value, back to where it came from
        #[arg(short, long, num_args = 0..=1)]
        write: Option<Option<PathBuf>>,
    },
    /// Have the node's own CA issue new certificates for identity and TLS, with a new TLS key; the identity's key stays
    RenewCertificates,
    /// Make a certificate for the RPC server, and what clients need to trust it
    GenerateRpcSslSettings(crate::rpc_ssl::Arguments),
    /// Keys in the hardware security module that the configuration names
    Hsm {
        #[command(subcommand)]
        command: HsmCommand,
    },
    /// Ask the process that runs in the base directory for its role
    Status,
    /// Let the standby in the base directory take over when the lease lapses
    Promote {
        /// Take over now: whoever holds the lease can write no more
        #[arg(long)]
        force: bool,
    },
    /// Let another instance serve instead of the one in the base directory
    Handover,
    /// Check that flows, messages and database work; exits like a Nagios plugin
    Health,
}

#[derive(Subcommand)]
enum HsmCommand {
    /// Show the keys that are there, and which of them this node uses
    List,
    /// Make the keys that this node lacks, under its aliases; those that are there stay
    Generate,
}

impl Arguments {
    /// The directory of the node that these arguments run; `None` if they only look at one.
    pub(crate) fn served(&self) -> Option<&Path> {
        let runs = self.command.is_none();
        runs.then_some(self.place.base_directory.as_path())
    }
}

impl Place {
    /// What reveals obfuscated values: given by the passphrase, with an empty seed if there is none.
    fn obfuscation(&self) -> Option<ObfuscationKey> {
        let passphrase = self.config_obfuscation_passphrase.as_ref()?;
        let seed = self.config_obfuscation_seed.as_deref().unwrap_or_default();
        Some(ObfuscationKey::derive(seed, passphrase))
    }

    /// The node's directory, which must be there.
    fn base(&self) -> Result<PathBuf> {
        self.base_directory
            .canonicalize()
            .with_context(|| format!("base directory {}", self.base_directory.display()))
    }

    /// Reads and checks the configuration.
    pub(crate) fn configuration(&self, unknown: OnUnknownKeys) -> Result<NodeConfiguration> {
        let base = self.base()?;
        let options = LoadOptions {
            dev_mode: self.dev_mode.then_some(true),
            on_unknown_keys: unknown,
            obfuscation: self.obfuscation().map(Arc::new),
            ..load_options()
        };
        Ok(NodeConfiguration::load(
            &base,
            self.config_file.as_deref(),
            &options,
        )?)
    }
}

/// What this machine contributes to every configuration.
pub(crate) fn load_options() -> LoadOptions {
    LoadOptions {
        environment: crate::environment(),
        reserved_variables: RESERVED_VARIABLES.to_vec(),
        machine_name: host::host_name().ok(),
        ..LoadOptions::default()
    }
}

/// Environment variables of this program that are not overrides of configuration keys.
pub(crate) const RESERVED_VARIABLES: [&str; 8] = [
    SEED_VARIABLE,
    PASSPHRASE_VARIABLE,
    "QUORATE_BINARY",
    "QUORATE_PROFILE",
    "QUORATE_REVISION",
    "QUORATE_RPC_ADDRESS",
    "QUORATE_RPC_PASSWORD",
    "QUORATE_RPC_USER",
];

pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    if let Some(Command::ObfuscateConfig { file, write }) = &arguments.command {
        return obfuscate(&arguments.place, file.as_deref(), write.as_ref());
    }
    // Whoever asks the process that runs needs neither its configuration nor the secrets in it.
    let place = &arguments.place;
    match arguments.command {
        Some(Command::Health) => return Ok(health(place).await),
        Some(Command::Status) => return tell(place, Question::Status).await,
        Some(Command::Promote { force }) => return tell(place, Question::Promote { force }).await,
        Some(Command::Handover) => return tell(place, Question::HandOver).await,
        _ => {}
    }
    let configuration = arguments
        .place
        .configuration(arguments.on_unknown_config_keys.unwrap_or_default());
    if arguments.command.is_none() {
        // Whoever looks after this process must know whether starting it again can help.
        let served = match configuration {
            Ok(mut configuration) => {
                configuration.pause_all_flows |= arguments.pause_all_flows;
                configuration.read_only |= arguments.readonly_mode;
                serve(arguments, configuration).await
            }
            Err(error) => return Ok(failed(&error, Reason::CONFIGURATION)),
        };
        return Ok(served.unwrap_or_else(|error| failed(&error, reasons::reason(&error))));
    }
    let configuration = configuration?;
    match arguments.command {
        Some(Command::ValidateConfiguration) => {
            crate::show_valid(&configuration.findings);
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::GenerateNodeInfo) => {
            let file = quorate_node::write_node_info(&configuration, &Clock::system())?;
            show!("{}", file.display());
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::RenewCertificates) => {
            let now = UnixTime(Clock::system().now_seconds());
            let expires = renew_certificates(&KeysOptions::of(&configuration), now)?;
            let folder = configuration.certificates_directory.display();
            show!("{folder} has new certificates; the first of all expires at {expires}.");
            show!("The former key stores are beside them, as *{FORMER}.");
            show!(
                "Copy the folder to the node's other machines, then restart each: certificates are read at the start."
            );
            let info = node_info_file(&configuration.my_legal_name);
            let info = configuration.base_directory.join(info);
            show!(
                "The node writes a new {} then. Put it into the other nodes' additional-node-infos: the one that they have counts until the former certificates expire.",
                info.display()
            );
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::GenerateRpcSslSettings(arguments)) => {
            crate::rpc_ssl::run(&arguments, &configuration.base_directory)
        }
        Some(Command::Hsm { command }) => hsm(&configuration, &command),
        // These have returned above.
        Some(
            Command::Status
            | Command::Promote { .. }
            | Command::Handover
            | Command::Health
            | Command::ObfuscateConfig { .. },
        )
        | None => Ok(ExitCode::SUCCESS),
    }
}

fn hsm(configuration: &NodeConfiguration, command: &HsmCommand) -> Result<ExitCode> {
    let services = &configuration.crypto_services;
    if services.identity.is_none() && services.tls.is_none() {
        bail!(
            "no hardware security module is configured: set cryptoServiceName = PKCS11 and cryptoServiceConf in {FILE_NAME}"
        );
    }
    let keys = match command {
        HsmCommand::List => crypto_service::list(services)?,
        HsmCommand::Generate => {
            let notary = configuration.notary.as_ref();
            let with_service = notary.is_some_and(|notary| notary.service_legal_name.is_some());
            crypto_service::generate(services, with_service)?
        }
    };
    for listed in keys {
        let purpose = match listed.purpose {
            Some(KeyPurpose::NodeCa) => "node CA",
            Some(KeyPurpose::LegalIdentity) => "legal identity",
            Some(KeyPurpose::NotaryService) => "notary service",
            Some(KeyPurpose::Tls) => "TLS",
            None => "not of this node",
        };
        let made = if listed.made { ", made now" } else { "" };
        let (token, key) = (&listed.token, &listed.key);
        show!("{token}  {}  {}  ({purpose}{made})", key.label, key.public);
    }
    Ok(ExitCode::SUCCESS)
}

/// The file is only read as text: it need not be a complete configuration.
fn obfuscate(
    place: &Place,
    file: Option<&Path>,
    write: Option<&Option<PathBuf>>,
) -> Result<ExitCode> {
    let Some(key) = place.obfuscation() else {
        bail!("give a passphrase in {PASSPHRASE_VARIABLE}, and a seed in {SEED_VARIABLE}");
    };
    let configured = place.config_file.as_deref();
    let default = place.base_directory.join(FILE_NAME);
    let file = file.or(configured).unwrap_or(&default);
    let target = write.map(|target| target.as_deref().unwrap_or(file));
    crate::obfuscate::run(&key, file, target)
}

/// Tells why the node does not run: on the console, and as the last line of its log.
fn failed(error: &anyhow::Error, reason: Reason) -> ExitCode {
    let error = chain(error.as_ref());
    // Nobody may be left who reads it.
    let _ = writeln!(io::stderr(), "quorate: {error} {}", reasons::more(reason));
    tracing::error!(error, code = reason.code, "the node does not run");
    reasons::exit_code(reason)
}

/// Runs the node until it has stopped.
async fn serve(arguments: Arguments, configuration: NodeConfiguration) -> Result<ExitCode> {
    let started = Instant::now();
    // This comes before logging starts, because the log file belongs to the other process.
    let check_alone = || async { control::check_alone(&configuration.base_directory) };
    let is_running = |error: &NodeError| matches!(error, NodeError::AlreadyRunning { .. });
    if check_alone().await.is_err_and(|error| is_running(&error)) {
        let timeout = in_use::TIMEOUT;
        let message = "another node is using this directory";
        let _ = writeln!(
            io::stderr(),
            "quorate: {message}; waiting up to {timeout:?} for it to exit"
        );
    }
    in_use::retry(is_running, check_alone).await?;
    let host = host::host_name().unwrap_or_else(|_| "localhost".to_owned());
    let log_file = configuration
        .base_directory
        .join("logs")
        .join(format!("node-{host}.log"));
    let logging = &configuration.logging;
    let logs = telemetry::init(&telemetry::Options {
        spec: arguments
            .logging_level
            .unwrap_or_else(|| logging.spec.clone()),
        console: arguments.log_to_console.then_some(telemetry::Level::Info),
        file: Some(FileOptions {
            path: log_file.clone(),
            max_bytes: logging.max_file_bytes,
            kept: logging.kept_files,
        }),
        layout: if logging.json {
            telemetry::Layout::Json
        } else {
            telemetry::Layout::Corda
        },
        metrics: None,
    })?;

    banner();
    show!("Logs can be found in              : {}", log_file.display());
    if configuration.dev_mode {
        show!(
            "! ATTENTION: This node is running in development mode! \
             This is not safe for production deployment."
        );
    }
    for warning in &configuration.findings.warnings {
        show!("! {warning}");
        tracing::warn!("{warning}");
    }
    show!(
        "Database connection url is        : {}",
        configuration.database.url
    );
    let advertised: Vec<String> = configuration
        .advertised_addresses
        .iter()
        .map(ToString::to_string)
        .collect();
    show!(
        "Advertised P2P messaging addresses: {}",
        advertised.join(", ")
    );

    let mut apps = crate::applications();
    if arguments.demonstrate_theft {
        apps.push(std::sync::Arc::new(crate::demo::Thief));
    }

    let tasks = Tasks::new("");
    let metrics = Metrics::new();
    let health = Health::new();
    let readiness = Readiness::new();
    if let Some(address) = &configuration.operations_address {
        let address = address.to_string();
        let server =
            in_use::retry_bind(|| http::Server::bind("operations endpoint", &address)).await?;
        show!("Operations address                : {}", server.address());
        let operations = Operations {
            health: health.clone(),
            readiness: readiness.clone(),
            metrics: metrics.clone(),
            logs,
            version: Version {
                version: crate::RELEASE.to_owned(),
                commit: crate::REVISION.to_owned(),
            },
            clock: Clock::system(),
        };
        server.serve(&tasks, operations.router());
    }
    let base_directory = configuration.base_directory.clone();
    let node = Node::prepare(NodeOptions {
        configuration,
        apps,
        release: crate::RELEASE.to_owned(),
        revision: crate::REVISION.to_owned(),
        clock: Clock::system(),
        entropy: Entropy::system(),
        metrics,
        health,
        readiness,
        tasks: tasks.clone(),
    })
    .await?;
    let apps: Vec<String> = node
        .applications()
        .iter()
        .map(|(name, version)| format!("{name} (version {version})"))
        .collect();
    show!(
        "Loaded {} app(s)                  : {}",
        apps.len(),
        apps.join(", ")
    );
    let organisation = node.legal_name().organisation().to_owned();

    stop_on_signals(&tasks)?;
    node.control()
        .listen(&base_directory, Clock::system(), &tasks)?;
    let manager = ServiceManager::of_this_process();
    manager.attend(node.control(), Clock::system(), &tasks);
    let shutdown = tasks.shutdown().clone();
    // Until something else than the start itself takes its time.
    let mut starting = Some(started);
    let result = node
        .run(&tasks, |milestone| match milestone {
            Milestone::Hindered(error) => {
                starting = None;
                let (why, more) = (chain(&error), reasons::more(error.reason()));
                manager.ready(&format!("cannot serve: {why}"));
                show!("Node for \"{organisation}\" cannot serve, and tries until it can: {why} {more}");
            }
            Milestone::Standby {
                holder,
                lapses_in,
                waits_for_promotion,
            } => {
                starting = None;
                manager.ready(&format!("standing by: {holder} holds the lease"));
                show!(
                    "Node for \"{organisation}\" stands by: {holder} holds the lease, \
                     which lapses in {:.1} s without a sign of life",
                    lapses_in.as_secs_f64()
                );
                if waits_for_promotion {
                    show!("It takes over when you say so: `quorate node promote`");
                }
            }
            Milestone::ReadOnly { rpc, web } => {
                manager.ready(&format!("read-only: RPC {rpc}"));
                show!("RPC connection address            : {rpc}");
                if let Some(web) = web {
                    show!("Web address                       : {web}");
                }
                show!("Node for \"{organisation}\" is read-only: it answers questions, and peers cannot reach it");
            }
            Milestone::SteppedDown { reason } => {
                starting = None;
                manager.ready(&format!("standing by: {reason}"));
                show!("Node for \"{organisation}\" serves no more: {reason}");
            }
            Milestone::Active {
                addresses,
                generation,
                took,
            } => {
                let took = starting.take().map_or(took, |started| started.elapsed());
                manager.ready(&format!(
                    "active in generation {generation}: P2P {}, RPC {}",
                    addresses.p2p, addresses.rpc
                ));
                show!("P2P messaging listens on          : {}", addresses.p2p);
                show!("RPC connection address            : {}", addresses.rpc);
                if let Some(web) = addresses.web {
                    show!("Web address                       : {web}");
                }
                show!(
                    "Node for \"{organisation}\" started up and registered in {:.2} sec \
                     (lease generation {generation})",
                    took.as_secs_f64()
                );
            }
        })
        .await;
    let (reason, failure) = (shutdown.reason(), shutdown.failure::<NodeError>());
    let report = tasks.stop(PATIENCE).await;
    if !report.is_clean() {
        tracing::warn!(%report, "not everything had finished when the process stopped");
    }
    result?;
    let reason = reason.unwrap_or_else(|| "its work is done".to_owned());
    if reason == ASKED || reason.starts_with("an operator") {
        show!("Node for \"{organisation}\" has stopped: {reason}");
        tracing::info!(reason, "the node has stopped");
        return Ok(ExitCode::SUCCESS);
    }
    // Nobody has asked for this end: it is told as a start that has failed, with a code.
    match failure {
        Some(failure) => Err(failure.into()),
        None => bail!(reason),
    }
}

/// Asks the running process, and shows what it says.
async fn tell(place: &Place, question: Question) -> Result<ExitCode> {
    let answer = ask(&place.base()?, &question, ANSWER_PATIENCE).await?;
    show!("role: {}", answer.role);
    if let Some(report) = answer.report.as_object() {
        for (name, value) in report.iter().filter(|(name, _)| *name != "status") {
            show!("{name}: {}", value.to_string().trim_matches('"'));
        }
    }
    if !answer.message.is_empty() {
        show!("{}", answer.message);
    }
    Ok(if answer.ok {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Asks the running process. One that is stopped takes the question and never answers.
async fn ask(base: &Path, question: &Question, patience: Duration) -> Result<Answer> {
    let answer = control::ask(base, question);
    match tokio::time::timeout(patience, answer).await {
        Ok(answer) => Ok(answer?),
        Err(_) => bail!(
            "the node does not answer within {} s: it is stopped or stuck",
            patience.as_secs()
        ),
    }
}

/// Exit codes of Nagios plugins.
const WARNING: u8 = 1;
const CRITICAL: u8 = 2;
const UNKNOWN: u8 = 3;

/// One line and an exit code for monitoring: 0 well, 1 on its way, 2 not well, 3 cannot tell.
async fn health(place: &Place) -> ExitCode {
    let base = match place.base() {
        Ok(base) => base,
        Err(error) => {
            show!("QUORATE UNKNOWN - {error:#}");
            return ExitCode::from(UNKNOWN);
        }
    };
    let answer = ask(&base, &Question::Check, CHECK_PATIENCE).await;
    let name = organisation(place, &base, answer.as_ref().ok());
    let (code, word, text) = match answer {
        Ok(answer) => {
            let (role, message) = (answer.role.clone(), answer.message.clone());
            let is = |what: &str| answer.report.get(what) == Some(&true.into());
            // Well, and serving nobody, or soon nobody.
            let idle = is("draining") || is("handedOver");
            match watchdog::judge(answer) {
                Checked::Well if idle => (WARNING, "WARNING", message),
                Checked::Well => (0, "OK", format!("{role}, {message}")),
                Checked::OnItsWay => (WARNING, "WARNING", message),
                Checked::Hindered(why) => (CRITICAL, "CRITICAL", format!("{role}, {why}")),
                Checked::Failed(why) => (CRITICAL, "CRITICAL", why),
            }
        }
        // A node that others may not ask may be well.
        Err(error) if is_forbidden(&error) => (UNKNOWN, "UNKNOWN", format!("{error:#}")),
        Err(error) => (CRITICAL, "CRITICAL", error.to_string()),
    };
    show!("QUORATE {word} - {name}: {text}");
    ExitCode::from(code)
}

/// How the node is called in a line for monitoring: as it says itself, as its configuration says if that can be read here,
/// or else by its directory.
fn organisation(place: &Place, base: &Path, answer: Option<&Answer>) -> String {
    let said = answer.and_then(|answer| answer.report.get("node")?.as_str()?.parse().ok());
    let configured = || {
        let configuration = place.configuration(OnUnknownKeys::Ignore).ok()?;
        Some(configuration.my_legal_name)
    };
    said.or_else(configured).map_or_else(
        || base.display().to_string(),
        |name: X500Name| name.organisation().to_owned(),
    )
}

fn is_forbidden(error: &anyhow::Error) -> bool {
    let unreachable = error.downcast_ref::<control::Unreachable>();
    unreachable.is_some_and(|error| error.source.kind() == io::ErrorKind::PermissionDenied)
}

/// The reason of a stop that somebody asked for by a signal.
pub(crate) const ASKED: &str = "it was asked to by a signal";

/// Stops `tasks` when this process is asked to end.
pub(crate) fn stop_on_signals(tasks: &Tasks) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("signals", async move {
        tokio::select! {
            _ = terminate.recv() => shutdown.request(ASKED),
            _ = interrupt.recv() => shutdown.request(ASKED),
            () = shutdown.requested() => {}
        }
    });
    Ok(())
}

pub(crate) fn banner() {
    show!();
    show!("   ____                        _       ");
    show!("  / __ \\__  ______  _________ _/ /____  ");
    show!(" / / / / / / / __ \\/ ___/ __ `/ __/ _ \\ ");
    show!("/ /_/ / /_/ / /_/ / /  / /_/ / /_/  __/ ");
    show!("\\___\\_\\__,_/\\____/_/   \\__,_/\\__/\\___/  ");
    show!();
    show!("--- Quorate {} {}", crate::RELEASE, "-".repeat(50));
    show!();
}
