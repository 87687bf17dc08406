//! Tests loading, generating and validating a node's keys at startup.

use std::path::Path;

use quorate_identity::{
    CertificateAuthority, KeyPair, NodeKeys, SignatureScheme, UnixTime, X500Name,
};
use quorate_node_keys::{KeyOptions, expiring_certificates, load_or_create, renew_certificates};
use quorate_runtime::Secret;
use quorate_testkit::assert_contains;

use crate::name;

const NOW: UnixTime = UnixTime(1_800_000_000);

fn development_options<'a>(directory: &'a Path, legal_name: &'a X500Name) -> KeyOptions<'a> {
    KeyOptions {
        directory,
        legal_name,
        notary_service: None,
        key_store_password: None,
        trust_store_password: None,
        crypto_services: None,
        dev_mode: true,
    }
}

/// Returns the error from loading the keys, with all its causes.
fn load_error(options: &KeyOptions<'_>, now: UnixTime) -> String {
    quorate_runtime::tasks::error_chain(&load_or_create(options, now).unwrap_err())
}

/// Saves production keys in `directory`, with the passwords `one` and `two`.
fn production_keys(directory: &Path, name: &X500Name) -> (CertificateAuthority, NodeKeys) {
    let network = crate::name("Some Network");
    let ca = CertificateAuthority::generate(&network, SignatureScheme::Ed25519, NOW).unwrap();
    let keys = NodeKeys::generate(&ca, name, SignatureScheme::Ed25519, NOW).unwrap();
    keys.save(directory, "one", "two").unwrap();
    (ca, keys)
}

struct Passwords(Secret, Secret);

impl Passwords {
    fn new(key_store: &str, trust_store: &str) -> Self {
        Self(Secret::new(key_store), Secret::new(trust_store))
    }

    fn production_options<'a>(
        &'a self,
        directory: &'a Path,
        legal_name: &'a X500Name,
    ) -> KeyOptions<'a> {
        KeyOptions {
            key_store_password: Some(&self.0),
            trust_store_password: Some(&self.1),
            dev_mode: false,
            ..development_options(directory, legal_name)
        }
    }
}

#[test]
fn development_keys_are_generated_once() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = directory.path().join("certificates");
    let party = name("PartyA");
    let created = load_or_create(&development_options(&certificates, &party), NOW).unwrap();
    assert_eq!(*created.name(), party);
    assert!(CertificateAuthority::is_development_root(created.root()));
    let again = load_or_create(&development_options(&certificates, &party), NOW).unwrap();
    assert_eq!(again.party(), created.party());
    assert!(created.notary_service().is_none());

    // Adding a notary service keeps the node's identity.
    let service = name("Notary Service");
    let options =
        KeyOptions { notary_service: Some(&service), ..development_options(&certificates, &party) };
    let notary = load_or_create(&options, NOW).unwrap();
    assert_eq!(notary.party(), created.party());
    let key = notary.notary_service().unwrap().party();
    assert_eq!(key.name, service);
    let again = load_or_create(&options, NOW).unwrap();
    assert_eq!(again.notary_service().unwrap().party(), key);

    // The service key is never replaced.
    let other = name("Another Service");
    let options = KeyOptions { notary_service: Some(&other), ..options };
    let error = load_error(&options, NOW);
    assert_contains(
        &error,
        "O: configured \"Another Service\", in the certificate \"Notary Service\"",
    );
    assert_contains(&error, "must not be lost");
}

#[test]
fn processes_that_start_together_get_the_same_keys() {
    let directory = tempfile::tempdir().unwrap();
    let party = name("PartyA");
    let parties: Vec<_> = std::thread::scope(|scope| {
        let options = || development_options(directory.path(), &party);
        let start = move || load_or_create(&options(), NOW).unwrap().party();
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(start)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert!(parties.iter().all(|party| *party == parties[0]), "{parties:?}");
}

#[test]
fn only_incomplete_development_keys_are_regenerated() {
    let directory = tempfile::tempdir().unwrap();
    let party = name("PartyA");
    load_or_create(&development_options(directory.path(), &party), NOW).unwrap();
    std::fs::remove_file(directory.path().join("nodekeystore.json")).unwrap();
    load_or_create(&development_options(directory.path(), &party), NOW).unwrap();

    std::fs::remove_file(directory.path().join("sslkeystore.json")).unwrap();
    let error = load_error(&development_options(directory.path(), &party), NOW);
    assert_contains(&error, "sslkeystore.json is missing");

    let real = tempfile::tempdir().unwrap();
    production_keys(real.path(), &party);
    std::fs::remove_file(real.path().join("nodekeystore.json")).unwrap();
    let passwords = Passwords::new("one", "two");
    let options =
        KeyOptions { dev_mode: true, ..passwords.production_options(real.path(), &party) };
    let before = std::fs::read(real.path().join("truststore.json")).unwrap();
    let error = load_error(&options, NOW);
    assert_contains(&error, "nodekeystore.json is missing");
    assert_eq!(std::fs::read(real.path().join("truststore.json")).unwrap(), before);
}

#[test]
fn corda_key_stores_are_named_in_the_error() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("nodekeystore.jks"), "").unwrap();
    let party = name("PartyA");
    let passwords = Passwords::new("one", "two");
    let error = load_error(&passwords.production_options(directory.path(), &party), NOW);
    assert_contains(&error, "nodekeystore.jks");
}

