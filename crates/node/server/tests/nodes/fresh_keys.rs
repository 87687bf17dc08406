//! Tests of fresh keys on complete nodes: what later holders store, restores and several instances.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_identity::{Party, PublicKey};
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_config::Mode;
use quorate_rpc::Client;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use rstest::rstest;
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

use crate::accounts::{create, issue_to, wait_for_pounds};
use crate::backchains::number;
use crate::ledger_recovery::{back_up, lose_deposits, put_back, recover, wait_until_idle};
use crate::world::*;

/// Pays `amount` pounds, with the further arguments of `cash.Payment` that `options` has.
pub(crate) async fn pay_with(client: &Client, amount: &str, recipient: &str, options: Value) {
    let mut arguments = payment(amount, recipient);
    arguments.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    run_ok(client, "cash.Payment", arguments).await;
}

pub(crate) async fn wait_for_pence(client: &Client, expected: i64) {
    until("the node has the cash", async || balance(client).await == expected).await;
}

async fn party_of(client: &Client) -> Party {
    client.node_info().await.unwrap().legal_identities.remove(0).party
}

/// Returns every text and blob in the database and the other files of a stopped node, by table or file.
fn stored_data(directory: &Path, found: &mut BTreeMap<String, Vec<u8>>) {
    for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        let file = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            stored_data(&path, found);
        } else if file == "persistence.db" {
            let database = rusqlite::Connection::open(&path).unwrap();
            let sql = "SELECT name FROM sqlite_schema WHERE type = 'table'";
            let mut tables = database.prepare(sql).unwrap();
            for table in tables.query_map([], |row| row.get::<_, String>(0)).unwrap() {
                let table = table.unwrap();
                let mut select = database.prepare(&format!("SELECT * FROM {table}")).unwrap();
                let columns = select.column_count();
                let mut rows = select.query([]).unwrap();
                let data = found.entry(table).or_default();
                while let Some(row) = rows.next().unwrap() {
                    for value in (0..columns).map(|column| row.get_ref_unwrap(column)) {
                        if let ValueRef::Text(bytes) | ValueRef::Blob(bytes) = value {
                            data.extend(bytes);
                        }
                    }
                }
            }
        } else if path.is_file() && !file.starts_with("persistence.db") {
            found.entry(file).or_default().extend(std::fs::read(&path).unwrap());
        }
    }
}

/// Returns how often each table or file has a party's organisation, or its key in any encoding.
fn mentions(data: &BTreeMap<String, Vec<u8>>, party: &Party) -> BTreeMap<String, usize> {
    let key: &PublicKey = &party.owning_key;
    let patterns = [
        party.name.organisation().as_bytes().to_vec(),
        key.bytes().to_vec(),
        key.to_string().into_bytes(),
        key.hash().as_bytes().to_vec(),
        key.hash().to_string().into_bytes(),
    ];
    let mut counts = BTreeMap::new();
    for (place, bytes) in data {
        let count = |it: &Vec<u8>| bytes.windows(it.len()).filter(|window| window == it).count();
        // The file of each node info has another name.
        let place = place.split('-').next().unwrap().to_owned();
        *counts.entry(place).or_default() += patterns.iter().map(count).sum::<usize>();
    }
    counts.retain(|_, count| *count > 0);
    counts
}

/// Every node has the network map, so the first holder must be no more visible than a member that has
/// done nothing. Without fresh keys, the same search must find it.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn third_holder_stores_nothing_about_the_first(#[values(true, false)] is_fresh: bool) {
    let members = ["Issuer", "HolderA", "HolderB", "HolderC", "HolderZ"];
    let specs = members.into_iter().map(node_spec).chain([node_spec("Notary").notary()]);
    let world = TestNetwork::new(specs.collect()).await;
    let [issuer, first, second, third, bystander] = world.start_all(members).await;
    let notary = world.start("Notary").await;
    let clients = [first.client().await, second.client().await, third.client().await];
    let parties = [party_of(&clients[0]).await, party_of(&bystander.client().await).await];

    create(&clients[0], "ann").await;
    let share = json!({ "name": "ann", "with": name("Issuer") });
    run_ok(&clients[0], "quorate.ShareAccount", share).await;
    issue(&issuer.client().await, "100.00").await;
    for amount in ["30", "40"] {
        let options = json!({ "toFreshKey": is_fresh, "recipientAccount": "ann" });
        pay_with(&issuer.client().await, amount, "HolderA", options).await;
    }
    wait_for_pounds(&clients[0], "ann", "70.00").await;
    // The second payment spends the change of the first, which has needed both coins.
    for amount in ["50", "10"] {
        let options = json!({ "fromFreshKeys": is_fresh, "account": "ann" });
        pay_with(&clients[0], amount, "HolderB", options).await;
    }
    wait_for_pence(&clients[1], 6_000).await;
    pay(&clients[1], "60", "HolderC").await.unwrap();
    wait_for_pence(&clients[2], 6_000).await;
    wait_until_idle([&clients[1], &clients[2]]).await;
    stop_all([issuer, first, second, third, bystander, notary]).await;

    let mut data = BTreeMap::new();
    stored_data(&world.directory("HolderC"), &mut data);
    let [of_first, of_bystander] = parties.map(|party| mentions(&data, &party));
    assert!(!of_bystander.contains_key("transactions"));
    assert_eq!(of_first == of_bystander, is_fresh, "{of_first:?} and {of_bystander:?}");
}

