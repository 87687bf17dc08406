//! Translates the criteria of vault queries and soft lock requests into SQL with bind parameters.
//!
//! A criterion on a column matches only states that have a row in that application's table. A state
//! without a row matches neither a comparison nor its opposite, and a null column matches only
//! comparisons with null. `Not` is the exact complement of the criterion that it wraps. Table and
//! column names are inserted into SQL only after they have been found in the installed schemas.
//!
//! A child table is tested with `EXISTS`, so that a state occurs once in a result. Only an aggregate
//! query joins one.

use std::collections::BTreeSet;

use quorate_flow::FlowId;
use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::StateRef;
use quorate_ledger::linear::{EXTERNAL_ID_COLUMN, LINEAR_ID_COLUMN, is_external_id};
use quorate_ledger::schema::{ColumnKind, ColumnValue};
use quorate_ledger::vault::{
    AggregateQuery, Cmp, Criteria, QueryError, SoftLockFilter, StateStatus,
};

use crate::options::Engine;
use crate::participants::{MANY_ACCOUNTS, account_index_key, hashes_of_host};
use crate::schemas::{Schemas, to_sql_value};
use crate::selection_index::conjuncts;
use crate::sql::Value;

/// Maximum number of bind parameters in one query, slightly below the limits of both database
/// engines.
const MAX_QUERY_PARAMETERS: usize = 30_000;

/// Maximum number of conditions that are joined without further parentheses. SQLite limits the
/// depth of an expression to 1,000, and each operator in a list adds a level.
const MAX_LIST_LENGTH: usize = 100;

/// The code hash in an encoded state. It follows a version byte, a 4-byte length and the contract's
/// name, which is ASCII.
const CONTRACT_CODE: &str = "substr(v.state, 6 + length(v.contract), 32)";

const TRUE: &str = "1 = 1";
const FALSE: &str = "1 = 0";

/// A SQL condition for a vault query. It refers to vault states by the alias `v`, to their soft
/// locks by `l`, and to application tables by `s0`, `s1`, ….
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Filter {
    condition: String,
    joins: Vec<usize>,
    /// The joined tables in which a state must have a row.
    required: Vec<usize>,
    /// The table whose alias stands for one row at this point of the condition: that of the enclosing
    /// `EXISTS`, or else the joined child table.
    current: Option<usize>,
    /// Whether SQLite may start a query with an index of a required table.
    pub(crate) is_selective: bool,
    /// A further condition for the soft locks that count.
    locks: String,
    values: Vec<Value>,
}

impl Filter {
    pub(crate) fn new(schemas: &Schemas, criteria: &Criteria) -> Result<Self, QueryError> {
        criteria.validate()?;
        Self::from_valid(schemas, criteria, None)
    }

    /// Like [`new`](Self::new), but leaves out consumed states unless the criteria ask for them.
    pub(crate) fn for_query(schemas: &Schemas, criteria: &Criteria) -> Result<Self, QueryError> {
        criteria.validate()?;
        Self::from_valid(schemas, &criteria.with_default_status(), None)
    }

    /// Like [`for_query`](Self::for_query), but joins the child table that the fields of the valid
    /// `query` name, if any.
    pub(crate) fn for_aggregate(
        schemas: &Schemas,
        query: &AggregateQuery,
    ) -> Result<Self, QueryError> {
        let is_child =
            |name: &str| schemas.index_of(name).is_ok_and(|it| schemas.mapped[it].table.is_child);
        let child = query.child_schema(is_child)?.map(|name| schemas.index_of(name)).transpose()?;
        Self::from_valid(schemas, &query.criteria.with_default_status(), child)
    }

    fn from_valid(
        schemas: &Schemas,
        criteria: &Criteria,
        child: Option<usize>,
    ) -> Result<Self, QueryError> {
        let mut filter = Self {
            condition: String::new(),
            joins: Vec::from_iter(child),
            required: Vec::new(),
            current: child,
            is_selective: false,
            locks: String::new(),
            values: Vec::new(),
        };
        filter.condition = filter.translate(schemas, criteria)?;
        if !requires_unconsumed(criteria) {
            // A consumed state that the vault has never held has a row without content.
            filter.condition = format!("(v.produced_seq IS NOT NULL AND {})", filter.condition);
        }
        filter.start_from_accounts(criteria);
        if filter.values.len() > MAX_QUERY_PARAMETERS {
            let count = filter.values.len();
            return Err(QueryError::TooManyValues { count });
        }
        Ok(filter)
    }

