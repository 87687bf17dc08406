//! Tests the transfer of backchains between nodes. For the CPU time and memory of a long one, run
//! `cargo test --release -p quorate-node --test nodes -- --ignored measure_backchain --nocapture`.
//! `TEST_TRANSACTIONS` sets its length.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_cash::cash;
use quorate_flow::{
    App, Audience, Context, Direction, Distribution, Finality, Flow, FlowError, FlowRegistry,
    StatesToRecord,
};
use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD,
};
use quorate_identity::{NodeKeys, PublicKey, SigningKey};
use quorate_ledger::{
    Contract, SignedTransaction, StateRef, TransactionBuilder, TxId, try_sign_transaction,
};
use quorate_node_admin::recovery::{RecoveryOptions, recover_node};
use quorate_rpc::Client;
use quorate_rpc::api::{ClientId, FlowKey};
use quorate_storage::UnitOfWork;
use quorate_testkit::poll::until;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::ledger_recovery::recover;
use crate::notary_recovery::commit;
use crate::world::*;

/// The timeout of a flow that creates or transfers a long backchain. The test runner has its own.
const LONG_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The keys with which [`Extend`] signs for the payer and the notary, which saves the round trips.
static KEYS: Mutex<BTreeMap<PublicKey, SigningKey>> = Mutex::new(BTreeMap::new());

struct ChainApp;

impl App for ChainApp {
    fn name(&self) -> &str {
        "chain"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Extend>();
    }
}

/// Moves a coin to its owner `count` times, and returns the resulting coin.
#[derive(Serialize, Deserialize)]
struct Extend {
    coin: StateRef,
    count: u32,
}

impl Flow for Extend {
    const NAME: &'static str = "chain.Extend";
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let state = ctx.states(vec![self.coin]).await?.remove(0).state;
        let me = ctx.me().owning_key;
        let keys = [&me, &state.notary.owning_key].map(|key| KEYS.lock().unwrap()[key].clone());
        let mut coin = self.coin;
        let mut chain = Vec::new();
        for _ in 0..self.count {
            let builder = TransactionBuilder::new(state.notary.clone())
                .add_input(coin)
                .add_output(state.clone())
                .add_command(cash::move_command([me.clone()]));
            let wire = builder.build([7; 32]).unwrap();
            coin = StateRef::new(wire.id(), 0);
            let sign = |key| try_sign_transaction(key, &coin.tx).unwrap();
            chain.push(SignedTransaction::new(wire, keys.each_ref().map(sign)).unwrap());
        }
        let last = chain.split_off(chain.len() - 1);
        ctx.record(chain, StatesToRecord::None, Finality::Final).await?;
        ctx.record(last, StatesToRecord::OnlyRelevant, Finality::Final).await?;
        Ok(coin)
    }
}

/// Starts PartyA with a coin of 100.00 GBP whose backchain has `length` moves.
async fn start_payer(world: &TestNetwork, length: u32) -> ActiveNode {
    start_with_coin(world, length).await.0
}

/// Like [`start_payer`], but also returns the coin.
async fn start_with_coin(world: &TestNetwork, length: u32) -> (ActiveNode, StateRef) {
    for organisation in ["PartyA", "Notary"] {
        let directory = world.directory(organisation).join("certificates");
        let private = DEVELOPMENT_KEY_STORE_PASSWORD;
        let trusted = DEVELOPMENT_TRUST_STORE_PASSWORD;
        let keys = NodeKeys::load(&directory, private, trusted).unwrap();
        let key = keys.legal_identity().key().clone();
        KEYS.lock().unwrap().insert(key.public().clone(), key);
    }
    let mut apps = world.apps("PartyA");
    let directory = world.directory("PartyA");
    apps.push(Arc::new(ChainApp));
    let started = world.launch("PartyA", &directory, apps).await.unwrap();
    let payer = started.wait_until_active().await.unwrap();
    let client = payer.client().await;
    let mut coin = json!(StateRef::new(issue(&client, "100").await, 0));
    for done in (0..length).step_by(500) {
        let arguments = json!({ "coin": coin, "count": (length - done).min(500) });
        let flow = start_flow(&client, Extend::NAME, arguments).await;
        coin = flow.result(LONG_TIMEOUT).await.unwrap();
    }
    (payer, serde_json::from_value(coin).unwrap())
}

