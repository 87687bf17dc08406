//! Verifies the checksum of each whole table, which `fjall` 3.1 writes but does not check.
//!
//! A block's own checksum covers neither its position nor its file. A table that was overwritten
//! with intact blocks, such as those of another worker's table, would hide keys without an error.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use fjall::{AbstractTree as _, Keyspace};
use xxhash_rust::xxh3::Xxh3Default;

const READ_BUFFER_BYTES: usize = 256 * 1024;

/// The tables of a tree as of the last check, by their IDs.
#[derive(Default)]
pub(super) struct Tables(BTreeMap<u64, Table>);

struct Table {
    path: Arc<PathBuf>,
    checksum: u128,
    /// The version of the file that has matched the checksum.
    verified: Option<FileVersion>,
    /// The library's handle, whose type it does not export. It keeps the file from being deleted.
    _handle: Box<dyn Send>,
}

/// Changes when a file is written, except through a memory map that has already written to it.
/// Unlike the modification time, the change time (`ctime`) cannot be set by a program.
#[derive(PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    changed_seconds: i64,
    changed_nanos: i64,
}

impl Tables {
    /// Fails unless all tables match their checksums. It reads only new or changed files.
    ///
    /// A table that a compaction has replaced is verified one last time, because the compaction
    /// would have copied its damage into a table with a valid checksum.
    pub(super) fn verify(&mut self, keyspace: &Keyspace) -> io::Result<()> {
        let version = keyspace.tree.current_version();
        let mut current = BTreeSet::new();
        for table in version.iter_tables() {
            current.insert(table.id());
            self.0.entry(table.id()).or_insert_with(|| Table {
                path: Arc::clone(&table.path),
                checksum: table.checksum().into_u128(),
                verified: None,
                _handle: Box::new(table.clone()),
            });
        }
        for (id, table) in &mut self.0 {
            let name =
                |error: io::Error| io::Error::new(error.kind(), format!("table {id}: {error}"));
            table.verify().map_err(name)?;
        }
        self.0.retain(|id, _| current.contains(id));
        Ok(())
    }
}

impl Table {
    fn verify(&mut self) -> io::Result<()> {
        let metadata = fs::metadata(&*self.path)?;
        let version = FileVersion {
            inode: metadata.ino(),
            changed_seconds: metadata.ctime(),
            changed_nanos: metadata.ctime_nsec(),
        };
        match &self.verified {
            Some(verified) if *verified == version => return Ok(()),
            // The library may still read the old file, which can no longer be verified.
            Some(verified) if verified.inode != version.inode => {
                return Err(io::Error::other("its file was replaced"));
            }
            _ if self.hash()? != self.checksum => {
                return Err(io::Error::other("its file is damaged"));
            }
            _ => self.verified = Some(version),
        }
        Ok(())
    }

    fn hash(&self) -> io::Result<u128> {
        let mut file = BufReader::with_capacity(READ_BUFFER_BYTES, File::open(&*self.path)?);
        let mut hasher = Xxh3Default::new();
        while let chunk @ [_, ..] = file.fill_buf()? {
            hasher.update(chunk);
            let length = chunk.len();
            file.consume(length);
        }
        Ok(hasher.digest128())
    }
}
