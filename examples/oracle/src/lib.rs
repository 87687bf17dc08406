//! An example application: an oracle fetches an exchange rate over HTTP, and signs a transaction of
//! which it sees only that rate. `docs/tutorials/oracle.md` explains it.

mod contract;
mod flows;

use std::sync::Arc;

use quorate_flow::{App, FlowRegistry, StateType, state_type};
use quorate_ledger::Contract;
use serde::Deserialize;
use serde_json::Value;

pub use contract::{ATTEST, CONVERT, Conversion, ConversionContract, Rate};
use flows::{AnswerSearch, Attest, Settings};
pub use flows::{Convert, FindOracles};

quorate_flow::export_app!(OracleApp);

/// The application `oracle`. Oracles and their clients install it with different settings.
pub struct OracleApp;

impl App for OracleApp {
    fn name(&self) -> &str {
        "oracle"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(ConversionContract)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![state_type!(Conversion, "oracle")]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow_with_schema::<Convert>()
            .responder::<Attest>()
            .flow_with_schema::<FindOracles>()
            .responder::<AnswerSearch>();
    }

    fn check_settings(&self, settings: &Value) -> Result<(), serde_json::Error> {
        Settings::deserialize(settings).map(drop)
    }
}
