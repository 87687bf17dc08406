//! Declarative application schemas, which map states to searchable tables without SQL.
//!
//! An application declares the columns by which its states can be queried, and a function that
//! fills them. A schema's versions form an append-only list of changes. The storage layer applies
//! the changes that a database lacks, without knowing what the columns mean.
//! [`MappedSchema::describe`] computes the table that results from all changes.
//!
//! A state has at most one row in an ordinary table, and any number in a
//! [child table](SchemaChange::AddChildTable).

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    canonical,
    limits::{
        MAX_CHILD_ROWS, MAX_COLUMN_VALUE_BYTES, MAX_COLUMNS, MAX_IDENTIFIER_BYTES, max_row_bytes,
    },
    state::TransactionState,
};

/// The data type of a column in an application's table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ColumnKind {
    /// Unicode text without NUL characters.
    Text,
    /// A signed 64-bit integer.
    BigInt,
    /// A byte string.
    Bytes,
}

/// A value in a column of an application's table. The JSON forms are `{"text": "…"}`,
/// `{"bigInt": 1}`, `{"bytes": "<base64>"}` and `"null"`.
#[derive(
    Clone,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    Serialize,
    Deserialize,
    JsonSchema,
    borsh::BorshSerialize,
    borsh::BorshDeserialize,
)]
#[serde(rename_all = "camelCase")]
pub enum ColumnValue {
    /// A text value.
    Text(String),
    /// A signed 64-bit integer.
    BigInt(i64),
    /// A byte string.
    Bytes(
        #[serde(with = "canonical::base64_bytes")]
        #[schemars(with = "String", extend("contentEncoding" = "base64"))]
        Vec<u8>,
    ),
    /// The SQL `NULL` value.
    Null,
}

/// The reason why a [`ColumnValue`] cannot be stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("the text contains a NUL character, which a database column cannot store")]
    Nul,
    #[error("{0} bytes exceed the limit of {MAX_COLUMN_VALUE_BYTES} for a column value")]
    TooLarge(usize),
}

impl ColumnValue {
    /// Returns the column type of this value, or `None` for [`ColumnValue::Null`], which fits any
    /// nullable column.
    pub fn kind(&self) -> Option<ColumnKind> {
        match self {
            Self::Text(_) => Some(ColumnKind::Text),
            Self::BigInt(_) => Some(ColumnKind::BigInt),
            Self::Bytes(_) => Some(ColumnKind::Bytes),
            Self::Null => None,
        }
    }

    pub(crate) fn check(&self) -> Result<(), ValueError> {
        let size = match self {
            // PostgreSQL cannot store NUL, and SQLite would truncate the text at it.
            Self::Text(text) if text.contains('\0') => return Err(ValueError::Nul),
            Self::Text(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::BigInt(_) | Self::Null => 0,
        };
        if size > MAX_COLUMN_VALUE_BYTES {
            return Err(ValueError::TooLarge(size));
        }
        Ok(())
    }
}

impl From<&str> for ColumnValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for ColumnValue {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<i64> for ColumnValue {
    fn from(number: i64) -> Self {
        Self::BigInt(number)
    }
}

impl From<Vec<u8>> for ColumnValue {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes)
    }
}

impl<T: Into<ColumnValue>> From<Option<T>> for ColumnValue {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

/// A column of an application's table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Column {
    /// The name of the column in the application's database table.
    pub name: &'static str,
    /// The data type of the column.
    pub kind: ColumnKind,
    /// True if the column may be null.
    pub nullable: bool,
}

impl Column {
    /// Creates a non-nullable column.
    pub const fn required(name: &'static str, kind: ColumnKind) -> Self {
        Self { name, kind, nullable: false }
    }

    /// Creates a nullable column.
    pub const fn nullable(name: &'static str, kind: ColumnKind) -> Self {
        Self { name, kind, nullable: true }
    }
}

