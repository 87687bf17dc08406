//! The key successions that this instance knows (decision 0069).
//!
//! They are kept in a file of the base directory, so that neither a restore of the database nor a map
//! that omits one makes the node forget it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_identity::TrustStore;
use quorate_ledger::network::{KeySuccessionError, KeySuccessions, SignedKeySuccession};

use super::files::{NetworkFileError, write_public};

/// The name of the file in a node's base directory.
const FILE: &str = "key-successions";

/// The reason why key successions were not adopted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AddKeySuccessionsError {
    /// They are not authentic, or do not continue the known ones.
    #[error(transparent)]
    Invalid(#[from] KeySuccessionError),
    /// The file cannot be written.
    #[error("cannot write {}; check the owner and permissions of its directory", .0.display())]
    Write(PathBuf, #[source] io::Error),
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

/// The file and its content. All methods block.
pub(super) struct KeySuccessionFile {
    path: PathBuf,
    known: KeySuccessions,
}

impl KeySuccessionFile {
    /// Reads the file, if it exists. It is not verified again, because its root may have been removed.
    pub(super) fn load(base_directory: &Path) -> Result<Self, NetworkFileError> {
        let path = base_directory.join(FILE);
        let known = match fs::read(&path).map(|bytes| KeySuccessions::decode(&bytes)) {
            Ok(Ok(known)) => known,
            Ok(Err(source)) => {
                let expected = "key successions";
                return Err(NetworkFileError::Malformed { path, expected, source });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => KeySuccessions::default(),
            Err(source) => return Err(NetworkFileError::Read { path, source }),
        };
        Ok(Self { path, known })
    }

    pub(super) fn known(&self) -> &KeySuccessions {
        &self.known
    }

    /// Verifies and durably stores those of `others` that are new. Returns whether there were any.
    pub(super) fn add(
        &mut self,
        others: &[SignedKeySuccession],
        trust: &TrustStore,
    ) -> Result<bool, AddKeySuccessionsError> {
        let extended = self.known.extended(others, trust)?;
        let new = &extended.as_slice()[self.known.as_slice().len()..];
        if new.is_empty() {
            return Ok(false);
        }
        write_public(&self.path, &extended.encode())
            .map_err(|source| AddKeySuccessionsError::Write(self.path.clone(), source))?;
        for succession in new.iter().map(SignedKeySuccession::content) {
            let key = succession.signing_key.to_string_short();
            tracing::info!(number = succession.number, party = %succession.party, key,
                "a key succession has replaced a member's signing key");
        }
        self.known = extended;
        Ok(true)
    }
}
