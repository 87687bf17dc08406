//! The lifecycle of a node instance in every mode: standby, active, stepping down and stopping.
//!
//! A [`Standby`] waits until it may acquire its lease. The instance then starts its services
//! ([`ActiveNode`]), renews the lease, and takes the steps that `placement` gives it. If it cannot
//! renew the lease or can no longer write, it stops serving immediately and is a standby again. It
//! also steps down if it reaches none of its external brokers, unless it is a single instance.
//!
//! An instance that has not yet noticed the loss of its lease cannot do harm, because the store
//! checks the lease generation (the fencing token) on every write.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::CertificateAuthority;
use quorate_node_config::{Mode, MutualExclusion};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Tasks, Traces};
use quorate_storage::Fence;
use quorate_storage::lease::{self, LossReason};
use tokio::time::{Instant, sleep, timeout};

use super::active::{ActiveNode, ServiceTasks};
use super::control::READ_ONLY;
use super::instance::Node;
use super::instance_api::InstanceOperations;
use super::instances::{HANDOVER_BACKOFF, Instances};
use super::membership::Membership;
use super::ownership::Ownership;
use super::placement::Step;
use super::prepared::PreparedNode;
use super::quarantine::{CHECK_INTERVAL, CHECK_TIMEOUT};
use super::renewal::renew_until_lost;
use super::reporting::{LifecycleEvent, READINESS_INTERVAL, Reporter};
use super::rpc_servers::{ListenAddresses, connect_console, start_rpc_servers};
use super::standby::{POLL_TIMEOUT, ReleasedLease, Standby, StandbyState, poll_interval};
use super::startup::STOP_TIMEOUT;
use super::warnings::Warning;
use crate::api::read_only::ReadOnlyOperations;
use crate::error::NodeError;
use crate::metrics::{RoleMetrics, reset_active_gauges};

/// The timeout for releasing the lease and for closing the database connections.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for recording that a standby has left. Otherwise, its lease just expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node instance that failed while active waits before it tries to take the lease again.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// A planned switch waits for slow clients and peers for `waitInterval` divided by this, which is
/// 100 ms by default.
const WAIT_INTERVAL_PER_GRACE: u32 = 25;

/// How long a switch to other applications waits for slow clients and peers.
const RELOAD_GRACE: Duration = Duration::from_millis(100);

/// The reason why an instance leaves its roles.
enum Exit {
    Shutdown,
    /// It must switch to other applications. Holds the lease term that it has kept.
    Reload(Fence),
}

/// The reason why an active instance stops serving.
enum StopReason {
    Shutdown,
    /// An operator requested that another instance of the node become the active one.
    HandOver,
    /// This instance is drained, or another one is preferred.
    Placement,
    /// Another instance reaches more of the network.
    Isolated,
    /// A package was installed or retired. The instance keeps its lease.
    Reload,
    /// The instance has lost the lease or can no longer write.
    Failed(Arc<NodeError>),
}

