//! `quorate node`: runs a node until it is stopped. Start reading at [`run`].
//!
//! The submodules implement the other commands for a node's operator: the subcommands of
//! `quorate node`, and `quorate database`, `quorate notary` and `quorate explain`.

mod acknowledge;
pub(crate) mod apps;
mod archive;
mod auto_recovery;
mod backup;
pub(crate) mod configuration;
mod control;
pub(crate) mod database;
pub(crate) mod explain;
pub(crate) mod health;
mod heartbeat;
pub(crate) mod notary;
mod obfuscate;
mod ping;
mod recover;
pub(crate) mod registration;
mod verify;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use clap::{Args, Subcommand};
use quorate_flow::App;
use quorate_node::control::{NodeControl, check_not_running};
use quorate_node::{
    FailureReason, LifecycleEvent, Node, NodeError, NodeOptions, wait_for_databases,
};
use quorate_node_api::ConsoleHost;
use quorate_node_config::NodeConfiguration;
use quorate_runtime::config::OnUnknownKeys;
use quorate_runtime::listener::Listener;
use quorate_runtime::operations::{Health, Operations, Readiness, Version, require_token};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::telemetry::{self, FileOptions, LogSpec};
use quorate_runtime::{Clock, Entropy, Metrics, Tasks, host, in_use};
use quorate_storage::{Error as StoreError, SchemaError};

use self::configuration::NodeLocation;
use crate::exit::{Exit, UsageError};
use crate::service::{self, print_banner, stop_on_signals};

