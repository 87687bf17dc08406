//! Reads final transactions through a cache.
//!
//! A caller asks for the sizes first, so that it can reserve memory before it loads anything. In a
//! large vault, most payments spend a state whose transaction is no longer cached. The query for the
//! sizes therefore also caches small transactions, which saves the later queries for them.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Mutex;

use quorate_ledger::{SignedTransaction, TxId};
use quorate_runtime::tasks::lock;
use quorate_storage::{Error, Store, TransactionSummary};

/// The maximum number of cached transactions.
const MAX_CACHED_TRANSACTIONS: usize = 4_096;

/// The approximate maximum size of the cached transactions, in bytes.
const MAX_CACHED_BYTES: usize = 64 * 1024 * 1024;

/// The maximum total size of the transactions that a query for sizes loads, in bytes. It is small,
/// because it does not count against the load budget.
const MAX_PREFETCHED_BYTES: usize = 128 * 1024;

/// The final transactions of a node.
pub(super) struct FinalTransactions {
    store: Store,
    cache: Mutex<Cache>,
}

/// A FIFO cache of recently recorded or loaded transactions.
#[derive(Default)]
struct Cache {
    /// Each has a flag that is set if it may be hidden. One that is not hidden never becomes so.
    transactions: HashMap<TxId, (SignedTransaction, bool)>,
    order: VecDeque<TxId>,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, transaction: &SignedTransaction, is_hidden: bool) {
        let id = transaction.id();
        self.bytes += transaction.encoded_len();
        match self.transactions.insert(id, (transaction.clone(), is_hidden)) {
            Some((replaced, _)) => self.bytes -= replaced.encoded_len(),
            None => self.order.push_back(id),
        }
        while self.order.len() > MAX_CACHED_TRANSACTIONS || self.bytes > MAX_CACHED_BYTES {
            let Some(oldest) = self.order.pop_front() else {
                return;
            };
            if let Some((evicted, _)) = self.transactions.remove(&oldest) {
                self.bytes -= evicted.encoded_len();
            }
        }
    }
}

impl FinalTransactions {
    pub(super) fn new(store: Store) -> Self {
        Self { store, cache: Mutex::default() }
    }

    /// Adds transactions to the cache, each with whether it may be hidden. They must already be stored as
    /// final.
    pub(super) fn cache<'a>(
        &self,
        transactions: impl Iterator<Item = (&'a SignedTransaction, bool)>,
    ) {
        let mut cache = lock(&self.cache);
        for (transaction, is_hidden) in transactions {
            cache.insert(transaction, is_hidden);
        }
    }

    /// Empties the cache if it has one of `pruned`, and returns whether it had. It then probably has
    /// further transactions that are no longer stored.
    pub(super) fn forget(&self, pruned: &BTreeSet<TxId>) -> bool {
        let mut cache = lock(&self.cache);
        let is_outdated = pruned.iter().any(|id| cache.transactions.contains_key(id));
        if is_outdated {
            *cache = Cache::default();
        }
        is_outdated
    }

    /// Returns the cached transactions among `ids`, and the other IDs.
    pub(super) fn cached(&self, ids: &[TxId]) -> (BTreeMap<TxId, SignedTransaction>, Vec<TxId>) {
        let cache = lock(&self.cache);
        let mut found = BTreeMap::new();
        let mut uncached = Vec::new();
        for id in ids {
            match cache.transactions.get(id) {
                Some((transaction, _)) => drop(found.insert(*id, transaction.clone())),
                None => uncached.push(*id),
            }
        }
        (found, uncached)
    }

    /// Returns the size in bytes of each final transaction among `ids`. It also caches those that
    /// fit in an equal share of [`MAX_PREFETCHED_BYTES`].
    pub(super) async fn sizes(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, u64>, Error> {
        Ok(self.summaries(ids).await?.into_iter().map(|(id, it)| (id, it.bytes)).collect())
    }

    /// Like [`Self::sizes`]. A transaction that it reports as hidden may have ceased to be so.
    pub(super) async fn summaries(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, TransactionSummary>, Error> {
        let mut summaries = BTreeMap::new();
        let mut uncached = Vec::new();
        for id in ids {
            match lock(&self.cache).transactions.get(id) {
                Some(&(ref transaction, is_hidden)) => {
                    let bytes = transaction.encoded_len() as u64;
                    summaries.insert(*id, TransactionSummary { bytes, is_hidden });
                }
                None => uncached.push(*id),
            }
        }
        if !uncached.is_empty() {
            let max_bytes = (MAX_PREFETCHED_BYTES / uncached.len()) as u32;
            let (stored, small) =
                self.store.sizes_and_small_transactions(&uncached, max_bytes).await?;
            self.cache(small.iter().map(|it| (it, stored[&it.id()].is_hidden)));
            summaries.extend(stored);
        }
        Ok(summaries)
    }

    /// Returns the final transactions among `ids`. The caller must first reserve their
    /// [sizes](Self::sizes) in the load budget.
    pub(super) async fn load(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, SignedTransaction>, Error> {
        let (mut found, uncached) = self.cached(ids);
        if !uncached.is_empty() {
            let stored = self.store.transactions(&uncached).await?.into_values();
            let stored = Vec::from_iter(stored.filter(|it| it.is_final));
            self.cache(stored.iter().map(|it| (&it.transaction, it.is_hidden)));
            found.extend(stored.into_iter().map(|it| (it.transaction.id(), it.transaction)));
        }
        Ok(found)
    }
}
