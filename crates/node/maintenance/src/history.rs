//! Limits the age and the size of the flow history.

use std::time::Duration;

use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{MAX_HISTORY_CLEANUPS, OutdatedHistory, UnitOfWork};

use super::{TableCleaner, TaskError};

/// The interval between deletions. A peer's failures can exceed their limit for this long.
const INTERVAL: Duration = Duration::from_secs(60);

/// The `flowHistory` section: how long operators can see a finished flow that has no client id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowHistory {
    /// How long a completed flow is kept.
    pub retention: Duration,
    /// The number of completed flows that are kept, so that no peer can fill the database.
    pub max_completed: u32,
    /// How long a failed or killed flow is kept.
    pub failure_retention: Duration,
    /// The number of failures that are kept for each peer and each user, so that none can fill the
    /// database or displace the failures of another.
    pub max_failures: u32,
}

impl TableCleaner {
    /// Deletes what exceeds the limits of the history, now and then periodically, until the node stops.
    pub async fn expire_history(self, limits: FlowHistory, clock: Clock) {
        let repeat = async {
            loop {
                match self.delete_history(limits).await {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(error) => tracing::warn!(
                        error = error_chain(&error),
                        "cannot delete expired flow history; retrying in {INTERVAL:?}"
                    ),
                }
                clock.sleep(INTERVAL).await;
            }
        };
        self.shutdown.run(repeat).await;
    }

    /// Deletes what one search finds for each limit. Returns whether more may be outdated.
    async fn delete_history(&self, limits: FlowHistory) -> Result<bool, TaskError> {
        let now = self.store.now().await?;
        let mut has_more = false;
        for rule in [
            OutdatedHistory::CompletedBefore(now - limits.retention),
            OutdatedHistory::CompletedBeyond(limits.max_completed),
            OutdatedHistory::FailedBefore(now - limits.failure_retention),
            OutdatedHistory::FailuresBeyond(limits.max_failures),
        ] {
            let outdated = self.store.outdated_flow_history(rule).await?;
            has_more |= outdated.len() == MAX_HISTORY_CLEANUPS as usize;
            for cleanup in outdated {
                self.writer.commit(UnitOfWork::cleanup(cleanup)).await?;
            }
        }
        Ok(has_more)
    }
}
