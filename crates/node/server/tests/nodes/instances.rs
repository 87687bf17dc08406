//! A test harness for several instances of one node, in this process.
//!
//! ```text
//! let world = TestNetwork::new(vec![node_spec("PartyA").in_mode(Mode::HotHot)]).await;
//! let [one, two] = world.start_instances("PartyA").await;
//! ```
//!
//! Instances are numbered from 0, and instance 1 has the machine name `m1`. Each has its own base
//! directory and ports, and the node advertises all their P2P addresses.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_flow::Partition;
use quorate_ledger::network::NetworkHostAndPort;
use quorate_node_config::Mode;
use quorate_rpc::{Client, Options, Password};
use quorate_storage::DatabaseUrl;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::proxy::Proxy;

use crate::world::*;

/// The number of P2P addresses that a node advertises.
const MAX_INSTANCES: usize = 3;

/// Lease intervals for a test that waits for a lease to expire. Add them after
/// [`NodeSpec::in_mode`].
pub(crate) const SHORT_LEASE: &str =
    "highAvailability { updateInterval = 300, waitInterval = 2500 }";

impl NodeSpec {
    /// Lets the node have up to three instances. Their leases are long, so that none expires on a
    /// loaded host.
    pub(crate) fn in_mode(self, mode: Mode) -> Self {
        let others = (1..MAX_INSTANCES).map(|_| format!("\"127.0.0.1:{}\"", free_port()));
        let others = others.collect::<Vec<_>>().join(", ");
        self.with(&format!(
            "highAvailability {{ mode = {mode}, waitInterval = 60s }}\n\
             additionalP2PAddresses = [{others}]"
        ))
    }
}

/// A running instance, in any role.
pub(crate) struct Instance {
    pub(crate) node: StartedNode,
    pub(crate) machine: String,
    pub(crate) p2p: SocketAddr,
    pub(crate) rpc: SocketAddr,
    /// The instance's path to PostgreSQL, which a test can cut. `None` on SQLite.
    pub(crate) database: Option<Proxy>,
}

impl TestNetwork {
    /// Returns the base directory of an instance, and creates it if necessary.
    pub(crate) fn instance_directory(&self, organisation: &str, number: usize) -> PathBuf {
        // The bootstrapper would take a sibling of the node's directory for another node.
        let label = format!("instances/{organisation}-{number}");
        let directory = self.directory(&label);
        if directory.exists() {
            return directory;
        }
        std::fs::create_dir_all(self.directory("instances")).unwrap();
        let original = load_configuration(&self.directory(organisation));
        let mut extra = format!(
            "\nhighAvailability.machineName = m{number}\nmessagingServerAddress = \"{}\"\n\
             rpcSettings.address = \"127.0.0.1:{}\"\nwebAddress = \"127.0.0.1:{}\"\n",
            original.advertised_addresses[number],
            free_port(),
            free_port()
        );
        if let DatabaseUrl::Sqlite { path } = &original.database.url {
            let url = format!("jdbc:sqlite:{}", path.display());
            writeln!(extra, "dataSourceProperties.dataSource.url = \"{url}\"").unwrap();
        }
        self.copy(organisation, &label, |text| text + &extra)
    }

    /// Starts or restarts an instance, and waits until it serves or is a standby.
    pub(crate) async fn start_instance(
        &self,
        organisation: &'static str,
        number: usize,
    ) -> Instance {
        let directory = self.instance_directory(organisation, number);
        let original = load_configuration(&self.directory(organisation));
        let mut database = None;
        if !matches!(original.database.url, DatabaseUrl::Sqlite { .. })
            && let Some((port, name)) = self.postgres_database(organisation)
        {
            let port = database.insert(Proxy::start(port).unwrap()).port();
            let file = directory.join("node.conf");
            let mut text = std::fs::read_to_string(&file).unwrap();
            let url = format!("jdbc:postgresql://127.0.0.1:{port}/{name}");
            writeln!(text, "\ndataSourceProperties.dataSource.url = \"{url}\"").unwrap();
            std::fs::write(file, text).unwrap();
        }
        let instance = self.start_without_proxy(organisation, number).await;
        Instance { database, ..instance }
    }

