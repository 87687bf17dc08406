//! Decides, without I/O, which of the selections with the same criteria get which states.
//!
//! A *round* is one search of the vault and the decisions that follow from it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_flow::{FlowId, Shortage};
use quorate_ledger::StateRef;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::supply::Supply;

/// The number of waiters at the front of a queue that every round considers. Those further back are
/// considered only when they arrive and when they time out.
const FRONT_WAITERS: usize = 512;

/// Change is not split further once this many flows hold states of a pool.
pub(super) const MAX_PARALLEL_FLOWS: usize = 256;

/// Maximum number of additional states into which one flow splits its change.
const MAX_EXTRA_CHANGE: usize = 15;

/// The pause after a reservation that did not end in a grant, as a multiple of its length. A lock
/// that is never released therefore blocks the queue for a tenth of the time at most.
const RESERVATION_PAUSE: u32 = 9;

/// The decision on a waiter.
#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    /// The waiter should lock these states. Another instance may lock them first.
    Grant {
        /// The index of the criteria that the states match.
        alternative: usize,
        states: Vec<StateRef>,
        extra_change: u32,
    },
    Refuse(Vec<Shortage>),
}

struct Waiter {
    flow: FlowId,
    amount: i128,
    may_wait: bool,
    /// Whether a round has found that other flows hold the states that the waiter needs.
    has_waited: bool,
    /// The last round that had begun when the waiter asked for a verdict.
    asked_in: u64,
    /// `None` once the waiter has a verdict.
    verdict: Option<oneshot::Sender<Verdict>>,
    /// The states that the waiter was granted and is locking.
    granted: BTreeSet<StateRef>,
}

enum Decision {
    /// The index of the alternative, and its chosen states.
    Grant(usize, BTreeSet<StateRef>),
    /// Other flows hold the states.
    Wait,
    /// Earlier grants have used up the listed states. Another round follows each of those grants.
    NeedsStates,
    /// The decision depends on the sum of all unlocked states, which the search did not compute.
    NeedsTotals,
    Refuse,
}

/// The selections that have the same criteria, in order of arrival.
///
/// A waiter that cannot be served does not stop smaller ones behind it, except during a
/// reservation: for a limited time, the first waiter collects all states that become free.
pub(super) struct Waiters {
    max_states: usize,
    reservation_time: Duration,
    by_ticket: BTreeMap<u64, Waiter>,
    /// The tickets that the next round considers wherever they are in the queue.
    undecided: BTreeSet<u64>,
    round: u64,
    /// The ticket that has the current or the last failed reservation, and its end.
    reservation: Option<(u64, Instant)>,
}

