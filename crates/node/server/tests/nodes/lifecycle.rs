//! Tests node startup, shutdown and restore, and network changes at runtime.

use std::time::Duration;

use quorate_flow::{Envelope, Owner, SessionId, SessionMessage, StreamId};
use quorate_node_network::map::node_info_file;
use quorate_rpc::api::{ClientId, FlowKey, NetworkMapChange};
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{Received, Relevance, Store, UnitOfWork};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, directory, own_process, tier};
use serde_json::json;

use crate::ledger_recovery::wait_until_delivered;
use crate::world::*;

fn open_files() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

fn threads() -> usize {
    std::fs::read_dir("/proc/self/task").unwrap().count()
}

/// Runs a test that counts the files or threads of the whole process.
fn in_own_process(test: impl Future<Output = ()>) {
    own_process::run(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(test);
    });
}

/// An instance may become active and inactive any number of times within one process.
#[test]
#[ignore = "full tier: restarts a node many times"]
fn restarts_leak_no_resources() {
    in_own_process(start_and_stop_repeatedly());
}

async fn start_and_stop_repeatedly() {
    let rounds: usize = tier::scale(10, 30);
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let mut before = usize::MAX;
    for round in 0..rounds {
        let a = world.start("PartyA").await;
        if round % 5 == 0 {
            let client = a.client().await;
            let text = json!({ "text": round.to_string() });
            run_ok(&client, "test.Notify", text).await;
        }
        a.stop().await;
        until("all tasks have ended", async || alive_tasks() <= 1).await;
        // The first rounds fill caches and thread pools. Later rounds must not open more files.
        let description = format!("round {round}: no more than {before} open files");
        until(&description, async || open_files() <= before).await;
        if round == 5 {
            before = open_files();
        }
        assert!(threads() < 64, "round {round}: {} threads", threads());
    }
    assert_eq!(world.performed("PartyA").len(), rounds / 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn payment_works_with_quoted_name_moved_parameters_and_no_rpc() {
    const PAYEE: &str = r#""Miller's \"Best\", Inc.""#;
    let legal_name = format!("myLegalName = {}", json!(name(PAYEE)));
    let world = TestNetwork::new(vec![
        node_spec("PartyA").with("networkParametersPath = parameters"),
        node_spec("PartyB").with(&legal_name),
        node_spec("Notary").notary().with("rpcSettings = null, webAddress = null"),
    ])
    .await;
    let directory = world.directory("PartyA");
    assert!(directory.join("parameters/network-parameters").exists());
    assert!(!directory.join("network-parameters").exists());
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    assert_eq!(notary.addresses.rpc, None);
    let payer = a.client().await;
    let payee = b.client().await;
    issue(&payer, "5").await;
    pay(&payer, "5", PAYEE).await.unwrap();
    until("the payee has the cash", async || balance(&payee).await == 500).await;
    stop_all([a, b, notary]).await;
}

/// A failed start reports the cause, releases the lease and closes its resources.
#[test]
#[ignore = "full tier: starts a node many times, and waits for occupied ports"]
fn failed_start_leaks_no_resources() {
    in_own_process(start_with_unusable_addresses());
}

async fn start_with_unusable_addresses() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let a = world.start("PartyA").await;
    let addresses = a.addresses.clone();
    a.stop().await;
    let file = world.directory("PartyA").join("node.conf");
    let configuration = std::fs::read_to_string(&file).unwrap();
    let mut before = None;
    let listeners = [
        ("messagingServerAddress", addresses.p2p),
        ("rpcSettings.address", addresses.rpc.unwrap()),
        ("webAddress", addresses.web.unwrap()),
    ];
    for (round, (key, address)) in listeners.repeat(3).into_iter().enumerate() {
        // A node retries an occupied port for seconds, but fails at once on an address that this
        // host does not have.
        let (occupied, unusable) = if round == 2 || tier::is_full() {
            let listener = std::net::TcpListener::bind(address).unwrap();
            (Some(listener), address.to_string())
        } else {
            (None, format!("192.0.2.1:{}", address.port()))
        };
        std::fs::write(&file, format!("{configuration}\n{key} = \"{unusable}\"\n")).unwrap();
        let error = world.try_start("PartyA").await.err();
        let text = quorate_runtime::tasks::error_chain(&error.expect("the address is unusable"));
        assert_contains(&text, &unusable);
        drop(occupied);
        until("all tasks have ended", async || alive_tasks() <= 1).await;
        // Connections to the database close a moment later.
        match before {
            None => before = Some(open_files()),
            Some(before) => {
                let description = format!("no more than {before} open files");
                until(&description, async || open_files() <= before).await;
            }
        }
    }
    std::fs::write(&file, configuration).unwrap();
    // The lease was released, so this start need not wait for it to expire.
    let a = world.start("PartyA").await;
    let client = a.client().await;
    run_ok(&client, "test.Notify", json!({ "text": "x" })).await;
    a.stop().await;
}

/// A flow's corrupt database rows stop neither the node nor the flow's counterparties, and no
/// incoming message is lost. Notary health checks run throughout.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_flow_keeps_its_pending_messages() {
    let checking = node_spec("Damaged").with("notaryHealthCheck { waitPeriodSeconds = 1 }");
    let plans = vec![checking.on_postgres(), node_spec("PartyB"), node_spec("Notary").notary()];
    let world = TestNetwork::new(plans).await;
    // PartyB starts later, so that its response arrives after the row is corrupted.
    let [a, notary] = world.start_all(["Damaged", "Notary"]).await;
    let request = json!({ "peer": name("PartyB"), "millis": 1 });
    let request_flow = a.client().await.start_flow("test.Ask", request).await;
    let flow = request_flow.unwrap().id().clone();
    wait_until_queued(&a.client().await, "PartyB", 1).await;
    a.stop().await;
    // A notary health check may be running at any time, and its row must stay intact.
    let set_origin = |to: &str| format!("UPDATE flows SET origin = {to} WHERE class = 'test.Ask'");
    world.sql("Damaged", &set_origin("'?' || origin")).await;

    let b = world.start("PartyB").await;
    let a = world.start("Damaged").await;
    let client = a.client().await;
    let records = client.hospital().await.unwrap();
    assert_eq!((records.len(), &records[0].flow_id), (1, &flow));
    assert_contains(&records[0].error, "cannot read the flow's checkpoint");
    until("PartyB has responded", async || {
        let client = b.client().await;
        let contacted = !client.diagnostics().await.unwrap().queues.is_empty();
        contacted && client.flows().await.unwrap().is_empty()
    })
    .await;
    until("the response has arrived", async || {
        let queues = b.client().await.diagnostics().await.unwrap().queues;
        queues.iter().all(|queue| queue.queued == 0)
    })
    .await;
    world.sql("Damaged", &set_origin("substr(origin, 2)")).await;
    assert!(client.retry_flow(flow.clone()).await.unwrap());
    let key = FlowKey::Flow(flow);
    let result = client.flow_result(key, TIMEOUT).await.unwrap();
    assert_eq!(result, json!(2));

    until("the notary has signed", async || {
        let (_, metrics) = http(a.operations, "GET", "/metrics", None, "").await;
        let mut lines = metrics.lines();
        lines.any(|line| line.starts_with("quorate_notary_check_healthy{") && line.ends_with(" 1"))
    })
    .await;
    stop_all([a, b, notary]).await;
}

