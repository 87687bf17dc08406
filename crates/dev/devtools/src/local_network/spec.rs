//! Describes a local network, and renders the `node.conf` of each instance.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorate_node_config::Mode;
use quorate_runtime::hocon::quote;
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{self, Postgres, ReplicationMode};

/// The fixed word that is both the user name and the password of the RPC user on every node of a
/// local demo or test network. It need not be secret, because these nodes listen only on 127.0.0.1.
pub const RPC_USER: &str = "demo";

/// The legal name of the notary service when several worker nodes provide it.
pub(crate) const NOTARY_SERVICE: &str = "O=Notary Service, L=Zurich, C=CH";

/// The setting that lets a package replace the built-in cash application.
pub(crate) const REPLACE_CASH: &str = "cordapps.replaceBuiltIn = [ cash ]";

/// A function that returns a command to run the given subcommand of `quorate`.
pub type Program = fn(&str) -> Command;

/// The database engine of a local network's nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Engine {
    /// One SQLite file per node
    Sqlite,
    /// A private PostgreSQL server with durable commits and one database per node
    Postgres,
}

impl Engine {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sqlite => "SQLite",
            Self::Postgres => "PostgreSQL",
        }
    }
}

/// Describes the local network to create.
#[derive(Debug)]
pub struct NetworkSpec {
    /// The program that bootstraps the network and runs the nodes.
    pub program: Program,
    /// The network's directory, or `None` for a temporary directory.
    pub directory: Option<PathBuf>,
    /// Whether to keep the network's temporary directory after the network is dropped.
    pub keep: bool,
    /// The database engine that all nodes of the network use.
    pub engine: Engine,
    /// Whether PostgreSQL syncs commits to disk.
    pub durable: bool,
    /// The nodes, each with a different organisation name.
    pub nodes: Vec<NodeSpec>,
}

/// Whether a node provides a notary service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A node that provides no notary service.
    Party,
    /// A non-validating notary.
    Notary,
    /// A notary that verifies each transaction with its backchain.
    ValidatingNotary,
    /// One of several workers of a notary, which share a database of spent states.
    NotaryWorker,
}

/// Describes one node. Its instances share their keys and one database.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    /// The organisation in the node's legal name.
    pub organisation: &'static str,
    /// Whether the node is a notary. By default, only the organisation `Notary` is one.
    pub role: Role,
    /// How the instances share the work. A single hot-cold instance needs no settings for it.
    pub mode: Mode,
    /// Extra settings, one entry per instance. They go to `mutualExclusionConfiguration` in
    /// hot-cold, and to `highAvailability` in the other modes.
    pub instances: Vec<&'static str>,
    /// The address on which each instance listens. If this is empty, all use 127.0.0.1.
    pub hosts: Vec<Ipv4Addr>,
    /// Whether to use the mode's own lease intervals instead of the two below.
    pub default_intervals: bool,
    /// How often the node's active instance renews the database lease that keeps it active.
    pub update_interval: Duration,
    /// The time after which the active instance's lease expires and a standby may take over. The
    /// default is longer than every test timeout, so that a takeover never results from expiry.
    pub wait_interval: Duration,
    /// The P2P ports of a proxy, load balancer or firewall that the node advertises as its address.
    pub advertised: Option<Vec<u16>>,
    /// Gives the node a PostgreSQL server of its own, with a replica in this mode.
    pub replication: Option<ReplicationMode>,
    /// HOCON text that is appended to the `node.conf` of each of the node's instances.
    pub extra_config: String,
}

impl NodeSpec {
    /// Describes a node with one instance.
    pub fn single(organisation: &'static str) -> Self {
        Self::hot_cold(organisation, &[""])
    }

