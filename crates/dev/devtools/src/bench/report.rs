//! Benchmark reports, formatted as text or serialised as JSON.

use std::fmt;

use serde::Serialize;

use super::Sample;
use super::latency::{millis, percentile};
use super::load::LoadResult;
use super::machine_info::MachineInfo;
use super::processes::{MemoryUsage, OTHERS};
use super::simulation::SimulationReport;

/// The complete result of `quorate bench node`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeReport {
    pub(super) machine: MachineInfo,
    pub(super) settings: Settings,
    pub(super) simulations: Vec<SimulationReport>,
    pub(super) idle: Vec<MemoryUsage>,
    pub(super) scenarios: Vec<ScenarioReport>,
    pub(super) loaded: Vec<MemoryUsage>,
    pub(super) balances: Balances,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Settings {
    pub(super) release: &'static str,
    /// False for a debug build, whose results are not meaningful.
    pub(super) optimised: bool,
    pub(super) database: &'static str,
    pub(super) in_flight: u16,
    pub(super) connections: u16,
    /// The number of instances of PartyA.
    pub(super) instances: u16,
    /// The high-availability mode of PartyA.
    pub(super) mode: &'static str,
    /// The number of writers of each instance of PartyA, unless it is the default.
    pub(super) writers: Option<u16>,
    /// Whether each instance of PartyA is pinned to one CPU.
    pub(super) pinned: bool,
    pub(super) slow_contract: bool,
    pub(super) warmup_seconds: u64,
    pub(super) seconds: u64,
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Settings    quorate {}{}, {} with durable commits, {} flows in flight over {} \
             connection(s), {} s after {} s of warm-up",
            self.release,
            build_warning(self.optimised),
            self.database,
            self.in_flight,
            self.connections,
            self.seconds,
            self.warmup_seconds
        )?;
        write!(f, ", {} {} instance(s) of PartyA", self.instances, self.mode)?;
        if let Some(writers) = self.writers {
            write!(f, " with {writers} writer(s) each")?;
        }
        if self.pinned {
            f.write_str(", one CPU per instance")?;
        }
        if self.slow_contract {
            f.write_str(", slow contract")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ScenarioReport {
    pub(super) flow: &'static str,
    pub(super) seconds: f64,
    /// Number of flows that finished within the measurement window.
    pub(super) completed: usize,
    pub(super) failed: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) first_failure: Option<String>,
    pub(super) per_second: f64,
    pub(super) latency_millis: Latency,
    pub(super) cpu: Vec<CpuUsage>,
    /// How busy the machine was, in percent of all cores. Unrelated processes count too.
    pub(super) cpu_busy_percent: f64,
    pub(super) commits: Vec<NodeCommits>,
}

#[derive(Serialize)]
pub(super) struct Latency {
    p50: f64,
    p99: f64,
    max: f64,
}

/// The CPU time that one process used during the measurement window.
#[derive(Serialize)]
pub(super) struct CpuUsage {
    process: String,
    seconds: f64,
}

/// Statistics on one node's database transactions during the measurement window.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeCommits {
    node: String,
    per_second: f64,
    /// Mean number of units of work (atomic writes) that share one database transaction.
    mean_units: f64,
    mean_millis: f64,
    /// The number of repeated attempts for each commit.
    mean_conflicts: f64,
}

impl ScenarioReport {
    pub(super) fn new(flow: &'static str, run: LoadResult<Sample>) -> Self {
        let seconds = run.window.as_secs_f64();
        let cpu = run.after.cpu.iter().zip(&run.before.cpu);
        let metrics = run.after.metrics.iter().zip(&run.before.metrics);
        let latency_at = |quantile| millis(percentile(&run.latencies, quantile));
        Self {
            flow,
            seconds,
            completed: run.latencies.len(),
            failed: run.failed,
            first_failure: run.first_failure,
            per_second: run.latencies.len() as f64 / seconds,
            latency_millis: Latency {
                p50: latency_at(0.50),
                p99: latency_at(0.99),
                max: latency_at(1.0),
            },
            cpu: cpu
                .map(|((process, after), (_, before))| CpuUsage {
                    process: process.clone(),
                    seconds: after - before,
                })
                .collect(),
            cpu_busy_percent: run.after.machine.busy_percent_since(&run.before.machine),
            commits: metrics
                .map(|((node, after), (_, before))| {
                    let commits = after.commits_since(before);
                    NodeCommits {
                        node: node.clone(),
                        per_second: commits.count / seconds,
                        mean_units: commits.units / commits.count.max(1.0),
                        mean_millis: 1000.0 * commits.seconds / commits.count.max(1.0),
                        mean_conflicts: commits.conflicts / commits.count.max(1.0),
                    }
                })
                .collect(),
        }
    }
}

