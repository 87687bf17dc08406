//! The time range of the Failover page, and its form in the URL: `?range=15m&until=TIME`.

use std::time::Duration;

use quorate_ledger::Timestamp;
use quorate_rpc::api::FailoverHistory;
use serde::Deserialize;

use super::{Link, PAGE};
use crate::format;
use crate::page::PageError;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
pub(super) const DAY: u64 = 24 * HOUR;
const MAX_DAYS: u64 = 3_650;

const UNITS: [(char, u64); 4] = [('d', DAY), ('h', HOUR), ('m', MINUTE), ('s', 1)];
const PRESETS: [&str; 5] = ["5m", "1h", "24h", "7d", "90d"];

/// The automatic range shows this many of the latest transfers, if they are within
/// [`AUTOMATIC_SPREAD`] of the last one.
const AUTOMATIC_TRANSFERS: usize = 8;
const AUTOMATIC_SPREAD: Duration = Duration::from_secs(15 * MINUTE);

/// Rounds a number of seconds up to a length that suits a range or the distance between ticks.
pub(super) fn round_up(seconds: u64) -> u64 {
    let parts = [1, 2, 5, 10, 15, 20, 30];
    let mut lengths = parts
        .into_iter()
        .chain(parts.map(|minutes| minutes * MINUTE))
        .chain([1, 2, 3, 6, 12].map(|hours| hours * HOUR));
    let days = seconds.div_ceil(DAY).min(MAX_DAYS);
    lengths.find(|length| *length >= seconds).unwrap_or(days * DAY)
}

#[derive(Deserialize)]
pub(super) struct RangeQuery {
    /// The length of the range. Empty for the automatic range.
    #[serde(default)]
    range: String,
    /// The end of the range. Without it, the range follows the current time.
    until: Option<Timestamp>,
}

impl RangeQuery {
    pub(super) fn resolve(&self, history: &FailoverHistory) -> Result<Range, PageError> {
        let until = self.until.unwrap_or(history.now);
        let seconds = match self.range.as_str() {
            "" => automatic_seconds(history, until),
            text => parse_seconds(text).ok_or_else(|| {
                PageError::invalid(format!("the range must be between 1s and {MAX_DAYS}d"))
                    .with_remedy("write a number followed by s, m, h or d, such as 15m")
            })?,
        };
        let from = until - Duration::from_secs(seconds);
        Ok(Range { from, until })
    }

    pub(super) fn presets(&self) -> Vec<(Link, bool)> {
        let preset = |range: &'static str| {
            let label = if range.is_empty() { "Auto" } else { range };
            let url = format::url(PAGE, &[("range", range)]);
            (Link { label, url }, self.until.is_none() && self.range == range)
        };
        [""].into_iter().chain(PRESETS).map(preset).collect()
    }
}

fn parse_seconds(text: &str) -> Option<u64> {
    let in_unit = |(suffix, unit): (char, u64)| {
        text.strip_suffix(suffix)?.parse::<u64>().ok()?.checked_mul(unit)
    };
    let seconds = UNITS.into_iter().find_map(in_unit);
    seconds.filter(|seconds| (1..=MAX_DAYS * DAY).contains(seconds))
}

fn automatic_seconds(history: &FailoverHistory, until: Timestamp) -> u64 {
    let starts = history.transfers.iter().rev().map(|it| it.lost_at);
    let starts = starts.filter(|at| *at <= until).take(AUTOMATIC_TRANSFERS);
    let Some(last) = starts.clone().max() else {
        return HOUR;
    };
    let first = starts.filter(|at| last.since(*at) <= AUTOMATIC_SPREAD).min();
    let seconds = until.since(first.unwrap_or(last)).as_secs();
    // The margin shows the owner before the first transfer.
    let seconds = MINUTE.max(seconds + seconds / 10);
    // The range grows in steps, so that the scale does not change with each update.
    let step = round_up(seconds / 4);
    seconds.next_multiple_of(step).min(MAX_DAYS * DAY)
}

#[derive(Clone, Copy)]
pub(super) struct Range {
    pub(super) from: Timestamp,
    pub(super) until: Timestamp,
}

impl Range {
    /// Returns a range that has the given period in its middle.
    pub(super) fn around(start: Timestamp, end: Timestamp) -> Self {
        let period = end.since(start);
        let length = Duration::from_secs(round_up((period.as_secs() + 1) * 3));
        let until = end + length.saturating_sub(period) / 2;
        Self { from: until - length, until }
    }

    pub(super) fn length(self) -> Duration {
        self.until.since(self.from)
    }

    pub(super) fn overlaps(self, start: Timestamp, end: Option<Timestamp>) -> bool {
        start <= self.until && end.is_none_or(|end| end >= self.from)
    }

    /// Returns the position of `time`, from 0 to 100.
    pub(super) fn percent(self, time: Timestamp) -> f64 {
        let length = self.length().max(Duration::from_micros(1));
        time.since(self.from).div_duration_f64(length).min(1.0) * 100.0
    }

    pub(super) fn ending_at(self, until: Timestamp) -> Self {
        Self { from: until - self.length(), until }
    }

    pub(super) fn url(self) -> String {
        self.url_until(&self.until.to_string())
    }

    /// Returns the URL of the next range, unless this one reaches the present.
    pub(super) fn later_url(self, now: Timestamp) -> Option<String> {
        let next = self.ending_at(self.until + self.length());
        (self.until < now).then(|| match next.until < now {
            true => next.url(),
            false => next.url_until(""),
        })
    }

    fn url_until(self, until: &str) -> String {
        let seconds = self.length().as_secs();
        let unit = UNITS.into_iter().find(|(_, unit)| seconds.is_multiple_of(*unit));
        let (suffix, unit) = unit.unwrap_or(('s', 1));
        let range = format!("{}{suffix}", seconds / unit);
        format::url(PAGE, &[("range", &range), ("until", until)])
    }
}
