//! Runs the statements of one database session, with delays and faults. Each session has a task of
//! its own, so a statement that was sent can outlive its caller.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::tasks::lock;
use quorate_storage::simulation::{Outcome, Request, Requests, SqliteConnection, SqliteSettings};
use rusqlite::TransactionState;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::database::{Database, Session};
use super::process::{Machine, Process};
use crate::history::Writer;
use crate::history::changes::Change;
use crate::random;
use crate::trace::event;

/// The time after which the PostgreSQL driver gives up on a silent server.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The time after which the server ends a session that waits for its client in a transaction.
const IDLE_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn open(
    database: Arc<Database>,
    process: Arc<Process>,
    settings: SqliteSettings,
) -> io::Result<Requests> {
    random::delay(database.max_delay_millis * 3).await;
    database.network.opened(&process.machine, &database.machine).await;
    database.network.opened(&database.machine, &process.machine).await;
    if database.is_down() {
        sleep(Duration::from_millis(1)).await;
        return Err(ErrorKind::ConnectionRefused.into());
    }
    let (sender, requests) = mpsc::unbounded_channel();
    let session = database.begin(process, &settings.setup);
    let server = Server { database, session, busy_timeout: settings.busy_timeout };
    tokio::spawn(async move {
        let session = &server.session;
        tokio::select! {
            biased;
            () = session.ended.cancelled() => {}
            () = session.process.died(), if !server.database.is_server => {}
            () = server.serve(requests) => {}
        }
        server.database.end(session);
    });
    Ok(sender)
}

/// Opens a database that only one connection uses. It has no faults.
pub(super) fn open_private(settings: &SqliteSettings) -> io::Result<Requests> {
    let mut connection = SqliteConnection::open(settings).map_err(io::Error::other)?;
    let (sender, mut requests) = mpsc::unbounded_channel::<Request>();
    tokio::spawn(async move {
        while let Some(mut request) = requests.recv().await {
            request.run(&mut connection);
            request.respond();
        }
    });
    Ok(sender)
}

/// How a session ends early.
enum End {
    /// Both sides notice.
    Broken,
    /// The client has given up on the server, which does not notice.
    Abandoned,
}

struct Server {
    database: Arc<Database>,
    session: Arc<Session>,
    busy_timeout: Duration,
}

impl Server {
    async fn serve(&self, mut requests: UnboundedReceiver<Request>) {
        let client = &self.session.process.machine;
        loop {
            let next = match self.idle_deadline() {
                Some(deadline) => timeout_at(deadline, requests.recv()).await,
                None => Ok(requests.recv().await),
            };
            let end = match next {
                Ok(Some(request)) => self.handle(request).await.err(),
                Ok(None) if self.database.network.is_open(client, &self.database.machine) => return,
                Ok(None) => Some(End::Abandoned),
                Err(_) => Some(End::Broken),
            };
            match end {
                None => {}
                Some(End::Broken) => return,
                Some(End::Abandoned) => break,
            }
        }
        drop(requests);
        if let Some(deadline) = self.idle_deadline() {
            sleep_until(deadline).await;
        }
    }

    /// Returns when the server ends the session unless a request arrives.
    fn idle_deadline(&self) -> Option<Instant> {
        let in_transaction = !lock(&self.session.connection).as_mut()?.sqlite.raw().is_autocommit();
        let since = (*lock(&self.session.idle_since))?;
        (self.database.is_server && in_transaction).then_some(since + IDLE_TRANSACTION_TIMEOUT)
    }

    async fn handle(&self, mut request: Request) -> Result<(), End> {
        let client = &self.session.process.machine;
        self.transmit(client, &self.database.machine).await?;
        *lock(&self.session.idle_since) = None;
        let is_failing = self.is_failing(&request);
        if request.sql() == "COMMIT" {
            self.commit(&mut request).await?;
        } else if is_failing {
            event!("failed write" => "of {}", self.session.process);
        } else {
            self.execute(&mut request).await?;
        }
        *lock(&self.session.idle_since) = Some(Instant::now());
        self.transmit(&self.database.machine, client).await?;
        if is_failing {
            request.fail_with_full_disk();
        } else {
            request.respond();
        }
        Ok(())
    }

