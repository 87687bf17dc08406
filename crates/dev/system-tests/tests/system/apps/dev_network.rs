//! Misuse of `quorate network dev`.

use std::net::TcpStream;

use quorate_testkit::assert_contains;

use super::Terminal;

#[test]
fn damaged_package_creates_no_network() {
    let terminal = Terminal::new();
    terminal.fails_with("touch a.qapp; quorate network dev a.qapp", "cannot use a.qapp");
    assert!(!terminal.path("dev-network").exists());
}

#[test]
#[ignore = "full tier: runs a network"]
fn nodes_without_a_supervisor_block_a_reset_until_stopped() {
    let terminal = Terminal::new();
    terminal.run(
        "quorate network dev --parties 1 --detach
        kill -9 $(cat dev-network/dev-network.lock)
        flock dev-network/dev-network.lock true",
    );
    terminal.fails_with("quorate network dev --reset --detach", "still running");
    assert_contains(&terminal.run("quorate network dev --stop"), "has stopped");
    for node in 0..2 {
        assert!(TcpStream::connect(terminal.rpc_address(node)).is_err());
    }
}
