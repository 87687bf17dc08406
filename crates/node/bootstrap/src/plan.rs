//! Finds the node configurations of a network and checks them for conflicts. Writes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::network::NetworkHostAndPort;
use quorate_node::seal::SealFile;
use quorate_node_config::{FILE_NAME, NodeConfiguration, OrderingConfiguration};
use quorate_node_network::map::NODE_INFO_PREFIX;
use quorate_storage::DatabaseUrl;

use super::{BootstrapError, BootstrapOptions, CONFIGURATION_SUFFIX, MAX_NODES};

/// The directory with the files that the operator sends to members.
const PUBLIC_DIRECTORY: &str = "public";
/// The root certificate in that directory.
pub(crate) const ROOT_FILE: &str = "network-root.pem";

/// The nodes found in the network directory, checked for conflicts and sorted by legal name.
#[derive(Default)]
pub(crate) struct NetworkPlan {
    pub(crate) nodes: Vec<PlannedNode>,
    /// The nodes that have a directory here but keep their keys elsewhere.
    pub(crate) keyless: Vec<PlannedNode>,
    pub(crate) node_info_files: Vec<PathBuf>,
    /// The directory with the files for members that have no directory here, if it is needed.
    pub(crate) public: Option<PathBuf>,
    /// The nodes of sealed database notaries that a cluster replaces. They are only read.
    pub(crate) retired: Vec<PlannedNode>,
    /// The initial digest for each worker of a migrated notary whose `node.conf` has none yet.
    pub(crate) missing_digests: BTreeMap<X500Name, SecureHash>,
}

/// A node that the bootstrapper will create or update.
pub(crate) struct PlannedNode {
    pub(crate) configuration: NodeConfiguration,
    pub(crate) directory: PathBuf,
    pub(crate) origin: ConfigSource,
}

/// The current location of a node's configuration.
pub(crate) enum ConfigSource {
    /// The configuration is already in the node's directory.
    Directory,
    /// The configuration is a `*_node.conf` file that will be moved into the node's directory.
    File(PathBuf),
}

impl PlannedNode {
    pub(crate) fn name(&self) -> &X500Name {
        &self.configuration.my_legal_name
    }

    /// Returns the name of the node's notary service, if the service has a separate legal name.
    pub(crate) fn service_name(&self) -> Option<&X500Name> {
        let notary = self.configuration.notary.as_ref()?;
        notary.service_legal_name.as_ref()
    }

    /// Returns the name of the notary that the node provides, if any.
    pub(crate) fn notary_name(&self) -> Option<&X500Name> {
        let notary = self.configuration.notary.as_ref()?;
        Some(notary.service_legal_name.as_ref().unwrap_or(self.name()))
    }

    fn ordering(&self) -> Option<&OrderingConfiguration> {
        self.configuration.notary_ordering()
    }

    /// Returns the path of the node's SQLite database, if that file exists and is not empty.
    pub(crate) fn database_file(&self) -> Option<&Path> {
        let DatabaseUrl::Sqlite { path } = &self.configuration.database.url else {
            return None;
        };
        let has_data = fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0);
        has_data.then_some(path.as_path())
    }

    fn configuration_path(&self) -> PathBuf {
        match &self.origin {
            ConfigSource::Directory => self.directory.join(FILE_NAME),
            ConfigSource::File(path) => path.clone(),
        }
    }
}

/// The bootstrapper's inputs in the network directory, each sorted by name.
#[derive(Default)]
struct ConfigSources {
    /// Each `*_node.conf` file, paired with the node directory named after it.
    files: Vec<(PathBuf, PathBuf)>,
    directories: Vec<PathBuf>,
    node_infos: Vec<PathBuf>,
    public: Option<PathBuf>,
}

