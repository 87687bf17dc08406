//! The index of a worker's spent states and notarised transactions (decision 0067).
//!
//! The index is derived from the history in the worker's database, and is neither synced nor backed
//! up. An [`Index`] exists only after its files have passed all checks and contain the whole history.
//! After any later error, it must be opened again, which usually rebuilds it. `tree` has the files.

mod summary;
mod tables;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_ledger::{StateRef, TxId};
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_storage::{HistoryHead, HistoryPage, KnownSpends, SpentState, Store};
use tokio::sync::watch;

use self::tree::{Tree, TreeError};

/// The name of the index in a worker's base directory.
pub const INDEX_DIRECTORY: &str = "notary-index";

/// The maximum number of pages in one query.
const MAX_READ_PAGES: u64 = 1_000;

/// How often an idle worker checks its tables, so that its health shows damage before a request does.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

const DIVERGED_REMEDY: &str = "there may be more repeats; keep the database for analysis, give the \
     worker an empty one, and restore only a snapshot of a worker that is serving";

/// Receives the name of a stage, the number of its finished items, and their total number.
pub type OnProgress<'a> = &'a (dyn Fn(&str, u64, u64) + Sync);

/// The reason why a notary's spent states cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The files of the index cannot be read or written, or have failed a check.
    #[error("cannot use the index of spent states in {}", .directory.display())]
    Files {
        /// The directory of the index.
        directory: PathBuf,
        /// The cause of the failure.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A page of the history is missing, malformed, or does not match the hash chain.
    #[error(
        "the history in the database is damaged, at page {page} or soon after it; keep the database \
         for analysis, and give the worker an empty one"
    )]
    DamagedHistory {
        /// The first page that could not be verified.
        page: u64,
    },
    /// The history has a valid hash chain, but spends a state twice.
    #[error(
        "the history in the database spends {state} twice, in {first} and in {second}, so the \
         notary may have signed a double spend; {DIVERGED_REMEDY}"
    )]
    DoubleSpend {
        /// One of the states that are spent twice.
        state: StateRef,
        /// The transaction that spent it first.
        first: TxId,
        /// The transaction that spent it again.
        second: TxId,
    },
    /// The history has a valid hash chain, but contains a transaction twice.
    #[error("the history in the database records the transaction {0} twice; {DIVERGED_REMEDY}")]
    RepeatedTransaction(TxId),
    /// The database cannot be read.
    #[error(transparent)]
    Store(#[from] quorate_storage::Error),
}

type Result<T> = std::result::Result<T, IndexError>;

fn files_error(directory: &Path, error: TreeError) -> IndexError {
    IndexError::Files { directory: directory.to_owned(), source: error.into() }
}

/// Returns up to `limit` pages after the first `after`, without verifying their digests.
async fn read_pages(store: &Store, after: u64, limit: u64) -> Result<Vec<HistoryPage>> {
    match store.notary_history(after, limit.min(MAX_READ_PAGES) as u32).await {
        Err(quorate_storage::Error::Corrupt { .. }) => {
            Err(IndexError::DamagedHistory { page: after + 1 })
        }
        pages => Ok(pages?),
    }
}

/// Reads a history in order, and verifies its hash chain.
pub(super) struct HistoryReader<'a> {
    pub(super) store: &'a Store,
    /// The head after the pages that were read so far.
    pub(super) position: HistoryHead,
    /// The head at which to stop. A running worker adds pages after it.
    pub(super) end: HistoryHead,
}

impl HistoryReader<'_> {
    /// Returns the next pages, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<HistoryPage>>> {
        if self.position == self.end {
            return Ok(None);
        }
        let limit = self.end.pages.saturating_sub(self.position.pages);
        let pages = read_pages(self.store, self.position.pages, limit).await?;
        if pages.is_empty() {
            let page = self.end.pages.min(self.position.pages + 1);
            return Err(IndexError::DamagedHistory { page });
        }
        for page in &pages {
            self.position = self.position.after(&page.spends);
            if page.head != self.position {
                return Err(IndexError::DamagedHistory { page: self.position.pages });
            }
        }
        Ok(Some(pages))
    }
}

