//! Grants soft locks on vault states to concurrent flows, so that each state goes to at most one
//! flow.
//!
//! Requests with the same condition share one read of the available states, before the transaction.
//! States are assigned in memory, and [`grants`] writes the locks. Requests in which the flow names
//! the states are served first, because no other states would do, and the others in request order. A
//! request that can use a selection index chooses states by amount ([`by_amount`]). Other requests
//! take the oldest first.
//!
//! The work here delays every commit, so it is bounded, and a request may fail although the states
//! exist. [`Selector`](crate::Selector) then searches for them outside the write transaction.

mod by_amount;
mod grants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{FlowId, LockTarget, Partition, PartitionSet};
use quorate_ledger::{StateAndRef, StateRef};

use self::by_amount::CandidatesByAmount;
use self::grants::{Grants, RequestKey, request_key};
use super::{Batch, BatchError, ReadHandle, flows};
use crate::columns::decode_state;
use crate::error::Error;
use crate::feed::POSITIONS_PER_BLOCK;
use crate::prepare::{PreparedLock, PreparedUnit};
use crate::sql::{Row, Step, batch, values};
use crate::unit::{CommitError, LockError, RejectionError};

const SCANNING: &str = "scanning for states to lock";
const READING_NAMED: &str = "reading referenced states to lock";

/// The largest factor by which a writer reads more candidates, to find some that it prefers.
const MAX_SCALE: usize = 8;

/// A write batch reads no further page of unconsumed states for one condition once it has scanned
/// this many.
const MAX_WALKED: usize = 512;

/// Minimum and maximum number of candidate states that one read fetches for soft locking. Within
/// this range, the page size grows with the number of lock requests, and with each page.
const PAGE_SIZE_RANGE: std::ops::RangeInclusive<usize> = 32..=1_024;
const PAGE_PER_REQUEST: usize = 4;

batch!(READ_LOCKS, 0, [flow: Bytes, number: Int],
    "SELECT v.tx_id, v.idx, v.state, v.produced_seq, l.flow_id, l.seq FROM {rows}
     JOIN vault_locks l ON l.flow_id = {key d.flow} AND l.seq = d.number
     JOIN vault_states v ON v.tx_id = {key l.tx_id} AND v.idx = l.idx");
batch!(WRITE_LOCKS, 0, [tx: Bytes, number: Int, flow: Bytes, request: Int],
    "INSERT INTO vault_locks (tx_id, idx, flow_id, seq, locked_at)
     SELECT d.tx, d.number, d.flow, d.request, {start} FROM {rows} WHERE true");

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

impl LockableState {
    /// Decodes a row that starts with `tx_id`, `idx`, `state` and `produced_seq`.
    fn decode(row: &Row, amount: i64, is_held: bool) -> Result<Self, Error> {
        let reference = row.state_ref(0)?;
        let order = (row.int(3)?, reference.index);
        Ok(Self { order, amount, reference, state: row.bytes(2)?, is_held })
    }
}

/// Divides the states among concurrent writers, which would otherwise all choose the same best ones.
#[derive(Clone, Copy)]
struct Preference(PartitionSet);

impl Preference {
    fn of(batch: &Batch<'_>) -> Self {
        Self(batch.partitions)
    }

    fn includes(self, state: &LockableState) -> bool {
        let StateRef { tx, index } = state.reference;
        let number = (usize::from(tx.as_bytes()[0]) + index as usize) % Partition::COUNT;
        Partition::new(number as u8).is_some_and(|partition| self.0.contains(partition))
    }

    /// Returns how many states to read, so that about `count` are preferred.
    fn scale(self, count: usize) -> usize {
        count * Partition::COUNT.div_ceil(self.0.len().max(1)).min(MAX_SCALE)
    }
}

/// Queues the locks that steps hold on states which they produce themselves.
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
    batch.write(Step::batch("writing soft locks", &WRITE_LOCKS, Vec::new(), rows));
}

type Choice = Result<Vec<LockableState>, LockError>;

/// A batch's soft lock requests, with the queued reads that usually suffice to decide them.
pub(super) struct Selections<'a> {
    requests: &'a [Arc<PreparedLock>],
    unfinished: ReadHandle,
    existing: ReadHandle,
    referenced: ReadHandle,
    /// In the order in which they are served.
    groups: Vec<Group<'a>>,
}

/// The requests that share their candidates.
struct Group<'a> {
    /// The indexes of the requests.
    members: Vec<usize>,
    by_age: CandidatesByAge<'a>,
    by_amount: Option<CandidatesByAmount<'a>>,
}

