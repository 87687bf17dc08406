//! Tests that nothing a thief has left under a node's old key blocks or misleads the node.

use quorate_flow::{Deposit, StatesToRecord};
use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD, ReplacedIdentity,
};
use quorate_identity::{
    AccountId, CertificateAuthority, DepositKey, KeyPair, NodeKeys, SignatureScheme,
};
use quorate_ledger::account::{Account, CREATE_ACCOUNT};
use quorate_ledger::network::{KeySuccessions, SignedKeySuccession};
use quorate_ledger::{
    Command, SignedTransaction, StateRef, Timestamp, TransactionBuilder, TransactionState,
    canonical,
};
use quorate_node::acknowledge;
use quorate_node_admin::recovery::{RecoveryOptions, recover_node};
use quorate_node_flow_runner::deposits::parcel::{self, AttachmentPiece, Item, Piece};
use quorate_node_keys::succession;
use quorate_node_network::map::{ADDITIONAL_NODE_INFOS_DIRECTORY, node_info_file};
use quorate_runtime::Clock;
use quorate_storage::Frontier;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::accounts::{create, issue_to, wait_for_pounds};
use crate::archive::archive;
use crate::deposits::parcels;
use crate::fresh_keys::{pay_with, wait_for_pence};
use crate::ledger_recovery::{back_up, delete_database, edit_database, edit_notary, recover, rows};
use crate::map_service::keys_in;
use crate::notary_recovery;
use crate::world::*;

const QUOTA: u64 = 1 << 20;

/// Replaces PartyA's `old` identity key, and gives both nodes the key successions, which follow the
/// `known` ones. The nodes must be stopped.
pub(crate) fn replace_identity(
    world: &TestNetwork,
    old: &NodeKeys,
    known: &KeySuccessions,
) -> KeySuccessions {
    let directory = world.directory("PartyA");
    let path = old.legal_identity().path().clone();
    let secret = old.legal_identity().key().pair().unwrap().clone();
    let ca = CertificateAuthority::development();
    let now = Timestamp::from_micros(Clock::system().now_micros());
    let new = NodeKeys::generate(&ca, old.name(), SignatureScheme::Ed25519, now.into()).unwrap();
    let new = new.with_replaced([old.replaced(), &[ReplacedIdentity { path, secret }]].concat());
    let certificates = directory.join("certificates");
    new.save(&certificates, DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD)
        .unwrap();
    let content = known.next(succession::request(&new).unwrap());
    let signed = SignedKeySuccession::sign(content, ca.root_identity()).unwrap();
    let all = KeySuccessions::from_stored([known.as_slice(), &[signed]].concat()).unwrap();
    for node in ["PartyA", "Notary"] {
        std::fs::write(world.directory(node).join("key-successions"), all.encode()).unwrap();
    }
    load_configuration(&directory).local_node_info(&new).announce(&directory, now).unwrap();
    all
}

pub(crate) fn distribute_node_info(world: &TestNetwork) {
    let file = node_info_file(&name("PartyA"));
    let distributed = world.directory("Notary").join(ADDITIONAL_NODE_INFOS_DIRECTORY).join(&file);
    std::fs::copy(world.directory("PartyA").join(&file), distributed).unwrap();
}

/// Appends a parcel of PartyA that takes `bytes` of its quota.
async fn plant(world: &TestNetwork, parcel: &[u8], bytes: u64) {
    let hex = String::from_iter(parcel.iter().map(|byte| format!("{byte:02x}")));
    let sql = format!(
        "INSERT INTO deposits (member, starts_at, ends_at, stored_at, parcel)
         SELECT member, MAX(ends_at), MAX(ends_at) + {bytes}, MAX(stored_at), X'{hex}' FROM deposits"
    );
    edit_notary(world, &sql).await;
}

