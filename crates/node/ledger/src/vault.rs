//! Vault query types: criteria, sorting, paging, aggregates and the update stream.
//!
//! This module only defines the types. Flows, RPC and the shell build queries, and the storage
//! layer translates them into SQL. [`VaultQuery::validate`] limits the size and depth of a query.
//! It does not check that columns exist, because that requires the application schemas.

mod aggregate;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_identity::{PublicKey, SecureHash, X500Name};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::aggregate::{Aggregate, AggregateQuery, AggregateValue, Field, Group};
use crate::{
    limits::{
        DEFAULT_PAGE_SIZE, MAX_AGGREGATE_VALUE_LENGTH, MAX_AGGREGATES, MAX_CRITERIA,
        MAX_CRITERIA_DEPTH, MAX_CRITERION_VALUES, MAX_CURSOR_BYTES, MAX_GROUP_FIELDS, MAX_GROUPS,
        MAX_PAGE_BYTES, MAX_PAGE_SIZE, MAX_SORT_KEYS,
    },
    reference::{StateRef, TxId, UniqueId},
    schema::{ColumnValue, is_identifier},
    state::StateAndRef,
    time::Timestamp,
};

/// The consumption status of a vault state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum StateStatus {
    /// No transaction known to this node has consumed the state.
    #[default]
    Unconsumed,
    /// A transaction has consumed the state, or it was forged with a retired notary's key.
    Consumed,
    /// Matches both consumed and unconsumed states. Used only in queries.
    All,
}

/// Filters vault states by their soft lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum SoftLockFilter {
    /// Matches states that are not soft-locked.
    Unlocked,
    /// Matches states that are soft-locked by any holder.
    Locked,
    /// Matches states that are soft-locked by this holder. A flow uses its flow ID as the holder.
    LockedBy(UniqueId),
    /// Matches states that are unlocked or are soft-locked by this holder.
    UnlockedOr(UniqueId),
}

/// The operator that compares a column with a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Cmp {
    /// The column equals the value. With a null value, this means `IS NULL`.
    Equal,
    /// The column differs from the value. With a null value, this means `IS NOT NULL`.
    NotEqual,
    /// The column is less than the value.
    Less,
    /// The column is less than or equal to the value.
    LessOrEqual,
    /// The column is greater than the value.
    Greater,
    /// The column is greater than or equal to the value.
    GreaterOrEqual,
    /// The text column starts with the value.
    StartsWith,
}

/// A filter that selects vault states.
///
/// A query returns consumed states only where its criteria ask for them, with `all`, the status
/// `consumed` or `all`, or `not` directly around the status `unconsumed`. Such a criterion applies
/// to the `and` lists that contain it, but not to the other alternatives of an `or`. Inside any
/// other `not`, it only excludes states.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Criteria {
    /// Matches every state, including consumed states.
    All,
    /// Matches states with this consumption status.
    Status(StateStatus),
    /// Matches states of any of these types, such as `cash.Cash.State`.
    StateTypes(Vec<String>),
    /// Matches states of any of these contracts, such as `cash.Cash`.
    Contracts(Vec<String>),
    /// Matches states whose contract has one of these code hashes.
    ContractCodes(Vec<SecureHash>),
    /// Matches exactly the states with these references.
    Refs(Vec<StateRef>),
    /// Matches states whose notary has one of these names.
    Notaries(Vec<X500Name>),
    /// Matches states that this node recorded within a time range.
    RecordedBetween {
        /// Matches only states that were recorded at or after this time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from: Option<Timestamp>,
        /// Matches only states that were recorded before this time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until: Option<Timestamp>,
    },
    /// Matches states by their soft lock.
    SoftLocked(SoftLockFilter),
    /// Matches states that have any of these keys as a participant. If all are account keys, the node
    /// reads only those accounts' states.
    Participants(Vec<PublicKey>),
    /// Matches states that have any of these identity keys, or one of their accounts, as a
    /// participant.
    Hosts(Vec<PublicKey>),
    /// Matches states by comparing a column of an application's table with a value.
    Column {
        /// The name of the application schema whose table has the column to compare.
        schema: String,
        /// The name of the application table column to compare with the value.
        column: String,
        /// The operator that compares the column with the value.
        op: Cmp,
        /// The value with which the column is compared.
        value: ColumnValue,
    },
    /// Matches states that satisfy all of the criteria. An empty list matches every state.
    And(Vec<Criteria>),
    /// Matches states that satisfy any of the criteria. An empty list matches no state.
    Or(Vec<Criteria>),
    /// Matches states that do not satisfy the criteria.
    Not(Box<Criteria>),
    /// Matches linear states that have any of these linear IDs.
    LinearIds(Vec<UniqueId>),
    /// Matches linear states that have any of these external IDs.
    ExternalIds(Vec<String>),
    /// Matches states with a row in a table that satisfies all of the criteria.
    ///
    /// Outside it, each comparison with a column of a child table may match another row.
    HasRow {
        /// The name of the application schema.
        schema: String,
        /// Comparisons of this schema's columns, combined with `and`, `or` and `not`. An empty list
        /// matches every row.
        criteria: Vec<Criteria>,
    },
    /// Matches the states of these applications. The node adds it to the queries of a package.
    #[doc(hidden)]
    #[serde(skip_deserializing)]
    #[schemars(skip)]
    Apps(Vec<String>),
}

