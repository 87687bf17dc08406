//! Determines the addresses at which the network knows this node (decision 0059).
//!
//! They are those of the node's newest node info: in its base directory, in the node info directory
//! or in the service's map. A starting node never writes a file with other addresses. Only
//! `quorate node generate-node-info` and the bootstrapper do, so editing `node.conf` in a copy of the
//! base directory does not move the node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_identity::Party;
use quorate_ledger::network::{NetworkHostAndPort, NodeInfo, SignedNodeInfo};
use quorate_runtime::tasks::error_chain;

use super::directory::NodeInfoDirectory;
use super::files::{FileFingerprint, node_info_file, read_signed, write_public};
use super::listing::MapListing;
use super::own_info::LocalNodeInfo;

/// The network knows this node at other addresses than its configuration advertises.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the newest node info of this node lists {}, but node.conf advertises {}",
    list(.announced),
    list(.configured)
)]
pub struct AddressConflict {
    announced: Vec<NetworkHostAndPort>,
    configured: Vec<NetworkHostAndPort>,
}

impl AddressConflict {
    /// Compares two lists of addresses. Their order does not matter.
    pub(crate) fn between(
        announced: &[NetworkHostAndPort],
        configured: &[NetworkHostAndPort],
    ) -> Option<Self> {
        (BTreeSet::from_iter(announced) != BTreeSet::from_iter(configured))
            .then(|| Self { announced: announced.to_vec(), configured: configured.to_vec() })
    }
}

fn list(addresses: &[NetworkHostAndPort]) -> String {
    Vec::from_iter(addresses.iter().map(ToString::to_string)).join(" and ")
}

/// Follows the node infos that this node's key has signed.
pub(super) struct AnnouncedAddresses {
    /// The name and the current signing key, because a thief may have signed under an earlier one.
    party: Party,
    configured: Vec<NetworkHostAndPort>,
    /// The node info file in the base directory.
    path: PathBuf,
    fingerprint: Option<FileFingerprint>,
    in_file: Option<NodeInfo>,
    /// `None` if no node info of this node is known.
    current: Option<Vec<NetworkHostAndPort>>,
}

impl AnnouncedAddresses {
    pub(super) fn new(base_directory: &Path, own: &LocalNodeInfo<'_>) -> Self {
        Self {
            party: own.keys.legal_identity().party(),
            configured: own.addresses.to_vec(),
            path: base_directory.join(node_info_file(own.keys.name())),
            fingerprint: None,
            in_file: None,
            current: None,
        }
    }

    pub(super) fn current(&self) -> Option<&[NetworkHostAndPort]> {
        self.current.as_deref()
    }

    pub(super) fn has_conflict(&self) -> bool {
        self.current().is_some_and(|it| AddressConflict::between(it, &self.configured).is_some())
    }

    /// Returns whether the addresses have changed. Blocks on file I/O.
    pub(super) fn poll(
        &mut self,
        directory: &NodeInfoDirectory,
        listing: Option<&MapListing>,
    ) -> bool {
        let is_own = |info: &NodeInfo| {
            let own = (&self.party.name, &self.party.owning_key);
            info.legal_identity().is_some_and(|it| (it.name(), it.signing_key()) == own)
        };
        let fingerprint = FileFingerprint::of(&self.path);
        if std::mem::replace(&mut self.fingerprint, fingerprint) != fingerprint {
            // The node's own file is not verified, so that it still counts after it has expired.
            let decode = |bytes: &[u8]| SignedNodeInfo::decode(bytes)?.unverified();
            self.in_file = read_signed(&self.path, "node info", decode, Ok).ok().filter(is_own);
        }
        let listed = listing.and_then(|it| it.nodes.get(&self.party.name));
        let listed = listed.filter(|it| is_own(&it.info));
        if let Some(listed) = listed
            && self.in_file.as_ref().is_none_or(|it| it.serial < listed.info.serial)
        {
            // The next generated node info then has a higher serial, whatever the clocks show.
            if let Err(error) = write_public(&self.path, &listed.signed.encode()) {
                tracing::warn!(file = %self.path.display(), error = error_chain(&error),
                    "cannot store the node info that the network map lists");
            }
            self.in_file = Some(listed.info.clone());
        }
        let others = directory.verified().filter(|(_, it)| *it.name() == self.party.name);
        let others = others.map(|(_, it)| &it.info).filter(|info| is_own(info));
        let newest = others.chain(&self.in_file).max_by_key(|info| info.serial);
        // A generated file has no effect on other instances until the node publishes it.
        let served = listed
            .map(|it| &it.info)
            .filter(|info| AddressConflict::between(&info.addresses, &self.configured).is_none());
        let current = served.or(newest).map(|info| info.addresses.clone());
        let has_changed = current != self.current;
        self.current = current;
        has_changed
    }
}
