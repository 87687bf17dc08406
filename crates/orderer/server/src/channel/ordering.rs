//! Turns submissions into Raft proposals: forwarding, batching, in-flight blocks, and retries after
//! a leader change.
//!
//! A leader orders messages only when it has applied its whole log, any membership change of the
//! previous leader is complete, and fewer than `MaxInflightBlocks` proposals are uncommitted.
//! Otherwise submissions wait in their queue.
//!
//! Unlike Fabric, a leader that loses leadership does not drop the messages it has accepted. Each
//! in-flight proposal is resolved when a block with its number commits. If that is a different
//! block, none of the later proposals can commit either, so their messages can go to the next
//! leader without being ordered twice. A configuration update may even go to several leaders,
//! because a second attempt no longer matches the configuration version. Messages that a follower
//! retains ([`Submission::term`]) are the exception: the follower retries them itself.
//!
//! This module implements the leader's side. Its submodules implement forwarding by followers and
//! the handling of configuration updates.

mod forwarding;
mod updates;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::{GroupError, GroupState, MembershipChange};
use quorate_fabric::config::BatchSize;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Block;
use tracing::{debug, info, warn};

use self::forwarding::{CommitWaiters, PendingForward};
use self::updates::{LeadershipTransfer, PendingUpdate, UpdateStage};
use super::core::{Action, Channel, ForwardId, LOG, Ticket};
use super::{Ack, Submission, SubmitError};
use crate::channel::assembly::Tip;
use crate::channel::checks::{self, MessageKind};
use crate::channel::cutter::BlockCutter;

/// Maximum number of transactions being forwarded to the leader at once. Further submissions wait
/// in their queue.
pub const MAX_FORWARDS: usize = 1024;

/// Maximum number of forwarded messages whose submitters are waiting for the block to commit.
pub const MAX_WAITING: usize = 65_536;

/// Maximum number of configuration updates waiting for their block to commit.
pub const MAX_CONFIG_UPDATES: usize = 32;

/// How long an accepted message is retried. After this time the orderer gives up and reports an
/// unknown outcome to the submitter.
pub const ORDERING_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a submitter keeps waiting after an election, in case a message forwarded to the
/// previous leader appears in a block of the new leader.
pub const ELECTION_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Fabric's error text for a channel without a leader.
pub const NO_LEADER: &str = "no Raft leader";

/// Fabric's error text for a stopped channel.
pub(super) const STOPPED: &str = "chain is stopped";

/// How long a submitter keeps waiting after forwarding failed, in case the same leader did receive
/// the message and orders it.
pub const FORWARD_FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The error text for a message that is restricted to another Raft term.
const WRONG_TERM: &str =
    "this orderer is not the leader of the Raft term to which the message is restricted";

const OUTCOME_UNKNOWN: &str = "the message was submitted for ordering but has not appeared in a block: its outcome is \
     unknown";

/// A normal (non-configuration) message that the channel has accepted for ordering.
#[derive(Debug)]
struct AcceptedMessage {
    envelope: RawEnvelope,
    /// The configuration sequence at which the message was validated, or `None` if it is not yet
    /// validated.
    validated_at: Option<u64>,
    /// The only term in which the message may be ordered. Set if a follower retains the message and
    /// retries it itself.
    term: Option<u64>,
    ack: Ack,
    /// The submitter's ticket, or `None` once the response has been sent.
    ticket: Option<Ticket>,
    deadline: Duration,
}

/// A block that this orderer has proposed and not yet seen committed.
#[derive(Debug)]
struct InFlightBlock {
    /// The term in which the block was proposed.
    term: u64,
    number: u64,
    hash: [u8; 32],
    items: Vec<AcceptedMessage>,
}

