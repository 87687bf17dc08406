//! `orderer-yaml.json`: the orderer starts with the configurations that either Fabric version
//! accepts, and with no others.

use std::fs;
use std::os::unix::fs::symlink;

use quorate_testkit::poll::until;
use serde_json::Value;

use crate::orderer::support::{Node, json_fixture, text};

#[tokio::test]
async fn startup_matches_recording() {
    let recorded = json_fixture("orderer-yaml.json");
    let mut differences = Vec::new();
    for case in recorded["cases"].as_array().unwrap() {
        let mut orderer = Node::on_free_ports(0);
        let [port, free_port] =
            [orderer.ports.general, orderer.ports.admin].map(|port| port.to_string());
        let yaml = format!("{}{}\n", text(&recorded, "base"), text(case, "append"));
        let dir = orderer.directory();
        fs::write(dir.join("orderer.yaml"), yaml.replace("FREE_PORT", &free_port)).unwrap();
        for name in ["msp", "tls"] {
            symlink(orderer.tls("..").join(name), dir.join(name)).unwrap();
        }
        orderer.configuration = Value::Null;
        orderer.set("GENERAL_LISTENPORT", &port);
        for (name, value) in case["environment"].as_object().into_iter().flatten() {
            orderer.set_variable(name, value.as_str().unwrap());
        }
        orderer.spawn();
        let has_started = until("the orderer serves or exits", async || {
            let is_serving = orderer.log().contains("Beginning to serve requests");
            (is_serving || orderer.try_wait().unwrap().is_some()).then_some(is_serving)
        })
        .await;
        if has_started == case["starts"].as_array().unwrap().is_empty() {
            differences.push(format!("{case}\n{}", orderer.log()));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
