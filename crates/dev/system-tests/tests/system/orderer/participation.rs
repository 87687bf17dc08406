//! `participation.json`: the channel participation API over real HTTPS, in the recorded order and
//! through restarts.
//!
//! Not here: the states that only a slow or broken disk makes (a removal that is under way or has
//! failed), which the API's own tests have.

use std::fs;
use std::sync::LazyLock;

use quorate_testkit::poll::until;
use quorate_testkit::ports::RecordedPorts;
use serde_json::Value;

use crate::orderer::support::{
    HttpClient, HttpResponse, Node, bytes, form, json_fixture, same_text, text,
};

/// Returns the content of a form part from its description in the recording.
fn content(described: &str) -> Vec<u8> {
    if described == "zero bytes" {
        return Vec::new();
    }
    if let Some(times) = described.strip_suffix(" times x") {
        return vec![b'x'; times.parse().unwrap()];
    }
    if described.ends_with(".block") || described.ends_with(".pb") {
        return bytes(described).to_vec();
    }
    hex::decode(described.replace(' ', "")).unwrap_or_else(|_| described.as_bytes().to_vec())
}

fn body(case: &Value) -> Vec<u8> {
    let described = text(case, "request_body");
    let is_form = text(&case["request_headers"], "Content-Type").ends_with("0123456789");
    if !is_form {
        return described.as_bytes().to_vec();
    }
    let contents: Vec<(String, bool, Vec<u8>)> = described
        .split("; ")
        .map(|part| {
            let (name, what) = part.split_once(": ").unwrap();
            let bare = name.strip_suffix(" (no filename)");
            (bare.unwrap_or(name).to_owned(), bare.is_none(), content(what))
        })
        .collect();
    let parts: Vec<_> = contents
        .iter()
        .map(|(name, file, content)| (&**name, file.then_some("join.block"), &**content))
        .collect();
    form(&parts).1
}

async fn send_case(client: &HttpClient, case: &Value) -> HttpResponse {
    client.replay(case, &body(case)).await
}

fn compare(response: &HttpResponse, case: &Value) -> Option<String> {
    const HEADERS: &[&str] =
        &["Allow", "Cache-Control", "Content-Type", "Location", "X-Content-Type-Options"];
    let recorded = &case["response_headers"];
    let other = HEADERS.iter().find(|name| {
        let got = response.headers.get(&name.to_ascii_lowercase());
        got.map(String::as_str).unwrap_or_default() != text(recorded, name)
    });
    let same = Some(u64::from(response.status)) == case["status"].as_u64()
        && same_text(&response.body, text(case, "response_body"))
        && other.is_none();
    (!same).then(|| {
        format!(
            "{}: {} `{}` {:?}\n    recorded {} `{}` {recorded}",
            text(case, "name"),
            response.status,
            response.body,
            response.headers,
            case["status"],
            text(case, "response_body")
        )
    })
}

/// Replays `cases` in order and returns the differences.
pub(super) async fn replay<'a>(
    orderer: &Node,
    cases: impl IntoIterator<Item = &'a Value>,
) -> Vec<String> {
    let client = orderer.admin();
    let mut differences = Vec::new();
    for case in cases {
        let joined = ["list-two", "list-all-removed"].contains(&text(case, "name"));
        if joined {
            second_channel(orderer, text(case, "name")).await;
        }
        let response = send_case(&client, case).await;
        differences.extend(compare(&response, case));
        if text(case, "method") == "DELETE" && response.status == 204 {
            wait_for_removal(&client, text(case, "path")).await;
        }
    }
    differences
}

/// Waits until a channel is gone. The API responds as soon as a removal has started.
async fn wait_for_removal(client: &HttpClient, path: &str) {
    until("the channel is removed", async || client.get(path).await.status == 404).await;
}

/// Joins or removes the second channel, as happened between two recorded requests.
async fn second_channel(orderer: &Node, before: &str) {
    if before == "list-two" {
        orderer.join_recorded("fixturecrl").await;
        return;
    }
    let path = "/participation/v1/channels/fixturecrl";
    let response = orderer.admin().request("DELETE", path, &[], b"").await;
    assert_eq!(response.status, 204);
    wait_for_removal(&orderer.admin(), path).await;
}

/// Returns the recorded cases from `first` to `last`, inclusive.
fn between(first: &str, last: &str) -> &'static [Value] {
    static RECORDED: LazyLock<Value> =
        LazyLock::new(|| json_fixture("participation/participation.json"));
    let cases = RECORDED.as_array().unwrap();
    let at = |name: &str| {
        let found = cases.iter().position(|case| text(case, "name") == name);
        found.unwrap_or_else(|| panic!("a case {name}"))
    };
    &cases[at(first)..=at(last)]
}

