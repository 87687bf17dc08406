//! The control socket, through which a local operator queries the running process, promotes it,
//! requests a handover, drains or prefers an instance, runs a self-check or pings peers.
//!
//! The socket is a Unix domain socket in the node's base directory, accessible only to the
//! process's user. Each request and each response is one line of JSON. The socket is available in
//! every role, even while no other port is open.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use quorate_flow::FlowStartError;
use quorate_flow::standard::SelfCheck;
use quorate_notary::cluster::WorkerStatus;
use quorate_rpc::api::InstalledApps;
pub use quorate_rpc::api::InstanceStatus;
use quorate_runtime::listener::accept_loop;
use quorate_runtime::operations::{Health, ReadinessReport, describe_check};
use quorate_runtime::tasks::{error_chain, lock};
use quorate_runtime::{Clock, Metrics, Tasks};
use quorate_storage::{Outage, WriteHealth};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, Semaphore, watch};

pub use super::cluster_worker::NotaryWorkerStatus;
use super::instances::{Instances, InstancesError};
pub use super::ping::PingResult;
use super::ping::Pinger;
use crate::config::Mode;
use crate::cordapps::AppLoader;
use crate::error::NodeError;
use crate::flows::driver::StartError;
use crate::flows::node_flows::NodeFlows;
use crate::flows::system::{SystemFlowError, run_flow};
use crate::network::peer_queries::PeerClient;

/// The name of the file in a new base directory that shows an unfinished restore.
pub(crate) const RESTORE_MARKER: &str = "restore-in-progress";

/// The file name of the control socket in the node's base directory.
pub const CONTROL_SOCKET: &str = "control.sock";

/// The maximum length of a Unix socket path on Linux, in bytes.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// The maximum length of a request, in bytes.
const MAX_LINE_BYTES: u64 = 64 * 1024;

/// The maximum length of a response, in bytes. It may hold all metrics, or a result for each peer.
const MAX_RESPONSE_BYTES: u64 = 32 * 1024 * 1024;

/// The maximum number of concurrent connections to the node's local control socket.
const MAX_CONNECTIONS: usize = 16;

/// The time limit for one connection to the node's control socket, from request to response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a node's health self-check may take before it counts as failed.
pub const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an operator's handover request waits for the active instance to release its lease.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an operator's handover request waits for another instance to take over before it
/// responds. A standby normally takes over within a second.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request about the node's instances waits for the database.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request to drain or prefer an instance waits for this instance to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The `/readyz` field that names this instance. It is absent until the instance has a role.
pub(super) const INSTANCE_KEY: &str = "instance";

/// The `/readyz` field that gives the reason why this instance cannot serve or take over now.
pub(crate) const FAILURE_KEY: &str = quorate_runtime::operations::FAILURE_KEY;

/// The `/readyz` field that is set after an operator's handover, while no instance is active.
pub(crate) const HANDED_OVER_KEY: &str = "handedOver";

/// The `/readyz` field that gives the milliseconds until this instance may become active again.
pub(crate) const TAKEOVER_IN_KEY: &str = "takeoverInMillis";

/// The role that `/readyz` and `quorate node status` report for a read-only node.
pub(crate) const READ_ONLY: &str = "read-only";

/// The role of an instance whose database is quarantined.
pub const QUARANTINED: &str = "quarantined";

/// An operator's permission for this standby instance to become the active one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promotion {
    /// The standby may become active when the current lease expires or is released.
    WhenFree,
    /// The standby becomes active immediately and fences off the current lease holder.
    Force,
}

/// A request from an operator to the running node process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "camelCase", deny_unknown_fields)]
pub enum ControlRequest {
    /// Returns the instance's role, and which instance has held the lease since when.
    Status,
    /// Allows this standby instance to take the lease and become the node's active instance.
    Promote {
        /// Whether the standby becomes active immediately, without waiting for the lease to expire.
        force: bool,
    },
    /// Makes this active instance release the lease, so that another instance takes over.
    HandOver,
    /// Lists all instances of the node. Unlike `Status`, this needs the database.
    Instances,
    /// Makes an instance the one that is active whenever it can be, in hot-warm.
    Prefer {
        /// A machine name, or `machine:base_directory`. `None` means this instance.
        instance: Option<String>,
    },
    /// Clears the preference for an instance.
    PreferNone,
    /// Drains an instance, which moves its work to the others, or lets it take work again.
    Drain {
        /// A machine name, or `machine:base_directory`. `None` means this instance.
        instance: Option<String>,
        /// Whether the instance is drained from now on.
        drained: bool,
    },
    /// Runs the node instance's health self-check.
    Check,
    /// Checks that peers respond, or that notaries sign. Only an active instance can do this.
    Ping {
        /// The legal name or organisation of the peer or notary, or `None` for all of them.
        name: Option<String>,
        /// Whether notaries are asked for a signature, instead of peers for a response.
        notaries: bool,
    },
    /// Returns the results of the health checks, and the metrics.
    Diagnostics,
    /// Returns the status of a notary cluster's worker. Only an active instance has one.
    NotaryWorker,
    /// Lists the applications that this instance runs, and the packages that it has rejected.
    Apps,
}

