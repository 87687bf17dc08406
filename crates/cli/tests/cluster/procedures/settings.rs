//! Settings of a channel, and updates that travel by file.

use std::fs;

use super::system_channel::genesis;
use super::tool::Operator;
use crate::support::client::{Load, transaction};
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Rules};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_changed_by_options_and_by_a_file() {
    let network = Network::start(1, 1, &Rules::default()).await;
    network.leader(&[0]).await;
    let operator = Operator::of(&network, 0);
    let set = async |arguments: &[&str]| operator.channel(&[&["set"], arguments].concat()).await;

    // Who does not answer has a reason, which is not always the want of a leader.
    let lost = Operator::of(&network, 0)
        .on("boks")
        .channel(&["set", "--batch-timeout", "70ms"])
        .await;
    lost.refused(&["NOT_FOUND", "it does not have channel boks"]);
    assert!(!lost.err.contains("without a leader"), "{}", lost.err);
    // Of two consenters both are needed, so a second one is there before it counts.
    let second = network.next_tls(0).join("server.crt").display().to_string();
    operator
        .channel(&["consenter", "add", "127.0.0.1:1", "--tls-cert", &second])
        .await
        .refused(&["at 127.0.0.1:1", "it is not there"]);

    // To look at it changes nothing.
    set(&[
        "--batch-timeout",
        "70ms",
        "--max-message-count",
        "20",
        "--dry-run",
    ])
    .await
    .well(&[
        "channel books, config sequence 0 -> 1",
        "BatchTimeout\n      timeout: 50ms -> 70ms",
        "max_message_count: 10 -> 20",
        "- /Channel/Orderer/Admins: 1 of 1, there are 0",
        "- /Channel/Orderer/OrdererOrg/Admins: a signature of OrdererOrgMSP.admin",
        "signed by nobody yet",
        "nothing was changed",
    ]);
    // The first orderer that is named is not there: the next one is asked.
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
    .well(&[
        "timeout: 50ms -> 70ms",
        "snapshot_interval_size: 20000 -> 30720",
        "+ /Channel/Orderer/Admins: 1 of 1, there are 1",
        "in force since block 1",
    ]);
    set(&["--batch-timeout", "70ms"])
        .await
        .well(&["the channel is so already"]);

    // What may cost the channel its leader is refused.
    set(&["--tick-interval", "1ms"])
        .await
        .refused(&["an election begins after 10ms", "--force"]);
    set(&[
        "--tick-interval",
        "2562047h",
        "--election-tick",
        "4294967295",
    ])
    .await
    .refused(&["use at most 60s"]);
    set(&["--election-tick", "1"])
        .await
        .refused(&["ElectionTick (1) must be greater than HeartbeatTick (1)"]);
    set(&["--tick-interval", "110ms", "--election-tick", "12"])
        .await
        .well(&["take effect at an orderer when it is started again"]);
    // Or it is done all the same, as with other tools, and the orderers say so before it is too late.
    set(&["--tick-interval", "1ms", "--force"])
        .await
        .well(&["warning: an election begins after 12ms", "in force"]);
    for warning in [
        "When others have been started again, and this one has not, this orderer gives a sign of life every 100ms",
        "When the orderers are started again, an election begins after 12ms",
    ] {
        until("the orderer warns", async || {
            let log = network.orderers[0].log();
            log.contains(warning).then_some(())
        })
        .await;
    }
    set(&["--tick-interval", "110ms"]).await.well(&["in force"]);
    // Where clients find the orderers of an organisation.
    set(&["--endpoint", "OrdererOrg=localhost:7", "--dry-run"])
        .await
        .well(&["Endpoints", "localhost:7", "nothing was changed"]);
    set(&["--preferred-max-bytes", "2 MB"])
        .await
        .refused(&["preferred max bytes (2097152) greater than the absolute max bytes"]);
    set(&["--max-message-count", "many"])
        .await
        .refused(&["Orderer.BatchSize.MaxMessageCount", "many"]);

    // Maintenance, in which clients have to wait.
    set(&["--state", "maintenance", "--wait"])
        .await
        .well(&["state: STATE_NORMAL -> STATE_MAINTENANCE"]);
    set(&["--state", "normal", "--wait"])
        .await
        .well(&["in force"]);

    // The same in the words of configtx.yaml, for whoever keeps channels in a repository.
    let wanted = operator.file("wanted.yaml");
    fs::write(
        &wanted,
        "Orderer:\n  BatchSize: {MaxMessageCount: 25}\n  Capabilities: {V2_0: true}\n",
    )
    .unwrap();
    operator
        .channel(&["update", "wanted.yaml", "--wait"])
        .await
        .well(&["max_message_count: 10 -> 25", "in force on all consenters"]);
    operator
        .channel(&["update", "wanted.yaml"])
        .await
        .well(&["the channel is so already"]);
    fs::write(&wanted, "Orderer:\n  BatchSizes: {}\n").unwrap();
    operator
        .channel(&["update", "wanted.yaml"])
        .await
        .refused(&["wanted.yaml", "line 2", "BatchSizes"]);
    // It is longer than the new SnapshotIntervalSize, which nobody was started again for.
    let afterwards = "afterwards ".repeat(3000);
    network.orderers[0]
        .line()
        .submit(transaction(&afterwards, &network.admin))
        .await
        .unwrap();
    until("a snapshot is taken by the new size", async || {
        let log = network.orderers[0].log();
        log.contains("exceeding size limit (30720 bytes), taking snapshot at block [")
            .then_some(())
    })
    .await;
}

