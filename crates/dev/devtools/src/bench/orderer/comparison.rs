//! Compares the throughput, memory and restart time of Quorate's orderer with Fabric's.
//!
//! Both programs get the same `orderer.yaml`, keys, channel settings and signed messages. Every run
//! starts with empty ledgers. The programs alternate, and each ratio compares two adjacent runs,
//! because the speed of a shared machine varies.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fmt, fs};

use anyhow::{Context, Result};
use clap::Args;
use serde::Serialize;

use super::{Arguments, Measurement, POOL_SIZE, Settings, Workload, apply_load, prepare, restart};
use crate::bench::chart::{self, BarGroup};
use crate::bench::latency::millis;
use crate::bench::progress;
use crate::bench::report::build_warning;
use crate::local_orderers::ChannelSpec;

#[derive(Args)]
pub(super) struct ComparisonOptions {
    /// Alternate with the `orderer` program of Hyperledger Fabric in this directory, and compare
    /// throughput, memory and restart time
    #[arg(long, value_name = "DIR",
          conflicts_with_all = ["block", "committed", "channels", "stored", "kill_leader"])]
    pub(super) fabric: Option<PathBuf>,
    /// With --fabric: the block sizes to compare, in messages
    #[arg(long, requires = "fabric", value_delimiter = ',', default_value = "500,10",
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    blocks: Vec<u32>,
    /// With --fabric: the number of runs of each program for each block size
    #[arg(long, requires = "fabric", default_value_t = 3,
          value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// With --fabric: write a chart of the comparison to this SVG file
    #[arg(long, requires = "fabric", value_name = "FILE")]
    chart: Option<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    /// The hardware, versions and settings, as lines of text.
    conditions: String,
    comparisons: Vec<Comparison>,
}

/// The results for one block size.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Comparison {
    block: u32,
    per_second: Figure,
    /// The peak resident memory of the orderer that used the most.
    peak_mebibytes: Figure,
    /// The CPU time of all orderers together per message.
    cpu_micros: Figure,
    restart_millis: Figure,
    rounds: Vec<Round>,
}

