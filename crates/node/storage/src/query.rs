//! Translates vault queries into SQL with bind parameters, and reads pages of vault states and
//! vault updates.
//!
//! A criterion on a column matches only states that have a row in that application's table. A state
//! without a row matches neither a comparison nor its opposite, and a null column matches only
//! comparisons with null. `Not` is the exact complement of the criterion that it wraps. Table and
//! column names are inserted into SQL only after they have been found in the installed schemas.

use quorate_ledger::schema::{ColumnValue, MappedSchema, TableDescription};
use quorate_ledger::vault::{
    Cmp, Criteria, Cursor, Page, QueryError, SoftLockFilter, SortKey, StateStatus, VaultQuery,
    VaultState, VaultUpdate,
};
use quorate_ledger::{StateAndRef, StateRef, Timestamp, TransactionState, UniqueId};

use crate::Store;
use crate::apply::{state_ref, tx_id};
use crate::error::{Error, ErrorContext, SchemaError};
use crate::migrate::CORE_TABLES;
use crate::sql::{BatchStatement, Engine, Kind, Row, Value, fixed_bytes, int, values};

/// Maximum number of bind parameters in one query, slightly below the limits of both database
/// engines.
const MAX_QUERY_PARAMETERS: usize = 30_000;

/// Maximum number of vault updates that one call returns.
pub const MAX_UPDATES: u32 = 1_000;

/// Maximum total size in bytes of the columns of one index entry in an application table.
/// PostgreSQL's limit is 2,704 bytes including its own overhead.
const MAX_INDEXED_BYTES: usize = 2_560;

/// An application's schema, with the table description and SQL statements derived from it.
#[derive(Debug)]
pub(crate) struct MappedTable {
    pub(crate) schema: MappedSchema,
    pub(crate) table: TableDescription,
    /// Inserts rows, given as `tx_id`, `idx` and the application's columns.
    pub(crate) insert: BatchStatement,
    /// Deletes the rows of states, given as `tx_id` and `idx`.
    pub(crate) remove: BatchStatement,
}

/// The schemas of the installed applications.
#[derive(Debug)]
pub(crate) struct Schemas {
    engine: Engine,
    pub(crate) mapped: Vec<MappedTable>,
}

impl Schemas {
    pub(crate) fn new(engine: Engine, schemas: Vec<MappedSchema>) -> Result<Self, Error> {
        let mut tables: Vec<MappedTable> = Vec::new();
        for schema in schemas {
            let invalid = |reason: String| SchemaError::Invalid {
                schema: schema.name.to_owned(),
                reason,
            };
            let table = schema
                .describe()
                .map_err(|error| invalid(error.to_string()))?;
            if CORE_TABLES.contains(&schema.table) {
                return Err(invalid(format!(
                    "the table name {} is reserved for the node",
                    schema.table
                ))
                .into());
            }
            if tables
                .iter()
                .any(|other| other.schema.name == schema.name || other.schema.table == schema.table)
            {
                return Err(invalid(
                    "another application has a schema or table with the same name".into(),
                )
                .into());
            }
            tables.push(MappedTable {
                insert: insert_statement(&table),
                remove: remove_statement(&table),
                schema,
                table,
            });
        }
        Ok(Self {
            engine,
            mapped: tables,
        })
    }

    fn column(&self, schema: &str, column: &str) -> Result<(usize, &str), QueryError> {
        let found = self.mapped.iter().enumerate().find_map(|(index, mapped)| {
            (mapped.schema.name == schema).then_some(())?;
            Some((index, mapped.table.column(column)?.name))
        });
        found.ok_or_else(|| QueryError::UnknownColumn {
            schema: schema.to_owned(),
            column: column.to_owned(),
        })
    }

