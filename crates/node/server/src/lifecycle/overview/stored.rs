//! Reads the part of the overview that is in the databases.
//!
//! Some reads use the connections that also renew the lease. Concurrent calls therefore share one
//! read, so that no number of clients can delay a renewal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use quorate_identity::X500Name;
use quorate_node_flow_runner::node_flows::is_draining;
use quorate_rpc::api;
use quorate_runtime::tasks::error_chain;
use quorate_storage::lease::{Holder, Member};
use quorate_storage::{Engine, Error as StoreError, Store};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::lifecycle::membership::instances::{Instances, role_name};
use crate::lifecycle::membership::{Profile, state_of};
use crate::lifecycle::placement::State;
use crate::lifecycle::prepared::PreparedNode;

/// The time limit for all reads of one database.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long the result of a read is reused.
const MAX_AGE: Duration = Duration::from_millis(250);

/// How long an instance that is down stays listed. It may have been removed for good.
const DOWN_RETENTION: Duration = Duration::from_secs(3600);

/// The result of one read. Only `databases` is filled if the node's database is unavailable.
#[derive(Default)]
pub(super) struct Stored {
    pub(super) databases: Vec<api::DatabaseOverview>,
    pub(super) instances: Vec<api::InstanceOverview>,
    /// The length of each peer's queue, and the age of its oldest message.
    pub(super) queues: BTreeMap<X500Name, (u64, Duration)>,
    pub(super) is_draining: bool,
}

pub(super) struct StoredReader {
    store: Store,
    shared: Option<Store>,
    instances: Instances,
    latest: Mutex<Option<(Instant, Arc<Stored>)>>,
}

impl StoredReader {
    pub(super) fn new(prepared: &PreparedNode, holder: Holder) -> Self {
        Self {
            store: prepared.store.clone(),
            shared: prepared.notary_database.as_ref().map(|it| it.store.clone()),
            instances: Instances::new(prepared, holder),
            latest: Mutex::new(None),
        }
    }

    /// Returns a recent result. Cancellation-safe.
    pub(super) async fn read(&self) -> Arc<Stored> {
        let mut latest = self.latest.lock().await;
        if let Some((_, stored)) = latest.as_ref().filter(|(at, _)| at.elapsed() < MAX_AGE) {
            return Arc::clone(stored);
        }
        let mut stored = Stored::default();
        let own = Box::pin(describe(&self.store, self.read_node(&mut stored)));
        let shared = self.shared.as_ref();
        let shared = shared.map(|store| Box::pin(describe(store, std::future::ready(Ok(())))));
        let (own, shared) = tokio::join!(own, OptionFuture::from(shared));
        stored.databases = std::iter::once(own).chain(shared).collect();
        let stored = Arc::new(stored);
        *latest = Some((Instant::now(), Arc::clone(&stored)));
        stored
    }

    async fn read_node(&self, stored: &mut Stored) -> Result<(), StoreError> {
        let members = self.instances.members().await?;
        let queues = self.store.outbox_peers().await?;
        stored.is_draining = is_draining(&self.store).await?;
        let is_quarantined = self.store.quarantine_status().await?.is_some();
        stored.instances = members.iter().filter_map(|it| instance(it, is_quarantined)).collect();
        // Messages are stamped by the database's clock.
        let now = members.first().map(|member| member.lease.database_now);
        for queue in queues {
            let age = now.zip(queue.oldest_at).map(|(now, oldest)| now.since(oldest));
            stored.queues.insert(queue.peer, (queue.waiting, age.unwrap_or_default()));
        }
        Ok(())
    }
}

/// Reads the state of a database, and then awaits `more_reads` within the same time limit.
async fn describe(
    store: &Store,
    more_reads: impl Future<Output = Result<(), StoreError>>,
) -> api::DatabaseOverview {
    let read = async {
        let found = (store.quarantine_status().await?, store.replication().await?);
        more_reads.await.map(|()| found)
    };
    let (found, failure) = match timeout(READ_TIMEOUT, read).await {
        Ok(Ok(found)) => (Some(found), None),
        Ok(Err(error)) => (None, Some(error_chain(&error))),
        Err(_) => (None, Some(format!("no response within {READ_TIMEOUT:?}"))),
    };
    let (quarantine, replication) = found.unwrap_or_default();
    let engine = match store.engine() {
        Engine::Postgres => "PostgreSQL",
        Engine::Sqlite => "SQLite",
    };
    api::DatabaseOverview {
        engine: engine.to_owned(),
        url: store.name().to_owned(),
        failure,
        quarantine,
        replicas: replication.standbys,
        slots: replication.slots,
        synchronous: replication.synchronous,
    }
}

fn instance(member: &Member, is_quarantined: bool) -> Option<api::InstanceOverview> {
    let lease = &member.lease;
    let state = state_of(member);
    let release = Profile::of(lease).map(|profile| profile.compatibility.release);
    if state == State::Gone && (release.is_none() || lease.age() > DOWN_RETENTION) {
        return None;
    }
    let served = lease.partitions.iter().filter(|_| state == State::Active);
    Some(api::InstanceOverview {
        instance: lease.holder.instance(),
        role: role_name(state, is_quarantined).to_owned(),
        release,
        partitions: served.map(|partition| partition.index().into()).collect(),
        drained: lease.drained,
        preferred: lease.preferred,
    })
}
