//! Installs the npm packages of `tests/sdk`, `tests/console` and `clients/typescript`.
//!
//! The packages pinned in a suite's `package-lock.json` are installed once into cargo's temporary
//! directory for tests. On hosts without registry access, set `TEST_SDK_MODULES`,
//! `TEST_CONSOLE_MODULES` and `TEST_TYPESCRIPT_MODULES` to existing `node_modules` directories.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the directory of a suite's scripts.
pub(crate) fn scripts(suite: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests")).join(suite)
}

/// Returns the `node_modules` directory, installing the packages if necessary.
pub(crate) async fn packages(suite: &str) -> PathBuf {
    install(suite, &scripts(suite)).await
}

/// Like [`packages`], for a manifest in the directory `source`.
pub(crate) async fn install(suite: &str, source: &Path) -> PathBuf {
    if let Some(given) = env::var_os(format!("TEST_{}_MODULES", suite.to_uppercase())) {
        return PathBuf::from(given);
    }
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join(suite);
    fs::create_dir_all(&home).expect("cargo's temporary directory is writable");
    // Serialise concurrent installations.
    let install_lock = File::create(home.join("lock")).expect("the lock file is created");
    install_lock.lock().expect("the lock is acquired");
    let modules = home.join("node_modules");
    let installed = home.join("installed.json");
    let lock_file =
        fs::read(source.join("package-lock.json")).expect("the npm lock file is readable");
    if fs::read(&installed).is_ok_and(|present| present == lock_file) {
        return modules;
    }
    for file in ["package.json", "package-lock.json"] {
        fs::copy(source.join(file), home.join(file)).expect("the npm manifest is copied");
    }
    let mut command = Command::new("npm");
    command
        .args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
        .args(["--prefer-offline", "--fetch-retries=3"])
        .arg("--fetch-timeout=60000")
        .current_dir(&home);
    run_with_timeout(INSTALL_TIMEOUT, command).await;
    // Written last, so that an interrupted installation is done again.
    fs::write(installed, lock_file).expect("the marker file is written");
    modules
}

/// Runs a command that must succeed within `timeout`, and returns its standard output.
pub(crate) async fn run_with_timeout(timeout: Duration, command: Command) -> String {
    let mut command = tokio::process::Command::from(command);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(timeout, command.output())
        .await
        .unwrap_or_else(|_| panic!("not done within {timeout:?}: {command:?}"))
        .expect("the program starts; `scripts/prepare full` installs it");
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8(output.stdout).expect("the output is UTF-8");
    let status = output.status;
    assert!(status.success(), "{status}: {command:?}: {stdout}");
    stdout
}
