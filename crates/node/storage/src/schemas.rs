//! The tables that applications declare, and the mapping of states to their rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use quorate_ledger::TransactionState;
use quorate_ledger::fresh_key::FreshOwners;
use quorate_ledger::scheduled::{FLOW_COLUMN, Schedule};
use quorate_ledger::schema::{
    Column, ColumnKind, ColumnValue, MappedSchema, Row, SchemaError as MappingError,
    TableDescription,
};
use quorate_ledger::vault::{Criteria, QueryError};

use crate::error::{Error, SchemaError};
use crate::options::Engine;
use crate::selection_index::{IndexEntry, IndexRanges};
use crate::sql::{BatchStatement, Connection, Kind, Value, values};

/// Maximum total size in bytes of the columns of one index entry in an application table.
/// PostgreSQL's limit is 2,704 bytes including its own overhead.
const MAX_INDEXED_BYTES: usize = 2_560;

/// Maximum number of rows of one transaction's states in one child table. They are written in one
/// commit, and the limit for each state alone would allow millions.
const MAX_TRANSACTION_ROWS: usize = 20_000;

/// The column of a child table that numbers the rows of a state, from 0.
pub(crate) const ROW_NUMBER: &str = "quorate_row";

/// The values of a state's row in an application table, with the index of the table's schema. In a
/// child table, the last value is the row's number.
type MappedRow = (usize, Vec<Value>);

/// The number of rows that the states of one transaction have so far, by the index of the schema.
#[derive(Debug, Clone, Default)]
pub(crate) struct RowCounts(BTreeMap<usize, usize>);

/// Everything that the installed schemas derive from one state.
#[derive(Default)]
pub(crate) struct MappedState {
    pub(crate) rows: Vec<MappedRow>,
    pub(crate) index_entry: Option<IndexEntry>,
    pub(crate) schedule: Option<Schedule>,
    /// The reason why a row or the schedule was omitted.
    pub(crate) error: Option<MappingError>,
}

/// An application's schema, with the table description and SQL statements derived from it.
#[derive(Debug)]
pub(crate) struct MappedTable {
    pub(crate) schema: MappedSchema,
    pub(crate) table: TableDescription,
    /// The SQL that inserts application table rows, given as `tx_id`, `idx` and the other columns.
    pub(crate) insert: BatchStatement,
    /// The SQL that deletes the application table rows of states, given as `tx_id` and `idx`.
    pub(crate) remove: BatchStatement,
}

/// The schemas of the installed applications.
#[derive(Debug)]
pub(crate) struct Schemas {
    pub(crate) engine: Engine,
    pub(crate) mapped: Vec<MappedTable>,
}

/// The schemas of a store and its clones. While an application is being installed, commits already
/// fill the tables and columns that queries cannot use yet.
#[derive(Debug)]
pub(crate) struct LiveSchemas {
    pub(crate) queried: Arc<Schemas>,
    /// Whatever may still write rows holds a reference to these.
    pub(crate) written: Arc<Schemas>,
    /// The earlier values of `written`.
    pub(crate) replaced: Vec<Weak<Schemas>>,
}

impl LiveSchemas {
    pub(crate) fn new(engine: Engine, schemas: Vec<MappedSchema>) -> Result<Self, Error> {
        Ok(Self {
            queried: Arc::new(Schemas::new(engine, schemas.clone())?),
            written: Arc::new(Schemas::new(engine, schemas)?),
            replaced: Vec::new(),
        })
    }
}

impl Schemas {
    pub(crate) fn new(engine: Engine, schemas: Vec<MappedSchema>) -> Result<Self, Error> {
        let mut tables: Vec<MappedTable> = Vec::new();
        let mut relations = BTreeSet::new();
        for schema in schemas {
            let invalid =
                |reason: String| SchemaError::Invalid { schema: schema.name.to_owned(), reason };
            let table = schema.describe().map_err(|error| invalid(error.to_string()))?;
            let mut others = tables.iter().map(|other| &other.schema);
            if others.any(|other| other.name == schema.name || other.table == schema.table) {
                let reason = "another application has a schema or table with the same name";
                return Err(invalid(reason.into()).into());
            }
            for name in relation_names(&table) {
                if !relations.insert(name.clone()) {
                    let reason = format!("another table or index also has the name {name}");
                    return Err(invalid(reason).into());
                }
            }
            let mut indexed = tables.iter().filter(|it| it.table.selection.is_some());
            let overlaps = |other: &MappedTable| {
                other.schema.state_types.iter().any(|it| schema.state_types.contains(it))
            };
            if table.selection.is_some() && indexed.any(overlaps) {
                let reason = "another schema has a selection index for the same state type";
                return Err(invalid(reason.into()).into());
            }
            tables.push(MappedTable {
                insert: insert_statement(&table),
                remove: remove_statement(&table),
                schema,
                table,
            });
        }
        Ok(Self { engine, mapped: tables })
    }

