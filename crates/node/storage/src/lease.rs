//! Leases, which decide which instance may write to the database, and lease takeover.
//!
//! A lease is a database row whose *generation* increases with every change of holder. The
//! generation is the fencing token: the [`Writer`](crate::Writer) checks and locks it in every
//! database transaction, so a takeover happens either entirely before or entirely after a write.
//! Configuration and clocks determine how soon a failed holder is detected, but the guarantee that
//! it can no longer write depends on neither.
//!
//! A holder that stalls in the middle of a transaction keeps the row locked. The new holder does
//! not wait for it. On PostgreSQL, it terminates the old holder's session. On SQLite, which is
//! shared only within one host, it kills the process named in the lease.
//!
//! Start reading at [`Candidate`].

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_ledger::Timestamp;
use tracing::{info, warn};

use crate::Store;
use crate::database::{APPLICATION_NAME, ConnectionPurpose};
use crate::error::{Error, ErrorClass, ErrorContext, classify};
use crate::options::Engine;
use crate::position::Position;
use crate::sql::{Connection, Row, Value, int, values};

/// How long a lease takeover waits for the old holder's database transaction before it terminates
/// that session or process. A healthy transaction takes milliseconds.
pub const TAKEOVER_GRACE: Duration = Duration::from_millis(300);

/// How long a lease takeover waits in total for the SQLite write lock before it fails.
pub const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

const TAKEOVER: &str = "taking over the lease";

/// Poll interval while a lease takeover is blocked by a database lock.
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Maximum poll interval of [`Candidate::acquire`] while another instance holds the lease. A
/// released lease is noticed within this time.
pub const ACQUIRE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Identifies a running process, and distinguishes it from a later process with the same PID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessIdentity {
    /// The operating system's process id (PID).
    pub id: u32,
    /// The process's start time in kernel clock ticks since boot, or 0 if unknown.
    pub started: u64,
    /// The host's boot id and PID namespace, within which the PID is unique. Empty if unknown.
    pub host: String,
}

impl ProcessIdentity {
    /// Returns the identity of the current process.
    pub fn current() -> Self {
        let id = std::process::id();
        Self {
            id,
            started: start_time(id).unwrap_or(0),
            host: host_identity(),
        }
    }

    /// Returns whether the process is still running, or `None` if that cannot be determined, for
    /// example because it is on another host.
    pub(crate) fn is_alive(&self) -> Option<bool> {
        if self.host.is_empty() || self.started == 0 || self.host != host_identity() {
            return None;
        }
        Some(start_time(self.id) == Some(self.started))
    }
}

/// Returns a process's start time, which is field 22 of `/proc/PID/stat`. Field 2, the command
/// name, is in parentheses and may contain any character.
fn start_time(id: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    let mut fields = stat.get(stat.rfind(')')? + 1..)?.split_ascii_whitespace();
    // A zombie process has exited, although its entry remains until its parent reaps it.
    if fields.next()? == "Z" {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

fn host_identity() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    match (boot.trim(), namespace.to_str()) {
        ("", _) | (_, None | Some("")) => String::new(),
        (boot, Some(namespace)) => format!("{boot} {namespace}"),
    }
}

/// A node instance that can hold a lease. As in Corda, it is identified by its machine name and
/// base directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The name of the instance's host (`machineName`).
    pub machine: String,
    /// The node's base directory on the lease holder's host.
    pub base_directory: String,
    /// The operating system process that runs the lease-holding node instance.
    pub process: ProcessIdentity,
}

impl Holder {
    /// Describes the current process as a lease holder that runs in `base_directory` on `machine`.
    pub fn this_process(machine: impl Into<String>, base_directory: impl Into<String>) -> Self {
        Self {
            machine: machine.into(),
            base_directory: base_directory.into(),
            process: ProcessIdentity::current(),
        }
    }

    /// Returns the instance name, in the form `machine:base_directory`.
    pub fn instance(&self) -> String {
        format!("{}:{}", self.machine, self.base_directory)
    }
}

/// A fencing token: the right to write to the database while one generation of a lease is current.
/// After the lease changes holder, writes that use the old token are rejected.
///
/// Each fence is used by one [`Writer`](crate::Writer).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    pub(crate) resource: Arc<str>,
    pub(crate) generation: u64,
    pub(crate) instance: Arc<str>,
    pub(crate) database: [u8; 16],
    /// The random id of this acquisition. After a rollback, another may have the same generation.
    pub(crate) term: [u8; 16],
    started: Timestamp,
}

