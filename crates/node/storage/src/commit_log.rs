//! Commit logs: the rows in which writers count their commits (decision 0064).
//!
//! Each writer has a log of its own, so no commit needs a number from a shared counter to be named.
//! A log occupies one of 64 slots. That keeps a [`Frontier`] small, however many logs there have
//! been.
//!
//! This module opens and closes logs, and compares evidence with them. The fence counts the commits, and
//! `rollback` decides what follows from a loss.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::Timestamp;

use crate::error::{DriverError, Error, ErrorContext};
use crate::position::{Frontier, Position, SLOTS};
use crate::sql::{Connection, Row, Value, int, values};

const OPENING: &str = "opening a commit log";

/// Expands to the columns that [`Logs::decode`] reads. `l` must be each slot's latest log, and the
/// parameter `$evidence` must be the result of [`log_ids`].
macro_rules! log_columns {
    ($evidence:literal) => {
        concat!(
            "l.slot, l.id, l.generation, l.started_at, l.commits,
             (SELECT e.commits FROM commit_logs e WHERE e.id = substr(",
            $evidence,
            ", CAST(l.slot * 16 + 1 AS INTEGER), 16))"
        )
    };
}
pub(crate) use log_columns;

/// Returns the ids of the logs in `evidence` as one value, each at the offset of its slot. Unlike
/// an array, both engines can read that in a single statement.
pub(crate) fn log_ids(evidence: &Frontier) -> Value {
    let mut ids = Vec::new();
    for position in evidence.positions() {
        ids.resize(usize::from(position.slot) * position.log.len(), 0);
        ids.extend(position.log);
    }
    ids.into()
}

/// What one snapshot shows of a database's logs, and of those that some evidence names.
pub(crate) struct Logs {
    database: [u8; 16],
    /// Positions of terms that started before this time are void.
    valid_from: Timestamp,
    /// The last commit in each slot.
    pub(crate) latest: Frontier,
    /// For each slot, the last commit of the evidence's log, unless the database lacks that log.
    found: BTreeMap<u8, u64>,
}

/// A commit that a database lacks.
pub(crate) struct Loss {
    pub(crate) rollback: Rollback,
    /// The start of the commit's lease term.
    pub(crate) started: Timestamp,
    /// The database that made the commit.
    pub(crate) database: [u8; 16],
}

/// The way in which a database lacks the commit that a [`Position`] names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rollback {
    /// The database is not the one that made the commit.
    #[error("the database was emptied or replaced by another")]
    Replaced,
    /// The database has no record of the commit's log.
    #[error("the database has lost all commits of lease generation {generation}")]
    LogLost {
        /// The generation of the missing log's lease.
        generation: u64,
    },
    /// The database has only the beginning of the commit's log.
    #[error(
        "the database has lost commits: lease generation {generation} ends at commit {found} \
         but had reached commit {expected}"
    )]
    CommitsLost {
        /// The generation of the incomplete log's lease.
        generation: u64,
        /// The number of the log's last commit in the database.
        found: u64,
        /// The number of the commit that the position names.
        expected: u64,
    },
}

impl Logs {
    /// Decodes the [`log_columns`], which start at `first` in each of `rows`. They are null if an
    /// outer join has found no log.
    pub(crate) fn decode(
        rows: &[Row],
        first: usize,
        database: [u8; 16],
        valid_from: Timestamp,
    ) -> Result<Self, Error> {
        let mut latest = Frontier::default();
        let mut found = BTreeMap::new();
        for row in rows {
            if row.opt_int(first)?.is_none() {
                continue;
            }
            let slot = read_slot(row, first)?;
            latest.insert(Position {
                database,
                slot,
                log: row.array(first + 1, "commit log id")?,
                generation: row.count(first + 2)?,
                started: row.timestamp(first + 3)?,
                commit: row.count(first + 4)?,
            });
            if row.opt_int(first + 5)?.is_some() {
                found.insert(slot, row.count(first + 5)?);
            }
        }
        Ok(Self { database, valid_from, latest, found })
    }

