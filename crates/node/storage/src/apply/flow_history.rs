//! Copies finished flows to the history, before their rows are deleted.
//!
//! The history is only for display. A flow whose id it already has is skipped, because a peer can
//! cause the same responder's id twice. Successful flows of the node itself, such as health checks,
//! are skipped too.

use std::collections::BTreeSet;

use quorate_flow::{FlowId, FlowStart, FlowStatus, Origin};
use serde_json::Value as Json;

use super::Batch;
use crate::columns::id_rows;
use crate::error::Error;
use crate::sql::{Step, Value, batch, int, values};

const WRITING: &str = "writing the flow history";

/// The number of characters that are kept of a flow's arguments, progress and outcome.
const MAX_TEXT_CHARS: usize = 2_000;

/// The number of elements that are kept of each list in a long error.
const MAX_ERROR_ELEMENTS: usize = 32;

const INSERT: &str = "INSERT INTO flow_history (flow_id, status, progress, outcome, parties,
    timeline, class, arguments, client_id, origin, started_at, finished_at, owner, generation)";

batch!(INSERT_UNSTORED, 2, [
        flow: Bytes, state: Text, step: Text, result: Text, peers: Text, events: Text,
        class: Text, arguments: Text, origin: Text, started: Int,
    ],
    &format!("{INSERT} SELECT d.flow, d.state, d.step, d.result, d.peers, d.events, d.class,
         d.arguments, NULL, d.origin, d.started, {{start}}, $1, $2
     FROM {{rows}} WHERE true ON CONFLICT (flow_id) DO NOTHING"));
batch!(COPY_ENDING, 2,
    [flow: Bytes, state: Text, step: Text, result: Text, peers: Text, events: Text],
    &format!("{INSERT} SELECT d.flow, d.state,
         COALESCE(d.step, SUBSTR(f.progress, 1, {MAX_TEXT_CHARS})), d.result,
         COALESCE(d.peers, f.parties), f.timeline || d.events, f.class,
         SUBSTR(f.arguments, 1, {MAX_TEXT_CHARS}), NULL, f.origin, f.started_at, {{start}}, $1, $2
     FROM {{rows}} JOIN flows f ON f.flow_id = {{key d.flow}}
     WHERE COALESCE(f.client_id, '') = '' AND (d.state <> 'COMPLETED' OR f.origin <> '\"Service\"')
     ON CONFLICT (flow_id) DO NOTHING"));
batch!(COPY_FINISHED, 0, [flow: Bytes],
    &format!("{INSERT} SELECT f.flow_id, f.status, SUBSTR(f.progress, 1, {MAX_TEXT_CHARS}),
         CASE WHEN f.status = 'COMPLETED' THEN SUBSTR(f.outcome, 1, {MAX_TEXT_CHARS}) ELSE f.outcome END,
         f.parties, f.timeline, f.class, SUBSTR(f.arguments, 1, {MAX_TEXT_CHARS}), f.client_id,
         f.origin, f.started_at, f.finished_at, f.owner, f.generation
     FROM {{rows}} JOIN flows f ON f.flow_id = {{key d.flow}}
     WHERE COALESCE(f.finished_at, 0) <> 0 ON CONFLICT (flow_id) DO NOTHING"));

/// The last step of a flow that may have no client id.
pub(super) struct Ending<'a> {
    pub(super) flow: FlowId,
    /// Set if the flow has also started in this batch, so that it has no row.
    pub(super) start: Option<&'a FlowStart>,
    pub(super) status: FlowStatus,
    pub(super) progress: Option<&'a str>,
    pub(super) outcome: Option<String>,
    pub(super) parties: Option<&'a str>,
    pub(super) timeline: &'a str,
}

/// Queues the copies of those flows that have no client id. Their rows must still exist.
pub(super) fn add_ending(batch: &mut Batch<'_>, endings: Vec<Ending<'_>>) -> Result<(), Error> {
    let mut unstored = Vec::new();
    let mut stored = Vec::new();
    for Ending { flow, start, status, progress, outcome, parties, timeline } in endings {
        let outcome = match status {
            // An unknown outcome is JSON that lists transactions.
            FlowStatus::Killed => outcome,
            FlowStatus::Failed => outcome.as_deref().map(shorten_error),
            _ => outcome.as_deref().map(shorten),
        };
        let parties = parties.map(str::to_owned);
        let row = values![&flow, status.name(), progress.map(shorten), outcome, parties, timeline];
        match start {
            None => stored.extend(row),
            Some(start) if start.origin == Origin::Service && status == FlowStatus::Completed => {}
            Some(start) => unstored.extend(row.into_iter().chain(start_columns(flow, start)?)),
        }
    }
    let owner = values![batch.fence.instance(), int(batch.fence.generation())?];
    batch.write(Step::batch(WRITING, &INSERT_UNSTORED, owner.clone(), unstored));
    batch.write(Step::batch(WRITING, &COPY_ENDING, owner, stored));
    Ok(())
}

/// Queues the copies of finished flows whose client ids are about to be removed.
pub(super) fn add_finished(batch: &mut Batch<'_>, flows: &BTreeSet<FlowId>) {
    batch.write(Step::batch(WRITING, &COPY_FINISHED, Vec::new(), id_rows(flows)));
}

fn start_columns(flow: FlowId, start: &FlowStart) -> Result<Vec<Value>, Error> {
    let origin = serde_json::to_string(&start.origin)
        .map_err(|error| Error::corrupt(format!("origin of flow {flow}"), error))?;
    let started = start.started_at.as_micros();
    Ok(values![shorten(&start.class), shorten(&start.arguments), origin, started])
}

/// The text may come from a peer, and PostgreSQL refuses a NUL character.
fn shorten(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).map(|c| if c == '\0' { ' ' } else { c }).collect()
}

/// Shortens the texts and lists in an error's JSON, so that its kind can still be read.
fn shorten_error(error: &str) -> String {
    fn shorten_value(value: &mut Json) {
        match value {
            Json::String(text) => *text = shorten(text),
            Json::Array(elements) => {
                elements.truncate(MAX_ERROR_ELEMENTS);
                elements.iter_mut().for_each(shorten_value);
            }
            Json::Object(members) => members.values_mut().for_each(shorten_value),
            _ => {}
        }
    }
    match serde_json::from_str::<Json>(error) {
        Ok(mut value) if error.len() > MAX_TEXT_CHARS => {
            shorten_value(&mut value);
            value.to_string()
        }
        _ => shorten(error),
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&INSERT_UNSTORED, &COPY_ENDING, &COPY_FINISHED]
}

#[cfg(test)]
mod tests {
    use quorate_flow::FlowError;

    use super::*;

    #[test]
    fn long_error_is_still_valid_json() {
        let json =
            |length| serde_json::to_string(&FlowError::internal("é".repeat(length))).unwrap();
        let shortened: FlowError = serde_json::from_str(&shorten_error(&json(9_000))).unwrap();
        assert_eq!(serde_json::to_string(&shortened).unwrap(), json(MAX_TEXT_CHARS));
    }
}
