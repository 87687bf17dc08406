//! The node's current or last job, which is stored as one setting.

use std::path::PathBuf;
use std::time::Duration;

use quorate_ledger::Timestamp;
use quorate_storage::{ArchiveFile, Error, Store, UnitOfWork};
use serde::{Deserialize, Serialize};

use crate::error::{ArchiveError, Result};

const SETTING: &str = "archiveJob";

/// How long the schedule leaves imported history in the database, for the member or the flow that needs it.
const IMPORT_PROTECTION: Duration = Duration::from_secs(7 * 86_400);

/// A request to the node, with its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Job {
    /// The time of the request, by the database's clock. It identifies the job.
    pub submitted_at: Timestamp,
    /// What the node is to do.
    pub task: Task,
    /// The number of the last archive file of earlier jobs.
    last_file: u64,
    /// When an instance last reported work on an import, which may be this job.
    last_import: Option<Timestamp>,
    /// How far the node has come.
    pub state: JobState,
}

/// The work of a [`Job`]. Its paths are absolute, and refer to the instance that runs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Task {
    /// Moves unneeded history to new files.
    Archive {
        /// The existing directory for the files.
        directory: PathBuf,
        /// History from this time on stays.
        cutoff: Timestamp,
    },
    /// Puts archived history back.
    Import {
        /// The archive files, in any order.
        files: Vec<PathBuf>,
    },
}

/// The state of a [`Job`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum JobState {
    /// No instance has started the job yet.
    Waiting,
    /// An instance runs the job, or did so until it stopped.
    Running(Progress),
    /// The history is archived.
    Archived {
        /// The number of transactions that have stayed in the database, without those of later flows.
        kept: u64,
    },
    /// The files are imported.
    Imported {
        /// The number of transactions that the last attempt has restored.
        transactions: u64,
        /// The number of transactions that it has left out, because they are forged or descend from a forgery.
        forgeries: u64,
    },
    /// The job has ended with this error. What it has done until then remains.
    Failed(String),
    /// The operator has ended the job. What it has done until then remains.
    Cancelled,
}

/// The current stage of a running job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The description of the stage.
    pub stage: String,
    /// The number of its finished items.
    pub done: u64,
    /// The number of all its items, or 0 if that is unknown.
    pub total: u64,
}

impl Job {
    /// Returns the current or last job.
    pub async fn load(store: &Store) -> std::result::Result<Option<Self>, Error> {
        Ok(Self::load_with_text(store).await?.map(|(job, _)| job))
    }

    /// Also returns the stored text, which a replacement must expect. Encoding the job again may give
    /// another text, because another release may have stored it.
    pub(crate) async fn load_with_text(
        store: &Store,
    ) -> std::result::Result<Option<(Self, String)>, Error> {
        let Some(text) = store.setting(SETTING).await? else { return Ok(None) };
        let job = serde_json::from_str::<Self>(&text).ok();
        Ok(job.map(|job| (job, text)))
    }

    /// Asks the node to perform `task`. A stopped node begins when it starts.
    ///
    /// # Errors
    /// Returns [`ArchiveError::Busy`] if a job is unfinished, or an error if the database fails or is
    /// quarantined.
    pub async fn submit(store: &Store, task: Task) -> Result<Self> {
        let stored = store.setting(SETTING).await?;
        let last = stored.as_deref().and_then(|text| serde_json::from_str::<Self>(text).ok());
        if last.as_ref().is_some_and(|job| !job.is_finished()) {
            return Err(ArchiveError::Busy);
        }
        let job = Self {
            submitted_at: store.now().await?,
            task,
            last_import: last.and_then(|job| job.last_import),
            last_file: store.last_archive_number().await?,
            state: JobState::Waiting,
        };
        match store.replace_setting(SETTING, stored, job.encode()?).await? {
            true => Ok(job),
            false => Err(ArchiveError::Busy),
        }
    }

    /// Submits the task of a maintenance window. Returns `false` if the last job is unfinished, or if
    /// history was imported in the last seven days.
    ///
    /// # Errors
    /// Returns an error if the database fails.
    pub async fn submit_scheduled(store: &Store, task: Task) -> Result<bool> {
        if let Some(last_import) = Self::load(store).await?.and_then(|job| job.last_import)
            && store.now().await?.since(last_import) < IMPORT_PROTECTION
        {
            return Ok(false);
        }
        match Self::submit(store, task).await {
            Err(ArchiveError::Busy) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Ends the unfinished job, and returns whether there was one. The instance stops within seconds.
    ///
    /// # Errors
    /// Returns an error if the database fails or is quarantined.
    pub async fn cancel(store: &Store) -> Result<bool> {
        while let Some((job, text)) = Self::load_with_text(store).await?
            && !job.is_finished()
        {
            let cancelled = Self { state: JobState::Cancelled, ..job }.encode()?;
            if store.replace_setting(SETTING, Some(text), cancelled).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the job has ended, successfully or not.
    pub fn is_finished(&self) -> bool {
        !matches!(self.state, JobState::Waiting | JobState::Running(_))
    }

    /// Returns the files into which this job, or a later one, has pruned history.
    pub async fn files(&self, store: &Store) -> std::result::Result<Vec<ArchiveFile>, Error> {
        store.archive_files(self.last_file).await
    }

    /// Returns this job with the state that an instance reports at `now`.
    pub(crate) fn with_report(&self, state: JobState, now: Timestamp) -> Self {
        let last_import = match self.task {
            Task::Import { .. } => Some(now),
            Task::Archive { .. } => self.last_import,
        };
        Self { state, last_import, ..self.clone() }
    }

    /// Returns a unit of work that stores this job, if the stored text is still `expected`.
    pub(crate) fn unit_replacing(&self, expected: String) -> Result<UnitOfWork> {
        let mut unit = UnitOfWork::setting(SETTING, Some(self.encode()?));
        unit.expected_settings.push((SETTING.to_owned(), Some(expected)));
        Ok(unit)
    }

    fn encode(&self) -> Result<String> {
        serde_json::to_string(self).map_err(|_| ArchiveError::InvalidPath)
    }
}
