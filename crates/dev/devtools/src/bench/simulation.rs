//! Simulates a slow database, a distant database and slow instances in `quorate bench node`.
//!
//! Each simulation acts from outside the nodes, so it works with any release of the server. Call
//! [`Simulation::new`] before the network is created, [`Simulation::configure`] before it starts,
//! and [`Simulation::start`] once it is running.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use quorate_testkit::proxy::Proxy;
use serde::Serialize;

use super::cgroup::{Cgroup, MIN_CORES};
use super::latency::{millis, percentile};
use crate::local_network::{DatabaseLocation, Engine, LocalNetwork};

/// The node whose database or instances are slow.
const PAYER: &str = "PartyA";
/// Number of queries used to measure the round-trip time.
const ROUND_TRIP_SAMPLES: usize = 25;

// The help and the report share these descriptions.
const SLOW_DATABASE: &str = "Simulates a slow database with many cores. Shows whether commits run \
     in parallel, but not the capacity of a real database.";
const DISTANT_DATABASE: &str = "Simulates a distant database. Shows the cost of round trips, but \
     not that of packet loss, jitter or limited bandwidth.";
const SLOW_INSTANCES: &str = "Simulates slow instances on separate machines. Shows whether more \
     instances add capacity, but not the latency on a real slow CPU.";

/// The conditions that the node benchmark simulates.
#[derive(Args, Clone, Copy)]
pub(super) struct SimulationOptions {
    #[arg(
        long,
        value_name = "MILLISECONDS",
        value_parser = clap::value_parser!(u16).range(1..=1000),
        help = format!(
            "Sleep this long for each row inserted into PartyA's table `transactions`. \
             {SLOW_DATABASE} Needs --database postgres"
        )
    )]
    row_delay_ms: Option<u16>,
    #[arg(
        long,
        value_name = "MILLISECONDS",
        value_parser = clap::value_parser!(u16).range(1..=100),
        help = format!(
            "Add this round-trip time to every node's database connections. \
             {DISTANT_DATABASE} Needs --database postgres"
        )
    )]
    round_trip_ms: Option<u16>,
    #[arg(
        long,
        value_name = "CORES",
        help = format!(
            "Limit each instance of PartyA to this share of a core, from {MIN_CORES} to 1, with a \
             cgroup. {SLOW_INSTANCES} Needs root"
        )
    )]
    cpu_limit: Option<f64>,
}

impl SimulationOptions {
    /// Returns whether any condition is simulated.
    pub(super) fn is_enabled(self) -> bool {
        self.has_slow_database() || self.round_trip_ms.is_some() || self.cpu_limit.is_some()
    }

    pub(super) fn has_slow_database(self) -> bool {
        self.row_delay_ms.is_some()
    }
}

/// Owns the proxy and the cgroups. Drop it after the network, whose processes use them.
pub(super) struct Simulation {
    options: SimulationOptions,
    proxy: Option<Proxy>,
    /// One for each instance of the payer, if their CPU time is limited.
    cgroups: Vec<Cgroup>,
}

impl Simulation {
    /// Validates the options and creates a cgroup for each of the payer's `instances`.
    pub(super) fn new(
        options: SimulationOptions,
        engine: Engine,
        instances: usize,
    ) -> Result<Self> {
        if engine != Engine::Postgres {
            ensure!(options.row_delay_ms.is_none(), "--row-delay-ms needs --database postgres");
            ensure!(options.round_trip_ms.is_none(), "--round-trip-ms needs --database postgres");
        }
        let mut cgroups = Vec::new();
        if let Some(cores) = options.cpu_limit {
            ensure!(
                (MIN_CORES..=1.0).contains(&cores),
                "--cpu-limit must be between {MIN_CORES} and 1"
            );
            for instance in 1..=instances {
                let name = format!("quorate-bench-{}-{instance}", std::process::id());
                let cgroup = Cgroup::create(&name, cores).context(
                    "--cpu-limit needs root and a writable cgroup hierarchy with the CPU controller",
                )?;
                cgroups.push(cgroup);
            }
        }
        Ok(Self { options, proxy: None, cgroups })
    }

