//! Keeps the PostgreSQL connections of a takeover open, because the server may be full by then.
//!
//! A spare is never inside a transaction. Once taken, it is an ordinary dedicated connection, which
//! a cancellation closes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_runtime::tasks::error_chain;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};
use tracing::{info, warn};

use crate::Store;
use crate::database::ConnectionPurpose;
use crate::error::Error;
use crate::options::Engine;
use crate::running_time::timeout_while_running;
use crate::sql::{Connection, values};

const PURPOSES: [ConnectionPurpose; 3] =
    [ConnectionPurpose::Candidate, ConnectionPurpose::Control, ConnectionPurpose::Write];

/// How often the held connections are checked and replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a caller waits for a spare to respond before it opens a new connection.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// At most one idle connection for each of [`PURPOSES`].
#[derive(Default)]
pub(crate) struct Spares {
    is_enabled: AtomicBool,
    slots: [Mutex<Option<Connection>>; 3],
}

impl Spares {
    fn slot(&self, purpose: ConnectionPurpose) -> Option<&Mutex<Option<Connection>>> {
        let index = PURPOSES.iter().position(|it| *it == purpose)?;
        self.is_enabled.load(Ordering::Relaxed).then_some(&self.slots[index])
    }

    /// Returns the locked slot if its connection works. Discards a broken connection.
    async fn check(
        &self,
        purpose: ConnectionPurpose,
    ) -> Option<MutexGuard<'_, Option<Connection>>> {
        let mut slot = self.slot(purpose)?.lock().await;
        let connection = slot.as_mut()?;
        if connection.execute("checking a connection", "SELECT 1", values![]).await.is_err() {
            *slot = None;
            return None;
        }
        Some(slot)
    }

    /// Removes and returns the spare for `purpose`, if it works.
    pub(crate) async fn take(&self, purpose: ConnectionPurpose) -> Option<Connection> {
        timeout_while_running(CHECK_TIMEOUT, self.check(purpose)).await??.take()
    }

    /// Lends the control connection for statements outside a transaction. It survives a
    /// cancellation.
    pub(crate) async fn control(&self) -> Option<MappedMutexGuard<'_, Connection>> {
        let check = self.check(ConnectionPurpose::Control);
        let slot = timeout_while_running(CHECK_TIMEOUT, check).await??;
        MutexGuard::try_map(slot, |slot| slot.as_mut()).ok()
    }

    /// Keeps `connection` if a spare is missing, and otherwise closes it. Its transaction must have
    /// ended.
    pub(crate) async fn keep(&self, purpose: ConnectionPurpose, connection: Connection) {
        if let Some(slot) = self.slot(purpose)
            && let Ok(mut slot) = slot.try_lock()
            && slot.is_none()
        {
            *slot = Some(connection);
            return;
        }
        connection.close().await;
    }

    pub(crate) async fn close(&self) {
        self.is_enabled.store(false, Ordering::Relaxed);
        for slot in &self.slots {
            let spare = slot.lock().await.take();
            if let Some(connection) = spare {
                connection.close().await;
            }
        }
    }
}

impl Store {
    /// Keeps the connections open that a takeover needs. Runs until it is dropped, or returns at
    /// once on SQLite.
    pub async fn hold_connections(&self) {
        if self.engine() == Engine::Sqlite {
            return;
        }
        self.database().spares().is_enabled.store(true, Ordering::Relaxed);
        let mut was_complete = true;
        loop {
            let result = Box::pin(self.replenish()).await;
            match &result {
                Err(error) if was_complete => {
                    let reason = error_chain(error);
                    warn!(reason, "cannot open the database connections for the next takeover");
                }
                Ok(()) if !was_complete => info!("the connections for a takeover are open again"),
                _ => {}
            }
            was_complete = result.is_ok();
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn replenish(&self) -> Result<(), Error> {
        let database = self.database();
        for purpose in PURPOSES {
            let is_missing = database.spares().check(purpose).await.is_none();
            if is_missing {
                let connection = database.connect(purpose).await?;
                database.spares().keep(purpose, connection).await;
            }
        }
        database.replenish_pools().await
    }
}
