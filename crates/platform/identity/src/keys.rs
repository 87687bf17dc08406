//! Ed25519 and ECDSA P-256 keys and signatures.
//!
//! Use [`KeyPair`] to sign and [`PublicKey::verify`] to verify. Public keys are parsed once, on
//! creation, because parsing costs a significant fraction of a verification. Signatures are not
//! malleable: each has exactly one accepted form (64 bytes, with low S for ECDSA), so a second
//! valid encoding of signed data cannot be derived without the private key.
//!
//! [`crate::key_store`] stores keys, and [`crate::certificate`] binds them to names.

#[cfg(target_family = "wasm")]
mod guest;
#[cfg(not(target_family = "wasm"))]
mod native;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[cfg(target_family = "wasm")]
use self::guest::Verifier;
#[cfg(not(target_family = "wasm"))]
pub use self::native::KeyPair;
#[cfg(not(target_family = "wasm"))]
use self::native::Verifier;
use crate::account::AccountId;
use crate::hash::SecureHash;
use crate::key_handle::{HANDLE_BYTES, Handle};

/// The length of an Ed25519 or ECDSA P-256 signature, in bytes.
pub const SIGNATURE_BYTES: usize = 64;

const ED25519_KEY_BYTES: usize = 32;
const P256_KEY_BYTES: usize = 33;
const FRESH_KEY_BYTES: usize = ED25519_KEY_BYTES + HANDLE_BYTES;

/// The start of an account key in its borsh form and its text form.
const ACCOUNT_CODE: u8 = 0x80;
const ACCOUNT_PREFIX: &str = "account:";

/// The start of a fresh key in its borsh form and its text form.
const FRESH_CODE: u8 = 0x81;
const FRESH_PREFIX: &str = "fresh:";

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
         hexadecimal digits>, or for an account, account:<32 hexadecimal digits>@<its host's key>, \
         or fresh:<184 hexadecimal digits>"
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
///
/// An [account key](Self::for_account) is written `account:<ID>@<host's key>`. Its borsh form is the
/// byte `0x80`, the ID and the host's key.
///
/// A [fresh key](Self::is_fresh) is written `fresh:<hex>`. Its borsh form is the byte `0x81`, the 32
/// bytes of an Ed25519 key, and 60 bytes that only its host can read.
#[derive(Clone, JsonSchema)]
#[schemars(with = "String", rename = "Key")]
pub struct PublicKey(Arc<KeyKind>);

enum KeyKind {
    Plain(ParsedKey),
    /// The host's key is plain.
    Account(AccountId, PublicKey),
    /// The inner key is a plain Ed25519 key.
    Fresh(Handle, PublicKey),
}

struct ParsedKey {
    scheme: SignatureScheme,
    bytes: Box<[u8]>,
    #[cfg_attr(target_family = "wasm", expect(dead_code))]
    verifier: Verifier,
}

impl PublicKey {
    /// Parses a public key from its raw bytes: 32 bytes for Ed25519, or a compressed point for
    /// P-256.
    ///
    /// # Errors
    /// Returns [`KeyError::InvalidPublicKey`] if the bytes are not a valid key of `scheme`.
    pub fn from_bytes(scheme: SignatureScheme, bytes: &[u8]) -> Result<Self, KeyError> {
        let invalid = || KeyError::InvalidPublicKey { scheme, length: bytes.len() };
        if bytes.len() != scheme.key_bytes() {
            return Err(invalid());
        }
        Ok(Self(Arc::new(KeyKind::Plain(ParsedKey {
            scheme,
            bytes: bytes.into(),
            verifier: Verifier::new(scheme, bytes).ok_or_else(invalid)?,
        }))))
    }

    /// Returns the key of the account `id` of this key's [host](Self::host).
    ///
    /// It differs from the host's key and from those of all other accounts. Only the host can sign
    /// for it, with a signature that is valid for no other key.
    #[must_use]
    pub fn for_account(&self, id: AccountId) -> Self {
        Self(Arc::new(KeyKind::Account(id, self.plain().clone())))
    }

