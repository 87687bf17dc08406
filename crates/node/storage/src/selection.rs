//! Selects states for flows, and makes flows wait for states that other flows have locked.
//!
//! A selection first makes a bounded attempt inside the write transaction, which usually succeeds.
//! Otherwise it joins the queue of the selections with the same criteria. One member of the queue
//! at a time searches the vault for all of them, on a read connection, whenever the vault or the
//! queue changes. [`waiters`] divides the result, and each member locks its share by reference.
//!
//! Start reading at [`Selector::serve`].
//!
//! Only the writer grants locks, so nothing here affects their exclusivity, and nothing here is
//! durable. After a restart, a flow repeats its request and its timeout starts again.

pub(crate) mod search;
mod supply;
mod waiters;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_flow::{FlowId, LockTarget, Selected, Selection, SelectionRequest};
use quorate_ledger::vault::Criteria;
use quorate_ledger::{StateAndRef, StateRef};
use quorate_runtime::tasks::{error_chain, lock};
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use self::search::Search;
use self::waiters::{MAX_PARALLEL_FLOWS, Verdict, Waiters};
use crate::Store;
use crate::changes::Topic;
use crate::error::Error;
use crate::unit::{LockError, LockRequest};
use crate::writer::Writer;

/// Maximum number of states that selections avoid. The oldest hints are dropped first.
const MAX_AVOIDED_STATES: usize = 256;

/// Maximum number of states that a search selects, whatever the request allows.
const MAX_SELECTED_STATES: usize = 20_000;

/// Maximum number of concurrent searches, which leaves the other read connections to queries.
const MAX_CONCURRENT_SEARCHES: usize = 2;

/// Maximum pause between two searches of a queue. The pause is as long as the last search took, so
/// that a busy vault does not keep a connection searching for a selection that cannot be served.
const MAX_SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of times that other flows may lock a selection's granted states first, once the
/// selection may no longer wait.
const MAX_LOST_GRANTS: u32 = 100;

/// A reservation (see [`Waiters`]) lasts for the timeout divided by this number.
const RESERVATION_DIVISOR: u32 = 20;

/// The number of selections between two searches for *dust*: small states that are worth merging.
const DUST_INTERVAL: u32 = 6;

/// The minimum and maximum number of small states that are worth one merging transaction.
const DUST_STATES: std::ops::RangeInclusive<u32> = 16..=100;

/// The dust of a selection is worth at most its amount divided by this number.
const DUST_DIVISOR: i64 = 10;

/// An error that prevented a selection from being decided.
#[derive(Debug, thiserror::Error)]
pub enum SelectionError {
    /// The soft locks were not written.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The vault cannot be searched, or the criteria are invalid.
    #[error(transparent)]
    Search(#[from] Error),
    /// Other flows kept locking the states that the search had found. A retry may succeed.
    #[error("other flows locked the selected states first, {MAX_LOST_GRANTS} times in a row")]
    Contended,
}

/// Selects and soft-locks states for the flows of one instance.
pub struct Selector {
    store: Store,
    writer: Writer,
    timeout: Duration,
    /// The queues that have members, by [`Demand::key`].
    queues: Mutex<BTreeMap<String, Arc<Queue>>>,
    /// Tickets order the selections by arrival.
    next_ticket: AtomicU64,
    waiting: AtomicUsize,
    searches: Semaphore,
    avoided: Mutex<VecDeque<StateRef>>,
    selections_since_dust: AtomicU32,
}

/// A [`SelectionRequest`] or a [`LockRequest`] in a common form.
struct Demand<'a> {
    alternatives: &'a [Criteria],
    target: LockTarget,
    amount: i64,
    max_states: u32,
}

/// The selections that wait for states with the same criteria.
struct Queue {
    waiters: Mutex<Waiters>,
    waiters_changed: Notify,
    /// Held by the member that searches for the whole queue.
    searcher: tokio::sync::Mutex<Searcher>,
}

/// Determines when a queue searches the vault again.
struct Searcher {
    own_commits: watch::Receiver<()>,
    foreign_commits: watch::Receiver<u64>,
    /// Whether a round is due. It stays set if a member is cancelled during its search.
    is_due: bool,
    /// Whether the next search must also sum all unlocked states, which can be slow.
    needs_totals: bool,
    /// The end of the pause after the last search. See [`MAX_SEARCH_PAUSE`].
    not_before: Instant,
    /// The end of the current reservation, which makes another round due.
    reserved_until: Option<Instant>,
}

/// A selection's membership of a queue. Dropping it removes the selection from the queue.
struct QueueEntry<'a> {
    selector: &'a Selector,
    key: String,
    queue: Arc<Queue>,
    ticket: u64,
}

