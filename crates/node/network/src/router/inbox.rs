//! Dispatches each inbox message of this instance's partitions once, in each stream's order.
//!
//! Any instance may store a stream's messages, so the owner keeps a cursor per stream. Every message
//! up to the cursor has been dispatched. Messages that directly follow the cursor are dispatched from
//! memory. All others are read from the database.
//!
//! No method that dispatches is cancellation-safe, because a partly dispatched batch would be
//! dispatched again. Cancel one only when the instance stops serving.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::StreamExt;
use futures::future::BoxFuture;
use quorate_flow::{Envelope, InboxId, PartitionSet, StreamId};
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::{
    BufferedBatch, CommitError, Error, InboxHead, ReceiveOutcome, Received, Store, StoredBy,
    StreamEnd, Writer,
};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, RwLock, RwLockReadGuard};

/// Maximum number of streams that are read from the database at a time.
const READ_CONCURRENCY: usize = 4;

/// Processes received P2P messages, which are in the database inbox or buffered by the writer.
pub trait InboxConsumer: Send + Sync {
    /// Takes ownership of `messages`, in order. The future stays pending to apply backpressure.
    fn consume(&self, messages: Vec<(InboxId, Envelope)>) -> BoxFuture<'_, ()>;
}

/// The messages of one stream in a batch that has arrived.
#[derive(Default)]
pub(super) struct Arrived {
    pub(super) messages: Vec<Received>,
    /// The decoded envelope of each message.
    pub(super) envelopes: Vec<Envelope>,
}

/// Why the messages that other instances have stored were not all picked up.
#[derive(Debug, thiserror::Error)]
pub(super) enum CatchUpError {
    #[error(transparent)]
    Read(#[from] Error),
    /// The commit of buffered messages failed.
    #[error(transparent)]
    Commit(#[from] CommitError),
}

/// This instance's position in the inbox.
pub(super) struct InboxCursors {
    store: Store,
    consumer: Box<dyn InboxConsumer>,
    /// Read-locked during a dispatch, so that adoption and release happen between dispatches.
    owned: RwLock<PartitionSet>,
    /// Each stream has its own lock, so that backpressure on one peer does not block the others.
    cursors: Mutex<BTreeMap<StreamId, Arc<AsyncMutex<StreamEnd>>>>,
}

/// Exclusive access to the cursors of those streams of a batch that this instance owns. It is held
/// while the batch is stored, so that no other connection buffers the same messages meanwhile.
pub(super) struct LockedCursors<'a> {
    inbox: &'a InboxCursors,
    cursors: BTreeMap<StreamId, OwnedMutexGuard<StreamEnd>>,
    _owned: RwLockReadGuard<'a, PartitionSet>,
}

impl InboxCursors {
    /// Creates cursors for no partitions.
    pub(super) fn new(store: Store, consumer: Box<dyn InboxConsumer>) -> Self {
        Self { store, consumer, owned: RwLock::new(PartitionSet::EMPTY), cursors: Mutex::default() }
    }

    /// Dispatches the stored messages of `partitions`, and returns their number. After an error,
    /// some may have been dispatched, and the partitions must be released.
    pub(super) async fn adopt(&self, partitions: PartitionSet) -> Result<usize, Error> {
        let mut owned = self.owned.write().await;
        let adopted = partitions.difference(*owned);
        let heads = self.store.inbox_heads(adopted, StoredBy::Anyone).await?;
        let advance = |head: InboxHead| async move {
            let mut cursor = self.cursor(&head.stream).lock_owned().await;
            self.advance(&mut cursor, head).await
        };
        let count = read_all(heads, advance).await?;
        *owned = owned.union(adopted);
        Ok(count)
    }

    /// Waits for the dispatches in progress, and dispatches nothing more for `partitions`.
    pub(super) async fn release(&self, partitions: PartitionSet) {
        let mut owned = self.owned.write().await;
        *owned = owned.difference(partitions);
        lock(&self.cursors).retain(|stream, _| !partitions.contains(stream.partition));
    }

    /// Dispatches the new messages of the streams that `stored_by` selects. `store_buffered` commits
    /// the buffered messages of a partition.
    pub(super) async fn catch_up<F: Future<Output = Result<(), CommitError>>>(
        &self,
        stored_by: StoredBy,
        store_buffered: impl Fn(PartitionSet) -> F,
    ) -> Result<(), CatchUpError> {
        let owned = *self.owned.read().await;
        let heads = self.store.inbox_heads(owned, stored_by).await?;
        let store_buffered = &store_buffered;
        // A waiting adoption blocks all dispatches, so it must not wait for every stream.
        let advance = |head: InboxHead| async move {
            let owned = self.owned.read().await;
            if !owned.contains(head.stream.partition) {
                return Ok(0);
            }
            let mut cursor = self.cursor(&head.stream).lock_owned().await;
            if cursor.number >= head.end.number {
                return Ok(0);
            }
            // The commit of a buffered message that was overtaken changes the stream. It deletes
            // another row of that message, or takes a number. So the head is read again after it.
            store_buffered(head.stream.partition.into()).await?;
            let Some(head) = self.store.inbox_head(&head.stream).await? else { return Ok(0) };
            Ok(self.advance(&mut cursor, head).await?)
        };
        read_all(heads, advance).await.map(drop)
    }

