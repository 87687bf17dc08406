//! Raises the warning `archiving-failed` from the stored job, so that every active instance shows it.

use std::time::Duration;

use quorate_node_archive::{Job, JobState};
use quorate_runtime::Clock;
use quorate_storage::Store;

use super::Startup;
use crate::lifecycle::warnings::{ScopedWarning, Warning};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

const REMEDY: &str = "Remove the cause, and repeat the archive or import command with its \
    arguments. This warning ends when the next job starts.";

impl Startup<'_> {
    pub(crate) fn start_archive_warning(&self) {
        let prepared = self.prepared;
        let warning = prepared.warnings.scoped("archiving-failed");
        let follow = follow_job(prepared.store.clone(), prepared.clock.clone(), warning);
        let shutdown = self.core.shutdown().clone();
        self.core.spawn("archive warning", async move {
            shutdown.run(follow).await;
        });
    }
}

async fn follow_job(store: Store, clock: Clock, warning: ScopedWarning) {
    loop {
        // The health checks report a failure of the database.
        if let Ok(job) = Job::load(&store).await {
            warning.set(job.and_then(failure_warning));
        }
        clock.sleep(POLL_INTERVAL).await;
    }
}

fn failure_warning(job: Job) -> Option<Warning> {
    let JobState::Failed(error) = job.state else { return None };
    Some(Warning::new(format!("The last archive job has failed: {error}."), REMEDY))
}
