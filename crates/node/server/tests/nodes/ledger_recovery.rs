//! Tests that a node gets its lost transactions back from honest members.
//! The notary usually loses the deposits too, because they would hide a fault in that.

use std::collections::BTreeSet;

use quorate_ledger::StateRef;
use quorate_ledger::vault::{PageRequest, VaultQuery};
use quorate_node::control::RECOVERY_WARNING;
use quorate_node::{RecoveryError, acknowledge};
use quorate_node_admin::recovery::{RecoveryOptions, RecoveryReport, recover_node};
use quorate_rpc::api::ClientId;
use quorate_rpc::{Client, RunningFlow};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, directory};
use rstest::rstest;
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::Notify;

use crate::metrics::metric_value;
use crate::notary_recovery::command;
use crate::world::*;

/// Copies the directory of a stopped node.
pub(crate) fn back_up(world: &TestNetwork, organisation: &str) -> TempDir {
    let backup = tempfile::tempdir().unwrap();
    directory::copy(&world.directory(organisation), backup.path()).unwrap();
    backup
}

pub(crate) fn put_back(world: &TestNetwork, organisation: &str, backup: &TempDir) {
    let directory = world.directory(organisation);
    std::fs::remove_dir_all(&directory).unwrap();
    directory::copy(backup.path(), &directory).unwrap();
}