impl Fence {
    /// Returns the name of the leased resource.
    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// Returns the token's lease generation, a number that increases with every change of holder.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the name of the instance that holds the lease, in the form `machine:base_directory`.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Returns the position of the commit with the number `batch` under this token.
    pub(crate) fn position(&self, batch: u64) -> Position {
        Position {
            database: self.database,
            resource: self.resource.to_string(),
            generation: self.generation,
            term: self.term,
            started: self.started,
            batch,
        }
    }
}

/// A lease as stored in the database. All times are by the database's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The name of the leased resource.
    pub resource: String,
    /// The node instance that holds the lease, or that held it last if it was released.
    pub holder: Holder,
    /// The lease generation, which increases with every change of holder.
    pub generation: u64,
    /// The time at which the holder acquired the lease.
    pub acquired_at: Timestamp,
    /// The time at which the holder last renewed the lease with a heartbeat.
    pub renewed_at: Timestamp,
    /// Whether the holder has released the lease.
    pub released: bool,
    /// The database's time when this lease was read, from which the heartbeat's age is computed.
    pub database_now: Timestamp,
    /// The number of times that the current holder has renewed the lease since acquiring it.
    renewals: i64,
}

impl Lease {
    /// Returns the time since the holder last renewed the lease with a heartbeat.
    pub fn age(&self) -> Duration {
        let (now, renewed) = (self.database_now.as_micros(), self.renewed_at.as_micros());
        Duration::from_micros(now.saturating_sub(renewed).try_into().unwrap_or(0))
    }
}

/// An entry in the lease history, which records one acquisition of the lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseTerm {
    /// The lease generation (fencing token) that the holder received when it acquired the lease.
    pub generation: u64,
    /// The instance that acquired the lease.
    pub holder: Holder,
    /// The time at which the lease was acquired, by the database's clock.
    pub acquired_at: Timestamp,
}

/// Determines when a lease may be taken over from another holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Mutual exclusion: the lease is taken only if it was released, the holder's process is known
    /// to have exited, or the holder has sent no heartbeat for `wait_interval`.
    Exclusive {
        /// The interval between the heartbeats with which the holder renews the lease.
        update_interval: Duration,
        /// The time without a heartbeat after which the lease expires. It must exceed
        /// `update_interval`, so that the lease does not expire between heartbeats.
        wait_interval: Duration,
    },
    /// The lease is taken at once, even from a live holder, whose later writes are rejected.
    Always,
}

/// The result of one attempt to acquire a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AcquireOutcome {
    /// The lease was acquired. Holds the fencing token that the new holder needs for writing.
    Acquired(Fence),
    /// Another instance holds the lease.
    Held {
        /// The current state of the lease.
        lease: Lease,
        /// The time until the lease expires if its holder sends no further heartbeat.
        expires_in: Duration,
    },
}

/// An instance that is trying to acquire a lease. It remembers the last heartbeat that it observed,
/// so that the lease also expires after the wait interval on the candidate's own clock, regardless
/// of the database's clock.
#[derive(Debug)]
pub struct Candidate {
    store: Store,
    resource: Arc<str>,
    holder: Holder,
    policy: Policy,
    /// The lease generation and renewal count last read, and when they were first seen.
    observed: Option<((u64, i64), Instant)>,
}

impl Candidate {
    /// Creates a candidate that tries to acquire the lease on `resource` for `holder`.
    pub fn new(
        store: &Store,
        resource: impl Into<Arc<str>>,
        holder: Holder,
        policy: Policy,
    ) -> Self {
        Self {
            store: store.clone(),
            resource: resource.into(),
            holder,
            policy,
            observed: None,
        }
    }

