//! Deletes the staged data of finished backchain transfers, and outdated pins and drafts of attachments. A flow's
//! last commit does not delete them, because a long backchain would occupy the writer and hold the feeds back for seconds.

use std::time::Duration;

use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{UnitOfWork, delete_outdated_drafts};

use super::{TableCleaner, TaskError};

/// The interval between searches for finished transfers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

impl TableCleaner {
    /// Deletes the data of finished transfers, outdated pins and outdated drafts of attachments. It does so
    /// at once and then periodically, until the node stops.
    pub async fn sweep_staging(self, clock: Clock) {
        while !self.shutdown.is_requested() {
            if let Some(Err(error)) = self.shutdown.run(self.delete_staged()).await {
                tracing::warn!(
                    error = error_chain(&error),
                    "cannot delete staged backchains; retrying in {SWEEP_INTERVAL:?}"
                );
            }
            self.shutdown.run(clock.sleep(SWEEP_INTERVAL)).await;
        }
    }

    async fn delete_staged(&self) -> Result<(), TaskError> {
        loop {
            let mut outdated = self.store.outdated_staging().await?;
            if outdated.is_empty() {
                outdated = self.store.outdated_pins().await?;
            }
            if outdated.is_empty() {
                return delete_outdated_drafts(&self.store, &self.writer).await;
            }
            self.writer.commit(UnitOfWork::cleanup(outdated)).await?;
        }
    }
}
