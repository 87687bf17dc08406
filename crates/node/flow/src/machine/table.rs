//! The table of unfinished flows, with the counters and timers that are derived from it.
//!
//! A flow can be changed only through [`FlowTable::update`], so the derived data is always current.

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;

use super::instance::{FlowInstance, charged_peer};
use crate::commit::{FlowStatus, Origin};
use crate::ids::{FlowId, PartitionSet};
use crate::standard;

/// Maximum number of tombstones (finished flows with a load from the store still outstanding). A
/// load may fail without a result, so some tombstones are never consumed.
const MAX_TOMBSTONES: usize = 1_000;

/// A category of flows with its own limit on concurrent flows, so that it cannot starve the others.
#[derive(Clone, Copy)]
pub(super) enum Category {
    Started,
    Responder,
    SystemStarted,
    SystemResponder,
}

impl Category {
    fn of(class: &str, is_responder: bool) -> Self {
        match (is_responder, standard::is_system(class)) {
            (false, false) => Self::Started,
            (false, true) => Self::SystemStarted,
            (true, false) => Self::Responder,
            (true, true) => Self::SystemResponder,
        }
    }
}

/// The limits against which a flow counts.
struct Slot {
    category: Category,
    peer: Option<X500Name>,
    starter: Option<String>,
}

impl Slot {
    fn of(instance: &FlowInstance) -> Self {
        Self {
            category: Category::of(instance.class(), instance.is_responder()),
            peer: instance.charged_peer().cloned(),
            starter: starter(instance.origin()).map(str::to_owned),
        }
    }
}

/// Returns the user who has started a flow. The node itself has the empty name, which no user has.
fn starter(origin: &Origin) -> Option<&str> {
    match origin {
        Origin::Rpc { user } => Some(user),
        Origin::Service | Origin::Scheduled { .. } => Some(""),
        Origin::Peer { .. } => None,
    }
}

/// Decrements the count of `key`, and removes it at zero.
fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: Option<&K>) {
    let Some(key) = key else { return };
    if let Some((key, count @ 2..)) = counts.remove_entry(key) {
        counts.insert(key, count - 1);
    }
}

#[derive(Default)]
pub(super) struct FlowTable {
    flows: BTreeMap<FlowId, FlowInstance>,
    /// The stored flows that are not restored yet. They count against the limits.
    expected: BTreeMap<FlowId, Slot>,
    by_status: [usize; FlowStatus::ALL.len()],
    by_category: [usize; 4],
    /// The number of unfinished responder flows, other than system flows, that each peer started.
    by_peer: BTreeMap<X500Name, usize>,
    /// The number of unfinished flows of each [`starter`].
    by_starter: BTreeMap<String, usize>,
    /// The wake-up times of flows, at most one per flow, except those in `untimed`.
    timers: BTreeSet<(Timestamp, FlowId)>,
    /// The partitions whose timers must not fire.
    untimed: PartitionSet,
    /// The flows that finished while a load from the store was outstanding, each with the number of
    /// outstanding loads. They prevent a stale load from resurrecting the flow.
    tombstones: BTreeMap<FlowId, u32>,
}

