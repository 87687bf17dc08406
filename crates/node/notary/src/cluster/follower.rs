//! Follows the log and applies its blocks to the worker's database, and then to its index.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use quorate_runtime::Backoff;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::{HistoryHead, ReplicaCommit, ReplicaUpdate, UnitOfWork};
use tokio::time::{Instant, sleep, timeout};

use super::index::{INDEX_DIRECTORY, Index, IndexError};
use super::log::{LogBlock, LogError, LogPosition};
use super::record::Record;
use super::replica::{Block, Checkpoint, Outcome};
use super::view::{NotServing, Shared, View};

/// The maximum number of blocks in one database commit.
const MAX_COMMIT_BLOCKS: usize = 1_000;

/// The size of records, in bytes, at which no more blocks are added to a commit.
const MAX_COMMIT_BYTES: usize = 1024 * 1024;

/// The delay before the follower reloads its state after a failure. It grows only while the index
/// cannot be opened or keeps needing pages, because each attempt may then write the whole history.
const RELOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// The time after which a failure of the index no longer counts as a repeated one.
const INDEX_FAILURE_WINDOW: Duration = Duration::from_secs(3_600);

/// The duration of a commit, or of a use of the index, after which the worker reports a failure. The
/// writer retries silently while its database is down.
const SLOW_OPERATION: Duration = Duration::from_secs(2);

/// The time between two log lines about the progress of indexing.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Applies the log until the worker halts.
pub(super) async fn run(shared: &Shared) {
    let mut index_failures = 0_u32;
    loop {
        let started = Instant::now();
        let Err(failure) = follow(shared, &mut index_failures).await;
        index_failures = match failure {
            NotServing::Index(_) if started.elapsed() < INDEX_FAILURE_WINDOW => {
                index_failures.saturating_add(1)
            }
            _ => 0,
        };
        let is_permanent = matches!(failure, NotServing::Halted(_) | NotServing::Stopping);
        // The database may have been rolled back, so reset everything that was derived from it.
        shared.update(|view| {
            *view = View {
                failure: Some(failure),
                block: view.block,
                history: view.history,
                has_notarised: view.has_notarised,
                ..View::default()
            };
        });
        shared.close_index().await;
        if is_permanent {
            return;
        }
        sleep(RELOAD_BACKOFF.delay(index_failures.saturating_sub(1))).await;
    }
}

/// Resets `index_failures` if the index turns out to be intact and complete.
async fn follow(shared: &Shared, index_failures: &mut u32) -> Result<!, NotServing> {
    let mut follower = Follower::load(shared).await?;
    if follower.was_index_complete {
        *index_failures = 0;
    }
    *lock(&shared.index) = Some(follower.index.clone());
    let mut stream = shared.context.log.follow(follower.position());
    shared.update(|view| follower.publish_position(view));
    loop {
        let mut download = Download::default();
        let received = tokio::select! {
            biased;
            reason = follower.index.failure() => return Err(NotServing::Index(reason)),
            received = download.receive(&mut stream, shared) => received,
        };
        // The blocks before a faulty one are valid.
        follower.commit(download).await?;
        received?;
    }
}

fn halted(reason: impl ToString) -> NotServing {
    NotServing::Halted(reason.to_string())
}

fn index_failure(error: IndexError) -> NotServing {
    let reason = error_chain(&error);
    match error {
        IndexError::Files { .. } => NotServing::Index(reason),
        IndexError::DamagedHistory { .. }
        | IndexError::DoubleSpend { .. }
        | IndexError::RepeatedTransaction(_) => NotServing::Halted(reason),
        IndexError::Store(_) => NotServing::Database(reason),
    }
}

/// Opens the worker's index, and reports the progress while that adds pages. Also returns whether
/// it had all pages.
async fn open_index(shared: &Shared, end: HistoryHead) -> Result<(Index, bool), NotServing> {
    let directory = shared.options.base_directory.join(INDEX_DIRECTORY);
    // After a failure, its cause remains the more useful reason.
    shared.update(|view| view.failure = view.failure.take().or(Some(NotServing::CheckingIndex)));
    let logged_at = Mutex::new(Instant::now());
    let was_complete = AtomicBool::new(true);
    let progress = |_: &str, done, total| {
        was_complete.store(false, Ordering::Relaxed);
        let mut logged_at = lock(&logged_at);
        if logged_at.elapsed() >= PROGRESS_LOG_INTERVAL {
            *logged_at = Instant::now();
            tracing::info!("{}", NotServing::Indexing { done, total });
        }
        shared.update(|view| view.failure = Some(NotServing::Indexing { done, total }));
    };
    let index = Index::open(&directory, &shared.context.store, end, &progress).await;
    Ok((index.map_err(index_failure)?, was_complete.load(Ordering::Relaxed)))
}

/// Consecutive blocks that are committed together.
#[derive(Default)]
struct Download {
    blocks: Vec<Block>,
    /// The log's configuration as of the last block.
    configuration: Option<Arc<[u8]>>,
    bytes: usize,
}

