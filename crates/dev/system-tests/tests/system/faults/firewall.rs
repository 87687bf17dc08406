//! Two parties behind firewalls pay each other while floats, bridges and nodes are killed. PartyB
//! has two floats and two bridges with their own keys. PartyA runs float and bridge in one process,
//! with a copy of its TLS key.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_testkit::ports::free_port;
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep, timeout};

use crate::faults::support::network::{Engine, Network, NodePlan, get, quorate, run};
use crate::faults::support::payments::{Load, Payer, issue};
use crate::faults::support::{TIMEOUT, choose_victim, ledger_dump, millis, until};

/// What each coin is worth, in minor units.
const COIN_VALUE: i64 = 1_000_000;
/// Range of the delay between two kills.
const KILL_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(150), Duration::from_millis(700));
/// Range of the delay before a killed process is restarted.
const DOWNTIME: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(300));

pub(crate) const PASSWORD: &str = "linkpassword";

/// A firewall process: a float, a bridge, or both.
struct Firewall {
    label: &'static str,
    directory: PathBuf,
    operations: u16,
    command: Command,
    child: Option<Child>,
}

impl Drop for Firewall {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`.
        let _ = self.kill();
    }
}

impl Firewall {
    /// Writes the configuration of one process.
    fn configure(network: &Network, label: &'static str, configuration: &str) -> Result<Self> {
        let directory = network.path().join("firewalls").join(label);
        fs::create_dir_all(&directory)?;
        let operations = free_port();
        let text = format!(
            "{configuration}\noperations.address = \"127.0.0.1:{operations}\"\n\
             artemisReconnectionIntervalMin = 200, artemisReconnectionIntervalMax = 500\n"
        );
        fs::write(directory.join("firewall.conf"), text)?;
        let mut command = quorate();
        command
            .args(["firewall", "--base-directory"])
            .arg(&directory);
        Ok(Self {
            label,
            directory,
            operations,
            command,
            child: None,
        })
    }

    fn spawn(&mut self) -> Result<()> {
        let output = File::options()
            .create(true)
            .append(true)
            .open(self.directory.join("console.log"))?;
        let child = self
            .command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    /// Kills the process with SIGKILL.
    fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        if let Some(child) = &self.child {
            kill_process(Pid::from_child(child), signal)?;
        }
        Ok(())
    }

    /// Waits until the firewall reports that it is ready for peers.
    async fn ready(&self) -> Result<()> {
        let what = format!("{} is ready", self.label);
        let result = until(&what, TIMEOUT, async || {
            Ok(match get(self.operations, "/readyz").await {
                Ok((200, _)) => Ok(()),
                Ok((_, body)) => Err(body),
                Err(error) => Err(error.to_string()),
            })
        });
        let console = || fs::read_to_string(self.directory.join("console.log"));
        result
            .await
            .with_context(|| console().unwrap_or_default())
            .map(drop)
    }

    /// Returns the contents of all log files, including the audit log.
    fn logs(&self) -> String {
        let files = fs::read_dir(self.directory.join("logs"))
            .into_iter()
            .flatten();
        files
            .flatten()
            .map(|file| fs::read_to_string(file.path()).unwrap_or_default())
            .collect()
    }
}

/// Generates the key stores of an internal link with `quorate firewall`.
pub(crate) fn generate_keys(kind: &str, dir: &Path, password: &Path) -> Result<()> {
    let mut command = quorate();
    command
        .args(["firewall", kind, "--directory"])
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
async fn payments_survive_firewall_kills_on_sqlite() -> Result<()> {
    kills(Engine::Sqlite, tier::scale(0, 100)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: the same faults as the test on SQLite"]
async fn payments_survive_firewall_kills_on_postgres() -> Result<()> {
    kills(Engine::Postgres, 50).await
}

/// A running network of two parties behind firewalls and a notary without a firewall.
struct FirewalledNetwork {
    // Dropped in this order.
    firewalls: Vec<Firewall>,
    network: Network,
    _keys: tempfile::TempDir,
}

async fn start_network(engine: Engine) -> Result<FirewalledNetwork> {
    let keys = tempfile::tempdir()?;
    let password = keys.path().join("password");
    fs::write(&password, format!("{PASSWORD}\n"))?;
    let (artemis, tunnel) = (keys.path().join("artemis"), keys.path().join("tunnel"));
    let float_ports_a = [free_port()];
    let float_ports_b = [free_port(), free_port()];
    let plans = [
        NodePlan::single("Notary"),
        NodePlan {
            firewall: Some((float_ports_a.to_vec(), "externalBridge = true".to_owned())),
            ..NodePlan::single("PartyA")
        },
        NodePlan {
            firewall: Some((
                float_ports_b.to_vec(),
                format!(
                    "externalBridge = true, messagingServerSslConfiguration {{ {} }}",
                    key_store_config(&artemis, "artemis")
                ),
            )),
            ..NodePlan::single("PartyB")
        },
    ];
    let mut network = Network::new(engine, &plans).await?;
    for (kind, dir) in [
        ("generate-internal-artemis-ssl-keystores", &artemis),
        ("generate-internal-tunnel-ssl-keystores", &tunnel),
    ] {
        generate_keys(kind, dir, &password)?;
    }
    network.start().await?;

    let node_a = network.machine("PartyA");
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
    let node_b = network.machine("PartyB").ports.p2p;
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
        let (_, version) = get(firewall.operations, "/version").await?;
        let version: serde_json::Value = serde_json::from_str(&version)?;
        assert_eq!(version["CommitSHA"], quorate_cli::REVISION);
    }
    Ok(FirewalledNetwork {
        firewalls,
        network,
        _keys: keys,
    })
}

fn payer(network: &mut Network, payer: &str, payee: &str, prefix: &'static str) -> Result<Payer> {
    Ok(Payer {
        client: network.client(payer)?,
        recipient: network.machine(payee).name.clone(),
        prefix,
    })
}

/// Kills every process once, and then random ones until each party has made `payments`.
async fn kills(engine: Engine, payments: u64) -> Result<()> {
    let _machine = machine::shared();
    let mut rng = tier::rng();
    let (in_flight, coins) = tier::scale((2, 4), (6, 30));
    let pause = Duration::from_millis(tier::scale(200, 1));
    let FirewalledNetwork {
        mut firewalls,
        mut network,
        _keys,
    } = start_network(engine).await?;
    let a = payer(&mut network, "PartyA", "PartyB", "from-a")?;
    let b = payer(&mut network, "PartyB", "PartyA", "from-b")?;
    issue(&a.client, coins, COIN_VALUE).await?;
    issue(&b.client, coins, COIN_VALUE).await?;

    let started = Instant::now();
    let loads = [
        Load::at_rate(a.clone(), in_flight, pause),
        Load::at_rate(b.clone(), in_flight, pause),
    ];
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
            sleep(rng.random_range(KILL_INTERVAL.0..=KILL_INTERVAL.1)).await;
        }
        let victim = choose_victim(&mut rng, kills, victims);
        let downtime = rng.random_range(DOWNTIME.0..=DOWNTIME.1);
        match firewalls.get_mut(victim) {
            Some(firewall) => {
                firewall.kill()?;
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
                let node = network.machine("PartyB");
                node.kill()?;
                sleep(downtime).await;
                node.spawn()?;
                node.wait_until_active().await?;
            }
        }
        kills += 1;
    }
    let [load_a, load_b] = loads;
    let (settled_a, settled_b) = (load_a.stop().await?, load_b.stop().await?);
    println!(
        "{} payments through firewalls on {engine:?} in {}, under {kills} kills",
        settled_a.len() + settled_b.len(),
        millis(started.elapsed())
    );
    a.verify_results(&settled_a).await?;
    b.verify_results(&settled_b).await?;
    ledger_dump::wait_until_idle(&network).await?;
    let worth = coins as i64 * COIN_VALUE;
    ledger_dump::reconcile(
        &network,
        &[("PartyA", worth), ("PartyB", worth)],
        &[
            ("PartyA", "PartyB", &settled_a),
            ("PartyB", "PartyA", &settled_b),
        ],
    )
    .await?;

    // A float writes nothing but logs in the DMZ, and the logs name the peers that connected.
    for float in firewalls
        .iter()
        .filter(|firewall| firewall.label.starts_with("float"))
    {
        let mut names: Vec<_> = fs::read_dir(&float.directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<Result<_>>()?;
        names.sort();
        ensure!(
            names == ["console.log", "firewall.conf", "logs"],
            "{} has {names:?}",
            float.label
        );
        let logs = float.logs();
        for expected in ["\"event\":\"connected\"", "O=PartyA, L=London, C=GB"] {
            ensure!(logs.contains(expected), "{} has no {expected}", float.label);
        }
        ensure!(
            !logs.contains("ERROR"),
            "{} logged errors:\n{logs}",
            float.label
        );
    }
    firewalls.clear();
    network.finish().await
}

/// Timeout for a payment while a float or bridge hangs. Detection takes ten seconds of missed
/// heartbeats on each of two links.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(45);

#[tokio::test(flavor = "multi_thread")]
async fn hung_bridge_or_float_fails_over() -> Result<()> {
    let _machine = machine::shared();
    let FirewalledNetwork {
        mut firewalls,
        mut network,
        _keys,
    } = start_network(Engine::Sqlite).await?;
    let a = payer(&mut network, "PartyA", "PartyB", "from-a")?;
    issue(&a.client, 1, COIN_VALUE).await?;
    let mut settled = vec![a.pay(0, 100).await?];
    // Each round takes ten seconds or more, so the default tier stops a float and a bridge
    // together.
    let rounds: &[&[&str]] = tier::scale(
        &[&["float-1", "bridge-1"]],
        &[&["float-1"], &["bridge-1"], &["float-2"], &["bridge-2"]],
    );
    for (number, labels) in (1..).zip(rounds) {
        let signal = |signal| {
            let mut victims = firewalls
                .iter()
                .filter(|process| labels.contains(&process.label));
            victims.try_for_each(|victim| victim.signal(signal))
        };
        signal(Signal::STOP)?;
        let paid = timeout(FAILOVER_TIMEOUT, a.pay(number, 100)).await;
        signal(Signal::CONT)?;
        let paid = paid.with_context(|| format!("no payment with {labels:?} stopped"))??;
        println!(
            "with {labels:?} stopped, a payment takes {}",
            millis(paid.elapsed)
        );
        settled.push(paid);
        for firewall in &firewalls {
            firewall.ready().await?;
        }
    }
    ledger_dump::wait_until_idle(&network).await?;
    let issued = [("PartyA", COIN_VALUE)];
    ledger_dump::reconcile(&network, &issued, &[("PartyA", "PartyB", &settled)]).await?;
    firewalls.clear();
    network.finish().await
}
