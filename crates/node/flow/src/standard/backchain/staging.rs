//! The durable state of one side of a transfer, which keeps a long backchain out of the journal.
//!
//! A transfer runs in *rounds* (see [`Context::begin_round`]). A round reads and writes a map of
//! keys and values, and updates a small state. Its writes and its new state are committed together
//! with the messages that it consumes and sends. A replay therefore only restores the state.
//!
//! A short transfer keeps the map in memory and in the journal, so it needs no further commits or
//! reads. A map that grows beyond [`MAX_HELD_BYTES`] moves to the node's staging area.

use std::collections::BTreeMap;
use std::mem;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::X500Name;
use quorate_ledger::{AttachmentId, TxId, canonical};

use super::MAX_PAGE_TRANSACTIONS;
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::transfer::{StagedWrites, StagingUsage, TransferId, TransferStatus, UnrecordedParents};

/// Maximum size of the writes that a transfer keeps in the journal, in bytes.
const MAX_HELD_BYTES: usize = 128 * 1024;

/// Maximum number of rounds in a transfer. A peer that sends or requests tiny pages reaches it
/// before the flow reaches the limit on journal entries.
const MAX_ROUNDS: u32 = 40_000;

/// Runs the future `$work` as a round of `$this`, which has the fields `staging` and `state`. A
/// replay skips the work and restores the state.
macro_rules! round {
    ($this:ident, $work:expr) => {
        if $this.staging.begin(&mut $this.state).await? {
            let result = $work.await;
            $this.staging.end(&$this.state, result).await?;
        }
    };
}
pub(super) use round;

/// A key of the map. The order of the variants is part of the stored format.
#[derive(Clone, Copy, BorshSerialize)]
pub(super) enum Key {
    /// A received transaction.
    Transaction(TxId),
    /// The size of a received transaction, and whether it is verified.
    Summary(TxId),
    /// A chunk of the stack of IDs that the receiver may have to request.
    Wanted(u32),
    /// A chunk of the stack of IDs that the receiver may have to verify.
    Unverified(u32),
    /// A chunk of the list of verified IDs, which is in topological order.
    Verified(u32),
    /// An ancestor that the sender's peer may request, mapped to the parent of the offered
    /// transaction through which it was reached, or to `None` once the peer has received it.
    Ancestor(TxId),
    /// An attachment that the sender's peer may request, mapped to such a parent.
    Attachment(AttachmentId),
    /// A stored transaction that the receiver has been sent all the same.
    Shown(TxId),
}

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

pub(super) struct Staging {
    ctx: Context,
    peer: X500Name,
    status: TransferStatus,
    /// The ID of the transfer, once the map is in the node's staging area.
    transfer: Option<TransferId>,
    /// The map, until it moves to the staging area.
    held: Entries,
    /// The size of all writes to `held`, including replaced values.
    held_bytes: usize,
    /// The writes of the current round.
    writes: Entries,
    rounds: u32,
}

impl Staging {
    pub(super) fn new(ctx: &Context, session: &Session, status: TransferStatus) -> Self {
        Self {
            ctx: ctx.clone(),
            peer: session.counterparty().clone(),
            status,
            transfer: None,
            held: Entries::new(),
            held_bytes: 0,
            writes: Entries::new(),
            rounds: 0,
        }
    }

    /// Returns true if the map has moved to the node's staging area.
    pub(super) fn is_in_store(&self) -> bool {
        self.transfer.is_some()
    }

    /// Returns those of the transactions `ids` that are in memory, or else their keys in the staging
    /// area. It therefore never waits, and needs no round.
    pub(super) async fn locate(&self, ids: Vec<TxId>) -> Result<UnrecordedParents, FlowError> {
        let Some(transfer) = self.transfer else {
            let held = self.get(Key::Transaction, ids).await?;
            return Ok(UnrecordedParents::Held(held.into_values().collect()));
        };
        let keys = ids.into_iter().map(|id| (id, canonical::encode(&Key::Transaction(id))));
        Ok(UnrecordedParents::Staged(transfer, keys.collect()))
    }

