//! Holds committed Raft entries until they can be applied, and tracks the applied index.
//!
//! An entry waits for one of two reasons. Every entry is deferred briefly, so that network and disk
//! I/O can start before its block is signed. During a catch-up, which fetches blocks whose entries
//! were replaced by a snapshot, entries are buffered until the blocks before them have arrived.

use std::collections::VecDeque;

use prost::Message as _;
use quorate_consensus::{CommittedEntry, CommittedKind, Group, LogIndex};
use quorate_fabric::BlockNumber;
use quorate_fabric::proto::common::Block;

/// Maximum number of committed entries buffered while missing blocks are fetched. Beyond this limit
/// the buffer is dropped and the blocks in its entries are fetched from other orderers too.
const MAX_BUFFERED_ENTRIES: usize = 64;

/// A channel's committed Raft entries whose blocks have not been applied to the ledger yet.
#[derive(Debug)]
pub(super) struct CommittedEntries {
    applied: LogIndex,
    deferred: Vec<CommittedEntry>,
    /// While missing blocks are fetched from other orderers, the number of the last one to fetch.
    catch_up_target: Option<BlockNumber>,
    /// The Raft entries that were committed while earlier, missing blocks were being fetched.
    buffered: VecDeque<CommittedEntry>,
}

impl CommittedEntries {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self { applied, deferred: Vec::new(), catch_up_target: None, buffered: VecDeque::new() }
    }

    /// Returns the Raft log index up to which all entries are applied to the ledger.
    pub(super) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Records that the Raft entry at `index` is applied to the ledger.
    pub(super) fn mark_applied(&mut self, index: LogIndex, group: &mut Group) {
        // During a catch-up, membership changes are applied ahead of earlier entries that are still
        // buffered.
        if self.buffered.is_empty() {
            self.advance(index, group);
        }
    }

    /// Treats all entries up to `index` as applied, because a snapshot replaces them.
    pub(super) fn skip_to(&mut self, index: LogIndex, group: &mut Group) {
        self.buffered.retain(|buffered| buffered.index > index);
        self.advance(index, group);
    }

    fn advance(&mut self, index: LogIndex, group: &mut Group) {
        if index > self.applied {
            self.applied = index;
            group.applied(index);
        }
    }

    pub(super) fn defer(&mut self, entries: Vec<CommittedEntry>) {
        self.deferred.extend(entries);
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(super) fn deferred_block_count(&self) -> usize {
        let is_block = |entry: &&CommittedEntry| matches!(entry.kind, CommittedKind::Data(_));
        self.deferred.iter().filter(is_block).count()
    }

    pub(super) fn take_deferred(&mut self) -> Vec<CommittedEntry> {
        std::mem::take(&mut self.deferred)
    }

    pub(super) fn is_catching_up(&self) -> bool {
        self.catch_up_target.is_some()
    }

    /// Returns the number of the last missing block being fetched from other orderers, if any.
    pub(super) fn catch_up_target(&self) -> Option<BlockNumber> {
        self.catch_up_target
    }

    /// Records that missing blocks up to `last` are being fetched, replacing any earlier target.
    pub(super) fn catch_up_to(&mut self, last: BlockNumber) {
        self.catch_up_target = Some(last);
    }

    /// While blocks are being fetched from other orderers, returns the number of the last block
    /// that the ledger lacks, including the blocks in buffered entries.
    pub(super) fn last_missing_block(&self) -> Option<BlockNumber> {
        let number = |entry: &CommittedEntry| match &entry.kind {
            CommittedKind::Data(data) => Some(Block::decode(data.clone()).ok()?.header?.number),
            CommittedKind::MembershipChange { .. } | CommittedKind::Empty => None,
        };
        let buffered = self.buffered.iter().filter_map(number).map(BlockNumber);
        Some(buffered.fold(self.catch_up_target?, Ord::max))
    }

    /// Buffers a committed Raft entry while earlier blocks are fetched from other orderers. On
    /// overflow, drops all buffered entries and returns the new last block to fetch.
    pub(super) fn buffer(
        &mut self,
        entry: CommittedEntry,
        group: &mut Group,
    ) -> Option<BlockNumber> {
        let index = entry.index;
        self.buffered.push_back(entry);
        if self.buffered.len() <= MAX_BUFFERED_ENTRIES {
            return None;
        }
        let last = self.last_missing_block();
        self.buffered.clear();
        self.advance(index, group);
        last
    }

    /// Ends the fetching of missing blocks if block `newest` completes it, and then returns the
    /// Raft entries that were committed meanwhile.
    pub(super) fn finish_catch_up(
        &mut self,
        newest: BlockNumber,
    ) -> Option<VecDeque<CommittedEntry>> {
        self.catch_up_target.take_if(|last| *last <= newest)?;
        Some(std::mem::take(&mut self.buffered))
    }
}
