//! One orderer, as `statuses.json` has it: every Broadcast and Deliver case of the setups `single`,
//! `mutual-tls` and `follower`, with restarts in between.

use std::future;

use bytes::Bytes;
use quorate_fabric::BlockNumber;
use quorate_fabric::envelope::RawEnvelope;
use quorate_orderer_admin::grpc::{SeekRequest, SeekTarget};
use quorate_runtime::Clock;
use quorate_testkit::ports::RecordedPorts;
use serde_json::Value;

use crate::orderer::support::replay::{self, Differences, cases, requests};
use crate::orderer::support::{
    Delivery, GrpcConnection, Identity, Node, bytes, json_fixture, orderer_admin, text,
};
use crate::orderer_harness::fixture;

/// A valid transaction on `fixture1`. The orderer accepts duplicates.
const TRANSACTION: &str = "statuses/requests/b-ok-endorser-client.pb";

/// Returns a Deliver request signed by the orderer admin, with a timestamp `shift` seconds from
/// now.
pub(crate) fn seek(channel: &str, start: SeekTarget, stop: SeekTarget, shift: i64) -> Bytes {
    let timestamp = Clock::system().now_micros() + shift * 1_000_000;
    let request =
        SeekRequest::new(channel, start, stop).sign(&orderer_admin(), &[7; 24], timestamp);
    request.unwrap().encoded().clone()
}

/// The envelopes in a block.
pub(crate) async fn envelopes(line: &GrpcConnection, channel: &str, number: u64) -> Vec<Bytes> {
    let mut call = line.deliver().await;
    let position = SeekTarget::Number(BlockNumber(number));
    call.send(seek(channel, position, position, 0));
    call.block().await.block().data.unwrap().data
}

pub(crate) fn none() -> Option<future::Ready<()>> {
    None
}

