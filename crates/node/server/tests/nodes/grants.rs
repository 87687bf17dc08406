//! Tests of the signers and grants of packages. The sandbox's own tests try every host call.

#[allow(dead_code, reason = "these tests use no mock network")]
#[path = "../../../wasm/tests/suite/flows/scripted.rs"]
mod scripted;

use quorate_flow::abi::{Call, Json, Step};
use quorate_identity::{KeyPair, SecureHash};
use quorate_ledger::canonical::encode;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{Command, StateRef, TransactionBuilder, TxId};
use quorate_node::cordapps::required_schemas;
use quorate_node_config::Mode;
use quorate_test_apps::key;
use quorate_testkit::assert_contains;
use quorate_wasm::Package;
use rstest::rstest;
use serde_json::json;

use self::scripted::{FLOW, RETURN_RESPONSE, Script};
use crate::fresh_keys::{pay_with, wait_for_pence};
use crate::instances::stop_instances;
use crate::map_service::wait_for_warning;
use crate::world::*;

/// Returns a package with a table, whose flow makes `call` and returns the response.
fn package(version: u32, call: Call) -> Package {
    let mut script =
        Script::new(vec![encode(&Step { progress: Vec::new(), logs: Vec::new(), call })]);
    let column = json!({ "name": "amount", "kind": "bigInt", "nullable": false });
    let table = json!({ "AddTable": { "columns": [column] } });
    script.description.schemas = json!([["evil", "evil", [table], ["evil.State"]]]).to_string();
    script.description.version = version;
    script.at_end = RETURN_RESPONSE;
    script.package()
}

fn reader(version: u32) -> Package {
    package(version, Call::Query(Json(VaultQuery::new(Criteria::All))))
}

#[rstest]
#[case::sqlite(node_spec("PartyA"))]
#[case::postgres(node_spec("PartyA").on_postgres())]
#[tokio::test(flavor = "multi_thread")]
async fn hostile_package_cannot_read_or_spend_cash(#[case] spec: NodeSpec) {
    let world = TestNetwork::new(vec![spec, node_spec("Notary").notary()]).await;
    world.copy_package(&reader(1), &["PartyA"]);
    // A name that only starts like the application's grants nothing.
    world.set_policy("PartyA", "grants.evil.sign = [cas]");
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "5").await, 0);
    let page = run_ok(&client, FLOW, json!({})).await;
    assert_eq!([&page["total"], &page["states"]], [&json!(0), &json!([])]);
    a.stop().await;

    world.set_policy("PartyA", "grants.evil.read = [cash]");
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let page = run_ok(&client, FLOW, json!({})).await;
    let page: quorate_ledger::vault::Page = serde_json::from_value(page).unwrap();
    let state = &page.states[0].state.state;
    a.stop().await;

    let owner = state.participants.clone();
    let theft = TransactionBuilder::new(state.notary.clone())
        .add_input(coin)
        .add_command(Command::new("evil.Take", owner.clone()));
    let sign = Call::Sign(Box::new(theft.build([1; 32]).unwrap()), owner);
    world.copy_package(&package(2, sign), &["PartyA"]);
    let a = world.start("PartyA").await;
    let error = run_err(&a.client().await, FLOW, json!({})).await;
    assert_contains(&error, "add cash to cordapps.grants.evil.sign in node.conf");
    stop_all([a, notary]).await;
}

