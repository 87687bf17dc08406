//! Three orderer processes with the generated settings, and their faults.
//!
//! Every connection to an orderer passes through a proxy. The other orderers share one, and each
//! worker has its own, so that workers still reach an orderer that its peers cannot.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorate_devtools::local_network::{Engine, NetworkSpec};
use quorate_devtools::local_notary_cluster::LocalNotaryCluster;
use quorate_node_config::{LoadOptions, NodeConfiguration, OrderingConfiguration};
use quorate_notary::cluster::Log;
use quorate_runtime::{Clock, Entropy, Tasks};
use quorate_testkit::ports::free_port;
use quorate_testkit::proxy::Proxy;
use quorate_testkit::test_dir::TestDir;
use rustix::process::Signal;

use crate::fixture::{TestLog, WORKERS};

/// How long the orderers are without a quorum. It exceeds the election timeout.
const OUTAGE: Duration = Duration::from_millis(1_500);

#[derive(Debug, Clone, Copy)]
pub(super) enum OrdererFault {
    KillLeader,
    KillFollower,
    FreezeLeader,
    FreezeFollower,
    /// The leader receives nothing from the followers, but still accepts records from the workers.
    IsolateLeader,
    /// No orderer reaches another. This fault ends by itself.
    LoseQuorum,
    /// All orderers are killed, and restarted at once.
    KillAll,
}

pub(super) const ORDERER_FAULTS: [OrdererFault; 7] = [
    OrdererFault::KillLeader,
    OrdererFault::KillFollower,
    OrdererFault::FreezeLeader,
    OrdererFault::FreezeFollower,
    OrdererFault::IsolateLeader,
    OrdererFault::LoseQuorum,
    OrdererFault::KillAll,
];

fn quorate(subcommand: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-under-test"));
    command.arg(subcommand).env_clear();
    command
}

pub(super) struct Orderers {
    // Dropped in this order.
    cluster: LocalNotaryCluster,
    /// The proxies on the ports that the channel's configuration lists.
    peer_proxies: Vec<Proxy>,
    _directory: TestDir,
}

impl Orderers {
    /// Starts the orderers of a new cluster, and returns them with the workers' connections.
    pub(super) async fn start() -> (Self, Channel) {
        let directory = TestDir::new().unwrap();
        let spec = NetworkSpec {
            program: quorate,
            directory: Some(directory.path().to_owned()),
            keep: false,
            engine: Engine::Sqlite,
            durable: true,
            nodes: Vec::new(),
        };
        let mut cluster = LocalNotaryCluster::prepare(&spec).unwrap();
        let mut peer_proxies = Vec::new();
        let mut ports = Vec::new();
        for orderer in &mut cluster.orderers {
            let port = free_port();
            let variable = "ORDERER_GENERAL_LISTENPORT".to_owned();
            orderer.environment.insert(variable, port.to_string());
            peer_proxies.push(Proxy::start_on(orderer.advertised_port, port).unwrap());
            ports.push(port);
        }
        cluster.start_orderers().await.unwrap();
        let routes = (0..WORKERS).map(|worker| {
            let directory = &cluster.worker(worker).directory;
            let loaded = NodeConfiguration::load(directory, None, &LoadOptions::default());
            let mut ordering = loaded.unwrap().notary.unwrap().ordering.unwrap();
            let proxies = Vec::from_iter(ports.iter().map(|port| Proxy::start(*port).unwrap()));
            let address = |proxy: &Proxy| format!("127.0.0.1:{}", proxy.port());
            ordering.orderers = proxies.iter().map(address).collect();
            Route { ordering, proxies }
        });
        let channel = Channel(routes.collect());
        let orderers = Self { cluster, peer_proxies, _directory: directory };
        (orderers, channel)
    }

    /// Injects a fault. A quorum of orderers is running when this returns.
    pub(super) async fn inject(&mut self, fault: OrdererFault) {
        let leader = self.cluster.leader().await.unwrap();
        tracing::info!(?fault, leader, "injecting a fault");
        let orderers = &mut self.cluster.orderers;
        let follower = (leader + 1) % orderers.len();
        match fault {
            OrdererFault::KillLeader => orderers[leader].kill().unwrap(),
            OrdererFault::KillFollower => orderers[follower].kill().unwrap(),
            OrdererFault::FreezeLeader => orderers[leader].signal(Signal::STOP).unwrap(),
            OrdererFault::FreezeFollower => orderers[follower].signal(Signal::STOP).unwrap(),
            OrdererFault::IsolateLeader => self.peer_proxies[leader].silence(),
            OrdererFault::LoseQuorum => {
                self.peer_proxies.iter().for_each(Proxy::silence);
                tokio::time::sleep(OUTAGE).await;
                self.heal().await;
            }
            OrdererFault::KillAll => {
                orderers.iter_mut().for_each(|it| it.kill().unwrap());
                self.heal().await;
            }
        }
    }

    /// Ends all faults.
    pub(super) async fn heal(&mut self) {
        self.peer_proxies.iter().for_each(Proxy::resume);
        for orderer in &self.cluster.orderers {
            orderer.signal(Signal::CONT).unwrap();
        }
        self.cluster.start_orderers().await.unwrap();
    }
}

/// How one worker reaches the orderers.
struct Route {
    ordering: OrderingConfiguration,
    proxies: Vec<Proxy>,
}

/// The ordering channel, through the client that a node uses.
#[derive(Clone)]
pub(super) struct Channel(Arc<[Route]>);

impl TestLog for Channel {
    fn open(&self, worker: usize, tasks: &Tasks) -> Arc<dyn Log> {
        // The orderers would reject the worker's manual clock, which is years behind theirs.
        let ordering = &self.0[worker].ordering;
        let clock = Clock::system();
        quorate_notary_cluster::connect(ordering, &clock, &Entropy::system(), tasks).unwrap()
    }

    fn set_partitioned(&self, worker: usize, is_partitioned: bool) {
        for proxy in &self.0[worker].proxies {
            match is_partitioned {
                true => proxy.silence(),
                false => proxy.resume(),
            }
        }
    }
}
