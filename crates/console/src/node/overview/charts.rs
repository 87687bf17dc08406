//! Turns the node's activity samples into the data of the charts in `console.js`.

use std::time::Duration;

use quorate_rpc::api::{ActivitySample, FailoverHistory, NodeActivity};
use serde_json::{Value, json};

use crate::format;

/// The maximum number of failovers that are marked.
const MAX_MARKS: usize = 100;

/// The label of a line, and its value in a sample.
type Series = (&'static str, fn(&ActivitySample) -> Option<f64>);

/// The title, unit and lines of a chart. The headline figure is from the first line.
type Definition = (&'static str, Unit, &'static [Series]);

#[derive(Clone, Copy)]
enum Unit {
    /// A rate, with its name.
    PerSecond(&'static str),
    /// A number of things, with their name in the singular.
    Count(&'static str),
    Millis,
    Bytes,
}

const FLOW_CHARTS: [Definition; 3] = [
    (
        "Throughput",
        Unit::PerSecond("flows/s"),
        &[("Completed", |it| rate(it, it.completed)), ("Failed", |it| rate(it, it.failed))],
    ),
    (
        "Flow latency",
        Unit::Millis,
        &[("Mean", |it| millis(it.mean_micros)), ("p95 (estimate)", |it| millis(it.p95_micros))],
    ),
    (
        "Queue depth",
        Unit::Count("flow"),
        &[
            ("Unfinished flows", |it| Some(it.unfinished as f64)),
            ("Stuck", |it| Some(it.stuck as f64)),
            ("Outbox", |it| Some(it.outbound as f64)),
        ],
    ),
];

const NOTARY_CHARTS: [Definition; 3] = [
    (
        "Throughput",
        Unit::PerSecond("requests/s"),
        &[
            ("Signed", |it| rate(it, it.notarised)),
            ("Flows", |it| rate(it, it.completed + it.failed)),
        ],
    ),
    (
        "Mean latency",
        Unit::Millis,
        &[
            ("Notary batch", |it| millis(it.notary_batch_micros)),
            ("Flow", |it| millis(it.mean_micros)),
        ],
    ),
    (
        "Queue depth",
        Unit::Count("request"),
        &[
            ("Notary requests", |it| Some(it.notary_queued as f64)),
            ("Outbox", |it| Some(it.outbound as f64)),
        ],
    ),
];

const DATABASE_CHARTS: [Definition; 2] = [
    (
        "Database latency",
        Unit::Millis,
        &[
            ("Empty query", |it| millis(it.round_trip_micros)),
            ("Mean commit", |it| millis(it.commit_micros)),
        ],
    ),
    ("Database size", Unit::Bytes, &[("Size", |it| it.database_bytes.map(|size| size as f64))]),
];

const LAG_CHART: Definition = (
    "Replication lag",
    Unit::Millis,
    &[("Slowest replica", |it| millis(it.replication_lag_micros))],
);

fn rate(sample: &ActivitySample, count: u64) -> Option<f64> {
    (sample.interval_millis > 0).then(|| count as f64 * 1e3 / sample.interval_millis as f64)
}

fn millis(micros: Option<u64>) -> Option<f64> {
    micros.map(|micros| micros as f64 / 1e3)
}

/// Keeps three significant digits, so that one failure in a long step is not rounded to zero.
fn round(value: f64) -> f64 {
    format!("{value:.2e}").parse().unwrap_or(value)
}

impl Unit {
    /// Returns the name that selects the format in `console.js`.
    fn key(self) -> &'static str {
        match self {
            Self::Millis => "ms",
            Self::Bytes => "bytes",
            Self::Count(_) => "count",
            Self::PerSecond(_) => "",
        }
    }

    /// Returns a value as a figure and its unit.
    fn describe(self, value: f64) -> (String, String) {
        let text = match self {
            Self::PerSecond(unit) => format!("{} {unit}", format::number(round(value))),
            Self::Count(noun) => format::count(value, noun),
            Self::Millis if value < 1e3 => format!("{} ms", round(value)),
            Self::Millis => format!("{} s", format::number(round(value / 1e3))),
            Self::Bytes => format::bytes(value as u64),
        };
        let (figure, unit) = text.split_once(' ').unwrap_or_default();
        (figure.to_owned(), unit.to_owned())
    }
}

pub(super) struct Charts {
    /// The length of a step, as text.
    pub(super) step: String,
    /// Empty if the range has no samples.
    pub(super) charts: Vec<Chart>,
    pub(super) has_marks: bool,
}

pub(super) struct Chart {
    pub(super) title: &'static str,
    /// The latest value and its unit.
    pub(super) headline: (String, String),
    pub(super) json: String,
}

impl Charts {
    pub(super) fn new(
        activity: &NodeActivity,
        history: Option<&FailoverHistory>,
        is_notary: bool,
    ) -> Self {
        let has_lag = activity.samples.iter().any(|it| it.replication_lag_micros.is_some());
        let work = if is_notary { NOTARY_CHARTS } else { FLOW_CHARTS };
        let definitions =
            work.into_iter().chain(DATABASE_CHARTS).chain(has_lag.then_some(LAG_CHART));
        let definitions = definitions.filter(|_| !activity.samples.is_empty());
        let points = points(activity);
        let marks = history.map(|history| marks(activity, history)).unwrap_or_default();
        let step = Duration::from_secs(activity.step_seconds.into());
        Self {
            step: format::duration(step).trim_end_matches(" 0 s").to_owned(),
            charts: definitions.map(|it| Chart::new(it, activity, &points, &marks)).collect(),
            has_marks: !marks.is_empty(),
        }
    }
}

/// Returns each sample with its time in seconds. A point without a sample interrupts the lines where no
/// instance was active.
fn points(activity: &NodeActivity) -> Vec<(i64, Option<&ActivitySample>)> {
    let step = i64::from(activity.step_seconds.max(1));
    let number = |time: i64| (time - 1).div_euclid(step);
    let mut points = Vec::new();
    for sample in &activity.samples {
        let time = sample.at.as_seconds();
        if let Some(&(previous, _)) = points.last()
            && number(time) > number(previous) + 1
        {
            points.push((previous + step, None));
        }
        points.push((time, Some(sample)));
    }
    points
}

/// Returns the time and the kind of the latest moves of work from one lease term to another.
fn marks(activity: &NodeActivity, history: &FailoverHistory) -> Vec<Value> {
    let moves = history
        .transfers
        .iter()
        .rev()
        .filter(|it| it.from.is_some() && it.lost_at >= activity.since);
    let mut marks = Vec::from_iter(moves.map(|it| (it.lost_at.as_seconds(), it.planned)));
    // A rebalancing has many steps.
    marks.dedup();
    let marks = marks.into_iter().take(MAX_MARKS);
    marks.map(|(time, planned)| json!({ "time": time, "planned": planned })).collect()
}

impl Chart {
    fn new(
        (title, unit, series): Definition,
        activity: &NodeActivity,
        points: &[(i64, Option<&ActivitySample>)],
        marks: &[Value],
    ) -> Self {
        let latest =
            activity.latest.as_ref().zip(series.first()).and_then(|(sample, line)| line.1(sample));
        let lines = series.iter().map(|(label, value)| {
            let values = points.iter().map(|(_, sample)| sample.and_then(value).map(round));
            json!({ "label": label, "values": Vec::from_iter(values) })
        });
        let json = json!({
            "times": Vec::from_iter(points.iter().map(|(time, _)| time)),
            "series": Vec::from_iter(lines),
            "range": [activity.since.as_seconds(), activity.until.as_seconds()],
            "unit": unit.key(),
            "marks": marks,
        });
        let headline =
            latest.map_or(("–".to_owned(), String::new()), |value| unit.describe(value));
        Self { title, headline, json: json.to_string() }
    }
}
