//! Tests that a node deposits its transactions with the notary, and recovers them from there.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_cash::Payment;
use quorate_cash::cash::{self, Cash};
use quorate_flow::standard::finalise;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_identity::DepositKey;
use quorate_ledger::{
    AttachmentId, Contract, StateRef, TransactionBuilder, TransactionState, TxId,
};
use quorate_node::acknowledge;
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_flow_runner::deposits::parcel::{self, Item, Piece};
use quorate_rpc::api::{ClientId, FlowKey};
use quorate_rpc::{Client, ErrorCode, RunningFlow};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::proxy::Proxy;
use rstest::rstest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::app::sign;
use crate::backup::{OVERWRITE, backup_of, restore};
use crate::ledger_recovery::{
    back_up, delete_database, edit_database, edit_notary, lose_deposits, put_back, recover, rows,
    wait_until_idle,
};
use crate::map_service::keys_in;
use crate::metrics::metric_value;
use crate::notary_recovery;
use crate::rollback::replace_database;
use crate::stand_in::NotaryStandIn;
use crate::world::*;

/// Gives a coin of 10.00 GBP to PartyB.
#[derive(Serialize, Deserialize)]
pub(crate) struct Give {
    pub(crate) coin: StateRef,
    pub(crate) attachment: Option<AttachmentId>,
    pub(crate) is_informed: bool,
}

impl Flow for Give {
    const NAME: &'static str = "gift.Give";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let payee = ctx.party(&name("PartyB")).await?;
        let coin = ctx.states(vec![self.coin]).await?.remove(0);
        let gift = coin.read::<Cash>().unwrap().token().held_by(&payee, 1_000);
        let notary = coin.state.notary.clone();
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_input(&coin)
            .add_output(TransactionState::new(&gift, coin.state.contract.code, notary))
            .add_command(cash::move_command([ctx.me().owning_key]));
        if let Some(attachment) = self.attachment {
            builder = builder.add_attachment(attachment);
        }
        let signed = sign(&ctx, builder).await?;
        let session = ctx.session_for(&payee.name, Payment::NAME).await?;
        let session = if self.is_informed { session.informed() } else { session };
        Ok(finalise(&ctx, &signed, &[session]).await?.id())
    }
}

struct GiftApp;

impl App for GiftApp {
    fn name(&self) -> &str {
        "gift"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Give>();
    }
}

/// Starts PartyA with [`GiftApp`].
pub(crate) async fn start_giver(world: &TestNetwork) -> ActiveNode {
    let mut apps = world.apps("PartyA");
    apps.push(Arc::new(GiftApp));
    let started = world.launch("PartyA", &world.directory("PartyA"), apps).await;
    started.unwrap().wait_until_active().await.unwrap()
}

async fn party_and_notary() -> TestNetwork {
    TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await
}

fn dry_run() -> RecoveryOptions {
    RecoveryOptions { dry_run: true, ..RecoveryOptions::default() }
}

fn five_pounds() -> Value {
    json!({ "amount": "5", "currency": "GBP" })
}

fn deposit_key(world: &TestNetwork, organisation: &str) -> DepositKey {
    let directory = world.directory(organisation);
    let configuration = load_configuration(&directory);
    quorate_node_keys::deposit_key(&configuration.key_options(), &keys_in(&directory)).unwrap()
}

pub(crate) async fn parcels(world: &TestNetwork, worker: &str, member: &str) -> Vec<Vec<u8>> {
    let store = connect_store(&world.directory(worker)).await;
    let stored = store.parcels(&name(member), 0, 1 << 20).await.unwrap();
    store.close().await;
    stored.into_iter().map(|parcel| parcel.bytes).collect()
}

/// Waits until `worker` holds PartyA's deposit of the small transaction `tx`.
async fn wait_until_deposited(world: &TestNetwork, worker: &str, tx: TxId) {
    let key = deposit_key(world, "PartyA");
    until("the worker holds the deposit", async || {
        let sealed = parcels(world, worker, "PartyA").await;
        let mut ids = BTreeSet::new();
        for piece in sealed.iter().flat_map(|it| parcel::open(&key, it).unwrap().pieces) {
            if let Piece::Whole(bytes) = piece
                && let Item::Transaction(deposit) = borsh::from_slice::<Item>(&bytes).unwrap()
            {
                ids.insert(deposit.transaction.id());
            }
        }
        ids.contains(&tx)
    })
    .await;
}

/// Selects one row for each worker that the node's repair job has checked.
const CHECKED_WORKERS: &str = "SELECT 1 FROM settings WHERE name LIKE 'depositsConfirmed %'";

/// Starts PartyA, and waits for its first repair, which could otherwise make the deposits that a
/// test expects from a flow.
async fn start_repaired(world: &TestNetwork, workers: usize) -> ActiveNode {
    let a = world.start("PartyA").await;
    until("all workers are checked", async || {
        rows(world, "PartyA", CHECKED_WORKERS).await.len() == workers
    })
    .await;
    a
}

/// Waits for PartyA's repair mark for incarnation 1 of the notary's database.
async fn wait_until_restore_is_repaired(world: &TestNetwork) {
    until("the repair is complete", async || {
        let sql = "SELECT 1 FROM settings
            WHERE name LIKE 'depositsRepaired %' AND value LIKE '%],1]%'";
        rows(world, "PartyA", sql).await.len() == 1
    })
    .await;
}

async fn wait_until_deposit_fails(client: &Client) {
    until("a flow waits for its deposit", async || {
        let flows = client.flows().await.unwrap();
        let mut steps = flows.into_iter().filter_map(|flow| flow.progress);
        steps.any(|step| step.starts_with("Waiting to deposit"))
    })
    .await;
}

