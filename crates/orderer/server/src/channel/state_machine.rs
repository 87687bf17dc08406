//! The ordering protocol of one channel, as a deterministic state machine without I/O.
//!
//! A [`Channel`] takes events ([`Channel::handle`]) and the current time, and returns actions
//! ([`Channel::actions`]). The same events always produce the same actions. The driver must perform
//! the actions *in order*, also across calls. This ensures that a block is appended before its
//! submitters get a response, and that blocks are durable before the WAL discards their entries.
//!
//! A driver repeats these steps:
//!
//! 1. Wait for an event or for [`Channel::deadline`]. Offer submissions only while
//!    [`Channel::accepts_submissions`] is true.
//! 2. Call [`Channel::handle`] for every available event, and [`Channel::handle_time`] when time
//!    has passed.
//! 3. Call [`Channel::actions`] and perform the result. Send [`Event::Written`] when a write is
//!    durable.
//!
//! [`Channel`] only coordinates. It owns the Raft group, turns the group's `Ready` into actions,
//! and passes each event to the parts that the parent module lists. Start reading at
//! [`Channel::handle`] and [`Channel::actions`].

use std::time::Duration;

use bytes::Bytes;
use quorate_blockstore::StoredBlock;
use quorate_consensus::{
    CommittedEntry, CommittedKind, Group, GroupState, LogIndex, MembershipChange, RaftId, Ready,
    Role, Snapshot, Status, eraftpb,
};
use quorate_fabric::{BlockNumber, raftpb};
use quorate_runtime::tasks::error_chain;

use super::activity::ActivityTracker;
use super::assembly::{AssemblyError, Tip};
use super::chain::{AppendedBlock, ApplyError, Chain};
use super::committed::CommittedEntries;
use super::consenters::first_candidate;
use super::departure::Departure;
use super::events::{Action, Event, Halt, Now};
use super::eviction::EvictionSuspicion;
use super::failover::FastFailover;
use super::label::{Label, format_ids, log};
use super::messages::RaftMessages;
use super::ordering::{Context, Pipeline, ProposalLimit};
use super::outbox::Outbox;
use super::rollback::{Divergence, RollbackCheck};
use super::setup::{ChannelSetup, SetupError};
use super::snapshots::Snapshotter;
use super::status::{Gauges, RaftStatus};
use super::timing::Ticker;

/// The state machine of one channel on a consenter.
pub struct Channel {
    label: Label,
    now: Now,
    group: Group,
    /// The leader and this member's role, as Raft last reported them. They may have changed since.
    role: Role,
    halted: bool,
    /// The channel's counter metrics. The gauge fields are not kept current here:
    /// [`Channel::gauges`] fills them in the copy that it returns.
    counters: Gauges,
    outbox: Outbox,

    ticker: Ticker,
    messages: RaftMessages,
    activity: ActivityTracker,
    failover: FastFailover,
    eviction: EvictionSuspicion,
    rollback: RollbackCheck,
    departure: Departure,
    pipeline: Pipeline,
    committed: CommittedEntries,
    chain: Chain,
    snapshotter: Snapshotter,
}