impl Criteria {
    /// Creates criteria that match unconsumed states.
    pub fn unconsumed() -> Self {
        Self::Status(StateStatus::Unconsumed)
    }

    /// Creates criteria that match states of the given type.
    pub fn of_type(state_type: impl Into<String>) -> Self {
        Self::StateTypes(vec![state_type.into()])
    }

    /// Creates criteria that compare a column of an application schema with `value`.
    pub fn column(
        schema: impl Into<String>,
        column: impl Into<String>,
        op: Cmp,
        value: impl Into<ColumnValue>,
    ) -> Self {
        Self::Column { schema: schema.into(), column: column.into(), op, value: value.into() }
    }

    /// Creates criteria that match states with one row in `schema` that satisfies all `criteria`.
    ///
    /// ```
    /// use quorate_ledger::vault::{Cmp, Criteria};
    ///
    /// let theft = Criteria::column("cars_claims", "cause", Cmp::Equal, "theft");
    /// let large = Criteria::column("cars_claims", "amount", Cmp::Greater, 1_000);
    /// let has_large_theft = Criteria::has_row("cars_claims", [theft, large]);
    /// assert!(has_large_theft.validate().is_ok());
    /// ```
    pub fn has_row(schema: impl Into<String>, criteria: impl IntoIterator<Item = Self>) -> Self {
        Self::HasRow { schema: schema.into(), criteria: criteria.into_iter().collect() }
    }

