//! Tests that the key of a retired notary cannot add history.

#![expect(clippy::result_large_err, reason = "the tests match the errors of the command")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_cash::cash;
use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::{KeyPair, NodeKeys, Party, SecureHash, SignatureScheme, SigningKey};
use quorate_ledger::network::{FormerNotary, SignedNetworkParameters};
use quorate_ledger::notary_history::Index;
use quorate_ledger::{
    NotaryStatus, SignedTransaction, StateRef, TransactionBuilder, TxId, WireTransaction,
    notary_change, try_sign_transaction,
};
use quorate_node::OfflineNode;
use quorate_node_admin::notary::{self, RetirementError, RetirementOptions};
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_bootstrap::BootstrapOptions;
use quorate_node_flow_runner::forgeries::{Forgeries, TRIGGER_SETTING};
use quorate_node_flow_runner::notary_status::{NotaryStatusError, ask_notary};
use quorate_node_network::notary_history::{Export, NOTARY_HISTORIES_DIRECTORY};
use quorate_node_network::witness::KeepRetirement;
use quorate_runtime::Shutdown;
use quorate_storage::UnitOfWork;
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, directory};
use rstest::rstest;
use serde_json::json;

use crate::ledger_recovery::{edit_database, recover};
use crate::map_server::{Fault, MapServer};
use crate::map_service::{keys_in, wait_for_warning};
use crate::notary_recovery::{command, commit, launch_unhealthy};
use crate::world::*;

/// Most tests leave some members stopped.
const WITHOUT_MEMBERS: RetirementOptions = RetirementOptions {
    abandon_vault: false,
    accept_missing_members: true,
    stolen_key: false,
    member_timeout: notary::DEFAULT_MEMBER_TIMEOUT,
};

pub(crate) async fn retire(
    world: &TestNetwork,
    organisation: &str,
    abandon_vault: bool,
) -> Result<Export, RetirementError> {
    retire_accepting(world, organisation, RetirementOptions { abandon_vault, ..WITHOUT_MEMBERS })
        .await
}

async fn retire_accepting(
    world: &TestNetwork,
    organisation: &str,
    accepted: RetirementOptions,
) -> Result<Export, RetirementError> {
    let output = world.directory("history");
    let run = async |mut node: quorate_node::NodeOptions| {
        // The command runs in the node's process, so it needs another name not to be the lease holder.
        node.configuration.mutual_exclusion.machine_name = "command".to_owned();
        notary::retire(node, &output, accepted, &|_, _, _| {}).await
    };
    command(world, organisation, run).await
}

/// Retires a notary whose configuration has `notary.closed`, whatever its instances have read.
pub(crate) async fn retire_as_closed(
    world: &TestNetwork,
    organisation: &str,
) -> Result<Export, RetirementError> {
    let output = world.directory("history");
    let run = async |mut node: quorate_node::NodeOptions| {
        node.configuration.mutual_exclusion.machine_name = "command".to_owned();
        node.configuration.notary.as_mut().unwrap().service.closed = true;
        notary::retire(node, &output, WITHOUT_MEMBERS, &|_, _, _| {}).await
    };
    command(world, organisation, run).await
}

/// Returns the status with which PartyA would resolve in-flight transactions.
async fn status(
    world: &TestNetwork,
    notary: &Party,
    ids: &[TxId],
) -> Result<NotaryStatus, NotaryStatusError> {
    command(world, "PartyA", async |options| {
        let node = Box::pin(OfflineNode::open(options)).await.unwrap();
        let network = Arc::clone(&node.prepared.network.borrow());
        let status = ask_notary(node.peers(), None, &network, notary, &[], ids).await;
        node.close().await;
        node.prepared.store.close().await;
        status
    })
    .await
}

