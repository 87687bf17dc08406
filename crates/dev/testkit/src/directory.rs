//! Copies the data directories of nodes and orderers.

use std::path::Path;
use std::{fs, io};

/// Recursively copies the directory `from` to `to`, creating `to` if necessary. Permissions are
/// preserved, so private keys stay protected in the copy.
///
/// # Errors
/// Returns an error if a file or directory cannot be read or written.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let path = entry.path();
        let target = to.join(entry.file_name());
        if path.is_dir() {
            copy(&path, &target)?;
        } else {
            fs::copy(&path, &target)?;
        }
    }
    Ok(())
}
