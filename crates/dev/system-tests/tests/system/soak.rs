//! Payments at a steady rate through a hot-hot node and a notary cluster, during every routine task.
//! The nodes run in production mode, with a doorman and a network map service.
//!
//! The servers are always optimised. Otherwise they need more than one CPU for this load, and the latency
//! shows only how fast the machine is.
//!
//! | Variable | Default | Meaning |
//! |---|---|---|
//! | `TEST_SOAK_MINUTES` | 5 | The duration. The tasks are spread over its first half |
//! | `TEST_SOAK_RATE` | 2 | The payments per second in each direction |
//! | `TEST_SOAK_CHART` | | The file for the chart of latency, as SVG |

mod chart;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quorate_devtools::local_network::{
    self, Engine, LocalNode, Mode, NetworkSpec, NodeSpec, RPC_USER,
};
use quorate_devtools::local_notary_cluster::LocalNotaryCluster;
use quorate_rpc::Client;
use quorate_rpc::api::AppStatus;
use quorate_test_apps::TestApp;
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::postgres::ReplicationMode;
use quorate_testkit::test_dir::TestDir;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::block_in_place;

use crate::faults::support::payments::{CURRENCY, Load, Payer};
use crate::faults::support::{TIMEOUT, ensure_contains};
use crate::production::registration::register_all;
use crate::production::support::Operator;

const MAX_LATENCY: Duration = Duration::from_secs(3);

/// Each concurrent payment has a coin of its own.
const COINS: usize = 32;

/// The instances of the hot-hot node that serve until the end.
const SURVIVORS: [&str; 2] = ["PartyB-1", "PartyB-2"];

#[derive(Debug, Clone, Copy)]
enum Task {
    Install,
    Upgrade,
    Retire,
    Archive,
    RenewCertificates,
    Backup,
    Verify,
    RemoveInstance,
    RollingRestart,
    DatabaseSwitchover,
}

const TASKS: [Task; 10] = [
    Task::Install,
    Task::Upgrade,
    Task::Retire,
    Task::Archive,
    Task::RenewCertificates,
    Task::Backup,
    Task::Verify,
    Task::RemoveInstance,
    Task::RollingRestart,
    Task::DatabaseSwitchover,
];

/// The `quorate` program. An unoptimised test compiles it, which takes minutes the first time.
static SERVER: LazyLock<PathBuf> = LazyLock::new(|| {
    if !cfg!(debug_assertions) {
        return crate::binary().into();
    }
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let mut build = Command::new(env!("CARGO"));
    build.args(["build", "--quiet", "--locked", "--no-default-features", "--profile=soak"]);
    build.args(["--package=quorate-cli", "--bin=quorate", "--target-dir"]).arg(target);
    local_network::run(&mut build).unwrap();
    // Otherwise the servers' fsync calls could wait for what the build has written.
    local_network::run(Command::new("sync").arg("--file-system").arg(target)).unwrap();
    target.join("soak/quorate")
});

fn server(subcommand: &str) -> Command {
    crate::quorate_at(&*SERVER, subcommand)
}

fn setting(name: &str, default: u32) -> u32 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a whole number"))
}

async fn run(client: &Client, flow: &str, arguments: Value) -> Result<Value> {
    Ok(client.start_flow(flow, arguments).await?.result(TIMEOUT).await?)
}

/// Returns a node's balance in pence.
async fn balance(client: &Client) -> Result<i64> {
    let balances = run(client, "cash.Balance", json!({})).await?;
    let mut all = balances.as_array().into_iter().flatten();
    let pounds = all.find(|it| it["currency"] == CURRENCY).and_then(|it| it["total"].as_str());
    Ok(pounds.with_context(|| balances.to_string())?.replace('.', "").parse()?)
}

struct Soak {
    cluster: LocalNotaryCluster,
    operator: Operator,
    notes: [TestApp; 2],
    directory: TestDir,
}