    /// Returns whether this is a fresh key, which reveals neither its node nor its account.
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        self.handle().is_some()
    }

    pub(crate) fn handle(&self) -> Option<&Handle> {
        match &*self.0 {
            KeyKind::Plain(_) | KeyKind::Account(..) => None,
            KeyKind::Fresh(handle, _) => Some(handle),
        }
    }

    /// Turns a plain Ed25519 key into a fresh key.
    pub(crate) fn with_handle(self, handle: Handle) -> Self {
        Self(Arc::new(KeyKind::Fresh(handle, self)))
    }

    fn plain(&self) -> &Self {
        match &*self.0 {
            KeyKind::Plain(_) => self,
            KeyKind::Account(_, plain) | KeyKind::Fresh(_, plain) => plain,
        }
    }

    /// Returns the bytes that the plain key signs in order to sign `message` for this key.
    pub(crate) fn signed_bytes<'a>(&self, message: &'a [u8]) -> Cow<'a, [u8]> {
        match &*self.0 {
            KeyKind::Plain(_) => message.into(),
            KeyKind::Account(id, _) => id.signed_bytes(message).into(),
            KeyKind::Fresh(handle, _) => handle.signed_bytes(message).into(),
        }
    }

    /// Returns the ID of the account, if this is an account key.
    #[must_use]
    pub fn account(&self) -> Option<AccountId> {
        match &*self.0 {
            KeyKind::Plain(_) | KeyKind::Fresh(..) => None,
            KeyKind::Account(id, _) => Some(*id),
        }
    }

    /// Returns the identity key of the node that holds this account key. Any other key is its own
    /// host.
    ///
    /// Use it to find a node. To decide who owns a state or has signed, compare whole keys.
    #[must_use]
    pub fn host(&self) -> &Self {
        match &*self.0 {
            KeyKind::Plain(_) | KeyKind::Fresh(..) => self,
            KeyKind::Account(_, host) => host,
        }
    }

    fn parsed(&self) -> &ParsedKey {
        match &*self.0 {
            KeyKind::Plain(parsed) => parsed,
            KeyKind::Account(_, plain) | KeyKind::Fresh(_, plain) => plain.parsed(),
        }
    }

    /// Returns the key's signature scheme.
    #[must_use]
    pub fn scheme(&self) -> SignatureScheme {
        self.parsed().scheme
    }

    /// Returns the raw bytes of the [`PublicKey`]: 32 for Ed25519, or 33 for a compressed P-256
    /// point. Those of an account key are its host's.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.parsed().bytes
    }

    /// Returns the SHA-256 hash of the key's borsh encoding.
    #[must_use]
    pub fn hash(&self) -> SecureHash {
        let code = [self.scheme().code()];
        let bytes = self.bytes();
        match &*self.0 {
            KeyKind::Plain(_) => SecureHash::sha256_parts(&[&code, bytes]),
            KeyKind::Account(id, _) => {
                SecureHash::sha256_parts(&[&[ACCOUNT_CODE], &id.0, &code, bytes])
            }
            KeyKind::Fresh(handle, _) => {
                SecureHash::sha256_parts(&[&[FRESH_CODE], bytes, &handle.0])
            }
        }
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
            return Err(SignatureError::HighS { key: self.to_string_short() });
        }
        if !self.parsed().verify(&self.signed_bytes(message), signature) {
            return Err(SignatureError::Mismatch { key: self.to_string_short() });
        }
        Ok(())
    }

    /// Verifies that this key has signed `message` for `replaced`. The caller must check that a key
    /// succession lets it do so.
    ///
    /// # Errors
    /// Returns the same errors as [`verify`](Self::verify).
    pub fn verify_for_replaced(
        &self,
        replaced: &Self,
        message: &[u8],
        signature: &Signature,
    ) -> Result<(), SignatureError> {
        self.verify(&replaced.signed_bytes_when_replaced(message), signature)
    }

    /// Returns the bytes that a party's signing key signs in order to sign `message` for this key.
    pub(crate) fn signed_bytes_when_replaced(&self, message: &[u8]) -> Vec<u8> {
        [&b"quorate replaced key signature 1\n"[..], &self.hash().as_bytes()[..], message].concat()
    }

    fn comparison_key(&self) -> (SignatureScheme, &[u8], Option<AccountId>, Option<&Handle>) {
        (self.scheme(), self.bytes(), self.account(), self.handle())
    }
}

