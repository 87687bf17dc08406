//! Networks with a system channel, and their migration to channel participation under load.

use std::fs;

use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::LocalMsp;
use quorate_testkit::poll::until;

use super::tool::Operator;
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_load};
use crate::command::CommandOutput;
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::{creation_update, signed_update};

const SYSTEM: &str = "syschannel";

/// Creates `total` orderers and bootstraps three from a system channel genesis block.
/// `participation` enables the channel participation API.
async fn old_network(total: usize, participation: bool) -> Network {
    let mut network = Network::create(total, 3, &SETTINGS, |_| ()).await;
    let here = network.path().to_owned();
    // The organisations of the channel's applications become a consortium.
    let profile = fs::read_to_string(here.join("configtx.yaml")).unwrap();
    let (orderers, applications) = profile.split_once("    Application:\n").unwrap();
    let (_, organizations) = applications.split_once("      Organizations:\n").unwrap();
    let organizations: String =
        organizations.lines().map(|client| format!("    {client}\n")).collect();
    let orderers = orderers.replace("Profiles:\n  Local:", "  System:");
    let both = format!(
        "{profile}{orderers}    Consortiums:\n      FixtureConsortium:\n        Organizations:\n{organizations}"
    );
    fs::write(here.join("configtx.yaml"), both).unwrap();
    let genesis = Operator::new(&network, 0).genesis("System", SYSTEM).await;
    for orderer in &mut network.orderers[..3] {
        orderer.bootstrap(&genesis);
        orderer.set("CHANNELPARTICIPATION_ENABLED", &participation.to_string());
    }
    network.run_all(&[0, 1, 2]).await;
    create(&network, CHANNEL, 0).await;
    network.leader(&[0, 1, 2]).await;
    network
}

/// Creates a channel through the given orderer.
async fn create(network: &Network, channel: &str, through: usize) {
    until("the system channel creates another", async || {
        let client = network.orderers[through].client();
        match client.submit(creation(network, channel)).await {
            // An earlier attempt succeeded, but its response was lost.
            Err(reason) if reason.contains("to existing channel") => Some(()),
            result => result.ok(),
        }
    })
    .await;
}

/// Builds a channel creation request as `configtxgen` and `peer channel create` do.
fn creation(network: &Network, channel: &str) -> RawEnvelope {
    let dir = "crypto/peerOrganizations/org1.test/users/Admin@org1.test/msp";
    let org1 = LocalMsp::load(&network.path().join(dir), "Org1MSP").unwrap();
    signed_update(&creation_update(channel), &[&org1])
}

