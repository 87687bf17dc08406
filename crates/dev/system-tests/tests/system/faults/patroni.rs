//! Patroni replaces a dead primary while payments run. No process exits and no payment is lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{DatabaseLocation, Engine, NodeSpec};
use quorate_testkit::machine;
use quorate_testkit::postgres::{PatroniCluster, multi_host_url};
use tokio::task::block_in_place;
use tokio::time::Instant;

use crate::faults::support::consistency::audit;
use crate::faults::support::millis;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};

const IN_FLIGHT: usize = 3;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs Patroni and etcd"]
async fn payments_survive_patroni_failover() -> Result<()> {
    let _machine = machine::shared();
    let cluster = block_in_place(PatroniCluster::start)?;
    let [first, second] = &cluster.members;
    let mut nodes = Vec::new();
    for name in ["Notary", "PartyA", "PartyB"] {
        first.create_database(name)?;
        let url = multi_host_url(&[first.port(), second.port()], name);
        let setting = format!("dataSourceProperties.dataSource.url = \"{url}\"");
        nodes.push(NodeSpec::single(name).with_config(&setting));
    }
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", 2 * IN_FLIGHT).await?;
    let load = Load::at_rate(payer.clone(), IN_FLIGHT, Duration::from_millis(100));
    load.wait_for_payments(5).await?;

    block_in_place(|| cluster.fail_over())?;
    let promoted_at = Instant::now();
    load.wait_for_payments(IN_FLIGHT as u64 + 1).await?;
    println!("payments resumed after {}", millis(promoted_at.elapsed()));

    let settled = load.stop().await?;
    for node in &mut network.nodes {
        ensure!(node.is_running()?, "{} has exited", node.label);
        node.database = DatabaseLocation::Postgres {
            server: Arc::clone(second),
            database: node.organisation.to_owned(),
        };
    }
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}
