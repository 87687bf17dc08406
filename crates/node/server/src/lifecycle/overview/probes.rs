//! Probes notary workers and a few peers, but only while a client requests the results.
//!
//! The workers of one notary also report their counters and conflicts to each other, so that each
//! can show the whole notary. No other member may read a report.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_node_flow_runner::system::notary_workers;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::notary_queries::{GetReport, IsServing, Report};
use quorate_node_network::peer_queries::{PeerClient, Ping, QueryError, QueryFailure, QueryRouter};
use quorate_notary::cluster::WorkerStatus;
use quorate_notary::{NotaryMetrics, RecentConflicts};
use quorate_rpc::api::{self, Reachability};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::{error_chain, lock};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::lifecycle::control::NodeControl;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum pause between two rounds of probes.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// How long a call waits for the round that it has started. A later call gets slower results.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// Like [`MAX_WAIT`], if there is no recent result. The first probes may need new connections.
const MAX_FIRST_WAIT: Duration = Duration::from_secs(1);

/// The age at which a result is no longer reported.
const MAX_AGE: Duration = Duration::from_secs(10);

const MAX_PROBED_WORKERS: usize = 64;

/// Responds to [`GetReport`] on a notary worker.
#[derive(Clone)]
pub(crate) struct ReportServer {
    pub(crate) notary: X500Name,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub(crate) metrics: NotaryMetrics,
    pub(crate) conflicts: RecentConflicts,
    pub(crate) worker: Option<watch::Receiver<WorkerStatus>>,
}

impl ReportServer {
    pub(crate) fn register(self, router: &mut QueryRouter) {
        router.register(move |peer, _: GetReport| ready(self.respond(&peer)));
    }

    fn respond(&self, peer: &X500Name) -> Result<Report, QueryFailure> {
        if !self.network.borrow().can_act_for(peer, &self.notary) {
            return Err(QueryFailure::refused("only this notary's workers may read its reports"));
        }
        let status = self.worker.as_ref().map(watch::Receiver::borrow);
        Ok(Report {
            signed: self.metrics.commits.get(),
            conflicts: self.metrics.conflicts.get(),
            queued: self.metrics.queue.get().unsigned_abs(),
            blocks: status.map(|it| (it.block.map_or(0, |block| block + 1), it.log_height)),
            recent: self.conflicts.list(),
        })
    }
}

/// The result of probing one node.
#[derive(Clone)]
pub(super) struct Probe {
    pub(super) reachability: Reachability,
    pub(super) round_trip: Option<Duration>,
    pub(super) failure: Option<String>,
    pub(super) counters: Option<api::NotaryCounters>,
    pub(super) conflicts: Vec<api::NotaryConflict>,
}

impl Probe {
    fn new(reachability: Reachability) -> Self {
        Self {
            reachability,
            round_trip: None,
            failure: None,
            counters: None,
            conflicts: Vec::new(),
        }
    }

    fn add_report(&mut self, worker: &X500Name, report: Report) {
        self.counters = Some(api::NotaryCounters {
            signed: report.signed,
            conflicts: report.conflicts,
            queued: report.queued,
            applied_blocks: report.blocks.map(|(applied, _)| applied),
            lag_blocks: report.blocks.map(|(applied, height)| height.saturating_sub(applied)),
        });
        let conflicts = report.recent.into_iter().map(|conflict| api::NotaryConflict {
            at: conflict.at,
            worker: worker.clone(),
            requester: conflict.requester,
            tx: conflict.tx,
            state: conflict.state,
            state_count: conflict.state_count,
        });
        self.conflicts = conflicts.collect();
    }
}

pub(super) struct Prober {
    control: NodeControl,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    own_notary: Option<X500Name>,
    peers: Mutex<Vec<X500Name>>,
    results: Mutex<BTreeMap<X500Name, (Instant, Probe)>>,
    /// True from the request for a round until the end of the pause after it.
    is_busy: watch::Sender<bool>,
    round_finished: Notify,
}

impl Prober {
    pub(super) fn start(
        control: NodeControl,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        own_notary: Option<X500Name>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let prober = Arc::new(Self {
            control,
            network,
            own_notary,
            peers: Mutex::default(),
            results: Mutex::default(),
            is_busy: watch::Sender::new(false),
            round_finished: Notify::new(),
        });
        let this = Arc::clone(&prober);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("overview probes", async move {
            shutdown.run(this.run()).await;
        });
        prober
    }

    /// Selects the peers that are probed in addition to the notary workers.
    pub(super) fn set_peers(&self, peers: Vec<X500Name>) {
        *lock(&self.peers) = peers;
    }

    /// Starts a round unless there is a recent one, and waits briefly for it. Cancellation-safe.
    pub(super) async fn refresh(&self) {
        let finished = self.round_finished.notified();
        if !self.is_busy.send_replace(true) {
            let has_results = lock(&self.results).values().any(|(at, _)| at.elapsed() < MAX_AGE);
            let _ = timeout(if has_results { MAX_WAIT } else { MAX_FIRST_WAIT }, finished).await;
        }
    }

    pub(super) fn result(&self, node: &X500Name) -> Probe {
        match lock(&self.results).get(node) {
            Some((at, probe)) if at.elapsed() < MAX_AGE => probe.clone(),
            _ => Probe::new(Reachability::Unknown),
        }
    }

    async fn run(&self) {
        let mut requests = self.is_busy.subscribe();
        while requests.wait_for(|is_busy| *is_busy).await.is_ok() {
            lock(&self.results).retain(|_, (at, _)| at.elapsed() < MAX_AGE);
            if let Some(client) = self.control.peer_client() {
                let workers = notary_workers(&self.network.borrow());
                let mut probes = Vec::new();
                for (notary, worker) in workers.into_iter().take(MAX_PROBED_WORKERS) {
                    probes.push(self.probe(&client, worker, Some(notary)));
                }
                for peer in lock(&self.peers).iter() {
                    probes.push(self.probe(&client, peer.clone(), None));
                }
                futures::future::join_all(probes).await;
            }
            self.round_finished.notify_waiters();
            sleep(ROUND_PAUSE).await;
            self.is_busy.send_replace(false);
        }
    }

    /// Probes a peer or, if `notary` is set, one of its workers.
    async fn probe(&self, client: &PeerClient, node: X500Name, notary: Option<X500Name>) {
        let started = Instant::now();
        let response = match notary {
            Some(_) => client.ask(&node, IsServing, PROBE_TIMEOUT).await,
            None => client.ask(&node, Ping, PROBE_TIMEOUT).await.map(|()| true),
        };
        let mut probe = Probe::new(match &response {
            Ok(true) => Reachability::Up,
            Ok(false) => Reachability::NotSigning,
            Err(QueryError::Unsupported(_)) => Reachability::Unknown,
            Err(QueryError::Connection(error)) if error.is_not_running() => return,
            Err(_) => Reachability::Down,
        });
        match response {
            Ok(_) => probe.round_trip = Some(started.elapsed()),
            Err(error) => probe.failure = Some(error_chain(&error)),
        }
        if probe.failure.is_none()
            && notary.is_some()
            && notary == self.own_notary
            && let Ok(report) = client.ask(&node, GetReport, PROBE_TIMEOUT).await
        {
            probe.add_report(&node, report);
        }
        lock(&self.results).insert(node, (Instant::now(), probe));
    }
}