/// One version of a schema, expressed as a change to the previous version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SchemaChange {
    /// Creates the application's table. This must be the schema's first version and cannot recur.
    AddTable {
        /// The initial columns of the table.
        columns: Vec<Column>,
    },
    /// Like `AddTable`, but a state can have several rows, such as the claims of an insurance policy.
    /// [`Mapper::many`] computes them. A state gets no rows if they exceed [`MAX_CHILD_ROWS`] or
    /// [`max_row_bytes`].
    AddChildTable {
        /// The initial columns of the table.
        columns: Vec<Column>,
    },
    /// Adds a table column. It must be nullable, because existing rows have no value for it.
    AddColumn(Column),
    /// Adds an index, which is named `<table>_<name>` in the database.
    AddIndex {
        /// The name of the index, unique within the table.
        name: &'static str,
        /// The indexed columns, most significant first.
        columns: Vec<&'static str>,
    },
    /// Indexes the unconsumed states for coin selection. It replaces an earlier selection index.
    SetSelectionIndex(SelectionIndex),
}

/// An index of unconsumed fungible states by amount.
///
/// A selection uses it if it sums the column `amount`, and its criteria name the notary and a value
/// for each column of `pool`. Its cost then does not depend on the states of other pools or on
/// consumed states. Only one of the schemas that map a state type may have a selection index.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SelectionIndex {
    /// The `BigInt` column that selections sum.
    pub amount: &'static str,
    /// The columns that every selection restricts, such as the owner and the currency.
    pub pool: Vec<&'static str>,
    /// A column that only some selections restrict, such as the issuer.
    pub subpool: Option<&'static str>,
}

/// Defines how an application's states are mapped to a dedicated table.
#[derive(Clone, Debug)]
pub struct MappedSchema {
    /// The name by which vault queries refer to the schema.
    pub name: &'static str,
    /// The name of the table. It must equal the schema name or start with the schema name and `_`,
    /// so that applications do not collide.
    pub table: &'static str,
    /// The table's changes, with version n at index n − 1. A released entry must never change.
    pub versions: Vec<SchemaChange>,
    /// The state types that are mapped to the table.
    pub state_types: Vec<&'static str>,
    /// Computes the rows of a state.
    pub map: Mapper,
}

/// The reason why a [`Mapper`] failed.
pub type MapperError = Box<dyn std::error::Error + Send + Sync>;

/// The values of a row, in the order in which the columns were added.
pub type Row = Vec<ColumnValue>;

type MapperResult = Result<Vec<Row>, MapperError>;

/// A function that maps a state to its rows in one table.
#[derive(Clone)]
pub struct Mapper(Arc<dyn Fn(&TransactionState) -> MapperResult + Send + Sync>);

impl Mapper {
    /// Wraps a function that returns the row of a state, or `None` if it has none.
    pub fn new(map: impl Fn(&TransactionState) -> Option<Row> + Send + Sync + 'static) -> Self {
        Self::many(move |state| Vec::from_iter(map(state)))
    }

    /// Wraps a function that returns the rows of a state in a child table.
    pub fn many(map: impl Fn(&TransactionState) -> Vec<Row> + Send + Sync + 'static) -> Self {
        Self::fallible(move |state| Ok(map(state)))
    }

    /// Wraps a function that can fail, such as a call into a sandbox. After a failure, the node
    /// records the state without a row.
    pub fn fallible(
        map: impl Fn(&TransactionState) -> MapperResult + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(map))
    }

    /// Calls the function. Unlike [`MappedSchema::rows`], this does not validate the result.
    pub fn apply(&self, state: &TransactionState) -> MapperResult {
        (self.0)(state)
    }
}

impl fmt::Debug for Mapper {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Mapper")
    }
}

/// An index on an application's table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Index {
    /// The name of the index, unique within the table.
    pub name: &'static str,
    /// The indexed columns, most significant first.
    pub columns: Vec<&'static str>,
}

/// The structure of an application's table after all schema versions are applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableDescription {
    /// The name of the application's table in the database.
    pub name: &'static str,
    /// The application's columns, in the order in which they were added.
    pub columns: Vec<Column>,
    /// The indexes on the table.
    pub indexes: Vec<Index>,
    /// The index for coin selection, if any.
    pub selection: Option<SelectionIndex>,
    /// Whether a state can have several rows.
    pub is_child: bool,
}