impl Channel {
    /// Creates the state machine at time `now`. The first [`Channel::actions`] configure the
    /// transport and publish the initial [`View`](super::View).
    ///
    /// # Errors
    /// Returns an error if the Raft options are invalid, or if the consenter set cannot be derived
    /// from the newest block.
    pub fn new(setup: ChannelSetup, now: Now) -> Result<Self, SetupError> {
        let label = Label::new(setup.config.channel_id(), setup.raft_id);
        let chain = Chain::new(label.clone(), &setup)?;
        let timing = chain.timing();
        let is_first_candidate = setup.is_new_group
            && first_candidate(label.channel(), chain.consenters().count()) == setup.raft_id;
        if is_first_candidate {
            log!(info, label, "This node is picked to start campaign");
        }
        let group = setup.group;
        let status = group.status();
        let is_sole_member = matches!(&status.members[..], [only] if only.id == setup.raft_id);
        let mut channel = Self {
            now,
            group,
            role: Role { leader: RaftId::NONE, state: GroupState::Follower },
            halted: false,
            counters: Gauges::default(),
            outbox: Outbox::default(),
            ticker: Ticker::new(timing, now.monotonic, is_first_candidate || is_sole_member),
            messages: RaftMessages::new(label.clone()),
            activity: ActivityTracker::default(),
            failover: FastFailover::new(label.clone(), timing.heartbeat_interval()),
            eviction: EvictionSuspicion::new(
                label.clone(),
                setup.options.eviction_suspicion,
                timing.tick(),
                now.monotonic,
            ),
            rollback: RollbackCheck::new(chain.raft_index()),
            departure: Departure::new(label.clone(), timing),
            pipeline: Pipeline::new(chain.config().batch_size()),
            committed: CommittedEntries::new(status.applied),
            snapshotter: Snapshotter::new(
                label.clone(),
                setup.bytes_since_snapshot,
                setup.snapshot_block,
            ),
            chain,
            label,
        };
        let members = channel.chain.consenters().members();
        channel.outbox.push(Action::SetMembers(members));
        channel.publish_view();
        // The WAL may hold a snapshot whose blocks were not fetched before the last shutdown.
        if let Some(snapshot) = channel.group.snapshot().cloned() {
            channel.apply_snapshot(&snapshot);
        }
        channel.campaign_if_alone();
        Ok(channel)
    }

    /// Returns the leader's Raft ID, or [`RaftId::NONE`] if no leader is known.
    pub fn leader(&self) -> RaftId {
        self.role.leader
    }

    /// Returns the number and hash of the newest block that was issued for writing to the ledger.
    pub(super) fn tip(&self) -> Tip {
        self.chain.tip()
    }

    /// Returns whether this orderer lost the channel's WAL and no leader has restored the entries
    /// yet.
    pub(super) fn is_recovering(&self) -> bool {
        self.group.is_recovering()
    }

    /// Returns how this orderer's history differs from that of other consenters, if it does.
    pub fn divergence(&self) -> Option<Divergence> {
        self.rollback.divergence()
    }

    pub(super) fn is_halted(&self) -> bool {
        self.halted
    }

    /// Returns whether the channel has a leader and, at the last tick, no member was known to lag.
    /// Heartbeats then only prove liveness, so they can wait until the next tick.
    pub(super) fn is_quiescent(&self) -> bool {
        self.ticker.is_quiescent() && self.role.leader != RaftId::NONE
    }

    /// Returns the current values of the channel's metrics.
    pub fn gauges(&self) -> Gauges {
        Gauges {
            cluster_size: u64::try_from(self.chain.consenters().count()).unwrap_or(u64::MAX),
            is_leader: self.role.state == GroupState::Leader,
            active_nodes: u64::try_from(self.activity.active().len()).unwrap_or(u64::MAX),
            committed_block_number: self.tip().number.0,
            snapshot_block_number: self.snapshotter.newest_block().0,
            ..self.counters
        }
    }

    /// Takes the times that batches took to fill, for the batches cut since the last call.
    pub(super) fn fill_durations(&mut self) -> Vec<Duration> {
        self.pipeline.take_fill_durations()
    }

    /// Returns the status of the channel's Raft group.
    pub fn raft_status(&self) -> RaftStatus {
        RaftStatus {
            status: self.group.status(),
            can_vote: self.group.can_vote(),
            active: self.activity.active().to_vec(),
            consenters: self.chain.consenters().members(),
            snapshot_block: self.snapshotter.newest_block(),
            progress: None,
        }
    }

    /// Returns the last monotonic time at which the previous leader was known to be running.
    pub(super) fn previous_leader_end(&self) -> Duration {
        self.failover.previous_leader_end()
    }

    /// Returns whether a snapshot would free more than `bytes` bytes of the WAL.
    pub(super) fn wal_usage_exceeds(&self, bytes: u64) -> bool {
        let snapshot = self.group.snapshot();
        let covered = snapshot.map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        self.snapshotter.bytes_since_snapshot() > bytes
            && !self.committed.is_catching_up()
            && self.committed.applied() > covered
    }

