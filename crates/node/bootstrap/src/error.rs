//! Errors of the network bootstrapper.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::{CertificateName, IssueError, KeyStoreError, SecureHash, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{NetworkError, NotaryListError};
use quorate_node_config::{ConfigurationError, FILE_NAME};
use quorate_node_keys::NodeKeysError;
use quorate_node_network::map::{LocalNodeInfoError, NetworkFileError};
use quorate_node_network::notary_history::HistoryError;

use super::{CONFIGURATION_SUFFIX, MAX_NODES};

/// An error that prevents the bootstrapper from creating or updating a network.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// An organisation name in the options does not identify one party.
    #[error(transparent)]
    UnresolvedName(#[from] quorate_identity::ResolveError),
    /// The network bootstrapper's directory contains no node configurations.
    #[error(
        "{} contains neither *{CONFIGURATION_SUFFIX} files nor node directories with a \
         {FILE_NAME}; add one *{CONFIGURATION_SUFFIX} file for each node",
        .directory.display()
    )]
    NoConfigurations {
        /// The directory in which the bootstrapper searched for node configurations.
        directory: PathBuf,
    },
    /// The directory contains more node configurations than the bootstrapper supports.
    #[error("{} contains {count} configurations, but the limit is {MAX_NODES}",
        .directory.display())]
    TooManyNodes {
        /// The directory in which the bootstrapper searched for node configurations.
        directory: PathBuf,
        /// The number of node configurations that the bootstrapper found.
        count: usize,
    },
    /// The directory omits a notary that has not retired, or provides one that has.
    #[error(transparent)]
    Notaries(#[from] NotaryListError),
    /// A member was not in a notary's network map when it exported its final history.
    #[error(
        "the history of {notary} was exported without asking {member}, whose payments it may lack; \
         copy the current additional-node-infos to the notary's base directory, and run `quorate \
         notary retire` again"
    )]
    MemberNotAsked {
        /// The retired notary.
        notary: Box<X500Name>,
        /// The first such member.
        member: Box<X500Name>,
    },
    /// The final history of a notary cannot be copied.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// Another network bootstrapper process is running in the same directory.
    #[error("another bootstrapper is running in {}; wait until it has finished",
        .directory.display())]
    Busy {
        /// The network directory that another bootstrapper process has locked.
        directory: PathBuf,
    },
    /// A node configuration is unreadable or invalid.
    #[error("cannot load the configuration {}", .path.display())]
    Configuration {
        /// The path of the configuration file.
        path: PathBuf,
        /// The problems in the node configuration file, with line numbers.
        source: ConfigurationError,
    },
    /// Two node configurations have the same legal name.
    #[error("{} and {} have the same myLegalName, {name}; every node needs a unique name",
        .first.display(), .second.display())]
    DuplicateName {
        /// The legal name that two node configurations both use.
        name: X500Name,
        /// The path of the first of two node configurations that have the same legal name.
        first: PathBuf,
        /// The path of the second of two node configurations that have the same legal name.
        second: PathBuf,
    },
    /// Two nodes would use the same base directory.
    #[error(
        "{first} already uses the directory {}, which the configuration file of {second} is \
         also named after; give that file another name before {CONFIGURATION_SUFFIX}",
        .directory.display()
    )]
    DuplicateDirectory {
        /// The base directory that two nodes in the bootstrapped network would both use.
        directory: PathBuf,
        /// The legal name of the node that already uses the base directory that another node needs.
        first: X500Name,
        /// The legal name of the node whose `*_node.conf` file name selects a directory already in
        /// use.
        second: X500Name,
    },
    /// Two nodes use the same host and port.
    #[error(
        "{first} ({first_option}) and {second} ({second_option}) both use {address}; change \
         the port of one of them"
    )]
    PortConflict {
        /// The host and port that two nodes are both configured to use.
        address: String,
        /// The legal name of the first of two nodes that use the same host and port.
        first: X500Name,
        /// The configuration key that sets the conflicting address in the first of the two nodes.
        first_option: &'static str,
        /// The legal name of the second of two nodes that use the same host and port.
        second: X500Name,
        /// The configuration key that sets the conflicting address in the second of the two nodes.
        second_option: &'static str,
    },
    /// Two workers of one notary service disagree on whether the notary is validating.
    #[error(
        "{first} and {second} provide the notary service {service}, but only one of them is \
         validating; set notary.validating to the same value on both"
    )]
    NotaryValidationMismatch {
        /// The legal name of the notary that both workers provide.
        service: X500Name,
        /// The legal name of the first of the two conflicting notary workers.
        first: X500Name,
        /// The legal name of the second of the two conflicting notary workers.
        second: X500Name,
    },
    /// Two workers of one notary service do not share a database.
    #[error(
        "{first} and {second} provide the notary service {service}, but do not share a \
         database, which would allow double spends; give both the same \
         notary.jpa.dataSourceProperties"
    )]
    NotaryDatabaseNotShared {
        /// The legal name of the notary that both workers provide.
        service: X500Name,
        /// The legal name of the first of the two conflicting notary workers.
        first: X500Name,
        /// The legal name of the second of the two conflicting notary workers.
        second: X500Name,
    },
    /// Two workers of one notary cluster follow different channels.
    #[error(
        "{first} and {second} provide the notary service {service}, but have different genesis \
         blocks, and two channels would allow double spends; give both the same file at \
         notary.ordering.genesisBlock"
    )]
    NotaryChannelNotShared {
        /// The legal name of the notary that both workers provide.
        service: X500Name,
        /// The legal name of the first of the two conflicting notary workers.
        first: X500Name,
        /// The legal name of the second of the two conflicting notary workers.
        second: X500Name,
    },
    /// A notary has both cluster workers and database nodes, and the latter may still sign.
    #[error(
        "the notary {notary} has both cluster workers and a database notary, which would allow \
         double spends; run `quorate notary seal` on the database notary, and copy the file \
         notary-sealed from its base directory to {}",
        .directory.display()
    )]
    NotaryNotSealed {
        /// The legal name of the notary.
        notary: X500Name,
        /// The directory of one of the database notary's nodes.
        directory: PathBuf,
    },
    /// A worker would not start from the spent states of the notary that its cluster replaces.
    #[error(
        "{worker} must start from its notary's initial spent states; set \
         notary.ordering.initialDigest = \"{digest}\" in its node.conf"
    )]
    InitialDigestMismatch {
        /// The legal name of the worker.
        worker: X500Name,
        /// The initial digest that `quorate notary seal` recorded, or zero for a new notary.
        digest: SecureHash,
    },
    /// A notary service has the same legal name as a node.
    #[error(
        "the notary service of {provider} is named like the node {service}; give the service \
         a unique serviceLegalName"
    )]
    ServiceNamedLikeNode {
        /// The legal name that both the notary service and a node use.
        service: X500Name,
        /// The legal name of the node that provides the notary service.
        provider: X500Name,
    },
    /// Two workers of one notary service hold different service keys.
    #[error(
        "{first} and {second} hold different keys for the notary service {service}; move \
         away the certificates directory of the node that has not signed anything yet, so \
         that it gets new keys and the other node's service key"
    )]
    ServiceKeyMismatch {
        /// The legal name of the notary that both workers provide.
        service: X500Name,
        /// The legal name of the first of the two conflicting notary workers.
        first: X500Name,
        /// The legal name of the second of the two conflicting notary workers.
        second: X500Name,
    },
    /// A node has a database from an earlier run, but its keys are missing.
    #[error(
        "the keys of {node} are missing from {}, but its database {} exists and belongs to \
         its old identity; restore the certificates directory from another instance of the \
         node or from a backup. To start with a new identity and abandon everything the old \
         one owns, move the database away as well",
        .directory.display(), .database.display()
    )]
    IdentityLost {
        /// The legal name of the node whose keys are missing.
        node: X500Name,
        /// The node's certificates directory.
        directory: PathBuf,
        /// The path of the database file that the node without keys has from an earlier run.
        database: PathBuf,
    },
    /// A node's keys are missing, but the network already has a node info for it.
    #[error(
        "the keys of {node} are missing from {}, but the network already knows the node from \
         {}; restore the certificates directory from another instance of the node or from a \
         backup. To start with a new identity and abandon everything the old one owns, delete \
         all files of that name in the network directory",
        .directory.display(), .info.display()
    )]
    IdentityAlreadyPublished {
        /// The legal name of the node whose keys are missing.
        node: X500Name,
        /// The node's certificates directory.
        directory: PathBuf,
        /// The path of the existing node info file, whose identity keys are missing.
        info: PathBuf,
    },
    /// The key of a notary listed in the network parameters is missing.
    #[error(
        "{notary} is a notary of this network with the key {key}, which is missing from {}, \
         and its states cannot be spent with any other key; restore the certificates \
         directory from another instance of the notary or from a backup. A new notary needs \
         another name, and a new network needs another directory",
        .directory.display()
    )]
    NotaryKeyLost {
        /// The legal name of the notary whose key is missing.
        notary: X500Name,
        /// The short form of the notary's public key, whose private key is missing.
        key: String,
        /// The certificates directory that should hold the missing notary key.
        directory: PathBuf,
    },
    /// Two nodes use the same identity key in an HSM.
    #[error(
        "{first} and {second} use the same identity key in an HSM; give each node its own \
         identityKeyAlias, clientCaKeyAlias and tlsKeyAlias in enterpriseConfiguration"
    )]
    SharedKey {
        /// The legal name of the first of two nodes that use the same identity key in an HSM.
        first: X500Name,
        /// The legal name of the second of two nodes that use the same identity key in an HSM.
        second: X500Name,
    },
    /// A node's keys cannot be loaded, validated or generated.
    #[error("cannot use the keys of the node in {}", .directory.display())]
    Keys {
        /// The node's base directory.
        directory: PathBuf,
        /// The error from loading, validating or generating the node's keys.
        source: Box<NodeKeysError>,
    },
    /// Two nodes trust different root certificates, so they belong to different networks.
    #[error(
        "{first} trusts the root {first_root} and {second} trusts {second_root}, so they \
         belong to different networks; remove one of them from this directory, or move its \
         certificates directory away so that it gets new keys"
    )]
    DifferentRoots {
        /// The legal name of the first of two nodes that trust different root certificates.
        first: X500Name,
        /// The subject of the first node's root certificate.
        first_root: CertificateName,
        /// The legal name of the second of two nodes that trust different root certificates.
        second: X500Name,
        /// The subject of the second node's root certificate.
        second_root: CertificateName,
    },
    /// The bootstrapper cannot find the keys of the CA that certified the existing nodes.
    #[error(
        "the nodes trust the root {root}, but its CA is not in {}; restore the CA's \
         directory, or bootstrap in the directory where the network was created",
        .path.display()
    )]
    CaMissing {
        /// The expected path of the file with the keys of the network's CA.
        path: PathBuf,
        /// The subject of the root certificate that the nodes trust.
        root: CertificateName,
    },
    /// The file with the keys of the network's CA cannot be read or written.
    #[error("cannot access the network's CA file {}", .path.display())]
    CaFile {
        /// The path of the file with the keys of the network's CA.
        path: PathBuf,
        /// The underlying key store error.
        source: Box<KeyStoreError>,
    },
    /// The network's CA cannot be generated, or cannot issue a certificate.
    #[error("the network's CA cannot issue certificates")]
    Issuance(#[from] IssueError),
    /// A node has `devMode = false` in a network that uses development keys.
    #[error(
        "{node} has devMode = false, but this network was created with the INSECURE \
         development root; set devMode = true, or bootstrap a new network in another \
         directory"
    )]
    DevelopmentNetwork {
        /// The legal name of the node with `devMode = false`.
        node: X500Name,
    },
    /// The bootstrapper's options produce invalid network parameters.
    #[error("cannot create the network parameters; check the options")]
    Parameters(#[source] Box<NetworkError>),
    /// The deadline of the proposed parameter update is in the past.
    #[error(
        "cannot propose new network parameters: the deadline {deadline} has passed; allow \
         operators a few days to accept them"
    )]
    DeadlinePassed {
        /// The requested deadline for accepting the new network parameters, which is in the past.
        deadline: Timestamp,
    },
    /// The existing network parameters require a newer platform version than this binary has.
    #[error("the network parameters require a newer version of quorate")]
    ParametersTooNew(#[source] Box<NetworkFileError>),
    /// Network parameters exist, but no copy of them can be used.
    #[error(
        "no copy of the existing network parameters can be used; restore one, run the build of \
         quorate that wrote them, or bootstrap a new network in an empty directory"
    )]
    ParametersUnusable(#[source] Box<NetworkFileError>),
    /// The bootstrapper cannot generate the node info of a node.
    #[error("cannot generate the node info of the node in {}", .directory.display())]
    NodeInfo {
        /// The node's base directory.
        directory: PathBuf,
        /// The underlying signing or I/O error.
        source: Box<LocalNodeInfoError>,
    },
    /// A node info or another public file is unreadable or fails verification.
    #[error(transparent)]
    File(Box<NetworkFileError>),
    /// The published root certificate cannot be parsed.
    #[error("the file {} is invalid; replace or remove it", .path.display())]
    Malformed {
        /// The path of the invalid file.
        path: PathBuf,
        /// The parser's error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// A node info lists no identity.
    #[error("the node info {} has no legal identity; remove it", .path.display())]
    NoIdentity {
        /// The path of the node info.
        path: PathBuf,
    },
    /// A configuration needs a new key for a name that already has one in a member's node info.
    #[error(
        "{name} already has a key that the bootstrapper does not hold, as {} shows; use another \
         name, or put the directory of a node with that key in the network directory",
        .info.display()
    )]
    NameTaken {
        /// The legal name of the node or notary service.
        name: X500Name,
        /// The path of the node info that lists the name.
        info: PathBuf,
    },
    /// The node infos do not determine the key of a notary.
    #[error(
        "cannot make {0} a notary: put the nodeInfo files of its nodes in the network directory; \
         they and the network parameters must agree on its key"
    )]
    UnknownNotary(X500Name),
    /// A file system operation failed.
    #[error("cannot {action} {}; check its owner and permissions", .path.display())]
    Io {
        /// The path of the file or directory that the bootstrapper could not access.
        path: PathBuf,
        /// The operation that failed: `read`, `write` or `move`.
        action: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl From<NetworkFileError> for BootstrapError {
    fn from(error: NetworkFileError) -> Self {
        Self::File(Box::new(error))
    }
}

impl BootstrapError {
    /// Returns a closure for `map_err` that wraps a parser's error with the path.
    pub(crate) fn malformed<E: Error + Send + Sync + 'static>(
        path: &Path,
    ) -> impl FnOnce(E) -> Self {
        let path = path.to_owned();
        move |source| Self::Malformed { path, source: Box::new(source) }
    }

    /// Returns a closure for `map_err` that wraps an I/O error with the path and the failed
    /// operation.
    pub(crate) fn io(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { path, action, source }
    }
}