impl TableDescription {
    /// Returns the column with the given name.
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns the reason why the table cannot hold `rows` for `state`, if there is one.
    fn problem_with(&self, rows: &[Row], state: &TransactionState) -> Option<String> {
        let count = rows.len();
        if count > 1 && !self.is_child {
            return Some(format!("{count} rows need a table that `AddChildTable` has created"));
        }
        if count > MAX_CHILD_ROWS {
            return Some(format!("{count} rows exceed the limit of {MAX_CHILD_ROWS}"));
        }
        if self.is_child {
            let bytes = borsh::object_length(rows).unwrap_or(usize::MAX);
            let limit = max_row_bytes(state.data.len());
            if bytes > limit {
                return Some(format!("{bytes} bytes of rows exceed this state's limit of {limit}"));
            }
        }
        rows.iter().find_map(|row| self.problem_with_row(row))
    }

    fn problem_with_row(&self, row: &[ColumnValue]) -> Option<String> {
        let values = row.len();
        let columns = self.columns.len();
        if values != columns {
            return Some(format!("{values} values for {columns} columns"));
        }
        row.iter().zip(&self.columns).find_map(|(value, column)| {
            let name = column.name;
            let expected = column.kind;
            Some(match (value.kind(), value.check()) {
                (None, _) if !column.nullable => format!("column {name} must have a value"),
                (Some(kind), _) if kind != expected => {
                    format!("column {name} has type {expected:?}, but the value has type {kind:?}")
                }
                (_, Err(reason)) => format!("column {name}: {reason}"),
                (_, Ok(())) => return None,
            })
        })
    }
}

/// An error in a schema definition, or a mapped row that does not match the schema.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// A schema, table, column or index name is not a valid identifier.
    #[error(
        "schema {schema}: {name:?} is not a valid name; use at most {MAX_IDENTIFIER_BYTES} \
         characters from a–z, 0–9 and _, start with a letter, and avoid SQL keywords"
    )]
    Identifier {
        /// The name of the application schema in which the error was found.
        schema: String,
        /// The schema, table, column or index name that is not a valid identifier.
        name: String,
    },
    /// A name is reserved for the node's own tables, indexes or columns.
    #[error("schema {schema}: the name {name} is reserved by the node")]
    Reserved {
        /// The name of the application schema in which the error was found.
        schema: String,
        /// The name that the node reserves for its own use.
        name: String,
    },
    /// The table name does not start with the schema name, so it could collide with another
    /// application's table.
    #[error("schema {schema}: the table must be called {schema} or {schema}_…, not {table}")]
    TableName {
        /// The name of the application schema in which the error was found.
        schema: String,
        /// The invalid table name.
        table: String,
    },
    /// A schema version cannot be applied to the previous version.
    #[error("schema {schema}, version {version}: {reason}")]
    Version {
        /// The name of the application schema in which the error was found.
        schema: String,
        /// The number of the schema version that cannot be applied, starting at 1.
        version: usize,
        /// The reason why the schema version cannot be applied to the previous one.
        reason: String,
    },
    /// The schema's mapping function failed or returned a row that does not match the table.
    #[error("schema {schema}: cannot map a {state_type} to a row: {reason}")]
    Row {
        /// The name of the application schema in which the error was found.
        schema: String,
        /// The type of the state that could not be converted into a table row.
        state_type: String,
        /// The reason why the state could not be converted into a table row.
        reason: String,
    },
}

impl MappedSchema {
    /// Returns the number of the latest schema version.
    pub fn version(&self) -> usize {
        self.versions.len()
    }

    /// Returns the table that results from applying all schema versions.
    ///
    /// # Errors
    /// Returns an error if a name or a version in the schema is invalid.
    pub fn describe(&self) -> Result<TableDescription, SchemaError> {
        self.check_names()?;
        let mut table = TableDescription {
            name: self.table,
            columns: Vec::new(),
            indexes: Vec::new(),
            selection: None,
            is_child: matches!(self.versions.first(), Some(SchemaChange::AddChildTable { .. })),
        };
        for (index, change) in self.versions.iter().enumerate() {
            self.apply(&mut table, index + 1, change)?;
        }
        if self.versions.is_empty() {
            return Err(self.version_error(1, "the first version must add the table"));
        }
        Ok(table)
    }

