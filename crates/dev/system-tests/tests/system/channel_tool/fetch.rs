//! Blocks fetched from a Deliver service that serves the recorded chain.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quorate_blockstore::{BlockStore, Ledgers, StoredBlock};
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::Status;
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{ClientAuth, Credentials, Roots, ServerTls};
use quorate_orderer::api::deliver::{Channel, Channels, DeliverOptions, DeliverService};
use quorate_orderer::metrics::OrdererMetrics;
use quorate_orderer::transport::grpc::{
    AtomicBroadcastServer, Broadcast, Caller, Requests, Responses,
};
use quorate_orderer::transport::listener::{Listener, ListenerOptions};
use quorate_runtime::{Clock, Metrics, Tasks};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::watch;
use tonic::service::Routes;

use crate::channel_tool::{CommandOutput, fixture, quorate, text};

const HEIGHT: u64 = 32;

struct Recorded {
    config: Arc<ChannelConfig>,
    store: BlockStore,
    outage: watch::Sender<bool>,
}

impl Channel for Recorded {
    fn config(&self) -> Arc<ChannelConfig> {
        self.config.clone()
    }

    fn store(&self) -> &BlockStore {
        &self.store
    }

    fn outage(&self) -> watch::Receiver<bool> {
        self.outage.subscribe()
    }
}

struct OnlyChannel(Arc<Recorded>);

impl Channels for OnlyChannel {
    fn channel(&self, id: &str) -> Result<Arc<dyn Channel>, Status> {
        if id == "fixture" { Ok(self.0.clone()) } else { Err(Status::NotFound) }
    }
}

struct NoBroadcast;

impl Broadcast for NoBroadcast {
    fn broadcast(&self, _: Caller, _: Requests) -> Responses<BroadcastResponse> {
        stream::empty().boxed()
    }
}

fn block(number: u64) -> Bytes {
    fs::read(fixture(&format!("chain/{number:02}.block"))).unwrap().into()
}

pub(crate) fn node(name: &str, file: &str) -> String {
    text(&fixture(&format!(
        "crypto/ordererOrganizations/orderer.test/orderers/{name}.orderer.test/tls/{file}"
    )))
}

fn admin_msp(org: &str) -> String {
    text(&fixture(&format!("crypto/peerOrganizations/{org}/users/Admin@{org}/msp")))
}

/// An orderer that requires client certificates, with a working directory.
pub(crate) struct Orderer {
    pub(crate) address: String,
    channel: Arc<Recorded>,
    dir: TempDir,
    _tasks: Tasks,
}

impl Orderer {
    async fn start() -> Self {
        Self::with((0..HEIGHT).map(block), |_| Arc::new(NoBroadcast)).await
    }

