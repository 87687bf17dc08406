//! Certificates expire: what is said a week before, who is refused afterwards and with what reason, and whether the ways of the
//! guide's section "Expired certificates" lead out.
//!
//! Certificates that live for a month are issued by openssl, as an authority's administrator would; the clocks of orderers and
//! operators are set ahead. The clients under load keep the present time: to them no orderer has expired.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_testkit::tier;

use super::tool::Operator;
use crate::support::client::{Load, transaction};
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Orderer, Rules};
use crate::support::until;

/// How long the certificates of these tests are valid, in days.
const LIFE: u32 = 30;
/// Less than a week before their end.
const BEFORE: &str = "+25d";
/// After it.
const AFTER: &str = "+31d";
/// What reaches back from there: two days, in seconds.
const TWO_DAYS: &str = "172800";

const ORDERERS: &str = "ordererOrganizations/orderer.test";

/// Issues a certificate anew over the same key, valid from now on for so many days.
fn renew(certificate: &Path, key: &Path, authority: &Path, days: u32) {
    let root = fs::read_dir(authority)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.extension().is_some_and(|kind| kind == "pem"))
        .unwrap();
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
            ("-CAkey", &authority.join("priv_sk")),
            ("-out", certificate),
        ],
    );
    fs::remove_file(request).unwrap();
}

/// The certificate in an MSP folder that its owner signs with.
fn signing(msp: &Path) -> PathBuf {
    let mut found = fs::read_dir(msp.join("signcerts")).unwrap();
    found.next().unwrap().unwrap().path()
}

/// Gives orderers' TLS certificates so many days.
fn renew_tls(crypto: &Path, orderers: std::ops::Range<usize>, days: u32) {
    for number in orderers {
        let own = format!("{ORDERERS}/orderers/orderer{number}.orderer.test/tls");
        let own = crypto.join(own);
        renew(
            &own.join("server.crt"),
            &own.join("server.key"),
            &crypto.join(ORDERERS).join("tlsca"),
            days,
        );
    }
}

/// Gives somebody of the orderers' organisation so many days.
fn renew_identity(crypto: &Path, who: &str, days: u32) {
    let msp = crypto.join(ORDERERS).join(who).join("msp");
    renew(
        &signing(&msp),
        &msp.join("keystore/priv_sk"),
        &crypto.join(ORDERERS).join("ca"),
        days,
    );
}

/// Ends an orderer and starts it with another clock. What clients of the present sign may be that much older.
async fn restart_at(network: &mut Network, number: usize, ahead: &'static str) {
    let orderer = &mut network.orderers[number];
    if orderer.runs() {
        orderer.stop().await;
    }
    orderer.set("GENERAL_AUTHENTICATION_TIMEWINDOW", "8760h");
    orderer.set_clock(Some(ahead));
    network.run(number).await;
}

