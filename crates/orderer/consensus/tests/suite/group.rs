//! Tests Raft groups with direct message delivery and an in-memory WAL.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::MembershipChange::{Add, Remove};
use quorate_consensus::eraftpb::{Entry, EntryType, Message, MessageType};
use quorate_consensus::{
    CommittedKind, Group, GroupError, GroupId, GroupState, LogIndex, MAX_CACHED_BYTES,
    MembershipChange, Options, RaftId, Snapshot, Term, Wal,
};
use quorate_testkit::tier;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

struct Node {
    group: Group,
    log: Wal,
    data: Vec<(LogIndex, Bytes)>,
    members: Vec<RaftId>,
    snapshot: Option<Snapshot>,
}

struct Cluster {
    nodes: BTreeMap<u64, Node>,
    in_flight: VecDeque<Message>,
    cut: Vec<u64>,
    /// Selects additional messages to drop.
    drop_filter: Box<dyn Fn(&Message) -> bool>,
}

pub(crate) fn options(id: u64) -> Options {
    Options {
        id: RaftId(id),
        name: "testchannel".to_owned(),
        election_tick: 10,
        heartbeat_tick: 1,
        max_inflight: 5,
        max_size_per_message: 1 << 20,
    }
}

fn group_id(id: u64) -> GroupId {
    GroupId(u128::from(id).to_be_bytes())
}

pub(crate) fn message(msg_type: MessageType, from: u64, to: u64, term: u64) -> Message {
    Message { msg_type, from, to, term, ..Default::default() }
}

