//! Sends independent statements to PostgreSQL as one, because a round trip costs as much as most
//! statements.
//!
//! Batches need hundreds of different subsets of the writer's statements. PostgreSQL would parse
//! and plan each subset separately, plan it again after every vacuum, and keep about half a megabyte
//! for it. [`Combiner`] therefore reuses a slightly larger combination if it has one, and passes no
//! input rows to the statements that the batch does not need.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{
    BatchStatement, BoundStatement, Chunks, Connection, PART_MARKER, POSTGRES_CHUNK, Parameters,
    Row, Value, comma_separated,
};
use crate::driver::postgres::Parameter;
use crate::error::{DriverError, Error, ErrorContext, SqlResult};
use crate::options::Engine;

/// The number of combinations that a [`Combiner`] remembers.
const MAX_COMBINATIONS: usize = 64;

/// Returns the length of the longest combination that may run `needed` statements. PostgreSQL
/// initialises each statement of a combination, even one without input rows.
fn max_length(needed: usize) -> usize {
    needed + needed / 2 + 2
}

/// What a combination returns for each of its statements.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Returning {
    /// One column of a single row, with the number of affected rows.
    Count,
    /// Its rows. Its columns follow a [`PART_MARKER`], and are null in the rows of other statements.
    Rows,
}

/// Several statements as one SQL text. Their parameters are numbered consecutively.
struct Combination {
    returning: Returning,
    /// The statements, each with null values for its scalar parameters.
    parts: Vec<(BatchStatement, Vec<Value>)>,
    sql: Arc<str>,
}

impl Combination {
    fn new(parts: &[BoundStatement], returning: Returning) -> Self {
        let null = |value: &Value| match value {
            Value::Int(_) => Value::Int(None),
            Value::Text(_) => Value::Text(None),
            Value::Bytes(_) => Value::Bytes(None),
        };
        let unbound = |part: &BoundStatement| {
            let scalars = part.scalars.iter().map(null).collect();
            (part.statement.clone(), scalars)
        };
        Self {
            returning,
            parts: parts.iter().map(unbound).collect(),
            sql: combined_sql(parts, returning).into(),
        }
    }

    /// Returns the position of each of the `needed` statements, or `None` unless the combination
    /// contains them all in the same order.
    fn positions(&self, needed: &[BoundStatement]) -> Option<Vec<usize>> {
        let mut remaining = self.parts.iter().enumerate();
        let find_next = |wanted: &BoundStatement| {
            let found = remaining.find(|(_, (statement, _))| statement.sql == wanted.statement.sql);
            found.map(|(position, _)| position)
        };
        needed.iter().map(find_next).collect()
    }

    /// Binds the `needed` statements, which are at `positions`, and no input rows for the others.
    fn bind(&self, needed: Vec<BoundStatement>, positions: &[usize]) -> SqlResult<Vec<Parameter>> {
        let mut arguments = Vec::new();
        let mut needed = positions.iter().zip(needed).peekable();
        for (position, (statement, nulls)) in self.parts.iter().enumerate() {
            let (scalars, rows) = match needed.next_if(|(next, _)| **next == position) {
                Some((_, part)) => (part.scalars, part.rows),
                None => (nulls.clone(), Vec::new()),
            };
            let count = rows.len() / statement.columns.len();
            Chunks::new(Engine::Postgres, statement, &scalars, rows)
                .add_arrays(count, &mut arguments)?;
        }
        Ok(arguments)
    }
}

/// Runs groups of independent statements on one connection. No statement may depend on the changes
/// of another in its group, or have an effect without input rows. On SQLite, they run one by one.
#[derive(Default)]
pub(crate) struct Combiner {
    /// The combinations whose latest run succeeded, least recently used first.
    known: VecDeque<Combination>,
}

impl Combiner {
    /// Runs `writes` and returns the number of rows affected by each.
    pub(crate) async fn execute(
        &mut self,
        connection: &mut Connection,
        operation: &'static str,
        writes: Vec<BoundStatement>,
    ) -> Result<Vec<u64>, Error> {
        if !can_combine(connection, &writes) {
            let mut changed = Vec::with_capacity(writes.len());
            for write in writes {
                let statement = &write.statement;
                let scalars = &write.scalars;
                let result = connection.execute_batch(operation, statement, scalars, write.rows);
                changed.push(result.await?);
            }
            return Ok(changed);
        }
        let result = self.run(connection, operation, writes, Returning::Count);
        let (mut rows, positions) = result.await?;
        let changed = rows.pop().ok_or_else(DriverError::no_row);
        let changed = changed.context(operation)?;
        let counts = positions.into_iter().map(|column| changed.count(column));
        counts.collect()
    }

