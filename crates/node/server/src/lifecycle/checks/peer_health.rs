//! Names the notaries and peers for which an active instance's payments would wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use quorate_identity::X500Name;
use quorate_messaging::{Handle as Messaging, OutboundState, PeerStatus};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::notary_queries::IsServing;
use quorate_node_network::peer_queries::PeerClient;
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;
use tokio::time::Instant;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a notary or peer may fail unreported. It may be switching its own instances.
const GRACE: Duration = Duration::from_secs(5);

/// The most causes in one message.
const MAX_LISTED: usize = 10;

/// What one poll has found.
pub(crate) struct PeerProblems {
    /// Whether anything fails, even within the grace period.
    pub(crate) is_suspicious: bool,
    /// Set if no notary signs, so that no payment can complete.
    pub(crate) failure: Option<String>,
    /// Set if other notaries or peers do not respond.
    pub(crate) warning: Option<String>,
}

/// The state between polls.
pub(crate) struct PeerHealth {
    messaging: Messaging,
    peers: PeerClient,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The number of accepted messages of each peer at the previous poll.
    accepted: BTreeMap<X500Name, u64>,
    failing_since: BTreeMap<X500Name, Instant>,
    /// The workers that signed at the previous poll, one for each notary.
    signing: Vec<X500Name>,
}

impl PeerHealth {
    pub(crate) fn new(
        messaging: Messaging,
        peers: PeerClient,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
    ) -> Self {
        let accepted = BTreeMap::new();
        Self {
            messaging,
            peers,
            network,
            accepted,
            failing_since: BTreeMap::new(),
            signing: Vec::new(),
        }
    }

    /// Takes at most 6 s. Cancellation-safe.
    pub(crate) async fn poll(&mut self) -> PeerProblems {
        let started = Instant::now();
        let network = Arc::clone(&self.network.borrow());
        let own = network.own().identities[0].name();
        let mut notaries = Vec::from_iter(network.notaries().iter().map(|it| &it.identity.name));
        // A notary's node makes no payments.
        if notaries.iter().any(|notary| network.can_act_for(own, notary)) {
            notaries.clear();
        }
        let mut causes = self.stalled_peers();
        let mut probes = Vec::new();
        for notary in &notaries {
            // A probe keeps a connection open, and a worker accepts only so many.
            let mut workers = network.serving_nodes(notary);
            let usual = workers.iter().position(|it| self.signing.contains(it));
            let usual = usual.filter(|_| workers.len() > 1).map(|index| workers.remove(index));
            let peers = &self.peers;
            probes.push(async move {
                match find_signer(peers, Vec::from_iter(usual)).await {
                    Err(_) => find_signer(peers, workers).await,
                    found => found,
                }
            });
        }
        let results = join_all(probes).await;
        self.signing = results.iter().flatten().cloned().collect();
        let mut silent = BTreeSet::new();
        for (notary, result) in notaries.iter().zip(results) {
            if let Err(Unavailable(cause)) = result {
                causes.insert((*notary).clone(), cause);
                silent.insert(*notary);
            }
        }
        self.failing_since.retain(|name, _| causes.contains_key(name));
        let is_suspicious = !causes.is_empty();
        causes.retain(|name, _| {
            self.failing_since.entry(name.clone()).or_insert(started).elapsed() >= GRACE
        });
        let has_notary =
            notaries.iter().any(|it| !(silent.contains(it) && causes.contains_key(it)));
        let (fatal, others) =
            causes.into_iter().partition(|(name, _)| !has_notary && silent.contains(name));
        PeerProblems {
            is_suspicious,
            failure: describe(&fatal).map(|causes| format!("no notary is available: {causes}")),
            warning: describe(&others)
                .map(|causes| format!("Flows may have to wait for {causes}.")),
        }
    }

    /// Returns the peers that have messages waiting, and have accepted none since the last poll.
    fn stalled_peers(&mut self) -> BTreeMap<X500Name, String> {
        let statuses = self.messaging.status().peers;
        let accepted = statuses.iter().map(|it| (it.peer.clone(), it.accepted)).collect();
        let previous = std::mem::replace(&mut self.accepted, accepted);
        let is_stalled = |status: &PeerStatus| {
            let has_messages = match status.outbound {
                OutboundState::Idle | OutboundState::Stopped => false,
                OutboundState::Connected(_) => status.unsettled > 0,
                _ => true,
            };
            has_messages && previous.get(&status.peer) == Some(&status.accepted)
        };
        let stalled = statuses.into_iter().filter(is_stalled);
        let cause = |error: Option<String>| error.unwrap_or("it accepts no messages".to_owned());
        stalled.map(|it| (it.peer, cause(it.last_error))).collect()
    }
}

/// The reason why no worker signs, for the operator.
struct Unavailable(String);

/// Returns the worker that responds first among those that sign. The nearest or least busy one wins.
async fn find_signer(peers: &PeerClient, workers: Vec<X500Name>) -> Result<X500Name, Unavailable> {
    if workers.is_empty() {
        return Err(Unavailable("the network map lists no node for it".to_owned()));
    }
    let mut probes = Vec::new();
    for worker in workers {
        probes.push(Box::pin(async move {
            match peers.ask(&worker, IsServing, PROBE_TIMEOUT).await {
                Ok(true) => Ok(worker),
                Ok(false) => Err(Unavailable("it is closed, or does not sign yet".to_owned())),
                Err(error) => Err(Unavailable(error_chain(&error))),
            }
        }));
    }
    Ok(select_ok(probes).await?.0)
}

fn describe(causes: &BTreeMap<X500Name, String>) -> Option<String> {
    let listed = causes.iter().take(MAX_LISTED).map(|(name, cause)| format!("{name} ({cause})"));
    let mut text = Vec::from_iter(listed).join(", ");
    if causes.len() > MAX_LISTED {
        text += &format!(" and {} more", causes.len() - MAX_LISTED);
    }
    (!causes.is_empty()).then_some(text)
}
