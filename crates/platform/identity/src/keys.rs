//! Ed25519 and ECDSA P-256 keys and signatures.
//!
//! Use [`KeyPair`] to sign and [`PublicKey::verify`] to verify. Public keys are parsed once, on
//! creation, because parsing costs a significant fraction of a verification. Signatures are not
//! malleable: each has exactly one accepted form (64 bytes, with low S for ECDSA), so a second
//! valid encoding of signed data cannot be derived without the private key.
//!
//! [`crate::key_store`] stores keys, and [`crate::certificate`] binds them to names.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ED25519, EcdsaKeyPair,
    Ed25519KeyPair, KeyPair as _, ParsedPublicKey,
};
use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use crate::hash::SecureHash;

/// The length of an Ed25519 or ECDSA P-256 signature, in bytes.
pub const SIGNATURE_BYTES: usize = 64;

const ED25519_KEY_BYTES: usize = 32;
const P256_KEY_BYTES: usize = 33;

/// The length of an uncompressed P-256 point: the tag byte 4, then x and y.
const P256_UNCOMPRESSED_BYTES: usize = 65;

/// The bytes that precede the raw key in each accepted form of `SubjectPublicKeyInfo`.
const ED25519_SPKI_PREFIX: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];
const P256_SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// Half the order of the P-256 curve, rounded down: the largest S that an ECDSA signature may have.
const P256_HALF_ORDER: [u8; 32] = [
    0x7f, 0xff, 0xff, 0xff, 0x80, 0x00, 0x00, 0x00, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
    0xde, 0x73, 0x7d, 0x56, 0xd3, 0x8b, 0xcf, 0x42, 0x79, 0xdc, 0xe5, 0x61, 0x7e, 0x31, 0x92, 0xa8,
];

/// A signature scheme. The discriminants are Corda's scheme numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum SignatureScheme {
    /// ECDSA over P-256 with SHA-256 (Corda's `ECDSA_SECP256R1_SHA256`).
    EcdsaP256 = 3,
    /// Ed25519 (Corda's `EDDSA_ED25519_SHA512`).
    Ed25519 = 4,
}

impl SignatureScheme {
    /// Returns the number that represents the scheme in encoded keys and signature metadata.
    #[must_use]
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Returns the scheme with the given number, or `None` if the number is unknown.
    #[must_use]
    pub const fn from_code(code: u8) -> Option<Self> {
        match code {
            3 => Some(Self::EcdsaP256),
            4 => Some(Self::Ed25519),
            _ => None,
        }
    }

    const fn key_bytes(self) -> usize {
        match self {
            Self::EcdsaP256 => P256_KEY_BYTES,
            Self::Ed25519 => ED25519_KEY_BYTES,
        }
    }

    const fn prefix(self) -> &'static str {
        match self {
            Self::EcdsaP256 => "p256",
            Self::Ed25519 => "ed25519",
        }
    }
}

impl fmt::Display for SignatureScheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EcdsaP256 => "ECDSA P-256",
            Self::Ed25519 => "Ed25519",
        })
    }
}

/// The reason why a public or private key cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The text of a public key is not `ed25519:` or `p256:` followed by the right number of
    /// hexadecimal digits.
    #[error(
        "invalid public key: expected ed25519:<64 hexadecimal digits> or p256:<66 \
         hexadecimal digits>"
    )]
    Malformed,
    /// The number that identifies a key's signature scheme is unknown.
    #[error("signature scheme {0} is unknown; 3 (ECDSA P-256) and 4 (Ed25519) are supported")]
    UnknownScheme(u8),
    /// The public key has the wrong length for its scheme or is not a valid curve point.
    #[error("the {length} bytes are not a valid {scheme} public key")]
    InvalidPublicKey {
        /// The scheme that the key was expected to have.
        scheme: SignatureScheme,
        /// The length of the rejected key, in bytes.
        length: usize,
    },
    /// The key in a certificate uses an unsupported algorithm.
    #[error("the key's algorithm is not supported; use Ed25519 or ECDSA over P-256")]
    UnsupportedAlgorithm,
    /// The bytes are not a PKCS#8 private key of a supported scheme.
    #[error("the data is not an Ed25519 or P-256 private key in PKCS#8 format")]
    InvalidPrivateKey,
}

/// The reason why a signature is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignatureError {
    /// The signature is not 64 bytes long.
    #[error("a signature must have {SIGNATURE_BYTES} bytes, but this signature has {length}")]
    WrongLength {
        /// The length of the rejected signature, in bytes.
        length: usize,
    },
    /// The ECDSA signature is in high-S form. Only the low-S form is accepted.
    #[error("the ECDSA signature by {key} is not in its low-S form")]
    HighS {
        /// The fingerprint of the public key that the signature was checked against.
        key: String,
    },
    /// The signature does not match the message and the public key.
    #[error("the signature does not match the message and the key {key}")]
    Mismatch {
        /// The fingerprint of the public key that the signature was checked against.
        key: String,
    },
}

