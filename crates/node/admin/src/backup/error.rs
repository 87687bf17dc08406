//! Why a backup or a restore failed.

use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::KeyStoreError;
use quorate_node::NodeError;
use quorate_storage::DumpError;

/// The reason why a node was not backed up or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file cannot be read or written, or does not match its checksum.
    #[error("cannot use {}", .0.display())]
    File(PathBuf, #[source] io::Error),
    /// The destination of a backup exists.
    #[error("{} exists; each backup needs a new directory", .0.display())]
    Exists(PathBuf),
    /// The backup's manifest cannot be used.
    #[error("the backup's manifest is invalid: {0}; use another backup")]
    Manifest(&'static str),
    /// The backup's manifest has a format that this release does not know.
    #[error("the backup has format version {0}; restore it with the release that made it")]
    Version(u32),
    /// The node's key store cannot be read.
    #[error("cannot read the node's identity; check keyStorePassword")]
    KeyStore(#[from] Box<KeyStoreError>),
    /// The key store has no legal identity with the configured name.
    #[error(
        "{} does not hold the keys of myLegalName; use the configuration, keys and backup of one \
         node",
        .0.display()
    )]
    OtherName(PathBuf),
    /// The database to be backed up belongs to another identity than the node's keys.
    #[error(
        "the database belongs to {found}, but the keys belong to {expected}; correct the \
         database URL in node.conf"
    )]
    ForeignDatabase {
        /// The identity that the database records.
        found: String,
        /// The identity in the node's key store.
        expected: String,
    },
    /// The backup belongs to another identity than the node's keys.
    #[error(
        "the backup belongs to {backup}, but the keys of this node belong to {ours}; use this \
         node's backup, or restore into an empty base directory"
    )]
    OtherIdentity {
        /// The identity in the manifest.
        backup: String,
        /// The identity in the node's key store.
        ours: String,
    },
    /// The configuration in the backup cannot be installed without an operator's review.
    #[error(
        "the configuration in the backup uses files outside the base directory, or comes with \
         files that it does not use; review the configuration in {}, copy it into place, and try \
         again",
        .0.display()
    )]
    ConfigurationNeedsReview(PathBuf),
    /// The shared database was requested, but the configuration or the backup has none.
    #[error(
        "--shared-database needs the configuration, keys and backup of a notary worker with \
         notary.jpa.dataSourceProperties"
    )]
    NoSharedDatabase,
    /// A node process is running in the base directory of a restore.
    #[error("the node is running in {}; stop all its instances before you restore it", .0.display())]
    Running(PathBuf),
    /// The node's applications cannot be loaded, or conflict.
    #[error(transparent)]
    Node(#[from] Box<NodeError>),
    /// The database cannot be dumped or replaced.
    #[error(transparent)]
    Database(#[from] Box<DumpError>),
}

impl From<DumpError> for BackupError {
    fn from(error: DumpError) -> Self {
        Self::Database(Box::new(error))
    }
}

impl From<quorate_storage::Error> for BackupError {
    fn from(error: quorate_storage::Error) -> Self {
        DumpError::from(error).into()
    }
}

/// Converts an I/O error into a [`BackupError`] that names the file.
pub(super) trait FileContext<T> {
    fn on_file(self, path: &Path) -> Result<T, BackupError>;
}

impl<T> FileContext<T> for io::Result<T> {
    fn on_file(self, path: &Path) -> Result<T, BackupError> {
        self.map_err(|error| BackupError::File(path.to_owned(), error))
    }
}
