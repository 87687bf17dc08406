//! The orderer's console: access rules, status pages, and blocks with hostile content.

use std::fs;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::{Ledgers, StoredBlock};
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::msp::Signer as _;
use quorate_fabric::proto::common::HeaderType;
use quorate_fabric::proto::orderer::BatchTimeout;
use quorate_fabric::{BlockNumber, block, wire};
use quorate_testkit::poll::until;

use crate::cluster::support::{ALL, Network, STABLE_LEADER};
use crate::orderer::support::{HttpClient, Identity, Node, bytes, orderer_admin};
use crate::orderer_harness::client::{envelope, orderer_group, update};
use crate::orderer_harness::{CHANNEL, Orderer, fixture};

const MONITOR: &str = "crypto/peerOrganizations/org1.test/users/User1@org1.test/tls";
const SCRIPT: &[u8] = b"\"><script>alert(1)</script>";

/// Returns the HTTP status of the status pages, the ledger pages, the protected operations paths
/// and the health checks. It is 0 if the handshake fails.
async fn access(client: &HttpClient) -> [u16; 4] {
    let groups: [&[&str]; 4] = [
        &[
            "/console/",
            "/console/channel?name=fixture1",
            "/console/leaders",
            "/console/certificates",
        ],
        &[
            "/console/blocks?channel=fixture1",
            "/console/block?channel=fixture1&number=0",
            "/console/transaction?channel=fixture1&block=0&index=0",
        ],
        &["/metrics", "/logspec", "/healthz/detailed"],
        &["/healthz", "/version"],
    ];
    let mut statuses = [None; 4];
    for (paths, common) in groups.iter().zip(&mut statuses) {
        for path in *paths {
            let response = client.try_request("GET", path, &[], b"").await;
            let status = response.map_or(0, |response| response.status);
            assert_eq!(status, *common.get_or_insert(status), "{path}");
        }
    }
    statuses.map(Option::unwrap)
}

async fn restart_with(orderer: &mut Node, key: &str, value: &str) {
    orderer.kill();
    orderer.set(key, value);
    orderer.run().await;
}

/// Fetches a page as the administrator, and checks its status, size, escaping and content.
async fn assert_page(orderer: &Orderer, page: &str, expected: u16, texts: &[&str]) {
    let (status, body) = orderer.get(&format!("/console/{page}")).await.unwrap();
    assert!(body.len() < 100_000, "{page}: {} bytes", body.len());
    assert_eq!(status, expected, "{page}: {body}");
    assert!(!body.contains("<script>"), "{page}: {body}");
    for text in texts {
        assert!(body.contains(text), "no {text:?} in {page}: {body}");
    }
}

async fn wait_for_text(orderer: &Orderer, page: &str, text: &str) {
    let path = format!("/console/{page}");
    let appears = async || orderer.get(&path).await.unwrap().1.contains(text);
    until(&format!("{path} shows {text}"), appears).await;
}

#[tokio::test]
async fn console_is_off_by_default_and_shows_no_blocks_without_tls() {
    let mut orderer = Node::on_free_ports(0).start().await;
    orderer.join_recorded("fixture1").await;
    let client = HttpClient::plain(orderer.ports.operations);
    assert_eq!(access(&client).await, [404, 404, 200, 200]);
    assert_eq!(client.get("/console/").await.body, "404 page not found\n");

    restart_with(&mut orderer, "QUORATE_CONSOLE_ENABLED", "true").await;
    assert_eq!(access(&client).await, [200, 403, 200, 200]);
    let advice = ["This port does not use TLS", "openssl pkcs12"];
    assert_page(&orderer, "blocks?channel=fixture1", 403, &advice).await;
    for method in ["POST", "PUT", "DELETE"] {
        let response = client.request(method, "/console/", &[], b"").await;
        assert_eq!(response.status, 405);
    }
}

