//! Queries the cash in a node's vault over RPC.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_cash::{Cash, Currency};
use quorate_ledger::vault::{Criteria, PageRequest, VaultQuery};
use quorate_ledger::{ContractState, StateRef};
use quorate_rpc::Client;
use quorate_testkit::poll;

/// Number of states per vault query page, chosen so that a page fits into one RPC message.
const PAGE_SIZE: u32 = 1_000;

/// The unconsumed cash of one currency in a vault.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    /// The total amount, in minor currency units.
    pub(crate) quantity: i64,
    pub(crate) states: BTreeSet<StateRef>,
}

/// Returns all unconsumed cash of `currency` in a node's vault. The query is paged, so the result
/// is consistent only if the node records no transactions in the meantime.
pub(crate) async fn query_cash(client: &Client, currency: Currency) -> Result<Holdings> {
    let criteria = Criteria::unconsumed().and(Criteria::of_type(Cash::TYPE));
    let mut query = VaultQuery::new(criteria);
    query.page = PageRequest {
        number: 1,
        size: PAGE_SIZE,
    };
    let mut holdings = Holdings::default();
    loop {
        let page = client.vault_query(query.clone()).await?;
        for row in &page.states {
            let cash: Cash = row.state.read()?;
            if cash.amount.currency == currency {
                let sum = holdings.quantity.checked_add(cash.amount.quantity);
                holdings.quantity =
                    sum.context("the vault's total balance overflows a 64-bit integer")?;
                holdings.states.insert(row.state.reference);
            }
        }
        if u64::from(query.page.number) * u64::from(PAGE_SIZE) >= page.total {
            return Ok(holdings);
        }
        query.page.number += 1;
    }
}

/// Returns the cash of two parties once their balances are `expected` or `timeout` expires. A
/// recipient records a payment shortly after the payer's flow finishes, so an early mismatch is not
/// an error.
pub(crate) async fn settle(
    [a, b]: [&Client; 2],
    currency: Currency,
    expected: [i64; 2],
    timeout: Duration,
) -> Result<[Holdings; 2]> {
    let query = async || {
        anyhow::Ok([
            query_cash(a, currency).await?,
            query_cash(b, currency).await?,
        ])
    };
    let settled = async || match query().await {
        Ok([a, b]) if [a.quantity, b.quantity] != expected => None,
        result => Some(result),
    };
    match poll::within(timeout, "the balances settle", settled).await {
        Ok(result) => result,
        Err(_) => query().await,
    }
}
