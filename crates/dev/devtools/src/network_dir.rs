//! The directory that holds the files of local nodes or orderers.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// The directory of a local network. A temporary directory is deleted on drop.
#[derive(Debug)]
pub(crate) enum NetworkDir {
    Temporary(tempfile::TempDir),
    Kept(PathBuf),
}

impl NetworkDir {
    /// Creates `requested`, which must be new or empty, or else a temporary directory.
    pub(crate) fn create(requested: Option<&Path>, keep: bool) -> Result<Self> {
        let Some(path) = requested else {
            let directory = tempfile::Builder::new()
                .prefix("quorate-network-")
                .tempdir()
                .context("cannot create a temporary directory")?;
            return Ok(if keep {
                Self::Kept(directory.keep())
            } else {
                Self::Temporary(directory)
            });
        };
        fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
        let path = path.canonicalize()?;
        ensure!(
            fs::read_dir(&path)?.next().is_none(),
            "{} is not empty; choose a new or empty directory",
            path.display()
        );
        Ok(Self::Kept(path))
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Temporary(directory) => directory.path(),
            Self::Kept(path) => path,
        }
    }
}
