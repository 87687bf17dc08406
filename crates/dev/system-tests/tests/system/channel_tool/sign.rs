//! Signs updates created by Fabric's tools. The result must be a CONFIG_UPDATE envelope, as
//! `peer channel signconfigtx` writes it.

use std::fs;
use std::path::Path;

use prost::Message as _;
use quorate_fabric::config::{ChannelConfig, parse_config_update};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::{Block, ConfigUpdateEnvelope, Envelope, Header, Payload};

use crate::channel_tool::{CommandOutput, fixture, quorate, text};

const ORDERER_ADMIN: (&str, &str) =
    ("OrdererOrgMSP", "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp");
const ORDERER_USER: (&str, &str) =
    ("OrdererOrgMSP", "crypto/ordererOrganizations/orderer.test/users/User1@orderer.test/msp");
const ORG1_ADMIN: (&str, &str) =
    ("Org1MSP", "crypto/peerOrganizations/org1.test/users/Admin@org1.test/msp");

fn sign(dir: &Path, file: &str, (msp_id, msp): (&str, &str), more: &[&str]) -> CommandOutput {
    let msp = text(&fixture(msp));
    let mut arguments = vec!["channel", "sign", file];
    arguments.extend(["--msp-id", msp_id, "--msp-dir", &msp]);
    arguments.extend(more);
    quorate(dir, &arguments, &[])
}

fn update_in(dir: &Path, file: &str) -> (RawEnvelope, ConfigUpdateEnvelope) {
    let bytes = fs::read(dir.join(file)).unwrap();
    let envelope = RawEnvelope::decode(bytes.into()).unwrap();
    let (channel, update) = parse_config_update(&envelope).unwrap();
    assert_eq!(channel, "fixture");
    (envelope, update)
}

fn genesis() -> (String, ChannelConfig) {
    let path = fixture("genesis/fixture.block");
    let block = Block::decode(&fs::read(&path).unwrap()[..]).unwrap();
    (text(&path), ChannelConfig::from_block(&block).unwrap())
}

#[test]
fn fabric_update_collects_signatures() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (block, config) = genesis();
    let recorded = fixture("config-updates/00-x08-unsigned.pb");
    fs::copy(recorded, dir.join("update.pb")).unwrap();
    let (_, unsigned) = update_in(dir, "update.pb");
    assert!(unsigned.signatures.is_empty());

    // The policy accepts neither a user nor another organisation's administrator.
    for signer in [ORDERER_USER, ORG1_ADMIN] {
        let rejected = sign(dir, "update.pb", signer, &["--config-block", &block]);
        rejected.assert_failure(&["the signature of ", "would not count"]);
        let shown = rejected.text();
        for words in [
            "configuration update for channel fixture",
            "max_message_count: ",
            "- /Channel/Orderer/Admins: 1 of 1 required, 0 satisfied",
        ] {
            assert!(shown.contains(words), "{words}: {shown}");
        }
    }
    assert_eq!(update_in(dir, "update.pb").1, unsigned);
    let warned = sign(dir, "update.pb", ORDERER_USER, &["--output", "weak.pb"]);
    warned.assert_stderr(&["is not an administrator of"]);
    warned.assert_success();

    // Without the configuration, the required signers are unknown, so any signature is added.
    let shown = sign(dir, "update.pb", ORG1_ADMIN, &[]).assert_success();
    for words in ["signed by Org1MSP: ", "written to update.pb"] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    // The file is signed in place, and the update itself is unchanged.
    let (envelope, once) = update_in(dir, "update.pb");
    assert_eq!(once.config_update, unsigned.config_update);
    assert_eq!(once.signatures.len(), 1);
    assert!(config.propose_update(&envelope).is_err());

    let more = ["--output", "both.pb", "--config-block", &block];
    sign(dir, "update.pb", ORDERER_ADMIN, &more).assert_success();
    let (envelope, both) = update_in(dir, "both.pb");
    assert_eq!(both.signatures.len(), 2);
    assert_eq!(both.signatures[0], once.signatures[0]);
    config.propose_update(&envelope).unwrap();
    assert_eq!(update_in(dir, "update.pb").1, once);
    // An existing output file is not overwritten, and a duplicate signature is not added.
    sign(dir, "update.pb", ORDERER_ADMIN, &["--output", "both.pb"]).assert_failure(&["both.pb"]);
    let again = sign(dir, "both.pb", ORG1_ADMIN, &[]).assert_success();
    assert!(again.contains("has already signed"), "{again}");
    assert_eq!(update_in(dir, "both.pb").1, both);
    // `--output` writes a copy even if no signature is added.
    sign(dir, "both.pb", ORG1_ADMIN, &["--output", "copy.pb"]).assert_success();
    assert_eq!(update_in(dir, "copy.pb").1, both);

    // Check the fields that Fabric's tool reads.
    let outer = Envelope::decode(&fs::read(dir.join("both.pb")).unwrap()[..]).unwrap();
    let payload = Payload::decode(&outer.payload[..]).unwrap();
    let Header { channel_header, signature_header } = payload.header.unwrap();
    assert!(!outer.signature.is_empty() && !channel_header.is_empty());
    assert!(!signature_header.is_empty());
}

#[test]
fn invalid_signature_does_not_block_its_signer() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (block, config) = genesis();
    let recorded = fixture("config-updates/00-x12-bad-config-signature.pb");
    fs::copy(recorded, dir.join("update.pb")).unwrap();
    let more = ["--config-block", block.as_str()];
    sign(dir, "update.pb", ORDERER_ADMIN, &more).assert_success();
    let (envelope, signed) = update_in(dir, "update.pb");
    assert_eq!(signed.signatures.len(), 2);
    config.propose_update(&envelope).unwrap();
}

#[test]
fn bare_update_is_wrapped_in_envelope() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (_, config) = genesis();
    let bytes = fs::read(fixture("config-updates/01-batch-size.pb")).unwrap();
    let envelope = RawEnvelope::decode(bytes.into()).unwrap();
    let (_, update) = parse_config_update(&envelope).unwrap();
    fs::write(dir.join("update.pb"), &update.config_update).unwrap();
    sign(dir, "update.pb", ORDERER_ADMIN, &["--output", "signed.pb"]).assert_success();
    let (envelope, signed) = update_in(dir, "signed.pb");
    assert_eq!(signed.config_update, update.config_update);
    config.propose_update(&envelope).unwrap();

    // A file that is not an update is rejected.
    let block = text(&fixture("genesis/fixture.block"));
    sign(dir, &block, ORDERER_ADMIN, &["--output", "no.pb"])
        .assert_failure(&["fixture.block does not contain a configuration update"]);
    // An update that does not apply to the given configuration is rejected.
    let newer = text(&fixture("config-updates/01-batch-size.block"));
    let more = ["--output", "no.pb", "--config-block", &newer];
    sign(dir, "signed.pb", ORDERER_ADMIN, &more)
        .assert_failure(&["does not apply to the configuration in", "01-batch-size.block"]);
    assert!(!dir.join("no.pb").exists());
}