/// Runs `quorate channel <arguments>` against an orderer's admin endpoint.
async fn admin(
    operator: &Operator,
    network: &Network,
    number: usize,
    arguments: &[&str],
) -> CommandOutput {
    let options = network.orderers[number].admin_options();
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    operator.run(&[&["channel"], arguments, &options].concat()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: adds a fourth orderer to two channels under load"]
async fn system_channel_consenter_joins_channels_automatically() {
    let mut network = old_network(4, true).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 62);
    load.wait_for_progress(20).await;
    network.run(3).await;
    let system = Operator::new(&network, 0).for_channel(SYSTEM);
    system.add(&network, 3).await.assert_failure(&[
        "joined with block",
        "must be restarted to serve it",
        "run the same command to continue",
    ]);
    network.restart(3).await;
    system
        .add(&network, 3)
        .await
        .assert_success(&["has already joined the channel", "is an active consenter with"]);
    Operator::new(&network, 0)
        .add(&network, 3)
        .await
        .assert_success(&["will join this channel automatically", "is an active consenter with"]);
    load.wait_for_progress(20).await;
    check_load(&network, &[0, 1, 2, 3], load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `removed_leader_follows_and_can_be_re_added` with a system channel"]
async fn removed_orderer_is_inactive_until_re_added() {
    let mut network = old_network(3, true).await;
    let load = Load::start(&network, &ALL, 4, 63);
    load.wait_for_progress(20).await;

    // Remove the system channel's leader, through that same orderer.
    let leaver = network.leader_in(SYSTEM, &ALL).await;
    let others: Vec<usize> = ALL.into_iter().filter(|number| *number != leaver).collect();
    let both = format!("{SYSTEM},{CHANNEL}");
    let leaves_both = async |network: &Network| {
        for channel in [SYSTEM, CHANNEL] {
            network.orderers[leaver].wait_for_status(channel, "config-tracker", "inactive").await;
        }
    };
    let operator = Operator::new(&network, leaver).for_channel(&both);
    operator.remove(leaver).await.assert_success(&[
        &format!("channel {SYSTEM}, "),
        &format!("channel {CHANNEL}, "),
        "in effect on all remaining consenters",
    ]);
    leaves_both(&network).await;
    load.wait_for_progress(20).await;

    // New channels exclude the removed orderer, even after it restarts with its bootstrap file.
    create(&network, "next", others[0]).await;
    network.leader_in("next", &others).await;
    network.restart(leaver).await;
    leaves_both(&network).await;
    let next = network.orderers[leaver].participation().info("next").await;
    assert!(next.is_err(), "{next:?}");
    load.wait_for_progress(20).await;

    // When added again, the orderer needs no restart or join block, and discovers the new channel.
    let operator = Operator::new(&network, others[0]).for_channel(&both);
    operator.add(&network, leaver).await.assert_success(&[
        "has already joined the channel",
        "will join this channel automatically",
        "is an active consenter with",
    ]);
    network.orderers[leaver].wait_for_status("next", "config-tracker", "inactive").await;
    load.wait_for_progress(20).await;

    // The orderer detects a removal that happened while it was down.
    network.orderers[leaver].kill();
    network.leader_in(SYSTEM, &others).await;
    load.wait_for_progress(20).await;
    let outcome = operator.remove(leaver).await;
    outcome.assert_success(&["in effect on all remaining consenters"]);
    network.run(leaver).await;
    leaves_both(&network).await;
    load.wait_for_progress(20).await;
    check_load(&network, &others, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `early_certificate_swap_is_reported`"]
async fn restart_with_old_certificate_is_reported() {
    let mut network = old_network(3, true).await;
    let operator = Operator::new(&network, 0).for_channel(&format!("{SYSTEM},{CHANNEL}"));
    let address = operator.address(2).to_owned();
    let next = network.next_tls(2);
    let outcome = operator.rotate(2, &next, &["--wait"]).await;
    outcome.assert_success(&["restart it"]);
    // `--wait` does not wait for the rotated consenter. Without the config block it would restart
    // as a consenter.
    for channel in [SYSTEM, CHANNEL] {
        network.wait_for_sync_in(channel, &[0, 1, 2]).await;
    }
    network.restart(2).await;
    for channel in [SYSTEM, CHANNEL] {
        network.orderers[2].wait_for_status(channel, "config-tracker", "inactive").await;
    }
    let (_, status) = network.orderers[2].get("/healthz/detailed").await.unwrap();
    let expected_text = format!("the channel has another TLS certificate for {address}");
    assert_eq!(status.matches(&expected_text).count(), 2, "{status}");

    network.restart_with_certificate(2, &next).await;
    for channel in [SYSTEM, CHANNEL] {
        network.orderers[2].wait_for_status(channel, "consenter", "active").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: restarts a cluster several times under load"]
async fn system_channel_is_removed_under_load() {
    let mut network = old_network(3, false).await;
    let load = Load::start(&network, &ALL, 4, 61);
    load.wait_for_progress(50).await;

    // 1. The participation API is enabled, one orderer after the other.
    for number in ALL {
        network.orderers[number].stop().await;
        network.orderers[number].unset("CHANNELPARTICIPATION_ENABLED");
        network.run(number).await;
        network.orderers[number].wait_until_consenter().await;
        load.wait_for_progress(20).await;
    }
    let operator = Operator::new(&network, 0);
    let outcome = admin(&operator, &network, 0, &["list"]).await;
    outcome.assert_success(&[SYSTEM, CHANNEL]);
    admin(&operator, &network, 0, &["remove", "-c", CHANNEL])
        .await
        .assert_failure(&["system channel exists"]);

    // 2. Maintenance mode stops channel creation.
    let system = Operator::new(&network, 0).for_channel(SYSTEM);
    system
        .channel(&["set", "--state", "maintenance", "--wait"])
        .await
        .assert_success(&["in effect on all remaining consenters"]);
    load.wait_for_progress(20).await;

    // 3. Remove the system channel from each orderer in turn.
    for number in ALL {
        admin(&operator, &network, number, &["remove", "-c", SYSTEM])
            .await
            .assert_success(&[SYSTEM]);
        let left = admin(&operator, &network, number, &["list"]).await;
        left.assert_success(&[CHANNEL]);
        assert!(!left.out.contains(SYSTEM), "{left:?}");
        load.wait_for_progress(20).await;
    }

    // 4. The system channel does not return after a restart.
    for number in ALL {
        network.orderers[number].unset("GENERAL_BOOTSTRAPMETHOD");
        network.orderers[number].unset("GENERAL_BOOTSTRAPFILE");
        network.restart(number).await;
        network.orderers[number].wait_until_consenter().await;
        load.wait_for_progress(20).await;
        network.orderers[number].assert_logged(
            "Registrar initializing without a system channel, number of application channels: 1",
        );
    }

    // Channels are joined and removed one by one from now on.
    operator.genesis("Local", "next").await;
    for number in ALL {
        admin(&operator, &network, number, &["join", "-b", "next.block"])
            .await
            .assert_success(&["joined channel next: consenter, active, height 1"]);
    }
    until("the new channel is ordered", async || {
        let operator = Operator::new(&network, 1).for_channel("next");
        let fetched = operator.channel(&["fetch", "newest", "newest.block"]).await;
        fetched.code == 0
    })
    .await;

    load.wait_for_progress(20).await;
    check_load(&network, &ALL, load).await;
}
