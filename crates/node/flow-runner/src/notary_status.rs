//! Asks a notary which states are spent and which transactions it has committed.
//!
//! The query spends nothing and uses no message queue, so it also works in a dry run and on a
//! database that was rolled back. [`ask_notary`] is the client and [`NotaryStatusServer`]
//! the server. [`missing_signatures`] completes a transaction that the notary has committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_flow::{FlowError, HostError, SideEffect};
use quorate_identity::{Party, SigningKey, X500Name};
pub use quorate_ledger::NotaryStatus;
use quorate_ledger::{
    HashedTxId, NotarisationRequest, NotaryStatusRequest, SignedNotaryStatus, SignedTransaction,
    StateRef, TransactionSignature, TxId, try_sign_batch,
};
use quorate_messaging::{MAX_WITNESS_BYTES, OutboundQueue as _};
use quorate_node_network::ledger_queries::FetchSignatures;
use quorate_node_network::notary_queries::StatusQuery;
use quorate_node_network::witness::{Witnesses, keep_status_witness, status_witness};
use quorate_notary::cluster::{NotServing, Worker};
use quorate_storage::{CommitError, NotaryCommit, Store, UnitOfWork, Writer};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::{PeerClient, QueryError, QueryFailure, QueryRouter};
use quorate_runtime::Entropy;
use quorate_runtime::tasks::{blocking, error_chain};

/// The maximum number of states, and of transactions, in one query. The response fits in the
/// smallest maximum message size that a network can have.
const MAX_PAGE_SIZE: usize = 200;

/// How long to wait for one worker's response to one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a query runs before the next worker is asked in parallel.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// No worker of a notary returned a valid status.
#[derive(Debug, thiserror::Error)]
#[error("cannot ask the notary {notary} which states are spent: {}", failures.join("; "))]
pub struct NotaryStatusError {
    notary: X500Name,
    /// Why each worker failed.
    failures: Vec<String>,
}

/// Returns which of `states` the notary has recorded as spent, and its signatures of those
/// `transactions` that it has already committed. The result is verified against the notary's key.
///
/// The lists may have any length. A spent state stays spent, but a request that is still on its way
/// to the notary may spend any other state at any time.
///
/// A former notary is not asked, because its key proves nothing. Its final history gives the
/// signatures and the spent states, and all other `transactions` count as cancelled.
///
/// A caller that may record the result must pass its `database`, which keeps the worker's witness.
pub async fn ask_notary(
    client: &PeerClient,
    database: Option<(&Store, &Writer)>,
    network: &NetworkSnapshot,
    notary: &Party,
    states: &[StateRef],
    transactions: &[TxId],
) -> Result<NotaryStatus, NotaryStatusError> {
    if !network.parameters().is_notary(notary) {
        return Box::pin(final_status(network, notary, states, transactions)).await;
    }
    let mut workers = network.serving_nodes(&notary.name);
    let mut status = NotaryStatus::default();
    // All states are looked up before any transaction. Otherwise a state could appear to be spent
    // by a transaction that appears not to be committed.
    let state_pages = states.chunks(MAX_PAGE_SIZE).map(|page| (page, &[][..]));
    let transaction_pages = transactions.chunks(MAX_PAGE_SIZE);
    let pages: Vec<(&[StateRef], &[TxId])> =
        state_pages.chain(transaction_pages.map(|page| (&[][..], page))).collect();
    for (states, transactions) in pages {
        let request = &NotaryStatusRequest {
            nonce: Entropy::system().bytes(),
            states: states.to_vec(),
            transactions: transactions.to_vec(),
        };
        let ask = |worker: X500Name| async move {
            ask_worker(client, database, notary, &worker, request).await
        };
        let page = ask_any_worker(&notary.name, &mut workers, ask).await?;
        status.spent.extend(page.spent);
        status.signatures.extend(page.signatures);
    }
    Ok(status)
}

async fn ask_worker(
    client: &PeerClient,
    database: Option<(&Store, &Writer)>,
    notary: &Party,
    worker: &X500Name,
    request: &NotaryStatusRequest,
) -> Result<NotaryStatus, WorkerFailure> {
    let witness = match database {
        Some((store, _)) => status_witness(store, worker).await?,
        None => None,
    };
    let query = StatusQuery { request: request.clone(), witness };
    let (signed, witness) = client.ask(worker, query, QUERY_TIMEOUT).await?;
    let status = signed.verify(&notary.owning_key, request).ok_or(WorkerFailure::NotSigned)?;
    if let Some((_, writer)) = database
        && let Some(witness) = witness.filter(|it| it.len() <= MAX_WITNESS_BYTES)
        && status != NotaryStatus::default()
    {
        writer.commit(keep_status_witness(worker, &witness)).await?;
    }
    Ok(status)
}

