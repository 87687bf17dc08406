//! Passes the key of a sealed database notary to the workers of the cluster that replaces it.
//!
//! The old notary's nodes are *retired*: they supply the key, and their node infos are revoked.
//! Workers with that key but without its spent states would sign double spends, so they first get
//! the `initialDigest` in a retired node's seal file, which makes them wait for those states.

use std::collections::BTreeMap;
use std::fs;

use quorate_identity::{Identity, SecureHash, UnixTime, X500Name};

use super::authority::NetworkCa;
use super::plan::{NetworkPlan, PlannedNode};
use super::{BootstrapError, ExistingKeys};
use crate::config::{FILE_NAME, LoadOptions, NodeConfiguration, OrderingConfiguration};
use crate::lifecycle::seal::SealFile;

impl PlannedNode {
    /// Returns the name of the notary that the node provides, if any.
    pub(super) fn notary_name(&self) -> Option<&X500Name> {
        let notary = self.configuration.notary.as_ref()?;
        Some(notary.service_legal_name.as_ref().unwrap_or(self.name()))
    }

    pub(super) fn ordering(&self) -> Option<&OrderingConfiguration> {
        self.configuration.notary_ordering()
    }
}

/// Splits `nodes` into those that stay in the network and those that a cluster replaces.
pub(super) fn retire(nodes: Vec<PlannedNode>) -> Result<NetworkPlan, BootstrapError> {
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

/// Appends the initial digest to a worker's installed `node.conf`. Call it before the worker gets
/// the notary's key.
pub(super) fn add_initial_digest(
    worker: &PlannedNode,
    digest: SecureHash,
    options: &LoadOptions,
) -> Result<(), BootstrapError> {
    let directory = &worker.directory;
    let path = directory.join(FILE_NAME);
    let io_error = |operation| BootstrapError::io(&path, operation);
    let permissions = fs::metadata(&path).map_err(io_error("read"))?.permissions();
    let mut text = fs::read_to_string(&path).map_err(io_error("read"))?;
    text += &format!(
        "\n# The worker signs only with the migrated spent states. Never remove this setting.\n\
         notary.ordering.initialDigest = \"{digest}\"\n"
    );
    // Nothing can be appended to a file that is enclosed in braces, so try the result first.
    let trial = tempfile::NamedTempFile::new_in(directory).map_err(io_error("write"))?;
    fs::write(trial.path(), &text).map_err(io_error("write"))?;
    let loaded = NodeConfiguration::load(directory, Some(trial.path()), options).ok();
    if loaded.and_then(|it| it.notary_ordering()?.initial_digest) != Some(digest) {
        let worker = worker.name().clone();
        return Err(BootstrapError::InitialDigestMismatch { worker, digest });
    }
    quorate_atomic_file::replace_with_permissions(&path, text.as_bytes(), permissions)
        .map_err(io_error("write"))
}

/// Adds the identities of the retired notaries to `services`, unless a worker already has them. A
/// notary that signed as its legal identity gets a service certificate for the same name and key.
pub(super) fn inherit_services(
    plan: &NetworkPlan,
    existing: &ExistingKeys<'_>,
    ca: &NetworkCa,
    now: UnixTime,
    services: &mut BTreeMap<X500Name, Identity>,
) -> Result<(), BootstrapError> {
    for node in &plan.retired {
        let (Some(name), Some(keys)) = (node.notary_name(), existing[node.name()].keys()) else {
            continue;
        };
        if services.contains_key(name) {
            continue;
        }
        let identity = match node.service_name() {
            Some(_) => keys.notary_service().cloned(),
            None => {
                let key = keys.legal_identity().key().clone();
                Some(ca.certificate_authority().certify_service(name, key, now)?)
            }
        };
        services.extend(identity.map(|identity| (name.clone(), identity)));
    }
    Ok(())
}
