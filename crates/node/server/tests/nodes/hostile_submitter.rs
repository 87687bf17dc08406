//! Tests a submitter that has a payment signed by a validating notary, and informs no other party.

use std::sync::Arc;

use quorate_cash::cash::{self, Cash};
use quorate_flow::standard::{
    collect_signatures, finalise, notarise, receive_finality, sign_transaction,
};
use quorate_flow::{
    App, Audience, Context, Flow, FlowError, FlowRegistry, Responder, Session, StatesToRecord,
};
use quorate_identity::{KeyPair, SecureHash};
use quorate_ledger::limits::MAX_SIGNATURES;
use quorate_ledger::{Contract, StateRef, TransactionBuilder, TransactionState, TxId};
use quorate_node::OfflineNode;
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_flow_runner::copy_repair;
use quorate_node_network::ledger_queries::FetchSignatures;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::app::sign;
use crate::ledger_recovery::recover;
use crate::map_service::wait_for_warning;
use crate::notary_retirement::{retire, retire_as_closed};
use crate::world::*;

/// What the payee's flow does after it has signed.
#[derive(Serialize, Deserialize)]
enum Cosigner {
    AwaitsFinality,
    Ends,
}

/// Pays a coin of 1.00 to PartyB, and keeps the notarised transaction to itself.
#[derive(Serialize, Deserialize)]
struct PayInSecret {
    coin: StateRef,
    reference: Option<StateRef>,
    /// If absent, the payee never sees the transaction.
    cosigner: Option<Cosigner>,
    /// Leaves no space for the notary's signature.
    #[serde(default)]
    pad: bool,
}

fn accomplice(number: usize) -> KeyPair {
    KeyPair::ed25519_from_seed(SecureHash::sha256(&number.to_le_bytes()).as_bytes())
}

impl Flow for PayInSecret {
    const NAME: &'static str = "secret.Pay";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let payee = ctx.party(&name("PartyB")).await?;
        let coin = ctx.states(vec![self.coin]).await?.remove(0);
        let notary = coin.state.notary.clone();
        let paid = coin.read::<Cash>().unwrap().token().held_by(&payee, 100);
        let mut signers = vec![ctx.me().owning_key, accomplice(0).public().clone()];
        if self.cosigner.is_some() {
            signers.push(payee.owning_key.clone());
        }
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_input(&coin)
            .add_output(TransactionState::new(&paid, coin.state.contract.code, notary))
            .add_command(cash::move_command(signers));
        if let Some(reference) = self.reference {
            builder = builder.add_reference(reference);
        }
        let mut signed = sign(&ctx, builder).await?;
        if let Some(cosigner) = &self.cosigner {
            let session = ctx.session(&payee.name).await?;
            session.send(cosigner).await?;
            signed = collect_signatures(&ctx, &signed, &[session]).await?;
        }
        let count = if self.pad { MAX_SIGNATURES - signed.signatures().len() } else { 1 };
        let withheld: Vec<_> = (0..count)
            .map(|number| quorate_ledger::sign_transaction(&accomplice(number), &signed.id()))
            .collect();
        notarise(&ctx, &signed.with_signatures(withheld).unwrap()).await?;
        Ok(signed.id())
    }
}

/// Replaces a coin by one whose backchain has a reference state.
#[derive(Serialize, Deserialize)]
struct AddReference {
    coin: StateRef,
    reference: StateRef,
}

impl Flow for AddReference {
    const NAME: &'static str = "secret.AddReference";
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let coin = ctx.states(vec![self.coin]).await?.remove(0);
        let builder = TransactionBuilder::new(coin.state.notary.clone())
            .add_input(&coin)
            .add_reference(self.reference)
            .add_output(coin.state.clone())
            .add_command(cash::move_command([ctx.me().owning_key]));
        let signed = sign(&ctx, builder).await?;
        Ok(StateRef::new(finalise(&ctx, &signed, &[]).await?.id(), 0))
    }
}

struct Cosign;

