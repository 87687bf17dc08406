//! The input, output and error types of a Raft group.

use bytes::Bytes;
use raft::eraftpb::Message;

#[cfg(doc)]
use super::Group;
use super::{MAX_ENTRY_BYTES, MessageError};
use crate::membership::{EntryError, MembershipChange};
use crate::wal::{Snapshot, WalError, WalWrite};
use crate::{GroupId, LogIndex, RaftId, Term};

/// The Raft settings of one group member.
#[derive(Clone, Debug)]
pub struct Options {
    /// This member's Raft id. Must not be [`RaftId::NONE`].
    pub id: RaftId,
    /// The Raft group's name, which is logged in the `channel` field.
    pub name: String,
    /// The election timeout in ticks. It is also the interval at which a leader checks that it has
    /// a quorum.
    pub election_tick: usize,
    /// The interval between the leader's heartbeats, in ticks.
    pub heartbeat_tick: usize,
    /// The maximum number of unacknowledged append messages per follower.
    pub max_inflight: usize,
    /// The maximum size of the entries in one append message, in bytes. A larger entry is sent on
    /// its own.
    pub max_size_per_message: u64,
}

/// A committed log entry for the application to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The entry's index in the Raft log.
    pub index: LogIndex,
    /// The Raft term in which the committed entry was proposed.
    pub term: Term,
    /// What the committed Raft entry holds: application data, a membership change, or nothing.
    pub kind: CommittedKind,
}

/// The type and payload of a committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommittedKind {
    /// Application data that was passed to [`Group::propose`].
    Data(Bytes),
    /// A membership change, which the application must always pass to [`Group::apply_membership`].
    MembershipChange {
        /// The Raft member that the committed entry adds or removes.
        change: MembershipChange,
        /// The opaque application data that was proposed with the Raft membership change.
        context: Bytes,
    },
    /// The empty entry that a new leader appends. The application only has to report it as applied.
    Empty,
}

/// The Raft state of a group member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupState {
    /// The Raft member follows a leader or waits for one to be elected.
    Follower,
    /// The member is running a pre-vote to check whether it could win an election.
    PreCandidate,
    /// The Raft member is requesting votes to become the leader.
    Candidate,
    /// The member is the leader of its Raft group.
    Leader,
}

/// The current leader of a group and this member's Raft state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Role {
    /// The leader's id, or [`RaftId::NONE`] if no leader is known.
    pub leader: RaftId,
    /// Whether this Raft member is a follower, a pre-candidate, a candidate or the leader.
    pub state: GroupState,
}

/// A batch of work that the caller must perform for a group.
///
/// Send `send` and append `write` to the WAL immediately, then apply `snapshot` and `committed` in
/// that order. Once the write is durable, call [`Group::persisted`] and send `send_after_write`. If
/// `write` is `None`, `send_after_write` is empty and [`Group::persisted`] need not be called.
#[derive(Debug, Default)]
#[must_use = "a Ready is returned only once and must be processed"]
pub struct Ready {
    /// The sequence number of this batch of Raft work. Pass it to [`Group::persisted`] once the
    /// batch's WAL write, `write`, is durable.
    pub number: u64,
    /// Raft messages that can be sent at once, without waiting for the WAL write.
    pub send: Vec<Message>,
    /// The Raft state to append to the WAL. Append it even if it is empty, because the messages in
    /// `send_after_write` must then wait for an earlier write to become durable.
    pub write: Option<WalWrite>,
    /// Messages, such as votes and acknowledgements, that must not be sent until `write` is
    /// durable.
    pub send_after_write: Vec<Message>,
    /// A snapshot from the leader that replaces all state up to its index. After applying it, call
    /// [`Group::applied`] with that index.
    pub snapshot: Option<Snapshot>,
    /// Newly committed entries to apply, in log order.
    pub committed: Vec<CommittedEntry>,
    /// The new leader and Raft state, if either has changed.
    pub role: Option<Role>,
}

/// The Raft status of a group, as seen by one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This member's Raft id.
    pub id: RaftId,
    /// The current leader and this member's Raft state.
    pub role: Role,
    /// The current Raft term.
    pub term: Term,
    /// The highest Raft log index that this member knows to be committed.
    pub commit: LogIndex,
    /// The index of the last Raft entry that the application has applied.
    pub applied: LogIndex,
    /// The index of the oldest entry in this member's Raft log that has not been compacted.
    pub first: LogIndex,
    /// The index of the last entry in this member's Raft log, whether or not it is committed.
    pub last: LogIndex,
    /// The group's members, sorted by id. Replication progress is filled in only on the leader.
    pub members: Vec<MemberProgress>,
}

