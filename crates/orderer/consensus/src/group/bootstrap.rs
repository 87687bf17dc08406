//! Constructors of [`Group`]: bootstrapping a new group, joining an existing one, and restarting
//! from the WAL.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};
use raft::{Config, RawNode};

use super::history::HistoryCheck;
use super::recovery::TermProbe;
use super::store::RaftStorage;
use super::{
    Group, GroupError, GroupState, JOIN_ABSTAIN_TIMEOUTS, MAX_COMMITTED_BYTES, MAX_MEMBERS,
    MembershipChange, Options, Role, Snapshot, membership,
};
use crate::logger::logger;
use crate::wal::{CatchUpTarget, EntryReader, RecoveredGroup, RecoveryState, WalWrite};
use crate::{GroupId, LogIndex, RaftId};

impl Group {
    /// Bootstraps a member of a new group. Every member must call this with the same `members` in
    /// the same order, so that all start with the same log: one committed membership change per
    /// member, in term 1.
    pub fn create(
        id: GroupId,
        options: Options,
        members: &[RaftId],
        entry_reader: Arc<dyn EntryReader>,
    ) -> Result<Self, GroupError> {
        let mut sorted = members.to_vec();
        sorted.sort_unstable();
        sorted.dedup();
        let invalid_members =
            |reason| Err(GroupError::InvalidMembers { members: members.to_vec(), reason });
        if sorted.len() != members.len() || sorted.first() == Some(&RaftId::NONE) {
            return invalid_members("member ids must be unique and non-zero");
        }
        if sorted.is_empty() || sorted.len() > MAX_MEMBERS {
            return invalid_members("the member list is empty or too long");
        }
        let mut initial_entries = Vec::with_capacity(members.len());
        for (&member, index) in members.iter().zip(1..) {
            let entry = membership::to_entry(MembershipChange::Add(member), &[]);
            initial_entries.push(Entry { term: 1, index, ..entry });
        }
        let hard_state = HardState { term: 1, commit: members.len() as u64, ..Default::default() };
        let mut store = RaftStorage::empty(id, entry_reader);
        store.append(&initial_entries);
        store.set_hard_state(hard_state.clone());
        store.set_members(sorted);
        let bootstrap_write = WalWrite {
            recovery_state: Some(RecoveryState::Normal),
            entries: initial_entries,
            hard_state: Some(hard_state),
            ..Default::default()
        };
        let mut group = Self::start(id, options, store, RecoveryState::Normal, LogIndex::ZERO)?;
        group.bootstrap_write = Some(bootstrap_write);
        Ok(group)
    }

    /// Like [`Group::create`], for a caller that cannot know whether the group is new.
    ///
    /// The member neither votes nor campaigns until the other members have confirmed that it has
    /// not run before. Otherwise it recovers as after [`Group::rejoin_after_wal_loss`].
    pub fn create_or_rejoin(
        id: GroupId,
        options: Options,
        members: &[RaftId],
        entry_reader: Arc<dyn EntryReader>,
    ) -> Result<Self, GroupError> {
        let mut group = Self::create(id, options, members, entry_reader)?;
        if members.len() > 1
            && let Some(write) = &mut group.bootstrap_write
        {
            group.recovery_state = RecoveryState::Bootstrapping;
            write.recovery_state = Some(group.recovery_state);
        }
        Ok(group)
    }

    /// Bootstraps a member from a snapshot after every member of the group has lost its WAL. All
    /// members must use the same snapshot. The snapshot's term is unrelated to the terms used
    /// before the loss.
    pub fn from_snapshot(
        id: GroupId,
        options: Options,
        snapshot: Snapshot,
        entry_reader: Arc<dyn EntryReader>,
    ) -> Result<Self, GroupError> {
        let index = snapshot.index.0;
        let term = snapshot.term.0;
        let hard_state = HardState { term, commit: index, ..Default::default() };
        let mut members = snapshot.members.clone();
        members.sort_unstable();
        let initial_state = RecoveredGroup {
            group: id,
            recovery_state: RecoveryState::Normal,
            hard_state: hard_state.clone(),
            snapshot: Some(snapshot.clone()),
            first_index: index + 1,
            prev_term: term,
            last_index: index,
            terms: VecDeque::new(),
            membership_changes: Vec::new(),
        };
        let bootstrap_write = WalWrite {
            recovery_state: Some(RecoveryState::Normal),
            install: Some(snapshot),
            hard_state: Some(hard_state),
            ..Default::default()
        };
        let store = RaftStorage::from_recovered(initial_state, members, entry_reader);
        let mut group = Self::start(id, options, store, RecoveryState::Normal, LogIndex(index))?;
        group.bootstrap_write = Some(bootstrap_write);
        Ok(group)
    }

