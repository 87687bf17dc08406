//! `quorate node`: runs a node until it is stopped, and provides subcommands to configure and
//! control it.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use quorate_flow::App;
use quorate_identity::UnixTime;
use quorate_identity::X500Name;
use quorate_identity::node_keys::KeyPurpose;
use quorate_identity::obfuscation::ObfuscationKey;
use quorate_node::config::{FILE_NAME, LoadOptions, NodeConfiguration};
use quorate_node::control::{self, ControlRequest, ControlResponse};
use quorate_node::keys::hsm;
use quorate_node::keys::{BACKUP_SUFFIX, renew_certificates};
use quorate_node::network::map::node_info_file;
use quorate_node::{FailureReason, LifecycleEvent, Node, NodeError, NodeOptions};
use quorate_runtime::config::OnUnknownKeys;
use quorate_runtime::listener::Listener;
use quorate_runtime::operations::{Health, Operations, Readiness, Version};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::telemetry::{self, FileOptions, LogSpec};
use quorate_runtime::{Clock, Entropy, Metrics, Tasks, host, http, in_use};

use zeroize::Zeroizing;

use crate::explain;
use crate::service_manager::ServiceManager;
use crate::watchdog::{self, NodeHealth};

/// Timeout for stopping the tasks that run alongside the node, such as the operations endpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a control socket request. It exceeds the node's own timeouts for the requested
/// operations.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(35);

/// Timeout for a health check request. It exceeds the node's own self-check timeout.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(12);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: NodeLocation,
    /// Also log to the console
    #[arg(short = 'v', long, alias = "verbose")]
    log_to_console: bool,
    /// Log level, or per-logger levels such as 'node=debug:info'. Overrides the configuration
    #[arg(long)]
    logging_level: Option<LogSpec>,
    /// Keep existing flows paused until they are retried, instead of resuming them
    #[arg(long)]
    pause_all_flows: bool,
    /// Serve only read-only queries. The database may belong to another instance or be a copy
    #[arg(long)]
    readonly_mode: bool,
    /// How to handle unknown configuration keys: fail, warn or ignore
    #[arg(long, global = true)]
    on_unknown_config_keys: Option<OnUnknownKeys>,
    /// Install the `quorate demo` application that attempts a double spend
    #[arg(long, hide = true)]
    demonstrate_theft: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Options that locate and load a node's configuration.
#[derive(Args, Clone)]
pub(crate) struct NodeLocation {
    /// Base directory of the node
    #[arg(short, long, default_value = ".", global = true)]
    base_directory: PathBuf,
    /// Configuration file [default: node.conf in the base directory]
    #[arg(short = 'f', long, global = true)]
    config_file: Option<PathBuf>,
    /// Enable development mode, overriding the configuration
    #[arg(long, global = true)]
    dev_mode: bool,
    /// Seed with which configuration values were obfuscated
    #[arg(long, global = true, env = SEED_VARIABLE, hide_env_values = true)]
    config_obfuscation_seed: Option<String>,
    /// Passphrase with which configuration values were obfuscated. Prefer the environment variable,
    /// because other users can see the command line
    #[arg(long, global = true, env = PASSPHRASE_VARIABLE, hide_env_values = true)]
    config_obfuscation_passphrase: Option<Zeroizing<String>>,
}

/// The environment variable for the configuration obfuscation seed. This and the passphrase
/// variable have the same names as in Corda.
const SEED_VARIABLE: &str = "CONFIG_OBFUSCATION_SEED";
const PASSPHRASE_VARIABLE: &str = "CONFIG_OBFUSCATION_PASSPHRASE";

#[derive(Subcommand)]
enum Command {
    /// Validate the configuration and print the effective values
    ValidateConfiguration,
    /// Write the node's signed node info file for other nodes' network maps, then exit
    GenerateNodeInfo,
    /// Obfuscate the values marked as `<encrypt{…}>` in a configuration file. Prints the result
    /// unless --write is given
    ObfuscateConfig {
        /// Configuration file [default: node.conf in the base directory]
        file: Option<PathBuf>,
        /// Write the result to this file, or overwrite the input file if no value is given
        #[arg(short, long, num_args = 0..=1)]
        write: Option<Option<PathBuf>>,
    },
    /// Issue new identity and TLS certificates from the node's CA. The TLS key is replaced and the
    /// identity key is kept
    RenewCertificates,
    /// Generate a TLS certificate for the RPC server and a trust file for its clients
    GenerateRpcSslSettings(crate::rpc_ssl::Arguments),
    /// Manage the node's keys in the configured hardware security module (HSM)
    Hsm {
        #[command(subcommand)]
        command: HsmCommand,
    },
    /// Show the role of the instance that is running in the base directory
    Status,
    /// Allow the standby in the base directory to take over when the lease expires
    Promote {
        /// Take over immediately. The current lease holder is fenced and can no longer write
        #[arg(long)]
        force: bool,
    },
    /// Make the active instance in the base directory hand over to another instance
    Handover,
    /// Check that flows, messaging and the database work. Uses the exit codes of a Nagios plugin
    Health,
}

