//! Atomic and durable file writes: after a crash, a path has either its old or its new content.
//!
//! The content goes to a temporary file in the same directory, which is synced and renamed. Then
//! the directory is synced. The temporary file is removed after an error, but not after a crash.
//!
//! The `atomicwrites` crate leaves a directory behind after a crash. `atomic-write-file` cannot
//! refuse to overwrite, and its temporary names are too long for the longest channel names.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

/// The name suffix of the temporary file used for an atomic write, as in Fabric. The name also
/// starts with a dot.
pub const TEMPORARY_SUFFIX: &str = "~";

/// The Unix permissions for a file that only its owner can read and write.
pub const SECRET_MODE: u32 = 0o600;

/// Creates or replaces the file at `path`, with the Unix permissions `mode` minus the umask.
///
/// # Errors
/// Returns the first I/O error. The file may have been replaced, but not durably.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write(path, bytes, mode, None, |file| Ok(file.persist(path)?))
}

/// Like [`replace`], but the file gets exactly `permissions`, whatever the umask.
///
/// # Errors
/// As for [`replace`].
pub fn replace_with_permissions(
    path: &Path,
    bytes: &[u8],
    permissions: Permissions,
) -> io::Result<()> {
    write(path, bytes, SECRET_MODE, Some(permissions), |file| Ok(file.persist(path)?))
}

/// Like [`replace`], but never overwrites a file.
///
/// # Errors
/// Returns [`io::ErrorKind::AlreadyExists`] if `path` exists, or the first I/O error.
pub fn create_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write(path, bytes, mode, None, |file| Ok(file.persist_noclobber(path)?))
}

/// Creates a directory and its missing ancestors, and makes their names durable.
///
/// # Errors
/// Returns the first I/O error.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing = Vec::from_iter(path.ancestors().take_while(is_missing));
    std::fs::create_dir_all(path)?;
    missing.into_iter().try_for_each(|dir| File::open(parent(dir))?.sync_all())
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn write(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    permissions: Option<Permissions>,
    rename: impl FnOnce(NamedTempFile) -> io::Result<File>,
) -> io::Result<()> {
    let dir = parent(path);
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    // `make_in` and `as_file_mut` keep the temporary name out of error messages.
    let mut file = tempfile::Builder::new()
        .suffix(TEMPORARY_SUFFIX)
        .make_in(dir, |temporary| options.open(temporary))?;
    #[cfg(unix)]
    keep_owner(file.as_file(), path)?;
    file.as_file_mut().write_all(bytes)?;
    if let Some(permissions) = permissions {
        // Through the descriptor, because another user could replace the path with a symbolic link.
        file.as_file().set_permissions(permissions)?;
    }
    file.as_file().sync_all()?;
    rename(file)?;
    File::open(dir)?.sync_all()
}

/// Gives root's `new` file the owner of the file that it replaces, so that a server can still read a
/// file that a command has replaced under sudo. That user must own the directory too. Otherwise anyone
/// could obtain a secret by creating its file first, in a directory such as `/tmp`.
#[cfg(unix)]
fn keep_owner(new: &File, path: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt as _, fchown};
    const ROOT: u32 = 0;

    if new.metadata()?.uid() == ROOT
        && let Ok(old) = path.symlink_metadata()
        && old.uid() != ROOT
        && old.uid() == parent(path).metadata()?.uid()
    {
        fchown(new, Some(old.uid()), Some(old.gid()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use quorate_testkit::volatile_disk::VolatileDisk;

    use super::*;

    #[test]
    #[ignore = "full tier: needs permission to mount"]
    fn every_write_survives_a_power_failure() {
        let disk = VolatileDisk::mount();
        let path = disk.path().join("new/directory/file");
        create_dir_all(parent(&path)).unwrap();
        disk.assert_durable();
        create_new(&path, b"first", 0o644).unwrap();
        disk.assert_durable();
        replace(&path, b"second", SECRET_MODE).unwrap();
        disk.assert_durable();
        replace_with_permissions(&path, b"third", Permissions::from_mode(0o666)).unwrap();
        disk.assert_durable();
    }

    #[test]
    #[ignore = "full tier: needs root"]
    fn replacement_as_root_keeps_the_owner() {
        use std::os::unix::fs::{MetadataExt as _, chown};

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        for (directory_owner, expected) in [(0, 0), (4711, 4711)] {
            fs::write(&path, b"old").unwrap();
            chown(&path, Some(4711), None).unwrap();
            chown(dir.path(), Some(directory_owner), None).unwrap();
            replace(&path, b"new", SECRET_MODE).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().uid(), expected);
        }
    }

    #[test]
    fn only_replace_overwrites_and_no_temporary_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x".repeat(255));
        create_new(&path, b"first", 0o644).unwrap();
        replace(&path, b"second", SECRET_MODE).unwrap();
        let error = create_new(&path, b"third", 0o644).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"second");
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        replace_with_permissions(&path, b"fourth", Permissions::from_mode(0o666)).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o666);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
