//! The final step of the failover demo: cross-checks the lease history, the ledgers and the vaults.

use anyhow::Result;
use quorate_ledger::TxId;
use quorate_storage::lease;

use super::{ActiveInstance, FailoverDemo, ISSUED, LEASE_RESOURCE, instance_label, other_instance};
use crate::demo::{HumanDuration, count_unfinished_flows};
use crate::holdings;

impl FailoverDemo {
    pub(super) async fn compare(&mut self) -> Result<()> {
        self.timeline.start_step("Final consistency checks");
        self.check_lease_history().await?;
        self.check_ledgers().await?;
        self.check_vaults().await
    }

    /// Prints which instance was active in each lease generation. Checks that the RPC observations
    /// and the database match the expected sequence.
    async fn check_lease_history(&mut self) -> Result<()> {
        let terms = self.monitor.terms();
        let history = lease::history(&self.store, LEASE_RESOURCE, u32::MAX).await?;
        self.timeline
            .print_row("lease  holder    cause                 gap      transactions");
        let mut is_correct =
            terms.len() == self.changes.len() && history.len() == self.changes.len();
        // The database returns the newest lease first.
        let lines = self.changes.iter().zip(&terms).zip(history.iter().rev());
        for (number, ((change, term), lease)) in lines.enumerate() {
            let active = ActiveInstance {
                label: change.new_holder,
                generation: number as u64 + 1,
            };
            is_correct &= term.generation == active.generation;
            is_correct &= lease.generation == active.generation;
            is_correct &= instance_label(&term.instance)? == active.label;
            is_correct &= instance_label(&lease.holder.instance())? == active.label;
            let (because, gap) = match number.checked_sub(1) {
                None => (change.reason.to_owned(), "-".to_owned()),
                Some(before) => {
                    let last = terms[before].last_response;
                    let gap = HumanDuration(term.first_response.saturating_duration_since(last));
                    let old = other_instance(change.new_holder);
                    (format!("{old} {}", change.reason), gap.to_string())
                }
            };
            let letters: Vec<&str> = (self.completed.iter())
                .filter(|payment| payment.served_by == [active; 2])
                .filter_map(|payment| payment.letter)
                .collect();
            self.timeline.print_row(&format!(
                "{:<6} {:<9} {because:<21} {gap:<8} {}",
                active.generation,
                active.label,
                letters.join(", ")
            ));
        }
        self.timeline.check(
            is_correct,
            "the lease history seen by the clients or stored in the database differs from \
             the expected one",
        );
        Ok(())
    }

    /// Checks that every transaction is final at both parties, and that PartyB's client received
    /// exactly one vault update for each payment.
    async fn check_ledgers(&mut self) -> Result<()> {
        let mut expected: Vec<TxId> = self.completed.iter().map(|payment| payment.tx).collect();
        let mut is_correct = true;
        for tx in expected.iter().chain(&self.issued) {
            for client in [&self.client_a, &self.client_b] {
                let transaction = client.transaction(*tx).await?;
                is_correct &= transaction.is_final
                    && transaction.signed.id() == *tx
                    && transaction.signed.verify_required_signatures().is_ok();
            }
        }
        let text = format!(
            "{} transactions, final at both parties; PartyB's client was notified of each \
             payment once",
            expected.len() + 1
        );
        self.timeline.print_note("ledgers", &text);
        self.timeline
            .check(is_correct, "a transaction is not final at both parties");
        let mut notified = self.vault_tracker.transactions();
        notified.sort_unstable();
        expected.sort_unstable();
        self.timeline.check(
            notified == expected,
            "PartyB's client missed a transaction or received a duplicate",
        );
        Ok(())
    }

    async fn check_vaults(&mut self) -> Result<()> {
        let remaining = count_unfinished_flows([&self.client_a, &self.client_b]).await?;
        self.check_balances().await?;
        let holdings_a = holdings::query_cash(&self.client_a, self.currency).await?;
        let holdings_b = holdings::query_cash(&self.client_b, self.currency).await?;
        let shared = holdings_a.states.intersection(&holdings_b.states).count();
        let total = holdings_a.quantity + holdings_b.quantity;
        let text = format!(
            "{} of {} issued; {shared} states claimed by both; {remaining} flows unfinished",
            self.amount(total),
            self.amount(ISSUED)
        );
        self.timeline.print_note("total", &text);
        let is_correct = shared == 0 && remaining == 0 && total == ISSUED;
        self.timeline
            .check(is_correct, "the vaults are inconsistent");
        Ok(())
    }
}
