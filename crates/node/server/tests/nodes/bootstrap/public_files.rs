//! Tests the bootstrapper with members whose keys it does not have, and the effect of a CRL on
//! node info files.

use std::fs;

use quorate_identity::{Crl, Revocation};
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
fn short_name_does_not_make_a_namesake_a_notary() {
    let member = NetworkDir::new();
    member.add_node("NOTARY", 10000, DEVELOPMENT);
    member.run().unwrap();
    let mut operator = NetworkDir::new();
    operator.add_node("Notary", 11000, DEVELOPMENT);
    let file = node_info_file(&name("NOTARY"));
    fs::copy(member.path("NOTARY").join(&file), operator.path(&file)).unwrap();
    operator.options.notaries = [("Notary".parse().unwrap(), true)].into();
    operator.assert_rejected(&["is ambiguous"]);
}

#[test]
fn node_infos_alone_form_a_network() {
    let member = NetworkDir::new();
    let mut operator = NetworkDir::new();
    member.add_node("Notary", 10000, DEVELOPMENT);
    member.run().unwrap();
    let file = node_info_file(&name("Notary"));
    let submit = |to: &NetworkDir| fs::copy(member.path("Notary").join(&file), to.path(&file));
    submit(&operator).unwrap();
    operator.options.notaries = [(name("Absent").into(), true)].into();
    operator.assert_rejected(&["cannot make O=Absent"]);
    operator.options.notaries = [("notary".parse().unwrap(), true)].into();
    assert!(operator.run().unwrap().parameters.notaries[0].validating);
    assert!(operator.path("public/additional-node-infos").join(&file).exists());
    operator.options.notaries.clear();
    let before = operator.files();
    operator.run().unwrap();
    assert_eq!(operator.files(), before);

    // A development node info cannot turn a private network into a development network.
    let private = NetworkDir::new();
    private.add_node("PartyA", 10010, PRODUCTION);
    private.run().unwrap();
    fs::remove_dir_all(private.path("PartyA")).unwrap();
    submit(&private).unwrap();
    private.assert_rejected(&[&file, "same network"]);
}

#[test]
fn service_of_a_member_gets_no_second_key() {
    let notary = format!(
        "{DEVELOPMENT}notary {{ validating = false, serviceLegalName = \"{}\" }}",
        name("Service")
    );
    let member = NetworkDir::new();
    member.add_node("First", 10000, &notary);
    member.run().unwrap();
    let operator = NetworkDir::new();
    let file = node_info_file(&name("First"));
    fs::copy(member.path("First").join(&file), operator.path(&file)).unwrap();
    operator.add_node("Second", 10010, &notary);
    operator.assert_rejected(&["O=Service", "already has a key", &file]);
}

#[test]
fn revocation_is_logged_once_and_overrides_node_infos() {
    let fixture = NetworkDir::new();
    fixture.add_node("PartyA", 10000, DEVELOPMENT);
    fixture.add_node("PartyB", 10010, DEVELOPMENT);
    fixture.run().unwrap();
    let (mut map, keys) = fixture.start_with_keys("PartyA");
    let (_, revoked) = fixture.start_with_keys("PartyB");
    let party_b = name("PartyB");
    let info = map.snapshot().signed_node(&party_b).unwrap().clone();
    let time = UnixTime(fixture.clock.now_seconds());
    let serial = revoked.node_ca().path().leaf().serial().clone();
    let ca = CertificateAuthority::development();
    let crl = Crl::issue(ca.doorman(), &[Revocation { serial, time }], 1, time, time.plus_days(1));
    keys.trust().add_crl(&crl.unwrap(), time).unwrap();

    let log = LogCapture::start(|event| *event.level() <= tracing::Level::INFO);
    assert!(map.poll());
    let copy = fixture.path("PartyA/additional-node-infos/nodeInfo-copy");
    fs::write(copy, info.encode()).unwrap();
    map.poll();
    map.poll();
    assert!(map.snapshot().party(&party_b).is_none());
    let lines = log.take();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_contains(&lines[0], &format!("{party_b} is revoked"));

    let imported = map.import(&[info]);
    assert!(matches!(imported[..], [Ok(None)]), "{imported:?}");
}
