//! The writer's view of its lease term: the fence check, the count of its commits, and the evidence
//! of each commit.
//!
//! The database counts the term's commits, and so does the writer. A difference shows that the
//! database has been rolled back, or settles a commit whose outcome is in doubt.

use quorate_ledger::Timestamp;
use tokio::sync::watch;

use crate::Store;
use crate::error::Error;
use crate::lease::{self, Fence};
use crate::mark::Durability;
use crate::options::Engine;
use crate::position::Position;
use crate::sql::{Connection, Row, int, values};

/// The commits of one writer.
pub(crate) struct Progress {
    store: Store,
    fence: Fence,
    /// Whether the writer belongs to a recovery command. It then ignores the quarantine flag and
    /// produces no evidence.
    is_recovery: bool,
    /// The last batch that is known to be committed.
    committed: u64,
    /// The last batch that may be committed. It exceeds `committed` while a commit is in doubt.
    attempted: u64,
    position: watch::Sender<Option<Position>>,
}

/// The result of the check with which every write transaction starts.
pub(crate) enum FenceCheck {
    /// The transaction may write. It has this batch number, and this time by the database's clock.
    Passed(u64, Timestamp),
    /// The writer must stop.
    Failed(Error),
}

impl Progress {
    pub(crate) fn new(store: &Store, fence: &Fence, is_recovery: bool) -> Self {
        Self {
            store: store.clone(),
            fence: fence.clone(),
            is_recovery,
            committed: 0,
            attempted: 0,
            position: watch::Sender::new((!is_recovery).then(|| fence.position(0))),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Position>> {
        self.position.subscribe()
    }

    /// Checks a new session, which may lead to another server, before it writes.
    pub(crate) async fn check_session(&self, connection: &mut Connection) -> Result<(), Error> {
        let database = &self.fence.database;
        match self.store.check_timeline(connection, database).await {
            // The fence check finds the flag.
            Err(Error::Quarantined { .. }) => Ok(()),
            checked => checked,
        }
    }

    /// Checks that the fence is still the lease's current token, that the database has exactly the
    /// writer's commits, and that it is not quarantined. Locks the lease row and counts the batch.
    pub(crate) async fn check_fence(
        &self,
        connection: &mut Connection,
    ) -> Result<FenceCheck, Error> {
        if let Some(row) = self.count_batch(connection).await? {
            let batch = row.count(0)?;
            let is_expected = (self.committed + 1..=self.attempted + 1).contains(&batch);
            match row.opt_text(2)? {
                Some(reason) if !self.is_recovery => {
                    return Ok(FenceCheck::Failed(Error::Quarantined { reason }));
                }
                _ if is_expected => return Ok(FenceCheck::Passed(batch, row.timestamp(1)?)),
                _ => {}
            }
        }
        let error = lease::fenced_error(connection, &self.fence).await;
        Ok(FenceCheck::Failed(error))
    }

    /// Returns the new batch number, the time and the quarantine flag, in one round trip. Returns
    /// `None` if the fence is not the lease's current token.
    async fn count_batch(&self, connection: &mut Connection) -> Result<Option<Row>, Error> {
        let (operation, fence) = ("checking the fence", &self.fence);
        let key = values![fence.resource(), int(fence.generation())?, &fence.term];
        if connection.engine() == Engine::Postgres {
            let sql = "WITH lease AS (
                    UPDATE leases SET renewed_at = {now}, renewals = renewals + 1
                    WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
                    RETURNING renewed_at)
                UPDATE lease_history SET last_batch = last_batch + 1 FROM lease WHERE term = $3
                RETURNING last_batch, renewed_at,
                    (SELECT quarantine FROM database_state WHERE singleton = 1)";
            return connection.fetch_one(operation, sql, key).await;
        }
        let sql = "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1
                   WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0";
        if connection.execute(operation, sql, key).await? == 0 {
            return Ok(None);
        }
        let sql = "UPDATE lease_history SET last_batch = last_batch + 1 WHERE term = $1
                   RETURNING last_batch, (SELECT renewed_at FROM leases WHERE resource = $2),
                       (SELECT quarantine FROM database_state WHERE singleton = 1)";
        let key = values![&fence.term, fence.resource()];
        connection.fetch_one(operation, sql, key).await
    }

    /// Notes that the commit of `batch` is about to be sent. Its results are not released until the
    /// high-water mark is on disk if it `has_notary_decisions`.
    pub(crate) fn begin_commit(&mut self, batch: u64, has_notary_decisions: bool) {
        // The fence check has settled any earlier doubt.
        (self.committed, self.attempted) = (batch - 1, batch);
        if let Some(guard) = self.store.guard().filter(|_| !self.is_recovery) {
            guard.begin_commit(match has_notary_decisions {
                true => Durability::Synced,
                false => Durability::Deferred,
            });
        }
    }

    /// Returns whether the interrupted commit succeeded, or `None` if the database has neither it
    /// nor exactly the commits before it.
    pub(crate) async fn probe(
        &mut self,
        connection: &mut Connection,
    ) -> Result<Option<bool>, Error> {
        let operation = "checking the outcome of an interrupted commit";
        // This update changes nothing, but it waits for the row lock until the interrupted
        // transaction has ended, and as a write it waits for the synchronous replica.
        let sql =
            "UPDATE lease_history SET last_batch = last_batch WHERE term = $1 RETURNING last_batch";
        let rows = connection.fetch(operation, sql, values![&self.fence.term]);
        let found = rows.await?.pop().map(|row| row.count(0)).transpose()?;
        if found == Some(self.committed) {
            self.attempted = self.committed;
            return Ok(Some(false));
        }
        Ok((found == Some(self.attempted)).then_some(true))
    }

    /// Records that the last attempted commit has succeeded. Its results may then be released.
    pub(crate) async fn finish_commit(&mut self) -> Result<(), Error> {
        self.committed = self.attempted;
        if self.is_recovery {
            return Ok(());
        }
        let position = self.fence.position(self.committed);
        if let Some(guard) = self.store.guard() {
            guard.cover_commit(&position).await?;
        }
        self.position.send_replace(Some(position));
        Ok(())
    }

    /// Returns the cause of a failed fence check. A rollback can look like a lost lease, so this
    /// checks for one, and quarantines the database if it finds one.
    pub(crate) async fn diagnose(&self, error: Error) -> Error {
        if self.is_recovery || !matches!(error, Error::Fenced { .. }) {
            return error;
        }
        let position = self.fence.position(self.committed);
        let source = "the instance that was writing to it";
        match self.store.verify_position(&position, source).await {
            Err(cause @ (Error::Quarantined { .. } | Error::OtherOwner { .. })) => cause,
            _ => error,
        }
    }
}
