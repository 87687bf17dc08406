//! TLS certificates are exchanged, one orderer after the other, while clients submit.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_testkit::tier;
use tokio::time::Instant;

use super::system_channel::genesis;
use super::tool::Operator;
use crate::support::client::Load;
use crate::support::judge::judge;
use crate::support::network::{Network, Rules};

/// Waits for the end of `work`, and measures the longest time meanwhile in which nothing was acknowledged.
async fn longest_silence<T>(load: &Load, work: impl Future<Output = T>) -> (T, Duration) {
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

/// Gives an orderer that has ended its next certificate, and starts it.
pub(crate) async fn come_back(network: &mut Network, number: usize, next: &Path) {
    for file in ["server.crt", "server.key"] {
        fs::copy(next.join(file), network.orderers[number].tls(file)).unwrap();
    }
    network.run(number).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_orderers_certificate_is_rotated_under_load() {
    // With Fabric's ticks an election is long enough to be told from the breaks that a busy machine makes.
    let rules = Rules {
        tick: 500,
        ..Rules::default()
    };
    let mut network = Network::start(3, 3, &rules).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 31);
    load.progress(100).await;
    let mut silences = Vec::new();
    for number in tier::scale(vec![leader], all.to_vec()) {
        let operator = Operator::of(&network, (number + 1) % 3);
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
                .well(&[
                    &format!("- {address}, "),
                    &format!("+ {address}, "),
                    "in force on all consenters that stay",
                    "start it again",
                ]);
            // Until it is back with the new one, no other one may be touched: should all be started again now, it would be
            // missing.
            let other = operator.address((number + 2) % 3).to_owned();
            operator
                .channel(&["consenter", "remove", &other])
                .await
                .refused(&[
                    "would lose its quorum",
                    &format!("{address}: shows another TLS certificate"),
                ]);
            network.orderers[number].stop().await;
            operator
                .channel(&["consenter", "remove", &other])
                .await
                .refused(&["would lose its quorum", &address]);
            come_back(network, number, &next).await;
            network.orderers[number]
                .becomes("consenter", "active")
                .await;
            network.level(&all).await;
        };
        let ((), silence) = longest_silence(&load, rotated).await;
        silences.push(silence);
        load.progress(50).await;
    }
    println!("clients waited {silences:.2?} at most, for each orderer");
    let books = load.stop().await;
    judge(&network, &all, &books).await;
    for silence in &silences {
        assert!(*silence <= rules.takeover(), "{silences:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn between_update_and_restart_a_rotated_consenter_still_counts() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    let rotated = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 33);
    load.progress(50).await;
    let operator = Operator::of(&network, rotated);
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
        .well(&["in force on all consenters that stay"]);
    // It has not been started again, and another one fails: two of three are enough if it is one of them.
    let failing = (rotated + 1) % 3;
    network.orderers[failing].kill();
    load.progress(100).await;
    network.run(failing).await;
    load.progress(50).await;
    // That one has not forgotten it over its restart, so the third may fail as well.
    network.orderers[failing]
        .becomes("consenter", "active")
        .await;
    network.level(&all).await;
    let third = (rotated + 2) % 3;
    network.orderers[third].kill();
    load.progress(100).await;
    network.run(third).await;
    load.progress(50).await;

    network.orderers[rotated].stop().await;
    come_back(&mut network, rotated, &next).await;
    network.orderers[rotated]
        .becomes("consenter", "active")
        .await;
    network.level(&all).await;
    // Everybody knows it by its new certificate.
    network.orderers[failing].kill();
    load.progress(50).await;
    network.run(failing).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_orderer_is_rotated_and_comes_back() {
    let mut network = Network::start(1, 1, &Rules::default()).await;
    network.leader(&[0]).await;
    let operator = Operator::of(&network, 0);
    let address = operator.address(0).to_owned();
    let next = network.next_tls(0);
    let certificate = next.join("server.crt").display().to_string();
    operator
        .channel(&["consenter", "rotate", &address, "--tls-cert", &certificate])
        .await
        .well(&["in force since block 1"]);
    // Started again as it was, it cannot order, and says what is missing.
    network.orderers[0].stop().await;
    network.run(0).await;
    network.orderers[0].becomes("follower", "active").await;
    let log = network.orderers[0].log();
    let told = format!("the channel has another TLS certificate for {address}");
    assert!(log.contains(&told), "{log}");
    // Whoever starts orderers again one after the other does not go on here.
    let ready = network.orderers[0].operations("/readyz").await.unwrap();
    assert!(ready.contains(" 503 "), "{ready}");
    network.orderers[0].stop().await;
    // With the new one as a server alone it orders, and others would not know it any more before long.
    let former = operator.file("former");
    fs::create_dir(&former).unwrap();
    let client = [
        ("server.crt", "GENERAL_CLUSTER_CLIENTCERTIFICATE"),
        ("server.key", "GENERAL_CLUSTER_CLIENTPRIVATEKEY"),
    ];
    for (file, key) in client {
        let kept = former.join(file);
        fs::copy(network.orderers[0].tls(file), &kept).unwrap();
        network.orderers[0].set(key, &kept.display().to_string());
    }
    come_back(&mut network, 0, &next).await;
    network.leader(&[0]).await;
    let page = "/healthz/detailed";
    let status = network.orderers[0].operations(page).await.unwrap();
    assert!(status.contains(&told), "{status}");
    network.orderers[0].stop().await;
    for (_, key) in client {
        network.orderers[0].unset(key);
    }
    network.run(0).await;
    network.leader(&[0]).await;
    let status = network.orderers[0].operations(page).await.unwrap();
    assert!(!status.contains(&told), "{status}");
    let load = Load::start(&network, &[0], 2, 32);
    load.progress(20).await;
    let books = load.stop().await;
    judge(&network, &[0], &books).await;
}

/// The files were exchanged before the channel was told.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_a_new_certificate_too_early_says_so() {
    let mut network = Network::start(1, 1, &Rules::default()).await;
    network.leader(&[0]).await;
    network.orderers[0].stop().await;
    let operator = Operator::of(&network, 0);
    let own = network.orderers[0].tls("");
    let own = own.parent().unwrap().to_owned();
    let former = operator.file("former");
    fs::rename(&own, &former).unwrap();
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
        .well(&["orderer0.orderer.test"]);
    network.run(0).await;
    network.orderers[0].becomes("follower", "active").await;
    let log = network.orderers[0].log();
    let told = format!(
        "the channel has another TLS certificate for {}",
        operator.address(0)
    );
    assert!(log.contains(&told), "{log}");

    network.orderers[0].stop().await;
    fs::remove_dir_all(&own).unwrap();
    fs::rename(&former, &own).unwrap();
    network.run(0).await;
    network.leader(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_rotates_in_every_channel_and_one_takes_it_back() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let operator = Operator::of(&network, 0).on("books,next");
    genesis(&operator, "Books", "next").await;
    let first = fs::read(operator.file("next.block")).unwrap();
    for number in all {
        network.orderers[number].join(&first).await;
    }
    network.leader_in("next", &all).await;
    let load = Load::start(&network, &all, 4, 34);
    load.progress(20).await;

    let address = operator.address(2).to_owned();
    let (next, kept) = (network.next_tls(2), operator.file("kept"));
    fs::create_dir(&kept).unwrap();
    for file in ["server.crt", "server.key"] {
        fs::copy(network.orderers[2].tls(file), kept.join(file)).unwrap();
    }
    // There, and back again.
    for tls in [&next, &kept] {
        let certificate = tls.join("server.crt").display().to_string();
        let rotate = ["consenter", "rotate", &address, "--tls-cert", &certificate];
        operator
            .channel(&[&rotate[..], &["--wait"]].concat())
            .await
            .well(&["channel books", "channel next", "start it again"]);
        network.orderers[2].stop().await;
        come_back(&mut network, 2, tls).await;
        network.orderers[2].becomes("consenter", "active").await;
        network.orderers[2]
            .becomes_in("next", "consenter", "active")
            .await;
        network.level(&all).await;
        network.leader_in("next", &all).await;
        load.progress(20).await;
    }
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}
