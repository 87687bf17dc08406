//! Soft locks and coin selection.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{FlowId, LockTarget, Selected, Selection, Shortage};
use quorate_ledger::StateRef;
use quorate_ledger::schema::{ColumnKind, ColumnValue};
use quorate_ledger::vault::{Criteria, QueryError};

use super::{Entry, Vault};

/// A request for soft locks on states that all match the same one of the `alternatives`.
pub(crate) struct Demand<'a> {
    /// The flow and its operation number, which identify a repeated request.
    pub(crate) operation: (FlowId, u32),
    pub(crate) alternatives: &'a [Criteria],
    pub(crate) target: LockTarget,
    pub(crate) max_states: u32,
    /// The states to use only if no others suffice.
    pub(crate) avoided: &'a BTreeSet<StateRef>,
}

/// A state, and how much it contributes to a demand.
type Candidate = (StateRef, i64);

impl Demand<'_> {
    pub(crate) fn amount(&self) -> i64 {
        match &self.target {
            LockTarget::Sum { at_least, .. } => *at_least,
            LockTarget::Count(count) => i64::from(*count),
            LockTarget::References(refs) => BTreeSet::from_iter(refs).len() as i64,
        }
    }

    fn is_by_reference(&self) -> bool {
        matches!(self.target, LockTarget::References(_))
    }

    fn contribution(&self, entry: &Entry) -> i64 {
        match &self.target {
            LockTarget::Sum { schema, column, .. } => match entry.column(schema, column) {
                Some(ColumnValue::BigInt(amount)) => *amount,
                _ => 0,
            },
            LockTarget::Count(_) => 1,
            LockTarget::References(refs) => refs.contains(&entry.state.reference).into(),
        }
    }

    /// Returns the shortest prefix of `states` that meets the demand.
    fn prefix(&self, states: &[Candidate]) -> Option<Vec<Candidate>> {
        let count = (0..=states.len()).find(|count| sum(&states[..*count]) >= self.amount())?;
        let is_allowed = self.is_by_reference() || count <= self.max_states as usize;
        is_allowed.then(|| states[..count].to_vec())
    }

    /// Chooses the smallest sufficient state with a selection index, and the oldest states without
    /// one. If that fails, it chooses the largest states.
    fn choose(&self, free: &[Candidate], is_indexed: bool) -> Option<Vec<Candidate>> {
        let sufficient = free.iter().copied().filter(|it| it.1 >= self.amount());
        let preferred = match is_indexed {
            true => self.prefix(sufficient.min_by_key(|it| it.1).as_slice()),
            false => self.prefix(free),
        };
        preferred.or_else(|| self.prefix(&largest_first(free)))
    }
}

impl Vault {
    pub(crate) fn lock(&mut self, state: &StateRef, operation: (FlowId, u32)) {
        if let Some(entry) = self.entries.get_mut(state) {
            entry.lock.get_or_insert(operation);
        }
    }

    pub(crate) fn unlock(&mut self, flow: FlowId) {
        for entry in self.entries.values_mut() {
            entry.lock.take_if(|(holder, _)| *holder == flow);
        }
    }

    /// Locks states that meet the demand, or none. A repeated demand gets the same states.
    pub(crate) fn select(&mut self, demand: &Demand<'_>) -> Result<Selection, QueryError> {
        let held = self.filter(|entry| entry.lock == Some(demand.operation));
        if !held.is_empty() && !demand.is_by_reference() {
            return Ok(locked(&held));
        }
        let is_indexed = self.is_indexed(&demand.target)?;
        let supplies = demand.alternatives.iter().map(|it| self.supply(demand, it));
        let (free, shortages): (Vec<_>, Vec<_>) = supplies.collect::<Result<_, _>>()?;
        let preferred = free.iter().map(|free| without(free, demand.avoided));
        let mut attempts = preferred.chain(free.iter().cloned());
        let Some(chosen) = attempts.find_map(|free| demand.choose(&free, is_indexed)) else {
            return Ok(Selection::Insufficient(shortages));
        };
        let chosen = BTreeMap::from_iter(chosen);
        for state in chosen.keys() {
            self.lock(state, demand.operation);
        }
        let entries = self.filter(|entry| chosen.contains_key(&entry.state.reference));
        Ok(locked(&entries))
    }

    fn is_indexed(&self, target: &LockTarget) -> Result<bool, QueryError> {
        let LockTarget::Sum { schema, column, .. } = target else {
            return Ok(false);
        };
        if self.single_kind(schema, column)? != ColumnKind::BigInt {
            return Err(QueryError::Value {
                column: column.clone(),
                reason: "only numeric columns can be summed".to_owned(),
            });
        }
        let index = self.tables[schema.as_str()].1.selection.as_ref();
        Ok(index.is_some_and(|index| index.amount == column))
    }

    /// Returns the states that the demand may lock, oldest first, and the report for the case that
    /// they do not suffice.
    fn supply(
        &self,
        demand: &Demand<'_>,
        criteria: &Criteria,
    ) -> Result<(Vec<Candidate>, Shortage), QueryError> {
        criteria.validate()?;
        let mut free = Vec::new();
        let mut held = BTreeMap::<FlowId, Vec<_>>::new();
        for entry in self.matching(criteria)? {
            let candidate = (entry.state.reference, demand.contribution(entry));
            match entry.lock {
                _ if entry.consumed.is_some() || candidate.1 <= 0 => {}
                Some((holder, _)) if holder != demand.operation.0 => {
                    held.entry(holder).or_default().push(candidate);
                }
                // A flow may name states that it has already locked, but does not select them again.
                Some(_) if !demand.is_by_reference() => {}
                _ => free.push(candidate),
            }
        }
        let mut holders = Vec::from_iter(held.keys().copied());
        holders.sort_by_key(|holder| Reverse(sum(&held[holder])));
        let largest = largest_first(&without(&free, demand.avoided));
        let shortage = Shortage {
            available: sum(&free),
            selectable: sum(largest.iter().take(demand.max_states as usize)),
            locked: sum(held.values().flatten()),
            holder_count: holders.len(),
            holders,
            ..Shortage::default()
        };
        Ok((free, shortage))
    }
}

fn locked(entries: &[&Entry]) -> Selection {
    Selection::Locked(Selected {
        states: entries.iter().map(|entry| entry.state.clone()).collect(),
        ..Selected::default()
    })
}

fn sum<'a>(states: impl IntoIterator<Item = &'a Candidate>) -> i64 {
    let amounts = states.into_iter().map(|(_, amount)| *amount);
    amounts.fold(0, i64::saturating_add)
}

fn largest_first(states: &[Candidate]) -> Vec<Candidate> {
    let mut states = states.to_vec();
    states.sort_by_key(|(_, amount)| Reverse(*amount));
    states
}

fn without(states: &[Candidate], avoided: &BTreeSet<StateRef>) -> Vec<Candidate> {
    let kept = states.iter().filter(|(state, _)| !avoided.contains(state));
    kept.copied().collect()
}