/// Puts a request from PartyA into PartyB's inbox. The responder flow sleeps for ten minutes.
async fn receive_request(store: &Store) {
    let owner = Owner { instance: "a:/".to_owned(), generation: 1 };
    let request = SessionMessage::Initiate {
        flow: "test.Ask".to_owned(),
        app_version: 1,
        first: Some(b"600000".to_vec()),
    };
    let peer = name("PartyA");
    let session = SessionId::from_bytes([9; 16]);
    let ends = (session, true);
    let envelope = Envelope::new(peer.clone(), name("PartyB"), ends, 0, owner, request);
    let unit = UnitOfWork::receive(vec![Received {
        stream: StreamId { peer, partition: envelope.partition() },
        epoch: [9; 16],
        sequence: 1,
        envelope: envelope.encode().into(),
        witness: None,
        is_repeat: false,
        connection: None,
    }]);
    let holder = Holder::this_process("test", "/");
    let mut candidate = Candidate::new(store, "node", holder, Policy::Always);
    let fence = match candidate.try_acquire().await.unwrap() {
        AcquireOutcome::Acquired(fence) => fence,
        other => panic!("{other:?}"),
    };
    let (writer, service) = store.writer(fence.clone(), Relevance::default());
    let received = async move {
        writer.commit(unit).await.unwrap();
        drop(writer);
    };
    tokio::join!(received, service.run());
    lease::release(store, &fence).await.unwrap();
}

