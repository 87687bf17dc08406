//! One member of a Raft group, as a state machine.
//!
//! Start reading at [`Group`], which documents the driver loop and recovery from WAL loss.
//! Submodules contain the constructors, message validation, the recovery protocol, the `raft`
//! crate's storage adapter, and the public input and output types.

mod bootstrap;
mod history;
mod member_state;
mod recovery;
mod store;
mod validation;
mod values;

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use self::history::HistoryCheck;
pub use self::member_state::MemberState;
use self::recovery::{TermProbe, is_term_probe};
pub use self::store::MAX_CACHED_BYTES;
use self::store::RaftStorage;
pub use self::validation::{MAX_ENTRY_BYTES, MAX_MEMBERS, MessageError};
pub use self::values::{
    CommittedEntry, CommittedKind, GroupError, GroupState, MemberProgress, Options, Ready, Role,
    Status,
};
use crate::logger::LOG_TARGET;
use crate::membership::{self, EntryError, MembershipChange};
use crate::wal::{Compaction, RecoveryState, Snapshot, WalError, WalWrite};
use crate::{GroupId, LogIndex, RaftId, Term};

/// The number of Raft log entries kept before a snapshot's index, so that slightly lagging
/// followers can catch up without receiving the snapshot.
pub const CATCH_UP_ENTRIES: u64 = 4;

/// The number of election timeouts for which a joining member abstains from elections, unless it
/// catches up sooner.
pub const JOIN_ABSTAIN_TIMEOUTS: usize = 2;

/// The maximum size, in bytes, of the committed entries in one [`Ready`]. A single larger entry is
/// delivered on its own.
pub const MAX_COMMITTED_BYTES: u64 = 16 << 20;

/// One member of a Raft group.
///
/// # Driver loop
///
/// Pass inputs to the group with [`Group::tick`], [`Group::step`], [`Group::propose`],
/// [`Group::persisted`] and similar methods. After each input, call [`Group::ready`] until it
/// returns `None`, and process each [`Ready`]:
///
/// 1. Send the messages in `send` immediately. A leader replicates entries in parallel with writing
///    them to its own disk.
/// 2. Append `write` to the [`Wal`](crate::Wal). Once it is durable, call [`Group::persisted`],
///    then send `send_after_write`, whose messages depend on that write. The writes of one group
///    become durable in order.
/// 3. Apply `snapshot`, then `committed`, in order. This need not wait until `write` is durable.
///    Call [`Group::apply_membership`] for every membership change, and [`Group::applied`] when
///    done.
///
/// A group has no clock: the caller chooses the tick interval. Its only I/O is reading uncached
/// entries through [`EntryReader`](crate::EntryReader).
///
/// # Recovery from WAL loss
///
/// A member that has lost its WAL must not contradict the votes and acknowledgements that it sent
/// earlier. Every group therefore starts by recording its existence in the WAL. If a group that had
/// started is missing from the WAL, the caller uses [`Group::rejoin_after_wal_loss`]. The
/// recovering member follows no leader until it has learned the current term from the other members
/// ([`Group::probe_term`]). It abstains from elections until it has all entries that the current
/// leader has committed, including one from the leader's own term, and therefore every entry that
/// was ever committed.
///
/// A joining member ([`Group::join`]) cannot determine whether it is new or has lost all its data.
/// It abstains from elections for [`JOIN_ABSTAIN_TIMEOUTS`] election timeouts, or until it has
/// caught up. If a leader relies on entries that this member does not have, the WAL was lost, and
/// [`Group::step`] returns [`GroupError::WalLost`]. The member notifies the leader, which resends
/// the entries.
///
/// A founding member that has lost all its data looks like a member of a new group.
/// [`Group::create_or_rejoin`] therefore asks the other members whether the group has history.
pub struct Group {
    id: GroupId,
    options: Options,
    node: RawNode<RaftStorage>,
    recovery_state: RecoveryState,
    /// Whether this member's status (normal, joining or recovering from WAL loss) has changed and
    /// still has to be written to the WAL.
    recovery_state_changed: bool,
    /// The remaining ticks for which a joining member abstains from elections.
    abstain_ticks: usize,
    /// The requests with which a member that lost its WAL asks the others for the current term. Set
    /// until it has learned the term.
    term_probe: Option<TermProbe>,
    /// The responses so far to the question whether this member is new. Used only in the state
    /// [`RecoveryState::Bootstrapping`].
    history_check: HistoryCheck,
    /// The group's initial state, which must be its first write to the WAL.
    bootstrap_write: Option<WalWrite>,
    /// The sequence number of the most recent batch of work ([`Ready`]) returned to the caller.
    number: u64,
    /// The WAL writes that the caller was asked to make and that are not yet durable.
    pending_writes: VecDeque<PendingWrite>,
    /// Whether to start an election as soon as the pending WAL writes are durable.
    campaign_deferred: bool,
    /// The last index that the application had applied when the group was started.
    applied: LogIndex,
    /// The last committed index that was delivered to the application.
    last_delivered: LogIndex,
    /// The last index that the application has reported as applied since the group was started.
    last_applied: LogIndex,
    /// Membership changes that were delivered to the application but not yet passed to
    /// [`Group::apply_membership`].
    pending_changes: VecDeque<(LogIndex, MembershipChange)>,
    /// Each member set since the newest snapshot, with the index at which it took effect. Sorted by
    /// index and never empty.
    membership_history: VecDeque<(LogIndex, Vec<RaftId>)>,
    reported_role: Role,
    /// In deterministic tests, the seed for election timeouts and a counter of role changes.
    seed: Option<(u64, u64)>,
    failure: Option<WalError>,
}

