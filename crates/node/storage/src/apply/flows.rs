//! Writes flow checkpoints to the database: each flow's row, journal entries and outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{ClientId, ClientTag, FlowId, FlowOutcome, FlowStart, FlowStatus, Partition};

use super::flow_history::{self, Ending};
use super::{Batch, BatchError, Control, ReadHandle};
use crate::columns::id_rows;
use crate::error::{DriverError, Error};
use crate::prepare::PreparedUnit;
use crate::sql::{Step, batch, int, values};
use crate::timeline;
use crate::unit::{Committed, RejectionError};

const WRITING: &str = "writing flows";

batch!(READ_UNFINISHED, 0, [flow: Bytes],
    "SELECT f.flow_id FROM {rows} JOIN flows f ON f.flow_id = {key d.flow}
     WHERE COALESCE(f.finished_at, 0) = 0");
batch!(READ_FINISHED, 0, [flow: Bytes],
    "SELECT f.flow_id FROM {rows} JOIN flows f ON f.flow_id = {key d.flow}
     WHERE COALESCE(f.finished_at, 0) <> 0");
batch!(INSERT_FLOWS, 2, [
        flow: Bytes, class: Text, arguments: Text, client: Text, origin: Text, status: Text,
        checkpoint: Bytes, progress: Text, outcome: Text, started: Int, finished: Int,
        part: Int, events: Text, peers: Text,
    ],
    "INSERT INTO flows (flow_id, class, arguments, client_id, origin, status, checkpoint, progress,
         outcome, started_at, finished_at, partition_id, timeline, parties, owner, generation,
         updated_at)
     SELECT d.flow, d.class, d.arguments, d.client, d.origin, d.status, d.checkpoint, d.progress,
         d.outcome, d.started, CASE WHEN d.finished = 1 THEN {start} END, d.part, d.events, d.peers,
         $1, $2, {start}
     FROM {rows} WHERE true");
batch!(UPDATE_FLOWS, 2,
    [flow: Bytes, state: Text, header: Bytes, step: Text, events: Text, peers: Text],
    &format!("UPDATE flows SET status = d.state, checkpoint = d.header,
         progress = COALESCE(d.step, progress), owner = $1, generation = $2, updated_at = {{start}}, {}
     FROM {{rows}} WHERE flow_id = {{key d.flow}} AND COALESCE(finished_at, 0) = 0",
     timeline::assignments()));
batch!(FORGET_FLOWS, 0, [flow: Bytes],
    "DELETE FROM flows
     WHERE client_id IS NULL AND flow_id {in d.flow}");
// A finished flow is never resumed, so its checkpoint is replaced by the empty value in $3.
batch!(FINISH_FLOWS, 3,
    [flow: Bytes, state: Text, result: Text, step: Text, events: Text, peers: Text],
    &format!("UPDATE flows SET status = d.state, outcome = d.result,
         progress = COALESCE(d.step, progress),
         finished_at = {{start}}, owner = $1, generation = $2, checkpoint = $3, {}
     FROM {{rows}}
     WHERE flow_id = {{key d.flow}} AND COALESCE(finished_at, 0) = 0
         AND COALESCE(client_id, '') <> ''",
     timeline::assignments()));
batch!(INSERT_JOURNAL, 0, [flow: Bytes, number: Int, content: Bytes],
    "INSERT INTO journal (flow_id, seq, entries)
     SELECT d.flow, d.number, d.content FROM {rows} WHERE true");
batch!(DELETE_JOURNAL, 0, [flow: Bytes],
    "DELETE FROM journal WHERE flow_id {in d.flow}");
batch!(DELETE_LOCKS, 0, [flow: Bytes],
    "DELETE FROM vault_locks WHERE flow_id {in d.flow}");
batch!(FORGET_RESULTS, 0, [flow: Bytes],
    "DELETE FROM flows WHERE finished_at IS NOT NULL AND flow_id {in d.flow}");
batch!(RECOVER_CLIENT_TAGS, 0, [tag: Bytes, tx: Bytes],
    "INSERT INTO recovered_client_tags (tag, tx_id)
     SELECT d.tag, d.tx FROM {rows} WHERE true ON CONFLICT (tag) DO NOTHING");
batch!(FORGET_CLIENT_TAGS, 0, [forgotten: Bytes],
    "DELETE FROM recovered_client_tags WHERE tag {in d.forgotten}");

/// The combined changes of all steps of one flow that are written in one database transaction.
struct FlowChange<'a> {
    start: Option<&'a FlowStart>,
    status: FlowStatus,
    checkpoint: &'a [u8],
    progress: Option<&'a str>,
    timeline: String,
    parties: Option<&'a str>,
    outcome: Option<&'a FlowOutcome>,
}

impl FlowChange<'_> {
    /// Returns whether the flow finishes in this batch but started in an earlier one, so that it
    /// may have journal rows or soft locks to delete.
    fn needs_cleanup(&self) -> bool {
        self.outcome.is_some() && self.start.is_none()
    }

    fn outcome(&self) -> Option<String> {
        match self.outcome? {
            FlowOutcome::Completed { result } => Some(result.clone()),
            FlowOutcome::Failed { error } => Some(error.clone()),
            FlowOutcome::Killed => None,
            FlowOutcome::Unknown(unknown) => serde_json::to_string(unknown).ok(),
        }
    }

    /// Returns the status to store. The outcome of a finished flow determines its status, so that
    /// the two cannot disagree.
    fn status(&self) -> FlowStatus {
        match self.outcome {
            None => self.status,
            Some(FlowOutcome::Completed { .. }) => FlowStatus::Completed,
            Some(FlowOutcome::Failed { .. }) => FlowStatus::Failed,
            Some(FlowOutcome::Killed | FlowOutcome::Unknown(_)) => FlowStatus::Killed,
        }
    }

    /// Returns the flow's entry for the history, if it finishes and may have no client id.
    fn ending(&self, flow: FlowId) -> Option<Ending<'_>> {
        let has_client_id = self.start.is_some_and(|start| start.client_id.is_some());
        (self.outcome.is_some() && !has_client_id).then(|| Ending {
            flow,
            start: self.start,
            status: self.status(),
            progress: self.progress,
            outcome: self.outcome(),
            parties: self.parties,
            timeline: &self.timeline,
        })
    }
}

pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), BatchError> {
    let mut changes: BTreeMap<FlowId, FlowChange<'_>> = BTreeMap::new();
    for (index, unit) in units.iter().enumerate() {
        for step in &unit.steps {
            let change = changes.entry(step.flow).or_insert(FlowChange {
                start: None,
                status: step.status,
                checkpoint: &step.checkpoint,
                progress: None,
                timeline: String::new(),
                parties: None,
                outcome: None,
            });
            if change.outcome.is_some() {
                let rejection = RejectionError::NoSuchFlow(step.flow);
                return Err(BatchError::Unit(index, rejection));
            }
            change.start = change.start.or(step.start.as_ref());
            change.status = step.status;
            change.checkpoint = &step.checkpoint;
            change.progress = step.progress.as_deref().or(change.progress);
            change.timeline += &step.timeline;
            change.parties = step.parties.as_deref().or(change.parties);
            change.outcome = step.outcome.as_ref();
        }
    }
    let endings = changes.iter().filter_map(|(flow, change)| change.ending(*flow));
    flow_history::add_ending(batch, endings.collect())?;
    write_flows(batch, &changes)?;
    write_journals(batch, units, &changes);
    let ended = changes.iter().filter(|(_, change)| change.needs_cleanup());
    let flows: BTreeSet<&FlowId> = ended.map(|(flow, _)| flow).collect();
    batch.write(Step::batch(WRITING, &DELETE_JOURNAL, Vec::new(), id_rows(flows.iter().copied())));
    batch.write(Step::batch(WRITING, &DELETE_LOCKS, Vec::new(), id_rows(flows)));
    let recovered = units.iter().flat_map(|unit| &unit.recovered_client_tags);
    let rows = recovered.flat_map(|(tag, tx)| values![tag.as_bytes(), tx]);
    batch.write(Step::batch(WRITING, &RECOVER_CLIENT_TAGS, Vec::new(), rows.collect()));
    Ok(())
}

pub(super) async fn forget_client_tag(
    control: &mut Control<'_>,
    tag: &ClientTag,
) -> Result<(), Error> {
    let rows = values![tag.as_bytes()];
    control.write("deleting a client tag", &FORGET_CLIENT_TAGS, &[], rows).await.map(drop)
}

/// Returns a query for those of `flows` that are in the database and have not finished.
pub(super) fn unfinished<'a>(flows: impl IntoIterator<Item = &'a FlowId>) -> Step {
    Step::batch("reading flows", &READ_UNFINISHED, Vec::new(), id_rows(flows))
}

