//! What a writer remembers of the rows that it has committed, so that it need not read them again.
//!
//! Another writer may have changed a row, so every use is a condition of the commit. A batch takes
//! its entries out, and they return only if it commits.

use std::collections::BTreeMap;
use std::time::Duration;

use hashlink::LruCache;
use quorate_identity::X500Name;
use quorate_ledger::TxId;
use tokio::time::Instant;

use super::queues::PeerStreams;
use super::recordings::TransactionRow;

/// The number of peers whose streams are remembered.
const MAX_PEERS: usize = 1_024;

/// The number of transactions that are remembered, and their total size in bytes.
const MAX_TRANSACTIONS: usize = 16_384;
const MAX_TRANSACTION_BYTES: usize = 16 * 1024 * 1024;

/// How long an unused transaction is remembered. Its flow usually writes it again within a second. With
/// only the limits above, the memory of a lightly loaded instance would grow for hours.
const MAX_TRANSACTION_AGE: Duration = Duration::from_secs(120);

/// The number of commits after a conflict that read transactions and spent states first. Conflicts
/// come in runs, as after a takeover, and each wastes the work of a commit.
const CAUTIOUS_COMMITS: u32 = 16;

pub(crate) struct Predictions {
    peers: LruCache<X500Name, PeerStreams>,
    /// Each with the time of its last commit.
    transactions: LruCache<TxId, (TransactionRow, Instant)>,
    transaction_bytes: usize,
    cautious_commits: u32,
}

/// The rows that a batch uses, as they will be after its commit.
#[derive(Default)]
pub(crate) struct Learned {
    pub(super) peers: BTreeMap<X500Name, PeerStreams>,
    pub(super) transactions: Vec<(TxId, TransactionRow)>,
}

impl Default for Predictions {
    fn default() -> Self {
        Self {
            peers: LruCache::new(MAX_PEERS),
            transactions: LruCache::new_unbounded(),
            transaction_bytes: 0,
            cautious_commits: 0,
        }
    }
}

impl Predictions {
    /// Returns whether a batch must read instead of expecting that unknown rows are absent.
    pub(super) fn is_cautious(&self) -> bool {
        self.cautious_commits > 0
    }

    pub(crate) fn note_conflict(&mut self) {
        self.cautious_commits = CAUTIOUS_COMMITS;
    }

    pub(crate) fn note_commit(&mut self, learned: Learned, now: Instant) {
        self.cautious_commits = self.cautious_commits.saturating_sub(1);
        self.peers.extend(learned.peers);
        for (tx, row) in learned.transactions {
            self.transaction_bytes += row.size();
            let old = self.transactions.insert(tx, (row, now));
            self.transaction_bytes -= old.map_or(0, |(old, _)| old.size());
        }
        while self.must_evict(now)
            && let Some((_, (oldest, _))) = self.transactions.remove_lru()
        {
            self.transaction_bytes -= oldest.size();
        }
    }

    fn must_evict(&self, now: Instant) -> bool {
        let oldest = self.transactions.iter().next();
        self.transactions.len() > MAX_TRANSACTIONS
            || self.transaction_bytes > MAX_TRANSACTION_BYTES
            || oldest.is_some_and(|(_, (_, at))| now.duration_since(*at) > MAX_TRANSACTION_AGE)
    }

    pub(super) fn take_peer(&mut self, peer: &X500Name) -> Option<PeerStreams> {
        self.peers.remove(peer)
    }

    pub(super) fn take_transaction(&mut self, tx: &TxId) -> Option<TransactionRow> {
        let (row, _) = self.transactions.remove(tx)?;
        self.transaction_bytes -= row.size();
        Some(row)
    }
}
