//! The lifecycle of a node instance in every mode: standby, active, stepping down and stopping.
//!
//! A [`Standby`] waits until it may acquire its lease. The instance then starts its services
//! ([`ActiveNode`]), renews the lease, and takes the steps that `placement` gives it. If it cannot
//! renew the lease or can no longer write, it stops serving immediately and is a standby again. It
//! also steps down if it reaches none of its external brokers, unless it is a single instance.
//!
//! An instance that has not yet noticed the loss of its lease cannot do harm, because the store
//! checks the lease generation (the fencing token) on every write.
//!
//! `machine` decides each change of role and the order of its steps, and `takeover` decides when a
//! standby tries to acquire the lease. Neither has I/O. This module performs the steps.

mod instance_api;
mod machine;
pub(super) mod reporting;
mod standby;
mod takeover;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::CertificateAuthority;
use quorate_node_config::MutualExclusion;
use quorate_runtime::tasks::{StopReport, error_chain};
use quorate_runtime::{Tasks, Traces};
use quorate_storage::Fence;
use quorate_storage::lease::{self, LossReason};
use tokio::time::{Instant, sleep, timeout};

use self::instance_api::InstanceOperations;
use self::machine::{Event, LeaseBackoff, Machine, Options, Step, StopReason};
use self::reporting::{LifecycleEvent, READINESS_INTERVAL, Reporter};
use self::standby::{POLL_TIMEOUT, ReleasedLease, Standby, StandbyState, poll_interval};
use super::active::ownership::Ownership;
use super::active::rpc_servers::{
    ListenAddresses, connect_console, share_known_logins, start_rpc_servers,
};
use super::active::startup::STOP_TIMEOUT;
use super::active::{ActiveNode, ServiceTasks};
use super::control::READ_ONLY;
use super::databases::apps::EntryStage;
use super::databases::quarantine::{CHECK_INTERVAL, CHECK_TIMEOUT};
use super::instance::Node;
use super::membership::Membership;
use super::membership::instances::Instances;
use super::membership::renewal::renew_until_lost;
use super::placement::{self, YieldCause};
use super::prepared::PreparedNode;
use super::warnings::Warning;
use crate::api::read_only::ReadOnlyOperations;
use crate::cordapps::Stages;
use crate::error::NodeError;
use crate::metrics::{RoleMetrics, reset_active_gauges};

/// The timeout for releasing the lease and for closing the database connections.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for recording that a standby has left. Otherwise, its lease just expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why an instance leaves its roles.
enum Exit {
    Shutdown,
    /// It must switch to other applications. Holds the lease term that it has kept.
    Reload(Fence),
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
        super::checks::crls::monitor(&self.prepared, &warnings, tasks);
        super::commands::findings::monitor(&self.prepared, &warnings, tasks);
        super::checks::grant_warning::monitor(&self.prepared, &warnings, tasks);
        super::checks::deposit_warning::monitor(&self.prepared, &warnings, tasks);
        let operations = Arc::new(InstanceOperations::new(&self, warnings, tasks));
        connect_console(&self.prepared, operations.clone(), tasks)?;
        share_known_logins(&self.prepared, tasks);
        self.prepared.follow_certificates(tasks);
        self.prepared.instance_operations = Some(operations);
        let result = if self.prepared.configuration.read_only {
            run_read_only(&self.prepared, &reporter, tasks, &mut on_event).await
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

async fn run_read_only(
    prepared: &PreparedNode,
    reporter: &Reporter,
    tasks: &Tasks,
    on_event: &mut impl FnMut(LifecycleEvent),
) -> Result<(), NodeError> {
    let servers = tasks.child("servers");
    let served = serve_read_only(prepared, reporter, &servers, on_event).await;
    reporter.publish_role("stopping");
    servers.stop(STOP_TIMEOUT).await;
    served
}

/// Serves read-only RPC requests until shutdown is requested. The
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
        // After a failure, the next round tries again.
        shutdown.run(timeout(POLL_TIMEOUT, prepared.follow_backfilled_apps())).await;
        shutdown.run(sleep(CHECK_INTERVAL)).await;
    }
    Ok(())
}

/// The instance's most recent lease term, which may have ended.
struct Term(Option<Fence>);

impl Term {
    /// Records a new lease term, which ends the standby period.
    fn begin(&mut self, fence: Fence, standby: &mut StandbyState) -> Event {
        *standby = StandbyState::default();
        let is_shared = fence.is_shared();
        self.0 = Some(fence);
        Event::LeaseAcquired { is_shared }
    }

