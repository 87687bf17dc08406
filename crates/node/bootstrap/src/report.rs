//! The summary of a bootstrapper run, for the caller to print.

use std::fmt;
use std::path::PathBuf;

use quorate_identity::{Certificate, SecureHash, X500Name};
use quorate_ledger::network::{NetworkParameters, NotaryInfo};
use quorate_node_network::map::PublishedNodeInfo;

/// The result of creating or updating a network. Its [`fmt::Display`] output is a human-readable
/// summary.
#[derive(Debug)]
pub struct BootstrapReport {
    /// The nodes of the network, sorted by legal name.
    pub nodes: Vec<BootstrappedNode>,
    /// The members whose keys the bootstrapper does not have, each with its node info file.
    pub members: Vec<(X500Name, PathBuf)>,
    /// The directory with the files for members that have no node directory, if it was written.
    pub public_directory: Option<PathBuf>,
    /// The root certificate that all nodes trust.
    pub root: Certificate,
    /// Whether the network's root is the development root, whose private key anyone can derive.
    pub development: bool,
    /// The network parameters currently in effect.
    pub parameters: NetworkParameters,
    /// The hash of the current network parameters.
    pub parameters_hash: SecureHash,
    /// How this bootstrapper run changed the network parameters.
    pub parameters_change: ParametersChange,
    /// Warnings from the bootstrapper run, to show to the operator.
    pub warnings: Vec<String>,
}

/// The result of a bootstrapper run for one node.
#[derive(Debug)]
pub struct BootstrappedNode {
    /// The node's legal name.
    pub name: X500Name,
    /// The node's base directory.
    pub directory: PathBuf,
    /// How this bootstrapper run changed the node's configuration.
    pub configuration: ConfigurationChange,
    /// How this bootstrapper run changed the node's keys.
    pub keys: KeysChange,
    /// The notary service that the node provides, alone or as one of several workers.
    pub notary: Option<NotaryInfo>,
    /// Whether the node's notary joined the network in this run.
    pub is_new_notary: bool,
    /// Whether this run generated the key of the node's notary, which therefore has never signed.
    pub has_new_notary_key: bool,
    /// Whether this bootstrapper run wrote a new node info for the node.
    pub node_info_changed: bool,
    pub(crate) info: PublishedNodeInfo,
}

/// How a bootstrapper run changed a node's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigurationChange {
    /// The node's existing configuration was kept.
    Kept,
    /// The bootstrapper moved the configuration file into a node directory that had no `node.conf`.
    Installed,
    /// The configuration replaced an existing one, which was renamed to `node.conf.previous`.
    Replaced,
    /// The bootstrapper appended `notary.ordering.initialDigest` for a notary cluster's worker.
    InitialDigestAdded,
}

/// How a bootstrapper run changed a node's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeysChange {
    /// The node's existing keys were kept.
    Kept,
    /// New keys were generated for the node.
    Created,
    /// The node's identity was kept, and a notary service key was added.
    ServiceAdded,
}

/// How a bootstrapper run changed the network parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParametersChange {
    /// The bootstrapper created the first network parameters of a new network.
    Created,
    /// The bootstrapper left the network parameters unchanged.
    Unchanged,
    /// The bootstrapper replaced the network parameters with those of a later epoch.
    Updated {
        /// The epoch of the network parameters that the bootstrapper replaced.
        from_epoch: u32,
    },
    /// The bootstrapper proposed new network parameters and left the current ones in effect.
    Proposed {
        /// The epoch of the proposed network parameters.
        epoch: u32,
        /// The hash by which node operators accept the proposed network parameters.
        hash: SecureHash,
    },
}

impl fmt::Display for BootstrapReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for node in &self.nodes {
            let keys = match node.keys {
                KeysChange::Kept => "identity kept",
                KeysChange::Created => "new identity",
                KeysChange::ServiceAdded => "identity kept, notary service key added",
            };
            let configuration = match node.configuration {
                ConfigurationChange::Kept => "",
                ConfigurationChange::Installed => ", node.conf moved in",
                ConfigurationChange::Replaced => ", node.conf replaced",
                ConfigurationChange::InitialDigestAdded => ", initialDigest added to node.conf",
            };
            let name = &node.name;
            let directory = node.directory.display();
            writeln!(f, "{name}: {directory} ({keys}{configuration})")?;
        }
        for (name, file) in &self.members {
            writeln!(f, "{name}: {} (node info only)", file.display())?;
        }
        if let Some(directory) = &self.public_directory {
            writeln!(f, "files for all members: {}", directory.display())?;
        }
        for notary in &self.parameters.notaries {
            let kind = if notary.validating { "validating" } else { "non-validating" };
            writeln!(f, "notary: {} ({kind})", notary.identity)?;
        }
        for notary in &self.parameters.former_notaries {
            writeln!(f, "former notary: {notary}")?;
        }
        for entry in self.parameters.contracts.describe() {
            writeln!(f, "{entry}")?;
        }
        let change = match self.parameters_change {
            ParametersChange::Created => "new".to_owned(),
            ParametersChange::Unchanged | ParametersChange::Proposed { .. } => {
                "unchanged".to_owned()
            }
            ParametersChange::Updated { from_epoch } => format!("updated from epoch {from_epoch}"),
        };
        write!(
            f,
            "network parameters: epoch {}, {change}, hash {}",
            self.parameters.epoch, self.parameters_hash
        )?;
        if let ParametersChange::Proposed { epoch, hash } = self.parameters_change {
            write!(f, "\nproposed network parameters: epoch {epoch}, hash {hash}")?;
        }
        for warning in &self.warnings {
            write!(f, "\nWARNING: {warning}")?;
        }
        Ok(())
    }
}
