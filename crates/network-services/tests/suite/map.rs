//! The map: publishing, revocation, parameters, periodic re-signing and the rotation of signers.

use futures::future::join_all;
use quorate_identity::{
    CertRole, CertificatePath, Crl, CrlPolicy, Identity, KeyPair, Revocation, SecureHash,
    SigningKey, TrustStore,
};
use quorate_ledger::network::{SignedNodeInfo, SignedParametersAck};
use quorate_ledger::notary_history::Index;
use quorate_ledger::{Timestamp, TxId};
use quorate_network_services::doorman;
use quorate_network_services::members::revoke;
use quorate_network_services::parameters::{self, Changes, Notary};
use quorate_network_services::signers::Signers;
use quorate_node_network::notary_history::{Export, write_part};
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, Issuer};

use crate::support::{
    DAY, Database, Network, assert_refused, key, name, new_ca, node_info, signers_of,
};

on_both_engines!(
    newest_node_info_wins_and_changes_are_limited,
    member_cannot_claim_another_identity,
    revocation_covers_all_certificates_and_racing_publications,
    certificate_lost_in_a_restore_is_recorded_again,
    renewal_lost_in_a_restore_is_revoked_when_published,
    silent_node_is_dropped_unless_the_service_was_down,
    proposal_takes_effect_on_the_flag_day,
    old_signers_never_sign_over_new_ones,
    revoked_signers_do_not_replace_valid_ones,
    retired_doorman_keeps_its_crl_until_the_root_revokes_it,
);

fn certify(network: &Network, ca: &Identity, role: CertRole, organisation: &str) -> Identity {
    let key = key();
    let path = ca.certify(role, &name(organisation), key.public(), network.now());
    Identity::new(key, path.unwrap()).unwrap()
}

fn tomorrow(network: &Network) -> Timestamp {
    Timestamp::from_micros(network.clock.now_micros()) + DAY
}

async fn newest_node_info_wins_and_changes_are_limited(database: Database) {
    let network = Network::start(database, "").await;
    let Network { a, b, .. } = &network;
    let (ca, alice) = network.join("Alice").await;
    let (_, bob) = network.join("Bob").await;
    let publish = |serial: u64| [a, b][serial as usize % 2].publish(&alice, serial);
    let (_, other) = tokio::join!(join_all((2..=9).map(publish)), b.publish(&bob, 2));
    other.ok();
    let map = network.map().await;
    let hashes = [node_info(&[&alice], 9).hash(), node_info(&[&bob], 2).hash()];
    assert!(map.node_infos.values().eq(&hashes));
    let fetch = async |hash| a.get(&format!("/network-map/node-info/{hash}")).await;
    let fetched = SignedNodeInfo::decode(&fetch(hashes[0]).await.body);
    assert_eq!(fetched.unwrap().hash(), hashes[0]);
    fetch(node_info(&[&alice], 1).hash()).await.expect(404, "replaced");
    a.publish(&network.legal_identity(&ca), 9).await.expect(409, "higher serial");

    // Replays change nothing and do not use up the member's limit.
    for _ in 0..21 {
        a.publish(&alice, 9).await.ok();
        a.publish(&alice, 8).await.expect(409, "higher serial");
    }
    assert_eq!(network.map().await.serial, map.serial);
    a.publish(&alice, 10).await.ok();
    for serial in 11..30 {
        a.publish(&alice, serial).await;
    }
    a.publish(&alice, 30).await.expect(429, "new node infos per minute");
    a.publish(&bob, 3).await.ok();
}

