//! The cash application with contracts that cost a fixed amount of CPU time. It stands for an
//! application whose throughput is limited by verification instead of the database.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_cash::CashApp;
use quorate_flow::{App, FlowRegistry, Holding};
use quorate_identity::SecureHash;
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{Contract, ContractViolation, LedgerTransaction, TransactionState};

/// The CPU time that is added to each verification.
const COST: Duration = Duration::from_millis(10);
/// A longer time between two readings of the clock means that the thread was not running.
const MAX_STEP: Duration = Duration::from_micros(20);

/// The replacement for the built-in cash application.
pub(super) struct SlowCash;

impl App for SlowCash {
    fn name(&self) -> &str {
        CashApp.name()
    }

    fn version(&self) -> u32 {
        CashApp.version()
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        let slow = |contract| Arc::new(SlowContract(contract)) as Arc<dyn Contract>;
        CashApp.contracts().into_iter().map(slow).collect()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        CashApp.schemas()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        CashApp.register_flows(registry);
    }

    fn check_settings(&self, settings: &serde_json::Value) -> Result<(), serde_json::Error> {
        CashApp.check_settings(settings)
    }

    fn read_holding(&self, state: &TransactionState) -> Option<Holding> {
        CashApp.read_holding(state)
    }

    fn read_state(&self, state: &TransactionState) -> Option<serde_json::Value> {
        CashApp.read_state(state)
    }
}

struct SlowContract(Arc<dyn Contract>);

impl Contract for SlowContract {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn code(&self) -> SecureHash {
        self.0.code()
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let mut spent = Duration::ZERO;
        let mut last = Instant::now();
        while spent < COST {
            let now = Instant::now();
            spent += (now - last).min(MAX_STEP);
            last = now;
        }
        self.0.verify(tx)
    }
}
