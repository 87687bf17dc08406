//! A database that has lost commits is quarantined until the operator resumes.

use std::fs;

use quorate_identity::{CertRole, Identity};
use quorate_ledger::network::{NetworkMapContent, SignedNetworkMap};
use quorate_network_services::doorman;
use quorate_network_services::members::revoke;
use quorate_testkit::directory;

use crate::support::{
    DAY, Database, Instance, Network, assert_refused, key, name, new_ca, signers_of,
};

const RECEIPT: &str = "/network-map/receipt";

on_both_engines!(only_a_lost_map_of_this_network_quarantines);

async fn receipt(instance: &Instance) -> Vec<u8> {
    SignedNetworkMap::decode(&instance.get("/network-map").await.body).unwrap().receipt().encode()
}

/// Copies the base directory of idle instances, with the database and the high-water mark.
fn back_up(network: &Network) -> Database {
    let backup = Database::sqlite();
    directory::copy(network.database.directory.path(), backup.directory.path()).unwrap();
    backup
}

async fn start_on(network: &Network, backup: &Database) -> Instance {
    network.time.advance(DAY);
    let configuration = backup.configure("").unwrap();
    Instance::start(&configuration, signers_of(&network.ca), &network.clock).await.unwrap()
}

#[tokio::test]
async fn high_water_mark_reveals_a_lost_approval() {
    let network = Network::start(Database::sqlite(), "").await;
    let backup = back_up(&network);
    network.a.certify(&name("Alice"), CertRole::NodeCa, key()).await;
    let mark = backup.configure("").unwrap().high_water_mark;
    fs::copy(&network.configuration.high_water_mark, &mark).unwrap();
    let before = fs::read(&mark).unwrap();

    let restored = start_on(&network, &backup).await;
    restored.get("/network-map").await.expect(503, "");
    let impostor = restored.submit("Alice", &key()).await.ok();
    assert_refused(doorman::approve(&restored.registry, &impostor, false).await, "quarantined");
    assert_eq!(fs::read(&mark).unwrap(), before, "the latest copy must stay usable");
    restored.registry.resume().await.unwrap();
    restored.get("/network-map").await.ok();
}

#[tokio::test]
async fn receipt_reveals_a_revocation_that_was_lost_with_the_mark() {
    let network = Network::start(Database::sqlite(), "").await;
    let (_, mallory) = network.join("Mallory").await;
    let backup = back_up(&network);
    revoke(&network.a.registry, mallory.name(), false).await.unwrap();
    let lost = receipt(&network.b).await;

    // The restored service signs a map with a higher serial than the lost one.
    let restored = start_on(&network, &backup).await;
    restored.get("/network-map").await.ok();
    restored.post(RECEIPT, &lost).await.ok();
    restored.publish(&mallory, 2).await.expect(503, "");
    assert_refused(restored.registry.refresh().await, "quorate network resume");
    revoke(&restored.registry, mallory.name(), false).await.unwrap();
    for path in ["/network-map", "/certificate-revocation-list/subordinate"] {
        restored.get(path).await.expect(503, "");
    }

    restored.registry.resume().await.unwrap();
    restored.post(RECEIPT, &lost).await.ok();
    restored.get("/network-map").await.ok();
    restored.publish(&mallory, 2).await.expect(403, "revoked");
}

async fn only_a_lost_map_of_this_network_quarantines(database: Database) {
    let network = Network::start(database, "").await;
    let Network { a, b, ca, .. } = &network;
    // The first map stays in the history for two rounds.
    let first = receipt(a).await;
    for _ in 0..3 {
        network.time.advance(DAY * 20);
        a.registry.refresh().await.unwrap();
        b.post(RECEIPT, &first).await.ok();
    }
    let map = network.map().await;
    let post = async |serial, signer: &Identity| {
        let signed = SignedNetworkMap::sign(&NetworkMapContent { serial, ..map.clone() }, signer);
        a.post(RECEIPT, &signed.unwrap().receipt().encode()).await
    };
    let key = key();
    let root = ca.root_identity();
    let path = root.certify(CertRole::NetworkMap, &name("Test"), key.public(), network.now());
    post(map.serial + 1, &Identity::new(key, path.unwrap()).unwrap())
        .await
        .expect(403, "not signed");
    post(map.serial + 1, new_ca().network_map()).await.expect(403, "");
    post(u64::MAX, ca.network_map()).await.expect(400, "ahead of the clock");
    let mut other_serial = receipt(a).await;
    other_serial[1] ^= 1;
    a.post(RECEIPT, &other_serial).await.expect(403, "signature");
    assert!(b.monitoring.health.run().await["map"].is_ok());

    post(map.serial + 1, ca.network_map()).await.ok();
    assert!(b.monitoring.health.run().await["map"].is_err());
    a.registry.resume().await.unwrap();
    assert!(network.map().await.serial > map.serial + 1);
}
