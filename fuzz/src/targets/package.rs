//! Application packages. The input is decoded as a package file. It is also signed as a contract
//! module, because the fuzzer cannot forge the signature that guards the contract list's parser.

use std::sync::LazyLock;

use quorate_identity::{KeyPair, SecureHash};
use quorate_ledger::contract_abi::ContractDescription;
use quorate_wasm::Package;
use quorate_wasm::package::declare_contracts;

static KEY: LazyLock<KeyPair> = LazyLock::new(|| KeyPair::ed25519_from_seed(&[1; 32]));

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let decoded = Package::decode(bytes).inspect(|package| assert_eq!(package.encode(), bytes));
    let signed = Package::new("demo", 1, Some(bytes.to_vec()), Vec::new(), &KEY);
    let is_accepted = decoded.is_ok() || signed.is_ok();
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
    is_accepted.then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let empty = wat::parse_str("(module)").unwrap();
    let contracts = ["demo.A", "demo.B"].map(|name| ContractDescription {
        name: name.to_owned(),
        predecessors: vec![SecureHash::ALL_ONES],
    });
    let module = declare_contracts(&empty, "demo", &contracts).unwrap();
    let package = Package::new("demo", 7, Some(module.clone()), empty, &KEY).unwrap();
    vec![module, package.encode(), package.encode_without_flows()]
}
