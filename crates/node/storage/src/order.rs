//! Translates the sort keys of a vault query into SQL, for keyset pagination.
//!
//! A page starts after a position: the values that the last state of the previous page has in the
//! sorted columns. Those columns end with a unique key, so each state has its own position.

use quorate_ledger::schema::{ColumnKind, ColumnValue};
use quorate_ledger::vault::{Criteria, QueryError, Sort, SortKey, VaultQuery};

use crate::error::Error;
use crate::filter::Filter;
use crate::schemas::Schemas;
use crate::selection_index::conjuncts;
use crate::sql::{Row, Value};

/// A column of an `ORDER BY` clause. Nulls sort last in both directions.
struct Key {
    column: String,
    kind: ColumnKind,
    nullable: bool,
    descending: bool,
}

/// A total order of vault states or of groups.
pub(crate) struct Order(Vec<Key>);

impl Order {
    /// Creates the order, and adds the tables that it needs to `filter`.
    pub(crate) fn new(
        filter: &mut Filter,
        schemas: &Schemas,
        query: &VaultQuery,
    ) -> Result<Self, QueryError> {
        use ColumnKind::{BigInt, Bytes, Text};
        let sorts = &query.sort;
        let mut keys: Vec<Key> = Vec::new();
        let mut add = |column: &str, kind, nullable, descending| {
            if keys.iter().all(|key| key.column != column) {
                keys.push(Key { column: column.to_owned(), kind, nullable, descending });
            }
        };
        // The outputs of one recording tie, so that later keys can order them. Without a later key,
        // their own positions give the same result, and an index serves those.
        let mut later_keys = sorts.iter().skip_while(|sort| sort.by != SortKey::Recorded);
        let recording = match later_keys.any(|sort| sort.by != SortKey::Recorded) {
            true => "(v.produced_seq - v.idx)",
            false => "v.produced_seq",
        };
        for Sort { by, descending } in sorts {
            match by {
                SortKey::Recorded => add(recording, BigInt, false, *descending),
                SortKey::ConsumedAt => add("v.consumed_at", BigInt, true, *descending),
                SortKey::StateType => add("v.state_type", Text, false, *descending),
                SortKey::Reference => {
                    add("v.tx_id", Bytes, false, *descending);
                    add("v.idx", BigInt, false, *descending);
                }
                SortKey::Column { schema, column } => {
                    let kind = schemas.column(schema, column)?.1.kind;
                    // No index serves an order that puts nulls last.
                    let nullable = !excludes_null(&query.criteria, (schema, column));
                    let column = filter.column(schemas, schema, column)?;
                    add(&column, kind, nullable, *descending);
                }
            }
        }
        // One direction for both columns lets an index serve the reverse order of recording too.
        let recorded = sorts.iter().find(|sort| sort.by == SortKey::Recorded);
        let descending = recorded.is_some_and(|sort| sort.descending);
        add("v.produced_seq", BigInt, false, descending);
        add("v.idx", BigInt, false, descending);
        Ok(Self(keys))
    }

    /// Creates the ascending order of groups, from the SQL expressions and types of their keys.
    pub(crate) fn of_groups(keys: Vec<(String, ColumnKind)>) -> Self {
        let key = |(column, kind)| Key { column, kind, nullable: true, descending: false };
        Self(keys.into_iter().map(key).collect())
    }

    /// Returns the terms of the `ORDER BY` clause.
    pub(crate) fn terms(&self) -> String {
        let terms = self.0.iter().map(|key| {
            let column = &key.column;
            let direction = if key.descending { " DESC" } else { "" };
            match key.nullable {
                true => format!("({column} IS NULL), {column}{direction}"),
                false => format!("{column}{direction}"),
            }
        });
        terms.collect::<Vec<_>>().join(", ")
    }

    /// Returns the select list from which [`position`](Self::position) reads.
    pub(crate) fn columns(&self) -> String {
        let columns = self.0.iter().map(|key| key.column.as_str());
        columns.collect::<Vec<_>>().join(", ")
    }

    /// Reads the position of a state from its row, starting at column `first`.
    pub(crate) fn position(&self, row: &Row, first: usize) -> Result<Vec<ColumnValue>, Error> {
        let keys = self.0.iter().zip(first..);
        keys.map(|(key, column)| row.column_value(column, key.kind)).collect()
    }

    /// Returns the SQL condition for the states that follow `position`, which is untrusted.
    pub(crate) fn after(
        &self,
        filter: &mut Filter,
        position: Vec<ColumnValue>,
    ) -> Result<String, QueryError> {
        if position.len() != self.0.len() {
            return Err(QueryError::PageCursor);
        }
        // The condition is built from the last key to the first. `on_tie` decides between states
        // that are equal in all earlier keys.
        //
        // A row value comparison cannot express nulls or mixed directions. The redundant `>=` lets
        // the database start an index scan at the position.
        let mut on_tie = "1 = 0".to_owned();
        for (key, value) in self.0.iter().zip(position).rev() {
            let column = &key.column;
            let op = if key.descending { '<' } else { '>' };
            let value: Value = match (value, key.kind) {
                (ColumnValue::Null, _) if key.nullable => {
                    on_tie = format!("({column} IS NULL AND {on_tie})");
                    continue;
                }
                (ColumnValue::BigInt(number), ColumnKind::BigInt) => number.into(),
                (ColumnValue::Text(text), ColumnKind::Text) => text.into(),
                (ColumnValue::Bytes(bytes), ColumnKind::Bytes) => bytes.into(),
                _ => return Err(QueryError::PageCursor),
            };
            let value = filter.bind(value);
            on_tie = format!("({column} {op}= {value} AND ({column} {op} {value} OR {on_tie}))");
            if key.nullable {
                on_tie = format!("({column} IS NULL OR {on_tie})");
            }
        }
        Ok(on_tie)
    }
}

/// Returns whether the criteria match only states that have a value in a column of a schema.
fn excludes_null(criteria: &Criteria, sorted: (&str, &str)) -> bool {
    conjuncts(criteria).into_iter().any(|term| {
        matches!(term, Criteria::Column { schema, column, value, .. }
            if (schema.as_str(), column.as_str()) == sorted && *value != ColumnValue::Null)
    })
}
