//! Public keys from X.509 certificates, and the private keys that create Fabric signatures.
//!
//! On every curve, Fabric signs the SHA-256 hash of a message and encodes the signature in DER with
//! low S. Fabric tolerates trailing bytes after R and S, so verification first parses both values
//! and then passes their canonical encoding to aws-lc. Each public key is parsed only once.
//! An Ed25519 key signs the message itself.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::digest::{self, Digest, SHA256, SHA384, digest};
use aws_lc_rs::encoding::AsBigEndian as _;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self as aws, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _,
    ParsedPublicKey, UnparsedPublicKey, VerificationAlgorithm,
};
use zeroize::Zeroizing;

use super::algorithm::SignatureAlgorithm;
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

    const fn oid(self) -> &'static [u8] {
        match self {
            Self::P256 => OID_P256,
            Self::P384 => OID_P384,
            Self::P521 => OID_P521,
        }
    }

    fn from_oid(oid: &[u8]) -> Option<Self> {
        [Self::P256, Self::P384, Self::P521].into_iter().find(|curve| curve.oid() == oid)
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
        let s = strip_leading_zeros(s);
        let half = strip_leading_zeros(half);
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
    /// An ECDSA key.
    Ecdsa(Curve),
    /// An RSA key. A CA may have one, but signatures by an identity with an RSA key are rejected.
    Rsa,
    /// An Ed25519 key, which a Fabric identity may have on channels with the capability `V3_0`.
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
    verifier: Option<EcdsaVerifier>,
}

