//! Writes a channel's blocks to its block store, and decides when they are synced.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_blockstore::{BlockStore, StoreError, StoredBlock};
use quorate_fabric::BlockNumber;
use quorate_runtime::tasks::{TaskFailure, blocking};

use super::await_optional;
use crate::channel::events::Event;

/// Bytes of appended blocks after which the ledger is synced in the background.
///
/// A snapshot must wait for the unsynced remainder, and all consenters snapshot at the same block.
/// Syncing a whole `SnapshotIntervalSize` at that point would stall the channel.
const SYNC_AHEAD_BYTES: usize = 1 << 20;

/// The reason why blocks could not be written to a channel's ledger.
#[derive(Debug, thiserror::Error)]
pub(super) enum LedgerError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

type SyncFuture = BoxFuture<'static, Result<(), LedgerError>>;

/// A channel's block store and its background sync.
pub(super) struct LedgerWriter {
    store: BlockStore,
    /// Bytes of blocks appended since the last sync started.
    unsynced_bytes: usize,
    syncing: Option<SyncFuture>,
}

impl LedgerWriter {
    pub(super) fn new(store: BlockStore) -> Self {
        Self { store, unsynced_bytes: 0, syncing: None }
    }

    pub(super) fn newest(&self) -> Option<Arc<StoredBlock>> {
        self.store.newest()
    }

    pub(super) fn append(&mut self, block: &StoredBlock) -> Result<(), LedgerError> {
        // A write to the page cache is much faster than a hand-off to a blocking thread.
        self.store.append(block)?;
        self.unsynced_bytes += block.encoded().len();
        if self.unsynced_bytes >= SYNC_AHEAD_BYTES && self.syncing.is_none() {
            self.syncing = Some(self.sync());
        }
        Ok(())
    }

    /// Returns a future that makes all blocks appended so far durable.
    pub(super) fn sync(&mut self) -> SyncFuture {
        self.unsynced_bytes = 0;
        let store = self.store.clone();
        Box::pin(async move {
            blocking("sync blocks", move || store.sync()).await??;
            Ok(())
        })
    }

    /// Runs the background sync, if there is one, until it completes. Cancellation-safe.
    pub(super) async fn synced(&mut self) -> Result<(), LedgerError> {
        let result = await_optional(self.syncing.as_mut()).await;
        self.syncing = None;
        result
    }

    /// Returns [`Event::Forked`] if the stored block `number` has another hash than `committed`.
    pub(super) async fn compare(
        &mut self,
        number: BlockNumber,
        committed: [u8; 32],
    ) -> Option<Event> {
        let store = self.store.clone();
        // A pruned block cannot be compared, and a corrupt block is reported when it is read for
        // delivery.
        let Ok(Ok(Some(block))) = blocking("compare block", move || store.read(number)).await
        else {
            return None;
        };
        let stored = *block.header_hash();
        (stored != committed).then_some(Event::Forked { number, stored, committed })
    }
}
