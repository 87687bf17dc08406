//! Measures which other nodes this instance can connect to, so that `placement` can move the work
//! away from an instance that has lost its peers. Decision 0061 explains the design.
//!
//! Both roles open new connections with the same timeout. A harder test for the active instance
//! would always favour a standby.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_identity::X500Name;
use quorate_messaging::{Handle as Messaging, QueryClient, Security, probe_directly};
use quorate_node_network::map::NetworkSnapshot;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::Reach;

/// The timeout of a round, and the interval between rounds while something is wrong.
const ROUND: Duration = Duration::from_secs(3);
/// The interval otherwise. Each connection adds records to the audit logs of firewalls.
const QUIET_INTERVAL: Duration = Duration::from_secs(60);
/// A round that ends later than this shows that the process was starved, not that it is isolated.
const MAX_ROUND: Duration = Duration::from_secs(4);
/// How long the node that responded last has before others are probed too.
const HEAD_START: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_PROBES: usize = 64;
/// How long a standby keeps a result that only an active instance can measure.
const RETENTION: Duration = Duration::from_secs(300);
/// How long the bridges of a firewall may need to find an instance that has become active.
const BRIDGE_DELAY: Duration = Duration::from_secs(20);

/// The result of the latest round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Measurement {
    pub(crate) reach: Reach,
    /// Whether no node responded in a group that has nodes.
    pub(crate) is_lacking: bool,
}

/// The reasons to measure often, apart from the last result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Suspicions {
    /// Another instance has published a different reach.
    pub(crate) others_differ: bool,
    /// A notary or a peer with queued messages does not respond.
    pub(crate) traffic_fails: bool,
}

/// The measurements of one process, which outlast its role changes. Clones share them.
#[derive(Clone)]
pub(crate) struct ReachMonitor {
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    latest: watch::Sender<Measurement>,
    suspicions: watch::Sender<Suspicions>,
    /// Whether the instance has sent a heartbeat in its current standby period.
    has_joined: watch::Sender<bool>,
    inbound: watch::Sender<Inbound>,
}

/// What a process knows about its advertised addresses. Only an active instance can test them.
#[derive(Clone, Copy, Default)]
struct Inbound {
    /// Whether an instance of the node has reached an address. Until then, a failure may be a wrong
    /// address or NAT, which all instances share.
    has_worked: bool,
    /// The time until which a loss of the inbound path counts.
    lost_until: Option<Instant>,
}

/// How a role connects to a peer.
enum Route {
    Messaging(QueryClient),
    Direct(Box<Security>),
}

impl ReachMonitor {
    pub(crate) fn new(network: watch::Receiver<Arc<NetworkSnapshot>>) -> Self {
        Self {
            network,
            latest: watch::Sender::default(),
            suspicions: watch::Sender::default(),
            has_joined: watch::Sender::default(),
            inbound: watch::Sender::default(),
        }
    }

    pub(crate) fn latest(&self) -> Measurement {
        let mut latest = *self.latest.borrow();
        // Without an inbound path, no response arrives.
        if self.inbound.borrow().lost_until.is_some_and(|until| Instant::now() < until) {
            latest.reach = Reach::Nobody;
        }
        latest
    }

    /// Records whether the active instance has reached an advertised address, and whether it is
    /// certain that no peer can.
    pub(crate) fn report_inbound(&self, works: bool, is_lost: bool) {
        self.inbound.send_modify(|inbound| {
            inbound.has_worked |= works;
            inbound.lost_until =
                (is_lost && inbound.has_worked).then(|| Instant::now() + RETENTION);
        });
    }

    /// Records that an advertised address has worked for another instance. A restarted instance
    /// thus keeps that knowledge.
    pub(crate) fn record_inbound_worked(&self) {
        self.inbound.send_modify(|inbound| inbound.has_worked = true);
    }

    /// Returns whether an advertised address has ever worked for an instance of this node.
    pub(crate) fn has_inbound_worked(&self) -> bool {
        self.inbound.borrow().has_worked
    }

    pub(crate) fn suspect(&self, update: impl FnOnce(&mut Suspicions)) {
        self.suspicions.send_if_modified(|suspicions| {
            let before = *suspicions;
            update(suspicions);
            *suspicions != before
        });
    }

    pub(crate) fn suspicions(&self) -> Suspicions {
        *self.suspicions.borrow()
    }

    /// Lets a standby dial. Until its first heartbeat, it may be a copy of the node.
    pub(crate) fn set_joined(&self) {
        self.has_joined.send_replace(true);
    }

