//! Names the notaries and peers for which an active instance's payments would wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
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
pub(super) struct PeerProblems {
    /// Whether anything fails, even within the grace period.
    pub(super) is_suspicious: bool,
    /// Set if no notary signs, so that no payment can complete.
    pub(super) failure: Option<String>,
    /// Set if other notaries or peers do not respond.
    pub(super) warning: Option<String>,
}

/// The state between polls.
pub(super) struct PeerHealth {
    messaging: Messaging,
    peers: PeerClient,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The number of accepted messages of each peer at the previous poll.
    accepted: BTreeMap<X500Name, u64>,
    failing_since: BTreeMap<X500Name, Instant>,
}

impl PeerHealth {
    pub(super) fn new(
        messaging: Messaging,
        peers: PeerClient,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
    ) -> Self {
        let accepted = BTreeMap::new();
        Self { messaging, peers, network, accepted, failing_since: BTreeMap::new() }
    }

    /// Takes at most 3 s. Cancellation-safe.
    pub(super) async fn poll(&mut self) -> PeerProblems {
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
            probes.push(probe_notary(&self.peers, network.serving_nodes(notary)));
        }
        let mut silent = BTreeSet::new();
        for (notary, cause) in notaries.iter().zip(join_all(probes).await) {
            if let Some(cause) = cause {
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

/// Returns why none of a notary's `workers` signs, or `None` if one does.
async fn probe_notary(peers: &PeerClient, workers: Vec<X500Name>) -> Option<String> {
    if workers.is_empty() {
        return Some("the network map lists no node for it".to_owned());
    }
    let mut probes = Vec::new();
    for worker in &workers {
        probes.push(Box::pin(async move {
            match peers.ask(worker, IsServing, PROBE_TIMEOUT).await {
                Ok(true) => Ok(()),
                Ok(false) => Err("it is closed, or does not sign yet".to_owned()),
                Err(error) => Err(error_chain(&error)),
            }
        }));
    }
    // A cancelled query would lose its connection, so this waits for all workers.
    let results = join_all(probes).await;
    match results.iter().any(Result::is_ok) {
        true => None,
        false => results.into_iter().find_map(Result::err),
    }
}

fn describe(causes: &BTreeMap<X500Name, String>) -> Option<String> {
    let listed = causes.iter().take(MAX_LISTED).map(|(name, cause)| format!("{name} ({cause})"));
    let mut text = Vec::from_iter(listed).join(", ");
    if causes.len() > MAX_LISTED {
        text += &format!(" and {} more", causes.len() - MAX_LISTED);
    }
    (!causes.is_empty()).then_some(text)
}
