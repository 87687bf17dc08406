//! The notifications that a node sends to systemd.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_testkit::postgres::Postgres;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::watchdog::exclusion;
use crate::watchdog::processes::{BaseDirectory, until};

/// systemd's watchdog interval. The node sends three heartbeats per interval.
const WATCHDOG: Duration = Duration::from_millis(900);

/// The receiving end of the systemd notification socket.
struct FakeSystemd {
    socket: UnixDatagram,
    path: PathBuf,
    _directory: TempDir,
}

impl FakeSystemd {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).expect("a socket");
        let timeout = Duration::from_millis(100);
        socket.set_read_timeout(Some(timeout)).unwrap();
        Self { socket, path, _directory: directory }
    }

    fn environment(&self) -> Vec<(&'static str, String)> {
        vec![
            ("NOTIFY_SOCKET", self.path.display().to_string()),
            ("WATCHDOG_USEC", WATCHDOG.as_micros().to_string()),
        ]
    }

    /// Returns the lines of the next message, or `None` after a short timeout.
    fn receive(&self) -> Option<Vec<String>> {
        let mut buffer = [0; 4096];
        let length = self.socket.recv(&mut buffer).ok()?;
        let text = String::from_utf8_lossy(&buffer[..length]);
        Some(text.lines().map(str::to_owned).collect())
    }

    /// Waits for a message that contains the line `expected`, and returns its lines.
    fn wait_for(&self, expected: &str) -> Vec<String> {
        until(expected, || self.receive().filter(|lines| lines.iter().any(|line| line == expected)))
    }

    /// Waits for a readiness notification, whose status must start with `prefix`.
    #[track_caller]
    fn expect_ready(&self, prefix: &str) {
        let ready = self.wait_for("READY=1");
        assert!(status(&ready).starts_with(prefix), "{ready:?}");
    }
}

fn status(lines: &[String]) -> &str {
    let status = lines.iter().find_map(|line| line.strip_prefix("STATUS="));
    status.expect("the message has a status")
}

#[test]
fn node_notifies_readiness_heartbeats_and_shutdown() {
    let base = BaseDirectory::new("");
    let systemd = FakeSystemd::new();
    let mut node = base.spawn(&["node"], &systemd.environment());
    systemd.expect_ready("active in generation 1: P2P 127.0.0.1:");
    for _ in 0..2 {
        systemd.wait_for("WATCHDOG=1");
    }
    // No heartbeats are sent while the process is suspended.
    node.suspend();
    while systemd.receive().is_some() {}
    let silence = Instant::now();
    while silence.elapsed() < WATCHDOG {
        assert_eq!(systemd.receive(), None);
    }
    node.signal(Signal::CONT);
    systemd.wait_for("WATCHDOG=1");

    node.signal(Signal::TERM);
    let stopping = systemd.wait_for("STOPPING=1");
    assert_eq!(status(&stopping), "stopping: received a termination signal");
    node.expect_exit(0);
}

#[test]
fn standby_notifies_readiness() {
    let hot = BaseDirectory::new(&exclusion("hot", "WAIT"));
    let cold = hot.second_instance(&exclusion("cold", "WAIT"));
    let first = FakeSystemd::new();
    let second = FakeSystemd::new();
    let mut active = hot.spawn(&["node"], &first.environment());
    first.wait_for("READY=1");
    let mut standby = cold.spawn(&["node"], &second.environment());
    second.expect_ready("standby: hot:");
    second.wait_for("WATCHDOG=1");
    active.stop();
    second.expect_ready("active in generation 2");
    standby.stop();
}

#[test]
fn node_waits_for_its_database_until_stopped() {
    let port = quorate_testkit::ports::free_port();
    let url = format!("postgres://nobody@127.0.0.1:{port}/absent");
    let base = BaseDirectory::new(&format!("dataSourceProperties.dataSource.url = \"{url}\""));
    let systemd = FakeSystemd::new();
    let mut node = base.spawn(&["node"], &systemd.environment());
    systemd.expect_ready("cannot serve: ");
    systemd.wait_for("WATCHDOG=1");
    base.check(&["node", "health"], 2, &["[errorCode=database]"]);
    node.stop();
}

/// Otherwise systemd's start timeout would repeatedly kill a node that is waiting for its database.
#[test]
fn standby_notifies_readiness_despite_database_failure() {
    let server = Postgres::shared().unwrap();
    let base = BaseDirectory::on_postgres(&server, "full");
    base.check(&["database", "migrate"], 0, &[]);
    let fill = "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_room BEFORE INSERT ON leases FOR EACH ROW EXECUTE FUNCTION no_room()";
    server.psql("full", fill).unwrap();

    let systemd = FakeSystemd::new();
    let mut node = base.spawn(&["node"], &systemd.environment());
    systemd.expect_ready("cannot serve: ");
    systemd.wait_for("WATCHDOG=1");
    node.stop();
}
