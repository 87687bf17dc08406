//! What a process that serves a node does over its life: it stands by, is active, steps down,
//! stands by again, stops.
//!
//! The lease decides. A standby listens neither for peers nor for clients, and looks at the
//! lease several times a second; when it may have it, it takes it and starts what only the holder runs ([`Active`]). The holder
//! renews the lease; when it cannot, or can no longer write, it stops serving at once, whatever
//! else is under way. That others cannot be harmed by a holder that does not notice is the
//! store's business: every write shows the lease's generation.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::Tasks;
use quorate_runtime::operations::ReadyReport;
use quorate_runtime::tasks::chain;
use quorate_storage::lease::{self, Attempt, Candidate, Lease, Policy};
use quorate_storage::{CommitError, Fence};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::active::{Active, Addresses, Services};
use crate::config::{WhenHeld, WhenLost};
use crate::instance::{Milestone, Node, NodeError, RESOURCE};
use crate::metrics::RoleMetrics;

/// Longest wait between two looks at the lease.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// How often the holder looks whether it still is: an operator may have promoted another instance, which does not wait for
/// the lease to lapse.
const HOLDER_LOOKS_EVERY: Duration = Duration::from_secs(1);

/// Pause of a standby whose database is out of reach.
const DATABASE_PAUSE: Duration = Duration::from_secs(1);

/// How long a look at the lease, or taking it, may take: a connection that has died without a word
/// must not hold up a standby.
const LOOK_PATIENCE: Duration = Duration::from_secs(15);

/// How long a look that has begun may go on when the process is asked to stop.
const LOOK_GRACE: Duration = Duration::from_secs(1);

/// Longest pause between two attempts to renew the lease.
const RENEWAL_PAUSE: Duration = Duration::from_millis(250);

/// Attempts to renew the lease that there is time for, however long each of them hangs.
const RENEWAL_ATTEMPTS: u32 = 3;

/// How long giving the lease back, or closing the store, may take.
const FAREWELL: Duration = Duration::from_secs(3);

/// The health check of the database that a notary's workers share.
const NOTARY_DATABASE: &str = "notary-database";

/// How long an instance that could not go on leaves the lease to others before it competes again.
const LOST_PAUSE: Duration = Duration::from_secs(1);

/// How long an instance that has handed over leaves the lease to others before it competes again.
const HANDOVER_GRACE: Duration = Duration::from_secs(30);

/// What `/readyz` calls the reason why a standby could not serve now.
pub(crate) const TROUBLE: &str = "trouble";

/// What `/readyz` says of an instance that has handed over, until another one serves.
pub(crate) const HANDED_OVER: &str = "handedOver";

/// And after how long this instance serves if nobody else does.
pub(crate) const TAKEOVER_IN: &str = "takeoverInMillis";

/// Why an active instance stops serving.
enum Ending {
    /// The process was asked to stop.
    Shutdown,
    /// An operator wants another instance to serve.
    HandOver,
    /// It cannot write, or may not.
    Lost(Arc<NodeError>),
}

impl Node {
    /// Serves whenever the lease is ours, or only answers questions if it is read-only. Returns when
    /// shutdown was requested and everything has stopped, or when the configuration says that this
    /// process has no more to do. The reason is
    /// [`Shutdown::reason`](quorate_runtime::Shutdown::reason); if this instance served and could not go on, the [`NodeError`]
    /// is [`Shutdown::failure`](quorate_runtime::Shutdown::failure).
    pub async fn run(
        self,
        tasks: &Tasks,
        mut told: impl FnMut(Milestone),
    ) -> Result<(), NodeError> {
        let shutdown = tasks.shutdown().clone();
        let exclusion = &self.prepared.configuration.mutual_exclusion;
        let mut left = None;
        let read_only = self.prepared.configuration.read_only;
        if read_only {
            self.answer_questions(tasks, &mut told).await?;
        } else {
            self.watch_lease();
        }
        while !read_only
            && let Some(fence) = self.wait_for_lease(tasks, left.take(), &mut told).await?
        {
            match self.serve(&fence, tasks, &mut told).await? {
                Ending::Shutdown => break,
                Ending::HandOver => {
                    let reason = "an operator asked for a hand-over".to_owned();
                    told(Milestone::SteppedDown { reason });
                    left = Some(Left {
                        generation: fence.generation(),
                        until: Instant::now() + HANDOVER_GRACE,
                        failure: None,
                    });
                }
                // Without mutual exclusion two instances would take the lease from each other in turn.
                Ending::Lost(failure)
                    if exclusion.on && exclusion.when_lost == WhenLost::Standby =>
                {
                    let reason = chain(failure.as_ref());
                    told(Milestone::SteppedDown { reason });
                    left = Some(Left {
                        generation: fence.generation(),
                        until: Instant::now() + LOST_PAUSE,
                        failure: Some(failure),
                    });
                }
                Ending::Lost(failure) => {
                    shutdown.root().fail(failure);
                    break;
                }
            }
        }
        self.publish(self.report(false, "stopping"));
        // Of what is still connected to a database that does not answer, the process's end is the end.
        let log = self.prepared.notary_log.as_ref();
        let stores = std::iter::once(&self.prepared.store).chain(log.map(|log| &log.store));
        let closing = futures::future::join_all(stores.map(|store| store.close()));
        let _ = timeout(FAREWELL, closing).await;
        Ok(())
    }

