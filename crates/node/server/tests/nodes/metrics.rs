//! What nodes measure, and the board that shows it.

use quorate_testkit::grafana;

use crate::world::*;

const BOARD: &str = include_str!(concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../../deploy/grafana/quorate-nodes.json"
));

async fn metrics(node: &Running) -> String {
    let (status, text) = http(node.operations, "GET", "/metrics", None, "").await;
    assert_eq!(status, 200, "{text}");
    text
}

/// A metric, with its labels if it has any; `None` if nothing has been measured.
async fn measured(node: &Running, metric: &str) -> Option<f64> {
    let text = metrics(node).await;
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '))?;
    Some(value.parse().unwrap())
}

/// A payment to somebody who is away at first.
#[tokio::test(flavor = "multi_thread")]
async fn flows_and_messages_are_measured_on_both_sides() {
    let world = World::new(three()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "2").await;
    let paying = client
        .start_flow("cash.Payment", payment("2", "PartyB"))
        .await
        .unwrap();
    let to_b = async |what: &str| {
        let peer = name("PartyB");
        measured(
            &a,
            &format!("quorate_p2p_outbound_{what}{{peer=\"{peer}\"}}"),
        )
        .await
    };
    eventually("a message waits for the peer", || async {
        to_b("queue_length").await > Some(0.0)
            && to_b("first_message_age_seconds").await > Some(0.0)
    })
    .await;
    assert_eq!(to_b("connected").await, Some(0.0));

    let b = world.start("PartyB").await;
    paying.result(PATIENCE).await.unwrap();
    // The gauges are sampled once a second, so an empty queue may be a sample from before the last message was queued.
    eventually("the peer has accepted everything", || async {
        to_b("queue_length").await == Some(0.0)
            && to_b("connected").await == Some(1.0)
            && to_b("first_message_age_seconds").await == Some(0.0)
    })
    .await;
    assert!(measured(&a, "quorate_p2p_send_seconds_count").await > Some(0.0));

    // PartyB has started nothing: what has ended there is the flow that answers.
    let duration =
        r#"quorate_flows_duration_seconds_count{class="cash.Payment",outcome="success"}"#;
    eventually("the flow that answers has ended", || async {
        measured(&b, duration).await == Some(1.0)
    })
    .await;
    for metric in [
        "quorate_flows_finished_total",
        "quorate_flows_success_total",
    ] {
        assert_eq!(measured(&b, metric).await, Some(1.0), "{metric}");
    }

    let there = metrics(&a).await + &metrics(&notary).await;
    for name in grafana::metrics_of(BOARD) {
        assert!(there.contains(&format!("# TYPE {name} ")), "{name}");
    }
    for node in [a, b, notary] {
        node.stop().await;
    }
}