/// Two adjacent runs.
#[derive(Serialize)]
struct Round {
    quorate: Run,
    fabric: Run,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Run {
    #[serde(flatten)]
    measured: Measurement,
    /// Time from starting all orderers after `kill -9` until they accept connections. It excludes
    /// the election.
    restart_millis: f64,
}

/// The medians of one quantity over all rounds.
#[derive(Serialize)]
struct Figure {
    quorate: f64,
    fabric: f64,
    /// The median of `ratios`.
    ratio: f64,
    /// Quorate's value divided by Fabric's, in each round.
    ratios: Vec<f64>,
}

pub(super) async fn run(arguments: &Arguments, program: &Path) -> Result<ExitCode> {
    let options = &arguments.comparison;
    let version = fabric_version(program)?;
    if let Some(file) = &options.chart {
        chart::check_writable(file)?;
    }
    let (mut cluster, settings) = prepare(arguments, 0, false).await?;
    let signed = Workload::new(&cluster, POOL_SIZE, arguments)?;
    let mut comparisons = Vec::new();
    for &block in &options.blocks {
        let channel = ChannelSpec::with_batching(block, arguments.batch_timeout);
        let mut rounds = Vec::new();
        for round in 1..=options.rounds {
            let mut measure = async |name: &str, fabric: Option<&Path>| {
                progress::announce(&format!("blocks of {block}, round {round}: {name}"));
                cluster.reset(&channel, fabric)?;
                cluster.start().await?;
                let workload = Workload::from_messages(signed.messages.clone());
                let measured = apply_load(&cluster, arguments, &workload).await?;
                let restarted_at = restart(&mut cluster.orderers, true).await?;
                anyhow::Ok(Run { measured, restart_millis: millis(restarted_at.elapsed()) })
            };
            rounds.push(Round {
                quorate: measure("Quorate", None).await?,
                fabric: measure("Fabric", Some(program)).await?,
            });
        }
        comparisons.push(Comparison::new(block, rounds));
    }
    let report = Report { conditions: conditions(arguments, &settings, &version), comparisons };
    arguments.output.print(&report)?;
    if let Some(file) = &options.chart {
        fs::write(file, report.draw())
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn fabric_version(program: &Path) -> Result<String> {
    let failure = || {
        format!(
            "cannot get the version of {}; --fabric must name the directory of Fabric's programs",
            program.display()
        )
    };
    let output = Command::new(program).arg("version").output();
    let output = output.with_context(failure)?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().find_map(|line| line.trim().strip_prefix("Version: "));
    version.map(str::to_owned).with_context(failure)
}

fn conditions(arguments: &Arguments, settings: &Settings, fabric_version: &str) -> String {
    let Arguments {
        orderers,
        bytes,
        signers,
        connections,
        in_flight,
        seconds,
        warmup,
        batch_timeout,
        ..
    } = arguments;
    let Settings { machine, limits, release, .. } = settings;
    let warning = build_warning(settings.optimised);
    let rounds = arguments.comparison.rounds;
    let logging = env::var("FABRIC_LOGGING_SPEC").unwrap_or_else(|_| "info".to_owned());
    let rate = arguments.rate.map(|rate| format!(", at most {rate}/s"));
    let rate = rate.unwrap_or_default();
    format!(
        "{machine}\n{limits}\n\
         Programs    Quorate {release}{warning} and Fabric {fabric_version}, log level {logging}\n\
         Cluster     {orderers} orderer(s) and the clients on one machine, TLS, batch timeout \
         {batch_timeout} ms, SUCCESS when enqueued\n\
         Load        {bytes} bytes, {signers} P-256 signer(s), {in_flight} in flight over \
         {connections} connection(s){rate}\n\
         Method      medians of {rounds} pair(s) of alternating runs, {seconds} s each after \
         {warmup} s of warm-up"
    )
}

impl Comparison {
    fn new(block: u32, rounds: Vec<Round>) -> Self {
        let figure = |value: fn(&Run) -> f64| {
            let pair = |round: &Round| (value(&round.quorate), value(&round.fabric));
            Figure::new(&Vec::from_iter(rounds.iter().map(pair)))
        };
        Self {
            block,
            per_second: figure(|run| run.measured.per_second),
            peak_mebibytes: figure(|run| {
                let orderers = run.measured.loaded.iter();
                let peak = orderers.filter_map(|usage| usage.peak_bytes).max();
                peak.unwrap_or_default() as f64 / f64::from(1 << 20)
            }),
            cpu_micros: figure(|run| run.measured.cpu_per_thousand * 1000.0),
            restart_millis: figure(|run| run.restart_millis),
            rounds,
        }
    }
}

impl Figure {
    /// Summarises Quorate's and Fabric's values in at least one round.
    fn new(pairs: &[(f64, f64)]) -> Self {
        let ratios = Vec::from_iter(pairs.iter().map(|(quorate, fabric)| quorate / fabric));
        let (quorate, fabric) = pairs.iter().copied().unzip();
        Self {
            quorate: median(quorate),
            fabric: median(fabric),
            ratio: median(ratios.clone()),
            ratios,
        }
    }

    fn bars(&self, quantity: &str, block: u32) -> BarGroup {
        let ratio = self.ratio;
        BarGroup {
            title: format!("{quantity}, blocks of {block}: {ratio:.2} times Fabric's"),
            bars: vec![("Quorate", self.quorate), ("Fabric", self.fabric)],
        }
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

impl Report {
    fn draw(&self) -> String {
        let results = || self.comparisons.iter();
        let throughput =
            results().map(|result| result.per_second.bars("Messages per second", result.block));
        let title = "Peak memory of an orderer in MiB";
        let memory = results().map(|result| result.peak_mebibytes.bars(title, result.block));
        // SVG collapses the spaces that separate a line's label from its text.
        let lines = self.conditions.lines().map(|line| line.replacen(' ', ": ", 1) + "\n");
        chart::render_bars(&Vec::from_iter(throughput.chain(memory)), &String::from_iter(lines))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.conditions)?;
        for result in &self.comparisons {
            let heading = format!("Blocks of {}", result.block);
            write!(f, "\n\n{heading:<32} Quorate   Fabric  Ratio  In each round")?;
            for (name, figure) in [
                ("messages per second", &result.per_second),
                ("peak RSS of an orderer, MiB", &result.peak_mebibytes),
                ("CPU per message, microseconds", &result.cpu_micros),
                ("restart after kill -9, ms", &result.restart_millis),
            ] {
                let Figure { quorate, fabric, ratio, ratios } = figure;
                write!(f, "\n  {name:<30}{quorate:>8.0} {fabric:>8.0} {ratio:>6.2} ")?;
                ratios.iter().try_for_each(|ratio| write!(f, " {ratio:.2}"))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_the_median_over_adjacent_runs() {
        let pairs = [(90.0, 30.0), (40.0, 10.0), (50.0, 25.0)];
        let figure = Figure::new(&pairs);
        assert_eq!([figure.quorate, figure.fabric, figure.ratio], [50.0, 25.0, 3.0]);
        assert_eq!(Figure::new(&pairs[..2]).ratio, 3.5);
    }
}
