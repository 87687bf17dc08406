//! Decides which attachments contracts can read, and loads those. The choice depends only on the
//! transaction and the sizes of its attachments, so all nodes make the same one (decision 0070).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::interface::Host;
use super::rejection::{InvalidTransaction, Rejection};
use crate::ledger_transaction::Attachment;
use crate::limits::{MAX_ATTACHMENT_BYTES, MAX_LOAD_BYTES, MAX_READABLE_ATTACHMENT_BYTES};
use crate::reference::AttachmentId;
use crate::transaction::WireTransaction;

/// The attachments of one verification.
pub(super) struct Attachments {
    sizes: BTreeMap<AttachmentId, u64>,
    /// At most [`MAX_LOAD_BYTES`], because the transactions of a backchain often share attachments.
    cache: BTreeMap<AttachmentId, Attachment>,
    cached_bytes: u64,
}

impl Attachments {
    /// `sizes` has the attachments that the host can load.
    pub(super) fn new(sizes: BTreeMap<AttachmentId, u64>) -> Self {
        Self { sizes, cache: BTreeMap::new(), cached_bytes: 0 }
    }

    /// Returns the total size of a transaction's attachments.
    pub(super) fn size_of(&self, wire: &WireTransaction) -> u64 {
        wire.attachments().iter().filter_map(|id| self.sizes.get(id)).sum()
    }

    pub(super) fn check_size(&self, wire: &WireTransaction) -> Result<(), Rejection> {
        let size = self.size_of(wire);
        if size > MAX_ATTACHMENT_BYTES as u64 {
            return Err(Rejection::new(wire.id(), InvalidTransaction::AttachmentsTooLarge(size)));
        }
        Ok(())
    }

    /// Returns the sizes of the attachments that a transaction's contracts can read.
    fn readable(&self, wire: &WireTransaction) -> BTreeMap<AttachmentId, u64> {
        let mut free = MAX_READABLE_ATTACHMENT_BYTES as u64;
        let mut readable = BTreeMap::new();
        for id in wire.attachments() {
            if let Some(&size) = self.sizes.get(id)
                && size <= free
            {
                free -= size;
                readable.insert(*id, size);
            }
        }
        readable
    }

    /// Returns the number of bytes that [`Self::load`] holds at most for these transactions.
    pub(super) fn load_size<'a>(
        &self,
        wires: impl Iterator<Item = &'a Arc<WireTransaction>>,
    ) -> u64 {
        let readable = BTreeMap::from_iter(wires.flat_map(|wire| self.readable(wire)));
        readable.values().sum::<u64>().min(MAX_LOAD_BYTES)
    }

    /// Returns the attachments of a transaction as its contracts see them. Unknown ones are omitted.
    pub(super) async fn load<H: Host>(
        &mut self,
        wire: &WireTransaction,
        host: &H,
    ) -> Result<BTreeMap<AttachmentId, Attachment>, H::Error> {
        let readable = self.readable(wire);
        let uncached = readable.iter().filter(|(id, _)| !self.cache.contains_key(id));
        if self.cached_bytes + uncached.map(|(_, size)| size).sum::<u64>() > MAX_LOAD_BYTES {
            self.cache.clear();
            self.cached_bytes = 0;
        }
        let mut found = BTreeMap::new();
        for &id in wire.attachments() {
            let Some(&size) = self.sizes.get(&id) else { continue };
            if !readable.contains_key(&id) {
                found.insert(id, Attachment::unreadable(id, size));
                continue;
            }
            if !self.cache.contains_key(&id)
                && let Some(attachment) = host.attachment(id).await?
            {
                self.cached_bytes += size;
                self.cache.insert(id, attachment);
            }
            found.extend(self.cache.get(&id).map(|it| (id, it.clone())));
        }
        Ok(found)
    }
}
