//! Tests that the consistency checker used by the other tests detects corrupt databases.

use std::fs;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{DatabaseLocation, Engine, NodeSpec};
use quorate_testkit::machine;

use crate::faults::support::consistency::{
    NodeDatabase, audit_after_losses, check_ledgers, reconcile, wait_until_idle,
};
use crate::faults::support::ensure_contains;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{InDoubt, Load, Payer};

const COINS: usize = 3;

/// The node, the SQL statement that corrupts its database, and a fragment of the expected error.
const CORRUPTIONS: [(&str, &str, &str); 8] = [
    (
        "PartyB",
        "DELETE FROM transactions WHERE tx_id =
             (SELECT MAX(tx_id) FROM vault_states WHERE state IS NOT NULL)",
        "PartyB does not have",
    ),
    (
        "PartyA",
        "UPDATE vault_states SET status = 0, consumed_by = NULL WHERE tx_id =
             (SELECT MAX(tx_id) FROM vault_states WHERE status = 1 AND state IS NOT NULL)",
        "as unconsumed",
    ),
    (
        "PartyA",
        "UPDATE vault_states SET status = 1, consumed_by = tx_id WHERE tx_id =
             (SELECT MAX(tx_id) FROM vault_states WHERE status = 0)",
        "as consumed by",
    ),
    (
        "PartyB",
        "DELETE FROM vault_states WHERE tx_id =
             (SELECT MAX(tx_id) FROM vault_states WHERE state IS NOT NULL)",
        "lacks",
    ),
    (
        "Notary",
        "DELETE FROM notary_states
         WHERE tx_id = (SELECT MAX(tx_id) FROM notary_states WHERE idx < 4294967295)",
        "of one side only",
    ),
    (
        "PartyA",
        "UPDATE transactions SET generation = 99
             WHERE tx_id = (SELECT MAX(tx_id) FROM transactions)",
        "no instance held generation 99",
    ),
    (
        "PartyA",
        "INSERT INTO lease_history SELECT resource, 2, machine, base_directory, process_id,
             process_started, host, (SELECT MAX(recorded_at) - 1 FROM transactions)
             FROM lease_history",
        "but its term was",
    ),
    (
        "PartyA",
        "INSERT INTO lease_history SELECT resource, 2, machine, base_directory, process_id,
             process_started, host, acquired_at - 1 FROM lease_history",
        "out of order",
    ),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a network, and audits it once for each planted corruption"]
async fn checker_detects_corrupt_databases() -> Result<()> {
    let _machine = machine::shared();
    let nodes = ["Notary", "PartyA", "PartyB"];
    let mut network = Network::launch(Engine::Sqlite, &nodes.map(NodeSpec::single)).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", COINS).await?;
    let settled = Load::closed(payer.clone(), COINS, 8).join().await?;
    wait_until_idle(&network).await?;
    network.terminate().await?;

    let check = async |payments: &[_]| reconcile(&network, &[(&payer, payments)]).await;
    check(&settled).await?;
    // A payment that the client never saw, and a payment that it saw twice.
    let extra = check(&settled[1..]).await;
    ensure!(extra.is_err(), "an extra payment was not detected");
    let duplicate = check(&[&settled[..], &settled[..1]].concat()).await;
    ensure!(duplicate.is_err(), "a duplicate payment was not detected");

    for (owner, corruption, expected) in CORRUPTIONS {
        let location = &network.instances(owner).next().unwrap().database;
        let DatabaseLocation::Sqlite(path) = location else {
            anyhow::bail!("{owner} has no database file")
        };
        let backup = path.with_extension("kept");
        fs::copy(path, &backup)?;
        let mut database = NodeDatabase::open(location).await?;
        let changed = database.execute(corruption).await?;
        ensure!(changed > 0, "no rows were changed by {corruption}");
        drop(database);
        let result = check(&settled).await;
        let text = result.err().map(|error| format!("{error:#}"));
        ensure!(
            text.as_ref().is_some_and(|text| text.contains(expected)),
            "{corruption}: unexpected result {text:?}"
        );
        fs::copy(&backup, path)?;
    }
    check(&settled).await?;

    let location = &network.instances("PartyB").next().unwrap().database;
    let mut database = NodeDatabase::open(location).await?;
    database.plant_double_spend(settled[0].tx).await?;
    let error = check_ledgers(&network).await.unwrap_err().to_string();
    ensure!(error.contains("was consumed by"), "{error}");
    network.finish().await
}

/// A payment to the payer itself changes no balance, so only its client id can reveal a duplicate.
#[tokio::test(flavor = "multi_thread")]
async fn checker_after_losses_allows_one_transaction_per_client_id() -> Result<()> {
    let _machine = machine::shared();
    let nodes = ["Notary", "PartyA"].map(NodeSpec::single);
    let network = Network::launch(Engine::Sqlite, &nodes).await?;
    let payer = Payer::new(&network, "PartyA", "PartyA", 1).await?;
    let settled = [payer.pay(1, 100).await?];
    let second = payer.pay(2, 100).await?.client_id;
    let check = async |client_id: &str, quantity: i64| {
        let in_doubt = InDoubt { payer: payer.clone(), client_id: client_id.to_owned(), quantity };
        audit_after_losses(&network, &[(&payer, &settled)], &[in_doubt]).await
    };
    check(&second, 100).await?;
    let first = settled[0].client_id.as_str();
    for (client_id, quantity) in [(first, 100), ("unused", 100), (second.as_str(), 101)] {
        let error = check(client_id, quantity).await.unwrap_err();
        ensure_contains(&error.to_string(), &["for no client id"])?;
    }
    network.finish().await
}
