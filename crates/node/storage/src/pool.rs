//! A pool of open database connections, and the handle through which a connection is used.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_runtime::tasks::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::driver::postgres::PostgresSession;
use crate::driver::sqlite::SqliteSession;
use crate::error::{DriverError, Error, ErrorClass, SqlResult};
use crate::running_time::timeout_while_running;
use crate::servers::Watchdog;

/// The idle time after which a pooled connection is pinged before reuse. Pinging on every use would
/// add a round trip to each read. If a more recently used connection is dead, the read fails just
/// as it would if the connection broke midway.
const PING_AFTER_IDLE: Duration = Duration::from_millis(100);

/// The timeout for that ping. It can be short, because a timeout costs only new connections.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// An open connection of either database driver.
pub(crate) enum Session {
    /// A migration has no watchdog, because its requests have no timeout.
    Postgres(Box<PostgresSession>, Option<Watchdog>),
    Sqlite(SqliteSession),
}

impl Session {
    /// Returns whether another server has been promoted in place of this session's server.
    fn is_replaced(&self) -> bool {
        matches!(self, Self::Postgres(_, Some(watchdog)) if watchdog.is_replaced())
    }

    async fn ping(&mut self) -> SqlResult<()> {
        match self {
            Self::Postgres(session, _) => session.ping().await,
            Self::Sqlite(session) => session.ping().await,
        }
    }

    async fn close(self) {
        match self {
            Self::Postgres(session, _) => session.close().await,
            Self::Sqlite(session) => session.close().await,
        }
    }
}

/// An open connection, which is either idle or in use.
pub(crate) struct OpenConnection {
    session: Session,
    /// Whether a request was started and its response has not been read.
    is_busy: bool,
    last_used: Instant,
}

impl OpenConnection {
    pub(crate) fn new(session: Session) -> Self {
        Self { session, is_busy: false, last_used: Instant::now() }
    }

    async fn is_usable(&mut self) -> bool {
        if self.session.is_replaced() {
            return false;
        }
        if !self.is_busy && self.last_used.elapsed() < PING_AFTER_IDLE {
            return true;
        }
        self.is_busy = false;
        let ping = timeout_while_running(PING_TIMEOUT, self.session.ping());
        matches!(ping.await, Some(Ok(())))
    }
}

/// Limits the number of connections for one purpose, and keeps idle ones for reuse.
pub(crate) struct Pool {
    size: u32,
    permits: Arc<Semaphore>,
    idle: Mutex<Vec<OpenConnection>>,
}

/// The right to use one of a pool's connections.
pub(crate) struct Slot {
    pool: Arc<Pool>,
    _permit: OwnedSemaphorePermit,
}

impl Pool {
    pub(crate) fn new(size: u32) -> Arc<Self> {
        let size = size.max(1);
        Arc::new(Self {
            size,
            permits: Arc::new(Semaphore::new(size as usize)),
            idle: Mutex::default(),
        })
    }

    /// Waits up to `timeout` for a free slot. Also returns an idle connection if there is a usable
    /// one. Otherwise the caller opens one. This method is cancellation-safe.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        timeout: Duration,
    ) -> SqlResult<(Slot, Option<OpenConnection>)> {
        let permit = tokio::time::timeout(timeout, Arc::clone(&self.permits).acquire_owned());
        let permit = permit.await.map_err(|_| DriverError::PoolTimedOut)?;
        let slot =
            Slot { pool: Arc::clone(self), _permit: permit.map_err(|_| DriverError::PoolClosed)? };
        let idle = lock(&self.idle).pop();
        if let Some(mut open) = idle
            && open.is_usable().await
        {
            return Ok((slot, Some(open)));
        }
        Ok((slot, None))
    }

    /// Discards the longest idle connection if it is broken. Then returns a slot for a new
    /// connection if fewer than `wanted` are open.
    pub(crate) async fn free_slot(self: &Arc<Self>, wanted: u32) -> Option<Slot> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        let oldest = {
            let mut idle = lock(&self.idle);
            (!idle.is_empty()).then(|| idle.remove(0))
        };
        if let Some(mut open) = oldest
            && open.is_usable().await
        {
            lock(&self.idle).push(open);
        }
        let used_by_others = self.size as usize - self.permits.available_permits() - 1;
        let count = lock(&self.idle).len() + used_by_others;
        (count < wanted as usize).then(|| Slot { pool: Arc::clone(self), _permit: permit })
    }

    /// Waits until all connections have been returned, and closes them.
    pub(crate) async fn close(&self) {
        let _all = self.permits.acquire_many(self.size).await;
        self.permits.close();
        let idle = std::mem::take(&mut *lock(&self.idle));
        for open in idle {
            open.session.close().await;
        }
    }
}