impl Responder for Cosign {
    const INITIATED_BY: &'static str = PayInSecret::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let cosigner: Cosigner = session.receive().await?;
        let id = sign_transaction(&ctx, &session, |_| Ok(())).await?.id();
        if matches!(cosigner, Cosigner::AwaitsFinality) {
            receive_finality(&ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await?;
            let _: serde_json::Value = ctx.side_effect("test.Notify", &id).await?;
        }
        Ok(())
    }
}

struct SecretApp;

impl App for SecretApp {
    fn name(&self) -> &str {
        "secret"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<PayInSecret>().flow::<AddReference>().responder::<Cosign>();
    }
}

async fn start_party(world: &TestNetwork, organisation: &'static str) -> ActiveNode {
    let mut apps = world.apps(organisation);
    apps.push(Arc::new(SecretApp));
    let node = world.launch(organisation, &world.directory(organisation), apps).await;
    node.unwrap().wait_until_active().await.unwrap()
}

fn specs() -> Vec<NodeSpec> {
    let notary = node_spec("Notary").with("notary.validating = true");
    vec![node_spec("PartyA"), node_spec("PartyB"), notary]
}

async fn start() -> (TestNetwork, [ActiveNode; 3]) {
    let world = TestNetwork::new(specs()).await;
    let notary = world.start("Notary").await;
    let a = start_party(&world, "PartyA").await;
    let b = start_party(&world, "PartyB").await;
    (world, [a, b, notary])
}

