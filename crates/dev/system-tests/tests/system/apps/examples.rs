//! The IOU and oracle examples, as packages on real nodes.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use quorate_test_apps::TestApp;
use quorate_testkit::{assert_contains, poll};

use super::Terminal;

const PARTY_B: &str = "\"O=PartyB, L=New York, C=US\"";

#[test]
#[ignore = "full tier: compiles an application and runs a network"]
fn iou_becomes_overdue_and_is_settled() {
    let terminal = Terminal::new();
    TestApp::new("examples/iou").write_to(terminal.path("."));
    terminal.run("quorate network dev iou-1.qapp --detach");
    let vault = |node| {
        terminal.run(&terminal.shell(node, "run vaultQuery contractStateType: iou.Iou.State"))
    };
    let wait_for = |description, condition: fn(&str) -> bool| {
        let holds = || condition(&vault(0)) && condition(&vault(1));
        poll::within_blocking(Duration::from_secs(60), description, holds).unwrap();
    };

    let issue = format!(
        "flow start iou.Issue lender: {PARTY_B}, amount: 100, due: \"2020-01-01T00:00:00Z\""
    );
    let output = terminal.run(&terminal.shell(0, &issue));
    let id = output.split_whitespace().last().unwrap().trim_matches('"');
    wait_for("the scheduled flow runs", |vault| vault.contains("overdue: true"));

    let settle = |amount| {
        terminal.shell(1, &format!("flow start iou.Settle id: \"{id}\", amount: {amount}"))
    };
    terminal.run(&settle(30));
    wait_for("the debt is reduced", |vault| vault.contains("amount: 70"));
    terminal.run(&settle(70));
    wait_for("the IOU is consumed", |vault| !vault.contains("overdue"));
}

#[test]
#[ignore = "full tier: compiles an application and runs a network"]
fn oracle_signs_a_rate_from_an_http_server() {
    let terminal = Terminal::new();
    TestApp::new("examples/oracle").write_to(terminal.path("."));
    terminal.run("quorate network dev --detach; quorate network dev --stop");
    let configure = |node: &str, lines: String| {
        let file = format!("dev-network/{node}/node.conf");
        fs::write(terminal.path(&file), terminal.read(&file) + "\n" + &lines).unwrap();
    };
    let url = serve_rate();
    configure("PartyA", format!("apps.oracle.trustedOracle = {PARTY_B}"));
    configure(
        "PartyB",
        format!(
            "apps.oracle.pairs = [GBPUSD]\nhttpEndpoints.oracle.rates.url = \"{url}\"\n\
             cordapps.grants.oracle.signTearOffs = true"
        ),
    );
    terminal.run("quorate network dev oracle-1.qapp --detach");

    let start = |flow| terminal.run(&terminal.shell(0, &format!("flow start {flow}")));
    assert_contains(&start("oracle.FindOracles pair: GBPUSD"), "O=PartyB");
    assert_contains(&start("oracle.Convert pair: GBPUSD, amount: 200"), "converted: 250");
}

/// Serves one exchange rate until the test process exits. Returns the server's URL.
fn serve_rate() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            assert_eq!(head[0], "GET /latest?pair=GBPUSD HTTP/1.1");
            let response = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{\"millionths\":1250000}";
            stream.write_all(response).unwrap();
        }
    });
    url
}
