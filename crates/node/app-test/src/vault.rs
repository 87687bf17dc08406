//! A node's vault, in memory. This file stores the states and evaluates criteria.
//!
//! The results must equal those of the SQL in `quorate-storage`.

mod locks;
mod queries;

use std::collections::BTreeMap;

use quorate_flow::FlowId;
use quorate_identity::{FreshKeys, PublicKey};
use quorate_ledger::contract_policy::app_of;
use quorate_ledger::fresh_key::FreshOwners;
use quorate_ledger::linear::{EXTERNAL_ID_COLUMN, LINEAR_ID_COLUMN};
use quorate_ledger::scheduled::Schedule;
use quorate_ledger::schema::{ColumnKind, ColumnValue, MappedSchema, TableDescription};
use quorate_ledger::vault::{Cmp, Criteria, QueryError, SoftLockFilter, StateStatus};
use quorate_ledger::{StateAndRef, StateRef, Timestamp, TransactionState, TxId, UniqueId};

pub(crate) use self::locks::Demand;

type Tables = BTreeMap<&'static str, (MappedSchema, TableDescription)>;

/// The values of a row, by column name.
type Row = BTreeMap<&'static str, ColumnValue>;

/// A schema and the one row in its table to which its columns refer, if a query has chosen one.
type Current<'a> = Option<(&'a str, &'a Row)>;

#[derive(Clone, Default)]
pub(crate) struct Vault {
    tables: Tables,
    entries: BTreeMap<StateRef, Entry>,
    fresh_keys: Option<FreshKeys>,
}

#[derive(Clone)]
struct Entry {
    state: StateAndRef,
    fresh_owners: FreshOwners,
    /// Orders the transactions by their recording.
    position: i64,
    recorded_at: Timestamp,
    consumed: Option<(TxId, Timestamp)>,
    /// The holder of the soft lock, and the number of the operation that took it.
    lock: Option<(FlowId, u32)>,
    /// The rows by schema.
    rows: BTreeMap<&'static str, Vec<Row>>,
    schedule: Option<Schedule>,
}

impl Vault {
    pub(crate) fn new(fresh_keys: FreshKeys) -> Self {
        Self { fresh_keys: Some(fresh_keys), ..Self::default() }
    }

    pub(crate) fn set_fresh_keys(&mut self, fresh_keys: FreshKeys) {
        self.fresh_keys = Some(fresh_keys);
    }

    /// Returns whether the vault has `state`, even as consumed.
    pub(crate) fn contains(&self, state: &StateRef) -> bool {
        self.entries.contains_key(state)
    }

    /// Returns whether `me`, one of its accounts or one of its fresh keys is a participant of `state`.
    pub(crate) fn is_relevant(&self, state: &TransactionState, me: &PublicKey) -> bool {
        state.has_host(me) || !self.fresh_owners(state).is_empty()
    }

    fn fresh_owners(&self, state: &TransactionState) -> FreshOwners {
        let keys = self.fresh_keys.as_ref();
        keys.map(|keys| FreshOwners::find(&state.participants, keys)).unwrap_or_default()
    }

    /// Adds or replaces schemas, and maps the existing states to them.
    pub(crate) fn install(&mut self, schemas: Vec<MappedSchema>) {
        for schema in schemas {
            let table = schema.describe().unwrap_or_else(|error| panic!("{error}"));
            self.tables.insert(schema.name, (schema, table));
        }
        for entry in self.entries.values_mut() {
            entry.map(&self.tables);
        }
    }

    /// Adds outputs of one transaction, except those that the vault already has.
    pub(crate) fn add(&mut self, states: Vec<StateAndRef>, now: Timestamp) {
        let position = self.entries.len() as i64;
        for state in states {
            let mut entry = Entry {
                fresh_owners: self.fresh_owners(&state.state),
                state,
                position,
                recorded_at: now,
                consumed: None,
                lock: None,
                rows: BTreeMap::new(),
                schedule: None,
            };
            entry.map(&self.tables);
            self.entries.entry(entry.state.reference).or_insert(entry);
        }
    }