impl fmt::Display for ScenarioReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { p50, p99, max } = self.latency_millis;
        writeln!(f)?;
        writeln!(f, "{:<20} {:>8.1} per second", self.flow, self.per_second)?;
        writeln!(f, "  latency     p50 {p50:.1} ms, p99 {p99:.1} ms, max {max:.1} ms")?;
        writeln!(f, "  flows       {} completed, {} failed", self.completed, self.failed)?;
        if let Some(failure) = &self.first_failure {
            writeln!(f, "              first failure: {failure}")?;
        }
        let (others, benchmark): (Vec<&CpuUsage>, Vec<&CpuUsage>) =
            self.cpu.iter().partition(|cpu| cpu.process == OTHERS);
        let sum = |usages: &[&CpuUsage]| usages.iter().map(|cpu| cpu.seconds).sum::<f64>();
        let used = sum(&benchmark);
        let used_by_others = sum(&others).max(0.0);
        f.write_str("  CPU s       ")?;
        for CpuUsage { process, seconds } in benchmark {
            write!(f, "{process} {seconds:.1}, ")?;
        }
        write!(f, "total {used:.1} in {:.1} s", self.seconds)?;
        write!(f, "; others {used_by_others:.1}")?;
        write!(f, "\n  CPU busy    {:.0} % of all cores", self.cpu_busy_percent)?;
        for (index, commits) in self.commits.iter().enumerate() {
            let name = if index == 0 { "commits/s" } else { "" };
            write!(
                f,
                "\n  {name:<10}  {:<8} {:>6.1}, {:>5.1} units each, {:>6.2} ms each, \
                 {:>4.2} conflicts each",
                commits.node,
                commits.per_second,
                commits.mean_units,
                commits.mean_millis,
                commits.mean_conflicts
            )?;
        }
        Ok(())
    }
}

/// Expected and actual cash balances after a benchmark, in minor currency units.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Balances {
    pub(super) correct: bool,
    /// The total cash that the benchmark's completed flows issued, in minor currency units.
    pub(super) issued: i64,
    pub(super) paid: i64,
    /// The cash in PartyA's vault after the benchmark, in minor currency units.
    pub(super) party_a: i64,
    pub(super) party_b: i64,
}

impl fmt::Display for Balances {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Balances    {}: {} issued, of which {} paid to PartyB; PartyA has {}, PartyB \
             has {}",
            if self.correct { "correct" } else { "WRONG" },
            self.issued,
            self.paid,
            self.party_a,
            self.party_b
        )
    }
}

/// Formats the memory usage of several processes as one report line.
pub(super) fn format_memory(label: &str, usages: &[MemoryUsage]) -> String {
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let describe = |usage: &MemoryUsage| {
        let total = format!("{} {:.1}", usage.process, mebibytes(usage.resident_bytes));
        let details: Vec<String> = [("private", usage.private_bytes), ("peak", usage.peak_bytes)]
            .into_iter()
            .filter_map(|(kind, bytes)| Some(format!("{kind} {:.1}", mebibytes(bytes?))))
            .collect();
        if details.is_empty() {
            return total;
        }
        format!("{total} ({})", details.join(", "))
    };
    let parts: Vec<String> = usages.iter().map(describe).collect();
    format!("{label:<8}RSS {} MiB", parts.join(", "))
}

/// Returns the text that marks a benchmark report as coming from a debug build, or nothing.
pub(super) fn build_warning(optimised: bool) -> &'static str {
    if optimised { "" } else { " (WITHOUT OPTIMISATION)" }
}
