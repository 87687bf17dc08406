//! Exports metrics to StatsD under Fabric's names.
//!
//! At every interval, the values of [`OrdererMetrics`] are sent as StatsD lines:
//!
//! * Counters send their increase
//!   (`broadcast.processed_count.mychannel.MESSAGE.SUCCESS:12.000000|c`).
//! * Gauges send their current value (`…|g`).
//! * Durations are sent in seconds although the line says `ms`, as in Fabric. The number of
//!   durations per interval is limited, and sampled lines carry their sample rate (`|ms|@0.25`).
//! * Histograms that were not recorded through a [`Timing`](crate::metrics::Timing) have no
//!   individual samples. They send one line per bucket, with the bucket's midpoint as the value.
//!
//! Label values are appended to the name, with reserved characters replaced by `_`. If the server
//! is unreachable, the values of that interval are lost and a warning is logged.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use prometheus::proto::{Histogram, MetricType};
use quorate_runtime::{Tasks, net};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};

use crate::config::{Statsd, StatsdNetwork};
use crate::metrics::{OrdererMetrics, ProcessStats, SampleBatch};

/// The maximum size of a UDP datagram, in bytes, chosen to fit in one Ethernet frame.
const MAX_DATAGRAM_BYTES: usize = 1432;

/// The time allowed for connecting to the StatsD server, and again for writing to it.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of counter series, and of histogram series, whose previous values are
/// tracked. Series beyond this limit are not sent.
const MAX_TRACKED_SERIES: usize = 16 * 1024;

/// The minimum interval between two writes to the StatsD server.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a task that periodically sends `metrics` to the StatsD server configured in `options`.
/// The task sends a final update when `tasks` shut down.
pub(crate) fn start(tasks: &Tasks, options: &Statsd, metrics: OrdererMetrics) {
    let options = options.clone();
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("statsd", async move {
        let mut lines = LineEncoder::new(&options.prefix, metrics);
        let mut sender = StatsdSender::new(options.network, options.address.clone());
        let mut ticks = tokio::time::interval(options.write_interval.max(MIN_INTERVAL));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The first tick completes immediately.
        ticks.tick().await;
        let mut reachable = true;
        loop {
            let stopping = tokio::select! {
                _ = ticks.tick() => false,
                () = shutdown.requested() => true,
            };
            let sent = sender.send(&lines.next_lines()).await;
            match sent {
                Ok(()) => reachable = true,
                // Warn once per outage instead of at every interval.
                Err(error) if reachable => {
                    tracing::warn!(
                        target: "orderer.operations.statsd",
                        address = %options.address,
                        %error,
                        "cannot send metrics to the StatsD server; retrying at every interval"
                    );
                    reachable = false;
                }
                Err(_) => {}
            }
            if stopping {
                return;
            }
        }
    });
}

/// Encodes the changes in the metrics since the previous interval as StatsD lines.
struct LineEncoder {
    prefix: String,
    metrics: OrdererMetrics,
    previous_counters: BTreeMap<String, f64>,
    /// For each histogram, the previous sum and the previous cumulative bucket counts, followed by
    /// the total count.
    previous_histograms: BTreeMap<String, (f64, Vec<u64>)>,
}

impl LineEncoder {
    fn new(prefix: &str, metrics: OrdererMetrics) -> Self {
        let prefix = if prefix.is_empty() || prefix.ends_with('.') {
            prefix.to_owned()
        } else {
            format!("{prefix}.")
        };
        Self {
            prefix,
            metrics,
            previous_counters: BTreeMap::new(),
            previous_histograms: BTreeMap::new(),
        }
    }

