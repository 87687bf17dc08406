//! HAProxy, configured as in `deploy/haproxy`, in front of the two instances of PartyB. Peers and
//! clients know only the proxy's address and must reach the active instance.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_rpc::Client;
use quorate_testkit::ports::free_port;
use quorate_testkit::{machine, tier};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::faults::support::network::{Engine, Network, NodePlan, Ports, client_for, get, run};
use crate::faults::support::payments::{Payer, issue};
use crate::faults::support::{TIMEOUT, millis, until};

/// Debian's installation path, which is not on every user's `PATH`.
const HAPROXY_PATH: &str = "/usr/sbin/haproxy";
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for traffic to reach the new active instance after the previous one on the same host
/// has exited. Covers the takeover, two failed probes, one successful probe and client
/// reconnection.
const FAILOVER_LIMIT: Duration = Duration::from_secs(5);

struct HaProxy(Child);

impl Drop for HaProxy {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl HaProxy {
    fn start(network: &Network, front: &Ports) -> Result<Self> {
        let config_file =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/haproxy/quorate.cfg");
        ensure!(
            Path::new(HAPROXY_PATH).exists(),
            "{HAPROXY_PATH} is missing; scripts/prepare test installs it (Debian: apt-get install haproxy)"
        );
        let mut command = Command::new(HAPROXY_PATH);
        for (number, machine) in network.machines_of("PartyB").enumerate() {
            let number = number + 1;
            let ports = &machine.ports;
            command
                .env(format!("NODE{number}"), "127.0.0.1")
                .env(format!("NODE{number}_P2P_PORT"), ports.p2p.to_string())
                .env(format!("NODE{number}_RPC_PORT"), ports.rpc.to_string())
                .env(format!("NODE{number}_WEB_PORT"), ports.web.to_string());
        }
        for (name, port) in [
            ("P2P_BIND", front.p2p),
            ("RPC_BIND", front.rpc),
            ("WEB_BIND", front.web),
        ] {
            command.env(name, format!("127.0.0.1:{port}"));
        }
        command.env("PROBE_INTERVAL", haproxy_duration(PROBE_INTERVAL));
        let check_output = run(command.args(["-c", "-f"]).arg(&config_file))?;
        ensure!(
            !check_output.contains("WARNING"),
            "HAProxy warns of its configuration: {check_output}"
        );

        let mut command = with_environment_of(&command);
        let output = File::create(network.path().join("haproxy.log"))?;
        let child = command
            .args(["-db", "-f"])
            .arg(&config_file)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        Ok(Self(child))
    }
}

fn haproxy_duration(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}

fn with_environment_of(other: &Command) -> Command {
    let mut command = Command::new(other.get_program());
    for (name, value) in other.get_envs() {
        command.env(name, value.unwrap_or_default());
    }
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn haproxy_routes_to_active_instance() -> Result<()> {
    let _machine = machine::exclusive();
    // The test is exclusive, so the default tier keeps it short.
    let signals: &[Signal] = tier::scale(
        &[Signal::KILL, Signal::TERM],
        &[Signal::KILL, Signal::TERM, Signal::KILL],
    );
    let front = Ports {
        p2p: free_port(),
        rpc: free_port(),
        web: free_port(),
        operations: 0,
    };
    let behind = NodePlan {
        front: Some(front.p2p),
        ..NodePlan::hot_cold("PartyB", &["", ""])
    };
    let plan = [
        NodePlan::single("Notary"),
        NodePlan::single("PartyA"),
        behind,
    ];
    let mut network = Network::new(Engine::Sqlite, &plan).await?;
    network.start().await?;
    let _proxy = HaProxy::start(&network, &front)?;
    let a = Payer {
        client: network.client("PartyA")?,
        recipient: network.machine("PartyB").name.clone(),
        prefix: "from A",
    };
    let b = Payer {
        client: client_for([format!("127.0.0.1:{}", front.rpc)])?,
        recipient: network.machine("PartyA").name.clone(),
        prefix: "from B",
    };
    issue(&a.client, 2, 100_000).await?;
    issue(&b.client, 2, 100_000).await?;

    let mut number = 0;
    let (mut hot, mut cold) = ("PartyB/1", "PartyB/2");
    for &signal in signals {
        number += 1;
        check_frontends(&mut network, &front, &b.client, hot).await?;
        a.pay(number, 100).await?;
        b.pay(number, 100).await?;
        check_quiet(&mut network).await?;

        network.machine(hot).signal(signal)?;
        let signalled_at = Instant::now();
        number += 1;
        let (to_b, from_b) = tokio::join!(a.pay(number, 100), b.pay(number, 100));
        let (to_b, from_b) = (to_b?, from_b?);
        println!(
            "{signal:?} to {hot}: a payment to PartyB was settled after {}, one by PartyB after {}",
            millis(to_b.elapsed),
            millis(from_b.elapsed)
        );
        ensure!(
            signalled_at.elapsed() <= FAILOVER_LIMIT,
            "traffic came back after {:?}",
            signalled_at.elapsed()
        );
        network.machine(hot).wait_for_exit().await?;
        check_frontends(&mut network, &front, &b.client, cold).await?;
        network.machine(hot).spawn()?;
        network.machine(hot).wait_for_role("standby").await?;
        std::mem::swap(&mut hot, &mut cold);
    }
    network.finish().await
}

/// Checks that the web and RPC frontends route to the active instance.
async fn check_frontends(
    network: &mut Network,
    front: &Ports,
    client: &Client,
    hot: &str,
) -> Result<()> {
    let expected = network.machine(hot).instance.clone();
    until("the web front", TIMEOUT, async || {
        Ok(match get(front.web, "/").await {
            Ok((200, _)) => Ok(()),
            other => Err(format!("{other:?}")),
        })
    })
    .await?;
    let instance = client.diagnostics().await?.instance;
    ensure!(
        instance == expected,
        "the RPC front leads to {instance}, not to {expected}"
    );
    Ok(())
}

/// Checks that HAProxy's probes cause no log lines on an idle node.
async fn check_quiet(network: &mut Network) -> Result<()> {
    // Poll, because the last payment may still be finishing.
    let mut lines = Vec::new();
    until("silence", TIMEOUT, async || {
        let before: Vec<_> = network
            .machines_of("PartyB")
            .map(|machine| machine.log().lines().count())
            .collect();
        sleep(PROBE_INTERVAL * tier::scale(4, 20)).await;
        lines = network
            .machines_of("PartyB")
            .map(|machine| machine.log().lines().count())
            .collect();
        Ok(if lines == before {
            Ok(())
        } else {
            let tails: Vec<_> = network
                .machines_of("PartyB")
                .map(crate::faults::support::network::Machine::tail)
                .collect();
            Err(tails.join("\n"))
        })
    })
    .await
    .context("the nodes' logs are not quiet under probes")?;
    if lines.is_empty() {
        bail!("PartyB has no machines");
    }
    Ok(())
}
