//! Keeps a notary cluster from starting again without the spends that its key has signed.
//!
//! That happens if `initialDigest` is wrongly zero, or if a cluster is generated again for an
//! existing key. The history is then *empty*: it has at most a migration's snapshot. A worker with
//! an empty history therefore asks the members for a signed transaction that it lacks. With a zero
//! digest, it signs only once all of them have responded, except for those that the operator has
//! named. With a [new-key record](crate::lifecycle::commands::new_key) or another digest, it waits
//! only briefly. It keeps asking until its history is no longer empty.
//!
//! A holder may have been skipped, or absent from the network map. After each start, a worker with
//! a history therefore also compares each member's spends with its database: all of them until one
//! such comparison has succeeded, and then a sample.
//!
//! Any member can invent a cancellation, so cancellations are no evidence.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use quorate_identity::{Party, X500Name};
use quorate_ledger::{StateRef, Timestamp, TxId};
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
/// The number of transactions after which a repeated comparison with one member ends. A member returns
/// them in the order of their ids, which is unrelated to their age.
const SAMPLE_SIZE: usize = 1_000;

/// Where the search continues at each member that has responded. `None` marks a finished search.
type Progress = Mutex<BTreeMap<X500Name, Option<Cursor>>>;

/// The progress of the comparison with one member.
struct Sample {
    member: X500Name,
    next: Option<Cursor>,
    compared: usize,
    /// `None` if all spends are compared.
    limit: Option<usize>,
}

/// Returns the setting that exists once the history has had all of a member's spends.
fn compared_setting(member: &X500Name) -> String {
    format!("spendsCompared {member}")
}

pub(crate) struct KeySurvey {
    /// Whether `initialDigest` is zero, which claims that the key has never signed.
    pub(crate) is_digest_zero: bool,
    /// The expiry of the new-key record for this key and channel, if the worker has one.
    pub(crate) key_is_new_until: Option<Timestamp>,
    pub(crate) clock: Clock,
    /// The members for which the worker does not wait.
    pub(crate) skipped: BTreeSet<X500Name>,
    pub(crate) store: Store,
    pub(crate) worker: Worker,
    pub(crate) notary: Party,
    pub(crate) peers: PeerClient,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
}

impl KeySurvey {
    /// Stops the worker from signing with an empty history, and asks the members once `connected`
    /// is true. The worker must not have received a request yet.
    pub(crate) fn start(self, mut connected: watch::Receiver<bool>, tasks: &Tasks) {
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
        let mut status = self.worker.status();
        let _ = status.wait_for(|it| it.has_notarised && it.not_serving.is_none()).await;
        let mut network = self.network.clone();
        let mut known = BTreeSet::new();
        let mut samples = Vec::new();
        let mut rounds = 0;
        loop {
            for member in self.members() {
                if known.insert(member.clone()) {
                    let was_complete = self.store.setting(&compared_setting(&member)).await;
                    let limit = matches!(was_complete, Ok(Some(_))).then_some(SAMPLE_SIZE);
                    samples.push(Sample { member, next: Some(0), compared: 0, limit });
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
            samples.retain(|it| it.next.is_some() && it.limit.is_none_or(|max| it.compared < max));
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
        let spends = page.verify(&query)?;
        if self.lacks_any(&spends).await? {
            // Another worker may have signed a transaction that this one has yet to apply.
            self.worker.barrier().await.ok()?;
            if self.lacks_any(&spends).await? {
                self.worker.refuse(NotServing::SignedBefore(sample.member.clone()));
                sample.next = None;
                return Some(());
            }
        }
        if page.next.is_none() && sample.limit.is_none() {
            let setting = compared_setting(&sample.member);
            self.store.acknowledge(&[(&setting, Some(String::new()))]).await.ok()?;
        }
        sample.next = page.next;
        sample.compared += spends.len();
        Some(())
    }

    /// Returns whether the history lacks one of `spends`, or `None` if it cannot be read now.
    async fn lacks_any(&self, spends: &BTreeMap<TxId, Vec<StateRef>>) -> Option<bool> {
        let spending = spends.iter().filter(|(_, inputs)| !inputs.is_empty());
        let ids = Vec::from_iter(spending.map(|(id, _)| *id));
        // The inputs would not do: a recovery records one consumer of a state that was spent twice.
        Some(self.worker.notarised(&ids).await.ok()?.len() < ids.len())
    }

    /// Returns a member that holds a signed transaction which the history lacks, if there ever is one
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

    /// Continues the search at each member, until one holds a transaction that the history lacks.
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

    /// Returns whether `member` holds such a transaction, or `None` without a valid response.
    /// Cancellation-safe, so that a long ledger can take several rounds.
    async fn search(&self, member: &X500Name, progress: &Progress) -> Option<bool> {
        let mut next = lock(progress).get(member).copied().unwrap_or(Some(0));
        while let Some(from) = next {
            let query =
                EvidenceQuery { notary: self.notary.clone(), from, require_recorded: false };
            let page = self.peers.ask(member, query.clone(), MEMBER_TIMEOUT).await.ok()?;
            let spends = page.verify(&query)?;
            // A new key has signed nothing. An old one may have signed as an ordinary party.
            if (self.is_digest_zero && !spends.is_empty()) || self.lacks_any(&spends).await? {
                return Some(true);
            }
            next = page.next;
            lock(progress).insert(member.clone(), next);
        }
        Some(false)
    }
}
