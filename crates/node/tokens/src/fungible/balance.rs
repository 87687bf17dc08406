//! The balances of one owner, computed by an aggregate vault query.

use std::collections::BTreeMap;

use quorate_flow::{Context, FlowError, Holding};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::fresh_key::fresh_keys_of;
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
    /// The sum of `available`, `locked` and `fresh`.
    pub total: String,
    /// The tokens that a new payment can select at once.
    pub available: String,
    /// The tokens that running flows have soft-locked, including the change that they will return.
    pub locked: String,
    /// The part under fresh keys, locked or not, if there is one. Only a payment from fresh keys spends it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fresh: Option<String>,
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
    let notaries = Vec::from_iter(ctx.notaries().await?.into_iter().map(|it| it.identity.name));
    let mut sums = BTreeMap::new();
    for (text, is_fresh) in [(owner.to_string(), false), (fresh_keys_of(owner), true)] {
        for group in read_groups::<K>(ctx, text, unit, notaries.clone()).await? {
            let added = Sums::add_group(&mut sums, &group, is_fresh);
            added.ok_or_else(|| FlowError::failed("the vault returned a malformed balance"))?;
        }
    }
    Ok(sums.into_values().map(Sums::<K::Unit>::into_balance).collect())
}

/// Returns the sums of the rows that have `owner` in the owner's column, by unit and by soft lock.
async fn read_groups<K: FungibleKind>(
    ctx: &Context,
    owner: String,
    unit: Option<K::Unit>,
    notaries: Vec<X500Name>,
) -> Result<Vec<Group>, FlowError> {
    let schema = K::NAMES.schema;
    let unit_column = K::NAMES.unit_column;
    let equals = |column, value: String| Criteria::column(schema, column, Cmp::Equal, value);
    let mut criteria = equals(OWNER_KEY, owner).and(Criteria::Notaries(notaries));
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
            return Ok(groups);
        }
        if groups.len() >= MAX_GROUPS {
            return Err(FlowError::internal("the owner has too many units to list; name one"));
        }
    }
}

/// The balance in one unit, in minor units.
struct Sums<U> {
    unit: U,
    available: i128,
    locked: i128,
    fresh: i128,
    states: u64,
}

impl<U: Unit> Sums<U> {
    /// Adds a result of [`read_groups`] to the sums of its unit. Returns `None` if it is malformed.
    fn add_group(all: &mut BTreeMap<String, Self>, group: &Group, is_fresh: bool) -> Option<()> {
        use AggregateValue::{Integer, Text};
        let ([Text(code), Text(lock)], [Integer(sum), Integer(count)]) =
            (&group.key[..], &group.values[..])
        else {
            return None;
        };
        let empty = Self { unit: code.parse().ok()?, available: 0, locked: 0, fresh: 0, states: 0 };
        let sums = all.entry(code.clone()).or_insert(empty);
        sums.states += u64::try_from(*count).ok()?;
        match lock.as_str() {
            _ if is_fresh => sums.fresh += sum,
            Field::LOCKED => sums.locked += sum,
            _ => sums.available += sum,
        }
        Some(())
    }

    fn into_balance(self) -> UnitBalance {
        let major_units = |quantity| Holding::format_quantity(quantity, self.unit.decimals());
        UnitBalance {
            unit: self.unit.to_string(),
            total: major_units(self.available + self.locked + self.fresh),
            available: major_units(self.available),
            locked: major_units(self.locked),
            fresh: (self.fresh > 0).then(|| major_units(self.fresh)),
            states: self.states,
        }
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
            fresh: None,
            states: 4,
        };
        let mut sums = BTreeMap::new();
        for group in &groups {
            Sums::<Symbol<2>>::add_group(&mut sums, group, false).unwrap();
        }
        assert_eq!(sums.remove("GBP").unwrap().into_balance(), expected);
    }
}
