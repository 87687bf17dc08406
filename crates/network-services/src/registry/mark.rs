//! The high-water mark: the newest committed map that this process or its base directory knows of.
//!
//! The server and the operator's commands share the file without a lock. A race can leave the older
//! of two maps in it, which is still valid evidence, and the next refresh raises it again.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use quorate_ledger::network::MapId;
use quorate_runtime::tasks::{blocking, lock};

use crate::error::Error;

/// The server must be able to read the file after another user has run a command.
const MODE: u32 = 0o644;

#[derive(Debug)]
pub(super) struct Mark {
    path: PathBuf,
    seen: Mutex<Option<MapId>>,
}

impl Mark {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, seen: Mutex::default() }
    }

    /// Returns the newest map that this process has passed to [`Self::advance`].
    pub(super) fn seen(&self) -> Option<MapId> {
        *lock(&self.seen)
    }

    /// Returns the map in the file, if the file exists.
    pub(super) async fn stored(&self) -> Result<Option<MapId>, Error> {
        self.with_file(read).await
    }

    /// Durably raises the mark to a committed map.
    pub(super) async fn advance(&self, map: MapId) -> Result<(), Error> {
        let raise = move |path: &Path| {
            if read(path)? >= Some(map) {
                return Ok(());
            }
            let text = format!("v1 {} {}\n", map.serial, map.hash);
            let permissions = Permissions::from_mode(MODE);
            quorate_atomic_file::replace_with_permissions(path, text.as_bytes(), permissions)
        };
        self.with_file(raise).await?;
        let mut seen = lock(&self.seen);
        *seen = (*seen).max(Some(map));
        Ok(())
    }

    async fn with_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let path = self.path.clone();
        let result = blocking("high-water mark", move || work(&path)).await?;
        result.map_err(|error| Error::Mark(self.path.clone(), error))
    }
}

fn read(path: &Path) -> io::Result<Option<MapId>> {
    match fs::read_to_string(path) {
        Ok(text) => parse(&text).map(Some).ok_or_else(|| io::Error::other("the file is damaged")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn parse(text: &str) -> Option<MapId> {
    let (serial, hash) = text.strip_prefix("v1 ")?.trim_end().split_once(' ')?;
    Some(MapId { serial: serial.parse().ok()?, hash: hash.parse().ok()? })
}
