//! The files of the network map: names, size-limited reads, atomic writes and change detection.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use quorate_identity::{PathError, SecureHash, TrustStore, UnixTime, X500Name};
use quorate_ledger::DecodeError;
use quorate_ledger::limits::MAX_NETWORK_FILE_BYTES;
use quorate_ledger::network::{
    NetworkError, NetworkParameters, NodeInfo, SignedNetworkParameters, SignedNodeInfo,
};

/// The subdirectory of a node's base directory that holds the node infos of other nodes.
pub const ADDITIONAL_NODE_INFOS_DIRECTORY: &str = "additional-node-infos";

/// The file name prefix of node info files.
pub const NODE_INFO_PREFIX: &str = "nodeInfo-";

/// The name of the signed network parameters file in a node's base directory.
pub const NETWORK_PARAMETERS_FILE: &str = "network-parameters";

/// The name of the file with proposed network parameters in a node's base directory.
pub const PARAMETERS_UPDATE_FILE: &str = "network-parameters-update";

/// The file mode for node infos and other public files: readable by all users.
const PUBLIC_MODE: u32 = 0o644;

/// Returns the file name for a node's node info.
///
/// The name depends only on the legal name, so a newer node info overwrites the older one wherever
/// it is copied.
#[must_use]
pub fn node_info_file(legal_name: &X500Name) -> String {
    let hash = SecureHash::sha256(legal_name.as_str().as_bytes());
    format!("{NODE_INFO_PREFIX}{hash}")
}

/// The reason why a network map file cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkFileError {
    /// A node info or network parameters file cannot be read.
    #[error("cannot read the file {}; check its owner and permissions", .path.display())]
    Read {
        /// The path of the unreadable file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The path of a network map file is not a regular file, but for example a directory or a pipe.
    #[error("{} is not a regular file", .path.display())]
    NotAFile {
        /// The path that was expected to be a regular file.
        path: PathBuf,
    },
    /// The file exceeds the size limit for network map files.
    #[error("the file {} has {size} bytes, which exceeds the limit of {MAX_NETWORK_FILE_BYTES}; \
         expected {expected}", .path.display())]
    TooLarge {
        /// The path of the oversized file.
        path: PathBuf,
        /// What the file should contain, such as `signed node info`.
        expected: &'static str,
        /// The size of the file in bytes.
        size: u64,
    },
    /// The content of a node info or network parameters file cannot be decoded.
    #[error("the file {} contains no {expected}; copy it again from the node that created it",
        .path.display())]
    Malformed {
        /// The path of the malformed file.
        path: PathBuf,
        /// What the file should contain, such as `signed node info`.
        expected: &'static str,
        /// The underlying decoding error.
        source: DecodeError,
    },
    /// A node info or network parameters file was decoded but failed verification.
    #[error("the file {} was not accepted as {expected}", .path.display())]
    Rejected {
        /// The path of the rejected file.
        path: PathBuf,
        /// What the file should contain, such as `signed node info`.
        expected: &'static str,
        /// The reason why the node info or network parameters failed verification.
        source: NetworkError,
    },
}

/// Returns whether a verification failed because a certificate is revoked.
pub(crate) fn is_revocation(error: &NetworkError) -> bool {
    matches!(error, NetworkError::Path { source: PathError::Revoked { .. }, .. })
}

/// Reads and verifies a node info file.
pub(crate) fn read_node_info(
    path: &Path,
    trust: &TrustStore,
    now: UnixTime,
) -> Result<(SignedNodeInfo, NodeInfo), NetworkFileError> {
    read_signed(path, "signed node info", SignedNodeInfo::decode, |signed| {
        signed.verify(trust, now).map(|info| (signed, info))
    })
}

/// Reads and verifies a network parameters file.
pub fn read_parameters(
    path: &Path,
    trust: &TrustStore,
    now: UnixTime,
) -> Result<(SignedNetworkParameters, NetworkParameters), NetworkFileError> {
    let expected = "signed network parameters";
    read_signed(path, expected, SignedNetworkParameters::decode, |signed| {
        let parameters = signed.verify(trust, now)?;
        Ok((signed, parameters))
    })
}

/// Reads, decodes and verifies a signed network map file. `expected` describes its content in
/// errors.
pub fn read_signed<S, T>(
    path: &Path,
    expected: &'static str,
    decode: impl FnOnce(&[u8]) -> Result<S, DecodeError>,
    verify: impl FnOnce(S) -> Result<T, NetworkError>,
) -> Result<T, NetworkFileError> {
    let signed = decode(&read(path, expected)?).map_err(|source| NetworkFileError::Malformed {
        path: path.to_owned(),
        expected,
        source,
    })?;
    verify(signed).map_err(|source| NetworkFileError::Rejected {
        path: path.to_owned(),
        expected,
        source,
    })
}