impl ConfigSources {
    fn find(options: &BootstrapOptions) -> Result<Self, BootstrapError> {
        let dir = &options.directory;
        let read_error = || BootstrapError::io(dir, "read");
        let mut sources = Self::default();
        for entry in fs::read_dir(dir).map_err(read_error())? {
            let path = entry.map_err(read_error())?.path();
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
                continue;
            };
            if name.starts_with('.') {
                continue;
            }
            let stem = name.strip_suffix(CONFIGURATION_SUFFIX);
            if let Some(stem) = stem.filter(|stem| !stem.is_empty())
                && path.is_file()
            {
                let directory = dir.join(stem);
                sources.files.push((path, directory));
            } else if name.starts_with(NODE_INFO_PREFIX) {
                sources.node_infos.push(path);
            } else if path.join(FILE_NAME).is_file() {
                sources.directories.push(path);
            }
        }
        sources.public = Some(dir.join(PUBLIC_DIRECTORY))
            .filter(|public| !sources.node_infos.is_empty() || public.join(ROOT_FILE).exists());
        let count = sources.node_infos.len() + sources.files.len() + sources.directories.len();
        let directory = dir.to_owned();
        if count == 0 && sources.public.is_none() {
            return Err(BootstrapError::NoConfigurations { directory });
        }
        if count > MAX_NODES {
            return Err(BootstrapError::TooManyNodes { directory, count });
        }
        sources.node_infos.sort();
        sources.files.sort();
        sources.directories.sort();
        Ok(sources)
    }
}

/// Checks that the network directory has something to bootstrap, and at most [`MAX_NODES`] nodes.
pub(crate) fn check_directory(options: &BootstrapOptions) -> Result<(), BootstrapError> {
    ConfigSources::find(options).map(drop)
}

impl NetworkPlan {
    /// Reads all node configurations and runs the conflict checks that need no cryptographic keys.
    pub(crate) fn read(options: &BootstrapOptions) -> Result<Self, BootstrapError> {
        let dir = &options.directory;
        let sources = ConfigSources::find(options)?;
        let load = |base: &Path, file: &Path| {
            NodeConfiguration::load(base, Some(file), &options.load)
                .map_err(|source| BootstrapError::Configuration { path: file.to_owned(), source })
        };
        let mut nodes: BTreeMap<X500Name, PlannedNode> = BTreeMap::new();
        for directory in sources.directories {
            let node = PlannedNode {
                configuration: load(&directory, &directory.join(FILE_NAME))?,
                directory,
                origin: ConfigSource::Directory,
            };
            insert(&mut nodes, node)?;
        }
        for (file, new_directory) in sources.files {
            // Relative paths in the file resolve against the node's directory. Read the name first,
            // because an existing node already has a directory.
            let name = load(dir, &file)?.my_legal_name;
            let directory = match nodes.get(&name) {
                Some(existing) => existing.directory.clone(),
                None => new_directory,
            };
            let node = PlannedNode {
                configuration: load(&directory, &file)?,
                directory,
                origin: ConfigSource::File(file),
            };
            // A new configuration file replaces the configuration of an existing node.
            let existing = nodes.get(&name);
            if existing.is_some_and(|node| matches!(node.origin, ConfigSource::Directory)) {
                nodes.remove(&name);
            }
            insert(&mut nodes, node)?;
        }
        let plan = Self {
            node_info_files: sources.node_infos,
            public: sources.public,
            ..retire(nodes.into_values().collect())?
        };
        plan.check_ports()?;
        plan.check_notaries()?;
        Ok(plan)
    }