/// Timeout for stopping the tasks that run alongside the node, such as the operations endpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a node is prepared again after it has lost its database connection.
const PREPARE_RETRY_DELAY: Duration = Duration::from_millis(250);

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
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Check node.conf, and print each effective value with its source, except secrets
    ValidateConfiguration,
    /// Join a network: generate the node's keys and have the doorman certify them
    ///
    /// If the command is interrupted, run it again. For a node that is already registered, see
    /// `quorate keys renew` and `quorate keys replace`.
    Register(registration::Arguments),
    /// Write the node's signed node info file for other nodes. This confirms a change of the node's
    /// addresses
    GenerateNodeInfo,
    /// Delete the network map and the node infos from a stopped node's database. CRLs and the network
    /// parameters are kept
    ClearNetworkCache,
    /// Obfuscate the passwords in a configuration file
    ///
    /// Obfuscates the values that are marked as `<encrypt{…}>`. Prints the result unless --write is
    /// given.
    ObfuscateConfig(obfuscate::Arguments),
    /// Show which of the node's instances are active, on standby or down
    ///
    /// Asks the instance that is running in the base directory.
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Let the standby in the base directory take over after the active instance has failed
    ///
    /// The standby takes over when the lease expires or is released. Rejected in hot-hot mode.
    Promote {
        /// Take over immediately. The current lease holder is fenced and can no longer write
        #[arg(long)]
        force: bool,
    },
    /// Planned failover: make the active instance in the base directory hand over to a standby
    ///
    /// Without a standby, the node is unavailable for 30 seconds, after which this instance
    /// resumes. Rejected on a single instance and in hot-hot mode. Exits with code 3 if no instance is
    /// active yet.
    Handover,
    /// Choose the hot-warm instance that is active whenever it can be (failback)
    ///
    /// The instance takes over once it has been running for failbackDelay. The choice survives
    /// restarts.
    Prefer {
        /// A machine name, or MACHINE:DIRECTORY [default: the instance in the base directory]
        instance: Option<String>,
        /// Prefer no instance
        #[arg(long, conflicts_with = "instance")]
        none: bool,
    },
    /// Move an instance's work to the other instances, for maintenance. This is not Corda's flow
    /// draining mode
    ///
    /// The instance becomes a standby and closes its ports. It takes work again only if no other
    /// instance can. The command returns at once, so wait until `quorate node status` shows a standby
    /// before you stop it. The setting survives restarts.
    ///
    /// For Corda's flow draining mode, use `run setFlowsDrainingModeEnabled enabled: true` in
    /// `quorate shell`. To finish the running flows before a shutdown, use `quorate node stop
    /// --timeout`.
    Drain {
        /// A machine name, or MACHINE:DIRECTORY [default: the instance in the base directory]
        instance: Option<String>,
        /// Let the instance take work again
        #[arg(long)]
        off: bool,
    },
    /// Remove an instance that is down, such as a renamed one, from the node's lists
    RemoveInstance {
        /// A machine name, or MACHINE:DIRECTORY
        instance: String,
    },
    /// Stop the instance in the base directory, and wait until it has exited. Unfinished flows resume
    /// later, or on another instance
    Stop {
        /// First refuse new flows, and wait up to this long for the running ones. A hot-hot instance
        /// hands them over instead, unless it is the last one
        #[arg(long, value_name = "SECONDS")]
        timeout: Option<u32>,
    },
    /// Check that flows, messaging and the database work. Uses the exit codes of a Nagios plugin
    Health {
        /// Exit with 0 if a restart would not help. Use this in a probe that restarts the node
        #[arg(long)]
        liveness: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Check that peers respond, or that notaries sign
    ///
    /// Exits with code 1 if one of them fails, and with code 3 if nothing could be checked
    Ping(ping::Arguments),
    /// Back up the database, configuration, keys and network files of a running or stopped node
    ///
    /// The backup includes a checksum of each file, which `quorate node restore` verifies before it
    /// changes anything.
    ///
    /// Exits with code 3 if the backup was written, but the database is quarantined or has lost commits
    Backup(backup::BackupArguments),
    /// Load a backup into a stopped node. Afterwards, run `recover`
    ///
    /// The database stays quarantined until `quorate node recover` has run.
    Restore(backup::RestoreArguments),
    /// Fetch lost transactions from the other members and lift the quarantine, after a restore or a
    /// loss of data
    ///
    /// Unfinished flows are ended, unless --fetch-only is given. Exits with code 3 if something may
    /// still be missing
    Recover(recover::Arguments),
    /// Check the integrity of the ledger and the vault, or of archive files
    ///
    /// Verifies every transaction, and the vault against them and the notaries. The node may be
    /// running. Exits with code 1 if there is a fault, and with code 3 if something could not be
    /// checked
    Verify {
        /// Check the checksums, IDs and signatures of these archive files instead. Needs no node
        #[arg(long, value_name = "FILE", num_args = 1..)]
        archive: Vec<PathBuf>,
    },
    /// Clear the health warning after a recovery, or confirm that members have left permanently
    ///
    /// The node may be running.
    Acknowledge {
        /// What to acknowledge
        subject: acknowledge::Subject,
    },
    /// Shrink the database: move old history to files while the node serves, or import it again
    ///
    /// Only history that no live state needs is moved.
    Archive(archive::Arguments),
    /// Collect the configuration, health, metrics and recent logs in one archive, without secrets
    SupportBundle(backup::BundleArguments),
}

impl Arguments {
    /// Returns the base directory if these arguments run a node, or `None` if they select a
    /// subcommand.
    pub(crate) fn run_directory(&self) -> Option<&Path> {
        let runs = self.command.is_none();
        runs.then_some(self.location.base_directory.as_path())
    }
}