impl Cluster {
    fn new(members: &[u64]) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            in_flight: VecDeque::new(),
            cut: Vec::new(),
            drop_filter: Box::new(|_| false),
        };
        for &id in members {
            cluster.create(id, members);
        }
        cluster.settle();
        cluster
    }

    fn led_by_first(members: &[u64]) -> Self {
        let mut cluster = Self::new(members);
        cluster.elect(members[0]);
        cluster
    }

    fn add(&mut self, id: u64, group: Group, log: Wal) {
        // With random timeouts, repeated split votes could outlast a test's ticks.
        let group = group.with_seed(id);
        let node = Node { group, log, data: Vec::new(), members: Vec::new(), snapshot: None };
        self.nodes.insert(id, node);
    }

    fn create(&mut self, id: u64, members: &[u64]) {
        let ids: Vec<_> = members.iter().copied().map(RaftId).collect();
        let log = Wal::in_memory();
        let group = Group::create(group_id(id), options(id), &ids, Arc::new(log.clone())).unwrap();
        self.add(id, group, log);
    }

    /// Starts a founding member that does not know whether the group is new.
    fn create_or_rejoin(&mut self, id: u64) {
        let ids = [1, 2, 3].map(RaftId);
        let log = Wal::in_memory();
        let group = Group::create_or_rejoin(group_id(id), options(id), &ids, Arc::new(log.clone()));
        self.add(id, group.unwrap(), log);
        self.settle();
    }

    fn join(&mut self, id: u64) {
        let log = Wal::in_memory();
        let group = Group::join(group_id(id), options(id), Arc::new(log.clone())).unwrap();
        self.add(id, group, log);
    }

    /// Restarts a member with an empty WAL, in the recovering state.
    fn wipe(&mut self, id: u64) {
        let log = Wal::in_memory();
        let group =
            Group::rejoin_after_wal_loss(group_id(id), options(id), Arc::new(log.clone())).unwrap();
        self.add(id, group, log);
    }

    fn restart(&mut self, id: u64) {
        let log = self.nodes[&id].log.clone();
        let found = log.recover(group_id(id)).unwrap().unwrap();
        let group =
            Group::recover(found, options(id), LogIndex::ZERO, Arc::new(log.clone())).unwrap();
        self.add(id, group, log);
    }

    fn settle(&mut self) {
        loop {
            let mut busy = false;
            for node in self.nodes.values_mut() {
                while let Some(mut ready) = node.group.ready().unwrap() {
                    busy = true;
                    self.in_flight.extend(ready.send.drain(..));
                    if let Some(write) = ready.write.take() {
                        node.log.append(node.group.id(), write, Box::new(|result| result.unwrap()));
                        node.group.persisted(ready.number);
                    }
                    self.in_flight.extend(ready.send_after_write.drain(..));
                    if let Some(snapshot) = ready.snapshot {
                        node.group.applied(snapshot.index);
                        node.members = snapshot.members.clone();
                        node.snapshot = Some(snapshot);
                    }
                    for entry in ready.committed {
                        match entry.kind {
                            CommittedKind::Data(data) => node.data.push((entry.index, data)),
                            CommittedKind::MembershipChange { change, .. } => {
                                node.members = node.group.apply_membership(change);
                            }
                            CommittedKind::Empty => {}
                        }
                        node.group.applied(entry.index);
                    }
                }
            }
            while let Some(message) = self.in_flight.pop_front() {
                busy = true;
                if (self.drop_filter)(&message)
                    || self.cut.contains(&message.to)
                    || self.cut.contains(&message.from)
                {
                    continue;
                }
                let from = message.from;
                let to = message.to;
                let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
                if let Some(node) = self.nodes.get_mut(&to) {
                    let _ = node.group.step(message);
                    if snapshot {
                        self.group(from).report_snapshot(RaftId(to), true);
                    }
                }
            }
            if !busy {
                return;
            }
        }
    }

    fn tick(&mut self, times: usize) {
        for _ in 0..times {
            let members: Vec<_> = self.nodes.keys().copied().map(RaftId).collect();
            for node in self.nodes.values_mut() {
                node.group.tick();
                node.group.probe_term(&members);
            }
            self.settle();
        }
    }

    fn group(&mut self, id: u64) -> &mut Group {
        &mut self.nodes.get_mut(&id).unwrap().group
    }

    fn is_leader(&mut self, id: u64) -> bool {
        self.group(id).status().role.state == GroupState::Leader
    }

    fn change_members(&mut self, id: u64, change: MembershipChange) -> Result<(), GroupError> {
        self.group(id).propose_membership(change, Bytes::new())
    }

    fn elect(&mut self, id: u64) {
        self.group(id).campaign();
        self.settle();
        assert!(self.is_leader(id));
    }

    fn transfer_leadership(&mut self, from: u64, to: u64) {
        self.group(from).transfer_leader(RaftId(to));
        self.settle();
        assert!(self.is_leader(to));
    }

    fn propose(&mut self, id: u64, text: &str) {
        self.group(id).propose(Bytes::copy_from_slice(text.as_bytes())).unwrap();
        self.settle();
    }

    fn texts(&self, id: u64) -> Vec<String> {
        self.nodes[&id]
            .data
            .iter()
            .map(|(_, data)| String::from_utf8(data.to_vec()).unwrap())
            .collect()
    }
}

#[test]
fn single_member_group_bootstraps_like_etcd() {
    let mut cluster = Cluster::new(&[1]);
    let status = cluster.group(1).status();
    assert_eq!((status.term, status.commit, status.last), (Term(1), LogIndex(1), LogIndex(1)));
    cluster.elect(1);
    cluster.propose(1, "a");
    assert_eq!(cluster.texts(1), ["a"]);
    // Entry 1 adds the member, entry 2 is the new leader's empty entry, and entry 3 is the
    // proposal.
    assert_eq!(cluster.nodes[&1].data[0].0, LogIndex(3));
}

#[test]
fn only_leader_accepts_proposals() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.elect(2);
    cluster.propose(2, "a");
    cluster.propose(2, "b");
    for id in 1..=3 {
        assert_eq!(cluster.texts(id), ["a", "b"]);
    }
    let rejected = cluster.group(1).propose(Bytes::from_static(b"c"));
    assert!(matches!(rejected, Err(GroupError::NotLeader { id: RaftId(1), leader: RaftId(2) })));
    cluster.transfer_leadership(2, 3);
}

