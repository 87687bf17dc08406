//! Combines the deposits for one notary into requests, and sends each to two of its workers.
//!
//! One request is outstanding at a time, so requests grow with the load, as group commits do.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prometheus::IntGauge;
use quorate_identity::X500Name;
use quorate_ledger::network::NetworkParameters;
use quorate_node_network::deposit_queries::{MAX_PARCELS, Receipt, StoreParcels};
use quorate_node_network::peer_queries::{Ping, QueryError};
use quorate_runtime::tasks::{error_chain, lock};
use quorate_runtime::{Entropy, Tasks};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::parcel::Packer;
use super::repair::RepairError;
use super::shares::Shares;
use super::{DepositContext, DepositError, repair};
use crate::query_timeout::next_timeout;

/// The number of workers that store each parcel, if that many respond.
const COPIES: usize = 2;

const QUEUE_CAPACITY: usize = 1_024;
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The timeout of a request, unless the previous one was slow.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request runs before another worker is asked in parallel, or one copy suffices.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The pause between the pings that look for another instance of a silent worker.
const PING_PAUSE: Duration = Duration::from_millis(50);

/// The number of those pings that can time out during one request. Each opens a connection, so they
/// must slow down with the requests if the cause is overload.
const PINGS_PER_TIMEOUT: u32 = 10;

/// How long a worker that has not responded is asked only if no other does.
const AVOIDANCE_PERIOD: Duration = Duration::from_secs(5);

/// How long after a successful request the next one is expected to succeed too.
const RECENT_SUCCESS: Duration = Duration::from_secs(1);

/// Encoded pieces that fit in one parcel, and where to report the result.
type Submission = (Vec<u8>, oneshot::Sender<Result<(), DepositError>>);

/// Why this instance's last deposit with each notary has failed. Cheap to clone.
#[derive(Clone, Default)]
pub struct DepositFailures(Arc<Mutex<BTreeMap<X500Name, DepositError>>>);

impl DepositFailures {
    /// Returns one sentence for each current notary that stores no deposits, if there is any.
    pub fn describe(&self, parameters: &NetworkParameters) -> Option<String> {
        let failures = lock(&self.0);
        let current = failures.iter().filter(|(notary, _)| parameters.notary(notary).is_some());
        let sentences = Vec::from_iter(current.map(|(notary, error)| {
            format!(
                "Flows wait until the notary {} stores deposits: {error}.",
                notary.organisation()
            )
        }));
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }
}

#[derive(Clone)]
pub(super) struct SenderHandle {
    queue: mpsc::Sender<Submission>,
    pub(super) shares: Arc<Shares>,
    /// Large attachments are deposited one at a time, so that each knows the free quota.
    pub(super) large_attachment: Arc<tokio::sync::Mutex<()>>,
    stored_at: watch::Receiver<Option<Instant>>,
}

impl SenderHandle {
    /// Returns whether the last deposit succeeded a moment ago, and the quota is not used up.
    pub(super) fn is_likely_to_store(&self) -> bool {
        let is_recent = self.stored_at.borrow().is_some_and(|at| at.elapsed() < RECENT_SUCCESS);
        is_recent && !self.shares.is_full()
    }

    /// Waits until `pieces` are stored, or no worker has stored them. Cancellation-safe.
    pub(super) async fn send(&self, pieces: Vec<u8>) -> Result<(), DepositError> {
        let (reply, result) = oneshot::channel();
        // A failure drops `reply`.
        let _ = self.queue.send((pieces, reply)).await;
        result.await.map_err(|_| DepositError::Unavailable("the node is stopping".to_owned()))?
    }
}

/// Spawns the sender for `notary`. It adds one to `failing` while its last request has failed.
pub(super) fn start(
    context: DepositContext,
    notary: X500Name,
    failing: IntGauge,
    tasks: &Tasks,
) -> SenderHandle {
    let (queue, submissions) = mpsc::channel(QUEUE_CAPACITY);
    let shares = Arc::new(Shares::new(&context, notary.clone()));
    let sender = Sender {
        context,
        notary,
        rotation: usize::from_le_bytes(Entropy::system().bytes()),
        failed_at: BTreeMap::new(),
        query_timeout: QUERY_TIMEOUT,
        shares: Arc::clone(&shares),
        stored_at: watch::Sender::new(None),
    };
    let stored_at = sender.stored_at.subscribe();
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("deposits", async move {
        shutdown.run(sender.run(submissions, failing)).await;
    });
    SenderHandle { queue, shares, large_attachment: Arc::default(), stored_at }
}

struct Sender {
    context: DepositContext,
    notary: X500Name,
    /// Spreads the members over the workers.
    rotation: usize,
    /// The workers that did not acknowledge their last request, with the time of that request.
    failed_at: BTreeMap<X500Name, Instant>,
    query_timeout: Duration,
    shares: Arc<Shares>,
    /// When the last request with parcels succeeded, unless one has failed since.
    stored_at: watch::Sender<Option<Instant>>,
}

impl Drop for Sender {
    fn drop(&mut self) {
        lock(&self.context.failures.0).remove(&self.notary);
    }
}

