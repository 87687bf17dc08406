//! The entry points of an application's WebAssembly modules, which `export_app!` exports.
//!
//! In WebAssembly, the files in `guest/` replace the crate's `context` and `standard` modules.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};
use std::task::{self, Poll, Waker};

pub use quorate_guest::export;
use quorate_ledger::canonical::encode;
use quorate_ledger::schema::MappedSchema;

use crate::abi::{Call, Description, Input, Json, SessionHandle, Start, Step};
use crate::context::{CALL, Context, LOGS, PROGRESS, RESPONSE, Session};
use crate::error::FlowError;
use crate::recovered::Recovered;
use crate::registry::{App, FlowFuture, FlowInput, FlowRegistry};

thread_local! {
    static FLOW: Cell<Option<FlowFuture>> = const { Cell::new(None) };
}

/// Handles a call of the contract module. Static dispatch keeps the flows out of that module.
pub fn run_contracts(app: &impl App, input: &[u8]) -> Vec<u8> {
    quorate_ledger::contract_abi::handle(&app.contracts(), input)
}

/// Handles a call of the flow module. Static dispatch keeps the contracts out of that module.
pub fn run_flows(app: &impl App, input: &[u8]) -> Vec<u8> {
    // The node reuses one instance for all calls outside flows.
    static REGISTRY: OnceLock<FlowRegistry> = OnceLock::new();
    static SCHEMAS: OnceLock<Vec<MappedSchema>> = OnceLock::new();
    let register = || {
        let mut registry = FlowRegistry::new();
        let installed = registry.install_version(app, false);
        installed.expect("an application must register each name once");
        registry
    };
    let registry = || REGISTRY.get_or_init(register);
    match borsh::from_slice(input).expect("the node follows the ABI") {
        Input::Describe => encode(&describe(app, registry())),
        Input::Start(start) => advance(create(registry(), start)),
        Input::Resume(response) => {
            RESPONSE.set(Some(response));
            advance(FLOW.take().expect("the node resumes only a suspended flow"))
        }
        Input::CheckArguments(flow, json) => {
            encode_problem(registry().check_arguments(&flow, &json))
        }
        Input::CheckSettings(Json(settings)) => encode_problem(app.check_settings(&settings)),
        Input::ArgumentsSchema(flow) => encode(&Json(registry().arguments_schema(&flow))),
        Input::LegalNames(flow) => encode(&registry().legal_names(&flow)),
        Input::ReadState(state) => encode(&Json(app.read_state(&state))),
        Input::ReadHolding(state) => encode(&app.read_holding(&state)),
        Input::CheckRecovered(transaction, me, fresh_keys, Json(settings)) => {
            let recovered = Recovered {
                transaction: &transaction,
                me: &me,
                fresh_keys: &fresh_keys,
                settings: &settings,
            };
            encode(&app.check_recovered(recovered).map_err(Json))
        }
        Input::MapState(schema, state) => {
            let schemas = SCHEMAS.get_or_init(|| app.schemas());
            let rows = schemas[schema as usize].map.apply(&state);
            encode(&rows.expect("cannot map the state"))
        }
    }
}

fn encode_problem(checked: Result<(), impl ToString>) -> Vec<u8> {
    encode(&checked.err().map(|error| error.to_string()))
}

fn describe(app: &impl App, registry: &FlowRegistry) -> Description {
    let schemas = app.schemas().into_iter();
    let schemas =
        Vec::from_iter(schemas.map(|it| (it.name, it.table, it.versions, it.state_types)));
    let flows = registry.flows();
    let side_effects = app.side_effects().into_iter();
    Description {
        name: app.name().to_owned(),
        version: app.version(),
        flows: flows.map(|(name, startable)| (name.to_owned(), startable)).collect(),
        responders: registry.responders().map(str::to_owned).collect(),
        side_effects: side_effects.map(|(name, _)| name.to_owned()).collect(),
        dependencies: app.dependencies(),
        schemas: serde_json::to_string(&schemas).expect("plain data always serialises to JSON"),
    }
}

fn create(registry: &FlowRegistry, mut start: Start) -> FlowFuture {
    let handle = SessionHandle { index: 0, timeout: None, is_informed: false };
    let input = match start.initiator.take() {
        Some(peer) => FlowInput::Session(Session { handle, peer }),
        None => FlowInput::Arguments(std::mem::take(&mut start.arguments)),
    };
    let start = Arc::new(start);
    match registry.create(None, &start.flow, input, &Context::new(Arc::clone(&start))) {
        Ok(flow) => flow,
        Err(error) => Box::pin(async move { Err(FlowError::internal(error.to_string())) }),
    }
}

/// Runs the flow until its next call, and returns the encoded [`Step`].
fn advance(mut flow: FlowFuture) -> Vec<u8> {
    let call = match flow.as_mut().poll(&mut task::Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Call::Finish(result.map_err(Json)),
        Poll::Pending => {
            CALL.take().expect("the flow awaited something that is not a flow operation")
        }
    };
    FLOW.set(Some(flow));
    let progress = PROGRESS.take();
    encode(&Step { progress, logs: LOGS.take(), call })
}