    /// Marks the tables of applications that are not installed as needing a backfill, because this
    /// process is about to record states without their rows. The caller holds the control row.
    pub(crate) async fn mark_others_incomplete(
        &self,
        connection: &mut Connection,
    ) -> Result<(), Error> {
        let operation = "marking the tables of absent applications as incomplete";
        let sql = "SELECT DISTINCT component FROM quorate_migrations WHERE component LIKE 'app:%'";
        for row in connection.fetch(operation, sql, values![]).await? {
            let component = row.text(0)?;
            if !(self.mapped.iter()).any(|mapped| component_name(&mapped.schema) == component) {
                // The descriptions of application migrations never change.
                let sql = "UPDATE quorate_migrations SET applied_at = -applied_at
                           WHERE component = $1 AND applied_at > 0
                               AND description NOT LIKE 'index %'";
                let marked = connection.execute(operation, sql, values![component]);
                marked.await?;
            }
        }
        Ok(())
    }

    /// Returns the index of the named application schema.
    pub(crate) fn index_of(&self, schema: &str) -> Result<usize, QueryError> {
        let index = self.mapped.iter().position(|mapped| mapped.schema.name == schema);
        index.ok_or_else(|| QueryError::UnknownSchema { schema: schema.to_owned() })
    }

    /// Returns the index of the named application schema, and its column of the given name.
    pub(crate) fn column(
        &self,
        schema: &str,
        column: &str,
    ) -> Result<(usize, &Column), QueryError> {
        let found = self.mapped.iter().enumerate().find_map(|(index, mapped)| {
            (mapped.schema.name == schema).then_some(())?;
            Some((index, mapped.table.column(column)?))
        });
        found.ok_or_else(|| QueryError::UnknownColumn {
            schema: schema.to_owned(),
            column: column.to_owned(),
        })
    }

    /// Returns the state types whose states get rows in the named application schema's table.
    pub(crate) fn state_types(&self, schema: &str) -> Vec<String> {
        let mut schemas = self.mapped.iter().map(|mapped| &mapped.schema);
        let found = schemas.find(|other| other.name == schema);
        let types = found.into_iter().flat_map(|found| &found.state_types);
        types.map(|name| (*name).to_owned()).collect()
    }

    /// Returns the parts of the named schema's selection index that contain the states that match
    /// `criteria`, or `None` if no index applies to a sum of the column `amount`.
    pub(crate) fn index_ranges(
        &self,
        schema: &str,
        amount: &str,
        criteria: &Criteria,
    ) -> Option<IndexRanges> {
        let mapped = self.mapped.iter().find(|it| it.schema.name == schema)?;
        IndexRanges::new(schema, &mapped.table, amount, criteria)
    }

    /// Maps a state to its rows in each application table that covers it, to its entry in the
    /// selection indexes, and to its schedule. Pass the same `counts` for all states of a transaction.
    ///
    /// A row that fails to map is omitted. Counterparties create states too, and they must not be
    /// able to keep a transaction out of the vault with values that the application's mapping does
    /// not expect.
    pub(crate) fn rows(
        &self,
        state: &TransactionState,
        fresh_owners: &FreshOwners,
        counts: &mut RowCounts,
    ) -> MappedState {
        let mut found = MappedState::default();
        for (index, mapped) in self.mapped.iter().enumerate() {
            let rows = match mapped.rows(state) {
                Ok(rows) if rows.is_empty() => continue,
                Ok(rows) => rows,
                Err(error) => {
                    found.error = Some(error);
                    continue;
                }
            };
            if mapped.table.is_child {
                let count = counts.0.entry(index).or_default();
                if *count + rows.len() > MAX_TRANSACTION_ROWS {
                    let reason =
                        format!("its transaction exceeds the limit of {MAX_TRANSACTION_ROWS} rows");
                    found.error = Some(mapped.error(state, reason));
                    continue;
                }
                *count += rows.len();
            }
            for (number, mut row) in (0_i64..).zip(rows) {
                fresh_owners.replace_in(&mut row);
                let entry = IndexEntry::new(&mapped.table, &row, &state.notary.name);
                found.index_entry = found.index_entry.or(entry);
                match Schedule::from_row(&mapped.table, &row, state) {
                    None if mapped.table.column(FLOW_COLUMN).is_some() => {
                        let reason = "it may schedule only its own application's flows";
                        found.error = Some(mapped.error(state, reason.into()));
                        continue;
                    }
                    schedule => found.schedule = found.schedule.or(schedule),
                }
                let values = row.into_iter().zip(&mapped.table.columns);
                let bound_values = values.map(|(value, column)| to_sql_value(value, column));
                let number = mapped.table.is_child.then(|| Value::from(number));
                found.rows.push((index, bound_values.chain(number).collect()));
            }
        }
        found
    }
}

