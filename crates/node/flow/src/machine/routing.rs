//! Routes incoming messages. Each one is delivered to a flow, starts a responder flow, waits until
//! a responder can start, or is rejected.

use quorate_identity::X500Name;

use super::Machine;
use super::held::{Delivery, DeliveryQueue};
use super::instance::FlowInstance;
use super::interface::Action;
use super::table::Category;
use crate::commit::{FlowStart, InboxId, Origin};
use crate::header::{FlowHeader, SessionState};
use crate::ids::{FlowId, Partition};
use crate::mailbox::{EnqueueResult, Mailboxes, PendingMessage, evictable_size};
use crate::message::{Envelope, SessionMessage};
use crate::standard;
use crate::trace::FlowTrace;

impl Machine {
    pub(super) fn on_deliver(&mut self, inbox: InboxId, envelope: Envelope, seed: [u8; 32]) {
        let partition = envelope.partition();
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
        let permits = permits.zip(self.env.storage_usage.try_acquire(&envelope.sender, bytes));
        let budget = &self.env.memory_budget;
        let message = PendingMessage::new(inbox, envelope.sequence, envelope.body, permits, budget);
        let delivery = Delivery {
            sender: envelope.sender,
            recipient: envelope.recipient,
            session: envelope.session,
            from_initiator: envelope.from_initiator,
            partition,
            trace: envelope.trace,
            client_tag: envelope.client_tag,
            initiating_flow,
            has_waited: self.env.adopting.contains(partition),
            message,
            seed,
        };
        self.route(delivery);
    }

    /// Routes a message to the flow that owns its session, or starts a responder if the message
    /// opens a session.
    fn route(&mut self, delivery: Delivery) {
        if !self.env.owned.contains(delivery.partition) {
            // The session may be alive on another instance, so the message stays in the inbox.
            return;
        }
        if let Some(flow) = self.recipient_of(&delivery) {
            if self.flows.get(flow).is_none() {
                return self.env.discard(delivery.message.inbox);
            }
            self.flows.update(flow, |instance| instance.deliver(delivery, &mut self.env));
            return;
        }
        let Some(delivery) = self.park(delivery) else {
            return;
        };
        if delivery.from_initiator && self.held.contains(&delivery) {
            let limit = self.env.limits.messages_per_session;
            if let EnqueueResult::Rejected(inbox) = self.held.append(delivery, limit) {
                self.env.discard(inbox);
            }
        } else if delivery.from_initiator && delivery.initiating_flow.is_some() {
            self.on_initiate(delivery);
        } else if delivery.message.is_last() {
            // The session's flow has finished or never existed.
            self.env.discard(delivery.message.inbox);
        } else {
            // If the flow has finished, the sender ignores this reply, because it follows the
            // flow's last message.
            self.reply(delivery, SessionMessage::Lost);
        }
    }

    /// Fails every session that a reset ends. A session that still waits for its
    /// responder fails once it starts, because the peer replies that it does not know it.
    pub(super) fn on_reset(&mut self, inbox: InboxId, reset: &Envelope) {
        let peer = &reset.sender;
        let partition = reset.partition();
        if !self.env.owned.contains(partition) {
            return;
        }
        let is_remote = self.env.network.local_identity(peer).is_none();
        let affected = self.flows.iter().filter(|instance| {
            is_remote
                && Partition::of_flow(instance.id()) == partition
                && instance.needs_reset(peer)
        });
        let affected: Vec<FlowId> = affected.map(FlowInstance::id).collect();
        let mut messages = Vec::new();
        for flow in affected {
            let ending = self.flows.update(flow, |it| it.reset(peer, &self.env));
            messages.extend(ending.into_iter().flatten());
        }
        self.env.actions.push(Action::EndSessions { inbox, messages });
    }

    /// Returns the flow at the receiving end of the message's session, if there is one.
    ///
    /// A responder is found by its derived ID, which includes the sender. Two peers may use the
    /// same session ID, and their responders may start on different instances and later share one.
    fn recipient_of(&self, delivery: &Delivery) -> Option<FlowId> {
        if !delivery.from_initiator {
            return self.env.routes.get(&delivery.session).copied();
        }
        let flow = FlowId::for_responder(&delivery.sender, delivery.session);
        self.flows.get(flow).map(FlowInstance::id)
    }

    /// Handles the first message of a session by starting a responder, holding the session or
    /// rejecting it.
    fn on_initiate(&mut self, mut delivery: Delivery) {
        let class = delivery.initiating_flow.as_deref().unwrap_or_default();
        let flow = FlowId::for_responder(&delivery.sender, delivery.session);
        let recipient = self.env.network.local_identity(&delivery.recipient);
        let is_remote = self.env.network.local_identity(&delivery.sender).is_none();
        if recipient.is_none() {
            self.env.discard(delivery.message.inbox);
        } else if !self.env.registry.has_responder(class) {
            // Reject immediately instead of waiting for the application to be installed, because
            // the initiator may hold soft locks.
            let reason = format!(
                "no responder for the flow '{}' is installed on the receiving node; its \
                 operator must install the application",
                class.chars().take(100).collect::<String>()
            );
            self.reject(delivery, reason);
        } else if self.draining && is_remote && self.is_for_any_worker(class) {
            // Holding the session would delay its initiator until the flow timeout.
            self.reply(delivery, SessionMessage::Draining);
        } else if !delivery.message.has_permits() && is_remote {
            // Without permits, the message would not count against the sender's storage quota.
            let reason = "your unfinished flows have used up your storage or message quota on the \
                 receiving node; try again when some of them have finished";
            self.reject(delivery, reason.to_owned());
        } else if self.can_start_responder(&delivery.sender, class) {
            self.start_responder(flow, delivery);
        } else if self.held.has_capacity_for(&delivery.sender) && delivery.message.has_permits() {
            delivery.message.evict_if_over_budget();
            self.held.hold(delivery);
        } else {
            let reason = "the receiving node cannot start flows now and too many sessions are \
                 already waiting; try again later";
            self.reject(delivery, reason.to_owned());
        }
    }