impl Selector {
    /// Creates a selector whose selections wait for locked states for at most `timeout`.
    pub fn new(store: Store, writer: Writer, timeout: Duration) -> Self {
        Self {
            store,
            writer,
            timeout,
            queues: Mutex::default(),
            next_ticket: AtomicU64::new(0),
            waiting: AtomicUsize::new(0),
            searches: Semaphore::new(MAX_CONCURRENT_SEARCHES),
            avoided: Mutex::default(),
            selections_since_dust: AtomicU32::new(DUST_INTERVAL),
        }
    }

    /// Makes later selections use `states` only if no others suffice.
    pub fn avoid(&self, states: Vec<StateRef>) {
        let mut avoided = lock(&self.avoided);
        avoided.extend(states);
        let excess = avoided.len().saturating_sub(MAX_AVOIDED_STATES);
        avoided.drain(..excess);
    }

    /// Returns the number of selections that are waiting for a search or for locked states.
    pub fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Restricts a request to the states that are not avoided, for [`Writer::lock_states`] or
    /// [`UnitOfWork::lock`](crate::UnitOfWork::lock).
    pub fn without_avoided(&self, mut request: LockRequest) -> LockRequest {
        let avoided = Vec::from_iter(lock(&self.avoided).iter().copied());
        if !avoided.is_empty() && !matches!(request.target, LockTarget::References(_)) {
            let others = Criteria::Not(Box::new(Criteria::Refs(avoided)));
            request.criteria = request.criteria.and(others);
        }
        request
    }

    /// Returns a request for [`UnitOfWork::lock`](crate::UnitOfWork::lock) whose success makes a
    /// call of [`Self::select`] unnecessary. Returns `None` if it would overtake waiting
    /// selections, or if this selection should search for dust.
    pub fn first_attempt(
        &self,
        flow: FlowId,
        seq: u32,
        request: &SelectionRequest,
    ) -> Option<LockRequest> {
        let demand = Demand::from(request);
        let criteria = demand.alternatives.first()?;
        let is_dust_due =
            self.selections_since_dust.fetch_add(1, Ordering::Relaxed) >= DUST_INTERVAL;
        (!is_dust_due && !self.is_contended(&demand))
            .then(|| self.without_avoided(demand.request(flow, seq, criteria)))
    }

    /// Like [`Writer::lock_states`], but finds the states wherever they are in the vault, and
    /// reports the whole available amount if they do not suffice. It does not wait.
    pub async fn lock_states(
        &self,
        request: LockRequest,
    ) -> Result<Vec<StateAndRef>, SelectionError> {
        let requested = match request.target {
            LockTarget::References(_) => return Ok(self.writer.lock_states(request).await?),
            LockTarget::Sum { at_least, .. } => at_least,
            LockTarget::Count(count) => count.into(),
        };
        let demand = Demand {
            alternatives: std::slice::from_ref(&request.criteria),
            target: request.target,
            amount: requested,
            max_states: request.max_states,
        };
        let flow = request.flow;
        let seq = request.seq;
        let wait = false;
        let (selection, _) = self.serve(flow, seq, &demand, wait).await?;
        match selection {
            Selection::Locked(selected) => Ok(selected.states),
            Selection::Insufficient(shortages) => Err(LockError::Insufficient {
                available: shortages.first().map_or(0, |it| it.available),
                requested,
            }
            .into()),
        }
    }

    /// Performs operation `seq` of `flow`. A repeated call returns the same states.
    ///
    /// If the returned future is dropped, the states may still be locked.
    pub async fn select(
        &self,
        flow: FlowId,
        seq: u32,
        request: &SelectionRequest,
    ) -> Result<Selection, SelectionError> {
        let demand = Demand::from(request);
        let (mut selection, criteria) = self.serve(flow, seq, &demand, request.wait).await?;
        let counter = &self.selections_since_dust;
        if let (Selection::Locked(selected), Some(criteria)) = (&mut selection, criteria)
            && let Some(first) = selected.states.first()
            && counter.fetch_add(1, Ordering::Relaxed) >= DUST_INTERVAL
        {
            counter.store(0, Ordering::Relaxed);
            match self.dust(&demand, criteria, first.reference).await {
                Ok(dust) => selected.dust = dust,
                Err(error) => {
                    tracing::debug!(error = error_chain(&error), "cannot search for dust")
                }
            }
        }
        Ok(selection)
    }

