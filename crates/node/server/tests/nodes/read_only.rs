//! A node that only answers questions, beside the one that serves and after it.

use std::time::Duration;

use quorate_node::config::{LoadOptions, NodeConfiguration};
use quorate_node::control::Question;
use quorate_rpc::api::{ClientId, FlowControl, FlowKey, Role};
use quorate_rpc::{Client, ErrorCode, Options, Password};
use quorate_testkit::ports::free_port;
use serde_json::json;
use tokio::net::TcpStream;

use crate::world::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_node_answers_from_the_database_of_another_one() {
    let world = World::new(vec![plan("PartyA"), plan("Notary").notary()]).await;
    let database = world.directory("PartyA").join("persistence.db");
    let ports: [u16; 3] = std::array::from_fn(|_| free_port());
    let directory = world.copy("PartyA", "reports", |text| {
        format!(
            "{text}
p2pAddress = \"127.0.0.1:{}\"
rpcSettings {{ address = \"127.0.0.1:{}\" }}
webAddress = \"127.0.0.1:{}\"
dataSourceProperties {{ dataSource {{ url = \"sqlite:{}\" }} }}
enterpriseConfiguration {{ readOnlyMode = true }}
",
            ports[0],
            ports[1],
            ports[2],
            database.display()
        )
    });

    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let first = issue(&client, "10.00").await;
    let id = ClientId::new("nap").unwrap();
    let nap = json!({ "millis": 1 });
    let nap = client.start_flow_with_client_id(id.clone(), "test.Nap", nap);
    nap.await.unwrap().result(PATIENCE).await.unwrap();

    let reports = world
        .launch("PartyA", &directory, world.apps("PartyA"))
        .await
        .unwrap();
    let configuration = NodeConfiguration::load(&directory, None, &LoadOptions::default()).unwrap();
    let reader = || {
        let address = configuration.rpc.address.to_string();
        Client::connect(Options::new([address], "admin", Password::new("secret")))
    };
    // The node publishes its role after it has opened its ports.
    eventually("it is read-only", async || {
        reports.role().await == "read-only"
    })
    .await;
    let reader = reader().await.unwrap();
    // Its watchdog leaves it alone.
    assert!(reports.answer(Question::Check).await.ok);
    let diagnostics = reader.diagnostics().await.unwrap();
    assert_eq!(diagnostics.role, Role::ReadOnly);
    // The lease is still that of the node that serves.
    let holder = diagnostics.lease.unwrap().holder;
    assert_ne!(holder, diagnostics.instance);
    // And so are its flows.
    let nap = reader.flow_status(FlowKey::Client(id), Duration::ZERO);
    assert_eq!(nap.await.unwrap().owner, Some(holder));

    assert_eq!(balance(&reader).await, 1_000);
    assert!(reader.transaction(first).await.is_ok());
    // What is recorded while it runs is seen, too.
    let second = issue(&client, "5.00").await;
    assert_eq!(balance(&reader).await, 1_500);
    assert!(reader.transaction(second).await.is_ok());

    let start = reader.start_flow("cash.Issue", json!({ "amount": "1", "currency": "GBP" }));
    let refusal = start.await.err().unwrap();
    assert_eq!(refusal.code(), Some(ErrorCode::Unimplemented), "{refusal}");
    assert!(refusal.to_string().contains("read-only"), "{refusal}");
    assert!(reader.control_flows(FlowControl::PauseAll).await.is_err());
    assert!(reader.upload_attachment(&[1, 2, 3]).await.is_err());
    // Peers do not find it.
    let peers = TcpStream::connect(("127.0.0.1", ports[0])).await;
    assert!(peers.is_err());

    // The books of a node that serves no more.
    a.stop().await;
    notary.stop().await;
    assert_eq!(balance(&reader).await, 1_500);
    reader.graceful_shutdown(false).await.unwrap();
    reports.ended(Duration::from_secs(10)).await;
}
