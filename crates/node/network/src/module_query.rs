//! The peer query for a contract module. The flow runner serves and sends it.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use quorate_ledger::limits::MIN_MESSAGE_BYTES;

use crate::peer_queries::PeerQuery;

/// The size of every chunk but the last. It fits into a response on every network.
pub const CHUNK_BYTES: usize = MIN_MESSAGE_BYTES;

/// Asks for one chunk of the package that contains a contract module.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct ModuleChunk {
    /// The hash of the module.
    pub code: SecureHash,
    /// Several releases can contain the module. The server prefers one with one of these signers.
    pub signers: BTreeSet<SecureHash>,
    /// The number of the chunk, from 0.
    pub index: u32,
}

impl PeerQuery for ModuleChunk {
    const NAME: &'static str = "contract-module";
    const MAX_RESPONSE_BYTES: usize = CHUNK_BYTES + 4;
    type Response = Vec<u8>;
}
