//! Runs the orderer and its offline commands on directories that Fabric's orderer has left.

use std::fs;
use std::process::Command;

use quorate_testkit::directory;
use rustix::fs::{FlockOperation, fcntl_lock};

use crate::command::CommandOutput;
use crate::orderer::support::{Node, orderer_admin};
use crate::orderer_harness::client::transaction_in;
use crate::orderer_harness::fixture;

const CHANNEL: &str = "fixture1";

/// Runs `quorate orderer <arguments>` on a pseudo-terminal.
fn on_terminal(node: &Node, arguments: &str) -> CommandOutput {
    let line = format!("'{}' orderer {arguments}", crate::binary());
    let mut command = Command::new("script");
    command.args(["-qec", &line, "/dev/null"]).current_dir(node.directory());
    command.env("FABRIC_CFG_PATH", node.directory()).env("TERM", "xterm");
    command.env_remove("NO_COLOR").output().unwrap().into()
}

async fn start_and_order(node: &mut Node) {
    node.run().await;
    node.assert_logged("Imported Fabric's Raft state");
    node.wait_until_leader(CHANNEL).await;
    let height = node.height_in(CHANNEL).await;
    let envelope = transaction_in(CHANNEL, "probe", &orderer_admin());
    node.client().submit(envelope).await.unwrap();
    node.wait_for_height(CHANNEL, height + 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_consenter_takes_over_and_commands_show_progress() {
    let mut node = Node::on_free_ports(0);
    directory::copy(&fixture("storage/v3.1.5"), &node.data("")).unwrap();
    start_and_order(&mut node).await;
    let live = format!("backup --to '{}'", node.data("ledger").display());
    for arguments in ["export --to fabric", &live] {
        let output = on_terminal(&node, arguments);
        assert!(output.code == 1 && format!("{output:?}").contains("in use"), "{output:?}");
    }
    node.kill();
    for (arguments, bar) in [
        ("verify", "verifying fixture1 ["),
        ("backup --to copy", "backing up fixture1 ["),
        ("restore --from copy --offline", "restoring fixture1 ["),
        ("prune -c fixture1 --archive copy --below 1", "archiving fixture1 ["),
        ("export --to fabric", "exporting channels ["),
        ("preflight", "verifying fixture1 ["),
    ] {
        on_terminal(&node, arguments).assert_success(&[bar]);
    }
    start_and_order(&mut node).await;
    node.leave(CHANNEL).await;
    for part in ["wal", "snap"] {
        let kept = fs::read_dir(node.data(part).join("_fabric/fixture1/1"));
        assert_eq!(kept.unwrap().count(), 1);
    }
}

#[tokio::test]
async fn locked_fabric_wal_prevents_startup() {
    let mut node = Node::on_free_ports(0);
    directory::copy(&fixture("storage/v2.5.16"), &node.data("")).unwrap();
    let path = node.data("wal/fixture1/0000000000000000-0000000000000000.wal");
    let segment = fs::File::options().write(true).open(&path).unwrap();
    fcntl_lock(&segment, FlockOperation::LockExclusive).unwrap();
    node.assert_start_fails("stop Fabric's orderer").await;
    assert!(path.exists());
}