    /// Returns true if the initiator of `class` can do without this worker of a notary.
    fn is_for_any_worker(&self, class: &str) -> bool {
        let network = &self.env.network;
        let mut notaries = network.providers.values();
        class == standard::KEEP_COPY
            || (class == standard::VALIDATING_NOTARISE
                && notaries.any(|workers| workers.len() > 1 && workers.contains(&network.me.name)))
    }

    /// Returns true if `peer` has used up its storage quota. Local identities have no quota. Nor
    /// do the other workers of this notary: a worker that sends a copy of a request has already
    /// counted that request against the submitter's quota.
    fn is_over_storage_quota(&self, peer: &X500Name) -> bool {
        self.env.storage_usage.used_by(peer) >= self.env.limits.peer_bytes
            && self.env.network.local_identity(peer).is_none()
            && !self.env.network.shares_service_with(peer)
    }

    /// Returns true if the flow limits and draining mode allow another responder for `peer`.
    fn can_start_responder(&self, peer: &X500Name, class: &str) -> bool {
        let is_local = self.env.network.local_identity(peer).is_some();
        if is_local && standard::is_system(class) {
            return self.flows.in_category(Category::SystemResponder)
                < self.env.limits.system_flows;
        }
        let responders = self.flows.in_category(Category::Responder);
        let free = self.env.limits.flows.saturating_sub(responders);
        let is_copy = class == standard::KEEP_COPY && self.env.network.shares_service_with(peer);
        match is_local || is_copy {
            true => free > 0,
            false => !self.draining && self.flows.responders_for(peer) < free,
        }
    }

    /// Starts the responder flow for a new session.
    fn start_responder(&mut self, flow: FlowId, delivery: Delivery) {
        let peer = delivery.sender;
        let id = delivery.session;
        let me = self.env.network.local_identity(&delivery.recipient);
        let (Some(class), Some(me)) = (delivery.initiating_flow, me.cloned()) else {
            return;
        };
        let trace = delivery.trace.map(|parent| FlowTrace::new(flow, Some(parent)));
        let mut header = FlowHeader::new(me, trace);
        header.package = self.env.registry.responder_package(&class);
        let mut session = SessionState::new(peer.clone(), class.clone(), false);
        session.peer_client_tag = delivery.client_tag;
        // A confirmation only detects that the peer has lost the session. The peer's session reset
        // reports that too, unless it has overtaken this message while the message waited.
        session.opened = !delivery.has_waited;
        header.sessions.insert(id, session);
        let start = FlowStart {
            class,
            arguments: serde_json::json!({ "session": id }).to_string(),
            client_id: None,
            origin: Origin::Peer { name: peer },
            started_at: self.env.now,
        };
        let inbox = delivery.message.inbox.clone();
        let mailboxes = Mailboxes::with_first(id, delivery.message);
        let seed = delivery.seed;
        let env = &mut self.env;
        let mut instance = FlowInstance::start(flow, start, header, mailboxes, seed, env);
        instance.evict_message_if_needed(id, &inbox);
        self.flows.insert(flow, instance);
    }

    fn reject(&mut self, delivery: Delivery, reason: String) {
        self.reply(delivery, SessionMessage::Reject { reason });
    }

    /// Discards a message and ends its sender's session with `body`.
    fn reply(&mut self, delivery: Delivery, body: SessionMessage) {
        let reply = Envelope::new(
            delivery.recipient,
            delivery.sender,
            (delivery.session, !delivery.from_initiator),
            0,
            self.env.sender.owner.clone(),
            body,
        );
        self.env
            .actions
            .push(Action::Discard { inbox: delivery.message.inbox, reply: Some(Box::new(reply)) });
    }

    /// Routes again the messages that waited for a responder flow to start, or that were queued for
    /// a flow with an unreadable checkpoint.
    pub(super) fn reroute(&mut self, deliveries: DeliveryQueue) {
        for delivery in deliveries {
            self.route(delivery);
        }
    }

    /// Starts responder flows for waiting sessions while the flow limits allow. Local sessions go
    /// first, then those of the peers with the fewest running responders, in order of arrival.
    pub(super) fn release_held(&mut self) {
        while self.held.messages() > 0 {
            let next = self
                .held
                .oldest_per_peer()
                .filter(|(peer, _, class)| self.can_start_responder(peer, class))
                .min_by_key(|(peer, arrival, _)| {
                    let is_remote = self.env.network.local_identity(peer).is_none();
                    (is_remote, self.flows.responders_for(peer), *arrival)
                });
            let Some((peer, ..)) = next else { return };
            let peer = peer.clone();
            let deliveries = self.held.pop(&peer).unwrap_or_default();
            self.reroute(deliveries);
        }
    }
}
