//! Proposes blocks as the leader, and tracks each proposal until its outcome is known, which may be
//! after the leadership has ended.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::{GroupError, Term};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Block;

use super::backlog::Backlog;
use super::{AcceptedMessage, Context, ProposalLimit, tickets};
use crate::channel::assembly::Tip;
use crate::channel::events::Ticket;
use crate::channel::label::log;
use crate::channel::outbox::Outbox;

/// This orderer's state as Raft leader, and the blocks it proposed whose outcome is unknown.
#[derive(Debug, Default)]
pub(super) struct Proposer {
    leading: Option<Leadership>,
    in_flight: VecDeque<InFlightBlock>,
}

#[derive(Debug, Default)]
struct Leadership {
    term: Term,
    /// Whether the first Raft entry of this leader's term, and so every earlier one, is applied.
    term_applied: bool,
    /// The block that the next proposal follows, or `None` until the leader accepts requests.
    tip: Option<Tip>,
    config_in_flight: bool,
    /// Whether Raft dropped a proposal. Proposing resumes at the next tick.
    paused: bool,
}

/// A block that this orderer has proposed and not yet seen committed.
#[derive(Debug)]
struct InFlightBlock {
    /// The Raft term in which this orderer proposed the block.
    term: Term,
    block: Tip,
    messages: Vec<AcceptedMessage>,
}

/// The reason why a block was not proposed.
#[derive(Debug)]
pub(super) enum ProposeError {
    /// Raft dropped the proposal. Holds its messages, for a retry.
    Dropped(Vec<AcceptedMessage>),
    /// The block exceeds Raft's entry size limit, so a retry would fail too. Holds the reason, with
    /// which the block's normal messages were already rejected.
    TooLarge(String),
}

impl Proposer {
    pub(super) fn start_leading(&mut self, term: Term) {
        self.leading = Some(Leadership { term, ..Leadership::default() });
    }

    pub(super) fn stop_leading(&mut self) {
        self.leading = None;
    }

    pub(super) fn is_leading(&self) -> bool {
        self.leading.is_some()
    }

    /// Returns whether a message that is valid only in Raft term `term` may be ordered, which
    /// requires that this orderer leads that term. Returns `true` if `term` is `None`.
    pub(super) fn may_order_in(&self, term: Option<Term>) -> bool {
        let leading = self.leading.as_ref();
        term.is_none_or(|term| leading.is_some_and(|leading| leading.term == term))
    }

    pub(super) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(super) fn can_propose(&self, limit: ProposalLimit) -> bool {
        self.uncommitted_count(limit) < limit.max_uncommitted
            && self.leading.as_ref().is_some_and(|leading| {
                leading.tip.is_some() && !leading.config_in_flight && !leading.paused
            })
    }

    /// Returns the number of this leader's proposed blocks that are not yet committed. While the
    /// leader accepts requests, every committed block is one of its proposals.
    fn uncommitted_count(&self, limit: ProposalLimit) -> usize {
        self.in_flight.len().saturating_sub(limit.committed)
    }

    /// Returns whether this leader may start to accept requests now: it has applied an entry of its
    /// own term, has no proposal in flight, and is neither paused nor already accepting them.
    pub(super) fn can_start_serving(&self) -> bool {
        // Proposals of earlier terms are resolved by now. Proposals of this term that Raft accepted
        // before it dropped one will commit with their block numbers, so wait for them.
        self.in_flight.is_empty()
            && self.leading.as_ref().is_some_and(|leading| {
                leading.term_applied && leading.tip.is_none() && !leading.paused
            })
    }

    /// Lets this new leader accept messages to order. Its first block will follow block `tip`.
    pub(super) fn start_serving(&mut self, tip: Tip) {
        if let Some(leading) = &mut self.leading {
            leading.tip = Some(tip);
        }
    }

    /// Records that an entry of `term` was applied. If that is this leader's term, all entries of
    /// previous leaders are applied too.
    pub(super) fn on_entry_applied(&mut self, term: Term) {
        if let Some(leading) = &mut self.leading
            && leading.term == term
        {
            leading.term_applied = true;
        }
    }

