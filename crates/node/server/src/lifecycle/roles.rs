//! The lifecycle of a node instance: standby, active, stepping down and stopping.
//!
//! The lease determines the role. A standby accepts no peer or client connections and polls the
//! lease several times a second. When it may take the lease, it does so and starts the services of
//! the lease holder ([`ActiveNode`]). The holder renews the lease. If it cannot renew the lease or
//! can no longer write, it stops serving immediately. After a database outage it resumes, unless
//! another instance has taken the lease.
//!
//! A holder that has not yet noticed the loss of its lease cannot do harm, because the store checks
//! the lease generation (the fencing token) on every write.
//!
//! An instance whose database is quarantined waits like a standby, but leaves the lease alone.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::operations::ReadinessReport;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Tasks, Traces};
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Lease, Policy};
use quorate_storage::{CommitError, Fence, Store};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::active::{ActiveNode, ListenAddresses, ServiceTasks, start_rpc_servers};
use super::control::{
    FAILURE_KEY, HANDED_OVER_KEY, Promotion, QUARANTINED, READ_ONLY, TAKEOVER_IN_KEY,
};
use super::database::ReplicationCheck;
use super::instance::Node;
use super::prepared::LEASE_RESOURCE;
use super::quarantine::{CHECK_INTERVAL, CHECK_TIMEOUT};
use crate::api::read_only::ReadOnlyOperations;
use crate::config::{WhenHeld, WhenLost};
use crate::error::{FailureReason, NodeError};
use crate::metrics::RoleMetrics;

/// The longest interval between a standby's checks of whether the node's lease is free.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often the active instance checks that it still has the lease. An operator may have promoted
/// another instance by force, which does not wait for the lease to expire.
const HOLDER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a standby waits before retrying when its database is unavailable.
const DATABASE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// How often the active instance updates its readiness from the health of its database writes.
const READINESS_INTERVAL: Duration = Duration::from_millis(250);

/// How long activation or a lease poll may take before the instance reports itself as unhealthy,
/// if the database completes no write meanwhile.
const HANG_TIMEOUT: Duration = Duration::from_secs(8);

/// The timeout for polling or acquiring the lease. A silently dropped connection must not block a
/// standby.
const LEASE_POLL_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a lease poll in progress may continue after shutdown is requested.
const LEASE_POLL_GRACE: Duration = Duration::from_secs(1);

/// The longest delay between two attempts to renew the lease.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The minimum number of lease renewal attempts before the active instance steps down. Each
/// attempt's timeout is the total time allowed for renewal divided by this number.
const RENEWAL_ATTEMPTS: u32 = 3;

/// The timeout for releasing the lease and for closing the database connections.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The name of the health check for the notary workers' shared database.
const NOTARY_DATABASE: &str = "notary-database";

/// How long a node instance that failed while active waits before it tries to take the lease again.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// How long a node instance waits to retake the lease after an operator made it hand over.
const HANDOVER_BACKOFF: Duration = Duration::from_secs(30);

/// A change in the instance's role, as reported by [`Node::run`].
#[derive(Debug)]
pub enum LifecycleEvent {
    /// A database failure or a quarantine prevents this instance from acting as active or standby.
    /// The instance keeps retrying.
    DatabaseUnavailable(NodeError),
    /// Another instance holds the lease, so this instance is a standby.
    Standby {
        /// The name of the node instance that holds the lease and is therefore active.
        holder: String,
        /// The time until the lease expires unless its holder renews it.
        expires_in: Duration,
        /// Whether this instance takes over only after an operator promotes it.
        waits_for_promotion: bool,
    },
    /// This node instance has acquired the lease and now serves peers and clients.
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
        rpc: SocketAddr,
        /// The address for HTTP clients and health probes, if configured.
        web: Option<SocketAddr>,
    },
    /// This instance is no longer active and becomes a standby.
    SteppedDown {
        /// The reason why the node instance stopped being active.
        reason: String,
    },
}

/// The reason why an active instance stops serving.
enum StopReason {
    Shutdown,
    /// An operator requested that another instance of the node become the active one.
    HandOver,
    /// The instance has lost the lease or can no longer write.
    Failed(Arc<NodeError>),
}

