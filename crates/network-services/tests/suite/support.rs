//! Starts instances in this process, with a manual clock, and acts as their members.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{
    CertRole, CertificateAuthority, Crl, Csr, Identity, KeyPair, NodeKeys, SignatureScheme,
    SigningKey, TrustStore, UnixTime, X500Name,
};
use quorate_ledger::network::{NetworkMapContent, NodeInfo, SignedNetworkMap, SignedNodeInfo};
use quorate_network_services::config::Configuration;
use quorate_network_services::parameters::{self, Changes};
use quorate_network_services::server::{self, Monitoring};
use quorate_network_services::signers::Signers;
use quorate_network_services::{Error, Registry, doorman};
use quorate_node_config::{ConfigurationError, LoadOptions};
use quorate_node_network::services::unzip_chain;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, ManualClock, Tasks};
use quorate_testkit::assert_contains;
use quorate_testkit::postgres::{Postgres, PostgresOptions};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

pub(crate) const DAY: Duration = Duration::from_hours(24);

pub(crate) fn name(organisation: &str) -> X500Name {
    X500Name::new(organisation, "London", "GB").unwrap()
}

pub(crate) fn key() -> SigningKey {
    KeyPair::generate(SignatureScheme::EcdsaP256).into()
}

pub(crate) fn csr(organisation: &str, key: &SigningKey) -> Vec<u8> {
    let csr = Csr::create(&name(organisation), None, CertRole::NodeCa, key);
    csr.unwrap().der().to_vec()
}

pub(crate) fn new_ca() -> CertificateAuthority {
    let now = UnixTime(Clock::system().now_seconds());
    CertificateAuthority::generate(&name("Operator"), SignatureScheme::Ed25519, now).unwrap()
}

pub(crate) fn signers_of(ca: &CertificateAuthority) -> Signers {
    Signers::new(ca.doorman().clone(), Vec::new(), ca.network_map().clone()).unwrap()
}

pub(crate) fn node_info(identities: &[&Identity], serial: u64) -> SignedNodeInfo {
    let info = NodeInfo {
        addresses: vec!["localhost:10002".parse().unwrap()],
        identities: identities.iter().map(|it| (*it).into()).collect(),
        platform_version: 1,
        serial,
    };
    SignedNodeInfo::sign(&info, &Vec::from_iter(identities.iter().map(|it| it.key()))).unwrap()
}

#[track_caller]
pub(crate) fn assert_refused<T>(result: Result<T, impl std::error::Error>, reason: &str) {
    assert_contains(&error_chain(&result.err().expect("a refusal")), reason);
}

pub(crate) struct Database {
    pub(crate) directory: TempDir,
    pub(crate) postgres: Option<Postgres>,
    url: String,
}

impl Database {
    pub(crate) fn sqlite() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            postgres: None,
            url: "jdbc:sqlite:network.db".into(),
        }
    }

    pub(crate) fn postgres() -> Self {
        let options = PostgresOptions { durable: false, settings: Vec::new() };
        let server = Postgres::start(&options).unwrap();
        let url = server.create_database("network").unwrap();
        server.psql("network", "CREATE SCHEMA services").unwrap();
        Self { url, postgres: Some(server), ..Self::sqlite() }
    }

    pub(crate) fn configure(&self, settings: &str) -> Result<Configuration, ConfigurationError> {
        let base = self.directory.path();
        let url = &self.url;
        let text = format!(
            "address = \"127.0.0.1:0\"\ndataSourceProperties.dataSource.url = {url:?}\n\
             database {{ runMigration = true, schema = services }}\n{settings}"
        );
        std::fs::write(base.join("network.conf"), text).unwrap();
        let options = LoadOptions {
            environment: [("TOKEN", "sesame")].into_iter().collect(),
            ..LoadOptions::default()
        };
        Configuration::load(base, None, &options)
    }
}

pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    pub(crate) async fn read(mut stream: TcpStream) -> Self {
        let mut bytes = Vec::new();
        // A reset follows the response if the server has not read the whole request.
        let _ = stream.read_to_end(&mut bytes).await;
        let end = bytes.windows(4).position(|it| it == b"\r\n\r\n").unwrap();
        let body = bytes.split_off(end + 4);
        let head = String::from_utf8(bytes).unwrap();
        Self { status: head[9..12].parse().unwrap(), head, body }
    }

    /// Asserts the status and a part of the body, and returns the body.
    #[track_caller]
    pub(crate) fn expect(&self, status: u16, part: &str) -> String {
        let text = String::from_utf8_lossy(&self.body).into_owned();
        assert_eq!(self.status, status, "{text}");
        assert_contains(&text, part);
        text
    }

    #[track_caller]
    pub(crate) fn ok(&self) -> String {
        self.expect(200, "")
    }
}

pub(crate) struct Instance {
    pub(crate) registry: Arc<Registry>,
    pub(crate) address: SocketAddr,
    pub(crate) monitoring: Monitoring,
    tasks: Tasks,
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.tasks.shutdown().request("the test has ended");
    }
}