    /// Returns whether the channel can take more messages to order now. Otherwise they stay queued,
    /// which applies backpressure to clients.
    pub fn accepts_submissions(&self) -> bool {
        // A halted channel accepts submissions so that they can be rejected.
        self.halted || self.pipeline.has_room(self.proposal_limit()) && !self.awaits_successor()
    }

    /// Returns whether a shutdown waits for another consenter to become the leader.
    fn awaits_successor(&self) -> bool {
        self.departure.is_shutting_down() && !self.departure.is_transfer_done(self.role.leader)
    }

    /// Returns whether a [graceful shutdown](Event::PrepareShutdown) is complete: leadership has
    /// moved to another consenter, if one is available, and no accepted message is pending.
    pub fn is_ready_for_shutdown(&self) -> bool {
        self.halted || self.departure.is_transfer_done(self.role.leader) && self.pipeline.is_idle()
    }

    /// Returns the monotonic time by which [`Channel::handle_time`] must be called.
    pub fn deadline(&self) -> Duration {
        let others =
            [self.pipeline.batch_deadline(), self.departure.deadline(), self.failover.deadline()];
        let running = others.into_iter().flatten();
        running.fold(self.ticker.deadline(), Ord::min)
    }

    /// Passes an input to the channel's state machine. [`Channel::actions`] returns the resulting
    /// I/O. If the event was queued, `now` may be its arrival time.
    pub fn handle(&mut self, now: Now, event: Event) {
        self.now = Now { monotonic: now.monotonic.max(self.now.monotonic), ..now };
        if self.halted {
            return;
        }
        match event {
            Event::Submit(submissions) => self.with_pipeline(|pipeline, cx| {
                for (ticket, submission) in submissions {
                    pipeline.submit(ticket, submission, cx);
                }
            }),
            Event::Message { from, payload, metadata } => {
                self.on_message(from, &payload, &metadata)
            }
            Event::Written(number) => {
                self.group.persisted(number);
                while let Some(messages) = self.messages.release(number) {
                    self.send(messages);
                }
            }
            Event::Forwarded(id, result) => {
                self.with_pipeline(|pipeline, cx| pipeline.on_forward_result(id, result, cx));
            }
            Event::BlocksFetched(blocks) => self.on_blocks_fetched(blocks),
            // A leader replicates all changes, so these reports do not matter while there is one.
            Event::Evicted(_) | Event::StillMember(_) | Event::RejectedAsNonMember
                if self.role.leader != RaftId::NONE => {}
            Event::Evicted(number) => {
                log!(
                    warn,
                    self.label,
                    "Detected our own eviction from the channel in block [{number}]"
                );
                self.halt(Halt::Evicted(number));
            }
            Event::StillMember(number) => self.on_membership_confirmed(number),
            Event::RejectedAsNonMember => self.on_rejected_as_non_member(),
            Event::WalTooLarge(newest) => self.force_snapshot(&newest),
            Event::PeerUnreachable(consenter) => {
                self.failover.on_unreachable(consenter);
                self.with_pipeline(|pipeline, cx| pipeline.on_unreachable(consenter, cx));
            }
            Event::StaleCertificates(ids) => self.activity.set_excluded(ids),
            Event::Forked { number, stored, committed } => {
                self.fail(error_chain(&ApplyError::Fork {
                    number,
                    stored,
                    committed: committed.to_vec(),
                }))
            }
            Event::PrepareShutdown => self.prepare_shutdown(),
        }
    }

    /// Advances time, which runs Raft ticks and batch timeouts that are due. Calling this early is
    /// harmless.
    pub fn handle_time(&mut self, now: Now) {
        self.now = now;
        if self.halted {
            return;
        }
        let now = now.monotonic;
        if self.pipeline.batch_deadline().is_some_and(|end| end <= now) {
            self.with_pipeline(Pipeline::on_batch_timeout);
        }
        let group = &mut self.group;
        self.departure.run_timers(now, self.role, &self.activity, group);
        self.failover.run_timers(now, self.chain.consenters().ids(), group);
        if let Some(status) = self.ticker.tick_if_due(now, group) {
            self.on_tick(&status);
        }
    }

