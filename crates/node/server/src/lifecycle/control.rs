//! The handle through which an operator queries the running process, promotes it, requests a
//! handover, runs a self-check or pings peers.
//!
//! It exists before the database is open, and works in every role. `instance_api` offers it as RPC
//! methods, on the control socket and to the console.

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use quorate_flow::FlowStartError;
use quorate_flow::standard::SelfCheck;
use quorate_node_api::NodeOperations;
use quorate_node_config::Mode;
use quorate_node_flow_runner::driver::StartError;
use quorate_node_flow_runner::node_flows::NodeFlows;
use quorate_node_flow_runner::system::{SystemFlowError, run_flow};
use quorate_node_network::peer_queries::PeerClient;
use quorate_notary::cluster::WorkerStatus;
use quorate_rpc::api::{
    HealthCheck, InstalledApps, InstanceReport, MonitoringSnapshot, NodeWarning,
    NotaryWorkerStatus, PingResult,
};
use quorate_rpc::control::{CONTROL_SOCKET, STARTUP_TIMEOUT, still_starting};
use quorate_runtime::operations::{FAILURE_KEY, Health, ReadinessReport, describe_check};
use quorate_runtime::tasks::{error_chain, lock};
use quorate_runtime::{Clock, Metrics};
use quorate_storage::{Outage, WriteHealth};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::checks::ping::Pinger;
use super::checks::self_check::SelfChecks;
use super::membership::instances::{Instances, InstancesError};
use super::notary::worker_status;
use super::prepared::ServingOperations;
use crate::cordapps::AppLoader;
use crate::error::NodeError;

/// The name of the file in a new base directory that shows an unfinished restore.
pub const RESTORE_MARKER: &str = "restore-in-progress";

/// How long a node's health self-check may take before it counts as failed.
pub const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request about the node's instances waits for the database.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The role that `/readyz` and `quorate node status` report for a read-only node.
pub(crate) const READ_ONLY: &str = "read-only";

/// The role of an instance whose database is quarantined.
pub const QUARANTINED: &str = "quarantined";

/// The code of the warning about an unacknowledged recovery.
pub const RECOVERY_WARNING: &str = "recovery-unacknowledged";

/// Collects the instance's current warnings.
type WarningSource = Box<dyn Fn() -> BoxFuture<'static, Vec<NodeWarning>> + Send + Sync>;

/// An operator's permission for this standby instance to become the active one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promotion {
    /// The standby may become active when the current lease expires or is released.
    WhenFree,
    /// The standby becomes active immediately and fences off the current lease holder.
    Force,
}

/// The reason why a control request failed. Its text is sent to the operator.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("cannot promote: this instance is {0}, not a standby")]
    NotStandby(String),
    #[error("cannot hand over: this instance is {0}, not active")]
    NotActive(String),
    #[error(
        "cannot hand over: the request names another instance or lease generation than the active \
         one; the lease may have moved already"
    )]
    OtherTerm,
    #[error(
        "cannot hand over: no instance would be active, because highAvailability.mode is not set \
         and enterpriseConfiguration.mutualExclusionConfiguration.on is not true, so there is no \
         standby"
    )]
    NoStandby,
    #[error(
        "all instances are active in hot-hot; use `quorate node drain` to move the work of one to \
         the others, and `quorate node drain --off` to return it"
    )]
    AllActive,
    #[error("{}", error_chain(.0))]
    Instances(InstancesError),
    #[error("the database did not respond within {DATABASE_TIMEOUT:?}")]
    DatabaseTimeout,
    #[error("this instance is {0}")]
    InTransition(String),
    #[error("{}", still_starting())]
    StillStarting,
    #[error("cannot ping: this instance is {0}; run the command on an active instance")]
    CannotPing(String),
    #[error("this node is not a worker of a notary cluster: its node.conf has no notary.ordering")]
    NotWorker,
    #[error("the network map has no such {0}; see `run networkMapSnapshot` in the shell")]
    NoTarget(&'static str),
    #[error(transparent)]
    InvalidName(#[from] quorate_identity::NameError),
    #[error(transparent)]
    UnresolvedName(#[from] quorate_identity::ResolveError),
    /// This instance cannot serve or become active. Holds the reason from its readiness report.
    #[error("{0}")]
    CannotTakeOver(String),
    #[error("the self-check failed: {0}")]
    CheckFailed(SystemFlowError),
    #[error("the self-check failed: the check was interrupted")]
    CheckInterrupted,
    #[error("the self-check did not finish within {SELF_CHECK_TIMEOUT:?}: {}", match .0 {
        Some(outage) => format!("{outage} [errorCode=database]"),
        None => "flows, messages or the database are stuck".to_owned(),
    })]
    CheckTimedOut(Option<Outage>),
}

