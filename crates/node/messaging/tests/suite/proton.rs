//! Interoperability with Qpid Proton, an independent AMQP implementation, in both directions.
//!
//! These tests need a Python interpreter with the `proton` module, which Debian packages.
//! `TEST_PROTON_PYTHON` names the interpreter, and the default is the system's.

use std::path::Path;
use std::process::Stdio;

use crate::support::{Party, TIMEOUT, free_address, keys, name};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_identity::NodeKeys;
use quorate_testkit::test_dir::{TestDir, create_log};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<_> = STANDARD
        .encode(der)
        .as_bytes()
        .chunks(64)
        .map(|line| String::from_utf8_lossy(line).into_owned())
        .collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

fn write_keys(dir: &Path, keys: &NodeKeys) {
    let path = keys.tls().path().certificates();
    let chain: String =
        path.iter().map(|certificate| pem("CERTIFICATE", certificate.der())).collect();
    std::fs::write(dir.join("own.pem"), chain).unwrap();
    let root = pem("CERTIFICATE", keys.root().der());
    std::fs::write(dir.join("root.pem"), root).unwrap();
    let key = pem("PRIVATE KEY", &keys.tls().key().pair().unwrap().to_pkcs8());
    std::fs::write(dir.join("own.key"), key).unwrap();
}

fn spawn_peer(dir: &Path, arguments: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
    let python =
        std::env::var("TEST_PROTON_PYTHON").unwrap_or_else(|_| "/usr/bin/python3".to_owned());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/proton/peer.py");
    let mut command = Command::new(python);
    command
        .arg(script)
        .args(arguments)
        .current_dir(dir)
        .stdout(Stdio::piped())
        .stderr(create_log(&dir.join("proton.log")).unwrap())
        .kill_on_drop(true);
    let mut child = command.spawn().expect("Python can be started");
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    (child, lines)
}

async fn line(lines: &mut Lines<BufReader<ChildStdout>>) -> String {
    timeout(TIMEOUT, lines.next_line())
        .await
        .expect("the Proton peer prints a line")
        .unwrap()
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs Qpid Proton"]
async fn receives_from_proton() {
    let dir = TestDir::new().unwrap();
    let receiver = Party::start("Receiver");
    let proton_name = name("Proton");
    write_keys(dir.path(), &keys(&proton_name));
    let port = receiver.address.port().to_string();
    let sni = receiver.name.sni_hash();
    let address = format!("internal.peers.{sni}");
    let sender = proton_name.to_string();
    let recipient = receiver.name.to_string();
    let (_child, mut lines) = spawn_peer(
        dir.path(),
        &["send", "127.0.0.1", &port, &sni, &address, &sender, &recipient, "3000"],
    );
    assert_eq!(line(&mut lines).await, "accepted 3000");
    assert_eq!(receiver.inbox.sequences(), (1..=3000).collect::<Vec<_>>());
    assert_eq!(receiver.inbox.seen().last().unwrap().body.len(), 3_000_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs Qpid Proton"]
async fn sends_to_proton_with_little_credit() {
    let dir = TestDir::new().unwrap();
    let sender = Party::start("Sender");
    let proton_name = name("Proton");
    write_keys(dir.path(), &keys(&proton_name));
    let address = free_address();
    let port = address.port().to_string();
    let (_child, mut lines) = spawn_peer(dir.path(), &["receive", &port, "10", "1000"]);
    assert_eq!(line(&mut lines).await, "listening");
    sender.add_peer_at(&proton_name, &[address]);
    for _ in 0..999 {
        sender.queue.put(&proton_name, vec![7; 100]);
    }
    sender.send(&proton_name, vec![7; 3_000_000]);
    assert_eq!(line(&mut lines).await, "received 1000 3000000");
    sender.wait_until_settled(&proton_name).await;
    let status = sender.handle.peer_status(&proton_name).unwrap();
    assert_eq!((status.sent, status.accepted), (1000, 1000), "nothing was sent twice");
    assert!(sender.handle.shutdown(TIMEOUT).await.is_clean());
}
