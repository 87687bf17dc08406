//! Authenticated encryption with a shared random key (AES-256-GCM).

#![cfg(not(target_family = "wasm"))]

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use zeroize::Zeroizing;

use crate::hash::HmacKey;

const KEY_BYTES: usize = 32;

/// A symmetric key for authenticated encryption. It is cheap to clone, and its text form is Base64.
///
/// Nonces are random, so one key must seal at most 2³² messages (NIST SP 800-38D, section 8.3).
#[derive(Clone)]
pub struct SealingKey {
    id: SealingKeyId,
    secret: Arc<Zeroizing<[u8; KEY_BYTES]>>,
}

/// The public fingerprint of a [`SealingKey`], displayed as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SealingKeyId(pub [u8; 8]);

impl fmt::Display for SealingKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016X}", u64::from_be_bytes(self.0))
    }
}

/// The text is not a [`SealingKey`]. The message does not repeat the text, which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a key must be {KEY_BYTES} bytes in Base64")]
pub struct SealingKeyError;

impl SealingKey {
    /// Generates a key with the system's random number generator.
    pub fn generate() -> Self {
        let mut secret = Zeroizing::new([0; KEY_BYTES]);
        aws_lc_rs::rand::fill(&mut *secret).expect("the system random generator does not fail");
        Self::new(secret)
    }

    fn new(secret: Zeroizing<[u8; KEY_BYTES]>) -> Self {
        let fingerprint = HmacKey::new(&*secret).hash(b"quorate sealing key id");
        let id = SealingKeyId(std::array::from_fn(|index| fingerprint.as_bytes()[index]));
        let secret = Arc::new(secret);
        Self { id, secret }
    }

    /// Returns the key's fingerprint, which is safe to log.
    pub fn id(&self) -> SealingKeyId {
        self.id
    }

    /// Returns the secret key as one line of text, which [`FromStr`] parses.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(BASE64.encode(self.secret.as_slice()))
    }

    /// Encrypts `message`, and returns the ciphertext, tag and nonce. `context` is authenticated but
    /// not included in the result.
    pub fn seal(&self, context: &[u8], mut message: Vec<u8>) -> Vec<u8> {
        let nonce = self
            .cipher()
            .seal_in_place_append_tag(Aad::from(context), &mut message)
            .expect("AES-GCM encrypts any message below 64 GiB");
        message.extend_from_slice(nonce.as_ref());
        message
    }

    /// Decrypts the result of [`Self::seal`]. Returns `None` if it was modified, or sealed with
    /// another key or context.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (ciphertext, nonce) = sealed.split_last_chunk::<NONCE_LEN>()?;
        let mut message = ciphertext.to_vec();
        let cipher = self.cipher();
        let opened = cipher.open_in_place(Nonce::from(nonce), Aad::from(context), &mut message);
        let length = opened.ok()?.len();
        message.truncate(length);
        Some(message)
    }

    fn cipher(&self) -> RandomizedNonceKey {
        RandomizedNonceKey::new(&AES_256_GCM, self.secret.as_slice())
            .expect("the key has the length that AES-256 requires")
    }
}

impl FromStr for SealingKey {
    type Err = SealingKeyError;

    fn from_str(text: &str) -> Result<Self, SealingKeyError> {
        let bytes = Zeroizing::new(BASE64.decode(text).map_err(|_| SealingKeyError)?);
        let secret = bytes.as_slice().try_into().map_err(|_| SealingKeyError)?;
        Ok(Self::new(Zeroizing::new(secret)))
    }
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealingKey({})", self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_and_context_open_an_intact_message() {
        let key = SealingKey::generate();
        let sealed = key.seal(b"context", b"message".to_vec());
        let copy: SealingKey = key.to_text().parse().unwrap();
        assert_eq!(copy.id(), key.id());
        assert_eq!(copy.open(b"context", &sealed).unwrap(), b"message");
        assert_eq!(key.open(b"other", &sealed), None);
        assert_eq!(SealingKey::generate().open(b"context", &sealed), None);
        for index in 0..sealed.len() {
            let mut modified = sealed.clone();
            modified[index] ^= 1;
            assert_eq!(key.open(b"context", &modified), None);
            assert_eq!(key.open(b"context", &sealed[..index]), None);
        }
    }
}
