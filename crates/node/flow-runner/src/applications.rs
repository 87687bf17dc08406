//! The combined flows, contracts, schemas and side effects of the installed applications.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use quorate_flow::standard::StandardApp;
use quorate_flow::{App, FlowRegistry, Grants, Holding, RegistryError, SideEffect};
use quorate_identity::SecureHash;
use quorate_ledger::contract_policy::app_of;
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::verifier::InstalledContracts;
use quorate_ledger::{ContractRegistry, DuplicateContractError, TransactionState};
use quorate_rpc::api::{AppGrants, AppStatus, InstalledApp};
use quorate_wasm::WasmApp;
use quorate_wasm::package::Package;

use super::catalog::{Catalog, Entry};

/// A conflict between applications installed on the same node.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// Two applications register the same flow.
    #[error(transparent)]
    Flow(#[from] RegistryError),
    /// Two applications provide the same contract.
    #[error("application '{app}' provides a contract that is already installed")]
    Contract {
        /// The name of the application whose contract is already provided by another one.
        app: String,
        /// The registration error, which names the contract that two applications provide.
        #[source]
        source: DuplicateContractError,
    },
    /// Two applications provide a side effect (an external operation for flows) with the same name.
    #[error("application '{app}' provides the side effect '{name}', which is already installed")]
    SideEffect {
        /// The name of the application whose side effect is already provided by another one.
        app: String,
        /// The name of the side effect handler that two applications provide.
        name: String,
    },
    /// Two applications provide a schema with the same name.
    #[error("application '{app}' provides the schema '{name}', which is already installed")]
    Schema {
        /// The name of the application whose schema name is already used by another one.
        app: String,
        /// The name of the database schema that two applications provide.
        name: String,
    },
}

/// A package, and the application that runs its modules.
#[derive(Clone)]
pub struct LoadedPackage {
    pub package: Arc<Package>,
    pub app: Arc<WasmApp>,
}

/// Loaded packages by package hash.
pub type LoadedPackages = BTreeMap<SecureHash, LoadedPackage>;

/// Everything that the installed applications provide to the node.
#[derive(Default)]
pub struct Applications {
    /// The name and version of each application that new flows use.
    pub names: Vec<(String, u32)>,
    pub registry: Arc<FlowRegistry>,
    /// The application-defined tables that states are mapped to.
    pub schemas: Vec<MappedSchema>,
    /// The handlers of side effects (external operations that flows request), by name.
    pub effects: BTreeMap<String, Arc<dyn SideEffect>>,
    /// Maps the name of each startable flow to the name of its application.
    pub owners: BTreeMap<String, String>,
    /// Maps each contract name to the providing application's version and the contract's code hash.
    codes: BTreeMap<String, (u32, SecureHash)>,
    /// The installed packages, including any that could not be loaded.
    pub catalog: Catalog,
    /// The applications that are built in, including replaced ones.
    pub built_in: Vec<Arc<dyn App>>,
    /// The loaded packages, with higher versions first.
    loaded: Vec<(Entry, LoadedPackage)>,
    /// The packages that are still being installed. See [`Self::staged`].
    pending: Vec<LoadedPackage>,
    /// The contract codes whose packages are all retired.
    pub(crate) retirements: Vec<quorate_ledger::contract_policy::Retirement>,
}

/// The applications that an instance currently runs.
pub type LiveApplications = tokio::sync::watch::Receiver<Arc<Applications>>;

impl Applications {
    /// Installs the node's standard flows as an application, followed by `built_in`.
    pub fn install(built_in: &[Arc<dyn App>]) -> Result<Self, AppError> {
        Self::with_packages(built_in, &Catalog::default(), &LoadedPackages::new())
    }

    /// Like [`Self::install`], and adds those packages of `catalog` that are in `loaded`. They
    /// supersede a built-in application of the same name.
    pub fn with_packages(
        built_in: &[Arc<dyn App>],
        catalog: &Catalog,
        loaded: &LoadedPackages,
    ) -> Result<Self, AppError> {
        Self::staged(built_in, catalog, loaded, catalog)
    }