async fn deposited(world: &TestNetwork, key: &DepositKey) -> Vec<SignedTransaction> {
    let sealed = parcels(world, "Notary", "PartyA").await;
    let pieces = sealed.iter().filter_map(|it| parcel::open(key, it)).flat_map(|it| it.pieces);
    Vec::from_iter(pieces.filter_map(|piece| match piece {
        Piece::Whole(bytes) => match borsh::from_slice(&bytes).ok()? {
            Item::Transaction(deposit) => Some(deposit.transaction),
            _ => None,
        },
        Piece::Part { .. } => None,
    }))
}

/// Creates the account `bob` with a key that the node would not derive, in the likeness of `genuine`.
fn forge_account(genuine: &SignedTransaction, stolen: &KeyPair) -> SignedTransaction {
    let key = stolen.public().for_account(AccountId([7; 16]));
    let account = Account { name: "bob".parse().unwrap(), key };
    let TransactionState { contract, notary, .. } = genuine.wire().outputs()[0].clone();
    let wire = TransactionBuilder::new(notary.clone())
        .add_output(TransactionState::new(&account, contract.code, notary))
        .add_command(Command::new(CREATE_ACCOUNT, [stolen.public().clone()]))
        .parameters(*genuine.wire().parameters().unwrap())
        .build([1; 32])
        .unwrap();
    SignedTransaction::unsigned(wire).sign(stolen).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn parcels_of_a_thief_neither_block_a_recovery_nor_use_the_quota() {
    let notary = node_spec("Notary").notary().with("notary.maxDepositSize = 4MiB");
    let world = TestNetwork::new(vec![node_spec("PartyA"), notary]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let ann = create(&a.client().await, "ann").await;
    issue_to(&a.client().await, "ann", 100).await;
    stop_all([a, notary]).await;

    let directory = world.directory("PartyA");
    let stolen = keys_in(&directory).legal_identity().key().pair().unwrap().clone();
    let old_key = DepositKey::from_key_pair(&stolen);
    let genuine = deposited(&world, &old_key).await;
    let is_account = |it: &&SignedTransaction| it.wire().outputs()[0].is::<Account>();
    let account = genuine.iter().find(is_account).unwrap();
    let issuance = genuine.iter().find(|it| !is_account(it)).unwrap();
    let forged = forge_account(account, &stolen);
    let miscopied = issuance.wire().clone();
    let miscopied = SignedTransaction::new(miscopied, forged.signatures().to_vec()).unwrap();
    let whole = |item: Item| Piece::Whole(canonical::encode(&item));
    let deposit = |it| whole(Item::Transaction(Deposit::new(it, StatesToRecord::AllVisible)));
    let id = quorate_ledger::AttachmentId::from(quorate_identity::SecureHash::ZERO);
    let pieces = [
        Piece::Whole(vec![0xff]),
        Piece::Part {
            hash: quorate_identity::SecureHash::ZERO,
            index: 9,
            count: 1,
            bytes: Vec::new(),
        },
        whole(Item::Attachment(AttachmentPiece {
            id,
            size: u64::MAX,
            offset: 0,
            bytes: Vec::new(),
        })),
        deposit(&forged),
        deposit(&miscopied),
    ];
    let mut plaintext = canonical::encode(&Frontier::default());
    plaintext.extend(pieces.iter().flat_map(canonical::encode));
    plant(&world, &old_key.seal(&plaintext), 10_000).await;
    plant(&world, b"not a parcel", QUOTA).await;

    let with_old_key = back_up(&world, "PartyA");
    replace_identity(&world, &keys_in(&directory), &KeySuccessions::default());
    let notary = world.start("Notary").await;
    let known = async || notary.client().await.network_map_snapshot().await.unwrap().len();
    assert_eq!(known().await, 1, "the node info under the old key is ignored");
    distribute_node_info(&world);
    until("the notary has the new node info", async || known().await == 2).await;

    delete_database(&world, "PartyA");
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.deposits.failures.is_empty(), "{report:?}");
    assert_eq!(report.deposits.undecryptable, 1, "{report:?}");
    assert_eq!(report.held.len(), 2, "{report:?}");
    for id in [forged.id(), issuance.id()] {
        assert_contains(&report.held[&id], "a thief may have made it");
    }
    // As if an accomplice's payment had brought the issuance as its backchain, before any recovery.
    edit_database(&world, "PartyA", "DELETE FROM settings WHERE name LIKE 'recoveryTotals%'").await;
    for _ in 0..2 {
        let again = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
        let report = recover(&world, "PartyA", again).await;
        assert_contains(&report.signed.created, "1 state(s) of type cash.Cash.State: 100.00 GBP");
    }
    let accepted = [issuance.id()].into();
    let accepting = RecoveryOptions { fetch_only: true, accepted, ..RecoveryOptions::default() };
    assert_eq!(
        Vec::from_iter(recover(&world, "PartyA", accepting).await.held.keys()),
        [&forged.id()]
    );

    let a = world.start("PartyA").await;
    let client = a.client().await;
    wait_for_pounds(&client, "ann", "100.00").await;
    assert_eq!(create(&client, "ann").await, ann);
    // This needs a deposit.
    issue_to(&client, "ann", 1).await;
    a.stop().await;

    // An instance that still has the stolen key must not take the database over.
    let [old, certificates] = [with_old_key.path(), &directory].map(|it| it.join("certificates"));
    std::fs::remove_dir_all(&certificates).unwrap();
    quorate_testkit::directory::copy(&old, &certificates).unwrap();
    let error = world.try_start("PartyA").await.err().unwrap();
    assert_contains(&error, "has replaced this instance's identity key");
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn thief_cannot_hide_an_issuance_among_invented_kinds() {
    const KINDS: usize = 1_200;
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "100").await;
    stop_all([a, notary]).await;

    let directory = world.directory("PartyA");
    let stolen = keys_in(&directory).legal_identity().key().pair().unwrap().clone();
    let old_key = DepositKey::from_key_pair(&stolen);
    let genuine = deposited(&world, &old_key).await.remove(0);
    let cash = genuine.wire().outputs()[0].clone();
    let invented = (0..KINDS)
        .map(|index| TransactionState { state_type: format!("a.T{index}"), ..cash.clone() });
    let wire = invented
        .chain([cash.clone()])
        .fold(TransactionBuilder::new(cash.notary.clone()), TransactionBuilder::add_output)
        .add_command(genuine.wire().commands()[0].clone())
        .parameters(*genuine.wire().parameters().unwrap())
        .build([1; 32])
        .unwrap();
    let forged = SignedTransaction::unsigned(wire).sign(&stolen).unwrap();
    let item = Item::Transaction(Deposit::new(&forged, StatesToRecord::OnlyRelevant));
    let mut plaintext = canonical::encode(&Frontier::default());
    plaintext.extend(canonical::encode(&Piece::Whole(canonical::encode(&item))));
    let parcel = old_key.seal(&plaintext);
    plant(&world, &parcel, parcel.len() as u64).await;

    let notary = world.start("Notary").await;
    let again = || RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    // The second recovery has only what the first has stored.
    for options in [RecoveryOptions::default(), again()] {
        let report = recover(&world, "PartyA", options).await;
        let lines = Vec::from_iter(report.signed.created.lines().map(Result::unwrap));
        assert_eq!(lines.len(), KINDS + 1, "{report:?}");
        assert_contains(&lines[KINDS], "1 state(s) of type cash.Cash.State: 100.00 GBP");
        assert_contains(&report.signed.created, "SHORTENED");
    }
    let damage = "UPDATE settings SET value = '{' WHERE name LIKE 'recoveryTotals#%'";
    edit_database(&world, "PartyA", damage).await;
    let report = recover(&world, "PartyA", again()).await;
    assert!(report.signed.is_damaged && !report.is_complete(), "{report:?}");
    notary_recovery::command(&world, "PartyA", acknowledge::recovery).await.unwrap();
    let left = "SELECT name FROM settings WHERE name LIKE 'recoveryTotals%'";
    assert_eq!(rows(&world, "PartyA", left).await, Vec::<String>::new());
    assert!(recover(&world, "PartyA", again()).await.signed.created.is_empty());
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_loses_its_new_key_store_loses_only_its_new_fresh_keys() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let directory = world.directory("PartyA");
    let to_fresh_key = json!({ "toFreshKey": true });
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "100").await;
    pay_with(&a.client().await, "20", "PartyA", to_fresh_key.clone()).await;
    stop_all([a, notary]).await;
    let first = keys_in(&directory);

    let known = replace_identity(&world, &first, &KeySuccessions::default());
    distribute_node_info(&world);
    let notary = world.start("Notary").await;
    assert!(recover(&world, "PartyA", RecoveryOptions::default()).await.is_complete());
    let a = world.start("PartyA").await;
    pay_with(&a.client().await, "30", "PartyA", to_fresh_key).await;
    let issued = issue(&a.client().await, "7").await;
    let is_deposited = async || {
        let keys = keys_in(&directory);
        let key = DepositKey::from_key_pair(keys.legal_identity().key().pair().unwrap());
        deposited(&world, &key).await.iter().any(|it| it.id() == issued)
    };
    until("the issuance is deposited", is_deposited).await;
    stop_all([a, notary]).await;

    // Every recovery makes the node deposit its latest transactions again, whatever its key is.
    let an_hour_ago = "UPDATE transactions SET recorded_at = recorded_at - 3600000000";
    edit_database(&world, "PartyA", an_hour_ago).await;
    replace_identity(&world, &first, &known);
    distribute_node_info(&world);
    let notary = world.start("Notary").await;
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert_contains(&report.lost_with_key, "1 state(s) of type cash.Cash.State: 30.00 GBP");
    let again = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    let report = recover(&world, "PartyA", again).await;
    assert_eq!(report.notaries.spent_elsewhere.count, 0, "no transaction has spent the state");
    assert_contains(&report.lost_with_key, "1 state(s) of type cash.Cash.State: 30.00 GBP");
    let a = world.start("PartyA").await;
    pay_with(&a.client().await, "20", "PartyA", json!({ "fromFreshKeys": true })).await;
    wait_for_pence(&a.client().await, 7_700).await;
    until("the issuance is deposited again", is_deposited).await;
    stop_all([a, notary]).await;
}

