//! The contracts of a node's applications, and one run of a transaction's contracts.

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use quorate_identity::SecureHash;

use super::rejection::{InvalidTransaction, Rejection};
use crate::ledger_transaction::{Contract, ContractRegistry, LedgerTransaction, VerificationError};
use crate::state::ContractRef;

/// The contracts of all versions of a node's applications.
#[derive(Debug, Clone, Default)]
pub struct InstalledContracts {
    registry: Arc<ContractRegistry>,
    /// The codes that are modules. The others are built in.
    packaged: BTreeSet<SecureHash>,
}

impl InstalledContracts {
    /// Adds the contracts of one version of an application.
    pub fn add_app(&mut self, contracts: Vec<Arc<dyn Contract>>, is_package: bool) {
        for contract in contracts {
            if is_package {
                self.packaged.insert(contract.code());
            }
            // A version that changes only flows repeats the contracts of the previous one.
            let _duplicate = Arc::make_mut(&mut self.registry).register(contract);
        }
    }

    /// Returns all the contracts.
    pub fn registry(&self) -> &Arc<ContractRegistry> {
        &self.registry
    }

    /// Returns whether a contract with this name and code is installed.
    pub fn contains(&self, contract: &ContractRef) -> bool {
        self.registry.get(contract).is_some()
    }

    /// Returns whether any of the contracts is in a package.
    pub fn has_modules(&self) -> bool {
        !self.packaged.is_empty()
    }

    pub(super) fn is_built_in(&self, contract: &ContractRef) -> bool {
        self.contains(contract) && !self.packaged.contains(&contract.code)
    }
}

/// A resolved transaction with its contracts, which a host can move to another thread.
#[derive(Debug)]
pub struct ContractRun {
    transaction: LedgerTransaction,
    contracts: Arc<ContractRegistry>,
    has_modules: bool,
}

/// The result of a [`ContractRun`]. A host can obtain it only by running the contracts.
#[derive(Debug)]
pub struct Verdict(Result<(), Rejection>);

impl ContractRun {
    pub(super) fn new(
        transaction: LedgerTransaction,
        contracts: Arc<ContractRegistry>,
        has_modules: bool,
    ) -> Self {
        Self { transaction, contracts, has_modules }
    }

    /// Returns whether any contract is not built in. The run may then take seconds.
    pub fn has_modules(&self) -> bool {
        self.has_modules
    }

    /// Checks the platform rules and runs the contracts, on the calling thread.
    ///
    /// # Errors
    /// Returns an error only if the node could not run a contract. A node must then retry, and must
    /// not report the transaction as invalid.
    pub fn run(self) -> Result<Verdict, Rejection> {
        let tx = self.transaction.id();
        // The transaction is untrusted input to application code. If a contract panics on it, the
        // transaction is invalid.
        let verify = || self.transaction.verify(&self.contracts);
        Ok(Verdict(match catch_unwind(AssertUnwindSafe(verify)) {
            Ok(Err(error @ VerificationError::Transient(_))) => {
                return Err(Rejection::new(tx, error));
            }
            Ok(verified) => verified.map_err(|error| Rejection::new(tx, error)),
            Err(panic) => {
                let message = panic_text(panic.as_ref()).to_owned();
                Err(Rejection::new(tx, InvalidTransaction::ContractPanicked(message)))
            }
        }))
    }
}

impl Verdict {
    pub(super) fn into_result(self) -> Result<(), Rejection> {
        self.0
    }
}

fn panic_text(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let literal = payload.downcast_ref::<&str>().copied();
    literal.or(formatted).unwrap_or("(non-string panic payload)")
}