    /// Like [`Self::with_packages`], but the packages that `started` lacks only verify contracts and resume
    /// flows. [`Self::catalog`] omits them.
    pub fn staged(
        built_in: &[Arc<dyn App>],
        catalog: &Catalog,
        loaded: &LoadedPackages,
        started: &Catalog,
    ) -> Result<Self, AppError> {
        let mut this = Self { retirements: catalog.retirements(), ..Self::default() };
        let all = catalog.entries();
        let catalog = &catalog.filtered(|it| started.find(&it.name, it.version).is_some());
        let mut registry = FlowRegistry::new();
        let mut contracts = ContractRegistry::new();
        let standard: Arc<dyn App> = Arc::new(StandardApp);
        for app in std::iter::once(&standard).chain(built_in) {
            let is_current = catalog.newest(app.name()).is_none();
            this.add_flows(&mut registry, app.as_ref(), is_current)?;
            claim_contracts(&mut contracts, app.as_ref())?;
            if is_current {
                this.add_schemas(app.as_ref())?;
            }
            this.built_in.push(Arc::clone(app));
        }
        let mut registered = BTreeSet::new();
        for entry in catalog.entries().iter().rev() {
            let Some(package) = loaded.get(&entry.package) else {
                continue;
            };
            let app = package.app.as_ref();
            this.add_flows(&mut registry, app, catalog.status(entry) == AppStatus::Current)?;
            // Releases that change only flows share their contract module.
            if registered.insert(entry.contract_code) {
                claim_contracts(&mut contracts, app)?;
            }
            // A migration cannot be undone, so the newest version defines the tables even if it is
            // retired.
            if catalog.newest(&entry.name) == Some(entry) {
                this.add_schemas(app)?;
            }
            this.loaded.push((entry.clone(), package.clone()));
        }
        let pending = all.iter().filter(|entry| !catalog.entries().contains(entry));
        for package in pending.filter_map(|entry| loaded.get(&entry.package)) {
            registry.install_superseded(package.app.as_ref())?;
            this.pending.push(package.clone());
        }
        Ok(Self { registry: Arc::new(registry), catalog: catalog.clone(), ..this })
    }

    /// Registers the flows and side effects of `app`. Unless it `is_current`, only flows that are
    /// already running use them.
    fn add_flows(
        &mut self,
        registry: &mut FlowRegistry,
        app: &dyn App,
        is_current: bool,
    ) -> Result<(), AppError> {
        let name = || app.name().to_owned();
        for (effect, handler) in app.side_effects() {
            if self.effects.insert(effect.to_owned(), handler).is_some() {
                return Err(AppError::SideEffect { app: name(), name: effect.to_owned() });
            }
        }
        if !is_current {
            return Ok(registry.install_superseded(app)?);
        }
        registry.install(app)?;
        for flow in registry.startable() {
            self.owners.entry(flow.to_owned()).or_insert_with(name);
        }
        for contract in app.contracts() {
            let known = self.codes.entry(contract.name().to_owned());
            let (version, code) = known.or_insert((0, contract.code()));
            if app.version() >= *version {
                *version = app.version();
                *code = contract.code();
            }
        }
        self.names.push((name(), app.version()));
        Ok(())
    }

    fn add_schemas(&mut self, app: &dyn App) -> Result<(), AppError> {
        for schema in app.schemas() {
            if self.schemas.iter().any(|known| known.name == schema.name) {
                return Err(AppError::Schema {
                    app: app.name().to_owned(),
                    name: schema.name.to_string(),
                });
            }
            self.schemas.push(schema);
        }
        Ok(())
    }

    /// Returns the loaded packages, including superseded and retired ones.
    pub fn packages(&self) -> impl Iterator<Item = &Arc<Package>> {
        self.all_loaded().map(|loaded| &loaded.package)
    }

