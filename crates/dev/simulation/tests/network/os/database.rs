//! A node's database: its SQLite file, its write lock, and the failovers and restores that affect
//! all sessions. `session` runs the statements.
//!
//! As a *server*, it is on a machine of its own and stands in for PostgreSQL. Otherwise it is a file
//! on the instances' machine, and a statement stops with its process.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::Entropy;
use quorate_runtime::tasks::lock;
use quorate_storage::simulation::{SqliteConnection, SqliteSettings};
use rusqlite::backup::Backup;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{FromSql, ToSql};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::network::Network;
use super::process::{Machine, Process};
use crate::history::changes::{self, Changes};
use crate::history::{History, LAST_COMMIT};
use crate::random;
use crate::trace::event;

/// The probabilities of the faults of single statements, in thousandths.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FaultRates {
    pub(crate) slow_commit: u64,
    pub(crate) failed_write: u64,
    /// The connection breaks just before or just after the commit.
    pub(crate) broken_commit: u64,
    /// The process is killed just before or just after the commit.
    pub(crate) crash_at_commit: u64,
    pub(crate) pause_at_commit: u64,
}

/// An open SQLite connection. It outlives its session, because opening one is slow.
pub(super) struct Connection {
    pub(super) sqlite: SqliteConnection,
    /// What the open transaction has changed.
    pub(super) changes: Changes,
    setup: String,
}

/// The server's side of a client's connection.
pub(super) struct Session {
    pub(super) number: i64,
    pub(super) process: Arc<Process>,
    /// `None` once the session has ended.
    pub(super) connection: Mutex<Option<Connection>>,
    /// Since when the session has waited for its client.
    pub(super) idle_since: Mutex<Option<Instant>>,
    pub(super) ended: CancellationToken,
}

/// A copy of a database.
pub(crate) struct Snapshot {
    copy: rusqlite::Connection,
    /// The number of its last commit.
    pub(crate) last_commit: u64,
}

pub(crate) struct Database {
    /// The name of its node.
    pub(crate) node: &'static str,
    pub(crate) path: PathBuf,
    pub(crate) machine: Arc<Machine>,
    pub(crate) is_server: bool,
    /// What the server reports about its replication.
    pub(crate) is_synchronous: AtomicBool,
    pub(crate) faults: Mutex<FaultRates>,
    /// Notified after each commit that changes a flow.
    pub(crate) flow_committed: Notify,
    pub(super) network: Arc<Network>,
    pub(crate) history: Arc<History>,
    pub(super) max_delay_millis: u64,
    pub(super) unlocked: Notify,
    lock_holder: Mutex<Option<Arc<Session>>>,
    sessions: Mutex<Vec<Arc<Session>>>,
    spare_connections: Mutex<Vec<Connection>>,
    next_session: AtomicI64,
    timeline: AtomicI64,
    down_until: Mutex<Instant>,
    entropy: Entropy,
    /// The simulator's own connection.
    observer: Mutex<rusqlite::Connection>,
}

impl Database {
    pub(crate) fn new(
        node: &'static str,
        path: PathBuf,
        machine: Arc<Machine>,
        is_server: bool,
        network: Arc<Network>,
        history: Arc<History>,
    ) -> Arc<Self> {
        let observer = rusqlite::Connection::open(&path).unwrap();
        observer.pragma_update(None, "journal_mode", "WAL").unwrap();
        observer.busy_timeout(Duration::ZERO).unwrap();
        Arc::new(Self {
            node,
            path,
            machine,
            is_server,
            is_synchronous: true.into(),
            faults: Mutex::default(),
            flow_committed: Notify::new(),
            network,
            history,
            max_delay_millis: if is_server { random::pick(&[0, 1, 2]) } else { 0 },
            unlocked: Notify::new(),
            lock_holder: Mutex::default(),
            sessions: Mutex::default(),
            spare_connections: Mutex::default(),
            next_session: 1.into(),
            timeline: 1.into(),
            down_until: Mutex::new(Instant::now()),
            entropy: random::fork(),
            observer: Mutex::new(observer),
        })
    }

