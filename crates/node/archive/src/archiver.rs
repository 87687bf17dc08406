//! The singleton job that runs the operator's requests.

use std::sync::Arc;
use std::time::Duration;

use quorate_ledger::Timestamp;
use quorate_node_flow_runner::forgeries::Forgeries;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Entropy, Shutdown};
use quorate_storage::{Operation, RunId, Store, UnitOfWork, Writer};

use crate::error::{ArchiveError, Result};
use crate::job::{Job, JobState, Task};
use crate::pacer::Pacer;
use crate::run::Run;
use crate::{export, import};

/// The interval between checks for a new job, and between the progress reports of a running one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failure of the database.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A job fails at this number of transient errors on one instance. A full temporary directory looks like
/// one, and each attempt reads the whole ledger.
const MAX_ATTEMPTS: u32 = 10;

/// Runs [jobs](Job) on one instance of a node.
pub struct Archiver {
    /// The legal name of the node.
    pub node: String,
    /// The node's database.
    pub store: Store,
    /// A writer of this instance.
    pub writer: Writer,
    /// This instance's audit, which tells an import which transactions are forgeries.
    pub forgeries: Arc<Forgeries>,
    /// Times the pauses.
    pub clock: Clock,
    /// Identifies the runs.
    pub entropy: Entropy,
    /// Ends [`Self::run`].
    pub shutdown: Shutdown,
}

impl Archiver {
    /// Runs jobs until the shutdown.
    pub async fn run(self) {
        self.shutdown.run(self.run_jobs()).await;
    }

    async fn run_jobs(&self) -> ! {
        // An earlier owner may have left its run open, which would pin history for ever.
        let mut may_have_run = true;
        let mut attempted_job = None;
        let mut attempts = 0;
        loop {
            let result = match Job::load(&self.store).await {
                Ok(Some(job)) if !job.is_finished() => {
                    may_have_run = true;
                    if attempted_job.replace(job.submitted_at) != Some(job.submitted_at) {
                        attempts = 0;
                    }
                    attempts += 1;
                    Box::pin(self.attempt(job, attempts >= MAX_ATTEMPTS)).await
                }
                Ok(_) => {
                    let closed = if may_have_run { self.close_run().await } else { Ok(()) };
                    may_have_run = closed.is_err();
                    closed
                }
                Err(error) => Err(error.into()),
            };
            if let Err(error) = &result {
                // Health reports a failure of the database.
                tracing::debug!(error = error_chain(error), "archiving is interrupted");
            }
            self.clock.sleep(if result.is_ok() { POLL_INTERVAL } else { RETRY_DELAY }).await;
        }
    }

    async fn close_run(&self) -> Result<()> {
        if let Some(run) = self.store.open_archive_run().await? {
            self.writer.commit(UnitOfWork::of(Operation::CloseArchiveRun(run))).await?;
        }
        Ok(())
    }

    /// Works on `job` until it ends, is cancelled, or meets a transient error.
    async fn attempt(&self, job: Job, is_last: bool) -> Result<()> {
        tracing::info!(task = ?job.task, "starting or resuming an archive job");
        let pacer = Pacer::new(self.clock.clone());
        let result = tokio::select! {
            result = Box::pin(self.perform(&job.task, &pacer)) => result,
            () = self.report_progress(&job, &pacer) => return Ok(()),
        };
        let state = match result {
            Ok(state) => state,
            Err(error) if error.is_transient() && !is_last => {
                tracing::warn!(error = error_chain(&error), "the archive job will be resumed");
                return Err(error);
            }
            Err(error) => {
                let instance = self.writer.fence().instance();
                JobState::Failed(format!("instance {instance}: {}", error_chain(&error)))
            }
        };
        match &state {
            JobState::Failed(error) => tracing::error!(error, "the archive job has failed"),
            _ => tracing::info!(result = ?state, "the archive job has finished"),
        }
        loop {
            // A progress report may still be on its way to the database.
            match self.store_state(&job, state.clone()).await {
                Err(error @ ArchiveError::Write(_)) if error.is_transient() => {
                    self.clock.sleep(POLL_INTERVAL).await;
                }
                result => return result.map(drop),
            }
        }
    }

    /// Returns when the job has ended elsewhere.
    async fn report_progress(&self, job: &Job, pacer: &Pacer) {
        while !matches!(self.store_state(job, JobState::Running(pacer.progress())).await, Ok(false))
        {
            self.clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns `false` if the job has ended elsewhere.
    async fn store_state(&self, job: &Job, state: JobState) -> Result<bool> {
        let stored = Job::load_with_text(&self.store).await?;
        let Some((stored, text)) =
            stored.filter(|(it, _)| it.submitted_at == job.submitted_at && !it.is_finished())
        else {
            return Ok(false);
        };
        if stored.state != state {
            let next = stored.with_report(state, self.store.now().await?);
            self.writer.commit(next.unit_replacing(text)?).await?;
        }
        Ok(true)
    }

    async fn perform(&self, task: &Task, pacer: &Pacer) -> Result<JobState> {
        let cutoff = match task {
            Task::Archive { cutoff, .. } => self.store.now().await?.min(*cutoff),
            // An import needs no pins. Its run only keeps a former owner's job from committing.
            Task::Import { .. } => Timestamp::EPOCH,
        };
        let id = RunId(self.entropy.bytes());
        self.writer.commit(UnitOfWork::of(Operation::OpenArchiveRun { id, cutoff })).await?;
        let run = Run {
            id,
            node: &self.node,
            store: &self.store,
            writer: &self.writer,
            forgeries: &self.forgeries,
            shutdown: &self.shutdown,
            pacer,
        };
        match task {
            Task::Archive { directory, .. } => {
                Box::pin(export::archive(&run, directory, cutoff)).await
            }
            Task::Import { files } => Box::pin(import::import(&run, files)).await,
        }
    }
}
