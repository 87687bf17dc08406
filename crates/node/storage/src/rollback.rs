//! Detects that a database has lost commits, and quarantines it.
//!
//! All evidence of a commit is a [`Position`] that was kept outside the database: in the writer's
//! memory, in the high-water mark file, or by a peer. If the database lacks that commit, a flag in
//! the database stops every instance until a recovery command lifts it. Recording a restore voids
//! the evidence of all earlier lease terms.
//!
//! Evidence is checked for each commit log, so that later commits of other writers cannot hide a
//! lost one. The mark has a position for each slot. A position of another log replaces one only
//! after both were found in the same database.
//!
//! No result, message or acknowledgement may leave a node before an instance's mark covers its
//! commit. The writer ensures this for its results. A [`CoveredStore`] ensures it for reads, and the RPC methods
//! and the handlers of peer queries are built from one. The exceptions must work in a quarantine:
//! the status pages, the list of instances, and the witnesses that other nodes have signed. Only a
//! recovery commits to a quarantined database, but known logins and logouts are still recorded.
//!
//! The node decides when to check and what a quarantined instance does. Start reading at
//! [`Store::protect`] and [`Store::verify`].

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use quorate_runtime::tasks::lock;

use crate::Store;
use crate::commit_log::{Logs, Loss, Rollback, log_columns, log_ids};
use crate::error::{Error, ErrorContext};
use crate::mark::{Durability, Mark};
use crate::pool::ReadHook;
use crate::position::{Frontier, Position};
use crate::replication::read_replication;
use crate::spends::SEALED_SETTING;
use crate::sql::{Connection, values};

const CHECKING: &str = "checking for a rollback";

/// The origin of the evidence of a commit.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    Mark,
    /// A writer's memory.
    Writer,
    /// Another node, with a description for the operator.
    Witness(&'a str),
}

impl<'a> Source<'a> {
    fn description(self) -> &'a str {
        match self {
            Self::Mark => "the high-water mark",
            Self::Writer => "the instance that was writing to it",
            Self::Witness(description) => description,
        }
    }

    fn explain(self, rollback: &Rollback) -> String {
        format!("according to {}, {rollback}", self.description())
    }

    fn cause(self, rollback: &Rollback) -> QuarantineCause {
        match (self, rollback) {
            (Self::Witness(_), _) => QuarantineCause::Witness,
            (_, Rollback::Replaced) => QuarantineCause::Other,
            (_, Rollback::LogLost { .. } | Rollback::CommitsLost { .. }) => {
                QuarantineCause::LostCommits
            }
        }
    }
}

/// The kind of event that has quarantined a database. The discriminants are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuarantineCause {
    /// Any other cause, such as a command, a restore by `quorate`, or an empty or foreign database.
    Other = 0,
    /// An instance has itself seen commits that the database now lacks. A backup that another tool has
    /// restored can have this cause too.
    LostCommits = 1,
    /// The database lacks a commit according to evidence that another node holds. A thief of this
    /// node's key can forge such evidence.
    Witness = 2,
}

/// Describes the instance that [`Store::protect`] protects against a rollback.
#[derive(Debug, Clone)]
pub struct Protection {
    /// The high-water mark file, which must not be restored together with the database.
    pub mark: PathBuf,
    /// The name of the instance, as in [`Holder::instance`](crate::lease::Holder::instance).
    pub instance: String,
    /// The name of the setting that records who owns the database.
    pub owner_setting: &'static str,
    /// The value that this setting must have, if it is set.
    pub owner: String,
    /// Whether the database holds a notary's spent states. If another instance has used it, a
    /// failover without synchronous replication then counts as a rollback, because only that
    /// instance might know of the lost commits.
    pub holds_spent_states: bool,
    /// Whether the process is a command, which reads the instance's mark but never writes it.
    pub is_command: bool,
}

/// The state of a protected store, which all its clones share.
#[derive(Debug)]
pub(crate) struct Guard {
    protection: Protection,
    mark: Mark,
    /// Whether the file had a position when it was opened.
    had_mark: bool,
    /// The writers that have started a commit which the mark does not cover yet, each with the
    /// durability that its commit needs.
    uncovered: Mutex<BTreeMap<usize, Durability>>,
    /// Whether the instance has had a lease. Its reads can then see commits that it has not made:
    /// another instance shares the lease, or has taken it unnoticed. It stays set, because the reads
    /// of a term can outlast its writer.
    has_served: AtomicBool,
}

impl Guard {
    pub(crate) fn begin_serving(&self) {
        self.has_served.store(true, Ordering::SeqCst);
    }

