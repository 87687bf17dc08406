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
use quorate_consensus::{RaftId, Term};

use super::backlog::Backlog;
use super::updates::UpdateId;
use super::{AcceptedMessage, Context, OUTCOME_UNKNOWN};
use crate::channel::Ack;
use crate::channel::events::{Action, ForwardId, Ticket};
use crate::channel::label::log;
use crate::channel::outbox::Outbox;
use crate::channel::peer::{ForwardError, Transaction};

/// Maximum number of transactions being forwarded to the leader at once. Further submissions wait
/// in their queue.
const MAX_FORWARDS: usize = 1024;

/// Maximum number of messages forwarded to the leader whose submitters wait for the commit.
const MAX_WAITING: usize = 65_536;

/// How long a submitter keeps waiting after an election, in case a message forwarded to the
/// previous leader appears in a block of the new leader.
const ELECTION_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How long a submitter keeps waiting after forwarding failed, in case the same leader did receive
/// the message and orders it.
const FORWARD_FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The transactions that this orderer has forwarded and whose outcome it awaits.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    forwards: BTreeMap<ForwardId, PendingForward>,
    last_id: u64,
    waiters: CommitWaiters,
    /// Whether the leader is assumed unable to restrict a message to one Raft term, as in Fabric.
    leader_ignores_terms: bool,
    /// No message that this follower keeps for resending was forwarded before this Raft term.
    oldest_retained_term: Term,
}

#[derive(Debug)]
enum PendingForward {
    Normal(AcceptedMessage),
    /// A message that was forwarded to the leader of this Raft term, and is kept for resending.
    Retained(Ticket, Term),
    Config(UpdateId),
}

impl Forwarder {
    pub(super) fn is_idle(&self) -> bool {
        self.forwards.is_empty() && self.waiters.by_ticket.is_empty()
    }

    /// Returns whether a message whose client has already received `SUCCESS` is being forwarded.
    pub(super) fn has_acknowledged(&self) -> bool {
        self.forwards.values().any(
            |forward| matches!(forward, PendingForward::Normal(message) if message.ticket.is_none()),
        )
    }

    pub(super) fn can_forward(&self) -> bool {
        self.forwards.len() < MAX_FORWARDS
    }

    /// Returns whether the limits on unfinished forwards to the leader allow one more message.
    pub(super) fn has_room(&self) -> bool {
        self.can_forward() && self.waiters.by_ticket.len() < MAX_WAITING
    }

    pub(super) fn forward(
        &mut self,
        message: AcceptedMessage,
        backlog: &mut Backlog,
        cx: &mut Context<'_>,
    ) {
        let (term, leader) = cx.group.term_and_leader();
        let waiting_ticket = message.ticket.filter(|_| message.ack == Ack::Committed);
        let retain = !self.leader_ignores_terms && waiting_ticket.is_some();
        if retain && leader != cx.leader {
            // Raft already has a different leader, and the channel is about to process the change.
            return backlog.retry_later(message);
        }
        log!(debug, cx.label, "Forwarding transaction to the leader {}", cx.leader);
        let transaction = Transaction {
            validated_at: message.validated_at,
            term: retain.then_some(term),
            envelope: message.envelope.encoded().clone(),
        };
        let Some(ticket) = waiting_ticket else {
            return self.send(PendingForward::Normal(message), transaction, cx);
        };
        let mut waiter = Waiter {
            deadline: message.deadline,
            envelope: transaction.envelope.clone(),
            retained: None,
        };
        let forward = if retain {
            waiter.retained = Some(Retained { message, term, grace_deadline: None });
            PendingForward::Retained(ticket, term)
        } else {
            PendingForward::Normal(message)
        };
        // Register the waiter now, because the block may arrive before the forwarding result.
        self.waiters.add(ticket, waiter);
        self.send(forward, transaction, cx);
    }

    pub(super) fn forward_update(
        &mut self,
        update: UpdateId,
        transaction: Transaction,
        cx: &mut Context<'_>,
    ) {
        self.send(PendingForward::Config(update), transaction, cx);
    }

