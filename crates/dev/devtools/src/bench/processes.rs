//! Reads the CPU and memory usage of processes from `/proc`.

use std::fs;

use anyhow::{Context, Result};
use quorate_testkit::postgres::child_pids;
use serde::Serialize;

use crate::local_network::{LocalNetwork, LocalNode};
use crate::local_orderers::LocalOrderers;

/// The report label for the benchmark process itself.
const LOAD_GENERATOR: &str = "load generator";
/// The report label for all PostgreSQL processes together.
const POSTGRESQL: &str = "PostgreSQL";
/// The report label for all unrelated processes. Results are reliable only if these used little
/// CPU.
pub(super) const OTHERS: &str = "others";

/// Reports the resource usage of a local network's processes and of the benchmark process.
pub(super) struct ProcessMonitor {
    nodes: Vec<(String, u32)>,
    postgres: Option<u32>,
}

/// The memory usage of one process.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MemoryUsage {
    pub(super) process: String,
    /// A process's current resident set size. Memory that PostgreSQL's processes share counts once.
    pub(super) resident_bytes: u64,
    /// The anonymous part of a process's resident set, which excludes the binary's shared code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) private_bytes: Option<u64>,
    /// The largest resident set size that a process has had since it started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) peak_bytes: Option<u64>,
}

impl ProcessMonitor {
    /// Monitors the processes of `network`, which must all be running.
    pub(super) fn from_network(network: &LocalNetwork) -> Self {
        let nodes = network.nodes.iter();
        Self {
            nodes: nodes.map(|node| (node.label.clone(), node.pid())).collect(),
            postgres: network.postgres.as_ref().and_then(|server| server.pid()),
        }
    }

    /// Monitors one running node.
    pub(super) fn from_node(node: &LocalNode) -> Self {
        Self { nodes: vec![(node.label.clone(), node.pid())], postgres: None }
    }

    /// Monitors the orderers of `cluster` that are running.
    pub(super) fn from_cluster(cluster: &LocalOrderers) -> Self {
        let orderers = cluster.orderers.iter();
        let running = orderers.filter_map(|orderer| Some((orderer.label.clone(), orderer.pid()?)));
        Self { nodes: running.collect(), postgres: None }
    }

    /// Returns the CPU seconds that each process has used so far.
    pub(super) fn cpu(&self) -> Result<Vec<(String, f64)>> {
        let mut usage = Vec::new();
        for (name, pid) in &self.nodes {
            usage.push((name.clone(), ProcessStat::read(*pid)?.cpu_seconds));
        }
        if let Some(postmaster) = self.postgres {
            let stat = ProcessStat::read(postmaster)?;
            // The CPU time of exited children is included in the postmaster's statistics.
            let running_children: f64 = child_pids(postmaster)
                .iter()
                .filter_map(|child| ProcessStat::read(*child).ok())
                .map(|stat| stat.cpu_seconds)
                .sum();
            let seconds = stat.cpu_seconds + stat.children_cpu_seconds + running_children;
            usage.push((POSTGRESQL.to_owned(), seconds));
        }
        let own = ProcessStat::read(std::process::id())?;
        usage.push((LOAD_GENERATOR.to_owned(), own.cpu_seconds));
        let accounted: f64 = usage.iter().map(|(_, seconds)| seconds).sum();
        usage.push((OTHERS.to_owned(), MachineTime::read()?.busy_seconds - accounted));
        Ok(usage)
    }

    /// Returns the CPU seconds that each process has used since [`Self::cpu`] returned `before`.
    pub(super) fn cpu_since(&self, before: &[(String, f64)]) -> Result<Vec<(String, f64)>> {
        let pairs = self.cpu()?.into_iter().zip(before);
        let used = pairs.map(|((name, after), (_, before))| (name, after - before));
        Ok(used.collect())
    }

