//! Merkle trees and inclusion proofs.
//!
//! The leaves are padded to a power of two with [`SecureHash::ZERO`], and an inner node is the
//! SHA-256 of its two children. Callers compute leaves as the double SHA-256 of data that is not a
//! pair of hashes. This keeps leaves and inner nodes distinct, so a proof cannot be shifted to
//! another level.

use std::{io, io::Read};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use serde::{Deserialize, Serialize};

use crate::{canonical, limits::MAX_MERKLE_DEPTH};

/// Returns the Merkle root of `leaves`, or [`SecureHash::ALL_ONES`] if there are no leaves.
pub fn root(leaves: &[SecureHash]) -> SecureHash {
    if leaves.is_empty() {
        return SecureHash::ALL_ONES;
    }
    let mut level = padded(leaves);
    while level.len() > 1 {
        level = level_above(&level);
    }
    level[0]
}

fn level_above(level: &[SecureHash]) -> Vec<SecureHash> {
    let (pairs, _) = level.as_chunks();
    pairs.iter().map(|[left, right]| left.concat(right)).collect()
}

fn padded(leaves: &[SecureHash]) -> Vec<SecureHash> {
    let mut level = leaves.to_vec();
    level.resize(leaves.len().next_power_of_two(), SecureHash::ZERO);
    level
}

/// Returns the number of levels above the leaves in a tree with the given number of leaves.
fn depth_of(leaves: usize) -> u32 {
    leaves.next_power_of_two().trailing_zeros()
}

/// A proof that a set of leaves is at specific positions in a Merkle tree.
///
/// The proof establishes the depth of the tree but not the number of leaves, because hidden nodes
/// may be leaves or padding.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, Serialize, Deserialize)]
#[serde(try_from = "UncheckedProof", rename_all = "camelCase")]
pub struct MerkleProof {
    depth: u8,
    positions: Vec<u32>,
    /// The sibling hashes that cannot be computed from the proved leaves, ordered bottom-up and
    /// left to right.
    hashes: Vec<SecureHash>,
}

/// A deserialised proof whose depth and positions have not been validated.
#[derive(BorshDeserialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct UncheckedProof {
    depth: u8,
    positions: Vec<u32>,
    hashes: Vec<SecureHash>,
}

/// The reason why a Merkle proof is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// The proof exceeds the maximum tree depth.
    #[error("the Merkle proof has {depth} levels, but the limit is {MAX_MERKLE_DEPTH}")]
    TooDeep {
        /// The tree depth that the Merkle proof declares.
        depth: u8,
    },
    /// The Merkle proof's leaf positions are missing, out of order or outside the tree.
    #[error("the leaf positions in the Merkle proof are missing, out of order or outside the tree")]
    InvalidPositions,
    /// The number of leaves differs from the number of positions in the proof.
    #[error("the Merkle proof is for {expected} leaves, but {given} were given")]
    LeafCount {
        /// The number of leaf positions in the Merkle proof.
        expected: usize,
        /// The number of leaf hashes supplied to verify the Merkle proof.
        given: usize,
    },
    /// The proof has more or fewer sibling hashes than its positions require.
    #[error("the Merkle proof has too many or too few hashes")]
    HashCount,
}

impl MerkleProof {
    /// Builds a proof for the leaves at `positions`, which must be in ascending order, in the tree
    /// over `leaves`.
    ///
    /// # Errors
    /// Returns an error if `positions` is empty, unordered or out of range, or if the tree is too
    /// deep.
    pub fn new(leaves: &[SecureHash], positions: &[u32]) -> Result<Self, ProofError> {
        let depth = u8::try_from(depth_of(leaves.len())).unwrap_or(u8::MAX);
        let unchecked = UncheckedProof { depth, positions: positions.to_vec(), hashes: Vec::new() };
        let mut proof = Self::try_from(unchecked)?;
        let is_outside = |&position: &u32| position as usize >= leaves.len();
        if positions.iter().any(is_outside) {
            return Err(ProofError::InvalidPositions);
        }
        let mut level = padded(leaves);
        let mut known = positions.to_vec();
        while level.len() > 1 {
            let mut parents = Vec::with_capacity(known.len());
            for siblings in known.chunk_by(|left, right| left / 2 == right / 2) {
                if let [alone] = *siblings {
                    proof.hashes.push(level[(alone ^ 1) as usize]);
                }
                parents.push(siblings[0] / 2);
            }
            known = parents;
            level = level_above(&level);
        }
        Ok(proof)
    }

    /// Builds a separate proof for each leaf, in leaf order, in a single pass over the tree.
    pub(crate) fn for_each_leaf(leaves: &[SecureHash]) -> Vec<Self> {
        let depth = u8::try_from(depth_of(leaves.len())).unwrap_or(u8::MAX);
        debug_assert!(depth <= MAX_MERKLE_DEPTH, "callers limit the batch size");
        let positions = 0..u32::try_from(leaves.len()).expect("callers limit the batch size");
        let mut proofs: Vec<Self> = positions
            .map(|position| Self { depth, positions: vec![position], hashes: Vec::new() })
            .collect();
        let mut level = padded(leaves);
        for height in 0..depth {
            for (position, proof) in proofs.iter_mut().enumerate() {
                proof.hashes.push(level[(position >> height) ^ 1]);
            }
            level = level_above(&level);
        }
        proofs
    }

    /// Returns true if the proof covers exactly one leaf and has one sibling hash per level.
    pub(crate) fn is_single_leaf(&self) -> bool {
        self.positions.len() == 1 && self.hashes.len() == usize::from(self.depth)
    }

