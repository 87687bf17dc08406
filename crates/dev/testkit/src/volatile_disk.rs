//! A file system whose power a test can cut. Unlike `kill -9`, that loses the page cache, and so
//! everything that was not synced.
//!
//! Mounting needs root. Put `power_failure` in the test's name, so that `scripts/test` skips it where
//! that is not permitted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::directory;

/// The size of the image, which is a sparse file.
const IMAGE_BYTES: u64 = 2 << 30;

/// By default, ext4 commits its journal every five seconds, and flushes a file that replaces another.
/// Both would hide a missing sync.
const MOUNT_OPTIONS: &str = "loop,commit=3600,noauto_da_alloc";

/// Calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`. In Rust, an ioctl needs `unsafe`.
const SHUT_DOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";

/// How long a killed process may keep its files open.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// An ext4 image on a loop device, which is unmounted on drop. Its methods panic if they fail.
#[derive(Debug)]
pub struct VolatileDisk {
    mount_point: PathBuf,
    /// Holds the image, and the mount point unless the test has chosen one.
    directory: TempDir,
}

impl VolatileDisk {
    /// Mounts an empty file system in a temporary directory.
    #[must_use]
    pub fn mount() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        Self::create(directory.path().join("disk"), directory)
    }

    /// Moves a directory, which need not exist, to a file system of its own. Its content is durable.
    #[must_use]
    pub fn mount_over(path: &Path) -> Self {
        Self::create(path.to_owned(), tempfile::tempdir().expect("a temporary directory"))
    }

    fn create(mount_point: PathBuf, directory: TempDir) -> Self {
        let disk = Self { mount_point, directory };
        let content = disk.directory.path().join("content");
        fs::create_dir_all(disk.path()).expect("the mount point can be created");
        directory::copy(disk.path(), &content).expect("the directory can be copied");
        File::create(disk.image()).and_then(|it| it.set_len(IMAGE_BYTES)).expect("a sparse file");
        run(Command::new("mkfs.ext4").args(["-q", "-J", "size=16"]).arg(disk.image()));
        disk.attach();
        fs::remove_dir(disk.path().join("lost+found")).expect("mkfs creates this directory");
        directory::copy(&content, disk.path()).expect("the directory can be copied");
        run(Command::new("sync").arg("--file-system").arg(disk.path()));
        disk
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Discards what is not durable, and mounts the file system again. No file may be open.
    pub fn cut_power(&self) {
        run(Command::new("python3").args(["-c", SHUT_DOWN]).arg(self.path()));
        let deadline = Instant::now() + UNMOUNT_TIMEOUT;
        let unmount = || Command::new("umount").arg(self.path()).output().expect("`umount` runs");
        while !unmount().status.success() {
            assert!(Instant::now() < deadline, "a file in {} is open", self.path().display());
            sleep(Duration::from_millis(20));
        }
        // While another mount namespace has the file system, a mount would reuse its failed state.
        let devices = || Command::new("losetup").arg("-j").arg(self.image()).output();
        while !devices().expect("`losetup` runs").stdout.is_empty() {
            assert!(Instant::now() < deadline, "{} is mounted elsewhere", self.path().display());
            sleep(Duration::from_millis(20));
        }
        self.attach();
    }

    /// Cuts the power, and asserts that no file or directory has changed, except lock files.
    #[track_caller]
    pub fn assert_durable(&self) {
        let before = self.entries();
        self.cut_power();
        let after = self.entries();
        let mut changed = Vec::from_iter(before.keys().chain(after.keys()));
        changed.retain(|path| before.get(*path) != after.get(*path));
        changed.retain(|path| !path.to_string_lossy().ends_with(".lock"));
        changed.sort();
        changed.dedup();
        assert!(changed.is_empty(), "a power failure has changed {changed:#?}");
    }

    /// Returns the content of each file, and `None` for each directory.
    fn entries(&self) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let mut entries = BTreeMap::new();
        let mut unread = vec![self.mount_point.clone()];
        while let Some(directory) = unread.pop() {
            for entry in fs::read_dir(directory).expect("the directory is readable") {
                let path = entry.expect("the directory is readable").path();
                unread.extend(path.is_dir().then(|| path.clone()));
                entries.insert(path.clone(), fs::read(path).ok());
            }
        }
        entries
    }

    fn image(&self) -> PathBuf {
        self.directory.path().join("image")
    }

    fn attach(&self) {
        run(Command::new("mount").args(["-o", MOUNT_OPTIONS]).arg(self.image()).arg(self.path()));
    }
}

fn run(command: &mut Command) {
    let output = command.output();
    let is_success = output.as_ref().is_ok_and(|output| output.status.success());
    assert!(is_success, "{command:?} needs root, loop devices and e2fsprogs: {output:?}");
}

impl Drop for VolatileDisk {
    fn drop(&mut self) {
        // Lazily, since a process may still have files there when a test fails.
        let _ = Command::new("umount").arg("-l").arg(self.path()).output();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "full tier: needs permission to mount"]
    fn power_failure_loses_exactly_what_was_not_synced() {
        let disk = VolatileDisk::mount();
        let [synced, unsynced, unlisted] = ["a", "b", "c"].map(|name| disk.path().join(name));
        fs::write(&synced, "synced").unwrap();
        fs::write(&unsynced, "unsynced").unwrap();
        File::open(&synced).unwrap().sync_all().unwrap();
        fs::write(&unlisted, "").unwrap();
        disk.cut_power();
        assert_eq!(fs::read(synced).unwrap(), b"synced");
        assert_eq!(fs::read(unsynced).unwrap_or_default(), b"");
        assert!(!unlisted.exists());
    }
}
