//! Leader changes: the timeline of one channel, and the latest changes in all channels.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use quorate_orderer::channel::{LeaderHistory, LeaderPeriod};
use quorate_orderer::console::OrdererView;

use super::{Tone, consenter_name, date_time};
use crate::format;
use crate::page::{Page, PageError};

/// The number of changes that are listed for all channels together.
const MAX_RECENT_CHANGES: usize = 100;
/// The width of the shortest bar, so that a brief gap in a long history is visible.
const MIN_BAR_PERCENT: f64 = 0.5;

/// The time between two leaders, in microseconds since the Unix epoch.
struct Gap<'a> {
    start: i64,
    end: i64,
    previous: &'a LeaderPeriod,
    /// `None` while there is no leader.
    next: Option<&'a LeaderPeriod>,
}

/// Returns the gaps in `history`, newest first.
fn gaps(history: &LeaderHistory, now: i64) -> impl Iterator<Item = Gap<'_>> {
    let periods = history.periods().iter().enumerate().rev();
    periods.filter_map(move |(index, previous)| {
        let next = history.periods().get(index + 1);
        Some(Gap { start: previous.end?, end: next.map_or(now, |next| next.start), previous, next })
    })
}

pub(super) struct Change {
    pub(super) channel: String,
    pub(super) time: String,
    pub(super) from: String,
    /// The new leader and its term.
    pub(super) to: Option<(String, u64)>,
    pub(super) gap: String,
}

impl Change {
    fn new(channel: &str, gap: &Gap<'_>) -> Self {
        Self {
            channel: channel.to_owned(),
            time: instant(gap.start),
            from: leader_name(gap.previous),
            to: gap.next.map(|next| (leader_name(next), next.term.0)),
            gap: elapsed(gap.start, gap.end),
        }
    }
}

/// A chart with one lane for each leader, and one for the gaps.
pub(super) struct Timeline {
    pub(super) start: String,
    pub(super) length: String,
    pub(super) lanes: Vec<Lane>,
    pub(super) changes: Vec<Change>,
}

pub(super) struct Lane {
    pub(super) label: String,
    pub(super) tone: Tone,
    pub(super) bars: Vec<Bar>,
}

/// A period, positioned in percent of the lane's width.
pub(super) struct Bar {
    pub(super) x: f64,
    pub(super) width: f64,
    pub(super) title: String,
}

impl Timeline {
    /// Returns `None` if this orderer has not known any leader of the channel.
    pub(super) fn new(orderer: &OrdererView, channel: &str) -> Option<Self> {
        let history = orderer.leader_history(channel)?;
        let first = history.periods().front()?;
        let last = history.periods().back()?;
        let now = orderer.clock().now_micros().max(last.end.unwrap_or(last.start));
        let percent = |micros: i64| 100.0 * micros as f64 / (now - first.start).max(1) as f64;
        let bar = |name: &str, start: i64, end: i64| Bar {
            x: percent(start - first.start).min(100.0 - MIN_BAR_PERCENT),
            width: percent(end - start).max(MIN_BAR_PERCENT),
            title: format!("{name}: {} from {}", elapsed(start, end), instant(start)),
        };
        let mut leaders = BTreeMap::new();
        for period in history.periods() {
            let lane = leaders.entry(period.leader).or_insert_with(|| Lane {
                label: leader_name(period),
                tone: Tone::Info,
                bars: Vec::new(),
            });
            let term = format!("Term {}", period.term.0);
            lane.bars.push(bar(&term, period.start, period.end.unwrap_or(now)));
        }
        let gaps = Vec::from_iter(gaps(&history, now));
        let leaderless = Lane {
            label: "Gaps".to_owned(),
            tone: Tone::Bad,
            bars: gaps.iter().map(|gap| bar("Gap", gap.start, gap.end)).collect(),
        };
        Some(Self {
            start: instant(first.start),
            length: elapsed(first.start, now),
            lanes: leaders.into_values().chain([leaderless]).collect(),
            changes: gaps.iter().map(|gap| Change::new(channel, gap)).collect(),
        })
    }
}

#[derive(Template)]
#[template(path = "orderer/leaders.html")]
struct Recent {
    changes: Vec<Change>,
    total: usize,
}

pub(super) async fn recent(State(orderer): State<OrdererView>) -> Result<Page, PageError> {
    let names = orderer.channel_names().into_iter();
    let histories =
        Vec::from_iter(names.filter_map(|name| Some((orderer.leader_history(&name)?, name))));
    let now = orderer.clock().now_micros();
    let mut all = Vec::new();
    for (history, name) in &histories {
        all.extend(gaps(history, now).map(|gap| (name, gap)));
    }
    let total = all.len();
    if total > MAX_RECENT_CHANGES {
        all.select_nth_unstable_by_key(MAX_RECENT_CHANGES, |(_, gap)| Reverse(gap.start));
        all.truncate(MAX_RECENT_CHANGES);
    }
    all.sort_by_key(|(_, gap)| Reverse(gap.start));
    let changes = all.iter().map(|(name, gap)| Change::new(name, gap)).collect();
    Page::new("leaders", "Leader changes", &Recent { changes, total })
}

fn leader_name(period: &LeaderPeriod) -> String {
    consenter_name(period.leader.0, &period.address)
}

fn instant(micros: i64) -> String {
    date_time(micros / 1_000_000)
}

fn elapsed(start: i64, end: i64) -> String {
    format::duration(Duration::from_micros(u64::try_from(end - start).unwrap_or(0)))
}
