//! Downloads blocks from all orderers at once. The first valid copy of each block is used.
//!
//! Each orderer has a task of its own, so a slow or frozen orderer delays no other. A task that
//! cannot get the next block reports why, and [`permanent_error`] decides whether waiting can help.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::channel::mpsc;
use futures::{Stream, StreamExt as _};
use prost::Message as _;
use quorate_fabric::BlockNumber;
use quorate_fabric::block;
use quorate_fabric::proto::common::{Block, Status};
use quorate_notary::cluster::{LogBlock, LogError};
use quorate_orderer_admin::deliver_client::{
    BlockRequest, BlockSelector, DeliverError, MAX_BLOCK_BYTES, NONCE_BYTES, RejectionStatus,
};
use quorate_orderer_admin::grpc::{
    DeliverResponse, SeekRequest, SeekTarget, single_request_stream,
};
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::{error_chain, lock};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::chain::{BlockFault, Chain, Rejection};
use super::orderer::{Channel, Connection, Orderer, RECONNECT_DELAY, TaskScope};

/// The maximum total size of the blocks that the worker has not taken yet, in bytes. A larger block
/// is buffered alone. In addition, each orderer's task holds one block.
const MAX_BUFFERED_BYTES: u32 = 16 * 1024 * 1024;

/// A stream that is this many blocks behind is restarted at the next needed block, once its orderer
/// has caught up.
const MAX_STREAM_LAG: u64 = 1000;

/// How often an orderer is asked for its newest block while its stream may be behind or dead.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before an orderer is asked again after it responded without a usable block.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// How long an unreachable orderer is awaited when all others have pruned the next block.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(30);

/// Returns the verified blocks that extend `chain`. Dropping the stream stops the download.
pub(super) fn follow(
    channel: &Arc<Channel>,
    chain: Chain,
) -> impl Stream<Item = Result<LogBlock, LogError>> + Send + use<> {
    let scope = TaskScope(channel.tasks.child("notary deliver"));
    // Tokio's channels sometimes return `Pending` although they hold an item, which would split
    // the worker's batches.
    let (output, blocks) = mpsc::unbounded();
    let download = Arc::new(Download {
        channel: channel.clone(),
        next: AtomicU64::new(chain.next()),
        chain: Mutex::new(chain),
        budget: Arc::new(Semaphore::new(MAX_BUFFERED_BYTES as usize)),
        output,
        source_errors: std::sync::Mutex::new(vec![None; channel.orderers.len()]),
        shutdown: scope.0.shutdown().clone(),
    });
    for (index, orderer) in channel.orderers.iter().enumerate() {
        let reader = Reader { download: download.clone(), orderer: orderer.clone(), index };
        scope.spawn(&orderer.address, reader.run());
    }
    blocks.map(move |(block, _budget)| {
        let _owned_by_the_stream = &scope;
        block
    })
}

/// The state that the tasks of all orderers share.
struct Download {
    channel: Arc<Channel>,
    chain: Mutex<Chain>,
    /// A copy of [`Chain::next`] that can be read without the lock.
    next: AtomicU64,
    /// Limits `output` to [`MAX_BUFFERED_BYTES`].
    budget: Arc<Semaphore>,
    /// Written only while `chain` is locked, which keeps the blocks in order.
    output: mpsc::UnboundedSender<(Result<LogBlock, LogError>, Option<OwnedSemaphorePermit>)>,
    /// The latest error of each orderer.
    source_errors: std::sync::Mutex<Vec<Option<SourceError>>>,
    shutdown: Shutdown,
}

