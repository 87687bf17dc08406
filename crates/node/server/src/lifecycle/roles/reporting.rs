//! Publishes an instance's role: the readiness report, the health checks and the role events.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_node_config::Mode;
use quorate_rpc::api::InstanceReport;
use quorate_runtime::operations::{FAILURE_KEY, Health, Readiness, ReadinessReport};
use quorate_storage::Store;
use tokio::time::{Instant, timeout};

use crate::api::queries::InstanceInfo;
use crate::error::NodeError;
use crate::lifecycle::active::rpc_servers::ListenAddresses;
use crate::lifecycle::active::{ServiceStatus, ServiceTasks};
use crate::lifecycle::checks::self_check;
use crate::lifecycle::control::{NodeControl, QUARANTINED};
use crate::lifecycle::instance::Node;
use crate::lifecycle::membership::PendingRevocation;
use crate::lifecycle::notary::worker_status;
use crate::lifecycle::prepared::PreparedNode;

/// How often the active instance updates its readiness from the health of its database writes.
pub(crate) const READINESS_INTERVAL: Duration = Duration::from_millis(250);

/// How long activation or a lease poll may take before the instance reports itself as unhealthy,
/// if the database completes no write meanwhile.
const HANG_TIMEOUT: Duration = Duration::from_secs(8);

/// The name of the health check for the notary workers' shared database.
const NOTARY_DATABASE: &str = "notary-database";

/// The name of the health check that fails while a worker of a notary cluster does not sign.
const NOTARY_LOG: &str = "notary-log";

/// The `/readyz` field that gives the number of partitions that this instance serves.
const PARTITIONS_KEY: &str = "partitions";

/// A change in the instance's role, as reported by [`Node::run`].
#[derive(Debug)]
pub enum LifecycleEvent {
    /// A database failure, a quarantine, an unreachable external broker or the suspicion that it is
    /// a copy prevents this instance from acting as active or standby. The instance keeps retrying.
    DatabaseUnavailable(NodeError),
    /// This hot-hot instance is a standby, because it is drained and another instance can work.
    Drained,
    /// Another instance holds the lease, so this instance is a standby.
    Standby {
        /// The name of the node instance that holds the lease and is therefore active.
        holder: String,
        /// The time until the lease expires unless its holder renews it.
        expires_in: Duration,
        /// Whether this instance takes over only after an operator promotes it.
        waits_for_promotion: bool,
    },
    /// This node instance has adopted its first partitions and now serves peers and clients.
    Active {
        /// The P2P, RPC and web addresses on which the newly active node instance listens.
        addresses: ListenAddresses,
        /// The lease generation (the fencing token).
        generation: u64,
        /// The time from acquiring the lease to being ready to serve.
        startup_time: Duration,
    },
    /// This node instance is read-only: it serves RPC queries and takes no lease.
    ReadOnly {
        /// The address for gRPC clients.
        rpc: Option<SocketAddr>,
        /// The address for HTTP clients and health probes, if configured.
        web: Option<SocketAddr>,
    },
    /// This instance is no longer active and becomes a standby.
    SteppedDown {
        /// The reason why the node instance stopped being active.
        reason: String,
    },
}

/// The destinations of an instance's reports.
pub(crate) struct Reporter {
    pub(crate) control: NodeControl,
    health: Health,
    readiness: Readiness,
    info: Arc<InstanceInfo>,
    mode: Mode,
}

impl Reporter {
    pub(crate) fn new(node: &Node) -> Self {
        Self {
            control: node.control.clone(),
            health: node.health.clone(),
            readiness: node.readiness.clone(),
            info: Arc::clone(&node.prepared.instance_info),
            mode: node.prepared.configuration.mode(),
        }
    }

    /// Returns a readiness report with the fields that every role has.
    pub(crate) fn report(&self, ready: bool, role: &str) -> ReadinessReport {
        ReadinessReport::new(ready, role)
            .with_detail("node", self.info.legal_name.to_string())
            .with_detail(InstanceReport::INSTANCE_KEY, self.info.instance.clone())
            .with_detail("mode", self.mode.to_string())
            .with_detail(PARTITIONS_KEY, 0)
    }

    /// Publishes the readiness report on both `/readyz` and the control socket.
    pub(crate) fn publish(&self, report: ReadinessReport) {
        self.control.publish(&report);
        self.readiness.set(report);
    }

    /// Reports this instance as not ready.
    pub(crate) fn publish_role(&self, role: &str) {
        self.publish(self.report(false, role));
    }

    /// Reports this instance as neither ready nor healthy.
    pub(crate) fn publish_failure(&self, role: &str, failure: &NodeError) {
        let report = self.report(false, role);
        self.publish(report.with_detail(FAILURE_KEY, failure.message_with_code()));
    }

