//! A session on a PostgreSQL server, with its cache of prepared statements.
//!
//! No task serves the socket. Each request polls it, so dropping the session closes it at once.

mod cork;
mod tls;

use std::error::Error as _;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, iter};

use bytes::BytesMut;
use futures::TryStreamExt as _;
use futures::future::maybe_done;
use hashlink::LruCache;
use quorate_runtime::tasks::error_chain;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::tls::NoTlsStream;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{
    AsyncMessage, Client, NoTls, Row, SimpleQueryMessage, SimpleQueryRow, Statement,
};
use tracing::warn;

use self::cork::{Cork, CorkedSocket};
pub(crate) use self::tls::TlsSettings;
use super::{STATEMENT_CACHE, Value};
use crate::error::{DriverError, SqlResult};
use crate::options::ServerAddress;

/// The oldest major version of PostgreSQL with `gen_random_uuid`. `scripts/test-postgres` tests it.
const OLDEST_VERSION: u32 = 13;

/// The settings of a login that are the same for all servers of a database.
pub(crate) struct Login {
    pub(crate) database: String,
    /// `None` selects the name of the operating system's user.
    pub(crate) user: Option<String>,
    pub(crate) password: Option<quorate_runtime::Secret>,
    pub(crate) tls: TlsSettings,
}

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// An open session. A request whose future is dropped may still take effect, and delays the next.
pub(crate) struct PostgresSession {
    client: Client,
    socket: Socket,
    cork: Cork,
    statements: LruCache<Arc<str>, Statement>,
}

/// A statement and its parameters.
pub(crate) struct Request {
    pub(crate) sql: Arc<str>,
    pub(crate) parameters: Vec<Parameter>,
}

/// A request whose statement the server has prepared.
pub(crate) struct PreparedRequest(Statement, Vec<Parameter>);

/// The driver's side of a connection.
struct Socket {
    /// `None` once the connection has ended.
    connection: Option<Box<tokio_postgres::Connection<Box<dyn Stream>, NoTlsStream>>>,
    /// The error for a request that the server will report as successful.
    failure: Option<DriverError>,
}

