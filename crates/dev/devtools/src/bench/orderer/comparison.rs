//! Compares the throughput, memory and restart time of Quorate's orderer with Fabric's.
//!
//! Both programs get the same `orderer.yaml`, keys, channel settings and signed messages. Every run
//! starts with empty ledgers. The programs alternate, and each ratio compares two adjacent runs,
//! because the speed of a shared machine varies.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fmt, fs};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use serde::Serialize;

use super::{Arguments, Measurement, Settings, Traffic, Workload, apply_load, prepare, restart};
use crate::bench::chart::{self, BarGroup};
use crate::bench::latency::millis;
use crate::bench::progress;
use crate::bench::report::build_warning;
use crate::local_orderers::ChannelSpec;

const LOGGING_VARIABLE: &str = "FABRIC_LOGGING_SPEC";

#[derive(Args)]
pub(super) struct ComparisonOptions {
    /// Alternate with the `orderer` program of Hyperledger Fabric in this directory, and compare
    /// throughput, memory and restart time
    #[arg(long, value_name = "DIR",
          conflicts_with_all = ["block", "bytes", "signers", "committed", "channels", "stored",
                                "kill_leader"])]
    pub(super) fabric: Option<PathBuf>,
    /// With --fabric: the cases to compare [default: all]
    #[arg(long, requires = "fabric", value_delimiter = ',')]
    cases: Vec<Case>,
    /// With --fabric: the number of runs of each program in each case
    #[arg(long, requires = "fabric", default_value_t = 3,
          value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// With --fabric: write a chart of the comparison to this SVG file
    #[arg(long, requires = "fabric", value_name = "FILE")]
    chart: Option<PathBuf>,
}

/// Each case differs from the typical one in one respect.
#[derive(Clone, Copy, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Case {
    /// 50 signers, which fit the identity caches of both programs, 1 KiB and blocks of 500
    Typical,
    /// Blocks of 10
    SmallBlocks,
    /// Messages of 10 KiB
    LargeMessages,
    /// 5,000 signers, which fit only Quorate's cache
    ManySigners,
    /// 50,000 signers, which fit only Quorate's cache
    VeryManySigners,
    /// A new signer for each of up to 100,000 messages, so that no cache helps
    NewSigners,
}

impl Case {
    fn title(self) -> &'static str {
        match self {
            Self::Typical => "Typical case",
            Self::SmallBlocks => "Blocks of 10",
            Self::LargeMessages => "Messages of 10 KiB",
            Self::ManySigners => "5,000 signers",
            Self::VeryManySigners => "50,000 signers",
            Self::NewSigners => "One message per signer",
        }
    }

    fn block(self) -> u32 {
        if matches!(self, Self::SmallBlocks) { 10 } else { 500 }
    }

    fn traffic(self) -> Traffic {
        let typical = Traffic { signers: 50, reuses_signers: true, bytes: 1024 };
        match self {
            Self::Typical | Self::SmallBlocks => typical,
            Self::LargeMessages => Traffic { bytes: 10 * 1024, ..typical },
            Self::ManySigners => Traffic { signers: 5_000, ..typical },
            Self::VeryManySigners => Traffic { signers: 50_000, ..typical },
            Self::NewSigners => Traffic { signers: 100_000, reuses_signers: false, ..typical },
        }
    }
}

#[derive(Serialize)]
struct Report {
    /// The hardware, versions and settings, as lines of text.
    conditions: String,
    comparisons: Vec<Comparison>,
}