#[derive(Debug)]
struct LeaderState {
    term: u64,
    /// Whether the first entry of this term, and therefore every earlier entry, has been applied.
    term_applied: bool,
    /// The block that the next proposal follows, or `None` until the leader accepts requests.
    tip: Option<Tip>,
    config_in_flight: bool,
    membership: Option<MembershipChange>,
    /// How long to delay a removal so that the removed member can receive the configuration block,
    /// as a monotonic deadline.
    removal_deadline: Option<Duration>,
    handover: Option<LeadershipTransfer>,
    /// Whether Raft dropped a proposal. Proposing resumes at the next tick.
    paused: bool,
}

/// The state of all messages that a channel is batching, proposing or forwarding.
#[derive(Debug)]
pub(super) struct OrderingState {
    cutter: BlockCutter<AcceptedMessage>,
    pub(super) batch_deadline: Option<Duration>,
    /// The arrival time of the first message in the pending batch.
    batch_since: Option<Duration>,
    /// The fill durations of recent batches, until the driver collects them.
    fill_durations: Vec<Duration>,
    /// Whether the batch timeout expired while no more blocks could be proposed.
    batch_due: bool,
    leading: Option<LeaderState>,
    in_flight: VecDeque<InFlightBlock>,
    /// Submissions that were already dequeued when the channel had to pause.
    parked: VecDeque<(Ticket, Submission)>,
    /// The newest term of which an entry has been applied, together with all earlier entries.
    applied_term: u64,
    /// Accepted messages that must be ordered or forwarded again.
    retries: VecDeque<AcceptedMessage>,
    retries_paused: bool,
    updates: Vec<PendingUpdate>,
    next_update: u64,
    forwards: BTreeMap<ForwardId, PendingForward>,
    next_forward: u64,
    waiting: CommitWaiters,
    /// Ticks left before a leader that was removed from the group halts.
    step_down_ticks: Option<u32>,
}

impl OrderingState {
    pub(super) fn new(limits: BatchSize) -> Self {
        Self {
            cutter: BlockCutter::new(limits),
            batch_deadline: None,
            batch_since: None,
            fill_durations: Vec::new(),
            batch_due: false,
            leading: None,
            in_flight: VecDeque::new(),
            parked: VecDeque::new(),
            applied_term: 0,
            retries: VecDeque::new(),
            retries_paused: false,
            updates: Vec::new(),
            next_update: 0,
            forwards: BTreeMap::new(),
            next_forward: 0,
            waiting: CommitWaiters::default(),
            step_down_ticks: None,
        }
    }

    pub(super) fn set_limits(&mut self, limits: BatchSize) {
        self.cutter.set_limits(limits);
    }

    /// Returns whether no message is pending in any stage.
    pub(super) fn is_idle(&self) -> bool {
        self.cutter.is_empty()
            && self.in_flight.is_empty()
            && self.parked.is_empty()
            && self.retries.is_empty()
            && self.updates.is_empty()
            && self.forwards.is_empty()
            && self.waiting.is_empty()
    }
}

impl Channel {
    /// Returns whether the driver may offer submissions now. Otherwise they stay queued, which
    /// applies backpressure to clients.
    pub fn accepts_submissions(&self) -> bool {
        let ordering = &self.ordering;
        if self.halted {
            // Accept the submissions so that they can be rejected.
            return true;
        }
        !self.failover.is_shutting_down()
            && ordering.parked.is_empty()
            && ordering.forwards.len() < MAX_FORWARDS
            && ordering.waiting.len() < MAX_WAITING
            && (ordering.leading.is_none() || self.can_order())
    }