#[tokio::test]
async fn monitoring_and_admin_certificates_grant_separate_rights() {
    let mut orderer = Node::on_free_ports(0);
    orderer.enable_console();
    orderer.configuration["Operations"]["TLS"]["ClientRootCAs"].take();
    orderer.run().await;
    orderer.join_recorded("fixture1").await;
    let [anonymous, monitor, admin, expired, untrusted] = [
        None,
        Some(Identity::read(MONITOR, "client")),
        Some(Identity::admin()),
        Some(Identity::special("orderer4-tls-expired")),
        Some(Identity::read(&MONITOR.replace("org1", "org2"), "client")),
    ]
    .map(|identity| HttpClient::new(orderer.ports.operations, identity));

    // Without monitoring CAs, the handshake accepts any certificate.
    for client in [&anonymous, &monitor, &expired, &untrusted] {
        assert_eq!(access(client).await, [401, 401, 401, 200]);
    }
    assert_eq!(access(&admin).await, [200, 200, 401, 200]);
    orderer.wait_for_logs(&["reads block 0", "CN=Admin@orderer.test"]).await;

    let roots = format!("[{}/ca.crt]", fixture(MONITOR).display());
    restart_with(&mut orderer, "OPERATIONS_TLS_CLIENTROOTCAS", &roots).await;
    assert_eq!(access(&anonymous).await, [401, 401, 401, 200]);
    assert_eq!(access(&monitor).await, [200, 403, 200, 200]);
    assert_eq!(access(&admin).await, [200, 200, 401, 200]);
    assert_eq!(access(&untrusted).await, [0; 4]);

    restart_with(&mut orderer, "OPERATIONS_TLS_CLIENTAUTHREQUIRED", "true").await;
    assert_eq!(access(&anonymous).await, [0; 4]);
    assert_eq!(access(&admin).await, [200, 200, 401, 401]);

    restart_with(&mut orderer, "QUORATE_CONSOLE_ENABLED", "false").await;
    assert_eq!(access(&admin).await, [0; 4]);

    // `Admin.TLS.ClientRootCAs` grants nothing while the admin endpoint does not use it.
    orderer.unset("QUORATE_CONSOLE_ENABLED");
    orderer.set("ADMIN_TLS_CLIENTROOTCAS", &roots);
    restart_with(&mut orderer, "ADMIN_TLS_ENABLED", "false").await;
    assert_eq!(access(&monitor).await, [200, 403, 200, 200]);
}

#[tokio::test]
async fn expired_certificate_is_reported_on_the_first_page() {
    let mut orderer = Node::on_free_ports(0).with("QUORATE_CONSOLE_ENABLED", "true");
    orderer.use_tls_pair("orderer4-tls-expired");
    orderer.run().await;
    assert_page(&orderer, "", 200, &["At risk"]).await;
    for page in ["", "certificates"] {
        assert_page(&orderer, page, 200, &["server TLS certificate of this orderer expired"]).await;
    }
}

#[tokio::test]
#[ignore = "full tier: reconfigures a real cluster"]
async fn pages_show_a_configuration_change_a_failover_and_onboarding() {
    let mut network = Network::create(4, 3, &STABLE_LEADER, |_| ()).await;
    for number in ALL {
        network.orderers[number].enable_console();
        network.run_and_join(number).await;
    }
    let leader = network.leader(&ALL).await;
    let follower = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let orderer = &network.orderers[follower];
    wait_for_text(orderer, "", "3 of 3 active").await;
    assert_page(orderer, "channel?name=books", 200, &["Only the leader knows"]).await;
    assert_page(orderer, "?show=leading", 200, &["No matching"]).await;
    assert_page(orderer, "?name=%3Cscript%3E", 200, &["No matching"]).await;
    assert_page(orderer, "channel?name=%3Cscript%3E", 404, &[]).await;

    let current = ChannelConfig::from_block(&network.latest_config(leader).await).unwrap();
    let mut desired = current.proto().clone();
    let values = &mut orderer_group(&mut desired).values;
    let timeout = "75ms".to_owned();
    values.get_mut("BatchTimeout").unwrap().value = BatchTimeout { timeout }.encode_to_vec();
    let update = update(CHANNEL, &current, &desired, &network.admin);
    orderer.client().submit(update).await.unwrap();
    orderer.wait_for_height(CHANNEL, 2).await;
    let change = ["timeout: 50ms -", "75ms", "Admin@orderer.test (OrdererOrgMSP)"];
    assert_page(orderer, "block?channel=books&number=1", 200, &change).await;

    let join_block = network.latest_config(follower).await.encode_to_vec();
    network.orderers[leader].kill();
    let orderer = &network.orderers[follower];
    wait_for_text(orderer, "?show=problems", "2 of 3 active").await;
    let previous = format!("<td>127.0.0.1:{}", network.orderers[leader].advertised_port);
    assert_page(orderer, "leaders", 200, &[&previous]).await;
    assert_page(orderer, "channel?name=books", 200, &[&previous, "<title>Gap: "]).await;

    network.orderers[other].kill();
    wait_for_text(&network.orderers[follower], "", "cannot order transactions in 1 of 1").await;

    // No orderer is left to send blocks, so the onboarding does not finish.
    network.orderers[follower].kill();
    let spare = &mut network.orderers[3];
    spare.enable_console();
    spare.run().await;
    spare.join(&join_block).await;
    wait_for_text(spare, "?show=onboarding", "0 of 2 blocks").await;
    assert_page(spare, "blocks?channel=books", 200, &["No blocks"]).await;
}