#[tokio::test]
async fn channels_are_joined_listed_and_removed_as_recorded() {
    let mut orderer = Node::on_free_ports(0).start().await;
    let ours = between("list-empty", "join-after-remove");
    // Fabric v3 allows PUT and checks the data hash. `fabric_v3` replays its responses.
    let ours = ours.iter().filter(|case| {
        case["response_headers"]["Allow"] != "GET, POST"
            && !text(case, "name").ends_with("wrong-data-hash")
    });
    let mut differences = replay(&orderer, ours).await;

    let rejected = HttpClient::new(orderer.ports.admin, None)
        .try_request("GET", "/participation/v1/channels", &[], b"")
        .await;
    assert!(rejected.is_err(), "no-client-certificate: {rejected:?}");
    let plain = between("plain-http", "plain-http");
    let response = send_case(&HttpClient::plain(orderer.ports.admin), &plain[0]).await;
    differences.extend(compare(&response, &plain[0]));

    // A joined channel survives a restart and a crash.
    orderer.stop_cleanly().await;
    orderer.run().await;
    let one = between("list-one", "join-again");
    differences.extend(replay(&orderer, one).await);
    orderer.kill();
    orderer.run().await;
    differences.extend(replay(&orderer, one).await);

    orderer.stop_cleanly().await;
    orderer.set("CHANNELPARTICIPATION_ENABLED", "false");
    orderer.run().await;
    let disabled = between("disabled-list", "disabled-join");
    differences.extend(replay(&orderer, disabled).await);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn followers_and_late_consenters_are_onboarded_as_recorded() {
    // No other test may listen on the recorded ports.
    let _ports = RecordedPorts::reserve();
    let mut orderer = Node::on_free_ports(4).start().await;
    let before = between("join-as-follower-genesis", "info-follower-onboarding");
    let mut differences = replay(&orderer, before).await;
    orderer.stop_cleanly().await;
    orderer.run().await;
    let after = between("info-follower-onboarding-after-restart", "info-follower-removed");
    differences.extend(replay(&orderer, after).await);
    drop(orderer);

    let orderer = Node::on_free_ports(3).start().await;
    let late = between("join-as-late-consenter", "join-again-onboarding");
    differences.extend(replay(&orderer, late).await);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn incomplete_join_block_is_rejected_cleanly() {
    let orderer = Node::on_free_ports(0).start().await;
    for name in ["join-no-metadata", "join-no-header"] {
        let case = &between(name, name)[0];
        let response = send_case(&orderer.admin(), case).await;
        assert_eq!(response.status, 400, "{name}: {}", response.body);
        assert!(response.body.contains("invalid join block"), "{response:?}");
    }
    let pending = orderer.data("ledger/pendingops/join");
    let left = fs::read_dir(pending).map_or(0, Iterator::count);
    assert_eq!(left, 0, "files of joins that failed");
    orderer.join_recorded("fixture1").await;
}

#[tokio::test]
async fn a_system_channel_is_joined_and_removed_as_recorded() {
    let mut orderer = Node::on_free_ports(0).start().await;
    let before = between("join-system-channel", "remove-application-with-system-channel");
    let mut differences = replay(&orderer, before).await;
    orderer.stop_cleanly().await;
    orderer.run().await;
    let after =
        between("list-system-channel-restarted", "join-application-with-system-channel-restarted");
    differences.extend(replay(&orderer, after).await);
    orderer.wait_until_leader("syschannel").await;
    // The removal is synchronous, so the list is requested immediately.
    let client = orderer.admin();
    let removal = between("remove-system-channel", "list-system-channel-removed");
    for case in removal {
        differences.extend(compare(&send_case(&client, case).await, case));
    }
    let left = fs::read_dir(orderer.data("ledger/chains")).unwrap();
    assert_eq!(left.count(), 0, "ledgers of removed channels");
    // The removal survives a crash.
    orderer.kill();
    orderer.run().await;
    orderer.wait_for_log("Registrar initializing without a system channel").await;
    orderer.join_recorded("fixture1").await;
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn a_join_of_a_system_channel_survives_a_kill() {
    let mut orderer = Node::on_free_ports(0).start().await;
    orderer.join_recorded("syschannel").await;
    orderer.kill();
    orderer.run().await;
    orderer.wait_for_log("Starting system channel 'syschannel' with genesis block hash ").await;
    orderer.wait_until_leader("syschannel").await;
    let described = orderer.participation().info("syschannel").await;
    assert_eq!(described.unwrap().status, "active");
    let pending = orderer.data("ledger/pendingops/join");
    assert_eq!(fs::read_dir(pending).unwrap().count(), 0, "join blocks");
}
