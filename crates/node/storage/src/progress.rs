//! The writer's view of its lease term: the fence check, its last commit, its partitions, and the
//! evidence of each commit.
//!
//! The database records the turn of the term's last commit, and so does the writer. A difference
//! shows that the database has been rolled back, or settles a commit whose outcome is in doubt.

use quorate_flow::PartitionSet;
use quorate_ledger::Timestamp;
use tokio::sync::watch;

use crate::Store;
use crate::error::Error;
use crate::lease::{self, Fence};
use crate::mark::Durability;
use crate::position::Position;
use crate::rollback::{self, MARK};
use crate::sql::{Connection, values};
use crate::turn::{self, Turn};

/// The commits of one writer.
pub(crate) struct Progress {
    store: Store,
    fence: Fence,
    /// Whether the writer belongs to a recovery command. It then ignores the quarantine flag and
    /// produces no evidence.
    is_recovery: bool,
    /// The last commit that is known to have succeeded.
    committed: Commit,
    /// The last commit that may have succeeded. It differs from `committed` while it is in doubt.
    attempted: Commit,
    /// The [`Turn::valid_from`] of the last attempted commit.
    valid_from: Timestamp,
    position: watch::Sender<Option<Position>>,
    partitions: watch::Sender<PartitionSet>,
}

/// A commit of the writer, with the partitions that the writer owns after it.
#[derive(Clone, Copy)]
struct Commit {
    turn: u64,
    partitions: PartitionSet,
}

/// The result of the check with which every write transaction starts.
pub(crate) enum FenceCheck {
    /// The transaction holds the turn, and may write to these partitions.
    Passed(Turn, PartitionSet),
    /// The writer must stop.
    Failed(Error),
}

impl Progress {
    pub(crate) fn new(store: &Store, fence: &Fence, is_recovery: bool) -> Self {
        if let Some(guard) = store.guard().filter(|_| !is_recovery) {
            guard.begin_serving();
        }
        let acquisition = Commit {
            turn: fence.turn,
            partitions: match fence.is_shared() {
                true => PartitionSet::EMPTY,
                false => PartitionSet::ALL,
            },
        };
        Self {
            store: store.clone(),
            fence: fence.clone(),
            is_recovery,
            committed: acquisition,
            attempted: acquisition,
            valid_from: Timestamp::from_micros(0),
            position: watch::Sender::new((!is_recovery).then(|| fence.position(fence.turn))),
            partitions: watch::Sender::new(acquisition.partitions),
        }
    }

    /// Returns a channel with a position that covers everything that the instance sends. Under a
    /// shared lease, that includes what other instances have committed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Position>> {
        match self.store.guard() {
            Some(guard) if self.fence.is_shared() && !self.is_recovery => guard.subscribe(),
            _ => self.position.subscribe(),
        }
    }

    pub(crate) fn partitions(&self) -> watch::Receiver<PartitionSet> {
        self.partitions.subscribe()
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

    /// Takes the turn. Checks that the fence is still the lease's current token, that the database
    /// has exactly the writer's commits and the commit in the mark, and that it is not quarantined.
    pub(crate) async fn check_fence(
        &self,
        connection: &mut Connection,
        in_transaction: bool,
    ) -> Result<FenceCheck, Error> {
        let store = &self.store;
        let fence = &self.fence;
        // This commit will replace the mark, which may be the only evidence of another instance's
        // lost commit.
        let mark = store.mark_position().filter(|_| !self.is_recovery);
        let mark = mark.as_ref();
        let taken = turn::take(store, connection, in_transaction, fence, mark).await?;
        if let Some(turn) = taken {
            if let Some(reason) = turn.quarantine.clone().filter(|_| !self.is_recovery) {
                return Ok(FenceCheck::Failed(Error::Quarantined { reason }));
            }
            let lost = mark.and_then(|mark| {
                rollback::compare(mark, &fence.database, turn.valid_from, turn.evidence_batch)
            });
            // Another instance may have acted on a commit that a failover then lost. A later turn
            // in this term would hide that from its evidence, so the instance must take a new term.
            let ends_term = fence.is_shared() && turn.previous != self.attempted.turn;
            let previous = self.known_commit(turn.previous).filter(|_| !ends_term);
            if let (Some(previous), None) = (previous, lost) {
                return Ok(FenceCheck::Passed(turn, previous.partitions));
            }
        }
        let error = lease::fenced_error(connection, fence).await;
        Ok(FenceCheck::Failed(error))
    }

    fn known_commit(&self, turn: u64) -> Option<Commit> {
        let mut known = [self.committed, self.attempted].into_iter();
        known.find(|commit| commit.turn == turn)
    }

    /// Notes that the commit of `turn` is about to be sent, after which the writer owns
    /// `partitions`. If it `has_notary_decisions`, its results are not released until the
    /// high-water mark is on disk.
    pub(crate) fn begin_commit(
        &mut self,
        turn: &Turn,
        partitions: PartitionSet,
        has_notary_decisions: bool,
    ) {
        // The fence check has settled any earlier doubt.
        self.committed = self.known_commit(turn.previous).unwrap_or(self.committed);
        self.attempted = Commit { turn: turn.number, partitions };
        self.valid_from = turn.valid_from;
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
        if found == Some(self.committed.turn) {
            // Under a shared lease, the difference ends the term at the next fence check.
            if !self.fence.is_shared() {
                self.attempted = self.committed;
            }
            return Ok(Some(false));
        }
        Ok((found == Some(self.attempted.turn)).then_some(true))
    }

    /// Records that the last attempted commit has succeeded. Its results may then be released.
    pub(crate) async fn finish_commit(&mut self) -> Result<(), Error> {
        self.committed = self.attempted;
        self.partitions.send_replace(self.committed.partitions);
        if self.is_recovery {
            return Ok(());
        }
        let position = self.fence.position(self.committed.turn);
        if let Some(guard) = self.store.guard() {
            guard.cover_commit(&position, self.valid_from).await?;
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
        let own = self.fence.position(self.committed.turn);
        let own = (own, "the instance that was writing to it");
        let mark = self.store.mark_position().map(|mark| (mark, MARK));
        for (position, source) in [Some(own), mark].into_iter().flatten() {
            let verified = self.store.verify_position(&position, source).await;
            if let Err(cause @ (Error::Quarantined { .. } | Error::OtherOwner { .. })) = verified {
                return cause;
            }
        }
        error
    }
}
