//! Sorting, paging and aggregates.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use quorate_ledger::limits::{GROUPS_PER_PAGE, MAX_GROUPS};
use quorate_ledger::schema::{ColumnKind, ColumnValue};
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, AggregateValue, Field, Group, Page, QueryError, Sort, SortKey,
    VaultQuery, VaultState, page_length,
};

use super::{Current, Entry, Vault};

/// What an aggregate query summarises: a state, or one of its rows in a child table.
type Item<'a> = (&'a Entry, Current<'a>);

/// A state's position in a sorted result.
struct Position {
    values: Vec<ColumnValue>,
    descending: Vec<bool>,
}

impl Vault {
    pub(crate) fn query(&self, query: &VaultQuery) -> Result<Page, QueryError> {
        query.validate()?;
        for sort in &query.sort {
            if let SortKey::Column { schema, column } = &sort.by {
                self.single_kind(schema, column)?;
            }
        }
        let entries = self.matching(&query.criteria.with_default_status())?;
        let mut rows =
            Vec::from_iter(entries.iter().map(|it| (Position::new(it, &query.sort), it)));
        rows.sort_by(|(a, _), (b, _)| a.compare(&b.values));
        if let Some(after) = query.position()? {
            rows.retain(|(position, _)| position.compare(&after).is_gt());
        }
        let page = &query.page;
        let size = query.page.size as usize;
        let rest = rows.get((page.number as usize - 1) * size..);
        let rest = rest.unwrap_or_default();
        let size = page_length(rest.iter().take(size).map(|(_, it)| it.state.state.encode().len()));
        let states = rest.iter().take(size).map(|(_, entry)| VaultState {
            state: entry.state.clone(),
            status: entry.status(),
            recorded_at: entry.recorded_at,
            consumed_at: entry.consumed.map(|(_, at)| at),
            consumed_by: entry.consumed.map(|(by, _)| by),
            locked_by: entry.locked_by(),
        });
        Ok(Page {
            states: states.collect(),
            total: (page.after.is_none() && !page.skip_total).then_some(rows.len() as u64),
            number: page.number,
            size: page.size,
            next: (rest.len() > size).then(|| query.cursor_after(&rest[size - 1].0.values)),
        })
    }

    pub(crate) fn aggregate(&self, query: &AggregateQuery) -> Result<Vec<Group>, QueryError> {
        self.check_aggregates(query)?;
        let mut groups: BTreeMap<Vec<AggregateValue>, Vec<Item<'_>>> = BTreeMap::new();
        if query.group_by.is_empty() {
            groups.insert(Vec::new(), Vec::new());
        }
        let criteria = query.criteria.with_default_status();
        self.check_columns(&criteria)?;
        for item in self.items(query.child_schema(|schema| self.is_child(schema))?) {
            let (entry, current) = item;
            let has_fields = query.fields().all(|field| value(item, field).is_some());
            if has_fields && entry.matches(&criteria, current) {
                let key = query.group_by.iter().filter_map(|it| value(item, it));
                groups.entry(key.collect()).or_default().push(item);
            }
        }
        if let Some(after) = &query.after {
            groups.retain(|key, _| after.is_empty() || key > after);
            groups = groups.into_iter().take(GROUPS_PER_PAGE).collect();
        }
        if groups.len() > MAX_GROUPS {
            return Err(QueryError::TooManyGroups);
        }
        let groups = groups.into_iter().map(|(key, entries)| Group {
            key,
            values: Vec::from_iter(query.aggregates.iter().map(|it| summarise(it, &entries))),
        });
        Ok(groups.collect())
    }

    /// Returns all states, or else all rows of the child table.
    fn items<'a>(&'a self, child: Option<&'a str>) -> Vec<Item<'a>> {
        let mut items = Vec::new();
        for entry in self.entries.values() {
            match child {
                Some(schema) => {
                    let rows = entry.rows(schema, None).iter();
                    items.extend(rows.map(|row| (entry, Some((schema, row)))));
                }
                None => items.push((entry, None)),
            }
        }
        items
    }

