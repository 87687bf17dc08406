//! Builds the notary service of an active node, on a database or on a notary cluster.
//!
//! [`Startup::start_flows`] starts the service, and [`Startup::start_messaging`] registers its
//! query servers.

use std::sync::Arc;

use quorate_identity::X500Name;
use quorate_node_flow_runner::notary_status::{Barrier, NotaryStatusServer};
use quorate_notary::cluster::Worker;
use quorate_notary::{
    KeySuccessionFeed, LocalDatabaseProvider, NotaryHandle, NotaryMetrics, Service,
    SharedDatabaseProvider, UniquenessProvider,
};
use quorate_storage::Evidence;
use tokio::sync::{mpsc, watch};

use super::Startup;
use crate::error::NodeError;
use crate::lifecycle::databases::replication::ReplicationCheck;
use crate::lifecycle::notary::enforce_sole_provider;
use crate::lifecycle::overview::ReportServer;

/// The handles to this node's notary. They keep its database writer running until they are dropped.
pub(crate) struct NotaryHandles {
    pub(crate) service: NotaryHandle,
    /// Set if the node is a worker of a notary cluster.
    pub(crate) cluster_worker: Option<Worker>,
    /// The evidence of the notary workers' shared database, if they have one.
    pub(super) shared_evidence: Option<Evidence>,
    /// Responds to status queries.
    pub(super) status_server: Option<NotaryStatusServer>,
    /// Reports to the notary's other workers.
    pub(super) report_server: ReportServer,
}

/// The parts of a notary that depend on where it records spent states.
struct Backend {
    provider: Arc<dyn UniquenessProvider>,
    barrier: Barrier,
    cluster_worker: Option<Worker>,
    shared_evidence: Option<Evidence>,
}

impl Startup<'_> {
    /// Builds this node's notary service without starting it. Returns `None` if the node is not a
    /// notary.
    pub(super) async fn build_notary(&self) -> Result<Option<(Service, NotaryHandles)>, NodeError> {
        let prepared = self.prepared;
        let Some((identity, options)) = prepared.notary_identity(self.owner()) else {
            return Ok(None);
        };
        let backend = match &prepared.notary_cluster {
            Some(cluster) => {
                if let Some(spent) = prepared.spent_states() {
                    spent.record_if_open(&self.writer).await?;
                }
                let worker = cluster.start_worker(prepared, &self.writer, self.core);
                Backend {
                    provider: Arc::new(worker.clone()),
                    barrier: Barrier::Cluster(worker.clone()),
                    cluster_worker: Some(worker),
                    shared_evidence: None,
                }
            }
            None => self.database_backend(&identity.party.name).await?,
        };
        let Backend { provider, barrier, cluster_worker, shared_evidence } = backend;
        let status_server = prepared.spent_states().map(|spent| NotaryStatusServer {
            store: spent.store.clone(),
            barrier,
            key: identity.key.clone(),
        });
        let directory = {
            let network = prepared.network.clone();
            Arc::new(move |name: &X500Name| network.borrow().party(name).cloned())
        };
        let metrics = NotaryMetrics::new(&prepared.metrics);
        let clock = prepared.clock.clone();
        let notary = identity.party.name.clone();
        let (service, handle) =
            Service::new(identity, options, provider, directory, clock, metrics.clone());
        let service = service.with_validating_listing({
            let network = prepared.network.clone();
            let name = notary.clone();
            move || {
                let network = network.borrow();
                let listed = network.parameters().notary(&name);
                listed.is_some_and(|listed| listed.validating)
            }
        });
        let service = service.with_key_successions(self.key_succession_feed());
        let report_server = ReportServer {
            notary,
            network: prepared.network.clone(),
            metrics,
            conflicts: service.conflicts(),
            worker: cluster_worker.as_ref().map(Worker::status),
        };
        let handles = NotaryHandles {
            service: handle,
            cluster_worker,
            shared_evidence,
            status_server,
            report_server,
        };
        Ok(Some((service, handles)))
    }

    /// Starts the tasks that pass the map's key successions to the notary, and fetch those of requesters.
    fn key_succession_feed(&self) -> KeySuccessionFeed {
        let mut network = self.prepared.network.clone();
        let (publisher, known) =
            watch::channel(network.borrow_and_update().key_successions().clone());
        let publish = async move {
            while network.changed().await.is_ok() {
                publisher.send_replace(network.borrow_and_update().key_successions().clone());
            }
        };
        let (ahead, mut requesters) = mpsc::channel(1);
        let fetcher = self.key_succession_fetcher();
        let fetch = async move {
            while let Some(requester) = requesters.recv().await {
                fetcher.fetch(&requester).await;
            }
        };
        let shutdown = self.core.shutdown().clone();
        self.core.spawn("key successions of the notary", async move {
            shutdown.run(futures::future::join(publish, fetch)).await;
        });
        KeySuccessionFeed { known, ahead }
    }

    /// Checks and prepares the database of spent states.
    async fn database_backend(&self, notary: &X500Name) -> Result<Backend, NodeError> {
        let prepared = self.prepared;
        let writer = &self.writer;
        let core = self.core;
        if let Some(check) = ReplicationCheck::new(prepared) {
            check.enforce(core);
        }
        let mut spent_writer = writer.clone();
        let mut shared_evidence = None;
        let provider: Arc<dyn UniquenessProvider> = match &prepared.notary_database {
            Some(shared) => {
                let shared_writer = shared.start_writer(core, self.writers).await?;
                shared_evidence = Some(shared_writer.evidence().clone());
                spent_writer = shared_writer.clone();
                Arc::new(SharedDatabaseProvider::new(shared_writer, writer.clone()))
            }
            None => {
                let own_name = prepared.instance_info.legal_name.clone();
                enforce_sole_provider(notary.clone(), own_name, prepared.network.clone(), core)?;
                Arc::new(LocalDatabaseProvider::new(writer.clone()))
            }
        };
        if let Some(spent) = prepared.spent_states() {
            spent.activate(&spent_writer, writer).await?;
        }
        let barrier = Barrier::Database(Box::new(spent_writer));
        Ok(Backend { provider, barrier, cluster_worker: None, shared_evidence })
    }
}
