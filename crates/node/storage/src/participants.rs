//! The columns by which a vault state is found from its participants.
//!
//! `participants` has the concatenated hashes of their keys, followed by a marker for the host of each
//! account key. It decides whether a state matches. `account_1` and `account_2` only lead from an
//! account to its states through an index, and are null for a state without accounts.
//!
//! The owners of the node's fresh keys count as participants. `fresh_owners` stores them for a backfill,
//! which has no access to the node's secrets.

use std::collections::BTreeSet;

use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::canonical;
use quorate_ledger::fresh_key::FreshOwners;

use crate::error::Error;

/// The value of `account_1` for a state that has more than two accounts. Every lookup reads those.
pub(crate) const MANY_ACCOUNTS: i64 = 0;

/// Returns the columns `account_1` and `account_2`.
pub(crate) fn account_columns(participants: &[PublicKey]) -> [Option<i64>; 2] {
    let keys = BTreeSet::from_iter(participants.iter().filter_map(account_index_key));
    let mut keys = keys.into_iter();
    match keys.len() {
        ..=2 => [keys.next(), keys.next()],
        _ => [Some(MANY_ACCOUNTS), None],
    }
}

/// Returns the value under which the states of `key` are indexed, if it is an account key.
pub(crate) fn account_index_key(key: &PublicKey) -> Option<i64> {
    key.account()?;
    key.hash().as_bytes().first_chunk().copied().map(i64::from_be_bytes)
}

pub(crate) fn encode(participants: &[PublicKey]) -> Vec<u8> {
    let accounts = participants.iter().filter(|key| key.account().is_some());
    let hosts = BTreeSet::from_iter(accounts.map(PublicKey::host));
    let hashes = participants.iter().map(PublicKey::hash).chain(hosts.into_iter().map(host_marker));
    hashes.flat_map(|hash| *hash.as_bytes()).collect()
}

pub(crate) fn encode_fresh_owners(owners: &FreshOwners) -> Option<Vec<u8>> {
    (!owners.is_empty()).then(|| canonical::encode(owners))
}

pub(crate) fn decode_fresh_owners(column: Option<Vec<u8>>) -> Result<FreshOwners, Error> {
    let Some(bytes) = column else { return Ok(FreshOwners::default()) };
    canonical::decode("owners of fresh keys", &bytes, bytes.len())
        .map_err(|error| Error::corrupt("vault state", error))
}

/// Returns the entries of which the column has one if `host` or one of its accounts takes part.
pub(crate) fn hashes_of_host(host: &PublicKey) -> [SecureHash; 2] {
    [host.hash(), host_marker(host)]
}

fn host_marker(host: &PublicKey) -> SecureHash {
    SecureHash::sha256_parts(&[b"quorate account host", host.hash().as_bytes()])
}
