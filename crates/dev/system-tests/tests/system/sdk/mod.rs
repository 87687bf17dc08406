//! Third-party clients against a real `quorate orderer`: the npm packages `fabric-common` and
//! `@hyperledger/fabric-protos` with `@grpc/grpc-js`, Node's `https`, curl and openssl.
//!
//! The scripts in `tests/sdk/` report their observations, and these tests check them. The scripts
//! verify the chain with Node's cryptography, independently of Quorate.
//!
//! The tests that need Node.js are in the full tier. The default tier has the openssl test and
//! `tutorial`, which runs the commands of the guide's first page.

mod node;
mod tutorial;

use std::process::{Command, Stdio};

use node::{run, text};
use serde_json::{Value, json};

use crate::orderer::support::Node;
use crate::orderer_harness::fixture;

/// Envelopes that a scenario sends; more than one block of the channel holds.
const COUNT: u64 = 15;
const TLS_CA: &str = "crypto/ordererOrganizations/orderer.test/tlsca/tlsca.orderer.test-cert.pem";
const ADMIN_TLS: &str = "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/tls";

/// Returns the array at `pointer` in a script's report.
fn list<'a>(seen: &'a Value, pointer: &str) -> &'a Vec<Value> {
    let found = seen.pointer(pointer).and_then(Value::as_array);
    found.unwrap_or_else(|| panic!("no list {pointer} in {seen}"))
}

/// Checks the hashes and the signature of a block other than the genesis block.
fn assert_valid_block(block: &Value) {
    assert_eq!(block["dataHash"], true, "{block}");
    assert_eq!(block["previousHash"], true, "{block}");
    let signers = list(block, "/signers");
    assert_eq!(signers.len(), 1, "{block}");
    assert_eq!(
        signers[0],
        json!({"mspid": "OrdererOrgMSP", "subject": "CN=orderer0.orderer.test", "verifies": true})
    );
}

/// The transaction IDs of blocks, in order.
fn tx_ids(blocks: &[Value]) -> Vec<String> {
    let transactions = blocks.iter().flat_map(|block| list(block, "/transactions"));
    transactions.map(|transaction| text(&transaction["txId"])).collect()
}

/// Starts an orderer without channels. With `mutual`, its clients need a certificate of Org1.
async fn start(mutual: bool) -> Node {
    let mut node = Node::on_free_ports(0);
    let clients = fixture("crypto/peerOrganizations/org1.test/tlsca/tlsca.org1.test-cert.pem");
    let tls = &mut node.configuration["General"]["TLS"];
    tls["ClientAuthRequired"] = mutual.into();
    tls["ClientRootCAs"] = json!([clients]);
    node.start().await
}

/// Starts an orderer, joins it to the channel and runs `scenario`. Returns the script's report.
async fn run_in_channel(scenario: &str, mutual: bool) -> (Node, Value) {
    let orderer = start(mutual).await;
    let seen = run("participation", &orderer).await;
    assert_eq!(seen.pointer("/joined/status"), Some(&json!(201)), "{seen}");
    let seen = run(scenario, &orderer).await;
    (orderer, seen)
}

