//! Duration metrics, recorded as histograms for Prometheus and as individual samples for StatsD.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::metrics::Histogram;
use quorate_runtime::metrics::families::HistogramVec;
use quorate_runtime::tasks::lock;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

/// The maximum number of samples per series kept between two StatsD writes. Beyond this, reservoir
/// sampling keeps a uniform subset.
pub(crate) const MAX_SAMPLES: usize = 512;

/// The maximum number of duration series (a metric with one set of label values) whose individual
/// samples are kept for StatsD.
const MAX_SERIES: usize = 1024;

/// A family of duration metrics with `N` labels.
#[derive(Clone)]
pub struct Timings<const N: usize> {
    pub(super) family: HistogramVec,
    pub(super) name: &'static str,
    pub(super) samples: Option<Arc<SampleRegistry>>,
}

impl<const N: usize> Timings<N> {
    /// Returns the duration metric with these label values.
    pub fn with(&self, labels: [&str; N]) -> Timing {
        let samples = self.samples.as_ref();
        Timing {
            histogram: self.family.with_label_values(&labels),
            series: samples.and_then(|samples| samples.series(self.name, &labels)),
        }
    }
}

/// A handle for recording the durations of one series. Cheap to clone.
#[derive(Clone)]
pub struct Timing {
    histogram: Histogram,
    series: Option<Arc<Mutex<Reservoir>>>,
}

impl Timing {
    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        self.histogram.observe(seconds);
        if let Some(series) = &self.series {
            lock(series).add(seconds);
        }
    }
}

struct Reservoir {
    seen: u64,
    samples: Vec<f64>,
    rng: Xoshiro256PlusPlus,
}

impl Default for Reservoir {
    fn default() -> Self {
        Self {
            seen: 0,
            samples: Vec::new(),
            // The choice of samples need not be unpredictable.
            rng: Xoshiro256PlusPlus::seed_from_u64(0),
        }
    }
}

impl Reservoir {
    fn add(&mut self, value: f64) {
        self.seen += 1;
        if self.samples.len() < MAX_SAMPLES {
            self.samples.push(value);
            return;
        }
        // Reservoir sampling: the n-th value is kept with probability MAX_SAMPLES / n.
        let slot = self.rng.random_range(0..self.seen);
        if let Ok(slot) = usize::try_from(slot)
            && slot < MAX_SAMPLES
        {
            self.samples[slot] = value;
        }
    }
}

/// The durations sampled from one series since the previous StatsD write.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SampleBatch {
    /// The StatsD name of the metric family.
    pub(crate) name: &'static str,
    /// The label values, in the family's label order.
    pub(crate) labels: Vec<String>,
    /// The total number of durations observed, including those that were not sampled.
    pub(crate) seen: u64,
    /// The sampled durations, in seconds.
    pub(crate) values: Vec<f64>,
}

type SeriesKey = (&'static str, Vec<String>);

/// The durations sampled for the next StatsD write, for every metric and set of label values.
#[derive(Default)]
pub(crate) struct SampleRegistry {
    series: Mutex<BTreeMap<SeriesKey, Arc<Mutex<Reservoir>>>>,
}

impl SampleRegistry {
    fn series(&self, name: &'static str, labels: &[&str]) -> Option<Arc<Mutex<Reservoir>>> {
        let labels = labels.iter().map(|label| (*label).to_owned()).collect();
        let mut all = lock(&self.series);
        let has_capacity = all.len() < MAX_SERIES;
        match all.entry((name, labels)) {
            Entry::Occupied(entry) => Some(entry.get().clone()),
            Entry::Vacant(entry) if has_capacity => Some(entry.insert(Arc::default()).clone()),
            Entry::Vacant(_) => None,
        }
    }

    /// Removes and returns the samples recorded since the previous call.
    pub(crate) fn take(&self) -> Vec<SampleBatch> {
        let all = lock(&self.series);
        all.iter()
            .filter_map(|((name, labels), series)| {
                let mut series = lock(series);
                let seen = std::mem::take(&mut series.seen);
                (seen > 0).then(|| SampleBatch {
                    name,
                    labels: labels.clone(),
                    seen,
                    values: std::mem::take(&mut series.samples),
                })
            })
            .collect()
    }
}
