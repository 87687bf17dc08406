//! Backs up a node to a directory, and restores it from one.
//!
//! A backup holds one snapshot of each database, the node's configuration, keys and network files,
//! and a manifest with their checksums. It leaves out the high-water mark, which is evidence of the
//! node's progress that must survive a restore. Fetching what the node did after the backup is left
//! to the recovery commands.
//!
//! `layout` decides which files belong to a node, and `manifest` reads and writes them with their
//! checksums. Start reading at [`back_up`] and [`Backup`]. The functions block the calling thread
//! on file I/O, so they are meant for commands.

mod error;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod layout;
mod manifest;
mod restore;

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quorate_node::{IDENTITY_SETTING, NODE_MARK, NOTARY_MARK, NOTARY_SETTING};
use quorate_node_config::NodeConfiguration;
use quorate_runtime::Clock;
use quorate_storage::{DatabaseUrl, Options, Store};

pub use self::error::BackupError;
use self::error::FileContext as _;
use self::layout::{DATABASE, Identities, NOTARY_DATABASE};
pub use self::manifest::Manifest;
use self::manifest::{Checksummed, Entry, FORMAT_VERSION, PRIVATE_DIRECTORY_MODE};
pub use self::restore::{Backup, RestoreOptions, RestoreReport, StagedConfiguration};

/// Receives a description of the current step, the work done in it, and the step's total work.
pub type Progress<'a> = &'a dyn Fn(&'static str, u64, u64);

/// Writes a backup of a running or stopped node to the new directory `destination`, which only its
/// owner can access. The directory appears under that name only when it is complete and durable.
///
/// # Errors
/// Returns an error if `destination` exists, if the database does not belong to the node's keys, or
/// if a database or file fails.
pub async fn back_up(
    configuration: &NodeConfiguration,
    destination: &Path,
    release: &str,
    clock: &Clock,
    progress: Progress<'_>,
) -> Result<Manifest, BackupError> {
    let destination = std::path::absolute(destination).on_file(destination)?;
    let (Some(parent), Some(name), Err(_)) =
        (destination.parent(), destination.file_name(), fs::symlink_metadata(&destination))
    else {
        return Err(BackupError::Exists(destination.clone()));
    };
    let identities = Identities::read(configuration, &layout::node_key_store(configuration))?;
    let partial = tempfile::Builder::new()
        .prefix(&format!("{}.partial-", name.display()))
        .permissions(Permissions::from_mode(PRIVATE_DIRECTORY_MODE))
        .tempdir_in(parent)
        .on_file(parent)?;
    let root = partial.path();
    let created_at = clock.rfc3339();

    let mut files = Vec::new();
    let sources = layout::sources(configuration)?;
    for (source, done) in sources.iter().zip(1..) {
        match manifest::read_small(&source.path) {
            Ok(bytes) => files.push(Entry::create(root, &source.name, &bytes)?),
            Err(error) if source.is_optional && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).on_file(&source.path),
        }
        progress("Copying files", done, sources.len() as u64);
    }
    let options = configuration.database.store_options();
    let owner = (IDENTITY_SETTING, identities.legal.as_str());
    let on_rows = |done, total| progress("Copying the database", done, total);
    files.push(dump(options, owner, root, DATABASE, on_rows).await?);
    if let Some((shared, service)) = identities.shared_database(configuration) {
        let options = shared.shared_store_options();
        let owner = (NOTARY_SETTING, service);
        let on_rows = |done, total| progress("Copying the shared database", done, total);
        files.push(dump(options, owner, root, NOTARY_DATABASE, on_rows).await?);
    }

    let manifest = Manifest {
        version: FORMAT_VERSION,
        release: release.to_owned(),
        created_at,
        identity: identities.legal,
        files,
    };
    fail::fail_point!("backup::before_manifest");
    manifest.write(root)?;
    fail::fail_point!("backup::after_manifest");
    fail::fail_point!("backup::before_rename");
    fs::rename(root, &destination).on_file(&destination)?;
    fail::fail_point!("backup::after_rename");
    let _ = partial.keep();
    manifest::sync_directory(parent).on_file(parent)?;
    Ok(manifest)
}

/// Returns why a backup of the node may lack transactions: one of its databases is quarantined, or lacks
/// a commit of its high-water mark.
///
/// # Errors
/// Returns an error if a database or a mark cannot be read.
pub async fn suspected_loss(
    configuration: &NodeConfiguration,
) -> Result<Option<String>, BackupError> {
    let own = (configuration.database.store_options(), NODE_MARK);
    let shared = configuration.notary.as_ref().and_then(|it| it.shared_database.as_ref());
    let shared = shared.map(|it| (it.shared_store_options(), NOTARY_MARK));
    for (options, mark) in [own].into_iter().chain(shared) {
        let store = connect(options).await?;
        let loss = store.suspected_loss(&configuration.base_directory.join(mark)).await;
        store.close().await;
        if let Some(reason) = loss? {
            return Ok(Some(reason));
        }
    }
    Ok(None)
}

async fn connect(options: Options) -> Result<Store, BackupError> {
    if let DatabaseUrl::Sqlite { path } = &options.url {
        // Connecting would create the file.
        fs::metadata(path).on_file(path)?;
    }
    Ok(Store::connect(options, Vec::new()).await?)
}

/// Dumps a database to the file `name` in `root`. The database's `setting` must name `owner`.
async fn dump(
    options: Options,
    (setting, owner): (&str, &str),
    root: &Path,
    name: &str,
    progress: impl Fn(u64, u64),
) -> Result<Entry, BackupError> {
    let store = connect(options).await?;
    let dumped = async {
        let path = root.join(name);
        let file = manifest::create_private(&path).on_file(&path)?;
        let mut output = BufWriter::new(Checksummed::<&File>::new(&file));
        store.dump(&mut output, progress).await?;
        fail::fail_point!("backup::before_dump_sync");
        output.flush().on_file(&path)?;
        file.sync_all().on_file(&path)?;
        fail::fail_point!("backup::after_dump_sync");
        match store.setting(setting).await? {
            Some(found) if found != owner => {
                Err(BackupError::ForeignDatabase { found, expected: owner.to_owned() })
            }
            _ => Ok(output.get_ref().entry(name)),
        }
    };
    let dumped = dumped.await;
    store.close().await;
    dumped
}