pub(crate) async fn run(mut arguments: Arguments, apps: Vec<Arc<dyn App>>) -> Result<ExitCode> {
    let command = arguments.command.take();
    let location = &arguments.location;
    let load = || location.load_configuration(arguments.on_unknown_config_keys.unwrap_or_default());
    let Some(command) = command else {
        // The exit code must show a supervisor whether restarting can help.
        let mut configuration = match load() {
            Ok(configuration) => configuration,
            Err(error) => return Ok(report_failure(&error, FailureReason::CONFIGURATION)),
        };
        configuration.pause_all_flows |= arguments.pause_all_flows;
        configuration.read_only |= arguments.readonly_mode;
        let served = serve(arguments, configuration, apps).await;
        return Ok(served.unwrap_or_else(|error| report_failure(&error, explain::classify(&error))));
    };
    if arguments.readonly_mode || arguments.pause_all_flows {
        bail!(UsageError("--readonly-mode and --pause-all-flows apply only to running the node"));
    }
    match command {
        Command::ValidateConfiguration => {
            let configuration = load()?;
            configuration.check_app_settings(&apps::installed(&configuration, apps))?;
            service::print_valid_configuration(&configuration.findings);
            Ok(ExitCode::SUCCESS)
        }
        Command::Register(arguments) => Box::pin(registration::register(arguments, load()?)).await,
        Command::GenerateNodeInfo => {
            let file = quorate_node::write_node_info(&load()?, &Clock::system())?;
            show!("{}", file.display());
            Ok(ExitCode::SUCCESS)
        }
        Command::ClearNetworkCache => {
            let clear = quorate_node::clear_network_cache;
            let count = recover::with_node_options(load()?, apps, clear).await?;
            show!("Cleared the network map cache, which had {count} node info(s).");
            Ok(ExitCode::SUCCESS)
        }
        Command::ObfuscateConfig(arguments) => obfuscate::run(arguments, location),
        Command::Status { json } => control::status(location, json).await,
        Command::Promote { force } => control::promote(location, force).await,
        Command::Handover => control::hand_over(location).await,
        Command::Prefer { none: true, .. } => {
            control::change(location, async |node| node.prefer_none().await).await
        }
        Command::Prefer { instance, .. } => {
            control::change(location, async |node| node.prefer(instance.as_deref()).await).await
        }
        Command::Drain { instance, off } => {
            control::change(location, async |node| {
                node.set_drained(instance.as_deref(), !off).await
            })
            .await
        }
        Command::RemoveInstance { instance } => {
            control::change(location, async |node| node.remove(&instance).await).await
        }
        Command::Stop { timeout } => control::stop(location, timeout).await,
        Command::Recover(arguments) => recover::run(arguments, load()?, apps).await,
        Command::Verify { archive } if !archive.is_empty() => archive::verify(&archive).await,
        Command::Verify { .. } => {
            let verified = recover::with_node_options(load()?, apps, verify::run).await;
            Ok(verified.unwrap_or_else(|error| Exit::Incomplete.report(error.as_ref())))
        }
        Command::Archive(arguments) => Box::pin(archive::run(arguments, load)).await,
        Command::Acknowledge { subject } => {
            let run = async |node| acknowledge::run(subject, node).await;
            recover::with_node_options(load()?, apps, run).await
        }
        Command::Health { liveness, json } => Ok(health::run(location, liveness, json).await),
        Command::Ping(arguments) => ping::run(arguments, location).await,
        Command::Backup(arguments) => backup::back_up(&arguments, &load()?).await,
        Command::Restore(arguments) => backup::restore(&arguments, location, load, apps).await,
        Command::SupportBundle(arguments) => {
            backup::write_support_bundle(arguments, &load()?).await
        }
    }
}