impl Soak {
    async fn start() -> Result<Self> {
        LazyLock::force(&SERVER);
        let notes =
            [TestApp::new("tests/apps/notes"), TestApp::new("tests/apps/notes").feature("v2")];
        notes.iter().for_each(|app| drop(app.package()));
        let mut directory = TestDir::new()?;
        directory.set_keep(true);
        let bank = NodeSpec::in_mode("PartyB", Mode::HotHot, 3);
        let mut cluster = LocalNotaryCluster::prepare(&NetworkSpec {
            program: server,
            directory: Some(directory.path().join("network")),
            keep: false,
            engine: Engine::Postgres,
            durable: true,
            nodes: vec![
                NodeSpec::single("PartyA"),
                bank.with_replica(ReplicationMode::Synchronous),
            ],
        })?;
        let mut operator = Operator::new(&directory.path().join("operator"), "")?;
        operator.start().await?;
        let signer = quorate_test_apps::key(0).public().hash();
        let signers = format!("cordapps.signers.notes = [\"{signer}\"]");
        block_in_place(|| register_all(&cluster.network, &operator, &signers))?;
        cluster.start().await?;
        cluster.network.wait_until_balanced("PartyB").await?;
        for node in &cluster.network.nodes {
            let knows_all = async || node.run(&["ping"]).is_ok_and(|it| it.contains("4 of 4"));
            within(TIMEOUT, "the node reaches all others", knows_all).await?;
        }
        Ok(Self { cluster, operator, notes, directory })
    }

    fn node(&mut self, label: &str) -> &mut LocalNode {
        self.cluster.network.node(label)
    }

    fn client(&self, organisation: &str) -> Result<Client> {
        let ports = self.cluster.network.rpc_ports(organisation);
        Ok(Client::new(local_network::failover_client_options(&ports))?)
    }

    /// Returns the label and process ID of every running node, notary worker and orderer.
    fn processes(&self) -> Vec<(String, u32)> {
        let nodes = self.cluster.network.nodes.iter().map(|it| (it.label.clone(), it.pid()));
        let orderers = self.cluster.orderers.iter();
        let orderers = orderers.filter_map(|it| Some((it.label.clone(), it.pid()?)));
        nodes.filter(|(_, pid)| *pid != 0).chain(orderers).collect()
    }

    /// Runs `quorate node` on the first instance of the hot-hot node.
    fn command(&mut self, arguments: &[&str]) -> Result<String> {
        block_in_place(|| self.node(SURVIVORS[0]).run(arguments))
    }

    async fn perform(&mut self, task: Task) -> Result<()> {
        let directory = self.directory.path().display().to_string();
        match task {
            Task::Install => self.install(1).await,
            Task::Upgrade => self.install(2).await,
            Task::Retire => {
                let address = self.node(SURVIVORS[0]).rpc_address();
                let mut retire = crate::quorate("app");
                retire.args(["retire", "notes", "1", "--address", &address]);
                retire.args(["--user", RPC_USER, "--password", RPC_USER]);
                block_in_place(|| local_network::run(&mut retire)).map(drop)
            }
            Task::Archive => {
                let client = self.node(SURVIVORS[0]).client().await?;
                for flow in ["cash.Issue", "cash.Exit"].repeat(10) {
                    run(&client, flow, json!({ "amount": "1", "currency": "USD" })).await?;
                }
                let archive = ["archive", &crate::keep_no_history(), "--to", &directory];
                ensure_contains(&self.command(&archive)?, &["Wrote "])
            }
            Task::RenewCertificates => {
                self.operator
                    .recertify(self.cluster.network.node(SURVIVORS[0]), &["renew", "--node-ca"])
                    .await?;
                for node in self.cluster.network.instances("PartyB") {
                    let is_reloaded = async || node.log().contains("reloaded the key stores");
                    within(TIMEOUT, "the instance has the new certificates", is_reloaded).await?;
                }
                Ok(())
            }
            Task::Backup => {
                self.command(&["backup", "--to", &format!("{directory}/backup")]).map(drop)
            }
            Task::Verify => self.command(&["verify"]).map(drop),
            Task::RemoveInstance => {
                let node = self.node("PartyB-3");
                block_in_place(|| node.run(&["stop", "--timeout", "60"]))?;
                ensure!(node.wait_for_exit().await?.success(), "{}", node.tail());
                self.command(&["remove-instance", "PartyB-3"]).map(drop)
            }
            Task::RollingRestart => {
                for label in SURVIVORS {
                    self.stop(label).await?;
                    self.node(label).join().await?;
                    let node = self.node(label);
                    within(TIMEOUT, "it has partitions", async || node.partitions().await > 0)
                        .await?;
                }
                Ok(())
            }
            Task::DatabaseSwitchover => block_in_place(|| {
                self.cluster.network.fail_over_database("PartyB")?;
                self.node(SURVIVORS[0]).rebuild_replica(ReplicationMode::Synchronous)
            }),
        }
    }

