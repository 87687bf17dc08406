//! Reports flows that have waited for a long time, in the log and in gauges. It never changes a
//! flow. Hospitalised and paused flows have their own reports and are left out.

use std::pin::pin;
use std::time::Duration;

use quorate_flow::{FlowId, FlowStatus};
use quorate_ledger::Timestamp;
use quorate_runtime::Clock;
use quorate_runtime::metrics::gauge_value;
use tokio::time::{Instant, sleep, timeout};

use crate::driver::DriverHandle;
use crate::metrics::FlowMonitorMetrics;

/// The longest interval between updates of the gauges.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of flows that one report logs individually.
const MAX_LOGGED_FLOWS: usize = 20;

/// The settings of the log of flows that have waited for a long time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowMonitorOptions {
    /// The interval between reports (`flowMonitorPeriodMillis`).
    pub period: Duration,
    /// How long a flow must have waited to be reported
    /// (`flowMonitorSuspensionLoggingThresholdMillis`).
    pub threshold: Duration,
}

/// The waiting times of all unfinished flows at one moment.
#[derive(Debug, Default, PartialEq, Eq)]
struct Sample {
    longest_suspended: Duration,
    longest_runnable: Duration,
    /// The number of flows that have waited for at least the threshold.
    stuck: usize,
    /// Up to [`MAX_LOGGED_FLOWS`] of those flows, longest wait first.
    longest_stuck: Vec<FlowId>,
}

impl Sample {
    fn new(
        mut flows: Vec<(FlowId, FlowStatus, Timestamp)>,
        now: Timestamp,
        threshold: Duration,
    ) -> Self {
        let mut sample = Self::default();
        flows.retain(|(_, status, since)| {
            let longest = match status {
                FlowStatus::Suspended => &mut sample.longest_suspended,
                FlowStatus::Runnable => &mut sample.longest_runnable,
                _ => return false,
            };
            let waited = now.since(*since);
            *longest = waited.max(*longest);
            waited >= threshold
        });
        flows.sort_unstable_by_key(|(_, _, since)| *since);
        sample.stuck = flows.len();
        let longest = flows.iter().take(MAX_LOGGED_FLOWS);
        sample.longest_stuck = longest.map(|(flow, ..)| *flow).collect();
        sample
    }
}

pub struct FlowMonitor {
    pub flows: DriverHandle,
    pub options: FlowMonitorOptions,
    pub clock: Clock,
    pub metrics: FlowMonitorMetrics,
}

impl FlowMonitor {
    /// Samples the flows until the future is dropped.
    pub async fn run(self) {
        let FlowMonitorOptions { period, threshold } = self.options;
        let metrics = &self.metrics;
        let mut next_report = Instant::now() + period;
        loop {
            sleep(period.min(SAMPLE_INTERVAL)).await;
            let sample = Sample::new(self.probe().await, self.now(), threshold);
            let seconds = |duration: Duration| gauge_value(duration.as_secs());
            metrics.suspended.set(seconds(sample.longest_suspended));
            metrics.runnable.set(seconds(sample.longest_runnable));
            metrics.stuck.set(gauge_value(sample.stuck));
            if Instant::now() >= next_report {
                next_report = Instant::now() + period;
                self.log(sample).await;
            }
        }
    }

    /// Requests the flows' statuses and measures the driver's response time. The gauge also rises
    /// while the response is outstanding, so that it shows a driver that hangs.
    async fn probe(&self) -> Vec<(FlowId, FlowStatus, Timestamp)> {
        let start_time = Instant::now();
        let mut request = pin!(self.flows.statuses());
        loop {
            let response = timeout(SAMPLE_INTERVAL, &mut request).await;
            let millis = start_time.elapsed().as_millis();
            self.metrics.heartbeat.set(gauge_value(millis));
            if let Ok(statuses) = response {
                return statuses;
            }
        }
    }

    async fn log(&self, sample: Sample) {
        let omitted = sample.stuck - sample.longest_stuck.len();
        for view in self.flows.views_of(sample.longest_stuck).await {
            let waited = self.now().since(view.since);
            // The flow may have advanced since the sample.
            if waited >= self.options.threshold {
                tracing::warn!(
                    flow = %view.flow,
                    class = view.class,
                    seconds = waited.as_secs(),
                    waiting_for = view.waiting_for,
                    "a flow has been waiting for a long time"
                );
            }
        }
        if omitted > 0 {
            tracing::warn!(
                flows = omitted,
                "more flows have been waiting for a long time; see `flow list`"
            );
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.clock.now_micros())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_limited_to_the_longest_waits() {
        let id = |number: u8| FlowId::from_bytes([number; 16]);
        let flow = |status, age: u8| (id(age), status, Timestamp::from_seconds(-i64::from(age)));
        let mut flows = Vec::from_iter((0..100).map(|age| flow(FlowStatus::Suspended, age)));
        flows.push(flow(FlowStatus::Runnable, 100));
        flows.push(flow(FlowStatus::Paused, 200));
        flows.push(flow(FlowStatus::Hospitalised, 201));
        let sample = Sample::new(flows, Timestamp::from_seconds(0), Duration::from_secs(60));
        let expected = Sample {
            longest_suspended: Duration::from_secs(99),
            longest_runnable: Duration::from_secs(100),
            stuck: 41,
            longest_stuck: (81..=100).rev().map(id).collect(),
        };
        assert_eq!(sample, expected);
    }
}
