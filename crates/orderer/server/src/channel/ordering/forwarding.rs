//! Forwards a follower's messages to the leader, and tracks submitters that wait for their message
//! to commit.
//!
//! If a submitter waits for the commit, the follower *retains* the message and restricts it to the
//! leader's current term. Once an entry of a later term is applied and the message has not
//! appeared, it never will, so the follower forwards it to the next leader. The submitter only sees
//! a delay.
//!
//! Fabric's orderers do not support term restrictions and receive the message without one. If such
//! a leader fails, the outcome of the message may remain unknown.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tracing::debug;

use super::updates::UpdateStage;
use super::{AcceptedMessage, ELECTION_GRACE_PERIOD, FORWARD_FAILURE_GRACE_PERIOD};
use crate::channel::core::{Action, Channel, ForwardId, LOG, Ticket};
use crate::channel::{Ack, ForwardError, Transaction};

#[derive(Debug)]
pub(super) enum PendingForward {
    Normal(AcceptedMessage),
    /// A retained message that was forwarded to the leader of the given term.
    Retained(Ticket, u64),
    Config(u64),
}

/// A submitter that is waiting for its message to appear in a block.
#[derive(Debug)]
struct Waiter {
    deadline: Duration,
    envelope: Bytes,
    retained: Option<Retained>,
}

/// A forwarded message that only the leader of `term` may order, retained so that it can be
/// forwarded again.
#[derive(Debug)]
struct Retained {
    item: AcceptedMessage,
    term: u64,
    /// Set when forwarding failed: the time until which the message may still appear in a block.
    grace_deadline: Option<Duration>,
}

/// The submitters of forwarded messages that are waiting for a commit.
#[derive(Debug)]
pub(super) struct CommitWaiters {
    tickets: BTreeMap<Ticket, Waiter>,
    // Never iterate over this map, because hash order would make the state machine
    // non-deterministic.
    by_envelope: HashMap<Bytes, VecDeque<Ticket>>,
    /// Whether the leader is assumed to enforce term restrictions.
    pub(super) leader_enforces_terms: bool,
    /// No retained message belongs to a term before this one.
    term: u64,
}

impl Default for CommitWaiters {
    fn default() -> Self {
        Self {
            tickets: BTreeMap::new(),
            by_envelope: HashMap::new(),
            leader_enforces_terms: true,
            term: 0,
        }
    }
}

impl CommitWaiters {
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