/// Work that must follow each read on the same connection, before the caller gets the rows.
pub(crate) trait ReadHook: std::fmt::Debug + Send + Sync {
    fn after_read<'a>(&'a self, connection: &'a mut Connection)
    -> BoxFuture<'a, Result<(), Error>>;
}

/// A connection in use. On drop, a pooled connection returns to its pool unless it is broken, and a
/// dedicated one is closed. The module `sql` defines its query methods.
pub(crate) struct Connection {
    /// `None` only while the handle is being consumed.
    open: Option<OpenConnection>,
    slot: Option<Slot>,
    /// Whether the connection is broken or read-only, so that it must not be reused.
    is_broken: bool,
    read_hook: Option<Arc<dyn ReadHook>>,
    /// Whether the session is read-only outside explicit transactions. Never set in a pool.
    pub(crate) forbids_autocommit: bool,
}

const ATTACHED: &str = "a connection is detached only when its handle is consumed";

impl Connection {
    pub(crate) fn new(open: OpenConnection, slot: Option<Slot>) -> Self {
        Self {
            open: Some(open),
            slot,
            is_broken: false,
            read_hook: None,
            forbids_autocommit: false,
        }
    }

    /// Sets the hook for the later reads. The connection must be outside a transaction.
    pub(crate) fn set_read_hook(&mut self, hook: Option<Arc<dyn ReadHook>>) {
        self.read_hook = hook;
    }

    pub(crate) fn has_read_hook(&self) -> bool {
        self.read_hook.is_some()
    }

    /// Runs the read hook, if there is one. Do not use the connection after a cancellation.
    pub(crate) async fn finish_read(&mut self) -> Result<(), Error> {
        // The hook's own reads must not run it again.
        let Some(hook) = self.read_hook.take() else { return Ok(()) };
        let result = hook.after_read(self).await;
        self.read_hook = Some(hook);
        result
    }

    pub(crate) fn session(&self) -> &Session {
        &self.open.as_ref().expect(ATTACHED).session
    }

    /// Starts a request. Pass its result to [`finish_request`](Self::finish_request).
    pub(crate) fn start_request(&mut self) -> &mut Session {
        let open = self.open.as_mut().expect(ATTACHED);
        open.is_busy = true;
        &mut open.session
    }

    /// Prevents the reuse of the connection if `result` shows that it is unusable.
    pub(crate) fn finish_request<T>(&mut self, result: SqlResult<T>) -> SqlResult<T> {
        self.open.as_mut().expect(ATTACHED).is_busy = false;
        if let Err(error) = &result {
            self.is_broken |= error.class() == ErrorClass::Connection || error.is_read_only();
        }
        result
    }

    /// Drops the connection without waiting for it to close or returning it to a pool.
    pub(crate) fn abandon(mut self) {
        self.open = None;
    }

    /// Closes the connection, without returning it to a pool. An open transaction is rolled back.
    pub(crate) async fn close(mut self) {
        if let Some(open) = self.open.take() {
            Box::pin(open.session.close()).await;
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let (Some(mut open), Some(slot), false) = (self.open.take(), &self.slot, self.is_broken)
        {
            open.last_used = Instant::now();
            lock(&slot.pool.idle).push(open);
        }
    }
}