/// The replication progress of a member, as tracked by the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The Raft id of the member whose replication progress is reported.
    pub id: RaftId,
    /// The index of the last entry that the Raft leader knows to be replicated to the member.
    pub matched: LogIndex,
    /// The index of the next entry that the Raft leader will send to the member.
    pub next: LogIndex,
    /// Whether the leader has received a message from the member since the last quorum check, which
    /// runs every `election_tick` ticks. Always true for the local member.
    pub recent_active: bool,
}

/// An error returned by a Raft [`Group`].
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The Raft options are invalid.
    #[error("cannot start the Raft group: invalid options")]
    InvalidOptions(#[source] raft::Error),
    /// The member list of a new group is invalid.
    #[error("cannot start a Raft group with members {members:?}: {reason}")]
    InvalidMembers {
        /// The member ids with which the new Raft group could not be created.
        members: Vec<RaftId>,
        /// The reason why the new Raft group's member list is invalid.
        reason: &'static str,
    },
    /// The group's state in the WAL violates Raft's invariants.
    #[error(
        "the WAL state of group {group} is inconsistent: {reason}; restore the WAL files, or \
         remove this member from the group and add it again with an empty WAL"
    )]
    InconsistentState {
        /// The id of the Raft group whose state in the WAL is inconsistent.
        group: GroupId,
        /// The Raft invariant that the group's state in the WAL violates.
        reason: &'static str,
    },
    /// A proposal was made on a member that is not the leader.
    #[error(
        "member {id} is not the leader; the current leader is {leader} (0 means that this \
         member knows of no leader)"
    )]
    NotLeader {
        /// The Raft id of this member, which rejected a proposal because it is not the leader.
        id: RaftId,
        /// The leader's id, or [`RaftId::NONE`] if no leader is known.
        leader: RaftId,
    },
    /// The leader rejects proposals while it transfers leadership. Retry once there is a new
    /// leader.
    #[error("a leadership transfer is in progress; retry the proposal when it has finished")]
    Transferring,
    /// An earlier membership change has not been applied yet. Retry once it has been applied.
    #[error(
        "cannot change the Raft group's members: an earlier membership change has not been \
         applied yet"
    )]
    MembershipPending,
    /// The membership change has no member id, or too long a context.
    #[error("cannot propose an invalid membership change")]
    InvalidMembershipChange(#[source] EntryError),
    /// The membership change would remove the Raft group's only member.
    #[error("cannot remove member {0}: it is the only member of the group")]
    LastMember(RaftId),
    /// The data of a Raft proposal or snapshot is larger than [`MAX_ENTRY_BYTES`].
    #[error(
        "the proposal of {bytes} bytes exceeds the entry size limit of {MAX_ENTRY_BYTES} \
         bytes"
    )]
    TooLarge {
        /// The size, in bytes, of the Raft proposal or snapshot data that exceeded the size limit.
        bytes: usize,
    },
    /// A message from another member is invalid and was ignored.
    #[error("rejected a {kind} message from member {from}: {reason}")]
    InvalidMessage {
        /// The Raft id of the member that sent the invalid message.
        from: RaftId,
        /// The type of the invalid Raft message, such as `MsgAppend`.
        kind: String,
        /// The reason why the received Raft message is invalid.
        reason: MessageError,
    },
    /// A response came from a sender that is not a member of the group, and was ignored.
    #[error("the sender {from} is not a member of the Raft group")]
    NotMember {
        /// The Raft id of the non-member that sent the ignored response.
        from: RaftId,
    },
    /// The leader relies on entries that this member acknowledged but no longer has.
    #[error(
        "the WAL was lost: member {id} had acknowledged entry {acknowledged} to leader \
         {leader}, but its log ends at {last}. The member takes no part in elections until it \
         has caught up. It requests the current term and then the missing entries. A leader \
         that runs Fabric's orderer ignores that request; in that case, transfer leadership \
         or restart the leader"
    )]
    WalLost {
        /// The Raft id of this member, which has lost its WAL.
        id: RaftId,
        /// The id of the Raft leader whose heartbeat revealed that this member lost its WAL.
        leader: RaftId,
        /// A log index that this member had acknowledged before it lost its WAL.
        acknowledged: LogIndex,
        /// The index at which this member's Raft log ends, after the loss of its WAL.
        last: LogIndex,
    },
    /// The requested snapshot index has not been applied yet, or is not after the previous
    /// snapshot.
    #[error(
        "cannot take a snapshot at index {index}: the index must be after the previous \
         snapshot ({previous}) and at most the applied index ({applied})"
    )]
    InvalidSnapshotIndex {
        /// The log index at which the application tried to take a Raft snapshot.
        index: LogIndex,
        /// The last applied Raft log index, which is the highest index that a snapshot may cover.
        applied: LogIndex,
        /// The log index of the previous Raft snapshot, or 0 if there is none.
        previous: LogIndex,
    },
    /// Entries could not be read back from the WAL. The group cannot continue.
    #[error("cannot read the Raft group's entries from the WAL")]
    Wal(#[source] WalError),
}
