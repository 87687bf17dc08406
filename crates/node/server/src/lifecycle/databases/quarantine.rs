//! Keeps an instance from serving on a database that has lost commits.
//!
//! The store keeps the evidence and the quarantine flag (see [`Store::verify`]). This module
//! applies them to the node's own database and to the notary workers' shared one. An instance calls
//! it before and after it acquires the lease, and polls it in every role.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::PublicKey;
use quorate_node_keys::describe_owner;
use quorate_runtime::Tasks;
use quorate_storage::{CommitError, Error as StoreError, Protection, Store, UnitOfWork};
use tokio::time::{sleep, timeout};

use super::connections::hold_connections;
use super::seal::{SealFile, check_not_migrated};
use crate::error::NodeError;
use crate::lifecycle::notary::NOTARY_MARK;
use crate::lifecycle::prepared::{IDENTITY_SETTING, PreparedNode};

/// The high-water mark of the node's own database, in the base directory.
pub const NODE_MARK: &str = "high-water-mark";

/// The setting with the number and the signing key of the node's key succession at its last recovery.
const SIGNING_KEY_SETTING: &str = "signingKey";

const NEW_KEY_REASON: &str = "the node has a new identity key, so the witnesses under its old key can \
    no longer show a rollback, and a thief may have spent its states";

/// The reason of the quarantine during `quorate node recover --fetch-only`.
pub const FETCH_ONLY_REASON: &str =
    "`quorate node recover --fetch-only` is running or was interrupted";

/// How often the high-water marks are synced to disk.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// How often an active or read-only instance checks its databases. Every write also checks.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout of such a check. A silently dropped connection must not block the next one.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// One of the databases that a node can have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Database {
    Own,
    SharedNotary,
}

/// How this instance's signing key relates to the one under which the database was last recovered.
#[derive(PartialEq, Eq)]
enum KeyStatus {
    Recorded,
    Replaced,
    /// No known key succession has granted it. The instance may have a request that was superseded.
    NotGranted,
    New,
}