/// The results of one case.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Comparison {
    case: Case,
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
    for orderer in &mut cluster.orderers {
        orderer.environment.insert(LOGGING_VARIABLE.to_owned(), logging_spec());
    }
    let cases = if options.cases.is_empty() { Case::value_variants() } else { &options.cases };
    let mut series = Vec::new();
    for &case in cases {
        series.push((case, Workload::new(&cluster, case.traffic(), usize::MAX)?, Vec::new()));
    }
    // The cases take turns too, so that they can be compared with each other.
    for round in 1..=options.rounds {
        for (case, signed, rounds) in &mut series {
            let channel = ChannelSpec::with_batching(case.block(), arguments.batch_timeout);
            let mut measure = async |name: &str, fabric: Option<&Path>| {
                progress::announce(&format!("{}, round {round}: {name}", case.title()));
                cluster.reset(&channel, fabric)?;
                cluster.start().await?;
                let measured = apply_load(&cluster, arguments, &signed.repeat()).await?;
                let restarted_at = restart(&mut cluster.orderers, true).await?;
                anyhow::Ok(Run { measured, restart_millis: millis(restarted_at.elapsed()) })
            };
            rounds.push(Round {
                quorate: measure("Quorate", None).await?,
                fabric: measure("Fabric", Some(program)).await?,
            });
        }
    }
    let comparisons =
        series.into_iter().map(|(case, _, rounds)| Comparison::new(case, rounds)).collect();
    let report = Report { conditions: conditions(arguments, &settings, &version), comparisons };
    arguments.output.print(&report)?;
    if let Some(file) = &options.chart {
        fs::write(file, report.draw())
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the log level of both programs. At `info`, only Fabric would log every forwarded message.
fn logging_spec() -> String {
    env::var(LOGGING_VARIABLE).unwrap_or_else(|_| "warn".to_owned())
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
    let Arguments { orderers, connections, in_flight, seconds, warmup, batch_timeout, .. } =
        arguments;
    let Settings { machine, limits, release, .. } = settings;
    let warning = build_warning(settings.optimised);
    let rounds = arguments.comparison.rounds;
    let logging = logging_spec();
    let rate = arguments.rate.map(|rate| format!(", at most {rate}/s"));
    let rate = rate.unwrap_or_default();
    format!(
        "{machine}\n{limits}\n\
         Programs    Quorate {release}{warning} and Fabric {fabric_version}, log level {logging}\n\
         Cluster     {orderers} orderer(s) and the clients on one machine, TLS, batch timeout \
         {batch_timeout} ms, SUCCESS when enqueued\n\
         Load        {in_flight} in flight over {connections} connection(s){rate}; typically 50 \
         P-256 signers, 1 KiB and blocks of 500\n\
         Method      medians of {rounds} pair(s) of alternating runs, up to {seconds} s each after \
         at least {warmup} s of warm-up, or after a fifth of the single-use signers\n\
         Ratio       Quorate's figure divided by Fabric's"
    )
}

impl Comparison {
    fn new(case: Case, rounds: Vec<Round>) -> Self {
        let figure = |value: fn(&Run) -> f64| {
            let pair = |round: &Round| (value(&round.quorate), value(&round.fabric));
            Figure::new(&Vec::from_iter(rounds.iter().map(pair)))
        };
        Self {
            case,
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

    fn bars(&self, quantity: &str, case: Case) -> BarGroup {
        let ratio = self.ratio;
        BarGroup {
            title: format!("{}: {quantity}, {ratio:.2} times Fabric's", case.title()),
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
            results().map(|result| result.per_second.bars("messages per second", result.case));
        let title = "peak memory of an orderer in MiB";
        let memory = results().map(|result| result.peak_mebibytes.bars(title, result.case));
        // SVG collapses the spaces that separate a line's label from its text.
        let lines = self.conditions.lines().map(|line| line.replacen(' ', ": ", 1) + "\n");
        chart::render_bars(&Vec::from_iter(throughput.chain(memory)), &String::from_iter(lines))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.conditions)?;
        for result in &self.comparisons {
            let heading = result.case.title();
            write!(f, "\n\n{heading:<32} Quorate   Fabric  Ratio  In each round")?;
            for (name, figure) in [
                ("messages per second", &result.per_second),
                ("peak RSS of an orderer, MiB", &result.peak_mebibytes),
                ("cluster CPU per message, us", &result.cpu_micros),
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
