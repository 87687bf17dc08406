//! The notary's reference model, a recorder of concurrent requests, and a linearizability checker.
//!
//! This module depends only on the ledger's types, so it works with any notary. Send each request
//! through [`Recorder::record`], and pass the history to [`check`].
//!
//! The search does not use `porcupine-rs` 0.3, for two reasons. Its search tries the subsets of
//! concurrent operations, and here dozens of requests for the same states overlap or never return.
//! It also has `criterion`, `regex` and `rand` as normal dependencies, which add 29 packages to the
//! test build and change the features of five that the workspace shares.

use std::collections::{BTreeMap, BTreeSet, HashMap};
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
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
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
    /// The worker that received the request. The check ignores it.
    pub(crate) worker: usize,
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
        Moment { order: self.next_order.fetch_add(1, Ordering::SeqCst), time: (self.true_time)() }
    }

    /// Runs `send`, which must not have started, and records its outcome. Cancellation-safe: the
    /// outcome is then unknown.
    pub(crate) async fn record(
        &self,
        worker: usize,
        request: &Arc<Request>,
        send: impl Future<Output = Option<NotarisationResponse>>,
    ) -> Option<Decision> {
        let index = {
            let mut operations = self.operations.lock().unwrap();
            operations.push(Operation {
                worker,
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
/// The cost is exponential in the number of transactions in a group, but not in that of requests.
pub(crate) fn check(history: &[Operation]) -> Result<(), Vec<&Operation>> {
    for group in independent_groups(history) {
        if !linearize(group.clone(), &State::default()) {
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
    let mut first_requests = HashMap::new();
    let mut first_users = HashMap::new();
    for (index, Operation { request, .. }) in history.iter().enumerate() {
        parents[index] = *first_requests.entry(request.tx).or_insert(index);
        if parents[index] != index {
            continue;
        }
        for state in request.inputs.iter().chain(&request.references) {
            let first = root(&parents, *first_users.entry(*state).or_insert(index));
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
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    model: Model,
    /// The transactions that were refused as expired. Such a refusal is final.
    expired: BTreeSet<TxId>,
}

/// Searches for a legal order of the `pending` operations, starting in `state`. Operations with
/// unknown outcomes may be left out.
///
/// This is the search of Wing and Gong, shortened by a property of the notary: an operation that
/// leaves a state unchanged also leaves all later states unchanged. Such operations can go first
/// without backtracking, so the search branches on the next state, not on the next operation.
fn linearize(mut pending: Vec<&Operation>, state: &State) -> bool {
    let first_return = loop {
        let returns = pending.iter().filter_map(|it| it.returned.as_ref());
        let Some(first_return) = returns.map(|(end, _)| end.order).min() else {
            return true;
        };
        let count = pending.len();
        pending
            .retain(|it| it.called.order > first_return || it.step(state).as_ref() != Some(state));
        if pending.len() == count {
            break first_return;
        }
    };
    // The operation that leads to a state stays pending, because it leaves that state unchanged.
    let candidates = pending.iter().filter(|it| it.called.order <= first_return);
    let next_states = BTreeSet::from_iter(candidates.filter_map(|it| it.step(state)));
    next_states.iter().any(|next| linearize(pending.clone(), next))
}