    fn send(&mut self, forward: PendingForward, transaction: Transaction, cx: &mut Context<'_>) {
        self.last_id += 1;
        let id = ForwardId(self.last_id);
        self.forwards.insert(id, forward);
        cx.outbox.push(Action::Forward { id, to: cx.leader, transaction });
    }

    /// Handles the result of forwarding a message to the leader. If a configuration update could
    /// not be forwarded, returns its ID so that the caller can retry it.
    pub(super) fn on_result(
        &mut self,
        id: ForwardId,
        result: Result<(), ForwardError>,
        backlog: &mut Backlog,
        cx: &mut Context<'_>,
    ) -> Option<UpdateId> {
        match (self.forwards.remove(&id)?, result) {
            (PendingForward::Normal(message), Ok(())) if message.ack == Ack::Enqueued => {
                cx.outbox.reply(message.ticket, Ok(()));
            }
            // The response is sent when the block commits.
            (_, Ok(())) => {}
            (PendingForward::Config(update), Err(reason)) => {
                log!(
                    debug,
                    cx.label,
                    "Failed to forward the configuration update, will retry: {reason}"
                );
                return Some(update);
            }
            (PendingForward::Retained(ticket, term), Err(error)) => {
                // The message may have been committed, or forwarded to another leader.
                let retained = self.waiters.retained(ticket, term)?;
                if let ForwardError::Failed(_) = error {
                    // The leader of `term` may or may not have received the message.
                    retained.grace_deadline = Some(cx.now.monotonic + FORWARD_FAILURE_GRACE_PERIOD);
                    return None;
                }
                if let ForwardError::Unsupported = error {
                    // The leader may support term restrictions after all, if its connection was
                    // merely new, so the next tick resets this flag.
                    self.leader_ignores_terms = true;
                }
                let message = self.waiters.remove(ticket)?.retained?.message;
                self.on_failure(message, error, backlog, cx);
            }
            (PendingForward::Normal(message), Err(error)) => {
                if let Some(ticket) = message.ticket {
                    self.waiters.remove(ticket);
                }
                self.on_failure(message, error, backlog, cx);
            }
        }
        None
    }

    fn on_failure(
        &mut self,
        mut message: AcceptedMessage,
        error: ForwardError,
        backlog: &mut Backlog,
        cx: &mut Context<'_>,
    ) {
        match error {
            // Nothing was sent. The leader may not validate forwarded messages, so validate here.
            ForwardError::Unsupported => {
                if message.revalidate(cx) {
                    self.forward(message, backlog, cx);
                }
            }
            ForwardError::Rejected(rejection) => {
                cx.outbox.reply(message.ticket, Err(rejection.into()));
            }
            ForwardError::Failed(reason) if message.ticket.is_some() => {
                cx.outbox.reply_unavailable(message.ticket, &reason);
            }
            // The client has already received `SUCCESS`, so this orderer must retry. Wait
            // for the next tick, or a dead leader would cause a busy loop.
            ForwardError::Failed(_) => backlog.retry_later(message),
        }
    }

    /// Responds to the submitters whose messages are among the `envelopes` of a committed block.
    pub(super) fn on_block_committed(&mut self, envelopes: &[Bytes], outbox: &mut Outbox) {
        if self.waiters.by_ticket.is_empty() {
            return;
        }
        let committed = envelopes.iter().filter_map(|envelope| self.waiters.take_ticket(envelope));
        outbox.reply(committed, Ok(()));
    }

    /// Queues for resending, oldest first, the uncommitted messages that this follower forwarded
    /// before Raft term `term` and kept a copy of.
    pub(super) fn retry_before(&mut self, term: Term, backlog: &mut Backlog) {
        if term <= self.oldest_retained_term {
            return;
        }
        self.oldest_retained_term = term;
        let lost = self.waiters.remove_if(|waiter| {
            let retained = waiter.retained.as_ref();
            retained.is_some_and(|retained| retained.term < term)
        });
        backlog.retry(lost.filter_map(|(_, waiter)| Some(waiter.retained?.message)));
    }

