//! Uniqueness providers, which record the states that have been consumed.

use std::pin::Pin;
use std::sync::Arc;

use quorate_flow::InboxId;
use quorate_ledger::TimeWindow;
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_storage::{
    CommitError, NotaryCommit, NotaryEntry, NotaryResult, Queued, RejectionError, ResponseBuilder,
    UnitOfWork, Writer,
};

/// Notarisation requests that are committed together and evaluated in order.
pub struct Batch {
    /// The validated notarisation requests of the batch.
    pub entries: Vec<NotaryEntry>,
    /// The time window and validity of each entry, in the same order. A notary cluster checks these
    /// instead of `within_time_window`, which was computed with this node's clock.
    pub conditions: Vec<Conditions>,
    /// The inbox messages that carried the notarisation requests. They are deleted when the
    /// responses are committed.
    pub consumed: Vec<InboxId>,
    /// The callback that turns the notary's decisions into response messages for the requesters.
    pub respond: ResponseBuilder,
    /// True if `respond` waits for an HSM. It must then not run inside a database transaction,
    /// where it would block the writers of all instances.
    pub respond_may_block: bool,
}

/// What a transaction needs for its first commit, besides unspent states.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// The period in which the transaction may be notarised.
    pub window: Option<TimeWindow>,
    /// False if a validating notary has found the transaction invalid, or if the request cancels it.
    pub is_valid: bool,
}

/// The error for a notary batch that was not confirmed as committed. No result of it may be used.
#[derive(Debug, thiserror::Error)]
#[error("the batch of notarisation requests was not committed to the database")]
pub struct UniquenessError {
    /// The error that the store returned when committing the notary batch.
    #[source]
    pub source: CommitError,
    /// True if retrying the same batch of notarisation requests may succeed.
    pub transient: bool,
}

impl UniquenessError {
    /// Returns true if the store rejected the content of the batch. Retrying the same batch is
    /// pointless, but other batches are not affected.
    pub fn is_rejection(&self) -> bool {
        let CommitError::Rejected(rejection) = &self.source else {
            return false;
        };
        // A seal affects every batch. The notary must stop without responding, so that members send
        // their requests to the cluster that replaces it.
        !matches!(**rejection, RejectionError::ResponseFailed(_) | RejectionError::NotarySealed)
    }
}

/// Returns true if the commit failed only because the notary's key could not sign the responses.
fn is_signing_failure(error: &CommitError) -> bool {
    matches!(error, CommitError::Rejected(rejection)
        if matches!(**rejection, RejectionError::ResponseFailed(_)))
}

/// Commits batches of notarisation requests and prevents double spends.
///
/// Each request's inputs are marked as consumed atomically, and only if no other transaction has
/// consumed them. A transaction that was committed earlier succeeds again. The results and
/// responses are durable when the returned future resolves.
///
/// A provider keeps the consumed states in one database, or replicates them through a log
/// ([`crate::cluster`]).
pub trait UniquenessProvider: Send + Sync + 'static {
    /// Commits a batch of notarisation requests. Returns the results in request order and the
    /// responses that were added to the outbox.
    fn commit(&self, batch: Batch) -> Pin<Box<dyn Future<Output = BatchResult> + Send + '_>>;
}

pub(crate) type BatchResult = Result<(Vec<NotaryResult>, Vec<Queued>), UniquenessError>;

/// A uniqueness provider that keeps consumed states in a database shared by all workers of a
/// notary, separate from each worker's own database.
///
/// The results are committed to the shared database before the responses are committed to the
/// worker's database. A worker that crashes in between processes the requests again, which is safe
/// because the commit is idempotent.
pub struct SharedDatabaseProvider {
    shared_writer: Writer,
    writer: Writer,
}

impl SharedDatabaseProvider {
    /// Creates a uniqueness provider that writes consumed states to the notary workers' shared
    /// database through `shared_writer`, and messages to this worker's through `writer`.
    pub fn new(shared_writer: Writer, writer: Writer) -> Self {
        Self { shared_writer, writer }
    }
}