    fn fence(&self) -> &Fence {
        self.0.as_ref().expect("a step that needs a lease term follows an acquisition")
    }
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
        let settings = &configuration.mutual_exclusion;
        let options = Options {
            mode: configuration.mode(),
            wait_interval: settings.wait_interval,
            exits_when_lost: settings.exits_when_lost(),
            pause_all_flows: configuration.pause_all_flows,
        };
        let (mut machine, mut step) = Machine::begin(options, held.is_some());
        let mut term = Term(held);
        loop {
            let event = match step {
                Step::ReplaceTerm => match self.next_term(membership, term.fence()).await {
                    Some(fence) => term.begin(fence, standby),
                    None => Event::TermNotReplaced,
                },
                Step::WaitForLease { backoff, stepped_down } => {
                    if let Some(LeaseBackoff { delay, failure }) = backoff {
                        let generation = term.fence().generation();
                        let until = Instant::now() + delay;
                        let released = ReleasedLease { generation, until, failure };
                        *standby = StandbyState::after(released, settings);
                    }
                    if let Some(reason) = stepped_down {
                        on_event(LifecycleEvent::SteppedDown { reason });
                    }
                    match self.wait_for_lease(membership, standby, on_event).await {
                        Ok(Some(fence)) => term.begin(fence, standby),
                        Ok(None) => Event::StopRequested(StopReason::Shutdown),
                        Err(error) => Event::StandbyFailed(error),
                    }
                }
                Step::ResetWorker => self.reset_worker(term.fence()).await,
                Step::ReportResetFailure(failure) => {
                    let reason = failure.message_with_code();
                    tracing::warn!(reason, "cannot reset the worker's database; retrying");
                    Event::Done
                }
                Step::ReleaseLease(reason) => self.release_lease(term.fence(), reason).await,
                Step::Start => {
                    step = self.be_active(&mut machine, term.fence(), membership, on_event).await;
                    continue;
                }
                Step::Exit => return Ok(Exit::Shutdown),
                Step::ExitWithFailure(failure) => {
                    self.tasks.shutdown().root().fail(failure);
                    return Ok(Exit::Shutdown);
                }
                Step::Reload => return Ok(Exit::Reload(term.fence().clone())),
                Step::Fail(error) => return Err(error),
                other => unreachable!("the step {other:?} needs the active role"),
            };
            step = machine.handle(event);
        }
    }

    /// Runs the standby role. Returns `None` if shutdown is requested before the lease is acquired.
    async fn wait_for_lease(
        &self,
        membership: &mut Membership,
        state: &mut StandbyState,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<Option<Fence>, NodeError> {
        self.prepared.app_loader.stop_scanning();
        if self.prepared.stop_when_drained.send_replace(None).is_some() {
            tracing::info!(
                "stopping, because the flows that this instance waited for have left it"
            );
            self.tasks.shutdown().root().request(quorate_runtime::ShutdownReason::Operator);
            return Ok(None);
        }
        let is_isolated = membership.yields() == Some(YieldCause::Isolated);
        let measuring = Box::pin(self.measure_reach(is_isolated));
        let standby = Standby::new(self.prepared, self.reporter, membership, state);
        tokio::select! {
            acquired = standby.wait_for_lease(self.tasks.shutdown(), on_event) => acquired,
            never = measuring => match never {},
        }
    }

    /// Tests the path to the peers while this instance is a standby. Cancellation-safe.
    async fn measure_reach(&self, is_isolated: bool) -> ! {
        let configuration = &self.prepared.configuration;
        let can_dial =
            configuration.mutual_exclusion.enabled && configuration.external_bridge.is_none();
        let security = can_dial.then(|| self.prepared.messaging_security());
        self.prepared.reach.measure_as_standby(security, is_isolated).await
    }

    /// Replaces the lease term `held` by a new one, which fences the writer of the previous
    /// applications. Returns `None` if that fails.
    async fn next_term(&self, membership: &mut Membership, held: &Fence) -> Option<Fence> {
        let next = timeout(POLL_TIMEOUT, membership.next_term(held)).await;
        // The standby role reports a database failure that lasts.
        next.ok().and_then(Result::ok).flatten()
    }

    /// Checks that this instance has the packages that the database lists, and passes the barriers of a
    /// switch that is in progress.
    async fn agree_on_apps(
        &self,
        fence: &Fence,
        membership: &mut Membership,
    ) -> Result<(), NodeError> {
        self.prepared.check_apps().await?;
        if !fence.is_shared() {
            return self.prepared.enter_switch(false).await.map(drop);
        }
        self.wait_for_members(membership, |it| it.written).await?;
        let others_serve = membership.has_serving_member().await?;
        let entry = self.prepared.enter_switch(others_serve).await?;
        if entry != EntryStage::Start {
            membership.publish_stages(fence).await?;
        }
        if entry == EntryStage::Query {
            self.wait_for_members(membership, |it| it.queried).await?;
        }
        Ok(())
    }

    /// Waits until all active instances have completed `stage` for this instance's packages.
    async fn wait_for_members(
        &self,
        membership: &mut Membership,
        stage: fn(Stages) -> usize,
    ) -> Result<(), NodeError> {
        let mut is_logged = false;
        while membership.has_member_behind(stage).await? {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!(
                    "waiting until the other instances have switched to the new packages"
                );
            }
            sleep(poll_interval(&self.prepared.configuration.mutual_exclusion)).await;
            self.prepared.check_apps().await?;
        }
        Ok(())
    }

    /// Resets the database of a notary cluster's worker if it has lost commits.
    async fn reset_worker(&self, fence: &Fence) -> Event {
        let prepared = self.prepared;
        if prepared.notary_cluster.is_none() {
            return Event::NoResetDue;
        }
        // Activation checks the database again, and handles every failure of this check.
        let Ok(Ok(Some(reason))) = timeout(CHECK_TIMEOUT, prepared.due_worker_reset()).await else {
            return Event::NoResetDue;
        };
        self.reporter.publish_role("starting");
        let settings = &prepared.configuration.mutual_exclusion;
        let resetting = prepared.reset_worker(fence, &reason);
        let result = tokio::select! {
            () = self.tasks.shutdown().requested() => Ok(()),
            failure = renew_until_lost(&prepared.store, fence, settings, || None) => Err(failure),
            result = self.reporter.report_if_hanging("starting", None, resetting) => result,
        };
        match result {
            Ok(()) => Event::ResetDone,
            Err(failure) => Event::ResetFailed(failure),
        }
    }

    /// Performs the steps of the active role under the fencing token `fence`, beginning with
    /// [`Step::Start`]. Returns the first step after that role.
    async fn be_active(
        &self,
        machine: &mut Machine,
        fence: &Fence,
        membership: &mut Membership,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Step {
        let services = ServiceTasks::new();
        let mut step =
            Box::pin(self.run_services(machine, fence, &services, membership, on_event)).await;
        loop {
            let event = match step {
                Step::ReportStartFailure(failure) => {
                    let reason = error_chain(failure.as_ref());
                    tracing::error!(reason, "this instance failed to become active");
                    self.reporter.publish_failure("stopping", &failure);
                    Event::Done
                }
                Step::AbortRemaining => {
                    services.abort().await;
                    Event::Done
                }
                Step::ResetGauges => {
                    reset_active_gauges(&self.prepared.metrics);
                    Event::Done
                }
                Step::ReleaseLease(reason) => self.release_lease(fence, reason).await,
                Step::LeaveMembership => {
                    let _ = timeout(LEAVE_TIMEOUT, membership.leave()).await;
                    Event::Done
                }
                Step::WaitForClients => {
                    services.wait_for_clients().await;
                    services.abort().await;
                    Event::Done
                }
                Step::Diagnose(failure) => Event::Diagnosed(self.prepared.diagnose(failure).await),
                other => return other,
            };
            step = machine.handle(event);
        }
    }

    /// Performs the steps during which the lease is renewed: starting, serving and stopping.
    /// Returns the first step after them.
    ///
    /// The renewal is dropped on return, and therefore before the lease is released. A renewal that
    /// was left halfway would keep its database connection.
    async fn run_services(
        &self,
        machine: &mut Machine,
        fence: &Fence,
        services: &ServiceTasks,
        membership: &mut Membership,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Step {
        let prepared = self.prepared;
        let reporter = self.reporter;
        reporter.publish_role("starting");
        let start_time = Instant::now();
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
            ActiveNode::start(prepared, fence.clone(), self.tasks, services).await
        };
        let mut active = None;
        // Renew the lease during startup, which may take longer than the lease lasts.
        let mut event = tokio::select! {
            biased;
            () = self.tasks.shutdown().requested() => Event::StopRequested(StopReason::Shutdown),
            failure = &mut lease_lost => Event::StopRequested(StopReason::Failed(Arc::new(failure))),
            started = reporter.report_if_hanging("starting", Some(services), start) => match started {
                Ok(started) => {
                    active = Some(started);
                    Event::Started
                }
                Err(error) => Event::StartFailed(error),
            },
        };
        loop {
            event = match machine.handle(event) {
                Step::Serve => {
                    let active = active.as_mut().expect("the services have started");
                    let on_serving = |addresses| {
                        on_event(LifecycleEvent::Active {
                            addresses,
                            generation: fence.generation(),
                            startup_time: start_time.elapsed(),
                        });
                    };
                    let lost = lease_lost.as_mut();
                    let serving = self.serve(active, fence, membership, lost, on_serving);
                    Event::StopRequested(Box::pin(serving).await)
                }
                Step::Stop { grace } => {
                    let active = active.take().expect("the services have started");
                    self.stop(active, grace, lease_lost.as_mut()).await
                }
                Step::Abort => {
                    let active = active.take().expect("the services have started");
                    let failure = machine.failure().expect("only a failure causes an abort");
                    self.abort(active, failure).await
                }
                other => return other,
            };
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
    ) -> StopReason {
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
            &status.messaging,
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
                () = self.tasks.shutdown().requested() => return StopReason::Shutdown,
                () = reporter.control.wait_for_handover_request() => return StopReason::HandOver,
                () = status.needs_new_term.notified() => return StopReason::Reload,
                failure = status.wait_for_failure(prepared) => return StopReason::Failed(failure),
                failure = &mut lease_lost => return StopReason::Failed(Arc::new(failure)),
                reason = &mut placing => return reason,
                Ok(()) = addresses.changed() => {}
                Ok(()) = partitions.changed() => {}
                Ok(()) = draining.changed() => {}
                Ok(()) = stop_when_drained.changed() => {}
                () = sleep(READINESS_INTERVAL) => {}
            }
        }
    }

    /// Stops the services gracefully, unless the lease is lost first.
    async fn stop(
        &self,
        active: ActiveNode<'_>,
        grace: Option<Duration>,
        lease_lost: Pin<&mut impl Future<Output = NodeError>>,
    ) -> Event {
        self.reporter.publish_role("stopping");
        self.report_inactive();
        // Keep renewing the lease during the graceful stop. Without the lease, no work can be
        // completed.
        tokio::select! {
            reports = active.stop(grace) => {
                log_unfinished(&reports);
                Event::Stopped { is_graceful: true }
            }
            failure = lease_lost => {
                let reason = error_chain(&failure);
                tracing::error!(reason,
                    "this instance lost the lease before it could finish the work in progress");
                Event::Stopped { is_graceful: false }
            }
        }
    }

    /// Reports `failure` and stops the services immediately.
    async fn abort(&self, active: ActiveNode<'_>, failure: &NodeError) -> Event {
        let reason = error_chain(failure);
        tracing::error!(reason, "this instance stops serving");
        self.reporter.publish_failure("stopping", failure);
        self.report_inactive();
        let reports = active.abort().await;
        log_unfinished(&reports);
        Event::Stopped { is_graceful: false }
    }

    fn report_inactive(&self) {
        self.reporter.detach();
        RoleMetrics::new(&self.prepared.metrics).set_inactive();
    }

    async fn release_lease(&self, fence: &Fence, reason: LossReason) -> Event {
        let release = lease::step_down(&self.prepared.store, fence, reason);
        let released = timeout(CLEANUP_TIMEOUT, release).await;
        let reason = match released {
            Ok(Ok(())) => return Event::LeaseReleased,
            Ok(Err(error)) => error_chain(&error),
            Err(_) => "the database does not respond".to_owned(),
        };
        tracing::warn!(reason, "cannot release the lease; it will expire by itself");
        Event::LeaseNotReleased
    }
}