    /// Returns the state types that the named application schema maps.
    pub(crate) fn state_types(&self, schema: &str) -> Vec<String> {
        let mapped = self
            .mapped
            .iter()
            .find(|mapped| mapped.schema.name == schema);
        mapped.map_or(Vec::new(), |mapped| {
            mapped
                .schema
                .state_types
                .iter()
                .map(|name| (*name).to_owned())
                .collect()
        })
    }

    /// Maps a state to its row in each application table that covers it. Also returns an error if a
    /// mapping fails.
    ///
    /// A row that fails to map is omitted. Counterparties create states too, and they must not be
    /// able to keep a transaction out of the vault with values that the application's mapping does
    /// not expect.
    pub(crate) fn rows(
        &self,
        state: &TransactionState,
    ) -> (
        Vec<(usize, Vec<Value>)>,
        Option<quorate_ledger::schema::SchemaError>,
    ) {
        let (mut rows, mut mapping_error) = (Vec::new(), None);
        for (index, mapped) in self.mapped.iter().enumerate() {
            match mapped.row(state) {
                Ok(Some(row)) => {
                    let kinds = mapped.table.columns.iter().map(|column| kind(column.kind));
                    let values = row.into_iter().zip(kinds);
                    let bound_values = values.map(|(value, kind)| to_sql_value(value, kind));
                    rows.push((index, bound_values.collect()));
                }
                Ok(None) => {}
                Err(error) => mapping_error = Some(error),
            }
        }
        (rows, mapping_error)
    }
}

impl MappedTable {
    fn row(
        &self,
        state: &TransactionState,
    ) -> Result<Option<Vec<ColumnValue>>, quorate_ledger::schema::SchemaError> {
        let Some(row) = self.schema.row(&self.table, state)? else {
            return Ok(None);
        };
        for index in &self.table.indexes {
            let columns = self.table.columns.iter().zip(&row);
            let indexed = columns.filter(|(column, _)| index.columns.contains(&column.name));
            let bytes: usize = indexed.map(|(_, value)| indexed_bytes(value)).sum();
            if bytes > MAX_INDEXED_BYTES {
                return Err(quorate_ledger::schema::SchemaError::Row {
                    schema: self.schema.name.to_owned(),
                    state_type: state.state_type.clone(),
                    reason: format!(
                        "{bytes} bytes in the columns of index {} exceed the limit of \
                         {MAX_INDEXED_BYTES}",
                        index.name
                    ),
                });
            }
        }
        Ok(Some(row))
    }
}

fn indexed_bytes(value: &ColumnValue) -> usize {
    let content = match value {
        ColumnValue::Text(text) => text.len(),
        ColumnValue::Bytes(bytes) => bytes.len(),
        ColumnValue::BigInt(_) | ColumnValue::Null => 0,
    };
    // Eight bytes cover an integer, or the length prefix and alignment of a variable-length value.
    content + 8
}

fn kind(kind: quorate_ledger::schema::ColumnKind) -> Kind {
    use quorate_ledger::schema::ColumnKind;
    match kind {
        ColumnKind::Text => Kind::Text,
        ColumnKind::BigInt => Kind::Int,
        ColumnKind::Bytes => Kind::Bytes,
    }
}

fn to_sql_value(value: ColumnValue, kind: Kind) -> Value {
    match (value, kind) {
        (ColumnValue::Text(text), _) => text.into(),
        (ColumnValue::BigInt(number), _) => number.into(),
        (ColumnValue::Bytes(bytes), _) => bytes.into(),
        (ColumnValue::Null, Kind::Int) => Value::Int(None),
        (ColumnValue::Null, Kind::Text) => Value::Text(None),
        (ColumnValue::Null, Kind::Bytes) => Value::Bytes(None),
    }
}

