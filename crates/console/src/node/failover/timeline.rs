//! Lays out the timeline. Horizontal positions are percentages, so that the diagram fills any width
//! without scaling its text. Vertical positions are pixels.

use std::cmp::Reverse;

use quorate_ledger::Timestamp;
use quorate_rpc::api::{OwnershipPeriod, Partitions, is_running};

use super::range::{DAY, Range, round_up};
use super::{Change, History};
use crate::format;

/// The maximum number of instances in the diagram. The most recent owners come first.
const MAX_LANES: usize = 16;
const MAX_TICKS: u64 = 6;

/// It must match `failover.css`.
const LANE_HEIGHT: usize = 60;
/// The distance from the top of a lane to the line on which its bars stand.
const BASELINE: usize = 52;
/// The height of a bar with all partitions.
const BAR_HEIGHT: usize = 32;
/// The width that a label needs on a wide screen, in percent.
const LABEL_WIDTH: f64 = 12.0;

pub(super) struct Timeline {
    pub(super) lanes: Vec<Lane>,
    pub(super) omitted_lanes: usize,
    pub(super) bars: Vec<Bar>,
    pub(super) gaps: Vec<Gap>,
    pub(super) ticks: Vec<Tick>,
    /// The top of the last lane, which shows the gaps.
    pub(super) gap_y: usize,
}

pub(super) struct Lane {
    pub(super) label: String,
    pub(super) role: String,
    pub(super) y: usize,
}

/// The horizontal extent of a shape.
pub(super) struct Span {
    pub(super) start: String,
    pub(super) end: String,
    pub(super) width: String,
}

pub(super) struct Bar {
    pub(super) span: Span,
    pub(super) y: usize,
    pub(super) height: usize,
    pub(super) label: Option<String>,
    pub(super) tooltip: String,
}

pub(super) struct Gap {
    pub(super) span: Span,
    pub(super) tone: &'static str,
    /// The baselines of the previous and the next owner.
    pub(super) connector: Option<(usize, usize)>,
    /// The position of the label, if there is room for it.
    pub(super) label_x: Option<String>,
    pub(super) title: &'static str,
    pub(super) length: String,
}

pub(super) struct Tick {
    pub(super) x: String,
    pub(super) label: String,
}

fn percent(value: f64) -> String {
    format!("{value:.2}%")
}

impl Span {
    fn new(start: f64, end: f64) -> Self {
        Self { start: percent(start), end: percent(end), width: percent((end - start).max(0.0)) }
    }
}

impl Timeline {
    pub(super) fn new(history: &History, range: Range, changes: &[Change<'_>]) -> Self {
        let data = &history.data;
        let periods = data.periods.iter().filter(|it| range.overlaps(it.from, it.until));
        let running = data.instances.iter().filter(|it| is_running(&it.role));
        let owners = periods.clone().rev().map(|it| &it.instance);
        let mut names = Vec::new();
        for name in owners.chain(running.map(|it| &it.instance)) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        let omitted_lanes = names.len().saturating_sub(MAX_LANES);
        names.truncate(MAX_LANES);
        names.sort();
        let baseline =
            |name: &String| Some(names.binary_search(&name).ok()? * LANE_HEIGHT + BASELINE);
        let lanes = names.iter().filter_map(|name| {
            let status = data.instances.iter().find(|it| it.instance == **name);
            Some(Lane {
                label: history.label(name).to_owned(),
                role: status.map_or("down", |it| &it.role).to_owned(),
                y: baseline(name)?,
            })
        });
        let bars = periods.filter_map(|it| bar(history, range, it, baseline(&it.instance)?));
        Self {
            lanes: lanes.collect(),
            omitted_lanes,
            bars: bars.collect(),
            gaps: gaps(range, changes, baseline),
            ticks: ticks(range),
            gap_y: names.len() * LANE_HEIGHT,
        }
    }
}

/// Returns `None` if the period is too short to be visible.
fn bar(history: &History, range: Range, period: &OwnershipPeriod, baseline: usize) -> Option<Bar> {
    let until = period.until.unwrap_or(history.data.now);
    let start = range.percent(period.from);
    let end = range.percent(until);
    if percent(start) == percent(end) {
        return None;
    }
    let height = (period.partitions.len() * BAR_HEIGHT).div_ceil(Partitions::ALL.len());
    let share = history.share(period.partitions, Some(period.generation));
    Some(Bar {
        span: Span::new(start, end),
        y: baseline - height,
        height,
        tooltip: format!(
            "{share} ({}) from {} for {}",
            period.partitions,
            format::time(period.from),
            format::duration(until.since(period.from))
        ),
        label: (end - start >= LABEL_WIDTH).then_some(share),
    })
}

fn gaps(
    range: Range,
    changes: &[Change<'_>],
    baseline: impl Fn(&String) -> Option<usize>,
) -> Vec<Gap> {
    let mut changes = Vec::from_iter(changes.iter().filter(|it| it.from.is_some()));
    // Where labels would overlap, an open gap or else the longest one keeps its label.
    changes.sort_by_key(|it| (it.to.is_some(), Reverse(it.transfer.gap_millis)));
    let mut labelled = Vec::<f64>::new();
    let gap = |change: &Change<'_>| {
        let transfer = change.transfer;
        let start = range.percent(transfer.lost_at);
        let end = range.percent(change.end);
        let x = start.midpoint(end).clamp(LABEL_WIDTH / 2.0, 100.0 - LABEL_WIDTH / 2.0);
        let has_room = labelled.iter().all(|other| (other - x).abs() >= LABEL_WIDTH);
        labelled.extend(has_room.then_some(x));
        let lane = |name: &Option<String>| baseline(name.as_ref()?);
        let is_inside = transfer.lost_at >= range.from && change.end <= range.until;
        Gap {
            span: Span::new(start, end),
            tone: change.tone,
            connector: lane(&transfer.from).zip(lane(&transfer.to)).filter(|_| is_inside),
            label_x: has_room.then(|| percent(x)),
            title: change.title,
            length: change.gap.clone().unwrap_or_default(),
        }
    };
    changes.into_iter().map(gap).collect()
}

fn ticks(range: Range) -> Vec<Tick> {
    let step = round_up(range.length().as_secs().div_ceil(MAX_TICKS));
    let first = range.from.as_seconds().div_euclid(step as i64) + 1;
    let tick = |index: i64| {
        let time = Timestamp::from_seconds(index * step as i64);
        let text = format::time(time);
        let label = match text.split_once(' ')? {
            (date, clock) if step >= DAY || clock == "00:00:00" => date,
            (_, clock) if step >= 60 => clock.strip_suffix(":00")?,
            (_, clock) => clock,
        };
        let x = range.percent(time);
        // A label at the edge would be cut off.
        (x.min(100.0 - x) >= LABEL_WIDTH / 4.0)
            .then(|| Tick { x: percent(x), label: label.to_owned() })
    };
    (first..=first + MAX_TICKS as i64).filter_map(tick).collect()
}