/// Encodes `value` in nested protobuf messages with the field numbers `path`, outermost first.
pub(super) fn nested(path: &[u32], value: &[u8]) -> Vec<u8> {
    path.iter().rfold(value.to_vec(), |inner, number| {
        let mut outer = Vec::new();
        wire::put_bytes(&mut outer, *number, &inner);
        outer
    })
}

/// Encodes an endorser transaction with [`SCRIPT`] as an argument, and `writes` writes.
fn invocation(writes: usize) -> Vec<u8> {
    let key = nested(&[1], "key\u{202e}".as_bytes());
    let write = nested(&[3], &[key, nested(&[3], SCRIPT)].concat());
    let namespace = [nested(&[1], SCRIPT), nested(&[2], &write.repeat(writes))];
    let arguments = [b"Transfer", SCRIPT, &[0xff; 100_000]].map(|value| nested(&[1], value));
    let payload = [
        nested(&[1, 1, 1, 3], &arguments.concat()),
        nested(&[2, 1, 2, 1, 2], &namespace.concat()),
        nested(&[2, 2, 1], &orderer_admin().creator()),
    ];
    nested(&[1, 2], &payload.concat())
}

#[tokio::test]
async fn hostile_huge_pruned_and_corrupt_blocks_give_small_escaped_pages() {
    use HeaderType::{Config, EndorserTransaction, Message};
    let signer = orderer_admin();
    let signed = |kind, data| envelope("fixture1", kind, data, &signer).encoded().clone();
    let small = || vec![Bytes::from_static(SCRIPT)];
    let hostile = vec![
        signed(EndorserTransaction, invocation(60)),
        signed(EndorserTransaction, invocation(10_000)),
        signed(Config, nested(&[1, 2], &nested(&[2], b"").repeat(50_000))),
        signed(Message, SCRIPT.repeat(10_000)),
        Bytes::from_static(SCRIPT),
        vec![0; 5 << 20].into(),
    ];
    let many = vec![Bytes::new(); 10_000];
    let huge = vec![vec![0; 33 << 20].into()];

    // Broadcast would reject most of this, so the blocks are written directly, one to each file. The
    // orderer is not a consenter of the channel.
    let mut orderer = Node::on_free_ports(1);
    {
        let ledgers = Ledgers::open_with_file_size(&orderer.data("ledger"), 1).unwrap();
        let store = ledgers.get_or_create("fixture1").unwrap();
        let genesis = StoredBlock::decode(bytes("genesis/fixture1.block")).unwrap();
        store.append(&genesis).unwrap();
        for envelopes in [small(), hostile, many, huge, small(), small(), small()] {
            let previous = store.newest().unwrap();
            let mut next = block::new_block(store.height(), previous.header_hash(), envelopes);
            block::sign(&mut next, BlockNumber::ZERO, &Default::default(), b"nonce", &signer)
                .unwrap();
            store.append(&StoredBlock::new(&next).unwrap()).unwrap();
        }
        store.sync().unwrap();
        store.prune(BlockNumber(2)).unwrap();
    }
    orderer.enable_console();
    orderer.run().await;
    let file = orderer.data("ledger/chains/fixture1/blockfile_000005");
    fs::write(file, [0; 4_096]).unwrap();

    let decoded = ["Transfer", "alert(1)", "(100000 bytes)", "key\\u{202e}", "10 further keys"];
    let cases: &[(&str, u16, &[&str])] = &[
        (
            "blocks?before=99",
            200,
            &["were pruned", "Unreadable", "Not read", "10,000 transactions"],
        ),
        ("blocks?before=0", 200, &["Block 2"]),
        ("block?number=0", 200, &["CONFIG"]),
        ("block?number=1", 410, &["was pruned"]),
        ("block?number=2", 200, &["is malformed", "than 4 MiB"]),
        ("block?number=3&page=18446744073709551615", 200, &["9,951 to 10,000"]),
        ("block?number=4", 409, &["limit of 32.0 MiB"]),
        ("block?number=5", 500, &["checksum mismatch"]),
        ("block?number=18446744073709551615", 404, &["below 8"]),
        ("block?number=-1", 400, &[]),
        ("transaction?block=2&index=0", 200, &decoded),
        ("transaction?block=2&index=1", 200, &["20000 fields"]),
        ("transaction?block=2&index=2", 200, &["20000 fields"]),
        ("transaction?block=2&index=3", 200, &["alert(1)"]),
        ("transaction?block=2&index=4", 409, &["is malformed"]),
        ("transaction?block=2&index=6", 404, &["6 transactions"]),
    ];
    for (page, status, texts) in cases {
        let page = format!("{page}&channel=fixture1");
        assert_page(&orderer, &page, *status, texts).await;
    }
}
