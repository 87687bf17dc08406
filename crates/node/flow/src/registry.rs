//! Applications, and the registry that creates their flows and responders by name. Start with
//! [`App`].

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::pin::Pin;
use std::sync::Arc;

use quorate_identity::SecureHash;
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{Contract, TransactionState};
use schemars::JsonSchema;

use crate::arguments::{declared_schema, inferred_schema, legal_name_fields, parse};
use crate::error::{FlowError, HostError};
use crate::holding::Holding;
use crate::recovered::{Consent, Recovered};
use crate::state_types::StateType;
use crate::{Context, Flow, Responder, Session};

/// An action outside the ledger that a flow can trigger. Its result is recorded in the flow's
/// journal.
///
/// The action may be performed more than once if the node crashes before the result is recorded.
/// Every attempt has the same idempotency key, so the external system can detect duplicates.
///
/// If a flow fails with the side effect's error, counterparties see the text only if it is a
/// [`FlowError::Failed`]. Prefer [`FlowError::Internal`] for errors from external systems.
pub trait SideEffect: Send + Sync {
    /// Performs the action outside the ledger and returns its result as JSON.
    fn perform(
        &self,
        idempotency_key: String,
        arguments: serde_json::Value,
    ) -> Pin<Box<dyn Future<Output = Result<serde_json::Value, HostError>> + Send>>;
}

/// An application that a node can install, consisting of contracts, schemas, flows and side
/// effects. Pass it to [`export_app!`](crate::export_app) to build a package.
///
/// ```
/// use std::sync::Arc;
///
/// use quorate_flow::prelude::*;
/// # #[derive(serde::Serialize, serde::Deserialize, borsh::BorshSerialize, borsh::BorshDeserialize)]
/// # struct Note(PublicKey);
/// # impl ContractState for Note {
/// #     const TYPE: &'static str = "notes.Note.State";
/// #     const CONTRACT: &'static str = "notes.Note";
/// #     fn participants(&self) -> Vec<PublicKey> { vec![self.0.clone()] }
/// # }
/// # fn verify(_: &LedgerTransaction) -> Result<(), ContractViolation> { Ok(()) }
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct Write;
/// # impl Flow for Write {
/// #     const NAME: &'static str = "notes.Write";
/// #     type Output = ();
/// #     async fn call(self, _: Context) -> Result<(), FlowError> { Ok(()) }
/// # }
///
/// struct Notes;
///
/// impl App for Notes {
///     fn name(&self) -> &str {
///         "notes"
///     }
///
///     fn version(&self) -> u32 {
///         1
///     }
///
///     fn contracts(&self) -> Vec<Arc<dyn Contract>> {
///         vec![contract_of::<Note>(verify)]
///     }
///
///     fn states(&self) -> Vec<StateType> {
///         vec![state_type!(Note, "notes")]
///     }
///
///     fn register_flows(&self, registry: &mut FlowRegistry) {
///         registry.flow::<Write>();
///     }
/// }
/// ```
pub trait App: Send + Sync {
    /// Returns the name of the application, such as `cash`.
    ///
    /// A package's name has up to 24 lower-case letters and digits. It is the prefix of the names of
    /// its flows, contracts and state types (`cash.`), and of its schemas (`cash_`).
    fn name(&self) -> &str;
    /// Returns the version of the application, which must increase with each release.
    fn version(&self) -> u32;
    /// Returns the hash of the package from which the node loaded the application, or `None` if it
    /// is built in. Applications do not implement this method.
    fn package(&self) -> Option<SecureHash> {
        None
    }
    /// Returns the contracts that govern the application's states.
    fn contracts(&self) -> Vec<Arc<dyn Contract>>;
    /// Returns the application's state types. The node shows only those, and fills their tables.
    fn states(&self) -> Vec<StateType> {
        Vec::new()
    }
    /// Returns the other applications whose states this one uses. A node installs the package only if
    /// it runs each of them.
    fn dependencies(&self) -> Vec<Dependency> {
        Vec::new()
    }
    /// Registers the application's flows and responders.
    fn register_flows(&self, registry: &mut FlowRegistry);
    // The node uses the next three, which a loaded package implements instead of `states`.
    #[doc(hidden)]
    fn schemas(&self) -> Vec<MappedSchema> {
        self.states().into_iter().flat_map(|it| it.schemas).collect()
    }
    #[doc(hidden)]
    fn read_state(&self, state: &TransactionState) -> Option<serde_json::Value> {
        self.states().iter().find_map(|it| (it.read)(state))
    }
    #[doc(hidden)]
    fn read_holding(&self, state: &TransactionState) -> Option<Holding> {
        self.states().iter().find_map(|it| (it.read_holding)(state))
    }
    /// Decides whether `quorate node recover` adds this application's states in a transaction to the
    /// vault. Recovery runs no flows, so repeat the checks of the responders. The node asks only
    /// about a transaction that has no deposit, and that it has not had notarised itself.
    ///
    /// An error holds the transaction for the operator, who sees its text. The default holds all.
    fn check_recovered(&self, _recovered: Recovered<'_>) -> Result<Consent, FlowError> {
        Err(FlowError::failed("it does not check recovered transactions"))
    }
    /// Validates the section `apps.<name>` of the node's configuration, if there is one. An error
    /// prevents a built-in application's node from starting, and a package from being installed.
    ///
    /// The default rejects all settings. Flows read the section with [`Context::settings`].
    fn check_settings(&self, _settings: &serde_json::Value) -> Result<(), serde_json::Error> {
        Err(serde::de::Error::custom("this application has no settings"))
    }
    /// Returns the named actions outside the ledger that the application's flows can trigger.
    ///
    /// Only a built-in application can have them. A package uses [`Context::http`] instead.
    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        Vec::new()
    }
}

