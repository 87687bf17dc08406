//! Writes a cluster's files and directories without overwriting any.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use quorate_atomic_file::{SECRET_MODE, create_new};
use tempfile::TempDir;
use zeroize::Zeroizing;

use super::{GenerateError, Result};

const PUBLIC_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o700;

/// Directories that appear in the network directory only when all of them are complete. Until then
/// they are in a hidden directory, which the network bootstrapper ignores.
pub(super) struct Staging {
    network: PathBuf,
    hidden: TempDir,
    names: Vec<String>,
}

impl Staging {
    pub(super) fn new(network: &Path) -> Result<Self> {
        let hidden = TempDir::with_prefix_in(".incomplete-", network);
        Ok(Self {
            network: network.to_owned(),
            hidden: hidden.map_err(GenerateError::write(network))?,
            names: Vec::new(),
        })
    }

    /// Creates a directory that only its owner can open, and returns its temporary path.
    pub(super) fn add(&mut self, name: &str) -> Result<PathBuf> {
        let target = self.network.join(name);
        if target.symlink_metadata().is_ok() {
            return Err(GenerateError::Exists(target));
        }
        let path = self.hidden.path().join(name);
        let created = DirBuilder::new().mode(DIRECTORY_MODE).create(&path);
        created.map_err(GenerateError::write(&path))?;
        self.names.push(name.to_owned());
        Ok(path)
    }

    /// Moves the directories into the network directory. A rename never replaces a file, or a
    /// directory that contains one.
    pub(super) fn publish(self) -> Result<()> {
        for name in &self.names {
            let target = self.network.join(name);
            fs::rename(self.hidden.path().join(name), &target)
                .map_err(GenerateError::write(&target))?;
        }
        self.hidden.close().map_err(GenerateError::write(&self.network))?;
        let synced = File::open(&self.network).and_then(|directory| directory.sync_all());
        synced.map_err(GenerateError::write(&self.network))
    }
}

pub(super) fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>> {
    let bytes = fs::read(path).map_err(GenerateError::read(path))?;
    Ok(Zeroizing::new(bytes))
}

pub(super) fn read_text(path: &Path) -> Result<Zeroizing<String>> {
    let text = fs::read_to_string(path).map_err(GenerateError::read(path))?;
    Ok(Zeroizing::new(text))
}

pub(super) fn write_public(path: &Path, bytes: &[u8]) -> Result<()> {
    write(path, bytes, PUBLIC_MODE)
}

pub(super) fn write_secret(path: &Path, bytes: &[u8]) -> Result<()> {
    write(path, bytes, SECRET_MODE)
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let parent = path.parent().map_or(Ok(()), quorate_atomic_file::create_dir_all);
    let written = parent.and_then(|()| create_new(path, bytes, mode));
    written.map_err(GenerateError::write(path))
}
