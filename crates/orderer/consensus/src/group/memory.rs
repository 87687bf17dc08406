//! The way back of a member whose log is lost: it asks for the term, then catches up, and only then votes.
//!
//! It has forgotten two kinds of promises. By a vote it promised to confirm nothing more to earlier leaders. One of those
//! may have slept through the election, and would decide other entries with its help than the successor did. So it first
//! hears so many members that every majority has one among them, as in the recovery of Viewstamped Replication (Liskov and
//! Cowling 2012, section 4.3). By a confirmation it promised to elect nobody without that entry. So it then catches up to
//! a [`Goal`], which is kept in the log.
//!
//! Only messages that etcd's Raft knows are used. Start reading at [`Group::ask_for_term`].

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::{Group, GroupError};
use crate::log::{Goal, Standing};

/// For how many election timeouts a member that asks keeps a leader in office. After that, one that can decide nothing without
/// it steps down, and so tells clients and operators.
const SUPPORT: usize = 12;

/// The context of a refusal by which a member says that it knows of its loss, and knows the term.
const ADMISSION: Bytes = Bytes::from_static(b"LogLost");

/// Who was asked for the term.
#[derive(Default)]
pub(super) struct Inquiry {
    answered: Vec<u64>,
    awaited: Vec<u64>,
    /// Those of the awaited who ask the same.
    ignorant: Vec<u64>,
    ticks: usize,
}

impl Inquiry {
    /// Whether those who have not answered are no majority, even together with us; or nobody is left who could know more.
    fn is_conclusive(&self) -> bool {
        let exhausted = self.awaited.iter().all(|id| self.ignorant.contains(id));
        self.awaited.len() < self.answered.len() || (exhausted && !self.answered.is_empty())
    }
}

/// Whether the sender asks for the term. No election is for the first one: groups are born in it.
pub(super) fn asks_for_term(message: &Message) -> bool {
    message.msg_type == MessageType::MsgRequestPreVote && message.term == 1
}

impl Group {
    /// To be called with every tick, with the members as the owner knows them: a lost log names none. A member that forgot
    /// asks them for their terms; others do nothing.
    ///
    /// Answers those who were asked. While there are any, no leader is followed.
    pub fn ask_for_term(&mut self, members: &[u64]) -> &[u64] {
        let own = self.options.id;
        let Some(inquiry) = &mut self.inquiry else {
            return &[];
        };
        inquiry.ticks += 1;
        inquiry.answered.retain(|id| members.contains(id));
        let others = members.iter().copied().filter(|&id| id != own);
        inquiry.awaited = others.filter(|id| !inquiry.answered.contains(id)).collect();
        if inquiry.is_conclusive() {
            self.inquiry = None;
        }
        let awaited = self
            .inquiry
            .as_ref()
            .map_or(&[][..], |inquiry| &inquiry.awaited);
        // A pre-vote for the first term changes nothing, and is refused with the present one.
        self.node
            .raft
            .msgs
            .extend(awaited.iter().map(|&to| Message {
                msg_type: MessageType::MsgRequestPreVote,
                from: own,
                to,
                term: 1,
                ..Default::default()
            }));
        awaited
    }

    /// Takes a message while the term is asked for.
    pub(super) fn step_in_inquiry(&mut self, message: &Message) {
        let Some(inquiry) = &mut self.inquiry else {
            return;
        };
        let (raft, from) = (&mut self.node.raft, message.from);
        let term_has_begun = match message.msg_type {
            MessageType::MsgRequestPreVote => false,
            MessageType::MsgRequestPreVoteResponse => message.reject,
            _ => true,
        };
        if term_has_begun && message.term > raft.term {
            raft.become_follower(message.term, 0);
        }
        let supports =
            message.term == raft.term && inquiry.ticks < SUPPORT * self.options.election_tick;
        match message.msg_type {
            // This confirms nothing, and keeps a leader in office that we could not elect again.
            MessageType::MsgHeartbeat if supports => raft.msgs.push(Message {
                msg_type: MessageType::MsgHeartbeatResponse,
                from: self.options.id,
                to: from,
                term: message.term,
                ..Default::default()
            }),
            _ if !inquiry.awaited.contains(&from) => {}
            MessageType::MsgRequestPreVoteResponse if message.reject => {
                inquiry.awaited.retain(|&id| id != from);
                inquiry.answered.push(from);
            }
            _ if asks_for_term(message) && !inquiry.ignorant.contains(&from) => {
                inquiry.ignorant.push(from)
            }
            _ => {}
        }
        if inquiry.is_conclusive() {
            self.inquiry = None;
        }
        self.repeatable();
    }