/// Another application that an application needs. See [`App::dependencies`].
#[derive(Debug, Clone, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
pub struct Dependency {
    /// The name of the other application.
    pub app: String,
    /// Its lowest suitable version.
    pub min_version: u32,
}

impl Dependency {
    /// Requires `app` in `min_version` or a later one.
    pub fn new(app: &str, min_version: u32) -> Self {
        Self { app: app.to_owned(), min_version }
    }
}

/// The error returned when two applications register the same name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "application '{app}' registers {kind} '{name}', which is already registered; install \
     only one of the two applications"
)]
pub struct RegistryError {
    /// The name of the application being installed.
    pub app: String,
    /// The kind of item being registered, such as a flow or a responder.
    pub kind: &'static str,
    /// The name that is already registered.
    pub name: String,
}

/// The reason why a flow cannot be created from its registered name and its arguments.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error(
        "the flow '{0}' is no longer installed; install its application and retry, or kill the \
         flow"
    )]
    NotInstalled(String),
    #[error(
        "the package {0} that started this flow is not installed; install it and retry, or kill \
         the flow"
    )]
    NoPackage(SecureHash),
    #[error("the responder flow's checkpoint does not contain its initiating session")]
    NoInitiatingSession,
    #[error("cannot deserialise the flow's arguments: {0}")]
    Arguments(#[from] ArgumentError),
}

/// The reason why JSON cannot be converted into the arguments of a flow.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArgumentError {
    #[error("{}", argument_error_text(.0))]
    Json(#[from] serde_json::Error),
    #[error("deserialisation panicked: {0}")]
    Panicked(String),
    #[error(transparent)]
    Package(Box<FlowError>),
}

/// A running flow. Its result is JSON.
pub type FlowFuture = Pin<Box<dyn Future<Output = Result<String, FlowError>> + Send>>;
type ParsedFlow = Box<dyn FnOnce(Context) -> FlowFuture>;
type FlowFactory = fn(&str) -> Result<ParsedFlow, ArgumentError>;
type ResponderFactory = fn(Context, Session) -> FlowFuture;