/// An in-process handle for querying and controlling the node's role. Cheap to clone.
#[derive(Clone)]
pub struct NodeControl {
    inner: Arc<Inner>,
}

struct Inner {
    /// Whether mutual exclusion is enabled, so that other instances may be on standby.
    exclusive: bool,
    promotion: Mutex<Option<Promotion>>,
    promoted: Notify,
    handover: Notify,
    serving: Mutex<Option<(Arc<NodeFlows>, WriteHealth)>>,
    report: watch::Sender<ReadinessReport>,
    pinger: Mutex<Option<Pinger>>,
    notary_worker: Mutex<Option<watch::Receiver<WorkerStatus>>>,
    self_checks: Mutex<Option<SelfChecks>>,
    warnings: OnceLock<WarningSource>,
    monitoring: OnceLock<(Health, Metrics)>,
    instances: OnceLock<Instances>,
    apps: OnceLock<Arc<AppLoader>>,
    operations: OnceLock<Arc<ServingOperations>>,
}

impl NodeControl {
    /// Creates the node's control handle. `exclusive` is whether the node may have standbys.
    pub fn new(exclusive: bool) -> Self {
        Self {
            inner: Arc::new(Inner {
                exclusive,
                promotion: Mutex::new(None),
                promoted: Notify::new(),
                handover: Notify::new(),
                serving: Mutex::new(None),
                pinger: Mutex::new(None),
                notary_worker: Mutex::new(None),
                self_checks: Mutex::new(None),
                warnings: OnceLock::new(),
                monitoring: OnceLock::new(),
                instances: OnceLock::new(),
                apps: OnceLock::new(),
                operations: OnceLock::new(),
                report: watch::Sender::new(ReadinessReport::new(false, "starting")),
            }),
        }
    }

    pub(crate) fn promotion(&self) -> Option<Promotion> {
        *lock(&self.inner.promotion)
    }

    pub(crate) fn clear_promotion(&self) {
        *lock(&self.inner.promotion) = None;
    }

    /// Waits until an operator promotes this instance. Earlier promotions do not wake the caller.
    pub(crate) async fn wait_for_promotion(&self) {
        self.inner.promoted.notified().await;
    }

    /// Waits until an operator requests this instance to hand the active role to a standby.
    pub(crate) async fn wait_for_handover_request(&self) {
        self.inner.handover.notified().await;
    }

    /// Marks this instance as active. Discards any handover request left from the last time it was
    /// active.
    pub(crate) fn set_serving(&self, flows: Arc<NodeFlows>, writes: WriteHealth) {
        use futures::FutureExt as _;
        let _ = self.inner.handover.notified().now_or_never();
        *lock(&self.inner.serving) = Some((flows, writes));
    }

    pub(crate) fn set_pinger(&self, pinger: Pinger) {
        *lock(&self.inner.pinger) = Some(pinger);
    }

    /// Returns the client for queries to peers, if this instance is active.
    pub(crate) fn peer_client(&self) -> Option<PeerClient> {
        Some(lock(&self.inner.pinger).as_ref()?.peers.clone())
    }

    /// Returns why this worker of a notary cluster declines some or all requests, if it does.
    pub(crate) fn notary_problem(&self) -> Option<String> {
        let status = self.notary_worker().ok()?;
        status.reason.or(status.clock_problem)
    }

    pub(crate) fn set_notary_worker(&self, status: watch::Receiver<WorkerStatus>) {
        *lock(&self.inner.notary_worker) = Some(status);
    }

    pub(crate) fn set_self_checks(&self, checks: SelfChecks) {
        *lock(&self.inner.self_checks) = Some(checks);
    }

    /// Returns the failures that an active instance has found by polling.
    pub(crate) fn polled_failures(&self) -> Vec<String> {
        let checks = lock(&self.inner.self_checks);
        checks.iter().flat_map(|it| it.failures().into_values()).collect()
    }

    pub(crate) fn set_warning_source(&self, source: WarningSource) {
        let _ = self.inner.warnings.set(source);
    }

    pub(crate) fn set_monitoring(&self, health: &Health, metrics: &Metrics) {
        let _ = self.inner.monitoring.set((health.clone(), metrics.clone()));
    }

