//! Queues the non-configuration messages that can be neither ordered nor forwarded to a leader now.

use std::collections::VecDeque;

use super::{AcceptedMessage, Context, ORDERING_TIMEOUT, OUTCOME_UNKNOWN, tickets};
use crate::channel::Submission;
use crate::channel::events::Ticket;
use crate::channel::label::log;

/// No more messages are held for the next leader while this many wait for a retry.
const MAX_HELD_MESSAGES: usize = 65_536;

/// No more messages are held for the next leader while this many bytes wait for a retry.
const MAX_HELD_BYTES: usize = 32 << 20;

/// The new submissions and the retries that wait to be ordered or forwarded, each in arrival order.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Submitted messages that had already left the channel's queue when ordering had to pause.
    parked: VecDeque<(Ticket, Submission)>,
    /// Accepted messages that must be ordered or forwarded again.
    retries: VecDeque<AcceptedMessage>,
    retry_bytes: usize,
    forwarding_paused: bool,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.retries.is_empty()
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub(super) fn has_retries(&self) -> bool {
        !self.retries.is_empty()
    }

    pub(super) fn park(&mut self, ticket: Ticket, submission: Submission) {
        self.parked.push_back((ticket, submission));
    }

    pub(super) fn next_parked(&mut self) -> Option<(Ticket, Submission)> {
        self.parked.pop_front()
    }

    pub(super) fn retry(&mut self, messages: impl IntoIterator<Item = AcceptedMessage>) {
        for message in messages {
            self.retry_bytes += message.envelope.encoded().len();
            self.retries.push_back(message);
        }
    }

    /// Returns whether another message may be held for the next leader.
    pub(super) fn can_hold(&self) -> bool {
        self.retries.len() < MAX_HELD_MESSAGES && self.retry_bytes < MAX_HELD_BYTES
    }

    /// Queues a message for another ordering attempt, and forwards no such messages to the leader
    /// until [`Self::resume_forwarding`].
    pub(super) fn retry_later(&mut self, message: AcceptedMessage) {
        self.retry([message]);
        self.forwarding_paused = true;
    }

    pub(super) fn is_forwarding_paused(&self) -> bool {
        self.forwarding_paused
    }

    pub(super) fn resume_forwarding(&mut self) {
        self.forwarding_paused = false;
    }

    pub(super) fn next_retry(&mut self) -> Option<AcceptedMessage> {
        let message = self.retries.pop_front()?;
        self.retry_bytes -= message.envelope.encoded().len();
        Some(message)
    }

    /// Drops the oldest messages that wait for another ordering attempt, if they have timed out.
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.monotonic;
        let is_expired = |message: &AcceptedMessage| message.deadline <= now;
        while self.retries.front().is_some_and(is_expired)
            && let Some(message) = self.next_retry()
        {
            log!(
                warn,
                cx.label,
                "Dropping a message that no leader accepted within {} s",
                ORDERING_TIMEOUT.as_secs()
            );
            cx.outbox.reply_unavailable(message.ticket, OUTCOME_UNKNOWN);
        }
    }

    /// Drops the messages that wait to be accepted for ordering, and returns their tickets.
    pub(super) fn drain_parked(&mut self) -> impl Iterator<Item = Ticket> {
        self.parked.drain(..).map(|(ticket, _)| ticket)
    }

    /// Drops the messages that wait for another ordering attempt, and returns their tickets.
    pub(super) fn drain_retries(&mut self) -> impl Iterator<Item = Ticket> {
        self.retry_bytes = 0;
        tickets(self.retries.drain(..))
    }
}