enum Rollback {
    Restore,
    /// An old copy replaces the database file.
    Copy,
}

/// PartyA has one large coin, and perhaps 20 small ones, in pounds. No other member has the merge
/// that follows its payment, or its payment to itself.
#[rstest]
#[case::merge(1_000_000, Some(500), "100000", "PartyB", 91_000_000, Rollback::Restore)]
#[case::own_payment(1_000_000, None, "0.01", "PartyA", 100_000_000, Rollback::Restore)]
#[case::merge_after_copy(1_000, Some(1), "500", "PartyB", 52_000, Rollback::Copy)]
#[tokio::test(flavor = "multi_thread")]
async fn transaction_without_counterparty_is_recovered(
    #[case] large: i64,
    #[case] small: Option<i64>,
    #[case] amount: &str,
    #[case] recipient: &str,
    #[case] pence_left: i64,
    #[case] rollback: Rollback,
) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_repaired(&world, 1).await;
    let client = a.client().await;
    let mut total = 0;
    for pounds in [large].into_iter().chain([small; 20].into_iter().flatten()) {
        issue(&client, &pounds.to_string()).await;
        total += pounds;
    }
    a.stop().await;
    let backup = backup_of(&world, "PartyA").await;
    let copy = back_up(&world, "PartyA");
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let client_b = b.client().await;
    pay(&client, amount, recipient).await.unwrap();
    wait_until_idle([&client, &client_b]).await;
    a.stop().await;
    let base = world.directory("PartyA");
    match rollback {
        Rollback::Restore => {
            restore(&backup, &base, OVERWRITE).await.unwrap();
        }
        Rollback::Copy => replace_database(copy.path(), &base),
    }

    let predicted = recover(&world, "PartyA", dry_run()).await;
    assert_contains(&predicted.notaries.recoverable, &format!(": {total}.00 GBP"));
    let actual = recover(&world, "PartyA", RecoveryOptions::default()).await;
    for report in [predicted, actual] {
        assert!(report.is_complete() && report.deposits.recovered == 1, "{report:?}");
    }
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert_eq!(balance(&client).await, pence_left);
    assert_eq!(balance(&client_b).await, total * 100 - pence_left);
    pay(&client, &(pence_left / 100).to_string(), "PartyB").await.unwrap();
    wait_until_idle([&client, &client_b]).await;
    assert_eq!(balance(&client_b).await, total * 100);
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_issuance_is_recovered_with_its_client_id() {
    let world = party_and_notary().await;
    let notary = world.start("Notary").await;
    start_repaired(&world, 1).await.stop().await;
    let backup = back_up(&world, "PartyA");
    let issue_once = async |client: &Client| {
        let id = ClientId::new("once").unwrap();
        let started = client.start_flow_with_client_id(id, "cash.Issue", five_pounds());
        started.await?.result(TIMEOUT).await
    };
    let a = world.start("PartyA").await;
    let issued = issue_once(&a.client().await).await.unwrap();
    a.stop().await;
    put_back(&world, "PartyA", &backup);

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.is_complete() && report.deposits.recovered == 1, "{report:?}");
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert_contains(&issue_once(&client).await.unwrap_err(), issued["tx"].as_str().unwrap());
    assert_eq!(balance(&client).await, 500);
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payee_recovers_backchain_and_attachment_without_the_payer() {
    // An offer carries 16 ancestors, so the payee stages this backchain.
    const MOVES: u64 = 18;
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("PartyC"));
    let world = TestNetwork::new(specs).await;
    let notary = world.start("Notary").await;
    let [b, c] = world.start_all(["PartyB", "PartyC"]).await;
    let a = start_giver(&world).await;
    let payer = a.client().await;
    let mut tx = issue(&payer, "10").await;
    for _ in 0..MOVES {
        tx = pay(&payer, "10", "PartyA").await.unwrap();
    }
    let content = Vec::from_iter((0..50_000_u32).flat_map(u32::to_be_bytes));
    let id = payer.upload_attachment(&content).await.unwrap();
    let give = Give { coin: StateRef::new(tx, 0), attachment: Some(id), is_informed: false };
    run_ok(&payer, Give::NAME, json!(give)).await;
    wait_until_idle([&payer, &b.client().await]).await;
    stop_all([a, b]).await;
    delete_database(&world, "PartyB");

    let report = recover(&world, "PartyB", RecoveryOptions::default()).await;
    assert_eq!(report.deposits.recovered, MOVES + 2, "{report:?}");
    let b = world.start("PartyB").await;
    let payee = b.client().await;
    let next = c.client().await;
    assert_eq!(balance(&payee).await, 1_000);
    pay(&payee, "10", "PartyC").await.unwrap();
    wait_until_idle([&payee, &next]).await;
    assert_eq!(balance(&next).await, 1_000);
    assert_eq!(next.open_attachment(id).await.unwrap(), content);
    stop_all([b, c, notary]).await;
}

