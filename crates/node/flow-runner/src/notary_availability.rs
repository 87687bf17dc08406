//! Detects which workers of a notary are unavailable, so that flows fail over without a timeout.
//!
//! [`FailureDetector`] probes the workers of the notaries that this instance uses, and [`serve`]
//! responds on a worker. What flows do about an unavailable worker is left to `quorate-flow`. A
//! wrong result costs a duplicate request, a delay or a validating worker's second copy, and never
//! affects a notary's decision.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_identity::X500Name;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::notary_queries::IsServing;
use quorate_node_network::peer_queries::{PeerClient, QueryError, QueryRouter};
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::driver::DriverHandle;

/// The length of a round. Each round probes the workers that have no probe outstanding.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The number of rounds without a response after which a worker is unavailable. Rounds are counted
/// instead of time, so that a pause of this process does not count against the workers.
const MAX_SILENT_ROUNDS: u32 = 4;

/// When a probe is abandoned together with its connection. It is longer than the silent rounds, so
/// that the handshake with a distant worker can complete.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the detector checks that flows still wait for a notary whose workers it probes.
const USE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// How long the workers of a notary are probed after a flow was last seen waiting for it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Responds to probes with the result of `is_serving`.
pub fn serve(router: &mut QueryRouter, is_serving: impl Fn() -> bool + Send + Sync + 'static) {
    router.register(move |_, _: IsServing| ready(Ok(is_serving())));
}

type ProbeResult = Result<bool, QueryError>;

/// The outstanding probes, and the conclusions from the earlier ones.
#[derive(Default)]
struct Probes {
    running: FuturesUnordered<BoxFuture<'static, (X500Name, ProbeResult)>>,
    /// For each outstanding probe, the number of rounds that it has lasted.
    silent_rounds: BTreeMap<X500Name, u32>,
    /// A worker stays here while its notary is not probed, so that an occasional flow avoids it too.
    unavailable: BTreeSet<X500Name>,
}

impl Probes {
    /// Runs `probe`, unless the previous probe of `worker` is outstanding.
    fn start(
        &mut self,
        worker: X500Name,
        probe: impl Future<Output = ProbeResult> + Send + 'static,
    ) {
        if self.silent_rounds.contains_key(&worker) {
            return;
        }
        self.silent_rounds.insert(worker.clone(), 0);
        self.running.push(Box::pin(async { (worker, probe.await) }));
    }

    /// Collects responses for one [`PROBE_INTERVAL`].
    async fn run_round(&mut self) {
        let end = Instant::now() + PROBE_INTERVAL;
        while let Ok(Some((worker, result))) = timeout_at(end, self.running.next()).await {
            // A late response does not count. Otherwise a worker that is always late would change
            // its state with every probe, and each change would move flows.
            if self.silent_rounds.remove(&worker) >= Some(MAX_SILENT_ROUNDS) {
                continue;
            }
            let reason = match result {
                Ok(true) => {
                    if self.unavailable.remove(&worker) {
                        tracing::info!(%worker, "a notary worker is available again");
                    }
                    continue;
                }
                // This node is stopping.
                Err(QueryError::Connection(error)) if error.is_not_running() => continue,
                Ok(false) => "it reports that it is not serving".to_owned(),
                Err(error) => error_chain(&error),
            };
            mark_unavailable(&mut self.unavailable, &worker, &reason);
        }
        sleep_until(end).await;
        for (worker, rounds) in &mut self.silent_rounds {
            *rounds += 1;
            if *rounds == MAX_SILENT_ROUNDS {
                mark_unavailable(&mut self.unavailable, worker, "it does not respond");
            }
        }
    }
}

fn mark_unavailable(unavailable: &mut BTreeSet<X500Name>, worker: &X500Name, reason: &str) {
    if unavailable.insert(worker.clone()) {
        tracing::warn!(%worker, reason, "a notary worker is unavailable");
    }
}

