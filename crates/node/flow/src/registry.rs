//! Applications, and the registry that creates their flows and responders by name. Start with
//! [`App`].

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;

use quorate_identity::X500Name;
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{Contract, TransactionState};
use schemars::JsonSchema;

use crate::arguments::{declared_schema, inferred_schema, legal_name_fields};
use crate::context::{Context, Flow, Responder, Session};
use crate::error::{FlowError, HostError};
use crate::holding::Holding;
use crate::state::SharedState;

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
/// effects.
pub trait App: Send + Sync {
    /// Returns the name of the application, such as `cash`.
    fn name(&self) -> &str;
    /// Returns the version of the application, which must increase with each release.
    fn version(&self) -> u32;
    /// Returns the contracts that govern the application's states.
    fn contracts(&self) -> Vec<Arc<dyn Contract>>;
    /// Returns the schemas of the vault tables to which the application's states are mapped.
    fn schemas(&self) -> Vec<MappedSchema> {
        Vec::new()
    }
    /// Registers the application's flows and responders.
    fn register_flows(&self, registry: &mut FlowRegistry);
    /// Converts a state into JSON for display to clients and operators. Returns `None` if the state
    /// does not belong to this application or cannot be decoded.
    fn read_state(&self, _state: &TransactionState) -> Option<serde_json::Value> {
        None
    }
    /// Describes a fungible state for display. Returns `None` for any other state.
    ///
    /// The node reports balances for the states in a
    /// [`SelectionIndex`](quorate_ledger::schema::SelectionIndex). It sums the index's amounts and
    /// reads only one state of each sum, so the index's pool and subpool columns must determine all
    /// fields of the holding except its quantity.
    fn read_holding(&self, _state: &TransactionState) -> Option<Holding> {
        None
    }
    /// Validates the section `apps.<name>` of the node's configuration, if there is one. An error
    /// prevents the node from starting. Flows read the section with [`Context::settings`].
    fn check_settings(&self, _settings: &serde_json::Value) -> Result<(), serde_json::Error> {
        Err(serde::de::Error::custom("this application has no settings"))
    }
    /// Returns the named actions outside the ledger that the application's flows can trigger.
    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        Vec::new()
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
}

pub(crate) type Body = Pin<Box<dyn Future<Output = Result<String, FlowError>> + Send>>;
type FlowFactory = fn(Context, &str) -> Result<Body, ArgumentError>;
type ResponderFactory = fn(Context, Session) -> Body;

struct RegisteredFlow {
    app_version: u32,
    startable: bool,
    factory: FlowFactory,
    legal_names: fn() -> Vec<&'static str>,
    schema: fn() -> serde_json::Value,
}

/// The flows and responders of all installed applications.
#[derive(Default)]
pub struct FlowRegistry {
    flows: BTreeMap<&'static str, RegisteredFlow>,
    responders: BTreeMap<&'static str, ResponderFactory>,
    /// The name and version of the application whose flows are being registered.
    installing: (String, u32),
    conflict: Option<RegistryError>,
}

impl FlowRegistry {
    /// Creates a registry that has no flows or responders yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers all flows and responders of an application.
    pub fn install(&mut self, app: &dyn App) -> Result<(), RegistryError> {
        self.installing = (app.name().to_owned(), app.version());
        app.register_flows(self);
        self.conflict.take().map_or(Ok(()), Err)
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
        let factory: FlowFactory = |ctx, arguments| {
            let flow: F = serde_json::from_str(arguments)?;
            Ok(Box::pin(async move {
                let output = flow.call(ctx).await?;
                serde_json::to_string(&output).map_err(|error| {
                    FlowError::internal(format!("cannot serialise the flow's result: {error}"))
                })
            }))
        };
        let entry = RegisteredFlow {
            app_version: self.installing.1,
            startable: F::STARTABLE_BY_RPC,
            factory,
            legal_names: legal_name_fields::<F>,
            schema,
        };
        if self.flows.insert(F::NAME, entry).is_some() {
            self.record_conflict("flow", F::NAME);
        }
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
        if self.responders.insert(R::INITIATED_BY, factory).is_some() {
            self.record_conflict("the responder of", R::INITIATED_BY);
        }
        self
    }

    /// Returns the names of the flows that clients may start.
    pub fn startable(&self) -> impl Iterator<Item = &'static str> + '_ {
        let startable = self.flows.iter().filter(|(_, flow)| flow.startable);
        startable.map(|(name, _)| *name)
    }

    /// Returns the names of the arguments of `flow` that hold a legal name or a list of legal
    /// names.
    pub fn legal_names(&self, flow: &str) -> Vec<&'static str> {
        let detector = self.flows.get(flow).map(|flow| flow.legal_names);
        // Detection runs the application's deserialisation code, which may panic.
        detector
            .and_then(|names| catch_unwind(names).ok())
            .unwrap_or_default()
    }

    /// Returns the JSON Schema of the arguments of `flow`, or `None` if it is not registered or the
    /// application's code panics.
    pub fn arguments_schema(&self, flow: &str) -> Option<serde_json::Value> {
        catch_unwind(self.flows.get(flow)?.schema).ok()
    }

    /// Returns true if a responder is registered for the initiating flow with this name.
    pub(crate) fn has_responder(&self, initiating: &str) -> bool {
        self.responders.contains_key(initiating)
    }

    pub(crate) fn is_startable(&self, name: &str) -> bool {
        self.flows.get(name).is_some_and(|flow| flow.startable)
    }

    /// Returns, for each flow name, the version of the application that contains the flow.
    pub(crate) fn app_versions(&self) -> BTreeMap<&'static str, u32> {
        self.flows
            .iter()
            .map(|(name, flow)| (*name, flow.app_version))
            .collect()
    }

    /// Creates the body (the future) of the flow named `class` from its JSON arguments.
    pub(crate) fn start(
        &self,
        class: &str,
        arguments: &str,
        state: &SharedState,
    ) -> Result<Body, BodyError> {
        let entry = self.flows.get_key_value(class);
        let (name, flow) = entry.ok_or_else(|| BodyError::NotInstalled(class.to_owned()))?;
        let ctx = Context::new(state, name);
        // Application code deserialises untrusted client input here, and may panic.
        let result = catch_unwind(AssertUnwindSafe(|| (flow.factory)(ctx, arguments)));
        Ok(result.map_err(|panic| ArgumentError::Panicked(panic_text(&*panic).to_owned()))??)
    }

    /// Creates the responder flow's future for a session that `peer` opened from the flow `class`.
    pub(crate) fn respond(
        &self,
        class: &str,
        peer: &X500Name,
        state: &SharedState,
    ) -> Result<Body, BodyError> {
        let id = state.lock().sessions().header().accepted();
        let id = id.ok_or(BodyError::NoInitiatingSession)?;
        let entry = self.responders.get_key_value(class);
        let (name, factory) = entry.ok_or_else(|| BodyError::NotInstalled(class.to_owned()))?;
        let ctx = Context::new(state, name);
        let session = ctx.attach_session(id, peer.clone());
        Ok(factory(ctx, session))
    }

    fn record_conflict(&mut self, kind: &'static str, name: &str) {
        self.conflict.get_or_insert(RegistryError {
            app: self.installing.0.clone(),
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