impl Download {
    /// Waits for one block, and adds those that are ready behind it.
    async fn receive(
        &mut self,
        stream: &mut BoxStream<'static, Result<LogBlock, LogError>>,
        shared: &Shared,
    ) -> Result<(), NotServing> {
        let mut next = Some(stream.next().await);
        while let Some(item) = next {
            // The stream ends without an error only when the process shuts down.
            let block = item.ok_or(NotServing::Stopping)?;
            self.add(block.map_err(halted)?, shared)?;
            if self.blocks.len() >= MAX_COMMIT_BLOCKS || self.bytes >= MAX_COMMIT_BYTES {
                break;
            }
            next = stream.next().now_or_never();
        }
        Ok(())
    }

    fn add(&mut self, block: LogBlock, shared: &Shared) -> Result<(), NotServing> {
        let number = block.position.block;
        let hash = block.position.hash;
        let mut records = Vec::new();
        let mut last_key = None;
        for sealed in &block.records {
            self.bytes += sealed.len();
            match Record::open(sealed, &shared.options.keys) {
                // Its worker had applied a block that did not exist yet in this chain.
                Ok((record, _)) if record.base.block >= number => {
                    return Err(halted(LogError::Fork { block: number }));
                }
                Ok((record, key)) => {
                    records.push(record);
                    last_key = Some(key);
                }
                Err(error) if shared.options.skip_unreadable_blocks.contains(&number) => {
                    tracing::warn!(block = number, %error, "skipping an unreadable record");
                }
                Err(error) => {
                    let reason = format!("cannot read a record in block {number}: {error}");
                    return Err(halted(reason));
                }
            }
        }
        self.blocks.push(Block { number, hash, records, last_key });
        self.configuration = Some(block.position.configuration);
        Ok(())
    }
}

/// The replica's state as it is stored in the database.
struct Follower<'a> {
    shared: &'a Shared,
    version: u64,
    checkpoint: Checkpoint,
    /// Contains exactly the history of the checkpoint.
    index: Index,
    was_index_complete: bool,
    configuration: Option<Arc<[u8]>>,
}

impl<'a> Follower<'a> {
    async fn load(shared: &'a Shared) -> Result<Self, NotServing> {
        const RESTORE: &str = "stop the worker and run `quorate notary snapshot restore`";
        let stored = shared.context.store.notary_replica().await;
        let stored = stored.map_err(|error| NotServing::Database(error_chain(&error)))?;
        let checkpoint = match &stored.checkpoint {
            Some(bytes) => Checkpoint::decode(bytes)
                .map_err(|error| halted(format!("cannot read its checkpoint: {error}")))?,
            None => Checkpoint::initial(HistoryHead::EMPTY),
        };
        if checkpoint.history() != stored.head {
            return Err(halted(format!(
                "the restore of a snapshot is unfinished; {RESTORE} again"
            )));
        }
        if stored.has_database_spends {
            return Err(halted(
                "its database has spent states that are not from the channel; use `quorate notary \
                 seal`, and give the worker a new database",
            ));
        }
        let found = checkpoint.initial_digest();
        match shared.options.initial_digest.filter(|digest| *digest != HistoryHead::EMPTY.digest) {
            Some(expected) if expected != found => {
                return Err(halted(format!(
                    "its database lacks the spent states from before the migration (initial digest \
                     {expected}); {RESTORE}"
                )));
            }
            // Without the setting, the worker would lack those states after its database is wiped.
            None if found != HistoryHead::EMPTY.digest => {
                return Err(halted(format!(
                    "the notary was migrated; set notary.ordering.initialDigest to {found}"
                )));
            }
            _ => {}
        }
        // With another cluster's keys, this worker's first record would halt all other workers.
        if let Some(Err(error)) = checkpoint.last_key().map(|id| shared.options.keys.key(id)) {
            return Err(halted(format!("cannot read the last applied record: {error}")));
        }
        let (index, was_index_complete) = open_index(shared, stored.head).await?;
        Ok(Self {
            shared,
            version: stored.version,
            checkpoint,
            index,
            was_index_complete,
            configuration: stored.configuration,
        })
    }

    fn position(&self) -> Option<LogPosition> {
        let (block, hash) = self.checkpoint.position()?;
        Some(LogPosition {
            block,
            hash,
            configuration: self.configuration.clone().unwrap_or_default(),
        })
    }

