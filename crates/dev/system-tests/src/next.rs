//! A second build for the rolling upgrade tests. It simulates the next minor release, with a core
//! migration, or with `TEST_LATER_RELEASES=2` the release after that. Its `thief` application has a
//! newer version, whose migration adds a table with a row for every cash state.

mod thief;

use std::sync::Arc;

use quorate_flow::{App, FlowRegistry};
use quorate_ledger::Contract;
use quorate_ledger::schema::{MappedSchema, SchemaChange};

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
        let mut cash = quorate_cash::CashApp.schemas().remove(0);
        // Only one schema of a state type may have a selection index.
        cash.versions.retain(|change| !matches!(change, SchemaChange::SetSelectionIndex(_)));
        vec![MappedSchema { name: "thief", table: "thief_coins", ..cash }]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        Thief.register_flows(registry);
    }
}

fn main() -> std::process::ExitCode {
    let later = std::env::var("TEST_LATER_RELEASES").unwrap_or_else(|_| "1".to_owned());
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let minor = number(env!("CARGO_PKG_VERSION_MINOR")) + number(&later);
    let release = format!("{}.{minor}.0", env!("CARGO_PKG_VERSION_MAJOR"));
    for (name, value) in [("later_releases", later), ("release", release)] {
        fail::cfg(name, &format!("return({value})")).expect("the action is valid");
    }
    quorate_cli::run(vec![Arc::new(NextThief)])
}