/// Issues a legal identity of Mallory, optionally with a common name, as a modified node could.
fn forge(ca: &Identity, ca_key: &rcgen::KeyPair, common_name: Option<&str>) -> Identity {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CountryName, "GB");
    subject.push(DnType::LocalityName, "London");
    subject.push(DnType::OrganizationName, "Mallory");
    if let Some(common_name) = common_name {
        subject.push(DnType::CommonName, common_name);
    }
    params.distinguished_name = subject;
    params.key_usages = vec![rcgen::KeyUsagePurpose::DigitalSignature];
    let role = vec![2, 1, CertRole::LegalIdentity.number()];
    let role = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 50530, 1, 1], role);
    params.custom_extensions = vec![role];
    let issuer = Issuer::from_ca_cert_der(ca.path().leaf().der(), ca_key).unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut ders = ca.path().to_ders();
    ders.insert(0, params.signed_by(&key, &issuer).unwrap().der().to_vec());
    Identity::new(signing_key(&key), CertificatePath::from_ders(&ders).unwrap()).unwrap()
}

fn signing_key(key: &rcgen::KeyPair) -> SigningKey {
    KeyPair::from_pkcs8(&key.serialize_der()).unwrap().into()
}

async fn member_cannot_claim_another_identity(database: Database) {
    let network = Network::start(database, "").await;
    let b = &network.b;
    let path = "/network-map/publish";
    let ca_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = b.certify(&name("Mallory"), CertRole::NodeCa, signing_key(&ca_key)).await;
    let victim = name("Mallory").with_common_name("Victim").unwrap();
    b.certify(&victim, CertRole::NodeCa, key()).await;
    let own = forge(&ca, &ca_key, None);
    b.publish(&own, 1).await.ok();
    for common_name in ["Victim", "Invented"] {
        let forged = forge(&ca, &ca_key, Some(common_name));
        b.publish(&forged, 2).await.expect(403, common_name);
        let as_service = node_info(&[&own, &forged], 2).encode();
        b.post(path, &as_service).await.expect(403, common_name);
    }

    let other_doorman = certify(&network, network.ca.root_identity(), CertRole::DoormanCa, "Other");
    for (doorman, reason) in
        [(&other_doorman, "has not certified"), (new_ca().doorman(), "is not valid")]
    {
        let unlisted = certify(&network, doorman, CertRole::NodeCa, "Unlisted");
        b.publish(&network.legal_identity(&unlisted), 1).await.expect(403, reason);
    }
    let mut tampered = node_info(&[&own], 2).encode();
    *tampered.last_mut().unwrap() ^= 1;
    b.post(path, &tampered).await.expect(403, "signature");
    b.post(path, b"garbage").await.expect(400, "node info");
    assert_eq!(network.listed().await, ["Mallory"]);
}

async fn revocation_covers_all_certificates_and_racing_publications(database: Database) {
    let network = Network::start(database, "").await;
    let Network { a, b, .. } = &network;
    let (ca, alice) = network.join("Alice").await;
    network.join("Bob").await;
    network.time.advance(DAY);
    let renewed = b.certify(ca.name(), CertRole::NodeCa, ca.key().clone()).await;
    b.publish(&alice, 2).await.ok();
    let pending = b.submit("Alice", ca.key()).await.ok();

    let publications = join_all((3..9).map(|serial| b.publish(&alice, serial)));
    let (_, revoked) = tokio::join!(publications, revoke(&a.registry, ca.name(), false));
    let revoked = revoked.unwrap();
    assert_eq!((revoked.certificates, revoked.without_crl), (2, 0));
    assert_eq!(network.listed().await, ["Bob"]);
    let trust = network.ca.trust();
    network.poll(&trust).await;
    for path in [alice.path(), renewed.path()] {
        assert_refused(trust.check_revocation(path, network.now()), "revoked");
    }
    let served = b.get("/certificate-revocation-list/subordinate").await;
    assert_eq!(served.body, trust.crls()[0].der());
    b.decision(&pending).await.expect(401, "revoked");
    b.submit("Alice", ca.key()).await.expect(403, "revoked");
    assert_refused(revoke(&b.registry, ca.name(), false).await, "already revoked");

    let id = b.submit("Alice", &key()).await.ok();
    for review in doorman::list(&b.registry).await.unwrap() {
        assert_eq!(review.reuses_revoked_name, review.request.id == id);
    }
    network.join("Alice").await;
    b.publish(&alice, 10).await.expect(403, "revoked");
    assert_eq!(network.listed().await, ["Alice", "Bob"]);
}

