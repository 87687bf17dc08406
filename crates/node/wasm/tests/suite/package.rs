//! The package format: its golden file, tampering, names and limits.

use quorate_identity::{KeyPair, SecureHash};
use quorate_ledger::contract_abi::ContractDescription;
use quorate_testkit::assert_contains;
use quorate_wasm::package::{MAX_PACKAGE_BYTES, Package, PackageError, declare_contracts};
use quorate_wasm::sandbox::ModuleKind;

/// Encoded from `docs/reference/app-package.md` with Python and OpenSSL, not with this crate.
const GOLDEN: &[u8] = include_bytes!("../golden/demo-7.qapp");
const EMPTY_MODULE: &[u8] = b"\0asm\x01\0\0\0";
/// The offsets of the manifest and of the number of signatures in the golden file.
const MANIFEST: usize = 5;
const SIGNATURES: usize = 86;
const SIGNATURE_BYTES: usize = 97;

fn key(number: u8) -> KeyPair {
    KeyPair::ed25519_from_seed(&[number; 32])
}

fn contract_module(app: &str, names: &[&str]) -> Option<Vec<u8>> {
    let contracts = names.iter().map(|&name| ContractDescription {
        name: name.to_owned(),
        predecessors: vec![SecureHash::ALL_ONES],
    });
    Some(declare_contracts(EMPTY_MODULE, app, &Vec::from_iter(contracts)).unwrap())
}

fn package(app: &str, contracts: Option<Vec<u8>>) -> Result<Package, PackageError> {
    Package::new(app, 7, contracts, EMPTY_MODULE.to_vec(), &key(1))
}

#[test]
fn encoding_matches_golden_file() {
    let package = package("demo", contract_module("demo", &["demo.B", "demo.A"])).unwrap();
    assert_eq!(package.encode(), GOLDEN);
    assert_eq!(Package::decode(GOLDEN).unwrap(), package);
    assert_eq!(package.hash(), SecureHash::sha256(&GOLDEN[MANIFEST..SIGNATURES]));

    let for_peer = Package::decode(&package.encode_without_flows()).unwrap();
    assert_eq!(for_peer.flow_module(), None);
    assert_eq!(for_peer.hash(), package.hash());
    assert_eq!(for_peer.contracts()[1].name, "demo.B");
}

#[test]
fn every_modification_is_rejected() {
    let flipped = |index: usize, bit: u8| {
        let mut bytes = GOLDEN.to_vec();
        bytes[index] ^= 1 << bit;
        Package::decode(&bytes).unwrap_err()
    };
    for index in 0..GOLDEN.len() {
        Package::decode(&GOLDEN[..index]).unwrap_err();
        flipped(index, 0);
        flipped(index, 7);
    }
    Package::decode(&[GOLDEN, &[0]].concat()).unwrap_err();
    for (index, reason) in [
        (MANIFEST - 1, "format version 1"),
        (MANIFEST, "needs ABI version 3"),
        (SIGNATURES - 1, "invalid signature"),
        (GOLDEN.len() - 20, "contract module does not match"),
        (GOLDEN.len() - 1, "flow module does not match"),
    ] {
        assert_contains(&flipped(index, 1), reason);
    }
}

#[test]
fn missing_and_repeated_signatures_are_rejected() {
    let (signature, modules) = GOLDEN[SIGNATURES + 4..].split_at(SIGNATURE_BYTES);
    let with_copies = |count: u32| {
        let copies = signature.repeat(count as usize);
        Package::decode(&[&GOLDEN[..SIGNATURES], &count.to_le_bytes(), &copies, modules].concat())
    };
    with_copies(1).unwrap();
    assert_contains(&with_copies(0).unwrap_err(), "needs 1 to 16 signatures");
    assert_contains(&with_copies(2).unwrap_err(), "header");
}

#[test]
fn signing_keeps_the_hash() {
    let mut package = Package::decode(GOLDEN).unwrap();
    let hash = package.hash();
    for number in 1..=16 {
        package.add_signature(&key(number)).unwrap();
    }
    assert_contains(&package.add_signature(&key(17)).unwrap_err(), "1 to 16");
    assert_eq!(Package::decode(&package.encode()).unwrap().signers().count(), 16);
    package.replace_signatures(&key(17));
    let package = Package::decode(&package.encode()).unwrap();
    assert_eq!(Vec::from_iter(package.signers()), [key(17).public()]);
    assert_eq!(package.hash(), hash);
}

#[test]
fn names_are_confined_to_the_application() {
    package("a1", None).unwrap();
    for name in ["", "quorate", "A", "1a", "a.b", "a_b", "../a", &"a".repeat(25)] {
        assert_contains(&package(name, None).unwrap_err(), "not a valid application name");
    }
    package("a", contract_module("a", &["a.X"])).unwrap();
    for names in [&["cash.Cash"][..], &["ab.X"], &["a."], &["a.\n"], &["a.X", "a.X"]] {
        let error = package("a", contract_module("a", names)).unwrap_err();
        assert_contains(&error, "invalid contract name");
    }
    let stolen = package("a", contract_module("cash", &["cash.Cash"]));
    assert_contains(&stolen.unwrap_err(), "not built for application a");
    let undeclared = package("a", Some(EMPTY_MODULE.to_vec()));
    assert_contains(&undeclared.unwrap_err(), "contract list");
}

#[test]
fn sizes_are_limited() {
    let with_size = |size| {
        let mut module = contract_module("a", &["a.X"]).unwrap();
        module.resize(size, 0);
        package("a", Some(module))
    };
    let limit = ModuleKind::Contract.max_module_bytes();
    with_size(limit).unwrap();
    assert_contains(&with_size(limit + 1).unwrap_err(), "larger than");
    let huge = Package::decode(&vec![0; MAX_PACKAGE_BYTES + 1]);
    assert_contains(&huge.unwrap_err(), "larger than");
    let endless = Package::read("/dev/zero".as_ref()).unwrap_err();
    assert_contains(&format!("{endless:?}"), "not a regular file");
}
