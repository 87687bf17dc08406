//! The lifecycle of a node instance: standby, active, stepping down and stopping.
//!
//! The lease determines the role. A standby accepts no peer or client connections and polls the
//! lease several times a second. When it may take the lease, it does so and starts the services of
//! the lease holder ([`ActiveNode`]). The holder renews the lease. If it cannot renew the lease or
//! can no longer write, it stops serving immediately.
//!
//! A holder that has not yet noticed the loss of its lease cannot do harm, because the store checks
//! the lease generation (the fencing token) on every write.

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
use super::control::{FAILURE_KEY, HANDED_OVER_KEY, Promotion, READ_ONLY, TAKEOVER_IN_KEY};
use super::instance::Node;
use super::prepared::LEASE_RESOURCE;
use crate::api::read_only::ReadOnlyOperations;
use crate::config::{WhenHeld, WhenLost};
use crate::error::NodeError;
use crate::metrics::RoleMetrics;

/// The longest interval between a standby's checks of whether the node's lease is free.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often the active instance checks that it still has the lease. An operator may have promoted
/// another instance by force, which does not wait for the lease to expire.
const HOLDER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a standby waits before retrying when its database is unavailable.
const DATABASE_RETRY_DELAY: Duration = Duration::from_secs(1);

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
    /// A database failure prevents this instance from acting as active or standby. The instance
    /// keeps retrying.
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
        self,
        tasks: &Tasks,
        mut on_event: impl FnMut(LifecycleEvent),
    ) -> Result<(), NodeError> {
        let exclusion = &self.prepared.configuration.mutual_exclusion;
        let mut released = None;
        let read_only = self.prepared.configuration.read_only;
        if read_only {
            self.serve_read_only(tasks, &mut on_event).await?;
        } else {
            self.register_lease_check();
        }
        while !read_only
            && let Some(fence) = self
                .wait_for_lease(tasks, released.take(), &mut on_event)
                .await?
        {
            let (backoff, failure) = match self.serve(&fence, tasks, &mut on_event).await? {
                StopReason::Shutdown => break,
                StopReason::HandOver => (HANDOVER_BACKOFF, None),
                // Require mutual exclusion. Without it, two instances would keep taking the lease
                // from each other.
                StopReason::Failed(failure)
                    if exclusion.enabled && exclusion.when_lost == WhenLost::Standby =>
                {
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
        // If the database does not respond, give up. Process exit closes the remaining connections.
        let notary_database = self.prepared.notary_database.as_ref();
        let stores = std::iter::once(&self.prepared.store)
            .chain(notary_database.map(|notary_database| &notary_database.store));
        let closing = futures::future::join_all(stores.map(|store| store.close()));
        let _ = timeout(CLEANUP_TIMEOUT, closing).await;
        Ok(())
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
        shutdown.requested().await;
        Ok(())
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
        let mut lease_lost = pin!(self.renew_until_lost(fence, &services));
        let start = ActiveNode::start(&self.prepared, fence.clone(), tasks, &services);
        // Renew the lease during startup, which may take longer than the lease lasts.
        let started = tokio::select! {
            biased;
            () = tasks.shutdown().requested() => Err(StopReason::Shutdown),
            failure = &mut lease_lost => Err(StopReason::Failed(Arc::new(failure))),
            started = start => Ok(started),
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
        }
        // Abort any service that has not stopped yet.
        services.abort().await;
        // If the database or this process failed, the lease may still be held. Release it, so that
        // the next instance need not wait for it to expire.
        self.release_lease(fence).await;
        stop_reason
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
        self.publish_active(fence, &draining, &stop_when_drained);
        self.register_health_checks(&active);
        let metrics = RoleMetrics::new(&self.prepared.metrics);
        metrics.active(fence.generation());
        on_active(active.addresses.clone());
        let stop_reason = loop {
            tokio::select! {
                () = tasks.shutdown().requested() => break StopReason::Shutdown,
                () = self.control.wait_for_handover_request() => break StopReason::HandOver,
                failure = active.wait_for_failure() => break StopReason::Failed(failure),
                failure = &mut lease_lost => break StopReason::Failed(Arc::new(failure)),
                Ok(()) = draining.changed() => {}
                Ok(()) = stop_when_drained.changed() => {}
            }
            self.publish_active(fence, &draining, &stop_when_drained);
        };
        if let StopReason::Failed(failure) = &stop_reason {
            let reason = error_chain(failure.as_ref());
            tracing::error!(reason, "this instance stops serving");
        }
        self.publish(self.report(false, "stopping"));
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
        let mut reported_generation = None;
        let mut last_failure: Option<String> = None;
        loop {
            if shutdown.is_requested() {
                return Ok(None);
            }
            let poll =
                self.poll_lease(&mut candidate, &mut released, reported_generation.is_some());
            let polled = tokio::select! {
                polled = timeout(LEASE_POLL_TIMEOUT, poll) => polled,
                () = async {
                    shutdown.requested().await;
                    tokio::time::sleep(LEASE_POLL_GRACE).await;
                } => return Ok(None),
            };
            let polled = match polled {
                Ok(polled) => polled.map_err(NodeError::Store),
                Err(_) => Err(NodeError::DatabaseTimeout(LEASE_POLL_TIMEOUT)),
            };
            if polled.is_ok() && last_failure.take().is_some() {
                tracing::info!("the standby can use its database again");
                // Report the lease holder again after the failure. No lease has generation 0.
                reported_generation = reported_generation.map(|_| 0);
            }
            let delay = match polled {
                Ok(LeasePoll::Acquired(fence)) => return Ok(Some(fence)),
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
    /// ready, because its flows need messages from peers in order to finish.
    fn publish_active(
        &self,
        fence: &Fence,
        draining: &watch::Receiver<bool>,
        stop_when_drained: &watch::Receiver<bool>,
    ) {
        let mut report = self.report(true, "active");
        report = report.with_detail("generation", fence.generation());
        if *draining.borrow() {
            report = report.with_detail("draining", true);
        }
        if *stop_when_drained.borrow() {
            report = report.with_detail("stopsWhenDrained", true);
        }
        self.publish(report);
    }

    /// Publishes the readiness report on both `/readyz` and the control socket.
    fn publish(&self, report: ReadinessReport) {
        self.control.publish(&report);
        self.readiness.set(report);
    }

    /// Registers the health check that fails while a standby could not take over. An active
    /// instance registers further checks.
    fn register_lease_check(&self) {
        let control = self.control.clone();
        self.health.register("lease", move || {
            let last_failure = control.standby_failure();
            async move { last_failure.map_or(Ok(()), |reason| Err(reason.into())) }
        });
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

/// Returns whether an error was caused only by a temporary database failure or by the loss of the
/// lease.
fn is_transient(error: &NodeError) -> bool {
    match error {
        NodeError::DatabaseTimeout(_) => true,
        NodeError::Store(error) | NodeError::NotaryStore(error) => error.is_transient(),
        NodeError::Commit(error) => !matches!(error, CommitError::Rejected(_)),
        _ => false,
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