    /// Acquires the lease if the policy allows it now. If the future is dropped, the lease may have
    /// been acquired anyway. The next attempt then takes it over from this same process.
    pub async fn try_acquire(&mut self) -> Result<AcquireOutcome, Error> {
        let Some(lease) = current(&self.store, &self.resource).await? else {
            return match self.create().await? {
                Some(fence) => Ok(AcquireOutcome::Acquired(fence)),
                // Another candidate created the lease first.
                None => Box::pin(self.try_acquire()).await,
            };
        };
        let expires_in = self.expires_in(&lease);
        if !expires_in.is_zero() {
            return Ok(AcquireOutcome::Held { lease, expires_in });
        }
        match self.take_over(&lease).await? {
            Some(fence) => {
                let previous = match lease.released {
                    true => "none".into(),
                    false => lease.holder.instance(),
                };
                info!(
                    resource = %self.resource, generation = fence.generation,
                    "acquired the lease; previous holder: {previous}"
                );
                Ok(AcquireOutcome::Acquired(fence))
            }
            // The holder sent a heartbeat in the meantime.
            None => match current(&self.store, &self.resource).await? {
                Some(lease) => Ok(AcquireOutcome::Held {
                    expires_in: self.expires_in(&lease).max(TAKEOVER_POLL_INTERVAL),
                    lease,
                }),
                None => Box::pin(self.try_acquire()).await,
            },
        }
    }

    /// Waits until the lease is acquired, trying at least every [`ACQUIRE_POLL_INTERVAL`]. The
    /// future can safely be dropped at any time.
    pub async fn acquire(&mut self) -> Result<Fence, Error> {
        loop {
            match self.try_acquire().await? {
                AcquireOutcome::Acquired(fence) => return Ok(fence),
                AcquireOutcome::Held { expires_in, .. } => {
                    tokio::time::sleep(expires_in.min(ACQUIRE_POLL_INTERVAL)).await
                }
            }
        }
    }

    /// Returns the time until the lease expires, or zero if it may be taken now.
    fn expires_in(&mut self, lease: &Lease) -> Duration {
        let heartbeat = (lease.generation, lease.renewals);
        self.observed.take_if(|(seen, _)| *seen != heartbeat);
        let (_, first_seen) = *self.observed.get_or_insert((heartbeat, Instant::now()));
        let Policy::Exclusive { wait_interval, .. } = self.policy else {
            return Duration::ZERO;
        };
        let alive = lease.holder.process.is_alive();
        // This process holds the lease from an earlier term, or from an attempt whose result it
        // never received.
        let is_own = alive == Some(true) && lease.holder == self.holder;
        if lease.released || is_own || alive == Some(false) {
            return Duration::ZERO;
        }
        let heartbeat_age = lease.age().max(first_seen.elapsed());
        wait_interval.saturating_sub(heartbeat_age)
    }

    fn row_values(&self, generation: i64) -> Vec<Value> {
        values![
            &*self.resource,
            generation,
            self.holder.machine.as_str(),
            self.holder.base_directory.as_str(),
            self.holder.process.id,
            // Clock ticks since boot never reach 2^63 in practice.
            self.holder.process.started as i64,
            self.holder.process.host.as_str(),
        ]
    }

    /// Builds the token from a row with the database id, the term id and the term's start.
    fn fence(&self, generation: i64, row: &Row) -> Result<Fence, Error> {
        let generation = u64::try_from(generation)
            .map_err(|_| corrupt(&self.resource, "its generation is negative"))?;
        Ok(Fence {
            resource: self.resource.clone(),
            generation,
            instance: self.holder.instance().into(),
            database: row.array(0, "database id")?,
            term: row.array(1, "lease term id")?,
            started: row.timestamp(2)?,
        })
    }