struct PendingWrite {
    number: u64,
    /// The `raft` crate's number for the `Ready` that produced this WAL write, or `None` for the
    /// write of the group's initial state.
    raft_ready_number: Option<u64>,
    /// The index of the last log entry in this WAL write that no later write has replaced.
    last_index: LogIndex,
    /// The index of the snapshot that this write installs, if any.
    snapshot_index: Option<LogIndex>,
}

impl Group {
    /// Derives election timeouts from `seed` instead of the operating system's RNG, for
    /// deterministic tests.
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.seed = Some((seed, 0));
        self.apply_seeded_timeout();
        self
    }

    /// Returns the id under which this Raft group's state is stored in the shared WAL.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Advances the group's logical clock by one tick.
    pub fn tick(&mut self) {
        self.tick_history_check();
        if self.node.raft.state != StateRole::Leader {
            self.check_caught_up();
            if matches!(self.recovery_state, RecoveryState::Joining(_)) {
                self.abstain_ticks = self.abstain_ticks.saturating_sub(1);
                if self.abstain_ticks == 0 {
                    // No leader has shown evidence of earlier acknowledgements by this member, and
                    // the group may need its vote.
                    self.set_recovery_state(RecoveryState::Normal);
                }
            }
            if self.must_defer_campaign() || self.is_abstaining() {
                self.tick_without_campaigning();
                return;
            }
        }
        self.node.tick();
        self.apply_seeded_timeout();
    }

    /// Handles a tick for a member that must not campaign. The `raft` crate clears an unresponsive
    /// leader only by campaigning, so this method clears it after two election timeouts.
    fn tick_without_campaigning(&mut self) {
        let raft = &mut self.node.raft;
        if raft.leader_id == 0 {
            return;
        }
        raft.election_elapsed += 1;
        if raft.election_elapsed >= 2 * self.options.election_tick {
            self.clear_leader();
        }
    }

    /// Makes a follower treat its leader as lost, so that it grants votes without waiting for an
    /// election timeout.
    ///
    /// Call this when the leader is known by other means to have stopped. If the leader is still
    /// alive, its next message makes this member follow it again.
    pub fn clear_leader(&mut self) {
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Follower && raft.leader_id != 0 {
            let term = raft.term;
            raft.become_follower(term, 0);
            self.apply_seeded_timeout();
        }
    }

    /// Starts an election. Does nothing if this member is already the leader, is not a voter or
    /// must abstain from elections.
    pub fn campaign(&mut self) {
        // The `raft` crate lets a non-voter campaign on request, and panics if it wins.
        if !self.node.raft.promotable() || self.is_abstaining() {
            return;
        }
        if self.must_defer_campaign() {
            self.campaign_deferred = true;
            return;
        }
        // If the `raft` crate declines to campaign, it logs the reason.
        let _ = self.node.campaign();
        self.apply_seeded_timeout();
    }

    /// Processes a Raft message from another member.
    ///
    /// # Errors
    /// Returns [`GroupError::WalLost`] if the message proves that this member has lost its WAL,
    /// which should be reported to the operator. Any other error affects only this message.
    pub fn step(&mut self, mut message: Message) -> Result<(), GroupError> {
        let kind = message.get_msg_type();
        let from = RaftId(message.from);
        let rejection =
            |reason| Err(GroupError::InvalidMessage { from, kind: format!("{kind:?}"), reason });
        if let Err(reason) = validation::validate_message(self.options.id, &message) {
            return rejection(reason);
        }
        // Clear the fields that other Raft implementations do not support.
        message.request_snapshot = 0;
        message.commit_term = 0;
        message.priority = 0;
        message.deprecated_priority = 0;

        if self.step_history_check(&message) {
            return Ok(());
        }
        self.detect_wal_loss(&message)?;
        self.update_catch_up_target(&message);
        if self.term_probe.is_some() {
            self.step_while_probing(&message);
            return Ok(());
        }
        let raft = &self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        let last = raft.raft_log.last_index();
        match kind {
            MessageType::MsgAppendResponse
                if is_leader && message.reject && message.term == raft.term =>
            {
                let is_accepted = self.accept_append_rejection(&message);
                if !is_accepted {
                    return Ok(());
                }
            }
            MessageType::MsgAppendResponse
                if is_leader
                    && !message.reject
                    && message.term == raft.term
                    && message.index > last =>
            {
                return rejection(MessageError::Invalid(
                    "the message acknowledges entries that do not exist",
                ));
            }
            // The `raft` crate would panic when forwarding this message from a follower.
            MessageType::MsgTransferLeader if !is_leader => return Ok(()),
            MessageType::MsgTimeoutNow if self.must_defer_campaign() || self.is_abstaining() => {
                return Ok(());
            }
            // A recovering member that has learned the term may respond to term probes.
            _ if is_term_probe(&message) && self.is_recovering() => {}
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if self.is_abstaining() =>
            {
                tracing::info!(
                    target: LOG_TARGET,
                    channel = self.options.name,
                    node = self.options.id.0,
                    "ignored {kind:?} from {from}: this member abstains from elections until \
                     it has caught up"
                );
                return Ok(());
            }
            // Vote requests are sent only after pending entries are durable, so a response before
            // then cannot be valid.
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
                if self.has_unpersisted_entries() || !raft.promotable() =>
            {
                return Ok(());
            }
            _ => {}
        }
        let step_result = self.node.step(message);
        self.check_caught_up();
        self.apply_seeded_timeout();
        match step_result {
            Ok(()) => Ok(()),
            Err(raft::Error::StepPeerNotFound) => Err(GroupError::NotMember { from }),
            Err(_) => rejection(MessageError::Invalid("the Raft library rejected the message")),
        }
    }

    /// Proposes an entry. Only the leader accepts proposals, and followers do not forward them. The
    /// entry appears in [`Ready::committed`] once it is committed, but a new leader may drop it.
    pub fn propose(&mut self, data: Bytes) -> Result<(), GroupError> {
        self.append(Entry { data, ..Default::default() })
    }

    /// Proposes a membership change. Only the leader accepts the proposal, and only if all earlier
    /// changes have been applied.
    pub fn propose_membership(
        &mut self,
        change: MembershipChange,
        context: Bytes,
    ) -> Result<(), GroupError> {
        self.ensure_leader()?;
        if self.node.raft.has_pending_conf() {
            return Err(GroupError::MembershipPending);
        }
        if let MembershipChange::Remove(member) = change
            && self.node.store().members() == [member]
        {
            return Err(GroupError::LastMember(member));
        }
        let entry = membership::to_entry(change, &context);
        // An entry that cannot be applied would stop the group once it is committed.
        membership::change_in(&entry).map_err(GroupError::InvalidMembershipChange)?;
        self.append(entry)
    }

    fn append(&mut self, entry: Entry) -> Result<(), GroupError> {
        self.ensure_leader()?;
        if entry.data.len() > MAX_ENTRY_BYTES {
            return Err(GroupError::TooLarge { bytes: entry.data.len() });
        }
        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.options.id.0,
            entries: vec![entry].into(),
            ..Default::default()
        };
        self.node.step(message).map_err(|_| GroupError::Transferring)
    }

    fn ensure_leader(&self) -> Result<(), GroupError> {
        if self.node.raft.state == StateRole::Leader {
            Ok(())
        } else {
            Err(GroupError::NotLeader {
                id: self.options.id,
                leader: RaftId(self.node.raft.leader_id),
            })
        }
    }

    /// Requests that the current leader, which may be another member, transfers leadership to
    /// member `to`. A successful transfer appears as a change of [`Role`].
    pub fn transfer_leader(&mut self, to: RaftId) {
        self.node.transfer_leader(to.0);
    }

    /// Reports that a message to member `to` could not be sent.
    pub fn report_unreachable(&mut self, to: RaftId) {
        self.node.report_unreachable(to.0);
    }

    /// Reports whether a snapshot message was successfully sent to member `to`. Call this for every
    /// snapshot message, or replication to that member stalls.
    pub fn report_snapshot(&mut self, to: RaftId, sent: bool) {
        let status = if sent { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(to.0, status);
    }

    /// Returns the next batch of work for the caller, if any. After each input, call this until it
    /// returns `None`.
    ///
    /// # Errors
    /// Returns an error if entries cannot be read back from the WAL. The error is fatal, and the
    /// group must not be used again.
    pub fn ready(&mut self) -> Result<Option<Ready>, GroupError> {
        self.check_wal_failure()?;
        if let Some(bootstrap_write) = self.bootstrap_write.take() {
            let number = self.next_number();
            self.pending_writes.push_back(PendingWrite {
                number,
                raft_ready_number: None,
                last_index: last_index(&bootstrap_write.entries),
                snapshot_index: None,
            });
            return Ok(Some(Ready { number, write: Some(bootstrap_write), ..Default::default() }));
        }
        // The group must not vote, acknowledge or apply anything until its bootstrap write is
        // durable.
        let awaits_first_write =
            self.pending_writes.front().is_some_and(|write| write.raft_ready_number.is_none());
        if awaits_first_write || (!self.node.has_ready() && !self.recovery_state_changed) {
            return Ok(None);
        }
        let mut raft = self.node.ready();
        // Building the ready read committed entries from the WAL, which may have failed.
        self.check_wal_failure()?;

        let mut ready = Ready { number: self.next_number(), ..Default::default() };
        let installed = (!raft.snapshot().is_empty()).then(|| Snapshot::from(raft.snapshot()));
        let entries = raft.take_entries();
        ready.committed = raft
            .take_committed_entries()
            .into_iter()
            .map(committed)
            .collect::<Result<_, _>>()
            .map_err(|reason| GroupError::InvalidMessage {
                from: self.options.id,
                kind: "committed entry".to_owned(),
                reason: MessageError::Entry(reason),
            })?;
        let previous_change_count = self.pending_changes.len();
        for entry in &ready.committed {
            self.last_delivered = entry.index;
            if let CommittedKind::MembershipChange { change, .. } = &entry.kind {
                self.pending_changes.push_back((entry.index, *change));
            }
        }
        // Persist the commit index when a membership change commits, so that the change is still in
        // effect after a restart. Otherwise a new commit index alone needs no write, because it can
        // be learned again.
        let must_write = raft.must_sync()
            || self.recovery_state_changed
            || self.pending_changes.len() > previous_change_count;
        ready.send = coalesce_appends(
            filter_outgoing(raft.take_messages()),
            self.options.max_size_per_message,
        );
        ready.send_after_write = filter_outgoing(raft.take_persisted_messages());

        if let Some(snapshot) = &installed {
            self.node.mut_store().install(snapshot.clone());
            for write in &mut self.pending_writes {
                write.last_index = LogIndex::ZERO;
            }
            // The snapshot includes any membership changes that the application has not applied
            // yet.
            self.membership_history = VecDeque::from([(snapshot.index, snapshot.members.clone())]);
            self.last_delivered = snapshot.index;
        }
        if let Some(first) = entries.first() {
            for write in &mut self.pending_writes {
                write.last_index = write.last_index.min(LogIndex(first.index - 1));
            }
        }
        self.node.mut_store().append(&entries);
        self.node.mut_store().trim(self.last_delivered.0);
        let number = raft.number();
        self.node.advance_append_async(raft);

        if must_write {
            self.pending_writes.push_back(PendingWrite {
                number: ready.number,
                raft_ready_number: Some(number),
                last_index: last_index(&entries),
                snapshot_index: installed.as_ref().map(|snapshot| snapshot.index),
            });
            ready.write = Some(WalWrite {
                recovery_state: std::mem::take(&mut self.recovery_state_changed)
                    .then_some(self.recovery_state),
                install: installed.clone(),
                entries,
                hard_state: Some(self.node.raft.hard_state()),
                compact: None,
            });
        } else if self.pending_writes.is_empty() {
            self.node.on_persist_ready(number);
            ready.send.append(&mut ready.send_after_write);
        } else if !ready.send_after_write.is_empty() {
            // These messages may depend on an earlier pending write, so queue an empty write behind
            // it.
            self.pending_writes.push_back(PendingWrite {
                number: ready.number,
                raft_ready_number: Some(number),
                last_index: LogIndex::ZERO,
                snapshot_index: None,
            });
            ready.write = Some(WalWrite::default());
        }
        ready.snapshot = installed;
        let role = self.role();
        ready.role = (role != self.reported_role).then_some(role);
        self.reported_role = role;
        Ok(Some(ready))
    }

    /// Reports that the WAL writes of the work batch ([`Ready`]) with this number and of all
    /// earlier batches are durable.
    pub fn persisted(&mut self, number: u64) {
        let mut raft = None;
        let mut last = LogIndex::ZERO;
        let mut installed = None;
        while let Some(write) = self.pending_writes.pop_front_if(|write| write.number <= number) {
            raft = write.raft_ready_number.or(raft);
            installed = write.snapshot_index.or(installed);
            // Installing a snapshot discards the entries of earlier writes.
            last = if write.snapshot_index.is_some() {
                write.last_index
            } else {
                last.max(write.last_index)
            };
        }
        if let Some(number) = raft {
            self.node.on_persist_ready(number);
        }
        self.node.mut_store().mark_durable(last.0);
        self.node.mut_store().trim(self.last_delivered.0);
        if let Some(index) = installed {
            // The `raft` crate adopted the snapshot's members on receipt, and has no older entries
            // to apply.
            self.advance_raft_applied(index);
        }
        self.advance_raft_applied(self.last_applied);
        self.check_caught_up();
        if self.campaign_deferred && !self.must_defer_campaign() {
            self.campaign_deferred = false;
            self.campaign();
        }
    }

    /// Reports that the application has applied all entries up to and including `index`.
    pub fn applied(&mut self, index: LogIndex) {
        self.last_applied = self.last_applied.max(index.min(self.last_delivered));
        self.advance_raft_applied(self.last_applied);
    }

    fn advance_raft_applied(&mut self, index: LogIndex) {
        let log = &self.node.raft.raft_log;
        let index = index.0.min(log.committed).min(log.persisted);
        if index > log.applied {
            self.node.advance_apply_to(index);
        }
    }

    /// Applies a committed membership change and returns the new member ids in ascending order.
    ///
    /// # Panics
    ///
    /// Panics unless `change` is the next membership change delivered in a [`Ready`]. Continuing
    /// with a member set that differs from the rest of the group would be unsafe.
    pub fn apply_membership(&mut self, change: MembershipChange) -> Vec<RaftId> {
        let (index, expected) = self
            .pending_changes
            .pop_front()
            .expect("each committed membership change is applied exactly once");
        assert_eq!(change, expected, "membership changes must be applied in commit order");
        let oldest = self.membership_history.front();
        if oldest.is_some_and(|&(snapshot_index, _)| index <= snapshot_index) {
            return self.node.store().members().to_vec();
        }
        match self.node.apply_conf_change(&membership::to_raft(change)) {
            Ok(state) => {
                let mut members: Vec<_> = state.voters.into_iter().map(RaftId).collect();
                members.sort_unstable();
                self.node.mut_store().set_members(members.clone());
                self.membership_history.push_back((index, members));
            }
            Err(error) => tracing::error!(
                target: LOG_TARGET,
                channel = self.options.name,
                node = self.options.id.0,
                "cannot apply the committed membership change {change:?} at index {index}: \
                 {error}"
            ),
        }
        let members = self.node.store().members().to_vec();
        if self.node.raft.state != StateRole::Follower && !members.contains(&self.options.id) {
            // Step down. Otherwise the `raft` crate would keep leading or campaigning after this
            // member's removal, and then fail.
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, 0);
            self.apply_seeded_timeout();
        }
        members
    }

    /// Compacts the log by replacing the entries up to `index`, which must be applied, with a
    /// snapshot that contains `data`. The last [`CATCH_UP_ENTRIES`] entries are kept for slightly
    /// lagging followers.
    ///
    /// Append the returned write to the WAL before the next call to [`Group::ready`]. Its
    /// completion need not be reported to the group.
    ///
    /// Taking a snapshot right after a membership change lets a new member start with the current
    /// member set.
    pub fn take_snapshot(&mut self, index: LogIndex, data: Bytes) -> Result<WalWrite, GroupError> {
        let applied = LogIndex(self.node.raft.raft_log.applied);
        let store = self.node.store();
        let previous = store.newest_snapshot().map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        let rejection = GroupError::InvalidSnapshotIndex { index, applied, previous };
        if data.len() > MAX_ENTRY_BYTES {
            return Err(GroupError::TooLarge { bytes: data.len() });
        }
        if index > applied || index <= previous {
            return Err(rejection);
        }
        let term = store.term_of(index.0).map(Term).ok_or(rejection)?;
        let history = &mut self.membership_history;
        while history.get(1).is_some_and(|&(since, _)| since <= index) {
            history.pop_front();
        }
        let (since, members) = history.front_mut().expect("the membership history is never empty");
        *since = index;
        let snapshot = Snapshot { index, term, members: members.clone(), data };
        let store = self.node.mut_store();
        let keep_from = (index.0 + 1).saturating_sub(CATCH_UP_ENTRIES);
        store.compact(snapshot.clone(), keep_from);
        let compact =
            Compaction { snapshot, keep_from: store.first_index(), prev_term: store.prev_term() };
        Ok(WalWrite { compact: Some(compact), ..Default::default() })
    }

    /// Returns the group's newest snapshot, if any.
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.node.store().newest_snapshot()
    }

    /// Returns this member's role, term, log indexes and view of the other members.
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        let store = self.node.store();
        let is_leader = raft.state == StateRole::Leader;
        let member = |&id: &RaftId| {
            let progress = raft.prs().get(id.0).filter(|_| is_leader);
            let is_active = progress.is_some_and(|progress| progress.recent_active);
            MemberProgress {
                id,
                matched: LogIndex(progress.map_or(0, |progress| progress.matched)),
                next: LogIndex(progress.map_or(0, |progress| progress.next_idx)),
                recent_active: is_active || id == self.options.id,
            }
        };
        Status {
            id: self.options.id,
            role: self.role(),
            term: Term(raft.term),
            commit: LogIndex(raft.raft_log.committed),
            applied: self.applied.max(self.last_applied),
            first: LogIndex(store.first_index()),
            last: LogIndex(raft.raft_log.last_index()),
            members: store.members().iter().map(member).collect(),
        }
    }

    /// Returns the current term and its leader, which is [`RaftId::NONE`] if no leader is known.
    pub fn term_and_leader(&self) -> (Term, RaftId) {
        (Term(self.node.raft.term), RaftId(self.node.raft.leader_id))
    }

    /// Returns whether `request` is a vote or pre-vote request from a candidate whose log is behind
    /// this member's log. Such a candidate cannot get this member's vote.
    pub fn is_ahead_of_candidate(&self, request: &Message) -> bool {
        let is_vote_request = matches!(
            request.get_msg_type(),
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote
        );
        let log = &self.node.raft.raft_log;
        is_vote_request
            && !is_term_probe(request)
            && !log.is_up_to_date(request.index, request.log_term)
    }

    /// Returns the first committed index at which `message` shows that a current leader has another
    /// entry than this member. That is possible only if members were rolled back.
    pub fn contradicted_index(&self, message: &Message) -> Option<LogIndex> {
        let raft = &self.node.raft;
        let log = &raft.raft_log;
        if message.msg_type != MessageType::MsgAppend || message.term < raft.term {
            return None;
        }
        // The `raft` crate reports term 0 for a compacted entry.
        let differs = |&(index, term): &(u64, u64)| {
            index <= log.committed && log.term(index).is_ok_and(|own| own != 0 && own != term)
        };
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        let mut shown = [(message.index, message.log_term)].into_iter().chain(entries);
        shown.find(differs).map(|(index, _)| LogIndex(index))
    }

    /// Returns whether `response` proves that a follower has committed an entry that this leader
    /// lacks. Such a follower cannot append the leader's entries.
    ///
    /// Fabric's orderer sends no commit index in responses, so the result is `false` for it.
    pub fn is_from_diverged_follower(&self, response: &Message) -> bool {
        let raft = &self.node.raft;
        let rejects_committed = response.reject && (1..=response.commit).contains(&response.index);
        response.msg_type == MessageType::MsgAppendResponse
            && raft.state == StateRole::Leader
            && response.term == raft.term
            && (rejects_committed || response.commit > raft.raft_log.last_index())
    }

    fn role(&self) -> Role {
        let raft = &self.node.raft;
        Role {
            leader: RaftId(raft.leader_id),
            state: match raft.state {
                StateRole::Follower => GroupState::Follower,
                StateRole::PreCandidate => GroupState::PreCandidate,
                StateRole::Candidate => GroupState::Candidate,
                StateRole::Leader => GroupState::Leader,
            },
        }
    }

    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn check_wal_failure(&mut self) -> Result<(), GroupError> {
        if self.failure.is_none() {
            self.failure = self.node.store().take_failure();
        }
        self.failure.clone().map_or(Ok(()), |failure| Err(GroupError::Wal(failure)))
    }

    /// Returns whether a campaign must wait for pending writes.
    ///
    /// The `raft` crate assumes that all data is durable before a campaign. In a larger group this
    /// holds because vote requests wait for the disk, but a single voter elects itself immediately.
    /// Also, while a snapshot is being installed, the crate would read entries that the snapshot
    /// has replaced.
    fn must_defer_campaign(&self) -> bool {
        // Use the `raft` crate's voter set, because an incoming snapshot changes it before the
        // store is updated.
        let voters = self.node.raft.prs().conf().voters().ids();
        let is_sole_voter = voters.iter().all(|id| RaftId(id) == self.options.id);
        let has_pending_data = self.bootstrap_write.is_some()
            || !self.pending_writes.is_empty()
            || self.has_unpersisted_entries();
        let installs_snapshot = |write: &PendingWrite| write.snapshot_index.is_some();
        (is_sole_voter && has_pending_data) || self.pending_writes.iter().any(installs_snapshot)
    }

    fn has_unpersisted_entries(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted != log.last_index()
            || self
                .pending_writes
                .iter()
                .any(|write| write.last_index > LogIndex::ZERO || write.snapshot_index.is_some())
    }

    /// If a seed is set, replaces the `raft` crate's random election timeout with one derived from
    /// the seed and the member's state.
    fn apply_seeded_timeout(&mut self) {
        let role = self.role();
        let raft = &mut self.node.raft;
        let Some((seed, role_changes)) = &mut self.seed else {
            return;
        };
        if role != self.reported_role {
            *role_changes += 1;
        }
        let mixed = *seed ^ raft.id.rotate_left(32) ^ raft.term.rotate_left(16) ^ *role_changes;
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(mixed);
        let ticks = self.options.election_tick;
        raft.set_randomized_election_timeout(rng.random_range(ticks..2 * ticks));
    }
}

