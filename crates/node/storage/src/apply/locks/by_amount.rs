//! Selects states through a selection index, with a bounded number of short index scans.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::StateRef;

use super::LockableState;
use crate::apply::{Batch, BatchError};
use crate::prepare::PreparedLock;
use crate::selection_index::IndexRanges;
use crate::sql::int;
use crate::unit::LockError;

/// Maximum number of index entries that one scan visits, including those of locked states.
const MAX_VISITED: u32 = 2_048;

/// Maximum number of scans for a single covering state, per write batch and condition.
const MAX_SCANS: usize = 8;

/// The number of states that the scan for the largest ones reads in addition to a page.
const EXTRA_LARGEST_STATES: usize = 32;

/// The states that match one condition, read lazily by amount.
pub(super) struct CandidatesByAmount<'a> {
    template: &'a PreparedLock,
    ranges: &'a IndexRanges,
    /// The number of states that a scan reads from each range: two for each request.
    page_size: usize,
    candidates: BTreeMap<StateRef, LockableState>,
    scans: usize,
    /// Another scan for a single state that covers this amount or more would find nothing new.
    exhausted_from: i64,
    has_read_largest: bool,
}

impl<'a> CandidatesByAmount<'a> {
    pub(super) fn new(
        template: &'a PreparedLock,
        ranges: &'a IndexRanges,
        requests: usize,
    ) -> Self {
        Self {
            template,
            ranges,
            page_size: 2 * requests,
            candidates: BTreeMap::new(),
            scans: 0,
            exhausted_from: i64::MAX,
            has_read_largest: false,
        }
    }

    /// Chooses the smallest state that covers `requested`, or else the largest states, among those
    /// that are not `taken`.
    pub(super) async fn select(
        &mut self,
        batch: &mut Batch<'_>,
        requested: i64,
        max_states: usize,
        taken: &BTreeSet<StateRef>,
    ) -> Result<Result<Vec<LockableState>, LockError>, BatchError> {
        let is_covered = self.best_fit(requested, taken).is_some();
        if !is_covered && requested < self.exhausted_from && self.scans < MAX_SCANS {
            self.scans += 1;
            if self.scan(batch, requested, "ASC", self.page_size).await? < self.page_size {
                self.exhausted_from = requested;
            }
        }
        if let Some(state) = self.best_fit(requested, taken).filter(|_| max_states > 0) {
            return Ok(Ok(vec![state.clone()]));
        }
        if !std::mem::replace(&mut self.has_read_largest, true) {
            self.scan(batch, 1, "DESC", self.page_size + EXTRA_LARGEST_STATES).await?;
        }
        let free = self.candidates.values();
        let mut free = Vec::from_iter(free.filter(|state| !taken.contains(&state.reference)));
        free.sort_by_key(|state| (Reverse(state.amount), state.order));
        let mut available = 0_i64;
        for (index, state) in free.iter().enumerate() {
            available = available.saturating_add(state.amount);
            if available >= requested && index < max_states {
                let mut chosen = Vec::from_iter(free[..=index].iter().copied().cloned());
                chosen.sort_by_key(|state| state.order);
                return Ok(Ok(chosen));
            }
        }
        Ok(Err(LockError::Insufficient { available, requested }))
    }

    fn best_fit(&self, requested: i64, taken: &BTreeSet<StateRef>) -> Option<&LockableState> {
        let states = self.candidates.values();
        let covering = states.filter(|it| it.amount >= requested && !taken.contains(&it.reference));
        covering.min_by_key(|state| (state.amount, state.order))
    }

    /// Reads up to `limit` unlocked states of at least `minimum` from each range, in `direction` of
    /// their amounts. Returns the number of rows.
    async fn scan(
        &mut self,
        batch: &mut Batch<'_>,
        minimum: i64,
        direction: &str,
        limit: usize,
    ) -> Result<usize, BatchError> {
        let mut filter = self.template.filter.clone();
        let minimum = filter.bind(minimum);
        let limit = filter.bind(int(limit as u64)?);
        // As a literal, this limit could make PostgreSQL sort a pool that it expects to be small.
        let visited = filter.bind(MAX_VISITED);
        let mut parts = Vec::new();
        for key in &self.ranges.keys {
            let column = self.ranges.column;
            let key = filter.bind(*key);
            let states = format!(
                "(SELECT * FROM vault_states
                  WHERE status < 1 AND {column} = {key} AND quantity >= {minimum}
                  ORDER BY quantity {direction} LIMIT {visited})"
            );
            let columns = "v.tx_id, v.idx, v.state, v.produced_seq, v.quantity";
            let scan = filter.scan(batch.schemas, columns, &states, "l.flow_id IS NULL");
            parts.push(format!("SELECT * FROM ({scan} LIMIT {limit}) part"));
        }
        let operation = "scanning for states to lock";
        let sql = parts.join(" UNION ALL ");
        let rows = batch.connection.fetch_dynamic(operation, sql, filter.into_values());
        let rows = rows.await?;
        for row in &rows {
            let reference = row.state_ref(0)?;
            let state = LockableState {
                order: (row.int(3)?, reference.index),
                amount: row.int(4)?,
                reference,
                state: row.bytes(2)?,
                is_held: false,
            };
            self.candidates.insert(reference, state);
        }
        Ok(rows.len())
    }
}