    /// Locks the cursors of a batch's streams. Their fixed order rules out a deadlock.
    pub(super) async fn lock(&self, batch: &BTreeMap<StreamId, Arrived>) -> LockedCursors<'_> {
        let owned = self.owned.read().await;
        let mut cursors = BTreeMap::new();
        for stream in batch.keys() {
            if owned.contains(stream.partition) {
                cursors.insert(stream.clone(), self.cursor(stream).lock_owned().await);
            }
        }
        LockedCursors { inbox: self, cursors, _owned: owned }
    }

    fn cursor(&self, stream: &StreamId) -> Arc<AsyncMutex<StreamEnd>> {
        Arc::clone(lock(&self.cursors).entry(stream.clone()).or_default())
    }

    /// Moves a stream's cursor to `head`. Returns the number of messages dispatched on the way.
    async fn advance(&self, cursor: &mut StreamEnd, head: InboxHead) -> Result<usize, Error> {
        if cursor.number >= head.end.number {
            return Ok(0);
        }
        let count = match head.is_empty {
            true => 0,
            false => self.read(&head.stream, cursor, head.end.number).await?,
        };
        *cursor = head.end;
        Ok(count)
    }

    /// Dispatches the stored messages from `cursor` to `up_to`, advancing `cursor` after each page.
    /// Returns their number.
    async fn read(
        &self,
        stream: &StreamId,
        cursor: &mut StreamEnd,
        up_to: u64,
    ) -> Result<usize, Error> {
        let mut count = 0;
        while cursor.number < up_to {
            let page = self.store.inbox_page(stream, cursor.number, up_to).await?;
            count += page.messages.len();
            let mut messages = Vec::with_capacity(page.messages.len());
            for message in page.messages {
                match Envelope::decode(&message.envelope) {
                    Ok(envelope) => messages.push((message.id, envelope)),
                    Err(error) => tracing::error!(
                        peer = %stream.peer,
                        partition = %stream.partition,
                        sequence = message.id.sequence,
                        error = %error_chain(&error),
                        "cannot decode a message, so it stays in the inbox; the database may \
                         have been written by a newer version"
                    ),
                }
            }
            self.consumer.consume(messages).await;
            *cursor = StreamEnd { number: page.end, last: None };
        }
        Ok(count)
    }
}

/// Calls `read` for all `heads`, and returns the sum of the results. An error cancels no other call.
async fn read_all<E, F: Future<Output = Result<usize, E>>>(
    heads: Vec<InboxHead>,
    read: impl FnMut(InboxHead) -> F,
) -> Result<usize, E> {
    let reads = futures::stream::iter(heads).map(read).buffer_unordered(READ_CONCURRENCY);
    reads.collect::<Vec<_>>().await.into_iter().sum()
}

impl LockedCursors<'_> {
    /// Dispatches a stream's messages before they are stored, if `writer` can buffer them.
    ///
    /// # Errors
    /// Returns `arrived` if nothing was dispatched. The caller must then write it to the inbox.
    pub(super) async fn dispatch_buffered(
        &mut self,
        writer: &Writer,
        stream: &StreamId,
        arrived: Arrived,
    ) -> Result<BufferedBatch, Arrived> {
        let Some(cursor) = self.cursors.get_mut(stream) else { return Err(arrived) };
        let first = cursor.number + 1;
        let Some(buffered) = writer.buffer(&arrived.messages, cursor) else {
            // The caller's commit may change the epoch without skipping numbers. Nothing can be
            // predicted until the cursor has passed that commit.
            cursor.last = None;
            return Err(arrived);
        };
        let ids = (first..).map(|sequence| InboxId { stream: stream.clone(), sequence });
        self.inbox.consumer.consume(ids.zip(arrived.envelopes).collect()).await;
        Ok(buffered)
    }

    /// Dispatches the new messages among those of one stream that this instance has just stored, after
    /// any earlier ones. After an error, [`InboxCursors::catch_up`] must dispatch them.
    pub(super) async fn dispatch_stored(
        &mut self,
        arrived: Arrived,
        outcomes: Vec<ReceiveOutcome>,
    ) -> Result<(), Error> {
        let mut messages = Vec::new();
        let mut end = StreamEnd::default();
        let arrived = arrived.messages.iter().zip(arrived.envelopes);
        for ((message, envelope), outcome) in arrived.zip(outcomes) {
            if let ReceiveOutcome::Accepted(id) = outcome {
                end = StreamEnd {
                    number: id.sequence,
                    last: Some((message.epoch, message.sequence)),
                };
                messages.push((id, envelope));
            }
        }
        let Some((first, _)) = messages.first() else { return Ok(()) };
        let Some(cursor) = self.cursors.get_mut(&first.stream) else { return Ok(()) };
        self.inbox.read(&first.stream, cursor, first.sequence - 1).await?;
        self.inbox.consumer.consume(messages).await;
        **cursor = end;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
