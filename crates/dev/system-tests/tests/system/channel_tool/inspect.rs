//! Tests of `quorate channel inspect`.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_testkit::tier;

use crate::channel_tool::{fixture, quorate, text};

fn inspect(file: &Path, more: &[&str]) -> crate::channel_tool::CommandOutput {
    let file = text(file);
    let mut arguments = vec!["channel", "inspect", &file];
    arguments.extend(more);
    quorate(Path::new("/"), &arguments, &[])
}

fn assert_shows(shown: &str, lines: &[&str]) {
    let mut rest = shown.lines();
    for line in lines {
        assert!(
            rest.any(|found| found.trim_start().starts_with(line)),
            "no line {line:?}, or not in this order, in:\n{shown}"
        );
    }
}

#[test]
fn block_output_shows_signers_and_update() {
    let shown =
        inspect(&fixture("config-updates/04-add-consenter-orderer3.block"), &[]).assert_success();
    assert_shows(
        &shown,
        &[
            "block 4",
            "last config: block 4",
            "raft: index",
            "signed by OrdererOrgMSP: ",
            "envelope 0",
            "CONFIG for channel fixture",
            "signed by OrdererOrgMSP: ",
            "config sequence 4",
            "consenter 127.0.0.1:21050, ",
            "consenter 127.0.0.1:21060, ",
            "consenter 127.0.0.1:21070, ",
            "consenter 127.0.0.1:21080, ",
            "created by the update",
            "CONFIG_UPDATE for channel fixture",
            "signed by OrdererOrgMSP: ",
            "config signature of OrdererOrgMSP: ",
            "payload",
        ],
    );
    assert!(shown.contains("CN=Admin@orderer.test (until "), "{shown}");

    let shown = inspect(&fixture("genesis/fixture.block"), &[]).assert_success();
    assert_shows(&shown, &["block 0", "CONFIG for channel fixture", "not signed"]);
}

#[test]
fn file_type_is_detected() {
    for (path, first) in [
        ("genesis/fixture.block", "block 0"),
        ("chain/12.block", "block 12"),
        ("config-updates/01-batch-size.pb", "envelope: "),
        ("genesis/fixturetx.pb", "envelope: "),
    ] {
        let shown = inspect(&fixture(path), &[]);
        let line = shown.text().lines().next().unwrap_or_default().to_owned();
        assert!(line.starts_with(first), "{path}: {line}{}", shown.err);
    }
    // Every recorded request, however malformed, is either shown or rejected with a reason.
    let requests = fs::read_dir(fixture("statuses/requests")).unwrap();
    let requests = BTreeSet::from_iter(requests.map(|entry| entry.unwrap().path()));
    for request in requests.iter().step_by(tier::scale(8, 1)) {
        let outcome = inspect(request, &["--json"]);
        match outcome.code {
            0 => drop(serde_json::from_str::<serde_json::Value>(&outcome.text()).unwrap()),
            _ => outcome.assert_failure(&[
                "is not a block, envelope, configuration or configuration update: ",
            ]),
        }
    }
    inspect(&fixture("configtx.yaml"), &[]).assert_failure(&["another message type or is corrupt"]);
    inspect(&fixture("genesis/fixture.json"), &[]).assert_failure(&["it appears to be JSON"]);
    let pem = fixture("crypto/special/org1-revoked/cert.pem");
    inspect(&pem, &[]).assert_failure(&["it is a PEM file"]);
    inspect(Path::new("/dev/null"), &[]).assert_failure(&["it is empty"]);
    inspect(Path::new("/nowhere"), &[]).assert_failure(&["cannot read /nowhere"]);
}

#[test]
fn json_matches_configtxlator() {
    for name in ["fixture", "fixture1", "fixturecrl", "syschannel"] {
        let shown =
            inspect(&fixture(&format!("genesis/{name}.block")), &["--json"]).assert_success();
        let recorded = fs::read(fixture(&format!("genesis/{name}.json"))).unwrap();
        let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
        let recorded: serde_json::Value = serde_json::from_slice(&recorded).unwrap();
        assert_eq!(shown, recorded, "{name}");
    }
}

#[test]
fn block_is_verified_against_channel_policy() {
    let rule = text(&fixture("chain/00.block"));
    let verify = ["--verify-with", rule.as_str()];
    let outcome = inspect(&fixture("chain/12.block"), &verify);
    assert!(outcome.err.starts_with("verified: "), "{}", outcome.err);
    outcome.assert_success();

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("forged.block");
    let mut block = fs::read(fixture("chain/12.block")).unwrap();
    // Change a byte in an envelope's data, so that the block still parses.
    let word = b"no real hash";
    let at = block.windows(word.len()).position(|found| found == word);
    block[at.unwrap()] = b'N';
    fs::write(&file, &block).unwrap();
    let outcome = inspect(&file, &verify);
    assert_eq!(outcome.code, 1, "{}", outcome.err);
    assert!(outcome.err.starts_with("NOT VERIFIED: "), "{}", outcome.err);
    assert_shows(&outcome.text(), &["data hash: "]);
    assert!(outcome.text().contains("(does not match the data)"));

    // The same orderers' signatures, another channel.
    let other = text(&fixture("genesis/fixture1.block"));
    let outcome = inspect(&fixture("chain/12.block"), &["--verify-with", &other]);
    assert_eq!(outcome.code, 1, "{}", outcome.err);
    outcome.assert_stderr(&["the block belongs to channel fixture,"]);

    // A genesis block is unsigned, so it verifies only against itself.
    let genesis = fixture("genesis/fixture.block");
    let same = text(&genesis);
    inspect(&genesis, &["--verify-with", &same]).assert_success();
    let later = text(&fixture("config-updates/01-batch-size.block"));
    let outcome = inspect(&genesis, &["--verify-with", &later]);
    assert_eq!(outcome.code, 1, "{}", outcome.err);
    outcome.assert_stderr(&["a genesis block is unsigned"]);

    let update = fixture("config-updates/01-batch-size.pb");
    inspect(&update, &verify)
        .assert_failure(&["only blocks can be verified; this file contains: envelope"]);
}

#[test]
fn genesis_block_is_not_reported_as_verified() {
    let genesis = fixture("genesis/fixture.block");
    let outcome = inspect(&genesis, &["--verify-with", &text(&genesis)]);
    assert!(outcome.err.starts_with("same block: "), "{}", outcome.err);
}

#[test]
fn reads_standard_input() {
    let mut child = Command::new(crate::binary())
        .args(["channel", "inspect", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let block = fs::read(fixture("genesis/fixture.block")).unwrap();
    child.stdin.take().unwrap().write_all(&block).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success());
    assert!(output.stdout.starts_with(b"block 0\n"));
}
