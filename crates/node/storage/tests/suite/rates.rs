//! Throughput measurements without assertions. Run `cargo test --release -p quorate-storage --
//! --ignored measure_rates --nocapture`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_flow::{Finality, StatesToRecord};
use quorate_identity::SecureHash;
use quorate_ledger::{StateRef, TxId};
use quorate_storage::{Engine, NotaryEntry, NotaryResult, Options, Store, UnitOfWork, migrate};
use quorate_testkit::postgres::{Postgres, PostgresOptions};

use crate::support::*;

const CLIENTS: u64 = 64;
const DURATION: Duration = Duration::from_secs(4);

/// Repeats `work` in every client and prints the total rate. `work` receives the number of the
/// client and that of the round, which starts at 1.
async fn measure<F>(label: &str, node: &Arc<Node>, work: fn(Arc<Node>, u64, u64) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let started = Instant::now();
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..CLIENTS {
        let node = node.clone();
        clients.spawn(async move {
            let mut rounds = 0;
            while started.elapsed() < DURATION {
                rounds += 1;
                work(node.clone(), client, rounds).await;
            }
            rounds
        });
    }
    let done: u64 = clients.join_all().await.into_iter().sum();
    let rate = done as f64 / started.elapsed().as_secs_f64();
    println!("{label}: {rate:.0}/s");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_rates_on_sqlite() {
    rates(Engine::Sqlite).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_rates_on_postgres() {
    rates(Engine::Postgres).await;
}

async fn rates(engine: Engine) {
    let directory = tempfile::tempdir_in(".").unwrap();
    let server =
        (engine == Engine::Postgres).then(|| Postgres::start(&PostgresOptions::default()).unwrap());
    let url = match &server {
        Some(server) => server.create_database("node").unwrap(),
        None => format!("sqlite:{}/node.db", directory.path().display()),
    };
    let options: Options = url.parse().unwrap();
    let store = Store::connect(options, vec![coins()]).await.unwrap();
    migrate::execute(&store).await.unwrap();
    let node = Arc::new(start_writer(store, "a").await);
    println!("{engine:?}, {CLIENTS} at once:");

    node.commit(starting(0..CLIENTS)).await;
    let label = "steps of flows (one journal entry, one message)";
    measure(label, &node, commit_step).await;
    let label = "transactions recorded (one output that is ours)";
    measure(label, &node, issue).await;
    let label = "payments (start, lock, record with change, end)";
    measure(label, &node, pay).await;
    measure("notarised transactions (two inputs)", &node, notarise).await;
}

async fn commit_step(node: Arc<Node>, client: u64, round: u64) {
    let mut step = step(flow(client));
    step.entries = vec![(round as u32, vec![7; 300])];
    step.outgoing = vec![envelope(&them(), round)];
    node.commit(UnitOfWork::step(step)).await;
}

async fn issue(node: Arc<Node>, _client: u64, _round: u64) {
    node.issue("USD", &[10]).await;
}

async fn pay(node: Arc<Node>, client: u64, round: u64) {
    let number = 1_000_000 * (client + 1) + round;
    node.start_flow(flow(number)).await;
    let coins = node.lock(lock_request(number, 0, sum(7))).await;
    let inputs: Vec<StateRef> = coins.iter().map(|coin| coin.reference).collect();
    let change = coins.iter().map(|coin| amount(&coin.state)).sum::<i64>() - 7;
    let mut outputs = vec![coin(7, "USD", &them())];
    outputs.extend((change > 0).then(|| coin(change, "USD", &us())));
    let mut last = end(flow(number), "1");
    let payment = transaction(&inputs, outputs);
    last.recordings = recording(&payment, StatesToRecord::OnlyRelevant, Finality::Final).recordings;
    node.commit(UnitOfWork::step(last)).await;
}

async fn notarise(node: Arc<Node>, client: u64, round: u64) {
    let before = TxId::new(SecureHash::sha256(&(client << 32 | round).to_le_bytes()));
    let entry = NotaryEntry {
        tx: transaction(&[], [coin(1, "USD", &us())]).id(),
        inputs: vec![StateRef::new(before, 0), StateRef::new(before, 1)],
        references: Vec::new(),
        requester: them().name,
        request_signature: vec![0; 64],
        within_time_window: true,
    };
    let respond = |results: &[NotaryResult]| Ok(vec![envelope(&them(), 1); results.len()]);
    let unit = notarising(vec![entry], Arc::new(respond));
    node.commit(unit).await;
}