impl Download {
    fn next(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Passes `block` to the worker if it is the next one. Waits while the buffer is full.
    async fn append(&self, block: &Block) -> Result<(), Rejection> {
        let size = block.encoded_len().min(MAX_BUFFERED_BYTES as usize) as u32;
        let budget = self.budget.clone().acquire_many_owned(size).await.ok();
        let mut chain = self.chain.lock().await;
        if let Some(verified) = chain.append(block)? {
            self.next.store(chain.next(), Ordering::Relaxed);
            // While the height is unknown, this block may be far from the end of the channel.
            if self.channel.height.load(Ordering::Relaxed) > 0 {
                self.channel.height.fetch_max(chain.next(), Ordering::Relaxed);
            }
            let _ = self.output.unbounded_send((Ok(verified), budget));
        }
        Ok(())
    }

    /// Ends the stream with `error`, and stops all tasks.
    async fn fail(&self, error: LogError) {
        let _chain = self.chain.lock().await;
        let _ = self.output.unbounded_send((Err(error), None));
        self.output.close_channel();
        self.shutdown.request("the log cannot be read any further");
    }
}

/// The reason why an orderer delivers no blocks. Health checks show the text.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}{}", error_chain(.0), hint(.0))]
    Call(#[from] DeliverError),
    #[error(
        "the orderer {address} is behind: it has {height} blocks, but this worker has {next} (if all \
         orderers are behind, the channel has lost blocks; keep the workers' databases)"
    )]
    Behind { address: String, height: u64, next: u64 },
    #[error("the orderer {address} has pruned block {block}")]
    Pruned { address: String, block: u64 },
    #[error("the orderer {address} sent an invalid block: {}", error_chain(.fault))]
    Invalid { address: String, fault: BlockFault },
    #[error(transparent)]
    Permanent(LogError),
}

/// Explains a Deliver status, because orderers send no text with it.
fn hint(error: &DeliverError) -> &'static str {
    let DeliverError::Rejected { status, .. } = error else {
        return "";
    };
    match status {
        RejectionStatus::BadRequest => {
            ": check that this machine's clock is within General.Authentication.TimeWindow of the \
             orderer's"
        }
        RejectionStatus::Forbidden => {
            ": check that the identity in notary.ordering.mspDirectory has not expired, belongs to \
             notary.ordering.mspId, and may read the channel"
        }
        RejectionStatus::NotFound => ": check that the orderer has joined the channel",
        _ => "",
    }
}

/// A failure that may mean that an orderer will never deliver a block.
#[derive(Debug, Clone)]
enum SourceError {
    Unreachable { since: Instant },
    Pruned { block: u64 },
    Invalid { block: u64, reason: String },
}

/// Returns the error with which to give up on block `next`, if no orderer is going to deliver it.
/// An orderer without an error, such as one that is behind, may still do so.
fn permanent_error(source_errors: &[Option<SourceError>], next: u64) -> Option<LogError> {
    let mut is_pruned = false;
    let mut reasons = Vec::new();
    for source_error in source_errors {
        match source_error.as_ref()? {
            SourceError::Pruned { block } if *block == next => is_pruned = true,
            SourceError::Invalid { block, reason } if *block == next => {
                reasons.push(reason.as_str())
            }
            SourceError::Unreachable { since } if since.elapsed() >= UNREACHABLE_GRACE => {}
            _ => return None,
        }
    }
    if is_pruned {
        return Some(LogError::Pruned { block: next });
    }
    (reasons.len() == source_errors.len())
        .then(|| LogError::InvalidBlock { block: next, reason: reasons.join("; ") })
}

/// Reads blocks from one orderer.
struct Reader {
    download: Arc<Download>,
    orderer: Arc<Orderer>,
    /// The orderer's index in [`Download::source_errors`].
    index: usize,
}

impl Reader {
    async fn run(self) {
        loop {
            let Err(failure) = self.read_connection().await;
            if let Some(error) = self.report(&failure) {
                if matches!(failure, Failure::Permanent(_)) {
                    let address = &self.orderer.address;
                    tracing::error!("cannot accept a signed block from {address}: {error}");
                }
                return self.download.fail(error).await;
            }
            let is_refusal = match &failure {
                Failure::Call(error @ DeliverError::Rejected { .. }) => !error.is_leaderless(),
                Failure::Call(_) => false,
                _ => true,
            };
            sleep(if is_refusal { REFUSAL_DELAY } else { RECONNECT_DELAY }).await;
        }
    }

    /// Records a failure. Returns the error that ends the download, if any.
    fn report(&self, failure: &Failure) -> Option<LogError> {
        let next = self.download.next();
        let reason = failure.to_string();
        {
            let mut health = self.orderer.health();
            health.delivered = 0;
            health.is_behind = matches!(failure, Failure::Behind { .. });
            if health.deliver_problem.replace(reason.clone()).is_none() {
                tracing::warn!("cannot read the notary's log from one orderer: {reason}");
            }
        }
        let mut source_errors = lock(&self.download.source_errors);
        source_errors[self.index] = match failure {
            Failure::Permanent(error) => return Some(error.clone()),
            Failure::Call(DeliverError::Rejected { .. }) | Failure::Behind { .. } => None,
            Failure::Call(_) => match source_errors[self.index].take() {
                Some(earlier @ SourceError::Unreachable { .. }) => Some(earlier),
                _ => Some(SourceError::Unreachable { since: Instant::now() }),
            },
            Failure::Pruned { block, .. } => Some(SourceError::Pruned { block: *block }),
            Failure::Invalid { .. } => Some(SourceError::Invalid { block: next, reason }),
        };
        permanent_error(&source_errors, next)
    }

