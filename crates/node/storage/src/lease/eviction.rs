//! Evicts an instance that has stalled inside a transaction, to free the locks that it holds.
//!
//! On PostgreSQL, its session is terminated. That is harmless if the instance is only slow, because
//! its writer retries. On SQLite, only killing the process frees the lock, so the conditions are
//! stricter. Safety never depends on an eviction.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::tasks::{error_chain, lock};
use tracing::{debug, warn};

use super::fence::Fence;
use super::holder::ProcessIdentity;
use super::rows::{self, Lease};
use crate::Store;
use crate::database::{APPLICATION_NAME, CANDIDATE_APPLICATION_NAME, ConnectionPurpose};
use crate::error::Error;
use crate::options::{DatabaseUrl, Engine};
use crate::processes;
use crate::row_locks::RowLock;
use crate::sql::{Connection, Row, Step, values};

/// How long a lease takeover waits for the old holder's database transaction before it terminates
/// that session or process. A healthy transaction takes milliseconds.
const TAKEOVER_GRACE: Duration = Duration::from_millis(300);

/// How long a takeover waits before it first checks for a stalled writer.
const FIRST_EVICTION_DELAY: Duration = Duration::from_millis(30);

/// A transaction that makes no progress for this long counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The shorter timeout for a process that is known to be suspended.
const SUSPENSION_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a commit or a feed waits before, and between, its checks for a stalled writer.
pub(crate) const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

const TERMINATING: &str = "terminating a stalled writer's session";

/// Takes an advisory lock that names the lease term `$1`. It blocks nothing. Unlike a row that the
/// transaction writes, other sessions can see it before the commit.
const MARK_OPERATION: &str =
    "SELECT CAST(pg_advisory_xact_lock_shared(1364545363, hashtext(encode($1, 'hex'))) AS TEXT)";

/// Expands to a query for the sessions that have run [`MARK_OPERATION`] for the term of a lease `l`.
macro_rules! operations {
    () => {
        "SELECT k.pid FROM pg_locks k JOIN leases l
             ON k.locktype = 'advisory' AND k.classid = CAST(1364545363 AS OID)
                 AND k.objid = CAST(hashtext(encode(l.term, 'hex')) AS OID)"
    };
}

/// Locks the control row for an operation under `fence`, in the open transaction.
///
/// An operation passes the fence last. Until then, only its mark shows an eviction whose it is.
pub(crate) async fn begin_operation(
    connection: &mut Connection,
    fence: &Fence,
) -> Result<(), Error> {
    let mut steps = Vec::new();
    if connection.engine() == Engine::Postgres {
        steps.push(Step::new("starting an operation", MARK_OPERATION, values![&fence.term]));
    }
    steps.push(RowLock::Control.step());
    connection.run_steps(steps).await.map(drop).map_err(|failure| failure.error)
}

/// Evicts the writers that have stalled in a transaction, and returns whether there were any. Call it
/// repeatedly while waiting for a lock, because the next holder may have stalled too. It can take a
/// second, and it is cancellation-safe.
///
/// * On PostgreSQL, it terminates a writer's session that has waited a second for its client, or
///   that runs an operation of an ended lease term.
/// * On SQLite, it kills a process that keeps the write lock and is suspended or has let its lease
///   lapse. The holder of an exclusive lease is killed only by a takeover, and other programs are
///   never killed.
pub async fn evict_stalled_writer(store: &Store) -> Result<bool, Error> {
    evict(store, &[], &[]).await
}

/// The PostgreSQL processes of one instance's writers, by writer. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct WriterBackends(Arc<Mutex<BTreeMap<usize, Option<i64>>>>);

impl WriterBackends {
    pub(crate) fn set(&self, writer: usize, pid: Option<i64>) {
        lock(&self.0).insert(writer, pid);
    }

    fn pids(&self) -> Vec<i64> {
        lock(&self.0).values().flatten().copied().collect()
    }
}

/// Awaits the `work` of a writer, and evicts the stalled writers that it may be waiting for. The
/// sessions of this instance's writers are spared, because a slow upload looks like a stall.
pub(crate) async fn evict_while<T>(
    store: &Store,
    own: &WriterBackends,
    work: impl Future<Output = T>,
) -> T {
    let evictions = async {
        loop {
            tokio::time::sleep(EVICTION_INTERVAL).await;
            if let Err(error) = Box::pin(evict(store, &[], &own.pids())).await {
                debug!("cannot evict a stalled writer: {error}");
            }
        }
    };
    tokio::select! {
        biased;
        result = work => result,
        never = evictions => never,
    }
}

