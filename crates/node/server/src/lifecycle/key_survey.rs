//! Keeps a notary cluster from starting with no spent states if its key has signed before.
//!
//! That happens if `initialDigest` is wrongly zero, or if a cluster is generated again for an
//! existing key. A worker with an empty history therefore asks the members for a transaction with
//! the notary's signature. It waits only briefly, so that one member cannot block a new notary, and
//! keeps asking the silent members until its history is no longer empty.
//!
//! Any member can end that phase by having a transaction notarised. After each start, a worker with
//! a history therefore also compares a sample of each member's spends with its database.
//!
//! Any member can invent a cancellation. Cancellations therefore count neither as evidence nor as
//! history.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quorate_identity::{Party, X500Name};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::notary_evidence::{Cursor, EvidenceQuery};
use quorate_node_network::peer_queries::PeerClient;
use quorate_notary::cluster::{NotServing, Worker};
use quorate_runtime::{Backoff, Tasks};
use quorate_storage::Store;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How long the worker waits for the members before it signs.
const FIRST_ROUND_WAIT: Duration = Duration::from_secs(2);
/// How long one round pages through one member, which could send empty pages without end.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay between two rounds.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// The number of members that are asked at once. One page of each is in memory.
const MAX_CONCURRENT_MEMBERS: usize = 32;
/// The number of transactions after which the comparison with one member ends. A member returns
/// them in the order of their ids, which is unrelated to their age.
const SAMPLE_SIZE: usize = 1_000;

/// The progress of the comparison with one member.
struct Sample {
    member: X500Name,
    next: Option<Cursor>,
    compared: usize,
}

pub(super) struct KeySurvey {
    /// Whether `initialDigest` is zero. Otherwise the history may lack spends whose loss the
    /// operator accepted before the migration.
    pub(super) is_key_new: bool,
    pub(super) store: Store,
    pub(super) worker: Worker,
    pub(super) notary: Party,
    pub(super) peers: PeerClient,
    pub(super) network: watch::Receiver<Arc<NetworkSnapshot>>,
}

impl KeySurvey {
    /// Stops the worker from signing with an empty history, and asks the members once `connected`
    /// is true. The worker must not have received a request yet.
    pub(super) fn start(self, mut connected: watch::Receiver<bool>, tasks: &Tasks) {
        self.worker.refuse_empty_history(Some(NotServing::AskingMembers));
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("notary key survey", async move {
            let survey = async {
                if connected.wait_for(|connected| *connected).await.is_ok() {
                    let while_empty = async {
                        let holder = self.find_holder().await;
                        self.worker.refuse_empty_history(Some(NotServing::SignedBefore(holder)));
                    };
                    futures::future::join(while_empty, self.compare_history()).await;
                }
            };
            shutdown.run(survey).await;
        });
    }

    /// Compares one page of each member in each round, until all samples are complete.
    async fn compare_history(&self) {
        if !self.is_key_new {
            return;
        }
        let mut status = self.worker.status();
        let _ = status.wait_for(|it| it.has_notarised && it.not_serving.is_none()).await;
        let network = Arc::clone(&self.network.borrow());
        let mut samples = Vec::new();
        for member in network.member_names() {
            if !network.can_act_for(member, &self.notary.name) {
                samples.push(Sample { member: member.clone(), next: Some(0), compared: 0 });
            }
        }
        let mut rounds = 0;
        while !samples.is_empty() {
            let mut pages = Vec::new();
            for sample in &mut samples {
                pages.push(self.compare_page(sample));
            }
            futures::stream::iter(pages).buffer_unordered(MAX_CONCURRENT_MEMBERS).count().await;
            samples.retain(|it| it.next.is_some() && it.compared < SAMPLE_SIZE);
            sleep(BACKOFF.delay(rounds)).await;
            rounds = rounds.saturating_add(1);
        }
    }

    /// Stops the worker if the history lacks a spend of the member's next page. After a failure, it
    /// returns `None` and leaves `sample` unchanged.
    async fn compare_page(&self, sample: &mut Sample) -> Option<()> {
        let query = EvidenceQuery {
            notary: self.notary.clone(),
            from: sample.next?,
            require_recorded: false,
        };
        let page = self.peers.ask(&sample.member, query.clone(), MEMBER_TIMEOUT).await.ok()?;
        let mut spends = page.verify(&query)?;
        spends.retain(|_, inputs| !inputs.is_empty());
        let ids = Vec::from_iter(spends.into_keys());
        if self.store.notarised(&ids).await.ok()?.len() < ids.len() {
            // Another worker may have signed a transaction that this one has yet to apply.
            self.worker.barrier().await.ok()?;
            if self.store.notarised(&ids).await.ok()?.len() < ids.len() {
                self.worker.refuse(NotServing::SignedBefore(sample.member.clone()));
            }
        }
        sample.next = page.next;
        sample.compared += ids.len();
        Some(())
    }

    /// Returns a member that holds a transaction with the notary's signature, if there ever is one
    /// while the history is empty.
    async fn find_holder(&self) -> X500Name {
        let mut responded = BTreeSet::new();
        let mut status = self.worker.status();
        let mut retries = 0;
        loop {
            // A history becomes empty again if the database is wiped.
            let _ = status.wait_for(|it| it.block.is_some() && !it.has_notarised).await;
            let mut round = pin!(self.ask_members(&mut responded));
            let holder = match timeout(FIRST_ROUND_WAIT, &mut round).await {
                Ok(holder) => holder,
                Err(_) => {
                    self.worker.refuse_empty_history(None);
                    round.await
                }
            };
            if let Some(holder) = holder {
                return holder;
            }
            self.worker.refuse_empty_history(None);
            sleep(BACKOFF.delay(retries)).await;
            retries = retries.saturating_add(1);
        }
    }

    /// Asks each member that is not in `responded`, until one holds a signed transaction.
    async fn ask_members(&self, responded: &mut BTreeSet<X500Name>) -> Option<X500Name> {
        let network = Arc::clone(&self.network.borrow());
        let mut searches = Vec::new();
        for member in network.member_names() {
            if !responded.contains(member) && !network.can_act_for(member, &self.notary.name) {
                searches.push(async move {
                    (member, timeout(MEMBER_TIMEOUT, self.search(member)).await)
                });
            }
        }
        let mut results = futures::stream::iter(searches).buffer_unordered(MAX_CONCURRENT_MEMBERS);
        while let Some((member, result)) = results.next().await {
            match result {
                Ok(Some(true)) => return Some(member.clone()),
                Ok(Some(false)) => drop(responded.insert(member.clone())),
                Ok(None) | Err(_) => {
                    tracing::debug!(peer = %member, "a member did not return its transactions");
                }
            }
        }
        None
    }

    /// Returns whether `member` holds a signed transaction, or `None` without a valid response.
    async fn search(&self, member: &X500Name) -> Option<bool> {
        let mut next = Some(0);
        while let Some(from) = next {
            let query =
                EvidenceQuery { notary: self.notary.clone(), from, require_recorded: false };
            let page = self.peers.ask(member, query.clone(), MEMBER_TIMEOUT).await.ok()?;
            if !page.verify(&query)?.is_empty() {
                return Some(true);
            }
            next = page.next;
        }
        Some(false)
    }
}