    /// Maps a state to its rows and validates them against `table`, which must be this schema's
    /// description. Returns no rows if the state is not mapped.
    ///
    /// # Errors
    /// Returns an error if the mapping function fails, or returns rows that do not match the
    /// table or exceed a limit.
    pub fn rows(
        &self,
        table: &TableDescription,
        state: &TransactionState,
    ) -> Result<Vec<Row>, SchemaError> {
        if !self.state_types.contains(&state.state_type.as_str()) {
            return Ok(Vec::new());
        }
        let row_error = |reason: String| SchemaError::Row {
            schema: self.name.to_owned(),
            state_type: state.state_type.clone(),
            reason,
        };
        // States can come from counterparties, so their content must not be able to crash the node.
        let rows = catch_unwind(AssertUnwindSafe(|| self.map.apply(state)))
            .map_err(|_| row_error("the application's mapping function panicked".to_owned()))?
            .map_err(|error| row_error(error.to_string()))?;
        match table.problem_with(&rows, state) {
            Some(reason) => Err(row_error(reason)),
            None => Ok(rows),
        }
    }

    fn check_names(&self) -> Result<(), SchemaError> {
        let schema = self.name;
        self.check_identifier(schema)?;
        self.check_identifier(self.table)?;
        // PostgreSQL would create a table `pg_class`, and then resolve the name to its own catalog.
        // The prefix `quorate_` is for the tables and indexes that later releases add.
        let is_built_in = ["quorate_accounts", "quorate_key_links"].contains(&self.table);
        if schema == "quorate"
            || (self.table.split('_').next() == Some("quorate") && !is_built_in)
            || self.table.starts_with("pg_")
            || NODE_RELATIONS.contains(&self.table)
        {
            return Err(SchemaError::Reserved {
                schema: schema.to_owned(),
                name: self.table.to_owned(),
            });
        }
        let rest = self.table.strip_prefix(schema);
        if !rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('_')) {
            return Err(SchemaError::TableName {
                schema: schema.to_owned(),
                table: self.table.to_owned(),
            });
        }
        Ok(())
    }

    fn check_identifier(&self, name: &str) -> Result<(), SchemaError> {
        if is_identifier(name) {
            return Ok(());
        }
        Err(SchemaError::Identifier { schema: self.name.to_owned(), name: name.to_owned() })
    }

    fn apply(
        &self,
        table: &mut TableDescription,
        version: usize,
        change: &SchemaChange,
    ) -> Result<(), SchemaError> {
        let error = |reason: &str| self.version_error(version, reason);
        match change {
            SchemaChange::AddTable { columns } | SchemaChange::AddChildTable { columns }
                if version == 1 =>
            {
                if columns.is_empty() {
                    return Err(error("a table needs at least one column"));
                }
                columns.iter().try_for_each(|column| self.add_column(table, version, column))
            }
            SchemaChange::AddTable { .. } | SchemaChange::AddChildTable { .. } => {
                Err(error("the table already exists; use a second schema for a second table"))
            }
            _ if version == 1 => Err(error("the first version must add the table")),
            SchemaChange::AddColumn(column) if !column.nullable => Err(error(&format!(
                "column {} must be nullable, because older rows lack it",
                column.name
            ))),
            SchemaChange::AddColumn(column) => self.add_column(table, version, column),
            SchemaChange::SetSelectionIndex(_) if table.is_child => {
                Err(error("a child table cannot have a selection index"))
            }
            SchemaChange::SetSelectionIndex(index) => {
                let amount = table.column(index.amount).map(|column| column.kind);
                if amount != Some(ColumnKind::BigInt) {
                    return Err(error(&format!(
                        "the selection index sums {}, which is not a BigInt column of the table",
                        index.amount
                    )));
                }
                let mut columns = index.pool.iter().chain(&index.subpool);
                if let Some(unknown) = columns.find(|column| table.column(column).is_none()) {
                    return Err(error(&format!(
                        "the selection index names column {unknown}, which the table does not have"
                    )));
                }
                table.selection = Some(index.clone());
                Ok(())
            }
            SchemaChange::AddIndex { name, columns } => {
                self.check_identifier(name)?;
                // PostgreSQL truncates longer names, which could make two index names collide.
                if self.table.len() + 1 + name.len() > POSTGRES_IDENTIFIER_BYTES {
                    return Err(error(&format!(
                        "the index name {}_{name} is too long for PostgreSQL",
                        self.table
                    )));
                }
                let relation = format!("{}_{name}", self.table);
                if NODE_RELATIONS.contains(&relation.as_str()) {
                    return Err(SchemaError::Reserved {
                        schema: self.name.to_owned(),
                        name: relation,
                    });
                }
                if table.indexes.iter().any(|index| index.name == *name) {
                    return Err(error(&format!("index {name} already exists")));
                }
                if columns.is_empty() {
                    return Err(error(&format!("index {name} has no columns")));
                }
                if let Some(unknown) = columns.iter().find(|column| table.column(column).is_none())
                {
                    return Err(error(&format!(
                        "index {name} names column {unknown}, which the table does not have"
                    )));
                }
                table.indexes.push(Index { name, columns: columns.clone() });
                Ok(())
            }
        }
    }

    fn add_column(
        &self,
        table: &mut TableDescription,
        version: usize,
        column: &Column,
    ) -> Result<(), SchemaError> {
        self.check_identifier(column.name)?;
        // The node takes a state's one ID or schedule from such columns, and numbers child rows in one.
        let is_special = table.is_child && column.name.starts_with("quorate_");
        if is_special || NODE_COLUMNS.contains(&column.name) {
            return Err(SchemaError::Reserved {
                schema: self.name.to_owned(),
                name: column.name.to_owned(),
            });
        }
        if table.column(column.name).is_some() {
            let reason = format!("column {} already exists", column.name);
            return Err(self.version_error(version, &reason));
        }
        if table.columns.len() == MAX_COLUMNS {
            return Err(self.version_error(version, &format!("more than {MAX_COLUMNS} columns")));
        }
        table.columns.push(*column);
        Ok(())
    }

    fn version_error(&self, version: usize, reason: &str) -> SchemaError {
        SchemaError::Version { schema: self.name.to_owned(), version, reason: reason.to_owned() }
    }
}

