//! Queues the non-configuration messages that can be neither ordered nor forwarded to a leader now.

use std::collections::VecDeque;

use super::{AcceptedMessage, Context, ORDERING_TIMEOUT, OUTCOME_UNKNOWN, tickets};
use crate::channel::Submission;
use crate::channel::events::Ticket;
use crate::channel::label::log;

/// The new submissions and the retries that wait to be ordered or forwarded, each in arrival order.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Submitted messages that had already left the channel's queue when ordering had to pause.
    parked: VecDeque<(Ticket, Submission)>,
    /// Accepted messages that must be ordered or forwarded again.
    retries: VecDeque<AcceptedMessage>,
    forwarding_paused: bool,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.retries.is_empty()
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub(super) fn park(&mut self, ticket: Ticket, submission: Submission) {
        self.parked.push_back((ticket, submission));
    }

    pub(super) fn next_parked(&mut self) -> Option<(Ticket, Submission)> {
        self.parked.pop_front()
    }

    pub(super) fn retry(&mut self, messages: impl IntoIterator<Item = AcceptedMessage>) {
        self.retries.extend(messages);
    }

    /// Queues a message for another ordering attempt, and forwards no such messages to the leader
    /// until [`Self::resume_forwarding`].
    pub(super) fn retry_later(&mut self, message: AcceptedMessage) {
        self.retries.push_back(message);
        self.forwarding_paused = true;
    }

    pub(super) fn is_forwarding_paused(&self) -> bool {
        self.forwarding_paused
    }

    pub(super) fn resume_forwarding(&mut self) {
        self.forwarding_paused = false;
    }

    pub(super) fn next_retry(&mut self) -> Option<AcceptedMessage> {
        self.retries.pop_front()
    }

    /// Drops the oldest messages that wait for another ordering attempt, if they have timed out.
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.monotonic;
        while let Some(message) = self.retries.pop_front_if(|message| message.deadline <= now) {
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
        tickets(self.retries.drain(..))
    }
}
