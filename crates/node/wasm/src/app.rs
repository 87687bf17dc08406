//! Presents a package to the node as an ordinary [`App`]. Start with [`WasmApp::load`].
//!
//! This module confines the names that a package declares, and makes the short calls that are not
//! part of a flow, such as mapping a state to a row.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use borsh::BorshDeserialize;
use quorate_flow::abi::{Description, Input, Json};
use quorate_flow::{
    App, Consent, Context, Dependency, FlowError, FlowFuture, FlowInput, FlowPackage, FlowRegistry,
    Holding, Recovered,
};
use quorate_identity::SecureHash;
use quorate_ledger::canonical::encode;
use quorate_ledger::contract_policy::is_valid_app_name;
use quorate_ledger::limits::max_row_bytes;
use quorate_ledger::schema::{MappedSchema, Mapper, SchemaError};
use quorate_ledger::{Contract, TransactionState};
use serde_json::Value;

use crate::contract::ContractModule;
use crate::flow::{self, MAX_MEMORY_BYTES, decode, invalid_output};
use crate::guard::{app_of_schema, is_own_name};
use crate::package::Package;
use crate::sandbox::{Instance, Module, ModuleKind, SandboxError, check_size, sanitise};

/// The most fuel for a running node's call outside a flow. Such a call blocks its thread.
const MAX_QUERY_FUEL: u64 = 50_000_000;
/// The fuel to decode, hash and check a recovered transaction. Only a command makes this call.
const RECOVERY_FUEL: u64 = 10 * MAX_QUERY_FUEL;
/// The fuel for the calls that clients and peers trigger: a base, plus an amount per input byte.
const BASE_QUERY_FUEL: u64 = 2_000_000;
const QUERY_FUEL_PER_BYTE: u64 = 500;
/// Maximum size of the output of a call outside a flow, in bytes.
const MAX_QUERY_OUTPUT_BYTES: usize = 1 << 20;
/// The JSON for one state: a base, plus a multiple of the input. The node holds the outputs for
/// thousands of states at once.
const BASE_STATE_OUTPUT_BYTES: usize = 2 << 10;
const JSON_BYTES_PER_BYTE: usize = 16;
/// An instance with more memory than this, in bytes, is not reused.
const MAX_IDLE_MEMORY_BYTES: usize = 4 << 20;

/// Maximum size of a [`Description`], in bytes. It bounds the number of flows.
const MAX_DESCRIPTION_BYTES: usize = 64 << 10;
/// Maximum numbers of schemas. Recording a state calls the module once for each schema of its type.
const MAX_SCHEMAS: usize = 64;
const MAX_SCHEMAS_PER_TYPE: usize = 8;
/// Maximum total size of the distinct schema definitions that one process loads, in bytes.
const MAX_INTERNED_BYTES: usize = 16 << 20;

/// Bounds on a [`Holding`]. An `i64` holds at most 18 full decimal digits.
const MAX_DECIMALS: u8 = 18;
const MAX_UNIT_BYTES: usize = 64;

/// The reason why a well-formed package cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The package is a peer's copy.
    #[error("the package has no flow module; use the file that `quorate app build` wrote")]
    NoFlowModule,
    /// A module is invalid, or fails to describe itself.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The flow module reports this application name, which differs from the manifest's.
    #[error("the flow module belongs to another application, '{0}'; rebuild the package")]
    WrongApp(String),
    /// A name is outside the application's namespace.
    #[error("the {kind} '{name}' needs a short, printable name that starts with '{prefix}'")]
    ForeignName {
        /// What the name refers to, such as "flow".
        kind: &'static str,
        /// The declared name.
        name: String,
        /// The prefix of the application's names of this kind.
        prefix: String,
    },
    /// The application implements [`App::side_effects`].
    #[error("the side effect '{0}' needs I/O, which a package cannot do; use `Context::http`")]
    SideEffect(String),
    /// A dependency has this invalid name.
    #[error("the dependency '{0}' is not the name of an application")]
    Dependency(String),
    /// A schema is invalid.
    #[error(transparent)]
    Schema(#[from] SchemaError),
    /// The package declares too many schemas.
    #[error(
        "a package can have at most {MAX_SCHEMAS} schemas, and {MAX_SCHEMAS_PER_TYPE} for one \
         state type"
    )]
    SchemaCount,
    /// The process has reached its limit on schema definitions.
    #[error("this process has loaded too many different schemas; restart the node")]
    TooManySchemas,
}

