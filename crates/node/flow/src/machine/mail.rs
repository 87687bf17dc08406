//! What becomes of messages: to whom they go, which start a flow, which wait, which are refused.

use std::collections::{BTreeMap, VecDeque};

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;

use super::interface::Action;
use super::run::{Base, Run, Verdict};
use super::{FlowId, Machine};
use crate::cell::SessionState;
use crate::commit::{FlowStart, InboxId, Origin};
use crate::ids::SessionId;
use crate::mail::{Mail, size};
use crate::message::{Envelope, SessionMessage};
use crate::standard;
use crate::trace::{FlowTrace, TraceContext};

/// Sessions that wait until flows may start again; beyond it sessions are refused.
const MAX_HELD_SESSIONS: usize = 10_000;

/// A message with what it takes to find its reader.
pub(super) struct Delivery {
    sender: X500Name,
    recipient: X500Name,
    session: SessionId,
    from_initiator: bool,
    trace: Option<TraceContext>,
    /// The flow that is to answer, if this is the first message of a session.
    opens: Option<String>,
    mail: Mail,
    seed: [u8; 32],
}

/// Sessions that peers have opened while no flow may start, each with what followed.
#[derive(Default)]
pub(super) struct Held {
    /// Of each peer, in the order of arrival.
    peers: BTreeMap<X500Name, BTreeMap<u64, Conversation>>,
    places: BTreeMap<(X500Name, SessionId), u64>,
    arrivals: u64,
    messages: usize,
}

/// What waits until its reader can be told.
pub(super) type Conversation = VecDeque<Delivery>;

impl Held {
    pub(super) fn messages(&self) -> usize {
        self.messages
    }

    fn follow(&mut self, key: &(X500Name, SessionId)) -> Option<&mut Conversation> {
        let place = self.places.get(key)?;
        self.peers.get_mut(&key.0)?.get_mut(place)
    }

    /// Whether one more session of this peer may wait: there is room, and more of it is free than the peer has.
    fn has_room_for(&self, peer: &X500Name) -> bool {
        let held = self.peers.get(peer).map_or(0, BTreeMap::len);
        held + self.places.len() < MAX_HELD_SESSIONS
    }

    fn hold(&mut self, first: Delivery) {
        self.arrivals += 1;
        self.messages += 1;
        let (peer, session) = (first.sender.clone(), first.session);
        self.places.insert((peer.clone(), session), self.arrivals);
        let held = self.peers.entry(peer).or_default();
        held.insert(self.arrivals, VecDeque::from([first]));
    }

    /// The class and the arrival of each peer's first session.
    fn firsts(&self) -> impl Iterator<Item = (&X500Name, u64, &str)> {
        self.peers.iter().filter_map(|(peer, held)| {
            let (arrival, conversation) = held.first_key_value()?;
            Some((peer, *arrival, conversation.front()?.opens.as_deref()?))
        })
    }