    /// Returns criteria that match states satisfying both `self` and `other`.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match self {
            Self::And(mut all) => {
                all.push(other);
                Self::And(all)
            }
            single => Self::And(vec![single, other]),
        }
    }

    /// Returns criteria that match states satisfying `self` or `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        match self {
            Self::Or(mut any) => {
                any.push(other);
                Self::Or(any)
            }
            single => Self::Or(vec![single, other]),
        }
    }

    /// Returns the criteria that a query evaluates: these, with every alternative that does not ask
    /// for consumed states restricted to unconsumed states.
    #[must_use]
    pub fn with_default_status(&self) -> Self {
        let restrict_if_asking = |part: &Self| match part.may_ask_for_consumed() {
            true => part.with_default_status(),
            false => part.clone(),
        };
        match self {
            _ if !self.may_ask_for_consumed() => Self::unconsumed().and(self.clone()),
            _ if self.always_asks_for_consumed() => self.clone(),
            Self::And(parts) => Self::And(parts.iter().map(restrict_if_asking).collect()),
            Self::Or(parts) => Self::Or(parts.iter().map(Self::with_default_status).collect()),
            _ => self.clone(),
        }
    }

    /// Returns whether at least one alternative of the criteria asks for consumed states.
    fn may_ask_for_consumed(&self) -> bool {
        match self {
            Self::And(parts) | Self::Or(parts) => parts.iter().any(Self::may_ask_for_consumed),
            single => single.always_asks_for_consumed(),
        }
    }

    /// Returns whether every alternative of the criteria asks for consumed states.
    fn always_asks_for_consumed(&self) -> bool {
        match self {
            Self::All | Self::Status(StateStatus::Consumed | StateStatus::All) => true,
            Self::Not(part) => **part == Self::unconsumed(),
            Self::And(parts) => parts.iter().any(Self::always_asks_for_consumed),
            Self::Or(parts) => {
                !parts.is_empty() && parts.iter().all(Self::always_asks_for_consumed)
            }
            _ => false,
        }
    }

    /// Validates the size, nesting depth, identifiers and values of the criteria.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn validate(&self) -> Result<(), QueryError> {
        let mut budget = MAX_CRITERIA;
        self.check(MAX_CRITERIA_DEPTH, &mut budget)
    }

    fn check(&self, depth: usize, budget: &mut usize) -> Result<(), QueryError> {
        let depth = depth.checked_sub(1).ok_or(QueryError::TooDeep)?;
        *budget = budget.checked_sub(1).ok_or(QueryError::TooManyCriteria)?;
        let check_count = |count: usize| match count {
            0..=MAX_CRITERION_VALUES => Ok(()),
            _ => Err(QueryError::TooManyValues { count }),
        };
        match self {
            Self::All | Self::Status(_) | Self::RecordedBetween { .. } | Self::SoftLocked(_) => {
                Ok(())
            }
            Self::StateTypes(texts)
            | Self::Contracts(texts)
            | Self::ExternalIds(texts)
            | Self::Apps(texts) => {
                if texts.iter().any(|text| text.contains('\0')) {
                    return Err(QueryError::Nul);
                }
                check_count(texts.len())
            }
            Self::ContractCodes(codes) => check_count(codes.len()),
            Self::Refs(refs) => check_count(refs.len()),
            Self::Notaries(names) => check_count(names.len()),
            Self::Participants(keys) | Self::Hosts(keys) => check_count(keys.len()),
            Self::LinearIds(ids) => check_count(ids.len()),
            Self::Column { schema, column, op, value } => {
                check_column_name(schema, column)?;
                let is_applicable = match op {
                    Cmp::Equal | Cmp::NotEqual => true,
                    Cmp::StartsWith => matches!(value, ColumnValue::Text(_)),
                    _ => *value != ColumnValue::Null,
                };
                if !is_applicable {
                    let column = column.clone();
                    return Err(QueryError::Comparison { column, op: *op });
                }
                value.check().map_err(|error| QueryError::Value {
                    column: column.clone(),
                    reason: error.to_string(),
                })
            }
            Self::And(parts) | Self::Or(parts) => {
                parts.iter().try_for_each(|part| part.check(depth, budget))
            }
            Self::Not(part) => part.check(depth, budget),
            Self::HasRow { schema, criteria } => {
                check_identifier(schema)?;
                criteria.iter().try_for_each(|part| part.check(depth, budget))?;
                match criteria.iter().all(|part| part.only_compares(schema)) {
                    true => Ok(()),
                    false => Err(QueryError::RowCriteria { schema: schema.clone() }),
                }
            }
        }
    }

    /// Returns whether the criteria consist of comparisons with the columns of the schema `name`.
    fn only_compares(&self, name: &str) -> bool {
        match self {
            Self::Column { schema, .. } => schema == name,
            Self::And(parts) | Self::Or(parts) => parts.iter().all(|it| it.only_compares(name)),
            Self::Not(part) => part.only_compares(name),
            _ => false,
        }
    }
}

