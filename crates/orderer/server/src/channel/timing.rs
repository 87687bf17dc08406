//! A channel's tick settings, and the timer that ticks its Raft group.

use std::time::Duration;

use quorate_consensus::{Group, GroupState, Status};
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::config::raft_config::RaftOptions;

use super::label::{Label, log};

/// Upper limit on the tick interval, so that no multiple of a tick overflows the clock.
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Minimum number of heartbeat intervals that must fit into a follower's election timeout for
/// leadership to be stable.
const MIN_HEARTBEATS_PER_ELECTION_TIMEOUT: u32 = 5;

/// A channel's Raft tick interval and timeouts. They are fixed until its Raft group restarts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    options: RaftOptions,
}

impl Timing {
    /// Combines the channel's Raft options with `Consensus.TickIntervalOverride`, and logs a
    /// warning if the result is unsafe.
    pub(super) fn new(
        label: &Label,
        configured: &RaftOptions,
        tick_override: Option<Duration>,
    ) -> Self {
        let tick = tick_override.unwrap_or(configured.tick_interval);
        let options = RaftOptions { tick_interval: tick.min(MAX_TICK_INTERVAL), ..*configured };
        if tick_override.is_some() {
            log!(
                info,
                label,
                "TickIntervalOverride is set, overriding channel configuration tick interval to {}",
                GoDuration::from(options.tick_interval)
            );
            if let Some(mismatch) = timing_mismatch(&options, configured) {
                log!(
                    warn,
                    label,
                    "With Consensus.TickIntervalOverride, {mismatch}. Set the same override \
                     on all orderers, or on none"
                );
            }
        }
        for danger in options.warnings() {
            log!(warn, label, "In this channel {danger}");
        }
        Self { options }
    }

    pub(super) fn tick(&self) -> Duration {
        self.options.tick_interval
    }

    pub(super) fn heartbeat_interval(&self) -> Duration {
        self.tick().saturating_mul(self.options.heartbeat_tick.max(1))
    }

    pub(super) fn election_ticks(&self) -> u32 {
        self.options.election_tick
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.tick().saturating_mul(self.election_ticks())
    }

    /// Logs a warning if leadership could become unstable while the orderers restart with the new
    /// Raft tick settings in `next`.
    pub(super) fn warn_about_restart(&self, label: &Label, next: &RaftOptions) {
        if let Some(mismatch) = timing_mismatch(&self.options, next) {
            log!(warn, label, "If the other orderers restart before this one, {mismatch}");
        }
        for danger in next.warnings() {
            log!(
                warn,
                label,
                "After the orderers restart, {danger}. Change the channel's tick \
                 settings before restarting them"
            );
        }
    }

    fn campaign_ticks(&self) -> u32 {
        self.options.heartbeat_tick.saturating_mul(2).max(1)
    }
}

/// Ticks the Raft group, and campaigns ahead of the election timeout in a new group.
#[derive(Debug)]
pub(super) struct Ticker {
    timing: Timing,
    next_tick: Duration,
    /// Ticks until this member campaigns. Set only for the first candidate of a new group or the
    /// sole member, until a leader is known.
    campaign_in: Option<u32>,
    quiescent: bool,
}

impl Ticker {
    pub(super) fn new(timing: Timing, now: Duration, campaigns_first: bool) -> Self {
        Self {
            timing,
            next_tick: next_tick(now, timing.tick()),
            campaign_in: campaigns_first.then_some(timing.campaign_ticks()),
            quiescent: false,
        }
    }

    pub(super) fn deadline(&self) -> Duration {
        self.next_tick
    }

    /// Returns whether, at the last tick, the whole log was applied and no member was known to lag.
    pub(super) fn is_quiescent(&self) -> bool {
        self.quiescent
    }

    pub(super) fn on_leader_known(&mut self) {
        self.campaign_in = None;
    }

    /// Ticks the group if a tick is due, and then returns its status.
    pub(super) fn tick_if_due(&mut self, now: Duration, group: &mut Group) -> Option<Status> {
        if now < self.next_tick {
            return None;
        }
        // Skip the ticks that were missed while the process was stalled. Running them all at once
        // would make the leader look silent although its messages are merely unread.
        self.next_tick = next_tick(now, self.timing.tick());
        group.tick();
        if let Some(ticks_left) = &mut self.campaign_in {
            *ticks_left -= 1;
            if *ticks_left == 0 {
                group.campaign();
                *ticks_left = self.timing.campaign_ticks();
            }
        }
        let status = group.status();
        let is_leader = status.role.state == GroupState::Leader;
        let mut members = status.members.iter();
        let lagging = members.any(|member| member.id != status.id && member.matched < status.last);
        self.quiescent = status.applied == status.last && !(is_leader && lagging);
        Some(status)
    }
}

/// Returns the time of the next tick, aligned to a multiple of `tick`.
///
/// All channels of a process thus tick together. With a thousand channels, the process wakes up and
/// writes to each peer twice per second instead of two thousand times.
fn next_tick(now: Duration, tick: Duration) -> Duration {
    let since = now.as_nanos().checked_rem(tick.as_nanos()).unwrap_or(0);
    now + tick.saturating_sub(Duration::from_nanos(u64::try_from(since).unwrap_or(0)))
}

/// Describes why leadership would be unstable if this orderer uses the tick settings `ours` and the
/// other orderers use `theirs`. Returns `None` if the settings are compatible.
fn timing_mismatch(ours: &RaftOptions, theirs: &RaftOptions) -> Option<String> {
    let ticks = |options: &RaftOptions, count: u32| {
        let tick = options.tick_interval.min(MAX_TICK_INTERVAL);
        tick.saturating_mul(count)
    };
    let election_timeout = |options: &RaftOptions| ticks(options, options.election_tick);
    let heartbeat = |options: &RaftOptions| ticks(options, options.heartbeat_tick);
    let is_stable = |follower: &RaftOptions, leader: &RaftOptions| {
        election_timeout(follower)
            >= heartbeat(leader).saturating_mul(MIN_HEARTBEATS_PER_ELECTION_TIMEOUT)
    };
    if !is_stable(ours, theirs) {
        Some(format!(
            "this orderer's election timeout is {}, but the other orderers send a heartbeat \
             every {}, so leadership would be unstable",
            GoDuration::from(election_timeout(ours)),
            GoDuration::from(heartbeat(theirs))
        ))
    } else if !is_stable(theirs, ours) {
        Some(format!(
            "this orderer sends a heartbeat every {} as leader, but the other orderers' \
             election timeout is {}, so it could not stay leader",
            GoDuration::from(heartbeat(ours)),
            GoDuration::from(election_timeout(theirs))
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_tick_mismatch_is_reported() {
        let options = RaftOptions {
            tick_interval: Duration::from_millis(500),
            election_tick: 10,
            heartbeat_tick: 1,
            max_inflight_blocks: 5,
            snapshot_interval_size: 16 << 20,
        };
        for (millis, mismatch) in [
            (20, Some("this orderer's election timeout is 200ms")),
            (250, None),
            (500, None),
            (1_000, None),
            (5_000, Some("every 5s as leader")),
        ] {
            let ours = RaftOptions { tick_interval: Duration::from_millis(millis), ..options };
            let found = timing_mismatch(&ours, &options);
            match (found, mismatch) {
                (None, None) => {}
                (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
                (found, _) => unreachable!("{millis} ms: {found:?}"),
            }
        }
    }
}