/// Runs a flow module and returns what it declares, without validating that.
///
/// # Errors
/// Returns an error if the module is invalid or the call fails.
pub fn describe(flow_module: &[u8]) -> Result<Description, LoadError> {
    Ok(FlowModule::compile(flow_module)?.query(&Input::Describe)?)
}

/// An application whose code runs in the WebAssembly sandbox. Cheap to clone.
#[derive(Clone)]
pub struct WasmApp {
    contracts: Vec<Arc<dyn Contract>>,
    flows: Arc<Flows>,
}

impl WasmApp {
    /// Compiles both modules of a package and validates its names and schemas. The caller decides
    /// whether its signers are trusted. Blocks for some tens of milliseconds.
    ///
    /// # Errors
    /// Returns an error if a module or a declaration is invalid.
    pub fn load(package: Arc<Package>) -> Result<Self, LoadError> {
        let app = Self::load_superseded(package)?;
        app.flows.loaded()?;
        Ok(app)
    }

    /// Like [`Self::load`], for a package that has been validated before. Its flow module is
    /// compiled on first use. If that fails, its flows are hospitalised.
    ///
    /// # Errors
    /// Returns an error if the contract module is invalid.
    pub fn load_superseded(package: Arc<Package>) -> Result<Self, LoadError> {
        let mut contracts: Vec<Arc<dyn Contract>> = Vec::new();
        if let Some(bytes) = package.contract_module() {
            let module = ContractModule::compile(bytes)?;
            for declared in package.contracts() {
                let predecessors = declared.predecessors.clone();
                contracts.push(Arc::new(module.contract(&declared.name, predecessors)));
            }
        }
        let flows = Arc::new(Flows { hash: package.hash(), package, loaded: OnceLock::new() });
        Ok(Self { contracts, flows })
    }

    /// Queries the module about a state, unless the state belongs to another application.
    fn read<T: BorshDeserialize>(
        &self,
        state: &TransactionState,
        input: fn(TransactionState) -> Input,
    ) -> Option<T> {
        let is_own = is_own_name(self.name(), &state.state_type);
        is_own.then(|| self.flows.query(&input(state.clone())).ok())?
    }
}

impl App for WasmApp {
    fn name(&self) -> &str {
        self.flows.package.name()
    }

    fn version(&self) -> u32 {
        self.flows.package.version()
    }

    fn package(&self) -> Option<SecureHash> {
        Some(self.flows.hash)
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        self.contracts.clone()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        let loaded = self.flows.loaded();
        loaded.map(|it| it.schemas.clone()).unwrap_or_default()
    }

    fn dependencies(&self) -> Vec<Dependency> {
        self.flows.loaded().map(|it| it.dependencies.clone()).unwrap_or_default()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.package(self.flows.clone());
    }

    fn read_state(&self, state: &TransactionState) -> Option<Value> {
        self.read::<Json<_>>(state, Input::ReadState)?.0
    }

    fn read_holding(&self, state: &TransactionState) -> Option<Holding> {
        let holding: Option<Holding> = self.read(state, Input::ReadHolding)?;
        holding.filter(|it| it.decimals <= MAX_DECIMALS && it.unit.len() <= MAX_UNIT_BYTES)
    }

    fn check_recovered(&self, recovered: Recovered<'_>) -> Result<Consent, FlowError> {
        let Recovered { transaction, me, fresh_keys, settings } = recovered;
        let input = Input::CheckRecovered(
            Box::new(transaction.clone()),
            me.clone(),
            fresh_keys.to_vec(),
            Json(settings.clone()),
        );
        match self.flows.query::<Result<Consent, Json<FlowError>>>(&input) {
            Ok(Ok(consent)) => Ok(consent),
            Ok(Err(Json(error))) => Err(FlowError::failed(sanitise(error.to_string()))),
            Err(error) => Err(FlowError::internal(error.to_string())),
        }
    }

    fn check_settings(&self, settings: &Value) -> Result<(), serde_json::Error> {
        let input = Input::CheckSettings(Json(settings.clone()));
        self.flows.check(&input, serde::de::Error::custom)
    }
}