pub(crate) fn signed(wire: WireTransaction, keys: &[&SigningKey]) -> SignedTransaction {
    let id = wire.id();
    let signatures = keys.iter().map(|key| try_sign_transaction(key, &id).unwrap());
    SignedTransaction::unsigned(wire).with_signatures(signatures).unwrap()
}

/// PartyA has moved a coin to Successor, and has forged a second move with the key of Notary.
struct Theft {
    world: TestNetwork,
    owner: NodeKeys,
    stolen: NodeKeys,
    successor: NodeKeys,
    issuance: SignedTransaction,
    moved: TxId,
    forged: SignedTransaction,
}

impl Theft {
    /// Also returns the running nodes: PartyA, Notary and Successor.
    async fn start() -> (Self, [ActiveNode; 3]) {
        let mut specs = two_parties_and_notary();
        specs.extend([node_spec("Thief"), node_spec("Successor").notary()]);
        let world = TestNetwork::new(specs).await;
        let running = ["PartyA", "Notary", "Successor"];
        let [owner, stolen, successor] = running.map(|it| keys_in(&world.directory(it)));
        let nodes = world.start_all(running).await;
        let client = nodes[0].client().await;
        let issued = issue(&client, "100").await;
        let change = json!({ "states": [StateRef::new(issued, 0)], "notary": name("Successor") });
        let moved = run_ok(&client, "quorate.ChangeNotary", change).await;
        let moved: TxId = serde_json::from_value(moved).unwrap();

        let store = connect_store(&world.directory("PartyA")).await;
        let mut stored = store.transactions(&[issued]).await.unwrap();
        store.close().await;
        let issuance = stored.remove(&issued).unwrap().transaction;
        let coin = issuance.wire().output(0).unwrap();
        let key = owner.legal_identity().key();
        let again = notary_change::builder(&[coin], &successor.party())
            .and_then(|it| it.submitter(key.public().clone()).build([7; 32]));
        let forged = signed(again.unwrap(), &[key, stolen.legal_identity().key()]);
        (Self { world, owner, stolen, successor, issuance, moved, forged }, nodes)
    }