/// Reports a fatal node error on standard error and in the log, and returns the matching exit code.
fn report_failure(error: &anyhow::Error, reason: FailureReason) -> ExitCode {
    let error = error_chain(error.as_ref());
    let hint = explain::error_code_hint(reason);
    // Standard error may already be closed.
    let _ = writeln!(io::stderr(), "quorate: {error} {hint}");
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
    let check_not_running = || async { check_not_running(&configuration.base_directory) };
    let is_running = |error: &NodeError| matches!(error, NodeError::AlreadyRunning { .. });
    let checked = check_not_running().await;
    if checked.is_err_and(|error| is_running(&error)) {
        let timeout = in_use::TIMEOUT;
        let message = "another node is using this directory";
        let _ =
            writeln!(io::stderr(), "quorate: {message}; waiting up to {timeout:?} for it to exit");
    }
    in_use::retry(is_running, check_not_running).await?;
    let host = host::host_name().unwrap_or_else(|_| "localhost".to_owned());
    let log_directory = configuration.base_directory.join("logs");
    let log_file = log_directory.join(format!("node-{host}.log"));
    let logging = &configuration.logging;
    let logs = telemetry::init(&telemetry::Options {
        spec: arguments.logging_level.unwrap_or_else(|| logging.spec.clone()),
        console: arguments.log_to_console.then_some(telemetry::Level::Info),
        file: Some(FileOptions {
            path: log_file.clone(),
            max_bytes: logging.max_file_bytes,
            max_rotated_files: logging.kept_files,
        }),
        audit_file: Some((
            log_directory.join(format!("audit-{host}.jsonl")),
            logging.max_audit_file_bytes,
        )),
        layout: if logging.json { telemetry::Layout::Json } else { telemetry::Layout::Corda },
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
    service::report_warnings(&configuration.findings);
    let url = &configuration.database.url;
    show!("Database connection url is        : {url}");
    let addresses = configuration.advertised_addresses.iter();
    let advertised = Vec::from_iter(addresses.map(ToString::to_string)).join(", ");
    show!("Advertised P2P messaging addresses: {advertised}");

    service::raise_file_limit();
    let tasks = Tasks::new("");
    service::reopen_logs_on_sighup(&tasks)?;
    let metrics = Metrics::new();
    let health = Health::new();
    logs.register_health(&health);
    let readiness = Readiness::new();
    let console = ConsoleHost::new(quorate_console::node::router());
    if let Some(address) = &configuration.operations_address {
        let address = address.to_string();
        let server = in_use::retry_bind(|| Listener::bind("operations endpoint", &address)).await?;
        show!("Operations address                : {}", server.address());
        let operations = Operations {
            health: health.clone(),
            readiness: readiness.clone(),
            metrics: metrics.clone(),
            logs: logs.with_token_in(&configuration.base_directory),
            version: Version {
                version: crate::RELEASE.to_owned(),
                commit: crate::REVISION.to_owned(),
            },
            clock: Clock::system(),
        };
        let router = require_token(operations.router(), configuration.operations_token.as_ref());
        console.serve_operations(server, configuration.operations_proxies.clone(), &tasks, router);
    }
    if let Some(services) = &configuration.network_services {
        let url = &services.network_map_url;
        show!("Network map                       : {url} (the first start waits for it)");
    }
    let organisation = configuration.my_legal_name.organisation().to_owned();
    let mut starting = Some(started);
    let mut on_event = |event| report_event(event, &organisation, &mut starting);
    stop_on_signals(&tasks)?;
    let shutdown = tasks.shutdown().clone();
    let control = NodeControl::new(configuration.mutual_exclusion.enabled);
    let legal_name = &configuration.my_legal_name;
    control.listen(&configuration.base_directory, legal_name, &instance_release(), &tasks)?;
    heartbeat::spawn(control.clone(), Clock::system(), &tasks);

    let prepare = async || {
        if let Some(problem) = apps::find_omitted(&configuration, &apps).await? {
            return Ok(Err(problem));
        }
        let prepared = Node::prepare(NodeOptions {
            configuration: configuration.clone(),
            apps: apps::installed(&configuration, apps.clone()),
            release: instance_release(),
            revision: crate::REVISION.to_owned(),
            clock: Clock::system(),
            entropy: Entropy::system(),
            metrics: metrics.clone(),
            health: health.clone(),
            readiness: readiness.clone(),
            tasks: tasks.clone(),
            notary_log: Some(Arc::new(quorate_notary_cluster::connect)),
        });
        prepared.await.map(Ok)
    };
    let prepare_when_available = async {
        let mut is_retry = false;
        loop {
            let on_failure = |error| on_event(LifecycleEvent::DatabaseUnavailable(error));
            wait_for_databases(&configuration, &control, &health, &readiness, on_failure).await?;
            match prepare().await {
                Err(error) if is_interruption(&error, is_retry) => {
                    let reason = error_chain(&error);
                    tracing::warn!(reason, "the startup was interrupted and is repeated");
                }
                prepared => return prepared,
            }
            is_retry = true;
            tokio::time::sleep(PREPARE_RETRY_DELAY).await;
        }
    };
    let prepared = shutdown.run(Box::pin(prepare_when_available)).await;
    let node = match prepared.transpose()? {
        None => return Ok(stop_during_startup(&tasks).await),
        Some(Ok(node)) => node.with_control(control).with_console(console),
        Some(Err(problem)) => {
            let error = anyhow!(problem);
            return Ok(report_failure(&error, FailureReason::CONFIGURATION));
        }
    };
    let describe = |(name, version): &(String, u32)| format!("{name} (version {version})");
    let apps: Vec<String> = node.applications().iter().map(describe).collect();
    let count = apps.len();
    let apps = apps.join(", ");
    show!("Loaded {count} app(s)                  : {apps}");

    if let Some(delay) = configuration.database.auto_recover_after
        && !configuration.read_only
    {
        auto_recovery::spawn(node.store(), delay, &tasks);
    }
    let result = node.run(&tasks, &mut on_event).await;
    let reason = shutdown.reason();
    let failure = shutdown.failure::<NodeError>();
    let report = tasks.stop(STOP_TIMEOUT).await;
    if !report.is_clean() {
        tracing::warn!(%report, "some tasks had not finished at shutdown");
    }
    result?;
    let reason = reason.unwrap_or_else(|| "the node exited without a shutdown request".into());
    if reason.is_clean() {
        show!("Node for \"{organisation}\" has stopped: {reason}");
        tracing::info!(reason = reason.to_string(), "the node has stopped");
        return Ok(ExitCode::SUCCESS);
    }
    // The shutdown was not requested, so report it like a startup failure, with an error code.
    match failure {
        Some(failure) => Err(failure.into()),
        None => bail!("{reason}"),
    }
}

/// Returns whether preparing a node failed only because it lost a database connection.
fn is_interruption(error: &NodeError, is_retry: bool) -> bool {
    let (NodeError::Store(error) | NodeError::NotaryStore(error)) = error else {
        return false;
    };
    // The session of an interrupted migration keeps its lock until the server notices the loss.
    let is_locked = matches!(error, StoreError::Schema(SchemaError::Locked { .. }));
    error.is_disconnected() || (is_retry && is_locked)
}

/// Stops a node that received a termination signal before it was ready to run.
async fn stop_during_startup(tasks: &Tasks) -> ExitCode {
    tasks.stop(STOP_TIMEOUT).await;
    show!("The node has stopped before it finished starting");
    tracing::info!("the node has stopped before it finished starting");
    ExitCode::SUCCESS
}

/// Reports a change of the node's role on the console and to systemd, which considers the node
/// ready in every role, even if it cannot currently serve.
///
/// The startup time is measured from the process start in `starting`, unless the node first had to
/// wait as a standby or for an error to clear.
fn report_event(event: LifecycleEvent, organisation: &str, starting: &mut Option<Instant>) {
    let starting = starting.take();
    match event {
        LifecycleEvent::DatabaseUnavailable(error) => {
            let cause = error_chain(&error);
            let hint = explain::error_code_hint(error.reason());
            service::notify_ready(&format!("cannot serve: {cause}"));
            show!(
                "Node for \"{organisation}\" cannot serve and will keep retrying: {cause} {hint}"
            );
        }
        LifecycleEvent::Drained => {
            service::notify_ready("standby: it is drained");
            show!(
                "Node for \"{organisation}\" is on standby: it is drained until you run \
                 `quorate node drain --off`"
            );
        }
        LifecycleEvent::Standby { holder, expires_in, waits_for_promotion } => {
            service::notify_ready(&format!("standby: {holder} holds the lease"));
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
            let rpc = rpc.map_or_else(|| "none".to_owned(), |it| it.to_string());
            service::notify_ready(&format!("read-only: RPC {rpc}"));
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
            service::notify_ready(&format!("standby: {reason}"));
            show!("Node for \"{organisation}\" is no longer active: {reason}");
        }
        LifecycleEvent::Active { addresses, generation, startup_time: elapsed } => {
            let elapsed = starting.map_or(elapsed, |started| started.elapsed());
            let rpc = addresses.rpc.map_or_else(|| "none".to_owned(), |it| it.to_string());
            service::notify_ready(&format!(
                "active in generation {generation}: P2P {}, RPC {rpc}",
                addresses.p2p
            ));
            match addresses.p2p.port() {
                0 => show!("P2P messaging uses                : an external broker"),
                _ => show!("P2P messaging listens on          : {}", addresses.p2p),
            }
            show!("RPC connection address            : {rpc}");
            if let Some(web) = addresses.web {
                show!("Web address                       : {web}");
            }
            show!(
                "Node for \"{organisation}\" started up and registered in {:.2} sec \
                 (lease generation {generation})",
                elapsed.as_secs_f64()
            );
        }
    }
}

/// Returns the release that other instances see. The upgrade tests simulate later ones.
fn instance_release() -> String {
    fail::fail_point!("release", Option::unwrap_or_default);
    crate::RELEASE.to_owned()
}
