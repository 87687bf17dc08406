//! Detects a rollback of the node's database from the positions in its newest parcels.
//!
//! Every request to store parcels passes through here, so that no new parcel hides that evidence.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorate_identity::X500Name;
use quorate_node_network::deposit_queries::{ListParcels, MAX_PARCEL_BYTES, Receipt, StoreParcels};
use quorate_runtime::tasks::{error_chain, lock};

use super::repair::{RepairError, all_workers};
use super::sender::SenderHandle;
use super::{DepositContext, DepositError, parcel};

/// How much of the node's deposits is read. It covers the largest parcel, and fits in one page.
const TAIL_BYTES: u64 = MAX_PARCEL_BYTES as u64 + 1024;

/// How long the first issuance waits for each response of a worker.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The workers whose parcels this instance has checked since it became active.
#[derive(Default)]
pub struct CheckedWorkers {
    names: Mutex<BTreeSet<X500Name>>,
    is_surveyed: AtomicBool,
}

impl DepositContext {
    /// Sends `request` to a worker whose parcels show no rollback. Cancellation-safe.
    pub(super) async fn store_with(
        &self,
        worker: &X500Name,
        request: StoreParcels,
        timeout: Duration,
    ) -> Result<Receipt, RepairError> {
        self.check(worker, timeout).await?;
        Ok(self.peers.ask(worker, request, timeout).await?)
    }

    /// Checks all workers that respond, and fails if none does. It asks none after one success.
    pub(super) async fn survey(&self, sender: &SenderHandle) -> Result<(), DepositError> {
        if self.checked.is_surveyed.load(Ordering::Relaxed) {
            return Ok(());
        }
        if lock(&self.checked.names).is_empty() {
            // The sender fails over between workers, and reports an outage in health.
            sender.send(Vec::new()).await?;
        }
        let workers = all_workers(&self.network.borrow());
        let mut checks = Vec::new();
        for worker in &workers {
            checks.push(self.check(worker, SURVEY_TIMEOUT));
        }
        for result in join_all(checks).await {
            if let Err(RepairError::Read(error)) = result {
                return Err(DepositError::Unavailable(error_chain(&error)));
            }
        }
        self.checked.is_surveyed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Quarantines the database if it lacks a commit that precedes one of the newest parcels.
    async fn check(&self, worker: &X500Name, timeout: Duration) -> Result<(), RepairError> {
        if lock(&self.checked.names).contains(worker) {
            return Ok(());
        }
        let end = self.peers.ask(worker, StoreParcels::default(), timeout).await?.end;
        let mut positions = Vec::new();
        if end > 0 {
            let query = ListParcels { from: end.saturating_sub(TAIL_BYTES) };
            for (.., sealed) in self.peers.ask(worker, query, timeout).await?.parcels {
                if let Some(parcel) = parcel::open(&self.key, &sealed) {
                    positions.extend(parcel.frontier.positions().cloned());
                }
            }
        }
        // The newest term goes first, because a recovery voids the evidence up to the one found.
        positions.sort_by_key(|it| Reverse((it.started, it.log, it.commit)));
        positions.dedup_by_key(|it| it.log);
        let source = format!("the witness in a deposit that {worker} holds");
        for position in positions {
            self.store.verify_frontier(&position.into(), &source).await?;
        }
        lock(&self.checked.names).insert(worker.clone());
        Ok(())
    }
}
