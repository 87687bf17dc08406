//! `quorate bench orderer`: measures the throughput of a local orderer cluster. A message counts
//! once a Deliver client has received it in a committed block.
//!
//! Messages are signed in advance, so the result covers only the ordering service and the
//! connections to it. The senders and the reader share the CPU cores with the orderers.
//!
//! Options select four other measurements: a comparison with Fabric's orderer (`--fabric`), the
//! cost of many idle channels (`--channels`), catch-up and restart with a large ledger
//! (`--stored`), and leader failover (`--kill-leader`).

mod catch_up;
mod channels;
mod comparison;
mod failover;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures::{TryFutureExt as _, TryStreamExt as _};
use quorate_blockstore::StoredBlock;
use quorate_fabric::BlockNumber;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::Status;
use quorate_orderer_admin::grpc::{AtomicBroadcastClient, DeliverResponse, Link, SeekTarget};
use quorate_runtime::Entropy;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::latency::{millis, percentile};
use super::limits::HardwareLimits;
use super::machine_info::MachineInfo;
use super::metrics::MetricsSnapshot;
use super::options::OutputOptions;
use super::processes::{MemoryUsage, ProcessMonitor};
use super::progress;
use super::report::{build_warning, format_memory};
use crate::local_orderers::{
    ChannelSpec, ClusterSpec, LocalOrderer, LocalOrderers, signed_message,
};

/// The usual number of distinct pre-signed messages. The senders cycle through them.
const POOL_SIZE: usize = 20_000;
/// The limit of the pre-signed messages' payloads, in bytes.
const MAX_POOL_BYTES: usize = 1 << 30;
/// Timeout for the next block during the warm-up. It exceeds the longest `--batch-timeout`.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a Broadcast response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the orderers stay idle before their idle memory usage is read. The allocator keeps free
/// memory for 3 s.
const IDLE_DELAY: Duration = Duration::from_secs(4);

#[derive(Args)]
pub(super) struct Arguments {
    /// Number of orderers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    orderers: u8,
    /// Maximum number of messages per block
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    block: u32,
    /// How long to wait for more messages before cutting a partial block, in milliseconds
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    batch_timeout: u64,
    /// Payload size of each message, in bytes
    #[arg(long, default_value_t = 1024,
          value_parser = clap::value_parser!(u32).range(16..=1_000_000))]
    bytes: u32,
    /// Measurement time, in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Minimum warm-up time before the measurement, in seconds. The warm-up also lasts until every
    /// signer has sent a message
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(0..=3600))]
    warmup: u64,
    /// Maximum number of unacknowledged messages, across all connections
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    in_flight: u32,
    /// Number of connections, assigned to the orderers round-robin
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=64))]
    connections: u8,
    /// Number of identities that sign the messages round-robin (--channels and --kill-leader always
    /// use one)
    #[arg(long, default_value_t = 50, conflicts_with_all = ["channels", "kill_leader"],
          value_parser = clap::value_parser!(u16).range(1..=50_000))]
    signers: u16,
    /// Messages per second, across all connections [default: unlimited]
    #[arg(long)]
    rate: Option<u32>,
    /// Make the orderers return SUCCESS only after a majority has stored the message
    #[arg(long)]
    committed: bool,
    /// Instead of throughput, measure an idle cluster with this many channels: join time, CPU,
    /// memory and restart time
    #[arg(long, value_name = "COUNT", conflicts_with = "stored",
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    channels: Option<u32>,
    /// Instead of throughput, store this many messages, then measure how fast a new orderer fetches
    /// them and how long a restart takes
    #[arg(long, value_name = "MESSAGES",
          value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    stored: Option<u32>,
    /// Kill the leader under a steady load (--rate, or 200 messages per second), then report the
    /// longest gap between acknowledgements and the number of lost messages
    #[arg(long, conflicts_with_all = ["channels", "stored"])]
    kill_leader: bool,
    #[command(flatten)]
    comparison: comparison::ComparisonOptions,
    /// Create the cluster in this new or empty directory and keep it afterwards
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    output: OutputOptions,
}

