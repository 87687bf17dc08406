//! Tests the bootstrapper with members whose keys it does not have, and its CRL.

use std::fs;

use quorate_identity::{CertRole, CertificatePath, Csr, KeyPair, SignatureScheme};
use quorate_testkit::log_capture::LogCapture;

use super::*;

#[test]
fn member_joins_after_the_others_have_taken_their_keys() {
    let fixture = NetworkDir::new();
    fixture.add_node("Notary", 10000, &format!("{PRODUCTION}notary.validating = true"));
    let first = fixture.run().unwrap();
    fs::remove_dir_all(fixture.path("Notary/certificates")).unwrap();
    fixture.add_node("PartyA", 10010, PRODUCTION);

    fs::rename(fixture.path(".bootstrapper"), fixture.path(".away")).unwrap();
    fixture.assert_rejected(&["restore the CA's directory"]);
    fs::remove_dir_all(fixture.path(".bootstrapper")).unwrap();
    fs::rename(fixture.path(".away"), fixture.path(".bootstrapper")).unwrap();

    let report = fixture.run().unwrap();
    assert_warning(&report, "the keys of O=Notary");
    assert_eq!(report.parameters, first.parameters);
    assert!(!fixture.path("Notary/certificates").exists());
    assert_eq!(fixture.parties("PartyA"), ["Notary", "PartyA"]);
}

#[test]
fn node_infos_alone_form_a_network() {
    let (member, mut operator) = (NetworkDir::new(), NetworkDir::new());
    member.add_node("Notary", 10000, DEVELOPMENT);
    member.run().unwrap();
    let file = node_info_file(&name("Notary"));
    let submit = |to: &NetworkDir| fs::copy(member.path("Notary").join(&file), to.path(&file));
    submit(&operator).unwrap();
    operator.options.notaries = [(name("Absent"), true)].into();
    operator.assert_rejected(&["cannot make O=Absent"]);
    operator.options.notaries = [(name("Notary"), true)].into();
    assert!(operator.run().unwrap().parameters.notaries[0].validating);
    assert!(operator.path("public/additional-node-infos").join(&file).exists());
    operator.options.notaries.clear();
    let before = operator.files();
    operator.run().unwrap();
    assert_eq!(operator.files(), before);

    // A development node info cannot turn a private network into a development network.
    let mut private = NetworkDir::new();
    private.options.production = true;
    private.run().unwrap();
    private.options.production = false;
    submit(&private).unwrap();
    private.assert_rejected(&[&file, "same network"]);
}

#[test]
fn requests_cannot_take_a_name_or_reuse_a_revoked_key() {
    let mut fixture = NetworkDir::new();
    fixture.add_node("Notary", 10000, DEVELOPMENT);
    fixture.run().unwrap();
    let [first, second] = [SignatureScheme::Ed25519; 2].map(KeyPair::generate);
    let file = fixture.path("a.csr");
    let request = |organisation, role, key: &KeyPair| {
        let csr = Csr::create(&name(organisation), None, role, &key.clone().into());
        fs::write(&file, csr.unwrap().to_pem()).unwrap();
    };
    let assert_certified = |fixture: &NetworkDir, key: &KeyPair| {
        request("PartyA", CertRole::NodeCa, key);
        fixture.run().unwrap();
        let path = CertificatePath::from_pem(&fs::read(fixture.path("a.pem")).unwrap());
        assert_eq!(path.unwrap().public_key(), key.public());
    };
    request("PartyA", CertRole::DoormanCa, &first);
    fixture.assert_rejected(&["a.csr", "its role"]);
    assert_certified(&fixture, &first);
    for taken in ["PartyA", "Notary"] {
        request(taken, CertRole::NodeCa, &second);
        fixture.assert_rejected(&["the name is taken"]);
    }
    request("PartyB", CertRole::NodeCa, &first);
    fixture.assert_rejected(&["certified under another name"]);
    let ca = quorate_identity::CertificateAuthority::development();
    for own in [ca.root_identity(), ca.doorman(), ca.network_map()] {
        let csr = Csr::create(own.name(), None, CertRole::NodeCa, &second.clone().into());
        fs::write(&file, csr.unwrap().to_pem()).unwrap();
        fixture.assert_rejected(&["taken by the network's CA"]);
    }
    assert_certified(&fixture, &first);
    fixture.add_node("PartyA", 10010, DEVELOPMENT);
    fixture.assert_rejected(&["already has keys"]);
    fs::remove_file(fixture.path("PartyA_node.conf")).unwrap();

    fixture.options.revoked = vec![name("PartyA")];
    request("PartyA", CertRole::NodeCa, &first);
    fixture.assert_rejected(&["its key is revoked"]);
    assert_certified(&fixture, &second);
}

#[test]
fn revocation_is_logged_once_and_reaches_later_members() {
    let mut fixture = NetworkDir::new();
    fixture.add_node("PartyA", 10000, DEVELOPMENT);
    fixture.add_node("PartyB", 10010, DEVELOPMENT);
    fixture.run().unwrap();
    let (mut map, party_b) = (fixture.start("PartyA"), name("PartyB"));
    let info = map.snapshot().signed_node(&party_b).unwrap().clone();
    let crl_file = fixture.path("PartyA/network.crl");
    let old_crl = fs::read(&crl_file).unwrap();
    fs::remove_dir_all(fixture.path("PartyB")).unwrap();
    fixture.options.revoked = vec![name("Absent")];
    fixture.assert_rejected(&["cannot revoke O=Absent"]);
    fixture.options.revoked = vec![party_b.clone()];
    fixture.run().unwrap();

    let log = LogCapture::start(|event| *event.level() <= tracing::Level::INFO);
    assert!(map.poll());
    fs::write(&crl_file, old_crl).unwrap();
    let copy = fixture.path("PartyA/additional-node-infos/nodeInfo-copy");
    fs::write(copy, info.encode()).unwrap();
    map.poll();
    map.poll();
    assert!(map.snapshot().party(&party_b).is_none());
    let lines = log.take();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_contains(&lines[0], &format!("{party_b} is revoked"));

    fixture.options.revoked.clear();
    fixture.add_node("PartyC", 10020, DEVELOPMENT);
    fixture.run().unwrap();
    let imported = fixture.start("PartyC").import(&[info]);
    assert!(matches!(imported[..], [Ok(None)]), "{imported:?}");
}
