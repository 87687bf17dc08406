//! Measures the cost of many idle channels in an orderer cluster.

use std::fmt;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::future::try_join_all;
use serde::Serialize;
use tokio::time::sleep;

use super::{Arguments, Settings, prepare, restart};
use crate::bench::latency::{millis, percentile};
use crate::bench::processes::{MemoryUsage, OTHERS, ProcessMonitor};
use crate::bench::progress;
use crate::bench::report::format_memory;
use crate::local_orderers::{LocalOrderer, genesis_block};

/// Timeout for all channels to elect a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
/// Poll interval while waiting for an orderer to become ready.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    #[serde(flatten)]
    settings: Settings,
    channels: u32,
    /// Time to join all channels. Each orderer joins them sequentially, and the orderers work in
    /// parallel.
    joined_seconds: f64,
    join_millis_p50: f64,
    join_millis_p99: f64,
    /// Time from the last join until every channel had a leader.
    led_seconds: f64,
    /// Duration of the idle CPU measurement.
    idle_seconds: f64,
    /// CPU usage of each process while the cluster is idle, in cores.
    cores: Vec<(String, f64)>,
    idle: Vec<MemoryUsage>,
    pages: Vec<PageTiming>,
    restarts: Vec<RestartTiming>,
}

/// The size and response time of one page of the operations endpoint.
#[derive(Serialize)]
struct PageTiming {
    path: &'static str,
    bytes: usize,
    millis: f64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RestartTiming {
    scenario: &'static str,
    healthy_seconds: f64,
    /// Time until every restarted orderer knew the leader of every channel.
    ready_seconds: f64,
}

pub(super) async fn run(arguments: &Arguments, count: u32) -> Result<ExitCode> {
    let (mut cluster, settings) = prepare(arguments, 0, arguments.committed).await?;
    let names = (0..count).map(|number| format!("channel-{number:04}"));
    let blocks = names.map(|name| genesis_block(cluster.path(), &name));
    let blocks = blocks.collect::<Result<Vec<_>>>()?;
    for orderer in &mut cluster.orderers {
        orderer.spawn()?;
        orderer.wait_until_serving().await?;
    }
    let started_at = Instant::now();
    let orderers = cluster.orderers.iter();
    let joining = orderers.map(|orderer| join_all_channels(orderer, &blocks));
    let joining = progress::during(|| format!("joining {count} channels"), try_join_all(joining));
    let mut joins: Vec<Duration> = joining.await?.into_iter().flatten().collect();
    joins.sort_unstable();
    let joined = started_at.elapsed();
    let election_time = wait_for_leaders(&cluster.orderers).await?;

    progress::wait("warming up", Duration::from_secs(arguments.warmup)).await;
    let monitored = ProcessMonitor::from_cluster(&cluster);
    let before = monitored.cpu()?;
    let started_at = Instant::now();
    progress::wait("measuring", Duration::from_secs(arguments.seconds)).await;
    let mut cores = monitored.cpu_since(&before)?;
    let idle_seconds = started_at.elapsed().as_secs_f64();
    for (_, used) in &mut cores {
        *used /= idle_seconds;
    }
    let idle = monitored.memory()?;

    let mut pages = Vec::new();
    for path in ["/metrics", "/readyz", "/healthz/detailed"] {
        let started_at = Instant::now();
        let (status, body) = cluster.orderers[0].get(path).await?;
        if status != 200 {
            bail!("{path} returned HTTP status {status}");
        }
        pages.push(PageTiming { path, bytes: body.len(), millis: millis(started_at.elapsed()) });
    }

    let all = cluster.orderers.len();
    let mut restarts = Vec::new();
    for (scenario, restarted, kill) in [
        ("one orderer, after a graceful shutdown", 1, false),
        ("one orderer, after kill -9", 1, true),
        ("all orderers, after kill -9", all, true),
    ] {
        let orderers = &mut cluster.orderers[..restarted];
        let started_at = restart(orderers, kill).await?;
        let healthy_seconds = started_at.elapsed().as_secs_f64();
        wait_for_leaders(orderers).await?;
        restarts.push(RestartTiming {
            scenario,
            healthy_seconds,
            ready_seconds: started_at.elapsed().as_secs_f64(),
        });
    }
    cluster.stop().await?;

    let report = Report {
        settings,
        channels: count,
        joined_seconds: joined.as_secs_f64(),
        join_millis_p50: millis(percentile(&joins, 0.50)),
        join_millis_p99: millis(percentile(&joins, 0.99)),
        led_seconds: election_time.as_secs_f64(),
        idle_seconds,
        cores,
        idle,
        pages,
        restarts,
    };
    arguments.output.print(&report)?;
    Ok(ExitCode::SUCCESS)
}

/// Joins an orderer to all channels sequentially, as an operator's script would. Returns the
/// duration of each join.
async fn join_all_channels(orderer: &LocalOrderer, blocks: &[Vec<u8>]) -> Result<Vec<Duration>> {
    let admin = orderer.admin_client()?;
    let mut times = Vec::with_capacity(blocks.len());
    for block in blocks {
        let started_at = Instant::now();
        admin.join(block).await?;
        times.push(started_at.elapsed());
    }
    Ok(times)
}

/// Waits until every orderer knows the leader of every channel. Returns the time waited.
async fn wait_for_leaders(orderers: &[LocalOrderer]) -> Result<Duration> {
    let started_at = Instant::now();
    for orderer in orderers {
        while !matches!(orderer.get("/readyz").await, Ok((200, _))) {
            if started_at.elapsed() > LEADER_TIMEOUT {
                bail!(
                    "some channels of {} still have no leader after {} s",
                    orderer.label,
                    LEADER_TIMEOUT.as_secs()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(started_at.elapsed())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "Channels    {} on every orderer, joined in {:.1} s (p50 {:.1} ms, p99 {:.1} \
             ms); all had a leader {:.1} s later",
            self.channels,
            self.joined_seconds,
            self.join_millis_p50,
            self.join_millis_p99,
            self.led_seconds
        )?;
        let cores = self.cores.iter().map(|(name, cores)| {
            let name = if name == OTHERS { "other processes" } else { name };
            format!("{name} {:.1} %", cores * 100.0)
        });
        writeln!(
            f,
            "Idle CPU    {} of a core, over {:.0} s",
            cores.collect::<Vec<_>>().join(", "),
            self.idle_seconds
        )?;
        f.write_str(&format_memory("Idle", &self.idle))?;
        for page in &self.pages {
            let path = page.path;
            let bytes = page.bytes;
            let millis = page.millis;
            write!(f, "\nPage        {path}: {bytes} bytes in {millis:.1} ms")?;
        }
        for timing in &self.restarts {
            write!(
                f,
                "\nRestart     {}: healthy after {:.2} s, all channels had a leader after {:.2} s",
                timing.scenario, timing.healthy_seconds, timing.ready_seconds
            )?;
        }
        Ok(())
    }
}
