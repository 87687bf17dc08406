//! Detects that the leader lacks blocks that were in this orderer's ledger when it started.
//!
//! Raft rules this out unless consenters were restored from old copies. The leader's next block
//! would then fork the channel. The channel keeps running, because a new leader that is slow to
//! commit looks the same for a while.

use std::time::Duration;

use quorate_consensus::eraftpb::{Message, MessageType};
use quorate_consensus::{CommittedKind, Group, LogIndex, RaftId, Status};

use super::label::{Label, log};

/// How long a leader may take to commit up to this orderer's newest block.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The diagnosis and the advice for the operator.
pub(crate) const AHEAD_OF_LEADER: &str = "this orderer has blocks that the leader has not \
    committed. If consenters were restored from old copies, the next block will fork the channel: \
    stop all consenters, and restore the longest ledger on each with `quorate orderer restore \
    --begin-at`";

pub(super) struct RollbackCheck {
    /// The Raft index of the ledger's newest block at the start.
    stored: LogIndex,
    /// The highest commit index of a leader since the start.
    leader_commit: LogIndex,
    /// Whether a leader has another entry in the place of a committed one.
    is_contradicted: bool,
    /// The monotonic time since which a leader has been known.
    led_since: Option<Duration>,
    is_ahead: bool,
}

impl RollbackCheck {
    pub(super) fn new(stored: LogIndex) -> Self {
        Self {
            stored,
            leader_commit: LogIndex::ZERO,
            is_contradicted: false,
            led_since: None,
            is_ahead: false,
        }
    }

    pub(super) fn is_ahead(&self) -> bool {
        self.is_ahead
    }

    /// Call this before `group` processes the message.
    pub(super) fn on_message(&mut self, message: &Message, group: &Group) {
        if matches!(message.msg_type, MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            self.leader_commit = self.leader_commit.max(LogIndex(message.commit));
            self.is_contradicted |= group.contradicts_committed(message);
        }
    }

    /// The WAL's commit index can lag, so a leader may have replaced the newest block's entry.
    pub(super) fn on_committed(&mut self, index: LogIndex, kind: &CommittedKind) {
        self.is_contradicted |= index == self.stored && matches!(kind, CommittedKind::Empty);
    }

    pub(super) fn tick(&mut self, now: Duration, status: &Status, label: &Label) {
        let leader = status.role.leader;
        if leader == status.id {
            self.leader_commit = self.leader_commit.max(status.commit);
        }
        self.led_since = (leader != RaftId::NONE).then_some(self.led_since.unwrap_or(now));
        let is_overdue = self.led_since.is_some_and(|since| now >= since + GRACE_PERIOD);
        let is_ahead = self.is_contradicted || (is_overdue && self.leader_commit < self.stored);
        if is_ahead && !self.is_ahead {
            log!(error, label, "The channel is not ready: {}", AHEAD_OF_LEADER);
        }
        self.is_ahead = is_ahead;
    }
}