/// The hardware and the settings of an orderer benchmark.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Settings {
    machine: MachineInfo,
    limits: HardwareLimits,
    release: &'static str,
    optimised: bool,
    orderers: u8,
    block: u32,
    bytes: u32,
    signers: u16,
    committed_acks: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    #[serde(flatten)]
    settings: Settings,
    #[serde(flatten)]
    measured: Measurement,
    /// Throughput as a fraction of the signature verification rate of all cores together.
    share_of_verification_limit: f64,
    /// The WAL fsync rate as a fraction of the disk's sequential fsync rate.
    share_of_sync_limit: f64,
    /// Average number of TLS connections that each message crosses. See [`tls_copies`].
    tls_copies: f64,
    /// Message bytes per second, summed over all TLS hops and excluding protocol overhead.
    tls_bytes_per_second: f64,
    /// `tls_bytes_per_second` as a fraction of the throughput of one loopback TLS connection.
    share_of_tls_limit: f64,
    idle: Vec<MemoryUsage>,
}

/// The throughput and resource usage of a cluster under load.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Measurement {
    seconds: f64,
    /// Number of messages that the benchmark's Deliver client received in blocks during the
    /// measurement.
    ordered: usize,
    per_second: f64,
    /// Median time from sending a message to receiving its block, in milliseconds.
    latency_millis_p50: f64,
    latency_millis_p99: f64,
    /// CPU seconds used by all orderers together per 1,000 messages.
    cpu_per_thousand: f64,
    /// WAL fsyncs per second, summed over all orderers. The much rarer ledger fsyncs are not
    /// counted.
    log_fsyncs_per_second: f64,
    cpu: Vec<(String, f64)>,
    loaded: Vec<MemoryUsage>,
}

/// The senders and the size of a benchmark's messages.
#[derive(Clone, Copy)]
struct Traffic {
    signers: usize,
    /// Whether a signer sends more than one message.
    reuses_signers: bool,
    /// The size of each payload.
    bytes: usize,
}

/// The state that a benchmark's Broadcast senders and its block reader share.
struct Workload {
    traffic: Traffic,
    /// The pre-signed messages. Each payload starts with the message's index in this list.
    messages: Vec<RawEnvelope>,
    /// For each pre-signed message, when its undelivered copies were sent, oldest first.
    send_times: Vec<Mutex<VecDeque<Instant>>>,
    /// The number of signers of which the reader has received a message.
    seen_signers: AtomicUsize,
    stop: AtomicBool,
}

impl Arguments {
    fn traffic(&self) -> Traffic {
        Traffic { signers: self.signers.into(), reuses_signers: true, bytes: self.bytes as usize }
    }
}

impl Workload {
    /// Signs a pool of at most `limit` messages. Within that limit, every signer has at least one.
    fn new(cluster: &LocalOrderers, traffic: Traffic, limit: usize) -> Result<Arc<Self>> {
        let max_count = MAX_POOL_BYTES / traffic.bytes;
        ensure!(
            traffic.signers <= max_count,
            "one message for each signer would take more than 1 GiB; reduce --signers or --bytes"
        );
        let count = POOL_SIZE.clamp(traffic.signers, max_count).min(limit);
        let signers = traffic.signers.min(count);
        progress::announce(&format!("signing {count} messages with {signers} identities"));
        let entropy = Entropy::system();
        let mut messages = BTreeMap::new();
        let mut first = 0;
        for group in cluster.issue_signers(signers) {
            for signer in group? {
                for number in (first..count).step_by(signers) {
                    let text = format!("{number};");
                    let message = signed_message(&signer, &entropy, &text, traffic.bytes)?;
                    messages.insert(number, message);
                }
                first += 1;
            }
        }
        Ok(Self::from_messages(traffic, messages.into_values().collect()))
    }

    /// Returns the same messages for another run.
    fn repeat(&self) -> Arc<Self> {
        Self::from_messages(self.traffic, self.messages.clone())
    }

    fn from_messages(traffic: Traffic, messages: Vec<RawEnvelope>) -> Arc<Self> {
        Arc::new(Self {
            traffic,
            send_times: messages.iter().map(|_| Mutex::default()).collect(),
            messages,
            seen_signers: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        })
    }

