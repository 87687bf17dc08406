//! Aggregate queries, which summarise vault states without returning them.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::{Criteria, QueryError, check_column_name};
use crate::canonical;
use crate::limits::{MAX_AGGREGATES, MAX_GROUP_FIELDS};
use crate::schema::ColumnValue;

/// The number of decimal places of an average.
const AVERAGE_DIGITS: usize = 6;

/// An attribute of a vault state that an aggregate query groups by or summarises. Its text and JSON
/// forms are `stateType`, `notary`, `status`, `softLock` and `SCHEMA.COLUMN`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Field {
    /// The name of the state type.
    StateType,
    /// The legal name of the state's notary.
    Notary,
    /// The text `unconsumed` or `consumed`.
    Status,
    /// The text `unlocked` or `locked`.
    SoftLock,
    /// A column of an application's table.
    Column {
        /// The name of the application schema.
        schema: String,
        /// The name of the column in the schema's table.
        column: String,
    },
}

impl Field {
    /// The value of [`Field::SoftLock`] for a state that a flow has soft-locked.
    pub const LOCKED: &'static str = "locked";

    /// Creates a field for a column of an application schema.
    pub fn column(schema: impl Into<String>, column: impl Into<String>) -> Self {
        Self::Column { schema: schema.into(), column: column.into() }
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StateType => f.write_str("stateType"),
            Self::Notary => f.write_str("notary"),
            Self::Status => f.write_str("status"),
            Self::SoftLock => f.write_str("softLock"),
            Self::Column { schema, column } => write!(f, "{schema}.{column}"),
        }
    }
}

impl FromStr for Field {
    type Err = QueryError;

    fn from_str(text: &str) -> Result<Self, QueryError> {
        if let Some((schema, column)) = text.split_once('.') {
            check_column_name(schema, column)?;
            return Ok(Self::column(schema, column));
        }
        [Self::StateType, Self::Notary, Self::Status, Self::SoftLock]
            .into_iter()
            .find(|field| field.to_string() == text)
            .ok_or_else(|| QueryError::UnknownField { name: text.chars().take(40).collect() })
    }
}

impl TryFrom<String> for Field {
    type Error = QueryError;

    fn try_from(text: String) -> Result<Self, QueryError> {
        text.parse()
    }
}

impl From<Field> for String {
    fn from(field: Field) -> Self {
        field.to_string()
    }
}

impl JsonSchema for Field {
    fn schema_name() -> Cow<'static, str> {
        "Field".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "description": "`stateType`, `notary`, `status`, `softLock`, or an application's \
                            column, such as `cash.amount`.",
        })
    }
}

/// A function that summarises a group of states. As in SQL, all functions except `Count` ignore
/// nulls, and return null if no value is left.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Aggregate {
    /// The number of states.
    Count,
    /// The exact sum of an integer column. It may exceed 64 bits.
    Sum(Field),
    /// The smallest integer, or the first text in code point order.
    Min(Field),
    /// The largest integer, or the last text in code point order.
    Max(Field),
    /// The mean of an integer column, rounded to six decimal places.
    Avg(Field),
}

impl Aggregate {
    /// Returns the field that the function summarises, or `None` for `Count`.
    pub fn field(&self) -> Option<&Field> {
        match self {
            Self::Count => None,
            Self::Sum(field) | Self::Min(field) | Self::Max(field) | Self::Avg(field) => {
                Some(field)
            }
        }
    }
}

/// A query that divides the matching states into groups and summarises each group.
///
/// If `group_by` or `aggregates` name application columns, the query covers only states that have a
/// row in each of those tables. If one is a child table, the query summarises its rows instead of the
/// states, and comparisons with its columns select those rows.
///
/// ```
/// use quorate_ledger::vault::{Aggregate, AggregateQuery, Field};
///
/// let unconsumed_cash_by_currency = AggregateQuery {
///     group_by: vec![Field::column("cash", "currency")],
///     aggregates: vec![Aggregate::Sum(Field::column("cash", "amount"))],
///     ..AggregateQuery::default()
/// };
/// assert!(unconsumed_cash_by_currency.validate().is_ok());
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct AggregateQuery {
    /// The filter that selects the states. Consumed states are left out unless it asks for them.
    pub criteria: Criteria,
    /// Up to 4 fields whose values define the groups. If empty, the result is exactly one group,
    /// even if no state matches.
    pub group_by: Vec<Field>,
    /// Up to 8 functions to compute for each group.
    pub aggregates: Vec<Aggregate>,
    /// Requests a page: the 100 groups that follow this key, or the first 100 if it is empty. A
    /// shorter page is the last. Pages truncate long values, so no state can make them fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<Vec<AggregateValue>>,
}

