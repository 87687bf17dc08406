//! Public keys from X.509 certificates, and the ECDSA keys that create Fabric signatures.
//!
//! On every curve, Fabric signs the SHA-256 hash of a message and encodes the signature in DER with
//! low S. Fabric tolerates trailing bytes after R and S, so verification first parses both values
//! and then passes their canonical encoding to aws-lc. Each public key is parsed only once.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::digest::{self, Digest, SHA256, SHA384, digest};
use aws_lc_rs::encoding::AsBigEndian as _;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P256_SHA384_ASN1,
    ECDSA_P384_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ECDSA_P384_SHA384_FIXED_SIGNING,
    ECDSA_P521_SHA256_ASN1, ECDSA_P521_SHA256_FIXED_SIGNING, ECDSA_P521_SHA384_ASN1,
    ECDSA_P521_SHA512_ASN1, ED25519, EcdsaKeyPair, EcdsaSigningAlgorithm, KeyPair as _,
    ParsedPublicKey, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384,
    RSA_PKCS1_2048_8192_SHA512, UnparsedPublicKey, VerificationAlgorithm,
};
use zeroize::Zeroizing;

use super::certificate::SignatureAlgorithm;
use super::reader::{OBJECT_IDENTIFIER, Reader, SEQUENCE, unsigned};
use super::{MAX_DER_BYTES, X509Error};
use crate::{der, pem};

/// The object identifiers of key algorithms and curves, as DER content bytes.
const OID_EC: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
const OID_P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const OID_P384: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x22];
const OID_P521: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x23];
const OID_RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
const OID_ED25519: &[u8] = &[0x2b, 0x65, 0x70];

/// The group orders of the curves, big-endian, each as wide as a signature scalar.
const P256_ORDER: [u8; 32] = [
    0xff, 0xff, 0xff, 0xff, 0x00, 0x00, 0x00, 0x00, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
    0xbc, 0xe6, 0xfa, 0xad, 0xa7, 0x17, 0x9e, 0x84, 0xf3, 0xb9, 0xca, 0xc2, 0xfc, 0x63, 0x25, 0x51,
];
const P384_ORDER: [u8; 48] = [
    0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
    0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xc7, 0x63, 0x4d, 0x81, 0xf4, 0x37, 0x2d, 0xdf,
    0x58, 0x1a, 0x0d, 0xb2, 0x48, 0xb0, 0xa7, 0x7a, 0xec, 0xec, 0x19, 0x6a, 0xcc, 0xc5, 0x29, 0x73,
];
const P521_ORDER: [u8; 66] = [
    0x01, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
    0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
    0xff, 0xfa, 0x51, 0x86, 0x87, 0x83, 0xbf, 0x2f, 0x96, 0x6b, 0x7f, 0xcc, 0x01, 0x48, 0xf7, 0x09,
    0xa5, 0xd0, 0x3b, 0xb5, 0xc9, 0xb8, 0x89, 0x9c, 0x47, 0xae, 0xbb, 0x6f, 0xb7, 0x1e, 0x91, 0x38,
    0x64, 0x09,
];

/// Divides a big-endian number by two, rounding down.
const fn halved<const N: usize>(number: [u8; N]) -> [u8; N] {
    let mut out = [0; N];
    let mut carry = 0;
    let mut index = 0;
    while index < N {
        out[index] = carry | number[index] >> 1;
        carry = number[index] << 7;
        index += 1;
    }
    out
}

/// Strips the leading zero bytes from a big-endian number.
fn strip_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

/// An elliptic curve for ECDSA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Curve {
    /// NIST P-256, the most common curve.
    P256,
    /// NIST P-384.
    P384,
    /// NIST P-521.
    P521,
}