/// Allows only valid schema identifiers, because these names are interpolated into SQL.
fn check_column_name(schema: &str, column: &str) -> Result<(), QueryError> {
    check_identifier(schema)?;
    check_identifier(column)
}

fn check_identifier(name: &str) -> Result<(), QueryError> {
    match is_identifier(name) {
        true => Ok(()),
        false => Err(QueryError::Identifier { name: name.chars().take(40).collect() }),
    }
}

/// The attribute by which vault states are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum SortKey {
    /// Sorts by the order in which this node recorded the states.
    Recorded,
    /// Sorts by the time of consumption, with unconsumed states last.
    ConsumedAt,
    /// Sorts by the name of the state type.
    StateType,
    /// Sorts by state reference.
    Reference,
    /// Sorts by a column of an application's table, with states that have no row last.
    Column {
        /// The name of the application schema whose table has the column to sort by.
        schema: String,
        /// The name of the application table column by which vault states are sorted.
        column: String,
    },
}

/// A sort key and its direction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Sort {
    /// The attribute by which the vault query sorts the states.
    pub by: SortKey,
    /// True to sort in descending order.
    #[serde(default)]
    pub descending: bool,
}

/// The format of a page cursor. The cursor's checksum covers it, so other formats are rejected.
const CURSOR_VERSION: u8 = 1;
const CURSOR_CHECKSUM_BYTES: usize = 8;

/// An opaque position in the result of a vault query. It is valid only with the same criteria and
/// sort keys. It does not expire, and any instance of the node accepts it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct PageCursor(pub String);

/// Selects one page of a vault query's result.
///
/// To read all pages, repeat the query with `after` set to the previous page's `next` cursor, until
/// a page has none.
// A flow's journal holds a hash of the JSON form, so a new field must be omitted at its default.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct PageRequest {
    /// The page number, starting at 1, as in Corda. Prefer `after`: the database reads all earlier
    /// pages, and states move between pages while the vault changes.
    #[schemars(range(min = 1))]
    pub number: u32,
    /// The maximum number of states per page, from 1 to 1000. A page of large states has fewer.
    #[schemars(range(min = 1, max = MAX_PAGE_SIZE))]
    pub size: u32,
    /// Returns the states that follow this cursor, without counting the total.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<PageCursor>,
    /// True to leave out the total of a page that has no cursor. Counting reads every match.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skip_total: bool,
}

impl PageRequest {
    /// Requests the first `size` states, without the total.
    pub fn first(size: u32) -> Self {
        Self { size, skip_total: true, ..Self::default() }
    }
}

impl Default for PageRequest {
    fn default() -> Self {
        Self { number: 1, size: DEFAULT_PAGE_SIZE, after: None, skip_total: false }
    }
}

/// A vault query. States that tie in the sort order are returned in the order in which they were
/// recorded, or in its reverse if `Recorded` is a descending sort key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct VaultQuery {
    /// The filter that selects the states. Consumed states are left out unless it asks for them.
    pub criteria: Criteria,
    /// The sort keys. If empty, states are returned in the order in which they were recorded.
    pub sort: Vec<Sort>,
    /// The page of the result to return.
    pub page: PageRequest,
}

/// The default query returns the first page of unconsumed states, in the order in which they were
/// recorded.
impl Default for VaultQuery {
    fn default() -> Self {
        Self::new(Criteria::unconsumed())
    }
}

impl VaultQuery {
    /// Creates a query for the first page of states that match `criteria`, in the order in which
    /// they were recorded.
    pub fn new(criteria: Criteria) -> Self {
        Self { criteria, sort: Vec::new(), page: PageRequest::default() }
    }