    pub(super) fn take_ticket(&mut self, envelope: &Bytes) -> Option<Ticket> {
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

    /// Returns the retained message with this ticket, if it was forwarded in `term`.
    fn retained(&mut self, ticket: Ticket, term: u64) -> Option<&mut Retained> {
        let retained = self.tickets.get_mut(&ticket)?.retained.as_mut()?;
        (retained.term == term).then_some(retained)
    }

    /// Removes and returns the retained messages that were forwarded before `term`, oldest first.
    fn take_retained_before(&mut self, term: u64) -> Vec<AcceptedMessage> {
        if term <= self.term {
            return Vec::new();
        }
        self.term = term;
        let is_earlier = |waiter: &Waiter| {
            waiter
                .retained
                .as_ref()
                .is_some_and(|retained| retained.term < term)
        };
        let tickets: Vec<Ticket> = self
            .tickets
            .iter()
            .filter(|(_, waiter)| is_earlier(waiter))
            .map(|(ticket, _)| *ticket)
            .collect();
        let waiters = tickets.into_iter().filter_map(|ticket| self.remove(ticket));
        waiters
            .filter_map(|waiter| Some(waiter.retained?.item))
            .collect()
    }

    /// Limits the deadlines of all messages that are not retained to `latest`.
    fn cap_deadlines(&mut self, latest: Duration) {
        for waiter in self.tickets.values_mut() {
            if waiter.retained.is_none() {
                waiter.deadline = latest.min(waiter.deadline);
            }
        }
    }

    /// Removes and returns the tickets that have timed out, oldest first, given the current term
    /// and leader.
    pub(super) fn take_expired(
        &mut self,
        now: Duration,
        (term, leader): (u64, u64),
    ) -> Vec<Ticket> {
        let is_expired = |waiter: &Waiter| {
            // Without a leader, or in a later term, the message can still be retried.
            let grace_expired = waiter.retained.as_ref().is_some_and(|retained| {
                let passed = retained
                    .grace_deadline
                    .is_some_and(|deadline| deadline <= now);
                passed && retained.term == term && leader != 0
            });
            grace_expired || waiter.deadline <= now
        };
        let expired: Vec<Ticket> = self
            .tickets
            .iter()
            .filter(|(_, waiter)| is_expired(waiter))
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
    pub(super) fn register_forward(&mut self, forwarding: PendingForward) -> ForwardId {
        self.ordering.next_forward += 1;
        let id = ForwardId(self.ordering.next_forward);
        self.ordering.forwards.insert(id, forwarding);
        id
    }

    pub(super) fn forward(&mut self, item: AcceptedMessage) {
        let (term, leader) = self.group.term_and_leader();
        let waiting_ticket = item.ticket.filter(|_| item.ack == Ack::Committed);
        let retain = self.ordering.waiting.leader_enforces_terms && waiting_ticket.is_some();
        if retain && leader != self.role.leader {
            // Raft already has a different leader, and the channel is about to process the change.
            self.ordering.retries.push_back(item);
            self.ordering.retries_paused = true;
            return;
        }
        debug!(target: LOG, channel = %self.name, node = self.raft_id,
            "Forwarding transaction to the leader {}", self.role.leader);
        let transaction = Transaction {
            validated_at: item.validated_at,
            term: retain.then_some(term),
            envelope: item.envelope.encoded().clone(),
        };
        let forwarding = match waiting_ticket {
            // Register the waiter before sending, because the block may arrive before the
            // forwarding result.
            Some(ticket) => {
                let (deadline, envelope) = (item.deadline, transaction.envelope.clone());
                let (retained, forwarding) = if retain {
                    let retained = Retained {
                        item,
                        term,
                        grace_deadline: None,
                    };
                    (Some(retained), PendingForward::Retained(ticket, term))
                } else {
                    (None, PendingForward::Normal(item))
                };
                let waiter = Waiter {
                    deadline,
                    envelope,
                    retained,
                };
                self.ordering.waiting.add(ticket, waiter);
                forwarding
            }
            None => PendingForward::Normal(item),
        };
        let id = self.register_forward(forwarding);
        self.pending_actions.push(Action::Forward {
            id,
            to: self.role.leader,
            transaction,
        });
    }

    pub(in crate::channel) fn on_forward_result(
        &mut self,
        id: ForwardId,
        result: Result<(), ForwardError>,
    ) {
        let Some(forwarding) = self.ordering.forwards.remove(&id) else {
            return;
        };
        match (forwarding, result) {
            // The response is sent when the block commits. If no block appears, the message is
            // forwarded again.
            (PendingForward::Config(_) | PendingForward::Retained(..), Ok(())) => {}
            (PendingForward::Config(key), Err(reason)) => {
                debug!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Failed to forward the configuration update, will retry: {reason}");
                let retry_at = self.now.monotonic;
                for update in &mut self.ordering.updates {
                    if update.key == key && matches!(update.stage, UpdateStage::Forwarded(_)) {
                        update.stage = UpdateStage::Forwarded(retry_at);
                    }
                }
            }
            (PendingForward::Retained(ticket, term), Err(error)) => {
                self.on_retained_forward_failed(ticket, term, error)
            }
            (PendingForward::Normal(item), Ok(())) => {
                if item.ack == Ack::Enqueued {
                    self.reply(item.ticket, Ok(()));
                }
            }
            (PendingForward::Normal(mut item), Err(error)) => {
                if let Some(ticket) = item.ticket {
                    self.ordering.waiting.remove(ticket);
                }
                match error {
                    // The current leader does not validate forwarded messages, so validate here.
                    ForwardError::Unsupported => {
                        if self.revalidate(&mut item) {
                            self.forward(item);
                        }
                    }
                    ForwardError::Rejected(rejection) => {
                        self.reply(item.ticket, Err(rejection.into()));
                    }
                    ForwardError::Failed(reason) if item.ticket.is_some() => {
                        self.reply_unavailable(item.ticket, &reason);
                    }
                    ForwardError::Failed(_) => {
                        // This orderer acknowledged the message while it was the leader, so it must
                        // retry. Wait for the next tick, or a dead leader would cause a busy loop.
                        self.ordering.retries.push_back(item);
                        self.ordering.retries_paused = true;
                    }
                }
            }
        }
    }

    /// Handles a failure to forward a retained message. The leader of `term` may or may not have
    /// received the message.
    fn on_retained_forward_failed(&mut self, ticket: Ticket, term: u64, error: ForwardError) {
        let Some(retained) = self.ordering.waiting.retained(ticket, term) else {
            // The message has been committed, or forwarded to another leader.
            return;
        };
        if let ForwardError::Failed(_) = error {
            retained.grace_deadline = Some(self.now.monotonic + FORWARD_FAILURE_GRACE_PERIOD);
            return;
        }
        let waiter = self.ordering.waiting.remove(ticket);
        let Some(Retained { mut item, .. }) = waiter.and_then(|waiter| waiter.retained) else {
            return;
        };
        if let ForwardError::Rejected(rejection) = error {
            self.reply(item.ticket, Err(rejection.into()));
            return;
        }
        // Nothing was sent. The leader may support term restrictions after all, if its connection
        // was merely new, so the next tick resets this flag.
        self.ordering.waiting.leader_enforces_terms = false;
        if self.revalidate(&mut item) {
            self.forward(item);
        }
    }

    /// Queues for a retry all retained messages and own proposals of earlier terms. The log has
    /// reached a later term without them, so they can no longer commit.
    pub(super) fn requeue_uncommitted(&mut self) {
        // During a catch-up, the messages may be in blocks that are not fetched yet.
        if self.catch_up.is_some() {
            return;
        }
        let ordering = &mut self.ordering;
        while let Some(block) = ordering
            .in_flight
            .pop_front_if(|block| block.term < ordering.applied_term)
        {
            ordering.retries.extend(block.items);
        }
        let lost = ordering.waiting.take_retained_before(ordering.applied_term);
        ordering.retries.extend(lost);
    }

    /// Shortens the wait for messages that are not retained, after a new leader was elected.
    ///
    /// Most messages forwarded to the previous leader were lost with it. A previous leader that is
    /// still running passes them on at once. So the submitters get an unknown outcome soon, rather
    /// than after [`ORDERING_TIMEOUT`](super::ORDERING_TIMEOUT).
    pub(in crate::channel) fn shorten_waits_after_election(&mut self) {
        let latest = self.now.monotonic + ELECTION_GRACE_PERIOD;
        self.ordering.waiting.cap_deadlines(latest);
        self.ordering.waiting.leader_enforces_terms = true;
    }
}