/// Meanwhile some orderers have the former ticks, and some the new ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_ticks_come_with_a_restart_of_one_orderer_after_the_other() {
    const FORMER: &str = "In this channel an election begins after 900ms";
    // A little less than is advisable, so that the log tells which ticks an orderer has.
    let rules = Rules {
        tick: 90,
        ..Rules::default()
    };
    let mut network = Network::start(3, 3, &rules).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 42);
    load.progress(50).await;
    let ticks = ["--tick-interval", "110ms", "--election-tick", "12"];
    Operator::of(&network, 0)
        .channel(&[&["set", "--wait"], &ticks[..]].concat())
        .await
        .well(&[
            "restart one after the other, each when the one before it works",
            "in force on all consenters that stay",
        ]);
    for number in all {
        let log = network.orderers[number].log();
        assert!(log.contains(FORMER), "{log}");
        network.orderers[number].stop().await;
        network.run(number).await;
        let log = network.orderers[number].log();
        assert!(!log.contains(FORMER), "{log}");
        network.level(&all).await;
        load.progress(50).await;
    }
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// Somebody has mistaken the unit, and an hour passes between two ticks. When all orderers are started again at once, none of them
/// stands for election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_channel_whose_ticks_allow_no_leader_is_brought_back() {
    const OVERRIDE: &str = "CONSENSUS_TICKINTERVALOVERRIDE";
    const DANGER: &str = "In this channel an election begins after";
    // With few ticks to an election the one under the override does not take long.
    let rules = Rules {
        tick: 200,
        election_tick: 5,
        ..Rules::default()
    };
    let mut network = Network::start(3, 3, &rules).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 43);
    load.progress(50).await;
    let operator = Operator::of(&network, 0);
    operator
        .channel(&["set", "--tick-interval", "1h", "--force", "--wait"])
        .await
        .well(&["use at most 60s", "in force on all consenters that stay"]);
    load.progress(20).await;
    for number in all {
        network.orderers[number].kill();
    }
    for number in all {
        network.run(number).await;
        let log = network.orderers[number].log();
        assert!(log.contains(DANGER), "{log}");
    }
    let mend = ["set", "--tick-interval", "500ms", "--wait"];
    Operator::of(&network, 0)
        .without_retries()
        .channel(&mend)
        .await
        .refused(&["a channel without a leader cannot be changed"]);

    // The way out: the orderers' own ticks, other ones for the channel, and the exception goes.
    network.stop_all().await;
    for number in all {
        network.orderers[number].set(OVERRIDE, "500ms");
        network.run(number).await;
    }
    network.leader(&all).await;
    load.progress(20).await;
    operator
        .channel(&mend)
        .await
        .well(&["in force on all consenters that stay"]);
    for number in all {
        network.orderers[number].stop().await;
        network.orderers[number].unset(OVERRIDE);
        network.run(number).await;
        let log = network.orderers[number].log();
        assert!(!log.contains(DANGER), "{log}");
        network.level(&all).await;
        load.progress(20).await;
    }
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_update_travels_from_organisation_to_organisation() {
    let network = Network::start(1, 1, &Rules::default()).await;
    network.leader(&[0]).await;
    let load = Load::start(&network, &[0], 2, 41);
    let operator = Operator::of(&network, 0);

    // A capability of the whole channel takes the orderers and the applications.
    let capability = ["set", "--capability", "channel=V1_4_3"];
    operator
        .channel(&capability)
        .await
        .refused(&["signatures are missing", "- /Channel/Application/Admins"]);
    operator
        .channel(&[&capability[..], &["--output", "update.pb"]].concat())
        .await
        .well(&["written to update.pb; signatures are missing"]);
    operator
        .channel(&[&capability[..], &["--output", "update.pb"]].concat())
        .await
        .refused(&["update.pb is there already"]);
    // Org1 looks at it and signs a copy.
    operator
        .channel(&["fetch", "config", "config.block"])
        .await
        .well(&["Received block: 0"]);
    let org1 = operator.org1();
    let org1: Vec<&str> = org1.iter().map(String::as_str).collect();
    let sign = [
        &["channel", "sign", "update.pb"],
        &org1[..],
        &["--output", "org1.pb", "--config-block", "config.block"],
    ]
    .concat();
    operator.run(&sign).await.well(&[
        "an update of channel books",
        "+ V1_4_3",
        "- /Channel/Application/Org1/Admins: a signature of Org1MSP.admin",
        "written to org1.pb",
    ]);
    let again = [&["channel", "sign", "org1.pb"], &org1[..]].concat();
    operator.run(&again).await.well(&["has signed already"]);
    // Neither copy alone is enough; whoever submits adds its own signature, so Org1 alone has too few.
    operator
        .channel(&["update", "update.pb"])
        .await
        .refused(&["signatures are missing"]);
    operator
        .channel_as_org1(&["update", "org1.pb", "--dry-run"])
        .await
        .well(&[
            "+ /Channel/Admins: 2 of 2, there are 2",
            "OrdererOrgMSP: ",
            "Org1MSP: ",
            "nothing was changed",
        ]);
    operator
        .channel(&["update", "update.pb", "org1.pb", "--wait"])
        .await
        .well(&[
            "+ /Channel/Admins: 2 of 2, there are 2",
            "in force since block",
        ]);
    // Once is enough.
    operator
        .channel(&["update", "org1.pb"])
        .await
        .refused(&["make it anew", "but key is at version 1"]);
    operator
        .channel(&["update", "config.block"])
        .await
        .refused(&["config.block holds no update but a block"]);

    // An organisation comes with its peers, and goes.
    let folder = operator.file("crypto/peerOrganizations/org1.test/msp");
    let org = "application/Org9";
    operator
        .channel_as_org1(&[
            "set",
            "--org",
            org,
            "--org-msp-id",
            "Org9MSP",
            "--org-msp-dir",
            &folder.display().to_string(),
            "--anchor-peer",
            "Org9=peer0.org9.test:7051",
            "--wait",
        ])
        .await
        .well(&["+ Org9", "peer0.org9.test:7051", "in force"]);
    // Two now: a majority is both, and Org9's administrator is Org1's by another name.
    let as_org9 = format!(
        "Org9MSP={}",
        operator
            .file("crypto/peerOrganizations/org1.test/users/Admin@org1.test/msp")
            .display()
    );
    let acl = [
        "set",
        "--acl",
        "qscc/GetChainInfo=/Channel/Application/Admins",
    ];
    operator
        .channel_as_org1(&acl)
        .await
        .refused(&["- /Channel/Application/Org9/Admins"]);
    operator
        .channel_as_org1(&[&acl[..], &["--sign-as", &as_org9]].concat())
        .await
        .well(&["in force"]);
    operator
        .channel_as_org1(&["set", "--remove-org", org, "--sign-as", &as_org9])
        .await
        .well(&["- Org9", "in force"]);

    load.progress(20).await;
    let books = load.stop().await;
    judge(&network, &[0], &books).await;
}