    pub(crate) fn set_instances(&self, instances: Instances) {
        let _ = self.inner.instances.set(instances);
    }

    pub(crate) fn set_apps(&self, loader: &Arc<AppLoader>) {
        let _ = self.inner.apps.set(Arc::clone(loader));
    }

    pub(crate) fn set_serving_operations(&self, operations: &Arc<ServingOperations>) {
        let _ = self.inner.operations.set(Arc::clone(operations));
    }

    /// Returns the RPC operations, if this instance runs flows.
    pub(crate) fn active_operations(&self) -> Option<Arc<dyn NodeOperations>> {
        self.inner.operations.get().filter(|_| self.role() == "active")?.get()
    }

    pub(crate) fn apps(&self) -> Result<InstalledApps, RequestError> {
        let listed = self.inner.apps.get().map(|loader| loader.list());
        listed.ok_or_else(|| RequestError::InTransition(self.role()))
    }

    pub(crate) fn clear_serving(&self) {
        *lock(&self.inner.pinger) = None;
        *lock(&self.inner.serving) = None;
        *lock(&self.inner.self_checks) = None;
        *lock(&self.inner.notary_worker) = None;
    }

    /// Returns the reason why this standby could not take over now, if one is known.
    pub(crate) fn standby_failure(&self) -> Option<String> {
        reported_failure(&self.inner.report.borrow(), false)
    }

    /// Returns the error that this instance reports while its database is quarantined.
    pub fn quarantine(&self) -> Option<String> {
        reported_failure(&self.inner.report.borrow(), true)
    }

    /// Registers the health check that fails while the database is quarantined.
    pub(crate) fn register_quarantine_check(&self, health: &Health) {
        self.register_failure_check(health, "quarantine", true);
    }

    /// Registers the health check that fails while the readiness report names another failure.
    pub(crate) fn register_check(&self, health: &Health) {
        self.register_failure_check(health, "lease", false);
    }

    fn register_failure_check(&self, health: &Health, component: &str, is_quarantined: bool) {
        // The control holds `health`, so a check that held the control would form a cycle.
        let report = self.inner.report.subscribe();
        health.register(component, move || {
            let failure = reported_failure(&report.borrow(), is_quarantined);
            async move { failure.map_or(Ok(()), |reason| Err(reason.into())) }
        });
    }

    pub fn publish(&self, report: &ReadinessReport) {
        self.inner.report.send_replace(report.clone());
    }

    /// Returns the instance's role and readiness report.
    pub fn report(&self) -> InstanceReport {
        let report = self.inner.report.borrow();
        InstanceReport { role: report.status.clone(), report: report.to_json() }
    }

    /// Runs the checks of `/healthz`, and returns the reason of each that fails.
    async fn failed_checks(&self) -> Vec<(String, String)> {
        let Some((health, _)) = self.inner.monitoring.get() else {
            return Vec::new();
        };
        let failed = health.run().await.into_iter().filter(|(_, outcome)| outcome.is_err());
        failed.map(|(component, outcome)| (component, describe_check(&outcome))).collect()
    }

    /// Runs the instance's self-check and the checks of `/healthz`, for at most
    /// [`SELF_CHECK_TIMEOUT`]. The message lists every failure.
    pub async fn check_health(&self, clock: &Clock) -> HealthCheck {
        let warnings = OptionFuture::from(self.inner.warnings.get().map(|source| source()));
        let (outcome, failed, warnings) =
            tokio::join!(self.check(clock), self.failed_checks(), warnings);
        let mut problems = Vec::from_iter(outcome.as_ref().err().map(ToString::to_string));
        for (component, reason) in failed {
            if !problems.iter().any(|known| known.contains(&reason)) {
                problems.push(format!("{component}: {reason}"));
            }
        }
        let ok = problems.is_empty();
        let InstanceReport { role, mut report } = self.report();
        let mut notary_worker = None;
        if outcome.is_ok() && !ok {
            // The process works, so this field keeps a watchdog from restarting it.
            report[FAILURE_KEY] = problems.join("; ").into();
            notary_worker = self.notary_worker().ok().filter(|worker| !worker.serving);
        }
        let message = outcome.ok().filter(|_| ok).unwrap_or_else(|| problems.join("; "));
        HealthCheck {
            ok,
            message,
            role,
            report,
            notary_worker,
            warnings: warnings.unwrap_or_default(),
        }
    }