    /// Returns the I/O, such as WAL writes and sends, that the caller must now perform in order.
    pub fn actions(&mut self) -> Vec<Action> {
        self.pump();
        while self.has_more_actions() {
            self.pump();
        }
        self.outbox.take()
    }

    /// Returns the network and disk I/O that the caller can start before committed blocks are
    /// signed, so that it overlaps with signing. If [`Channel::has_more_actions`] is then true,
    /// call [`Channel::actions`] before submitting more.
    pub(super) fn urgent_actions(&mut self) -> Vec<Action> {
        self.pump();
        self.outbox.take()
    }

    pub(super) fn has_more_actions(&self) -> bool {
        self.committed.has_deferred()
    }

    // ---- events and timers ----

    fn on_tick(&mut self, status: &Status) {
        let now = self.now.monotonic;
        self.rollback.tick(now, status, self.chain.raft_index(), &self.label);
        let awaited = self.group.probe_term(self.chain.consenters().ids());
        if !awaited.is_empty() || status.members.is_empty() {
            self.eviction.on_not_admitted(now, awaited);
        }
        let previous = self.activity.active().to_vec();
        if let Some(active) = self.activity.observe(status) {
            log!(debug, self.label, "Current active nodes in cluster are: {}", format_ids(active));
        }
        if previous != self.activity.active() {
            self.publish_view();
        }
        self.eviction.tick(now, &mut self.group, &mut self.outbox);
        if self.departure.tick() {
            self.halt_after_removal();
        } else {
            self.with_pipeline(Pipeline::tick);
        }
    }

    fn on_message(&mut self, from: RaftId, payload: &Bytes, metadata: &Bytes) {
        let Some(message) = self.messages.decode(from, payload) else {
            return;
        };
        if RaftId(message.to) != self.label.raft_id() {
            log!(
                warn,
                self.label,
                "Received msg to {}, my ID is probably wrong due to out of date, cowardly halting",
                message.to
            );
            return self.halt(Halt::WrongId(RaftId(message.to)));
        }
        let now = self.now.monotonic;
        self.failover.observe(now, &message, &self.group, &mut self.outbox);
        self.rollback.on_message(&message, &self.group);
        self.messages.step(now, message, &mut self.group);
        if !metadata.is_empty() && from == self.role.leader {
            let previous = self.activity.active().to_vec();
            match self.activity.update_from_leader(metadata) {
                // The leader resends an unchanged active set every few ticks.
                Ok(active) if *active == previous => {}
                Ok(active) => {
                    log!(info, self.label, "Store ActiveNodes {}", format_ids(active));
                    self.publish_view();
                }
                Err(error) => {
                    log!(warn, self.label, "Cannot decode the leader's cluster metadata: {error}")
                }
            }
        }
    }

    fn on_rejected_as_non_member(&mut self) {
        if self.is_consenter() {
            return self.eviction.on_rejected(self.now.monotonic);
        }
        // The ledger has the block that removes this orderer, and the rejection shows that the
        // membership change is committed.
        log!(info, self.label, "This node is being removed from replica set");
        self.halt(Halt::Removed);
    }

    /// Handles the confirmation that configuration block `number` lists this orderer, and fetches
    /// that block if the ledger lacks it.
    ///
    /// Consenters may have been added while this orderer was down. Their messages are rejected
    /// until the ledger has the blocks that list them.
    fn on_membership_confirmed(&mut self, number: BlockNumber) {
        log!(
            info,
            self.label,
            "Cannot confirm our own eviction from the channel, our certificate was found in \
             config block with sequence {number}"
        );
        if number > self.tip().number && !self.committed.is_catching_up() {
            self.fetch_up_to(number);
        }
    }

    /// Takes a snapshot before `SnapshotIntervalSize` is reached, to shrink the shared WAL.
    fn force_snapshot(&mut self, newest: &StoredBlock) {
        let number = newest.number();
        let index = self.committed.applied();
        if number == self.tip().number && self.wal_usage_exceeds(0) {
            log!(
                info,
                self.label,
                "The WAL is too large, taking snapshot at block [{number}] (index: {index}) after \
                 {} bytes",
                self.snapshotter.bytes_since_snapshot()
            );
            self.take_snapshot(index, newest.encoded().clone());
        }
    }

