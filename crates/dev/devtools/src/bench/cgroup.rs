//! Limits the CPU time of a process with a Linux cgroup, version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The mount point of the cgroup v2 hierarchy. With v1, it has a directory for each controller.
const ROOT: &str = "/sys/fs/cgroup";
/// The period in which the quota applies, in microseconds. The kernel's default of 100 ms would
/// pause a process for longer than a whole flow takes.
const PERIOD_MICROS: u32 = 10_000;
/// The lowest limit, in cores. The kernel rejects a quota below 1 ms.
pub(super) const MIN_CORES: f64 = 1_000.0 / PERIOD_MICROS as f64;

/// A cgroup with a CPU quota. Dropping it removes the cgroup, so its processes must exit first.
pub(super) struct Cgroup {
    directory: PathBuf,
}

impl Cgroup {
    /// Creates an empty top-level cgroup whose processes together may use `cores` of CPU time.
    pub(super) fn create(name: &str, cores: f64) -> Result<Self> {
        let root = Path::new(ROOT);
        let is_v2 = root.join("cgroup.controllers").exists();
        let directory = if is_v2 { root.join(name) } else { root.join("cpu").join(name) };
        fs::create_dir(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        let cgroup = Self { directory };
        let quota = (cores * f64::from(PERIOD_MICROS)).round() as u32;
        if is_v2 {
            cgroup.write("cpu.max", &format!("{quota} {PERIOD_MICROS}"))?;
        } else {
            cgroup.write("cpu.cfs_period_us", &PERIOD_MICROS.to_string())?;
            cgroup.write("cpu.cfs_quota_us", &quota.to_string())?;
        }
        Ok(cgroup)
    }

    /// Moves all threads of a process into the cgroup.
    pub(super) fn add_process(&self, pid: u32) -> Result<()> {
        self.write("cgroup.procs", &pid.to_string())
    }

    fn write(&self, file: &str, value: &str) -> Result<()> {
        let path = self.directory.join(file);
        fs::write(&path, value).with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.directory) {
            eprintln!("cannot remove the cgroup {}: {error}", self.directory.display());
        }
    }
}