    /// Runs statements that return rows, and returns the rows of each, unordered.
    pub(crate) async fn fetch(
        &mut self,
        connection: &mut Connection,
        operation: &'static str,
        reads: Vec<BoundStatement>,
    ) -> Result<Vec<Vec<Row>>, Error> {
        let mut results: Vec<Vec<Row>> = reads.iter().map(|_| Vec::new()).collect();
        if !can_combine(connection, &reads) {
            for (read, result) in reads.into_iter().zip(&mut results) {
                let statement = &read.statement;
                let scalars = &read.scalars;
                let rows = connection.fetch_batch(operation, statement, scalars, read.rows);
                *result = rows.await?;
            }
            return Ok(results);
        }
        let result = self.run(connection, operation, reads, Returning::Rows);
        let (rows, positions) = result.await?;
        for mut row in rows {
            if let Some((position, marker)) = row.part()
                && let Ok(read) = positions.binary_search(&position)
            {
                row.first_column = marker + 1;
                results[read].push(row);
            }
        }
        Ok(results)
    }

    /// Returns the rows of a combination that contains `needed`, and their positions in it.
    async fn run(
        &mut self,
        connection: &mut Connection,
        operation: &'static str,
        needed: Vec<BoundStatement>,
        returning: Returning,
    ) -> Result<(Vec<Row>, Vec<usize>), Error> {
        // A combination that fails is forgotten. One of its statements may name a table that is
        // not writable, which must not affect batches that do not need that table.
        let (combination, positions) = self.take(&needed, returning);
        let arguments = combination.bind(needed, &positions).context(operation)?;
        let sql = combination.sql.clone();
        let rows = connection.fetch_with(operation, sql, Parameters::Postgres(arguments));
        let rows = rows.await?;
        self.remember(combination);
        Ok((rows, positions))
    }

    /// Removes and returns the shortest known combination that suits `needed`, or makes a new one.
    fn take(
        &mut self,
        needed: &[BoundStatement],
        returning: Returning,
    ) -> (Combination, Vec<usize>) {
        let lengths = needed.len()..=max_length(needed.len());
        let shortest = self
            .known
            .iter()
            .enumerate()
            .filter(|(_, it)| it.returning == returning && lengths.contains(&it.parts.len()))
            .filter_map(|(index, it)| Some((it.parts.len(), index, it.positions(needed)?)))
            .min();
        let known =
            shortest.and_then(|(_, index, positions)| Some((self.known.remove(index)?, positions)));
        known.unwrap_or_else(|| {
            let positions = (0..needed.len()).collect();
            (Combination::new(needed, returning), positions)
        })
    }

    fn remember(&mut self, combination: Combination) {
        if self.known.len() == MAX_COMBINATIONS {
            self.known.pop_front();
        }
        self.known.push_back(combination);
    }
}

fn can_combine(connection: &Connection, parts: &[BoundStatement]) -> bool {
    let fits_one_chunk =
        |part: &BoundStatement| part.rows.len() <= POSTGRES_CHUNK * part.statement.columns.len();
    parts.len() > 1 && connection.engine() == Engine::Postgres && parts.iter().all(fits_one_chunk)
}

fn combined_sql(parts: &[BoundStatement], returning: Returning) -> String {
    let mut definitions = Vec::new();
    let mut offset = 0;
    for (i, BoundStatement { statement, .. }) in parts.iter().enumerate() {
        let text = shift_parameters(&statement.postgres_sql(), offset);
        definitions.push(match returning {
            Returning::Count => format!("p{i} AS ({text} RETURNING 1)"),
            Returning::Rows => format!("p{i} AS MATERIALIZED ({text})"),
        });
        offset += statement.scalars + statement.columns.len();
    }
    let numbers = 0..parts.len();
    let last = parts.len() - 1;
    let result = match returning {
        Returning::Count => {
            comma_separated(numbers.map(|i| format!("(SELECT COUNT(*) FROM p{i})")))
        }
        // UNION ALL would need the same columns in all parts.
        Returning::Rows => numbers.fold(
            format!("* FROM generate_series(0, {last}) AS parts (part)"),
            |joined, i| {
                format!(
                    "{joined} LEFT JOIN (SELECT true AS {PART_MARKER}, * FROM p{i}) AS r{i}
                     ON parts.part = {i}"
                )
            },
        ),
    };
    format!("WITH {} SELECT {result}", definitions.join(", "))
}

