//! Two parties behind firewalls pay each other while floats, bridges and nodes are killed. PartyB
//! has two floats and two bridges with their own keys. PartyA runs float and bridge in one process,
//! with a copy of its TLS key.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_devtools::http;
use quorate_devtools::local_network::{Engine, NodeSpec, read_logs, run};
use quorate_devtools::process::Process;
use quorate_testkit::monitoring::{FIREWALL_FILES, queried_metrics};
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::faults::recovery::lose_database;
use crate::faults::support::consistency::{audit, reconcile, wait_until_idle};
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{TIMEOUT, choose_victim, ensure_contains, millis};

/// Range of the delay between two kills.
const KILL_INTERVAL: RangeInclusive<Duration> =
    Duration::from_millis(150)..=Duration::from_millis(700);
/// Range of the delay before a killed process is restarted.
const DOWNTIME: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(300);

pub(crate) const PASSWORD: &str = "linkpassword";
pub(super) const EXTERNAL_BRIDGE: &str = "enterpriseConfiguration.externalBridge = true";

/// A firewall process: a float, a bridge, or both.
pub(super) struct Firewall {
    label: &'static str,
    pub(super) directory: PathBuf,
    operations: u16,
    process: Process,
}

impl Firewall {
    pub(super) fn configure(
        network: &Network,
        label: &'static str,
        configuration: &str,
    ) -> Result<Self> {
        let directory = network.path().join("firewalls").join(label);
        fs::create_dir_all(&directory)?;
        let operations = free_port();
        let text = format!(
            "{configuration}\noperations.address = \"127.0.0.1:{operations}\"\n\
             artemisReconnectionIntervalMin = 200, artemisReconnectionIntervalMax = 500\n"
        );
        fs::write(directory.join("firewall.conf"), text)?;
        let process = Process::new(directory.join("console.log"));
        Ok(Self { label, directory, operations, process })
    }

    pub(super) fn spawn(&mut self) -> Result<()> {
        let mut command = crate::quorate("firewall");
        self.process.spawn(command.arg("--base-directory").arg(&self.directory))
    }

    /// Waits until the firewall reports that it is ready for peers.
    pub(super) async fn ready(&self) -> Result<()> {
        let what = format!("{} is ready", self.label);
        let ready = within(TIMEOUT, &what, async || {
            let (status, body) = http::get(self.operations, "/readyz").await?;
            ensure!(status == 200, "{body}");
            Ok(())
        });
        ready.await.with_context(|| self.process.output_tail())
    }
}

/// Generates the key stores of an internal link with `quorate keys generate firewall`.
pub(crate) fn generate_keys(link: &str, dir: &Path, password: &Path) -> Result<()> {
    let mut command = crate::quorate("keys");
    command
        .args(["generate", "firewall", "--link", link, "--directory"])
        .arg(dir)
        .arg("--key-store-password-file")
        .arg(password)
        .arg("--trust-store-password-file")
        .arg(password);
    run(&mut command).map(drop)
}

