//! Assembles and starts an orderer.
//!
//! [`Orderer::start`] works in stages. It loads and validates the files that the configuration
//! refers to, binds all ports, opens all channels on disk, and only then starts to serve. The
//! exception is the operations endpoint, which responds as soon as it is bound so that a slow
//! startup is not mistaken for a dead process.
//!
//! [`Orderer`] is the handle to the running orderer. The orderer stops when its tasks stop. Call
//! [`Orderer::sync_ledgers`] after that.
//!
//! [`preflight()`] and [`export()`] reuse stages of the startup for a migration from or to Fabric.

mod expiries;
mod export;
mod identity;
mod preflight;
mod storage;
mod takeover;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use quorate_blockstore::{Ledgers, StoreError};
use quorate_consensus::WalError;
use quorate_fabric::msp::{MspDirError, Signer};
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{MutualTlsError, ServerTls};
use quorate_orderer_admin::status::{CertificateExpiry, OrdererOverview, STARTING};
use quorate_runtime::operations::{Health, Operations, Readiness, Version, describe_check};
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_runtime::telemetry::LogControl;
use quorate_runtime::{Clock, Entropy, Tasks, in_use, listener};
use tonic::server::NamedService as _;
use tonic::service::Routes;
use tracing::{info, warn};

use self::expiries::Expiries;
pub use self::export::{ExportError, ExportedChannel, export};
pub use self::identity::HsmKeyError;
use self::identity::LocalIdentity;
pub use self::preflight::{PreflightReport, preflight};
use self::storage::Storage;
pub use self::takeover::TakeoverError;
use self::tls::TlsConfigs;
use crate::api::broadcast::{Broadcast, MessageValidator};
use crate::api::deliver::{DeliverOptions, DeliverService};
use crate::api::participation;
use crate::api::{throttle, trace};
use crate::channel::Ack;
use crate::channel::checks::ValidationRules;
use crate::cluster::{StepService, Transport, TransportOptions};
use crate::config::{self, MetricsProvider, Options, OptionsError};
use crate::console::{self, ConsolePages, OrdererView, OverviewState};
use crate::metrics::OrdererMetrics;
use crate::ops::endpoint::{OperationsApi, OverviewProvider};
use crate::ops::{maintenance, statsd};
use crate::registrar::replication::{PullerContext, PullerOptions};
use crate::registrar::{
    BootstrapError, Registrar, RegistrarContext, RegistrarError, readiness_report,
};
use crate::transport::grpc::{AtomicBroadcastServer, health_service};
use crate::transport::https;
use crate::transport::listener::{ListenError, Listener, ListenerOptions};

const LOG_TARGET: &str = "orderer.common.server";