    fn all_loaded(&self) -> impl Iterator<Item = &LoadedPackage> + Clone {
        self.pending.iter().chain(self.loaded.iter().map(|(_, loaded)| loaded))
    }

    /// Returns the version of each application that new flows use.
    pub fn current(&self) -> Vec<Arc<dyn App>> {
        let built_in = self.built_in.iter().filter(|app| self.catalog.newest(app.name()).is_none());
        let loaded = self.loaded.iter();
        let loaded = loaded.filter(|(entry, _)| self.catalog.status(entry) == AppStatus::Current);
        built_in.cloned().chain(loaded.map(|(_, it)| it.app.clone() as _)).collect()
    }

    /// Returns the current version of the application that provides the contract with this name.
    pub fn provider_of(&self, contract: &str) -> Option<Arc<dyn App>> {
        self.current().into_iter().find(|app| {
            app.name() == app_of(contract) || app.contracts().iter().any(|it| it.name() == contract)
        })
    }

    /// Returns the contracts of all versions of each application.
    pub(crate) fn installed_contracts(&self) -> InstalledContracts {
        let packaged = self.all_loaded().map(|it| it.app.as_ref() as &dyn App);
        let mut installed = InstalledContracts::default();
        for app in self.built_in.iter().map(Arc::as_ref).chain(packaged) {
            installed.add_app(app.contracts(), app.package().is_some());
        }
        installed
    }

    /// Lists every version for operators. `granted` has the operator's grants by application.
    pub fn list(&self, granted: &BTreeMap<String, Grants>) -> Vec<InstalledApp> {
        let grants = |name: &str| {
            let Grants { read, sign, sign_tear_offs, attachments, fresh_keys } =
                granted.get(name).cloned().unwrap_or_default();
            let read = read.into_iter().collect();
            let sign = sign.into_iter().collect();
            Some(AppGrants { read, sign, sign_tear_offs, attachments, fresh_keys })
        };
        let built_in = self.built_in.iter().map(|app| InstalledApp {
            name: app.name().to_owned(),
            version: app.version(),
            status: match self.catalog.newest(app.name()) {
                Some(_) => AppStatus::Superseded,
                None => AppStatus::Current,
            },
            package: None,
            contract_code: None,
            signers: Vec::new(),
            upgrade_deadline: None,
            grants: None,
        });
        let loaded = self.loaded.iter().rev().map(|(entry, _)| InstalledApp {
            name: entry.name.clone(),
            version: entry.version,
            status: self.catalog.status(entry),
            package: Some(entry.package),
            contract_code: entry.contract_code,
            signers: entry.signers.clone(),
            upgrade_deadline: entry.upgrade_deadline.map(|it| it.time),
            grants: grants(&entry.name),
        });
        built_in.chain(loaded).collect()
    }

    /// Decodes a state into JSON fields. Returns `None` if no installed application recognises the
    /// state.
    pub fn read_state(&self, state: &TransactionState) -> Option<serde_json::Value> {
        self.read_with(state, |app| app.read_state(state))
    }

    /// Describes a fungible state. Returns `None` if no installed application recognises it as one.
    pub fn read_holding(&self, state: &TransactionState) -> Option<Holding> {
        self.read_with(state, |app| app.read_holding(state))
    }

    fn read_with<T>(
        &self,
        state: &TransactionState,
        read: impl Fn(&dyn App) -> Option<T>,
    ) -> Option<T> {
        // The encoding may differ between versions, so prefer a package with the state's contract.
        let mut loaded = self.loaded.iter();
        let code = Some(state.contract.code);
        if let Some((_, exact)) = loaded.find(|(entry, _)| entry.contract_code == code) {
            return read(exact.app.as_ref());
        }
        let owner = app_of(&state.state_type);
        let newest = self.loaded.iter().find(|(entry, _)| entry.name == owner);
        // The state may come from a counterparty. If application code panics on it, show it without
        // fields.
        let mut apps = self.built_in.iter();
        apps.find_map(|app| catch_unwind(AssertUnwindSafe(|| read(app.as_ref()))).ok()?)
            .or_else(|| read(newest?.1.app.as_ref()))
    }