fn write_flows(
    batch: &mut Batch<'_>,
    changes: &BTreeMap<FlowId, FlowChange<'_>>,
) -> Result<(), BatchError> {
    let mut inserted = Vec::new();
    let mut updated = Vec::new();
    let mut ended = Vec::new();
    let mut finished = Vec::new();
    for (flow, change) in changes {
        let progress = change.progress.map(str::to_owned);
        let activity = || values![change.timeline.as_str(), change.parties.map(str::to_owned)];
        match (change.start, change.outcome) {
            // The flow starts and finishes in this batch and has no client id, so its result can
            // never be requested.
            (Some(start), Some(_)) if start.client_id.is_none() => {}
            (Some(start), outcome) => {
                let origin = serde_json::to_string(&start.origin)
                    .map_err(|error| Error::corrupt(format!("origin of flow {flow}"), error))?;
                inserted.extend(values![
                    flow,
                    start.class.as_str(),
                    start.arguments.as_str(),
                    start.client_id.as_ref().map(|id| id.as_str().to_owned()),
                    origin,
                    change.status().name(),
                    outcome.map_or(change.checkpoint, |_| &[]),
                    progress,
                    change.outcome(),
                    start.started_at.as_micros(),
                    outcome.is_some(),
                    i64::from(Partition::of_flow(*flow).index()),
                ]);
                inserted.extend(activity());
            }
            (None, None) => {
                updated.extend(values![flow, change.status().name(), change.checkpoint, progress]);
                updated.extend(activity());
            }
            (None, Some(_)) => {
                ended.push(flow);
                finished.extend(values![flow, change.status().name(), change.outcome(), progress]);
                finished.extend(activity());
            }
        }
    }
    let owner = values![batch.fence.instance(), int(batch.fence.generation())?];
    batch.write(Step::batch(WRITING, &INSERT_FLOWS, owner.clone(), inserted));
    let Some((first, _)) = changes.iter().find(|(_, change)| change.start.is_none()) else {
        return Ok(());
    };
    // The missing flow is unknown. The id is accurate once bisection has reduced the batch to one unit.
    let missing = || BatchError::UnidentifiedUnit(RejectionError::NoSuchFlow(*first));
    let update = Step::batch(WRITING, &UPDATE_FLOWS, owner.clone(), updated);
    batch.write_or(update.requiring_each(), missing());
    batch.write_or(unfinished(ended.iter().copied()).requiring_each(), missing());
    batch.write(Step::batch(WRITING, &FORGET_FLOWS, Vec::new(), id_rows(ended)));
    let scalars = [owner, values![Vec::<u8>::new()]].concat();
    batch.write(Step::batch(WRITING, &FINISH_FLOWS, scalars, finished));
    Ok(())
}

