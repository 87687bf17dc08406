//! Restores a node from a verified backup.
//!
//! Existing files are never replaced, because they may be newer than the backup. The order of the
//! steps makes an interruption safe: first the configuration, then the database in one transaction
//! that also quarantines it, and the identity key last. A node on a new host therefore cannot use
//! its identity with an empty database, or without the files that revoke other nodes.
//!
//! A restore that copies the configuration keeps [`RESTORE_MARKER`] in the base directory until it
//! has finished. The node does not start while that file exists, and a repeated restore knows from
//! it that the configuration came from a backup and has yet to be checked.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_flow::App;
use quorate_identity::SecureHash;
use quorate_identity::node_keys::NODE_KEY_STORE;
use quorate_node::NodeError;
use quorate_node::control::{RESTORE_MARKER, check_not_running};
use quorate_node::cordapps::AppLoader;
use quorate_node::{IDENTITY_SETTING, NOTARY_SETTING};
use quorate_node_config::{DEFAULT_WAIT_INTERVAL, NodeConfiguration};
use quorate_node_flow_runner::applications::Applications;
use quorate_node_network::map::NETWORK_PARAMETERS_FILE;
use quorate_storage::{DatabaseUrl, Options, RestoreConditions, Store, migrate};

use super::Progress;
use super::error::{BackupError, FileContext as _};
use super::layout::{
    self, CONFIGURATION, DATABASE, EXTERNAL_CONFIGURATION, Identities, MAIN_CONFIGURATION, NETWORK,
    NOTARY_DATABASE,
};
use super::manifest::{self, Entry, Manifest};

/// A backup whose files match its manifest. To restore it, call
/// [`stage_configuration`](Self::stage_configuration), load the configuration, and call
/// [`restore`](Self::restore).
#[derive(Debug)]
pub struct Backup {
    root: PathBuf,
    manifest: Manifest,
}

/// The operator's choices for a restore.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreOptions {
    /// Whether a database that is not empty may be replaced.
    pub overwrite: bool,
    /// Whether the notary workers' shared database is restored instead of the node's own.
    pub shared_database: bool,
}

/// The result of a restore.
#[derive(Debug)]
pub struct RestoreReport {
    /// The URL of the restored database, without credentials.
    pub database: String,
    /// The number of files that were missing and have been restored.
    pub restored_files: usize,
    /// The files of the backup that were not restored and of which the node has no identical copy.
    pub skipped_files: Vec<PathBuf>,
    /// The command that lifts the quarantine.
    pub recovery_command: String,
}

/// The configuration files that were copied from a backup. They are removed again on drop, unless
/// the database has been restored.
#[derive(Debug, Default)]
pub struct StagedConfiguration {
    files: Vec<PathBuf>,
    /// The marker of the restore, if it is to be removed with the files.
    marker: Option<PathBuf>,
}

impl Drop for StagedConfiguration {
    fn drop(&mut self) {
        for file in self.files.iter().rev().chain(&self.marker) {
            let _ = fs::remove_file(file);
        }
    }
}

impl Backup {
    /// Reads the manifest of the backup in `directory`, and verifies the checksum of every file.
    ///
    /// # Errors
    /// Returns an error if the manifest is invalid, or a file is missing or damaged.
    pub fn verify(directory: &Path, progress: Progress<'_>) -> Result<Self, BackupError> {
        let manifest = Manifest::read(directory)?;
        let mut done = 0;
        let total = manifest.size();
        for entry in &manifest.files {
            let on_bytes = move |bytes| progress("Verifying the backup", done + bytes, total);
            let verified = io::copy(&mut entry.open(directory, &on_bytes)?, &mut io::sink());
            done += verified.on_file(&directory.join(&entry.name))?;
        }
        let root = directory.to_owned();
        Ok(Self { root, manifest })
    }

