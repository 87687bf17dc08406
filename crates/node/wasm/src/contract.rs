//! Contracts that run in the sandbox.
//!
//! Every call gets a fresh instance, and fuel that depends only on its argument. The result is
//! therefore the same on every node. The caller decides whether a module is trusted.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
pub use quorate_ledger::contract_abi::ContractDescription;
use quorate_ledger::limits::{MAX_SIGNERS_PER_COMMAND, MAX_WIRE_BYTES};
use quorate_ledger::{
    Contract, ContractViolation, LedgerTransaction, TransactionState, UpgradedState, canonical,
    contract_abi, contract_upgrade,
};

use crate::sandbox::{MAX_INPUT_BYTES, Module, ModuleKind, SandboxError, check_size, sanitise};

/// The fuel for all contracts of one transaction, which get equal shares of it.
const MAX_TRANSACTION_FUEL: u64 = 10_000_000_000;
/// The fuel for the upgrade of one state.
const UPGRADE_FUEL: u64 = 100_000_000;
const _: () = assert!(UPGRADE_FUEL * contract_upgrade::MAX_STATES as u64 <= MAX_TRANSACTION_FUEL);
/// The fuel for a call with an empty request.
const BASE_FUEL: u64 = 100_000_000;
/// The additional fuel for each byte of a request, so that only a large transaction can keep a node
/// busy for long.
const FUEL_PER_REQUEST_BYTE: u64 = 1_000;

/// A compiled contract module. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ContractModule {
    module: Module,
    code: SecureHash,
}

impl ContractModule {
    /// Validates and compiles a contract module, without running any of its code.
    ///
    /// # Errors
    /// Returns the errors of [`Module::compile`].
    pub fn compile(bytes: &[u8]) -> Result<Self, SandboxError> {
        Ok(Self {
            module: Module::compile(ModuleKind::Contract, bytes)?,
            code: SecureHash::sha256(bytes),
        })
    }

    /// Returns the SHA-256 hash of the module, which is the code hash of all its contracts.
    pub fn code(&self) -> SecureHash {
        self.code
    }

    /// Runs the module to list its contracts. The caller must validate the names.
    ///
    /// # Errors
    /// Returns an error if the module fails or its output is malformed.
    pub fn describe(&self) -> Result<Vec<ContractDescription>, SandboxError> {
        self.call(&contract_abi::describe_request(), MAX_TRANSACTION_FUEL)
    }

    /// Returns the module's contract `name`, which upgrades states with the code hashes in
    /// `predecessors`.
    pub fn contract(&self, name: &str, predecessors: Vec<SecureHash>) -> WasmContract {
        WasmContract { module: self.clone(), name: name.to_owned(), predecessors }
    }

    fn call<T: BorshDeserialize>(
        &self,
        request: &impl BorshSerialize,
        max_fuel: u64,
    ) -> Result<T, SandboxError> {
        // Resolved input states have no total size limit, so measure before copying them.
        let size = borsh::object_length(request).unwrap_or(usize::MAX);
        check_size("input", size, MAX_INPUT_BYTES)?;
        let fuel = max_fuel.min(BASE_FUEL + FUEL_PER_REQUEST_BYTE * size as u64);
        let output = self.module.instantiate()?.call(&canonical::encode(request), fuel)?;
        check_size("output", output.len(), MAX_WIRE_BYTES)?;
        borsh::from_slice(&output)
            .map_err(|error| SandboxError::InvalidOutput(sanitise(error.to_string())))
    }
}

/// One contract of a [`ContractModule`]. A failure of the module is a [`ContractViolation`], which
/// is [transient](ContractViolation::transient) if the node is out of memory.
///
/// A call can block for seconds, so do not make it on an async thread.
#[derive(Debug, Clone)]
pub struct WasmContract {
    module: ContractModule,
    name: String,
    predecessors: Vec<SecureHash>,
}

impl Contract for WasmContract {
    fn name(&self) -> &str {
        &self.name
    }

    fn code(&self) -> SecureHash {
        self.module.code
    }

    fn predecessors(&self) -> Vec<SecureHash> {
        self.predecessors.clone()
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let inputs = tx.inputs().iter().map(|input| &input.state);
        let states = inputs.chain(tx.outputs());
        // A transaction has at least one state.
        let contracts: BTreeSet<_> = states.map(|state| &state.contract).collect();
        let share = MAX_TRANSACTION_FUEL / contracts.len() as u64;
        let request = contract_abi::verify_request(&self.name, tx);
        flatten(self.module.call(&request, share))
    }

    fn upgrade(&self, state: &TransactionState) -> Result<UpgradedState, ContractViolation> {
        let request = contract_abi::upgrade_request(&self.name, state);
        let upgraded: UpgradedState = flatten(self.module.call(&request, UPGRADE_FUEL))?;
        ContractViolation::require(
            upgraded.extra_signers.len() <= MAX_SIGNERS_PER_COMMAND,
            "an upgrade must not require more signers than a command can have",
        )?;
        Ok(upgraded)
    }
}

fn flatten<T>(result: Result<Result<T, String>, SandboxError>) -> Result<T, ContractViolation> {
    let response = result.map_err(|error| match error {
        SandboxError::HostOutOfMemory => ContractViolation::transient(error.to_string()),
        _ => ContractViolation::new(error.to_string()),
    })?;
    response.map_err(|rule| ContractViolation::new(sanitise(rule)))
}
