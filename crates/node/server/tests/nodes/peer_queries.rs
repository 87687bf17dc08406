//! Tests queries between active nodes and nodes that a command has opened.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::X500Name;
use quorate_node::OfflineNode;
use quorate_node_network::peer_queries::{PeerQuery, Ping, QueryError, QueryFailure, QueryRouter};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::world::*;

/// Asks for a text of this length. The length 0 makes the handler fail.
#[derive(BorshSerialize, BorshDeserialize)]
struct Text(u32);

impl PeerQuery for Text {
    const NAME: &'static str = "text";
    type Response = (X500Name, String);
}

/// Has the name of [`Text`], but another encoding.
#[derive(BorshSerialize, BorshDeserialize)]
struct Truncated(u8);

impl PeerQuery for Truncated {
    const NAME: &'static str = Text::NAME;
    type Response = ();
}

async fn respond(peer: X500Name, query: Text) -> Result<(X500Name, String), QueryFailure> {
    match query.0 {
        0 => Err(QueryFailure::internal("a secret")),
        length => Ok((peer, "x".repeat(length as usize))),
    }
}

async fn open(world: &TestNetwork, organisation: &str) -> OfflineNode {
    let options = world.node_options(organisation);
    let node = OfflineNode::open(options).await.unwrap();
    let mut router = QueryRouter::new();
    router.register(respond);
    node.serve(router);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_nodes_query_each_other_and_accept_no_messages() {
    let specs = ["PartyA", "PartyB", "PartyC"].map(node_spec);
    let world = TestNetwork::new(specs.into()).await;
    let aside = tempfile::tempdir().unwrap();
    take_node_info(&world.directory("PartyB"), "PartyC", aside.path());
    let active = world.start("PartyA").await;
    let b = open(&world, "PartyB").await;
    // The active instance has PartyA's port, so this process can only ask.
    let a = open(&world, "PartyA").await;
    let c = open(&world, "PartyC").await;
    let [name_a, name_b] = ["PartyA", "PartyB"].map(name);

    b.peers().ask(&name_a, Ping, TIMEOUT).await.unwrap();
    let response = a.peers().ask(&name_b, Text(2), TIMEOUT).await.unwrap();
    assert_eq!(response, (name_a.clone(), "xx".to_owned()));
    let own = b.peers().ask(&name_b, Text(1), TIMEOUT).await.unwrap();
    assert_eq!(own.0, name_b);
    let unknown = b.peers().ask(&name_a, Text(1), TIMEOUT).await;
    assert!(matches!(unknown, Err(QueryError::Unsupported("text"))));
    let failed = a.peers().ask(&name_b, Text(0), TIMEOUT).await;
    assert!(matches!(failed, Err(QueryError::Unavailable)));
    let malformed = a.peers().ask(&name_b, Truncated(1), TIMEOUT).await;
    assert_contains(&malformed.unwrap_err(), "the query is malformed");
    let oversized = a.peers().ask(&name_b, Text(11 << 20), TIMEOUT).await;
    assert_contains(&oversized.unwrap_err(), "the limit is");
    let outsider = c.peers().ask(&name_b, Ping, TIMEOUT).await;
    assert_contains(&outsider.unwrap_err(), "not in its network map");

    let client = active.client().await;
    let request = json!({ "peer": name_b, "millis": 1 });
    let flow = start_flow(&client, "test.Ask", request).await;
    until("the message is rejected", async || {
        let queues = client.diagnostics().await.unwrap().queues;
        format!("{queues:?}").contains("is being recovered")
    })
    .await;
    b.close().await;
    let b = world.start("PartyB").await;
    flow.result(TIMEOUT).await.unwrap();
    stop_all([active, b]).await;
}

/// The query with which the workers of a notary read each other's conflicts.
#[derive(BorshSerialize, BorshDeserialize)]
struct NotaryReport;

impl PeerQuery for NotaryReport {
    const NAME: &'static str = "notary-report";
    type Response = ();
}

#[tokio::test(flavor = "multi_thread")]
async fn member_cannot_read_a_notarys_report() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let notary = world.start("Notary").await;
    let member = open(&world, "PartyA").await;
    let refused = member.peers().ask(&name("Notary"), NotaryReport, TIMEOUT).await;
    assert_contains(&refused.unwrap_err(), "only this notary's workers");
    let client = notary.client().await;
    until("the notary reads its own report", async || {
        let status = client.notary_status().await.unwrap();
        status.notaries[0].workers[0].counters.is_some()
    })
    .await;
    member.close().await;
    notary.stop().await;
}
