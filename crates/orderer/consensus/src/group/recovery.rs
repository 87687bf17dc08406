//! Recovery of a member that has lost its WAL: it learns the current term, catches up, and only
//! then votes again.
//!
//! The lost WAL held two kinds of obligation. By voting, the member agreed to acknowledge no more
//! entries from earlier leaders. A deposed leader that missed the election could otherwise use this
//! member to commit entries that conflict with those of the new leader. The member therefore first
//! obtains the term from enough members to intersect every majority, as in the recovery protocol of
//! Viewstamped Replication (Liskov and Cowling 2012, section 4.3).
//!
//! By acknowledging an entry, the member agreed not to vote for a candidate that lacks it. The
//! member therefore catches up to a [`CatchUpTarget`], which is stored in the WAL.
//!
//! The protocol uses only message types that etcd's Raft supports. Start reading at
//! [`Group::probe_term`].

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::{Group, GroupError};
use crate::wal::{CatchUpTarget, RecoveryState};
use crate::{LogIndex, RaftId};

/// The number of election timeouts for which a member that has lost its WAL and is still asking for
/// the current term responds to heartbeats, which preserves the leader's quorum. After that, a
/// leader that cannot commit without this member steps down, making the outage visible to clients
/// and operators.
const LEADER_SUPPORT_TIMEOUTS: usize = 12;

/// The value of a Raft message's `context` field that marks an append rejection as coming from a
/// member that has detected its WAL loss and learned the current term.
const WAL_LOSS_CONTEXT: Bytes = Bytes::from_static(b"LogLost");

/// Tracks which members have responded to the request for the current term that a member sends
/// after losing its WAL.
#[derive(Default)]
pub(super) struct TermProbe {
    responded: Vec<RaftId>,
    pending: Vec<RaftId>,
    /// The members that have not reported a term because they lost their WAL and are asking for it
    /// too.
    also_probing: Vec<RaftId>,
    ticks: usize,
}

impl TermProbe {
    /// Returns whether a member that lost its WAL has learned the current Raft term. That is the
    /// case if the members that have not responded cannot form a majority together with this
    /// member, or if at least one member has responded and all others are asking for the term too.
    fn is_complete(&self) -> bool {
        let exhausted = self.pending.iter().all(|id| self.also_probing.contains(id));
        self.pending.len() < self.responded.len() || (exhausted && !self.responded.is_empty())
    }
}

/// Returns whether `message` asks for the current term after a WAL loss. Such a request is a
/// pre-vote request for term 1. Groups start in term 1, so no real election uses that term.
pub(super) fn is_term_probe(message: &Message) -> bool {
    message.msg_type == MessageType::MsgRequestPreVote && message.term == 1
}

/// Builds a request for the current term. A pre-vote request for term 1 has no side effects, and
/// its rejection carries the recipient's current term.
pub(super) fn term_probe(from: RaftId, to: RaftId) -> Message {
    Message {
        msg_type: MessageType::MsgRequestPreVote,
        from: from.0,
        to: to.0,
        term: 1,
        ..Default::default()
    }
}

impl Group {
    /// Requests the current term from the other members if this member is recovering from WAL loss
    /// and does not know it yet. Call this on every tick with the application's member list,
    /// because a lost WAL has none.
    ///
    /// Returns the members that have not responded. This member follows no leader until the result
    /// is empty.
    pub fn probe_term(&mut self, members: &[RaftId]) -> &[RaftId] {
        let own_id = self.options.id;
        let Some(probe) = &mut self.term_probe else {
            return &[];
        };
        probe.ticks += 1;
        probe.responded.retain(|id| members.contains(id));
        let others = members.iter().copied().filter(|&id| id != own_id);
        probe.pending = others.filter(|id| !probe.responded.contains(id)).collect();
        if probe.is_complete() {
            self.term_probe = None;
        }
        let Some(TermProbe { pending, .. }) = &self.term_probe else {
            return &[];
        };
        let requests = pending.iter().map(|&to| term_probe(own_id, to));
        self.node.raft.msgs.extend(requests);
        pending
    }

    /// Processes a Raft message while this member, having lost its WAL, asks for the current term.
    pub(super) fn step_while_probing(&mut self, message: &Message) {
        let Some(probe) = &mut self.term_probe else {
            return;
        };
        let raft = &mut self.node.raft;
        let from = RaftId(message.from);
        let is_real_term = match message.msg_type {
            MessageType::MsgRequestPreVote => false,
            MessageType::MsgRequestPreVoteResponse => message.reject,
            _ => true,
        };
        if is_real_term && message.term > raft.term {
            raft.become_follower(message.term, 0);
        }
        let supports_leader = message.term == raft.term
            && probe.ticks < LEADER_SUPPORT_TIMEOUTS * self.options.election_tick;
        match message.msg_type {
            // A heartbeat response acknowledges no entries. It preserves the quorum of a leader
            // that this member could not vote for again.
            MessageType::MsgHeartbeat if supports_leader => raft.msgs.push(Message {
                msg_type: MessageType::MsgHeartbeatResponse,
                from: self.options.id.0,
                to: from.0,
                term: message.term,
                ..Default::default()
            }),
            _ if !probe.pending.contains(&from) => {}
            MessageType::MsgRequestPreVoteResponse if message.reject => {
                probe.pending.retain(|&id| id != from);
                probe.responded.push(from);
            }
            _ if is_term_probe(message) && !probe.also_probing.contains(&from) => {
                probe.also_probing.push(from)
            }
            _ => {}
        }
        if probe.is_complete() {
            self.term_probe = None;
        }
        self.apply_seeded_timeout();
    }