    /// Makes the database read only the states of some accounts, if the criteria match no others. The
    /// first such term decides. The `CASE` hides the other indexes, which cover the states of all accounts.
    fn start_from_accounts(&mut self, criteria: &Criteria) {
        let terms = conjuncts(criteria);
        if requires_id(criteria) || terms.iter().any(|term| matches!(term, Criteria::Refs(_))) {
            return;
        }
        let accounts = terms.iter().find_map(|term| match term {
            Criteria::Participants(keys) if !keys.is_empty() => {
                keys.iter().map(account_index_key).collect::<Option<Vec<_>>>()
            }
            _ => None,
        });
        let Some(keys) = accounts else { return };
        let keys = Vec::from_iter(keys.into_iter().map(|key| self.bind(key))).join(", ");
        // Unlike `status = 0`, this does not let the planner use the indexes of all unconsumed states.
        let status = if requires_unconsumed(criteria) { " AND v.status < 1" } else { "" };
        self.condition = format!(
            "((v.account_1 IN ({keys}, {MANY_ACCOUNTS}){status} OR v.account_2 IN ({keys}){status})
              AND CASE WHEN {} THEN 1 ELSE 0 END > 0)",
            self.condition
        );
    }

    /// Adds a value to the query's bind parameters and returns its SQL placeholder.
    pub(crate) fn bind(&mut self, value: impl Into<Value>) -> String {
        self.values.push(value.into());
        format!("${}", self.values.len())
    }

    /// Returns the SQL expression for a column of an application table, and adds the table to the
    /// joins. Fails for a child table, unless one of its rows is current.
    pub(crate) fn column(
        &mut self,
        schemas: &Schemas,
        schema: &str,
        column: &str,
    ) -> Result<String, QueryError> {
        let (index, column) = schemas.column(schema, column)?;
        if self.current != Some(index) && !self.joins.contains(&index) {
            if schemas.mapped[index].table.is_child {
                return Err(QueryError::ChildColumn { schema: schema.to_owned() });
            }
            self.joins.push(index);
        }
        Ok(format!("s{index}.\"{}\"", column.name))
    }

    /// Leaves out the states that have no row in the joined application table with this index.
    pub(crate) fn require_row(&mut self, table: usize) {
        self.required.push(table);
    }

    /// Like [`column`](Self::column), but fails unless the column is numeric.
    pub(crate) fn numeric_column(
        &mut self,
        schemas: &Schemas,
        schema: &str,
        column: &str,
    ) -> Result<String, QueryError> {
        if schemas.column(schema, column)?.1.kind != ColumnKind::BigInt {
            return Err(QueryError::Value {
                column: column.to_owned(),
                reason: "only numeric columns can be summed".to_owned(),
            });
        }
        self.column(schemas, schema, column)
    }

    fn any_of(&mut self, column: &str, values: impl Iterator<Item = impl Into<Value>>) -> String {
        let values: Vec<String> = values.map(|value| self.bind(value)).collect();
        match &values[..] {
            [] => FALSE.into(),
            [value] => format!("{column} = {value}"),
            _ => format!("{column} IN ({})", values.join(", ")),
        }
    }

    fn translate(&mut self, schemas: &Schemas, criteria: &Criteria) -> Result<String, QueryError> {
        Ok(match criteria {
            Criteria::All | Criteria::Status(StateStatus::All) => TRUE.into(),
            Criteria::Status(StateStatus::Unconsumed) => "v.status = 0".into(),
            Criteria::Status(StateStatus::Consumed) => "v.status > 0".into(),
            Criteria::StateTypes(types) => self.any_of("v.state_type", types.iter().cloned()),
            Criteria::Contracts(names) => self.any_of("v.contract", names.iter().cloned()),
            Criteria::Apps(apps) => {
                let conditions = apps.iter().map(|app| {
                    let prefix = self.bind(format!("{app}."));
                    format!("substr(v.contract, 1, length({prefix})) = {prefix}")
                });
                join(conditions.collect(), " OR ", FALSE)
            }
            Criteria::ContractCodes(codes) => {
                self.any_of(CONTRACT_CODE, codes.iter().map(|code| code.as_bytes()))
            }
            Criteria::Notaries(names) => self.any_of("v.notary", names.iter()),
            Criteria::Refs(refs) => {
                let conditions = refs.iter().map(|state| {
                    let tx = self.bind(state.tx.as_bytes());
                    let index = self.bind(state.index);
                    format!("(v.tx_id = {tx} AND v.idx = {index})")
                });
                join(conditions.collect(), " OR ", FALSE)
            }
            Criteria::RecordedBetween { from, until } => {
                let mut parts = vec![TRUE.to_owned()];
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
                let holder = self.bind(holder.as_bytes());
                format!("(l.flow_id IS NOT NULL AND l.flow_id = {holder})")
            }
            Criteria::SoftLocked(SoftLockFilter::UnlockedOr(holder)) => {
                let holder = self.bind(holder.as_bytes());
                format!("(l.flow_id IS NULL OR l.flow_id = {holder})")
            }
            Criteria::Participants(keys) => {
                self.has_participant(schemas, keys.iter().map(PublicKey::hash))
            }
            Criteria::Hosts(keys) => {
                self.has_participant(schemas, keys.iter().flat_map(hashes_of_host))
            }
            Criteria::Column { schema, column, op, value } => {
                let (index, _) = schemas.column(schema, column)?;
                match schemas.mapped[index].table.is_child && self.current != Some(index) {
                    true => self.has_row(schemas, index, std::slice::from_ref(criteria))?,
                    false => self.compare(schemas, (schema, column), *op, value)?,
                }
            }
            Criteria::HasRow { schema, criteria } => {
                self.has_row(schemas, schemas.index_of(schema)?, criteria)?
            }
            Criteria::LinearIds(ids) => {
                self.has_id(schemas, LINEAR_ID_COLUMN, ids.iter().map(ToString::to_string))
            }
            Criteria::ExternalIds(ids) => {
                let valid = ids.iter().filter(|id| is_external_id(id));
                self.has_id(schemas, EXTERNAL_ID_COLUMN, valid.cloned())
            }
            Criteria::And(parts) => {
                let mut conditions = self.translate_all(schemas, parts)?;
                if requires_id(criteria) {
                    // Hide the other conditions from the planner. SQLite has no statistics, so it
                    // would read all unconsumed states of a type instead of looking up the IDs.
                    let all = conditions.iter_mut().zip(parts);
                    for (condition, _) in all.filter(|(_, part)| !requires_id(part)) {
                        *condition = format!("CASE WHEN {condition} THEN 1 ELSE 0 END > 0");
                    }
                }
                join(conditions, " AND ", TRUE)
            }
            Criteria::Or(parts) => join(self.translate_all(schemas, parts)?, " OR ", FALSE),
            Criteria::Not(part) => format!("NOT ({})", self.translate(schemas, part)?),
        })
    }

    /// Builds the condition that the column `participants` has one of `hashes`.
    fn has_participant(
        &mut self,
        schemas: &Schemas,
        hashes: impl Iterator<Item = SecureHash>,
    ) -> String {
        let conditions = hashes.map(|hash| {
            let hash = self.bind(hash.as_bytes());
            match schemas.engine {
                Engine::Postgres => format!("position({hash} IN v.participants) > 0"),
                Engine::Sqlite => format!("instr(v.participants, {hash}) > 0"),
            }
        });
        join(conditions.collect(), " OR ", FALSE)
    }

    /// Builds the condition that one of `ids` is in the text column `name` of any application table.
    fn has_id(
        &mut self,
        schemas: &Schemas,
        name: &str,
        ids: impl Iterator<Item = String>,
    ) -> String {
        let tables = schemas.mapped.iter().map(|mapped| &mapped.table);
        let tables: Vec<_> = tables
            .filter(|table| table.column(name).is_some_and(|it| it.kind == ColumnKind::Text))
            .collect();
        if tables.is_empty() {
            return FALSE.into();
        }
        let condition = self.any_of(name, ids);
        let select = |table: &str| format!("SELECT tx_id, idx FROM \"{table}\" WHERE {condition}");
        let selects: Vec<_> = tables.iter().map(|table| select(table.name)).collect();
        let union = selects.join(" UNION ALL ");
        format!("(v.tx_id, v.idx) IN (SELECT tx_id, idx FROM ({union}) ids)")
    }

    /// Builds the condition that one row of the state, in the table with this index, satisfies all
    /// `parts`. The subquery's alias hides that of a joined table.
    fn has_row(
        &mut self,
        schemas: &Schemas,
        index: usize,
        parts: &[Criteria],
    ) -> Result<String, QueryError> {
        let outer = self.current.replace(index);
        let mut condition = join(self.translate_all(schemas, parts)?, " AND ", TRUE);
        self.current = outer;
        if schemas.engine == Engine::Sqlite {
            // SQLite has no statistics, so it could search an application's index for each state.
            condition = format!("CASE WHEN {condition} THEN 1 ELSE 0 END > 0");
        }
        let table = schemas.mapped[index].table.name;
        Ok(format!(
            "EXISTS (SELECT 1 FROM \"{table}\" s{index}
                     WHERE s{index}.tx_id = v.tx_id AND s{index}.idx = v.idx AND {condition})"
        ))
    }

    fn translate_all(
        &mut self,
        schemas: &Schemas,
        parts: &[Criteria],
    ) -> Result<Vec<String>, QueryError> {
        let parts = parts.iter();
        parts.map(|part| self.translate(schemas, part)).collect()
    }

    fn compare(
        &mut self,
        schemas: &Schemas,
        (schema, name): (&str, &str),
        op: Cmp,
        value: &ColumnValue,
    ) -> Result<String, QueryError> {
        let (index, declared) = schemas.column(schema, name)?;
        let column = self.column(schemas, schema, name)?;
        if *value == ColumnValue::Null {
            let null = match op {
                Cmp::NotEqual => "IS NOT NULL",
                _ => "IS NULL",
            };
            return Ok(format!("(s{index}.tx_id IS NOT NULL AND {column} {null})"));
        }
        if value.kind() != Some(declared.kind) {
            let column = name.to_owned();
            return Err(QueryError::Comparison { column, op });
        }
        let value = self.bind(to_sql_value(value.clone(), declared));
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

    /// Makes the states that request `seq` of `flow` has locked count as unlocked.
    pub(crate) fn ignore_locks_of(&mut self, flow: FlowId, seq: u32) {
        let flow = self.bind(flow.as_bytes());
        let seq = self.bind(seq);
        self.locks = format!(" AND (l.flow_id <> {flow} OR l.seq <> {seq})");
    }

    /// Builds the `FROM` clause, which joins `states` (alias `v`) with the tables that the
    /// condition uses. With `by_key`, PostgreSQL must look up each state in those tables, instead
    /// of choosing a join order from its statistics.
    fn tables(&self, schemas: &Schemas, states: &str, by_key: bool) -> String {
        let tx_id = schemas.engine.expand(if by_key { "{key v.tx_id}" } else { "v.tx_id" });
        let locks = &self.locks;
        // A soft lock on a consumed state is ignored. It is deleted when its flow finishes.
        let mut from = format!(
            "{states} v LEFT JOIN vault_locks l ON l.tx_id = {tx_id} AND l.idx = v.idx
                 AND v.status = 0{locks}"
        );
        for index in &self.joins {
            let table = schemas.mapped[*index].table.name;
            let join = match (self.required.contains(index), schemas.engine) {
                (false, _) => "LEFT JOIN",
                (true, Engine::Postgres) => "JOIN",
                (true, Engine::Sqlite) if self.is_selective => "JOIN",
                // This fixes the join order. SQLite has no statistics, so it would start with any
                // index of the application, which also covers consumed states.
                (true, Engine::Sqlite) => "CROSS JOIN",
            };
            from.push_str(&format!(
                " {join} \"{table}\" s{index} ON s{index}.tx_id = {tx_id}
                     AND s{index}.idx = v.idx"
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
        let from = self.tables(schemas, "vault_states", false);
        let condition = &self.condition;
        let sql = format!("SELECT {columns} FROM {from} WHERE {condition} {rest}");
        (sql, self.values.clone())
    }

    /// Builds a query for those of `states` (a table or subquery) that match the condition and
    /// `extra`. The `CASE` hides both from the planner, so it reads `states` first and looks up the
    /// other tables by key. The parameters are [`into_values`](Self::into_values).
    pub(crate) fn scan(
        &self,
        schemas: &Schemas,
        columns: &str,
        states: &str,
        extra: &str,
    ) -> String {
        let from = self.tables(schemas, states, true);
        let condition = &self.condition;
        format!(
            "SELECT {columns} FROM {from}
             WHERE CASE WHEN ({condition}) AND {extra} THEN 1 ELSE 0 END > 0"
        )
    }

    /// Builds the `states` of a [`scan`](Self::scan) that looks up each of `refs`, which must not be
    /// empty. For a list of conditions, PostgreSQL would scan a table that it expects to be small.
    pub(crate) fn named_states(&mut self, schemas: &Schemas, refs: &[StateRef]) -> String {
        let mut rows = Vec::new();
        for state in BTreeSet::from_iter(refs) {
            let tx = self.bind(state.tx.as_bytes());
            let index = self.bind(state.index);
            rows.push(format!("({tx}, {index})"));
        }
        schemas.engine.expand(&format!(
            "(SELECT s.* FROM (VALUES {}) AS r LEFT JOIN vault_states s
              ON s.tx_id = {{key r.column1}} AND s.idx = r.column2 {{postgres OFFSET 0}})",
            rows.join(", ")
        ))
    }

    pub(crate) fn into_values(self) -> Vec<Value> {
        self.values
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
        let state_type = self.bind(state_type);
        let limit = self.bind(limit);
        let position = self.bind(after.0);
        let index = self.bind(after.1);
        // With `state_type = …`, PostgreSQL could filter the index of all types instead.
        let states = format!(
            "(SELECT * FROM vault_states WHERE status = 0 AND state_type <= {state_type}
              AND (state_type, produced_seq, idx) > ({state_type}, {position}, {index})
              ORDER BY state_type, produced_seq, idx LIMIT {limit})"
        );
        let sql = format!(
            "SELECT v.tx_id, v.idx, CASE WHEN {matches} THEN v.state END, v.produced_seq, l.flow_id,
                    CAST({amount} AS BIGINT), CAST(CASE WHEN {matches} THEN 1 ELSE 0 END AS BIGINT)
             FROM {} ORDER BY v.produced_seq, v.idx",
            self.tables(schemas, &states, true)
        );
        (sql, self.values)
    }
}

/// Returns whether the criteria match only unconsumed states.
fn requires_unconsumed(criteria: &Criteria) -> bool {
    match criteria {
        Criteria::Status(StateStatus::Unconsumed) => true,
        Criteria::And(parts) => parts.iter().any(requires_unconsumed),
        _ => false,
    }
}

/// Returns whether the criteria match only states with listed linear IDs or external IDs.
fn requires_id(criteria: &Criteria) -> bool {
    match criteria {
        Criteria::LinearIds(_) | Criteria::ExternalIds(_) => true,
        Criteria::And(parts) => parts.iter().any(requires_id),
        _ => false,
    }
}

/// Joins SQL conditions with `operator`. Returns the SQL text `empty` if there are none.
fn join(conditions: Vec<String>, operator: &str, empty: &str) -> String {
    if conditions.is_empty() {
        return empty.into();
    }
    if conditions.len() > MAX_LIST_LENGTH {
        let lists =
            conditions.chunks(MAX_LIST_LENGTH).map(|list| join(list.to_vec(), operator, empty));
        return join(lists.collect(), operator, empty);
    }
    format!("({})", conditions.join(operator))
}