    /// Reports this instance as active. A draining node still reports ready, because its flows need
    /// messages from peers in order to finish. A node whose database accepts no writes, or whose
    /// keys are unusable, does not.
    pub(crate) fn publish_active(
        &self,
        generation: u64,
        prepared: &PreparedNode,
        status: &ServiceStatus,
        revocation: &PendingRevocation,
    ) {
        let errors =
            Vec::from_iter(status.outage(prepared).into_iter().chain(status.keys.failure()));
        // Reads continue under a table lock, and no other instance is better placed.
        let is_lock = |error: &_| matches!(error, NodeError::Outage(it) if it.is_table_locked);
        let mut report = self.report(errors.iter().all(is_lock), "active");
        let mut failures = Vec::from_iter(errors.iter().map(NodeError::message_with_code));
        failures.extend(revocation.problem());
        if !failures.is_empty() {
            report = report.with_detail(FAILURE_KEY, failures.join("; "));
        }
        let partitions = status.flows.partitions().borrow().len();
        report = report.with_detail(PARTITIONS_KEY, partitions);
        report = report.with_detail("generation", generation);
        if *status.draining.borrow() {
            report = report.with_detail("draining", true);
        }
        if prepared.stop_when_drained.borrow().is_some() {
            report = report.with_detail(InstanceReport::STOPS_WHEN_DRAINED_KEY, true);
        }
        self.publish(report);
    }

    /// Reports a quarantine in the readiness report. Also logs it and emits an event, unless it was
    /// already reported.
    pub(crate) fn publish_quarantine(
        &self,
        error: NodeError,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) {
        let reason = error.message_with_code();
        if self.control.quarantine().as_ref() != Some(&reason) {
            tracing::error!(reason, "this instance waits for a recovery");
            self.publish_failure(QUARANTINED, &error);
            on_event(LifecycleEvent::DatabaseUnavailable(error));
        }
    }

    /// Awaits `work`, and reports the instance as unhealthy if the database hangs meanwhile. While
    /// `services` complete commits, the work counts as merely slow.
    pub(crate) async fn report_if_hanging<T>(
        &self,
        role: &str,
        services: Option<&ServiceTasks>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = Box::pin(work);
        let started = Instant::now();
        loop {
            if let Ok(result) = timeout(READINESS_INTERVAL, &mut work).await {
                return result;
            }
            let last_commit = services.and_then(ServiceTasks::last_commit_at);
            if last_commit.unwrap_or(started).elapsed() >= HANG_TIMEOUT {
                self.publish_failure(role, &NodeError::DatabaseTimeout(HANG_TIMEOUT));
            } else if last_commit.is_some() {
                self.publish_role(role);
            }
        }
    }

    pub(crate) fn register_ping(&self, component: &'static str, store: &Store) {
        let store = store.clone();
        self.health.register(component, move || {
            let store = store.clone();
            async move { Ok(store.ping().await?) }
        });
    }

    /// Connects the control socket and the health checks to the services of an active instance.
    pub(crate) fn attach(&self, prepared: &PreparedNode, status: &ServiceStatus) {
        self.control.set_serving(Arc::clone(&status.node_flows), status.writes.clone());
        self.control.set_pinger(status.pinger.clone());
        let store = prepared.store.clone();
        let writes = status.writes.clone();
        self.health.register("database", move || {
            let store = store.clone();
            let writes = writes.clone();
            async move {
                store.ping().await?;
                // A database that responds may still reject writes, as when its disk is full.
                match (writes.outage(), writes.stalled_feeds()) {
                    (None, None) => Ok(()),
                    (Some(outage), None) => Err(outage.into()),
                    (None, Some(stalled)) => Err(stalled.into()),
                    // The locked log is probably this instance's, and only `stalled` names the session.
                    (Some(outage), Some(stalled)) => Err(format!("{stalled}; {outage}").into()),
                }
            }
        });
        if let Some(notary_database) = &prepared.notary_database {
            self.register_ping(NOTARY_DATABASE, &notary_database.store);
        }
        if let Some(worker) = status.notary_worker.clone() {
            self.control.set_notary_worker(worker.clone());
            self.health.register(NOTARY_LOG, move || {
                let status = worker_status(&worker.borrow());
                let failure = status.reason.or(status.clock_problem);
                async move { failure.map_or(Ok(()), |reason| Err(reason.into())) }
            });
        }
        self.control.set_self_checks(status.self_checks.clone());
        for check in self_check::CHECKS {
            let checks = status.self_checks.clone();
            self.health.register(check, move || {
                let failure = checks.failures().remove(check);
                async move { failure.map_or(Ok(()), |reason| Err(reason.into())) }
            });
        }
        let flows = status.flows.clone();
        self.health.register("flows", move || {
            let flows = flows.clone();
            async move {
                if flows.is_responsive().await {
                    Ok(())
                } else {
                    Err("the flow driver has stopped".into())
                }
            }
        });
    }

    /// Undoes [`attach`](Self::attach).
    pub(crate) fn detach(&self) {
        self.control.clear_serving();
        let components = ["database", "flows", NOTARY_DATABASE, NOTARY_LOG];
        for component in components.into_iter().chain(self_check::CHECKS) {
            self.health.deregister(component);
        }
    }
}