#[derive(Subcommand)]
enum HsmCommand {
    /// List the keys in the HSM and show which of them this node uses
    List,
    /// Generate the node's missing keys under its configured aliases. Existing keys are kept
    Generate,
}

impl Arguments {
    /// Returns the base directory if these arguments run a node, or `None` if they select a
    /// subcommand.
    pub(crate) fn run_directory(&self) -> Option<&Path> {
        let runs = self.command.is_none();
        runs.then_some(self.location.base_directory.as_path())
    }
}

impl NodeLocation {
    /// Derives the key for obfuscated configuration values. Returns `None` if no passphrase was
    /// given. The seed defaults to an empty string.
    fn obfuscation_key(&self) -> Option<ObfuscationKey> {
        let passphrase = self.config_obfuscation_passphrase.as_ref()?;
        let seed = self.config_obfuscation_seed.as_deref().unwrap_or_default();
        Some(ObfuscationKey::derive(seed, passphrase))
    }

    /// Returns the canonical path of the base directory, which must exist.
    fn base_dir(&self) -> Result<PathBuf> {
        self.base_directory.canonicalize().with_context(|| {
            format!(
                "cannot access the base directory {}",
                self.base_directory.display()
            )
        })
    }

    /// Loads and validates the node's configuration.
    pub(crate) fn load_configuration(
        &self,
        on_unknown_keys: OnUnknownKeys,
    ) -> Result<NodeConfiguration> {
        let base_dir = self.base_dir()?;
        let options = LoadOptions {
            dev_mode: self.dev_mode.then_some(true),
            on_unknown_keys,
            obfuscation: self.obfuscation_key().map(Arc::new),
            ..load_options()
        };
        Ok(NodeConfiguration::load(
            &base_dir,
            self.config_file.as_deref(),
            &options,
        )?)
    }
}

/// Returns the options for loading a node configuration with this process's environment variables
/// and host name.
pub(crate) fn load_options() -> LoadOptions {
    LoadOptions {
        environment: crate::environment(),
        reserved_variables: RESERVED_VARIABLES.to_vec(),
        machine_name: host::host_name().ok(),
        ..LoadOptions::default()
    }
}

/// Environment variables that the binary uses for other purposes than overriding configuration
/// keys.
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

