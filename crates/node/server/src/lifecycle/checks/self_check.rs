//! Polls what a payment needs beyond the flow engine: the vault, the advertised addresses, an
//! available notary, and a notary of the kind that the network parameters list.
//!
//! The results fail health checks, but never readiness. A load balancer routes only to ready
//! instances, so an unready one could never pass the check of its address.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use quorate_messaging::{Handle as Messaging, HostAndPort};
use quorate_node_network::peer_queries::PeerClient;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_runtime::{Metrics, Tasks};
use quorate_storage::Store;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::peer_health::PeerHealth;
use crate::lifecycle::membership::copies;
use crate::lifecycle::placement::reach::ReachMonitor;
use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::warnings::Warning;

const VAULT: &str = "vault";
const P2P_ADDRESS: &str = "p2p-address";
const NOTARY: &str = "notary";
const NOTARY_KIND: &str = "notary-kind";
const NETWORK_MAP: &str = "network-map";

const PEERS_WARNING: &str = "peers-unreachable";
const PEERS_REMEDY: &str = "Check the network path with `quorate node ping`, and contact their \
    operators. The flows continue by themselves.";

const NO_BRIDGE: &str = "no firewall bridge is connected, so peers and notaries are unreachable; \
    start the bridge, or see its log and its /readyz";

/// The names of the health checks.
pub(crate) const CHECKS: [&str; 5] = [VAULT, P2P_ADDRESS, NOTARY, NOTARY_KIND, NETWORK_MAP];

/// The interval between polls, and the timeout of a connection.
const INTERVAL: Duration = Duration::from_secs(3);
/// Shorter, because only two polls can show that a peer makes no progress.
const PEERS_INTERVAL: Duration = Duration::from_secs(1);
const VAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an address may fail unreported. A load balancer needs time to find a new instance.
const ADDRESS_GRACE: Duration = Duration::from_secs(5);
/// How long a slow load balancer or bridge may need for that, before the instance hands over.
const BALANCER_DELAY: Duration = Duration::from_secs(60);

/// The current failure of each check. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SelfChecks {
    failures: Arc<Mutex<BTreeMap<&'static str, String>>>,
    metrics: Metrics,
}

impl SelfChecks {
    /// Spawns the polls of an active instance in `tasks`.
    pub(crate) fn start(
        prepared: &PreparedNode,
        messaging: &Messaging,
        peers: &PeerClient,
        tasks: &Tasks,
    ) -> Self {
        let checks = Self { failures: Arc::default(), metrics: prepared.metrics.clone() };
        let configuration = &prepared.configuration;
        checks.spawn(VAULT, checks.clone().poll_vault(prepared.store.clone()), tasks);
        checks.watch_peers(prepared, messaging, peers, tasks);
        let results = checks.clone();
        let report = move |failure| results.set(NETWORK_MAP, failure);
        checks.spawn(NETWORK_MAP, copies::monitor(prepared.network.clone(), report), tasks);
        if configuration.check_p2p_addresses {
            let addresses = configuration.advertised_addresses.iter().map(|it| Advertised {
                address: HostAndPort { host: it.host().to_owned(), port: it.port() },
                was_reached: false,
            });
            let probe = AddressProbe {
                messaging: messaging.clone(),
                addresses: addresses.collect(),
                has_standbys: configuration.mutual_exclusion.enabled,
            };
            let poll = checks.clone().poll_addresses(probe, prepared.reach.clone());
            checks.spawn(P2P_ADDRESS, poll, tasks);
        } else if messaging.status().bridges.is_some() {
            checks.spawn(P2P_ADDRESS, checks.clone().poll_bridges(messaging.clone()), tasks);
        }
        if let Some((notary, spent)) = configuration.notary.as_ref().zip(prepared.spent_states()) {
            let name = spent.notary.name().clone();
            let validating = notary.service.validating;
            let network = prepared.network.clone();
            let results = checks.clone();
            let poll = async move {
                loop {
                    let listed =
                        network.borrow().parameters().notary(&name).map(|it| it.validating);
                    let differing = listed.filter(|listed| *listed != validating);
                    results.set(NOTARY_KIND, differing.map(kind_mismatch));
                    sleep(INTERVAL).await;
                }
            };
            checks.spawn(NOTARY_KIND, poll, tasks);
        }
        checks
    }