    /// Returns the durability with which the mark must cover what readers can see, or `None` if it
    /// already does.
    fn needed_for_reads(&self) -> Option<Durability> {
        // Any commit of another instance may have notary decisions.
        let foreign = match self.protection.holds_spent_states {
            true => Durability::Synced,
            false => Durability::Deferred,
        };
        let foreign = self.has_served.load(Ordering::SeqCst).then_some(foreign);
        foreign.max(lock(&self.uncovered).values().copied().max())
    }

    /// Notes that a commit is about to become visible to readers.
    pub(crate) fn begin_commit(&self, writer: usize, durability: Durability) {
        let mut uncovered = lock(&self.uncovered);
        let needed = uncovered.entry(writer).or_insert(durability);
        // An earlier commit whose outcome is unknown may still be uncovered.
        *needed = durability.max(*needed);
    }

    /// Returns the durability with which the mark must cover the writers' last commits.
    fn needed_for_commit(&self) -> Durability {
        lock(&self.uncovered).values().copied().max().unwrap_or(Durability::Deferred)
    }
}

/// A store for data that leaves the process. Each read returns only once the high-water mark covers
/// every commit that it can have seen, so a client or peer never sees a commit whose loss the node
/// could not detect.
///
/// That costs a query per read. A read also fails if that query finds a rollback.
#[derive(Debug, Clone)]
pub struct CoveredStore(Store);

impl CoveredStore {
    /// Returns a handle whose reads do not raise the mark. Use it only for a read whose result
    /// leaves the process after a later commit, which raises the mark itself.
    pub fn uncovered(&self) -> Store {
        Store { read_hook: None, ..self.0.clone() }
    }
}

impl std::ops::Deref for CoveredStore {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.0
    }
}

impl ReadHook for Store {
    fn after_read<'a>(
        &'a self,
        connection: &'a mut Connection,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.cover_reads(connection))
    }
}

/// What a database says about itself and about one piece of evidence. It is read in one statement,
/// so that a failover cannot come between its parts.
struct Inspection {
    database: [u8; 16],
    quarantine: Option<String>,
    /// The loss that the evidence proves, if any.
    loss: Option<Loss>,
    /// The latest commit in each slot.
    latest: Frontier,
    /// The value of the setting that names the owner.
    owner: Option<String>,
    is_sealed: bool,
}

impl Store {
    /// Returns a store that keeps a high-water mark. Its writers raise the mark before they return
    /// a result, and [`verify`](Self::verify) checks the database against it. The caller must call
    /// [`sync_mark`](Self::sync_mark) regularly.
    ///
    /// # Errors
    /// Returns [`Error::Mark`] or [`Error::MarkCorrupt`] if the file cannot be used.
    pub async fn protect(mut self, protection: Protection) -> Result<Self, Error> {
        let mark = Mark::open(protection.mark.clone(), protection.is_command).await?;
        self.guard = Some(Arc::new(Guard {
            had_mark: !mark.frontier().is_empty(),
            mark,
            protection,
            uncovered: Mutex::default(),
            has_served: AtomicBool::new(false),
        }));
        Ok(self)
    }

    /// Returns whether an earlier process left a high-water mark. If not, only peers can know of a
    /// rollback that happened before this process started.
    pub fn had_mark(&self) -> bool {
        self.guard().is_some_and(|guard| guard.had_mark)
    }

    /// Checks that the database may be used, and raises the high-water mark to its latest commits.
    /// Quarantines the database if it lacks a commit in the mark. Cancellation-safe.
    ///
    /// # Errors
    /// Returns [`Error::Quarantined`] after a rollback, and [`Error::OtherOwner`] if the database
    /// belongs to another identity. Such a database is not written to. Returns
    /// [`Error::NotarySealed`] if the database is intact but sealed.
    pub async fn verify(&self) -> Result<(), Error> {
        self.verify_with(self.is_command()).await
    }

    /// Like [`verify`](Self::verify), but also detects the failovers that are described at
    /// [`Protection::holds_spent_states`]. In a command's process, `verify` skips that check.
    pub async fn verify_as_instance(&self) -> Result<(), Error> {
        self.verify_with(false).await
    }

    fn is_command(&self) -> bool {
        self.guard().is_some_and(|it| it.protection.is_command)
    }