    /// Returns a loss that `evidence` proves, if any. It must be the evidence that the statement
    /// was given. Of several losses, the result is the newest, because a recovery voids the
    /// evidence only up to that one.
    pub(crate) fn loss(&self, evidence: &Frontier) -> Option<Loss> {
        let losses = evidence.positions().filter_map(|position| {
            let Position { started, database, .. } = *position;
            Some(Loss { rollback: self.compare(position)?, started, database })
        });
        losses.max_by_key(|loss| loss.started)
    }

    fn compare(&self, evidence: &Position) -> Option<Rollback> {
        if evidence.started < self.valid_from {
            return None;
        }
        if evidence.database != self.database {
            return Some(Rollback::Replaced);
        }
        let generation = evidence.generation;
        let expected = evidence.commit;
        let Some(&found) = self.found.get(&evidence.slot) else {
            return Some(Rollback::LogLost { generation });
        };
        (found < expected).then_some(Rollback::CommitsLost { generation, found, expected })
    }
}

fn read_slot(row: &Row, column: usize) -> Result<u8, Error> {
    let slot = u8::try_from(row.int(column)?).ok().filter(|slot| *slot < SLOTS);
    slot.ok_or_else(|| Error::corrupt("commit log", "its slot is invalid"))
}

/// Returns the slots that have no open log, in ascending order.
pub(crate) async fn free_slots(connection: &mut Connection) -> Result<Vec<u8>, Error> {
    let sql = "SELECT c.slot FROM commit_logs c JOIN leases l ON l.term = c.term
               WHERE c.is_latest = 1 AND l.released = 0";
    let rows = connection.fetch(OPENING, sql, values![]).await?;
    let used: BTreeSet<u8> = rows.iter().map(|row| read_slot(row, 0)).collect::<Result<_, _>>()?;
    Ok((0..SLOTS).filter(|slot| !used.contains(slot)).collect())
}

/// Opens the logs of a new lease term in [free slots](free_slots), and returns the open
/// transaction's position in each. That transaction must hold the control row.
pub(crate) async fn open(
    connection: &mut Connection,
    slots: &[u8],
    term: &[u8; 16],
    generation: i64,
) -> Result<Vec<Position>, Error> {
    // The term starts after all others and after the last recorded restore, even if this server's
    // clock is behind that of an earlier primary.
    let sql = "SELECT MAX(earliest) FROM (
                   SELECT {now} AS earliest
                   UNION ALL SELECT valid_from FROM database_state
                   UNION ALL SELECT started_at + 1 FROM commit_logs WHERE is_latest = 1
               ) AS bounds";
    let row = connection.fetch_one(OPENING, sql, values![]).await?;
    let started = row.ok_or_else(DriverError::no_row).context(OPENING)?.timestamp(0)?;

    // The logs share the start time, so that a recovery voids the term as a whole.
    let mut positions = Vec::with_capacity(slots.len());
    for &slot in slots {
        positions.push(append(connection, slot, term, generation, started).await?);
    }
    Ok(positions)
}

/// Closes the logs whose lease terms have ended. That waits for their commits in progress, and makes
/// all later ones fail. Call it after a change of the leases, in the same transaction.
pub(crate) async fn close_ended(connection: &mut Connection) -> Result<(), Error> {
    let sql = "UPDATE commit_logs SET term = NULL WHERE is_latest = 1 AND term IS NOT NULL AND
                   NOT EXISTS (SELECT 1 FROM leases l WHERE l.term = commit_logs.term AND l.released = 0)";
    connection.execute("closing commit logs", sql, values![]).await.map(drop)
}

/// The outcome of a commit that was in doubt.
pub(crate) enum Outcome {
    Committed,
    /// The commit is absent, and can no longer take effect.
    Absent {
        /// The writer's last position. Its log is closed if the term has ended.
        continues_at: Position,
    },
}

