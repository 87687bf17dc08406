//! Two parties pay each other through two RabbitMQ brokers that are killed and wiped. Both parties
//! share the brokers and two bridges. PartyB runs hot-hot, and its instances are frozen in turn.
//! Only the nodes use TLS to the brokers.

use std::fs;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, Mode, NodeSpec, read_logs};
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::proxy::Proxy;
use quorate_testkit::rabbitmq::{self, RabbitMq};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::faults::firewall::{Firewall, PASSWORD, generate_keys, key_store_config};
use crate::faults::instances::{recover, settle};
use crate::faults::support::consistency::audit;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{TIMEOUT, ensure_contains, millis};

const IN_FLIGHT: usize = 2;

/// Waits until each party has completed payments that it started after this call.
async fn wait_for_progress(loads: &[Load], after: &str) -> Result<()> {
    let started = Instant::now();
    for load in loads {
        load.wait_for_payments(2 * IN_FLIGHT as u64).await?;
    }
    println!("payments flow {} after {after}", millis(started.elapsed()));
    Ok(())
}

async fn wait_until_cut_off(node: &LocalNode) -> Result<()> {
    let unhealthy = within(TIMEOUT, "the instance is unhealthy", async || {
        let (status, body) = node.get("/healthz").await?;
        ensure!(status != 200, "{body}");
        ensure_contains(&body, &["none of the message brokers"])
    });
    Ok(unhealthy.await?)
}

async fn wait_for_partitions(node: &LocalNode, count: u64) -> Result<()> {
    let adopted = within(TIMEOUT, "the partitions have moved", async || {
        let (_, report) = node.readiness().await?;
        ensure!(report["partitions"] == count, "{report}");
        Ok(())
    });
    Ok(adopted.await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs RabbitMQ"]
async fn payments_survive_killed_and_wiped_brokers() -> Result<()> {
    let _machine = machine::exclusive();
    let mut brokers = [RabbitMq::new()?, RabbitMq::new()?];
    brokers.iter_mut().try_for_each(RabbitMq::spawn)?;
    let keys = tempfile::tempdir()?;
    let password = keys.path().join("password");
    let trusted = keys.path().join("broker.pem");
    fs::write(&password, PASSWORD)?;
    fs::write(&trusted, brokers[0].certificate()? + &brokers[1].certificate()?)?;
    let link = keys.path().join("artemis");
    generate_keys("node", &link, &password)?;
    let link = key_store_config(&link, "artemis");
    let user = rabbitmq::USER;
    let secret = rabbitmq::PASSWORD;
    let login = format!("userName = {user}, password = \"{secret}\"");

    let floats = [free_port(), free_port()];
    let party_b = NodeSpec::in_mode("PartyB", Mode::HotHot, 2).with_default_intervals();
    let nodes = [
        NodeSpec::single("Notary"),
        NodeSpec::single("PartyA").behind(&floats[..1]),
        party_b.behind(&floats[1..]),
    ];
    let mut network = Network::new(Engine::Sqlite, &nodes)?;
    let proxies = [Proxy::start(brokers[0].tls_port)?, Proxy::start(brokers[1].tls_port)?];
    let shared_proxy = Proxy::start(brokers[0].tls_port)?;
    for label in ["PartyA", "PartyB-1", "PartyB-2"] {
        let [first, second] = match label {
            "PartyB-1" => proxies.each_ref().map(Proxy::port),
            _ => [shared_proxy.port(), brokers[1].tls_port],
        };
        let node = network.node(label);
        node.configure(&format!(
            "{}\nmessagingServerExternal = true, messagingServerAddress = \"127.0.0.1:{first}\"\n\
             enterpriseConfiguration {{ externalBridge = true\n\
             messagingServerBackupAddresses = [ \"127.0.0.1:{second}\" ]\n\
             messagingServerSslConfiguration {{ {link} }}\n\
             externalBroker {{ {login}, trustedCertificates = {trusted:?} }} }}",
            node.configuration
        ))?;
    }
    let mut bridges = Vec::new();
    for (label, port) in ["bridge-1", "bridge-2"].into_iter().zip(floats) {
        let text = format!(
            "firewallMode = SenderReceiver, inboundConfig.listeningAddress = \"127.0.0.1:{port}\"\n\
             outboundConfig {{ artemisBrokerAddress = \"127.0.0.1:{}\"\n\
             alternateArtemisBrokerAddresses = [ \"127.0.0.1:{}\" ]\n\
             artemisSSLConfiguration {{ {link} }}, externalBroker {{ {login} }} }}",
            brokers[0].port, brokers[1].port,
        );
        bridges.push(Firewall::configure(&network, label, &text)?);
    }
    brokers.iter().try_for_each(RabbitMq::wait_until_ready)?;
    bridges.iter_mut().try_for_each(Firewall::spawn)?;
    network.start().await?;
    for bridge in &bridges {
        bridge.ready().await?;
    }
    let p2p = network.node("PartyA").ports.p2p;
    ensure!(TcpStream::connect(("127.0.0.1", p2p)).is_err());

    let a = Payer::new(&network, "PartyA", "PartyB", 8).await?;
    let b = Payer::new(&network, "PartyB", "PartyA", 8).await?;
    let pause = Duration::from_millis(100);
    let loads = [&a, &b].map(|payer| Load::at_rate(payer.clone(), IN_FLIGHT, pause));
    wait_for_progress(&loads, "the start").await?;

    for label in ["PartyB-1", "PartyB-2"] {
        recover(&mut network, "PartyB").await?;
        settle(&loads).await?;
        let usual = millis(settle(&loads).await?);
        network.node(label).signal(Signal::STOP)?;
        let slowest = millis(settle(&loads).await?);
        println!("freeze of {label}: the slowest payment took {slowest} instead of {usual}");
        network.node(label).signal(Signal::CONT)?;
    }
    recover(&mut network, "PartyB").await?;

    proxies.iter().for_each(Proxy::silence);
    wait_until_cut_off(network.node("PartyB-1")).await?;
    wait_for_partitions(network.node("PartyB-2"), 64).await?;
    wait_for_progress(&loads, "a takeover from an instance without a broker").await?;
    proxies.iter().for_each(Proxy::resume);
    network.node("PartyB-1").wait_until_active().await?;

    brokers[0].kill_and_wipe()?;
    wait_for_progress(&loads, "killing the first broker").await?;
    // RabbitMQ can take longer to start than a payment may take. It therefore restarts before the
    // outage of both brokers, and stays unreachable for the nodes until that outage ends.
    let paths_to_first = [&proxies[0], &shared_proxy];
    paths_to_first.into_iter().for_each(Proxy::cut);
    brokers[0].spawn()?;
    brokers[0].wait_until_ready()?;
    brokers[1].kill();
    wait_until_cut_off(network.node("PartyA")).await?;
    paths_to_first.into_iter().for_each(Proxy::resume);
    wait_for_progress(&loads, "resuming on the wiped broker").await?;

    let [load_a, load_b] = loads;
    let settled_a = load_a.stop().await?;
    let settled_b = load_b.stop().await?;
    println!("{} payments", settled_a.len() + settled_b.len());
    audit(&network, &[(&a, &settled_a), (&b, &settled_b)]).await?;
    let logs = network.node("PartyA").log() + &read_logs(&bridges[0].directory);
    ensure!(logs.contains("cannot use the broker") && !logs.contains(secret));
    bridges.clear();
    network.finish().await
}
