//! Crash-safe marker files, one per channel. They record pending operations and other per-channel
//! state that is not part of the chain.
//!
//! The layout is `<parent>/<kind>/<channel>.<kind>`, as in Fabric's `pendingops` directory. Files
//! are written atomically through a temporary file whose name ends in a tilde. Leftover temporary
//! files are deleted at the next startup.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_atomic_file::{SECRET_MODE, TEMPORARY_SUFFIX};

use super::StoreError;
use super::error::IoContext;
use super::files::sync_dir;

/// A directory of marker files of one kind, with at most one file per channel.
pub struct MarkerFiles {
    dir: PathBuf,
    kind: &'static str,
}

impl MarkerFiles {
    /// Opens `<parent>/<kind>`, creating it if necessary, and deletes leftover temporary files.
    pub fn open(parent: &Path, kind: &'static str) -> Result<Self, StoreError> {
        let dir = parent.join(kind);
        fs::create_dir_all(&dir).context("create", &dir)?;
        sync_dir(parent)?;
        let markers = Self { dir, kind };
        for name in markers.names(TEMPORARY_SUFFIX)? {
            let path = markers.dir.join(format!("{name}{TEMPORARY_SUFFIX}"));
            fs::remove_file(&path).context("remove", &path)?;
        }
        sync_dir(&markers.dir)?;
        Ok(markers)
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
        self.names(&format!(".{}", self.kind))
    }

    fn names(&self, suffix: &str) -> Result<Vec<String>, StoreError> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir).context("read", &self.dir)? {
            let name = entry.context("read", &self.dir)?.file_name();
            if let Some(channel) = name.to_str().and_then(|name| name.strip_suffix(suffix)) {
                names.push(channel.to_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    /// Returns the path of a channel's marker file, which need not exist.
    pub fn path(&self, channel: &str) -> PathBuf {
        self.dir.join(format!("{channel}.{}", self.kind))
    }
}
