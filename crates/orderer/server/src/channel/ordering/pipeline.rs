//! Routes each submitted message to batching and proposing on a leader, or to forwarding on a
//! follower. Start reading at [`Pipeline::submit`] and [`Pipeline::process_pending`].

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::{MembershipChange, RaftId, Term};
use quorate_fabric::config::BatchSize;

use super::backlog::Backlog;
use super::batching::Batcher;
use super::forwarding::Forwarder;
use super::membership::{MembershipProposal, unfinished_change};
use super::proposer::{ProposeError, Proposer};
use super::updates::ConfigUpdates;
use super::{AcceptedMessage, Context, ProposalLimit, STOPPED, tickets};
use crate::channel::assembly::Tip;
use crate::channel::checks::MessageKind;
use crate::channel::events::{ForwardId, Ticket};
use crate::channel::label::log;
use crate::channel::outbox::Outbox;
use crate::channel::peer::ForwardError;
use crate::channel::{Ack, Submission};

/// Fabric's error text for a channel without a leader.
const NO_LEADER: &str = "no Raft leader";

/// The error text for a message that is restricted to another Raft term.
const WRONG_TERM: &str =
    "this orderer is not the leader of the Raft term to which the message is restricted";

/// How long after the last acknowledged message from a Fabric follower more may be in transit, to
/// this orderer or from it to the next leader. Fabric's protocol has no receipts to wait for.
const RELAY_QUIET_PERIOD: Duration = Duration::from_millis(500);

/// All messages that a channel is batching, proposing or forwarding.
#[derive(Debug)]
pub(in crate::channel) struct Pipeline {
    backlog: Backlog,
    batcher: Batcher,
    proposer: Proposer,
    membership: MembershipProposal,
    forwarder: Forwarder,
    updates: ConfigUpdates,
    /// The newest Raft term from which this orderer has applied a log entry.
    applied_term: Term,
    /// Set while messages that Fabric followers have acknowledged may be in transit: the time after
    /// which none is expected. Until then this orderer must not leave the channel.
    relay_deadline: Option<Duration>,
}

impl Pipeline {
    pub(in crate::channel) fn new(limits: BatchSize) -> Self {
        Self {
            backlog: Backlog::default(),
            batcher: Batcher::new(limits),
            proposer: Proposer::default(),
            membership: MembershipProposal::default(),
            forwarder: Forwarder::default(),
            updates: ConfigUpdates::default(),
            applied_term: Term::ZERO,
            relay_deadline: None,
        }
    }

    /// Returns whether no message is waiting, being batched, proposed or forwarded to the leader.
    pub(in crate::channel) fn is_idle(&self) -> bool {
        self.backlog.is_empty()
            && self.batcher.is_empty()
            && !self.proposer.has_in_flight()
            && self.forwarder.is_idle()
            && self.updates.is_empty()
            && self.relay_deadline.is_none()
    }

    /// Returns whether another submission could be ordered or forwarded now.
    pub(in crate::channel) fn has_room(&self, limit: ProposalLimit) -> bool {
        !self.backlog.has_parked()
            && self.forwarder.has_room()
            && (!self.proposer.is_leading() || self.can_order(limit))
    }

    /// Returns whether this orderer is the leader and can order another message now.
    pub(in crate::channel) fn can_order(&self, limit: ProposalLimit) -> bool {
        self.proposer.can_propose(limit)
            && !self.membership.is_pending()
            && !self.updates.is_transferring()
    }

    /// Returns the time at which the batch timeout of the next block expires, if it is running.
    pub(in crate::channel) fn batch_deadline(&self) -> Option<Duration> {
        self.batcher.deadline()
    }

    pub(in crate::channel) fn take_fill_durations(&mut self) -> Vec<Duration> {
        self.batcher.take_fill_durations()
    }