/// Maximum length of a PostgreSQL table or index name, in bytes (`NAMEDATALEN` − 1).
const POSTGRES_IDENTIFIER_BYTES: usize = 63;

/// The columns that the storage layer adds to every application table.
const NODE_COLUMNS: [&str; 2] = ["tx_id", "idx"];

/// The node's own tables and indexes. They share one namespace with those of applications, which
/// cannot use these names. A test in the storage crate compares them with its migrations.
pub const NODE_RELATIONS: &[&str] = &[
    "activity_samples",
    "app_packages",
    "archive_runs",
    "archived_attachments",
    "archived_transactions",
    "archives",
    "attachment_drafts",
    "attachment_drafts_peer",
    "attachment_pieces",
    "attachments",
    "attachments_stored",
    "backchain_staging",
    "backchain_transfers",
    "backchain_transfers_peer",
    "commit_logs",
    "commit_logs_latest",
    "contract_modules",
    "database_state",
    "deliveries",
    "deliveries_due",
    "deposits",
    "deposits_stored",
    "distributions",
    "distributions_peer",
    "flow_changes",
    "flow_history",
    "flow_history_completed",
    "flow_history_failed",
    "flows",
    "flows_client_id",
    "flows_finished",
    "flows_started",
    "flows_unfinished",
    "flows_unfinished_started",
    "former_epochs",
    "inbound_streams",
    "inbound_streams_non_owner",
    "inbox",
    "instance_requests",
    "journal",
    "known_logins",
    "lease_history",
    "leases",
    "login_key",
    "notary_history",
    "notary_log_configuration",
    "notary_replica",
    "notary_rivals",
    "notary_states",
    "notary_transactions",
    "outbound_streams",
    "outbound_streams_non_owner",
    "outbox",
    "ownership_events",
    "ownership_events_number",
    "partitions",
    "pins",
    "quorate_migrations",
    "recovered_client_tags",
    "revoked_logins",
    "row_locks",
    "rpc_audit",
    "settings",
    "transactions",
    "transactions_in_flight",
    "vault_account_1",
    "vault_account_2",
    "vault_consumed",
    "vault_due",
    "vault_forged",
    "vault_locks",
    "vault_locks_flow",
    "vault_pool",
    "vault_produced",
    "vault_states",
    "vault_subpool",
    "vault_unconsumed",
    "vault_unconsumed_order",
    "void_transactions",
];

