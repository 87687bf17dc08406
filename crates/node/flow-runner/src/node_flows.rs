//! The flows of all instances of a node, as seen from one of them.
//!
//! Each flow runs on the instance that owns its partition. This instance reads the other flows from
//! the database, learns of their changes through the `SharedLog`, and controls them through
//! [`Request`]s to their owners. An instance with an exclusive lease owns every flow, and asks only
//! its driver.

mod requests;
mod shared_log;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{FlowId, FlowStatus, FlowView, Partition, PartitionSet};
use quorate_ledger::TxId;
use quorate_node_network::router::MessageRouter;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Entropy, Tasks};
use quorate_storage::{
    CommitError, CoveredStore, Error as StoreError, FlowRecord, MAX_ROWS, Store, StoredFlow, Topic,
    UnitOfWork, Writer,
};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, sleep};

pub use self::requests::Request;
#[cfg(test)]
pub(crate) use self::requests::hospital_record;
use self::shared_log::{PromptUpdates, SharedLog};
use super::change_log::{FlowChange, FlowChangeLog};
use super::driver::DriverHandle;

/// The key of the database setting that holds the node's draining mode.
const DRAINING_SETTING: &str = "flowsDrainingMode";

/// The delay before a background task repeats a failed database read.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long flow changes stay in the database, and how often older ones are deleted.
const CHANGE_RETENTION: Duration = Duration::from_secs(300);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why flows could not be read or controlled.
#[derive(Debug, thiserror::Error)]
pub enum NodeFlowsError {
    #[error(transparent)]
    Read(#[from] StoreError),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error("cannot encode or decode a message between instances")]
    Json(#[from] serde_json::Error),
    #[error("this instance is stopping")]
    Stopping,
    #[error(
        "no instance has responded for partitions {0}, so the request may or may not have taken \
         effect there; check `quorate node status`, and try again"
    )]
    NoResponse(PartitionSet),
}

/// A flow, with as much detail as this instance has.
pub enum FoundFlow {
    /// An unfinished flow that this instance runs.
    Local(FlowView),
    /// A finished flow, or a flow of another instance as of its last commit.
    Stored {
        flow: StoredFlow,
        /// What the flow waits for, if its owner was asked.
        waiting_for: Option<String>,
    },
}

impl From<StoredFlow> for FoundFlow {
    fn from(flow: StoredFlow) -> Self {
        let waiting_for = None;
        Self::Stored { flow, waiting_for }
    }
}

impl From<Arc<FlowRecord>> for FoundFlow {
    fn from(record: Arc<FlowRecord>) -> Self {
        Self::from(StoredFlow { record: Arc::unwrap_or_clone(record), hospital_reason: None })
    }
}

/// The services from which [`NodeFlows`] is built.
pub struct NodeFlowsContext {
    pub flows: DriverHandle,
    pub store: CoveredStore,
    pub writer: Writer,
    pub router: Arc<MessageRouter>,
    pub entropy: Entropy,
    /// Whether the drivers write their flow changes to the database.
    pub shares_changes: bool,
    /// Publishes whether this instance refuses new flows, because of draining mode or a pending stop.
    pub draining: watch::Sender<bool>,
    /// The deadline of this instance's pending stop. It is not stored, so it affects no other instance.
    pub stop_when_drained: watch::Sender<Option<Instant>>,
}

/// Reads and controls the flows of all instances of the node.
pub struct NodeFlows {
    context: NodeFlowsContext,
    shared_log: Option<SharedLog>,
    /// Held while draining mode changes, so that the database and the driver apply concurrent
    /// changes in the same order.
    draining_change: Mutex<()>,
    request_permits: Semaphore,
}

/// Returns whether the node is in draining mode.
pub async fn is_draining(store: &Store) -> Result<bool, StoreError> {
    Ok(store.setting(DRAINING_SETTING).await?.as_deref() == Some("true"))
}

impl NodeFlows {
    /// Spawns the tasks that follow and serve the other instances, if there can be any.
    pub fn start(context: NodeFlowsContext, tasks: &Tasks) -> Arc<Self> {
        let store = context.store.clone();
        let node_flows = Arc::new(Self {
            shared_log: context.shares_changes.then(|| SharedLog::new(store)),
            context,
            draining_change: Mutex::new(()),
            request_permits: Semaphore::new(requests::MAX_CONCURRENT_REQUESTS),
        });
        if node_flows.shared_log.is_some() {
            let node_flows = Arc::clone(&node_flows);
            let shutdown = tasks.shutdown().clone();
            tasks.spawn_essential("flows of other instances", async move {
                shutdown.run(node_flows.run()).await;
            });
        }
        node_flows
    }

    async fn run(&self) {
        let NodeFlowsContext { flows, writer, .. } = &self.context;
        let follow_log = async {
            if let Some(log) = &self.shared_log {
                log.follow(flows.changes(), writer).await;
            }
        };
        let follow_instances = async {
            if self.is_shared() {
                tokio::join!(self.serve_requests(), self.follow_draining());
            }
        };
        tokio::join!(follow_log, follow_instances, self.delete_outdated_changes());
    }

