//! Turns an instance's activity samples into the data of the charts in `console.js`.

use quorate_rpc::api::{ActivitySample, NodeOverview};
use serde_json::json;

use crate::format;

/// The number of samples that each point averages, which is ten seconds. Without averaging, the
/// latency of an occasional flow would be a single point, which draws no line.
const WINDOW_SAMPLES: usize = 5;

/// The label of a line, and its value in a sample.
type Series = (&'static str, fn(&ActivitySample) -> Option<f64>);

/// The title, unit and lines of a chart. The headline figure is from the first line.
type Definition = (&'static str, &'static str, [Series; 2]);

const FLOW_CHARTS: [Definition; 3] = [
    (
        "Throughput",
        "flows/s",
        [("Completed", |it| rate(it, it.completed)), ("Failed", |it| rate(it, it.failed))],
    ),
    (
        "Flow latency",
        "ms",
        [("Mean", |it| millis(it.mean_micros)), ("p95 (estimate)", |it| millis(it.p95_micros))],
    ),
    (
        "Queue depth",
        "flows",
        [
            ("Unfinished flows", |it| Some(it.unfinished as f64)),
            ("Outbox", |it| Some(it.outbound as f64)),
        ],
    ),
];

const NOTARY_CHARTS: [Definition; 3] = [
    (
        "Throughput",
        "requests/s",
        [
            ("Signed", |it| rate(it, it.notarised)),
            ("Flows", |it| rate(it, it.completed + it.failed)),
        ],
    ),
    (
        "Mean latency",
        "ms",
        [
            ("Notary batch", |it| millis(it.notary_batch_micros)),
            ("Flow", |it| millis(it.mean_micros)),
        ],
    ),
    (
        "Queue depth",
        "requests",
        [
            ("Notary requests", |it| Some(it.notary_queued as f64)),
            ("Outbox", |it| Some(it.outbound as f64)),
        ],
    ),
];

fn rate(sample: &ActivitySample, count: u64) -> Option<f64> {
    (sample.interval_millis > 0).then(|| count as f64 * 1e3 / sample.interval_millis as f64)
}

fn millis(micros: Option<u64>) -> Option<f64> {
    micros.map(|micros| micros as f64 / 1e3)
}

/// Returns one point per sample, with one decimal. It has gaps where the instance was not active.
fn moving_average(
    samples: &[ActivitySample],
    value: fn(&ActivitySample) -> Option<f64>,
) -> Vec<Option<f64>> {
    let point = |end: usize| {
        let window = samples[..=end].iter().rev().take(WINDOW_SAMPLES);
        let values = window.take_while(|it| it.active).filter_map(value);
        let (sum, count) =
            values.fold((0.0_f64, 0.0_f64), |(sum, count), it| (sum + it, count + 1.0));
        (count > 0.0).then(|| (sum / count * 10.0).round() / 10.0)
    };
    (0..samples.len()).map(point).collect()
}

pub(super) struct Charts {
    /// Whose work the charts show.
    pub(super) scope: String,
    /// Empty if the instance has too few samples in the active role to draw a line.
    pub(super) charts: Vec<Chart>,
    pub(super) is_active: bool,
}

pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) unit: &'static str,
    pub(super) headline: String,
    pub(super) json: String,
}

impl Charts {
    /// `name` is the short name of the responding instance.
    pub(super) fn new(node: &NodeOverview, name: &str) -> Self {
        let own = node.instances.iter().find(|it| it.instance == node.instance);
        let partitions = format::count(own.map_or(0, |own| own.partitions.len()), "partition");
        let first_active = node.activity.iter().position(|sample| sample.active);
        let samples = &node.activity[first_active.unwrap_or(node.activity.len())..];
        let mut scope = match node.mode.as_str() {
            "single" => "The whole node".to_owned(),
            "hot-hot" => format!("Only {name}, which serves {partitions}"),
            _ => format!("Only {name}, while it is active"),
        };
        let mut charts = Vec::new();
        if let [first, .., last] = samples {
            scope += &format!(
                " · 10 s averages for the last {}",
                format::duration(last.at.since(first.at))
            );
            let is_notary = node.notaries.iter().any(|notary| notary.kind.is_some());
            let definitions = if is_notary { NOTARY_CHARTS } else { FLOW_CHARTS };
            charts.extend(definitions.map(|definition| Chart::new(definition, samples)));
        }
        Self { scope, charts, is_active: own.is_some_and(|own| own.role == "active") }
    }
}

impl Chart {
    fn new((title, unit, series): Definition, samples: &[ActivitySample]) -> Self {
        let lines = series.map(|(label, value)| (label, moving_average(samples, value)));
        let headline = match lines[0].1.last().copied().flatten() {
            None => "–".to_owned(),
            Some(latest) if latest < 100.0 => latest.to_string(),
            Some(latest) => format::number(latest.round()),
        };
        let times = Vec::from_iter(samples.iter().map(|sample| sample.at.as_seconds()));
        let series = lines.map(|(label, values)| json!({ "label": label, "values": values }));
        let json = json!({ "times": times, "series": series }).to_string();
        Self { title, unit, headline, json }
    }
}
