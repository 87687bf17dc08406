//! Compares genesis blocks built from the fixture `configtx.yaml` with `configtxgen`'s output.

use prost::Message as _;
use quorate_fabric::block;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::{Block, ConfigEnvelope, ConfigGroup};
use quorate_orderer_admin::genesis::{DiskFiles, GenesisError, Profile};
use quorate_orderer_admin::inspect;
use quorate_testkit::assert_contains;

use crate::fixture;

fn configtx() -> String {
    std::fs::read_to_string(fixture("configtx.yaml")).unwrap()
}

fn build_genesis(profile: &str, configtx: &str) -> Result<Block, GenesisError> {
    let files = DiskFiles(fixture(""));
    let channel = "fixture".parse().unwrap();
    Profile::from_yaml(configtx, profile)?.genesis_block(&channel, &files, 0, b"nonce")
}

/// Decodes the config envelope of a block.
fn decode_config(block: &Block) -> (EnvelopeParts, ConfigEnvelope) {
    let envelope = block.data.as_ref().unwrap().data[0].clone();
    let parts = EnvelopeParts::parse(&RawEnvelope::decode(envelope).unwrap()).unwrap();
    let config = ConfigEnvelope::decode(parts.data.clone()).unwrap();
    (parts, config)
}

#[test]
fn blocks_match_configtxgen() {
    for (profile, channel) in [
        ("Fixture1", "fixture1"),
        ("Fixture3", "fixture"),
        ("FixtureCRL", "fixturecrl"),
        ("FixtureSystem", "syschannel"),
    ] {
        let file = fixture(&format!("genesis/{channel}.block"));
        let recorded = Block::decode(&std::fs::read(file).unwrap()[..]).unwrap();
        let (parts, config) = decode_config(&recorded);
        let built = Profile::from_yaml(&configtx(), profile)
            .unwrap()
            .genesis_block(
                &channel.parse().unwrap(),
                &DiskFiles(fixture("")),
                parts.channel_header.timestamp.unwrap().seconds,
                &parts.signature_header().unwrap().nonce,
            )
            .unwrap_or_else(|e| panic!("{profile}: {e:?}"));

        let (built_parts, built_config) = decode_config(&built);
        assert_eq!(built_parts.channel_header, parts.channel_header);
        assert_eq!(built_parts.signature_header, parts.signature_header);
        // Compare the text form first for a readable failure, then the full structure.
        let shown = |config: &ConfigEnvelope| inspect::config_text(config.config.as_ref().unwrap());
        assert_eq!(shown(&built_config), shown(&config), "{profile}");
        let root = |config: &ConfigEnvelope| config.config.clone().unwrap().channel_group.unwrap();
        assert_same_group("Channel", &root(&built_config), &root(&config));
        assert!(built_config == config, "{profile}");
        assert_eq!(built.metadata, recorded.metadata);
        // Go encodes maps in random order, so only the encoded lengths can be compared.
        assert_eq!(built.encoded_len(), recorded.encoded_len());
        block::check_data_hash(&built).unwrap();
        assert!(block::is_config(&built));
    }
}

/// Compares two config groups recursively, so that a failure names the path that differs.
fn assert_same_group(path: &str, built: &ConfigGroup, recorded: &ConfigGroup) {
    for (name, value) in &recorded.values {
        assert_eq!(built.values.get(name), Some(value), "{path}/{name}");
    }
    for (name, policy) in &recorded.policies {
        assert_eq!(built.policies.get(name), Some(policy), "{path}/{name}");
    }
    for (name, group) in &recorded.groups {
        assert_same_group(&format!("{path}/{name}"), &built.groups[name], group);
    }
}

#[test]
fn output_is_deterministic() {
    let block = build_genesis("Fixture3", &configtx()).unwrap();
    let again = build_genesis("Fixture3", &configtx()).unwrap();
    assert_eq!(block.encode_to_vec(), again.encode_to_vec());
}