impl Node {
    /// Runs the instance. It serves whenever it holds the lease, or serves only queries if it is
    /// read-only. Role changes are reported to `on_event`.
    ///
    /// Returns once shutdown has been requested and everything has stopped, or when the
    /// configuration requires the process to exit.
    /// [`Shutdown::reason`](quorate_runtime::Shutdown::reason) gives the reason. If the instance
    /// failed while active, [`Shutdown::failure`](quorate_runtime::Shutdown::failure) holds the
    /// [`NodeError`].
    pub async fn run(
        mut self,
        tasks: &Tasks,
        mut on_event: impl FnMut(LifecycleEvent),
    ) -> Result<(), NodeError> {
        self.control
            .set_monitoring(&self.health, &self.prepared.metrics);
        let mut released = None;
        let read_only = self.prepared.configuration.read_only;
        self.control.register_quarantine_check(&self.health);
        if read_only {
            self.serve_read_only(tasks, &mut on_event).await?;
        } else {
            self.prepared.protect_databases(tasks).await?;
            self.control.register_check(&self.health);
        }
        while !read_only
            && let Some(fence) = self
                .wait_for_lease(tasks, released.take(), &mut on_event)
                .await?
        {
            let (backoff, failure) = match self.serve(&fence, tasks, &mut on_event).await? {
                StopReason::Shutdown => break,
                StopReason::HandOver => (HANDOVER_BACKOFF, None),
                // After an outage, `wait_for_lease` finds out whether the lease was really lost.
                StopReason::Failed(failure) if !self.exits_when_lost() || is_outage(&failure) => {
                    (FAILURE_BACKOFF, Some(failure))
                }
                StopReason::Failed(failure) => {
                    tasks.shutdown().root().fail(failure);
                    break;
                }
            };
            let reason = match &failure {
                Some(failure) => error_chain(failure.as_ref()),
                None => "an operator requested a handover".to_owned(),
            };
            on_event(LifecycleEvent::SteppedDown { reason });
            released = Some(ReleasedLease {
                generation: fence.generation(),
                until: Instant::now() + backoff,
                failure,
            });
        }
        self.publish(self.report(false, "stopping"));
        if let Err(error) = self.prepared.sync_marks().await {
            tracing::warn!("{}", error.message_with_code());
        }
        // If the database does not respond, give up. Process exit closes the remaining connections.
        let notary_database = self.prepared.notary_database.as_ref();
        let stores = std::iter::once(&self.prepared.store)
            .chain(notary_database.map(|notary_database| &notary_database.store));
        let closing = futures::future::join_all(stores.map(|store| store.close()));
        let _ = timeout(CLEANUP_TIMEOUT, closing).await;
        Ok(())
    }

    /// Returns whether the process exits after another instance has taken its lease. Without mutual
    /// exclusion it must, or the two would keep taking the lease from each other.
    fn exits_when_lost(&self) -> bool {
        let exclusion = &self.prepared.configuration.mutual_exclusion;
        !exclusion.enabled || exclusion.when_lost == WhenLost::Exit
    }

