//! Describes a local network, and renders the `node.conf` of each instance.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{self, Postgres, ReplicationMode};

/// The fixed word that is both the user name and the password of the RPC user on every node of a
/// local demo or test network. It need not be secret, because these nodes listen only on 127.0.0.1.
pub const RPC_USER: &str = "demo";

/// The legal name of the notary service when several worker nodes provide it.
const NOTARY_SERVICE: &str = "O=Notary Service, L=Zurich, C=CH";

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
    /// Extra `mutualExclusionConfiguration` settings, one entry per instance. A node with a single
    /// instance does not use mutual exclusion.
    pub instances: Vec<&'static str>,
    /// How often the node's active instance renews the database lease that keeps it active.
    pub update_interval: Duration,
    /// The time after which the active instance's lease expires and a standby may take over. The
    /// default is longer than every test timeout, so that a takeover never results from expiry.
    pub wait_interval: Duration,
    /// The P2P ports of a proxy, load balancer or firewall that the node advertises as its address.
    pub advertised: Option<Vec<u16>>,
    /// Gives a node with one instance a PostgreSQL server of its own, with a replica in this mode.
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
            instances: instances.to_vec(),
            update_interval: Duration::from_millis(500),
            wait_interval: Duration::from_secs(120),
            advertised: None,
            replication: None,
            extra_config: String::new(),
        }
    }

    /// Sets the time after which the active instance's lease expires and a standby may take over.
    pub fn with_wait_interval(mut self, interval: Duration) -> Self {
        self.wait_interval = interval;
        self
    }

    /// Advertises `ports` to peers instead of the instances' own P2P ports.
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

    pub(super) fn has_standby(&self) -> bool {
        self.instances.len() > 1
    }

    pub(super) fn legal_name(&self) -> String {
        let location = match self.organisation {
            "Notary" => "L=Zurich, C=CH",
            "PartyA" => "L=London, C=GB",
            _ => "L=New York, C=US",
        };
        format!("O={}, {location}", self.organisation)
    }

    pub(super) fn label(&self, index: usize) -> String {
        if self.has_standby() {
            format!("{}-{}", self.organisation, index + 1)
        } else {
            self.organisation.to_owned()
        }
    }

    /// Returns the `node.conf` of instance `index`. `ports` has one entry per instance.
    pub(super) fn configuration(
        &self,
        index: usize,
        ports: &[Ports],
        database: &DatabaseLocation,
        notary_database: Option<&DatabaseLocation>,
    ) -> String {
        let own_ports = || ports.iter().map(|ports| ports.p2p).collect();
        let advertised = self.advertised.clone().unwrap_or_else(own_ports);
        let mut addresses = (advertised.iter()).map(|port| format!("\"127.0.0.1:{port}\""));
        let first = addresses.next().unwrap_or_default();
        let additional = addresses.collect::<Vec<_>>().join(", ");
        let (name, ports) = (self.legal_name(), &ports[index]);
        let mut text = format!(
            r#"myLegalName = "{name}"
devMode = true
p2pAddress = {first}
additionalP2PAddresses = [ {additional} ]
messagingServerAddress = "127.0.0.1:{}"
rpcSettings {{ address = "127.0.0.1:{}" }}
webAddress = "127.0.0.1:{}"
operations {{ address = "127.0.0.1:{}" }}
rpcUsers = [ {{ user = "{RPC_USER}", password = "{RPC_USER}", permissions = [ "ALL" ] }} ]
database {{ runMigration = true }}
"#,
            ports.p2p, ports.rpc, ports.web, ports.operations
        );
        // Otherwise the node uses its default file, so that its directory can be moved.
        if self.has_standby() || matches!(database, DatabaseLocation::Postgres { .. }) {
            text += &database.configuration();
        }
        match (self.role, notary_database) {
            (Role::Notary, _) => text += "notary { validating = false }\n",
            (Role::NotaryWorker, Some(shared)) => {
                text += &format!(
                    "notary {{ validating = false, serviceLegalName = \"{NOTARY_SERVICE}\", \
                     jpa {{ {} }} }}\n",
                    shared.configuration()
                );
            }
            _ => {}
        }
        if self.has_standby() {
            text += &format!(
                r#"enterpriseConfiguration {{ mutualExclusionConfiguration {{
  on = true
  machineName = "{}"
  updateInterval = {}
  waitInterval = {}
  {}
}} }}
"#,
                self.label(index),
                self.update_interval.as_millis(),
                self.wait_interval.as_millis(),
                self.instances[index]
            );
        }
        text + &self.extra_config
    }
}

/// The ports on which an instance or a load balancer listens, on 127.0.0.1.
#[derive(Debug, Clone)]
pub struct Ports {
    /// The port on which other nodes connect.
    pub p2p: u16,
    /// The port on which RPC clients connect.
    pub rpc: u16,
    /// The port of the node's HTTP API.
    pub web: u16,
    /// The port for health checks and metrics. A load balancer does not listen on it.
    pub operations: u16,
}

impl Ports {
    /// Reserves unused ports.
    pub fn free() -> Self {
        Self {
            p2p: free_port(),
            rpc: free_port(),
            web: free_port(),
            operations: free_port(),
        }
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
                format!("url = \"jdbc:sqlite:{}\"", path.display()),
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
