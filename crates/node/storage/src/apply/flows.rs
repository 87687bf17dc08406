//! Flows: their rows, their journals, their ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{ClientId, FlowId, FlowOutcome, FlowStart, FlowStatus};

use super::{Batch, Failure, Ticket, flow_id};
use crate::error::{Doing, Error};
use crate::prepare::Prepared;
use crate::sql::{Value, batch, int, values};
use crate::unit::{Committed, Refusal};

batch!(INSERT_FLOWS, 2, [
        flow: Bytes, class: Text, arguments: Text, client: Text, origin: Text, status: Text, checkpoint: Bytes,
        progress: Text, outcome: Text, started: Int, finished: Int,
    ],
    "INSERT INTO flows (flow_id, class, arguments, client_id, origin, status, checkpoint, progress, outcome,
                        started_at, finished_at, owner, generation)
     SELECT d.flow, d.class, d.arguments, d.client, d.origin, d.status, d.checkpoint, d.progress, d.outcome,
            d.started, d.finished, $1, $2 FROM {rows} WHERE true");
batch!(UPDATE_FLOWS, 2, [flow: Bytes, state: Text, header: Bytes, step: Text],
    "UPDATE flows SET status = d.state, checkpoint = d.header, progress = COALESCE(d.step, progress),
                      owner = $1, generation = $2
     FROM {rows} WHERE flow_id = d.flow AND COALESCE(finished_at, 0) = 0");
batch!(FORGET_FLOWS, 0, [flow: Bytes],
    // Not `client_id IS NULL`, for which SQLite would take the index of client ids, and read every flow that has none.
    "DELETE FROM flows WHERE COALESCE(client_id, '') = '' AND flow_id IN (SELECT d.flow FROM {rows})");
batch!(FINISH_FLOWS, 3, [flow: Bytes, state: Text, result: Text, step: Text],
    "UPDATE flows SET status = d.state, outcome = d.result, progress = COALESCE(d.step, progress), finished_at = $1,
                      owner = $2, generation = $3
     FROM {rows} WHERE flow_id = d.flow AND COALESCE(finished_at, 0) = 0");
batch!(INSERT_JOURNAL, 0, [flow: Bytes, number: Int, content: Bytes],
    "INSERT INTO journal (flow_id, seq, entries) SELECT d.flow, d.number, d.content FROM {rows} WHERE true");
batch!(DELETE_JOURNAL, 0, [flow: Bytes],
    "DELETE FROM journal WHERE flow_id IN (SELECT d.flow FROM {rows})");
batch!(DELETE_LOCKS, 0, [flow: Bytes],
    "DELETE FROM vault_locks WHERE flow_id IN (SELECT d.flow FROM {rows})");
batch!(FORGET_RESULTS, 0, [flow: Bytes],
    "DELETE FROM flows WHERE finished_at IS NOT NULL AND flow_id IN (SELECT d.flow FROM {rows}) RETURNING flow_id");

/// What a batch does to one flow, all its steps together.
struct Change<'a> {
    start: Option<&'a FlowStart>,
    status: FlowStatus,
    checkpoint: &'a [u8],
    progress: Option<&'a str>,
    outcome: Option<&'a FlowOutcome>,
}

impl Change<'_> {
    /// Whether the flow ends and may have left something in the database before.
    fn leaves_things(&self) -> bool {
        self.outcome.is_some() && self.start.is_none()
    }

    fn outcome(&self) -> Option<String> {
        match self.outcome? {
            FlowOutcome::Completed { result } => Some(result.clone()),
            FlowOutcome::Failed { error } => Some(error.clone()),
            FlowOutcome::Killed => None,
        }
    }

    /// The end decides the status, so that the two cannot contradict each other.
    fn status(&self) -> &'static str {
        match self.outcome {
            None => self.status.name(),
            Some(FlowOutcome::Completed { .. }) => FlowStatus::Completed.name(),
            Some(FlowOutcome::Failed { .. }) => FlowStatus::Failed.name(),
            Some(FlowOutcome::Killed) => FlowStatus::Killed.name(),
        }
    }
}

