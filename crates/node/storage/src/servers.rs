//! Selects among the PostgreSQL servers of a database URL, and detects that a server has failed.
//!
//! [`Servers::connect`] tries all servers concurrently. Every promotion starts a new *timeline*, so
//! a primary on an older timeline than another has been replaced, even if it still accepts writes.
//! A [`Watchdog`] fails the requests of a session whose server was replaced or has gone silent.
//!
//! This module runs no statements for callers and does not pool connections.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::info;

use crate::driver::postgres::{Login, PostgresSession};
use crate::error::{DriverError, SqlResult};
use crate::options::{ServerAddress, ServerType};
use crate::running_time::timeout_while_running;

/// The interval between attempts to reach a server, and between checks for a promotion.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long to wait for a better server once an acceptable one has responded.
const SELECTION_GRACE: Duration = Duration::from_millis(300);

/// An SQL expression for a primary's timeline, as hexadecimal text. It is null on a standby.
pub(crate) const TIMELINE: &str =
    "CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8) END";

/// Parses the value of [`TIMELINE`].
pub(crate) fn parse_timeline(digits: Option<String>) -> Option<u32> {
    u32::from_str_radix(&digits?, 16).ok()
}

/// The servers that a database URL lists.
pub(crate) struct Servers {
    servers: Vec<ServerAddress>,
    login: Login,
    /// The highest timeline seen on any primary. It stays 0 if there is only one server.
    newest_timeline: watch::Sender<u32>,
    silence_timeout: Duration,
    response_timeout: Duration,
}

/// The properties of a new session.
#[derive(Clone, Copy)]
pub(crate) struct SessionSettings<'a> {
    pub(crate) application_name: &'a str,
    /// SQL statements that configure the session. They are not startup parameters, which connection
    /// poolers reject.
    pub(crate) setup: &'a str,
}

/// An open session on one of the servers.
pub(crate) struct Session {
    pub(crate) connection: PostgresSession,
    pub(crate) watchdog: Watchdog,
}

/// Fails the requests of one session once its server is replaced or silent.
pub(crate) struct Watchdog {
    servers: Arc<Servers>,
    /// The index of the session's server.
    server: usize,
    is_standby: bool,
    timeline: Option<u32>,
    /// The server process and the server's start time, which together identify the session.
    backend: (i64, i64),
}

