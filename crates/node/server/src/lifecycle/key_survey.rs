//! Keeps a notary cluster from starting with no spent states if its key has signed before.
//!
//! That happens if `initialDigest` is wrongly zero, or if a cluster is generated again for an
//! existing key. A worker with an empty history therefore asks the members for a transaction with
//! the notary's signature. With a zero digest, it signs only once all of them have responded,
//! except for those that the operator has named. With a [new-key record](super::new_key) or another
//! digest, it waits only briefly. It keeps asking until its history is no longer empty.
//!
//! A holder may have been skipped, or absent from the network map. After each start, a worker with
//! a history therefore also compares a sample of each member's spends with its database.
//!
//! Any member can invent a cancellation. Cancellations therefore count neither as evidence nor as
//! history.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use quorate_identity::{Party, X500Name};
use quorate_ledger::Timestamp;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::notary_evidence::{Cursor, EvidenceQuery};
use quorate_node_network::peer_queries::PeerClient;
use quorate_notary::cluster::{NotServing, Worker};
use quorate_runtime::tasks::lock;
use quorate_runtime::{Backoff, Clock, Tasks};
use quorate_storage::Store;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How often a round checks whether the worker may sign without the members that are still silent.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long one round pages through one member, which could send empty pages without end.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay between two rounds.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// The number of members that are asked at once. One page of each is in memory.
const MAX_CONCURRENT_MEMBERS: usize = 32;
/// The number of transactions after which the comparison with one member ends. A member returns
/// them in the order of their ids, which is unrelated to their age.
const SAMPLE_SIZE: usize = 1_000;

/// Where the search continues at each member that has responded. `None` marks a finished search.
type Progress = Mutex<BTreeMap<X500Name, Option<Cursor>>>;

/// The progress of the comparison with one member.
struct Sample {
    member: X500Name,
    next: Option<Cursor>,
    compared: usize,
}

pub(super) struct KeySurvey {
    /// Whether `initialDigest` is zero. Otherwise the history may lack spends whose loss the
    /// operator accepted before the migration.
    pub(super) is_digest_zero: bool,
    /// The expiry of the new-key record for this key and channel, if the worker has one.
    pub(super) key_is_new_until: Option<Timestamp>,
    pub(super) clock: Clock,
    /// The members for which the worker does not wait.
    pub(super) skipped: BTreeSet<X500Name>,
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

    /// Compares one page of each member in each round, until its sample is complete.
    async fn compare_history(&self) {
        if !self.is_digest_zero {
            return;
        }
        let mut status = self.worker.status();
        let _ = status.wait_for(|it| it.has_notarised && it.not_serving.is_none()).await;
        let mut network = self.network.clone();
        let mut known = BTreeSet::new();
        let mut samples = Vec::new();
        let mut rounds = 0;
        loop {
            for member in self.members() {
                if known.insert(member.clone()) {
                    samples.push(Sample { member, next: Some(0), compared: 0 });
                    rounds = 0;
                }
            }
            if samples.is_empty() {
                match network.changed().await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }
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
        let progress = Progress::default();
        let mut status = self.worker.status();
        let mut network = self.network.clone();
        let mut retries = 0;
        loop {
            // A history becomes empty again if the database is wiped.
            let _ = status.wait_for(|it| it.block.is_some() && !it.has_notarised).await;
            let mut round = pin!(self.ask_members(&progress));
            loop {
                let result = timeout(CHECK_INTERVAL, &mut round).await;
                if let Ok(Some(holder)) = result {
                    return holder;
                }
                self.worker.refuse_empty_history(self.missing_evidence(&progress));
                if result.is_ok() {
                    break;
                }
            }
            tokio::select! {
                () = sleep(BACKOFF.delay(retries)) => {}
                Ok(()) = network.changed() => {
                    // A member that has just appeared may be a holder.
                    self.worker.refuse_empty_history(self.missing_evidence(&progress));
                }
            }
            retries = retries.saturating_add(1);
        }
    }

    /// Returns why the worker must not assume yet that its key is new.
    fn missing_evidence(&self, progress: &Progress) -> Option<NotServing> {
        let now = Timestamp::from_micros(self.clock.now_micros());
        if !self.is_digest_zero || self.key_is_new_until.is_some_and(|expiry| now < expiry) {
            return None;
        }
        let progress = lock(progress);
        let (responded, mut silent): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|it| progress.get(it) == Some(&None));
        silent.retain(|it| !self.skipped.contains(it));
        if !silent.is_empty() {
            return Some(NotServing::SilentMembers(silent));
        }
        // Members that lack this worker's node info all seem silent, and notaries hold no states.
        let network = Arc::clone(&self.network.borrow());
        let is_notary = |member: &X500Name| {
            network.notaries().iter().any(|it| network.can_act_for(member, &it.identity.name))
        };
        responded.iter().all(is_notary).then_some(NotServing::NoResponse)
    }

    /// Returns the members in the network map, without this notary's workers.
    fn members(&self) -> Vec<X500Name> {
        let network = Arc::clone(&self.network.borrow());
        let names = network.member_names().into_iter();
        names.filter(|name| !network.can_act_for(name, &self.notary.name)).cloned().collect()
    }

    /// Continues the search at each member, until one holds a signed transaction.
    async fn ask_members(&self, progress: &Progress) -> Option<X500Name> {
        let mut searches = Vec::new();
        for member in self.members() {
            searches.push(async move {
                let result = timeout(MEMBER_TIMEOUT, self.search(&member, progress)).await;
                (member, result)
            });
        }
        let mut results = futures::stream::iter(searches).buffer_unordered(MAX_CONCURRENT_MEMBERS);
        while let Some((member, result)) = results.next().await {
            match result {
                Ok(Some(true)) => return Some(member),
                Ok(Some(false)) => {}
                Ok(None) | Err(_) => {
                    tracing::debug!(peer = %member, "a member did not return its transactions");
                }
            }
        }
        None
    }

    /// Returns whether `member` holds a signed transaction, or `None` without a valid response.
    /// Cancellation-safe, so that a long ledger can take several rounds.
    async fn search(&self, member: &X500Name, progress: &Progress) -> Option<bool> {
        let mut next = lock(progress).get(member).copied().unwrap_or(Some(0));
        while let Some(from) = next {
            let query =
                EvidenceQuery { notary: self.notary.clone(), from, require_recorded: false };
            let page = self.peers.ask(member, query.clone(), MEMBER_TIMEOUT).await.ok()?;
            if !page.verify(&query)?.is_empty() {
                return Some(true);
            }
            next = page.next;
            lock(progress).insert(member.clone(), next);
        }
        Some(false)
    }
}
