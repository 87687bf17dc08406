//! Tests a read-only instance, both alongside the active instance and after that instance stops.

use std::time::Duration;

use quorate_rpc::api::{ClientId, FlowKey, Role};
use quorate_rpc::{Client, ErrorCode, Options, Password};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use serde_json::json;
use tokio::net::TcpStream;

use crate::world::*;

#[tokio::test(flavor = "multi_thread")]
async fn read_only_node_serves_queries_from_shared_database() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let database = world.directory("PartyA").join("persistence.db");
    let [p2p, rpc, web] = std::array::from_fn(|_| free_port());
    let directory = world.copy("PartyA", "reports", |text| {
        format!(
            "{text}
p2pAddress = \"127.0.0.1:{p2p}\"
rpcSettings {{ address = \"127.0.0.1:{rpc}\" }}
webAddress = \"127.0.0.1:{web}\"
dataSourceProperties {{ dataSource {{ url = \"sqlite:{}\" }} }}
enterpriseConfiguration {{ readOnlyMode = true }}
",
            database.display()
        )
    });

    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let first = issue(&client, "10.00").await;
    let id = ClientId::new("nap").unwrap();
    let nap = json!({ "millis": 1 });
    let nap = client.start_flow_with_client_id(id.clone(), "test.Nap", nap);
    nap.await.unwrap().result(TIMEOUT).await.unwrap();

    let reports = world.launch("PartyA", &directory, world.apps("PartyA")).await.unwrap();
    // The node publishes its role after it has opened its ports.
    until("the instance is read-only", async || reports.role().await == "read-only").await;
    let address = load_configuration(&directory).rpc.address.unwrap().to_string();
    let options = Options::new([address], "admin", Password::new("secret"));
    let reader = Client::connect(options).await.unwrap();
    // The watchdog's health check passes.
    assert!(reports.socket.check_health().await.unwrap().ok);
    let diagnostics = reader.diagnostics().await.unwrap();
    assert_eq!(diagnostics.role, Role::ReadOnly);
    // The active instance still holds the lease.
    let holder = diagnostics.lease.unwrap().holder;
    assert_ne!(holder, diagnostics.instance);
    // The active instance also owns the flows.
    let nap = reader.flow_status(FlowKey::Client(id), Duration::ZERO);
    assert_eq!(nap.await.unwrap().owner, Some(holder));

    assert_eq!(balance(&reader).await, 1_000);
    assert!(reader.transaction(first).await.is_ok());
    // New transactions are visible too.
    let second = issue(&client, "5.00").await;
    assert_eq!(balance(&reader).await, 1_500);
    assert!(reader.transaction(second).await.is_ok());

    let start = reader.start_flow("cash.Issue", json!({ "amount": "1", "currency": "GBP" }));
    let rejection = start.await.err().unwrap();
    assert_eq!(rejection.code(), Some(ErrorCode::Unimplemented), "{rejection}");
    assert_contains(&rejection, "read-only");
    assert!(reader.pause_all_flows().await.is_err());
    assert!(reader.upload_attachment(&[1, 2, 3]).await.is_err());
    // The P2P port is closed.
    let peers = TcpStream::connect(("127.0.0.1", p2p)).await;
    assert!(peers.is_err());

    // Queries still work after the active instance stops.
    a.stop().await;
    notary.stop().await;
    assert_eq!(balance(&reader).await, 1_500);
    reader.graceful_shutdown(false, None).await.unwrap();
    reports.wait_for_exit(Duration::from_secs(10)).await;
}