async fn certificate_lost_in_a_restore_is_recorded_again(database: Database) {
    let network = Network::start(database, "").await;
    let b = &network.b;
    let doorman = network.ca.doorman();
    let lost = || network.legal_identity(&certify(&network, doorman, CertRole::NodeCa, "Alice"));
    let alice = lost();
    b.publish(&alice, 1).await.ok();
    b.submit("Alice", &key()).await.expect(409, "is taken");
    b.publish(&lost(), 2).await.expect(403, "is taken");
    revoke(&network.a.registry, alice.name(), false).await.unwrap();
    b.publish(&alice, 1).await.expect(403, "revoked");
}

async fn renewal_lost_in_a_restore_is_revoked_when_published(database: Database) {
    let network = Network::start(database, "").await;
    let b = &network.b;
    let doorman = network.ca.doorman();
    let now = network.now();
    let (ca, _) = network.join("Alice").await;
    let lost = doorman.certify(CertRole::NodeCa, ca.name(), ca.key().public(), now);
    let lost = network.legal_identity(&Identity::new(ca.key().clone(), lost.unwrap()).unwrap());
    revoke(&b.registry, ca.name(), false).await.unwrap();
    network.join("Alice").await;
    b.publish(&lost, 1).await.expect(403, "revoked");
    let trust = network.ca.trust();
    assert_eq!(network.poll(&trust).await.node_infos.len(), 1);
    assert_refused(trust.check_revocation(lost.path(), now), "revoked");
}

async fn silent_node_is_dropped_unless_the_service_was_down(database: Database) {
    let network = Network::start(database, "mapValidity = 20d").await;
    let Network { a, b, .. } = &network;
    let (_, alice) = network.join("Alice").await;
    let (_, bob) = network.join("Bob").await;
    let wait = async |days: u32| {
        network.time.advance(DAY * days);
        a.registry.refresh().await.unwrap();
        let trust = network.ca.trust().with_crl_policy(CrlPolicy::Strict);
        let serial = network.poll(&trust).await.serial;
        trust.check_revocation(alice.path(), network.now()).unwrap();
        b.registry.refresh().await.unwrap();
        assert_eq!(network.map().await.serial, serial, "one instance signs");
        network.listed().await
    };
    assert_eq!(wait(16).await, ["Alice", "Bob"]);
    b.publish(&alice, 1).await.ok();
    assert_eq!(wait(16).await, ["Alice"]);
    // No instance has signed for longer than the event horizon.
    assert_eq!(wait(100).await, ["Alice"]);
    assert_eq!(network.map().await.former_members, [name("Bob")].into());
    b.publish(&bob, 1).await.ok();
    assert_eq!(wait(3).await, ["Bob"]);
    assert_eq!(network.map().await.former_members, [name("Alice")].into());
}