fn log_unfinished(reports: &[StopReport]) {
    for report in reports.iter().filter(|report| !report.is_clean()) {
        tracing::warn!(%report, "some tasks had not finished when the instance stopped serving");
    }
}

/// Takes the steps that `placement` gives this instance. Returns when it should step down.
async fn follow_placement(
    settings: &MutualExclusion,
    fence: &Fence,
    membership: &mut Membership,
    messaging: &quorate_messaging::Handle,
    ownership: &mut Ownership<'_>,
) -> StopReason {
    loop {
        let result = match timeout(POLL_TIMEOUT, membership.next_step(fence, messaging)).await {
            Ok(Ok(placement::Step::Stay)) => Ok(()),
            Ok(Ok(placement::Step::Claim(set))) => ownership.claim(set).await,
            Ok(Ok(placement::Step::Release(set))) => ownership.release(set).await,
            Ok(Ok(placement::Step::StandBy)) => {
                return membership.yields().map_or(StopReason::Placement, StopReason::Yielded);
            }
            Ok(Err(error)) if !error.can_clear() => Err(error),
            // The lease renewal decides when an outage has lasted too long.
            Ok(Err(_)) | Err(_) => Ok(()),
        };
        if let Err(error) = result {
            return StopReason::of_activation_failure(error);
        }
        sleep(poll_interval(settings)).await;
    }
}
