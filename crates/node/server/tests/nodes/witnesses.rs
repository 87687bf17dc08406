//! Tests that peers reveal a rollback that no local evidence shows, and cannot invent one.

use std::path::Path;

use quorate_identity::{PublicKey, Signature};
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_rpc::Client;
use quorate_storage::{Frontier, Position, Store};
use quorate_testkit::poll::{until, within};
use quorate_testkit::{assert_contains, directory};
use serde_json::{Value, json};

use crate::ledger_recovery::{
    edit_database, pause_accepted_payment, recover, rows, wait_until_idle,
};
use crate::world::*;

/// These copy a node's only stream of one direction to all partitions. A flow's partition is random,
/// and only a stream that the receiver knows can have a gap.
pub(crate) const SPREAD_OUTBOUND: &str = "INSERT INTO outbound_streams
    SELECT s.peer, p.id, s.epoch, s.last_sequence, s.by_non_owner
    FROM outbound_streams s, partitions p WHERE p.id <> s.partition_id";
pub(crate) const SPREAD_INBOUND: &str = "INSERT INTO inbound_streams
    SELECT s.peer, p.id, s.last_number, s.epoch, s.sequence, s.resumes, s.witness, s.by_non_owner,
        s.stored_at, s.run_connection, s.run_start
    FROM inbound_streams s, partitions p WHERE p.id <> s.partition_id";

/// Makes the node's next messages have a gap.
pub(crate) const SKIP_NUMBERS: &str =
    "DELETE FROM outbox; UPDATE outbound_streams SET last_sequence = last_sequence + 10";

pub(crate) async fn wait_for_gap_from_a(node: &ActiveNode) {
    until("the gap is counted", async || {
        let (_, metrics) = http(node.operations, "GET", "/metrics", None, "").await;
        metrics.contains("quorate_p2p_sequence_gaps_total{peer=\"O=PartyA")
    })
    .await;
}

/// Copies the base directory of a stopped node, including its database.
fn back_up(world: &TestNetwork, organisation: &str) -> tempfile::TempDir {
    let backup = tempfile::tempdir().unwrap();
    directory::copy(&world.directory(organisation), backup.path()).unwrap();
    backup
}

fn restore(world: &TestNetwork, organisation: &str, backup: &Path) {
    std::fs::remove_dir_all(world.directory(organisation)).unwrap();
    directory::copy(backup, &world.directory(organisation)).unwrap();
}

/// Starts a node that is not expected to become active.
async fn launch(world: &TestNetwork, organisation: &'static str) -> StartedNode {
    let directory = world.directory(organisation);
    let apps = world.apps(organisation);
    world.launch(organisation, &directory, apps).await.unwrap()
}

async fn wait_for_quarantine_by_witness(world: &TestNetwork, organisation: &str) -> Store {
    let store = connect_store(&world.directory(organisation)).await;
    let status = async || store.quarantine_status().await.unwrap();
    let reason = until("the database is quarantined", status).await;
    assert_contains(&reason, "the witness that O=Party");
    store
}

fn request_to_b() -> Value {
    json!({ "peer": name("PartyB"), "millis": 1 })
}

async fn ask_b(client: &Client) {
    run_ok(client, "test.Ask", request_to_b()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_restored_with_its_directory_is_quarantined_before_it_sends() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let unused = back_up(&world, "PartyA");
    // The backup contains a queued request.
    let a = world.start("PartyA").await;
    let client = a.client().await;
    start_flow(&client, "test.Ask", request_to_b()).await;
    wait_until_queued(&client, "PartyB", 1).await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    ask_b(&a.client().await).await;
    a.stop().await;

    // The restored high-water mark matches the restored database.
    restore(&world, "PartyA", backup.path());
    let a = launch(&world, "PartyA").await;
    let store = wait_for_quarantine_by_witness(&world, "PartyA").await;
    let queues = store.outbox_peers().await.unwrap();
    assert_eq!(queues[0].waiting, 1, "the request was not sent");
    store.close().await;
    a.stop().await;

    // Without a mark, the node asks even though it has nothing to send.
    restore(&world, "PartyA", unused.path());
    let a = launch(&world, "PartyA").await;
    wait_for_quarantine_by_witness(&world, "PartyA").await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fetched_signature_reveals_a_rollback_of_the_notary() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "10").await;
    stop_all([a, notary]).await;
    let member_backup = back_up(&world, "PartyA");
    let notary_backup = back_up(&world, "Notary");
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    pay(&a.client().await, "10", "PartyA").await.unwrap();
    a.stop().await;

    // PartyA loses the notary's message, and gets the signature from a status query.
    restore(&world, "PartyA", member_backup.path());
    recover(&world, "PartyA", RecoveryOptions::default()).await;
    notary.stop().await;
    restore(&world, "Notary", notary_backup.path());
    let a = world.start("PartyA").await;
    let notary = launch(&world, "Notary").await;
    wait_for_quarantine_by_witness(&world, "Notary").await;
    notary.stop().await;
    a.stop().await;
}

