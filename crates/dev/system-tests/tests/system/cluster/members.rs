//! Membership changes: adding and removing consenters, and leaving and rejoining a channel.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use prost::Message as _;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::ConfigGroup;
use quorate_fabric::proto::etcdraft::Consenter;
use quorate_fabric::proto::msp::{FabricMspConfig, MspConfig};
use quorate_fabric::proto::orderer::BatchTimeout;
use quorate_orderer_admin::crypto_material;
use quorate_testkit::poll::until;

use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_ledgers, check_load};
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::{edit_raft, orderer_group, update};

/// Changes the consenter set and waits until the orderers in `on` have applied the update.
async fn change(
    network: &Network,
    through: usize,
    on: &[usize],
    change: impl Fn(&mut Vec<Consenter>),
) {
    change_with(network, through, on, change, |_| ()).await;
}

/// Adds a consenter, like [`change`].
pub(crate) async fn add(network: &Network, through: usize, on: &[usize], new: &Consenter) {
    change(network, through, on, |all| all.push(new.clone())).await;
}

/// Removes a consenter, like [`change`].
pub(crate) async fn remove(network: &Network, through: usize, on: &[usize], old: &Consenter) {
    let others = |all: &mut Vec<Consenter>| all.retain(|consenter| consenter != old);
    change(network, through, on, others).await;
}

