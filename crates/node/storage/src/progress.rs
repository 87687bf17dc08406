//! The writer's view of its lease term: the fence check, its last commit, its partitions, and the
//! evidence of each commit.
//!
//! The writer's commit log has the number of its last commit, and so does the writer. A difference
//! shows that the database has been rolled back, or settles a commit whose outcome is in doubt.

use quorate_flow::PartitionSet;
use tokio::sync::watch;

use crate::error::{Error, ErrorContext};
use crate::lease::{self, Fence};
use crate::mark::Durability;
use crate::position::{Frontier, Position};
use crate::rollback::{MARK, WRITER};
use crate::sql::{Connection, values};
use crate::turn::{self, Turn};
use crate::{Store, commit_log};

/// The commits of one writer.
pub(crate) struct Progress {
    store: Store,
    fence: Fence,
    /// Whether the writer belongs to a recovery command. It then ignores the quarantine flag and
    /// produces no evidence.
    is_recovery: bool,
    /// The last commit that is known to have succeeded.
    committed: Commit,
    /// The last commit that may have succeeded. It differs from `committed` while it is in doubt,
    /// and after it has failed.
    attempted: Commit,
    /// Whether `attempted` was found to be absent. Its callers then repeat their work, so a server
    /// that has it must not be written to.
    is_refuted: bool,
    /// The high-water mark that the last attempted commit was checked against.
    checked: Frontier,
    position: watch::Sender<Option<Position>>,
    partitions: watch::Sender<PartitionSet>,
}

/// A commit of the writer, with the partitions that the writer owns after it.
#[derive(Clone)]
struct Commit {
    position: Position,
    partitions: PartitionSet,
}

/// The result of the check with which every write transaction starts.
pub(crate) enum FenceCheck {
    Passed(Box<Admission>),
    /// The writer must stop.
    Failed(Error),
}

/// What a transaction that has passed the fence check may rely on.
pub(crate) struct Admission {
    pub(crate) turn: Turn,
    /// The writer's last commit, which the database has confirmed.
    previous: Commit,
    /// The position that the transaction will have.
    position: Position,
    /// The high-water mark, whose commits the database has.
    checked: Frontier,
}

impl Admission {
    /// Returns the partitions that the transaction may write to.
    pub(crate) fn partitions(&self) -> PartitionSet {
        self.previous.partitions
    }
}

/// Provides the positions that an instance sends to other nodes, so that they can later show that
/// its database has lost commits. It is cheap to clone, and does not keep the writer running.
#[derive(Debug, Clone)]
pub struct Evidence {
    store: Store,
    own: watch::Receiver<Option<Position>>,
}

impl Evidence {
    /// Returns a frontier that covers every result of the writer so far. On a
    /// [protected](Store::protect) store, it is the high-water mark, so it also covers
    /// [`Store::verify`] and [covered reads](Store::covered). It is empty for a
    /// [recovery writer](Store::recovery_writer).
    pub fn frontier(&self) -> Frontier {
        match self.own.borrow().clone() {
            None => Frontier::default(),
            Some(_) if self.store.guard().is_some() => self.store.mark_frontier(),
            Some(own) => own.into(),
        }
    }

    /// Returns the database that the evidence is about.
    pub fn store(&self) -> &Store {
        &self.store
    }
}

impl Progress {
    pub(crate) fn new(store: &Store, fence: &Fence, is_recovery: bool) -> Self {
        if let Some(guard) = store.guard().filter(|_| !is_recovery) {
            guard.begin_serving();
        }
        let acquisition = Commit {
            position: fence.acquisition.clone(),
            partitions: match fence.is_shared() {
                true => PartitionSet::EMPTY,
                false => PartitionSet::ALL,
            },
        };
        Self {
            store: store.clone(),
            fence: fence.clone(),
            is_recovery,
            committed: acquisition.clone(),
            attempted: acquisition.clone(),
            is_refuted: false,
            checked: Frontier::default(),
            position: watch::Sender::new((!is_recovery).then(|| fence.acquisition.clone())),
            partitions: watch::Sender::new(acquisition.partitions),
        }
    }

    pub(crate) fn evidence(&self) -> Evidence {
        Evidence { store: self.store.clone(), own: self.position.subscribe() }
    }

    pub(crate) fn partitions(&self) -> watch::Receiver<PartitionSet> {
        self.partitions.subscribe()
    }

    /// Checks a new session, which may lead to another server, before it writes.
    pub(crate) async fn check_session(&self, connection: &mut Connection) -> Result<(), Error> {
        let database = &self.fence.acquisition.database;
        match self.store.check_timeline(connection, database).await {
            // The fence check finds the flag.
            Err(Error::Quarantined { .. }) => Ok(()),
            checked => checked,
        }
    }