/// An issuance sends no message. The client repeats it while only the notary, which is down, knows.
#[tokio::test(flavor = "multi_thread")]
async fn deposit_reveals_a_lost_issuance_before_it_is_repeated() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    world.start("PartyA").await.stop().await;
    let backup = back_up(&world, "PartyA");
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "77").await;
    stop_all([a, notary]).await;

    restore(&world, "PartyA", backup.path());
    let a = world.start("PartyA").await;
    start_flow(&a.client().await, "cash.Issue", json!({ "amount": "77", "currency": "GBP" })).await;
    let notary = world.start("Notary").await;
    let store = connect_store(&world.directory("PartyA")).await;
    let status = async || store.quarantine_status().await.unwrap();
    assert_contains(&until("the database is quarantined", status).await, "in a deposit");
    store.close().await;
    a.stop().await;

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert_eq!(report.deposits.recovered, 1, "{report:?}");
    assert_eq!(rows(&world, "PartyA", "SELECT 1 FROM transactions").await.len(), 1);
    let a = world.start("PartyA").await;
    let client = a.client().await;
    issue(&client, "1").await;
    assert_eq!(balance(&client).await, 7_800);
    stop_all([a, notary]).await;
}

/// The restored node has a matching mark and nothing to send, so only the gap makes it ask.
#[tokio::test(flavor = "multi_thread")]
async fn sequence_gap_reveals_rollback() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let request = || json!({ "peer": name("PartyA"), "millis": 1 });
    let exchange_messages = async || {
        let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
        run_ok(&b.client().await, "test.Ask", request()).await;
        for node in [&a, &b] {
            let client = node.client().await;
            until("all messages are acknowledged", async || {
                let queues = client.diagnostics().await.unwrap().queues;
                queues.iter().all(|queue| queue.queued == 0)
            })
            .await;
        }
        stop_all([a, b]).await;
    };
    exchange_messages().await;
    edit_database(&world, "PartyA", SPREAD_INBOUND).await;
    edit_database(&world, "PartyB", SPREAD_OUTBOUND).await;
    let backup = back_up(&world, "PartyA");
    exchange_messages().await;
    // The next flow may use any stream, so each advances as far as the one that was used.
    let advance = "UPDATE outbound_streams
        SET last_sequence = (SELECT MAX(last_sequence) FROM outbound_streams)";
    edit_database(&world, "PartyB", advance).await;
    restore(&world, "PartyA", backup.path());
    // PartyB starts later, because PartyA would otherwise get the witness when it starts.
    let a = world.start("PartyA").await;
    let b = world.start("PartyB").await;
    start_flow(&b.client().await, "test.Ask", request()).await;
    let reported = within(TIMEOUT, "the node names the recovery", async || {
        let (status, health) = http(a.operations, "GET", "/healthz", None, "").await;
        status == 503 && health.contains("quorate node recover")
    });
    reported.await.unwrap();
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `sequence_gap_reveals_rollback`"]
async fn invented_sequence_gap_is_only_counted() {
    let world = TestNetwork::new(vec![node_spec("PartyA").on_postgres(), node_spec("PartyB")]);
    let world = world.await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    ask_b(&a.client().await).await;
    stop_all([a, b]).await;
    world.sql("PartyA", SPREAD_OUTBOUND).await;
    edit_database(&world, "PartyB", SPREAD_INBOUND).await;
    world.sql("PartyA", SKIP_NUMBERS).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    start_flow(&a.client().await, "test.Ask", request_to_b()).await;
    wait_for_gap_from_a(&b).await;
    run_ok(&b.client().await, "test.Nap", json!({ "millis": 1 })).await;
    assert_eq!(http(b.operations, "GET", "/healthz", None, "").await.0, 200);
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_notary_does_not_serve_a_member_without_witness() {
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("PartyC"));
    let world = TestNetwork::new(specs).await;
    let [a, b, c, notary] = world.start_all(["PartyA", "PartyB", "PartyC", "Notary"]).await;
    notary.stop().await;
    let backup = back_up(&world, "Notary");
    let notary = world.start("Notary").await;
    let client_a = a.client().await;
    let client_c = c.client().await;
    issue(&client_a, "10").await;
    pay(&client_a, "10", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &b.client().await]).await;
    b.stop().await;
    // Deposits are queries, which give PartyC no witness.
    issue(&client_c, "10").await;
    let (paying, b) = pause_accepted_payment(&world, &client_c).await;
    notary.stop().await;

    restore(&world, "Notary", backup.path());
    assert!(client_c.retry_flow(paying.id().clone()).await.unwrap());
    wait_until_queued(&client_c, "Notary", 1).await;
    let notary = launch(&world, "Notary").await;
    let store = wait_for_quarantine_by_witness(&world, "Notary").await;
    notary.stop().await;
    assert!(store.outbox_peers().await.unwrap().is_empty());
    assert!(store.inbox(None, 1).await.unwrap().is_empty());
    wait_until_queued(&client_c, "Notary", 1).await;
    stop_all([a, b, c]).await;
}