    /// Waits for `duration`, and then until every signer has sent its first message. With
    /// single-use signers, it waits for `duration` or until a fifth of them are used.
    async fn warm_up(&self, duration: Duration) -> Result<()> {
        let signers = self.traffic.signers;
        let timer = progress::wait("warming up", duration);
        if !self.traffic.reuses_signers {
            return tokio::select! {
                () = timer => Ok(()),
                seen = self.wait_for_signers(signers / 5) => seen,
            };
        }
        timer.await;
        let describe = || format!("waiting for a message from each of {signers} signers");
        progress::during(describe, self.wait_for_signers(signers)).await
    }

    async fn wait_for_signers(&self, count: usize) -> Result<()> {
        let seen = || self.seen_signers.load(Ordering::Relaxed);
        while seen() < count {
            let before = seen();
            let started_at = Instant::now();
            while seen() == before {
                ensure!(started_at.elapsed() < BLOCK_TIMEOUT, "timed out waiting for a block");
                sleep(Duration::from_millis(20)).await;
            }
        }
        Ok(())
    }
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    if let Some(directory) = &arguments.comparison.fabric {
        return comparison::run(&arguments, &directory.join("orderer")).await;
    }
    match (arguments.channels, arguments.stored) {
        (Some(count), _) => channels::run(&arguments, count).await,
        (None, Some(count)) => catch_up::run(&arguments, count).await,
        (None, None) if arguments.kill_leader => failover::run(&arguments).await,
        (None, None) => measure_throughput(&arguments).await,
    }
}

/// Creates a cluster without starting it, and measures the hardware. `spares` is the number of
/// additional orderers that belong to no channel.
async fn prepare(
    arguments: &Arguments,
    spares: usize,
    committed: bool,
) -> Result<(LocalOrderers, Settings)> {
    let signers =
        if arguments.channels.is_some() || arguments.kill_leader { 1 } else { arguments.signers };
    let plan = ClusterSpec {
        directory: arguments.dir.clone(),
        keep: false,
        count: arguments.orderers.into(),
        spares,
        channel: ChannelSpec::with_batching(arguments.block, arguments.batch_timeout),
        committed,
    };
    progress::announce("creating the cluster and measuring the hardware");
    let cluster = LocalOrderers::prepare(&plan)?;
    let settings = Settings {
        machine: MachineInfo::inspect(cluster.path())?,
        limits: HardwareLimits::measure(cluster.path()).await?,
        release: env!("CARGO_PKG_VERSION"),
        optimised: !cfg!(debug_assertions),
        orderers: arguments.orderers,
        block: arguments.block,
        bytes: arguments.bytes,
        signers,
        committed_acks: committed,
    };
    // A comparison has several cases, and prints its conditions with its results.
    if !arguments.output.json && arguments.comparison.fabric.is_none() {
        println!("{}\n{}\n{settings}", settings.machine, settings.limits);
    }
    Ok((cluster, settings))
}

/// Stops or kills `orderers`, then starts them and waits until they serve. Returns the time at
/// which the processes were started.
async fn restart(orderers: &mut [LocalOrderer], kill: bool) -> Result<Instant> {
    progress::announce("restarting orderers");
    for orderer in orderers.iter_mut() {
        if kill {
            orderer.kill()?;
        } else {
            orderer.stop().await?;
        }
    }
    let started_at = Instant::now();
    orderers.iter_mut().try_for_each(LocalOrderer::spawn)?;
    for orderer in orderers {
        orderer.wait_until_serving().await?;
    }
    Ok(started_at)
}

