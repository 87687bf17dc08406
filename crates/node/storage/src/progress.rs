//! The writer's view of its lease term: the fence, its last commit, its partitions, and the evidence
//! of each commit.
//!
//! The writer's commit log has the number of its last commit, and so does the writer. A difference
//! shows that the database has been rolled back, or settles a commit whose outcome is in doubt.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_flow::PartitionSet;
use tokio::sync::watch;

use crate::changes::Topics;
use crate::error::{Error, ErrorContext};
use crate::lease::{self, Fence};
use crate::mark::Durability;
use crate::options::Engine;
use crate::position::{Frontier, Position};
use crate::prepare::{BufferedMessage, PreparedUnit};
use crate::rollback::Source;
use crate::sql::{Connection, Step, batch, int, values};
use crate::{Store, commit_log};

const FENCING: &str = "checking the fence";

/// Locks the log's row, which the end of the term has to wait for.
///
/// An update alone would share the row with another session's `FOR KEY SHARE`. Its `xmax` would then
/// not be a transaction id, and feeds would skip the commit.
const COUNT: &str = "UPDATE commit_logs SET commits = $3,
        inbox = CASE WHEN $4 = 1 THEN $3 ELSE inbox END,
        outbox = CASE WHEN $5 = 1 THEN $3 ELSE outbox END,
        vault = CASE WHEN $6 = 1 THEN $3 ELSE vault END,
        flow_changes = CASE WHEN $7 = 1 THEN $3 ELSE flow_changes END,
        requests = CASE WHEN $8 = 1 THEN $3 ELSE requests END,
        settings = CASE WHEN $9 = 1 THEN $3 ELSE settings END
    WHERE id = $1 AND term = $2 AND commits = $3 - 1
        {postgres AND EXISTS (SELECT FROM commit_logs WHERE id = $1 FOR UPDATE)}";

/// Expands to the statement that draws the commit's block, given the SQL for the next block. It
/// also checks the rows that [`COUNT`] would have read before its wait, and any further `$clause`.
macro_rules! draw {
    ($next:literal $(, $clause:literal)?) => {
        concat!(
            "UPDATE commit_logs SET block = ",
            $next,
            " FROM database_state s
             WHERE id = $4 AND s.singleton = 1 AND (s.quarantine IS NULL OR $5 = 1) AND EXISTS (
                 SELECT 1 FROM leases l
                 WHERE l.resource = $1 AND l.generation = $2 AND l.term = $3 AND l.released = 0)"
            $(, $clause)?
        )
    };
}

