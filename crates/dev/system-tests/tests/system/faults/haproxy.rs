//! HAProxy, configured as in `deploy/haproxy`, in front of the two instances of PartyB. Peers and
//! clients know only the proxy's address and must reach the active instance.

use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::http;
use quorate_devtools::local_network::{Engine, LocalNode, Ports, client_options, haproxy, run};
use quorate_rpc::Client;
use quorate_testkit::poll::within;
use quorate_testkit::{machine, tier};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::faults::support::network::{Network, party_b_pair, with_peers};
use crate::faults::support::payments::Payer;
use crate::faults::support::{TIMEOUT, millis};

/// Time limit for traffic to reach the new active instance after the previous one on the same host
/// has exited. Covers the takeover, two failed probes, one successful probe and client
/// reconnection.
const FAILOVER_LIMIT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn haproxy_routes_to_active_instance() -> Result<()> {
    let _machine = machine::exclusive();
    let front = Ports::free();
    let plan = with_peers(party_b_pair().behind(&[front.p2p]));
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let report = run(haproxy::command(&network, "PartyB", &front)?.arg("-c"))?;
    ensure!(!report.contains("WARNING"), "HAProxy warns of its configuration: {report}");
    let _proxy = haproxy::start(&network, "PartyB", &front).await?;
    let a = Payer::new(&network, "PartyA", "PartyB", 2).await?;
    let client = Client::new(client_options(&[front.rpc]))?;
    let b = Payer::with_client(client, &network, "PartyB", "PartyA", 2).await?;

    let mut number = 0;
    let mut hot = "PartyB-1";
    let mut cold = "PartyB-2";
    for signal in [Signal::KILL, Signal::TERM, Signal::KILL] {
        number += 1;
        check_frontends(&mut network, &front, &b.client, hot).await?;
        a.pay(number, 100).await?;
        b.pay(number, 100).await?;
        check_quiet(&network).await?;

        network.node(hot).signal(signal)?;
        let signalled_at = Instant::now();
        number += 1;
        let (to_b, from_b) = tokio::join!(a.pay(number, 100), b.pay(number, 100));
        let to_b = to_b?;
        let from_b = from_b?;
        println!(
            "{signal:?} to {hot}: a payment to PartyB was settled after {}, one by PartyB after {}",
            millis(to_b.elapsed),
            millis(from_b.elapsed)
        );
        let gap = signalled_at.elapsed();
        ensure!(gap <= FAILOVER_LIMIT, "traffic came back after {gap:?}");
        network.node(hot).wait_for_exit().await?;
        check_frontends(&mut network, &front, &b.client, cold).await?;
        network.node(hot).spawn()?;
        network.node(hot).wait_for_role("standby").await?;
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
    let expected = network.node(hot).instance_name();
    within(TIMEOUT, "the web frontend responds", async || {
        let (status, body) = http::get(front.web, "/").await?;
        ensure!(status == 200, "{status}: {body}");
        Ok(())
    })
    .await?;
    let instance = client.diagnostics().await?.instance;
    ensure!(instance == expected, "the RPC front leads to {instance}, not to {expected}");
    Ok(())
}

/// Checks that HAProxy's probes cause no log lines on an idle node.
async fn check_quiet(network: &Network) -> Result<()> {
    let logs = || Vec::from_iter(network.instances("PartyB").map(LocalNode::log));
    ensure!(!logs().is_empty(), "PartyB has no instances");
    // Poll, because the last payment may still be finishing.
    let quiet = within(TIMEOUT, "the logs are quiet under probes", async || {
        let before = logs();
        sleep(haproxy::PROBE_INTERVAL * tier::scale(4, 20)).await;
        logs() == before
    });
    Ok(quiet.await?)
}
