//! Reads the spent states of any notary's database, for commands.
//!
//! A database notary has them in tables. A cluster's worker has only its history, and may be running
//! and using its own index.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use quorate_ledger::{StateRef, TxId};
use quorate_storage::{HistoryHead, Spends, SpentState, Store};
use tempfile::TempDir;

use super::index::{HistoryReader, Index, IndexError, OnProgress};

type Result<T> = std::result::Result<T, IndexError>;

/// A notary's spent states and notarised transactions, in key order. Its methods are those of
/// [`Store`] with the same names. It is cheap to clone.
#[derive(Clone)]
pub struct SpentReader(Source);

#[derive(Clone)]
enum Source {
    Tables(Store),
    History { index: Index, _directory: Arc<TempDir> },
}

impl SpentReader {
    /// Reads the tables of a database notary. The reads fail if `store` is a worker's database.
    pub fn in_tables(store: &Store) -> Self {
        Self(Source::Tables(store.clone()))
    }

    /// Reads any notary's database. A worker's history is first indexed in a temporary directory
    /// below `parent`, and later pages are not seen.
    ///
    /// # Errors
    /// Returns an error if the history is damaged or has a repeat, or if the database or the file
    /// system fails.
    pub async fn open(store: &Store, parent: &Path, progress: OnProgress<'_>) -> Result<Self> {
        let replica = store.notary_replica().await?;
        if replica.version == 0 {
            return Ok(Self::in_tables(store));
        }
        let directory = tempfile::Builder::new()
            .prefix("notary-index.temporary-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent);
        let directory = directory.map_err(|error| IndexError::Files {
            directory: parent.to_owned(),
            source: error.into(),
        })?;
        let index = Index::open(directory.path(), store, replica.head, progress).await?;
        Ok(Self(Source::History { index, _directory: Arc::new(directory) }))
    }

    /// Drops this handle without blocking the task. The last one deletes the temporary index.
    pub async fn close(self) {
        if let Source::History { index, _directory } = self.0 {
            index.close().await;
        }
    }

    /// Returns those of `states` that are spent, each with its consumer.
    pub async fn consumers(&self, states: &[StateRef]) -> Result<BTreeMap<StateRef, TxId>> {
        match &self.0 {
            Source::Tables(store) => Ok(store.consumers(states).await?),
            Source::History { index, .. } => index.consumers(states).await,
        }
    }

    /// Returns those of `transactions` that the notary has committed.
    pub async fn notarised(&self, transactions: &[TxId]) -> Result<BTreeSet<TxId>> {
        match &self.0 {
            Source::Tables(store) => Ok(store.notarised(transactions).await?),
            Source::History { index, .. } => index.notarised(transactions).await,
        }
    }

    /// Returns up to `limit` committed transactions and cancellations that follow `after`.
    pub async fn notarised_after(&self, after: Option<TxId>, limit: u32) -> Result<Vec<TxId>> {
        match &self.0 {
            Source::Tables(store) => Ok(store.notarised_after(after, limit).await?),
            Source::History { index, .. } => index.notarised_after(after, limit).await,
        }
    }

    /// Returns up to `limit` spent states that follow `after`.
    pub async fn spent_states(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<SpentState>> {
        match &self.0 {
            Source::Tables(store) => Ok(store.spent_states(after, limit).await?),
            Source::History { index, .. } => index.spent_states(after, limit).await,
        }
    }
}

/// Returns any notary's record of one state, or `None` if it is not spent. In a worker's database,
/// this scans the whole history, which is faster than indexing it.
///
/// # Errors
/// Returns an error if the history is damaged or spends `state` twice, or if the database fails.
pub async fn find_spent_state(
    store: &Store,
    state: &StateRef,
    progress: OnProgress<'_>,
) -> Result<Option<SpentState>> {
    let replica = store.notary_replica().await?;
    if replica.version == 0 {
        return Ok(store.spent_state(state).await?);
    }
    let request_of = |spends: &Spends, tx: TxId| {
        let row = spends.transactions.iter().find(|row| row.tx == tx)?;
        Some((row.requester.parse().ok()?, row.committed_at))
    };
    let mut found: Option<SpentState> = None;
    scan(store, replica.head, progress, |spends| {
        for &(_, second) in spends.states.iter().filter(|(spent, _)| spent == state) {
            if let Some(SpentState { consumed_by: first, .. }) = found {
                return Err(IndexError::DoubleSpend { state: *state, first, second });
            }
            let request = request_of(spends, second);
            found = Some(SpentState { state: *state, consumed_by: second, request });
        }
        Ok(())
    })
    .await?;
    // A migration puts the transactions in other pages than their states.
    if let Some(SpentState { consumed_by, request: request @ None, .. }) = &mut found {
        scan(store, replica.head, progress, |spends| {
            *request = request.take().or_else(|| request_of(spends, *consumed_by));
            Ok(())
        })
        .await?;
    }
    Ok(found)
}

/// Calls `visit` for each page up to `end`.
async fn scan(
    store: &Store,
    end: HistoryHead,
    progress: OnProgress<'_>,
    mut visit: impl FnMut(&Spends) -> Result<()>,
) -> Result<()> {
    let mut reader = HistoryReader { store, position: HistoryHead::EMPTY, end };
    while let Some(pages) = reader.next().await? {
        progress("Searching the history (pages)", reader.position.pages, end.pages);
        pages.iter().try_for_each(|page| visit(&page.spends))?;
    }
    Ok(())
}