    /// Records that the orderer works, and that its stream continues with block `number`.
    fn report_progress(&self, number: u64) {
        lock(&self.download.source_errors)[self.index] = None;
        let mut health = self.orderer.health();
        health.delivered = number;
        if health.is_behind && number < self.download.next() {
            return;
        }
        health.is_behind = false;
        if health.deliver_problem.take().is_some() {
            let address = &self.orderer.address;
            tracing::info!("reading the notary's log from the orderer {address} again");
        }
    }

    fn rejected(&self, rejection: Rejection) -> Failure {
        match rejection {
            Rejection::Copy(fault) => {
                Failure::Invalid { address: self.orderer.address.clone(), fault }
            }
            Rejection::Permanent(error) => Failure::Permanent(error),
        }
    }

    /// Connects, and reads blocks until that fails.
    async fn read_connection(&self) -> Result<!, Failure> {
        let connection = self.download.channel.connect(&self.orderer).await?;
        loop {
            let known_height = self.download.next();
            let height = self.probe_height(&connection).await?;
            lock(&self.download.source_errors)[self.index]
                .take_if(|error| matches!(error, SourceError::Unreachable { .. }));
            let next = self.download.next();
            if height < known_height {
                let behind =
                    Failure::Behind { address: self.orderer.address.clone(), height, next };
                if height.saturating_add(MAX_STREAM_LAG) <= next {
                    return Err(behind);
                }
                // Keep reading, because the orderer may be about to catch up.
                self.report(&behind);
            }
            // An orderer does not wait for a block beyond the one that it will write next.
            let first = next.min(height);
            if first == height {
                self.report_progress(first);
            }
            tokio::select! {
                result = self.read_stream(&connection, first) => result?,
                failure = self.monitor(&connection) => return Err(failure),
            }
        }
    }

    /// Streams the blocks from `first` on. Returns `Ok` if the stream has fallen too far behind.
    async fn read_stream(&self, connection: &Connection, first: u64) -> Result<(), Failure> {
        let channel = &self.download.channel;
        let start = BlockNumber(first);
        let stop = BlockNumber::MAX;
        let seek = SeekRequest {
            // A block in a ledger is committed, so it is safe to read without a leader. Otherwise
            // every election would end all streams.
            best_effort: true,
            tls_certificate_hash: connection.client.client_certificate_hash(),
            ..SeekRequest::new(&channel.name, SeekTarget::Number(start), SeekTarget::Number(stop))
        };
        let nonce: [u8; NONCE_BYTES] = channel.entropy.bytes();
        let request = seek.sign(&*channel.signer, &nonce, channel.clock.now_micros());
        let (requests, _guard) = single_request_stream(request.map_err(DeliverError::Sign)?);
        let mut client = connection.client.grpc_client(MAX_BLOCK_BYTES);
        let call_failed = |status| self.orderer.call_failed(Some(status));
        let mut responses = client.deliver(requests).await.map_err(call_failed)?;
        let mut expected = first;
        while expected.saturating_add(MAX_STREAM_LAG) > self.download.next() {
            let response = responses.message().await.map_err(call_failed)?;
            let encoded = match response {
                Some(DeliverResponse::Block(encoded)) => encoded,
                Some(DeliverResponse::Status(status)) => {
                    return Err(self.explain(connection, status, expected).await);
                }
                None => return Err(self.orderer.call_failed(None).into()),
            };
            let block = block::parse(encoded)
                .map_err(BlockFault::from)
                .and_then(|block| match block::header(&block)?.number {
                    found if found == expected => Ok(block),
                    found => Err(BlockFault::WrongNumber { expected, found }),
                })
                .map_err(|fault| self.rejected(Rejection::Copy(fault)))?;
            let appended = self.download.append(&block).await;
            appended.map_err(|rejection| self.rejected(rejection))?;
            expected = expected.saturating_add(1);
            self.report_progress(expected);
        }
        Ok(())
    }