    /// Returns the committed rows of a query.
    pub(crate) fn query<T>(&self, sql: &str, decode: impl Fn(&rusqlite::Row<'_>) -> T) -> Vec<T> {
        let observer = lock(&self.observer);
        let mut statement = observer.prepare_cached(sql).unwrap();
        statement.query_map([], |row| Ok(decode(row))).unwrap().map(Result::unwrap).collect()
    }

    pub(crate) fn column<T: FromSql>(&self, sql: &str) -> Vec<T> {
        self.query(sql, |row| row.get_unwrap(0))
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let mut copy = rusqlite::Connection::open_in_memory().unwrap();
        copy_all(&lock(&self.observer), &mut copy);
        Snapshot { copy, last_commit: self.column::<i64>(LAST_COMMIT)[0] as u64 }
    }

    /// Ends all sessions, and loses every commit after the snapshot.
    pub(crate) fn restore(&self, snapshot: &Snapshot) {
        self.close_connections();
        copy_all(&snapshot.copy, &mut lock(&self.observer));
        self.history.roll_back(self.node, snapshot.last_commit);
    }

    /// Ends all sessions, and refuses new ones for `outage`.
    pub(crate) fn fail_over(&self, outage: Duration) {
        self.end_sessions();
        self.timeline.fetch_add(1, Ordering::Relaxed);
        *lock(&self.down_until) = Instant::now() + outage;
    }

    /// Ends all sessions, and makes later ones open new connections, which see the current schema.
    pub(crate) fn close_connections(&self) {
        self.end_sessions();
        lock(&self.spare_connections).clear();
    }

    fn end_sessions(&self) {
        let sessions = lock(&self.sessions).clone();
        sessions.iter().for_each(|session| self.end(session));
    }

    pub(super) fn is_down(&self) -> bool {
        Instant::now() < *lock(&self.down_until)
    }

    pub(super) fn lock_holder(&self) -> Option<Arc<Process>> {
        lock(&self.lock_holder).as_ref().map(|session| session.process.clone())
    }

    /// Records whether `session` has the write lock, and wakes the waiters if it has released it.
    pub(super) fn set_locked(&self, session: &Arc<Session>, has_lock: bool) {
        let mut holder = lock(&self.lock_holder);
        if has_lock {
            *holder = Some(session.clone());
        } else if holder.take_if(|holder| holder.number == session.number).is_some() {
            self.unlocked.notify_waiters();
        }
    }

    pub(super) fn begin(self: &Arc<Self>, process: Arc<Process>, setup: &str) -> Arc<Session> {
        let spare = {
            let mut spares = lock(&self.spare_connections);
            spares.iter().position(|it| it.setup == setup).map(|index| spares.swap_remove(index))
        };
        let session = Arc::new(Session {
            number: self.next_session.fetch_add(1, Ordering::Relaxed),
            process,
            connection: Mutex::new(Some(spare.unwrap_or_else(|| self.open_connection(setup)))),
            idle_since: Mutex::default(),
            ended: CancellationToken::new(),
        });
        lock(&self.sessions).push(session.clone());
        session
    }

    /// Ends a session, and rolls back its transaction.
    pub(super) fn end(&self, session: &Arc<Session>) {
        let Some(mut connection) = lock(&session.connection).take() else { return };
        if !connection.sqlite.raw().is_autocommit() {
            connection.sqlite.raw().execute_batch("ROLLBACK").unwrap();
        }
        lock(&connection.changes).clear();
        lock(&self.spare_connections).push(connection);
        lock(&self.sessions).retain(|other| other.number != session.number);
        self.set_locked(session, false);
        session.ended.cancel();
    }

    fn terminate_writer(&self, stalled_for: Duration, of_process: Option<u32>) -> Option<i64> {
        let holder = lock(&self.lock_holder).clone()?;
        let is_stalled = lock(&holder.idle_since).is_some_and(|it| it.elapsed() >= stalled_for);
        (is_stalled || of_process == Some(holder.process.id)).then(|| {
            event!("terminated session" => "of {}", holder.process);
            self.end(&holder);
            holder.number
        })
    }

    fn open_connection(self: &Arc<Self>, setup: &str) -> Connection {
        // SQLite's own waiting would block the thread on which the lock's holder runs.
        let busy_timeout = Duration::ZERO;
        let setup = setup.to_owned();
        let settings = SqliteSettings { path: self.path.clone(), busy_timeout, setup };
        let mut sqlite = SqliteConnection::open(&settings).unwrap();
        let raw = sqlite.raw();
        self.define(raw, "unixepoch", 2, |it, _| it.machine.now_micros() as f64 / 1e6);
        self.define(raw, "randomblob", 1, |it, _| it.entropy.bytes::<16>().to_vec());
        if self.is_server {
            self.define(raw, "timeline", 0, |it, _| it.timeline.load(Ordering::Relaxed));
            self.define(raw, "is_synchronous", 0, |it, _| {
                it.is_synchronous.load(Ordering::Relaxed)
            });
            self.define(raw, "terminate_writer", 2, |it, arguments| {
                let millis: u32 = arguments.get(0).unwrap();
                it.terminate_writer(Duration::from_millis(millis.into()), arguments.get(1).unwrap())
            });
        }
        let changes = changes::record(raw);
        Connection { sqlite, changes, setup: settings.setup }
    }

    fn define<T: ToSql + 'static>(
        self: &Arc<Self>,
        connection: &rusqlite::Connection,
        name: &str,
        arguments: i32,
        function: fn(&Self, &Context<'_>) -> T,
    ) {
        let database = self.clone();
        let call = move |context: &mut Context<'_>| Ok(function(&database, context));
        connection
            .create_scalar_function(name, arguments, FunctionFlags::SQLITE_UTF8, call)
            .unwrap();
    }
}

fn copy_all(from: &rusqlite::Connection, to: &mut rusqlite::Connection) {
    let result = Backup::new(from, to).unwrap().step(-1).unwrap();
    assert_eq!(result, rusqlite::backup::StepResult::Done);
}
