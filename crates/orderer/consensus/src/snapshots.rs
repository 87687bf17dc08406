//! Stores snapshot files, with one directory per group and one file per snapshot. Only the newest
//! few are kept.
//!
//! The WAL already contains each group's newest snapshot. These files exist for operators and tools
//! that expect snapshot files, and as a history. No temporary files are used: a partially written
//! file fails its checksum and is removed when the directory is next opened. Fabric's snapshot
//! files have the same names, and are never removed.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use crate::wal::{MAGIC, Snapshot, decode_snapshot_file, encode_snapshot_file};

/// The maximum number of snapshot files kept per group.
pub const MAX_SNAPSHOT_FILES: usize = 5;

/// The directory of snapshot files of one Raft group.
#[derive(Debug)]
pub struct SnapshotFiles {
    dir: PathBuf,
}

impl SnapshotFiles {
    /// Opens the snapshot directory `dir`, creating it if necessary, and removes incomplete
    /// snapshot files.
    pub fn open(dir: impl AsRef<Path>) -> io::Result<Self> {
        let files = Self { dir: dir.as_ref().to_path_buf() };
        quorate_atomic_file::create_dir_all(&files.dir)?;
        for (_, index, path) in files.list()? {
            if let Err(reason) = decode_snapshot_file(&fs::read(&path)?, index) {
                let file = path.display();
                tracing::warn!(%file, "removing an incomplete snapshot file: {reason}");
                fail::fail_point!("snapshot::before_delete_incomplete");
                fs::remove_file(&path)?;
                fail::fail_point!("snapshot::after_delete_incomplete");
            }
        }
        Ok(files)
    }

    /// Durably writes a snapshot to a file named after its term and index, then removes the oldest
    /// files beyond [`MAX_SNAPSHOT_FILES`].
    pub fn save(&self, snapshot: &Snapshot) -> io::Result<()> {
        // An operator may have deleted the directory, which must not stop the group.
        quorate_atomic_file::create_dir_all(&self.dir)?;
        let name = format!("{:016x}-{:016x}.snap", snapshot.term.0, snapshot.index.0);
        let path = self.dir.join(name);
        // Keep the file of another program. The WAL has this snapshot too.
        if path.is_file() && !is_own_file(&path) {
            return Ok(());
        }
        fail::fail_point!("snapshot::before_create");
        let mut file = File::create(path)?;
        fail::fail_point!("snapshot::after_create");
        file.write_all(&encode_snapshot_file(snapshot))?;
        fail::fail_point!("snapshot::after_write");
        file.sync_data()?;
        fail::fail_point!("snapshot::after_sync");
        let files = self.list()?;
        let excess = files.len().saturating_sub(MAX_SNAPSHOT_FILES);
        for (_, _, path) in &files[..excess] {
            fs::remove_file(path)?;
            fail::fail_point!("snapshot::after_delete_oldest");
        }
        File::open(&self.dir)?.sync_all()?;
        fail::fail_point!("snapshot::after_sync_directory");
        Ok(())
    }

    /// Durably removes this crate's snapshot files in `dir`, and then `dir` if it is empty.
    pub fn remove_all(dir: &Path) -> io::Result<()> {
        if !dir.try_exists()? {
            return Ok(());
        }
        let files = Self { dir: dir.into() };
        for (_, _, path) in files.list()? {
            fs::remove_file(path)?;
        }
        File::open(dir)?.sync_all()?;
        // This fails if the files of another program remain.
        let _ = fs::remove_dir(dir);
        Ok(())
    }

    /// Returns the newest snapshot whose file is valid, if any.
    pub fn newest(&self) -> io::Result<Option<Snapshot>> {
        for (_, index, path) in self.list()?.into_iter().rev() {
            if let Ok(snapshot) = decode_snapshot_file(&fs::read(path)?, index) {
                return Ok(Some(snapshot));
            }
        }
        Ok(None)
    }

    /// Returns the term, index and path of every snapshot file, oldest first.
    fn list(&self) -> io::Result<Vec<(u64, u64, PathBuf)>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if let Some((term, index)) = term_and_index(&path)
                && is_own_file(&path)
            {
                found.push((term, index, path));
            }
        }
        found.sort_unstable();
        Ok(found)
    }
}

/// Returns whether the file at `path` is a snapshot in this crate's format, or the start of one.
pub fn is_own_file(path: &Path) -> bool {
    let mut start = Vec::new();
    let read = |file: File| file.take(MAGIC.len() as u64).read_to_end(&mut start);
    File::open(path).and_then(read).is_ok() && MAGIC.starts_with(&start)
}

fn term_and_index(path: &Path) -> Option<(u64, u64)> {
    let stem = path.file_name()?.to_str()?.strip_suffix(".snap")?;
    let (term, index) = stem.split_once('-')?;
    let parse = |hex: &str| u64::from_str_radix(hex, 16).ok();
    parse(term).zip(parse(index))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use bytes::Bytes;

    use super::*;
    use crate::{LogIndex, RaftId, Term};

    fn snapshot(index: u64) -> Snapshot {
        Snapshot {
            index: LogIndex(index),
            term: Term(2),
            members: vec![RaftId(1), RaftId(2)],
            data: Bytes::from(vec![index as u8; 100]),
        }
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn only_newest_five_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("testchannel");
        let files = SnapshotFiles::open(&dir).unwrap();
        for index in 1..=7 {
            files.save(&snapshot(index)).unwrap();
        }
        assert_eq!(names(&dir).len(), MAX_SNAPSHOT_FILES);
        assert_eq!(names(&dir)[0], "0000000000000002-0000000000000003.snap");
        assert_eq!(files.newest().unwrap(), Some(snapshot(7)));
        fs::remove_dir_all(&dir).unwrap();
        files.save(&snapshot(8)).unwrap();
        assert_eq!(files.newest().unwrap(), Some(snapshot(8)));
    }

    #[test]
    fn foreign_file_is_never_removed() {
        let dir = tempfile::tempdir().unwrap();
        let name = "0000000000000002-0000000000000001.snap";
        fs::write(dir.path().join(name), b"\x08foreign").unwrap();
        let files = SnapshotFiles::open(dir.path()).unwrap();
        (1..=7).for_each(|index| files.save(&snapshot(index)).unwrap());
        SnapshotFiles::remove_all(dir.path()).unwrap();
        assert_eq!(names(dir.path()), [name]);
    }

    #[test]
    fn damaged_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::open(dir.path()).unwrap();
        files.save(&snapshot(1)).unwrap();
        files.save(&snapshot(2)).unwrap();
        let path = dir.path().join(&names(dir.path())[1]);
        let contents = fs::read(&path).unwrap();
        for length in 0..contents.len() {
            fs::write(&path, &contents[..length]).unwrap();
            assert_eq!(files.newest().unwrap(), Some(snapshot(1)), "{length}");
        }
        SnapshotFiles::open(dir.path()).unwrap();
        assert_eq!(names(dir.path()).len(), 1);
    }

    #[test]
    fn remove_all_removes_the_directory_and_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("testchannel");
        SnapshotFiles::open(&dir).unwrap().save(&snapshot(1)).unwrap();
        for _ in 0..2 {
            SnapshotFiles::remove_all(&dir).unwrap();
            assert!(!dir.exists());
        }
    }

    #[test]
    fn save_replaces_its_own_incomplete_file() {
        let dir = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::open(dir.path()).unwrap();
        fs::write(dir.path().join("0000000000000002-0000000000000001.snap"), MAGIC).unwrap();
        files.save(&snapshot(1)).unwrap();
        assert_eq!(files.newest().unwrap(), Some(snapshot(1)));
    }
}