    /// Builds a transaction that spends the coin of `parent` under Successor.
    fn spend(&self, parent: &SignedTransaction) -> WireTransaction {
        let coin = parent.wire().output(0).unwrap();
        let owner = self.owner.legal_identity().key().public().clone();
        let spend = TransactionBuilder::new(self.successor.party())
            .add_input(coin.reference)
            .add_output(coin.state)
            .add_command(cash::move_command([owner]));
        spend.build([8; 32]).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retired_key_cannot_double_a_coin() {
    let (theft, [a, old, new]) = Box::pin(Theft::start()).await;
    let Theft { world, stolen, issuance, forged, .. } = &theft;
    let moved = theft.moved;
    let client = a.client().await;
    let history = retire(world, "Notary", false).await.unwrap();
    assert_contains(&old.stopped().await.unwrap(), "never signs again");
    world.remove_notary("Notary", history).await;

    let spend = signed(theft.spend(forged), &[theft.owner.legal_identity().key()]);
    let [b, thief] = world.start_all(["PartyB", "Thief"]).await;
    let offer =
        json!({ "peer": name("PartyB"), "history": [issuance, forged], "transaction": spend });
    let error = run_err(&thief.client().await, "test.Offer", offer).await;
    assert_contains(&error, "not in that notary's final history");

    // The genuine coin stays valid for a node that has never seen its backchain.
    let mut genuine = payment("100", "PartyB");
    genuine["notary"] = json!(name("Successor"));
    run_ok(&client, "cash.Payment", genuine).await;
    let payee = b.client().await;
    until("the money has arrived", async || balance(&payee).await == 10_000).await;
    stop_all([a, b, thief, new]).await;

    // The history decides in-flight transactions, and a missing history decides nothing.
    let ids = [moved, forged.id()];
    let decided = status(world, &stolen.party(), &ids).await.unwrap();
    decided.signatures[&moved].verify(&moved).unwrap();
    assert!(decided.rules_out(forged.id(), &forged.wire().required_unspent()));
    std::fs::remove_dir_all(world.directory("PartyA").join(NOTARY_HISTORIES_DIRECTORY)).unwrap();
    let error = status(world, &stolen.party(), &ids).await.unwrap_err();
    assert_contains(&error, "copy its whole directory");
    let a = world.start("PartyA").await;
    wait_for_warning(&a.client().await, "copy its whole directory").await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_downloads_checks_and_keeps_a_history() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    let key: SigningKey = KeyPair::generate(SignatureScheme::Ed25519).into();
    let notary = Party::new(name("Notary"), key.public().clone());
    let tx = TxId::new(SecureHash::sha256(b"committed"));
    let mut index = Index::new(notary.clone());
    let page = index.push(&key, &[tx]).unwrap();
    {
        let mut served = server.state();
        let mut parameters = served.map.parameters.unverified().unwrap();
        parameters.former_notaries.push(FormerNotary::new(&index, false));
        served.map.parameters = SignedNetworkParameters::sign(&parameters, &served.signer).unwrap();
    }
    let serve = |part: &[u8], response: Fault| {
        let path = format!("/notary-history/{}", SecureHash::sha256(part));
        server.state().faults.insert(path, response);
    };
    serve(&index.encode(), Fault::Body(index.encode()));
    serve(&page, Fault::Body(b"another page".to_vec()));
    assert_contains(&status(&world, &notary, &[tx]).await.unwrap_err(), "wrong part");
    for response in [Fault::Body(page.clone()), Fault::Unavailable] {
        serve(&page, response);
        status(&world, &notary, &[tx]).await.unwrap().signatures[&tx].verify(&tx).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forgery_that_was_stored_before_the_retirement_cannot_be_spent() {
    let (theft, [a, old, new]) = Box::pin(Theft::start()).await;
    let Theft { world, owner, successor, issuance, forged, .. } = &theft;
    let client = a.client().await;
    // The first start creates the database.
    world.start("PartyB").await.stop().await;

    let key = owner.legal_identity().key();
    // The successor does not validate, so it would sign these.
    let child = signed(theft.spend(forged), &[key, successor.legal_identity().key()]);
    let grandchild = signed(theft.spend(&child), &[key, successor.legal_identity().key()]);
    let offered = signed(theft.spend(&grandchild), &[key]);
    let forged_id = forged.id();
    let backchain = [issuance.clone(), forged.clone(), child, grandchild];
    let offer = json!({ "peer": name("PartyB"), "history": backchain, "transaction": offered });
    let mut unit = UnitOfWork::new();
    unit.recordings.extend(backchain.map(|transaction| Recording {
        transaction,
        states: StatesToRecord::None,
        finality: Finality::Final,
        is_hidden: false,
    }));
    let store = connect_store(&world.directory("PartyB")).await;
    commit(&store, unit).await;
    store.close().await;

    let history = retire(world, "Notary", false).await.unwrap();
    old.stopped().await.unwrap();
    world.remove_notary("Notary", history).await;
    let [b, thief] = world.start_all(["PartyB", "Thief"]).await;
    let error = run_err(&thief.client().await, "test.Offer", offer).await;
    assert_contains(&error, "descends from a forgery");
    // The thief's flow has recorded the forgery without verifying it under the new parameters.
    wait_for_warning(&thief.client().await, &forged_id.to_string()).await;

    b.stop().await;
    let b = world.start("PartyB").await;
    wait_for_warning(&b.client().await, &forged_id.to_string()).await;
    let health = b.socket.check_health().await.unwrap();
    assert!(health.warnings.iter().any(|it| it.code == "stored-forgeries"), "{health:?}");
    let mut genuine = payment("100", "PartyB");
    genuine["notary"] = json!(name("Successor"));
    run_ok(&client, "cash.Payment", genuine).await;
    stop_all([a, b, thief, new]).await;
    assert_late_recording_is_found(world, issuance, forged).await;
}

/// Acts as a flow of PartyA that is slow to commit a forgery, and then as a restarted instance.
async fn assert_late_recording_is_found(
    world: &TestNetwork,
    issuance: &SignedTransaction,
    forged: &SignedTransaction,
) {
    let node = Box::pin(OfflineNode::open(world.node_options("PartyA"))).await.unwrap();
    node.close().await;
    let store = connect_store(&world.directory("PartyA")).await;
    let network = node.prepared.network.clone();
    let start = || Forgeries::new(store.clone(), network.clone(), Some("slow".to_owned()));
    let audit = start();
    assert_eq!(Box::pin(audit.poll()).await.unwrap(), None);

    let id = forged.id();
    let now = store.recording_time().await.unwrap();
    let running = Shutdown::new();
    let recordings = |transaction: &SignedTransaction, finality: Finality| {
        vec![Recording {
            transaction: transaction.clone(),
            states: StatesToRecord::None,
            finality,
            is_hidden: false,
        }]
    };
    let mut unit = UnitOfWork::new();
    unit.recordings.extend(recordings(forged, Finality::Final));
    let permit = audit.permit(&unit.recordings, now, &running).await.unwrap();
    unit.settings.extend(permit.setting.clone());
    let early = tokio::time::timeout(Duration::from_millis(200), audit.contains(id)).await;
    early.expect_err("the audit waits for the commit");
    // A shutdown interrupts both the commit that runs the audit and one that waits behind it.
    let stopping = Shutdown::new();
    let waiting = [(); 2].map(|()| audit.permit(&unit.recordings, now, &stopping));
    let mut waiting = Box::pin(futures::future::join_all(waiting));
    assert!(waiting.as_mut().now_or_never().is_none());
    stopping.request("the test stops the instance");
    assert!(waiting.now_or_never().unwrap().iter().all(Option::is_none));
    commit(&store, unit).await;
    drop(permit);
    assert!(audit.contains(id).await.unwrap());
    assert!(Box::pin(audit.poll()).await.unwrap().is_some());

    // Another scan would fail without the history.
    std::fs::remove_dir_all(world.directory("PartyA").join(NOTARY_HISTORIES_DIRECTORY)).unwrap();
    assert!(start().contains(id).await.unwrap());

    // An instance whose audit fails makes the others repeat theirs only for a possible forgery.
    let failing = Forgeries::new(store.clone(), network.clone(), Some("failing".to_owned()));
    failing.contains(id).await.unwrap_err();
    for (recorded, triggers_audits) in [
        (recordings(issuance, Finality::Final), false),
        (recordings(forged, Finality::Void), false),
        (recordings(forged, Finality::Final), true),
    ] {
        let permit = failing.permit(&recorded, now, &running).await.unwrap();
        assert_eq!(permit.setting.is_some(), triggers_audits);
    }
    store.close().await;
    node.prepared.store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_skips_a_retired_notary_and_checks_its_states_against_the_history() {
    let notaries = ["Notary", "Successor"].map(|it| node_spec(it).notary());
    let world = TestNetwork::new([node_spec("PartyA")].into_iter().chain(notaries).collect()).await;
    let [a, old, new] = world.start_all(["PartyA", "Notary", "Successor"]).await;
    issue(&a.client().await, "100").await;
    a.stop().await;
    let history = retire(&world, "Notary", false).await.unwrap();
    old.stopped().await.unwrap();
    // The notary's node stays in PartyA's map, as it does with network services.
    let aside = tempfile::tempdir_in(world.directory("PartyA")).unwrap();
    let node_infos = take_node_info(&world.directory("PartyA"), "Notary", aside.path());
    world.remove_notary("Notary", history).await;
    for (from, to) in node_infos {
        std::fs::rename(from, to).unwrap();
    }

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    let store = connect_store(&world.directory("PartyA")).await;
    let trigger = store.setting(TRIGGER_SETTING).await.unwrap();
    assert!(trigger.is_some(), "a recovery must invalidate the stored audit results");
    store.close().await;
    let asked = Vec::from_iter(report.members.iter().map(|it| it.name.clone()));
    assert_eq!(asked, [name("Successor")]);
    assert_contains(&report.notaries.retired[&name("Notary")].to_string(), "100.00 GBP");
    // The deposits with the retired notary may not have been repaired yet.
    command(&world, "PartyA", quorate_node::acknowledge::recovery).await.unwrap().unwrap();
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.is_complete() && !report.notaries.retired.is_empty(), "{report:?}");
    let dry_run = RecoveryOptions { dry_run: true, ..RecoveryOptions::default() };
    let report = recover(&world, "PartyA", dry_run).await;
    assert!(!report.found_missing(), "{report:?}");

    let a = world.start("PartyA").await;
    let client = a.client().await;
    // This database has lost no commits.
    wait_for_warning(&client, "A recovery is unacknowledged").await;
    let cash = json!({ "amount": "1", "currency": "GBP", "notary": name("Successor") });
    run_ok(&client, "cash.Issue", cash).await;
    assert_eq!(run_ok(&client, "cash.Balance", json!({})).await[0]["available"], "1.00");
    stop_all([a, new]).await;
}

#[rstest]
#[case::transaction("DELETE FROM notary_states; DELETE FROM notary_transactions")]
#[case::spend("DELETE FROM notary_states")]
#[tokio::test(flavor = "multi_thread")]
async fn notary_does_not_retire_without_a_payment_that_it_has_lost(#[case] loss: &str) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    issue(&client, "10").await;
    pay(&client, "10", "PartyB").await.unwrap();
    b.stop().await;
    edit_database(&world, "Notary", loss).await;

    let refused = retire(&world, "Notary", false).await.unwrap_err();
    assert_contains(&refused, "quorate notary recover");
    assert_contains(&refused, "O=PartyA");
    let stolen =
        RetirementOptions { stolen_key: true, accept_missing_members: false, ..WITHOUT_MEMBERS };
    let refused = retire_accepting(&world, "Notary", stolen).await.unwrap_err();
    assert_contains(&refused, "--accept-missing-members");
    assert_contains(&refused, "O=PartyB");
    // The notary still signs.
    pay(&client, "10", "PartyA").await.unwrap();

    let b = world.start("PartyB").await;
    retire_accepting(&world, "Notary", stolen).await.unwrap();
    notary.stopped().await.unwrap();
    stop_all([a, b]).await;
}

/// Returns a copy of a stopped notary's directory, as a snapshot of its machine has it.
fn snapshot(world: &TestNetwork) -> PathBuf {
    let copy = world.directory("snapshot");
    directory::copy(&world.directory("Notary"), &copy).unwrap();
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn history_must_cover_the_members_that_joined_after_a_snapshot() {
    let strict = RetirementOptions { accept_missing_members: false, ..WITHOUT_MEMBERS };
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let base = world.directory("Notary");
    let aside = tempfile::tempdir().unwrap();
    let [saved, removed] = ["saved", "removed"].map(|it| aside.path().join(it));
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    notary.stop().await;
    directory::copy(&base, &saved).unwrap();
    let restore = || {
        std::fs::remove_dir_all(&base).unwrap();
        directory::copy(&saved, &base).unwrap();
    };
    let notary = world.start("Notary").await;
    let client = b.client().await;
    issue(&client, "10").await;
    pay(&client, "10", "PartyB").await.unwrap();
    stop_all([notary, b]).await;

    restore();
    let node_infos = take_node_info(&base, "PartyB", aside.path());
    let notary = world.start("Notary").await;
    let history = retire_accepting(&world, "Notary", strict).await.unwrap();
    notary.stopped().await.unwrap();
    std::fs::rename(&base, &removed).unwrap();
    let options = BootstrapOptions { notary_histories: vec![history], ..Default::default() };
    assert_contains(&world.try_bootstrap(options).await.unwrap_err(), "without asking O=PartyB");

    // The operator follows the remedies of the two errors.
    std::fs::rename(&removed, &base).unwrap();
    node_infos.iter().for_each(|(from, to)| std::fs::rename(from, to).unwrap());
    let b = world.start("PartyB").await;
    let refused = retire_accepting(&world, "Notary", strict).await.unwrap_err();
    assert_contains(&refused, "as they were before the retirement");
    restore();
    let file = base.join(quorate_node_config::FILE_NAME);
    let closed = std::fs::read_to_string(&file).unwrap() + "\nnotary.closed = true\n";
    std::fs::write(&file, closed).unwrap();
    crate::notary_recovery::recover(&world, "Notary", false).await;
    crate::notary_recovery::resume(&world, "Notary").await.unwrap();
    let notary = world.start("Notary").await;
    let history = retire_accepting(&world, "Notary", strict).await.unwrap();
    assert_eq!(history.index().transactions, 1);
    notary.stopped().await.unwrap();
    world.remove_notary("Notary", history).await;
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_of_a_retired_notary_does_not_sign() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    notary.stop().await;
    let copy = snapshot(&world);
    let notary = world.start("Notary").await;
    retire(&world, "Notary", false).await.unwrap();
    notary.stopped().await.unwrap();

    let revived = world.launch("Notary", &copy, world.apps("Notary")).await.unwrap();
    revived.wait_for_exit(TIMEOUT).await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_copy_stops_when_the_notary_retires() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, copy] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    pay(&client, "1", "PartyA").await.unwrap();

    // The retirement of another database reaches this one only through the members.
    command(&world, "Notary", async |options| {
        let node = Box::pin(OfflineNode::open(options)).await.unwrap();
        let key = keys_in(&world.directory("Notary")).legal_identity().key().clone();
        let witness = KeepRetirement::sign(&key).unwrap();
        node.peers().ask(&name("PartyA"), witness, TIMEOUT).await.unwrap();
        node.close().await;
        node.prepared.store.close().await;
    })
    .await;
    copy.stopped().await.unwrap();
    a.stop().await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn thief_neither_blocks_the_retirement_nor_enters_the_history(
    #[values(false, true)] is_recovered: bool,
) {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    pay(&client, "10", "PartyA").await.unwrap();
    notary.stop().await;
    let copy = snapshot(&world);
    let thief = world.launch("Notary", &copy, world.apps("Notary")).await.unwrap();
    let thief = thief.wait_until_active().await.unwrap();
    pay(&client, "10", "PartyA").await.unwrap();
    thief.stop().await;
    launch_unhealthy(&world, "Notary", "quorate notary recover").await.stop().await;

    assert_contains(&retire(&world, "Notary", false).await.unwrap_err(), "--stolen-key");
    let stolen = RetirementOptions { stolen_key: true, ..WITHOUT_MEMBERS };
    if is_recovered {
        crate::notary_recovery::recover(&world, "Notary", false).await;
        let refused = retire_accepting(&world, "Notary", stolen).await.unwrap_err();
        assert_contains(&refused, "may have imported forgeries");
        return a.stop().await;
    }
    for _ in 0..2 {
        let history = retire_accepting(&world, "Notary", stolen).await.unwrap();
        assert_eq!(history.index().transactions, 1);
    }
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_not_written_beside_private_keys() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let notary = world.start("Notary").await;
    let base = world.directory("Notary");
    let run = async |node| notary::retire(node, &base, WITHOUT_MEMBERS, &|_, _, _| {}).await;
    let refused = command(&world, "Notary", run).await.unwrap_err();
    assert!(matches!(refused, RetirementError::Write(..)), "{refused}");
    notary.stop().await;
}