    /// Serves read-only RPC requests until shutdown is requested.
    async fn serve_read_only(
        &self,
        tasks: &Tasks,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<(), NodeError> {
        let shutdown = tasks.shutdown();
        let operations = Arc::new(ReadOnlyOperations {
            queries: self.prepared.queries(),
            shutdown: shutdown.root(),
        });
        let (rpc, web) =
            start_rpc_servers(&self.prepared, operations, Traces::disabled(), tasks).await?;
        self.register_ping("database", &self.prepared.store);
        self.publish(self.report(true, READ_ONLY));
        on_event(LifecycleEvent::ReadOnly { rpc, web });
        shutdown.run(self.follow_quarantine(on_event)).await;
        Ok(())
    }

    /// Reports a read-only instance as unhealthy while its database is quarantined. Never returns.
    async fn follow_quarantine(&self, on_event: &mut impl FnMut(LifecycleEvent)) {
        loop {
            match timeout(CHECK_TIMEOUT, self.prepared.store.quarantine_status()).await {
                Ok(Ok(Some(reason))) => {
                    self.report_quarantine(self.prepared.quarantined(reason), on_event);
                }
                Ok(Ok(None)) => self.publish(self.report(true, READ_ONLY)),
                // The health check of the database reports an outage.
                Ok(Err(_)) | Err(_) => {}
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Reports a quarantine in the readiness report. Also logs it and emits an event, unless it was
    /// already reported.
    fn report_quarantine(&self, error: NodeError, on_event: &mut impl FnMut(LifecycleEvent)) {
        let reason = error.message_with_code();
        if self.control.quarantine().as_ref() != Some(&reason) {
            tracing::error!(reason, "this instance waits for a recovery");
            self.publish(
                self.report(false, QUARANTINED)
                    .with_detail(FAILURE_KEY, reason),
            );
            on_event(LifecycleEvent::DatabaseUnavailable(error));
        }
    }

    /// Runs the node as the active instance, with the lease's fencing token `fence`, until
    /// shutdown, a handover to another instance or a failure.
    async fn serve(
        &self,
        fence: &Fence,
        tasks: &Tasks,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<StopReason, NodeError> {
        self.publish(self.report(false, "starting"));
        let start_time = Instant::now();
        let services = ServiceTasks::new();
        let mut lease_lost = pin!(async {
            tokio::select! {
                failure = self.renew_until_lost(fence, &services) => failure,
                failure = self.prepared.watch_databases() => failure,
            }
        });
        let start = async {
            // The database may have changed since the last check. This also makes the high-water
            // marks cover the previous holder's last commits, before their messages are sent.
            self.prepared.verify_databases().await?;
            self.prepared.sync_marks().await?;
            ActiveNode::start(&self.prepared, fence.clone(), tasks, &services).await
        };
        // Renew the lease during startup, which may take longer than the lease lasts.
        let started = tokio::select! {
            biased;
            () = tasks.shutdown().requested() => Err(StopReason::Shutdown),
            failure = &mut lease_lost => Err(StopReason::Failed(Arc::new(failure))),
            started = self.report_if_hanging("starting", Some(&services), start) => Ok(started),
        };
        let served = matches!(started, Ok(Ok(_)));
        let stop_reason = match started {
            Ok(Ok(active)) => {
                let lease_lost = lease_lost.as_mut();
                let on_event = |addresses| {
                    on_event(LifecycleEvent::Active {
                        addresses,
                        generation: fence.generation(),
                        startup_time: start_time.elapsed(),
                    });
                };
                let serving = self.serve_with(active, fence, tasks, lease_lost, on_event);
                Ok(serving.await)
            }
            Ok(Err(error)) if is_transient(&error) => Ok(StopReason::Failed(Arc::new(error))),
            Ok(Err(error)) => Err(error),
            Err(stop_reason) => Ok(stop_reason),
        };
        if let Ok(StopReason::Failed(failure)) = &stop_reason
            && !served
        {
            let reason = error_chain(failure.as_ref());
            tracing::error!(reason, "this instance failed to become active");
            self.publish_failure("stopping", failure);
        }
        // Abort any service that has not stopped yet.
        services.abort().await;
        crate::metrics::reset_active_gauges(&self.prepared.metrics);
        // If the database or this process failed, the lease may still be held. Release it, so that
        // the next instance need not wait for it to expire.
        self.release_lease(fence).await;
        match stop_reason? {
            StopReason::Failed(failure) => {
                Ok(StopReason::Failed(self.prepared.diagnose(failure).await))
            }
            stop_reason => Ok(stop_reason),
        }
    }

    async fn serve_with(
        &self,
        active: ActiveNode,
        fence: &Fence,
        tasks: &Tasks,
        mut lease_lost: Pin<&mut impl Future<Output = NodeError>>,
        on_active: impl FnOnce(ListenAddresses),
    ) -> StopReason {
        let mut draining = active.draining.clone();
        let mut stop_when_drained = active.flows.stop_when_drained().subscribe();
        // Do this before publishing the active role, which lets operators request a handover.
        self.control
            .set_serving(active.flows.clone(), active.writes.clone());
        self.control.set_pinger(active.pinger.clone());
        self.publish_active(fence, &active, &draining, &stop_when_drained);
        self.register_health_checks(&active);
        let metrics = RoleMetrics::new(&self.prepared.metrics);
        metrics.active(fence.generation());
        on_active(active.addresses.clone());
        let stop_reason = loop {
            tokio::select! {
                () = tasks.shutdown().requested() => break StopReason::Shutdown,
                () = self.control.wait_for_handover_request() => break StopReason::HandOver,
                failure = active.wait_for_failure() => {
                    // A service that exhausts its commit retries stops without naming the cause.
                    let is_unexplained = matches!(*failure, NodeError::ServiceStopped(_));
                    let outage = self.outage(&active).filter(|_| is_unexplained);
                    break StopReason::Failed(outage.map_or(failure, Arc::new));
                }
                failure = &mut lease_lost => break StopReason::Failed(Arc::new(failure)),
                Ok(()) = draining.changed() => {}
                Ok(()) = stop_when_drained.changed() => {}
                () = tokio::time::sleep(READINESS_INTERVAL) => {}
            }
            self.publish_active(fence, &active, &draining, &stop_when_drained);
        };
        if let StopReason::Failed(failure) = &stop_reason {
            let reason = error_chain(failure.as_ref());
            tracing::error!(reason, "this instance stops serving");
            self.publish_failure("stopping", failure);
        } else {
            self.publish(self.report(false, "stopping"));
        }
        self.control.clear_serving();
        metrics.set_inactive();
        for component in ["database", "flows", NOTARY_DATABASE] {
            self.health.deregister(component);
        }
        let reports = match &stop_reason {
            StopReason::Failed(_) => active.abort().await,
            // Keep renewing the lease during the graceful stop. Without the lease, no work can be
            // completed.
            StopReason::Shutdown | StopReason::HandOver => tokio::select! {
                reports = active.stop() => reports,
                failure = &mut lease_lost => {
                    let reason = error_chain(&failure);
                    tracing::error!(reason,
                        "this instance lost the lease before it could finish the work in progress");
                    Vec::new()
                }
            },
        };
        for report in reports.into_iter().filter(|report| !report.is_clean()) {
            tracing::warn!(%report,
                "some tasks had not finished when the instance stopped serving");
        }
        stop_reason
    }

    /// Waits until this instance has acquired the lease. Returns `None` if shutdown is requested
    /// first.
    async fn wait_for_lease(
        &self,
        tasks: &Tasks,
        mut released: Option<ReleasedLease>,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<Option<Fence>, NodeError> {
        let shutdown = tasks.shutdown();
        let store = &self.prepared.store;
        let mut candidate = Candidate::new(store, LEASE_RESOURCE, self.holder.clone(), self.policy);
        let replication = ReplicationCheck::new(&self.prepared);
        // The generation that this instance gave up during an outage, if losing it ends the
        // process.
        let mut interrupted = (released.as_ref())
            .filter(|released| released.failure.is_some() && self.exits_when_lost())
            .map(|released| released.generation);
        if let Some(failure) = released.as_ref().and_then(|lease| lease.failure.as_ref()) {
            self.publish_failure("standby", failure);
        }
        let mut reported_generation = None;
        let mut last_failure: Option<String> = None;
        loop {
            if shutdown.is_requested() {
                return Ok(None);
            }
            let poll = async {
                // Check first, because acquiring the lease writes to the database.
                self.prepared.verify_databases().await?;
                if let Some(spent) = self.prepared.spent_states() {
                    spent.check_bound().await?;
                }
                if let Some(generation) = interrupted {
                    self.check_not_taken(generation).await?;
                }
                if let Some(check) = &replication {
                    check.run().await?;
                }
                let was_standby = reported_generation.is_some();
                let poll = self.poll_lease(&mut candidate, &mut released, was_standby);
                Ok::<_, NodeError>(poll.await?)
            };
            let poll = self.report_if_hanging("standby", None, poll);
            let polled = tokio::select! {
                polled = timeout(LEASE_POLL_TIMEOUT, poll) => polled,
                () = async {
                    shutdown.requested().await;
                    tokio::time::sleep(LEASE_POLL_GRACE).await;
                } => return Ok(None),
            };
            let polled = match polled {
                Ok(polled) => polled,
                Err(_) => Err(NodeError::DatabaseTimeout(LEASE_POLL_TIMEOUT)),
            };
            if polled.is_ok() && last_failure.take().is_some() {
                tracing::info!("the standby can use its database again");
                // Report the lease holder again after the failure. No lease has generation 0.
                reported_generation = reported_generation.map(|_| 0);
            }
            let delay = match polled {
                Ok(LeasePoll::Acquired(fence)) => return Ok(Some(fence)),
                // The recovery command in this base directory is about to release the lease.
                Ok(LeasePoll::HeldByOther { lease, .. })
                    if self.control.quarantine().is_some()
                        && lease.holder.instance() == self.holder.instance() =>
                {
                    STANDBY_POLL_INTERVAL
                }
                Ok(LeasePoll::HeldByOther { lease, expires_in }) => {
                    self.report_standby(&lease, expires_in, &mut reported_generation, on_event)?;
                    expires_in.min(STANDBY_POLL_INTERVAL)
                }
                Ok(LeasePoll::BackingOff) => {
                    let report = self.report(false, "standby");
                    self.publish(match &released {
                        Some(released) => released.annotate(report),
                        None => report,
                    });
                    STANDBY_POLL_INTERVAL
                }
                Err(error) if is_quarantine(&error) => {
                    // The recovery will take the lease, which is no reason to exit.
                    interrupted = None;
                    last_failure = Some(error.message_with_code());
                    self.report_quarantine(error, on_event);
                    STANDBY_POLL_INTERVAL
                }
                Err(error) if is_transient(&error) => {
                    let reason = error.message_with_code();
                    let report = self.report(false, "standby");
                    self.publish(report.with_detail(FAILURE_KEY, reason.clone()));
                    if last_failure.as_ref() != Some(&reason) {
                        tracing::warn!(
                            reason,
                            "the standby cannot use its database and keeps retrying"
                        );
                        on_event(LifecycleEvent::DatabaseUnavailable(error));
                        last_failure = Some(reason);
                    }
                    DATABASE_RETRY_DELAY
                }
                Err(error) => return Err(error),
            };
            tokio::select! {
                () = shutdown.requested() => return Ok(None),
                () = self.control.wait_for_promotion() => {}
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Fails if another instance holds the lease that this instance last held in `generation`.
    async fn check_not_taken(&self, generation: u64) -> Result<(), NodeError> {
        let lease = lease::current(&self.prepared.store, LEASE_RESOURCE).await?;
        let is_taken = |lease: &Lease| {
            lease.generation > generation && !lease.released && lease.holder != self.holder
        };
        let Some(lease) = lease.filter(is_taken) else {
            return Ok(());
        };
        let holder = lease.holder.instance();
        Err(NodeError::Renewal(quorate_storage::Error::Fenced {
            resource: lease.resource,
            generation,
            current_holder: format!("generation {} of {holder}", lease.generation),
        }))
    }

    /// Awaits `work`, and reports the instance as unhealthy if the database hangs meanwhile. While
    /// `services` complete commits, the work counts as merely slow.
    async fn report_if_hanging<T>(
        &self,
        status: &str,
        services: Option<&ServiceTasks>,
        work: impl Future<Output = T>,
    ) -> T {
        let (mut work, started) = (Box::pin(work), Instant::now());
        loop {
            if let Ok(result) = timeout(READINESS_INTERVAL, &mut work).await {
                return result;
            }
            let last_commit = services.and_then(ServiceTasks::last_commit_at);
            if last_commit.map_or(started, Instant::from_std).elapsed() >= HANG_TIMEOUT {
                self.publish_failure(status, &NodeError::DatabaseTimeout(HANG_TIMEOUT));
            } else if last_commit.is_some() {
                self.publish(self.report(false, status));
            }
        }
    }

    /// Polls the lease once, and acquires it if this instance may take over.
    ///
    /// In manual mode, an instance that has already been a standby waits for a promotion even after
    /// the lease is released.
    async fn poll_lease(
        &self,
        candidate: &mut Candidate,
        released: &mut Option<ReleasedLease>,
        was_standby: bool,
    ) -> Result<LeasePoll, quorate_storage::Error> {
        let store = &self.prepared.store;
        let promotion = self.control.promotion();
        let manual = self.prepared.configuration.mutual_exclusion.when_held == WhenHeld::Manual;
        if promotion.is_none() && (manual || released.is_some()) {
            let lease = lease::current(store, LEASE_RESOURCE).await?;
            if let Some(released) = released.as_ref() {
                let latest = lease.as_ref().map(|lease| lease.generation);
                if latest == Some(released.generation) && Instant::now() < released.until {
                    return Ok(LeasePoll::BackingOff);
                }
            }
            *released = None;
            if let Some(lease) = lease.filter(|_| manual)
                && (was_standby || !lease.released)
                && lease.holder.instance() != self.holder.instance()
            {
                let expires_in = match self.policy {
                    Policy::Exclusive { wait_interval, .. } => {
                        wait_interval.saturating_sub(lease.age())
                    }
                    Policy::Always => Duration::ZERO,
                };
                return Ok(LeasePoll::HeldByOther { lease, expires_in });
            }
        }
        let attempt = if promotion == Some(Promotion::Force) {
            let mut forced =
                Candidate::new(store, LEASE_RESOURCE, self.holder.clone(), Policy::Always);
            forced.try_acquire().await?
        } else {
            candidate.try_acquire().await?
        };
        Ok(match attempt {
            AcquireOutcome::Acquired(fence) => {
                self.control.clear_promotion();
                LeasePoll::Acquired(fence)
            }
            AcquireOutcome::Held { lease, expires_in } => {
                LeasePoll::HeldByOther { lease, expires_in }
            }
        })
    }

    /// Reports this instance as a standby in the readiness report. Also logs that and emits an
    /// event, once for each new lease generation.
    fn report_standby(
        &self,
        lease: &Lease,
        expires_in: Duration,
        reported_generation: &mut Option<u64>,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<(), NodeError> {
        let when_held = self.prepared.configuration.mutual_exclusion.when_held;
        let waits_for_promotion =
            when_held == WhenHeld::Manual && self.control.promotion().is_none();
        let holder = lease.holder.instance();
        let mut report = self
            .report(false, "standby")
            .with_detail("holder", holder.clone())
            .with_detail("generation", lease.generation)
            .with_detail("heldSince", lease.acquired_at.to_string())
            .with_detail("renewedAt", lease.renewed_at.to_string())
            .with_detail(TAKEOVER_IN_KEY, expires_in.as_millis() as u64)
            .with_detail("waitsForPromotion", waits_for_promotion);
        let expired = expires_in.is_zero() && self.policy != Policy::Always;
        if waits_for_promotion && (expired || lease.released) {
            let reason = "no instance is active, and this instance is waiting for `quorate node \
                 promote`";
            report = report.with_detail(FAILURE_KEY, reason);
        }
        self.publish(report);
        if reported_generation.replace(lease.generation) == Some(lease.generation) {
            return Ok(());
        }
        if when_held == WhenHeld::Exit {
            return Err(NodeError::LeaseHeld { holder });
        }
        tracing::info!(
            holder,
            ?expires_in,
            "standing by: another instance holds the lease"
        );
        on_event(LifecycleEvent::Standby {
            holder,
            expires_in,
            waits_for_promotion,
        });
        Ok(())
    }

    /// Renews the lease periodically, and returns the reason once the lease may have been lost.
    ///
    /// Other instances may take over `wait_interval` after the last renewal. This function returns
    /// well before then.
    async fn renew_until_lost(&self, fence: &Fence, services: &ServiceTasks) -> NodeError {
        let grace_period = match self.policy {
            Policy::Exclusive {
                update_interval,
                wait_interval,
            } => wait_interval.saturating_sub(update_interval) / 2,
            Policy::Always => self.update_interval,
        };
        // A lower bound on the time of the last renewal.
        let mut renewed = Instant::now();
        let mut last_failure = None;
        loop {
            // Every commit of the writer also renews the lease.
            renewed = renewed.max(services.last_commit_at().map_or(renewed, Instant::from_std));
            let due = renewed + self.update_interval;
            let now = Instant::now();
            if now < due {
                tokio::time::sleep_until(due.min(now + HOLDER_POLL_INTERVAL)).await;
                // If another instance has taken over, renew now: the renewal error names the new
                // holder.
                if Instant::now() >= due || !self.is_superseded(fence, due).await {
                    continue;
                }
            }
            let now = Instant::now();
            let remaining = (due + grace_period).saturating_duration_since(now);
            if remaining.is_zero() {
                let elapsed = now - renewed;
                return match last_failure {
                    Some(reason) => NodeError::LeaseNotRenewed { elapsed, reason },
                    None => NodeError::ProcessStalled(elapsed),
                };
            }
            // Limit each attempt, so that one that hangs leaves time for retries.
            let attempt = remaining.min(grace_period / RENEWAL_ATTEMPTS);
            let renewal = lease::renew(&self.prepared.store, fence);
            match timeout(attempt, renewal).await {
                Ok(Ok(_)) => {
                    renewed = now;
                    if last_failure.take().is_some() {
                        tracing::info!("lease renewal works again");
                    }
                }
                Ok(Err(error)) if error.is_transient() => {
                    let reason = error_chain(&error);
                    // Log each reason once, because renewal is retried several times a second.
                    if last_failure.as_ref() != Some(&reason) {
                        tracing::warn!(reason, "the lease could not be renewed, retrying");
                    }
                    last_failure = Some(reason);
                    tokio::time::sleep(RENEWAL_RETRY_DELAY.min(attempt)).await;
                }
                Ok(Err(error)) => return NodeError::Renewal(error),
                Err(_) => {
                    last_failure = Some("the database does not respond".to_owned());
                    tracing::warn!(
                        "the lease could not be renewed, retrying: the database does not \
                         respond"
                    );
                }
            }
        }
    }

    /// Returns whether the database shows that the lease has been acquired again since `fence` was
    /// issued. Returns `false` if the query fails or does not finish by `deadline`.
    async fn is_superseded(&self, fence: &Fence, deadline: Instant) -> bool {
        let current = lease::current(&self.prepared.store, LEASE_RESOURCE);
        let polled = timeout_at(deadline, current).await;
        matches!(polled, Ok(Ok(Some(lease))) if lease.generation != fence.generation())
    }

    async fn release_lease(&self, fence: &Fence) {
        let released = timeout(CLEANUP_TIMEOUT, lease::release(&self.prepared.store, fence)).await;
        let reason = match released {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error_chain(&error),
            Err(_) => "the database does not respond".to_owned(),
        };
        tracing::warn!(reason, "cannot release the lease; it will expire by itself");
    }

    fn report(&self, ready: bool, status: &str) -> ReadinessReport {
        ReadinessReport::new(ready, status)
            .with_detail("node", self.prepared.instance_info.legal_name.to_string())
            .with_detail("instance", self.prepared.instance_info.instance.clone())
    }

    /// Reports this instance as active in the readiness report. A draining node still reports
    /// ready, because its flows need messages from peers in order to finish. A node whose
    /// database accepts no writes, or whose keys are unusable, does not.
    fn publish_active(
        &self,
        fence: &Fence,
        active: &ActiveNode,
        draining: &watch::Receiver<bool>,
        stop_when_drained: &watch::Receiver<bool>,
    ) {
        let outage = self.outage(active).or_else(|| active.keys.failure());
        let mut report = self.report(outage.is_none(), "active");
        if let Some(outage) = outage {
            report = report.with_detail(FAILURE_KEY, outage.message_with_code());
        }
        report = report.with_detail("generation", fence.generation());
        if *draining.borrow() {
            report = report.with_detail("draining", true);
        }
        if *stop_when_drained.borrow() {
            report = report.with_detail("stopsWhenDrained", true);
        }
        self.publish(report);
    }

    /// Returns the current outage of the node's database or of the notary workers' shared one.
    fn outage(&self, active: &ActiveNode) -> Option<NodeError> {
        let shared = self.prepared.notary_database.as_ref();
        let outage = active.writes.outage().or_else(|| shared?.outage());
        outage.map(NodeError::Outage)
    }

    /// Reports this instance as neither ready nor healthy.
    fn publish_failure(&self, status: &str, failure: &NodeError) {
        let report = self.report(false, status);
        self.publish(report.with_detail(FAILURE_KEY, failure.message_with_code()));
    }

    /// Publishes the readiness report on both `/readyz` and the control socket.
    fn publish(&self, report: ReadinessReport) {
        self.control.publish(&report);
        self.readiness.set(report);
    }

    fn register_ping(&self, component: &'static str, store: &Store) {
        let store = store.clone();
        self.health.register(component, move || {
            let store = store.clone();
            async move { Ok(store.ping().await?) }
        });
    }

    fn register_health_checks(&self, active: &ActiveNode) {
        let (store, writes) = (self.prepared.store.clone(), active.writes.clone());
        self.health.register("database", move || {
            let (store, writes) = (store.clone(), writes.clone());
            async move {
                store.ping().await?;
                // A database that responds may still reject writes, as when its disk is full.
                let outage = writes.outage();
                outage.map_or(Ok(()), |outage| Err(outage.into()))
            }
        });
        if let Some(notary_database) = &self.prepared.notary_database {
            self.register_ping(NOTARY_DATABASE, &notary_database.store);
        }
        let flows = active.flows.clone();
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
}

fn is_quarantine(error: &NodeError) -> bool {
    error.reason() == FailureReason::QUARANTINED
}

/// Returns whether an error can clear while the process waits: a temporary failure of the database
/// or the disk, a quarantine, or the loss of the lease.
fn is_transient(error: &NodeError) -> bool {
    match error {
        _ if is_quarantine(error) => true,
        NodeError::Mark(_) | NodeError::NotaryNotInitialised { .. } => true,
        NodeError::DatabaseTimeout(_) | NodeError::AsynchronousReplication { .. } => true,
        NodeError::Store(error) | NodeError::NotaryStore(error) => error.is_transient(),
        NodeError::Commit(error) => !matches!(error, CommitError::Rejected(_)),
        _ => false,
    }
}

/// Returns whether an instance failed because of its database's state, and not because it lost the
/// lease.
fn is_outage(error: &NodeError) -> bool {
    match error {
        NodeError::LeaseNotRenewed { .. } | NodeError::Outage(_) => true,
        NodeError::Commit(CommitError::Fenced(cause)) => {
            is_quarantine(error) || matches!(**cause, quorate_storage::Error::Mark { .. })
        }
        NodeError::Commit(error) => {
            matches!(error, CommitError::Transient(_) | CommitError::Unknown(_))
        }
        other => is_transient(other),
    }
}

/// A lease that this node instance has released and will not retake for a while, so another can.
struct ReleasedLease {
    generation: u64,
    until: Instant,
    /// The failure that made this instance step down, or `None` if an operator requested it.
    failure: Option<Arc<NodeError>>,
}

impl ReleasedLease {
    /// Adds to the readiness `report` why no instance is active, and when this instance may take
    /// over again.
    fn annotate(&self, report: ReadinessReport) -> ReadinessReport {
        let delay = self.until.saturating_duration_since(Instant::now());
        let report = report.with_detail(TAKEOVER_IN_KEY, delay.as_millis() as u64);
        match &self.failure {
            Some(failure) => report.with_detail(FAILURE_KEY, failure.message_with_code()),
            None => report.with_detail(HANDED_OVER_KEY, true),
        }
    }
}

/// The result of one attempt by a node instance to check and acquire the lease.
enum LeasePoll {
    Acquired(Fence),
    HeldByOther {
        lease: Lease,
        expires_in: Duration,
    },
    /// The lease is free, but this instance has just released it and leaves it to other instances.
    BackingOff,
}