    /// Starts a round. Returns false if it is replayed, in which case `state` has been restored.
    /// Otherwise the caller must do the round's work and call [`Self::end`].
    pub(super) async fn begin<S: BorshDeserialize>(
        &mut self,
        state: &mut S,
    ) -> Result<bool, FlowError> {
        self.rounds += 1;
        if self.rounds > MAX_ROUNDS {
            return Err(FlowError::failed(format!(
                "the backchain transfer with {} did not finish in {MAX_ROUNDS} rounds, because \
                 its pages are too small or it waited too long for other transfers; try again",
                self.peer
            )));
        }
        let Some(entry) = self.ctx.begin_round().await? else {
            return Ok(true);
        };
        let (restored, transfer, writes): (S, Option<TransferId>, Entries) = decode(&entry)?;
        *state = restored;
        self.advance(transfer, writes);
        Ok(false)
    }

    /// Ends a round. If it has failed, its writes are discarded and the transfer is finished.
    pub(super) async fn end<S: BorshSerialize + Sync>(
        &mut self,
        state: &S,
        mut result: Result<(), FlowError>,
    ) -> Result<(), FlowError> {
        let mut writes = mem::take(&mut self.writes);
        let mut staged = None;
        let fits = !self.is_in_store() && self.held_bytes + total_bytes(&writes) <= MAX_HELD_BYTES;
        if result.is_ok() && !fits {
            match self.prepare_writes(mem::take(&mut writes)).await {
                Ok(prepared) => staged = Some(prepared),
                Err(error) => result = Err(error),
            }
        }
        if let Err(error) = result {
            self.finish();
            let staged = self.transfer.map(|id| self.staged_writes(id, Entries::new()));
            self.ctx.end_round(Err(error.clone()), staged);
            return Err(error);
        }
        let transfer = staged.as_ref().map(|staged| staged.transfer);
        let entry = canonical::encode(&(state, transfer, &writes));
        self.advance(transfer, writes);
        let is_finished = self.status == TransferStatus::Finished;
        let staged = staged.filter(|staged| is_finished || !staged.entries.is_empty());
        self.ctx.end_round(Ok(entry), staged);
        Ok(())
    }

    /// Lets the node delete the map after the current round.
    pub(super) fn finish(&mut self) {
        self.status = TransferStatus::Finished;
    }

    /// Applies the result of a finished or replayed round to the map in memory.
    fn advance(&mut self, transfer: Option<TransferId>, writes: Entries) {
        self.transfer = transfer;
        self.held_bytes += total_bytes(&writes);
        self.held.extend(writes);
        if self.is_in_store() {
            self.held.clear();
        }
    }

    /// Returns the writes for the node's staging area, including the map that was held in memory.
    /// Fails if they exceed the peer's limit.
    async fn prepare_writes(&mut self, writes: Entries) -> Result<StagedWrites, FlowError> {
        let transfer = match self.transfer {
            Some(transfer) => transfer,
            None => {
                let entropy = self.ctx.entropy().await?;
                TransferId(std::array::from_fn(|index| entropy[index]))
            }
        };
        let mut entries = mem::take(&mut self.held);
        entries.extend(writes);
        let staged = self.staged_writes(transfer, entries);
        if staged.entries.is_empty() {
            return Ok(staged);
        }
        check_quota(&self.ctx, &self.peer, self.usage().await?.bytes + staged.size())?;
        Ok(staged)
    }

    fn staged_writes(&self, transfer: TransferId, entries: Entries) -> StagedWrites {
        StagedWrites {
            transfer,
            peer: self.peer.clone(),
            status: self.status,
            entries: entries.into_iter().collect(),
        }
    }

    pub(super) async fn usage(&self) -> Result<StagingUsage, FlowError> {
        self.ctx.staging_usage(&self.peer, self.transfer).await
    }

    pub(super) fn put(&mut self, key: Key, value: &impl BorshSerialize) {
        let key = canonical::encode(&key);
        let value = canonical::encode(value);
        self.writes.insert(key, value);
    }

