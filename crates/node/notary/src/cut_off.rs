//! Tracks which key successions the notary has enforced (decision 0069).
//!
//! Nothing here is durable. After each start, the service spends every marker again, which changes
//! nothing unless a rollback has lost one.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::network::KeySuccessions;
use quorate_storage::NotaryResult;
use tokio::sync::{mpsc, watch};

/// The delay before an idle service tries again to spend a marker that a cluster has not decided.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How the notary service learns of key successions.
#[derive(Debug)]
pub struct KeySuccessionFeed {
    /// The key successions that the node knows.
    pub known: watch::Receiver<KeySuccessions>,
    /// Receives the members whose requests state more of them. A name is dropped if it does not fit.
    pub ahead: mpsc::Sender<X500Name>,
}

impl Default for KeySuccessionFeed {
    /// Returns the feed of a network that never has a key succession.
    fn default() -> Self {
        Self { known: watch::channel(KeySuccessions::default()).1, ahead: mpsc::channel(1).0 }
    }
}

#[derive(Default)]
pub(crate) struct CutOffs {
    feed: KeySuccessionFeed,
    /// The number of markers that are known to be spent.
    spent: AtomicU32,
}

impl CutOffs {
    pub(crate) fn new(feed: KeySuccessionFeed) -> Self {
        Self { feed, spent: AtomicU32::new(0) }
    }

    /// Returns the known key successions, and reports `requester` if it has `stated` more.
    pub(crate) fn known_for(&self, requester: &X500Name, stated: Option<u32>) -> KeySuccessions {
        let known = self.feed.known.borrow().clone();
        if stated.is_some_and(|stated| stated > known.count()) {
            let _ = self.feed.ahead.try_send(requester.clone());
        }
        known
    }

    /// Returns the counts whose markers the next batch must spend before it decides any request.
    pub(crate) fn due(&self) -> Range<u32> {
        self.spent.load(Ordering::Relaxed)..self.feed.known.borrow().count()
    }

    /// Notes the `results` of a batch that began with the markers of `due`.
    pub(crate) fn record(&self, due: Range<u32>, results: &[NotaryResult]) {
        let decided = results.iter().take(due.len());
        let spent = decided.take_while(|result| **result == NotaryResult::Committed).count() as u32;
        if spent > 0 {
            let key_successions = due.start + spent;
            self.spent.store(key_successions, Ordering::Relaxed);
            tracing::info!(key_successions, "the notary has cut off the replaced keys");
        }
    }

    /// Waits until a marker should be spent, even without a request. Cancellation-safe.
    pub(crate) async fn wait(&mut self) {
        if !self.due().is_empty() {
            return tokio::time::sleep(RETRY_DELAY).await;
        }
        let spent = *self.spent.get_mut();
        if self.feed.known.wait_for(|known| known.count() > spent).await.is_err() {
            std::future::pending().await
        }
    }
}
