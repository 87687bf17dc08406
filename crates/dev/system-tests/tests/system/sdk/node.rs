//! Runs the Node.js scripts and installs their npm packages.
//!
//! The packages pinned in `tests/sdk/package-lock.json` are installed once into cargo's temporary
//! directory for tests. On hosts without registry access, set `TEST_SDK_MODULES` to an existing
//! `node_modules` directory.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::orderer::support::Node;
use crate::orderer_harness::fixture;

const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(120);

fn scripts() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/sdk"))
}

/// Returns a string from a script's report. Panics for any other JSON type.
pub(crate) fn text(value: &Value) -> String {
    let text = value.as_str();
    text.unwrap_or_else(|| panic!("not a text: {value}"))
        .to_owned()
}

/// Runs one scenario against `orderer` and returns its JSON report.
pub(crate) async fn run(scenario: &str, orderer: &Node) -> Value {
    let fixtures = fixture("").canonicalize().expect("the fixtures exist");
    let settings = json!({
        "orderer": format!("127.0.0.1:{}", orderer.ports.general),
        "admin": format!("127.0.0.1:{}", orderer.ports.admin),
        "fixtures": fixtures,
        "channel": "fixture1",
        "mutual": orderer.configuration["General"]["TLS"]["ClientAuthRequired"],
        "count": super::COUNT,
    });
    let mut command = Command::new("node");
    command
        .arg(scripts().join("run.js"))
        .args([scenario, &settings.to_string()])
        .env("NODE_PATH", packages().await);
    let stdout = run_with_timeout(SCENARIO_TIMEOUT, command).await;
    let last = stdout.lines().last().unwrap_or_default();
    serde_json::from_str(last).unwrap_or_else(|error| panic!("{scenario}: {error}: {stdout}"))
}

/// Returns the `node_modules` directory, installing the packages if necessary.
async fn packages() -> PathBuf {
    if let Some(given) = env::var_os("TEST_SDK_MODULES") {
        return PathBuf::from(given);
    }
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("sdk");
    fs::create_dir_all(&home).expect("cargo's temporary directory is writable");
    // Serialise concurrent installations.
    let install_lock = File::create(home.join("lock")).expect("the lock file is created");
    install_lock.lock().expect("the lock is acquired");
    let modules = home.join("node_modules");
    let installed = home.join("installed.json");
    let lock_file =
        fs::read(scripts().join("package-lock.json")).expect("the npm lock file is readable");
    if fs::read(&installed).is_ok_and(|present| present == lock_file) {
        return modules;
    }
    for file in ["package.json", "package-lock.json"] {
        fs::copy(scripts().join(file), home.join(file)).expect("the npm manifest is copied");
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
async fn run_with_timeout(timeout: Duration, command: Command) -> String {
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