/// The default query counts the unconsumed states.
impl Default for AggregateQuery {
    fn default() -> Self {
        Self {
            criteria: Criteria::unconsumed(),
            group_by: Vec::new(),
            aggregates: vec![Aggregate::Count],
            after: None,
        }
    }
}

impl AggregateQuery {
    /// Returns the fields that the query groups by or summarises.
    pub fn fields(&self) -> impl Iterator<Item = &Field> {
        let summarised = self.aggregates.iter().filter_map(Aggregate::field);
        self.group_by.iter().chain(summarised)
    }

    /// Returns the schema of the child table whose rows the query summarises, if there is one.
    ///
    /// # Errors
    /// Returns an error if the fields name several schemas for which `is_child` holds.
    pub fn child_schema(
        &self,
        is_child: impl Fn(&str) -> bool,
    ) -> Result<Option<&str>, QueryError> {
        let mut children = self.fields().filter_map(|field| match field {
            Field::Column { schema, .. } if is_child(schema) => Some(schema.as_str()),
            _ => None,
        });
        let first = children.next();
        match children.all(|other| Some(other) == first) {
            true => Ok(first),
            false => Err(QueryError::SeveralChildTables),
        }
    }

    /// Validates the size of the query, its names and its criteria. It does not check that the
    /// named columns exist or have suitable types.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn validate(&self) -> Result<(), QueryError> {
        if !(1..=MAX_AGGREGATES).contains(&self.aggregates.len()) {
            let count = self.aggregates.len();
            return Err(QueryError::AggregateCount { count });
        }
        if self.group_by.len() > MAX_GROUP_FIELDS {
            return Err(QueryError::TooManyGroupFields);
        }
        for field in self.fields() {
            if let Field::Column { schema, column } = field {
                check_column_name(schema, column)?;
            }
        }
        self.position()?;
        self.criteria.validate()
    }

    /// Returns the key in `after`, or `None` if the result starts with the first group.
    ///
    /// # Errors
    /// Returns an error unless the key has one valid column value for each field of `group_by`.
    pub fn position(&self) -> Result<Option<Vec<ColumnValue>>, QueryError> {
        let Some(key) = self.after.as_ref().filter(|key| !key.is_empty()) else {
            return Ok(None);
        };
        let values: Option<Vec<_>> = key.iter().map(AggregateValue::to_column_value).collect();
        match values {
            Some(values) if values.len() == self.group_by.len() => Ok(Some(values)),
            _ => Err(QueryError::GroupPosition),
        }
    }
}

/// A value in the result of an aggregate query. In JSON, numbers are strings, because many parsers
/// round large numbers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AggregateValue {
    /// A count, a sum, or a value of an integer column.
    Integer(
        #[serde(with = "integer_text")]
        #[schemars(with = "String")]
        i128,
    ),
    /// An average, such as `-12.500000`.
    Decimal(String),
    /// A text value.
    Text(String),
    /// A byte string.
    Bytes(
        #[serde(with = "canonical::base64_bytes")]
        #[schemars(with = "String", extend("contentEncoding" = "base64"))]
        Vec<u8>,
    ),
    /// The SQL `NULL` value.
    Null,
}

