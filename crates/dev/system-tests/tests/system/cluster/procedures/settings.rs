//! Changing channel settings, and signing updates offline.

use std::fs;

use quorate_devtools::local_orderers::ChannelSpec;

use super::tool::{ORDERER_ADMIN, ORG1_ADMIN, Operator};
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_load};
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::transaction;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn v3_0_requires_removing_the_global_addresses() {
    let network = Network::start(1, 1, &SETTINGS).await;
    let operator = Operator::new(&network, 0);
    fs::write(operator.file("global.yaml"), "Orderer: {Addresses: [a:1]}").unwrap();
    let org1 = format!("Org1MSP={}", operator.file(ORG1_ADMIN[3]).display());
    let update = ["update", "global.yaml", "--sign-as", &org1];
    let outcome = operator.channel(&update).await;
    outcome.assert_success(&[]);
    let enable = ["set", "--capability", "channel=V3_0", "--dry-run"];
    let outcome = operator.channel(&enable).await;
    outcome.assert_failure(&["not allowed with V3_0", "--remove-global-addresses"]);
    let outcome = operator.channel(&["set", "--remove-global-addresses"]).await;
    outcome.assert_success(&["in effect"]);
    operator.channel(&enable).await.assert_success(&["+ V3_0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: reconfigures a channel many times"]
async fn settings_change_by_flags_and_by_file() {
    let network = Network::start(1, 1, &SETTINGS).await;
    let operator = Operator::new(&network, 0);
    let set = async |arguments: &[&str]| operator.channel(&[&["set"], arguments].concat()).await;

    // An unknown channel is not misreported as a missing leader.
    let lost = Operator::new(&network, 0)
        .for_channel("boks")
        .channel(&["set", "--batch-timeout", "70ms"])
        .await;
    lost.assert_failure(&["NOT_FOUND", "the orderer does not have channel boks"]);
    assert!(!lost.err.contains("without a leader"), "{}", lost.err);
    // A quorum of two needs both consenters, so the second must be reachable before it is added.
    let second = network.next_tls(0).join("server.crt").display().to_string();
    operator
        .channel(&["consenter", "add", "127.0.0.1:1", "--tls-cert", &second])
        .await
        .assert_failure(&["cannot reach the new orderer at its cluster address 127.0.0.1:1"]);

    // A dry run changes nothing.
    set(&["--batch-timeout", "70ms", "--max-message-count", "20", "--dry-run"])
        .await
        .assert_success(&[
            "channel books, config sequence 0 -> 1",
            "BatchTimeout\n      timeout: 50ms -> 70ms",
            "max_message_count: 10 -> 20",
            "- /Channel/Orderer/Admins: 1 of 1 required, 0 satisfied",
            "- /Channel/Orderer/OrdererOrg/Admins: a signature of OrdererOrgMSP.admin",
            "no signatures yet",
            "nothing was changed",
        ]);
    // The first orderer given is unreachable, so the command uses the next.
    set(&[
        "--batch-timeout",
        "70ms",
        "--snapshot-interval-size",
        "30 KB",
        "--wait",
        "-o",
        "127.0.0.1:1",
    ])
    .await
    .assert_success(&[
        "timeout: 50ms -> 70ms",
        "snapshot_interval_size: 20000 -> 30720",
        "+ /Channel/Orderer/Admins: 1 of 1 required, 1 satisfied",
        "in effect since block 1",
    ]);
    let outcome = set(&["--batch-timeout", "70ms"]).await;
    outcome.assert_success(&["the channel already has this configuration"]);

    // Settings that could leave the channel without a leader are rejected.
    let outcome = set(&["--tick-interval", "1ms"]).await;
    outcome.assert_failure(&["the election timeout is 10ms", "--force"]);
    set(&["--tick-interval", "2562047h", "--election-tick", "4294967295"])
        .await
        .assert_failure(&["use at most 60s"]);
    let outcome = set(&["--election-tick", "1"]).await;
    outcome.assert_failure(&["ElectionTick (1) must be greater than HeartbeatTick (1)"]);
    set(&["--tick-interval", "110ms", "--election-tick", "12"])
        .await
        .assert_success(&["applies new tick settings only when it restarts"]);
    // `--force` applies them anyway, and the orderers log a warning.
    let outcome = set(&["--tick-interval", "1ms", "--force"]).await;
    outcome.assert_success(&["warning: the election timeout is 12ms", "in effect"]);
    for warning in [
        "If the other orderers restart before this one, this orderer sends a heartbeat every \
         100ms",
        "After the orderers restart, the election timeout is 12ms",
    ] {
        network.orderers[0].wait_for_log(warning).await;
    }
    let outcome = set(&["--tick-interval", "110ms"]).await;
    outcome.assert_success(&["in effect"]);
    // An organisation's orderer endpoints.
    set(&["--endpoint", "OrdererOrg=localhost:7", "--dry-run"]).await.assert_success(&[
        "Endpoints",
        "localhost:7",
        "nothing was changed",
    ]);
    let outcome = set(&["--preferred-max-bytes", "2 MB"]).await;
    outcome.assert_failure(&["preferred max bytes (2097152) greater than the absolute max bytes"]);
    let outcome = set(&["--max-message-count", "many"]).await;
    outcome.assert_failure(&["Orderer.BatchSize.MaxMessageCount", "many"]);

    // Enter and leave maintenance mode.
    let outcome = set(&["--state", "maintenance", "--wait"]).await;
    outcome.assert_success(&["state: STATE_NORMAL -> STATE_MAINTENANCE"]);
    let outcome = set(&["--state", "normal", "--wait"]).await;
    outcome.assert_success(&["in effect"]);

    // Settings can also be given in `configtx.yaml` syntax.
    let expected = operator.file("wanted.yaml");
    fs::write(
        &expected,
        "Orderer:\n  BatchSize: {MaxMessageCount: 25}\n  Capabilities: {V2_0: true}\n",
    )
    .unwrap();
    operator
        .channel(&["update", "wanted.yaml", "--wait"])
        .await
        .assert_success(&["max_message_count: 10 -> 25", "in effect on all remaining consenters"]);
    let outcome = operator.channel(&["update", "wanted.yaml"]).await;
    outcome.assert_success(&["the channel already has this configuration"]);
    fs::write(&expected, "Orderer:\n  BatchSizes: {}\n").unwrap();
    let outcome = operator.channel(&["update", "wanted.yaml"]).await;
    outcome.assert_failure(&["wanted.yaml", "line 2", "BatchSizes"]);
    // The envelope exceeds the new `SnapshotIntervalSize`, which applies without a restart.
    let afterwards = "afterwards ".repeat(3000);
    network.orderers[0].client().submit(transaction(&afterwards, &network.admin)).await.unwrap();
    let snapshot = "exceeding size limit (30720 bytes), taking snapshot at block [";
    network.orderers[0].wait_for_log(snapshot).await;
}

/// During the rolling restart, orderers run with different tick settings.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: restarts each orderer of a cluster under load"]
async fn tick_settings_apply_after_rolling_restart() {
    const FORMER: &str = "In this channel the election timeout is 900ms";
    // Slightly below the recommended minimum, so that a log warning shows which settings an orderer
    // uses.
    let settings = ChannelSpec { tick: 90, ..SETTINGS };
    let mut network = Network::start(3, 3, &settings).await;
    let load = Load::start(&network, &ALL, 4, 42);
    load.wait_for_progress(50).await;
    let ticks = ["--tick-interval", "110ms", "--election-tick", "12"];
    Operator::new(&network, 0)
        .channel(&[&["set", "--wait"], &ticks[..]].concat())
        .await
        .assert_success(&[
            "restart the orderers one at a time, waiting for each to become healthy",
            "in effect on all remaining consenters",
        ]);
    for number in ALL {
        network.orderers[number].assert_logged(FORMER);
        network.restart(number).await;
        let log = network.orderers[number].log();
        assert!(!log.contains(FORMER), "{log}");
        network.wait_for_sync(&ALL).await;
        load.wait_for_progress(50).await;
    }
    check_load(&network, &ALL, load).await;
}

/// With a tick interval of one hour, no orderer starts an election after a restart of the whole
/// cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: restarts a cluster under load, and waits for slow elections"]
async fn tick_override_recovers_leaderless_channel() {
    const OVERRIDE: &str = "CONSENSUS_TICKINTERVALOVERRIDE";
    const DANGER: &str = "In this channel the election timeout is";
    // A small `ElectionTick` keeps the election under the override short.
    let settings = ChannelSpec { tick: 200, election_tick: 5, ..SETTINGS };
    let mut network = Network::start(3, 3, &settings).await;
    let load = Load::start(&network, &ALL, 4, 43);
    load.wait_for_progress(50).await;
    let operator = Operator::new(&network, 0);
    operator
        .channel(&["set", "--tick-interval", "1h", "--force", "--wait"])
        .await
        .assert_success(&["use at most 60s", "in effect on all remaining consenters"]);
    load.wait_for_progress(20).await;
    network.kill_all(&ALL);
    for number in ALL {
        network.run(number).await;
        network.orderers[number].assert_logged(DANGER);
    }
    let repair = ["set", "--tick-interval", "500ms", "--wait"];
    Operator::new(&network, 0)
        .without_retries()
        .channel(&repair)
        .await
        .assert_failure(&["a channel without a leader cannot be changed"]);

    // Remedy: override the tick interval, update the channel, then remove the override.
    network.stop_all().await;
    for number in ALL {
        network.orderers[number].set(OVERRIDE, "500ms");
        network.run(number).await;
    }
    network.leader(&ALL).await;
    load.wait_for_progress(20).await;
    let outcome = operator.channel(&repair).await;
    outcome.assert_success(&["in effect on all remaining consenters"]);
    for number in ALL {
        network.orderers[number].stop().await;
        network.orderers[number].unset(OVERRIDE);
        network.run(number).await;
        let log = network.orderers[number].log();
        assert!(!log.contains(DANGER), "{log}");
        network.wait_for_sync(&ALL).await;
        load.wait_for_progress(20).await;
    }
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `fabric_update_collects_signatures` on a running orderer"]
async fn update_collects_signatures_from_several_organisations() {
    let network = Network::start(1, 1, &SETTINGS).await;
    let load = Load::start(&network, &[0], 2, 41);
    let operator = Operator::new(&network, 0);

    // A channel capability needs signatures from both orderer and application administrators.
    let capability = ["set", "--capability", "channel=V1_4_3"];
    let outcome = operator.channel(&capability).await;
    outcome.assert_failure(&["signatures are missing", "- /Channel/Application/Admins"]);
    operator
        .channel(&[&capability[..], &["--output", "update.pb"]].concat())
        .await
        .assert_success(&["written to update.pb; signatures are missing"]);
    operator
        .channel(&[&capability[..], &["--output", "update.pb"]].concat())
        .await
        .assert_failure(&["update.pb already exists"]);
    // Org1 reviews the update and signs a copy.
    let outcome = operator.channel(&["fetch", "config", "config.block"]).await;
    outcome.assert_success(&["Received block: 0"]);
    let options = ["--output", "org1.pb", "--config-block", "config.block"];
    let signed = operator.sign("update.pb", ORG1_ADMIN, &options).await;
    signed.assert_success(&[
        "configuration update for channel books",
        "+ V1_4_3",
        "- /Channel/Application/Org1/Admins: a signature of Org1MSP.admin",
        "written to org1.pb",
    ]);
    let outcome = operator.sign("org1.pb", ORG1_ADMIN, &[]).await;
    outcome.assert_success(&["has already signed"]);
    // The submitter adds its own signature, which completes only the other organisation's copy.
    let outcome = operator.channel(&["update", "update.pb"]).await;
    outcome.assert_failure(&["signatures are missing"]);
    operator.channel_as_org1(&["update", "org1.pb", "--dry-run"]).await.assert_success(&[
        "+ /Channel/Admins: 2 of 2 required, 2 satisfied",
        "OrdererOrgMSP: ",
        "Org1MSP: ",
        "nothing was changed",
    ]);
    operator.channel(&["update", "update.pb", "org1.pb", "--wait"]).await.assert_success(&[
        "+ /Channel/Admins: 2 of 2 required, 2 satisfied",
        "in effect since block",
    ]);
    // The same update cannot be applied twice.
    let outcome = operator.channel(&["update", "org1.pb"]).await;
    outcome.assert_failure(&["create the update again", "but key is at version 1"]);
    let outcome = operator.channel(&["update", "config.block"]).await;
    outcome.assert_failure(&["config.block contains a block, not a configuration update"]);

    // Add an organisation with an anchor peer, then remove it.
    let dir = operator.file("crypto/peerOrganizations/org1.test/msp");
    let org = "application/Org9";
    operator
        .channel_as_org1(&[
            "set",
            "--org",
            org,
            "--org-msp-id",
            "Org9MSP",
            "--org-msp-dir",
            &dir.display().to_string(),
            "--anchor-peer",
            "Org9=peer0.org9.test:7051",
            "--wait",
        ])
        .await
        .assert_success(&["+ Org9", "peer0.org9.test:7051", "in effect"]);
    // A majority now needs both organisations. Org9 reuses the administrator of Org1.
    let as_org9 = format!("Org9MSP={}", operator.file(ORG1_ADMIN[3]).display());
    let acl = ["set", "--acl", "qscc/GetChainInfo=/Channel/Application/Admins"];
    let outcome = operator.channel_as_org1(&acl).await;
    outcome.assert_failure(&["- /Channel/Application/Org9/Admins"]);
    operator
        .channel_as_org1(&[&acl[..], &["--sign-as", &as_org9]].concat())
        .await
        .assert_success(&["in effect"]);
    operator
        .channel_as_org1(&["set", "--remove-org", org, "--sign-as", &as_org9])
        .await
        .assert_success(&["- Org9", "in effect"]);

    load.wait_for_progress(20).await;
    check_load(&network, &[0], load).await;
}

/// Simulates TLS termination in front of the orderers. Replication also uses the plaintext port.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn separate_cluster_listener_allows_plaintext_clients() {
    let mut network = Network::create(4, 3, &SETTINGS, |_| ()).await;
    let configtx = network.path().join("configtx.yaml");
    let mut profile = fs::read_to_string(&configtx).unwrap();
    let endpoint = |port: u16| format!("- 127.0.0.1:{port}\n");
    let mut ports = Vec::new();
    for orderer in &mut network.orderers {
        let own = orderer.tls("");
        let clients = orderer.use_cluster_listener(&own);
        orderer.set("GENERAL_TLS_ENABLED", "false");
        profile = profile.replace(&endpoint(orderer.advertised_port), &endpoint(clients));
        ports.push(clients);
    }
    fs::write(&configtx, profile).unwrap();
    let operator = Operator::new(&network, 0);
    let first = operator.genesis("Local", CHANNEL).await;
    let members = [0, 1, 2];
    for number in members {
        network.run(number).await;
        network.orderers[number].join(&first).await;
    }
    network.leader(&members).await;

    let address = format!("127.0.0.1:{}", ports[0]);
    let set = ["channel", "set", "--batch-timeout", "70ms"];
    operator
        .run(&[set, ["-c", CHANNEL, "-o", &address], ORDERER_ADMIN].concat())
        .await
        .assert_success(&["timeout: 50ms -> 70ms", "in effect since block 1"]);
    network.run(3).await;
    network.orderers[3].join(&first).await;
    network.wait_for_sync(&[0, 1, 2, 3]).await;
    network.orderers[3].wait_until_follower().await;
}
