//! How fast a new orderer fetches what others have stored, and how soon orderers serve that are started again with it.

use std::fmt;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Status;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Arguments, POOL, Sender, Settings, pool, prepare, print, processes};
use crate::local_orderers::LocalOrderers;

/// How long a new orderer may take to have everything, and one that was started again to serve.
const PATIENCE: Duration = Duration::from_secs(300);
/// Pause between two looks at it.
const POLL: Duration = Duration::from_millis(2);

/// What is written at a time to know how fast the disk is.
static CHUNK: [u8; 1 << 20] = [0x51; 1 << 20];
/// How many times.
const CHUNKS: u32 = 256;

/// What was found.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    #[serde(flatten)]
    settings: Settings,
    /// Bytes that the disk takes in a second when many are written and then made durable.
    disk_bytes_per_second: f64,
    messages: u32,
    blocks: u64,
    /// From the request to join until the new orderer had all blocks.
    fetched_seconds: f64,
    fetched_per_second: f64,
    /// Seconds of CPU meanwhile.
    cpu: Vec<(String, f64)>,
    restarts: Vec<Restart>,
}

/// All orderers of the channel were started again.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Restart {
    what: &'static str,
    /// From the start of the processes until all were healthy.
    healthy_seconds: f64,
    /// … until the first message stood in a block.
    serving_seconds: f64,
}

pub(super) async fn run(arguments: &Arguments, count: u32) -> Result<ExitCode> {
    // A message that is acknowledged stands in a block: nothing has to be counted.
    let (mut cluster, settings) = prepare(arguments, 1, true).await?;
    let disk_bytes_per_second = write(cluster.path())?;
    let pool = pool(&cluster, POOL.min(count as usize), arguments)?;
    cluster.start().await?;
    store(&cluster, arguments, &pool, count as usize).await?;
    let blocks = cluster.orderers[0].height().await?;

    let consenters = usize::from(arguments.orderers);
    let spare = consenters;
    cluster.orderers[spare].spawn()?;
    cluster.orderers[spare].serving().await?;
    let watched = processes(&cluster);
    let (before, began) = (watched.cpu()?, Instant::now());
    cluster.admin(spare)?.join(cluster.genesis()).await?;
    while cluster.orderers[spare].height().await? < blocks {
        ensure!(
            began.elapsed() < PATIENCE,
            "the new orderer does not have everything after {} s",
            PATIENCE.as_secs()
        );
        sleep(POLL).await;
    }
    let fetched_seconds = began.elapsed().as_secs_f64();
    let cpu = watched.cpu()?.into_iter().zip(before);
    let cpu = cpu.map(|((name, after), (_, before))| (name, after - before));
    let cpu = cpu.collect();
    cluster.orderers[spare].stop().await?;

    let mut restarts = Vec::new();
    for (what, kill) in [("an orderly end", false), ("kill -9", true)] {
        for orderer in &mut cluster.orderers[..consenters] {
            if kill {
                orderer.kill()?;
            } else {
                orderer.stop().await?;
            }
        }
        let began = Instant::now();
        for orderer in &mut cluster.orderers[..consenters] {
            orderer.spawn()?;
        }
        for orderer in &mut cluster.orderers[..consenters] {
            orderer.serving().await?;
        }
        let healthy_seconds = began.elapsed().as_secs_f64();
        while !taken(&cluster, &pool[0]).await {
            ensure!(
                began.elapsed() < PATIENCE,
                "nothing is ordered {} s after a restart",
                PATIENCE.as_secs()
            );
            sleep(POLL).await;
        }
        restarts.push(Restart {
            what,
            healthy_seconds,
            serving_seconds: began.elapsed().as_secs_f64(),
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
    print(&report, arguments.json)?;
    Ok(ExitCode::SUCCESS)
}

fn write(directory: &Path) -> Result<f64> {
    let path = directory.join("limit-measurement");
    let measured = (|| {
        let mut file = File::create(&path)?;
        let began = Instant::now();
        for _ in 0..CHUNKS {
            file.write_all(&CHUNK)?;
        }
        file.sync_data()?;
        let bytes = f64::from(CHUNKS) * CHUNK.len() as f64;
        Ok::<_, std::io::Error>(bytes / began.elapsed().as_secs_f64())
    })();
    let _ = fs::remove_file(&path);
    measured.context("measuring the disk")
}

/// Has `count` messages ordered.
async fn store(
    cluster: &LocalOrderers,
    arguments: &Arguments,
    pool: &Arc<Vec<RawEnvelope>>,
    count: usize,
) -> Result<()> {
    let connections = usize::from(arguments.connections);
    let mut senders = JoinSet::new();
    for index in 0..connections {
        let client = cluster
            .connect(index % usize::from(arguments.orderers))
            .await?;
        let sender = Sender {
            pool: pool.clone(),
            sent: Arc::new((0..pool.len()).map(|_| Default::default()).collect()),
            stop: Arc::new(AtomicBool::new(false)),
            limit: (count + index) / connections,
            first: index % pool.len(),
            step: connections,
            in_flight: (arguments.in_flight as usize / connections).max(1),
            pause: None,
        };
        senders.spawn(sender.run(client));
    }
    while let Some(sender) = senders.join_next().await {
        sender??;
    }
    Ok(())
}

/// Whether the first orderer takes a message and has it ordered.
async fn taken(cluster: &LocalOrderers, message: &RawEnvelope) -> bool {
    let exchange = async {
        let mut client = cluster.connect(0).await?;
        // The request stream stays open: its end would be the end of the call.
        let requests = futures::stream::iter([message.clone()]).chain(futures::stream::pending());
        let mut answers = client.broadcast(requests).await?;
        match answers.message().await? {
            Some(answer) if answer.status() == Status::Success => Ok(()),
            _ => bail!("not taken"),
        }
    };
    matches!(timeout(PATIENCE, exchange).await, Ok(Ok(())))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu = self.cpu.iter();
        let cpu: Vec<_> = cpu
            .map(|(process, seconds)| format!("{process} {seconds:.1}"))
            .collect();
        writeln!(
            f,
            "Disk        {:.0} MB/s written and made durable",
            self.disk_bytes_per_second / 1e6
        )?;
        writeln!(
            f,
            "Fetched     {:.0}/s by a new orderer, verified ({} messages in {} blocks in {:.2} s); CPU s: {}",
            self.fetched_per_second,
            self.messages,
            self.blocks,
            self.fetched_seconds,
            cpu.join(", ")
        )?;
        let restarts = self.restarts.iter().map(
            |Restart {
                 what,
                 healthy_seconds,
                 serving_seconds,
             }| {
                format!(
                    "Restart     after {what}: healthy after {healthy_seconds:.2} s, first message in a block after {serving_seconds:.2} s"
                )
            },
        );
        f.write_str(&restarts.collect::<Vec<_>>().join("\n"))
    }
}
