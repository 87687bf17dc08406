//! Instruments the WAL's disk I/O to provide the same metrics as etcd's WAL.

use std::io;
use std::sync::Arc;

use quorate_consensus::disk::{DirectoryDisk, Disk, File};
use quorate_runtime::Clock;
use quorate_runtime::metrics::Histogram;

use super::Etcd;

/// A WAL directory that records the duration of writes and fsyncs, and the number of bytes written.
pub struct InstrumentedDisk {
    dir: DirectoryDisk,
    timer: Arc<IoTimer>,
}

struct IoTimer {
    metrics: Etcd,
    clock: Clock,
}

impl InstrumentedDisk {
    /// Wraps `dir` so that its I/O is recorded in `metrics`.
    pub fn new(dir: DirectoryDisk, metrics: &Etcd, clock: Clock) -> Self {
        let metrics = metrics.clone();
        let timer = Arc::new(IoTimer { metrics, clock });
        Self { dir, timer }
    }

    fn instrument(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        let timer = self.timer.clone();
        Arc::new(InstrumentedFile { file, timer })
    }
}

impl IoTimer {
    fn time<T>(
        &self,
        histogram: &Histogram,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let started = self.clock.monotonic();
        let result = work();
        let elapsed = self.clock.monotonic().saturating_sub(started);
        histogram.observe(elapsed.as_secs_f64());
        result
    }
}

impl Disk for InstrumentedDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.dir.list()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.dir.create(name).map(|file| self.instrument(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.dir.open(name).map(|file| self.instrument(file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.dir.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.dir.sync()
    }

    fn display_path(&self, name: &str) -> String {
        self.dir.display_path(name)
    }
}

struct InstrumentedFile {
    file: Arc<dyn File>,
    timer: Arc<IoTimer>,
}

impl File for InstrumentedFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let metrics = &self.timer.metrics;
        self.timer.time(&metrics.wal_write, || self.file.write_at(offset, bytes))?;
        let written = i64::try_from(bytes.len()).unwrap_or(i64::MAX);
        metrics.wal_write_bytes.add(written);
        Ok(())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.file.truncate(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.timer.time(&self.timer.metrics.wal_fsync, || self.file.sync())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use quorate_consensus::{Group, GroupId, Options, RaftId, Wal, WalOptions};
    use quorate_runtime::Metrics;

    use super::*;
    use crate::metrics::OrdererMetrics;

    #[test]
    fn wal_io_is_recorded_in_etcd_metrics() {
        let dir = tempfile::tempdir().unwrap();
        let metrics = OrdererMetrics::new(&Metrics::new(), false);
        let disk = InstrumentedDisk::new(
            DirectoryDisk::open(dir.path()).unwrap(),
            &metrics.etcd,
            Clock::system(),
        );
        let (log, _) = Wal::open(Arc::new(disk), WalOptions::default()).unwrap();
        let before =
            (metrics.etcd.wal_fsync.get_sample_count(), metrics.etcd.wal_write_bytes.get());
        let (sender, durable) = std::sync::mpsc::channel();
        let id = GroupId([1; 16]);
        let options = Options {
            id: RaftId(1),
            name: "one".to_owned(),
            election_tick: 10,
            heartbeat_tick: 1,
            max_inflight: 5,
            max_size_per_message: 1 << 20,
        };
        let mut group = Group::create(id, options, &[RaftId(1)], Arc::new(log.clone())).unwrap();
        log.append(
            id,
            group.ready().unwrap().unwrap().write.unwrap(),
            Box::new(move |result| sender.send(result).unwrap()),
        );
        durable.recv().unwrap().unwrap();
        assert!(metrics.etcd.wal_fsync.get_sample_count() > before.0);
        assert!(metrics.etcd.wal_write_bytes.get() > before.1);
        assert!(metrics.etcd.wal_write.get_sample_count() > 0);
    }
}