    pub(crate) fn notary_worker(&self) -> Result<NotaryWorkerStatus, RequestError> {
        let worker = lock(&self.inner.notary_worker).clone();
        if let Some(worker) = worker {
            let mut status = worker_status(&worker.borrow());
            // An idle worker does not notice a full disk or an unusable key by itself.
            if let Some(failure) = self.standby_failure() {
                let reasons = Vec::from_iter(status.reason.take().into_iter().chain([failure]));
                status.reason = Some(reasons.join("; "));
                status.serving = false;
            }
            return Ok(status);
        }
        match (self.role(), self.quarantine().or_else(|| self.standby_failure())) {
            (_, Some(failure)) => Err(RequestError::CannotTakeOver(failure)),
            (role, None) if role == "active" => Err(RequestError::NotWorker),
            (role, None) => Err(RequestError::InTransition(role)),
        }
    }

    /// Like [`Self::with_instances`], but first waits for this instance to start. Before its first
    /// role, it may have no lease row to change.
    pub(crate) async fn change_instances<'a, T, F: Future<Output = Result<T, InstancesError>>>(
        &'a self,
        request: impl FnOnce(&'a Instances) -> F,
    ) -> Result<T, RequestError> {
        let mut report = self.inner.report.subscribe();
        let started =
            report.wait_for(|report| report.detail.contains_key(InstanceReport::INSTANCE_KEY));
        let has_started = tokio::time::timeout(STARTUP_TIMEOUT, started).await.is_ok();
        match has_started {
            true => self.with_instances(request).await,
            false => Err(RequestError::StillStarting),
        }
    }

    pub(crate) async fn with_instances<'a, T, F: Future<Output = Result<T, InstancesError>>>(
        &'a self,
        request: impl FnOnce(&'a Instances) -> F,
    ) -> Result<T, RequestError> {
        let instances = self.inner.instances.get();
        let instances = instances.ok_or_else(|| RequestError::InTransition(self.role()))?;
        match tokio::time::timeout(DATABASE_TIMEOUT, request(instances)).await {
            Ok(result) => result.map_err(RequestError::Instances),
            Err(_) => Err(RequestError::DatabaseTimeout),
        }
    }

    /// Fails in hot-hot, where no single instance has the active role.
    fn check_one_is_active(&self) -> Result<(), RequestError> {
        match self.inner.instances.get().map(|instances| instances.mode) {
            Some(Mode::HotHot) => Err(RequestError::AllActive),
            _ => Ok(()),
        }
    }

    pub(crate) async fn ping(
        &self,
        name: Option<&str>,
        notaries: bool,
        clock: &Clock,
    ) -> Result<Vec<PingResult>, RequestError> {
        let pinger = lock(&self.inner.pinger).clone();
        let pinger = pinger.ok_or_else(|| RequestError::CannotPing(self.role()))?;
        let name = name.map(str::parse::<quorate_identity::PartyName>).transpose()?;
        let results = pinger.ping(name.as_ref(), notaries, clock).await?;
        if results.is_empty() {
            let kind = if notaries { "notary" } else { "peer" };
            return Err(RequestError::NoTarget(kind));
        }
        Ok(results)
    }

    pub async fn monitoring_snapshot(&self) -> Result<MonitoringSnapshot, RequestError> {
        let Some((health, metrics)) = self.inner.monitoring.get() else {
            return Err(RequestError::InTransition(self.role()));
        };
        let checks = health.run().await.into_iter();
        let health = checks.map(|(component, outcome)| (component, describe_check(&outcome)));
        Ok(MonitoringSnapshot { health: health.collect(), metrics: metrics.render() })
    }

    pub(crate) fn role(&self) -> String {
        self.inner.report.borrow().status.clone()
    }

    pub(crate) fn promote(&self, force: bool) -> Result<String, RequestError> {
        self.check_one_is_active()?;
        if self.role() != "standby" {
            return Err(RequestError::NotStandby(self.role()));
        }
        let (promotion, message) = if force {
            let message = "this instance takes over as soon as it can write to the database. The \
                           active instance can write until then; check with `quorate node status`";
            (Promotion::Force, message)
        } else {
            let message = "this instance takes over as soon as the lease expires or is released";
            (Promotion::WhenFree, message)
        };
        *lock(&self.inner.promotion) = Some(promotion);
        self.inner.promoted.notify_waiters();
        Ok(message.to_owned())
    }

