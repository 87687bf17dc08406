//! Leadership transfer on shutdown, and fast failover after a leader crash.
//!
//! A leader that is shutting down ([`Event::PrepareShutdown`](super::core::Event::PrepareShutdown))
//! proposes the messages it has accepted and transfers leadership to the most up-to-date consenter.
//! It exits once another consenter leads and no acknowledged message is pending.
//!
//! Followers detect a crashed leader. Raft alone notices only the leader's silence, after one to
//! two times `ElectionTick` ticks, which is five to ten seconds with Fabric's defaults. But when a
//! process dies, its connections break and new connections fail. Each follower watches for this
//! ([`Action::Watch`]), waits until a heartbeat is overdue, and then forgets the leader. PreVote
//! still applies, so an election starts only when a majority has done the same. Safety does not
//! depend on this mechanism.
//!
//! Fast failover is not triggered by a slow leader (its connections stay open), a connection reset
//! (reconnecting succeeds), or a restarted listener (the leader's outgoing connections still
//! deliver heartbeats). If connections do not break, as after a power failure or when the network
//! drops all packets, Raft's normal timeouts apply. They also apply to Fabric's orderers, which
//! have no fast failover.
//!
//! To avoid split votes, followers campaign in a fixed order that differs per channel. A follower
//! that gets a vote request from a candidate with an older log campaigns at once. After a split
//! vote, the candidates retry in the fixed order.

use std::time::Duration;

use quorate_consensus::{GroupState, eraftpb};
use tracing::info;

use super::consenters::first_candidate;
use super::core::{Action, Channel, LOG};

/// Duration of a fast failover, in heartbeat intervals. During this time client messages wait for a
/// new leader and followers campaign ahead of the election timeout.
const FAILOVER_HEARTBEATS: u32 = 6;

/// How long a follower refrains from campaigning while another member's election runs, in heartbeat
/// intervals.
const ELECTION_HEARTBEATS: u32 = 3;

/// The state of fast failover and of the leadership transfer on shutdown.
#[derive(Debug, Default)]
pub(super) struct FailoverState {
    /// The time of the last message from the leader.
    last_leader_contact: Duration,
    /// Set while the leader is unreachable: the time at which it is presumed dead unless a message
    /// from it arrives.
    leader_deadline: Option<Duration>,
    leaderless: Option<LeaderlessPeriod>,
    shutdown: Option<ShutdownState>,
}

/// The phase of a graceful shutdown.
#[derive(Debug)]
enum ShutdownState {
    /// This orderer was the leader and is transferring leadership.
    Transferring {
        /// The consenters that were already asked to take over.
        tried: Vec<u64>,
        /// The time at which the next consenter is asked.
        next_attempt: Duration,
    },
    /// The channel only waits for its pending messages to complete.
    Draining,
}

/// A fast failover in progress, after the leader was presumed dead.
#[derive(Debug)]
struct LeaderlessPeriod {
    /// The time of this follower's next campaign.
    next_campaign: Duration,
    /// The time at which fast failover ends and only Raft's own timeouts apply.
    end: Duration,
    /// This follower's position in the campaign order, from 0.
    rank: u32,
    /// The term in which both this follower and another member were candidates.
    contested_term: Option<u64>,
}

impl FailoverState {
    /// Returns the next time at which [`Channel::run_failover_timers`] has work to do.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let leaderless = self.leaderless.as_ref();
        let leaderless = leaderless.map(|leaderless| leaderless.next_campaign.min(leaderless.end));
        let next_transfer = match self.shutdown {
            Some(ShutdownState::Transferring { next_attempt, .. }) => Some(next_attempt),
            _ => None,
        };
        let others = self.leader_deadline.into_iter().chain(next_transfer);
        others.chain(leaderless).min()
    }

    /// Returns whether a failover or leadership transfer is in progress, so that a new leader is
    /// likely soon.
    pub(super) fn expects_leader_soon(&self) -> bool {
        self.leaderless.is_some() || self.is_transferring()
    }

    /// Returns whether the process is shutting down.
    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    /// Returns whether leadership is being transferred because of a shutdown.
    pub(super) fn is_transferring(&self) -> bool {
        matches!(self.shutdown, Some(ShutdownState::Transferring { .. }))
    }
}

impl Channel {
    pub(super) fn heartbeat_interval(&self) -> Duration {
        self.tick.saturating_mul(self.options.heartbeat_tick.max(1))
    }

    /// Starts a graceful shutdown, and transfers leadership if this orderer is the leader.
    pub(super) fn prepare_shutdown(&mut self) {
        if self.failover.is_shutting_down() {
            return;
        }
        self.failover.shutdown = Some(ShutdownState::Draining);
        if self.role.state == GroupState::Leader {
            // Cut the pending batch now. If the in-flight limit is reached, the batch goes to the
            // next leader.
            self.on_batch_timeout();
            self.transfer_to_next(Vec::new());
        }
    }

    /// Transfers leadership to the best active consenter that is not in `tried`. Gives up if there
    /// is none, because the others may have stopped too.
    fn transfer_to_next(&mut self, mut tried: Vec<u64>) {
        let transferee = self.pick_transferee(&tried);
        let Some(transferee) = transferee.filter(|id| self.activity.active().contains(id)) else {
            self.failover.shutdown = Some(ShutdownState::Draining);
            return;
        };
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Transferring leadership to {transferee} because this orderer is shutting down");
        tried.push(transferee);
        let next_attempt = self.now.monotonic + self.heartbeat_interval();
        self.failover.shutdown = Some(ShutdownState::Transferring {
            tried,
            next_attempt,
        });
        self.group.transfer_leader(transferee);
    }