    /// Detects WAL loss from a heartbeat. A heartbeat's commit index never exceeds what this member
    /// has acknowledged, so an index past the end of the local log proves that entries were lost.
    pub(super) fn detect_wal_loss(&mut self, message: &Message) -> Result<(), GroupError> {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        if message.msg_type != MessageType::MsgHeartbeat
            || message.term < raft.term
            || message.commit <= last
        {
            return Ok(());
        }
        if !self.is_recovering() {
            self.term_probe = Some(TermProbe::default());
            self.node.raft.become_follower(message.term, 0);
            self.apply_seeded_timeout();
        }
        let target = CatchUpTarget { term: message.term, index: message.commit };
        self.set_recovery_state(RecoveryState::Recovering(
            target.max(self.recovery_state.catch_up_target().unwrap_or_default()),
        ));
        match self.term_probe {
            Some(_) => self.step_while_probing(message),
            None => self.report_wal_loss(message.clone(), last),
        }
        Err(GroupError::WalLost {
            id: self.options.id,
            leader: RaftId(message.from),
            acknowledged: LogIndex(message.commit),
            last: LogIndex(last),
        })
    }

    /// Raises the index that this member must reach before it votes again to the leader's commit
    /// index in an append message. Heartbeats are not used, because their commit index is capped at
    /// this member's match index.
    pub(super) fn update_catch_up_target(&mut self, message: &Message) {
        let raft = &self.node.raft;
        if message.msg_type != MessageType::MsgAppend || message.term < raft.term {
            return;
        }
        let mut target = CatchUpTarget { term: message.term, index: message.commit };
        if message.index > raft.raft_log.last_index() {
            // This member may have acknowledged the entries that the leader assumes it has, and the
            // leader may still commit them on that basis.
            target.index = target.index.max(message.index);
        }
        self.set_recovery_state(match self.recovery_state {
            RecoveryState::Normal
            | RecoveryState::Bootstrapping
            | RecoveryState::AwaitingFounders(_) => return,
            RecoveryState::Joining(previous) => RecoveryState::Joining(target.max(previous)),
            RecoveryState::Recovering(previous) => RecoveryState::Recovering(target.max(previous)),
        });
    }

    /// Returns whether this member takes part in elections. A member abstains while it may have
    /// lost earlier votes or acknowledgements.
    pub fn can_vote(&self) -> bool {
        !self.is_abstaining()
    }

    /// Returns whether this member has lost entries that it acknowledged and has not yet received
    /// them again. A recovering member does not vote. A joining member does not count as
    /// recovering.
    pub fn is_recovering(&self) -> bool {
        matches!(self.recovery_state, RecoveryState::Recovering(_))
    }

    /// Returns whether this member abstains from elections because it may have lost earlier votes
    /// or acknowledgements.
    pub(super) fn is_abstaining(&self) -> bool {
        match self.recovery_state {
            RecoveryState::Normal | RecoveryState::AwaitingFounders(_) => false,
            RecoveryState::Joining(_) => self.abstain_ticks > 0,
            RecoveryState::Recovering(_) | RecoveryState::Bootstrapping => true,
        }
    }

    /// Returns a member that is joining or has lost its WAL to normal voting, if its log has caught
    /// up. Called after each tick, message and completed write.
    pub(super) fn check_caught_up(&mut self) {
        let Some(target) = self.recovery_state.catch_up_target() else {
            return;
        };
        let raft = &self.node.raft;
        let committed = raft.raft_log.committed;
        let reached_target = committed > 0 && target.index <= committed;
        // An entry from the leader's own term follows every entry that was committed in earlier
        // terms.
        if raft.leader_id != 0 && reached_target && raft.commit_to_current_term() {
            self.set_recovery_state(RecoveryState::Normal);
        }
    }

    /// Reports this member's WAL loss: processes the leader's heartbeat without its commit index,
    /// and sends the leader an append rejection with this member's last index. Leaders that run
    /// other implementations ignore the rejection as stale.
    fn report_wal_loss(&mut self, mut heartbeat: Message, last: u64) {
        let mut rejection = Message {
            msg_type: MessageType::MsgAppendResponse,
            from: self.options.id.0,
            to: heartbeat.from,
            index: heartbeat.commit,
            reject: true,
            reject_hint: last,
            context: WAL_LOSS_CONTEXT,
            ..Default::default()
        };
        // Keep the local commit index, because later local entries have not been compared with the
        // leader's.
        heartbeat.commit = self.node.raft.raft_log.committed;
        let _ = self.node.step(heartbeat);
        self.apply_seeded_timeout();
        rejection.term = self.node.raft.term;
        self.node.raft.msgs.push(rejection);
    }

    /// Returns whether the leader should process an append rejection, and resets the follower's
    /// progress if it has lost acknowledged entries.
    ///
    /// The leader then resends those entries. Entries committed with the lost acknowledgements stay
    /// committed, because the follower does not vote until it has caught up. That requires the
    /// follower to know about its loss, which it can detect from heartbeats only until its progress
    /// is reset. A rejection below the commit index is therefore ignored unless it carries
    /// [`WAL_LOSS_CONTEXT`].
    pub(super) fn accept_append_rejection(&mut self, rejection: &Message) -> bool {
        let committed = self.node.raft.raft_log.committed;
        if let Some(progress) = self.node.raft.mut_prs().get_mut(rejection.from)
            && rejection.reject_hint < progress.matched
        {
            if rejection.reject_hint < committed && rejection.context != WAL_LOSS_CONTEXT {
                return false;
            }
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = rejection.reject_hint + 1;
        }
        true
    }

    pub(super) fn set_recovery_state(&mut self, recovery_state: RecoveryState) {
        if self.recovery_state != recovery_state {
            self.recovery_state = recovery_state;
            self.recovery_state_changed = true;
        }
    }
}