impl Node {
    /// Runs the instance. It serves whenever it owns partitions, or serves only queries if it is
    /// read-only. Role changes are reported to `on_event`.
    ///
    /// Returns once shutdown has been requested and everything has stopped, or when the
    /// configuration requires the process to exit.
    /// [`Shutdown::reason`](quorate_runtime::Shutdown::reason) gives the reason. If the instance
    /// failed while active, [`Shutdown::failure`](quorate_runtime::Shutdown::failure) holds the
    /// [`NodeError`].
    pub fn run<'a>(
        self,
        tasks: &'a Tasks,
        on_event: &'a mut (dyn FnMut(LifecycleEvent) + Send),
    ) -> BoxFuture<'a, Result<(), NodeError>> {
        // A generic or `async` function would compile all roles again in each caller's crate.
        Box::pin(self.run_until_stopped(tasks, on_event))
    }

    async fn run_until_stopped(
        mut self,
        tasks: &Tasks,
        mut on_event: impl FnMut(LifecycleEvent),
    ) -> Result<(), NodeError> {
        let reporter = Reporter::new(&self);
        self.control.set_monitoring(&self.health, &self.prepared.metrics);
        self.control.set_instances(Instances::new(&self.prepared, self.holder.clone()));
        self.control.set_apps(&self.prepared.app_loader);
        let is_closed =
            self.prepared.configuration.notary.as_ref().is_some_and(|it| it.service.closed);
        let closed = Warning::new(
            "The notary is closed, and commits no new transactions.",
            "Retire or migrate it, or remove `notary.closed` and restart.",
        );
        let warnings = self.prepared.warnings.clone();
        warnings.set("notary-closed", is_closed.then_some(closed));
        if self.prepared.configuration.dev_mode
            && !CertificateAuthority::is_development_root(self.prepared.keys.root())
        {
            let message = "devMode is on with the keys of a real network, so unprotected settings \
                and packages of any signer are accepted.";
            tracing::warn!("{message}");
            warnings.set("dev-mode", Some(Warning::new(message, "Remove `devMode` and restart.")));
        }
        self.control.register_quarantine_check(&self.health);
        super::crls::monitor(&self.prepared, &warnings, tasks);
        super::findings::monitor(&self.prepared, &warnings, tasks);
        super::grant_warning::monitor(&self.prepared, &warnings, tasks);
        super::deposit_warning::monitor(&self.prepared, &warnings, tasks);
        let operations = Arc::new(InstanceOperations::new(&self, warnings, tasks));
        connect_console(&self.prepared, operations.clone(), tasks)?;
        self.prepared.instance_operations = Some(operations);
        let result = if self.prepared.configuration.read_only {
            run_read_only(&mut self.prepared, &reporter, tasks, &mut on_event).await
        } else {
            self.prepared.protect_databases(tasks).await?;
            let connector = self.notary_log.take();
            self.prepared.join_notary_cluster(connector, tasks).await?;
            self.control.register_check(&self.health);
            if let Some(broker) = self.prepared.broker.clone() {
                self.health.register("broker", move || {
                    let broker = broker.clone();
                    async move { Ok(broker.check().await?) }
                });
            }
            let mut membership = Membership::new(&self.prepared, self.holder.clone());
            let roles =
                run_roles(&mut self.prepared, &reporter, tasks, &mut membership, &mut on_event);
            let result = Box::pin(roles).await;
            let _ = timeout(LEAVE_TIMEOUT, membership.leave()).await;
            result
        };
        reporter.publish_role("stopping");
        if let Err(error) = self.prepared.sync_marks().await {
            tracing::warn!("{}", error.message_with_code());
        }
        // If the database does not respond, give up. Process exit closes the remaining connections.
        let notary_database = self.prepared.notary_database.as_ref();
        let stores = std::iter::once(&self.prepared.store)
            .chain(notary_database.map(|notary_database| &notary_database.store));
        let closing = futures::future::join_all(stores.map(|store| store.close()));
        let _ = timeout(CLEANUP_TIMEOUT, closing).await;
        result
    }
}

/// Runs the standby and active roles with each successive set of applications.
async fn run_roles(
    prepared: &mut PreparedNode,
    reporter: &Reporter,
    tasks: &Tasks,
    membership: &mut Membership,
    on_event: &mut impl FnMut(LifecycleEvent),
) -> Result<(), NodeError> {
    let mut held = None;
    let mut standby = StandbyState::default();
    loop {
        let roles = Roles { prepared, reporter, tasks };
        let exit = roles.alternate(membership, held, &mut standby, on_event);
        held = match exit.await {
            Ok(Exit::Shutdown) => return Ok(()),
            Ok(Exit::Reload(held)) => Some(held),
            Err(NodeError::AppsChanged) => None,
            // The schema may be that of a package that was installed since the last check.
            Err(error @ NodeError::Store(quorate_storage::Error::Schema(_))) => {
                match timeout(POLL_TIMEOUT, prepared.check_apps()).await {
                    Ok(Err(NodeError::AppsChanged)) => None,
                    _ => return Err(error),
                }
            }
            Err(error) => return Err(error),
        };
        prepared.switch_apps()?;
        membership.switch_apps(prepared);
    }
}

/// Runs the read-only role with each successive set of applications.
async fn run_read_only(
    prepared: &mut PreparedNode,
    reporter: &Reporter,
    tasks: &Tasks,
    on_event: &mut impl FnMut(LifecycleEvent),
) -> Result<(), NodeError> {
    loop {
        let servers = tasks.child("servers");
        let served = serve_read_only(prepared, reporter, &servers, on_event).await;
        reporter.publish_role("stopping");
        servers.stop(STOP_TIMEOUT).await;
        match served {
            Err(NodeError::AppsChanged) => prepared.switch_apps()?,
            served => return served,
        }
    }
}

