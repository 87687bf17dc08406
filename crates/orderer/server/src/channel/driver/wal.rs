//! Writes a channel's Raft state to the shared WAL, and its snapshots to files.

use std::sync::Arc;

use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{GroupId, Snapshot, Wal, WalError, WalWrite};
use quorate_runtime::Clock;
use quorate_runtime::tasks::blocking;
use tokio::sync::mpsc;

use super::metrics::ChannelMetrics;
use crate::channel::label::{Label, log};

/// A channel's writes to the WAL.
pub(super) struct RaftStateWriter {
    wal: Wal,
    group: GroupId,
    snapshots: Arc<SnapshotFiles>,
    clock: Clock,
    on_first_write: Option<Box<dyn FnOnce() + Send>>,
    /// The results of completed WAL writes. Raft's limit on in-flight entries keeps this queue
    /// short.
    completions: mpsc::UnboundedReceiver<Result<u64, WalError>>,
    complete: mpsc::UnboundedSender<Result<u64, WalError>>,
}

impl RaftStateWriter {
    pub(super) fn new(
        wal: Wal,
        group: GroupId,
        snapshots: SnapshotFiles,
        clock: Clock,
        on_first_write: Option<Box<dyn FnOnce() + Send>>,
    ) -> Self {
        let (complete, completions) = mpsc::unbounded_channel();
        Self {
            wal,
            group,
            snapshots: Arc::new(snapshots),
            clock,
            on_first_write,
            completions,
            complete,
        }
    }

    /// Returns the WAL bytes that each channel may keep, or `None` if the WAL is within its limit.
    pub(super) fn quota(&self) -> Option<u64> {
        self.wal.group_quota()
    }

    /// Starts a WAL write. [`Self::written`] later reports a failure in every case, and a success
    /// only if the write was given a sequence `number`.
    pub(super) fn persist(
        &self,
        number: Option<u64>,
        write: WalWrite,
        label: &Label,
        metrics: &ChannelMetrics,
    ) {
        let complete = self.complete.clone();
        let clock = self.clock.clone();
        let started = clock.monotonic();
        let observe = metrics.persist_observer(label.channel());
        let on_durable = move |result: Result<(), WalError>| {
            observe(clock.monotonic().saturating_sub(started));
            if let Some(completion) = result.map(|()| number).transpose() {
                // The receiver is gone if the channel has stopped.
                let _ = complete.send(completion);
            }
        };
        self.wal.append(self.group, write, Box::new(on_durable));
    }

    /// Waits for a WAL write to complete, and returns its sequence number. Cancellation-safe.
    pub(super) async fn written(&mut self) -> Result<u64, WalError> {
        let completion = self.completions.recv().await;
        let number = completion.expect("this writer holds a sender")?;
        if let Some(on_first_write) = self.on_first_write.take() {
            on_first_write();
        }
        Ok(number)
    }

    pub(super) async fn save_snapshot(
        &mut self,
        snapshot: Snapshot,
        label: &Label,
        metrics: &ChannelMetrics,
    ) {
        let files = self.snapshots.clone();
        let started = self.clock.monotonic();
        let saved = blocking("save snapshot file", move || files.save(&snapshot)).await;
        metrics.observe_snapshot_save(self.clock.monotonic().saturating_sub(started));
        // Not fatal, because the WAL holds the snapshot and the file is only for operators.
        if let Ok(Err(error)) = saved {
            log!(warn, label, "Failed to write a snapshot file: {error}");
        }
    }
}
