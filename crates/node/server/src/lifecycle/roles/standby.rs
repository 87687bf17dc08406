//! The standby role: polls the leases until this instance may become active.
//!
//! A standby listens on no TCP port except `operations.address`. It renews a released lease, so
//! that the other instances know that it could take over. An instance whose database is quarantined
//! waits like a standby, but leaves the lease alone, unless it is a notary worker that resets its
//! database.

use std::sync::Arc;
use std::time::Duration;

use quorate_node_config::{Mode, MutualExclusion, WhenHeld};
use quorate_rpc::api::InstanceReport;
use quorate_runtime::Shutdown;
use quorate_runtime::operations::{FAILURE_KEY, ReadinessReport};
use quorate_storage::Fence;
use quorate_storage::lease::{self, AcquireOutcome, Lease, Member};
use tokio::time::{Instant, sleep, timeout};

use super::reporting::{LifecycleEvent, Reporter};
use super::takeover::{Decision, LeaseState, Observation, Takeover};
use crate::error::{FailureReason, NodeError};
use crate::lifecycle::control::Promotion;
use crate::lifecycle::databases::replication::ReplicationCheck;
use crate::lifecycle::membership::compatibility::check_parameters;
use crate::lifecycle::membership::copies::{self, Standing};
use crate::lifecycle::membership::{Membership, Profile};
use crate::lifecycle::prepared::{LEASE_RESOURCE, PreparedNode};

/// The interval at which an instance reads the leases in hot-warm and hot-hot. It adds to the
/// duration of every planned switch and every move of partitions.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The timeout for polling or acquiring the lease. A silently dropped connection must not block an
/// instance.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest interval between a standby's checks of its databases and of the leases.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a lease poll in progress may continue after shutdown is requested.
const POLL_GRACE: Duration = Duration::from_secs(1);

/// Returns the interval at which an instance reads the leases. Short leases are read more often.
pub(crate) fn poll_interval(settings: &MutualExclusion) -> Duration {
    match settings.mode {
        Mode::HotCold => POLL_INTERVAL.min(settings.update_interval),
        Mode::HotWarm | Mode::HotHot => FAST_POLL_INTERVAL.min(settings.update_interval / 4),
    }
}

/// A lease that this instance has released and will not retake for a while, so that another can.
pub(crate) struct ReleasedLease {
    pub(crate) generation: u64,
    pub(crate) until: Instant,
    /// The failure that made this instance step down, or `None` if an operator requested it.
    pub(crate) failure: Option<Arc<NodeError>>,
}

impl ReleasedLease {
    /// Adds to the readiness `report` why no instance is active, and when this instance may take
    /// over again.
    fn annotate(&self, report: ReadinessReport) -> ReadinessReport {
        let delay = self.until.saturating_duration_since(Instant::now());
        let report = report.with_detail(InstanceReport::TAKEOVER_IN_KEY, delay.as_millis() as u64);
        match &self.failure {
            Some(failure) => report.with_detail(FAILURE_KEY, failure.message_with_code()),
            None => report.with_detail(InstanceReport::HANDED_OVER_KEY, true),
        }
    }
}

/// The result of one poll.
enum Poll {
    Acquired(Fence),
    HeldByOther(Member),
    /// The lease is free, but this instance leaves it to others for now.
    BackingOff,
}

/// What restricts a takeover during one standby period. It outlasts a switch to other applications.
#[derive(Default)]
pub(crate) struct StandbyState {
    released: Option<ReleasedLease>,
    /// The generation that this instance gave up during an outage, if losing it ends the process.
    interrupted: Option<u64>,
    reported_generation: Option<u64>,
}

impl StandbyState {
    /// Returns the state of an instance that has just stepped down.
    pub(crate) fn after(released: ReleasedLease, settings: &MutualExclusion) -> Self {
        let is_interrupted = released.failure.is_some() && settings.exits_when_lost();
        Self {
            interrupted: is_interrupted.then_some(released.generation),
            released: Some(released),
            reported_generation: None,
        }
    }
}

/// An instance that is a standby, with one set of applications.
pub(crate) struct Standby<'a> {
    prepared: &'a PreparedNode,
    settings: &'a MutualExclusion,
    reporter: &'a Reporter,
    membership: &'a mut Membership,
    state: &'a mut StandbyState,
    /// When the databases last passed their checks.
    checked_at: Option<Instant>,
    heartbeat_at: Option<Instant>,
    takeover: Takeover,
}