/// Runs a query that selects one number on a node's database.
pub(crate) async fn number(world: &TestNetwork, organisation: &str, sql: &str) -> u64 {
    let store = connect_store(&world.directory(organisation)).await;
    let row = store.ad_hoc_query(sql, 1).await.unwrap().remove(0);
    store.close().await;
    let row: BTreeMap<String, u64> = serde_json::from_str(&row).unwrap();
    row.into_values().next().unwrap()
}

async fn rows(world: &TestNetwork, organisation: &str, table: &str) -> u64 {
    let sql = format!("SELECT COUNT(*) AS n FROM {table}");
    number(world, organisation, &sql).await
}

/// Returns the number of messages that PartyA has ever queued for PartyB.
async fn messages(world: &TestNetwork) -> u64 {
    let sql = "SELECT CAST(SUM(last_sequence) AS BIGINT) AS n FROM outbound_streams
               WHERE peer LIKE '%PartyB%'";
    number(world, "PartyA", sql).await
}

/// Pays 100.00 GBP. On an overloaded machine, verifying the backchain can exceed [`TIMEOUT`].
async fn pay_with_backchain(client: &Client, recipient: &str) -> TxId {
    let flow = start_flow(client, "cash.Payment", payment("100", recipient)).await;
    let paid = flow.result(LONG_TIMEOUT).await.unwrap();
    paid["tx"].as_str().unwrap().parse().unwrap()
}

async fn wait_for_balance(client: &Client, pence: i64) {
    until("the payment arrives", async || balance(client).await == pence).await;
}

/// The payer sends only the offer and the notary's signature, whether the parent is uncommitted,
/// cached or only in the database.
#[tokio::test(flavor = "multi_thread")]
async fn offer_carries_the_ancestors_that_the_payee_lacks() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client = a.client().await;
    run_ok(&client, "cash.IssueAndPay", payment("1", "PartyB")).await;
    assert_eq!(messages(&world).await, 2);

    issue(&client, "100").await;
    for recipient in ["PartyA", "PartyA", "PartyB"] {
        pay(&client, "60", recipient).await.unwrap();
    }
    assert_eq!(messages(&world).await, 4);

    pay(&client, "40", "PartyA").await.unwrap();
    a.stop().await;
    let a = world.start("PartyA").await;
    pay(&a.client().await, "40", "PartyB").await.unwrap();
    assert_eq!(messages(&world).await, 6);
    stop_all([a, b, notary]).await;
}

/// PartyB has the oldest ancestor, but cannot know that PartyA has it too.
#[tokio::test(flavor = "multi_thread")]
async fn offer_shows_an_ancestor_that_only_the_payee_was_party_to() {
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("PartyC"));
    let world = TestNetwork::new(specs).await;
    let [a, b, c, notary] = world.start_all(["PartyA", "PartyB", "PartyC", "Notary"]).await;
    run_ok(&b.client().await, "cash.IssueAndPay", payment("1", "PartyC")).await;
    for (node, recipient) in [(&c, "PartyA"), (&a, "PartyB")] {
        let client = node.client().await;
        wait_for_balance(&client, 100).await;
        pay(&client, "1", recipient).await.unwrap();
    }
    assert_eq!(messages(&world).await, 2);
    stop_all([a, b, c, notary]).await;
}

