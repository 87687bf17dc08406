//! The key with which a node encrypts the copies of its transactions that a notary stores.
//!
//! A sealed message is a version byte, 32 random bytes, and the AES-256-GCM ciphertext and tag.
//! HKDF-SHA-256 (RFC 5869) derives a key for each message from the secret and those first 33 bytes.
//! The limit of 2³² messages for one AES key with random nonces therefore does not apply.

#![cfg(not(target_family = "wasm"))]

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};

use crate::HmacKey;
use crate::keys::KeyPair;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 33;

/// Separates the derived keys from other uses of the secret.
const HKDF_SALT: &[u8] = b"quorate deposit key";

/// A constant nonce is safe, because each AES key encrypts only one message.
const NONCE: [u8; NONCE_LEN] = [0; NONCE_LEN];

/// A symmetric key for the authenticated encryption of a node's deposits. Cheap to clone.
#[derive(Clone)]
pub struct DepositKey(Prk);

impl DepositKey {
    /// Derives the key from a secret, which should have 256 bits of entropy.
    #[must_use]
    pub fn from_secret(secret: &[u8]) -> Self {
        Self(Salt::new(HKDF_SHA256, HKDF_SALT).extract(secret))
    }

    /// Derives the key from a private key, regardless of the encoding in which that was stored.
    #[must_use]
    pub fn from_key_pair(pair: &KeyPair) -> Self {
        Self::from_secret(&pair.raw_private_key())
    }

    /// Encrypts `plaintext`. The result is 49 bytes longer, and differs with each call.
    #[must_use]
    pub fn seal(&self, plaintext: &[u8]) -> Vec<u8> {
        let mut header = [VERSION; HEADER_BYTES];
        aws_lc_rs::rand::fill(&mut header[1..]).expect("the system random generator does not fail");
        let mut sealed = Vec::with_capacity(HEADER_BYTES + plaintext.len() + AES_256_GCM.tag_len());
        sealed.extend_from_slice(&header);
        sealed.extend_from_slice(plaintext);
        let nonce = Nonce::assume_unique_for_key(NONCE);
        let tag = self
            .cipher(&header)
            .seal_in_place_separate_tag(nonce, Aad::empty(), &mut sealed[HEADER_BYTES..])
            .expect("AES-GCM encrypts any message below 64 GiB");
        sealed.extend_from_slice(tag.as_ref());
        sealed
    }

    /// Decrypts the result of [`Self::seal`]. Returns `None` if it was modified, was sealed with
    /// another key, or has an unknown version.
    #[must_use]
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (header, ciphertext) = sealed.split_first_chunk::<HEADER_BYTES>()?;
        if header[0] != VERSION {
            return None;
        }
        let mut message = ciphertext.to_vec();
        let nonce = Nonce::assume_unique_for_key(NONCE);
        let length =
            self.cipher(header).open_in_place(nonce, Aad::empty(), &mut message).ok()?.len();
        message.truncate(length);
        Some(message)
    }

    /// Derives the key of the node's client tags, so that they survive the loss of its database.
    #[must_use]
    pub fn client_tag_key(&self) -> HmacKey {
        self.hmac_key(b"client tags")
    }

    /// Derives the key with which the node tags its users' passwords in its database. All instances
    /// have this key, but a reader of the database cannot use the tags to test guesses.
    #[must_use]
    pub fn password_tag_key(&self) -> HmacKey {
        self.hmac_key(b"password tags")
    }

    /// Derives the key that turns the names of the node's accounts into their IDs.
    #[must_use]
    pub fn account_id_key(&self) -> HmacKey {
        self.hmac_key(b"account ids")
    }

    fn hmac_key(&self, purpose: &[u8]) -> HmacKey {
        HmacKey::new(&*self.derive(purpose))
    }

    /// Derives an independent secret for each `purpose`.
    pub(crate) fn derive(&self, purpose: &[u8]) -> zeroize::Zeroizing<[u8; 32]> {
        let mut secret = zeroize::Zeroizing::new([0; 32]);
        let info = [purpose];
        let derived =
            self.0.expand(&info, HKDF_SHA256).and_then(|key| key.fill(secret.as_mut_slice()));
        derived.expect("HKDF can derive 32 bytes");
        secret
    }

    fn cipher(&self, header: &[u8; HEADER_BYTES]) -> LessSafeKey {
        let info = [header.as_slice()];
        let key = self.0.expand(&info, &AES_256_GCM).expect("HKDF can derive 32 bytes");
        LessSafeKey::new(UnboundKey::from(key))
    }
}

impl fmt::Debug for DepositKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DepositKey").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sealed with Python's `cryptography` package. The secret is the bytes 0 to 31.
    const GOLDEN: &str = "\
        01aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaef4ee421103fb1\
        40599fbddbe5f6390d06f04e35ff6647";

    /// The P-256 key whose scalar is that secret, including the leading zero.
    const P256_PKCS8: &str = "\
        308187020100301306072a8648ce3d020106082a8648ce3d030107046d306b020101042000010203\
        0405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1fa144034200047a593180860c\
        4037c83c12749845c8ee1424dd297fadcb895e358255d2c7d2b2a8ca25580f2626fe579062ff1b99\
        ff91c24a0da06fb32b5be20148c9249f5650";

    #[test]
    fn golden_deposit_opens_with_the_raw_private_key() {
        let secret: [u8; 32] = std::array::from_fn(|index| index as u8);
        let golden = hex::decode(GOLDEN).unwrap();
        assert_eq!(DepositKey::from_secret(&secret).open(&golden).unwrap(), b"deposit");
        let ecdsa = KeyPair::from_pkcs8(&hex::decode(P256_PKCS8).unwrap()).unwrap();
        for pair in [KeyPair::ed25519_from_seed(&secret), ecdsa] {
            let stored = KeyPair::from_pkcs8(&pair.to_pkcs8()).unwrap();
            assert_eq!(DepositKey::from_key_pair(&pair).open(&golden).unwrap(), b"deposit");
            assert_eq!(DepositKey::from_key_pair(&stored).open(&golden).unwrap(), b"deposit");
        }
    }

    #[test]
    fn only_the_same_key_opens_an_intact_deposit() {
        let key = DepositKey::from_secret(&[1; 32]);
        let sealed = key.seal(b"deposit");
        assert_eq!(sealed.len(), 7 + 49);
        assert_ne!(sealed[HEADER_BYTES..], key.seal(b"deposit")[HEADER_BYTES..]);
        assert_eq!(key.open(&sealed).unwrap(), b"deposit");
        assert_eq!(DepositKey::from_secret(&[2; 32]).open(&sealed), None);
        for index in 0..sealed.len() {
            let mut modified = sealed.clone();
            modified[index] ^= 1;
            assert_eq!(key.open(&modified), None);
            assert_eq!(key.open(&sealed[..index]), None);
        }
    }
}
