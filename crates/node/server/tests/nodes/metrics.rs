//! Tests the node's metrics and the Grafana dashboard that uses them.

use quorate_testkit::grafana;
use quorate_testkit::poll::until;

use crate::world::*;

const DASHBOARD: &str = include_str!(concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../../deploy/grafana/quorate-nodes.json"
));

async fn metrics(node: &ActiveNode) -> String {
    let (status, text) = http(node.operations, "GET", "/metrics", None, "").await;
    assert_eq!(status, 200, "{text}");
    text
}

/// Returns the value of `metric` (including any labels), or `None` if the node does not export it.
async fn metric_value(node: &ActiveNode, metric: &str) -> Option<f64> {
    let text = metrics(node).await;
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '))?;
    Some(value.parse().unwrap())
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
    for metric in [
        "quorate_flows_finished_total",
        "quorate_flows_success_total",
    ] {
        assert_eq!(metric_value(&b, metric).await, Some(1.0), "{metric}");
    }

    let exported = metrics(&a).await + &metrics(&notary).await;
    for name in grafana::queried_metrics(DASHBOARD) {
        assert!(exported.contains(&format!("# TYPE {name} ")), "{name}");
    }
    stop_all([a, b, notary]).await;
}