/// The backchain goes from PostgreSQL to SQLite, and from there to PostgreSQL.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: builds a long backchain on real nodes"]
async fn long_backchain_is_staged_recorded_and_swept() {
    const LENGTH: u32 = 300;
    let specs = vec![
        node_spec("PartyA").on_postgres(),
        node_spec("PartyB"),
        node_spec("PartyC").on_postgres(),
        node_spec("Notary").notary(),
    ];
    let world = TestNetwork::new(specs).await;
    let [b, c, notary] = world.start_all(["PartyB", "PartyC", "Notary"]).await;
    let a = start_payer(&world, LENGTH).await;
    pay_with_backchain(&a.client().await, "PartyB").await;
    assert!(messages(&world).await < 10);
    let client = b.client().await;
    wait_for_balance(&client, 10_000).await;
    pay_with_backchain(&client, "PartyC").await;
    wait_for_balance(&c.client().await, 10_000).await;
    let recorded = rows(&world, "PartyC", "transactions").await;
    assert_eq!(recorded, u64::from(LENGTH) + 3);

    // A node also sweeps when it starts.
    c.stop().await;
    let c = world.start("PartyC").await;
    until("the staged data is deleted", async || {
        rows(&world, "PartyC", "backchain_transfers").await == 0
    })
    .await;
    assert_eq!(rows(&world, "PartyC", "backchain_staging").await, 0);
    stop_all([a, b, c, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: builds a long backchain"]
async fn configured_limit_of_the_payee_makes_the_payer_choose_another_coin() {
    let specs = vec![
        node_spec("PartyA"),
        node_spec("PartyB").with("backchain.maxTransactions = 100"),
        node_spec("Notary").with("notary { validating = true }"),
    ];
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_payer(&world, 200).await;
    let client = a.client().await;
    let fresh = issue(&client, "100").await;
    let paid = pay_with_backchain(&client, "PartyB").await;
    let paid = client.transaction(paid).await.unwrap().signed;
    assert_eq!(paid.wire().inputs(), [StateRef::new(fresh, 0)]);
    assert_eq!(rows(&world, "PartyB", "transactions").await, 2);
    // Setting the coin aside needs no transaction.
    assert_eq!(rows(&world, "Notary", "transactions").await, 2);
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: transfers 200,000 transactions"]
async fn very_long_backchain_resumes_after_restarts_of_both_sides() {
    let length = length_or(200_000);
    let world = postgres_network().await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_payer(&world, length).await;
    let client = a.client().await;
    let id = ClientId::new("long").unwrap();
    let arguments = payment("100", "PartyB");
    let started = client.start_flow_with_client_id(id.clone(), "cash.Payment", arguments);
    started.await.unwrap();
    let mut nodes = BTreeMap::from([("PartyA", a), ("PartyB", b)]);
    for (organisation, table) in [
        ("PartyA", "backchain_staging"),
        ("PartyB", "backchain_staging"),
        ("PartyB", "transactions"),
    ] {
        let started_at = Instant::now();
        while rows(&world, "PartyB", table).await == 0 {
            assert!(started_at.elapsed() < LONG_TIMEOUT, "{table} stays empty");
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        nodes.remove(organisation).unwrap().stop().await;
        nodes.insert(organisation, world.start(organisation).await);
    }
    let client = nodes["PartyA"].client().await;
    let result = client.flow_result(FlowKey::Client(id), LONG_TIMEOUT);
    result.await.unwrap();
    let recorded = rows(&world, "PartyB", "transactions").await;
    assert_eq!(recorded, u64::from(length) + 2);
    // No page was sent twice.
    assert!(messages(&world).await < u64::from(length) / 500 + 10);
    stop_all(nodes.into_values().chain([notary])).await;
}

/// The backchain has three segments, and the first recovery is interrupted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: recovers 42,000 transactions"]
async fn ledger_recovery_fetches_a_long_backchain_in_segments() {
    const LENGTH: u32 = 42_000;
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    until("PartyB has a repair mark", async || rows(&world, "Notary", "deposits").await > 0).await;
    b.stop().await;
    let (a, coin) = start_with_coin(&world, LENGTH).await;
    a.stop().await;
    // This record stands for a transfer that PartyB has lost.
    let mut unit = UnitOfWork::new();
    unit.distributions.push(Distribution {
        tx: coin.tx,
        peer: Audience::Node(name("PartyB")),
        direction: Direction::Sent,
        visibility: StatesToRecord::OnlyRelevant,
        client_tag: None,
    });
    let store = connect_store(&world.directory("PartyA")).await;
    commit(&store, unit).await;
    store.close().await;
    let a = world.start("PartyA").await;

    let options = RecoveryOptions { member_timeout: LONG_TIMEOUT, ..RecoveryOptions::default() };
    let store = connect_store(&world.directory("PartyB")).await;
    let first_commit = async {
        let sql = "SELECT 1 FROM transactions LIMIT 1";
        while store.ad_hoc_query(sql, 1).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    };
    let node = world.node_options("PartyB");
    let tasks = node.tasks.clone();
    let quiet = |_: &str, _: u64, _: u64| {};
    tokio::select! {
        result = Box::pin(recover_node(node, &options, &quiet)) => panic!("{result:?}"),
        () = first_commit => {}
    }
    tasks.stop(TIMEOUT).await;
    store.close().await;

    let report = Box::pin(recover(&world, "PartyB", options)).await;
    assert!(report.is_complete(), "{report:?}");
    let total = u64::from(LENGTH) + 1;
    let recovered: u64 = report.members.iter().map(|member| member.recovered).sum();
    assert!((1..total).contains(&recovered), "{report:?}");
    assert_eq!(rows(&world, "PartyB", "transactions").await, total);
    assert_eq!(rows(&world, "PartyB", "distributions").await, 1);
    stop_all([a, notary]).await;
}

async fn postgres_network() -> TestNetwork {
    let specs = two_parties_and_notary().into_iter();
    TestNetwork::new(specs.map(NodeSpec::on_postgres).collect()).await
}

fn length_or(default: u32) -> u32 {
    std::env::var("TEST_TRANSACTIONS").map_or(default, |length| length.parse().unwrap())
}

/// Returns the CPU time of a process in seconds, or 0 if it has ended.
fn cpu_seconds(process: &str) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let fields = stat.rsplit(") ").next().unwrap().split(' ');
    let ticks = fields.skip(11).take(2).map(|n| n.parse::<f64>().unwrap());
    ticks.sum::<f64>() / 100.0
}

/// Returns the CPU time in seconds of each process of the PostgreSQL server.
async fn postgres_cpu_seconds(world: &TestNetwork) -> BTreeMap<String, f64> {
    let pids = world.spawn_sql("PartyA", "SELECT pid FROM pg_stat_activity");
    let pids = pids.await.unwrap().unwrap();
    let pids = pids.split_whitespace();
    pids.map(|pid| (pid.to_owned(), cpu_seconds(pid))).collect()
}

/// Returns the peak resident memory of this process since the last call, in MiB.
fn peak_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    // If the kernel refuses the reset, the peak includes the preparation.
    let _ = std::fs::write("/proc/self/clear_refs", "5");
    let peak = status.split("VmHWM:").nth(1).unwrap();
    let kibibytes = peak.split_whitespace().next().unwrap();
    kibibytes.parse::<u64>().unwrap() / 1024
}

/// All three nodes run in this process, so the peak memory is an upper bound for each of them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_backchain() {
    let length = length_or(19_900);
    let world = postgres_network().await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_payer(&world, length).await;
    let client = a.client().await;
    let postgres_before = postgres_cpu_seconds(&world).await;
    peak_memory();
    let memory_before = peak_memory();
    let cpu_before = cpu_seconds("self");
    let started_at = Instant::now();
    let flow = start_flow(&client, "cash.Payment", payment("100", "PartyB")).await;
    flow.result(LONG_TIMEOUT).await.unwrap();
    let elapsed = started_at.elapsed();
    let nodes = cpu_seconds("self") - cpu_before;
    let postgres = postgres_cpu_seconds(&world).await.into_iter();
    let postgres = postgres.map(|(pid, cpu)| cpu - postgres_before.get(&pid).unwrap_or(&0.0));
    println!(
        "{length} transactions: {elapsed:.1?}; CPU: nodes {nodes:.1} s, PostgreSQL {:.1} s; \
         memory of three nodes: {memory_before} MiB before, {} MiB at the peak",
        postgres.sum::<f64>(),
        peak_memory()
    );
    stop_all([a, b, notary]).await;
}
