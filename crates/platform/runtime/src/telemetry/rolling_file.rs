//! Size-based log file rotation.
//!
//! The `file-rotate` crate is unsuitable. It panics if an operator has deleted a rotated file or if
//! the directory cannot be listed, and it silently discards lines after a failed rotation.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use super::FileOptions;

/// A log file that is rotated when it reaches a size limit.
///
/// Writes are unbuffered, so the last line before a crash is not lost.
#[derive(Debug)]
pub struct RollingFile {
    open: Mutex<OpenFile>,
}

#[derive(Debug)]
struct OpenFile {
    options: FileOptions,
    file: File,
    size: u64,
}

impl RollingFile {
    /// Opens the log file for appending, creating its directory if necessary.
    ///
    /// # Errors
    /// Returns an error if the directory or the file cannot be created or opened.
    pub fn open(options: &FileOptions) -> io::Result<Self> {
        if let Some(dir) = options.path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = open_for_append(&options.path)?;
        let size = file.metadata()?.len();
        Ok(Self {
            open: Mutex::new(OpenFile {
                options: options.clone(),
                file,
                size,
            }),
        })
    }

    /// Writes one line, which must include its trailing newline.
    ///
    /// # Errors
    /// Returns an error if writing to the file fails.
    pub fn write_line(&self, line: &[u8]) -> io::Result<()> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.write_line(line)
    }
}

/// Each call of `write` must pass whole lines, as `tracing-subscriber` does.
impl Write for &RollingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_line(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl OpenFile {
    fn write_line(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = bytes.len() as u64;
        if self.size > 0 && self.size + length > self.options.max_bytes {
            // If rotation fails, keep writing to the current file instead of losing log lines.
            if let Ok(file) = self.rotate() {
                self.file = file;
            }
            self.size = 0;
        }
        self.file.write_all(bytes)?;
        self.size += length;
        Ok(())
    }

    fn rotate(&self) -> io::Result<File> {
        let path = &self.options.path;
        for number in (1..self.options.max_rotated_files).rev() {
            let (from, to) = (rotated_path(path, number), rotated_path(path, number + 1));
            if from.exists() {
                fs::rename(from, to)?;
            }
        }
        if self.options.max_rotated_files == 0 {
            fs::remove_file(path)?;
        } else {
            fs::rename(path, rotated_path(path, 1))?;
        }
        open_for_append(path)
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

fn rotated_path(path: &Path, number: u32) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(format!(".{number}"));
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_deletes_oldest_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/node.log");
        let options = FileOptions {
            path: path.clone(),
            max_bytes: 10,
            max_rotated_files: 2,
        };
        for text in ["first\n", "second\n", "third\n", "fourth\n"] {
            // Reopen the file each time, as after a restart. Its existing size must count towards
            // the limit.
            RollingFile::open(&options)
                .unwrap()
                .write_line(text.as_bytes())
                .unwrap();
        }
        let read = |path: &Path| fs::read_to_string(path).unwrap();
        assert_eq!(read(&path), "fourth\n");
        assert_eq!(read(&rotated_path(&path, 1)), "third\n");
        assert_eq!(read(&rotated_path(&path, 2)), "second\n");
        assert!(!rotated_path(&path, 3).exists());
    }
}
