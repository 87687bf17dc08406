//! Tests that the states of a retired notary stay spendable, exactly once, through its successor.

use quorate_cash::cash::{self, Cash};
use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::NodeKeys;
use quorate_ledger::notary_history::Index;
use quorate_ledger::{
    SignedTransaction, StateRef, TransactionBuilder, TransactionState, TxId, notary_change,
};
use quorate_node::acknowledge;
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_archive::{JobState, Task};
use quorate_node_bootstrap::BootstrapOptions;
use quorate_node_network::notary_history::Export;
use quorate_rpc::{Client, ClientError};
use quorate_storage::UnitOfWork;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::archive::{archive, perform};
use crate::ledger_recovery::{recover, rows};
use crate::map_service::{keys_in, wait_for_warning};
use crate::notary_recovery::{command, commit};
use crate::notary_retirement::{retire, signed};
use crate::verification::{assert_consistent, verify};
use crate::world::*;

async fn coin(client: &Client, amount: &str) -> StateRef {
    StateRef::new(issue(client, amount).await, 0)
}

async fn move_to(client: &Client, state: StateRef, notary: &str) -> Result<TxId, ClientError> {
    let change = json!({ "states": [state], "notary": name(notary) });
    Ok(serde_json::from_value(run(client, "quorate.ChangeNotary", change).await?).unwrap())
}

async fn stored(world: &TestNetwork, id: TxId) -> SignedTransaction {
    let store = connect_store(&world.directory("PartyA")).await;
    let found = store.transactions(&[id]).await.unwrap().remove(&id);
    store.close().await;
    found.unwrap().transaction
}

async fn retire_and_remove(world: &TestNetwork, organisation: &str, notary: ActiveNode) {
    let history = retire(world, organisation, false).await.unwrap();
    notary.stopped().await;
    world.remove_notary(organisation, history).await;
}

/// Builds the succession that a hostile PartyA can have any non-validating `notary` sign.
async fn hostile_succession(
    world: &TestNetwork,
    coin: StateRef,
    notary: &NodeKeys,
) -> SignedTransaction {
    let owner = keys_in(&world.directory("PartyA"));
    let key = owner.legal_identity().key();
    let coin = stored(world, coin.tx).await.wire().output(coin.index).unwrap();
    let wire = notary_change::succession_builder(&[coin], &notary.party())
        .and_then(|it| it.submitter(key.public().clone()).build([9; 32]));
    signed(wire.unwrap(), &[key, notary.legal_identity().key()])
}

