//! The content of a parcel. Only the depositing node reads it, and its encryption authenticates it.
//!
//! An [`Item`] that is too large for one [`Parcel`] has several [`Piece`]s.

use std::collections::BTreeSet;
use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::{AttachmentHandle, Deposit};
use quorate_identity::{DepositKey, SecureHash, X500Name};
use quorate_ledger::{AttachmentId, Timestamp, canonical};
use quorate_node_network::deposit_queries::MAX_PARCEL_BYTES;
use quorate_storage::{DatabaseIncarnation, Frontier, Store};

/// The space in a parcel, after its frontier and the overhead of its encryption.
const CAPACITY: usize = MAX_PARCEL_BYTES - Frontier::MAX_BYTES - 256;

/// The space in a piece, after its other fields.
const PIECE_CAPACITY: usize = CAPACITY - 64;

/// A transaction, a piece of an attachment or the end of a repair.
#[derive(BorshSerialize, BorshDeserialize)]
pub enum Item {
    Transaction(Deposit),
    Attachment(AttachmentPiece),
    Repaired(RepairMark),
}

/// One of the [pieces](quorate_flow::pieces) of an attachment. Every deposit divides it in the same way.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct AttachmentPiece {
    pub id: AttachmentId,
    /// The size of the whole attachment in bytes.
    pub size: u64,
    pub offset: u64,
    pub bytes: Vec<u8>,
}

impl Item {
    pub(super) async fn read_piece(
        store: &Store,
        handle: AttachmentHandle,
        range: Range<u64>,
    ) -> Result<Self, quorate_storage::Error> {
        let offset = range.start;
        let bytes = store.read_attachment(handle.content, range).await?;
        Ok(Self::Attachment(AttachmentPiece { id: handle.id, size: handle.size, offset, bytes }))
    }
}

/// Returns an upper bound on the quota that the parcels of a large attachment use.
pub(super) fn attachment_cost(bytes: u64) -> u64 {
    bytes + bytes / 8
}

/// States that the node has finished its repairs with one database of a worker.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize, serde::Serialize, serde::Deserialize)]
pub struct RepairMark {
    pub worker: X500Name,
    /// The id and the incarnation of that database.
    pub database: DatabaseIncarnation,
    /// The workers of all notaries. The node no longer relies on any other.
    pub workers: BTreeSet<X500Name>,
    /// The time of the node's database.
    pub made_at: Timestamp,
}

/// An encoded [`Item`], or a part of one.
#[derive(BorshSerialize, BorshDeserialize)]
pub enum Piece {
    Whole(Vec<u8>),
    /// Part `index` of the `count` parts of the item with this `hash`.
    Part {
        hash: SecureHash,
        index: u32,
        count: u32,
        bytes: Vec<u8>,
    },
}

/// A decrypted parcel.
pub struct Parcel {
    /// The node's last commits before it sealed the parcel.
    pub frontier: Frontier,
    pub pieces: Vec<Piece>,
}

pub(super) fn seal(key: &DepositKey, frontier: &Frontier, pieces: &[u8]) -> Vec<u8> {
    let mut plaintext = canonical::encode(frontier);
    plaintext.extend_from_slice(pieces);
    key.seal(&plaintext)
}

/// Decrypts and decodes a parcel. Returns `None` if it is damaged or has another key.
pub fn open(key: &DepositKey, parcel: &[u8]) -> Option<Parcel> {
    let plaintext = key.open(parcel)?;
    let mut rest = plaintext.as_slice();
    let frontier = Frontier::deserialize(&mut rest).ok()?;
    let mut pieces = Vec::new();
    while !rest.is_empty() {
        pieces.push(Piece::deserialize(&mut rest).ok()?);
    }
    Some(Parcel { frontier, pieces })
}

/// The plaintexts of parcels that are being filled.
#[derive(Default)]
pub(super) struct Packer(pub(super) Vec<Vec<u8>>);

impl Packer {
    pub(super) fn add_item(&mut self, item: &Item) {
        let encoded = canonical::encode(item);
        if encoded.len() <= PIECE_CAPACITY {
            return self.add_pieces(canonical::encode(&Piece::Whole(encoded)));
        }
        let hash = SecureHash::sha256(&encoded);
        let parts = encoded.chunks(PIECE_CAPACITY);
        let count = parts.len() as u32;
        for (part, index) in parts.zip(0..) {
            let bytes = part.to_vec();
            self.add_pieces(canonical::encode(&Piece::Part { hash, index, count, bytes }));
        }
    }

    /// Adds encoded pieces that fit in one parcel.
    pub(super) fn add_pieces(&mut self, pieces: Vec<u8>) {
        match self.0.last_mut() {
            Some(last) if last.len() + pieces.len() <= CAPACITY => last.extend(pieces),
            _ if pieces.is_empty() => {}
            _ => self.0.push(pieces),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::{Position, SLOTS};

    use super::*;

    fn attachment(bytes: Vec<u8>) -> Item {
        let id = AttachmentId::new(SecureHash::ZERO);
        Item::Attachment(AttachmentPiece { id, size: 3, offset: 2, bytes })
    }

    #[test]
    fn encoding_is_stable() {
        let mut packer = Packer::default();
        packer.add_item(&attachment(vec![7]));
        let fields = (0_u8, 54_u32, 1_u8, [0_u8; 32], [3_u64, 2], vec![7_u8]);
        assert_eq!(packer.0, [canonical::encode(&fields)]);
    }

    #[test]
    fn items_of_any_size_fit_in_parcels() {
        let key = DepositKey::from_secret(&[1; 32]);
        let position = |slot| Position {
            database: [1; 16],
            slot,
            log: [2; 16],
            generation: 1,
            started: Timestamp::EPOCH,
            commit: 3,
        };
        let frontier = Frontier::from_iter((0..SLOTS).map(position));
        for size in (PIECE_CAPACITY - 56..PIECE_CAPACITY - 48).chain([0, 3 * CAPACITY]) {
            let item = attachment(vec![7; size]);
            let mut packer = Packer::default();
            packer.add_item(&item);
            let mut joined = Vec::new();
            for parcel in packer.0.iter().map(|pieces| seal(&key, &frontier, pieces)) {
                assert!(parcel.len() <= MAX_PARCEL_BYTES);
                for Piece::Whole(bytes) | Piece::Part { bytes, .. } in
                    open(&key, &parcel).unwrap().pieces
                {
                    joined.extend(bytes);
                }
            }
            assert_eq!(joined, canonical::encode(&item));
        }
    }
}