impl Servers {
    /// See [`Options`](crate::Options) for `silence_timeout`. No request may take longer than
    /// `response_timeout`.
    pub(crate) fn new(
        servers: Vec<ServerAddress>,
        login: Login,
        silence_timeout: Duration,
        response_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            servers,
            login,
            newest_timeline: watch::Sender::new(0),
            silence_timeout,
            response_timeout,
        })
    }

    /// Opens a session on a server of the `target` type. Fails as soon as every server has failed
    /// once, or after `limit`. Until then, servers that have failed are retried, so that a silent
    /// server does not hide the promotion of another.
    pub(crate) fn connect<'a>(
        self: &'a Arc<Self>,
        target: ServerType,
        settings: SessionSettings<'a>,
        limit: Duration,
    ) -> BoxFuture<'a, SqlResult<Session>> {
        Box::pin(async move {
            let mut deadline = Instant::now() + limit;
            let mut attempts = FuturesUnordered::new();
            let mut failures = Vec::new();
            for server in 0..self.servers.len() {
                attempts.push(self.attempt(server, settings, Duration::ZERO));
                failures.push(None);
            }
            let mut fallback = None;
            while let Ok(Some((server, attempt))) = timeout_at(deadline, attempts.next()).await {
                failures[server] = Some(match attempt {
                    Err(error) => error,
                    Ok(session) if session.watchdog.is_replaced() => replaced_error(),
                    Ok(session) if session.watchdog.is_standby == target.prefers_standby() => {
                        return Ok(session);
                    }
                    Ok(session) => {
                        let error = match session.watchdog.is_standby {
                            true => unsuitable("the server is a read-only standby"),
                            false => unsuitable("the server is a primary, not a standby"),
                        };
                        if target.accepts_either() {
                            deadline = deadline.min(Instant::now() + SELECTION_GRACE);
                            fallback = Some(session);
                        } else {
                            session.connection.close().await;
                        }
                        error
                    }
                });
                if failures.iter().all(Option::is_some) {
                    break;
                }
                attempts.push(self.attempt(server, settings, POLL_INTERVAL));
            }
            fallback.ok_or_else(|| self.combine(failures))
        })
    }

    fn attempt<'a>(
        self: &'a Arc<Self>,
        server: usize,
        settings: SessionSettings<'a>,
        delay: Duration,
    ) -> BoxFuture<'a, (usize, SqlResult<Session>)> {
        Box::pin(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            (server, self.open(server, settings).await)
        })
    }

    fn open<'a>(
        self: &'a Arc<Self>,
        server: usize,
        settings: SessionSettings<'a>,
    ) -> BoxFuture<'a, SqlResult<Session>> {
        Box::pin(async move {
            let address = &self.servers[server];
            let opened = PostgresSession::open(address, &self.login, settings.application_name);
            let mut connection = opened.await?;
            // Some managed services lack the WAL functions. They have a single address.
            let timeline = match self.servers.len() {
                1 => "CAST(NULL AS TEXT)",
                _ => TIMELINE,
            };
            let setup = settings.setup;
            let sql = format!(
                "{setup} SELECT pg_is_in_recovery(), {timeline}, pg_backend_pid(), {SERVER_START}"
            );
            let row = connection.last_row(&sql).await?;
            let number = |column| {
                let number = text(&row, column).and_then(|digits| digits.parse().ok());
                number.ok_or_else(|| DriverError::Protocol("the session has no identity".into()))
            };
            let watchdog = Watchdog {
                servers: Arc::clone(self),
                server,
                is_standby: text(&row, 0).is_some_and(|value| value == "t"),
                timeline: parse_timeline(text(&row, 1)),
                backend: (number(2)?, number(3)?),
            };
            self.observe(server, watchdog.timeline);
            Ok(Session { connection, watchdog })
        })
    }

    /// Merges the errors of all servers, where `None` stands for a silent one. An error that
    /// waiting cannot fix, such as a wrong password, takes precedence.
    fn combine(&self, failures: Vec<Option<DriverError>>) -> DriverError {
        let mut reasons = Vec::new();
        for (server, failure) in failures.into_iter().enumerate() {
            let error = failure.unwrap_or_else(DriverError::response_timeout);
            if self.servers.len() == 1 || !error.is_unavailable() {
                return error;
            }
            reasons.push(format!("{}: {error}", self.address(server)));
        }
        unsuitable(&reasons.join("; "))
    }

    fn address(&self, server: usize) -> String {
        let ServerAddress { host, port } = &self.servers[server];
        quorate_runtime::net::join(host, port)
    }

    fn observe(&self, server: usize, timeline: Option<u32>) {
        let Some(timeline) = timeline else { return };
        self.newest_timeline.send_if_modified(|newest| {
            let is_newer = timeline > *newest;
            if is_newer {
                let server = self.address(server);
                info!(server, timeline, "found the primary database server");
                *newest = timeline;
            }
            is_newer
        });
    }

    /// Briefly asks every server for its timeline, so that a former primary that responds first is
    /// not mistaken for the current one.
    pub(crate) async fn survey(self: &Arc<Self>) {
        if self.servers.len() > 1 {
            let mut attempts = Vec::new();
            for server in 0..self.servers.len() {
                attempts.push(self.open(server, MONITOR));
            }
            let _ = timeout(SELECTION_GRACE, join_all(attempts)).await;
        }
    }

    /// Polls every server for a promotion until the future is dropped. Returns at once if there is
    /// only one server.
    pub(crate) async fn watch(self: &Arc<Self>) {
        if self.servers.len() > 1 {
            let mut watchers = Vec::new();
            for server in 0..self.servers.len() {
                watchers.push(self.watch_server(server));
            }
            join_all(watchers).await;
        }
    }

    async fn watch_server(self: &Arc<Self>, server: usize) {
        let limit = self.silence_timeout;
        let sql = format!("SELECT {TIMELINE}");
        loop {
            if let Ok(Ok(mut session)) = timeout(limit, self.open(server, MONITOR)).await {
                loop {
                    let row = session.connection.last_row(&sql);
                    let Ok(Ok(row)) = timeout(limit, row).await else {
                        break;
                    };
                    self.observe(server, parse_timeline(text(&row, 0)));
                    sleep(POLL_INTERVAL).await;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// An SQL expression for the server's start time, in microseconds.
const SERVER_START: &str =
    "CAST(extract(epoch FROM pg_postmaster_start_time()) * 1000000 AS BIGINT)";

/// The settings of a session that only observes a server.
const MONITOR: SessionSettings<'static> =
    SessionSettings { application_name: "quorate monitor", setup: "" };

impl Watchdog {
    /// Returns whether another server has been promoted in place of this session's server.
    pub(crate) fn is_replaced(&self) -> bool {
        let newest = *self.servers.newest_timeline.borrow();
        self.timeline.is_some_and(|timeline| timeline < newest)
    }

    /// Returns whether the server process of `other` is the same as this session's.
    pub(crate) fn shares_backend_with(&self, other: &Self) -> bool {
        self.backend == other.backend
    }

    /// Awaits the response to a request, unless the server is replaced or silent first. After such
    /// an error, the request may still take effect and the connection must be discarded.
    pub(crate) async fn guard<T>(
        &self,
        response: impl Future<Output = SqlResult<T>>,
    ) -> SqlResult<T> {
        let mut newest_timeline = self.servers.newest_timeline.subscribe();
        let replaced =
            async { while !self.is_replaced() && newest_timeline.changed().await.is_ok() {} };
        let silent = async {
            sleep(self.servers.silence_timeout).await;
            while self.is_working().await {
                sleep(self.servers.silence_timeout).await;
            }
        };
        tokio::select! {
            biased;
            () = replaced => Err(replaced_error()),
            response = timeout_while_running(self.servers.response_timeout, response) => {
                response.unwrap_or_else(|| Err(DriverError::response_timeout()))
            }
            () = silent => Err(DriverError::response_timeout()),
        }
    }

    /// Checks on a second connection that the server is still working on this session's request. A
    /// plain timeout could not distinguish a slow statement from a server that has disappeared.
    fn is_working(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let (pid, started) = self.backend;
            let limit = self.servers.silence_timeout;
            let sql = format!(
                "SELECT COUNT(*) > 0 FROM pg_stat_activity
                 WHERE pid = {pid} AND {SERVER_START} = {started} AND (state NOT LIKE 'idle%'
                     OR state_change > clock_timestamp() - INTERVAL '{} ms') IS NOT FALSE",
                limit.as_millis() / 2
            );
            let check = async {
                let mut connection = self.servers.open(self.server, MONITOR).await?.connection;
                let row = connection.last_row(&sql).await?;
                connection.close().await;
                SqlResult::Ok(text(&row, 0).is_some_and(|value| value == "t"))
            };
            match timeout_while_running(limit, check).await {
                Some(Ok(is_working)) => is_working,
                // A server that rejects the connection, for example at its limit, is not silent.
                Some(Err(error)) => matches!(error, DriverError::Postgres { .. }),
                None => false,
            }
        })
    }
}

/// Returns the value in a column, or `None` if it is null.
fn text(row: &tokio_postgres::SimpleQueryRow, column: usize) -> Option<String> {
    row.try_get(column).ok()?.map(str::to_owned)
}

fn unsuitable(reason: &str) -> DriverError {
    io::Error::new(ErrorKind::NotConnected, reason).into()
}

fn replaced_error() -> DriverError {
    unsuitable("the server is a former primary: another server has been promoted since")
}