    fn pop(&mut self, peer: &X500Name) -> Option<Conversation> {
        let held = self.peers.get_mut(peer)?;
        let (_, deliveries) = held.pop_first()?;
        if held.is_empty() {
            self.peers.remove(peer);
        }
        self.messages -= deliveries.len();
        if let Some(first) = deliveries.front() {
            self.places.remove(&(peer.clone(), first.session));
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
        out: &mut Vec<Action>,
    ) {
        let opens = match &envelope.body {
            SessionMessage::Initiate { flow, .. }
                if envelope.from_initiator && envelope.sequence == 0 =>
            {
                Some(flow.clone())
            }
            _ => None,
        };
        // What flows of ours have asked for is not the peer's fault.
        let bytes = match envelope.from_initiator {
            true => size(&envelope.body),
            false => 0,
        };
        let seat = match bytes > 0 && self.has_too_much(&envelope.sender) {
            true => None,
            false => self.seats.take(&envelope.sender, 1),
        };
        let seat = seat.zip(self.shelves.take(&envelope.sender, bytes));
        let (sequence, body) = (envelope.sequence, envelope.body);
        let delivery = Delivery {
            sender: envelope.sender,
            recipient: envelope.recipient,
            session: envelope.session,
            from_initiator: envelope.from_initiator,
            trace: envelope.trace,
            opens,
            mail: Mail::new(inbox, sequence, body, seat, &self.room),
            seed,
        };
        self.route(now, delivery, out);
    }

    /// Finds the reader of a message.
    fn route(&mut self, now: Timestamp, delivery: Delivery, out: &mut Vec<Action>) {
        let key = (delivery.session, !delivery.from_initiator);
        let known = self.routes.get(&key).copied();
        if let Some(flow) = known.or_else(|| self.unreadable_answer(&delivery)) {
            self.mail_to(now, flow, delivery, out);
            return;
        }
        if delivery.from_initiator {
            let limit = self.limits.mail_per_session;
            let session = (delivery.sender.clone(), delivery.session);
            if let Some(before) = self.held.follow(&session) {
                match queue(before, delivery, limit) {
                    Verdict::Kept => self.held.messages += 1,
                    Verdict::Known => {}
                    Verdict::Refused(inbox) => out.push(discard(inbox)),
                }
                return;
            }
            if delivery.opens.is_some() {
                self.on_initiate(now, delivery, out);
                return;
            }
        }
        // Its flow has ended, or never was.
        out.push(discard(delivery.mail.inbox));
    }

    /// The flow that answers this session, if it is one that cannot be read: such a one is known by its id only.
    fn unreadable_answer(&self, delivery: &Delivery) -> Option<FlowId> {
        if self.unreadable == 0 || !delivery.from_initiator {
            return None;
        }
        let flow = FlowId::of_responder(&delivery.sender, delivery.session);
        let run = self.runs.get(&flow)?;
        matches!(run.base, Base::Unreadable { .. }).then_some(flow)
    }

    /// A peer's flow, or one of ours, opens a session.
    fn on_initiate(&mut self, now: Timestamp, mut delivery: Delivery, out: &mut Vec<Action>) {
        let class = delivery.opens.as_deref().unwrap_or_default();
        let flow = FlowId::of_responder(&delivery.sender, delivery.session);
        if self.surroundings.local(&delivery.recipient).is_none() || self.runs.contains_key(&flow) {
            out.push(discard(delivery.mail.inbox));
        } else if !self.registry.answers(class) {
            // It does not wait for an installation that may never come: the flow there may have locked states.
            let why = format!(
                "no application here answers the flow '{}'; its node must install one",
                class.chars().take(100).collect::<String>()
            );
            self.reject(delivery, why, out);
        } else if !delivery.mail.has_seat() && self.has_too_much(&delivery.sender) {
            let why = "flows that answer yours and have not ended take all the room that one party has in this node's \
                       database; try again when some have ended";
            self.reject(delivery, why.to_owned(), out);
        } else if self.may_answer(&delivery.sender, class) {
            self.answer(now, flow, delivery, out);
        } else if self.held.has_room_for(&delivery.sender) && delivery.mail.has_seat() {
            delivery.mail.rest();
            self.held.hold(delivery);
        } else {
            let why = "this node starts no flows now, and too many wait already; try again later";
            self.reject(delivery, why.to_owned(), out);
        }
    }

    /// Whether so much is in the store because of this peer that it may add nothing.
    fn has_too_much(&self, peer: &X500Name) -> bool {
        self.shelves.taken_by(peer) >= self.limits.peer_bytes
            && self.surroundings.local(peer).is_none()
    }

    /// Whether there is a place for a flow that answers this peer.
    fn may_answer(&self, peer: &X500Name, class: &str) -> bool {
        let own = self.surroundings.local(peer).is_some();
        if own && standard::is_system(class) {
            return self.places.system_answering < self.limits.system_flows;
        }
        let free = self.limits.flows.saturating_sub(self.places.answering);
        match own {
            true => free > 0,
            false => !self.draining && self.places.of_peer(peer) < free,
        }
    }

    /// Starts the responder of a session.
    fn answer(&mut self, now: Timestamp, flow: FlowId, delivery: Delivery, out: &mut Vec<Action>) {
        let Delivery {
            sender: peer,
            recipient,
            session: id,
            trace,
            opens,
            mail,
            seed,
            ..
        } = delivery;
        let (Some(class), Some(me)) = (opens, self.surroundings.local(&recipient).cloned()) else {
            return;
        };
        let mut header = self.header();
        header.me = me;
        header.trace = trace.map(|parent| FlowTrace::of(flow, Some(parent)));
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
        let mut run = Run::new(start, Base::Known(Box::new(header)), seed, now);
        let inbox = mail.inbox.clone();
        run.mail.entry(id).or_default().push_back(mail);
        self.admit(flow, run);
        self.build(now, flow, VecDeque::new(), out);
        self.rest(flow, id, &inbox);
    }

    fn reject(&self, delivery: Delivery, reason: String, out: &mut Vec<Action>) {
        let reply = Envelope::new(
            delivery.recipient,
            delivery.sender,
            (delivery.session, false),
            0,
            self.owner.clone(),
            SessionMessage::Reject { reason },
        );
        out.push(Action::Discard {
            inbox: delivery.mail.inbox,
            reply: Some(Box::new(reply)),
        });
    }

    /// Puts a message into the mailbox of the flow that its session belongs to.
    fn mail_to(&mut self, now: Timestamp, flow: FlowId, delivery: Delivery, out: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            out.push(discard(delivery.mail.inbox));
            return;
        };
        let limit = self.limits.mail_per_session;
        let (id, inbox) = (delivery.session, delivery.mail.inbox.clone());
        let verdict = match &run.base {
            Base::Unreadable { .. } => queue(&mut run.unrouted, delivery, limit),
            Base::Known(_) => run.keep_mail(id, &delivery.sender, delivery.mail, limit),
        };
        match verdict {
            Verdict::Kept => {
                self.resume_if_due(now, flow, out);
                self.rest(flow, id, &inbox);
            }
            Verdict::Known => {}
            Verdict::Refused(inbox) => out.push(discard(inbox)),
        }
    }