    /// Returns the base directory and parameters directory of each recipient of the public files.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = (&Path, &Path)> {
        let nodes = self.nodes.iter().chain(&self.keyless);
        let nodes = nodes.map(|it| (&*it.directory, &*it.configuration.parameters_directory));
        nodes.chain(self.public.as_deref().map(|public| (public, public)))
    }

    /// Returns the directories in which earlier runs have left network parameters.
    pub(crate) fn parameters_directories(&self) -> impl Iterator<Item = &Path> {
        let retired = self.retired.iter();
        let retired = retired.map(|it| &*it.configuration.parameters_directory);
        self.destinations().map(|(_, dir)| dir).chain(retired)
    }

    /// Checks that no two nodes listen on the same port of one host, or advertise the same address.
    ///
    /// The host in a node's `p2pAddress` identifies where the node runs. Wildcard and loopback
    /// addresses are taken to be on that host. Different loopback addresses do not conflict.
    fn check_ports(&self) -> Result<(), BootstrapError> {
        let mut taken: Vec<(&X500Name, Port)> = Vec::new();
        for node in &self.nodes {
            for port in ports(&node.configuration) {
                let mut others = taken.iter().filter(|(name, _)| *name != node.name());
                if let Some((name, other)) = others.find(|(_, other)| other.conflicts_with(&port)) {
                    return Err(BootstrapError::PortConflict {
                        address: quorate_runtime::net::join(&port.host, port.number),
                        first: (*name).clone(),
                        first_option: other.option,
                        second: node.name().clone(),
                        second_option: port.option,
                    });
                }
                taken.push((node.name(), port));
            }
        }
        Ok(())
    }

    fn check_notaries(&self) -> Result<(), BootstrapError> {
        let mut services: BTreeMap<&X500Name, &PlannedNode> = BTreeMap::new();
        let validating = |node: &PlannedNode| {
            let notary = node.configuration.notary.as_ref();
            notary.is_some_and(|notary| notary.service.validating)
        };
        let uses_shared_database = |node: &PlannedNode| {
            let notary = node.configuration.notary.as_ref();
            notary.is_some_and(|notary| notary.shared_database.is_some())
        };
        for node in &self.nodes {
            let Some(service) = node.service_name() else {
                continue;
            };
            if self.nodes.iter().any(|other| other.name() == service) {
                return Err(BootstrapError::ServiceNamedLikeNode {
                    service: service.clone(),
                    provider: node.name().clone(),
                });
            }
            let Some(&other) = services.get(service) else {
                services.insert(service, node);
                continue;
            };
            if validating(other) != validating(node) {
                return Err(BootstrapError::NotaryValidationMismatch {
                    service: service.clone(),
                    first: other.name().clone(),
                    second: node.name().clone(),
                });
            }
            if let (Some(first), Some(second)) = (other.ordering(), node.ordering()) {
                // The genesis block identifies the channel, whose name need not be unique. The
                // operator may add it to all workers later.
                let [first, second] = [first, second].map(|it| fs::read(&it.genesis_block).ok());
                if first != second {
                    return Err(BootstrapError::NotaryChannelNotShared {
                        service: service.clone(),
                        first: other.name().clone(),
                        second: node.name().clone(),
                    });
                }
                continue;
            }
            // Do not compare the URLs, because workers may use different names for one server.
            if !(uses_shared_database(other) && uses_shared_database(node)) {
                return Err(BootstrapError::NotaryDatabaseNotShared {
                    service: service.clone(),
                    first: other.name().clone(),
                    second: node.name().clone(),
                });
            }
        }
        Ok(())
    }
}

/// Splits `nodes` into those that stay in the network and those that a cluster replaces.
fn retire(nodes: Vec<PlannedNode>) -> Result<NetworkPlan, BootstrapError> {
    let workers = nodes.iter().filter(|node| node.ordering().is_some());
    let clusters: Vec<X500Name> = workers.flat_map(PlannedNode::notary_name).cloned().collect();
    let (retired, nodes): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| {
        node.ordering().is_none() && node.notary_name().is_some_and(|it| clusters.contains(it))
    });
    let mut missing_digests = BTreeMap::new();
    for worker in &nodes {
        let (Some(notary), Some(ordering)) = (worker.notary_name(), worker.ordering()) else {
            continue;
        };
        let is_same_notary = |node: &&PlannedNode| node.notary_name() == Some(notary);
        let replaced = || retired.iter().filter(is_same_notary);
        let sealed = || replaced().filter_map(|old| SealFile::of(&old.directory).digest());
        if let (Some(old), None) = (replaced().next(), sealed().next()) {
            return Err(BootstrapError::NotaryNotSealed {
                notary: notary.clone(),
                directory: old.directory.clone(),
            });
        }
        // Once the retired directories are deleted, the other workers still have the digest.
        let peers = nodes.iter().filter(is_same_notary);
        let configured = peers.filter_map(|peer| peer.ordering()?.initial_digest);
        let expected = sealed().chain(configured).next();
        if let Some(digest) = expected.filter(|_| expected != ordering.initial_digest) {
            let worker = worker.name().clone();
            if ordering.initial_digest.is_some() {
                return Err(BootstrapError::InitialDigestMismatch { worker, digest });
            }
            missing_digests.insert(worker, digest);
        }
    }
    Ok(NetworkPlan { nodes, retired, missing_digests, ..NetworkPlan::default() })
}

