//! The file system operations that the WAL needs, and their implementation on a real directory.
//!
//! Written data is durable only after [`File::sync`], and the creation or removal of a file only
//! after [`Disk::sync`]. If either sync fails, the state of the disk is unknown.

use std::fs::{self, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the lock file that prevents two processes from using the same directory.
const LOCK_FILE_NAME: &str = "LOCK";

/// The maximum number of bytes read from a lock file, which holds a process id and a newline.
const MAX_HOLDER_BYTES: u64 = 16;

/// A flat directory of files that one process uses exclusively.
pub trait Disk: Send + Sync {
    /// Returns the names of all files, in no particular order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates an empty file. The directory entry is durable only after [`Disk::sync`].
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Removes a file. Handles that are already open can still read it.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes file creations and removals durable.
    fn sync(&self) -> io::Result<()>;
    /// Returns the full path of a file, for use in messages.
    fn display_path(&self, name: &str) -> String;
}

/// An open file on a [`Disk`].
pub trait File: Send + Sync {
    /// Returns the file's length in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Fills `buffer` with the bytes at `offset`. Fails if the file is too short.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Writes all bytes at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Truncates the file to `length` bytes.
    fn truncate(&self, length: u64) -> io::Result<()>;
    /// Makes all previous writes to the file durable.
    fn sync(&self) -> io::Result<()>;
}

/// A [`Disk`] backed by a file system directory, which is locked against other processes until this
/// value is dropped.
pub struct DirectoryDisk {
    path: PathBuf,
    _lock: fs::File,
}

impl DirectoryDisk {
    /// Opens and locks the directory at `path`, creating it if necessary. Fails with
    /// [`io::ErrorKind::WouldBlock`] if another process holds the lock.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref().to_path_buf();
        quorate_atomic_file::create_dir_all(&path)?;
        let lock = lock(&path.join(LOCK_FILE_NAME)).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{} is in use by {error}; stop that process first", path.display()),
            ),
            _ => error,
        })?;
        Ok(Self { path, _lock: lock })
    }
}

/// Takes an exclusive lock on the file at `path`. The lock is held until the returned file is
/// dropped.
///
/// # Errors
/// Returns [`io::ErrorKind::WouldBlock`] if another process holds the lock, with a message that
/// only identifies that process. Also returns an error if the file cannot be opened or locked.
pub fn lock(path: &Path) -> io::Result<fs::File> {
    let mut file =
        OpenOptions::new().create(true).truncate(false).read(true).write(true).open(path)?;
    match file.try_lock() {
        Ok(()) => {
            // The process id is only informational, so a failed write (such as on a full disk) is
            // ignored.
            let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
            Ok(file)
        }
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let read_result = file.take(MAX_HOLDER_BYTES).read_to_string(&mut holder);
            let holder = match (read_result, holder.trim().parse::<u32>()) {
                (Ok(_), Ok(pid)) => format!("another process (pid {pid})"),
                _ => "another process".to_owned(),
            };
            Err(io::Error::new(io::ErrorKind::WouldBlock, holder))
        }
    }
}

impl Disk for DirectoryDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_type()?.is_file() && entry.file_name() != LOCK_FILE_NAME {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::create_new(self.path.join(name))?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let path = self.path.join(name);
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Arc::new(file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        fs::File::open(&self.path)?.sync_all()
    }

    fn display_path(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}

impl File for fs::File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_directory_is_refused_with_the_holder_until_it_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let holder = DirectoryDisk::open(dir.path()).unwrap();
        let error = DirectoryDisk::open(dir.path()).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        let expected = format!(
            "{} is in use by another process (pid {}); stop that process first",
            dir.path().display(),
            std::process::id()
        );
        assert_eq!(error.to_string(), expected);
        drop(holder);
        DirectoryDisk::open(dir.path()).unwrap();
    }

    #[test]
    fn directory_lists_its_files_without_the_lock_file() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DirectoryDisk::open(dir.path()).unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        disk.create("file").unwrap();
        assert_eq!(disk.list().unwrap(), ["file"]);
        assert_eq!(Path::new(&disk.display_path("file")), dir.path().join("file"));
        assert_eq!(disk.create("file").err().unwrap().kind(), io::ErrorKind::AlreadyExists);
        disk.remove("file").unwrap();
        assert!(disk.list().unwrap().is_empty());
    }

    #[test]
    fn truncated_file_cannot_be_read_past_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let file = DirectoryDisk::open(dir.path()).unwrap().create("file").unwrap();
        file.write_at(1, b"abcdef").unwrap();
        file.truncate(4).unwrap();
        assert_eq!(file.length().unwrap(), 4);
        let mut bytes = [0; 3];
        file.read_at(1, &mut bytes).unwrap();
        assert_eq!(&bytes, b"abc");
        assert!(file.read_at(2, &mut bytes).is_err());
    }

    #[test]
    fn failed_sync_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DirectoryDisk::open(dir.path()).unwrap();
        dir.close().unwrap();
        assert!(disk.sync().is_err());
        // The operating system cannot sync a pipe.
        let (_reader, writer) = io::pipe().unwrap();
        assert!(fs::File::from(std::os::fd::OwnedFd::from(writer)).sync().is_err());
    }
}