    /// Is active under `fence` until something ends it.
    async fn serve(
        &self,
        fence: &Fence,
        tasks: &Tasks,
        told: &mut impl FnMut(Milestone),
    ) -> Result<Ending, NodeError> {
        self.publish(self.report(false, "starting"));
        let began = Instant::now();
        let shutdown = tasks.shutdown().clone();
        let services = Services::new();
        let mut lost = pin!(self.hold(fence, &services));
        // A start may take longer than the lease lasts.
        let started = tokio::select! {
            biased;
            () = shutdown.requested() => Err(Ending::Shutdown),
            failure = &mut lost => Err(Ending::Lost(Arc::new(failure))),
            started = Active::start(&self.prepared, fence.clone(), tasks, &services) => Ok(started),
        };
        let served = matches!(started, Ok(Ok(_)));
        let ending = match started {
            Ok(Ok(active)) => {
                let lost = lost.as_mut();
                let told = |addresses| {
                    told(Milestone::Active {
                        addresses,
                        generation: fence.generation(),
                        took: began.elapsed(),
                    });
                };
                Ok(self.serve_with(active, fence, tasks, lost, told).await)
            }
            Ok(Err(error)) if may_pass(&error) => Ok(Ending::Lost(Arc::new(error))),
            Ok(Err(error)) => Err(error),
            Err(ending) => Ok(ending),
        };
        if let Ok(Ending::Lost(failure)) = &ending
            && !served
        {
            let reason = chain(failure.as_ref());
            tracing::error!(reason, "this instance does not get to serve");
        }
        // What has not stopped by now.
        services.cut_off().await;
        // If the lease is still ours (it was the database, or this process, that failed), the next one
        // need not wait until it lapses.
        self.give_back(fence).await;
        ending
    }

    async fn serve_with(
        &self,
        active: Active,
        fence: &Fence,
        tasks: &Tasks,
        mut lost: Pin<&mut impl Future<Output = NodeError>>,
        serves: impl FnOnce(Addresses),
    ) -> Ending {
        let mut drains = active.drains();
        let mut stops_after = active.flows().stops_after().subscribe();
        // Before anybody can see that we serve, and ask for a hand-over.
        self.control
            .serving(active.flows().clone(), active.writes().clone());
        self.publish_active(fence, &drains, &stops_after);
        self.watch_health(&active);
        let metrics = RoleMetrics::new(&self.prepared.metrics);
        metrics.active(fence.generation());
        serves(active.addresses.clone());
        let shutdown = tasks.shutdown().clone();
        let ending = loop {
            tokio::select! {
                () = shutdown.requested() => break Ending::Shutdown,
                () = self.control.handover_wanted() => break Ending::HandOver,
                failure = active.failed() => break Ending::Lost(failure),
                failure = &mut lost => break Ending::Lost(Arc::new(failure)),
                Ok(()) = drains.changed() => self.publish_active(fence, &drains, &stops_after),
                Ok(()) = stops_after.changed() => self.publish_active(fence, &drains, &stops_after),
            }
        };
        if let Ending::Lost(failure) = &ending {
            let reason = chain(failure.as_ref());
            tracing::error!(reason, "this instance stops serving");
        }
        self.publish(self.report(false, "stopping"));
        self.control.not_serving();
        metrics.not_active();
        for component in ["database", "flows", NOTARY_DATABASE] {
            self.health.deregister(component);
        }
        let reports = match &ending {
            Ending::Lost(_) => active.cut_off().await,
            // Meanwhile the lease is renewed; without it there is nothing to finish.
            Ending::Shutdown | Ending::HandOver => tokio::select! {
                reports = active.stop() => reports,
                failure = &mut lost => {
                    let reason = chain(&failure);
                    tracing::error!(reason, "this instance could not finish what was under way");
                    Vec::new()
                }
            },
        };
        for report in reports.into_iter().filter(|report| !report.is_clean()) {
            tracing::warn!(%report, "not everything had finished when the instance stopped serving");
        }
        ending
    }