    /// Starts a handover without waiting for it. This instance must have the given name and lease
    /// generation.
    pub(crate) fn request_handover(&self, name: &str, generation: u64) -> Result<(), RequestError> {
        self.check_one_is_active()?;
        // The borrow blocks role changes, so the request cannot reach a later term.
        let report = self.inner.report.borrow();
        if report.status != "active" {
            return Err(RequestError::NotActive(report.status.clone()));
        }
        if !self.inner.exclusive {
            return Err(RequestError::NoStandby);
        }
        let is_own = self.inner.instances.get().is_some_and(|it| it.is_own(name));
        if !is_own || report.detail.get("generation") != Some(&generation.into()) {
            return Err(RequestError::OtherTerm);
        }
        self.inner.handover.notify_one();
        Ok(())
    }

    /// Runs the node's health self-check. An active instance runs a flow that sends messages to its
    /// own node. A standby reports anything that would prevent it from taking over.
    async fn check(&self, clock: &Clock) -> Result<String, RequestError> {
        if let Some(quarantine) = self.quarantine() {
            return Err(RequestError::CannotTakeOver(quarantine));
        }
        let Some((flows, writes)) = lock(&self.inner.serving).clone() else {
            return match self.role().as_str() {
                "standby" => {
                    match (self.standby_failure(), self.report().no_active_instance_notice()) {
                        (Some(failure), _) => Err(RequestError::CannotTakeOver(failure)),
                        (None, notice) => Ok(notice.unwrap_or_else(|| "standing by".to_owned())),
                    }
                }
                READ_ONLY => Ok("serving read-only queries".to_owned()),
                role => Err(RequestError::InTransition(role.to_owned())),
            };
        };
        if let Some(failure) = self.standby_failure() {
            return Err(RequestError::CannotTakeOver(failure));
        }
        let start_time = Instant::now();
        let checked = run_flow(&flows, clock, &SelfCheck {});
        let summary = match tokio::time::timeout(SELF_CHECK_TIMEOUT, checked).await {
            Ok(Ok(())) => "flows, messages and database work",
            // A draining node rejects new flows but is healthy.
            Ok(Err(SystemFlowError::Start(StartError::Rejected(FlowStartError::Draining)))) => {
                "draining: running flows finish, and no new flows start"
            }
            Ok(Err(SystemFlowError::Killed | SystemFlowError::Unknown)) => {
                return Err(RequestError::CheckInterrupted);
            }
            Ok(Err(error)) => return Err(RequestError::CheckFailed(error)),
            Err(_) => return Err(RequestError::CheckTimedOut(writes.outage())),
        };
        let millis = start_time.elapsed().as_millis();
        Ok(format!("{summary} ({millis} ms)"))
    }
}

/// Returns the failure in `report`, if whether it is a quarantine matches `is_quarantined`.
fn reported_failure(report: &ReadinessReport, is_quarantined: bool) -> Option<String> {
    let failure = report.detail.get(FAILURE_KEY)?.as_str()?;
    ((report.status == QUARANTINED) == is_quarantined).then(|| failure.to_owned())
}

/// Checks that no other node process is running in `base_directory`.
///
/// Call this before writing to the directory, so that the other process's log is not disturbed.
pub fn check_not_running(base_directory: &Path) -> Result<(), NodeError> {
    let socket = base_directory.join(CONTROL_SOCKET);
    match std::os::unix::net::UnixStream::connect(socket) {
        Ok(_) => Err(NodeError::AlreadyRunning { base_directory: base_directory.to_owned() }),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_with_a_full_disk_does_not_count_as_serving() {
        let control = NodeControl::new(false);
        let status = WorkerStatus {
            not_serving: None,
            block: None,
            log_height: 0,
            history: quorate_storage::HistoryHead::EMPTY,
            has_notarised: false,
            clock_problem: None,
        };
        control.set_notary_worker(watch::channel(status).1);
        assert!(control.notary_worker().unwrap().serving);
        control.publish(&ReadinessReport::new(false, "active").with_detail(FAILURE_KEY, "full"));
        let status = control.notary_worker().unwrap();
        assert_eq!((status.serving, status.reason.as_deref()), (false, Some("full")));
    }

    #[test]
    fn health_checks_do_not_keep_the_control_alive() {
        let control = NodeControl::new(true);
        let health = Health::new();
        control.set_monitoring(&health, &Metrics::new());
        control.register_check(&health);
        control.register_quarantine_check(&health);
        let inner = Arc::downgrade(&control.inner);
        drop(control);
        assert_eq!(inner.strong_count(), 0);
    }
}
