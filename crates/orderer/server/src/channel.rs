//! One channel of the ordering service, which turns validated envelopes into blocks that all
//! orderers agree on.
//!
//! The protocol is the state machine [`core::Channel`](core). It has no clock and no I/O, so a
//! seeded simulation can run whole clusters with injected faults on one thread. [`start`] runs the
//! state machine in a task that performs its actions. Other components use a [`ChannelHandle`] to
//! submit messages, deliver consensus messages and query the status.
//!
//! [`checks`] validates messages and [`assembly`] finalises blocks. The traits
//! [`Peers`] and [`BlockFetcher`] connect the channel to other orderers.

pub mod activity;
mod applying;
pub mod assembly;
pub mod checks;
pub mod consenters;
pub mod core;
mod cutter;
mod failover;
mod metrics;
mod ordering;
mod peer;
mod raft_status;
mod task;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::RawEnvelope;
use tokio::sync::watch;

pub use self::core::{Halt, View};
pub use self::metrics::ChannelMetrics;
pub use self::ordering::{
    ELECTION_GRACE_PERIOD, FORWARD_FAILURE_GRACE_PERIOD, MAX_CONFIG_UPDATES, MAX_FORWARDS,
    MAX_WAITING, NO_LEADER, ORDERING_TIMEOUT,
};
pub use self::peer::{ForwardError, Member, Transaction};
pub use self::raft_status::RaftStatus;
pub use self::task::{
    BlockFetcher, ChannelCreator, ChannelStart, MAX_QUEUED_MESSAGE_BYTES, MAX_QUEUED_MESSAGES,
    MAX_QUEUED_SUBMISSIONS, MembershipStatus, Peers, PendingSubmission, start,
};

use quorate_blockstore::BlockStore;

use crate::channel::checks::{MessageKind, Rejection};

/// The point at which a submission is acknowledged.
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
    /// If set, this orderer may order the message only as the leader of this term
    /// ([`Transaction::term`]).
    pub term: Option<u64>,
    /// The point at which the submission is acknowledged.
    pub ack: Ack,
}

/// The reason why a submission failed.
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

/// A handle to a channel of which this orderer is a consenter. Cheap to clone.
#[derive(Clone)]
pub struct ChannelHandle {
    shared: Arc<task::ChannelShared>,
}

impl ChannelHandle {
    /// Returns the channel's name.
    pub fn id(&self) -> &str {
        &self.shared.name
    }

    /// Returns the current channel configuration.
    pub fn config(&self) -> Arc<ChannelConfig> {
        self.shared.view.borrow().config.clone()
    }

    /// Subscribes to the state that message validation needs: the configuration, the consenters and
    /// the active consenters.
    pub fn view(&self) -> watch::Receiver<View> {
        self.shared.view.clone()
    }

    /// Returns the channel's block store.
    pub fn store(&self) -> &BlockStore {
        &self.shared.store
    }

    /// Subscribes to the leader's Raft ID, which is 0 while there is no leader.
    pub fn leader(&self) -> watch::Receiver<u64> {
        self.shared.leader.clone()
    }

    /// Returns whether this orderer lost the channel's WAL and no leader has restored the entries
    /// yet. Until then, the channel cannot rely on this orderer for a quorum.
    pub fn is_recovering(&self) -> bool {
        self.shared.is_recovering.load(Ordering::Acquire)
    }

    /// Returns whether another orderer leads and validates forwarded messages before responding.
    ///
    /// If so, the caller need not verify the signature of a normal message. If a different leader
    /// ends up ordering the message, it is validated at that point.
    pub fn leader_validates(&self) -> bool {
        self.shared.leader_validates()
    }

    /// Returns the status of the channel's Raft group as this orderer sees it, or `None` if the
    /// channel has stopped.
    pub async fn raft_status(&self) -> Option<RaftStatus> {
        self.shared.raft_status().await
    }

    /// Prepares the channel for process exit: transfers leadership if this orderer leads, and stops
    /// accepting submissions.
    ///
    /// Resolves when the orderer can exit without disrupting the channel. That may never happen, so
    /// apply a timeout.
    pub async fn prepare_shutdown(&self) {
        self.shared.prepare_shutdown().await;
    }

    /// Subscribes to the reason why the channel stopped, which is `None` while it runs.
    pub fn halted(&self) -> watch::Receiver<Option<Halt>> {
        self.shared.halted.clone()
    }

    /// Logs that the channel has stopped. Call this only after publishing the channel's new status,
    /// because scripts wait for the line and then query the status at once.
    pub(crate) fn log_stopped(&self) {
        self.shared.log_stopped();
    }

    /// Submits a message for ordering and waits for the acknowledgement that [`Submission::ack`]
    /// selects. Dropping the future does not cancel a submission that is already queued.
    ///
    /// # Errors
    /// Returns an error if the message was rejected, or if the channel could not order it or has
    /// stopped.
    pub async fn submit(&self, submission: Submission) -> Result<(), SubmitError> {
        self.enqueue(submission).await?.wait().await
    }

    /// Queues a submission and returns a handle to await its result, so that a caller can pipeline
    /// submissions in order. Waits while the queue is full.
    ///
    /// # Errors
    /// Returns an error if the channel has stopped.
    pub async fn enqueue(&self, submission: Submission) -> Result<PendingSubmission, SubmitError> {
        self.shared.enqueue(submission).await
    }

    /// Delivers a consensus message from consenter `from`. Never blocks, and drops the message if
    /// the queue is full.
    pub fn step(&self, from: u64, payload: Bytes, metadata: Bytes) {
        self.shared.step(from, payload, metadata);
    }
}

impl std::fmt::Debug for ChannelHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChannelHandle")
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}