/// Converts an error from writing `units` into a `BatchError`, detecting a duplicate client id.
pub(crate) fn classify_error(error: Error, units: &[Arc<PreparedUnit>]) -> BatchError {
    let Error::Database { source, .. } = &error else {
        return error.into();
    };
    let is_duplicate = match &source.0 {
        DriverError::Postgres { constraint, .. } => {
            constraint.as_deref() == Some("flows_client_id")
        }
        DriverError::Sqlite { message, .. } => message.ends_with("flows.client_id, flows.origin"),
        _ => false,
    };
    let mut steps = units.iter().flat_map(|unit| &unit.steps);
    let id: Option<&ClientId> = steps.find_map(|step| step.start.as_ref()?.client_id.as_ref());
    match id {
        Some(id) if is_duplicate => {
            BatchError::UnidentifiedUnit(RejectionError::ClientIdTaken(id.clone()))
        }
        _ => error.into(),
    }
}

fn write_journals(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    changes: &BTreeMap<FlowId, FlowChange<'_>>,
) {
    let mut rows = Vec::new();
    let steps = units.iter().flat_map(|unit| &unit.steps);
    for step in steps.filter(|step| changes[&step.flow].outcome.is_none()) {
        // Each step writes one row, keyed by its first entry number. The primary key therefore
        // rejects a step that is already stored.
        let runs =
            step.entries.chunk_by(|previous, next| previous.0.checked_add(1) == Some(next.0));
        for entries in runs {
            rows.extend(values![step.flow.as_bytes(), entries[0].0, pack(entries)]);
        }
    }
    batch.write(Step::batch(WRITING, &INSERT_JOURNAL, Vec::new(), rows));
}