    /// Returns whether a [graceful shutdown](super::core::Event::PrepareShutdown) is complete:
    /// leadership has moved to another consenter, if one is available, and no accepted message is
    /// pending.
    pub fn is_ready_for_shutdown(&self) -> bool {
        let transfer_done = match self.failover.shutdown {
            None => false,
            Some(ShutdownState::Transferring { .. }) => {
                ![0, self.raft_id].contains(&self.role.leader)
            }
            Some(ShutdownState::Draining) => true,
        };
        self.halted || transfer_done && self.ordering.is_idle()
    }

    /// Asks the driver to watch the connection to the leader, if another orderer leads.
    pub(super) fn watch_leader(&mut self) {
        self.failover.leader_deadline = None;
        let leader = Some(self.role.leader).filter(|id| *id != 0 && *id != self.raft_id);
        self.pending_actions.push(Action::Watch {
            leader,
            timeout: self.heartbeat_interval(),
        });
    }

    /// Resets the failover state after the leader changed or was lost.
    pub(super) fn reset_failover(&mut self) {
        self.failover.last_leader_contact = self.now.monotonic;
        if self.role.leader != 0 {
            self.failover.leaderless = None;
        }
        self.watch_leader();
    }

    /// Starts the countdown to failover because connections to the leader fail.
    pub(super) fn on_leader_unreachable(&mut self, leader: u64) {
        if leader == self.role.leader && leader != self.raft_id {
            // Allow for a slightly late heartbeat.
            let silence = self.heartbeat_interval().saturating_mul(5) / 4;
            self.failover.leader_deadline = Some(self.failover.last_leader_contact + silence);
        }
    }

    /// Updates the failover state from an incoming Raft message, before the Raft group processes
    /// the message.
    pub(super) fn observe_message(&mut self, message: &eraftpb::Message) {
        if message.from == self.role.leader {
            self.failover.last_leader_contact = self.now.monotonic;
            if self.failover.leader_deadline.is_some() {
                self.watch_leader();
            }
        }
        let (now, heartbeat_interval) = (self.now.monotonic, self.heartbeat_interval());
        let Some(leaderless) = &mut self.failover.leaderless else {
            return;
        };
        let status = self.group.status();
        let other_is_campaigning = match message.msg_type {
            eraftpb::MessageType::MsgRequestVote => message.term >= status.term,
            // The other candidate's vote request may still be in transit.
            eraftpb::MessageType::MsgRequestPreVoteResponse => {
                message.reject && message.term > status.term
            }
            _ => false,
        };
        if status.role.state == GroupState::Follower && self.group.is_ahead_of_candidate(message) {
            leaderless.next_campaign = now;
        } else if other_is_campaigning {
            let delay = if status.role.state == GroupState::Candidate && message.term == status.term
            {
                leaderless.contested_term = Some(status.term);
                // With other voters present, one of the two candidates may still win.
                heartbeat_interval / 2
                    + heartbeat_interval.saturating_mul(ELECTION_HEARTBEATS * leaderless.rank)
            } else {
                // Campaigning now would depose the candidate that this member votes for.
                heartbeat_interval.saturating_mul(ELECTION_HEARTBEATS)
            };
            leaderless.next_campaign = now + delay;
            leaderless.end = leaderless
                .end
                .max(now + heartbeat_interval.saturating_mul(ELECTION_HEARTBEATS + 1));
        }
    }

    /// Runs the leadership transfer and failover steps that are due.
    pub(super) fn run_failover_timers(&mut self) {
        let now = self.now.monotonic;
        let heartbeat_interval = self.heartbeat_interval();
        if let Some(ShutdownState::Transferring {
            tried,
            next_attempt,
        }) = &mut self.failover.shutdown
            && *next_attempt <= now
        {
            if self.role.state == GroupState::Leader {
                let tried = std::mem::take(tried);
                self.transfer_to_next(tried);
            } else {
                *next_attempt = now + heartbeat_interval;
            }
        }
        let leader_deadline = self.failover.leader_deadline;
        if leader_deadline.is_some_and(|end| end <= now) {
            self.failover.leader_deadline = None;
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Leader {} is silent and does not accept connections: it is presumed dead", self.role.leader);
            self.group.clear_leader();
            let rank = self.campaign_rank();
            self.failover.leaderless = Some(LeaderlessPeriod {
                rank,
                contested_term: None,
                next_campaign: now + heartbeat_interval.saturating_mul(rank) / 2,
                end: now + heartbeat_interval.saturating_mul(FAILOVER_HEARTBEATS),
            });
        }
        let Some(leaderless) = &mut self.failover.leaderless else {
            return;
        };
        if leaderless.end <= now {
            self.failover.leaderless = None;
        } else if leaderless.next_campaign <= now {
            // The other followers may detect the crash slightly later, so repeat the pre-vote
            // often. Do not restart a real election, because that would discard the votes already
            // granted.
            let status = self.group.status();
            if status.role.state == GroupState::Candidate
                && leaderless.contested_term != Some(status.term)
            {
                leaderless.next_campaign = now + heartbeat_interval;
            } else {
                leaderless.next_campaign = now + heartbeat_interval / 8;
                self.group.campaign();
            }
        }
    }

    /// Returns this follower's position in the campaign order, from 0.
    fn campaign_rank(&self) -> u32 {
        let ids = self.consenters.ids();
        let candidates: Vec<u64> = ids
            .iter()
            .copied()
            .filter(|id| *id != self.role.leader)
            .collect();
        let Some(position) = candidates.iter().position(|id| *id == self.raft_id) else {
            return 0;
        };
        // Rotate the order by channel name, or one orderer would become the leader of all channels.
        let first = first_candidate(&self.name, candidates.len()) as usize - 1;
        u32::try_from((position + candidates.len() - first) % candidates.len()).unwrap_or(0)
    }
}