    /// Returns the cursor for the states that follow `position`, which is a state's values in the
    /// columns that the store sorts by.
    pub fn cursor_after(&self, position: &[ColumnValue]) -> PageCursor {
        let position = serde_json::to_vec(position).expect("column values can be serialised");
        let bytes = [&self.cursor_checksum(&position)[..], &position].concat();
        PageCursor(URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Returns the position in this query's cursor, if it has one. A client can forge a cursor, so
    /// the caller must check the number and the types of the values.
    ///
    /// # Errors
    /// Returns an error if the cursor is damaged or belongs to another query.
    pub fn position(&self) -> Result<Option<Vec<ColumnValue>>, QueryError> {
        let decode = |cursor: &PageCursor| {
            if cursor.0.len() > MAX_CURSOR_BYTES {
                return None;
            }
            let bytes = URL_SAFE_NO_PAD.decode(&cursor.0).ok()?;
            let (checksum, position) = bytes.split_at_checked(CURSOR_CHECKSUM_BYTES)?;
            if checksum != self.cursor_checksum(position) {
                return None;
            }
            let values: Vec<ColumnValue> = serde_json::from_slice(position).ok()?;
            let is_valid = values.iter().all(|value| value.check().is_ok());
            is_valid.then_some(values)
        };
        let cursor = self.page.after.as_ref();
        cursor.map(|cursor| decode(cursor).ok_or(QueryError::PageCursor)).transpose()
    }

    fn cursor_checksum(&self, position: &[u8]) -> Vec<u8> {
        let covered = (CURSOR_VERSION, &self.criteria, &self.sort);
        let query = serde_json::to_vec(&covered).expect("a query can be serialised");
        let hash = SecureHash::sha256(&[&query[..], position].concat());
        hash.as_bytes()[..CURSOR_CHECKSUM_BYTES].to_vec()
    }

    /// Validates the paging, sort keys and criteria. It does not check that the named columns
    /// exist.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn validate(&self) -> Result<(), QueryError> {
        let PageRequest { number, size, .. } = self.page;
        if number == 0 {
            return Err(QueryError::PageNumber);
        }
        if number > 1 && self.page.after.is_some() {
            return Err(QueryError::PageNumberWithCursor);
        }
        if !(1..=MAX_PAGE_SIZE).contains(&size) {
            return Err(QueryError::PageSize { size });
        }
        if self.sort.len() > MAX_SORT_KEYS {
            return Err(QueryError::TooManySortKeys);
        }
        for sort in &self.sort {
            if let SortKey::Column { schema, column } = &sort.by {
                check_column_name(schema, column)?;
            }
        }
        self.criteria.validate()
    }
}

/// The reason why a vault query is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// The vault query requests page 0, but page numbers start at 1.
    #[error("vault query page numbers start at 1")]
    PageNumber,
    /// The vault query has both a page number and a cursor.
    #[error("a vault query cannot have both a page number and a cursor; remove the page number")]
    PageNumberWithCursor,
    /// The page cursor is damaged, or was returned for other criteria or sort keys.
    #[error(
        "the page cursor is damaged or belongs to another query; pass the `next` value of the \
         previous page with the same criteria and sort keys, or start again without a cursor"
    )]
    PageCursor,
    /// The page size is zero or exceeds the limit.
    #[error("invalid page size {size}; request 1 to {MAX_PAGE_SIZE} states")]
    PageSize {
        /// The number of states per page that the vault query requested.
        size: u32,
    },
    /// The query has too many sort keys.
    #[error("the query has more than {MAX_SORT_KEYS} sort keys")]
    TooManySortKeys,
    /// The query has too many criteria.
    #[error("the query has more than {MAX_CRITERIA} criteria")]
    TooManyCriteria,
    /// The criteria are nested too deeply.
    #[error("the vault query's criteria are nested more than {MAX_CRITERIA_DEPTH} levels deep")]
    TooDeep,
    /// A criterion has a text that PostgreSQL cannot represent.
    #[error("a name or an id in a vault query must not contain a NUL character")]
    Nul,
    /// A criterion lists too many values.
    #[error(
        "a vault query criterion has {count} values, but the limit is {MAX_CRITERION_VALUES}; \
         split the query"
    )]
    TooManyValues {
        /// The number of values in the criterion.
        count: usize,
    },
    /// A schema or column name is not a valid identifier.
    #[error("{name:?} is not a valid schema or column name")]
    Identifier {
        /// The invalid name, truncated to 40 characters.
        name: String,
    },
    /// The comparison operator does not apply to the type of the value.
    #[error("cannot compare column {column}: operator {op:?} does not apply to this type of value")]
    Comparison {
        /// The application table column in the vault query's invalid comparison.
        column: String,
        /// The comparison operator that does not apply to the vault query's value.
        op: Cmp,
    },
    /// A vault query compares a column with a value that is too large or contains a NUL character.
    #[error("invalid value for column {column}: {reason}")]
    Value {
        /// The application table column for which the vault query supplied an invalid value.
        column: String,
        /// The reason why the vault query's value cannot be compared with the column.
        reason: String,
    },
    /// No installed application declares the schema or column. `VaultQuery::validate` cannot detect
    /// this, so the error comes from code that has the schemas, such as the store.
    #[error("no installed application has a column {schema}.{column}")]
    UnknownColumn {
        /// The application schema in which the vault query expected the column.
        schema: String,
        /// The column that the vault query names but no installed application declares.
        column: String,
    },
    /// No installed application declares the schema.
    #[error("no installed application has a schema {schema}")]
    UnknownSchema {
        /// The name of the schema.
        schema: String,
    },
    /// [`Criteria::HasRow`] contains a criterion that is not about the row.
    #[error("hasRow can only compare the columns of {schema}; move other criteria out of it")]
    RowCriteria {
        /// The schema that the criterion names.
        schema: String,
    },
    /// A sort key or a selection needs one value for each state, but names a child table.
    #[error(
        "cannot sort or select states by a column of {schema}, because a state can have several \
         rows there; store a total in an ordinary table, and use that"
    )]
    ChildColumn {
        /// The schema of the child table.
        schema: String,
    },
    /// The fields of an aggregate query belong to more than one child table.
    #[error("an aggregate query can have the fields of only one child table; split the query")]
    SeveralChildTables,
    /// An aggregate query names a field that does not exist.
    #[error("{name:?} is not a field; use stateType, notary, status, softLock or SCHEMA.COLUMN")]
    UnknownField {
        /// The invalid name, truncated to 40 characters.
        name: String,
    },
    /// An aggregate query has no aggregates or too many.
    #[error("the query has {count} aggregates; request 1 to {MAX_AGGREGATES}")]
    AggregateCount {
        /// The number of aggregates in the query.
        count: usize,
    },
    /// An aggregate query groups by too many fields.
    #[error("the query groups by more than {MAX_GROUP_FIELDS} fields")]
    TooManyGroupFields,
    /// An aggregate does not apply to the type of its field.
    #[error(
        "cannot aggregate {field}: sum and avg need an integer column, and min and max need \
         integers or text"
    )]
    AggregateType {
        /// The field of the aggregate.
        field: Field,
    },
    /// The position of an aggregate query's page is not a key of its groups.
    #[error("`after` must be empty, or the key of the last group on the previous page")]
    GroupPosition,
    /// The result of an aggregate query has too many groups.
    #[error("the result has more than {MAX_GROUPS} groups; read them in pages with `after`")]
    TooManyGroups,
    /// The result of an aggregate query contains a value that is too long.
    #[error(
        "a value of {field} is longer than {MAX_AGGREGATE_VALUE_LENGTH}, the limit in the result \
         of an aggregate query; read pages with `after`, which truncates such values"
    )]
    AggregateValueTooLong {
        /// The field that has the value.
        field: Field,
    },
}

