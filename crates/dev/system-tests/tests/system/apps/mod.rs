//! Tests of `quorate app`. They run the program without its additional applications, because
//! packages must work on the unmodified `quorate`.

mod dev_network;
mod examples;
mod packages;
mod projects;
mod tutorial;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_test_apps::guests_dir;
use quorate_testkit::assert_contains;
use quorate_testkit::ports::free_ports;
use quorate_testkit::test_dir::TestDir;
use quorate_wasm::Package;

/// `timeout` ends a script and its background jobs before the test runner kills the test.
const TIMEOUT_SECONDS: &str = "900";

/// Runs shell scripts in a temporary directory outside the repository. Stops their development
/// networks on drop.
struct Terminal {
    dir: TestDir,
    base_port: u16,
}

impl Terminal {
    fn new() -> Self {
        Self { dir: TestDir::new().unwrap(), base_port: free_ports(16) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn package(&self, name: &str) -> Package {
        Package::read(&self.path(name)).unwrap()
    }

    /// Returns the RPC address of PartyA (0), PartyB (1) or the notary (2).
    fn rpc_address(&self, node: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + 4 * node + 1)
    }

    /// Returns whether every command succeeded, and the output.
    fn try_run(&self, script: &str) -> (bool, String) {
        let program = Path::new(crate::binary()).parent().unwrap();
        // A job may have just exited, which must not fail the script.
        let script = format!("trap 'jobs -p | xargs -r kill || true' EXIT\nexec 2>&1\n{script}");
        let output = Command::new("timeout")
            .args([TIMEOUT_SECONDS, "bash", "-euc", &script])
            .env("PATH", format!("{}:{}", program.display(), std::env::var("PATH").unwrap()))
            .env("CARGO_TARGET_DIR", guests_dir())
            .env("CARGO_NET_OFFLINE", "true")
            .env("TEST_NO_APPS", "1")
            .env("QUORATE_DEV_BASE_PORT", self.base_port.to_string())
            .env("QUORATE_RPC_ADDRESS", self.rpc_address(0))
            .current_dir(self.dir.path())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        println!("{text}");
        (output.status.success(), text)
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        let (succeeded, text) = self.try_run(script);
        assert!(succeeded, "failed: {script}");
        text
    }

    #[track_caller]
    fn fails_with(&self, script: &str, reason: &str) {
        let (succeeded, text) = self.try_run(script);
        assert!(!succeeded, "succeeded: {script}");
        assert_contains(&text, reason);
    }

    /// Returns the script that runs a command of `quorate shell` on a node.
    fn shell(&self, node: u16, command: &str) -> String {
        let address = self.rpc_address(node);
        format!("quorate shell -a {address} -u demo --password demo '{command}'")
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.try_run(
            r"find . -name dev-network -prune -exec quorate network dev --stop --dir {} \;",
        );
    }
}
