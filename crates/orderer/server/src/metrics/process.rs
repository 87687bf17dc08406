//! Process metrics, under the names used by the Prometheus client library for Go.
//!
//! The `process_*` metrics have their usual meaning. In the `go_*` metrics, Tokio tasks stand in
//! for goroutines, and resident anonymous memory stands in for the heap. Metrics without an
//! equivalent, such as those about garbage collection, are exported as zero because Fabric tooling
//! checks that they exist.

use std::fs;

use prometheus::core::{Collector, Desc};
use prometheus::proto::{Counter, Gauge, Metric, MetricFamily, MetricType, Quantile, Summary};

/// The unit of CPU time in `/proc` (`USER_HZ`), which is the same on all supported architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// The maximum number of bytes parsed from one `/proc` file.
const MAX_PROC_BYTES: usize = 256 * 1024;

/// A snapshot of this process's resource usage. Values that cannot be determined are zero.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ProcessStats {
    cpu_seconds: f64,
    /// The process start time, in seconds since the Unix epoch.
    start_seconds: f64,
    open_fds: f64,
    max_fds: f64,
    resident_bytes: f64,
    /// The resident memory that is not backed by files, in bytes.
    anonymous_bytes: f64,
    virtual_bytes: f64,
    max_virtual_bytes: f64,
    stack_bytes: f64,
    /// The number of operating system threads.
    threads: f64,
    /// The number of live Tokio tasks.
    tasks: f64,
    /// The bytes received by all processes in this network namespace.
    network_received: f64,
    /// The bytes sent by all processes in this network namespace.
    network_sent: f64,
}

impl ProcessStats {
    /// Reads the current resource usage of this process.
    pub(crate) fn sample() -> Self {
        let stat = read_proc_file("/proc/self/stat");
        // The second field is the executable name in parentheses, and may contain any character.
        let stat: Vec<f64> = stat
            .rsplit_once(')')
            .map(|(_, rest)| rest)
            .unwrap_or_default()
            .split_whitespace()
            .skip(1)
            .map(|field| field.parse().unwrap_or_default())
            .collect();
        // The first parsed value is field 4 in the numbering of proc(5).
        let field = |number: usize| stat.get(number - 4).copied().unwrap_or_default();
        let status = read_proc_file("/proc/self/status");
        let kilobytes = |name: &str| number_after(&status, name) * 1024.0;
        let limits = read_proc_file("/proc/self/limits");
        let boot_seconds = number_after(&read_proc_file("/proc/stat"), "btime");
        let (network_received, network_sent) =
            network_bytes(&read_proc_file("/proc/self/net/netstat"));
        Self {
            cpu_seconds: (field(14) + field(15)) / TICKS_PER_SECOND,
            start_seconds: boot_seconds + field(22) / TICKS_PER_SECOND,
            open_fds: fs::read_dir("/proc/self/fd").map_or(0.0, |entries| entries.count() as f64),
            max_fds: soft_limit(&limits, "Max open files"),
            resident_bytes: kilobytes("VmRSS:"),
            anonymous_bytes: kilobytes("RssAnon:"),
            virtual_bytes: field(23),
            max_virtual_bytes: soft_limit(&limits, "Max address space"),
            stack_bytes: kilobytes("VmStk:"),
            threads: field(20),
            tasks: tokio::runtime::Handle::try_current()
                .map_or(0.0, |handle| handle.metrics().num_alive_tasks() as f64),
            network_received,
            network_sent,
        }
    }