    /// Returns the StatsD lines for the changes since the previous call.
    fn next_lines(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut sampled: BTreeMap<String, SampleBatch> = self
            .metrics
            .take_samples()
            .into_iter()
            .map(|sampled| {
                let labels = sampled.labels.iter().map(String::as_str);
                (full_name(&self.prefix, sampled.name, labels), sampled)
            })
            .collect();
        for family in self.metrics.gather() {
            let Some(statsd) = self.metrics.statsd_name(family.name()) else {
                continue;
            };
            for metric in family.get_metric() {
                let labels = statsd.labels.iter().map(|label| {
                    let pair = metric.get_label().iter().find(|pair| pair.name() == *label);
                    pair.map_or("unknown", |pair| pair.value())
                });
                let name = full_name(&self.prefix, statsd.name, labels);
                match family.get_field_type() {
                    MetricType::COUNTER => {
                        let value = metric.get_counter().get_value();
                        let previous = replace_previous(&mut self.previous_counters, &name, value);
                        if let Some(previous) = previous
                            && value > previous
                        {
                            lines.push(format!("{name}:{:.6}|c\n", value - previous));
                        }
                    }
                    MetricType::GAUGE => {
                        let value = metric.get_gauge().get_value();
                        lines.push(format!("{name}:{value:.6}|g\n"));
                    }
                    MetricType::HISTOGRAM => {
                        let histogram = metric.get_histogram();
                        let samples = sampled.remove(&name);
                        let previous = &mut self.previous_histograms;
                        encode_durations(previous, &name, histogram, samples, &mut lines);
                    }
                    _ => {}
                }
            }
        }
        for (name, value) in ProcessStats::sample().statsd_go_gauges() {
            lines.push(format!("{}{name}:{value:.6}|g\n", self.prefix));
        }
        lines
    }
}

/// Stores the current value of a series and returns its previous value, which is zero for a new
/// series. Returns `None` for a series beyond [`MAX_TRACKED_SERIES`].
fn replace_previous<T: Default>(all: &mut BTreeMap<String, T>, name: &str, value: T) -> Option<T> {
    let is_tracked = all.contains_key(name) || all.len() < MAX_TRACKED_SERIES;
    is_tracked.then(|| all.insert(name.to_owned(), value).unwrap_or_default())
}

/// Appends the lines for a histogram's new observations: the individual samples if available, and
/// otherwise one line per bucket.
fn encode_durations(
    previous_histograms: &mut BTreeMap<String, (f64, Vec<u64>)>,
    name: &str,
    histogram: &Histogram,
    samples: Option<SampleBatch>,
    lines: &mut Vec<String>,
) {
    let sum = histogram.get_sample_sum();
    let counts: Vec<u64> = histogram
        .get_bucket()
        .iter()
        .map(|bucket| bucket.cumulative_count())
        .chain([histogram.get_sample_count()])
        .collect();
    let current = (sum, counts.clone());
    let Some((previous_sum, previous)) = replace_previous(previous_histograms, name, current)
    else {
        return;
    };
    let mut write = |value: f64, sample_rate: f64| {
        let sample_rate =
            if sample_rate < 1.0 { format!("|@{sample_rate:.6}") } else { String::new() };
        lines.push(format!("{name}:{value:.6}|ms{sample_rate}\n"));
    };
    if let Some(samples) = samples {
        let sample_rate = samples.values.len() as f64 / samples.seen as f64;
        for value in samples.values {
            write(value, sample_rate);
        }
        return;
    }
    let added_up_to =
        |index: usize| counts[index].saturating_sub(previous.get(index).copied().unwrap_or(0));
    if added_up_to(counts.len() - 1) == 1 {
        return write(sum - previous_sum, 1.0);
    }
    let mut lower = 0.0;
    let mut below = 0;
    for index in 0..counts.len() {
        // The overflow bucket has no upper bound, so use its lower bound.
        let upper = histogram
            .get_bucket()
            .get(index)
            .map(|bucket| bucket.upper_bound())
            .filter(|bound| bound.is_finite())
            .unwrap_or(lower);
        let bucket_count = added_up_to(index).saturating_sub(below);
        if bucket_count > 0 {
            write((lower + upper) / 2.0, 1.0 / bucket_count as f64);
        }
        lower = upper;
        below = added_up_to(index);
    }
}