#[test]
fn proposals_are_batched_up_to_message_size() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    for _ in 0..5 {
        cluster.group(1).propose(vec![0; 300_000].into()).unwrap();
    }
    let sent = cluster.group(1).ready().unwrap().unwrap().send;
    for to in [2, 3] {
        let appends = sent.iter().filter(|append| append.to == to);
        let found: Vec<_> = appends.map(|append| (append.index, append.entries.len())).collect();
        assert_eq!(found, [(4, 3), (7, 2)]);
    }
}

#[test]
fn a_leader_without_a_quorum_steps_down_and_its_entries_are_replaced() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.cut = vec![1];
    cluster.propose(1, "lost");
    cluster.tick(60);
    assert!(!cluster.is_leader(1));
    let leader = (2..=3).find(|&id| cluster.is_leader(id)).unwrap();
    cluster.propose(leader, "kept");
    cluster.cut.clear();
    cluster.tick(5);
    for id in 1..=3 {
        assert_eq!(cluster.texts(id), ["kept"], "{id}");
    }
}

#[test]
fn new_member_receives_snapshot_with_current_membership() {
    let mut cluster = Cluster::led_by_first(&[1]);
    for text in ["a", "b", "c", "d", "e", "f", "g"] {
        cluster.propose(1, text);
    }
    let applied = cluster.group(1).status().applied;
    let write = cluster.group(1).take_snapshot(applied, Bytes::from_static(b"state")).unwrap();
    let node = cluster.nodes.get_mut(&1).unwrap();
    node.log.append(group_id(1), write, Box::new(|result| result.unwrap()));

    cluster.change_members(1, Add(RaftId(2))).unwrap();
    let second = cluster.change_members(1, Add(RaftId(3)));
    assert!(matches!(second, Err(GroupError::MembershipPending)));
    cluster.settle();
    cluster.join(2);
    cluster.tick(15);
    assert_eq!(cluster.nodes[&2].snapshot.as_ref().unwrap().data, "state");
    assert_eq!(cluster.nodes[&2].members, [1, 2].map(RaftId));
    cluster.propose(1, "h");
    assert_eq!(cluster.texts(2), ["h"]);

    cluster.transfer_leadership(1, 2);
    cluster.change_members(2, Remove(RaftId(1))).unwrap();
    cluster.settle();
    assert_eq!(cluster.nodes[&2].members, [2].map(RaftId));
    assert!(matches!(
        cluster.change_members(2, Remove(RaftId(2))),
        Err(GroupError::LastMember(RaftId(2)))
    ));
    cluster.propose(2, "i");
    assert_eq!(cluster.texts(2), ["h", "i"]);
}

#[test]
fn a_leader_that_removes_itself_steps_down() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.change_members(1, Remove(RaftId(1))).unwrap();
    cluster.settle();
    assert_eq!(cluster.group(1).status().role.state, GroupState::Follower);
    cluster.tick(60);
    assert_eq!(cluster.nodes[&2].members, [2, 3].map(RaftId));
    assert!((2..=3).any(|id| cluster.is_leader(id)));
}

#[test]
fn non_member_does_not_campaign() {
    let mut cluster = Cluster::led_by_first(&[1, 2]);
    cluster.change_members(1, Remove(RaftId(1))).unwrap();
    cluster.settle();
    // Member 1 has been removed, and member 3 does not know any members yet.
    cluster.join(3);
    for id in [1, 3] {
        cluster.group(id).campaign();
        assert_eq!(cluster.group(id).status().role.state, GroupState::Follower);
    }
}

