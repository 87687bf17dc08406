//! Keeps the PostgreSQL connections of a takeover open, because the server may be full by then.
//!
//! A spare is never inside a transaction. Once taken, it is an ordinary dedicated connection, which
//! a cancellation closes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_runtime::tasks::error_chain;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};
use tracing::{info, warn};

use crate::database::ConnectionPurpose;
use crate::error::Error;
use crate::options::Engine;
use crate::running_time::timeout_while_running;
use crate::sql::{Connection, values};
use crate::{MAX_WRITERS, Store};

const PURPOSES: [ConnectionPurpose; 3] =
    [ConnectionPurpose::Candidate, ConnectionPurpose::Control, ConnectionPurpose::Write];

/// How often the held connections are checked and replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a caller waits for a spare to respond before it opens a new connection.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

type Slot = Mutex<Option<Connection>>;

/// At most one idle connection for each of [`PURPOSES`], and one for each further writer.
#[derive(Default)]
pub(crate) struct Spares {
    /// The number of writers that a takeover starts, or 0 if no connections are held.
    writers: AtomicUsize,
    candidate: Slot,
    control: Slot,
    write: [Slot; MAX_WRITERS],
}

/// Returns the locked slot if its connection works. Discards a broken connection.
async fn check(slot: &Slot) -> Option<MutexGuard<'_, Option<Connection>>> {
    let mut slot = slot.lock().await;
    let connection = slot.as_mut()?;
    if connection.execute("checking a connection", "SELECT 1", values![]).await.is_err() {
        *slot = None;
        return None;
    }
    Some(slot)
}

impl Spares {
    fn slots(&self, purpose: ConnectionPurpose) -> &[Slot] {
        match (purpose, self.writers.load(Ordering::Relaxed)) {
            (ConnectionPurpose::Candidate, 1..) => std::slice::from_ref(&self.candidate),
            (ConnectionPurpose::Control, 1..) => std::slice::from_ref(&self.control),
            (ConnectionPurpose::Write, writers) => &self.write[..writers],
            _ => &[],
        }
    }

    /// Removes and returns a spare for `purpose` that works.
    pub(crate) async fn take(&self, purpose: ConnectionPurpose) -> Option<Connection> {
        for slot in self.slots(purpose) {
            if let Some(mut working) = timeout_while_running(CHECK_TIMEOUT, check(slot)).await? {
                return working.take();
            }
        }
        None
    }

    /// Lends the control connection for statements outside a transaction. It survives a
    /// cancellation.
    pub(crate) async fn control(&self) -> Option<MappedMutexGuard<'_, Connection>> {
        let slot = self.slots(ConnectionPurpose::Control).first()?;
        let slot = timeout_while_running(CHECK_TIMEOUT, check(slot)).await??;
        MutexGuard::try_map(slot, |slot| slot.as_mut()).ok()
    }

    /// Keeps `connection` if a spare is missing, and otherwise closes it. Its transaction must have
    /// ended.
    pub(crate) async fn keep(&self, purpose: ConnectionPurpose, connection: Connection) {
        for slot in self.slots(purpose) {
            if let Ok(mut slot) = slot.try_lock()
                && slot.is_none()
            {
                *slot = Some(connection);
                return;
            }
        }
        connection.close().await;
    }

    pub(crate) async fn close(&self) {
        self.writers.store(0, Ordering::Relaxed);
        for slot in [&self.candidate, &self.control].into_iter().chain(&self.write) {
            let spare = slot.lock().await.take();
            if let Some(connection) = spare {
                connection.close().await;
            }
        }
    }
}

impl Store {
    /// Keeps the connections open that a takeover with this many `writers` needs. Runs until it is
    /// dropped, or returns at once on SQLite.
    pub async fn hold_connections(&self, writers: usize) {
        if self.engine() == Engine::Sqlite {
            return;
        }
        self.database().spares().writers.store(writers.clamp(1, MAX_WRITERS), Ordering::Relaxed);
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
            for slot in database.spares().slots(purpose) {
                let is_missing = check(slot).await.is_none();
                if is_missing {
                    let connection = database.connect(purpose).await?;
                    database.spares().keep(purpose, connection).await;
                }
            }
        }
        database.replenish_pools().await
    }
}