    /// Starts an orderer with the given blocks and Broadcast handler.
    pub(crate) async fn with(
        blocks: impl IntoIterator<Item = Bytes>,
        broadcast: impl FnOnce(BlockStore) -> Arc<dyn Broadcast>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open(&dir.path().join("ledger")).unwrap();
        let store = ledgers.get_or_create("fixture").unwrap();
        let mut config = None;
        for bytes in blocks {
            let block = StoredBlock::decode(bytes).unwrap();
            store.append(&block).unwrap();
            if block.last_config() == Some(block.number()) {
                config = ChannelConfig::from_block(&block.block()).ok();
            }
        }
        let channel = Arc::new(Recorded {
            config: Arc::new(config.unwrap()),
            store,
            outage: watch::Sender::new(false),
        });
        let registry = Metrics::new();
        let metrics = OrdererMetrics::new(&registry, false);
        let options = DeliverOptions {
            time_window: Duration::from_secs(15 * 60),
            no_expiration_checks: false,
            tls_binding: true,
        };
        let channels = Arc::new(OnlyChannel(channel.clone()));
        let deliver = DeliverService::new(channels, options, Clock::system(), &metrics.deliver);
        let broadcast = broadcast(channel.store.clone());
        let deliver = Arc::new(deliver);
        let service = AtomicBroadcastServer::new(broadcast, deliver, 1 << 20, &metrics.grpc);
        let pem = |file: &str| fs::read(node("orderer0", file)).unwrap();
        let tls = ServerTls {
            credentials: Credentials::from_pem(&pem("server.crt"), &pem("server.key")).unwrap(),
            roots: Roots::from_pem([&pem("ca.crt")[..]]).unwrap(),
            client_auth: ClientAuth::Required,
            clock: Arc::new(|| UnixTime(Clock::system().now_seconds())),
            grace: Duration::ZERO,
            alpn: vec![b"h2".to_vec()],
        };
        let options = ListenerOptions { tls: Some(tls), ..ListenerOptions::default() };
        let listener = Listener::bind("127.0.0.1:0", options).await.unwrap();
        let address = listener.address().to_string();
        let tasks = Tasks::new("test");
        listener.serve(Routes::new(service), &metrics.grpc, &tasks);
        Self { address, channel, dir, _tasks: tasks }
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn height(&self) -> u64 {
        self.channel.store.height().0
    }

    fn fetch(&self, block: &str, more: &[&str]) -> CommandOutput {
        self.fetch_by("org1.test", "Org1MSP", block, "fixture", more)
    }

    fn fetch_by(
        &self,
        org: &str,
        msp_id: &str,
        block: &str,
        channel: &str,
        more: &[&str],
    ) -> CommandOutput {
        let [ca, certificate, key] =
            ["ca.crt", "server.crt", "server.key"].map(|file| node("orderer1", file));
        let msp = admin_msp(org);
        let mut arguments = vec!["channel", "fetch", block];
        arguments.extend(["-o", &self.address, "-c", channel]);
        arguments.extend(["--tls-ca", &ca]);
        arguments.extend(["--client-cert", &certificate, "--client-key", &key]);
        arguments.extend(["--msp-dir", &msp, "--msp-id", msp_id]);
        arguments.extend(more);
        quorate(self.dir(), &arguments, &[])
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fetched_blocks_match_the_ledger() {
    let orderer = Orderer::start().await;
    let newest = HEIGHT - 1;
    let config = orderer.channel.store.last_config_number().unwrap().0;
    assert_ne!(config, newest);
    for (position, number) in [("newest", newest), ("oldest", 0), ("config", config), ("7", 7)] {
        let outcome = orderer.fetch(position, &[]);
        assert_eq!(outcome.err, format!("Received block: {number}\n"));
        let file = format!("fixture_{position}.block");
        assert_eq!(
            outcome.assert_success(),
            format!("block {number} of channel fixture written to {file}\n")
        );
        assert_eq!(fs::read(orderer.dir().join(file)).unwrap(), block(number));
    }
    // Write to a named file twice, then to standard output.
    for _ in 0..2 {
        orderer.fetch("3", &["mine.block"]).assert_success();
    }
    assert_eq!(fs::read(orderer.dir().join("mine.block")).unwrap(), block(3));
    let outcome = orderer.fetch("3", &["-"]);
    assert_eq!(outcome.out, block(3));
    // A named pipe is written to, not replaced. The same applies to `/dev/null`.
    let pipe = orderer.dir().join("pipe");
    let made = Command::new("mkfifo").arg(&pipe).status().unwrap();
    assert!(made.success());
    let at = pipe.clone();
    let reader = std::thread::spawn(move || fs::read(at).unwrap());
    orderer.fetch("3", &["pipe"]).assert_success();
    assert!(fs::metadata(&pipe).unwrap().file_type().is_fifo());
    assert_eq!(reader.join().unwrap(), block(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn rejections_include_hints() {
    let orderer = Orderer::start().await;
    orderer.fetch("99", &[]).assert_failure(&[
        "returned NOT_FOUND",
        "does not have block 99 yet",
        "--wait",
        "pruned",
    ]);
    orderer
        .fetch_by("org1.test", "Org1MSP", "newest", "nowhere", &[])
        .assert_failure(&["returned NOT_FOUND", "does not have channel nowhere"]);
    orderer.fetch_by("org2.test", "Org2MSP", "newest", "fixture", &[]).assert_failure(&[
        "returned FORBIDDEN",
        "Org2MSP",
        "/Channel/Readers",
    ]);
    orderer
        .fetch("32", &["--wait", "--timeout", "1"])
        .assert_failure(&["did not respond within 1s", "--timeout"]);

    orderer.channel.outage.send_replace(true);
    orderer.fetch("newest", &[]).assert_failure(&["returned SERVICE_UNAVAILABLE", "--best-effort"]);
    orderer.fetch("newest", &["--best-effort"]).assert_success();
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_errors_include_the_cause() {
    let orderer = Orderer::start().await;
    let msp = admin_msp("org1.test");
    let fetch = |address: &str, more: &[&str]| {
        let mut arguments = vec!["channel", "fetch", "newest", "-c", "fixture", "-o", address];
        arguments.extend(more);
        let environment =
            [("CORE_PEER_MSPCONFIGPATH", msp.as_str()), ("CORE_PEER_LOCALMSPID", "Org1MSP")];
        quorate(orderer.dir(), &arguments, &environment)
    };
    let ours = orderer.address.as_str();
    fetch(ours, &["--timeout", "5"]).assert_failure(&["not encrypted", "--tls-ca"]);
    let ca = node("orderer0", "ca.crt");
    fetch(ours, &["--tls-ca", &ca]).assert_failure(&["--client-cert and --client-key"]);
    let foreign =
        text(&fixture("crypto/peerOrganizations/org1.test/tlsca/tlsca.org1.test-cert.pem"));
    fetch(ours, &["--tls-ca", &foreign])
        .assert_failure(&["cannot connect to the orderer", "unknown authority"]);
    fetch("127.0.0.1:1", &["--tls-ca", &ca])
        .assert_failure(&["cannot connect to the orderer 127.0.0.1:1"]);
    fetch("orderer", &["--tls-ca", &ca])
        .assert_failure(&["invalid address `orderer`: expected host:port"]);
    fetch(ours, &["--tls-ca", "missing.pem"]).assert_failure(&["cannot read missing.pem"]);
    let key = text(&fixture("crypto/special/org1-revoked/key.pem"));
    fetch(ours, &["--tls-ca", &key]).assert_failure(&["key.pem"]);
    fetch(ours, &["--msp-dir", "missing"])
        .assert_failure(&["cannot load the MSP directory missing"]);
    assert_eq!(fs::read_dir(orderer.dir()).unwrap().count(), 1);
}

/// Consenters connect to each other with the same function.
#[tokio::test(flavor = "multi_thread")]
async fn remote_orderer_is_reached_through_https_proxy() {
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", proxy.local_addr().unwrap());
    let request = tokio::spawn(async move {
        let mut connection = BufReader::new(proxy.accept().await.unwrap().0).lines();
        connection.next_line().await.unwrap().unwrap()
    });
    let msp = admin_msp("org1.test");
    let environment = [
        ("CORE_PEER_MSPCONFIGPATH", msp.as_str()),
        ("CORE_PEER_LOCALMSPID", "Org1MSP"),
        ("HTTPS_PROXY", &url),
        ("NO_PROXY", "other.test"),
    ];
    let directory = TempDir::new().unwrap();
    let arguments = ["channel", "fetch", "newest", "-c", "fixture", "-o", "partner.test:7050"];
    quorate(directory.path(), &arguments, &environment).assert_failure(&["HTTPS_PROXY"]);
    assert_eq!(request.await.unwrap(), "CONNECT partner.test:7050 HTTP/1.1");
}
