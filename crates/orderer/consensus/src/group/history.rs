//! Finds out whether a group is new, before a founding member without any data takes part in it.
//!
//! The member may be new, or it may have voted and acknowledged entries before its disk was wiped.
//! It asks the other members for their terms. A term after the first shows that the group has held
//! an election, so the member [recovers](super::recovery) as if it had lost its WAL.
//!
//! The group counts as new once all members are known to be in the first term. After an election
//! timeout a majority is enough, so that a group can start while a member is down. History is
//! therefore missed if a majority has none and no other member responds in that time.
//!
//! The members cannot all end up recovering: a later term requires the pre-votes of a majority,
//! and a member grants one only after it has durably completed this check.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::Group;
use super::recovery::{TermProbe, is_term_probe, term_probe};
use crate::RaftId;
use crate::logger::LOG_TARGET;
use crate::wal::{CatchUpTarget, RecoveryState};

/// The term in which every group starts. It has no election and no leader.
const FIRST_TERM: u64 = 1;

/// The value of a term probe's `context` field by which its sender reports that it is in the first
/// term and knows of no history.
const NEW_GROUP_CONTEXT: Bytes = Bytes::from_static(b"NewGroup");

/// The progress of asking the other members whether the group is new.
#[derive(Default)]
pub(super) struct HistoryCheck {
    in_first_term: BTreeSet<RaftId>,
    ticks: usize,
}

impl Group {
    /// Repeats the request for the terms of the members that have not responded.
    pub(super) fn tick_history_check(&mut self) {
        if self.recovery_state != RecoveryState::Bootstrapping {
            return;
        }
        self.history_check.ticks += 1;
        for to in self.unconfirmed_members() {
            self.node.raft.msgs.push(Message {
                context: NEW_GROUP_CONTEXT,
                ..term_probe(self.options.id, to)
            });
        }
        self.finish_history_check_if_confirmed();
    }

    /// Examines a message for its sender's term while the check runs. Returns whether the message
    /// needs no further processing.
    pub(super) fn step_history_check(&mut self, message: &Message) -> bool {
        if self.recovery_state != RecoveryState::Bootstrapping {
            return false;
        }
        let from = RaftId(message.from);
        let sender_term = match message.msg_type {
            _ if is_term_probe(message) && message.context == NEW_GROUP_CONTEXT => {
                self.node.raft.msgs.push(Message {
                    msg_type: MessageType::MsgRequestPreVoteResponse,
                    reject: true,
                    ..term_probe(self.options.id, from)
                });
                FIRST_TERM
            }
            // A member that has lost its WAL must not rely on this member's term.
            _ if is_term_probe(message) => return true,
            // A pre-vote request carries the term that its sender would start.
            MessageType::MsgRequestPreVote => message.term.saturating_sub(1),
            MessageType::MsgRequestPreVoteResponse if !message.reject => return true,
            _ => message.term,
        };
        if sender_term > FIRST_TERM {
            self.start_recovery(from, sender_term);
            return false;
        }
        if sender_term == FIRST_TERM && self.node.store().members().contains(&from) {
            self.history_check.in_first_term.insert(from);
            self.finish_history_check_if_confirmed();
        }
        is_term_probe(message) || self.recovery_state == RecoveryState::Bootstrapping
    }

    fn unconfirmed_members(&self) -> Vec<RaftId> {
        let mut members = self.node.store().members().to_vec();
        members
            .retain(|id| *id != self.options.id && !self.history_check.in_first_term.contains(id));
        members
    }

    fn finish_history_check_if_confirmed(&mut self) {
        // After a restart, the member list is incomplete until the initial entries are applied.
        let log = &self.node.raft.raft_log;
        if log.applied < log.committed {
            return;
        }
        let unconfirmed = self.unconfirmed_members().len();
        let has_majority = 2 * unconfirmed < self.node.store().members().len();
        let has_waited = self.history_check.ticks >= self.options.election_tick;
        if unconfirmed == 0 || (has_majority && has_waited) {
            self.set_recovery_state(RecoveryState::Normal);
        }
    }

    fn start_recovery(&mut self, witness: RaftId, term: u64) {
        tracing::info!(
            target: LOG_TARGET,
            channel = self.options.name,
            node = self.options.id.0,
            "the group is not new, because member {witness} is in term {term}: this member \
             abstains from elections until it has caught up"
        );
        self.set_recovery_state(RecoveryState::Recovering(CatchUpTarget::default()));
        self.term_probe = Some(TermProbe::default());
    }
}