/// Starts one Broadcast sender per connection. Together they send `count` messages at full speed,
/// or, without a count, send at `--rate` until the workload is stopped.
async fn start_senders(
    cluster: &LocalOrderers,
    arguments: &Arguments,
    workload: &Arc<Workload>,
    count: Option<usize>,
) -> Result<JoinSet<Result<()>>> {
    let orderers = usize::from(arguments.orderers);
    let connections = usize::from(arguments.connections);
    let rate = arguments.rate.filter(|_| count.is_none());
    let interval = |rate: u32| Duration::from_secs_f64(connections as f64 / f64::from(rate.max(1)));
    let mut senders = JoinSet::new();
    for index in 0..connections {
        let sender = BroadcastSender {
            workload: Arc::clone(workload),
            limit: count.map_or(usize::MAX, |count| (count + index) / connections),
            first: index % workload.messages.len(),
            step: connections,
            in_flight: (arguments.in_flight as usize / connections).max(1),
            interval: rate.map(interval),
        };
        senders.spawn(sender.run(cluster.connect(index % orderers).await?));
    }
    Ok(senders)
}

async fn measure_throughput(arguments: &Arguments) -> Result<ExitCode> {
    let (mut cluster, settings) = prepare(arguments, 0, arguments.committed).await?;
    let workload = Workload::new(&cluster, arguments.traffic(), usize::MAX)?;
    cluster.start().await?;
    sleep(IDLE_DELAY).await;
    let idle = ProcessMonitor::from_cluster(&cluster).memory()?;
    let leader = cluster.leader().await?;
    let measured = apply_load(&cluster, arguments, &workload).await?;
    cluster.stop().await?;

    let per_second = measured.per_second;
    let cores = std::thread::available_parallelism()?.get() as f64;
    let connections = usize::from(arguments.connections);
    let tls_copies = tls_copies(cluster.orderers.len(), connections, leader);
    let message_bytes = workload.messages[0].encoded().len();
    let tls_bytes_per_second = per_second * message_bytes as f64 * tls_copies;
    let report = Report {
        share_of_verification_limit: per_second
            / (settings.limits.verifications_per_second_and_core * cores),
        share_of_sync_limit: measured.log_fsyncs_per_second / settings.limits.syncs_per_second,
        tls_copies,
        tls_bytes_per_second,
        share_of_tls_limit: tls_bytes_per_second / settings.limits.tls_bytes_per_second,
        settings,
        measured,
        idle,
    };
    arguments.output.print(&report)?;
    Ok(ExitCode::SUCCESS)
}

/// Sends `workload` to a running cluster, and measures the cluster after the warm-up.
async fn apply_load(
    cluster: &LocalOrderers,
    arguments: &Arguments,
    workload: &Arc<Workload>,
) -> Result<Measurement> {
    let processes = ProcessMonitor::from_cluster(cluster);
    let mut senders = start_senders(cluster, arguments, workload, None).await?;
    let reader = cluster.connect(cluster.orderers.len() - 1).await?;
    let seek = cluster.seek_request(SeekTarget::Number(BlockNumber(1)), BlockNumber::MAX)?;
    let mut readers = JoinSet::new();
    readers.spawn(read_blocks(reader, seek, Arc::clone(workload)));

    tokio::select! {
        warmed_up = workload.warm_up(Duration::from_secs(arguments.warmup)) => warmed_up?,
        Some(sender) = senders.join_next() => {
            sender??;
            bail!("a sender has stopped during the warm-up");
        }
        Some(reader) = readers.join_next() => {
            reader??;
            bail!("the block reader has stopped during the warm-up");
        }
    }
    let fsyncs_before = total_wal_fsyncs(cluster).await?;
    let before = processes.cpu()?;
    let started_at = Instant::now();
    tokio::select! {
        () = progress::wait("measuring", Duration::from_secs(arguments.seconds)) => {}
        // Single-use signers can run out.
        Some(sender) = senders.join_next() => sender??,
    }
    let ended_at = Instant::now();
    let cpu = processes.cpu_since(&before)?;
    let fsyncs = total_wal_fsyncs(cluster).await? - fsyncs_before;
    let loaded = processes.memory()?;
    workload.stop.store(true, Ordering::Relaxed);
    while let Some(sender) = senders.join_next().await {
        sender??;
    }
    let arrivals = readers.join_next().await;
    let arrivals = arrivals.context("the block reader task is missing")???;

    let mut latencies: Vec<Duration> = arrivals
        .iter()
        .filter(|(at, _)| (started_at..ended_at).contains(at))
        .map(|(_, latency)| *latency)
        .collect();
    ensure!(!latencies.is_empty(), "no block was received during the measurement");
    latencies.sort_unstable();
    let seconds = (ended_at - started_at).as_secs_f64();
    let orderers: f64 = cpu
        .iter()
        .filter(|(process, _)| process.starts_with("orderer"))
        .map(|(_, seconds)| seconds)
        .sum();
    Ok(Measurement {
        seconds,
        ordered: latencies.len(),
        per_second: latencies.len() as f64 / seconds,
        latency_millis_p50: millis(percentile(&latencies, 0.50)),
        latency_millis_p99: millis(percentile(&latencies, 0.99)),
        cpu_per_thousand: orderers / (latencies.len() as f64 / 1000.0),
        log_fsyncs_per_second: fsyncs / seconds,
        cpu,
        loaded,
    })
}

