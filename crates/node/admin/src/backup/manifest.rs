//! The manifest of a backup, and file access that computes or verifies its checksums.
//!
//! The checksums detect damage. They do not authenticate a backup, so every name and size in a
//! manifest is treated as hostile.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use quorate_atomic_file::SECRET_MODE;
use quorate_identity::SecureHash;
use quorate_identity::hash::Hasher;
use serde::{Deserialize, Serialize};

use super::error::{BackupError, FileContext as _};
use super::layout::{DATABASE, NOTARY_DATABASE, is_safe_name};

const MANIFEST_FILE: &str = "manifest.json";

pub(super) const FORMAT_VERSION: u32 = 1;

pub(super) const PRIVATE_DIRECTORY_MODE: u32 = 0o700;

/// The maximum size in bytes of the manifest and of every file other than a database dump.
const MAX_SMALL_FILE_BYTES: u64 = 16 * 1024 * 1024;

/// The description of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    pub(super) version: u32,
    /// The release of Quorate that made the backup.
    pub release: String,
    /// The time at which the backup started, in RFC 3339 format. It holds every earlier commit.
    pub created_at: String,
    /// The node's legal name and the hash of its identity key.
    pub identity: String,
    pub(super) files: Vec<Entry>,
}

/// One file of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The path below the backup's directory.
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) sha256: SecureHash,
}

impl Manifest {
    /// Returns the total size of the backup's files in bytes.
    pub fn size(&self) -> u64 {
        let sizes = self.files.iter().map(|entry| entry.size);
        sizes.fold(0, u64::saturating_add)
    }

    /// Returns whether the backup includes the notary workers' shared database.
    pub fn has_shared_database(&self) -> bool {
        self.entry(NOTARY_DATABASE).is_some()
    }

    pub(super) fn entry(&self, name: &str) -> Option<&Entry> {
        self.files.iter().find(|entry| entry.name == name)
    }

    pub(super) fn write(&self, root: &Path) -> Result<(), BackupError> {
        // A backup that a restore would reject must fail now.
        self.validate()?;
        let path = root.join(MANIFEST_FILE);
        let json = serde_json::to_vec_pretty(self).map_err(io::Error::from);
        create_file(&path, &json.on_file(&path)?).on_file(&path)
    }

    pub(super) fn read(root: &Path) -> Result<Self, BackupError> {
        let path = root.join(MANIFEST_FILE);
        let read = || -> io::Result<Self> {
            let json = read_small(&regular_file(root, MANIFEST_FILE)?)?;
            Ok(serde_json::from_slice(&json)?)
        };
        let manifest = read().on_file(&path)?;
        manifest.validate()?;
        Ok(manifest)
    }

    fn validate(&self) -> Result<(), BackupError> {
        if self.version != FORMAT_VERSION {
            return Err(BackupError::Version(self.version));
        }
        let texts = [&self.release, &self.created_at, &self.identity];
        if texts.iter().any(|text| text.contains(char::is_control)) {
            return Err(BackupError::Manifest("it contains control characters"));
        }
        let mut names = BTreeSet::new();
        for Entry { name, size, .. } in &self.files {
            if !is_safe_name(name) || !names.insert(name) {
                return Err(BackupError::Manifest("a file name is unsafe or repeated"));
            }
            let is_dump = name == DATABASE || name == NOTARY_DATABASE;
            if !is_dump && *size > MAX_SMALL_FILE_BYTES {
                return Err(BackupError::Manifest("a file is too large"));
            }
        }
        Ok(())
    }
}

impl Entry {
    /// Writes `bytes` to the new file `name` below `root`.
    pub(super) fn create(root: &Path, name: &str, bytes: &[u8]) -> Result<Self, BackupError> {
        let path = root.join(name);
        fail::fail_point!("backup::before_file");
        create_file(&path, bytes).on_file(&path)?;
        fail::fail_point!("backup::after_file");
        Ok(Self {
            name: name.to_owned(),
            size: bytes.len() as u64,
            sha256: SecureHash::sha256(bytes),
        })
    }