    async fn verify_with(&self, is_command: bool) -> Result<(), Error> {
        loop {
            let mut connection = self.database().control().await?;
            // Read the mark before the query, because the writer may raise it past what the query
            // sees. Read it after connecting, which may have waited for a failover.
            let mark = self.mark_frontier();
            let inspection = self.require(&mut connection, &mark, Source::Mark).await?;
            if !is_command {
                self.record_timeline(&mut connection, &inspection.database).await?;
            }
            drop(connection);
            let Some(guard) = &self.guard else { return Ok(()) };
            if guard.mark.advance(&mark, &inspection.latest, guard.needed_for_commit()).await? {
                return Ok(());
            }
        }
    }

    /// Checks that the database contains all positions of `evidence`, and quarantines it otherwise.
    /// `source` names the origin of the evidence for the operator, such as "the witness O=Bank,
    /// L=Oslo, C=NO". The caller must have authenticated the evidence.
    ///
    /// A running instance notices the quarantine by itself, with its next commit or poll.
    ///
    /// # Errors
    /// Returns [`Error::Quarantined`] if this or an earlier call has quarantined the database.
    pub async fn verify_frontier(&self, evidence: &Frontier, source: &str) -> Result<(), Error> {
        self.verify_evidence(evidence, Source::Witness(source)).await
    }

    /// Like [`verify_frontier`](Self::verify_frontier), for evidence of any origin.
    pub(crate) async fn verify_evidence(
        &self,
        evidence: &Frontier,
        source: Source<'_>,
    ) -> Result<(), Error> {
        let mut connection = self.database().control().await?;
        let inspection = self.require(&mut connection, evidence, source).await;
        inspection.map(drop)
    }

    /// Raises the mark to a commit that has succeeded. Its fence check has passed against
    /// `checked`.
    pub(crate) async fn cover_commit(
        &self,
        writer: usize,
        checked: &Frontier,
        position: &Position,
    ) -> Result<(), Error> {
        let Some(guard) = &self.guard else { return Ok(()) };
        let own = Frontier::from(position.clone());
        if !guard.mark.advance(checked, &own, guard.needed_for_commit()).await? {
            // A read has meanwhile seen another log in the slot. The mark then covers this commit
            // only if the database that has raised it still has the commit afterwards.
            Box::pin(self.verify()).await?;
            Box::pin(self.verify_evidence(&own, Source::Writer)).await?;
        }
        lock(&guard.uncovered).remove(&writer);
        Ok(())
    }

    /// Returns a handle to the same database for data that leaves the process. Call it after
    /// [`protect`](Self::protect).
    pub fn covered(&self) -> CoveredStore {
        let plain = Self { read_hook: None, ..self.clone() };
        CoveredStore(Self { read_hook: Some(Arc::new(plain)), ..self.clone() })
    }

    /// Raises the mark over the reads that were made on `connection`. Another connection could lead
    /// to a new primary that lacks what they have seen.
    async fn cover_reads(&self, connection: &mut Connection) -> Result<(), Error> {
        let Some(guard) = &self.guard else {
            return Ok(());
        };
        let Some(durability) = guard.needed_for_reads() else {
            return Ok(());
        };
        loop {
            let mark = guard.mark.frontier();
            let inspection = self.inspect(connection, &mark).await?;
            let Some(intact) = inspection.filter(|found| found.loss.is_none()) else {
                self.verify().await?;
                // The current primary is intact, so this connection leads to a former one. The
                // reads may have seen commits that the failover has lost.
                let replaced = io::Error::other("another server has become the primary");
                return connection.finish_request(Err(replaced.into())).context(CHECKING);
            };
            if guard.mark.advance(&mark, &intact.latest, durability).await? {
                return Ok(());
            }
        }
    }

    /// Makes the high-water mark durable, if it has changed. Cancellation-safe.
    pub async fn sync_mark(&self) -> Result<(), Error> {
        match &self.guard {
            Some(guard) => guard.mark.sync().await,
            None => Ok(()),
        }
    }

    /// Stops every instance and worker that uses the database, until
    /// [`Operation::LiftQuarantine`](crate::Operation::LiftQuarantine) is committed. It needs
    /// no lease. A database that is already quarantined keeps its reason.
    pub async fn quarantine(&self, reason: &str) -> Result<(), Error> {
        let sql = "UPDATE database_state SET quarantine = $1 WHERE quarantine IS NULL";
        let mut connection = self.database().control().await?;
        fail::fail_point!("quarantine::before_request");
        let written = connection.execute("quarantining the database", sql, values![reason]);
        written.await?;
        fail::fail_point!("quarantine::after_request");
        Ok(())
    }

