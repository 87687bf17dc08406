//! Collects the ancestors that a flow sends with an offer or as a page of a backchain.
//!
//! [`AncestorWalk`] decides which transactions to send. It asks for them one level at a time: first
//! the wanted transactions, then their parents, and so on. This module finds them. It also
//! finds the stored parents that a peer must send to this node, because it may not have them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::standard::{AncestorWalk, MAX_DEPENDENCY_BYTES, is_entitled};
use quorate_flow::{AncestorQuery, Audience, HostError, Inquirer};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{SignedTransaction, TxId};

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
    /// If this node is not [entitled](is_entitled) to a transaction of the first kind, the peer would
    /// request it, so the offer includes it.
    pub(super) async fn ancestors(
        &self,
        query: AncestorQuery,
    ) -> Result<Vec<SignedTransaction>, HostError> {
        let peer = query.offered_to.as_ref();
        let is_offer = peer.is_some();
        let peer_key = peer.and_then(|name| self.key_of(name));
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
                let fits = match transaction {
                    Some(it) if !is_party(&it, peer_key.as_ref()) => walk.add(it),
                    Some(it) if !is_entitled(&it, &self.identity) => walk.add_without_parents(it),
                    _ => true,
                };
                if !fits {
                    break;
                }
            }
        }
        Ok(walk.finish())
    }

    /// Handles [`HostRequest::MissingTransactions`](quorate_flow::HostRequest::MissingTransactions).
    pub(super) async fn missing(
        &self,
        mut ids: Vec<TxId>,
        inquirer: Inquirer,
    ) -> Result<Vec<TxId>, HostError> {
        let mut known = self.transactions.summaries(&ids).await.map_err(store_error)?;
        let hidden = Vec::from_iter(known.iter().filter(|(_, it)| it.is_hidden).map(|(id, _)| *id));
        let is_other = |peer: &X500Name| self.key_of(peer).as_ref() != Some(&self.identity);
        if inquirer == Inquirer::Package {
            known.retain(|_, it| !it.is_hidden);
        } else if let Inquirer::Peer(peer) = inquirer
            && !hidden.is_empty()
            && is_other(&peer)
        {
            let holdings = self.store.holdings(&Audience::Node(peer), &hidden).await;
            for (id, holding) in holdings.map_err(store_error)? {
                if holding.is_hidden && holding.exchanged.is_none() {
                    known.remove(&id);
                }
            }
        }
        ids.retain(|id| !known.contains_key(id));
        Ok(ids)
    }

    /// Handles [`HostRequest::Unshown`](quorate_flow::HostRequest::Unshown). It needs no read if
    /// the peer spends its own states and they are in the cache.
    pub(super) async fn unshown(
        &self,
        peer: X500Name,
        offered: TxId,
        mut ids: Vec<TxId>,
    ) -> Result<Vec<TxId>, HostError> {
        let key = self.key_of(&peer);
        let is_known =
            |it: &SignedTransaction| key.as_ref().is_some_and(|key| is_entitled(it, key));
        let cached = self.in_memory(&ids, &[]);
        ids.retain(|id| !cached.get(id).and_then(Option::as_ref).is_some_and(is_known));
        if ids.is_empty() {
            return Ok(ids);
        }
        let all = [&ids[..], &[offered]].concat();
        let holdings =
            self.store.holdings(&Audience::Node(peer), &all).await.map_err(store_error)?;
        let was_exchanged = |id: &TxId| holdings.get(id).is_some_and(|it| it.exchanged.is_some());
        ids.retain(|id| !was_exchanged(id) && !was_exchanged(&offered));
        // The peer chose the IDs. It must deliver whatever exceeds the limit of a verification.
        let loaded = self.transactions_within(ids.clone(), MAX_DEPENDENCY_BYTES).await?;
        let known =
            BTreeSet::from_iter(loaded.iter().filter(|it| is_known(it)).map(SignedTransaction::id));
        ids.retain(|id| !known.contains(id));
        Ok(ids)
    }

    fn key_of(&self, name: &X500Name) -> Option<PublicKey> {
        self.network.borrow().party(name).map(|party| party.owning_key.clone())
    }

    /// Returns those of `ids` that are among the flow's `recorded` transactions or in the cache.
    fn in_memory(
        &self,
        ids: &[TxId],
        recorded: &[SignedTransaction],
    ) -> BTreeMap<TxId, Option<SignedTransaction>> {
        let (mut found, _) = self.transactions.cached(ids);
        let own = recorded.iter().filter(|it| ids.contains(&it.id()));
        found.extend(own.map(|it| (it.id(), it.clone())));
        found.into_iter().map(|(id, it)| (id, Some(it))).collect()
    }
}

/// Returns true if `key` or one of its accounts has signed the transaction, or is a participant of one of its outputs.
fn is_party(transaction: &SignedTransaction, key: Option<&PublicKey>) -> bool {
    let mut outputs = transaction.wire().outputs().iter();
    key.is_some_and(|key| {
        transaction.is_signed_by_host(key) || outputs.any(|output| output.has_host(key))
    })
}
