//! A closed-loop load generator. It keeps a fixed number of flows in flight and starts a new flow
//! whenever one returns its result.
//!
//! Latency runs from the call that starts a flow to the arrival of its result. Only flows that
//! finish within the measurement window count towards latency and throughput, but every started
//! flow is awaited.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use quorate_rpc::{Client, ClientError};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::progress;

/// Timeout for the result of one flow.
const FLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// The concurrency, warm-up time and measurement window of a load run.
pub(super) struct LoadSpec {
    pub(super) in_flight: usize,
    pub(super) warmup: Duration,
    pub(super) window: Duration,
}

pub(super) struct LoadResult<L> {
    /// The actual duration of the measurement window.
    pub(super) window: Duration,
    /// Latencies of the flows that finished within the measurement window, in ascending order.
    pub(super) latencies: Vec<Duration>,
    /// Number of flows that succeeded, inside or outside the measurement window.
    pub(super) completed: u64,
    /// Number of flows that failed, inside or outside the measurement window.
    pub(super) failed: u64,
    pub(super) first_failure: Option<String>,
    /// The caller's resource readings, such as CPU time, at the start of the measurement window.
    /// `after` is taken at its end.
    pub(super) before: L,
    pub(super) after: L,
}

#[derive(Default)]
struct WorkerStats {
    /// The end time and the latency of each flow that succeeded.
    completions: Vec<(Instant, Duration)>,
    failed: u64,
    first_failure: Option<String>,
}

/// Runs `flow` in a closed loop over `clients`. Calls `sample` at the start and at the end of the
/// measurement window.
/// The flows take their `arguments` in turns.
pub(super) async fn run_load<L>(
    clients: &[Client],
    flow: &'static str,
    arguments: Vec<Value>,
    load: &LoadSpec,
    sample: impl AsyncFn() -> Result<L>,
) -> Result<LoadResult<L>> {
    let stop = Arc::new(AtomicBool::new(false));
    let turns = Arc::new((arguments, AtomicUsize::new(0)));
    let mut workers = JoinSet::new();
    for client in clients.iter().cycle().take(load.in_flight) {
        let client = client.clone();
        let turns = Arc::clone(&turns);
        let stop = Arc::clone(&stop);
        workers.spawn(async move {
            let mut worker = WorkerStats::default();
            while !stop.load(Ordering::Relaxed) {
                let started_at = Instant::now();
                let (all, next) = &*turns;
                let arguments = &all[next.fetch_add(1, Ordering::Relaxed) % all.len()];
                if let Err(error) = run_flow(&client, flow, arguments).await {
                    worker.failed += 1;
                    worker.first_failure.get_or_insert(error.to_string());
                } else {
                    let now = Instant::now();
                    worker.completions.push((now, now - started_at));
                }
            }
            worker
        });
    }
    progress::wait(&format!("warming up with {flow}"), load.warmup).await;
    let before = sample().await?;
    let started_at = Instant::now();
    progress::wait(&format!("running {flow}"), load.window).await;
    let ended_at = Instant::now();
    let after = sample().await?;
    stop.store(true, Ordering::Relaxed);

    let mut run = LoadResult {
        window: ended_at - started_at,
        latencies: Vec::new(),
        completed: 0,
        failed: 0,
        first_failure: None,
        before,
        after,
    };
    let join_workers = async {
        while let Some(worker) = workers.join_next().await {
            let worker = worker?;
            run.completed += worker.completions.len() as u64;
            run.failed += worker.failed;
            run.first_failure = run.first_failure.take().or(worker.first_failure);
            let in_window = |(at, _): &&(Instant, Duration)| (started_at..ended_at).contains(at);
            let in_window = worker.completions.iter().filter(in_window);
            run.latencies.extend(in_window.map(|(_, latency)| *latency));
        }
        anyhow::Ok(())
    };
    timeout(2 * FLOW_TIMEOUT, join_workers)
        .await
        .context("timed out waiting for the last flows to finish")??;
    run.latencies.sort_unstable();
    Ok(run)
}

/// Starts a flow and waits for it to succeed.
pub(super) async fn run_flow(
    client: &Client,
    flow: &str,
    arguments: &Value,
) -> Result<(), ClientError> {
    let running = client.start_flow(flow, arguments.clone()).await?;
    running.result(FLOW_TIMEOUT).await?;
    Ok(())
}
