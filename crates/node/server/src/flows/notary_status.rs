//! Asks a notary which states are spent and which transactions it has committed.
//!
//! The query spends nothing and uses no message queue, so it also works in a dry run and on a
//! database that was rolled back. [`ask_notary`] is the client and [`NotaryStatusServer`]
//! the server.

use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, SigningKey, X500Name};
pub(crate) use quorate_ledger::NotaryStatus;
use quorate_ledger::{
    HashedTxId, NotaryStatusRequest, SignedNotaryStatus, StateRef, TxId, try_sign_batch,
};
use quorate_runtime::Entropy;
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_storage::{NotaryCommit, Store, UnitOfWork, Writer};

use crate::network::map::NetworkSnapshot;
use crate::network::peer_queries::{PeerClient, PeerQuery, QueryFailure, QueryRouter};

/// The maximum number of states, and of transactions, in one query. The response fits in the
/// smallest maximum message size that a network can have.
const MAX_PAGE_SIZE: usize = 200;

/// How long to wait for one worker's response to one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(BorshSerialize, BorshDeserialize)]
struct StatusQuery(NotaryStatusRequest);

impl PeerQuery for StatusQuery {
    const NAME: &'static str = "notary-status";
    type Response = SignedNotaryStatus;
}

/// No worker of a notary returned a valid status.
#[derive(Debug, thiserror::Error)]
#[error("cannot ask the notary {notary} which states are spent: {}", failures.join("; "))]
pub(crate) struct NotaryStatusError {
    notary: X500Name,
    /// Why each worker failed.
    failures: Vec<String>,
}

/// Returns which of `states` the notary has recorded as spent, and its signatures of those
/// `transactions` that it has already committed. The result is verified against the notary's key.
///
/// The lists may have any length. A spent state stays spent, but a request that is still on its way
/// to the notary may spend any other state at any time.
pub(crate) async fn ask_notary(
    client: &PeerClient,
    network: &NetworkSnapshot,
    notary: &Party,
    states: &[StateRef],
    transactions: &[TxId],
) -> Result<NotaryStatus, NotaryStatusError> {
    let mut workers = network.serving_nodes(&notary.name);
    let mut status = NotaryStatus::default();
    // All states are looked up before any transaction. Otherwise a state could appear to be spent
    // by a transaction that appears not to be committed.
    let state_pages = states.chunks(MAX_PAGE_SIZE).map(|page| (page, &[][..]));
    let transaction_pages = transactions.chunks(MAX_PAGE_SIZE);
    let pages: Vec<(&[StateRef], &[TxId])> = state_pages
        .chain(transaction_pages.map(|page| (&[][..], page)))
        .collect();
    for (states, transactions) in pages {
        let request = NotaryStatusRequest {
            nonce: Entropy::system().bytes(),
            states: states.to_vec(),
            transactions: transactions.to_vec(),
        };
        let page = ask_any_worker(client, &mut workers, notary, request).await?;
        status.spent.extend(page.spent);
        status.signatures.extend(page.signatures);
    }
    Ok(status)
}

/// Tries each worker once. The worker that responds is left at the front of `workers`.
async fn ask_any_worker(
    client: &PeerClient,
    workers: &mut [X500Name],
    notary: &Party,
    request: NotaryStatusRequest,
) -> Result<NotaryStatus, NotaryStatusError> {
    let mut failures = Vec::new();
    for _ in 0..workers.len() {
        let query = StatusQuery(request.clone());
        let reason = match client.ask(&workers[0], query, QUERY_TIMEOUT).await {
            Ok(signed) => match signed.verify(&notary.owning_key, &request) {
                Some(status) => return Ok(status),
                None => "the response is not signed by the notary".to_owned(),
            },
            Err(error) => error_chain(&error),
        };
        failures.push(format!("{}: {reason}", workers[0]));
        workers.rotate_left(1);
    }
    let notary = notary.name.clone();
    Err(NotaryStatusError { notary, failures })
}

/// Responds to status queries on a notary's worker.
#[derive(Clone)]
pub(crate) struct NotaryStatusServer {
    /// The database of spent states, and this worker's writer for it.
    pub(crate) store: Store,
    pub(crate) writer: Writer,
    pub(crate) key: SigningKey,
}

impl NotaryStatusServer {
    pub(crate) fn register(self, router: &mut QueryRouter) {
        router.register(move |_, query: StatusQuery| self.clone().respond(query.0));
    }

    async fn respond(
        self,
        request: NotaryStatusRequest,
    ) -> Result<SignedNotaryStatus, QueryFailure> {
        if request.states.len().max(request.transactions.len()) > MAX_PAGE_SIZE {
            return Err(QueryFailure::refused(format!(
                "a query may name at most {MAX_PAGE_SIZE} states and as many transactions"
            )));
        }
        let consumers = self.store.consumers(&request.states).await?;
        let committed = Vec::from_iter(self.store.notarised(&request.transactions).await?);
        // The rows may not be replicated or covered by the high-water mark yet, and the database
        // may have been rolled back. An empty batch of decisions rules out all three.
        let mut barrier = UnitOfWork::new();
        barrier.notary = Some(NotaryCommit {
            entries: Vec::new(),
            build_responses: Arc::new(|_| Ok(Vec::new())),
        });
        let confirmed = self.writer.commit(barrier).await;
        confirmed.map_err(QueryFailure::internal)?;
        let key = self.key;
        let sign = move || {
            let signatures = try_sign_batch(&key, &committed)?;
            let spent = consumers.iter();
            let status = NotaryStatus {
                spent: spent
                    .map(|(state, tx)| (*state, HashedTxId::of(tx)))
                    .collect(),
                signatures: committed.into_iter().zip(signatures).collect(),
            };
            SignedNotaryStatus::sign(&key, &request, status)
        };
        let signed = blocking("signing a notary status", sign).await;
        signed
            .map_err(QueryFailure::internal)?
            .map_err(QueryFailure::internal)
    }
}