thread_local! {
    static ECDSA_VERIFICATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Returns how many ECDSA signatures the calling thread has verified with a [`PublicKey`]. They
/// dominate an orderer's CPU time, so tests assert their number.
#[must_use]
pub fn ecdsa_verifications() -> u64 {
    ECDSA_VERIFICATIONS.get()
}

/// Verifies ECDSA signatures over a hash of any length.
struct EcdsaVerifier {
    key: ParsedPublicKey,
    digest: &'static digest::Algorithm,
}

impl EcdsaVerifier {
    fn new(curve: Curve, point: &[u8]) -> Option<Self> {
        let (algorithm, digest) = match curve {
            Curve::P256 => (&aws::ECDSA_P256_SHA256_ASN1, &SHA256),
            Curve::P384 => (&aws::ECDSA_P384_SHA384_ASN1, &SHA384),
            Curve::P521 => (&aws::ECDSA_P521_SHA512_ASN1, &digest::SHA512),
        };
        let key = ParsedPublicKey::new(algorithm, point).ok()?;
        Some(Self { key, digest })
    }

    fn verify(&self, hash: &[u8], signature: &[u8]) -> Result<(), X509Error> {
        ECDSA_VERIFICATIONS.set(ECDSA_VERIFICATIONS.get() + 1);
        self.key
            .verify_digest_sig(&resized(hash, self.digest), signature)
            .map_err(|_| X509Error::SignatureMismatch("ECDSA"))
    }
}

/// Converts a hash to the digest length that aws-lc pairs with a curve. ECDSA reads the leftmost
/// bits of a hash as an integer, so truncation and leading zeros do not change the signature.
fn resized(hash: &[u8], algorithm: &'static digest::Algorithm) -> Digest {
    let width = algorithm.output_len();
    let used = hash.len().min(width);
    let mut bytes = [0; digest::MAX_OUTPUT_LEN];
    bytes[width - used..width].copy_from_slice(&hash[..used]);
    Digest::import_less_safe(&bytes[..width], algorithm).expect("the length is that of the digest")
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
                let parsed = EcdsaVerifier::new(curve, bits)
                    .ok_or(X509Error::Malformed("elliptic curve point"))?;
                verifier = Some(parsed);
                KeyKind::Ecdsa(curve)
            }
            OID_RSA => KeyKind::Rsa,
            OID_ED25519 if algorithm.is_empty() && bits.len() == aws::ED25519_PUBLIC_KEY_LEN => {
                KeyKind::Ed25519
            }
            OID_ED25519 => return Err(malformed()),
            _ => KeyKind::Unknown,
        };
        Ok(Self(Arc::new(ParsedKey { kind, spki: spki.into(), bits: bits.into(), verifier })))
    }

    /// Returns the algorithm of the key.
    #[must_use]
    pub fn kind(&self) -> KeyKind {
        self.0.kind
    }

    /// Returns whether this is an RSA key of less than 2048 bits, which Go accepts although it is
    /// no longer safe.
    #[must_use]
    pub fn is_weak(&self) -> bool {
        let modulus =
            || unsigned(Reader::new(Reader::new(&self.0.bits).expect(SEQUENCE)?).integer()?);
        self.0.kind == KeyKind::Rsa && modulus().is_some_and(|modulus| modulus.len() < 2048 / 8)
    }

    /// Returns the DER-encoded `SubjectPublicKeyInfo`.
    #[must_use]
    pub fn spki_der(&self) -> &[u8] {
        &self.0.spki
    }

    /// Verifies a Fabric signature: ECDSA over the SHA-256 hash of `message`, DER-encoded with low
    /// S and with trailing bytes ignored, or Ed25519 over `message` itself.
    ///
    /// # Errors
    /// Returns an error if the signature is malformed, has a high S, or does not match the message
    /// and this key.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> Result<(), X509Error> {
        if self.0.kind == KeyKind::Ed25519 {
            return self.verify_signed(SignatureAlgorithm::Ed25519, message, signature);
        }
        self.verify_low_s(digest(&SHA256, message).as_ref(), signature)
    }

    /// Like [`PublicKey::verify`], for an ECDSA key and an already computed 32-byte hash.
    ///
    /// # Errors
    /// Returns an error if the signature is malformed, has a high S, or does not match the hash and
    /// this key.
    pub fn verify_hash(&self, hash: &[u8; 32], signature: &[u8]) -> Result<(), X509Error> {
        self.verify_low_s(hash, signature)
    }

    fn verify_low_s(&self, hash: &[u8], signature: &[u8]) -> Result<(), X509Error> {
        let (KeyKind::Ecdsa(curve), Some(verifier)) = (self.0.kind, &self.0.verifier) else {
            return Err(X509Error::UnsupportedAlgorithm);
        };
        let (r, s) = read_scalars(signature)?;
        if curve.is_high(s) {
            return Err(X509Error::HighS);
        }
        verifier.verify(hash, &encode(r, s))
    }

    /// Verifies the signature of a certificate or TLS handshake with the given algorithm. Both high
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
        match algorithm {
            SignatureAlgorithm::EcdsaSha1 => Err(X509Error::InsecureAlgorithm("ECDSA-SHA1")),
            SignatureAlgorithm::RsaSha1 => Err(X509Error::InsecureAlgorithm("SHA1-RSA")),
            _ => self.verify_allowing_sha1(algorithm, message, signature),
        }
    }

    /// Like [`PublicKey::verify_signed`], but also accepts SHA-1, as Go does for CRLs. Ignoring
    /// such a CRL would make the certificates on it valid.
    pub(super) fn verify_allowing_sha1(
        &self,
        algorithm: SignatureAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), X509Error> {
        use SignatureAlgorithm as Of;
        let ecdsa = |hash| match &self.0.verifier {
            Some(verifier) => verifier.verify(digest(hash, message).as_ref(), signature),
            None => Err(X509Error::UnsupportedAlgorithm),
        };
        let verify = |kind, name, verifier: &'static dyn VerificationAlgorithm| {
            if self.0.kind != kind {
                return Err(X509Error::UnsupportedAlgorithm);
            }
            UnparsedPublicKey::new(verifier, &self.0.bits)
                .verify(message, signature)
                .map_err(|_| X509Error::SignatureMismatch(name))
        };
        let rsa = |verifier: &'static aws::RsaParameters| verify(KeyKind::Rsa, "RSA", verifier);
        match algorithm {
            Of::EcdsaSha1 => ecdsa(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            Of::EcdsaSha256 => ecdsa(&SHA256),
            Of::EcdsaSha384 => ecdsa(&SHA384),
            Of::EcdsaSha512 => ecdsa(&digest::SHA512),
            Of::RsaSha1 => rsa(&aws::RSA_PKCS1_1024_8192_SHA1_FOR_LEGACY_USE_ONLY),
            Of::RsaSha256 => rsa(&aws::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY),
            Of::RsaSha384 => rsa(&aws::RSA_PKCS1_2048_8192_SHA384),
            Of::RsaSha512 => rsa(&aws::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY),
            Of::RsaPssSha256 => rsa(&aws::RSA_PSS_2048_8192_SHA256),
            Of::RsaPssSha384 => rsa(&aws::RSA_PSS_2048_8192_SHA384),
            Of::RsaPssSha512 => rsa(&aws::RSA_PSS_2048_8192_SHA512),
            Of::Ed25519 => verify(KeyKind::Ed25519, "Ed25519", &aws::ED25519),
            Of::Unknown => Err(X509Error::UnsupportedAlgorithm),
        }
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
    let r = positive(r)
        .ok_or(X509Error::MalformedSignature("invalid signature, R must be larger than zero"))?;
    let s = positive(s)
        .ok_or(X509Error::MalformedSignature("invalid signature, S must be larger than zero"))?;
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

/// An ECDSA or Ed25519 private key that signs as Fabric clients and nodes do. Cheap to clone.
/// `Debug` never shows the private key.
#[derive(Clone)]
pub struct SigningKey(Arc<SigningKeyInner>);

struct SigningKeyInner {
    pair: KeyPair,
    public: PublicKey,
}

/// A key pair, which aws-lc zeroises when it is freed.
enum KeyPair {
    Ecdsa(Curve, EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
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
    /// Returns [`X509Error::UnsupportedPrivateKey`] if the input is not a supported private key.
    pub fn from_der(bytes: &[u8]) -> Result<Self, X509Error> {
        if bytes.len() > MAX_DER_BYTES {
            return Err(X509Error::UnsupportedPrivateKey);
        }
        let algorithms: [(Curve, &'static EcdsaSigningAlgorithm); 3] = [
            (Curve::P256, &aws::ECDSA_P256_SHA256_FIXED_SIGNING),
            (Curve::P384, &aws::ECDSA_P384_SHA384_FIXED_SIGNING),
            (Curve::P521, &aws::ECDSA_P521_SHA256_FIXED_SIGNING),
        ];
        for (curve, algorithm) in algorithms {
            if let Ok(pair) = EcdsaKeyPair::from_private_key_der(algorithm, bytes) {
                return Self::from_pair(KeyPair::Ecdsa(curve, pair));
            }
        }
        let pair =
            Ed25519KeyPair::from_pkcs8(bytes).map_err(|_| X509Error::UnsupportedPrivateKey)?;
        Self::from_pair(KeyPair::Ed25519(pair))
    }

    /// Generates a random P-256 key.
    #[must_use]
    pub fn generate() -> Self {
        // The aws-lc random generator aborts instead of returning an error, so only allocation can
        // fail here.
        let pair = EcdsaKeyPair::generate(&aws::ECDSA_P256_SHA256_FIXED_SIGNING)
            .expect("a P-256 key can be generated");
        Self::from_pair(KeyPair::Ecdsa(Curve::P256, pair)).expect("a generated key is well formed")
    }

    fn from_pair(pair: KeyPair) -> Result<Self, X509Error> {
        let oid = |content: &[u8]| der::element(OBJECT_IDENTIFIER, content);
        let (algorithm, bits) = match &pair {
            KeyPair::Ecdsa(curve, pair) => {
                ([oid(OID_EC), oid(curve.oid())].concat(), pair.public_key().as_ref())
            }
            KeyPair::Ed25519(pair) => (oid(OID_ED25519), pair.public_key().as_ref()),
        };
        let spki = der::sequence(&[&der::sequence(&[&algorithm]), &der::bit_string(bits)]);
        let public = PublicKey::from_spki_der(&spki)?;
        Ok(Self(Arc::new(SigningKeyInner { pair, public })))
    }

    /// Returns the public key that belongs to this private key.
    #[must_use]
    pub fn public_key(&self) -> &PublicKey {
        &self.0.public
    }

    /// Returns the big-endian private scalar of an ECDSA key, or the seed of an Ed25519 key.
    #[must_use]
    pub fn private_scalar(&self) -> Zeroizing<Vec<u8>> {
        let bytes = match &self.0.pair {
            KeyPair::Ecdsa(_, pair) => {
                pair.private_key().as_be_bytes().map(|scalar| scalar.as_ref().to_vec())
            }
            KeyPair::Ed25519(pair) => {
                pair.seed().and_then(|seed| seed.as_be_bytes()).map(|seed| seed.as_ref().to_vec())
            }
        };
        Zeroizing::new(bytes.expect("a key pair can export its private part"))
    }

    /// Signs a message in the form that [`PublicKey::verify`] expects.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        let (curve, pair) = match &self.0.pair {
            KeyPair::Ecdsa(curve, pair) => (curve, pair),
            KeyPair::Ed25519(pair) => return pair.sign(message).as_ref().to_vec(),
        };
        let signature = match curve {
            // aws-lc only signs SHA-384 digests on this curve.
            Curve::P384 => pair.sign_digest(&resized(digest(&SHA256, message).as_ref(), &SHA384)),
            Curve::P256 | Curve::P521 => pair.sign(&SystemRandom::new(), message),
        }
        .expect("signing with a valid key does not fail");
        let (r, s) = signature.as_ref().split_at(curve.order().len());
        // Half of aws-lc's signatures have a high S, which Fabric rejects.
        if curve.is_high(s) {
            let s =
                curve.complement(s).expect("the S of a new signature is less than the curve order");
            encode(r, &s)
        } else {
            encode(r, s)
        }
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SigningKey").field("public", self.public_key()).finish_non_exhaustive()
    }
}
