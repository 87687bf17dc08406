//! A notary cluster with the generated settings, and two parties that pay each other through it.

use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{Engine, NetworkSpec, NodeSpec};
use quorate_devtools::local_notary_cluster::{LocalNotaryCluster, WORKERS};
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::test_dir::TestDir;
use rustix::process::Signal;

use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{TIMEOUT, millis};

/// The longest that a payment may take when one machine is lost.
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// The number of concurrent payments. Each has a coin of its own.
const IN_FLIGHT: usize = 8;
const PAYMENT_INTERVAL: Duration = Duration::from_millis(100);

/// The demo kills the Raft leader and a worker, wipes that worker's database, restarts both and
/// attempts a double spend at each worker. It fails if a payment fails or a digest differs.
#[test]
fn wiped_worker_rejoins_and_refuses_double_spend() {
    let _machine = machine::shared();
    let directory = TestDir::new().unwrap();
    let mut demo = quorate_command(directory.path(), &["demo", "notary-cluster", "--dir", "."]);
    let output = CommandOutput::from(demo.output().unwrap());
    output.assert_success(&["Worker1 refused", "Worker2 refused", "Worker3 refused"]);
    println!("{}", output.out);
}

/// A running cluster, through which PartyA pays PartyB.
struct Fixture {
    // Dropped in this order.
    load: Load,
    payer: Payer,
    cluster: LocalNotaryCluster,
    directory: TestDir,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let mut directory = TestDir::new()?;
        directory.set_keep(true);
        let mut cluster = LocalNotaryCluster::prepare(&NetworkSpec {
            program: crate::quorate,
            directory: Some(directory.path().to_owned()),
            keep: false,
            engine: Engine::Sqlite,
            durable: true,
            nodes: ["PartyA", "PartyB"].map(NodeSpec::single).into(),
        })?;
        cluster.start().await?;
        let client = cluster.network.node("PartyA").client().await?;
        let network = &cluster.network;
        let payer = Payer::with_client(client, network, "PartyA", "PartyB", IN_FLIGHT).await?;
        Ok(Self {
            load: Load::at_rate(payer.clone(), IN_FLIGHT, PAYMENT_INTERVAL),
            payer,
            cluster,
            directory,
        })
    }

    /// Waits until the payer has requests decided by the worker of `machine`.
    async fn wait_until_used(&mut self, machine: usize) -> Result<()> {
        let worker = self.cluster.worker(machine);
        let commits = async || {
            let (_, metrics) = worker.get("/metrics").await?;
            let mut lines = metrics.lines();
            let count = lines.find_map(|line| line.strip_prefix("quorate_notary_commits_total "));
            anyhow::Ok(count.unwrap_or("0").parse::<u64>()?)
        };
        let before = commits().await?;
        let has_committed = async || commits().await.is_ok_and(|count| count > before);
        Ok(within(TIMEOUT, "the worker commits", has_committed).await?)
    }

    /// Waits until the running payments and a few later ones have completed. Returns the duration
    /// of the slowest payment since the last call.
    async fn slowest_payment(&self) -> Result<Duration> {
        let count = self.load.started() + 2 * IN_FLIGHT as u64;
        self.load.wait_for_first(count).await?;
        Ok(self.load.take_slowest())
    }

    /// Checks that every payment completes, and that the workers' digests then agree.
    async fn finish(mut self) -> Result<()> {
        let settled = self.load.stop().await?;
        self.payer.verify_results(&settled).await?;
        let statuses = self.cluster.settled_statuses().await?;
        let agree = statuses.iter().all(|it| it.digest == statuses[0].digest);
        ensure!(agree, "{statuses:?}");
        self.cluster.stop().await?;
        self.directory.set_keep(false);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for the workers' timeouts"]
async fn nothing_is_signed_without_quorum() -> Result<()> {
    let _machine = machine::shared();
    let mut fixture = Fixture::start().await?;
    fixture.slowest_payment().await?;
    let Fixture { cluster, load, .. } = &mut fixture;
    // The leader survives, so that it still accepts records at first.
    let leader = cluster.leader().await?;
    for follower in [1, 2] {
        cluster.orderers[(leader + follower) % WORKERS.len()].kill()?;
    }
    let started_with_quorum = load.started();
    for machine in 0..WORKERS.len() {
        within(TIMEOUT, "the worker reports no quorum", async || {
            let (status, body) = cluster.worker(machine).get("/healthz").await?;
            let is_named = body.contains("notary-log") && body.contains("no quorum");
            ensure!(status == 503 && is_named, "{body}");
            Ok(())
        })
        .await?;
        ensure!(!cluster.status(machine)?.serving);
    }
    // Each of these payments waits. None may complete, and none may fail.
    within(TIMEOUT, "all payers wait", async || load.started() - load.count() == IN_FLIGHT as u64)
        .await?;
    let mut ping = cluster.network.node("PartyA").command(&["ping", "--notary"]);
    CommandOutput::from(ping.output()?).assert_failure(&["0 of 3 succeeded"]);
    let completed = load.count();
    ensure!(completed <= started_with_quorum, "{completed} payments");
    ensure!(!load.is_finished(), "a payment has failed");

    cluster.start().await?;
    fixture.slowest_payment().await?;
    fixture.finish().await
}

/// Loses the orderer and the worker of one machine together. The pause is measured as the duration
/// of the slowest payment, so it includes the client's failover and the payment itself.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn machine_loss_pauses_notarisation_briefly() -> Result<()> {
    let _machine = machine::exclusive();
    let mut fixture = Fixture::start().await?;
    let mut longest = Duration::ZERO;
    for (signal, fault) in [(Signal::KILL, "kill -9"), (Signal::STOP, "SIGSTOP")] {
        for (offset, role) in [(0, "leader"), (1, "follower")] {
            let machine = (fixture.cluster.leader().await? + offset) % WORKERS.len();
            fixture.wait_until_used(machine).await?;
            let usual = millis(fixture.slowest_payment().await?);
            let send = |cluster: &mut LocalNotaryCluster, signal| {
                cluster.orderers[machine].signal(signal)?;
                cluster.worker(machine).signal(signal)
            };
            send(&mut fixture.cluster, signal)?;
            let pause = fixture.slowest_payment().await?;
            println!("{fault} of the {role}'s machine: {} (before: {usual})", millis(pause));
            longest = longest.max(pause);
            if signal == Signal::STOP {
                send(&mut fixture.cluster, Signal::CONT)?;
            } else {
                fixture.cluster.kill(machine)?;
            }
            fixture.cluster.start().await?;
        }
    }
    ensure!(longest < MAX_PAUSE, "a payment took {}", millis(longest));
    fixture.finish().await
}