    /// Returns the description of the backup.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Creates `base_directory` if it is missing. If `configuration_file` is missing, copies it and
    /// its included files from the backup.
    ///
    /// # Errors
    /// Returns an error if a file cannot be copied, or belongs outside the main file's directory.
    pub fn stage_configuration(
        &self,
        base_directory: &Path,
        configuration_file: &Path,
    ) -> Result<StagedConfiguration, BackupError> {
        manifest::create_directories(base_directory).on_file(base_directory)?;
        let mut staged = StagedConfiguration::default();
        let marker = base_directory.join(RESTORE_MARKER);
        let was_interrupted = exists(&marker)?;
        let is_leftover = |entry: &Entry, path: &Path| {
            let is_copy = |bytes: Vec<u8>| SecureHash::sha256(&bytes) == entry.sha256;
            was_interrupted && manifest::read_small(path).is_ok_and(is_copy)
        };
        let main = self.manifest.entry(MAIN_CONFIGURATION);
        let is_staged = main.is_some_and(|main| is_leftover(main, configuration_file));
        if exists(configuration_file)? && !is_staged {
            return Ok(staged);
        }
        if self.entries(EXTERNAL_CONFIGURATION).next().is_some() {
            return Err(self.needs_review());
        }
        let included = self.entries(CONFIGURATION);
        let included = included.filter(|(_, entry)| entry.name != MAIN_CONFIGURATION);
        let mut files: Vec<_> = included
            .map(|(name, entry)| (entry, configuration_file.with_file_name(name)))
            .collect();
        // The main file comes last, so that an interrupted run is repeated.
        let main = self.required(MAIN_CONFIGURATION)?;
        files.push((main, configuration_file.to_owned()));
        if !exists(&marker)? {
            fail::fail_point!("restore::before_marker");
            manifest::create_file(&marker, &[]).on_file(&marker)?;
            fail::fail_point!("restore::after_marker");
        }
        staged.marker = Some(marker.clone());
        for (entry, path) in files {
            if self.copy_if_missing(entry, &path)? || is_leftover(entry, &path) {
                staged.files.push(path);
            }
        }
        Ok(staged)
    }

    /// Replaces the database that `configuration` names, leaves it quarantined, and restores the
    /// node's missing files.
    ///
    /// # Errors
    /// Returns an error, without replacing anything, if the node is running, has another identity,
    /// or has data that `options` does not allow to overwrite. After a failure to write a file, the
    /// database has been restored.
    pub async fn restore(
        &self,
        mut staged: StagedConfiguration,
        configuration: &NodeConfiguration,
        apps: &[Arc<dyn App>],
        options: RestoreOptions,
        progress: Progress<'_>,
    ) -> Result<RestoreReport, BackupError> {
        check_not_running(&configuration.base_directory)
            .map_err(|_| BackupError::Running(configuration.base_directory.clone()))?;
        self.check_staged(&staged, configuration)?;
        let identities = self.check_identity(configuration)?;
        let (entry, store_options, schemas, (owner_setting, owner)) = if options.shared_database {
            let shared = identities.shared_database(configuration);
            let (entry, (shared, service)) = self
                .manifest
                .entry(NOTARY_DATABASE)
                .zip(shared)
                .ok_or(BackupError::NoSharedDatabase)?;
            let owner = (NOTARY_SETTING, service);
            (entry, shared.shared_store_options(), Vec::new(), owner)
        } else {
            // The tables of packages follow afterwards, because the packages are in the backup.
            let mut kept = apps.to_vec();
            kept.retain(|app| {
                !configuration.cordapps.replace_built_in.iter().any(|it| it == app.name())
            });
            let installed = Applications::install(&kept).map_err(NodeError::from);
            let schemas = installed.map_err(Box::new)?.schemas;
            let store_options = configuration.database.store_options();
            let owner = (IDENTITY_SETTING, identities.legal.as_str());
            (self.required(DATABASE)?, store_options, schemas, owner)
        };
        let exclusion = &configuration.mutual_exclusion;
        let conditions = RestoreConditions {
            owner_setting,
            owner,
            lease_timeout: match exclusion.enabled {
                true => exclusion.wait_interval,
                false => DEFAULT_WAIT_INTERVAL,
            },
            overwrite: options.overwrite,
        };
        let recovery_command = recovery_command(configuration, &store_options);
        let reason =
            format!("the database was restored from the backup of {}", self.manifest.created_at);
        let on_bytes = |bytes| progress("Restoring the database", bytes, entry.size);
        let mut input = BufReader::new(entry.open(&self.root, &on_bytes)?);
        if let DatabaseUrl::Sqlite { path } = &store_options.url
            && let Some(directory) = path.parent()
        {
            manifest::create_directories(directory).on_file(directory)?;
        }
        let store = Store::connect(store_options, schemas).await?;
        let restored = store.restore(&mut input, conditions, &reason).await;
        if restored.is_ok()
            && !options.shared_database
            && let Err(error) = Box::pin(fill_package_tables(configuration, apps, &store)).await
        {
            let error = error.message_with_code();
            tracing::warn!(error, "run `quorate database migrate` after the restore");
        }
        store.close().await;
        restored?;
        let staged_count = std::mem::take(&mut staged.files).len();
        staged.marker = None;
        let (restored_files, skipped_files) = self.restore_files(configuration)?;
        remove_marker(&configuration.base_directory)?;
        Ok(RestoreReport {
            database: store.name().to_owned(),
            restored_files: staged_count + restored_files,
            skipped_files,
            recovery_command,
        })
    }