    async fn stop(&mut self, label: &str) -> Result<()> {
        let node = self.node(label);
        node.signal(Signal::TERM)?;
        ensure!(node.wait_for_exit().await?.success(), "{}", node.tail());
        Ok(())
    }

    async fn install(&mut self, release: usize) -> Result<()> {
        let directory = self.node(SURVIVORS[0]).directory.join("cordapps");
        self.notes[release - 1].write_to(directory);
        let client = self.node(SURVIVORS[1]).client().await?;
        let is_current = within(TIMEOUT, "the package is current", async || {
            let listed = client.installed_apps().await?;
            let mut current = listed.apps.iter().filter(|app| app.status == AppStatus::Current);
            ensure!(current.any(|app| app.name == "notes" && app.version as usize == release));
            Ok(())
        });
        is_current.await?;
        assert_eq!(run(&client, "notes.Write", json!({ "texts": ["soak"] })).await?, release);
        Ok(())
    }
}

/// What a process holds at one time.
#[derive(Debug, Clone, Copy)]
struct Usage {
    memory_kib: u64,
    descriptors: u64,
    sockets: u64,
}

impl Usage {
    fn of(pid: u32) -> Result<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let memory = memory.context("the status has the memory")?.trim().trim_end_matches(" kB");
        let entries = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
        let targets = Vec::from_iter(entries.filter_map(|it| fs::read_link(it.path()).ok()));
        let sockets = targets.iter().filter(|it| it.to_string_lossy().starts_with("socket:"));
        Ok(Self {
            memory_kib: memory.parse()?,
            descriptors: targets.len() as u64,
            sockets: sockets.count() as u64,
        })
    }
}

/// Describes each value whose median is higher in the later half of `samples` than in the earlier one. Caches
/// fill, and pools follow the load, so each value has some tolerance.
fn growth(label: &str, samples: &[Usage]) -> Vec<String> {
    let (earlier, later) = samples.split_at(samples.len() / 2);
    let check = |name: &str, tolerance: u64, value: fn(&Usage) -> u64| {
        let [before, after] = [earlier, later].map(|half| {
            let mut values = Vec::from_iter(half.iter().map(value));
            values.sort_unstable();
            values[values.len() / 2]
        });
        println!("{label}: {name} went from {before} to {after}");
        let grows = after > before + tolerance.max(before / 10);
        grows.then(|| format!("the {name} of {label}"))
    };
    let results = [
        check("KiB of memory", 8 * 1024, |it| it.memory_kib),
        check("file descriptors", 4, |it| it.descriptors),
        check("sockets", 4, |it| it.sockets),
    ];
    results.into_iter().flatten().collect()
}