/// An accomplice could give the package the references in a backchain, and try them on every member.
#[tokio::test(flavor = "multi_thread")]
async fn package_cannot_find_out_that_the_node_has_the_history_of_a_fresh_key() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [mut a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let hidden = StateRef::new(issue(&b.client().await, "5").await, 0);
    pay_with(&b.client().await, "5", "PartyA", json!({ "toFreshKey": true })).await;
    wait_for_pence(&a.client().await, 500).await;

    let unknown = StateRef::new(TxId::new(SecureHash::sha256(b"unknown")), 0);
    let probes = [
        Call::States(vec![hidden]),
        Call::AvoidStates(vec![hidden]),
        Call::States(vec![hidden, unknown]),
    ];
    for (version, call) in (1..).zip(probes) {
        a.stop().await;
        world.copy_package(&package(version, call), &["PartyA"]);
        a = world.start("PartyA").await;
        let error = run_err(&a.client().await, FLOW, json!({})).await;
        assert_contains(&error, &format!("state {hidden} is not known to this node"));
    }
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn package_is_installed_only_with_its_dependencies() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    for (version, app, min_version) in [(1, "cash", 1), (2, "cash", 2), (3, "missing", 1)] {
        let mut script = Script::new(Vec::new());
        script.description.version = version;
        script.description.dependencies = vec![quorate_flow::Dependency::new(app, min_version)];
        world.copy_package(&script.package(), &["PartyA"]);
    }
    let node = world.start("PartyA").await;
    let listing = node.client().await.installed_apps().await.unwrap();
    let installed = listing.apps.iter().filter(|it| it.name == "evil");
    assert_eq!(Vec::from_iter(installed.map(|it| it.version)), [1]);
    let [old, missing] = &listing.rejected[..] else { panic!("{:?}", listing.rejected) };
    assert_contains(&old.reason, "needs the application cash in version 2 or later");
    assert_contains(&missing.reason, "needs the application missing");
    node.stop().await;

    let without_cash =
        world.launch("PartyA", &world.directory("PartyA"), Vec::new()).await.unwrap();
    let node = without_cash.wait_until_active().await.unwrap();
    let rejected = node.client().await.installed_apps().await.unwrap().rejected;
    assert!(rejected.iter().any(|it| it.file == "the dependencies of evil 1"), "{rejected:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_packages_of_listed_signers_are_installed_and_run() {
    const UNLISTED: &str = "cordapps.signers.evil in node.conf lists none of its signers";
    let [vendor, attacker, successor] = [1, 2, 3].map(key);
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let list = |key: &KeyPair| {
        world.set_policy("PartyA", &format!("signers.evil = [\"{}\"]", key.public().hash()));
    };
    let copy = |version, keys: &[&KeyPair]| {
        let mut package = reader(version);
        package.replace_signatures(keys[0]);
        keys.iter().for_each(|key| package.add_signature(key).unwrap());
        world.copy_package(&package, &["PartyA"]);
    };
    let assert_state = async |installed: &[u32], rejected: &[&str]| {
        let node = world.start("PartyA").await;
        let listing = node.client().await.installed_apps().await.unwrap();
        let packages = listing.apps.iter().filter(|it| it.name == "evil");
        assert_eq!(Vec::from_iter(packages.map(|it| it.version)), installed);
        assert_eq!(Vec::from_iter(listing.rejected.iter().map(|it| it.file.as_str())), rejected);
        listing.rejected.iter().for_each(|it| assert_contains(&it.reason, UNLISTED));
        node.stop().await;
    };

    // A signature that the attacker has added to one version does not admit the next.
    list(&vendor);
    copy(1, &[&vendor, &attacker]);
    copy(2, &[&attacker]);
    assert_state(&[1], &["evil-2.qapp"]).await;

    // Outside development mode, an application without listed signers accepts none.
    let mut production = load_configuration(&world.directory("PartyA"));
    production.dev_mode = false;
    production.cordapps.signers.clear();
    let store = connect_store(&world.directory("PartyA")).await;
    let required = required_schemas(&production, &world.apps("PartyA"), &store).await.unwrap();
    store.close().await;
    assert!(!required.has_new_packages && required.rejected.len() == 2);
    required.rejected.iter().for_each(|it| assert_contains(&it.reason, UNLISTED));

    list(&successor);
    assert_state(&[], &["stored version 1 of evil", "evil-2.qapp"]).await;
    copy(2, &[&successor]);
    assert_state(&[2], &["stored version 1 of evil"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_warn_while_their_grants_differ() {
    let specs = vec![node_spec("PartyA").in_mode(Mode::HotHot), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    world.instance_directory("PartyA", 1);
    world.set_policy("instances/PartyA-1", "grants.evil.read = [cash]");
    let instances: [_; 2] = world.start_instances("PartyA").await;
    for instance in &instances {
        wait_for_warning(&instance.client().await, "other cordapps.signers or cordapps.grants")
            .await;
    }
    stop_instances(instances).await;
}
