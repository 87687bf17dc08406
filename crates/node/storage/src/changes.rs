//! Notifies an instance of what other instances have committed.
//!
//! Every write transaction records its turn in the `write_turn` column of each [`Topic`] that it
//! may change. An instance with a shared lease polls that row. `LISTEN` is not used, because SQLite
//! has no equivalent and a notification can be lost in a failover.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tracing::warn;

use crate::Store;
use crate::database::ConnectionPurpose;
use crate::error::Error;
use crate::lease::Fence;
use crate::prepare::PreparedUnit;
use crate::sql::{Value, values};

/// The poll interval while other instances are writing.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(3);

/// The poll interval after about 200 ms without a commit of another instance.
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
    /// Transactions were recorded, or states were consumed.
    Vault,
    /// Changes of flows were logged.
    FlowChanges,
    /// Requests between instances were made or answered.
    Requests,
    /// Settings were written or deleted.
    Settings,
}

impl Topic {
    /// All topics, in the order of the variants and of the columns of `write_turn`.
    const ALL: [Self; 6] = [
        Self::Inbox,
        Self::Outbox,
        Self::Vault,
        Self::FlowChanges,
        Self::Requests,
        Self::Settings,
    ];

    /// Returns one SQL parameter for each topic: whether `units` may change it. Deciding this
    /// before the units are written saves a second update of `write_turn`.
    pub(crate) fn parameters(units: &[Arc<PreparedUnit>]) -> Vec<Value> {
        let is_changed = |topic: Self| units.iter().any(|unit| topic.is_changed_by(unit));
        Self::ALL.map(|topic| is_changed(topic).into()).into()
    }

    fn is_changed_by(self, unit: &PreparedUnit) -> bool {
        match self {
            Self::Inbox => !unit.received.is_empty(),
            Self::Outbox => !unit.outgoing.is_empty() || unit.notary.is_some(),
            Self::Vault => !unit.recordings.is_empty() || !unit.consumed_elsewhere.is_empty(),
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
    /// The last turn of another instance that the writer's own turn has followed.
    last_foreign_turn: AtomicU64,
}

impl Changes {
    pub(crate) fn subscribe(&self, topic: Topic) -> watch::Receiver<u64> {
        self.topics[topic as usize].subscribe()
    }

    /// Notes that the writer has taken `turn`, and that its last commit had the turn `previous`.
    /// Call it before the commit, which hides from the poll who wrote before.
    pub(crate) fn note_own_turn(&self, turn: u64, previous: u64) {
        if turn > previous + 1 {
            self.last_foreign_turn.store(turn - 1, Ordering::SeqCst);
        }
    }

    /// Polls the database and notifies the subscribers. Never returns.
    pub(crate) async fn follow(&self, store: &Store, fence: &Fence) {
        if !fence.is_shared() {
            return std::future::pending().await;
        }
        let mut warned_at: Option<Instant> = None;
        loop {
            let Err(error) = self.poll(store, fence).await;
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
    /// slow queries.
    async fn poll(&self, store: &Store, fence: &Fence) -> Result<std::convert::Infallible, Error> {
        let operation = "polling for the commits of other instances";
        let sql = "SELECT inbox, outbox, vault, flow_changes, requests, settings, number,
                       CASE WHEN term = $1 THEN 0 ELSE number END
                   FROM write_turn WHERE singleton = 1";
        let mut connection = store.database().connect(ConnectionPurpose::Read).await?;
        let (mut seen, mut interval) = (None, MIN_POLL_INTERVAL);
        loop {
            interval = (interval * 5 / 4).min(MAX_POLL_INTERVAL);
            let row = connection.fetch_one(operation, sql, values![&fence.term]);
            if let Some(row) = row.await? {
                let followed = self.last_foreign_turn.load(Ordering::SeqCst);
                // The writer may have followed a turn that this row does not show yet.
                let has_foreign_turn = seen < Some(row.count(7)?.max(followed));
                for (column, topic) in self.topics.iter().enumerate() {
                    let turn = row.count(column)?;
                    topic.send_if_modified(|last| {
                        std::mem::replace(last, turn) != turn && has_foreign_turn
                    });
                }
                seen = Some(row.count(6)?);
                if has_foreign_turn {
                    interval = MIN_POLL_INTERVAL;
                }
            }
            tokio::time::sleep(interval).await;
        }
    }
}