    /// Waits until the lease is ours; `None` if shutdown was requested first.
    async fn wait_for_lease(
        &self,
        tasks: &Tasks,
        mut left: Option<Left>,
        told: &mut impl FnMut(Milestone),
    ) -> Result<Option<Fence>, NodeError> {
        let shutdown = tasks.shutdown().clone();
        let store = &self.prepared.store;
        let mut candidate = Candidate::new(store, RESOURCE, self.holder.clone(), self.policy);
        let mut told_of = None;
        let mut trouble: Option<String> = None;
        loop {
            if shutdown.is_requested() {
                return Ok(None);
            }
            let look = self.look(&mut candidate, &mut left, told_of.is_some());
            let looked = tokio::select! {
                looked = timeout(LOOK_PATIENCE, look) => looked,
                () = async {
                    shutdown.requested().await;
                    tokio::time::sleep(LOOK_GRACE).await;
                } => return Ok(None),
            };
            let looked = looked.map_or_else(
                |_| Err(NodeError::Silent(LOOK_PATIENCE)),
                |looked| looked.map_err(NodeError::Store),
            );
            if looked.is_ok() && trouble.take().is_some() {
                tracing::info!("a standby can use its database again");
                // Whoever has been told of the trouble is told again who serves: no lease has this generation.
                told_of = told_of.map(|_| 0);
            }
            let pause = match looked {
                Ok(Look::Ours(fence)) => return Ok(Some(fence)),
                Ok(Look::Others { lease, lapses_in }) => {
                    self.stand_by(&lease, lapses_in, &mut told_of, told)?;
                    lapses_in.min(LOOK_EVERY)
                }
                Ok(Look::Free) => {
                    let report = self.report(false, "standby");
                    self.publish(match &left {
                        Some(left) => left.tell(report),
                        None => report,
                    });
                    LOOK_EVERY
                }
                Err(error) if may_pass(&error) => {
                    let why = error.told();
                    self.publish(self.report(false, "standby").with(TROUBLE, why.clone()));
                    if trouble.as_ref() != Some(&why) {
                        tracing::warn!(
                            why,
                            "a standby cannot use its database, and tries until it can"
                        );
                        told(Milestone::Hindered(error));
                        trouble = Some(why);
                    }
                    DATABASE_PAUSE
                }
                Err(error) => return Err(error),
            };
            tokio::select! {
                () = shutdown.requested() => return Ok(None),
                () = self.control.promoted_now() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// One look at the lease, which takes it if that is right. Who has stood by already waits to be asked, if it is to be
    /// asked at all, also when the lease is given back.
    async fn look(
        &self,
        candidate: &mut Candidate,
        left: &mut Option<Left>,
        stood_by: bool,
    ) -> Result<Look, quorate_storage::Error> {
        let store = &self.prepared.store;
        let promotion = self.control.promotion();
        let manual = self.prepared.configuration.mutual_exclusion.when_held == WhenHeld::Manual;
        if promotion.is_none() && (manual || left.is_some()) {
            let lease = lease::current(store, RESOURCE).await?;
            if let Some(left) = left.as_ref() {
                let latest = lease.as_ref().map(|lease| lease.generation);
                if latest == Some(left.generation) && Instant::now() < left.until {
                    return Ok(Look::Free);
                }
            }
            *left = None;
            if let Some(lease) = lease.filter(|_| manual)
                && (stood_by || !lease.released)
                && lease.holder.instance() != self.holder.instance()
            {
                let lapses_in = match self.policy {
                    Policy::Exclusive { wait_interval, .. } => {
                        wait_interval.saturating_sub(lease.age())
                    }
                    Policy::Always => Duration::ZERO,
                };
                return Ok(Look::Others { lease, lapses_in });
            }
        }
        let attempt = if promotion == Some(Promotion::Force) {
            let mut at_once = Candidate::new(store, RESOURCE, self.holder.clone(), Policy::Always);
            at_once.attempt().await?
        } else {
            candidate.attempt().await?
        };
        Ok(match attempt {
            Attempt::Acquired(fence) => {
                self.control.promotion_done();
                Look::Ours(fence)
            }
            Attempt::Held { lease, lapses_in } => Look::Others { lease, lapses_in },
        })
    }

    /// Says that somebody else serves, once per holder.
    fn stand_by(
        &self,
        lease: &Lease,
        lapses_in: Duration,
        told_of: &mut Option<u64>,
        told: &mut impl FnMut(Milestone),
    ) -> Result<(), NodeError> {
        let when_held = self.prepared.configuration.mutual_exclusion.when_held;
        let waits_for_promotion =
            when_held == WhenHeld::Manual && self.control.promotion().is_none();
        let holder = lease.holder.instance();
        let mut report = self
            .report(false, "standby")
            .with("holder", holder.clone())
            .with("generation", lease.generation)
            .with("heldSince", lease.acquired_at.to_string())
            .with("renewedAt", lease.renewed_at.to_string())
            .with(TAKEOVER_IN, lapses_in.as_millis() as u64)
            .with("waitsForPromotion", waits_for_promotion);
        let lapsed = lapses_in.is_zero() && self.policy != Policy::Always;
        if waits_for_promotion && (lapsed || lease.released) {
            let why = "nobody serves, and this instance waits for `quorate node promote`";
            report = report.with(TROUBLE, why);
        }
        self.publish(report);
        if told_of.replace(lease.generation) == Some(lease.generation) {
            return Ok(());
        }
        if when_held == WhenHeld::Exit {
            return Err(NodeError::Held { holder });
        }
        tracing::info!(
            holder,
            ?lapses_in,
            "standing by: another instance holds the lease"
        );
        told(Milestone::Standby {
            holder,
            lapses_in,
            waits_for_promotion,
        });
        Ok(())
    }

    /// Renews the lease, and resolves with the reason when it may not be ours any more. Others may
    /// take over `wait_interval` after the last renewal: this resolves well before.
    async fn hold(&self, fence: &Fence, services: &Services) -> NodeError {
        let patience = match self.policy {
            Policy::Exclusive {
                update_interval,
                wait_interval,
            } => wait_interval.saturating_sub(update_interval) / 2,
            Policy::Always => self.update_interval,
        };
        // The last renewal came after this moment.
        let mut renewed = Instant::now();
        let mut trouble = None;
        loop {
            // What the writer commits renews the lease, too.
            renewed = renewed.max(services.written_at().map_or(renewed, Instant::from_std));
            let due = renewed + self.update_interval;
            let now = Instant::now();
            if now < due {
                tokio::time::sleep_until(due.min(now + HOLDER_LOOKS_EVERY)).await;
                // If somebody has taken over, the renewal says who.
                if Instant::now() >= due || !self.is_superseded(fence, due).await {
                    continue;
                }
            }
            let now = Instant::now();
            let left = (due + patience).saturating_duration_since(now);
            if left.is_zero() {
                let silent = now - renewed;
                return match trouble {
                    Some(why) => NodeError::NotRenewed { silent, why },
                    None => NodeError::StoodStill(silent),
                };
            }
            // An attempt that hangs leaves time for others.
            let attempt = left.min(patience / RENEWAL_ATTEMPTS);
            let renewal = lease::renew(&self.prepared.store, fence);
            match timeout(attempt, renewal).await {
                Ok(Ok(_)) => {
                    renewed = now;
                    if trouble.take().is_some() {
                        tracing::info!("the lease is renewed again");
                    }
                }
                Ok(Err(error)) if error.is_transient() => {
                    let why = chain(&error);
                    // Once for each reason: it is tried several times a second.
                    if trouble.as_ref() != Some(&why) {
                        tracing::warn!(why, "the lease could not be renewed yet");
                    }
                    trouble = Some(why);
                    tokio::time::sleep(RENEWAL_PAUSE.min(attempt)).await;
                }
                Ok(Err(error)) => return NodeError::Renewal(error),
                Err(_) => {
                    trouble = Some("the database does not answer".to_owned());
                    tracing::warn!("the lease could not be renewed yet: no answer");
                }
            }
        }
    }

    /// Whether the lease is known to be in another generation than ours. Looks until `by`.
    async fn is_superseded(&self, fence: &Fence, by: Instant) -> bool {
        let looked = timeout_at(by, lease::current(&self.prepared.store, RESOURCE)).await;
        matches!(looked, Ok(Ok(Some(lease))) if lease.generation != fence.generation())
    }

    async fn give_back(&self, fence: &Fence) {
        let released = timeout(FAREWELL, lease::release(&self.prepared.store, fence)).await;
        let why = match released {
            Ok(Ok(())) => return,
            Ok(Err(error)) => chain(&error),
            Err(_) => "the database does not answer".to_owned(),
        };
        tracing::warn!(
            why,
            "the lease could not be given back; it lapses by itself"
        );
    }

    pub(crate) fn report(&self, ready: bool, status: &str) -> ReadyReport {
        ReadyReport::new(ready, status)
            .with("node", self.prepared.identification.legal_name.to_string())
            .with("instance", self.prepared.identification.instance.clone())
    }

    /// A node that drains is still ready: what runs has to hear from peers, or it would never end.
    fn publish_active(
        &self,
        fence: &Fence,
        drains: &watch::Receiver<bool>,
        stops_after: &watch::Receiver<bool>,
    ) {
        let mut report = self.report(true, "active");
        report = report.with("generation", fence.generation());
        for (name, is_so) in [("draining", drains), ("stopsWhenDrained", stops_after)] {
            if *is_so.borrow() {
                report = report.with(name, true);
            }
        }
        self.publish(report);
    }

    /// To load balancers and to operators alike.
    pub(crate) fn publish(&self, report: ReadyReport) {
        self.control.publish(&report);
        self.readiness.set(report);
    }

    /// Whoever serves has other checks besides.
    fn watch_lease(&self) {
        let control = self.control.clone();
        self.health.register("lease", move || {
            let trouble = control.trouble();
            async move { trouble.map_or(Ok(()), Err) }
        });
    }

    fn watch_health(&self, active: &Active) {
        let (store, writes) = (self.prepared.store.clone(), active.writes().clone());
        self.health.register("database", move || {
            let (store, writes) = (store.clone(), writes.clone());
            async move {
                store.ping().await.map_err(|error| chain(&error))?;
                // One that answers may still have no room.
                writes
                    .trouble()
                    .map_or(Ok(()), |trouble| Err(trouble.to_string()))
            }
        });
        if let Some(log) = &self.prepared.notary_log {
            let store = log.store.clone();
            self.health.register(NOTARY_DATABASE, move || {
                let store = store.clone();
                async move { store.ping().await.map_err(|error| chain(&error)) }
            });
        }
        let flows = active.flows().clone();
        self.health.register("flows", move || {
            let flows = flows.clone();
            async move {
                if flows.responds().await {
                    Ok(())
                } else {
                    Err("the flow machine has stopped".to_owned())
                }
            }
        });
    }
}

/// Whether something has failed only because the database did, or because the lease was taken meanwhile.
fn may_pass(error: &NodeError) -> bool {
    match error {
        NodeError::Silent(_) => true,
        NodeError::Store(error) | NodeError::NotaryStore(error) => error.is_transient(),
        NodeError::Commit(error) => !matches!(error, CommitError::Refused(_)),
        _ => false,
    }
}

/// A lease that this instance has given back, and leaves to others for a while.
struct Left {
    generation: u64,
    until: Instant,
    /// Why it could not go on; nothing if it has handed over.
    failure: Option<Arc<NodeError>>,
}

impl Left {
    /// Says that nobody serves, and why.
    fn tell(&self, report: ReadyReport) -> ReadyReport {
        let pause = self.until.saturating_duration_since(Instant::now());
        let report = report.with(TAKEOVER_IN, pause.as_millis() as u64);
        match &self.failure {
            Some(failure) => report.with(TROUBLE, failure.told()),
            None => report.with(HANDED_OVER, true),
        }
    }
}

/// What a look at the lease came to.
enum Look {
    Ours(Fence),
    Others {
        lease: Lease,
        lapses_in: Duration,
    },
    /// Nobody has it, and this instance leaves it to others.
    Free,
}

/// A person's word that this instance may take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promotion {
    /// When the lease lapses or is given back.
    WhenFree,
    /// Now: whoever holds it is fenced.
    Force,
}