// The same rule as in `Logs::loss`, which then explains the failure.
batch!(FIND_LOSSES, 0, [origin: Bytes, log: Bytes, started: Int, number: Int],
    "SELECT s.valid_from FROM {rows} CROSS JOIN database_state s
     WHERE s.singleton = 1 AND d.started >= s.valid_from AND (d.origin <> s.database_id
         OR COALESCE((SELECT l.commits FROM commit_logs l WHERE l.id = d.log), -1) < d.number)");

/// The commits of one writer.
pub(crate) struct Progress {
    store: Store,
    fence: Fence,
    /// The writer's index among those of the term.
    writer: usize,
    /// Whether the writer belongs to a recovery command. It then ignores the quarantine flag and
    /// produces no evidence.
    is_recovery: bool,
    /// The last commit that is known to have succeeded.
    committed: Commit,
    /// The commit after `committed`, from when it is sent until its outcome is known.
    in_doubt: Option<SentCommit>,
    /// The high-water mark that the last attempted commit was checked against.
    checked: Frontier,
    position: watch::Sender<Option<Position>>,
    partitions: watch::Sender<PartitionSet>,
}

/// A commit of the writer, with the partitions that the writer owns after it.
struct Commit {
    position: Position,
    partitions: PartitionSet,
}

/// A commit whose outcome is not known yet, with the buffered messages that it carries.
struct SentCommit {
    commit: Commit,
    buffered: Vec<Arc<BufferedMessage>>,
}

/// Provides the positions that an instance sends to other nodes, so that they can later show that
/// its database has lost commits. It is cheap to clone, and does not keep the writer running.
#[derive(Debug, Clone)]
pub struct Evidence {
    store: Store,
    /// The last covered commit of each writer.
    own: Vec<watch::Receiver<Option<Position>>>,
}

impl Evidence {
    pub(crate) fn new(store: &Store, writers: &[Progress]) -> Self {
        let own = writers.iter().map(|progress| progress.position.subscribe()).collect();
        Self { store: store.clone(), own }
    }

    /// Returns a frontier that covers every result of the writer so far. On a
    /// [protected](Store::protect) store, it is the high-water mark, so it also covers
    /// [`Store::verify`] and [covered reads](Store::covered). It is empty for a
    /// [recovery writer](Store::recovery_writer).
    pub fn frontier(&self) -> Frontier {
        let own = Frontier::from_iter(self.own.iter().filter_map(|last| last.borrow().clone()));
        match own.is_empty() || self.store.guard().is_none() {
            true => own,
            false => self.store.mark_frontier(),
        }
    }

    /// Returns the database that the evidence is about.
    pub fn store(&self) -> &Store {
        &self.store
    }
}

impl Progress {
    pub(crate) fn new(store: &Store, fence: &Fence, writer: usize, is_recovery: bool) -> Self {
        if let Some(guard) = store.guard().filter(|_| !is_recovery) {
            guard.begin_serving();
        }
        let partitions = match fence.is_shared() {
            true => PartitionSet::EMPTY,
            false => fence.share(writer, PartitionSet::ALL),
        };
        let first = &fence.logs[writer];
        Self {
            store: store.clone(),
            fence: fence.clone(),
            writer,
            is_recovery,
            committed: Commit { position: first.clone(), partitions },
            in_doubt: None,
            checked: Frontier::default(),
            position: watch::Sender::new((!is_recovery).then(|| first.clone())),
            partitions: watch::Sender::new(partitions),
        }
    }

    pub(crate) fn writer(&self) -> usize {
        self.writer
    }

    pub(crate) fn partitions(&self) -> watch::Receiver<PartitionSet> {
        self.partitions.subscribe()
    }

    /// Returns whether [`settle`](Self::settle) must succeed before the next commit.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.in_doubt.is_some()
    }

    /// Returns the position that the next commit will have, and the partitions that it may change.
    pub(crate) fn next_commit(&self) -> (Position, PartitionSet) {
        let Commit { position, partitions } = &self.committed;
        (Position { commit: position.commit.saturating_add(1), ..position.clone() }, *partitions)
    }

    /// Checks a new session, which may lead to another server, before it writes.
    pub(crate) async fn check_session(&self, connection: &mut Connection) -> Result<(), Error> {
        let database = &self.committed.position.database;
        match self.store.check_timeline(connection, database).await {
            // The fence finds the flag.
            Err(Error::Quarantined { .. }) => Ok(()),
            checked => checked,
        }
    }

    /// Returns the first steps of the next commit. Their conditions are that the term has not ended,
    /// that the database has exactly the writer's commits and those in the mark, and that it is not
    /// quarantined.
    pub(crate) fn fence_steps(&mut self, topics: Topics) -> Result<Vec<Step>, Error> {
        let (next, _) = self.next_commit();
        // The instance must not continue on a database that has lost another instance's commit.
        if !self.is_recovery {
            self.checked = self.store.mark_frontier();
        }
        let mut evidence = Vec::new();
        for position in self.checked.positions() {
            if position.log != next.log || position.commit >= next.commit {
                let Position { database, log, started, commit, .. } = position;
                evidence.extend(values![database, log, started.as_micros(), int(*commit)?]);
            }
        }
        let mut count = values![&next.log, &self.fence.term, int(next.commit)?];
        count.extend(topics.parameters());
        let draw = match self.store.engine() {
            // The later statements can deadlock with another writer's. PostgreSQL finds that only
            // after a second, and only a superuser may shorten that. So they give up sooner.
            Engine::Postgres => draw!(
                "nextval('quorate_blocks') + s.block_offset",
                " AND set_config('lock_timeout', '150ms', true) IS NOT NULL"
            ),
            // The transaction has the write lock.
            Engine::Sqlite => draw!("(SELECT MAX(block) + 1 FROM commit_logs WHERE is_latest = 1)"),
        };
        let lease = [self.fence.key()?, values![&next.log, self.is_recovery]].concat();
        // The mark comes first, because counting this commit could hide the loss of another.
        let mut steps = vec![
            Step::batch(FENCING, &FIND_LOSSES, Vec::new(), evidence).requiring(0),
            Step::new(FENCING, COUNT, count).requiring(1),
            Step::new(FENCING, draw, lease).requiring(1),
        ];
        steps.retain(|step| !step.is_empty());
        Ok(steps)
    }

    /// Notes that the commit of `units` is about to be sent, after which the writer owns `partitions`.
    /// If it has notary decisions, its results are not released until the high-water mark is on disk.
    pub(crate) fn begin_commit(&mut self, units: &[Arc<PreparedUnit>], partitions: PartitionSet) {
        self.in_doubt = Some(SentCommit {
            commit: Commit { position: self.next_commit().0, partitions },
            buffered: units.iter().flat_map(|unit| &unit.buffered).cloned().collect(),
        });
        if let Some(guard) = self.store.guard().filter(|_| !self.is_recovery) {
            let durability = match units.iter().any(|unit| unit.notary.is_some()) {
                true => Durability::Synced,
                false => Durability::Deferred,
            };
            guard.begin_commit(self.writer, durability);
        }
    }

    /// Notes that the commit that was sent has certainly failed.
    pub(crate) fn abort_commit(&mut self) {
        self.in_doubt = None;
    }

    /// Returns whether the commit in doubt has succeeded. If not, it never will. Returns `None` if
    /// the database has neither it nor exactly the commits before it.
    ///
    /// After an error or a cancellation, close the connection and call this again.
    pub(crate) async fn settle(
        &mut self,
        connection: &mut Connection,
    ) -> Result<Option<bool>, Error> {
        let operation = "checking the outcome of an interrupted commit";
        let begun = self.store.database().queued(connection.begin()).await;
        begun.context(operation)?;
        let last = &self.committed.position;
        let settled = commit_log::settle(connection, &self.fence.term, last).await?;
        connection.commit().await.context(operation)?;
        Ok(settled.map(|outcome| match outcome {
            commit_log::Outcome::Committed => {
                self.confirm_commit();
                true
            }
            commit_log::Outcome::Absent { continues_at } => {
                self.in_doubt = None;
                self.committed.position = continues_at;
                false
            }
        }))
    }

    /// Notes that the commit that was sent has succeeded.
    pub(crate) fn confirm_commit(&mut self) {
        if let Some(SentCommit { commit, buffered }) = self.in_doubt.take() {
            self.committed = commit;
            for message in buffered {
                message.is_written.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Raises the high-water mark to the last commit. Its results may then be released.
    pub(crate) async fn finish_commit(&mut self) -> Result<(), Error> {
        self.partitions.send_replace(self.committed.partitions);
        if self.is_recovery {
            return Ok(());
        }
        let position = self.committed.position.clone();
        self.store.cover_commit(self.writer, &self.checked, &position).await?;
        self.position.send_replace(Some(position));
        Ok(())
    }

    /// Returns the error for a fence that has failed on `connection`.
    pub(crate) async fn fence_error(&self, connection: &mut Connection) -> Error {
        let sql = "SELECT quarantine FROM database_state WHERE singleton = 1";
        if !self.is_recovery
            && let Ok(Some(row)) = connection.fetch_one(FENCING, sql, values![]).await
            && let Ok(Some(reason)) = row.opt_text(0)
        {
            return Error::Quarantined { reason };
        }
        lease::fenced_error(connection, &self.fence).await
    }

    /// Returns the cause of a failed fence. A rollback can look like a lost lease, so this checks
    /// for one, and quarantines the database if it finds one.
    pub(crate) async fn diagnose(&self, error: Error) -> Error {
        if self.is_recovery || !matches!(error, Error::Fenced { .. }) {
            return error;
        }
        let own = Frontier::from(self.committed.position.clone());
        for (evidence, source) in
            [(own, Source::Writer), (self.store.mark_frontier(), Source::Mark)]
        {
            let verified = self.store.verify_evidence(&evidence, source).await;
            if let Err(cause @ (Error::Quarantined { .. } | Error::OtherOwner { .. })) = verified {
                return cause;
            }
        }
        error
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&FIND_LOSSES]
}