fn last_index(entries: &[Entry]) -> LogIndex {
    LogIndex(entries.last().map_or(0, |entry| entry.index))
}

impl From<&raft::eraftpb::Snapshot> for Snapshot {
    fn from(snapshot: &raft::eraftpb::Snapshot) -> Self {
        let metadata = snapshot.get_metadata();
        let voters = &metadata.get_conf_state().voters;
        let mut members: Vec<_> = voters.iter().copied().map(RaftId).collect();
        members.sort_unstable();
        Snapshot {
            index: LogIndex(metadata.index),
            term: Term(metadata.term),
            members,
            data: snapshot.data.clone(),
        }
    }
}

impl From<&Snapshot> for raft::eraftpb::Snapshot {
    fn from(snapshot: &Snapshot) -> Self {
        let mut message = Self { data: snapshot.data.clone(), ..Default::default() };
        let metadata = message.mut_metadata();
        metadata.index = snapshot.index.0;
        metadata.term = snapshot.term.0;
        metadata.set_conf_state(store::conf_state(&snapshot.members));
        message
    }
}

fn committed(entry: Entry) -> Result<CommittedEntry, EntryError> {
    let kind = match membership::in_entry(&entry)? {
        Some((change, context)) => CommittedKind::MembershipChange { change, context },
        None if entry.data.is_empty() => CommittedKind::Empty,
        None => CommittedKind::Data(entry.data),
    };
    Ok(CommittedEntry { index: LogIndex(entry.index), term: Term(entry.term), kind })
}

