//! Samples this instance's metrics into the database, and reads those of all instances. It adds no
//! work to flows.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::core::Collector;
use quorate_flow::FlowStatus;
use quorate_ledger::Timestamp;
use quorate_node_api::store_error;
use quorate_node_flow_runner::metrics::{FlowMetrics, FlowMonitorMetrics};
use quorate_node_network::metrics::RouterMetrics;
use quorate_notary::NotaryMetrics;
use quorate_rpc::api::{ActivitySample, MAX_ACTIVITY_SECONDS, MIN_ACTIVITY_SECONDS, NodeActivity};
use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use quorate_runtime::metrics::DURATION_BUCKETS;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Metrics, Tasks};
use quorate_storage::{ACTIVITY_INTERVAL, Activity, ActivityStep, Store, commit_duration};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::lifecycle::control::NodeControl;
use crate::lifecycle::prepared::PreparedNode;

/// The number of samples that wait for the database, which is one hour of them.
const MAX_UNSAVED: usize = 360;

/// The number of samples per interval that are saved after an outage. Each takes a round trip.
const MAX_SAVED_AT_ONCE: usize = 20;

/// The time limit for each use of the database.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long after the end of an interval all instances should have saved it.
const SAVE_DELAY: Duration = Duration::from_secs(2);

/// The age at which the last sample no longer describes the present.
const MAX_LATEST_AGE: Duration = Duration::from_secs(30);

const DEFAULT_SECONDS: u32 = 600;
const MAX_STEPS: u32 = 360;
const MAX_CACHED_RANGES: usize = 8;

/// Returns the latest end of an interval that is not after `time`.
fn interval_end(time: Timestamp) -> Timestamp {
    let micros = time.as_micros();
    Timestamp::from_micros(micros - micros.rem_euclid(ACTIVITY_INTERVAL.as_micros() as i64))
}

