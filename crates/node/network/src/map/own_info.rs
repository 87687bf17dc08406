//! Builds and signs this node's own node info, and writes it to a file for the operator to
//! distribute.

use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::{Identity, NodeKeys, X500Name};
use quorate_ledger::limits::PLATFORM_VERSION;
use quorate_ledger::network::{
    NetworkError, NetworkHostAndPort, NodeInfo, PartyAndCertificate, SignedNodeInfo,
};
use quorate_ledger::{Timestamp, limits::MAX_ADDRESSES};

use super::files::{node_info_file, read_node_info, write_public};

/// The inputs from which a node builds its own node info.
#[derive(Debug, Clone, Copy)]
pub struct LocalNodeInfo<'a> {
    /// The node's keys and certificates.
    pub keys: &'a NodeKeys,
    /// The advertised addresses: `p2pAddress`, then `additionalP2PAddresses`.
    pub addresses: &'a [NetworkHostAndPort],
    /// Whether the node info lists the notary service identity, if the node holds its key.
    pub provides_notary_service: bool,
}

/// An error that prevents the node's own node info from being generated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocalNodeInfoError {
    /// The configuration produces an invalid node info.
    #[error(
        "cannot generate a node info for {name}; check p2pAddress and additionalP2PAddresses \
         (1 to {MAX_ADDRESSES} addresses in total)"
    )]
    Sign {
        /// The node's legal name.
        name: X500Name,
        /// The validation rule that the node info violates.
        source: NetworkError,
    },
    /// The node info file cannot be written.
    #[error("cannot write the node info {}; check the owner and permissions of its directory",
        .path.display())]
    Write {
        /// The path of the node info file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// The node's own node info and the file that holds it.
#[derive(Debug, Clone)]
pub struct PublishedNodeInfo {
    /// The content of the node info.
    pub info: NodeInfo,
    /// The node info with its signature, as it is distributed to other nodes.
    pub signed: SignedNodeInfo,
    /// The path of the node info file.
    pub path: PathBuf,
    /// Whether the node info file was just written, rather than already being up to date.
    pub written: bool,
}

/// When the node's own node info is written to its file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Write {
    Never,
    IfChanged,
    Always,
}

fn write(path: &Path, signed: &SignedNodeInfo) -> Result<(), LocalNodeInfoError> {
    write_public(path, &signed.encode())
        .map_err(|source| LocalNodeInfoError::Write { path: path.to_owned(), source })
}

impl LocalNodeInfo<'_> {
    fn identities(&self) -> Vec<&Identity> {
        let service = self.keys.notary_service();
        let service = service.filter(|_| self.provides_notary_service);
        let own = std::iter::once(self.keys.legal_identity());
        own.chain(service).collect()
    }

    fn build(&self, serial: u64) -> NodeInfo {
        let mut addresses: Vec<NetworkHostAndPort> = Vec::new();
        for address in self.addresses {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        let identities = self.identities().into_iter();
        let identities = identities.map(PartyAndCertificate::from).zip(self.keys.owning_keys());
        NodeInfo {
            addresses,
            identities: identities.map(|(identity, key)| identity.signing_for(key)).collect(),
            platform_version: PLATFORM_VERSION,
            serial,
        }
    }

    /// Writes the node info into `base_directory`, unless the file there is already up to date.
    ///
    /// `other_files` may hold further node infos of this node, for example from its other instance.
    /// If the newest node info among all files has the desired content, it is reused unchanged.
    /// Otherwise a new one is signed, with a serial higher than all existing ones.
    pub fn publish(
        &self,
        base_directory: &Path,
        other_files: &[PathBuf],
        now: Timestamp,
    ) -> Result<PublishedNodeInfo, LocalNodeInfoError> {
        self.generate(base_directory, other_files, now, Write::IfChanged)
    }

    /// Like [`publish`](Self::publish), but always signs a new node info. Its serial supersedes any
    /// that a copy of the node has published, so this is how an operator confirms the addresses.
    pub fn announce(
        &self,
        base_directory: &Path,
        now: Timestamp,
    ) -> Result<PublishedNodeInfo, LocalNodeInfoError> {
        let distributed = base_directory.join(super::files::ADDITIONAL_NODE_INFOS_DIRECTORY);
        let distributed = distributed.join(node_info_file(self.keys.name()));
        self.generate(base_directory, &[distributed], now, Write::Always)
    }

    pub(super) fn generate(
        &self,
        base_directory: &Path,
        other_files: &[PathBuf],
        now: Timestamp,
        when: Write,
    ) -> Result<PublishedNodeInfo, LocalNodeInfoError> {
        let name = self.keys.name();
        let path = base_directory.join(node_info_file(name));
        let existing = std::iter::once(&path)
            .chain(other_files)
            .filter_map(|file| {
                // Treat an unreadable file as missing, so that it is replaced.
                let (signed, info) = read_node_info(file, self.keys.trust(), now.into()).ok()?;
                (info.identities[0].name() == name).then_some((info.serial, file, signed, info))
            })
            .max_by_key(|(serial, file, ..)| (*serial, **file == path));
        let newest = existing.as_ref().map(|(serial, ..)| *serial);
        if let Some((serial, file, signed, info)) = existing
            && info == self.build(serial)
            && when != Write::Always
        {
            let written = *file != path && when != Write::Never;
            if written {
                write(&path, &signed)?;
            }
            return Ok(PublishedNodeInfo { info, signed, path, written });
        }
        let millis = u64::try_from(now.as_micros().div_euclid(1_000)).unwrap_or(0);
        let serial = newest.map_or(millis, |newest| millis.max(newest.saturating_add(1)));
        let info = self.build(serial);
        let keys: Vec<_> = self.identities().into_iter().map(Identity::key).collect();
        let signed = SignedNodeInfo::sign(&info, &keys)
            .map_err(|source| LocalNodeInfoError::Sign { name: name.clone(), source })?;
        let written = when != Write::Never;
        if written {
            write(&path, &signed)?;
        }
        Ok(PublishedNodeInfo { info, signed, path, written })
    }
}
