//! Runs a test in a process of its own, for tests that depend on process-wide state. `cargo test`
//! otherwise runs all tests of a binary in one process.

use std::fs;
use std::path::Path;
use std::process::Command;

/// The environment variable, set only in the child process, that names the directory shared with
/// the parent.
const DIRECTORY_VARIABLE: &str = "TEST_CHILD_DIRECTORY";

/// The file that the child process creates once the test has passed. The exit status is not enough,
/// because a run that selects no test also succeeds.
const PASSED_MARKER: &str = "passed";

/// Starts the calling test again in a child process, and calls `test` there. Must be the only
/// statement of the test.
///
/// # Panics
/// Panics if the test fails in the child, or the child does not run it.
pub fn run(test: impl FnOnce()) {
    run_prepared(|_, _| (), |_| test());
}

/// Like [`run`]. The parent first calls `prepare` with the child's command. Both functions get the
/// same temporary directory.
pub(crate) fn run_prepared(prepare: impl FnOnce(&Path, &mut Command), test: impl FnOnce(&Path)) {
    if let Some(dir) = std::env::var_os(DIRECTORY_VARIABLE) {
        let dir = Path::new(&dir);
        test(dir);
        fs::write(dir.join(PASSED_MARKER), "").expect("the parent's directory is writable");
        return;
    }
    // The test harness names each test's thread after the test.
    let thread = std::thread::current();
    let name = thread.name().expect("this is the test's own thread");
    let dir = tempfile::tempdir().expect("the temporary directory is writable");
    let mut child = Command::new(std::env::current_exe().expect("the test binary has a path"));
    child.args(["--exact", name, "--include-ignored"]);
    child.env(DIRECTORY_VARIABLE, dir.path());
    prepare(dir.path(), &mut child);
    let output = child.output().expect("the test binary starts");
    assert!(
        output.status.success() && dir.path().join(PASSED_MARKER).exists(),
        "{name} did not pass in a child process ({}):\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_that_runs_no_test_is_a_failure() {
        let thread = std::thread::Builder::new().name("no_such_test".to_owned());
        assert!(thread.spawn(|| run(|| ())).unwrap().join().is_err());
    }
}