pub(super) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<Prepared>],
) -> Result<Steps, Failure> {
    let mut changes: BTreeMap<FlowId, Change<'_>> = BTreeMap::new();
    for (index, unit) in units.iter().enumerate() {
        for step in &unit.steps {
            let change = changes.entry(step.flow).or_insert(Change {
                start: None,
                status: step.status,
                checkpoint: &step.checkpoint,
                progress: None,
                outcome: None,
            });
            if change.outcome.is_some() {
                return Err(Failure::Unit(index, Refusal::NoSuchFlow(step.flow)));
            }
            change.start = change.start.or(step.start.as_ref());
            change.status = step.status;
            change.checkpoint = &step.checkpoint;
            change.progress = step.progress.as_deref().or(change.progress);
            change.outcome = step.outcome.as_ref();
        }
    }
    let steps = write_flows(batch, &changes).await?;
    write_journals(batch, units, &changes);
    let ended = changes
        .iter()
        .filter(|(_, change)| change.leaves_things())
        .map(|(flow, _)| flow);
    let mut released: BTreeSet<&FlowId> = units.iter().flat_map(|unit| &unit.unlocked).collect();
    released.extend(ended);
    let rows = released
        .into_iter()
        .flat_map(|flow| values![flow.as_bytes()])
        .collect();
    batch.write_later(&DELETE_LOCKS, &[], rows);
    Ok(steps)
}

/// Steps of flows that were begun before this batch.
pub(super) struct Steps {
    updates: u64,
    updated: Ticket,
    ends: u64,
    forgotten: Ticket,
    /// The ends, for those whose clients may ask for them.
    finished: Vec<Value>,
    one_of_them: Option<FlowId>,
}

impl Steps {
    /// Keeps the results that somebody may ask for, and sees that every flow was there.
    pub(super) async fn conclude(self, batch: &mut Batch<'_>) -> Result<(), Failure> {
        let forgotten = batch.changed(self.forgotten);
        let mut changed = batch.changed(self.updated) + forgotten;
        if forgotten < self.ends {
            let (doing, fence) = ("finishing flows", batch.fence);
            let generation = int(fence.generation())?.into();
            let scalars = [batch.now(), fence.instance().into(), generation];
            changed += batch
                .write(doing, &FINISH_FLOWS, &scalars, self.finished)
                .await?;
        }
        if changed < self.updates + self.ends {
            // One of them; a unit alone has it named.
            return Err(Failure::Some(match self.one_of_them {
                Some(flow) => Refusal::NoSuchFlow(flow),
                None => Refusal::AlreadyConsumed { count: 0 },
            }));
        }
        Ok(())
    }
}

async fn write_flows(
    batch: &mut Batch<'_>,
    changes: &BTreeMap<FlowId, Change<'_>>,
) -> Result<Steps, Failure> {
    let (mut inserted, mut updated, mut ended, mut finished) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let (mut updates, mut ends) = (0, 0);
    for (flow, change) in changes {
        let progress = change.progress.map(str::to_owned);
        match (change.start, change.outcome) {
            // Nobody will ask for it again.
            (
                Some(FlowStart {
                    client_id: None, ..
                }),
                Some(_),
            ) => {}
            (Some(start), outcome) => {
                let origin =
                    serde_json::to_string(&start.origin).map_err(|error| Error::Corrupt {
                        what: format!("origin of flow {flow}"),
                        reason: error.to_string(),
                    })?;
                inserted.extend(values![
                    flow.as_bytes(),
                    start.class.as_str(),
                    start.arguments.as_str(),
                    start.client_id.as_ref().map(|id| id.as_str().to_owned()),
                    origin,
                    change.status(),
                    if outcome.is_some() {
                        &[]
                    } else {
                        change.checkpoint
                    },
                    progress,
                    change.outcome(),
                    start.started_at.as_micros(),
                    outcome.map(|_| batch.now.as_micros()),
                ]);
            }
            (None, None) => {
                updates += 1;
                updated.extend(values![
                    flow.as_bytes(),
                    change.status(),
                    change.checkpoint,
                    progress
                ]);
            }
            (None, Some(_)) => {
                ends += 1;
                ended.extend(values![flow.as_bytes()]);
                finished.extend(values![
                    flow.as_bytes(),
                    change.status(),
                    change.outcome(),
                    progress
                ]);
            }
        }
    }
    let scalars = [
        batch.fence.instance().into(),
        int(batch.fence.generation())?.into(),
    ];
    batch
        .connection
        .execute_batch(&INSERT_FLOWS, &scalars, inserted)
        .await
        .map_err(|source| client_id(source, changes))?;
    let mut strangers = changes.iter().filter(|(_, change)| change.start.is_none());
    Ok(Steps {
        updates,
        updated: batch.write_later(&UPDATE_FLOWS, &scalars, updated),
        ends,
        forgotten: batch.write_later(&FORGET_FLOWS, &[], ended),
        finished,
        one_of_them: strangers.next().map(|(flow, _)| *flow),
    })
}

