//! A small tmpfs that a test can fill.
//!
//! Mounting needs root. Put `full_tmpfs` in the test's name, so that `scripts/test` skips it where
//! mounting is not permitted.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A tmpfs that is unmounted on drop. Its methods panic if they fail.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of this size.
    #[must_use]
    pub fn mount(mount_point: &Path, mebibytes: u32) -> Self {
        fs::create_dir_all(mount_point).expect("the mount point can be created");
        let size = format!("size={mebibytes}m");
        mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], mount_point);
        Self(mount_point.to_owned())
    }

    /// Uses up all free space with one file.
    pub fn fill(&self) {
        let mut file = File::create(self.0.join("filler")).expect("a file can be created");
        let error = io::copy(&mut io::repeat(0), &mut file).expect_err("the input is endless");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    /// Resizes the tmpfs.
    pub fn grow(&self, mebibytes: u32) {
        let size = format!("remount,size={mebibytes}m");
        mount(&["-o", &size], &self.0);
    }
}

fn mount(options: &[&str], mount_point: &Path) {
    let mut command = Command::new("mount");
    let output = command.args(options).arg(mount_point).output();
    let output = output.expect("`mount` is installed");
    assert!(
        output.status.success(),
        "this test needs permission to mount a tmpfs; run it as root: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily, since a process may still have files there when a test fails.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}