impl Socket {
    /// Exchanges data with the server until `request` finishes.
    async fn run<T>(
        &mut self,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> SqlResult<T> {
        let mut request = pin!(request);
        let mut cause = None;
        let result = poll_fn(|context| {
            if let Poll::Ready(result) = request.as_mut().poll(context) {
                return Poll::Ready(result);
            }
            if let Poll::Ready(error) = self.poll_until_closed(context) {
                cause = error;
            }
            Poll::Pending
        });
        let result = result.await;
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        match result {
            Ok(value) => Ok(value),
            Err(error) if error.is_closed() => Err(cause.unwrap_or(error).into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Drives the connection until it ends, and returns its error, if any. It is then dropped, which
    /// wakes and fails the pending requests.
    fn poll_until_closed(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<tokio_postgres::Error>> {
        let Some(connection) = &mut self.connection else { return Poll::Ready(None) };
        let end = loop {
            match std::task::ready!(connection.poll_message(context)) {
                Some(Ok(AsyncMessage::Notice(notice)))
                    if notice.parsed_severity() == Some(Severity::Warning) =>
                {
                    match unreplicated_commit(&notice) {
                        Some(error) => self.failure = Some(error),
                        None => warn!("PostgreSQL: {}", notice.message()),
                    }
                }
                Some(Ok(_)) => {}
                Some(Err(error)) => break Some(error),
                None => break None,
            }
        };
        self.connection = None;
        Poll::Ready(end)
    }
}

/// Returns an error if `warning` reports that a commit has stopped waiting for the synchronous
/// standby, as it does after `pg_cancel_backend`. A failover could lose that commit, so its outcome
/// is as unknown as after a broken connection.
fn unreplicated_commit(warning: &DbError) -> Option<DriverError> {
    // The warning has no SQLSTATE of its own, and its text depends on `lc_messages`.
    (warning.routine() == Some("SyncRepWaitForLSN")).then(|| DriverError::Postgres {
        code: SqlState::TRANSACTION_RESOLUTION_UNKNOWN.code().to_owned(),
        message: warning.message().to_owned(),
        constraint: None,
    })
}

impl PostgresSession {
    /// Connects and logs in. Cancellation-safe.
    pub(crate) async fn open(
        server: &ServerAddress,
        login: &Login,
        application_name: &str,
    ) -> SqlResult<Self> {
        let address = quorate_runtime::net::join(&server.host, server.port);
        let tcp = quorate_runtime::net::connect(&address).await?;
        tcp.set_nodelay(true)?;
        let cork = Cork::default();
        let stream =
            login.tls.negotiate(CorkedSocket::new(tcp, cork.clone()), &server.host).await?;
        let mut config = tokio_postgres::Config::new();
        config.dbname(&login.database).application_name(application_name);
        // The stream is already encrypted if it has to be.
        config.ssl_mode(SslMode::Disable);
        if let Some(user) = &login.user {
            config.user(user);
        }
        // The server's rejection of an empty password is clearer than the driver's error.
        config.password(login.password.as_ref().map_or("", |password| password.expose()));
        let (client, connection) = config.connect_raw(stream, NoTls).await.map_err(login_error)?;
        if let Some(version) = connection.parameter("server_version") {
            check_version(version)?;
        }
        let socket = Socket { connection: Some(Box::new(connection)), failure: None };
        Ok(Self { client, socket, cork, statements: LruCache::new(STATEMENT_CACHE) })
    }

    fn cached(&mut self, sql: &str, parameters: &[Parameter]) -> Option<Statement> {
        let statement = self.statements.get(sql)?;
        let types = parameters.iter().map(Parameter::sql_type);
        statement.params().iter().cloned().eq(types).then(|| statement.clone())
    }

    async fn prepare(&mut self, sql: &str, parameters: &[Parameter]) -> SqlResult<Statement> {
        if let Some(statement) = self.cached(sql, parameters) {
            return Ok(statement);
        }
        let types = Vec::from_iter(parameters.iter().map(Parameter::sql_type));
        let statement = self.socket.run(Box::pin(self.client.prepare_typed(sql, &types))).await?;
        if statement.params().len() != types.len() {
            return Err(DriverError::invalid("a parameter of the statement has no value"));
        }
        self.statements.insert(sql.into(), statement.clone());
        Ok(statement)
    }

    /// Returns the request unchanged if its statement is not prepared yet.
    pub(crate) fn find_prepared(&mut self, request: Request) -> Result<PreparedRequest, Request> {
        match self.cached(&request.sql, &request.parameters) {
            Some(statement) => Ok(PreparedRequest(statement, request.parameters)),
            None => Err(request),
        }
    }

    pub(crate) async fn prepare_request(&mut self, request: Request) -> SqlResult<PreparedRequest> {
        let statement = self.prepare(&request.sql, &request.parameters).await?;
        Ok(PreparedRequest(statement, request.parameters))
    }

    /// Fails if the server is known to have closed the connection. It sends nothing, and never waits.
    pub(crate) async fn check_open(&mut self) -> SqlResult<()> {
        match poll_fn(|context| Poll::Ready(self.socket.poll_until_closed(context))).await {
            Poll::Pending => Ok(()),
            Poll::Ready(cause) => Err(cause.map_or_else(closed, Into::into)),
        }
    }

    /// Sends all `requests` in one write to the socket, and returns the result of each. The server
    /// runs them in order, and continues after a failure.
    pub(crate) async fn pipeline(
        &mut self,
        requests: Vec<PreparedRequest>,
    ) -> SqlResult<Vec<SqlResult<Vec<Row>>>> {
        let Self { client, socket, cork, .. } = self;
        let client = &*client;
        let query = |PreparedRequest(statement, parameters)| {
            Box::pin(maybe_done(async move {
                client.query_raw(&statement, parameters).await?.try_collect::<Vec<_>>().await
            }))
        };
        let mut queries = Vec::from_iter(requests.into_iter().map(query));
        // The first poll of a query passes its request to the driver.
        let mut poll_all = |context: &mut Context<'_>| {
            let polls = queries.iter_mut().map(|query| query.as_mut().poll(context));
            match polls.filter(Poll::is_pending).count() {
                0 => Poll::Ready(Ok(())),
                _ => Poll::Pending,
            }
        };
        let sending = poll_fn(|context| {
            let _ = poll_all(context);
            let _ = cork.hold(|| socket.poll_until_closed(context));
            Poll::Ready(())
        });
        sending.await;
        socket.run(poll_fn(poll_all)).await?;
        let results = queries.iter_mut().filter_map(|query| query.as_mut().take_output());
        Ok(results.map(|result| result.map_err(Into::into)).collect())
    }

    /// Runs a statement and returns the number of affected rows.
    pub(crate) async fn execute(
        &mut self,
        sql: &str,
        parameters: Vec<Parameter>,
    ) -> SqlResult<u64> {
        let statement = self.prepare(sql, &parameters).await?;
        self.socket.run(self.client.execute_raw(&statement, parameters)).await
    }

    /// Runs a statement and returns its rows.
    pub(crate) async fn fetch(
        &mut self,
        sql: &str,
        parameters: Vec<Parameter>,
    ) -> SqlResult<Vec<Row>> {
        let statement = self.prepare(sql, &parameters).await?;
        let client = &self.client;
        let rows = async { client.query_raw(&statement, parameters).await?.try_collect().await };
        self.socket.run(rows).await
    }

    /// Runs a query and passes its rows to `visit` as they arrive, until `visit` fails.
    pub(crate) async fn for_each_row<E>(
        &mut self,
        sql: &str,
        mut visit: impl FnMut(Row) -> Result<(), E>,
    ) -> SqlResult<Result<(), E>> {
        let statement = self.prepare(sql, &[]).await?;
        let started = self.client.query_raw(&statement, iter::empty::<Parameter>());
        let mut rows = pin!(self.socket.run(started).await?);
        while let Some(row) = self.socket.run(rows.try_next()).await? {
            if let Err(error) = visit(row) {
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }

    /// Runs statements without preparing them.
    pub(crate) async fn script(&mut self, sql: &str) -> SqlResult<()> {
        self.socket.run(self.client.batch_execute(sql)).await
    }

    /// Runs statements without preparing them, and returns the last row, whose values are text.
    pub(crate) async fn last_row(&mut self, sql: &str) -> SqlResult<SimpleQueryRow> {
        let messages = self.socket.run(self.client.simple_query(sql)).await?;
        let last = messages.into_iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        last.ok_or_else(DriverError::no_row)
    }

    /// Waits until the server has responded to all earlier requests and to an empty one.
    pub(crate) async fn ping(&mut self) -> SqlResult<()> {
        self.socket.run(self.client.check_connection()).await
    }

    /// Ends the session so that the server logs no lost connection. It never waits for the server.
    pub(crate) async fn close(self) {
        let Self { client, mut socket, statements, .. } = self;
        // In this order, the driver sends only the termination message.
        drop(client);
        drop(statements);
        poll_fn(|context| Poll::Ready(socket.poll_until_closed(context).is_ready())).await;
    }
}

impl From<tokio_postgres::Error> for DriverError {
    fn from(error: tokio_postgres::Error) -> Self {
        if let Some(rejection) = error.as_db_error() {
            let code = rejection.code().code().to_owned();
            // The code of the function `quorate_require_rows`.
            if code == "QR001" {
                return Self::UnmetCondition;
            }
            let message = rejection.message().to_owned();
            let constraint = rejection.constraint().map(Box::from);
            return Self::Postgres { code, message, constraint };
        }
        if error.is_closed() {
            return closed();
        }
        match error.source().and_then(|source| source.downcast_ref::<io::Error>()) {
            Some(cause) => io::Error::new(cause.kind(), error_chain(cause)).into(),
            None => Self::Protocol(error_chain(&error)),
        }
    }
}

/// Rejects a server whose `server_version`, such as `11.5 (Debian 11.5-1)`, is too old.
fn check_version(version: &str) -> SqlResult<()> {
    let major = version.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    if major.parse::<u32>().is_ok_and(|major| major < OLDEST_VERSION) {
        return Err(DriverError::Settings(format!(
            "the server runs PostgreSQL {version}, but Quorate needs PostgreSQL {OLDEST_VERSION} \
             or later"
        )));
    }
    Ok(())
}

/// The driver also uses I/O errors for a failed SCRAM exchange, and for a failed lookup of the
/// operating system's user name.
fn login_error(error: tokio_postgres::Error) -> DriverError {
    match error.into() {
        DriverError::Io(error)
            if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound) =>
        {
            DriverError::Settings(format!("the login failed: {error}"))
        }
        other => other,
    }
}

fn closed() -> DriverError {
    io::Error::new(ErrorKind::ConnectionAborted, "the server closed the connection").into()
}

/// A bind parameter: one value, or one column of a multi-row statement's input.
pub(crate) enum Parameter {
    Scalar(Value),
    Ints(Vec<Option<i64>>),
    Texts(Vec<Option<String>>),
    Bytes(Vec<Option<Vec<u8>>>),
}

impl Parameter {
    fn sql_type(&self) -> Type {
        match self {
            Self::Scalar(Value::Int(_)) => Type::INT8,
            Self::Scalar(Value::Text(_)) => Type::TEXT,
            Self::Scalar(Value::Bytes(_)) => Type::BYTEA,
            Self::Ints(_) => Type::INT8_ARRAY,
            Self::Texts(_) => Type::TEXT_ARRAY,
            Self::Bytes(_) => Type::BYTEA_ARRAY,
        }
    }
}

/// Omits the value, because the driver logs all parameters at the debug level.
impl fmt::Debug for Parameter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.sql_type())
    }
}

impl ToSql for Parameter {
    fn to_sql(
        &self,
        sql_type: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        match self {
            Self::Scalar(Value::Int(value)) => value.to_sql(sql_type, out),
            Self::Scalar(Value::Text(value)) => value.to_sql(sql_type, out),
            Self::Scalar(Value::Bytes(value)) => value.to_sql(sql_type, out),
            Self::Ints(values) => values.to_sql(sql_type, out),
            Self::Texts(values) => values.to_sql(sql_type, out),
            Self::Bytes(values) => values.to_sql(sql_type, out),
        }
    }

    /// Each statement is prepared with the types of its parameters.
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_server_is_rejected_permanently() {
        for version in ["9.6.9", "11.5 (Debian 11.5-1)", "12beta1", "12.22"] {
            let error = check_version(version).unwrap_err();
            assert!(error.to_string().ends_with("needs PostgreSQL 13 or later"), "{error}");
            assert!(!error.is_unavailable());
        }
        for version in ["13.0", "15.14 (Debian 15.14-0+deb12u1)", "19devel"] {
            check_version(version).unwrap();
        }
    }
}