/// A restored node has lost the messages exchanged since the backup, but its peers have not.
/// Messaging must still work in both directions.
#[tokio::test(flavor = "multi_thread")]
async fn restored_node_communicates_with_existing_peers() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    issue(&client_a, "100").await;
    pay(&client_a, "10", "PartyB").await.unwrap();
    until("the money has arrived", async || {
        balance(&client_b).await == 1_000 && client_b.flows().await.unwrap().is_empty()
    })
    .await;
    // Accepted messages count as queued until they are deleted.
    wait_until_delivered(&client_b).await;
    // The backup contains a request that is still queued for the peer.
    a.stop().await;
    let request = json!({ "peer": name("PartyA"), "millis": 1 });
    start_flow(&client_b, "test.Ask", request).await;
    wait_until_queued(&client_b, "PartyA", 1).await;
    b.stop().await;
    let directory = world.directory("PartyB");
    let backup = tempfile::tempdir().unwrap();
    directory::copy(&directory, backup.path()).unwrap();

    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    for _ in 0..2 {
        pay(&client_a, "5", "PartyB").await.unwrap();
    }
    until("the response and the money have arrived", async || {
        client_b.flows().await.unwrap().is_empty() && balance(&client_b).await == 2_000
    })
    .await;
    b.stop().await;

    std::fs::remove_dir_all(&directory).unwrap();
    directory::copy(backup.path(), &directory).unwrap();
    let store = connect_store(&directory).await;
    // Simulate a request that was in the inbox at backup time and may have been processed since.
    receive_request(&store).await;
    store.close().await;
    let ended = quorate_node::mark_restored(world.node_options("PartyB")).await;
    assert_eq!(ended.unwrap(), 1);
    let b = world.start("PartyB").await;
    let client_b = b.client().await;
    assert!(client_b.flows().await.unwrap().is_empty());
    assert_eq!(balance(&client_b).await, 1_000);
    wait_until_delivered(&client_b).await;
    pay(&client_a, "7", "PartyB").await.unwrap();
    until("new money arrives", async || balance(&client_b).await == 1_700).await;
    pay(&client_b, "4", "PartyA").await.unwrap();
    assert_eq!(balance(&client_b).await, 1_300);
    stop_all([a, b, notary]).await;
}

/// A message queued under an earlier, larger size limit does not block the messages behind it.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_queued_message_fails_only_its_flow() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let request = |padding: usize| {
        let peer = name("PartyB");
        json!({ "peer": peer, "millis": 1, "padding": padding })
    };
    for (id, padding) in [("large", 500_000), ("small", 0)] {
        let id = ClientId::new(id).unwrap();
        let request_flow = client.start_flow_with_client_id(id, "test.Ask", request(padding));
        request_flow.await.unwrap();
    }
    wait_until_queued(&client, "PartyB", 2).await;
    a.stop().await;
    world.limit_messages(200_000).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    let result = async |id: &str| {
        let key = FlowKey::Client(ClientId::new(id).unwrap());
        client.flow_result(key, TIMEOUT).await
    };
    assert_eq!(result("small").await.unwrap(), json!(2));
    let error = result("large").await.unwrap_err();
    assert_contains(&error, "this node's limit is 200000");
    // New oversized messages are rejected before they are queued.
    let error = run_err(&client, "test.Ask", request(200_000)).await;
    assert_contains(&error, "send it in parts");
    stop_all([a, b]).await;
}