#[test]
fn recovering_member_does_not_vote() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.propose(1, "a");
    cluster.wipe(2);
    cluster.tick(1);
    let Term(term) = cluster.group(1).status().term;
    let heartbeat = Message { commit: 4, ..message(MessageType::MsgHeartbeat, 1, 2, term) };
    assert!(matches!(
        cluster.group(2).step(heartbeat),
        Err(GroupError::WalLost {
            id: RaftId(2),
            leader: RaftId(1),
            acknowledged: LogIndex(4),
            last: LogIndex::ZERO
        })
    ));
    // The recovering member notices that there is no leader, but does not vote for the only
    // candidate.
    assert_eq!(cluster.group(2).status().role.leader, RaftId(1));
    cluster.cut = vec![1];
    cluster.tick(30);
    assert_eq!(cluster.group(2).status().role.leader, RaftId::NONE);
    cluster.group(3).campaign();
    cluster.settle();
    assert!(!cluster.is_leader(3));
    // The other members elect a leader, which restores the member's log.
    cluster.cut = vec![];
    cluster.tick(60);
    let leader = [1, 3].into_iter().find(|&id| cluster.is_leader(id)).unwrap();
    cluster.propose(leader, "b");
    assert_eq!(cluster.texts(2), ["a", "b"]);
    cluster.transfer_leadership(leader, 2);
}

#[test]
fn wiped_founder_does_not_elect_lagging_member() {
    for restarts in [false, true] {
        let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
        cluster.cut = vec![3];
        cluster.propose(1, "acknowledged");
        cluster.cut = vec![1];
        cluster.create_or_rejoin(2);
        if restarts {
            cluster.restart(2);
        }
        cluster.tick(100);
        assert_eq!(cluster.group(3).status().role.leader, RaftId::NONE);
        cluster.cut = vec![];
        cluster.tick(100);
        for id in 1..=3 {
            assert_eq!(cluster.texts(id), ["acknowledged"]);
            assert!(cluster.group(id).can_vote());
        }
    }
}

#[test]
fn founder_replaces_a_lost_leader_only_on_its_first_start() {
    for has_run in [false, true] {
        let mut cluster = Cluster::new(&[]);
        cluster.create_or_rejoin(1);
        cluster.create_or_rejoin(2);
        cluster.tick(10);
        cluster.elect(1);
        cluster.propose(1, "a");
        if has_run {
            cluster.create_or_rejoin(3);
            cluster.tick(3);
        }
        cluster.cut = vec![1];
        cluster.restart(2);
        cluster.create_or_rejoin(3);
        cluster.tick(100);
        assert_eq!(cluster.is_leader(2), !has_run);
    }
}

#[test]
fn founder_recovers_after_the_other_founders_have_left() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    for id in [4, 5] {
        cluster.change_members(1, Add(RaftId(id))).unwrap();
        cluster.join(id);
        cluster.tick(5);
    }
    cluster.transfer_leadership(1, 4);
    for id in [1, 2] {
        cluster.change_members(4, Remove(RaftId(id))).unwrap();
        cluster.settle();
        cluster.nodes.remove(&id);
    }
    cluster.create_or_rejoin(3);
    cluster.tick(30);
    assert!(cluster.group(3).can_vote());
}

#[test]
fn wiped_majority_waits_for_slow_member_with_history() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.propose(1, "a");
    cluster.cut = vec![1];
    cluster.create_or_rejoin(2);
    cluster.create_or_rejoin(3);
    cluster.tick(5);
    cluster.group(2).campaign();
    cluster.settle();
    assert!(!cluster.is_leader(2));
    cluster.cut = vec![];
    cluster.tick(10);
    assert_eq!([cluster.texts(2), cluster.texts(3)], [["a"], ["a"]]);
}

#[test]
fn new_group_starts_with_all_members_or_later_with_a_majority() {
    for (started, ticks, votes) in [(3, 1, true), (2, 9, false), (2, 10, true), (1, 50, false)] {
        let mut cluster = Cluster::new(&[]);
        (1..=started).for_each(|id| cluster.create_or_rejoin(id));
        cluster.tick(ticks);
        cluster.restart(1);
        assert_eq!(cluster.group(1).can_vote(), votes, "{started}, {ticks}");
        cluster.tick(60);
        (started + 1..=3).for_each(|id| cluster.create_or_rejoin(id));
        cluster.tick(10);
        assert!((1..=3).all(|id| cluster.group(id).can_vote()));
    }
}

