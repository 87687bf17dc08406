//! Renews the lease of an active instance, and decides when it may have been lost.

use std::time::Duration;

use quorate_node_config::{DEFAULT_UPDATE_INTERVAL, Mode, MutualExclusion};
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Fence, Store, lease, timeout_while_running};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::error::NodeError;

/// How often the active instance checks that it still has the lease. An operator may have promoted
/// another instance by force, which does not wait for the lease to expire.
const HOLDER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest delay between two attempts to renew the lease.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The minimum number of attempts before an instance steps down. It exceeds the number of pooled
/// connections that a restart of the database can have broken.
const ATTEMPTS: u32 = 3;

const NO_RESPONSE: &str = "the database does not respond";

/// When an instance renews its lease, and when it gives up.
struct Timing {
    update_interval: Duration,
    /// The interval that a renewal writes into a shared lease.
    shared_wait_interval: Option<Duration>,
    /// For how much running time the instance tries to renew before it steps down.
    grace_period: Duration,
    attempt_timeout: Duration,
    /// Whether the instance steps down early if its connections to the database fail.
    fails_fast: bool,
}

impl Timing {
    fn new(settings: &MutualExclusion, overload_factor: u32) -> Self {
        let update_interval = settings.update_interval;
        let wait_interval = settings.wait_interval * overload_factor;
        let slack = wait_interval.saturating_sub(update_interval);
        let fails_fast = settings.mode != Mode::HotCold;
        let (update_interval, grace_period) = match settings.mode {
            // Renewal then serves only to detect early that another process has taken over.
            _ if !settings.enabled => (DEFAULT_UPDATE_INTERVAL, DEFAULT_UPDATE_INTERVAL),
            Mode::HotCold => (update_interval, slack / 2),
            // The slack is short, and a slow database would make all instances step down. Fencing
            // makes it safe to wait for nearly the whole slack.
            Mode::HotWarm | Mode::HotHot => (update_interval, slack * 9 / 10),
        };
        Self {
            update_interval,
            shared_wait_interval: (settings.mode == Mode::HotHot).then_some(wait_interval),
            grace_period,
            // With a long grace period, an attempt that hangs leaves time for retries.
            attempt_timeout: grace_period / if fails_fast { 1 } else { ATTEMPTS },
            fails_fast,
        }
    }
}

/// Renews the lease periodically, and returns the reason once it is lost or cannot be renewed.
/// A late renewal is safe, because it fails if the term has ended. `last_commit` gives the start of
/// the last commit, which also renewed the lease.
pub(crate) async fn renew_until_lost(
    store: &Store,
    fence: &Fence,
    settings: &MutualExclusion,
    last_commit: impl Fn() -> Option<Instant>,
) -> NodeError {
    // A lower bound on the time of the last renewal.
    let mut renewed = Instant::now();
    let mut attempted = renewed;
    let mut written_factor = 1;
    loop {
        let factor = lease::overload_factor(store);
        let timing = Timing::new(settings, factor);
        renewed = renewed.max(last_commit().unwrap_or(renewed));
        let mut due = renewed + timing.update_interval;
        let now = Instant::now();
        // Commits neither write the factor nor show when it may fall.
        if factor > 1 {
            due = due.min(attempted + timing.update_interval);
        }
        if now < due && factor == written_factor {
            sleep_until(due.min(now + HOLDER_POLL_INTERVAL)).await;
            // If another instance has taken over, renew now: the error names the new holder.
            if Instant::now() >= due || !has_ended(store, fence, due).await {
                continue;
            }
        }
        attempted = Instant::now();
        let mut failures = Failures::default();
        let attempts = renew_with_retries(store, fence, &timing, &mut failures);
        let mut table_lock = None;
        let diagnosis = async {
            sleep(timing.grace_period / 2).await;
            table_lock = Box::pin(store.table_lock()).await.ok().flatten();
            std::future::pending::<()>().await;
        };
        let outcome = tokio::select! {
            outcome = timeout_while_running(timing.grace_period, attempts) => outcome,
            () = diagnosis => None,
        };
        if fence.is_shared() && failures.disconnections == 0 {
            lease::record_renewal(store, attempted.elapsed(), timing.grace_period);
        }
        match outcome.transpose().map(Option::flatten) {
            Ok(Some(started)) => {
                renewed = started;
                written_factor = factor;
            }
            Ok(None) if last_commit().is_some_and(|at| at > renewed) => {}
            Ok(None) => {
                let reason =
                    table_lock.or(failures.reason).unwrap_or_else(|| NO_RESPONSE.to_owned());
                return NodeError::LeaseNotRenewed { elapsed: renewed.elapsed(), reason };
            }
            Err(error) => return NodeError::Renewal(error),
        }
    }
}

/// The failed attempts of one renewal.
#[derive(Default)]
struct Failures {
    reason: Option<String>,
    disconnections: u32,
}

/// Returns when the successful attempt started, or `None` if the instance should step down early.
async fn renew_with_retries(
    store: &Store,
    fence: &Fence,
    timing: &Timing,
    failures: &mut Failures,
) -> Result<Option<Instant>, quorate_storage::Error> {
    let retry_delay = RETRY_DELAY.min(timing.grace_period / ATTEMPTS);
    while !timing.fails_fast || failures.disconnections < ATTEMPTS {
        let started = Instant::now();
        let attempt = lease::renew_for(store, fence, timing.shared_wait_interval);
        let (reason, delay) = match timeout_while_running(timing.attempt_timeout, attempt).await {
            Some(Ok(_)) => {
                if failures.reason.is_some() {
                    tracing::info!("lease renewal works again");
                }
                return Ok(Some(started));
            }
            Some(Err(error)) if error.is_transient() => {
                failures.disconnections += u32::from(error.is_disconnected());
                (error_chain(&error), retry_delay)
            }
            Some(Err(error)) => return Err(error),
            None => (NO_RESPONSE.to_owned(), Duration::ZERO),
        };
        // Log each reason once, because renewal is retried several times a second.
        if failures.reason.as_ref() != Some(&reason) {
            tracing::warn!(reason, "the lease could not be renewed, retrying");
        }
        failures.reason = Some(reason);
        sleep(delay).await;
    }
    Ok(None)
}

/// Returns whether the database shows that the term of `fence` is over. Returns `false` if the
/// query fails or does not finish by `deadline`.
async fn has_ended(store: &Store, fence: &Fence, deadline: Instant) -> bool {
    let is_ours = |lease: &lease::Lease| !lease.released && lease.generation == fence.generation();
    let polled = timeout_at(deadline, lease::all(store, fence.resource())).await;
    matches!(polled, Ok(Ok(leases)) if !leases.iter().any(is_ours))
}