    async fn transmit(&self, from: &Machine, to: &Machine) -> Result<(), End> {
        if !self.database.is_server {
            return self.client_runs().await;
        }
        random::delay(self.database.max_delay_millis).await;
        let network = &self.database.network;
        if network.is_open(from, to) {
            return Ok(());
        }
        timeout(SILENCE_TIMEOUT, network.opened(from, to)).await.map_err(|_| End::Abandoned)
    }

    /// Waits while a process is paused that runs SQLite itself.
    async fn client_runs(&self) -> Result<(), End> {
        let runs = self.database.is_server || self.session.process.resumed().await;
        runs.then_some(()).ok_or(End::Broken)
    }

    fn is_failing(&self, request: &Request) -> bool {
        let is_write =
            ["INSERT", "UPDATE", "DELETE"].iter().any(|it| request.sql().starts_with(it));
        is_write && random::chance(lock(&self.database.faults).failed_write)
    }

    /// Commits, and injects the faults for which the moment of a commit is the worst one.
    async fn commit(&self, request: &mut Request) -> Result<(), End> {
        let process = &self.session.process;
        let has_work = lock(&self.session.connection)
            .as_ref()
            .is_some_and(|connection| lock(&connection.changes).iter().any(Change::is_fenced));
        if !has_work {
            return self.execute(request).await;
        }
        let faults = *lock(&self.database.faults);
        let is_before = random::chance(500);
        if random::chance(faults.slow_commit) {
            let delay = random::millis(10..=random::pick(&[300, 300, 3_000]));
            event!("slow commit" => "of {process} takes {delay:?}");
            sleep(delay).await;
        } else {
            sleep(random::millis(1..=3)).await;
        }
        self.client_runs().await?;
        if !is_before {
            self.execute(request).await?;
        }
        let when = if is_before { "before" } else { "after" };
        if random::chance(faults.crash_at_commit) {
            event!("crash at commit" => "{process}, just {when}");
            process.kill();
            return Err(End::Broken);
        } else if random::chance(faults.broken_commit) {
            event!("broken commit" => "of {process}, just {when}");
            let is_noticed = !self.database.is_server || random::chance(500);
            *lock(&self.session.idle_since) = Some(Instant::now());
            return Err(if is_noticed { End::Broken } else { End::Abandoned });
        } else if random::chance(faults.pause_at_commit) {
            let duration = random::millis(200..=5_000);
            event!("pause at commit" => "{process} for {duration:?}, just {when}");
            process.pause(duration);
            if is_before {
                // The process has not sent its commit yet.
                *lock(&self.session.idle_since) = Some(Instant::now());
                process.resumed().await.then_some(()).ok_or(End::Broken)?;
            }
        }
        if is_before {
            self.execute(request).await?;
        }
        Ok(())
    }

    /// Runs a request, and waits for the write lock as long as SQLite would.
    async fn execute(&self, request: &mut Request) -> Result<(), End> {
        let deadline = Instant::now() + self.busy_timeout;
        while self.attempt(request)? == Outcome::Locked && Instant::now() < deadline {
            let _ = timeout_at(deadline, self.database.unlocked.notified()).await;
            self.client_runs().await?;
        }
        Ok(())
    }

    fn attempt(&self, request: &mut Request) -> Result<Outcome, End> {
        let database = &self.database;
        let mut connection = lock(&self.session.connection);
        let connection = connection.as_mut().ok_or(End::Broken)?;
        let earlier_changes = lock(&connection.changes).len();
        let outcome = request.run(&mut connection.sqlite);
        let raw = connection.sqlite.raw();
        let mut changes = lock(&connection.changes);
        if outcome != Outcome::Succeeded {
            changes.truncate(earlier_changes);
        }
        if raw.is_autocommit() {
            let changes = std::mem::take(&mut *changes);
            if outcome == Outcome::Succeeded && request.sql() != "ROLLBACK" && !changes.is_empty() {
                let process = &self.session.process;
                if changes.iter().any(|change| matches!(change, Change::Flow(_))) {
                    database.flow_committed.notify_waiters();
                }
                let writer =
                    Writer { name: process, id: process.id, is_command: process.is_command };
                database.history.commit(database.node, &writer, raw, changes);
            }
        }
        let has_lock = raw.transaction_state(Some("main")) == Ok(TransactionState::Write);
        database.set_locked(&self.session, has_lock);
        Ok(outcome)
    }
}
