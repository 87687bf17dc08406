//! Size-based log file rotation, with the `rolling-file` crate.
//!
//! The `file-rotate` crate is unsuitable. It panics if an operator has deleted a rotated file or if
//! the directory cannot be listed, and it silently discards lines after a failed rotation.

use std::fs;
use std::io::{self, Write};
use std::sync::Mutex;

use rolling_file::{BasicRollingFileAppender, RollingConditionBasic};

use super::FileOptions;
use crate::tasks::lock;

/// A log file that is rotated when it reaches a size limit.
///
/// Writes are unbuffered, so the last line before a crash is not lost.
#[derive(Debug)]
pub struct RollingFile(Mutex<BasicRollingFileAppender>);

impl RollingFile {
    /// Opens the log file for appending, creating its directory if necessary.
    ///
    /// # Errors
    /// Returns an error if the directory or the file cannot be created or opened.
    pub fn open(options: &FileOptions) -> io::Result<Self> {
        const UNBUFFERED: usize = 0;
        if let Some(dir) = options.path.parent() {
            fs::create_dir_all(dir)?;
        }
        let appender = BasicRollingFileAppender::new_with_buffer_capacity(
            &options.path,
            RollingConditionBasic::new().max_size(options.max_bytes),
            options.max_rotated_files as usize,
            UNBUFFERED,
        )?;
        Ok(Self(Mutex::new(appender)))
    }

    /// Writes one line, which must include its trailing newline.
    ///
    /// # Errors
    /// Returns an error if writing to the file fails.
    pub fn write_line(&self, line: &[u8]) -> io::Result<()> {
        lock(&self.0).write_all(line)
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
