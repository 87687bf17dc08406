//! Computes aggregates of vault states in SQL.

use quorate_identity::PublicKey;
use quorate_ledger::limits::{GROUPS_PER_PAGE, MAX_AGGREGATE_VALUE_LENGTH, MAX_GROUPS};
use quorate_ledger::schema::{ColumnKind, ColumnValue};
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, AggregateValue, Cmp, Criteria, Field, Group, QueryError,
};

use crate::Store;
use crate::columns::wide_sum_columns;
use crate::error::{Error, ErrorContext};
use crate::filter::Filter;
use crate::options::Engine;
use crate::order::Order;
use crate::schemas::Schemas;
use crate::selection_index::conjuncts;
use crate::sql::{Connection, Row, Value};

const OPERATION: &str = "aggregating vault states";

/// Enlarges SQLite's page cache to 16 MiB for one query. The query looks up an application table's
/// key in random order, and with the default cache most lookups would read the file.
const LARGE_CACHE: &str = "PRAGMA cache_size = -16384";
const DEFAULT_CACHE: &str = "PRAGMA cache_size = -2000";

/// How one value of a group is read from the result row. The numbers are column indexes.
enum Output<'a> {
    Count(usize),
    Value(usize, ColumnKind, &'a Field),
    /// The two [`wide_sum_columns`].
    Sum(usize),
    /// Like `Sum`, followed by the number of values.
    Average(usize),
}

/// The select list of an aggregate query.
struct SelectList<'a> {
    schemas: &'a Schemas,
    filter: Filter,
    columns: Vec<String>,
}

impl SelectList<'_> {
    /// Returns the SQL expression and the type of a field.
    fn field(&mut self, field: &Field) -> Result<(String, ColumnKind), QueryError> {
        let text = match field {
            Field::StateType => "v.state_type".to_owned(),
            Field::Notary => "v.notary".to_owned(),
            Field::Status => "CASE v.status WHEN 0 THEN 'unconsumed' ELSE 'consumed' END".into(),
            Field::SoftLock => {
                format!("CASE WHEN l.flow_id IS NULL THEN 'unlocked' ELSE '{}' END", Field::LOCKED)
            }
            Field::Column { schema, column } => {
                let (table, declared) = self.schemas.column(schema, column)?;
                self.filter.require_row(table);
                let column = self.filter.column(self.schemas, schema, column)?;
                return Ok((column, declared.kind));
            }
        };
        Ok((text, ColumnKind::Text))
    }

    fn value<'a>(&mut self, sql: &str, kind: ColumnKind, field: &'a Field) -> Output<'a> {
        self.columns.push(truncated(sql, kind));
        Output::Value(self.columns.len() - 1, kind, field)
    }

    fn aggregate<'a>(&mut self, aggregate: &'a Aggregate) -> Result<Output<'a>, QueryError> {
        let first = self.columns.len();
        let Some(field) = aggregate.field() else {
            self.columns.push("COUNT(*)".into());
            return Ok(Output::Count(first));
        };
        let (sql, kind) = self.field(field)?;
        Ok(match (aggregate, kind) {
            (Aggregate::Sum(_), ColumnKind::BigInt) => {
                self.columns.extend(wide_sum_columns(&sql));
                Output::Sum(first)
            }
            (Aggregate::Avg(_), ColumnKind::BigInt) => {
                self.columns.extend(wide_sum_columns(&sql));
                self.columns.push(format!("COUNT({sql})"));
                Output::Average(first)
            }
            (Aggregate::Min(_), ColumnKind::BigInt | ColumnKind::Text) => {
                self.value(&format!("MIN({sql})"), kind, field)
            }
            (Aggregate::Max(_), ColumnKind::BigInt | ColumnKind::Text) => {
                self.value(&format!("MAX({sql})"), kind, field)
            }
            _ => {
                let field = field.clone();
                return Err(QueryError::AggregateType { field });
            }
        })
    }
}

/// Truncates a value in the database, which bounds the memory of the result. A truncated value still
/// exceeds the limit by one, so it never equals a value within the limit.
fn truncated(sql: &str, kind: ColumnKind) -> String {
    let cut = MAX_AGGREGATE_VALUE_LENGTH + 1;
    match kind {
        ColumnKind::BigInt => sql.to_owned(),
        // SQLite's `substr` turns an empty byte string into null.
        _ => format!("CASE WHEN length({sql}) > {cut} THEN substr({sql}, 1, {cut}) ELSE {sql} END"),
    }
}

/// Returns the SQL that follows the criteria. `order` has the fields that the query groups by.
fn grouping(
    query: &AggregateQuery,
    order: &Order,
    filter: &mut Filter,
) -> Result<String, QueryError> {
    if query.group_by.is_empty() {
        return Ok(String::new());
    }
    let keys = order.columns();
    if query.after.is_none() {
        return Ok(format!("GROUP BY {keys} LIMIT {}", MAX_GROUPS + 1));
    }
    let page = format!("GROUP BY {keys} ORDER BY {} LIMIT {GROUPS_PER_PAGE}", order.terms());
    let Some(position) = query.position()? else {
        return Ok(page);
    };
    let follows = order.after(filter, position).map_err(|_| QueryError::GroupPosition)?;
    Ok(format!("AND {follows} {page}"))
}