#[tokio::test(flavor = "multi_thread")]
async fn cosigner_gets_withheld_signatures() {
    let (world, [a, b, notary]) = start().await;
    let attacker = a.client().await;
    let payee = b.client().await;
    for cosigner in [Cosigner::Ends, Cosigner::AwaitsFinality] {
        let coin = StateRef::new(issue(&attacker, "1").await, 0);
        run_ok(&attacker, PayInSecret::NAME, json!({ "coin": coin, "cosigner": cosigner })).await;
    }
    until("the waiting flow has succeeded", async || !world.performed("PartyB").is_empty()).await;
    until("the resolver has recorded the other", async || balance(&payee).await == 200).await;
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uninformed_owner_recovers_from_the_notary() {
    let (world, [a, b, notary]) = start().await;
    let attacker = a.client().await;
    let coin = StateRef::new(issue(&attacker, "1").await, 0);
    let reference = StateRef::new(issue(&attacker, "2").await, 0);
    let arguments = json!({ "coin": coin, "reference": reference, "pad": true });
    run_ok(&attacker, PayInSecret::NAME, arguments).await;
    b.stop().await;

    let options = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    let report = recover(&world, "PartyB", options).await;
    let worker = report.members.iter().find(|it| it.name == name("Notary")).unwrap();
    assert_eq!(worker.recovered, 3, "{report:?}");
    let b = start_party(&world, "PartyB").await;
    assert_eq!(balance(&b.client().await).await, 100);
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_id_reveals_neither_contents_nor_signers() {
    let (world, [a, b, notary]) = start().await;
    let attacker = a.client().await;
    let victim = b.client().await;
    issue(&victim, "5").await;
    let tx = pay(&victim, "5", "PartyB").await.unwrap();

    let coin = StateRef::new(issue(&attacker, "1").await, 0);
    let arguments = json!({ "coin": coin, "reference": StateRef::new(tx, 0) });
    let error = run_err(&attacker, PayInSecret::NAME, arguments).await;
    assert_contains(&error, &format!("the peer does not have transaction {tx}"));

    let spy = OfflineNode::open(world.node_options("PartyA")).await.unwrap();
    let genuine = *victim.transaction(tx).await.unwrap().signed.wire().privacy_salt();
    for (salt, count) in [([1; 32], 0), (genuine, 2)] {
        let query = FetchSignatures { tx, salt };
        assert_eq!(spy.peers().ask(&name("Notary"), query, TIMEOUT).await.unwrap().len(), count);
    }
    spy.close().await;
    stop_all([a, b, notary]).await;
}

/// Recovers PartyB, which must be stopped, and returns its balance.
async fn recovered_balance(world: &TestNetwork) -> i64 {
    let options = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    recover(world, "PartyB", options).await;
    let b = start_party(world, "PartyB").await;
    let recovered = balance(&b.client().await).await;
    b.stop().await;
    recovered
}

/// Returns a network whose notary has the workers "First" and "Second".
async fn two_workers(shared: &tempfile::TempDir) -> TestNetwork {
    with_workers(shared, vec![node_spec("First"), node_spec("Second")]).await
}

async fn with_workers(shared: &tempfile::TempDir, workers: Vec<NodeSpec>) -> TestNetwork {
    let notary = format!(
        r#"notary {{ validating = true, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/spent.db" }}"#,
        name("Service"),
        shared.path().display()
    );
    let mut specs = vec![node_spec("PartyA"), node_spec("PartyB")];
    specs.extend(workers.into_iter().map(|worker| worker.with(&notary)));
    TestNetwork::new(specs).await
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_worker_gets_a_late_copy() {
    let shared = tempfile::tempdir().unwrap();
    let world = two_workers(&shared).await;
    let first = world.start("First").await;
    let a = start_party(&world, "PartyA").await;
    let attacker = a.client().await;
    let coin = StateRef::new(issue(&attacker, "1").await, 0);
    let reference = StateRef::new(issue(&attacker, "2").await, 0);
    let arguments = json!({ "coin": coin, "reference": reference });
    let child = run_ok(&attacker, AddReference::NAME, arguments).await;
    let tx = run_ok(&attacker, PayInSecret::NAME, json!({ "coin": child })).await;
    let tx: TxId = serde_json::from_value(tx).unwrap();
    first.stop().await;

    let first = world.start("First").await;
    let second = world.start("Second").await;
    let worker = second.client().await;
    until("the worker has the payment", async || worker.transaction(tx).await.is_ok()).await;
    first.stop().await;
    assert_eq!(recovered_balance(&world).await, 100);
    stop_all([a, second]).await;
}

/// Waits until the health of each of `workers` does or does not warn of missing copies.
pub(crate) async fn wait_for_copy_warning(workers: &[&ActiveNode], is_raised: bool) {
    for worker in workers {
        crate::deposits::wait_for_warning(worker, "notary-copies-pending", is_raised).await;
    }
}

pub(crate) async fn has_transaction(worker: &ActiveNode, tx: TxId) -> bool {
    worker.client().await.transaction(tx).await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn late_copy_with_too_many_issuances_blocks_no_other_and_arrives() {
    let shared = tempfile::tempdir().unwrap();
    let limited = node_spec("Second").with("backchain.maxTransactions = 100");
    let world = with_workers(&shared, vec![node_spec("First"), limited]).await;
    let [first, a, b] = world.start_all(["First", "PartyA", "PartyB"]).await;
    let client = a.client().await;
    futures::future::join_all((0..101).map(|_| issue(&client, "1"))).await;
    let too_long = pay(&client, "101", "PartyB").await.unwrap();
    issue(&client, "1").await;
    let short = pay(&client, "1", "PartyB").await.unwrap();

    let second = world.start("Second").await;
    until("the later copy has arrived", async || has_transaction(&second, short).await).await;
    until("the long one has arrived", async || has_transaction(&second, too_long).await).await;
    wait_for_copy_warning(&[&first, &second], false).await;
    stop_all([a, b, first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: builds a long backchain"]
async fn repair_copies_a_chain_that_exceeds_one_transfer() {
    let shared = tempfile::tempdir().unwrap();
    let limited = node_spec("Second").with("backchain.maxTransactions = 100");
    let world = with_workers(&shared, vec![node_spec("First"), limited]).await;
    let [first, a, b] = world.start_all(["First", "PartyA", "PartyB"]).await;
    let client = a.client().await;
    issue(&client, "1").await;
    for _ in 0..101 {
        pay(&client, "1", "PartyA").await.unwrap();
    }
    let tx = pay(&client, "1", "PartyB").await.unwrap();

    let second = world.start("Second").await;
    until("the copy has arrived", async || has_transaction(&second, tx).await).await;
    stop_all([a, b, first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_of_an_archive_replaces_the_copies_that_were_lost_meanwhile() {
    let shared = tempfile::tempdir().unwrap();
    let world = with_workers(&shared, ["First", "Second", "Third"].map(node_spec).into()).await;
    let [first, second, a, b] = world.start_all(["First", "Second", "PartyA", "PartyB"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    let tx = pay(&client, "1", "PartyB").await.unwrap();
    until("the worker has the payment", async || has_transaction(&second, tx).await).await;
    crate::ledger_recovery::wait_until_idle([&client, &second.client().await]).await;
    let files = crate::archive::archive(&world, "Second").await;
    stop_all([a, b, first, second]).await;

    let aside = tempfile::tempdir().unwrap();
    for node in ["Second", "Third"] {
        take_node_info(&world.directory(node), "First", aside.path());
    }
    let [second, third] = world.start_all(["Second", "Third"]).await;
    let store = connect_store(&world.directory("Second")).await;
    until("the repair has ended", async || {
        let state = store.setting(copy_repair::SETTING).await.unwrap().unwrap_or_default();
        state.contains(r#""is_confirmed":true,"repair":null"#)
    })
    .await;
    store.close().await;
    assert!(!has_transaction(&third, tx).await);

    crate::archive::import(&world, "Second", &files).await.unwrap();
    until("the copy has arrived", async || has_transaction(&third, tx).await).await;
    stop_all([second, third]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_removed_worker_is_replaced_despite_a_backchain() {
    let shared = tempfile::tempdir().unwrap();
    let world = with_workers(&shared, ["First", "Second", "Third"].map(node_spec).into()).await;
    let [first, second] = world.start_all(["First", "Second"]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    let tx = pay(&client, "1", "PartyB").await.unwrap();
    for worker in [&first, &second] {
        until("the worker has the payment", async || has_transaction(worker, tx).await).await;
    }
    stop_all([first, second]).await;

    // The third worker gets the payment only as a backchain, which the payee cannot recover.
    let third = world.start("Third").await;
    pay(&client, "1", "PartyA").await.unwrap();
    assert!(has_transaction(&third, tx).await);
    third.stop().await;
    // The first request may have been queued for it too.
    crate::ledger_recovery::edit_database(&world, "Third", "DELETE FROM distributions").await;

    let aside = tempfile::tempdir().unwrap();
    for node in ["Second", "Third"] {
        take_node_info(&world.directory(node), "First", aside.path());
    }
    let [second, third] = world.start_all(["Second", "Third"]).await;
    let store = connect_store(&world.directory("Third")).await;
    let payment = client.transaction(tx).await.unwrap().signed;
    let mut owners = payment.wire().outputs().iter().flat_map(|output| &output.participants);
    let payee = owners.find(|key| Some(*key) != payment.wire().submitter()).unwrap();
    let payee = Audience::Owner(payee.clone());
    until("the payee has a record", async || {
        store.count_distributions(&payee, None).await.unwrap() == 1
    })
    .await;
    store.close().await;
    wait_for_copy_warning(&[&second, &third], false).await;
    stop_all([a, b, second, third]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_recovers_after_the_loss_of_a_worker() {
    let shared = tempfile::tempdir().unwrap();
    let world = two_workers(&shared).await;
    let first = world.start("First").await;
    let second = world.start("Second").await;
    let a = start_party(&world, "PartyA").await;
    let attacker = a.client().await;
    let coin = StateRef::new(issue(&attacker, "1").await, 0);
    // Only one worker sees this transaction, so the other must fetch it with its reference.
    let reference = StateRef::new(issue(&attacker, "2").await, 0);
    let arguments = json!({ "coin": coin, "reference": reference });
    let child = run_ok(&attacker, AddReference::NAME, arguments).await;
    let tx = run_ok(&attacker, PayInSecret::NAME, json!({ "coin": child })).await;
    let tx: TxId = serde_json::from_value(tx).unwrap();
    // Either worker may have received the request.
    for worker in [&first, &second] {
        let worker = worker.client().await;
        until("the worker has the payment", async || worker.transaction(tx).await.is_ok()).await;
    }
    first.stop().await;

    // One copy suffices now.
    let coin = StateRef::new(issue(&attacker, "1").await, 0);
    run_ok(&attacker, PayInSecret::NAME, json!({ "coin": coin })).await;
    assert_eq!(recovered_balance(&world).await, 200);
    stop_all([a, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_recovers_a_payment_from_before_the_notary_knew_it() {
    let world = TestNetwork::new(specs()).await;
    let aside = tempfile::tempdir().unwrap();
    let taken = take_node_info(&world.directory("Notary"), "PartyB", aside.path());
    let notary = world.start("Notary").await;
    let a = start_party(&world, "PartyA").await;
    let attacker = a.client().await;
    let coin = StateRef::new(issue(&attacker, "1").await, 0);
    run_ok(&attacker, PayInSecret::NAME, json!({ "coin": coin })).await;

    notary.stop().await;
    for (from, to) in taken {
        std::fs::rename(from, to).unwrap();
    }
    let notary = world.start("Notary").await;
    assert_eq!(recovered_balance(&world).await, 100);
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_recovers_references_under_a_non_validating_notary() {
    let mut specs = specs();
    specs.push(node_spec("Other").notary());
    let world = TestNetwork::new(specs).await;
    let [notary, other] = world.start_all(["Notary", "Other"]).await;
    let a = start_party(&world, "PartyA").await;
    let attacker = a.client().await;
    let issuance = json!({ "amount": "1", "currency": "GBP", "notary": name("Other") });
    let coin = run_ok(&attacker, "cash.Issue", issuance.clone()).await;
    let reference = run_ok(&attacker, "cash.Issue", issuance).await;
    let arguments = json!({ "coin": coin["state"], "reference": reference["state"] });
    let child = run_ok(&attacker, AddReference::NAME, arguments).await;
    let change = json!({ "states": [child], "notary": name("Notary") });
    let moved = run_ok(&attacker, "quorate.ChangeNotary", change).await;
    let coin = StateRef::new(serde_json::from_value(moved).unwrap(), 0);
    run_ok(&attacker, PayInSecret::NAME, json!({ "coin": coin })).await;

    assert_eq!(recovered_balance(&world).await, 100);
    stop_all([a, notary, other]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_notary_serves_its_last_transaction_and_commits_no_other() {
    let (world, [a, b, notary]) = start().await;
    let attacker = a.client().await;
    let last = StateRef::new(issue(&attacker, "1").await, 0);
    let late = StateRef::new(issue(&attacker, "1").await, 0);
    run_ok(&attacker, PayInSecret::NAME, json!({ "coin": last })).await;
    let not_closed = retire(&world, "Notary", false).await.unwrap_err().to_string();
    assert_contains(&not_closed, "notary.closed");
    assert_contains(&not_closed, "--dry-run");
    let still_open = retire_as_closed(&world, "Notary").await.unwrap_err().to_string();
    assert_contains(&still_open, "was started without");
    assert_contains(&still_open, "--dry-run");
    stop_all([b, notary]).await;

    let mut configuration = load_configuration(&world.directory("Notary"));
    configuration.notary.as_mut().unwrap().service.closed = true;
    let apps = world.apps("Notary");
    let notary = TestNetwork::launch_configured("Notary", configuration, apps, "1.2.3").await;
    let notary = notary.unwrap().wait_until_active().await.unwrap();
    let _waiting = start_flow(&attacker, PayInSecret::NAME, json!({ "coin": late })).await;
    let worker = notary.client().await;
    until("the request is verified", async || worker.transaction(late.tx).await.is_ok()).await;

    wait_for_warning(&worker, "notary-closed").await;
    let health = notary.socket.check_health().await.unwrap();
    assert!(health.ok && health.warnings.iter().any(|it| it.code == "notary-closed"), "{health:?}");
    let (status, body) = http(notary.operations, "GET", "/healthz", None, "").await;
    assert!(status == 200 && body.contains("notary-closed"), "{body}");
    assert_eq!(http(notary.operations, "GET", "/readyz", None, "").await.0, 200);

    assert_eq!(recovered_balance(&world).await, 100);

    assert_eq!(retire_as_closed(&world, "Notary").await.unwrap().index().transactions, 1);
    // A waiting request may meet the seal first, so the reason for the stop varies.
    let _reason = notary.stopped().await;
    a.stop().await;
}
