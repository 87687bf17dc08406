//! One ordering node, put together.
//!
//! [`Orderer::start`] goes in stages: everything that the configuration names is read and checked, every port is bound,
//! every channel on disk is opened; only then are the ports served. All but the operations endpoint: it answers as soon as
//! it is bound, so that nobody takes a long start for a dead process. [`Orderer`] is what remains to be asked while it runs.
//! It ends with its tasks; [`Orderer::settle`] comes after them.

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
use quorate_consensus::disk::Folder;
use quorate_consensus::{Log, LogError, LogOptions};
use quorate_fabric::msp::{FolderError, LocalMsp, Signer};
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{
    CertificateFacts, ClientAuth, ClientTls, Credentials, MutualTlsError, Roots, ServerTls,
};
use quorate_identity::x509::{self, Certificate, ChainOptions, ExtendedUsage, Pool};
use quorate_runtime::operations::{Health, Readiness, ReadyReport, Version};
use quorate_runtime::tasks::{blocking, chain};
use quorate_runtime::telemetry::LogControl;
use quorate_runtime::{Clock, Entropy, Tasks, in_use};
use serde_json::json;
use tonic::service::Routes;
use tracing::{info, warn};

use crate::admin::ChannelStatus;
use crate::broadcast::{Broadcast, Checker};
use crate::channel::Ack;
use crate::checks::Rules;
use crate::cluster::{Transport, TransportOptions, track_expiry};
use crate::deliver::{DeliverOptions, DeliverService};
use crate::grpc::AtomicBroadcastServer;
use crate::https::Endpoint;
use crate::listener::{ListenError, Listener, ListenerOptions};
use crate::metrics::{MeasuredDisk, OrdererMetrics};
use crate::operations::Operations;
use crate::options::{self, BootstrapMethod, MetricsProvider, Options, OptionsError, Tls};
use crate::registrar::{
    BootstrapBlock, BootstrapError, Incarnations, Premises, Registrar, RegistrarError, Trust,
    flatten,
};
use crate::replication::{PullerContext, PullerOptions};
use crate::status::{CertificateLife, Overview, STARTING};
use crate::store::{Ledgers, StoreError};
use crate::{admin, statsd, throttle, trace, upkeep};

const LOG: &str = "orderer.common.server";

/// Who calls while we start waits as long as this, and is turned away afterwards.
const SHORT_START: Duration = Duration::from_secs(1);

/// How long others may take to lead where this orderer did, before it ends all the same.
const RESIGNATION_PATIENCE: Duration = Duration::from_secs(3);

/// The folder of the shared consensus log in `Consensus.WALDir`. No channel can be called so.
const LOG_FOLDER: &str = "_log";

/// The protocol of gRPC, in TLS's terms.
const HTTP2: &[u8] = b"h2";

/// With what an orderer starts.
pub struct Parts {
    /// The configuration.
    pub options: Options,
    /// Release and revision.
    pub version: Version,
    /// The levels of the log.
    pub logs: LogControl,
    /// The metrics.
    pub metrics: OrdererMetrics,
    /// The time.
    pub clock: Clock,
    /// Randomness.
    pub entropy: Entropy,
    /// Owns everything that runs.
    pub tasks: Tasks,
}

