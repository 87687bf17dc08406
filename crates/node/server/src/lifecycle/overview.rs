//! Collects the responses to `nodeOverview`, `nodeActivity` and `notaryStatus`, in every role.
//!
//! Operators need them most during a fault, so no source may delay a response for long. `stored`
//! reads the databases with a timeout. `probes` and `activity` work in the background. `assessment`
//! derives the health and the warnings without I/O. Start reading at [`Overview::node`].

mod activity;
mod assessment;
mod probes;
mod stored;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_node_flow_runner::system::notary_workers;
use quorate_node_network::map::NetworkSnapshot;
use quorate_rpc::{RpcResult, api};
use quorate_runtime::{Clock, Tasks};
use quorate_storage::lease::Holder;
use tokio::sync::watch;

use self::activity::ActivityReader;
use self::assessment::{Assessor, add_problem};
use self::probes::Prober;
pub(crate) use self::probes::ReportServer;
use self::stored::{Stored, StoredReader};
use super::control::NodeControl;
use super::prepared::PreparedNode;
use super::warnings::Warnings;
use crate::api::queries::InstanceInfo;

/// The maximum number of peers that are listed and probed.
const MAX_PEERS: usize = 8;

/// The maximum number of conflicts in a response, from all workers together.
const MAX_CONFLICTS: usize = 50;

/// The age of the oldest queued message at which a peer counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// The sources of a node's overview.
pub(crate) struct Overview {
    control: NodeControl,
    info: Arc<InstanceInfo>,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    clock: Clock,
    mode: &'static str,
    /// The name and the kind of the notary that this node provides.
    notary: Option<(X500Name, api::NotaryKind)>,
    stored: StoredReader,
    assessor: Assessor,
    prober: Arc<Prober>,
    activity: ActivityReader,
    warnings: Warnings,
}

impl Overview {
    /// Spawns the background sources in `tasks`, and exports the certificates' expiry times. The
    /// health checks of `control` include the overview's warnings from then on.
    pub(crate) fn start(
        prepared: &PreparedNode,
        control: &NodeControl,
        warnings: Warnings,
        holder: Holder,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let configuration = &prepared.configuration;
        let kind = match &configuration.notary {
            Some(notary) if notary.ordering.is_some() => api::NotaryKind::Cluster,
            Some(notary) if notary.shared_database.is_some() => api::NotaryKind::SharedDatabase,
            _ => api::NotaryKind::Single,
        };
        let notary = prepared.spent_states().map(|it| it.notary.name().clone());
        let assessor = Assessor::new(prepared);
        assessor.export_expiry_times(prepared.metrics.clone(), tasks);
        if let Some(tls) = &prepared.rpc_tls {
            tls.follow_files(&prepared.metrics, &warnings, tasks);
        }
        super::checks::retired_notaries::monitor(prepared, &warnings, tasks);
        activity::start_sampler(prepared, control.clone(), tasks);
        let overview = Arc::new(Self {
            control: control.clone(),
            info: Arc::clone(&prepared.instance_info),
            network: prepared.network.clone(),
            clock: prepared.clock.clone(),
            mode: match configuration.mutual_exclusion.enabled {
                true => configuration.mode().name(),
                false => "single",
            },
            stored: StoredReader::new(prepared, holder),
            assessor,
            prober: Prober::start(control.clone(), prepared.network.clone(), notary.clone(), tasks),
            activity: ActivityReader::new(prepared.store.clone()),
            warnings,
            notary: notary.map(|name| (name, kind)),
        });
        // The overview holds the control, so a strong reference would form a cycle.
        let weak = Arc::downgrade(&overview);
        control.set_warning_source(Box::new(move || {
            let overview = weak.upgrade();
            Box::pin(async move {
                match overview {
                    Some(overview) => overview.local_warnings().await,
                    None => Vec::new(),
                }
            })
        }));
        overview
    }

    /// Returns the overview. A source that fails is reported in it. Cancellation-safe.
    pub(crate) async fn node(&self) -> api::NodeOverview {
        let stored = self.stored.read().await;
        let mut peers = self.peers(&stored);
        let peer_count = peers.len() as u64;
        peers.truncate(MAX_PEERS);
        self.prober.set_peers(peers.iter().map(|peer| peer.name.clone()).collect());
        self.prober.refresh().await;
        for peer in &mut peers {
            peer.reachability = self.prober.result(&peer.name).reachability;
        }
        api::NodeOverview { peer_count, ..self.describe(&stored, peers) }
    }

    /// Returns the overview's warnings with their private details. It probes no peer.
    async fn local_warnings(&self) -> Vec<api::NodeWarning> {
        let stored = self.stored.read().await;
        let mut warnings = self.describe(&stored, Vec::new()).warnings;
        let raised = self.warnings.current();
        for warning in &mut warnings {
            let details =
                raised.get(warning.code.as_str()).and_then(|it| it.private_details.as_ref());
            if let Some(details) = details {
                warning.message = format!("{} {details}", warning.message);
            }
        }
        warnings
    }