/// What a flow starts with.
pub enum FlowInput {
    /// The JSON arguments of a [`Flow`].
    Arguments(String),
    /// The session of a [`Responder`].
    Session(Session),
}

/// The flows of one version of an application that is loaded at run time.
pub trait FlowPackage: Send + Sync {
    /// Returns the hash that pins a running flow to this version.
    fn hash(&self) -> SecureHash;
    /// Returns the name of each flow, and whether clients may start it.
    fn flows(&self) -> Vec<(String, bool)>;
    /// Returns the names of the flows for which the package has a responder.
    fn responders(&self) -> Vec<String>;
    /// See [`FlowRegistry::legal_names`].
    fn legal_names(&self, flow: &str) -> Vec<String>;
    /// See [`FlowRegistry::arguments_schema`].
    fn arguments_schema(&self, flow: &str) -> Option<serde_json::Value>;
    /// Checks that the JSON text `arguments` deserialises to the arguments of `flow`.
    fn check_arguments(&self, flow: &str, arguments: &str) -> Result<(), FlowError>;
    /// Creates the future of `flow`, or of its responder if `input` is a session.
    fn run(self: Arc<Self>, ctx: Context, flow: String, input: FlowInput) -> FlowFuture;
}

struct BuiltInFlow {
    factory: FlowFactory,
    legal_names: fn() -> Vec<&'static str>,
    schema: fn() -> serde_json::Value,
}

impl BuiltInFlow {
    fn parse(&self, arguments: &str) -> Result<ParsedFlow, ArgumentError> {
        // Application code deserialises untrusted client input here, and may panic.
        catch_unwind(|| (self.factory)(arguments))
            .map_err(|panic| ArgumentError::Panicked(panic_text(&*panic).to_owned()))?
    }
}

/// The version of a flow that new executions use.
struct CurrentFlow {
    app_version: u32,
    startable: bool,
    package: Option<SecureHash>,
}

/// The application whose flows are being registered.
#[derive(Default)]
struct Installation {
    app: String,
    version: u32,
    is_superseded: bool,
    conflict: Option<RegistryError>,
}

/// The flows and responders of all installed applications.
///
/// A new flow uses the current version of its application, and stays on that version until it ends.
#[derive(Default)]
pub struct FlowRegistry {
    flows: BTreeMap<String, CurrentFlow>,
    /// The package of each current responder, or `None` if it is built in.
    responders: BTreeMap<String, Option<SecureHash>>,
    built_in_flows: BTreeMap<&'static str, BuiltInFlow>,
    built_in_responders: BTreeMap<&'static str, ResponderFactory>,
    packages: BTreeMap<SecureHash, Arc<dyn FlowPackage>>,
    installing: Installation,
}

impl FlowRegistry {
    /// Creates a registry that has no flows or responders yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers the flows and responders of the current version of an application.
    pub fn install(&mut self, app: &dyn App) -> Result<(), RegistryError> {
        self.install_version(app, false)
    }

    /// Registers an older or retired package, or a built-in application that a package replaces. It
    /// runs only the flows that it has already started.
    pub fn install_superseded(&mut self, app: &dyn App) -> Result<(), RegistryError> {
        self.install_version(app, true)
    }

    pub(crate) fn install_version(
        &mut self,
        app: &(impl App + ?Sized),
        is_superseded: bool,
    ) -> Result<(), RegistryError> {
        self.installing = Installation {
            app: app.name().to_owned(),
            version: app.version(),
            is_superseded,
            conflict: None,
        };
        app.register_flows(self);
        let finished = std::mem::take(&mut self.installing);
        finished.conflict.map_or(Ok(()), Err)
    }

