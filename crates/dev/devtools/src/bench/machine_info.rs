//! Describes the machine on which a benchmark runs.

use std::fmt;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::Serialize;
use tempfile::NamedTempFile;

use super::latency::{millis, percentile};

/// Number of syncs used to measure sync latency.
const SYNC_SAMPLES: usize = 200;
/// The data written before each sync. It has the size of a database WAL page.
const PAGE: [u8; 8192] = [0x51; 8192];

/// The hardware and operating system properties that affect benchmark results.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MachineInfo {
    cores: usize,
    processor: String,
    memory_bytes: u64,
    kernel: String,
    /// The type of the file system that holds the databases.
    file_system: String,
    /// Median latency of an 8 KiB append followed by `fdatasync`, in milliseconds.
    sync_millis_p50: f64,
    sync_millis_p99: f64,
}

impl MachineInfo {
    /// Reads the machine's properties from `/proc` and measures the sync latency of the disk that
    /// holds `directory`.
    pub(super) fn inspect(directory: &Path) -> Result<Self> {
        let mut sync_times = measure_syncs(directory).context("cannot measure fdatasync")?;
        sync_times.sort_unstable();
        let cpu_info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        Ok(Self {
            cores: std::thread::available_parallelism()?.get(),
            processor: proc_field(&cpu_info, "model name").unwrap_or_else(|| "unknown".to_owned()),
            memory_bytes: proc_field(&memory, "MemTotal")
                .and_then(|text| text.split(' ').next()?.parse::<u64>().ok())
                .unwrap_or_default()
                * 1024,
            kernel: kernel.trim().to_owned(),
            file_system: file_system(directory).unwrap_or_else(|| "unknown".to_owned()),
            sync_millis_p50: millis(percentile(&sync_times, 0.50)),
            sync_millis_p99: millis(percentile(&sync_times, 0.99)),
        })
    }

    /// Returns PostgreSQL's `shared_buffers` for a large database: a quarter of the memory, as its
    /// manual recommends.
    pub(super) fn shared_buffers(&self) -> String {
        format!("{}MB", (self.memory_bytes >> 22).max(128))
    }

    /// Returns the settings of a PostgreSQL server on which the databases of several nodes grow.
    pub(super) fn postgres_settings(&self, databases: usize) -> Vec<(String, String)> {
        vec![
            ("shared_buffers".to_owned(), self.shared_buffers()),
            // PostgreSQL's default for each database, which would have its own server in production.
            // A private server's small WAL segments would reduce the default to a quarter.
            ("max_wal_size".to_owned(), format!("{databases}GB")),
        ]
    }
}

/// Returns the value of the `name : value` line in the text of a `/proc` file.
fn proc_field(text: &str, name: &str) -> Option<String> {
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(key, _)| key.trim() == name)
        .map(|(_, value)| value.trim().to_owned())
}

/// Returns the type of the file system that holds `directory`, found by the longest matching mount
/// point.
fn file_system(directory: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/mounts").ok()?;
    let containing = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let mount_point = words.nth(1)?;
        let kind = words.next()?;
        let contains = directory.starts_with(mount_point);
        contains.then_some((mount_point.len(), kind))
    });
    containing.max().map(|(_, kind)| kind.to_owned())
}

fn measure_syncs(directory: &Path) -> Result<Vec<Duration>> {
    let mut file = NamedTempFile::new_in(directory)?;
    let mut times = Vec::with_capacity(SYNC_SAMPLES);
    for _ in 0..SYNC_SAMPLES {
        let started_at = Instant::now();
        file.write_all(&PAGE)?;
        file.as_file().sync_data()?;
        times.push(started_at.elapsed());
    }
    Ok(times)
}

impl fmt::Display for MachineInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "Machine     {} cores, {}, {:.1} GiB, Linux {}",
            self.cores,
            self.processor,
            self.memory_bytes as f64 / f64::from(1 << 30),
            self.kernel
        )?;
        write!(
            f,
            "Disk        {}, fdatasync of 8 KiB: p50 {:.2} ms, p99 {:.2} ms",
            self.file_system, self.sync_millis_p50, self.sync_millis_p99
        )
    }
}
