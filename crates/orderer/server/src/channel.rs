//! One channel of the ordering service, which turns validated envelopes into blocks that all
//! orderers agree on.
//!
//! The protocol is the state machine [`Channel`]. It has no clock and no I/O, so a seeded
//! simulation can run whole clusters with injected faults on one thread. [`start`] runs the state
//! machine in a task that performs its actions. Other components use a [`ChannelHandle`] to submit
//! messages, deliver consensus messages and query the status. The traits [`Peers`] and
//! [`BlockFetcher`] connect the channel to other orderers.
//!
//! Start reading at `state_machine`, which only coordinates. Each of its parts keeps its state
//! private, and either returns a decision or pushes an [`Action`] to the outbox:
//!
//! | Module | Owns |
//! |---|---|
//! | `ordering` | Submissions until they commit: batches, proposals, forwards, config updates |
//! | `committed` | Entries that are committed but not applied, and the target of a catch-up |
//! | `chain` | The newest block, and the configuration and consenters in effect at it |
//! | `snapshots` | The size of the log since the last snapshot |
//! | `messages` | Raft messages that wait for a WAL write |
//! | `timing` | The tick settings, the tick timer, and the first campaign of a new group |
//! | `activity` | The set of active consenters |
//! | `failover` | The detection of a crashed leader, and the early campaigns that follow |
//! | `eviction` | The leaderless period, and the checks whether this orderer was removed |
//! | `rollback` | The check whether consenters disagree about what is committed |
//! | `departure` | The leadership transfer when this orderer shuts down or is removed |
//!
//! `driver` holds the task and all I/O. [`checks`] validates messages and [`assembly`] finalises
//! blocks; neither has state.

mod activity;
pub mod assembly;
mod chain;
pub mod checks;
mod committed;
pub mod consenters;
mod departure;
mod driver;
mod events;
mod eviction;
mod failover;
mod label;
mod leaders;
mod messages;
mod ordering;
mod outbox;
mod peer;
mod rollback;
mod setup;
mod snapshots;
mod state_machine;
mod status;
mod timing;

use quorate_consensus::Term;
use quorate_fabric::envelope::RawEnvelope;

use self::checks::{MessageKind, Rejection};
pub use self::consenters::Member;
pub use self::driver::{
    BlockFetcher, ChannelCreator, ChannelHandle, ChannelMetrics, ChannelStart, CreateChannelError,
    MembershipStatus, Peers, PendingSubmission, start,
};
pub use self::events::{Action, Event, ForwardId, Halt, Now, Ticket, View};
pub use self::leaders::{LeaderHistory, LeaderPeriod, MAX_LEADER_PERIODS};
pub use self::peer::{ForwardError, Transaction};
pub use self::rollback::Divergence;
pub use self::setup::{ChannelSetup, SetupError, applied_index};
pub use self::state_machine::Channel;
pub use self::status::{Gauges, RaftStatus};

/// When the orderer reports success for a message that was submitted for ordering.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Ack {
    /// Acknowledge when a leader has accepted the message, as Fabric does. Configuration updates
    /// are still acknowledged only when committed.
    #[default]
    Enqueued,
    /// Acknowledge when a block that contains the message is committed and applied on this orderer.
    Committed,
}

/// A validated message that is submitted for ordering.
#[derive(Debug, Clone)]
pub struct Submission {
    /// The envelope to put in the block. For a configuration update, this is the `CONFIG` envelope
    /// built from the update.
    pub envelope: RawEnvelope,
    /// Whether the message is a normal or a configuration message.
    pub kind: MessageKind,
    /// The configuration sequence at which the message was validated. The message is revalidated if
    /// the sequence has advanced when it is ordered. `None` means that full validation is left to
    /// the leader ([`ChannelHandle::leader_validates`]).
    pub validated_at: Option<u64>,
    /// If set, this orderer may order the message only as the leader of this Raft term
    /// ([`Transaction::term`]).
    pub term: Option<Term>,
    /// Whether success is reported when the leader accepts the message or when its block commits.
    pub ack: Ack,
    /// Whether the client has already received `SUCCESS`, from a Fabric orderer that forwarded the
    /// message. A rejection would lose the message, so the channel holds it for the next leader.
    pub is_acknowledged: bool,
}

/// The reason why a message that was submitted to a channel for ordering failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The channel has no leader or is stopping. If the message had already been accepted, it may
    /// still be ordered, and the text says that the outcome is unknown.
    #[error("{0}")]
    Unavailable(String),
    /// The message is invalid under the current configuration, which may have changed since
    /// submission.
    #[error(transparent)]
    Rejected(#[from] Rejection),
}