/// A state in the vault, with its vault metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct VaultState {
    /// The state and its reference.
    pub state: StateAndRef,
    /// The consumption status of the state.
    pub status: StateStatus,
    /// The time at which this node recorded the state.
    pub recorded_at: Timestamp,
    /// The time at which this node recorded the state as consumed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumed_at: Option<Timestamp>,
    /// The ID of the transaction that consumed the state. If only the notary has reported the
    /// consumption, this is the hash of that id until the node records the transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumed_by: Option<TxId>,
    /// The holder of the state's soft lock, if it is locked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_by: Option<UniqueId>,
}

/// One page of a vault query's result.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Page {
    /// The vault states on this page of the query's result.
    pub states: Vec<VaultState>,
    /// The total number of matching states across all pages. It is absent if the request had a
    /// cursor or `skip_total`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
    /// The page number of the request.
    pub number: u32,
    /// The number of states per page that the vault query requested.
    pub size: u32,
    /// The cursor for the next page, or `None` if this page is the last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<PageCursor>,
}

/// Returns how many items with these sizes fit into [`MAX_PAGE_BYTES`]. The first always fits, so
/// that no item can block a reader.
pub fn page_length(sizes: impl IntoIterator<Item = usize>) -> usize {
    let mut bytes = 0_usize;
    let fits = |(index, size): &(usize, usize)| {
        bytes = bytes.saturating_add(*size);
        *index == 0 || bytes <= MAX_PAGE_BYTES
    };
    sizes.into_iter().enumerate().take_while(fits).count()
}

