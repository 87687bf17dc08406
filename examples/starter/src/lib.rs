//! One party makes a promise to another, who later confirms that it was kept.
//!
//! [`contract`] has the state and the rules that every node checks. [`flows`] has the steps that
//! the two parties take. [`Application`] lists them for the node.

pub mod contract;
pub mod flows;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use quorate_flow::{App, FlowRegistry, StateType, state_type};
use quorate_ledger::Contract;

use contract::{Promise, PromiseContract};

/// Increase this for each release. A node accepts only one package for each version.
const VERSION: u32 = 1;

quorate_flow::export_app!(Application);

/// The parts that a node installs. Their names must start with the application's name.
pub struct Application;

impl App for Application {
    fn name(&self) -> &str {
        "starter"
    }

    fn version(&self) -> u32 {
        VERSION
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(PromiseContract)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![state_type!(Promise, "starter")]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow_with_schema::<flows::Make>()
            .responder::<flows::MakeResponder>()
            .flow_with_schema::<flows::Keep>()
            .responder::<flows::KeepResponder>();
    }
}
