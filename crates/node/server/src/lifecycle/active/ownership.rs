//! Adopts and releases the partitions of an active instance, and runs what depends on them: the RPC
//! servers and the singleton jobs.
//!
//! An exclusive lease comes with all partitions, and a shared one claims them later. Both adopt
//! them in the same way. `placement` decides which partitions to claim or release.
//!
//! An instance stops all work in a partition before it releases it. An adopter restores or lists
//! the flows, then dispatches their messages, and only then lets their timers fire. The singleton
//! jobs run on the owner of partition 0.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use quorate_flow::{Partition, PartitionSet};
use quorate_node_api::RpcDispatcher;
use quorate_node_network::router::MessageRouter;
use quorate_runtime::Tasks;
use quorate_storage::{Operation, UnitOfWork};
use tokio::sync::watch;

use super::rpc_servers::{ListenAddresses, start_rpc_servers};
use super::settings::SharedSettings;
use super::startup::{NotaryHandles, STOP_TIMEOUT, Startup};
use super::takeover::take_over_flows;
use crate::api::operations::ActiveOperations;
use crate::error::NodeError;
use crate::metrics::{PartitionMetrics, reset_singleton_gauges};

/// The partitions that an active instance serves.
///
/// No method is cancellation-safe. After a cancellation or an error, stop the instance's services.
pub(crate) struct Ownership<'a> {
    startup: Startup<'a>,
    /// Set if the node is a notary.
    notary: Option<NotaryHandles>,
    operations: Arc<ActiveOperations>,
    settings: Arc<SharedSettings>,
    router: Arc<MessageRouter>,
    /// The parent of the RPC servers' task group.
    api: &'a Tasks,
    p2p: SocketAddr,
    owned: PartitionSet,
    rpc_servers: Option<Tasks>,
    dispatcher: Weak<RpcDispatcher>,
    singleton_jobs: Option<Tasks>,
    addresses: watch::Sender<Option<ListenAddresses>>,
    metrics: PartitionMetrics,
}

impl<'a> Ownership<'a> {
    /// Starts without partitions.
    pub(crate) fn new(
        startup: Startup<'a>,
        notary: Option<NotaryHandles>,
        operations: Arc<ActiveOperations>,
        settings: Arc<SharedSettings>,
        router: Arc<MessageRouter>,
        api: &'a Tasks,
        p2p: SocketAddr,
    ) -> Self {
        Self {
            metrics: PartitionMetrics::new(&startup.prepared.metrics),
            startup,
            notary,
            operations,
            settings,
            router,
            api,
            p2p,
            owned: PartitionSet::EMPTY,
            rpc_servers: None,
            dispatcher: Weak::new(),
            singleton_jobs: None,
            addresses: watch::Sender::new(None),
        }
    }

    /// Returns the addresses on which the instance serves, which are `None` while it has no
    /// partitions.
    pub(crate) fn addresses(&self) -> watch::Receiver<Option<ListenAddresses>> {
        self.addresses.subscribe()
    }

    /// Returns whether the RPC servers are executing a call.
    pub(crate) fn is_executing_calls(&self) -> bool {
        self.dispatcher.upgrade().is_some_and(|it| it.is_busy())
    }

    /// Adopts those of `wanted` that are still free.
    pub(crate) async fn claim(&mut self, wanted: PartitionSet) -> Result<(), NodeError> {
        let unit = UnitOfWork::of(Operation::ClaimPartitions(wanted));
        let claimed = self.startup.writer.commit(unit).await?.claimed;
        // The flows may refer to a peer whose node info their previous owner has just stored.
        self.settings.reload().await?;
        self.adopt(claimed.difference(self.owned)).await
    }

    /// Resumes the flows and messages of partitions that the database has granted to this instance.
    pub(crate) async fn adopt(&mut self, set: PartitionSet) -> Result<(), NodeError> {
        if set.is_empty() {
            return Ok(());
        }
        let ungranted = set.difference(self.startup.writer.partitions());
        assert!(ungranted.is_empty(), "adopting partitions {ungranted} without owning them");
        let prepared = self.startup.prepared;
        let flows = &self.operations.flows;
        let timer = self.metrics.adoption.start_timer();
        // Take over the flows, then deliver their messages, and only then let their timers fire.
        flows.begin_adoption(set).await;
        let restored = take_over_flows(&prepared.store, flows, set).await?;
        let messages = self.router.adopt(set).await?;
        flows.finish_adoption(set).await;
        timer.observe_duration();
        self.owned = self.owned.union(set);
        self.metrics.adopted(set.len(), self.owned.len());
        tracing::info!(partitions = %set, flows = restored, messages, "adopted partitions");

        if set.contains(Partition::SINGLETONS) {
            let jobs = self.startup.start_singleton_jobs(&self.operations);
            self.singleton_jobs = Some(jobs);
        }
        if self.rpc_servers.is_none() {
            let tasks = self.rpc_servers.insert(self.api.child("servers"));
            let operations = self.operations.clone();
            let traces = self.startup.traces.clone();
            let (rpc, web, dispatcher) =
                start_rpc_servers(prepared, operations, traces, tasks).await?;
            self.dispatcher = Arc::downgrade(&dispatcher);
            let p2p = self.p2p;
            self.addresses.send_replace(Some(ListenAddresses { p2p, rpc, web }));
        }
        Ok(())
    }

    /// Stops all work in `set`, and then frees it for other instances.
    pub(crate) async fn release(&mut self, set: PartitionSet) -> Result<(), NodeError> {
        // Wait for the background task of `takeover`. If `set` were released and adopted again,
        // that task could restore a flow from a header that another instance has changed since.
        self.operations.flows.wait_until_restored().await;
        let remaining = self.owned.difference(set);
        if remaining.is_empty() {
            // Stop RPC first, because calls in progress need a partition to start their flows in.
            self.addresses.send_replace(None);
            stop(&mut self.rpc_servers).await;
        }
        if set.contains(Partition::SINGLETONS) {
            stop(&mut self.singleton_jobs).await;
            reset_singleton_gauges(&self.startup.prepared.metrics);
        }
        // Messages stop first, so that none reaches a flow that has been forgotten.
        self.router.release(set).await;
        self.operations.flows.release(set).await;
        if let Some(notary) = &self.notary {
            notary.service.flush().await;
        }
        let unit = UnitOfWork::of(Operation::ReleasePartitions(set));
        self.startup.writer.commit(unit).await?;
        self.owned = remaining;
        self.metrics.released(set.len(), remaining.len());
        tracing::info!(partitions = %set, "released partitions");
        Ok(())
    }
}

/// Stops a task group. It stays in `slot` meanwhile, because its parent awaits it only while it
/// exists.
async fn stop(slot: &mut Option<Tasks>) {
    if let Some(tasks) = slot {
        let report = tasks.stop(STOP_TIMEOUT).await;
        if !report.is_clean() {
            tracing::warn!(%report, "some tasks had not finished when partitions were released");
        }
    }
    *slot = None;
}