pub(crate) async fn run(arguments: Arguments, apps: Vec<Arc<dyn App>>) -> Result<ExitCode> {
    if let Some(Command::ObfuscateConfig { file, write }) = &arguments.command {
        return obfuscate_config(&arguments.location, file.as_deref(), write.as_ref());
    }
    // Control socket commands do not load the configuration, so they need no access to its secrets.
    let location = &arguments.location;
    match arguments.command {
        Some(Command::Health) => return Ok(check_health(location).await),
        Some(Command::Status) => {
            return run_control_command(location, ControlRequest::Status).await;
        }
        Some(Command::Promote { force }) => {
            return run_control_command(location, ControlRequest::Promote { force }).await;
        }
        Some(Command::Handover) => {
            return run_control_command(location, ControlRequest::HandOver).await;
        }
        _ => {}
    }
    let configuration = arguments
        .location
        .load_configuration(arguments.on_unknown_config_keys.unwrap_or_default());
    if arguments.command.is_none() {
        // The exit code must show a supervisor whether restarting can help.
        let served = match configuration {
            Ok(mut configuration) => {
                configuration.pause_all_flows |= arguments.pause_all_flows;
                configuration.read_only |= arguments.readonly_mode;
                serve(arguments, configuration, apps).await
            }
            Err(error) => return Ok(report_failure(&error, FailureReason::CONFIGURATION)),
        };
        return Ok(served.unwrap_or_else(|error| report_failure(&error, explain::classify(&error))));
    }
    let configuration = configuration?;
    match arguments.command {
        Some(Command::ValidateConfiguration) => {
            crate::print_valid_configuration(&configuration.findings);
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::GenerateNodeInfo) => {
            let file = quorate_node::write_node_info(&configuration, &Clock::system())?;
            show!("{}", file.display());
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::RenewCertificates) => {
            let now = UnixTime(Clock::system().now_seconds());
            let expires = renew_certificates(&configuration.key_options(), now)?;
            let dir = configuration.certificates_directory.display();
            show!("New certificates were written to {dir}. The earliest expiry is {expires}.");
            show!("The previous key stores are kept in the same directory as *{BACKUP_SUFFIX}.");
            show!(
                "Copy the directory to the node's other instances, then restart every \
                 instance. Certificates are read only at startup."
            );
            let info = node_info_file(&configuration.my_legal_name);
            let info = configuration.base_directory.join(info);
            show!(
                "The node then writes a new {} file. Copy it to the other nodes' \
                 additional-node-infos. Their current copy is valid only until the previous \
                 certificates expire.",
                info.display()
            );
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::GenerateRpcSslSettings(arguments)) => {
            crate::rpc_ssl::run(&arguments, &configuration.base_directory)
        }
        Some(Command::Hsm { command }) => run_hsm_command(&configuration, &command),
        // These cases were handled above.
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

fn run_hsm_command(configuration: &NodeConfiguration, command: &HsmCommand) -> Result<ExitCode> {
    let services = &configuration.crypto_services;
    if services.identity.is_none() && services.tls.is_none() {
        bail!(
            "no HSM is configured: set cryptoServiceName = PKCS11 and cryptoServiceConf in \
             {FILE_NAME}"
        );
    }
    let keys = match command {
        HsmCommand::List => hsm::list(services)?,
        HsmCommand::Generate => {
            let notary = configuration.notary.as_ref();
            let with_service = notary.is_some_and(|notary| notary.service_legal_name.is_some());
            hsm::generate(services, with_service)?
        }
    };
    for entry in keys {
        let purpose = match entry.purpose {
            Some(KeyPurpose::NodeCa) => "node CA",
            Some(KeyPurpose::LegalIdentity) => "legal identity",
            Some(KeyPurpose::NotaryService) => "notary service",
            Some(KeyPurpose::Tls) => "TLS",
            None => "not used by this node",
        };
        let suffix = if entry.generated {
            ", newly generated"
        } else {
            ""
        };
        let (token, key) = (&entry.token, &entry.key);
        show!(
            "{token}  {}  {}  ({purpose}{suffix})",
            key.label,
            key.public
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `obfuscate-config`. The file is treated as plain text, so it need not be a complete
/// configuration.
fn obfuscate_config(
    location: &NodeLocation,
    file: Option<&Path>,
    write: Option<&Option<PathBuf>>,
) -> Result<ExitCode> {
    let Some(key) = location.obfuscation_key() else {
        bail!(
            "no passphrase given: set {PASSPHRASE_VARIABLE}, and optionally a seed in \
             {SEED_VARIABLE}"
        );
    };
    let configured = location.config_file.as_deref();
    let default = location.base_directory.join(FILE_NAME);
    let file = file.or(configured).unwrap_or(&default);
    let target = write.map(|target| target.as_deref().unwrap_or(file));
    crate::obfuscate::run(&key, file, target)
}

/// Reports a fatal node error on standard error and in the log, and returns the matching exit code.
fn report_failure(error: &anyhow::Error, reason: FailureReason) -> ExitCode {
    let error = error_chain(error.as_ref());
    // Standard error may already be closed.
    let _ = writeln!(
        io::stderr(),
        "quorate: {error} {}",
        explain::error_code_hint(reason)
    );
    tracing::error!(error, code = reason.code, "the node cannot run");
    explain::exit_code(reason)
}

/// Starts the node and runs it until it stops.
async fn serve(
    arguments: Arguments,
    configuration: NodeConfiguration,
    apps: Vec<Arc<dyn App>>,
) -> Result<ExitCode> {
    let started = Instant::now();
    // This comes before logging starts, because the log file belongs to the other process.
    let check_not_running = || async { control::check_not_running(&configuration.base_directory) };
    let is_running = |error: &NodeError| matches!(error, NodeError::AlreadyRunning { .. });
    if check_not_running()
        .await
        .is_err_and(|error| is_running(&error))
    {
        let timeout = in_use::TIMEOUT;
        let message = "another node is using this directory";
        let _ = writeln!(
            io::stderr(),
            "quorate: {message}; waiting up to {timeout:?} for it to exit"
        );
    }
    in_use::retry(is_running, check_not_running).await?;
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
            max_rotated_files: logging.kept_files,
        }),
        layout: if logging.json {
            telemetry::Layout::Json
        } else {
            telemetry::Layout::Corda
        },
        metrics: None,
    })?;

    print_banner();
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

    let mut apps = crate::applications(apps);
    if arguments.demonstrate_theft {
        apps.push(std::sync::Arc::new(quorate_devtools::demo::Thief));
    }

    let tasks = Tasks::new("");
    let metrics = Metrics::new();
    let health = Health::new();
    let readiness = Readiness::new();
    if let Some(address) = &configuration.operations_address {
        let address = address.to_string();
        let server = in_use::retry_bind(|| Listener::bind("operations endpoint", &address)).await?;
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
        http::serve(server, &tasks, operations.router());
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
    let manager = ServiceManager::from_environment();
    manager.spawn_heartbeat(node.control(), Clock::system(), &tasks);
    let shutdown = tasks.shutdown().clone();
    // The startup time is measured from process start, unless the node first had to wait as a
    // standby or for an error to clear.
    let mut starting = Some(started);
    let result = node
        .run(&tasks, |milestone| match milestone {
            LifecycleEvent::DatabaseUnavailable(error) => {
                starting = None;
                let (cause, hint) = (
                    error_chain(&error),
                    explain::error_code_hint(error.reason()),
                );
                manager.notify_ready(&format!("cannot serve: {cause}"));
                show!(
                    "Node for \"{organisation}\" cannot serve and will keep retrying: \
                     {cause} {hint}"
                );
            }
            LifecycleEvent::Standby {
                holder,
                expires_in,
                waits_for_promotion,
            } => {
                starting = None;
                manager.notify_ready(&format!("standby: {holder} holds the lease"));
                show!(
                    "Node for \"{organisation}\" is on standby: {holder} holds the lease, \
                     which expires in {:.1} s without a heartbeat",
                    expires_in.as_secs_f64()
                );
                if waits_for_promotion {
                    show!("It takes over only after you run `quorate node promote`");
                }
            }
            LifecycleEvent::ReadOnly { rpc, web } => {
                manager.notify_ready(&format!("read-only: RPC {rpc}"));
                show!("RPC connection address            : {rpc}");
                if let Some(web) = web {
                    show!("Web address                       : {web}");
                }
                show!(
                    "Node for \"{organisation}\" is read-only: it serves queries, and peers \
                     cannot connect to it"
                );
            }
            LifecycleEvent::SteppedDown { reason } => {
                starting = None;
                manager.notify_ready(&format!("standby: {reason}"));
                show!("Node for \"{organisation}\" is no longer active: {reason}");
            }
            LifecycleEvent::Active {
                addresses,
                generation,
                startup_time: elapsed,
            } => {
                let elapsed = starting.take().map_or(elapsed, |started| started.elapsed());
                manager.notify_ready(&format!(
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
                    elapsed.as_secs_f64()
                );
            }
        })
        .await;
    let (reason, failure) = (shutdown.reason(), shutdown.failure::<NodeError>());
    let report = tasks.stop(STOP_TIMEOUT).await;
    if !report.is_clean() {
        tracing::warn!(%report, "some tasks had not finished at shutdown");
    }
    result?;
    let reason = reason.unwrap_or_else(|| "the node exited without a shutdown request".to_owned());
    if reason == STOPPED_BY_SIGNAL || reason.starts_with("an operator") {
        show!("Node for \"{organisation}\" has stopped: {reason}");
        tracing::info!(reason, "the node has stopped");
        return Ok(ExitCode::SUCCESS);
    }
    // The shutdown was not requested, so report it like a startup failure, with an error code.
    match failure {
        Some(failure) => Err(failure.into()),
        None => bail!(reason),
    }
}

/// Sends a request to the running instance's control socket and prints the response.
async fn run_control_command(location: &NodeLocation, request: ControlRequest) -> Result<ExitCode> {
    let response = query_node(&location.base_dir()?, &request, CONTROL_TIMEOUT).await?;
    show!("role: {}", response.role);
    if let Some(report) = response.report.as_object() {
        for (name, value) in report.iter().filter(|(name, _)| *name != "status") {
            show!("{name}: {}", value.to_string().trim_matches('"'));
        }
    }
    if !response.message.is_empty() {
        show!("{}", response.message);
    }
    Ok(if response.ok {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Sends a request to the running instance's control socket. The timeout is needed because a
/// suspended process accepts the connection but never responds.
async fn query_node(
    base: &Path,
    request: &ControlRequest,
    timeout: Duration,
) -> Result<ControlResponse> {
    let response = control::send_request(base, request);
    match tokio::time::timeout(timeout, response).await {
        Ok(response) => Ok(response?),
        Err(_) => bail!(
            "the node did not respond within {} s: it is suspended or hung",
            timeout.as_secs()
        ),
    }
}

/// The Nagios plugin exit code for a warning.
const WARNING: u8 = 1;
const CRITICAL: u8 = 2;
const UNKNOWN: u8 = 3;

/// Prints a one-line health report and returns a Nagios plugin exit code: 0 if healthy, 1 if
/// starting, stopping, draining or handed over, 2 if unhealthy and 3 if unknown.
async fn check_health(location: &NodeLocation) -> ExitCode {
    let base = match location.base_dir() {
        Ok(base) => base,
        Err(error) => {
            show!("QUORATE UNKNOWN - {error:#}");
            return ExitCode::from(UNKNOWN);
        }
    };
    let response = query_node(&base, &ControlRequest::Check, HEALTH_CHECK_TIMEOUT).await;
    let name = display_name(location, &base, response.as_ref().ok());
    let (code, level, text) = match response {
        Ok(response) => {
            let (role, message) = (response.role.clone(), response.message.clone());
            let has_flag = |flag: &str| response.report.get(flag) == Some(&true.into());
            // A node that is draining or has handed over is healthy but accepts no new work.
            let idle = has_flag("draining") || has_flag("handedOver");
            match watchdog::health_from_response(response) {
                NodeHealth::Healthy if idle => (WARNING, "WARNING", message),
                NodeHealth::Healthy => (0, "OK", format!("{role}, {message}")),
                NodeHealth::Transitioning => (WARNING, "WARNING", message),
                NodeHealth::Blocked(cause) => (CRITICAL, "CRITICAL", format!("{role}, {cause}")),
                NodeHealth::Failed(cause) => (CRITICAL, "CRITICAL", cause),
            }
        }
        // Lacking permission to open the control socket does not mean that the node is unhealthy.
        Err(error) if is_permission_denied(&error) => (UNKNOWN, "UNKNOWN", format!("{error:#}")),
        Err(error) => (CRITICAL, "CRITICAL", error.to_string()),
    };
    show!("QUORATE {level} - {name}: {text}");
    ExitCode::from(code)
}

/// Returns the node's name for the health report. Uses the organisation reported by the node, then
/// the one in its configuration, and finally the base directory.
fn display_name(
    location: &NodeLocation,
    base: &Path,
    response: Option<&ControlResponse>,
) -> String {
    let reported =
        response.and_then(|response| response.report.get("node")?.as_str()?.parse().ok());
    let configured = || {
        let configuration = location.load_configuration(OnUnknownKeys::Ignore).ok()?;
        Some(configuration.my_legal_name)
    };
    reported.or_else(configured).map_or_else(
        || base.display().to_string(),
        |name: X500Name| name.organisation().to_owned(),
    )
}

fn is_permission_denied(error: &anyhow::Error) -> bool {
    let unreachable = error.downcast_ref::<control::UnreachableError>();
    unreachable.is_some_and(|error| error.source.kind() == io::ErrorKind::PermissionDenied)
}

/// The shutdown reason for SIGTERM and SIGINT.
pub(crate) const STOPPED_BY_SIGNAL: &str = "received a termination signal";

/// Requests the shutdown of `tasks` when the process receives SIGTERM or SIGINT.
pub(crate) fn stop_on_signals(tasks: &Tasks) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("signals", async move {
        tokio::select! {
            _ = terminate.recv() => shutdown.request(STOPPED_BY_SIGNAL),
            _ = interrupt.recv() => shutdown.request(STOPPED_BY_SIGNAL),
            () = shutdown.requested() => {}
        }
    });
    Ok(())
}

pub(crate) fn print_banner() {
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