/// A later holder pays two members with the same long backchain, and counts their requests for it.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn requests_for_a_backchain_do_not_reveal_an_earlier_holder(
    #[values(true, false)] is_fresh: bool,
) {
    let members = ["Issuer", "HolderA", "HolderB", "HolderC", "HolderZ"];
    let specs = members.into_iter().map(node_spec).chain([node_spec("Notary").notary()]);
    let world = TestNetwork::new(specs.collect()).await;
    let nodes = world.start_all(members).await;
    let notary = world.start("Notary").await;
    let mut clients = Vec::new();
    for node in &nodes {
        clients.push(node.client().await);
    }
    let [issuer, first, second, third, bystander] = &clients[..] else { unreachable!() };
    issue(issuer, "100.00").await;
    for _ in 0..20 {
        pay(issuer, "100", "Issuer").await.unwrap();
    }
    pay_with(issuer, "100", "HolderA", json!({ "toFreshKey": is_fresh })).await;
    wait_for_pence(first, 10_000).await;
    pay_with(first, "100", "HolderB", json!({ "fromFreshKeys": is_fresh })).await;
    wait_for_pence(second, 10_000).await;
    pay(second, "100", "HolderC").await.unwrap();
    wait_for_pence(third, 10_000).await;

    let sql = "SELECT CAST(SUM(last_sequence) AS BIGINT) AS n FROM outbound_streams
               WHERE peer LIKE '%HolderC%'";
    let probe = async |member, client| {
        pay(third, "1", member).await.unwrap();
        wait_until_idle([third, client]).await;
        number(&world, member, sql).await
    };
    let replies = [probe("HolderA", first).await, probe("HolderZ", bystander).await];
    assert_eq!(replies[0] == replies[1], is_fresh, "{replies:?}");
    let later = probe("HolderA", first).await - replies[0];
    assert!(later < replies[1], "the backchain is requested only once");
    stop_all(nodes.into_iter().chain([notary])).await;
}

#[rstest]
#[case::from_deposits(false)]
#[case::from_members(true)]
#[tokio::test(flavor = "multi_thread")]
async fn fresh_key_is_spendable_after_a_restore_to_before_its_creation(
    #[case] has_no_deposits: bool,
) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let other = b.client().await;
    create(&client, "ann").await;
    run_ok(&client, "quorate.ShareAccount", json!({ "name": "ann", "with": name("PartyB") })).await;
    issue(&other, "100.00").await;
    let to_ann = json!({ "toFreshKey": true, "recipientAccount": "ann" });
    pay_with(&other, "100", "PartyA", to_ann).await;
    wait_for_pounds(&client, "ann", "100.00").await;
    let from_ann = json!({ "fromFreshKeys": true, "toFreshKey": true, "account": "ann" });
    pay_with(&client, "30", "PartyB", from_ann.clone()).await;
    wait_until_idle([&client, &other]).await;
    a.stop().await;
    if has_no_deposits {
        lose_deposits(&world, "PartyA").await;
    }
    put_back(&world, "PartyA", &backup);

    recover(&world, "PartyA", RecoveryOptions::default()).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let balances = run_ok(&client, "cash.Balance", json!({ "account": "ann" })).await;
    assert_eq!((&balances[0]["total"], &balances[0]["fresh"]), (&json!("70.00"), &json!("70.00")));
    pay_with(&client, "70", "PartyB", from_ann).await;
    wait_for_pence(&other, 10_000).await;
    assert_eq!(balance(&client).await, 0);
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_instance_spends_from_the_fresh_keys_of_the_other() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA").on_postgres().in_mode(Mode::HotHot);
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let [first, second] = world.start_instances("PartyA").await;
    let clients = [first.client().await, second.client().await];
    issue(&clients[0], "100.00").await;
    pay_with(&clients[0], "100", "PartyA", json!({ "toFreshKey": true })).await;
    for client in [1, 0, 1, 0].map(|index| &clients[index]) {
        pay_with(client, "25", "PartyB", json!({ "fromFreshKeys": true })).await;
    }
    wait_for_pence(&b.client().await, 10_000).await;
    first.stop().await;
    second.stop().await;
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limited_user_has_only_the_fresh_keys_of_its_accounts() {
    let user =
        "rpcUsers += { user = ann, password = secret, permissions = [ALL], accounts = [ann] }";
    let specs = vec![node_spec("PartyA").with(user), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let nodes = world.start_all(["PartyA", "Notary"]).await;
    let admin = nodes[0].client().await;
    for account in ["ann", "ben"] {
        create(&admin, account).await;
        issue_to(&admin, account, 10).await;
        let options =
            json!({ "toFreshKey": true, "account": account, "recipientAccount": account });
        pay_with(&admin, "10", "PartyA", options).await;
    }
    let ann = nodes[0].client_as("ann", "secret").await.unwrap();
    let to_ben = json!({
        "fromFreshKeys": true, "toFreshKey": true, "account": "ann", "recipientAccount": "ben",
    });
    pay_with(&ann, "4", "PartyA", to_ben.clone()).await;
    wait_for_pounds(&admin, "ben", "14.00").await;
    wait_for_pounds(&ann, "ann", "6.00").await;
    let visible = ann.vault_query(VaultQuery::new(Criteria::unconsumed())).await.unwrap();
    assert_eq!(visible.total, Some(1));
    assert_eq!(ann.vault_balances(Vec::new()).await.unwrap().balances.len(), 1);

    let mut too_much = payment("7", "PartyA");
    too_much.as_object_mut().unwrap().extend(to_ben.as_object().unwrap().clone());
    assert_contains(&run_err(&ann, "cash.Payment", too_much).await, "under fresh keys");
    stop_all(nodes).await;
}