#[test]
fn current_leader_restores_lost_log() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    let term = cluster.group(1).status().term;
    for text in ["a", "b", "c"] {
        cluster.propose(1, text);
    }
    // One member restarts in the recovering state. The other restarts as if the group were new.
    cluster.wipe(2);
    assert!(cluster.group(2).is_recovering());
    cluster.tick(5);
    assert_eq!(cluster.texts(2), ["a", "b", "c"]);
    assert!(!cluster.group(2).is_recovering());
    cluster.create(3, &[1, 2, 3]);
    cluster.tick(5);
    assert_eq!(cluster.texts(3), ["a", "b", "c"]);
    let status = cluster.group(1).status();
    assert_eq!((status.term, status.role.state), (term, GroupState::Leader));
    cluster.propose(1, "d");
    assert_eq!(cluster.texts(2), ["a", "b", "c", "d"]);
    assert_eq!(cluster.texts(3), ["a", "b", "c", "d"]);
    cluster.transfer_leadership(1, 3);
}

#[test]
fn partly_recovered_member_does_not_vote() {
    for (knows_of_loss, restarts) in [(true, false), (true, true), (false, false)] {
        let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
        // Each entry is large enough to need its own message.
        let long = "x".repeat(600_000);
        cluster.propose(1, &long);
        cluster.cut = vec![3];
        cluster.propose(1, &long);
        let second = cluster.group(1).status().commit;
        cluster.cut = vec![];
        cluster.drop_filter =
            Box::new(move |message| message.entries.iter().any(|entry| entry.index == second.0));

        if knows_of_loss {
            cluster.wipe(2);
        } else {
            cluster.join(2);
        }
        // As under load, entries arrive before the first heartbeat.
        cluster.propose(1, &long);
        cluster.tick(5);
        if restarts {
            cluster.restart(2);
            cluster.tick(3);
        }
        assert_eq!(cluster.texts(2).len(), 1);

        // Neither remaining member has the second entry.
        cluster.cut = vec![1];
        cluster.drop_filter = Box::new(|_| false);
        cluster.tick(100);
        assert_eq!(cluster.group(3).status().role.leader, RaftId::NONE);

        cluster.cut = vec![];
        cluster.tick(100);
        assert_eq!((cluster.texts(2).len(), cluster.texts(3).len()), (3, 3));
        assert!(cluster.group(2).can_vote());
    }
}

#[test]
fn recovery_completes_after_restart_in_idle_group() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.cut = vec![2, 3];
    cluster.propose(1, "a");
    cluster.wipe(2);
    // Member 2 receives both entries, but not their commit index.
    let last = cluster.group(1).status().last + 1;
    cluster.cut = vec![];
    cluster.drop_filter =
        Box::new(move |message| (message.from, message.to) == (1, 3) || message.commit == last.0);
    cluster.propose(1, "b");
    cluster.tick(3);
    assert_eq!(cluster.group(2).status().last, last);
    assert!(cluster.group(2).is_recovering());

    cluster.restart(2);
    cluster.drop_filter = Box::new(|_| false);
    cluster.tick(5);
    assert!(cluster.group(2).can_vote());
}

#[test]
fn recovering_member_does_not_commit_with_stale_leader() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    let asleep = cluster.nodes.remove(&1).unwrap();
    cluster.group(2).clear_leader();
    cluster.elect(3);
    cluster.propose(3, "acknowledged");

    cluster.wipe(2);
    cluster.cut = vec![3];
    cluster.nodes.insert(1, asleep);
    cluster.propose(1, "a fork");
    cluster.tick(5);
    assert_eq!(cluster.texts(1), [""; 0]);

    // The two members with intact logs can only learn of each other through member 2.
    cluster.cut = vec![];
    cluster.drop_filter = Box::new(|message| message.from != 2 && message.to != 2);
    cluster.tick(5);
    cluster.drop_filter = Box::new(|_| false);
    cluster.tick(60);
    for id in 1..=3 {
        assert_eq!(cluster.texts(id), ["acknowledged"]);
    }
}

