//! A stand-in for a notary's worker, which lets a flow get as far as its request to the notary.

use std::future::ready;

use quorate_node::{NodeOptions, OfflineNode};
use quorate_node_flow_runner::open_notaries;
use quorate_node_network::deposit_queries::{Receipt, StoreParcels};
use quorate_node_network::peer_queries::QueryRouter;
use quorate_runtime::Tasks;

use crate::world::TIMEOUT;

/// Acknowledges and discards deposits. It decides no transaction, and messages for it stay queued.
pub(crate) struct NotaryStandIn {
    node: Box<OfflineNode>,
    tasks: Tasks,
}

impl NotaryStandIn {
    /// Listens on the P2P port of a `worker` that is not running.
    pub(crate) async fn start(worker: NodeOptions) -> Self {
        let receipt = Receipt {
            database: ([0; 16], 0),
            end: 0,
            retention_seconds: 0,
            used: 0,
            quota: u64::MAX,
        };
        let mut router = QueryRouter::new();
        router.register(move |_, _: StoreParcels| ready(Ok(receipt)));
        Self::serve(worker, router).await
    }

    /// Like [`Self::start`], but every deposit fails.
    pub(crate) async fn without_deposits(worker: NodeOptions) -> Self {
        Self::serve(worker, QueryRouter::new()).await
    }

    async fn serve(worker: NodeOptions, mut router: QueryRouter) -> Self {
        let tasks = worker.tasks.clone();
        let node = Box::new(Box::pin(OfflineNode::open(worker)).await.unwrap());
        open_notaries::serve(&mut router, true);
        node.serve(router);
        Self { node, tasks }
    }

    pub(crate) async fn stop(self) {
        self.node.close().await;
        self.tasks.stop(TIMEOUT).await;
        self.node.prepared.store.close().await;
    }
}
