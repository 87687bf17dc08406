//! Transfers leadership when this orderer leaves the channel, because its process shuts down or
//! because it was removed from the Raft group.
//!
//! A leader that is shutting down proposes the messages it has accepted and transfers leadership to
//! the most up-to-date consenter. It exits once another consenter leads and no acknowledged message
//! is pending.

use std::time::Duration;

use quorate_consensus::{Group, GroupState, RaftId, Role};

use super::activity::ActivityTracker;
use super::label::{Label, log};
use super::timing::Timing;

/// The progress of this orderer in leaving a channel, at shutdown or after its removal.
#[derive(Debug)]
pub(super) struct Departure {
    label: Label,
    timing: Timing,
    shutdown: Option<ShutdownPhase>,
    /// Ticks left until a leader that was removed from the Raft group stops serving the channel.
    step_down_ticks: Option<u32>,
}

#[derive(Debug)]
enum ShutdownPhase {
    /// This orderer was the leader and is transferring leadership.
    Transferring {
        /// The consenters that this stopping leader has already asked to take over leadership.
        tried: Vec<RaftId>,
        /// The time at which another consenter is asked to take over leadership.
        next_attempt: Duration,
    },
    /// The shutdown needs no leadership transfer, and waits only for accepted messages to be
    /// ordered.
    Draining,
}

impl Departure {
    pub(super) fn new(label: Label, timing: Timing) -> Self {
        Self { label, timing, shutdown: None, step_down_ticks: None }
    }

    /// Returns when the next consenter is to be asked to take over leadership, if a transfer runs.
    pub(super) fn deadline(&self) -> Option<Duration> {
        match self.shutdown {
            Some(ShutdownPhase::Transferring { next_attempt, .. }) => Some(next_attempt),
            _ => None,
        }
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    /// Returns whether leadership is being transferred because of a shutdown.
    pub(super) fn is_transferring(&self) -> bool {
        matches!(self.shutdown, Some(ShutdownPhase::Transferring { .. }))
    }

    /// Returns whether a shutdown has started and no longer waits for another consenter to lead.
    pub(super) fn is_transfer_done(&self, leader: RaftId) -> bool {
        match self.shutdown {
            None => false,
            Some(ShutdownPhase::Transferring { .. }) => {
                ![RaftId::NONE, self.label.raft_id()].contains(&leader)
            }
            Some(ShutdownPhase::Draining) => true,
        }
    }

    pub(super) fn start_shutdown(&mut self) {
        self.shutdown = Some(ShutdownPhase::Draining);
    }

    /// Continues the shutdown by transferring leadership to the best active consenter that was not
    /// asked yet. Gives up if there is none, because the others may have stopped too.
    pub(super) fn transfer_leadership(
        &mut self,
        now: Duration,
        activity: &ActivityTracker,
        group: &mut Group,
    ) {
        let mut tried = match self.shutdown.replace(ShutdownPhase::Draining) {
            Some(ShutdownPhase::Transferring { tried, .. }) => tried,
            _ => Vec::new(),
        };
        let transferee = activity.pick_transferee(&group.status(), &tried);
        let Some(transferee) = transferee.filter(|id| activity.active().contains(id)) else {
            return;
        };
        log!(
            info,
            self.label,
            "Transferring leadership to {transferee} because this orderer is shutting down"
        );
        tried.push(transferee);
        self.shutdown = Some(ShutdownPhase::Transferring {
            tried,
            next_attempt: now + self.timing.heartbeat_interval(),
        });
        group.transfer_leader(transferee);
    }

    /// Asks the next consenter to take over if the previous one has not done so in time.
    pub(super) fn run_timers(
        &mut self,
        now: Duration,
        role: Role,
        activity: &ActivityTracker,
        group: &mut Group,
    ) {
        if let Some(ShutdownPhase::Transferring { next_attempt, .. }) = &mut self.shutdown
            && *next_attempt <= now
        {
            if role.state == GroupState::Leader {
                self.transfer_leadership(now, activity, group);
            } else {
                *next_attempt = now + self.timing.heartbeat_interval();
            }
        }
    }

    /// Starts to step down as a leader that was removed from the Raft group.
    ///
    /// The followers may not know yet that the change is committed, and without this leader they
    /// might never reach a majority of the old membership. So the channel keeps running until
    /// another member leads or the followers have had time to learn of the commit.
    pub(super) fn step_down(&mut self, activity: &ActivityTracker, group: &mut Group) {
        log!(
            info,
            self.label,
            "Current leader is being removed from channel, attempt leadership transfer"
        );
        self.step_down_ticks = Some(self.timing.election_ticks().saturating_mul(2));
        if let Some(successor) = activity.pick_transferee(&group.status(), &[]) {
            group.transfer_leader(successor);
        }
    }

    pub(super) fn is_stepping_down(&self) -> bool {
        self.step_down_ticks.is_some()
    }

    /// Counts a tick. Returns whether a removed leader has waited long enough and must halt.
    pub(super) fn tick(&mut self) -> bool {
        let is_over = self.step_down_ticks == Some(0);
        self.step_down_ticks = self.step_down_ticks.map(|ticks| ticks.saturating_sub(1));
        is_over
    }
}
