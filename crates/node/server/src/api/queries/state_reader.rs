//! Converts states to JSON for one response, within a memory budget.
//!
//! An application chooses the JSON of its states. The limit for one state does not bound a
//! response, which can have thousands of states, and parsed JSON is far larger than its text.

use std::cell::Cell;

use quorate_ledger::{StateAndRef, TransactionState};
use quorate_node_flow_runner::applications::Applications;
use quorate_rpc::api;
use serde_json::Value;

/// The memory for the parsed JSON of one response, in bytes.
const BUDGET_BYTES: usize = 256 << 20;
/// The approximate size of a map with few entries, in bytes.
const MAP_BYTES: usize = 640;
/// Maximum nesting depth of a state's JSON. Clients cannot parse a response beyond about 128 levels.
const MAX_DEPTH: usize = 100;

/// Reads the states of one response.
pub(super) struct StateReader<'a> {
    applications: &'a Applications,
    used_bytes: Cell<usize>,
}

impl<'a> StateReader<'a> {
    pub(super) fn new(applications: &'a Applications) -> Self {
        let used_bytes = Cell::new(0);
        Self { applications, used_bytes }
    }

    /// Returns the state's fields, unless no application recognises it or the budget is used up.
    pub(super) fn content(&self, state: &TransactionState) -> Option<Value> {
        self.within_budget(|| self.applications.read_state(state))
    }

    pub(super) fn to_api_state(&self, state: StateAndRef) -> api::State {
        let content = self.content(&state.state);
        api::State::new(state, content)
    }

    /// Returns whether a response with a cursor should end here, to leave room for a large update.
    pub(super) fn should_end_page(&self) -> bool {
        self.used_bytes.get() > BUDGET_BYTES / 4
    }

    /// Returns whether further states are returned without their fields.
    fn is_exhausted(&self) -> bool {
        self.used_bytes.get() >= BUDGET_BYTES
    }

    fn within_budget(&self, read: impl FnOnce() -> Option<Value>) -> Option<Value> {
        if self.is_exhausted() {
            return None;
        }
        let content = read().filter(|content| is_within_depth(content, MAX_DEPTH))?;
        self.used_bytes.update(|used| used + memory_bytes(&content));
        if self.is_exhausted() {
            tracing::warn!(
                limit_bytes = BUDGET_BYTES,
                "the JSON of the states in an RPC response is too large; omitting the rest"
            );
        }
        Some(content)
    }
}

fn is_within_depth(value: &Value, depth: usize) -> bool {
    let fits = |child| depth > 0 && is_within_depth(child, depth - 1);
    match value {
        Value::Array(items) => items.iter().all(fits),
        Value::Object(entries) => entries.values().all(fits),
        _ => true,
    }
}

/// Estimates the memory that `value` occupies.
fn memory_bytes(value: &Value) -> usize {
    let entry_bytes =
        |(key, value): (&String, _)| size_of::<String>() + key.len() + memory_bytes(value);
    let heap_bytes = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len(),
        Value::Array(items) => {
            let unused = (items.capacity() - items.len()) * size_of::<Value>();
            unused + items.iter().map(memory_bytes).sum::<usize>()
        }
        Value::Object(entries) => MAP_BYTES + entries.iter().map(entry_bytes).sum::<usize>(),
    };
    size_of::<Value>() + heap_bytes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deeply_nested_json_is_omitted() {
        let applications = Applications::default();
        let reader = StateReader::new(&applications);
        let nested = |depth| Some((0..depth).fold(json!(0), |inner, _| json!([inner])));
        assert!(reader.within_budget(|| nested(MAX_DEPTH)).is_some());
        assert!(reader.within_budget(|| nested(MAX_DEPTH + 1)).is_none());
    }

    #[test]
    fn budget_counts_parsed_size_and_stops_reading() {
        let applications = Applications::default();
        let reader = StateReader::new(&applications);
        assert!(!reader.should_end_page());
        // 70 KB as text, and about 7 MB in memory.
        let read = || Some(Value::Array(vec![json!({ "": 0 }); 10_000]));
        let returned = (0..50).filter_map(|_| reader.within_budget(read)).count();
        assert!((25..45).contains(&returned), "{returned}");
        assert!(reader.should_end_page());
    }
}
