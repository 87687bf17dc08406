//! Multiple Raft groups that share one write-ahead log (WAL).
//!
//! A [`Group`] is one member of a Raft group. It is a pure state machine that takes ticks, messages
//! and proposals, and returns the resulting work as a [`Ready`]. The [`Wal`] stores the durable
//! state of all groups in a process in one sequential, checksummed log, so that concurrent writes
//! share one fsync (group commit). [`snapshots`] keeps a limited number of snapshot files per
//! group.
//!
//! The Raft algorithm comes from the `raft` crate. This crate decides what must be durable before a
//! message is sent, validates incoming messages, and recovers members after a crash or WAL loss.
//! The application defines the meaning of entries and snapshots, and provides addressing and
//! transport.
//!
//! Start reading at [`Group`], which documents the driver loop.

pub mod disk;
mod group;
mod logger;
mod membership;
mod numbers;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod snapshots;
mod wal;

pub use group::MemberState;
pub use group::{
    CATCH_UP_ENTRIES, CommittedEntry, CommittedKind, Group, GroupError, GroupState,
    JOIN_ABSTAIN_TIMEOUTS, MAX_CACHED_BYTES, MAX_COMMITTED_BYTES, MAX_ENTRY_BYTES, MAX_MEMBERS,
    MemberProgress, MessageError, Options, Ready, Role, Status,
};
pub use logger::LOG_TARGET;
pub use membership::{EntryError, MAX_MEMBERSHIP_CONTEXT_BYTES, MembershipChange};
pub use numbers::{LogIndex, RaftId, Term};
pub use raft::eraftpb;
pub use wal::{
    DEFAULT_WAL_BYTES, EntryReader, MAX_BATCH_BYTES, MAX_QUEUED_WRITES, MAX_SEGMENT_BYTES,
    MIN_WAL_BYTES, OnDurable, RecoveredGroup, Snapshot, Wal, WalDefect, WalError, WalOptions,
    WalUsage, WalWrite,
};

use std::fmt;

/// The id of a Raft group in the local WAL.
///
/// The id is valid for one period of membership. A member that leaves a group and later rejoins
/// uses a new id, so that old state cannot be mistaken for current state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub [u8; 16]);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupId({self})")
    }
}

#[cfg(test)]
mod fixtures;