    /// Describes a node with an active instance and standbys, one instance per entry of
    /// `instances`. See [`Self::instances`].
    pub fn hot_cold(organisation: &'static str, instances: &[&'static str]) -> Self {
        Self {
            organisation,
            role: match organisation {
                "Notary" => Role::Notary,
                _ => Role::Party,
            },
            mode: Mode::HotCold,
            instances: instances.to_vec(),
            hosts: Vec::new(),
            default_intervals: false,
            update_interval: Duration::from_millis(500),
            wait_interval: Duration::from_secs(120),
            advertised: None,
            replication: None,
            extra_config: String::new(),
        }
    }

    /// Describes a node with `count` identical instances.
    pub fn in_mode(organisation: &'static str, mode: Mode, count: usize) -> Self {
        Self { mode, ..Self::hot_cold(organisation, &vec![""; count]) }
    }

    /// Uses the lease intervals that a node in this mode has by default.
    pub fn with_default_intervals(mut self) -> Self {
        self.default_intervals = true;
        self
    }

    /// Sets the time after which the active instance's lease expires and a standby may take over.
    pub fn with_wait_interval(mut self, interval: Duration) -> Self {
        self.wait_interval = interval;
        self
    }

    /// Advertises `ports` to peers instead of the instances' own P2P ports. The RPC and web ports
    /// then accept the PROXY protocol from 127.0.0.1.
    pub fn behind(mut self, ports: &[u16]) -> Self {
        self.advertised = Some(ports.to_vec());
        self
    }

    /// Gives the node a PostgreSQL server of its own, with a replica.
    pub fn with_replica(mut self, mode: ReplicationMode) -> Self {
        self.replication = Some(mode);
        self
    }

    /// Appends `text` to the configuration of each instance.
    pub fn with_config(mut self, text: &str) -> Self {
        self.extra_config += &format!("{text}\n");
        self
    }

    pub(super) fn has_several_instances(&self) -> bool {
        self.instances.len() > 1
    }

    pub(crate) fn legal_name(&self) -> String {
        let location = match self.organisation {
            "Notary" => "L=Zurich, C=CH",
            "PartyA" => "L=London, C=GB",
            _ => "L=New York, C=US",
        };
        format!("O={}, {location}", self.organisation)
    }

    pub(super) fn label(&self, index: usize) -> String {
        if self.has_several_instances() {
            format!("{}-{}", self.organisation, index + 1)
        } else {
            self.organisation.to_owned()
        }
    }

    /// Returns the `node.conf` of instance `index`. `ports` has one entry per instance.
    pub(crate) fn configuration(
        &self,
        index: usize,
        ports: &[Ports],
        database: &DatabaseLocation,
        notary_database: Option<&DatabaseLocation>,
    ) -> String {
        let advertised: Vec<_> = match &self.advertised {
            Some(proxies) => proxies.iter().map(|port| (Ipv4Addr::LOCALHOST, *port)).collect(),
            None => ports.iter().map(|ports| (ports.host, ports.p2p)).collect(),
        };
        let mut addresses = advertised.iter().map(|(host, port)| format!("\"{host}:{port}\""));
        let first = addresses.next().unwrap_or_default();
        let additional = addresses.collect::<Vec<_>>().join(", ");
        let name = quote(&self.legal_name());
        let ports = &ports[index];
        let host = ports.host;
        let mut text = format!(
            r#"myLegalName = {name}
devMode = true
p2pAddress = {first}
additionalP2PAddresses = [ {additional} ]
messagingServerAddress = "{host}:{}"
rpcSettings {{ address = "{host}:{}" }}
webAddress = "{host}:{}"
operations {{ address = "{host}:{}" }}
rpcUsers = [ {{ user = "{RPC_USER}", password = "{RPC_USER}", permissions = [ "ALL" ] }} ]
database {{ runMigration = true }}
"#,
            ports.p2p, ports.rpc, ports.web, ports.operations
        );
        // HAProxy sends the PROXY protocol. A benchmark must also run on a release without this key.
        if self.advertised.is_some() {
            text += "rpcSettings.trustedProxies = [ \"127.0.0.1\" ]\n";
        }
        // Otherwise the node uses its default file, so that its directory can be moved.
        if self.has_several_instances() || matches!(database, DatabaseLocation::Postgres { .. }) {
            text += &database.configuration();
        }
        match (self.role, notary_database) {
            (Role::Notary, _) => text += "notary { validating = false }\n",
            (Role::ValidatingNotary, _) => text += "notary { validating = true }\n",
            (Role::NotaryWorker, Some(shared)) => {
                text += &format!(
                    "notary {{ validating = false, serviceLegalName = \"{NOTARY_SERVICE}\", \
                     jpa {{ {} }} }}\n",
                    shared.configuration()
                );
            }
            _ => {}
        }
        if self.has_several_instances() || self.mode != Mode::HotCold {
            text += &self.availability(index);
        }
        text + &self.extra_config
    }

    /// Returns the section of `node.conf` that selects the mode of instance `index`.
    fn availability(&self, index: usize) -> String {
        let mut settings = format!("  machineName = {}\n", quote(&self.label(index)));
        if !self.default_intervals {
            settings += &format!(
                "  updateInterval = {}\n  waitInterval = {}\n",
                self.update_interval.as_millis(),
                self.wait_interval.as_millis()
            );
        }
        settings += &format!("  {}\n", self.instances[index]);
        match self.mode {
            Mode::HotCold => format!(
                "enterpriseConfiguration {{ mutualExclusionConfiguration {{\n  on = true\n\
                 {settings}}} }}\n"
            ),
            mode => format!("highAvailability {{\n  mode = {}\n{settings}}}\n", mode.name()),
        }
    }
}

/// The ports on which an instance or a load balancer listens.
#[derive(Debug, Clone)]
pub struct Ports {
    /// The address to which the ports are bound.
    pub host: Ipv4Addr,
    /// The port on which other nodes connect.
    pub p2p: u16,
    /// The port on which RPC clients connect.
    pub rpc: u16,
    /// The port of the node's HTTP API, or 0 if it has none.
    pub web: u16,
    /// The port for health checks and metrics. A load balancer does not listen on it.
    pub operations: u16,
}

impl Ports {
    /// Reserves unused ports on 127.0.0.1.
    pub fn free() -> Self {
        Self::free_on(Ipv4Addr::LOCALHOST)
    }

    pub(super) fn free_on(host: Ipv4Addr) -> Self {
        Self { host, p2p: free_port(), rpc: free_port(), web: free_port(), operations: free_port() }
    }
}

/// Where a node's database is.
#[derive(Debug, Clone)]
pub enum DatabaseLocation {
    /// The path of the SQLite file that holds the node's database.
    Sqlite(PathBuf),
    /// A database on the network's PostgreSQL server.
    Postgres {
        /// The private PostgreSQL server, which stops when its last reference is dropped.
        server: Arc<Postgres>,
        /// The name of the node's database on the PostgreSQL server.
        database: String,
    },
}

impl DatabaseLocation {
    /// Returns the `dataSourceProperties` section of `node.conf`.
    fn configuration(&self) -> String {
        let (class, settings) = match self {
            Self::Sqlite(path) => (
                "org.sqlite.SQLiteDataSource",
                format!("url = {}", quote(&format!("jdbc:sqlite:{}", path.display()))),
            ),
            Self::Postgres { server, database } => (
                "org.postgresql.ds.PGSimpleDataSource",
                format!(
                    "url = \"jdbc:postgresql://127.0.0.1:{}/{database}\", user = \"{}\"",
                    server.port(),
                    postgres::USER
                ),
            ),
        };
        format!(
            r#"dataSourceProperties {{
  dataSourceClassName = "{class}"
  dataSource {{ {settings} }}
}}
"#
        )
    }
}
