//! Checks the alert rules in `deploy/prometheus`. The tests of the node, the firewall and the
//! orderer check that the metrics exist.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use quorate_testkit::assert_contains;
use quorate_testkit::monitoring::{FIREWALL_FILES, NODE_FILES, ORDERER_FILES};

use crate::documentation::anchors;
use crate::workspace_root;

/// The page of the book that has the runbooks, without its extension.
const RUNBOOKS: &str = "reference/alerts";

fn files(dir: &str) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(workspace_root().join(dir)).unwrap();
    entries.map(|entry| entry.unwrap().path())
}

#[test]
fn every_alert_has_a_runbook_and_a_test() {
    let read = |path: &str| fs::read_to_string(workspace_root().join(path)).unwrap();
    let tests = read("deploy/prometheus/tests.yaml");
    let mut runbooks = anchors(&read(&format!("docs/{RUNBOOKS}.md")));
    runbooks.retain(|anchor| anchor.starts_with("quorate"));

    let mut alerts = Vec::new();
    for file in files("deploy/prometheus/rules") {
        let text = fs::read_to_string(file).unwrap();
        for rule in text.split("- alert: ").skip(1) {
            let name = rule.lines().next().unwrap();
            let anchor = name.to_lowercase();
            let link = format!("runbook_url: {RUNBOOKS}.html#{anchor}\n");
            assert_contains(rule, &link);
            let expected = format!("labels: '{{alertname=\"{name}\"");
            assert!(tests.contains(&expected), "{name} fires in no test");
            alerts.push(anchor);
        }
    }
    alerts.sort();
    runbooks.sort();
    assert_eq!(alerts, runbooks);
}

#[test]
fn metrics_of_every_dashboard_and_rule_file_are_checked() {
    // tests/helm/test_chart.py checks these against the network services and a member.
    let network_files = ["rules/members.yaml", "rules/network-services.yaml"];
    let checked = [NODE_FILES, FIREWALL_FILES, ORDERER_FILES, &network_files].concat();
    for file in files("deploy/grafana").chain(files("deploy/prometheus/rules")) {
        assert!(
            checked.iter().any(|name| file.ends_with(name)),
            "add {} to quorate_testkit::monitoring",
            file.display()
        );
    }
}

#[test]
#[ignore = "full tier: needs promtool"]
fn promtool_accepts_the_configuration_and_passes_the_rule_tests() {
    for arguments in [["check", "config", "prometheus.yaml"], ["test", "rules", "tests.yaml"]] {
        let status = Command::new("promtool")
            .args(arguments)
            .current_dir(workspace_root().join("deploy/prometheus"))
            .status()
            .expect("promtool is installed; run `scripts/prepare full`");
        assert!(status.success(), "promtool {arguments:?} failed");
    }
}
