//! Membership changes: adding and removing consenters, and leaving and rejoining a channel.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use prost::Message as _;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::{Block, Config, ConfigGroup};
use quorate_fabric::proto::etcdraft::{ConfigMetadata, Consenter};
use quorate_fabric::proto::msp::{FabricMspConfig, MspConfig};
use quorate_fabric::proto::orderer::{BatchTimeout, ConsensusType};
use quorate_orderer_admin::crypto_material;

use crate::cluster::support::checker::check_ledgers;
use crate::cluster::support::client::{Load, update};
use crate::cluster::support::network::{CHANNEL, ChannelSettings, Network, Orderer};
use crate::cluster::support::until;

/// Returns an orderer's latest configuration block.
pub(crate) async fn latest_config(network: &Network, from: usize) -> Block {
    let height = network.orderers[from].height().await;
    let client = network.orderers[from].client();
    let chain = client.fetch_chain(height, &network.admin).await.unwrap();
    let number = chain.last().unwrap().last_config().unwrap();
    chain[usize::try_from(number).unwrap()].block()
}

/// Returns the consenter entry for an orderer.
pub(crate) fn as_consenter(orderer: &Orderer) -> Consenter {
    let certificate = fs::read(orderer.tls("server.crt")).unwrap();
    Consenter {
        host: "127.0.0.1".to_owned(),
        port: orderer.cluster.into(),
        client_tls_cert: certificate.clone(),
        server_tls_cert: certificate,
    }
}

/// Changes the consenter set and waits until the orderers in `on` have applied the update.
pub(crate) async fn change(
    network: &Network,
    through: usize,
    on: &[usize],
    change: impl Fn(&mut Vec<Consenter>),
) {
    change_with(network, through, on, change, |_| ()).await;
}

/// Like [`change`], but `also` makes further changes to the `Orderer` group.
async fn change_with(
    network: &Network,
    through: usize,
    on: &[usize],
    change: impl Fn(&mut Vec<Consenter>),
    also: impl Fn(&mut ConfigGroup),
) {
    let current = ChannelConfig::from_block(&latest_config(network, through).await).unwrap();
    let mut expected: Config = current.proto().clone();
    let orderer = expected
        .channel_group
        .as_mut()
        .and_then(|channel| channel.groups.get_mut("Orderer"))
        .unwrap();
    also(orderer);
    let value = orderer.values.get_mut("ConsensusType").unwrap();
    let mut kind = ConsensusType::decode(value.value.as_slice()).unwrap();
    let mut metadata = ConfigMetadata::decode(kind.metadata.as_slice()).unwrap();
    change(&mut metadata.consenters);
    kind.metadata = metadata.encode_to_vec();
    value.value = kind.encode_to_vec();
    // Retrying is safe: a rejected update changes nothing, and there is only one administrator.
    let goal = current.sequence() + 1;
    let mut rejected = None;
    until("the update is ordered", async || {
        let client = network.orderers[through].client();
        let response = client
            .submit(update(&current, &expected, &network.admin))
            .await;
        if let Err(reason) = response
            && rejected.as_ref() != Some(&reason)
        {
            println!("update rejected: {reason}");
            rejected = Some(reason);
        }
        let now = ChannelConfig::from_block(&latest_config(network, through).await).unwrap();
        (now.sequence() >= goal).then_some(())
    })
    .await;
    for number in on {
        until("the update is in effect", async || {
            let now = ChannelConfig::from_block(&latest_config(network, *number).await).unwrap();
            (now.sequence() >= goal).then_some(())
        })
        .await;
    }
}

/// The directory of orderer 3's TLS certificate from another CA.
const ELSEWHERE: &str = "ordererOrganizations/other.test/orderers/orderer3.other.test/tls";

/// Gives orderer 3 a TLS certificate from a CA that clients trust but the channel does not.
fn certify_elsewhere(crypto: &Path) {
    let other = "OrdererOrgs:
  - Name: Other
    Domain: other.test
    Specs:
      - Hostname: orderer3
        SANS: [localhost, 127.0.0.1]
";
    crypto_material::generate(other, SystemTime::now().into())
        .unwrap()
        .write(crypto)
        .unwrap();
    let elsewhere = crypto.join(ELSEWHERE);
    let ours = crypto.join("ordererOrganizations/orderer.test");
    for file in ["server.crt", "server.key"] {
        let own = ours.join("orderers/orderer3.orderer.test/tls").join(file);
        fs::copy(elsewhere.join(file), own).unwrap();
    }
    let known = ours.join("users/Admin@orderer.test/tls/ca.crt");
    let ca_certs = [&known, &elsewhere.join("ca.crt")].map(|file| fs::read(file).unwrap());
    fs::write(known, ca_certs.concat()).unwrap();
}

