//! Notifies an instance of what other instances have committed.
//!
//! A write transaction under a shared lease records its number in its commit log, in the column of
//! each [`Topic`] that it may change. Every instance with such a lease polls the logs of the other
//! slots. `LISTEN` is not used, because SQLite has no equivalent and a notification can be lost in
//! a failover.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::tasks::lock;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use crate::Store;
use crate::database::ConnectionPurpose;
use crate::error::Error;
use crate::lease::Fence;
use crate::prepare::PreparedUnit;
use crate::sql::{Value, values};
use crate::unit::Operation;

/// The shortest poll interval, while other instances change topics that have subscribers.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(3);

/// The poll interval after about 200 ms without such a change.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The shortest time between two warnings that the poll has failed.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A kind of data whose changes other instances can follow. See [`crate::Writer::changes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// Messages were received.
    Inbox,
    /// Messages were queued for peers.
    Outbox,
    /// Transactions were recorded, states were consumed or marked as forged, or soft locks were
    /// released.
    Vault,
    /// Changes of flows were logged.
    FlowChanges,
    /// Requests between instances were made or answered.
    Requests,
    /// Settings were written or deleted.
    Settings,
}

impl Topic {
    /// All topics, in the order of the variants and of the columns of `commit_logs`.
    const ALL: [Self; 6] =
        [Self::Inbox, Self::Outbox, Self::Vault, Self::FlowChanges, Self::Requests, Self::Settings];

    /// Returns one SQL parameter for each topic: whether `units` may change it.
    pub(crate) fn parameters(units: &[Arc<PreparedUnit>]) -> Vec<Value> {
        let is_changed = |topic: Self| units.iter().any(|unit| topic.is_changed_by(unit));
        Self::ALL.map(|topic| is_changed(topic).into()).into()
    }

    fn is_changed_by(self, unit: &PreparedUnit) -> bool {
        match self {
            Self::Inbox => !unit.received.is_empty(),
            Self::Outbox => !unit.outgoing.is_empty() || unit.notary.is_some(),
            Self::Vault => {
                !unit.recordings.is_empty()
                    || !unit.consumed_elsewhere.is_empty()
                    || matches!(unit.operation, Some(Operation::MarkForged { .. }))
                    || unit.steps.iter().any(|step| step.outcome.is_some())
            }
            Self::FlowChanges => !unit.flow_changes.is_empty(),
            Self::Requests => !unit.instance_requests.is_empty(),
            Self::Settings => !unit.settings.is_empty(),
        }
    }
}

/// The channels of all topics for one writer.
#[derive(Default)]
pub(crate) struct Changes {
    topics: [watch::Sender<u64>; Topic::ALL.len()],
    /// Fires when the writer itself has committed a change to [`Topic::Vault`].
    own_vault: watch::Sender<()>,
    /// How long the writer's last transaction took, including its wait for the turn.
    transaction_time: Mutex<Duration>,
}

impl Changes {
    pub(crate) fn subscribe(&self, topic: Topic) -> watch::Receiver<u64> {
        self.topics[topic as usize].subscribe()
    }

    pub(crate) fn subscribe_to_own_vault(&self) -> watch::Receiver<()> {
        self.own_vault.subscribe()
    }

    /// Notes that the writer has committed `unit`.
    pub(crate) fn note_committed(&self, unit: &PreparedUnit) {
        if Topic::Vault.is_changed_by(unit) {
            // Sending fails only if there are no subscribers.
            let _ = self.own_vault.send(());
        }
    }

    /// Notes how long a transaction of the writer took, including its wait for the turn.
    pub(crate) fn note_transaction_time(&self, elapsed: Duration) {
        *lock(&self.transaction_time) = elapsed;
    }

    /// Returns the poll interval after a change. Acting on a change takes a transaction, so when
    /// those are slow, frequent polls would gain little and take CPU time from a busy database.
    fn shortest_interval(&self) -> Duration {
        (*lock(&self.transaction_time)).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    /// Polls the database and notifies the subscribers. Never returns.
    pub(crate) async fn follow(&self, store: &Store, fence: &Fence) {
        if !fence.is_shared() {
            return std::future::pending().await;
        }
        let mut warned_at: Option<Instant> = None;
        loop {
            let Err(error) = self.poll(store, fence, warned_at.is_some()).await;
            if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                warn!("cannot poll for the commits of other instances; retrying: {error}");
                warned_at = Some(Instant::now());
            }
            // The database may refuse only new connections, so let the subscribers read for
            // themselves.
            for topic in &self.topics {
                topic.send_modify(|_| {});
            }
            tokio::time::sleep(MAX_POLL_INTERVAL).await;
        }
    }

    /// Polls on a connection of its own, so that it neither delays lease renewals nor waits behind
    /// slow queries. If it `follows_failure`, the first poll reports all topics, because a failover
    /// can reissue numbers.
    async fn poll(
        &self,
        store: &Store,
        fence: &Fence,
        mut follows_failure: bool,
    ) -> Result<std::convert::Infallible, Error> {
        let operation = "polling for the commits of other instances";
        let sql = "SELECT inbox, outbox, vault, flow_changes, requests, settings FROM commit_logs
                   WHERE is_latest = 1 AND slot <> $1";
        let mut connection = store.database().connect(ConnectionPurpose::Read).await?;
        let mut interval = MIN_POLL_INTERVAL;
        loop {
            interval = (interval * 5 / 4).min(MAX_POLL_INTERVAL);
            let logs = connection.fetch(operation, sql, values![fence.slot_parameter()]).await?;
            for (column, topic) in self.topics.iter().enumerate() {
                // On one server the numbers only increase, so each change alters their sum.
                let mut sum = 0_u64;
                for log in &logs {
                    sum = sum.wrapping_add(log.count(column)?);
                }
                let is_changed = topic.send_if_modified(|last| {
                    std::mem::replace(last, sum) != sum || follows_failure
                });
                if is_changed && topic.receiver_count() > 0 {
                    interval = self.shortest_interval();
                }
            }
            follows_failure = false;
            tokio::time::sleep(interval).await;
        }
    }
}
