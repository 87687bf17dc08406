//! Samples this instance's metrics into a short history in memory. It adds no work to flows.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus::core::Collector;
use quorate_ledger::Timestamp;
use quorate_node_flow_runner::metrics::FlowMetrics;
use quorate_node_network::metrics::RouterMetrics;
use quorate_notary::NotaryMetrics;
use quorate_rpc::api::ActivitySample;
use quorate_runtime::metrics::DURATION_BUCKETS;
use quorate_runtime::tasks::lock;
use quorate_runtime::{Metrics, Tasks};
use tokio::time::{Instant, sleep};

use crate::lifecycle::control::NodeControl;
use crate::lifecycle::prepared::PreparedNode;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Ten minutes of samples.
const MAX_SAMPLES: usize = 300;

pub(super) struct Activity(Mutex<VecDeque<ActivitySample>>);

impl Activity {
    pub(super) fn start(prepared: &PreparedNode, control: NodeControl, tasks: &Tasks) -> Arc<Self> {
        // Allocated once, because a buffer that grows for ten minutes looks like a leak.
        let activity = Arc::new(Self(Mutex::new(VecDeque::with_capacity(MAX_SAMPLES))));
        let history = Arc::clone(&activity);
        let shutdown = tasks.shutdown().clone();
        let metrics = prepared.metrics.clone();
        let clock = prepared.clock.clone();
        let is_notary = prepared.configuration.notary.is_some();
        tasks.spawn("activity sampler", async move {
            let mut previous = Reading::default();
            let mut sampled_at = Instant::now();
            while shutdown.run(sleep(SAMPLE_INTERVAL)).await.is_some() {
                let at = Timestamp::from_micros(clock.now_micros());
                let interval = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
                // Reading a metric registers it, and a standby should not export these.
                let sample = if control.role() == "active" {
                    let current = Reading::take(&metrics, is_notary);
                    let sample = current.since(&previous, at, interval);
                    previous = current;
                    sample
                } else {
                    Reading::default().since(&Reading::default(), at, interval)
                };
                let mut samples = lock(&history.0);
                if samples.len() == MAX_SAMPLES {
                    samples.pop_front();
                }
                samples.push_back(sample);
            }
        });
        activity
    }

    pub(super) fn samples(&self) -> Vec<ActivitySample> {
        lock(&self.0).iter().cloned().collect()
    }
}

/// The values of the metrics at one time.
#[derive(Default)]
struct Reading {
    is_active: bool,
    completed: u64,
    failed: u64,
    flows: Durations,
    unfinished: u64,
    outbound: u64,
    notarised: u64,
    batches: Durations,
    notary_queued: u64,
}

impl Reading {
    fn take(metrics: &Metrics, is_notary: bool) -> Self {
        let flows = FlowMetrics::new(metrics);
        let mut reading = Self {
            is_active: true,
            completed: flows.success.get(),
            failed: flows.error.get(),
            flows: Durations::of(&flows.duration),
            unfinished: flows.in_flight.get().unsigned_abs(),
            outbound: RouterMetrics::new(metrics).outbound_total.get().unsigned_abs(),
            ..Self::default()
        };
        if is_notary {
            let notary = NotaryMetrics::new(metrics);
            reading.notarised = notary.commits.get();
            reading.batches = Durations::of(&notary.batch_duration);
            reading.notary_queued = notary.queue.get().unsigned_abs();
        }
        reading
    }

    fn since(&self, earlier: &Self, at: Timestamp, interval: Duration) -> ActivitySample {
        let flows = self.flows.since(&earlier.flows);
        let micros = |seconds: f64| (seconds * 1e6) as u64;
        ActivitySample {
            at,
            interval_millis: interval.as_millis() as u64,
            active: self.is_active,
            completed: self.completed.saturating_sub(earlier.completed),
            failed: self.failed.saturating_sub(earlier.failed),
            mean_micros: flows.mean().map(micros),
            p95_micros: flows.quantile(0.95).map(micros),
            unfinished: self.unfinished,
            outbound: self.outbound,
            notarised: self.notarised.saturating_sub(earlier.notarised),
            notary_batch_micros: self.batches.since(&earlier.batches).mean().map(micros),
            notary_queued: self.notary_queued,
        }
    }
}

/// A histogram of durations in seconds, summed over all labels.
#[derive(Default)]
struct Durations {
    count: f64,
    sum: f64,
    cumulative: [f64; DURATION_BUCKETS.len()],
}

impl Durations {
    fn of(collector: &impl Collector) -> Self {
        let mut total = Self::default();
        for metric in collector.collect().iter().flat_map(|family| family.get_metric()) {
            let histogram = metric.get_histogram();
            total.count += histogram.get_sample_count() as f64;
            total.sum += histogram.get_sample_sum();
            for (count, bucket) in total.cumulative.iter_mut().zip(histogram.get_bucket()) {
                *count += bucket.cumulative_count() as f64;
            }
        }
        total
    }

    fn since(&self, earlier: &Self) -> Self {
        Self {
            count: self.count - earlier.count,
            sum: self.sum - earlier.sum,
            cumulative: std::array::from_fn(|it| self.cumulative[it] - earlier.cumulative[it]),
        }
    }

    fn mean(&self) -> Option<f64> {
        (self.count > 0.0).then(|| self.sum / self.count)
    }

    /// Interpolates within a bucket, as Prometheus's `histogram_quantile` does.
    fn quantile(&self, quantile: f64) -> Option<f64> {
        let mean = self.mean()?;
        let rank = quantile * self.count;
        let mut lower = 0.0_f64;
        let mut below = 0.0;
        for (&upper, &count) in DURATION_BUCKETS.iter().zip(&self.cumulative) {
            if count >= rank {
                let estimate = lower + (upper - lower) * (rank - below) / (count - below);
                return Some(estimate.min(self.sum));
            }
            lower = upper;
            below = count;
        }
        Some(lower.max(mean))
    }
}