async fn proposal_takes_effect_on_the_flag_day(database: Database) {
    let network = Network::start(database, "").await;
    let a = &network.a.registry;
    let b = &network.b.registry;
    let (ca, alice) = network.join("Alice").await;
    let (_, worker) = network.join("Worker").await;
    let service = network.a.certify(&name("Notary"), CertRole::ServiceIdentity, key()).await;
    let info = node_info(&[&worker, &service], 2);
    network.a.post("/network-map/publish", &info.encode()).await.ok();
    let propose =
        async |changes: &Changes| parameters::propose(a, changes, "", tomorrow(&network)).await;
    let acknowledge = async |hash: SecureHash, identity: &Identity| {
        let ack = SignedParametersAck::sign(hash, identity).unwrap().encode();
        network.b.post("/network-map/ack-parameters", &ack).await
    };
    let add = |notary| Changes { notaries: vec![(notary, false)], ..Changes::default() };
    assert_refused(parameters::set(b, &Changes::default()).await, "already has");
    assert_refused(propose(&Changes::default()).await, "changes no parameter");
    assert_refused(propose(&add(Notary::Name(name("Unknown")))).await, "not a certified");

    let by_name = add(Notary::Name(name("Notary")));
    let (first, second) =
        tokio::join!(propose(&by_name), parameters::propose(b, &by_name, "", tomorrow(&network)));
    let cancelled = first.ok().xor(second.ok()).expect("one proposal wins");
    acknowledge(cancelled.hash(), &worker).await.ok();
    parameters::cancel(b).await.unwrap();
    assert!(network.map().await.update.is_none());
    let proposed = propose(&add(Notary::NodeInfo(info))).await.unwrap();
    assert_eq!((cancelled.epoch, proposed.epoch), (2, 3));
    assert!(cancelled.is_notary(&service.party()) && proposed.is_notary(&service.party()));
    acknowledge(cancelled.hash(), &worker).await.expect(409, "neither proposed");
    acknowledge(proposed.hash(), &network.legal_identity(&ca)).await.expect(403, "with this key");
    acknowledge(proposed.hash(), &alice).await.ok();
    network.a.publish(&alice, 2).await.ok();
    assert_refused(parameters::flag_day(b).await, "until its deadline");

    let initial = network.map().await.parameters;
    network.time.advance(DAY);
    let outcome = parameters::flag_day(b).await.unwrap();
    assert_eq!([outcome.accepted_by, outcome.not_accepted_by], [[name("Alice")], [name("Worker")]]);
    assert_eq!(network.map().await.parameters.hash(), proposed.hash());
    acknowledge(proposed.hash(), &worker).await.ok();
    let path = format!("/network-map/network-parameters/{}", initial.hash());
    assert_eq!(network.a.get(&path).await.body, initial.encode());

    let mut remove = Changes { distrusted_notaries: vec![name("Notary")], ..Changes::default() };
    assert_refused(propose(&remove).await, "not a former notary");
    remove.removed_notaries = std::mem::take(&mut remove.distrusted_notaries);
    assert_refused(propose(&remove).await, "without a final history");
    let directory = tempfile::tempdir().unwrap();
    let mut index = Index::new(service.party());
    let page = index.push(service.key(), &[TxId::new(SecureHash::ZERO)]).unwrap();
    write_part(directory.path(), &page).unwrap();
    remove.notary_histories = vec![Export::finish(directory.path(), &index).unwrap()];
    let retired = propose(&remove).await.unwrap();
    assert_eq!(retired.former_notary(&service.party()).unwrap().history, index.digest());
    for part in [page, index.encode()] {
        let path = format!("/network-map/notary-history/{}", SecureHash::sha256(&part));
        assert_eq!(network.b.get(&path).await.body, part);
    }
    assert_refused(revoke(a, worker.name(), false).await, "provides a notary");
    revoke(a, service.name(), true).await.unwrap();
    assert_eq!(network.listed().await, ["Alice"]);
}

