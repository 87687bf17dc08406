//! Runs the production network tutorials. `tutorial.sh` has the assertions between their steps.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_testkit::machine;
use quorate_testkit::test_dir::{TestDir, create_log};

const TIMEOUT_SECONDS: &str = "900";

/// The namespaces give the script its own accounts and ports. When it ends, for any reason, the
/// kernel kills every process that it has started.
#[test]
#[ignore = "full tier: needs root, to create Unix users"]
fn separate_users_form_and_operate_a_network() {
    let _machine = machine::exclusive();
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let dir = TestDir::new().unwrap();
    let log = dir.path().join("shell.log");
    let output = create_log(&log).unwrap();
    let status = Command::new("timeout")
        .args(["--foreground", "--signal=KILL", TIMEOUT_SECONDS, "unshare"])
        .args(["--net", "--pid", "--mount-proc", "--kill-child", "bash"])
        .arg(package.join("tests/system/production/tutorial.sh"))
        .arg(package.join("../../../docs/tutorials"))
        .arg(crate::binary())
        .arg(dir.path())
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .stdin(Stdio::null())
        .stdout(output.try_clone().unwrap())
        .stderr(output)
        .status()
        .unwrap();
    let transcript = fs::read_to_string(log).unwrap();
    assert!(status.success(), "{status}: {transcript}");
    assert!(!transcript.contains("PAYMENT FAILED"), "{transcript}");
}
