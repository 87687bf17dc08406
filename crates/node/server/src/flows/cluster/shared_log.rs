//! This instance's copy of the flow changes that all instances have committed.
//!
//! The database numbers the changes, so a position in the log means the same on every instance.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_storage::{Error as StoreError, Store};
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::RETRY_DELAY;
use crate::flows::change_log::{FlowChangeLog, decode_change};

/// The shortest interval between background reads. It limits their cost on a busy node.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct SharedLog {
    store: Store,
    log: FlowChangeLog,
    /// The number of database reads that have started.
    started: AtomicU64,
    /// The number of the last read that reached the end of the log. Held during a read.
    completed: Mutex<u64>,
}

impl SharedLog {
    pub(super) fn new(store: Store) -> Self {
        Self {
            store,
            log: FlowChangeLog::starting_after(0),
            started: AtomicU64::new(0),
            completed: Mutex::new(0),
        }
    }

    pub(super) fn log(&self) -> &FlowChangeLog {
        &self.log
    }

    /// Reads all changes that were committed before this call. Concurrent calls share a read.
    /// Cancellation-safe.
    pub(super) async fn catch_up(&self) -> Result<(), StoreError> {
        let started_earlier = self.started.load(Ordering::SeqCst);
        let mut completed = self.completed.lock().await;
        if *completed > started_earlier {
            return Ok(());
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let mut target = None;
        while target.is_none_or(|target| self.log.latest() < target) {
            let page = self.store.flow_changes(self.log.latest()).await?;
            target = Some(page.latest.min(target.unwrap_or(u64::MAX)));
            self.log.skip_to(page.after);
            for change in &page.changes {
                let (flow, record) = decode_change(change);
                self.log.push(flow, record);
            }
        }
        *completed = number;
        Ok(())
    }

    /// Catches up after each change in the driver's `own` log and each `foreign` commit, for ever.
    pub(super) async fn follow(&self, own: &FlowChangeLog, mut foreign: watch::Receiver<u64>) {
        loop {
            let seen = own.latest();
            // The writer and the health check report a database outage.
            if self.catch_up().await.is_err() {
                sleep(RETRY_DELAY).await;
                continue;
            }
            sleep(MIN_READ_INTERVAL).await;
            tokio::select! {
                () = own.wait_for_change(seen) => {}
                Ok(()) = foreign.changed() => {}
            }
        }
    }
}
