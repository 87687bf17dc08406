//! The notary's reference model, a recorder of concurrent requests, and a linearizability checker.
//!
//! This module depends only on the ledger's types, so it works with any notary. Send each request
//! through [`Recorder::record`], and pass the history to [`check`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_ledger::{
    ConsumingTx, NotarisationResponse, NotaryError, StateRef, TimeWindow, Timestamp, TxId,
    WireTransaction,
};

/// The largest difference between the true time and the time that a notary may decide with.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// The parts of a transaction that the notary's decision depends on.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) tx: TxId,
    pub(crate) inputs: Vec<StateRef>,
    pub(crate) references: Vec<StateRef>,
    pub(crate) window: Option<TimeWindow>,
}

impl From<&WireTransaction> for Request {
    fn from(wire: &WireTransaction) -> Self {
        Self {
            tx: wire.id(),
            inputs: wire.inputs().to_vec(),
            references: wire.references().to_vec(),
            window: wire.time_window(),
        }
    }
}

/// The notary's decision about a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    Signed,
    Conflict(BTreeMap<StateRef, ConsumingTx>),
    OutsideTimeWindow,
}

impl Decision {
    /// Returns the decision in a response, or `None` if the response asks for a retry. Panics on a
    /// response that a valid request must never get.
    pub(crate) fn from_response(tx: TxId, response: &NotarisationResponse) -> Option<Self> {
        if let NotarisationResponse::Signed(signatures) = response {
            signatures[0].verify(&tx).unwrap();
            return Some(Self::Signed);
        }
        match response.error().unwrap() {
            NotaryError::Conflict { consumed, .. } => Some(Self::Conflict(consumed.clone())),
            NotaryError::TimeWindowInvalid { .. } => Some(Self::OutsideTimeWindow),
            NotaryError::Overloaded { .. } => None,
            error => panic!("unexpected response for {tx}: {error}"),
        }
    }
}

/// The reference model: a notary without a database, batches or crashes.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Model {
    done: BTreeSet<TxId>,
    spent: BTreeMap<StateRef, TxId>,
}

impl Model {
    pub(crate) fn decide(&mut self, request: &Request, is_within_window: bool) -> Decision {
        if self.done.contains(&request.tx) {
            return Decision::Signed;
        }
        let inputs = request.inputs.iter().map(|state| (*state, false));
        let references = request.references.iter().map(|state| (*state, true));
        let consumed: BTreeMap<StateRef, ConsumingTx> = inputs
            .chain(references)
            .filter_map(|(state, as_reference)| {
                let tx = *self.spent.get(&state)?;
                Some((state, ConsumingTx::new(tx, as_reference)))
            })
            .collect();
        if !consumed.is_empty() {
            return Decision::Conflict(consumed);
        }
        if !is_within_window {
            return Decision::OutsideTimeWindow;
        }
        self.done.insert(request.tx);
        let inputs = request.inputs.iter();
        self.spent.extend(inputs.map(|state| (*state, request.tx)));
        Decision::Signed
    }
}

/// A point in a history.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    /// The position among all calls and returns.
    pub(crate) order: u64,
    /// The true time.
    pub(crate) time: Timestamp,
}

/// One request and its outcome.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub(crate) request: Arc<Request>,
    pub(crate) called: Moment,
    /// `None` if the outcome is unknown. The request may then take effect at any later time.
    pub(crate) returned: Option<(Moment, Decision)>,
}

impl Operation {
    /// Returns the earliest and latest time that the notary may have decided with.
    fn time_range(&self) -> (i64, i64) {
        let tolerance = i64::try_from(CLOCK_TOLERANCE.as_micros()).unwrap();
        let returned = self.returned.as_ref();
        let latest = returned.map_or(i64::MAX, |(end, _)| end.time.as_micros() + tolerance);
        (self.called.time.as_micros() - tolerance, latest)
    }

    /// Returns the state after this operation, or `None` if its outcome is impossible in `state`.
    fn step(&self, state: &State) -> Option<State> {
        let (earliest, latest) = self.time_range();
        let window = self.request.window;
        let from = window.and_then(|window| window.from());
        let until = window.and_then(|window| window.until());
        let from = from.map_or(i64::MIN, Timestamp::as_micros);
        let until = until.map_or(i64::MAX, Timestamp::as_micros);
        let expected = self.returned.as_ref();
        let expected = expected.map_or(&Decision::Signed, |(_, decision)| decision);
        let mut next = state.clone();
        let is_within_window = if *expected == Decision::OutsideTimeWindow {
            let has_begun = from <= earliest;
            if has_begun {
                next.expired.insert(self.request.tx);
            }
            has_begun && latest < until
        } else {
            from <= latest && earliest < until && !state.expired.contains(&self.request.tx)
        };
        (next.model.decide(&self.request, is_within_window) == *expected).then_some(next)
    }
}