/// The data that the operations endpoint serves, which may be disabled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnostics {
    /// `OK` or the failure of each health check, by component.
    pub health: BTreeMap<String, String>,
    /// All metrics, in the Prometheus text format.
    pub metrics: String,
}

/// The node process's response to a [`ControlRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ControlResponse {
    /// Whether the operator's request succeeded or, for a health check, the node is healthy.
    pub ok: bool,
    /// A human-readable description of the result of the operator's control request.
    pub message: String,
    /// The instance's role: `active`, `standby`, `read-only`, `quarantined`, `starting` or
    /// `stopping`.
    pub role: String,
    /// The readiness report, as served at `/readyz`.
    pub report: serde_json::Value,
    /// The results of [`ControlRequest::Ping`], which may include failures even if `ok` is true.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pings: Vec<PingResult>,
    /// The result of [`ControlRequest::Diagnostics`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diagnostics: Option<Diagnostics>,
    /// The result of [`ControlRequest::Instances`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<InstanceStatus>,
    /// The result of [`ControlRequest::NotaryWorker`]. [`ControlRequest::Check`] sets it if the
    /// only failure is that the worker does not sign, which a restart would not change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary_worker: Option<NotaryWorkerStatus>,
    /// The result of [`ControlRequest::Apps`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apps: Option<InstalledApps>,
}

/// The node process could not be reached through its control socket.
#[derive(Debug, thiserror::Error)]
#[error(
    "no node responds at {}; check that it is running, with this base directory and as this \
     user",
    .socket.display()
)]
pub struct UnreachableError {
    /// The path of the control socket.
    pub socket: PathBuf,
    /// The underlying I/O error.
    #[source]
    pub source: io::Error,
}

