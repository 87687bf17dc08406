//! Keeps Quorate and Fabric's orderer from using one ledger directory together, or in turns without
//! an export.
//!
//! Fabric keeps its block index in the LevelDB database `<location>/index`, and locks the file
//! `LOCK` in it. Quorate takes the same lock and moves the database aside, because it would be
//! stale after the first append. Fabric does not start if that directory is neither empty nor a
//! database. It therefore cannot start until an export has emptied the directory, and then rebuilds
//! its index.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::backup::chain_dir;
use crate::error::IoContext;
use crate::files::{list_names, sync_dir};
use crate::{StoreError, index};

/// The directory that receives Fabric's files, in each of the ledger, WAL and snapshot directories.
/// No channel can have this name.
pub const SET_ASIDE_DIR: &str = "_fabric";

const INDEX_DIR: &str = "index";
const LOCK_FILE: &str = "LOCK";

/// Exists from the discovery of Fabric's database until Fabric's Raft state has been imported.
const TAKEOVER_FILE: &str = "takeover.quorate";

const NOTICE_FILE: &str = "README.quorate";
const NOTICE: &str = "Quorate has the Raft state of these ledgers, so Fabric's orderer cannot \
    start.\n\
    Do not delete this directory. To return to Fabric, run: quorate orderer export --to fabric\n";

/// Quorate's exclusive use of a ledger directory. Holds Fabric's lock until it is dropped.
pub struct Ownership {
    location: PathBuf,
    dir: PathBuf,
    _lock: File,
}

impl Ownership {
    /// Takes Fabric's lock, and then moves Fabric's index aside.
    pub(super) fn take(location: &Path) -> Result<Self, StoreError> {
        let dir = location.join(INDEX_DIR);
        fs::create_dir_all(&dir).context("create", &dir)?;
        let path = dir.join(LOCK_FILE);
        let file = File::options().append(true).create(true).open(&path);
        let ownership = Self {
            _lock: lock(file.context("open", &path)?, location)?,
            location: location.to_owned(),
            dir,
        };
        // `CURRENT` identifies a LevelDB database.
        if ownership.dir.join("CURRENT").exists() {
            ownership.create(TAKEOVER_FILE, "")?;
        }
        ownership.create(NOTICE_FILE, NOTICE)?;
        let mut names = list_names(&ownership.dir)?;
        names.retain(|name| ![LOCK_FILE, NOTICE_FILE, TAKEOVER_FILE].contains(&name.as_str()));
        // Reverse order moves `MANIFEST-*` first, so that Fabric cannot open a part of the
        // database.
        names.reverse();
        set_aside(location, INDEX_DIR, &names)?;
        Ok(ownership)
    }

    /// Returns whether Fabric's orderer has run here since the last [`Self::finish_takeover`].
    pub fn fabric_has_run(&self) -> bool {
        self.dir.join(TAKEOVER_FILE).exists()
    }

    /// Durably records that Fabric's WALs are no longer needed.
    pub fn finish_takeover(&self) -> Result<(), StoreError> {
        remove(&self.dir, TAKEOVER_FILE)
    }

    /// Lets Fabric's orderer start. The caller must not use the ledgers afterwards.
    pub fn release(&self, channels: &[String]) -> Result<(), StoreError> {
        // With an outdated index, Quorate would take damage in Fabric's blocks for a torn write.
        for channel in channels {
            remove(&chain_dir(&self.location, channel), index::FILE_NAME)?;
        }
        fail::fail_point!("export::before_release");
        // The notice goes last, because it shows that the export is incomplete.
        remove(&self.dir, LOCK_FILE)?;
        fail::fail_point!("export::after_unlock");
        remove(&self.dir, NOTICE_FILE)
    }

    fn create(&self, name: &str, text: &str) -> Result<(), StoreError> {
        let path = self.dir.join(name);
        if path.exists() {
            return Ok(());
        }
        // Only the name has to be durable.
        fs::write(&path, text).context("write", &path)?;
        sync_dir(&self.dir)
    }
}

/// Returns whether Quorate has opened `location`, which holds `channels`, since the last export.
pub fn needs_export(location: &Path, channels: &[String]) -> bool {
    let exists = |name| location.join(INDEX_DIR).join(name).exists();
    let has_index = |channel: &String| chain_dir(location, channel).join(index::FILE_NAME).exists();
    exists(NOTICE_FILE)
        || (exists(LOCK_FILE) && !exists("CURRENT"))
        || channels.iter().any(has_index)
}

/// Locks `location` against both kinds of orderer until the result is dropped. Changes nothing, and
/// returns `None` for a directory that has no lock file, such as a backup.
///
/// # Errors
/// Returns [`StoreError::InUse`] if an orderer is running there.
pub fn lock_if_ledger(location: &Path) -> Result<Option<File>, StoreError> {
    let path = location.join(INDEX_DIR).join(LOCK_FILE);
    match File::options().append(true).open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => lock(file.context("open", &path)?, location).map(Some),
    }
}

fn lock(file: File, location: &Path) -> Result<File, StoreError> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse {
            location: location.to_owned(),
            holder: format!(
                "another process, such as Fabric's orderer, that has locked {INDEX_DIR}/{LOCK_FILE}"
            ),
        }),
        Err(TryLockError::Error(error)) => Err(StoreError::io("lock", location, error)),
    }
}

fn remove(dir: &Path, name: &str) -> Result<(), StoreError> {
    let path = dir.join(name);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.context("remove", &path).and_then(|()| sync_dir(dir)),
    }
}

/// Durably moves the files `names` from `<root>/<dir>` to a new `<root>/_fabric/<dir>/<number>`.
pub(super) fn set_aside(root: &Path, dir: &str, names: &[String]) -> Result<(), StoreError> {
    if names.is_empty() {
        return Ok(());
    }
    let from = root.join(dir);
    let parent = root.join(SET_ASIDE_DIR).join(dir);
    let earlier = list_names(&parent)?;
    let newest = earlier.iter().flat_map(|name| name.parse::<u32>()).max();
    let to = parent.join((u64::from(newest.unwrap_or(0)) + 1).to_string());
    fs::create_dir_all(&parent).context("create", &parent)?;
    fs::create_dir(&to).context("create", &to)?;
    parent.ancestors().take(3).try_for_each(sync_dir)?;
    for name in names {
        let path = from.join(name);
        fail::fail_point!("takeover::before_move");
        move_file(&path, &to, name).context("move", &path)?;
        fail::fail_point!("takeover::after_move");
    }
    sync_dir(&to)?;
    tracing::info!("Moved Fabric's files from {} to {}", from.display(), to.display());
    sync_dir(&from)
}

fn move_file(from: &Path, dir: &Path, name: &str) -> io::Result<()> {
    let to = dir.join(name);
    match fs::rename(from, &to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            fs::copy(from, &to)?;
            File::open(&to)?.sync_all()?;
            File::open(dir)?.sync_all()?;
            fs::remove_file(from)
        }
        renamed => renamed,
    }
}
