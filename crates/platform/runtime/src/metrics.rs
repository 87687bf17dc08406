//! The Prometheus registry behind `/metrics`.
//!
//! Each component requests its metrics by name and keeps the returned handles. Requesting a name
//! again returns the same metric, because a component may be restarted many times within one
//! process. The orderer uses Fabric's metric names, and the node's names start with `quorate_`.

use std::any::{Any, type_name};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    Encoder, HistogramVec, IntCounterVec, IntGaugeVec, Registry, TextEncoder, histogram_opts, opts,
};

use crate::tasks::lock;

pub use prometheus::{Counter, Histogram, IntCounter, IntGauge};
/// Prometheus metric families, which hold one metric per combination of label values.
pub mod families {
    pub use prometheus::{HistogramVec, IntCounterVec, IntGaugeVec};
}

/// Histogram buckets, in seconds, for durations from 0.1 ms to 30 s.
pub const DURATION_BUCKETS: &[f64] = &[
    0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0,
];

/// Histogram buckets for the number of items in a batch.
pub const BATCH_BUCKETS: &[f64] =
    &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];

/// The metrics registry of a process. Cheap to clone.
#[derive(Clone, Default)]
pub struct Metrics {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    registry: Registry,
    families_by_name: Mutex<BTreeMap<String, Box<dyn Any + Send>>>,
}

impl Metrics {
    /// Creates an empty Prometheus metrics registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the counter called `name`, registering it on first use.
    pub fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.counter_family(name, help, &[]).with_label_values::<&str>(&[])
    }

    /// Returns the counter of fractional seconds called `name`, registering it on first use.
    pub fn seconds_counter(&self, name: &str, help: &str) -> Counter {
        self.get_or_register(name, || Counter::new(name, help))
    }

    /// Returns the labelled counter family called `name`, registering it on first use.
    pub fn counter_family(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.get_or_register(name, || IntCounterVec::new(opts!(name, help), labels))
    }

    /// Returns the gauge called `name`, registering it on first use.
    pub fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.gauge_family(name, help, &[]).with_label_values::<&str>(&[])
    }

    /// Returns the labelled gauge family called `name`, registering it on first use.
    pub fn gauge_family(&self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        self.get_or_register(name, || IntGaugeVec::new(opts!(name, help), labels))
    }

    /// Returns the histogram called `name`, registering it on first use. `buckets` can be
    /// [`DURATION_BUCKETS`], [`BATCH_BUCKETS`] or a custom list.
    pub fn histogram(&self, name: &str, help: &str, buckets: &[f64]) -> Histogram {
        self.histogram_family(name, help, buckets, &[]).with_label_values::<&str>(&[])
    }

    /// Returns the labelled histogram family called `name`, registering it on first use.
    pub fn histogram_family(
        &self,
        name: &str,
        help: &str,
        buckets: &[f64],
        labels: &[&str],
    ) -> HistogramVec {
        self.get_or_register(name, || {
            HistogramVec::new(histogram_opts!(name, help, buckets.to_vec()), labels)
        })
    }

    /// Exports the expiry time of a node's or firewall's certificate, under the same name as the
    /// orderer does. `role` says what the certificate is for.
    pub fn set_certificate_expiry(&self, role: &str, unix_seconds: i64) {
        let name = "quorate_certificate_expiration_timestamp";
        let help = "The expiry time of a certificate in seconds since the Unix epoch.";
        let family = self.gauge_family(name, help, &["role"]);
        family.with_label_values(&[role]).set(unix_seconds);
    }

    /// Registers a collector that computes its metrics at each scrape.
    ///
    /// # Panics
    /// Panics if one of the collector's metric names is already registered, which is a programming
    /// error.
    pub fn register(&self, collector: Box<dyn Collector>) {
        self.inner.registry.register(collector).expect("each metric name is registered only once");
    }

    /// Resets the gauges whose names satisfy `is_selected`. A gauge without labels becomes 0. A
    /// family with labels loses all its series.
    pub fn reset_gauges(&self, is_selected: impl Fn(&str) -> bool) {
        let families_by_name = lock(&self.inner.families_by_name);
        let selected = families_by_name.iter().filter(|(name, _)| is_selected(name));
        for family in selected.filter_map(|(_, family)| family.downcast_ref::<IntGaugeVec>()) {
            match family.get_metric_with_label_values::<&str>(&[]) {
                Ok(unlabelled) => unlabelled.set(0),
                Err(_) => family.reset(),
            }
        }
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

    fn get_or_register<F: Collector + Clone + 'static>(
        &self,
        name: &str,
        create: impl FnOnce() -> prometheus::Result<F>,
    ) -> F {
        let mut families_by_name = lock(&self.inner.families_by_name);
        if let Some(family) = families_by_name.get(name) {
            return family.downcast_ref::<F>().cloned().unwrap_or_else(|| {
                unreachable!("metric `{name}` is not registered as {}", type_name::<F>())
            });
        }
        let family = create().expect("hard-coded metric names, labels and buckets are valid");
        self.register(Box::new(family.clone()));
        families_by_name.insert(name.to_owned(), Box::new(family.clone()));
        family
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let families_by_name = lock(&self.inner.families_by_name);
        f.debug_list().entries(families_by_name.keys()).finish()
    }
}

/// Converts a count to the value of a Prometheus gauge, saturating at the maximum.
pub fn gauge_value(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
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
        metrics.histogram("quorate_batch", "Batch.", BATCH_BUCKETS).observe(5.0);
        let text = metrics.render();
        for line in [
            "quorate_commits 2\n",
            "quorate_queue{peer=\"PartyB\"} 3\n",
            "quorate_batch_bucket{le=\"8\"} 1\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
