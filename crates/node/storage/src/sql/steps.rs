//! Runs several statements in one round trip, each with an optional condition on its row count.
//!
//! PostgreSQL receives the statements as one pipeline, and checks the conditions itself. SQLite has
//! no round trips to save, so they run one by one.

use std::sync::Arc;

use super::{
    BatchStatement, Chunks, Connection, DriverRow, Parameters, Row, Value, expand_placeholders,
    guarded,
};
use crate::driver::postgres::{Parameter, Request};
use crate::error::{DriverError, Error, ErrorClass, ErrorContext, SqlResult};
use crate::options::Engine;
use crate::pool::Session;

const COMMITTING: &str = "committing";

/// A statement with its parameters.
pub(crate) struct Step {
    operation: &'static str,
    statement: Statement,
    /// The scalar parameters.
    values: Vec<Value>,
    required_rows: Option<u64>,
}

enum Statement {
    Static(&'static str),
    Dynamic(String),
    /// A multi-row statement and its input rows.
    Batch(BatchStatement, Vec<Value>),
}

impl Step {
    pub(crate) fn new(operation: &'static str, sql: &'static str, values: Vec<Value>) -> Self {
        Self { operation, statement: Statement::Static(sql), values, required_rows: None }
    }

    /// Like [`new`](Self::new), for SQL built at run time from validated identifiers.
    pub(crate) fn dynamic(operation: &'static str, sql: String, values: Vec<Value>) -> Self {
        Self { operation, statement: Statement::Dynamic(sql), values, required_rows: None }
    }

    /// Creates a step that runs `statement` on `rows`, a flat list of values, row after row.
    pub(crate) fn batch(
        operation: &'static str,
        statement: &BatchStatement,
        scalars: Vec<Value>,
        rows: Vec<Value>,
    ) -> Self {
        let statement = Statement::Batch(statement.clone(), rows);
        Self { operation, statement, values: scalars, required_rows: None }
    }

    /// Makes the step fail, with an error that [is unmet](Error::is_unmet), unless it changes exactly
    /// `count` rows or, if it starts with `SELECT`, finds that many. It then returns no rows, and
    /// must not have a `RETURNING` clause.
    pub(crate) fn requiring(self, count: usize) -> Self {
        Self { required_rows: Some(count as u64), ..self }
    }

    /// Like [`requiring`](Self::requiring), with one row for each input row.
    pub(crate) fn requiring_each(self) -> Self {
        let count = match &self.statement {
            Statement::Batch(statement, rows) => rows.len() / statement.columns.len(),
            _ => 1,
        };
        self.requiring(count)
    }

    /// Returns whether this is a multi-row statement without input rows, which need not run.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(&self.statement, Statement::Batch(_, rows) if rows.is_empty())
    }

    /// All input rows go into one statement, so that its row count is that of the whole step.
    fn into_request(self) -> SqlResult<Request> {
        let engine = Engine::Postgres;
        let scalars =
            |values: Vec<Value>| Vec::from_iter(values.into_iter().map(Parameter::Scalar));
        let (mut sql, mut parameters) = match self.statement {
            Statement::Static(sql) => (expand_placeholders(engine, sql), scalars(self.values)),
            Statement::Dynamic(sql) => (sql.into(), scalars(self.values)),
            Statement::Batch(statement, rows) => {
                let count = rows.len() / statement.columns.len();
                let mut arrays = Vec::new();
                Chunks::new(engine, &statement, &self.values, rows)
                    .add_arrays(count, &mut arrays)?;
                (statement.expanded(engine, count), arrays)
            }
        };
        if let Some(count) = self.required_rows {
            parameters.push(Parameter::Scalar(count.cast_signed().into()));
            let returning = if is_query(&sql) { "" } else { " RETURNING 1" };
            let required = parameters.len();
            // Call the function only on a mismatch, because the call is slow.
            sql = Arc::from(format!(
                "WITH counted AS ({sql}{returning})
                 SELECT CASE WHEN COUNT(*) <> ${required}
                     THEN quorate_require_rows(COUNT(*), ${required}) END FROM counted"
            ));
        }
        Ok(Request { sql, parameters })
    }
}

