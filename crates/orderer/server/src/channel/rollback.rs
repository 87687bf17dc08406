//! Detects that the consenters of a channel disagree about what is committed.
//!
//! Raft rules this out unless consenters were restored from old copies. The channel keeps running,
//! because a new leader that is slow to commit looks the same for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::eraftpb::{Message, MessageType};
use quorate_consensus::{CommittedKind, Group, LogIndex, RaftId, Status, Term};

use super::label::{Label, log};

/// How long a leader may take to commit up to this orderer's newest block.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The remedy for every [`Divergence`].
const ADVICE: &str = "Stop all consenters, and restore the longest ledger on each with `quorate orderer restore \
     --begin-at`";

/// How this orderer's history differs from that of other consenters. Displays the diagnosis and the
/// advice for the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Divergence {
    /// The leader lacks blocks of this orderer's ledger.
    AheadOfLeader,
    /// The leader has another Raft entry in the place of one that this orderer has committed.
    ContradictedByLeader,
    /// This orderer leads, and so many followers have committed other entries that it has no quorum.
    ContradictedByFollowers,
}

impl std::fmt::Display for Divergence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let diagnosis = match self {
            Self::AheadOfLeader => {
                "this orderer has blocks that the leader has not committed. If consenters were \
                 restored from old copies, the next block will fork the channel"
            }
            Self::ContradictedByLeader => {
                "this orderer cannot follow the leader, because it has committed other Raft \
                 entries. Consenters were probably restored from old copies"
            }
            Self::ContradictedByFollowers => {
                "this leader cannot commit, because its followers have committed other Raft \
                 entries. Consenters were probably restored from old copies"
            }
        };
        write!(f, "{diagnosis}. {ADVICE}")
    }
}

pub(super) struct RollbackCheck {
    /// The Raft index of the ledger's newest block at the start.
    stored: LogIndex,
    /// The highest commit index of a leader since the start.
    leader_commit: LogIndex,
    /// The lowest committed index at which a leader has another entry.
    contradicted: Option<LogIndex>,
    /// The followers that cannot append this orderer's entries, with the term and the commit index
    /// of the response that has shown it.
    diverged: BTreeMap<RaftId, (Term, LogIndex)>,
    /// The monotonic time since which a leader has been known.
    led_since: Option<Duration>,
    divergence: Option<Divergence>,
}

impl RollbackCheck {
    pub(super) fn new(stored: LogIndex) -> Self {
        Self {
            stored,
            leader_commit: LogIndex::ZERO,
            contradicted: None,
            diverged: BTreeMap::new(),
            led_since: None,
            divergence: None,
        }
    }

    pub(super) fn divergence(&self) -> Option<Divergence> {
        self.divergence
    }

    /// Call this before `group` processes the message.
    pub(super) fn on_message(&mut self, message: &Message, group: &Group) {
        match message.msg_type {
            MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                self.leader_commit = self.leader_commit.max(LogIndex(message.commit));
                self.contradict(group.contradicted_index(message));
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                let follower = RaftId(message.from);
                let progress = (Term(message.term), LogIndex(message.commit));
                if group.is_from_diverged_follower(message) {
                    self.diverged.insert(follower, progress);
                } else if self.diverged.get(&follower) != Some(&progress) {
                    // The commit index of a diverged follower cannot move until it is repaired.
                    self.diverged.remove(&follower);
                }
            }
            _ => {}
        }
    }

    /// The WAL's commit index can lag, so a leader may have replaced the newest block's entry.
    pub(super) fn on_committed(&mut self, index: LogIndex, kind: &CommittedKind) {
        let is_replaced = index == self.stored && matches!(kind, CommittedKind::Empty);
        self.contradict(is_replaced.then_some(index));
    }

    fn contradict(&mut self, index: Option<LogIndex>) {
        self.contradicted = self.contradicted.into_iter().chain(index).min();
    }

    /// `newest_block` is the Raft index of the ledger's newest block.
    pub(super) fn tick(
        &mut self,
        now: Duration,
        status: &Status,
        newest_block: LogIndex,
        label: &Label,
    ) {
        let leader = status.role.leader;
        if leader == status.id {
            self.leader_commit = self.leader_commit.max(status.commit);
        }
        self.led_since = (leader != RaftId::NONE).then_some(self.led_since.unwrap_or(now));
        let is_overdue = self.led_since.is_some_and(|since| now >= since + GRACE_PERIOD);
        let is_ahead = self.contradicted.is_some_and(|index| index <= newest_block)
            || (is_overdue && self.leader_commit < self.stored);
        let divergence = if leader == status.id && self.lacks_quorum(status) {
            Some(Divergence::ContradictedByFollowers)
        } else if is_ahead {
            Some(Divergence::AheadOfLeader)
        } else {
            self.contradicted.map(|_| Divergence::ContradictedByLeader)
        };
        if let Some(new) = divergence.filter(|new| self.divergence != Some(*new)) {
            log!(error, label, "The channel is not ready: {new}");
        }
        self.divergence = divergence;
    }

    /// Returns whether a follower has diverged, and the other members are no majority.
    fn lacks_quorum(&mut self, status: &Status) -> bool {
        self.diverged.retain(|id, (term, _)| {
            *term == status.term && status.members.iter().any(|member| member.id == *id)
        });
        let usable = status.members.len() - self.diverged.len();
        !self.diverged.is_empty() && 2 * usable <= status.members.len()
    }
}