/// What `quorate orderer status` says.
async fn status(operator: &Operator, orderer: &Orderer) -> String {
    let directory = orderer.directory().display().to_string();
    let ended = operator
        .run(&["orderer", "--config-path", &directory, "status"])
        .await;
    ended.out + &ended.err
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_tls_certificates_have_all_expired_is_brought_back() {
    let all = [0, 1, 2];
    let mut network = Network::start_with(3, 3, &Rules::default(), |crypto| {
        renew_tls(crypto, 0..3, LIFE);
    })
    .await;
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 51);
    load.progress(50).await;

    // In the last week everybody who looks is told.
    restart_at(&mut network, 0, BEFORE).await;
    load.progress(50).await;
    let operator = Operator::of(&network, 0).at(BEFORE);
    let orderer = &network.orderers[0];
    let log = orderer.log();
    assert!(
        log.contains("The server TLS certificate expires within 4 days"),
        "{log}"
    );
    until("the others' certificates are warned of", async || {
        let log = orderer.log();
        // Followers have nothing to say to each other: it is the leader's that it sees.
        let of = |number| format!("Certificate of orderer{number}.orderer.test from");
        (1..3).any(|number| log.contains(&of(number))).then_some(())
    })
    .await;
    let said = status(&operator, orderer).await;
    assert!(
        said.contains("server TLS certificate EXPIRES SOON"),
        "{said}"
    );
    let metrics = orderer.operations("/metrics").await.unwrap();
    let metric = "quorate_certificate_expiration_timestamp{role=\"server TLS\"} ";
    let end: i64 = metrics
        .lines()
        .find_map(|line| line.strip_prefix(metric))
        .unwrap()
        .parse()
        .unwrap();
    let left = end - crate::support::now_micros() / 1_000_000;
    assert!((29 * 86_400..=30 * 86_400).contains(&left), "{left}");

    // Nobody has done anything.
    network.stop_all().await;
    for number in all {
        restart_at(&mut network, number, AFTER).await;
    }
    let operator = Operator::of(&network, 0).at(AFTER);
    for number in all {
        let orderer = &network.orderers[number];
        until("the reason is in the log", async || {
            let log = orderer.log();
            (log.contains("The server TLS certificate has expired")
                && log.contains("certificate has expired or is not yet valid")
                && log.contains("tls: bad certificate"))
            .then_some(())
        })
        .await;
    }
    let said = status(&operator, &network.orderers[0]).await;
    for words in ["server TLS certificate EXPIRED", "NO LEADER", "NOT READY"] {
        assert!(said.contains(words), "{said}");
    }
    operator
        .channel(&["fetch", "config", "config.block"])
        .await
        .refused(&["certificate has expired", "--tls-handshake-time-shift"]);

    // The way out: expired certificates count once more, each orderer gets its next one, and the exception goes.
    network.stop_all().await;
    for number in all {
        network.orderers[number].set("GENERAL_TLS_TLSHANDSHAKETIMESHIFT", "48h");
        restart_at(&mut network, number, AFTER).await;
    }
    load.progress(50).await;
    for number in all {
        let operator = Operator::of(&network, (number + 1) % 3).at(AFTER);
        let address = operator.address(number).to_owned();
        let next = network.next_tls(number);
        let certificate = next.join("server.crt").display().to_string();
        operator
            .channel(&[
                "consenter",
                "rotate",
                &address,
                "--tls-cert",
                &certificate,
                "--tls-handshake-time-shift",
                TWO_DAYS,
                "--wait",
            ])
            .await
            .well(&["in force on all consenters that stay", "start it again"]);
        network.orderers[number].stop().await;
        for file in ["server.crt", "server.key"] {
            fs::copy(next.join(file), network.orderers[number].tls(file)).unwrap();
        }
        network.run(number).await;
        network.orderers[number]
            .becomes("consenter", "active")
            .await;
        network.leader(&all).await;
        load.progress(20).await;
    }
    for number in all {
        network.orderers[number].unset("GENERAL_TLS_TLSHANDSHAKETIMESHIFT");
        restart_at(&mut network, number, AFTER).await;
        network.leader(&all).await;
    }
    load.progress(50).await;
    network.level(&all).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// What orderers show each other is judged by a setting of its own where they have a listener of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_separate_listeners_whose_certificates_have_all_expired_is_brought_back() {
    const SHIFT: &str = "GENERAL_CLUSTER_TLSHANDSHAKETIMESHIFT";
    let all = [0, 1, 2];
    // The log keeps everything: the channel does not name the ports for clients, so nobody could fetch blocks there.
    let rules = Rules {
        snapshot_bytes: 1 << 30,
        ..Rules::default()
    };
    let mut network = Network::draw_up(3, 3, &rules, |crypto| {
        renew_tls(crypto, 0..3, LIFE);
    })
    .await;
    for number in all {
        let own = network.orderers[number].tls("");
        network.orderers[number].serve_apart(&own);
        network.run(number).await;
        network.orderers[number].join(&network.genesis).await;
    }
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 54);
    load.progress(50).await;

    // Two have the setting and order; the third one has not, and is left alone.
    for number in all {
        network.orderers[number].kill();
    }
    for number in all {
        if number != 2 {
            network.orderers[number].set(SHIFT, "48h");
        }
        restart_at(&mut network, number, AFTER).await;
    }
    network.leader(&[0, 1]).await;
    load.progress(50).await;
    let (with, without) = (&network.orderers[0], &network.orderers[2]);
    until("both sides give the reason in the log", async || {
        let refuses = without.log();
        let refuses = refuses.contains("certificate has expired or is not yet valid");
        (refuses && with.log().contains("tls: bad certificate")).then_some(())
    })
    .await;
    // Orderer 1 may have acknowledged the envelopes before orderer 0 wrote their block.
    network.level(&[0, 1]).await;
    assert!(without.height().await < with.height().await);
    network.orderers[2].set(SHIFT, "48h");
    restart_at(&mut network, 2, AFTER).await;
    network.level(&all).await;

    // In the default tier, the test of an expired TLS CA covers renewal.
    if tier::is_full() {
        // Renewed over the same keys; and when all are, the exception goes.
        renew_tls(&network.path().join("crypto"), 0..3, 2 * LIFE);
        for round in ["renewed certificates", "no exception any more"] {
            for number in all {
                restart_at(&mut network, number, AFTER).await;
                network.level(&all).await;
                load.progress(20).await;
                network.orderers[number].unset(SHIFT);
            }
            println!("{round}");
        }
    }
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// Issues an authority's certificate anew over its own key, and puts it wherever the former one is.
fn renew_authority(crypto: &Path, days: u32) {
    let authority = crypto.join(ORDERERS).join("tlsca");
    let certificate = fs::read_dir(&authority)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.extension().is_some_and(|kind| kind == "pem"))
        .unwrap();
    let former = fs::read(&certificate).unwrap();
    let output = Command::new("openssl")
        .args(["x509", "-days", &days.to_string(), "-in"])
        .arg(&certificate)
        .arg("-signkey")
        .arg(authority.join("priv_sk"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    replace(crypto, &former, &output.stdout);
}

/// Gives all files with these contents others.
fn replace(folder: &Path, former: &[u8], next: &[u8]) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            replace(&path, former, next);
        } else if fs::read(&path).unwrap() == former {
            fs::write(&path, next).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_tls_authority_has_expired_is_brought_back() {
    let count = tier::scale(1, 3);
    let all: Vec<usize> = (0..count).collect();
    let mut network = Network::start_with(count, count, &Rules::default(), |crypto| {
        renew_authority(crypto, LIFE);
        renew_tls(crypto, 0..count, LIFE);
    })
    .await;
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 53);
    load.progress(50).await;

    network.stop_all().await;
    for number in 0..count {
        network.orderers[number].set("GENERAL_TLS_TLSHANDSHAKETIMESHIFT", "48h");
        restart_at(&mut network, number, AFTER).await;
    }
    network.leader(&all).await;
    load.progress(50).await;
    let operator = Operator::of(&network, 0).at(AFTER);
    let said = status(&operator, &network.orderers[0]).await;
    assert!(said.contains("TLS authority certificate EXPIRED"), "{said}");

    // No other certificate of that authority helps.
    let address = operator.address(0).to_owned();
    let next = network.next_tls(0).join("server.crt").display().to_string();
    let reach_back = ["--tls-handshake-time-shift", TWO_DAYS];
    let rotate = ["consenter", "rotate", &address, "--tls-cert", &next];
    operator
        .channel(&[&rotate[..], &reach_back].concat())
        .await
        .refused(&["has expired", "quorate channel set --org orderer/NAME"]);

    // The authority is renewed, the channel told, and then the orderers' certificates, over the same keys.
    let crypto = network.path().join("crypto");
    renew_authority(&crypto, 10 * LIFE);
    let msp = format!("crypto/{ORDERERS}/msp");
    let give = ["set", "--org", "orderer/OrdererOrg", "--org-msp-dir", &msp];
    operator
        .channel(&[&give[..], &reach_back, &["--wait"]].concat())
        .await
        .well(&["in force on all consenters that stay"]);
    renew_tls(&crypto, 0..count, 2 * LIFE);
    for round in ["renewed certificates", "no exception any more"] {
        for number in 0..count {
            restart_at(&mut network, number, AFTER).await;
            network.orderers[number]
                .becomes("consenter", "active")
                .await;
            network.leader(&all).await;
            load.progress(20).await;
            network.orderers[number].unset("GENERAL_TLS_TLSHANDSHAKETIMESHIFT");
        }
        println!("{round}");
    }
    operator
        .channel(&["fetch", "newest", "newest.block"])
        .await
        .well(&["Received block"]);
    network.level(&all).await;
    // The channel still has the former certificates, and that is nothing to worry about.
    let leader = network.leader(&all).await;
    let said = status(&operator, &network.orderers[leader]).await;
    assert!(!said.contains("EXPIRED"), "{said}");
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_orderer_whose_certificates_have_expired_is_brought_back() {
    let mut network = Network::start_with(1, 1, &Rules::default(), |crypto| {
        renew_tls(crypto, 0..1, LIFE);
        renew_identity(crypto, "orderers/orderer0.orderer.test", LIFE);
        let admin = crypto.join(ORDERERS).join("users/Admin@orderer.test/tls");
        let authority = crypto.join(ORDERERS).join("tlsca");
        renew(
            &admin.join("client.crt"),
            &admin.join("client.key"),
            &authority,
            LIFE,
        );
    })
    .await;
    network.leader(&[0]).await;
    let load = Load::start(&network, &[0], 2, 52);
    load.progress(20).await;

    // It does not start, and says what to do.
    network.orderers[0].stop().await;
    network.orderers[0].set_clock(Some(AFTER));
    network.spawn(0);
    let said = network.orderers[0].ends().await;
    for words in [
        "the signing identity expired 1 day(s) ago",
        "General.LocalMSPDir",
        "General.Authentication.NoExpirationChecks",
    ] {
        assert!(said.contains(words), "{said}");
    }
    // Until somebody has renewed it, it serves all the same.
    network.orderers[0].set("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS", "true");
    restart_at(&mut network, 0, AFTER).await;
    load.progress(20).await;

    // The administrator's TLS certificate has expired as well.
    let operator = Operator::of(&network, 0).at(AFTER);
    let reach_back = ["--tls-handshake-time-shift", TWO_DAYS];
    let admin = network.orderers[0].admin_options();
    let admin: Vec<&str> = admin.iter().map(String::as_str).collect();
    let list = [&["channel", "list"], &admin[..], &reach_back].concat();
    operator.run(&list).await.refused(&[]);
    network.orderers[0].set("ADMIN_TLS_TLSHANDSHAKETIMESHIFT", "48h");
    restart_at(&mut network, 0, AFTER).await;
    operator.run(&list).await.well(&[CHANNEL]);

    // TLS with another key, by an update; the identity over the same one, without.
    let address = operator.address(0).to_owned();
    let next = network.next_tls(0);
    let certificate = next.join("server.crt").display().to_string();
    let rotate = ["consenter", "rotate", &address, "--tls-cert", &certificate];
    operator
        .channel(&rotate)
        .await
        .refused(&["certificate has expired", "--tls-handshake-time-shift"]);
    operator
        .channel(&[&rotate[..], &reach_back].concat())
        .await
        .well(&["in force since block"]);
    for file in ["server.crt", "server.key"] {
        fs::copy(next.join(file), network.orderers[0].tls(file)).unwrap();
    }
    let crypto = network.path().join("crypto");
    renew_identity(&crypto, "orderers/orderer0.orderer.test", 2 * LIFE);
    network.orderers[0].unset("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS");
    restart_at(&mut network, 0, AFTER).await;
    load.progress(20).await;
    operator
        .channel(&["fetch", "newest", "newest.block"])
        .await
        .well(&["Received block"]);
    let books = load.stop().await;
    judge(&network, &[0], &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_administrators_who_have_expired_are_refused_and_have_their_ways() {
    let mut network = Network::start_with(1, 1, &Rules::default(), |crypto| {
        renew_identity(crypto, "users/Admin@orderer.test", LIFE);
    })
    .await;
    network.leader(&[0]).await;
    let line = network.orderers[0].line();
    line.submit(transaction("in time", &network.admin))
        .await
        .unwrap();
    restart_at(&mut network, 0, AFTER).await;
    network.leader(&[0]).await;

    // A client: what it sends, and what it wants to read.
    let late = line.submit(transaction("too late", &network.admin)).await;
    assert_eq!(
        late,
        Err("400 broadcast client identity expired".to_owned())
    );
    let operator = Operator::of(&network, 0).at(AFTER);
    operator
        .channel(&["fetch", "newest", "newest.block"])
        .await
        .refused(&["FORBIDDEN", "Admin@orderer.test", "expired at"]);
    let log = network.orderers[0].log();
    assert!(log.contains("deliver client identity expired"), "{log}");

    // An administrator's signature still counts: somebody else writes the update down and submits it.
    let set = ["set", "--batch-timeout", "60ms"];
    operator.channel(&set).await.refused(&["FORBIDDEN"]);
    operator
        .channel_as_org1(&[&set[..], &["--output", "update.pb"]].concat())
        .await
        .well(&["signatures are missing"]);
    operator
        .run(&[
            "channel",
            "sign",
            "update.pb",
            "--msp-id",
            "OrdererOrgMSP",
            "--msp-dir",
            &format!("crypto/{ORDERERS}/users/Admin@orderer.test/msp"),
            "--output",
            "signed.pb",
        ])
        .await
        .well(&["written to signed.pb"]);
    operator
        .channel_as_org1(&["update", "signed.pb", "--wait"])
        .await
        .well(&["timeout: 50ms -> 60ms", "in force"]);

    // Where everybody has expired, the orderers look away for as long as it takes.
    network.orderers[0].set("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS", "true");
    restart_at(&mut network, 0, AFTER).await;
    network.leader(&[0]).await;
    operator
        .channel(&["set", "--batch-timeout", "70ms", "--wait"])
        .await
        .well(&["timeout: 60ms -> 70ms", "in force"]);
    line.submit(transaction("looked away", &network.admin))
        .await
        .unwrap();
    network.orderers[0].unset("GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS");
    restart_at(&mut network, 0, AFTER).await;
    network.leader(&[0]).await;
    let late = line.submit(transaction("again", &network.admin)).await;
    assert_eq!(
        late,
        Err("400 broadcast client identity expired".to_owned())
    );
}
