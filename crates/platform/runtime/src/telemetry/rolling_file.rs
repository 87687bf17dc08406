//! Log file rotation, with the `rolling-file` crate.
//!
//! The `file-rotate` crate is unsuitable. It panics if an operator has deleted a rotated file or if
//! the directory cannot be listed, and it silently discards lines after a failed rotation.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rolling_file::{BasicRollingFileAppender, RollingConditionBasic};

use super::FileOptions;
use super::audit_monitor::AuditMonitor;
use crate::health::Health;
use crate::tasks::lock;

/// The number of rotated audit files to keep.
const KEPT_AUDIT_FILES: u32 = 400;

/// The number of calls of [`reopen_files`]. Like the signal that causes them, it is process-wide.
static GENERATION: AtomicU64 = AtomicU64::new(0);

/// Makes every [`RollingFile`] open its path again before it writes its next line.
pub fn reopen_files() {
    GENERATION.fetch_add(1, Ordering::Relaxed);
}

/// A log file that is rotated by size or by date.
///
/// Writes are unbuffered, so the last line before a crash is not lost.
#[derive(Debug)]
pub struct RollingFile {
    path: PathBuf,
    kept_files: u32,
    file: Mutex<OpenFile>,
    monitor: Option<Arc<AuditMonitor>>,
}

#[derive(Debug)]
struct OpenFile {
    appender: BasicRollingFileAppender,
    generation: u64,
}

impl OpenFile {
    fn new(path: &Path, condition: RollingConditionBasic, kept_files: u32) -> io::Result<Self> {
        const UNBUFFERED: usize = 0;
        let generation = GENERATION.load(Ordering::Relaxed);
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        let appender = BasicRollingFileAppender::new_with_buffer_capacity(
            path,
            condition,
            kept_files as usize,
            UNBUFFERED,
        )?;
        Ok(Self { appender, generation })
    }
}

impl RollingFile {
    /// Opens the log file for appending, creating its directory if necessary.
    ///
    /// # Errors
    /// Returns an error if the directory or the file cannot be created or opened.
    pub fn open(options: &FileOptions) -> io::Result<Self> {
        let condition = RollingConditionBasic::new().max_size(options.max_bytes);
        Self::new(&options.path, condition, options.max_rotated_files)
    }

    /// Opens an audit log. It is synced every second, and rotated daily and at `max_bytes`. With a
    /// low limit, a client can displace old records by causing new ones.
    ///
    /// # Errors
    /// Fails like [`Self::open`].
    pub fn open_audit(path: &Path, max_bytes: u64) -> io::Result<Self> {
        let condition = RollingConditionBasic::new().daily().max_size(max_bytes);
        let file = Self::new(path, condition, KEPT_AUDIT_FILES)?;
        Ok(Self { monitor: Some(AuditMonitor::start(path)?), ..file })
    }

    /// Adds the check `audit-log` to `health`, if this is an audit log.
    pub fn register_health(&self, health: &Health) {
        if let Some(monitor) = &self.monitor {
            Arc::clone(monitor).register(health);
        }
    }

    fn new(path: &Path, condition: RollingConditionBasic, kept_files: u32) -> io::Result<Self> {
        let file = Mutex::new(OpenFile::new(path, condition, kept_files)?);
        Ok(Self { path: path.to_owned(), kept_files, file, monitor: None })
    }

    /// Writes one line, which must include its trailing newline.
    ///
    /// # Errors
    /// Returns an error if writing to the file fails.
    pub fn write_line(&self, line: &[u8]) -> io::Result<()> {
        let mut file = lock(&self.file);
        if file.generation != GENERATION.load(Ordering::Relaxed) {
            let condition = *file.appender.condition_ref();
            // After a failure, this line goes to the old file and the next line retries.
            if let Ok(reopened) = OpenFile::new(&self.path, condition, self.kept_files) {
                *file = reopened;
            }
        }
        let result = file.appender.write_all(line);
        if let Some(monitor) = &self.monitor {
            monitor.record_write(&result);
        }
        result
    }
}

/// Each call of `write` must pass whole log lines, as `tracing-subscriber` does.
impl Write for &RollingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_line(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_deletes_oldest_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/node.log");
        let options = FileOptions { path: path.clone(), max_bytes: 6, max_rotated_files: 2 };
        for text in ["first\n", "second\n", "third\n", "fourth\n"] {
            // Reopen the file each time, as after a restart. Its existing size must count towards
            // the limit.
            RollingFile::open(&options).unwrap().write_line(text.as_bytes()).unwrap();
        }
        let read = |path: &std::path::Path| fs::read_to_string(path).unwrap();
        let rotated = |number: u32| path.with_extension(format!("log.{number}"));
        assert_eq!(read(&path), "fourth\n");
        assert_eq!(read(&rotated(1)), "third\n");
        assert_eq!(read(&rotated(2)), "second\n");
        assert!(!rotated(3).exists());
    }
}
