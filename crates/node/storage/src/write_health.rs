//! Tracks whether the database accepts writes, from the writer's commits and from probes.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_runtime::tasks::{error_chain, lock};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::error::Error;
use crate::lease::{self, Fence};
use crate::{DatabaseUrl, Store};

/// How long database writes must fail before an outage is reported. Brief failures are ignored.
const OUTAGE_REPORT_DELAY: Duration = Duration::from_secs(2);

/// How long after the last failed database write an outage is still reported. After that, the
/// database's state is unknown.
const OUTAGE_EXPIRY: Duration = Duration::from_secs(15);

/// How long a write may be in progress before it counts as an outage. With [`PROBE_INTERVAL`], it
/// keeps the time to detect a hanging database below ten seconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(6);

/// How long the writer may be idle before a probe tests the database.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The delay before a failed probe is repeated.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// With less free space, the disk of a SQLite file counts as full. A probe overwrites existing
/// pages, so it can succeed while other writes fail.
const MIN_FREE_BYTES: u64 = 1 << 20;

const HANGING: &str = "a commit does not finish; check the server's disk, its locks and its \
                       synchronous standby";

/// A period during which the database accepts no writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("database writes have been failing for {:.0?}: {reason}", .since.elapsed())]
pub struct Outage {
    /// The time of the first failed write of this database outage.
    pub since: Instant,
    /// The error message of the latest failed database write.
    pub reason: String,
    last_attempt: Instant,
}

impl Outage {
    /// Starts or continues the outage in `slot` with a write that began at `started` and failed.
    fn record(slot: &mut Option<Self>, started: Instant, reason: String) {
        *slot = Some(Self {
            since: slot.as_ref().map_or(started, |previous| previous.since),
            reason,
            last_attempt: Instant::now(),
        });
    }
}

/// Reports whether the database is accepting writes. It is cheap to clone and does not keep the
/// [`Writer`](crate::Writer) alive.
#[derive(Debug, Clone, Default)]
pub struct WriteHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    commits: Option<Outage>,
    /// Separate from `commits`, because a successful probe does not prove that larger writes
    /// succeed.
    probes: Option<Outage>,
    /// When the writer began the database transaction that is in progress.
    writing_since: Option<Instant>,
}

impl WriteHealth {
    /// Returns the current database outage, if writes have been failing or hanging for at least a
    /// few seconds and the last failure is recent.
    pub fn outage(&self) -> Option<Outage> {
        let state = lock(&self.0);
        let mut failures = [&state.commits, &state.probes].into_iter().flatten();
        let ongoing = failures.find(|outage| {
            outage.since.elapsed() >= OUTAGE_REPORT_DELAY
                && outage.last_attempt.elapsed() < OUTAGE_EXPIRY
        });
        let hanging = (state.writing_since).filter(|since| since.elapsed() >= HANG_TIMEOUT);
        ongoing.cloned().or(hanging.map(|since| Outage {
            since,
            reason: HANGING.to_owned(),
            last_attempt: since,
        }))
    }

    /// Records when the current database transaction began, or `None` if the writer is idle.
    pub(crate) fn set_writing_since(&self, since: Option<Instant>) {
        lock(&self.0).writing_since = since;
    }

    /// Records a failed commit. Logs a warning only if the reason differs from that of the previous
    /// failure.
    pub(crate) fn record_failure(&self, error: &Error) {
        let (reason, mut state) = (error_chain(error), lock(&self.0));
        if (state.commits.as_ref()).is_none_or(|last| last.reason != reason) {
            warn!("the database could not commit; retrying: {reason}");
        }
        Outage::record(&mut state.commits, Instant::now(), reason);
    }

    pub(crate) fn record_success(&self) {
        let mut state = lock(&self.0);
        state.probes = None;
        if let Some(outage) = state.commits.take() {
            let duration = outage.since.elapsed();
            info!("database commits succeed again after {duration:.1?}");
        }
    }

    /// Renews the lease whenever `heartbeats` shows no recent commit, and records the result. A
    /// renewal is a real commit, but it does not advance the database's position. Never returns.
    pub(crate) async fn probe(
        self,
        store: Store,
        fence: Fence,
        heartbeats: watch::Sender<Option<Instant>>,
    ) {
        let mut delay = PROBE_INTERVAL;
        loop {
            tokio::time::sleep(delay).await;
            let idle_for = heartbeats.borrow().map(|last| last.elapsed());
            delay = PROBE_INTERVAL.saturating_sub(idle_for.unwrap_or(PROBE_INTERVAL));
            if !delay.is_zero() {
                continue;
            }
            let started = Instant::now();
            let renewal = tokio::time::timeout(HANG_TIMEOUT, lease::renew(&store, &fence));
            let failure = match renewal.await {
                Ok(Ok(_)) => {
                    heartbeats.send_modify(|last| *last = (*last).max(Some(started)));
                    is_disk_full(&store).then(|| "the database's disk is full".to_owned())
                }
                // The loss of the lease is not an outage. The holder detects it by itself.
                Ok(Err(error)) => error.is_transient().then(|| error_chain(&error)),
                Err(_) => Some(HANGING.to_owned()),
            };
            delay = PROBE_RETRY_DELAY;
            let mut state = lock(&self.0);
            match failure {
                Some(reason) => Outage::record(&mut state.probes, started, reason),
                None => state.probes = None,
            }
        }
    }
}

fn is_disk_full(store: &Store) -> bool {
    let DatabaseUrl::Sqlite { path } = &store.database().options().url else {
        return false;
    };
    // Some virtual file systems report no size at all.
    rustix::fs::statvfs(path.as_path()).is_ok_and(|disk| {
        disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES
    })
}
