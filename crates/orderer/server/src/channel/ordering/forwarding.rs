//! A follower's part: messages on their way to the leader, and submitters who wait until a block holds theirs.
//!
//! A message whose submitter waits for its block is *kept*: the leader may order it in its present term, or not at all. So
//! when an entry of a later term is applied here and the message has not appeared, it never will by itself, and is given to
//! the next leader. The submitter notices nothing but the time that passes. Leaders that know nothing of terms (Fabric's)
//! are given the message without that condition; should one of them be lost, the message's fate may remain unknown.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tracing::debug;

use super::updates::Stage;
use super::{AFTER_ELECTION, AFTER_LOSS, Item};
use crate::channel::Ack;
use crate::channel::core::{Action, Channel, ForwardId, LOG, Ticket};
use crate::cluster::{ForwardError, Transaction};

#[derive(Debug)]
pub(super) enum Forwarding {
    Normal(Item),
    /// Kept, and forwarded to the leader of this term.
    Kept(Ticket, u64),
    Config(u64),
}

/// A submitter who waits for a block.
#[derive(Debug)]
struct Waiter {
    deadline: Duration,
    envelope: Bytes,
    kept: Option<Kept>,
}

/// A message that the leader of a term has, and nobody else will order.
#[derive(Debug)]
struct Kept {
    item: Item,
    term: u64,
    /// Until when it may still turn up, its way to the leader having broken.
    doubtful_until: Option<Duration>,
}

/// Submitters of forwarded messages, who wait for a block.
#[derive(Debug)]
pub(super) struct Waiting {
    tickets: BTreeMap<Ticket, Waiter>,
    // Looked up, never iterated: the order of a hash map must not decide anything.
    by_envelope: HashMap<Bytes, VecDeque<Ticket>>,
    /// Whether the leader heeds terms, as far as we know.
    pub(super) keeps: bool,
    /// No message is kept for the leader of an earlier term.
    term: u64,
}

impl Default for Waiting {
    fn default() -> Self {
        Self {
            tickets: BTreeMap::new(),
            by_envelope: HashMap::new(),
            keeps: true,
            term: 0,
        }
    }
}

impl Waiting {
    pub(super) fn len(&self) -> usize {
        self.tickets.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tickets.is_empty()
    }

    fn add(&mut self, ticket: Ticket, waiter: Waiter) {
        self.by_envelope
            .entry(waiter.envelope.clone())
            .or_default()
            .push_back(ticket);
        self.tickets.insert(ticket, waiter);
    }

    pub(super) fn settle(&mut self, envelope: &Bytes) -> Option<Ticket> {
        let ticket = *self.by_envelope.get(envelope)?.front()?;
        self.remove(ticket);
        Some(ticket)
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiter = self.tickets.remove(&ticket)?;
        if let Some(queue) = self.by_envelope.get_mut(&waiter.envelope) {
            queue.retain(|waiting| *waiting != ticket);
            if queue.is_empty() {
                self.by_envelope.remove(&waiter.envelope);
            }
        }
        Some(waiter)
    }

    /// What is kept under this ticket, for the leader of this term.
    fn kept(&mut self, ticket: Ticket, term: u64) -> Option<&mut Kept> {
        let kept = self.tickets.get_mut(&ticket)?.kept.as_mut()?;
        (kept.term == term).then_some(kept)
    }

    /// Messages kept for leaders of terms before this one, the oldest first.
    fn take_before(&mut self, term: u64) -> Vec<Item> {
        if term <= self.term {
            return Vec::new();
        }
        self.term = term;
        let before = |waiter: &Waiter| waiter.kept.as_ref().is_some_and(|kept| kept.term < term);
        let tickets: Vec<Ticket> = self
            .tickets
            .iter()
            .filter(|(_, waiter)| before(waiter))
            .map(|(ticket, _)| *ticket)
            .collect();
        let waiters = tickets.into_iter().filter_map(|ticket| self.remove(ticket));
        waiters
            .filter_map(|waiter| Some(waiter.kept?.item))
            .collect()
    }

    /// Nobody whose message is not kept waits longer than until `latest` from now on.
    fn hasten(&mut self, latest: Duration) {
        for waiter in self.tickets.values_mut() {
            if waiter.kept.is_none() {
                waiter.deadline = latest.min(waiter.deadline);
            }
        }
    }

    /// Those whose time is up under the present term and leader, the oldest first.
    pub(super) fn expired(&mut self, now: Duration, (term, leader): (u64, u64)) -> Vec<Ticket> {
        let is_over = |waiter: &Waiter| {
            // Without a leader, or under another, there is still hope.
            let doubtful = waiter.kept.as_ref().is_some_and(|kept| {
                let over = kept.doubtful_until.is_some_and(|end| end <= now);
                over && kept.term == term && leader != 0
            });
            doubtful || waiter.deadline <= now
        };
        let expired: Vec<Ticket> = self
            .tickets
            .iter()
            .filter(|(_, waiter)| is_over(waiter))
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in &expired {
            self.remove(*ticket);
        }
        expired
    }

    pub(super) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        self.tickets.into_keys()
    }
}

impl Channel {
    pub(super) fn next_forward(&mut self, forwarding: Forwarding) -> ForwardId {
        self.ordering.next_forward += 1;
        let id = ForwardId(self.ordering.next_forward);
        self.ordering.forwards.insert(id, forwarding);
        id
    }