    /// Finds out why the orderer sent `status` instead of `block`. `NOT_FOUND` does not prove that
    /// the block was pruned: the orderer may also have left the channel.
    async fn explain(&self, connection: &Connection, status: Status, block: u64) -> Failure {
        let address = self.orderer.address.clone();
        if status == Status::NotFound
            && let Ok((oldest, _)) = self.fetch(connection, BlockSelector::Oldest).await
            && oldest > block
        {
            return Failure::Pruned { address, block };
        }
        let status = status.into();
        DeliverError::Rejected { address, status }.into()
    }

    /// Keeps the channel's height current while the worker catches up, and detects a dead
    /// connection. It sends nothing while the stream is evidently up to date.
    async fn monitor(&self, connection: &Connection) -> Failure {
        let download = &self.download;
        loop {
            sleep(PROBE_INTERVAL).await;
            let height = download.channel.height.load(Ordering::Relaxed);
            let is_in_doubt = {
                let health = self.orderer.health();
                height == 0 || health.delivered < height || health.is_suspect()
            };
            let is_backed_up =
                download.budget.available_permits() < MAX_BUFFERED_BYTES as usize / 2;
            if is_in_doubt || is_backed_up {
                match self.probe_height(connection).await {
                    // The open stream still works if this machine's clock has jumped since.
                    Ok(_) | Err(Failure::Call(DeliverError::Rejected { .. })) => {}
                    Err(failure) => return failure,
                }
            }
        }
    }

    /// Returns the height that the orderer claims. It counts as the channel's height only if the
    /// newest block is validly signed.
    async fn probe_height(&self, connection: &Connection) -> Result<u64, Failure> {
        let (number, newest) = self.fetch(connection, BlockSelector::Newest).await?;
        let height = number.saturating_add(1);
        let mut chain = self.download.chain.lock().await;
        if number < chain.next() {
            // This adds nothing to the chain, but detects a fork at its last block.
            chain.append(&newest).map_err(|rejection| self.rejected(rejection))?;
            self.download.channel.height.fetch_max(chain.next(), Ordering::Relaxed);
        } else if chain.is_signed(&newest) {
            self.download.channel.height.fetch_max(height, Ordering::Relaxed);
        }
        Ok(height)
    }

    /// Fetches one block, without verifying it. Returns its number too.
    async fn fetch(
        &self,
        connection: &Connection,
        which: BlockSelector,
    ) -> Result<(u64, Block), DeliverError> {
        let request = BlockRequest { which, wait: false, best_effort: true };
        let channel = &self.download.channel.name;
        let stored = connection.client.fetch_block(channel, request).await?;
        Ok((stored.number().0, stored.block()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRUNED: Option<SourceError> = Some(SourceError::Pruned { block: 7 });

    fn invalid() -> Option<SourceError> {
        let block = 7;
        let reason = "bad signature".to_owned();
        Some(SourceError::Invalid { block, reason })
    }

    fn unreachable() -> Option<SourceError> {
        let since = Instant::now();
        Some(SourceError::Unreachable { since })
    }

    #[tokio::test(start_paused = true)]
    async fn block_is_pruned_only_if_no_orderer_can_deliver_it() {
        let is_pruned = |source_errors: &[Option<SourceError>], next| {
            matches!(permanent_error(source_errors, next), Some(LogError::Pruned { block: 7 }))
        };
        assert!(is_pruned(&[PRUNED, PRUNED, PRUNED], 7));
        assert!(permanent_error(&[PRUNED, PRUNED, PRUNED], 8).is_none());
        assert!(permanent_error(&[PRUNED, PRUNED, None], 7).is_none());
        let one_unreachable = [PRUNED, PRUNED, unreachable()];
        let all_unreachable = [unreachable(), unreachable(), unreachable()];
        assert!(permanent_error(&one_unreachable, 7).is_none());
        sleep(UNREACHABLE_GRACE).await;
        assert!(is_pruned(&one_unreachable, 7));
        assert!(permanent_error(&all_unreachable, 7).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn block_is_invalid_only_if_every_copy_is() {
        let one_unreachable = [invalid(), invalid(), unreachable()];
        sleep(UNREACHABLE_GRACE).await;
        assert!(permanent_error(&one_unreachable, 7).is_none());
        assert!(permanent_error(&[invalid(), invalid(), None], 7).is_none());
        let error = permanent_error(&[invalid(), invalid(), invalid()], 7);
        assert!(matches!(error, Some(LogError::InvalidBlock { block: 7, .. })));
    }
}
