//! Takes Raft snapshots, which let the WAL discard entries. A snapshot's data is the newest block.

use bytes::Bytes;
use quorate_consensus::{Group, LogIndex};
use quorate_fabric::BlockNumber;

use super::chain::Chain;
use super::events::Action;
use super::label::{Label, format_ids, log};
use super::outbox::Outbox;

/// Takes a channel's Raft snapshots, based on the bytes of entries since the previous one.
#[derive(Debug)]
pub(super) struct Snapshotter {
    label: Label,
    /// The total size in bytes of the Raft entries after the newest snapshot.
    bytes_since_snapshot: u64,
    newest_block: BlockNumber,
}

impl Snapshotter {
    pub(super) fn new(label: Label, bytes_since_snapshot: u64, newest_block: BlockNumber) -> Self {
        Self { label, bytes_since_snapshot, newest_block }
    }

    /// Returns the block number of the newest snapshot, or 0 if there is none.
    pub(super) fn newest_block(&self) -> BlockNumber {
        self.newest_block
    }

    pub(super) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Records a snapshot of block `number` that came from the leader or from the WAL.
    pub(super) fn on_snapshot_applied(&mut self, number: BlockNumber, chain: &Chain) {
        self.newest_block = self.newest_block.max(number);
        if number > chain.tip().number {
            self.bytes_since_snapshot = 0;
        }
    }

    /// Counts the `bytes` of the Raft entry at `index`, which holds the newest block of `chain`.
    /// Returns whether `SnapshotIntervalSize` is reached, so that a snapshot is due.
    pub(super) fn count_entry(&mut self, index: LogIndex, bytes: usize, chain: &Chain) -> bool {
        self.bytes_since_snapshot += u64::try_from(bytes).unwrap_or(u64::MAX);
        let limit = u64::from(chain.options().snapshot_interval_size);
        if self.bytes_since_snapshot < limit {
            return false;
        }
        let number = chain.tip().number;
        log!(
            info,
            self.label,
            "Accumulated {} bytes since last snapshot, exceeding size limit ({limit} bytes), \
             taking snapshot at block [{number}] (index: {index}), last snapshotted block number \
             is {}, current nodes: {}",
            self.bytes_since_snapshot,
            self.newest_block,
            format_ids(chain.consenters().ids())
        );
        true
    }

    /// Takes a Raft snapshot at `index`, which must be marked as applied. `data` is block `number`.
    pub(super) fn take(
        &mut self,
        index: LogIndex,
        number: BlockNumber,
        data: Bytes,
        group: &mut Group,
        outbox: &mut Outbox,
    ) {
        match group.take_snapshot(index, data) {
            Ok(write) => {
                // Blocks must be durable in the ledger before the WAL discards their entries.
                outbox.push(Action::SyncBlocks);
                outbox.push(Action::Persist { number: None, write });
                if let Some(snapshot) = group.snapshot() {
                    outbox.push(Action::SaveSnapshot(snapshot.clone()));
                }
                self.bytes_since_snapshot = 0;
                self.newest_block = number;
            }
            Err(error) => {
                log!(warn, self.label, "Failed to take a snapshot at block [{number}]: {error}")
            }
        }
    }
}