    /// Takes the fill durations of the batches that were cut since the last call.
    pub fn fill_durations(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.ordering.fill_durations)
    }

    /// Returns the number of this leader's proposed blocks that are not yet committed. While the
    /// leader accepts requests, every committed block is one of its proposals.
    fn uncommitted_count(&self) -> usize {
        let proposed = self.ordering.in_flight.len();
        proposed.saturating_sub(self.unapplied_block_count())
    }

    /// Returns whether this orderer is the leader and can order another message now.
    pub(super) fn can_order(&self) -> bool {
        let limit = usize::try_from(self.options.max_inflight_blocks).unwrap_or(usize::MAX);
        !self.failover.is_transferring()
            && self.uncommitted_count() < limit
            && self.ordering.leading.as_ref().is_some_and(|leading| {
                leading.tip.is_some()
                    && !leading.config_in_flight
                    && !leading.paused
                    && leading.membership.is_none()
                    && leading.handover.is_none()
            })
    }

    pub(super) fn reply(&mut self, ticket: Option<Ticket>, result: Result<(), SubmitError>) {
        if let Some(ticket) = ticket {
            self.pending_actions.push(Action::Reply(ticket, result));
        }
    }

    fn reply_unavailable(&mut self, ticket: Option<Ticket>, reason: &str) {
        self.reply(ticket, Err(SubmitError::Unavailable(reason.to_owned())));
    }

    /// Accepts, parks or rejects a submission.
    pub(super) fn submit(&mut self, ticket: Ticket, submission: Submission) {
        if self.role.leader == 0 && !self.failover.expects_leader_soon() {
            self.reply_unavailable(Some(ticket), NO_LEADER);
            return;
        }
        if submission.kind == MessageKind::Config {
            self.gauges.config_proposals_received += 1;
            self.accept_update(ticket, submission);
            return;
        }
        if self.role.leader == 0 {
            self.ordering.parked.push_back((ticket, submission));
            return;
        }
        let is_leader = self.role.state == GroupState::Leader;
        let full = self.ordering.forwards.len() >= MAX_FORWARDS;
        if !self.ordering.parked.is_empty()
            || (is_leader && !self.can_order())
            || (!is_leader && full)
        {
            self.ordering.parked.push_back((ticket, submission));
            return;
        }
        self.accept_normal(ticket, submission);
    }

    fn accept_normal(&mut self, ticket: Ticket, submission: Submission) {
        if !self.may_order_in(submission.term) {
            self.reply_unavailable(Some(ticket), WRONG_TERM);
            return;
        }
        self.gauges.normal_proposals_received += 1;
        let item = AcceptedMessage {
            envelope: submission.envelope,
            validated_at: submission.validated_at,
            term: submission.term,
            ack: submission.ack,
            ticket: Some(ticket),
            deadline: self.now.monotonic + ORDERING_TIMEOUT,
        };
        if self.ordering.leading.is_some() {
            self.order(item);
        } else {
            self.forward(item);
        }
    }

    /// Returns whether a message restricted to `term` may be ordered, which requires that this
    /// orderer leads that term. Unrestricted messages always may.
    fn may_order_in(&self, term: Option<u64>) -> bool {
        let leading = self.ordering.leading.as_ref();
        term.is_none_or(|term| leading.is_some_and(|leading| leading.term == term))
    }

    /// Returns the next message to retry. Messages restricted to another term are rejected instead,
    /// because their follower retries them.
    fn next_retry(&mut self) -> Option<AcceptedMessage> {
        while let Some(item) = self.ordering.retries.pop_front() {
            if self.may_order_in(item.term) {
                return Some(item);
            }
            self.reply_unavailable(item.ticket, WRONG_TERM);
        }
        None
    }

    /// Orders or forwards all pending messages that can proceed. Called before each poll of the
    /// Raft group.
    pub(super) fn process_pending(&mut self) {
        self.requeue_uncommitted();
        if self.ordering.leading.is_some() {
            self.propose_removal_when_ready();
            self.try_start_serving();
            if self.ordering.batch_due && self.can_order() {
                self.cut();
            }
            while self.can_order() {
                let Some(item) = self.next_retry() else {
                    break;
                };
                self.order(item);
            }
            self.order_updates();
            while self.can_order() {
                let Some((ticket, submission)) = self.ordering.parked.pop_front() else {
                    break;
                };
                self.accept_normal(ticket, submission);
            }
            return;
        }
        if self.role.leader == 0 {
            while !self.failover.expects_leader_soon()
                && let Some((ticket, _)) = self.ordering.parked.pop_front()
            {
                self.reply_unavailable(Some(ticket), NO_LEADER);
            }
            return;
        }
        while !self.ordering.retries_paused && self.ordering.forwards.len() < MAX_FORWARDS {
            let Some(item) = self.next_retry() else {
                break;
            };
            self.forward(item);
        }
        self.forward_updates();
        while self.ordering.forwards.len() < MAX_FORWARDS {
            let Some((ticket, submission)) = self.ordering.parked.pop_front() else {
                break;
            };
            self.accept_normal(ticket, submission);
        }
    }

    // ---- leader ----

    pub(super) fn start_leading(&mut self) {
        self.ordering.leading = Some(LeaderState {
            term: self.group.status().term,
            term_applied: false,
            tip: None,
            config_in_flight: false,
            membership: None,
            removal_deadline: None,
            handover: None,
            paused: false,
        });
    }

    pub(super) fn stop_leading(&mut self) {
        self.ordering.leading = None;
        self.ordering.batch_deadline = None;
        self.ordering.batch_due = false;
        let waiting = self.ordering.cutter.cut();
        self.ordering.retries.extend(waiting);
        for update in &mut self.ordering.updates {
            update.stage = UpdateStage::Queued;
        }
        if self.ordering.step_down_ticks.is_some() {
            self.halt_after_removal();
        }
    }

    pub(super) fn resume_forwarding(&mut self) {
        self.ordering.retries_paused = false;
        for update in &mut self.ordering.updates {
            if matches!(update.stage, UpdateStage::Forwarded(_)) {
                update.stage = UpdateStage::Queued;
            }
        }
    }

    /// Records that an entry of `term` was applied. If that is this leader's term, all entries of
    /// previous leaders are applied too.
    pub(super) fn on_entry_applied(&mut self, term: u64) {
        self.ordering.applied_term = term.max(self.ordering.applied_term);
        if let Some(leading) = &mut self.ordering.leading
            && leading.term == term
        {
            leading.term_applied = true;
        }
    }

    fn try_start_serving(&mut self) {
        let Some(leading) = &mut self.ordering.leading else {
            return;
        };
        // Proposals of earlier terms are resolved by now. Proposals of this term that Raft accepted
        // before it dropped one will commit with their block numbers, so wait for them.
        if !leading.term_applied
            || leading.tip.is_some()
            || leading.paused
            || leading.membership.is_some()
            || !self.ordering.in_flight.is_empty()
            || self.catch_up.is_some()
        {
            return;
        }
        // The previous leader may have stopped between a configuration block and the membership
        // change that the block requires.
        let members: Vec<u64> = self
            .group
            .status()
            .members
            .iter()
            .map(|member| member.id)
            .collect();
        let desired = self.consenters.ids();
        let unfinished = desired
            .iter()
            .find(|id| !members.contains(id))
            .map(|id| MembershipChange::Add(*id))
            .or_else(|| {
                members
                    .iter()
                    .find(|id| !desired.contains(id))
                    .map(|id| MembershipChange::Remove(*id))
            });
        if let Some(change) = unfinished {
            self.start_membership_change(change);
            self.propose_removal_when_ready();
            return;
        }
        if let Some(leading) = &mut self.ordering.leading {
            leading.tip = Some(self.tip);
        }
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Start accepting requests as Raft leader at block [{}]", self.tip.number);
    }

    /// Starts a Raft membership change, which is proposed repeatedly until it is applied.
    pub(super) fn start_membership_change(&mut self, change: MembershipChange) {
        let removal_deadline = self.now.monotonic + self.heartbeat_interval();
        let removes_other = matches!(change, MembershipChange::Remove(id) if id != self.raft_id);
        if let Some(leading) = &mut self.ordering.leading {
            leading.membership = Some(change);
            leading.removal_deadline = removes_other.then_some(removal_deadline);
        }
        if !removes_other {
            self.propose_membership_change(change);
        }
    }

    /// Proposes a pending removal once the removed member has the configuration block, is inactive,
    /// or the deadline has passed.
    ///
    /// A removed member receives no more Raft messages. Without the block that removes it, it would
    /// keep waiting for a leader and its clients would keep waiting for responses.
    fn propose_removal_when_ready(&mut self) {
        let Some(leading) = &self.ordering.leading else {
            return;
        };
        let (Some(change), Some(deadline)) = (leading.membership, leading.removal_deadline) else {
            return;
        };
        let status = self.group.status();
        let mut members = status.members.iter();
        let is_behind = members.any(|member| {
            change == MembershipChange::Remove(member.id)
                && member.recent_active
                && member.matched < self.applied
        });
        if !is_behind || deadline <= self.now.monotonic {
            self.propose_membership_change(change);
        }
    }

    fn propose_membership_change(&mut self, change: MembershipChange) {
        if let Some(leading) = &mut self.ordering.leading {
            leading.removal_deadline = None;
        }
        if let Err(error) = self.group.propose_membership(change, Bytes::new()) {
            debug!(target: LOG, channel = %self.name, node = self.raft_id,
                "Failed to propose the membership change, will retry: {error}");
        }
    }

    /// Handles an applied membership change, which may remove this orderer.
    pub(super) fn on_membership_applied(&mut self, change: MembershipChange) {
        if let Some(leading) = &mut self.ordering.leading
            && leading.membership == Some(change)
        {
            leading.membership = None;
        }
        if change != MembershipChange::Remove(self.raft_id) {
            return;
        }
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "This node is being removed from replica set");
        if self.ordering.leading.is_none() {
            self.halt_after_removal();
            return;
        }
        // The followers may not know yet that the change is committed, and without this leader they
        // might never reach a majority of the old membership. So keep running until another member
        // leads or the followers have had time to learn of the commit.
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Current leader is being removed from channel, attempt leadership transfer");
        self.ordering.step_down_ticks = Some(self.options.election_tick.saturating_mul(2));
        if let Some(successor) = self.pick_transferee(&[]) {
            self.group.transfer_leader(successor);
        }
    }

    /// Adds a normal message to the pending batch and proposes any full batches. Requires
    /// [`Channel::can_order`].
    fn order(&mut self, mut item: AcceptedMessage) {
        if !self.revalidate(&mut item) {
            return;
        }
        if item.ack == Ack::Enqueued {
            let ticket = item.ticket.take();
            self.reply(ticket, Ok(()));
        }
        let size = item.envelope.size();
        let mut batches = Vec::new();
        let has_pending = self
            .ordering
            .cutter
            .ordered(item, size, |batch| batches.push(batch));
        let now = self.now.monotonic;
        for batch in batches {
            let since = self.ordering.batch_since.take().unwrap_or(now);
            self.ordering.fill_durations.push(now.saturating_sub(since));
            self.ordering.batch_deadline = None;
            self.propose_batch(batch);
        }
        if has_pending && self.ordering.batch_deadline.is_none() {
            self.ordering.batch_since = Some(now);
            self.ordering.batch_deadline = Some(now + self.config.batch_timeout());
        }
    }

    /// Validates a message unless it was validated against the current configuration. Returns
    /// `false` if the message is invalid, in which case its submitter has been notified.
    fn revalidate(&mut self, item: &mut AcceptedMessage) -> bool {
        let sequence = self.config.sequence();
        match item.validated_at {
            Some(validated_at) if validated_at >= sequence => return true,
            Some(validated_at) => {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Normal message was validated against {validated_at}, although current config seq has advanced ({sequence})");
            }
            None => {}
        }
        if let Err(rejection) =
            checks::validate_normal(&self.config, &item.envelope, &self.rules, self.now.wall)
        {
            warn!(target: LOG, channel = %self.name, node = self.raft_id,
                "Failed to order message: bad normal message: {rejection}");
            self.gauges.proposal_failures += 1;
            self.reply(item.ticket.take(), Err(rejection.into()));
            return false;
        }
        item.validated_at = Some(sequence);
        true
    }

    pub(super) fn on_batch_timeout(&mut self) {
        self.ordering.batch_deadline = None;
        if self.can_order() {
            self.cut();
        } else {
            self.ordering.batch_due = true;
        }
    }

    fn cut(&mut self) {
        self.ordering.batch_deadline = None;
        self.ordering.batch_due = false;
        let batch = self.ordering.cutter.cut();
        if !batch.is_empty() {
            let now = self.now.monotonic;
            let since = self.ordering.batch_since.take().unwrap_or(now);
            self.ordering.fill_durations.push(now.saturating_sub(since));
            self.propose_batch(batch);
        }
    }

    fn propose_batch(&mut self, items: Vec<AcceptedMessage>) {
        let envelopes = items
            .iter()
            .map(|item| item.envelope.encoded().clone())
            .collect();
        if let Some(items) = self.propose(envelopes, items) {
            self.ordering.retries.extend(items);
        }
    }

    /// Proposes the next block. If Raft drops the proposal, returns the messages for a retry. The
    /// leader then pauses until the next tick and until its earlier proposals are committed, and
    /// continues from the committed tip.
    fn propose(
        &mut self,
        envelopes: Vec<Bytes>,
        mut items: Vec<AcceptedMessage>,
    ) -> Option<Vec<AcceptedMessage>> {
        let uncommitted_count = self.uncommitted_count();
        let Some(LeaderState {
            term,
            tip: Some(tip),
            ..
        }) = &mut self.ordering.leading
        else {
            return Some(items);
        };
        let (term, previous_tip) = (*term, *tip);
        let block = tip.propose(envelopes);
        let (number, hash) = (tip.number, tip.hash);
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Created block [{number}], there are {uncommitted_count} blocks in flight");
        let encoded = Bytes::from(block.encode_to_vec());
        match self.group.propose(encoded.clone()) {
            Ok(()) => {
                share_block_buffer(encoded, &mut items);
                self.ordering.in_flight.push_back(InFlightBlock {
                    term,
                    number,
                    hash,
                    items,
                });
                None
            }
            Err(error @ GroupError::TooLarge { .. }) => {
                // A retry would fail in the same way.
                *tip = previous_tip;
                self.gauges.proposal_failures += 1;
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Failed to propose block [{number}] to raft: {error}");
                for item in items {
                    self.reply_unavailable(item.ticket, &error.to_string());
                }
                None
            }
            Err(error) => {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Failed to propose block [{number}] to raft, and will try again: {error}");
                if let Some(leading) = &mut self.ordering.leading {
                    leading.tip = None;
                    leading.paused = true;
                }
                Some(items)
            }
        }
    }

    fn election_timeout(&self) -> Duration {
        self.tick.saturating_mul(self.options.election_tick)
    }

    // ---- committed blocks ----

    /// Responds to the submitters whose messages are in a committed block. If the block displaced a
    /// proposal of this orderer, queues the messages of all its in-flight proposals for a retry.
    pub(super) fn on_block_committed(&mut self, number: u64, hash: &[u8; 32], envelopes: &[Bytes]) {
        let has_proposal = self
            .ordering
            .in_flight
            .front()
            .is_some_and(|block| block.number <= number);
        if has_proposal && let Some(block) = self.ordering.in_flight.pop_front() {
            if block.number == number && block.hash == *hash {
                for item in block.items {
                    self.reply(item.ticket, Ok(()));
                }
                return;
            }
            let lost = std::mem::take(&mut self.ordering.in_flight);
            self.ordering.retries.extend(block.items);
            self.ordering
                .retries
                .extend(lost.into_iter().flat_map(|block| block.items));
        }
        if self.ordering.waiting.is_empty() {
            return;
        }
        for envelope in envelopes {
            if let Some(ticket) = self.ordering.waiting.take_ticket(envelope) {
                self.reply(Some(ticket), Ok(()));
            }
        }
    }

    // ---- timers ----

    pub(super) fn ordering_tick(&mut self) {
        let now = self.now.monotonic;
        if let Some(ticks_left) = self.ordering.step_down_ticks {
            if ticks_left == 0 {
                self.halt_after_removal();
                return;
            }
            self.ordering.step_down_ticks = Some(ticks_left - 1);
        }
        self.ordering.retries_paused = false;
        self.ordering.waiting.leader_enforces_terms = true;
        if let Some(leading) = &mut self.ordering.leading {
            leading.paused = false;
            if let (Some(change), None) = (leading.membership, leading.removal_deadline) {
                self.propose_membership_change(change);
            }
        }
        self.transfer_tick();
        for update in &mut self.ordering.updates {
            if let UpdateStage::Forwarded(retry_at) = update.stage
                && retry_at <= now
            {
                update.stage = UpdateStage::Queued;
            }
        }
        self.expire_pending(now);
    }

    /// Drops messages whose deadline has passed and reports an unknown outcome to their submitters.
    fn expire_pending(&mut self, now: Duration) {
        let term_and_leader = self.group.term_and_leader();
        for ticket in self.ordering.waiting.take_expired(now, term_and_leader) {
            self.reply_unavailable(Some(ticket), OUTCOME_UNKNOWN);
        }
        let mut expired_tickets = Vec::new();
        self.ordering.updates.retain_mut(|update| {
            let expired = update.deadline <= now && update.stage != UpdateStage::InFlight;
            if expired {
                expired_tickets.extend(update.tickets.drain(..).map(Some));
            }
            !expired
        });
        while self
            .ordering
            .retries
            .front()
            .is_some_and(|item| item.deadline <= now)
        {
            if let Some(item) = self.ordering.retries.pop_front() {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Dropping a message that no leader accepted within {} s", ORDERING_TIMEOUT.as_secs());
                expired_tickets.push(item.ticket);
            }
        }
        for ticket in expired_tickets {
            self.reply_unavailable(ticket, OUTCOME_UNKNOWN);
        }
        if let Some(leading) = &mut self.ordering.leading
            && let Some(handover) = &leading.handover
            && !self
                .ordering
                .updates
                .iter()
                .any(|update| update.key == handover.update)
        {
            leading.handover = None;
        }
    }

    /// Fails all pending submissions because the channel is stopping.
    pub(super) fn fail_all_pending(&mut self) {
        let ordering = &mut self.ordering;
        let mut tickets: Vec<Option<Ticket>> = Vec::new();
        tickets.extend(ordering.parked.drain(..).map(|(ticket, _)| Some(ticket)));
        for update in ordering.updates.drain(..) {
            tickets.extend(update.tickets.into_iter().map(Some));
        }
        tickets.extend(ordering.cutter.cut().into_iter().map(|item| item.ticket));
        tickets.extend(ordering.retries.drain(..).map(|item| item.ticket));
        for block in ordering.in_flight.drain(..) {
            tickets.extend(block.items.into_iter().map(|item| item.ticket));
        }
        for forwarding in std::mem::take(&mut ordering.forwards).into_values() {
            // Submitters that wait for a commit are failed below, through `waiting`.
            if let PendingForward::Normal(item) = forwarding
                && item.ack == Ack::Enqueued
            {
                tickets.push(item.ticket);
            }
        }
        tickets.extend(
            std::mem::take(&mut ordering.waiting)
                .into_tickets()
                .map(Some),
        );
        ordering.batch_deadline = None;
        for ticket in tickets {
            self.reply_unavailable(ticket, STOPPED);
        }
    }
}

/// Points each message at its copy inside the encoded block, so that the receive buffers can be
/// freed.
fn share_block_buffer(block: Bytes, items: &mut [AcceptedMessage]) {
    let block = Block::decode(block).expect("the bytes were just encoded from a block");
    for (item, copy) in items.iter_mut().zip(block.data.unwrap_or_default().data) {
        item.envelope =
            RawEnvelope::decode(copy).expect("the block data consists of valid envelopes");
    }
}