/// Like [`change`], but `also` makes further changes to the `Orderer` group.
async fn change_with(
    network: &Network,
    through: usize,
    on: &[usize],
    change: impl Fn(&mut Vec<Consenter>),
    also: impl Fn(&mut ConfigGroup),
) {
    let current = ChannelConfig::from_block(&network.latest_config(through).await).unwrap();
    let mut expected = current.proto().clone();
    also(orderer_group(&mut expected));
    edit_raft(&mut expected, |metadata| change(&mut metadata.consenters));
    // Retrying is safe: a rejected update changes nothing, and there is only one administrator.
    let goal = current.sequence() + 1;
    let is_applied = async |number: usize| {
        let config = ChannelConfig::from_block(&network.latest_config(number).await);
        config.unwrap().sequence() >= goal
    };
    let mut rejected = None;
    until("the update is ordered", async || {
        let client = network.orderers[through].client();
        let response = client.submit(update(CHANNEL, &current, &expected, &network.admin)).await;
        if let Err(reason) = response
            && rejected.as_ref() != Some(&reason)
        {
            println!("update rejected: {reason}");
            rejected = Some(reason);
        }
        is_applied(through).await
    })
    .await;
    for number in on {
        until("the update is applied", async || is_applied(*number).await).await;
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
    crypto_material::generate(other, SystemTime::now().into()).unwrap().write(crypto).unwrap();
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
    let mut network = Network::start_with(4, 3, &SETTINGS, certify_elsewhere).await;
    let members = [0, 1, 2];
    let load = Load::start(&network, &members, 4, 7);
    load.wait_for_progress(100).await;

    // One update adds the fourth consenter and its TLS CA. The new orderer joins with that block.
    let joiner = network.orderers[3].as_consenter();
    let ca = network.path().join("crypto").join(ELSEWHERE).join("ca.crt");
    let ca = fs::read(ca).unwrap();
    let add_joiner = |consenters: &mut Vec<Consenter>| consenters.push(joiner.clone());
    let add_ca = |orderers: &mut ConfigGroup| trust(orderers, &ca);
    change_with(&network, 0, &members, add_joiner, add_ca).await;
    network.run_and_join_latest(3, 0).await;
    network.orderers[3].wait_until_consenter().await;
    load.wait_for_progress(100).await;
    network.wait_for_sync(&[0, 1, 2, 3]).await;

    // With four consenters, any one of the original three may be down.
    for away in [0, 1] {
        load.assert_progress_without(&mut network, away, 50).await;
        network.wait_for_sync(&[0, 1, 2, 3]).await;
    }

    check_load(&network, &[0, 1, 2, 3], load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_leader_follows_and_can_be_re_added() {
    let network = Network::start(4, 4, &SETTINGS).await;
    let all = [0, 1, 2, 3];
    let load = Load::start(&network, &all, 4, 8);
    load.wait_for_progress(100).await;

    // The leader is removed, and follows the channel from then on.
    let removed = network.leader(&[0, 1, 2, 3]).await;
    let rest: Vec<usize> = (0..4).filter(|number| *number != removed).collect();
    let gone = network.orderers[removed].as_consenter();
    remove(&network, rest[0], &rest, &gone).await;
    network.orderers[removed].wait_until_follower().await;
    // Scripts expect these lines in this order.
    let stopped = format!("Raft node stopped channel={CHANNEL}");
    let follows = "Created and started a follower.Chain for channel";
    until("the removed leader logs that it is a follower", async || {
        let log = network.orderers[removed].log();
        count_pairs(&log, &stopped, follows) == 1
    })
    .await;
    load.wait_for_progress(100).await;
    network.wait_for_sync(&[0, 1, 2, 3]).await;

    // When added again, the orderer becomes a consenter without a join request.
    add(&network, rest[0], &rest, &gone).await;
    network.orderers[removed].wait_until_consenter().await;
    load.wait_for_progress(100).await;
    check_load(&network, &[0, 1, 2, 3], load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `removed_leader_follows_and_can_be_re_added`"]
async fn orderer_leaves_and_rejoins() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let leader = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 9);
    load.wait_for_progress(150).await;

    // A follower leaves and joins with the first block, while the others have compacted their logs.
    let target = (leader + 1) % 3;
    network.orderers[target].leave(CHANNEL).await;
    // Scripts expect the channel to be gone immediately.
    assert!(network.orderers[target].describe().await.is_none());
    load.compact_logs().await;

    network.orderers[target].join(&network.genesis).await;
    network.wait_for_sync(&ALL).await;
    network.orderers[target].wait_until_consenter().await;
    load.wait_for_progress(50).await;

    // One loses everything and joins with the first block.
    network.orderers[target].wipe();
    network.run_and_join(target).await;
    load.wait_for_progress(50).await;
    network.wait_for_sync(&ALL).await;
    // The next election needs its vote. It can have all blocks before it votes again.
    network.orderers[target].wait_until_ready().await;

    // The leader leaves and joins with the first block.
    let leader = network.leader(&ALL).await;
    network.orderers[leader].leave(CHANNEL).await;
    load.wait_for_progress(50).await;
    network.orderers[leader].join(&network.genesis).await;
    network.wait_for_sync(&ALL).await;
    network.orderers[leader].wait_until_consenter().await;
    load.wait_for_progress(50).await;

    check_load(&network, &ALL, load).await;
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
#[ignore = "full tier: a variant of `removed_leader_follows_and_can_be_re_added`"]
async fn re_added_consenter_learns_its_new_id() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let target = network.orderers[0].as_consenter();
    network.orderers[0].kill();
    network.leader(&[1, 2]).await;
    let rest = [1, 2];
    remove(&network, 1, &rest, &target).await;
    add(&network, 1, &rest, &target).await;

    // The orderer receives messages for its new id and adopts it after the fifth halt. Scripts
    // count the halts.
    network.run(0).await;
    until("it has halted and followed five times", async || {
        let halted =
            "Received msg to 4, my ID is probably wrong due to out of date, cowardly halting";
        let follows = "Created and started a follower.Chain for channel";
        count_pairs(&network.orderers[0].log(), halted, follows) == 5
    })
    .await;
    network.wait_for_sync(&[0, 1, 2]).await;
    network.orderers[0].wait_until_consenter().await;
}

/// The new certificate is added as a second consenter at the same address, and the old consenter is
/// removed after the restart. Orderers that start in between must not confuse the two, because a
/// message for the old consenter would halt the orderer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `certificates_rotate_under_load`"]
async fn certificate_rotates_by_add_then_remove() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let load = Load::start(&network, &ALL, 4, 12);
    load.wait_for_progress(50).await;

    let old = network.orderers[0].as_consenter();
    let tls = network.next_tls(0);
    let certificate = fs::read(tls.join("server.crt")).unwrap();
    let new = Consenter {
        client_tls_cert: certificate.clone(),
        server_tls_cert: certificate,
        ..old.clone()
    };
    add(&network, 1, &ALL, &new).await;
    // Make the previous configuration list both consenters too.
    let timeout = BatchTimeout { timeout: "60ms".to_owned() };
    let set_timeout = |orderer: &mut ConfigGroup| {
        orderer.values.get_mut("BatchTimeout").unwrap().value = timeout.encode_to_vec();
    };
    change_with(&network, 1, &ALL, |_| (), set_timeout).await;
    network.restart_with_certificate(0, &tls).await;
    load.wait_for_progress(50).await;

    // Every possible leader now starts with two consenters at one address.
    network.kill_all(&[1, 2]);
    network.run_all(&[1, 2]).await;
    load.wait_for_progress(50).await;

    remove(&network, 1, &ALL, &old).await;
    // The orderer votes with its new certificate.
    let leader = network.leader(&ALL).await;
    load.assert_progress_without(&mut network, leader, 50).await;
    for orderer in &network.orderers {
        orderer.wait_until_consenter().await;
    }
    check_load(&network, &ALL, load).await;
    for orderer in &network.orderers {
        let log = orderer.all_logs();
        assert!(!log.contains("cowardly halting"), "{log}");
    }
}

/// The recovering orderer knows two other consenters. One has been removed and will never report
/// its term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for a fixed interval of 10 s"]
async fn recovering_consenter_discovers_missed_removal() {
    let mut network = Network::start(4, 3, &SETTINGS).await;
    let load = Load::start(&network, &[0], 4, 18);
    load.wait_for_progress(20).await;
    let submissions = load.stop().await;
    let ledger = network.orderers[1].data("ledger");
    let backup = tempfile::tempdir().unwrap();
    network.wait_for_sync(&[0, 1, 2]).await;
    quorate_testkit::directory::copy(&ledger, backup.path()).unwrap();

    // Two others are needed to elect a leader for it.
    add(&network, 0, &[0, 1, 2], &network.orderers[3].as_consenter()).await;
    network.run_and_join_latest(3, 0).await;
    network.orderers[3].wait_until_consenter().await;
    let gone = network.orderers[2].as_consenter();
    remove(&network, 0, &[0, 1, 3], &gone).await;
    network.orderers[2].wait_until_follower().await;

    network.orderers[1].wipe();
    quorate_testkit::directory::copy(backup.path(), &ledger).unwrap();
    network.run(1).await;
    network.orderers[1].wait_until_ready().await;
    check_ledgers(&network, &[0, 1, 3], &submissions).await;
}