/// Serves read-only RPC requests until shutdown is requested or the applications change. The
/// instance reports itself as unhealthy while its database is quarantined.
async fn serve_read_only(
    prepared: &PreparedNode,
    reporter: &Reporter,
    tasks: &Tasks,
    on_event: &mut impl FnMut(LifecycleEvent),
) -> Result<(), NodeError> {
    let shutdown = tasks.shutdown();
    let operations =
        Arc::new(ReadOnlyOperations { queries: prepared.queries(), shutdown: shutdown.root() });
    let (rpc, web, _) = start_rpc_servers(prepared, operations, Traces::disabled(), tasks).await?;
    reporter.register_ping("database", &prepared.store);
    reporter.publish(reporter.report(true, READ_ONLY));
    on_event(LifecycleEvent::ReadOnly { rpc, web });
    let check = || timeout(CHECK_TIMEOUT, prepared.store.quarantine_status());
    while let Some(checked) = shutdown.run(check()).await {
        match checked {
            Ok(Ok(Some(reason))) => {
                reporter.publish_quarantine(prepared.quarantined(reason), on_event);
            }
            Ok(Ok(None)) => reporter.publish(reporter.report(true, READ_ONLY)),
            // The health check of the database reports an outage.
            Ok(Err(_)) | Err(_) => {}
        }
        let has_changed = timeout(POLL_TIMEOUT, prepared.has_backfilled_apps());
        if let Some(Ok(Ok(true))) = shutdown.run(has_changed).await {
            return Err(NodeError::AppsChanged);
        }
        shutdown.run(sleep(CHECK_INTERVAL)).await;
    }
    Ok(())
}

/// The context that the standby and active roles share.
struct Roles<'a> {
    prepared: &'a PreparedNode,
    reporter: &'a Reporter,
    tasks: &'a Tasks,
}

