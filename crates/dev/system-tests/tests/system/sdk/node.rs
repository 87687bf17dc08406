//! Runs the Node.js scripts and installs their npm packages.
//!
//! The packages pinned in `tests/sdk/package-lock.json` are installed once into cargo's temporary
//! directory for tests. On hosts without registry access, set `TEST_SDK_MODULES` to an existing
//! `node_modules` directory.

use std::env;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::sdk::orderer::{Orderer, fixture};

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
pub(crate) fn run(scenario: &str, orderer: &Orderer, count: u64) -> Value {
    let fixtures = fixture("").canonicalize().expect("the fixtures are there");
    let settings = json!({
        "orderer": orderer.address(),
        "admin": orderer.admin(),
        "fixtures": fixtures,
        "channel": "fixture1",
        "mutual": orderer.mutual,
        "count": count,
    });
    let mut command = Command::new("node");
    command
        .arg(scripts().join("run.js"))
        .args([scenario, &settings.to_string()])
        .env("NODE_PATH", packages());
    let stdout = run_with_timeout(SCENARIO_TIMEOUT, &mut command);
    let last = stdout.lines().last().unwrap_or_default();
    serde_json::from_str(last).unwrap_or_else(|error| panic!("{scenario}: {error}: {stdout}"))
}

/// Returns the `node_modules` directory, installing the packages if necessary.
fn packages() -> &'static Path {
    static PACKAGES: OnceLock<PathBuf> = OnceLock::new();
    PACKAGES.get_or_init(|| {
        if let Some(given) = env::var_os("TEST_SDK_MODULES") {
            return PathBuf::from(given);
        }
        let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("sdk");
        fs::create_dir_all(&home).expect("cargo's temporary directory is writable");
        // Serialise concurrent installations.
        let install_lock = File::create(home.join("lock")).expect("a file to lock");
        install_lock.lock().expect("the lock is had");
        let modules = home.join("node_modules");
        let installed = home.join("installed.json");
        let lock_file =
            fs::read(scripts().join("package-lock.json")).expect("the list of versions");
        if fs::read(&installed).is_ok_and(|present| present == lock_file) {
            return modules;
        }
        for file in ["package.json", "package-lock.json"] {
            fs::copy(scripts().join(file), home.join(file)).expect("the list is copied");
        }
        let mut command = Command::new("npm");
        command
            .args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
            .args(["--prefer-offline", "--fetch-retries=3"])
            .arg("--fetch-timeout=60000")
            .current_dir(&home);
        run_with_timeout(INSTALL_TIMEOUT, &mut command);
        // Written last, so that an interrupted installation is done again.
        fs::write(installed, lock_file).expect("the mark is written");
        modules
    })
}

/// Runs a command that must succeed within `timeout`, and returns its standard output.
fn run_with_timeout(timeout: Duration, command: &mut Command) -> String {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap_or_else(|error| {
            let program = command.get_program();
            panic!("{program:?} cannot be started ({error}); scripts/prepare full installs it")
        });
    let mut output = child.stdout.take().expect("the output is piped");
    let reader = thread::spawn(move || {
        let mut stdout = String::new();
        output.read_to_string(&mut stdout).map(|_| stdout)
    });
    let deadline = Instant::now() + timeout;
    let status = loop {
        if let Some(status) = child.try_wait().expect("the process can be asked") {
            break status;
        }
        if Instant::now() > deadline {
            child.kill().expect("our process can be killed");
            panic!("not done within {timeout:?}: {command:?}");
        }
        thread::sleep(Duration::from_millis(20));
    };
    let stdout = reader
        .join()
        .expect("the reader does not panic")
        .expect("the output is UTF-8");
    assert!(status.success(), "{status}: {command:?}: {stdout}");
    stdout
}
