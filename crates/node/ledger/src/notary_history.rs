//! The final history of a retired notary: the transactions for which its signature stays valid.
//!
//! The network parameters hold the SHA-256 hash of an encoded [`Index`], which holds the hashes of
//! the encoded [`Page`]s. A page is a batch signature together with the leaves of its Merkle tree.
//! It reveals no transaction ID, but gives the notary's signature to a node that knows one.
//!
//! This module does no I/O. `docs/decisions/0053-retired-notaries.md` explains the design.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, SecureHash, SigningError, SigningKey};

use crate::canonical::{self, DecodeError};
use crate::merkle::MerkleProof;
use crate::reference::TxId;
use crate::signature::{TransactionSignature, batch_leaf, try_sign_leaves};

/// The maximum number of transactions in a page.
pub const PAGE_TRANSACTIONS: u32 = 2_048;

/// The maximum size of an encoded index or page. It allows for 1.7 billion transactions.
pub const MAX_PART_BYTES: usize = 32 * 1024 * 1024;

/// The start of a transaction ID. It selects a page, and leaves 192 bits of the ID secret.
type Prefix = [u8; 8];

fn prefix(id: &TxId) -> Prefix {
    std::array::from_fn(|index| id.as_bytes()[index])
}

/// The list of a history's pages.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct Index {
    /// The retired notary.
    pub notary: Party,
    /// The number of transactions, including cancellations.
    pub transactions: u64,
    /// The prefix of each page's first ID, and the page's hash, in ascending order of IDs.
    pages: Vec<(Prefix, SecureHash)>,
}

impl Index {
    /// Creates a history without transactions.
    pub fn new(notary: Party) -> Self {
        Self { notary, transactions: 0, pages: Vec::new() }
    }

    /// Adds a page with `ids`, which must follow all earlier ones, and returns its encoding. Blocks
    /// while an HSM signs.
    ///
    /// # Errors
    /// Returns an error if the HSM fails to sign.
    ///
    /// # Panics
    /// Panics unless there are 1 to [`PAGE_TRANSACTIONS`] IDs in ascending order.
    pub fn push(&mut self, key: &SigningKey, ids: &[TxId]) -> Result<Vec<u8>, SigningError> {
        assert!(ids.is_sorted() && ids.len() <= PAGE_TRANSACTIONS as usize);
        let first = prefix(&ids[0]);
        assert!(self.pages.last().is_none_or(|(previous, _)| *previous <= first));
        let leaves = Vec::from_iter(ids.iter().map(batch_leaf));
        let signature = try_sign_leaves(key, &leaves)?;
        let page = canonical::encode_v1(Page { leaves, signature });
        self.pages.push((first, SecureHash::sha256(&page)));
        self.transactions += ids.len() as u64;
        Ok(page)
    }

    /// Returns the hashes of all pages.
    pub fn pages(&self) -> Vec<SecureHash> {
        self.pages.iter().map(|(_, hash)| *hash).collect()
    }

    /// Returns the hashes of the pages that may contain `id`. There is usually one.
    pub fn pages_for(&self, id: &TxId) -> Vec<SecureHash> {
        let wanted = prefix(id);
        let start = self.pages.partition_point(|(first, _)| *first < wanted).saturating_sub(1);
        let pages = self.pages[start..].iter().take_while(|(first, _)| *first <= wanted);
        pages.map(|(_, hash)| *hash).collect()
    }

    /// Returns the hash by which the network parameters refer to the history.
    pub fn digest(&self) -> SecureHash {
        SecureHash::sha256(&self.encode())
    }

    /// Returns the versioned canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes the output of [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("notary history index", bytes, MAX_PART_BYTES)
    }
}

/// The hashed IDs of consecutive transactions, and the notary's signature over their Merkle root.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct Page {
    leaves: Vec<SecureHash>,
    signature: TransactionSignature,
}

impl Page {
    /// Decodes the output of [`Index::push`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("notary history page", bytes, MAX_PART_BYTES)
    }

    /// Returns whether the page lists transaction `id`.
    pub fn contains(&self, id: &TxId) -> bool {
        self.leaves.contains(&batch_leaf(id))
    }

    /// Returns the notary's signature of transaction `id`, if the page lists it.
    pub fn signature(&self, id: &TxId) -> Option<TransactionSignature> {
        let leaf = batch_leaf(id);
        let position = self.leaves.iter().position(|it| *it == leaf)?;
        let proof = MerkleProof::new(&self.leaves, &[u32::try_from(position).ok()?]).ok()?;
        Some(TransactionSignature { proof: Some(proof), ..self.signature.clone() })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_identity::{KeyPair, SignatureScheme, X500Name};

    use super::*;

    #[test]
    fn history_signs_exactly_its_transactions_even_if_pages_share_a_prefix() {
        let key: SigningKey = KeyPair::generate(SignatureScheme::Ed25519).into();
        let name = X500Name::new("Notary", "Oslo", "NO").unwrap();
        let mut index = Index::new(Party::new(name, key.public().clone()));
        let id = |n: u32| format!("{:016X}{n:048X}", n / 16).parse::<TxId>().unwrap();
        let listed = Vec::from_iter((20..70).step_by(2).map(id));
        let mut pages = BTreeMap::new();
        // The last page has one transaction.
        for ids in listed.chunks(3) {
            let bytes = index.push(&key, ids).unwrap();
            pages.insert(SecureHash::sha256(&bytes), Page::decode(&bytes).unwrap());
        }
        let index = Index::decode(&index.encode()).unwrap();
        for id in (0..100).map(id) {
            let found = index.pages_for(&id).iter().find_map(|hash| pages[hash].signature(&id));
            assert_eq!(found.map(|it| it.verify(&id)), listed.contains(&id).then_some(Ok(())));
        }
    }
}
