//! Rolling rotation of TLS certificates under load.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_testkit::tier;
use tokio::time::Instant;

use super::system_channel::genesis;
use super::tool::Operator;
use crate::cluster::support::checker::check_ledgers;
use crate::cluster::support::client::Load;
use crate::cluster::support::network::{ChannelSettings, Network};

/// Runs `work` and measures the longest interval without an acknowledgement.
async fn longest_ack_gap<T>(load: &Load, work: impl Future<Output = T>) -> (T, Duration) {
    let mut work = std::pin::pin!(work);
    let (mut last, mut since, mut longest) = (load.acknowledged(), Instant::now(), Duration::ZERO);
    loop {
        tokio::select! {
            ended = &mut work => return (ended, longest.max(since.elapsed())),
            () = tokio::time::sleep(Duration::from_millis(10)) => {
                let now = load.acknowledged();
                if now != last {
                    (last, since) = (now, Instant::now());
                }
                longest = longest.max(since.elapsed());
            }
        }
    }
}

/// Installs a new certificate on a stopped orderer and starts it.
pub(crate) async fn start_with_certificate(network: &mut Network, number: usize, next: &Path) {
    for file in ["server.crt", "server.key"] {
        fs::copy(next.join(file), network.orderers[number].tls(file)).unwrap();
    }
    network.run(number).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_rotate_under_load() {
    // With Fabric's tick interval, an election is distinguishable from delays on a loaded host.
    let rules = ChannelSettings {
        tick: 500,
        ..ChannelSettings::default()
    };
    let mut network = Network::start(3, 3, &rules).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 31);
    load.wait_for_progress(100).await;
    let mut silences = Vec::new();
    for number in tier::scale(vec![leader], all.to_vec()) {
        let operator = Operator::new(&network, (number + 1) % 3);
        let address = operator.address(number).to_owned();
        let next = network.next_tls(number);
        let certificate = next.join("server.crt").display().to_string();
        let network = &mut network;
        let rotated = async {
            operator
                .channel(&[
                    "consenter",
                    "rotate",
                    &address,
                    "--tls-cert",
                    &certificate,
                    "--wait",
                ])
                .await
                .assert_success(&[
                    &format!("- {address}, "),
                    &format!("+ {address}, "),
                    "in effect on all remaining consenters",
                    "restart it",
                ]);
            // Until the orderer restarts with its new certificate, changes to other consenters are
            // rejected, because it would be missing after a restart of the whole cluster.
            let other = operator.address((number + 2) % 3).to_owned();
            operator
                .channel(&["consenter", "remove", &other])
                .await
                .assert_failure(&[
                    "would lose its quorum",
                    &format!("{address}: its TLS certificate differs"),
                ]);
            network.orderers[number].stop().await;
            operator
                .channel(&["consenter", "remove", &other])
                .await
                .assert_failure(&["would lose its quorum", &address]);
            start_with_certificate(network, number, &next).await;
            network.orderers[number]
                .wait_for_status("consenter", "active")
                .await;
            network.wait_for_sync(&all).await;
        };
        let ((), silence) = longest_ack_gap(&load, rotated).await;
        silences.push(silence);
        load.wait_for_progress(50).await;
    }
    println!("clients waited {silences:.2?} at most, for each orderer");
    let submissions = load.stop().await;
    check_ledgers(&network, &all, &submissions).await;
    for silence in &silences {
        assert!(*silence <= rules.failover_limit(), "{silences:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotated_consenter_votes_before_restart() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let all = [0, 1, 2];
    let rotated = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 33);
    load.wait_for_progress(50).await;
    let operator = Operator::new(&network, rotated);
    let address = operator.address(rotated).to_owned();
    let next = network.next_tls(rotated);
    let certificate = next.join("server.crt").display().to_string();
    operator
        .channel(&[
            "consenter",
            "rotate",
            &address,
            "--tls-cert",
            &certificate,
            "--wait",
        ])
        .await
        .assert_success(&["in effect on all remaining consenters"]);
    // Another orderer fails before the rotated one restarts. The quorum needs the rotated orderer.
    let failing = (rotated + 1) % 3;
    network.orderers[failing].kill();
    load.wait_for_progress(100).await;
    network.run(failing).await;
    load.wait_for_progress(50).await;
    // The restarted orderer still accepts the old certificate, so the third may fail too.
    network.orderers[failing]
        .wait_for_status("consenter", "active")
        .await;
    network.wait_for_sync(&all).await;
    let third = (rotated + 2) % 3;
    network.orderers[third].kill();
    load.wait_for_progress(100).await;
    network.run(third).await;
    load.wait_for_progress(50).await;

    network.orderers[rotated].stop().await;
    start_with_certificate(&mut network, rotated, &next).await;
    network.orderers[rotated]
        .wait_for_status("consenter", "active")
        .await;
    network.wait_for_sync(&all).await;
    // All orderers accept the new certificate.
    network.orderers[failing].kill();
    load.wait_for_progress(50).await;
    network.run(failing).await;
    let submissions = load.stop().await;
    check_ledgers(&network, &all, &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_orderer_rotates_certificate() {
    let mut network = Network::start(1, 1, &ChannelSettings::default()).await;
    network.leader(&[0]).await;
    let operator = Operator::new(&network, 0);
    let address = operator.address(0).to_owned();
    let next = network.next_tls(0);
    let certificate = next.join("server.crt").display().to_string();
    operator
        .channel(&["consenter", "rotate", &address, "--tls-cert", &certificate])
        .await
        .assert_success(&["in effect since block 1"]);
    // Restarted with the old certificate, the orderer cannot order and logs why.
    network.orderers[0].stop().await;
    network.run(0).await;
    network.orderers[0]
        .wait_for_status("follower", "active")
        .await;
    let log = network.orderers[0].log();
    let expected_text = format!("the channel has another TLS certificate for {address}");
    assert!(log.contains(&expected_text), "{log}");
    // The readiness check halts a rolling restart here.
    let ready = network.orderers[0].operations("/readyz").await.unwrap();
    assert!(ready.contains(" 503 "), "{ready}");
    network.orderers[0].stop().await;
    // With the new server certificate but the old client certificate, the orderer orders but
    // reports the mismatch.
    let previous = operator.file("former");
    fs::create_dir(&previous).unwrap();
    let client = [
        ("server.crt", "GENERAL_CLUSTER_CLIENTCERTIFICATE"),
        ("server.key", "GENERAL_CLUSTER_CLIENTPRIVATEKEY"),
    ];
    for (file, key) in client {
        let kept = previous.join(file);
        fs::copy(network.orderers[0].tls(file), &kept).unwrap();
        network.orderers[0].set(key, &kept.display().to_string());
    }
    start_with_certificate(&mut network, 0, &next).await;
    network.leader(&[0]).await;
    let page = "/healthz/detailed";
    let status = network.orderers[0].operations(page).await.unwrap();
    assert!(status.contains(&expected_text), "{status}");
    network.orderers[0].stop().await;
    for (_, key) in client {
        network.orderers[0].unset(key);
    }
    network.run(0).await;
    network.leader(&[0]).await;
    let status = network.orderers[0].operations(page).await.unwrap();
    assert!(!status.contains(&expected_text), "{status}");
    let load = Load::start(&network, &[0], 2, 32);
    load.wait_for_progress(20).await;
    let submissions = load.stop().await;
    check_ledgers(&network, &[0], &submissions).await;
}

/// The certificate files are replaced before the channel is updated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_certificate_swap_is_reported() {
    let mut network = Network::start(1, 1, &ChannelSettings::default()).await;
    network.leader(&[0]).await;
    network.orderers[0].stop().await;
    let operator = Operator::new(&network, 0);
    let own = network.orderers[0].tls("");
    let own = own.parent().unwrap().to_owned();
    let previous = operator.file("former");
    fs::rename(&own, &previous).unwrap();
    let crypto = "OrdererOrgs:\n  - Name: OrdererOrg\n    Domain: orderer.test\n    EnableNodeOUs: true\n    Specs:\n      - Hostname: orderer0\n        SANS: [localhost, 127.0.0.1]\n";
    fs::write(operator.file("crypto.yaml"), crypto).unwrap();
    operator
        .run(&[
            "crypto",
            "extend",
            "--config",
            "crypto.yaml",
            "--input",
            "crypto",
        ])
        .await
        .assert_success(&["orderer0.orderer.test"]);
    network.run(0).await;
    network.orderers[0]
        .wait_for_status("follower", "active")
        .await;
    let log = network.orderers[0].log();
    let expected_text = format!(
        "the channel has another TLS certificate for {}",
        operator.address(0)
    );
    assert!(log.contains(&expected_text), "{log}");

    network.orderers[0].stop().await;
    fs::remove_dir_all(&own).unwrap();
    fs::rename(&previous, &own).unwrap();
    network.run(0).await;
    network.leader(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_covers_all_channels_and_is_reversible() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let operator = Operator::new(&network, 0).for_channel("books,next");
    genesis(&operator, "Books", "next").await;
    let first = fs::read(operator.file("next.block")).unwrap();
    for number in all {
        network.orderers[number].join(&first).await;
    }
    network.leader_in("next", &all).await;
    let load = Load::start(&network, &all, 4, 34);
    load.wait_for_progress(20).await;

    let address = operator.address(2).to_owned();
    let (next, kept) = (network.next_tls(2), operator.file("kept"));
    fs::create_dir(&kept).unwrap();
    for file in ["server.crt", "server.key"] {
        fs::copy(network.orderers[2].tls(file), kept.join(file)).unwrap();
    }
    // Rotate, then revert.
    for tls in [&next, &kept] {
        let certificate = tls.join("server.crt").display().to_string();
        let rotate = ["consenter", "rotate", &address, "--tls-cert", &certificate];
        operator
            .channel(&[&rotate[..], &["--wait"]].concat())
            .await
            .assert_success(&["channel books", "channel next", "restart it"]);
        network.orderers[2].stop().await;
        start_with_certificate(&mut network, 2, tls).await;
        network.orderers[2]
            .wait_for_status("consenter", "active")
            .await;
        network.orderers[2]
            .wait_for_status_in("next", "consenter", "active")
            .await;
        network.wait_for_sync(&all).await;
        network.leader_in("next", &all).await;
        load.wait_for_progress(20).await;
    }
    let submissions = load.stop().await;
    check_ledgers(&network, &all, &submissions).await;
}