    /// Returns the reason why the database is quarantined, or `None` if it is not.
    pub async fn quarantine_status(&self) -> Result<Option<String>, Error> {
        let sql = "SELECT quarantine FROM database_state WHERE singleton = 1";
        let rows = self.fetch_rows("reading the quarantine flag", sql, values![]);
        rows.await?.pop().map_or(Ok(None), |row| row.opt_text(0))
    }

    /// Returns the reason why the database is quarantined, or why an instance with the high-water mark
    /// at `mark` would quarantine it. Unlike [`verify`](Self::verify), this changes nothing.
    pub async fn suspected_loss(&self, mark: &Path) -> Result<Option<String>, Error> {
        // The mark comes first, because a running instance may raise it past what the query sees.
        let mark = Mark::open(mark.to_owned(), true).await?.frontier();
        let mut connection = self.database().control().await?;
        let Some(inspection) = self.inspect(&mut connection, &mark).await? else {
            return Ok(Some(Rollback::Replaced.to_string()));
        };
        let loss = inspection.loss.map(|loss| Source::Mark.explain(&loss.rollback));
        Ok(inspection.quarantine.or(loss))
    }

    /// Returns the cause that belongs to the reason in [`Self::quarantine_status`], or `None` if the
    /// database is not quarantined.
    pub async fn quarantine_cause(&self) -> Result<Option<QuarantineCause>, Error> {
        let sql = "SELECT quarantine_cause FROM database_state WHERE quarantine IS NOT NULL";
        let rows = self.fetch_rows("reading the quarantine's cause", sql, values![]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let stored = row.count(0)?;
        let mut known = [QuarantineCause::LostCommits, QuarantineCause::Witness].into_iter();
        Ok(Some(known.find(|cause| *cause as u64 == stored).unwrap_or(QuarantineCause::Other)))
    }

    /// Returns a number that is 0 for a new database and increases with every recorded restore. It
    /// is derived from the clock, so two restores of the same backup get different numbers.
    pub async fn incarnation(&self) -> Result<u64, Error> {
        let sql = "SELECT incarnation FROM database_state WHERE singleton = 1";
        let rows = self.fetch_rows("reading the database's incarnation", sql, values![]);
        rows.await?.pop().map_or(Ok(0), |row| row.count(0))
    }

    /// Returns whether a rollback was detected, or a dump was loaded, after the last recorded
    /// restore. Also true if no restore was ever recorded. Any recovery progress in the database is
    /// then stale, because this copy was made during an earlier recovery.
    pub async fn has_unrecorded_rollback(&self) -> Result<bool, Error> {
        let sql = "SELECT singleton FROM database_state WHERE newest_evidence >= valid_from";
        let rows = self.fetch_rows(CHECKING, sql, values![]).await?;
        Ok(!rows.is_empty())
    }

    pub(crate) fn guard(&self) -> Option<&Guard> {
        self.guard.as_deref()
    }

    /// Returns the high-water mark, which is empty unless the store is protected.
    pub(crate) fn mark_frontier(&self) -> Frontier {
        self.guard().map(|guard| guard.mark.frontier()).unwrap_or_default()
    }

    /// Returns the name of the setting that records the owner, and the value that it must have.
    fn expected_owner(&self) -> (&str, &str) {
        let protection = self.guard().map(|guard| &guard.protection);
        protection.map_or(("", ""), |ours| (ours.owner_setting, ours.owner.as_str()))
    }

    /// Inspects the database and fails unless it may be used. The flag is written on the connection
    /// that showed the rollback, because another connection may lead to another server.
    async fn require(
        &self,
        connection: &mut Connection,
        evidence: &Frontier,
        source: Source<'_>,
    ) -> Result<Inspection, Error> {
        let Some(inspection) = self.inspect(connection, evidence).await? else {
            // There is no row for the flag. It is written once the tables exist again.
            let reason = Rollback::Replaced.to_string();
            return Err(Error::Quarantined { reason });
        };
        let (owner_setting, ours) = self.expected_owner();
        if let Some(database) = inspection.owner.clone().filter(|owner| owner != ours) {
            let ours = ours.to_owned();
            return Err(Error::OtherOwner { database, ours });
        }
        let Some(Loss { rollback, started, database }) = &inspection.loss else {
            return match inspection.quarantine {
                _ if inspection.is_sealed => Err(Error::NotarySealed),
                Some(reason) => Err(Error::Quarantined { reason }),
                None => Ok(inspection),
            };
        };
        let reason = source.explain(rollback);
        let cause = source.cause(rollback) as i64;
        // A recovery may have voided the evidence since the inspection. The flag is also not set
        // in a database with another id that has been used and does not name this owner.
        let sql = "UPDATE database_state SET quarantine = COALESCE(quarantine, $1),
                       quarantine_cause = CASE WHEN quarantine IS NULL THEN $6
                           ELSE quarantine_cause END,
                       newest_evidence = CASE WHEN newest_evidence < $2 THEN $2
                           ELSE newest_evidence END
                   WHERE valid_from <= $2 AND (quarantine IS NULL OR newest_evidence < $2)
                       AND (database_id = $3 OR NOT EXISTS (SELECT 1 FROM lease_history)
                           OR EXISTS (SELECT 1 FROM settings WHERE name = $4 AND value = $5))";
        let started = started.as_micros();
        let parameters = values![reason.as_str(), started, database, owner_setting, ours, cause];
        let operation = "quarantining the database";
        fail::fail_point!("quarantine::before_detection");
        connection.execute(operation, sql, parameters).await?;
        fail::fail_point!("quarantine::after_detection");
        let reason = inspection.quarantine.unwrap_or(reason);
        Err(Error::Quarantined { reason })
    }

    /// Returns `None` if the database has lost even the row or the tables that describe it.
    async fn inspect(
        &self,
        connection: &mut Connection,
        evidence: &Frontier,
    ) -> Result<Option<Inspection>, Error> {
        let sql = concat!(
            "SELECT s.database_id, s.valid_from, s.quarantine,
                 (SELECT value FROM settings WHERE name = $1),
                 (SELECT value FROM settings WHERE name = $2), ",
            log_columns!("$3"),
            " FROM database_state s LEFT JOIN commit_logs l ON l.is_latest = 1
             WHERE s.singleton = 1"
        );
        let parameters = values![self.expected_owner().0, SEALED_SETTING, log_ids(evidence)];
        let rows = match connection.fetch(CHECKING, sql, parameters).await {
            Err(error) if error.is_missing_table() => return Ok(None),
            rows => rows?,
        };
        let Some(row) = rows.first() else { return Ok(None) };
        let database = row.array(0, "database id")?;
        let logs = Logs::decode(&rows, 5, database, row.timestamp(1)?)?;
        Ok(Some(Inspection {
            database,
            quarantine: row.opt_text(2)?,
            loss: logs.loss(evidence),
            latest: logs.latest,
            owner: row.opt_text(3)?,
            is_sealed: row.opt_text(4)?.is_some(),
        }))
    }

    /// Records how a notary's PostgreSQL server replicates, if its database has the id `database`.
    /// Quarantines it if it has failed over as described at [`Protection::holds_spent_states`].
    pub(crate) async fn check_timeline(
        &self,
        connection: &mut Connection,
        database: &[u8; 16],
    ) -> Result<(), Error> {
        match self.is_command() {
            true => Ok(()),
            false => self.record_timeline(connection, database).await,
        }
    }

    async fn record_timeline(
        &self,
        connection: &mut Connection,
        database: &[u8; 16],
    ) -> Result<(), Error> {
        let protection = self.guard().map(|guard| &guard.protection);
        let applies = |ours: &&Protection| ours.holds_spent_states && self.database().is_server();
        let Some(protection) = protection.filter(applies) else {
            return Ok(());
        };
        let replication = read_replication(connection).await?;
        let Some(timeline) = replication.timeline else {
            return Ok(());
        };
        let reason = format!(
            "PostgreSQL changed to timeline {timeline} while it had no synchronous replica, so \
             it may have lost spent states that another instance or worker had recorded"
        );
        let sql = "UPDATE database_state SET timeline = $1, synchronous = $2,
                       quarantine = CASE WHEN quarantine IS NULL AND timeline <> $1
                           AND synchronous = 0 AND EXISTS (SELECT 1 FROM lease_history
                               WHERE machine || ':' || base_directory <> $3)
                           THEN $4 ELSE quarantine END
                   WHERE database_id = $5 AND (timeline IS DISTINCT FROM $1 OR synchronous <> $2)
                   RETURNING quarantine";
        let instance = protection.instance.as_str();
        let parameters = values![timeline, replication.synchronous, instance, reason, database];
        fail::fail_point!("timeline::before_record");
        let row = connection.fetch_one(CHECKING, sql, parameters).await?;
        fail::fail_point!("timeline::after_record");
        match row.map_or(Ok(None), |row| row.opt_text(0))? {
            Some(reason) => Err(Error::Quarantined { reason }),
            None => Ok(()),
        }
    }
}