/// As where something before them ends TLS. Blocks are fetched there as well.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_do_without_tls_where_orderers_have_a_listener_of_their_own() {
    let mut network = Network::draw_up(4, 3, &Rules::default(), |_| ()).await;
    let configtx = network.path().join("configtx.yaml");
    let mut profile = fs::read_to_string(&configtx).unwrap();
    let endpoint = |port: u16| format!("- 127.0.0.1:{port}\n");
    let mut ports = Vec::new();
    for orderer in &mut network.orderers {
        let own = orderer.tls("");
        let clients = orderer.serve_apart(&own);
        orderer.set("GENERAL_TLS_ENABLED", "false");
        profile = profile.replace(&endpoint(orderer.cluster), &endpoint(clients));
        ports.push(clients);
    }
    fs::write(&configtx, profile).unwrap();
    let operator = Operator::of(&network, 0);
    genesis(&operator, "Books", CHANNEL).await;
    let first = fs::read(operator.file(&format!("{CHANNEL}.block"))).unwrap();
    let members = [0, 1, 2];
    for number in members {
        network.run(number).await;
        network.orderers[number].join(&first).await;
    }
    network.leader(&members).await;

    operator
        .run(&[
            "channel",
            "set",
            "--batch-timeout",
            "70ms",
            "-c",
            CHANNEL,
            "-o",
            &format!("127.0.0.1:{}", ports[0]),
            "--msp-id",
            "OrdererOrgMSP",
            "--msp-dir",
            "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp",
        ])
        .await
        .well(&["timeout: 50ms -> 70ms", "in force since block 1"]);
    network.run(3).await;
    network.orderers[3].join(&first).await;
    network.level(&[0, 1, 2, 3]).await;
    network.orderers[3].becomes("follower", "active").await;
}
