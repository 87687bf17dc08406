//! The orderer under attack, and the checks that it must always pass.

use quorate_testkit::poll::TIMEOUT;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::client::TlsStream;

use crate::orderer::support::{HttpClient, Identity, Node, bytes, connector};

/// A valid transaction on `fixture1`. The orderer accepts duplicates.
pub(crate) const TRANSACTION: &str = "statuses/requests/b-ok-endorser-client.pb";

/// One orderer that serves the channel `fixture1` alone.
pub(crate) struct Victim {
    pub(crate) orderer: Node,
}

impl Victim {
    pub(crate) async fn start() -> Self {
        // The tests open many connections.
        raise_open_file_limit();
        let node = Node::on_free_ports(0).for_replay().with("GENERAL_MAXRECVMSGSIZE", "1048576");
        let orderer = node.start().await;
        orderer.join_recorded("fixture1").await;
        orderer.wait_until_leader("fixture1").await;
        Self { orderer }
    }

    /// Returns the gRPC, admin and operations ports.
    pub(crate) fn ports(&self) -> [u16; 3] {
        let ports = self.orderer.ports;
        [ports.general, ports.admin, ports.operations]
    }

    /// Opens a TLS connection to the gRPC port.
    pub(crate) async fn connect(
        &self,
        identity: Option<&Identity>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect(("127.0.0.1", self.orderer.ports.general)).await?;
        let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
        connector(identity, &[b"h2"]).connect(name, socket).await
    }

    /// Checks that a broadcast, an admin request and a health check succeed.
    pub(crate) async fn assert_serving(&self, attack: &str) {
        let started = Instant::now();
        let client = async {
            let line = self.orderer.connect().await;
            assert_eq!(line.submit(bytes(TRANSACTION)).await.0, 200, "{attack}");
        };
        let served = timeout(TIMEOUT, client).await;
        assert!(served.is_ok(), "{attack}: no client is served");
        let admin = self.orderer.admin();
        let operator = timeout(TIMEOUT, admin.get("/participation/v1/channels/fixture1")).await;
        assert!(operator.is_ok(), "{attack}: no operator is served");
        let health = HttpClient::plain(self.orderer.ports.operations);
        let health = timeout(TIMEOUT, health.get("/healthz")).await;
        assert!(health.is_ok_and(|response| response.status == 200), "{attack}: health");
        eprintln!(
            "{attack}: others are served in {:?}; {} KiB",
            started.elapsed(),
            self.orderer.resident_kib()
        );
    }

    /// Checks that resident memory is below `limit_kib` and that nothing has panicked.
    pub(crate) fn assert_healthy(&self, limit_kib: u64) {
        let resident = self.orderer.resident_kib();
        assert!(resident < limit_kib, "{resident} KiB are in memory");
        assert!(!self.orderer.log().contains("panicked"));
    }

    /// Checks that the orderer still shuts down cleanly.
    pub(crate) async fn stop(mut self) {
        self.orderer.stop_cleanly().await;
    }
}

/// Raises this process's open file limit to the hard limit and returns it. The orderer raises its
/// own limit.
pub(crate) fn raise_open_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    setrlimit(Resource::Nofile, raised).unwrap();
    limit.maximum.unwrap_or(u64::MAX)
}
