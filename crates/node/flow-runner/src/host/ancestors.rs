//! Collects the ancestors that a flow sends with an offer or as a page of a backchain.
//!
//! [`AncestorWalk`] decides which transactions to send. It asks for them one level at a time: first
//! the wanted transactions, then their parents, and so on. This module finds them.

use std::collections::BTreeMap;

use quorate_flow::standard::AncestorWalk;
use quorate_flow::{AncestorQuery, HostError};
use quorate_identity::PublicKey;
use quorate_ledger::{SignedTransaction, TxId};
use quorate_runtime::tasks::lock;

use super::{FlowHost, store_error};

/// The maximum size, in bytes, of a transaction that is read together with the rest of its level.
/// A page reads larger ones individually, and an offer leaves them out.
const MAX_SMALL_BYTES: u32 = 8 * 1024;

/// The size of an ordinary transaction, in bytes, for an estimate of how many fit in a result.
const TYPICAL_BYTES: usize = 1024;

impl FlowHost {
    /// Handles [`HostRequest::Ancestors`](quorate_flow::HostRequest::Ancestors).
    ///
    /// A page takes at most one read per level, and one for each large transaction. An offer delays
    /// every payment, so it takes at most one read. It also leaves out what the peer probably has:
    /// the transactions to which the peer is a party, and stored ones that were exchanged with it.
    pub(super) async fn ancestors(
        &self,
        query: AncestorQuery,
    ) -> Result<Vec<SignedTransaction>, HostError> {
        let peer = query.offered_to.as_ref();
        let is_offer = peer.is_some();
        let peer_key = peer.and_then(|name| {
            let network = self.network.borrow();
            network.party(name).map(|party| party.owning_key.clone())
        });
        let mut walk = AncestorWalk::new(&query);
        let mut may_read = true;
        // The transactions that were read but not yet used. `None` stands for a large one.
        let mut read: BTreeMap<TxId, Option<SignedTransaction>> = BTreeMap::new();
        let mut read_ahead = query.max_transactions.min(query.max_bytes / TYPICAL_BYTES);
        while let Some(ids) = walk.next_ids() {
            let mut level = self.in_memory(&ids, &query.recorded);
            let mut unread = ids.clone();
            unread.retain(|id| !level.contains_key(id) && !read.contains_key(id));
            if may_read && !unread.is_empty() {
                // Share the remaining read-ahead among the chains that start at `unread`.
                let depth = (read_ahead / unread.len()).saturating_sub(1) as u32;
                // What is read here bypasses the cache, which a long backchain would flush.
                let stored = self.store.small_transactions(&unread, depth, MAX_SMALL_BYTES, peer);
                let stored = stored.await.map_err(store_error)?;
                read_ahead = read_ahead.saturating_sub(stored.len());
                read.extend(stored);
                may_read = !is_offer;
            }
            level.extend(ids.iter().filter_map(|id| read.remove_entry(id)));
            for (id, mut transaction) in level {
                if transaction.is_none() && !is_offer {
                    transaction = self.transactions_within(vec![id], 0).await?.pop();
                }
                let peer_has = |it: &SignedTransaction| is_party(it, peer_key.as_ref());
                if let Some(transaction) = transaction.filter(|it| !peer_has(it))
                    && !walk.add(transaction)
                {
                    break;
                }
            }
        }
        Ok(walk.finish())
    }

    /// Returns those of `ids` that are among the flow's `recorded` transactions or in the cache.
    fn in_memory(
        &self,
        ids: &[TxId],
        recorded: &[SignedTransaction],
    ) -> BTreeMap<TxId, Option<SignedTransaction>> {
        let cache = lock(&self.cache);
        let find = |id: &TxId| {
            let own = recorded.iter().find(|it| it.id() == *id);
            let found = own.or_else(|| cache.transactions.get(id))?;
            Some((*id, Some(found.clone())))
        };
        ids.iter().filter_map(find).collect()
    }
}

/// Returns true if `key` has signed the transaction or is a participant of one of its outputs.
fn is_party(transaction: &SignedTransaction, key: Option<&PublicKey>) -> bool {
    let mut outputs = transaction.wire().outputs().iter();
    key.is_some_and(|key| {
        transaction.is_signed_by(key) || outputs.any(|output| output.participants.contains(key))
    })
}
