//! Measures how fast a new orderer fetches a large ledger, and how long orderers with that ledger
//! take to restart.

use std::fmt;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Status;
use serde::Serialize;
use tempfile::NamedTempFile;
use tokio::time::{sleep, timeout};

use super::{Arguments, Settings, Workload, prepare, restart, start_senders};
use crate::bench::processes::ProcessMonitor;
use crate::bench::progress;
use crate::local_orderers::{CHANNEL, LocalOrderers};

/// Timeout for a new orderer to catch up, and for restarted orderers to resume ordering.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// Poll interval while waiting for a catch-up or a restart.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The buffer that is written repeatedly to measure disk throughput.
static CHUNK: [u8; 1 << 20] = [0x51; 1 << 20];
/// Number of 1 MiB writes in the disk throughput measurement.
const CHUNK_COUNT: u32 = 256;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    #[serde(flatten)]
    settings: Settings,
    /// Disk throughput for a large sequential write followed by one sync.
    disk_bytes_per_second: f64,
    messages: u32,
    blocks: u64,
    /// Time from the join request until the new orderer had all blocks.
    fetched_seconds: f64,
    fetched_per_second: f64,
    /// CPU seconds used by each process during the catch-up.
    cpu: Vec<(String, f64)>,
    restarts: Vec<RestartTiming>,
}

/// Timings for a restart of all the channel's orderers.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RestartTiming {
    scenario: &'static str,
    /// Time from restarting the orderers until all of them were healthy.
    healthy_seconds: f64,
    /// Time from restarting the orderers until the first new message was in a block.
    serving_seconds: f64,
}

pub(super) async fn run(arguments: &Arguments, count: u32) -> Result<ExitCode> {
    // With committed acknowledgements, every acknowledged message is in a block, so the blocks need
    // not be read.
    let (mut cluster, settings) = prepare(arguments, 1, true).await?;
    let disk_bytes_per_second =
        disk_throughput(cluster.path()).context("cannot measure disk throughput")?;
    let workload = Workload::new(&cluster, arguments.traffic(), count as usize)?;
    cluster.start().await?;
    let mut senders = start_senders(&cluster, arguments, &workload, Some(count as usize)).await?;
    let storing = async {
        while let Some(sender) = senders.join_next().await {
            sender??;
        }
        anyhow::Ok(())
    };
    progress::during(|| format!("storing {count} messages"), storing).await?;
    progress::announce("fetching the ledger with a new orderer");
    let blocks = cluster.orderers[0].height(CHANNEL).await?;

    let consenters = usize::from(arguments.orderers);
    let spare = consenters;
    cluster.orderers[spare].spawn()?;
    cluster.orderers[spare].wait_until_serving().await?;
    let monitored = ProcessMonitor::from_cluster(&cluster);
    let before = monitored.cpu()?;
    let started_at = Instant::now();
    let admin = cluster.orderers[spare].admin_client()?;
    admin.join(&cluster.genesis).await?;
    while cluster.orderers[spare].height(CHANNEL).await? < blocks {
        ensure!(
            started_at.elapsed() < CATCH_UP_TIMEOUT,
            "the new orderer did not catch up within {} s",
            CATCH_UP_TIMEOUT.as_secs()
        );
        sleep(POLL_INTERVAL).await;
    }
    let fetched_seconds = started_at.elapsed().as_secs_f64();
    let cpu = monitored.cpu_since(&before)?;
    cluster.orderers[spare].stop().await?;

    let mut restarts = Vec::new();
    for (scenario, kill) in [("a graceful shutdown", false), ("kill -9", true)] {
        let started_at = restart(&mut cluster.orderers[..consenters], kill).await?;
        let healthy_seconds = started_at.elapsed().as_secs_f64();
        while !try_order(&cluster, &workload.messages[0]).await {
            ensure!(
                started_at.elapsed() < CATCH_UP_TIMEOUT,
                "ordering did not resume within {} s of the restart",
                CATCH_UP_TIMEOUT.as_secs()
            );
            sleep(POLL_INTERVAL).await;
        }
        restarts.push(RestartTiming {
            scenario,
            healthy_seconds,
            serving_seconds: started_at.elapsed().as_secs_f64(),
        });
    }
    cluster.stop().await?;

    let report = Report {
        settings,
        disk_bytes_per_second,
        messages: count,
        blocks,
        fetched_seconds,
        fetched_per_second: f64::from(count) / fetched_seconds,
        cpu,
        restarts,
    };
    arguments.output.print(&report)?;
    Ok(ExitCode::SUCCESS)
}

fn disk_throughput(directory: &Path) -> io::Result<f64> {
    let mut file = NamedTempFile::new_in(directory)?;
    let started_at = Instant::now();
    for _ in 0..CHUNK_COUNT {
        file.write_all(&CHUNK)?;
    }
    file.as_file().sync_data()?;
    let bytes = f64::from(CHUNK_COUNT) * CHUNK.len() as f64;
    Ok(bytes / started_at.elapsed().as_secs_f64())
}

/// Broadcasts `message` to the first orderer and returns whether it was ordered.
async fn try_order(cluster: &LocalOrderers, message: &RawEnvelope) -> bool {
    let exchange = async {
        let mut client = cluster.connect(0).await?;
        // Keep the request stream open, because closing it would end the call.
        let requests = futures::stream::iter([message.clone()]).chain(futures::stream::pending());
        let mut responses = client.broadcast(requests).await?;
        match responses.message().await? {
            Some(response) if response.status() == Status::Success => Ok(()),
            _ => bail!("the orderer did not accept the benchmark's Broadcast message"),
        }
    };
    matches!(timeout(CATCH_UP_TIMEOUT, exchange).await, Ok(Ok(())))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu = self.cpu.iter();
        let cpu: Vec<_> = cpu.map(|(process, seconds)| format!("{process} {seconds:.1}")).collect();
        writeln!(f, "Disk        {:.0} MB/s written and synced", self.disk_bytes_per_second / 1e6)?;
        write!(
            f,
            "Fetched     {:.0}/s by a new orderer, verified ({} messages in {} blocks in \
             {:.2} s); CPU s: {}",
            self.fetched_per_second,
            self.messages,
            self.blocks,
            self.fetched_seconds,
            cpu.join(", ")
        )?;
        for timing in &self.restarts {
            write!(
                f,
                "\nRestart     after {}: healthy after {:.2} s, first message in a block after \
                 {:.2} s",
                timing.scenario, timing.healthy_seconds, timing.serving_seconds
            )?;
        }
        Ok(())
    }
}
