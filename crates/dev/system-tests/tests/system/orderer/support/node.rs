//! An orderer with the recorded keys and certificates, in a directory of its own.

use std::fs;
use std::ops::{Deref, DerefMut};

use quorate_devtools::local_orderers::Ports;
use quorate_testkit::poll::until;
use quorate_testkit::test_dir::TestDir;

use super::{GrpcConnection, HttpClient, Identity, bytes};
use crate::orderer_harness::{Orderer, Program, fixture};

/// The ports of consenters in the recorded channels: orderer0 listens at the first, orderer1 at the
/// second.
const FIRST_PORT: u16 = 21050;
const PORTS_PER_ORDERER: u16 = 10;

/// One of the recorded orderers. Dropping it kills its process, and then saves its logs.
pub(crate) struct Node {
    orderer: Orderer,
    _directory: TestDir,
}

impl Deref for Node {
    type Target = Orderer;

    fn deref(&self) -> &Orderer {
        &self.orderer
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Orderer {
        &mut self.orderer
    }
}

impl Node {
    /// Creates fixture orderer `number` on free ports, which stay reserved while it is stopped.
    pub(crate) fn on_free_ports(number: usize) -> Self {
        Self::at(number, Ports::reserve())
    }

    /// Orderer `number` where the recorded channels say that it listens. The test must hold
    /// `RecordedPorts`.
    pub(crate) fn recorded(number: usize) -> Self {
        let general = FIRST_PORT + PORTS_PER_ORDERER * u16::try_from(number).unwrap();
        let ports = Ports { general, admin: general + 4, operations: general + 3 };
        Self::at(number, ports)
    }

    fn at(number: usize, ports: Ports) -> Self {
        let directory = TestDir::new().unwrap();
        let mut orderer = Orderer::new(number, directory.path(), &fixture("crypto"), ports);
        orderer.program = Program::ByName;
        orderer.configuration["General"]["Authentication"]["TimeWindow"] = "15m".into();
        orderer.configuration["Consensus"]["EvictionSuspicion"] = "5s".into();
        Self { orderer, _directory: directory }
    }

    /// Sets the environment variable `ORDERER_<key>`.
    #[must_use]
    pub(crate) fn with(mut self, key: &str, value: &str) -> Self {
        self.set(key, value);
        self
    }

    /// Widens the time window, so that the timestamps of recorded requests are accepted.
    #[must_use]
    pub(crate) fn for_replay(self) -> Self {
        self.with("GENERAL_AUTHENTICATION_TIMEWINDOW", "200000h")
    }

    /// Uses the TLS certificate and key in `crypto/special/<name>` from the next start.
    pub(crate) fn use_tls_pair(&mut self, name: &str) {
        let [certificate, key] = ["crt", "key"].map(|kind| {
            let file = fixture(&format!("crypto/special/{name}/server.{kind}"));
            file.display().to_string()
        });
        for prefix in ["GENERAL_TLS_", "GENERAL_CLUSTER_CLIENT", "ADMIN_TLS_"] {
            self.set(&format!("{prefix}CERTIFICATE"), &certificate);
            self.set(&format!("{prefix}PRIVATEKEY"), &key);
        }
    }

    /// Starts the process and waits until it serves.
    pub(crate) async fn start(mut self) -> Self {
        self.run().await;
        self
    }

    /// Opens a gRPC connection without a client certificate.
    pub(crate) async fn connect(&self) -> GrpcConnection {
        let connection = GrpcConnection::open(self.ports.general, None).await;
        connection.unwrap()
    }

    /// Returns a raw HTTP client for the participation API.
    pub(crate) fn admin(&self) -> HttpClient {
        HttpClient::new(self.ports.admin, Some(Identity::admin()))
    }

    /// How much memory the process holds now, in KiB.
    pub(crate) fn resident_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid().unwrap())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line.and_then(|rest| rest.trim().strip_suffix(" kB"));
        number.unwrap().trim().parse().unwrap()
    }

    /// Joins a channel with its recorded genesis block.
    pub(crate) async fn join_recorded(&self, channel: &str) {
        let block = bytes(&format!("genesis/{channel}.block"));
        let response = self.admin().join(&block).await;
        assert_eq!(response.status, 201, "{channel}: {}", response.body);
    }

    /// Waits until this orderer, the channel's only consenter, is its leader.
    pub(crate) async fn wait_until_leader(&self, channel: &str) {
        let elected = format!("Raft leader changed: 0 -> 1 channel={channel} ");
        self.wait_for_log(&elected).await;
    }

    /// Waits until this orderer knows the channel's leader. Returns the leader's Raft id.
    pub(crate) async fn leader(&self, channel: &str) -> u64 {
        let description = format!("{channel} has a leader");
        until(&description, async || self.known_leader(channel).await).await
    }

    /// Waits until this orderer has no leader and has logged the loss of the leader with Raft id
    /// `leader`.
    ///
    /// The log line alone is not sufficient, because an earlier election may have produced the same
    /// line.
    pub(crate) async fn wait_for_leader_loss(&self, channel: &str, leader: u64) {
        until(&format!("{channel} has no leader"), async || {
            self.reported_leader(channel).await == Some(0)
        })
        .await;
        self.wait_for_log(&format!("Raft leader changed: {leader} -> 0")).await;
    }
}
