//! Verifies the checksum of each whole table, which `fjall` 3.1 writes but does not check, and
//! summarises the tables' entries.
//!
//! A block's own checksum covers neither its position nor its file. A table that was overwritten
//! with intact blocks, such as those of another worker's table, would hide keys without an error.
//! A compaction would copy that damage to a table with a valid checksum, so only the summary shows it.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use fjall::{AbstractTree as _, Keyspace};
use xxhash_rust::xxh3::Xxh3Default;

use super::summary::Summary;

const READ_BUFFER_BYTES: usize = 256 * 1024;

/// The kind of error for a file that has changed since it was verified. It may be intact now, but the
/// library may have cached its earlier content, so the tree must be opened again.
pub(super) const CHANGED: io::ErrorKind = io::ErrorKind::StaleNetworkFileHandle;

pub(super) struct Tables {
    /// The tables of a tree as of the last check, by their IDs.
    tables: BTreeMap<u64, Table>,
    /// The summaries of those tables, by their checksums.
    summaries: BTreeMap<u128, Summary>,
    /// A copy of `summaries`, without which a start would decode every entry. It needs no sync or
    /// checksum: a missing summary is computed again, and a wrong one causes a rebuild.
    saved: PathBuf,
}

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
    /// Loads the summaries from the file `saved`, if it is readable.
    pub(super) fn new(saved: PathBuf) -> Self {
        let summaries = fs::read(&saved).and_then(|bytes| borsh::from_slice(&bytes));
        Self { tables: BTreeMap::new(), summaries: summaries.unwrap_or_default(), saved }
    }

    /// Returns the summary of all current tables. Fails unless they match their checksums, and have
    /// not [changed](CHANGED) since. It reads only new files.
    ///
    /// A table that a compaction has replaced is checked one last time, because a lookup may have
    /// used it since the last call.
    pub(super) fn verify(&mut self, keyspace: &Keyspace) -> io::Result<Summary> {
        let version = keyspace.tree.current_version();
        let mut current = BTreeSet::new();
        for table in version.iter_tables() {
            current.insert(table.id());
            self.tables.entry(table.id()).or_insert_with(|| Table {
                path: Arc::clone(&table.path),
                checksum: table.checksum().into_u128(),
                verified: None,
                _handle: Box::new(table.clone()),
            });
        }
        for (id, table) in &mut self.tables {
            table.verify().map_err(in_table(*id))?;
        }
        self.tables.retain(|id, _| current.contains(id));

        let mut total = Summary::default();
        let known = self.summaries.len();
        for table in version.iter_tables() {
            let checksum = table.checksum().into_u128();
            if let btree_map::Entry::Vacant(missing) = self.summaries.entry(checksum) {
                let entries = table.scan().map_err(io::Error::other).and_then(|entries| {
                    Summary::of(entries.map(|entry| {
                        entry.map(|it| (it.key.user_key, it.value)).map_err(io::Error::other)
                    }))
                });
                missing.insert(entries.map_err(in_table(table.id()))?);
            }
            total.merge(&self.summaries[&checksum]);
        }
        if self.summaries.len() > known
            && let Err(error) = self.save()
        {
            tracing::warn!(%error, "cannot save the index's summaries; the next start takes longer");
        }
        Ok(total)
    }

    fn save(&mut self) -> io::Result<()> {
        let current = BTreeSet::from_iter(self.tables.values().map(|table| table.checksum));
        self.summaries.retain(|checksum, _| current.contains(checksum));
        let partial = self.saved.with_extension("partial");
        fs::write(&partial, borsh::to_vec(&self.summaries)?)?;
        fs::rename(partial, &self.saved)
    }
}

/// Returns a function for `map_err` that adds a table's ID to an error.
fn in_table(id: u64) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("table {id}: {error}"))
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
            Some(_) => return Err(io::Error::new(CHANGED, "its file was changed or replaced")),
            None if self.hash()? != self.checksum => {
                return Err(io::Error::other("its file is damaged"));
            }
            None => self.verified = Some(version),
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
