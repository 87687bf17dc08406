//! Eviction suspicion: a consenter that has had no leader for a long time may have been removed
//! without being notified, so it asks the other orderers.
//!
//! This module decides when to ask. The state machine acts on the answer.

use std::time::Duration;

use quorate_consensus::{Group, RaftId};
use quorate_fabric::config::duration::GoDuration;

use super::events::Action;
use super::label::{Label, format_ids, log};
use super::outbox::Outbox;

/// Interval at which a leaderless consenter asks other orderers again whether it was removed.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(10);

/// Ticks to wait for responses to a vote request before this orderer suspects its own eviction.
const VOTE_TIMEOUT_TICKS: u32 = 2;

/// Interval between the errors that a consenter logs while it awaits admission to the Raft group.
const ADMISSION_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Tracks how long the channel has been leaderless, and schedules the checks whether this orderer
/// was removed from its consenters.
#[derive(Debug)]
pub(super) struct EvictionSuspicion {
    label: Label,
    /// How long the channel may be leaderless before this orderer first asks if it was removed.
    timeout: Duration,
    vote_timeout: Duration,
    leaderless_since: Option<Duration>,
    next_check: Duration,
    /// Whether this member has campaigned during the current leaderless period. It does so once
    /// before suspecting its eviction.
    has_requested_votes: bool,
    next_admission_report: Duration,
}

impl EvictionSuspicion {
    pub(super) fn new(label: Label, timeout: Duration, tick: Duration, now: Duration) -> Self {
        Self {
            label,
            timeout,
            vote_timeout: tick.saturating_mul(VOTE_TIMEOUT_TICKS),
            leaderless_since: Some(now),
            next_check: now + timeout,
            has_requested_votes: false,
            next_admission_report: Duration::ZERO,
        }
    }

    pub(super) fn on_leader_known(&mut self) {
        self.leaderless_since = None;
        self.has_requested_votes = false;
    }

    /// Starts to measure how long the channel has had no leader, unless already measuring.
    pub(super) fn on_no_leader(&mut self, now: Duration, cluster_size: usize) {
        if self.leaderless_since.is_some() {
            return;
        }
        self.leaderless_since = Some(now);
        self.next_check = now + self.timeout;
        if cluster_size <= 2 {
            log!(warn, self.label, "No leader is present, cluster size is {cluster_size}");
        }
    }

    /// Brings forward the check whether this orderer was removed from the channel, because another
    /// consenter rejected it as a non-member.
    pub(super) fn on_rejected(&mut self, now: Duration) {
        if self.next_check > now + SUSPICION_INTERVAL {
            self.next_check = now;
        }
    }

    /// Handles a tick at which this consenter still waits to be admitted to the Raft group, and
    /// logs an error if it has waited too long.
    ///
    /// A consenter without a WAL waits until the `awaited` members report their term and a leader
    /// admits it. If no consenter has a WAL, as when all Fabric orderers are replaced at once, they
    /// all wait forever.
    pub(super) fn on_not_admitted(&mut self, now: Duration, awaited: &[RaftId]) {
        let timeout = if awaited.is_empty() {
            ADMISSION_REPORT_INTERVAL
        } else {
            // The awaited members may have been removed by blocks that this ledger lacks.
            self.next_check = self.next_check.min(now + SUSPICION_INTERVAL);
            SUSPICION_INTERVAL
        };
        let is_overdue =
            self.leaderless_since.is_some_and(|since| now.saturating_sub(since) >= timeout);
        if !is_overdue || now < self.next_admission_report {
            return;
        }
        self.next_admission_report = now + ADMISSION_REPORT_INTERVAL;
        let reason = match awaited {
            [] => String::new(),
            _ => format!(
                ": without its WAL, it follows no leader until half of the consenters have \
                 reported their term, and consenters {} have not",
                format_ids(awaited)
            ),
        };
        log!(
            error,
            self.label,
            "No leader has admitted this orderer to the Raft group of channel {}{reason}. \
             Start the orderers that have served the channel until now. If all of them have \
             lost their WAL, start a new Raft group on all of them \
             with `quorate orderer restore --begin-at`",
            self.label.channel()
        );
    }

    /// Asks the other orderers whether this one was removed from the channel, if a check is due.
    pub(super) fn tick(&mut self, now: Duration, group: &mut Group, outbox: &mut Outbox) {
        let Some(since) = self.leaderless_since else {
            return;
        };
        if now < self.next_check {
            return;
        }
        if !self.has_requested_votes {
            // Campaign first, so that the other consenters see at least one message from this
            // orderer. If they have removed it, they reject the message and log the rejection.
            self.has_requested_votes = true;
            group.campaign();
            self.next_check = now + self.vote_timeout;
            return;
        }
        let leaderless = now.saturating_sub(since);
        self.next_check = now + SUSPICION_INTERVAL.min(self.timeout);
        log!(
            info,
            self.label,
            "Suspecting our own eviction from the channel for {}",
            GoDuration::from(leaderless)
        );
        outbox.push(Action::SuspectEviction(leaderless));
    }
}
