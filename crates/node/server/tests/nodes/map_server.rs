//! A network map service and doorman that a test controls, and that can be hostile.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::routing::{get, post};
use quorate_identity::{
    CertificateAuthority, CertificatePath, Csr, Identity, SecureHash, UnixTime, X500Name,
};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{
    MapReceipt, NetworkMapContent, SignedNetworkMap, SignedNetworkParameters, SignedNodeInfo,
    SignedParametersAck,
};
use quorate_node_network::services::zip_chain;
use quorate_runtime::Clock;
use quorate_testkit::poll::until;

use crate::world::*;

pub(crate) fn now() -> UnixTime {
    UnixTime(Clock::system().now_seconds())
}

/// A response that replaces the honest one.
#[derive(Clone)]
pub(crate) enum Fault {
    Body(Vec<u8>),
    Unavailable,
    Hang,
}

pub(crate) struct Served {
    pub(crate) map: NetworkMapContent,
    pub(crate) signer: Identity,
    /// Every node info that was ever published.
    pub(crate) infos: BTreeMap<SecureHash, SignedNodeInfo>,
    pub(crate) acknowledged: Vec<(X500Name, SecureHash)>,
    /// The receipts that nodes have returned.
    pub(crate) receipts: Vec<MapReceipt>,
    /// Faults by path below `/network-map`. The path of the map itself is empty.
    pub(crate) faults: BTreeMap<String, Fault>,
    /// The certificates for each submitted CSR. The index is the ID of the request.
    pub(crate) certificates: Vec<CertificatePath>,
    /// Whether the doorman rejects all requests. Otherwise it approves them at once.
    pub(crate) rejects: bool,
    requests: Vec<String>,
}

impl Served {
    pub(crate) fn signed(&self) -> Vec<u8> {
        SignedNetworkMap::sign(&self.map, &self.signer).unwrap().encode()
    }

    pub(crate) fn listed(&self, name: &X500Name) -> Option<&SignedNodeInfo> {
        self.infos.get(self.map.node_infos.get(name)?)
    }

    pub(crate) fn publish(&mut self, signed: SignedNodeInfo) -> Result<(), StatusCode> {
        let info = signed.unverified().unwrap();
        let name = info.identities[0].name();
        match self.listed(name) {
            Some(listed) if listed.hash() == signed.hash() => return Ok(()),
            Some(listed) if listed.unverified().unwrap().serial >= info.serial => {
                return Err(StatusCode::CONFLICT);
            }
            _ => self.map.serial += 1,
        }
        self.map.node_infos.insert(name.clone(), signed.hash());
        self.infos.insert(signed.hash(), signed);
        Ok(())
    }

    fn respond(&mut self, path: &str, body: &[u8]) -> Result<Vec<u8>, StatusCode> {
        match path {
            "" => return Ok(self.signed()),
            "/publish" => self.publish(SignedNodeInfo::decode(body).unwrap())?,
            "/receipt" => self.receipts.push(MapReceipt::decode(body).unwrap()),
            "/ack-parameters" => {
                let ack = SignedParametersAck::decode(body).unwrap();
                let trust = CertificateAuthority::development().trust();
                let (member, hash) = ack.verify(&trust, now()).unwrap();
                self.acknowledged.push((member.name().clone(), hash));
            }
            _ => {
                let hash = path.strip_prefix("/node-info/").unwrap().parse().unwrap();
                return Ok(self.infos.get(&hash).ok_or(StatusCode::NOT_FOUND)?.encode());
            }
        }
        Ok(Vec::new())
    }
}

#[derive(Clone)]
pub(crate) struct MapServer(Arc<Mutex<Served>>);

impl MapServer {
    /// Creates nodes that have only their keys and configuration, and a service that lists none of
    /// them. It runs until the test's runtime stops.
    pub(crate) async fn start(specs: Vec<NodeSpec>) -> (Self, TestNetwork) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url =
            format!("\ncompatibilityZoneURL = \"http://{}\"\n", listener.local_addr().unwrap());
        let organisations = Vec::from_iter(specs.iter().map(|spec| spec.organisation));
        let world = TestNetwork::new(specs).await;
        let mut parameters = Vec::new();
        for organisation in organisations {
            let file = |name| world.directory(organisation).join(name);
            parameters = std::fs::read(file("network-parameters")).unwrap();
            std::fs::remove_file(file("network-parameters")).unwrap();
            std::fs::remove_dir_all(file("additional-node-infos")).unwrap();
            let text = std::fs::read_to_string(file("node.conf")).unwrap();
            std::fs::write(file("node.conf"), text + &url).unwrap();
        }
        let server = Self(Arc::new(Mutex::new(Served {
            map: NetworkMapContent {
                serial: 1,
                expires_at: Timestamp::from_seconds(now().plus_days(1).0),
                poll_interval_millis: 100,
                node_infos: BTreeMap::new(),
                parameters: SignedNetworkParameters::decode(&parameters).unwrap(),
                update: None,
                crls: Vec::new(),
                former_members: [].into(),
                key_successions: Vec::new(),
            },
            signer: CertificateAuthority::development().network_map().clone(),
            infos: BTreeMap::new(),
            acknowledged: Vec::new(),
            receipts: Vec::new(),
            faults: BTreeMap::new(),
            certificates: Vec::new(),
            rejects: false,
            requests: Vec::new(),
        })));
        let router = axum::Router::new()
            .route("/certificate", post(submit))
            .route("/certificate/{id}", get(decide))
            .fallback(handle)
            .with_state(server.clone());
        tokio::spawn(async { axum::serve(listener, router).await });
        (server, world)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, Served> {
        self.0.lock().unwrap()
    }

    /// Changes the map and raises its serial.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Served) -> T) -> T {
        let mut state = self.state();
        state.map.serial += 1;
        change(&mut state)
    }

    pub(crate) fn fail(&self, path: &str, fault: Fault) {
        self.state().faults.insert(path.to_owned(), fault);
    }

    pub(crate) fn requests(&self, path: &str) -> usize {
        self.state().requests.iter().filter(|it| *it == path).count()
    }

    pub(crate) async fn wait_for_polls(&self, count: usize) {
        let expected = self.requests("") + count;
        until("the nodes have polled", async || self.requests("") >= expected).await;
    }
}

async fn submit(State(server): State<MapServer>, body: Bytes) -> String {
    let csr = Csr::parse(&body).unwrap();
    let ca = CertificateAuthority::development();
    let path = ca.doorman().certify(csr.role(), csr.name(), csr.public_key(), now());
    let mut state = server.state();
    state.certificates.push(path.unwrap());
    (state.certificates.len() - 1).to_string()
}

async fn decide(
    State(server): State<MapServer>,
    Path(id): Path<usize>,
) -> Result<Vec<u8>, StatusCode> {
    let state = server.state();
    if state.rejects {
        return Err(StatusCode::UNAUTHORIZED);
    }
    Ok(zip_chain(&state.certificates[id]))
}

async fn handle(
    State(server): State<MapServer>,
    uri: Uri,
    body: Bytes,
) -> Result<Vec<u8>, StatusCode> {
    let path = uri.path().strip_prefix("/network-map").unwrap();
    {
        let mut state = server.state();
        state.requests.push(path.to_owned());
        match state.faults.get(path).cloned() {
            None => return state.respond(path, &body),
            Some(Fault::Body(body)) => return Ok(body),
            Some(Fault::Unavailable) => return Err(StatusCode::SERVICE_UNAVAILABLE),
            Some(Fault::Hang) => {}
        }
    }
    std::future::pending().await
}