/// Deletes the SQLite database of a stopped node, and keeps its high-water mark.
pub(crate) fn delete_database(world: &TestNetwork, organisation: &str) {
    for entry in std::fs::read_dir(world.directory(organisation)).unwrap() {
        let entry = entry.unwrap();
        let file = entry.file_name();
        if file.to_string_lossy().starts_with("persistence.db") {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
}

/// Changes the SQLite database of the node Notary, which may be running.
pub(crate) async fn edit_notary(world: &TestNetwork, sql: &str) {
    edit_database(world, "Notary", sql).await;
}

pub(crate) async fn edit_database(world: &TestNetwork, organisation: &str, sql: &str) {
    let file = world.directory(organisation).join("persistence.db");
    let connection = rusqlite::Connection::open(file).unwrap();
    connection.busy_timeout(TIMEOUT).unwrap();
    let sql = sql.to_owned();
    tokio::task::spawn_blocking(move || connection.execute_batch(&sql).unwrap()).await.unwrap();
}

/// Deletes the deposits of `member`. It must be stopped, or it would repair them.
pub(crate) async fn lose_deposits(world: &TestNetwork, member: &str) {
    edit_notary(world, &format!("DELETE FROM deposits WHERE member LIKE '%{member}%'")).await;
}

/// Pays 10.00 GBP to PartyB, which must be stopped, and starts PartyB. Returns once PartyB has
/// accepted the payment. The payer's flow is then paused before its request to the notary.
pub(crate) async fn pause_accepted_payment(
    world: &TestNetwork,
    payer: &Client,
) -> (RunningFlow, ActiveNode) {
    let paying = start_flow(payer, "cash.Payment", payment("10", "PartyB")).await;
    wait_until_queued(payer, "PartyB", 1).await;
    assert!(payer.pause_flow(paying.id().clone()).await.unwrap());
    let b = world.start("PartyB").await;
    let sql = "SELECT 1 FROM flows
        WHERE finished_at IS NULL AND progress LIKE 'Waiting for the notarised%'";
    until("PartyB has accepted", async || rows(world, "PartyB", sql).await.len() == 1).await;
    wait_until_delivered(&b.client().await).await;
    (paying, b)
}

pub(crate) async fn recover(
    world: &TestNetwork,
    organisation: &str,
    options: RecoveryOptions,
) -> RecoveryReport {
    let node = world.node_options(organisation);
    recover_node(node, &options, &|_, _, _| {}).await.unwrap()
}

/// Checks that a report names the worker that [`lose_deposits`] has emptied, and returns the rest.
pub(crate) fn except_lost_deposits(mut report: RecoveryReport) -> RecoveryReport {
    assert!(report.deposits.unrepaired.remove(&name("Notary")), "{report:?}");
    report
}

fn recovered(report: &RecoveryReport) -> u64 {
    report.members.iter().map(|member| member.recovered).sum()
}

async fn unconsumed(client: &Client) -> BTreeSet<StateRef> {
    let mut states = BTreeSet::new();
    let mut query = VaultQuery { page: PageRequest::first(1_000), ..VaultQuery::default() };
    loop {
        let page = client.vault_query(query.clone()).await.unwrap();
        assert!(page.states.iter().all(|state| state.locked_by.is_none()));
        states.extend(page.states.iter().map(|state| state.state.reference));
        query.page.after = page.next;
        if query.page.after.is_none() {
            break;
        }
    }
    states
}

pub(crate) async fn wait_until_idle(clients: [&Client; 2]) {
    for client in clients {
        until("no flow remains", async || client.flows().await.unwrap().is_empty()).await;
    }
}

/// Waits until the peers have the node's session reset, which would fail a flow that they start.
pub(crate) async fn wait_until_delivered(client: &Client) {
    until("all messages are delivered", async || {
        let queues = client.diagnostics().await.unwrap().queues;
        queues.iter().all(|queue| queue.queued == 0)
    })
    .await;
}

/// Returns the rows that a query finds in the database of a stopped node.
pub(crate) async fn rows(world: &TestNetwork, organisation: &str, sql: &str) -> Vec<String> {
    let store = connect_store(&world.directory(organisation)).await;
    let rows = store.ad_hoc_query(sql, 1_000).await.unwrap();
    store.close().await;
    rows
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn payer_recovers_payments_and_ends_the_flow_in_its_backup(
    #[values(false, true)] has_deposits: bool,
) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "100").await;
    // The backup has a payment that waits for the payee and holds a soft lock.
    let id = ClientId::new("in the backup").unwrap();
    let start = async |client: &Client, id: &ClientId| {
        let arguments = payment("1", "PartyB");
        let started = client.start_flow_with_client_id(id.clone(), "cash.Payment", arguments);
        started.await?.result(TIMEOUT).await
    };
    let first =
        client.start_flow_with_client_id(id.clone(), "cash.Payment", payment("1", "PartyB"));
    first.await.unwrap();
    wait_until_queued(&client, "PartyB", 1).await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");

    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    start(&client_a, &id).await.unwrap();
    let lost_id = ClientId::new("lost").unwrap();
    let lost = start(&client_a, &lost_id).await.unwrap();
    pay(&client_a, "3", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    let vault = unconsumed(&client_a).await;
    // PartyB waits for a flow that the backup does not have.
    let request = json!({ "peer": name("PartyA"), "millis": 600_000 });
    start_flow(&client_b, "test.Ask", request).await;
    until("the responder has started", async || client_a.flows().await.unwrap().len() == 1).await;
    // A responder starts before its request is acknowledged, and a resent one would start another.
    wait_until_delivered(&client_b).await;
    a.stop().await;
    put_back(&world, "PartyA", &backup);
    if !has_deposits {
        lose_deposits(&world, "PartyA").await;
    }

    let dump = async || {
        let mut all = Vec::new();
        for table in ["leases", "transactions", "flows", "settings", "database_state"] {
            all.extend(rows(&world, "PartyA", &format!("SELECT * FROM {table}")).await);
        }
        all
    };
    let before = dump().await;
    let dry_run = RecoveryOptions { dry_run: true, ..RecoveryOptions::default() };
    let report = recover(&world, "PartyA", dry_run).await;
    let missing: u64 = report.members.iter().map(|member| member.missing).sum();
    assert_eq!((missing, report.notaries.spent_elsewhere.count), (3, 0));
    assert!(report.is_complete(), "{report:?}");
    assert_contains(&report.notaries.recoverable, "100.00 GBP");
    assert_eq!(dump().await, before);

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.is_complete(), "{report:?}");
    assert_eq!((recovered(&report), report.ended_flows), (3, 1));
    let a = world.start("PartyA").await;
    let client_a = a.client().await;
    wait_until_idle([&client_a, &client_b]).await;
    assert_eq!(unconsumed(&client_a).await, vault);
    let ended = start(&client_a, &id).await.unwrap_err();
    assert_contains(&ended, "outcome unknown");
    let repeated = start(&client_a, &lost_id).await.unwrap_err();
    assert_contains(&repeated, lost["tx"].as_str().unwrap());
    // The recovered client id belongs to its user alone.
    let colleague = a.client_as("colleague", "secret").await.unwrap();
    let nap = json!({ "millis": 0 });
    let nap = colleague.start_flow_with_client_id(lost_id.clone(), "test.Nap", nap).await;
    nap.unwrap().result(TIMEOUT).await.unwrap();
    assert_contains(&start(&client_a, &lost_id).await.unwrap_err(), lost["tx"].as_str().unwrap());
    assert!(colleague.remove_client_id(lost_id.clone(), None).await.unwrap());
    let freed = colleague.remove_client_id_as_admin(lost_id.clone(), Some("admin".into())).await;
    assert!(freed.unwrap());
    let unknown = client_a.reattach_flow_with_client_id(lost_id).await;
    assert_eq!(unknown.unwrap_err().code(), Some(quorate_rpc::ErrorCode::NotFound));
    pay(&client_a, "95", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    assert_eq!(balance(&client_b).await, 10_000);
    stop_all([a, b, notary]).await;
}

/// Waits until the node shows a recovery warning with `text`, or none, and checks that it is healthy.
async fn wait_for_recovery_warning(node: &ActiveNode, text: Option<&str>) {
    until("the health check is up to date", async || {
        let health = node.socket.check_health().await.unwrap();
        let warning = health.warnings.iter().find(|it| it.code == RECOVERY_WARNING);
        let warning = warning.map(|it| it.message.as_str());
        let matches =
            text.map_or(warning.is_none(), |text| warning.is_some_and(|it| it.contains(text)));
        (health.ok && matches).then_some(()).ok_or(format!("{health:?}"))
    })
    .await;
    let (status, body) = http(node.operations, "GET", "/healthz", None, "").await;
    assert_eq!((status, body.contains("recovery-unacknowledged")), (200, text.is_some()));
    assert!(!body.contains("GBP"), "{body}");
    let overview = format!("{:?}", node.client().await.node_overview().await.unwrap());
    assert!(!overview.contains("GBP"), "{overview}");
    assert_eq!(http(node.operations, "GET", "/readyz", None, "").await.0, 200);
    let gauge = metric_value(node, "quorate_recovery_unacknowledged").await;
    assert_eq!(gauge, Some(text.is_some().into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_is_predicted_with_its_amount_and_shown_until_it_is_acknowledged() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    issue(&a.client().await, "1000").await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");
    let a = world.start("PartyA").await;
    let client = a.client().await;
    // The first payment returns as backchain. The last spends a state that the backup lacks.
    for (amount, recipient) in [("1000", "PartyA"), ("100", "PartyB"), ("0.01", "PartyA")] {
        pay(&client, amount, recipient).await.unwrap();
    }
    wait_until_idle([&client, &b.client().await]).await;
    a.stop().await;
    put_back(&world, "PartyA", &backup);
    lose_deposits(&world, "PartyA").await;

    let lost =
        format!("1 state(s) of type cash.Cash.State: 900.00 GBP issued by {}", name("PartyA"));
    let dry_run = RecoveryOptions { dry_run: true, ..RecoveryOptions::default() };
    let predicted = recover(&world, "PartyA", dry_run.clone()).await;
    assert_contains(&predicted.notaries.recoverable, "1000.00 GBP");
    let actual = recover(&world, "PartyA", RecoveryOptions::default()).await;
    for report in [predicted, actual, recover(&world, "PartyA", dry_run.clone()).await] {
        assert_eq!(report.notaries.lost.to_string(), lost);
        assert!(!report.is_complete() && !report.can_fetch_more(), "{report:?}");
    }

    let a = world.start("PartyA").await;
    wait_for_recovery_warning(&a, Some(&lost)).await;
    command(&world, "PartyA", acknowledge::recovery).await.unwrap().unwrap();
    wait_for_recovery_warning(&a, None).await;
    a.stop().await;

    // The next recovery omits that loss, but cannot rule out a lost issuance.
    assert!(recover(&world, "PartyA", RecoveryOptions::default()).await.is_complete());
    let a = world.start("PartyA").await;
    wait_for_recovery_warning(&a, Some("issuance")).await;
    stop_all([a, b, notary]).await;
}

/// The payer's distribution records have come back too, so the payee can recover from it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs several recoveries"]
async fn payer_and_payee_recover_empty_databases_in_turn() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    issue(&client_a, "100").await;
    // These reach PartyB only as backchain.
    for _ in 0..5 {
        pay(&client_a, "100", "PartyA").await.unwrap();
    }
    pay(&client_a, "10", "PartyB").await.unwrap();
    let attachment = client_a.upload_attachment(b"terms").await.unwrap();
    let note = json!({ "attachment": attachment, "peer": name("PartyB") });
    run_ok(&client_a, "test.Share", note).await;
    wait_until_idle([&client_a, &client_b]).await;
    let vaults = [unconsumed(&client_a).await, unconsumed(&client_b).await];

    let mut nodes = Vec::new();
    for (node, organisation) in [(a, "PartyA"), (b, "PartyB")] {
        node.stop().await;
        delete_database(&world, organisation);
        lose_deposits(&world, organisation).await;
        let node = world.node_options(organisation);
        let options = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
        let refused = recover_node(node, &options, &|_, _, _| {}).await;
        assert!(matches!(refused, Err(RecoveryError::NotReset)));
        let report = recover(&world, organisation, RecoveryOptions::default()).await;
        let report = except_lost_deposits(report);
        assert!(report.is_complete(), "{report:?}");
        assert_eq!(recovered(&report), 8);
        nodes.push(world.start(organisation).await);
    }
    let client_a = nodes[0].client().await;
    let client_b = nodes[1].client().await;
    assert_eq!(unconsumed(&client_a).await, vaults[0]);
    assert_eq!(unconsumed(&client_b).await, vaults[1]);
    wait_until_delivered(&client_a).await;
    pay(&client_b, "10", "PartyA").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    assert_eq!(balance(&client_a).await, 10_000);
    stop_all(nodes.into_iter().chain([notary])).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs several recoveries"]
async fn interrupted_recovery_resumes_and_a_later_run_asks_the_member_that_was_down() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let coin = StateRef::new(issue(&a.client().await, "100").await, 0);
    a.stop().await;
    let backup = back_up(&world, "PartyA");
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    pay(&client_a, "10", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    stop_all([a, b]).await;
    put_back(&world, "PartyA", &backup);
    lose_deposits(&world, "PartyA").await;

    // The command is dropped without any cleanup once it has reset the database.
    let node = world.node_options("PartyA");
    let options = RecoveryOptions::default();
    let tasks = node.tasks.clone();
    let fetching = Notify::new();
    let on_progress = |_: &str, _, _| fetching.notify_one();
    tokio::select! {
        result = recover_node(node, &options, &on_progress) => panic!("{result:?}"),
        () = fetching.notified() => {}
    }
    tasks.stop(TIMEOUT).await;
    let store = connect_store(&world.directory("PartyA")).await;
    assert!(store.quarantine_status().await.unwrap().is_some());
    let incarnation = store.incarnation().await.unwrap();

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    let failed = report.members.iter().filter(|it| it.failure.is_some());
    assert_eq!(Vec::from_iter(failed.map(|it| &it.name)), [&name("PartyB")]);
    assert_eq!(report.notaries.spent_elsewhere.first, [coin]);
    assert!(!report.is_complete());
    assert_eq!(store.incarnation().await.unwrap(), incarnation);
    store.close().await;
    // The coin is now marked as consumed, but the payment is still missing.
    let options = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    let report = recover(&world, "PartyA", options.clone()).await;
    assert_eq!(report.notaries.spent_elsewhere.first, [coin]);
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    assert_eq!(balance(&client).await, 0);
    start_flow(&client, "test.Nap", json!({ "millis": 600_000 })).await;
    a.stop().await;

    let report = recover(&world, "PartyA", options).await;
    assert!(report.is_complete(), "{report:?}");
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert_eq!(balance(&client).await, 9_000);
    assert_eq!(client.flows().await.unwrap().len(), 1);
    stop_all([a, b, notary]).await;
}

/// The payee's backup has the payment in flight, and the payer is down, so only the notary knows.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `payer_recovers_payments_and_ends_the_flow_in_its_backup`"]
async fn in_flight_transaction_is_settled_with_the_notary() {
    let mut specs = two_parties_and_notary();
    specs[1] = node_spec("PartyB").on_postgres();
    let world = TestNetwork::new(specs).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client_a = a.client().await;
    issue(&client_a, "100").await;
    let (paying, b) = pause_accepted_payment(&world, &client_a).await;
    b.stop().await;
    assert!(client_a.retry_flow(paying.id().clone()).await.unwrap());
    paying.result(TIMEOUT).await.unwrap();
    a.stop().await;
    lose_deposits(&world, "PartyB").await;

    let report = recover(&world, "PartyB", RecoveryOptions::default()).await;
    assert_eq!((report.notaries.finalised, report.ended_flows), (1, 1));
    let b = world.start("PartyB").await;
    assert_eq!(balance(&b.client().await).await, 1_000);
    stop_all([b, notary]).await;
}

/// The initiator reads PartyB's acceptance only after PartyB has lost it and has recovered.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a slower variant of `payer_recovers_payments_and_ends_the_flow_in_its_backup`"]
async fn transaction_is_recovered_while_its_initiator_waits_for_another_peer() {
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("Slow"));
    let world = TestNetwork::new(specs).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let tx = issue(&client_a, "100").await;
    let arguments = json!({ "tx": tx, "peer": name("PartyB") });
    run_ok(&client_a, "test.Report", arguments).await;
    wait_until_idle([&client_a, &client_b]).await;
    let peers = [name("Slow"), name("PartyB")];
    let arguments = json!({ "states": [StateRef::new(tx, 0)], "peers": peers });
    let spending = start_flow(&client_a, "test.SpendAgain", arguments).await;
    let count = async |sql| rows(&world, "PartyB", sql).await.len();
    until("PartyB has accepted", async || {
        count("SELECT 1 FROM flows WHERE progress LIKE 'Waiting for the notarised%'").await == 1
    })
    .await;
    wait_until_delivered(&client_b).await;
    b.stop().await;
    delete_database(&world, "PartyB");
    lose_deposits(&world, "PartyB").await;

    recover(&world, "PartyB", RecoveryOptions::default()).await;
    let slow = world.start("Slow").await;
    spending.result(TIMEOUT).await.unwrap();
    assert_eq!(count("SELECT 1 FROM transactions").await, 2);
    let b = world.start("PartyB").await;
    until("the transaction is final", async || {
        count("SELECT 1 FROM transactions WHERE status = 1").await == 2
    })
    .await;
    stop_all([a, b, slow, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `payer_recovers_payments_and_ends_the_flow_in_its_backup`"]
async fn observer_recovers_other_states_only_from_a_named_member() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA").on_postgres();
    let world = TestNetwork::new(specs).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let tx = issue(&client_a, "100").await;
    let arguments = json!({ "tx": tx, "peer": name("PartyB") });
    run_ok(&client_a, "test.Report", arguments).await;
    wait_until_idle([&client_a, &client_b]).await;
    b.stop().await;
    delete_database(&world, "PartyB");
    lose_deposits(&world, "PartyB").await;

    for (observed, states) in [(vec![], 0), (vec![name("PartyA").into()], 1)] {
        let options = RecoveryOptions { observed, ..RecoveryOptions::default() };
        let report = recover(&world, "PartyB", options).await;
        let report = except_lost_deposits(report);
        assert_eq!(report.is_complete(), states == 1, "{report:?}");
        let vault = rows(&world, "PartyB", VAULT_STATES).await;
        assert_eq!(vault.len(), states);
    }
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn database_with_spent_states_is_refused() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "1").await;
    pay(&client, "1", "PartyA").await.unwrap();
    stop_all([a, notary]).await;
    // The second configuration does not show that the database belongs to a notary.
    for is_configured in [true, false] {
        let node = || {
            let mut node = world.node_options("Notary");
            node.configuration.notary.take_if(|_| !is_configured);
            node
        };
        let options = RecoveryOptions::default();
        let recovered = recover_node(node(), &options, &|_, _, _| {}).await;
        let marked = quorate_node::mark_restored(node()).await;
        for error in [recovered.unwrap_err(), marked.unwrap_err()] {
            assert!(matches!(error, RecoveryError::Notary), "{error:?}");
            assert_contains(&error, "quorate notary recover");
        }
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn fetch_only_abandons_just_the_transactions_of_lost_flows(
    #[values(false, true)] from_deposit: bool,
) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let payer = a.client().await;
    issue(&payer, "100").await;
    start_flow(&payer, "test.Nap", json!({ "millis": 600_000 })).await;
    stop_all([a, b]).await;
    let backup = back_up(&world, "PartyA");
    let a = world.start("PartyA").await;
    let (_, b) = pause_accepted_payment(&world, &a.client().await).await;
    a.stop().await;
    let fetch_abandoned = async || {
        let options = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
        let report = recover(&world, "PartyA", options).await;
        assert_eq!(report.notaries.in_flight, 1, "{report:?}");
        rows(&world, "PartyA", "SELECT 1 FROM transactions WHERE abandoned = 1").await.len()
    };
    assert_eq!(fetch_abandoned().await, 0);

    put_back(&world, "PartyA", &backup);
    let mut running = vec![notary];
    if from_deposit {
        b.stop().await;
    } else {
        lose_deposits(&world, "PartyA").await;
        running.push(b);
    }
    assert_eq!(fetch_abandoned().await, 1);
    stop_all(running).await;
}