    fn describe(&self, stored: &Stored, peers: Vec<api::PeerOverview>) -> api::NodeOverview {
        let now = Timestamp::from_micros(self.clock.now_micros());
        let mut overview = api::NodeOverview {
            legal_name: self.info.legal_name.clone(),
            instance: self.info.instance.clone(),
            mode: self.mode.to_owned(),
            health: api::NodeHealth::Healthy,
            summary: String::new(),
            warnings: Vec::new(),
            instances: self.instances(stored),
            databases: stored.databases.clone(),
            notaries: self.probed_notaries().notaries,
            peer_count: peers.len() as u64,
            peers,
        };
        let failure = self.control.standby_failure().or_else(|| self.control.quarantine());
        let is_stopping =
            self.control.report().report.get(api::InstanceReport::STOPS_WHEN_DRAINED_KEY).is_some();
        self.assessor.assess(&mut overview, failure, stored.is_draining || is_stopping, now);
        for failure in self.control.polled_failures() {
            add_problem(&mut overview, &format!("A health check fails: {failure}."));
        }
        for (code, warning) in self.warnings.current() {
            if let Some(problem) = warning.problem.filter(|it| !overview.summary.contains(it)) {
                add_problem(&mut overview, problem);
            }
            overview.warnings.push(api::NodeWarning {
                code: code.to_owned(),
                critical: false,
                message: warning.message,
                remedy: warning.remedy.to_owned(),
            });
        }
        for package in self.control.apps().unwrap_or_default().rejected {
            overview.warnings.push(api::NodeWarning {
                code: "package-rejected".to_owned(),
                critical: false,
                message: format!("Cannot use {}: {}.", package.file, package.reason),
                remedy: "Correct the cause, or remove the file from `cordapps/`.".to_owned(),
            });
        }
        overview
    }

    /// Returns the work of all instances in the last `seconds`. Cancellation-safe.
    pub(crate) async fn activity(&self, seconds: Option<u32>) -> RpcResult<api::NodeActivity> {
        self.activity.read(seconds, Timestamp::from_micros(self.clock.now_micros())).await
    }

    /// Returns the state of all notary workers. Cancellation-safe.
    pub(crate) async fn notaries(&self) -> api::NotaryStatus {
        self.prober.refresh().await;
        self.probed_notaries()
    }

    /// Returns the stored instances together with this one, which may have no lease row.
    fn instances(&self, stored: &Stored) -> Vec<api::InstanceOverview> {
        let mut instances = stored.instances.clone();
        let role = self.control.role();
        let position = instances.iter().position(|it| it.instance == self.info.instance);
        let row = position.map(|position| instances.remove(position));
        // Without standbys, another row is left from a former directory or machine.
        instances.retain(|it| self.mode != "single" || api::is_running(&it.role));
        instances.push(api::InstanceOverview {
            instance: self.info.instance.clone(),
            release: Some(self.info.release.clone()),
            drained: row.as_ref().is_some_and(|row| row.drained),
            preferred: row.as_ref().is_some_and(|row| row.preferred),
            partitions: row.filter(|_| role == "active").map_or(Vec::new(), |row| row.partitions),
            role,
        });
        instances.sort_by(|left, right| left.instance.cmp(&right.instance));
        instances
    }

    /// Returns all peers, in an order that does not change with every message.
    fn peers(&self, stored: &Stored) -> Vec<api::PeerOverview> {
        let network = Arc::clone(&self.network.borrow());
        let workers = notary_workers(&network).into_iter();
        let workers: BTreeSet<_> = workers.map(|(_, node)| node).collect();
        let names = network.nodes().map(|node| node.identities[0].name());
        let names = names.filter(|name| **name != self.info.legal_name && !workers.contains(*name));
        let mut peers = Vec::from_iter(names.map(|name| {
            let (queued, age) = stored.queues.get(name).copied().unwrap_or_default();
            api::PeerOverview {
                name: name.clone(),
                reachability: api::Reachability::Unknown,
                queued,
                stalled: age >= STALLED_AFTER,
            }
        }));
        peers.sort_by_cached_key(|peer| (!peer.stalled, !stored.queues.contains_key(&peer.name)));
        peers
    }

    fn probed_notaries(&self) -> api::NotaryStatus {
        let network = Arc::clone(&self.network.borrow());
        let mut notaries = Vec::new();
        let mut conflicts = Vec::new();
        for notary in network.notaries() {
            let name = &notary.identity.name;
            let mut workers = Vec::new();
            for worker in network.serving_nodes(name) {
                let probe = self.prober.result(&worker);
                let is_own = worker == self.info.legal_name;
                let own_problem = is_own.then(|| self.control.notary_problem()).flatten();
                conflicts.extend(probe.conflicts);
                workers.push(api::NotaryWorker {
                    name: worker,
                    reachability: probe.reachability,
                    round_trip_micros: probe.round_trip.map(|time| time.as_micros() as u64),
                    problem: own_problem.or(probe.failure),
                    counters: probe.counters,
                });
            }
            let own = self.notary.as_ref().filter(|(own, _)| own == name);
            notaries.push(api::NotaryOverview {
                name: name.clone(),
                validating: notary.validating,
                kind: own.map(|(_, kind)| *kind),
                workers,
            });
        }
        conflicts.sort_by_key(|conflict| Reverse(conflict.at));
        conflicts.truncate(MAX_CONFLICTS);
        api::NotaryStatus { notaries, conflicts }
    }
}
