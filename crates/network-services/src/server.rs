//! One instance of the network services: the listener, periodic re-signing, health and metrics.
//!
//! There is no leader. Every instance re-signs whatever is due when it gets the write lock.

mod api;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod limits;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use quorate_identity::UnixTime;
use quorate_identity::rpc_tls::{RpcIdentity, RpcTlsError, rpc_server_config};
use quorate_runtime::listener::{Listener, client};
use quorate_runtime::operations::{FAILURE_KEY, Health, Readiness, ReadinessReport};
use quorate_runtime::reload::WatchedFiles;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Metrics, Tasks, http, in_use};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use self::api::Peer;
use self::limits::Connections;
use crate::error::Error;
use crate::registry::Registry;

/// The longest interval between two refreshes, which also update the readiness and the gauges.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The response to a client at its connection limit. Its request is not awaited, because the
/// connection would occupy one of the listener's slots meanwhile.
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 429 Too Many Requests\r\nretry-after: 10\r\n\
    content-type: text/plain\r\ncontent-length: 42\r\nconnection: close\r\n\r\n\
    this address has too many open connections";

/// Where an instance reports its state.
#[derive(Debug, Clone, Default)]
pub struct Monitoring {
    /// Receives the checks `database` and `map`.
    pub health: Health,
    /// Is ready while the instance can read the database, and that is not quarantined.
    pub readiness: Readiness,
    /// Receives the metrics.
    pub metrics: Metrics,
}

/// Signs a new map and CRLs, and serves the HTTP API until `tasks` shuts down. Returns the bound
/// address.
///
/// # Errors
/// Fails if the address, the HTTPS certificate, the database or the signing keys cannot be used.
pub async fn start(
    registry: Arc<Registry>,
    tasks: &Tasks,
    monitoring: Monitoring,
) -> Result<SocketAddr, Error> {
    let configuration = registry.configuration();
    let tls = match &configuration.tls_files {
        Some(files) => {
            let watched = WatchedFiles::new(files.clone());
            let files = files.clone();
            let load = move || RpcIdentity::load_files(&files, "")?.credentials();
            let credentials = load()?;
            let clock = registry.clock().clone();
            let clock = Arc::new(move || UnixTime(clock.now_seconds()));
            let config = rpc_server_config(&credentials, &[b"http/1.1"], clock.clone());
            let reload = move || Ok::<_, RpcTlsError>(credentials.replace(&load()?, clock())?);
            watched.watch(tasks, "the HTTPS certificate", reload);
            Some(config.into())
        }
        None => None,
    };
    let bind = || Listener::bind("network services", &configuration.address);
    let listener = in_use::retry_bind(bind).await?;
    let address = listener.address();

    // This applies changed settings, and gives a restored map a serial that nodes accept.
    let mut change = registry.repair().await?;
    change.renew_signatures();
    change.commit().await?;

    register_checks(&registry, &monitoring.health);
    let router = api::router(registry.clone(), &monitoring.metrics);
    listen(&registry, listener, tls, router, tasks);
    let shutdown = tasks.shutdown().clone();
    tasks.spawn_essential("refresh", async move {
        shutdown.run(refresh(&registry, &monitoring)).await;
        monitoring.readiness.set(ReadinessReport::new(false, "stopping"));
    });
    Ok(address)
}

fn listen(
    registry: &Registry,
    listener: Listener,
    tls: Option<TlsAcceptor>,
    router: Router,
    tasks: &Tasks,
) {
    let limits = &registry.configuration().limits;
    let connections = Connections::default();
    // A proxy's connections carry the requests of many clients.
    let limit = match limits.trusted_proxies {
        0 => limits.max_connections_per_client,
        _ => u64::MAX,
    };
    http::serve_with(listener, tasks, move |mut tcp| {
        let tls = tls.clone();
        let router = router.clone();
        let peer = tcp.peer_addr().map(quorate_runtime::net::canonical).ok().and_then(|peer| {
            Some(Peer { address: peer.ip(), _permit: connections.admit(client(peer.ip()), limit)? })
        });
        async move {
            let Some(peer) = peer else {
                if tls.is_none() {
                    let _ = tcp.write_all(TOO_MANY_CONNECTIONS).await;
                }
                return None;
            };
            let stream = match tls {
                Some(tls) => {
                    Either::Left(timeout(HANDSHAKE_TIMEOUT, tls.accept(tcp)).await.ok()?.ok()?)
                }
                None => Either::Right(tcp),
            };
            Some((stream, router.layer(Extension(Arc::new(peer)))))
        }
    });
}

fn register_checks(registry: &Arc<Registry>, health: &Health) {
    let shared = registry.clone();
    health.register("database", move || {
        let registry = shared.clone();
        async move { Ok(registry.published().await.map(drop)?) }
    });
    let shared = registry.clone();
    health.register("map", move || {
        let registry = shared.clone();
        async move {
            let published = registry.served().await?;
            registry.check_signers(&published)?;
            Ok(published.verify_map(registry.now())?)
        }
    });
}

/// Re-signs what is due and reports the instance's state, until the future is dropped.
async fn refresh(registry: &Registry, monitoring: &Monitoring) {
    let interval = registry.configuration().polling_interval.min(MAX_REFRESH_INTERVAL);
    let failures = monitoring.metrics.counter(
        "quorate_network_services_refresh_failures_total",
        "The failed periodic attempts to re-sign the map and the CRLs.",
    );
    let mut failure: Option<String> = None;
    loop {
        // An instance that cannot sign stays ready, because it still serves the newest map.
        let mut report = match update_gauges(registry, &monitoring.metrics).await {
            Ok(()) => ReadinessReport::new(true, "active"),
            Err(Error::Quarantined(_)) => ReadinessReport::new(false, "quarantined"),
            Err(_) => ReadinessReport::new(false, "unavailable"),
        };
        if let Some(failure) = &failure {
            report = report.with_detail(FAILURE_KEY, failure.as_str());
        }
        monitoring.readiness.set(report);
        sleep(interval).await;
        let outcome = registry.refresh().await.err().map(|it| error_chain(&it));
        failures.inc_by(outcome.is_some().into());
        match &outcome {
            _ if outcome == failure => {}
            Some(error) => tracing::error!("cannot refresh the network map: {error}"),
            None => tracing::info!("refreshing the network map works again"),
        }
        failure = outcome;
    }
}

async fn update_gauges(registry: &Registry, metrics: &Metrics) -> Result<(), Error> {
    let signers = registry.signers();
    metrics.set_certificate_expiry("doorman", signers.doorman().path().expires_at().0);
    metrics.set_certificate_expiry("network_map", signers.network_map().path().expires_at().0);
    let pending = registry.read().await?.count_pending(None).await?;
    let published = registry.served().await?;
    let map = published.map.as_ref().map(|(_, map)| map);
    let set = |name, help, value: Option<i64>| {
        if let Some(value) = value {
            metrics.gauge(name, help).set(value);
        }
    };
    set(
        "quorate_network_services_pending_requests",
        "The certificate requests that await the operator's decision.",
        Some(pending as i64),
    );
    set(
        "quorate_network_services_members",
        "The nodes that the map lists.",
        Some(map.map_or(0, |map| map.node_infos.len() as i64)),
    );
    set(
        "quorate_network_services_map_expiration_timestamp",
        "The expiry time of the signed map in seconds since the Unix epoch.",
        map.map(|map| map.expires_at.as_seconds()),
    );
    set(
        "quorate_network_services_crl_expiration_timestamp",
        "The earliest expiry time of a published CRL in seconds since the Unix epoch.",
        published.crl_expiry().map(|time| time.0),
    );
    Ok(())
}
