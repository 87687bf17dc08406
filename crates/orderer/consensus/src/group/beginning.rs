//! How a member comes into being: in a new group, in one that goes on, or from what its log has.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType, HardState};
use raft::{Config, RawNode};

use super::memory::Inquiry;
use super::store::Store;
use super::{
    Group, GroupError, GroupState, JOIN_SILENCE, MAX_COMMITTED_BYTES, MAX_MEMBERS, Membership,
    Options, Role, Snapshot, membership,
};
use crate::GroupId;
use crate::log::{Entries, Goal, Recovered, Standing, Write};
use crate::logger::logger;

impl Group {
    /// A member of a group that is born now with these members; every one of them calls this with the same list in
    /// the same order. They all begin with the same log: one committed change of members for each, in term 1.
    pub fn create(
        id: GroupId,
        options: Options,
        members: &[u64],
        entries: Arc<dyn Entries>,
    ) -> Result<Self, GroupError> {
        let mut sorted = members.to_vec();
        sorted.sort_unstable();
        sorted.dedup();
        let refused = |reason| {
            Err(GroupError::Members {
                members: members.to_vec(),
                reason,
            })
        };
        if sorted.len() != members.len() || sorted.first() == Some(&0) {
            return refused("a member is named twice or is 0");
        }
        if sorted.is_empty() || sorted.len() > MAX_MEMBERS {
            return refused("there is none or too many");
        }
        let mut born = Vec::with_capacity(members.len());
        for (&member, index) in members.iter().zip(1..) {
            let mut entry = Entry {
                term: 1,
                index,
                ..Default::default()
            };
            entry.set_entry_type(EntryType::EntryConfChange);
            entry.data = membership::encode(Membership::Add(member), &[]);
            born.push(entry);
        }
        let hard_state = HardState {
            term: 1,
            commit: members.len() as u64,
            ..Default::default()
        };
        let mut store = Store::empty(id, entries);
        store.append(&born);
        store.set_hard_state(hard_state.clone());
        store.set_members(sorted);
        let birth = Write {
            standing: Some(Standing::Whole),
            entries: born,
            hard_state: Some(hard_state),
            ..Default::default()
        };
        Self::start(id, options, store, Standing::Whole, 0, Some(birth))
    }

    /// A member of a group that all members begin anew where they stand, because every one of them has lost its log. All
    /// have to begin with the same snapshot; its term is not that of former days, of which nothing is left.
    pub fn continued(
        id: GroupId,
        options: Options,
        snapshot: Snapshot,
        entries: Arc<dyn Entries>,
    ) -> Result<Self, GroupError> {
        let (index, term) = (snapshot.index, snapshot.term);
        let hard_state = HardState {
            term,
            commit: index,
            ..Default::default()
        };
        let mut members = snapshot.members.clone();
        members.sort_unstable();
        let begin = Recovered {
            group: id,
            standing: Standing::Whole,
            hard_state: hard_state.clone(),
            snapshot: Some(snapshot.clone()),
            first: index + 1,
            before: term,
            last: index,
            terms: VecDeque::new(),
            changes: Vec::new(),
        };
        let birth = Write {
            standing: Some(Standing::Whole),
            install: Some(snapshot),
            hard_state: Some(hard_state),
            ..Default::default()
        };
        let store = Store::recovered(begin, members, entries);
        Self::start(id, options, store, Standing::Whole, index, Some(birth))
    }

    /// A member of a group that exists elsewhere; a leader will send it what it lacks.
    pub fn join(
        id: GroupId,
        options: Options,
        entries: Arc<dyn Entries>,
    ) -> Result<Self, GroupError> {
        Self::without_past(id, options, entries, Standing::Joining(Goal::default()))
    }

    /// A member whose log is gone although it had begun to take part: it [asks for the term](Group::ask_for_term), and
    /// neither votes nor campaigns until a leader has given it back everything that it may have confirmed.
    pub fn forgotten(
        id: GroupId,
        options: Options,
        entries: Arc<dyn Entries>,
    ) -> Result<Self, GroupError> {
        Self::without_past(id, options, entries, Standing::Forgotten(Goal::default()))
    }

    fn without_past(
        id: GroupId,
        options: Options,
        entries: Arc<dyn Entries>,
        standing: Standing,
    ) -> Result<Self, GroupError> {
        let birth = Write {
            standing: Some(standing),
            ..Default::default()
        };
        let store = Store::empty(id, entries);
        Self::start(id, options, store, standing, 0, Some(birth))
    }

    /// A member that continues where its log ends. `applied`: the last index whose effects the owner still has.
    ///
    /// Entries up to `applied` may be given once more, when the log knows of fewer commits than the owner: data is to
    /// be skipped, membership to be applied.
    pub fn recover(
        mut recovered: Recovered,
        options: Options,
        applied: u64,
        entries: Arc<dyn Entries>,
    ) -> Result<Self, GroupError> {
        if let Some(what) = recovered.contradiction() {
            return Err(GroupError::Contradiction {
                group: recovered.group,
                what,
            });
        }
        // Entries behind what is known to be committed may be others than those whose effects the owner has (it may
        // have them from elsewhere): only a leader can tell.
        let snapshot = recovered.snapshot.as_ref();
        let base = snapshot.map_or(0, |snapshot| snapshot.index);
        recovered.hard_state.commit = recovered.hard_state.commit.clamp(base, recovered.last);
        let start = applied.min(recovered.hard_state.commit).max(base);
        let mut members = snapshot.map_or_else(Vec::new, |snapshot| snapshot.members.clone());
        let mut history = VecDeque::from([(base, members.clone())]);
        for &(index, change) in &recovered.changes {
            if base < index && index <= start {
                membership::apply(&mut members, change);
                history.push_back((index, members.clone()));
            }
        }
        let (id, standing) = (recovered.group, recovered.standing);
        let store = Store::recovered(recovered, members, entries);
        let mut group = Self::start(id, options, store, standing, start, None)?;
        group.history = history;
        group.applied = applied;
        Ok(group)
    }

    fn start(
        id: GroupId,
        options: Options,
        store: Store,
        standing: Standing,
        applied: u64,
        birth: Option<Write>,
    ) -> Result<Self, GroupError> {
        let config = Config {
            id: options.id,
            election_tick: options.election_tick,
            heartbeat_tick: options.heartbeat_tick,
            applied,
            max_size_per_msg: options.max_size_per_message,
            max_inflight_msgs: options.max_inflight,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES,
            check_quorum: true,
            pre_vote: true,
            ..Default::default()
        };
        config.validate().map_err(GroupError::Options)?;
        let history = VecDeque::from([(applied, store.members().to_vec())]);
        let node = RawNode::new(&config, store, &logger(&options.name, options.id))
            .map_err(GroupError::Options)?;
        Ok(Self {
            id,
            silence: JOIN_SILENCE * options.election_tick,
            options,
            node,
            standing,
            standing_changed: false,
            inquiry: matches!(standing, Standing::Forgotten(_)).then(Inquiry::default),
            birth,
            number: 0,
            unwritten: VecDeque::new(),
            campaign_later: false,
            applied,
            given: applied,
            confirmed: applied,
            changes: VecDeque::new(),
            history,
            reported: Role {
                leader: 0,
                state: GroupState::Follower,
            },
            seed: None,
            failure: None,
        })
    }
}