    /// Takes the turn. Checks that the fence is still the lease's current token, that the database
    /// has exactly the writer's commits and those in the mark, and that it is not quarantined.
    pub(crate) async fn check_fence(
        &self,
        connection: &mut Connection,
        in_transaction: bool,
    ) -> Result<FenceCheck, Error> {
        let store = &self.store;
        let fence = &self.fence;
        // The instance must not continue on a database that has lost another instance's commit.
        let checked = if self.is_recovery { Frontier::default() } else { store.mark_frontier() };
        let mut taken = turn::take(store, connection, in_transaction, fence, &checked).await?;
        if taken.is_none() && self.attempted.position.log != self.committed.position.log {
            // The interrupted commit may have ended during the wait. The statement's snapshot did
            // not show the log that it has opened.
            connection.rollback().await.context("repeating the fence check")?;
            taken = Box::pin(turn::take(store, connection, false, fence, &checked)).await?;
        }
        if let Some(turn) = taken {
            if let Some(reason) = turn.quarantine.clone().filter(|_| !self.is_recovery) {
                return Ok(FenceCheck::Failed(Error::Quarantined { reason }));
            }
            let in_doubt = Some(&self.attempted).filter(|_| !self.is_refuted);
            let mut known = [&self.committed].into_iter().chain(in_doubt);
            let previous = known.find(|commit| commit.position == turn.previous);
            if let Some(previous) = previous.filter(|_| !turn.has_lost_commits).cloned() {
                let commit = previous.position.commit.saturating_add(1);
                let mut position = Position { commit, ..previous.position.clone() };
                if previous.position != self.attempted.position {
                    let reopened = commit_log::reopen(connection, &fence.term, &position);
                    position = Box::pin(reopened).await?;
                }
                let admission = Admission { turn, previous, position, checked };
                return Ok(FenceCheck::Passed(Box::new(admission)));
            }
        }
        let error = lease::fenced_error(connection, fence).await;
        Ok(FenceCheck::Failed(error))
    }

    /// Notes that an admitted commit is about to be sent, after which the writer owns
    /// `partitions`. If it `has_notary_decisions`, its results are not released until the
    /// high-water mark is on disk.
    pub(crate) fn begin_commit(
        &mut self,
        admission: Admission,
        partitions: PartitionSet,
        has_notary_decisions: bool,
    ) {
        // The fence check has settled any earlier doubt.
        self.committed = admission.previous;
        self.attempted = Commit { position: admission.position, partitions };
        self.is_refuted = false;
        self.checked = admission.checked;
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
        let sql = "UPDATE commit_logs SET commits = commits WHERE id = $1 RETURNING commits";
        let mut last_commit = async |log: &[u8; 16]| {
            let row = connection.fetch_one(operation, sql, values![log]).await?;
            row.map(|row| row.count(0)).transpose()
        };
        let committed = &self.committed.position;
        let attempted = &self.attempted.position;
        // The transaction has locked this log even if it has opened another.
        let found = last_commit(&committed.log).await?;
        let found_attempt = match attempted.log == committed.log {
            true => found,
            false => last_commit(&attempted.log).await?,
        };
        if found_attempt == Some(attempted.commit) {
            return Ok(Some(true));
        }
        self.is_refuted = found == Some(committed.commit);
        Ok(self.is_refuted.then_some(false))
    }

    /// Records that the last attempted commit has succeeded. Its results may then be released.
    pub(crate) async fn finish_commit(&mut self) -> Result<(), Error> {
        self.committed = self.attempted.clone();
        self.partitions.send_replace(self.committed.partitions);
        if self.is_recovery {
            return Ok(());
        }
        let position = self.committed.position.clone();
        self.store.cover_commit(&self.checked, &position).await?;
        self.position.send_replace(Some(position));
        Ok(())
    }

    /// Returns the cause of a failed fence check. A rollback can look like a lost lease, so this
    /// checks for one, and quarantines the database if it finds one.
    pub(crate) async fn diagnose(&self, error: Error) -> Error {
        if self.is_recovery || !matches!(error, Error::Fenced { .. }) {
            return error;
        }
        let own = Frontier::from(self.committed.position.clone());
        for (evidence, source) in [(own, WRITER), (self.store.mark_frontier(), MARK)] {
            let verified = self.store.verify_frontier(&evidence, source).await;
            if let Err(cause @ (Error::Quarantined { .. } | Error::OtherOwner { .. })) = verified {
                return cause;
            }
        }
        error
    }
}
