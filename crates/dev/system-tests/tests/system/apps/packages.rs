//! `quorate app inspect`, `sign` and `install`.

use std::fs;

use quorate_test_apps::{TestApp, key};
use quorate_testkit::assert_contains;
use quorate_wasm::Package;

use super::Terminal;

#[test]
fn sign_accepts_pem_pkcs12_and_key_stores() {
    let terminal = Terminal::new();
    let package = Package::new("a", 1, None, Vec::new(), &key(0)).unwrap();
    fs::write(terminal.path("a.qapp"), package.encode()).unwrap();
    terminal.run(
        "echo secret > password
        openssl genpkey -algorithm ed25519 -out bare.pem
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=v -keyout v.key -out v.crt
        openssl pkcs12 -export -inkey v.key -in v.crt -passout file:password -out v.p12
        openssl pkcs12 -export -nocerts -inkey v.key -passout file:password -out bare.p12
        openssl ec -in v.key -out sec1.pem
        quorate keys import v.json --password-file password --alias v --from v.key --from v.crt",
    );
    let sign = |options: &str| {
        terminal.run(&format!("quorate app sign a.qapp {options}"));
        let signed = terminal.package("a.qapp");
        assert_eq!(signed.hash(), package.hash());
        Vec::from_iter(signed.signers().cloned())
    };
    let vendor = sign("--key v.p12 --password-file password");
    assert!(vendor.len() == 1 && vendor[0] != *key(0).public());
    assert_eq!(sign("--key bare.pem --add").len(), 2);
    assert_eq!(sign("--key v.json --alias v --password-file password"), vendor);
    assert_eq!(sign("--key bare.p12 --password-file password"), vendor);
    assert_eq!(sign("--key sec1.pem"), vendor);
    assert_eq!(sign("--key <(cat sec1.pem)"), vendor);
    terminal.fails_with("quorate app sign a.qapp --key v.key --alias x", "with --alias");
    terminal.fails_with("quorate app sign a.qapp --key v.p12", "password is wrong");
    terminal.fails_with("quorate app sign a.qapp --key v.crt", "no private key");
    terminal.fails_with("quorate app install a.qapp --dir .", "does not load");
    terminal.fails_with("quorate app inspect v.crt", "not an application package");
}

#[test]
fn package_is_inspected_and_copied_to_stopped_nodes() {
    let terminal = Terminal::new();
    let package = TestApp::new("apps/cash").package();
    fs::write(terminal.path("a.qapp"), package.encode()).unwrap();
    let listing = terminal.run("quorate app inspect a.qapp");
    for hash in [package.hash(), package.contract_code().unwrap(), key(0).public().hash()] {
        assert_contains(&listing, &hash.to_string());
    }

    let install = "quorate app install a.qapp --dir .";
    terminal.fails_with(install, "found no node");
    terminal.run("mkdir -p A B/cordapps; touch A/node.conf");
    let file = |node| format!("{node}/cordapps/{}", package.file_name());
    let other = Package::new("cash", package.version(), None, Vec::new(), &key(0)).unwrap();
    fs::write(terminal.path(&file("B")), other.encode()).unwrap();
    terminal.fails_with(install, "another build of this version");
    assert!(!terminal.path(&file("A")).exists());

    fs::remove_file(terminal.path(&file("B"))).unwrap();
    assert_contains(&terminal.run(install), "not running");
    for node in ["A", "B"] {
        assert_eq!(terminal.package(&file(node)), package);
    }

    let long = "d".repeat(100);
    let output = terminal.run(&format!("mv A {long}; cd {long}; cp ../a.qapp .; {install}"));
    assert_contains(&output, "too long for a control socket");
}

#[test]
#[ignore = "full tier: compiles an application and runs a network"]
fn install_reports_the_decision_of_a_running_node() {
    let terminal = Terminal::new();
    let app = TestApp::new("examples/iou");
    app.write_to(terminal.path("."));
    terminal.run("quorate network dev iou-1.qapp --parties 1 --detach");

    let install = "quorate app install iou-2.qapp --dir dev-network/PartyA";
    app.clone().version(2).signer(key(9)).write_to(terminal.path("."));
    terminal.fails_with(install, "sign");
    app.version(2).write_to(terminal.path("."));
    assert_contains(&terminal.run(install), "PartyA: installed\n");
    let older = terminal.run("quorate app install iou-1.qapp --dir dev-network/PartyA");
    assert_contains(&older, "new flows use a later version");
}
