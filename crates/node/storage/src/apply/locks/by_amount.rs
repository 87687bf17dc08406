//! Selects states through a selection index, with a bounded number of short index scans.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::StateRef;

use super::{LockableState, Preference, SCANNING};
use crate::apply::{Batch, BatchError, ReadHandle};
use crate::filter::Filter;
use crate::prepare::PreparedLock;
use crate::schemas::Schemas;
use crate::selection_index::IndexRanges;
use crate::sql::Step;
use crate::unit::LockError;

/// Maximum number of index entries that one scan visits, including those of locked states.
const MAX_VISITED: u32 = 2_048;

/// Maximum number of scans for a single covering state, per write batch and condition. Half of them
/// can share the batch's first round trip.
const MAX_SCANS: usize = 16;

/// The number of states that the scan for the largest ones reads in addition to a page.
const EXTRA_LARGEST_STATES: usize = 32;

/// A queued scan for the smallest states that cover an amount.
struct Scan {
    amount: i64,
    /// The number of states that it reads from each range.
    limit: usize,
    /// If it finds fewer states than this, it also reads the largest ones.
    enough: usize,
    rows: ReadHandle,
}

/// The states that match one condition, read lazily by amount.
pub(super) struct CandidatesByAmount<'a> {
    template: &'a PreparedLock,
    ranges: &'a IndexRanges,
    preference: Preference,
    /// The number of requests.
    requests: usize,
    queued: Vec<Scan>,
    candidates: BTreeMap<StateRef, LockableState>,
    scans: usize,
    /// Another scan for a single state that covers this amount or more would find nothing new.
    exhausted_from: i64,
    has_read_largest: bool,
}

impl<'a> CandidatesByAmount<'a> {
    /// Queues the scans that usually suffice for the requested `amounts`.
    pub(super) fn new(
        batch: &mut Batch<'_>,
        template: &'a PreparedLock,
        ranges: &'a IndexRanges,
        mut amounts: Vec<i64>,
    ) -> Self {
        let mut candidates = Self {
            template,
            ranges,
            preference: Preference::of(batch),
            requests: amounts.len(),
            queued: Vec::new(),
            candidates: BTreeMap::new(),
            scans: 0,
            exhausted_from: i64::MAX,
            has_read_largest: false,
        };
        amounts.sort_unstable();
        let mut requests_by_amount: BTreeMap<i64, usize> = BTreeMap::new();
        for similar in amounts.chunks(amounts.len().div_ceil(MAX_SCANS / 2).max(1)) {
            *requests_by_amount.entry(similar[similar.len() - 1]).or_default() += similar.len();
        }
        // The scans of similar amounts find the same states, so the last must suffice for all.
        if let Some((largest, _)) = requests_by_amount.pop_last() {
            for (amount, requests) in requests_by_amount {
                candidates.queue_scan(batch, amount, requests, 0);
            }
            candidates.queue_scan(batch, largest, amounts.len(), amounts.len());
        }
        candidates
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
        self.finish_scans(batch).await?;
        let is_covered = self.best_fit(requested, taken).is_some();
        if !is_covered && requested < self.exhausted_from && self.scans < MAX_SCANS {
            self.queue_scan(batch, requested, self.requests, 0);
            self.finish_scans(batch).await?;
        }
        if let Some(state) = self.best_fit(requested, taken).filter(|_| max_states > 0) {
            return Ok(Ok(vec![state.clone()]));
        }
        if !self.has_read_largest {
            self.queue_scan(batch, i64::MAX, 0, 1);
            self.finish_scans(batch).await?;
        }
        let free = self.candidates.values();
        let mut free = Vec::from_iter(free.filter(|state| !taken.contains(&state.reference)));
        free.sort_by_key(|state| (Reverse(state.amount), state.order));
        let preferred = free.iter().copied().filter(|state| self.preference.includes(state));
        let chosen = cover(preferred.collect(), requested, max_states);
        Ok(chosen.or_else(|_| cover(free, requested, max_states)))
    }

    fn best_fit(&self, requested: i64, taken: &BTreeSet<StateRef>) -> Option<&LockableState> {
        let states = self.candidates.values();
        let covering = states.filter(|it| it.amount >= requested && !taken.contains(&it.reference));
        covering.min_by_key(|state| (!self.preference.includes(state), state.amount, state.order))
    }

    /// Queues a scan for two unlocked states of at least `amount` for each of `requests`. If it finds
    /// fewer than `enough`, the same statement reads the largest states.
    fn queue_scan(&mut self, batch: &mut Batch<'_>, amount: i64, requests: usize, enough: usize) {
        let limit = self.preference.scale(2 * requests);
        let largest = self.preference.scale(2 * self.requests + EXTRA_LARGEST_STATES);
        let mut filter = self.template.filter.clone();
        let covering = self.scan_sql(&mut filter, batch.schemas, amount, "ASC", limit);
        let largest = self.scan_sql(&mut filter, batch.schemas, 1, "DESC", largest);
        let needed = filter.bind(enough as i64);
        let sql = format!(
            "WITH covering AS MATERIALIZED ({covering})
             SELECT *, CAST(1 AS BIGINT) FROM covering
             UNION ALL SELECT *, 0 FROM ({largest}) largest
             WHERE (SELECT COUNT(*) FROM covering) < {needed}"
        );
        let rows = batch.read(Step::dynamic(SCANNING, sql, filter.into_values()));
        self.queued.push(Scan { amount, limit, enough, rows });
        self.scans += 1;
    }

    /// Returns a query for up to `limit` unlocked states of at least `minimum` from each range, in
    /// `direction` of their amounts.
    fn scan_sql(
        &self,
        filter: &mut Filter,
        schemas: &Schemas,
        minimum: i64,
        direction: &str,
        limit: usize,
    ) -> String {
        let minimum = filter.bind(minimum);
        let limit = filter.bind(limit as i64);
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
            let scan = filter.scan(schemas, columns, &states, "l.flow_id IS NULL");
            parts.push(format!("SELECT * FROM ({scan} LIMIT {limit}) part"));
        }
        parts.join(" UNION ALL ")
    }

    async fn finish_scans(&mut self, batch: &mut Batch<'_>) -> Result<(), BatchError> {
        for scan in std::mem::take(&mut self.queued) {
            let mut covering = 0;
            for row in batch.rows(scan.rows).await? {
                let state = LockableState::decode(&row, row.int(4)?, false)?;
                self.candidates.insert(state.reference, state);
                covering += usize::from(row.int(5)? == 1);
            }
            if covering < scan.limit {
                self.exhausted_from = self.exhausted_from.min(scan.amount);
            }
            self.has_read_largest |= covering < scan.enough;
        }
        Ok(())
    }
}

/// Chooses the first of `states` that together cover `requested`.
fn cover(
    mut states: Vec<&LockableState>,
    requested: i64,
    max_states: usize,
) -> Result<Vec<LockableState>, LockError> {
    let mut available = 0_i64;
    for (index, state) in states.iter().enumerate() {
        available = available.saturating_add(state.amount);
        if available >= requested && index < max_states {
            states.truncate(index + 1);
            states.sort_by_key(|state| state.order);
            return Ok(states.into_iter().cloned().collect());
        }
    }
    Err(LockError::Insufficient { available, requested })
}