/// A position in the stream of vault updates. A subscriber resumes with the updates that follow its
/// cursor.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(transparent)]
pub struct Cursor(pub u64);

impl Cursor {
    /// The cursor before the first vault update. Reading from it returns every update.
    pub const START: Self = Self(0);
}

impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The changes that one recorded transaction made to the vault.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct VaultUpdate {
    /// The position of this update in the stream. Use it to request the updates that follow.
    pub cursor: Cursor,
    /// The ID of the recorded transaction.
    pub tx: TxId,
    /// The states that the transaction added to the vault.
    pub produced: Vec<StateAndRef>,
    /// The vault states that the transaction consumed.
    pub consumed: Vec<StateAndRef>,
    /// The time at which this node recorded the transaction.
    pub recorded_at: Timestamp,
    /// Whether the changes exceed [`MAX_PAGE_BYTES`] and continue in the next update.
    pub more: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn criteria_round_trip_through_json() {
        let key = quorate_identity::KeyPair::ed25519_from_seed(&[1; 32]);
        let criteria = Criteria::unconsumed()
            .and(Criteria::of_type("cash.Cash.State"))
            .and(Criteria::column("cash", "quantity", Cmp::GreaterOrEqual, 5i64).or(Criteria::All))
            .and(Criteria::Not(Box::new(Criteria::SoftLocked(SoftLockFilter::LockedBy(
                [7; 16].into(),
            )))))
            .and(Criteria::RecordedBetween { from: Some(Timestamp::EPOCH), until: None })
            .and(Criteria::Refs(vec![StateRef::new(
                TxId::new(quorate_identity::SecureHash::ZERO),
                1,
            )]))
            .and(Criteria::Participants(vec![key.public().clone()]))
            .and(Criteria::Notaries(vec![X500Name::new("Notary", "London", "GB").unwrap()]));
        criteria.validate().unwrap();
        // The JSON form that clients in other languages rely on.
        let json = serde_json::json!({"and": [
            {"status": "unconsumed"},
            {"stateTypes": ["cash.Cash.State"]},
            {"or": [
                {"column": {"schema": "cash", "column": "quantity",
                            "op": "greaterOrEqual", "value": {"bigInt": 5}}},
                "all",
            ]},
            {"not": {"softLocked": {"lockedBy": "07070707-0707-0707-0707-070707070707"}}},
            {"recordedBetween": {"from": "1970-01-01T00:00:00.000000Z"}},
            {"refs": [format!("{}(1)", "0".repeat(64))]},
            {"participants": [key.public().to_string()]},
            {"notaries": ["O=Notary, L=London, C=GB"]},
        ]});
        assert_eq!(serde_json::to_value(&criteria).unwrap(), json);
        assert_eq!(serde_json::from_value::<Criteria>(json).unwrap(), criteria);
    }

    #[test]
    fn json_query_fields_are_optional() {
        let query: VaultQuery =
            serde_json::from_str(r#"{"criteria":{"stateTypes":["cash.Cash.State"]}}"#).unwrap();
        assert_eq!(query, VaultQuery::new(Criteria::of_type("cash.Cash.State")));
        assert!(serde_json::from_str::<VaultQuery>(r#"{"criterai":"all"}"#).is_err());
    }

    #[test]
    fn cursor_is_bound_to_its_query() {
        let position = vec![ColumnValue::Null, "é".into(), vec![0, 1].into(), 7.into()];
        let mut query = VaultQuery::default();
        let cursor = query.cursor_after(&position);
        query.page = PageRequest { after: Some(cursor.clone()), ..PageRequest::first(1) };
        assert_eq!(query.position(), Ok(Some(position)));

        let mut other_criteria = query.clone();
        other_criteria.criteria = Criteria::All;
        let mut other_order = query.clone();
        other_order.sort.push(Sort { by: SortKey::Recorded, descending: true });
        for other in [other_criteria, other_order] {
            assert_eq!(other.position(), Err(QueryError::PageCursor));
        }
        let truncated = (0..cursor.0.len()).map(|end| PageCursor(cursor.0[..end].into()));
        let forged = [
            query.cursor_after(&["a\0b".into()]),
            query.cursor_after(&vec![ColumnValue::Null; MAX_CURSOR_BYTES / 8]),
        ];
        for cursor in truncated.chain(forged) {
            query.page.after = Some(cursor);
            assert_eq!(query.position(), Err(QueryError::PageCursor));
        }
        query.page.number = 2;
        assert_eq!(query.validate(), Err(QueryError::PageNumberWithCursor));
    }

    #[test]
    fn query_depth_and_size_are_limited() {
        // A hundred thousand nesting levels must not overflow the stack of the decoder.
        assert!(serde_json::from_str::<Criteria>(&r#"{"not":"#.repeat(100_000)).is_err());

        let deep =
            (0..MAX_CRITERIA_DEPTH).fold(Criteria::All, |inner, _| Criteria::Not(Box::new(inner)));
        assert_eq!(deep.validate(), Err(QueryError::TooDeep));
        assert_eq!(
            Criteria::And(vec![Criteria::All; MAX_CRITERIA]).validate(),
            Err(QueryError::TooManyCriteria)
        );
        let page = |number, size| {
            VaultQuery {
                page: PageRequest { number, ..PageRequest::first(size) },
                ..Default::default()
            }
            .validate()
        };
        assert_eq!(page(0, 10), Err(QueryError::PageNumber));
        assert_eq!(page(1, 0), Err(QueryError::PageSize { size: 0 }));
        assert!(page(1, MAX_PAGE_SIZE).is_ok() && page(1, MAX_PAGE_SIZE + 1).is_err());
    }

    #[test]
    fn invalid_identifiers_and_values_are_rejected() {
        let is_invalid = |criteria: Criteria| criteria.validate().is_err();
        for name in ["x; DROP TABLE", "Quantity", "", "é", "1a", "a\"b", "select"] {
            for (schema, column) in [("cash", name), (name, "quantity")] {
                let criteria = Criteria::column(schema, column, Cmp::Equal, 1i64);
                assert!(is_invalid(criteria), "{name}");
            }
            let sort = vec![Sort {
                by: SortKey::Column { schema: "cash".into(), column: name.into() },
                descending: true,
            }];
            let query = VaultQuery { sort, ..Default::default() };
            assert!(query.validate().is_err(), "{name}");
        }
        let null = Criteria::column("cash", "quantity", Cmp::Less, ColumnValue::Null);
        let nul_character = Criteria::column("cash", "issuer", Cmp::Equal, "a\0b");
        assert!(is_invalid(null) && is_invalid(nul_character));
    }
}
