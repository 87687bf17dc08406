//! How flows and their node refer to an attachment without holding its content (decision 0070).
//!
//! Content is written in pieces to a *draft*. A complete draft becomes an attachment in one small
//! write. The node deletes any other draft when its flow has finished.

use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::hash::Hasher;
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::AttachmentId;
use serde::{Deserialize, Serialize};

/// The maximum size of a piece in bytes.
pub const PIECE_BYTES: usize = 1024 * 1024;

const PROOF_PREFIX: &[u8] = b"quorate attachment proof";

/// The random ID under which a node stores the content of a draft or an attachment. The hash would
/// not do: it is unknown during an upload, and two peers may claim it for different content.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct ContentId(pub [u8; 16]);

/// Refers to an attachment, or to a complete draft of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentHandle {
    /// The hash of the content.
    pub id: AttachmentId,
    /// Where the node stores the content.
    pub content: ContentId,
    /// The size of the content in bytes.
    pub size: u64,
    /// A hash that cannot be computed without the content, unlike the ID (decision 0062).
    pub proof: SecureHash,
}

impl AttachmentHandle {
    /// Returns the handle of `bytes`, which are stored under `content`.
    pub fn of(content: ContentId, bytes: &[u8]) -> Self {
        let mut digest = AttachmentDigest::default();
        digest.update(bytes);
        digest.handle(content)
    }
}

/// Divides `size` bytes into pieces. Empty content has one empty piece.
pub fn pieces(size: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = (0..size.max(1)).step_by(PIECE_BYTES);
    starts.map(move |start| start..size.min(start + PIECE_BYTES as u64))
}

/// Computes an [`AttachmentHandle`] from the pieces of its content.
pub struct AttachmentDigest {
    id: Hasher,
    proof: Hasher,
    size: u64,
}

impl Default for AttachmentDigest {
    fn default() -> Self {
        let mut proof = Hasher::default();
        proof.update(PROOF_PREFIX);
        Self { id: Hasher::default(), proof, size: 0 }
    }
}

impl AttachmentDigest {
    /// Appends `bytes` to the content.
    pub fn update(&mut self, bytes: &[u8]) {
        self.id.update(bytes);
        self.proof.update(bytes);
        self.size += bytes.len() as u64;
    }

    /// Returns the handle of the bytes so far, which are stored under `content`.
    pub fn handle(&self, content: ContentId) -> AttachmentHandle {
        let id = AttachmentId::new(self.id.hash());
        AttachmentHandle { id, content, size: self.size, proof: self.proof.hash() }
    }
}

/// The next bytes of a draft. The first piece creates the draft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DraftPiece {
    /// The ID of the draft.
    pub content: ContentId,
    /// The total size of the earlier pieces.
    pub offset: u64,
    /// The bytes to append.
    pub bytes: Vec<u8>,
    /// The peer that sends the draft, and the bytes that the whole draft takes of its limit on
    /// [staged data](crate::StagingUsage).
    pub charge: Option<(X500Name, u64)>,
}