impl FlowTable {
    pub(super) fn get(&self, flow: FlowId) -> Option<&FlowInstance> {
        self.flows.get(&flow)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &FlowInstance> {
        self.flows.values()
    }

    pub(super) fn insert(&mut self, flow: FlowId, instance: FlowInstance) {
        self.by_status[instance.status() as usize] += 1;
        self.forget_expected(flow);
        self.occupy(&Slot::of(&instance));
        self.timers.extend(timer_entry(&instance, self.untimed));
        self.flows.insert(flow, instance);
    }

    pub(super) fn remove(&mut self, flow: FlowId) -> Option<FlowInstance> {
        let instance = self.flows.remove(&flow)?;
        self.by_status[instance.status() as usize] -= 1;
        self.vacate(&Slot::of(&instance));
        if let Some(at) = instance.timer() {
            self.timers.remove(&(at, flow));
        }
        Some(instance)
    }

    /// Counts a stored flow against the limits before it is restored.
    pub(super) fn expect(&mut self, flow: FlowId, class: &str, origin: &Origin) {
        if !self.flows.contains_key(&flow) && !self.is_expected(flow) {
            let slot = Slot {
                category: Category::of(class, matches!(origin, Origin::Peer { .. })),
                peer: charged_peer(class, origin).cloned(),
                starter: starter(origin).map(str::to_owned),
            };
            self.occupy(&slot);
            self.expected.insert(flow, slot);
        }
    }

    /// Stops counting an expected flow. Returns false if `flow` was not expected.
    pub(super) fn forget_expected(&mut self, flow: FlowId) -> bool {
        let Some(slot) = self.expected.remove(&flow) else {
            return false;
        };
        self.vacate(&slot);
        true
    }

    pub(super) fn is_expected(&self, flow: FlowId) -> bool {
        self.expected.contains_key(&flow)
    }

    pub(super) fn expected_count(&self) -> usize {
        self.expected.len()
    }

    fn occupy(&mut self, slot: &Slot) {
        self.by_category[slot.category as usize] += 1;
        if let Some(peer) = &slot.peer {
            *self.by_peer.entry(peer.clone()).or_default() += 1;
        }
        if let Some(starter) = &slot.starter {
            *self.by_starter.entry(starter.clone()).or_default() += 1;
        }
    }

    fn vacate(&mut self, slot: &Slot) {
        self.by_category[slot.category as usize] -= 1;
        decrement(&mut self.by_peer, slot.peer.as_ref());
        decrement(&mut self.by_starter, slot.starter.as_ref());
    }

    /// Applies a state transition to a flow. Returns `None` if the flow is not in the table.
    pub(super) fn update<R>(
        &mut self,
        flow: FlowId,
        transition: impl FnOnce(&mut FlowInstance) -> R,
    ) -> Option<R> {
        let instance = self.flows.get_mut(&flow)?;
        let status = instance.status();
        let timer = instance.timer();
        let result = transition(instance);
        self.by_status[status as usize] -= 1;
        self.by_status[instance.status() as usize] += 1;
        if let Some(at) = timer {
            self.timers.remove(&(at, flow));
        }
        self.timers.extend(timer_entry(instance, self.untimed));
        Some(result)
    }

    pub(super) fn with_status(&self, status: FlowStatus) -> usize {
        self.by_status[status as usize]
    }

    pub(super) fn in_category(&self, category: Category) -> usize {
        self.by_category[category as usize]
    }

    pub(super) fn started_by(&self, origin: &Origin) -> usize {
        starter(origin).and_then(|it| self.by_starter.get(it)).copied().unwrap_or_default()
    }

    pub(super) fn responders_for(&self, peer: &X500Name) -> usize {
        self.by_peer.get(peer).copied().unwrap_or_default()
    }

    /// Holds back the timers of the flows in `partitions`, and lets all other timers run.
    pub(super) fn set_untimed(&mut self, partitions: PartitionSet) {
        self.untimed = partitions;
        let timers = self.iter().filter_map(|it| timer_entry(it, partitions));
        self.timers = timers.collect();
    }

    /// Removes the flows in `partitions` and their tombstones.
    pub(super) fn release(&mut self, partitions: PartitionSet) {
        let all = self.flows.keys().chain(self.expected.keys());
        let mut released: Vec<FlowId> = all.copied().collect();
        released.retain(|flow| partitions.contains_flow(*flow));
        for flow in released {
            self.remove(flow);
            self.forget_expected(flow);
        }
        self.tombstones.retain(|flow, _| !partitions.contains_flow(*flow));
    }

    pub(super) fn next_timer(&self) -> Option<(Timestamp, FlowId)> {
        self.timers.first().copied()
    }

    /// Records that `flow` has finished while `loads` loads from the store were outstanding.
    pub(super) fn add_tombstone(&mut self, flow: FlowId, loads: u32) {
        if loads > 0 {
            self.tombstones.insert(flow, loads);
        }
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.tombstones.pop_first();
        }
    }

    /// Records that one load of `flow` from the store completed. Returns true if the flow finished
    /// in the meantime, in which case the load's result must be ignored.
    pub(super) fn consume_tombstone(&mut self, flow: FlowId) -> bool {
        let Some(loads) = self.tombstones.remove(&flow) else {
            return false;
        };
        self.add_tombstone(flow, loads - 1);
        true
    }
}

fn timer_entry(instance: &FlowInstance, untimed: PartitionSet) -> Option<(Timestamp, FlowId)> {
    let at = instance.timer()?;
    let flow = instance.id();
    (!untimed.contains_flow(flow)).then_some((at, flow))
}
