//! `quorate demo --ui`: its commands, its load balancer, and the cleanup of its processes.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Stdio};

use quorate_devtools::http;
use quorate_testkit::poll::until;
use quorate_testkit::test_dir::TestDir;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::TIMEOUT;

/// A running demo in a process group of its own.
struct Demo {
    child: Child,
    /// The port of the load balancer.
    port: u16,
    directory: TestDir,
}

impl Demo {
    async fn start(arguments: &[&str]) -> Self {
        let directory = TestDir::new().unwrap();
        let log = File::create(directory.path().join("demo.log")).unwrap();
        let mut command = quorate_command(directory.path(), &["demo", "--ui", "--dir", "network"]);
        command.args(arguments).process_group(0);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let mut demo =
            Self { child: command.stdin(Stdio::piped()).spawn().unwrap(), port: 0, directory };
        let address = demo.wait_for(0, "Console:  http://127.0.0.1:").await;
        demo.port = address.split('/').next().unwrap().parse().unwrap();
        demo.wait_for(0, "then type `kill`").await;
        demo
    }

    fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("demo.log")).unwrap()
    }

    /// Waits for `text` in the output after `offset`, and returns the rest of its line.
    async fn wait_for(&self, offset: usize, text: &str) -> String {
        until(&format!("the demo prints {text:?}"), async || {
            let output = self.output();
            let (_, rest) = output[offset..].split_once(text)?;
            Some(rest.split_once('\n')?.0.to_owned())
        })
        .await
    }

    async fn execute(&mut self, command: &str, expected: &str) -> String {
        let offset = self.output().len();
        writeln!(self.child.stdin.as_mut().unwrap(), "{command}").unwrap();
        self.wait_for(offset, expected).await
    }

    async fn payments(&mut self) -> u64 {
        let counts = self.execute("status", "Payments: ").await;
        counts.split(' ').next().unwrap().parse().unwrap()
    }

    async fn assert_serves(&mut self) {
        let before = self.payments().await;
        until("payments continue", async || self.payments().await > before).await;
        assert_eq!(http::get(self.port, "/console/login").await.unwrap().0, 200);
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    async fn assert_exits_without_children(mut self) {
        let status = until("the demo exits", async || self.child.try_wait().unwrap()).await;
        assert!(status.success(), "{status}");
        // After Ctrl-C, PostgreSQL shuts down by itself, and may take longer than the demo.
        let is_empty = async || test_kill_process_group(self.pid()).is_err();
        until("the demo's processes have exited", is_empty).await;
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = kill_process_group(self.pid(), Signal::KILL);
        let _ = self.child.wait();
    }
}

#[tokio::test]
#[ignore = "full tier: runs a whole demo"]
async fn console_address_survives_kill_and_freeze() {
    let mut demo = Demo::start(&["hot-warm"]).await;
    for (command, expected) in [
        ("help", "Commands:"),
        ("kill 1 2", "unknown command \"kill 1 2\""),
        ("kill 7", "one of Notary, PartyA, PartyB-1, PartyB-2"),
        ("resume", "no instance is frozen"),
        ("resume notary", "Notary is not frozen"),
        ("restart", "no instance is stopped"),
        ("freeze notary", "Notary: frozen"),
        ("resume", "Notary: active"),
        ("kill 1", "PartyB-1: stopped"),
        ("freeze 1", "type `restart PartyB-1`"),
    ] {
        demo.execute(command, expected).await;
    }
    demo.wait_for(0, "PartyB-2 now serves the console").await;
    demo.assert_serves().await;
    demo.execute("restart", "PartyB-1: standby").await;

    let mut connection = TcpStream::connect(("127.0.0.1", demo.port)).await.unwrap();
    demo.execute("freeze", "now serves the console").await;
    let closed = timeout(TIMEOUT, connection.read_u8()).await;
    assert!(closed.expect("the connection is closed").is_err());
    demo.assert_serves().await;
    demo.execute("quit", "All nodes have stopped").await;
    demo.assert_exits_without_children().await;
}

#[tokio::test]
#[ignore = "full tier: starts two networks"]
async fn runs_without_input_until_signal() {
    for (arguments, is_ctrl_c) in [(&["hot-cold"], false), (&["--postgres"], true)] {
        let mut demo = Demo::start(arguments).await;
        demo.execute("freeze", "now serves the console").await;
        demo.assert_serves().await;
        drop(demo.child.stdin.take());
        demo.wait_for(0, "Standard input is closed").await;
        assert_eq!(http::get(demo.port, "/console/login").await.unwrap().0, 200);
        if is_ctrl_c {
            kill_process_group(demo.pid(), Signal::INT).unwrap();
        } else {
            kill_process(demo.pid(), Signal::TERM).unwrap();
        }
        demo.assert_exits_without_children().await;
    }
}

#[test]
fn other_demos_reject_ui() {
    for other in ["orderer", "disaster", "notary-cluster", "--cash", "--haproxy"] {
        let output = quorate_command(Path::new("."), &["demo", "--ui", other]).output();
        CommandOutput::from(output.unwrap()).assert_failure(&["--ui works only with hot-hot"]);
    }
}