/// Returns the fixture `configtx.yaml` with the first occurrence of `from` replaced by `to`.
fn configtx_with(from: &str, to: &str) -> String {
    let text = configtx();
    assert!(text.contains(from), "{from}");
    text.replacen(from, to, 1)
}

#[test]
fn defaults_match_configtxgen() {
    let text = configtx_with("  BatchTimeout: 200ms\n", "  BatchTimeout: 90s\n");
    let text = text.replacen("    MaxMessageCount: 10\n", "", 1);
    let text = text.replacen("    AbsoluteMaxBytes: 64 KB\n", "    AbsoluteMaxBytes: 70000\n", 1);
    let text = text.replacen("      ElectionTick: 10\n", "", 1);
    let text = text.replacen("      SnapshotIntervalSize: 16 MB\n", "", 1);
    let block = build_genesis("Fixture1", &text).unwrap();
    let (_, config) = decode_config(&block);
    let shown = inspect::config_text(&config.config.unwrap());
    for line in [
        "timeout: 1m30s",
        "max_message_count: 500",
        "absolute_max_bytes: 70000",
        "preferred_max_bytes: 32768",
        "election_tick: 10",
        "snapshot_interval_size: 16777216",
    ] {
        assert_contains(&shown, line);
    }
}

#[test]
fn errors_name_the_setting() {
    let message = |from: &str, to: &str| {
        let error = build_genesis("Fixture1", &configtx_with(from, to)).unwrap_err();
        let source = std::error::Error::source(&error).map(ToString::to_string);
        format!("{error} {}", source.unwrap_or_default())
    };
    for (from, to, expected) in [
        (
            "OrdererType: etcdraft",
            "OrdererType: solo",
            "Orderer.OrdererType: solo is not supported",
        ),
        ("OrdererType: etcdraft", "OrdererType: BFT", "does not support SmartBFT"),
        (
            "AbsoluteMaxBytes: 64 KB",
            "AbsoluteMaxBytes: 64 XB",
            "AbsoluteMaxBytes: expected a number, or a size such as 10 MB, found \"64 XB\"",
        ),
        ("AbsoluteMaxBytes: 64 KB", "AbsoluteMaxBytes: 4 GB", "does not fit"),
        ("BatchTimeout: 200ms", "BatchTimeout: soon", "BatchTimeout: time: invalid duration"),
        ("ElectionTick: 10", "ElectionTick: 1", "election tick must be greater"),
        ("BatchTimeout:", "BatchTime:", "Orderer.BatchTime: unknown key"),
        (
            "    BlockValidation:\n      Type: ImplicitMeta\n      Rule: \"ANY Writers\"\n",
            "",
            "no BlockValidation policy",
        ),
        (
            "Rule: \"MAJORITY Admins\"",
            "Rule: \"MOST Admins\"",
            "invalid implicit meta policy rule 'MOST Admins'",
        ),
        (
            "Rule: \"OR('Org1MSP.peer')\"",
            "Rule: \"OR(Org1MSP.peer)\"",
            "Application organization Org1 policy Endorsement",
        ),
        ("- Host: 127.0.0.1\n        Port: 21050", "- Port: 21050", "did not specify host"),
        ("ServerTLSCert: crypto/", "ServerTLSCert: nowhere/", "127.0.0.1:21050 from nowhere/"),
        (
            "MSPDir: crypto/ordererOrganizations/orderer.test/msp",
            "MSPDir: nowhere",
            "for org OrdererOrg from nowhere",
        ),
    ] {
        assert_contains(&message(from, to), expected);
    }
    let error = |profile, text: &str| build_genesis(profile, text).unwrap_err().to_string();
    let expected = "could not find profile: Fixture9; available profiles: Fixture1, ";
    assert_contains(&error("Fixture9", &configtx()), expected);
    let error = error("Fixture1", "Profiles: [");
    assert!(error.starts_with("cannot read configtx.yaml: "), "{error}");
}