/// Returns whether the criteria require a column to equal an account's key. Unlike another value,
/// such as a currency or the node's own key, that matches only a small part of the vault's history.
fn names_account(criteria: &Criteria) -> bool {
    conjuncts(criteria).into_iter().any(|term| {
        matches!(term, Criteria::Column { op: Cmp::Equal, value: ColumnValue::Text(text), .. }
            if text.parse::<PublicKey>().is_ok_and(|key| key.account().is_some()))
    })
}

/// The SQL of an aggregate query, and how its rows are read.
pub(crate) struct Statement<'a> {
    pub(crate) sql: String,
    pub(crate) values: Vec<Value>,
    keys: Vec<Output<'a>>,
    aggregates: Vec<Output<'a>>,
}

impl<'a> Statement<'a> {
    pub(crate) fn new(schemas: &Schemas, query: &'a AggregateQuery) -> Result<Self, QueryError> {
        let mut filter = Filter::for_aggregate(schemas, query)?;
        filter.is_selective = names_account(&query.criteria);
        let mut list = SelectList { schemas, filter, columns: Vec::new() };
        let is_paged = query.after.is_some();
        let mut group_by = Vec::new();
        let mut keys = Vec::new();
        let mut aggregates = Vec::new();
        for field in &query.group_by {
            let (sql, kind) = list.field(field)?;
            keys.push(list.value(&sql, kind, field));
            // The next page starts after a returned key, so those keys must be distinct.
            group_by.push((if is_paged { truncated(&sql, kind) } else { sql }, kind));
        }
        for aggregate in &query.aggregates {
            aggregates.push(list.aggregate(aggregate)?);
        }
        let rest = grouping(query, &Order::of_groups(group_by), &mut list.filter)?;
        let (sql, values) = list.filter.select(schemas, &list.columns.join(", "), &rest);
        Ok(Self { sql, values, keys, aggregates })
    }
}

impl Output<'_> {
    fn read(&self, row: &Row, is_paged: bool) -> Result<AggregateValue, Error> {
        let fits = |length: usize| is_paged || length <= MAX_AGGREGATE_VALUE_LENGTH;
        Ok(match *self {
            Self::Count(column) => AggregateValue::Integer(row.count(column)?.into()),
            Self::Sum(first) => {
                row.wide_sum(first)?.map_or(AggregateValue::Null, AggregateValue::Integer)
            }
            Self::Average(first) => {
                AggregateValue::average(row.wide_sum(first)?.unwrap_or(0), row.count(first + 2)?)
            }
            Self::Value(column, kind, field) => match row.column_value(column, kind)? {
                ColumnValue::Null => AggregateValue::Null,
                ColumnValue::BigInt(number) => AggregateValue::Integer(number.into()),
                ColumnValue::Text(text) if fits(text.chars().count()) => AggregateValue::Text(text),
                ColumnValue::Bytes(bytes) if fits(bytes.len()) => AggregateValue::Bytes(bytes),
                _ => {
                    let field = field.clone();
                    return Err(QueryError::AggregateValueTooLong { field }.into());
                }
            },
        })
    }
}

async fn set_cache(connection: &mut Connection, pragma: &str) -> Result<(), Error> {
    match connection.engine() {
        Engine::Sqlite => connection.script(pragma).await.context(OPERATION),
        Engine::Postgres => Ok(()),
    }
}

impl Store {
    /// Returns the groups of the vault states that match `query`, sorted by key.
    ///
    /// # Errors
    /// Returns [`Error::Query`] if the query is invalid, or if an unpaged result exceeds a limit.
    pub async fn vault_aggregate(&self, query: &AggregateQuery) -> Result<Vec<Group>, Error> {
        query.validate()?;
        let Statement { sql, values, keys, aggregates } = Statement::new(&self.schemas(), query)?;
        let is_paged = query.after.is_some();
        let rows = self.snapshot(async move |connection| {
            connection.enable_custom_plans(OPERATION).await?;
            set_cache(connection, LARGE_CACHE).await?;
            let rows = connection.fetch_dynamic(OPERATION, sql, values).await;
            set_cache(connection, DEFAULT_CACHE).await?;
            rows
        });
        let rows = rows.await?;
        if rows.len() > MAX_GROUPS {
            return Err(QueryError::TooManyGroups.into());
        }
        let mut groups = Vec::new();
        for row in &rows {
            let read = |outputs: &[Output<'_>]| -> Result<Vec<_>, Error> {
                outputs.iter().map(|output| output.read(row, is_paged)).collect()
            };
            let key = read(&keys)?;
            let values = read(&aggregates)?;
            groups.push(Group { key, values });
        }
        groups.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(groups)
    }
}
