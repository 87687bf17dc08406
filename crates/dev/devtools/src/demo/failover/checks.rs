//! The final step of the failover demo: cross-checks the lease history, the ledgers and the vaults.

use anyhow::Result;
use quorate_storage::lease;

use super::{ActiveInstance, FailoverDemo, ISSUED, LEASE_RESOURCE, instance_label, other_instance};
use crate::demo::HumanDuration;
use crate::demo::audit::{check_ledgers, check_vaults};

impl FailoverDemo {
    pub(super) async fn compare(&mut self) -> Result<()> {
        self.timeline.start_step("Final consistency checks");
        self.check_lease_history().await?;
        let payments = self.completed.iter().map(|payment| payment.tx).collect();
        let clients = [&self.client_a, &self.client_b];
        let timeline = &mut self.timeline;
        let vault = &self.vault_tracker;
        check_ledgers(timeline, clients, payments, self.issued.as_slice(), vault).await?;
        let expected = [ISSUED - self.expected_b, self.expected_b];
        check_vaults(timeline, clients, self.currency, expected).await
    }

    /// Prints which instance was active in each lease generation. Checks that the RPC observations
    /// and the database match the expected sequence.
    async fn check_lease_history(&mut self) -> Result<()> {
        let terms = self.monitor.terms();
        let history = lease::history(&self.store, LEASE_RESOURCE, u32::MAX).await?;
        self.timeline.print_row("lease  holder    cause                 gap      transactions");
        let mut is_correct =
            terms.len() == self.changes.len() && history.len() == self.changes.len();
        // The database returns the newest lease first.
        let lines = self.changes.iter().zip(&terms).zip(history.iter().rev());
        for (number, ((change, term), lease)) in lines.enumerate() {
            let active = ActiveInstance { label: change.new_holder, generation: number as u64 + 1 };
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
            let letters: Vec<&str> = self
                .completed
                .iter()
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
}