/// Reads a regular file of limited size. `expected` describes its content in errors.
pub fn read(path: &Path, expected: &'static str) -> Result<Vec<u8>, NetworkFileError> {
    let read_error = |source| NetworkFileError::Read { path: path.to_owned(), source };
    let too_large = |size| NetworkFileError::TooLarge { path: path.to_owned(), expected, size };
    // Check the file type first, because opening a pipe would block until it has a writer.
    let metadata = fs::metadata(path).map_err(read_error)?;
    if !metadata.is_file() {
        return Err(NetworkFileError::NotAFile { path: path.to_owned() });
    }
    let max = MAX_NETWORK_FILE_BYTES as u64;
    if metadata.len() > max {
        return Err(too_large(metadata.len()));
    }
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(max + 1).read_to_end(&mut bytes))
        .map_err(read_error)?;
    match bytes.len() as u64 {
        size if size > max => Err(too_large(size)),
        _ => Ok(bytes),
    }
}

/// Atomically replaces a world-readable file. The file is durable when this function returns.
pub fn write_public(path: &Path, bytes: &[u8]) -> io::Result<()> {
    quorate_atomic_file::replace(path, bytes, PUBLIC_MODE)
}

/// A file that is polled for changes and read only when it has changed.
pub(crate) struct WatchedFile {
    path: PathBuf,
    seen: Option<FileFingerprint>,
    /// The file's metadata at the last failed read. The first failure of a changed file is not
    /// reported, because a copy may still be in progress.
    last_failed: Option<FileFingerprint>,
}

/// How a watched file has changed since the last poll.
pub(crate) enum FileChange<T> {
    Unchanged,
    /// The file existed and has been removed.
    Removed,
    /// The file's content is invalid. Reported once for each new content.
    Rejected(NetworkFileError),
    Updated(T),
}

impl WatchedFile {
    /// Starts watching a file without reading it. The file need not exist.
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, seen: None, last_failed: None }
    }

    /// Reads a file that must exist, and starts watching it.
    pub(crate) fn read<T>(
        path: PathBuf,
        read: impl FnOnce(&Path) -> Result<T, NetworkFileError>,
    ) -> Result<(Self, T), NetworkFileError> {
        let mut watched = Self::new(path);
        // Take the fingerprint first, so that a file replaced during the read is read again.
        watched.seen = watched.fingerprint();
        let content = read(&watched.path)?;
        Ok((watched, content))
    }

    fn fingerprint(&self) -> Option<FileFingerprint> {
        FileFingerprint::of(&self.path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the file failed to load when it was last read and has not changed since.
    pub(crate) fn is_invalid(&self) -> bool {
        self.last_failed.is_some() && self.last_failed == self.fingerprint()
    }

    pub(crate) fn poll<T>(
        &mut self,
        read: impl FnOnce(&Path) -> Result<T, NetworkFileError>,
    ) -> FileChange<T> {
        let fingerprint = self.fingerprint();
        if fingerprint == self.seen {
            return FileChange::Unchanged;
        }
        if fingerprint.is_none() {
            self.seen = None;
            return FileChange::Removed;
        }
        match read(&self.path) {
            Ok(content) => {
                self.last_failed = None;
                self.seen = fingerprint;
                FileChange::Updated(content)
            }
            Err(error) if self.last_failed == fingerprint => {
                self.seen = fingerprint;
                FileChange::Rejected(error)
            }
            Err(_) => {
                self.last_failed = fingerprint;
                FileChange::Unchanged
            }
        }
    }
}

/// File metadata that changes whenever the file does.
///
/// Size and modification time alone would miss a file that is replaced within one tick of the file
/// system clock, or by a copy that preserves the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileFingerprint {
    size: u64,
    modified: Option<SystemTime>,
    identity: (u64, u64, i64, i64),
}

impl FileFingerprint {
    pub(crate) fn is_empty(&self) -> bool {
        self.size == 0
    }

    pub(crate) fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self {
            size: metadata.len(),
            modified: metadata.modified().ok(),
            identity: (metadata.dev(), metadata.ino(), metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A read can fail without the file being at fault, for example because of an I/O error or a
    /// certificate that is not valid yet.
    #[test]
    fn successful_read_clears_earlier_failure() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut watched = WatchedFile::new(file.path().to_owned());
        watched.poll::<()>(|path| Err(NetworkFileError::NotAFile { path: path.into() }));
        assert!(watched.is_invalid());
        assert!(matches!(watched.poll(|_| Ok(())), FileChange::Updated(())));
        assert!(!watched.is_invalid());
    }
}
