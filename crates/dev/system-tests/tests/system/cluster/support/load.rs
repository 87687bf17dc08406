//! Background clients that submit envelopes and record the responses.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_testkit::poll::TIMEOUT;
use quorate_testkit::tier;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::network::Network;
use crate::orderer_harness::client::{OrdererClient, Submissions, SubmitOutcome, transaction};

/// How long a [`Load`] client waits for a response before it tries another orderer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between two envelopes from the same client.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(15);
/// Backoff after an envelope that was not acknowledged.
const BACKOFF: Duration = Duration::from_millis(100);
/// Interval between envelopes at [`Rate::Low`].
const LOW_RATE_INTERVAL: Duration = Duration::from_millis(500);

/// How fast the clients of a [`Load`] submit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rate {
    /// Only the first client submits, once per [`LOW_RATE_INTERVAL`].
    Low,
    /// Every client has an envelope in flight almost all the time.
    High,
    Stopped,
}

/// Background clients that submit envelopes to randomly chosen orderers until stopped. No envelope
/// is submitted twice.
///
/// Ordering takes most of a test's CPU time. In the default tier, the rate is therefore high only
/// while the test waits for progress or is inside [`Load::at_high_rate`]. In the full tier it is
/// always high.
pub(crate) struct Load {
    rate: watch::Sender<Rate>,
    /// When each acknowledged envelope was submitted.
    acknowledged: watch::Sender<Vec<Instant>>,
    /// The errors of the submissions that were not acknowledged.
    errors: Arc<Mutex<Vec<String>>>,
    clients: Vec<JoinHandle<Submissions>>,
}

impl Load {
    pub(crate) fn start(network: &Network, among: &[usize], clients: usize, seed: u64) -> Self {
        let rate = watch::Sender::new(tier::scale(Rate::Low, Rate::High));
        let acknowledged = watch::Sender::new(Vec::new());
        let errors = Arc::new(Mutex::new(Vec::new()));
        let connections: Vec<OrdererClient> =
            among.iter().map(|number| network.orderers[*number].client()).collect();
        let start = |client: usize| {
            let mut rate = rate.subscribe();
            let acknowledged = acknowledged.clone();
            let errors = errors.clone();
            let connections = connections.clone();
            let signer = network.admin.clone();
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ (client as u64) << 32);
            tokio::spawn(async move {
                let mut submissions = Submissions::new();
                let mut current = rng.random_range(0..connections.len());
                while next_turn(&mut rate, client).await {
                    let name =
                        format!("client {client} envelope {} seed {seed}", submissions.len());
                    let submitted = Instant::now();
                    let result = timeout(
                        RESPONSE_TIMEOUT,
                        connections[current].submit(transaction(&name, &signer)),
                    )
                    .await;
                    match result.unwrap_or_else(|_| Err("no response".to_owned())) {
                        Ok(()) => {
                            acknowledged.send_modify(|times| times.push(submitted));
                            if rng.random_range(0..10) == 0 {
                                current = rng.random_range(0..connections.len());
                            }
                            submissions.push((name, SubmitOutcome::Acknowledged));
                            sleep(SUBMIT_INTERVAL).await;
                        }
                        Err(reason) => {
                            errors.lock().unwrap().push(reason);
                            current = rng.random_range(0..connections.len());
                            submissions.push((name, SubmitOutcome::Unknown));
                            sleep(BACKOFF).await;
                        }
                    }
                }
                submissions
            })
        };
        Self { clients: (0..clients).map(start).collect(), rate, acknowledged, errors }
    }

    /// Returns the number of acknowledged envelopes.
    pub(crate) fn acknowledged(&self) -> usize {
        self.acknowledged.borrow().len()
    }

    /// Keeps the rate high while `work` runs.
    pub(crate) async fn at_high_rate<T>(&self, work: impl Future<Output = T>) -> T {
        let previous = self.rate.send_replace(Rate::High);
        let output = work.await;
        self.rate.send_replace(previous);
        output
    }

    /// Checks that the channel orders: waits for `count` new envelopes in the full tier, and for a
    /// few in the default tier.
    pub(crate) async fn wait_for_progress(&self, count: usize) -> Duration {
        self.wait_for_acks(tier::scale(count.min(self.clients.len()), count)).await
    }

    /// Waits until `count` envelopes that were submitted after this call are acknowledged, in
    /// either tier. Returns the time taken.
    pub(crate) async fn wait_for_acks(&self, count: usize) -> Duration {
        let start = Instant::now();
        let mut acknowledged = self.acknowledged.subscribe();
        let enough = async {
            let is_enough =
                |times: &Vec<Instant>| times.iter().filter(|time| **time >= start).count() >= count;
            acknowledged.wait_for(is_enough).await.unwrap();
        };
        let result = self.at_high_rate(timeout(TIMEOUT, enough)).await;
        let errors = self.errors.lock().unwrap();
        let latest = &errors[errors.len().saturating_sub(10)..];
        assert!(
            result.is_ok(),
            "{count} more envelopes were not acknowledged; latest errors: {latest:?}"
        );
        start.elapsed()
    }

    /// Kills an orderer, checks that the channel still orders, and restarts the orderer.
    pub(crate) async fn assert_progress_without(
        &self,
        network: &mut Network,
        number: usize,
        count: usize,
    ) {
        network.orderers[number].kill();
        self.wait_for_progress(count).await;
        network.run(number).await;
    }

    /// Orders so many blocks that an absent orderer cannot catch up from the Raft log, with the
    /// default channel settings.
    pub(crate) async fn compact_logs(&self) {
        // A block has at most one envelope per client. The log keeps four entries before a
        // snapshot.
        self.wait_for_acks(tier::scale(10 * self.clients.len(), 200)).await;
    }

    /// Stops the clients and returns their submissions.
    pub(crate) async fn stop(self) -> Submissions {
        self.rate.send_replace(Rate::Stopped);
        let mut submissions = Submissions::new();
        for client in self.clients {
            submissions.extend(client.await.unwrap());
        }
        submissions
    }
}

/// Waits until `client` may submit. Returns false if the load is stopped or dropped.
async fn next_turn(rate: &mut watch::Receiver<Rate>, client: usize) -> bool {
    tokio::select! {
        biased;
        rate = rate.wait_for(|rate| *rate != Rate::Low) => rate.is_ok_and(|rate| *rate == Rate::High),
        () = sleep(LOW_RATE_INTERVAL), if client == 0 => true,
    }
}
