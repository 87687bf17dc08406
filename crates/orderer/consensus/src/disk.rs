//! The few file operations that the log needs, and the folder that performs them.
//!
//! What is written is not durable before [`File::sync`], a file's name not before [`Disk::sync`]. An error of either
//! means that nobody knows what is on the disk.

use std::fs::{self, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file whose lock says that a process uses the folder.
const LOCK: &str = "LOCK";

/// A process's number and the end of the line.
const MAX_HOLDER_BYTES: u64 = 16;

/// A flat folder of files that belongs to one process.
pub trait Disk: Send + Sync {
    /// The names of all files, in no particular order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// A new empty file. Its name is durable after [`Disk::sync`].
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// A file that exists.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Removes a file; those who have it open may go on reading it.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes the names of files durable.
    fn sync(&self) -> io::Result<()>;
    /// A file's whole name, for people.
    fn locate(&self, name: &str) -> String;
}

/// An open file.
pub trait File: Send + Sync {
    /// Its length in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Fills the buffer from `offset` on; a file that ends before is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Writes all bytes at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Cuts the file to `length` bytes.
    fn truncate(&self, length: u64) -> io::Result<()>;
    /// Makes durable what was written.
    fn sync(&self) -> io::Result<()>;
}

/// A folder of the file system, locked against other processes as long as this value lives.
pub struct Folder {
    path: PathBuf,
    _lock: fs::File,
}

impl Folder {
    /// The folder at `path`, created if it does not exist. [`io::ErrorKind::WouldBlock`] if another process uses it.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref().to_path_buf();
        fs::create_dir_all(&path)?;
        let lock = lock(&path.join(LOCK)).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::Error::new(
                io::ErrorKind::WouldBlock,
                format!(
                    "{} is in use by {error}; end that one first",
                    path.display()
                ),
            ),
            _ => error,
        })?;
        Ok(Self { path, _lock: lock })
    }
}

/// Locks a file for this process as long as the answer lives. If another one has it, the error is of the kind
/// [`io::ErrorKind::WouldBlock`], and says nothing but which.
///
/// # Errors
/// Those of the file, too.
pub fn lock(path: &Path) -> io::Result<fs::File> {
    let mut file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(path)?;
    match file.try_lock() {
        Ok(()) => {
            // For people only: a disk that is full is no reason against it.
            let _ = file
                .set_len(0)
                .and_then(|()| writeln!(file, "{}", std::process::id()));
            Ok(file)
        }
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let known = file.take(MAX_HOLDER_BYTES).read_to_string(&mut holder);
            let holder = match known.ok().and_then(|_| holder.trim().parse::<u32>().ok()) {
                Some(pid) => format!("another process (pid {pid})"),
                None => "another process".to_owned(),
            };
            Err(io::Error::new(io::ErrorKind::WouldBlock, holder))
        }
    }
}

impl Disk for Folder {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_type()?.is_file() && entry.file_name() != LOCK {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let file = OpenOptions::new()
            .create_new(true)
            .read(true)
            .write(true)
            .open(self.path.join(name))?;
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(
            OpenOptions::new()
                .read(true)
                .write(true)
                .open(self.path.join(name))?,
        ))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        fs::File::open(&self.path)?.sync_all()
    }

    fn locate(&self, name: &str) -> String {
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
