//! The lease operations that need no fencing token: standby heartbeats, reading and revoking the
//! leases of other instances, and acquisition.

use std::sync::Arc;
use std::time::Duration;

use quorate_flow::PartitionSet;
use tracing::{debug, info};

use super::NODE_RESOURCE;
use super::events::{LossReason, record_gain, record_loss};
use super::eviction::evicting;
use super::expiry::{Expiry, Policy, micros};
use super::fence::Fence;
use super::holder::Holder;
use super::locking;
use super::rows::{self, Lease};
use crate::error::{DriverError, Error, ErrorClass, ErrorContext};
use crate::options::Engine;
use crate::sql::{Connection, Value, int, values};
use crate::{MAX_WRITERS, Store, commit_log};

/// Maximum poll interval of [`Candidate::acquire`] while another instance holds the lease. A
/// released lease is noticed within this time.
pub const ACQUIRE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before the next attempt if a lapsed lease was renewed at the last moment.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// How long a standby's renewal waits for the SQLite write lock. It is short, because the standby
/// may be about to take over from the process that keeps the lock.
const STANDBY_LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// An acquisition deletes the leases that have not been renewed for this long, unless an operator
/// has set a flag on them.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// A lapsed lease that has not been renewed for this long may lose its slot to another resource.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

const ACQUIRING: &str = "acquiring the lease";

/// The result of one attempt to acquire a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AcquireOutcome {
    /// The lease was acquired. Holds the fencing token that the new holder needs for writing.
    Acquired(Fence),
    /// Another instance holds a conflicting lease.
    Held {
        /// The current state of the conflicting lease that expires last.
        lease: Lease,
        /// The time until that lease expires if its holder sends no further heartbeat.
        expires_in: Duration,
    },
}

/// An instance as [`Candidate::observe`] sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The instance's lease, which is released if it is a standby.
    pub lease: Lease,
    /// The time until the lease lapses unless it is renewed. Zero if it has lapsed, or if the
    /// instance has left or is known to be dead.
    pub expires_in: Duration,
}