pub(crate) fn key_store_config(dir: &Path, owner: &str) -> String {
    format!(
        "sslKeystore = \"{0}/{owner}.json\", keyStorePassword = {PASSWORD}, \
         trustStoreFile = \"{0}/{owner}-trust.json\", trustStorePassword = {PASSWORD}",
        dir.display()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_pass_through_firewalls() -> Result<()> {
    let _machine = machine::shared();
    let (_keys, mut network, firewalls) = start_network(Engine::Sqlite).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", 2).await?;
    let load = Load::at_rate(payer.clone(), 1, Duration::from_millis(200));
    load.wait_for_payments(1).await?;
    let settled = load.stop().await?;
    audit(&network, &[(&payer, &settled)]).await?;
    for firewall in &firewalls {
        let (_, exported) = http::get(firewall.operations, "/metrics").await?;
        for name in queried_metrics(FIREWALL_FILES) {
            ensure_contains(&exported, &[&format!("# TYPE {name} ")])?;
        }
    }

    // The command needs the P2P port of the running instance, because the bridges connect to it.
    let node = network.node("PartyB");
    let refused = node.run(&["recover", "--fetch-only"]).unwrap_err();
    ensure_contains(&refused.to_string(), &["add --take-over"])?;
    let take_over = ["recover", "--fetch-only", "--take-over"];
    let mut elsewhere = node.command(&take_over);
    elsewhere.env("QUORATE_messagingServerAddress", "192.0.2.1:10002");
    let refused = run(&mut elsewhere).unwrap_err().to_string();
    ensure_contains(&refused, &["192.0.2.1"])?;
    ensure!(!refused.contains("left quarantined"), "{refused}");
    assert_eq!(node.role().await, "active", "a refused command leaves the node alone");
    node.run(&take_over)?;
    node.wait_until_active().await?;
    drop(firewalls);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_survive_firewall_kills_on_sqlite() -> Result<()> {
    kills(Engine::Sqlite, tier::scale(0, 100)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a longer variant of `payments_survive_firewall_kills_on_sqlite`"]
async fn payments_survive_firewall_kills_on_postgres() -> Result<()> {
    kills(Engine::Postgres, 50).await
}

/// Starts two parties behind firewalls and a notary without a firewall. The directory holds the
/// keys of the firewalls' internal links.
async fn start_network(engine: Engine) -> Result<(TempDir, Network, Vec<Firewall>)> {
    let keys = tempfile::tempdir()?;
    let password = keys.path().join("password");
    fs::write(&password, format!("{PASSWORD}\n"))?;
    let artemis = keys.path().join("artemis");
    let tunnel = keys.path().join("tunnel");
    let float_ports_a = [free_port()];
    let float_ports_b = [free_port(), free_port()];
    let link_keys = format!(
        "enterpriseConfiguration.messagingServerSslConfiguration {{ {} }}",
        key_store_config(&artemis, "artemis")
    );
    let plans = [
        NodeSpec::single("Notary"),
        NodeSpec::single("PartyA").behind(&float_ports_a).with_config(EXTERNAL_BRIDGE),
        NodeSpec::single("PartyB")
            .behind(&float_ports_b)
            .with_config(EXTERNAL_BRIDGE)
            .with_config(&link_keys),
    ];
    let mut network = Network::new(engine, &plans)?;
    for (link, dir) in [("node", &artemis), ("tunnel", &tunnel)] {
        generate_keys(link, dir, &password)?;
    }
    network.start().await?;

    let node_a = network.node("PartyA");
    let both = format!(
        "firewallMode = SenderReceiver, certificatesDirectory = \"{}/certificates\"\n\
         inboundConfig.listeningAddress = \"127.0.0.1:{}\"\n\
         outboundConfig.artemisBrokerAddress = \"127.0.0.1:{}\"",
        node_a.directory.display(),
        float_ports_a[0],
        node_a.ports.p2p,
    );
    let mut firewalls = vec![Firewall::configure(&network, "both-a", &both)?];
    let tunnels = [free_port(), free_port()];
    for (index, label) in ["float-1", "float-2"].into_iter().enumerate() {
        let text = format!(
            "firewallMode = FloatOuter, inboundConfig.listeningAddress = \"127.0.0.1:{}\"\n\
             floatOuterConfig {{ floatAddress = \"127.0.0.1:{}\"\n\
             expectedCertificateSubject = \"CN=bridge, O=Quorate, L=London, C=GB\"\n\
             tunnelSSLConfiguration {{ {} }} }}",
            float_ports_b[index],
            tunnels[index],
            key_store_config(&tunnel, "float"),
        );
        firewalls.push(Firewall::configure(&network, label, &text)?);
    }
    let node_b = network.node("PartyB").ports.p2p;
    for label in ["bridge-1", "bridge-2"] {
        let text = format!(
            "firewallMode = BridgeInner\n\
             outboundConfig {{ artemisBrokerAddress = \"127.0.0.1:{node_b}\"\n\
             artemisSSLConfiguration {{ {} }} }}\n\
             bridgeInnerConfig {{ floatAddresses = [ \"127.0.0.1:{}\", \"127.0.0.1:{}\" ]\n\
             expectedCertificateSubject = \"CN=float, O=Quorate, L=London, C=GB\"\n\
             tunnelSSLConfiguration {{ {} }} }}",
            key_store_config(&artemis, "artemis"),
            tunnels[0],
            tunnels[1],
            key_store_config(&tunnel, "bridge"),
        );
        firewalls.push(Firewall::configure(&network, label, &text)?);
    }
    for firewall in &mut firewalls {
        firewall.spawn()?;
    }
    for firewall in &firewalls {
        firewall.ready().await?;
        let (_, version) = http::get(firewall.operations, "/version").await?;
        let version: serde_json::Value = serde_json::from_str(&version)?;
        assert_eq!(version["CommitSHA"], quorate_cli::REVISION);
    }
    Ok((keys, network, firewalls))
}

/// Kills every process once, and then random ones until each party has made `payments`.
async fn kills(engine: Engine, payments: u64) -> Result<()> {
    let _machine = machine::shared();
    let mut rng = tier::rng();
    let (in_flight, coins) = tier::scale((2, 4), (6, 30));
    let pause = Duration::from_millis(tier::scale(200, 1));
    let (_keys, mut network, mut firewalls) = start_network(engine).await?;
    let a = Payer::new(&network, "PartyA", "PartyB", coins).await?;
    let b = Payer::new(&network, "PartyB", "PartyA", coins).await?;

    let started = Instant::now();
    let loads =
        [Load::at_rate(a.clone(), in_flight, pause), Load::at_rate(b.clone(), in_flight, pause)];
    let mut kills = 0;
    // Every firewall, and then the node behind the floats.
    let victims = firewalls.len() + 1;
    while !loads.iter().any(Load::is_finished)
        && (kills < victims || loads.iter().any(|load| load.count() < payments))
    {
        // Each victim is killed once while payments flow. Later kills may also interrupt a
        // recovery.
        let first_round = kills < victims;
        if first_round {
            loads[0].wait_for_payments(1).await?;
        } else {
            sleep(rng.random_range(KILL_INTERVAL)).await;
            for load in &loads {
                load.wait_for_late_payments().await?;
            }
        }
        let victim = choose_victim(&mut rng, kills, victims);
        let downtime = rng.random_range(DOWNTIME);
        match firewalls.get_mut(victim) {
            Some(firewall) => {
                firewall.process.kill()?;
                if first_round && firewall.label.starts_with("float") {
                    // At least one of these payments passes through the other float, whose log is
                    // checked below.
                    loads[0].wait_for_payments(in_flight as u64 + 1).await?;
                }
                sleep(downtime).await;
                firewall.spawn()?;
                if first_round {
                    firewall.ready().await?;
                }
            }
            None => {
                let node = network.node("PartyB");
                node.kill()?;
                sleep(downtime).await;
                node.start().await?;
            }
        }
        kills += 1;
    }
    let [load_a, load_b] = loads;
    let settled_a = load_a.stop().await?;
    let settled_b = load_b.stop().await?;
    println!(
        "{} payments through firewalls on {engine:?} in {}, under {kills} kills",
        settled_a.len() + settled_b.len(),
        millis(started.elapsed())
    );
    audit(&network, &[(&a, &settled_a), (&b, &settled_b)]).await?;

    // A float writes nothing but logs in the DMZ, and the logs name the peers that connected.
    let is_float = |firewall: &&Firewall| firewall.label.starts_with("float");
    for float in firewalls.iter().filter(is_float) {
        let mut names: Vec<_> = fs::read_dir(&float.directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<Result<_>>()?;
        names.sort();
        let label = float.label;
        let logs = read_logs(&float.directory);
        let expected = ["console.log", "firewall.conf", "logs"];
        ensure!(names == expected, "{label} has {names:?}");
        for expected in ["\"event\":\"connected\"", "O=PartyA, L=London, C=GB"] {
            ensure!(logs.contains(expected), "{label} has no {expected}");
        }
        ensure!(!logs.contains("ERROR"), "{label} logged errors:\n{logs}");
    }
    firewalls.clear();
    network.finish().await
}

/// Timeout for a payment while a float or bridge hangs. Detection takes ten seconds of missed
/// heartbeats on each of two links.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(45);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for missed heartbeats"]
async fn hung_bridge_or_float_fails_over() -> Result<()> {
    let _machine = machine::shared();
    let (_keys, mut network, mut firewalls) = start_network(Engine::Sqlite).await?;
    let a = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    let mut settled = vec![a.pay(0, 100).await?];
    let rounds: &[&[&str]] =
        &[&["float-1", "bridge-1"], &["float-2"], &["bridge-2"], &["float-1"], &["bridge-1"]];
    for (number, labels) in (1..).zip(rounds) {
        let signal = |signal| {
            let mut victims = firewalls.iter().filter(|process| labels.contains(&process.label));
            victims.try_for_each(|victim| victim.process.signal(signal))
        };
        signal(Signal::STOP)?;
        let paid = timeout(FAILOVER_TIMEOUT, a.pay(number, 100)).await;
        signal(Signal::CONT)?;
        let paid = paid.with_context(|| format!("no payment with {labels:?} stopped"))??;
        let elapsed = millis(paid.elapsed);
        println!("with {labels:?} stopped, a payment takes {elapsed}");
        settled.push(paid);
        for firewall in &firewalls {
            firewall.ready().await?;
        }
    }
    audit(&network, &[(&a, &settled)]).await?;

    firewalls.retain(|process| !process.label.starts_with("bridge-"));
    within(TIMEOUT, "health names the missing bridge", async || {
        let (_, health) = network.node("PartyB").get("/healthz").await?;
        ensure_contains(&health, &["no firewall bridge is connected"])
    })
    .await?;
    firewalls.clear();
    network.finish().await
}

/// Each party recovers from the other, so queries leave and enter through both kinds of firewall.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts nodes and runs many commands"]
async fn ping_witness_survey_and_recovery_pass_through_firewalls() -> Result<()> {
    let _machine = machine::shared();
    let (_keys, mut network, mut firewalls) = start_network(Engine::Sqlite).await?;
    let mut a = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    let mut b = Payer::new(&network, "PartyB", "PartyA", 1).await?;
    // PartyB pays more than it has received, so that it spends, and thereby shares, its own issue.
    let mut settled_a = vec![a.pay(0, 100).await?];
    let mut settled_b = vec![b.pay(0, 200).await?];
    for label in ["Notary", "PartyA", "PartyB"] {
        let node = network.node(label);
        ensure_contains(&node.run(&["ping"])?, &["2 of 2 succeeded"])?;
        ensure_contains(&node.run(&["ping", "--notary"])?, &["signed as"])?;
    }

    // Two issues and two payments are lost first, and one more payment in the second round.
    for (payer, settled, lost) in [(&mut b, &mut settled_b, 4), (&mut a, &mut settled_a, 5)] {
        wait_until_idle(&network).await?;
        // Without the high-water mark and the notary, only the other party has evidence.
        network.node("Notary").kill()?;
        let node = network.node(payer.organisation);
        lose_database(node)?;
        fs::remove_file(node.directory.join("high-water-mark"))?;
        node.spawn()?;
        node.wait_for_role("quarantined").await?;
        let (_, health) = node.get("/healthz").await?;
        ensure_contains(&health, &[&format!("the witness that {}", payer.recipient)])?;

        network.node("Notary").start().await?;
        let node = network.node(payer.organisation);
        let recovered = format!("Transactions recovered: {lost}\n");
        ensure_contains(&node.run(&["recover"])?, &[&recovered])?;
        // The bridges must move from the command back to the instance that was quarantined.
        node.wait_until_active().await?;
        payer.client = node.client().await?;
        settled.push(payer.pay(1, 100).await?);
    }
    wait_until_idle(&network).await?;
    reconcile(&network, &[(&a, &settled_a), (&b, &settled_b)]).await?;
    firewalls.clear();
    network.finish().await
}