#[tokio::test]
#[ignore = "full tier: needs Node.js and packages from the npm registry"]
async fn node_joins_a_channel_as_osnadmin_does() {
    let orderer = start(false).await;
    let seen = run("participation", &orderer).await;
    assert_eq!(
        text(&seen["withoutCertificate"]["error"]),
        "ERR_SSL_TLSV13_ALERT_CERTIFICATE_REQUIRED"
    );
    let info = concat!(
        r#"{"name":"fixture1","url":"/participation/v1/channels/fixture1","#,
        r#""consensusRelation":"consenter","status":"active","height":1}"#,
    );
    let channels = concat!(
        r#"{"systemChannel":null,"channels":"#,
        r#"[{"name":"fixture1","url":"/participation/v1/channels/fixture1"}]}"#,
    );
    for (case, status, body) in [
        ("before", 200, r#"{"systemChannel":null,"channels":null}"#),
        ("wrongField", 400, r#"{"error":"form does not contains part key: config-block"}"#),
        ("joined", 201, info),
        ("again", 405, r#"{"error":"cannot join: channel already exists"}"#),
        ("list", 200, channels),
        ("info", 200, info),
        ("unknown", 404, r#"{"error":"channel does not exist"}"#),
    ] {
        let response = &seen[case];
        assert_eq!(response["status"], status, "{case}: {response}");
        assert_eq!(text(&response["body"]).trim_end(), body, "{case}");
        assert_eq!(response["type"], "application/json", "{case}");
    }

    // Repeat with curl, which covers HTTP/1.0 and another TLS client.
    let curl = Command::new("curl")
        .args(["--silent", "--show-error", "--max-time", "20", "--cacert"])
        .arg(fixture(TLS_CA))
        .arg("--cert")
        .arg(fixture(ADMIN_TLS).join("client.crt"))
        .arg("--key")
        .arg(fixture(ADMIN_TLS).join("client.key"))
        .args(["--http1.0", "--write-out", "%{http_code}"])
        .arg(format!(
            "https://127.0.0.1:{}/participation/v1/channels/fixture1",
            orderer.ports.admin
        ))
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&curl.stdout).into_owned();
    assert_eq!(output, format!("{info}\n200"), "{curl:?}");

    let removed = run("remove", &orderer).await;
    assert_eq!(removed["removed"]["status"], 204, "{removed}");
    assert_eq!(removed["again"]["status"], 404, "{removed}");
    assert_eq!(
        text(&removed["list"]["body"]).trim_end(),
        r#"{"systemChannel":null,"channels":null}"#
    );
}

/// Checks that transactions from fabric-common are ordered exactly once, and that its event service
/// sees the same chain.
async fn transactions_are_ordered(mutual: bool) {
    let (_orderer, seen) = run_in_channel("transactions", mutual).await;

    let sent = list(&seen, "/sent");
    assert_eq!(sent.len() as u64, 2 * COUNT);
    for response in sent {
        assert_eq!(response["status"], "SUCCESS", "{response}");
    }
    let refused = &seen["refused"];
    assert_eq!(refused["status"], "FORBIDDEN", "{refused}");
    assert!(text(&refused["info"]).ends_with("permission denied"));

    assert_eq!(seen["chain"]["status"], "SUCCESS");
    let blocks = list(&seen, "/chain/blocks");
    for (number, block) in blocks.iter().enumerate() {
        assert_eq!(block["number"], number, "{block}");
        assert_eq!(block["lastConfig"], 0, "{block}");
    }
    assert_eq!(blocks[0]["dataHash"], true);
    assert_eq!(list(&blocks[0], "/signers").len(), 0, "a genesis block");
    blocks[1..].iter().for_each(assert_valid_block);
    let ordered = tx_ids(&blocks[1..]);
    let given = Vec::from_iter(sent.iter().map(|response| text(&response["txId"])));
    // Sequential transactions keep their order. Concurrent ones may be in any order.
    let (in_turn, together) = ordered.split_at(COUNT as usize);
    assert_eq!(in_turn, &given[..COUNT as usize]);
    let mut together = together.to_vec();
    together.sort_unstable();
    let mut expected = given[COUNT as usize..].to_vec();
    expected.sort_unstable();
    assert_eq!(together, expected);

    let events = list(&seen, "/events");
    assert_eq!(events.len(), blocks.len());
    assert_eq!(tx_ids(&events[1..]), ordered);
    for (number, event) in events.iter().enumerate() {
        assert_eq!(event["number"], number, "{event}");
    }
    assert_eq!(events[1]["signers"], json!(["OrdererOrgMSP"]));
}

#[tokio::test]
#[ignore = "full tier: needs Node.js and packages from the npm registry"]
async fn fabric_common_broadcasts_and_receives_blocks() {
    transactions_are_ordered(false).await;
}

#[tokio::test]
#[ignore = "full tier: needs Node.js and packages from the npm registry"]
async fn fabric_common_works_over_mutual_tls() {
    transactions_are_ordered(true).await;
}

#[tokio::test]
#[ignore = "full tier: needs Node.js and packages from the npm registry"]
async fn grpc_streams_behave_as_clients_expect() {
    let (_orderer, seen) = run_in_channel("streams", false).await;

    // One response per envelope, followed by the end of the stream.
    let responses = list(&seen, "/answers");
    let (end, responses) = responses.split_last().unwrap();
    assert_eq!(end, &json!({"end": true}));
    assert_eq!(responses.len() as u64, COUNT);
    for response in responses {
        assert_eq!(response["status"], "SUCCESS", "{response}");
    }

    // The Deliver stream that was already open received the envelopes in order.
    let live = list(&seen, "/live");
    live.iter().for_each(assert_valid_block);
    assert_eq!(live[0]["number"], seen["height"]);
    let mut arrived = tx_ids(live);
    arrived.retain(|tx_id| tx_id != "first");
    let given: Vec<String> = (0..COUNT).map(|number| format!("tx-{number}")).collect();
    assert_eq!(arrived, given);
    assert_eq!(seen["quiet"], true);
    assert_eq!(seen["cancelled"]["grpc"], 1, "{}", seen["cancelled"]);

    let tip = seen["tip"].as_u64().unwrap();
    let all: Vec<u64> = (0..=tip).collect();
    assert_eq!(
        seen["asked"],
        json!([
            {"blocks": [0], "status": "SUCCESS"},
            {"blocks": [tip], "status": "SUCCESS"},
            {"blocks": [1, 2], "status": "SUCCESS"},
            {"blocks": all, "status": "SUCCESS"},
            {"blocks": [1], "status": "SUCCESS"},
        ])
    );

    let rejections = &seen["refusals"];
    for (case, status, info) in [
        ("wrongSignature", "FORBIDDEN", "permission denied"),
        ("outsider", "FORBIDDEN", "permission denied"),
        ("unknownChannel", "BAD_REQUEST", "because the orderer system channel is not defined"),
        ("tooLarge", "BAD_REQUEST", "exceeds maximum allowed 65536 bytes"),
        ("empty", "BAD_REQUEST", "could not determine channel ID: header not set"),
    ] {
        let rejection = &rejections[case];
        assert_eq!(rejection["answer"]["status"], status, "{case}: {rejection}");
        let actual = text(&rejection["answer"]["info"]);
        assert!(actual.ends_with(info), "{case}: {rejection}");
        // The orderer closes the stream with status OK.
        assert_eq!(rejection["after"], json!({"end": true}), "{case}");
    }
    for (case, status, blocks) in [
        ("deliverOutsider", "FORBIDDEN", json!([])),
        ("deliverUnknownChannel", "NOT_FOUND", json!([])),
        ("deliverBackwards", "BAD_REQUEST", json!([])),
        ("deliverTooFar", "NOT_FOUND", json!([])),
        ("deliverNotReady", "NOT_FOUND", json!([tip])),
    ] {
        let expected = json!({"blocks": blocks, "status": status});
        assert_eq!(rejections[case], expected, "{case}");
    }
}

#[tokio::test]
#[ignore = "full tier: needs Node.js and packages from the npm registry"]
async fn the_configuration_is_read_and_changed() {
    let (orderer, seen) = run_in_channel("configuration", false).await;

    assert_eq!(
        seen["before"],
        json!({
            "block": 0, "sequence": 0, "consensusType": "etcdraft",
            "consenters": ["127.0.0.1:21050"], "maxMessageCount": 10, "batchTimeout": "200ms",
            "capabilities": ["V2_0"], "organizations": ["Org1"],
        })
    );
    let sent = &seen["sent"];
    assert_eq!(sent["answer"]["status"], "SUCCESS", "{sent}");
    let made = &seen["made"];
    assert_valid_block(made);
    assert_eq!(list(made, "/transactions").len(), 1, "{made}");
    assert_eq!(made["lastConfig"], made["number"], "{made}");
    let after = &seen["after"];
    assert_eq!(after["block"], made["number"], "{after}");
    assert_eq!(after["sequence"], 1, "{after}");
    assert_eq!(after["maxMessageCount"], 7, "{after}");
    assert_eq!(seen["repeated"]["answer"]["status"], "BAD_REQUEST");
    orderer.assert_logged("Rejecting broadcast of config message from 127.0.0.1:");
}

#[tokio::test]
#[ignore = "full tier: needs Node.js and packages from the npm registry"]
async fn mutual_tls_requires_bound_client_certificate() {
    let (_orderer, seen) = run_in_channel("bindings", true).await;
    for (client, alert) in
        [("withoutCertificate", "certificate required"), ("foreignCertificate", "bad certificate")]
    {
        let error = &seen[client];
        assert_eq!(error["grpc"], 14, "{client}: {error}");
        assert!(text(&error["details"]).contains(alert), "{client}: {error}");
    }
    assert_eq!(seen["bound"], json!({"blocks": [0], "status": "SUCCESS"}));
    for client in ["unbound", "wronglyBound"] {
        let expected = json!({"blocks": [], "status": "BAD_REQUEST"});
        assert_eq!(seen[client], expected, "{client}");
    }
}

#[tokio::test]
async fn openssl_agrees_on_tls_and_http2() {
    let orderer = start(false).await;
    for version in ["-tls1_2", "-tls1_3"] {
        let client = Command::new("openssl")
            .args(["s_client", "-alpn", "h2", "-verify_return_error"])
            .args([version, "-servername", "localhost", "-connect"])
            .arg(format!("127.0.0.1:{}", orderer.ports.general))
            .arg("-CAfile")
            .arg(fixture(TLS_CA))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&client.stderr).into_owned()
            + &String::from_utf8_lossy(&client.stdout);
        assert!(client.status.success(), "{version}: {output}");
        assert!(output.contains("Verification: OK"), "{version}: {output}");
        assert!(output.contains("ALPN protocol: h2"), "{version}: {output}");
    }
}
