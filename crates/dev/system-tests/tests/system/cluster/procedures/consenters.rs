//! Adding and removing consenters, one at a time.

use std::fs;

use quorate_fabric::config::ChannelConfig;
use quorate_testkit::directory;
use quorate_testkit::poll::until;

use super::tool::{ORG1_ADMIN, Operator};
use crate::cluster::support::{
    ALL, Load, Network, SETTINGS, STABLE_LEADER, check_ledgers, check_load,
};
use crate::orderer_harness::{CHANNEL, contains_in_order};

/// Returns the consenter addresses and the client endpoints in an orderer's configuration.
async fn addresses(network: &Network, from: usize) -> (Vec<String>, Vec<String>) {
    let config = ChannelConfig::from_block(&network.latest_config(from).await).unwrap();
    let consenters = config.raft_metadata().consenters.iter();
    let consenters = consenters.map(|consenter| format!("{}:{}", consenter.host, consenter.port));
    let endpoints = config.orderer_endpoints().into_iter();
    let endpoints = endpoints.map(|endpoint| endpoint.address);
    (consenters.collect(), endpoints.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: makes many membership changes under load"]
async fn channel_grows_and_shrinks_under_load() {
    let mut network = Network::start(5, 3, &SETTINGS).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 21);
    load.wait_for_progress(100).await;
    let operator = Operator::new(&network, 0);

    for joiner in [3, 4] {
        network.run(joiner).await;
        let address = operator.address(joiner).to_owned();
        let added = operator.add(&network, joiner).await;
        added.assert_success(&["+ /Channel/Orderer/Admins", "Endpoints"]);
        // The orderer replicates the blocks, then becomes a consenter, then is published to
        // clients.
        let steps: [&str; 5] = [
            &format!("{address} joined with block"),
            &format!("{address} has "),
            &format!("+ {address}, "),
            "in effect on all remaining consenters",
            &format!("{address} is an active consenter with "),
        ];
        assert!(contains_in_order(&added.out, &steps), "{}", added.out);
        let (consenters, endpoints) = addresses(&network, joiner).await;
        assert_eq!(consenters.len(), joiner + 1);
        assert_eq!(endpoints, consenters);
        load.wait_for_progress(50).await;
        // The command is idempotent.
        operator.add(&network, joiner).await.assert_success(&[
            "the channel already has this configuration",
            "has already joined the channel",
        ]);
    }
    let all = [0, 1, 2, 3, 4];
    network.wait_for_sync(&all).await;

    // Remove a follower, then the leader, each through the orderer being removed.
    let leader = network.leader(&all).await;
    let follower = (leader + 1) % 5;
    for leaver in [follower, leader] {
        let operator = Operator::new(&network, leaver);
        let address = operator.address(leaver).to_owned();
        operator
            .remove(leaver)
            .await
            .assert_success(&[&format!("- {address}, "), "in effect on all remaining consenters"]);
        network.orderers[leaver].wait_until_follower().await;
        load.wait_for_progress(50).await;
        Operator::new(&network, (leaver + 2) % 5)
            .remove(leaver)
            .await
            .assert_failure(&[&format!("{address} is not a consenter of channel")]);
    }
    let rest: Vec<usize> =
        all.into_iter().filter(|number| ![leader, follower].contains(number)).collect();
    let (consenters, endpoints) = addresses(&network, rest[0]).await;
    assert_eq!(consenters.len(), 3);
    assert_eq!(endpoints, consenters);
    load.wait_for_progress(50).await;

    // Those that were removed follow, and have the same chain.
    check_load(&network, &rest, load).await;
    network.wait_for_sync(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_membership_changes_are_rejected() {
    let mut network = Network::start(4, 3, &SETTINGS).await;
    let leader = network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 22);
    load.wait_for_progress(50).await;
    network.run(3).await;
    let operator = Operator::new(&network, leader);

    // A wrong address or a wrong certificate is rejected.
    let own = network.orderers[3].tls("server.crt");
    let other = network.next_tls(3).join("server.crt");
    operator
        .add_with(3, "127.0.0.1:1", &own, &[])
        .await
        .assert_failure(&["cannot reach the new orderer at its cluster address 127.0.0.1:1"]);
    operator
        .add_with(3, operator.address(3), &other, &[])
        .await
        .assert_failure(&["the TLS certificate of the orderer at", "differs from"]);
    // Changing several server certificates at once is rejected: each orderer would be unreachable
    // until restarted.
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
    let expected = format!("Orderer:\n  EtcdRaft:\n    Consenters:\n{consenters}");
    fs::write(operator.file("wanted.yaml"), expected).unwrap();
    operator.channel(&["update", "wanted.yaml"]).await.assert_failure(&[
        operator.address(0),
        operator.address(1),
        "changes several consenters at once",
    ]);

    let away = (leader + 1) % 3;
    network.orderers[away].kill();
    load.wait_for_progress(20).await;

    // With two of four consenters healthy, the channel would have no quorum.
    let dead = operator.address(away).to_owned();
    operator.add(&network, 3).await.assert_failure(&[
        "would lose its quorum",
        "only 2 of 4 consenters would be healthy",
        "a quorum needs 3",
        &format!("{dead}: "),
    ]);
    // A healthy consenter cannot be removed or rotated either, even with `--force`.
    let healthy = (leader + 2) % 3;
    let present = network.orderers[healthy].tls("server.crt");
    let present = present.display().to_string();
    let certificate = network.next_tls(healthy).join("server.crt");
    let certificate = certificate.display().to_string();
    let healthy = operator.address(healthy).to_owned();
    for command in [
        &["remove", &healthy][..],
        &["rotate", &healthy, "--tls-cert", &certificate],
        // Changing only the server certificate is just as unsafe.
        &["rotate", &healthy, "--tls-cert", &certificate, "--client-tls-cert", &present],
    ] {
        for force in [&[][..], &["--force"]] {
            let command = [&["consenter"], command, force].concat();
            let outcome = operator.channel(&command).await;
            outcome.assert_failure(&["would lose its quorum", &dead]);
        }
    }
    assert_eq!(addresses(&network, leader).await.0.len(), 3);
    load.wait_for_progress(50).await;

    // Once the consenter is back, the addition succeeds.
    network.run(away).await;
    network.wait_for_sync(&[0, 1, 2]).await;
    operator.assert_adds(&network, 3).await;
    load.wait_for_progress(50).await;
    check_load(&network, &[0, 1, 2, 3], load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `added_consenter_counts_towards_quorum`"]
async fn consenter_with_separate_listener_is_added_and_removed() {
    let mut network = Network::start(4, 3, &SETTINGS).await;
    let old = [0, 1, 2];
    let leader = network.leader(&old).await;
    let load = Load::start(&network, &old, 4, 25);
    load.wait_for_progress(50).await;
    // Use different server and client certificates for cluster traffic.
    let server = network.next_tls(3);
    let clients = network.orderers[3].use_cluster_listener(&server);
    let client = network.orderers[3].tls("server.crt").display().to_string();
    network.run(3).await;
    let operator = Operator::new(&network, leader);
    let address = format!("localhost:{}", network.orderers[3].advertised_port);
    let endpoint = format!("localhost:{clients}");
    let certificate = server.join("server.crt");
    let mut options = vec!["--client-tls-cert", &client];

    let outcome = operator.add_with(3, &address, &certificate, &options).await;
    outcome.assert_failure(&["does not serve clients at", "--endpoint"]);
    options.extend(["--endpoint", &endpoint]);
    let outcome = operator.add_with(3, &address, &certificate, &options).await;
    outcome.assert_success(&["is an active consenter with"]);
    let (consenters, endpoints) = addresses(&network, leader).await;
    assert!(consenters.contains(&address), "{consenters:?}");
    assert!(endpoints.contains(&endpoint), "{endpoints:?}");
    // The new consenter counts towards the quorum, so another may fail.
    let away = (leader + 1) % 3;
    load.assert_progress_without(&mut network, away, 50).await;
    network.wait_for_sync(&[0, 1, 2, 3]).await;

    operator
        .channel(&["consenter", "remove", &address, "--wait"])
        .await
        .assert_success(&["in effect"]);
    let (consenters, endpoints) = addresses(&network, leader).await;
    assert_eq!(consenters.len(), 3);
    assert_eq!(endpoints, consenters, "the client endpoint was not removed");
    check_load(&network, &old, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `added_consenter_counts_towards_quorum` with five orderers"]
async fn separate_listeners_on_one_host_are_distinguished() {
    let mut network = Network::start(5, 3, &SETTINGS).await;
    let old = [0, 1, 2];
    let load = Load::start(&network, &old, 4, 26);
    load.wait_for_progress(20).await;
    let operator = Operator::new(&network, 0);
    let mut added = Vec::new();
    for joiner in [3, 4] {
        let server = network.next_tls(joiner);
        let clients = network.orderers[joiner].use_cluster_listener(&server);
        network.run(joiner).await;
        let orderer = &network.orderers[joiner];
        let client = orderer.tls("server.crt").display().to_string();
        let address = format!("localhost:{}", orderer.advertised_port);
        let endpoint = format!("localhost:{clients}");
        let options = ["--client-tls-cert", &client, "--endpoint", &endpoint];
        operator
            .add_with(joiner, &address, &server.join("server.crt"), &options)
            .await
            .assert_success(&["is an active consenter with"]);
        added.push((address, endpoint));
    }

    // Rotate the second orderer to a single certificate. Each consenter is probed at its own client
    // endpoint.
    let [(gone, gone_endpoint), (rotated, endpoint)] = &added[..] else {
        panic!("{added:?}");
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
        .assert_success(&[
            &format!("{rotated} (probed at {endpoint}): healthy"),
            &format!("{gone} (probed at {gone_endpoint}): healthy"),
            "in effect on all remaining consenters",
        ]);
    network.orderers[4].stop().await;
    network.orderers[4].set("GENERAL_CLUSTER_SERVERCERTIFICATE", &own[0]);
    network.orderers[4].set("GENERAL_CLUSTER_SERVERPRIVATEKEY", &own[1]);
    network.run(4).await;
    network.orderers[4].wait_until_consenter().await;
    load.wait_for_progress(50).await;
    network.wait_for_sync(&[0, 1, 2, 3, 4]).await;

    // Removing the first orderer also removes its endpoint.
    operator
        .channel(&["consenter", "remove", gone, "--wait"])
        .await
        .assert_success(&["in effect on all remaining consenters"]);
    let (_, endpoints) = addresses(&network, 0).await;
    assert!(endpoints.contains(endpoint), "{endpoints:?}");
    assert!(!endpoints.contains(gone_endpoint), "{endpoints:?}");
    check_load(&network, &old, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `added_consenter_counts_towards_quorum`"]
async fn new_orderer_follows_until_update_is_signed() {
    let mut network = Network::start(4, 3, &SETTINGS).await;
    let operator = Operator::new(&network, 0);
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
        .assert_success(&["in effect"]);

    network.run(3).await;
    let certificate = network.orderers[3].tls("server.crt");
    let address = operator.address(3);
    let add = async |options: &[&str]| {
        let options = [&["--org", "OrdererOrg"], options].concat();
        operator.add_with(3, address, &certificate, &options).await
    };
    // The command changes nothing if it lacks the signatures to finish.
    let outcome = add(&[]).await;
    outcome.assert_failure(&["SecondMSP.admin", "signatures are missing", "--output FILE"]);
    assert_eq!(network.orderers[3].describe().await, None);

    let output = ["--output", "update.pb"];
    add(&output).await.assert_success(&[
        &format!("{address} joined with block"),
        &format!("{address} has "),
        "written to update.pb; signatures are missing",
        "signatures from SecondMSP.admin (",
        "quorate channel sign update.pb ",
        "quorate channel update update.pb SIGNED -c books -o 127.0.0.1:",
        "without --output",
    ]);
    network.orderers[3].wait_until_follower().await;
    assert_eq!(addresses(&network, 0).await.0.len(), 3);
    // Repeating the command does not overwrite the update file.
    let outcome = add(&output).await;
    outcome.assert_failure(&["has already joined the channel", "update.pb already exists"]);

    let mut second = ORG1_ADMIN;
    second[1] = "SecondMSP";
    operator
        .sign("update.pb", second, &["--output", "second.pb"])
        .await
        .assert_success(&["written to second.pb"]);
    operator
        .channel(&["update", "update.pb", "second.pb", "--wait"])
        .await
        .assert_success(&["in effect on all remaining consenters"]);

    // Publishing the endpoint needs only one organisation's signature.
    add(&[]).await.assert_success(&[
        "has already joined the channel",
        "is an active consenter with",
        "in effect",
    ]);
    let (consenters, endpoints) = addresses(&network, 3).await;
    assert_eq!(consenters.len(), 4);
    assert_eq!(endpoints, consenters);
}

/// Simulates an orderer that crashed right after the join request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_join_resumes_at_startup() {
    let mut network = Network::start(3, 1, &SETTINGS).await;
    for joiner in [1, 2] {
        let ledger = network.orderers[joiner].data("ledger");
        let joins = ledger.join("pendingops/join");
        fs::create_dir_all(&joins).unwrap();
        fs::write(joins.join(format!("{CHANNEL}.join")), &network.genesis).unwrap();
        if joiner == 2 {
            fs::create_dir_all(ledger.join("chains").join(CHANNEL)).unwrap();
        }
        network.run(joiner).await;
        network.orderers[joiner].wait_until_follower().await;
        // The metrics report the finished join without any request to the orderer.
        network.orderers[joiner].wait_for_status_metrics(2, 1).await;
    }
    network.wait_for_sync(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `pending_join_resumes_at_startup`"]
async fn interrupted_join_uses_join_block_endpoints() {
    let mut network = Network::start(4, 1, &SETTINGS).await;
    // Simulate a join that was interrupted after the genesis block.
    network.orderers[0].stop().await;
    let ledger = network.orderers[3].data("ledger");
    directory::copy(&network.orderers[0].data("ledger"), &ledger).unwrap();
    network.run(0).await;
    network.leader(&[0]).await;

    // Remove the only consenter that the genesis block lists.
    let operator = Operator::new(&network, 0);
    for joiner in [1, 2] {
        network.run(joiner).await;
        operator.assert_adds(&network, joiner).await;
    }
    let operator = Operator::new(&network, 1);
    operator.remove(0).await.assert_success(&["in effect"]);
    network.orderers[0].kill();
    let outcome = operator.channel(&["fetch", "config", "newest.block"]).await;
    outcome.assert_success(&[]);
    let joins = ledger.join("pendingops/join");
    fs::create_dir_all(&joins).unwrap();
    let join_block = joins.join(format!("{CHANNEL}.join"));
    fs::copy(operator.file("newest.block"), join_block).unwrap();

    network.run(3).await;
    network.orderers[3].wait_until_follower().await;
    network.wait_for_sync(&[1, 2, 3]).await;
    operator.assert_adds(&network, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `removed_leader_follows_and_can_be_re_added`"]
async fn consenter_removed_while_down_can_be_re_added() {
    let mut network = Network::start(4, 4, &SETTINGS).await;
    let all = [0, 1, 2, 3];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 23);
    load.wait_for_progress(50).await;
    let operator = Operator::new(&network, leader);
    let away = (leader + 1) % 4;
    network.orderers[away].kill();
    load.wait_for_progress(20).await;

    let outcome = operator.remove(away).await;
    outcome.assert_success(&["in effect on all remaining consenters"]);
    load.wait_for_progress(100).await;
    // The orderer learns of its removal from the other orderers' blocks.
    network.run(away).await;
    network.orderers[away].wait_until_follower().await;
    // Scripts look for these lines, in this order.
    let log = network.orderers[away].log();
    let lines = [
        "Detected our own eviction from the channel in block [",
        "Periodic check is stopping. channel=",
        "Pulled all blocks up to eviction block. channel=",
    ];
    assert!(contains_in_order(&log, &lines), "{log}");
    load.wait_for_progress(50).await;

    operator
        .add(&network, away)
        .await
        .assert_success(&["has already joined the channel", "is an active consenter with"]);
    // The orderer counts towards the quorum again, so another may fail.
    let other = (leader + 2) % 4;
    load.assert_progress_without(&mut network, other, 50).await;

    // If removed and added again while down, the orderer resumes with its new id.
    network.wait_for_sync(&all).await;
    network.orderers[away].kill();
    operator.remove(away).await.assert_success(&["in effect"]);
    load.wait_for_progress(20).await;
    let certificate = network.orderers[away].tls("server.crt");
    let certificate = certificate.display().to_string();
    let address = operator.address(away);
    let add = ["consenter", "add", address, "--tls-cert", &certificate];
    let outcome = operator.channel(&[&add[..], &["--wait"]].concat()).await;
    outcome.assert_success(&["in effect", "quorate channel join"]);
    load.wait_for_progress(20).await;
    network.run(away).await;
    network.orderers[away].wait_until_consenter().await;
    load.wait_for_progress(50).await;
    network.wait_for_sync(&all).await;
    check_load(&network, &all, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: makes several membership changes"]
async fn evicted_orderer_learns_of_removal_from_former_consenter() {
    let mut network = Network::start(4, 3, &SETTINGS).await;
    let leader = network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &[0, 1, 2], 4, 26);
    load.wait_for_progress(50).await;
    let submissions = load.stop().await;
    let away = (leader + 1) % 3;
    let joiner = 3;
    let previous = [leader, (leader + 2) % 3];
    network.orderers[away].kill();
    let operator = Operator::new(&network, leader);
    operator.remove(away).await.assert_success(&["in effect"]);
    network.run(joiner).await;
    operator.assert_adds(&network, joiner).await;
    let operator = Operator::new(&network, joiner);
    for leaver in previous {
        operator.remove(leaver).await.assert_success(&["in effect"]);
        network.orderers[leaver].wait_until_follower().await;
    }

    // A former consenter serves no clients, even those of the orderer organisation.
    let [source, other] = previous;
    Operator::new(&network, source)
        .channel(&["fetch", "newest", "none.block"])
        .await
        .assert_failure(&["NOT_FOUND"]);
    // One former consenter is enough, even if it takes its TLS roots only from the channel.
    network.orderers[other].kill();
    network.orderers[source].stop().await;
    network.orderers[source].set("GENERAL_TLS_CLIENTAUTHREQUIRED", "true");
    network.run(source).await;
    network.orderers[away].set("CONSENSUS_EVICTIONSUSPICION", "2s");
    network.run(away).await;
    network.orderers[away].wait_until_follower().await;
    network.wait_for_sync(&[away, joiner]).await;

    // The orderer now knows the current consenters and no longer needs the former one.
    network.orderers[source].kill();
    operator
        .channel(&["set", "--batch-timeout", "80ms", "--wait"])
        .await
        .assert_success(&["in effect"]);
    network.wait_for_sync(&[away, joiner]).await;
    check_ledgers(&network, &[joiner], &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: makes several membership changes"]
async fn reconfiguration_does_not_affect_other_channels() {
    const OTHER: &str = "other";
    let network = Network::start(3, 3, &STABLE_LEADER).await;
    // A second channel of the same orderers, from the same profile.
    let operator = Operator::new(&network, 0);
    let genesis = operator.genesis("Local", OTHER).await;
    for orderer in &network.orderers {
        orderer.join(&genesis).await;
    }
    let leader = network.leader_in(OTHER, &ALL).await;
    let load = Load::start(&network, &ALL, 4, 24);
    load.wait_for_progress(50).await;
    let changes = async || {
        let mut changes = Vec::new();
        for orderer in &network.orderers {
            let count = orderer.metric("consensus_etcdraft_leader_changes", CHANNEL);
            changes.push(count.await.unwrap());
        }
        changes
    };
    let before = changes().await;

    // Remove the leader of the other channel, then add it again.
    let operator = Operator::new(&network, (leader + 1) % 3).for_channel(OTHER);
    let is = async |relation: &str| {
        let orderer = &network.orderers[leader];
        orderer.wait_for_status(OTHER, relation, "active").await;
    };
    operator.remove(leader).await.assert_success(&["in effect"]);
    is("follower").await;
    load.wait_for_progress(50).await;
    operator.assert_adds(&network, leader).await;
    is("consenter").await;
    operator
        .channel(&["set", "--batch-timeout", "80ms", "--wait"])
        .await
        .assert_success(&["in effect"]);
    load.wait_for_progress(50).await;
    // Remove it permanently, together with its ledger.
    operator.remove(leader).await.assert_success(&["in effect"]);
    is("follower").await;
    network.orderers[leader].leave(OTHER).await;
    load.wait_for_progress(50).await;

    assert_eq!(changes().await, before, "leaders changed in {CHANNEL}");
    for orderer in &network.orderers {
        let described = orderer.describe().await.unwrap();
        assert_eq!(described.consensus_relation, "consenter");
    }
    check_load(&network, &ALL, load).await;
    // Remove the orderer from both channels at once. It has already left one.
    let both = format!("{OTHER},{CHANNEL}");
    let operator = Operator::new(&network, (leader + 1) % 3).for_channel(&both);
    operator.remove(leader).await.assert_failure(&[
        "is not a consenter of channel other",
        "succeeded in 1 of 2 channels; failed in other",
    ]);
    network.orderers[leader].wait_until_follower().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for a channel to lose its leader"]
async fn update_without_leader_fails_with_reason() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let operator = Operator::new(&network, 0);
    network.kill_all(&[1, 2]);
    let once = Operator::new(&network, 0).without_retries();
    // The remaining orderer takes a while to notice that it has no quorum.
    until("the last one has no leader", async || {
        let outcome = once.remove(1).await;
        assert_eq!(outcome.code, 1, "{}{}", outcome.out, outcome.err);
        outcome.err.contains("a channel without a leader cannot be changed")
    })
    .await;
    network.run(1).await;
    network.leader(&[0, 1]).await;
    operator.remove(2).await.assert_success(&["in effect"]);
}
