//! Queries the cash in a node's vault over RPC.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_cash::Currency;
use quorate_ledger::StateRef;
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, Cmp, Criteria, Field, PageRequest, VaultQuery,
};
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

fn cash_in(currency: Currency) -> Criteria {
    Criteria::column("cash", "currency", Cmp::Equal, currency.to_string())
}

/// Computes one integer aggregate of the unconsumed cash of `currency` in a node's vault.
pub(crate) async fn aggregate(client: &Client, currency: Currency, of: Aggregate) -> Result<i64> {
    let query = AggregateQuery {
        criteria: cash_in(currency),
        group_by: Vec::new(),
        aggregates: vec![of],
        after: None,
    };
    let groups = client.vault_aggregate(query).await?;
    // The sum of no states is null.
    let value = groups.first().and_then(|group| group.values.first()?.as_integer());
    i64::try_from(value.unwrap_or(0)).context("the vault's balance overflows a 64-bit integer")
}

async fn balance(client: &Client, currency: Currency) -> Result<i64> {
    let sum = Aggregate::Sum(Field::column("cash", "amount"));
    aggregate(client, currency, sum).await
}

/// Returns all unconsumed cash of `currency` in a node's vault. This takes several queries, so the
/// result is consistent only if the node records no transactions in the meantime.
pub(crate) async fn query_cash(client: &Client, currency: Currency) -> Result<Holdings> {
    let mut holdings =
        Holdings { quantity: balance(client, currency).await?, states: BTreeSet::new() };
    let mut query = VaultQuery::new(cash_in(currency));
    query.page = PageRequest::first(PAGE_SIZE);
    loop {
        let page = client.vault_query(query.clone()).await?;
        let references = page.states.iter().map(|row| row.state.reference);
        holdings.states.extend(references);
        query.page.after = page.next;
        if query.page.after.is_none() {
            return Ok(holdings);
        }
    }
}

/// Returns the cash of some parties once their balances are `expected` or `timeout` expires. A
/// recipient records a payment shortly after the payer's flow finishes, so an early mismatch is not
/// an error.
pub(crate) async fn settle<const N: usize>(
    clients: [&Client; N],
    currency: Currency,
    expected: [i64; N],
    timeout: Duration,
) -> Result<[Holdings; N]> {
    let settled = async || {
        for (client, expected) in clients.into_iter().zip(expected) {
            // An error ends the wait. If it persists, `query_cash` below returns it.
            if balance(client, currency).await.is_ok_and(|found| found != expected) {
                return None;
            }
        }
        Some(())
    };
    // After a timeout, the caller reports the difference.
    let _ = poll::within(timeout, "the balances settle", settled).await;
    let mut held: [Holdings; N] = std::array::from_fn(|_| Holdings::default());
    for (held, client) in held.iter_mut().zip(clients) {
        *held = query_cash(client, currency).await?;
    }
    Ok(held)
}
