//! Routes incoming messages. Each message is delivered to a flow, starts a responder, is held, or
//! is rejected.

use std::collections::{BTreeMap, VecDeque};

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;

use super::interface::Action;
use super::run::{DurableHeader, EnqueueResult, FlowRun};
use super::{FlowId, Machine};
use crate::commit::{FlowStart, InboxId, Origin};
use crate::ids::SessionId;
use crate::message::{Envelope, SessionMessage};
use crate::messages::{PendingMessage, evictable_size};
use crate::standard;
use crate::state::SessionState;
use crate::trace::{FlowTrace, TraceContext};

/// Maximum number of incoming sessions that are held while no responder can start. Further sessions
/// are rejected.
const MAX_HELD_SESSIONS: usize = 10_000;

/// An incoming message with the information needed to route it.
pub(super) struct Delivery {
    sender: X500Name,
    recipient: X500Name,
    session: SessionId,
    from_initiator: bool,
    trace: Option<TraceContext>,
    /// The name of the initiating flow, if this is the first message of a session.
    initiating_flow: Option<String>,
    message: PendingMessage,
    seed: [u8; 32],
}

/// Incoming sessions for which no responder can start yet, each with the messages received so far.
#[derive(Default)]
pub(super) struct HeldSessions {
    /// The held sessions of each peer, keyed by arrival order.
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

    fn queue_mut(&mut self, key: &(X500Name, SessionId)) -> Option<&mut DeliveryQueue> {
        let arrival = self.arrival_by_session.get(key)?;
        self.peers.get_mut(&key.0)?.get_mut(arrival)
    }

    /// Returns true if another session of `peer` can be held. A peer may hold no more sessions than
    /// there are free slots.
    fn has_capacity_for(&self, peer: &X500Name) -> bool {
        let held = self.peers.get(peer).map_or(0, BTreeMap::len);
        held + self.arrival_by_session.len() < MAX_HELD_SESSIONS
    }

    fn hold(&mut self, first: Delivery) {
        self.arrivals += 1;
        self.messages += 1;
        let (peer, session) = (first.sender.clone(), first.session);
        self.arrival_by_session
            .insert((peer.clone(), session), self.arrivals);
        let held = self.peers.entry(peer).or_default();
        held.insert(self.arrivals, VecDeque::from([first]));
    }

    /// Returns the peer, arrival number and initiating flow name of each peer's oldest held
    /// session.
    fn oldest_per_peer(&self) -> impl Iterator<Item = (&X500Name, u64, &str)> {
        self.peers.iter().filter_map(|(peer, held)| {
            let (arrival, deliveries) = held.first_key_value()?;
            Some((
                peer,
                *arrival,
                deliveries.front()?.initiating_flow.as_deref()?,
            ))
        })
    }

    fn pop(&mut self, peer: &X500Name) -> Option<DeliveryQueue> {
        let held = self.peers.get_mut(peer)?;
        let (_, deliveries) = held.pop_first()?;
        if held.is_empty() {
            self.peers.remove(peer);
        }
        self.messages -= deliveries.len();
        if let Some(first) = deliveries.front() {
            self.arrival_by_session
                .remove(&(peer.clone(), first.session));
        }
        Some(deliveries)
    }
}

impl Machine {
    pub(super) fn on_deliver(
        &mut self,
        now: Timestamp,
        inbox: InboxId,
        envelope: Envelope,
        seed: [u8; 32],
        actions: &mut Vec<Action>,
    ) {
        let initiating_flow = match &envelope.body {
            SessionMessage::Initiate { flow, .. }
                if envelope.from_initiator && envelope.sequence == 0 =>
            {
                Some(flow.clone())
            }
            _ => None,
        };
        // Responses to local flows do not count towards the peer's storage quota.
        let bytes = match envelope.from_initiator {
            true => evictable_size(&envelope.body),
            false => 0,
        };
        let permits = match bytes > 0 && self.is_over_storage_quota(&envelope.sender) {
            true => None,
            false => self.message_budget.try_acquire(&envelope.sender, 1),
        };
        let permits = permits.zip(self.storage_usage.try_acquire(&envelope.sender, bytes));
        let (sequence, body) = (envelope.sequence, envelope.body);
        let delivery = Delivery {
            sender: envelope.sender,
            recipient: envelope.recipient,
            session: envelope.session,
            from_initiator: envelope.from_initiator,
            trace: envelope.trace,
            initiating_flow,
            message: PendingMessage::new(inbox, sequence, body, permits, &self.memory_budget),
            seed,
        };
        self.route(now, delivery, actions);
    }

