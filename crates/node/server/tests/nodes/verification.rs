//! Tests `quorate node verify`.

use quorate_ledger::HashedTxId;
use quorate_node::NODE_MARK;
use quorate_node_admin::backup;
use quorate_node_admin::recovery::{VerificationReport, verify_ledger};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::ledger_recovery::{back_up, edit_database, put_back};
use crate::notary_recovery::command;
use crate::world::*;

/// SQL that damages the last signature of each transaction.
pub(crate) const FLIP_SIGNATURE: &str = "UPDATE transactions SET bytes = CAST(SUBSTR(bytes, 1, LENGTH(bytes) - 20) || 'twelve bytes' || SUBSTR(bytes, -8) AS BLOB)";

pub(crate) async fn verify(world: &TestNetwork, node: &str) -> VerificationReport {
    command(world, node, async |options| verify_ledger(options, &|_, _, _| {}).await.unwrap()).await
}

pub(crate) async fn assert_consistent(world: &TestNetwork, node: &str) -> VerificationReport {
    let report = verify(world, node).await;
    assert!(report.faults.count == 0 && report.is_complete(), "{node}: {report:?}");
    report
}

#[tokio::test(flavor = "multi_thread")]
async fn running_payments_are_no_fault() {
    let specs =
        vec![node_spec("PartyA").on_postgres(), node_spec("PartyB"), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let nodes = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client = nodes[0].client().await;
    issue(&client, "1000").await;
    let paying = async {
        loop {
            pay(&client, "0.01", "PartyB").await.unwrap();
        }
    };
    let verifying = async {
        for node in ["PartyA", "PartyB", "Notary", "PartyA"] {
            assert_consistent(&world, node).await;
        }
    };
    tokio::select! {
        () = Box::pin(paying) => {}
        () = Box::pin(verifying) => {}
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn older_copy_of_the_database_is_not_reported_as_intact() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    a.stop().await;
    let older = back_up(&world, "PartyA");
    let a = world.start("PartyA").await;
    issue(&a.client().await, "5").await;
    a.stop().await;
    let base = world.directory("PartyA");
    let configuration = load_configuration(&base);
    assert_eq!(backup::suspected_loss(&configuration).await.unwrap(), None);

    std::fs::copy(base.join(NODE_MARK), older.path().join(NODE_MARK)).unwrap();
    put_back(&world, "PartyA", &older);
    let reason = backup::suspected_loss(&configuration).await.unwrap();
    assert_contains(&reason.unwrap(), "high-water mark");
    assert!(!verify(&world, "PartyA").await.is_complete());
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_damage_is_found() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client = a.client().await;
    let redeemed = issue(&client, "5").await;
    run_ok(&client, "cash.Exit", json!({ "amount": "5", "currency": "GBP" })).await;
    let issued = issue(&client, "10").await;
    let paid = pay(&client, "4", "PartyB").await.unwrap();
    a.stop().await;
    let report = assert_consistent(&world, "PartyA").await;
    assert_eq!((report.transactions, report.states), (4, 3));

    let intact = back_up(&world, "PartyA");
    edit_database(&world, "PartyA", "UPDATE database_state SET quarantine = 'lost'").await;
    let report = verify(&world, "PartyA").await;
    assert!(report.suspected_loss.is_some() && !report.is_complete(), "{report:?}");
    put_back(&world, "PartyA", &intact);

    let delete_payment = ["transactions", "vault_states", "cash_states"]
        .map(|table| format!("DELETE FROM {table} WHERE tx_id = x'{paid}';"))
        .concat();
    for (sql, fault) in [
        (format!("{FLIP_SIGNATURE} WHERE tx_id = x'{paid}'"), "signature"),
        (format!("UPDATE transactions SET bytes = x'00' WHERE tx_id = x'{paid}'"), "corrupt"),
        (
            format!("DELETE FROM transactions WHERE tx_id = x'{issued}'"),
            "of its backchain is not available",
        ),
        (
            format!("DELETE FROM transactions WHERE tx_id = x'{paid}'"),
            "is not an output of a final transaction",
        ),
        ("DELETE FROM vault_states WHERE status = 0".to_owned(), "is missing from the vault"),
        ("UPDATE vault_states SET status = 0 WHERE status = 1".to_owned(), "has spent it"),
        (
            "UPDATE vault_states SET status = 1 WHERE status = 0".to_owned(),
            "its notary has no record",
        ),
        (
            format!(
                "UPDATE vault_states SET status = 1, consumed_by = x'{issued}' WHERE status = 0"
            ),
            "does not spend it",
        ),
        (
            "UPDATE vault_states SET state = (SELECT state FROM vault_states WHERE status = 1)"
                .to_owned(),
            "differs from",
        ),
        ("UPDATE vault_states SET quantity = 1".to_owned(), "row in vault_states"),
        ("UPDATE cash_states SET currency = 'USD'".to_owned(), "row in cash_states"),
        (delete_payment.clone(), "neither stored nor archived"),
        (
            format!(
                "DELETE FROM transactions WHERE tx_id =
                     (SELECT consumed_by FROM vault_states WHERE tx_id = x'{redeemed}')"
            ),
            "neither stored nor archived",
        ),
        ("UPDATE vault_states SET status = 77 WHERE status = 0".to_owned(), "unknown status 77"),
        ("UPDATE vault_states SET status = 3 WHERE status = 0".to_owned(), "unknown status 3"),
        ("UPDATE vault_states SET status = 2 WHERE status = 0".to_owned(), "is not a forgery"),
        ("UPDATE vault_states SET status = 4 WHERE status = 0".to_owned(), "has that key"),
        (
            "INSERT INTO vault_locks (tx_id, idx, flow_id, seq, locked_at)
             SELECT tx_id, idx, zeroblob(16), 0, 0 FROM vault_states WHERE status = 0"
                .to_owned(),
            "has a soft lock",
        ),
        (
            "UPDATE vault_states SET produced_seq = NULL WHERE status = 0".to_owned(),
            "has no position",
        ),
        (format!("UPDATE transactions SET status = 9 WHERE tx_id = x'{paid}'"), "unknown status 9"),
    ] {
        edit_database(&world, "PartyA", &sql).await;
        assert_contains(&verify(&world, "PartyA").await.faults.first.join("\n"), fault);
        put_back(&world, "PartyA", &intact);
    }

    // The mark of a notary conflict is no fault, and an acknowledged loss is not reported.
    let hashed = HashedTxId::of(&paid).placeholder();
    let mark =
        format!("UPDATE vault_states SET consumed_by = x'{hashed}' WHERE tx_id = x'{issued}'");
    edit_database(&world, "PartyA", &format!("{delete_payment} {mark}")).await;
    let report = verify(&world, "PartyA").await;
    assert_eq!((report.faults.count, report.spent_elsewhere.count), (0, 1), "{report:?}");
    assert!(!report.is_complete());
    let findings = json!({ "acknowledgedPosition": i64::MAX });
    let acknowledge =
        format!("REPLACE INTO settings (name, value) VALUES ('recoveryFindings', '{findings}')");
    edit_database(&world, "PartyA", &acknowledge).await;
    assert_consistent(&world, "PartyA").await;
    put_back(&world, "PartyA", &intact);
    // An acknowledgement does not cover a transaction that the database has lost since.
    edit_database(&world, "PartyA", &format!("{delete_payment} {acknowledge}")).await;
    let faults = verify(&world, "PartyA").await.faults;
    assert_contains(&faults.first.join("\n"), "neither stored nor archived");
    put_back(&world, "PartyA", &intact);

    // A rollback leaves a database that only the notary contradicts.
    let a = world.start("PartyA").await;
    pay(&a.client().await, "6", "PartyB").await.unwrap();
    let payee = b.client().await;
    until("the money has arrived", async || balance(&payee).await == 1000).await;
    a.stop().await;
    put_back(&world, "PartyA", &intact);
    let report = verify(&world, "PartyA").await;
    assert_eq!(report.faults.count, 1);
    assert_contains(&report.faults.first[0], "its notary has recorded it as spent");
    stop_all([b, notary]).await;
}