async fn old_signers_never_sign_over_new_ones(database: Database) {
    let network = Network::start(database, "").await;
    let old = &network.b;
    let old_ca = &network.ca;
    let ca = new_ca();
    let (alice_ca, alice) = network.join("Alice").await;
    let (_, bob) = network.join("Bob").await;
    network.join("Late").await;
    let changes = Changes { event_horizon_days: Some(40), ..Changes::default() };
    parameters::propose(&old.registry, &changes, "", tomorrow(&network)).await.unwrap();
    let before = network.map().await;
    assert_refused(network.instance(signers_of(&ca)).await, "another root");

    let former = vec![old_ca.doorman().clone()];
    let signers = Signers::new(ca.doorman().clone(), former, ca.network_map().clone());
    let new = network.instance(signers.unwrap()).await.unwrap();
    assert_refused(old.registry.refresh().await, "replaced");
    assert_refused(network.instance(signers_of(old_ca)).await, "replaced");
    old.publish(&alice, 2).await.expect(503, "replaced");
    assert!(old.monitoring.health.run().await["map"].is_err());
    assert!(new.monitoring.health.run().await["map"].is_ok());

    revoke(&new.registry, bob.name(), false).await.unwrap();
    let both = TrustStore::new(vec![old_ca.root().clone(), ca.root().clone()]).unwrap();
    assert_eq!(network.poll(&both).await.node_infos.len(), 2);
    assert_refused(both.check_revocation(bob.path(), network.now()), "revoked");
    let renewed = new.certify(alice.name(), CertRole::NodeCa, alice_ca.key().clone()).await;
    new.publish(&network.legal_identity(&renewed), 2).await.ok();

    // One instance retires the old doorman while the other still holds it.
    network.instance(signers_of(&ca)).await.unwrap();
    network.time.advance(DAY * 10);
    new.registry.refresh().await.unwrap();
    new.publish(&alice, 3).await.expect(403, "is not valid");
    let after = network.poll(&ca.trust()).await;
    assert_eq!(after.parameters.hash(), before.parameters.hash());
    assert!(after.update.is_some() && after.serial > before.serial);
    assert!(after.node_infos.keys().eq([alice.name()]));
}

async fn revoked_signers_do_not_replace_valid_ones(database: Database) {
    let network = Network::start(database, "").await;
    let root = network.ca.root_identity();
    let time = network.now();
    let registry = &network.a.registry;
    let revoked = certify(&network, root, CertRole::NetworkMap, "Second");
    let serial = revoked.path().leaf().serial().clone();
    let crl = Crl::issue(root, &[Revocation { serial, time }], 1, time, time.plus_days(1));
    registry.import_crl(crl.unwrap().der()).await.unwrap();
    let signers = Signers::new(network.ca.doorman().clone(), Vec::new(), revoked);
    assert_refused(network.instance(signers.unwrap()).await, "was revoked");
    registry.refresh().await.unwrap();
}

async fn retired_doorman_keeps_its_crl_until_the_root_revokes_it(database: Database) {
    let network = Network::start(database, "").await;
    let ca = &network.ca;
    let now = network.now();
    let (_, alice) = network.join("Alice").await;
    let (_, bob) = network.join("Bob").await;
    network.join("Late").await;
    revoke(&network.a.registry, alice.name(), false).await.unwrap();
    let doorman = certify(&network, ca.root_identity(), CertRole::DoormanCa, "Second");
    let signers = Signers::new(doorman, Vec::new(), ca.network_map().clone());
    let new = network.instance(signers.unwrap()).await.unwrap();
    assert_eq!(revoke(&new.registry, bob.name(), false).await.unwrap().without_crl, 1);
    new.publish(&bob, 2).await.expect(403, "has not certified");
    let trust = ca.trust();
    assert_eq!(network.poll(&trust).await.node_infos.len(), 1);
    assert_refused(trust.check_revocation(alice.path(), now), "revoked");

    let serial = ca.doorman().path().leaf().serial().clone();
    let import = async |entries: &[Revocation], days| {
        let crl = Crl::issue(ca.root_identity(), entries, 1, now, now.plus_days(days));
        new.registry.import_crl(crl.unwrap().der()).await.unwrap()
    };
    assert!(import(&[Revocation { serial, time: now }], 10).await);
    assert!(!import(&[], 5).await);
    assert!(import(&[], 20).await);
    new.get("/certificate-revocation-list/root").await.ok();
    let trust = ca.trust();
    assert!(network.poll(&trust).await.node_infos.is_empty());
    assert_refused(trust.check_revocation(bob.path(), now), "revoked");
}