    fn prepare_shutdown(&mut self) {
        if self.departure.is_shutting_down() {
            return;
        }
        self.departure.start_shutdown();
        if self.role.state == GroupState::Leader {
            // Cut the pending batch now. If the in-flight limit is reached, the batch goes to the
            // next leader.
            self.with_pipeline(Pipeline::on_batch_timeout);
            self.departure.transfer_leadership(self.now.monotonic, &self.activity, &mut self.group);
        }
    }

    // ---- Raft's `Ready` ----

    /// Applies the entries committed earlier, then turns Raft's output (`Ready`) into I/O actions
    /// until there is no more work or an entry is committed. After a commit, a leader proposes once
    /// more.
    fn pump(&mut self) {
        self.apply_deferred();
        while !self.committed.has_deferred() && self.process_ready() {}
        let limit = self.proposal_limit();
        if limit.committed > 0 && self.pipeline.can_order(limit) {
            // The committed blocks no longer count against `MaxInflightBlocks`.
            self.process_ready();
        }
    }

    /// Processes waiting messages and one `Ready` of the Raft group. Returns whether there was a
    /// `Ready`.
    fn process_ready(&mut self) -> bool {
        if self.halted {
            return false;
        }
        self.with_pipeline(Pipeline::process_pending);
        match self.group.ready() {
            Ok(Some(ready)) => {
                self.handle_ready(ready);
                true
            }
            Ok(None) => false,
            Err(error) => {
                self.fail(format!("the Raft group failed: {error}"));
                false
            }
        }
    }

    fn handle_ready(&mut self, ready: Ready) {
        if let Some(role) = ready.role {
            self.change_role(role);
        }
        self.send(ready.send);
        if let Some(snapshot) = &ready.snapshot {
            self.outbox.push(Action::SaveSnapshot(snapshot.clone()));
        }
        if let Some(write) = ready.write {
            self.outbox.push(Action::Persist { number: Some(ready.number), write });
            self.messages.hold(ready.number, ready.send_after_write);
        } else {
            self.send(ready.send_after_write);
        }
        if let Some(snapshot) = ready.snapshot {
            self.apply_snapshot(&snapshot);
        }
        self.committed.defer(ready.committed);
    }

    fn change_role(&mut self, role: Role) {
        let now = self.now.monotonic;
        let previous = std::mem::replace(&mut self.role, role);
        if previous.leader != role.leader {
            log!(info, self.label, "Raft leader changed: {} -> {}", previous.leader, role.leader);
            self.counters.leader_changes += 1;
            self.outbox.push(Action::PublishLeader(role.leader));
            self.failover.on_leader_changed(now, role.leader, &mut self.outbox);
            self.pipeline.on_leader_changed(now, role.leader);
        }
        if role.leader == RaftId::NONE {
            self.eviction.on_no_leader(now, self.chain.consenters().count());
        } else {
            self.eviction.on_leader_known();
            self.ticker.on_leader_known();
        }
        let was_leader = previous.state == GroupState::Leader;
        let is_leader = role.state == GroupState::Leader;
        if was_leader && !is_leader {
            self.pipeline.stop_leading();
            if self.departure.is_stepping_down() {
                self.halt_after_removal();
            }
        }
        if is_leader && !was_leader {
            self.pipeline.start_leading(self.group.status().term);
        }
    }

    // ---- committed entries, snapshots and fetched blocks ----

    fn apply_deferred(&mut self) {
        let mut has_new_membership = false;
        for entry in self.committed.take_deferred() {
            if self.halted {
                return;
            }
            // During a catch-up, blocks must wait for the missing blocks before them. Membership
            // changes cannot wait, because Raft relies on them from this point.
            let is_membership = matches!(entry.kind, CommittedKind::MembershipChange { .. });
            has_new_membership |= is_membership;
            let term = entry.term;
            if is_membership || !self.committed.is_catching_up() {
                self.apply(entry);
            } else if let Some(last) = self.committed.buffer(entry, &mut self.group) {
                // The skipped entries may include the first of this leader's term, which must be
                // applied before the leader accepts requests.
                self.pipeline.on_entry_applied(term);
                self.fetch_up_to(last);
            }
        }
        if has_new_membership {
            self.campaign_if_alone();
        }
    }