    /// Returns the positions of the proved leaves, in ascending order.
    pub fn positions(&self) -> &[u32] {
        &self.positions
    }

    /// Computes the Merkle root, given the `leaves` at this proof's positions. The caller must
    /// compare the result with a trusted root.
    ///
    /// # Errors
    /// Returns an error if the number of leaves or of sibling hashes does not match the positions.
    pub fn root(&self, leaves: &[SecureHash]) -> Result<SecureHash, ProofError> {
        if leaves.len() != self.positions.len() {
            return Err(ProofError::LeafCount {
                expected: self.positions.len(),
                given: leaves.len(),
            });
        }
        let mut hashes = self.hashes.iter();
        let positions = self.positions.iter().copied();
        let mut level: Vec<(u32, SecureHash)> = positions.zip(leaves.iter().copied()).collect();
        for _ in 0..self.depth {
            let mut parents = Vec::with_capacity(level.len());
            let mut nodes = level.iter().copied().peekable();
            while let Some((position, hash)) = nodes.next() {
                let sibling = match nodes.next_if(|(next, _)| *next == position ^ 1) {
                    Some((_, sibling)) => sibling,
                    None => *hashes.next().ok_or(ProofError::HashCount)?,
                };
                let parent =
                    if position % 2 == 0 { hash.concat(&sibling) } else { sibling.concat(&hash) };
                parents.push((position / 2, parent));
            }
            level = parents;
        }
        match (level.as_slice(), hashes.next()) {
            ([(0, root)], None) => Ok(*root),
            _ => Err(ProofError::HashCount),
        }
    }
}

impl TryFrom<UncheckedProof> for MerkleProof {
    type Error = ProofError;

    fn try_from(proof: UncheckedProof) -> Result<Self, ProofError> {
        let depth = proof.depth;
        let positions = proof.positions;
        if depth > MAX_MERKLE_DEPTH {
            return Err(ProofError::TooDeep { depth });
        }
        let ascending = positions.windows(2).all(|pair| pair[0] < pair[1]);
        let inside = positions.last().is_some_and(|&last| last < 1 << depth);
        if !ascending || !inside {
            return Err(ProofError::InvalidPositions);
        }
        Ok(Self { depth, positions, hashes: proof.hashes })
    }
}

impl BorshDeserialize for MerkleProof {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        UncheckedProof::deserialize_reader(reader)?.try_into().map_err(canonical::invalid_data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn leaves(count: usize) -> Vec<SecureHash> {
        (0..count).map(|n| SecureHash::double_hash(&n.to_be_bytes())).collect()
    }

    #[test]
    fn root_and_depth_of_small_trees() {
        let leaf = leaves(3);
        assert_eq!(root(&[]), SecureHash::ALL_ONES);
        assert_eq!(root(&leaf[..1]), leaf[0]);
        assert_eq!(root(&leaf[..2]), leaf[0].concat(&leaf[1]));
        let padded = leaf[2].concat(&SecureHash::ZERO);
        assert_eq!(root(&leaf), leaf[0].concat(&leaf[1]).concat(&padded));
        assert_eq!([1, 2, 3, 4, 5].map(depth_of), [0, 1, 2, 2, 3]);
    }

    #[test]
    fn invalid_proofs_are_rejected() {
        let leaf = leaves(3);
        let invalid: [&[u32]; 4] = [&[], &[3], &[1, 0], &[1, 1]];
        for positions in invalid {
            let proof = MerkleProof::new(&leaf, positions);
            assert_eq!(proof, Err(ProofError::InvalidPositions), "{positions:?}");
        }
        let deep = MerkleProof { depth: 200, positions: vec![0], hashes: vec![] };
        assert!(borsh::from_slice::<MerkleProof>(&borsh::to_vec(&deep).unwrap()).is_err());
        assert!(
            serde_json::from_str::<MerkleProof>(&serde_json::to_string(&deep).unwrap()).is_err()
        );
    }

    proptest! {
        #[test]
        fn proof_verifies_only_chosen_leaves(
            count in 1usize..40,
            choice in proptest::collection::vec(any::<bool>(), 40),
            at: proptest::sample::Index,
            bit in 0u8..8,
        ) {
            let leaf = leaves(count);
            let positions: Vec<u32> = (0..count as u32).filter(|&n| choice[n as usize]).collect();
            prop_assume!(!positions.is_empty());
            let shown: Vec<_> = positions.iter().map(|&n| leaf[n as usize]).collect();
            let proof = MerkleProof::new(&leaf, &positions).unwrap();
            prop_assert_eq!(proof.root(&shown), Ok(root(&leaf)));
            let one = MerkleProof::new(&leaf, &positions[..1]).unwrap();
            prop_assert_eq!(&one, &MerkleProof::for_each_leaf(&leaf)[positions[0] as usize]);
            let mut encoded = borsh::to_vec(&proof).unwrap();
            prop_assert_eq!(&borsh::from_slice::<MerkleProof>(&encoded).unwrap(), &proof);

            // Flipping any bit in the leaves or the proof must change the root.
            let mut other = shown.clone();
            let victim = at.index(other.len());
            let mut bytes = *other[victim].as_bytes();
            bytes[0] ^= 1 << bit;
            other[victim] = SecureHash::from_bytes(bytes);
            prop_assert_ne!(proof.root(&other), Ok(root(&leaf)));

            let victim = at.index(encoded.len());
            encoded[victim] ^= 1 << bit;
            if let Ok(forged) = borsh::from_slice::<MerkleProof>(&encoded) {
                prop_assert_ne!(forged.root(&shown), Ok(root(&leaf)));
            }
        }
    }
}