impl Waiters {
    pub(super) fn new(max_states: usize, reservation_time: Duration) -> Self {
        Self {
            max_states,
            reservation_time,
            by_ticket: BTreeMap::new(),
            undecided: BTreeSet::new(),
            round: 0,
            reservation: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_ticket.is_empty()
    }

    /// Returns true if a new selection would overtake one that is waiting for locked states.
    pub(super) fn is_contended(&self) -> bool {
        let mut front = self.by_ticket.values().take(FRONT_WAITERS);
        front.any(|waiter| waiter.has_waited && waiter.verdict.is_some())
    }

    /// Asks for a verdict. A waiter that could not lock its grant asks again and keeps its place.
    pub(super) fn ask(
        &mut self,
        ticket: u64,
        flow: FlowId,
        amount: i64,
        may_wait: bool,
    ) -> oneshot::Receiver<Verdict> {
        let (sender, receiver) = oneshot::channel();
        let waiter = Waiter {
            flow,
            amount: amount.into(),
            may_wait,
            has_waited: self.by_ticket.get(&ticket).is_some_and(|it| it.has_waited),
            asked_in: self.round,
            verdict: Some(sender),
            granted: BTreeSet::new(),
        };
        self.by_ticket.insert(ticket, waiter);
        self.undecided.insert(ticket);
        receiver
    }

    /// Makes the next round grant or refuse the selection.
    pub(super) fn time_out(&mut self, ticket: u64) {
        if let Some(waiter) = self.by_ticket.get_mut(&ticket) {
            waiter.may_wait = false;
            waiter.asked_in = self.round;
            self.undecided.insert(ticket);
        }
    }

    pub(super) fn remove(&mut self, ticket: u64) {
        self.by_ticket.remove(&ticket);
        self.undecided.remove(&ticket);
    }

    /// Returns the end of the current reservation, after which another round is due.
    pub(super) fn reserved_until(&self, now: Instant) -> Option<Instant> {
        self.reservation.map(|(_, end)| end).filter(|end| *end > now)
    }

    /// Call this before the search whose result goes to [`Self::finish_round`].
    pub(super) fn begin_round(&mut self) {
        self.round += 1;
    }

    /// Sends the verdicts that follow from the supply of each alternative. Returns true if the next
    /// round must follow at once, with the totals of the supplies.
    pub(super) fn finish_round(&mut self, supplies: &mut [Supply], now: Instant) -> bool {
        let mut tickets = std::mem::take(&mut self.undecided);
        for (ticket, waiter) in self.by_ticket.iter().take(FRONT_WAITERS) {
            tickets.insert(*ticket);
            // The search may not have seen the locks of an earlier grant yet.
            if !waiter.granted.is_empty() {
                for supply in &mut *supplies {
                    supply.assign(waiter.flow, &waiter.granted);
                }
            }
        }
        let mut grants = Vec::new();
        let mut waiting_amounts = Vec::new();
        let mut is_reserved = false;
        let mut needs_totals = false;
        for ticket in tickets {
            let waiter = self.by_ticket.get_mut(&ticket);
            let Some(waiter) = waiter.filter(|waiter| waiter.verdict.is_some()) else {
                continue;
            };
            match waiter.decide(supplies, self.max_states, is_reserved) {
                Decision::Grant(alternative, states) => {
                    let change = supplies[alternative].assign(waiter.flow, &states) - waiter.amount;
                    waiter.granted = states;
                    grants.push((ticket, alternative, change));
                    self.reservation.take_if(|(holder, _)| *holder == ticket);
                }
                Decision::Wait => {
                    waiter.has_waited = true;
                    waiting_amounts.push(waiter.amount);
                    if waiting_amounts.len() == 1 {
                        is_reserved = self.reserve(ticket, now);
                    }
                }
                // A search that began before the waiter asked may have missed its states.
                Decision::Refuse if waiter.asked_in < self.round => {
                    let shortage = |it: &Supply| it.shortage(waiter.flow, self.max_states);
                    let shortages = supplies.iter().map(shortage).collect();
                    waiter.send(Verdict::Refuse(shortages));
                }
                decision @ (Decision::Refuse | Decision::NeedsStates | Decision::NeedsTotals) => {
                    needs_totals |= matches!(decision, Decision::NeedsTotals);
                    self.undecided.insert(ticket);
                }
            }
        }
        waiting_amounts.sort_unstable();
        for (ticket, alternative, change) in grants {
            if let Some(waiter) = self.by_ticket.get_mut(&ticket) {
                // Splitting the change helps only the waiters that half of it would cover.
                let helped = waiting_amounts.partition_point(|amount| *amount <= change / 2);
                waiter.send(Verdict::Grant {
                    alternative,
                    states: waiter.granted.iter().copied().collect(),
                    extra_change: waiter.extra_change(&supplies[alternative], helped),
                });
            }
        }
        needs_totals
    }

    /// Starts a reservation for the first waiter, which has `ticket`, if one is allowed. Returns
    /// true if that waiter has a current reservation.
    fn reserve(&mut self, ticket: u64, now: Instant) -> bool {
        let pause = self.reservation_time * RESERVATION_PAUSE;
        self.reservation.take_if(|(_, end)| *end + pause <= now);
        let new = (ticket, now + self.reservation_time);
        let (holder, end) = *self.reservation.get_or_insert(new);
        holder == ticket && now < end
    }
}

impl Waiter {
    fn send(&mut self, verdict: Verdict) {
        if let Some(sender) = self.verdict.take() {
            // The send fails only if the selection was cancelled.
            let _ = sender.send(verdict);
        }
    }

    /// `is_reserved` is true if an earlier waiter has a reservation. A waiter that may not wait
    /// ignores it.
    fn decide(&self, supplies: &[Supply], max_states: usize, is_reserved: bool) -> Decision {
        let grant = |with_avoided| {
            supplies.iter().enumerate().find_map(|(index, supply)| {
                let states = supply.choose(self.amount, max_states, with_avoided)?;
                Some(Decision::Grant(index, states))
            })
        };
        // Locked states count in full, because their change returns to the vault.
        let suffices_later = |free: &dyn Fn(&Supply) -> i128| {
            let total = |supply: &Supply| free(supply) + supply.locked_by_others(self.flow);
            self.may_wait && supplies.iter().any(|supply| total(supply) >= self.amount)
        };
        if !(is_reserved && self.may_wait)
            && let Some(grant) = grant(false)
        {
            return grant;
        }
        if suffices_later(&|supply| supply.sum_of_largest(max_states, false)) {
            return Decision::Wait;
        }
        if !supplies.iter().all(|it| it.lists_largest(max_states)) {
            return Decision::NeedsStates;
        }
        // Avoided states are the last resort.
        if let Some(grant) = grant(true) {
            return grant;
        }
        if !supplies.iter().all(Supply::has_total) {
            return Decision::NeedsTotals;
        }
        // Waiting does not help if the amount is unlocked but needs more than `max_states` states.
        let is_fragmented = supplies.iter().any(|it| it.available() >= self.amount);
        match !is_fragmented && suffices_later(&Supply::available) {
            true => Decision::Wait,
            false => Decision::Refuse,
        }
    }