    /// Opens the file in the backup at `root`. The reader fails instead of reaching the end if the
    /// content does not match this entry. It calls `progress` with the number of bytes read so far.
    pub(super) fn open<'a>(
        &'a self,
        root: &Path,
        progress: &'a dyn Fn(u64),
    ) -> Result<VerifyingReader<'a>, BackupError> {
        let file = regular_file(root, &self.name).and_then(File::open);
        Ok(VerifyingReader {
            file: Checksummed::new(file.on_file(&root.join(&self.name))?),
            expected: self,
            progress,
        })
    }

    /// Reads and verifies a file that is not a database dump.
    pub(super) fn read(&self, root: &Path) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::new();
        let read = self.open(root, &|_| {})?.read_to_end(&mut bytes);
        read.on_file(&root.join(&self.name))?;
        Ok(bytes)
    }
}

/// A file, with the size and checksum of the bytes that have been read from it or written to it.
pub(super) struct Checksummed<F> {
    file: F,
    hasher: Hasher,
    size: u64,
}

impl<F> Checksummed<F> {
    pub(super) fn new(file: F) -> Self {
        let hasher = Hasher::default();
        let size = 0;
        Self { file, hasher, size }
    }

    pub(super) fn entry(&self, name: &str) -> Entry {
        Entry { name: name.to_owned(), size: self.size, sha256: self.hasher.hash() }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
    }
}

impl<F: Write> Write for Checksummed<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.add(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// See [`Entry::open`].
pub(super) struct VerifyingReader<'a> {
    file: Checksummed<File>,
    expected: &'a Entry,
    progress: &'a dyn Fn(u64),
}

impl Read for VerifyingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let file = &mut self.file;
        let expected = self.expected;
        let count = file.file.read(buffer)?;
        file.add(&buffer[..count]);
        let is_at_end = count == 0 && !buffer.is_empty();
        if file.size > expected.size || is_at_end && file.entry(&expected.name) != *expected {
            let reason = "it does not match its checksum in the manifest; use another backup";
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        (self.progress)(file.size);
        Ok(count)
    }
}

/// Returns the path of `name` below `root` if it is a regular file. A symbolic link could expose a
/// file outside the backup, and a pipe would block.
fn regular_file(root: &Path, name: &str) -> io::Result<PathBuf> {
    let mut path = root.to_owned();
    let mut parts = name.split('/').peekable();
    while let Some(part) = parts.next() {
        path.push(part);
        let kind = fs::symlink_metadata(&path)?.file_type();
        if !(kind.is_file() || kind.is_dir() && parts.peek().is_some()) {
            return Err(io::Error::other("it is not a regular file"));
        }
    }
    Ok(path)
}

/// Reads a file of at most [`MAX_SMALL_FILE_BYTES`].
pub(super) fn read_small(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(MAX_SMALL_FILE_BYTES + 1);
    file.read_to_end(&mut bytes)?;
    match file.limit() {
        0 => Err(io::Error::other(format!("it is larger than {MAX_SMALL_FILE_BYTES} bytes"))),
        _ => Ok(bytes),
    }
}

/// Creates a new file that only its owner can access.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(SECRET_MODE);
    options.open(path)
}

/// Atomically and durably creates a new private file, and its directories.
pub(super) fn create_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), create_directories)?;
    quorate_atomic_file::create_new(path, bytes, SECRET_MODE)
}

/// Durably creates `directory` and its missing parents, which only their owner can access.
pub(super) fn create_directories(directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else {
        return Ok(());
    };
    create_directories(parent)?;
    let mut builder = DirBuilder::new();
    builder.mode(PRIVATE_DIRECTORY_MODE).create(directory)?;
    sync_directory(parent)
}

pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    // The parent of a relative path with one component is empty.
    File::open(Path::new(".").join(directory))?.sync_all()
}
