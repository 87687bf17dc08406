//! Queues for incoming messages that cannot be delivered to a flow yet, because their responder
//! flow cannot start or their flow's checkpoint header is unreadable.

use std::collections::{BTreeMap, VecDeque};

use quorate_identity::X500Name;

use crate::ids::{ClientTag, Partition, PartitionSet, SessionId};
use crate::mailbox::{EnqueueResult, PendingMessage};
use crate::trace::TraceContext;

/// Maximum number of incoming sessions that wait while no responder flow can start. Further
/// sessions are rejected.
const MAX_HELD_SESSIONS: usize = 10_000;

/// An incoming message with the information needed to route it.
pub(super) struct Delivery {
    pub(super) sender: X500Name,
    pub(super) recipient: X500Name,
    pub(super) session: SessionId,
    pub(super) from_initiator: bool,
    /// The partition of the receiving flow.
    pub(super) partition: Partition,
    pub(super) trace: Option<TraceContext>,
    pub(super) client_tag: Option<ClientTag>,
    /// The name of the initiating flow, if this is the first message of a session.
    pub(super) initiating_flow: Option<String>,
    /// True if the message has waited, so that a later session reset may have overtaken it.
    pub(super) has_waited: bool,
    pub(super) message: PendingMessage,
    pub(super) seed: [u8; 32],
}

/// Incoming sessions for which no responder can start yet, each with the messages received so far.
#[derive(Default)]
pub(super) struct HeldSessions {
    /// Each peer's incoming sessions that wait for a responder flow, keyed by arrival order.
    peers: BTreeMap<X500Name, BTreeMap<u64, DeliveryQueue>>,
    arrival_by_session: BTreeMap<(X500Name, SessionId), u64>,
    arrivals: u64,
    messages: usize,
}

/// Messages that are queued until they can be routed to a flow.
pub(super) type DeliveryQueue = VecDeque<Delivery>;

impl HeldSessions {
    pub(super) fn messages(&self) -> usize {
        self.messages
    }

    /// Returns true if the session of the message `delivery` is waiting for its responder to start.
    pub(super) fn contains(&self, delivery: &Delivery) -> bool {
        let key = (delivery.sender.clone(), delivery.session);
        self.arrival_by_session.contains_key(&key)
    }

    /// Adds a further message to an incoming session that is waiting for its responder to start.
    pub(super) fn append(&mut self, delivery: Delivery, limit: usize) -> EnqueueResult {
        let key = (delivery.sender.clone(), delivery.session);
        let arrival = self.arrival_by_session.get(&key);
        let Some(queue) = arrival.and_then(|arrival| self.peers.get_mut(&key.0)?.get_mut(arrival))
        else {
            return EnqueueResult::Rejected(delivery.message.inbox);
        };
        let result = enqueue(queue, delivery, limit);
        self.messages += usize::from(matches!(result, EnqueueResult::Queued));
        result
    }

    /// Returns true if another session of `peer` may wait for a responder flow. For fairness, a
    /// peer may use no more waiting slots than remain free, so at most about half of all slots.
    pub(super) fn has_capacity_for(&self, peer: &X500Name) -> bool {
        let held = self.peers.get(peer).map_or(0, BTreeMap::len);
        held + self.arrival_by_session.len() < MAX_HELD_SESSIONS
    }

    pub(super) fn hold(&mut self, mut first: Delivery) {
        first.has_waited = true;
        self.arrivals += 1;
        self.messages += 1;
        let peer = first.sender.clone();
        let session = first.session;
        self.arrival_by_session.insert((peer.clone(), session), self.arrivals);
        let held = self.peers.entry(peer).or_default();
        held.insert(self.arrivals, VecDeque::from([first]));
    }

    /// For each peer, returns the oldest session that waits for a responder flow: the peer, the
    /// arrival number and the name of the initiating flow.
    pub(super) fn oldest_per_peer(&self) -> impl Iterator<Item = (&X500Name, u64, &str)> {
        self.peers.iter().filter_map(|(peer, held)| {
            let (arrival, deliveries) = held.first_key_value()?;
            let class = deliveries.front()?.initiating_flow.as_deref()?;
            Some((peer, *arrival, class))
        })
    }

    pub(super) fn pop(&mut self, peer: &X500Name) -> Option<DeliveryQueue> {
        let held = self.peers.get_mut(peer)?;
        let (_, deliveries) = held.pop_first()?;
        if held.is_empty() {
            self.peers.remove(peer);
        }
        self.messages -= deliveries.len();
        if let Some(first) = deliveries.front() {
            self.arrival_by_session.remove(&(peer.clone(), first.session));
        }
        Some(deliveries)
    }

    /// Forgets the sessions in `partitions`. Their messages stay in the inbox.
    pub(super) fn release(&mut self, partitions: PartitionSet) {
        self.peers.retain(|peer, held| {
            held.retain(|_, deliveries| match deliveries.front() {
                Some(first) if partitions.contains(first.partition) => {
                    self.messages -= deliveries.len();
                    self.arrival_by_session.remove(&(peer.clone(), first.session));
                    false
                }
                _ => true,
            });
            !held.is_empty()
        });
    }
}

/// Queues a message that cannot be delivered to a flow yet. The first message that exceeds a limit
/// is replaced by an error, which ends the session.
pub(super) fn enqueue(
    queued: &mut DeliveryQueue,
    mut delivery: Delivery,
    limit: usize,
) -> EnqueueResult {
    let inbox = &delivery.message.inbox;
    if queued.iter().any(|waiting| waiting.message.inbox == *inbox) {
        return EnqueueResult::Duplicate;
    }
    let same_session = |waiting: &&Delivery| waiting.session == delivery.session;
    let queued_count = queued.iter().filter(same_session).count();
    let last = queued.iter().rfind(same_session);
    if queued_count > limit || last.is_some_and(|last| last.message.is_last()) {
        return EnqueueResult::Rejected(inbox.clone());
    }
    if queued_count == limit || !delivery.message.has_permits() {
        delivery.message.replace_with_overflow_error(limit);
    }
    delivery.message.evict_if_over_budget();
    // Only the first message of a session may start a responder.
    delivery.initiating_flow = None;
    queued.push_back(delivery);
    EnqueueResult::Queued
}