impl<'a> Standby<'a> {
    pub(crate) fn new(
        prepared: &'a PreparedNode,
        reporter: &'a Reporter,
        membership: &'a mut Membership,
        state: &'a mut StandbyState,
    ) -> Self {
        Self {
            prepared,
            settings: &prepared.configuration.mutual_exclusion,
            reporter,
            membership,
            state,
            checked_at: None,
            heartbeat_at: None,
            takeover: Takeover::new(&prepared.configuration.mutual_exclusion),
        }
    }

    /// Waits until this instance has acquired the lease. Returns `None` if shutdown is requested
    /// first.
    pub(crate) async fn wait_for_lease(
        mut self,
        shutdown: &Shutdown,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<Option<Fence>, NodeError> {
        let reporter = self.reporter;
        let released = self.state.released.as_ref();
        let failure = released.and_then(|it| it.failure.as_ref());
        // A quarantined instance is no standby. The first poll publishes its role.
        if let Some(failure) = failure.filter(|it| !it.is_quarantine()) {
            reporter.publish_failure("standby", failure);
        }
        let interval = poll_interval(self.settings);
        let mut last_failure: Option<String> = None;
        while !shutdown.is_requested() {
            let poll = reporter.report_if_hanging("standby", None, self.poll());
            let polled = tokio::select! {
                polled = timeout(POLL_TIMEOUT, poll) => polled,
                () = async {
                    shutdown.requested().await;
                    sleep(POLL_GRACE).await;
                } => break,
            };
            let polled = polled.unwrap_or(Err(NodeError::DatabaseTimeout(POLL_TIMEOUT)));
            if polled.is_err() {
                self.checked_at = None;
            } else if last_failure.take().is_some() {
                tracing::info!("the standby's failure has cleared");
                // Report the lease holder again after the failure. No holder has generation 0.
                self.state.reported_generation = self.state.reported_generation.map(|_| 0);
            }
            let delay = match polled {
                Ok(Poll::Acquired(fence)) => return Ok(Some(fence)),
                // The recovery command in this base directory is about to release the lease.
                Ok(Poll::HeldByOther(Member { lease, .. }))
                    if reporter.control.quarantine().is_some() && self.is_own(&lease) =>
                {
                    interval
                }
                Ok(Poll::HeldByOther(member)) => {
                    // An instance that is about to exit must never report that it can take over.
                    self.check_not_taken(&member.lease)?;
                    self.report(&member, on_event)?;
                    member.expires_in.clamp(FAST_POLL_INTERVAL.min(interval), interval)
                }
                Ok(Poll::BackingOff) => {
                    let report = reporter.report(false, "standby");
                    reporter.publish(match &self.state.released {
                        Some(released) => released.annotate(report),
                        None => report,
                    });
                    interval
                }
                Err(error) if error.is_quarantine() => {
                    // The recovery will take the lease, which is no reason to exit.
                    self.state.interrupted = None;
                    self.membership.note_quarantine();
                    last_failure = Some(error.message_with_code());
                    reporter.publish_quarantine(error, on_event);
                    POLL_INTERVAL
                }
                Err(error) if error.can_clear() => {
                    let reason = error.message_with_code();
                    reporter.publish_failure("standby", &error);
                    if last_failure.as_ref() != Some(&reason) {
                        log_failure(&error, &reason);
                        on_event(LifecycleEvent::DatabaseUnavailable(error));
                        last_failure = Some(reason);
                    }
                    POLL_INTERVAL
                }
                Err(error) => return Err(error),
            };
            tokio::select! {
                () = shutdown.requested() => {}
                () = reporter.control.wait_for_promotion() => {}
                () = sleep(delay) => {}
            }
        }
        Ok(None)
    }

    /// Polls the leases once. Acquires the lease if this instance may, and otherwise sends a
    /// heartbeat if one is due.
    async fn poll(&mut self) -> Result<Poll, NodeError> {
        copies::check_addresses(self.prepared)?;
        let is_due = |last: Option<Instant>, every| last.is_none_or(|at| at.elapsed() >= every);
        let is_heartbeat_due = is_due(self.heartbeat_at, self.settings.update_interval)
            || self.membership.is_profile_changed();
        // The checks precede every write, but are too expensive for every poll.
        let is_checked = is_heartbeat_due || is_due(self.checked_at, POLL_INTERVAL);
        if is_checked {
            self.check_databases().await?;
        }
        // Hot-hot has no promotion, but the control socket accepts one during startup, before the
        // mode is set.
        let promotion = self.reporter.control.promotion();
        let promotion = promotion.filter(|_| self.settings.mode != Mode::HotHot);
        if promotion.is_none() && self.is_backing_off().await? {
            return Ok(Poll::BackingOff);
        }
        let members = self.membership.observe().await?;
        if let Some(poll) = self.reason_to_wait(&members, promotion) {
            if is_heartbeat_due {
                self.membership.check_compatible(&members).await?;
                self.membership.stand_by().await?;
                self.heartbeat_at = Some(Instant::now());
            }
            return Ok(poll);
        }
        if !is_checked {
            self.check_databases().await?;
        }
        self.membership.check_compatible(&members).await?;
        check_parameters(&self.prepared.store).await?;
        if self.membership.check_genuine(self.prepared).await? == Standing::Unchecked {
            return Ok(Poll::BackingOff);
        }
        let force = promotion == Some(Promotion::Force);
        Ok(match self.membership.try_acquire(force).await? {
            AcquireOutcome::Acquired(fence) => {
                self.reporter.control.clear_promotion();
                Poll::Acquired(fence)
            }
            AcquireOutcome::Held { lease, expires_in } => {
                Poll::HeldByOther(Member { lease, expires_in })
            }
        })
    }

    /// Fails if the state of the databases or the broker forbids this instance to become active.
    async fn check_databases(&mut self) -> Result<(), NodeError> {
        let prepared = self.prepared;
        let started = Instant::now();
        match prepared.verify_databases().await {
            Err(error) if error.is_quarantine() && self.may_reset().await? => {
                // The reset takes a new lease term, which is no reason to exit.
                self.state.interrupted = None;
            }
            verified => verified?,
        }
        if let Some(spent) = prepared.spent_states() {
            spent.check_bound().await?;
        }
        if self.state.interrupted.is_some()
            && let Some(lease) = lease::current(&prepared.store, LEASE_RESOURCE).await?
        {
            self.check_not_taken(&lease)?;
        }
        if let Some(check) = ReplicationCheck::new(prepared) {
            check.run().await?;
        }
        if let Some(broker) = prepared.required_broker() {
            broker.check().await?;
        }
        prepared.check_apps().await?;
        self.checked_at = Some(started);
        Ok(())
    }

    /// Returns whether this instance competes for the lease of a quarantined database, in order to
    /// reset it. It never takes the lease from a recovery command.
    async fn may_reset(&mut self) -> Result<bool, NodeError> {
        if self.prepared.due_worker_reset().await?.is_none() {
            return Ok(false);
        }
        let is_command = |Member { lease, expires_in }: &Member| {
            !lease.released && !expires_in.is_zero() && Profile::of(lease).is_none()
        };
        Ok(!self.membership.observe().await?.iter().any(is_command))
    }

    /// Fails if another instance holds the lease whose loss ends this process.
    fn check_not_taken(&self, lease: &Lease) -> Result<(), NodeError> {
        let is_held_by_other = !lease.released && lease.holder != *self.membership.holder();
        let is_lost = |generation: &u64| is_held_by_other && lease.generation > *generation;
        let Some(generation) = self.state.interrupted.filter(is_lost) else {
            return Ok(());
        };
        let holder = lease.holder.instance();
        Err(NodeError::Renewal(quorate_storage::Error::Fenced {
            resource: lease.resource.clone(),
            generation,
            current_holder: format!("generation {} of {holder}", lease.generation),
        }))
    }

    /// Returns whether this instance still leaves the lease that it released to others. An
    /// exclusive lease needs that only until another instance has taken it.
    async fn is_backing_off(&mut self) -> Result<bool, NodeError> {
        let Some(released) = &self.state.released else {
            return Ok(false);
        };
        let latest = lease::current(&self.prepared.store, LEASE_RESOURCE).await?;
        let is_free = self.settings.mode == Mode::HotHot
            || latest.is_some_and(|lease| lease.generation == released.generation);
        if !is_free || Instant::now() >= released.until {
            self.state.released = None;
        }
        Ok(self.state.released.is_some())
    }

    /// Returns `None` if this instance should try to acquire the lease now.
    fn reason_to_wait(&mut self, members: &[Member], promotion: Option<Promotion>) -> Option<Poll> {
        let acquired = members.iter().filter(|member| member.lease.generation > 0);
        let latest = acquired.max_by_key(|member| member.lease.generation);
        let latest = latest.filter(|member| !self.is_own(&member.lease));
        let better = self.membership.better_instance(members);
        let observation = Observation {
            latest: latest.map(|Member { lease, expires_in }| match lease.released {
                true => LeaseState::Released,
                false if expires_in.is_zero() => LeaseState::Expired,
                false => LeaseState::Held,
            }),
            has_better_instance: better.is_some(),
            promotion,
            was_standby: self.state.reported_generation.is_some(),
        };
        Some(match self.takeover.decide(observation, Instant::now()) {
            Decision::Acquire => return None,
            Decision::Defer => Poll::BackingOff,
            Decision::WaitForBetter => Poll::HeldByOther(better?.clone()),
            Decision::WaitForLatest => {
                let Member { lease, expires_in } = latest?.clone();
                let expires_in = if lease.released { Duration::ZERO } else { expires_in };
                Poll::HeldByOther(Member { lease, expires_in })
            }
        })
    }

    /// Reports this instance as a standby in the readiness report. Also logs that and emits an
    /// event, once for each new lease generation.
    fn report(
        &mut self,
        Member { lease, expires_in }: &Member,
        on_event: &mut impl FnMut(LifecycleEvent),
    ) -> Result<(), NodeError> {
        let expires_in = *expires_in;
        let waits_for_promotion = self.waits_for_promotion();
        let holder = lease.holder.instance();
        let mut report = self
            .reporter
            .report(false, "standby")
            .with_detail("holder", holder.clone())
            .with_detail("generation", lease.generation)
            .with_detail("heldSince", lease.acquired_at.to_string())
            .with_detail("renewedAt", lease.renewed_at.to_string())
            .with_detail(InstanceReport::TAKEOVER_IN_KEY, expires_in.as_millis() as u64)
            .with_detail("waitsForPromotion", waits_for_promotion);
        let expired = expires_in.is_zero() && self.settings.enabled;
        if waits_for_promotion && (expired || lease.released) {
            let reason = "no instance is active, and this instance is waiting for `quorate node \
                 promote`";
            report = report.with_detail(FAILURE_KEY, reason);
        }
        self.reporter.publish(report);
        if self.state.reported_generation.replace(lease.generation) == Some(lease.generation) {
            return Ok(());
        }
        if self.settings.when_held == WhenHeld::Exit {
            return Err(NodeError::LeaseHeld { holder });
        }
        // Only an instance that is drained or yields waits for another instance's shared lease.
        let is_shared = self.settings.mode == Mode::HotHot && lease.shared && !self.is_own(lease);
        if is_shared && self.membership.yields().is_none() {
            tracing::info!("standing by: this instance is drained");
            on_event(LifecycleEvent::Drained);
            return Ok(());
        }
        tracing::info!(holder, ?expires_in, "standing by: another instance holds the lease");
        on_event(LifecycleEvent::Standby { holder, expires_in, waits_for_promotion });
        Ok(())
    }

    fn waits_for_promotion(&self) -> bool {
        self.settings.when_held == WhenHeld::Manual && self.reporter.control.promotion().is_none()
    }

    fn is_own(&self, lease: &Lease) -> bool {
        lease.holder.instance() == self.membership.holder().instance()
    }
}

fn log_failure(error: &NodeError, reason: &str) {
    let service = match error {
        _ if error.reason() == FailureReason::COPIED => {
            tracing::error!(reason, "this instance does not serve, because it may be a copy");
            return;
        }
        NodeError::Broker(_) => "broker",
        NodeError::KeyNotGranted => "identity key",
        NodeError::PortUsedByCommand => "P2P port",
        _ => "database",
    };
    tracing::warn!(reason, "the standby cannot use its {service} and keeps retrying");
}
