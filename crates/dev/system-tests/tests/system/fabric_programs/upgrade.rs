//! The upgrade of a mixed cluster from Fabric 2.5 to Fabric 3.

use prost::Message as _;
use quorate_fabric::proto::common::{Capabilities, Capability, Config};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;

use super::support::{
    Fabric, reconfigure, replace, start, stop_unconfirmed, user, wait_for_blocks,
};
use crate::cluster::support::{ALL, Load, SETTINGS, check_ledgers};
use crate::orderer_harness::Program;
use crate::orderer_harness::client::transaction;

/// Enables `V3_0`, and removes the global orderer addresses, which it forbids.
fn enable_v3(config: &mut Config) {
    let values = &mut config.channel_group.as_mut().unwrap().values;
    values.remove("OrdererAddresses").unwrap();
    let capabilities = [("V3_0".to_owned(), Capability {})].into();
    values.get_mut("Capabilities").unwrap().value = Capabilities { capabilities }.encode_to_vec();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs Fabric 3 in FABRIC_BIN and Fabric 2.5 in FABRIC_V2_BIN"]
async fn mixed_cluster_enables_v3_under_load_and_serves_ed25519() {
    let [old, new] = ["FABRIC_V2_BIN", "FABRIC_BIN"].map(Fabric::from_variable);
    let add_addresses = |text: String| {
        text.replace("OrdererType:", "Addresses: ['127.0.0.1:7050']\n      OrdererType:")
    };
    let mut network = old.network(3, &SETTINGS, add_addresses).await;
    network.orderers[0].program = Program::Subcommand;
    new.issue(&network, "Users: {Count: 2, PublicKeyAlgorithm: ed25519}").await;
    let ed25519 = user(&network, "User2");
    start(&mut network).await;
    let confirmed = Load::start(&network, &[0], 2, 1);
    let load = Load::start(&network, &[1, 2], 2, 2);

    let upgrade = async {
        wait_for_blocks(&network, &load, 10).await;
        for number in [1, 2] {
            replace(&mut network, number, new.orderer()).await;
            wait_for_blocks(&network, &load, 10).await;
        }
        for orderer in &network.orderers {
            let response = orderer.client().submit(transaction("early", &ed25519)).await;
            assert_contains(&response.unwrap_err(), "403 ");
        }
        reconfigure(&network, enable_v3).await;
        wait_for_blocks(&network, &load, 10).await;
    };
    confirmed.at_high_rate(upgrade).await;
    confirmed.wait_for_acks(4).await;

    let mut submissions = confirmed.stop().await;
    for orderer in &network.orderers {
        let client = orderer.client();
        until("the Ed25519 client is served", async || {
            let name = format!("Ed25519 {}", submissions.len());
            client.submit_recorded(name, &ed25519, &mut submissions).await
        })
        .await;
        client.fetch_chain(2, &ed25519).await.unwrap();
    }
    wait_for_blocks(&network, &load, 10).await;
    submissions.extend(stop_unconfirmed(load).await);
    check_ledgers(&network, &ALL, &submissions).await;
}
