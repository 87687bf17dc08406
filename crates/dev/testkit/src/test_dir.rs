//! A test's working directory, whose log files outlive the test.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// The environment variable that names the directory for saved logs. `./scripts/test` sets it, and
/// deletes the directory if every test passes.
const LOGS_VARIABLE: &str = "TEST_LOGS";

/// The number of lines from the end of each log that are printed in the test's output.
const TAIL_LINES: usize = 20;

/// A temporary directory for the processes that a test starts. Dropping it saves its log files. It
/// is then deleted, unless the thread is panicking: the databases and ledgers of a failed test may
/// be the only evidence.
///
/// Log files are those named `log` or `*.log`, at any depth. They are copied to
/// `$TEST_LOGS/<test>/`, by default `target/test-logs/<test>/`, and their last lines are printed.
/// That happens whatever the result, because a destructor cannot know whether the test will return
/// an error; the test runner shows the output only for a failed test.
#[derive(Debug)]
pub struct TestDir {
    dir: TempDir,
    test: String,
    keep: bool,
}

impl TestDir {
    /// Creates an empty directory.
    ///
    /// # Errors
    /// Returns an error if the system's temporary directory is not writable.
    #[expect(clippy::print_stdout, reason = "the test runner captures only `print!`")]
    pub fn new() -> io::Result<Self> {
        let dir = tempfile::Builder::new().prefix("quorate-").tempdir()?;
        // A test that is killed at its timeout runs no destructor. Its logs stay here.
        println!("working directory: {}", dir.path().display());
        let thread = std::thread::current();
        let test = std::env::var("NEXTEST_TEST_NAME")
            .unwrap_or_else(|_| thread.name().unwrap_or("unnamed").to_owned());
        let test = test.replace("::", ".");
        Ok(Self { dir, test, keep: false })
    }

    /// Sets whether the directory is kept even without a panic. A test that can fail by returning
    /// an error sets this at its start and clears it at its end.
    pub fn set_keep(&mut self, keep: bool) {
        self.keep = keep;
    }

    /// Returns the absolute path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the directory to which the log files are copied.
    fn destination(&self) -> PathBuf {
        let default = crate::target_dir().unwrap_or_else(std::env::temp_dir);
        let root = std::env::var_os(LOGS_VARIABLE).map_or(default.join("test-logs"), PathBuf::from);
        let unique = self.path().file_name().unwrap_or_default();
        root.join(&self.test).join(unique)
    }
}

impl AsRef<Path> for TestDir {
    fn as_ref(&self) -> &Path {
        self.path()
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        save_logs(self.path(), &self.destination());
        self.dir.disable_cleanup(self.keep || std::thread::panicking());
    }
}

/// Creates the log file `path` for a process that is about to start. A log of an earlier start is
/// kept beside it, as `<stem>.1.log`, `<stem>.2.log` and so on.
///
/// # Errors
/// Returns an error if the directory is not writable.
pub fn create_log(path: &Path) -> io::Result<File> {
    if path.exists() {
        let mut names = (1_u32..).map(|start| path.with_extension(format!("{start}.log")));
        if let Some(unused) = names.find(|name| !name.exists()) {
            fs::rename(path, unused)?;
        }
    }
    File::create(path)
}

/// Copies the log files below `from` to the same relative paths below `to`, and prints the end of
/// each.
#[expect(clippy::print_stdout, reason = "the test runner captures only `print!`")]
fn save_logs(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let path = entry.path();
        let saved = to.join(entry.file_name());
        let Ok(kind) = entry.file_type() else {
            continue;
        };
        let is_log = entry.file_name() == "log" || path.extension() == Some("log".as_ref());
        if kind.is_dir() {
            save_logs(&path, &saved);
        } else if kind.is_file() && is_log {
            let bytes = fs::read(&path).unwrap_or_default();
            match fs::create_dir_all(to).and_then(|()| fs::write(&saved, &bytes)) {
                Ok(()) => println!("--- end of {}", saved.display()),
                Err(error) => println!("--- end of {} (not saved: {error})", path.display()),
            }
            let text = String::from_utf8_lossy(&bytes);
            let skip = text.lines().count().saturating_sub(TAIL_LINES);
            text.lines().skip(skip).for_each(|line| println!("{line}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn logs_of_every_start_survive_a_panic() {
        let dir = TestDir::new().unwrap();
        let path = dir.path().to_owned();
        let saved = dir.destination();
        fs::create_dir(path.join("node")).unwrap();
        fs::write(path.join("node/database"), "not a log").unwrap();
        for start in ["first", "second"] {
            let mut log = create_log(&path.join("node/log")).unwrap();
            log.write_all(start.as_bytes()).unwrap();
        }

        let test = std::thread::spawn(move || {
            let _dir = dir;
            panic!("the test fails");
        });
        assert!(test.join().is_err());

        let read = |name: &str| fs::read_to_string(saved.join(name)).ok();
        assert_eq!(read("node/log.1.log").as_deref(), Some("first"));
        assert_eq!(read("node/log").as_deref(), Some("second"));
        assert_eq!(read("node/database"), None);
        assert!(path.join("node/database").exists());
        fs::remove_dir_all(path).unwrap();
    }
}
