//! Orderers that come and go by configuration, and orderers that leave the channel and come again.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use prost::Message as _;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::crypto_material;
use quorate_fabric::proto::common::{Block, Config, ConfigGroup};
use quorate_fabric::proto::etcdraft::{ConfigMetadata, Consenter};
use quorate_fabric::proto::msp::{FabricMspConfig, MspConfig};
use quorate_fabric::proto::orderer::{BatchTimeout, ConsensusType};

use crate::support::client::{Load, update};
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Orderer, Rules};
use crate::support::until;

/// The block whose configuration is in force, as an orderer has it.
pub(crate) async fn latest_config(network: &Network, from: usize) -> Block {
    let height = network.orderers[from].height().await;
    let line = network.orderers[from].line();
    let chain = line.chain(height, &network.admin).await.unwrap();
    let number = chain.last().unwrap().last_config().unwrap();
    chain[usize::try_from(number).unwrap()].block()
}

/// An orderer as the configuration names it.
pub(crate) fn as_consenter(orderer: &Orderer) -> Consenter {
    let certificate = fs::read(orderer.tls("server.crt")).unwrap();
    Consenter {
        host: "127.0.0.1".to_owned(),
        port: orderer.cluster.into(),
        client_tls_cert: certificate.clone(),
        server_tls_cert: certificate,
    }
}

/// Changes the consenters of the channel, and waits until the change is in force on these.
pub(crate) async fn change(
    network: &Network,
    through: usize,
    on: &[usize],
    change: impl Fn(&mut Vec<Consenter>),
) {
    change_with(network, through, on, change, |_| ()).await;
}

/// The same, with something else in the configuration of the orderers.
async fn change_with(
    network: &Network,
    through: usize,
    on: &[usize],
    change: impl Fn(&mut Vec<Consenter>),
    also: impl Fn(&mut ConfigGroup),
) {
    let current = ChannelConfig::from_block(&latest_config(network, through).await).unwrap();
    let mut wanted: Config = current.proto().clone();
    let orderer = wanted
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
    // A refusal changes nothing, so asking again is safe here: there is one administrator.
    let goal = current.sequence() + 1;
    let mut refused = None;
    until("the update is ordered", async || {
        let line = network.orderers[through].line();
        let answer = line.submit(update(&current, &wanted, &network.admin)).await;
        if let Err(reason) = answer
            && refused.as_ref() != Some(&reason)
        {
            println!("update refused: {reason}");
            refused = Some(reason);
        }
        let now = ChannelConfig::from_block(&latest_config(network, through).await).unwrap();
        (now.sequence() >= goal).then_some(())
    })
    .await;
    for number in on {
        until("the update is in force", async || {
            let now = ChannelConfig::from_block(&latest_config(network, *number).await).unwrap();
            (now.sequence() >= goal).then_some(())
        })
        .await;
    }
}

/// Where another authority's TLS certificate for orderer 3 is.
const ELSEWHERE: &str = "ordererOrganizations/other.test/orderers/orderer3.other.test/tls";

/// Gives orderer 3 a TLS certificate of an authority that clients know, and the channel does not.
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
    let authorities = [&known, &elsewhere.join("ca.crt")].map(|file| fs::read(file).unwrap());
    fs::write(known, authorities.concat()).unwrap();
}