impl Curve {
    const fn order(self) -> &'static [u8] {
        match self {
            Self::P256 => &P256_ORDER,
            Self::P384 => &P384_ORDER,
            Self::P521 => &P521_ORDER,
        }
    }

    fn from_oid(oid: &[u8]) -> Option<Self> {
        Some(match oid {
            OID_P256 => Self::P256,
            OID_P384 => Self::P384,
            OID_P521 => Self::P521,
            _ => return None,
        })
    }

    /// Returns the algorithm for ECDSA with SHA-256 on this curve. Fabric uses SHA-256 on every
    /// curve.
    const fn sha256(self) -> &'static dyn VerificationAlgorithm {
        match self {
            Self::P256 => &ECDSA_P256_SHA256_ASN1,
            Self::P384 => &ECDSA_P384_SHA256_ASN1,
            Self::P521 => &ECDSA_P521_SHA256_ASN1,
        }
    }

    /// Returns the curve order minus `number`, or `None` if `number` is not less than the order.
    /// `number` must have as many bytes as the order.
    fn complement(self, number: &[u8]) -> Option<Vec<u8>> {
        let order = self.order();
        debug_assert_eq!(number.len(), order.len());
        if number >= order {
            return None;
        }
        let mut borrow = false;
        let mut out = vec![0; order.len()];
        for index in (0..order.len()).rev() {
            let (difference, first_borrow) = order[index].overflowing_sub(number[index]);
            let (difference, second_borrow) = difference.overflowing_sub(u8::from(borrow));
            out[index] = difference;
            borrow = first_borrow || second_borrow;
        }
        Some(out)
    }

    /// Returns whether the S value of an ECDSA signature exceeds half the curve order. This
    /// includes invalid values above the order.
    fn is_high(self, s: &[u8]) -> bool {
        let half: &[u8] = match self {
            Self::P256 => const { &halved(P256_ORDER) },
            Self::P384 => const { &halved(P384_ORDER) },
            Self::P521 => const { &halved(P521_ORDER) },
        };
        let (s, half) = (strip_leading_zeros(s), strip_leading_zeros(half));
        (s.len(), s) > (half.len(), half)
    }

    /// Left-pads a number with zeros to the width of the curve order. Returns `None` if the number
    /// is wider.
    fn padded(self, number: &[u8]) -> Option<Vec<u8>> {
        let width = self.order().len();
        let zeros = width.checked_sub(number.len())?;
        let mut out = vec![0; zeros];
        out.extend_from_slice(number);
        Some(out)
    }
}

/// The algorithm of a public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum KeyKind {
    /// An ECDSA key, the only kind that can create Fabric signatures.
    Ecdsa(Curve),
    /// An RSA key. A CA may have one, but signatures by an identity with an RSA key are rejected.
    Rsa,
    /// An Ed25519 key, which is recognised but cannot be used for a Fabric identity.
    Ed25519,
    /// A key of any other algorithm.
    Unknown,
}

/// A public key from an X.509 certificate. Cheap to clone. Two keys are equal if their DER
/// encodings are equal.
#[derive(Clone)]
pub struct PublicKey(Arc<ParsedKey>);

struct ParsedKey {
    kind: KeyKind,
    spki: Box<[u8]>,
    /// The raw key, in the encoding of its algorithm.
    bits: Box<[u8]>,
    /// The parsed key for verification. Only set for ECDSA keys.
    verifier: Option<ParsedPublicKey>,
}

impl PublicKey {
    /// Parses a DER `SubjectPublicKeyInfo`. A key with an unknown algorithm is accepted as
    /// [`KeyKind::Unknown`].
    ///
    /// # Errors
    /// Returns an error if the input is malformed, or is not a point on a supported curve.
    pub fn from_spki_der(spki: &[u8]) -> Result<Self, X509Error> {
        let malformed = || X509Error::Malformed("public key");
        let mut outer = Reader::new(spki);
        let mut inner = Reader::new(outer.expect(SEQUENCE).ok_or_else(malformed)?);
        let mut algorithm = Reader::new(inner.expect(SEQUENCE).ok_or_else(malformed)?);
        let bits = inner.byte_aligned_bit_string().ok_or_else(malformed)?;
        if !outer.is_empty() || !inner.is_empty() {
            return Err(malformed());
        }
        let oid = algorithm.expect(OBJECT_IDENTIFIER).ok_or_else(malformed)?;
        let mut verifier = None;
        let kind = match oid {
            OID_EC => {
                let curve = algorithm
                    .expect(OBJECT_IDENTIFIER)
                    .and_then(Curve::from_oid)
                    .ok_or(X509Error::UnsupportedCurve)?;
                // Only uncompressed points are accepted, so that each key has one encoding.
                let width = curve.order().len();
                if bits.first() != Some(&4) || bits.len() != 1 + 2 * width {
                    return Err(X509Error::Malformed("elliptic curve point"));
                }
                let parsed = ParsedPublicKey::new(curve.sha256(), bits)
                    .map_err(|_| X509Error::Malformed("elliptic curve point"))?;
                verifier = Some(parsed);
                KeyKind::Ecdsa(curve)
            }
            OID_RSA => KeyKind::Rsa,
            OID_ED25519 => KeyKind::Ed25519,
            _ => KeyKind::Unknown,
        };
        Ok(Self(Arc::new(ParsedKey {
            kind,
            spki: spki.into(),
            bits: bits.into(),
            verifier,
        })))
    }

