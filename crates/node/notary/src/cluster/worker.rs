//! The handle of a running notary worker.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;

use quorate_ledger::{StateRef, TxId};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::NotaryResult;
use tokio::sync::{mpsc, oneshot, watch};

use super::follower;
use super::index::Index;
use super::log::MAX_RECORD_BYTES;
use super::proposer::{Barrier, Proposal, Proposer};
use super::record::Entry;
use super::view::{NotServing, Shared, WorkerContext, WorkerOptions, WorkerStatus};
use crate::uniqueness::{Batch, BatchResult, UniquenessProvider, respond};

/// The maximum size of a record's entries, in bytes. The rest is for its header and encryption.
const MAX_ENTRY_BYTES: usize = MAX_RECORD_BYTES - 64 * 1024;

/// The maximum number of barriers that one record serves.
const MAX_BARRIERS: usize = 256;

/// One worker of a notary cluster. As a [`UniquenessProvider`], it decides requests through the log.
/// It is cheap to clone.
#[derive(Clone)]
pub struct Worker {
    shared: Arc<Shared>,
    proposals: mpsc::Sender<Proposal>,
    barriers: mpsc::Sender<Barrier>,
}

/// Releases the index if the worker's task is aborted. A [`Worker`] may outlive that task.
struct IndexGuard<'a>(&'a Shared);

impl Drop for IndexGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.index).take();
    }
}

impl Worker {
    /// Starts following the log. The worker runs until `tasks` shut down. Failures do not stop it,
    /// but appear in its [status](Self::status).
    pub fn start(options: WorkerOptions, context: WorkerContext, tasks: &Tasks) -> Self {
        let (proposals, proposal_queue) = mpsc::channel(1);
        let (barriers, barrier_queue) = mpsc::channel(MAX_BARRIERS);
        let worker = Self { shared: Arc::new(Shared::new(options, context)), proposals, barriers };
        let shared = Arc::clone(&worker.shared);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn_essential("notary worker", async move {
            let _guard = IndexGuard(&shared);
            let proposer = Proposer::new(&shared).run(proposal_queue, barrier_queue);
            let both = futures::future::join(follower::run(&shared), proposer);
            shutdown.run(both).await;
            shared.update(|view| view.failure = Some(NotServing::Stopping));
            shared.close_index().await;
        });
        worker
    }

    /// Returns a receiver of the worker's status, which changes with every block.
    pub fn status(&self) -> watch::Receiver<WorkerStatus> {
        self.shared.status()
    }

    /// Stops signing until the history has `pages` pages, which a worker is known to have had.
    pub fn require_pages(&self, pages: u64) {
        self.shared.require_pages(pages);
    }

    /// Sets or clears a reason for which the worker does not sign while its history is empty.
    pub fn refuse_empty_history(&self, reason: Option<NotServing>) {
        self.shared.refuse_empty_history(reason);
    }

    /// Stops signing until the worker restarts.
    pub fn refuse(&self, reason: NotServing) {
        self.shared.refuse(reason);
    }

    /// Returns once the index contains every decision that any worker made before the call.
    /// Cancellation-safe.
    ///
    /// # Errors
    /// Returns the reason if the worker does not sign. Its index must then not be trusted.
    pub async fn barrier(&self) -> Result<(), NotServing> {
        self.shared.check_serving()?;
        let (reply, result) = oneshot::channel();
        self.barriers.send(reply).await.map_err(|_| NotServing::Stopping)?;
        result.await.map_err(|_| NotServing::Stopping)?
    }

    /// Returns those of `states` that this worker has recorded as spent, each with its consumer.
    /// Call [`barrier`](Self::barrier) first to see the decisions of all workers.
    ///
    /// # Errors
    /// Returns an error if the worker has no complete index, or cannot read it.
    pub async fn consumers(
        &self,
        states: &[StateRef],
    ) -> Result<BTreeMap<StateRef, TxId>, NotServing> {
        let found = self.index()?.consumers(states).await;
        found.map_err(|error| NotServing::Index(error_chain(&error)))
    }