/// Records the calls and returns of concurrent requests.
pub(crate) struct Recorder {
    true_time: Box<dyn Fn() -> Timestamp + Send + Sync>,
    next_order: AtomicU64,
    operations: Mutex<Vec<Operation>>,
}

impl Recorder {
    pub(crate) fn new(true_time: impl Fn() -> Timestamp + Send + Sync + 'static) -> Self {
        Self {
            true_time: Box::new(true_time),
            next_order: AtomicU64::new(0),
            operations: Mutex::default(),
        }
    }

    fn now(&self) -> Moment {
        Moment {
            order: self.next_order.fetch_add(1, Ordering::SeqCst),
            time: (self.true_time)(),
        }
    }

    /// Runs `send`, which must not have started, and records its outcome. Cancellation-safe: the
    /// outcome is then unknown.
    pub(crate) async fn record(
        &self,
        request: &Arc<Request>,
        send: impl Future<Output = Option<NotarisationResponse>>,
    ) -> Option<Decision> {
        let index = {
            let mut operations = self.operations.lock().unwrap();
            operations.push(Operation {
                request: Arc::clone(request),
                called: self.now(),
                returned: None,
            });
            operations.len() - 1
        };
        let response = send.await?;
        let returned = self.now();
        let decision = Decision::from_response(request.tx, &response)?;
        self.operations.lock().unwrap()[index].returned = Some((returned, decision.clone()));
        Some(decision)
    }

    pub(crate) fn history(&self) -> Vec<Operation> {
        self.operations.lock().unwrap().clone()
    }
}

/// Checks that `history` is linearizable. Returns a group of operations that is not.
///
/// Operations that share no state are independent, so each connected group is checked by itself.
/// The cost is exponential in the number of concurrent operations in a group.
pub(crate) fn check(history: &[Operation]) -> Result<(), Vec<&Operation>> {
    for group in independent_groups(history) {
        let mut pending = vec![true; group.len()];
        if !linearize(&group, &mut pending, &State::default(), &mut HashSet::new()) {
            return Err(group);
        }
    }
    Ok(())
}

/// Partitions a history with union-find over the states that its requests use.
fn independent_groups(history: &[Operation]) -> impl Iterator<Item = Vec<&Operation>> {
    fn root(parents: &[usize], mut index: usize) -> usize {
        while parents[index] != index {
            index = parents[index];
        }
        index
    }
    let mut parents: Vec<usize> = (0..history.len()).collect();
    let mut first_users = HashMap::new();
    for (index, Operation { request, .. }) in history.iter().enumerate() {
        // Joins the repeats of a transaction that has only a time window.
        let own = StateRef::new(request.tx, u32::MAX);
        let states = request.inputs.iter().chain(&request.references);
        for state in states.copied().chain([own]) {
            let first = root(&parents, *first_users.entry(state).or_insert(index));
            let current = root(&parents, index);
            parents[first.max(current)] = first.min(current);
        }
    }
    let mut groups: BTreeMap<usize, Vec<&Operation>> = BTreeMap::new();
    for (index, operation) in history.iter().enumerate() {
        let group = groups.entry(root(&parents, index)).or_default();
        group.push(operation);
    }
    groups.into_values()
}

/// The state of the search after some operations.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct State {
    model: Model,
    /// The transactions that were refused as expired. Such a refusal is final.
    expired: BTreeSet<TxId>,
}

/// Searches for a legal order of the `pending` operations: the algorithm of Wing and Gong, with
/// Lowe's cache of visited configurations. Operations with unknown outcomes may be left out.
fn linearize(
    group: &[&Operation],
    pending: &mut [bool],
    state: &State,
    visited: &mut HashSet<(Vec<bool>, State)>,
) -> bool {
    let first_return = (group.iter().zip(&*pending))
        .filter(|(_, is_pending)| **is_pending)
        .filter_map(|(operation, _)| Some(operation.returned.as_ref()?.0.order))
        .min();
    let Some(first_return) = first_return else {
        return true;
    };
    for (index, operation) in group.iter().enumerate() {
        if !pending[index] || operation.called.order > first_return {
            continue;
        }
        let Some(next) = operation.step(state) else {
            continue;
        };
        let is_read_only = next == *state;
        if is_read_only && operation.returned.is_none() {
            continue;
        }
        pending[index] = false;
        let is_legal = visited.insert((pending.to_vec(), next.clone()))
            && linearize(group, pending, &next, visited);
        pending[index] = true;
        // If any order is legal, then so is one that starts with this read-only operation.
        if is_legal || is_read_only {
            return is_legal;
        }
    }
    false
}
