//! The final checks of the failover demos, which compare the ledgers and vaults of both parties.

use anyhow::Result;
use quorate_cash::{Amount, Currency};
use quorate_ledger::TxId;
use quorate_rpc::Client;

use super::monitors::VaultMonitor;
use super::timeline::Timeline;
use super::{SETTLE_TIMEOUT, count_unfinished_flows};
use crate::holdings;

/// Checks that every transaction is final at both parties, and that PartyB's client received
/// exactly one vault update for each payment. `backchain` lists other transactions that both have.
pub(super) async fn check_ledgers(
    timeline: &mut Timeline,
    clients: [&Client; 2],
    mut payments: Vec<TxId>,
    backchain: &[TxId],
    vault: &VaultMonitor,
) -> Result<()> {
    let mut is_correct = true;
    for tx in payments.iter().chain(backchain) {
        for client in clients {
            let transaction = client.transaction(*tx).await?;
            is_correct &= transaction.is_final
                && transaction.signed.id() == *tx
                && transaction.signed.verify_required_signatures().is_ok();
        }
    }
    let text = format!(
        "{} transactions, final at both parties; PartyB's client was notified of each \
         payment once",
        payments.len() + backchain.len()
    );
    timeline.print_note("ledgers", &text);
    timeline.check(is_correct, "a transaction is not final at both parties");
    let mut notified = vault.transactions();
    notified.sort_unstable();
    payments.sort_unstable();
    timeline.check(
        notified == payments,
        "PartyB's client missed a transaction or received a duplicate",
    );
    Ok(())
}

/// Checks that no flow is left, and that the parties have the `expected` balances, in minor
/// currency units, without a state that both claim.
pub(super) async fn check_vaults(
    timeline: &mut Timeline,
    clients: [&Client; 2],
    currency: Currency,
    expected: [i64; 2],
) -> Result<()> {
    let amount = |quantity| Amount::new(quantity, currency);
    let remaining = count_unfinished_flows(clients).await?;
    let [a, b] = holdings::settle(clients, currency, expected, SETTLE_TIMEOUT).await?;
    timeline.check_balances([a.quantity, b.quantity].map(amount), expected.map(amount));
    let shared = a.states.intersection(&b.states).count();
    let text = format!(
        "{} of {} issued; {shared} states claimed by both; {remaining} flows unfinished",
        amount(a.quantity + b.quantity),
        amount(expected.iter().sum())
    );
    timeline.print_note("total", &text);
    timeline.check(shared == 0 && remaining == 0, "the vaults are inconsistent");
    Ok(())
}