    /// Creates a member that joins an existing group with an empty log. The leader sends it the
    /// missing entries.
    pub fn join(
        id: GroupId,
        options: Options,
        entry_reader: Arc<dyn EntryReader>,
    ) -> Result<Self, GroupError> {
        let recovery_state = RecoveryState::Joining(CatchUpTarget::default());
        Self::with_empty_log(id, options, entry_reader, recovery_state)
    }

    /// Creates a member that took part in the group before but has lost its WAL.
    ///
    /// The member [probes for the current term](Group::probe_term). It neither votes nor campaigns
    /// until a leader has resent every entry that it may have acknowledged.
    pub fn rejoin_after_wal_loss(
        id: GroupId,
        options: Options,
        entry_reader: Arc<dyn EntryReader>,
    ) -> Result<Self, GroupError> {
        let recovery_state = RecoveryState::Recovering(CatchUpTarget::default());
        Self::with_empty_log(id, options, entry_reader, recovery_state)
    }

    fn with_empty_log(
        id: GroupId,
        options: Options,
        entry_reader: Arc<dyn EntryReader>,
        recovery_state: RecoveryState,
    ) -> Result<Self, GroupError> {
        let bootstrap_write =
            WalWrite { recovery_state: Some(recovery_state), ..Default::default() };
        let store = RaftStorage::empty(id, entry_reader);
        let mut group = Self::start(id, options, store, recovery_state, LogIndex::ZERO)?;
        group.bootstrap_write = Some(bootstrap_write);
        Ok(group)
    }

    /// Restarts a member from its state in the WAL. `applied` is the last index that the
    /// application has applied and still retains.
    ///
    /// Entries up to `applied` may be delivered again if the WAL's commit index is lower. The
    /// application must then skip data entries but apply membership changes.
    pub fn recover(
        mut recovered: RecoveredGroup,
        options: Options,
        applied: LogIndex,
        entry_reader: Arc<dyn EntryReader>,
    ) -> Result<Self, GroupError> {
        if let Some(reason) = recovered.find_inconsistency() {
            return Err(GroupError::InconsistentState { group: recovered.group, reason });
        }
        // Entries after the known commit index may differ from those that the application has
        // applied, which it may have obtained elsewhere. Only a leader can confirm them.
        let snapshot = recovered.snapshot.as_ref();
        let snapshot_index = snapshot.map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        let stored_commit = recovered.hard_state.commit;
        let commit = stored_commit.clamp(snapshot_index.0, recovered.last_index);
        recovered.hard_state.commit = commit;
        let start = applied.min(LogIndex(commit)).max(snapshot_index);
        let mut members = snapshot.map_or_else(Vec::new, |snapshot| snapshot.members.clone());
        let mut membership_history = VecDeque::from([(snapshot_index, members.clone())]);
        for &(index, change) in &recovered.membership_changes {
            if snapshot_index < index && index <= start {
                membership::apply(&mut members, change);
                membership_history.push_back((index, members.clone()));
            }
        }
        let id = recovered.group;
        let recovery_state = recovered.recovery_state;
        let store = RaftStorage::from_recovered(recovered, members, entry_reader);
        let mut group = Self::start(id, options, store, recovery_state, start)?;
        group.membership_history = membership_history;
        group.applied = applied;
        Ok(group)
    }

    fn start(
        id: GroupId,
        options: Options,
        store: RaftStorage,
        recovery_state: RecoveryState,
        applied: LogIndex,
    ) -> Result<Self, GroupError> {
        let config = Config {
            id: options.id.0,
            election_tick: options.election_tick,
            heartbeat_tick: options.heartbeat_tick,
            applied: applied.0,
            max_size_per_msg: options.max_size_per_message,
            max_inflight_msgs: options.max_inflight,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES,
            check_quorum: true,
            pre_vote: true,
            ..Default::default()
        };
        config.validate().map_err(GroupError::InvalidOptions)?;
        let membership_history = VecDeque::from([(applied, store.members().to_vec())]);
        let node = RawNode::new(&config, store, &logger(&options.name, options.id))
            .map_err(GroupError::InvalidOptions)?;
        Ok(Self {
            id,
            abstain_ticks: JOIN_ABSTAIN_TIMEOUTS * options.election_tick,
            options,
            node,
            recovery_state,
            recovery_state_changed: false,
            term_probe: matches!(recovery_state, RecoveryState::Recovering(_))
                .then(TermProbe::default),
            history_check: HistoryCheck::default(),
            bootstrap_write: None,
            number: 0,
            pending_writes: VecDeque::new(),
            campaign_deferred: false,
            applied,
            last_delivered: applied,
            last_applied: applied,
            pending_changes: VecDeque::new(),
            membership_history,
            reported_role: Role { leader: RaftId::NONE, state: GroupState::Follower },
            seed: None,
            failure: None,
        })
    }
}

#[cfg(test)]
mod tests;