impl<'a> Group<'a> {
    fn new(batch: &mut Batch<'_>, requests: &'a [Arc<PreparedLock>], members: Vec<usize>) -> Self {
        let first = &*requests[members[0]];
        let mut by_age = CandidatesByAge::new(first, members.len(), Preference::of(batch));
        let amounts = Vec::from_iter(members.iter().filter_map(|i| indexed_amount(&requests[*i])));
        if amounts.len() < members.len() && !first.by_reference_only {
            by_age.queue_page(batch);
        }
        let ranges = first.ranges.as_ref();
        let by_amount = ranges.map(|ranges| CandidatesByAmount::new(batch, first, ranges, amounts));
        Self { members, by_age, by_amount }
    }

    async fn select(
        &mut self,
        batch: &mut Batch<'_>,
        request: &PreparedLock,
        taken: &BTreeSet<StateRef>,
    ) -> Result<Choice, BatchError> {
        match (&mut self.by_amount, indexed_amount(request)) {
            (Some(by_amount), Some(amount)) => {
                by_amount.select(batch, amount, request.max_states, taken).await
            }
            _ => self.by_age.select(batch, request, taken).await,
        }
    }
}

/// Returns the amount of a request that can use a selection index.
fn indexed_amount(request: &PreparedLock) -> Option<i64> {
    match request.target {
        LockTarget::Sum { at_least, .. } if at_least > 0 && request.ranges.is_some() => {
            Some(at_least)
        }
        _ => None,
    }
}

fn is_by_reference(request: &PreparedLock) -> bool {
    matches!(request.target, LockTarget::References(_))
}

/// Returns the amount or the number of states that `request` needs, and its limit on states.
fn demand(request: &PreparedLock) -> (i64, usize) {
    match &request.target {
        LockTarget::Sum { at_least, .. } => (*at_least, request.max_states),
        LockTarget::Count(count) => (i64::from(*count), request.max_states),
        LockTarget::References(refs) => {
            // A request by reference locks all of its states or none, regardless of `max_states`.
            let count = refs.iter().collect::<BTreeSet<_>>().len();
            (count as i64, count)
        }
    }
}

impl<'a> Selections<'a> {
    pub(super) fn queue(batch: &mut Batch<'_>, requests: &'a [Arc<PreparedLock>]) -> Self {
        let unfinished = flows::unfinished(BTreeSet::from_iter(requests.iter().map(|it| &it.flow)));
        // A flow repeats its request when it is replayed after a crash. If the flow itself names the
        // states, the repetition names the same ones.
        let selections = requests.iter().filter(|request| request.is_selection);
        let keys: BTreeSet<_> = selections.map(|request| (request.flow, request.seq)).collect();
        let keys = keys.iter().flat_map(|(flow, seq)| values![flow, *seq]).collect();
        batch.named.extend(requests.iter().flat_map(|request| request.named()));
        let plain = requests.iter().filter(|request| request.by_reference_only);
        let references = BTreeSet::from_iter(plain.flat_map(|request| request.named()));
        let named = references.iter().flat_map(|state| values![&state.tx, state.index]).collect();
        let mut order = Vec::from_iter(0..requests.len());
        order.retain(|index| batch.owns(requests[*index].flow));
        order.sort_by_key(|index| requests[*index].is_selection);
        let mut groups: Vec<Vec<usize>> = Vec::new();
        for index in order {
            let request = &requests[index];
            let has_same_condition = |members: &&mut Vec<usize>| {
                let other = &requests[members[0]];
                !is_by_reference(request)
                    && !is_by_reference(other)
                    && (&other.filter, &other.amount) == (&request.filter, &request.amount)
            };
            match groups.iter_mut().find(has_same_condition) {
                Some(members) => members.push(index),
                None => groups.push(vec![index]),
            }
        }
        Self {
            requests,
            unfinished: batch.read(unfinished),
            existing: batch.read(Step::batch("reading soft locks", &READ_LOCKS, Vec::new(), keys)),
            referenced: batch.read(Step::batch(READING_NAMED, &READ_NAMED, Vec::new(), named)),
            groups: groups.into_iter().map(|it| Group::new(batch, requests, it)).collect(),
        }
    }