    /// Returns the algorithm of the key.
    #[must_use]
    pub fn kind(&self) -> KeyKind {
        self.0.kind
    }

    /// Returns the DER-encoded `SubjectPublicKeyInfo`.
    #[must_use]
    pub fn spki_der(&self) -> &[u8] {
        &self.0.spki
    }

    /// Verifies a Fabric signature: ECDSA over the SHA-256 hash of `message`, DER-encoded with low
    /// S. Trailing bytes are ignored.
    ///
    /// # Errors
    /// Returns an error if the signature is malformed, has a high S, or does not match the message
    /// and this key.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> Result<(), X509Error> {
        self.verify_digest(&digest(&SHA256, message), signature)
    }

    /// Like [`PublicKey::verify`], for an already computed 32-byte hash.
    ///
    /// # Errors
    /// Returns an error if the signature is malformed, has a high S, or does not match the hash and
    /// this key.
    pub fn verify_hash(&self, hash: &[u8; 32], signature: &[u8]) -> Result<(), X509Error> {
        let digest =
            Digest::import_less_safe(hash, &SHA256).expect("a SHA-256 digest has 32 bytes");
        self.verify_digest(&digest, signature)
    }

    fn verify_digest(&self, digest: &Digest, signature: &[u8]) -> Result<(), X509Error> {
        let (KeyKind::Ecdsa(curve), Some(verifier)) = (self.0.kind, &self.0.verifier) else {
            return Err(X509Error::UnsupportedAlgorithm);
        };
        let (r, s) = read_scalars(signature)?;
        if curve.is_high(s) {
            return Err(X509Error::HighS);
        }
        verifier
            .verify_digest_sig(digest, &encode(r, s))
            .map_err(|_| X509Error::SignatureMismatch("ECDSA"))
    }

    /// Verifies the signature of a certificate or CRL with the algorithm that it states. Both high
    /// and low S are accepted.
    ///
    /// # Errors
    /// Returns an error if the algorithm is unsupported or insecure, or if this key did not make
    /// the signature.
    pub fn verify_signed(
        &self,
        algorithm: SignatureAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), X509Error> {
        use Curve::{P256, P384, P521};
        use KeyKind::Ecdsa;
        use SignatureAlgorithm as Of;
        let (verifier, name): (&'static dyn VerificationAlgorithm, _) =
            match (algorithm, self.0.kind) {
                (Of::EcdsaSha1, _) => return Err(X509Error::InsecureAlgorithm("ECDSA-SHA1")),
                (Of::RsaSha1, _) => return Err(X509Error::InsecureAlgorithm("SHA1-RSA")),
                (Of::EcdsaSha256, Ecdsa(curve)) => (curve.sha256(), "ECDSA"),
                (Of::EcdsaSha384, Ecdsa(P256)) => (&ECDSA_P256_SHA384_ASN1, "ECDSA"),
                (Of::EcdsaSha384, Ecdsa(P384)) => (&ECDSA_P384_SHA384_ASN1, "ECDSA"),
                (Of::EcdsaSha384, Ecdsa(P521)) => (&ECDSA_P521_SHA384_ASN1, "ECDSA"),
                (Of::EcdsaSha512, Ecdsa(P521)) => (&ECDSA_P521_SHA512_ASN1, "ECDSA"),
                (Of::EcdsaSha512, Ecdsa(curve)) => {
                    // aws-lc has no algorithm for this combination. ECDSA only uses the leftmost
                    // bits of the hash, so truncating it is equivalent.
                    return self.verify_truncated_sha512(curve, message, signature);
                }
                (Of::RsaSha256, KeyKind::Rsa) => (&RSA_PKCS1_2048_8192_SHA256, "RSA"),
                (Of::RsaSha384, KeyKind::Rsa) => (&RSA_PKCS1_2048_8192_SHA384, "RSA"),
                (Of::RsaSha512, KeyKind::Rsa) => (&RSA_PKCS1_2048_8192_SHA512, "RSA"),
                (Of::Ed25519, KeyKind::Ed25519) => (&ED25519, "Ed25519"),
                _ => return Err(X509Error::UnsupportedAlgorithm),
            };
        UnparsedPublicKey::new(verifier, &self.0.bits)
            .verify(message, signature)
            .map_err(|_| X509Error::SignatureMismatch(name))
    }

    fn verify_truncated_sha512(
        &self,
        curve: Curve,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), X509Error> {
        let (verifier, shorter): (&'static dyn VerificationAlgorithm, &digest::Algorithm) =
            match curve {
                Curve::P256 => (&ECDSA_P256_SHA256_ASN1, &SHA256),
                Curve::P384 | Curve::P521 => (&ECDSA_P384_SHA384_ASN1, &SHA384),
            };
        let hash = digest(&digest::SHA512, message);
        let hash = Digest::import_less_safe(&hash.as_ref()[..shorter.output_len()], shorter)
            .expect("the hash was truncated to the expected length");
        UnparsedPublicKey::new(verifier, &self.0.bits)
            .verify_digest(&hash, signature)
            .map_err(|_| X509Error::SignatureMismatch("ECDSA"))
    }

    /// Converts an ECDSA signature by this key to its low-S form. Returns `None` if it is already
    /// in that form.
    ///
    /// # Errors
    /// Returns an error if the signature is malformed or this is not an ECDSA key.
    pub fn to_low_s(&self, signature: &[u8]) -> Result<Option<Vec<u8>>, X509Error> {
        let KeyKind::Ecdsa(curve) = self.0.kind else {
            return Err(X509Error::UnsupportedAlgorithm);
        };
        let (r, s) = read_scalars(signature)?;
        if !curve.is_high(s) {
            return Ok(None);
        }
        let s = curve
            .padded(s)
            .and_then(|s| curve.complement(&s))
            .ok_or(X509Error::MalformedSignature("invalid signature"))?;
        Ok(Some(encode(r, &s)))
    }
}

impl PartialEq for PublicKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.spki == other.0.spki
    }
}