    /// Registers all flows of a loaded package. The node calls this method; applications do not.
    pub fn package(&mut self, package: Arc<dyn FlowPackage>) {
        let hash = package.hash();
        // Listing the flows may compile the package, which a superseded one rarely needs.
        if !self.installing.is_superseded {
            for (name, startable) in package.flows() {
                self.set_current_flow(&name, startable, Some(hash));
            }
            for name in package.responders() {
                self.set_current_responder(&name, Some(hash));
            }
        }
        self.packages.insert(hash, package);
    }

    /// Registers the flow `F`, so that it can be started by name. Call it in `App::register_flows`.
    ///
    /// Clients see only the names and simple types of its arguments. Prefer
    /// [`Self::flow_with_schema`] for a flow that people start.
    pub fn flow<F: Flow>(&mut self) -> &mut Self {
        self.register::<F>(inferred_schema::<F>)
    }

    /// Like [`Self::flow`], but publishes the JSON Schema that `F` derives. The console builds the
    /// flow's start form from it, and shows the doc comments as help text.
    pub fn flow_with_schema<F: Flow + JsonSchema>(&mut self) -> &mut Self {
        self.register::<F>(declared_schema::<F>)
    }

    fn register<F: Flow>(&mut self, schema: fn() -> serde_json::Value) -> &mut Self {
        let factory: FlowFactory = |arguments| {
            let flow: F = parse(arguments)?;
            Ok(Box::new(|ctx| {
                Box::pin(async move {
                    let output = flow.call(ctx).await?;
                    serde_json::to_string(&output).map_err(|error| {
                        FlowError::internal(format!("cannot serialise the flow's result: {error}"))
                    })
                })
            }))
        };
        let entry = BuiltInFlow { factory, legal_names: legal_name_fields::<F>, schema };
        self.built_in_flows.insert(F::NAME, entry);
        self.set_current_flow(F::NAME, F::STARTABLE_BY_RPC, None);
        self
    }

    /// Registers `R` to run when a peer opens a session from the flow `R::INITIATED_BY`.
    pub fn responder<R: Responder>(&mut self) -> &mut Self {
        let factory: ResponderFactory = |ctx, session| {
            Box::pin(async move {
                R::call(ctx, session).await?;
                Ok("null".to_owned())
            })
        };
        self.built_in_responders.insert(R::INITIATED_BY, factory);
        self.set_current_responder(R::INITIATED_BY, None);
        self
    }

    fn set_current_flow(&mut self, name: &str, startable: bool, package: Option<SecureHash>) {
        let flow = CurrentFlow { app_version: self.installing.version, startable, package };
        if !self.installing.is_superseded && self.flows.insert(name.to_owned(), flow).is_some() {
            self.record_conflict("flow", name);
        }
    }

    fn set_current_responder(&mut self, name: &str, package: Option<SecureHash>) {
        if !self.installing.is_superseded
            && self.responders.insert(name.to_owned(), package).is_some()
        {
            self.record_conflict("the responder of", name);
        }
    }

    /// Returns the name of each current flow, and whether clients may start it.
    pub fn flows(&self) -> impl Iterator<Item = (&str, bool)> {
        let flows = self.flows.iter();
        flows.map(|(name, flow)| (name.as_str(), flow.startable))
    }

    /// Returns the names of the flows that have a current responder.
    pub fn responders(&self) -> impl Iterator<Item = &str> {
        self.responders.keys().map(String::as_str)
    }

    /// Returns the names of the flows that clients may start.
    pub fn startable(&self) -> impl Iterator<Item = &str> {
        self.flows().filter_map(|(name, startable)| startable.then_some(name))
    }

    /// Returns the names of the arguments of `flow` that hold a legal name or a list of legal
    /// names.
    pub fn legal_names(&self, flow: &str) -> Vec<String> {
        if let Some(package) = self.current_package(flow) {
            return package.legal_names(flow);
        }
        // Detection runs the application's deserialisation code, which may panic.
        let flow = self.built_in_flows.get(flow);
        let names = flow.and_then(|flow| catch_unwind(flow.legal_names).ok());
        names.into_iter().flatten().map(str::to_owned).collect()
    }