    /// Returns those of `transactions` that this worker has recorded as committed.
    ///
    /// # Errors
    /// As for [`consumers`](Self::consumers).
    pub async fn notarised(&self, transactions: &[TxId]) -> Result<BTreeSet<TxId>, NotServing> {
        let found = self.index()?.notarised(transactions).await;
        found.map_err(|error| NotServing::Index(error_chain(&error)))
    }

    fn index(&self) -> Result<Index, NotServing> {
        let index = lock(&self.shared.index).clone();
        index.ok_or_else(|| self.shared.check_serving().err().unwrap_or(NotServing::CatchingUp))
    }

    /// Decides entries in order, in as many records as their size requires.
    async fn decide(&self, entries: Vec<Entry>) -> Vec<NotaryResult> {
        let mut results = Vec::with_capacity(entries.len());
        let mut record = Vec::new();
        let mut bytes = 0;
        for entry in entries {
            let size = borsh::object_length(&entry).expect("measuring does not fail");
            if bytes + size > MAX_ENTRY_BYTES {
                results.extend(self.propose(std::mem::take(&mut record)).await);
                bytes = 0;
            }
            bytes += size;
            record.push(entry);
        }
        results.extend(self.propose(record).await);
        results
    }

    async fn propose(&self, entries: Vec<Entry>) -> Vec<NotaryResult> {
        let count = entries.len();
        let (reply, results) = oneshot::channel();
        if count > 0
            && self.shared.check_serving().is_ok()
            && self.proposals.send((entries, reply)).await.is_ok()
            && let Ok(results) = results.await
        {
            return results;
        }
        vec![NotaryResult::Undecided; count]
    }
}

impl UniquenessProvider for Worker {
    fn commit(&self, mut batch: Batch) -> Pin<Box<dyn Future<Output = BatchResult> + Send + '_>> {
        Box::pin(async move {
            let requests = std::mem::take(&mut batch.entries).into_iter();
            let entries = requests
                .zip(&batch.conditions)
                .map(|(entry, conditions)| Entry {
                    tx: entry.tx,
                    inputs: entry.inputs,
                    references: entry.references,
                    requester: entry.requester.to_string(),
                    request_signature: entry.request_signature,
                    window: conditions.window,
                    is_valid: conditions.is_valid,
                })
                .collect();
            let results = self.decide(entries).await;
            respond(&self.shared.context.writer, batch, results).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixture::{Fixture, record};

    /// Decides entries of the given sizes in bytes, with a proposer that commits everything. Returns
    /// the number of entries in each record, and the results.
    async fn decide(fixture: &Fixture, sizes: &[usize]) -> (Vec<usize>, Vec<NotaryResult>) {
        let template = Entry { request_signature: Vec::new(), ..record().entries.remove(0) };
        let overhead = borsh::object_length(&template).unwrap();
        let entry =
            |size| Entry { request_signature: vec![0; size - overhead], ..template.clone() };
        let entries = sizes.iter().copied().map(entry).collect();
        let (proposals, mut queue) = mpsc::channel(1);
        let shared = Arc::clone(&fixture.shared);
        let worker = Worker { shared, proposals, barriers: mpsc::channel(1).0 };
        let proposer = async {
            let mut records = Vec::new();
            while let Some((entries, reply)) = queue.recv().await {
                records.push(entries.len());
                reply.send(vec![NotaryResult::Committed; entries.len()]).unwrap();
            }
            records
        };
        tokio::join!(proposer, async move { worker.decide(entries).await })
    }

    #[tokio::test]
    async fn batch_is_split_into_records_that_the_log_accepts() {
        let fixture = Fixture::serving().await;
        let half = (4_096 - 64) * 1_024 / 2;
        for (sizes, records) in [
            (vec![], vec![]),
            (vec![half, half], vec![2]),
            (vec![half, half + 1], vec![1, 1]),
            (vec![half, half, half, 1_000, half], vec![2, 2, 1]),
        ] {
            let results = vec![NotaryResult::Committed; sizes.len()];
            assert_eq!(decide(&fixture, &sizes).await, (records, results), "{sizes:?}");
        }
    }
}
