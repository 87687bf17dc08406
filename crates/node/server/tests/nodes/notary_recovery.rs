//! Tests the initialisation and the recovery of a notary's database of spent states.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::{Envelope, SessionMessage};
use quorate_identity::{KeyPair, Party, SecureHash};
use quorate_ledger::{
    ComponentGroup, FilteredTransaction, HashedTxId, NotarisationResponse, NotaryError,
    NotaryStatus, SignedNotaryStatus, SignedTransaction, StateRef, TransactionBuilder,
    TransactionSignature, TxId, WireTransaction, sign_transaction, try_sign_batch,
};
use quorate_node::{NodeOptions, OfflineNode};
use quorate_node_admin::notary::{self, Acceptance, NotaryCommandError, RecoveryReport};
use quorate_node_network::notary_evidence;
use quorate_node_network::notary_queries::StatusQuery;
use quorate_node_network::peer_queries::{PeerQuery, QueryError, QueryFailure, QueryRouter};
use quorate_storage::lease::{self, Candidate, Holder, Policy};
use quorate_storage::{NotaryRepair, Operation, Relevance, SignedSpends, Store, UnitOfWork};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, directory};
use rstest::rstest;
use serde_json::json;

use crate::backup::{OVERWRITE, backup_of, restore};
use crate::ledger_recovery::{edit_database, pause_accepted_payment, rows, wait_until_delivered};
use crate::world::*;

/// Runs a command with the options of a node, and then stops the node's tasks.
pub(crate) async fn command<T>(
    world: &TestNetwork,
    organisation: &str,
    run: impl AsyncFnOnce(NodeOptions) -> T,
) -> T {
    let options = world.node_options(organisation);
    let tasks = options.tasks.clone();
    let result = Box::pin(run(options)).await;
    tasks.stop(TIMEOUT).await;
    result
}

pub(crate) async fn initialise(world: &TestNetwork) -> Result<usize, NotaryCommandError> {
    let silent = command(world, "Notary", async |node| notary::initialise(node, false).await);
    Ok(silent.await?.len())
}

pub(crate) async fn recover(world: &TestNetwork, worker: &str, dry_run: bool) -> RecoveryReport {
    let pending = Default::default();
    let run = async |node| notary::recover(node, dry_run, TIMEOUT, &|_| {}, &pending).await;
    command(world, worker, run).await.unwrap()
}

pub(crate) async fn resume(
    world: &TestNetwork,
    worker: &str,
) -> Result<RecoveryReport, NotaryCommandError> {
    let run = async |node| notary::resume(node, Acceptance::default(), TIMEOUT, &|_| {}).await;
    command(world, worker, run).await
}

pub(crate) async fn resume_without_some_members(world: &TestNetwork) {
    let accepted = Acceptance { missing_members: true, ..Acceptance::default() };
    let run = async |node| notary::resume(node, accepted, TIMEOUT, &|_| {}).await;
    command(world, "Notary", run).await.unwrap();
}

/// Deletes the files in `directory` whose names start with `prefix`.
pub(crate) fn delete(directory: &Path, prefix: &str) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
}

/// Starts a notary's node that must stay unhealthy, and waits until it names `remedy`.
pub(crate) async fn launch_unhealthy(
    world: &TestNetwork,
    worker: &'static str,
    remedy: &str,
) -> StartedNode {
    let directory = world.directory(worker);
    let started = world.launch(worker, &directory, world.apps(worker));
    let started = started.await.unwrap();
    until("the notary names the remedy", async || {
        let (status, body) = http(started.operations, "GET", "/healthz", None, "").await;
        status == 503 && body.contains(remedy)
    })
    .await;
    started
}

/// Pays PartyB with a new coin. Returns the coin and the payment once both parties have it.
async fn spend_coin(a: &ActiveNode, b: &ActiveNode) -> (StateRef, TxId) {
    let client_a = a.client().await;
    let client_b = b.client().await;
    let issued = issue(&client_a, "10").await;
    let paid = pay(&client_a, "10", "PartyB").await.unwrap();
    until("the money has arrived", async || balance(&client_b).await == 1000).await;
    (StateRef::new(issued, 0), paid)
}

