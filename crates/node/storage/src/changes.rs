//! Notifies an instance of what other instances have committed, and of its own commits in doubt.
//!
//! A write transaction records its number in its commit log, in the column of
//! each [`Topic`] that it may change. Every instance with a shared lease polls the logs of the other
//! terms. `LISTEN` is not used, because SQLite has no equivalent and a notification can be lost in
//! a failover.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::tasks::lock;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use crate::Store;
use crate::database::ConnectionPurpose;
use crate::error::{DriverError, Error, ErrorContext};
use crate::lease::Fence;
use crate::prepare::PreparedUnit;
use crate::sql::{Connection, Value, values};
use crate::unit::Operation;

/// The shortest poll interval, while other instances change topics that have subscribers.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(3);

/// The poll interval after about 200 ms without such a change.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time between two checks that the poll's connection leads to the current primary.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two warnings that the poll has failed.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A kind of data whose changes other instances can follow. See [`crate::Writer::changes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// Messages were received for a partition that their instance does not own.
    Inbox,
    /// Messages were queued in a partition that their instance does not own.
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

    fn is_changed_by(self, unit: &PreparedUnit) -> bool {
        match self {
            // These depend on the writer's partitions.
            Self::Inbox | Self::Outbox => false,
            Self::Vault => {
                !unit.recordings.is_empty()
                    || !unit.consumed_elsewhere.is_empty()
                    || matches!(
                        unit.operation,
                        Some(Operation::MarkForged { .. } | Operation::MarkKeyLost { .. })
                    )
                    || unit.steps.iter().any(|step| step.outcome.is_some())
            }
            Self::FlowChanges => !unit.flow_changes.is_empty(),
            Self::Requests => !unit.instance_requests.is_empty(),
            Self::Settings => !unit.settings.is_empty(),
        }
    }
}

/// The topics that a commit may change.
#[derive(Clone, Copy)]
pub(crate) struct Topics([bool; Topic::ALL.len()]);

impl Topics {
    /// Returns the topics that `units` may change, other than those of messages.
    pub(crate) fn of(units: &[Arc<PreparedUnit>]) -> Self {
        Self(Topic::ALL.map(|topic| units.iter().any(|unit| topic.is_changed_by(unit))))
    }

    pub(crate) fn insert(&mut self, topic: Topic) {
        self.0[topic as usize] = true;
    }

    /// Returns one SQL parameter for each topic: whether it is in the set.
    pub(crate) fn parameters(self) -> [Value; Topic::ALL.len()] {
        self.0.map(Value::from)
    }
}

/// The channels of all topics for one instance.
#[derive(Default)]
pub(crate) struct Changes {
    topics: [watch::Sender<u64>; Topic::ALL.len()],
    /// Fires when the instance itself has committed a change to [`Topic::Vault`].
    own_vault: watch::Sender<()>,
    /// How long the writer's last transaction took.
    transaction_time: Mutex<Duration>,
}

impl Changes {
    pub(crate) fn subscribe(&self, topic: Topic) -> watch::Receiver<u64> {
        self.topics[topic as usize].subscribe()
    }

    pub(crate) fn subscribe_to_own_vault(&self) -> watch::Receiver<()> {
        self.own_vault.subscribe()
    }

    /// Makes all subscribers read again, because a change may have gone unreported.
    pub(crate) fn notify_all(&self) {
        for topic in &self.topics {
            topic.send_modify(|_| {});
        }
    }

    /// Notes that the writer has committed `unit`.
    pub(crate) fn note_committed(&self, unit: &PreparedUnit) {
        if Topic::Vault.is_changed_by(unit) {
            // Sending fails only if there are no subscribers.
            let _ = self.own_vault.send(());
        }
    }

    /// Notes how long a transaction of the writer took.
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
            self.notify_all();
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
    ) -> Result<!, Error> {
        let operation = "polling for the commits of other instances";
        let sql = "SELECT inbox, outbox, vault, flow_changes, requests, settings FROM commit_logs
                   WHERE is_latest = 1 AND term IS DISTINCT FROM $1";
        let mut connection = store.database().connect(ConnectionPurpose::Read).await?;
        let mut interval = MIN_POLL_INTERVAL;
        let mut checked_at = Instant::now();
        loop {
            if checked_at.elapsed() >= SERVER_CHECK_INTERVAL {
                check_server(&mut connection, fence).await?;
                checked_at = Instant::now();
            }
            interval = (interval * 5 / 4).min(MAX_POLL_INTERVAL);
            let logs = connection.fetch(operation, sql, values![&fence.term]).await?;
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

/// Fails if the lease has lapsed on the server of `connection`. When the database's only address
/// moves, the former primary may keep answering its sessions, but it receives no more renewals.
async fn check_server(connection: &mut Connection, fence: &Fence) -> Result<(), Error> {
    let operation = "checking the database server";
    let sql = "SELECT generation FROM leases WHERE resource = $1 AND generation = $2 AND term = $3
                   AND renewed_at + wait_interval < {now}";
    if connection.fetch_one(operation, sql, fence.key()?).await?.is_none() {
        return Ok(());
    }
    let reason = "this instance's lease has lapsed there, so it may be a former primary";
    Err(DriverError::from(io::Error::other(reason))).context(operation)
}
