//! The part of a fresh key that lets its host, and nobody else, recognise it (decision 0069).
//!
//! `fresh_keys` creates and reads it.

/// Separates a fresh key's signature from that of any other key with the same curve point.
const SIGNATURE_PREFIX: &[u8] = b"quorate fresh key signature 1\n";

/// The length of a [`Handle`]: a nonce of 12 bytes, a label of 32 and a tag of 16.
pub(crate) const HANDLE_BYTES: usize = 60;

/// Everything in a fresh key besides its Ed25519 public key. To other members, it looks random.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Handle(pub(crate) [u8; HANDLE_BYTES]);

impl Handle {
    /// Returns the bytes that the Ed25519 key signs in order to sign `message` for the fresh key.
    pub(crate) fn signed_bytes(&self, message: &[u8]) -> Vec<u8> {
        [SIGNATURE_PREFIX, &self.0, message].concat()
    }
}