#[tokio::test]
async fn single_orderer_responses_match_recording() {
    let recorded = json_fixture("statuses/statuses.json");
    let mut differences = Differences::new();
    let mut orderer = Node::on_free_ports(0).for_replay().start().await;
    for channel in ["fixture1", "fixturecrl"] {
        orderer.join_recorded(channel).await;
        orderer.wait_until_leader(channel).await;
    }
    let line = orderer.connect().await;

    let broadcasts = cases(&recorded, "broadcast", "single");
    // This one was recorded after access had been withdrawn, below.
    let (later, broadcasts): (Vec<&Value>, Vec<&Value>) =
        broadcasts.into_iter().partition(|case| text(case, "name") == "writer-without-reader");
    for case in &broadcasts {
        differences.extend(one_broadcast(&line, case).await);
        if let Some(block) = case["block"].as_u64() {
            orderer.wait_for_height(text(case, "channel"), block + 1).await;
        }
    }
    orderer.wait_for_height("fixture1", 38).await;
    for case in broadcasts.iter().filter(|case| case["block"].is_u64()) {
        differences.extend(stored(&line, case).await);
    }

    for case in cases(&recorded, "deliver", "single") {
        let name = text(case, "name");
        let channel = text(case, "channel");
        if let Some(height) = case["height_before"].as_u64() {
            orderer.wait_for_height(channel, height).await;
            assert_eq!(orderer.height_in(channel).await, height, "before {name}");
        }
        let new = match name {
            "block-then-new" | "next-commit-to-max" => 1,
            "follow-to-max" | "next-commit" => 2,
            _ => 0,
        };
        differences.extend(if text(case, "replay") == "no" {
            // These cases depend on the current time. `time_window` covers them.
            Differences::new()
        } else if name == "content-type-header-with-sig" {
            // Fabric v2.5 ignores the content type. `fabric_v3` tests it.
            Differences::new()
        } else if name == "access-withdrawn" {
            let update = bytes("statuses/requests/d-access-withdrawn-config-update.pb");
            let update = async { assert_eq!(line.submit(update).await, (200, String::new())) };
            replay::deliver(&line, case, Some(update)).await
        } else if new > 0 {
            let more = async {
                for _ in 0..new {
                    let height = orderer.height_in(channel).await;
                    let response = line.submit(bytes(TRANSACTION)).await;
                    assert_eq!(response, (200, String::new()));
                    orderer.wait_for_height(channel, height + 1).await;
                }
            };
            replay::deliver(&line, case, Some(more)).await
        } else {
            replay::deliver(&line, case, none()).await
        });
    }
    for case in later {
        differences.extend(one_broadcast(&line, case).await);
        orderer.wait_for_height("fixturecrl", 4).await;
    }

    let roots =
        fixture("crypto/ordererOrganizations/orderer.test/tlsca/tlsca.orderer.test-cert.pem");
    orderer.stop_cleanly().await;
    orderer.set("GENERAL_TLS_CLIENTAUTHREQUIRED", "true");
    let roots = format!("[{}]", roots.display());
    orderer.set("GENERAL_TLS_CLIENTROOTCAS", &roots);
    orderer.run().await;
    for case in cases(&recorded, "deliver", "mutual-tls") {
        differences.extend(with_client_certificates(&orderer, case).await);
    }

    orderer.kill();
    orderer.set("GENERAL_TLS_CLIENTAUTHREQUIRED", "false");
    orderer.unset("GENERAL_AUTHENTICATION_TIMEWINDOW");
    orderer.run().await;
    let line = orderer.connect().await;
    differences.extend(time_window(&line).await);
    assert_eq!(orderer.height_in("fixture1").await, 44);
    assert_eq!(orderer.height_in("fixturecrl").await, 4);

    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

async fn one_broadcast(line: &GrpcConnection, case: &Value) -> Differences {
    match text(case, "name") {
        // The request was not recorded. Build an equivalent one and adjust the size in the expected
        // message.
        "size-over-limit-bad-signature" => {
            let large = bytes("statuses/requests/b-size-over-limit.pb");
            let large = RawEnvelope::decode(large).unwrap();
            let forged = RawEnvelope::new(large.payload(), &[1; 200]);
            let mut case = case.clone();
            let info =
                text(&case["answers"][0], "info").replace("67500", &forged.size().to_string());
            case["answers"][0]["info"] = info.into();
            replay::broadcast_requests(line, &case, vec![forged.encoded().clone()]).await
        }
        // The message contains a size that varies with the orderer's signature.
        "config-update-grows-too-large" => {
            let info = text(&case["answers"][0], "info");
            let (status, got) = line.submit(requests(case)[0].clone()).await;
            let same = status == 400 && without_digits(&got) == without_digits(info);
            let name = text(case, "name");
            let difference = format!("{name}: {status} `{got}`, recorded `{info}`");
            (!same).then_some(difference).into_iter().collect()
        }
        _ => replay::broadcast(line, case).await,
    }
}

fn without_digits(text: &str) -> String {
    text.chars().filter(|c| !c.is_ascii_digit()).collect()
}

/// Compares the contents of a case's block with the recording.
async fn stored(line: &GrpcConnection, case: &Value) -> Option<String> {
    let recorded = text(case, "stored_envelope");
    let expected = match recorded.strip_prefix("re-encoded: ") {
        Some(file) => bytes(&format!("statuses/{file}")),
        None => requests(case)[0].clone(),
    };
    let number = case["block"].as_u64().unwrap();
    let found = envelopes(line, text(case, "channel"), number).await;
    (found != [expected]).then(|| {
        format!("{}: block {number} holds something else, recorded: {recorded}", text(case, "name"))
    })
}

async fn with_client_certificates(orderer: &Node, case: &Value) -> Differences {
    if text(case, "name") != "mtls-no-client-cert" {
        let admin = Identity::admin();
        let line = GrpcConnection::open(orderer.ports.general, Some(&admin)).await.unwrap();
        return replay::deliver(&line, case, none()).await;
    }
    // With TLS 1.3 the client completes the handshake before the server rejects it.
    let rejected = match GrpcConnection::open(orderer.ports.general, None).await {
        Err(_) => true,
        Ok(line) => line.step().await.is_err(),
    };
    (!rejected)
        .then(|| "mtls-no-client-cert: an unauthenticated client was served".to_owned())
        .into_iter()
        .collect()
}

/// Runs the cases that depend on the request's timestamp, with fresh requests.
async fn time_window(line: &GrpcConnection) -> Differences {
    const MINUTE: i64 = 60;
    let mut differences = Differences::new();
    for (minutes, expected) in [(-16, 400), (16, 400), (-14, 200), (14, 200)] {
        let mut call = line.deliver().await;
        let position = SeekTarget::Number(BlockNumber(1));
        call.send(seek("fixture1", position, position, minutes * MINUTE));
        let mut got = call.delivery().await;
        if let Ok(Delivery::Block(_)) = got {
            got = call.delivery().await;
        }
        match got {
            Ok(Delivery::Status(status)) if status == expected => {}
            other => differences.push(format!("{minutes} minutes from now: {other:?}")),
        }
    }
    differences
}

#[tokio::test]
async fn follower_responses_match_recording() {
    // The follower dials the recorded ports, and must not find the cluster of another test there.
    let _ports = RecordedPorts::reserve();
    let recorded = json_fixture("statuses/statuses.json");
    let orderer = Node::on_free_ports(3).for_replay().start().await;
    orderer.join_recorded("fixture").await;
    let line = orderer.connect().await;
    let mut differences = Differences::new();
    for case in cases(&recorded, "broadcast", "follower") {
        differences.extend(replay::broadcast(&line, case).await);
    }
    for case in cases(&recorded, "deliver", "follower") {
        differences.extend(replay::deliver(&line, case, none()).await);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