/// A handle to an index that contains the whole history. It is cheap to clone. Its methods are
/// cancellation-safe, except for [`append`](Self::append).
#[derive(Clone)]
pub(super) struct Index(Arc<Opened>);

struct Opened {
    tree: Tree,
    directory: PathBuf,
    /// The text of the latest error.
    failure: watch::Sender<Option<String>>,
}

impl Index {
    /// Opens the index in `directory`, and adds the pages of `store` up to `end`. Rebuilds an index
    /// that is damaged, or is not a prefix of that history.
    pub(super) async fn open(
        directory: &Path,
        store: &Store,
        end: HistoryHead,
        progress: OnProgress<'_>,
    ) -> Result<Self> {
        let index = match Self::open_prefix(directory, store, end).await {
            Err(error) if needs_rebuild(&error) => {
                let error = error_chain(&error);
                tracing::warn!(error, "the index of spent states has failed a check");
                Self::open_prefix(directory, store, end).await?
            }
            opened => opened?,
        };
        let caught_up = index.catch_up(store, end, progress).await;
        index.close_on_error(caught_up).await
    }

    async fn open_prefix(directory: &Path, store: &Store, end: HistoryHead) -> Result<Self> {
        let path = directory.to_owned();
        let opened = blocking("opening the index of spent states", move || Tree::open(&path)).await;
        let tree = opened.unwrap_or_else(|panic| Err(panic.into()));
        let index = Self(Arc::new(Opened {
            tree: tree.map_err(|error| files_error(directory, error))?,
            directory: directory.to_owned(),
            failure: watch::Sender::default(),
        }));
        let checked = index.check_prefix(store, end).await;
        index.close_on_error(checked).await
    }

    async fn check_prefix(&self, store: &Store, end: HistoryHead) -> Result<()> {
        let head = self.history();
        if head == HistoryHead::EMPTY {
            return Ok(());
        }
        let last = read_pages(store, head.pages.saturating_sub(1), 1).await?;
        if head.pages > end.pages || last.first().is_none_or(|page| page.head != head) {
            let other = TreeError::Invalid("it is ahead of the database, or has another history");
            return self.run(|_| Err(other)).await;
        }
        Ok(())
    }

    async fn catch_up(
        &self,
        store: &Store,
        end: HistoryHead,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let mut reader = HistoryReader { store, position: self.history(), end };
        while let Some(pages) = reader.next().await? {
            progress("Indexing the spent states (pages)", self.history().pages, end.pages);
            self.check_no_repeat(&pages).await?;
            self.append(pages).await?;
        }
        Ok(())
    }

    /// Fails if `pages` repeat a state or a transaction. A new entry would hide the earlier one.
    async fn check_no_repeat(&self, pages: &[HistoryPage]) -> Result<()> {
        let mut states = BTreeMap::new();
        for &(state, second) in pages.iter().flat_map(|page| &page.spends.states) {
            if let Some(first) = states.insert(state, second) {
                return Err(IndexError::DoubleSpend { state, first, second });
            }
        }
        let mut spent = self.consumers(&Vec::from_iter(states.keys().copied())).await?;
        if let Some((state, first)) = spent.pop_first() {
            return Err(IndexError::DoubleSpend { state, first, second: states[&state] });
        }
        let mut transactions = BTreeSet::new();
        for row in pages.iter().flat_map(|page| &page.spends.transactions) {
            if !transactions.insert(row.tx) {
                return Err(IndexError::RepeatedTransaction(row.tx));
            }
        }
        let mut notarised = self.notarised(&Vec::from_iter(transactions)).await?;
        notarised.pop_first().map_or(Ok(()), |tx| Err(IndexError::RepeatedTransaction(tx)))
    }

    async fn close_on_error(self, result: Result<()>) -> Result<Self> {
        match result {
            Ok(()) => Ok(self),
            Err(error) => {
                self.close().await;
                Err(error)
            }
        }
    }

    /// Drops this handle outside the async executor, because the last one waits for a compaction.
    pub(super) async fn close(self) {
        if let Err(error) = blocking("closing the index of spent states", || drop(self)).await {
            tracing::warn!(%error, "cannot close the index of spent states");
        }
    }