/// Adds a TLS authority to the orderers' organisation.
fn trust(orderers: &mut ConfigGroup, authority: &[u8]) {
    let organisation = orderers.groups.get_mut("OrdererOrg").unwrap();
    let value = organisation.values.get_mut("MSP").unwrap();
    let mut msp = MspConfig::decode(value.value.as_slice()).unwrap();
    let mut definition = FabricMspConfig::decode(msp.config.as_slice()).unwrap();
    definition.tls_root_certs.push(authority.to_vec());
    msp.config = definition.encode_to_vec();
    value.value = msp.encode_to_vec();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consenter_is_added_and_counts() {
    let mut network = Network::start_with(4, 3, &Rules::default(), certify_elsewhere).await;
    let members = [0, 1, 2];
    network.leader(&members).await;
    let load = Load::start(&network, &members, 4, 7);
    load.progress(100).await;

    // A fourth one, told by the block that names it. The same block names the authority of its certificate, and the
    // others trust that from then on.
    let newcomer = as_consenter(&network.orderers[3]);
    let authority = network.path().join("crypto").join(ELSEWHERE).join("ca.crt");
    let authority = fs::read(authority).unwrap();
    change_with(
        &network,
        0,
        &members,
        |consenters| consenters.push(newcomer.clone()),
        |orderers| trust(orderers, &authority),
    )
    .await;
    let latest = latest_config(&network, 0).await.encode_to_vec();
    network.run(3).await;
    network.orderers[3].join(&latest).await;
    network.orderers[3].becomes("consenter", "active").await;
    load.progress(100).await;
    network.level(&[0, 1, 2, 3]).await;

    // With it two of the old ones may be away, one after the other.
    for away in [0, 1] {
        network.orderers[away].kill();
        load.progress(50).await;
        network.run(away).await;
        network.level(&[0, 1, 2, 3]).await;
    }

    let books = load.stop().await;
    judge(&network, &[0, 1, 2, 3], &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_leader_follows_and_comes_back() {
    let network = Network::start(4, 4, &Rules::default()).await;
    let all = [0, 1, 2, 3];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 8);
    load.progress(100).await;

    // The leader is removed, and follows the channel from then on.
    let removed = network.leader(&[0, 1, 2, 3]).await;
    let rest: Vec<usize> = (0..4).filter(|number| *number != removed).collect();
    let gone = as_consenter(&network.orderers[removed]);
    change(&network, rest[0], &rest, |consenters| {
        consenters.retain(|consenter| consenter.port != gone.port);
    })
    .await;
    network.orderers[removed]
        .becomes("follower", "active")
        .await;
    // In this order scripts look for it.
    let (stopped, follows) = (
        format!("Raft node stopped channel={CHANNEL}"),
        "Created and started a follower.Chain for channel",
    );
    until("it says so", async || {
        let log = network.orderers[removed].log();
        (rounds(&log, &stopped, follows) == 1).then_some(())
    })
    .await;
    load.progress(100).await;
    network.level(&[0, 1, 2, 3]).await;

    // It comes back, without anybody's join.
    change(&network, rest[0], &rest, |consenters| {
        consenters.push(gone.clone())
    })
    .await;
    network.orderers[removed]
        .becomes("consenter", "active")
        .await;
    load.progress(100).await;
    let books = load.stop().await;
    judge(&network, &[0, 1, 2, 3], &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_orderer_leaves_the_channel_and_joins_again() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 9);
    load.progress(150).await;

    // A follower leaves and joins with the first block, while the others have compacted their logs.
    let one = (leader + 1) % 3;
    network.orderers[one]
        .participation()
        .remove(CHANNEL)
        .await
        .unwrap();
    // Scripts look at once.
    assert!(network.orderers[one].describe().await.is_none());
    load.compact_logs().await;
    let genesis = network.genesis.clone();
    network.orderers[one].join(&genesis).await;
    network.level(&all).await;
    network.orderers[one].becomes("consenter", "active").await;
    load.progress(50).await;

    // One loses everything and joins with the first block.
    network.orderers[one].kill();
    network.orderers[one].lose("");
    network.run(one).await;
    network.orderers[one].join(&genesis).await;
    load.progress(50).await;
    network.level(&all).await;
    // The next election needs its vote. It can have all blocks before it votes again.
    network.orderers[one].takes_clients().await;

    // The leader leaves and joins with the first block.
    let leader = network.leader(&all).await;
    network.orderers[leader]
        .participation()
        .remove(CHANNEL)
        .await
        .unwrap();
    load.progress(50).await;
    network.orderers[leader].join(&genesis).await;
    network.level(&all).await;
    network.orderers[leader]
        .becomes("consenter", "active")
        .await;
    load.progress(50).await;

    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// How often somebody who watches for one text and then for the other finds both.
fn rounds(log: &str, first: &str, second: &str) -> usize {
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
async fn a_consenter_that_was_added_anew_while_away_learns_its_new_id() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    network.leader(&[0, 1, 2]).await;
    let one = as_consenter(&network.orderers[0]);
    network.orderers[0].kill();
    network.leader(&[1, 2]).await;
    let rest = [1, 2];
    change(&network, 1, &rest, |consenters| {
        consenters.retain(|consenter| consenter.port != one.port);
    })
    .await;
    change(&network, 1, &rest, |consenters| {
        consenters.push(one.clone())
    })
    .await;

    // It is called by its new id and believes it at the fifth time. Scripts count.
    network.run(0).await;
    until("it has halted and followed five times", async || {
        let halted =
            "Received msg to 4, my ID is probably wrong due to out of date, cowardly halting";
        let follows = "Created and started a follower.Chain for channel";
        (rounds(&network.orderers[0].log(), halted, follows) == 5).then_some(())
    })
    .await;
    network.level(&[0, 1, 2]).await;
    network.orderers[0].becomes("consenter", "active").await;
}

/// The new certificate comes as another consenter at the same address, and the old one goes when the orderer runs under the
/// new one. Whoever starts meanwhile must not take one for the other: what is for the old one would halt the orderer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_exchanged_in_two_steps() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 12);
    load.progress(50).await;

    let old = as_consenter(&network.orderers[0]);
    let tls = network.next_tls(0);
    let certificate = fs::read(tls.join("server.crt")).unwrap();
    let new = Consenter {
        client_tls_cert: certificate.clone(),
        server_tls_cert: certificate,
        ..old.clone()
    };
    change(&network, 1, &all, |consenters| consenters.push(new.clone())).await;
    // The configuration before the present one names both, too.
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
    load.progress(50).await;

    // Whoever leads from now on has found two consenters at one address when it started.
    for number in [1, 2] {
        network.orderers[number].kill();
    }
    for number in [1, 2] {
        network.run(number).await;
    }
    load.progress(50).await;

    change(&network, 1, &all, |consenters| {
        consenters.retain(|consenter| *consenter != old);
    })
    .await;
    // Its vote counts under the new one.
    let leader = network.leader(&all).await;
    network.orderers[leader].kill();
    load.progress(50).await;
    network.run(leader).await;
    for orderer in &network.orderers {
        orderer.becomes("consenter", "active").await;
    }
    let books = load.stop().await;
    judge(&network, &all, &books).await;
    for orderer in &network.orderers {
        let log = orderer.all_logs();
        assert!(!log.contains("cowardly halting"), "{log}");
    }
}

/// Of the two others that it knows one has gone, and will never say which term it is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for a fixed 10 s interval; `disk` covers a lost log"]
async fn who_has_lost_its_log_and_missed_a_removal_finds_out_whom_to_ask() {
    let mut network = Network::start(4, 3, &Rules::default()).await;
    network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &[0], 4, 18);
    load.progress(20).await;
    let books = load.stop().await;
    let (ledger, backup) = (
        network.orderers[1].data("ledger"),
        tempfile::tempdir().unwrap(),
    );
    network.level(&[0, 1, 2]).await;
    quorate_testkit::folder::copy(&ledger, backup.path()).unwrap();

    // Two others are needed to elect a leader for it.
    change(&network, 0, &[0, 1, 2], |consenters| {
        consenters.push(as_consenter(&network.orderers[3]))
    })
    .await;
    network.run(3).await;
    network.orderers[3]
        .join(&latest_config(&network, 0).await.encode_to_vec())
        .await;
    network.orderers[3].becomes("consenter", "active").await;
    let gone = as_consenter(&network.orderers[2]);
    change(&network, 0, &[0, 1, 3], |consenters| {
        consenters.retain(|consenter| *consenter != gone)
    })
    .await;
    network.orderers[2].becomes("follower", "active").await;

    network.orderers[1].kill();
    network.orderers[1].lose("");
    quorate_testkit::folder::copy(backup.path(), &ledger).unwrap();
    network.run(1).await;
    network.orderers[1].takes_clients().await;
    judge(&network, &[0, 1, 3], &books).await;
}
