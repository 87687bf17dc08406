//! Fast failover after a leader crash.
//!
//! Followers detect a crashed leader. Raft alone notices only the leader's silence, after one to
//! two times `ElectionTick` ticks, which is five to ten seconds with Fabric's defaults. But when a
//! process dies, its connections break and new connections fail. Each follower watches for this
//! ([`Action::WatchPeer`]), waits until a heartbeat is overdue, and then forgets the leader.
//! PreVote still applies, so an election starts only when a majority has done the same. Safety does
//! not depend on this mechanism.
//!
//! Fast failover is not triggered by a slow leader (its connections stay open), a connection reset
//! (reconnecting succeeds), or a restarted listener (the leader's outgoing connections still
//! deliver heartbeats). If connections do not break, as after a power failure or when the network
//! drops all packets, Raft's normal timeouts apply. They also apply to Fabric's orderers, which
//! have no fast failover.
//!
//! To avoid split votes, followers campaign in a fixed order that differs per channel. A follower
//! that gets a vote request from a candidate with an older log campaigns at once. After a split
//! vote, the candidates retry in the fixed order. They also do so if Raft's timeouts have caused the
//! election, because the next timeout would double the pause.

use std::time::Duration;

use quorate_consensus::eraftpb::{Message, MessageType};
use quorate_consensus::{Group, GroupState, RaftId, Term};

use super::consenters::first_candidate;
use super::events::Action;
use super::label::{Label, log};
use super::outbox::Outbox;

/// For how many heartbeat intervals after detecting a leader crash the followers campaign ahead of
/// Raft's election timeout, and client messages wait for a new leader.
const FAILOVER_HEARTBEATS: u32 = 6;

/// How long a follower refrains from campaigning while another member's election runs, in heartbeat
/// intervals.
const ELECTION_HEARTBEATS: u32 = 3;

/// Detects the crash of the leader, and campaigns ahead of the election timeout.
#[derive(Debug)]
pub(super) struct FastFailover {
    label: Label,
    heartbeat_interval: Duration,
    /// The leader's Raft ID, or [`RaftId::NONE`] if there is no leader.
    leader: RaftId,
    /// The time of the last message from the leader.
    last_leader_contact: Duration,
    /// The time of the previous leader's last message, or at which this orderer stopped leading.
    previous_leader_end: Duration,
    /// Set while the leader is unreachable: the time at which it is presumed dead unless a message
    /// from it arrives.
    leader_deadline: Option<Duration>,
    leaderless: Option<LeaderlessPeriod>,
}

/// The period after a presumed leader crash or a split vote, in which followers campaign before
/// Raft's timeout.
#[derive(Debug)]
struct LeaderlessPeriod {
    /// The time at which this follower next starts a Raft election.
    next_campaign: Duration,
    /// The delay before the next pre-vote is repeated. It doubles each time.
    pre_vote_backoff: Duration,
    /// The time at which early elections after a leader crash end and only Raft's timeouts apply.
    end: Duration,
    /// This follower's position, from 0, in the order in which followers start elections.
    rank: u32,
    /// The term in which both this follower and another member were candidates.
    contested_term: Option<Term>,
}

impl LeaderlessPeriod {
    fn new(now: Duration, heartbeat_interval: Duration, rank: u32) -> Self {
        Self {
            rank,
            pre_vote_backoff: heartbeat_interval / 8,
            contested_term: None,
            next_campaign: now + heartbeat_interval.saturating_mul(rank) / 2,
            end: now + heartbeat_interval.saturating_mul(FAILOVER_HEARTBEATS),
        }
    }
}

impl FastFailover {
    pub(super) fn new(label: Label, heartbeat_interval: Duration) -> Self {
        Self {
            label,
            heartbeat_interval,
            leader: RaftId::NONE,
            last_leader_contact: Duration::ZERO,
            previous_leader_end: Duration::ZERO,
            leader_deadline: None,
            leaderless: None,
        }
    }