/// Returns the number of WAL fsyncs so far, summed over all orderers.
async fn total_wal_fsyncs(cluster: &LocalOrderers) -> Result<f64> {
    let mut sum = 0.0;
    for orderer in &cluster.orderers {
        let (_, text) = orderer.get("/metrics").await?;
        sum += MetricsSnapshot::parse(&text).wal_fsyncs();
    }
    Ok(sum)
}

/// Returns the average number of TLS hops per message. The hops are from the client to an orderer,
/// from there to the leader (if the orderer is a follower), from the leader to each follower, and
/// from an orderer to the reader.
fn tls_copies(orderers: usize, connections: usize, leader: usize) -> f64 {
    let to_followers = (0..connections).filter(|index| index % orderers != leader);
    let forwarded = to_followers.count() as f64 / connections as f64;
    1.0 + forwarded + (orderers - 1) as f64 + 1.0
}

/// Repeatedly broadcasts a share of the benchmark's pre-signed messages over one connection.
struct BroadcastSender {
    workload: Arc<Workload>,
    /// Maximum number of messages to send.
    limit: usize,
    first: usize,
    step: usize,
    in_flight: usize,
    interval: Option<Duration>,
}

impl BroadcastSender {
    async fn run(self, mut client: AtomicBroadcastClient<Link>) -> Result<()> {
        let (sender, receiver) = mpsc::channel(self.in_flight);
        // Fabric sends the response headers only with its first response, so messages must be sent
        // before the call is established.
        let call = client.broadcast(ReceiverStream::new(receiver));
        let mut responses = pin!(call.try_flatten_stream());
        let messages = &self.workload.messages;
        let own_numbers = (self.first..messages.len()).step_by(self.step);
        let limit = match self.workload.traffic.reuses_signers {
            true => self.limit,
            false => self.limit.min(own_numbers.len()),
        };
        let mut numbers = own_numbers.cycle();
        let mut pending = 0_usize;
        let started_at = Instant::now();
        let mut count = 0_u32;
        let mut total = 0;
        loop {
            let stopping = self.workload.stop.load(Ordering::Relaxed) || total == limit;
            let is_due =
                self.interval.is_none_or(|interval| started_at.elapsed() >= interval * count);
            if !stopping && is_due && pending < self.in_flight {
                let number = numbers.next().context("the message pool is empty")?;
                self.workload.send_times[number]
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push_back(Instant::now());
                sender.send(messages[number].clone()).await?;
                pending += 1;
                count = count.wrapping_add(1);
                total += 1;
                continue;
            }
            if pending == 0 {
                if stopping {
                    return Ok(());
                }
                sleep(Duration::from_micros(200)).await;
                continue;
            }
            // With a fixed send rate, the next message may be due before a response arrives.
            let wait = if self.interval.is_some() && !stopping && pending < self.in_flight {
                Duration::from_micros(200)
            } else {
                RESPONSE_TIMEOUT
            };
            let Ok(response) = timeout(wait, responses.try_next()).await else {
                if wait == RESPONSE_TIMEOUT {
                    bail!("timed out waiting for a Broadcast response");
                }
                continue;
            };
            let response = response?.context("the orderer closed the Broadcast stream")?;
            let status = response.status();
            if status != Status::Success {
                bail!("the orderer rejected a message: {status:?} {}", response.info);
            }
            pending -= 1;
        }
    }
}

