//! Grants soft locks on vault states to concurrent flows, so that each state goes to at most one
//! flow.
//!
//! Requests with the same condition share one read of the available states. States are assigned in
//! memory, and one statement writes all the locks. Requests in which the flow names the states are
//! served first, because no other states would do, and the others in request order. A request that can use a
//! selection index chooses states by amount ([`by_amount`]). Other requests take the oldest first.
//!
//! The work here delays every commit, so it is bounded, and a request may fail although the states
//! exist. [`Selector`](crate::Selector) then searches for them outside the write transaction.

mod by_amount;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{FlowId, LockTarget};
use quorate_ledger::{StateAndRef, StateRef};

use self::by_amount::CandidatesByAmount;
use super::{Batch, BatchError};
use crate::columns::{decode_state, id_rows};
use crate::error::Error;
use crate::prepare::{PreparedLock, PreparedUnit};
use crate::sql::{Row, batch, int, values};
use crate::unit::LockError;

/// A write batch reads no further page of unconsumed states for one condition once it has scanned
/// this many.
const MAX_WALKED: usize = 512;

/// Minimum and maximum number of candidate states that one read fetches for soft locking. Within
/// this range, the page size grows with the number of lock requests, and with each page.
const PAGE_SIZE_RANGE: std::ops::RangeInclusive<usize> = 32..=1_024;
const PAGE_PER_REQUEST: usize = 4;