/// An orderer cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OrdererError {
    /// Settings that do not fit together.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A file that the configuration names.
    #[error("{key}: cannot read {}", .path.display())]
    File {
        /// The key.
        key: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's words.
        #[source]
        source: io::Error,
    },
    /// A key that TLS needs.
    #[error("{key} must be set, since TLS is enabled there")]
    Missing {
        /// The key.
        key: &'static str,
    },
    /// TLS material.
    #[error("{section}: the TLS files cannot be used")]
    Tls {
        /// Where in the configuration.
        section: &'static str,
        /// Why.
        #[source]
        source: MutualTlsError,
    },
    /// The MSP folder.
    #[error("General.LocalMSPDir: failed to get local MSP identity")]
    Msp(#[from] FolderError),
    /// The signing certificate.
    #[error(
        "the signing identity expired {days} day(s) ago; renew the certificate in General.LocalMSPDir, or set \
         General.Authentication.NoExpirationChecks"
    )]
    Expired {
        /// How long ago.
        days: i64,
    },
    /// A port.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// Another port.
    #[error(transparent)]
    Bind(#[from] quorate_runtime::http::BindError),
    /// The ledgers.
    #[error("FileLedger.Location cannot be used")]
    Ledgers(#[from] StoreError),
    /// The consensus log.
    #[error(
        "Consensus.WALDir: the consensus log cannot be opened. If the disk is well and the log is not, move the folder {} \
         away, on one orderer at a time: this one then takes part in no election until a leader has given back what it may \
         have confirmed",
        .folder.display()
    )]
    Log {
        /// Its folder.
        folder: PathBuf,
        /// Why.
        #[source]
        source: LogError,
    },
    /// A folder.
    #[error("{key}: the folder {} cannot be created", .path.display())]
    Folder {
        /// The key.
        key: &'static str,
        /// The folder.
        path: PathBuf,
        /// The system's words.
        #[source]
        source: io::Error,
    },
    /// The channels.
    #[error("the channels cannot be opened")]
    Registrar(#[from] RegistrarError),
    /// The file that a network with a system channel begins with.
    #[error("General.BootstrapFile: failed validating bootstrap block {}", .path.display())]
    Bootstrap {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        #[source]
        source: BootstrapError,
    },
    /// There is no such file.
    #[error(
        "General.BootstrapFile: cannot read {}; it holds the system channel's block for General.BootstrapMethod `file`: to \
         start without a system channel, set General.BootstrapMethod to none",
        .path.display()
    )]
    BootstrapFile {
        /// The file.
        path: PathBuf,
        /// The system's words.
        #[source]
        source: io::Error,
    },
    /// A part of the start panicked.
    #[error(transparent)]
    Panicked(#[from] quorate_runtime::tasks::TaskFailure),
}

/// Where an orderer listens.
#[derive(Debug, Clone)]
pub struct Addresses {
    /// Clients, and other orderers unless these have a listener of their own.
    pub general: SocketAddr,
    /// Other orderers, if they have a listener of their own.
    pub cluster: Option<SocketAddr>,
    /// Operators.
    pub admin: Option<SocketAddr>,
    /// Health and metrics.
    pub operations: SocketAddr,
}

/// A running orderer.
pub struct Orderer {
    registrar: Registrar,
    ledgers: Ledgers,
    addresses: Addresses,
    clock: Clock,
}

