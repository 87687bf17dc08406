//! The result of a search for one set of criteria, from which the waiters get their states.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{FlowId, Shortage};
use quorate_ledger::StateRef;

/// Maximum number of lock holders that a failed selection names.
const MAX_NAMED_HOLDERS: usize = 5;

/// An unconsumed and unlocked state.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreeState {
    pub(super) reference: StateRef,
    pub(super) amount: i128,
    /// See [`Selector::avoid`](super::Selector::avoid).
    is_avoided: bool,
}

impl FreeState {
    pub(super) fn new(reference: StateRef, amount: i64) -> Self {
        Self { reference, amount: amount.into(), is_avoided: false }
    }
}

/// The largest unlocked states, and the amounts that flows have locked.
#[derive(Debug)]
pub(super) struct Supply {
    /// The *listed* states, largest first.
    free: Vec<FreeState>,
    /// Whether the search stopped at its limit, so that smaller unlocked states may exist.
    is_truncated: bool,
    /// The sum of the unlocked states that are not in `free`, if it is known.
    unlisted: Option<i128>,
    locked: BTreeMap<FlowId, i128>,
    locked_total: i128,
}

impl Supply {
    /// Creates a supply from states that include the `limit` largest, or all if there are fewer.
    pub(super) fn new(mut free: Vec<FreeState>, limit: usize) -> Self {
        let is_truncated = free.len() >= limit;
        free.sort_by_key(|state| Reverse(state.amount));
        free.truncate(limit);
        Self {
            free,
            is_truncated,
            unlisted: (!is_truncated).then_some(0),
            locked: BTreeMap::new(),
            locked_total: 0,
        }
    }

    pub(super) fn has_total(&self) -> bool {
        self.unlisted.is_some()
    }

    /// Sets the sum of all unlocked states.
    pub(super) fn set_total(&mut self, total: i128) {
        self.unlisted = Some(total - self.sum_of_largest(usize::MAX, true));
    }

    pub(super) fn add_locked(&mut self, flow: FlowId, amount: i128) {
        *self.locked.entry(flow).or_default() += amount;
        self.locked_total += amount;
    }

    pub(super) fn mark_avoided(&mut self, avoided: &BTreeSet<StateRef>) {
        for state in &mut self.free {
            state.is_avoided = avoided.contains(&state.reference);
        }
    }

    /// Counts those of `states` that are unlocked as locked by `flow`, and returns their sum.
    pub(super) fn assign(&mut self, flow: FlowId, states: &BTreeSet<StateRef>) -> i128 {
        let assigned = self.free.extract_if(.., |it| states.contains(&it.reference));
        let amount: i128 = assigned.map(|state| state.amount).sum();
        if amount > 0 {
            self.add_locked(flow, amount);
        }
        amount
    }

    fn usable(&self, with_avoided: bool) -> impl Iterator<Item = &FreeState> {
        self.free.iter().filter(move |it| with_avoided || !it.is_avoided)
    }

    /// Returns true if the `count` largest states that are not avoided are all listed.
    pub(super) fn lists_largest(&self, count: usize) -> bool {
        !self.is_truncated || self.usable(false).count() >= count
    }

    /// Returns the sum of the `count` largest listed states.
    pub(super) fn sum_of_largest(&self, count: usize, with_avoided: bool) -> i128 {
        self.usable(with_avoided).take(count).map(|it| it.amount).sum()
    }

    /// Returns the sum of all unlocked states, or a lower bound without [`Self::has_total`].
    pub(super) fn available(&self) -> i128 {
        self.sum_of_largest(usize::MAX, true) + self.unlisted.unwrap_or(0)
    }

    pub(super) fn locked_by_others(&self, flow: FlowId) -> i128 {
        self.locked_total - self.locked.get(&flow).unwrap_or(&0)
    }

    pub(super) fn holder_count(&self) -> usize {
        self.locked.len()
    }

    /// Chooses the smallest listed state that covers `amount`, or else the largest states.
    pub(super) fn choose(
        &self,
        amount: i128,
        max_states: usize,
        with_avoided: bool,
    ) -> Option<BTreeSet<StateRef>> {
        if self.sum_of_largest(max_states, with_avoided) < amount {
            return None;
        }
        let covering = self.usable(with_avoided).take_while(|it| it.amount >= amount);
        if let Some(state) = covering.min_by_key(|state| state.amount) {
            return Some(BTreeSet::from([state.reference]));
        }
        let mut missing = amount;
        let needed = self.usable(with_avoided).take_while(|state| {
            let is_needed = missing > 0;
            missing -= state.amount;
            is_needed
        });
        Some(needed.map(|state| state.reference).collect())
    }

    /// Describes the supply to `flow`, whose selection has failed.
    pub(super) fn shortage(&self, flow: FlowId, max_states: usize) -> Shortage {
        let mut holders = Vec::from_iter(self.locked.iter().filter(|(it, _)| **it != flow));
        holders.sort_by_key(|(_, amount)| Reverse(**amount));
        let saturate = |amount| i64::try_from(amount).unwrap_or(i64::MAX);
        Shortage {
            available: saturate(self.available()),
            selectable: saturate(self.sum_of_largest(max_states, false)),
            locked: saturate(self.locked_by_others(flow)),
            holder_count: holders.len(),
            has_retired: false,
            holders: Vec::from_iter(holders.iter().take(MAX_NAMED_HOLDERS).map(|(it, _)| **it)),
        }
    }
}