/// The flow module of a package, compiled on first use.
struct Flows {
    package: Arc<Package>,
    hash: SecureHash,
    loaded: OnceLock<Result<Loaded, LoadError>>,
}

struct Loaded {
    module: Arc<FlowModule>,
    flows: Vec<(String, bool)>,
    responders: Vec<String>,
    schemas: Vec<MappedSchema>,
    dependencies: Vec<Dependency>,
}

impl Flows {
    fn loaded(&self) -> Result<&Loaded, LoadError> {
        let loaded = self.loaded.get_or_init(|| Loaded::new(&self.package));
        loaded.as_ref().map_err(Clone::clone)
    }

    fn query<T: BorshDeserialize>(&self, input: &Input) -> Result<T, LoadError> {
        Ok(self.loaded()?.module.query(input)?)
    }

    /// Makes a query that validates something. A failure of the guest counts as a rejection.
    fn check<E>(&self, input: &Input, reject: fn(String) -> E) -> Result<(), E> {
        match self.query::<Option<String>>(input) {
            Ok(None) => Ok(()),
            Ok(Some(problem)) => Err(reject(sanitise(problem))),
            Err(error) => Err(reject(error.to_string())),
        }
    }
}

impl FlowPackage for Flows {
    fn hash(&self) -> SecureHash {
        self.hash
    }

    fn flows(&self) -> Vec<(String, bool)> {
        self.loaded().map(|it| it.flows.clone()).unwrap_or_default()
    }

    fn responders(&self) -> Vec<String> {
        self.loaded().map(|it| it.responders.clone()).unwrap_or_default()
    }

    fn legal_names(&self, flow: &str) -> Vec<String> {
        self.query(&Input::LegalNames(flow.to_owned())).unwrap_or_default()
    }

    fn arguments_schema(&self, flow: &str) -> Option<Value> {
        let Json(schema) = self.query(&Input::ArgumentsSchema(flow.to_owned())).ok()?;
        Some(schema).filter(Value::is_object)
    }

    fn check_arguments(&self, flow: &str, arguments: &str) -> Result<(), FlowError> {
        let input = Input::CheckArguments(flow.to_owned(), arguments.to_owned());
        self.check(&input, FlowError::Internal)
    }

    fn run(self: Arc<Self>, ctx: Context, flow: String, input: FlowInput) -> FlowFuture {
        Box::pin(async move {
            // The package loaded when it was installed, so a failure here is the node's.
            let instance = self.loaded().and_then(|it| Ok(it.module.instantiate()?));
            let instance = instance.map_err(|error| {
                let file = self.package.file_name();
                FlowError::NeedsOperator(format!("cannot load {file}: {error}"))
            })?;
            flow::run(&self.package, instance, &ctx, &flow, input).await
        })
    }
}

impl Loaded {
    fn new(package: &Package) -> Result<Self, LoadError> {
        let app = package.name();
        let bytes = package.flow_module().ok_or(LoadError::NoFlowModule)?;
        let module = Arc::new(FlowModule::compile(bytes)?);
        let declared: Description = module.query(&Input::Describe)?;
        check_size("description", encode(&declared).len(), MAX_DESCRIPTION_BYTES)?;
        if declared.name != app {
            return Err(LoadError::WrongApp(sanitise(declared.name)));
        }
        if let Some(name) = declared.side_effects.first() {
            return Err(LoadError::SideEffect(sanitise(name)));
        }
        if let Some(other) = declared.dependencies.iter().find(|it| !is_valid_app_name(&it.app)) {
            return Err(LoadError::Dependency(sanitise(&other.app)));
        }
        check_names(app, "flow", declared.flows.iter().map(|(name, _)| name))?;
        check_names(app, "responder for", &declared.responders)?;
        let definitions: Vec<_> =
            serde_json::from_str(intern(declared.schemas)?).map_err(invalid_output)?;
        let mut schemas: Vec<MappedSchema> = Vec::new();
        for (index, (name, table, versions, state_types)) in (0..).zip(definitions) {
            let module = Arc::clone(&module);
            let map = Mapper::fallible(move |state| {
                Ok(module.query(&Input::MapState(index, state.clone()))?)
            });
            let schema = MappedSchema { name, table, versions, state_types, map };
            check_schema(app, &schema)?;
            let is_full = |state_type| {
                let mapping = schemas.iter().filter(|it| it.state_types.contains(state_type));
                mapping.count() == MAX_SCHEMAS_PER_TYPE
            };
            if schemas.len() == MAX_SCHEMAS || schema.state_types.iter().any(is_full) {
                return Err(LoadError::SchemaCount);
            }
            schemas.push(schema);
        }
        let Description { flows, responders, dependencies, .. } = declared;
        Ok(Self { module, flows, responders, schemas, dependencies })
    }
}