    /// Makes all nodes connect to PostgreSQL through a proxy, if the database is distant.
    pub(super) fn configure(&mut self, network: &LocalNetwork) -> Result<()> {
        let (Some(round_trip), Some(server)) = (self.options.round_trip_ms, &network.postgres)
        else {
            return Ok(());
        };
        let proxy = Proxy::start(server.port()).context("cannot start the database proxy")?;
        proxy.set_round_trip(Duration::from_millis(u64::from(round_trip)));
        let url = |port: u16| format!("postgresql://127.0.0.1:{port}/");
        for node in &network.nodes {
            let text = node.configuration.replace(&url(server.port()), &url(proxy.port()));
            ensure!(text != node.configuration, "cannot find the database URL of {}", node.label);
            node.configure(&text)?;
        }
        self.proxy = Some(proxy);
        Ok(())
    }

    /// Slows the payer's database and instances, and measures the round-trip time. Returns one
    /// report for each simulated condition.
    pub(super) fn start(&self, network: &mut LocalNetwork) -> Result<Vec<SimulationReport>> {
        let mut reports = Vec::new();
        if let Some(row_delay_millis) = self.options.row_delay_ms {
            create_trigger(&network.node(PAYER).database, row_delay_millis)?;
            reports.push(SimulationReport {
                condition: Condition::SlowDatabase { row_delay_millis },
                description: SLOW_DATABASE,
            });
        }
        if let (Some(round_trip_millis), Some(proxy), Some(server)) =
            (self.options.round_trip_ms, &self.proxy, &network.postgres)
        {
            let mut times = server
                .measure_round_trips(proxy.port(), ROUND_TRIP_SAMPLES)
                .context("cannot measure the round-trip time to PostgreSQL")?;
            times.sort_unstable();
            let measured_millis = millis(percentile(&times, 0.5));
            reports.push(SimulationReport {
                condition: Condition::DistantDatabase { round_trip_millis, measured_millis },
                description: DISTANT_DATABASE,
            });
        }
        if let Some(cores) = self.options.cpu_limit {
            for (node, cgroup) in network.instances(PAYER).zip(&self.cgroups) {
                cgroup.add_process(node.pid())?;
            }
            reports.push(SimulationReport {
                condition: Condition::SlowInstances { cores },
                description: SLOW_INSTANCES,
            });
        }
        Ok(reports)
    }
}

/// Makes PostgreSQL sleep for each new row of `transactions`. Group commit would hide a sleep per
/// commit. A `BEFORE` trigger would also sleep when an upsert only updates a row.
fn create_trigger(location: &DatabaseLocation, delay_millis: u16) -> Result<()> {
    let DatabaseLocation::Postgres { server, database } = location else {
        bail!("{PAYER} does not use PostgreSQL");
    };
    let sql = format!(
        "CREATE FUNCTION bench_row_delay() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN PERFORM pg_sleep({delay_millis} / 1000.0); RETURN NULL; END';
         CREATE TRIGGER bench_row_delay AFTER INSERT ON transactions
         FOR EACH ROW EXECUTE FUNCTION bench_row_delay()"
    );
    server.psql(database, &sql).context("cannot create the trigger for --row-delay-ms")?;
    Ok(())
}

/// One simulated condition in the benchmark's report.
#[derive(Serialize)]
pub(super) struct SimulationReport {
    #[serde(flatten)]
    condition: Condition,
    /// What the results show under this condition, and what they do not show.
    description: &'static str,
}

#[derive(Clone, Copy, Serialize)]
#[serde(tag = "kind", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Condition {
    SlowDatabase {
        row_delay_millis: u16,
    },
    DistantDatabase {
        round_trip_millis: u16,
        /// The median time of an empty query through the proxy, while the nodes are idle.
        measured_millis: f64,
    },
    SlowInstances {
        /// The CPU limit of each instance.
        cores: f64,
    },
}

impl fmt::Display for SimulationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let condition = match self.condition {
            Condition::SlowDatabase { row_delay_millis } => {
                format!("{row_delay_millis} ms for each new row of {PAYER}'s table `transactions`")
            }
            Condition::DistantDatabase { round_trip_millis, measured_millis } => format!(
                "{round_trip_millis} ms added to each round trip to PostgreSQL, \
                 {measured_millis:.2} ms measured without load"
            ),
            Condition::SlowInstances { cores } => {
                format!("{cores} of a core for each instance of {PAYER}")
            }
        };
        write!(f, "Simulation  {condition}\n            {}", self.description)
    }
}
