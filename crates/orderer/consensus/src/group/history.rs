//! Finds out whether a founding member without any data has taken part in its group before.
//!
//! The member may be new, or it may have voted and acknowledged entries before its disk was wiped.
//! It asks the other members. A member *confirms* that it is new in one of two ways:
//!
//! * It is still in the first term, so it knows of no election.
//! * The group started without the asking member, and it has not seen that member run since.
//!
//! After any other response, the member [recovers](super::recovery) as if it had lost its WAL. It
//! counts as new once all members have confirmed. After an election timeout a majority is enough,
//! so that a group can start while a member is down. Half are enough for a member that starts late.
//! A loss is therefore missed if only members that never saw the wiped one respond in that time.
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

/// The value of the `context` field, in a term probe or its response, by which the sender reports
/// that it has never seen the recipient run.
const NEVER_SEEN_CONTEXT: Bytes = Bytes::from_static(b"NeverSeen");

/// The progress of asking the other members whether this member is new.
#[derive(Default)]
pub(super) struct HistoryCheck {
    confirmed: BTreeSet<RaftId>,
    /// Whether a confirming member is past the first term, so that this member starts late.
    is_late: bool,
    ticks: usize,
}

/// Returns the bit for `id` in [`RecoveryState::AwaitingFounders`]. A member without a bit is never
/// confirmed as a late starter.
fn founder_bit(id: RaftId) -> u64 {
    if id.0 < u64::BITS.into() { 1 << id.0 } else { 0 }
}

impl Group {
    /// Probes the members that have not confirmed, or that this member has never seen run.
    pub(super) fn tick_history_check(&mut self) {
        match self.recovery_state {
            RecoveryState::Bootstrapping => {
                self.history_check.ticks += 1;
                self.send_probes(self.unconfirmed_members(), &NEW_GROUP_CONTEXT);
                self.finish_history_check_if_confirmed();
            }
            // Followers do not otherwise exchange messages, so they would miss a late start.
            RecoveryState::AwaitingFounders(absent) => {
                let mut members = self.node.store().members().to_vec();
                members.retain(|id| absent & founder_bit(*id) != 0);
                self.send_probes(members, &NEVER_SEEN_CONTEXT);
            }
            _ => {}
        }
    }

    /// Processes a message for this member's check or for that of its sender. Returns whether the
    /// message needs no further processing.
    pub(super) fn step_history_check(&mut self, message: &Message) -> bool {
        let from = RaftId(message.from);
        let is_question = is_term_probe(message) && message.context == NEW_GROUP_CONTEXT;
        let is_unseen = message.context == NEVER_SEEN_CONTEXT;
        match self.recovery_state {
            RecoveryState::Bootstrapping => {
                let is_response =
                    message.msg_type == MessageType::MsgRequestPreVoteResponse && message.reject;
                if is_question {
                    self.respond(from, Bytes::new());
                    self.confirm(from, FIRST_TERM);
                } else if is_response && (message.term == FIRST_TERM || is_unseen) {
                    self.confirm(from, message.term);
                } else if is_response && message.term > FIRST_TERM {
                    self.start_recovery(from, message.term);
                } else if message.msg_type == MessageType::MsgHeartbeat && self.has_waited() {
                    // Too few founders have confirmed, and they may have left the group for good.
                    // Recovery asks the current members instead.
                    self.start_recovery(from, message.term);
                }
                true
            }
            RecoveryState::AwaitingFounders(absent) if absent & founder_bit(from) != 0 => {
                if is_question {
                    self.respond(from, NEVER_SEEN_CONTEXT);
                } else {
                    self.await_founders(absent & !founder_bit(from));
                }
                is_question
            }
            // Unlike other probes, this one does not mean that its sender lacks a WAL.
            _ => is_unseen && is_term_probe(message) && self.term_probe.is_some(),
        }
    }

    fn send_probes(&mut self, members: Vec<RaftId>, context: &Bytes) {
        for to in members {
            self.node
                .raft
                .msgs
                .push(Message { context: context.clone(), ..term_probe(self.options.id, to) });
        }
    }

    fn respond(&mut self, to: RaftId, context: Bytes) {
        let response = Message {
            msg_type: MessageType::MsgRequestPreVoteResponse,
            reject: true,
            term: self.node.raft.term,
            context,
            ..term_probe(self.options.id, to)
        };
        self.node.raft.msgs.push(response);
    }

    fn confirm(&mut self, member: RaftId, term: u64) {
        if self.node.store().members().contains(&member) {
            self.history_check.confirmed.insert(member);
            self.history_check.is_late |= term > FIRST_TERM;
            self.finish_history_check_if_confirmed();
        }
    }

    fn await_founders(&mut self, absent: u64) {
        self.set_recovery_state(match absent {
            0 => RecoveryState::Normal,
            _ => RecoveryState::AwaitingFounders(absent),
        });
    }

    fn has_waited(&self) -> bool {
        self.history_check.ticks >= self.options.election_tick
    }

    fn unconfirmed_members(&self) -> Vec<RaftId> {
        let mut members = self.node.store().members().to_vec();
        members.retain(|id| *id != self.options.id && !self.history_check.confirmed.contains(id));
        members
    }

    fn finish_history_check_if_confirmed(&mut self) {
        // After a restart, the member list is incomplete until the initial entries are applied.
        let log = &self.node.raft.raft_log;
        if log.applied < log.committed {
            return;
        }
        let unconfirmed = self.unconfirmed_members();
        let founders = self.node.store().members().len();
        // A running group may have added members, with which half of the founders are a majority.
        let has_enough = 2 * unconfirmed.len() < founders
            || (2 * unconfirmed.len() == founders && self.history_check.is_late);
        if unconfirmed.is_empty() || (has_enough && self.has_waited()) {
            // A member that starts late cannot know whether the silent members have run.
            let absent = unconfirmed.into_iter().map(founder_bit).sum();
            self.await_founders(if self.history_check.is_late { 0 } else { absent });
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