async fn final_status(
    network: &NetworkSnapshot,
    notary: &Party,
    states: &[StateRef],
    transactions: &[TxId],
) -> Result<NotaryStatus, NotaryStatusError> {
    let failure =
        |reason: String| NotaryStatusError { notary: notary.name.clone(), failures: vec![reason] };
    let Some(former) = network.parameters().former_notary(notary) else {
        return Err(failure("it is not in the network parameters".to_owned()));
    };
    let spent = network.notary_histories().consumers(former, states).await;
    let spent = spent.map_err(|error| failure(error_chain(&error)))?;
    let mut status = NotaryStatus { spent, ..NotaryStatus::default() };
    for &tx in transactions {
        let found = network.notary_histories().find(former, tx).await;
        if let Some(page) = found.map_err(|error| failure(error_chain(&error)))? {
            status.signatures.extend(page.signature(&tx).map(|signature| (tx, signature)));
        } else {
            let spender = NotarisationRequest::for_cancellation(tx).tx();
            status.spent.insert(StateRef::cancellation_marker(tx), HashedTxId::of(&spender));
        }
    }
    Ok(status)
}

/// Returns the verified signatures of the parties that are missing from a committed transaction. The
/// result is empty unless its notary is validating, and a worker returns all of them.
pub async fn missing_signatures(
    client: &PeerClient,
    network: &NetworkSnapshot,
    transaction: &SignedTransaction,
) -> Vec<TransactionSignature> {
    let wire = transaction.wire();
    let listed = network.notaries().iter().find(|it| Some(&it.identity) == wire.notary());
    // A non-validating notary must not learn the salt.
    let Some(notary) = listed.filter(|it| it.validating).map(|it| &it.identity) else {
        return Vec::new();
    };
    let mut missing = transaction.missing_signers();
    missing.remove(&notary.owning_key);
    if missing.is_empty() {
        return Vec::new();
    }
    let missing = &missing;
    let tx = wire.id();
    let salt = *wire.privacy_salt();
    let ask = |worker: X500Name| async move {
        let mut signatures =
            client.ask(&worker, FetchSignatures { tx, salt }, QUERY_TIMEOUT).await?;
        let mut wanted = missing.clone();
        signatures.retain(|it| wanted.remove(&it.by) && wire.verify_signature(it).is_ok());
        (signatures.len() == missing.len()).then_some(signatures).ok_or(WorkerFailure::Incomplete)
    };
    let mut workers = network.serving_nodes(&notary.name);
    let result = ask_any_worker(&notary.name, &mut workers, ask).await;
    result.unwrap_or_else(|error| {
        tracing::warn!(transaction = %tx, failures = error.failures.join("; "),
            "no worker of the notary returned the missing signatures");
        Vec::new()
    })
}

/// The side effect through which a flow calls [`missing_signatures`].
pub struct MissingSignatures {
    pub peers: PeerClient,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
}

impl SideEffect for MissingSignatures {
    fn perform(&self, _: String, arguments: Value) -> BoxFuture<'static, Result<Value, HostError>> {
        let peers = self.peers.clone();
        let network = Arc::clone(&self.network.borrow());
        Box::pin(async move {
            let transaction: SignedTransaction =
                serde_json::from_value(arguments).map_err(|error| {
                    FlowError::internal(format!("cannot read the transaction to complete: {error}"))
                })?;
            let signatures = missing_signatures(&peers, &network, &transaction).await;
            Ok(serde_json::json!(signatures))
        })
    }
}