fn is_query(sql: &str) -> bool {
    sql.starts_with("SELECT")
}

/// The first failure among several steps.
pub(crate) struct StepError {
    /// The index of the step.
    pub(crate) index: usize,
    pub(crate) error: Error,
    /// Whether the server may have received the later steps, and run them although this one's
    /// response is lost.
    may_have_continued: bool,
}

/// The reason why [`Connection::commit_steps`] did not succeed.
pub(crate) enum CommitFailure {
    /// Nothing is committed. The index is one past the last step if `COMMIT` itself was refused.
    /// Unless the connection is broken, the transaction has ended.
    Aborted(StepError),
    /// The commit may have taken effect, or may still do so.
    InDoubt(Error),
}

impl Connection {
    /// Runs `steps` in order, and returns the rows of each. Each sees the changes of the earlier
    /// ones. Outside a transaction they must only read, because a failure does not stop later ones.
    pub(crate) async fn run_steps(&mut self, steps: Vec<Step>) -> Result<Vec<Vec<Row>>, StepError> {
        if self.engine() == Engine::Postgres {
            return self.run_pipeline(steps).await;
        }
        let mut results = Vec::with_capacity(steps.len());
        for (index, step) in steps.into_iter().enumerate() {
            let failed = |error| StepError { index, error, may_have_continued: false };
            results.push(self.run_on_sqlite(step).await.map_err(failed)?);
        }
        Ok(results)
    }

    /// Runs `steps` and commits, and returns the rows of each. On PostgreSQL that takes one round
    /// trip, including the start of the transaction unless the connection is `in_transaction`. The
    /// session must be read-only by default, so that nothing is written if that start fails.
    ///
    /// If there is a `pause`, it runs after the steps, and the commit is sent separately.
    pub(crate) async fn commit_steps(
        &mut self,
        mut steps: Vec<Step>,
        in_transaction: bool,
        pause: Option<impl FnOnce()>,
    ) -> Result<Vec<Vec<Row>>, CommitFailure> {
        let count = steps.len();
        let is_pipelined = self.engine() == Engine::Postgres && pause.is_none();
        if !in_transaction {
            steps.insert(0, Step::new("starting a database transaction", self.begin_sql(), vec![]));
        }
        let first = steps.len() - count;
        if is_pipelined {
            steps.push(Step::new(COMMITTING, "COMMIT", Vec::new()));
        }
        let mut rows = match self.run_steps(steps).await {
            Ok(rows) => rows,
            Err(failure) if is_pipelined && failure.may_have_continued => {
                return Err(CommitFailure::InDoubt(failure.error));
            }
            Err(mut failure) => {
                failure.index = failure.index.saturating_sub(first);
                // A pipeline that was sent has ended its transaction, but a rollback does no harm.
                if (in_transaction || !is_pipelined)
                    && failure.error.class() != ErrorClass::Connection
                    && let Err(error) = self.rollback().await
                    && error.class() == ErrorClass::Connection
                {
                    failure.error = Error::Database { operation: COMMITTING, source: error.into() };
                }
                return Err(CommitFailure::Aborted(failure));
            }
        };
        if !is_pipelined {
            pause.into_iter().for_each(|pause| pause());
            if let Err(error) = self.commit().await.context(COMMITTING) {
                // Only an explicit PostgreSQL error proves that the commit failed.
                if self.engine() == Engine::Sqlite || error.class() == ErrorClass::Connection {
                    return Err(CommitFailure::InDoubt(error));
                }
                let failure = StepError { index: count, error, may_have_continued: false };
                return Err(CommitFailure::Aborted(failure));
            }
        }
        Ok(rows.drain(first..first + count).collect())
    }