/// Returns a well-formed copy of `witness` that claims later commits, but has the old signature.
fn forge_later_commits(witness: &[u8]) -> Vec<u8> {
    // The wire format, whose type is private: the variant, the term's key, its certificate, the
    // serial number, the own and shared frontiers, the number of pages and the signature.
    type Fields = (u8, PublicKey, Signature, u64, Frontier, Frontier, u64, Signature);
    let mut fields: Fields = borsh::from_slice(witness).expect("the genuine witness decodes");
    let own = &mut fields.4;
    assert!(!own.is_empty());
    let later = |it: &Position| Position { commit: it.commit + 1_000_000, ..it.clone() };
    *own = own.positions().map(later).collect();
    let forged = borsh::to_vec(&fields).unwrap();
    borsh::from_slice::<Fields>(&forged).expect("the forged witness decodes");
    forged
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_and_foreign_witnesses_are_ignored() {
    let specs = vec![node_spec("PartyA").notary(), node_spec("PartyB").on_postgres()];
    let world = TestNetwork::new(specs).await;
    let [mut a, b] = world.start_all(["PartyA", "PartyB"]).await;
    ask_b(&a.client().await).await;
    let store_a = connect_store(&world.directory("PartyA")).await;
    let store_b = connect_store(&world.directory("PartyB")).await;
    let foreign = store_a.received_from(&name("PartyB")).await.unwrap().witnesses.remove(0);
    let genuine = store_b.received_from(&name("PartyA")).await.unwrap().witnesses.remove(0);
    let forged = forge_later_commits(&genuine);
    for witness in [forged, foreign, vec![0xff; 5_000]] {
        a.stop().await;
        let witness = hex::encode(witness);
        let sql = format!("UPDATE inbound_streams SET witness = decode('{witness}', 'hex')");
        world.sql("PartyB", &sql).await;
        // As a notary, PartyA receives the witness both in its survey and when it connects.
        a = world.start("PartyA").await;
        ask_b(&a.client().await).await;
        assert_eq!(store_a.quarantine_status().await.unwrap(), None);
    }
    stop_all([a, b]).await;
}

/// Only PartyA has evidence of the loss, and it is the witness of a worker that stays down.
async fn lose_commits_of_the_shared_database(member_is_late: bool) {
    let [shared, backup] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let section = format!(
        r#"notary {{ validating = false, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/persistence.db" }}"#,
        name("Service"),
        shared.path().display()
    );
    let workers = ["First", "Second"].map(|worker| node_spec(worker).with(&section));
    let parties = ["PartyA", "PartyB"].map(node_spec);
    let world = TestNetwork::new(parties.into_iter().chain(workers).collect()).await;
    world.start("Second").await.stop().await;
    directory::copy(shared.path(), backup.path()).unwrap();
    let [a, b, first] = world.start_all(["PartyA", "PartyB", "First"]).await;
    let second = world.start("Second").await;
    let client = a.client().await;
    issue(&client, "10").await;
    pay(&client, "10", "PartyB").await.unwrap();
    stop_all([b, first, second]).await;
    let store_a = connect_store(&world.directory("PartyA")).await;
    let idle = match store_a.received_from(&name("First")).await.unwrap().witnesses.first() {
        Some(_) => "Second",
        None => "First",
    };
    std::fs::remove_file(world.directory(idle).join("notary-high-water-mark")).unwrap();
    crate::rollback::replace_database(backup.path(), shared.path());

    let configuration = load_configuration(&world.directory("Second"));
    let options = configuration.notary.unwrap().shared_database.unwrap();
    let store = Store::connect(options.store_options(), Vec::new());
    let store = store.await.unwrap();
    let wait_for_quarantine = async || {
        let status = async || store.quarantine_status().await.unwrap();
        let reason = until("the shared database is quarantined", status).await;
        assert_contains(&reason, "the witness that O=PartyA");
    };
    if member_is_late {
        a.stop().await;
        let worker = world.start(idle).await;
        let a = world.start("PartyA").await;
        wait_for_quarantine().await;
        stop_all([a, worker]).await;
    } else {
        let worker = launch(&world, idle).await;
        wait_for_quarantine().await;
        worker.stop().await;
        a.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `restored_notary_does_not_serve_a_member_without_witness`"]
async fn witness_protects_the_shared_database() {
    lose_commits_of_the_shared_database(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for the next attempt"]
async fn member_that_was_down_is_asked_again() {
    lose_commits_of_the_shared_database(true).await;
}
