//! Runs the contracts of installed applications.

use std::collections::BTreeMap;
use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_flow::App;
use quorate_identity::SecureHash;
use quorate_ledger::{ContractRegistry, LedgerTransaction};

#[derive(Clone, Default)]
pub(crate) struct Contracts {
    /// All versions.
    pub(crate) registry: ContractRegistry,
    /// The code for new states, by contract name.
    pub(crate) latest: BTreeMap<String, SecureHash>,
}

impl Contracts {
    pub(crate) fn install(&mut self, app: &dyn App) {
        for contract in app.contracts() {
            let name = contract.name().to_owned();
            self.latest.insert(name, contract.code());
            // A version that changes only flows repeats the contracts of the previous one.
            let _duplicate = self.registry.register(contract);
        }
    }

    /// As on a real node, a contract that panics rejects the transaction.
    pub(crate) fn verify(&self, transaction: &LedgerTransaction) -> Result<(), Box<dyn Error>> {
        match catch_unwind(AssertUnwindSafe(|| transaction.verify(&self.registry))) {
            Ok(verdict) => Ok(verdict?),
            Err(_) => Err("a contract panicked".into()),
        }
    }
}

/// Formats an error and its sources.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", error_chain(source)),
        None => error.to_string(),
    }
}
