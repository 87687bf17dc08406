//! Tests failover between the workers of a notary, with a flow timeout that never expires.

use quorate_rpc::api::FlowState;
use quorate_rpc::{Client, RunningFlow};
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::proxy::Proxy;

use crate::ledger_recovery::wait_until_idle;
use crate::world::*;

const WORKERS: [&str; 2] = ["First", "Second"];

/// Starts a payment, and pauses it. Both parties have made their deposits when this returns, and the
/// flow's next step is its request to the notary.
async fn pause_before_notarisation(payer: &Client, payee: &Client) -> RunningFlow {
    wait_until_idle([payer, payee]).await;
    payee.set_flows_draining_mode(true).await.unwrap();
    let flow = start_flow(payer, "cash.Payment", payment("1", "PartyB")).await;
    until("the payment is offered", async || {
        let status = flow.status().await.unwrap();
        status.state == FlowState::Suspended
            && status.waiting_for.is_some_and(|it| it.contains("PartyB"))
    })
    .await;
    assert!(payer.pause_flow(flow.id().clone()).await.unwrap());
    until("it is paused", async || flow.status().await.unwrap().state == FlowState::Paused).await;
    payee.set_flows_draining_mode(false).await.unwrap();
    until("the payee has accepted it", async || {
        format!("{:?}", payee.flows().await.unwrap()).contains("Waiting for the notarised")
    })
    .await;
    flow
}

async fn pay_while_workers_are_silent(validating: bool) {
    let shared = tempfile::tempdir().unwrap();
    let mut specs = vec![node_spec("PartyA").with("flowTimeout.timeout = 1h"), node_spec("PartyB")];
    let proxies = WORKERS.map(|worker| {
        let port = free_port();
        let proxy = Proxy::start(port).unwrap();
        specs.push(node_spec(worker).with(&format!(
            r#"p2pAddress = "127.0.0.1:{}", messagingServerAddress = "127.0.0.1:{port}"
               notary {{ validating = {validating}, serviceLegalName = "{}"
                 jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/spent.db" }}"#,
            proxy.port(),
            name("Service"),
            shared.path().display()
        )));
        proxy
    });
    let world = TestNetwork::new(specs).await;
    let [a, b, first] = world.start_all(["PartyA", "PartyB", "First"]).await;
    let second = world.start("Second").await;
    let client = a.client().await;
    let payee = b.client().await;
    issue(&client, "10").await;

    // The flow chooses a worker at random, so silence both until it has chosen.
    let flow = pause_before_notarisation(&client, &payee).await;
    proxies.iter().for_each(Proxy::silence);
    assert!(client.retry_flow(flow.id().clone()).await.unwrap());
    let chosen = until("a request is queued", async || {
        let queues = client.diagnostics().await.unwrap().queues;
        WORKERS.iter().position(|worker| {
            let mut queues = queues.iter();
            queues.any(|queue| queue.peer == name(worker) && queue.queued > 0)
        })
    })
    .await;
    proxies[1 - chosen].resume();
    flow.result(TIMEOUT).await.unwrap();

    // The next flow chooses the only worker that has responded, and then has to return to the other.
    let flow = pause_before_notarisation(&client, &payee).await;
    proxies[1 - chosen].silence();
    assert!(client.retry_flow(flow.id().clone()).await.unwrap());
    proxies[chosen].resume();
    flow.result(TIMEOUT).await.unwrap();
    assert_eq!(balance(&client).await, 800);
    proxies[1 - chosen].resume();
    stop_all([a, b, first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_fail_over_from_silent_worker() {
    pay_while_workers_are_silent(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `payments_fail_over_from_silent_worker`"]
async fn payments_fail_over_from_silent_validating_worker() {
    pay_while_workers_are_silent(true).await;
}