#[rstest]
#[case::deposited(false)]
#[case::repaired(true)]
#[tokio::test(flavor = "multi_thread")]
async fn party_without_outputs_gets_its_distribution_record_back(#[case] is_repaired: bool) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "1").await, 0);
    let arguments = json!({ "states": [coin], "peers": [name("PartyB")] });
    run_ok(&client, "test.SpendAgain", arguments).await;
    stop_all([a, b]).await;
    if is_repaired {
        edit_notary(&world, "DELETE FROM deposits; UPDATE database_state SET incarnation = 1")
            .await;
        let a = world.start("PartyA").await;
        wait_until_restore_is_repaired(&world).await;
        a.stop().await;
    }
    delete_database(&world, "PartyA");

    recover(&world, "PartyA", RecoveryOptions::default()).await;
    let sql = "SELECT 1 FROM distributions WHERE sent = 1 AND peer LIKE '%PartyB%'";
    assert_eq!(rows(&world, "PartyA", sql).await.len(), 1);
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parcels_contain_no_plaintext() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_giver(&world).await;
    let client = a.client().await;
    let issued = issue(&client, "10").await;
    let attachment = Some(client.upload_attachment(b"secret terms").await.unwrap());
    let give = Give { coin: StateRef::new(issued, 0), attachment, is_informed: false };
    run_ok(&client, Give::NAME, json!(give)).await;
    stop_all([a, b, notary]).await;

    let secrets: [&[u8]; 3] = [b"secret terms", b"cash.Cash.State", issued.as_bytes()];
    let notary_key = deposit_key(&world, "Notary");
    for member in ["PartyA", "PartyB"] {
        let key = deposit_key(&world, member);
        let sealed = parcels(&world, "Notary", member).await;
        assert!(sealed.iter().all(|it| notary_key.open(it).is_none()));
        let opened = Vec::from_iter(sealed.iter().flat_map(|it| key.open(it).unwrap()));
        for secret in secrets {
            let is_in = |bytes: &[u8]| bytes.windows(secret.len()).any(|it| it == secret);
            assert!(is_in(&opened) && !is_in(&sealed.concat()), "{member}: {secret:?}");
        }
    }
}

