//! The final history of a retired notary: the transactions for which its signature stays valid, and
//! the states that they have spent.
//!
//! The network parameters hold the SHA-256 hash of an encoded [`Index`], which holds the hashes of
//! the encoded pages. A [`Page`] is a batch signature together with the leaves of its Merkle tree.
//! It reveals no transaction ID, but gives the notary's signature to a node that knows one. A
//! [`SpentPage`] likewise reveals no state reference.
//!
//! This module does no I/O. Decisions 0053 and 0056 in `docs/decisions` explain the design.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, SecureHash, SigningError, SigningKey, X500Name};

use crate::canonical::{self, DecodeError};
use crate::merkle::MerkleProof;
use crate::reference::{HashedTxId, StateRef, TxId};
use crate::signature::{TransactionSignature, batch_leaf, try_sign_leaves};

/// The maximum number of transactions or spent states in a page.
pub const PAGE_ENTRIES: u32 = 2_048;

/// The maximum size of an encoded index or page. It allows for 1.7 billion transactions and
/// spent states together.
pub const MAX_PART_BYTES: usize = 32 * 1024 * 1024;

/// The start of a transaction ID. It selects a page, and leaves 192 bits of the ID secret.
type Prefix = [u8; 8];

fn prefix(id: &TxId) -> Prefix {
    std::array::from_fn(|index| id.as_bytes()[index])
}

/// The prefix of each page's first ID, and the page's hash, in ascending order of IDs.
#[derive(Clone, Debug, Default, BorshSerialize, BorshDeserialize)]
struct PageList(Vec<(Prefix, SecureHash)>);

impl PageList {
    fn push(&mut self, first: &TxId, page: &[u8]) {
        let first = prefix(first);
        assert!(self.0.last().is_none_or(|(previous, _)| *previous <= first));
        self.0.push((first, SecureHash::sha256(page)));
    }

    fn find(&self, id: &TxId) -> Vec<SecureHash> {
        let wanted = prefix(id);
        let start = self.0.partition_point(|(first, _)| *first < wanted).saturating_sub(1);
        let pages = self.0[start..].iter().take_while(|(first, _)| *first <= wanted);
        pages.map(|(_, hash)| *hash).collect()
    }
}

/// The list of a history's pages.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct Index {
    /// The retired notary.
    pub notary: Party,
    /// The number of transactions, including cancellations.
    pub transactions: u64,
    /// Set if a worker of a notary cluster has exported the history.
    pub cluster: Option<Exporter>,
    /// The legal names in the exporter's network map. It has not asked any other member for
    /// transactions that its database has lost.
    pub members: BTreeSet<X500Name>,
    pages: PageList,
    /// Ordered by the IDs of the transactions that have produced the states.
    spent_pages: PageList,
}

/// The worker of a notary cluster that has stopped for ever and exported a history.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct Exporter {
    /// The legal name of the worker.
    pub worker: X500Name,
    /// All workers of the cluster. Each can sign more transactions until it has exported too.
    pub workers: Vec<X500Name>,
}

impl Index {
    /// Creates a history without transactions.
    pub fn new(notary: Party) -> Self {
        Self {
            notary,
            transactions: 0,
            cluster: None,
            members: BTreeSet::new(),
            pages: PageList::default(),
            spent_pages: PageList::default(),
        }
    }

    /// Adds a page with `ids`, which must follow all earlier ones, and returns its encoding. Blocks
    /// while an HSM signs.
    ///
    /// # Errors
    /// Returns an error if the HSM fails to sign.
    ///
    /// # Panics
    /// Panics unless there are 1 to [`PAGE_ENTRIES`] IDs in ascending order.
    pub fn push(&mut self, key: &SigningKey, ids: &[TxId]) -> Result<Vec<u8>, SigningError> {
        assert!(ids.is_sorted() && ids.len() <= PAGE_ENTRIES as usize);
        let leaves = Vec::from_iter(ids.iter().map(batch_leaf));
        let signature = try_sign_leaves(key, &leaves)?;
        let page = canonical::encode_v1(Page { leaves, signature });
        self.pages.push(&ids[0], &page);
        self.transactions += ids.len() as u64;
        Ok(page)
    }

