//! Syncs an audit file in the background, and reports its failures as a health check.

use std::fs::File;
use std::future::ready;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::health::{CheckResult, Health};
use crate::tasks::lock;

const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time for which a failure is reported, so that monitoring sees a brief one.
const MIN_REPORT_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct AuditMonitor {
    is_dirty: AtomicBool,
    failure: Mutex<Option<(Instant, String)>>,
}

impl AuditMonitor {
    /// Starts a thread that syncs `path` until the monitor is dropped.
    pub(super) fn start(path: &Path) -> io::Result<Arc<Self>> {
        let monitor = Arc::new(Self::default());
        let weak = Arc::downgrade(&monitor);
        let mut file = File::open(path)?;
        let path = path.to_owned();
        std::thread::Builder::new().name("audit-sync".to_owned()).spawn(move || {
            while let Some(monitor) = weak.upgrade() {
                std::thread::sleep(SYNC_INTERVAL);
                if monitor.is_dirty.swap(false, Ordering::AcqRel) {
                    match sync(&mut file, &path) {
                        Ok(()) => monitor.clear_old_failure(),
                        Err(error) => monitor.record_failure(&error),
                    }
                }
            }
        })?;
        Ok(monitor)
    }

    pub(super) fn record_write(&self, result: &io::Result<()>) {
        match result {
            Ok(()) => self.is_dirty.store(true, Ordering::Release),
            Err(error) => self.record_failure(error),
        }
    }

    pub(super) fn register(self: Arc<Self>, health: &Health) {
        health.register("audit-log", move || ready(self.check()));
    }

    fn record_failure(&self, error: &io::Error) {
        *lock(&self.failure) = Some((Instant::now(), error.to_string()));
    }

    fn clear_old_failure(&self) {
        lock(&self.failure).take_if(|(at, _)| at.elapsed() >= MIN_REPORT_TIME);
    }

    fn check(&self) -> CheckResult {
        let Some((_, cause)) = lock(&self.failure).clone() else {
            return Ok(());
        };
        let remedy = "check the free space and the permissions of the logs directory";
        Err(format!("cannot write the audit log: {cause}; {remedy}").into())
    }
}

/// Syncs `file`, which may have been rotated, and replaces it with the synced file at `path`.
fn sync(file: &mut File, path: &Path) -> io::Result<()> {
    match File::open(path) {
        Ok(current) => std::mem::replace(file, current).sync_data()?,
        // A rotation is in progress.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::RollingFile;

    #[tokio::test]
    async fn failed_audit_write_fails_the_health_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let file = RollingFile::open_audit(&path, 1).unwrap();
        let health = Health::new();
        file.register_health(&health);
        file.write_line(b"first\n").unwrap();
        assert!(health.run().await["audit-log"].is_ok());
        // The next line needs a new file.
        dir.close().unwrap();
        file.write_line(b"second\n").unwrap_err();
        assert!(health.run().await["audit-log"].is_err());
    }
}