impl AggregateValue {
    /// Returns `sum / count` with halves rounded away from zero, or null if `count` is 0.
    pub fn average(sum: i128, count: u64) -> Self {
        if count == 0 {
            return Self::Null;
        }
        let magnitude = sum.unsigned_abs();
        let count = u128::from(count);
        let scale = 10_u128.pow(AVERAGE_DIGITS as u32);
        let fraction = (magnitude % count * scale + count / 2) / count;
        let whole = magnitude / count + fraction / scale;
        let fraction = fraction % scale;
        let is_negative = sum < 0 && (whole, fraction) != (0, 0);
        let sign = if is_negative { "-" } else { "" };
        Self::Decimal(format!("{sign}{whole}.{fraction:0AVERAGE_DIGITS$}"))
    }

    fn to_column_value(&self) -> Option<ColumnValue> {
        let value = match self {
            Self::Integer(number) => ColumnValue::BigInt(i64::try_from(*number).ok()?),
            Self::Text(text) => ColumnValue::Text(text.clone()),
            Self::Bytes(bytes) => ColumnValue::Bytes(bytes.clone()),
            Self::Null => ColumnValue::Null,
            Self::Decimal(_) => return None,
        };
        value.check().is_ok().then_some(value)
    }

    /// Returns the value if it is an integer.
    pub fn as_integer(&self) -> Option<i128> {
        match self {
            Self::Integer(number) => Some(*number),
            _ => None,
        }
    }
}

mod integer_text {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(value: &i128, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<i128, D::Error> {
        let text = String::deserialize(input)?;
        text.parse().map_err(D::Error::custom)
    }
}

/// One group in the result of an aggregate query. Groups are sorted by key, with nulls last.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Group {
    /// The group's value of each field that the query groups by, in the query's order.
    pub key: Vec<AggregateValue>,
    /// The result of each aggregate, in the query's order.
    pub values: Vec<AggregateValue>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Clients in other languages and stored flow journals rely on these forms.
    #[test]
    fn json_forms_are_stable() {
        let json = json!({
            "criteria": {"status": "unconsumed"},
            "groupBy": ["stateType", "notary", "status", "softLock"],
            "aggregates": ["count", {"sum": "a.b"}, {"min": "a.b"}, {"max": "a.b"}, {"avg": "a.b"}],
        });
        let query: AggregateQuery = serde_json::from_value(json.clone()).unwrap();
        query.validate().unwrap();
        assert_eq!(query.aggregates[1], Aggregate::Sum(Field::column("a", "b")));
        assert_eq!(json!(query), json);

        let json = json!({
            "key": [{"text": "GBP"}, {"bytes": "AQI="}, "null"],
            "values": [{"integer": "18446744073709551616"}, {"decimal": "0.500000"}],
        });
        let group: Group = serde_json::from_value(json.clone()).unwrap();
        assert_eq!(group.values[0], AggregateValue::Integer(1 << 64));
        assert_eq!(json!(group), json);
    }

    #[test]
    fn invalid_queries_are_rejected() {
        for (json, expected) in [
            (json!({"groupBy": ["amount"]}), "SCHEMA.COLUMN"),
            (json!({"groupBy": ["a.b; --"]}), "not a valid"),
            (json!({"groupBy": vec!["notary"; 5]}), "more than 4"),
            (json!({"after": ["null"]}), "`after` must be"),
            (json!({"aggregates": []}), "1 to 8"),
            (json!({"aggregates": vec!["count"; 9]}), "1 to 8"),
        ] {
            let error = match serde_json::from_value::<AggregateQuery>(json) {
                Ok(query) => query.validate().unwrap_err().to_string(),
                Err(error) => error.to_string(),
            };
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn average_is_rounded_to_six_places() {
        for (sum, count, expected) in [
            (2, 3, "0.666667"),
            (-25, 2, "-12.500000"),
            (-1, 2_000_000, "-0.000001"),
            (-1, 2_000_001, "0.000000"),
            (19_999_999, 10_000_000, "2.000000"),
            (i128::from(i64::MAX) * 3 - 1, 3, "9223372036854775806.666667"),
        ] {
            let expected = AggregateValue::Decimal(expected.into());
            assert_eq!(AggregateValue::average(sum, count), expected);
        }
        assert_eq!(AggregateValue::average(0, 0), AggregateValue::Null);
    }
}
