//! Key successions: what the root signs, and what the service publishes.

use quorate_identity::{CertRole, DepositKey, FreshKeys, Identity, NodeKeys, Party, PublicKey};
use quorate_ledger::network::{
    KeySuccessionRequest, KeySuccessions, NodeInfo, PartyAndCertificate, SignedKeySuccession,
    SignedNodeInfo,
};
use quorate_network_services::key_successions::{check, import};
use quorate_network_services::members;
use quorate_network_services::root::{KEY_SUCCESSIONS_FILE, Root};
use quorate_network_services::signers::SignerOptions;
use quorate_runtime::Secret;

use crate::support::*;

on_both_engines!(only_the_root_replaces_the_key_of_a_revoked_member);

fn request(party: Party, signing_key: &PublicKey) -> KeySuccessionRequest {
    let keys = FreshKeys::new(party.owning_key.clone(), &DepositKey::from_secret(&[1; 32]));
    let link_secrets = vec![keys.link_secret().clone()];
    KeySuccessionRequest { party, signing_key: signing_key.clone(), link_secrets }
}

fn signed_by(signer: &Identity, request: &KeySuccessionRequest) -> KeySuccessions {
    let content = KeySuccessions::default().next(request.clone());
    KeySuccessions::from_stored(vec![SignedKeySuccession::sign(content, signer).unwrap()]).unwrap()
}

/// Publishes a node info in which `identity` claims to sign for `owning_key`.
async fn publish_for(network: &Network, identity: &Identity, owning_key: &PublicKey) -> Reply {
    let info = NodeInfo {
        identities: vec![PartyAndCertificate::from(identity).signing_for(owning_key)],
        ..node_info(&[identity], 9).unverified().unwrap()
    };
    let signed = SignedNodeInfo::sign(&info, &[identity.key()]).unwrap();
    network.a.post("/network-map/publish", &signed.encode()).await
}

async fn only_the_root_replaces_the_key_of_a_revoked_member(database: Database) {
    let network = Network::start(database, "").await;
    let registry = &network.a.registry;
    let root = network.ca.root_identity();
    let (_, stolen) = network.join("Bank").await;
    let (thief_ca, thief) = network.join("Thief").await;
    let owning_key = stolen.key().public();
    let early = request(stolen.party(), key().public());
    assert_refused(check(registry, &early).await, "network revoke");
    assert_refused(import(registry, &signed_by(root, &early)).await, "network revoke");

    // The thief is a member too, and certifies the stolen key under its own name.
    let keys =
        NodeKeys::issue(thief_ca, stolen.key().clone(), key(), network.ca.trust(), network.now());
    let disguised = keys.unwrap().legal_identity().clone();
    network.a.publish(&disguised, 2).await.ok();
    let theft = request(disguised.party(), thief.key().public());
    assert_refused(check(registry, &theft).await, "belongs to O=Bank");
    assert_refused(import(registry, &signed_by(root, &theft)).await, "belongs to O=Bank");
    let unknown = request(Party::new(name("Bank"), key().public().clone()), key().public());
    assert_refused(check(registry, &unknown).await, "never published");

    members::revoke(registry, &name("Bank"), false).await.unwrap();
    let node_ca = network.a.certify(&name("Bank"), CertRole::NodeCa, key()).await;
    let successor = network.legal_identity(&node_ca);
    publish_for(&network, &successor, owning_key).await.expect(403, "another signing key");
    let genuine = request(stolen.party(), successor.key().public());
    check(registry, &genuine).await.unwrap();
    for signer in [&stolen, network.ca.network_map(), network.ca.doorman()] {
        assert_refused(import(registry, &signed_by(signer, &genuine)).await, "trusted root");
    }
    let granted = signed_by(root, &genuine);
    assert_eq!(import(registry, &granted).await.unwrap(), 1);
    assert_eq!(import(registry, &granted).await.unwrap(), 0);
    for other in [KeySuccessions::default(), signed_by(root, &early)] {
        assert_refused(import(registry, &other).await, "lacks a published");
    }

    assert!(network.listed().await.is_empty());
    network.a.publish(&disguised, 3).await.expect(403, "another signing key");
    publish_for(&network, &thief, owning_key).await.expect(403, "another signing key");
    publish_for(&network, &successor, owning_key).await.ok();
    assert_eq!(network.listed().await, ["Bank"]);
    assert_eq!(network.map().await.key_successions, granted.as_slice());
}

#[test]
fn new_root_continues_the_key_successions_of_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|id| {
        let directory = dir.path().join(id);
        let options = SignerOptions { directory, password: Secret::new("password"), hsm: None };
        Root::create(&options, &name("Operator"), quorate_identity::UnixTime(1_800_000_000))
            .unwrap()
    });
    let bank = Party::new(name("Bank"), key().public().clone());
    let first = request(bank.clone(), key().public());
    old.replace_key(Some(first.clone())).unwrap();
    let before = old.replace_key(Some(first.clone())).unwrap();
    assert_eq!(before.count(), 1);
    let theft = request(Party::new(name("Thief"), bank.owning_key.clone()), key().public());
    assert_refused(old.replace_key(Some(theft)), "belongs to O=Bank");
    assert_refused(old.replace_key(Some(request(bank.clone(), &bank.owning_key))), "not new");

    let [from, to] = ["old", "new"].map(|id| dir.path().join(id).join(KEY_SUCCESSIONS_FILE));
    std::fs::copy(from, to).unwrap();
    let trust = quorate_identity::TrustStore::new(vec![new.certificate().clone()]).unwrap();
    let adopt = |all: &KeySuccessions| KeySuccessions::default().extended(all.as_slice(), &trust);
    assert_refused(adopt(&before), "trusted root");
    let after = adopt(&new.replace_key(None).unwrap()).unwrap();
    assert_eq!(after.as_slice()[0].hash(), before.as_slice()[0].hash());
}
