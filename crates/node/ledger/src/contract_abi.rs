//! The Borsh messages between the node and a WebAssembly contract module.
//!
//! A module stays in use for as long as any backchain names it. These encodings, including those of
//! the nested types, therefore never change: a change needs a new ABI version next to this one.
//!
//! The module trusts the node, so it neither hashes nor validates a transaction again.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;

use crate::{
    ledger_transaction::{Attachment, LedgerTransaction},
    state::TransactionState,
};

/// A contract that a module implements.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ContractDescription {
    /// The name by which states refer to the contract, e.g. `cash.Cash`.
    pub name: String,
    /// The code hashes from which the contract can upgrade states.
    pub predecessors: Vec<SecureHash>,
}

/// The input of a call. The node borrows the contract name and the argument; the module owns them.
#[derive(BorshSerialize, BorshDeserialize)]
enum Request<Name = (), Transaction = (), State = ()> {
    Describe,
    Verify(Name, Transaction),
    Upgrade(Name, State),
}

/// Returns the request to list a module's contracts. The response is a `Vec<ContractDescription>`.
pub fn describe_request() -> impl BorshSerialize {
    <Request>::Describe
}

/// Returns the request to verify a transaction. The response is a `Result<(), String>`.
pub fn verify_request(contract: &str, tx: &LedgerTransaction) -> impl BorshSerialize {
    let attachments: Vec<_> = tx.attachments().iter().map(Attachment::size_and_content).collect();
    let wire = tx.wire().as_validated();
    Request::<_, _, ()>::Verify(contract, (wire, tx.inputs(), tx.references(), attachments))
}

/// Returns the request to convert a state of an earlier contract version. The response is a
/// `Result<UpgradedState, String>`.
pub fn upgrade_request(contract: &str, state: &TransactionState) -> impl BorshSerialize {
    Request::<_, (), _>::Upgrade(contract, state)
}

/// Handles one request inside a contract module and returns the encoded response.
///
/// # Panics
/// Panics if the request is malformed or names a contract that is not in `contracts`.
#[cfg(target_family = "wasm")]
pub fn handle(contracts: &[std::sync::Arc<dyn crate::Contract>], request: &[u8]) -> Vec<u8> {
    use crate::{canonical::encode, transaction::WireTransaction};

    let find = |name: String| {
        let found = contracts.iter().find(|contract| contract.name() == name);
        found.expect("the module implements the contracts that its package lists")
    };
    match borsh::from_slice(request).expect("the node sends well-formed requests") {
        Request::Describe => {
            let descriptions = contracts.iter().map(|contract| ContractDescription {
                name: contract.name().to_owned(),
                predecessors: contract.predecessors(),
            });
            encode(&descriptions.collect::<Vec<_>>())
        }
        Request::Verify(name, (wire, inputs, references, attachments)) => {
            let wire = WireTransaction::from_validated(wire);
            let tx = LedgerTransaction::from_resolved(wire, inputs, references, attachments);
            // The node discards the instance, so freeing the transaction would only cost fuel.
            let tx = std::mem::ManuallyDrop::new(tx);
            encode(&find(name).verify(&tx).map_err(|rule| rule.to_string()))
        }
        Request::<_, _, TransactionState>::Upgrade(name, state) => {
            encode(&find(name).upgrade(&state).map_err(|rule| rule.to_string()))
        }
    }
}