impl AsRef<PublicKey> for PublicKey {
    fn as_ref(&self) -> &PublicKey {
        self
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
        if let Some(Handle(handle)) = self.handle() {
            return write!(f, "{FRESH_PREFIX}{}{}", hex::encode(self.bytes()), hex::encode(handle));
        }
        if let Some(id) = self.account() {
            write!(f, "{ACCOUNT_PREFIX}{id}@")?;
        }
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
        if let Some(digits) = text.strip_prefix(FRESH_PREFIX) {
            let mut bytes = [0; FRESH_KEY_BYTES];
            hex::decode_to_slice(digits, &mut bytes).map_err(|_| KeyError::Malformed)?;
            return Self::parse_fresh(&bytes);
        }
        let Some(account) = text.strip_prefix(ACCOUNT_PREFIX) else {
            return Self::parse_plain(text);
        };
        let (digits, host) = account.split_once('@').ok_or(KeyError::Malformed)?;
        let mut id = AccountId([0; 16]);
        hex::decode_to_slice(digits, &mut id.0).map_err(|_| KeyError::Malformed)?;
        Ok(Self::parse_plain(host)?.for_account(id))
    }
}

impl PublicKey {
    fn parse_fresh(bytes: &[u8; FRESH_KEY_BYTES]) -> Result<Self, KeyError> {
        let (point, handle) = bytes.split_last_chunk().ok_or(KeyError::Malformed)?;
        Ok(Self::from_bytes(SignatureScheme::Ed25519, point)?.with_handle(Handle(*handle)))
    }

    fn parse_plain(text: &str) -> Result<Self, KeyError> {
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
        if let Some(Handle(handle)) = self.handle() {
            return writer.write_all(&[&[FRESH_CODE], self.bytes(), handle].concat());
        }
        if let Some(id) = self.account() {
            writer.write_all(&[ACCOUNT_CODE])?;
            writer.write_all(&id.0)?;
        }
        writer.write_all(&[self.scheme().code()])?;
        writer.write_all(self.bytes())
    }
}

impl BorshDeserialize for PublicKey {
    fn deserialize_reader<R: std::io::Read>(reader: &mut R) -> std::io::Result<Self> {
        let invalid = |error: KeyError| std::io::Error::new(std::io::ErrorKind::InvalidData, error);
        let mut code = u8::deserialize_reader(reader)?;
        if code == FRESH_CODE {
            let mut bytes = [0; FRESH_KEY_BYTES];
            reader.read_exact(&mut bytes)?;
            return Self::parse_fresh(&bytes).map_err(invalid);
        }
        let mut account = None;
        if code == ACCOUNT_CODE {
            account = Some(AccountId::deserialize_reader(reader)?);
            code = u8::deserialize_reader(reader)?;
        }
        let scheme = SignatureScheme::from_code(code)
            .ok_or_else(|| invalid(KeyError::UnknownScheme(code)))?;
        let mut bytes = [0; P256_KEY_BYTES];
        let bytes = &mut bytes[..scheme.key_bytes()];
        reader.read_exact(bytes)?;
        let plain = Self::from_bytes(scheme, bytes).map_err(invalid)?;
        Ok(match account {
            Some(id) => plain.for_account(id),
            None => plain,
        })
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
        bytes.try_into().map(Self).map_err(|_| SignatureError::WrongLength { length })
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
