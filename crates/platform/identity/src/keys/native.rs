//! Private keys, DER encodings and verification with aws-lc, which is not available in WebAssembly.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::encoding::{AsBigEndian, AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ED25519, EcdsaKeyPair,
    Ed25519KeyPair, KeyPair as _, ParsedPublicKey,
};
use zeroize::Zeroizing;

use super::{KeyError, P256_KEY_BYTES, ParsedKey, PublicKey, Signature, SignatureScheme};

/// The length of an uncompressed P-256 point: the tag byte 4, then x and y.
const P256_UNCOMPRESSED_BYTES: usize = 65;

/// The bytes that precede the raw key in each accepted form of `SubjectPublicKeyInfo`.
const ED25519_SPKI_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
const P256_SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// A public key that aws-lc has validated.
pub(super) struct Verifier(ParsedPublicKey);

impl Verifier {
    pub(super) fn new(scheme: SignatureScheme, bytes: &[u8]) -> Option<Self> {
        let parsed = match (scheme, bytes) {
            (SignatureScheme::Ed25519, _) => ParsedPublicKey::new(&ED25519, bytes),
            (SignatureScheme::EcdsaP256, [2 | 3, ..]) => {
                ParsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, bytes)
            }
            (SignatureScheme::EcdsaP256, _) => return None,
        };
        parsed.ok().map(Self)
    }
}

impl ParsedKey {
    pub(super) fn verify(&self, message: &[u8], signature: &Signature) -> bool {
        self.verifier.0.verify_sig(message, &signature.0).is_ok()
    }
}

impl PublicKey {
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
            self.parsed().verifier.0.as_der().expect("a parsed key can be encoded");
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

    /// Returns the 32 bytes of the Ed25519 seed or of the big-endian P-256 scalar.
    pub(crate) fn raw_private_key(&self) -> Zeroizing<Vec<u8>> {
        let bytes = match &self.0.signer {
            Signer::Ed25519(key) => {
                key.seed().and_then(|seed| seed.as_be_bytes()).map(|raw| raw.as_ref().to_vec())
            }
            Signer::EcdsaP256(key) => {
                key.private_key().as_be_bytes().map(|raw| raw.as_ref().to_vec())
            }
        };
        Zeroizing::new(bytes.expect("a private key can be encoded"))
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
        f.debug_struct("KeyPair").field("public", self.public()).finish_non_exhaustive()
    }
}