    pub(crate) fn consume(&mut self, state: &StateRef, by: TxId, now: Timestamp) {
        if let Some(entry) = self.entries.get_mut(state) {
            entry.consumed.get_or_insert((by, now));
        }
    }

    /// Returns the unconsumed states, oldest first.
    pub(crate) fn unconsumed(&self) -> Vec<StateAndRef> {
        let entries = self.filter(|entry| entry.consumed.is_none());
        entries.iter().map(|entry| entry.state.clone()).collect()
    }

    /// Returns the unconsumed states that schedule a flow.
    pub(crate) fn schedules(&self) -> impl Iterator<Item = (&StateAndRef, &Schedule)> {
        let entries = self.entries.values().filter(|it| it.consumed.is_none());
        entries.filter_map(|entry| Some((&entry.state, entry.schedule.as_ref()?)))
    }

    /// Returns the entries that `keep` accepts, oldest first.
    fn filter(&self, keep: impl Fn(&Entry) -> bool) -> Vec<&Entry> {
        let mut entries = Vec::from_iter(self.entries.values().filter(|entry| keep(entry)));
        entries.sort_by_key(|entry| entry.position);
        entries
    }

    fn matching(&self, criteria: &Criteria) -> Result<Vec<&Entry>, QueryError> {
        self.check_columns(criteria)?;
        Ok(self.filter(|entry| entry.matches(criteria, None)))
    }

