//! Two instances of the network services on PostgreSQL, behind HAProxy, are killed and suspended.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use quorate_devtools::http;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_devtools::process::Process;
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{self, Postgres};
use rustix::process::Signal;

use super::support::{Operator, Traffic, form_network, unregistered, wait_for_members};
use crate::faults::support::TIMEOUT;
use crate::faults::support::network::Network;

/// Returns an HAProxy command that sends consecutive requests to different instances.
fn balancer_command(network: &Network, port: u16, instances: [&Operator; 2]) -> Result<Command> {
    let mut text = format!(
        "listen services\n bind 127.0.0.1:{port}\n mode http\n balance roundrobin\n\
         option httpchk GET /readyz\n option redispatch 1\n\
         timeout connect 2s\n timeout check 2s\n timeout client 30s\n timeout server 30s\n\
         default-server check inter 200ms rise 1 fall 1 on-marked-down shutdown-sessions\n"
    );
    for instance in instances {
        let port = instance.port;
        let check = instance.operations_port;
        text += &format!("server s{port} 127.0.0.1:{port} port {check}\n");
    }
    let file = network.path().join("haproxy.cfg");
    fs::write(&file, text)?;
    let mut command = Command::new("/usr/sbin/haproxy");
    command.args(["-db", "-f"]).arg(file);
    Ok(command)
}

async fn wait_for_status(port: u16, expected: u16) -> Result<()> {
    let responds = within(TIMEOUT, "the balancer's status changes", async || {
        let (status, body) = http::get(port, "/network-map/my-hostname").await?;
        ensure!(status == expected, "{status} {body}");
        Ok(())
    });
    Ok(responds.await?)
}

/// Registers and starts `node`, and waits until all nodes know each other.
async fn admit(network: &mut Network, operator: &Operator, mut node: LocalNode) -> Result<()> {
    operator.register(&node).await?;
    node.start().await?;
    network.nodes.push(node);
    wait_for_members(network, network.nodes.len()).await
}

/// Kills and restarts a node, which must then take part in payments.
async fn restart(node: &mut LocalNode, traffic: &Traffic) -> Result<()> {
    traffic.wait_for_progress().await?;
    node.kill()?;
    let elapsed = node.start().await?;
    println!("{} started in {elapsed:?}", node.label);
    traffic.wait_for_progress().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs five nodes and two instances of the network services"]
async fn network_survives_the_loss_of_one_and_all_instances() -> Result<()> {
    let _machine = machine::shared();
    let port = free_port();
    let nodes = ["Notary", "PartyA", "PartyB", "Late", "Revoked"].map(NodeSpec::single);
    let mut network = unregistered(Engine::Sqlite, &nodes, &format!("http://127.0.0.1:{port}"))?;
    let revoked = network.nodes.remove(4);
    let late = network.nodes.remove(3);

    let server = Postgres::shared()?;
    server.create_database("network_services")?;
    let database = format!(
        "dataSourceProperties.dataSource {{ user = {}, \
         url = \"jdbc:postgresql://127.0.0.1:{}/network_services\" }}",
        postgres::USER,
        server.port()
    );
    let mut first = Operator::new(&network.path().join("services-1"), &database)?;
    let mut second = first.copy_to(&network.path().join("services-2"))?;
    tokio::try_join!(first.start(), second.start())?;
    let mut haproxy = balancer_command(&network, port, [&first, &second])?;
    let mut balancer = Process::new(network.path().join("haproxy.log"));
    balancer.spawn(&mut haproxy)?;
    wait_for_status(port, 200).await?;
    form_network(&mut network, &first).await?;
    let traffic = Traffic::start(&network).await?;

    first.process.kill()?;
    admit(&mut network, &second, late).await?;
    first.start().await?;
    second.process.signal(Signal::STOP)?;
    admit(&mut network, &first, revoked).await?;

    // With all instances down, requests get an error status, then no response, then no connection.
    first.process.kill()?;
    wait_for_status(port, 503).await?;
    restart(network.node("PartyA"), &traffic).await?;
    balancer.signal(Signal::STOP)?;
    restart(network.node("PartyB"), &traffic).await?;
    balancer.kill()?;
    restart(network.node("Notary"), &traffic).await?;
    wait_for_members(&network, 5).await?;

    // The resumed instance must serve the changes that it has missed.
    let name = network.nodes.remove(4).name.to_string();
    first.run(&["revoke", &name]).assert_success(&[]);
    second.process.signal(Signal::CONT)?;
    balancer.spawn(&mut haproxy)?;
    wait_for_members(&network, 4).await?;
    for node in &network.nodes {
        let (_, metrics) = node.get("/metrics").await?;
        let mut refused = metrics.lines().filter(|line| line.contains("reason=\"refused\""));
        ensure!(refused.all(|line| line.ends_with(" 0")), "{}", node.tail());
    }
    traffic.finish(network).await
}