#[test]
fn production_mode_requires_existing_keys() {
    let directory = tempfile::tempdir().unwrap();
    let party = name("PartyA");
    let passwords = Passwords::new("one", "two");
    let options = passwords.production_options(directory.path(), &party);
    let error = load_error(&options, NOW);
    for word in ["nodekeystore.json", "quorate node register", "devMode = true"] {
        assert_contains(&error, word);
    }
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);

    let (_, keys) = production_keys(directory.path(), &party);
    assert_eq!(load_or_create(&options, NOW).unwrap().party(), keys.party());

    let service = name("Notary Service");
    let notary = KeyOptions { notary_service: Some(&service), ..options };
    let error = load_error(&notary, NOW);
    assert_contains(&error, "holds no key of that service");

    let without = KeyOptions { key_store_password: None, ..options };
    let error = load_error(&without, NOW);
    assert_contains(&error, "keyStorePassword is not configured");
}

#[test]
fn production_mode_rejects_development_keys() {
    let directory = tempfile::tempdir().unwrap();
    let party = name("PartyA");
    load_or_create(&development_options(directory.path(), &party), NOW).unwrap();
    let passwords = Passwords::new("cordacadevpass", "trustpass");
    let error = load_error(&passwords.production_options(directory.path(), &party), NOW);
    assert_contains(&error, "INSECURE development root");
}

#[test]
fn mismatched_keys_are_rejected_with_details() {
    let directory = tempfile::tempdir().unwrap();
    let party = name("PartyA");
    let (_, keys) = production_keys(directory.path(), &party);
    let passwords = Passwords::new("one", "two");

    let typo = X500Name::new("PartyA", "Londn", "GB").unwrap();
    let error = load_error(&passwords.production_options(directory.path(), &typo), NOW);
    assert_contains(&error, "L: configured \"Londn\", in the certificate \"London\"");
    assert_contains(&error, "correct myLegalName");

    for (wrong, file) in [
        (Passwords::new("three", "two"), "sslkeystore.json"),
        (Passwords::new("one", "three"), "truststore.json"),
    ] {
        let error = load_error(&wrong.production_options(directory.path(), &party), NOW);
        assert_contains(&error, "wrong password for the key store");
        assert_contains(&error, file);
        assert!(!error.contains("three"), "{error}");
    }

    let expiry = keys.expires_at();
    let options = passwords.production_options(directory.path(), &party);
    let error = load_error(&options, expiry.plus_seconds(1));
    assert_contains(&error, "expired at");
    assert_contains(&error, "new certificates");
    let error = load_error(&options, NOW.plus_days(-30));
    assert_contains(&error, "check this host's clock");

    assert_eq!(expiring_certificates(&keys, NOW), []);
    let soon = expiring_certificates(&keys, expiry.plus_days(-10));
    assert_eq!(soon.len(), 2, "{soon:?}");
    assert_eq!(soon[0].days_left, 10);

    // Combine the node's keys with another network's trust store.
    let other = tempfile::tempdir().unwrap();
    production_keys(other.path(), &party);
    std::fs::copy(other.path().join("truststore.json"), directory.path().join("truststore.json"))
        .unwrap();
    let error = load_error(&options, NOW);
    assert_contains(&error, "must come from the same network");
}

#[test]
fn renewal_is_not_suggested_for_ca_or_notary_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let party = name("PartyA");
    let (ca, keys) = production_keys(directory.path(), &party);
    let passwords = Passwords::new("one", "two");
    let options = passwords.production_options(directory.path(), &party);
    let check = |expiry: UnixTime| {
        let error = load_error(&options, expiry.plus_seconds(1));
        assert_contains(&error, "the node cannot renew it");
        assert!(!error.contains("`quorate keys renew`"), "{error}");
    };
    check(keys.node_ca().path().expires_at());

    // The notary service certificate is issued earlier, so it expires before the CA certificates.
    let key = KeyPair::generate(SignatureScheme::Ed25519).into();
    let service = ca.certify_service(&name("Notary"), key, NOW.plus_seconds(-60));
    let service = service.unwrap();
    let expiry = service.path().expires_at();
    let keys = keys.with_notary_service(service);
    keys.save(directory.path(), "one", "two").unwrap();
    check(expiry);
}

#[test]
fn expired_certificates_can_be_renewed() {
    let directory = tempfile::tempdir().unwrap();
    let party = name("PartyA");
    let (_, keys) = production_keys(directory.path(), &party);
    let passwords = Passwords::new("one", "two");
    let options = passwords.production_options(directory.path(), &party);
    let late = keys.expires_at().plus_days(1);
    let error = load_error(&options, late);
    assert_contains(&error, "`quorate keys renew`");
    assert!(renew_certificates(&options, late).unwrap() > late);
    let renewed = load_or_create(&options, late).unwrap();
    assert_eq!(renewed.party(), keys.party());
}
