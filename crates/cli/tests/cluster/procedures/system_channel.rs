//! From a system channel to channel participation, in the guide's steps, while clients submit to an application channel.

use std::fs;

use prost::Message as _;
use quorate_fabric::config::sign_update;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope, sign};
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{
    ChannelHeader, ConfigUpdate, ConfigUpdateEnvelope, HeaderType,
};

use super::certificates::come_back;
use super::tool::{Ended, Operator};
use crate::support::client::Load;
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Rules};
use crate::support::until;

const SYSTEM: &str = "syschannel";

/// As older guides for Fabric have it: three orderers begin with a system channel's first block, and know the participation API or
/// do not. There are `total`; the others have begun with nothing, and do not run.
async fn old_network(total: usize, participation: bool) -> Network {
    let mut network = Network::draw_up(total, 3, &Rules::default(), |_| ()).await;
    let here = network.path().to_owned();
    // The organisations of the channel's applications become a consortium.
    let profile = fs::read_to_string(here.join("configtx.yaml")).unwrap();
    let (orderers, applications) = profile.split_once("    Application:\n").unwrap();
    let (_, organizations) = applications.split_once("      Organizations:\n").unwrap();
    let organizations: String = organizations
        .lines()
        .map(|line| format!("    {line}\n"))
        .collect();
    let orderers = orderers.replace("Profiles:\n  Books:", "  System:");
    let both = format!(
        "{profile}{orderers}    Consortiums:\n      FixtureConsortium:\n        Organizations:\n{organizations}"
    );
    fs::write(here.join("configtx.yaml"), both).unwrap();
    genesis(&Operator::of(&network, 0), "System", SYSTEM).await;
    let file = here.join(format!("{SYSTEM}.block"));
    for orderer in &mut network.orderers[..3] {
        orderer.set("GENERAL_BOOTSTRAPMETHOD", "file");
        orderer.set("GENERAL_BOOTSTRAPFILE", &file.display().to_string());
        orderer.set("CHANNELPARTICIPATION_ENABLED", &participation.to_string());
    }
    for number in 0..3 {
        network.run(number).await;
    }
    create(&network, CHANNEL, 0).await;
    network.leader(&[0, 1, 2]).await;
    network
}

/// Has a channel created through an orderer.
async fn create(network: &Network, channel: &str, through: usize) {
    until("the system channel creates another", async || {
        let line = network.orderers[through].line();
        match line.submit(creation(network, channel)).await {
            // The answer to an earlier request came too late.
            Err(reason) if reason.contains("to existing channel") => Some(()),
            answer => answer.ok(),
        }
    })
    .await;
}

/// Makes a channel's first block, `<channel>.block`.
pub(crate) async fn genesis(operator: &Operator, profile: &str, channel: &str) {
    let file = format!("{channel}.block");
    operator
        .run(&[
            "channel",
            "genesis",
            "--profile",
            profile,
            "-c",
            channel,
            "--output-block",
            &file,
        ])
        .await
        .well(&[&format!("genesis block of channel {channel}")]);
}

/// What `configtxgen` writes for a new channel of the consortium, signed and sent as `peer channel create` does.
fn creation(network: &Network, channel: &str) -> RawEnvelope {
    let folder = "crypto/peerOrganizations/org1.test/users/Admin@org1.test/msp";
    let org1 = LocalMsp::load(&network.path().join(folder), "Org1MSP").unwrap();
    let recorded = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../fixtures/fabric/genesis/fixturetx.pb"
    );
    let recorded = RawEnvelope::decode(fs::read(recorded).unwrap().into()).unwrap();
    let data = EnvelopeParts::parse(&recorded).unwrap().data;
    let unsigned = ConfigUpdateEnvelope::decode(data).unwrap();
    let mut update = ConfigUpdate::decode(unsigned.config_update.as_slice()).unwrap();
    update.channel_id = channel.to_owned();
    let config_update = update.encode_to_vec();
    let signatures = vec![sign_update(&config_update, &[7; 24], &org1).unwrap()];
    let signed = ConfigUpdateEnvelope {
        config_update,
        signatures,
    };
    let header = ChannelHeader {
        r#type: HeaderType::ConfigUpdate.into(),
        channel_id: channel.to_owned(),
        ..ChannelHeader::default()
    };
    sign(&header, signed.encode_to_vec(), &[8; 24], &org1).unwrap()
}

