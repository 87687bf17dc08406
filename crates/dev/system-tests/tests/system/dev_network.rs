//! `quorate network dev`, with the cash application's package.

use std::fs;

use quorate_devtools::http;
use quorate_test_apps::{TestApp, key};
use quorate_testkit::ports::free_ports;

use crate::command::{CommandOutput, quorate_command};

/// A directory whose development network is stopped on drop.
struct Project(tempfile::TempDir);

impl Project {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn run(&self, line: &str) -> CommandOutput {
        let arguments = Vec::from_iter(line.split(' '));
        quorate_command(self.0.path(), &arguments).output().unwrap().into()
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        self.run("network dev --stop");
    }
}

#[test]
fn reset_never_deletes_a_foreign_directory() {
    let project = Project::new();
    let file = project.0.path().join("notes.txt");
    fs::write(&file, "keep").unwrap();
    let refused = project.run("network dev --dir . --reset");
    refused.assert_failure(&["is not a development network"]);
    assert!(file.exists());
}

#[tokio::test]
#[ignore = "full tier: starts a network four times"]
async fn ledger_is_kept_until_reset() {
    let project = Project::new();
    TestApp::new("apps/cash").write_to(project.0.path());
    let port = free_ports(8);
    let start = |options: &str| {
        project.run(&format!("network dev --detach --parties 1 --base-port {port} {options}"))
    };
    let stop = || project.run("network dev --stop").assert_success(&["has stopped"]);
    let shell = format!("shell -a 127.0.0.1:{} -u demo --password demo", port + 1);
    let flow = |flow: &str| project.run(&format!("{shell} flow start {flow}"));

    start("cash-1.qapp").assert_success(&["O=PartyA", "O=Notary", "is ready"]);
    assert_eq!(http::get(port + 2, "/console/login").await.unwrap().0, 200);
    flow("cash.Issue amount: 7, currency: GBP").assert_success(&[]);
    start("--reset").assert_failure(&["already running"]);
    start("--dir other").assert_failure(&["is in use"]);
    stop();

    fs::write(project.0.path().join("bad.qapp"), "not a package").unwrap();
    start("--reset bad.qapp").assert_failure(&["cannot use bad.qapp"]);
    let foreign = TestApp::new("apps/cash").version(2).signer(key(9));
    foreign.write_to(project.0.path());
    start("cash-2.qapp").assert_failure(&["PartyA rejected cash-2.qapp"]);
    project.run("network dev --parties 3").assert_failure(&["--parties 1", "--reset"]);
    start("cash-1.qapp").assert_success(&[]);
    let exit = "cash.Exit amount: 1, currency: GBP";
    flow(exit).assert_success(&[]);
    stop();

    start("--reset").assert_success(&[]);
    let refused = flow(exit);
    assert_ne!(refused.code, 0);
    refused.assert_contains(&["GBP"]);
}

#[test]
#[ignore = "full tier: runs a network"]
fn named_parties_pay_through_a_validating_notary() {
    let project = Project::new();
    let port = free_ports(12);
    let start =
        format!("network dev --detach --parties Bank,Alice --validating --base-port {port}");
    project.run(&start).assert_success(&["O=Bank", "O=Alice", "is ready"]);
    let shell = format!("shell -a 127.0.0.1:{} -u demo --password demo", port + 1);
    let pay =
        r#"cash.IssueAndPay amount: 7, currency: GBP, recipient: "O=Alice, L=New York, C=US""#;
    project.run(&format!("{shell} flow start {pay}")).assert_success(&[]);
    project.run(&format!("{shell} run networkParameters")).assert_success(&["validating: true"]);
    project.run("network dev --stop").assert_success(&["has stopped"]);
    project
        .run("network dev --parties 2")
        .assert_failure(&["--parties Bank,Alice", "--validating"]);
}
