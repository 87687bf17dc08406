//! Application packages. The input is decoded as a package file. It is also signed as a contract
//! module, because the fuzzer cannot forge the signature that guards the contract list's parser.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use quorate_identity::KeyPair;
use quorate_wasm::Package;

static KEY: LazyLock<KeyPair> = LazyLock::new(|| KeyPair::ed25519_from_seed(&[1; 32]));

fuzz_target!(|bytes: &[u8]| {
    let decoded = Package::decode(bytes).inspect(|package| assert_eq!(package.encode(), bytes));
    let signed = Package::new("demo", 1, Some(bytes.to_vec()), Vec::new(), &KEY);
    for result in [decoded, signed] {
        match result {
            Ok(package) => {
                let prefix = format!("{}.", package.name());
                assert!(package.contracts().iter().all(|it| it.name.starts_with(&prefix)));
                let for_peer = Package::decode(&package.encode_without_flows()).unwrap();
                assert_eq!(for_peer.hash(), package.hash());
            }
            Err(error) => assert!(error.to_string().len() < 4096),
        }
    }
});
