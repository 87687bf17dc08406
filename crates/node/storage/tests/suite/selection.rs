//! Tests that selection finds money wherever it is, and waits for money that is locked.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_flow::{FlowId, PartitionSet, Selected, Selection, SelectionRequest, Shortage};
use quorate_identity::AccountId;
use quorate_ledger::schema::{MappedSchema, SchemaChange, SelectionIndex};
use quorate_ledger::vault::{Cmp, Criteria};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::lease::{self, Candidate, Policy};
use quorate_storage::{Engine, LockRequest, Relevance, Selector, Store, UnitOfWork, migrate};
use quorate_testkit::poll::until;
use quorate_testkit::tier;
use rstest::rstest;
use tokio::task::JoinHandle;

use crate::support::*;

/// A timeout that no test reaches.
const LONG: Duration = Duration::from_secs(86_400);

/// The test schema with a selection index. Even amounts have a memo, which stands for an issuer.
fn indexed_coins() -> MappedSchema {
    let mut schema = coins();
    schema.versions.push(SchemaChange::SetSelectionIndex(SelectionIndex {
        amount: "quantity",
        pool: vec!["currency"],
        subpool: Some("memo"),
    }));
    schema
}

async fn indexed_store(db: &Db) -> Store {
    let store = db.store_with(vec![indexed_coins()]).await;
    migrate::execute(&store).await.unwrap();
    store
}