fn full_name<'a>(prefix: &str, name: &str, labels: impl Iterator<Item = &'a str>) -> String {
    let is_reserved = |c: char| matches!(c, '.' | '|' | ':') || c.is_whitespace();
    let mut full = format!("{prefix}{name}");
    for label in labels {
        full.push('.');
        full.push_str(&label.replace(is_reserved, "_"));
    }
    full
}

/// Sends lines to the StatsD server over UDP or TCP.
struct StatsdSender {
    network: StatsdNetwork,
    address: String,
    stream: Option<TcpStream>,
}

impl StatsdSender {
    fn new(network: StatsdNetwork, address: String) -> Self {
        Self { network, address, stream: None }
    }

    async fn send(&mut self, lines: &[String]) -> io::Result<()> {
        match self.network {
            StatsdNetwork::Udp => self.send_datagrams(lines).await,
            StatsdNetwork::Tcp => {
                let sent = tokio::time::timeout(IO_TIMEOUT * 2, self.send_stream(lines)).await;
                let sent = sent.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                if sent.is_err() {
                    // Drop the connection, because it may have stopped in the middle of a line.
                    self.stream = None;
                }
                sent
            }
        }
    }

    async fn send_datagrams(&self, lines: &[String]) -> io::Result<()> {
        // Resolve the address every time, because its DNS record may change.
        let server = net::preferred(net::resolve(&self.address).await?)?;
        let local = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(local).await?;
        socket.connect(server).await?;
        let mut packet = String::new();
        for line in lines {
            if !packet.is_empty() && packet.len() + line.len() > MAX_DATAGRAM_BYTES {
                socket.send(packet.as_bytes()).await?;
                packet.clear();
            }
            packet.push_str(line);
        }
        if !packet.is_empty() {
            socket.send(packet.as_bytes()).await?;
        }
        Ok(())
    }