    pub(crate) fn failures(&self) -> BTreeMap<&'static str, String> {
        lock(&self.failures).clone()
    }

    fn spawn(
        &self,
        check: &'static str,
        poll: impl Future<Output = ()> + Send + 'static,
        tasks: &Tasks,
    ) {
        self.set(check, None);
        let checks = self.clone();
        let shutdown = tasks.shutdown().clone();
        let poll = Box::pin(poll);
        tasks.spawn(format!("{check} check"), async move {
            shutdown.run(poll).await;
            checks.set(check, None);
        });
    }

    fn set(&self, check: &'static str, failure: Option<String>) {
        let help = "1 while this health check of an active instance fails.";
        let gauges = self.metrics.gauge_family("quorate_self_check_failed", help, &["check"]);
        gauges.with_label_values(&[check]).set(failure.is_some().into());
        let mut failures = lock(&self.failures);
        let previous = failures.remove(check);
        if let Some(reason) = failure {
            if previous.is_none() {
                tracing::warn!(check, reason, "a health check fails");
            }
            failures.insert(check, reason);
        }
    }

    fn watch_peers(
        &self,
        prepared: &PreparedNode,
        messaging: &Messaging,
        peers: &PeerClient,
        tasks: &Tasks,
    ) {
        if prepared.configuration.mutual_exclusion.enabled {
            let reach = prepared.reach.clone();
            let messaging = messaging.clone();
            let shutdown = tasks.shutdown().clone();
            tasks.spawn("reach", async move {
                shutdown.run(Box::pin(reach.measure_as_active(messaging))).await;
            });
        }
        let mut health =
            PeerHealth::new(messaging.clone(), peers.clone(), prepared.network.clone());
        let checks = self.clone();
        let reach = prepared.reach.clone();
        let warning = prepared.warnings.scoped(PEERS_WARNING);
        let poll = async move {
            loop {
                let next = Instant::now() + PEERS_INTERVAL;
                let problems = health.poll().await;
                reach.suspect(|it| it.traffic_fails = problems.is_suspicious);
                checks.set(NOTARY, problems.failure);
                warning.set(problems.warning.map(|it| Warning::new(it, PEERS_REMEDY)));
                sleep_until(next).await;
            }
        };
        self.spawn(NOTARY, poll, tasks);
    }

    async fn poll_vault(self, store: Store) {
        loop {
            sleep(INTERVAL).await;
            let problems = match timeout(VAULT_TIMEOUT, store.vault_problems()).await {
                Ok(problems) => problems.unwrap_or_else(|error| vec![error_chain(&error)]),
                Err(_) => vec![format!("no response within {VAULT_TIMEOUT:?}")],
            };
            let describe =
                || format!("cannot use the vault: {} [errorCode=database]", problems.join(", "));
            self.set(VAULT, (!problems.is_empty()).then(describe));
        }
    }

    async fn poll_addresses(self, mut probe: AddressProbe, reach: ReachMonitor) {
        let mut failing = FailingSince::default();
        let mut started = Instant::now();
        loop {
            sleep(INTERVAL.saturating_sub(started.elapsed())).await;
            started = Instant::now();
            let has_peers = probe.messaging.status().inbound_connections > 0;
            let (works, causes) = probe.run(has_peers).await;
            let failing_for = failing.update(!causes.is_empty(), started);
            let is_due = failing_for >= ADDRESS_GRACE;
            let is_settled = probe.has_ever_worked() || failing_for >= BALANCER_DELAY;
            // An overloaded instance can fail its own probes, but it keeps its peers' connections.
            reach.report_inbound(works, is_due && is_settled && !works && !has_peers);
            let describe = || match probe.messaging.status().bridges {
                Some(0) => NO_BRIDGE.to_owned(),
                _ => address_failure(&causes),
            };
            self.set(P2P_ADDRESS, is_due.then(describe));
        }
    }

    /// Checks what an instance knows without connecting to its own addresses.
    async fn poll_bridges(self, messaging: Messaging) {
        let mut failing = FailingSince::default();
        loop {
            sleep(PEERS_INTERVAL).await;
            let has_no_bridge = messaging.status().bridges == Some(0);
            let is_due = failing.update(has_no_bridge, Instant::now()) >= ADDRESS_GRACE;
            self.set(P2P_ADDRESS, is_due.then(|| NO_BRIDGE.to_owned()));
        }
    }
}

/// The start of the current series of failed polls.
#[derive(Default)]
struct FailingSince(Option<Instant>);

impl FailingSince {
    /// Records a poll that began at `started`, and returns for how long all polls have failed.
    fn update(&mut self, has_failed: bool, started: Instant) -> Duration {
        self.0 = has_failed.then_some(self.0.unwrap_or(started));
        self.0.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Connects to the node's own advertised addresses.
struct AddressProbe {
    messaging: Messaging,
    addresses: Vec<Advertised>,
    has_standbys: bool,
}

impl AddressProbe {
    /// Returns whether any address works, and the failures that have no harmless explanation.
    async fn run(&mut self, has_peers: bool) -> (bool, Vec<String>) {
        let client = self.messaging.queries();
        let mut probes = Vec::new();
        for advertised in &self.addresses {
            probes.push(client.probe_self(&advertised.address, INTERVAL));
        }
        let results = join_all(probes).await;
        // A standby's port is closed, so one working address is enough.
        let works = results.iter().any(Result::is_ok);
        let may_be_standby = self.has_standbys && works;
        let mut causes = Vec::new();
        for (advertised, result) in self.addresses.iter_mut().zip(results) {
            advertised.was_reached |= result.is_ok();
            // Behind NAT without hairpinning, an address works only for peers.
            let may_be_nat = has_peers && !advertised.was_reached;
            if let Err(error) = result
                && (error.is_other_server() || !(may_be_standby || may_be_nat))
            {
                causes.push(error_chain(&error));
            }
        }
        (works, causes)
    }

    fn has_ever_worked(&self) -> bool {
        self.addresses.iter().any(|it| it.was_reached)
    }
}

/// An advertised address, and whether this instance has ever reached the node there.
struct Advertised {
    address: HostAndPort,
    was_reached: bool,
}

fn address_failure(causes: &[String]) -> String {
    format!(
        "the node does not respond at an advertised address: {}; check p2pAddress, \
         additionalP2PAddresses, messagingServerAddress and any load balancer or firewall, or set \
         checkP2PAddresses = false if only peers can reach the address",
        causes.join(", ")
    )
}

fn kind_mismatch(listed: bool) -> String {
    format!(
        "notary.validating contradicts the network parameters; set it to {listed} and restart, or \
         have the network's operator correct them [errorCode=configuration]"
    )
}
