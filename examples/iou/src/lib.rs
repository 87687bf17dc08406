//! An example application: debts that can be issued, transferred and settled, and that become
//! overdue by themselves. `docs/tutorials/iou.md` explains it.

mod contract;
mod flows;

use std::sync::Arc;

use quorate_flow::{App, Consent, FlowError, FlowRegistry, Recovered, StateType, state_type};
use quorate_ledger::Contract;

pub use contract::{CLOCK_TOLERANCE, ISSUE, Iou, IouContract, MARK_OVERDUE, SETTLE, TRANSFER};
use flows::{AcceptIssue, MarkOverdue, RecordUpdate};
pub use flows::{Issue, Settle, Transfer};

quorate_flow::export_app!(IouApp);

/// The application `iou`.
pub struct IouApp;

impl App for IouApp {
    fn name(&self) -> &str {
        "iou"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(IouContract)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![state_type!(Iou, "iou")]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow_with_schema::<Issue>()
            .responder::<AcceptIssue>()
            .flow_with_schema::<Transfer>()
            .responder::<RecordUpdate<Transfer>>()
            .flow_with_schema::<Settle>()
            .responder::<RecordUpdate<Settle>>()
            .flow::<MarkOverdue>()
            .responder::<RecordUpdate<MarkOverdue>>();
    }

    fn check_recovered(&self, recovered: Recovered<'_>) -> Result<Consent, FlowError> {
        flows::check_recovered(recovered)
    }
}
