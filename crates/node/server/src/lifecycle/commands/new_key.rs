//! The *new-key record*, which shows that a notary's key was generated for one cluster's channel.
//!
//! Only a command that has just generated the key writes it. It is void for another key or genesis
//! block, and it expires. It guards against a slip, not against an operator who computes it.
//! Workers without it wait for all members, which is left to `key_survey`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::Timestamp;
use quorate_node_config::{NodeConfiguration, read_ordering_file};

const FILE_NAME: &str = "new-notary-key";

/// Backups and read-only volumes keep the file after the key has signed, so it must expire.
const VALIDITY: Duration = Duration::from_secs(86_400);

/// The record that one worker needs, which may not exist. All methods block.
pub struct NewKeyRecord {
    path: PathBuf,
    subject: SecureHash,
}

impl NewKeyRecord {
    /// Returns the record for the notary's `key`, or `None` unless the node is a cluster's worker.
    pub fn of(configuration: &NodeConfiguration, key: &PublicKey) -> Option<Self> {
        // A real channel needs the block, so a record that was made without it is void there.
        let genesis = read_ordering_file(&configuration.notary_ordering()?.genesis_block);
        Some(Self {
            path: configuration.certificates_directory.join(FILE_NAME),
            subject: key.hash().concat(&SecureHash::sha256(&genesis.unwrap_or_default())),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns when the record expires, or `None` if the file is absent or void.
    pub(crate) fn expiry(&self) -> Option<Timestamp> {
        let text = std::fs::read_to_string(&self.path).ok()?;
        let (subject, expiry) = text.trim().split_once(' ')?;
        expiry.parse().ok().filter(|_| subject == self.subject.to_string())
    }

    /// Writes the record. The caller must have generated the key itself, at `now`.
    pub fn write(&self, now: Timestamp) -> io::Result<()> {
        let text = format!("{} {}\n", self.subject, now + VALIDITY);
        quorate_atomic_file::replace(&self.path, text.as_bytes(), 0o644)
    }
}