    /// Accepts a submission, queues it if it cannot proceed now, or rejects it if no leader exists.
    pub(in crate::channel) fn submit(
        &mut self,
        ticket: Ticket,
        submission: Submission,
        cx: &mut Context<'_>,
    ) {
        if submission.is_acknowledged {
            self.relay_deadline = Some(cx.now.monotonic + RELAY_QUIET_PERIOD);
        } else if cx.is_shutting_down {
            return cx.outbox.reply_unavailable([ticket], STOPPED);
        } else if cx.leader == RaftId::NONE && !cx.expects_leader_soon {
            return cx.outbox.reply_unavailable([ticket], NO_LEADER);
        }
        if submission.kind == MessageKind::Config {
            cx.counters.config_proposals_received += 1;
            self.updates.accept(ticket, submission, cx);
        } else if cx.leader != RaftId::NONE && !self.backlog.has_parked() && self.can_dispatch(cx) {
            self.accept_normal(ticket, submission, cx);
        } else {
            self.backlog.park(ticket, submission);
        }
    }

    /// Orders or forwards all pending messages that can proceed. Called before each poll of the
    /// Raft group.
    pub(in crate::channel) fn process_pending(&mut self, cx: &mut Context<'_>) {
        // Messages of earlier terms can no longer commit once the log has reached a later term
        // without them. During a catch-up, they may be in blocks that are not fetched yet.
        if !cx.is_catching_up {
            let term = self.applied_term;
            self.proposer.retry_before(term, &mut self.backlog);
            self.forwarder.retry_before(term, &mut self.backlog);
        }
        if self.proposer.is_leading() {
            self.order_pending(cx);
        } else if cx.leader != RaftId::NONE {
            self.forward_pending(cx);
        } else {
            while !cx.expects_leader_soon
                && let Some((ticket, submission)) = self.backlog.next_parked()
            {
                self.accept_normal(ticket, submission, cx);
            }
            return;
        }
        while self.can_dispatch(cx)
            && let Some((ticket, submission)) = self.backlog.next_parked()
        {
            self.accept_normal(ticket, submission, cx);
        }
    }

    /// Returns whether a leader can order, or a follower can forward, another message.
    fn can_dispatch(&self, cx: &Context<'_>) -> bool {
        if self.proposer.is_leading() {
            self.can_order(cx.limit)
        } else {
            self.forwarder.can_forward()
        }
    }

    /// Orders, forwards or holds a normal message, or rejects it if none of these is possible.
    fn accept_normal(&mut self, ticket: Ticket, submission: Submission, cx: &mut Context<'_>) {
        if submission.is_acknowledged && !self.proposer.is_leading() && self.backlog.can_hold() {
            cx.outbox.reply([ticket], Ok(()));
            self.backlog.retry([AcceptedMessage::accept(submission, None, cx)]);
            return self.forward_retries(cx);
        }
        if cx.leader == RaftId::NONE {
            return cx.outbox.reply_unavailable([ticket], NO_LEADER);
        }
        if !self.proposer.may_order_in(submission.term) {
            return cx.outbox.reply_unavailable([ticket], WRONG_TERM);
        }
        let message = AcceptedMessage::accept(submission, Some(ticket), cx);
        if self.proposer.is_leading() {
            self.order(message, cx);
        } else {
            self.forwarder.forward(message, &mut self.backlog, cx);
        }
    }

    /// Returns the next message to retry. Messages that may be ordered only in another Raft term
    /// are rejected instead, because the follower that forwarded them resends them.
    fn next_retry(&mut self, outbox: &mut Outbox) -> Option<AcceptedMessage> {
        loop {
            let message = self.backlog.next_retry()?;
            if self.proposer.may_order_in(message.term) {
                return Some(message);
            }
            outbox.reply_unavailable(message.ticket, WRONG_TERM);
        }
    }

    // ---- follower ----

    fn forward_retries(&mut self, cx: &mut Context<'_>) {
        while cx.leader != RaftId::NONE
            && !self.backlog.is_forwarding_paused()
            && self.forwarder.can_forward()
            && let Some(message) = self.next_retry(cx.outbox)
        {
            self.forwarder.forward(message, &mut self.backlog, cx);
        }
    }

    fn forward_pending(&mut self, cx: &mut Context<'_>) {
        self.forward_retries(cx);
        // An update may remove this orderer, and the leader would then reject what it relays.
        while self.relay_deadline.is_none()
            && self.forwarder.can_forward()
            && let Some((id, transaction)) = self.updates.next_queued(cx)
        {
            let retry_at = cx.now.monotonic + cx.chain.timing().election_timeout();
            self.updates.mark_forwarded(id, retry_at);
            self.forwarder.forward_update(id, transaction, cx);
        }
    }