    /// Creates the first lease on the resource. Returns `None` if the lease already exists.
    async fn create(&self) -> Result<Option<Fence>, Error> {
        let mut connection = self.begin_takeover(None).await?;
        let generation = next_generation(&mut connection, &self.resource, 0).await?;
        let sql = "INSERT INTO leases (resource, generation, machine, base_directory, process_id,
                       process_started, host, acquired_at, renewed_at, renewals, released, term)
                   VALUES ($1, $2, $3, $4, $5, $6, $7, {now}, {now}, 0, 0, {random16})
                   ON CONFLICT (resource) DO NOTHING";
        let inserted = connection
            .execute("creating the lease", sql, self.row_values(generation))
            .await?;
        self.commit_acquisition(connection, inserted, generation)
            .await
    }

    /// Takes over the lease from the holder in `observed`, an earlier read of the lease. Returns
    /// `None` if the lease has been renewed or taken over since that read.
    async fn take_over(&self, observed: &Lease) -> Result<Option<Fence>, Error> {
        let mut connection = self.begin_takeover(Some(observed)).await?;
        let previous = int(observed.generation)?;
        let generation = next_generation(&mut connection, &self.resource, previous).await?;
        let sql = "UPDATE leases SET generation = $2, machine = $3, base_directory = $4,
                       process_id = $5, process_started = $6, host = $7, acquired_at = {now},
                       renewed_at = {now}, renewals = 0, released = 0, term = {random16}
                   WHERE resource = $1 AND generation = $8 AND (renewals = $9 OR $10 = 1)
                   RETURNING generation";
        let mut parameters = self.row_values(generation);
        let force = self.policy == Policy::Always;
        parameters.extend(values![previous, observed.renewals, force]);
        let updated = self.run_takeover_statement(&mut connection, sql, parameters);
        let updated = updated.await?;
        self.commit_acquisition(connection, updated.is_some().into(), generation)
            .await
    }

    async fn commit_acquisition(
        &self,
        mut connection: Connection,
        affected_rows: u64,
        generation: i64,
    ) -> Result<Option<Fence>, Error> {
        if affected_rows == 0 {
            connection.discard().await;
            return Ok(None);
        }
        // The term starts after the previous one and after the last recorded restore, even if this
        // server's clock is behind that of an earlier primary.
        let sql = "INSERT INTO lease_history (resource, generation, machine, base_directory,
                       process_id, process_started, host, acquired_at, last_batch, term, started_at)
                   VALUES ($1, $2, $3, $4, $5, $6, $7, {now}, 0,
                       (SELECT term FROM leases WHERE resource = $1),
                       (SELECT MAX(earliest) FROM (
                           SELECT {now} AS earliest
                           UNION ALL SELECT valid_from FROM database_state
                           UNION ALL SELECT started_at + 1 FROM lease_history WHERE resource = $1
                       ) AS bounds))
                   RETURNING (SELECT database_id FROM database_state), term, started_at";
        let (operation, parameters) = ("writing the lease history", self.row_values(generation));
        let row = connection.fetch_one(operation, sql, parameters).await?;
        let row = row.ok_or(sqlx::Error::RowNotFound).context(operation)?;
        let fence = self.fence(generation, &row)?;
        fail::fail_point!("lease::before_acquisition");
        connection.commit().await.context("committing the lease")?;
        fail::fail_point!("lease::after_acquisition");
        connection.close().await;
        Ok(Some(fence))
    }

    /// Opens a connection and starts the lease takeover's transaction. SQLite allows only one
    /// writer, so a stalled holder that keeps the write lock is killed after the grace period.
    async fn begin_takeover(&self, observed: Option<&Lease>) -> Result<Connection, Error> {
        let operation = "starting the lease takeover transaction";
        let database = self.store.database();
        let mut connection = database.connect(ConnectionPurpose::Candidate).await?;
        let started = Instant::now();
        let mut killed = false;
        loop {
            match connection.begin().await {
                Err(error)
                    if connection.engine() == Engine::Sqlite
                        && classify(&error) == ErrorClass::Temporary
                        && started.elapsed() <= TAKEOVER_TIMEOUT => {}
                result => return result.context(operation).map(|()| connection),
            }
            if let Some(lease) = observed
                && !killed
                && started.elapsed() > TAKEOVER_GRACE
            {
                self.kill_holder(&lease.holder)?;
                killed = true;
            }
            tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
        }
    }

    /// Kills the lease holder's process, because it keeps the SQLite file locked. The process is
    /// addressed through a pidfd, so PID reuse cannot cause another process to be killed.
    fn kill_holder(&self, holder: &Holder) -> Result<(), Error> {
        use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
        let blocked = |reason: String| Error::TakeoverBlocked {
            resource: self.resource.to_string(),
            reason,
        };
        let process = &holder.process;
        if process.id == std::process::id() {
            let reason = "this process has locked the database in another transaction";
            return Err(blocked(reason.into()));
        }
        match process.is_alive() {
            Some(true) => {}
            // The holder has exited, so another program, such as an operator's `sqlite3`, has the
            // lock. Wait for it.
            Some(false) => return Ok(()),
            None => {
                return Err(blocked(format!(
                    "the database file is locked, and the lease holder (process {} on {}) \
                     cannot be killed from here; stop it on that host",
                    process.id, holder.machine
                )));
            }
        }
        let on_signal_error = |error: rustix::io::Errno| {
            if error == rustix::io::Errno::SRCH {
                return Ok(());
            }
            Err(blocked(format!(
                "process {} has locked the database file and cannot be killed ({error}); \
                 stop it manually",
                process.id
            )))
        };
        let Some(pid) = i32::try_from(process.id).ok().and_then(Pid::from_raw) else {
            return Ok(());
        };
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            Err(error) => return on_signal_error(error),
        };
        // Check again after opening the pidfd, in case the PID was reused in between.
        if process.is_alive() != Some(true) {
            return Ok(());
        }
        warn!(
            resource = %self.resource, process = process.id,
            "killing the previous lease holder, which has lost the lease but keeps the \
             database file locked"
        );
        pidfd_send_signal(handle, Signal::KILL).or_else(on_signal_error)
    }

    /// Runs the SQL that takes over the lease. On PostgreSQL, terminates sessions that block it.
    async fn run_takeover_statement(
        &self,
        connection: &mut Connection,
        sql: &'static str,
        parameters: Vec<Value>,
    ) -> Result<Option<Row>, Error> {
        if connection.engine() == Engine::Sqlite {
            return connection.fetch_one(TAKEOVER, sql, parameters).await;
        }
        let own_pid = "SELECT CAST(pg_backend_pid() AS BIGINT)";
        let row = connection.fetch_one(TAKEOVER, own_pid, values![]).await?;
        let row = row.ok_or(sqlx::Error::RowNotFound).context(TAKEOVER)?;
        let backend_pid = row.int(0)?;
        let statement = connection.fetch_one(TAKEOVER, sql, parameters);
        tokio::pin!(statement);
        loop {
            if let Ok(result) = tokio::time::timeout(TAKEOVER_GRACE, &mut statement).await {
                return result;
            }
            if let Err(error) = self.terminate_blocking_sessions(backend_pid).await {
                warn!(
                    resource = %self.resource,
                    "cannot terminate the session that has locked the lease: {error}"
                );
            }
        }
    }

    async fn terminate_blocking_sessions(&self, backend_pid: i64) -> Result<(), Error> {
        let mut control = self.store.database().control().await?;
        let sql = "SELECT CAST(pid AS BIGINT), CAST(pg_terminate_backend(pid) AS TEXT)
                   FROM pg_stat_activity
                   WHERE pid = ANY (pg_blocking_pids(CAST($1 AS INTEGER)))
                     AND datname = current_database() AND application_name = $2";
        let operation = "terminating the previous lease holder's session";
        let parameters = values![backend_pid, APPLICATION_NAME];
        for row in control.fetch(operation, sql, parameters).await? {
            let session = row.int(0)?;
            warn!(
                resource = %self.resource, session,
                "terminated a session of the previous holder that kept the lease locked"
            );
        }
        Ok(())
    }
}