    /// Routes a message to the flow that owns its session, or starts a responder if the message
    /// opens a session.
    fn route(&mut self, now: Timestamp, delivery: Delivery, actions: &mut Vec<Action>) {
        let key = (delivery.session, !delivery.from_initiator);
        let known = self.routes.get(&key).copied();
        if let Some(flow) = known.or_else(|| self.unreadable_responder(&delivery)) {
            self.deliver_to_flow(now, flow, delivery, actions);
            return;
        }
        if delivery.from_initiator {
            let limit = self.limits.messages_per_session;
            let session = (delivery.sender.clone(), delivery.session);
            if let Some(queued) = self.held.queue_mut(&session) {
                match enqueue(queued, delivery, limit) {
                    EnqueueResult::Queued => self.held.messages += 1,
                    EnqueueResult::Duplicate => {}
                    EnqueueResult::Rejected(inbox) => actions.push(discard(inbox)),
                }
                return;
            }
            if delivery.initiating_flow.is_some() {
                self.on_initiate(now, delivery, actions);
                return;
            }
        }
        // The session's flow has finished or never existed.
        actions.push(discard(delivery.message.inbox));
    }

    /// Returns the responder for the message's session if that flow's checkpoint is unreadable. The
    /// sessions of such a flow are unknown, so it is matched by its derived flow ID.
    fn unreadable_responder(&self, delivery: &Delivery) -> Option<FlowId> {
        if self.unreadable == 0 || !delivery.from_initiator {
            return None;
        }
        let flow = FlowId::for_responder(&delivery.sender, delivery.session);
        let run = self.runs.get(&flow)?;
        matches!(run.durable_header, DurableHeader::Unreadable { .. }).then_some(flow)
    }

    /// Handles the first message of a session by starting a responder, holding the session or
    /// rejecting it.
    fn on_initiate(&mut self, now: Timestamp, mut delivery: Delivery, actions: &mut Vec<Action>) {
        let class = delivery.initiating_flow.as_deref().unwrap_or_default();
        let flow = FlowId::for_responder(&delivery.sender, delivery.session);
        if self.network.local_identity(&delivery.recipient).is_none()
            || self.runs.contains_key(&flow)
        {
            actions.push(discard(delivery.message.inbox));
        } else if !self.registry.has_responder(class) {
            // Reject immediately instead of waiting for the application to be installed, because
            // the initiator may hold soft locks.
            let reason = format!(
                "no responder for the flow '{}' is installed on the receiving node; its \
                 operator must install the application",
                class.chars().take(100).collect::<String>()
            );
            self.reject(delivery, reason, actions);
        } else if !delivery.message.has_permits() && self.is_over_storage_quota(&delivery.sender) {
            let reason = "your unfinished flows have used up your storage quota on the receiving \
                 node; try again when some of them have finished";
            self.reject(delivery, reason.to_owned(), actions);
        } else if self.can_start_responder(&delivery.sender, class) {
            self.start_responder(now, flow, delivery, actions);
        } else if self.held.has_capacity_for(&delivery.sender) && delivery.message.has_permits() {
            delivery.message.evict_if_over_budget();
            self.held.hold(delivery);
        } else {
            let reason = "the receiving node cannot start flows now and too many sessions are already \
                 waiting; try again later";
            self.reject(delivery, reason.to_owned(), actions);
        }
    }

    /// Returns true if `peer` has used up its storage quota. Local identities have no quota.
    fn is_over_storage_quota(&self, peer: &X500Name) -> bool {
        self.storage_usage.used_by(peer) >= self.limits.peer_bytes
            && self.network.local_identity(peer).is_none()
    }

    /// Returns true if a slot is available for a responder to a flow of `peer`.
    fn can_start_responder(&self, peer: &X500Name, class: &str) -> bool {
        let is_local = self.network.local_identity(peer).is_some();
        if is_local && standard::is_system(class) {
            return self.slots.system_responders < self.limits.system_flows;
        }
        let free = self.limits.flows.saturating_sub(self.slots.responders);
        match is_local {
            true => free > 0,
            false => !self.draining && self.slots.used_by(peer) < free,
        }
    }

    /// Starts the responder flow for a new session.
    fn start_responder(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        delivery: Delivery,
        actions: &mut Vec<Action>,
    ) {
        let Delivery {
            sender: peer,
            recipient,
            session: id,
            trace,
            initiating_flow,
            message,
            seed,
            ..
        } = delivery;
        let (Some(class), Some(me)) = (
            initiating_flow,
            self.network.local_identity(&recipient).cloned(),
        ) else {
            return;
        };
        let mut header = self.new_header();
        header.me = me;
        header.trace = trace.map(|parent| FlowTrace::new(flow, Some(parent)));
        header.sessions.insert(
            id,
            SessionState {
                peer: peer.clone(),
                flow: class.clone(),
                initiator: false,
                opened: false,
                sent: 0,
                received: 0,
                peer_ended: false,
                closed: false,
            },
        );
        let start = FlowStart {
            class,
            arguments: serde_json::json!({ "session": id }).to_string(),
            client_id: None,
            origin: Origin::Peer { name: peer },
            started_at: now,
        };
        let mut run = FlowRun::new(start, DurableHeader::Decoded(Box::new(header)), seed, now);
        let inbox = message.inbox.clone();
        run.mailboxes.entry(id).or_default().push_back(message);
        self.register(flow, run);
        self.start_body(now, flow, VecDeque::new(), actions);
        self.park_message(flow, id, &inbox);
    }