batch!(READ_FLOWS, 0, [flow: Bytes],
    "SELECT f.flow_id FROM {rows} JOIN flows f ON f.flow_id = {key d.flow}
     WHERE COALESCE(f.finished_at, 0) = 0");
batch!(READ_LOCKS, 0, [flow: Bytes, number: Int],
    "SELECT l.flow_id, l.seq, v.produced_seq, v.tx_id, v.idx, v.state FROM {rows}
     JOIN vault_locks l ON l.flow_id = {key d.flow} AND l.seq = d.number
     JOIN vault_states v ON v.tx_id = {key l.tx_id} AND v.idx = l.idx");
batch!(WRITE_LOCKS, 1, [tx: Bytes, number: Int, flow: Bytes, request: Int],
    "INSERT INTO vault_locks (tx_id, idx, flow_id, seq, locked_at)
     SELECT d.tx, d.number, d.flow, d.request, $1 FROM {rows} WHERE true");

batch!(READ_NAMED, 0, [tx: Bytes, number: Int],
    "SELECT v.tx_id, v.idx, v.state, v.produced_seq, l.flow_id FROM {rows}
     JOIN vault_states v ON v.tx_id = {key d.tx} AND v.idx = d.number AND v.status < 1
     LEFT JOIN vault_locks l ON l.tx_id = {key v.tx_id} AND l.idx = v.idx");

/// A vault state that is a candidate for a soft lock, with its position in the selection order.
#[derive(Clone)]
struct LockableState {
    order: (i64, u32),
    amount: i64,
    reference: StateRef,
    /// The encoded state. It is decoded only if selected, because parsing its keys costs more than
    /// reading the row.
    state: Vec<u8>,
    /// Whether the flow that requests a soft lock on this state already holds that lock.
    is_held: bool,
}

/// Queues the locks that steps hold on states which they produce themselves. The caller must flush
/// them before [`apply`] selects states.
pub(super) fn write_step_locks(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    let steps = || units.iter().flat_map(|unit| &unit.steps);
    // Nothing would release the locks of a flow that ends in this batch, even in a later step.
    let last_steps = steps().filter(|step| step.outcome.is_some());
    let ended: BTreeSet<FlowId> = last_steps.map(|step| step.flow).collect();
    let mut rows = Vec::new();
    for step in steps().filter(|step| !ended.contains(&step.flow)) {
        for (state, seq) in &step.locked {
            rows.extend(values![&state.tx, state.index, &step.flow, *seq]);
        }
    }
    batch.defer_write(&WRITE_LOCKS, &[batch.now()], rows);
}

/// Grants or refuses each of `requests`, and returns the results in the same order.
pub(super) async fn apply(
    batch: &mut Batch<'_>,
    requests: &[Arc<PreparedLock>],
) -> Result<Vec<Result<Vec<StateAndRef>, LockError>>, BatchError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    let unfinished = unfinished_flows(batch, requests).await?;
    let existing = existing_locks(batch, requests).await?;
    let referenced = read_referenced(batch, requests).await?;
    let mut results: Vec<Option<Result<Vec<LockableState>, LockError>>> = requests
        .iter()
        .map(|request| {
            if !unfinished.contains(&request.flow) {
                return Some(Err(LockError::FlowEnded(request.flow)));
            }
            existing.get(&(request.flow, request.seq)).cloned().map(Ok)
        })
        .collect();
    let mut taken: BTreeSet<StateRef> = BTreeSet::new();
    let mut rows = Vec::new();
    let mut order = Vec::from_iter(0..requests.len());
    order.sort_by_key(|index| requests[*index].is_selection);
    for index in order {
        if results[index].is_some() {
            continue;
        }
        let first = &requests[index];
        // All requests with the same condition are served together. A duplicate request in the
        // batch gets the result of the first.
        let has_same_condition = |other: &PreparedLock| {
            other.filter == first.filter && other.amount == first.amount && !is_by_reference(other)
        };
        let mut group: Vec<usize> = vec![index];
        if !is_by_reference(first) {
            group.extend(
                (index + 1..requests.len())
                    .filter(|i| results[*i].is_none() && has_same_condition(&requests[*i])),
            );
        }
        let mut by_age = if first.by_reference_only {
            CandidatesByAge::from_refs(first, &referenced)
        } else {
            CandidatesByAge::new(first, group.len())
        };
        let ranges = first.ranges.as_ref();
        let mut by_amount =
            ranges.map(|ranges| CandidatesByAmount::new(first, ranges, group.len()));
        for index in group {
            let request = &requests[index];
            let duplicate = (0..index).find(|i| {
                (requests[*i].flow, requests[*i].seq) == (request.flow, request.seq)
                    && results[*i].is_some()
            });
            let result = match duplicate {
                Some(duplicate) => results[duplicate].clone().unwrap_or_else(|| Ok(Vec::new())),
                None => {
                    let result = match (&mut by_amount, &request.target) {
                        (Some(by_amount), LockTarget::Sum { at_least, .. }) if *at_least > 0 => {
                            let max_states = request.max_states;
                            by_amount.select(batch, *at_least, max_states, &taken).await?
                        }
                        _ => by_age.select(batch, request, &taken).await?,
                    };
                    for candidate in result.iter().flatten() {
                        taken.insert(candidate.reference);
                        if candidate.is_held {
                            continue;
                        }
                        let StateRef { tx, index } = candidate.reference;
                        rows.extend(values![&tx, index, &request.flow, request.seq]);
                    }
                    result
                }
            };
            results[index] = Some(result);
        }
    }
    let operation = "writing soft locks";
    batch.write(operation, &WRITE_LOCKS, &[batch.now()], rows).await?;
    let decode = |locked: &LockableState| decode_state(locked.reference, &locked.state);
    let mut decoded = Vec::new();
    for result in results {
        decoded.push(match result.unwrap_or(Ok(Vec::new())) {
            Ok(locked) => Ok(locked.iter().map(decode).collect::<Result<Vec<_>, Error>>()?),
            Err(error) => Err(error),
        });
    }
    Ok(decoded)
}

fn is_by_reference(request: &PreparedLock) -> bool {
    matches!(request.target, LockTarget::References(_))
}

async fn unfinished_flows(
    batch: &mut Batch<'_>,
    requests: &[Arc<PreparedLock>],
) -> Result<BTreeSet<FlowId>, BatchError> {
    let operation = "reading the flows that request soft locks";
    let flows: BTreeSet<FlowId> = requests.iter().map(|request| request.flow).collect();
    let rows = id_rows(&flows);
    let mut unfinished = BTreeSet::new();
    for row in batch.read(operation, &READ_FLOWS, &[], rows).await? {
        unfinished.insert(row.flow_id(0)?);
    }
    Ok(unfinished)
}

/// Returns the states already locked by these soft lock requests, because a flow repeats its
/// request when it is replayed after a crash. A request in which the flow itself names the states
/// is skipped, because its repetition names the same ones.
async fn existing_locks(
    batch: &mut Batch<'_>,
    requests: &[Arc<PreparedLock>],
) -> Result<BTreeMap<(FlowId, u32), Vec<LockableState>>, BatchError> {
    let operation = "reading existing soft locks";
    let requests = requests.iter().filter(|request| request.is_selection);
    let keys: BTreeSet<_> = requests.map(|request| (request.flow, request.seq)).collect();
    let rows = keys.iter().flat_map(|(flow, seq)| values![flow, *seq]);
    let rows = rows.collect();
    let mut found: BTreeMap<(FlowId, u32), Vec<LockableState>> = BTreeMap::new();
    for row in batch.read(operation, &READ_LOCKS, &[], rows).await? {
        let flow = row.flow_id(0)?;
        let seq = row.count(1)?.try_into().unwrap_or(u32::MAX);
        let reference = row.state_ref(3)?;
        let order = (row.int(2)?, reference.index);
        let state = row.bytes(5)?;
        found.entry((flow, seq)).or_default().push(LockableState {
            order,
            amount: 0,
            reference,
            state,
            is_held: true,
        });
    }
    for candidates in found.values_mut() {
        candidates.sort_by_key(|candidate| candidate.order);
    }
    Ok(found)
}

/// Reads the unconsumed states that soft lock requests name by reference with no further criteria,
/// each with the flow that has locked it, if any.
async fn read_referenced(
    batch: &mut Batch<'_>,
    requests: &[Arc<PreparedLock>],
) -> Result<BTreeMap<StateRef, (LockableState, Option<FlowId>)>, BatchError> {
    let operation = "reading referenced states to lock";
    let mut references: BTreeSet<&StateRef> = BTreeSet::new();
    for request in requests.iter().filter(|request| request.by_reference_only) {
        if let LockTarget::References(refs) = &request.target {
            references.extend(refs);
        }
    }
    let rows = references
        .into_iter()
        .flat_map(|state| values![state.tx.as_bytes(), state.index])
        .collect();
    let mut found = BTreeMap::new();
    for row in batch.read(operation, &READ_NAMED, &[], rows).await? {
        let reference = row.state_ref(0)?;
        let holder = row.optional(4, Row::flow_id)?;
        let candidate = LockableState {
            order: (row.int(3)?, reference.index),
            amount: 1,
            reference,
            state: row.bytes(2)?,
            is_held: holder.is_some(),
        };
        found.insert(reference, (candidate, holder));
    }
    Ok(found)
}

/// The vault states that match one soft lock query condition, read lazily in pages.
///
/// It scans about [`MAX_WALKED`] unconsumed states of the matching types in production order. For a
/// request by reference, it reads the named states instead.
struct CandidatesByAge<'a> {
    template: &'a PreparedLock,
    page_size: usize,
    candidates: Vec<LockableState>,
    walked: usize,
    /// The state types whose vault states are still to be scanned, with the current type last.
    types: Vec<&'a str>,
    after: (i64, i64),
    is_exhausted: bool,
}

impl<'a> CandidatesByAge<'a> {
    fn new(template: &'a PreparedLock, requests: usize) -> Self {
        let page_size =
            (requests * PAGE_PER_REQUEST).clamp(*PAGE_SIZE_RANGE.start(), *PAGE_SIZE_RANGE.end());
        let types: BTreeSet<&str> = template.types.iter().map(String::as_str).collect();
        let types = types.into_iter().rev().collect();
        Self {
            template,
            page_size,
            candidates: Vec::new(),
            walked: 0,
            types,
            after: (0, -1),
            is_exhausted: false,
        }
    }

    /// Collects the states that a soft lock request names and that no other flow has locked.
    fn from_refs(
        request: &'a PreparedLock,
        referenced: &BTreeMap<StateRef, (LockableState, Option<FlowId>)>,
    ) -> Self {
        let mut named = Self::new(request, 1);
        named.is_exhausted = true;
        if let LockTarget::References(refs) = &request.target {
            let refs: BTreeSet<&StateRef> = refs.iter().collect();
            let found = refs.into_iter().filter_map(|state| referenced.get(state));
            let free = found.filter(|(_, holder)| holder.is_none_or(|flow| flow == request.flow));
            named.candidates.extend(free.map(|(candidate, _)| candidate.clone()));
        }
        named
    }

    async fn read_page(&mut self, batch: &mut Batch<'_>) -> Result<(), BatchError> {
        match self.types.last() {
            _ if is_by_reference(self.template) => self.read_named(batch).await,
            Some(state_type) if self.walked < MAX_WALKED => self.walk(batch, state_type).await,
            _ => {
                self.is_exhausted = true;
                Ok(())
            }
        }
    }

    async fn walk(&mut self, batch: &mut Batch<'_>, state_type: &str) -> Result<(), BatchError> {
        let operation = "scanning for states to lock";
        let amount = self.template.amount.as_deref().unwrap_or("1");
        let limit = int(self.page_size as u64)?;
        let filter = self.template.filter.clone();
        let (sql, values) = filter.walk(batch.schemas, state_type, self.after, limit, amount);
        let rows = batch.connection.fetch_dynamic(operation, sql, values);
        let rows = rows.await?;
        for row in &rows {
            self.after = (row.int(3)?, row.int(1)?);
            let matches_condition = row.int(6)? == 1;
            if matches_condition {
                self.add_row(row)?;
            }
        }
        self.walked += rows.len();
        if rows.len() < self.page_size {
            self.types.pop();
            self.after = (0, -1);
        }
        self.page_size = (self.page_size * 2).min(*PAGE_SIZE_RANGE.end());
        Ok(())
    }

    /// Reads the states that a request names by reference and that also match its other criteria.
    async fn read_named(&mut self, batch: &mut Batch<'_>) -> Result<(), BatchError> {
        let operation = "reading referenced states to lock";
        let mut filter = self.template.filter.clone();
        let own_flow = filter.bind(self.template.flow.as_bytes());
        let rest = format!("AND v.status < 1 AND (l.flow_id IS NULL OR l.flow_id = {own_flow})");
        let columns = "v.tx_id, v.idx, v.state, v.produced_seq, l.flow_id, CAST(1 AS BIGINT)";
        let (sql, values) = filter.select(batch.schemas, columns, &rest);
        let rows = batch.connection.fetch_dynamic(operation, sql, values);
        for row in &rows.await? {
            self.add_row(row)?;
        }
        self.is_exhausted = true;
        Ok(())
    }

    fn add_row(&mut self, row: &Row) -> Result<(), BatchError> {
        let reference = row.state_ref(0)?;
        self.candidates.push(LockableState {
            order: (row.int(3)?, reference.index),
            amount: row.opt_int(5)?.unwrap_or(0),
            is_held: row.opt_bytes(4)?.is_some(),
            state: row.bytes(2)?,
            reference,
        });
        Ok(())
    }

    async fn select(
        &mut self,
        batch: &mut Batch<'_>,
        request: &PreparedLock,
        taken: &BTreeSet<StateRef>,
    ) -> Result<Result<Vec<LockableState>, LockError>, BatchError> {
        self.candidates.retain(|candidate| !taken.contains(&candidate.reference));
        let (requested, max_states) = match &request.target {
            LockTarget::Sum { at_least, .. } => (*at_least, request.max_states),
            LockTarget::Count(count) => (i64::from(*count), request.max_states),
            LockTarget::References(refs) => {
                let requested = refs.iter().collect::<BTreeSet<_>>().len();
                // A request by reference locks all of its states or none, regardless of
                // `max_states`.
                (int(requested as u64)?, requested)
            }
        };
        let mut chosen: Vec<LockableState> = Vec::new();
        let mut sum = 0i64;
        let mut available = 0i64;
        let mut next = 0;
        while sum < requested {
            if next == self.candidates.len() {
                if self.is_exhausted {
                    return Ok(Err(LockError::Insufficient { available, requested }));
                }
                self.read_page(batch).await?;
                self.candidates.retain(|candidate| !taken.contains(&candidate.reference));
                continue;
            }
            let candidate = &self.candidates[next];
            next += 1;
            if candidate.amount <= 0 {
                continue;
            }
            available = available.saturating_add(candidate.amount);
            if chosen.len() < max_states {
                sum = sum.saturating_add(candidate.amount);
                chosen.push(candidate.clone());
            } else if let Some(smallest) = (0..chosen.len()).min_by_key(|i| chosen[*i].amount)
                && chosen[smallest].amount < candidate.amount
            {
                // The limit on the number of states is reached, so a larger amount replaces the
                // smallest selected one.
                sum = sum.saturating_sub(chosen[smallest].amount).saturating_add(candidate.amount);
                chosen[smallest] = candidate.clone();
            }
        }
        chosen.sort_by_key(|candidate| candidate.order);
        Ok(Ok(chosen))
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_FLOWS, &READ_LOCKS, &WRITE_LOCKS, &READ_NAMED]
}