fn insert_statement(table: &TableDescription) -> BatchStatement {
    // The input rows use generated column names, which cannot collide with the table's columns.
    let mut columns = vec![
        ("tx".to_owned(), Kind::Bytes),
        ("number".to_owned(), Kind::Int),
    ];
    columns.extend(
        table
            .columns
            .iter()
            .enumerate()
            .map(|(i, column)| (format!("c{i}"), kind(column.kind))),
    );
    let source_columns: Vec<String> = columns
        .iter()
        .map(|(name, _)| format!("d.{name}"))
        .collect();
    let names: Vec<String> = table
        .columns
        .iter()
        .map(|column| format!(", \"{}\"", column.name))
        .collect();
    let sql = format!(
        "INSERT INTO \"{}\" (tx_id, idx{}) SELECT {} FROM {{rows}} WHERE true ON CONFLICT (tx_id, idx) DO NOTHING",
        table.name,
        names.concat(),
        source_columns.join(", "),
    );
    let columns: Vec<(&str, Kind)> = columns
        .iter()
        .map(|(name, kind)| (name.as_str(), *kind))
        .collect();
    BatchStatement::new(&sql, 0, &columns)
}

fn remove_statement(table: &TableDescription) -> BatchStatement {
    let name = table.name;
    let sql = format!(
        "DELETE FROM \"{name}\" WHERE (tx_id, idx) IN
            (SELECT a.tx_id, a.idx FROM {{rows}} JOIN \"{name}\" a ON a.tx_id = d.tx AND a.idx = d.number)"
    );
    BatchStatement::new(&sql, 0, &[("tx", Kind::Bytes), ("number", Kind::Int)])
}

/// A SQL condition on vault states (alias `v`), their soft locks (`l`) and application tables
/// (`s0`, `s1`, …).
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Filter {
    condition: String,
    joins: Vec<usize>,
    values: Vec<Value>,
}

impl Filter {
    pub(crate) fn new(schemas: &Schemas, criteria: &Criteria) -> Result<Self, QueryError> {
        criteria.validate()?;
        let mut filter = Self {
            condition: String::new(),
            joins: Vec::new(),
            values: Vec::new(),
        };
        filter.condition = filter.translate(schemas, criteria)?;
        if filter.values.len() > MAX_QUERY_PARAMETERS {
            return Err(QueryError::TooManyValues {
                count: filter.values.len(),
            });
        }
        Ok(filter)
    }

    /// Binds a value and returns its placeholder.
    pub(crate) fn bind(&mut self, value: impl Into<Value>) -> String {
        self.values.push(value.into());
        format!("${}", self.values.len())
    }

    /// Returns the SQL expression for a column of an application table, and adds the table to the
    /// joins.
    pub(crate) fn column(
        &mut self,
        schemas: &Schemas,
        schema: &str,
        column: &str,
    ) -> Result<String, QueryError> {
        let (index, column) = schemas.column(schema, column)?;
        if !self.joins.contains(&index) {
            self.joins.push(index);
        }
        Ok(format!("s{index}.\"{column}\""))
    }

    /// Like [`column`](Self::column), but fails unless the column is numeric.
    pub(crate) fn numeric_column(
        &mut self,
        schemas: &Schemas,
        schema: &str,
        column: &str,
    ) -> Result<String, QueryError> {
        let (index, name) = schemas.column(schema, column)?;
        let declared = schemas.mapped[index]
            .table
            .column(name)
            .map(|column| kind(column.kind));
        if declared != Some(Kind::Int) {
            let reason = "only numeric columns can be summed".to_owned();
            return Err(QueryError::Value {
                column: column.to_owned(),
                reason,
            });
        }
        self.column(schemas, schema, column)
    }

    fn any_of(&mut self, column: &str, values: Vec<Value>) -> String {
        match values.len() {
            0 => "1 = 0".into(),
            1 => {
                let values: Vec<String> =
                    values.into_iter().map(|value| self.bind(value)).collect();
                format!("{column} = {}", values.concat())
            }
            _ => {
                let values: Vec<String> =
                    values.into_iter().map(|value| self.bind(value)).collect();
                format!("{column} IN ({})", values.join(", "))
            }
        }
    }

    fn translate(&mut self, schemas: &Schemas, criteria: &Criteria) -> Result<String, QueryError> {
        Ok(match criteria {
            Criteria::All | Criteria::Status(StateStatus::All) => "1 = 1".into(),
            Criteria::Status(StateStatus::Unconsumed) => "v.status = 0".into(),
            Criteria::Status(StateStatus::Consumed) => "v.status = 1".into(),
            Criteria::StateTypes(types) => self.any_of(
                "v.state_type",
                types.iter().map(|name| name.as_str().into()).collect(),
            ),
            Criteria::Notaries(names) => self.any_of(
                "v.notary",
                names.iter().map(|name| name.as_str().into()).collect(),
            ),
            Criteria::Refs(refs) => {
                let conditions = refs.iter().map(|state| {
                    let (tx, index) = (self.bind(state.tx.as_bytes()), self.bind(state.index));
                    format!("(v.tx_id = {tx} AND v.idx = {index})")
                });
                let conditions: Vec<String> = conditions.collect();
                if conditions.is_empty() {
                    "1 = 0".into()
                } else {
                    format!("({})", conditions.join(" OR "))
                }
            }
            Criteria::RecordedBetween { from, until } => {
                let mut parts = vec!["1 = 1".to_owned()];
                if let Some(from) = from {
                    parts.push(format!("v.recorded_at >= {}", self.bind(from.as_micros())));
                }
                if let Some(until) = until {
                    parts.push(format!("v.recorded_at < {}", self.bind(until.as_micros())));
                }
                parts.join(" AND ")
            }
            Criteria::SoftLocked(SoftLockFilter::Unlocked) => "l.flow_id IS NULL".into(),
            Criteria::SoftLocked(SoftLockFilter::Locked) => "l.flow_id IS NOT NULL".into(),
            Criteria::SoftLocked(SoftLockFilter::LockedBy(holder)) => {
                format!(
                    "(l.flow_id IS NOT NULL AND l.flow_id = {})",
                    self.bind(holder.as_bytes())
                )
            }
            Criteria::SoftLocked(SoftLockFilter::UnlockedOr(holder)) => {
                format!(
                    "(l.flow_id IS NULL OR l.flow_id = {})",
                    self.bind(holder.as_bytes())
                )
            }
            Criteria::Participants(keys) => {
                let conditions = keys.iter().map(|key| {
                    let hash = self.bind(key.hash().as_bytes());
                    match schemas.engine {
                        Engine::Postgres => format!("position({hash} IN v.participants) > 0"),
                        Engine::Sqlite => format!("instr(v.participants, {hash}) > 0"),
                    }
                });
                let conditions: Vec<String> = conditions.collect();
                if conditions.is_empty() {
                    "1 = 0".into()
                } else {
                    format!("({})", conditions.join(" OR "))
                }
            }
            Criteria::Column {
                schema,
                column,
                op,
                value,
            } => self.compare(schemas, (schema, column), *op, value)?,
            Criteria::And(parts) => self.combine(schemas, parts, " AND ", "1 = 1")?,
            Criteria::Or(parts) => self.combine(schemas, parts, " OR ", "1 = 0")?,
            Criteria::Not(part) => format!("NOT ({})", self.translate(schemas, part)?),
        })
    }

    fn combine(
        &mut self,
        schemas: &Schemas,
        parts: &[Criteria],
        separator: &str,
        empty: &str,
    ) -> Result<String, QueryError> {
        let parts: Vec<String> = parts
            .iter()
            .map(|part| self.translate(schemas, part))
            .collect::<Result<_, _>>()?;
        Ok(if parts.is_empty() {
            empty.into()
        } else {
            format!("({})", parts.join(separator))
        })
    }

    fn compare(
        &mut self,
        schemas: &Schemas,
        (schema, name): (&str, &str),
        op: Cmp,
        value: &ColumnValue,
    ) -> Result<String, QueryError> {
        let (index, _) = schemas.column(schema, name)?;
        let declared = schemas.mapped[index]
            .table
            .column(name)
            .map(|column| column.kind);
        let column = self.column(schemas, schema, name)?;
        if *value == ColumnValue::Null {
            let null = if op == Cmp::NotEqual {
                "IS NOT NULL"
            } else {
                "IS NULL"
            };
            return Ok(format!("(s{index}.tx_id IS NOT NULL AND {column} {null})"));
        }
        if value.kind() != declared {
            return Err(QueryError::Comparison {
                column: name.to_owned(),
                op,
            });
        }
        let value = self.bind(to_sql_value(
            value.clone(),
            kind(declared.unwrap_or(quorate_ledger::schema::ColumnKind::Text)),
        ));
        let comparison = match op {
            Cmp::Equal => format!("{column} = {value}"),
            Cmp::NotEqual => format!("{column} <> {value}"),
            Cmp::Less => format!("{column} < {value}"),
            Cmp::LessOrEqual => format!("{column} <= {value}"),
            Cmp::Greater => format!("{column} > {value}"),
            Cmp::GreaterOrEqual => format!("{column} >= {value}"),
            Cmp::StartsWith => format!("substr({column}, 1, length({value})) = {value}"),
        };
        // The null check keeps the result from being SQL `NULL`, so that `NOT` gives the exact
        // complement.
        Ok(format!("({column} IS NOT NULL AND {comparison})"))
    }

    /// Builds the `FROM` clause, which joins `states` (alias `v`) with the tables that the
    /// condition uses.
    fn tables(&self, schemas: &Schemas, states: &str) -> String {
        // A soft lock on a consumed state is ignored. It is deleted when its flow finishes.
        let mut from = format!(
            "{states} v LEFT JOIN vault_locks l ON l.tx_id = v.tx_id AND l.idx = v.idx AND v.status = 0"
        );
        for index in &self.joins {
            let table = schemas.mapped[*index].table.name;
            from.push_str(&format!(
                " LEFT JOIN \"{table}\" s{index} ON s{index}.tx_id = v.tx_id AND s{index}.idx = v.idx"
            ));
        }
        from
    }

    /// Builds `SELECT columns FROM … WHERE condition` followed by `rest`, and returns it with its
    /// parameters.
    pub(crate) fn select(
        &self,
        schemas: &Schemas,
        columns: &str,
        rest: &str,
    ) -> (String, Vec<Value>) {
        let from = self.tables(schemas, "vault_states");
        let sql = format!(
            "SELECT {columns} FROM {from} WHERE {} {rest}",
            self.condition
        );
        (sql, self.values.clone())
    }

    /// Builds a query for the next `limit` unconsumed states of one type after the position
    /// `after`, whether or not they match the condition. The result columns are `tx_id`, `idx`,
    /// `state` (only if it matches), the position, the holder of the soft lock, `amount`, and
    /// whether the state matches.
    ///
    /// The query reads states in index order, so it needs no sort, and `limit` caps its cost
    /// however the database plans the condition.
    pub(crate) fn walk(
        mut self,
        schemas: &Schemas,
        state_type: &str,
        after: (i64, i64),
        limit: i64,
        amount: &str,
    ) -> (String, Vec<Value>) {
        let matches = format!("({}) AND l.flow_id IS NULL", self.condition);
        let (state_type, limit) = (self.bind(state_type), self.bind(limit));
        let (position, index) = (self.bind(after.0), self.bind(after.1));
        let states = format!(
            "(SELECT * FROM vault_states WHERE status = 0 AND state_type = {state_type}
              AND (produced_seq, idx) > ({position}, {index}) ORDER BY produced_seq, idx LIMIT {limit})"
        );
        let sql = format!(
            "SELECT v.tx_id, v.idx, CASE WHEN {matches} THEN v.state END, v.produced_seq, l.flow_id,
                    CAST({amount} AS BIGINT), CAST(CASE WHEN {matches} THEN 1 ELSE 0 END AS BIGINT)
             FROM {} ORDER BY v.produced_seq, v.idx",
            self.tables(schemas, &states)
        );
        (sql, self.values)
    }
}