/// Determines the outcome of the commit after `last`, in a transaction that the caller commits.
/// Returns `None` if the database has neither that commit nor exactly those before it.
///
/// If the commit is absent, its log is replaced. The commit may still be on its way, or a reader may
/// have seen it before a failover lost it. The old log never reaches its number, so it fails its
/// fence, and the reader's evidence still shows the loss.
pub(crate) async fn settle(
    connection: &mut Connection,
    term: &[u8; 16],
    last: &Position,
) -> Result<Option<Outcome>, Error> {
    let operation = "checking the outcome of an interrupted commit";
    // These updates change nothing. They wait for the interrupted transaction, and as writes they
    // make the caller's commit wait for the synchronous standby.
    let sql =
        "UPDATE commit_logs SET commits = commits WHERE slot = $1 AND is_latest = 1 AND term = $2
               RETURNING id, commits";
    let open = connection.fetch_one(operation, sql, values![i64::from(last.slot), term]).await?;
    let sql = "UPDATE commit_logs SET commits = commits WHERE id = $1 RETURNING commits";
    let mut found = connection.fetch_one(operation, sql, values![&last.log]).await?;
    if found.is_none() {
        // Another term may have taken the slot during the wait. Only a new snapshot shows the copy.
        found = connection.fetch_one(operation, sql, values![&last.log]).await?;
    }
    let next = last.commit.saturating_add(1);
    match found.map(|row| row.count(0)).transpose()? {
        Some(count) if count == next => return Ok(Some(Outcome::Committed)),
        Some(count) if count == last.commit => {}
        _ => return Ok(None),
    }
    let continues_at = match open {
        None => last.clone(),
        Some(row) if row.bytes(0)? == last.log => {
            append(connection, last.slot, term, int(last.generation)?, last.started).await?
        }
        // An earlier call has replaced the log, and its own commit was in doubt.
        Some(row) => Position { log: row.array(0, "commit log id")?, commit: next, ..last.clone() },
    };
    Ok(Some(Outcome::Absent { continues_at }))
}

/// Closes the latest log of `slot`, if there is one, and adds a log that continues its count.
///
/// The new log takes over the slot's row. A statement that is waiting for that row, to end the term
/// or to exclude all writers, would not find a new row.
async fn append(
    connection: &mut Connection,
    slot: u8,
    term: &[u8; 16],
    generation: i64,
    started: Timestamp,
) -> Result<Position, Error> {
    let sql = "UPDATE commit_logs SET commits = commits WHERE slot = $1 AND is_latest = 1
               RETURNING id, generation, started_at, commits";
    let previous = connection.fetch_one(OPENING, sql, values![i64::from(slot)]).await?;
    let sql = match previous {
        Some(_) => {
            "UPDATE commit_logs
             SET id = {random16}, term = $2, generation = $3, started_at = $4, commits = commits + 1
             WHERE slot = $1 AND is_latest = 1
             RETURNING (SELECT database_id FROM database_state), id, generation, commits"
        }
        None => {
            "INSERT INTO commit_logs (id, slot, is_latest, term, generation, started_at, commits)
             VALUES ({random16}, $1, 1, $2, $3, $4, 1)
             RETURNING (SELECT database_id FROM database_state), id, generation, commits"
        }
    };
    let parameters = values![i64::from(slot), term, generation, started.as_micros()];
    let row = connection.fetch_one(OPENING, sql, parameters).await?;
    let row = row.ok_or_else(DriverError::no_row).context(OPENING)?;
    if let Some(old) = previous {
        let sql = "INSERT INTO commit_logs (slot, is_latest, id, generation, started_at, commits)
                   VALUES ($1, 0, $2, $3, $4, $5)";
        let copy = values![i64::from(slot), old.bytes(0)?, old.int(1)?, old.int(2)?, old.int(3)?];
        connection.execute(OPENING, sql, copy).await?;
    }
    Ok(Position {
        database: row.array(0, "database id")?,
        slot,
        log: row.array(1, "commit log id")?,
        generation: row.count(2)?,
        started,
        commit: row.count(3)?,
    })
}
