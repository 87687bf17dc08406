//! Rolling rotation of TLS certificates under load.

use std::fs;
use std::time::Duration;

use quorate_devtools::local_orderers::ChannelSpec;
use quorate_testkit::tier;
use tokio::time::Instant;

use super::tool::Operator;
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_load, failover_limit};

/// Runs `work` and measures the longest interval without an acknowledgement.
async fn longest_ack_gap<T>(load: &Load, work: impl Future<Output = T>) -> (T, Duration) {
    let mut work = std::pin::pin!(work);
    let mut last = load.acknowledged();
    let mut since = Instant::now();
    let mut longest = Duration::ZERO;
    loop {
        tokio::select! {
            ended = &mut work => return (ended, longest.max(since.elapsed())),
            () = tokio::time::sleep(Duration::from_millis(10)) => {
                let now = load.acknowledged();
                if now != last {
                    last = now;
                    since = Instant::now();
                }
                longest = longest.max(since.elapsed());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_rotate_under_load() {
    // With Fabric's tick interval, an election is distinguishable from delays on a loaded host.
    let settings = ChannelSpec { tick: 500, ..SETTINGS };
    let mut network = Network::start(3, 3, &settings).await;
    let leader = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 31);
    load.wait_for_progress(100).await;
    let mut silences = Vec::new();
    for number in tier::scale(vec![leader], ALL.to_vec()) {
        let operator = Operator::new(&network, (number + 1) % 3);
        let address = operator.address(number).to_owned();
        let next = network.next_tls(number);
        let network = &mut network;
        let rotated = async {
            operator.rotate(number, &next, &["--wait"]).await.assert_success(&[
                &format!("- {address}, "),
                &format!("+ {address}, "),
                "in effect on all remaining consenters",
                "restart it",
            ]);
            // Until the orderer restarts with its new certificate, changes to other consenters are
            // rejected, because it would be missing after a restart of the whole cluster.
            let other = operator.address((number + 2) % 3).to_owned();
            operator.channel(&["consenter", "remove", &other]).await.assert_failure(&[
                "would lose its quorum",
                &format!("{address}: its TLS certificate differs"),
            ]);
            network.orderers[number].stop().await;
            let outcome = operator.channel(&["consenter", "remove", &other]).await;
            outcome.assert_failure(&["would lose its quorum", &address]);
            network.orderers[number].install_certificate(&next);
            network.run(number).await;
            network.orderers[number].wait_until_consenter().await;
            network.wait_for_sync(&ALL).await;
        };
        let ((), silence) = longest_ack_gap(&load, rotated).await;
        silences.push(silence);
        load.wait_for_progress(50).await;
    }
    println!("clients waited {silences:.2?} at most, for each orderer");
    check_load(&network, &ALL, load).await;
    for silence in &silences {
        assert!(*silence <= failover_limit(&settings), "{silences:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `certificates_rotate_under_load`"]
async fn rotated_consenter_votes_before_restart() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let rotated = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 33);
    load.wait_for_progress(50).await;
    let operator = Operator::new(&network, rotated);
    let next = network.next_tls(rotated);
    let outcome = operator.rotate(rotated, &next, &["--wait"]).await;
    outcome.assert_success(&["in effect on all remaining consenters"]);
    // Another orderer fails before the rotated one restarts. The quorum needs the rotated orderer.
    let failing = (rotated + 1) % 3;
    load.assert_progress_without(&mut network, failing, 100).await;
    load.wait_for_progress(50).await;
    // The restarted orderer still accepts the old certificate, so the third may fail too.
    network.orderers[failing].wait_until_consenter().await;
    network.wait_for_sync(&ALL).await;
    let third = (rotated + 2) % 3;
    load.assert_progress_without(&mut network, third, 100).await;
    load.wait_for_progress(50).await;

    network.restart_with_certificate(rotated, &next).await;
    network.orderers[rotated].wait_until_consenter().await;
    network.wait_for_sync(&ALL).await;
    // All orderers accept the new certificate.
    load.assert_progress_without(&mut network, failing, 50).await;
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `certificates_rotate_under_load`"]
async fn single_orderer_rotates_certificate() {
    let mut network = Network::start(1, 1, &SETTINGS).await;
    let operator = Operator::new(&network, 0);
    let address = operator.address(0).to_owned();
    let next = network.next_tls(0);
    let outcome = operator.rotate(0, &next, &[]).await;
    outcome.assert_success(&["in effect since block 1"]);
    // Restarted with the old certificate, the orderer cannot order and logs why.
    network.restart(0).await;
    network.orderers[0].wait_until_follower().await;
    let expected_text = format!("the channel has another TLS certificate for {address}");
    network.orderers[0].assert_logged(&expected_text);
    // The readiness check halts a rolling restart here.
    let (code, ready) = network.orderers[0].get("/readyz").await.unwrap();
    assert_eq!(code, 503, "{ready}");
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
    network.orderers[0].install_certificate(&next);
    network.run(0).await;
    network.leader(&[0]).await;
    let page = "/healthz/detailed";
    let (_, status) = network.orderers[0].get(page).await.unwrap();
    assert!(status.contains(&expected_text), "{status}");
    network.orderers[0].stop().await;
    for (_, key) in client {
        network.orderers[0].unset(key);
    }
    network.run(0).await;
    network.leader(&[0]).await;
    let (_, status) = network.orderers[0].get(page).await.unwrap();
    assert!(!status.contains(&expected_text), "{status}");
    let load = Load::start(&network, &[0], 2, 32);
    load.wait_for_progress(20).await;
    check_load(&network, &[0], load).await;
}

/// The certificate files are replaced before the channel is updated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_certificate_swap_is_reported() {
    let mut network = Network::start(1, 1, &SETTINGS).await;
    network.orderers[0].stop().await;
    let operator = Operator::new(&network, 0);
    let own = network.orderers[0].tls("");
    let own = own.parent().unwrap().to_owned();
    let previous = operator.file("former");
    fs::rename(&own, &previous).unwrap();
    let crypto = "OrdererOrgs:
  - Name: OrdererOrg
    Domain: orderer.test
    EnableNodeOUs: true
    Specs:
      - Hostname: orderer0
        SANS: [localhost, 127.0.0.1]
";
    fs::write(operator.file("crypto.yaml"), crypto).unwrap();
    let extend = ["keys", "generate", "fabric", "--extend", "--config", "crypto.yaml"];
    let arguments = [&extend[..], &["--output", "crypto"]].concat();
    let outcome = operator.run(&arguments).await;
    outcome.assert_success(&["orderer0.orderer.test"]);
    network.run(0).await;
    network.orderers[0].wait_until_follower().await;
    let expected_text =
        format!("the channel has another TLS certificate for {}", operator.address(0));
    network.orderers[0].assert_logged(&expected_text);

    network.orderers[0].stop().await;
    fs::remove_dir_all(&own).unwrap();
    fs::rename(&previous, &own).unwrap();
    network.run(0).await;
    network.leader(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `certificates_rotate_under_load`"]
async fn rotation_covers_all_channels_and_is_reversible() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let operator = Operator::new(&network, 0).for_channel("books,next");
    let first = operator.genesis("Local", "next").await;
    for number in ALL {
        network.orderers[number].join(&first).await;
    }
    network.leader_in("next", &ALL).await;
    let load = Load::start(&network, &ALL, 4, 34);
    load.wait_for_progress(20).await;

    let next = network.next_tls(2);
    let kept = operator.file("kept");
    fs::create_dir(&kept).unwrap();
    for file in ["server.crt", "server.key"] {
        fs::copy(network.orderers[2].tls(file), kept.join(file)).unwrap();
    }
    // Rotate, then revert.
    for tls in [&next, &kept] {
        operator.rotate(2, tls, &["--wait"]).await.assert_success(&[
            "channel books",
            "channel next",
            "restart it",
        ]);
        network.restart_with_certificate(2, tls).await;
        network.orderers[2].wait_until_consenter().await;
        network.orderers[2].wait_for_status("next", "consenter", "active").await;
        network.wait_for_sync(&ALL).await;
        network.leader_in("next", &ALL).await;
        load.wait_for_progress(20).await;
    }
    check_load(&network, &ALL, load).await;
}