const STATE_COLUMNS: &str =
    "v.tx_id, v.idx, v.state, v.status, v.recorded_at, v.consumed_at, v.consumed_by, l.flow_id";

fn order(filter: &mut Filter, schemas: &Schemas, query: &VaultQuery) -> Result<String, QueryError> {
    let mut keys = Vec::new();
    for sort in &query.sort {
        let direction = if sort.descending { " DESC" } else { "" };
        let mut nullable =
            |column: &str| keys.push(format!("({column} IS NULL), {column}{direction}"));
        match &sort.by {
            SortKey::ConsumedAt => nullable("v.consumed_at"),
            SortKey::Column { schema, column } => {
                nullable(&filter.column(schemas, schema, column)?)
            }
            SortKey::Recorded => keys.push(format!("v.produced_seq{direction}")),
            SortKey::StateType => keys.push(format!("v.state_type{direction}")),
            SortKey::Reference => keys.push(format!("v.tx_id{direction}, v.idx{direction}")),
        }
    }
    keys.push("v.produced_seq, v.idx".into());
    Ok(keys.join(", "))
}

impl Store {
    /// Returns one page of the vault states that match `query`, and the total number of matches,
    /// from one consistent snapshot.
    pub async fn vault_query(&self, query: &VaultQuery) -> Result<Page, Error> {
        let operation = "querying the vault";
        query.validate()?;
        let mut filter = Filter::new(self.schemas(), &query.criteria)?;
        let order = order(&mut filter, self.schemas(), query)?;
        let (count, values) = filter.select(self.schemas(), "COUNT(*)", "");
        let page = query.page;
        let (limit, offset) = (
            i64::from(page.size),
            i64::from(page.size) * i64::from(page.number - 1),
        );
        let (limit, offset) = (filter.bind(limit), filter.bind(offset));
        let rest = format!("ORDER BY {order} LIMIT {limit} OFFSET {offset}");
        let (select, select_values) = filter.select(self.schemas(), STATE_COLUMNS, &rest);
        self.database()
            .snapshot(async move |connection| {
                connection.enable_custom_plans().await.context(operation)?;
                let total = connection
                    .fetch_dynamic(count, values)
                    .await
                    .context(operation)?;
                let total = total
                    .first()
                    .map_or(Ok(0), |row| row.count(0))
                    .context(operation)?;
                let rows = connection
                    .fetch_dynamic(select, select_values)
                    .await
                    .context(operation)?;
                let states = rows.iter().map(vault_state).collect::<Result<_, _>>()?;
                Ok(Page {
                    states,
                    total,
                    number: page.number,
                    size: page.size,
                })
            })
            .await
    }