    /// Makes the bounded attempts, and then waits in a queue until it has locked a grant or is
    /// refused. Also returns the alternative that the locked states match, if that is known.
    async fn serve<'a>(
        &self,
        flow: FlowId,
        seq: u32,
        demand: &Demand<'a>,
        wait: bool,
    ) -> Result<(Selection, Option<&'a Criteria>), SelectionError> {
        let ticket = self.next_ticket.fetch_add(1, Ordering::Relaxed);
        let deadline = wait.then(|| Instant::now() + self.timeout);
        let locked = |states, extra_change| {
            Selection::Locked(Selected { states, extra_change, dust: Vec::new() })
        };
        let mut has_attempted = false;
        // A selection that can wait must not overtake those that are already waiting.
        if !(wait && self.is_contended(demand)) {
            for criteria in demand.alternatives {
                let attempt = self.without_avoided(demand.request(flow, seq, criteria));
                // Excluding the avoided states can exceed a limit on criteria. The search reports
                // criteria that are invalid in themselves.
                if attempt.criteria.validate().is_ok() {
                    match self.writer.lock_states(attempt).await {
                        Ok(states) => return Ok((locked(states, 0), Some(criteria))),
                        Err(LockError::Insufficient { .. }) => has_attempted = true,
                        Err(error) => return Err(error.into()),
                    }
                }
            }
        }
        if !has_attempted {
            // A repeated request must not wait for the states that it has already locked.
            let states = self.writer.lock_found(flow, seq, Vec::new()).await?;
            if !states.is_empty() || demand.amount <= 0 {
                return Ok((locked(states, 0), None));
            }
        }
        let mut lost_grants = 0;
        let may_wait = || deadline.is_some_and(|deadline| Instant::now() < deadline);
        let (entry, mut verdict) = self.join(demand, ticket, flow, may_wait());
        loop {
            let (alternative, states, extra_change) =
                match entry.wait(verdict, demand, deadline).await? {
                    Verdict::Refuse(shortages) => {
                        return Ok((Selection::Insufficient(shortages), None));
                    }
                    Verdict::Grant { alternative, states, extra_change } => {
                        (alternative, states, extra_change)
                    }
                };
            match self.writer.lock_found(flow, seq, states).await {
                Ok(states) => {
                    return Ok((
                        locked(states, extra_change),
                        demand.alternatives.get(alternative),
                    ));
                }
                Err(LockError::Insufficient { .. }) => lost_grants += u32::from(!may_wait()),
                Err(error) => return Err(error.into()),
            }
            if lost_grants == MAX_LOST_GRANTS {
                return Err(SelectionError::Contended);
            }
            verdict = lock(&entry.queue.waiters).ask(ticket, flow, demand.amount, may_wait());
            entry.queue.waiters_changed.notify_one();
        }
    }

    fn is_contended(&self, demand: &Demand<'_>) -> bool {
        let queues = lock(&self.queues);
        // Usually no selection is waiting, and computing the key would be wasted.
        if queues.is_empty() {
            return false;
        }
        let queue = queues.get(&demand.key());
        queue.is_some_and(|it| lock(&it.waiters).is_contended())
    }

    /// Adds a selection to its queue and asks for its verdict.
    fn join(
        &self,
        demand: &Demand<'_>,
        ticket: u64,
        flow: FlowId,
        may_wait: bool,
    ) -> (QueueEntry<'_>, oneshot::Receiver<Verdict>) {
        let key = demand.key();
        let mut queues = lock(&self.queues);
        let queue = queues.entry(key.clone()).or_insert_with(|| {
            let reservation_time = self.timeout / RESERVATION_DIVISOR;
            Arc::new(Queue {
                waiters: Mutex::new(Waiters::new(demand.state_limit(), reservation_time)),
                waiters_changed: Notify::new(),
                searcher: tokio::sync::Mutex::new(Searcher {
                    own_commits: self.writer.own_vault_changes(),
                    foreign_commits: self.writer.changes(Topic::Vault),
                    is_due: false,
                    needs_totals: false,
                    not_before: Instant::now(),
                    reserved_until: None,
                }),
            })
        });
        let verdict = lock(&queue.waiters).ask(ticket, flow, demand.amount, may_wait);
        queue.waiters_changed.notify_one();
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let entry = QueueEntry { selector: self, key, queue: Arc::clone(queue), ticket };
        (entry, verdict)
    }

    /// Waits for a change, then searches the vault and sends the verdicts that follow.
    async fn run_round(
        &self,
        queue: &Queue,
        searcher: &mut Searcher,
        demand: &Demand<'_>,
    ) -> Result<(), Error> {
        if !searcher.is_due {
            tokio::select! {
                () = queue.waiters_changed.notified() => {}
                Ok(()) = searcher.own_commits.changed() => {}
                Ok(()) = searcher.foreign_commits.changed() => {}
                () = expiry(searcher.reserved_until) => {}
            }
            searcher.is_due = true;
        }
        if searcher.not_before > Instant::now() {
            sleep_until(searcher.not_before).await;
        }
        let _permit = self.searches.acquire().await;
        searcher.own_commits.mark_unchanged();
        searcher.foreign_commits.mark_unchanged();
        lock(&queue.waiters).begin_round();
        let started = Instant::now();
        let avoided = self.avoided();
        // Enough for the largest selection, and for one state for each of many small ones.
        let limit = demand.state_limit() + avoided.len() + MAX_PARALLEL_FLOWS;
        let mut supplies = Vec::new();
        for criteria in demand.alternatives {
            let search = Search::new(&self.store.schemas(), criteria, &demand.target)?;
            let mut supply = search.supply(&self.store, limit, searcher.needs_totals).await?;
            supply.mark_avoided(&avoided);
            supplies.push(supply);
        }
        let now = Instant::now();
        let mut waiters = lock(&queue.waiters);
        searcher.needs_totals = waiters.finish_round(&mut supplies, now);
        searcher.is_due = searcher.needs_totals;
        searcher.not_before = now + (now - started).min(MAX_SEARCH_PAUSE);
        searcher.reserved_until = waiters.reserved_until(now);
        Ok(())
    }

    /// Returns the small states of the subpool of `neighbour` that are worth merging, if any.
    async fn dust(
        &self,
        demand: &Demand<'_>,
        criteria: &Criteria,
        neighbour: StateRef,
    ) -> Result<Vec<StateRef>, Error> {
        let avoided = self.avoided();
        let search = Search::new(&self.store.schemas(), criteria, &demand.target)?;
        let limit = *DUST_STATES.end() + avoided.len() as u32;
        let mut budget = i128::from(demand.amount / DUST_DIVISOR);
        let mut dust = Vec::new();
        for state in search.smallest(&self.store, neighbour, limit).await? {
            if !avoided.contains(&state.reference) && state.amount <= budget {
                budget -= state.amount;
                dust.push(state.reference);
            }
        }
        dust.truncate(*DUST_STATES.end() as usize);
        if dust.len() < *DUST_STATES.start() as usize {
            dust.clear();
        }
        Ok(dust)
    }

    fn avoided(&self) -> BTreeSet<StateRef> {
        lock(&self.avoided).iter().copied().collect()
    }
}