    pub(super) fn forward(&mut self, item: Item) {
        let (term, leader) = self.group.reign();
        let waits = item.ticket.filter(|_| item.ack == Ack::Committed);
        let keeps = self.ordering.waiting.keeps && waits.is_some();
        if keeps && leader != self.role.leader {
            // We are about to hear of another leader.
            self.ordering.orphans.push_back(item);
            self.ordering.orphans_wait = true;
            return;
        }
        debug!(target: LOG, channel = %self.name, node = self.raft_id,
            "Forwarding transaction to the leader {}", self.role.leader);
        let transaction = Transaction {
            validated_at: item.validated_at,
            term: keeps.then_some(term),
            envelope: item.envelope.encoded().clone(),
        };
        let forwarding = match waits {
            // Before it leaves: its block may be here before we know that it has arrived there.
            Some(ticket) => {
                let (deadline, envelope) = (item.deadline, transaction.envelope.clone());
                let (kept, forwarding) = if keeps {
                    let kept = Kept {
                        item,
                        term,
                        doubtful_until: None,
                    };
                    (Some(kept), Forwarding::Kept(ticket, term))
                } else {
                    (None, Forwarding::Normal(item))
                };
                let waiter = Waiter {
                    deadline,
                    envelope,
                    kept,
                };
                self.ordering.waiting.add(ticket, waiter);
                forwarding
            }
            None => Forwarding::Normal(item),
        };
        let id = self.next_forward(forwarding);
        self.out.push(Action::Forward {
            id,
            to: self.role.leader,
            transaction,
        });
    }

    pub(in crate::channel) fn forwarded(
        &mut self,
        id: ForwardId,
        result: Result<(), ForwardError>,
    ) {
        let Some(forwarding) = self.ordering.forwards.remove(&id) else {
            return;
        };
        match (forwarding, result) {
            // An update is answered by its block, and given to a leader again if none appears.
            (Forwarding::Config(_) | Forwarding::Kept(..), Ok(())) => {}
            (Forwarding::Config(key), Err(reason)) => {
                debug!(target: LOG, channel = %self.name, node = self.raft_id,
                    "The configuration update is forwarded again later: {reason}");
                let soon = self.now.monotonic;
                for update in &mut self.ordering.updates {
                    if update.key == key && matches!(update.stage, Stage::Forwarded(_)) {
                        update.stage = Stage::Forwarded(soon);
                    }
                }
            }
            (Forwarding::Kept(ticket, term), Err(error)) => self.not_taken(ticket, term, error),
            (Forwarding::Normal(item), Ok(())) => {
                if item.ack == Ack::Enqueued {
                    self.reply(item.ticket, Ok(()));
                }
            }
            (Forwarding::Normal(mut item), Err(error)) => {
                if let Some(ticket) = item.ticket {
                    self.ordering.waiting.remove(ticket);
                }
                match error {
                    // The leader is another than the one that would have checked it.
                    ForwardError::Unable => {
                        if self.is_allowed(&mut item) {
                            self.forward(item);
                        }
                    }
                    ForwardError::Refused(refusal) => {
                        self.reply(item.ticket, Err(refusal.into()));
                    }
                    ForwardError::Failed(reason) if item.ticket.is_some() => {
                        self.unavailable(item.ticket, &reason);
                    }
                    ForwardError::Failed(_) => {
                        // Acknowledged already, in another office. Not at once again, or a dead leader would keep us
                        // busy.
                        self.ordering.orphans.push_back(item);
                        self.ordering.orphans_wait = true;
                    }
                }
            }
        }
    }

    /// The leader of that term does not have a message that we keep, or we cannot know.
    fn not_taken(&mut self, ticket: Ticket, term: u64, error: ForwardError) {
        let Some(kept) = self.ordering.waiting.kept(ticket, term) else {
            // It has appeared, or another leader has it.
            return;
        };
        if let ForwardError::Failed(_) = error {
            kept.doubtful_until = Some(self.now.monotonic + AFTER_LOSS);
            return;
        }
        let waiter = self.ordering.waiting.remove(ticket);
        let Some(Kept { mut item, .. }) = waiter.and_then(|waiter| waiter.kept) else {
            return;
        };
        if let ForwardError::Refused(refusal) = error {
            self.reply(item.ticket, Err(refusal.into()));
            return;
        }
        // Nothing was sent. That the leader does not heed terms may be wrong: its connection was new. We ask again later.
        self.ordering.waiting.keeps = false;
        if self.is_allowed(&mut item) {
            self.forward(item);
        }
    }

    /// What we kept for earlier leaders, or proposed as one, and has not appeared looks for a place again: the log has gone on to
    /// a later term without it.
    pub(super) fn take_back(&mut self) {
        // While blocks are fetched, it may be in one of them.
        if self.catch_up.is_some() {
            return;
        }
        let ordering = &mut self.ordering;
        while let Some(block) = ordering
            .in_flight
            .pop_front_if(|block| block.term < ordering.applied_term)
        {
            ordering.orphans.extend(block.items);
        }
        let lost = ordering.waiting.take_before(ordering.applied_term);
        ordering.orphans.extend(lost);
    }

    /// Another leader was elected. Most of what was forwarded to the former one died with it; only a former leader that
    /// lives on may still bring it to the new one, and does so at once. Whoever waits is told soon that its message's fate
    /// is unknown, rather than after [`PATIENCE`](super::PATIENCE), unless we have kept the message.
    pub(in crate::channel) fn hasten_waiting(&mut self) {
        let latest = self.now.monotonic + AFTER_ELECTION;
        self.ordering.waiting.hasten(latest);
        self.ordering.waiting.keeps = true;
    }
}