fn corrupt(resource: &str, reason: impl std::fmt::Display) -> Error {
    Error::Lease {
        resource: resource.to_owned(),
        reason: reason.to_string(),
    }
}

/// Returns a lease generation higher than any issued before, even if the lease row was edited by
/// hand.
async fn next_generation(
    connection: &mut Connection,
    resource: &str,
    observed: i64,
) -> Result<i64, Error> {
    let sql = "SELECT COALESCE(MAX(generation), 0) FROM lease_history WHERE resource = $1";
    let row = connection.fetch_one("reading the lease history", sql, values![resource]);
    let last = row.await?.map_or(Ok(0), |row| row.int(0))?;
    last.max(observed)
        .checked_add(1)
        .ok_or_else(|| corrupt(resource, "its generation cannot be incremented"))
}

/// Returns the lease on `resource`, or `None` if it has never been acquired.
pub async fn current(store: &Store, resource: &str) -> Result<Option<Lease>, Error> {
    let operation = "reading the lease";
    let sql = "SELECT generation, machine, base_directory, process_id, process_started, host,
                   acquired_at, renewed_at, renewals, released, {now} FROM leases
                   WHERE resource = $1";
    let mut control = store.database().control().await?;
    let Some(row) = control.fetch_one(operation, sql, values![resource]).await? else {
        return Ok(None);
    };
    let read = || {
        Ok(Lease {
            resource: resource.to_owned(),
            generation: row.count(0)?,
            holder: holder(&row)?,
            acquired_at: row.timestamp(6)?,
            renewed_at: row.timestamp(7)?,
            renewals: row.int(8)?,
            released: row.int(9)? != 0,
            database_now: row.timestamp(10)?,
        })
    };
    let lease = read().map_err(|error: Error| corrupt(resource, error.cause()))?;
    Ok(Some(lease))
}

