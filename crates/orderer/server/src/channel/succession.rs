//! When the leader's process ends.
//!
//! One that is asked to end says so ([`Event::Resign`](super::core::Event::Resign)): it proposes what it has taken over, asks
//! the consenter that is furthest ahead to lead, and ends when that is so and nothing is left that it has acknowledged.
//!
//! One that ends without a word is missed.
//!
//! Raft notices the end of a leader by its silence alone, after `ElectionTick` ticks and up to as many more: five to ten
//! seconds with Fabric's defaults. But a process that ends leaves a trace: its connections break, and nobody accepts new
//! ones. Every follower looks for that trace by itself ([`Action::Watch`]), waits until the leader has been silent for
//! longer than it ever is while it lives, and then no longer believes in it. Only when a majority has come to the same
//! conclusion does an election begin: PreVote is in force as always, and what is safe does not depend on any of this.
//!
//! A leader that is slow, a connection that was reset, a listener that is started again do not come to it: the first keeps
//! its connections, the second can be made anew, and in the third case the leader's own connections bring its heartbeats.
//! Where the trace is missing (a machine without power, a network that swallows everything) and among Fabric's orderers,
//! which do not look for it, elections come when Raft's time-outs say so.
//!
//! So that the followers do not compete, each has a place in the order of succession, another one in each channel. One that
//! is asked for its vote by somebody whose log ends before its own need not wait for its turn. Those who compete all
//! the same try again in that order.

use std::time::Duration;

use quorate_consensus::{GroupState, eraftpb};
use tracing::info;

use super::consenters::first_candidate;
use super::core::{Action, Channel, LOG};

/// How long clients' messages wait for a successor, and the followers try out of turn to become it, in heartbeats.
const HEARTBEATS: u32 = 6;

/// How long another one's election is left alone, in heartbeats.
const ELECTION_HEARTBEATS: u32 = 3;

/// The state of a follower in this matter.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// When the leader was heard of last.
    heard: Duration,
    /// When it is taken for gone, since nobody is where it was, unless it is heard of before.
    doubtful_until: Option<Duration>,
    vacancy: Option<Vacancy>,
    resigning: Option<Resigning>,
}

/// This process is about to end.
#[derive(Debug)]
enum Resigning {
    /// We led, and another one is to.
    HandsOver {
        /// Who were asked.
        asked: Vec<u64>,
        /// When the next one is asked.
        next: Duration,
    },
    /// What is on its way through here is to arrive, and that is all.
    Settles,
}

/// The leader is gone.
#[derive(Debug)]
struct Vacancy {
    /// When we ask for votes next.
    candidacy: Duration,
    /// When the matter is left to Raft's own time-outs.
    end: Duration,
    /// Ours in the order of succession.
    place: u32,
    /// The term in which we stood for election, and another one did too.
    contested: Option<u64>,
}

impl Succession {
    /// When [`Channel::succeed`] has something to do.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let vacancy = self.vacancy.as_ref();
        let vacancy = vacancy.map(|vacancy| vacancy.candidacy.min(vacancy.end));
        let request = match self.resigning {
            Some(Resigning::HandsOver { next, .. }) => Some(next),
            _ => None,
        };
        let others = self.doubtful_until.into_iter().chain(request);
        others.chain(vacancy).min()
    }

    /// Whether there will probably be a leader in a moment.
    pub(super) fn is_open(&self) -> bool {
        self.vacancy.is_some() || self.hands_over()
    }

    /// Whether this process is about to end.
    pub(super) fn is_resigning(&self) -> bool {
        self.resigning.is_some()
    }

    /// Whether another orderer is to order from now on.
    pub(super) fn hands_over(&self) -> bool {
        matches!(self.resigning, Some(Resigning::HandsOver { .. }))
    }
}

impl Channel {
    pub(super) fn heartbeat(&self) -> Duration {
        self.tick.saturating_mul(self.options.heartbeat_tick.max(1))
    }

    /// Leaves the office, if it is ours, and everything in good order.
    pub(super) fn resign(&mut self) {
        if self.succession.is_resigning() {
            return;
        }
        self.succession.resigning = Some(Resigning::Settles);
        if self.role.state == GroupState::Leader {
            // What waits for the next block need not wait for its time. If the pipe is full, it is the successor's.
            self.batch_timeout();
            self.hand_over(Vec::new());
        }
    }

    /// Asks the next one who is heard of to lead, if there is one: it may have ended as well.
    fn hand_over(&mut self, mut asked: Vec<u64>) {
        let successor = self.successor(&asked);
        let Some(successor) = successor.filter(|id| self.activity.active().contains(id)) else {
            self.succession.resigning = Some(Resigning::Settles);
            return;
        };
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Transferring leadership to {successor}, because this orderer stops");
        asked.push(successor);
        let next = self.now.monotonic + self.heartbeat();
        self.succession.resigning = Some(Resigning::HandsOver { asked, next });
        self.group.transfer_leader(successor);
    }