    /// A heartbeat commits only what we have confirmed: one that goes beyond our log proves a loss.
    pub(super) fn notice_loss(&mut self, message: &Message) -> Result<(), GroupError> {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        if message.msg_type != MessageType::MsgHeartbeat
            || message.term < raft.term
            || message.commit <= last
        {
            return Ok(());
        }
        if !self.has_forgotten() {
            self.inquiry = Some(Inquiry::default());
            self.node.raft.become_follower(message.term, 0);
            self.repeatable();
        }
        let goal = Goal {
            term: message.term,
            index: message.commit,
        };
        self.stand(Standing::Forgotten(
            goal.max(self.standing.goal().unwrap_or_default()),
        ));
        match self.inquiry {
            Some(_) => self.step_in_inquiry(message),
            None => self.admit_loss(message.clone(), last),
        }
        Err(GroupError::LogLost {
            id: self.options.id,
            leader: message.from,
            confirmed: message.commit,
            last,
        })
    }

    /// Appends say how far the leader is. Heartbeats do not: their commit index is cut to what we have.
    pub(super) fn note_goal(&mut self, message: &Message) {
        let raft = &self.node.raft;
        if message.msg_type != MessageType::MsgAppend || message.term < raft.term {
            return;
        }
        let mut goal = Goal {
            term: message.term,
            index: message.commit,
        };
        if message.index > raft.raft_log.last_index() {
            // What the leader takes us to have we may have confirmed, and it may yet be committed for that.
            goal.index = goal.index.max(message.index);
        }
        self.stand(match self.standing {
            Standing::Whole => Standing::Whole,
            Standing::Joining(former) => Standing::Joining(goal.max(former)),
            Standing::Forgotten(former) => Standing::Forgotten(goal.max(former)),
        });
    }

    /// Whether this member knows what it has promised. If not, it takes no part in elections for now.
    pub fn remembers(&self) -> bool {
        !self.silent()
    }

    /// Whether this member's log lacks what it once confirmed, and no leader has given it back yet. Nobody is elected with
    /// its help until then. Who joins has forgotten nothing.
    pub fn has_forgotten(&self) -> bool {
        matches!(self.standing, Standing::Forgotten(_))
    }

    /// Whether the member stays out of elections because it may have forgotten what it promised.
    pub(super) fn silent(&self) -> bool {
        match self.standing {
            Standing::Whole => false,
            Standing::Joining(_) => self.silence > 0,
            Standing::Forgotten(_) => true,
        }
    }

    /// A tick passed or something came in: a member that forgot may have caught up.
    pub(super) fn listen(&mut self) {
        let Some(goal) = self.standing.goal() else {
            return;
        };
        let raft = &self.node.raft;
        let committed = raft.raft_log.committed;
        let arrived = committed > 0 && goal.index <= committed;
        // Whatever was committed in earlier terms stands before an entry of this leader's own term.
        if raft.leader_id != 0 && arrived && raft.commit_to_current_term() {
            self.stand(Standing::Whole);
        }
    }

    /// Takes a leader's heartbeat without what it says of our log, and tells the leader where our log ends. Leaders of
    /// other implementations do not believe that: for them it is an old message.
    fn admit_loss(&mut self, mut heartbeat: Message, last: u64) {
        let mut loss = Message {
            to: heartbeat.from,
            index: heartbeat.commit,
            reject: true,
            reject_hint: last,
            context: ADMISSION,
            ..Default::default()
        };
        loss.set_msg_type(MessageType::MsgAppendResponse);
        // What stands in our log behind this was never compared with the leader's.
        heartbeat.commit = self.node.raft.raft_log.committed;
        let _ = self.node.step(heartbeat);
        self.repeatable();
        loss.from = self.options.id;
        loss.term = self.node.raft.term;
        self.node.raft.msgs.push(loss);
    }

    /// Whether a leader is to heed this refusal of entries.
    ///
    /// A member whose log ends before what it once confirmed gets everything again. What was committed with its
    /// confirmation stays committed: the leader never takes that back, and the member takes no part in electing another
    /// before it has caught up. So it has to know of its loss first, and heartbeats prove it only until we believe it.
    pub(super) fn believe(&mut self, refusal: &Message) -> bool {
        let committed = self.node.raft.raft_log.committed;
        if let Some(progress) = self.node.raft.mut_prs().get_mut(refusal.from)
            && refusal.reject_hint < progress.matched
        {
            if refusal.reject_hint < committed && refusal.context != ADMISSION {
                return false;
            }
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = refusal.reject_hint + 1;
        }
        true
    }

    pub(super) fn stand(&mut self, standing: Standing) {
        if self.standing != standing {
            self.standing = standing;
            self.standing_changed = true;
        }
    }
}
