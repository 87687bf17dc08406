//! The cash balance of a node, computed by an aggregate vault query.

use quorate_flow::{Context, Flow, FlowError};
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, AggregateValue, Cmp, Criteria, Field, Group,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::amount::Currency;
use crate::cash::{AMOUNT, CURRENCY, OWNER_KEY, SCHEMA};
use crate::coins::failed;
use crate::currencies;

/// Returns the unconsumed cash that this node owns, sorted by currency. Cash that the node only
/// observes is not included, nor is cash under a retired notary, which must first move to its
/// successor.
///
/// The name of the flow is `cash.Balance`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Balance {
    /// Restricts the result to this currency.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub currency: Option<Currency>,
}

/// The balance in one currency. Amounts are in major units, such as `100.50`. They are text, because
/// a balance can exceed the largest [`Amount`](crate::Amount).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrencyBalance {
    /// The code of the currency.
    pub currency: String,
    /// The sum of `available` and `locked`.
    pub total: String,
    /// The cash that a new payment can select at once.
    pub available: String,
    /// The cash that running flows have soft-locked, including the change that they will return.
    pub locked: String,
    /// The number of cash states.
    pub states: u64,
}

impl Flow for Balance {
    const NAME: &'static str = "cash.Balance";
    type Output = Vec<CurrencyBalance>;

    async fn call(self, ctx: Context) -> Result<Self::Output, FlowError> {
        let equals = |column, value: String| Criteria::column(SCHEMA, column, Cmp::Equal, value);
        let notaries = ctx.notaries().await?.into_iter().map(|it| it.identity.name).collect();
        let mut criteria =
            equals(OWNER_KEY, ctx.me().owning_key.to_string()).and(Criteria::Notaries(notaries));
        if let Some(currency) = self.currency {
            currencies::check_spendable(&ctx, currency).await?;
            criteria = criteria.and(equals(CURRENCY, currency.to_string()));
        }
        let groups = match ctx.aggregate(by_currency(criteria.clone())).await {
            // Any member can send cash in more currencies than a result may have groups.
            Err(FlowError::Internal(_)) => {
                let mut groups = Vec::new();
                for letter in ('A'..='Z').map(String::from) {
                    let initial = Criteria::column(SCHEMA, CURRENCY, Cmp::StartsWith, letter);
                    let query = by_currency(criteria.clone().and(initial));
                    groups.extend(ctx.aggregate(query).await?);
                }
                groups
            }
            groups => groups?,
        };
        let currencies = groups.chunk_by(|a, b| a.key.first() == b.key.first());
        let balances: Option<_> = currencies.map(CurrencyBalance::from_groups).collect();
        balances.ok_or_else(|| failed("the vault returned a malformed cash balance"))
    }
}

/// Returns the query for the sum and the number of the locked and the unlocked states of each
/// currency.
fn by_currency(criteria: Criteria) -> AggregateQuery {
    AggregateQuery {
        criteria,
        group_by: vec![Field::column(SCHEMA, CURRENCY), Field::SoftLock],
        aggregates: vec![Aggregate::Sum(Field::column(SCHEMA, AMOUNT)), Aggregate::Count],
        after: None,
    }
}

impl CurrencyBalance {
    /// Combines the groups of the locked and the unlocked states of one currency.
    fn from_groups(groups: &[Group]) -> Option<Self> {
        use AggregateValue::{Integer, Text};
        let mut currency = None;
        let mut available = 0;
        let mut locked = 0;
        let mut states = 0;
        for group in groups {
            let ([Text(code), Text(lock)], [Integer(sum), Integer(count)]) =
                (&group.key[..], &group.values[..])
            else {
                return None;
            };
            currency = code.parse::<Currency>().ok();
            states += u64::try_from(*count).ok()?;
            match lock.as_str() {
                Field::LOCKED => locked = *sum,
                _ => available = *sum,
            }
        }
        let currency = currency?;
        Some(Self {
            currency: currency.to_string(),
            total: currency.major_units(available + locked),
            available: currency.major_units(available),
            locked: currency.major_units(locked),
            states,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_and_unlocked_groups_add_up_beyond_64_bits() {
        let group = |lock: &str, sum, count| Group {
            key: ["GBP", lock].map(|text| AggregateValue::Text(text.into())).into(),
            values: [sum, count].map(AggregateValue::Integer).into(),
        };
        let groups = [group("locked", 5, 1), group("unlocked", 1 << 64, 3)];
        let expected = CurrencyBalance {
            currency: "GBP".into(),
            total: "184467440737095516.21".into(),
            available: "184467440737095516.16".into(),
            locked: "0.05".into(),
            states: 4,
        };
        assert_eq!(CurrencyBalance::from_groups(&groups), Some(expected));
    }
}
