//! Certificate expiry: warnings, rejections, and the remedies in the guide's section "Expired
//! certificates".
//!
//! The tests issue 30-day certificates with openssl and shift the clocks of orderers and operators
//! forward. The load clients keep the real time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_devtools::local_orderers::ChannelSpec;
use quorate_testkit::poll::until;
use quorate_testkit::tier;

use super::tool::{ORDERER_ADMIN, Operator};
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_load};
use crate::orderer_harness::client::transaction;
use crate::orderer_harness::{CHANNEL, Orderer};

/// How long the certificates of these tests are valid, in days.
const VALIDITY_DAYS: u32 = 30;
/// A clock offset in the last week before expiry.
const BEFORE: &str = "+25d";
/// A clock offset after expiry.
const AFTER: &str = "+31d";
/// The option for a TLS handshake time shift of two days.
const TIME_SHIFT: &str = "--tls-handshake-time-shift=172800";

const ORDERERS: &str = "ordererOrganizations/orderer.test";

/// Returns the path of the certificate in a CA's directory.
fn ca_certificate(ca: &Path) -> PathBuf {
    let mut files = fs::read_dir(ca).unwrap().map(|entry| entry.unwrap().path());
    let is_pem = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "pem");
    files.find(is_pem).unwrap()
}

/// Reissues a certificate for the same key, valid for `days` days from now.
fn renew(certificate: &Path, key: &Path, ca: &Path, days: u32) {
    let root = ca_certificate(ca);
    let request = certificate.with_extension("csr");
    let openssl = |arguments: &[&str], files: &[(&str, &Path)]| {
        let mut command = Command::new("openssl");
        command.args(arguments);
        for (option, file) in files {
            command.arg(option).arg(file);
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let keep = ["-copy_extensions", "copyall"];
    openssl(
        &[&["x509", "-x509toreq"], &keep[..]].concat(),
        &[("-in", certificate), ("-key", key), ("-out", &request)],
    );
    let days = days.to_string();
    let issue = ["x509", "-req", "-set_serial", "4711", "-days", &days];
    openssl(
        &[&issue[..], &keep].concat(),
        &[
            ("-in", &request),
            ("-CA", &root),
            ("-CAkey", &ca.join("priv_sk")),
            ("-out", certificate),
        ],
    );
    fs::remove_file(request).unwrap();
}

/// Reissues the orderers' TLS certificates for `days` days.
fn renew_tls(crypto: &Path, orderers: std::ops::Range<usize>, days: u32) {
    for number in orderers {
        let own = format!("{ORDERERS}/orderers/orderer{number}.orderer.test/tls");
        let own = crypto.join(own);
        let ca = crypto.join(ORDERERS).join("tlsca");
        renew(&own.join("server.crt"), &own.join("server.key"), &ca, days);
    }
}

/// Reissues an identity of the orderer organisation for `days` days.
fn renew_identity(crypto: &Path, owner: &str, days: u32) {
    let msp = crypto.join(ORDERERS).join(owner).join("msp");
    let mut certificates = fs::read_dir(msp.join("signcerts")).unwrap();
    let certificate = certificates.next().unwrap().unwrap().path();
    let ca = crypto.join(ORDERERS).join("ca");
    renew(&certificate, &msp.join("keystore/priv_sk"), &ca, days);
}

/// Restarts an orderer with a clock offset, and widens the time window so that unshifted clients
/// are accepted.
async fn restart_at(network: &mut Network, number: usize, ahead: &'static str) {
    let orderer = &mut network.orderers[number];
    if orderer.is_running() {
        orderer.stop().await;
    }
    orderer.set("GENERAL_AUTHENTICATION_TIMEWINDOW", "8760h");
    orderer.clock = Some(ahead);
    network.run(number).await;
}

/// Returns the output of `quorate orderer status`.
async fn status(operator: &Operator, orderer: &Orderer) -> String {
    let directory = orderer.directory().display().to_string();
    let status = ["orderer", "--config-path", &directory, "status"];
    operator.run(&status).await.text()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: restarts a cluster several times under load"]
async fn cluster_recovers_from_expired_tls_certificates() {
    let mut network = Network::start_with(3, 3, &SETTINGS, |crypto| {
        renew_tls(crypto, 0..3, VALIDITY_DAYS);
    })
    .await;
    let load = Load::start(&network, &ALL, 4, 51);
    load.wait_for_progress(50).await;

    // In the last week, the log, status and metrics warn of the expiry.
    restart_at(&mut network, 0, BEFORE).await;
    load.wait_for_progress(50).await;
    let operator = Operator::new(&network, 0).with_clock_offset(BEFORE);
    let orderer = &network.orderers[0];
    orderer.assert_logged("The server TLS certificate expires within 4 days");
    until("the others' certificates are warned of", async || {
        let log = orderer.log();
        // Followers do not connect to each other, so a follower sees only the leader's certificate.
        let of = |number| format!("Certificate of orderer{number}.orderer.test from");
        (1..3).any(|number| log.contains(&of(number)))
    })
    .await;
    let output = status(&operator, orderer).await;
    assert!(output.contains("server TLS certificate EXPIRES SOON"), "{output}");
    let (_, metrics) = orderer.get("/metrics").await.unwrap();
    let metric = "quorate_certificate_expiration_timestamp{role=\"server TLS\"} ";
    let end = metrics.lines().find_map(|line| line.strip_prefix(metric));
    let end: i64 = end.unwrap().parse().unwrap();
    let left = end - quorate_runtime::Clock::system().now_seconds();
    assert!((29 * 86_400..=30 * 86_400).contains(&left), "{left}");

    // The certificates expire without being renewed.
    network.stop_all().await;
    for number in ALL {
        restart_at(&mut network, number, AFTER).await;
    }
    let operator = Operator::new(&network, 0).with_clock_offset(AFTER);
    for number in ALL {
        let orderer = &network.orderers[number];
        until("the reason is in the log", async || {
            let log = orderer.log();
            log.contains("The server TLS certificate has expired")
                && log.contains("certificate has expired or is not yet valid")
                && log.contains("tls: bad certificate")
        })
        .await;
    }
    let output = status(&operator, &network.orderers[0]).await;
    for words in ["server TLS certificate EXPIRED", "NO LEADER", "NOT READY"] {
        assert!(output.contains(words), "{output}");
    }
    let outcome = operator.channel(&["fetch", "config", "config.block"]).await;
    outcome.assert_failure(&["certificate has expired", "--tls-handshake-time-shift"]);

    // Remedy: enable the time shift, rotate each certificate, then disable the time shift.
    network.stop_all().await;
    for number in ALL {
        network.orderers[number].set("GENERAL_TLS_TLSHANDSHAKETIMESHIFT", "48h");
        restart_at(&mut network, number, AFTER).await;
    }
    load.wait_for_progress(50).await;
    for number in ALL {
        let operator = Operator::new(&network, (number + 1) % 3).with_clock_offset(AFTER);
        let next = network.next_tls(number);
        operator
            .rotate(number, &next, &[TIME_SHIFT, "--wait"])
            .await
            .assert_success(&["in effect on all remaining consenters", "restart it"]);
        network.restart_with_certificate(number, &next).await;
        network.orderers[number].wait_until_consenter().await;
        network.leader(&ALL).await;
        load.wait_for_progress(20).await;
    }
    for number in ALL {
        network.orderers[number].unset("GENERAL_TLS_TLSHANDSHAKETIMESHIFT");
        restart_at(&mut network, number, AFTER).await;
        network.leader(&ALL).await;
    }
    load.wait_for_progress(50).await;
    network.wait_for_sync(&ALL).await;
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_tls_certificate_is_presented_without_a_restart() {
    let mut crypto = PathBuf::new();
    let network = Network::start_with(1, 1, &SETTINGS, |directory| {
        renew_tls(directory, 0..1, VALIDITY_DAYS);
        crypto = directory.to_owned();
    })
    .await;
    let orderer = &network.orderers[0];
    let days_left = async || {
        let (_, metrics) = orderer.get("/metrics").await.unwrap();
        let metric = "quorate_certificate_expiration_timestamp{role=\"server TLS\"} ";
        let end = metrics.lines().find_map(|line| line.strip_prefix(metric)).unwrap();
        (end.parse::<i64>().unwrap() - quorate_runtime::Clock::system().now_seconds()) / 86_400
    };
    assert!(days_left().await <= 30);
    renew_tls(&crypto, 0..1, 90);
    until("the certificate is replaced", async || days_left().await >= 89).await;
    let load = Load::start(&network, &[0], 1, 52);
    load.wait_for_progress(5).await;
    check_load(&network, &[0], load).await;

    // Another key would make the orderer a non-member of its channels.
    let own = crypto.join(ORDERERS).join("orderers/orderer0.orderer.test/tls");
    let other = crypto.join(ORDERERS).join("users/Admin@orderer.test/tls");
    fs::copy(other.join("client.crt"), own.join("server.crt")).unwrap();
    fs::copy(other.join("client.key"), own.join("server.key")).unwrap();
    until("the new key is refused", async || orderer.log().contains("has a new key")).await;
    assert!((89..=90).contains(&days_left().await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits until the orderers look for renewed certificates"]
async fn other_orderers_see_a_renewal_under_load() {
    let mut crypto = PathBuf::new();
    let network = Network::start_with(3, 3, &SETTINGS, |directory| {
        renew_tls(directory, 0..3, 3);
        crypto = directory.to_owned();
    })
    .await;
    let load = Load::start(&network, &ALL, 2, 53);
    load.wait_for_progress(20).await;
    let leader = network.leader(&ALL).await;
    let operator = Operator::new(&network, leader);
    let warnings =
        async || status(&operator, &network.orderers[leader]).await.matches("EXPIRES SOON").count();
    assert!(warnings().await >= 3);
    renew_tls(&crypto, 0..3, 90);
    for number in ALL {
        let has_reconnected =
            async || network.orderers[number].log().contains("a certificate was renewed");
        until("it reconnects", has_reconnected).await;
    }
    until("no expiry is reported", async || warnings().await == 0).await;
    load.wait_for_progress(20).await;
    network.wait_for_sync(&ALL).await;
    check_load(&network, &ALL, load).await;
}

/// A separate cluster listener has its own time shift setting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `single_orderer_recovers_from_expired_certificates`"]
async fn separate_listeners_recover_from_expired_certificates() {
    const SHIFT: &str = "GENERAL_CLUSTER_TLSHANDSHAKETIMESHIFT";
    // Disable WAL compaction: the channel does not list the client ports, so blocks cannot be
    // fetched.
    let settings = ChannelSpec { snapshot_bytes: 1 << 30, ..SETTINGS };
    let mut network = Network::create(3, 3, &settings, |crypto| {
        renew_tls(crypto, 0..3, VALIDITY_DAYS);
    })
    .await;
    for number in ALL {
        let own = network.orderers[number].tls("");
        network.orderers[number].use_cluster_listener(&own);
        network.run_and_join(number).await;
    }
    network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 54);
    load.wait_for_progress(50).await;

    // Two orderers have the time shift and form a quorum. The third cannot connect.
    network.kill_all(&ALL);
    for number in ALL {
        if number != 2 {
            network.orderers[number].set(SHIFT, "48h");
        }
        restart_at(&mut network, number, AFTER).await;
    }
    network.leader(&[0, 1]).await;
    load.wait_for_progress(50).await;
    let with = &network.orderers[0];
    let without = &network.orderers[2];
    until("both sides give the reason in the log", async || {
        let refuses = without.log();
        let refuses = refuses.contains("certificate has expired or is not yet valid");
        refuses && with.log().contains("tls: bad certificate")
    })
    .await;
    // Orderer 1 may have acknowledged the envelopes before orderer 0 wrote their block.
    network.wait_for_sync(&[0, 1]).await;
    assert!(without.height().await < with.height().await);
    network.orderers[2].set(SHIFT, "48h");
    restart_at(&mut network, 2, AFTER).await;
    network.wait_for_sync(&ALL).await;

    // Renew the certificates with the same keys, then disable the time shift.
    renew_tls(&network.path().join("crypto"), 0..3, 2 * VALIDITY_DAYS);
    for round in ["renewed certificates", "time shift removed"] {
        for number in ALL {
            restart_at(&mut network, number, AFTER).await;
            network.wait_for_sync(&ALL).await;
            load.wait_for_progress(20).await;
            network.orderers[number].unset(SHIFT);
        }
        println!("{round}");
    }
    check_load(&network, &ALL, load).await;
}

/// Reissues the TLS CA certificate for the same key and replaces all copies of it.
fn renew_ca(crypto: &Path, days: u32) {
    let ca = crypto.join(ORDERERS).join("tlsca");
    let certificate = ca_certificate(&ca);
    let previous = fs::read(&certificate).unwrap();
    let output = Command::new("openssl")
        .args(["x509", "-days", &days.to_string(), "-in"])
        .arg(&certificate)
        .arg("-signkey")
        .arg(ca.join("priv_sk"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    replace(crypto, &previous, &output.stdout);
}

/// Overwrites every file under the directory that has the old contents.
fn replace(dir: &Path, previous: &[u8], next: &[u8]) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            replace(&path, previous, next);
        } else if fs::read(&path).unwrap() == previous {
            fs::write(&path, next).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `single_orderer_recovers_from_expired_certificates`"]
async fn cluster_recovers_from_expired_tls_ca() {
    let count = tier::scale(1, 3);
    let all: Vec<usize> = (0..count).collect();
    let mut network = Network::start_with(count, count, &SETTINGS, |crypto| {
        renew_ca(crypto, VALIDITY_DAYS);
        renew_tls(crypto, 0..count, VALIDITY_DAYS);
    })
    .await;
    let load = Load::start(&network, &all, 4, 53);
    load.wait_for_progress(50).await;

    network.stop_all().await;
    for number in 0..count {
        network.orderers[number].set("GENERAL_TLS_TLSHANDSHAKETIMESHIFT", "48h");
        restart_at(&mut network, number, AFTER).await;
    }
    network.leader(&all).await;
    load.wait_for_progress(50).await;
    let operator = Operator::new(&network, 0).with_clock_offset(AFTER);
    let output = status(&operator, &network.orderers[0]).await;
    assert!(output.contains("TLS CA certificate EXPIRED"), "{output}");

    // Another certificate from the expired CA is rejected.
    operator
        .rotate(0, &network.next_tls(0), &[TIME_SHIFT])
        .await
        .assert_failure(&["has expired", "quorate channel set --org orderer/NAME"]);

    // Renew the CA, update the channel, then renew the orderers' certificates with the same keys.
    let crypto = network.path().join("crypto");
    renew_ca(&crypto, 10 * VALIDITY_DAYS);
    let msp = format!("crypto/{ORDERERS}/msp");
    let give = ["set", "--org", "orderer/OrdererOrg", "--org-msp-dir", &msp];
    operator
        .channel(&[&give[..], &[TIME_SHIFT, "--wait"]].concat())
        .await
        .assert_success(&["in effect on all remaining consenters"]);
    renew_tls(&crypto, 0..count, 2 * VALIDITY_DAYS);
    for round in ["renewed certificates", "time shift removed"] {
        for number in 0..count {
            restart_at(&mut network, number, AFTER).await;
            network.orderers[number].wait_until_consenter().await;
            network.leader(&all).await;
            load.wait_for_progress(20).await;
            network.orderers[number].unset("GENERAL_TLS_TLSHANDSHAKETIMESHIFT");
        }
        println!("{round}");
    }
    let outcome = operator.channel(&["fetch", "newest", "newest.block"]).await;
    outcome.assert_success(&["Received block"]);
    network.wait_for_sync(&all).await;
    // The old certificates that remain in the channel configuration are not reported as expired.
    let leader = network.leader(&all).await;
    let output = status(&operator, &network.orderers[leader]).await;
    assert!(!output.contains("EXPIRED"), "{output}");
    check_load(&network, &all, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_orderer_recovers_from_expired_certificates() {
    let mut network = Network::start_with(1, 1, &SETTINGS, |crypto| {
        renew_tls(crypto, 0..1, VALIDITY_DAYS);
        renew_identity(crypto, "orderers/orderer0.orderer.test", VALIDITY_DAYS);
        let admin = crypto.join(ORDERERS).join("users/Admin@orderer.test/tls");
        let ca = crypto.join(ORDERERS).join("tlsca");
        let certificate = admin.join("client.crt");
        let key = admin.join("client.key");
        renew(&certificate, &key, &ca, VALIDITY_DAYS);
    })
    .await;
    let load = Load::start(&network, &[0], 2, 52);
    load.wait_for_progress(20).await;

    // The orderer fails to start and logs the remedy.
    network.orderers[0].stop().await;
    network.orderers[0].clock = Some(AFTER);
    let orderer = &mut network.orderers[0];
    let reason = "the signing identity expired 1 day(s) ago";
    orderer.assert_start_fails(reason).await;
    orderer.assert_logged("General.LocalMSPDir");
    orderer.assert_logged("General.Authentication.NoExpirationChecks");
    // With expiry checks disabled, the orderer serves until its identity is renewed.
    network.orderers[0].set("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS", "true");
    restart_at(&mut network, 0, AFTER).await;
    load.wait_for_progress(20).await;

    // The administrator's TLS certificate has expired as well.
    let operator = Operator::new(&network, 0).with_clock_offset(AFTER);
    let admin = network.orderers[0].admin_options();
    let mut list = vec!["channel", "list", TIME_SHIFT];
    list.extend(admin.iter().map(String::as_str));
    operator.run(&list).await.assert_failure(&[]);
    network.orderers[0].set("ADMIN_TLS_TLSHANDSHAKETIMESHIFT", "48h");
    restart_at(&mut network, 0, AFTER).await;
    operator.run(&list).await.assert_success(&[CHANNEL]);

    // A new TLS key needs a channel update. Renewing the identity with the same key does not.
    let next = network.next_tls(0);
    let outcome = operator.rotate(0, &next, &[]).await;
    outcome.assert_failure(&["certificate has expired", "--tls-handshake-time-shift"]);
    let outcome = operator.rotate(0, &next, &[TIME_SHIFT]).await;
    outcome.assert_success(&["in effect since block"]);
    network.orderers[0].install_certificate(&next);
    let crypto = network.path().join("crypto");
    renew_identity(&crypto, "orderers/orderer0.orderer.test", 2 * VALIDITY_DAYS);
    network.orderers[0].unset("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS");
    restart_at(&mut network, 0, AFTER).await;
    load.wait_for_progress(20).await;
    let outcome = operator.channel(&["fetch", "newest", "newest.block"]).await;
    outcome.assert_success(&["Received block"]);
    check_load(&network, &[0], load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_identities_are_rejected_with_workarounds() {
    let mut network = Network::start_with(1, 1, &SETTINGS, |crypto| {
        renew_identity(crypto, "users/Admin@orderer.test", VALIDITY_DAYS);
    })
    .await;
    let client = network.orderers[0].client();
    let envelope = transaction("in time", &network.admin);
    client.submit(envelope).await.unwrap();
    restart_at(&mut network, 0, AFTER).await;
    network.leader(&[0]).await;

    // Both Broadcast and Deliver reject the expired client.
    let expired = "400 broadcast client identity expired";
    let late = client.submit(transaction("too late", &network.admin)).await;
    assert_eq!(late.unwrap_err(), expired);
    let operator = Operator::new(&network, 0).with_clock_offset(AFTER);
    let outcome = operator.channel(&["fetch", "newest", "newest.block"]).await;
    outcome.assert_failure(&["FORBIDDEN", "Admin@orderer.test", "expired at"]);
    network.orderers[0].assert_logged("deliver client identity expired");

    // An expired administrator can still sign an update that another identity creates and submits.
    let set = ["set", "--batch-timeout", "60ms"];
    operator.channel(&set).await.assert_failure(&["FORBIDDEN"]);
    operator
        .channel_as_org1(&[&set[..], &["--output", "update.pb"]].concat())
        .await
        .assert_success(&["signatures are missing"]);
    operator
        .sign("update.pb", ORDERER_ADMIN, &["--output", "signed.pb"])
        .await
        .assert_success(&["written to signed.pb"]);
    operator
        .channel_as_org1(&["update", "signed.pb", "--wait"])
        .await
        .assert_success(&["timeout: 50ms -> 60ms", "in effect"]);

    // If all identities have expired, the expiry checks can be disabled temporarily.
    network.orderers[0].set("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS", "true");
    restart_at(&mut network, 0, AFTER).await;
    network.leader(&[0]).await;
    operator
        .channel(&["set", "--batch-timeout", "70ms", "--wait"])
        .await
        .assert_success(&["timeout: 60ms -> 70ms", "in effect"]);
    let envelope = transaction("expiry checks disabled", &network.admin);
    client.submit(envelope).await.unwrap();
    network.orderers[0].unset("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS");
    restart_at(&mut network, 0, AFTER).await;
    network.leader(&[0]).await;
    let late = client.submit(transaction("again", &network.admin)).await;
    assert_eq!(late.unwrap_err(), expired);
}
