//! PKCS#12 and PEM files, as `quorate keys import` reads them.
//!
//! `f` takes a file. For `b`, the rest is the `SafeContents` of a PKCS#12 file, which the target
//! wraps without a MAC or encryption, so that mutations reach the parser of the bags.

use std::fs;

use p12_keystore::EncryptionAlgorithm::{
    PbeWithHmacSha256AndAes256, PbeWithShaAnd3KeyTripleDesCbc,
};
use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use quorate_identity::key_file;

use crate::support::{CA, MEMBER, SEQUENCE, der, der_lengths, input, key, scratch_directory};

const PASSWORD: &str = "password";
const OCTET_STRING: u8 = 4;
const EXPLICIT_0: u8 = 0xa0;
/// The object identifiers `data`, `certBag` and `x509Certificate` of RFC 7292, in DER.
const DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";
const CERTIFICATE_BAG: &[u8] = b"\x06\x0b\x2a\x86\x48\x86\xf7\x0d\x01\x0c\x0a\x01\x03";
const X509_CERTIFICATE: &[u8] = b"\x06\x0a\x2a\x86\x48\x86\xf7\x0d\x01\x09\x16\x01";

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'f', file @ ..] => import(file),
        [b'b', bags @ ..] => import(&pkcs12(&der(SEQUENCE, &data(bags)))),
        _ => None,
    }
}

fn import(file: &[u8]) -> Option<()> {
    let read = |content: &[u8]| {
        let path = scratch_directory().join("key-file");
        fs::write(&path, content).unwrap();
        key_file::read(&[path], PASSWORD, None)
    };
    let entry = read(file).map_err(|error| error.to_string()).ok()?;
    let exported = read(key_file::to_pem(&entry).as_bytes()).unwrap();
    assert_eq!(exported.certificates[0], entry.certificates[0]);
    assert_eq!(exported.private_key, entry.private_key);
    Some(())
}

/// Returns a `ContentInfo` of the type `data`.
fn data(content: &[u8]) -> Vec<u8> {
    typed(DATA, &der(OCTET_STRING, content))
}

fn typed(identifier: &[u8], value: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &[identifier, &der(EXPLICIT_0, value)].concat())
}

/// Returns a file of version 3 without a MAC.
fn pkcs12(authenticated_safe: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &[vec![2, 1, 3], data(authenticated_safe)].concat())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let private_key = key(2).to_pkcs8();
    let chain = MEMBER.path().to_ders();
    let certificates = chain.iter().map(|der| Certificate::from_der(der).unwrap());
    let entry =
        PrivateKeyChain::new("id", PrivateKey::from_der(&private_key).unwrap(), certificates);
    let mut store = KeyStore::new();
    store.add_entry("alias", KeyStoreEntry::PrivateKeyChain(entry));
    let mut seeds = Vec::new();
    for algorithm in [PbeWithHmacSha256AndAes256, PbeWithShaAnd3KeyTripleDesCbc] {
        let writer = store.writer(PASSWORD).encryption_algorithm(algorithm);
        let file = writer.encryption_iterations(1).mac_iterations(1).write().unwrap();
        seeds.push(input(b'f', &[without_mac(&file)]));
        seeds.push(input(b'f', &[file]));
    }
    let entry = key_file::assemble(Some(private_key), chain).unwrap();
    seeds.push(input(b'f', &[key_file::to_pem(&entry).as_bytes()]));
    let root = typed(X509_CERTIFICATE, &der(OCTET_STRING, CA.root().der()));
    seeds.push(input(b'b', &[der(SEQUENCE, &typed(CERTIFICATE_BAG, &root))]));
    seeds
}

/// The MAC is optional, and would keep mutations from the encrypted parts.
fn without_mac(file: &[u8]) -> Vec<u8> {
    let fields = &file[der_lengths(file).0..];
    let version_bytes = 3;
    let (header, length) = der_lengths(&fields[version_bytes..]);
    der(SEQUENCE, &fields[..version_bytes + header + length])
}