    /// Checks that a configuration from the backup makes the restore write only below the base
    /// directory, and that no other file was staged with it.
    fn check_staged(
        &self,
        staged: &StagedConfiguration,
        configuration: &NodeConfiguration,
    ) -> Result<(), BackupError> {
        if staged.files.is_empty() {
            return Ok(());
        }
        let canonical = |path: &PathBuf| path.canonicalize().ok();
        let used = configuration.findings.files.iter().filter_map(canonical);
        let used: BTreeSet<PathBuf> = used.collect();
        let is_used = |path| canonical(path).is_some_and(|path| used.contains(&path));
        let key_stores = layout::key_stores(configuration).into_iter();
        let mut written: Vec<PathBuf> = key_stores.map(|(_, path)| path).collect();
        let notary = configuration.notary.as_ref();
        let shared = notary.and_then(|notary| notary.shared_database.as_ref());
        for database in shared.into_iter().chain([&configuration.database]) {
            if let DatabaseUrl::Sqlite { path } = &database.url {
                written.push(path.clone());
            }
        }
        let base = &configuration.base_directory;
        let is_inside = |path: &PathBuf| layout::name_below(base, path).is_some();
        if staged.files.iter().all(is_used) && written.iter().all(is_inside) {
            return Ok(());
        }
        Err(self.needs_review())
    }

    /// Checks that the keys with which the node will run belong to the backup's identity.
    fn check_identity(&self, configuration: &NodeConfiguration) -> Result<Identities, BackupError> {
        let mut file = layout::node_key_store(configuration);
        if !exists(&file)? {
            let entry = self.required(&layout::certificates_name(NODE_KEY_STORE))?;
            file = self.root.join(&entry.name);
        }
        let identities = Identities::read(configuration, &file)?;
        if identities.legal != self.manifest.identity {
            return Err(BackupError::OtherIdentity {
                backup: self.manifest.identity.clone(),
                ours: identities.legal,
            });
        }
        Ok(identities)
    }