    /// Decides the blocks and stores the result in one database transaction, then indexes and
    /// publishes it.
    async fn commit(&mut self, download: Download) -> Result<(), NotServing> {
        let Some(configuration) = download.configuration else {
            return Ok(());
        };
        let first = self.checkpoint.block().map_or(0, |block| block.saturating_add(1));
        let mut numbers = download.blocks.iter().zip(first..=u64::MAX);
        if let Some((_, missing)) = numbers.find(|(block, number)| block.number != *number) {
            return Err(halted(format!(
                "block {missing} is missing from the log's stream; this is a defect"
            )));
        }
        let blocks = download.blocks;
        let records = || blocks.iter().flat_map(|block| &block.records);
        let entries = || records().flat_map(|record| &record.entries);
        let states = entries().flat_map(|entry| entry.inputs.iter().chain(&entry.references));
        let states = Vec::from_iter(BTreeSet::from_iter(states.copied()));
        let reading = self.index.read(entries().map(|entry| entry.tx).collect(), states);
        let spent = self.report_if_slow(reading, "a read", NotServing::Index).await;
        let mut spent = spent.map_err(index_failure)?;
        let mut checkpoint = self.checkpoint.clone();
        let mut outcomes = Vec::new();
        let mut pages = Vec::new();
        for block in &blocks {
            let (block_outcomes, page) = checkpoint.apply(block, &mut spent);
            outcomes.extend(block_outcomes);
            pages.extend(page);
        }
        let is_new = self.configuration.as_ref() != Some(&configuration);
        let update = ReplicaUpdate {
            pages: pages.clone(),
            checkpoint: Some(checkpoint.encode()),
            configuration: is_new.then(|| Arc::clone(&configuration)),
        };
        let mut unit = UnitOfWork::new();
        unit.notary_replica = Some(ReplicaCommit { version: self.version, update });
        let committing = self.shared.context.writer.commit(unit);
        let committed = self.report_if_slow(committing, "a commit", NotServing::Database).await;
        committed.map_err(|error| NotServing::Database(error_chain(&error)))?;
        let appended = self.report_if_slow(self.index.append(pages), "a write", NotServing::Index);
        appended.await.map_err(index_failure)?;
        self.version += 1;
        self.checkpoint = checkpoint;
        self.configuration = Some(configuration);
        self.shared.update(|view| {
            self.publish_position(view);
            let now = self.shared.now();
            let mut outcomes = outcomes.into_iter();
            for block in &blocks {
                for (record, outcome) in block.records.iter().zip(&mut outcomes) {
                    if outcome == Outcome::Stale {
                        self.shared.metrics.stale.inc();
                    }
                    if record.worker == self.shared.name {
                        view.on_own_record(block.number, record, outcome);
                    } else {
                        view.on_other_record(block.number, record, &outcome, now);
                    }
                }
            }
        });
        Ok(())
    }

    /// Awaits `work`. If that takes long, the worker stops signing with `failure` meanwhile.
    async fn report_if_slow<T>(
        &self,
        work: impl Future<Output = T>,
        name: &str,
        failure: fn(String) -> NotServing,
    ) -> T {
        let mut work = pin!(work);
        if let Ok(result) = timeout(SLOW_OPERATION, &mut work).await {
            return result;
        }
        let reason = format!("{name} has not finished within {SLOW_OPERATION:?}");
        self.shared.update(|view| view.failure = Some(failure(reason)));
        work.await
    }

    /// Updates the view after the replica was loaded or stored.
    fn publish_position(&self, view: &mut View) {
        view.failure = None;
        view.block = self.checkpoint.block();
        view.history = Some(self.checkpoint.history());
        view.has_notarised = self.index.has_notarised();
        view.dispute = self.checkpoint.dispute(&self.shared.name);
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;
    use crate::cluster::fixture::{Fixture, record};

    fn block(block: u64, records: Vec<Vec<u8>>) -> LogBlock {
        let position = LogPosition { block, hash: [0; 32], configuration: Arc::from([7]) };
        LogBlock { position, records }
    }

    #[tokio::test]
    async fn ready_blocks_share_a_commit_up_to_its_limits() {
        let fixture = Fixture::new().await;
        let mut large = record();
        large.entries[0].request_signature = vec![0; 400 * 1_024];
        let large = large.seal(&fixture.shared.options.keys);
        for (records, ready, expected) in
            [(vec![], 5, 5), (vec![], 1_001, 1_000), (vec![large], 5, 3)]
        {
            let blocks = (1..=ready).map(move |number| Ok(block(number, records.clone())));
            let mut stream = stream::iter(blocks).chain(stream::pending()).boxed();
            let mut download = Download::default();
            download.receive(&mut stream, &fixture.shared).await.unwrap();
            assert_eq!(download.blocks.len(), expected);
        }
    }

    #[tokio::test]
    async fn stopped_follower_still_reports_what_it_has_applied() {
        let fixture = Fixture::new().await;
        let shared = &fixture.shared;
        let copies = vec![record().seal(&shared.options.keys); 3];
        *lock(&fixture.log.blocks) = vec![block(0, Vec::new()), block(1, copies)];
        run(shared).await;
        let status = shared.status().borrow().clone();
        assert_eq!(status.not_serving, Some(NotServing::Stopping));
        assert_eq!((status.block, status.history.pages, status.has_notarised), (Some(1), 1, true));
        assert_eq!(shared.metrics.stale.get(), 2);
    }
}