fn alive_tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_accepts_proposed_parameters() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let before = client_a.network_parameters().await.unwrap();
    assert_eq!((before.parameters.epoch, &before.update), (1, &None));
    let nothing = client_a.accept_new_network_parameters(before.hash).await;
    assert_contains(&nothing.unwrap_err(), "already in effect");

    issue(&client_a, "10").await;
    world.propose_parameters(Duration::from_secs(4)).await;
    until("the proposal is known", async || {
        let now = client_a.network_parameters().await.unwrap();
        now.update.is_some()
    })
    .await;
    let update = client_a.network_parameters().await.unwrap().update.unwrap();
    assert!(!update.accepted);
    client_a.accept_new_network_parameters(update.hash).await.unwrap();
    until("the new parameters are in effect", async || {
        client_a.network_parameters().await.unwrap().hash == update.hash
    })
    .await;
    let more = json!({ "amount": "10", "currency": "GBP" });
    let error = run_err(&client_a, "cash.Issue", more).await;
    assert_contains(&error, "maxTransactionSize");
    // PartyB has not accepted the proposal.
    assert_eq!(client_b.network_parameters().await.unwrap().hash, before.hash);

    // Another instance of the node, which has only the old file, loads the accepted parameters from
    // the database.
    a.stop().await;
    let file = world.directory("PartyA").join("network-parameters");
    std::fs::copy(world.directory("PartyB").join("network-parameters"), &file).unwrap();
    std::fs::remove_file(file.with_file_name("network-parameters-update")).unwrap();
    let a = world.start("PartyA").await;
    let client_a = a.client().await;
    until("the new parameters are in effect again", async || {
        client_a.network_parameters().await.unwrap().hash == update.hash
    })
    .await;
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_party_is_discovered_at_runtime() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let directory = world.directory("PartyA");
    let aside = tempfile::tempdir_in(directory.parent().unwrap()).unwrap();
    let moved = take_node_info(&directory, "PartyB", aside.path());
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    issue(&client_a, "10").await;
    assert_eq!(client_a.party_from_name(name("PartyB")).await.unwrap(), None);
    assert_eq!(client_a.network_map_snapshot().await.unwrap().len(), 2);
    let mut watcher = client_a.watch_network_map().await.unwrap();
    let mut next = async || {
        let change = tokio::time::timeout(TIMEOUT, watcher.next()).await;
        match change.unwrap().unwrap() {
            NetworkMapChange::Added { node } => node.legal_identities[0].party.name.clone(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([next().await, next().await], [name("Notary"), name("PartyA")]);
    let error = pay(&client_a, "4", "PartyB").await.unwrap_err();
    assert_contains(&error, "PartyB");
    assert_contains(&error, "not known");
    for (from, to) in moved {
        std::fs::rename(from, to).unwrap();
    }
    until("the node has read the file", async || {
        client_a.party_from_name(name("PartyB")).await.unwrap().is_some()
    })
    .await;
    assert_eq!(next().await, name("PartyB"));
    // A separate task passes the new network map to flows, so RPC can show the party first.
    until("flows can find the party", async || match pay(&client_a, "4", "PartyB").await {
        Ok(_) => true,
        Err(error) if error.to_string().contains("not known") => false,
        Err(error) => panic!("{error}"),
    })
    .await;
    until("the money has arrived", async || balance(&client_b).await == 400).await;
    assert_eq!(client_a.network_map_snapshot().await.unwrap().len(), 3);
    stop_all([a, b, notary]).await;
}

/// PartyB has no node info file for PartyC. PartyA knows both.
#[tokio::test(flavor = "multi_thread")]
async fn peer_introduces_unknown_party() {
    let mut plans = two_parties_and_notary();
    plans.push(node_spec("PartyC"));
    let world = TestNetwork::new(plans).await;
    let directory = world.directory("PartyB");
    let aside = tempfile::tempdir_in(directory.parent().unwrap()).unwrap();
    take_node_info(&directory, "PartyC", aside.path());
    let [a, b, c, notary] = world.start_all(["PartyA", "PartyB", "PartyC", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let client_c = c.client().await;
    issue(&client_b, "10").await;
    let error = pay(&client_b, "4", "PartyC").await.unwrap_err();
    assert_contains(&error, "not known");

    let introduce = async || {
        let arguments = json!({ "peer": name("PartyB"), "party": name("PartyC") });
        run_ok(&client_a, "test.Introduce", arguments).await
    };
    assert_eq!(introduce().await, json!([name("PartyC")]));
    pay(&client_b, "4", "PartyC").await.unwrap();
    assert_eq!(introduce().await, json!([]), "PartyC is already known");

    // Another instance of PartyB has its own directory but shares the database.
    b.stop().await;
    let b = world.start("PartyB").await;
    let client_b = b.client().await;
    pay(&client_b, "4", "PartyC").await.unwrap();
    until("the money has arrived", async || balance(&client_c).await == 800).await;

    // PartyB's operator blocks PartyC with an empty node info file.
    let file = node_info_file(&name("PartyC"));
    std::fs::write(directory.join("additional-node-infos").join(file), b"").unwrap();
    until("the node has seen the empty file", async || {
        let found = client_b.party_from_name(name("PartyC")).await.unwrap();
        found.is_none()
    })
    .await;
    assert_eq!(introduce().await, json!([]), "PartyC is blocked");
    stop_all([a, b, c, notary]).await;
}

/// Otherwise, a standby would fail only when it takes over.
#[tokio::test(flavor = "multi_thread")]
async fn rpc_key_store_is_loaded_before_activation() {
    let tls = "rpcSettings { useSsl = true, ssl { keyStorePath = missing, keyStorePassword = x } }";
    let world = TestNetwork::new(vec![node_spec("PartyA").with(tls)]).await;
    let base = world.directory("PartyA");
    let apps = world.apps("PartyA");
    let launched = world.launch("PartyA", &base, apps).await;
    assert!(matches!(launched, Err(quorate_node::NodeError::RpcTls(_))));
}