    pub(in crate::channel) fn on_forward_result(
        &mut self,
        id: ForwardId,
        result: Result<(), ForwardError>,
        cx: &mut Context<'_>,
    ) {
        if let Some(update) = self.forwarder.on_result(id, result, &mut self.backlog, cx) {
            self.updates.on_forward_failed(update, cx.now.monotonic);
        }
    }

    /// Handles a new leader, which is [`RaftId::NONE`] if the leader was lost.
    pub(in crate::channel) fn on_leader_changed(&mut self, now: Duration, leader: RaftId) {
        if leader != RaftId::NONE {
            self.forwarder.on_leader_elected(now);
        }
        self.backlog.resume_forwarding();
        self.updates.requeue_forwarded();
    }

    // ---- leader ----

    pub(in crate::channel) fn start_leading(&mut self, term: Term) {
        self.proposer.start_leading(term);
    }

    pub(in crate::channel) fn stop_leading(&mut self) {
        self.proposer.stop_leading();
        self.membership = MembershipProposal::default();
        self.backlog.retry(self.batcher.abandon());
        self.updates.stop_leading();
    }

    fn order_pending(&mut self, cx: &mut Context<'_>) {
        self.membership.propose_removal_if_ready(cx);
        self.try_start_serving(cx);
        if self.batcher.is_overdue() && self.can_order(cx.limit) {
            self.cut(cx);
        }
        while self.can_order(cx.limit)
            && let Some(message) = self.next_retry(cx.outbox)
        {
            self.order(message, cx);
        }
        self.order_next_update(cx);
    }

    fn try_start_serving(&mut self, cx: &mut Context<'_>) {
        if !self.proposer.can_start_serving() || self.membership.is_pending() || cx.is_catching_up {
            return;
        }
        // The previous leader may have stopped between a configuration block and the membership
        // change that the block requires.
        if let Some(change) = unfinished_change(cx) {
            self.membership = MembershipProposal::start(change, cx);
            self.membership.propose_removal_if_ready(cx);
            return;
        }
        let tip = cx.chain.tip();
        self.proposer.start_serving(tip);
        log!(info, cx.label, "Start accepting requests as Raft leader at block [{}]", tip.number);
    }

    /// Adds a normal message to the pending batch and proposes any full batches. Requires
    /// [`Self::can_order`].
    fn order(&mut self, mut message: AcceptedMessage, cx: &mut Context<'_>) {
        if !message.revalidate(cx) {
            return;
        }
        if message.ack == Ack::Enqueued {
            cx.outbox.reply(message.ticket.take(), Ok(()));
        }
        let timeout = cx.chain.config().batch_timeout();
        for batch in self.batcher.add(message, cx.now.monotonic, timeout) {
            self.propose_batch(batch, cx);
        }
    }

    /// Proposes the oldest queued configuration update in a block of its own, or starts the
    /// leadership transfer that must precede it.
    fn order_next_update(&mut self, cx: &mut Context<'_>) {
        if !self.can_order(cx.limit) {
            return;
        }
        let Some((id, transaction)) = self.updates.next_queued(cx) else {
            return;
        };
        let transferee = self.updates.required_transferee(id, cx);
        // Propose the messages that arrived before the update, while still leading.
        self.cut(cx);
        if let Some(transferee) = transferee {
            return self.updates.start_transfer(id, transferee, cx);
        }
        // The batch that was just cut may have reached `MaxInflightBlocks`.
        if !self.can_order(cx.limit) {
            return;
        }
        let envelopes = vec![transaction.envelope];
        match self.proposer.propose(envelopes, Vec::new(), cx) {
            Ok(()) => {
                self.updates.mark_proposed(id);
                self.proposer.set_config_in_flight(true);
                log!(
                    debug,
                    cx.label,
                    "Received config transaction, pause accepting transaction till it is committed"
                );
            }
            // The update stays queued for a retry.
            Err(ProposeError::Dropped(_)) => {}
            Err(ProposeError::TooLarge(reason)) => self.updates.reject(id, &reason, cx.outbox),
        }
    }

    pub(in crate::channel) fn on_batch_timeout(&mut self, cx: &mut Context<'_>) {
        if self.can_order(cx.limit) {
            self.cut(cx);
        } else {
            self.batcher.mark_overdue();
        }
    }

