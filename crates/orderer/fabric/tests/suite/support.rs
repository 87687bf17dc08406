//! Helpers that load the identities and configurations recorded from Fabric.

use std::fmt::{Debug, Display};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::msp::{LocalMsp, Membership, Msp, Signer, SigningIdentity};
use quorate_fabric::policy::{Policies, SignedData};
use quorate_fabric::proto::common::msp_principal::Classification;
use quorate_fabric::proto::common::msp_role::MspRoleType;
use quorate_fabric::proto::common::{Block, ConfigEnvelope, ConfigGroup, MspPrincipal, MspRole};
use quorate_fabric::proto::msp::{MspConfig, SerializedIdentity};
use quorate_identity::UnixTime;

/// The recording time, 2026-11-20T14:09:27Z, taken from the error text of `consenter-expired-cert`.
pub(crate) const NOW: UnixTime = UnixTime(1_795_183_767);

pub(crate) fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../fixtures/fabric")
}

pub(crate) fn read(path: impl AsRef<Path>) -> Vec<u8> {
    let path = fixtures().join(path);
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

pub(crate) fn json(path: &str) -> serde_json::Value {
    serde_json::from_slice(&read(path)).unwrap()
}

pub(crate) fn read_block(path: &str) -> Block {
    Block::decode(&read(path)[..]).unwrap()
}

pub(crate) fn read_config(path: &str) -> ChannelConfig {
    ChannelConfig::from_block(&read_block(path)).unwrap()
}

pub(crate) fn read_envelope(path: &str) -> RawEnvelope {
    RawEnvelope::decode(read(path).into()).unwrap()
}

pub(crate) fn first_envelope(block: &Block) -> RawEnvelope {
    RawEnvelope::decode(block.data.as_ref().unwrap().data[0].clone()).unwrap()
}

pub(crate) fn payload_data(envelope: &RawEnvelope) -> Bytes {
    EnvelopeParts::parse(envelope).unwrap().data
}

pub(crate) fn config_of(block: &Block) -> ConfigEnvelope {
    ConfigEnvelope::decode(payload_data(&first_envelope(block))).unwrap()
}

pub(crate) fn channel_group(block: &Block) -> ConfigGroup {
    config_of(block).config.unwrap().channel_group.unwrap()
}

pub(crate) fn genesis(name: &str) -> ConfigGroup {
    channel_group(&read_block(&format!("genesis/{name}.block")))
}

/// Returns the MSP definitions in a group and its descendants, with their organisation names.
pub(crate) fn definitions(group: &ConfigGroup) -> Vec<(String, MspConfig)> {
    let mut found = Vec::new();
    for (name, group) in &group.groups {
        if let Some(value) = group.values.get("MSP") {
            found.push((name.clone(), MspConfig::decode(&value.value[..]).unwrap()));
        }
        found.extend(definitions(group));
    }
    found
}

pub(crate) fn membership(group: &ConfigGroup) -> Arc<Membership> {
    Arc::new(Membership::new(
        definitions(group)
            .iter()
            .map(|(_, definition)| Arc::new(Msp::from_config(definition).unwrap())),
    ))
}

pub(crate) fn policies(group: &ConfigGroup) -> Policies {
    Policies::new("Channel", group, membership(group)).unwrap()
}

pub(crate) fn serialized(msp_id: &str, id_bytes: &[u8]) -> Vec<u8> {
    SerializedIdentity { mspid: msp_id.to_owned(), id_bytes: id_bytes.to_vec() }.encode_to_vec()
}

/// Returns the MSP ID, certificate and key of an identity in `crypto/special`.
pub(crate) fn special(name: &str) -> (String, Vec<u8>, Vec<u8>) {
    let index = json("crypto/special/index.json");
    let entry = index.as_array().unwrap().iter().find(|entry| entry["name"] == name).unwrap();
    (
        entry["msp_id"].as_str().unwrap().to_owned(),
        read(format!("crypto/special/{name}/cert.pem")),
        read(format!("crypto/special/{name}/key.pem")),
    )
}

pub(crate) fn special_creator(name: &str) -> Vec<u8> {
    let (msp_id, certificate, _) = special(name);
    serialized(&msp_id, &certificate)
}

pub(crate) fn special_signer(name: &str) -> SigningIdentity {
    let (msp_id, certificate, key) = special(name);
    SigningIdentity::from_pem(&msp_id, &certificate, &key).unwrap()
}

/// Loads the local MSP of a fixture node or user.
pub(crate) fn local(msp_id: &str, dir: &str) -> LocalMsp {
    LocalMsp::load(&fixtures().join("crypto").join(dir).join("msp"), msp_id).unwrap()
}

pub(crate) fn peer_user(org: u32, user: &str) -> LocalMsp {
    let dir = format!("peerOrganizations/org{org}.test/users/{user}@org{org}.test");
    local(&format!("Org{org}MSP"), &dir)
}

pub(crate) fn org1_user() -> LocalMsp {
    peer_user(1, "User1")
}

pub(crate) fn org1_admin() -> LocalMsp {
    peer_user(1, "Admin")
}

pub(crate) fn orderer_admin(msp_id: &str, domain: &str) -> LocalMsp {
    let dir = format!("ordererOrganizations/{domain}/users/Admin@{domain}");
    local(msp_id, &dir)
}

pub(crate) fn orderer0() -> LocalMsp {
    local("OrdererOrgMSP", "ordererOrganizations/orderer.test/orderers/orderer0.orderer.test")
}

/// Normalises the no-break spaces that some Go builds print in error texts.
pub(crate) fn normalised(text: &str) -> String {
    text.replace('\u{a0}', " ")
}

pub(crate) fn signed(signer: &dyn Signer, message: &[u8]) -> SignedData {
    SignedData {
        data: Bytes::copy_from_slice(message),
        identity: signer.creator(),
        signature: signer.sign(message).unwrap().into(),
    }
}

/// Returns four distinct signers that each satisfy `/Channel/Writers`.
pub(crate) fn writers() -> [Box<dyn Signer>; 4] {
    [
        Box::new(org1_user()),
        Box::new(org1_admin()),
        Box::new(orderer0()),
        Box::new(special_signer("org1-p384")),
    ]
}

pub(crate) fn principal(kind: Classification, bytes: Vec<u8>) -> MspPrincipal {
    MspPrincipal { principal_classification: kind as i32, principal: bytes }
}

pub(crate) fn role(msp_id: &str, role: MspRoleType) -> MspPrincipal {
    let role = MspRole { msp_identifier: msp_id.to_owned(), role: role as i32 };
    principal(Classification::Role, role.encode_to_vec())
}

#[track_caller]
pub(crate) fn assert_error(result: Result<impl Debug, impl Display>, expected: &str) {
    assert_eq!(result.unwrap_err().to_string(), expected);
}

#[track_caller]
pub(crate) fn assert_starts_with(text: impl Display, prefix: &str) {
    assert!(text.to_string().starts_with(prefix), "{text}");
}

#[track_caller]
pub(crate) fn assert_ends_with(text: impl Display, suffix: &str) {
    assert!(text.to_string().ends_with(suffix), "{text}");
}