/// A new connection needs three round trips for its first response, which here exceeds the initial
/// timeouts. An overloaded node or firewall has the same effect.
#[tokio::test(flavor = "multi_thread")]
async fn issuance_completes_with_a_slow_notary() {
    let port = free_port();
    let proxy = Proxy::start(port).unwrap();
    let notary = node_spec("Notary").notary().with(&format!(
        r#"p2pAddress = "127.0.0.1:{}", messagingServerAddress = "127.0.0.1:{port}""#,
        proxy.port()
    ));
    let world = TestNetwork::new(vec![node_spec("PartyA"), notary]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "1").await;

    proxy.set_delay(Duration::from_millis(1800));
    proxy.cut();
    proxy.resume();
    let issuing = start_flow(&client, "cash.Issue", five_pounds()).await;
    issuing.result(3 * TIMEOUT).await.unwrap();
    proxy.set_delay(Duration::ZERO);
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn issuance_and_acceptance_wait_for_the_notary() {
    const FAILING: &str = "quorate_deposits_failing_notaries";
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let payer = a.client().await;
    issue(&payer, "10").await;
    let paying = start_flow(&payer, "cash.Payment", payment("4", "PartyB")).await;
    wait_until_queued(&payer, "PartyB", 1).await;
    notary.stop().await;

    let b = world.start("PartyB").await;
    let payee = b.client().await;
    let issuing = start_flow(&payer, "cash.Issue", five_pounds()).await;
    wait_until_deposit_fails(&payer).await;
    wait_until_deposit_fails(&payee).await;
    assert_eq!(rows(&world, "PartyA", VAULT_STATES).await.len(), 1);
    assert!(rows(&world, "PartyB", "SELECT 1 FROM transactions").await.is_empty());
    let requests = "SELECT 1 FROM outbox WHERE peer LIKE '%Notary%'";
    assert!(rows(&world, "PartyA", requests).await.is_empty());
    assert_eq!(metric_value(&b, FAILING).await, Some(1.0));

    let notary = world.start("Notary").await;
    issuing.result(TIMEOUT).await.unwrap();
    paying.result(TIMEOUT).await.unwrap();
    wait_until_idle([&payer, &payee]).await;
    assert_eq!((balance(&payer).await, balance(&payee).await), (1_100, 400));
    assert_eq!(metric_value(&b, FAILING).await, Some(0.0));
    stop_all([a, b, notary]).await;
}

/// The payment follows a successful deposit, so its own deposit is normally detached. On a busy
/// machine it may wait before its offer instead. The notary refuses only PartyA's deposits, because
/// a payee that cannot deposit would itself keep the payer from asking the notary.
#[tokio::test(flavor = "multi_thread")]
async fn payment_is_not_notarised_while_its_detached_deposit_fails() {
    let mut specs = two_parties_and_notary();
    // Each member gets 1 MiB.
    specs[2] = node_spec("Notary").notary().with("notary.maxDepositSize = 4MiB");
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_repaired(&world, 1).await;
    let payer = a.client().await;
    let payee = b.client().await;
    // A stream keeps its row after its messages have left the outbox.
    let requests = "SELECT 1 FROM outbound_streams WHERE peer LIKE '%Notary%'";
    let spent = "SELECT 1 FROM notary_states";

    issue(&payer, "10").await;
    let fill = "UPDATE deposits SET ends_at = ends_at + 1048576 WHERE member LIKE '%PartyA%'";
    edit_notary(&world, fill).await;
    let paying = start_flow(&payer, "cash.Payment", payment("4", "PartyB")).await;
    wait_until_deposit_fails(&payer).await;
    assert!(rows(&world, "PartyA", requests).await.is_empty());
    assert!(rows(&world, "Notary", spent).await.is_empty());
    assert_eq!(balance(&payee).await, 0);

    let free = "UPDATE deposits SET ends_at = ends_at - 1048576 WHERE member LIKE '%PartyA%'";
    edit_notary(&world, free).await;
    let paid = paying.result(TIMEOUT).await.unwrap();
    wait_until_idle([&payer, &payee]).await;
    assert_eq!((balance(&payer).await, balance(&payee).await), (600, 400));
    assert!(!rows(&world, "PartyA", requests).await.is_empty());
    assert!(!rows(&world, "Notary", spent).await.is_empty());
    wait_until_deposited(&world, "Notary", paid["tx"].as_str().unwrap().parse().unwrap()).await;
    stop_all([a, b, notary]).await;
}

/// The payment follows a successful deposit, but the receipt shows that its own deposit must fail.
/// An offer would leave the payee in doubt until the notary has space again.
#[tokio::test(flavor = "multi_thread")]
async fn payment_is_not_offered_after_a_deposit_has_used_up_the_quota() {
    // PartyA's share of `maxDepositSize`.
    const QUOTA: u64 = 1 << 20;
    let mut specs = two_parties_and_notary();
    specs[2] = node_spec("Notary").notary().with("notary.maxDepositSize = 4MiB");
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = world.start("PartyA").await;
    // The repair mark could otherwise take the last byte.
    let marks = "SELECT 1 FROM settings WHERE name LIKE 'depositsRepaired %'";
    until("the repair is complete", async || rows(&world, "PartyA", marks).await.len() == 1).await;
    let payer = a.client().await;
    issue(&payer, "10").await;

    // A worker accepts a deposit while one byte is free, so the next issuance uses up the quota.
    let fill = format!("UPDATE deposits SET ends_at = {} WHERE member LIKE '%PartyA%'", QUOTA - 1);
    edit_notary(&world, &fill).await;
    issue(&payer, "1").await;
    start_flow(&payer, "cash.Payment", payment("4", "PartyB")).await;
    wait_until_deposit_fails(&payer).await;
    assert!(rows(&world, "PartyB", "SELECT 1 FROM transactions").await.is_empty());
    assert!(b.client().await.flows().await.unwrap().is_empty());
    stop_all([a, b, notary]).await;
}

/// Starts PartyA and a flow whose issuance is then in flight, but not deposited. The notary is down.
async fn start_undeposited_issuance(
    world: &TestNetwork,
    class: &str,
    arguments: Value,
) -> (ActiveNode, RunningFlow) {
    let notary = world.start("Notary").await;
    let a = start_repaired(world, 1).await;
    notary.stop().await;
    let stand_in = NotaryStandIn::without_deposits(world.node_options("Notary")).await;
    let client = a.client().await;
    let started = client.start_flow_with_client_id(issuance_id(), class, arguments);
    let flow = started.await.unwrap();
    let sql = "SELECT 1 FROM transactions";
    until("the issuance is in flight", async || rows(world, "PartyA", sql).await.len() == 1).await;
    stand_in.stop().await;
    wait_until_deposit_fails(&client).await;
    (a, flow)
}

fn issuance_id() -> ClientId {
    ClientId::new("issuance").unwrap()
}

/// The store rejects the flow's next step, which must not hospitalise it. The statement stands in for a
/// `RecoverFinality` that wins the race with the flow, which a test cannot arrange.
#[tokio::test(flavor = "multi_thread")]
async fn running_flow_pays_with_an_issuance_that_has_become_final_meanwhile() {
    let specs = vec![node_spec("PartyA").on_postgres(), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let arguments = payment("5", "PartyA");
    let (a, flow) = start_undeposited_issuance(&world, "cash.IssueAndPay", arguments).await;
    world.sql("PartyA", "UPDATE transactions SET status = 1").await;

    let notary = world.start("Notary").await;
    flow.result(TIMEOUT).await.unwrap();
    assert_eq!(balance(&a.client().await).await, 500);
    stop_all([a, notary]).await;
}

/// Otherwise another flow could spend the output before the issuing flow has resumed.
#[tokio::test(flavor = "multi_thread")]
async fn fetch_leaves_an_issuance_to_its_flow() {
    let world = party_and_notary().await;
    let arguments = payment("5", "PartyA");
    let (a, _) = start_undeposited_issuance(&world, "cash.IssueAndPay", arguments).await;
    a.stop().await;
    let notary = world.start("Notary").await;
    let fetch_only = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    assert_eq!(recover(&world, "PartyA", fetch_only).await.notaries.in_flight, 1);
    assert!(rows(&world, "PartyA", VAULT_STATES).await.is_empty());

    let a = world.start("PartyA").await;
    let client = a.client().await;
    let status = client.flow_status(FlowKey::Client(issuance_id()), TIMEOUT).await.unwrap();
    assert_eq!(status.error, None);
    assert_eq!(balance(&client).await, 500);
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_flow_notices_that_its_issuance_has_been_spent() {
    let world = party_and_notary().await;
    let arguments = payment("5", "PartyA");
    let (a, flow) = start_undeposited_issuance(&world, "cash.IssueAndPay", arguments).await;
    let client = a.client().await;
    assert!(client.pause_flow(flow.id().clone()).await.unwrap());
    let refusal = client.kill_flow(flow.id().clone()).await.unwrap_err().to_string();
    let tx: TxId = refusal.split(' ').find_map(|word| word.parse().ok()).expect(&refusal);

    let notary = world.start("Notary").await;
    until("the issuance is final", async || {
        run_ok(&client, "quorate.RecoverFinality", json!({ "transaction": tx })).await;
        balance(&client).await == 500
    })
    .await;
    run_ok(&client, "cash.Payment", payment("5", "PartyA")).await;

    assert!(client.retry_flow(flow.id().clone()).await.unwrap());
    assert_contains(&flow.result(TIMEOUT).await.unwrap_err(), "cannot lock the issued state");
    assert_eq!(balance(&client).await, 500);
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_killed_issuance_is_deposited_and_completed() {
    let world = party_and_notary().await;
    let (a, flow) = start_undeposited_issuance(&world, "cash.Issue", five_pounds()).await;
    let client = a.client().await;
    let flow = flow.id().clone();

    let refusal = client.kill_flow(flow.clone()).await.unwrap_err();
    assert_eq!(refusal.code(), Some(ErrorCode::Conflict));
    let refusal = refusal.to_string();
    let tx: TxId = refusal.split(' ').find_map(|word| word.parse().ok()).expect(&refusal);
    assert!(client.force_kill_flow(flow).await.unwrap());
    let status = client.flow_status(FlowKey::Client(issuance_id()), TIMEOUT).await.unwrap();
    assert_contains(&status.error.unwrap(), "outcome unknown");
    assert_eq!(balance(&client).await, 0);

    let notary = world.start("Notary").await;
    until("the issuance is final", async || balance(&client).await == 500).await;
    a.stop().await;
    wait_until_deposited(&world, "Notary", tx).await;
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_parcels_are_repaired() {
    let world = party_and_notary().await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let tx = issue_once(&a.client().await).await;
    // The repair job runs at each start, so a restart saves the wait for its next poll.
    a.stop().await;
    let a = world.start("PartyA").await;
    let sql = format!(r#"{CHECKED_WORKERS} AND value NOT LIKE '%"end":0,%'"#);
    until("the job has seen the parcel", async || rows(&world, "PartyA", &sql).await.len() == 1)
        .await;
    a.stop().await;
    lose_deposits(&world, "PartyA").await;
    assert!(parcels(&world, "Notary", "PartyA").await.is_empty());

    let a = world.start("PartyA").await;
    wait_until_deposited(&world, "Notary", tx).await;
    a.stop().await;
    delete_database(&world, "PartyA");
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.is_complete(), "{report:?}");
    assert_eq!(rows(&world, "PartyA", VAULT_STATES).await.len(), 1);
    assert_not_repeated(&world, tx).await;
    notary.stop().await;
}

async fn issue_once(client: &Client) -> TxId {
    let id = ClientId::new("once").unwrap();
    let flow = client.start_flow_with_client_id(id, "cash.Issue", five_pounds()).await.unwrap();
    serde_json::from_value(flow.result(TIMEOUT).await.unwrap()["tx"].clone()).unwrap()
}

/// Checks that PartyA refuses the client id of [`issue_once`], and names its transaction.
async fn assert_not_repeated(world: &TestNetwork, tx: TxId) {
    let a = world.start("PartyA").await;
    let id = ClientId::new("once").unwrap();
    let repeated =
        a.client().await.start_flow_with_client_id(id, "cash.Issue", five_pounds()).await;
    assert_contains(&repeated.unwrap_err().to_string(), &tx.to_string());
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn later_recoveries_get_client_tags_and_distribution_records() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let tx = issue_once(&a.client().await).await;
    pay(&a.client().await, "2", "PartyB").await.unwrap();
    wait_until_idle([&a.client().await, &b.client().await]).await;

    // The issuance first returns as a backchain, which has no tag.
    stop_all([a, notary]).await;
    delete_database(&world, "PartyA");
    assert!(!recover(&world, "PartyA", RecoveryOptions::default()).await.is_complete());
    let notary = world.start("Notary").await;
    let fetch_only = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    assert!(recover(&world, "PartyA", fetch_only).await.is_complete());
    assert_not_repeated(&world, tx).await;

    // PartyA recovers from its deposits alone, and is then PartyB's only source.
    b.stop().await;
    delete_database(&world, "PartyA");
    recover(&world, "PartyA", RecoveryOptions::default()).await;
    let a = world.start("PartyA").await;
    delete_database(&world, "PartyB");
    lose_deposits(&world, "PartyB").await;
    recover(&world, "PartyB", RecoveryOptions::default()).await;
    assert_eq!(rows(&world, "PartyB", VAULT_STATES).await.len(), 1);
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_workers_hold_copies_and_a_missed_copy_is_repaired() {
    let shared = tempfile::tempdir().unwrap();
    let section = format!(
        r#"notary {{ validating = false, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/spent.db" }}"#,
        name("Service"),
        shared.path().display()
    );
    let workers = ["First", "Second"].map(|worker| node_spec(worker).with(&section));
    let world = TestNetwork::new(workers.into_iter().chain([node_spec("PartyA")]).collect()).await;
    let first = world.start("First").await;
    let second = world.start("Second").await;
    let a = start_repaired(&world, 2).await;
    let copied = issue(&a.client().await, "1").await;
    // A stopped node cannot supply the second copy by a repair.
    a.stop().await;
    for worker in ["First", "Second"] {
        wait_until_deposited(&world, worker, copied).await;
    }

    second.stop().await;
    let a = world.start("PartyA").await;
    let missed = issue(&a.client().await, "2").await;
    let second = world.start("Second").await;
    wait_until_deposited(&world, "Second", missed).await;

    stop_all([a, first]).await;
    delete_database(&world, "PartyA");
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert_eq!(report.deposits.recovered, 2, "{report:?}");
    let unread = Vec::from_iter(report.deposits.failures.iter().map(|(worker, _)| worker));
    assert_eq!(unread, [&name("First")]);
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_eighth_of_the_quota_is_reserved_for_own_transactions() {
    let mut specs = two_parties_and_notary();
    specs[2] = node_spec("Notary").notary().with("notary.maxDepositSize = 4MiB");
    let world = TestNetwork::new(specs).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let use_quota = async |bytes: u64| {
        let sql = format!("UPDATE deposits SET ends_at = {bytes} WHERE member LIKE '%PartyB%'");
        edit_notary(&world, &sql).await;
    };
    issue(&client_b, "10").await;

    use_quota(7 << 17).await;
    pay(&client_b, "4", "PartyA").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    assert_contains(&pay(&client_a, "1", "PartyB").await.unwrap_err(), "close to their quota");
    pay(&client_b, "2", "PartyA").await.unwrap();

    use_quota(8 << 17).await;
    let issuing = start_flow(&client_b, "cash.Issue", five_pounds()).await;
    wait_until_deposit_fails(&client_b).await;
    wait_for_warning(&b, "deposits-failing", true).await;
    let warnings = b.socket.check_health().await.unwrap().warnings;
    assert_contains(&format!("{warnings:?}"), "the quota is used up");

    // This frees the space, as an expiry does.
    edit_notary(&world, "DELETE FROM deposits").await;
    issuing.result(TIMEOUT).await.unwrap();
    wait_for_warning(&b, "deposits-failing", false).await;
    pay(&client_a, "1", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    assert_eq!((balance(&client_a).await, balance(&client_b).await), (500, 1_000));
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_peer_cannot_use_up_the_quota_for_the_others() {
    let mut specs = two_parties_and_notary();
    specs[2] = node_spec("Notary").notary().with("notary.maxDepositSize = 4MiB");
    specs.push(node_spec("PartyC"));
    let world = TestNetwork::new(specs).await;
    let [b, c, notary] = world.start_all(["PartyB", "PartyC", "Notary"]).await;
    let a = start_giver(&world).await;
    let client_a = a.client().await;
    let client_c = c.client().await;
    let coin = StateRef::new(issue(&client_a, "10").await, 0);
    issue(&client_c, "10").await;

    // This is more than seven eighths of the quota.
    let content = vec![7; 900 * 1024];
    let attachment = client_a.upload_attachment(&content).await.unwrap();
    let gift = Give { coin, attachment: Some(attachment), is_informed: false };
    let result = run(&client_a, Give::NAME, json!(gift)).await;
    pay(&client_c, "1", "PartyB").await.unwrap();
    assert_contains(&result.unwrap_err(), "has used its share");
    pay_until_rejected(&client_a).await;

    b.stop().await;
    let b = world.start("PartyB").await;
    pay(&client_c, "1", "PartyB").await.unwrap();
    assert_contains(&pay(&client_a, "1", "PartyB").await.unwrap_err(), "has used its share");

    // This frees the space, as an expiry does.
    edit_notary(&world, "DELETE FROM deposits").await;
    pay(&client_a, "1", "PartyB").await.unwrap();
    stop_all([a, b, c, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn coalition_cannot_take_the_part_of_another_peer() {
    const HOSTILE: [&str; 2] = ["PartyA", "PartyD"];
    let mut specs = two_parties_and_notary();
    // Each of the four members gets 1 MiB.
    specs[2] = node_spec("Notary").notary().with("notary.maxDepositSize = 5592405");
    specs.extend([node_spec("PartyC"), node_spec("PartyD")]);
    let world = TestNetwork::new(specs).await;
    let [b, c, notary] = world.start_all(["PartyB", "PartyC", "Notary"]).await;
    for member in HOSTILE {
        let mut apps = world.apps(member);
        apps.push(Arc::new(GiftApp));
        let started = world.launch(member, &world.directory(member), apps).await;
        let node = started.unwrap().wait_until_active().await.unwrap();
        let client = node.client().await;
        let coin = StateRef::new(issue(&client, "10").await, 0);
        let content = member.repeat(150 * 1024);
        let attachment = Some(client.upload_attachment(content.as_bytes()).await.unwrap());
        let gift = Give { coin, attachment, is_informed: false };
        assert_contains(&run(&client, Give::NAME, json!(gift)).await.unwrap_err(), "quota");
        node.stop().await;
    }
    let honest = c.client().await;
    issue(&honest, "10").await;
    pay(&honest, "1", "PartyB").await.unwrap();

    // More members would fill the shared part to its last byte.
    let shared = 13 << 16;
    let sql = format!("UPDATE deposits SET ends_at = {shared} WHERE member LIKE '%PartyB%'");
    edit_notary(&world, &sql).await;
    assert!(pay_until_rejected(&honest).await > 1);
    issue(&b.client().await, "1").await;
    stop_all([b, c, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deposits_of_all_members_stay_within_the_total() {
    let mut specs = two_parties_and_notary();
    specs[2] = node_spec("Notary").notary().with("notary.maxDepositSize = 4MiB");
    specs.extend(["PartyC", "PartyD", "PartyE", "PartyF"].map(node_spec));
    // A notary is no member.
    specs.push(node_spec("Other").notary());
    let world = TestNetwork::new(specs).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let wait_for_quota = async |client: &Client, quota: u64| {
        until("the flow reports the quota", async || {
            let steps = format!("{:?}", client.flows().await.unwrap());
            let expected = format!("of {quota} bytes), and it shrinks when members join");
            steps.contains(&expected).then_some(()).ok_or(steps)
        })
        .await;
    };
    issue(&client_a, "10").await;
    issue(&client_b, "10").await;

    // PartyA has filled the quota that it had as the only member.
    let fill = format!("UPDATE deposits SET ends_at = {} WHERE member LIKE '%PartyA%'", 1 << 20);
    edit_notary(&world, &fill).await;
    wait_for_warning(&notary, "deposit-space-low", true).await;
    let warning = format!("{:?}", notary.socket.check_health().await.unwrap().warnings);
    assert_contains(&warning, "O=PartyA");
    let first = start_flow(&client_a, "cash.Issue", five_pounds()).await;
    wait_for_quota(&client_a, 512 << 10).await;
    issue(&client_b, "1").await;

    // The parcels of departed members take the rest.
    let departed =
        format!("INSERT INTO deposits VALUES ('{}', 0, {}, 0, x'')", name("Old"), 3 << 20);
    edit_notary(&world, &departed).await;
    until("the quota has shrunk", async || {
        let warnings = notary.socket.check_health().await.unwrap().warnings;
        warnings.iter().any(|it| it.message.contains("quota of 0,"))
    })
    .await;
    let second = start_flow(&client_b, "cash.Issue", five_pounds()).await;
    wait_for_quota(&client_b, 0).await;

    // This frees the space, as an expiry does.
    edit_notary(&world, "DELETE FROM deposits").await;
    wait_for_warning(&notary, "deposit-space-low", false).await;
    first.result(TIMEOUT).await.unwrap();
    second.result(TIMEOUT).await.unwrap();
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn validating_notary_stores_no_backchain_of_a_member_over_its_rate() {
    let mut specs = two_parties_and_notary();
    specs[2] =
        node_spec("Notary").with("notary { validating = true, maxMemberStatesPerSecond = 1 }");
    let world = TestNetwork::new(specs).await;
    let notary = world.start("Notary").await;
    let a = start_giver(&world).await;
    let client = a.client().await;
    let metric = async |metric: &str| {
        let metric =
            format!("quorate_notary_member_{metric}_total{{member=\"{}\"}}", name("PartyA"));
        metric_value(&notary, &metric).await.unwrap_or(0.0)
    };
    let give = async |attachment| {
        let coin = StateRef::new(issue(&client, "10").await, 0);
        start_flow(&client, Give::NAME, json!(Give { coin, attachment, is_informed: true })).await;
    };
    let stored = async || rows(&world, "Notary", "SELECT 1 FROM transactions").await.len();

    give(Some(client.upload_attachment(&vec![7; 200 * 1024]).await.unwrap())).await;
    until("the first backchain is stored", async || stored().await > 0).await;
    assert!(metric("states").await > 200.0);
    until("the first request waits", async || metric("overloads").await > 0.0).await;
    give(None).await;
    until("the second request is declined", async || metric("overloads").await > 1.0).await;
    stop_all([a, notary]).await;
    assert_eq!(stored().await, 1);
}

/// Returns how many payments PartyB accepts. They must fit in a guaranteed part of at most 16 KiB.
async fn pay_until_rejected(payer: &Client) -> usize {
    for accepted in 0..25 {
        if let Err(error) = pay(payer, "0.01", "PartyB").await {
            assert_contains(&error, "has used its share");
            return accepted;
        }
    }
    panic!("the payer has exceeded its guaranteed part");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_deposits_make_the_recovery_of_an_older_database_incomplete() {
    let world = party_and_notary().await;
    let notary = world.start("Notary").await;
    let a = start_repaired(&world, 1).await;
    issue(&a.client().await, "1").await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");
    let a = world.start("PartyA").await;
    let client = a.client().await;
    issue(&client, "2").await;
    edit_notary(&world, "UPDATE deposits SET stored_at = 0").await;
    issue(&client, "4").await;
    issue(&client, "8").await;
    // A worker deletes expired parcels when it starts.
    stop_all([a, notary]).await;
    let notary = world.start("Notary").await;
    let sql = "SELECT 1 FROM deposits WHERE stored_at = 0";
    until("the parcels have expired", async || rows(&world, "Notary", sql).await.is_empty()).await;
    let report = recover(&world, "PartyA", dry_run()).await;
    assert!(report.is_complete(), "{report:?}");

    put_back(&world, "PartyA", &backup);
    for options in [dry_run(), RecoveryOptions::default()] {
        let report = recover(&world, "PartyA", options).await;
        assert!(report.deposits.expired_before.is_some(), "{report:?}");
        assert!(!report.is_complete() && !report.can_fetch_more(), "{report:?}");
        assert_eq!(report.deposits.recovered, 2);
    }
    notary.stop().await;
}

#[rstest]
#[case::deposited(false)]
#[case::repaired(true)]
#[tokio::test(flavor = "multi_thread")]
async fn delivery_to_an_informed_party_survives_a_rollback(#[case] is_repaired: bool) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let coin = StateRef::new(issue(&a.client().await, "10").await, 0);
    a.stop().await;
    let backup = back_up(&world, "PartyA");
    let a = start_giver(&world).await;
    let give = Give { coin, attachment: None, is_informed: true };
    let given = run_ok(&a.client().await, Give::NAME, json!(give)).await;
    a.stop().await;
    if is_repaired {
        edit_notary(&world, "DELETE FROM deposits; UPDATE database_state SET incarnation = 1")
            .await;
        let a = world.start("PartyA").await;
        wait_until_deposited(&world, "Notary", serde_json::from_value(given).unwrap()).await;
        wait_until_restore_is_repaired(&world).await;
        a.stop().await;
    }
    put_back(&world, "PartyA", &backup);

    let b = world.start("PartyB").await;
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.is_complete() && report.deposits.recovered == 1, "{report:?}");
    let a = world.start("PartyA").await;
    let payee = b.client().await;
    until("PartyB has the coin", async || balance(&payee).await == 1_000).await;
    assert_eq!(balance(&a.client().await).await, 0);
    stop_all([a, b, notary]).await;
}

/// Makes PartyA issue 5.00 GBP, and restores the notary to the time before. Returns the running
/// notary, and a backup of the stopped PartyA from that time.
async fn restore_notary_after_issuance(world: &TestNetwork) -> (ActiveNode, tempfile::TempDir) {
    let notary = world.start("Notary").await;
    stop_all([start_repaired(world, 1).await, notary]).await;
    let backup = back_up(world, "PartyA");
    let notary_backup = backup_of(world, "Notary").await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "5").await;
    notary.stop().await;
    restore(&notary_backup, &world.directory("Notary"), OVERWRITE).await.unwrap();
    notary_recovery::recover(world, "Notary", false).await;
    notary_recovery::resume(world, "Notary").await.unwrap();
    a.stop().await;
    (world.start("Notary").await, backup)
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_before_the_repair_is_incomplete() {
    let world = party_and_notary().await;
    let (notary, backup) = restore_notary_after_issuance(&world).await;
    put_back(&world, "PartyA", &backup);
    assert!(!recover(&world, "PartyA", dry_run()).await.is_complete());
    delete_database(&world, "PartyA");
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(!report.is_complete() && !report.can_fetch_more(), "{report:?}");
    notary.stop().await;
}

/// Waits until the node has the warning `code`, or lacks it, and checks that its probes pass.
pub(crate) async fn wait_for_warning(node: &ActiveNode, code: &str, is_raised: bool) {
    until("the warning is up to date", async || {
        let (status, body) = http(node.operations, "GET", "/healthz", None, "").await;
        let health = node.socket.check_health().await.unwrap();
        let shown = [body.contains(code), health.warnings.iter().any(|it| it.code == code)];
        status == 200 && health.ok && shown == [is_raised; 2]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_warns_until_a_recovery_would_be_complete() {
    let world = party_and_notary().await;
    let (notary, backup) = restore_notary_after_issuance(&world).await;
    let a = world.start("PartyA").await;
    wait_for_warning(&a, "deposit-repair-pending", true).await;
    wait_for_warning(&a, "deposit-repair-pending", false).await;
    a.stop().await;
    put_back(&world, "PartyA", &backup);
    for options in [dry_run(), RecoveryOptions::default()] {
        let report = recover(&world, "PartyA", options).await;
        assert!(report.is_complete() && report.deposits.recovered == 1, "{report:?}");
    }
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn notary_with_vault_states_warns() {
    let world = party_and_notary().await;
    let notary = world.start("Notary").await;
    wait_for_warning(&notary, "vault-not-deposited", false).await;
    issue(&notary.client().await, "1").await;
    wait_for_warning(&notary, "vault-not-deposited", true).await;
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_repair_continues() {
    const ATTACHMENT_BYTES: usize = 200 * 1024;
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let notary = world.start("Notary").await;
    let a = start_giver(&world).await;
    let client = a.client().await;
    for byte in 0..6_u8 {
        let coin = StateRef::new(issue(&client, "10").await, 0);
        let content = vec![byte; ATTACHMENT_BYTES];
        let attachment = Some(client.upload_attachment(&content).await.unwrap());
        run_ok(&client, Give::NAME, json!(Give { coin, attachment, is_informed: true })).await;
    }
    stop_all([a, notary]).await;
    lose_deposits(&world, "PartyA").await;
    edit_database(&world, "PartyA", "DELETE FROM settings WHERE name LIKE 'deposits%'").await;
    let holds = async |attachments: usize| {
        let bytes = attachments * ATTACHMENT_BYTES;
        let sql = format!("SELECT 1 FROM deposits WHERE ends_at > {bytes}");
        !rows(&world, "Notary", &sql).await.is_empty()
    };

    let mut configuration = load_configuration(&world.directory("Notary"));
    configuration.notary.as_mut().unwrap().max_deposit_bytes = 4 << 20;
    let apps = world.apps("Notary");
    let notary = TestNetwork::launch_configured("Notary", configuration, apps, "1.2.3").await;
    let notary = notary.unwrap().wait_until_active().await.unwrap();
    let a = world.start("PartyA").await;
    until("the repair has used its part of the quota", async || holds(3).await).await;
    stop_all([a, notary]).await;
    assert!(!holds(4).await);

    let notary = world.start("Notary").await;
    start_repaired(&world, 1).await.stop().await;
    assert!(holds(6).await && !holds(8).await);
    delete_database(&world, "PartyA");
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert_eq!(report.deposits.recovered, 12, "{report:?}");
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_loss_of_a_worker_is_reported_until_it_is_acknowledged() {
    let world = party_and_notary().await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "5").await;
    a.stop().await;
    delete_database(&world, "PartyA");
    for loss in ["DELETE FROM deposits", "UPDATE database_state SET incarnation = 1"] {
        edit_notary(&world, loss).await;
        for options in [RecoveryOptions::default(), dry_run()] {
            let report = recover(&world, "PartyA", options).await;
            assert!(report.deposits.unrepaired.contains(&name("Notary")), "{loss}: {report:?}");
        }
        notary_recovery::command(&world, "PartyA", acknowledge::recovery).await.unwrap().unwrap();
        let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
        assert!(report.is_complete(), "{loss}: {report:?}");
    }
    notary.stop().await;
}