/// Keywords that PostgreSQL or SQLite reserve and that an application might choose as a name.
/// Sorted for binary search.
const SQL_KEYWORDS: [&str; 101] = [
    "abort",
    "action",
    "add",
    "all",
    "alter",
    "analyse",
    "analyze",
    "and",
    "any",
    "array",
    "as",
    "asc",
    "autoincrement",
    "between",
    "both",
    "by",
    "case",
    "cast",
    "check",
    "collate",
    "column",
    "commit",
    "conflict",
    "constraint",
    "create",
    "cross",
    "current",
    "database",
    "default",
    "deferrable",
    "deferred",
    "delete",
    "desc",
    "distinct",
    "do",
    "drop",
    "else",
    "end",
    "escape",
    "except",
    "exists",
    "explain",
    "false",
    "fetch",
    "for",
    "foreign",
    "from",
    "full",
    "glob",
    "grant",
    "group",
    "having",
    "if",
    "in",
    "index",
    "inner",
    "insert",
    "intersect",
    "into",
    "is",
    "isnull",
    "join",
    "key",
    "left",
    "like",
    "limit",
    "natural",
    "not",
    "notnull",
    "null",
    "of",
    "offset",
    "on",
    "or",
    "order",
    "outer",
    "over",
    "primary",
    "references",
    "returning",
    "right",
    "rowid",
    "select",
    "set",
    "some",
    "table",
    "then",
    "to",
    "transaction",
    "trigger",
    "true",
    "union",
    "unique",
    "update",
    "user",
    "using",
    "values",
    "view",
    "when",
    "where",
    "with",
];