impl Sender {
    async fn run(mut self, mut submissions: mpsc::Receiver<Submission>, failing: IntGauge) {
        while let Some((pieces, reply)) = submissions.recv().await {
            let mut packer = Packer::default();
            packer.add_pieces(pieces);
            let mut replies = vec![reply];
            while packer.0.len() < MAX_PARCELS
                && let Ok((pieces, reply)) = submissions.try_recv()
            {
                packer.add_pieces(pieces);
                replies.push(reply);
            }
            let request = self.context.seal(&packer.0);
            let started = Instant::now();
            let result = self.store(&request).await;
            self.query_timeout = next_timeout(QUERY_TIMEOUT, started.elapsed());
            if result.is_err() || !request.0.is_empty() {
                self.stored_at.send_replace(result.is_ok().then(Instant::now));
            }
            // A worker accepts an empty request even if the quota is used up.
            if result.is_err() || !request.0.is_empty() || !self.shares.is_full() {
                self.report(&result, &failing);
            }
            // During an outage, flows sleep durably instead of waiting in this queue.
            while result.is_err()
                && let Ok((_, reply)) = submissions.try_recv()
            {
                replies.push(reply);
            }
            for reply in replies {
                let _ = reply.send(result.clone());
            }
        }
    }

    fn report(&self, result: &Result<(), DepositError>, failing: &IntGauge) {
        let notary = &self.notary;
        let mut failures = lock(&self.context.failures.0);
        if let Err(error) = result {
            if failures.insert(notary.clone(), error.clone()).is_none() {
                failing.inc();
                tracing::warn!(%notary, %error, "flows wait until the notary stores deposits");
            }
        } else if failures.remove(notary).is_some() {
            failing.dec();
            tracing::info!(%notary, "the notary stores deposits again");
        }
    }

    async fn store(&mut self, request: &StoreParcels) -> Result<(), DepositError> {
        let mut workers = self.context.network.borrow().serving_nodes(&self.notary);
        let Some(first) = self.rotation.checked_rem(workers.len()) else {
            return Err(DepositError::Unavailable("it is not in the network map".to_owned()));
        };
        workers.rotate_left(first);
        workers.sort_by_key(|worker| self.failed_at.get(worker).copied());
        let holders = self.ask(&workers, request).await?;
        if holders.len() < COPIES.min(workers.len()) && !request.0.is_empty() {
            workers.retain(|worker| !holders.contains(worker));
            let noted =
                repair::note_missed(&self.context.store, &self.context.writer, &workers).await;
            noted.map_err(|error: RepairError| DepositError::Unavailable(error_chain(&error)))?;
        }
        Ok(())
    }

    /// Asks `workers` in order, and returns those that have stored the request: at least one.
    async fn ask(
        &mut self,
        workers: &[X500Name],
        request: &StoreParcels,
    ) -> Result<Vec<X500Name>, DepositError> {
        let context = &self.context;
        let mut untried = workers.iter();
        let mut queries = FuturesUnordered::new();
        let mut holders = Vec::new();
        let mut failures = Vec::new();
        let mut receipts = Vec::new();
        let mut is_slow = false;
        while holders.len() < COPIES {
            let is_stuck = holders.is_empty() && (is_slow || queries.is_empty());
            let needs_more = is_slow || holders.len() + queries.len() < COPIES;
            let failed_at = untried.as_slice().first().and_then(|next| self.failed_at.get(next));
            let is_avoided = failed_at.is_some_and(|at| at.elapsed() < AVOIDANCE_PERIOD);
            if (is_stuck || (needs_more && !is_avoided))
                && let Some(worker) = untried.next()
            {
                // A request that is dropped unanswered counts as failed.
                self.failed_at.insert(worker.clone(), Instant::now());
                let query = ask_worker(context, worker, request, self.query_timeout);
                queries.push(async move { (worker, query.await) });
                is_slow = false;
                continue;
            }
            if is_slow && !holders.is_empty() {
                break;
            }
            let next = timeout(HEDGE_DELAY, queries.next()).await;
            is_slow = next.is_err();
            match next {
                Ok(Some((worker, Ok(receipt)))) => {
                    self.failed_at.remove(worker);
                    receipts.push(receipt);
                    holders.push(worker.clone());
                }
                Ok(Some((worker, Err(error)))) => {
                    failures.push(format!("{worker}: {}", error_chain(&error)));
                }
                Ok(None) => break,
                Err(_) => {}
            }
        }
        if holders.is_empty() {
            return Err(DepositError::Unavailable(failures.join("; ")));
        }
        self.shares.update(receipts, &request.0);
        Ok(holders)
    }
}

/// Sends a request to one worker. Its connection may lead to a hung instance or bridge, so a slow
/// request is repeated once, as soon as another connection works.
async fn ask_worker(
    context: &DepositContext,
    worker: &X500Name,
    request: &StoreParcels,
    query_timeout: Duration,
) -> Result<Receipt, RepairError> {
    let repetition = async {
        sleep(HEDGE_DELAY).await;
        while context.peers.ask(worker, Ping, query_timeout / PINGS_PER_TIMEOUT).await.is_err() {
            sleep(PING_PAUSE).await;
        }
        context.store_with(worker, request.clone(), query_timeout).await
    };
    let first = async {
        let started = Instant::now();
        loop {
            match context.store_with(worker, request.clone(), query_timeout).await {
                // After a takeover, flows resume just before messaging starts.
                Err(RepairError::Query(QueryError::Connection(error)))
                    if error.is_not_running() && started.elapsed() < HEDGE_DELAY =>
                {
                    sleep(STARTUP_POLL_INTERVAL).await;
                }
                result => return result,
            }
        }
    };
    tokio::select! {
        result = first => result,
        Ok(receipt) = repetition => Ok(receipt),
    }
}