/// Returns the remedy for a quarantine with `reason`, given the `usual` one for its database.
pub(crate) fn remedy_for(reason: &str, usual: &'static str) -> &'static str {
    match reason {
        FETCH_ONLY_REASON => {
            "wait for that command, or run it again. Without --fetch-only, it would end the \
             unfinished flows"
        }
        _ => usual,
    }
}

impl PreparedNode {
    /// Opens the high-water marks. A command only reads them.
    pub(crate) async fn open_marks(&mut self, is_command: bool) -> Result<(), NodeError> {
        let directory = &self.configuration.base_directory;
        let protection = Protection {
            mark: directory.join(NODE_MARK),
            instance: self.instance_info.instance.clone(),
            owner_setting: IDENTITY_SETTING,
            owner: describe_owner(&self.keys),
            holds_spent_states: self.holds_spent_states(Database::Own),
            is_command,
        };
        let protected = self.store.clone().protect(protection).await;
        self.store = protected.map_err(NodeError::Mark)?;
        if let Some(shared) = &mut self.notary_database {
            let protection = shared.protection(directory.join(NOTARY_MARK), is_command);
            let protected = shared.store.clone().protect(protection).await;
            shared.store = protected.map_err(NodeError::Mark)?;
        }
        Ok(())
    }

    /// Opens the high-water marks of an instance, and spawns the tasks that sync them.
    /// With high availability, also keeps the connections for a takeover open.
    pub(crate) async fn protect_databases(&mut self, tasks: &Tasks) -> Result<(), NodeError> {
        self.open_marks(false).await?;
        for (_, store) in self.databases() {
            if self.configuration.mutual_exclusion.enabled {
                hold_connections(store, self.configuration.writers(), tasks);
            }
            let store = store.clone();
            let shutdown = tasks.shutdown().clone();
            tasks.spawn("high-water mark", async move {
                while shutdown.run(sleep(SYNC_INTERVAL)).await.is_some() {
                    // After a failure, the next commit or check retries and reports the error.
                    let _ = store.sync_mark().await;
                }
            });
        }
        Ok(())
    }

    /// Checks that each database is this node's, has lost no known commit and is not quarantined.
    /// Raises the high-water marks to the latest commits. Cancellation-safe.
    pub(crate) async fn verify_databases(&self) -> Result<(), NodeError> {
        check_not_migrated(&self.configuration)?;
        for (database, store) in self.databases() {
            let verified = store.verify().await;
            if matches!(verified, Err(StoreError::NotarySealed))
                && let Err(error) = SealFile::of(&self.configuration.base_directory).create()
            {
                tracing::warn!(%error, "cannot record the notary's seal in the base directory");
            }
            verified.map_err(|error| self.describe(database, error))?;
        }
        match self.key_status().await? {
            KeyStatus::Recorded => Ok(()),
            KeyStatus::Replaced => Err(NodeError::KeyReplaced),
            // The flag would also stop the instances that have the granted key.
            KeyStatus::NotGranted => Err(NodeError::KeyNotGranted),
            KeyStatus::New => {
                if !self.configuration.read_only {
                    self.store.quarantine(NEW_KEY_REASON).await?;
                }
                Err(self.quarantined(NEW_KEY_REASON.to_owned()))
            }
        }
    }

    /// Returns whether the node has replaced its identity key since the last recovery.
    pub async fn needs_recovery_for_new_key(&self) -> Result<bool, StoreError> {
        Ok(self.key_status().await? == KeyStatus::New)
    }

    async fn key_status(&self) -> Result<KeyStatus, StoreError> {
        let setting = self.store.setting(SIGNING_KEY_SETTING).await?;
        let first = || (0, self.keys.owning_key().clone());
        let (recorded_number, recorded_key): (u32, PublicKey) =
            setting.and_then(|it| serde_json::from_str(&it).ok()).unwrap_or_else(first);
        Ok(match self.key_number() {
            _ if recorded_key == *self.keys.legal_identity().key().public() => KeyStatus::Recorded,
            Some(number) if number < recorded_number => KeyStatus::Replaced,
            Some(_) => KeyStatus::New,
            None => KeyStatus::NotGranted,
        })
    }

    /// Returns the number of the known key succession that has granted the signing key, or 0 for the first.
    fn key_number(&self) -> Option<u32> {
        if self.keys.replaced().is_empty() {
            return Some(0);
        }
        let key = self.keys.legal_identity().key().public();
        let network = self.network.borrow();
        let mut all = network.key_successions().as_slice().iter().map(|it| it.content());
        all.find(|it| it.signing_key == *key).map(|it| it.number)
    }

    /// Adds to `unit` that a recovery has reset the database under the current identity key.
    pub(crate) fn record_key(&self, unit: &mut UnitOfWork) {
        if let Some(number @ 1..) = self.key_number() {
            let value = serde_json::json!([number, self.keys.legal_identity().key().public()]);
            unit.settings.push((SIGNING_KEY_SETTING.to_owned(), Some(value.to_string())));
        }
    }

    /// Makes the high-water marks durable.
    pub(crate) async fn sync_marks(&self) -> Result<(), NodeError> {
        for (_, store) in self.databases() {
            store.sync_mark().await.map_err(NodeError::Mark)?;
        }
        Ok(())
    }

    /// Polls the databases for an active instance, and returns the reason once it must stop. An
    /// outage is left to the lease renewal and the writer.
    pub(crate) async fn watch_databases(&self) -> NodeError {
        // An outage of one database must not delay the checks of the other.
        let own = self.watch(Database::Own, &self.store);
        let Some(shared) = &self.notary_database else {
            return own.await;
        };
        tokio::select! {
            error = own => error,
            error = self.watch(Database::SharedNotary, &shared.store) => error,
        }
    }

    async fn watch(&self, database: Database, store: &Store) -> NodeError {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Ok(Err(error)) = timeout(CHECK_TIMEOUT, store.verify()).await
                && !error.is_transient()
            {
                return self.describe(database, error);
            }
        }
    }

    /// Returns the real cause of an active instance's failure. A rollback or a swap of the database
    /// can first appear as a lost lease or as a failed write.
    pub(crate) async fn diagnose(&self, failure: Arc<NodeError>) -> Arc<NodeError> {
        if matches!(*failure, NodeError::Quarantined { .. } | NodeError::LeaseNotRenewed { .. }) {
            return failure;
        }
        let is_sealed = matches!(&*failure, NodeError::Commit(CommitError::Fenced(cause)) if matches!(**cause, StoreError::NotarySealed));
        match timeout(CHECK_TIMEOUT, self.verify_databases()).await {
            Ok(Err(
                cause @ (NodeError::Quarantined { .. }
                | NodeError::NotarySealed
                | NodeError::IdentityMismatch { .. }
                | NodeError::NotaryMismatch { .. }),
            )) => Arc::new(cause),
            // A member's retirement witness has stopped a copy whose database has no seal.
            _ if is_sealed => Arc::new(NodeError::NotarySealed),
            _ => failure,
        }
    }

    /// Returns the error for a quarantine of the node's own database.
    pub(crate) fn quarantined(&self, reason: String) -> NodeError {
        self.describe(Database::Own, StoreError::Quarantined { reason })
    }

    fn databases(&self) -> Vec<(Database, &Store)> {
        let mut databases = vec![(Database::Own, &self.store)];
        if let Some(shared) = &self.notary_database {
            databases.push((Database::SharedNotary, &shared.store));
        }
        databases
    }

    fn holds_spent_states(&self, database: Database) -> bool {
        let own = self.configuration.database.store_options();
        database == Database::SharedNotary || self.configuration.holds_spent_states(&own)
    }

    pub(crate) fn quarantine_remedy(&self, database: Database) -> &'static str {
        if self.holds_spent_states(database) {
            "run `quorate notary recover`, or bring back the latest copy of the database"
        } else if self.has_reset_worker() {
            "this worker has already reset its database once; stop any process that runs from a \
             copy of its directory, and then restart the worker"
        } else if self.configuration.notary_ordering().is_some() {
            "a worker of a notary cluster recovers by itself, once after each start; a \
             worker that has held vault states needs `quorate node recover`, and so does one on \
             which that command was interrupted"
        } else if self.configuration.database.auto_recover_after.is_some() {
            "run `quorate node recover`, or bring back the latest copy of the database. After a \
             loss of commits, database.autoRecoverAfter starts a recovery that cannot be undone, \
             unless the previous one is unacknowledged. It starts none after `quorate node restore`, \
             for an empty database, or if only a peer has reported the loss"
        } else {
            "run `quorate node recover`, or bring back the latest copy of the database"
        }
    }

    fn describe(&self, database: Database, error: StoreError) -> NodeError {
        match (error, database) {
            (StoreError::Quarantined { reason }, _) => NodeError::Quarantined {
                database: match database {
                    Database::Own => "the database",
                    Database::SharedNotary => "the notary workers' shared database",
                },
                remedy: remedy_for(&reason, self.quarantine_remedy(database)),
                reason,
            },
            (StoreError::OtherOwner { database, ours }, Database::Own) => {
                NodeError::IdentityMismatch { database, ours }
            }
            (StoreError::OtherOwner { database, ours }, Database::SharedNotary) => {
                NodeError::NotaryMismatch { database, ours }
            }
            (StoreError::NotarySealed, _) => NodeError::NotarySealed,
            (error @ StoreError::Mark { .. }, _) => NodeError::Mark(error),
            (error, Database::Own) => NodeError::Store(error),
            (error, Database::SharedNotary) => NodeError::NotaryStore(error),
        }
    }
}
