//! The column `participants` of a vault state: the concatenated hashes of the participants' keys,
//! followed by a marker for the host of each account key.

use std::collections::BTreeSet;

use quorate_identity::{PublicKey, SecureHash};

pub(crate) fn encode(participants: &[PublicKey]) -> Vec<u8> {
    let accounts = participants.iter().filter(|key| key.account().is_some());
    let hosts = BTreeSet::from_iter(accounts.map(PublicKey::host));
    let hashes = participants.iter().map(PublicKey::hash).chain(hosts.into_iter().map(host_marker));
    hashes.flat_map(|hash| *hash.as_bytes()).collect()
}

/// Returns the entries of which the column has one if `host` or one of its accounts takes part.
pub(crate) fn hashes_of_host(host: &PublicKey) -> [SecureHash; 2] {
    [host.hash(), host_marker(host)]
}

fn host_marker(host: &PublicKey) -> SecureHash {
    SecureHash::sha256_parts(&[b"quorate account host", host.hash().as_bytes()])
}