/// A well-formed public key.
///
/// The raw bytes are the 32 bytes of an Ed25519 key or the 33 bytes of a compressed P-256 point.
/// The text form is `ed25519:<hex>` or `p256:<hex>`. The borsh form is the scheme's code followed
/// by the raw bytes.
#[derive(Clone, JsonSchema)]
#[schemars(with = "String", rename = "Key")]
pub struct PublicKey(Arc<ParsedKey>);

struct ParsedKey {
    scheme: SignatureScheme,
    bytes: Box<[u8]>,
    parsed: ParsedPublicKey,
}

impl PublicKey {
    /// Parses a public key from its raw bytes: 32 bytes for Ed25519, or a compressed point for
    /// P-256.
    ///
    /// # Errors
    /// Returns [`KeyError::InvalidPublicKey`] if the bytes are not a valid key of `scheme`.
    pub fn from_bytes(scheme: SignatureScheme, bytes: &[u8]) -> Result<Self, KeyError> {
        let invalid = || KeyError::InvalidPublicKey {
            scheme,
            length: bytes.len(),
        };
        if bytes.len() != scheme.key_bytes() {
            return Err(invalid());
        }
        let parsed = match scheme {
            SignatureScheme::Ed25519 => ParsedPublicKey::new(&ED25519, bytes),
            SignatureScheme::EcdsaP256 if matches!(bytes[0], 2 | 3) => {
                ParsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, bytes)
            }
            SignatureScheme::EcdsaP256 => return Err(invalid()),
        }
        .map_err(|_| invalid())?;
        Ok(Self(Arc::new(ParsedKey {
            scheme,
            bytes: bytes.into(),
            parsed,
        })))
    }

    /// Parses a public key from a DER `SubjectPublicKeyInfo`, as found in certificates.
    ///
    /// # Errors
    /// Returns [`KeyError::UnsupportedAlgorithm`] for other algorithms or encodings (P-256 points
    /// must be uncompressed), and [`KeyError::InvalidPublicKey`] for an invalid point.
    pub fn from_spki_der(der: &[u8]) -> Result<Self, KeyError> {
        if let Some(raw) = der.strip_prefix(&ED25519_SPKI_PREFIX) {
            return Self::from_bytes(SignatureScheme::Ed25519, raw);
        }
        if let Some(point) = der.strip_prefix(&P256_SPKI_PREFIX) {
            return Self::from_uncompressed_point(point);
        }
        Err(KeyError::UnsupportedAlgorithm)
    }

    /// Parses a P-256 public key from an uncompressed point (the byte 4, then x and y), the form
    /// that HSMs return.
    ///
    /// # Errors
    /// Returns [`KeyError::InvalidPublicKey`] if the point is not on the curve.
    pub fn from_uncompressed_point(point: &[u8]) -> Result<Self, KeyError> {
        let invalid = || KeyError::InvalidPublicKey {
            scheme: SignatureScheme::EcdsaP256,
            length: point.len(),
        };
        if point.len() != P256_UNCOMPRESSED_BYTES || point[0] != 4 {
            return Err(invalid());
        }
        // Compression keeps only one bit of y, so first check that the full point is on the curve.
        ParsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).map_err(|_| invalid())?;
        let mut compressed = [0; P256_KEY_BYTES];
        compressed[0] = 2 | (point[P256_UNCOMPRESSED_BYTES - 1] & 1);
        compressed[1..].copy_from_slice(&point[1..P256_KEY_BYTES]);
        Self::from_bytes(SignatureScheme::EcdsaP256, &compressed)
    }

    /// Encodes the key as a DER `SubjectPublicKeyInfo`.
    #[must_use]
    pub fn to_spki_der(&self) -> Vec<u8> {
        let der: PublicKeyX509Der<'static> =
            self.0.parsed.as_der().expect("a parsed key can be encoded");
        der.as_ref().to_vec()
    }

    /// Returns the key in the form that certificate builders expect: raw bytes for Ed25519, an
    /// uncompressed point for P-256.
    pub(crate) fn subject_public_key(&self) -> Vec<u8> {
        let spki = self.to_spki_der();
        let prefix = match self.scheme() {
            SignatureScheme::Ed25519 => ED25519_SPKI_PREFIX.len(),
            SignatureScheme::EcdsaP256 => P256_SPKI_PREFIX.len(),
        };
        spki[prefix..].to_vec()
    }

    /// Returns the key's signature scheme.
    #[must_use]
    pub fn scheme(&self) -> SignatureScheme {
        self.0.scheme
    }

    /// Returns the raw bytes of the [`PublicKey`]: 32 for Ed25519, or 33 for a compressed P-256
    /// point.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Returns the SHA-256 hash of the key's borsh encoding.
    #[must_use]
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256_parts(&[&[self.scheme().code()], self.bytes()])
    }

    /// Returns the key's fingerprint (short form) for logs and listings: `DL` followed by
    /// [`PublicKey::hash`] in base58.
    #[must_use]
    pub fn to_string_short(&self) -> String {
        format!("DL{}", base58(self.hash().as_bytes()))
    }

    /// Verifies that `signature` was made over `message` with the matching private key.
    ///
    /// # Errors
    /// Returns an error if the signature does not match, or if it is an ECDSA signature in high-S
    /// form.
    pub fn verify(&self, message: &[u8], signature: &Signature) -> Result<(), SignatureError> {
        if self.scheme() == SignatureScheme::EcdsaP256 && signature.0[32..] > P256_HALF_ORDER[..] {
            return Err(SignatureError::HighS {
                key: self.to_string_short(),
            });
        }
        self.0
            .parsed
            .verify_sig(message, &signature.0)
            .map_err(|_| SignatureError::Mismatch {
                key: self.to_string_short(),
            })
    }

    fn comparison_key(&self) -> (SignatureScheme, &[u8]) {
        (self.0.scheme, &self.0.bytes)
    }
}

