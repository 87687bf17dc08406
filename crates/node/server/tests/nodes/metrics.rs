//! Tests the node's metrics, and that those in the dashboard and the alert rules exist.

use quorate_testkit::monitoring::{NODE_FILES, queried_metrics};
use quorate_testkit::poll::until;

use crate::world::*;

/// Metrics that exist only with notary health checks, after a gap or in hot-hot. The tests in
/// `lifecycle`, `witnesses` and `modes` read the first three. Only the system test `slow_instance`
/// reads `quorate_p2p_unforwarded_total`.
const CONDITIONAL_METRICS: [&str; 4] = [
    "quorate_notary_check_healthy",
    "quorate_p2p_sequence_gaps_total",
    "quorate_p2p_forwarded_total",
    "quorate_p2p_unforwarded_total",
];

async fn metrics(node: &ActiveNode) -> String {
    let (status, text) = http(node.operations, "GET", "/metrics", None, "").await;
    assert_eq!(status, 200, "{text}");
    text
}

/// Returns the value of `metric` (including any labels), or `None` if the node does not export it.
pub(crate) async fn metric_value(node: &ActiveNode, metric: &str) -> Option<f64> {
    let text = metrics(node).await;
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '))?;
    Some(value.parse().unwrap())
}

/// Returns whether only the workers of a notary cluster export the metric `name`.
fn is_cluster_metric(name: &str) -> bool {
    name.starts_with("quorate_notary_log_")
        || matches!(name, "quorate_notary_serving" | "quorate_notary_clock_problem")
}

/// Checks that `worker` exports the queried metrics of a notary cluster.
pub(crate) async fn assert_cluster_metrics(worker: &ActiveNode) {
    let exported = metrics(worker).await;
    let queried = queried_metrics(NODE_FILES).into_iter();
    for name in queried.filter(|name| is_cluster_metric(name)) {
        assert!(exported.contains(&format!("# TYPE {name} ")), "{name}");
    }
}

/// The prefix of the metrics that exist only with a network map service.
const MAP_PREFIX: &str = "quorate_network_";

/// Checks that `node` exports the queried metrics of the network map.
pub(crate) async fn assert_map_metrics(node: &ActiveNode) {
    let exported = metrics(node).await;
    let queried = queried_metrics(NODE_FILES).into_iter();
    for name in queried.filter(|name| name.starts_with(MAP_PREFIX)) {
        assert!(exported.contains(&format!("# TYPE {name} ")), "{name}");
    }
}

/// The recipient of the payment is initially offline.
#[tokio::test(flavor = "multi_thread")]
async fn flows_and_messages_are_measured_on_both_sides() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "2").await;
    let paying = start_flow(&client, "cash.Payment", payment("2", "PartyB")).await;
    let to_b = async |suffix: &str| {
        let peer = name("PartyB");
        let metric = format!("quorate_p2p_outbound_{suffix}{{peer=\"{peer}\"}}");
        metric_value(&a, &metric).await
    };
    until("a message waits for the peer", async || {
        to_b("queue_length").await > Some(0.0)
            && to_b("first_message_age_seconds").await > Some(0.0)
    })
    .await;
    assert_eq!(to_b("connected").await, Some(0.0));

    let b = world.start("PartyB").await;
    paying.result(TIMEOUT).await.unwrap();
    // The gauges are sampled once a second, so an empty queue may be a sample from before the last
    // message was queued.
    until("the peer has accepted everything", async || {
        to_b("queue_length").await == Some(0.0)
            && to_b("connected").await == Some(1.0)
            && to_b("first_message_age_seconds").await == Some(0.0)
    })
    .await;
    assert!(metric_value(&a, "quorate_p2p_send_seconds_count").await > Some(0.0));

    // PartyB has started no flows, so its only finished flow is the responder.
    let duration =
        r#"quorate_flows_duration_seconds_count{class="cash.Payment",outcome="success"}"#;
    until("the responder flow has finished", async || {
        metric_value(&b, duration).await == Some(1.0)
    })
    .await;
    for metric in ["quorate_flows_finished_total", "quorate_flows_success_total"] {
        assert_eq!(metric_value(&b, metric).await, Some(1.0), "{metric}");
    }

    let exported = metrics(&a).await + &metrics(&notary).await;
    let queried = queried_metrics(NODE_FILES).into_iter();
    let queried = queried.filter(|name| !CONDITIONAL_METRICS.contains(&name.as_str()));
    for name in queried.filter(|name| !is_cluster_metric(name) && !name.starts_with(MAP_PREFIX)) {
        assert!(exported.contains(&format!("# TYPE {name} ")), "{name}");
    }
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_take_few_steps() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client = a.client().await;
    let payee = b.client().await;
    let steps =
        async |node: &ActiveNode| metric_value(node, "quorate_flows_checkpoints_total").await;
    run_ok(&client, "cash.IssueAndPay", payment("2", "PartyB")).await;
    until("the payment has arrived", async || {
        balance(&payee).await == 200 && steps(&b).await >= Some(2.0)
    })
    .await;
    // The first step commits the issuance as in flight, before its deposit.
    assert_eq!((steps(&a).await, steps(&b).await), (Some(4.0), Some(2.0)));

    // The commit of the first of four steps locks the coin. Only a selection that also searches for
    // dust, as the first one does, is a request of its own.
    issue(&client, "2").await;
    for total in [300, 400] {
        pay(&client, "1", "PartyB").await.unwrap();
        // Otherwise the payee may request this transaction as the next one's backchain.
        until("the payment has arrived", async || balance(&payee).await == total).await;
    }
    assert_eq!(steps(&a).await, Some(4.0 + 2.0 + 2.0 * 4.0));
    let selections = "quorate_flows_request_seconds_count{request=\"select\"}";
    assert_eq!(metric_value(&a, selections).await, Some(1.0));
    stop_all([a, b, notary]).await;
}
