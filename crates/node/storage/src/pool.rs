//! A pool of open database connections, and the handle through which a connection is used.
//!
//! sqlx's pool is not used, because it opens connections itself and only to a single server.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_runtime::tasks::lock;
use sqlx::Connection as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{ErrorClass, classify, is_read_only};
use crate::running_time::timeout_while_running;
use crate::servers::Watchdog;

/// The idle time after which a pooled connection is pinged before reuse. Pinging on every use would
/// add a round trip to each read. If a more recently used connection is dead, the read fails just
/// as it would if the connection broke midway.
const PING_AFTER_IDLE: Duration = Duration::from_millis(100);

/// The timeout for that ping. It can be short, because a timeout costs only new connections.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

type SqlResult<T> = Result<T, sqlx::Error>;

/// An open connection of the database driver.
pub(crate) struct OpenConnection<D: sqlx::Database> {
    connection: D::Connection,
    /// `None` for SQLite and for migrations, whose requests have no timeout.
    watchdog: Option<Watchdog>,
    /// Whether a request was started and its response has not been read.
    is_busy: bool,
    last_used: Instant,
}

impl<D: sqlx::Database> OpenConnection<D> {
    pub(crate) fn new(connection: D::Connection, watchdog: Option<Watchdog>) -> Box<Self> {
        Box::new(Self { connection, watchdog, is_busy: false, last_used: Instant::now() })
    }

    async fn is_usable(&mut self) -> bool {
        if self.watchdog.as_ref().is_some_and(Watchdog::is_replaced) {
            return false;
        }
        if !self.is_busy && self.last_used.elapsed() < PING_AFTER_IDLE {
            return true;
        }
        self.is_busy = false;
        let ping = timeout_while_running(PING_TIMEOUT, self.connection.ping());
        matches!(ping.await, Some(Ok(())))
    }
}

/// Limits the number of connections for one purpose, and keeps idle ones for reuse.
pub(crate) struct Pool<D: sqlx::Database> {
    size: u32,
    permits: Arc<Semaphore>,
    idle: Mutex<Vec<Box<OpenConnection<D>>>>,
}

/// The right to use one of a pool's connections.
pub(crate) struct Slot<D: sqlx::Database> {
    pool: Arc<Pool<D>>,
    _permit: OwnedSemaphorePermit,
}

impl<D: sqlx::Database> Pool<D> {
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
    ) -> SqlResult<(Slot<D>, Option<Box<OpenConnection<D>>>)> {
        let permit = tokio::time::timeout(timeout, Arc::clone(&self.permits).acquire_owned());
        let permit = permit.await.map_err(|_| sqlx::Error::PoolTimedOut)?;
        let slot =
            Slot { pool: Arc::clone(self), _permit: permit.map_err(|_| sqlx::Error::PoolClosed)? };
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
    pub(crate) async fn free_slot(self: &Arc<Self>, wanted: u32) -> Option<Slot<D>> {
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
            let _ = open.connection.close().await;
        }
    }
}

/// A connection in use. On drop, a pooled connection returns to its pool unless it is broken, and a
/// dedicated one is closed.
pub(crate) struct ConnectionHandle<D: sqlx::Database> {
    /// `None` only while the handle is being consumed.
    open: Option<Box<OpenConnection<D>>>,
    slot: Option<Slot<D>>,
    /// Whether the connection is broken or read-only, so that it must not be reused.
    is_broken: bool,
}

const ATTACHED: &str = "a connection is detached only when its handle is consumed";

impl<D: sqlx::Database> ConnectionHandle<D> {
    pub(crate) fn new(open: Box<OpenConnection<D>>, slot: Option<Slot<D>>) -> Self {
        Self { open: Some(open), slot, is_broken: false }
    }

    /// Starts a request. Returns the connection and the watchdog that must guard the response. Pass
    /// the result to [`finish_request`](Self::finish_request).
    pub(crate) fn start_request(&mut self) -> (&mut D::Connection, Option<&Watchdog>) {
        let open = self.open.as_mut().expect(ATTACHED);
        open.is_busy = true;
        (&mut open.connection, open.watchdog.as_ref())
    }

    pub(crate) fn finish_request<T>(&mut self, result: SqlResult<T>) -> SqlResult<T> {
        self.open.as_mut().expect(ATTACHED).is_busy = false;
        self.check_broken(result)
    }

    /// Prevents the reuse of the connection if `result` shows that it is unusable.
    pub(crate) fn check_broken<T>(&mut self, result: SqlResult<T>) -> SqlResult<T> {
        if let Err(error) = &result {
            self.is_broken |= classify(error) == ErrorClass::Connection || is_read_only(error);
        }
        result
    }

    /// Returns the driver connection, which then belongs to no pool.
    pub(crate) fn detach(mut self) -> Option<D::Connection> {
        self.open.take().map(|open| open.connection)
    }

    /// Closes the connection gracefully, without returning it to a pool.
    pub(crate) async fn close(self) {
        if let Some(connection) = self.detach() {
            let _ = connection.close().await;
        }
    }
}

impl<D: sqlx::Database> Drop for ConnectionHandle<D> {
    fn drop(&mut self) {
        if let (Some(mut open), Some(slot), false) = (self.open.take(), &self.slot, self.is_broken)
        {
            open.last_used = Instant::now();
            lock(&slot.pool.idle).push(open);
        }
    }
}

impl<D: sqlx::Database> Deref for ConnectionHandle<D> {
    type Target = D::Connection;
    fn deref(&self) -> &D::Connection {
        &self.open.as_ref().expect(ATTACHED).connection
    }
}

impl<D: sqlx::Database> DerefMut for ConnectionHandle<D> {
    fn deref_mut(&mut self) -> &mut D::Connection {
        &mut self.open.as_mut().expect(ATTACHED).connection
    }
}