impl UniquenessProvider for SharedDatabaseProvider {
    fn commit(&self, batch: Batch) -> Pin<Box<dyn Future<Output = BatchResult> + Send + '_>> {
        Box::pin(decide_then_respond(&self.shared_writer, &self.writer, batch))
    }
}

/// Commits the decisions through `states`, and then the signed responses through `messages`.
/// The requests stay in the inbox until the second commit, so a crash in between only repeats them.
async fn decide_then_respond(states: &Writer, messages: &Writer, mut batch: Batch) -> BatchResult {
    let results = decide(states, std::mem::take(&mut batch.entries)).await?;
    respond(messages, batch, results).await
}

/// Signs the responses to durable decisions, and queues them in the commit that consumes the
/// requests.
pub(crate) async fn respond(
    messages: &Writer,
    batch: Batch,
    results: Vec<NotaryResult>,
) -> BatchResult {
    let outgoing = if batch.respond_may_block {
        let respond = batch.respond;
        let results = results.clone();
        let signed = blocking("signing a notary batch", move || respond(&results)).await;
        signed.map_err(|failure| {
            tracing::error!(error = %error_chain(&failure), "cannot sign a notary batch");
            UniquenessError { source: CommitError::Closed, transient: false }
        })?
    } else {
        (batch.respond)(&results)
    };
    let outgoing = outgoing.map_err(|reason| UniquenessError {
        source: CommitError::Rejected(Arc::new(RejectionError::ResponseFailed(reason))),
        transient: true,
    })?;
    if batch.consumed.is_empty() && outgoing.is_empty() {
        return Ok((results, Vec::new()));
    }
    let mut unit = UnitOfWork::new();
    unit.consumed = batch.consumed;
    unit.outgoing = outgoing;
    let committed = messages.commit(unit).await.map_err(|source| {
        let transient = matches!(source, CommitError::Transient(_));
        UniquenessError { source, transient }
    })?;
    Ok((results, committed.outgoing))
}

async fn decide(
    writer: &Writer,
    entries: Vec<NotaryEntry>,
) -> Result<Vec<NotaryResult>, UniquenessError> {
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let mut unit = UnitOfWork::new();
    unit.notary = Some(NotaryCommit { entries, build_responses: Arc::new(|_| Ok(Vec::new())) });
    match writer.commit(unit).await {
        Ok(committed) => Ok(committed.notary),
        // The commit is idempotent, so it can be retried even if its outcome is unknown.
        Err(source) => Err(UniquenessError {
            transient: matches!(source, CommitError::Transient(_) | CommitError::Unknown(_)),
            source,
        }),
    }
}

/// A uniqueness provider that keeps consumed states in the node's own database.
///
/// With a local key, one commit holds the decisions and their responses. With a key in an HSM, the
/// responses are signed after the decisions are durable, and follow in a second commit.
pub struct LocalDatabaseProvider {
    writer: Writer,
}

impl LocalDatabaseProvider {
    /// Creates a uniqueness provider that writes consumed states and responses through `writer`.
    pub fn new(writer: Writer) -> Self {
        Self { writer }
    }
}

impl UniquenessProvider for LocalDatabaseProvider {
    fn commit(&self, batch: Batch) -> Pin<Box<dyn Future<Output = BatchResult> + Send + '_>> {
        Box::pin(async move {
            if batch.respond_may_block {
                return decide_then_respond(&self.writer, &self.writer, batch).await;
            }
            let mut unit = UnitOfWork::new();
            unit.consumed = batch.consumed;
            unit.notary =
                Some(NotaryCommit { entries: batch.entries, build_responses: batch.respond });
            let committed = self.writer.commit(unit).await.map_err(|source| {
                let transient =
                    matches!(source, CommitError::Transient(_)) || is_signing_failure(&source);
                UniquenessError { source, transient }
            })?;
            Ok((committed.notary, committed.outgoing))
        })
    }
}
