//! Keeps a database notary stopped after `quorate notary seal` has sealed its spent states.
//!
//! The seal is in the database, so restoring an earlier copy removes it, and a notary recovery
//! would then let the old notary sign beside the cluster. Every process that sees the seal
//! therefore also records it in its base directory, in the *seal file*.

use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::SecureHash;
use quorate_node_config::NodeConfiguration;

use crate::error::NodeError;
use crate::lifecycle::notary::NOTARY_MARK;

/// The name of the seal file. The file is empty, or holds the initial digest of the export.
pub const SEAL_FILE: &str = "notary-sealed";

/// The name of the empty file with which `quorate notary retire` keeps a cluster's worker stopped.
pub const RETIRED_FILE: &str = "notary-retired";

/// The seal file holds no secret.
const PUBLIC_MODE: u32 = 0o644;

/// The seal file of one node directory, which need not exist.
pub struct SealFile(PathBuf);

impl SealFile {
    pub fn of(base_directory: &Path) -> Self {
        Self(base_directory.join(SEAL_FILE))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn exists(&self) -> bool {
        self.0.symlink_metadata().is_ok()
    }

    /// Returns the initial digest, or `None` unless the file holds one.
    pub fn digest(&self) -> Option<SecureHash> {
        std::fs::read_to_string(&self.0).ok()?.trim().parse().ok()
    }

    /// Creates the file without a digest, unless it exists.
    pub fn create(&self) -> io::Result<()> {
        match quorate_atomic_file::create_new(&self.0, &[], PUBLIC_MODE) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    pub fn write_digest(&self, digest: SecureHash) -> io::Result<()> {
        quorate_atomic_file::replace(&self.0, format!("{digest}\n").as_bytes(), PUBLIC_MODE)
    }
}

/// Fails for a sealed database notary, for a former database notary that is now a cluster's worker
/// without its spent states, and for any worker without `initialDigest`. Each could sign double
/// spends.
pub fn check_not_migrated(configuration: &NodeConfiguration) -> Result<(), NodeError> {
    let Some(notary) = &configuration.notary else {
        return Ok(());
    };
    let directory = &configuration.base_directory;
    if directory.join(RETIRED_FILE).exists() {
        return Err(NodeError::NotarySealed);
    }
    let seal = SealFile::of(directory);
    let Some(ordering) = &notary.ordering else {
        return if seal.exists() { Err(NodeError::NotarySealed) } else { Ok(()) };
    };
    let had_database = seal.exists() || directory.join(NOTARY_MARK).exists();
    let may_have_spends = had_database && seal.digest() != Some(SecureHash::ZERO);
    let starts_empty = ordering.initial_digest.is_none_or(|digest| digest == SecureHash::ZERO);
    if may_have_spends && starts_empty {
        return Err(NodeError::NotaryNotMigrated);
    }
    ordering.initial_digest.map(drop).ok_or(NodeError::NoInitialDigest)
}