    /// Returns the memory usage of the nodes and of PostgreSQL.
    pub(super) fn memory(&self) -> Result<Vec<MemoryUsage>> {
        let mut usage = Vec::new();
        for (name, pid) in &self.nodes {
            let status = fs::read_to_string(format!("/proc/{pid}/status"))
                .with_context(|| format!("cannot read the process status of {name}"))?;
            usage.push(MemoryUsage {
                process: name.clone(),
                resident_bytes: parse_kib_field(&status, "VmRSS:").unwrap_or_default(),
                private_bytes: parse_kib_field(&status, "RssAnon:"),
                peak_bytes: parse_kib_field(&status, "VmHWM:"),
            });
        }
        if let Some(postmaster) = self.postgres {
            let pids = child_pids(postmaster).into_iter().chain([postmaster]);
            let shares = pids.filter_map(|pid| {
                let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup"));
                parse_kib_field(&rollup.ok()?, "Pss:")
            });
            usage.push(MemoryUsage {
                process: POSTGRESQL.to_owned(),
                resident_bytes: shares.sum(),
                private_bytes: None,
                peak_bytes: None,
            });
        }
        Ok(usage)
    }
}

/// Returns the value of a `Name:  123 kB` line, in bytes.
fn parse_kib_field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let number: u64 = line.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    Some(number * 1024)
}

struct ProcessStat {
    /// CPU seconds that the process has spent in user and kernel mode.
    cpu_seconds: f64,
    /// CPU seconds of the child processes that have exited and been reaped.
    children_cpu_seconds: f64,
}

impl ProcessStat {
    fn read(pid: u32) -> Result<Self> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat"))
            .with_context(|| format!("cannot read the statistics of process {pid}"))?;
        // Skip the command name in parentheses, which may contain any character.
        let fields = text.rsplit_once(')').map(|(_, rest)| rest);
        let fields: Vec<&str> = fields.unwrap_or_default().split_whitespace().collect();
        let number = |index: usize| fields.get(index).and_then(|text| text.parse::<u64>().ok());
        let seconds = |index: usize| {
            let ticks = number(index)? + number(index + 1)?;
            Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
        };
        let read = || Some(Self { cpu_seconds: seconds(11)?, children_cpu_seconds: seconds(13)? });
        read().with_context(|| format!("cannot parse /proc/{pid}/stat"))
    }
}

/// The CPU time of the machine since it started, summed over all cores.
pub(super) struct MachineTime {
    busy_seconds: f64,
    idle_seconds: f64,
}

impl MachineTime {
    pub(super) fn read() -> Result<Self> {
        let text = fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
        let line = text.lines().find_map(|line| line.strip_prefix("cpu "));
        let ticks: Vec<u64> = line
            .unwrap_or_default()
            .split_whitespace()
            .filter_map(|number| number.parse().ok())
            .collect();
        let seconds = |columns: &[usize]| {
            let sum: u64 = columns.iter().filter_map(|index| ticks.get(*index)).sum();
            sum as f64 / rustix::param::clock_ticks_per_second() as f64
        };
        // The columns are user, nice, system, idle, iowait, irq, softirq and steal. Guest time is
        // included in user and nice.
        Ok(Self { busy_seconds: seconds(&[0, 1, 2, 5, 6, 7]), idle_seconds: seconds(&[3, 4]) })
    }

    /// Returns how busy the machine has been since `before`, in percent of all cores.
    pub(super) fn busy_percent_since(&self, before: &Self) -> f64 {
        let busy = self.busy_seconds - before.busy_seconds;
        let idle = self.idle_seconds - before.idle_seconds;
        100.0 * busy / (busy + idle)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn reports_own_usage_and_finds_children() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let monitor =
            ProcessMonitor { nodes: vec![("this".to_owned(), std::process::id())], postgres: None };
        let running = child_pids(std::process::id());
        let memory = monitor.memory().expect("memory usage is readable");
        child.kill().expect("the child is running");
        child.wait().expect("the child exits");
        assert!(running.contains(&child.id()));
        assert!(!child_pids(std::process::id()).contains(&child.id()));
        assert!(memory[0].resident_bytes > 1 << 20);
        assert!(memory[0].peak_bytes >= Some(memory[0].resident_bytes));
        let cpu = monitor.cpu().expect("CPU usage is readable");
        let names: Vec<String> = cpu.into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["this", LOAD_GENERATOR, OTHERS]);
        assert_eq!(parse_kib_field("VmRSS:\t  12 kB\n", "VmRSS:"), Some(12_288));
        assert_eq!(parse_kib_field("VmRSS:\t  12 MB\n", "VmRSS:"), None);
    }
}
