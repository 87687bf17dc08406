//! The HTTP API of the doorman and the network map, on a SQLite database that all inputs share.
//!
//! `h` takes an HTTP request (see `http_request`). The other selectors take content that the target
//! signs and posts: `c` the `CertificationRequestInfo` of a CSR, and `i` a member's node info.

use std::fs;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::http::{Request, StatusCode};
use quorate_identity::{CertRole, Csr};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{
    MapReceipt, NodeInfo, SignedNetworkMap, SignedNodeInfo, SignedParametersAck,
};
use quorate_network_services::config::Configuration;
use quorate_network_services::parameters::{self, Changes};
use quorate_network_services::server::fuzzing;
use quorate_network_services::signers::Signers;
use quorate_network_services::{Registry, doorman};

use crate::support::{
    CA, MEMBER, NOW, SEQUENCE, block_on, clock, der, der_lengths, http_request, input, key, name,
    node_info, respond, scratch_directory,
};

const CONFIGURATION: &str = r#"
    address = "127.0.0.1:0"
    dataSourceProperties.dataSource.url = "jdbc:sqlite:network.db"
    database.runMigration = true
    limits { trustedProxies = 1, maxPendingRequests = 100000, maxPendingRequestsPerClient = 100000 }
"#;
/// The DER encoding of the algorithm identifier of Ed25519.
const ED25519: [u8; 7] = [0x30, 5, 6, 3, 0x2b, 0x65, 0x70];
/// The seed of the key that signs fuzzed CSRs.
const APPLICANT: u8 = 10;

static REGISTRY: LazyLock<Arc<Registry>> = LazyLock::new(|| {
    let directory = scratch_directory();
    fs::write(directory.join("network.conf"), CONFIGURATION).unwrap();
    let configuration = Configuration::load(&directory, None, &Default::default()).unwrap();
    let signers = Signers::new(CA.doorman().clone(), Vec::new(), CA.network_map().clone()).unwrap();
    block_on(async {
        let registry = Registry::with_signers(&configuration, signers, clock()).await.unwrap();
        parameters::set(&registry, &Changes::default()).await.unwrap();
        let changes = Changes { max_message_size: Some(8 << 20), ..Changes::default() };
        let deadline = Timestamp::from_seconds(NOW.0) + Duration::from_hours(24);
        parameters::propose(&registry, &changes, "A new limit", deadline).await.unwrap();
        Arc::new(registry)
    })
});

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let post = |path, body| Request::post(path).body(body).unwrap();
    let request = match bytes {
        [b'h', rest @ ..] => http_request(rest)?,
        [b'c', info @ ..] => post("/certificate", signed_csr(info)),
        [b'i', rest @ ..] => {
            let mut info = NodeInfo::decode(rest).ok()?;
            info.identities = node_info().identities;
            post(
                "/network-map/publish",
                SignedNodeInfo::sign(&info, &[MEMBER.key()]).ok()?.encode(),
            )
        }
        _ => return None,
    };
    let response = respond(fuzzing::router(REGISTRY.clone()), request.clone());
    let status = response.status();
    assert!(
        !status.is_server_error()
            || status == StatusCode::NOT_IMPLEMENTED
            || is_full(response.body()),
        "a client has caused a failure: {response:?}"
    );
    if status.is_success() && request.method() == "POST" {
        assert!(is_authentic(request.uri().path(), request.body()), "a forgery was accepted");
    }
    status.is_success().then_some(())
}

/// Returns whether a response says that the doorman has reached its limit of pending requests.
fn is_full(body: &[u8]) -> bool {
    String::from_utf8_lossy(body).contains("pending certificate requests")
}

fn is_authentic(path: &str, body: &[u8]) -> bool {
    let trust = CA.trust();
    match path {
        "/certificate" => Csr::parse(body).is_ok(),
        "/network-map/publish" => SignedNodeInfo::decode(body).unwrap().verify(&trust, NOW).is_ok(),
        "/network-map/receipt" => MapReceipt::decode(body).unwrap().verify(&trust, NOW).is_ok(),
        _ => SignedParametersAck::decode(body).unwrap().verify(&trust, NOW).is_ok(),
    }
}

fn signed_csr(info: &[u8]) -> Vec<u8> {
    let signature = key(APPLICANT).sign(info);
    der(SEQUENCE, &[info, &ED25519[..], &[3, 65, 0], signature.as_bytes()].concat())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let csr = |organisation, seed| {
        let email = Some("operator@example.com");
        Csr::create(&name(organisation), email, CertRole::NodeCa, &key(seed).into()).unwrap()
    };
    let registry: &Registry = &REGISTRY;
    let (id, overview) = block_on(async {
        let id = doorman::submit(registry, csr("Approved", 11).der(), "client").await.unwrap();
        doorman::approve(registry, &id, false).await.unwrap();
        (id, parameters::show(registry).await.unwrap())
    });
    let applicant = csr("Applicant", APPLICANT);
    let content = &applicant.der()[der_lengths(applicant.der()).0..];
    let (header, length) = der_lengths(content);
    let info = SignedNodeInfo::sign(&node_info(), &[MEMBER.key()]).unwrap();
    let ack = SignedParametersAck::sign(overview.proposal.unwrap().hash, &MEMBER).unwrap();
    let request = Request::get("/network-map").body(Vec::new()).unwrap();
    let map = SignedNetworkMap::decode(respond(fuzzing::router(REGISTRY.clone()), request).body());
    let post = |path: &str, body: &[u8]| [format!("hPOST {path}\n\n").as_bytes(), body].concat();
    let get = |path: &str| format!("hGET {path}\nx-forwarded-for:10.0.0.1, [::1]:80").into_bytes();
    vec![
        input(b'c', &[&content[..header + length]]),
        input(b'i', &[node_info().encode()]),
        post("/certificate", csr("Other", 12).to_pem().as_bytes()),
        post("/network-map/publish", &info.encode()),
        post("/network-map/ack-parameters", &ack.encode()),
        post("/network-map/receipt", &map.unwrap().receipt().encode()),
        get(&format!("/certificate/{id}")),
        get("/certificate-revocation-list/subordinate"),
        get("/network-map"),
        get("/network-map/my-hostname"),
        get(&format!("/network-map/node-info/{}", info.hash())),
        get(&format!("/network-map/network-parameters/{}", overview.hash)),
    ]
}