    /// Starts an election if this is the only member, which need not wait for a timeout. Raft
    /// declines while a committed membership change is not applied.
    fn campaign_if_alone(&mut self) {
        let status = self.group.status();
        if matches!(&status.members[..], [only] if only.id == status.id) {
            self.group.campaign();
        }
    }

    fn apply(&mut self, CommittedEntry { index, term, kind }: CommittedEntry) {
        self.rollback.on_committed(index, &kind);
        match kind {
            CommittedKind::Empty => {}
            CommittedKind::Data(data) => self.apply_block(index, data),
            CommittedKind::MembershipChange { change, .. } => self.apply_membership(change),
        }
        if !self.halted {
            self.committed.mark_applied(index, &mut self.group);
            self.pipeline.on_entry_applied(term);
        }
    }

    fn apply_block(&mut self, index: LogIndex, data: Bytes) {
        let active = self.activity.active();
        let outbox = &mut self.outbox;
        let block = data.clone();
        match self.chain.append_committed(index, block, active, outbox) {
            Ok(Some(block)) => {
                self.on_block_appended(block);
                self.committed.mark_applied(index, &mut self.group);
                if self.snapshotter.count_entry(index, data.len(), &self.chain) {
                    self.take_snapshot(index, data);
                }
            }
            Ok(None) => {}
            Err(error @ ApplyError::Assembly(AssemblyError::Signature { .. })) => {
                self.halt(Halt::SigningFailed(error_chain(&error)));
            }
            Err(error) => self.fail(error_chain(&error)),
        }
    }

    fn on_block_appended(&mut self, block: AppendedBlock) {
        self.pipeline.on_block_committed(self.chain.tip(), &block.envelopes, &mut self.outbox);
        if let Some(members) = block.members {
            self.outbox.push(Action::SetMembers(members));
            self.failover.watch_leader(&mut self.outbox);
        }
        if let Some(update) = block.update {
            self.with_pipeline(|pipeline, cx| {
                pipeline.on_update_committed(&update, block.membership, cx);
            });
        }
    }

    fn apply_membership(&mut self, change: MembershipChange) {
        let members = format_ids(&self.group.apply_membership(change));
        let (verb, id) = match change {
            MembershipChange::Add(id) => ("add", id),
            MembershipChange::Remove(id) => ("remove", id),
        };
        log!(
            info,
            self.label,
            "Applied config change to {verb} node {id}, current nodes in channel: {members}"
        );
        let consenters = self.chain.consenters();
        if change == MembershipChange::Remove(id) && !consenters.contains(id) {
            self.outbox.push(Action::SetMembers(consenters.members()));
            self.failover.watch_leader(&mut self.outbox);
        }
        self.pipeline.on_membership_applied(change);
        if change == MembershipChange::Remove(self.label.raft_id()) {
            log!(info, self.label, "This node is being removed from replica set");
            if self.role.state == GroupState::Leader {
                self.departure.step_down(&self.activity, &mut self.group);
            } else {
                self.halt_after_removal();
            }
        }
    }

    /// Applies a Raft snapshot, and starts to fetch the blocks that it covers and the ledger lacks.
    fn apply_snapshot(&mut self, snapshot: &Snapshot) {
        let number = match self.chain.check_snapshot(snapshot, &mut self.outbox) {
            Ok(number) => number,
            Err(error) => return self.fail(error_chain(&error)),
        };
        self.committed.skip_to(snapshot.index, &mut self.group);
        self.pipeline.on_entry_applied(snapshot.term);
        self.snapshotter.on_snapshot_applied(number, &self.chain);
        if number > self.tip().number {
            self.fetch_up_to(number);
        }
    }

    fn fetch_up_to(&mut self, last: BlockNumber) {
        self.committed.catch_up_to(last);
        let first = self.tip().number + 1;
        log!(
            info,
            self.label,
            "Catching up with snapshot taken at block [{last}], starting from block [{first}]"
        );
        self.outbox.push(Action::FetchBlocks { first, last });
    }