    async fn run_pipeline(&mut self, steps: Vec<Step>) -> Result<Vec<Vec<Row>>, StepError> {
        let operations = Vec::from_iter(steps.iter().map(|step| step.operation));
        let failed = |index: usize, error: DriverError, may_run_on: bool| StepError {
            index,
            may_have_continued: may_run_on && error.class() == ErrorClass::Connection,
            error: Error::Database { operation: operations[index], source: error.into() },
        };
        let mut prepared = Vec::with_capacity(steps.len());
        for (index, step) in steps.into_iter().enumerate() {
            let request = step.into_request().map_err(|error| failed(index, error, false))?;
            let Session::Postgres(session, watchdog) = self.start_request() else {
                unreachable!("only PostgreSQL has pipelines")
            };
            let result = match session.find_prepared(request) {
                Ok(found) => Ok(found),
                Err(request) => guarded(watchdog, Box::pin(session.prepare_request(request))).await,
            };
            prepared.push(self.finish_request(result).map_err(|it| failed(index, it, false))?);
        }
        let Some(last) = prepared.len().checked_sub(1) else { return Ok(Vec::new()) };
        let Session::Postgres(session, watchdog) = self.start_request() else {
            unreachable!("only PostgreSQL has pipelines")
        };
        // A connection that has broken while idle must not leave a commit in doubt.
        if let Err(error) = session.check_open().await {
            return self.finish_request(Err(error)).map_err(|error| failed(0, error, false));
        }
        let responses = guarded(watchdog, Box::pin(session.pipeline(prepared))).await;
        let responses = self.finish_request(responses).map_err(|it| failed(last, it, true))?;
        let mut results = Vec::with_capacity(responses.len());
        for (index, response) in responses.into_iter().enumerate() {
            let rows = self.finish_request(response).map_err(|error| {
                // Responses arrive in order, so a session that ends here never ran the last step.
                let has_stopped = index < last && error.is_session_terminated();
                failed(index, error, !has_stopped)
            })?;
            let row = |row| Row::new(DriverRow::Postgres(row), operations[index]);
            results.push(rows.into_iter().map(row).collect());
        }
        Ok(results)
    }

    async fn run_on_sqlite(&mut self, step: Step) -> Result<Vec<Row>, Error> {
        let Step { operation, statement, values, required_rows } = step;
        let engine = Engine::Sqlite;
        let mut parts = Vec::new();
        match statement {
            Statement::Static(sql) => {
                parts.push((expand_placeholders(engine, sql), Parameters::Sqlite(values)));
            }
            Statement::Dynamic(sql) => parts.push((sql.into(), Parameters::Sqlite(values))),
            Statement::Batch(statement, rows) => {
                let mut chunks = Chunks::new(engine, &statement, &values, rows);
                while let Some(chunk) = chunks.next().context(operation)? {
                    parts.push(chunk);
                }
            }
        }
        let mut rows = Vec::new();
        let mut changed = 0;
        for (sql, parameters) in parts {
            match required_rows.is_some() && !is_query(&sql) {
                true => changed += self.execute_with(sql, parameters).await.context(operation)?,
                false => rows.extend(self.fetch_with(operation, sql, parameters).await?),
            }
        }
        match required_rows {
            Some(required) if required != changed + rows.len() as u64 => {
                Err(DriverError::UnmetCondition).context(operation)
            }
            _ => Ok(rows),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_testkit::postgres::Postgres;

    use super::*;
    use crate::database::{ConnectionPurpose, Database};
    use crate::migrate::core_sql;
    use crate::sql::values;

    /// An operator's `pg_cancel_backend` can make any statement fail.
    #[tokio::test]
    async fn pipeline_writes_nothing_if_its_transaction_does_not_start() {
        let server = Postgres::shared().unwrap();
        let url = server.create_database("no_begin").unwrap();
        let database = Database::open(url.parse().unwrap()).await.unwrap();
        let mut connection = database.connect(ConnectionPurpose::Write).await.unwrap();
        connection.script(&core_sql()).await.unwrap();
        connection.forbid_autocommit().await.unwrap();
        let insert = || Step::new("writing", "INSERT INTO settings VALUES ('a', 'b')", values![]);
        let failing_start = Step::new("starting", "SELECT 1 / $1", values![0_i64]);
        let steps = vec![failing_start, insert(), Step::new(COMMITTING, "COMMIT", values![])];
        assert_eq!(connection.run_steps(steps).await.err().unwrap().index, 0);
        // The first insertion would make this one fail.
        let steps = vec![insert().requiring(1)];
        assert!(connection.commit_steps(steps, false, None::<fn()>).await.is_ok());
    }
}