impl PartialEq for PublicKey {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.comparison_key() == other.comparison_key()
    }
}

impl Eq for PublicKey {}

impl PartialOrd for PublicKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PublicKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.comparison_key().cmp(&other.comparison_key())
    }
}

impl Hash for PublicKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.comparison_key().hash(state);
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.scheme().prefix();
        write!(f, "{prefix}:{}", hex::encode(self.bytes()))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for PublicKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (prefix, digits) = text.split_once(':').ok_or(KeyError::Malformed)?;
        let scheme = [SignatureScheme::EcdsaP256, SignatureScheme::Ed25519]
            .into_iter()
            .find(|scheme| scheme.prefix() == prefix)
            .ok_or(KeyError::Malformed)?;
        let mut bytes = vec![0; scheme.key_bytes()];
        hex::decode_to_slice(digits, &mut bytes).map_err(|_| KeyError::Malformed)?;
        Self::from_bytes(scheme, &bytes)
    }
}

impl Serialize for PublicKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PublicKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <String as Deserialize>::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

impl BorshSerialize for PublicKey {
    fn serialize<W: std::io::Write>(&self, writer: &mut W) -> std::io::Result<()> {
        writer.write_all(&[self.scheme().code()])?;
        writer.write_all(self.bytes())
    }
}

impl BorshDeserialize for PublicKey {
    fn deserialize_reader<R: std::io::Read>(reader: &mut R) -> std::io::Result<Self> {
        let invalid = |error: KeyError| std::io::Error::new(std::io::ErrorKind::InvalidData, error);
        let code = u8::deserialize_reader(reader)?;
        let scheme = SignatureScheme::from_code(code)
            .ok_or_else(|| invalid(KeyError::UnknownScheme(code)))?;
        let mut bytes = [0; P256_KEY_BYTES];
        let bytes = &mut bytes[..scheme.key_bytes()];
        reader.read_exact(bytes)?;
        Self::from_bytes(scheme, bytes).map_err(invalid)
    }
}

/// A 64-byte Ed25519 or ECDSA P-256 signature. For ECDSA it is R followed by S.
///
/// The value is not verified until it is passed to [`PublicKey::verify`]. The text form is
/// hexadecimal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct Signature([u8; SIGNATURE_BYTES]);

impl Signature {
    /// Creates a signature from its raw bytes.
    ///
    /// # Errors
    /// Returns [`SignatureError::WrongLength`] if the input is not 64 bytes long.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, SignatureError> {
        let length = bytes.len();
        bytes
            .try_into()
            .map(Self)
            .map_err(|_| SignatureError::WrongLength { length })
    }

    /// Returns the 64 bytes of the signature.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; SIGNATURE_BYTES] {
        &self.0
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Signature {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Signature {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <String as Deserialize>::deserialize(deserializer)?;
        let mut bytes = [0; SIGNATURE_BYTES];
        hex::decode_to_slice(&text, &mut bytes).map_err(serde::de::Error::custom)?;
        Ok(Self(bytes))
    }
}

/// A private key and its public key.
///
/// Cheap to clone. The private key is zeroised when the last clone is dropped, and `Debug` never
/// shows it.
#[derive(Clone)]
pub struct KeyPair(Arc<KeyPairInner>);