    /// Returns the number of additional states into which this waiter should split its change. The
    /// `helped` waiters need one state each, and all flows that hold locks share that work.
    fn extra_change(&self, supply: &Supply, helped: usize) -> u32 {
        // The waiters of other instances are unknown, so a flow that had to wait for the last state
        // always adds one.
        let took_last = self.has_waited && supply.sum_of_largest(1, false) < self.amount;
        let holders = supply.holder_count().max(1);
        let lacking = helped.max(usize::from(took_last));
        let lacking = lacking.min(MAX_PARALLEL_FLOWS.saturating_sub(holders));
        lacking.div_ceil(holders).min(MAX_EXTRA_CHANGE) as u32
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::SecureHash;
    use quorate_ledger::TxId;

    use super::super::supply::FreeState;
    use super::*;

    const RESERVATION: Duration = Duration::from_secs(3);

    /// Returns a supply of `free` states, and `locked` held by another flow.
    fn supply(free: &[i64], locked: i128) -> Supply {
        let tx = TxId::new(SecureHash::sha256(b"tx"));
        let state =
            |(amount, index): (&i64, u32)| FreeState::new(StateRef::new(tx, index), *amount);
        let mut supply = Supply::new(free.iter().zip(0..).map(state).collect(), 1_000);
        supply.add_locked(FlowId::from_bytes([0xff; 16]), locked);
        supply
    }

    fn queue(amounts: &[i64]) -> (Waiters, Vec<oneshot::Receiver<Verdict>>) {
        let mut waiters = Waiters::new(10, RESERVATION);
        let ask = |(amount, ticket): (&i64, u64)| {
            let flow = FlowId::from_bytes(u128::from(ticket).to_be_bytes());
            waiters.ask(ticket, flow, *amount, true)
        };
        let verdicts = amounts.iter().zip(0..).map(ask).collect();
        (waiters, verdicts)
    }

    fn round(waiters: &mut Waiters, supply: Supply, now: Instant) {
        waiters.begin_round();
        waiters.finish_round(&mut [supply], now);
    }

    fn extra_change(verdict: &mut oneshot::Receiver<Verdict>) -> Option<u32> {
        match verdict.try_recv().ok()? {
            Verdict::Grant { extra_change, .. } => Some(extra_change),
            refusal => panic!("{refusal:?}"),
        }
    }

    #[test]
    fn large_selection_holds_up_smaller_ones_only_for_its_reservation() {
        let (mut waiters, mut verdicts) = queue(&[100, 1]);
        let start = Instant::now();
        round(&mut waiters, supply(&[50], 60), start);
        assert_eq!(extra_change(&mut verdicts[1]), None);
        assert_eq!(waiters.reserved_until(start), Some(start + RESERVATION));
        round(&mut waiters, supply(&[50], 60), start + RESERVATION);
        assert_eq!(extra_change(&mut verdicts[0]), None);
        assert!(extra_change(&mut verdicts[1]).is_some());
    }

    #[test]
    fn first_waiters_are_served_and_split_their_change_for_the_rest() {
        let (mut waiters, mut verdicts) = queue(&[5; 8]);
        // The state of 1 helps no waiter, and the holder of the 7 counts as a third flow.
        round(&mut waiters, supply(&[900, 800, 1], 7), Instant::now());
        let extra = Vec::from_iter(verdicts.iter_mut().map(extra_change));
        assert_eq!(extra[..3], [Some(2), Some(2), None]);

        let (mut waiters, mut verdicts) = queue(&[5]);
        round(&mut waiters, supply(&[900], 7), Instant::now());
        assert_eq!(extra_change(&mut verdicts[0]), Some(0));
    }

    #[test]
    fn impossible_selection_is_refused_at_the_back_of_a_long_queue() {
        let mut amounts = vec![5; 2 * FRONT_WAITERS];
        amounts.push(101);
        let (mut waiters, mut verdicts) = queue(&amounts);
        // This search began before the selections arrived.
        waiters.finish_round(&mut [supply(&[], 100)], Instant::now());
        assert!(verdicts.iter().all(oneshot::Receiver::is_empty));
        round(&mut waiters, supply(&[], 100), Instant::now());
        let verdict = verdicts.pop().unwrap().try_recv().unwrap();
        assert!(matches!(verdict, Verdict::Refuse(it) if it[0].locked == 100));
        assert!(verdicts.iter().all(oneshot::Receiver::is_empty));
        assert!(waiters.undecided.is_empty());
    }
}
