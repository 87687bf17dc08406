//! The singleton job that keeps forged states out of balances, selections and schedules.
//!
//! It makes the marks in the vault agree with this instance's [audit](crate::forgeries). It compares
//! them repeatedly, because a forgery that is in flight can become final at any time, and because a
//! replacement history can make a forgery valid.

use std::sync::Arc;
use std::time::Duration;

use quorate_ledger::TxId;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, Operation, Store, UnitOfWork, Writer};
use tokio::time::sleep;

use crate::forgeries::Forgeries;
use crate::job_error::JobError;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PAGE_SIZE: u32 = 500;

/// The pause after each page, which leaves the database to payments.
const PAGE_PAUSE: Duration = Duration::from_millis(100);

/// The job. After its first comparison, it is idle while no notary has retired.
pub struct ForgedStates {
    pub store: Store,
    pub writer: Writer,
    pub forgeries: Arc<Forgeries>,
}

impl ForgedStates {
    /// Runs for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut may_have_marks = true;
        loop {
            let may_have_forgeries = self.forgeries.has_former_notaries();
            if may_have_marks || may_have_forgeries {
                let result = self.compare().await;
                may_have_marks = may_have_forgeries || result.is_err();
                if let Err(error) = result {
                    // Health reports a failure of the audit or of the database.
                    tracing::debug!(error = error_chain(&error), "cannot mark forged states");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn compare(&self) -> Result<(), JobError> {
        let mut page = self.forgeries.page(None, PAGE_SIZE).await?;
        while let Some(last) = page.last().copied() {
            self.mark(self.store.with_spendable_outputs(&page).await?, true).await?;
            page = self.forgeries.page(Some(last), PAGE_SIZE).await?;
        }
        page = self.store.marked_forgeries(None, PAGE_SIZE).await?;
        while let Some(last) = page.last().copied() {
            let mut valid = Vec::new();
            for id in page {
                if !self.forgeries.contains(id).await? {
                    valid.push(id);
                }
            }
            self.mark(valid, false).await?;
            page = self.store.marked_forgeries(Some(last), PAGE_SIZE).await?;
        }
        Ok(())
    }

    async fn mark(&self, ids: Vec<TxId>, is_forged: bool) -> Result<(), CommitError> {
        if !ids.is_empty() {
            let marking = Operation::MarkForged { transactions: ids, is_forged };
            self.writer.commit(UnitOfWork::of(marking)).await?;
        }
        sleep(PAGE_PAUSE).await;
        Ok(())
    }
}