    fn cut(&mut self, cx: &mut Context<'_>) {
        if let Some(batch) = self.batcher.cut(cx.now.monotonic) {
            self.propose_batch(batch, cx);
        }
    }

    fn propose_batch(&mut self, batch: Vec<AcceptedMessage>, cx: &mut Context<'_>) {
        let envelopes = batch.iter().map(|message| message.envelope.encoded().clone());
        let result = self.proposer.propose(envelopes.collect(), batch, cx);
        if let Err(ProposeError::Dropped(dropped)) = result {
            self.backlog.retry(dropped);
        }
    }

    // ---- committed entries ----

    /// Records that an entry of `term`, and every entry before it, was applied.
    pub(in crate::channel) fn on_entry_applied(&mut self, term: Term) {
        self.applied_term = self.applied_term.max(term);
        self.proposer.on_entry_applied(term);
    }

    /// Responds to the submitters whose normal messages are in a committed block.
    pub(in crate::channel) fn on_block_committed(
        &mut self,
        block: Tip,
        envelopes: &[Bytes],
        outbox: &mut Outbox,
    ) {
        let backlog = &mut self.backlog;
        if !self.proposer.on_block_committed(block, backlog, outbox) {
            self.forwarder.on_block_committed(envelopes, outbox);
        }
    }

    /// Responds to the submitters of a committed configuration update or channel creation, and
    /// starts the `membership` change that it requires.
    pub(in crate::channel) fn on_update_committed(
        &mut self,
        update: &[u8],
        membership: Option<MembershipChange>,
        cx: &mut Context<'_>,
    ) {
        self.batcher.set_limits(cx.chain.config().batch_size());
        self.proposer.set_config_in_flight(false);
        self.updates.on_committed(update, cx.outbox);
        let Some(change) = membership else {
            return;
        };
        let (verb, id) = match change {
            MembershipChange::Add(id) => ("adds", id),
            MembershipChange::Remove(id) => ("removes", id),
        };
        log!(
            info,
            cx.label,
            "Config block just committed {verb} node {id}, pause accepting transactions till \
             config change is applied"
        );
        if self.proposer.is_leading() {
            self.membership = MembershipProposal::start(change, cx);
        }
    }

    pub(in crate::channel) fn on_unreachable(&mut self, peer: RaftId, cx: &mut Context<'_>) {
        self.membership.on_unreachable(peer, cx);
    }

    pub(in crate::channel) fn on_membership_applied(&mut self, change: MembershipChange) {
        self.membership.on_applied(change);
    }

    // ---- timers and shutdown ----

    /// Resumes paused proposing and forwarding at a Raft tick, and drops timed-out messages.
    pub(in crate::channel) fn tick(&mut self, cx: &mut Context<'_>) {
        self.backlog.resume_forwarding();
        self.proposer.tick();
        self.membership.tick(cx);
        self.forwarder.tick(cx);
        self.updates.tick(cx);
        self.backlog.expire(cx);
        self.tick_relay(cx);
    }

    /// Ends the relay period when it has expired, and extends it while messages are held up.
    fn tick_relay(&mut self, cx: &Context<'_>) {
        let Some(deadline) = self.relay_deadline else {
            return;
        };
        // Messages may be waiting in the channel's queue while a leader cannot order.
        let is_paused = self.proposer.is_leading() && !self.can_order(cx.limit);
        if is_paused || self.backlog.has_retries() || self.forwarder.has_acknowledged() {
            self.relay_deadline = Some(cx.now.monotonic + RELAY_QUIET_PERIOD);
        } else if deadline <= cx.now.monotonic {
            self.relay_deadline = None;
        }
    }

    /// Fails all pending submissions because the channel is stopping.
    pub(in crate::channel) fn fail_all(&mut self, outbox: &mut Outbox) {
        outbox.reply_unavailable(self.backlog.drain_parked(), STOPPED);
        outbox.reply_unavailable(self.updates.drain(), STOPPED);
        outbox.reply_unavailable(tickets(self.batcher.abandon()), STOPPED);
        outbox.reply_unavailable(self.backlog.drain_retries(), STOPPED);
        outbox.reply_unavailable(self.proposer.drain(), STOPPED);
        outbox.reply_unavailable(self.forwarder.drain(), STOPPED);
    }
}
