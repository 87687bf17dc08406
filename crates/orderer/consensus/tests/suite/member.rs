//! Tests a single group member, which always has id 1. Each test plays the other members: it writes
//! their messages by hand and checks the responses.

mod driver;
mod history;
mod recovery;
mod validation;

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::eraftpb::MessageType::{self, *};
use quorate_consensus::eraftpb::{Entry, EntryType, Message};
use quorate_consensus::{
    CommittedKind, EntryReader, Group, GroupError, GroupId, GroupState, LogIndex, Options, RaftId,
    Ready, Snapshot, Term, Wal, WalWrite,
};

use crate::group::{message, options};

const GROUP: GroupId = GroupId([1; 16]);

struct Member {
    group: Group,
    wal: Wal,
    applied: Vec<CommittedKind>,
}

impl Member {
    /// Returns a member that has not made its first write yet.
    fn new(
        construct: impl FnOnce(GroupId, Options, Arc<dyn EntryReader>) -> Result<Group, GroupError>,
    ) -> Self {
        let wal = Wal::in_memory();
        let group = construct(GROUP, options(1), Arc::new(wal.clone())).unwrap();
        Self { group, wal, applied: Vec::new() }
    }

    fn settled(mut self) -> Self {
        self.settle();
        self
    }

    /// Returns a member of a new group. Its log has one entry of term 1 per member.
    fn founder(size: u64) -> Self {
        Self::new(|id, options, wal| Group::create(id, options, &ids(size), wal)).settled()
    }

    /// Returns a follower of member 2 in a group of three. Entry 4, of term 2, is committed.
    fn follower() -> Self {
        let mut member = Self::founder(3);
        member.receive(append(2, (3, 1), &[2], 4));
        member
    }

    /// Returns the leader of term 2. The smallest possible majority has elected it and has
    /// acknowledged its empty entry. The members with higher ids have been silent.
    fn leader(size: u64) -> Self {
        let mut member = Self::founder(size);
        member.group.campaign();
        member.settle();
        for kind in [MsgRequestPreVoteResponse, MsgRequestVoteResponse, MsgAppendResponse] {
            for from in 2..=size / 2 + 1 {
                member.receive(Message { index: size + 1, ..incoming(kind, from, 2) });
            }
        }
        assert_eq!(member.group.status().commit, LogIndex(size + 1));
        member
    }

    fn restart(&mut self) {
        let found = self.wal.recover(GROUP).unwrap().unwrap();
        let wal = Arc::new(self.wal.clone());
        self.group = Group::recover(found, options(1), LogIndex::ZERO, wal).unwrap();
    }

    fn ready(&mut self) -> Ready {
        self.group.ready().unwrap().unwrap()
    }

    fn write(&self, write: WalWrite) {
        self.wal.append(GROUP, write, Box::new(|result| result.unwrap()));
    }

    fn persist(&mut self, ready: &mut Ready) {
        if let Some(write) = ready.write.take() {
            self.write(write);
            self.group.persisted(ready.number);
        }
    }

    /// Performs all pending work and returns the messages that the member sends.
    fn settle(&mut self) -> Vec<Message> {
        let mut sent = Vec::new();
        while let Some(mut ready) = self.group.ready().unwrap() {
            self.persist(&mut ready);
            sent.extend(ready.send);
            sent.extend(ready.send_after_write);
            if let Some(snapshot) = ready.snapshot {
                self.group.applied(snapshot.index);
            }
            for entry in ready.committed {
                if let CommittedKind::MembershipChange { change, .. } = entry.kind {
                    self.group.apply_membership(change);
                }
                self.group.applied(entry.index);
                self.applied.push(entry.kind);
            }
        }
        sent
    }

    fn receive(&mut self, message: Message) -> Vec<Message> {
        self.group.step(message).unwrap();
        self.settle()
    }

    fn tick(&mut self, times: usize) -> Vec<Message> {
        let mut sent = Vec::new();
        for _ in 0..times {
            self.group.tick();
            sent.extend(self.settle());
        }
        sent
    }

    fn propose(&mut self, count: usize) {
        for _ in 0..count {
            self.group.propose(Bytes::from_static(b"data")).unwrap();
        }
        self.settle();
    }

    fn state(&self) -> GroupState {
        self.group.status().role.state
    }
}

fn ids(size: u64) -> Vec<RaftId> {
    (1..=size).map(RaftId).collect()
}

fn kinds(messages: &[Message]) -> Vec<MessageType> {
    messages.iter().map(|message| message.msg_type).collect()
}

fn incoming(kind: MessageType, from: u64, term: u64) -> Message {
    message(kind, from, 1, term)
}

fn with_context(context: &'static str, message: Message) -> Message {
    Message { context: context.into(), ..message }
}

/// Returns an append message from member 2 with one entry per element of `terms`. The entries
/// follow the entry with the index and term in `previous`.
fn append(term: u64, previous: (u64, u64), terms: &[u64], commit: u64) -> Message {
    let (index, log_term) = previous;
    let entry = |(&term, index)| Entry { term, index, ..Default::default() };
    let entries = terms.iter().zip(index + 1..).map(entry).collect();
    Message { index, log_term, entries, commit, ..incoming(MsgAppend, 2, term) }
}

/// Returns the append message that gives a [`Member::follower`] its next entry.
fn next_entry(entry_type: EntryType, data: impl Into<Bytes>) -> Message {
    let mut message = append(2, (4, 2), &[2], 4);
    message.entries[0].entry_type = entry_type;
    message.entries[0].data = data.into();
    message
}

fn heartbeat(term: u64, commit: u64) -> Message {
    Message { commit, ..incoming(MsgHeartbeat, 2, term) }
}

fn ack(term: u64, index: u64) -> Message {
    Message { index, ..incoming(MsgAppendResponse, 2, term) }
}

fn term_probe(from: u64) -> Message {
    incoming(MsgRequestPreVote, from, 1)
}

fn term_response(from: u64, term: u64) -> Message {
    Message { reject: true, ..incoming(MsgRequestPreVoteResponse, from, term) }
}

fn snapshot(index: u64, term: u64, size: u64) -> Snapshot {
    Snapshot { index: LogIndex(index), term: Term(term), members: ids(size), data: "state".into() }
}

/// Returns the message with which member 2 sends a snapshot in term 2.
fn install(snapshot: &Snapshot) -> Message {
    let mut message = incoming(MsgSnapshot, 2, 2);
    message.set_snapshot(snapshot.into());
    message
}
