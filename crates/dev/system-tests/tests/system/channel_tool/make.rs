//! Keys, certificates and genesis blocks.

use std::fs;
use std::path::Path;

use crate::channel_tool::{CommandOutput, fixture, quorate, text};

/// Writes the recorded `configtx.yaml` with the given text replacements.
fn configtx(dir: &Path, changes: &[(&str, &str)]) {
    let mut yaml = fs::read_to_string(fixture("configtx.yaml")).unwrap();
    for (old, new) in changes {
        assert!(yaml.contains(old), "{old}");
        yaml = yaml.replace(old, new);
    }
    fs::write(dir.join("configtx.yaml"), yaml).unwrap();
}

fn genesis(dir: &Path, profile: &str, channel: &str, more: &[&str]) -> CommandOutput {
    let mut arguments = vec!["channel", "genesis", "--output-block", "genesis.block"];
    arguments.extend(["--profile", profile, "-c", channel]);
    arguments.extend(more);
    quorate(dir, &arguments, &[])
}

#[test]
fn generates_crypto_material_and_genesis_block() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let organizations = text(&fixture("crypto/crypto-config.yaml"));
    let generate = ["keys", "generate", "fabric", "--config", &organizations, "--output", "crypto"];
    let generated = quorate(dir, &generate, &[]).assert_success();
    assert_eq!(
        generated,
        "crypto/peerOrganizations/org1.test\ncrypto/peerOrganizations/org2.test\n\
         crypto/ordererOrganizations/orderer.test\ncrypto/ordererOrganizations/orderer2.test\n"
    );
    let key = dir.join("crypto/ordererOrganizations/orderer.test/ca/priv_sk");
    let before = fs::read(&key).unwrap();
    quorate(dir, &generate, &[]).assert_failure(&["already exists", "will not be replaced"]);
    assert_eq!(fs::read(&key).unwrap(), before);

    let special = text(&fixture("crypto/special"));
    configtx(dir, &[("crypto/special", &special)]);
    let generated = genesis(dir, "Fixture3", "payments", &[]);
    assert_eq!(generated.err, "");
    assert_eq!(
        generated.assert_success(),
        "genesis block of channel payments written to genesis.block\n  consenter 127.0.0.1:21050\n  \
         consenter 127.0.0.1:21060\n  consenter 127.0.0.1:21070\n"
    );
    let first = fs::read(dir.join("genesis.block")).unwrap();

    // An existing genesis block is overwritten only with `--force`.
    genesis(dir, "Fixture3", "payments", &[]).assert_failure(&["already exists", "--force"]);
    assert_eq!(fs::read(dir.join("genesis.block")).unwrap(), first);
    genesis(dir, "Fixture3", "payments", &["--force"]).assert_success();
    assert_ne!(fs::read(dir.join("genesis.block")).unwrap(), first);
    // No temporary file remains.
    assert_eq!(fs::read_dir(dir).unwrap().count(), 3);
}

#[test]
fn genesis_block_matches_configtxgen() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let fabric = text(&fixture(""));
    let arguments = [
        "channel",
        "genesis",
        "--profile=Fixture3",
        "--channelID=fixture",
        "--outputBlock=genesis.block",
    ];
    let environment = [("FABRIC_CFG_PATH", fabric.as_str())];
    quorate(dir, &arguments, &environment).assert_success();
    let inspect = ["channel", "inspect", "--json", "genesis.block"];
    let shown = quorate(dir, &inspect, &[]).assert_success();
    let config = |json: &str| -> serde_json::Value {
        let block: serde_json::Value = serde_json::from_str(json).unwrap();
        block["data"]["data"][0]["payload"]["data"]["config"].clone()
    };
    let recorded = fs::read_to_string(fixture("genesis/fixture.json")).unwrap();
    assert!(config(&recorded)["channel_group"].is_object());
    assert_eq!(config(&shown), config(&recorded));
}