/// Awaits `work`, which needs a database lock, and evicts stalled writers meanwhile. `ending` lists
/// the leases that the work revokes. Their holders are evicted even if they are still running.
pub(super) async fn evicting<T>(
    store: &Store,
    ending: &[Lease],
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let evictions = async {
        if ending.is_empty() {
            tokio::time::sleep(TAKEOVER_GRACE).await;
        } else {
            // A holder whose lease has lapsed has usually stalled long ago, and needs no grace.
            tokio::time::sleep(FIRST_EVICTION_DELAY).await;
            // The loop below tries again and logs a failure.
            let _ = Box::pin(evict_stalled_writer(store)).await;
        }
        loop {
            tokio::time::sleep(TAKEOVER_GRACE).await;
            match Box::pin(evict(store, ending, &[])).await {
                Ok(_) => {}
                Err(error @ Error::TakeoverBlocked { .. }) if !ending.is_empty() => return error,
                Err(error) => warn!("cannot evict a stalled writer: {}", error_chain(&error)),
            }
        }
    };
    tokio::select! {
        biased;
        result = work => result,
        error = evictions => Err(error),
    }
}

async fn evict(store: &Store, ending: &[Lease], spared: &[i64]) -> Result<bool, Error> {
    // The pooled connections may all be waiting for the stalled writer.
    if let Some(mut spare) = store.database().spares().control().await {
        return terminate_sessions(store, &mut spare, ending, spared).await;
    }
    let mut connection = store.database().connect(ConnectionPurpose::Control).await?;
    let evicted = match &store.database().options().url {
        DatabaseUrl::Sqlite { path } if !store.database().is_server() => {
            kill_process(&mut connection, path, ending).await
        }
        _ => terminate_sessions(store, &mut connection, ending, spared).await,
    };
    connection.close().await;
    evicted
}

/// Terminates the stalled holders of a commit log or a row lock, the sessions that lock the rows of
/// `ending`, and the operations of those leases and of ended ones.
async fn terminate_sessions(
    store: &Store,
    connection: &mut Connection,
    ending: &[Lease],
    spared: &[i64],
) -> Result<bool, Error> {
    // If this instance is overloaded, the holder is probably only slow too.
    let factor = lock(store.database().overload()).factor();
    let millis = (STALL_TIMEOUT * factor).as_millis() as i64;
    let sessions = match connection.engine() {
        Engine::Postgres => terminate_backends(connection, millis, ending, spared).await?,
        Engine::Sqlite => terminate_simulated(connection, millis, ending).await?,
    };
    for row in &sessions {
        let session = row.int(0)?;
        warn!(session, "terminated a database session that had stalled in a transaction");
    }
    Ok(!sessions.is_empty())
}