/// The reason why a control request failed. Its text is sent to the operator.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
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
    #[error("the handover has not finished: this instance has not stepped down yet; see its log")]
    StillActive,
    #[error("this instance is {0}")]
    InTransition(String),
    #[error(
        "this instance has not finished starting after {STARTUP_TIMEOUT:?}; see `quorate node \
         status` and its log, and repeat the command once it has started"
    )]
    StillStarting,
    #[error("cannot ping: this instance is {0}; run the command on an active instance")]
    CannotPing(String),
    #[error("this node is not a worker of a notary cluster: its node.conf has no notary.ordering")]
    NotWorker,
    /// This worker of a notary cluster does not sign. Holds the reason.
    #[error("{0}")]
    NotSigning(String),
    #[error("the network map has no such {0}; see `run networkMapSnapshot` in the shell")]
    NoTarget(&'static str),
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
    monitoring: OnceLock<(Health, Metrics)>,
    instances: OnceLock<Instances>,
    apps: OnceLock<Arc<AppLoader>>,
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
                monitoring: OnceLock::new(),
                instances: OnceLock::new(),
                apps: OnceLock::new(),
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
    pub(super) fn peer_client(&self) -> Option<PeerClient> {
        Some(lock(&self.inner.pinger).as_ref()?.peers.clone())
    }

    /// Returns why this worker of a notary cluster declines some or all requests, if it does.
    pub(super) fn notary_problem(&self) -> Option<String> {
        let status = self.notary_worker().ok()?;
        status.reason.or(status.clock_problem)
    }

    pub(crate) fn set_notary_worker(&self, status: watch::Receiver<WorkerStatus>) {
        *lock(&self.inner.notary_worker) = Some(status);
    }

    pub(crate) fn set_monitoring(&self, health: &Health, metrics: &Metrics) {
        let _ = self.inner.monitoring.set((health.clone(), metrics.clone()));
    }

    pub(super) fn set_instances(&self, instances: Instances) {
        let _ = self.inner.instances.set(instances);
    }

    pub(super) fn set_apps(&self, loader: &Arc<AppLoader>) {
        let _ = self.inner.apps.set(Arc::clone(loader));
    }

    pub(super) fn apps(&self) -> Result<InstalledApps, RequestError> {
        let listed = self.inner.apps.get().map(|loader| loader.list());
        listed.ok_or_else(|| RequestError::InTransition(self.role()))
    }

    pub(crate) fn clear_serving(&self) {
        *lock(&self.inner.pinger) = None;
        *lock(&self.inner.serving) = None;
        *lock(&self.inner.notary_worker) = None;
    }

    /// Returns the reason why this standby could not take over now, if one is known.
    pub(crate) fn standby_failure(&self) -> Option<String> {
        reported_failure(&self.inner.report.borrow(), false)
    }

    /// Returns the error that this instance reports while its database is quarantined.
    pub(crate) fn quarantine(&self) -> Option<String> {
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

    pub(crate) fn publish(&self, report: &ReadinessReport) {
        self.inner.report.send_replace(report.clone());
    }

    /// Executes a control request and returns the response.
    pub async fn handle(&self, request: ControlRequest, clock: &Clock) -> ControlResponse {
        let (mut pings, mut diagnostics, mut instances) = (Vec::new(), None, Vec::new());
        let (mut notary_worker, mut apps) = (None, None);
        let outcome = match request {
            ControlRequest::Status => Ok(String::new()),
            ControlRequest::Promote { force } => self.promote(force),
            ControlRequest::HandOver => self.hand_over().await,
            ControlRequest::Instances => {
                let listed = self.with_instances(Instances::list).await;
                listed.map(|all| instances = all).map(|()| String::new())
            }
            ControlRequest::Prefer { instance } => {
                self.change_instances(|all| all.prefer(instance.as_deref())).await
            }
            ControlRequest::PreferNone => self.change_instances(Instances::prefer_none).await,
            ControlRequest::Drain { instance, drained } => {
                self.change_instances(|all| all.set_drained(instance.as_deref(), drained)).await
            }
            ControlRequest::Check => self.check(clock).await.and_then(|summary| {
                notary_worker = self.notary_worker().ok().filter(|worker| !worker.serving);
                let failure = notary_worker.as_ref().and_then(|it| it.reason.clone());
                failure.map_or(Ok(summary), |reason| Err(RequestError::NotSigning(reason)))
            }),
            ControlRequest::Apps => self.apps().map(|listed| {
                apps = Some(listed);
                String::new()
            }),
            ControlRequest::NotaryWorker => self.notary_worker().map(|status| {
                notary_worker = Some(status);
                String::new()
            }),
            ControlRequest::Ping { name, notaries } => {
                let pinged = self.ping(name.as_deref(), notaries, clock).await;
                pinged.map(|results| pings = results).map(|()| String::new())
            }
            ControlRequest::Diagnostics => {
                let collected = self.diagnostics().await;
                collected.map(|found| diagnostics = Some(found)).map(|()| String::new())
            }
        };
        let report = self.inner.report.borrow().clone();
        let (ok, message) = match outcome {
            Ok(message) => (true, message),
            Err(error) => (false, error.to_string()),
        };
        ControlResponse {
            ok,
            message,
            role: report.status.clone(),
            report: report.to_json(),
            pings,
            diagnostics,
            instances,
            notary_worker,
            apps,
        }
    }

    fn notary_worker(&self) -> Result<NotaryWorkerStatus, RequestError> {
        if let Some(worker) = lock(&self.inner.notary_worker).as_ref() {
            return Ok(NotaryWorkerStatus::from(&*worker.borrow()));
        }
        match (self.role(), self.quarantine().or_else(|| self.standby_failure())) {
            (_, Some(failure)) => Err(RequestError::CannotTakeOver(failure)),
            (role, None) if role == "active" => Err(RequestError::NotWorker),
            (role, None) => Err(RequestError::InTransition(role)),
        }
    }

    /// Like [`Self::with_instances`], but first waits for this instance to start. Before its first
    /// role, it may have no lease row to change.
    pub(super) async fn change_instances<'a, T, F: Future<Output = Result<T, InstancesError>>>(
        &'a self,
        request: impl FnOnce(&'a Instances) -> F,
    ) -> Result<T, RequestError> {
        let mut report = self.inner.report.subscribe();
        let started = report.wait_for(|report| report.detail.contains_key(INSTANCE_KEY));
        let has_started = tokio::time::timeout(STARTUP_TIMEOUT, started).await.is_ok();
        match has_started {
            true => self.with_instances(request).await,
            false => Err(RequestError::StillStarting),
        }
    }

    pub(super) async fn with_instances<'a, T, F: Future<Output = Result<T, InstancesError>>>(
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

    async fn ping(
        &self,
        name: Option<&str>,
        notaries: bool,
        clock: &Clock,
    ) -> Result<Vec<PingResult>, RequestError> {
        let pinger = lock(&self.inner.pinger).clone();
        let pinger = pinger.ok_or_else(|| RequestError::CannotPing(self.role()))?;
        let results = pinger.ping(name, notaries, clock).await;
        if results.is_empty() {
            let kind = if notaries { "notary" } else { "peer" };
            return Err(RequestError::NoTarget(kind));
        }
        Ok(results)
    }

    async fn diagnostics(&self) -> Result<Diagnostics, RequestError> {
        let Some((health, metrics)) = self.inner.monitoring.get() else {
            return Err(RequestError::InTransition(self.role()));
        };
        let checks = health.run().await.into_iter();
        let health = checks.map(|(component, outcome)| (component, describe_check(&outcome)));
        Ok(Diagnostics { health: health.collect(), metrics: metrics.render() })
    }

    pub(super) fn role(&self) -> String {
        self.inner.report.borrow().status.clone()
    }

    fn promote(&self, force: bool) -> Result<String, RequestError> {
        self.check_one_is_active()?;
        if self.role() != "standby" {
            return Err(RequestError::NotStandby(self.role()));
        }
        let (promotion, message) = if force {
            let message =
                "this instance takes over now; the previously active instance can no longer write";
            (Promotion::Force, message)
        } else {
            let message = "this instance takes over as soon as the lease expires or is released";
            (Promotion::WhenFree, message)
        };
        *lock(&self.inner.promotion) = Some(promotion);
        self.inner.promoted.notify_waiters();
        Ok(message.to_owned())
    }

    /// Starts a handover without waiting for it. If `term` is set, this instance must have that name
    /// and lease generation.
    pub(super) fn request_handover(&self, term: Option<(&str, u64)>) -> Result<(), RequestError> {
        self.check_one_is_active()?;
        // The borrow blocks role changes, so the request cannot reach a later term.
        let report = self.inner.report.borrow();
        if report.status != "active" {
            return Err(RequestError::NotActive(report.status.clone()));
        }
        if !self.inner.exclusive {
            return Err(RequestError::NoStandby);
        }
        if let Some((name, generation)) = term {
            let is_own = self.inner.instances.get().is_some_and(|it| it.is_own(name));
            if !is_own || report.detail.get("generation") != Some(&generation.into()) {
                return Err(RequestError::OtherTerm);
            }
        }
        self.inner.handover.notify_one();
        Ok(())
    }

    async fn hand_over(&self) -> Result<String, RequestError> {
        let mut report = self.inner.report.subscribe();
        self.request_handover(None)?;
        let stepped_down = report.wait_for(|report| report.status == "standby");
        let stepped_down = tokio::time::timeout(HANDOVER_TIMEOUT, stepped_down)
            .await
            .is_ok_and(|report| report.is_ok());
        if !stepped_down {
            return Err(RequestError::StillActive);
        }
        let taken_over = report.wait_for(|report| !report.detail.contains_key(HANDED_OVER_KEY));
        let _ = tokio::time::timeout(SUCCESSOR_TIMEOUT, taken_over).await;
        Ok(match self.no_active_instance_notice() {
            Some(notice) => format!("this instance has released the lease, and {notice}"),
            None => "this instance has released the lease and is now a standby".to_owned(),
        })
    }

    /// Returns a warning for the operator if this instance handed over the active role and no other
    /// instance has taken it.
    fn no_active_instance_notice(&self) -> Option<String> {
        let report = self.inner.report.borrow();
        report.detail.get(HANDED_OVER_KEY)?;
        let delay_millis = report.detail.get(TAKEOVER_IN_KEY)?.as_u64()?;
        Some(format!(
            "NO INSTANCE IS ACTIVE: unless another instance takes over, this one becomes \
             active again in {} s, or after `quorate node promote`",
            delay_millis.div_ceil(1_000)
        ))
    }

    /// Runs the node's health self-check. An active instance runs a flow that sends messages to its
    /// own node. A standby reports anything that would prevent it from taking over.
    async fn check(&self, clock: &Clock) -> Result<String, RequestError> {
        if let Some(quarantine) = self.quarantine() {
            return Err(RequestError::CannotTakeOver(quarantine));
        }
        let Some((flows, writes)) = lock(&self.inner.serving).clone() else {
            return match self.role().as_str() {
                "standby" => match (self.standby_failure(), self.no_active_instance_notice()) {
                    (Some(failure), _) => Err(RequestError::CannotTakeOver(failure)),
                    (None, notice) => Ok(notice.unwrap_or_else(|| "standing by".to_owned())),
                },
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

    /// Opens the control socket in `base_directory` and serves requests until `tasks` is stopped.
    ///
    /// A socket left by a dead process is replaced. A socket that a running process serves is left
    /// alone, and an error is returned.
    pub fn listen(
        &self,
        base_directory: &Path,
        clock: Clock,
        tasks: &Tasks,
    ) -> Result<(), NodeError> {
        let path = base_directory.join(CONTROL_SOCKET);
        if path.as_os_str().len() > MAX_SOCKET_PATH_BYTES {
            // Only the local operator commands need the socket, so the node can still run.
            tracing::warn!(
                path = %path.display(),
                "the control socket is disabled, because its path is longer than \
                 {MAX_SOCKET_PATH_BYTES} bytes; move the base directory to a shorter path to \
                 use `quorate node status`, `promote`, `handover`, `health` and the watchdog"
            );
            return Ok(());
        }
        check_not_running(base_directory)?;
        let listener = bind_socket(&path).map_err(NodeError::ControlSocket)?;
        let owner = tasks.child("control");
        let (control, connection_tasks) = (self.clone(), owner.clone());
        owner.spawn("accept", async move {
            // Only the node's own user can connect, so further clients wait and none is evicted.
            let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
            let accept = || async {
                let permit = permits.clone().acquire_owned().await;
                let (stream, _) = listener.accept().await?;
                Ok(((stream, permit), "a local client"))
            };
            accept_loop("control socket", &connection_tasks, accept, |(stream, permit), _| {
                let (control, clock) = (control.clone(), clock.clone());
                Some(async move {
                    let _permit = permit;
                    let exchange = serve_connection(stream, &control, &clock);
                    match tokio::time::timeout(CONNECTION_TIMEOUT, exchange).await {
                        Ok(Ok(())) => {}
                        Ok(Err(error)) => {
                            tracing::debug!(%error, "a control socket connection closed early");
                        }
                        Err(_) => tracing::debug!("a control socket connection timed out"),
                    }
                })
            })
            .await;
            let _ = std::fs::remove_file(&path);
        });
        Ok(())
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

fn bind_socket(socket: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(socket)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn serve_connection(
    stream: UnixStream,
    control: &NodeControl,
    clock: &Clock,
) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    BufReader::new(read.take(MAX_LINE_BYTES)).read_line(&mut line).await?;
    let response = match serde_json::from_str(&line) {
        Ok(request) => control.handle(request, clock).await,
        Err(error) => ControlResponse {
            ok: false,
            message: format!("invalid control request: {error}"),
            role: control.role(),
            report: serde_json::Value::Null,
            pings: Vec::new(),
            diagnostics: None,
            instances: Vec::new(),
            notary_worker: None,
            apps: None,
        },
    };
    let mut text = serde_json::to_vec(&response)?;
    text.push(b'\n');
    write.write_all(&text).await
}

/// Sends a request to the node process running in `base_directory` and returns its response.
pub async fn send_request(
    base_directory: &Path,
    request: &ControlRequest,
) -> Result<ControlResponse, UnreachableError> {
    let socket = base_directory.join(CONTROL_SOCKET);
    let response = async {
        let mut stream = UnixStream::connect(&socket).await?;
        let mut text = serde_json::to_vec(request)?;
        text.push(b'\n');
        stream.write_all(&text).await?;
        let mut line = String::new();
        BufReader::new(stream.take(MAX_RESPONSE_BYTES)).read_line(&mut line).await?;
        Ok(serde_json::from_str(&line)?)
    };
    response.await.map_err(|source| UnreachableError { socket, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_checks_do_not_keep_the_control_alive() {
        let (control, health) = (NodeControl::new(true), Health::new());
        control.set_monitoring(&health, &Metrics::new());
        control.register_check(&health);
        control.register_quarantine_check(&health);
        let inner = Arc::downgrade(&control.inner);
        drop(control);
        assert_eq!(inner.strong_count(), 0);
    }
}
