//! Combines compiled modules and the contracts of earlier versions into a package.

use std::sync::Arc;

use quorate_flow::App;
use quorate_identity::{KeyPair, SecureHash};
use quorate_ledger::contract_abi::ContractDescription;
use quorate_wasm::app::{self, LoadError, WasmApp};
use quorate_wasm::contract::ContractModule;
use quorate_wasm::package::{Package, PackageError, declare_contracts};
use quorate_wasm::sandbox::SandboxError;

/// The reason why compiled modules do not form a valid package.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReleaseError {
    /// The flow module does not describe an application.
    #[error("cannot run the flow module; check that the crate calls `quorate_flow::export_app!`")]
    FlowModule(#[source] LoadError),
    /// The contract module breaks a rule of the sandbox.
    #[error("cannot run the contract module")]
    ContractModule(#[source] SandboxError),
    /// No contract has the name of a contract of the named earlier version.
    #[error("cannot upgrade from {0}, because it shares no contract name with this application")]
    NoCommonContract(String),
    /// The named earlier package is of another application, or its version is not lower.
    #[error(
        "{0} is not an earlier version of this application; check the file, or increase \
         `App::version`"
    )]
    NotEarlier(String),
    /// A name or a size is invalid.
    #[error(transparent)]
    Package(#[from] PackageError),
    /// A node would reject the package.
    #[error("the package does not load")]
    Load(#[source] LoadError),
}

/// An earlier version, whose states the new contracts of the same names can upgrade.
#[derive(Clone)]
pub enum Predecessor {
    /// A packaged version.
    Package(Arc<Package>),
    /// A version that is linked into a binary.
    BuiltIn(Arc<dyn App>),
}

impl Predecessor {
    fn name(&self) -> String {
        match self {
            Self::Package(package) => package.file_name(),
            Self::BuiltIn(app) => format!("the built-in application {}", app.name()),
        }
    }

    /// Returns this version's code of a contract, and the codes from which it upgrades. The latter
    /// let a state skip versions.
    fn codes_of(&self, contract: &str) -> Vec<SecureHash> {
        let mut codes = Vec::new();
        match self {
            Self::Package(package) => {
                for old in package.contracts().iter().filter(|it| it.name == contract) {
                    codes.extend(package.contract_code());
                    codes.extend(&old.predecessors);
                }
            }
            Self::BuiltIn(app) => {
                for old in app.contracts().iter().filter(|it| it.name() == contract) {
                    codes.push(old.code());
                    codes.extend(old.predecessors());
                }
            }
        }
        codes
    }
}

/// The source of a package's contract module.
pub enum Contracts {
    /// A newly compiled module, and the versions that it upgrades from.
    Compiled(Vec<u8>, Vec<Predecessor>),
    /// The module of an earlier package, which keeps its hash.
    Unchanged(Arc<Package>),
}

/// The inputs of one package.
pub struct Release {
    /// The source of the contract module.
    pub contracts: Contracts,
    /// The compiled flow module, which also provides the application's name and version.
    pub flow_module: Vec<u8>,
    /// Replaces the version that the flow module reports.
    pub version: Option<u32>,
}

impl Release {
    /// Creates the package, signs it with `key`, and checks that it loads.
    ///
    /// # Errors
    /// Returns an error if an earlier version does not fit, or a node would reject the package.
    pub fn package(self, key: &KeyPair) -> Result<Package, ReleaseError> {
        let description = app::describe(&self.flow_module).map_err(ReleaseError::FlowModule)?;
        let name = description.name;
        let version = self.version.unwrap_or(description.version);
        let check_earlier = |old: &Package| {
            let is_earlier = old.name() == name && old.version() < version;
            is_earlier.then_some(()).ok_or_else(|| ReleaseError::NotEarlier(old.file_name()))
        };
        let contract_module = match self.contracts {
            Contracts::Unchanged(old) => {
                check_earlier(&old)?;
                old.contract_module().map(<[u8]>::to_vec)
            }
            Contracts::Compiled(wasm, predecessors) => {
                let mut contracts = ContractModule::compile(&wasm)
                    .and_then(|module| module.describe())
                    .map_err(ReleaseError::ContractModule)?;
                for predecessor in &predecessors {
                    if let Predecessor::Package(old) = predecessor {
                        check_earlier(old)?;
                    }
                    add_predecessor(&mut contracts, predecessor)?;
                }
                let declare = || declare_contracts(&wasm, &name, &contracts);
                (!contracts.is_empty()).then(declare).transpose()?
            }
        };
        let package = Package::new(&name, version, contract_module, self.flow_module, key)?;
        WasmApp::load(Arc::new(package.clone())).map_err(ReleaseError::Load)?;
        Ok(package)
    }
}

fn add_predecessor(
    contracts: &mut [ContractDescription],
    old: &Predecessor,
) -> Result<(), ReleaseError> {
    if contracts.iter().all(|it| old.codes_of(&it.name).is_empty()) {
        return Err(ReleaseError::NoCommonContract(old.name()));
    }
    for contract in contracts {
        contract.predecessors.extend(old.codes_of(&contract.name));
    }
    Ok(())
}