#[test]
fn risky_options_produce_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let crypto = text(&fixture("crypto"));
    let warnings = |profile: &str, changes: &[(&str, &str)]| {
        let mut all = vec![("crypto/", format!("{crypto}/"))];
        all.extend(changes.iter().map(|(old, new)| (*old, (*new).to_owned())));
        let all: Vec<_> = all.iter().map(|(old, new)| (*old, new.as_str())).collect();
        configtx(dir, &all);
        let generated = genesis(dir, profile, "payments", &["--force"]);
        assert_eq!(generated.code, 0, "{}", generated.err);
        for line in generated.err.lines() {
            assert!(line.starts_with("warning: "), "{}", generated.err);
        }
        generated.err
    };
    assert_eq!(warnings("Fixture3", &[]), "");
    let assert_warns = |old: &str, new: &str, words: &[&str]| {
        let output = warnings("Fixture3", &[(old, new)]);
        for word in words {
            assert!(output.contains(word), "no {word:?} in: {output}");
        }
    };
    let output = warnings("Fixture1", &[]);
    assert!(output.contains("the channel has one consenter"), "{output}");
    let words = ["the election timeout is 200ms", "5s"];
    assert_warns("TickInterval: 200ms", "TickInterval: 20ms", &words);
    let words = ["the election timeout is 600s"];
    assert_warns("TickInterval: 200ms", "TickInterval: 1m", &words);
    let words = ["ElectionTick 10 is less than 5 times HeartbeatTick 3"];
    assert_warns("HeartbeatTick: 1", "HeartbeatTick: 3", &words);
    let words = ["AbsoluteMaxBytes is 99 MiB", "MaxRecvMsgSize"];
    assert_warns("AbsoluteMaxBytes: 10 MB", "AbsoluteMaxBytes: 99 MB", &words);
    assert_warns("Port: 21060", "Port: 70000", &["highest port is 65535"]);
    let twice = "Port: 1\n            Port: 21060";
    assert_warns("Port: 21060", twice, &["Port is already set"]);
    let words = ["two consenters have the address 127.0.0.1:21050"];
    assert_warns("Port: 21060", "Port: 21050", &words);
    let words = ["will not connect to consenter orderer.example:21050", "orderer.example:21070"];
    assert_warns("- Host: 127.0.0.1", "- Host: orderer.example", &words);
    let expired = format!("{crypto}/special/orderer4-tls-expired/server.crt");
    let own =
        "crypto/ordererOrganizations/orderer.test/orderers/orderer2.orderer.test/tls/server.crt";
    let output = warnings(
        "Fixture3",
        // The `crypto/` prefix has already been replaced at this point.
        &[(&format!("{}{}", crypto, &own["crypto".len()..]), &expired)],
    );
    assert!(
        output.contains("consenter 127.0.0.1:21070: the client certificate has expired"),
        "{output}"
    );
    assert_eq!(output.matches("has expired").count(), 1, "{output}");
}

#[test]
fn invalid_profiles_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let crypto = text(&fixture("crypto"));
    genesis(dir, "Fixture3", "payments", &[])
        .assert_failure(&["cannot read ./configtx.yaml", "--config-path or FABRIC_CFG_PATH"]);
    let crypto_dir = [("crypto/", &*format!("{crypto}/"))];
    configtx(dir, &crypto_dir);
    genesis(dir, "Fixture9", "payments", &[]).assert_failure(&[
        "./configtx.yaml: could not find profile: Fixture9; available profiles: Fixture1",
    ]);
    genesis(dir, "Fixture3", "Payments", &[])
        .assert_failure(&["'Payments' contains illegal characters", "lower-case"]);
    genesis(dir, "FixtureApp", "payments", &[]).assert_failure(&[
        "orderers would reject the genesis block",
        "config does not contain orderer config",
    ]);
    let untrusted = format!("{crypto}/special/orderer4-tls-stranger/server.crt"); // terms: allow
    let own = format!(
        "{crypto}/ordererOrganizations/orderer.test/orderers/orderer2.orderer.test/tls/server.crt"
    );
    configtx(dir, &[crypto_dir[0], (&own, &untrusted)]);
    genesis(dir, "Fixture3", "payments", &[]).assert_failure(&[
        "orderers would reject the genesis block",
        "consenter 127.0.0.1:21070 has invalid certificate",
    ]);
    configtx(dir, &[]);
    genesis(dir, "Fixture3", "payments", &[])
        .assert_failure(&["cannot load the certificate of consenter 127.0.0.1:21050 from crypto/"]);
    let msp = format!("MSPDir: {crypto}/ordererOrganizations/orderer.test/msp");
    configtx(dir, &[crypto_dir[0], (&msp, "MSPDir: gone/msp")]);
    genesis(dir, "Fixture3", "payments", &[])
        .assert_failure(&["error loading MSP configuration for org OrdererOrg from gone/msp"]);
    assert!(!dir.join("genesis.block").exists());
    let missing = ["keys", "generate", "fabric", "--output", "crypto"];
    quorate(dir, &missing, &[]).assert_failure(&["cannot read crypto-config.yaml"]);
}