    async fn send_stream(&mut self, lines: &[String]) -> io::Result<()> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            empty => empty.insert(net::connect(&self.address).await?),
        };
        stream.write_all(lines.concat().as_bytes()).await?;
        stream.flush().await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use quorate_runtime::Metrics;
    use tokio::io::AsyncBufReadExt;

    use super::*;
    use crate::metrics::MAX_SAMPLES;

    fn lines_containing(lines: &mut LineEncoder, pattern: &str) -> Vec<String> {
        let all = lines.next_lines().into_iter();
        all.filter(|line| line.contains(pattern)).collect()
    }

    #[test]
    fn names_and_values_match_fabric() {
        let metrics = OrdererMetrics::new(&Metrics::new(), true);
        let mut lines = LineEncoder::new("ordererorg_orderer", metrics.clone());
        let processed = metrics.broadcast.processed_count.with(["c1", "MESSAGE", "SUCCESS"]);
        processed.inc_by(3);
        metrics.cluster.egress_queue_length.with(["127.0.0.1:21050", "consensus", "c1"]).set(2);
        metrics
            .grpc
            .stream_request_duration
            .with(["orderer_AtomicBroadcast", "Broadcast", "OK"])
            .observe(Duration::from_millis(250));
        metrics.ledger.blockchain_height.with(["c1"]).set(38);
        metrics.set_version("v2.5.16");
        let all = lines.next_lines().concat();
        for line in [
            "ordererorg_orderer.broadcast.processed_count.c1.MESSAGE.SUCCESS:3.000000|c\n",
            "ordererorg_orderer.cluster.comm.egress_queue_length.127_0_0_1_21050.consensus.c1:2.000000|g\n",
            "ordererorg_orderer.grpc.server.stream_request_duration.orderer_AtomicBroadcast.Broadcast.OK:0.250000|ms\n",
            "ordererorg_orderer.ledger.blockchain_height.c1:38.000000|g\n",
            "ordererorg_orderer.go.mem.gc_completed_count:0.000000|g\n",
            "ordererorg_orderer.fabric_version.v2_5_16:1.000000|g\n",
        ] {
            assert!(all.contains(line), "{line}{all}");
        }
        assert!(!all.contains("etcd_"), "{all}");

        // Counters send their increase, gauges send their current value, and each duration is sent
        // only once.
        processed.inc();
        assert_eq!(
            lines_containing(&mut lines, "processed_count"),
            ["ordererorg_orderer.broadcast.processed_count.c1.MESSAGE.SUCCESS:1.000000|c\n"]
        );
        assert_eq!(lines_containing(&mut lines, "processed_count").len(), 0);
        assert_eq!(lines_containing(&mut lines, "blockchain_height").len(), 1);
        assert_eq!(lines_containing(&mut lines, "request_duration").len(), 0);
    }

    #[test]
    fn many_durations_are_sampled() {
        let metrics = OrdererMetrics::new(&Metrics::new(), true);
        let timing = metrics.ledger.blockstorage_commit_time.with(["c"]);
        for _ in 0..4 * MAX_SAMPLES {
            timing.observe(Duration::from_millis(1));
        }
        let mut lines = LineEncoder::new("", metrics);
        let sent = lines_containing(&mut lines, "commit_time");
        assert_eq!(sent.len(), MAX_SAMPLES);
        assert!(
            sent.iter().all(|line| {
                line == "ledger.blockstorage_commit_time.c:0.001000|ms|@0.250000\n"
            })
        );
    }

    #[test]
    fn histogram_without_samples_is_sent_by_bucket() {
        let registry = Metrics::new();
        let metrics = OrdererMetrics::new(&registry, true);
        let histogram = registry
            .histogram_family("ledger_blockstorage_commit_time", "", &[], &["channel"])
            .with_label_values(&["c"]);
        let mut lines = LineEncoder::new("", metrics);
        let name = "ledger.blockstorage_commit_time.c";
        histogram.observe(0.0031);
        assert_eq!(lines_containing(&mut lines, "commit_time"), [format!("{name}:0.003100|ms\n")]);
        assert_eq!(lines_containing(&mut lines, "commit_time").len(), 0);
        for seconds in [0.012, 0.014, 0.011, 0.013, 0.03, 99.0] {
            histogram.observe(seconds);
        }
        assert_eq!(
            lines_containing(&mut lines, "commit_time"),
            [
                format!("{name}:0.012500|ms|@0.250000\n"),
                format!("{name}:0.032500|ms\n"),
                format!("{name}:10.000000|ms\n"),
            ]
        );
    }

    #[tokio::test]
    async fn udp_datagrams_respect_size_limit() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap().to_string();
        let mut sender = StatsdSender::new(StatsdNetwork::Udp, address);
        let lines: Vec<String> = (0..500).map(|n| format!("counter.{n}:1.000000|c\n")).collect();
        sender.send(&lines).await.unwrap();
        let mut received = String::new();
        while received.len() < lines.concat().len() {
            let mut packet = [0; 2 * MAX_DATAGRAM_BYTES];
            let length = server.recv(&mut packet).await.unwrap();
            assert!(length <= MAX_DATAGRAM_BYTES);
            received.push_str(std::str::from_utf8(&packet[..length]).unwrap());
        }
        assert_eq!(received, lines.concat());
    }

    #[tokio::test]
    async fn tcp_sender_reconnects() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let options = Statsd {
            network: StatsdNetwork::Tcp,
            address,
            write_interval: Duration::from_millis(100),
            prefix: "p".to_owned(),
        };
        let metrics = OrdererMetrics::new(&Metrics::new(), true);
        let tasks = Tasks::new("test");
        start(&tasks, &options, metrics);
        for _ in 0..2 {
            let (stream, _) = listener.accept().await.unwrap();
            let mut received = tokio::io::BufReader::new(stream).lines();
            while let Some(line) = received.next_line().await.unwrap() {
                if line.starts_with("p.go.mem.gc_completed_count:") {
                    break;
                }
            }
            // Dropping the stream here closes the connection and forces a reconnect.
        }
        tasks.shutdown().request("the test has finished");
    }
}