/// An instance that takes part in the leases on a resource. It remembers the heartbeats that it has
/// observed, so keep one candidate for as long as possible.
#[derive(Debug)]
pub struct Candidate {
    store: Store,
    resource: Arc<str>,
    holder: Holder,
    policy: Policy,
    profile: String,
    writers: usize,
    expiry: Expiry,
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
            profile: String::new(),
            writers: 1,
            expiry: Expiry::new(policy),
        }
    }

    /// Replaces the store by a handle to the same database with other application schemas.
    pub fn set_store(&mut self, store: &Store) {
        self.store = store.clone();
    }

    /// Sets the [profile](Lease::profile) that [`stand_by`](Self::stand_by) and acquisitions write.
    pub fn set_profile(&mut self, profile: String) {
        self.profile = profile;
    }

    /// Sets the number of [writers](Fence::writers) of later terms, from 1 to [`MAX_WRITERS`]. A
    /// SQLite file always has one.
    pub fn set_writers(&mut self, writers: usize) {
        if self.store.database().is_server() {
            self.writers = writers.clamp(1, MAX_WRITERS);
        }
    }

    /// Creates or renews this instance's released lease, so that others see a live standby.
    /// Cancellation-safe.
    ///
    /// It does nothing while the instance's lease is active, because a recovery command in the same
    /// base directory may hold it. It also skips the renewal while a SQLite file stays locked.
    pub async fn stand_by(&mut self) -> Result<(), Error> {
        if self.store.engine() == Engine::Postgres {
            let mut control = self.store.database().control().await?;
            return self.write_released_row(&mut control).await;
        }
        let begun = locking::begin(&self.store, STANDBY_LOCK_TIMEOUT);
        let mut connection = match tokio::time::timeout(STANDBY_LOCK_TIMEOUT * 2, begun).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) if error.class() != ErrorClass::Temporary => return Err(error),
            _ => {
                debug!("skipping the standby's heartbeat, because the database file is locked");
                return Ok(());
            }
        };
        self.write_released_row(&mut connection).await?;
        connection.commit().await.context("committing the lease")?;
        connection.close().await;
        Ok(())
    }

    /// Records that this process no longer stands by. Release an active lease first.
    pub async fn leave(&self) -> Result<(), Error> {
        let sql = "UPDATE leases SET wait_interval = 0
                   WHERE resource = $1 AND machine = $2 AND base_directory = $3 AND process_id = $4
                       AND process_started = $5 AND host = $6 AND released = 1";
        let store = &self.store;
        let operation = "recording that the instance has left";
        let mut control = store.database().control().await?;
        let updated = locking::update(store, &mut control, operation, sql, self.identity());
        updated.await.map(drop)
    }

    /// Returns all instances that have a lease, including this one, sorted by instance name.
    ///
    /// If this instance's own shared lease shows that it could not write for a while, the others
    /// get one more update interval afterwards, so that a database outage does not make them lapse.
    pub async fn observe(&mut self) -> Result<Vec<Member>, Error> {
        let leases = rows::all(&self.store, &self.resource).await?;
        Ok(self.members(leases))
    }

    /// Ends the active lease `lapsed`, which fences its holder and frees its partitions. Returns
    /// `false` if the lease has been renewed or has ended since it was read.
    pub async fn revoke(&mut self, lapsed: &Lease) -> Result<bool, Error> {
        let revocation = async {
            let mut connection = locking::begin_takeover(&self.store).await?;
            let reason = LossReason::of_lapsed(lapsed);
            let is_revoked = end_lease(&mut connection, lapsed, false, reason).await?;
            connection.commit().await.context("revoking a lease")?;
            locking::finish_takeover(&self.store, connection).await;
            Ok(is_revoked)
        };
        let is_revoked = evicting(&self.store, std::slice::from_ref(lapsed), revocation).await?;
        if is_revoked {
            info!(
                resource = %self.resource, generation = lapsed.generation,
                "revoked the lapsed lease of {}", lapsed.holder.instance()
            );
        }
        Ok(is_revoked)
    }

    /// Acquires the lease if the policy allows it now, and revokes the leases that conflict with
    /// it. If the future is dropped, the lease may have been acquired anyway. The next attempt then
    /// takes it over from this same process.
    pub async fn try_acquire(&mut self) -> Result<AcquireOutcome, Error> {
        let members = self.observe().await?;
        let conflicts = self.conflicts(members);
        if let Some(held) = held(&conflicts) {
            return Ok(held);
        }
        let mut connection = locking::begin_control(&self.store, &leases(conflicts)).await?;
        let outcome = Box::pin(self.acquire_in_control(&mut connection)).await;
        let has_ended = match &outcome {
            Ok(AcquireOutcome::Acquired(_)) => true,
            Ok(AcquireOutcome::Held { .. }) => connection.rollback().await.is_ok(),
            Err(_) => false,
        };
        match has_ended {
            true => locking::finish_takeover(&self.store, connection).await,
            false => connection.close().await,
        }
        outcome
    }

    /// Ends the term of `fence` and begins the next one atomically, so that no standby can take over
    /// in between. Returns `None` if the lease has been lost. Otherwise like
    /// [`try_acquire`](Self::try_acquire).
    pub async fn next_term(&mut self, fence: &Fence) -> Result<Option<Fence>, Error> {
        let mut connection = locking::begin_control(&self.store, &[]).await?;
        let next = Box::pin(async {
            let leases = rows::read(&mut connection, Some(&self.resource)).await?;
            let mut active = leases.iter().filter(|it| !it.released && it.holder == self.holder);
            let Some(own) = active.find(|lease| lease.generation == fence.generation()) else {
                return Ok(None);
            };
            if !end_lease(&mut connection, own, true, LossReason::Reloaded).await? {
                return Ok(None);
            }
            let next = self.begin_term(&mut connection).await?;
            self.activate(&mut connection, &next).await?;
            connection.commit().await.context("committing the lease")?;
            Ok(Some(next))
        });
        let next = next.await;
        match next {
            Ok(Some(_)) => locking::finish_takeover(&self.store, connection).await,
            _ => connection.close().await,
        }
        next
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

    fn members(&mut self, leases: Vec<Lease>) -> Vec<Member> {
        self.expiry.record(&leases, &self.holder);
        let member = |lease| Member { expires_in: self.expiry.expires_in(&lease), lease };
        leases.into_iter().map(member).collect()
    }

    /// Returns the active leases that must end before this one begins, each with the time for which
    /// this candidate has to wait for it.
    fn conflicts(&self, mut members: Vec<Member>) -> Vec<Member> {
        members.retain(|Member { lease, .. }| {
            let both_share = self.policy.is_shared() && lease.shared;
            !lease.released && (!both_share || lease.holder.is_same_instance(&self.holder))
        });
        for Member { lease, expires_in } in &mut members {
            // This process holds the lease from an earlier term, or from an attempt whose result it
            // never received.
            let is_own = lease.holder == self.holder && self.holder.process.is_alive().is_some();
            if is_own || self.policy == Policy::Always {
                *expires_in = Duration::ZERO;
            }
        }
        members
    }

    /// Tries to acquire the lease in a transaction that holds the control row, and commits if so.
    async fn acquire_in_control(
        &mut self,
        connection: &mut Connection,
    ) -> Result<AcquireOutcome, Error> {
        // Read again, because another candidate may have had the row first.
        let members = self.members(rows::read(connection, Some(&self.resource)).await?);
        let conflicts = self.conflicts(members);
        if let Some(held) = held(&conflicts) {
            return Ok(held);
        }
        let ending = leases(conflicts);
        let force = self.policy == Policy::Always;
        for lease in &ending {
            let ended = end_lease(connection, lease, force, self.reason_to_end(lease));
            if !evicting(&self.store, &ending, ended).await? && !force {
                let lease = lease.clone();
                let expires_in = RETRY_DELAY;
                return Ok(AcquireOutcome::Held { lease, expires_in });
            }
        }
        let fence = self.begin_term(connection).await?;
        self.activate(connection, &fence).await?;
        fail::fail_point!("lease::before_acquisition");
        connection.commit().await.context("committing the lease")?;
        fail::fail_point!("lease::after_acquisition");
        let previous = Vec::from_iter(ending.iter().map(|lease| lease.holder.instance()));
        let previous = match previous.is_empty() {
            true => "none".into(),
            false => previous.join(", "),
        };
        info!(
            resource = %self.resource, generation = fence.generation(),
            "acquired the lease; previous holder: {previous}"
        );
        Ok(AcquireOutcome::Acquired(fence))
    }

    /// Returns why the holder of the conflicting `lease` loses it to this candidate.
    fn reason_to_end(&self, lease: &Lease) -> LossReason {
        // A command runs under the instance's name, but has no profile.
        let is_restart = lease.holder.is_same_instance(&self.holder) && !self.profile.is_empty();
        match LossReason::of_lapsed(lease) {
            // This process could not release the lease when it stepped down.
            _ if lease.holder == self.holder => LossReason::Failed(None),
            _ if is_restart => LossReason::Restarted,
            LossReason::Expired if self.policy == Policy::Always => LossReason::Forced,
            reason => reason,
        }
    }

    /// Adds a new term to the lease history, and opens its commit logs.
    async fn begin_term(&self, connection: &mut Connection) -> Result<Fence, Error> {
        // An operator may have deleted an active lease.
        commit_log::close_ended(connection).await?;
        let row = connection.fetch_one(ACQUIRING, "SELECT {random16}", values![]).await?;
        let term =
            row.ok_or_else(DriverError::no_row).context(ACQUIRING)?.array(0, "lease term id")?;
        let generation = next_generation(connection, &self.resource).await?;
        let sql = "INSERT INTO lease_history (resource, machine, base_directory, process_id,
                       process_started, host, generation, acquired_at)
                   VALUES ($1, $2, $3, $4, $5, $6, $7, {now})";
        let parameters = [self.identity(), values![generation]].concat();
        connection.execute("writing the lease history", sql, parameters).await?;
        let slots = vacate_slots(connection, self.writers).await?;
        let logs = commit_log::open(connection, &slots, &term, generation).await?;
        Ok(Fence {
            resource: self.resource.clone(),
            instance: self.holder.instance().into(),
            term,
            logs: logs.into(),
            shared: self.policy.is_shared(),
        })
    }

    /// Activates this instance's lease under `fence`, and grants an exclusive one all partitions.
    async fn activate(&self, connection: &mut Connection, fence: &Fence) -> Result<(), Error> {
        self.write_released_row(connection).await?;
        let sql = "UPDATE leases SET generation = $7, term = $8, released = 0, renewals = 0,
                       acquired_at = renewed_at
                   WHERE resource = $1 AND machine = $2 AND base_directory = $3 AND process_id = $4
                       AND process_started = $5 AND host = $6";
        let token = values![int(fence.generation())?, &fence.term];
        let parameters = [self.identity(), token].concat();
        connection.execute(ACQUIRING, sql, parameters).await?;
        let sql = "DELETE FROM leases WHERE resource = $1 AND renewed_at < {now} - $2
                       AND drained = 0 AND preferred = 0";
        let parameters = values![&*self.resource, micros(RETENTION)];
        connection.execute(ACQUIRING, sql, parameters).await?;
        if *self.resource != *NODE_RESOURCE {
            return Ok(());
        }
        if !fence.shared {
            let sql = "UPDATE partitions SET term = $1, epoch = epoch + 1";
            let granted = connection.execute(ACQUIRING, sql, values![&fence.term]);
            granted.await?;
            record_gain(connection, fence, PartitionSet::ALL).await?;
        }
        let schemas = self.store.written_schemas();
        schemas.mark_others_incomplete(connection).await
    }

    /// Creates or renews this instance's lease row, unless it is active.
    async fn write_released_row(&self, connection: &mut Connection) -> Result<(), Error> {
        // `NOT EXISTS` avoids waiting for the lock on an active row.
        let sql = "INSERT INTO leases (resource, machine, base_directory, process_id,
                       process_started, host, wait_interval, shared, profile, acquired_at,
                       renewed_at, present_since, released, generation, renewals, drained,
                       preferred)
                   SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, {now}, {now}, {now}, 1, 0, 0, 0, 0
                   WHERE NOT EXISTS (SELECT 1 FROM leases WHERE resource = $1 AND machine = $2
                       AND base_directory = $3 AND released = 0)
                   ON CONFLICT (resource, machine, base_directory) DO UPDATE
                   SET process_id = $4, process_started = $5, host = $6, wait_interval = $7,
                       shared = $8, profile = $9, renewed_at = excluded.renewed_at,
                       renewals = leases.renewals + 1,
                       present_since = CASE WHEN leases.process_id = $4
                               AND leases.process_started = $5 AND leases.host = $6
                               AND leases.renewed_at + leases.wait_interval > excluded.renewed_at
                           THEN leases.present_since ELSE excluded.present_since END
                   WHERE leases.released = 1";
        let wait_interval = micros(self.policy.wait_interval());
        let shared = self.policy.is_shared();
        let description = values![wait_interval, shared, self.profile.as_str()];
        let parameters = [self.identity(), description].concat();
        let written = connection.execute("writing the lease", sql, parameters);
        written.await.map(drop)
    }

    /// Returns the parameters `$1` to `$6`, which name the resource, the instance and its process.
    fn identity(&self) -> Vec<Value> {
        values![
            &*self.resource,
            self.holder.machine.as_str(),
            self.holder.base_directory.as_str(),
            self.holder.process.id,
            // Clock ticks since boot never reach 2^63 in practice.
            self.holder.process.started as i64,
            self.holder.process.host.as_str(),
        ]
    }
}

