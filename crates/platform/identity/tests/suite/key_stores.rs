//! Tests the key store files in a node's certificates directory.

use std::fs;
use std::time::Duration;

use quorate_identity::key_file::{KeyFileError, with_certificates};
use quorate_identity::key_store::Entry;
use quorate_identity::node_keys::{NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE};
use quorate_identity::{
    CertificateAuthority, Identity, KeyStore, KeyStoreError, NodeKeys, SignatureScheme, UnixTime,
};
use zeroize::Zeroizing;

const NOW: UnixTime = UnixTime(1_800_000_000);

fn node_keys() -> NodeKeys {
    let ca = CertificateAuthority::development();
    let notary = "O=Notary Service,L=Zurich,C=CH".parse().expect("a name");
    let service = ca.service_identity(&notary, SignatureScheme::Ed25519, NOW).expect("a service");
    let name = "O=PartyA,L=London,C=GB".parse().expect("a name");
    NodeKeys::generate(&ca, &name, SignatureScheme::Ed25519, NOW)
        .expect("keys")
        .with_notary_service(service)
}

#[test]
fn node_keys_round_trip() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let directory = temp_dir.path().join("deep/certificates");
    assert!(!NodeKeys::exists_in(&directory));
    let keys = node_keys();
    keys.save(&directory, "key secret", "trust secret").expect("saved");
    assert!(NodeKeys::exists_in(&directory));

    let loaded = NodeKeys::load(&directory, "key secret", "trust secret").expect("loaded");
    assert_eq!(loaded.validate(NOW), Ok(()));
    assert_eq!(loaded.party(), keys.party());
    assert_eq!(loaded.root(), keys.root());
    assert_eq!(loaded.served_names(), keys.served_names());
    for (one, other) in [
        (loaded.node_ca(), keys.node_ca()),
        (loaded.legal_identity(), keys.legal_identity()),
        (loaded.tls(), keys.tls()),
        (loaded.notary_service().expect("a service"), keys.notary_service().expect("a service")),
    ] {
        assert_eq!(one.path(), other.path());
        let pkcs8 = |identity: &Identity| identity.key().pair().expect("a pair").to_pkcs8();
        assert_eq!(*pkcs8(one), *pkcs8(other));
    }

    // No temporary files remain, and only the owner can read the files.
    let mut files: Vec<_> = fs::read_dir(&directory)
        .expect("a listing")
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    files.sort();
    assert_eq!(files, [NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE]);
    #[cfg(unix)]
    for file in files {
        use std::os::unix::fs::PermissionsExt;
        let metadata = fs::metadata(directory.join(&file)).expect("a file");
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{file}");
    }
}

#[test]
fn saving_keeps_other_entries() {
    let directory = tempfile::tempdir().unwrap();
    let files = [NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE].map(|it| directory.path().join(it));
    let mut store = KeyStore::new();
    store.insert_key("extra", Zeroizing::new(b"secret".to_vec()), Vec::new());
    for file in &files {
        store.write(file, "p").unwrap();
    }
    let refused = node_keys().save(directory.path(), "other", "p");
    assert!(matches!(refused, Err(KeyStoreError::WrongPassword { .. })));
    node_keys().save(directory.path(), "p", "p").unwrap();
    for file in &files {
        let saved = KeyStore::read(file, "p").unwrap();
        assert_eq!(saved.entry("extra"), store.entry("extra"));
    }
}

#[test]
fn import_selects_the_newest_certificate_of_the_same_key() {
    let keys = node_keys();
    let renewed = keys.clone().with_renewed_certificates(NOW.plus_days(5));
    let new = renewed.unwrap().legal_identity().path().to_ders();
    let old = keys.legal_identity().path().to_ders();
    let in_file = keys.legal_identity().key().pair().map(|it| it.to_pkcs8());
    for private_key in [in_file, None] {
        let entry = Entry { certificates: old.clone(), private_key };
        let replaced = with_certificates(&entry, [&old[..], &new].concat());
        assert_eq!(replaced.unwrap().certificates, new);
        let refused = with_certificates(&entry, keys.tls().path().to_ders());
        assert!(matches!(refused, Err(KeyFileError::Mismatch)));
    }
}