    /// Sets whether a configuration block is in flight, during which nothing else is proposed.
    pub(super) fn set_config_in_flight(&mut self, in_flight: bool) {
        if let Some(leading) = &mut self.leading {
            leading.config_in_flight = in_flight;
        }
    }

    pub(super) fn tick(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.paused = false;
        }
    }

    /// Builds the next block from `envelopes` and proposes it to Raft.
    ///
    /// # Errors
    /// If Raft drops the proposal, returns the messages for a retry. The leader then pauses until
    /// the next tick and until its earlier proposals are committed, and continues from the
    /// committed tip. If the block is too large, the leader continues without it.
    pub(super) fn propose(
        &mut self,
        envelopes: Vec<Bytes>,
        mut messages: Vec<AcceptedMessage>,
        cx: &mut Context<'_>,
    ) -> Result<(), ProposeError> {
        let uncommitted_count = self.uncommitted_count(cx.limit);
        let Some(leading) = &mut self.leading else {
            return Err(ProposeError::Dropped(messages));
        };
        let Some(mut tip) = leading.tip else {
            return Err(ProposeError::Dropped(messages));
        };
        let block = tip.propose(envelopes);
        let number = tip.number;
        log!(
            info,
            cx.label,
            "Created block [{number}], there are {uncommitted_count} blocks in flight"
        );
        let encoded = Bytes::from(block.encode_to_vec());
        match cx.group.propose(encoded.clone()) {
            Ok(()) => {
                leading.tip = Some(tip);
                share_block_buffer(encoded, &mut messages);
                self.in_flight.push_back(InFlightBlock {
                    term: leading.term,
                    block: tip,
                    messages,
                });
                Ok(())
            }
            Err(error @ GroupError::TooLarge { .. }) => {
                cx.counters.proposal_failures += 1;
                log!(warn, cx.label, "Failed to propose block [{number}] to raft: {error}");
                let reason = error.to_string();
                cx.outbox.reply_unavailable(tickets(messages), &reason);
                Err(ProposeError::TooLarge(reason))
            }
            Err(error) => {
                log!(
                    warn,
                    cx.label,
                    "Failed to propose block [{number}] to raft, and will try again: {error}"
                );
                leading.tip = None;
                leading.paused = true;
                Err(ProposeError::Dropped(messages))
            }
        }
    }

    /// Matches a committed block with this orderer's proposed blocks, and returns whether it is one
    /// of them.
    ///
    /// If so, its submitters get their responses. If the block displaced a proposal, the messages
    /// of all proposals in flight are queued for a retry.
    pub(super) fn on_block_committed(
        &mut self,
        committed: Tip,
        backlog: &mut Backlog,
        outbox: &mut Outbox,
    ) -> bool {
        let is_resolved = |oldest: &mut InFlightBlock| oldest.block.number <= committed.number;
        let Some(oldest) = self.in_flight.pop_front_if(is_resolved) else {
            return false;
        };
        if oldest.block == committed {
            outbox.reply(tickets(oldest.messages), Ok(()));
            return true;
        }
        backlog.retry(oldest.messages);
        backlog.retry(self.in_flight.drain(..).flat_map(|block| block.messages));
        false
    }

    /// Queues the messages of all blocks proposed before Raft term `term` to be ordered again.
    pub(super) fn retry_before(&mut self, term: Term, backlog: &mut Backlog) {
        while let Some(block) = self.in_flight.pop_front_if(|block| block.term < term) {
            backlog.retry(block.messages);
        }
    }

    /// Drops all proposed, uncommitted blocks, and returns the tickets of their messages.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Ticket> {
        tickets(self.in_flight.drain(..).flat_map(|block| block.messages))
    }
}

/// Points each message at its copy inside the encoded block, so that the receive buffers can be
/// freed.
fn share_block_buffer(block: Bytes, messages: &mut [AcceptedMessage]) {
    let block = Block::decode(block).expect("the bytes were just encoded from a block");
    for (message, copy) in messages.iter_mut().zip(block.data.unwrap_or_default().data) {
        message.envelope =
            RawEnvelope::decode(copy).expect("the block data consists of valid envelopes");
    }
}