/// Returns [`AcquireOutcome::Held`] if one of `conflicts` has not lapsed yet.
fn held(conflicts: &[Member]) -> Option<AcquireOutcome> {
    let last = conflicts.iter().max_by_key(|member| member.expires_in)?;
    let Member { lease, expires_in } = last.clone();
    (!expires_in.is_zero()).then_some(AcquireOutcome::Held { lease, expires_in })
}

fn leases(members: Vec<Member>) -> Vec<Lease> {
    members.into_iter().map(|member| member.lease).collect()
}

/// Revokes an active lease. Unless `force` is set, it must not have been renewed since it was read.
async fn end_lease(
    connection: &mut Connection,
    lease: &Lease,
    force: bool,
    reason: LossReason,
) -> Result<bool, Error> {
    let sql = "UPDATE leases SET released = 1, wait_interval = 0, renewals = renewals + 1
               WHERE resource = $1 AND machine = $2 AND base_directory = $3 AND generation = $4
                   AND released = 0 AND (renewals = $5 OR $6 = 1)";
    let parameters = values![
        lease.resource.as_str(),
        lease.holder.machine.as_str(),
        lease.holder.base_directory.as_str(),
        int(lease.generation)?,
        lease.renewals,
        force
    ];
    let ended = connection.execute("revoking a lease", sql, parameters);
    let is_ended = ended.await? > 0;
    if is_ended {
        let lease = (lease.resource.as_str(), int(lease.generation)?);
        record_loss(connection, lease, PartitionSet::ALL, reason).await?;
        commit_log::close_ended(connection).await?;
    }
    Ok(is_ended)
}