struct KeyPairInner {
    public: PublicKey,
    signer: Signer,
}

/// An Ed25519 or P-256 private key in the aws-lc library, which zeroises it when it is freed.
enum Signer {
    EcdsaP256(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl KeyPair {
    /// Generates a random key pair.
    #[must_use]
    pub fn generate(scheme: SignatureScheme) -> Self {
        // The aws-lc random generator aborts instead of returning an error, so only allocation can
        // fail here.
        let signer = match scheme {
            SignatureScheme::EcdsaP256 => Signer::EcdsaP256(
                EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING)
                    .expect("a P-256 key can be generated"),
            ),
            SignatureScheme::Ed25519 => Signer::Ed25519(
                Ed25519KeyPair::generate().expect("an Ed25519 key can be generated"),
            ),
        };
        Self::from_signer(signer).expect("a generated key is well formed")
    }

    /// Derives an Ed25519 key pair from a seed. The same seed always gives the same key.
    ///
    /// The key is only as secret as the seed. Use a constant seed only for development certificates
    /// and simulations.
    #[must_use]
    pub fn ed25519_from_seed(seed: &[u8; 32]) -> Self {
        let signer = Ed25519KeyPair::from_seed_unchecked(seed)
            .expect("any 32 bytes are a valid Ed25519 seed");
        Self::from_signer(Signer::Ed25519(signer)).expect("a derived key is well formed")
    }

    /// Parses a PKCS#8 private key.
    ///
    /// # Errors
    /// Returns [`KeyError::InvalidPrivateKey`] if the input is not an Ed25519 or P-256 key.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        let signer = match Ed25519KeyPair::from_pkcs8_maybe_unchecked(der) {
            Ok(key) => Signer::Ed25519(key),
            Err(_) => Signer::EcdsaP256(
                EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der)
                    .map_err(|_| KeyError::InvalidPrivateKey)?,
            ),
        };
        Self::from_signer(signer)
    }

    fn from_signer(signer: Signer) -> Result<Self, KeyError> {
        let public = match &signer {
            Signer::Ed25519(key) => {
                PublicKey::from_bytes(SignatureScheme::Ed25519, key.public_key().as_ref())?
            }
            Signer::EcdsaP256(key) => {
                PublicKey::from_uncompressed_point(key.public_key().as_ref())?
            }
        };
        Ok(Self(Arc::new(KeyPairInner { public, signer })))
    }

    /// Encodes the private key as PKCS#8. The result is zeroised on drop.
    #[must_use]
    pub fn to_pkcs8(&self) -> Zeroizing<Vec<u8>> {
        let document = match &self.0.signer {
            Signer::Ed25519(key) => key.to_pkcs8v1(),
            Signer::EcdsaP256(key) => key.to_pkcs8v1(),
        };
        let document = document.expect("a key pair can be encoded");
        Zeroizing::new(document.as_ref().to_vec())
    }

    /// Returns the public key of the pair.
    #[must_use]
    pub fn public(&self) -> &PublicKey {
        &self.0.public
    }

    /// Signs a message. Ed25519 signatures are deterministic, ECDSA signatures are not.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Signature {
        match &self.0.signer {
            Signer::Ed25519(key) => Signature::from_bytes(key.sign(message).as_ref())
                .expect("an Ed25519 signature has 64 bytes"),
            Signer::EcdsaP256(key) => {
                let signature = key
                    .sign(&SystemRandom::new(), message)
                    .expect("signing with a valid key does not fail");
                // Half of aws-lc's signatures have a high S, which verification rejects.
                let signature = p256::ecdsa::Signature::from_slice(signature.as_ref())
                    .expect("a fresh ECDSA signature is well formed")
                    .normalize_s();
                Signature(signature.to_bytes().into())
            }
        }
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyPair")
            .field("public", self.public())
            .finish_non_exhaustive()
    }
}

/// Encodes `bytes` in base58 with Bitcoin's alphabet.
fn base58(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 58] = b"123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz";
    // The number in base 58, least significant digit first.
    let mut digits: Vec<u8> = Vec::new();
    for byte in bytes {
        let mut carry = u32::from(*byte);
        for digit in &mut digits {
            carry += u32::from(*digit) << 8;
            *digit = (carry % 58) as u8;
            carry /= 58;
        }
        while carry > 0 {
            digits.push((carry % 58) as u8);
            carry /= 58;
        }
    }
    // Leading zero bytes do not affect the number, so each is written as one zero digit.
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    std::iter::repeat_n(0, zeros)
        .chain(digits.into_iter().rev())
        .map(|digit| char::from(ALPHABET[usize::from(digit)]))
        .collect()
}
