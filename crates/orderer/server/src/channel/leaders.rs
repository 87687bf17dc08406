//! The recent leaders of a channel, as this orderer observed them. The history is kept in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_consensus::{RaftId, Term};

/// The maximum number of leader periods that are kept for one channel.
pub const MAX_LEADER_PERIODS: usize = 50;

/// A period in which one consenter led a channel. Times are microseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderPeriod {
    /// The leader's Raft ID.
    pub leader: RaftId,
    /// The leader's `host:port`, or an empty string if this orderer's configuration of the channel
    /// did not list the leader yet.
    pub address: Arc<str>,
    /// The Raft term at the start of the period.
    pub term: Term,
    /// When this orderer became the leader or learned of the leader.
    pub start: i64,
    /// When this orderer stepped down or received the leader's last message. `None` for the current
    /// leader.
    pub end: Option<i64>,
}

/// A channel's newest leader periods, oldest first. Periods never overlap, even if the clock is set
/// back.
#[derive(Debug, Clone, Default)]
pub struct LeaderHistory(Arc<VecDeque<LeaderPeriod>>);

impl LeaderHistory {
    /// Returns the periods, oldest first.
    pub fn periods(&self) -> &VecDeque<LeaderPeriod> {
        &self.0
    }

    /// Ends the current period, if there is one, at `end`. `next` is the new leader's period.
    pub(super) fn record(&mut self, end: i64, next: Option<LeaderPeriod>) {
        let periods = Arc::make_mut(&mut self.0);
        let last = periods.back_mut();
        let end = last.map_or(i64::MIN, |last| *last.end.get_or_insert(end.max(last.start)));
        if let Some(mut next) = next {
            if periods.len() == MAX_LEADER_PERIODS {
                periods.pop_front();
            }
            next.start = next.start.max(end);
            periods.push_back(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_gaps_and_is_bounded() {
        let period = |start| LeaderPeriod {
            leader: RaftId(1),
            address: "".into(),
            term: Term(1),
            start,
            end: None,
        };
        let mut history = LeaderHistory::default();
        history.record(10, Some(period(10)));
        history.record(20, None);
        history.record(30, Some(period(30)));
        // The clock is set back.
        history.record(5, Some(period(5)));
        let times = history.periods().iter().map(|period| (period.start, period.end));
        assert_eq!(Vec::from_iter(times), [(10, Some(20)), (30, Some(30)), (30, None)]);

        for time in 100..200 {
            history.record(time, Some(period(time)));
        }
        assert_eq!(history.periods().len(), MAX_LEADER_PERIODS);
        assert_eq!(history.periods().back(), Some(&period(199)));
    }
}