#[test]
fn recovery_needs_a_response_from_every_quorum() {
    for (size, away, returns) in
        [(2, 0, true), (3, 1, false), (4, 1, true), (5, 1, true), (5, 2, false)]
    {
        let mut cluster = Cluster::led_by_first(&Vec::from_iter(1..=size));
        cluster.cut = (3..3 + away).collect();
        cluster.wipe(2);
        cluster.tick(5);
        assert_eq!(cluster.group(2).can_vote(), returns, "{away} of {size}");
    }
}

#[test]
fn leader_restores_all_recovering_followers() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.propose(1, "a");
    cluster.wipe(2);
    cluster.wipe(3);
    cluster.cut = vec![3];
    cluster.tick(50);
    cluster.cut = vec![];
    cluster.tick(5);
    for id in [2, 3] {
        assert_eq!(cluster.texts(id), ["a"]);
        assert!(cluster.group(id).can_vote());
    }
}

#[test]
fn leader_steps_down_if_recovery_stalls() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.wipe(2);
    cluster.cut = vec![3];
    cluster.tick(150);
    assert_eq!(cluster.group(1).status().role.leader, RaftId::NONE);
}

#[test]
fn log_is_not_restored_before_loss_is_detected() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.join(2);
    cluster.drop_filter = Box::new(|message| message.msg_type == MessageType::MsgHeartbeat);
    cluster.propose(1, "a");
    cluster.propose(1, "b");
    assert_eq!(cluster.group(2).status().last, LogIndex::ZERO);
    cluster.drop_filter = Box::new(|_| false);
    cluster.tick(5);
    assert_eq!(cluster.texts(2), ["a", "b"]);
}

#[test]
fn invalid_messages_are_rejected() {
    let mut cluster = Cluster::led_by_first(&[1, 2]);
    let Term(term) = cluster.group(2).status().term;
    let kinds = [
        MessageType::MsgHup,
        MessageType::MsgBeat,
        MessageType::MsgPropose,
        MessageType::MsgUnreachable,
        MessageType::MsgSnapStatus,
        MessageType::MsgCheckQuorum,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgSnapshot,
    ];
    for to in 1..=2 {
        for kind in kinds {
            let result = cluster.group(to).step(message(kind, 3 - to, to, term + 1));
            assert!(matches!(result, Err(GroupError::InvalidMessage { .. })), "{kind:?}");
        }
    }
    let confirmation =
        Message { index: 1000, ..message(MessageType::MsgAppendResponse, 2, 1, term) };
    assert!(matches!(cluster.group(1).step(confirmation), Err(GroupError::InvalidMessage { .. })));
    cluster.settle();
    cluster.propose(1, "a");
    assert_eq!(cluster.texts(2), ["a"]);
}

/// Generates a nearly valid message, such as a faulty or malicious member could send.
fn forged(rng: &mut Xoshiro256PlusPlus, to: u64) -> Message {
    let kinds = [
        MessageType::MsgHup,
        MessageType::MsgBeat,
        MessageType::MsgPropose,
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgSnapshot,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgUnreachable,
        MessageType::MsgSnapStatus,
        MessageType::MsgCheckQuorum,
        MessageType::MsgTransferLeader,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];
    let number = |rng: &mut Xoshiro256PlusPlus| match rng.random_range(0..40) {
        0 => u64::MAX,
        1 => u64::MAX / 2,
        _ => rng.random_range(0..14),
    };
    let mut message = Message {
        to,
        from: rng.random_range(0..5),
        term: number(rng),
        log_term: number(rng),
        index: number(rng),
        commit: number(rng),
        commit_term: number(rng),
        reject: rng.random_bool(0.4),
        reject_hint: number(rng),
        request_snapshot: rng.random_range(0..3),
        priority: -1,
        ..Default::default()
    };
    message.set_msg_type(kinds[rng.random_range(0..kinds.len())]);
    if rng.random_bool(0.1) {
        message.context = Bytes::from_static(b"CampaignTransfer");
    }
    if message.get_msg_type() == MessageType::MsgAppend || rng.random_bool(0.05) {
        let mut entries = Vec::new();
        for offset in 1..=rng.random_range(0..4) {
            let mut entry = Entry {
                index: if rng.random_bool(0.95) {
                    message.index.wrapping_add(offset)
                } else {
                    number(rng)
                },
                term: if rng.random_bool(0.8) { message.log_term.max(1) } else { number(rng) },
                ..Default::default()
            };
            entry.set_entry_type(
                [EntryType::EntryNormal, EntryType::EntryConfChange][rng.random_range(0..2)],
            );
            entry.data = match rng.random_range(0..4) {
                0 => Bytes::new(),
                1 => Bytes::from_static(&[0x08, 0, 0x10, 0, 0x18, 4]),
                2 => Bytes::from_static(&[0x08, 0, 0x10, 1, 0x18, 1]),
                _ => Bytes::from_static(&[0x18]),
            };
            entries.push(entry);
        }
        message.set_entries(entries.into());
    }
    if message.get_msg_type() == MessageType::MsgSnapshot {
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = number(rng);
        metadata.term = rng.random_range(0..8);
        metadata.mut_conf_state().voters =
            (0..rng.random_range(0..4)).map(|_| rng.random_range(0..5)).collect();
        if rng.random_bool(0.1) {
            metadata.mut_conf_state().learners = vec![4];
        }
    }
    message
}