impl Eq for PublicKey {}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bits = hex::encode(&self.0.bits);
        write!(f, "PublicKey({:?}, {bits})", self.0.kind)
    }
}

/// Returns the R and S values of an ECDSA signature, without leading zeros. Like Go's
/// `asn1.Unmarshal`, it ignores trailing bytes inside and after the sequence.
fn read_scalars(signature: &[u8]) -> Result<(&[u8], &[u8]), X509Error> {
    let malformed = X509Error::MalformedSignature("failed unmashalling signature");
    let Some(content) = Reader::new(signature).expect(SEQUENCE) else {
        return Err(malformed);
    };
    let mut inner = Reader::new(content);
    let (Some(r), Some(s)) = (inner.integer(), inner.integer()) else {
        return Err(malformed);
    };
    let positive = |number| unsigned(number).filter(|digits| !digits.is_empty());
    let r = positive(r).ok_or(X509Error::MalformedSignature(
        "invalid signature, R must be larger than zero",
    ))?;
    let s = positive(s).ok_or(X509Error::MalformedSignature(
        "invalid signature, S must be larger than zero",
    ))?;
    Ok((r, s))
}

/// Encodes an ECDSA signature in DER.
fn encode(r: &[u8], s: &[u8]) -> Vec<u8> {
    let integer = |number: &[u8]| {
        let number = strip_leading_zeros(number);
        let mut content = Vec::with_capacity(number.len() + 1);
        if number.first().is_none_or(|byte| *byte >= 0x80) {
            content.push(0);
        }
        content.extend_from_slice(number);
        der::element(der::INTEGER, &content)
    };
    der::sequence(&[&integer(r), &integer(s)])
}

/// An ECDSA private key that signs as Fabric clients and nodes do. Cheap to clone. `Debug` never
/// shows the private key.
#[derive(Clone)]
pub struct SigningKey(Arc<SigningKeyInner>);

struct SigningKeyInner {
    curve: Curve,
    /// The key pair, which aws-lc zeroises when it is freed.
    pair: EcdsaKeyPair,
    public: PublicKey,
}

