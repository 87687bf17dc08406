//! A second build for the rolling upgrade tests. Its `thief` application has a newer version, whose
//! migration adds a table with a row for every cash state.

mod thief;

use std::sync::Arc;

use quorate_flow::{App, FlowRegistry};
use quorate_ledger::Contract;
use quorate_ledger::schema::MappedSchema;

use crate::thief::Thief;

struct NextThief;

impl App for NextThief {
    fn name(&self) -> &str {
        Thief.name()
    }

    fn version(&self) -> u32 {
        Thief.version() + 1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Thief.contracts()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        vec![MappedSchema {
            name: "thief",
            table: "thief_coins",
            ..quorate_cash::cash::schema()
        }]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        Thief.register_flows(registry);
    }
}

fn main() -> std::process::ExitCode {
    quorate_cli::run(vec![Arc::new(NextThief)])
}