    /// Returns the Go runtime gauges that Fabric sends to StatsD, as pairs of name and value.
    pub(crate) fn statsd_go_gauges(&self) -> [(&'static str, f64); 27] {
        [
            ("go.cgo_calls", 0.0),
            ("go.goroutine_count", self.tasks),
            ("go.threads_created", self.threads),
            ("go.mem.heap_alloc_bytes", self.anonymous_bytes),
            ("go.mem.heap_total_alloc_bytes", 0.0),
            ("go.mem.heap_malloc_count", 0.0),
            ("go.mem.heap_free_count", 0.0),
            ("go.mem.heap_sys_bytes", self.anonymous_bytes),
            ("go.mem.heap_idle_bytes", 0.0),
            ("go.mem.heap_inuse_bytes", self.anonymous_bytes),
            ("go.mem.heap_released_bytes", 0.0),
            ("go.mem.heap_objects", 0.0),
            ("go.mem.stack_inuse_bytes", self.stack_bytes),
            ("go.mem.stack_sys_bytes", self.stack_bytes),
            ("go.mem.mspan_inuse_bytes", 0.0),
            ("go.mem.mspan_sys_bytes", 0.0),
            ("go.mem.mcache_inuse_bytes", 0.0),
            ("go.mem.mcache_sys_bytes", 0.0),
            ("go.mem.buckethash_sys_bytes", 0.0),
            ("go.mem.gc_sys_bytes", 0.0),
            ("go.mem.other_sys_bytes", 0.0),
            ("go.mem.gc_next_bytes", 0.0),
            ("go.mem.gc_last_epoch_nanotime", 0.0),
            ("go.mem.gc_pause_total_ns", 0.0),
            ("go.mem.gc_pause_last_ns", 0.0),
            ("go.mem.gc_completed_count", 0.0),
            ("go.mem.gc_forced_count", 0.0),
        ]
    }

    fn gauges(&self) -> [(&'static str, f64); 31] {
        [
            ("go_gc_gogc_percent", 0.0),
            ("go_gc_gomemlimit_bytes", 0.0),
            ("go_goroutines", self.tasks),
            ("go_memstats_alloc_bytes", self.anonymous_bytes),
            ("go_memstats_buck_hash_sys_bytes", 0.0),
            ("go_memstats_gc_sys_bytes", 0.0),
            ("go_memstats_heap_alloc_bytes", self.anonymous_bytes),
            ("go_memstats_heap_idle_bytes", 0.0),
            ("go_memstats_heap_inuse_bytes", self.anonymous_bytes),
            ("go_memstats_heap_objects", 0.0),
            ("go_memstats_heap_released_bytes", 0.0),
            ("go_memstats_heap_sys_bytes", self.anonymous_bytes),
            ("go_memstats_last_gc_time_seconds", 0.0),
            ("go_memstats_mcache_inuse_bytes", 0.0),
            ("go_memstats_mcache_sys_bytes", 0.0),
            ("go_memstats_mspan_inuse_bytes", 0.0),
            ("go_memstats_mspan_sys_bytes", 0.0),
            ("go_memstats_next_gc_bytes", 0.0),
            ("go_memstats_other_sys_bytes", 0.0),
            ("go_memstats_stack_inuse_bytes", self.stack_bytes),
            ("go_memstats_stack_sys_bytes", self.stack_bytes),
            ("go_memstats_sys_bytes", self.resident_bytes),
            (
                "go_sched_gomaxprocs_threads",
                std::thread::available_parallelism().map_or(1.0, |count| count.get() as f64),
            ),
            ("go_threads", self.threads),
            ("process_max_fds", self.max_fds),
            ("process_open_fds", self.open_fds),
            ("process_resident_memory_bytes", self.resident_bytes),
            ("process_start_time_seconds", self.start_seconds),
            ("process_virtual_memory_bytes", self.virtual_bytes),
            ("process_virtual_memory_max_bytes", self.max_virtual_bytes),
            // The scrape that reads this metric is itself in flight, so report a constant 1.
            ("promhttp_metric_handler_requests_in_flight", 1.0),
        ]
    }

    fn counters(&self) -> [(&'static str, f64); 6] {
        [
            ("go_memstats_alloc_bytes_total", 0.0),
            ("go_memstats_frees_total", 0.0),
            ("go_memstats_mallocs_total", 0.0),
            ("process_cpu_seconds_total", self.cpu_seconds),
            ("process_network_receive_bytes_total", self.network_received),
            ("process_network_transmit_bytes_total", self.network_sent),
        ]
    }
}

fn read_proc_file(path: &str) -> String {
    let mut bytes = fs::read(path).unwrap_or_default();
    bytes.truncate(MAX_PROC_BYTES);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the word that follows `name` at the start of a line.
fn word_after<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()
}

/// Parses the number that follows `name` at the start of a line. Returns zero if there is none.
fn number_after(text: &str, name: &str) -> f64 {
    let word = word_after(text, name).unwrap_or_default();
    word.parse().unwrap_or_default()
}

/// Parses a soft limit from the text of `/proc/self/limits`. Like the Go client, reports
/// `unlimited` as `u64::MAX`.
fn soft_limit(text: &str, name: &str) -> f64 {
    match word_after(text, name) {
        Some("unlimited") => u64::MAX as f64,
        _ => number_after(text, name),
    }
}

/// Parses the bytes received and sent from the text of `/proc/self/net/netstat`, in which a line of
/// names is followed by a line of values.
fn network_bytes(text: &str) -> (f64, f64) {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let (Some(names), Some(numbers)) = (lines.next(), lines.next()) else {
        return (0.0, 0.0);
    };
    let field = |field_name: &str| {
        names
            .split_whitespace()
            .zip(numbers.split_whitespace())
            .find(|(name, _)| *name == field_name)
            .and_then(|(_, number)| number.parse().ok())
            .unwrap_or_default()
    };
    (field("InOctets"), field("OutOctets"))
}

/// A Prometheus collector that samples the process statistics on every scrape.
pub(super) struct ProcessCollector {
    descriptors: Vec<Desc>,
}

impl ProcessCollector {
    pub(super) fn new() -> Self {
        let describe = |family: &MetricFamily| {
            let name = family.name().to_owned();
            let help = family.help().to_owned();
            Desc::new(name, help, Vec::new(), std::collections::HashMap::new())
                .expect("the hard-coded metric names are valid")
        };
        let families = families(&ProcessStats::default());
        let descriptors = families.iter().map(describe).collect();
        Self { descriptors }
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptors.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        families(&ProcessStats::sample())
    }
}

fn families(process: &ProcessStats) -> Vec<MetricFamily> {
    let mut families = Vec::new();
    for (name, value) in process.gauges() {
        families.push(family(name, MetricType::GAUGE, gauge(value)));
    }
    for (name, value) in process.counters() {
        let mut counter = Counter::default();
        counter.set_value(value);
        let mut metric = Metric::default();
        metric.set_counter(counter);
        families.push(family(name, MetricType::COUNTER, metric));
    }
    let mut summary = Summary::default();
    let quantiles = [0.0, 0.25, 0.5, 0.75, 1.0].map(|quantile| {
        let mut entry = Quantile::default();
        entry.set_quantile(quantile);
        entry
    });
    summary.set_quantile(quantiles.to_vec());
    let mut metric = Metric::default();
    metric.set_summary(summary);
    let name = "go_gc_duration_seconds";
    families.push(family(name, MetricType::SUMMARY, metric));
    let mut metric = gauge(1.0);
    let mut label = prometheus::proto::LabelPair::default();
    label.set_name("version".to_owned());
    label.set_value("none".to_owned());
    metric.set_label(vec![label]);
    families.push(family("go_info", MetricType::GAUGE, metric));
    families
}

fn gauge(value: f64) -> Metric {
    let mut gauge = Gauge::default();
    gauge.set_value(value);
    Metric::from_gauge(gauge)
}

fn family(name: &str, kind: MetricType, metric: Metric) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    let help = if name.starts_with("go_") {
        "Equivalent of the Go runtime metric, or zero if there is no equivalent."
    } else {
        "Resource usage of the orderer process."
    };
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(vec![metric]);
    family
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_process_stats_are_plausible() {
        let process = ProcessStats::sample();
        assert!(process.resident_bytes > 1e6, "{process:?}");
        assert!(process.virtual_bytes >= process.resident_bytes, "{process:?}");
        assert!(process.threads >= 1.0, "{process:?}");
        assert!(process.open_fds >= 3.0 && process.max_fds >= process.open_fds, "{process:?}");
        // The start time is after 1 January 2020.
        assert!(process.start_seconds > 1.577e9, "{process:?}");
    }

    #[test]
    fn unusual_proc_contents_are_tolerated() {
        assert_eq!(network_bytes("IpExt: InOctets\nIpExt:\n"), (0.0, 0.0));
        assert_eq!(
            network_bytes("TcpExt: A\nTcpExt: 1\nIpExt: X InOctets OutOctets\nIpExt: 9 5 7\n"),
            (5.0, 7.0)
        );
        assert_eq!(soft_limit("Max open files   unlimited  x", "Max open files"), u64::MAX as f64);
        assert_eq!(number_after("VmRSS:", "VmRSS:"), 0.0);
    }
}
