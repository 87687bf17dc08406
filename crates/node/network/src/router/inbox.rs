//! Dispatches each inbox message of this instance's partitions once, in each peer's order.
//!
//! Any instance may store a peer's messages, so each instance keeps a cursor per peer. Every
//! message up to the cursor has been dispatched or belongs to another instance. A batch that
//! directly follows the cursor is dispatched from memory. All others are read from the database.
//!
//! No method is cancellation-safe, because a partly dispatched batch would be dispatched again.
//! Cancel one only when the instance stops serving.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use quorate_flow::{Envelope, InboxId, PartitionSet};
use quorate_identity::X500Name;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::{BufferedBatch, Error, InboxHead, Store};
use tokio::sync::{Mutex as AsyncMutex, RwLock};

/// Processes received P2P messages, which are in the database inbox or buffered by the writer.
pub trait InboxConsumer: Send + Sync {
    /// Takes ownership of `messages`, in order, each for the given partitions. Only a reset belongs
    /// to several partitions, and it may be passed again for others. The future stays pending to
    /// apply backpressure.
    fn consume(&self, messages: Vec<(InboxId, Envelope, PartitionSet)>) -> BoxFuture<'_, ()>;
}

/// This instance's position in the inbox.
pub(super) struct InboxCursors {
    store: Store,
    consumer: Box<dyn InboxConsumer>,
    /// Read-locked during a dispatch, so that adoption and release happen between dispatches.
    owned: RwLock<PartitionSet>,
    /// Each peer has its own lock, so that backpressure on one peer does not block the others.
    cursors: Mutex<BTreeMap<X500Name, Arc<AsyncMutex<u64>>>>,
}

impl InboxCursors {
    /// Creates cursors for no partitions.
    pub(super) fn new(store: Store, consumer: Box<dyn InboxConsumer>) -> Self {
        Self { store, consumer, owned: RwLock::new(PartitionSet::EMPTY), cursors: Mutex::default() }
    }

    /// Dispatches the stored messages of `partitions`, and returns their number. After an error,
    /// some may have been dispatched, but the partitions are not adopted.
    pub(super) async fn adopt(&self, partitions: PartitionSet) -> Result<usize, Error> {
        let mut owned = self.owned.write().await;
        let adopted = partitions.difference(*owned);
        let mut count = 0;
        for head in self.store.inbox_heads(0).await? {
            // The cursor passes consumed messages too. A batch that still waits in memory may hold
            // messages that the previous owner has processed.
            self.advance(&head, *owned).await?;
            if !head.is_empty {
                let peer = &head.peer;
                let mut start = 0;
                count += self.read(peer, &mut start, head.last_number, adopted).await?;
            }
        }
        *owned = owned.union(adopted);
        Ok(count)
    }

    /// Waits for the dispatches in progress, and dispatches nothing more for `partitions`.
    pub(super) async fn release(&self, partitions: PartitionSet) {
        let mut owned = self.owned.write().await;
        *owned = owned.difference(partitions);
    }

    /// Dispatches consecutive messages of one peer that this instance has just stored, after any
    /// earlier ones. After an error, [`InboxCursors::catch_up`] must dispatch them.
    pub(super) async fn dispatch(
        &self,
        mut messages: Vec<(InboxId, Envelope, PartitionSet)>,
    ) -> Result<(), Error> {
        let (Some((first, ..)), Some((last, ..))) = (messages.first(), messages.last()) else {
            return Ok(());
        };
        let last = last.sequence;
        let owned = self.owned.read().await;
        let mut cursor = self.cursor(&first.peer).lock_owned().await;
        let previous = first.sequence.saturating_sub(1);
        self.read(&first.peer, &mut cursor, previous, *owned).await?;
        messages.retain_mut(|(id, _, partitions)| {
            *partitions = partitions.intersection(*owned);
            id.sequence > *cursor && !partitions.is_empty()
        });
        self.consumer.consume(messages).await;
        *cursor = last.max(*cursor);
        Ok(())
    }

    /// Dispatches a peer's next messages before they are stored, if `buffer` takes them. `buffer`
    /// is called with the inbox sequence number of the peer's last dispatched message.
    ///
    /// # Errors
    /// Returns `envelopes` if nothing was dispatched. The caller must then write them to the inbox.
    pub(super) async fn dispatch_buffered(
        &self,
        peer: &X500Name,
        envelopes: Vec<Envelope>,
        buffer: impl FnOnce(u64) -> Option<BufferedBatch>,
    ) -> Result<BufferedBatch, Vec<Envelope>> {
        let owned = self.owned.read().await;
        // An adoption reads only the database, so it would miss a buffered message. Buffering
        // requires an exclusive lease, which adopts all partitions once. Do not buffer before that.
        if *owned != PartitionSet::ALL {
            return Err(envelopes);
        }
        let mut cursor = self.cursor(peer).lock_owned().await;
        let Some(buffered) = buffer(*cursor) else {
            return Err(envelopes);
        };
        let mut messages = Vec::with_capacity(envelopes.len());
        for envelope in envelopes {
            *cursor += 1;
            let peer = peer.clone();
            let sequence = *cursor;
            let partitions = envelope.partitions();
            messages.push((InboxId { peer, sequence }, envelope, partitions));
        }
        self.consumer.consume(messages).await;
        Ok(buffered)
    }

    /// Dispatches the messages that were stored in write turn `from_turn` or later. Returns the
    /// turn at which the next call continues.
    pub(super) async fn catch_up(&self, from_turn: u64) -> Result<u64, Error> {
        let mut next_turn = from_turn;
        for head in self.store.inbox_heads(from_turn).await? {
            let owned = self.owned.read().await;
            self.advance(&head, *owned).await?;
            next_turn = next_turn.max(head.turn + 1);
        }
        Ok(next_turn)
    }

    fn cursor(&self, peer: &X500Name) -> Arc<AsyncMutex<u64>> {
        Arc::clone(lock(&self.cursors).entry(peer.clone()).or_default())
    }

    /// Moves a peer's cursor to `head`, dispatching the messages of `owned` on the way.
    async fn advance(&self, head: &InboxHead, owned: PartitionSet) -> Result<(), Error> {
        let mut cursor = self.cursor(&head.peer).lock_owned().await;
        if head.is_empty {
            *cursor = head.last_number.max(*cursor);
        }
        self.read(&head.peer, &mut cursor, head.last_number, owned).await?;
        Ok(())
    }

    /// Dispatches the stored messages of `partitions` from `cursor` to `up_to`, advancing `cursor`
    /// after each page. Returns their number.
    async fn read(
        &self,
        peer: &X500Name,
        cursor: &mut u64,
        up_to: u64,
        partitions: PartitionSet,
    ) -> Result<usize, Error> {
        if partitions.is_empty() {
            *cursor = up_to.max(*cursor);
        }
        let mut count = 0;
        while *cursor < up_to {
            let page = self.store.inbox_page(peer, *cursor, up_to, partitions);
            let page = page.await?;
            count += page.messages.len();
            let mut messages = Vec::with_capacity(page.messages.len());
            for (id, envelope, partitions) in page.messages {
                match Envelope::decode(&envelope) {
                    Ok(envelope) => messages.push((id, envelope, partitions)),
                    Err(error) => tracing::error!(
                        %peer,
                        sequence = id.sequence,
                        error = %error_chain(&error),
                        "cannot decode a message, so it stays in the inbox; the database may \
                         have been written by a newer version"
                    ),
                }
            }
            self.consumer.consume(messages).await;
            *cursor = page.end;
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests;