    /// Returns up to `limit` (at most [`MAX_UPDATES`]) vault updates after `cursor`, oldest first.
    /// A caller that continues from the cursor of the last update receives every update exactly
    /// once.
    pub async fn vault_updates_since(
        &self,
        cursor: Cursor,
        limit: u32,
    ) -> Result<Vec<VaultUpdate>, Error> {
        let operation = "reading vault updates";
        let after = int(cursor.0)?;
        let limit = i64::from(limit.min(MAX_UPDATES));
        self.database()
            .snapshot(async move |connection| {
                let sql = "SELECT seq FROM (
                        SELECT seq FROM (SELECT DISTINCT produced_seq AS seq FROM vault_states
                            WHERE produced_seq > $1 ORDER BY produced_seq LIMIT $2) p
                        UNION
                        SELECT seq FROM (SELECT DISTINCT consumed_seq AS seq FROM vault_states
                            WHERE consumed_seq > $1 ORDER BY consumed_seq LIMIT $2) c) both_kinds
                    ORDER BY seq LIMIT $2";
                let positions = connection.fetch(sql, values![after, limit]).await.context(operation)?;
                let Some(last) = positions.last() else { return Ok(Vec::new()) };
                let last = last.int(0).context(operation)?;
                let produced = "SELECT produced_seq, tx_id, recorded_at, tx_id, idx, state FROM vault_states
                    WHERE produced_seq > $1 AND produced_seq <= $2 ORDER BY produced_seq, idx";
                let consumed = "SELECT consumed_seq, consumed_by, consumed_at, tx_id, idx, state FROM vault_states
                    WHERE consumed_seq > $1 AND consumed_seq <= $2 ORDER BY consumed_seq, tx_id, idx";
                let mut updates: std::collections::BTreeMap<u64, VaultUpdate> = std::collections::BTreeMap::new();
                for (sql, is_new) in [(produced, true), (consumed, false)] {
                    for row in connection.fetch(sql, values![after, last]).await.context(operation)? {
                        let seq = row.count(0).context(operation)?;
                        let update = VaultUpdate {
                            cursor: Cursor(seq),
                            tx: tx_id(row.bytes(1).context(operation)?)?,
                            produced: Vec::new(),
                            consumed: Vec::new(),
                            recorded_at: Timestamp::from_micros(row.int(2).context(operation)?),
                        };
                        let update = updates.entry(seq).or_insert(update);
                        let state = state_and_ref(&row, 3)?;
                        if is_new { &mut update.produced } else { &mut update.consumed }.push(state);
                    }
                }
                Ok(updates.into_values().collect())
            })
            .await
    }

    /// Returns the cursor at the current end of the stream of vault updates.
    pub async fn vault_cursor(&self) -> Result<Cursor, Error> {
        let operation = "reading the vault cursor";
        let sql = "SELECT value FROM counters WHERE name = 'vault'";
        let rows = self.fetch_rows(operation, sql, values![]).await?;
        let value = rows.first().map_or(Ok(0), |row| row.count(0));
        Ok(Cursor(value.context(operation)?))
    }
}