    /// Like [`Self::start_instance`], but with direct connections to the database.
    pub(crate) async fn start_without_proxy(
        &self,
        organisation: &'static str,
        number: usize,
    ) -> Instance {
        let directory = self.instance_directory(organisation, number);
        let configuration = load_configuration(&directory);
        let local = |address: &NetworkHostAndPort| ([127, 0, 0, 1], address.port()).into();
        let node = self.launch(organisation, &directory, self.apps(organisation));
        let instance = Instance {
            node: node.await.unwrap(),
            machine: configuration.mutual_exclusion.machine_name,
            p2p: local(&configuration.p2p_listen),
            rpc: local(configuration.rpc.address.as_ref().unwrap()),
            database: None,
        };
        until("the instance has started", async || {
            matches!(instance.node.role().await.as_str(), "active" | "standby")
        })
        .await;
        // A standby skips its heartbeat while a SQLite file is busy. Until it has sent one, it
        // cannot be preferred or drained, and the other instances do not count on it.
        let prefix = format!("{}:", instance.machine);
        until("the instance is in the database", async || {
            let listed = instance.node.socket.instances().await.unwrap_or_default();
            let mut listed = listed.iter();
            listed.any(|it| it.instance.starts_with(&prefix) && it.role != "waiting")
        })
        .await;
        instance
    }

    /// Starts `N` instances one after the other. In hot-hot, waits until they have equal shares of
    /// the partitions. Otherwise the first one is active.
    pub(crate) async fn start_instances<const N: usize>(
        &self,
        organisation: &'static str,
    ) -> [Instance; N] {
        let mut instances = Vec::new();
        for number in 0..N {
            instances.push(self.start_instance(organisation, number).await);
        }
        if load_configuration(&self.directory(organisation)).mode() == Mode::HotHot {
            wait_until_balanced(&Vec::from_iter(&instances)).await;
        }
        instances.try_into().ok().unwrap()
    }
}

impl Instance {
    /// Stops the instance as a termination signal would.
    pub(crate) async fn stop(self) {
        self.node.stop().await;
    }

    /// Connects a client to this instance only.
    pub(crate) async fn client(&self) -> Client {
        client_of(&[self]).await
    }

    /// Returns the number of partitions that the instance serves.
    pub(crate) async fn partitions(&self) -> usize {
        let status = self.node.socket.report().await.unwrap();
        status.report["partitions"].as_u64().unwrap_or(0) as usize
    }

    pub(crate) async fn wait_for_role(&self, role: &str) {
        let description = format!("{} is {role}", self.machine);
        until(&description, async || self.node.role().await == role).await;
    }

    /// Drains the instance, or ends that. Does not wait for the partitions to move.
    pub(crate) async fn set_drained(&self, drained: bool) {
        self.node.socket.set_drained(None, drained).await.unwrap();
    }

    /// Makes this instance the preferred one. Does not wait for the switch.
    pub(crate) async fn prefer(&self) {
        self.node.socket.prefer(None).await.unwrap();
    }
}

/// Connects a client that fails over between `instances`.
pub(crate) async fn client_of(instances: &[&Instance]) -> Client {
    let addresses = instances.iter().map(|instance| instance.rpc.to_string());
    let mut options = Options::new(addresses, "admin", Password::new("secret"));
    options.backoff_max = options.backoff_min;
    // A heavily loaded host must not break the connection.
    options.keep_alive_timeout = TIMEOUT;
    Client::connect(options).await.unwrap()
}

/// Waits until `instances` serve all partitions, in equal shares.
pub(crate) async fn wait_until_balanced(instances: &[&Instance]) {
    let share = Partition::COUNT / instances.len();
    until("the partitions are balanced", async || {
        let mut counts = Vec::new();
        for instance in instances {
            counts.push(instance.partitions().await);
        }
        counts.iter().sum::<usize>() == Partition::COUNT
            && counts.iter().all(|count| (share..=share + 1).contains(count))
    })
    .await;
}

pub(crate) async fn stop_instances(instances: impl IntoIterator<Item = Instance>) {
    for instance in instances {
        instance.stop().await;
    }
}