    /// After an election, shortens the commit timeout of the forwarded messages that this follower
    /// cannot resend.
    ///
    /// Most messages forwarded to the previous leader were lost with it. A previous leader that is
    /// still running passes them on at once. So the submitters get an unknown outcome soon, rather
    /// than after [`ORDERING_TIMEOUT`](super::ORDERING_TIMEOUT).
    pub(super) fn on_leader_elected(&mut self, now: Duration) {
        self.leader_ignores_terms = false;
        for waiter in self.waiters.by_ticket.values_mut() {
            if waiter.retained.is_none() {
                waiter.deadline = waiter.deadline.min(now + ELECTION_GRACE_PERIOD);
            }
        }
    }

    /// Reports an unknown outcome to the submitters that have timed out, oldest first.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        self.leader_ignores_terms = false;
        let now = cx.now.monotonic;
        let (term, leader) = cx.group.term_and_leader();
        let expired = self.waiters.remove_if(|waiter| {
            // Without a leader, or in a later term, the message can still be retried.
            let grace_expired = waiter.retained.as_ref().is_some_and(|retained| {
                let passed = retained.grace_deadline.is_some_and(|end| end <= now);
                passed && retained.term == term && leader != RaftId::NONE
            });
            grace_expired || waiter.deadline <= now
        });
        cx.outbox.reply_unavailable(expired.map(|(ticket, _)| ticket), OUTCOME_UNKNOWN);
    }

    /// Stops tracking all messages forwarded to the leader, and returns their submitters' tickets.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Ticket> {
        let forwards = std::mem::take(&mut self.forwards).into_values();
        let enqueued = forwards.filter_map(|forward| match forward {
            PendingForward::Normal(message) if message.ack == Ack::Enqueued => message.ticket,
            // The other submitters wait for a commit.
            _ => None,
        });
        enqueued.chain(std::mem::take(&mut self.waiters).by_ticket.into_keys())
    }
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
    message: AcceptedMessage,
    term: Term,
    /// Set when forwarding failed: the time until which the message may still appear in a block.
    grace_deadline: Option<Duration>,
}

/// The submitters of forwarded messages that are waiting for a commit.
#[derive(Debug, Default)]
struct CommitWaiters {
    by_ticket: BTreeMap<Ticket, Waiter>,
    // Never iterate over this map, because hash order would make the state machine
    // non-deterministic.
    by_envelope: HashMap<Bytes, VecDeque<Ticket>>,
}

impl CommitWaiters {
    fn add(&mut self, ticket: Ticket, waiter: Waiter) {
        let queue = self.by_envelope.entry(waiter.envelope.clone());
        queue.or_default().push_back(ticket);
        self.by_ticket.insert(ticket, waiter);
    }

    fn take_ticket(&mut self, envelope: &Bytes) -> Option<Ticket> {
        let ticket = *self.by_envelope.get(envelope)?.front()?;
        self.remove(ticket);
        Some(ticket)
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiter = self.by_ticket.remove(&ticket)?;
        if let Some(queue) = self.by_envelope.get_mut(&waiter.envelope) {
            queue.retain(|waiting| *waiting != ticket);
            if queue.is_empty() {
                self.by_envelope.remove(&waiter.envelope);
            }
        }
        Some(waiter)
    }

    /// Removes and returns the waiting submitters that match `predicate`, oldest first.
    fn remove_if(
        &mut self,
        predicate: impl Fn(&Waiter) -> bool,
    ) -> std::vec::IntoIter<(Ticket, Waiter)> {
        let waiters = self.by_ticket.iter();
        let matching = waiters.filter(|(_, waiter)| predicate(waiter));
        let tickets: Vec<Ticket> = matching.map(|(ticket, _)| *ticket).collect();
        let remove = |ticket| Some((ticket, self.remove(ticket)?));
        let removed: Vec<_> = tickets.into_iter().filter_map(remove).collect();
        removed.into_iter()
    }

    /// Returns the copy kept for resending of submission `ticket`, if it was forwarded in `term`.
    fn retained(&mut self, ticket: Ticket, term: Term) -> Option<&mut Retained> {
        let retained = self.by_ticket.get_mut(&ticket)?.retained.as_mut()?;
        (retained.term == term).then_some(retained)
    }
}