/// `quorate channel <what>` at an orderer's admin endpoint.
async fn admin(operator: &Operator, network: &Network, number: usize, what: &[&str]) -> Ended {
    let options = network.orderers[number].admin_options();
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    operator.run(&[&["channel"], what, &options].concat()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_added_to_the_system_channel_gets_the_others_by_itself() {
    let mut network = old_network(4, true).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 62);
    load.progress(20).await;
    network.run(3).await;
    let system = Operator::of(&network, 0).on(SYSTEM);
    system.add(&network, 3).await.refused(&[
        "joined with block",
        "serves it when it has been started again",
        "the same command goes on from here",
    ]);
    network.orderers[3].stop().await;
    network.run(3).await;
    system
        .add(&network, 3)
        .await
        .well(&["was in the channel already", "orders, with"]);
    Operator::of(&network, 0)
        .add(&network, 3)
        .await
        .well(&["gets this one by itself", "orders, with"]);
    load.progress(20).await;
    let books = load.stop().await;
    judge(&network, &[0, 1, 2, 3], &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: slow; `system_network` in the orderer tests covers removal and return"]
async fn who_is_removed_leaves_the_channels_to_others_until_it_is_added_again() {
    let mut network = old_network(3, true).await;
    let all = [0, 1, 2];
    let load = Load::start(&network, &all, 4, 63);
    load.progress(20).await;

    // Whoever leads the system channel goes, and is the one that the operator asks.
    let leaver = network.leader_in(SYSTEM, &all).await;
    let others: Vec<usize> = all.into_iter().filter(|one| *one != leaver).collect();
    let both = format!("{SYSTEM},{CHANNEL}");
    let leaves_both = async |network: &Network| {
        for channel in [SYSTEM, CHANNEL] {
            network.orderers[leaver]
                .becomes_in(channel, "config-tracker", "inactive")
                .await;
        }
    };
    let operator = Operator::of(&network, leaver).on(&both);
    operator.remove(leaver).await.well(&[
        &format!("channel {SYSTEM}, "),
        &format!("channel {CHANNEL}, "),
        "in force on all consenters that stay",
    ]);
    leaves_both(&network).await;
    load.progress(20).await;

    // What is created now does not name it, and its bootstrap file does not bring it back.
    create(&network, "next", others[0]).await;
    network.leader_in("next", &others).await;
    network.orderers[leaver].stop().await;
    network.run(leaver).await;
    leaves_both(&network).await;
    let next = network.orderers[leaver].participation().info("next").await;
    assert!(next.is_err(), "{next:?}");
    load.progress(20).await;

    // Added again, it needs neither a restart nor a block, and hears of what was created without it.
    let operator = Operator::of(&network, others[0]).on(&both);
    operator.add(&network, leaver).await.well(&[
        "was in the channel already",
        "gets this one by itself",
        "orders, with",
    ]);
    network.orderers[leaver]
        .becomes_in("next", "config-tracker", "inactive")
        .await;
    load.progress(20).await;

    // Removed while it is away, it finds out.
    network.orderers[leaver].kill();
    network.leader_in(SYSTEM, &others).await;
    load.progress(20).await;
    operator
        .remove(leaver)
        .await
        .well(&["in force on all consenters that stay"]);
    network.run(leaver).await;
    leaves_both(&network).await;
    load.progress(20).await;
    let books = load.stop().await;
    judge(&network, &others, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_started_again_without_its_new_certificate_says_so() {
    let mut network = old_network(3, true).await;
    let operator = Operator::of(&network, 0).on(&format!("{SYSTEM},{CHANNEL}"));
    let address = operator.address(2).to_owned();
    let next = network.next_tls(2);
    let certificate = next.join("server.crt").display().to_string();
    let rotate = ["consenter", "rotate", &address, "--tls-cert", &certificate];
    operator
        .channel(&[&rotate[..], &["--wait"]].concat())
        .await
        .well(&["start it again"]);
    // `--wait` does not wait for the rotated consenter. Without the config block it would restart as a consenter.
    for channel in [SYSTEM, CHANNEL] {
        network.level_in(channel, &[0, 1, 2]).await;
    }
    network.orderers[2].stop().await;
    network.run(2).await;
    for channel in [SYSTEM, CHANNEL] {
        network.orderers[2]
            .becomes_in(channel, "config-tracker", "inactive")
            .await;
    }
    let status = network.orderers[2].operations("/healthz/detailed").await;
    let status = status.unwrap();
    let told = format!("the channel has another TLS certificate for {address}");
    assert_eq!(status.matches(&told).count(), 2, "{status}");

    network.orderers[2].stop().await;
    come_back(&mut network, 2, &next).await;
    for channel in [SYSTEM, CHANNEL] {
        network.orderers[2]
            .becomes_in(channel, "consenter", "active")
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_network_leaves_its_system_channel_behind_under_load() {
    let mut network = old_network(3, false).await;
    let all = [0, 1, 2];
    let load = Load::start(&network, &all, 4, 61);
    load.progress(50).await;

    // 1. The participation API is enabled, one orderer after the other.
    for number in all {
        network.orderers[number].stop().await;
        network.orderers[number].unset("CHANNELPARTICIPATION_ENABLED");
        network.run(number).await;
        network.orderers[number]
            .becomes("consenter", "active")
            .await;
        load.progress(20).await;
    }
    let operator = Operator::of(&network, 0);
    admin(&operator, &network, 0, &["list"])
        .await
        .well(&[SYSTEM, CHANNEL]);
    admin(&operator, &network, 0, &["remove", "-c", CHANNEL])
        .await
        .refused(&["system channel exists"]);

    // 2. Nobody creates channels any more.
    let system = Operator::of(&network, 0).on(SYSTEM);
    system
        .channel(&["set", "--state", "maintenance", "--wait"])
        .await
        .well(&["in force on all consenters"]);
    load.progress(20).await;

    // 3. The system channel goes, on one orderer after the other.
    for number in all {
        admin(&operator, &network, number, &["remove", "-c", SYSTEM])
            .await
            .well(&[SYSTEM]);
        let left = admin(&operator, &network, number, &["list"]).await;
        left.well(&[CHANNEL]);
        assert!(!left.out.contains(SYSTEM), "{left:?}");
        load.progress(20).await;
    }

    // 4. And does not come back with the next start.
    for number in all {
        network.orderers[number].unset("GENERAL_BOOTSTRAPMETHOD");
        network.orderers[number].unset("GENERAL_BOOTSTRAPFILE");
        network.orderers[number].stop().await;
        network.run(number).await;
        network.orderers[number]
            .becomes("consenter", "active")
            .await;
        load.progress(20).await;
        let log = network.orderers[number].log();
        assert!(
            log.contains(
                "Registrar initializing without a system channel, number of application channels: 1"
            ),
            "{log}"
        );
    }

    // Channels are joined and removed one by one from now on.
    genesis(&operator, "Books", "next").await;
    for number in all {
        admin(&operator, &network, number, &["join", "-b", "next.block"])
            .await
            .well(&["joined channel next: consenter, active, height 1"]);
    }
    until("the new channel is ordered", async || {
        let operator = Operator::of(&network, 1).on("next");
        let fetched = operator.channel(&["fetch", "newest", "newest.block"]).await;
        (fetched.code == 0).then_some(())
    })
    .await;

    load.progress(20).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}