impl Instance {
    pub(crate) async fn start(
        configuration: &Configuration,
        signers: Signers,
        clock: &Clock,
    ) -> Result<Self, Error> {
        let registry =
            Arc::new(Registry::with_signers(configuration, signers, clock.clone()).await?);
        let tasks = Tasks::new("test");
        let monitoring = Monitoring::default();
        let address = server::start(registry.clone(), &tasks, monitoring.clone()).await?;
        Ok(Self { registry, address, monitoring, tasks })
    }

    /// Connects from the address `127.0.0.<client>`.
    pub(crate) async fn connect(&self, client: u8) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, client], 0).into()).unwrap();
        socket.connect(self.address).await.unwrap()
    }

    pub(crate) async fn send(&self, client: u8, target: &str, headers: &str, body: &[u8]) -> Reply {
        let mut stream = self.connect(client).await;
        let length = body.len();
        let head = format!(
            "{target} HTTP/1.1\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
        );
        let _ = stream.write_all(&[head.as_bytes(), body].concat()).await;
        Reply::read(stream).await
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.send(1, &format!("GET {path}"), "", &[]).await
    }

    pub(crate) async fn post(&self, path: &str, body: &[u8]) -> Reply {
        self.send(1, &format!("POST {path}"), "", body).await
    }

    pub(crate) async fn submit(&self, organisation: &str, key: &SigningKey) -> Reply {
        self.post("/certificate", &csr(organisation, key)).await
    }

    pub(crate) async fn decision(&self, id: &str) -> Reply {
        self.get(&format!("/certificate/{id}")).await
    }

    pub(crate) async fn publish(&self, identity: &Identity, serial: u64) -> Reply {
        let signed = node_info(&[identity], serial);
        self.post("/network-map/publish", &signed.encode()).await
    }

    /// Submits a request, approves it, and fetches the certificates.
    pub(crate) async fn certify(
        &self,
        name: &X500Name,
        role: CertRole,
        key: SigningKey,
    ) -> Identity {
        let csr = Csr::create(name, None, role, &key).unwrap();
        let id = self.post("/certificate", csr.der()).await.ok();
        doorman::approve(&self.registry, &id, false).await.unwrap();
        Identity::new(key, unzip_chain(&self.decision(&id).await.body).unwrap()).unwrap()
    }
}

/// Two instances, `a` and `b`, of a network that has its first parameters.
pub(crate) struct Network {
    pub(crate) a: Instance,
    pub(crate) b: Instance,
    pub(crate) ca: CertificateAuthority,
    pub(crate) configuration: Configuration,
    pub(crate) clock: Clock,
    pub(crate) time: ManualClock,
    pub(crate) database: Database,
}

impl Network {
    pub(crate) async fn start(database: Database, settings: &str) -> Self {
        let configuration = database.configure(settings).unwrap();
        let ca = new_ca();
        let (clock, time) = Clock::manual(Clock::system().now_micros());
        let start =
            async || Instance::start(&configuration, signers_of(&ca), &clock).await.unwrap();
        // SQLite refuses a connection while another one creates the file.
        let (a, b) = match database.postgres {
            Some(_) => tokio::join!(start(), start()),
            None => (start().await, start().await),
        };
        b.get("/network-map").await.expect(503, "no parameters yet");
        parameters::set(&a.registry, &Changes::default()).await.unwrap();
        Self { a, b, ca, configuration, clock, time, database }
    }

    pub(crate) async fn instance(&self, signers: Signers) -> Result<Instance, Error> {
        Instance::start(&self.configuration, signers, &self.clock).await
    }

    pub(crate) fn now(&self) -> UnixTime {
        UnixTime(self.clock.now_seconds())
    }

    pub(crate) fn legal_identity(&self, node_ca: &Identity) -> Identity {
        let keys = NodeKeys::issue(node_ca.clone(), key(), key(), self.ca.trust(), self.now());
        keys.unwrap().legal_identity().clone()
    }

    /// Registers a member and publishes its node info. Returns its node CA and its legal identity.
    pub(crate) async fn join(&self, organisation: &str) -> (Identity, Identity) {
        let ca = self.a.certify(&name(organisation), CertRole::NodeCa, key()).await;
        let identity = self.legal_identity(&ca);
        self.a.publish(&identity, 1).await.ok();
        (ca, identity)
    }

    /// Fetches the map from `b`, verifies it against `trust`, and adds its CRLs to `trust`.
    pub(crate) async fn poll(&self, trust: &TrustStore) -> NetworkMapContent {
        let reply = self.b.get("/network-map").await;
        reply.ok();
        let signed = SignedNetworkMap::decode(&reply.body).unwrap();
        let map = signed.verify(trust, self.now()).unwrap();
        map.parameters.verify(trust, self.now()).unwrap();
        if let Some(update) = &map.update {
            update.verify(trust, self.now()).unwrap();
        }
        for crl in &map.crls {
            let crl: Crl = borsh::from_slice(crl).unwrap();
            trust.add_crl(&crl, self.now()).unwrap();
        }
        map
    }

    pub(crate) async fn map(&self) -> NetworkMapContent {
        self.poll(&self.ca.trust()).await
    }

    /// Returns the organisations that the map lists.
    pub(crate) async fn listed(&self) -> Vec<String> {
        let names = self.map().await.node_infos.into_keys();
        names.map(|it| it.organisation().to_owned()).collect()
    }
}