    /// Measures through the running messaging service. Cancellation-safe.
    pub(crate) async fn measure_as_active(&self, messaging: Messaging) -> ! {
        self.has_joined.send_replace(false);
        let deadline = Instant::now() + BRIDGE_DELAY;
        while messaging.bridges() == Some(0) && Instant::now() < deadline {
            sleep(HEAD_START).await;
        }
        self.measure(Route::Messaging(messaging.queries())).await
    }

    /// Measures without messaging. `security` is `None` behind a firewall, where only an instance
    /// that `is_isolated` keeps its last result for a while. Cancellation-safe.
    pub(crate) async fn measure_as_standby(
        &self,
        security: Option<Security>,
        is_isolated: bool,
    ) -> ! {
        self.suspect(|it| it.traffic_fails = false);
        if let Some(security) = security {
            // The sender lives in `self`, so this cannot fail.
            let _ = self.has_joined.subscribe().wait_for(|has_joined| *has_joined).await;
            self.measure(Route::Direct(Box::new(security))).await
        }
        if is_isolated {
            sleep(RETENTION).await;
        }
        self.latest.send_replace(Measurement::default());
        std::future::pending().await
    }

    async fn measure(&self, route: Route) -> ! {
        let mut suspicions = self.suspicions.subscribe();
        let mut notaries = Group::default();
        let mut members = Group::default();
        loop {
            let started = Instant::now();
            let network = Arc::clone(&self.network.borrow());
            let (workers, others) = groups(&network);
            let (has_notary, has_member) = tokio::join!(
                notaries.probe(&workers, &route, &network),
                members.probe(&others, &route, &network)
            );
            let reach = match (has_notary, has_member) {
                (None, None) => Reach::Untested,
                (Some(true), Some(true)) => Reach::Full,
                (Some(true), _) => Reach::Notary,
                (_, Some(true)) => Reach::Member,
                _ => Reach::Nobody,
            };
            let is_lacking = has_notary == Some(false) || has_member == Some(false);
            if started.elapsed() < MAX_ROUND {
                self.latest.send_replace(Measurement { reach, is_lacking });
            }
            sleep_until(started + ROUND).await;
            if !is_lacking {
                let suspected = suspicions.wait_for(|it| *it != Suspicions::default());
                let _ = timeout(QUIET_INTERVAL, async { suspected.await.is_ok() }).await;
            }
        }
    }
}

/// Returns the notaries' workers and the other members. A notary's node needs no other notary, so
/// it counts all nodes as members.
fn groups(network: &NetworkSnapshot) -> (Vec<X500Name>, Vec<X500Name>) {
    let own = network.own().identities[0].name();
    let is_worker = |node: &X500Name| {
        network.notaries().iter().any(|it| network.can_act_for(node, &it.identity.name))
    };
    let mut others = Vec::from_iter(network.member_names().into_iter().cloned());
    // Each node starts with its successor in this order, which spreads the probes.
    let position = others.partition_point(|name| name < own);
    others.rotate_left(position);
    others.retain(|name| name != own);
    let needs_notary = !is_worker(own);
    others.into_iter().partition(|node| needs_notary && is_worker(node))
}

/// The progress of the search for any node of a group that responds.
#[derive(Default)]
struct Group {
    /// The index of the node that responded last, or with which the search continues.
    next: usize,
}

impl Group {
    /// Returns whether one of `nodes` responds, or `None` if there are none.
    async fn probe(
        &mut self,
        nodes: &[X500Name],
        route: &Route,
        network: &NetworkSnapshot,
    ) -> Option<bool> {
        let first = self.next.checked_rem(nodes.len())?;
        let deadline = Instant::now() + ROUND;
        let mut attempts = FuturesUnordered::new();
        for offset in 0..nodes.len().min(MAX_CONCURRENT_PROBES) {
            let index = (first + offset) % nodes.len();
            attempts.push(async move {
                if offset > 0 {
                    sleep(HEAD_START).await;
                }
                let addresses = network.addresses(&nodes[index]);
                let probed = match route {
                    Route::Messaging(client) => client.probe(&nodes[index], &addresses).await,
                    Route::Direct(keys) => probe_directly(keys, &nodes[index], &addresses).await,
                };
                probed.map(|()| index)
            });
        }
        while let Ok(Some(result)) = timeout_at(deadline, attempts.next()).await {
            if let Ok(index) = result {
                self.next = index;
                return Some(true);
            }
        }
        self.next = first + MAX_CONCURRENT_PROBES;
        Some(false)
    }
}