fn check_names(
    app: &str,
    kind: &'static str,
    names: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<(), LoadError> {
    match names.into_iter().find(|it| !is_own_name(app, it.as_ref())) {
        None => Ok(()),
        Some(name) => Err(LoadError::ForeignName {
            kind,
            name: sanitise(name.as_ref()),
            prefix: format!("{app}."),
        }),
    }
}

fn check_schema(app: &str, schema: &MappedSchema) -> Result<(), LoadError> {
    if app_of_schema(schema.name) != app {
        return Err(LoadError::ForeignName {
            kind: "schema",
            name: sanitise(schema.name),
            prefix: format!("{app}_"),
        });
    }
    // This also confines the table's name to the schema's.
    schema.describe()?;
    check_names(app, "mapped state type", &schema.state_types)
}

/// Keeps each distinct text for the life of the process, because a schema's names are `'static`.
fn intern(text: String) -> Result<&'static str, LoadError> {
    static TEXTS: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = texts.get(text.as_str()) {
        return Ok(known);
    }
    if texts.iter().map(|it| it.len()).sum::<usize>() + text.len() > MAX_INTERNED_BYTES {
        return Err(LoadError::TooManySchemas);
    }
    let text = Box::leak(text.into_boxed_str());
    texts.insert(text);
    Ok(text)
}

struct FlowModule {
    module: Module,
    /// An instance that queries reuse. A flow never does, because its replay needs the same state.
    idle: Mutex<Option<Instance>>,
}

impl FlowModule {
    fn compile(bytes: &[u8]) -> Result<Self, SandboxError> {
        // The caller keeps the result for the life of the process.
        let module = Module::compile(ModuleKind::Flow, bytes);
        let module = module.inspect_err(SandboxError::abort_if_host_failed)?;
        Ok(Self { module, idle: Mutex::default() })
    }

    fn instantiate(&self) -> Result<Instance, SandboxError> {
        let mut instance = self.module.instantiate()?;
        instance.set_memory_limit(MAX_MEMORY_BYTES);
        Ok(instance)
    }

    /// Makes a call that is not part of a flow. Its callers take an error as the package's final
    /// result, for example for the row of a state.
    fn query<T: BorshDeserialize>(&self, input: &Input) -> Result<T, SandboxError> {
        self.call(input).inspect_err(SandboxError::abort_if_host_failed)
    }

    fn call<T: BorshDeserialize>(&self, input: &Input) -> Result<T, SandboxError> {
        let bytes = encode(input);
        let fuel = match input {
            Input::Describe
            | Input::CheckSettings(_)
            | Input::ArgumentsSchema(_)
            | Input::LegalNames(_) => MAX_QUERY_FUEL,
            Input::CheckRecovered(..) => RECOVERY_FUEL,
            _ => MAX_QUERY_FUEL.min(BASE_QUERY_FUEL + QUERY_FUEL_PER_BYTE * bytes.len() as u64),
        };
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let reused = idle().take();
        let mut instance = reused.map_or_else(|| self.instantiate(), Ok)?;
        let output = instance.call(&bytes, fuel)?;
        if instance.memory_bytes() <= MAX_IDLE_MEMORY_BYTES {
            *idle() = Some(instance);
        }
        let limit = match input {
            Input::MapState(..) => max_row_bytes(bytes.len()),
            Input::ReadState(_) => BASE_STATE_OUTPUT_BYTES + JSON_BYTES_PER_BYTE * bytes.len(),
            _ => MAX_QUERY_OUTPUT_BYTES,
        };
        check_size("output", output.len(), limit.min(MAX_QUERY_OUTPUT_BYTES))?;
        decode(&output)
    }
}