    /// Returns this instance's flow driver.
    pub(crate) fn driver(&self) -> &DriverHandle {
        &self.context.flows
    }

    /// Returns whether other instances may be running flows at the same time.
    pub fn is_shared(&self) -> bool {
        self.context.writer.fence().is_shared()
    }

    /// Returns a flow that is running, recently finished or stored in the database.
    pub async fn find(&self, flow: FlowId) -> Result<Option<FoundFlow>, StoreError> {
        let NodeFlowsContext { flows, store, .. } = &self.context;
        if let Some(view) = flows.view(flow).await {
            return Ok(Some(FoundFlow::Local(view)));
        }
        if let Some(finished) = flows.changes().recently_finished(flow) {
            return Ok(Some(finished.into()));
        }
        let mut found = store.stored_flows(&[flow]).await?.pop().map(Into::into);
        // The commit that deletes a flow without a client id also adds its result to the log.
        if let (None, Some(shared)) = (&found, &self.shared_log) {
            shared.catch_up().await?;
            found = shared.log().recently_finished(flow).map(Into::into);
        }
        Ok(found)
    }

    /// Returns a future that completes when `flow` may have finished since this call. Call it
    /// before [`Self::find`], so that a flow that finishes in between is not missed.
    pub fn possible_finish(&self, flow: FlowId) -> impl Future<Output = ()> + Send + '_ {
        let local = self.context.flows.changes();
        let local = local.wait_for_possible_finish(flow, local.latest());
        let shared = self.shared_log.as_ref().map(SharedLog::log);
        let shared = shared.map(|log| log.wait_for_finish(flow, log.latest()));
        async move {
            match shared {
                None => local.await,
                Some(shared) => tokio::select! {
                    () = local => {}
                    () = shared => {}
                },
            }
        }
    }

    /// Reads the flow changes of other instances without delay, until the result is dropped.
    pub fn follow_promptly(&self) -> Option<PromptUpdates> {
        self.shared_log.as_ref().map(SharedLog::follow_promptly)
    }

    /// Returns all unfinished flows.
    pub async fn list(&self) -> Result<Vec<FoundFlow>, NodeFlowsError> {
        if !self.is_shared() {
            return Ok(self.local_snapshot().await?.1);
        }
        let mut flows = self.stored_list().await?;
        let is_stored = |found: &FoundFlow| matches!(found, FoundFlow::Stored { .. });
        if flows.iter().any(is_stored) {
            let waits = self.ask_briefly(Request::WaitingFor).await.waiting_for;
            let mut waits: HashMap<FlowId, String> = waits.into_iter().collect();
            for found in &mut flows {
                if let FoundFlow::Stored { flow, waiting_for } = found {
                    *waiting_for = waits.remove(&flow.record.flow);
                }
            }
        }
        Ok(flows)
    }

    /// Returns all unfinished flows, and a position in [`Self::changes`]. When one of these flows
    /// finishes, the log records that after this position.
    pub async fn snapshot(&self) -> Result<(u64, Vec<FoundFlow>), NodeFlowsError> {
        if self.shared_log.is_none() {
            return self.local_snapshot().await;
        }
        let position = self.changes().await?.latest();
        Ok((position, self.stored_list().await?))
    }

    async fn local_snapshot(&self) -> Result<(u64, Vec<FoundFlow>), NodeFlowsError> {
        let snapshot = self.context.flows.snapshot().await;
        let (position, views) = snapshot.ok_or(NodeFlowsError::Stopping)?;
        Ok((position, views.into_iter().map(FoundFlow::Local).collect()))
    }

    /// Lists the unfinished flows in the database. The driver only adds detail, because it may
    /// still list a flow that the shared log already shows as finished.
    async fn stored_list(&self) -> Result<Vec<FoundFlow>, StoreError> {
        let mut flows = Vec::new();
        let mut after = None;
        loop {
            let page = self.context.store.stored_unfinished_flows(after).await?;
            let is_last = page.len() < MAX_ROWS as usize;
            after = page.last().map(|flow| flow.record.flow);
            let ids = page.iter().map(|flow| flow.record.flow).collect();
            let views = self.context.flows.views_of(ids).await.into_iter();
            let mut views: HashMap<_, _> = views.map(|view| (view.flow, view)).collect();
            for flow in page {
                let view = views.remove(&flow.record.flow);
                flows.push(view.map_or_else(|| flow.into(), FoundFlow::Local));
            }
            if is_last {
                return Ok(flows);
            }
        }
    }

    /// Returns the log of the node's flow changes, with all those that are committed by now.
    pub async fn changes(&self) -> Result<&FlowChangeLog, StoreError> {
        match &self.shared_log {
            None => Ok(self.context.flows.changes()),
            Some(shared) => shared.catch_up().await.map(|()| shared.log()),
        }
    }

    /// Returns the final or current state of each changed flow, once per flow. A flow that finishes
    /// during this call is left to a later entry of the log.
    pub async fn changed(&self, changes: Vec<FlowChange>) -> Result<Vec<FoundFlow>, StoreError> {
        let mut running = HashSet::new();
        let mut flows = Vec::<FoundFlow>::new();
        for (flow, record) in changes {
            if let Some(record) = record {
                running.remove(&flow);
                flows.push(record.into());
            } else {
                running.insert(flow);
            }
        }
        if !running.is_empty() {
            let ids = running.iter().copied().collect();
            for view in self.context.flows.views_of(ids).await {
                running.remove(&view.flow);
                flows.push(FoundFlow::Local(view));
            }
        }
        if self.shared_log.is_some() && !running.is_empty() {
            let ids = Vec::from_iter(running);
            let stored = self.context.store.stored_flows(&ids).await?.into_iter();
            let unfinished = stored.filter(|flow| flow.record.outcome.is_none());
            flows.extend(unfinished.map(FoundFlow::from));
        }
        Ok(flows)
    }

    /// Returns the number of unfinished flows in each status.
    pub async fn counts(&self) -> Result<BTreeMap<FlowStatus, u64>, StoreError> {
        if self.is_shared() {
            let counts = self.context.store.unfinished_flow_counts().await?;
            return Ok(counts.into_iter().collect());
        }
        let mut counts = BTreeMap::new();
        for (_, status, _) in self.context.flows.statuses().await {
            *counts.entry(status).or_default() += 1;
        }
        Ok(counts)
    }

    /// Returns those of `transactions` that a flow on any instance is working on, or may be.
    pub(crate) async fn active_transactions(&self, transactions: &[TxId]) -> HashSet<TxId> {
        let request = Request::ActiveTransactions(transactions.to_vec());
        match self.ask(request).await {
            Ok(reply) => reply.transactions.into_iter().collect(),
            Err(_) => transactions.iter().copied().collect(),
        }
    }

    /// Turns draining mode on or off for the whole node. Turning it off also cancels this instance's
    /// pending stop. Not cancellation-safe.
    pub async fn set_draining(&self, enabled: bool) -> Result<(), CommitError> {
        let changing = self.draining_change.lock().await;
        let unit = UnitOfWork::setting(DRAINING_SETTING, Some(enabled.to_string()));
        self.context.writer.commit(unit).await?;
        if !enabled && self.context.stop_when_drained.send_replace(None).is_some() {
            tracing::info!("draining mode was turned off, so the shutdown is cancelled");
        }
        self.apply_draining(enabled).await;
        drop(changing);
        // The caller's next request may reach another instance. An instance that does not respond
        // still follows the setting, so that is no error.
        if self.is_shared() {
            let _ = self.ask(Request::ReloadDraining).await;
        }
        Ok(())
    }

    /// Records a pending stop, and refuses new flows on this instance only. Of several deadlines, the
    /// earliest applies. Not cancellation-safe.
    pub async fn drain_for_stop(&self, deadline: Instant) {
        let _changing = self.draining_change.lock().await;
        self.context.stop_when_drained.send_modify(|pending| {
            *pending = Some(pending.map_or(deadline, |earlier| earlier.min(deadline)));
        });
        self.apply_draining(true).await;
    }

    async fn apply_draining(&self, is_node_draining: bool) {
        let enabled = is_node_draining || self.context.stop_when_drained.borrow().is_some();
        if *self.context.draining.borrow() != enabled {
            self.context.flows.set_draining(enabled).await;
            self.context.draining.send_replace(enabled);
            tracing::info!(enabled, "set the flow draining mode");
        }
    }

    async fn reload_draining(&self) -> Result<(), StoreError> {
        let _changing = self.draining_change.lock().await;
        let enabled = is_draining(&self.context.store).await?;
        self.apply_draining(enabled).await;
        Ok(())
    }

    async fn follow_draining(&self) {
        let mut settings = self.context.writer.changes(Topic::Settings);
        loop {
            let is_read = self.reload_draining().await.is_ok();
            if !is_read || settings.changed().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Keeps the shared log within its limits while this instance runs the singleton jobs.
    async fn delete_outdated_changes(&self) {
        let NodeFlowsContext { store, writer, .. } = &self.context;
        let delete = async || {
            let outdated = store.outdated_flow_changes(CHANGE_RETENTION).await?;
            if !outdated.is_empty() {
                writer.commit(UnitOfWork::cleanup(outdated)).await?;
            }
            Ok::<(), NodeFlowsError>(())
        };
        loop {
            sleep(CLEANUP_INTERVAL).await;
            if self.owned().contains(Partition::SINGLETONS)
                && let Err(error) = delete().await
            {
                tracing::warn!(error = error_chain(&error), "cannot delete old flow changes");
            }
        }
    }

    /// Returns the partitions whose flows the driver is running.
    fn owned(&self) -> PartitionSet {
        let flows = &self.context.flows;
        match flows.tasks().shutdown().is_requested() {
            true => PartitionSet::EMPTY,
            false => *flows.partitions().borrow(),
        }
    }
}