/// Returns a stopped network in which PartyA has lost a key store with 55 of its 100 pounds, has recovered
/// without it, and has found it again. Its next recovery is the first with those keys.
async fn network_with_found_key_store() -> TestNetwork {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let directory = world.directory("PartyA");
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "100").await;
    stop_all([a, notary]).await;
    let first = keys_in(&directory);
    let known = replace_identity(&world, &first, &KeySuccessions::default());
    let mislaid = keys_in(&directory);
    distribute_node_info(&world);
    let notary = world.start("Notary").await;
    assert!(recover(&world, "PartyA", RecoveryOptions::default()).await.is_complete());
    let a = world.start("PartyA").await;
    for amount in ["30", "20", "5"] {
        pay_with(&a.client().await, amount, "PartyA", json!({ "toFreshKey": true })).await;
    }
    stop_all([a, notary]).await;

    // A recovery without the key store keeps no such output of a transaction that it fetches.
    edit_database(&world, "PartyA", "DELETE FROM vault_states WHERE quantity = 2000").await;
    // As an observer, it keeps the output, but not under its owner.
    let observed = "UPDATE transactions SET visibility = 2
            WHERE tx_id = (SELECT tx_id FROM vault_states WHERE quantity = 500);
        UPDATE vault_states SET fresh_owners = NULL, participants = X'', pool_key = NULL,
            subpool_key = NULL WHERE quantity = 500";
    edit_database(&world, "PartyA", observed).await;
    let known = replace_identity(&world, &first, &known);
    distribute_node_info(&world);
    let notary = world.start("Notary").await;
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert_contains(&report.lost_with_key, "1 state(s) of type cash.Cash.State: 30.00 GBP");
    notary.stop().await;

    replace_identity(&world, &mislaid, &known);
    distribute_node_info(&world);
    world
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_finds_its_lost_key_store_gets_its_states_back() {
    let world = network_with_found_key_store().await;
    let notary = world.start("Notary").await;
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.lost_with_key.is_empty(), "{}", report.lost_with_key);
    let a = world.start("PartyA").await;
    pay_with(&a.client().await, "55", "PartyA", json!({ "fromFreshKeys": true })).await;
    wait_for_pence(&a.client().await, 10_000).await;
    stop_all([a, notary]).await;
}