    fn reject(&self, delivery: Delivery, reason: String, actions: &mut Vec<Action>) {
        let reply = Envelope::new(
            delivery.recipient,
            delivery.sender,
            (delivery.session, false),
            0,
            self.owner.clone(),
            SessionMessage::Reject { reason },
        );
        actions.push(Action::Discard {
            inbox: delivery.message.inbox,
            reply: Some(Box::new(reply)),
        });
    }

    /// Adds a message to the mailbox of the flow that owns its session, and resumes the flow if it
    /// was waiting for the message.
    fn deliver_to_flow(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        delivery: Delivery,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            actions.push(discard(delivery.message.inbox));
            return;
        };
        let limit = self.limits.messages_per_session;
        let (id, inbox) = (delivery.session, delivery.message.inbox.clone());
        let result = match &run.durable_header {
            DurableHeader::Unreadable { .. } => enqueue(&mut run.unrouted, delivery, limit),
            DurableHeader::Decoded(_) => {
                run.enqueue_message(id, &delivery.sender, delivery.message, limit)
            }
        };
        match result {
            EnqueueResult::Queued => {
                self.resume_if_due(now, flow, actions);
                self.park_message(flow, id, &inbox);
            }
            EnqueueResult::Duplicate => {}
            EnqueueResult::Rejected(inbox) => actions.push(discard(inbox)),
        }
    }

    /// Evicts the body of an unconsumed message from memory if the flow is stopped or the memory
    /// budget is exhausted.
    fn park_message(&mut self, flow: FlowId, session: SessionId, inbox: &InboxId) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let is_stopped = run.is_stopped();
        run.with_message(session, inbox, |pending| match is_stopped {
            true => pending.evict(),
            false => pending.evict_if_over_budget(),
        });
    }

    /// Handles the result of loading a message body from the inbox.
    pub(super) fn on_fetched(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        inbox: &InboxId,
        result: Result<Envelope, String>,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let Some(session) = run.session_of(inbox) else {
            return;
        };
        let (body, fetch_error) = match result {
            Ok(envelope) if run.active.is_some() => (Some(envelope.body), None),
            // The flow is no longer running. The message is fetched again when it is needed.
            Ok(_) => (None, None),
            Err(reason) => (None, Some(reason)),
        };
        let budget = &self.memory_budget;
        run.with_message(session, inbox, |message| {
            message.complete_fetch(body, budget)
        });
        if let Some(reason) = fetch_error.filter(|_| run.awaited_sessions().contains(&session)) {
            let reason = format!(
                "cannot read message {} from {} in the inbox: {reason}",
                inbox.sequence, inbox.peer
            );
            self.hospitalise(now, flow, &reason, actions);
            return;
        }
        self.resume_if_due(now, flow, actions);
        self.park_message(flow, session, inbox);
    }

    /// Routes messages that were held, or that were queued for a flow with an unreadable
    /// checkpoint.
    pub(super) fn reroute(
        &mut self,
        now: Timestamp,
        deliveries: VecDeque<Delivery>,
        actions: &mut Vec<Action>,
    ) {
        for delivery in deliveries {
            self.route(now, delivery, actions);
        }
    }

    /// Starts responders for held sessions while slots are available. Local sessions go first, then
    /// those of the peers with the fewest running responders, in order of arrival.
    pub(super) fn release_held(&mut self, now: Timestamp, actions: &mut Vec<Action>) {
        while self.held.messages > 0 {
            let next = self
                .held
                .oldest_per_peer()
                .filter(|(peer, _, class)| self.can_start_responder(peer, class))
                .min_by_key(|(peer, arrival, _)| {
                    let is_remote = self.network.local_identity(peer).is_none();
                    (is_remote, self.slots.used_by(peer), *arrival)
                });
            let Some((peer, ..)) = next else { return };
            let peer = peer.clone();
            let deliveries = self.held.pop(&peer).unwrap_or_default();
            self.reroute(now, deliveries, actions);
        }
    }
}

/// Appends a message to a queue of unrouted messages. The first message that exceeds a limit is
/// replaced by an error, which ends the session.
fn enqueue(queued: &mut DeliveryQueue, mut delivery: Delivery, limit: usize) -> EnqueueResult {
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
        delivery.message.replace_with_error(overflow_message(limit));
    }
    delivery.message.evict_if_over_budget();
    // Only the first message of a session may start a responder.
    delivery.initiating_flow = None;
    queued.push_back(delivery);
    EnqueueResult::Queued
}

/// Returns the error text for a peer that has exceeded the limit on pending messages or its storage
/// quota.
pub(super) fn overflow_message(limit: usize) -> String {
    format!(
        "more than {limit} messages are pending in this session, or the sender's quota is \
         exhausted; try again when other flows of the sender have finished"
    )
}

fn discard(inbox: InboxId) -> Action {
    Action::Discard { inbox, reply: None }
}