    /// What a flow has not taken at once waits.
    fn rest(&mut self, flow: FlowId, session: SessionId, inbox: &InboxId) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let stands = run.stands_still();
        run.with_mail(session, inbox, |mail| match stands {
            true => mail.leave(),
            false => mail.rest(),
        });
    }

    /// The flow needs a message that is only in the inbox.
    pub(super) fn on_fetched(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        inbox: &InboxId,
        result: Result<Envelope, String>,
        out: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let Some(session) = run.session_of(inbox) else {
            return;
        };
        let (body, trouble) = match result {
            Ok(envelope) if run.active.is_some() => (Some(envelope.body), None),
            // Nobody takes it now; it is asked for again.
            Ok(_) => (None, None),
            Err(reason) => (None, Some(reason)),
        };
        let room = &self.room;
        run.with_mail(session, inbox, |mail| mail.answered(body, room));
        if let Some(reason) = trouble.filter(|_| run.awaited().contains(&session)) {
            let reason = format!(
                "message {} of {} cannot be read from the inbox: {reason}",
                inbox.sequence, inbox.peer
            );
            self.hospitalise(now, flow, &reason, out);
            return;
        }
        self.resume_if_due(now, flow, out);
        self.rest(flow, session, inbox);
    }

    /// Looks again at the messages of a flow that could not be read.
    pub(super) fn reroute(
        &mut self,
        now: Timestamp,
        deliveries: VecDeque<Delivery>,
        out: &mut Vec<Action>,
    ) {
        for delivery in deliveries {
            self.route(now, delivery, out);
        }
    }

    /// Lets in what waited until flows may start again: our own sessions first, then of the peers for which the fewest
    /// flows work whichever came first.
    pub(super) fn release_held(&mut self, now: Timestamp, out: &mut Vec<Action>) {
        while self.held.messages > 0 {
            let due = self
                .held
                .firsts()
                .filter(|(peer, _, class)| self.may_answer(peer, class))
                .min_by_key(|(peer, arrival, _)| {
                    let foreign = self.surroundings.local(peer).is_none();
                    (foreign, self.places.of_peer(peer), *arrival)
                });
            let Some((peer, ..)) = due else { return };
            let peer = peer.clone();
            let conversation = self.held.pop(&peer).unwrap_or_default();
            self.reroute(now, conversation, out);
        }
    }
}

/// Puts a message behind those of a conversation that waits, or an error in its place if it is the first of too many.
fn queue(before: &mut Conversation, mut delivery: Delivery, limit: usize) -> Verdict {
    let inbox = &delivery.mail.inbox;
    if before.iter().any(|waiting| waiting.mail.inbox == *inbox) {
        return Verdict::Known;
    }
    let own = |waiting: &&Delivery| waiting.session == delivery.session;
    let said = before.iter().filter(own).count();
    let last = before.iter().rfind(own);
    if said > limit || last.is_some_and(|last| last.mail.is_last()) {
        return Verdict::Refused(inbox.clone());
    }
    if said == limit || !delivery.mail.has_seat() {
        delivery.mail.complain(too_many(limit));
    }
    delivery.mail.rest();
    // Whatever it says, it opens nothing any more.
    delivery.opens = None;
    before.push_back(delivery);
    Verdict::Kept
}

/// What a peer is told that sends more than its flow takes.
pub(super) fn too_many(limit: usize) -> String {
    format!(
        "more than {limit} messages wait in this session, or there is no more room for what its sender says; try again \
         when other flows of the sender have ended"
    )
}

fn discard(inbox: InboxId) -> Action {
    Action::Discard { inbox, reply: None }
}
