//! The combined flows, contracts, schemas and side effects of the installed applications.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use quorate_flow::standard::StandardApp;
use quorate_flow::{App, FlowRegistry, Holding, RegistryError, SideEffect};
use quorate_identity::SecureHash;
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{ContractRegistry, DuplicateContractError, TransactionState};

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

/// Everything that the installed applications provide to the node.
pub(crate) struct Applications {
    /// The name and version of each application, in installation order.
    pub names: Vec<(String, u32)>,
    pub registry: Arc<FlowRegistry>,
    pub contracts: Arc<ContractRegistry>,
    /// The application-defined tables that states are mapped to.
    pub schemas: Vec<MappedSchema>,
    /// The handlers of side effects (external operations that flows request), by name.
    pub effects: BTreeMap<String, Arc<dyn SideEffect>>,
    /// Maps the name of each startable flow to the name of its application.
    pub owners: BTreeMap<String, String>,
    /// Maps each contract name to the providing application's version and the contract's code hash.
    codes: BTreeMap<String, (u32, SecureHash)>,
    apps: Vec<Arc<dyn App>>,
}

impl Applications {
    /// Installs the node's standard flows as an application, followed by `apps`.
    pub(crate) fn install(apps: &[Arc<dyn App>]) -> Result<Self, AppError> {
        let mut registry = FlowRegistry::new();
        let mut contracts = ContractRegistry::new();
        let mut names = Vec::new();
        let mut schemas: Vec<MappedSchema> = Vec::new();
        let mut effects = BTreeMap::new();
        let mut owners = BTreeMap::new();
        let mut codes = BTreeMap::new();
        let standard: Arc<dyn App> = Arc::new(StandardApp);
        for app in std::iter::once(&standard).chain(apps) {
            let name = || app.name().to_owned();
            registry.install(app.as_ref())?;
            for flow in registry.startable() {
                owners.entry(flow.to_owned()).or_insert_with(name);
            }
            for contract in app.contracts() {
                let (version, code) = codes
                    .entry(contract.name().to_owned())
                    .or_insert((0, contract.code()));
                if app.version() >= *version {
                    (*version, *code) = (app.version(), contract.code());
                }
                contracts
                    .register(contract)
                    .map_err(|source| AppError::Contract {
                        app: name(),
                        source,
                    })?;
            }
            for schema in app.schemas() {
                if schemas.iter().any(|known| known.name == schema.name) {
                    return Err(AppError::Schema {
                        app: name(),
                        name: schema.name.to_string(),
                    });
                }
                schemas.push(schema);
            }
            for (effect, handler) in app.side_effects() {
                if effects.insert(effect.to_owned(), handler).is_some() {
                    return Err(AppError::SideEffect {
                        app: name(),
                        name: effect.to_owned(),
                    });
                }
            }
            names.push((name(), app.version()));
        }
        Ok(Self {
            names,
            registry: Arc::new(registry),
            contracts: Arc::new(contracts),
            schemas,
            effects,
            owners,
            codes,
            apps: apps.to_vec(),
        })
    }

    /// Decodes a state into JSON fields. Returns `None` if no installed application recognises the
    /// state.
    pub(crate) fn read_state(&self, state: &TransactionState) -> Option<serde_json::Value> {
        self.read_with(|app| app.read_state(state))
    }

    /// Describes a fungible state. Returns `None` if no installed application recognises it as one.
    pub(crate) fn read_holding(&self, state: &TransactionState) -> Option<Holding> {
        self.read_with(|app| app.read_holding(state))
    }

    fn read_with<T>(&self, read: impl Fn(&dyn App) -> Option<T>) -> Option<T> {
        // The state may come from a counterparty. If application code panics on it, show it without
        // fields.
        let mut apps = self.apps.iter();
        apps.find_map(|app| catch_unwind(AssertUnwindSafe(|| read(app.as_ref()))).ok()?)
    }

    /// Returns the code hash of each contract, by name. Flows put these hashes into new states.
    ///
    /// Several versions of a contract may be installed while states of older versions are
    /// unconsumed. The hash then comes from the application with the highest version. On a tie, the
    /// application installed last wins.
    pub(crate) fn contract_codes(&self) -> BTreeMap<String, SecureHash> {
        self.codes
            .iter()
            .map(|(name, (_, code))| (name.clone(), *code))
            .collect()
    }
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
            contract: ContractRef {
                name: "careless.Contract".to_owned(),
                code: SecureHash::ZERO,
            },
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