/// Returns the loads, and the latency of the slowest payment that has ended in each second.
async fn sample_latency(
    loads: [Load; 2],
    mut stop: oneshot::Receiver<()>,
) -> ([Load; 2], Vec<Duration>) {
    let mut latencies = Vec::new();
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            _ = seconds.tick() => latencies.push(loads[0].take_slowest().max(loads[1].take_slowest())),
            _ = &mut stop => return (loads, latencies),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs for five minutes"]
async fn payments_continue_during_routine_work() -> Result<()> {
    let _machine = machine::exclusive();
    let duration = Duration::from_secs(60) * setting("TEST_SOAK_MINUTES", 5);
    let interval = Duration::from_secs(1) / setting("TEST_SOAK_RATE", 2);
    let mut soak = Soak::start().await?;
    let network = &soak.cluster.network;
    let clients = [soak.client("PartyA")?, soak.client("PartyB")?];
    let payers = [
        Payer::with_client(clients[0].clone(), network, "PartyA", "PartyB", COINS).await?,
        Payer::with_client(clients[1].clone(), network, "PartyB", "PartyA", COINS).await?,
    ];
    let opening = [balance(&clients[0]).await?, balance(&clients[1]).await?];
    let loads = payers.clone().map(|payer| Load::at_rate(payer, COINS, interval));
    let (stop, stopped) = oneshot::channel();
    let sampling = tokio::spawn(sample_latency(loads, stopped));
    let start = Instant::now();

    let mut marks = Vec::new();
    for (task, number) in TASKS.into_iter().zip(1..) {
        tokio::time::sleep_until((start + duration / 2 * number / (TASKS.len() as u32 + 2)).into())
            .await;
        let began = start.elapsed();
        soak.perform(task).await.with_context(|| format!("{task:?}"))?;
        println!("{task:?} took from {began:.1?} to {:.1?}", start.elapsed());
        marks.push((began..start.elapsed(), format!("{task:?}")));
    }
    tokio::time::sleep_until((start + duration / 2).into()).await;
    let processes = soak.processes();
    let mut usages = vec![Vec::new(); processes.len()];
    // Slow tasks must not shorten the observation.
    let end = Instant::now() + duration / 2;
    while Instant::now() < end {
        for ((label, pid), usages) in processes.iter().zip(&mut usages) {
            usages.push(Usage::of(*pid).with_context(|| label.clone())?);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    drop(stop);
    let planned = 2.0 * start.elapsed().div_duration_f64(interval);
    let ([from_a, from_b], latencies) = sampling.await?;
    let settled = [from_a.stop().await?, from_b.stop().await?];
    if let Some(path) = std::env::var_os("TEST_SOAK_CHART") {
        fs::write(path, chart::draw(&latencies, &marks, MAX_LATENCY))?;
    }
    let paid = settled.each_ref().map(|it| it.iter().map(|payment| payment.quantity).sum::<i64>());
    let mut checks = Vec::new();
    for (index, label) in ["PartyA", SURVIVORS[0]].into_iter().enumerate() {
        payers[index].verify_results(&settled[index]).await?;
        let expected = opening[index] - paid[index] + paid[1 - index];
        let is_exact = async || balance(&clients[index]).await.is_ok_and(|it| it == expected);
        within(TIMEOUT, "the balance is exact", is_exact).await?;
        // Each check pauses half of the time, so both can run at once.
        let mut check = soak.node(label).command(&["verify"]);
        checks.push(tokio::task::spawn_blocking(move || check.output()));
    }
    for check in checks {
        let output = check.await??;
        ensure!(output.status.success(), "{output:?}");
    }
    let slowest = settled.iter().flatten().map(|it| it.elapsed).max().unwrap_or_default();
    let count = settled.concat().len();
    println!("{count} of {planned:.0} planned payments, of which the slowest took {slowest:.2?}");
    let growing = processes.iter().zip(&usages).flat_map(|((label, _), it)| growth(label, it));
    let growing = Vec::from_iter(growing);
    let late = (0..).zip(&latencies).filter(|(_, latency)| **latency > MAX_LATENCY);
    ensure!(slowest <= MAX_LATENCY, "by second: {:.1?}", Vec::<(u32, _)>::from_iter(late));
    // A load skips its turn while all its coins are in use, which would hide a slow node.
    ensure!(count as f64 >= 0.95 * planned, "the rate was not steady");
    ensure!(growing.is_empty(), "these grow: {}", growing.join(", "));
    soak.cluster.stop().await?;
    soak.directory.set_keep(false);
    Ok(())
}