#[test]
fn wrong_password_and_corruption_are_distinguished() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let directory = temp_dir.path();
    node_keys().save(directory, "key secret", "trust secret").expect("saved");
    let load = || NodeKeys::load(directory, "key secret", "trust secret");

    for (keys, trust, file) in [
        ("key secre", "trust secret", SSL_KEY_STORE),
        ("", "trust secret", SSL_KEY_STORE),
        ("key secret", "key secret", TRUST_STORE),
    ] {
        let error = NodeKeys::load(directory, keys, trust).expect_err("a wrong password");
        assert!(
            matches!(&error, KeyStoreError::WrongPassword { path } if path.ends_with(file)),
            "{error}"
        );
        assert!(error.to_string().contains("keyStorePassword"));
    }

    let path = directory.join(TRUST_STORE);
    let whole = fs::read_to_string(&path).expect("the file");
    let with = |content: &str| {
        fs::write(&path, content).expect("written");
        load().expect_err("the key store is rejected")
    };
    for cut in [0, 1, whole.len() / 2, whole.len() - 3] {
        let error = with(&whole[..cut]);
        assert!(matches!(error, KeyStoreError::Truncated { .. }), "{cut}: {error}");
    }
    // Replace only the trusted certificate.
    let foreign = CertificateAuthority::generate(
        &"O=Mallory,L=London,C=GB".parse().expect("a name"),
        SignatureScheme::Ed25519,
        NOW,
    )
    .expect("a CA");
    let mut planted: serde_json::Value = serde_json::from_str(&whole).expect("JSON");
    planted["entries"][0]["certificates"] =
        serde_json::to_value(foreign.network_map().path()).expect("JSON");
    let error = with(&planted.to_string());
    assert!(matches!(error, KeyStoreError::Corrupt { .. }), "{error}");
    // Key derivation parameters that would exhaust memory.
    let mut heavy: serde_json::Value = serde_json::from_str(&whole).expect("JSON");
    heavy["kdf"]["memoryKib"] = serde_json::json!(u32::MAX);
    let error = with(&heavy.to_string());
    assert!(matches!(error, KeyStoreError::Corrupt { .. }), "{error}");

    let error = with(&whole.replace("\"version\": 1,", "\"version\": 7,"));
    assert!(matches!(error, KeyStoreError::UnsupportedVersion { version: 7, .. }), "{error}");
    for foreign in
        ["[]", "{\"a\":1}", "\u{feed}\u{feed}", "<xml/>", "{\"format\":\"x\",\"version\":1}"]
    {
        let error = with(foreign);
        assert!(matches!(error, KeyStoreError::UnknownFormat { .. }), "{foreign}: {error}");
    }
    fs::write(&path, [0xfe, 0xed, 0xfe, 0xed, 0, 0, 0, 2]).expect("written");
    assert!(matches!(load(), Err(KeyStoreError::UnknownFormat { .. })));
    fs::write(&path, vec![b' '; 2 << 20]).expect("written");
    assert!(matches!(load(), Err(KeyStoreError::UnknownFormat { .. })));
    fs::remove_file(&path).expect("removed");
    assert!(matches!(load(), Err(KeyStoreError::Missing { .. })));
    fs::write(&path, whole).expect("written");
    assert!(load().is_ok());
}

#[test]
fn a_private_key_cannot_be_moved_to_another_entry() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let path = temp_dir.path().join("store.json");
    let mut store = KeyStore::new();
    store.insert_key("a", Zeroizing::new(b"secret one".to_vec()), Vec::new());
    store.insert_key("b", Zeroizing::new(b"secret two".to_vec()), Vec::new());
    store.write(&path, "password").expect("written");
    assert_eq!(KeyStore::read(&path, "password").expect("read"), store);
    let text = fs::read_to_string(&path).expect("the file");
    assert!(!text.contains("secret"));
    let mut swapped: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let entries = swapped["entries"].as_array_mut().expect("entries");
    let one = entries[0]["privateKey"].clone();
    let two = entries[1]["privateKey"].clone();
    entries[0]["privateKey"] = two;
    entries[1]["privateKey"] = one;
    fs::write(&path, swapped.to_string()).expect("written");
    let error = KeyStore::read(&path, "password").expect_err("the key store is rejected");
    assert!(matches!(error, KeyStoreError::Corrupt { .. }), "{error}");
    assert!(!format!("{store:?}").contains("115")); // 's' as a number
}

#[test]
fn wrong_key_store_file_is_named() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let directory = temp_dir.path();
    node_keys().save(directory, "p", "p").expect("saved");
    fs::copy(directory.join(TRUST_STORE), directory.join(NODE_KEY_STORE)).expect("copied");
    let error = NodeKeys::load(directory, "p", "p").expect_err("the key store is rejected");
    assert!(
        matches!(&error, KeyStoreError::MissingEntry { path, .. } if path.ends_with(NODE_KEY_STORE)),
        "{error}"
    );
}

#[test]
fn ca_round_trips() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let path = temp_dir.path().join("authority.json");
    let name = "O=Network,L=London,C=GB".parse().expect("a name");
    let ca = CertificateAuthority::generate(&name, SignatureScheme::EcdsaP256, NOW).expect("a CA");
    ca.save(&path, "secret").expect("saved");
    let loaded = CertificateAuthority::load(&path, "secret").expect("loaded");
    assert_eq!(loaded.root(), ca.root());
    let party = "O=PartyA,L=London,C=GB".parse().expect("a name");
    let keys = NodeKeys::generate(&loaded, &party, SignatureScheme::Ed25519, NOW).expect("keys");
    assert_eq!(keys.validate(NOW), Ok(()));
}

/// Returns the CPU time used by the current thread.
fn cpu_time() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(statistics.split(' ').next().unwrap().parse().unwrap())
}

/// A node must start in under half a second, so loading its keys must be fast. The test measures
/// CPU time, which other processes do not affect. It detects key derivation that is too expensive
/// or unoptimised in test builds.
#[test]
fn loading_is_quick() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    node_keys().save(temp_dir.path(), "p", "p").expect("saved");
    let best = (0..5)
        .map(|_| {
            let start = cpu_time();
            NodeKeys::load(temp_dir.path(), "p", "p").expect("loaded");
            cpu_time() - start
        })
        .min()
        .expect("five runs");
    println!("loaded in {best:?}");
    assert!(best < Duration::from_millis(500), "{best:?}");
}