/// Returns `count` slots for commit logs. While too few are free, it revokes the lease that has been
/// abandoned for longest. No other instance would, if that lease is the only one on its resource.
async fn vacate_slots(connection: &mut Connection, count: usize) -> Result<Vec<u8>, Error> {
    loop {
        if let Some(slots) = commit_log::free_slots(connection).await?.get(..count) {
            return Ok(slots.to_vec());
        }
        let mut leases = rows::read(connection, None).await?;
        leases.retain(|it| !it.released && it.age() > it.wait_interval.max(ABANDONED_AFTER));
        let oldest = leases.iter().max_by_key(|lease| lease.age()).ok_or(Error::TooManyWriters)?;
        end_lease(connection, oldest, false, LossReason::of_lapsed(oldest)).await?;
    }
}

/// Returns a lease generation higher than any issued before, even if lease rows were edited by
/// hand.
async fn next_generation(connection: &mut Connection, resource: &str) -> Result<i64, Error> {
    let sql = "SELECT MAX(generation) FROM lease_history WHERE resource = $1
               UNION ALL SELECT MAX(generation) FROM leases WHERE resource = $1";
    let found = connection.fetch("reading the lease history", sql, values![resource]);
    let mut last = 0;
    for row in found.await? {
        last = last.max(row.opt_int(0)?.unwrap_or(0));
    }
    last.checked_add(1)
        .ok_or_else(|| rows::corrupt(resource, "its generation cannot be incremented"))
}
