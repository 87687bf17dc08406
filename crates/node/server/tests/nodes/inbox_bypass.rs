//! Tests which messages get an inbox row, and measures what the queues cost.

use futures::StreamExt;
use quorate_node_config::Mode;
use quorate_rpc::Client;
use quorate_testkit::poll::until;
use rstest::rstest;
use serde_json::json;

use crate::world::*;

const COUNT_INBOX_ROWS: &str = "CREATE TABLE inbox_rows AS SELECT 0 AS total;
    CREATE FUNCTION count_row() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN UPDATE inbox_rows SET total = total + 1; RETURN NULL; END';
    CREATE TRIGGER count_row AFTER INSERT ON inbox FOR EACH ROW EXECUTE FUNCTION count_row()";
const INBOX_ROWS: &str = "SELECT total FROM inbox_rows";
const COMMITS: &str = "SELECT SUM(commits) FROM commit_logs WHERE is_latest = 1";

async fn number(world: &TestNetwork, organisation: &str, sql: &str) -> u32 {
    let output = world.spawn_sql(organisation, sql).await.unwrap().unwrap();
    output.trim().parse().unwrap()
}

async fn wait_until_outboxes_are_empty(client: &Client) {
    until("the accepted messages are deleted", async || {
        let queues = client.diagnostics().await.unwrap().queues;
        queues.iter().all(|queue| queue.queued == 0)
    })
    .await;
}

#[rstest]
#[case::exclusive(node_spec("PartyB"))]
#[case::hot_hot(node_spec("PartyB").in_mode(Mode::HotHot))]
#[tokio::test(flavor = "multi_thread")]
async fn only_a_message_that_has_to_wait_gets_an_inbox_row(#[case] receiver: NodeSpec) {
    let world = TestNetwork::new(vec![node_spec("PartyA"), receiver.on_postgres()]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    world.sql("PartyB", COUNT_INBOX_ROWS).await;
    let request = |peer| json!({ "peer": name(peer), "millis": 0 });
    // On a loaded machine, any message may use the inbox.
    until("a response bypasses the inbox", async || {
        let before = number(&world, "PartyB", INBOX_ROWS).await;
        run_ok(&client_b, "test.Ask", request("PartyA")).await;
        number(&world, "PartyB", INBOX_ROWS).await == before
    })
    .await;

    // No flow consumes this request, but it is acknowledged and survives a restart.
    client_b.set_flows_draining_mode(true).await.unwrap();
    let asking = start_flow(&client_a, "test.Ask", request("PartyB")).await;
    let waiting = "SELECT COUNT(*) FROM inbox";
    until("the request is in the inbox", async || number(&world, "PartyB", waiting).await > 0)
        .await;
    wait_until_outboxes_are_empty(&client_a).await;
    b.stop().await;
    let b = world.start("PartyB").await;
    let client_b = b.client().await;
    client_b.set_flows_draining_mode(false).await.unwrap();
    asking.result(TIMEOUT).await.unwrap();
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prints figures"]
#[allow(clippy::print_stdout, reason = "the figures are the result")]
async fn measure_commits_and_inbox_rows_per_payment() {
    const NODES: [&str; 3] = ["PartyA", "PartyB", "Notary"];
    const PAYMENTS: u32 = 100;
    let specs = two_parties_and_notary().into_iter();
    let world = TestNetwork::new(specs.map(NodeSpec::on_postgres).collect()).await;
    let nodes = world.start_all(NODES).await;
    let client = nodes[0].client().await;
    let issue_and_pay = |_: u32| async {
        run_ok(&client, "cash.IssueAndPay", payment("1", "PartyB")).await;
    };
    issue_and_pay(0).await;
    for node in NODES {
        world.sql(node, COUNT_INBOX_ROWS).await;
    }
    let counts = async || {
        let mut counts = Vec::new();
        for sql in [COMMITS, INBOX_ROWS] {
            for node in NODES {
                counts.push(f64::from(number(&world, node, sql).await));
            }
        }
        counts
    };
    for in_flight in [1, 16] {
        let before = counts().await;
        let payments = futures::stream::iter(0..PAYMENTS);
        payments.for_each_concurrent(in_flight, issue_and_pay).await;
        let added = counts().await.into_iter().zip(before);
        let added = added.map(|(after, before)| (after - before) / f64::from(PAYMENTS));
        let added: Vec<f64> = added.collect();
        let (commits, rows) = added.split_at(NODES.len());
        println!("{in_flight} in flight, {NODES:?}: commits {commits:?}, inbox rows {rows:?}");
    }
    stop_all(nodes).await;
}