/// Probes notary workers, and reports the unavailable ones to the flows of this instance.
pub struct FailureDetector {
    pub flows: DriverHandle,
    pub peers: PeerClient,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
}

impl FailureDetector {
    /// Runs until it is cancelled. Cancellation-safe.
    pub async fn run(self) {
        let mut probes = Probes::default();
        let mut last_use = BTreeMap::new();
        let mut reported = BTreeSet::new();
        loop {
            let network = Arc::clone(&self.network.borrow());
            let workers = self.workers_in_use(&network, &reported, &mut last_use).await;
            for worker in workers {
                let peers = self.peers.clone();
                probes.start(worker.clone(), async move {
                    peers.ask(&worker, IsServing, PROBE_TIMEOUT).await
                });
            }
            probes.run_round().await;
            probes.unavailable.retain(|it| network.node(it).is_some());
            // One report for each round, so that flows do not fail over between workers that become
            // unavailable together.
            if probes.unavailable != reported {
                reported.clone_from(&probes.unavailable);
                self.flows.set_unavailable_workers(reported.clone()).await;
            }
        }
    }

    /// Returns the workers of the notaries that have several workers and are in use. `last_use`
    /// holds when a flow was last seen waiting for each notary.
    async fn workers_in_use(
        &self,
        network: &NetworkSnapshot,
        unavailable: &BTreeSet<X500Name>,
        last_use: &mut BTreeMap<X500Name, Instant>,
    ) -> Vec<X500Name> {
        last_use.retain(|_, at| at.elapsed() < IDLE_TIMEOUT);
        let mut in_use = Vec::new();
        for notary in network.notaries() {
            let notary = &notary.identity.name;
            let workers = network.serving_nodes(notary);
            let idle = last_use.get(notary).map(Instant::elapsed);
            if workers.len() > 1
                && idle.is_none_or(|idle| idle >= USE_CHECK_INTERVAL)
                && self.flows.awaits_any_worker(workers.clone()).await
            {
                last_use.insert(notary.clone(), Instant::now());
            }
            // A worker sends no copies to an unavailable one, so no flow would resume the probes.
            let awaits_return = workers.contains(network.own().identities[0].name())
                && workers.iter().any(|it| unavailable.contains(it));
            if awaits_return || last_use.contains_key(notary) {
                in_use.extend(workers);
            }
        }
        in_use
    }
}

#[cfg(test)]
mod tests {
    use quorate_node_network::peer_queries::PeerQuery as _;

    use std::future::pending;

    use tokio::time::{advance, sleep};

    use super::*;

    fn worker() -> X500Name {
        X500Name::new("Worker", "Oslo", "NO").unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_worker_is_unavailable_until_it_responds_in_time() {
        let mut probes = Probes::default();
        let mut states = Vec::new();
        for round in 0..7 {
            probes.start(worker(), async move {
                sleep(Duration::from_millis(if round == 0 { 1_400 } else { 10 })).await;
                Ok(true)
            });
            assert_eq!(probes.running.len(), 1);
            probes.run_round().await;
            states.push(probes.unavailable.contains(&worker()));
        }
        assert_eq!(states, [false, false, false, true, true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn pause_of_the_client_does_not_count_as_silence() {
        let mut probes = Probes::default();
        probes.start(worker(), pending());
        tokio::join!(probes.run_round(), advance(Duration::from_secs(10)));
        assert!(probes.unavailable.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn response_decides_availability() {
        let mut probes = Probes::default();
        for (result, is_available) in [
            (Ok(false), false),
            (Ok(true), true),
            (Err(quorate_messaging::QueryError::not_running().into()), true),
            (Err(QueryError::Refused("unknown node".to_owned())), false),
            (Err(QueryError::Unsupported(IsServing::NAME)), false),
        ] {
            probes.start(worker(), ready(result));
            probes.run_round().await;
            assert_eq!(probes.unavailable.is_empty(), is_available);
        }
    }
}
