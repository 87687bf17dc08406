//! Starts the flows of scheduled states when they are due.
//!
//! The scheduler polls the vault and keeps no schedule in memory. The store guarantees one flow per
//! attempt (see [`quorate_flow::Origin::Scheduled`]), so a repeated or concurrent start is harmless.
//! The commit that ends a failed flow schedules the next attempt.
//! Each flow name has its own queue and limit, so a blocked flow does not delay the others.

use std::time::Duration;

use futures::future::join_all;
use prometheus::IntGauge;
use quorate_flow::{FlowStart, FlowStartError};
use quorate_identity::PublicKey;
use quorate_ledger::Timestamp;
use quorate_ledger::scheduled::DUE_AT_COLUMN;
use quorate_ledger::schema::MappedSchema;
use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, Operation, ScheduledState, Store, UnitOfWork, Writer};
use tokio::time::{Instant, sleep};

use crate::driver::{DriverHandle, StartError};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of flows with one name that start before other names have their turn.
const BATCH_SIZE: usize = 100;
/// The maximum number of unfinished scheduled flows with one name on this instance. Peers create
/// states too, and must not use up the limit on the flows that clients start.
const MAX_RUNNING: usize = 1_000;
/// How long the scheduler must be blocked before it logs a warning, and between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The reason why due flows have not started. They stay scheduled.
#[derive(Debug, thiserror::Error)]
enum SchedulingError {
    #[error("{MAX_RUNNING} scheduled flows of class {0} are unfinished; see `flow list`")]
    Limit(String),
    #[error("no installed application has the flow {0}; install one, or consume the states")]
    NotInstalled(String),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Store(#[from] quorate_storage::Error),
    #[error(transparent)]
    Commit(#[from] CommitError),
}

/// Returns whether any of the schemas can schedule a flow.
pub fn is_needed(schemas: &[MappedSchema]) -> bool {
    let mut tables = schemas.iter().flat_map(MappedSchema::describe);
    tables.any(|table| table.column(DUE_AT_COLUMN).is_some())
}

/// The singleton job that starts scheduled flows.
pub struct Scheduler {
    pub store: Store,
    pub writer: Writer,
    pub flows: DriverHandle,
    pub own_keys: Vec<PublicKey>,
    pub clock: Clock,
    pub delay: IntGauge,
}

impl Scheduler {
    /// Runs for ever. Cancellation-safe, because each start is one commit.
    pub async fn run(self) {
        let mut quiet_since = Instant::now();
        loop {
            let (has_more, last_error) = self.poll().await.unwrap_or_else(|e| (false, Some(e)));
            match last_error {
                None
                | Some(SchedulingError::Start(StartError::Rejected(FlowStartError::Draining))) => {
                    quiet_since = Instant::now();
                }
                Some(error) if quiet_since.elapsed() >= WARNING_INTERVAL => {
                    tracing::warn!(error = error_chain(&error), "cannot start scheduled flows");
                    quiet_since = Instant::now();
                }
                Some(_) => {}
            }
            if !has_more {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Starts one batch for each flow name. Returns whether a batch was full, and the last error.
    async fn poll(&self) -> Result<(bool, Option<SchedulingError>), SchedulingError> {
        let mut after = String::new();
        let mut delay = Duration::ZERO;
        let mut has_more = false;
        let mut last_error = None;
        while let Some((class, due_at)) = self.store.next_scheduled_flow(&after).await? {
            let now = Timestamp::from_micros(self.clock.now_micros());
            if due_at <= now {
                delay = delay.max(now.since(due_at));
                match self.start_batch(&class, now).await {
                    Ok(count) => has_more |= count == BATCH_SIZE,
                    Err(error) => last_error = Some(error),
                }
            }
            after = class;
        }
        self.delay.set(delay.as_secs() as i64);
        Ok((has_more, last_error))
    }

    /// Starts the earliest due flows named `class`. Returns the number of schedules cleared.
    async fn start_batch(&self, class: &str, now: Timestamp) -> Result<usize, SchedulingError> {
        let running = self.flows.count_scheduled(class).await?;
        let room = MAX_RUNNING.saturating_sub(running).min(BATCH_SIZE);
        if room == 0 {
            return Err(SchedulingError::Limit(class.to_owned()));
        }
        let states = self.store.scheduled_states(class, room as u32).await?;
        let due = states.iter().filter(|state| state.due_at <= now);
        let (own, observed): (Vec<_>, Vec<_>) =
            due.partition(|state| self.own_keys.iter().any(|key| state.has_host(key)));
        if !observed.is_empty() {
            let states = observed.iter().map(|it| it.state).collect();
            self.writer.commit(UnitOfWork::of(Operation::Unschedule(states))).await?;
        }
        // Most errors affect the whole batch, so the first flow starts alone.
        if let Some((first, others)) = own.split_first() {
            self.start(class, first, now).await?;
            let starts = Vec::from_iter(others.iter().map(|it| self.start(class, it, now)));
            for result in join_all(starts).await {
                result?;
            }
        }
        Ok(own.len() + observed.len())
    }

    async fn start(
        &self,
        class: &str,
        due: &ScheduledState,
        now: Timestamp,
    ) -> Result<(), SchedulingError> {
        let state = due.state;
        let start = FlowStart::scheduled(state, class, due.attempt, now);
        match self.flows.start(start, None, None).await {
            Ok(started) => {
                let flow = started.flow;
                let failures = due.attempt.failures;
                if due.attempt.starts_paused {
                    tracing::warn!(
                        %flow, class, %state,
                        "a scheduled flow is paused, because its previous attempt may have changed \
                         the ledger; check the vault, then retry or kill it"
                    );
                } else if failures > 0 {
                    tracing::warn!(%flow, class, %state, failures, "retrying a scheduled flow");
                } else {
                    tracing::info!(%flow, class, %state, "started a scheduled flow");
                }
                Ok(())
            }
            Err(StartError::Rejected(FlowStartError::UnknownFlow { class, .. })) => {
                Err(SchedulingError::NotInstalled(class))
            }
            Err(error) => Err(error.into()),
        }
    }
}
