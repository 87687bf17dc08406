//! Assembles and starts an orderer.
//!
//! [`Orderer::start`] works in stages. It loads and validates the files that the configuration
//! refers to, binds all ports, opens all channels on disk, and only then starts to serve. The
//! exception is the operations endpoint, which responds as soon as it is bound so that a slow
//! startup is not mistaken for a dead process.
//!
//! [`Orderer`] is the handle to the running orderer. The orderer stops when its tasks stop. Call
//! [`Orderer::sync_ledgers`] after that.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use quorate_blockstore::{Ledgers, StoreError};
use quorate_consensus::disk::DirectoryDisk;
use quorate_consensus::{Wal, WalError, WalOptions};
use quorate_fabric::msp::{LocalMsp, MspDirError, Signer};
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{
    CertificateSummary, ClientAuth, ClientTls, Credentials, MutualTlsError, Roots, ServerTls,
};
use quorate_identity::x509::{self, Certificate, ChainOptions, ExtendedUsage, Pool};
use quorate_orderer_admin::status::{CertificateExpiry, OrdererOverview, STARTING};
use quorate_runtime::operations::{Health, Operations, Readiness, ReadinessReport, Version};
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_runtime::telemetry::LogControl;
use quorate_runtime::{Clock, Entropy, Tasks, in_use, listener};
use serde_json::json;
use tonic::service::Routes;
use tracing::{info, warn};

use crate::api::broadcast::{Broadcast, MessageValidator};
use crate::api::deliver::{DeliverOptions, DeliverService};
use crate::api::participation::{self, ChannelStatus};
use crate::api::{throttle, trace};
use crate::channel::Ack;
use crate::channel::checks::ValidationRules;
use crate::cluster::{Transport, TransportOptions, track_expiry};
use crate::config::{self, BootstrapMethod, MetricsProvider, Options, OptionsError, Tls};
use crate::metrics::{InstrumentedDisk, OrdererMetrics};
use crate::ops::endpoint::OperationsApi;
use crate::ops::{maintenance, statsd};
use crate::registrar::replication::{PullerContext, PullerOptions};
use crate::registrar::{
    BootstrapBlock, BootstrapError, Incarnations, Registrar, RegistrarContext, RegistrarError,
    TrustStore, flatten,
};
use crate::transport::grpc::AtomicBroadcastServer;
use crate::transport::https;
use crate::transport::listener::{ListenError, Listener, ListenerOptions};

const LOG_TARGET: &str = "orderer.common.server";

/// How long incoming connections are left queued during startup. After this period they are closed
/// until the orderer is ready.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How long shutdown waits for other consenters to take over the channels that this orderer leads.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// The subdirectory of `Consensus.WALDir` that holds the WAL shared by all channels. The name is
/// not a valid channel name, so it cannot collide with one.
const WAL_SUBDIR: &str = "_log";

/// The ALPN identifier of HTTP/2, which gRPC uses.
const ALPN_HTTP2: &[u8] = b"h2";

/// The configuration and runtime services needed to start an orderer.
pub struct OrdererContext {
    /// The orderer's configuration.
    pub options: Options,
    /// The release version and commit of this build.
    pub version: Version,
    /// The handle for reading and changing log levels.
    pub logs: LogControl,
    /// The metrics that the orderer updates and exports.
    pub metrics: OrdererMetrics,
    /// The clock for timestamps and timers.
    pub clock: Clock,
    /// The source of randomness.
    pub entropy: Entropy,
    /// The owner of all tasks that the orderer spawns.
    pub tasks: Tasks,
}

