//! SHA-256 hashes, which identify transactions, attachments, contract code and messages.
//!
//! A hash is displayed as 64 upper-case hexadecimal digits, as in Corda, so that identifiers look
//! the same in the logs of both systems. Parsing is case-insensitive.

#[cfg(not(target_family = "wasm"))]
mod native;

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[cfg(not(target_family = "wasm"))]
pub use self::native::{Hasher, HmacKey};

/// The length of a [`SecureHash`] in bytes.
pub const HASH_BYTES: usize = 32;

/// A SHA-256 hash.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize, JsonSchema,
)]
#[schemars(with = "String", rename = "Hash", extend("pattern" = "^[0-9A-Fa-f]{64}$"))]
pub struct SecureHash([u8; HASH_BYTES]);

impl SecureHash {
    /// The all-zero hash, used as the padding leaf of a Merkle tree.
    pub const ZERO: Self = Self([0; HASH_BYTES]);

    /// The all-ones hash, which stands for a component group that is absent from a transaction.
    pub const ALL_ONES: Self = Self([0xff; HASH_BYTES]);

    /// Computes the SHA-256 hash of `bytes`.
    #[must_use]
    pub fn sha256(bytes: &[u8]) -> Self {
        Self::sha256_parts(&[bytes])
    }

    /// Computes the hash of the concatenation of `parts`.
    ///
    /// No separator is inserted, so variable-length parts need their own framing.
    #[must_use]
    pub fn sha256_parts(parts: &[&[u8]]) -> Self {
        cfg_select! {
            target_family = "wasm" => match parts {
                [bytes] => Self(quorate_guest::sha256(bytes)),
                _ => Self(quorate_guest::sha256(&parts.concat())),
            },
            _ => native::sha256(parts),
        }
    }

    /// Applies SHA-256 twice. The result resists length extension attacks, which makes it suitable
    /// for salted Merkle leaves.
    #[must_use]
    pub fn double_hash(bytes: &[u8]) -> Self {
        Self::sha256(&Self::sha256(bytes).0)
    }

    /// Computes the parent of two Merkle tree nodes: the SHA-256 hash of `self` followed by
    /// `right`.
    #[must_use]
    pub fn concat(&self, right: &Self) -> Self {
        Self::sha256_parts(&[&self.0, &right.0])
    }

    /// Returns the 32 bytes of the hash.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; HASH_BYTES] {
        &self.0
    }

    /// Wraps the bytes of an already computed SHA-256 hash.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; HASH_BYTES]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for SecureHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hex::encode_upper(self.0))
    }
}

impl fmt::Debug for SecureHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error returned when a string is not a valid hexadecimal SHA-256 hash.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid hash: expected 64 hexadecimal digits, found a string of {length} bytes")]
pub struct HashFormatError {
    /// The length of the rejected string, in bytes.
    pub length: usize,
}

impl FromStr for SecureHash {
    type Err = HashFormatError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; HASH_BYTES];
        match hex::decode_to_slice(text, &mut bytes) {
            Ok(()) => Ok(Self(bytes)),
            Err(_) => Err(HashFormatError { length: text.len() }),
        }
    }
}

impl Serialize for SecureHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for SecureHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <String as Deserialize>::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_sha256_in_upper_case_hex() {
        let empty = SecureHash::sha256(b"");
        assert_eq!(
            empty.to_string(),
            "E3B0C44298FC1C149AFBF4C8996FB92427AE41E4649B934CA495991B7852B855"
        );
        assert_eq!(empty.to_string().to_lowercase().parse::<SecureHash>(), Ok(empty));
        assert_eq!(SecureHash::sha256_parts(&[b"ab", b"c"]), SecureHash::sha256(b"abc"));
        assert_eq!(
            SecureHash::double_hash(b"hello").to_string(),
            "9595C9DF90075148EB06860365DF33584B75BFF782A510C6CD4883A419833D50"
        );
        assert_eq!(
            SecureHash::ZERO.concat(&SecureHash::ALL_ONES),
            SecureHash::sha256(&[[0u8; 32], [255u8; 32]].concat())
        );
    }

    /// Test case 2 of RFC 4231.
    #[test]
    fn keyed_hash_is_hmac_sha256() {
        let hash = HmacKey::new(b"Jefe").hash(b"what do ya want for nothing?");
        assert_eq!(
            hash.to_string(),
            "5BDCC146BF60754E6A042426089575C75A003F089D2739839DEC58B964EC3843"
        );
    }

    #[test]
    fn invalid_hash_is_rejected() {
        for text in ["", "E3", &"g".repeat(64), &"a".repeat(63), &"é".repeat(32)] {
            assert_eq!(text.parse::<SecureHash>(), Err(HashFormatError { length: text.len() }));
        }
        assert!(serde_json::from_str::<SecureHash>("\"00\"").is_err());
        assert!(borsh::from_slice::<SecureHash>(&[0; 31]).is_err());
        assert!(borsh::from_slice::<SecureHash>(&[0; 33]).is_err());
    }
}
