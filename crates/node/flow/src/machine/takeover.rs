//! Lets the machine run while the flows of adopted partitions are still being restored.
//!
//! The caller first names every stored flow ([`Machine::expect_flow`]), and then restores each from
//! its header alone ([`Event::RestoreHeader`](super::Event::RestoreHeader)). Such a flow is treated
//! like an evicted one, so its journal is read only when it has to run.
//!
//! Meanwhile, a message is *parked* if it may belong to a flow that is not restored yet. A message
//! determines the ID of a responder flow, but not the ID of an initiating flow. A reply in an
//! unknown session is therefore parked until some header lists the session or no flow is left to
//! restore.

use std::collections::BTreeMap;
use std::mem;

use super::Machine;
use super::held::{Delivery, DeliveryQueue};
use super::instance::FlowInstance;
use super::interface::StoredHeader;
use crate::commit::Origin;
use crate::ids::{FlowId, PartitionSet, SessionId};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Recipient {
    Responder(FlowId),
    InitiatorOf(SessionId),
}

/// The messages that wait for their flows to be restored, in order of arrival.
#[derive(Default)]
pub(super) struct ParkedMessages {
    queues: BTreeMap<Recipient, DeliveryQueue>,
    count: usize,
}

impl ParkedMessages {
    fn take(&mut self, recipient: Recipient) -> DeliveryQueue {
        let queue = self.queues.remove(&recipient).unwrap_or_default();
        self.count -= queue.len();
        queue
    }

    /// Forgets the messages of `partitions`, which stay in the inbox.
    pub(super) fn release(&mut self, partitions: PartitionSet) {
        for queue in self.queues.values_mut() {
            queue.retain(|delivery| !partitions.contains(delivery.partition));
        }
        self.count = self.queues.values().map(DeliveryQueue::len).sum();
    }
}

impl Machine {
    /// Announces a stored flow of a partition that is being adopted, before any message of that
    /// partition is delivered. The flow counts against the limits on flows from now on.
    ///
    /// The caller must follow up with [`Event::RestoreHeader`](super::Event::RestoreHeader),
    /// [`Event::Restore`](super::Event::Restore) or, if the flow no longer exists,
    /// [`Event::NotRestored`](super::Event::NotRestored).
    pub fn expect_flow(&mut self, flow: FlowId, class: &str, origin: &Origin) {
        self.flows.expect(flow, class, origin);
    }

    /// Returns true while an [expected](Self::expect_flow) flow is not restored yet.
    ///
    /// Apart from [`len`](Self::len), queries and operator commands do not find such a flow. A
    /// session reset would miss it too, so the caller must hold back a reset and all later messages
    /// of that peer.
    pub fn is_restoring(&self) -> bool {
        self.flows.expected_count() > 0
    }

    /// Returns the number of messages that wait for flows to be restored. The caller must limit it,
    /// by holding back further messages.
    pub fn parked(&self) -> usize {
        self.parked.count
    }

    /// Parks a message that belongs to no restored flow. Returns the message instead if it cannot
    /// belong to an expected flow either.
    pub(super) fn park(&mut self, mut delivery: Delivery) -> Option<Delivery> {
        if !self.is_restoring() {
            return Some(delivery);
        }
        let recipient = match delivery.from_initiator {
            true => Recipient::Responder(FlowId::for_responder(&delivery.sender, delivery.session)),
            false => Recipient::InitiatorOf(delivery.session),
        };
        if matches!(recipient, Recipient::Responder(flow) if !self.flows.is_expected(flow)) {
            return Some(delivery);
        }
        delivery.message.evict_if_over_budget();
        let queue = self.parked.queues.entry(recipient).or_default();
        queue.push_back(delivery);
        self.parked.count += 1;
        None
    }

    pub(super) fn on_restore_header(&mut self, stored: StoredHeader, seed: [u8; 32]) {
        let flow = stored.flow();
        if self.flows.is_expected(flow) {
            let instance = FlowInstance::from_header(stored, seed, &mut self.env);
            self.flows.insert(flow, instance);
            self.unpark(flow);
        }
    }

    /// Routes the parked messages of a flow that is no longer expected.
    pub(super) fn unpark(&mut self, flow: FlowId) {
        if self.parked.count == 0 {
            return;
        }
        let mut deliveries = self.parked.take(Recipient::Responder(flow));
        let initiated = self.flows.get(flow).map(FlowInstance::initiated);
        for session in initiated.unwrap_or_default() {
            deliveries.extend(self.parked.take(Recipient::InitiatorOf(session)));
        }
        self.reroute(deliveries);
    }

    /// Routes the remaining parked messages once all flows are restored.
    pub(super) fn unpark_rest(&mut self) {
        if !self.is_restoring() {
            for queue in mem::take(&mut self.parked).queues.into_values() {
                self.reroute(queue);
            }
        }
    }
}
