//! Checks that a notary has an open worker before a flow puts new states under it (decision 0054).

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_identity::X500Name;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::notary_queries::IsOpen;
use quorate_node_network::peer_queries::{PeerClient, QueryRouter};
use quorate_runtime::tasks::{error_chain, lock};
use tokio::time::Instant;

use crate::deposits::DepositError;
use crate::query_timeout::next_timeout;

/// The first attempt soon gives up on a hung instance. Later ones allow for a distant worker.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
const MIN_RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an open worker's response counts, so that a busy issuer rarely waits for one.
const VALIDITY: Duration = Duration::from_secs(1);

/// The last round of queries for one notary.
struct LastRound {
    result: Result<(), DepositError>,
    /// The time until which new callers get the result.
    valid_until: Instant,
    next_timeout: Duration,
}

/// Responds to the members' checks on a notary's worker.
pub fn serve(router: &mut QueryRouter, is_open: bool) {
    router.register(move |_, _: IsOpen| ready(Ok(is_open)));
}

pub(crate) struct OpenNotaries {
    peers: PeerClient,
    results: Mutex<BTreeMap<X500Name, Arc<tokio::sync::Mutex<Option<LastRound>>>>>,
}

impl OpenNotaries {
    pub(crate) fn new(peers: PeerClient) -> Self {
        Self { peers, results: Mutex::default() }
    }

    /// Fails unless a worker of `notary` is open. Concurrent callers share one round of queries.
    /// Cancellation-safe.
    pub(crate) async fn check(
        &self,
        notary: &X500Name,
        network: &NetworkSnapshot,
    ) -> Result<(), DepositError> {
        // The notary may have retired while the flow waited for it.
        if !network.notaries().iter().any(|it| it.identity.name == *notary) {
            return Err(DepositError::Closed(notary.to_string()));
        }
        let called_at = Instant::now();
        let shared = Arc::clone(lock(&self.results).entry(notary.clone()).or_default());
        let mut last = shared.lock().await;
        if let Some(round) = &*last
            && called_at < round.valid_until
        {
            return round.result.clone();
        }
        let timeout = last.as_ref().map_or(FIRST_TIMEOUT, |round| round.next_timeout);
        let started = Instant::now();
        let result = self.ask(notary, network, timeout).await;
        let (validity, minimum) = match result {
            Ok(()) => (VALIDITY, FIRST_TIMEOUT),
            Err(_) => (Duration::ZERO, MIN_RETRY_TIMEOUT),
        };
        let next_timeout = next_timeout(minimum, started.elapsed());
        let valid_until = Instant::now() + validity;
        *last = Some(LastRound { result: result.clone(), valid_until, next_timeout });
        result
    }

    async fn ask(
        &self,
        notary: &X500Name,
        network: &NetworkSnapshot,
        timeout: Duration,
    ) -> Result<(), DepositError> {
        let mut queries = FuturesUnordered::new();
        for worker in network.serving_nodes(notary) {
            let peers = self.peers.clone();
            queries.push(async move {
                let response = peers.ask(&worker, IsOpen, timeout).await;
                response.map_err(|error| format!("{worker}: {}", error_chain(&error)))
            });
        }
        let mut failure = DepositError::Closed(notary.to_string());
        while let Some(response) = queries.next().await {
            match response {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(reason) => failure = DepositError::Unavailable(reason),
            }
        }
        Err(failure)
    }
}