async fn assert_spent(a: &ActiveNode, (coin, paid): (StateRef, TxId)) {
    let again = json!({ "states": [coin] });
    let error = run_err(&a.client().await, "test.SpendAgain", again).await;
    assert_contains(&error, &HashedTxId::of(&paid).to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_notary_recovers_and_refuses_the_double_spend() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let spend = spend_coin(&a, &b).await;
    stop_all([b, notary]).await;
    let refused = resume(&world, "Notary").await;
    assert!(matches!(refused, Err(NotaryCommandError::NoRecovery)));
    delete(&world.directory("Notary"), "persistence.db");
    let notary = launch_unhealthy(&world, "Notary", "quorate notary recover").await;
    assert_contains(&initialise(&world).await.unwrap_err(), "high-water mark");

    let store = connect_store(&world.directory("Notary")).await;
    let missing = |report: &RecoveryReport| report.members.iter().map(|it| it.missing).sum::<u64>();
    assert_eq!(missing(&recover(&world, "Notary", true).await), 1);
    assert_eq!(store.spent_state(&spend.0).await.unwrap(), None);

    let report = recover(&world, "Notary", false).await;
    let silent = report.members.iter().filter(|it| !it.is_complete());
    assert!(silent.map(|it| &it.name).eq([&name("PartyB")]), "{report}");
    let refused = resume(&world, "Notary").await.unwrap_err();
    assert_contains(&refused, "--accept-missing-members");
    assert!(store.quarantine_status().await.unwrap().is_some());

    let b = world.start("PartyB").await;
    let report = recover(&world, "Notary", false).await;
    assert_eq!(missing(&report), 1, "{report}");
    assert!(store.quarantine_status().await.unwrap().is_some());
    resume(&world, "Notary").await.unwrap();
    let notary = notary.wait_until_active().await.unwrap();
    assert_spent(&a, spend).await;
    pay(&b.client().await, "3", "PartyA").await.unwrap();
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs several recoveries"]
async fn backup_made_during_a_recovery_does_not_skip_members() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let a = world.start("PartyA").await;
    recover(&world, "Notary", false).await;
    let backup = backup_of(&world, "Notary").await;
    resume_without_some_members(&world).await;
    let notary = world.start("Notary").await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "10").await, 0);
    pay(&client, "10", "PartyA").await.unwrap();
    notary.stop().await;

    let base = world.directory("Notary");
    restore(&backup, &base, OVERWRITE).await.unwrap();
    let refused = resume(&world, "Notary").await;
    recover(&world, "Notary", false).await;
    let store = connect_store(&base).await;
    assert!(store.spent_state(&coin).await.unwrap().is_some());
    assert!(matches!(refused, Err(NotaryCommandError::NoRecovery)));
    a.stop().await;
}

/// Queues a notary's signature for PartyC in the database of a stopped worker.
async fn queue_signature(store: &Store, tx: TxId) {
    let signature = sign_transaction(&KeyPair::ed25519_from_seed(&[1; 32]), &tx);
    let mut envelope = Envelope::resets(&name("Service"), name("PartyC")).next().unwrap();
    envelope.from_initiator = false;
    envelope.body = SessionMessage::Data {
        payload: NotarisationResponse::Signed(vec![signature]).encode(),
        last: true,
    };
    let mut unit = UnitOfWork::new();
    unit.outgoing.push(envelope);
    commit(store, unit).await;
}