    /// Returns when the leader is next presumed dead, or an early election is due or given up.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let leaderless = self.leaderless.as_ref();
        let leaderless = leaderless.map(|leaderless| leaderless.next_campaign.min(leaderless.end));
        self.leader_deadline.into_iter().chain(leaderless).min()
    }

    /// Returns whether a failover is in progress, so that a new leader is likely soon.
    pub(super) fn is_in_progress(&self) -> bool {
        self.leaderless.is_some()
    }

    pub(super) fn previous_leader_end(&self) -> Duration {
        self.previous_leader_end
    }

    /// Requests to be notified if connections to the leader fail, unless this orderer leads.
    pub(super) fn watch_leader(&mut self, outbox: &mut Outbox) {
        self.leader_deadline = None;
        outbox.push(Action::WatchPeer {
            peer: Some(self.leader).filter(|id| *id != RaftId::NONE && *id != self.label.raft_id()),
            timeout: self.heartbeat_interval,
        });
    }

    /// Resets leader crash detection for a new leader, which is [`RaftId::NONE`] if there is none.
    pub(super) fn on_leader_changed(&mut self, now: Duration, leader: RaftId, outbox: &mut Outbox) {
        if self.leader == self.label.raft_id() {
            self.previous_leader_end = now;
        } else if self.leader != RaftId::NONE {
            self.previous_leader_end = self.last_leader_contact;
        }
        self.leader = leader;
        self.last_leader_contact = now;
        if leader != RaftId::NONE {
            self.leaderless = None;
        }
        self.watch_leader(outbox);
    }

    /// Starts the countdown to failover if `peer`, to which connections fail, is the leader.
    pub(super) fn on_unreachable(&mut self, peer: RaftId) {
        if peer == self.leader && peer != self.label.raft_id() {
            // Allow for a slightly late heartbeat.
            let silence = self.heartbeat_interval.saturating_mul(5) / 4;
            self.leader_deadline = Some(self.last_leader_contact + silence);
        }
    }

    /// Checks an incoming Raft message for evidence of a live leader or a competing election. Call
    /// this before the Raft group processes the message.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        message: &Message,
        group: &Group,
        outbox: &mut Outbox,
    ) {
        if RaftId(message.from) == self.leader {
            self.last_leader_contact = now;
            if self.leader_deadline.is_some() {
                self.watch_leader(outbox);
            }
        }
        let heartbeat_interval = self.heartbeat_interval;
        if self.leaderless.is_none() && is_from_rival(message, group) {
            // These candidates do not know the order, because they have forgotten the leader.
            let rank = u32::from(message.from < message.to);
            self.leaderless = Some(LeaderlessPeriod::new(now, heartbeat_interval, rank));
        }
        let Some(leaderless) = &mut self.leaderless else {
            return;
        };
        let status = group.status();
        let other_is_campaigning = match message.msg_type {
            MessageType::MsgRequestVote => Term(message.term) >= status.term,
            // The other candidate's vote request may still be in transit.
            MessageType::MsgRequestPreVoteResponse => {
                message.reject && Term(message.term) > status.term
            }
            _ => false,
        };
        if status.role.state == GroupState::Follower && group.is_ahead_of_candidate(message) {
            leaderless.next_campaign = now;
        } else if other_is_campaigning {
            let delay = if is_from_rival(message, group) {
                leaderless.contested_term = Some(status.term);
                // With other voters present, one of the two candidates may still win.
                heartbeat_interval / 2
                    + heartbeat_interval.saturating_mul(ELECTION_HEARTBEATS * leaderless.rank)
            } else {
                // Campaigning now would depose the candidate that this member votes for.
                heartbeat_interval.saturating_mul(ELECTION_HEARTBEATS)
            };
            leaderless.next_campaign = now + delay;
            let election_end = now + heartbeat_interval.saturating_mul(ELECTION_HEARTBEATS + 1);
            leaderless.end = leaderless.end.max(election_end);
        }
    }

    /// Presumes an unreachable leader dead, or starts an early election, if either is due.
    pub(super) fn run_timers(&mut self, now: Duration, consenters: &[RaftId], group: &mut Group) {
        let heartbeat_interval = self.heartbeat_interval;
        if self.leader_deadline.take_if(|end| *end <= now).is_some() {
            log!(
                info,
                self.label,
                "Leader {} is silent and does not accept connections: it is presumed dead",
                self.leader
            );
            group.clear_leader();
            let rank = self.campaign_rank(consenters);
            self.leaderless = Some(LeaderlessPeriod::new(now, heartbeat_interval, rank));
        }
        let Some(leaderless) = &mut self.leaderless else {
            return;
        };
        if leaderless.end <= now {
            self.leaderless = None;
        } else if leaderless.next_campaign <= now {
            // The other followers may detect the crash slightly later, so repeat the pre-vote soon.
            // Back off, because Fabric's orderers ignore it until their election timeout. Do not
            // restart a real election, because that would discard the votes already granted.
            let status = group.status();
            if status.role.state == GroupState::Candidate
                && leaderless.contested_term != Some(status.term)
            {
                leaderless.next_campaign = now + heartbeat_interval;
            } else {
                leaderless.next_campaign = now + leaderless.pre_vote_backoff;
                leaderless.pre_vote_backoff = leaderless.pre_vote_backoff.saturating_mul(2);
                group.campaign();
            }
        }
    }

    /// Returns this follower's position, from 0, in the order in which followers start elections.
    fn campaign_rank(&self, consenters: &[RaftId]) -> u32 {
        let mut candidates = consenters.to_vec();
        candidates.retain(|id| *id != self.leader);
        let Some(position) = candidates.iter().position(|id| *id == self.label.raft_id()) else {
            return 0;
        };
        // Rotate the order by channel name, or one orderer would become the leader of all channels.
        let first = first_candidate(self.label.channel(), candidates.len()).0 as usize - 1;
        u32::try_from((position + candidates.len() - first) % candidates.len()).unwrap_or(0)
    }
}

/// Returns whether `message` asks for a vote in the term in which this member is a candidate too.
fn is_from_rival(message: &Message, group: &Group) -> bool {
    message.msg_type == MessageType::MsgRequestVote && {
        let status = group.status();
        status.role.state == GroupState::Candidate && Term(message.term) == status.term
    }
}