/// Spawns the task that saves a sample at the end of each interval in which the instance is active.
pub(super) fn start_sampler(prepared: &PreparedNode, control: NodeControl, tasks: &Tasks) {
    let sampler = Sampler {
        control,
        store: prepared.store.clone(),
        metrics: prepared.metrics.clone(),
        clock: prepared.clock.clone(),
        instance: prepared.instance_info.instance.clone(),
        is_notary: prepared.configuration.notary.is_some(),
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("activity sampler", async move {
        let _: Option<()> = shutdown.run(Box::pin(sampler.run())).await;
    });
}

struct Sampler {
    control: NodeControl,
    store: Store,
    metrics: Metrics,
    clock: Clock,
    instance: String,
    is_notary: bool,
}

impl Sampler {
    async fn run(self) {
        let mut previous = Reading::default();
        let mut unsaved = Vec::new();
        loop {
            let now = Timestamp::from_micros(self.clock.now_micros());
            // The margin keeps a timer that fires early from sampling one interval twice.
            let ends_at = interval_end(now + Duration::from_secs(1)) + ACTIVITY_INTERVAL;
            sleep(ends_at.since(now)).await;
            // Reading a metric registers it, and a standby should not export these.
            if self.control.role() != "active" {
                continue;
            }
            let current = Reading::take(&self.metrics, self.is_notary);
            let mut sample = current.since(&previous);
            previous = current;
            // Other checks report an outage. The chart then has a gap in these figures.
            let _ = timeout(DATABASE_TIMEOUT, self.store.measure_database(&mut sample)).await;
            if unsaved.len() == MAX_UNSAVED {
                unsaved.remove(0);
            }
            unsaved.push((ends_at, sample));
            let batch = &unsaved[..unsaved.len().min(MAX_SAVED_AT_ONCE)];
            let saved = timeout(DATABASE_TIMEOUT, self.store.save_activity(&self.instance, batch));
            match saved.await {
                Ok(Ok(())) => drop(unsaved.drain(..batch.len())),
                Ok(Err(error)) => {
                    tracing::debug!(error = error_chain(&error), "cannot save a sample");
                }
                Err(_) => tracing::debug!("cannot save a sample in {DATABASE_TIMEOUT:?}"),
            }
        }
    }
}

/// Reads the samples. Concurrent calls share one query for each range and interval.
pub(super) struct ActivityReader {
    store: Store,
    cache: Mutex<BTreeMap<u32, NodeActivity>>,
}

impl ActivityReader {
    pub(super) fn new(store: Store) -> Self {
        Self { store, cache: Mutex::default() }
    }

    /// Returns the activity in the last `seconds`. Cancellation-safe.
    pub(super) async fn read(
        &self,
        seconds: Option<u32>,
        now: Timestamp,
    ) -> RpcResult<NodeActivity> {
        let seconds = seconds.unwrap_or(DEFAULT_SECONDS);
        if !(MIN_ACTIVITY_SECONDS..=MAX_ACTIVITY_SECONDS).contains(&seconds) {
            let message =
                format!("seconds must be from {MIN_ACTIVITY_SECONDS} to {MAX_ACTIVITY_SECONDS}");
            return Err(RpcError::invalid(message));
        }
        let until = interval_end(now - SAVE_DELAY);
        let read = async {
            let mut cache = self.cache.lock().await;
            if let Some(cached) = cache.get(&seconds).filter(|it| it.until == until) {
                return Ok(cached.clone());
            }
            let activity = self.query(seconds, until).await.map_err(store_error)?;
            if cache.len() == MAX_CACHED_RANGES {
                cache.clear();
            }
            cache.insert(seconds, activity.clone());
            Ok(activity)
        };
        timeout(DATABASE_TIMEOUT, read).await.unwrap_or_else(|_| {
            Err(RpcError::new(
                ErrorCode::TimedOut,
                "the database has not returned the samples in time",
            ))
        })
    }

    async fn query(
        &self,
        seconds: u32,
        until: Timestamp,
    ) -> Result<NodeActivity, quorate_storage::Error> {
        let interval = ACTIVITY_INTERVAL.as_secs() as u32;
        let step_seconds = seconds.div_ceil(MAX_STEPS).next_multiple_of(interval);
        let since = until - Duration::from_secs(seconds.into());
        let steps =
            self.store.activity(since, until, Duration::from_secs(step_seconds.into())).await?;
        let recent = self.store.activity(until - MAX_LATEST_AGE, until, ACTIVITY_INTERVAL).await?;
        Ok(NodeActivity {
            since,
            until,
            step_seconds,
            samples: steps.iter().map(average).collect(),
            latest: recent.last().map(average),
        })
    }
}

fn average(ActivityStep { ends_at, intervals, sum }: &ActivityStep) -> ActivitySample {
    let length = |total: u64| total.div_ceil(*intervals);
    ActivitySample {
        at: *ends_at,
        interval_millis: intervals * ACTIVITY_INTERVAL.as_millis() as u64,
        completed: sum.completed,
        failed: sum.failed,
        mean_micros: sum.flow_micros.checked_div(sum.completed + sum.failed),
        p95_micros: sum.p95_micros,
        unfinished: length(sum.unfinished),
        stuck: length(sum.stuck),
        hospitalised: length(sum.hospitalised),
        outbound: length(sum.outbound),
        notarised: sum.notarised,
        notary_batch_micros: sum.batch_micros.checked_div(sum.batches),
        notary_queued: length(sum.notary_queued),
        commit_micros: sum.commit_micros.checked_div(sum.commits),
        round_trip_micros: sum.round_trip_micros,
        database_bytes: sum.database_bytes,
        replication_lag_micros: sum.lag_micros,
    }
}

/// The values of the metrics at one time.
#[derive(Default)]
struct Reading {
    /// The gauges, and the counters since the start of the process.
    totals: Activity,
    flows: Durations,
    batches: Durations,
    commits: Durations,
}

impl Reading {
    fn take(metrics: &Metrics, is_notary: bool) -> Self {
        let flows = FlowMetrics::new(metrics);
        let mut reading = Self {
            totals: Activity {
                completed: flows.success.get(),
                failed: flows.error.get(),
                unfinished: flows.in_flight.get().unsigned_abs(),
                stuck: FlowMonitorMetrics::new(metrics).stuck.get().unsigned_abs(),
                hospitalised: flows.count(FlowStatus::Hospitalised),
                outbound: RouterMetrics::new(metrics).outbound_total.get().unsigned_abs(),
                ..Activity::default()
            },
            flows: Durations::of(&flows.duration),
            batches: Durations::default(),
            commits: Durations::of(&commit_duration(metrics)),
        };
        if is_notary {
            let notary = NotaryMetrics::new(metrics);
            reading.totals.notarised = notary.commits.get();
            reading.totals.notary_queued = notary.queue.get().unsigned_abs();
            reading.batches = Durations::of(&notary.batch_duration);
        }
        reading
    }

    fn since(&self, earlier: &Self) -> Activity {
        let flows = self.flows.since(&earlier.flows);
        let batches = self.batches.since(&earlier.batches);
        let commits = self.commits.since(&earlier.commits);
        let micros = |seconds: f64| (seconds * 1e6) as u64;
        Activity {
            completed: self.totals.completed.saturating_sub(earlier.totals.completed),
            failed: self.totals.failed.saturating_sub(earlier.totals.failed),
            notarised: self.totals.notarised.saturating_sub(earlier.totals.notarised),
            flow_micros: micros(flows.sum),
            p95_micros: flows.quantile(0.95).map(micros),
            batches: batches.count as u64,
            batch_micros: micros(batches.sum),
            commits: commits.count as u64,
            commit_micros: micros(commits.sum),
            ..self.totals.clone()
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