/// Starts a node on which the flows 0 to 9 are running.
async fn start_node(store: Store, timeout: Duration) -> (Node, Arc<Selector>) {
    let node = start_writer(store, "a").await;
    node.commit(starting(0..10)).await;
    let selector = Selector::new(node.store.clone(), node.writer.clone(), timeout);
    (node, Arc::new(selector))
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn browsing_reads_totals_and_recent_transactions(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = start_writer(indexed_store(&db).await, "a").await;
    let dollars = node.issue("USD", &[1, 3, i64::MAX, i64::MAX, 2, 2]).await;
    // The largest pool belongs to an account, and must not displace one of the node's.
    let mut account = us();
    account.owning_key = account.owning_key.for_account(AccountId([1; 16]));
    node.record(&transaction(&[], vec![coin(1, "GBP", &account); 4])).await;
    let euros = node.issue("EUR", &[5]).await;
    let exit = transaction(&[output(&dollars, 0)], []);
    node.record(&exit).await;

    let totals = node.store.pool_totals(&us().owning_key, 2).await.unwrap().into_iter();
    let totals = totals.map(|it| (it.quantity, it.states, amount(&it.sample.unwrap())));
    assert_eq!(Vec::from_iter(totals), [((1 << 64) + 1, 3, 3), (4, 2, 2)]);

    let recent = node.store.recent_transactions(2).await.unwrap();
    assert_eq!(recent, [exit.id(), euros.id()]);
    let found = node.store.transactions_within(&recent, &mut 1).await.unwrap();
    assert_eq!(found[&exit.id()].transaction, Some(exit));
    assert_eq!(found[&euros.id()].transaction, None);
}

fn in_currency(currency: &str) -> Criteria {
    Criteria::column("coin", "currency", Cmp::Equal, currency)
        .and(Criteria::Notaries(vec![notary().name]))
}

fn dollars(at_least: i64) -> SelectionRequest {
    SelectionRequest {
        alternatives: vec![in_currency("USD")],
        schema: "coin".into(),
        column: "quantity".into(),
        at_least,
        max_states: 10,
        wait: true,
    }
}

fn spawn(
    selector: &Arc<Selector>,
    flow: FlowId,
    request: SelectionRequest,
) -> JoinHandle<Selection> {
    let selector = Arc::clone(selector);
    tokio::spawn(async move { selector.select(flow, 0, &request).await.unwrap() })
}

async fn locked(selection: JoinHandle<Selection>) -> Selected {
    match selection.await.unwrap() {
        Selection::Locked(selected) => selected,
        other => panic!("{other:?}"),
    }
}

async fn amounts(selection: JoinHandle<Selection>) -> Vec<i64> {
    let states = locked(selection).await.states;
    states.iter().map(|state| amount(&state.state)).collect()
}

async fn shortage(selection: JoinHandle<Selection>) -> Shortage {
    match selection.await.unwrap() {
        Selection::Insufficient(mut shortages) => shortages.remove(0),
        other => panic!("{other:?}"),
    }
}

async fn until_waiting(selector: &Selector, count: usize) {
    until("the selections wait", async || selector.waiting() == count).await;
}

async fn issue_dust(node: &Node, count: usize) {
    for _ in 0..count / 500 {
        node.issue("USD", &[1; 500]).await;
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn money_is_found_behind_dust(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[values(true, false)] is_indexed: bool,
) {
    let db = database(engine).await;
    let store = match is_indexed {
        true => indexed_store(&db).await,
        false => db.store().await,
    };
    let (node, selector) = start_node(store, LONG).await;
    let dust = tier::scale(1_000, 25_000);
    issue_dust(&node, dust).await;
    node.issue("USD", &[1_000_000]).await;
    let too_much = shortage(spawn(&selector, flow(1), dollars(1_000_010))).await;
    assert_eq!((too_much.available, too_much.selectable), (1_000_000 + dust as i64, 1_000_009));

    let selected = locked(spawn(&selector, flow(1), dollars(500))).await;
    let coins = selected.states.iter().map(|state| amount(&state.state));
    assert_eq!((coins.max(), selected.extra_change), (Some(1_000_000), 0));
}

/// The writer examines a bounded number of states, so it succeeds only through the indexes.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn backfilled_indexes_skip_other_pools_and_consumed_states(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let previous = node(&db).await;
    let spent = previous.issue("USD", &[7; 50]).await;
    let spent = Vec::from_iter((0..50).map(|index| output(&spent, index)));
    previous.record(&transaction(&spent, [])).await;
    issue_dust(&previous, 1_000).await;
    previous.issue("USD", &[9, 2]).await;
    previous.issue("EUR", &[3, 5, 1, 4]).await;
    lease::release(&previous.store, previous.writer.fence()).await.unwrap();

    let (node, _) = start_node(indexed_store(&db).await, LONG).await;
    let even = Criteria::column("coin", "memo", Cmp::Equal, vec![2_u8]);
    for (seq, (criteria, at_least, expected)) in (0..).zip([
        (in_currency("USD").and(even), 1, vec![2]),
        (in_currency("USD"), 6, vec![9]),
        (in_currency("EUR"), 2, vec![3]),
        (in_currency("EUR"), 8, vec![5, 4]),
    ]) {
        let request = LockRequest { criteria, ..lock_request(1, seq, sum(at_least)) };
        let states = node.lock(request).await;
        assert_eq!(Vec::from_iter(states.iter().map(|it| amount(&it.state))), expected);
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn dust_is_reported_up_to_a_tenth_of_the_amount(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let (node, selector) = start_node(indexed_store(&db).await, LONG).await;
    // The coins of 2 belong to another subpool.
    node.issue("USD", &[2; 40]).await;
    let dust = node.issue("USD", &[3; 40]).await;
    node.issue("USD", &[1_001]).await;
    selector.avoid(vec![output(&dust, 0)]);
    let selected = locked(spawn(&selector, flow(1), dollars(600))).await;
    assert_eq!(selected.dust.len(), 20);
    assert!(selected.dust.iter().all(|state| state.tx == dust.id() && state.index > 0));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn selection_waits_only_for_money_that_exists(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let (node, selector) = start_node(indexed_store(&db).await, LONG).await;
    let issued = node.issue("USD", &[100, 3]).await;
    node.issue("EUR", &[50]).await;
    assert_eq!(amounts(spawn(&selector, flow(1), dollars(10))).await, [100]);
    let cancelled = spawn(&selector, flow(2), dollars(10));
    until_waiting(&selector, 1).await;
    let first = spawn(&selector, flow(3), dollars(10));
    until_waiting(&selector, 2).await;
    let second = spawn(&selector, flow(4), dollars(10));
    until_waiting(&selector, 3).await;
    cancelled.abort();
    until_waiting(&selector, 2).await;

    let expected = Shortage {
        available: 3,
        selectable: 3,
        locked: 100,
        holders: vec![flow(1)],
        holder_count: 1,
        has_retired: false,
    };
    assert_eq!(shortage(spawn(&selector, flow(5), dollars(104))).await, expected);
    let impatient =
        Selector::new(node.store.clone(), node.writer.clone(), Duration::from_millis(1));
    assert_eq!(shortage(spawn(&Arc::new(impatient), flow(5), dollars(10))).await, expected);
    // A flow does not wait for its own lock, whether it repeats its request or makes another.
    assert_eq!(amounts(spawn(&selector, flow(1), dollars(10))).await, [100]);
    let again = selector.select(flow(1), 1, &dollars(10)).await.unwrap();
    assert!(matches!(again, Selection::Insufficient(it) if it[0].locked == 0));
    let mut either = dollars(10);
    either.alternatives.push(in_currency("EUR"));
    assert_eq!(amounts(spawn(&selector, flow(6), either)).await, [50]);

    // The change goes to the first waiter, and its released lock to the second.
    node.record(&transaction(&[output(&issued, 0)], [coin(90, "USD", &us())])).await;
    assert_eq!(amounts(first).await, [90]);
    node.commit(UnitOfWork::step(end(flow(3), "1"))).await;
    assert_eq!(amounts(second).await, [90]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn amounts_that_overflow_saturate(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let (node, selector) = start_node(indexed_store(&db).await, Duration::ZERO).await;
    node.issue("USD", &[i64::MAX - 1, i64::MAX - 1]).await;
    locked(spawn(&selector, flow(1), dollars(i64::MAX))).await;
    assert_eq!(shortage(spawn(&selector, flow(2), dollars(1))).await.locked, i64::MAX);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn release_on_another_instance_wakes_a_waiter(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = indexed_store(&db).await;
    let other = crate::writers::join(store.clone(), "b").await;
    let policy = Policy::Shared {
        update_interval: Duration::from_secs(200),
        wait_interval: Duration::from_secs(600),
    };
    let fence = acquired(Candidate::new(&store, "node", holder("a"), policy).try_acquire().await);
    let (writer, service) = store.writer(fence, Relevance::default());
    tokio::spawn(service.follow_changes());
    tokio::spawn(service.run());
    let mut partitions = PartitionSet::ALL.iter();
    let mut flows = Vec::new();
    for writer in [&other.writer, &writer] {
        let partition = partitions.next().unwrap();
        let id = flow(1).in_partition(partition);
        writer.commit(crate::shared_leases::claiming(partition.into())).await.unwrap();
        writer.commit(UnitOfWork::step(start(id, None))).await.unwrap();
        flows.push(id);
    }
    other.issue("USD", &[5]).await;
    let request = LockRequest { flow: flows[0], ..lock_request(0, 0, sum(5)) };
    other.lock(request).await;
    let selector = Arc::new(Selector::new(store, writer, LONG));
    let waiting = spawn(&selector, flows[1], dollars(5));
    until_waiting(&selector, 1).await;
    // This refusal follows a search that has also made the first selection wait.
    let refused = selector.select(flows[1], 1, &dollars(6)).await.unwrap();
    assert!(matches!(refused, Selection::Insufficient(_)));
    other.commit(UnitOfWork::step(end(flows[0], "1"))).await;
    assert_eq!(amounts(waiting).await, [5]);
}

/// Each flow spends 1 of the coin that it gets, and splits its change as advised.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn many_waiters_are_served_from_one_coin(#[values(Sqlite, Postgres)] engine: Engine) {
    let flows: u64 = tier::scale(100, 1_000);
    let db = database(engine).await;
    let (node, selector) = start_node(indexed_store(&db).await, LONG).await;
    node.commit(starting(10..10 + flows)).await;
    node.issue("USD", &[1_000_000]).await;
    locked(spawn(&selector, flow(1), dollars(1))).await;
    let pay = async |number| {
        let selected = locked(spawn(&selector, flow(number), dollars(1))).await;
        let [input] = &selected.states[..] else { panic!("{selected:?}") };
        let parts = i64::from(selected.extra_change) + 1;
        let change = (0..parts).map(|_| coin((amount(&input.state) - 1) / parts, "USD", &us()));
        node.record(&transaction(&[input.reference], change)).await;
        (input.reference, selected.extra_change)
    };
    let release = async {
        until_waiting(&selector, flows as usize).await;
        node.commit(UnitOfWork::step(end(flow(1), "1"))).await;
    };
    let (paid, ()) = tokio::join!(futures::future::join_all((10..10 + flows).map(pay)), release);
    let inputs = BTreeSet::from_iter(paid.iter().map(|(input, _)| *input));
    assert_eq!(inputs.len() as u64, flows);
    let splits = paid.iter().map(|(_, extra_change)| *extra_change);
    assert_eq!(splits.max(), Some(15), "the only coin is split at once");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prints timings"]
async fn measure_selection_among_dust(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let (node, selector) = start_node(indexed_store(&db).await, LONG).await;
    node.commit(starting(10..200)).await;
    let mut flows = (10..).map(flow);
    let mut measure = async |label: &str, currency: &str| {
        node.issue(currency, &[1_000_000; 21]).await;
        let mut times = Vec::new();
        for flow in flows.by_ref().take(21) {
            let mut request = dollars(1_000);
            request.alternatives = vec![in_currency(currency)];
            let started = Instant::now();
            locked(spawn(&selector, flow, request)).await;
            times.push(started.elapsed());
        }
        times.sort();
        println!("{engine:?}, {label}: median {:?}, maximum {:?}", times[10], times[20]);
    };
    measure("empty vault", "EUR").await;
    issue_dust(&node, 100_000).await;
    measure("another currency", "EUR").await;
    measure("the currency of the dust", "USD").await;
}