    /// Chooses the states for each request, and queues their locks.
    pub(super) async fn decide(
        self,
        batch: &mut Batch<'_>,
        units: &[Arc<PreparedUnit>],
    ) -> Result<PendingLocks, BatchError> {
        let mut unfinished = BTreeSet::new();
        for row in batch.rows(self.unfinished).await? {
            unfinished.insert(row.flow_id(0)?);
        }
        for step in units.iter().flat_map(|unit| &unit.steps) {
            match step.outcome {
                None => unfinished.insert(step.flow),
                Some(_) => unfinished.remove(&step.flow),
            };
        }
        let mut choices = existing_locks(batch.rows(self.existing).await?)?;
        let mut referenced = referenced_states(batch.rows(self.referenced).await?)?;
        let produced = produced_states(batch, units);
        referenced.extend(produced.clone());
        // The criteria for a produced state are checked by undoing its new lock. A state that its flow
        // holds already gets no new lock.
        let needs_lock = |state| produced.get(state).is_some_and(|(it, _)| !it.is_held);
        let mut unchecked = Vec::new();
        let mut taken = std::mem::take(&mut batch.consumed);
        let mut locks = BTreeMap::new();
        for mut group in self.groups {
            for index in std::mem::take(&mut group.members) {
                let request = &*self.requests[index];
                let key = (request.flow, request.seq);
                // A duplicate request in the batch gets the result of the first.
                if !unfinished.contains(&request.flow) || choices.contains_key(&key) {
                    continue;
                }
                if request.by_reference_only {
                    group.by_age.add_named(&referenced);
                    group.by_age.is_exhausted = true;
                } else if request.named().iter().any(needs_lock) {
                    group.by_age.add_named(&produced);
                    unchecked.push(request);
                }
                let choice = group.select(batch, request, &taken).await?;
                for state in choice.iter().flatten() {
                    taken.insert(state.reference);
                    locks.extend((!state.is_held).then_some((state.reference, key)));
                }
                choices.insert(key, choice);
            }
        }
        let decode = |locked: &LockableState| decode_state(locked.reference, &locked.state);
        let mut results = Vec::new();
        for request in self.requests {
            let flow = request.flow;
            let result = match choices.get(&(flow, request.seq)) {
                _ if !batch.owns(flow) => {
                    Err(CommitError::Rejected(Arc::new(RejectionError::NotOwner(flow))).into())
                }
                Some(Ok(states)) if unfinished.contains(&flow) => {
                    Ok(states.iter().map(decode).collect::<Result<Vec<_>, Error>>()?)
                }
                Some(Err(error)) => Err(error.clone()),
                _ => Err(LockError::FlowEnded(flow)),
            };
            results.push((Arc::clone(request), result));
        }
        Ok(PendingLocks { results, grants: Grants::write(batch, &locks, &unchecked) })
    }
}

type LockResult = Result<Vec<StateAndRef>, LockError>;

/// The results that a batch's soft lock requests have unless another writer is faster.
pub(super) struct PendingLocks {
    results: Vec<(Arc<PreparedLock>, LockResult)>,
    grants: Grants,
}

impl PendingLocks {
    /// Returns the query whose rows [`confirm`](Self::confirm) needs.
    pub(super) fn query(&self) -> Step {
        self.grants.query()
    }

    /// Returns the result of each request, in request order.
    pub(super) fn confirm(self, granted: &[Row]) -> Result<Vec<LockResult>, Error> {
        let lost = self.grants.lost(granted)?;
        let results = self.results.into_iter().map(|(request, result)| {
            match lost.contains(&(request.flow, request.seq)) {
                true => {
                    Err(LockError::Insufficient { available: 0, requested: demand(&request).0 })
                }
                false => result,
            }
        });
        Ok(results.collect())
    }
}

/// Decodes the rows of [`READ_LOCKS`].
fn existing_locks(rows: Vec<Row>) -> Result<BTreeMap<RequestKey, Choice>, Error> {
    let mut found: BTreeMap<RequestKey, Vec<LockableState>> = BTreeMap::new();
    for row in rows {
        let state = LockableState::decode(&row, 0, true)?;
        found.entry(request_key(&row, 4)?).or_default().push(state);
    }
    for candidates in found.values_mut() {
        candidates.sort_by_key(|candidate| candidate.order);
    }
    Ok(found.into_iter().map(|(key, states)| (key, Ok(states))).collect())
}

/// The unconsumed states that requests name by reference, each with the flow that has locked it, if
/// any.
type Referenced = BTreeMap<StateRef, (LockableState, Option<FlowId>)>;

/// Decodes the rows of [`READ_NAMED`].
fn referenced_states(rows: Vec<Row>) -> Result<Referenced, Error> {
    let mut found = BTreeMap::new();
    for row in rows {
        let holder = row.optional(4, Row::flow_id)?;
        let candidate = LockableState::decode(&row, 1, holder.is_some())?;
        found.insert(candidate.reference, (candidate, holder));
    }
    Ok(found)
}

