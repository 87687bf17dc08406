//! Consenters come and go, one at a time.

use std::fs;

use quorate_fabric::config::ChannelConfig;
use quorate_testkit::folder;

use super::tool::Operator;
use crate::support::client::Load;
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Rules};
use crate::support::until;

/// The addresses of consenters and of orderers for clients, as an orderer has them.
async fn addresses(network: &Network, from: usize) -> (Vec<String>, Vec<String>) {
    let height = network.orderers[from].height().await;
    let chain = network.orderers[from]
        .line()
        .chain(height, &network.admin)
        .await
        .unwrap();
    let number = chain.last().unwrap().last_config().unwrap();
    let block = chain[usize::try_from(number).unwrap()].block();
    let config = ChannelConfig::from_block(&block).unwrap();
    let consenters = &config.raft_metadata().consenters;
    (
        consenters
            .iter()
            .map(|one| format!("{}:{}", one.host, one.port))
            .collect(),
        config
            .orderer_endpoints()
            .into_iter()
            .map(|endpoint| endpoint.address)
            .collect(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_channel_grows_to_five_and_shrinks_to_three_under_load() {
    let mut network = Network::start(5, 3, &Rules::default()).await;
    network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 21);
    load.progress(100).await;
    let operator = Operator::of(&network, 0);

    for newcomer in [3, 4] {
        network.run(newcomer).await;
        let address = operator.address(newcomer).to_owned();
        let added = operator.add(&network, newcomer).await;
        added.well(&["+ /Channel/Orderer/Admins", "Endpoints"]);
        // It has the blocks before it counts, and counts before clients are sent to it.
        let mut rest = added.out.as_str();
        for words in [
            &format!("{address} joined with block"),
            &format!("{address} has "),
            &format!("+ {address}, "),
            "in force on all consenters that stay",
            &format!("{address} orders, with "),
        ] {
            let found = rest.split_once(words);
            (_, rest) = found.unwrap_or_else(|| panic!("no {words:?} in its place: {}", added.out));
        }
        let (consenters, endpoints) = addresses(&network, newcomer).await;
        assert_eq!(consenters.len(), newcomer + 1);
        assert_eq!(endpoints, consenters);
        load.progress(50).await;
        // Again is no change.
        operator
            .add(&network, newcomer)
            .await
            .well(&["the channel is so already", "was in the channel already"]);
    }
    let all = [0, 1, 2, 3, 4];
    network.level(&all).await;

    // First one that follows, then whoever leads; the operator asks an orderer that is going.
    let leader = network.leader(&all).await;
    let follower = (leader + 1) % 5;
    for leaver in [follower, leader] {
        let operator = Operator::of(&network, leaver);
        let address = operator.address(leaver).to_owned();
        operator.remove(leaver).await.well(&[
            &format!("- {address}, "),
            "in force on all consenters that stay",
        ]);
        network.orderers[leaver].becomes("follower", "active").await;
        load.progress(50).await;
        Operator::of(&network, (leaver + 2) % 5)
            .remove(leaver)
            .await
            .refused(&[&format!("{address} is no consenter of channel")]);
    }
    let rest: Vec<usize> = all
        .into_iter()
        .filter(|number| ![leader, follower].contains(number))
        .collect();
    let (consenters, endpoints) = addresses(&network, rest[0]).await;
    assert_eq!(consenters.len(), 3);
    assert_eq!(endpoints, consenters);
    load.progress(50).await;

    let books = load.stop().await;
    // Those that were removed follow, and have the same chain.
    judge(&network, &rest, &books).await;
    network.level(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_is_added_while_a_consenter_is_down() {
    let mut network = Network::start(4, 3, &Rules::default()).await;
    let leader = network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 22);
    load.progress(50).await;
    network.run(3).await;
    let operator = Operator::of(&network, leader);

    // Neither one that is not where the others would look for it, nor one that they would not recognise.
    let (own, other) = (
        network.orderers[3].tls("server.crt"),
        network.next_tls(3).join("server.crt"),
    );
    operator
        .add_as(3, "127.0.0.1:1", &own)
        .await
        .refused(&["at 127.0.0.1:1", "it is not there"]);
    operator
        .add_as(3, operator.address(3), &other)
        .await
        .refused(&["shows another TLS certificate than"]);
    // Nor do several show the others something else at once: each would be lost to them until it is started again.
    let consenters: String = [0, 1]
        .map(|number| {
            format!(
                "      '{}': {{ClientTLSCert: {}, ServerTLSCert: {}}}\n",
                operator.address(number),
                network.orderers[number].tls("server.crt").display(),
                network.next_tls(number).join("server.crt").display()
            )
        })
        .concat();
    let wanted = format!("Orderer:\n  EtcdRaft:\n    Consenters:\n{consenters}");
    fs::write(operator.file("wanted.yaml"), wanted).unwrap();
    operator
        .channel(&["update", "wanted.yaml"])
        .await
        .refused(&[
            operator.address(0),
            operator.address(1),
            "several consenters would change at once",
        ]);

    let away = (leader + 1) % 3;
    network.orderers[away].kill();
    load.progress(20).await;

    // With two of then four the channel would stand still until the third comes back.
    let dead = operator.address(away).to_owned();
    operator.add(&network, 3).await.refused(&[
        "would lose its quorum",
        "2 of then 4 consenters would work",
        "3 are needed",
        &format!("{dead}: "),
    ]);
    // Neither can one that works be removed or given another certificate, by force or not.
    let works = (leader + 2) % 3;
    let present = network.orderers[works].tls("server.crt");
    let present = present.display().to_string();
    let certificate = network.next_tls(works).join("server.crt");
    let certificate = certificate.display().to_string();
    let works = operator.address(works).to_owned();
    for command in [
        &["remove", &works][..],
        &["rotate", &works, "--tls-cert", &certificate],
        // The others call it, too: it matters as much what it shows as a server.
        &[
            "rotate",
            &works,
            "--tls-cert",
            &certificate,
            "--client-tls-cert",
            &present,
        ],
    ] {
        for force in [&[][..], &["--force"]] {
            let command = [&["consenter"], command, force].concat();
            operator
                .channel(&command)
                .await
                .refused(&["would lose its quorum", &dead]);
        }
    }
    assert_eq!(addresses(&network, leader).await.0.len(), 3);
    load.progress(50).await;

    // When it is back there is nothing in the way.
    network.run(away).await;
    network.level(&[0, 1, 2]).await;
    operator.add(&network, 3).await.well(&["orders, with"]);
    load.progress(50).await;
    let books = load.stop().await;
    judge(&network, &[0, 1, 2, 3], &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_orderer_that_others_call_elsewhere_than_clients_comes_and_goes_with_both_addresses() {
    let mut network = Network::start(4, 3, &Rules::default()).await;
    let old = [0, 1, 2];
    let leader = network.leader(&old).await;
    let load = Load::start(&network, &old, 4, 25);
    load.progress(50).await;
    // With a certificate as server of that listener, and another one as client.
    let server = network.next_tls(3);
    let clients = network.orderers[3].serve_apart(&server);
    let client = network.orderers[3].tls("server.crt").display().to_string();
    network.run(3).await;
    let operator = Operator::of(&network, leader);
    let address = format!("localhost:{}", network.orderers[3].cluster);
    let endpoint = format!("localhost:{clients}");
    let certificate = server.join("server.crt");
    let mut options = vec!["--client-tls-cert", &client];

    operator
        .add_with(3, &address, &certificate, &options)
        .await
        .refused(&["it does not serve them there", "--endpoint"]);
    options.extend(["--endpoint", &endpoint]);
    operator
        .add_with(3, &address, &certificate, &options)
        .await
        .well(&["orders, with"]);
    let (consenters, endpoints) = addresses(&network, leader).await;
    assert!(consenters.contains(&address), "{consenters:?}");
    assert!(endpoints.contains(&endpoint), "{endpoints:?}");
    // It counts: with it another one may be away.
    let away = (leader + 1) % 3;
    network.orderers[away].kill();
    load.progress(50).await;
    network.run(away).await;
    network.level(&[0, 1, 2, 3]).await;

    operator
        .channel(&["consenter", "remove", &address, "--wait"])
        .await
        .well(&["in force"]);
    let (consenters, endpoints) = addresses(&network, leader).await;
    assert_eq!(consenters.len(), 3);
    assert_eq!(endpoints, consenters, "its endpoint went with it");
    let books = load.stop().await;
    judge(&network, &old, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `an_orderer_that_others_call_elsewhere_*`"]
async fn orderers_that_others_call_elsewhere_are_told_apart_on_one_host() {
    let mut network = Network::start(5, 3, &Rules::default()).await;
    let old = [0, 1, 2];
    network.leader(&old).await;
    let load = Load::start(&network, &old, 4, 26);
    load.progress(20).await;
    let operator = Operator::of(&network, 0);
    let mut places = Vec::new();
    for newcomer in [3, 4] {
        let server = network.next_tls(newcomer);
        let clients = network.orderers[newcomer].serve_apart(&server);
        network.run(newcomer).await;
        let orderer = &network.orderers[newcomer];
        let client = orderer.tls("server.crt").display().to_string();
        let address = format!("localhost:{}", orderer.cluster);
        let endpoint = format!("localhost:{clients}");
        let options = ["--client-tls-cert", &client, "--endpoint", &endpoint];
        operator
            .add_with(newcomer, &address, &server.join("server.crt"), &options)
            .await
            .well(&["orders, with"]);
        places.push((address, endpoint));
    }

    // The second one gets one certificate for everything. All must work for that, and say so at their own endpoints.
    let [(gone, gone_endpoint), (rotated, endpoint)] = &places[..] else {
        panic!("{places:?}");
    };
    let own = ["server.crt", "server.key"].map(|file| {
        let path = network.orderers[4].tls(file);
        path.display().to_string()
    });
    operator
        .channel(&[
            "consenter",
            "rotate",
            rotated,
            "--tls-cert",
            &own[0],
            "--client-tls-cert",
            &own[0],
            "--wait",
        ])
        .await
        .well(&[
            &format!("{rotated} (asked at {endpoint}): works"),
            &format!("{gone} (asked at {gone_endpoint}): works"),
            "in force on all consenters that stay",
        ]);
    network.orderers[4].stop().await;
    network.orderers[4].set("GENERAL_CLUSTER_SERVERCERTIFICATE", &own[0]);
    network.orderers[4].set("GENERAL_CLUSTER_SERVERPRIVATEKEY", &own[1]);
    network.run(4).await;
    network.orderers[4].becomes("consenter", "active").await;
    load.progress(50).await;
    network.level(&[0, 1, 2, 3, 4]).await;

    // The first one goes, and takes its own endpoint with it.
    operator
        .channel(&["consenter", "remove", gone, "--wait"])
        .await
        .well(&["in force on all consenters that stay"]);
    let (_, endpoints) = addresses(&network, 0).await;
    assert!(endpoints.contains(endpoint), "{endpoints:?}");
    assert!(!endpoints.contains(gone_endpoint), "{endpoints:?}");
    let books = load.stop().await;
    judge(&network, &old, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_needs_signatures_of_two_organisations_follows_until_they_are_there() {
    let mut network = Network::start(4, 3, &Rules::default()).await;
    network.leader(&[0, 1, 2]).await;
    let operator = Operator::of(&network, 0);
    // The second organisation of the orderers is Org1 by another name.
    let org1 = "crypto/peerOrganizations/org1.test";
    operator
        .channel(&[
            "set",
            "--org",
            "orderer/Second",
            "--org-msp-id",
            "SecondMSP",
            "--org-msp-dir",
            &format!("{org1}/msp"),
            "--wait",
        ])
        .await
        .well(&["in force"]);

    network.run(3).await;
    let certificate = network.orderers[3].tls("server.crt");
    let address = operator.address(3);
    let add = async |options: &[&str]| {
        let options = [&["--org", "OrdererOrg"], options].concat();
        operator.add_with(3, address, &certificate, &options).await
    };
    // Nothing is begun that this command could not end.
    add(&[])
        .await
        .refused(&["SecondMSP.admin", "signatures are missing", "--output FILE"]);
    assert_eq!(network.orderers[3].describe().await, None);

    let output = ["--output", "update.pb"];
    add(&output).await.well(&[
        &format!("{address} joined with block"),
        &format!("{address} has "),
        "written to update.pb; signatures are missing",
        "signatures of SecondMSP.admin (",
        "quorate channel sign update.pb ",
        "quorate channel update update.pb SIGNED -c books -o 127.0.0.1:",
        "without --output",
    ]);
    network.orderers[3].becomes("follower", "active").await;
    assert_eq!(addresses(&network, 0).await.0.len(), 3);
    // Again does no harm, least of all to signatures that are there.
    add(&output)
        .await
        .refused(&["was in the channel already", "update.pb is there already"]);

    operator
        .run(&[
            "channel",
            "sign",
            "update.pb",
            "--msp-id",
            "SecondMSP",
            "--msp-dir",
            &format!("{org1}/users/Admin@org1.test/msp"),
            "--output",
            "second.pb",
        ])
        .await
        .well(&["written to second.pb"]);
    operator
        .channel(&["update", "update.pb", "second.pb", "--wait"])
        .await
        .well(&["in force on all consenters that stay"]);

    // The endpoint is the business of one organisation.
    add(&[])
        .await
        .well(&["was in the channel already", "orders, with", "in force"]);
    let (consenters, endpoints) = addresses(&network, 3).await;
    assert_eq!(consenters.len(), 4);
    assert_eq!(endpoints, consenters);
}

/// As somebody leaves it who was interrupted right after the request to join.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_a_join_block_only_joins_when_it_starts() {
    let mut network = Network::start(3, 1, &Rules::default()).await;
    network.leader(&[0]).await;
    for newcomer in [1, 2] {
        let ledger = network.orderers[newcomer].data("ledger");
        let joins = ledger.join("pendingops/join");
        fs::create_dir_all(&joins).unwrap();
        fs::write(joins.join(format!("{CHANNEL}.join")), &network.genesis).unwrap();
        if newcomer == 2 {
            fs::create_dir_all(ledger.join("chains").join(CHANNEL)).unwrap();
        }
        network.run(newcomer).await;
        network.orderers[newcomer]
            .becomes("follower", "active")
            .await;
        // Nobody asks it for anything, and whoever watches over it sees that it has arrived.
        network.orderers[newcomer].shows(2, 1).await;
    }
    network.level(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `who_has_a_join_block_only_*`"]
async fn who_has_the_first_blocks_only_goes_on_with_the_orderers_of_its_join_block() {
    let mut network = Network::start(4, 1, &Rules::default()).await;
    network.leader(&[0]).await;
    // The ledger of somebody who was interrupted after the first block.
    network.orderers[0].stop().await;
    let ledger = network.orderers[3].data("ledger");
    folder::copy(&network.orderers[0].data("ledger"), &ledger).unwrap();
    network.run(0).await;
    network.leader(&[0]).await;

    // Whom the first block names is gone since.
    let operator = Operator::of(&network, 0);
    for newcomer in [1, 2] {
        network.run(newcomer).await;
        operator
            .add(&network, newcomer)
            .await
            .well(&["orders, with"]);
    }
    let operator = Operator::of(&network, 1);
    operator.remove(0).await.well(&["in force"]);
    network.orderers[0].kill();
    operator
        .channel(&["fetch", "config", "newest.block"])
        .await
        .well(&[]);
    let joins = ledger.join("pendingops/join");
    fs::create_dir_all(&joins).unwrap();
    fs::copy(
        operator.file("newest.block"),
        joins.join(format!("{CHANNEL}.join")),
    )
    .unwrap();

    network.run(3).await;
    network.orderers[3].becomes("follower", "active").await;
    network.level(&[1, 2, 3]).await;
    operator.add(&network, 3).await.well(&["orders, with"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `who_knows_no_consenter_any_more_*`"]
async fn a_consenter_that_was_removed_while_it_was_down_comes_back_and_is_added_again() {
    let mut network = Network::start(4, 4, &Rules::default()).await;
    let all = [0, 1, 2, 3];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 23);
    load.progress(50).await;
    let operator = Operator::of(&network, leader);
    let away = (leader + 1) % 4;
    network.orderers[away].kill();
    load.progress(20).await;

    operator
        .remove(away)
        .await
        .well(&["in force on all consenters that stay"]);
    load.progress(100).await;
    // It does not know, and finds out from the blocks of others.
    network.run(away).await;
    network.orderers[away].becomes("follower", "active").await;
    // Scripts look for these lines, in this order.
    let log = network.orderers[away].log();
    let mut rest = log.as_str();
    for line in [
        "Detected our own eviction from the channel in block [",
        "Periodic check is stopping. channel=",
        "Pulled all blocks up to eviction block. channel=",
    ] {
        let found = rest.split_once(line);
        rest = found
            .unwrap_or_else(|| panic!("`{line}` is missing: {log}"))
            .1;
    }
    load.progress(50).await;

    operator
        .add(&network, away)
        .await
        .well(&["was in the channel already", "orders, with"]);
    // It counts again: with it another one may be away.
    let other = (leader + 2) % 4;
    network.orderers[other].kill();
    load.progress(50).await;
    network.run(other).await;

    // Removed and added again while it is down, it goes on as the new consenter that it is.
    network.level(&all).await;
    network.orderers[away].kill();
    operator.remove(away).await.well(&["in force"]);
    load.progress(20).await;
    let certificate = network.orderers[away].tls("server.crt");
    let certificate = certificate.display().to_string();
    let address = operator.address(away).to_owned();
    operator
        .channel(&[
            "consenter",
            "add",
            &address,
            "--tls-cert",
            &certificate,
            "--wait",
        ])
        .await
        .well(&["in force", "quorate channel join"]);
    load.progress(20).await;
    network.run(away).await;
    network.orderers[away].becomes("consenter", "active").await;
    load.progress(50).await;
    network.level(&all).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_knows_no_consenter_any_more_is_told_of_its_removal_by_a_former_one() {
    let mut network = Network::start(4, 3, &Rules::default()).await;
    let leader = network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 26);
    load.progress(50).await;
    let books = load.stop().await;
    let (away, newcomer) = ((leader + 1) % 3, 3);
    let former = [leader, (leader + 2) % 3];
    network.orderers[away].kill();
    let operator = Operator::of(&network, leader);
    operator.remove(away).await.well(&["in force"]);
    network.run(newcomer).await;
    operator
        .add(&network, newcomer)
        .await
        .well(&["orders, with"]);
    let operator = Operator::of(&network, newcomer);
    for leaver in former {
        operator.remove(leaver).await.well(&["in force"]);
        network.orderers[leaver].becomes("follower", "active").await;
    }

    // Clients get nothing there, though they belong to the orderers' organisation.
    let [told_by, other] = former;
    Operator::of(&network, told_by)
        .channel(&["fetch", "newest", "none.block"])
        .await
        .refused(&["NOT_FOUND"]);
    // One of them is enough, also if it has only the channel to tell it whose TLS certificates are good.
    network.orderers[other].kill();
    network.orderers[told_by].stop().await;
    network.orderers[told_by].set("GENERAL_TLS_CLIENTAUTHREQUIRED", "true");
    network.run(told_by).await;
    network.orderers[away].set("CONSENSUS_EVICTIONSUSPICION", "2s");
    network.run(away).await;
    network.orderers[away].becomes("follower", "active").await;
    network.level(&[away, newcomer]).await;

    // It has learnt who orders now, and needs the former one no more.
    network.orderers[told_by].kill();
    operator
        .channel(&["set", "--batch-timeout", "80ms", "--wait"])
        .await
        .well(&["in force"]);
    network.level(&[away, newcomer]).await;
    judge(&network, &[newcomer], &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_done_to_one_channel_does_not_disturb_another() {
    const OTHER: &str = "other";
    let network = Network::start(3, 3, &Rules::stable_leader()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    // A second channel of the same orderers, from the same profile.
    let operator = Operator::of(&network, 0);
    operator
        .run(&[
            "channel",
            "genesis",
            "--profile",
            "Books",
            "-c",
            OTHER,
            "--output-block",
            "other.block",
        ])
        .await
        .well(&["genesis block of channel other"]);
    let genesis = fs::read(operator.file("other.block")).unwrap();
    for orderer in &network.orderers {
        orderer.participation().join(&genesis).await.unwrap();
    }
    let leader = network.leader_in(OTHER, &all).await;
    let load = Load::start(&network, &all, 4, 24);
    load.progress(50).await;
    let changes = async || {
        let mut changes = Vec::new();
        for orderer in &network.orderers {
            changes.push(orderer.leader_changes(CHANNEL).await.unwrap());
        }
        changes
    };
    let before = changes().await;

    // Out of the other channel goes its leader, and comes again.
    let operator = Operator::of(&network, (leader + 1) % 3).on(OTHER);
    let is = async |relation: &str| {
        let orderer = &network.orderers[leader];
        orderer.becomes_in(OTHER, relation, "active").await;
    };
    operator.remove(leader).await.well(&["in force"]);
    is("follower").await;
    load.progress(50).await;
    operator.add(&network, leader).await.well(&["orders, with"]);
    is("consenter").await;
    operator
        .channel(&["set", "--batch-timeout", "80ms", "--wait"])
        .await
        .well(&["in force"]);
    load.progress(50).await;
    // And it leaves for good, with what it had.
    operator.remove(leader).await.well(&["in force"]);
    is("follower").await;
    network.orderers[leader]
        .participation()
        .remove(OTHER)
        .await
        .unwrap();
    load.progress(50).await;

    assert_eq!(changes().await, before, "leaders changed in {CHANNEL}");
    for orderer in &network.orderers {
        let described = orderer.describe().await.unwrap();
        assert_eq!(described.consensus_relation, "consenter");
    }
    let books = load.stop().await;
    judge(&network, &all, &books).await;
    // Out of all channels at once. It has left one of them already.
    let both = format!("{OTHER},{CHANNEL}");
    let operator = Operator::of(&network, (leader + 1) % 3).on(&both);
    operator.remove(leader).await.refused(&[
        "is no consenter of channel other",
        "done in 1 of 2 channels, and not in other",
    ]);
    network.orderers[leader].becomes("follower", "active").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_nothing_is_changed_and_it_is_said_why() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    network.leader(&[0, 1, 2]).await;
    let operator = Operator::of(&network, 0);
    for away in [1, 2] {
        network.orderers[away].kill();
    }
    let once = Operator::of(&network, 0).without_retries();
    // It takes a while until the last one knows that it is alone.
    until("the last one has no leader", async || {
        let ended = once.remove(1).await;
        assert_eq!(ended.code, 1, "{}{}", ended.out, ended.err);
        ended
            .err
            .contains("a channel without a leader cannot be changed")
            .then_some(())
    })
    .await;
    network.run(1).await;
    network.leader(&[0, 1]).await;
    operator.remove(2).await.well(&["in force"]);
}