/// Decodes a state from the columns `tx_id`, `idx` and `state`, starting at column `from`.
pub(crate) fn state_and_ref(row: &Row, from: usize) -> Result<StateAndRef, Error> {
    let operation = "reading a state";
    let reference = state_ref(
        row.bytes(from).context(operation)?,
        row.count(from + 1).context(operation)?,
    )?;
    decode_state(reference, &row.bytes(from + 2).context(operation)?)
}

pub(crate) fn decode_state(reference: StateRef, bytes: &[u8]) -> Result<StateAndRef, Error> {
    let corrupt = |reason| Error::Corrupt {
        what: format!("state {reference}"),
        reason,
    };
    let state = TransactionState::decode(bytes).map_err(|error| corrupt(error.to_string()))?;
    Ok(StateAndRef::new(state, reference))
}

fn vault_state(row: &Row) -> Result<VaultState, Error> {
    let operation = "reading a vault state";
    let status = if row.int(3).context(operation)? == 0 {
        StateStatus::Unconsumed
    } else {
        StateStatus::Consumed
    };
    let holder = |bytes| fixed_bytes("soft lock holder", bytes).map(UniqueId::from_bytes);
    Ok(VaultState {
        state: state_and_ref(row, 0)?,
        status,
        recorded_at: Timestamp::from_micros(row.int(4).context(operation)?),
        consumed_at: row
            .opt_int(5)
            .context(operation)?
            .map(Timestamp::from_micros),
        consumed_by: row
            .opt_bytes(6)
            .context(operation)?
            .map(tx_id)
            .transpose()?,
        locked_by: row
            .opt_bytes(7)
            .context(operation)?
            .map(holder)
            .transpose()?,
    })
}
