//! The rows that transactions lock where no key can order them (decision 0064).
//!
//! A statement's snapshot precedes its wait for a lock. Each lock is therefore a statement of its
//! own, and what depends on it comes later.

use crate::error::Error;
use crate::sql::{Connection, Step, values};

const LOCK: &str = "UPDATE row_locks SET name = name WHERE name = $1";

/// A row of `row_locks`. A transaction locks rows in this order: `Control`, leases, commit logs, the
/// ledger's tables, the other variants in their order, and soft locks.
#[derive(Clone, Copy)]
pub(crate) enum RowLock {
    /// Orders the starts of lease terms, and all operations.
    Control,
    Settings,
    Deposits,
    /// Orders a notary's decisions, and the commits of its replica.
    Notary,
}

impl RowLock {
    pub(crate) fn step(self) -> Step {
        let name = match self {
            Self::Control => "control",
            Self::Settings => "settings",
            Self::Deposits => "deposits",
            Self::Notary => "notary",
        };
        Step::new("waiting for a lock", LOCK, values![name]).requiring(1)
    }

    /// Holds the lock until the open transaction ends.
    pub(crate) async fn acquire(self, connection: &mut Connection) -> Result<(), Error> {
        connection.run_steps(vec![self.step()]).await.map(drop).map_err(|failure| failure.error)
    }
}

/// Waits for the commits in progress, and blocks all others and all lease acquisitions until the
/// open transaction ends.
pub(crate) async fn exclude_writers(connection: &mut Connection) -> Result<(), Error> {
    // The holder of this lock is the only transaction that locks several logs or adds a slot.
    RowLock::Control.acquire(connection).await?;
    let sql = "UPDATE commit_logs SET commits = commits WHERE is_latest = 1";
    connection.execute("waiting for other writers", sql, values![]).await.map(drop)
}