    /// Returns the code hash of each contract, by name. Flows put these hashes into new states.
    ///
    /// Several versions of a contract may be installed while states of older versions are
    /// unconsumed. The hash then comes from the application with the highest version. On a tie, the
    /// application installed last wins.
    pub fn contract_codes(&self) -> BTreeMap<String, SecureHash> {
        self.codes.iter().map(|(name, (_, code))| (name.clone(), *code)).collect()
    }
}

/// Fails if another application already provides one of the contracts of `app`.
fn claim_contracts(contracts: &mut ContractRegistry, app: &dyn App) -> Result<(), AppError> {
    for contract in app.contracts() {
        contracts
            .register(contract)
            .map_err(|source| AppError::Contract { app: app.name().to_owned(), source })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_identity::{KeyPair, Party, SignatureScheme, X500Name};
    use quorate_ledger::{Contract, ContractRef, ContractViolation, LedgerTransaction};

    use super::*;

    struct VersionedApp(u32, SecureHash);

    impl Contract for VersionedApp {
        fn name(&self) -> &str {
            "coin.Coins"
        }

        fn code(&self) -> SecureHash {
            self.1
        }

        fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
            Ok(())
        }
    }

    impl App for VersionedApp {
        fn name(&self) -> &str {
            "coin"
        }

        fn version(&self) -> u32 {
            self.0
        }

        fn contracts(&self) -> Vec<Arc<dyn Contract>> {
            vec![Arc::new(Self(self.0, self.1))]
        }

        fn register_flows(&self, _: &mut FlowRegistry) {}
    }

    /// An application that panics when it reads a state with no data.
    struct PanickingApp;

    impl App for PanickingApp {
        fn name(&self) -> &str {
            "careless"
        }

        fn version(&self) -> u32 {
            1
        }

        fn contracts(&self) -> Vec<Arc<dyn Contract>> {
            Vec::new()
        }

        fn register_flows(&self, _: &mut FlowRegistry) {}

        fn read_state(&self, state: &TransactionState) -> Option<serde_json::Value> {
            Some(state.data[0].into())
        }
    }

    #[test]
    fn panic_in_read_state_yields_no_fields() {
        let applications = Applications::install(&[Arc::new(PanickingApp)]).unwrap();
        let key = KeyPair::generate(SignatureScheme::Ed25519);
        let name = X500Name::new("Notary", "London", "GB").unwrap();
        let state = |data: &[u8]| TransactionState {
            contract: ContractRef { name: "careless.Contract".to_owned(), code: SecureHash::ZERO },
            state_type: "careless.State".to_owned(),
            data: data.to_vec(),
            participants: Vec::new(),
            notary: Party::new(name.clone(), key.public().clone()),
        };
        assert_eq!(applications.read_state(&state(&[7])), Some(7.into()));
        assert_eq!(applications.read_state(&state(&[])), None);
    }

    #[test]
    fn new_states_use_newest_contract_code() {
        let codes = [b"a", b"b", b"c", b"d"].map(|text| SecureHash::sha256(text));
        for (installed, newest) in [
            ([(1, 0), (2, 1), (3, 2)], 2),
            ([(3, 2), (2, 1), (1, 0)], 2),
            ([(2, 0), (7, 3), (3, 1)], 3),
            ([(2, 3), (2, 0), (1, 2)], 0),
        ] {
            let apps = installed.map(|(version, code): (u32, usize)| {
                Arc::new(VersionedApp(version, codes[code])) as Arc<dyn App>
            });
            let found = Applications::install(&apps).unwrap().contract_codes();
            assert_eq!(found["coin.Coins"], codes[newest], "{installed:?}");
        }
    }
}
