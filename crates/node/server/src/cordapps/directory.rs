//! Lists and reads the package files in a directory. All functions block on file I/O.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quorate_wasm::package::{EXTENSION, Package};

use super::admission::Refusal;

/// The name of the directory, in a node's base directory, from which the node installs packages.
pub const CORDAPPS_DIRECTORY: &str = "cordapps";

/// A file at the time of a listing. Two values differ if the file has changed in between.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PackageFile {
    pub path: PathBuf,
    /// The inode, the size and the change time.
    stamp: Result<(u64, u64, i64, i64), ErrorKind>,
}

/// Lists the `.qapp` files that are not hidden. An unreadable directory is listed as one unreadable
/// file, so that it is reported in the same way.
pub fn list_packages(directory: &Path) -> Vec<PackageFile> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            let path = directory.to_owned();
            let stamp = Err(error.kind());
            return vec![PackageFile { path, stamp }];
        }
    };
    let mut files = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
        if path.extension().is_some_and(|it| it == EXTENSION) && !is_hidden {
            let stamp = match fs::metadata(&path) {
                Ok(it) => Ok((it.ino(), it.len(), it.ctime(), it.ctime_nsec())),
                Err(error) => Err(error.kind()),
            };
            files.push(PackageFile { path, stamp });
        }
    }
    files.sort();
    files
}

impl PackageFile {
    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Reads the package, and verifies its hashes and signatures.
    pub fn read(&self) -> Result<Package, Refusal> {
        self.stamp.map_err(io::Error::from)?;
        Ok(Package::read(&self.path)?)
    }
}