    /// Whether this orderer, asked to [resign](super::core::Event::Resign), is missed by nobody: another one leads in its
    /// place, if there is one who can, and nothing is left here that a client was told is taken over.
    pub fn has_resigned(&self) -> bool {
        let is_over = match self.succession.resigning {
            None => false,
            Some(Resigning::HandsOver { .. }) => ![0, self.raft_id].contains(&self.role.leader),
            Some(Resigning::Settles) => true,
        };
        self.halted || is_over && self.ordering.is_idle()
    }

    /// Has the leader's connection watched, if somebody else leads.
    pub(super) fn watch_leader(&mut self) {
        self.succession.doubtful_until = None;
        let leader = Some(self.role.leader).filter(|id| *id != 0 && *id != self.raft_id);
        self.out.push(Action::Watch {
            leader,
            patience: self.heartbeat(),
        });
    }

    /// There is another leader, or none.
    pub(super) fn leader_succeeded(&mut self) {
        self.succession.heard = self.now.monotonic;
        if self.role.leader != 0 {
            self.succession.vacancy = None;
        }
        self.watch_leader();
    }

    /// Nobody is where the leader was.
    pub(super) fn leader_lost(&mut self, leader: u64) {
        if leader == self.role.leader && leader != self.raft_id {
            // A heartbeat may be late by a little.
            let silence = self.heartbeat().saturating_mul(5) / 4;
            self.succession.doubtful_until = Some(self.succession.heard + silence);
        }
    }

    /// Looks at a message for what it says in this matter, before the group takes it.
    pub(super) fn overhear(&mut self, message: &eraftpb::Message) {
        if message.from == self.role.leader {
            self.succession.heard = self.now.monotonic;
            if self.succession.doubtful_until.is_some() {
                self.watch_leader();
            }
        }
        let (now, heartbeat) = (self.now.monotonic, self.heartbeat());
        let Some(vacancy) = &mut self.succession.vacancy else {
            return;
        };
        let status = self.group.status();
        let another_stands = match message.msg_type {
            eraftpb::MessageType::MsgRequestVote => message.term >= status.term,
            // Its request may be on the way still.
            eraftpb::MessageType::MsgRequestPreVoteResponse => {
                message.reject && message.term > status.term
            }
            _ => false,
        };
        if status.role.state == GroupState::Follower && self.group.outdoes(message) {
            vacancy.candidacy = now;
        } else if another_stands {
            let pause = if status.role.state == GroupState::Candidate && message.term == status.term
            {
                vacancy.contested = Some(status.term);
                // One of us may win yet, where there are others to vote.
                heartbeat / 2 + heartbeat.saturating_mul(ELECTION_HEARTBEATS * vacancy.place)
            } else {
                // Asking on would unseat the one whom we elect.
                heartbeat.saturating_mul(ELECTION_HEARTBEATS)
            };
            vacancy.candidacy = now + pause;
            vacancy.end = vacancy
                .end
                .max(now + heartbeat.saturating_mul(ELECTION_HEARTBEATS + 1));
        }
    }

    /// Does what is due.
    pub(super) fn succeed(&mut self) {
        let now = self.now.monotonic;
        let heartbeat = self.heartbeat();
        if let Some(Resigning::HandsOver { asked, next }) = &mut self.succession.resigning
            && *next <= now
        {
            if self.role.state == GroupState::Leader {
                let asked = std::mem::take(asked);
                self.hand_over(asked);
            } else {
                *next = now + heartbeat;
            }
        }
        let doubtful_until = self.succession.doubtful_until;
        if doubtful_until.is_some_and(|end| end <= now) {
            self.succession.doubtful_until = None;
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "The leader {} is silent and nobody accepts connections in its place: it is taken for gone", self.role.leader);
            self.group.forget_leader();
            let place = self.place();
            self.succession.vacancy = Some(Vacancy {
                place,
                contested: None,
                candidacy: now + heartbeat.saturating_mul(place) / 2,
                end: now + heartbeat.saturating_mul(HEARTBEATS),
            });
        }
        let Some(vacancy) = &mut self.succession.vacancy else {
            return;
        };
        if vacancy.end <= now {
            self.succession.vacancy = None;
        } else if vacancy.candidacy <= now {
            // The others may need a moment longer to come to the same conclusion, so they are asked often. Once it is about
            // votes, asking again would take back what was given.
            let status = self.group.status();
            if status.role.state == GroupState::Candidate && vacancy.contested != Some(status.term)
            {
                vacancy.candidacy = now + heartbeat;
            } else {
                vacancy.candidacy = now + heartbeat / 8;
                self.group.campaign();
            }
        }
    }

    /// Our place in the order of succession, from 0.
    fn place(&self) -> u32 {
        let ids = self.consenters.ids();
        let heirs: Vec<u64> = ids
            .iter()
            .copied()
            .filter(|id| *id != self.role.leader)
            .collect();
        let Some(own) = heirs.iter().position(|id| *id == self.raft_id) else {
            return 0;
        };
        // Otherwise one orderer would inherit all channels.
        let first = first_candidate(&self.name, heirs.len()) as usize - 1;
        u32::try_from((own + heirs.len() - first) % heirs.len()).unwrap_or(0)
    }
}
