//! The Prometheus registry behind `/metrics`.
//!
//! Each component requests its metrics by name and keeps the returned handles. Requesting a name
//! again returns the same metric, because a component may be restarted many times within one
//! process. The orderer uses Fabric's metric names, and the node's names start with `quorate_`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    Encoder, HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Registry, TextEncoder,
    histogram_opts, opts,
};

pub use prometheus::{Histogram, IntCounter, IntGauge};
/// Metric families, which hold one metric per combination of label values.
pub mod families {
    pub use prometheus::{HistogramVec, IntCounterVec, IntGaugeVec};
}

/// Histogram buckets, in seconds, for durations from 0.1 ms to 30 s.
pub const DURATION_BUCKETS: &[f64] = &[
    0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0,
];

/// Histogram buckets for the number of items in a batch.
pub const BATCH_BUCKETS: &[f64] = &[
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0,
];

/// The metrics registry of a process. Cheap to clone.
#[derive(Clone, Default)]
pub struct Metrics {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    registry: Registry,
    families_by_name: Mutex<BTreeMap<String, Family>>,
}

#[derive(Clone)]
enum Family {
    Counter(IntCounterVec),
    Gauge(IntGaugeVec),
    Histogram(HistogramVec),
}

impl Metrics {
    /// Creates an empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the counter called `name`, registering it on first use.
    pub fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.counter_family(name, help, &[])
            .with_label_values::<&str>(&[])
    }

    /// Returns the labelled counter family called `name`, registering it on first use.
    pub fn counter_family(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        let family = self.get_or_register(name, || {
            IntCounterVec::new(opts!(name, help), labels)
                .map(|metric| (Family::Counter(metric.clone()), boxed(metric)))
        });
        match family {
            Family::Counter(counter) => counter,
            _ => unreachable!("metric `{name}` is already registered, but not as a counter"),
        }
    }

    /// Returns the gauge called `name`, registering it on first use.
    pub fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.gauge_family(name, help, &[])
            .with_label_values::<&str>(&[])
    }

    /// Returns the labelled gauge family called `name`, registering it on first use.
    pub fn gauge_family(&self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        let family = self.get_or_register(name, || {
            IntGaugeVec::new(opts!(name, help), labels)
                .map(|metric| (Family::Gauge(metric.clone()), boxed(metric)))
        });
        match family {
            Family::Gauge(gauge) => gauge,
            _ => unreachable!("metric `{name}` is already registered, but not as a gauge"),
        }
    }

    /// Returns the histogram called `name`, registering it on first use. `buckets` can be
    /// [`DURATION_BUCKETS`], [`BATCH_BUCKETS`] or a custom list.
    pub fn histogram(&self, name: &str, help: &str, buckets: &[f64]) -> Histogram {
        self.histogram_family(name, help, buckets, &[])
            .with_label_values::<&str>(&[])
    }

    /// Returns the labelled histogram family called `name`, registering it on first use.
    pub fn histogram_family(
        &self,
        name: &str,
        help: &str,
        buckets: &[f64],
        labels: &[&str],
    ) -> HistogramVec {
        let family = self.get_or_register(name, || {
            let options: HistogramOpts = histogram_opts!(name, help, buckets.to_vec());
            HistogramVec::new(options, labels)
                .map(|metric| (Family::Histogram(metric.clone()), boxed(metric)))
        });
        match family {
            Family::Histogram(histogram) => histogram,
            _ => unreachable!("metric `{name}` is already registered, but not as a histogram"),
        }
    }

    /// Registers a collector that computes its metrics at each scrape.
    ///
    /// # Panics
    /// Panics if one of the collector's metric names is already registered, which is a programming
    /// error.
    pub fn register(&self, collector: Box<dyn Collector>) {
        self.inner
            .registry
            .register(collector)
            .expect("each metric name is registered only once");
    }

    /// Returns the current values of all metrics, sorted by name.
    pub fn gather(&self) -> Vec<MetricFamily> {
        self.inner.registry.gather()
    }

    /// Returns all metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&self.gather(), &mut text) {
            tracing::warn!(%error, "cannot encode metrics");
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    fn get_or_register(
        &self,
        name: &str,
        create: impl FnOnce() -> prometheus::Result<(Family, Box<dyn Collector>)>,
    ) -> Family {
        let mut families_by_name = self
            .inner
            .families_by_name
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(family) = families_by_name.get(name) {
            return family.clone();
        }
        let (family, collector) =
            create().expect("hard-coded metric names, labels and buckets are valid");
        self.inner
            .registry
            .register(collector)
            .expect("the metric name is not registered yet");
        families_by_name.insert(name.to_owned(), family.clone());
        family
    }
}

fn boxed(collector: impl Collector + 'static) -> Box<dyn Collector> {
    Box::new(collector)
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let families_by_name = self
            .inner
            .families_by_name
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        f.debug_list().entries(families_by_name.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_name_returns_same_metric() {
        let metrics = Metrics::new();
        metrics.counter("quorate_commits", "Commits.").inc();
        metrics.counter("quorate_commits", "Commits.").inc();
        metrics
            .gauge_family("quorate_queue", "Queue.", &["peer"])
            .with_label_values(&["PartyB"])
            .set(3);
        metrics
            .histogram("quorate_batch", "Batch.", BATCH_BUCKETS)
            .observe(5.0);
        let text = metrics.render();
        assert!(text.contains("quorate_commits 2\n"), "{text}");
        assert!(
            text.contains("quorate_queue{peer=\"PartyB\"} 3\n"),
            "{text}"
        );
        assert!(
            text.contains("quorate_batch_bucket{le=\"8\"} 1\n"),
            "{text}"
        );
    }
}