/// A thief may have paid those keys with states that the node would refuse.
#[tokio::test(flavor = "multi_thread")]
async fn states_of_a_found_key_store_need_consent() {
    let world = network_with_found_key_store().await;
    let notary = world.start("Notary").await;
    let recover_distrusting = async |options: RecoveryOptions| {
        let mut node = world.node_options("PartyA");
        let settings = json!({ "acceptedNotaries": [name("Other")] });
        node.configuration.app_settings.insert("quorate".to_owned(), settings);
        recover_node(node, &options, &|_, _, _| {}).await.unwrap()
    };
    let spendable = "SELECT tx_id FROM vault_states
        WHERE quantity IN (2000, 500) AND status = 0 AND fresh_owners IS NOT NULL";

    let held = recover_distrusting(RecoveryOptions::default()).await.held;
    assert_eq!(rows(&world, "PartyA", spendable).await.len(), 0);
    assert_eq!(held.len(), 2, "{held:?}");
    held.values().for_each(|reason| assert_contains(reason, "acceptedNotaries"));
    // Their next deposits must not claim consent.
    let backchains = "SELECT tx_id FROM transactions WHERE visibility = 0 AND accepted = 0";
    assert_eq!(rows(&world, "PartyA", backchains).await.len(), 2);

    let accepted = held.into_keys().collect();
    let accepting = RecoveryOptions { fetch_only: true, accepted, ..RecoveryOptions::default() };
    assert!(recover_distrusting(accepting).await.held.is_empty());
    assert_eq!(rows(&world, "PartyA", spendable).await.len(), 2);
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn archives_are_needed_for_a_found_key_store_only_until_the_acknowledgement() {
    let world = network_with_found_key_store().await;
    let notary = world.start("Notary").await;
    recover(&world, "PartyA", RecoveryOptions::default()).await;
    let a = world.start("PartyA").await;
    for flow in ["cash.Issue", "cash.Exit"] {
        run_ok(&a.client().await, flow, json!({ "amount": "1", "currency": "USD" })).await;
    }
    archive(&world, "PartyA").await;
    a.stop().await;

    let again = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    assert_eq!(recover(&world, "PartyA", again.clone()).await.needed_archives.len(), 1);
    notary_recovery::command(&world, "PartyA", acknowledge::recovery).await.unwrap();
    assert_eq!(recover(&world, "PartyA", again).await.needed_archives.len(), 0);
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_notary_gets_the_cut_off_from_the_members() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let old = keys_in(&world.directory("PartyA"));
    replace_identity(&world, &old, &KeySuccessions::default());
    // Only PartyB knows the key succession, and no network map service runs.
    let [from, to] = ["Notary", "PartyB"].map(|it| world.directory(it).join("key-successions"));
    std::fs::rename(from, to).unwrap();
    let b = world.start("PartyB").await;

    notary_recovery::recover(&world, "Notary", false).await;
    notary_recovery::resume_without_some_members(&world).await;
    let store = connect_store(&world.directory("Notary")).await;
    assert!(store.spent_state(&StateRef::cut_off_marker(0)).await.unwrap().is_some());
    store.close().await;

    let notary = world.start("Notary").await;
    issue(&b.client().await, "10").await;
    pay(&b.client().await, "10", "PartyB").await.unwrap();
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_with_a_superseded_request_does_not_quarantine_the_database() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let directory = world.directory("PartyA");
    replace_identity(&world, &keys_in(&directory), &KeySuccessions::default());
    std::fs::remove_file(directory.join("key-successions")).unwrap();

    let waiting = notary_recovery::launch_unhealthy(&world, "PartyA", "no known key succession");
    let waiting = waiting.await;
    let store = connect_store(&directory).await;
    assert_eq!(store.quarantine_status().await.unwrap(), None);
    waiting.stop().await;
}