impl SigningKey {
    /// Parses the first PKCS#8 or SEC 1 private key in a PEM text. Other blocks, such as the curve
    /// parameters that OpenSSL writes first, are skipped.
    ///
    /// # Errors
    /// Returns an error if the text has no private key, or if the key is encrypted or unsupported.
    pub fn from_pem(text: &[u8]) -> Result<Self, X509Error> {
        let mut failure = X509Error::NoPem;
        for block in pem::all(text) {
            let bytes = Zeroizing::new(block.bytes);
            if block.encrypted || block.label == "ENCRYPTED PRIVATE KEY" {
                return Err(X509Error::EncryptedPrivateKey);
            }
            match Self::from_der(&bytes) {
                Ok(key) => return Ok(key),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Parses a DER-encoded private key in PKCS#8 or SEC 1 format.
    ///
    /// # Errors
    /// Returns [`X509Error::UnsupportedPrivateKey`] if the input is not a supported ECDSA private
    /// key.
    pub fn from_der(bytes: &[u8]) -> Result<Self, X509Error> {
        if bytes.len() > MAX_DER_BYTES {
            return Err(X509Error::UnsupportedPrivateKey);
        }
        let algorithms: [(Curve, &'static EcdsaSigningAlgorithm); 3] = [
            (Curve::P256, &ECDSA_P256_SHA256_FIXED_SIGNING),
            (Curve::P384, &ECDSA_P384_SHA384_FIXED_SIGNING),
            (Curve::P521, &ECDSA_P521_SHA256_FIXED_SIGNING),
        ];
        for (curve, algorithm) in algorithms {
            if let Ok(pair) = EcdsaKeyPair::from_private_key_der(algorithm, bytes) {
                return Self::from_pair(curve, pair);
            }
        }
        Err(X509Error::UnsupportedPrivateKey)
    }

    /// Generates a random P-256 key.
    #[must_use]
    pub fn generate() -> Self {
        // The aws-lc random generator aborts instead of returning an error, so only allocation can
        // fail here.
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING)
            .expect("a P-256 key can be generated");
        Self::from_pair(Curve::P256, pair).expect("a generated key is well formed")
    }

    fn from_pair(curve: Curve, pair: EcdsaKeyPair) -> Result<Self, X509Error> {
        let oid = match curve {
            Curve::P256 => OID_P256,
            Curve::P384 => OID_P384,
            Curve::P521 => OID_P521,
        };
        let algorithm = der::sequence(&[
            &der::element(OBJECT_IDENTIFIER, OID_EC),
            &der::element(OBJECT_IDENTIFIER, oid),
        ]);
        let bits = der::bit_string(pair.public_key().as_ref());
        let public = PublicKey::from_spki_der(&der::sequence(&[&algorithm, &bits]))?;
        Ok(Self(Arc::new(SigningKeyInner {
            curve,
            pair,
            public,
        })))
    }

    /// Returns the public key that belongs to this private key.
    #[must_use]
    pub fn public_key(&self) -> &PublicKey {
        &self.0.public
    }

    /// Returns the private scalar in big-endian form, for writing the key to a file.
    #[must_use]
    pub fn private_scalar(&self) -> Zeroizing<Vec<u8>> {
        let number: aws_lc_rs::encoding::EcPrivateKeyBin<'_> = self
            .0
            .pair
            .private_key()
            .as_be_bytes()
            .expect("a key pair can export its private scalar");
        Zeroizing::new(number.as_ref().to_vec())
    }

    /// Signs the SHA-256 hash of a message and returns the DER-encoded low-S signature.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        let SigningKeyInner { curve, pair, .. } = &*self.0;
        let signature = match curve {
            Curve::P256 | Curve::P521 => pair.sign(&SystemRandom::new(), message),
            Curve::P384 => {
                // aws-lc only signs SHA-384 digests on this curve. ECDSA treats the digest as an
                // integer, so left-padding the SHA-256 hash with zeros gives the same signature.
                let mut hash = [0; 48];
                hash[16..].copy_from_slice(digest(&SHA256, message).as_ref());
                let digest = Digest::import_less_safe(&hash, &SHA384)
                    .expect("a SHA-384 digest has 48 bytes");
                pair.sign_digest(&digest)
            }
        }
        .expect("signing with a valid key does not fail");
        let (r, s) = signature.as_ref().split_at(curve.order().len());
        // Half of aws-lc's signatures have a high S, which Fabric rejects.
        if curve.is_high(s) {
            let s = curve
                .complement(s)
                .expect("the S of a new signature is less than the curve order");
            encode(r, &s)
        } else {
            encode(r, s)
        }
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SigningKey")
            .field("public", self.public_key())
            .finish_non_exhaustive()
    }
}