/// Recognises a client id that is in use.
fn client_id(source: sqlx::Error, changes: &BTreeMap<FlowId, Change<'_>>) -> Failure {
    let taken = source.as_database_error().is_some_and(|refusal| {
        refusal.constraint() == Some("flows_client_id")
            || refusal.message().ends_with("flows.client_id")
    });
    let id: Option<&ClientId> = changes
        .values()
        .find_map(|change| change.start?.client_id.as_ref());
    match id {
        Some(id) if taken => Failure::Some(Refusal::ClientIdTaken(id.clone())),
        _ => Error::Database {
            doing: "starting flows",
            source: source.into(),
        }
        .into(),
    }
}

fn write_journals(
    batch: &mut Batch<'_>,
    units: &[Arc<Prepared>],
    changes: &BTreeMap<FlowId, Change<'_>>,
) {
    let ends = |flow: &FlowId| {
        changes
            .get(flow)
            .is_some_and(|change| change.outcome.is_some())
    };
    let mut rows = Vec::new();
    for step in units
        .iter()
        .flat_map(|unit| &unit.steps)
        .filter(|step| !ends(&step.flow))
    {
        // One row for a step. Each begins where the journal ended, so the key refuses a step that is there already.
        let without_gaps = step
            .entries
            .chunk_by(|one, next| one.0.checked_add(1) == Some(next.0));
        for entries in without_gaps {
            rows.extend(values![step.flow.as_bytes(), entries[0].0, pack(entries)]);
        }
    }
    batch.write_later(&INSERT_JOURNAL, &[], rows);
    let ended = changes.iter().filter(|(_, change)| change.leaves_things());
    let rows = ended
        .flat_map(|(flow, _)| values![flow.as_bytes()])
        .collect();
    batch.write_later(&DELETE_JOURNAL, &[], rows);
}

/// Entries as one value of the journal.
fn pack(entries: &[(u32, Vec<u8>)]) -> Vec<u8> {
    let mut packed = Vec::new();
    for (_, entry) in entries {
        packed.extend((entry.len() as u64).to_le_bytes());
        packed.extend(entry);
    }
    packed
}

/// The entries in a value of the journal, of which there is always one; `None` if it is damaged.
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

/// Removes results that nobody wants any more.
pub(super) async fn forget(
    batch: &mut Batch<'_>,
    units: &[Arc<Prepared>],
    committed: &mut [Committed],
) -> Result<(), Failure> {
    let doing = "removing results of flows";
    let unwanted: BTreeSet<&FlowId> = units.iter().flat_map(|unit| &unit.forgotten).collect();
    let rows = unwanted
        .into_iter()
        .flat_map(|flow| values![flow.as_bytes()])
        .collect();
    let mut removed = BTreeSet::new();
    for row in batch.read(doing, &FORGET_RESULTS, &[], rows).await? {
        removed.insert(flow_id(row.bytes(0).doing(doing)?)?);
    }
    for (unit, committed) in units.iter().zip(committed) {
        let gone = unit.forgotten.iter().filter(|flow| removed.contains(*flow));
        committed.forgotten = gone.copied().collect();
    }
    Ok(())
}

/// Every statement of this chapter, for the test that looks at how the engine finds their rows.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::Batch> {
    vec![
        &*INSERT_FLOWS,
        &*UPDATE_FLOWS,
        &*FORGET_FLOWS,
        &*FINISH_FLOWS,
        &*INSERT_JOURNAL,
        &*DELETE_JOURNAL,
        &*DELETE_LOCKS,
        &*FORGET_RESULTS,
    ]
}

#[cfg(test)]
mod tests {
    use super::{pack, unpack};

    #[test]
    fn a_value_of_the_journal_gives_its_entries_back_unless_it_is_damaged() {
        let entries = [Vec::new(), b"one".to_vec(), vec![7; 300]];
        let packed = pack(&(4..).zip(entries.clone()).collect::<Vec<_>>());
        assert_eq!(unpack(&packed).as_deref(), Some(&entries[..]));
        for end in 0..packed.len() {
            // After the first entry, and after the second.
            let whole = [8, 8 + 8 + 3].contains(&end);
            assert_eq!(unpack(&packed[..end]).is_some(), whole, "{end}");
        }
        assert_eq!(unpack(&[0xff; 20]), None);
    }
}