impl Orderer {
    /// Starts an orderer; when this returns, every port answers.
    ///
    /// # Errors
    /// [`OrdererError`]; nothing but the operations endpoint was served by then.
    pub async fn start(parts: Parts) -> Result<Self, OrdererError> {
        let Parts {
            options,
            version,
            logs,
            metrics,
            clock,
            entropy,
            tasks,
        } = parts;
        let general = &options.general;
        let local = identity(general)?;
        check_expiry(&local, &options, &clock)?;
        track_expiry("enrollment", local.expires_at(), &clock, &tasks);
        let mut certificates = vec![("enrollment", local.expires_at())];
        let signer: Arc<dyn Signer> = Arc::new(local);
        let doors = Doors::read(&options, &clock)?;
        for (role, not_after) in doors.expiries() {
            track_expiry(role, not_after, &clock, &tasks);
            certificates.push((role, not_after));
        }

        // Ports, before anything on disk changes: a second process on one configuration ends here.
        let keepalive = &general.keepalive;
        let usual = ListenerOptions::default();
        // Zero means gRPC's own value, which is the usual one.
        let set = |time: Duration| (!time.is_zero()).then_some(time);
        let listener = |tls: Option<ServerTls>| ListenerOptions {
            tls,
            handshake_timeout: general.connection_timeout,
            keepalive_interval: set(keepalive.server_interval).or(usual.keepalive_interval),
            keepalive_timeout: set(keepalive.server_timeout).unwrap_or(usual.keepalive_timeout),
            ..ListenerOptions::default()
        };
        let address = options.general_address();
        let bind = || Listener::bind(&address, listener(doors.general.clone()));
        let general_listener = in_use::retry_bind(bind).await?;
        let cluster_listener = match &doors.cluster {
            None => None,
            Some((address, tls)) => {
                let bind = || Listener::bind(address, listener(Some(tls.clone())));
                Some(in_use::retry_bind(bind).await?)
            }
        };
        let bind = || Endpoint::bind("operations endpoint", &options.operations.listen_address);
        let operations_endpoint = in_use::retry_bind(bind).await?;
        let admin_endpoint =
            if options.channel_participation.enabled || !options.admin.listen_address.is_empty() {
                // Disabled, the API still says so.
                let bind = || Endpoint::bind("admin endpoint", &options.admin.listen_address);
                Some(in_use::retry_bind(bind).await?)
            } else {
                None
            };

        // From now on whoever looks after the process gets answers: what follows may take long.
        let health = Health::new();
        let readiness = Readiness::new();
        let known = Arc::new(ArcSwap::from_pointee(Known {
            registrar: None,
            certificates: certificates.clone(),
        }));
        metrics.show_version(&version.version);
        let shown = options.metrics.provider == MetricsProvider::Prometheus;
        let operations = Operations {
            overview: overview(
                known.clone(),
                health.clone(),
                readiness.clone(),
                version.version.clone(),
                clock.clone(),
            ),
            health: health.clone(),
            readiness: readiness.clone(),
            metrics: shown.then(|| metrics.clone()),
            logs,
            version,
            clock: clock.clone(),
            entropy: entropy.clone(),
        };
        let operations_address = operations_endpoint.address();
        operations_endpoint.serve(&tasks, doors.operations.clone(), operations.router());

        // What is durable.
        let (ledgers, incarnations, log, recovered) = in_use::retry(is_locked, || async {
            let (options, metrics, clock) = (options.clone(), metrics.clone(), clock.clone());
            let salt = entropy.bytes();
            blocking("opening ledgers and log", move || {
                open_disk(&options, &metrics, clock, salt)
            })
            .await?
        })
        .await?;
        upkeep::measure_log(&log, &metrics.upkeep, &clock, &tasks);
        health.register("consensus log", {
            let log = log.clone();
            move || {
                let failure = log.failure().map(|failure| chain(failure));
                std::future::ready(failure.map_or(Ok(()), Err))
            }
        });
        let transport = Transport::new(
            TransportOptions::of(general),
            doors.client.clone(),
            clock.clone(),
            entropy.clone(),
            &metrics,
            &tasks,
        );
        let rules = Rules {
            no_expiration_checks: general.authentication.no_expiration_checks,
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let checker = Checker::new(
            threads,
            rules,
            signer.clone(),
            entropy.clone(),
            clock.clone(),
        );
        let starting = Registrar::start(
            Premises {
                ledgers: ledgers.clone(),
                log: log.clone(),
                recovered: Mutex::new(recovered),
                incarnations,
                wal: options.consensus.wal_dir.clone(),
                snapshots: options.consensus.snap_dir.clone(),
                transport: transport.clone(),
                puller: PullerContext {
                    options: PullerOptions::of(general),
                    tls: doors.client.clone(),
                    plaintext: !general.tls.enabled,
                    extra_roots: doors.cluster_roots.clone(),
                    signer: signer.clone(),
                    clock: clock.clone(),
                    entropy: entropy.clone(),
                    tasks: tasks.clone(),
                },
                trust: doors.trust.clone(),
                signer,
                checker: checker.clone(),
                own_certificate: doors.own_certificate.clone(),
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
        // With a system channel this may take long.
        let registrar = tokio::select! {
            registrar = starting => registrar?,
            never = turn_away(&general_listener, cluster_listener.as_ref(), &clock) => match never {},
        };
        // Now also those are known that the channels name.
        if let Some(end) = doors.authority_expiry(UnixTime(clock.now_seconds())) {
            track_expiry("TLS authority", end, &clock, &tasks);
            certificates.push(("TLS authority", end));
        }
        upkeep::show_certificates(&certificates, &metrics.upkeep);

        // The services.
        let channels = Arc::new(registrar.clone());
        let ack = match options.quorate.ack {
            options::Ack::Enqueued => Ack::Enqueued,
            options::Ack::Committed => Ack::Committed,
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
        let clients = AtomicBroadcastServer::new(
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
        let steps = transport.service(channels.clone());

        let addresses = Addresses {
            general: local_address(&general_listener, "General.ListenPort")?,
            cluster: match &cluster_listener {
                Some(listener) => Some(local_address(listener, "General.Cluster.ListenPort")?),
                None => None,
            },
            admin: admin_endpoint.as_ref().map(Endpoint::address),
            operations: operations_address,
        };
        let routes = Routes::new(clients);
        let connections = &metrics.grpc;
        match cluster_listener {
            Some(listener) => {
                listener.serve(Routes::new(steps), connections, &tasks);
                general_listener.serve(routes, connections, &tasks);
            }
            None => general_listener.serve(routes.add_service(steps), connections, &tasks),
        }
        if let Some(endpoint) = admin_endpoint {
            let router = admin::router(
                &options.channel_participation,
                channels.clone(),
                entropy.clone(),
            );
            endpoint.serve(&tasks, doors.admin, router);
        }
        if options.metrics.provider == MetricsProvider::Statsd {
            statsd::start(&tasks, &options.metrics.statsd, metrics.clone());
        }
        known.store(Arc::new(Known {
            registrar: Some(registrar.clone()),
            certificates,
        }));
        let reported = registrar.clone();
        readiness.report_with(move || report(&reported));
        info!(target: LOG, "Beginning to serve requests");
        Ok(Self {
            registrar,
            ledgers,
            addresses,
            clock,
        })
    }

    /// Where it listens.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Its channels.
    pub fn registrar(&self) -> &Registrar {
        &self.registrar
    }

    /// Prepares for the end of the process, which others hardly notice then: they lead where this orderer did, and have what
    /// it has acknowledged. To be called before its tasks are stopped; takes a moment, and three seconds at most.
    pub async fn resign(&self) {
        tokio::select! {
            () = self.registrar.resign() => {}
            () = self.clock.sleep(RESIGNATION_PATIENCE) => {
                warn!(target: LOG, "Not every channel could be handed over within {} s; nothing that is committed is lost",
                    RESIGNATION_PATIENCE.as_secs());
            }
        }
    }

    /// Makes all blocks durable, when the tasks have stopped. Without it they would come again from the consensus log; with it
    /// the block files are whole by themselves: for whoever copies them, and for the next start, which takes a block that has
    /// changed since for damaged, not for half written.
    pub async fn settle(self) {
        let ledgers = self.ledgers;
        let settled = blocking("sync of the ledgers", move || ledgers.sync()).await;
        if let Err(reason) = flatten(settled) {
            warn!(target: LOG, "Not every ledger could be made durable; the next start looks at its newest blocks again: {reason}");
        }
    }
}

/// How a process that is not this orderer, but has its configuration, reads blocks of the others: for commands.
///
/// # Errors
/// [`OrdererError`], of the identity or of the TLS files.
pub fn reader(
    options: &Options,
    clock: &Clock,
    entropy: &Entropy,
    tasks: &Tasks,
) -> Result<PullerContext, OrdererError> {
    let doors = Doors::read(options, clock)?;
    Ok(PullerContext {
        options: PullerOptions::of(&options.general),
        tls: doors.client,
        plaintext: !options.general.tls.enabled,
        extra_roots: doors.cluster_roots,
        signer: Arc::new(identity(&options.general)?),
        clock: clock.clone(),
        entropy: entropy.clone(),
        tasks: tasks.clone(),
    })
}

fn identity(general: &options::General) -> Result<LocalMsp, FolderError> {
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

/// Turns callers of both listeners away, without an end; after [`SHORT_START`].
async fn turn_away(general: &Listener, cluster: Option<&Listener>, clock: &Clock) -> Infallible {
    clock.sleep(SHORT_START).await;
    match cluster {
        Some(cluster) => tokio::select! {
            never = general.turn_away() => never,
            never = cluster.turn_away() => never,
        },
        None => general.turn_away().await,
    }
}

fn local_address(listener: &Listener, key: &'static str) -> Result<SocketAddr, OrdererError> {
    listener
        .local_address()
        .map_err(|source| OrdererError::File {
            key,
            path: PathBuf::new(),
            source,
        })
}

/// Whether traffic should come here: when we order every channel that we are to order, each has a leader, none has failed,
/// and none waits for a consensus log that we have lost. The last is for whoever replaces orderers one after the other: the
/// next one must not go before this one counts. And what a person who asks why not would like to know.
pub(crate) fn report(registrar: &Registrar) -> ReadyReport {
    let mut channels = serde_json::Map::new();
    let (mut led, mut hindered, mut failed) = (true, false, false);
    let mut forgotten = Vec::new();
    for name in registrar.channels() {
        let Some(info) = registrar.info(&name) else {
            continue;
        };
        let leader = registrar.consenter(&name).map(|channel| {
            let leader = *channel.leader().borrow();
            led &= leader != 0;
            if channel.has_forgotten() {
                forgotten.push(name.clone());
            }
            leader
        });
        hindered |= registrar.is_hindered(&name);
        failed |= info.status == ChannelStatus::Failed;
        let shown = json!({
            "consensusRelation": info.consensus_relation.as_str(),
            "status": info.status.as_str(),
            "height": info.height,
            "leader": leader,
        });
        channels.insert(name, shown);
    }
    let status = match (failed, hindered, forgotten.is_empty(), led) {
        (true, ..) => "failed",
        (false, true, ..) => "hindered",
        (false, false, false, _) => "forgetful",
        (false, false, true, false) => "leaderless",
        (false, false, true, true) => "serving",
    };
    let report = ReadyReport::new(status == "serving", status)
        .with("channels", serde_json::Value::Object(channels));
    if forgotten.is_empty() {
        return report;
    }
    report.with(
        "reason",
        format!(
            "this orderer has no consensus log of channel {} until a leader gives it one. A Quorate orderer that leads does so \
             by itself; one of Fabric's only after an election: start it again, provided that more than half of the \
             consenters have their logs. Replace no other orderer before",
            forgotten.join(", ")
        ),
    )
}

/// What there is to tell of besides checks.
struct Known {
    /// None before every channel is open.
    registrar: Option<Registrar>,
    /// Until when our certificates are valid.
    certificates: Vec<(&'static str, UnixTime)>,
}

/// What `/healthz/detailed` answers.
fn overview(
    known: Arc<ArcSwap<Known>>,
    health: Health,
    readiness: Readiness,
    version: String,
    clock: Clock,
) -> crate::operations::Overviews {
    Arc::new(move || {
        // First: whoever is ready has opened its channels.
        let ready = readiness.report().ready;
        let (known, health, version) = (known.load_full(), health.clone(), version.clone());
        let now = clock.now_seconds();
        let certificates = known
            .certificates
            .iter()
            .map(|(role, UnixTime(expires))| CertificateLife {
                role: (*role).to_owned(),
                expires: *expires,
                seconds_left: expires.saturating_sub(now),
            })
            .collect();
        Box::pin(async move {
            let mut channels = BTreeMap::new();
            if let Some(registrar) = &known.registrar {
                for name in registrar.channels() {
                    if let Some(overview) = registrar.overview(&name).await {
                        channels.insert(name, overview);
                    }
                }
            }
            let checks = health.run().await;
            let healthy = checks.values().all(Result::is_ok);
            let status = match &known.registrar {
                None => STARTING,
                Some(_) if healthy => "OK",
                Some(_) => "Service Unavailable",
            };
            Overview {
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

type Disk = (
    Ledgers,
    Incarnations,
    Log,
    BTreeMap<quorate_consensus::GroupId, quorate_consensus::Recovered>,
);

/// Takes over the system channel's block that `General.BootstrapFile` holds, if there is nothing else yet: the registrar
/// finds it among the join blocks.
fn bootstrap(general: &options::General, ledgers: &Ledgers) -> Result<(), OrdererError> {
    if general.bootstrap_method != BootstrapMethod::File {
        return Ok(());
    }
    if !ledgers.channels()?.is_empty() || !ledgers.join_blocks()?.is_empty() {
        info!(target: LOG, "Not bootstrapping the system channel because of existing channels");
        return Ok(());
    }
    let path = general.bootstrap_file.clone();
    let bytes = match fs::read(&path) {
        Ok(bytes) => Bytes::from(bytes),
        Err(source) => return Err(OrdererError::BootstrapFile { path, source }),
    };
    let block = match BootstrapBlock::judge(&bytes) {
        Ok(block) => block,
        Err(source) => return Err(OrdererError::Bootstrap { path, source }),
    };
    if block.number == 0 {
        info!(target: LOG, "Bootstrapping the system channel");
    } else {
        info!(target: LOG, "Not bootstrapping the system channel because the bootstrap block number is {} (>0), replication is needed", block.number);
    }
    ledgers.save_join_block(&block.channel, &bytes)?;
    Ok(())
}

fn open_disk(
    options: &Options,
    metrics: &OrdererMetrics,
    clock: Clock,
    salt: [u8; 16],
) -> Result<Disk, OrdererError> {
    let wal = &options.consensus.wal_dir;
    let folders = [
        ("FileLedger.Location", &options.file_ledger.location),
        ("Consensus.WALDir", wal),
        ("Consensus.SnapDir", &options.consensus.snap_dir),
    ];
    for (key, path) in folders {
        fs::create_dir_all(path).map_err(|source| OrdererError::Folder {
            key,
            path: path.clone(),
            source,
        })?;
    }
    let ledgers = Ledgers::open_measured(&options.file_ledger.location, &metrics.ledger)?;
    bootstrap(&options.general, &ledgers)?;
    let incarnations = Incarnations::open(&options.file_ledger.location)?;
    let folder = wal.join(LOG_FOLDER);
    let disk = Folder::open(&folder).map_err(|source| OrdererError::Folder {
        key: "Consensus.WALDir",
        path: folder,
        source,
    })?;
    let (log, recovered) = Log::open(
        Arc::new(MeasuredDisk::new(disk, &metrics.etcd, clock)),
        LogOptions::within(options.quorate.consensus_log_size, salt),
    )
    .map_err(|source| OrdererError::Log {
        folder: wal.join(LOG_FOLDER),
        source,
    })?;
    let recovered = recovered
        .into_iter()
        .map(|group| (group.group(), group))
        .collect();
    Ok((ledgers, incarnations, log, recovered))
}

/// Whether [`open_disk`] failed because another process holds the lock on the ledgers or on the WAL.
fn is_locked(error: &OrdererError) -> bool {
    match error {
        OrdererError::Ledgers(StoreError::InUse { .. }) => true,
        OrdererError::Folder { source, .. } => source.kind() == io::ErrorKind::WouldBlock,
        _ => false,
    }
}

/// Nobody believes blocks that an expired orderer signs.
fn check_expiry(local: &LocalMsp, options: &Options, clock: &Clock) -> Result<(), OrdererError> {
    const DAY: i64 = 24 * 60 * 60;
    let left = local.expires_at().0 - clock.now_seconds();
    if left >= 0 {
        return Ok(());
    }
    let days = -left / DAY;
    if options.general.authentication.no_expiration_checks {
        warn!(target: LOG, "The signing identity expired {days} day(s) ago");
        return Ok(());
    }
    Err(OrdererError::Expired { days })
}

/// The TLS of every port, and of the connections to other orderers.
struct Doors {
    general: Option<ServerTls>,
    /// Address and TLS, if other orderers have a listener of their own.
    cluster: Option<(String, ServerTls)>,
    client: Option<ClientTls>,
    admin: Option<ServerTls>,
    operations: Option<ServerTls>,
    trust: Arc<Trust>,
    cluster_roots: Vec<Certificate>,
    /// Of the certificate that other orderers see.
    own_certificate: Option<CertificateFacts>,
}

impl Doors {
    fn read(options: &Options, clock: &Clock) -> Result<Self, OrdererError> {
        let general = &options.general;
        let client_roots = read_all("General.TLS.ClientRootCAs", &general.tls.client_root_cas)?;
        let mut cluster_roots = read_all("General.Cluster.RootCAs", &general.cluster.root_cas)?;
        cluster_roots.extend(read_all("General.TLS.RootCAs", &general.tls.root_cas)?);
        let trust = Trust::new(client_roots, cluster_roots)
            .map(Arc::new)
            .map_err(tls_error("General.TLS and General.Cluster"))?;
        // No channel has been learnt yet.
        let cluster_roots = trust.cluster().certificates();
        let separate = options.cluster_listener()?;
        let cluster_grace = match general.cluster.tls_handshake_time_shift {
            Duration::ZERO => general.tls.handshake_time_shift,
            grace => grace,
        };

        // On a shared port everybody is asked for a certificate, and nobody has to have one: whether it is that of a
        // consenter is judged by Step, by its key.
        let client_auth = match (general.tls.client_auth_required, &separate) {
            (true, _) => ClientAuth::Required,
            (false, None) => ClientAuth::Requested,
            (false, Some(_)) => ClientAuth::None,
        };
        let general_tls = server(
            "General.TLS",
            &general.tls,
            client_auth,
            trust.clients(),
            clock,
            &[HTTP2],
        )?;
        let cluster = match separate {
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
                    clock: wall(clock),
                    grace: cluster_grace,
                    alpn: vec![HTTP2.to_vec()],
                };
                Some((format!("{}:{}", listener.address, listener.port), tls))
            }
        };
        let shown = cluster
            .as_ref()
            .map(|(_, tls)| &tls.credentials)
            .or(general_tls.as_ref().map(|tls| &tls.credentials));
        let own_certificate = shown
            .map(|credentials| CertificateFacts::read(credentials.certificate()))
            .transpose()
            .map_err(tls_error("General.TLS"))?;
        let client = if shown.is_some() {
            let (certificate, key) = options.cluster_client_pair()?;
            Some(ClientTls {
                credentials: Some(credentials("General.Cluster", &certificate, &key)?),
                roots: trust.cluster(),
                clock: wall(clock),
                grace: cluster_grace,
                alpn: vec![HTTP2.to_vec()],
            })
        } else {
            None
        };
        Ok(Self {
            general: general_tls,
            cluster,
            client,
            admin: endpoint("Admin.TLS", &options.admin.tls, clock)?,
            operations: endpoint("Operations.TLS", &options.operations.tls, clock)?,
            trust,
            cluster_roots,
            own_certificate,
        })
    }
}

impl Doors {
    /// Our own TLS certificates, and what for.
    fn shown(&self) -> impl Iterator<Item = (&'static str, Certificate)> {
        let cluster = self.cluster.as_ref().map(|(_, tls)| &tls.credentials);
        let shown = [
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
        shown.into_iter().filter_map(|(role, credentials)| {
            let certificate = Certificate::from_der(credentials?.certificate()).ok()?;
            Some((role, certificate))
        })
    }

    /// Until when our own TLS certificates are valid.
    fn expiries(&self) -> Vec<(&'static str, UnixTime)> {
        let shown = self.shown();
        shown.map(|(role, own)| (role, own.not_after())).collect()
    }

    /// When the first of the authorities ends that vouch for our TLS certificates: these do not count any more then,
    /// however long they are valid themselves, and neither do those of our neighbours. `None` if no authority is
    /// known.
    fn authority_expiry(&self, now: UnixTime) -> Option<UnixTime> {
        let known: Pool = self.trust.cluster().certificates().into_iter().collect();
        let between = Pool::new();
        let options = ChainOptions {
            roots: &known,
            intermediates: &between,
            at: now,
            // One that has ended is told of as well.
            grace: Duration::MAX,
            usage: ExtendedUsage::Any,
        };
        let ends = self.shown().filter_map(|(_, own)| {
            let chains = x509::chains(&own, &options).ok()?;
            let ends = chains.iter().filter_map(|chain| {
                let authorities = chain.iter().skip(1);
                authorities.map(Certificate::not_after).min()
            });
            // One that was renewed may be known in both forms.
            ends.max()
        });
        ends.min()
    }
}

fn wall(clock: &Clock) -> quorate_identity::Clock {
    let clock = clock.clone();
    Arc::new(move || UnixTime(clock.now_seconds()))
}

fn endpoint(
    section: &'static str,
    tls: &Tls,
    clock: &Clock,
) -> Result<Option<ServerTls>, OrdererError> {
    let pems = read_all(section, &tls.client_root_cas)?;
    let roots = Roots::from_pem(pems.iter().map(Vec::as_slice)).map_err(tls_error(section))?;
    let client_auth = if tls.client_auth_required {
        ClientAuth::Required
    } else if tls.client_root_cas.is_empty() {
        ClientAuth::None
    } else {
        ClientAuth::Optional
    };
    // No protocol is negotiated, as at Fabric's REST listeners: rustls would refuse whoever offers others only, such as
    // a client that speaks HTTP/1.0.
    server(section, tls, client_auth, roots, clock, &[])
}

fn server(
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
    let missing = || OrdererError::Missing { key: section };
    let certificate = tls.certificate.as_deref().ok_or_else(missing)?;
    let key = tls.private_key.as_deref().ok_or_else(missing)?;
    Ok(Some(ServerTls {
        credentials: credentials(section, certificate, key)?,
        roots,
        client_auth,
        clock: wall(clock),
        grace: tls.handshake_time_shift,
        alpn: protocols.iter().map(|protocol| protocol.to_vec()).collect(),
    }))
}

fn credentials(
    section: &'static str,
    certificate: &Path,
    key: &Path,
) -> Result<Credentials, OrdererError> {
    Credentials::from_pem(&read(section, certificate)?, &read(section, key)?)
        .map_err(tls_error(section))
}

fn tls_error(section: &'static str) -> impl Fn(MutualTlsError) -> OrdererError {
    move |source| OrdererError::Tls { section, source }
}

fn read_all(key: &'static str, files: &[PathBuf]) -> Result<Vec<Vec<u8>>, OrdererError> {
    files.iter().map(|file| read(key, file)).collect()
}

fn read(key: &'static str, path: &Path) -> Result<Vec<u8>, OrdererError> {
    fs::read(path).map_err(|source| OrdererError::File {
        key,
        path: path.to_owned(),
        source,
    })
}
