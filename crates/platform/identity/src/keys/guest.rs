//! Key validation and signature verification in a WebAssembly application, which calls the node.

use super::{ParsedKey, Signature, SignatureScheme};

/// Marks a public key as validated.
pub(super) struct Verifier;

impl Verifier {
    pub(super) fn new(scheme: SignatureScheme, bytes: &[u8]) -> Option<Self> {
        // As in aws-lc, any 32 bytes are an Ed25519 key. Verification detects an invalid point.
        let is_valid =
            scheme == SignatureScheme::Ed25519 || quorate_guest::check_key(scheme.code(), bytes);
        is_valid.then_some(Self)
    }
}

impl ParsedKey {
    pub(super) fn verify(&self, message: &[u8], signature: &Signature) -> bool {
        quorate_guest::verify_signature(self.scheme.code(), &self.bytes, message, &signature.0)
    }
}