impl Roles<'_> {
    /// Alternates between the standby and the active role until the process must exit or switch to
    /// other applications. `held` is the lease term that the instance kept during such a switch.
    async fn alternate(
        &self,
        membership: &mut Membership,
        held: Option<Fence>,
        standby: &mut StandbyState,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<Exit, NodeError> {
        let configuration = &self.prepared.configuration;
        let shutdown = self.tasks.shutdown();
        if configuration.mode() == Mode::HotHot && configuration.pause_all_flows {
            return Err(NodeError::PauseInHotHot);
        }
        let exits_when_lost = configuration.mutual_exclusion.exits_when_lost();
        let mut next = match held {
            Some(held) => self.next_term(membership, &held).await,
            None => None,
        };
        loop {
            if next.is_none() {
                self.prepared.app_loader.stop_scanning();
                self.prepared.stop_when_drained.send_replace(false);
                let measuring = Box::pin(self.measure_reach(membership.yields()));
                let standby = Standby::new(self.prepared, self.reporter, membership, standby);
                next = tokio::select! {
                    acquired = standby.wait_for_lease(shutdown, on_event) => acquired?,
                    never = measuring => match never {},
                };
            }
            let Some(fence) = next.take() else {
                return Ok(Exit::Shutdown);
            };
            *standby = StandbyState::default();
            let backoff = |delay, failure| {
                let released = ReleasedLease {
                    generation: fence.generation(),
                    until: Instant::now() + delay,
                    failure,
                };
                StandbyState::after(released, &configuration.mutual_exclusion)
            };
            if let Some(reset) = self.reset_worker(&fence).await {
                if let Err(failure) = reset {
                    let reason = failure.message_with_code();
                    tracing::warn!(reason, "cannot reset the worker's database; retrying");
                    *standby = backoff(FAILURE_BACKOFF, Some(Arc::new(failure)));
                }
                continue;
            }
            let reason = match self.be_active(&fence, membership, on_event).await? {
                StopReason::Shutdown => return Ok(Exit::Shutdown),
                StopReason::Reload => return Ok(Exit::Reload(fence)),
                StopReason::Placement if fence.is_shared() => "it is drained".into(),
                StopReason::Placement => "it is drained, or another instance is preferred".into(),
                StopReason::Isolated => "another instance can reach more peers".into(),
                StopReason::HandOver => {
                    *standby = backoff(HANDOVER_BACKOFF, None);
                    "an operator requested a handover".into()
                }
                // After an outage, the standby finds out whether the lease was really lost.
                StopReason::Failed(failure) if !exits_when_lost || failure.is_outage() => {
                    let reason = error_chain(failure.as_ref());
                    *standby = backoff(FAILURE_BACKOFF, Some(failure));
                    reason
                }
                StopReason::Failed(failure) => {
                    shutdown.root().fail(failure);
                    return Ok(Exit::Shutdown);
                }
            };
            on_event(LifecycleEvent::SteppedDown { reason });
        }
    }

    /// Tests the path to the peers while this instance is a standby. Cancellation-safe.
    async fn measure_reach(&self, yields: bool) -> Infallible {
        let configuration = &self.prepared.configuration;
        let can_dial =
            configuration.mutual_exclusion.enabled && configuration.external_bridge.is_none();
        let security = can_dial.then(|| self.prepared.messaging_security());
        self.prepared.reach.measure_as_standby(security, yields).await
    }

    /// Replaces the lease term `held` by a new one, which fences the writer of the previous
    /// applications. If that fails, releases the lease and returns `None`.
    async fn next_term(&self, membership: &mut Membership, held: &Fence) -> Option<Fence> {
        let next = timeout(POLL_TIMEOUT, membership.next_term(held)).await;
        // The standby role reports a database failure that lasts.
        let next = next.ok().and_then(Result::ok).flatten();
        if next.is_none() {
            self.release_lease(held, LossReason::Reloaded).await;
        }
        next
    }

    /// Checks that this instance and all other active ones run the packages that the database lists.
    /// Waits for those that have yet to switch.
    async fn agree_on_apps(
        &self,
        fence: &Fence,
        membership: &mut Membership,
    ) -> Result<(), NodeError> {
        let mut is_logged = false;
        loop {
            self.prepared.check_apps().await?;
            if !fence.is_shared() || !membership.has_member_with_older_apps().await? {
                return Ok(());
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!(
                    "waiting until the other instances have switched to the new packages"
                );
            }
            sleep(poll_interval(&self.prepared.configuration.mutual_exclusion)).await;
        }
    }

    /// Resets the database of a notary cluster's worker if it has lost commits, and releases the
    /// lease, because a reset voids the lease term. Returns `None` if no reset is due.
    async fn reset_worker(&self, fence: &Fence) -> Option<Result<(), NodeError>> {
        let prepared = self.prepared;
        prepared.notary_cluster.as_ref()?;
        // Activation checks the database again, and handles every failure of this check.
        let due = timeout(CHECK_TIMEOUT, prepared.due_worker_reset()).await;
        let reason = due.ok()?.ok()??;
        self.reporter.publish_role("starting");
        let settings = &prepared.configuration.mutual_exclusion;
        let resetting = prepared.reset_worker(fence, &reason);
        let result = tokio::select! {
            () = self.tasks.shutdown().requested() => Ok(()),
            failure = renew_until_lost(&prepared.store, fence, settings, || None) => Err(failure),
            result = self.reporter.report_if_hanging("starting", None, resetting) => result,
        };
        self.release_lease(fence, LossReason::Maintenance).await;
        Some(result)
    }

    /// Starts the services under the fencing token `fence`, runs them until the instance must stop
    /// serving, and releases the lease unless the reason is [`StopReason::Reload`].
    async fn be_active(
        &self,
        fence: &Fence,
        membership: &mut Membership,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<StopReason, NodeError> {
        let prepared = self.prepared;
        let reporter = self.reporter;
        reporter.publish_role("starting");
        let start_time = Instant::now();
        let services = ServiceTasks::new();
        let mut lease_lost = Box::pin(async {
            let settings = &prepared.configuration.mutual_exclusion;
            let last_commit = || services.last_commit_at();
            tokio::select! {
                failure = renew_until_lost(&prepared.store, fence, settings, last_commit) => failure,
                failure = prepared.watch_databases() => failure,
                failure = prepared.watch_broker() => failure,
            }
        });
        let start = async {
            if fence.is_shared() {
                membership.check_admitted(fence).await?;
            }
            // The database may have changed since the last check. This also makes the high-water
            // marks cover the previous holder's last commits, before their messages are sent.
            prepared.verify_databases().await?;
            prepared.sync_marks().await?;
            self.agree_on_apps(fence, membership).await?;
            ActiveNode::start(prepared, fence.clone(), self.tasks, &services).await
        };
        // Renew the lease during startup, which may take longer than the lease lasts.
        let started = tokio::select! {
            biased;
            () = self.tasks.shutdown().requested() => Err(StopReason::Shutdown),
            failure = &mut lease_lost => Err(StopReason::Failed(Arc::new(failure))),
            started = reporter.report_if_hanging("starting", Some(&services), start) => Ok(started),
        };
        let has_started = matches!(started, Ok(Ok(_)));
        let mut is_graceful = false;
        let stop_reason = match started {
            Ok(Ok(mut active)) => {
                let on_serving = |addresses| {
                    on_event(LifecycleEvent::Active {
                        addresses,
                        generation: fence.generation(),
                        startup_time: start_time.elapsed(),
                    });
                };
                let lost = lease_lost.as_mut();
                let serving = self.serve(&mut active, fence, membership, lost, on_serving);
                let stop_reason = Box::pin(serving).await;
                is_graceful = self.stop(active, &stop_reason, lease_lost.as_mut()).await;
                stop_reason
            }
            Ok(Err(error)) => activation_failure(error),
            Err(stop_reason) => Ok(stop_reason),
        };
        // A renewal that was left halfway would keep its database connection.
        drop(lease_lost);
        if let Ok(StopReason::Failed(failure)) = &stop_reason
            && !has_started
        {
            let reason = error_chain(failure.as_ref());
            tracing::error!(reason, "this instance failed to become active");
            reporter.publish_failure("stopping", failure);
        }
        let is_reload = matches!(stop_reason, Ok(StopReason::Reload));
        if !is_graceful || is_reload {
            // Abort any service that has not stopped yet.
            services.abort().await;
        }
        reset_active_gauges(&prepared.metrics);
        if is_reload {
            return stop_reason;
        }
        // If the database or this process failed, the lease may still be held. Release it, so that
        // the next instance need not wait for it to expire.
        let is_released = self.release_lease(fence, loss_reason(&stop_reason)).await;
        if is_released && !matches!(stop_reason, Ok(StopReason::Placement | StopReason::Isolated)) {
            let _ = timeout(LEAVE_TIMEOUT, membership.leave()).await;
        }
        if is_graceful {
            services.wait_for_clients().await;
            services.abort().await;
        }
        match stop_reason? {
            StopReason::Failed(failure) => Ok(StopReason::Failed(prepared.diagnose(failure).await)),
            stop_reason => Ok(stop_reason),
        }
    }

    /// Follows the placement and publishes the instance's state, until the instance must stop.
    async fn serve(
        &self,
        active: &mut ActiveNode<'_>,
        fence: &Fence,
        membership: &mut Membership,
        mut lease_lost: Pin<&mut impl Future<Output = NodeError>>,
        mut on_serving: impl FnMut(ListenAddresses),
    ) -> Result<StopReason, NodeError> {
        let prepared = self.prepared;
        let reporter = self.reporter;
        let status = &active.status;
        let mut addresses = active.ownership.addresses();
        let mut partitions = status.flows.partitions();
        let mut draining = status.draining.clone();
        let mut stop_when_drained = prepared.stop_when_drained.subscribe();
        let revocation = membership.pending_revocation();
        let mut placing = pin!(follow_placement(
            &prepared.configuration.mutual_exclusion,
            fence,
            membership,
            &mut active.ownership
        ));
        let metrics = RoleMetrics::new(&prepared.metrics);
        let mut is_serving = false;
        loop {
            let current = addresses.borrow_and_update().clone();
            let was_serving = std::mem::replace(&mut is_serving, current.is_some());
            match current {
                Some(addresses) if !was_serving => {
                    // Attach before publishing the active role. Attaching discards handover
                    // requests, which operators can make once the role is published.
                    reporter.attach(prepared, status);
                    metrics.active(fence.generation());
                    reporter.publish_active(fence.generation(), prepared, status, &revocation);
                    on_serving(addresses);
                }
                Some(_) => {
                    reporter.publish_active(fence.generation(), prepared, status, &revocation)
                }
                None if was_serving => {
                    reporter.publish_role("stopping");
                    reporter.detach();
                    metrics.set_inactive();
                }
                None => {}
            }
            tokio::select! {
                () = self.tasks.shutdown().requested() => return Ok(StopReason::Shutdown),
                () = reporter.control.wait_for_handover_request() => return Ok(StopReason::HandOver),
                () = status.apps_changed.notified() => return Ok(StopReason::Reload),
                failure = status.wait_for_failure(prepared) => return Ok(StopReason::Failed(failure)),
                failure = &mut lease_lost => return Ok(StopReason::Failed(Arc::new(failure))),
                placed = &mut placing => return placed.or_else(activation_failure),
                Ok(()) = addresses.changed() => {}
                Ok(()) = partitions.changed() => {}
                Ok(()) = draining.changed() => {}
                Ok(()) = stop_when_drained.changed() => {}
                () = sleep(READINESS_INTERVAL) => {}
            }
        }
    }

    /// Stops the services, gracefully unless the instance has failed. Returns whether the graceful
    /// stop was completed.
    async fn stop(
        &self,
        active: ActiveNode<'_>,
        stop_reason: &Result<StopReason, NodeError>,
        lease_lost: Pin<&mut impl Future<Output = NodeError>>,
    ) -> bool {
        let failure = match stop_reason {
            Ok(StopReason::Failed(failure)) => Some(failure.as_ref()),
            Ok(_) => None,
            Err(error) => Some(error),
        };
        if let Some(failure) = failure {
            let reason = error_chain(failure);
            tracing::error!(reason, "this instance stops serving");
            self.reporter.publish_failure("stopping", failure);
        } else {
            self.reporter.publish_role("stopping");
        }
        self.reporter.detach();
        RoleMetrics::new(&self.prepared.metrics).set_inactive();
        let settings = &self.prepared.configuration.mutual_exclusion;
        let grace = STOP_TIMEOUT.min(settings.wait_interval / WAIT_INTERVAL_PER_GRACE);
        let grace = match stop_reason {
            Ok(StopReason::Reload) => Some(RELOAD_GRACE),
            _ => (settings.mode != Mode::HotCold).then_some(grace),
        };
        let (reports, is_graceful) = match failure {
            Some(_) => (active.abort().await, false),
            // Keep renewing the lease during the graceful stop. Without the lease, no work can be
            // completed.
            None => tokio::select! {
                reports = active.stop(grace) => (reports, true),
                failure = lease_lost => {
                    let reason = error_chain(&failure);
                    tracing::error!(reason,
                        "this instance lost the lease before it could finish the work in progress");
                    (Vec::new(), false)
                }
            },
        };
        for report in reports.into_iter().filter(|report| !report.is_clean()) {
            tracing::warn!(%report,
                "some tasks had not finished when the instance stopped serving");
        }
        is_graceful
    }

    /// Returns whether the lease was released.
    async fn release_lease(&self, fence: &Fence, reason: LossReason) -> bool {
        let release = lease::step_down(&self.prepared.store, fence, reason);
        let released = timeout(CLEANUP_TIMEOUT, release).await;
        let reason = match released {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error_chain(&error),
            Err(_) => "the database does not respond".to_owned(),
        };
        tracing::warn!(reason, "cannot release the lease; it will expire by itself");
        false
    }
}

/// Returns the reason for the failover history.
fn loss_reason(stop_reason: &Result<StopReason, NodeError>) -> LossReason {
    match stop_reason {
        Ok(StopReason::Shutdown) => LossReason::Shutdown,
        Ok(StopReason::HandOver) => LossReason::Handover,
        Ok(StopReason::Reload) => LossReason::Reloaded,
        Ok(StopReason::Placement) => LossReason::Preferred,
        Ok(StopReason::Isolated) => LossReason::Isolated,
        Ok(StopReason::Failed(failure)) => LossReason::Failed(Some(failure.reason().code)),
        Err(failure) => LossReason::Failed(Some(failure.reason().code)),
    }
}

/// Takes the steps that `placement` gives this instance. Returns when it should step down.
async fn follow_placement(
    settings: &MutualExclusion,
    fence: &Fence,
    membership: &mut Membership,
    ownership: &mut Ownership<'_>,
) -> Result<StopReason, NodeError> {
    loop {
        match timeout(POLL_TIMEOUT, membership.next_step(fence)).await {
            Ok(Ok(Step::Stay)) => {}
            Ok(Ok(Step::Claim(set))) => ownership.claim(set).await?,
            Ok(Ok(Step::Release(set))) => ownership.release(set).await?,
            Ok(Ok(Step::StandBy)) if membership.yields() => return Ok(StopReason::Isolated),
            Ok(Ok(Step::StandBy)) => return Ok(StopReason::Placement),
            Ok(Err(error)) if !error.can_clear() => return Err(error),
            // The lease renewal decides when an outage has lasted too long.
            Ok(Err(_)) | Err(_) => {}
        }
        sleep(poll_interval(settings)).await;
    }
}

/// Decides whether a failure to start services or to move partitions ends the process.
fn activation_failure(error: NodeError) -> Result<StopReason, NodeError> {
    if let NodeError::AppsChanged = error {
        return Ok(StopReason::Reload);
    }
    let is_fenced = matches!(error, NodeError::Store(quorate_storage::Error::Fenced { .. }));
    match is_fenced || error.can_clear() {
        true => Ok(StopReason::Failed(Arc::new(error))),
        false => Err(error),
    }
}
