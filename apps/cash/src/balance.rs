//! The cash balance of a node or an account.

use quorate_flow::{Context, Flow, FlowError};
use quorate_ledger::AccountName;
use quorate_tokens::fungible::{self, UnitBalance};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cash::Money;
use crate::currencies;
use crate::currency::Currency;

/// Returns the unconsumed cash that this node or one of its accounts owns, sorted by currency. Cash
/// that the node only observes is not included, nor is cash under a retired notary, which must first
/// move to its successor.
///
/// The name of the flow is `cash.Balance`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Balance {
    /// Restricts the result to this currency.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub currency: Option<Currency>,
    /// The account. Defaults to the node itself, without its accounts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
}

/// A [`UnitBalance`] whose unit is a currency.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrencyBalance {
    /// The code of the currency.
    pub currency: String,
    /// The sum of `available`, `locked` and `fresh`.
    pub total: String,
    /// The cash that a new payment can select at once.
    pub available: String,
    /// The cash that running flows have soft-locked, including the change that they will return.
    pub locked: String,
    /// The part under fresh keys, locked or not, if there is one. Only a payment from fresh keys spends it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fresh: Option<String>,
    /// The number of cash states.
    pub states: u64,
}

impl Flow for Balance {
    const NAME: &'static str = "cash.Balance";
    type Output = Vec<CurrencyBalance>;

    async fn call(self, ctx: Context) -> Result<Self::Output, FlowError> {
        if let Some(currency) = self.currency {
            currencies::check_spendable(&ctx, currency).await?;
        }
        let owner = ctx.own_key(self.account.as_ref()).await?;
        let balances = fungible::balances::<Money>(&ctx, &owner, self.currency).await?;
        let rename = |UnitBalance { unit, total, available, locked, fresh, states }| {
            CurrencyBalance { currency: unit, total, available, locked, fresh, states }
        };
        Ok(balances.into_iter().map(rename).collect())
    }
}