    /// Returns the JSON Schema of the arguments of `flow`, or `None` if it is not registered or the
    /// application's code panics.
    pub fn arguments_schema(&self, flow: &str) -> Option<serde_json::Value> {
        match self.current_package(flow) {
            Some(package) => package.arguments_schema(flow),
            None => catch_unwind(self.built_in_flows.get(flow)?.schema).ok(),
        }
    }

    /// Returns the package on which `flow` now starts, or `None` if the flow is built in.
    pub(crate) fn current_package(&self, flow: &str) -> Option<&Arc<dyn FlowPackage>> {
        self.packages.get(&self.flows.get(flow)?.package?)
    }

    /// Returns the hash of the package on which the responder of `initiating` now starts.
    pub(crate) fn responder_package(&self, initiating: &str) -> Option<SecureHash> {
        *self.responders.get(initiating)?
    }

    /// Returns true if a responder is registered for the initiating flow with this name.
    pub(crate) fn has_responder(&self, initiating: &str) -> bool {
        self.responders.contains_key(initiating)
    }

    /// Returns true if new flows with this name can run, whether or not clients may start them.
    pub(crate) fn has_flow(&self, name: &str) -> bool {
        self.flows.contains_key(name)
    }

    pub(crate) fn is_startable(&self, name: &str) -> bool {
        self.flows.get(name).is_some_and(|flow| flow.startable)
    }

    /// Returns, for each flow name, the version of the application that contains the flow.
    pub(crate) fn app_versions(&self) -> BTreeMap<String, u32> {
        self.flows.iter().map(|(name, flow)| (name.clone(), flow.app_version)).collect()
    }

    /// Checks the JSON arguments of a new flow without running it.
    pub(crate) fn check_arguments(
        &self,
        class: &str,
        arguments: &str,
    ) -> Result<(), ArgumentError> {
        if let Some(package) = self.current_package(class) {
            let checked = package.check_arguments(class, arguments);
            return checked.map_err(|error| ArgumentError::Package(Box::new(error)));
        }
        let flow = self.built_in_flows.get(class);
        flow.map_or(Ok(()), |flow| flow.parse(arguments).map(drop))
    }

    /// Creates the future of the flow named `class`, or of its responder, from the code of
    /// `package`. `None` selects the built-in code, even if a package has replaced it.
    pub(crate) fn create(
        &self,
        package: Option<SecureHash>,
        class: &str,
        input: FlowInput,
        ctx: &Context,
    ) -> Result<FlowFuture, BodyError> {
        if let Some(hash) = package {
            let package = self.packages.get(&hash).ok_or(BodyError::NoPackage(hash))?;
            return Ok(Arc::clone(package).run(ctx.clone(), class.to_owned(), input));
        }
        let not_installed = || BodyError::NotInstalled(class.to_owned());
        match input {
            FlowInput::Arguments(arguments) => {
                let entry = self.built_in_flows.get_key_value(class);
                let (name, flow) = entry.ok_or_else(not_installed)?;
                Ok(flow.parse(&arguments)?(ctx.for_flow(name)))
            }
            FlowInput::Session(session) => {
                let entry = self.built_in_responders.get_key_value(class);
                let (name, factory) = entry.ok_or_else(not_installed)?;
                Ok(factory(ctx.for_flow(name), session))
            }
        }
    }

    fn record_conflict(&mut self, kind: &'static str, name: &str) {
        self.installing.conflict.get_or_insert(RegistryError {
            app: self.installing.app.clone(),
            kind,
            name: name.to_owned(),
        });
    }
}

/// Formats an error in a flow's arguments. If the JSON is syntactically valid, the line and column
/// are omitted, because the user did not type the JSON text that they refer to.
fn argument_error_text(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    let stripped = text.strip_suffix(&position).filter(|_| error.is_data());
    stripped.unwrap_or(&text).to_owned()
}

/// Extracts the message from a panic payload.
pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}