/// Adds a TLS CA to the orderer organisation.
fn trust(orderers: &mut ConfigGroup, ca: &[u8]) {
    let organisation = orderers.groups.get_mut("OrdererOrg").unwrap();
    let value = organisation.values.get_mut("MSP").unwrap();
    let mut msp = MspConfig::decode(value.value.as_slice()).unwrap();
    let mut definition = FabricMspConfig::decode(msp.config.as_slice()).unwrap();
    definition.tls_root_certs.push(ca.to_vec());
    msp.config = definition.encode_to_vec();
    value.value = msp.encode_to_vec();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_consenter_counts_towards_quorum() {
    let mut network =
        Network::start_with(4, 3, &ChannelSettings::default(), certify_elsewhere).await;
    let members = [0, 1, 2];
    network.leader(&members).await;
    let load = Load::start(&network, &members, 4, 7);
    load.wait_for_progress(100).await;

    // One update adds the fourth consenter and its TLS CA. The new orderer joins with that block.
    let joiner = as_consenter(&network.orderers[3]);
    let ca = network.path().join("crypto").join(ELSEWHERE).join("ca.crt");
    let ca = fs::read(ca).unwrap();
    change_with(
        &network,
        0,
        &members,
        |consenters| consenters.push(joiner.clone()),
        |orderers| trust(orderers, &ca),
    )
    .await;
    let latest = latest_config(&network, 0).await.encode_to_vec();
    network.run(3).await;
    network.orderers[3].join(&latest).await;
    network.orderers[3]
        .wait_for_status("consenter", "active")
        .await;
    load.wait_for_progress(100).await;
    network.wait_for_sync(&[0, 1, 2, 3]).await;

    // With four consenters, any one of the original three may be down.
    for away in [0, 1] {
        network.orderers[away].kill();
        load.wait_for_progress(50).await;
        network.run(away).await;
        network.wait_for_sync(&[0, 1, 2, 3]).await;
    }

    let submissions = load.stop().await;
    check_ledgers(&network, &[0, 1, 2, 3], &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_leader_follows_and_can_be_re_added() {
    let network = Network::start(4, 4, &ChannelSettings::default()).await;
    let all = [0, 1, 2, 3];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 8);
    load.wait_for_progress(100).await;

    // The leader is removed, and follows the channel from then on.
    let removed = network.leader(&[0, 1, 2, 3]).await;
    let rest: Vec<usize> = (0..4).filter(|number| *number != removed).collect();
    let gone = as_consenter(&network.orderers[removed]);
    change(&network, rest[0], &rest, |consenters| {
        consenters.retain(|consenter| consenter.port != gone.port);
    })
    .await;
    network.orderers[removed]
        .wait_for_status("follower", "active")
        .await;
    // Scripts expect these lines in this order.
    let (stopped, follows) = (
        format!("Raft node stopped channel={CHANNEL}"),
        "Created and started a follower.Chain for channel",
    );
    until(
        "the removed leader logs that it is a follower",
        async || {
            let log = network.orderers[removed].log();
            (count_pairs(&log, &stopped, follows) == 1).then_some(())
        },
    )
    .await;
    load.wait_for_progress(100).await;
    network.wait_for_sync(&[0, 1, 2, 3]).await;

    // When added again, the orderer becomes a consenter without a join request.
    change(&network, rest[0], &rest, |consenters| {
        consenters.push(gone.clone())
    })
    .await;
    network.orderers[removed]
        .wait_for_status("consenter", "active")
        .await;
    load.wait_for_progress(100).await;
    let submissions = load.stop().await;
    check_ledgers(&network, &[0, 1, 2, 3], &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orderer_leaves_and_rejoins() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 9);
    load.wait_for_progress(150).await;

    // A follower leaves and joins with the first block, while the others have compacted their logs.
    let target = (leader + 1) % 3;
    network.orderers[target]
        .participation()
        .remove(CHANNEL)
        .await
        .unwrap();
    // Scripts expect the channel to be gone immediately.
    assert!(network.orderers[target].describe().await.is_none());
    load.compact_logs().await;
    let genesis = network.genesis.clone();
    network.orderers[target].join(&genesis).await;
    network.wait_for_sync(&all).await;
    network.orderers[target]
        .wait_for_status("consenter", "active")
        .await;
    load.wait_for_progress(50).await;

    // One loses everything and joins with the first block.
    network.orderers[target].kill();
    network.orderers[target].delete_data("");
    network.run(target).await;
    network.orderers[target].join(&genesis).await;
    load.wait_for_progress(50).await;
    network.wait_for_sync(&all).await;
    // The next election needs its vote. It can have all blocks before it votes again.
    network.orderers[target].wait_until_ready().await;

    // The leader leaves and joins with the first block.
    let leader = network.leader(&all).await;
    network.orderers[leader]
        .participation()
        .remove(CHANNEL)
        .await
        .unwrap();
    load.wait_for_progress(50).await;
    network.orderers[leader].join(&genesis).await;
    network.wait_for_sync(&all).await;
    network.orderers[leader]
        .wait_for_status("consenter", "active")
        .await;
    load.wait_for_progress(50).await;

    let submissions = load.stop().await;
    check_ledgers(&network, &all, &submissions).await;
}

/// Counts how often `first` is followed by `second` in the log.
fn count_pairs(log: &str, first: &str, second: &str) -> usize {
    let mut rest = log;
    let mut count = 0;
    while let Some((_, after)) = rest.split_once(first)
        && let Some((_, after)) = after.split_once(second)
    {
        rest = after;
        count += 1;
    }
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn re_added_consenter_learns_its_new_id() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    network.leader(&[0, 1, 2]).await;
    let target = as_consenter(&network.orderers[0]);
    network.orderers[0].kill();
    network.leader(&[1, 2]).await;
    let rest = [1, 2];
    change(&network, 1, &rest, |consenters| {
        consenters.retain(|consenter| consenter.port != target.port);
    })
    .await;
    change(&network, 1, &rest, |consenters| {
        consenters.push(target.clone())
    })
    .await;

    // The orderer receives messages for its new id and adopts it after the fifth halt. Scripts
    // count the halts.
    network.run(0).await;
    until("it has halted and followed five times", async || {
        let halted =
            "Received msg to 4, my ID is probably wrong due to out of date, cowardly halting";
        let follows = "Created and started a follower.Chain for channel";
        (count_pairs(&network.orderers[0].log(), halted, follows) == 5).then_some(())
    })
    .await;
    network.wait_for_sync(&[0, 1, 2]).await;
    network.orderers[0]
        .wait_for_status("consenter", "active")
        .await;
}

/// The new certificate is added as a second consenter at the same address, and the old consenter is
/// removed after the restart. Orderers that start in between must not confuse the two, because a
/// message for the old consenter would halt the orderer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_rotates_by_add_then_remove() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 12);
    load.wait_for_progress(50).await;

    let old = as_consenter(&network.orderers[0]);
    let tls = network.next_tls(0);
    let certificate = fs::read(tls.join("server.crt")).unwrap();
    let new = Consenter {
        client_tls_cert: certificate.clone(),
        server_tls_cert: certificate,
        ..old.clone()
    };
    change(&network, 1, &all, |consenters| consenters.push(new.clone())).await;
    // Make the previous configuration list both consenters too.
    let timeout = BatchTimeout {
        timeout: "60ms".to_owned(),
    };
    change_with(
        &network,
        1,
        &all,
        |_| (),
        |orderer| {
            let value = orderer.values.get_mut("BatchTimeout").unwrap();
            value.value = timeout.encode_to_vec();
        },
    )
    .await;
    network.orderers[0].stop().await;
    for file in ["server.crt", "server.key"] {
        fs::copy(tls.join(file), network.orderers[0].tls(file)).unwrap();
    }
    network.run(0).await;
    load.wait_for_progress(50).await;

    // Every possible leader now starts with two consenters at one address.
    for number in [1, 2] {
        network.orderers[number].kill();
    }
    for number in [1, 2] {
        network.run(number).await;
    }
    load.wait_for_progress(50).await;

    change(&network, 1, &all, |consenters| {
        consenters.retain(|consenter| *consenter != old);
    })
    .await;
    // The orderer votes with its new certificate.
    let leader = network.leader(&all).await;
    network.orderers[leader].kill();
    load.wait_for_progress(50).await;
    network.run(leader).await;
    for orderer in &network.orderers {
        orderer.wait_for_status("consenter", "active").await;
    }
    let submissions = load.stop().await;
    check_ledgers(&network, &all, &submissions).await;
    for orderer in &network.orderers {
        let log = orderer.all_logs();
        assert!(!log.contains("cowardly halting"), "{log}");
    }
}

/// The recovering orderer knows two other consenters. One has been removed and will never report
/// its term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for a fixed 10 s interval; `disk` covers a lost log"]
async fn recovering_consenter_discovers_missed_removal() {
    let mut network = Network::start(4, 3, &ChannelSettings::default()).await;
    network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &[0], 4, 18);
    load.wait_for_progress(20).await;
    let submissions = load.stop().await;
    let (ledger, backup) = (
        network.orderers[1].data("ledger"),
        tempfile::tempdir().unwrap(),
    );
    network.wait_for_sync(&[0, 1, 2]).await;
    quorate_testkit::directory::copy(&ledger, backup.path()).unwrap();

    // Two others are needed to elect a leader for it.
    change(&network, 0, &[0, 1, 2], |consenters| {
        consenters.push(as_consenter(&network.orderers[3]))
    })
    .await;
    network.run(3).await;
    network.orderers[3]
        .join(&latest_config(&network, 0).await.encode_to_vec())
        .await;
    network.orderers[3]
        .wait_for_status("consenter", "active")
        .await;
    let gone = as_consenter(&network.orderers[2]);
    change(&network, 0, &[0, 1, 3], |consenters| {
        consenters.retain(|consenter| *consenter != gone)
    })
    .await;
    network.orderers[2]
        .wait_for_status("follower", "active")
        .await;

    network.orderers[1].kill();
    network.orderers[1].delete_data("");
    quorate_testkit::directory::copy(backup.path(), &ledger).unwrap();
    network.run(1).await;
    network.orderers[1].wait_until_ready().await;
    check_ledgers(&network, &[0, 1, 3], &submissions).await;
}
