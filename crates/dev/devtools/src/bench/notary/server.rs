//! Runs one notary service with its own database inside the benchmark's process.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use quorate_flow::Owner;
use quorate_notary::{Identity, NotaryHandle, NotaryMetrics, Options, Service, UniquenessProvider};
use quorate_runtime::{Clock, Metrics, Tasks};
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{DatabaseUrl, Relevance, Store, Writer, migrate};

use super::load::Load;

/// Timeout for stopping the notary's tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A new database with a running writer, on which a notary service can be started.
pub(super) struct Server {
    pub(super) store: Store,
    pub(super) writer: Writer,
    pub(super) metrics: Metrics,
    pub(super) tasks: Tasks,
    owner: Owner,
}

impl Server {
    pub(super) async fn open(url: DatabaseUrl) -> Result<Self> {
        let store = Store::connect(quorate_storage::Options::new(url), Vec::new()).await?;
        migrate::execute(&store).await?;
        let holder = Holder::this_process("bench", store.name().to_owned());
        let owner = Owner { instance: holder.instance(), generation: 1 };
        let mut candidate = Candidate::new(&store, "node", holder, Policy::Always);
        let AcquireOutcome::Acquired(fence) = candidate.try_acquire().await? else {
            bail!("the lease of the new database is unexpectedly held by another instance");
        };
        let metrics = Metrics::new();
        let tasks = Tasks::new("bench");
        let (writer, writer_task) = store.writer(fence, Relevance::from_keys([]));
        let writer_task = writer_task.with_metrics(&metrics);
        tasks.spawn("writer", async move {
            writer_task.run().await;
        });
        Ok(Self { store, writer, metrics, tasks, owner })
    }

    pub(super) fn serve(&self, load: &Load, provider: impl UniquenessProvider) -> NotaryHandle {
        let (service, handle) = Service::new(
            Identity {
                party: load.notary.clone(),
                key: load.notary_key.clone().into(),
                owner: self.owner.clone(),
            },
            // The one requester stands for all members of a network.
            Options { member_states_per_second: u64::MAX, ..Options::default() },
            Arc::new(provider),
            Arc::new(|_| None),
            Clock::system(),
            NotaryMetrics::new(&self.metrics),
        );
        service.start(&self.tasks, Arc::new(|_| {}));
        handle
    }

    /// Stops the service, releases the lease and closes the database. All other clones of the writer
    /// must be dropped.
    pub(super) async fn stop(self) -> Result<()> {
        let fence = self.writer.fence().clone();
        drop(self.writer);
        self.tasks.stop(STOP_TIMEOUT).await;
        lease::release(&self.store, &fence).await?;
        self.store.close().await;
        Ok(())
    }
}
