//! Collects, in execution order, the I/O actions that a channel's state machine requests.

use quorate_fabric::BlockNumber;

use super::SubmitError;
use super::events::{Action, Ticket};

/// The I/O actions that a channel's state machine has requested and its task has yet to perform.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    actions: Vec<Action>,
}

impl Outbox {
    pub(super) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Sends the same response to each of the submitters that `tickets` identify.
    pub(super) fn reply(
        &mut self,
        tickets: impl IntoIterator<Item = Ticket>,
        result: Result<(), SubmitError>,
    ) {
        let reply = |ticket| Action::Reply(ticket, result.clone());
        self.actions.extend(tickets.into_iter().map(reply));
    }

    pub(super) fn reply_unavailable(
        &mut self,
        tickets: impl IntoIterator<Item = Ticket>,
        reason: &str,
    ) {
        let reply = |ticket| Action::Reply(ticket, Err(SubmitError::Unavailable(reason.into())));
        self.actions.extend(tickets.into_iter().map(reply));
    }

    /// Requests a fork check of one ledger block ([`Action::Compare`]), replacing a directly
    /// preceding request. Because of the hash chain, comparing the newest block also covers all
    /// earlier blocks.
    pub(super) fn compare(&mut self, number: BlockNumber, hash: [u8; 32]) {
        self.actions.pop_if(|action| matches!(action, Action::Compare { .. }));
        self.push(Action::Compare { number, hash });
    }

    pub(super) fn take(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }
}