/// A row's `xmax` is the transaction that is updating it. Unlike `pg_blocking_pids`, it does not
/// name the healthy sessions that are waiting for the same row.
async fn terminate_backends(
    connection: &mut Connection,
    millis: i64,
    ending: &[Lease],
    spared: &[i64],
) -> Result<Vec<Row>, Error> {
    let sql = concat!(
        "SELECT CAST(pid AS BIGINT), CAST(pg_terminate_backend(pid) AS TEXT)
         FROM pg_stat_activity
         WHERE application_name IN ($1, $3) AND backend_xid IN (SELECT xmax FROM row_locks
                 UNION ALL SELECT xmax FROM commit_logs WHERE is_latest = 1)
             AND CAST(pid AS TEXT) <> ALL(string_to_array($4, ',')) AND (
                 (wait_event_type = 'Client'
                     AND state_change < clock_timestamp() - $2 * INTERVAL '1 millisecond')
                 OR pid IN (",
        operations!(),
        " WHERE l.released = 1))"
    );
    let spared = Vec::from_iter(spared.iter().map(i64::to_string)).join(",");
    let parameters = values![APPLICATION_NAME, millis, CANDIDATE_APPLICATION_NAME, spared.as_str()];
    let mut sessions = connection.fetch(TERMINATING, sql, parameters).await?;
    for lease in ending {
        let sql = concat!(
            "SELECT CAST(pid AS BIGINT), CAST(pg_terminate_backend(pid) AS TEXT)
             FROM pg_stat_activity WHERE application_name = $1 AND (backend_xid IN (
                     SELECT unnest(ARRAY[l.xmax, c.xmax]) FROM leases l
                         LEFT JOIN commit_logs c ON c.is_latest = 1 AND c.term = l.term
                     WHERE l.resource = $2 AND l.generation = $3)
                 OR (backend_xid IN (SELECT xmax FROM row_locks) AND pid IN (",
            operations!(),
            " WHERE l.resource = $2 AND l.generation = $3)))"
        );
        let generation = lease.generation as i64;
        let parameters = values![APPLICATION_NAME, lease.resource.as_str(), generation];
        sessions.extend(connection.fetch(TERMINATING, sql, parameters).await?);
    }
    Ok(sessions)
}

/// Uses the function that a [simulated server](crate::simulation) has instead of the system views.
async fn terminate_simulated(
    connection: &mut Connection,
    millis: i64,
    ending: &[Lease],
) -> Result<Vec<Row>, Error> {
    let sql = "WITH ended AS MATERIALIZED (SELECT terminate_writer($1, $2) AS session)
               SELECT session FROM ended WHERE session IS NOT NULL";
    let holders = ending.iter().map(|lease| Some(i64::from(lease.holder.process.id)));
    let mut sessions = Vec::new();
    for holder in holders.chain([None]) {
        sessions.extend(connection.fetch(TERMINATING, sql, values![millis, holder]).await?);
    }
    Ok(sessions)
}

async fn kill_process(
    connection: &mut Connection,
    database: &Path,
    ending: &[Lease],
) -> Result<bool, Error> {
    let own_id = processes::table().own_id();
    let Some(id) = lock_holder(database, ending).filter(|id| *id != own_id) else {
        return Ok(false);
    };
    let process = ProcessIdentity::local(id);
    let is_suspended = process.is_suspended();
    let lease = lease_of(connection, &process).await?;
    let may_kill = match &lease {
        _ if ending.iter().any(|lease| lease.holder.process == process) => true,
        Some(lease) if !lease.shared && !lease.released => false,
        Some(lease) => {
            is_suspended || (!lease.wait_interval.is_zero() && lease.age() > lease.wait_interval)
        }
        // An instance that is writing its lease row for the first time.
        None => is_suspended && process.runs_this_program(),
    };
    if !may_kill {
        return Ok(false);
    }
    let timeout = match is_suspended {
        true => SUSPENSION_TIMEOUT,
        false => STALL_TIMEOUT,
    };
    tokio::time::sleep(timeout).await;
    // Every commit renews the lease, so an unchanged heartbeat means that the process is still in
    // the same transaction.
    let later = lease_of(connection, &process).await?;
    if later.as_ref().map(Lease::heartbeat) != lease.as_ref().map(Lease::heartbeat)
        || lock_holder(database, ending) != Some(id)
        || (is_suspended && !process.is_suspended())
    {
        return Ok(false);
    }
    warn!(process = id, "killing a stalled instance that keeps the database file locked");
    process.kill().map_err(|error| Error::TakeoverBlocked {
        resource: lease.map(|lease| lease.resource).unwrap_or_default(),
        reason: format!(
            "process {id} has locked the database file and cannot be killed ({error}); stop it \
             manually"
        ),
    })?;
    Ok(true)
}

/// Returns a lease of `process`, preferably an active one.
async fn lease_of(
    connection: &mut Connection,
    process: &ProcessIdentity,
) -> Result<Option<Lease>, Error> {
    let leases = rows::read(connection, None).await?.into_iter();
    let own = leases.filter(|lease| lease.holder.process == *process);
    Ok(own.min_by_key(|lease| lease.released))
}

/// Returns the PID of the process that holds the write lock of a SQLite database.
fn lock_holder(database: &Path, ending: &[Lease]) -> Option<u32> {
    processes::table().write_lock_holder(database).unwrap_or_else(|_| {
        // Without a list of locks, an exclusive lease names the likely holder.
        ending.iter().find(|lease| !lease.shared).map(|lease| lease.holder.process.id)
    })
}