/// Returns true if `name` is a valid schema, table, column or index name: it matches
/// `[a-z][a-z0-9_]{0,40}` and is not an SQL keyword.
pub fn is_identifier(name: &str) -> bool {
    let bytes = name.as_bytes();
    let is_well_formed = (1..=MAX_IDENTIFIER_BYTES).contains(&bytes.len())
        && bytes[0].is_ascii_lowercase()
        && bytes
            .iter()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || *byte == b'_');
    is_well_formed && SQL_KEYWORDS.binary_search(&name).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme, X500Name};

    fn schema(versions: Vec<SchemaChange>) -> MappedSchema {
        MappedSchema {
            name: "cash",
            table: "cash_states",
            versions,
            state_types: vec!["cash.Cash.State"],
            map: Mapper::new(|state| {
                (!state.data.is_empty()).then(|| vec![(state.data[0] as i64).into(), "JPY".into()])
            }),
        }
    }

    fn table() -> SchemaChange {
        SchemaChange::AddTable {
            columns: vec![
                Column::required("quantity", ColumnKind::BigInt),
                Column::required("currency", ColumnKind::Text),
            ],
        }
    }

    fn index(name: &'static str, columns: &[&'static str]) -> SchemaChange {
        SchemaChange::AddIndex { name, columns: columns.to_vec() }
    }

    #[test]
    fn describe_applies_all_versions() {
        let issuer = Column::nullable("issuer", ColumnKind::Bytes);
        let by_currency = index("by_currency", &["currency"]);
        let versions = vec![table(), by_currency, SchemaChange::AddColumn(issuer)];
        let table = schema(versions).describe().unwrap();
        let names: Vec<_> = table.columns.iter().map(|column| column.name).collect();
        assert_eq!(names, ["quantity", "currency", "issuer"]);
        assert_eq!(table.indexes, [Index { name: "by_currency", columns: vec!["currency"] }]);
    }

    #[test]
    fn invalid_schemas_are_rejected() {
        let column = |name| SchemaChange::AddColumn(Column::nullable(name, ColumnKind::Text));
        let rejects = |versions, reason: &str| {
            let error = schema(versions).describe().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        };
        rejects(vec![], "first version must add the table");
        rejects(vec![column("a")], "first version must add the table");
        let no_columns = SchemaChange::AddTable { columns: vec![] };
        rejects(vec![no_columns], "at least one column");
        let required = SchemaChange::AddColumn(Column::required("a", ColumnKind::Text));
        for (change, reason) in [
            (table(), "the table already exists"),
            (column("currency"), "column currency already exists"),
            (column("select"), "is not a valid name"),
            (column("Quantity"), "is not a valid name"),
            (column("tx_id"), "is reserved by the node"),
            (required, "must be nullable"),
            (index("i", &["nothing"]), "which the table does not have"),
            (index("i", &[]), "no columns"),
        ] {
            rejects(vec![table(), change], reason);
        }
        let columns = vec![Column::required("quantity", ColumnKind::BigInt)];
        let child = SchemaChange::AddChildTable { columns };
        let selection = SelectionIndex { amount: "quantity", pool: Vec::new(), subpool: None };
        for (change, reason) in [
            (column("quorate_linear_id"), "is reserved by the node"),
            (SchemaChange::SetSelectionIndex(selection), "a child table cannot"),
        ] {
            rejects(vec![child.clone(), change], reason);
        }
        let first = index("i", &["currency"]);
        let second = index("i", &["quantity"]);
        rejects(vec![table(), first, second], "index i already exists");
        let misnamed = MappedSchema { table: "cashier", ..schema(vec![table()]) };
        let error = misnamed.describe().unwrap_err();
        assert!(matches!(error, SchemaError::TableName { .. }));
        let mut vault = schema(vec![table(), index("pool", &["currency"])]);
        vault.name = "vault";
        vault.table = "vault";
        assert!(matches!(vault.describe(), Err(SchemaError::Reserved { .. })));
        for name in ["vault_states", "vault_pool", "pg_class", "quorate_later"] {
            let mut node = schema(vec![table()]);
            node.name = name;
            node.table = name;
            assert!(matches!(node.describe(), Err(SchemaError::Reserved { .. })));
        }
    }

    #[test]
    fn sql_keywords_are_sorted() {
        assert!(SQL_KEYWORDS.is_sorted());
    }

    #[test]
    fn rows_are_validated_against_table() {
        let notary = Party::new(
            X500Name::new("Notary", "London", "GB").unwrap(),
            KeyPair::generate(SignatureScheme::Ed25519).public().clone(),
        );
        let state = |data: Vec<u8>| TransactionState {
            contract: crate::ContractRef { name: "cash.Cash".into(), code: SecureHash::ZERO },
            state_type: "cash.Cash.State".into(),
            data,
            participants: vec![notary.owning_key.clone()],
            notary: notary.clone(),
        };
        let schema = schema(vec![table()]);
        let table = schema.describe().unwrap();
        let row: Row = vec![7i64.into(), "JPY".into()];
        assert_eq!(schema.rows(&table, &state(vec![7])), Ok(vec![row.clone()]));
        assert_eq!(schema.rows(&table, &state(vec![])), Ok(Vec::new()));
        let other = TransactionState { state_type: "iou.Iou".into(), ..state(vec![7]) };
        assert_eq!(schema.rows(&table, &other), Ok(Vec::new()));

        for map in [
            (|_| Some(vec![ColumnValue::Null, "JPY".into()])) as fn(&TransactionState) -> _,
            |_| Some(vec![7i64.into()]),
            |_| Some(vec!["7".into(), "JPY".into()]),
            |_| Some(vec![7i64.into(), "J\0Y".into()]),
            |state: &TransactionState| Some(vec![(state.data[9] as i64).into(), "JPY".into()]),
        ] {
            let faulty = MappedSchema { map: Mapper::new(map), ..schema.clone() };
            let row = faulty.rows(&table, &state(vec![7]));
            assert!(matches!(row, Err(SchemaError::Row { .. })));
        }

        let child = TableDescription { is_child: true, ..table.clone() };
        for (table, count, state_bytes, problem) in [
            (&table, 2, 1, Some("AddChildTable")),
            (&child, MAX_CHILD_ROWS, 8_000, None),
            (&child, MAX_CHILD_ROWS + 1, 8_000, Some("1001 rows exceed")),
            (&child, 100, 1, Some("limit of 2052")),
        ] {
            let rows = vec![row.clone(); count];
            let many = MappedSchema { map: Mapper::many(move |_| rows.clone()), ..schema.clone() };
            match (many.rows(table, &state(vec![7; state_bytes])), problem) {
                (Ok(rows), None) => assert_eq!(rows.len(), count),
                (Err(error), Some(text)) => assert!(error.to_string().contains(text), "{error}"),
                (rows, _) => panic!("{count}: {rows:?}"),
            }
        }
    }
}