impl MappedTable {
    fn rows(&self, state: &TransactionState) -> Result<Vec<Row>, MappingError> {
        let rows = self.schema.rows(&self.table, state)?;
        for row in &rows {
            for index in &self.table.indexes {
                let columns = self.table.columns.iter().zip(row);
                let indexed = columns.filter(|(column, _)| index.columns.contains(&column.name));
                let bytes: usize = indexed.map(|(_, value)| indexed_bytes(value)).sum();
                if bytes > MAX_INDEXED_BYTES {
                    let reason = format!(
                        "{bytes} bytes in the columns of index {} exceed the limit of \
                         {MAX_INDEXED_BYTES}",
                        index.name
                    );
                    return Err(self.error(state, reason));
                }
            }
        }
        Ok(rows)
    }

    fn error(&self, state: &TransactionState, reason: String) -> MappingError {
        let schema = self.schema.name.to_owned();
        MappingError::Row { schema, state_type: state.state_type.clone(), reason }
    }
}

/// Returns the names of a table and its indexes in the database, where they share one namespace with
/// all others. None is long enough to be truncated, because [`MappedSchema::describe`] rejects that.
fn relation_names(table: &TableDescription) -> Vec<String> {
    // PostgreSQL calls the index of the primary key `<table>_pkey`.
    let indexes = table.indexes.iter().map(|index| index.name).chain(["pkey"]);
    let indexes = indexes.map(|index| format!("{}_{index}", table.name));
    indexes.chain([table.name.to_owned()]).collect()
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

fn kind(kind: ColumnKind) -> Kind {
    match kind {
        ColumnKind::Text => Kind::Text,
        ColumnKind::BigInt => Kind::Int,
        ColumnKind::Bytes => Kind::Bytes,
    }
}

pub(crate) fn to_sql_value(value: ColumnValue, column: &Column) -> Value {
    match (value, kind(column.kind)) {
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
    let inputs: Vec<String> = (0..table.columns.len()).map(|i| format!("c{i}")).collect();
    let mut columns = vec![("tx", Kind::Bytes), ("number", Kind::Int)];
    let mut targets = String::new();
    let mut sources = String::new();
    for (input, column) in inputs.iter().zip(&table.columns) {
        columns.push((input.as_str(), kind(column.kind)));
        targets.push_str(&format!(", \"{}\"", column.name));
        sources.push_str(&format!(", d.{input}"));
    }
    let mut key = "tx_id, idx".to_owned();
    if table.is_child {
        columns.push(("ordinal", Kind::Int));
        targets.push_str(&format!(", {ROW_NUMBER}"));
        sources.push_str(", d.ordinal");
        key.push_str(&format!(", {ROW_NUMBER}"));
    }
    let sql = format!(
        "INSERT INTO \"{}\" (tx_id, idx{targets}) SELECT d.tx, d.number{sources} FROM {{rows}}
         WHERE true ON CONFLICT ({key}) DO NOTHING",
        table.name,
    );
    BatchStatement::new(&sql, 0, &columns)
}

fn remove_statement(table: &TableDescription) -> BatchStatement {
    let name = format!("\"{}\"", table.name);
    // The application's table may have columns named like those of the input.
    let condition = format!("{name}.tx_id = {{key d.tx}} AND {name}.idx = d.number");
    let columns = [("tx", Kind::Bytes), ("number", Kind::Int)];
    BatchStatement::deletion(&name, &["tx_id", "idx"], &condition, 0, &columns)
}

/// Returns the component name under which `quorate_migrations` records the schema's migrations.
pub(crate) fn component_name(schema: &MappedSchema) -> String {
    format!("app:{}", schema.name)
}