/// Returns the states that requests name and the batch itself produces. A flow must be able to lock
/// its new output in the same commit, because another flow could select it before the next one.
fn produced_states(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Referenced {
    let produced = std::mem::take(&mut batch.produced).into_iter();
    let states = produced.map(|(reference, (offset, state))| {
        // The block is not drawn yet, but it follows that of every stored state.
        let order = (i64::MAX - POSITIONS_PER_BLOCK + offset, reference.index);
        let mut steps = units.iter().flat_map(|unit| &unit.steps);
        let holder = steps.find(|step| step.locked.contains_key(&reference)).map(|step| step.flow);
        let is_held = holder.is_some();
        (reference, (LockableState { order, amount: 1, reference, state, is_held }, holder))
    });
    states.collect()
}

/// The vault states that match one soft lock query condition, read lazily in pages.
///
/// It scans about [`MAX_WALKED`] unconsumed states of the matching types in production order. For a
/// request by reference, it reads the named states instead.
struct CandidatesByAge<'a> {
    template: &'a PreparedLock,
    preference: Preference,
    page_size: usize,
    /// The read of the next page, if it is queued.
    queued: Option<ReadHandle>,
    candidates: Vec<LockableState>,
    walked: usize,
    /// The state types whose vault states are still to be scanned, with the current type last.
    types: Vec<&'a str>,
    after: (i64, i64),
    is_exhausted: bool,
}

impl<'a> CandidatesByAge<'a> {
    fn new(template: &'a PreparedLock, requests: usize, preference: Preference) -> Self {
        let page_size = preference
            .scale(requests * PAGE_PER_REQUEST)
            .clamp(*PAGE_SIZE_RANGE.start(), *PAGE_SIZE_RANGE.end());
        let types: BTreeSet<&str> = template.types.iter().map(String::as_str).collect();
        let types = types.into_iter().rev().collect();
        Self {
            template,
            preference,
            page_size,
            queued: None,
            candidates: Vec::new(),
            walked: 0,
            types,
            after: (0, -1),
            is_exhausted: false,
        }
    }

    /// Adds those of `states` that the request names and that no other flow has locked.
    fn add_named(&mut self, states: &Referenced) {
        let request = self.template;
        let refs = BTreeSet::from_iter(request.named());
        let found = refs.into_iter().filter_map(|state| states.get(state));
        let free = found.filter(|(_, holder)| holder.is_none_or(|flow| flow == request.flow));
        self.candidates.extend(free.map(|(candidate, _)| candidate.clone()));
    }

    /// Queues the read of the next page, unless one is queued or there is none.
    fn queue_page(&mut self, batch: &mut Batch<'_>) {
        let mut filter = self.template.filter.clone();
        let step = match (&self.template.target, self.types.last()) {
            _ if self.queued.is_some() => return,
            (LockTarget::References(refs), _) if refs.is_empty() => return,
            // The states that the request names and that also match its other criteria.
            (LockTarget::References(refs), _) => {
                let own_flow = filter.bind(self.template.flow.as_bytes());
                let is_free =
                    format!("v.status < 1 AND (l.flow_id IS NULL OR l.flow_id = {own_flow})");
                let columns =
                    "v.tx_id, v.idx, v.state, v.produced_seq, l.flow_id, CAST(1 AS BIGINT)";
                let states = filter.named_states(batch.schemas, refs);
                let sql = filter.scan(batch.schemas, columns, &states, &is_free);
                Step::dynamic(READING_NAMED, sql, filter.into_values())
            }
            (_, Some(state_type)) if self.walked < MAX_WALKED => {
                let amount = self.template.amount.as_deref().unwrap_or("1");
                let limit = self.page_size as i64;
                let (sql, values) =
                    filter.walk(batch.schemas, state_type, self.after, limit, amount);
                Step::dynamic(SCANNING, sql, values)
            }
            _ => return,
        };
        self.queued = Some(batch.read(step));
    }

    async fn read_page(&mut self, batch: &mut Batch<'_>) -> Result<(), BatchError> {
        self.queue_page(batch);
        let is_named = is_by_reference(self.template);
        self.is_exhausted = is_named || self.queued.is_none();
        let Some(queued) = self.queued.take() else { return Ok(()) };
        let rows = batch.rows(queued).await?;
        let first = self.candidates.len();
        for row in &rows {
            self.after = (row.int(3)?, row.int(1)?);
            let matches_condition = is_named || row.int(6)? == 1;
            if matches_condition {
                let amount = row.opt_int(5)?.unwrap_or(0);
                let is_held = row.opt_bytes(4)?.is_some();
                self.candidates.push(LockableState::decode(row, amount, is_held)?);
            }
        }
        let preference = self.preference;
        self.candidates[first..].sort_by_key(|state| !preference.includes(state));
        self.walked += rows.len();
        if rows.len() < self.page_size {
            self.types.pop();
            self.after = (0, -1);
        }
        self.page_size = (self.page_size * 2).min(*PAGE_SIZE_RANGE.end());
        Ok(())
    }

    async fn select(
        &mut self,
        batch: &mut Batch<'_>,
        request: &PreparedLock,
        taken: &BTreeSet<StateRef>,
    ) -> Result<Choice, BatchError> {
        self.candidates.retain(|candidate| !taken.contains(&candidate.reference));
        let (requested, max_states) = demand(request);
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
    [vec![&*READ_LOCKS, &*WRITE_LOCKS, &*READ_NAMED], grants::statements()].concat()
}
