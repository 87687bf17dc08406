//! Tests a key succession on a node with two active instances.

use std::fs;

use quorate_ledger::network::KeySuccessions;
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_config::Mode;
use quorate_testkit::{assert_contains, directory};
use serde_json::json;

use crate::fresh_keys::{pay_with, wait_for_pence};
use crate::instances::{Instance, stop_instances, wait_until_balanced};
use crate::ledger_recovery::recover;
use crate::map_service::keys_in;
use crate::replaced_keys::{distribute_node_info, replace_identity};
use crate::world::*;

/// Starts both instances without database proxies, which would leave their ports in `node.conf`.
async fn start_both(world: &TestNetwork) -> [Instance; 2] {
    let first = world.start_without_proxy("PartyA", 0).await;
    let second = world.start_without_proxy("PartyA", 1).await;
    wait_until_balanced(&[&first, &second]).await;
    [first, second]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_instance_needs_the_new_key_and_spends_the_old_states() {
    let party = node_spec("PartyA").on_postgres().in_mode(Mode::HotHot);
    let world = TestNetwork::new(vec![party, node_spec("Notary").notary()]).await;
    let notary = world.start("Notary").await;
    let instances = start_both(&world).await;
    for instance in &instances {
        issue(&instance.client().await, "100").await;
    }
    stop_instances(instances).await;
    notary.stop().await;

    // The node's original directory stands for the clean machine.
    let clean = world.directory("PartyA");
    let successions = replace_identity(&world, &keys_in(&clean), &KeySuccessions::default());
    distribute_node_info(&world);
    let bases = [0, 1].map(|number| world.instance_directory("PartyA", number));
    for base in &bases {
        fs::write(base.join("key-successions"), successions.encode()).unwrap();
    }
    let notary = world.start("Notary").await;
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert!(report.is_complete(), "{report:?}");

    let with_old_key = async {
        let started = world.launch("PartyA", &bases[1], world.apps("PartyA")).await?;
        started.wait_until_active().await
    };
    let error = with_old_key.await.err().unwrap();
    assert_contains(&error, "has replaced this instance's identity key");

    for base in &bases {
        fs::remove_dir_all(base.join("certificates")).unwrap();
        directory::copy(&clean.join("certificates"), &base.join("certificates")).unwrap();
    }
    let instances = start_both(&world).await;
    // Each payment spends one of the two states of the old key.
    for instance in &instances {
        let client = instance.client().await;
        pay_with(&client, "100", "PartyA", json!({ "toFreshKey": true })).await;
        wait_for_pence(&client, 20_000).await;
    }
    stop_instances(instances).await;
    notary.stop().await;
}
