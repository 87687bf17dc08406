//! A server that is restarted immediately after `kill -9` waits for the sockets and locks of its
//! predecessor.
//!
//! A killed process releases them one by one, some time after `kill` has returned. To make that
//! deterministic, the test holds them itself and releases each one only after the server has run
//! into it.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_devtools::process::Process;
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::TestDir;
use tokio::net::UnixListener;
use tokio::time::timeout;

use crate::faults::firewall::{PASSWORD, generate_keys, key_store_config};
use crate::faults::support::TIMEOUT;
use crate::faults::support::network::Network;

/// A server process that logs to a file. It is killed when dropped.
struct Server {
    process: Process,
    log: PathBuf,
}

impl Server {
    fn start(mut command: Command, directory: &Path) -> Result<Self> {
        let log = directory.join("server.log");
        let mut process = Process::new(log.clone());
        process.spawn(&mut command)?;
        Ok(Self { process, log })
    }

    /// Waits for a line that contains all of `parts`. Fails if the server exits.
    async fn wait_for_line(&mut self, parts: &[&str]) -> Result<()> {
        let what = format!("a log line has {parts:?}");
        let waited = within(TIMEOUT, &what, async || {
            let status = self.process.try_wait().unwrap();
            let log = fs::read_to_string(&self.log).unwrap();
            assert!(status.is_none(), "the server exited before {what}:\n{log}");
            log.lines().any(|line| parts.iter().all(|part| line.contains(part)))
        });
        Ok(waited.await?)
    }

    /// Closes each port as soon as the server waits for it. They must be in the order in which the
    /// server binds them.
    async fn release_ports(&mut self, ports: Vec<TcpListener>) -> Result<()> {
        for listener in ports {
            let address = listener.local_addr()?.to_string();
            self.wait_for_line(&[WAITING, &address]).await?;
        }
        Ok(())
    }
}

/// Part of the line that a server logs when it starts to wait.
const WAITING: &str = "for another process to exit";

fn hold_ports(ports: &[u16]) -> Result<Vec<TcpListener>> {
    let bind = |port: &u16| Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, *port))?);
    ports.iter().map(bind).collect()
}

fn hold_lock(directory: &Path, name: &str) -> Result<File> {
    fs::create_dir_all(directory)?;
    let file = File::create(directory.join(name))?;
    file.lock()?;
    Ok(file)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_waits_for_the_control_socket_and_ports() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &[NodeSpec::single("PartyB")])?;
    let node = network.node("PartyB");
    let control = UnixListener::bind(node.directory.join("control.sock"))?;
    let ports = &node.ports;
    let ports = hold_ports(&[ports.operations, ports.p2p, ports.rpc, ports.web])?;

    let mut server = Server::start(node.command(&["--log-to-console"]), &node.directory)?;
    // The node probes the socket by connecting, and keeps doing so while the socket accepts.
    for _ in 0..3 {
        timeout(TIMEOUT, control.accept()).await??;
    }
    drop(control);
    server.release_ports(ports).await?;
    server.wait_for_line(&["another node is using this directory; waiting"]).await?;
    server.wait_for_line(&["started up and registered"]).await?;
    drop(server);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn orderer_waits_for_ports_and_directory_locks() -> Result<()> {
    let _machine = machine::shared();
    let directory = TestDir::new()?;
    let root = directory.path();
    let keys = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fixtures/fabric/crypto/ordererOrganizations/orderer.test",
        "/orderers/orderer0.orderer.test"
    );
    let [general, cluster, operations, admin] = [(); 4].map(|()| free_port());
    let configuration = format!(
        "General:
  ListenAddress: 127.0.0.1
  ListenPort: {general}
  Cluster:
    ListenAddress: 127.0.0.1
    ListenPort: {cluster}
    ServerCertificate: {keys}/tls/server.crt
    ServerPrivateKey: {keys}/tls/server.key
    ClientCertificate: {keys}/tls/server.crt
    ClientPrivateKey: {keys}/tls/server.key
    RootCAs: [{keys}/tls/ca.crt]
  BootstrapMethod: none
  LocalMSPDir: {keys}/msp
  LocalMSPID: OrdererOrgMSP
FileLedger: {{Location: {0}/ledger}}
Consensus: {{WALDir: {0}/wal, SnapDir: {0}/snap}}
Operations: {{ListenAddress: '127.0.0.1:{operations}'}}
Admin: {{ListenAddress: '127.0.0.1:{admin}'}}
ChannelParticipation: {{Enabled: true}}
",
        root.display()
    );
    fs::write(root.join("orderer.yaml"), configuration)?;
    let mut command = crate::quorate("orderer");
    command.env("FABRIC_CFG_PATH", root);
    let ports = hold_ports(&[general, cluster, operations, admin])?;
    let ledger_lock = hold_lock(&root.join("ledger"), "lock")?;
    let wal_lock = hold_lock(&root.join("wal/_log"), "LOCK")?;

    let mut server = Server::start(command, root)?;
    server.release_ports(ports).await?;
    server.wait_for_line(&[WAITING, "FileLedger.Location"]).await?;
    drop(ledger_lock);
    server.wait_for_line(&[WAITING, "Consensus.WALDir"]).await?;
    drop(wal_lock);
    server.wait_for_line(&["Beginning to serve requests"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn firewall_waits_for_ports() -> Result<()> {
    let _machine = machine::shared();
    let directory = TestDir::new()?;
    let root = directory.path();
    let password = root.join("password");
    let keys = root.join("tunnel");
    fs::write(&password, PASSWORD)?;
    generate_keys("tunnel", &keys, &password)?;
    let [operations, tunnel, peers] = [(); 3].map(|()| free_port());
    let configuration = format!(
        r#"firewallMode = FloatOuter
operations.address = "127.0.0.1:{operations}"
inboundConfig.listeningAddress = "127.0.0.1:{peers}"
floatOuterConfig {{
  floatAddress = "127.0.0.1:{tunnel}"
  expectedCertificateSubject = "CN=bridge, O=Quorate, L=London, C=GB"
  tunnelSSLConfiguration {{ {} }}
}}
"#,
        key_store_config(&keys, "float")
    );
    fs::write(root.join("firewall.conf"), configuration)?;
    let mut command = crate::quorate("firewall");
    command.args(["--log-to-console", "-b"]).arg(root);
    // The port for peers is bound only when a bridge connects, and is retried indefinitely.
    let ports = hold_ports(&[operations, tunnel])?;

    let mut server = Server::start(command, root)?;
    server.release_ports(ports).await?;
    server.wait_for_line(&["started up in"]).await
}