    fn check_columns(&self, criteria: &Criteria) -> Result<(), QueryError> {
        match criteria {
            Criteria::Not(part) => self.check_columns(part),
            Criteria::HasRow { schema, .. } if !self.tables.contains_key(schema.as_str()) => {
                Err(QueryError::UnknownSchema { schema: schema.clone() })
            }
            Criteria::And(parts)
            | Criteria::Or(parts)
            | Criteria::HasRow { criteria: parts, .. } => {
                parts.iter().try_for_each(|part| self.check_columns(part))
            }
            Criteria::Column { schema, column, op, value } => {
                let declared = self.kind(schema, column)?;
                if value.kind().is_some_and(|kind| kind != declared) {
                    let column = column.clone();
                    let op = *op;
                    return Err(QueryError::Comparison { column, op });
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn is_child(&self, schema: &str) -> bool {
        self.tables.get(schema).is_some_and(|(_, table)| table.is_child)
    }

    /// Like [`Self::kind`], for a column that must have one value for each state.
    fn single_kind(&self, schema: &str, column: &str) -> Result<ColumnKind, QueryError> {
        let kind = self.kind(schema, column)?;
        match self.is_child(schema) {
            true => Err(QueryError::ChildColumn { schema: schema.to_owned() }),
            false => Ok(kind),
        }
    }

    fn kind(&self, schema: &str, column: &str) -> Result<ColumnKind, QueryError> {
        let table = self.tables.get(schema);
        let kind = table.and_then(|(_, table)| Some(table.column(column)?.kind));
        kind.ok_or_else(|| QueryError::UnknownColumn {
            schema: schema.to_owned(),
            column: column.to_owned(),
        })
    }
}

impl Entry {
    fn map(&mut self, tables: &Tables) {
        let state = &self.state.state;
        for (schema, table) in tables.values() {
            let mut rows = schema.rows(table, state).unwrap_or_else(|error| panic!("{error}"));
            rows.iter_mut().for_each(|row| self.fresh_owners.replace_in(row));
            let Some(first) = rows.first() else {
                continue;
            };
            self.schedule = Schedule::from_row(table, first, state).or(self.schedule.take());
            let names = || table.columns.iter().map(|column| column.name);
            let rows = rows.into_iter().map(|row| Row::from_iter(names().zip(row)));
            self.rows.insert(schema.name, rows.collect());
        }
    }

    /// Returns the state's rows in the schema, or only the current one.
    fn rows<'a>(&'a self, schema: &str, current: Current<'a>) -> &'a [Row] {
        match current {
            Some((name, row)) if name == schema => std::slice::from_ref(row),
            _ => self.rows.get(schema).map(Vec::as_slice).unwrap_or_default(),
        }
    }

    /// Returns `None` if the state has no row in the schema, whose table is an ordinary one.
    fn column(&self, schema: &str, column: &str) -> Option<&ColumnValue> {
        self.rows(schema, None).first()?.get(column)
    }

    fn status(&self) -> StateStatus {
        match self.consumed {
            Some(_) => StateStatus::Consumed,
            None => StateStatus::Unconsumed,
        }
    }

    fn locked_by(&self) -> Option<UniqueId> {
        let (flow, _) = self.lock.filter(|_| self.consumed.is_none())?;
        Some(UniqueId::from_bytes(*flow.as_bytes()))
    }

    fn matches(&self, criteria: &Criteria, current: Current<'_>) -> bool {
        let state = &self.state.state;
        let has = |column: &str, text: String| {
            let value = ColumnValue::Text(text);
            self.rows.values().flatten().any(|it| it.get(column) == Some(&value))
        };
        let participants = || self.fresh_owners.with_participants(state).into_iter();
        match criteria {
            Criteria::All | Criteria::Status(StateStatus::All) => true,
            Criteria::Status(status) => self.status() == *status,
            Criteria::StateTypes(types) => types.contains(&state.state_type),
            Criteria::Refs(refs) => refs.contains(&self.state.reference),
            Criteria::Contracts(names) => names.contains(&state.contract.name),
            Criteria::Apps(apps) => apps.iter().any(|it| it == app_of(&state.contract.name)),
            Criteria::ContractCodes(codes) => codes.contains(&state.contract.code),
            Criteria::Notaries(names) => names.contains(&state.notary.name),
            Criteria::Hosts(keys) => participants().any(|it| keys.contains(it.host())),
            Criteria::Participants(keys) => participants().any(|it| keys.contains(&it)),
            Criteria::LinearIds(ids) => ids.iter().any(|id| has(LINEAR_ID_COLUMN, id.to_string())),
            Criteria::ExternalIds(ids) => ids.iter().any(|id| has(EXTERNAL_ID_COLUMN, id.clone())),
            Criteria::RecordedBetween { from, until } => {
                from.is_none_or(|from| self.recorded_at >= from)
                    && until.is_none_or(|until| self.recorded_at < until)
            }
            Criteria::SoftLocked(filter) => match *filter {
                SoftLockFilter::Unlocked => self.locked_by().is_none(),
                SoftLockFilter::Locked => self.locked_by().is_some(),
                SoftLockFilter::LockedBy(id) => self.locked_by() == Some(id),
                SoftLockFilter::UnlockedOr(id) => self.locked_by().is_none_or(|it| it == id),
            },
            Criteria::Column { schema, column, op, value } => {
                let mut stored =
                    self.rows(schema, current).iter().filter_map(|row| row.get(column.as_str()));
                stored.any(|stored| compare(stored, *op, value))
            }
            Criteria::HasRow { schema, criteria } => self.rows(schema, None).iter().any(|row| {
                criteria.iter().all(|part| self.matches(part, Some((schema.as_str(), row))))
            }),
            Criteria::And(parts) => parts.iter().all(|part| self.matches(part, current)),
            Criteria::Or(parts) => parts.iter().any(|part| self.matches(part, current)),
            Criteria::Not(part) => !self.matches(part, current),
        }
    }
}

fn compare(stored: &ColumnValue, op: Cmp, value: &ColumnValue) -> bool {
    use ColumnValue::{Null, Text};
    match op {
        Cmp::Equal => stored == value,
        _ if *stored == Null => false,
        Cmp::NotEqual => stored != value,
        Cmp::Less => stored < value,
        Cmp::LessOrEqual => stored <= value,
        Cmp::Greater => stored > value,
        Cmp::GreaterOrEqual => stored >= value,
        Cmp::StartsWith => {
            matches!((stored, value), (Text(text), Text(prefix)) if text.starts_with(prefix))
        }
    }
}