/// How long incoming connections are left queued during startup. After this period they are closed
/// until the orderer is ready.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How long shutdown waits for other consenters to take over the channels that this orderer leads.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// The pages of the web console. They are served only if `Quorate.Console.Enabled` is set.
    pub console: Option<ConsolePages>,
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
        /// The path of the file that cannot be read.
        path: PathBuf,
        /// The I/O error from reading the file.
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
        source: MutualTlsError,
    },
    /// A certificate by which other orderers know this one was replaced by one with another key.
    #[error(
        "{section}: the certificate has a new key, which identifies another consenter; run `quorate \
         channel consenter rotate` for each channel, and then restart this orderer"
    )]
    ConsenterKeyChanged {
        /// The configuration section that refers to the files.
        section: &'static str,
    },
    /// The local MSP directory cannot be loaded.
    #[error("General.LocalMSPDir: failed to get local MSP identity")]
    Msp(#[from] MspDirError),
    /// The signing key in the HSM cannot be used.
    #[error("General.BCCSP.PKCS11: cannot use the signing key in the HSM")]
    Hsm(#[from] HsmKeyError),
    /// The orderer's signing certificate has expired.
    #[error(
        "the signing identity expired {days} day(s) ago; renew the certificate in \
         General.LocalMSPDir, or set General.Authentication.NoExpirationChecks"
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
        source: WalError,
    },
    /// The Raft state that Fabric's orderer has left cannot be imported.
    #[error("cannot take over Fabric's files in Consensus.WALDir and Consensus.SnapDir")]
    Takeover(#[from] TakeoverError),
    /// A data directory cannot be created or opened.
    #[error("{key}: cannot create or open the directory {}", .path.display())]
    CreateDir {
        /// The configuration key that refers to the directory.
        key: &'static str,
        /// The path of the data directory that cannot be created or opened.
        path: PathBuf,
        /// The I/O error from creating or opening the directory.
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
        /// The I/O error from reading the bootstrap block file.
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
        let OrdererContext { options, metrics, clock, tasks, .. } = &context;
        let general = options.general.clone();
        let local =
            blocking("loading the identity", move || LocalIdentity::load(&general)).await??;
        check_expiry(&local, options, clock)?;
        let tls = TlsConfigs::load(options, clock)?;
        let mut certificates = vec![("enrollment", local.expires_at)];
        certificates.extend(local.ca_expires_at.map(|expiry| ("enrollment CA", expiry)));
        let mut expiries = Expiries::track(certificates, &tls, clock, tasks);

        // Bind the ports before changing anything on disk, so that a second process with the same
        // configuration fails here.
        let (ports, operations_port) = Ports::bind(options, &tls).await?;
        let addresses = ListenAddresses {
            general: ports.general.address(),
            cluster: ports.cluster.as_ref().map(Listener::address),
            admin: ports.admin.as_ref().map(listener::Listener::address),
            operations: operations_port.address(),
        };

        // Start the operations endpoint now, so that supervisors get responses during the remaining
        // steps, which may be slow.
        let state = Arc::new(ArcSwap::from_pointee(OverviewState {
            registrar: None,
            certificates: expiries.all(),
        }));
        let (health, readiness) = context.serve_operations(operations_port, &tls, state.clone());
        local.monitor(&health, clock, tasks);

        let storage = Storage::open(&context).await?;
        let ledgers = storage.ledgers.clone();
        let log = storage.log.clone();
        maintenance::spawn_wal_metrics(&log, &metrics.maintenance, clock, tasks);
        health.register("WAL", move || {
            let failure = log.failure().map(|failure| error_chain(failure));
            std::future::ready(failure.map_or(Ok(()), |reason| Err(reason.into())))
        });

        let resources = context.registrar_context(storage, local.signer, &tls);
        let transport = resources.transport.clone();
        let checker = resources.checker.clone();
        // With a system channel, starting the registrar may take a long time.
        let registrar = tokio::select! {
            registrar = Registrar::start(resources, tasks) => registrar?,
            never = ports.reject_connections(clock) => match never {},
        };
        // The trusted roots now include the TLS CAs from the channel configurations.
        expiries.add_tls_ca(&tls);

        let channels = Arc::new(registrar.clone());
        let mut routes = Routes::new(context.client_service(&channels, checker));
        let step_service = transport.service(channels.clone());
        let mut services = vec![AtomicBroadcastServer::NAME];
        if let Some(cluster) = ports.cluster {
            let health = health_service(vec![StepService::NAME]);
            cluster.serve(Routes::new(step_service).add_service(health), &metrics.grpc, tasks);
        } else {
            services.push(StepService::NAME);
            routes = routes.add_service(step_service);
        }
        ports.general.serve(routes.add_service(health_service(services)), &metrics.grpc, tasks);
        if let Some(port) = ports.admin {
            let api = &options.channel_participation;
            let entropy = context.entropy.clone();
            let router = participation::router(api, channels.clone(), entropy);
            https::serve(port, tasks, tls.admin.clone(), router);
        }
        if options.metrics.provider == MetricsProvider::Statsd {
            statsd::start(tasks, &options.metrics.statsd, metrics.clone());
        }
        let running = registrar.clone();
        let metrics = metrics.maintenance.clone();
        expiries.follow_renewals(tls, move |certificates| {
            maintenance::set_certificate_metrics(&certificates, &metrics);
            state.store(Arc::new(OverviewState { registrar: Some(running.clone()), certificates }));
        });
        readiness.set_reporter(move || readiness_report(&channels));
        info!(target: LOG_TARGET, "Beginning to serve requests");
        Ok(Self { registrar, ledgers, addresses, clock: context.clock })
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
                warn!(target: LOG_TARGET,
                    "Could not transfer the leadership of every channel within {} s; no committed \
                     data is lost", LEADERSHIP_TRANSFER_TIMEOUT.as_secs());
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
        let reason = match synced {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error_chain(&error),
            Err(failure) => failure.to_string(),
        };
        warn!(target: LOG_TARGET,
            "Could not sync every ledger; the next startup will recheck the newest blocks: \
             {reason}");
    }
}

impl OrdererContext {
    /// Starts the operations endpoint, and returns the handles through which the orderer updates
    /// its health and status reports.
    fn serve_operations(
        &self,
        port: listener::Listener,
        tls: &TlsConfigs,
        state: Arc<ArcSwap<OverviewState>>,
    ) -> (Health, Readiness) {
        let version = &self.version;
        let metrics = &self.metrics;
        let clock = &self.clock;
        let health = Health::new();
        let readiness = Readiness::new();
        metrics.set_version(&version.version);
        let serve_prometheus = self.options.metrics.provider == MetricsProvider::Prometheus;
        let shared = Operations {
            health: health.clone(),
            readiness: readiness.clone(),
            metrics: metrics.registry().clone(),
            logs: self.logs.clone(),
            version: version.clone(),
            clock: clock.clone(),
        };
        let operations = OperationsApi {
            overview: overview_provider(state.clone(), shared.clone()),
            shared: shared.clone(),
            metrics: serve_prometheus.then(|| metrics.clone()),
            entropy: self.entropy.clone(),
        };
        let router = operations.router();
        match self.console {
            Some(pages) if self.options.quorate.console_enabled => {
                let own = tls.own_certificate.as_ref();
                let pages = pages(OrdererView {
                    name: own.map_or("", |own| &own.common_name).into(),
                    state,
                    operations: shared,
                });
                let scheme = tls.operations.as_ref().map_or("http", |_| "https");
                info!(target: LOG_TARGET, "The console is at {scheme}://{}/console/", port.address());
                let operations = tls.operations.clone();
                let admin = tls.admin.clone();
                console::serve(port, &self.tasks, operations, admin, router, pages);
            }
            _ => https::serve(port, &self.tasks, tls.operations.clone(), router),
        }
        (health, readiness)
    }

    fn registrar_context(
        &self,
        storage: Storage,
        signer: Arc<dyn Signer>,
        tls: &TlsConfigs,
    ) -> RegistrarContext {
        let Self { options, metrics, clock, entropy, tasks, .. } = self;
        let general = &options.general;
        let transport = Transport::new(
            TransportOptions::from_config(general),
            tls.client.clone(),
            clock.clone(),
            entropy.clone(),
            metrics,
            tasks,
        );
        let rules =
            ValidationRules { no_expiration_checks: general.authentication.no_expiration_checks };
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let checker =
            MessageValidator::new(threads, rules, signer.clone(), entropy.clone(), clock.clone());
        RegistrarContext {
            ledgers: storage.ledgers,
            log: storage.log,
            recovered: Mutex::new(storage.recovered),
            incarnations: storage.incarnations,
            consensus: options.consensus.clone(),
            transport,
            puller: new_puller_context(general, tls, signer.clone(), clock, entropy, tasks),
            trust: tls.trust.clone(),
            signer,
            checker,
            own_certificate: tls.own_certificate.clone(),
            own_credentials: tls.own_credentials.clone(),
            rules,
            refresh_interval: general.cluster.replication_background_refresh_interval,
            clock: clock.clone(),
            entropy: entropy.clone(),
            metrics: metrics.clone(),
        }
    }

    /// Builds the gRPC service with Broadcast and Deliver.
    fn client_service(
        &self,
        channels: &Arc<Registrar>,
        checker: MessageValidator,
    ) -> AtomicBroadcastServer {
        let options = &self.options;
        let metrics = &self.metrics;
        let clock = &self.clock;
        let tasks = &self.tasks;
        let general = &options.general;
        let ack = match options.quorate.ack {
            config::Ack::Enqueued => Ack::Enqueued,
            config::Ack::Committed => Ack::Committed,
        };
        let broadcast = Broadcast::new(channels.clone(), checker, ack, &metrics.broadcast);
        let broadcast = throttle::broadcast(Arc::new(broadcast), &general.throttling, clock);
        let settings = DeliverOptions {
            time_window: general.authentication.time_window,
            no_expiration_checks: general.authentication.no_expiration_checks,
            tls_binding: general.tls.enabled && general.tls.client_auth_required,
        };
        let deliver =
            DeliverService::new(channels.clone(), settings, clock.clone(), &metrics.deliver);
        let trace_dir = options.debug.broadcast_trace_dir.as_deref();
        let broadcast = trace::broadcast(broadcast, trace_dir, clock, tasks);
        let trace_dir = options.debug.deliver_trace_dir.as_deref();
        let deliver = trace::deliver(Arc::new(deliver), trace_dir, clock, tasks);
        let max_request_bytes = usize::try_from(general.max_recv_msg_size).unwrap_or(usize::MAX);
        AtomicBroadcastServer::new(broadcast, deliver, max_request_bytes, &metrics.grpc)
            .max_response_bytes(usize::try_from(general.max_send_msg_size).unwrap_or(usize::MAX))
    }
}

/// The ports that are bound but do not serve until all channels are open.
struct Ports {
    general: Listener,
    cluster: Option<Listener>,
    admin: Option<listener::Listener>,
}

impl Ports {
    /// Binds all ports. The operations port is returned separately, because it serves at once.
    async fn bind(
        options: &Options,
        tls: &TlsConfigs,
    ) -> Result<(Self, listener::Listener), OrdererError> {
        let general = &options.general;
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
        let bind = || Listener::bind(&address, listener(tls.general.clone()));
        let general_listener = in_use::retry_bind(bind).await?;
        let cluster_listener = match &tls.cluster {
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
        let ports =
            Self { general: general_listener, cluster: cluster_listener, admin: admin_endpoint };
        Ok((ports, operations_endpoint))
    }

    /// Waits for [`STARTUP_GRACE_PERIOD`], then closes all incoming connections on the gRPC ports
    /// until the future is dropped.
    async fn reject_connections(&self, clock: &Clock) -> ! {
        clock.sleep(STARTUP_GRACE_PERIOD).await;
        match &self.cluster {
            Some(cluster) => tokio::select! {
                never = self.general.reject_connections() => never,
                never = cluster.reject_connections() => never,
            },
            None => self.general.reject_connections().await,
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
    let tls = TlsConfigs::load(options, clock)?;
    let signer = LocalIdentity::load(&options.general)?.signer;
    let context = new_puller_context(&options.general, &tls, signer, clock, entropy, tasks);
    Ok(context)
}

fn new_puller_context(
    general: &config::General,
    tls: &TlsConfigs,
    signer: Arc<dyn Signer>,
    clock: &Clock,
    entropy: &Entropy,
    tasks: &Tasks,
) -> PullerContext {
    PullerContext {
        options: PullerOptions::from_config(general),
        tls: tls.client.clone(),
        plaintext: !general.tls.enabled,
        extra_roots: tls.cluster_roots.clone(),
        signer,
        clock: clock.clone(),
        entropy: entropy.clone(),
        tasks: tasks.clone(),
    }
}

/// Returns the function that builds the response of `/healthz/detailed`.
fn overview_provider(state: Arc<ArcSwap<OverviewState>>, shared: Operations) -> OverviewProvider {
    Arc::new(move || {
        // Read the readiness first, so that a ready orderer is never reported without its channels.
        let ready = shared.readiness.report().ready;
        let state = state.load_full();
        let health = shared.health.clone();
        let version = shared.version.version.clone();
        let now = shared.clock.now_seconds();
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
                    .map(|(name, outcome)| (name, describe_check(&outcome)))
                    .collect(),
                certificates,
                channels,
            }
        })
    })
}

/// Returns an error if the signing certificate has expired, because blocks signed with it would be
/// rejected. Only logs a warning if expiry checks are disabled.
fn check_expiry(
    local: &LocalIdentity,
    options: &Options,
    clock: &Clock,
) -> Result<(), OrdererError> {
    const DAY: i64 = 24 * 60 * 60;
    let seconds_left = local.expires_at.0 - clock.now_seconds();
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