/// Removes forwarded proposals and redundant acknowledgements from outgoing messages. The
/// application sends proposals to the leader itself.
fn filter_outgoing(mut messages: Vec<Message>) -> Vec<Message> {
    messages.retain(|message| message.get_msg_type() != MessageType::MsgPropose);
    // Keep only the highest of consecutive acknowledgements. Each one would make the leader
    // broadcast a new commit index.
    let ack_key = |message: &Message| {
        let is_ack = message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject;
        is_ack.then_some((message.to, message.term))
    };
    messages.dedup_by(|later, kept| {
        let is_duplicate = ack_key(later).is_some() && ack_key(later) == ack_key(kept);
        if is_duplicate && later.index >= kept.index {
            std::mem::swap(later, kept);
        }
        is_duplicate
    });
    messages
}

/// Merges contiguous append messages to the same member, up to `max_bytes` of entry data. The
/// follower then needs only one sync and one acknowledgement.
fn coalesce_appends(messages: Vec<Message>, max_bytes: u64) -> Vec<Message> {
    let entry_bytes = |entry: &Entry| entry.data.len() as u64;
    let bytes = |append: &Message| append.entries.iter().map(entry_bytes).sum::<u64>();
    let is_contiguous = |first: &Message, next: &Message| {
        [first.msg_type, next.msg_type] == [MessageType::MsgAppend; 2]
            && first.term == next.term
            && first.index + first.entries.len() as u64 == next.index
            && bytes(first) + bytes(next) <= max_bytes
    };
    let mut coalesced: Vec<Message> = Vec::with_capacity(messages.len());
    for next in messages {
        match coalesced.iter_mut().rfind(|previous| previous.to == next.to) {
            Some(previous) if is_contiguous(previous, &next) => {
                previous.commit = next.commit;
                previous.entries.extend(next.entries);
            }
            _ => coalesced.push(next),
        }
    }
    coalesced
}
