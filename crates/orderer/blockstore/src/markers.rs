//! Crash-safe marker files, one per channel. They record pending operations and other per-channel
//! state that is not part of the chain.
//!
//! The layout is `<parent>/<kind>/<channel>.<kind>`, as in Fabric's `pendingops` directory. Files
//! are written atomically through a temporary file whose name ends in a tilde. Leftover temporary
//! files are deleted at the next startup, except for Fabric's, which are ignored.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_atomic_file::SECRET_MODE;

use super::StoreError;
use super::error::IoContext;
use super::files::{list_names, remove_temporary, sync_dir};

/// A directory of marker files of one kind, with at most one file per channel.
pub struct MarkerFiles {
    dir: PathBuf,
    kind: &'static str,
}

impl MarkerFiles {
    /// Opens `<parent>/<kind>`, creating it if necessary, and deletes leftover temporary files.
    pub fn open(parent: &Path, kind: &'static str) -> Result<Self, StoreError> {
        let markers = Self::at(parent, kind);
        fs::create_dir_all(&markers.dir).context("create", &markers.dir)?;
        sync_dir(parent)?;
        remove_temporary(&markers.dir)?;
        sync_dir(&markers.dir)?;
        Ok(markers)
    }

    /// Refers to `<parent>/<kind>` for reading. The directory need not exist.
    pub fn at(parent: &Path, kind: &'static str) -> Self {
        let dir = parent.join(kind);
        Self { dir, kind }
    }

    /// Atomically and durably writes a channel's marker file, replacing any existing one.
    pub fn save(&self, channel: &str, content: &[u8]) -> Result<(), StoreError> {
        let path = self.path(channel);
        fail::fail_point!("marker::before_save");
        quorate_atomic_file::replace(&path, content, SECRET_MODE).context("write", &path)?;
        fail::fail_point!("marker::after_save");
        Ok(())
    }

    /// Returns the content of a channel's marker file, or `None` if the file does not exist.
    pub fn read(&self, channel: &str) -> Result<Option<Bytes>, StoreError> {
        let path = self.path(channel);
        match fs::read(&path) {
            Ok(content) => Ok(Some(content.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StoreError::io("read", &path, error)),
        }
    }

    /// Returns the contents of all marker files by channel name.
    pub(super) fn read_all(&self) -> Result<BTreeMap<String, Bytes>, StoreError> {
        let mut contents = BTreeMap::new();
        for channel in self.channels()? {
            if let Some(content) = self.read(&channel)? {
                contents.insert(channel, content);
            }
        }
        Ok(contents)
    }

    /// Durably deletes a channel's marker file, if it exists.
    pub fn remove(&self, channel: &str) -> Result<(), StoreError> {
        let path = self.path(channel);
        fail::fail_point!("marker::before_delete");
        match fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            removed => removed.context("remove", &path)?,
        }
        fail::fail_point!("marker::after_delete");
        sync_dir(&self.dir)
    }

    /// Returns the sorted names of the channels that have a marker file.
    pub fn channels(&self) -> Result<Vec<String>, StoreError> {
        let files = list_names(&self.dir)?;
        let suffix = format!(".{}", self.kind);
        let names = files.iter().filter_map(|name| name.strip_suffix(&suffix));
        let mut names = Vec::from_iter(names.map(str::to_owned));
        names.sort();
        Ok(names)
    }

    /// Returns the path of a channel's marker file, which need not exist.
    pub fn path(&self, channel: &str) -> PathBuf {
        self.dir.join(format!("{channel}.{}", self.kind))
    }
}