    /// Restores the missing network files and key stores. Returns their number, and the files of
    /// the backup of which the node still has no identical copy.
    fn restore_files(
        &self,
        configuration: &NodeConfiguration,
    ) -> Result<(usize, Vec<PathBuf>), BackupError> {
        let mut files = Vec::new();
        // An existing network map is kept as a whole, because node infos may have been removed from
        // it on purpose. The parameters come last, so that an interrupted run is repeated.
        let parameters = configuration.parameters_directory.join(NETWORK_PARAMETERS_FILE);
        if !exists(&parameters)? {
            for (name, entry) in self.entries(NETWORK) {
                files.extend(layout::network_path(configuration, name).map(|path| (entry, path)));
            }
            files.sort_by_key(|(_, path)| *path == parameters);
        }
        for (name, path) in layout::key_stores(configuration) {
            files.extend(self.manifest.entry(&name).map(|entry| (entry, path)));
        }
        let mut count = 0;
        for (entry, path) in files {
            count += usize::from(self.copy_if_missing(entry, &path)?);
        }

        let mut present = BTreeSet::new();
        for source in layout::sources(configuration)? {
            let bytes = manifest::read_small(&source.path);
            present.extend(bytes.map(|bytes| (source.name, SecureHash::sha256(&bytes))));
        }
        let skipped = self.manifest.files.iter().filter(|entry| {
            ![DATABASE, NOTARY_DATABASE].contains(&entry.name.as_str())
                && !present.contains(&(entry.name.clone(), entry.sha256))
        });
        let skipped = skipped.map(|entry| self.root.join(&entry.name));
        Ok((count, skipped.collect()))
    }

    /// Copies a file of the backup to `path`. Returns `false` if `path` exists.
    fn copy_if_missing(&self, entry: &Entry, path: &Path) -> Result<bool, BackupError> {
        if exists(path)? {
            return Ok(false);
        }
        fail::fail_point!("restore::before_file");
        manifest::create_file(path, &entry.read(&self.root)?).on_file(path)?;
        fail::fail_point!("restore::after_file");
        Ok(true)
    }

    /// Returns the entries whose names start with `prefix`, each with the rest of its name.
    fn entries(&self, prefix: &'static str) -> impl Iterator<Item = (&str, &Entry)> {
        let files = self.manifest.files.iter();
        files.filter_map(move |entry| Some((entry.name.strip_prefix(prefix)?, entry)))
    }

    fn required(&self, name: &str) -> Result<&Entry, BackupError> {
        let entry = self.manifest.entry(name);
        entry.ok_or(BackupError::Manifest("a required file is not listed"))
    }

    fn needs_review(&self) -> BackupError {
        BackupError::ConfigurationNeedsReview(self.root.clone())
    }
}

fn remove_marker(base_directory: &Path) -> Result<(), BackupError> {
    let marker = base_directory.join(RESTORE_MARKER);
    if exists(&marker)? {
        fail::fail_point!("restore::before_finish");
        fs::remove_file(&marker).on_file(&marker)?;
        manifest::sync_directory(base_directory).on_file(base_directory)?;
        fail::fail_point!("restore::after_finish");
    }
    Ok(())
}

fn exists(path: &Path) -> Result<bool, BackupError> {
    path.try_exists().on_file(path)
}

/// Returns the command that recovers the `restored` database. A database that holds spent states
/// needs a notary recovery, even if it is also the node's own.
fn recovery_command(configuration: &NodeConfiguration, restored: &Options) -> String {
    let holds_spent_states = configuration.holds_spent_states(restored);
    let subject = if holds_spent_states { "notary" } else { "node" };
    let arguments = &configuration.database.command_args;
    format!("quorate {subject} recover{arguments}")
}

/// Creates and fills the tables of the packages in a restored database.
async fn fill_package_tables(
    configuration: &NodeConfiguration,
    apps: &[Arc<dyn App>],
    store: &Store,
) -> Result<(), NodeError> {
    let loaded = AppLoader::new(configuration, apps)?.load(store).await?;
    let store = store.with_schemas(loaded.applications.schemas.clone())?;
    if migrate::check_backfilled(&store).await.is_err() {
        migrate::execute(&store).await?;
    }
    Ok(())
}
