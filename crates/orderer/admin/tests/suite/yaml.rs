//! Unusual and invalid YAML. The unusual inputs are compared with `configtxgen`'s results.

use quorate_fabric::block;
use quorate_fabric::msp::msp_dir_warnings;
use quorate_fabric::proto::common::Block;
use quorate_orderer_admin::desired::DesiredConfig;
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_orderer_admin::inspect;
use quorate_testkit::assert_contains;
use serde_json::Value as Json;

use crate::fixture;

fn read(name: &str) -> Vec<u8> {
    std::fs::read(fixture("formats").join(name)).unwrap()
}

fn channel_group(block: &Block) -> Json {
    inspect::block(block)["data"]["data"][0]["payload"]["data"]["config"]["channel_group"].take()
}

#[test]
fn unusual_configtx_matches_configtxgen() {
    let files = DiskFiles(fixture("formats"));
    let configtx = String::from_utf8(read("configtx.yaml")).unwrap();
    let base = channel_group(&block::parse(read("genesis.block").into()).unwrap());
    let cases: Vec<Json> = serde_json::from_slice(&read("configtx-cases.json")).unwrap();
    let mut failures = Vec::new();
    for case in cases {
        let from = case["from"].as_str().unwrap();
        let to = case["to"].as_str().unwrap();
        let variable = |name: &str| case["env"][name].as_str().map(str::to_owned);
        let built = Profile::from_yaml_and_environment(&configtx.replace(from, to), "P", &variable)
            .and_then(|profile| profile.genesis_block(&"c".parse().unwrap(), &files, 0, b""));
        let expected = case["changes"].as_object().map(|changes| {
            let mut group = base.clone();
            for (path, value) in changes {
                *path.split(' ').fold(&mut group, |json, key| &mut json[key]) = value.clone();
            }
            group
        });
        if built.as_ref().ok().map(channel_group) != expected {
            failures.push(format!("{case}: {:?}", built.err()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn doubtful_configtx_causes_a_warning() {
    for (orderer, expected) in [
        ("MaxChannels: 1, MaxChannels: 2", "line 1: MaxChannels is already set in line 1"),
        ("MaxChannels: 1, <<: {MaxChannels: 2}", "put << first"),
        ("MaxChannels: 010", "is read as 8"),
        ("MaxChannels: -1", "does not fit in 64 bits"),
        ("BatchTimeout: 2", "is read as 2ns"),
    ] {
        let text = format!("Profiles: {{P: {{Orderer: {{{orderer}}}}}}}");
        let profile = Profile::from_yaml(&text, "P").unwrap();
        assert_contains(&profile.warnings(&DiskFiles(fixture(""))).concat(), expected);
    }
}

#[test]
fn msp_configuration_may_be_utf16_with_duplicate_keys() {
    let dir = tempfile::tempdir().unwrap();
    let text = "\u{feff}NodeOUs:\n  Enable: no\n  Enable: on\n  PeerOUIdentifier: {Certificate: }";
    let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(dir.path().join("config.yaml"), bytes).unwrap();
    assert_contains(&msp_dir_warnings(dir.path()).concat(), "line 3: Enable is already set");
}

#[test]
fn errors_give_the_line_and_the_expected_value() {
    let aliases = |count, value: fn(u32) -> String| {
        let lines = (1..count).map(|n| format!("k{n}: &a{n} {}\n", value(n - 1)));
        format!("k: &a0 {}\n{}", "x".repeat(999), lines.collect::<String>())
    };
    for (text, expected) in [
        ("Orderer: 1", "line 1: Orderer: expected a mapping, found \"1\""),
        ("Orderer: {Addresses: a}", "Orderer.Addresses: expected a list, or"),
        ("Orderer:\nOrderer:", "line 2: Orderer is already set in line 1"),
        ("a: &a [*a]", "an anchor contains itself"),
        ("a: *missing", "unknown anchor"),
        ("a: [", "invalid YAML"),
        (&"- ".repeat(100), "nested more than 64"),
        (&aliases(100, |n| format!("[*a{n}]")), "nested more than 64"),
        (&aliases(40, |n| format!("[*a{n}, *a{n}]")), "exceeds 64 MiB"),
    ] {
        assert_contains(&DesiredConfig::from_yaml(text).unwrap_err(), expected);
    }
}
