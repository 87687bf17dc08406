//! Hashing with aws-lc, which is not available in WebAssembly.

use aws_lc_rs::digest::{Context, SHA256};
use aws_lc_rs::hmac;

use super::SecureHash;

pub(super) fn sha256(parts: &[&[u8]]) -> SecureHash {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part);
    }
    let digest = context.finish();
    let bytes = digest.as_ref().try_into();
    SecureHash(bytes.expect("a SHA-256 digest has 32 bytes"))
}

/// A secret key for HMAC-SHA-256 (RFC 2104). Its `Debug` output does not contain the secret.
#[derive(Debug, Clone)]
pub struct HmacKey(hmac::Key);

impl HmacKey {
    /// Creates a key from secret random bytes.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Computes the keyed hash of `message`.
    #[must_use]
    pub fn hash(&self, message: &[u8]) -> SecureHash {
        let bytes = hmac::sign(&self.0, message).as_ref().try_into();
        SecureHash(bytes.expect("an HMAC-SHA-256 tag has 32 bytes"))
    }

    /// Returns whether `hash` is the keyed hash of `message`. Compares in constant time.
    #[must_use]
    pub fn verify(&self, message: &[u8], hash: &SecureHash) -> bool {
        hmac::verify(&self.0, message, hash.as_bytes()).is_ok()
    }
}

/// Computes a [`SecureHash`] incrementally, for data that does not fit in memory.
#[derive(Clone)]
pub struct Hasher(Context);

impl Default for Hasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Hasher {
    /// Appends `bytes` to the hashed data.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the SHA-256 hash of the data so far.
    #[must_use]
    pub fn hash(&self) -> SecureHash {
        let digest = self.0.clone().finish();
        let bytes = digest.as_ref().try_into();
        SecureHash(bytes.expect("a SHA-256 digest has 32 bytes"))
    }
}
