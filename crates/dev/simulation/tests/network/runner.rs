//! Runs each seed in a child process. Tokio's seeds depend on the runtimes that a process has had,
//! and a child that hangs can be killed.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::num::NonZero;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use quorate_runtime::tasks::lock;
use tempfile::TempDir;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

use crate::trace::{self, COUNTERS_MARK, EVENT_MARK, SIMULATED_MILLIS};
use crate::{archiving, os, random, scenario, template};

/// The environment variables with which a runner passes its directories to a child.
const TEMPLATES_VARIABLE: &str = "TEST_SIMULATION_TEMPLATES";
const DIRECTORY_VARIABLE: &str = "TEST_SIMULATION_DIRECTORY";

/// The real time without an event after which a run counts as hung. The length of a whole run
/// depends on its seed and on the machine, so only simulated time limits it.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(200);

/// The number of lines that are shown from the end of a failed run.
const SHOWN_LINES: usize = 8;

/// The sums of the counters of several runs.
#[derive(Default)]
pub(crate) struct Totals(BTreeMap<String, u64>);

impl Totals {
    pub(crate) fn get(&self, counter: &str) -> u64 {
        self.0.get(counter).copied().unwrap_or(0)
    }

    fn add(&mut self, output: &str) {
        let line = output.lines().find_map(|line| line.strip_prefix(COUNTERS_MARK));
        let counters: BTreeMap<String, u64> = serde_json::from_str(line.unwrap()).unwrap();
        for (counter, amount) in counters {
            *self.0.entry(counter).or_default() += amount;
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(counter, amount)| writeln!(f, "{amount:>12} {counter}"))
    }
}

pub(crate) struct Runner {
    templates: TempDir,
}

impl Runner {
    pub(crate) fn new() -> Self {
        let templates = temporary_directory();
        template::create_all(templates.path());
        Self { templates }
    }

    /// Runs the seeds on all CPUs. Panics after the first failure.
    pub(crate) fn run_all(&self, seeds: Range<u64>) -> Totals {
        let count = seeds.end - seeds.start;
        let seeds = Mutex::new(seeds);
        let totals = Mutex::new(Totals::default());
        let failures = Mutex::new(Vec::new());
        let next_seed = || lock(&seeds).next().filter(|_| lock(&failures).is_empty());
        let work = || {
            while let Some(seed) = next_seed() {
                match self.run(seed) {
                    Ok(output) => lock(&totals).add(&output),
                    Err(failure) => {
                        println!("{failure}\n");
                        lock(&failures).push(seed);
                    }
                }
            }
        };
        let threads = thread::available_parallelism().map_or(1, NonZero::get);
        thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
        let failures = failures.into_inner().unwrap();
        assert!(failures.is_empty(), "these seeds failed: {failures:?}");
        let totals = totals.into_inner().unwrap();
        let hours = totals.get(SIMULATED_MILLIS) as f64 / 3_600_000.0;
        let minutes = cpu_time_of_children().as_secs_f64() / 60.0;
        println!("{totals}{count} seeds: {hours:.2} simulated hours in {minutes:.2} CPU minutes");
        totals
    }

    pub(crate) fn trace_of(&self, seed: u64) -> Vec<String> {
        let output = self.run(seed).unwrap_or_else(|failure| panic!("{failure}"));
        output.lines().filter(|line| line.starts_with(EVENT_MARK)).map(str::to_owned).collect()
    }

    /// Returns the output of a run, or the description of its failure.
    fn run(&self, seed: u64) -> Result<String, String> {
        let directory = temporary_directory();
        let path = directory.path().join("output");
        let output = File::create(&path).unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["replay_seed", "--exact", "--ignored", "--nocapture", "--quiet"])
            .env("TEST_SEED", seed.to_string())
            .env(TEMPLATES_VARIABLE, self.templates.path())
            .env(DIRECTORY_VARIABLE, directory.path())
            .stderr(output.try_clone().unwrap())
            .stdout(output)
            .spawn()
            .unwrap();
        let mut length = 0;
        let mut last_output = Instant::now();
        while child.try_wait().unwrap().is_none() && last_output.elapsed() < SILENCE_TIMEOUT {
            thread::sleep(Duration::from_millis(5));
            let previous = std::mem::replace(&mut length, path.metadata().unwrap().len());
            if length > previous {
                last_output = Instant::now();
            }
        }
        child.kill().unwrap();
        let status = child.wait().unwrap();
        let output = std::fs::read_to_string(path).unwrap();
        if status.success() {
            return Ok(output);
        }
        let lines = Vec::from_iter(output.lines());
        let end = lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n");
        let profile = if cfg!(debug_assertions) { "" } else { "--release " };
        let tier = if archiving::is_unlimited() { "full" } else { "default" };
        Err(format!(
            "{end}\nseed {seed} failed ({status}); to replay: TEST_TIER={tier} TEST_SEED={seed} \
             cargo test {profile}\
             --no-default-features --test network replay_seed -- --ignored --nocapture"
        ))
    }
}

/// Runs a seed in this process. The first panic of any task ends the process.
pub(crate) fn run_here(seed: u64) {
    let own = temporary_directory();
    let given = |variable| std::env::var_os(variable).map(PathBuf::from);
    let directory = given(DIRECTORY_VARIABLE).unwrap_or_else(|| own.path().to_owned());
    let templates = given(TEMPLATES_VARIABLE).unwrap_or_else(|| own.path().to_owned());
    if templates.read_dir().unwrap().next().is_none() {
        template::create_all(&templates);
    }
    if given(DIRECTORY_VARIABLE).is_none() {
        show_logs();
    }
    let own_path = own.path().to_owned();
    std::panic::set_hook(Box::new(move |panic| {
        println!("{panic}");
        let _ = std::fs::remove_dir_all(&own_path);
        std::process::exit(1);
    }));
    random::seed(seed);
    // Only a new thread takes new keys for its hash maps. The nodes' futures need a large stack.
    let simulation = thread::Builder::new().stack_size(64 << 20).spawn(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let tasks = tokio::task::LocalSet::new();
        tasks.block_on(&runtime, scenario::run(&templates, &directory));
        trace::print_counters();
        // The nodes' destructors expect their processes and a running clock.
        std::mem::forget((tasks, runtime));
    });
    simulation.unwrap().join().unwrap();
}

/// Prints the nodes' logs between the events of the trace. `RUST_LOG` selects them.
fn show_logs() {
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |line| {
        let process = os::current_name().unwrap_or_default();
        write!(line, " {:9.3} {process}", trace::elapsed().as_secs_f64())
    };
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_timer(prefix).init();
}

/// Prefers a file system in memory, because the nodes sync their files.
fn temporary_directory() -> TempDir {
    tempfile::tempdir_in(Path::new("/dev/shm")).or_else(|_| tempfile::tempdir()).unwrap()
}

/// Returns fields 16 and 17 of `/proc/self/stat`, which count hundredths of a second.
fn cpu_time_of_children() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields = stat.rsplit_once(')').unwrap().1.split_ascii_whitespace();
    let ticks: u64 = fields.skip(13).take(2).map(|field| field.parse::<u64>().unwrap()).sum();
    Duration::from_millis(ticks * 10)
}
