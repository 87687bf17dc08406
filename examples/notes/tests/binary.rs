//! Runs the example's binary as the README describes.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::{TestDir, create_log};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A node process that is killed on drop.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn notes(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_notes"));
    command.current_dir(dir).args(arguments);
    command
}

/// Writes a node's configuration and returns its RPC address.
fn configure(dir: &Path, organisation: &str, extra: &str) -> String {
    let p2p = free_port();
    let rpc = free_port();
    let text = format!(
        r#"myLegalName = "O={organisation}, L=London, C=GB"
p2pAddress = "127.0.0.1:{p2p}"
rpcSettings.address = "127.0.0.1:{rpc}"
rpcUsers = [ {{ user = me, password = secret, permissions = [ ALL ] }} ]
devMode = true
{extra}"#
    );
    fs::write(dir.join(format!("{organisation}_node.conf")), text).unwrap();
    format!("127.0.0.1:{rpc}")
}

/// Starts a node and waits until it is ready.
fn start(dir: &Path, organisation: &str) -> Node {
    let log = dir.join(format!("{organisation}.log"));
    let mut command = notes(dir, &["node", "-b", organisation]);
    let mut node = Node(command.stdout(create_log(&log).unwrap()).spawn().unwrap());
    let started_at = Instant::now();
    while !fs::read_to_string(&log).unwrap().contains("started up") {
        assert_eq!(node.0.try_wait().unwrap(), None, "the node has exited");
        assert!(started_at.elapsed() < START_TIMEOUT, "the node is not ready");
        std::thread::sleep(Duration::from_millis(20));
    }
    node
}

#[test]
fn note_is_written_through_the_shell() {
    let dir = TestDir::new().unwrap();
    let dir = dir.path();
    let address = configure(dir, "Author", "");
    configure(dir, "Notary", "notary.validating = false");
    let bootstrap = notes(dir, &["network", "bootstrap"]).output().unwrap();
    assert!(bootstrap.status.success(), "{bootstrap:?}");

    let _nodes = ["Notary", "Author"].map(|organisation| start(dir, organisation));

    let check = |line: &str, success: bool, expected: &str| {
        let mut shell = notes(dir, &["shell", "-a", &address, "-u", "me", line]);
        let output = shell.env("QUORATE_RPC_PASSWORD", "secret").output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.success(), success, "{line}: {text}");
        assert!(text.contains(expected), "{line}: {text}");
    };
    check(r#"flow start notes.Write text: "buy milk""#, true, "");
    check("run vaultQuery contractStateType: notes.Note.State", true, "buy milk");
    check(r#"flow start notes.Write text: """#, false, "a note must not be empty");
}