    fn on_blocks_fetched(&mut self, blocks: Vec<StoredBlock>) {
        let Some(last) = self.committed.catch_up_target() else {
            return;
        };
        for block in blocks {
            if block.number() <= self.tip().number || block.number() > last {
                // The block answers an earlier fetch that has been superseded.
                continue;
            }
            let active = self.activity.active();
            match self.chain.append_fetched(block, active, &mut self.outbox) {
                Ok(block) => self.on_block_appended(block),
                Err(error) => return self.fail(error_chain(&error)),
            }
        }
        let newest = self.tip().number;
        let Some(buffered) = self.committed.finish_catch_up(newest) else {
            return;
        };
        log!(
            info,
            self.label,
            "Finished syncing with cluster up to and including block [{newest}]"
        );
        for entry in buffered {
            if self.halted {
                return;
            }
            self.apply(entry);
        }
    }

    // ---- shared steps ----

    /// Runs a step of message ordering with the channel state that the step needs.
    fn with_pipeline(&mut self, call: impl FnOnce(&mut Pipeline, &mut Context<'_>)) {
        let mut context = Context {
            limit: self.proposal_limit(),
            label: &self.label,
            now: self.now,
            leader: self.role.leader,
            expects_leader_soon: self.failover.is_in_progress() || self.departure.is_transferring(),
            is_shutting_down: self.departure.is_shutting_down(),
            is_catching_up: self.committed.is_catching_up(),
            applied: self.committed.applied(),
            chain: &self.chain,
            activity: &self.activity,
            group: &mut self.group,
            counters: &mut self.counters,
            outbox: &mut self.outbox,
        };
        call(&mut self.pipeline, &mut context);
    }

    fn proposal_limit(&self) -> ProposalLimit {
        let max_uncommitted = if self.departure.is_transferring() {
            0
        } else {
            usize::try_from(self.chain.options().max_inflight_blocks).unwrap_or(usize::MAX)
        };
        ProposalLimit { max_uncommitted, committed: self.committed.deferred_block_count() }
    }

    fn is_consenter(&self) -> bool {
        self.chain.consenters().contains(self.label.raft_id())
    }

    /// Encodes and sends Raft `messages`, attaching the list of active consenters where it is due.
    fn send(&mut self, messages: Vec<eraftpb::Message>) {
        for message in messages {
            let to = RaftId(message.to);
            self.outbox.push(Action::Send {
                to,
                payload: raftpb::encode_message_chunks(&message),
                metadata: self.activity.take_metadata(to),
            });
            if message.msg_type == eraftpb::MessageType::MsgSnapshot {
                // The transport does not confirm delivery, so report success. If the snapshot was
                // lost, the follower rejects the next append and Raft sends a snapshot again.
                self.group.report_snapshot(to, true);
            }
        }
    }

    /// Takes a Raft snapshot at log index `index`, whose `data` is the newest block.
    fn take_snapshot(&mut self, index: LogIndex, data: Bytes) {
        let number = self.tip().number;
        let group = &mut self.group;
        let outbox = &mut self.outbox;
        self.snapshotter.take(index, number, data, group, outbox);
    }

    fn publish_view(&mut self) {
        self.chain.publish_view(self.activity.active(), &mut self.outbox);
    }

    /// Halts the channel after the removal of this orderer from the Raft group was committed.
    fn halt_after_removal(&mut self) {
        // On `Halt::Removed` the registrar discards the Raft state, and it starts a fresh group if
        // the ledger still lists this orderer as a consenter. So if the block that removes this
        // orderer is among the missing blocks, it must be fetched first.
        self.halt(match self.committed.last_missing_block() {
            Some(last) if self.is_consenter() => Halt::Evicted(last),
            _ => Halt::Removed,
        });
    }

    fn fail(&mut self, reason: String) {
        log!(error, self.label, "Stopping the channel: {reason}");
        self.halt(Halt::Failed(reason));
    }

    fn halt(&mut self, halt: Halt) {
        if !self.halted {
            self.halted = true;
            self.pipeline.fail_all(&mut self.outbox);
            self.outbox.push(Action::Halt(halt));
        }
    }
}