impl QueueEntry<'_> {
    /// Waits for this selection's verdict. While no other member does, it searches for the queue.
    async fn wait(
        &self,
        mut verdict: oneshot::Receiver<Verdict>,
        demand: &Demand<'_>,
        deadline: Option<Instant>,
    ) -> Result<Verdict, Error> {
        let decided = async {
            let mut searcher = tokio::select! {
                biased;
                Ok(verdict) = &mut verdict => return Ok(verdict),
                searcher = self.queue.searcher.lock() => searcher,
            };
            loop {
                if let Ok(verdict) = verdict.try_recv() {
                    return Ok(verdict);
                }
                self.selector.run_round(&self.queue, &mut searcher, demand).await?;
            }
        };
        // A timeout does not end the wait. It makes the next round grant or refuse the selection.
        let time_out = async {
            expiry(deadline).await;
            lock(&self.queue.waiters).time_out(self.ticket);
            self.queue.waiters_changed.notify_one();
            pending().await
        };
        tokio::select! {
            result = decided => result,
            never = time_out => never,
        }
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        let mut queues = lock(&self.selector.queues);
        let mut waiters = lock(&self.queue.waiters);
        waiters.remove(self.ticket);
        self.selector.waiting.fetch_sub(1, Ordering::Relaxed);
        if waiters.is_empty() {
            queues.remove(&self.key);
        }
        // The selection may have held a reservation, or a grant that it has not used.
        self.queue.waiters_changed.notify_one();
    }
}

impl<'a> From<&'a SelectionRequest> for Demand<'a> {
    fn from(request: &'a SelectionRequest) -> Self {
        Self {
            alternatives: &request.alternatives,
            target: LockTarget::Sum {
                schema: request.schema.clone(),
                column: request.column.clone(),
                at_least: request.at_least,
            },
            amount: request.at_least,
            max_states: request.max_states,
        }
    }
}

impl Demand<'_> {
    /// Returns the key of the queue. It covers everything but the amount.
    fn key(&self) -> String {
        let column = match &self.target {
            LockTarget::Sum { schema, column, .. } => Some((schema, column)),
            LockTarget::Count(_) | LockTarget::References(_) => None,
        };
        serde_json::to_string(&(self.alternatives, column, self.max_states))
            .expect("plain data always serialises to JSON")
    }

    fn state_limit(&self) -> usize {
        MAX_SELECTED_STATES.min(self.max_states as usize)
    }

    fn request(&self, flow: FlowId, seq: u32, criteria: &Criteria) -> LockRequest {
        LockRequest {
            flow,
            seq,
            criteria: criteria.clone(),
            target: self.target.clone(),
            max_states: self.max_states,
        }
    }
}

/// Completes at `time`, or never.
async fn expiry(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