/// Returns `sql` with every parameter number increased by `offset`.
fn shift_parameters(sql: &str, offset: usize) -> String {
    let mut parts = sql.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_digit());
        let (number, rest) = part.split_at(end.unwrap_or(part.len()));
        match number.parse::<usize>() {
            Ok(number) => text.push_str(&format!("${}{rest}", number + offset)),
            Err(_) => text.push_str(&format!("${part}")),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use quorate_testkit::postgres::Postgres;

    use super::*;
    use crate::database::{ConnectionPurpose, Database};
    use crate::sql::{Kind, values};

    const TABLES: i64 = 8;

    /// Returns a statement for each of `tables`, whose input is as many rows as the table's number.
    fn statements(sql: &str, tables: &[i64]) -> Vec<BoundStatement> {
        let bound = |table: &i64| BoundStatement {
            statement: BatchStatement::new(
                &sql.replace('#', &table.to_string()),
                1,
                &[("n", Kind::Int)],
            ),
            scalars: values![*table],
            rows: (0..*table).map(Value::from).collect(),
        };
        tables.iter().map(bound).collect()
    }

    const INSERT: &str = "INSERT INTO t# SELECT $1 + d.n FROM {rows}";

    async fn connect(server: &Postgres, name: &str) -> Connection {
        let url = server.create_database(name).unwrap();
        let database = Database::open(url.parse().unwrap()).await.unwrap();
        let mut connection = database.connect(ConnectionPurpose::Write).await.unwrap();
        for table in 1..=TABLES {
            let sql = format!("CREATE TABLE t{table} (n BIGINT NOT NULL)");
            connection.script(&sql).await.unwrap();
        }
        connection
    }

    #[tokio::test]
    async fn subsets_share_prepared_statements_and_get_their_own_results() {
        let server = Postgres::shared().unwrap();
        let mut connection = connect(&server, "subsets").await;
        let mut combiner = Combiner::default();
        for subset in (1..1 << TABLES).rev() {
            let tables = Vec::from_iter((1..=TABLES).filter(|it| subset >> (it - 1) & 1 == 1));
            let writes = statements(INSERT, &tables);
            let counts = combiner.execute(&mut connection, "writing", writes).await;
            let counts = counts.unwrap().into_iter().map(u64::cast_signed);
            assert_eq!(Vec::from_iter(counts), tables);

            let reads = statements("SELECT $1::BIGINT AS a# FROM {rows}", &tables);
            let results = combiner.fetch(&mut connection, "reading", reads).await;
            for (rows, table) in results.unwrap().iter().zip(tables) {
                let found = Vec::from_iter(rows.iter().map(|row| row.int(0).unwrap()));
                assert_eq!(found, vec![table; table as usize]);
            }
        }
        let sql = "SELECT (SELECT COUNT(*) FROM pg_prepared_statements), COUNT(*) FROM t1";
        let row = connection.fetch_one("counting", sql, values![]).await;
        let row = row.unwrap().unwrap();
        // Without reuse, there would be two for each of the 255 subsets.
        assert!(row.int(0).unwrap() < 150, "{:?}", row.int(0));
        assert_eq!(row.int(1).unwrap(), 1 << (TABLES - 1));
        connection.close().await;
    }

    #[tokio::test]
    async fn failed_combination_is_not_reused() {
        let server = Postgres::shared().unwrap();
        let mut connection = connect(&server, "failure").await;
        let mut combiner = Combiner::default();
        for (tables, succeeds) in [(&[1, 2, TABLES + 1][..], false), (&[1, 2], true)] {
            let result = combiner.execute(&mut connection, "writing", statements(INSERT, tables));
            assert_eq!(result.await.is_ok(), succeeds);
        }
        connection.close().await;
    }
}