#[test]
fn forged_messages_do_not_panic() {
    for seed in tier::seeds(300, 3000) {
        assert!(
            catch_unwind(|| send_forged_messages(seed)).is_ok(),
            "to replay: TEST_SEED={seed} ./scripts/test -p quorate-consensus \
             --run-ignored only group::replay_seed"
        );
    }
}

#[test]
#[ignore = "replays the schedule given by TEST_SEED"]
fn replay_seed() {
    send_forged_messages(tier::replay_seed());
}

fn send_forged_messages(seed: u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let size = 1 + rng.random_range(0..3);
    let mut cluster = Cluster::new(&(1..=size).collect::<Vec<_>>());
    if rng.random_bool(0.7) {
        cluster.elect(1);
        cluster.propose(1, "a");
    }
    if rng.random_bool(0.2) {
        cluster.join(4);
    }
    if rng.random_bool(0.2) {
        cluster.wipe(size);
    } else if rng.random_bool(0.2) {
        cluster.create_or_rejoin(size);
    }
    for _ in 0..60 {
        let to = if rng.random_bool(0.1) { 4 } else { 1 + rng.random_range(0..size) };
        let Some(node) = cluster.nodes.get_mut(&to) else {
            continue;
        };
        match rng.random_range(0..10) {
            0 => {
                node.group.tick();
                node.group.probe_term(&Vec::from_iter((1..=size).map(RaftId)));
            }
            1 => drop(node.group.propose(Bytes::from_static(b"b"))),
            2 => drop(cluster.change_members(to, Add(RaftId(1 + rng.random_range(0..4))))),
            3 => node.group.campaign(),
            _ => {
                let message = forged(&mut rng, to);
                let text = format!("{message:?}");
                let status = node.group.status();
                let stepped = catch_unwind(AssertUnwindSafe(|| drop(node.group.step(message))));
                assert!(stepped.is_ok(), "seed {seed}: {text} at {status:?}");
            }
        }
        if rng.random_bool(0.6) {
            // Forged messages may break consensus, but must not cause a panic.
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| cluster.settle())) {
                println!("seed {seed}, member {to}");
                resume_unwind(panic);
            }
        }
    }
}

#[test]
fn lagging_follower_receives_entries_evicted_from_cache() {
    let mut cluster = Cluster::led_by_first(&[1, 2, 3]);
    cluster.cut = vec![3];
    let large = "x".repeat(MAX_CACHED_BYTES as usize / 8);
    for _ in 0..40 {
        cluster.propose(1, &large);
    }
    cluster.cut.clear();
    cluster.tick(3);
    assert_eq!(cluster.texts(3), vec![large; 40]);
    assert!(cluster.nodes[&3].snapshot.is_none());
}
