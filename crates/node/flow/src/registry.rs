//! The traits that applications implement, and the registry of installed flows and responders.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;

use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{Contract, TransactionState};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::arguments::legal_name_fields;
use crate::context::{Context, Session};
use crate::error::{FlowError, HostError};

/// A flow that a client or another flow can start. The fields of the implementing type are the
/// flow's arguments.
///
/// The body may await only the operations of its [`Context`] and [`Session`]s, one at a time. It
/// must otherwise be deterministic, with no direct use of clocks, randomness or I/O, because it is
/// replayed from the start with the recorded results after a crash.
pub trait Flow: Serialize + DeserializeOwned + Send + 'static {
    /// The name under which the flow is registered and started, such as `cash.Payment`.
    const NAME: &'static str;
    /// Whether clients may start the flow by RPC. If false, only other flows can run it.
    const STARTABLE_BY_RPC: bool = true;
    /// The type of the flow's result.
    type Output: Serialize + DeserializeOwned + Send;

    /// Runs the flow body.
    fn call(self, ctx: Context) -> impl Future<Output = Result<Self::Output, FlowError>> + Send;
}

/// A flow that the node starts when another party's flow opens a session with it.
pub trait Responder: 'static {
    /// The [`Flow::NAME`] of the initiating flow that this responder handles.
    const INITIATED_BY: &'static str;

    /// Runs the responder body. `session` is connected to the initiating flow.
    fn call(ctx: Context, session: Session) -> impl Future<Output = Result<(), FlowError>> + Send;
}

/// An action outside the ledger that a flow can trigger. Its result is recorded in the flow's
/// journal.
///
/// The action may be performed more than once if the node crashes before the result is recorded.
/// Every attempt has the same idempotency key, so the external system can detect duplicates.
///
/// If a flow fails with the side effect's error, counterparties see the text only if it is a
/// [`FlowError::Failed`]. Prefer [`FlowError::Internal`] for errors from external systems.
pub trait SideEffect: Send + Sync {
    /// Performs the side effect and returns its result as JSON.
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
    /// Returns the application's side effects with their names.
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

pub(crate) type Body = Pin<Box<dyn Future<Output = Result<String, FlowError>> + Send>>;
type FlowFactory = fn(Context, &str) -> Result<Body, String>;
type ResponderFactory = fn(Context, Session) -> Body;

struct RegisteredFlow {
    app_version: u32,
    startable: bool,
    factory: FlowFactory,
    legal_names: fn() -> Vec<&'static str>,
}

/// The flows and responders of all installed applications.
#[derive(Default)]
pub struct FlowRegistry {
    flows: BTreeMap<&'static str, RegisteredFlow>,
    responders: BTreeMap<&'static str, ResponderFactory>,
    installing: (String, u32),
    conflict: Option<RegistryError>,
}

impl FlowRegistry {
    /// Creates an empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers all flows and responders of an application.
    pub fn install(&mut self, app: &dyn App) -> Result<(), RegistryError> {
        self.installing = (app.name().to_owned(), app.version());
        app.register_flows(self);
        match self.conflict.take() {
            None => Ok(()),
            Some(error) => Err(error),
        }
    }

    /// Registers a flow of the application being installed.
    pub fn flow<F: Flow>(&mut self) -> &mut Self {
        let factory: FlowFactory = |ctx, arguments| {
            let flow: F =
                serde_json::from_str(arguments).map_err(|error| argument_error_text(&error))?;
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
        };
        if self.flows.insert(F::NAME, entry).is_some() {
            self.record_conflict("flow", F::NAME);
        }
        self
    }

    /// Registers a responder of the application being installed.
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
        self.flows
            .iter()
            .filter(|(_, flow)| flow.startable)
            .map(|(name, _)| *name)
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

    /// Returns true if a responder is registered for the initiating flow with this name.
    pub fn has_responder(&self, initiating: &str) -> bool {
        self.responders.contains_key(initiating)
    }

    /// Returns the registered name of a flow as a `'static` string.
    pub(crate) fn flow_name(&self, name: &str) -> Option<&'static str> {
        self.flows.get_key_value(name).map(|(name, _)| *name)
    }

    /// Returns the name of the initiating flow under which a responder is registered, as a
    /// `'static` string.
    pub(crate) fn responder_name(&self, name: &str) -> Option<&'static str> {
        self.responders.get_key_value(name).map(|(name, _)| *name)
    }

    pub(crate) fn is_startable(&self, name: &str) -> bool {
        self.flows.get(name).is_some_and(|flow| flow.startable)
    }

    pub(crate) fn app_version(&self, name: &str) -> u32 {
        self.flows.get(name).map_or(0, |flow| flow.app_version)
    }

    /// Creates the body of the flow `name`. Returns `None` if the flow is not installed, and an
    /// error if the arguments are invalid.
    pub(crate) fn start(
        &self,
        name: &str,
        ctx: Context,
        arguments: &str,
    ) -> Option<Result<Body, String>> {
        let flow = self.flows.get(name)?;
        // Application code deserialises untrusted client input here, and may panic.
        let result = catch_unwind(AssertUnwindSafe(|| (flow.factory)(ctx, arguments)));
        Some(result.unwrap_or_else(|panic| {
            let message = panic_text(panic.as_ref());
            Err(format!("deserialisation panicked: {message}"))
        }))
    }

    /// Creates the body of the responder for the flow `initiating`.
    pub(crate) fn respond(&self, initiating: &str, ctx: Context, session: Session) -> Option<Body> {
        let factory = self.responders.get(initiating)?;
        Some(factory(ctx, session))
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