/// Encodes journal entries as one column value, each prefixed by its length.
fn pack(entries: &[(u32, Vec<u8>)]) -> Vec<u8> {
    let mut packed = Vec::new();
    for (_, entry) in entries {
        packed.extend((entry.len() as u64).to_le_bytes());
        packed.extend(entry);
    }
    packed
}

/// Decodes the entries in a journal column value, which holds at least one. Returns `None` if the
/// value is corrupt.
pub(crate) fn unpack(mut packed: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut entries = Vec::new();
    loop {
        let (length, rest) = packed.split_first_chunk::<8>()?;
        let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
        let (entry, rest) = rest.split_at_checked(length)?;
        entries.push(entry.to_vec());
        if rest.is_empty() {
            return Some(entries);
        }
        packed = rest;
    }
}

/// Queues the read that [`delete_results`] needs.
pub(super) fn read_results(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> ReadHandle {
    let flows: BTreeSet<&FlowId> = units.iter().flat_map(|unit| &unit.forgotten).collect();
    batch.read(Step::batch("reading flow results", &READ_FINISHED, Vec::new(), id_rows(flows)))
}

/// Deletes the stored results of the finished flows that the units of work list for removal.
pub(super) async fn delete_results(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    finished: ReadHandle,
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    let mut removed = BTreeSet::new();
    for row in batch.rows(finished).await? {
        removed.insert(row.flow_id(0)?);
    }
    flow_history::add_finished(batch, &removed);
    let deletion = Step::batch("deleting flow results", &FORGET_RESULTS, vec![], id_rows(&removed));
    batch.write(deletion.requiring_each());
    for (unit, committed) in units.iter().zip(committed) {
        let deleted = unit.forgotten.iter().filter(|flow| removed.contains(*flow));
        committed.forgotten = deleted.copied().collect();
    }
    Ok(())
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_UNFINISHED,
        &READ_FINISHED,
        &INSERT_FLOWS,
        &UPDATE_FLOWS,
        &FORGET_FLOWS,
        &FINISH_FLOWS,
        &INSERT_JOURNAL,
        &DELETE_JOURNAL,
        &DELETE_LOCKS,
        &FORGET_RESULTS,
        &RECOVER_CLIENT_TAGS,
        &FORGET_CLIENT_TAGS,
    ]
}

#[cfg(test)]
mod tests {
    use super::{pack, unpack};

    #[test]
    fn unpack_round_trips_and_rejects_truncation() {
        let entries = [Vec::new(), b"one".to_vec(), vec![7; 300]];
        let packed = pack(&(4..).zip(entries.clone()).collect::<Vec<_>>());
        assert_eq!(unpack(&packed).as_deref(), Some(&entries[..]));
        for end in 0..packed.len() {
            // Truncating right after the first or the second entry leaves a valid value.
            let is_complete = [8, 8 + 8 + 3].contains(&end);
            assert_eq!(unpack(&packed[..end]).is_some(), is_complete, "{end}");
        }
        assert_eq!(unpack(&[0xff; 20]), None);
    }
}
