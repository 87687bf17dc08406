//! Takes the database locks that lease operations need, despite busy or stalled writers.

use std::time::Duration;

use tokio::time::Instant;

use super::eviction::evicting;
use super::rows::Lease;
use crate::Store;
use crate::database::ConnectionPurpose;
use crate::error::{Error, ErrorClass, ErrorContext};
use crate::options::Engine;
use crate::row_locks::RowLock;
use crate::sql::{Connection, Row, Value};

/// How long a lease takeover waits in total for the SQLite write lock before it fails.
pub(super) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Poll interval while waiting for the SQLite write lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs one statement that changes at most one lease row, and returns its result.
pub(super) async fn update(
    store: &Store,
    connection: &mut Connection,
    operation: &'static str,
    sql: &'static str,
    parameters: Vec<Value>,
) -> Result<Option<Row>, Error> {
    let statement = connection.fetch_one(operation, sql, parameters);
    match store.engine() {
        // Only the instance's own writer keeps the row locked.
        Engine::Postgres => statement.await,
        Engine::Sqlite => evicting(store, &[], store.database().queued(statement)).await,
    }
}

/// Opens a connection and starts a transaction. On SQLite, it fails with a transient error if the
/// write lock is not available within `timeout`.
pub(crate) async fn begin(store: &Store, timeout: Duration) -> Result<Connection, Error> {
    let connection = store.database().connect(ConnectionPurpose::Candidate).await?;
    begin_on(store, connection, timeout).await
}

/// Like [`begin`], but may use the spare connection. Pass it to [`finish_takeover`] afterwards.
pub(super) async fn begin_takeover(store: &Store) -> Result<Connection, Error> {
    let connection = store.database().spare_or_connect(ConnectionPurpose::Candidate).await?;
    begin_on(store, connection, TAKEOVER_TIMEOUT).await
}

/// Keeps a connection whose transaction has ended for the next takeover.
pub(super) async fn finish_takeover(store: &Store, connection: Connection) {
    store.database().spares().keep(ConnectionPurpose::Candidate, connection).await;
}

async fn begin_on(
    store: &Store,
    mut connection: Connection,
    timeout: Duration,
) -> Result<Connection, Error> {
    let database = store.database();
    let deadline = Instant::now() + timeout;
    let attempts = async {
        loop {
            match connection.begin().await {
                Err(error)
                    if store.engine() == Engine::Sqlite
                        && error.class() == ErrorClass::Temporary
                        && Instant::now() <= deadline => {}
                result => return result,
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
    };
    let begun = database.queued(attempts).await;
    begun.context("starting a lease transaction")?;
    Ok(connection)
}

/// Starts a transaction that holds the control row, so that no instance acquires a lease or a
/// partition until it ends. `ending` lists the leases that the caller is about to revoke.
pub(super) async fn begin_control(store: &Store, ending: &[Lease]) -> Result<Connection, Error> {
    let locked = evicting(store, ending, async {
        let mut connection = begin_takeover(store).await?;
        RowLock::Control.acquire(&mut connection).await?;
        Ok(connection)
    });
    let is_elsewhere = |lease: &&Lease| lease.holder.process.is_alive().is_none();
    match (locked.await, ending.iter().find(is_elsewhere)) {
        (Err(error), Some(lease)) if error.is_file_locked() => Err(Error::TakeoverBlocked {
            resource: lease.resource.clone(),
            reason: format!(
                "the database file is locked, and the lease holder (process {} on {}) cannot \
                 be killed from here; stop it on that host",
                lease.holder.process.id, lease.holder.machine
            ),
        }),
        (locked, _) => locked,
    }
}