/// The reason why one worker gave no usable response.
#[derive(Debug, thiserror::Error)]
enum WorkerFailure {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("the response is not signed by the notary")]
    NotSigned,
    #[error("the worker does not have the transaction, or has archived it")]
    Incomplete,
    #[error("this node cannot read the worker's witness")]
    Read(#[from] quorate_storage::Error),
    #[error("this node cannot store the worker's witness")]
    Commit(#[from] CommitError),
}

/// Tries each worker once. The next worker is asked as soon as a query fails or is slow. The worker
/// that responds is left at the front of `workers`.
async fn ask_any_worker<T, F: Future<Output = Result<T, WorkerFailure>>>(
    notary: &X500Name,
    workers: &mut [X500Name],
    ask: impl Fn(X500Name) -> F,
) -> Result<T, NotaryStatusError> {
    let mut failures = Vec::new();
    let mut untried = 0..workers.len();
    let mut queries = FuturesUnordered::new();
    loop {
        if let Some(index) = untried.next() {
            let query = ask(workers[index].clone());
            queries.push(async move { (index, query.await) });
        }
        match timeout(HEDGE_DELAY, queries.next()).await {
            Ok(Some((index, Ok(response)))) => {
                workers.rotate_left(index);
                return Ok(response);
            }
            Ok(Some((index, Err(reason)))) => {
                failures.push(format!("{}: {}", workers[index], error_chain(&reason)));
            }
            Ok(None) => {
                let notary = notary.clone();
                return Err(NotaryStatusError { notary, failures });
            }
            Err(_) => {}
        }
    }
}

/// Ensures that a status query reads current and durable spent states.
#[derive(Clone)]
pub enum Barrier {
    /// This worker's writer for the database that decides requests.
    Database(Box<Writer>),
    /// The worker that keeps its index up to date with an ordering channel.
    Cluster(Worker),
}

impl Barrier {
    /// Waits until this worker has every decision that any worker has made so far.
    async fn before_read(&self) -> Result<(), QueryFailure> {
        match self {
            Self::Database(_) => Ok(()),
            Self::Cluster(worker) => worker.barrier().await.map_err(refusal),
        }
    }

    /// Fails unless the decisions that were read are durable and still valid.
    async fn after_read(&self) -> Result<(), QueryFailure> {
        match self {
            // The rows may not be replicated or covered by the high-water mark yet, and the
            // database may have been rolled back. An empty batch of decisions rules out all three.
            Self::Database(writer) => {
                let mut unit = UnitOfWork::new();
                unit.notary = Some(NotaryCommit {
                    entries: Vec::new(),
                    build_responses: Arc::new(|_| Ok(Vec::new())),
                });
                let confirmed = writer.commit(unit).await;
                confirmed.map(drop).map_err(QueryFailure::internal)
            }
            // Since the first barrier, the database may have been rolled back, or the worker's
            // digest disputed.
            Self::Cluster(_) => self.before_read().await,
        }
    }
}

fn refusal(reason: NotServing) -> QueryFailure {
    // The reason may describe the database or the orderers, so the peer gets none.
    tracing::debug!(%reason, "refusing a notary status query");
    QueryFailure::refused("this notary worker does not sign at present")
}

/// Responds to status queries on a notary's worker.
#[derive(Clone)]
pub struct NotaryStatusServer {
    /// The database of spent states. A cluster's worker reads its index instead.
    pub store: Store,
    pub barrier: Barrier,
    pub key: SigningKey,
}

impl NotaryStatusServer {
    pub fn register(self, router: &mut QueryRouter, witnesses: Weak<Witnesses>) {
        router.register(move |peer, query: StatusQuery| {
            self.clone().respond(witnesses.clone(), peer, query)
        });
    }

    /// Returns the spent states and the committed transactions among those in `request`.
    async fn read(
        &self,
        request: &NotaryStatusRequest,
    ) -> Result<(BTreeMap<StateRef, TxId>, BTreeSet<TxId>), QueryFailure> {
        match &self.barrier {
            Barrier::Database(_) => {
                let consumers = self.store.consumers(&request.states).await?;
                Ok((consumers, self.store.notarised(&request.transactions).await?))
            }
            Barrier::Cluster(worker) => {
                let consumers = worker.consumers(&request.states).await.map_err(refusal)?;
                Ok((consumers, worker.notarised(&request.transactions).await.map_err(refusal)?))
            }
        }
    }

    async fn respond(
        self,
        witnesses: Weak<Witnesses>,
        peer: X500Name,
        query: StatusQuery,
    ) -> Result<(SignedNotaryStatus, Option<Vec<u8>>), QueryFailure> {
        let StatusQuery { request, witness } = query;
        if request.states.len().max(request.transactions.len()) > MAX_PAGE_SIZE {
            return Err(QueryFailure::refused(format!(
                "a query may name at most {MAX_PAGE_SIZE} states and as many transactions"
            )));
        }
        let witnesses =
            witnesses.upgrade().ok_or_else(|| QueryFailure::refused("this worker is stopping"))?;
        // The response replaces the peer's witness, which may be the only evidence of a rollback.
        let checked = witnesses.check_returned(&peer, Vec::from_iter(witness)).await;
        checked.map_err(QueryFailure::internal)?;
        self.barrier.before_read().await?;
        let (consumers, committed) = self.read(&request).await?;
        let committed = Vec::from_iter(committed);
        self.barrier.after_read().await?;
        let key = self.key;
        let sign = move || {
            let signatures = try_sign_batch(&key, &committed)?;
            let spent = consumers.iter();
            let status = NotaryStatus {
                spent: spent.map(|(state, tx)| (*state, HashedTxId::of(tx))).collect(),
                signatures: committed.into_iter().zip(signatures).collect(),
            };
            SignedNotaryStatus::sign(&key, &request, status)
        };
        let signed = blocking("signing a notary status", sign).await;
        let signed = signed.map_err(QueryFailure::internal)?.map_err(QueryFailure::internal)?;
        Ok((signed, witnesses.witness().map(|it| it.to_vec())))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frozen_worker_delays_one_query_by_the_hedge_delay() {
        let name = |name| X500Name::new(name, "Oslo", "NO").unwrap();
        let mut workers = ["Frozen", "Down", "Up"].map(name);
        let ask = |worker: X500Name| async move {
            if worker.organisation() == "Frozen" {
                sleep(QUERY_TIMEOUT).await;
            }
            (worker.organisation() == "Up").then_some(()).ok_or(WorkerFailure::NotSigned)
        };
        let notary = name("Notary");
        let start = Instant::now();
        for _ in 0..2 {
            ask_any_worker(&notary, &mut workers, ask).await.unwrap();
            assert_eq!(start.elapsed(), HEDGE_DELAY);
        }
        let failed = ask_any_worker(&notary, &mut workers[1..], ask).await;
        assert_eq!(failed.unwrap_err().failures.len(), 2);
    }
}
