//! Loads the files recorded from Fabric.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::LocalMsp;
use quorate_identity::UnixTime;
use serde_json::Value;

/// 2026-11-20, a few hours after the fixtures were recorded.
pub(crate) const NOW: UnixTime = UnixTime(1_795_200_000);

pub(crate) fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../fixtures/fabric")
}

pub(crate) fn read(path: impl AsRef<Path>) -> Bytes {
    let path = fixtures().join(path);
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())).into()
}

/// Reads the file in `dir` that a field of a recorded case names.
pub(crate) fn read_named(dir: &str, name: &Value) -> Bytes {
    read(Path::new(dir).join(name.as_str().unwrap()))
}

pub(crate) fn json(path: &str) -> Value {
    serde_json::from_slice(&read(path)).unwrap()
}

pub(crate) fn recorded_update(name: &str) -> RawEnvelope {
    RawEnvelope::decode(read(format!("config-updates/{name}.pb"))).unwrap()
}

pub(crate) fn orderer_msp(index: u64) -> LocalMsp {
    let dir = format!(
        "crypto/ordererOrganizations/orderer.test/orderers/orderer{index}.orderer.test/msp"
    );
    LocalMsp::load(&fixtures().join(dir), "OrdererOrgMSP").unwrap()
}

pub(crate) fn client_msp() -> LocalMsp {
    let dir = "crypto/peerOrganizations/org1.test/users/User1@org1.test/msp";
    LocalMsp::load(&fixtures().join(dir), "Org1MSP").unwrap()
}