#[tokio::test(flavor = "multi_thread")]
async fn state_moves_once_along_a_chain_of_successors() {
    let mut specs = two_parties_and_notary();
    specs.extend(["Second", "Third"].map(|it| node_spec(it).notary()));
    let world = TestNetwork::new(specs).await;
    let [second_keys, third_keys] = ["Second", "Third"].map(|it| keys_in(&world.directory(it)));
    let [a, first, second, third] = world.start_all(["PartyA", "Notary", "Second", "Third"]).await;
    let client = a.client().await;
    let spent = coin(&client, "1").await;
    move_to(&client, spent, "Third").await.unwrap();
    let early = coin(&client, "20").await;
    let late = coin(&client, "300").await;
    retire_and_remove(&world, "Notary", first).await;
    a.stop().await;

    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    wait_for_warning(&client, "until they move to its successor O=Second").await;
    for (state, notary, reason) in
        [(spent, &second_keys, "was spent before"), (late, &third_keys, "is not the successor")]
    {
        let transaction = hostile_succession(&world, state, notary).await;
        let offer = json!({ "peer": name("PartyB"), "history": [], "transaction": transaction });
        assert_contains(&run_err(&client, "test.Offer", offer).await, reason);
    }
    assert_contains(&move_to(&client, late, "Third").await.unwrap_err(), "is not the successor");
    let moved = StateRef::new(move_to(&client, early, "Second").await.unwrap(), 0);
    assert_contains(&move_to(&client, early, "Second").await.unwrap_err(), "already");

    retire_and_remove(&world, "Second", second).await;
    stop_all([a, b]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    for state in [spent, early] {
        assert_contains(&move_to(&client, state, "Third").await.unwrap_err(), "was spent before");
    }
    for state in [moved, late] {
        move_to(&client, state, "Third").await.unwrap();
    }
    pay(&client, "321", "PartyB").await.unwrap();
    let payee = b.client().await;
    until("the money has arrived", async || balance(&payee).await == 32_100).await;
    assert_eq!(balance(&client).await, 0);
    stop_all([a, b, third]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_state_moves_to_a_validating_successor() {
    let validating = |name| node_spec(name).with("notary { validating = true }");
    let parties = ["PartyA", "PartyB"].map(|it| node_spec(it).accepting(&["Notary", "Second"]));
    let specs = parties.into_iter().chain(["Notary", "Second"].map(validating)).collect();
    let world = TestNetwork::new(specs).await;
    let [a, b, first] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let iou = json!({ "amount": "5", "currency": "GBP", "lender": name("PartyB") });
    let issued = run_ok(&a.client().await, "cash.IssueIOU", iou).await;
    let iou = StateRef::new(issued["tx"].as_str().unwrap().parse().unwrap(), 0);
    first.stop().await;
    let first = start_closed(&world).await;
    let history = crate::notary_retirement::retire_as_closed(&world, "Notary").await.unwrap();
    first.stopped().await;
    world.remove_notary("Notary", history).await;
    stop_all([a, b]).await;

    let [a, b, second] = world.start_all(["PartyA", "PartyB", "Second"]).await;
    let moved = move_to(&b.client().await, iou, "Second").await.unwrap();
    let borrower = a.client().await;
    until("both have it", async || borrower.transaction(moved).await.is_ok_and(|it| it.is_final))
        .await;
    stop_all([a, b, second]).await;
}

async fn start_closed(world: &TestNetwork) -> ActiveNode {
    let mut configuration = load_configuration(&world.directory("Notary"));
    configuration.notary.as_mut().unwrap().service.closed = true;
    let apps = world.apps("Notary");
    let notary = TestNetwork::launch_configured("Notary", configuration, apps, "1.2.3").await;
    notary.unwrap().wait_until_active().await.unwrap()
}

async fn owner_and_two_notaries(owner: NodeSpec) -> (TestNetwork, [ActiveNode; 3]) {
    let specs = vec![owner, node_spec("Notary").notary(), node_spec("Second").notary()];
    let world = TestNetwork::new(specs).await;
    let nodes = world.start_all(["PartyA", "Notary", "Second"]).await;
    (world, nodes)
}

#[tokio::test(flavor = "multi_thread")]
async fn payment_that_waits_for_a_retired_notary_ends_and_keeps_its_coin() {
    let owner = node_spec("PartyA").with("flowTimeout { timeout = 1s, backoffBase = 1 }");
    let (world, [a, first, second]) = owner_and_two_notaries(owner).await;
    let client = a.client().await;
    let coin = coin(&client, "10").await;
    first.stop().await;
    let first = start_closed(&world).await;
    let _waiting = start_flow(&client, "cash.Payment", payment("4", "PartyA")).await;
    let store = connect_store(&world.directory("PartyA")).await;
    let in_flight = async || {
        let any_time = quorate_ledger::Timestamp::from_micros(i64::MAX);
        store.transactions_in_flight(any_time, None, 1).await.unwrap().len()
    };
    until("the payment is in flight", async || in_flight().await == 1).await;
    retire_and_remove(&world, "Notary", first).await;
    wait_until_queued(&client, "Notary", 1).await;
    a.stop().await;

    let a = world.start("PartyA").await;
    let client = a.client().await;
    let unfinished =
        async || store.unfinished_flows(quorate_flow::PartitionSet::ALL, None, 1).await;
    until("the flow has ended", async || unfinished().await.unwrap().flows.is_empty()).await;
    until("the payment is void", async || in_flight().await == 0).await;
    move_to(&client, coin, "Second").await.unwrap();
    pay(&client, "10", "PartyA").await.unwrap();
    store.close().await;
    stop_all([a, second]).await;
}

/// Makes the stopped PartyA record a payment from a coin of 10.00, of which Notary has no record.
async fn record_forgery(world: &TestNetwork, genuine: StateRef, change: i64) -> SignedTransaction {
    let [owner, stolen] = ["PartyA", "Notary"].map(|it| keys_in(&world.directory(it)));
    let input = stored(world, genuine.tx).await.wire().output(0).unwrap();
    let token = input.read::<Cash>().unwrap().token();
    let output = |holder: &NodeKeys, quantity| {
        let cash = token.held_by(holder.party(), quantity);
        TransactionState::new(&cash, input.state.contract.code, stolen.party())
    };
    let mut builder = TransactionBuilder::new(stolen.party()).add_input(genuine);
    let mut states = StatesToRecord::OnlyRelevant;
    if change > 0 {
        builder = builder.add_output(output(&owner, change));
        states = StatesToRecord::AllVisible;
    }
    let wire = builder
        .add_output(output(&stolen, 1_000 - change))
        .add_command(cash::move_command([owner.party().owning_key]))
        .build([3; 32]);
    let transaction = signed(wire.unwrap(), &[&owner, &stolen].map(|it| it.legal_identity().key()));
    record(world, transaction, states).await
}

/// Makes the stopped PartyA record that the first output of `parent` has moved to `holder`. The
/// notary is Second, so the transaction itself contradicts no history.
async fn record_child(
    world: &TestNetwork,
    parent: &SignedTransaction,
    holder: &str,
) -> SignedTransaction {
    let states = if holder == "PartyA" { StatesToRecord::AllVisible } else { StatesToRecord::None };
    let [holder, notary] = [holder, "Second"].map(|it| keys_in(&world.directory(it)));
    let input = parent.wire().output(0).unwrap();
    let cash = input.read::<Cash>().unwrap().token().held_by(holder.party(), 1_000);
    let wire = TransactionBuilder::new(notary.party())
        .add_input(StateRef::new(parent.id(), 0))
        .add_output(TransactionState::new(&cash, input.state.contract.code, notary.party()))
        .add_command(cash::move_command([holder.party().owning_key]))
        .build([4; 32]);
    let transaction =
        signed(wire.unwrap(), &[&holder, &notary].map(|it| it.legal_identity().key()));
    record(world, transaction, states).await
}

async fn record(
    world: &TestNetwork,
    transaction: SignedTransaction,
    states: StatesToRecord,
) -> SignedTransaction {
    let mut unit = UnitOfWork::new();
    unit.recordings.push(Recording {
        transaction: transaction.clone(),
        states,
        finality: Finality::Final,
        is_hidden: false,
    });
    let store = connect_store(&world.directory("PartyA")).await;
    commit(&store, unit).await;
    store.close().await;
    transaction
}

/// Waits until PartyA has made the vault states of a forgery unspendable.
async fn wait_for_marked_forgery(world: &TestNetwork) {
    let store = connect_store(&world.directory("PartyA")).await;
    let is_marked = async || store.marked_forgeries(None, 1).await.unwrap().len() == 1;
    until("the forgery is marked", is_marked).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_leaves_out_a_forgery() {
    let (world, [a, first, second]) = owner_and_two_notaries(node_spec("PartyA")).await;
    let genuine = coin(&a.client().await, "10").await;
    a.stop().await;
    record_forgery(&world, genuine, 0).await;
    let a = world.start("PartyA").await;
    let files = archive(&world, "PartyA").await;
    a.stop().await;
    retire_and_remove(&world, "Notary", first).await;

    let a = world.start("PartyA").await;
    let files = files.into_iter().map(|file| file.path.into()).collect();
    let (state, _) = perform(&world, "PartyA", Task::Import { files }).await;
    assert_eq!(state, JobState::Imported { transactions: 1, forgeries: 1 });
    assert_eq!(rows(&world, "PartyA", "SELECT tx_id FROM transactions").await.len(), 1);
    stop_all([a, second]).await;
}

/// A recovery can record a child of an archived transaction.
#[tokio::test(flavor = "multi_thread")]
async fn import_reveals_that_a_stored_transaction_descends_from_a_forgery() {
    let (world, [a, first, second]) = owner_and_two_notaries(node_spec("PartyA")).await;
    let genuine = coin(&a.client().await, "10").await;
    a.stop().await;
    let forgery = record_forgery(&world, genuine, 0).await;
    let parent = record_child(&world, &forgery, "Notary").await;
    // No stored transaction will need this one.
    record_child(&world, &parent, "Notary").await;
    let a = world.start("PartyA").await;
    let files = archive(&world, "PartyA").await;
    a.stop().await;
    record_child(&world, &parent, "PartyA").await;
    retire_and_remove(&world, "Notary", first).await;

    let a = world.start("PartyA").await;
    for transactions in [3, 0] {
        let files = files.iter().map(|file| file.path.clone().into()).collect();
        let (state, _) = perform(&world, "PartyA", Task::Import { files }).await;
        assert_eq!(state, JobState::Imported { transactions, forgeries: 1 });
    }
    wait_for_warning(&a.client().await, &forgery.id().to_string()).await;
    wait_for_marked_forgery(&world).await;
    stop_all([a, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_that_a_forgery_has_consumed_is_reported_and_moves() {
    let (world, [a, first, second]) = owner_and_two_notaries(node_spec("PartyA")).await;
    let genuine = coin(&a.client().await, "10").await;
    a.stop().await;
    // PartyA has co-signed a payment of 3.00, and the submitter has used the stolen key.
    record_forgery(&world, genuine, 700).await;
    retire_and_remove(&world, "Notary", first).await;

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    let forgeries = &report.notaries.forgeries;
    assert_contains(&forgeries.forged_totals, "7.00 GBP");
    assert_contains(&forgeries.movable_totals, "10.00 GBP");
    assert_eq!(forgeries.movable.first, [genuine]);
    assert!(!report.is_complete());
    command(&world, "PartyA", acknowledge::recovery).await.unwrap().unwrap();
    assert_contains(&verify(&world, "PartyA").await.faults.first.join("\n"), "still spendable");

    let a = world.start("PartyA").await;
    let client = a.client().await;
    move_to(&client, genuine, "Second").await.unwrap();
    assert_eq!(run_ok(&client, "cash.Balance", json!({})).await[0]["available"], "10.00");
    wait_for_marked_forgery(&world).await;
    a.stop().await;
    assert_eq!(assert_consistent(&world, "PartyA").await.known_forgeries.count, 1);
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.is_complete() && report.notaries.forgeries.movable.count == 0, "{report:?}");
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn succession_becomes_a_forgery_if_a_longer_history_has_spent_its_state() {
    let (world, [a, first, second]) = owner_and_two_notaries(node_spec("PartyA")).await;
    let client = a.client().await;
    let spent = coin(&client, "10").await;
    move_to(&client, spent, "Second").await.unwrap();
    a.stop().await;
    let complete = retire(&world, "Notary", false).await.unwrap();
    first.stopped().await;
    let mut empty = Index::new(complete.index().notary.clone());
    empty.members.clone_from(&complete.index().members);
    world.remove_notary("Notary", Export::finish(&world.directory("empty"), &empty).unwrap()).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    wait_for_available(&client, None).await;
    let again = move_to(&client, spent, "Second").await.unwrap();
    wait_for_available(&client, Some("10.00")).await;
    a.stop().await;

    let notary_histories = vec![complete];
    world.bootstrap(BootstrapOptions { notary_histories, ..BootstrapOptions::default() }).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    wait_for_warning(&client, &again.to_string()).await;
    // The two moves have changed places, and only the first is spendable.
    let store = connect_store(&world.directory("PartyA")).await;
    let marked = async || store.marked_forgeries(None, 2).await.unwrap() == [again];
    until("only the second move is marked", marked).await;
    store.close().await;
    wait_for_available(&client, Some("10.00")).await;
    pay(&client, "20", "PartyA").await.unwrap_err();
    pay(&client, "10", "PartyA").await.unwrap();
    stop_all([a, second]).await;
}

async fn wait_for_available(client: &Client, amount: Option<&str>) {
    until(&format!("the balance is {amount:?}"), async || {
        run_ok(client, "cash.Balance", json!({})).await[0]["available"].as_str() == amount
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_with_a_false_conflict_is_not_reported_as_lost() {
    let (world, [a, first, second]) = owner_and_two_notaries(node_spec("PartyA")).await;
    let genuine = coin(&a.client().await, "7").await;
    a.stop().await;
    let consumer = TxId::new(quorate_identity::SecureHash::sha256(b"invented by a thief"));
    let store = connect_store(&world.directory("PartyA")).await;
    commit(&store, UnitOfWork::consumed_elsewhere(vec![(genuine, consumer)])).await;
    store.close().await;
    retire_and_remove(&world, "Notary", first).await;

    let predict = async || {
        let dry_run = RecoveryOptions { dry_run: true, ..RecoveryOptions::default() };
        let report = recover(&world, "PartyA", dry_run).await.notaries;
        assert_eq!(report.spent_elsewhere.count, 0);
        report.forgeries.movable.first
    };
    assert_eq!(predict().await, [genuine]);
    let a = world.start("PartyA").await;
    move_to(&a.client().await, genuine, "Second").await.unwrap();
    assert_eq!(predict().await, []);
    // Only the successor has a record of the spend that the vault shows.
    assert_consistent(&world, "PartyA").await;
    stop_all([a, second]).await;
}
