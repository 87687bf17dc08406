//! Passes the key of a sealed database notary to the workers of the cluster that replaces it.
//!
//! The old notary's nodes are *retired*: they supply the key, and their node infos are revoked.
//! Workers with that key but without its spent states would sign double spends, so they first get
//! the `initialDigest` in a retired node's seal file, which makes them wait for those states. Workers
//! with a new key get the digest of no spent states, which is zero.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use quorate_identity::{Identity, SecureHash, UnixTime, X500Name};
use quorate_node_config::{FILE_NAME, LoadOptions, NodeConfiguration};

use super::authority::NetworkCa;
use super::plan::{NetworkPlan, PlannedNode};
use super::{BootstrapError, ExistingKeys};

/// Returns the workers whose notary's key this run generates. `services` has the notary keys that
/// existed before this run.
pub(crate) fn workers_with_new_keys<'a>(
    plan: &'a NetworkPlan,
    services: &BTreeMap<X500Name, Identity>,
) -> BTreeSet<&'a X500Name> {
    let is_new_key = |service: &X500Name| {
        let mut workers = plan.nodes.iter().filter(|node| node.service_name() == Some(service));
        // An HSM may have held the key before this run.
        !services.contains_key(service)
            && workers.all(|node| node.configuration.crypto_services.identity.is_none())
    };
    let workers = plan.nodes.iter().filter(|node| node.service_name().is_some_and(is_new_key));
    workers.map(PlannedNode::name).collect()
}

/// Returns the initial digest of each worker that lacks one, as far as it is known.
pub(crate) fn missing_digests(
    plan: &NetworkPlan,
    with_new_keys: &BTreeSet<&X500Name>,
) -> BTreeMap<X500Name, SecureHash> {
    let mut digests = plan.missing_digests.clone();
    for node in &plan.nodes {
        let ordering = node.configuration.notary_ordering();
        if ordering.is_some_and(|it| it.initial_digest.is_none())
            && with_new_keys.contains(node.name())
        {
            digests.entry(node.name().clone()).or_insert(SecureHash::ZERO);
        }
    }
    digests
}

/// Appends the initial digest to a worker's installed `node.conf`. Call it before the worker gets
/// the notary's key.
pub(crate) fn add_initial_digest(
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
        "\n# The spent states from before the channel; zero for a new notary. Never change it.\n\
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
pub(crate) fn inherit_services(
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