    /// Returns the values of those `ids` whose `key` is in the map. The caller must know that they
    /// fit in memory.
    pub(super) async fn get<I: Copy + Ord, T: BorshDeserialize>(
        &self,
        key: fn(I) -> Key,
        ids: Vec<I>,
    ) -> Result<BTreeMap<I, T>, FlowError> {
        let mut found = BTreeMap::new();
        let mut unknown = BTreeMap::new();
        for id in ids {
            let key = canonical::encode(&key(id));
            if let Some(value) = self.writes.get(&key).or_else(|| self.held.get(&key)) {
                found.insert(id, decode(value)?);
            } else {
                unknown.insert(key, id);
            }
        }
        if let Some(transfer) = self.transfer.filter(|_| !unknown.is_empty()) {
            let keys = unknown.keys().cloned().collect();
            for (key, value) in self.ctx.staged(transfer, keys).await? {
                if let Some(id) = unknown.get(&key) {
                    found.insert(*id, decode(&value)?);
                }
            }
        }
        Ok(found)
    }

    /// Like [`Self::get`], for values that must exist. Returns them in the order of `ids`, which
    /// must be distinct.
    pub(super) async fn get_all<I: Copy + Ord, T: BorshDeserialize>(
        &self,
        key: fn(I) -> Key,
        ids: Vec<I>,
    ) -> Result<Vec<T>, FlowError> {
        let mut found: BTreeMap<I, T> = self.get(key, ids.clone()).await?;
        let values: Option<Vec<T>> = ids.iter().map(|id| found.remove(id)).collect();
        values.ok_or_else(|| corrupt("a value is missing"))
    }

    /// Returns the IDs in one chunk of a stack or list.
    pub(super) async fn chunk(
        &self,
        key: fn(u32) -> Key,
        number: u32,
    ) -> Result<Vec<TxId>, FlowError> {
        let chunks: Vec<Vec<TxId>> = self.get_all(key, vec![number]).await?;
        Ok(chunks.concat())
    }

    /// Pushes `ids` onto a stack that has `height` chunks. Only the lowest new chunk may be short.
    pub(super) fn push(&mut self, key: fn(u32) -> Key, height: &mut u32, ids: &[TxId]) {
        for chunk in ids.rchunks(MAX_PAGE_TRANSACTIONS).rev() {
            self.put(key(*height), &chunk);
            *height += 1;
        }
    }

    /// Removes and returns the top chunk of a stack that has `height` chunks, if any.
    pub(super) async fn pop(
        &self,
        key: fn(u32) -> Key,
        height: &mut u32,
    ) -> Result<Vec<TxId>, FlowError> {
        if *height == 0 {
            return Ok(Vec::new());
        }
        *height -= 1;
        self.chunk(key, *height).await
    }
}

/// Fails if `peer` may not have `bytes` of staged data. Call it in a round.
pub(super) fn check_quota(ctx: &Context, peer: &X500Name, bytes: u64) -> Result<(), FlowError> {
    let limit = ctx.backchain_limits().max_staged_bytes_per_peer;
    if bytes <= limit {
        return Ok(());
    }
    Err(FlowError::failed(format!(
        "the backchain transfers with {peer} exceed the limit of {limit} staged bytes on the node \
         of {}; try again later, or ask its operator to raise backchain.maxStagedBytesPerPeer",
        ctx.me().name
    )))
}

fn total_bytes(entries: &Entries) -> usize {
    let entries = entries.iter();
    entries.map(|(key, value)| key.len() + value.len()).sum()
}

pub(super) fn decode<T: BorshDeserialize>(bytes: &[u8]) -> Result<T, FlowError> {
    borsh::from_slice(bytes).map_err(corrupt)
}

pub(super) fn corrupt(reason: impl std::fmt::Display) -> FlowError {
    FlowError::NeedsOperator(format!(
        "the stored state of a backchain transfer is corrupt ({reason}); kill the flow"
    ))
}