/// Reads blocks until the workload stops. Returns the arrival time and latency of each message.
async fn read_blocks(
    mut client: AtomicBroadcastClient<Link>,
    seek: RawEnvelope,
    workload: Arc<Workload>,
) -> Result<Vec<(Instant, Duration)>> {
    let call = client.deliver(tokio_stream::iter([seek]));
    let mut responses = pin!(call.try_flatten_stream());
    let mut arrivals = Vec::new();
    let mut seen_signers = BTreeSet::new();
    while !workload.stop.load(Ordering::Relaxed) {
        let Ok(response) = timeout(Duration::from_millis(500), responses.try_next()).await else {
            continue;
        };
        let Some(DeliverResponse::Block(bytes)) = response? else {
            bail!("the orderer stopped delivering blocks");
        };
        let now = Instant::now();
        let block = StoredBlock::decode(bytes)?.block();
        for envelope in block.data.iter().flat_map(|data| &data.data) {
            let envelope = RawEnvelope::decode(envelope.clone())?;
            let parts = EnvelopeParts::parse(&envelope)?;
            let digits = parts.data.split(|byte| *byte == b';').next();
            let number: usize = std::str::from_utf8(digits.unwrap_or_default())?.parse()?;
            let times = workload.send_times.get(number);
            let times =
                times.context("a block contains a message that the benchmark did not send")?;
            let mut times = times.lock().unwrap_or_else(PoisonError::into_inner);
            seen_signers.insert(number % workload.traffic.signers);
            arrivals.extend(times.pop_front().map(|sent_at| (now, now - sent_at)));
        }
        workload.seen_signers.store(seen_signers.len(), Ordering::Relaxed);
    }
    Ok(arrivals)
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Settings    quorate {}{}, {} orderer(s), blocks of {}, {} bytes, \
             {} signer(s), SUCCESS when {}",
            self.release,
            build_warning(self.optimised),
            self.orderers,
            self.block,
            self.bytes,
            self.signers,
            if self.committed_acks { "committed" } else { "enqueued" }
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let measured = &self.measured;
        writeln!(f, "{}", format_memory("Idle", &self.idle))?;
        writeln!(
            f,
            "Ordered     {:.0}/s ({} in {:.1} s), p50 {:.1} ms, p99 {:.1} ms; {:.0} % of the \
             signature verification limit of all cores",
            measured.per_second,
            measured.ordered,
            measured.seconds,
            measured.latency_millis_p50,
            measured.latency_millis_p99,
            self.share_of_verification_limit * 100.0
        )?;
        writeln!(
            f,
            "Disk        {:.0} WAL fsyncs/s, {:.0} % of the disk's sequential fsync rate \
             (ledger fsyncs are not counted)",
            measured.log_fsyncs_per_second,
            self.share_of_sync_limit * 100.0
        )?;
        writeln!(
            f,
            "TLS         {:.1} MB/s of messages, {:.1} % of one connection's capacity; {:.1} \
             hops per message (to an orderer, the leader, the followers and the reader)",
            self.tls_bytes_per_second / 1e6,
            self.share_of_tls_limit * 100.0,
            self.tls_copies
        )?;
        let parts: Vec<String> = measured
            .cpu
            .iter()
            .map(|(process, seconds)| format!("{process} {:.2}", seconds / measured.seconds))
            .collect();
        writeln!(
            f,
            "CPU         {:.3} s of orderer CPU time per 1,000 messages; cores used: {}",
            measured.cpu_per_thousand,
            parts.join(", ")
        )?;
        write!(f, "{}", format_memory("Loaded", &measured.loaded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_copies_include_forwarding_to_leader() {
        assert_eq!(tls_copies(1, 4, 0), 2.0);
        assert_eq!(tls_copies(3, 1, 0), 4.0);
        assert_eq!(tls_copies(3, 1, 2), 5.0);
        assert_eq!(tls_copies(2, 4, 1), 3.5);
    }
}