/// An error that prevents an orderer from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OrdererError {
    /// The configuration is invalid or contradictory.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A file that the configuration refers to cannot be read.
    #[error("{key}: cannot read {}", .path.display())]
    ReadFile {
        /// The configuration key that refers to the file.
        key: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// TLS is enabled, but the certificate or the private key is not configured.
    #[error("{key}: Certificate and PrivateKey must be set because TLS is enabled")]
    MissingTlsFiles {
        /// The configuration section that lacks the setting.
        key: &'static str,
    },
    /// A TLS certificate, key or CA file is invalid.
    #[error("{section}: invalid TLS certificate, key or CA file")]
    Tls {
        /// The configuration section that refers to the file.
        section: &'static str,
        /// The reason why the file is invalid.
        #[source]
        source: MutualTlsError,
    },
    /// The local MSP directory cannot be loaded.
    #[error("General.LocalMSPDir: failed to get local MSP identity")]
    Msp(#[from] MspDirError),
    /// The orderer's signing certificate has expired.
    #[error(
        "the signing identity expired {days} day(s) ago; renew the certificate in General.LocalMSPDir, or set \
         General.Authentication.NoExpirationChecks"
    )]
    IdentityExpired {
        /// The number of whole days since the certificate expired.
        days: i64,
    },
    /// A gRPC port cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The port of the operations or admin endpoint cannot be bound.
    #[error(transparent)]
    Bind(#[from] listener::BindError),
    /// The ledger directory cannot be opened.
    #[error("cannot open the ledgers in FileLedger.Location")]
    Ledgers(#[from] StoreError),
    /// The WAL cannot be opened.
    #[error(
        "Consensus.WALDir: cannot open the WAL. If the disk is healthy and the WAL is \
         corrupt, move the directory {} away, on one orderer at a time. The orderer then does \
         not take part in elections until a leader has restored the entries that it may have \
         acknowledged",
        .dir.display()
    )]
    Wal {
        /// The WAL directory.
        dir: PathBuf,
        /// The reason why the WAL cannot be opened.
        #[source]
        source: WalError,
    },
    /// A data directory cannot be created or opened.
    #[error("{key}: cannot create or open the directory {}", .path.display())]
    CreateDir {
        /// The configuration key that refers to the directory.
        key: &'static str,
        /// The path of the directory.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The registrar cannot open the channels on disk.
    #[error("cannot open the channels")]
    Registrar(#[from] RegistrarError),
    /// The system channel's bootstrap block is invalid.
    #[error("General.BootstrapFile: failed validating bootstrap block {}", .path.display())]
    Bootstrap {
        /// The path of the bootstrap block file.
        path: PathBuf,
        /// The reason why the block is invalid.
        #[source]
        source: BootstrapError,
    },
    /// The system channel's bootstrap block file cannot be read.
    #[error(
        "General.BootstrapFile: cannot read {}, which must contain the system channel's \
         block when General.BootstrapMethod is `file`; to start without a system channel, set \
         General.BootstrapMethod to none",
        .path.display()
    )]
    BootstrapFile {
        /// The path of the bootstrap block file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A startup task panicked.
    #[error(transparent)]
    Panicked(#[from] quorate_runtime::tasks::TaskFailure),
}

/// The socket addresses on which an orderer listens.
#[derive(Debug, Clone)]
pub struct ListenAddresses {
    /// The gRPC address for clients, and for other orderers unless there is a separate cluster
    /// listener.
    pub general: SocketAddr,
    /// The address of the separate cluster listener for other orderers, if configured.
    pub cluster: Option<SocketAddr>,
    /// The address of the admin endpoint, which serves the channel participation API.
    pub admin: Option<SocketAddr>,
    /// The address of the operations endpoint, which serves health checks and metrics.
    pub operations: SocketAddr,
}

/// The handle to a running orderer.
pub struct Orderer {
    registrar: Registrar,
    ledgers: Ledgers,
    addresses: ListenAddresses,
    clock: Clock,
}

impl Orderer {
    /// Starts an orderer. All ports are serving when this function returns.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, a port cannot be bound, or the data on
    /// disk cannot be opened. At that point only the operations endpoint may have served requests.
    pub async fn start(context: OrdererContext) -> Result<Self, OrdererError> {
        let OrdererContext {
            options,
            version,
            logs,
            metrics,
            clock,
            entropy,
            tasks,
        } = context;
        let general = &options.general;
        let local = load_identity(general)?;
        check_expiry(&local, &options, &clock)?;
        track_expiry("enrollment", local.expires_at(), &clock, &tasks);
        let mut certificates = vec![("enrollment", local.expires_at())];
        let signer: Arc<dyn Signer> = Arc::new(local);
        let tls_configs = TlsConfigs::load(&options, &clock)?;
        for (role, not_after) in tls_configs.certificate_expiries() {
            track_expiry(role, not_after, &clock, &tasks);
            certificates.push((role, not_after));
        }

        // Bind the ports before changing anything on disk, so that a second process with the same
        // configuration fails here.
        let keepalive = &general.keepalive;
        let defaults = ListenerOptions::default();
        // Zero selects gRPC's default, which is also the listener's default.
        let non_zero = |time: Duration| (!time.is_zero()).then_some(time);
        let listener = |tls: Option<ServerTls>| ListenerOptions {
            tls,
            handshake_timeout: general.connection_timeout,
            keepalive_interval: non_zero(keepalive.server_interval).or(defaults.keepalive_interval),
            keepalive_timeout: non_zero(keepalive.server_timeout)
                .unwrap_or(defaults.keepalive_timeout),
            ..ListenerOptions::default()
        };
        let address = options.general_address();
        let bind = || Listener::bind(&address, listener(tls_configs.general.clone()));
        let general_listener = in_use::retry_bind(bind).await?;
        let cluster_listener = match &tls_configs.cluster {
            None => None,
            Some((address, tls)) => {
                let bind = || Listener::bind(address, listener(Some(tls.clone())));
                Some(in_use::retry_bind(bind).await?)
            }
        };
        let bind =
            || listener::Listener::bind("operations endpoint", &options.operations.listen_address);
        let operations_endpoint = in_use::retry_bind(bind).await?;
        let admin_endpoint = if options.channel_participation.enabled
            || !options.admin.listen_address.is_empty()
        {
            // Bind the endpoint even if the API is disabled, so that it can respond with 503.
            let bind = || listener::Listener::bind("admin endpoint", &options.admin.listen_address);
            Some(in_use::retry_bind(bind).await?)
        } else {
            None
        };

        // Start the operations endpoint now, so that supervisors get responses during the remaining
        // steps, which may be slow.
        let health = Health::new();
        let readiness = Readiness::new();
        let state = Arc::new(ArcSwap::from_pointee(OverviewState {
            registrar: None,
            certificates: certificates.clone(),
        }));
        metrics.set_version(&version.version);
        let serve_prometheus = options.metrics.provider == MetricsProvider::Prometheus;
        let operations = OperationsApi {
            overview: overview_provider(
                state.clone(),
                health.clone(),
                readiness.clone(),
                version.version.clone(),
                clock.clone(),
            ),
            shared: Operations {
                health: health.clone(),
                readiness: readiness.clone(),
                metrics: metrics.registry().clone(),
                logs,
                version,
                clock: clock.clone(),
            },
            metrics: serve_prometheus.then(|| metrics.clone()),
            entropy: entropy.clone(),
        };
        let operations_address = operations_endpoint.address();
        https::serve(
            operations_endpoint,
            &tasks,
            tls_configs.operations.clone(),
            operations.router(),
        );

        // Open the ledgers and the WAL.
        let (ledgers, incarnations, log, recovered) = in_use::retry(is_locked, || async {
            let (options, metrics, clock) = (options.clone(), metrics.clone(), clock.clone());
            let salt = entropy.bytes();
            blocking("opening the ledgers and the WAL", move || {
                open_storage(&options, &metrics, clock, salt)
            })
            .await?
        })
        .await?;
        maintenance::spawn_wal_metrics(&log, &metrics.maintenance, &clock, &tasks);
        health.register("WAL", {
            let log = log.clone();
            move || {
                let failure = log.failure().map(|failure| error_chain(failure));
                std::future::ready(failure.map_or(Ok(()), Err))
            }
        });
        let transport = Transport::new(
            TransportOptions::from_config(general),
            tls_configs.client.clone(),
            clock.clone(),
            entropy.clone(),
            &metrics,
            &tasks,
        );
        let rules = ValidationRules {
            no_expiration_checks: general.authentication.no_expiration_checks,
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let checker = MessageValidator::new(
            threads,
            rules,
            signer.clone(),
            entropy.clone(),
            clock.clone(),
        );
        let starting = Registrar::start(
            RegistrarContext {
                ledgers: ledgers.clone(),
                log: log.clone(),
                recovered: Mutex::new(recovered),
                incarnations,
                wal_dir: options.consensus.wal_dir.clone(),
                snapshot_dir: options.consensus.snap_dir.clone(),
                transport: transport.clone(),
                puller: PullerContext {
                    options: PullerOptions::from_config(general),
                    tls: tls_configs.client.clone(),
                    plaintext: !general.tls.enabled,
                    extra_roots: tls_configs.cluster_roots.clone(),
                    signer: signer.clone(),
                    clock: clock.clone(),
                    entropy: entropy.clone(),
                    tasks: tasks.clone(),
                },
                trust: tls_configs.trust.clone(),
                signer,
                checker: checker.clone(),
                own_certificate: tls_configs.own_certificate.clone(),
                rules,
                tick_override: options.consensus.tick_interval_override,
                eviction_suspicion: options.consensus.eviction_suspicion,
                refresh_interval: general.cluster.replication_background_refresh_interval,
                clock: clock.clone(),
                entropy: entropy.clone(),
                metrics: metrics.clone(),
            },
            &tasks,
        );
        // With a system channel, starting the registrar may take a long time.
        let registrar = tokio::select! {
            registrar = starting => registrar?,
            never = reject_connections(&general_listener, cluster_listener.as_ref(), &clock) => match never {},
        };
        // The trusted roots now include the TLS CAs from the channel configurations.
        if let Some(expiry) = tls_configs.earliest_ca_expiry(UnixTime(clock.now_seconds())) {
            track_expiry("TLS CA", expiry, &clock, &tasks);
            certificates.push(("TLS CA", expiry));
        }
        maintenance::set_certificate_metrics(&certificates, &metrics.maintenance);

        // Build the gRPC services.
        let channels = Arc::new(registrar.clone());
        let ack = match options.quorate.ack {
            config::Ack::Enqueued => Ack::Enqueued,
            config::Ack::Committed => Ack::Committed,
        };
        let broadcast = Broadcast::new(channels.clone(), checker, ack, &metrics.broadcast);
        let broadcast = throttle::broadcast(Arc::new(broadcast), &general.throttling, &clock);
        let deliver = DeliverService::new(
            channels.clone(),
            DeliverOptions {
                time_window: general.authentication.time_window,
                no_expiration_checks: general.authentication.no_expiration_checks,
                tls_binding: general.tls.enabled && general.tls.client_auth_required,
            },
            clock.clone(),
            &metrics.deliver,
        );
        let client_service = AtomicBroadcastServer::new(
            trace::broadcast(
                broadcast,
                options.debug.broadcast_trace_dir.as_deref(),
                &clock,
                &tasks,
            ),
            trace::deliver(
                Arc::new(deliver),
                options.debug.deliver_trace_dir.as_deref(),
                &clock,
                &tasks,
            ),
            usize::try_from(general.max_recv_msg_size).unwrap_or(usize::MAX),
            &metrics.grpc,
        )
        .max_response_bytes(usize::try_from(general.max_send_msg_size).unwrap_or(usize::MAX));
        let step_service = transport.service(channels.clone());

        let addresses = ListenAddresses {
            general: general_listener.address(),
            cluster: cluster_listener.as_ref().map(Listener::address),
            admin: admin_endpoint.as_ref().map(listener::Listener::address),
            operations: operations_address,
        };
        let routes = Routes::new(client_service);
        let grpc_metrics = &metrics.grpc;
        match cluster_listener {
            Some(listener) => {
                listener.serve(Routes::new(step_service), grpc_metrics, &tasks);
                general_listener.serve(routes, grpc_metrics, &tasks);
            }
            None => general_listener.serve(routes.add_service(step_service), grpc_metrics, &tasks),
        }
        if let Some(endpoint) = admin_endpoint {
            let router = participation::router(
                &options.channel_participation,
                channels.clone(),
                entropy.clone(),
            );
            https::serve(endpoint, &tasks, tls_configs.admin, router);
        }
        if options.metrics.provider == MetricsProvider::Statsd {
            statsd::start(&tasks, &options.metrics.statsd, metrics.clone());
        }
        state.store(Arc::new(OverviewState {
            registrar: Some(registrar.clone()),
            certificates,
        }));
        let readiness_registrar = registrar.clone();
        readiness.set_reporter(move || readiness_report(&readiness_registrar));
        info!(target: LOG_TARGET, "Beginning to serve requests");
        Ok(Self {
            registrar,
            ledgers,
            addresses,
            clock,
        })
    }

    /// Returns the addresses on which the orderer listens.
    pub fn addresses(&self) -> &ListenAddresses {
        &self.addresses
    }

    /// Prepares for a graceful shutdown by handing over the channels that this orderer leads,
    /// together with the messages that it has acknowledged. Call this before stopping the orderer's
    /// tasks. Takes at most three seconds.
    pub async fn transfer_leadership(&self) {
        tokio::select! {
            () = self.registrar.prepare_shutdown() => {}
            () = self.clock.sleep(LEADERSHIP_TRANSFER_TIMEOUT) => {
                warn!(target: LOG_TARGET, "Could not transfer the leadership of every channel within {} s; no \
                     committed data is lost",
                    LEADERSHIP_TRANSFER_TIMEOUT.as_secs());
            }
        }
    }

    /// Syncs all block files to disk. Call this after the orderer's tasks have stopped.
    ///
    /// Unsynced blocks could be recovered from the WAL, but syncing makes the block files complete
    /// on their own, so they can be copied safely. It also lets the next startup report a modified
    /// block as corruption instead of treating it as a torn write.
    pub async fn sync_ledgers(self) {
        let ledgers = self.ledgers;
        let synced = blocking("syncing the ledgers", move || ledgers.sync()).await;
        if let Err(reason) = flatten(synced) {
            warn!(target: LOG_TARGET, "Could not sync every ledger; the next startup will recheck the newest \
                 blocks: {reason}");
        }
    }
}

/// Builds the context with which a command-line tool pulls blocks from other orderers, using this
/// orderer's configuration and identity.
///
/// # Errors
/// Returns an error if the MSP identity or the TLS files cannot be loaded.
pub fn puller_context(
    options: &Options,
    clock: &Clock,
    entropy: &Entropy,
    tasks: &Tasks,
) -> Result<PullerContext, OrdererError> {
    let tls_configs = TlsConfigs::load(options, clock)?;
    Ok(PullerContext {
        options: PullerOptions::from_config(&options.general),
        tls: tls_configs.client,
        plaintext: !options.general.tls.enabled,
        extra_roots: tls_configs.cluster_roots,
        signer: Arc::new(load_identity(&options.general)?),
        clock: clock.clone(),
        entropy: entropy.clone(),
        tasks: tasks.clone(),
    })
}

fn load_identity(general: &config::General) -> Result<LocalMsp, MspDirError> {
    LocalMsp::load_with_key_store(
        &general.local_msp_dir,
        &general.local_msp_id,
        &general
            .bccsp
            .key_store
            .clone()
            .unwrap_or_else(|| general.local_msp_dir.join("keystore")),
    )
}

/// Waits for [`STARTUP_GRACE_PERIOD`], then closes all incoming connections on both listeners until
/// the future is dropped.
async fn reject_connections(
    general: &Listener,
    cluster: Option<&Listener>,
    clock: &Clock,
) -> Infallible {
    clock.sleep(STARTUP_GRACE_PERIOD).await;
    match cluster {
        Some(cluster) => tokio::select! {
            never = general.reject_connections() => never,
            never = cluster.reject_connections() => never,
        },
        None => general.reject_connections().await,
    }
}

/// Builds the `/readyz` report, including the state of each channel for troubleshooting.
///
/// The orderer is ready if it serves every channel in which it is a consenter, each of these
/// channels has a leader, no channel has failed, and no channel is recovering from WAL loss. The
/// last condition protects rolling replacements: the next orderer must not be stopped until this
/// one counts towards the quorum.
pub(crate) fn readiness_report(registrar: &Registrar) -> ReadinessReport {
    let mut channels = serde_json::Map::new();
    let (mut all_have_leader, mut unavailable, mut failed) = (true, false, false);
    let mut recovering = Vec::new();
    for name in registrar.channels() {
        let Some(info) = registrar.info(&name) else {
            continue;
        };
        let leader = registrar.consenter(&name).map(|channel| {
            let leader = *channel.leader().borrow();
            all_have_leader &= leader != 0;
            if channel.is_recovering() {
                recovering.push(name.clone());
            }
            leader
        });
        unavailable |= registrar.is_degraded(&name);
        failed |= info.status == ChannelStatus::Failed;
        let entry = json!({
            "consensusRelation": info.consensus_relation.as_str(),
            "status": info.status.as_str(),
            "height": info.height,
            "leader": leader,
        });
        channels.insert(name, entry);
    }
    let status = match (failed, unavailable, recovering.is_empty(), all_have_leader) {
        (true, ..) => "failed",
        (false, true, ..) => "unavailable",
        (false, false, false, _) => "recovering",
        (false, false, true, false) => "leaderless",
        (false, false, true, true) => "serving",
    };
    let ready_report = ReadinessReport::new(status == "serving", status)
        .with_detail("channels", serde_json::Value::Object(channels));
    if recovering.is_empty() {
        return ready_report;
    }
    ready_report.with_detail(
        "reason",
        format!(
            "this orderer has no WAL for channel {} and is waiting for a leader to restore \
             it. A Quorate leader does so automatically. A Fabric leader does so only after \
             an election, so restart that leader, provided that a majority of the consenters \
             still have their WALs. Do not replace another orderer until this one has \
             recovered",
            recovering.join(", ")
        ),
    )
}

/// The state that `/healthz/detailed` reports in addition to the health checks.
struct OverviewState {
    /// The registrar, or `None` until all channels are open.
    registrar: Option<Registrar>,
    /// The role and expiry time of each of this orderer's certificates.
    certificates: Vec<(&'static str, UnixTime)>,
}

/// Returns the function that builds the response of `/healthz/detailed`.
fn overview_provider(
    state: Arc<ArcSwap<OverviewState>>,
    health: Health,
    readiness: Readiness,
    version: String,
    clock: Clock,
) -> crate::ops::endpoint::OverviewProvider {
    Arc::new(move || {
        // Read the readiness first, so that a ready orderer is never reported without its channels.
        let ready = readiness.report().ready;
        let (state, health, version) = (state.load_full(), health.clone(), version.clone());
        let now = clock.now_seconds();
        let certificates = state
            .certificates
            .iter()
            .map(|(role, UnixTime(expires))| CertificateExpiry {
                role: (*role).to_owned(),
                expires: *expires,
                seconds_left: expires.saturating_sub(now),
            })
            .collect();
        Box::pin(async move {
            let mut channels = BTreeMap::new();
            if let Some(registrar) = &state.registrar {
                for name in registrar.channels() {
                    if let Some(channel_overview) = registrar.overview(&name).await {
                        channels.insert(name, channel_overview);
                    }
                }
            }
            let checks = health.run().await;
            let healthy = checks.values().all(Result::is_ok);
            let status = match &state.registrar {
                None => STARTING,
                Some(_) if healthy => "OK",
                Some(_) => "Service Unavailable",
            };
            OrdererOverview {
                status: status.to_owned(),
                ready,
                version,
                checks: checks
                    .into_iter()
                    .map(|(name, outcome)| (name, outcome.err().unwrap_or_else(|| "OK".to_owned())))
                    .collect(),
                certificates,
                channels,
            }
        })
    })
}

type OpenedStorage = (
    Ledgers,
    Incarnations,
    Wal,
    BTreeMap<quorate_consensus::GroupId, quorate_consensus::RecoveredGroup>,
);

/// Saves the system channel's block from `General.BootstrapFile` as a join block, where the
/// registrar will find it. Does nothing if the orderer already has channels or join blocks.
fn bootstrap(general: &config::General, ledgers: &Ledgers) -> Result<(), OrdererError> {
    if general.bootstrap_method != BootstrapMethod::File {
        return Ok(());
    }
    if !ledgers.channels()?.is_empty() || !ledgers.join_blocks()?.is_empty() {
        info!(target: LOG_TARGET, "Not bootstrapping the system channel because of existing channels");
        return Ok(());
    }
    let path = general.bootstrap_file.clone();
    let bytes = match fs::read(&path) {
        Ok(bytes) => Bytes::from(bytes),
        Err(source) => return Err(OrdererError::BootstrapFile { path, source }),
    };
    let block = match BootstrapBlock::validate(&bytes) {
        Ok(block) => block,
        Err(source) => return Err(OrdererError::Bootstrap { path, source }),
    };
    if block.number == 0 {
        info!(target: LOG_TARGET, "Bootstrapping the system channel");
    } else {
        info!(target: LOG_TARGET, "Not bootstrapping the system channel because the bootstrap block number is {} (>0), replication is needed", block.number);
    }
    ledgers.save_join_block(&block.channel, &bytes)?;
    Ok(())
}

fn open_storage(
    options: &Options,
    metrics: &OrdererMetrics,
    clock: Clock,
    salt: [u8; 16],
) -> Result<OpenedStorage, OrdererError> {
    let wal = &options.consensus.wal_dir;
    let dirs = [
        ("FileLedger.Location", &options.file_ledger.location),
        ("Consensus.WALDir", wal),
        ("Consensus.SnapDir", &options.consensus.snap_dir),
    ];
    for (key, path) in dirs {
        fs::create_dir_all(path).map_err(|source| OrdererError::CreateDir {
            key,
            path: path.clone(),
            source,
        })?;
    }
    let ledgers =
        Ledgers::open_with_metrics(&options.file_ledger.location, metrics.ledger.per_chain())?;
    bootstrap(&options.general, &ledgers)?;
    let incarnations = Incarnations::open(&options.file_ledger.location)?;
    let dir = wal.join(WAL_SUBDIR);
    let disk = DirectoryDisk::open(&dir).map_err(|source| OrdererError::CreateDir {
        key: "Consensus.WALDir",
        path: dir,
        source,
    })?;
    let (log, recovered) = Wal::open(
        Arc::new(InstrumentedDisk::new(disk, &metrics.etcd, clock)),
        WalOptions::with_size_limit(options.quorate.max_wal_bytes, salt),
    )
    .map_err(|source| OrdererError::Wal {
        dir: wal.join(WAL_SUBDIR),
        source,
    })?;
    let recovered = recovered
        .into_iter()
        .map(|group| (group.group(), group))
        .collect();
    Ok((ledgers, incarnations, log, recovered))
}

/// Returns `true` if [`open_storage`] failed because another process holds the lock on the ledgers
/// or on the WAL.
fn is_locked(error: &OrdererError) -> bool {
    match error {
        OrdererError::Ledgers(StoreError::InUse { .. }) => true,
        OrdererError::CreateDir { source, .. } => source.kind() == io::ErrorKind::WouldBlock,
        _ => false,
    }
}

/// Returns an error if the signing certificate has expired, because blocks signed with it would be
/// rejected. Only logs a warning if expiry checks are disabled.
fn check_expiry(local: &LocalMsp, options: &Options, clock: &Clock) -> Result<(), OrdererError> {
    const DAY: i64 = 24 * 60 * 60;
    let seconds_left = local.expires_at().0 - clock.now_seconds();
    if seconds_left >= 0 {
        return Ok(());
    }
    let days = -seconds_left / DAY;
    if options.general.authentication.no_expiration_checks {
        warn!(target: LOG_TARGET, "The signing identity expired {days} day(s) ago");
        return Ok(());
    }
    Err(OrdererError::IdentityExpired { days })
}

/// The TLS configurations of all listeners and of the connections to other orderers.
struct TlsConfigs {
    general: Option<ServerTls>,
    /// The address and TLS configuration of the separate cluster listener, if there is one.
    cluster: Option<(String, ServerTls)>,
    client: Option<ClientTls>,
    admin: Option<ServerTls>,
    operations: Option<ServerTls>,
    trust: Arc<TrustStore>,
    cluster_roots: Vec<Certificate>,
    /// The parsed server certificate that this orderer presents to other orderers.
    own_certificate: Option<CertificateSummary>,
}

impl TlsConfigs {
    fn load(options: &Options, clock: &Clock) -> Result<Self, OrdererError> {
        let general = &options.general;
        let client_roots = read_files("General.TLS.ClientRootCAs", &general.tls.client_root_cas)?;
        let mut cluster_roots = read_files("General.Cluster.RootCAs", &general.cluster.root_cas)?;
        cluster_roots.extend(read_files("General.TLS.RootCAs", &general.tls.root_cas)?);
        let trust = TrustStore::new(client_roots, cluster_roots)
            .map(Arc::new)
            .map_err(tls_error("General.TLS and General.Cluster"))?;
        // At this point the roots come only from the configuration file, because no channel has
        // been loaded yet.
        let cluster_roots = trust.cluster().certificates();
        let cluster_listener = options.cluster_listener()?;
        let cluster_grace = match general.cluster.tls_handshake_time_shift {
            Duration::ZERO => general.tls.handshake_time_shift,
            grace => grace,
        };

        // On a port shared with the cluster service, a client certificate is requested but not
        // required. The Step service checks whether the certificate's public key belongs to a
        // consenter.
        let client_auth = match (general.tls.client_auth_required, &cluster_listener) {
            (true, _) => ClientAuth::Required,
            (false, None) => ClientAuth::Requested,
            (false, Some(_)) => ClientAuth::None,
        };
        let general_tls = server_tls(
            "General.TLS",
            &general.tls,
            client_auth,
            trust.clients(),
            clock,
            &[ALPN_HTTP2],
        )?;
        let cluster = match cluster_listener {
            None => None,
            Some(listener) => {
                let credentials = credentials(
                    "General.Cluster",
                    &listener.certificate,
                    &listener.private_key,
                )?;
                let tls = ServerTls {
                    credentials,
                    roots: trust.cluster(),
                    client_auth: ClientAuth::Required,
                    clock: wall_clock(clock),
                    grace: cluster_grace,
                    alpn: vec![ALPN_HTTP2.to_vec()],
                };
                Some((format!("{}:{}", listener.address, listener.port), tls))
            }
        };
        let presented = cluster
            .as_ref()
            .map(|(_, tls)| &tls.credentials)
            .or(general_tls.as_ref().map(|tls| &tls.credentials));
        let own_certificate = presented
            .map(|credentials| CertificateSummary::parse(credentials.certificate()))
            .transpose()
            .map_err(tls_error("General.TLS"))?;
        let client = if presented.is_some() {
            let (certificate, key) = options.cluster_client_cert_and_key()?;
            Some(ClientTls {
                credentials: Some(credentials("General.Cluster", &certificate, &key)?),
                roots: trust.cluster(),
                clock: wall_clock(clock),
                grace: cluster_grace,
                alpn: vec![ALPN_HTTP2.to_vec()],
            })
        } else {
            None
        };
        Ok(Self {
            general: general_tls,
            cluster,
            client,
            admin: endpoint_tls("Admin.TLS", &options.admin.tls, clock)?,
            operations: endpoint_tls("Operations.TLS", &options.operations.tls, clock)?,
            trust,
            cluster_roots,
            own_certificate,
        })
    }
}

impl TlsConfigs {
    /// Returns this orderer's TLS certificates, each with its role.
    fn own_certificates(&self) -> impl Iterator<Item = (&'static str, Certificate)> {
        let cluster = self.cluster.as_ref().map(|(_, tls)| &tls.credentials);
        let presented = [
            (
                "server TLS",
                self.general.as_ref().map(|tls| &tls.credentials),
            ),
            ("server TLS", cluster),
            (
                "client TLS",
                self.client
                    .as_ref()
                    .and_then(|tls| tls.credentials.as_ref()),
            ),
        ];
        presented.into_iter().filter_map(|(role, credentials)| {
            let certificate = Certificate::from_der(credentials?.certificate()).ok()?;
            Some((role, certificate))
        })
    }

    /// Returns the role and expiry time of each of this orderer's TLS certificates.
    fn certificate_expiries(&self) -> Vec<(&'static str, UnixTime)> {
        let certificates = self.own_certificates();
        certificates
            .map(|(role, certificate)| (role, certificate.not_after()))
            .collect()
    }

    /// Returns the earliest expiry time among the CAs that issued this orderer's TLS certificates,
    /// or `None` if no such CA is known. After that time, certificates from the CA are rejected
    /// regardless of their own validity, including those of other orderers.
    fn earliest_ca_expiry(&self, now: UnixTime) -> Option<UnixTime> {
        let roots: Pool = self.trust.cluster().certificates().into_iter().collect();
        let intermediates = Pool::new();
        let options = ChainOptions {
            roots: &roots,
            intermediates: &intermediates,
            at: now,
            // Include CAs that have already expired, so that they are reported too.
            grace: Duration::MAX,
            usage: ExtendedUsage::Any,
        };
        let expiries = self.own_certificates().filter_map(|(_, certificate)| {
            let chains = x509::build_chains(&certificate, &options).ok()?;
            let expiries = chains.iter().filter_map(|chain| {
                let ca_certificates = chain.iter().skip(1);
                ca_certificates.map(Certificate::not_after).min()
            });
            // A renewed CA may be trusted with both its old and its new certificate, so use the
            // later expiry.
            expiries.max()
        });
        expiries.min()
    }
}

fn wall_clock(clock: &Clock) -> quorate_identity::Clock {
    let clock = clock.clone();
    Arc::new(move || UnixTime(clock.now_seconds()))
}

fn endpoint_tls(
    section: &'static str,
    tls: &Tls,
    clock: &Clock,
) -> Result<Option<ServerTls>, OrdererError> {
    let pems = read_files(section, &tls.client_root_cas)?;
    let roots = Roots::from_pem(pems.iter().map(Vec::as_slice)).map_err(tls_error(section))?;
    let client_auth = if tls.client_auth_required {
        ClientAuth::Required
    } else if tls.client_root_cas.is_empty() {
        ClientAuth::None
    } else {
        ClientAuth::Optional
    };
    // Like Fabric's REST listeners, do not use ALPN. With ALPN, rustls would reject clients that
    // offer only other protocols, such as HTTP/1.0.
    server_tls(section, tls, client_auth, roots, clock, &[])
}

fn server_tls(
    section: &'static str,
    tls: &Tls,
    client_auth: ClientAuth,
    roots: Roots,
    clock: &Clock,
    protocols: &[&[u8]],
) -> Result<Option<ServerTls>, OrdererError> {
    if !tls.enabled {
        return Ok(None);
    }
    let missing = || OrdererError::MissingTlsFiles { key: section };
    let certificate = tls.certificate.as_deref().ok_or_else(missing)?;
    let key = tls.private_key.as_deref().ok_or_else(missing)?;
    Ok(Some(ServerTls {
        credentials: credentials(section, certificate, key)?,
        roots,
        client_auth,
        clock: wall_clock(clock),
        grace: tls.handshake_time_shift,
        alpn: protocols.iter().map(|protocol| protocol.to_vec()).collect(),
    }))
}

fn credentials(
    section: &'static str,
    certificate: &Path,
    key: &Path,
) -> Result<Credentials, OrdererError> {
    Credentials::from_pem(&read_file(section, certificate)?, &read_file(section, key)?)
        .map_err(tls_error(section))
}

fn tls_error(section: &'static str) -> impl Fn(MutualTlsError) -> OrdererError {
    move |source| OrdererError::Tls { section, source }
}

fn read_files(key: &'static str, files: &[PathBuf]) -> Result<Vec<Vec<u8>>, OrdererError> {
    files.iter().map(|file| read_file(key, file)).collect()
}

fn read_file(key: &'static str, path: &Path) -> Result<Vec<u8>, OrdererError> {
    fs::read(path).map_err(|source| OrdererError::ReadFile {
        key,
        path: path.to_owned(),
        source,
    })
}