    /// Adds a page of spent states, each with its consumer, and returns its encoding. They must
    /// follow all earlier ones.
    ///
    /// # Panics
    /// Panics unless there are 1 to [`PAGE_ENTRIES`] states in ascending order.
    pub fn push_spent(&mut self, spends: &[(StateRef, TxId)]) -> Vec<u8> {
        assert!(spends.is_sorted() && spends.len() <= PAGE_ENTRIES as usize);
        let entries =
            spends.iter().map(|(state, by)| (HashedStateRef::of(state), HashedTxId::of(by)));
        let page = canonical::encode_v1(SpentPage(entries.collect()));
        self.spent_pages.push(&spends[0].0.tx, &page);
        page
    }

    /// Returns the hashes of all pages of both kinds.
    pub fn pages(&self) -> Vec<SecureHash> {
        self.pages.0.iter().chain(&self.spent_pages.0).map(|(_, hash)| *hash).collect()
    }

    /// Returns the hashes of the [`Page`]s that may contain `id`. There is usually one.
    pub fn pages_for(&self, id: &TxId) -> Vec<SecureHash> {
        self.pages.find(id)
    }

    /// Returns the hashes of the [`SpentPage`]s that may contain outputs of transaction `producer`.
    pub fn spent_pages_for(&self, producer: &TxId) -> Vec<SecureHash> {
        self.spent_pages.find(producer)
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

/// The hashed references of consecutive spent states, each with the hashed ID of its consumer.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct SpentPage(BTreeMap<HashedStateRef, HashedTxId>);

impl SpentPage {
    /// Decodes the output of [`Index::push_spent`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("page of spent states", bytes, MAX_PART_BYTES)
    }

    /// Returns the consumer of `state`, if the page lists it.
    pub fn consumer(&self, state: &HashedStateRef) -> Option<HashedTxId> {
        self.0.get(state).copied()
    }
}

/// The hash of a state reference, which only a party that knows the reference can recognise.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, BorshSerialize, BorshDeserialize)]
pub struct HashedStateRef(SecureHash);

impl HashedStateRef {
    /// Computes the hash of `state`.
    pub fn of(state: &StateRef) -> Self {
        const PREFIX: &[u8] = b"quorate spent state 1\n";
        Self(SecureHash::sha256(&[PREFIX, &canonical::encode(state)].concat()))
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::{KeyPair, SignatureScheme};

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

    #[test]
    fn history_lists_exactly_its_spent_states_even_if_outputs_span_pages() {
        let key = KeyPair::generate(SignatureScheme::Ed25519);
        let name = X500Name::new("Notary", "Oslo", "NO").unwrap();
        let mut index = Index::new(Party::new(name, key.public().clone()));
        let id = |n: u32| format!("{:016X}{n:048X}", n / 2).parse::<TxId>().unwrap();
        let state = |n: u32| StateRef::new(id(n / 10), n % 10);
        let spends = Vec::from_iter((20..70).step_by(2).map(|n| (state(n), id(n))));
        let mut pages = BTreeMap::new();
        for spends in spends.chunks(3) {
            let bytes = index.push_spent(spends);
            pages.insert(SecureHash::sha256(&bytes), SpentPage::decode(&bytes).unwrap());
        }
        for n in 0..100 {
            let state = state(n);
            let mut candidates = index.spent_pages_for(&state.tx).into_iter();
            let found =
                candidates.find_map(|hash| pages[&hash].consumer(&HashedStateRef::of(&state)));
            assert_eq!(found, spends.contains(&(state, id(n))).then(|| HashedTxId::of(&id(n))));
        }
    }
}