/// Decodes the lease holder (machine, base directory and process) from columns 1 to 5 of `row`.
fn holder(row: &Row) -> Result<Holder, Error> {
    Ok(Holder {
        machine: row.text(1)?,
        base_directory: row.text(2)?,
        process: ProcessIdentity {
            id: row.int(3)?.try_into().unwrap_or(0),
            started: row.int(4)?.try_into().unwrap_or(0),
            host: row.text(5)?,
        },
    })
}

/// Returns up to `limit` of the latest acquisitions of the lease on `resource`, newest first.
pub async fn history(store: &Store, resource: &str, limit: u32) -> Result<Vec<LeaseTerm>, Error> {
    let operation = "reading the lease history";
    let sql =
        "SELECT generation, machine, base_directory, process_id, process_started, host, acquired_at
               FROM lease_history WHERE resource = $1 ORDER BY generation DESC LIMIT $2";
    let mut control = store.database().control().await?;
    let term = |row: &Row| {
        Ok(LeaseTerm {
            generation: row.count(0)?,
            holder: holder(row)?,
            acquired_at: row.timestamp(6)?,
        })
    };
    let rows = control.fetch(operation, sql, values![resource, limit]);
    rows.await?.iter().map(term).collect()
}

/// Renews the lease with a heartbeat and returns the database's time.
///
/// # Errors
/// Returns [`Error::Fenced`] if the lease has been lost. After any other error, it is unknown
/// whether this instance still holds the lease.
pub async fn renew(store: &Store, fence: &Fence) -> Result<Timestamp, Error> {
    let operation = "renewing the lease";
    let sql = "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1
               WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
               RETURNING renewed_at";
    let mut control = store.database().control().await?;
    let parameters = values![fence.resource(), int(fence.generation)?, &fence.term];
    fail::fail_point!("lease::before_renewal");
    let renewed = control.fetch_one(operation, sql, parameters).await?;
    fail::fail_point!("lease::after_renewal");
    match renewed {
        Some(row) => row.timestamp(0),
        None => Err(fenced_error(&mut control, fence).await),
    }
}

/// Releases the lease, so that the next candidate does not have to wait for it to expire. Nothing
/// can be written under `fence` afterwards. Does nothing if another instance has already taken over
/// the lease.
pub async fn release(store: &Store, fence: &Fence) -> Result<(), Error> {
    let sql = "UPDATE leases SET released = 1, renewals = renewals + 1
               WHERE resource = $1 AND generation = $2 AND term = $3";
    let mut control = store.database().control().await?;
    let (resource, generation) = (fence.resource(), fence.generation);
    let parameters = values![resource, int(generation)?, &fence.term];
    fail::fail_point!("lease::before_release");
    let released = control.execute("releasing the lease", sql, parameters);
    if released.await? > 0 {
        fail::fail_point!("lease::after_release");
        info!(resource, generation, "released the lease");
    }
    Ok(())
}

/// Builds the [`Error::Fenced`] for a lost lease, naming the current holder if it can be
/// determined.
pub(crate) async fn fenced_error(connection: &mut Connection, fence: &Fence) -> Error {
    let sql =
        "SELECT generation, machine, base_directory, released FROM leases WHERE resource = $1";
    let row = connection.fetch_one("reading the lease", sql, values![fence.resource()]);
    let current_holder = match row.await {
        Ok(Some(row)) => match (row.int(0), row.text(1), row.text(2), row.int(3)) {
            (Ok(generation), Ok(machine), Ok(dir), Ok(0)) => {
                format!("generation {generation} of {machine}:{dir}")
            }
            _ => "no holder (it was released)".into(),
        },
        Ok(None) => "no holder (its row was deleted)".into(),
        Err(_) => "an unknown holder".into(),
    };
    Error::Fenced {
        resource: fence.resource().to_owned(),
        generation: fence.generation,
        current_holder,
    }
}