pub(crate) async fn commit(store: &Store, unit: UnitOfWork) {
    let holder = Holder::this_process("test", "test");
    let mut candidate = Candidate::new(store, "test", holder, Policy::Always);
    let fence = candidate.acquire().await.unwrap();
    let (writer, service) = store.recovery_writer(fence.clone(), Relevance::default());
    let commit = async move { writer.commit(unit).await.unwrap() };
    tokio::join!(commit, service.run());
    lease::release(store, &fence).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a slower variant of `emptied_notary_recovers_and_refuses_the_double_spend`"]
async fn workers_recover_their_shared_database() {
    let shared = tempfile::tempdir().unwrap();
    let section = format!(
        r#"notary {{ validating = false, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/spent.db" }}"#,
        name("Service"),
        shared.path().display()
    );
    let workers = ["Notary", "Worker"].map(|worker| node_spec(worker).with(&section));
    let parties = ["PartyA", "PartyB", "PartyC"].map(node_spec);
    let world = TestNetwork::new(parties.into_iter().chain(workers).collect()).await;
    let [a, b, first] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let second = world.start("Worker").await;
    let spend = spend_coin(&a, &b).await;
    stop_all([first, second]).await;
    delete(shared.path(), "spent.db");
    let queues = connect_store(&world.directory("Worker")).await;
    queue_signature(&queues, spend.1).await;
    let first = launch_unhealthy(&world, "Notary", "quorate notary recover").await;
    let second = launch_unhealthy(&world, "Worker", "quorate notary recover").await;

    recover(&world, "Notary", false).await;
    let refused = resume(&world, "Worker").await;
    assert!(matches!(refused, Err(NotaryCommandError::NoRecovery)));
    resume_without_some_members(&world).await;
    let first = first.wait_until_active().await.unwrap();
    let second = second.wait_until_active().await.unwrap();
    // The other worker has replaced its unsent signature with a request to retry.
    let queued = queued_for(&queues, "PartyC").await;
    let envelope = Envelope::decode(&queued[0].envelope).unwrap();
    let SessionMessage::Data { payload, .. } = envelope.body else {
        panic!("the queued message is not a response");
    };
    let response = NotarisationResponse::decode(&payload).unwrap();
    assert!(matches!(response.error(), Some(NotaryError::Overloaded { .. })));
    // Its own flows discard what they have received from before the recovery.
    assert!(queues.recovery_token(&name("Service")).await.unwrap().value.is_some());
    assert_spent(&a, spend).await;
    stop_all([a, b, first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_validating_worker_returns_a_withheld_spend() {
    let shared = tempfile::tempdir().unwrap();
    let section = format!(
        r#"notary {{ validating = true, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/spent.db" }}"#,
        name("Service"),
        shared.path().display()
    );
    let workers = ["Notary", "Worker"].map(|worker| node_spec(worker).with(&section));
    let parties = ["PartyA", "PartyB"].map(node_spec);
    let world = TestNetwork::new(parties.into_iter().chain(workers).collect()).await;
    let [a, b, worker] = world.start_all(["PartyA", "PartyB", "Worker"]).await;
    let (_, paid) = spend_coin(&a, &b).await;
    stop_all([a, b, worker]).await;
    delete(shared.path(), "spent.db");

    let of_worker = |report: RecoveryReport| {
        report.members.into_iter().find(|it| it.name == name("Worker")).unwrap()
    };
    assert!(!of_worker(recover(&world, "Notary", false).await).is_complete());
    let serving = command(&world, "Worker", async |node| notary::serve(node).await.unwrap());
    let recovering = async {
        let member = until("the worker responds", async || {
            let member = of_worker(recover(&world, "Notary", false).await);
            member.is_complete().then_some(member)
        })
        .await;
        assert_eq!(member.missing, 1, "{paid} was not returned");
        resume_without_some_members(&world).await;
    };
    tokio::join!(Box::pin(serving), Box::pin(recovering));
}

#[tokio::test(flavor = "multi_thread")]
async fn notary_signs_only_after_one_initialisation() {
    let production = "devMode = false, keyStorePassword = first-secret, \
        trustStorePassword = second-secret, \
        apps.quorate.acceptedIssuers.cash = [\"O=PartyA, L=Osaka, C=JP\"]";
    let specs = two_parties_and_notary().into_iter();
    let world = TestNetwork::new(specs.map(|spec| spec.with(production)).collect()).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let notary = launch_unhealthy(&world, "Notary", "quorate notary init").await;
    assert_eq!(initialise(&world).await.unwrap(), 0);
    let notary = notary.wait_until_active().await.unwrap();
    assert_contains(&initialise(&world).await.unwrap_err(), "already initialised");

    // The notary loses its database and its high-water mark. The members still show that it served.
    spend_coin(&a, &b).await;
    notary.stop().await;
    delete(&world.directory("Notary"), "persistence.db");
    delete(&world.directory("Notary"), "high-water-mark");
    let refused = initialise(&world).await.unwrap_err();
    assert_contains(&refused, "holds transactions that it signed");
    assert_contains(&refused, "quorate notary recover");
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_waits_for_a_command_that_has_its_port() {
    let world = TestNetwork::new(vec![node_spec("Notary").notary()]).await;
    command(&world, "Notary", async |options| {
        let command = OfflineNode::open(options).await.unwrap();
        let notary = launch_unhealthy(&world, "Notary", "is using the P2P port").await;
        command.close().await;
        notary.wait_until_active().await.unwrap().stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn notary_refuses_a_database_that_is_bound_to_another_key() {
    let production = "devMode = false, keyStorePassword = first-secret, \
        trustStorePassword = second-secret";
    let spec = node_spec("Notary").notary().on_postgres();
    let world = TestNetwork::new(vec![spec.with(production)]).await;
    let launch = async || launch_unhealthy(&world, "Notary", "quorate notary init").await;
    launch().await.stop().await;
    let bind = "INSERT INTO settings (name, value) VALUES ('notary', 'another key')";
    world.sql("Notary", bind).await;
    launch().await.stop().await;
}

/// The request for the transactions that a notary has signed, as a hostile member would build it.
#[derive(BorshSerialize, BorshDeserialize)]
struct EvidenceQuery(Party, u128, bool);

impl PeerQuery for EvidenceQuery {
    const NAME: &'static str = "notary-evidence";
    type Response = (Vec<Evidence>, Vec<TxId>, Option<u128>);
}

type Evidence = (FilteredTransaction, TransactionSignature);

#[tokio::test(flavor = "multi_thread")]
async fn members_return_evidence_only_to_the_notary() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let a = world.start("PartyA").await;
    let notary = a.client().await.notary_identities().await.unwrap().remove(0);
    command(&world, "PartyB", async |options| {
        let hostile = OfflineNode::open(options).await.unwrap();
        let victim = name("PartyA");
        let itself = hostile.prepared.network.borrow().party(&name("PartyB")).unwrap().clone();
        for claimed in [notary, itself] {
            let query = EvidenceQuery(claimed, 0, false);
            let refused = hostile.peers().ask(&victim, query, TIMEOUT).await;
            assert!(matches!(refused, Err(QueryError::Refused(_))), "{refused:?}");
        }
    })
    .await;
    a.stop().await;
}

/// A notary that has lost its database after one payment. PartyA is down, and the test responds as
/// PartyB.
struct LostPayment {
    world: TestNetwork,
    member: OfflineNode,
    store: Store,
    payment: SignedTransaction,
    coin: StateRef,
}

impl LostPayment {
    async fn new() -> Self {
        let world = TestNetwork::new(two_parties_and_notary()).await;
        let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
        let (coin, paid) = spend_coin(&a, &b).await;
        stop_all([a, b, notary]).await;
        delete(&world.directory("Notary"), "persistence.db");
        let store = connect_store(&world.directory("PartyB")).await;
        let mut stored = store.transactions(&[paid]).await.unwrap();
        let payment = SignedTransaction::clone(&stored.remove(&paid).unwrap().transaction);
        let member = OfflineNode::open(world.node_options("PartyB")).await;
        // This creates the notary's tables.
        let notary = OfflineNode::open(world.node_options("Notary")).await;
        notary.unwrap().close().await;
        Self {
            store: connect_store(&world.directory("Notary")).await,
            member: member.unwrap(),
            world,
            payment,
            coin,
        }
    }

    fn proof(&self) -> Evidence {
        let key = &self.payment.wire().notary().unwrap().owning_key;
        let signature = self.payment.signatures().iter().find(|it| it.by == *key);
        (tear_off(self.payment.wire()), signature.unwrap().clone())
    }

    /// Runs a recovery in which PartyB returns this page. Returns whether PartyB is complete.
    async fn recover_with(&self, items: Vec<Evidence>, next: Option<u128>) -> bool {
        let mut router = QueryRouter::new();
        router.register(move |_, _: EvidenceQuery| {
            std::future::ready(Ok((items.clone(), Vec::new(), next)))
        });
        self.member.serve(router);
        let report = recover(&self.world, "Notary", false).await;
        let member = report.members.iter().find(|it| it.name == name("PartyB"));
        member.unwrap().is_complete()
    }

    /// Makes PartyB respond from its database.
    fn serve_honestly(&self) {
        serve_without_writer(&self.member);
    }

    async fn is_spent(&self, state: StateRef) -> bool {
        self.store.spent_state(&state).await.unwrap().is_some()
    }
}

fn serve_without_writer(member: &OfflineNode) {
    let mut router = QueryRouter::new();
    let prepared = &member.prepared;
    notary_evidence::serve(&mut router, &prepared.store.covered(), None, &prepared.network);
    member.serve(router);
}

fn tear_off(wire: &WireTransaction) -> FilteredTransaction {
    FilteredTransaction::build(wire, |_| true).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_evidence_spends_nothing() {
    let lost = LostPayment::new().await;
    let wire = lost.payment.wire();
    let (genuine, signature) = lost.proof();
    let forger = KeyPair::ed25519_from_seed(&[1; 32]);
    let victim = StateRef::new(wire.id(), 0);
    let theft = TransactionBuilder::new(wire.notary().unwrap().clone())
        .add_input(victim)
        .add_command(quorate_cash::cash::move_command([forger.public().clone()]));
    let theft = theft.build([7; 32]).unwrap();
    let by_forger = sign_transaction(&forger, &theft.id());
    let mut relabelled = by_forger.clone();
    relabelled.by = signature.by.clone();
    let hidden = FilteredTransaction::build(wire, |part| part.group() != ComponentGroup::Inputs);
    for (forgery, next) in [
        ((tear_off(&theft), by_forger), None),
        ((tear_off(&theft), relabelled), None),
        ((tear_off(&theft), signature.clone()), None),
        ((hidden.unwrap(), signature.clone()), None),
        // The cursor does not advance.
        ((genuine, signature), Some(0)),
    ] {
        assert!(!lost.recover_with(vec![forgery], next).await);
        assert!(!lost.is_spent(victim).await);
        let ids = [wire.id(), theft.id()];
        assert!(lost.store.notarised(&ids).await.unwrap().is_empty());
    }
    assert!(lost.recover_with(vec![lost.proof()], None).await);
    assert!(lost.is_spent(lost.coin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_member_does_not_hide_a_late_signature() {
    let lost = LostPayment::new().await;
    assert!(lost.recover_with(Vec::new(), None).await);
    assert!(lost.recover_with(vec![lost.proof()], None).await);
    assert!(lost.is_spent(lost.coin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn resume_asks_the_members_again() {
    let lost = LostPayment::new().await;
    assert!(lost.recover_with(Vec::new(), None).await);
    lost.serve_honestly();
    resume_without_some_members(&lost.world).await;
    assert!(lost.is_spent(lost.coin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn signature_that_is_not_final_is_not_missed() {
    let lost = LostPayment::new().await;
    lost.serve_honestly();
    // A signer that lacks another party's signature keeps a notarised transaction in flight.
    edit_database(&lost.world, "PartyB", "UPDATE transactions SET status = 0").await;
    let report = recover(&lost.world, "Notary", false).await;
    let member = report.members.iter().find(|it| it.name == name("PartyB")).unwrap();
    assert_eq!((member.is_complete(), member.transactions), (true, 1));
    assert!(lost.is_spent(lost.coin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_does_not_hide_a_recorded_spend() {
    let lost = LostPayment::new().await;
    let proof = lost.proof();
    let mut router = QueryRouter::new();
    router.register(move |_, EvidenceQuery(_, _, require_recorded)| {
        std::future::ready(match require_recorded {
            true => Err(QueryFailure::refused("not recorded")),
            false => Ok((vec![proof.clone()], Vec::new(), None)),
        })
    });
    lost.member.serve(router);
    assert_contains(&recover(&lost.world, "Notary", false).await.to_string(), "not recorded");
    assert!(lost.is_spent(lost.coin).await);
}

/// What happens to a payer's paused flow after the recovery.
#[derive(PartialEq)]
enum Payer {
    /// The instance learns the new token from a rejected commit.
    Continues,
    Restarts,
    FlowKilled,
}

/// The payer's signature is outside its database while it responds to the recovery, as in a socket or
/// a stalled commit.
#[rstest]
#[case::continues(Payer::Continues)]
#[case::restarts(Payer::Restarts)]
#[case::flow_killed(Payer::FlowKilled)]
#[tokio::test(flavor = "multi_thread")]
async fn late_signature_is_discarded(#[case] case: Payer) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [mut a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let payer = a.client().await;
    let coin = StateRef::new(issue(&payer, "10").await, 0);
    let (paying, b) = pause_accepted_payment(&world, &payer).await;
    let flow = paying.id().clone();
    b.stop().await;
    wait_until_delivered(&payer).await;
    // The in-flight resolver would get the signature from the notary. It skips what is an hour ahead.
    let postpone =
        "UPDATE transactions SET recorded_at = recorded_at + 3600000000 WHERE status = 0";
    edit_database(&world, "PartyA", postpone).await;
    let from_notary = "FROM inbox WHERE peer LIKE '%Notary%'";
    let select = format!("SELECT 1 {from_notary}");
    let has_response = async || !rows(&world, "PartyA", &select).await.is_empty();
    notary.stop().await;
    assert!(payer.retry_flow(flow.clone()).await.unwrap());
    wait_until_queued(&payer, "Notary", 1).await;
    assert!(payer.pause_flow(flow.clone()).await.unwrap());
    let notary = world.start("Notary").await;
    until("the signature has arrived", has_response).await;
    notary.stop().await;
    delete(&world.directory("Notary"), "persistence.db");

    let hide = format!("CREATE TABLE late AS SELECT * {from_notary}; DELETE {from_notary}");
    edit_database(&world, "PartyA", &hide).await;
    let b = world.start("PartyB").await;
    recover(&world, "Notary", false).await;
    resume(&world, "Notary").await.unwrap();
    edit_database(&world, "PartyA", "INSERT INTO inbox SELECT * FROM late; DROP TABLE late").await;
    let store = connect_store(&world.directory("Notary")).await;
    assert_eq!(store.spent_state(&coin).await.unwrap(), None, "the signature was not late");
    if case == Payer::Restarts {
        a.stop().await;
        a = world.start("PartyA").await;
    } else if case == Payer::FlowKilled {
        assert!(payer.force_kill_flow(flow).await.unwrap());
        // A second recovery returns every signature that the kill has saved.
        recover(&world, "Notary", false).await;
        assert_eq!(store.spent_state(&coin).await.unwrap(), None);
        return stop_all([a, b]).await;
    }
    assert!(a.client().await.retry_flow(flow).await.unwrap());
    until("the flow has read the signature", async || !has_response().await).await;

    let notary = world.start("Notary").await;
    let payee = b.client().await;
    until("the money has arrived", async || balance(&payee).await == 1000).await;
    assert!(store.spent_state(&coin).await.unwrap().is_some(), "the coin can be spent again");
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resolver_discards_a_status_from_before_a_recovery() {
    let world = Arc::new(TestNetwork::new(two_parties_and_notary()).await);
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let (_, paid) = spend_coin(&a, &b).await;
    stop_all([a, b, notary]).await;
    let reopen = format!("UPDATE transactions SET status = 0 WHERE tx_id = x'{paid}'");
    edit_database(&world, "PartyB", &reopen).await;

    // The notary has signed everything. A recovery overtakes its first two responses that say so.
    let notary = OfflineNode::open(world.node_options("Notary")).await.unwrap();
    let key = notary.prepared.keys.legal_identity().key().clone();
    let responses = Arc::new(AtomicUsize::new(0));
    let mut router = QueryRouter::new();
    let shared = (Arc::clone(&world), Arc::clone(&responses), key);
    router.register(move |_, StatusQuery { request, .. }| {
        let (world, responses, key) = shared.clone();
        async move {
            let mut status = NotaryStatus::default();
            for tx in &request.transactions {
                let number = responses.fetch_add(1, Ordering::Relaxed).min(1);
                let notary = name("Notary");
                let sql = format!(
                    "REPLACE INTO settings (name, value) VALUES ('recoveryToken/{notary}', '{number}')"
                );
                edit_database(&world, "PartyB", &sql).await;
                status.signatures.insert(*tx, try_sign_batch(&key, &[*tx]).unwrap().remove(0));
            }
            Ok((SignedNotaryStatus::sign(&key, &request, status).unwrap(), None))
        }
    });
    notary.serve(router);
    let b = world.start("PartyB").await;
    let in_flight = "SELECT 1 FROM transactions WHERE status = 0";
    until("the payment is final", async || rows(&world, "PartyB", in_flight).await.is_empty())
        .await;
    assert!(responses.load(Ordering::Relaxed) >= 3);
    b.stop().await;
}

/// What happens to a payee's paused flow, and to the signature that the payer forwards to it.
#[derive(PartialEq)]
enum Forwarded {
    Waits,
    FlowKilled,
    NodeRestored,
    Forged,
    /// The node responds without a writer, as a quarantined worker does.
    NotSaved,
}

#[rstest]
#[case::waits(Forwarded::Waits)]
#[case::flow_killed(Forwarded::FlowKilled)]
#[case::node_restored(Forwarded::NodeRestored)]
#[case::forged(Forwarded::Forged)]
#[case::not_saved(Forwarded::NotSaved)]
#[tokio::test(flavor = "multi_thread")]
async fn payee_returns_a_signature_that_its_flow_has_not_read(#[case] case: Forwarded) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let payer = a.client().await;
    let coin = StateRef::new(issue(&payer, "10").await, 0);
    let (paying, b) = pause_accepted_payment(&world, &payer).await;
    let payee = b.client().await;
    let responder = payee.flows().await.unwrap().remove(0).flow_id;
    assert!(payee.pause_flow(responder.clone()).await.unwrap());
    // A running payee would get the signature from the notary.
    b.stop().await;
    assert!(payer.retry_flow(paying.id().clone()).await.unwrap());
    paying.result(TIMEOUT).await.unwrap();
    stop_all([a, notary]).await;
    delete(&world.directory("Notary"), "persistence.db");
    if case == Forwarded::Forged {
        forge_queued_signature(&world, coin.tx).await;
    }

    let [a, mut b] = world.start_all(["PartyA", "PartyB"]).await;
    wait_until_delivered(&a.client().await).await;
    a.stop().await;
    if case == Forwarded::FlowKilled {
        assert!(b.client().await.force_kill_flow(responder).await.unwrap());
    } else if case == Forwarded::NodeRestored {
        b.stop().await;
        quorate_node::mark_restored(world.node_options("PartyB")).await.unwrap();
        b = world.start("PartyB").await;
    } else if case == Forwarded::NotSaved {
        b.stop().await;
        let member = OfflineNode::open(world.node_options("PartyB")).await.unwrap();
        serve_without_writer(&member);
        assert_contains(&recover(&world, "Notary", false).await.to_string(), "has not recorded");
        return;
    }
    let report = recover(&world, "Notary", false).await;
    let member = report.members.iter().find(|it| it.name == name("PartyB")).unwrap();
    assert!(member.is_complete(), "{report}");
    let store = connect_store(&world.directory("Notary")).await;
    let is_spent = store.spent_state(&coin).await.unwrap().is_some();
    assert_eq!(is_spent, case != Forwarded::Forged, "{report}");
    if is_spent {
        resume_without_some_members(&world).await;
        let notary = world.start("Notary").await;
        let payee = b.client().await;
        until("the money has arrived", async || balance(&payee).await == 1000).await;
        notary.stop().await;
    }
    b.stop().await;
}

/// Replaces the signature in PartyA's last message for PartyB with one that only names the notary.
async fn forge_queued_signature(world: &TestNetwork, signed: TxId) {
    let store = connect_store(&world.directory("PartyA")).await;
    let last = queued_for(&store, "PartyB").await.pop().unwrap();
    let mut envelope = Envelope::decode(&last.envelope).unwrap();
    let SessionMessage::Data { payload, .. } = &mut envelope.body else {
        panic!("the last message has no payload");
    };
    let genuine: Vec<TransactionSignature> = borsh::from_slice(payload).unwrap();
    let mut forged = sign_transaction(&KeyPair::ed25519_from_seed(&[1; 32]), &signed);
    forged.by = genuine[0].by.clone();
    *payload = borsh::to_vec(&vec![forged]).unwrap();
    let replaced = vec![(last.sequence, envelope)];
    commit(&store, UnitOfWork { replaced, ..UnitOfWork::new() }).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancellations_are_limited_and_reported() {
    let lost = LostPayment::new().await;
    let paid = lost.payment.id();
    let proof = lost.proof();
    let invent = |number: u128| TxId::new(SecureHash::sha256(&number.to_be_bytes()));
    let mut router = QueryRouter::new();
    // The cancellation arrives before the signature. Invented ids follow without end.
    router.register(move |_, query: EvidenceQuery| {
        let page = query.1;
        let (items, cancelled): (Vec<Evidence>, Vec<TxId>) = match page {
            0 => (Vec::new(), vec![paid]),
            1 => (vec![proof.clone()], Vec::new()),
            _ => (Vec::new(), (page * 1_000..(page + 1) * 1_000).map(invent).collect()),
        };
        std::future::ready(Ok((items, cancelled, Some(page + 1))))
    });
    lost.member.serve(router);
    let report = recover(&lost.world, "Notary", false).await;
    let member = report.members.iter().find(|it| it.name == name("PartyB")).unwrap();
    assert_contains(&member.to_string(), "10001 cancellations, of which it lacked 10001");
    assert!(!member.is_complete());
    assert_eq!(report.contradicted_cancellations, [paid]);
    assert!(report.double_spends.is_empty() && report.overridden == 0, "{report}");
    assert!(lost.is_spent(lost.coin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_timeout_ends_endless_pages() {
    let lost = LostPayment::new().await;
    let mut router = QueryRouter::new();
    router.register(|_, query: EvidenceQuery| {
        std::future::ready(Ok((Vec::new(), Vec::new(), Some(query.1 + 1))))
    });
    lost.member.serve(router);
    let limit = Duration::from_millis(200);
    let pending = Default::default();
    let recover = async |node| notary::recover(node, false, limit, &|_| {}, &pending).await;
    let accepted = Acceptance { missing_members: true, ..Acceptance::default() };
    let resume = async |node| notary::resume(node, accepted, limit, &|_| {}).await;
    let recovered = tokio::time::timeout(TIMEOUT, command(&lost.world, "Notary", recover)).await;
    assert_contains(&recovered.unwrap().unwrap(), "--member-timeout");
    let resumed = tokio::time::timeout(TIMEOUT, command(&lost.world, "Notary", resume)).await;
    assert_contains(&resumed.unwrap().unwrap(), "--member-timeout");
}

/// The missing member may hold the overridden transaction with the notary's signature.
#[tokio::test(flavor = "multi_thread")]
async fn overridden_inputs_stay_spent_while_a_member_is_missing() {
    let lost = LostPayment::new().await;
    assert!(!lost.recover_with(Vec::new(), Some(0)).await);
    let rival = lost.coin.tx;
    let other_input = StateRef::new(lost.coin.tx, 1);
    let decision = UnitOfWork::of(Operation::RepairNotary(NotaryRepair::Import(SignedSpends {
        member: name("PartyA"),
        is_proof: false,
        cancelled: Vec::new(),
        spends: [(rival, vec![lost.coin, other_input])].into(),
    })));
    commit(&lost.store, decision).await;
    assert!(lost.recover_with(vec![lost.proof()], None).await);
    assert_eq!(lost.store.overridden_decisions().await.unwrap(), 1);
    resume_without_some_members(&lost.world).await;
    assert!(lost.is_spent(other_input).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs several recoveries"]
async fn copy_from_an_earlier_recovery_is_recovered_again() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    notary.stop().await;
    recover(&world, "Notary", false).await;
    let base = world.directory("Notary");
    let copy = tempfile::tempdir().unwrap();
    directory::copy(&base, copy.path()).unwrap();
    resume(&world, "Notary").await.unwrap();
    let notary = world.start("Notary").await;
    let spend = spend_coin(&a, &b).await;
    notary.stop().await;

    crate::rollback::replace_database(copy.path(), &base);
    let refused = resume(&world, "Notary").await;
    assert!(matches!(refused, Err(NotaryCommandError::NoRecovery)));
    recover(&world, "Notary", false).await;
    resume(&world, "Notary").await.unwrap();
    let notary = world.start("Notary").await;
    assert_spent(&a, spend).await;
    stop_all([a, b, notary]).await;
}
