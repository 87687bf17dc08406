//! The balances of one owner, computed by an aggregate vault query.

use quorate_flow::{Context, FlowError, Holding};
use quorate_identity::PublicKey;
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, AggregateValue, Cmp, Criteria, Field, Group,
};
use serde::{Deserialize, Serialize};

use super::state::{AMOUNT, FungibleKind, OWNER_KEY};
use crate::unit::Unit;

/// The number of groups in a full page of an aggregate query.
const PAGE_GROUPS: usize = 100;

/// The most groups that one call reads. It covers every three-letter code, locked and unlocked.
const MAX_GROUPS: usize = 36_000;

/// The balance in one unit. Amounts are in major units, such as `100.50`. They are text, because a
/// balance can exceed the largest [`Amount`](crate::Amount).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitBalance {
    /// The unit.
    pub unit: String,
    /// The sum of `available` and `locked`.
    pub total: String,
    /// The tokens that a new payment can select at once.
    pub available: String,
    /// The tokens that running flows have soft-locked, including the change that they will return.
    pub locked: String,
    /// The number of states.
    pub states: u64,
}

/// Returns the unconsumed tokens of `owner` in `unit`, or in each unit. Tokens under a retired notary
/// are left out, because they must first move to its successor.
///
/// # Errors
/// Fails if the owner has more than 18,000 units.
pub async fn balances<K: FungibleKind>(
    ctx: &Context,
    owner: &PublicKey,
    unit: Option<K::Unit>,
) -> Result<Vec<UnitBalance>, FlowError> {
    let (schema, unit_column) = (K::NAMES.schema, K::NAMES.unit_column);
    let equals = |column, value: String| Criteria::column(schema, column, Cmp::Equal, value);
    let notaries = ctx.notaries().await?.into_iter().map(|it| it.identity.name).collect();
    let mut criteria = equals(OWNER_KEY, owner.to_string()).and(Criteria::Notaries(notaries));
    if let Some(unit) = unit {
        criteria = criteria.and(equals(unit_column, unit.to_string()));
    }
    let mut query = AggregateQuery {
        criteria,
        group_by: vec![Field::column(schema, unit_column), Field::SoftLock],
        aggregates: vec![Aggregate::Sum(Field::column(schema, AMOUNT)), Aggregate::Count],
        after: Some(Vec::new()),
    };
    let mut groups = Vec::new();
    // An issuer can send tokens in more units than one result may have groups.
    loop {
        let page = ctx.aggregate(query.clone()).await?;
        let is_last = page.len() < PAGE_GROUPS;
        query.after = page.last().map(|group| group.key.clone());
        groups.extend(page);
        if is_last {
            break;
        }
        if groups.len() >= MAX_GROUPS {
            return Err(FlowError::internal("the owner has too many units to list; name one"));
        }
    }
    let units = groups.chunk_by(|a, b| a.key.first() == b.key.first());
    let balances: Option<_> = units.map(UnitBalance::from_groups::<K::Unit>).collect();
    balances.ok_or_else(|| FlowError::failed("the vault returned a malformed balance"))
}

impl UnitBalance {
    /// Combines the groups of the locked and the unlocked states of one unit.
    fn from_groups<U: Unit>(groups: &[Group]) -> Option<Self> {
        use AggregateValue::{Integer, Text};
        let mut unit = None;
        let mut available = 0;
        let mut locked = 0;
        let mut states = 0;
        for group in groups {
            let ([Text(code), Text(lock)], [Integer(sum), Integer(count)]) =
                (&group.key[..], &group.values[..])
            else {
                return None;
            };
            unit = code.parse::<U>().ok();
            states += u64::try_from(*count).ok()?;
            match lock.as_str() {
                Field::LOCKED => locked = *sum,
                _ => available = *sum,
            }
        }
        let unit = unit?;
        let major_units = |quantity| Holding::format_quantity(quantity, unit.decimals());
        Some(Self {
            unit: unit.to_string(),
            total: major_units(available + locked),
            available: major_units(available),
            locked: major_units(locked),
            states,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unit::Symbol;

    #[test]
    fn locked_and_unlocked_groups_add_up_beyond_64_bits() {
        let group = |lock: &str, sum, count| Group {
            key: ["GBP", lock].map(|text| AggregateValue::Text(text.into())).into(),
            values: [sum, count].map(AggregateValue::Integer).into(),
        };
        let groups = [group("locked", 5, 1), group("unlocked", 1 << 64, 3)];
        let expected = UnitBalance {
            unit: "GBP".into(),
            total: "184467440737095516.21".into(),
            available: "184467440737095516.16".into(),
            locked: "0.05".into(),
            states: 4,
        };
        assert_eq!(UnitBalance::from_groups::<Symbol<2>>(&groups), Some(expected));
    }
}