    fn check_aggregates(&self, query: &AggregateQuery) -> Result<(), QueryError> {
        query.validate()?;
        let kind = |field: &Field| match field {
            Field::Column { schema, column } => self.kind(schema, column),
            _ => Ok(ColumnKind::Text),
        };
        for field in &query.group_by {
            kind(field)?;
        }
        for aggregate in &query.aggregates {
            let field = match aggregate {
                Aggregate::Sum(it) | Aggregate::Avg(it) if kind(it)? != ColumnKind::BigInt => it,
                Aggregate::Min(it) | Aggregate::Max(it) if kind(it)? == ColumnKind::Bytes => it,
                _ => continue,
            };
            let field = field.clone();
            return Err(QueryError::AggregateType { field });
        }
        Ok(())
    }
}

impl Position {
    fn new(entry: &Entry, sorts: &[Sort]) -> Self {
        let reference = entry.state.reference;
        let index = i64::from(reference.index);
        let mut keys = Vec::new();
        for Sort { by, descending } in sorts {
            let mut add = |value: ColumnValue| keys.push((value, *descending));
            match by {
                SortKey::Recorded => add(entry.position.into()),
                SortKey::ConsumedAt => add(entry.consumed.map(|(_, at)| at.as_micros()).into()),
                SortKey::StateType => add(entry.state.state.state_type.clone().into()),
                SortKey::Reference => {
                    add(reference.tx.as_bytes().to_vec().into());
                    add(index.into());
                }
                SortKey::Column { schema, column } => {
                    add(entry.column(schema, column).cloned().into());
                }
            }
        }
        let recorded = sorts.iter().find(|sort| sort.by == SortKey::Recorded);
        let newest_first = recorded.is_some_and(|sort| sort.descending);
        keys.extend([entry.position, index].map(|value| (value.into(), newest_first)));
        let (values, descending) = keys.into_iter().unzip();
        Self { values, descending }
    }

    /// Nulls sort last in both directions.
    fn compare(&self, other: &[ColumnValue]) -> Ordering {
        let is_null = |value: &ColumnValue| *value == ColumnValue::Null;
        let keys = self.values.iter().zip(other).zip(&self.descending);
        keys.fold(Ordering::Equal, |order, ((a, b), descending)| {
            let by_value = if *descending { b.cmp(a) } else { a.cmp(b) };
            order.then(is_null(a).cmp(&is_null(b))).then(by_value)
        })
    }
}

/// Returns `None` if the field belongs to a schema in which the state has no row.
fn value((entry, current): Item<'_>, field: &Field) -> Option<AggregateValue> {
    let text = |text: &str| AggregateValue::Text(text.to_owned());
    Some(match field {
        Field::StateType => text(&entry.state.state.state_type),
        Field::Notary => text(entry.state.state.notary.name.as_str()),
        Field::Status => text(entry.consumed.map_or("unconsumed", |_| "consumed")),
        Field::SoftLock => text(entry.locked_by().map_or("unlocked", |_| Field::LOCKED)),
        Field::Column { schema, column } => {
            match entry.rows(schema, current).first()?.get(column.as_str())?.clone() {
                ColumnValue::Text(text) => AggregateValue::Text(text),
                ColumnValue::BigInt(number) => AggregateValue::Integer(number.into()),
                ColumnValue::Bytes(bytes) => AggregateValue::Bytes(bytes),
                ColumnValue::Null => AggregateValue::Null,
            }
        }
    })
}

fn summarise(aggregate: &Aggregate, entries: &[Item<'_>]) -> AggregateValue {
    let values = entries.iter().filter_map(|it| value(*it, aggregate.field()?));
    let values = Vec::from_iter(values.filter(|value| *value != AggregateValue::Null));
    let sum = values.iter().filter_map(AggregateValue::as_integer).sum();
    let result = match aggregate {
        Aggregate::Count => Some(AggregateValue::Integer(entries.len() as i128)),
        Aggregate::Sum(_) => values.first().map(|_| AggregateValue::Integer(sum)),
        Aggregate::Avg(_) => Some(AggregateValue::average(sum, values.len() as u64)),
        Aggregate::Min(_) => values.into_iter().min(),
        Aggregate::Max(_) => values.into_iter().max(),
    };
    result.unwrap_or(AggregateValue::Null)
}