fn insert(
    nodes: &mut BTreeMap<X500Name, PlannedNode>,
    node: PlannedNode,
) -> Result<(), BootstrapError> {
    if let Some(other) = nodes.get(node.name()) {
        return Err(BootstrapError::DuplicateName {
            name: node.name().clone(),
            first: other.configuration_path(),
            second: node.configuration_path(),
        });
    }
    let mut others = nodes.values();
    if let Some(other) = others.find(|other| other.directory == node.directory) {
        return Err(BootstrapError::DuplicateDirectory {
            directory: node.directory.clone(),
            first: other.name().clone(),
            second: node.name().clone(),
        });
    }
    nodes.insert(node.name().clone(), node);
    Ok(())
}

/// An address that a node advertises or listens on.
struct Port {
    /// The configuration key.
    option: &'static str,
    host: String,
    /// The one loopback address of the host that is used. `None` may include all of them.
    loopback: Option<IpAddr>,
    number: u16,
}

impl Port {
    fn conflicts_with(&self, other: &Self) -> bool {
        let are_apart = self.loopback.zip(other.loopback).is_some_and(|(one, two)| one != two);
        self.host == other.host && self.number == other.number && !are_apart
    }
}

fn ports(configuration: &NodeConfiguration) -> impl Iterator<Item = Port> + '_ {
    let p2p_host = configuration
        .advertised_addresses
        .first()
        .map_or_else(String::new, |address| canonical_host(address.host()));
    let addresses = configuration.advertised_addresses.iter().enumerate();
    let advertised = addresses.map(|(index, address)| match index {
        0 => ("p2pAddress", address),
        _ => ("additionalP2PAddresses", address),
    });
    let operations = configuration.operations_address.as_ref();
    let bridge = configuration.external_bridge.as_ref();
    let has_broker = bridge.is_some_and(|bridge| bridge.broker.is_some());
    let p2p = (!has_broker).then_some(&configuration.p2p_listen);
    let listening = [
        ("messagingServerAddress", p2p),
        ("rpcSettings.address", configuration.rpc.address.as_ref()),
        ("webAddress", configuration.web_address.as_ref()),
        ("operations.address", operations),
        (
            "highAvailability.forwardingAddress",
            configuration.mutual_exclusion.forwarding_address.as_ref(),
        ),
    ];
    let listening = listening.into_iter().filter_map(|(option, address)| Some((option, address?)));
    advertised.chain(listening).map(move |(option, address): (_, &NetworkHostAndPort)| {
        let host = match canonical_host(address.host()) {
            local if local == LOCALHOST => p2p_host.clone(),
            named => named,
        };
        let ip = address.host().parse::<IpAddr>().ok();
        Port { option, host, loopback: ip.filter(IpAddr::is_loopback), number: address.port() }
    })
}

const LOCALHOST: &str = "localhost";

/// Normalises a host name. All loopback and wildcard addresses become `localhost`.
fn canonical_host(host: &str) -> String {
    match host.parse::<IpAddr>() {
        Ok(address) if address.is_loopback() || address.is_unspecified() => LOCALHOST.to_owned(),
        Ok(address) => address.to_string(),
        Err(_) => host.to_ascii_lowercase(),
    }
}
