//! Tests that an application gets the same verdicts from the test kit as from a real node.

#[path = "../../../app-test/tests/verdicts/mod.rs"]
mod shared;

use quorate_flow::Flow;
use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD,
};
use quorate_identity::{NodeKeys, Party, SigningKey};
use quorate_ledger::notary_history::Index;
use quorate_node_bootstrap::BootstrapOptions;
use quorate_node_network::notary_history::Export;
use quorate_rpc::Client;
use serde_json::{Value, json};

use self::shared::{Cases, MAX_TRANSACTION_SIZE, MOCK_NODE, Parties, contract_policy};
use crate::stand_in::NotaryStandIn;
use crate::world::*;

fn identity_key(world: &TestNetwork, organisation: &str) -> SigningKey {
    let directory = world.directory(organisation).join("certificates");
    let keys = NodeKeys::load(
        &directory,
        DEVELOPMENT_KEY_STORE_PASSWORD,
        DEVELOPMENT_TRUST_STORE_PASSWORD,
    );
    keys.unwrap().legal_identity().key().clone()
}

fn identity(world: &TestNetwork, organisation: &str) -> Party {
    Party::new(name(organisation), identity_key(world, organisation).public().clone())
}

async fn run_flow<F: Flow>(client: &Client, flow: &F) -> Value {
    run_ok(client, F::NAME, json!(flow)).await
}

/// Both verify the same bytes under the same network parameters, so the reasons must be identical.
/// The notaries only take deposits, so that the stored in-flight transactions stay undecided.
#[tokio::test(flavor = "multi_thread")]
async fn kit_and_node_give_the_same_verdicts() {
    let notaries = ["Notary", "OtherNotary", "FormerNotary"].map(|it| node_spec(it).notary());
    let world = TestNetwork::new(notaries.into_iter().chain([node_spec("PartyA")]).collect()).await;
    let parties = Parties {
        notary: identity(&world, "Notary"),
        notary_key: identity_key(&world, "Notary"),
        other_notary: identity(&world, "OtherNotary"),
        former_notary: identity(&world, "FormerNotary"),
        verifiers: vec![
            identity(&world, "PartyA").owning_key,
            quorate_app_test::party(MOCK_NODE).owning_key,
        ],
    };
    let mut empty = Index::new(parties.former_notary.clone());
    empty.members.extend(["Notary", "OtherNotary", "PartyA"].map(name));
    let history = Export::finish(&world.directory("history"), &empty).unwrap();
    world.remove_notary("FormerNotary", history).await;
    let options = BootstrapOptions {
        max_transaction_size: Some(MAX_TRANSACTION_SIZE),
        contracts: Some(contract_policy()),
        ..BootstrapOptions::default()
    };
    world.bootstrap(options).await;
    let notary = NotaryStandIn::start(world.node_options("Notary")).await;
    let other_notary = NotaryStandIn::start(world.node_options("OtherNotary")).await;
    let started = world.launch("PartyA", &world.directory("PartyA"), shared::apps()).await;
    let node = started.unwrap().wait_until_active().await.unwrap();
    let client = node.client().await;

    let parameters = client.network_parameters().await.unwrap().parameters;
    let list = Cases::new(parties);
    let kit_verdicts = shared::kit_verdicts(&list, parameters);
    for flow in &list.stored {
        run_flow(&client, flow).await;
    }
    for (case, kit_verdict) in list.cases.iter().zip(kit_verdicts) {
        let verdict = run_flow(&client, &case.flow).await;
        assert_eq!(verdict, json!(kit_verdict), "{}", case.name);
    }
    node.stop().await;
    notary.stop().await;
    other_notary.stop().await;
}