    /// Runs `work` on a thread that may block. Every use of the files passes through here, so that
    /// no failure goes unnoticed.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Tree) -> std::result::Result<T, TreeError> + Send + 'static,
    ) -> Result<T> {
        let opened = Arc::clone(&self.0);
        let finished = blocking("using the index of spent states", move || {
            let value = work(&opened.tree)?;
            opened.tree.check_tables()?;
            Ok(value)
        });
        let result = finished.await.unwrap_or_else(|panic| Err(panic.into()));
        let error: TreeError = match result {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if !error.may_be_intact() {
            let opened = Arc::clone(&self.0);
            let mark = move || opened.tree.mark_for_rebuild();
            let _ = blocking("marking the index of spent states", mark).await;
        }
        let Opened { directory, failure, .. } = &*self.0;
        let error = files_error(directory, error);
        failure.send_replace(Some(error_chain(&error)));
        Err(error)
    }

    /// Waits until a call through any handle or a periodic check has failed, and returns the text of
    /// its error.
    pub(super) async fn failure(&self) -> String {
        let mut failure = self.0.failure.subscribe();
        loop {
            if let Some(reason) = failure.borrow_and_update().clone() {
                return reason;
            }
            if tokio::time::timeout(IDLE_CHECK_INTERVAL, failure.changed()).await.is_err() {
                // `run` checks the tables, and publishes its error.
                let _ = self.run(|_| Ok(())).await;
            }
        }
    }

    fn history(&self) -> HistoryHead {
        self.0.tree.head().history
    }

    /// Returns whether the history has anything other than cancellations.
    pub(super) fn has_notarised(&self) -> bool {
        self.0.tree.head().has_notarised()
    }

    /// Adds the next pages of the history. The database must have committed them.
    pub(super) async fn append(&self, pages: Vec<HistoryPage>) -> Result<()> {
        if pages.is_empty() {
            return Ok(());
        }
        self.run(move |tree| tree.append(&pages)).await
    }

    /// Returns what decisions on `transactions` and `states` depend on.
    pub(super) async fn read(
        &self,
        transactions: Vec<TxId>,
        states: Vec<StateRef>,
    ) -> Result<KnownSpends> {
        if transactions.is_empty() && states.is_empty() {
            return Ok(KnownSpends::default());
        }
        self.run(move |tree| {
            Ok(KnownSpends::new(tree.notarised(&transactions)?, tree.consumers(&states)?))
        })
        .await
    }

    /// Like [`Store::consumers`].
    pub(super) async fn consumers(&self, states: &[StateRef]) -> Result<BTreeMap<StateRef, TxId>> {
        let states = states.to_vec();
        self.run(move |tree| tree.consumers(&states)).await
    }

    /// Like [`Store::notarised`].
    pub(super) async fn notarised(&self, transactions: &[TxId]) -> Result<BTreeSet<TxId>> {
        let transactions = transactions.to_vec();
        self.run(move |tree| tree.notarised(&transactions)).await
    }

    /// Like [`Store::notarised_after`].
    pub(super) async fn notarised_after(
        &self,
        after: Option<TxId>,
        limit: u32,
    ) -> Result<Vec<TxId>> {
        self.run(move |tree| tree.notarised_after(after, limit)).await
    }

    /// Like [`Store::spent_states`].
    pub(super) async fn spent_states(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<SpentState>> {
        self.run(move |tree| tree.spent_states(after, limit)).await
    }
}

fn needs_rebuild(error: &IndexError) -> bool {
    matches!(error, IndexError::Files { source, .. }
        if !matches!(source.downcast_ref(), Some(TreeError::Locked)))
}

/// Brings the index of the stopped worker in `base_directory` up to date with its database.
///
/// # Errors
/// Returns an error if the worker is running, if its history is damaged or has a repeat, or if the
/// database or the file system fails.
pub async fn build_index(
    store: &Store,
    base_directory: &Path,
    progress: OnProgress<'_>,
) -> Result<()> {
    let end = store.notary_replica().await?.head;
    let directory = base_directory.join(INDEX_DIRECTORY);
    Index::open(&directory, store, end, progress).await?.close().await;
    Ok(())
}
