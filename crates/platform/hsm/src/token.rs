//! Operations on a PKCS#11 token: looking up keys by label, signing and key generation.

use std::collections::BTreeMap;
use std::fmt;

use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::eddsa::{EddsaParams, EddsaSignatureScheme};
use cryptoki::object::{Attribute, AttributeType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use cryptoki::types::Ulong;
use quorate_identity::{PublicKey, SecureHash, SignatureScheme};

use crate::{HsmError, StoredKey};

/// The maximum number of public key objects that are examined when listing keys.
const MAX_LISTED_KEYS: usize = 1_000;

/// The DER-encoded object identifier of the P-256 curve.
const P256_PARAMETERS: [u8; 10] = [0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];

/// The name of the Ed25519 curve as a DER PrintableString, as PKCS#11 requires.
const ED25519_PARAMETERS: [u8; 14] = *b"\x13\x0cedwards25519";

/// The DER-encoded object identifier of Ed25519, which some HSMs return instead of the curve name.
const ED25519_OID: [u8; 5] = [0x06, 0x03, 0x2b, 0x65, 0x70];

/// The DER tag of the OCTET STRING that wraps a public key's curve point.
const OCTET_STRING: u8 = 0x04;

/// The attribute by which a key is found in a token.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyName {
    Label(String),
    Id(Vec<u8>),
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Label(label) => f.write_str(label),
            Self::Id(id) => id.iter().try_for_each(|byte| write!(f, "{byte:02x}")),
        }
    }
}

/// A PKCS#11 session that is logged in to a token.
#[derive(Debug)]
pub(crate) struct TokenSession {
    session: Session,
    pub(crate) token: String,
    /// The PKCS#11 library's initialisation count when this session was opened. Reinitialising the
    /// library invalidates older sessions.
    pub(crate) generation: u64,
    /// A cache of the PKCS#11 handles of the token's private keys.
    handles: BTreeMap<KeyName, ObjectHandle>,
}

impl TokenSession {
    pub(crate) const fn new(session: Session, token: String, generation: u64) -> Self {
        Self { session, token, generation, handles: BTreeMap::new() }
    }

    /// Signs `message` with the private key that has this name, and returns the 64-byte signature.
    pub(crate) fn sign(
        &mut self,
        name: &KeyName,
        scheme: SignatureScheme,
        message: &[u8],
    ) -> Result<Vec<u8>, HsmError> {
        let key = self.private_key(name)?;
        let signed = match scheme {
            SignatureScheme::EcdsaP256 => {
                let digest = SecureHash::sha256(message);
                self.session.sign(&Mechanism::Ecdsa, key, digest.as_bytes())
            }
            SignatureScheme::Ed25519 => {
                let pure = EddsaParams::new(EddsaSignatureScheme::Pure);
                self.session.sign(&Mechanism::Eddsa(pure), key, message)
            }
        };
        Ok(signed?)
    }

    fn private_key(&mut self, name: &KeyName) -> Result<ObjectHandle, HsmError> {
        if let Some(handle) = self.handles.get(name) {
            return Ok(*handle);
        }
        let Some(handle) = self.find_unique(ObjectClass::PRIVATE_KEY, name)? else {
            // Treat this as a transient failure. Only keys that existed earlier are used for
            // signing, and a token that is removed during a search appears empty.
            let reason = format!(
                "the key \"{name}\" is no longer visible in the token {:?}; reconnect the \
                 token or restore the key",
                self.token
            );
            return Err(HsmError::Unavailable { reason });
        };
        self.handles.insert(name.clone(), handle);
        Ok(handle)
    }

    fn find(&self, class: ObjectClass, name: &KeyName) -> Result<Vec<ObjectHandle>, HsmError> {
        let template = [
            Attribute::Class(class),
            match name {
                KeyName::Label(label) => Attribute::Label(label.as_bytes().to_vec()),
                KeyName::Id(id) => Attribute::Id(id.clone()),
            },
        ];
        Ok(self.session.find_objects(&template)?)
    }

    pub(crate) fn find_unique(
        &self,
        class: ObjectClass,
        name: &KeyName,
    ) -> Result<Option<ObjectHandle>, HsmError> {
        match *self.find(class, name)? {
            [] => Ok(None),
            [handle] => Ok(Some(handle)),
            _ => {
                Err(HsmError::AmbiguousLabel { token: self.token.clone(), label: name.to_string() })
            }
        }
    }

    /// Returns whether any private or public key has this label.
    pub(crate) fn has_label(&self, label: &str) -> Result<bool, HsmError> {
        let name = KeyName::Label(label.to_owned());
        let private = self.find(ObjectClass::PRIVATE_KEY, &name)?;
        let public = self.find(ObjectClass::PUBLIC_KEY, &name)?;
        Ok(!private.is_empty() || !public.is_empty())
    }

    /// Returns the public key of the key pair with this label. Returns `None` unless both the
    /// private and the public key exist.
    pub(crate) fn public_key(&self, label: &str) -> Result<Option<PublicKey>, HsmError> {
        let name = KeyName::Label(label.to_owned());
        if self.find_unique(ObjectClass::PRIVATE_KEY, &name)?.is_none() {
            return Ok(None);
        }
        let Some(handle) = self.find_unique(ObjectClass::PUBLIC_KEY, &name)? else {
            return Ok(None);
        };
        match self.read_public_key(handle)? {
            Some(public) => Ok(Some(public)),
            None => Err(HsmError::UnsupportedKeyType {
                token: self.token.clone(),
                label: label.to_owned(),
            }),
        }
    }

    /// Lists the token's P-256 and Ed25519 key pairs, sorted by label.
    pub(crate) fn keys(&self) -> Result<Vec<StoredKey>, HsmError> {
        let template = [Attribute::Class(ObjectClass::PUBLIC_KEY)];
        let mut keys = Vec::new();
        let handles = self.session.find_objects(&template)?;
        for handle in handles.into_iter().take(MAX_LISTED_KEYS) {
            let attributes = self.session.get_attributes(handle, &[AttributeType::Label])?;
            let Some(Attribute::Label(label)) = attributes.into_iter().next() else {
                continue;
            };
            let label = String::from_utf8_lossy(&label).into_owned();
            let name = KeyName::Label(label.clone());
            if self.find(ObjectClass::PRIVATE_KEY, &name)?.is_empty() {
                continue;
            }
            if let Some(public) = self.read_public_key(handle)? {
                keys.push(StoredKey { label, public });
            }
        }
        keys.sort_by(|left, right| left.label.cmp(&right.label));
        Ok(keys)
    }

    /// Reads a public key object. Returns `None` unless it is a valid P-256 or Ed25519 key.
    fn read_public_key(&self, handle: ObjectHandle) -> Result<Option<PublicKey>, HsmError> {
        let attribute_types = [AttributeType::EcParams, AttributeType::EcPoint];
        let mut parameters = Vec::new();
        let mut point = Vec::new();
        for attribute in self.session.get_attributes(handle, &attribute_types)? {
            match attribute {
                Attribute::EcParams(bytes) => parameters = bytes,
                Attribute::EcPoint(bytes) => point = bytes,
                _ => {}
            }
        }
        // Some HSMs omit the OCTET STRING wrapper. Detect it by length, because an uncompressed
        // point also starts with 0x04.
        let unwrap_point = |length: usize| {
            let has_header = point.len() == length + 2 && point[0] == OCTET_STRING;
            if has_header && usize::from(point[1]) == length { &point[2..] } else { &point[..] }
        };
        let public = if parameters == P256_PARAMETERS {
            PublicKey::from_uncompressed_point(unwrap_point(65)).ok()
        } else if parameters == ED25519_PARAMETERS || parameters == ED25519_OID {
            PublicKey::from_bytes(SignatureScheme::Ed25519, unwrap_point(32)).ok()
        } else {
            None
        };
        Ok(public)
    }

    /// Returns the HMAC-SHA-256 of `message`, or `None` if no secret key has this name.
    pub(crate) fn hmac(&self, name: &KeyName, message: &[u8]) -> Result<Option<Vec<u8>>, HsmError> {
        let Some(key) = self.find_unique(ObjectClass::SECRET_KEY, name)? else {
            return Ok(None);
        };
        Ok(Some(self.session.sign(&Mechanism::Sha256Hmac, key, message)?))
    }

    /// Generates a 256-bit HMAC key. The caller must have checked that the label is unused.
    pub(crate) fn generate_secret(&self, label: &str) -> Result<(), HsmError> {
        let template = [
            Attribute::Token(true),
            Attribute::Private(true),
            Attribute::Sensitive(true),
            Attribute::Extractable(false),
            Attribute::Sign(true),
            Attribute::ValueLen(Ulong::new(32)),
            Attribute::Label(label.as_bytes().to_vec()),
        ];
        self.session.generate_key(&Mechanism::GenericSecretKeyGen, &template)?;
        Ok(())
    }

    /// Generates a key pair in the HSM. The caller must have checked that the key label is unused.
    pub(crate) fn generate(
        &self,
        label: &str,
        scheme: SignatureScheme,
    ) -> Result<PublicKey, HsmError> {
        let (mechanism, parameters) = match scheme {
            SignatureScheme::EcdsaP256 => (Mechanism::EccKeyPairGen, P256_PARAMETERS.to_vec()),
            SignatureScheme::Ed25519 => {
                (Mechanism::EccEdwardsKeyPairGen, ED25519_PARAMETERS.to_vec())
            }
        };
        // PKCS#11 tools match the private and public key of a pair by their shared id.
        let identifier = SecureHash::sha256(label.as_bytes()).as_bytes()[..16].to_vec();
        let public = [
            Attribute::Token(true),
            Attribute::Private(false),
            Attribute::Verify(true),
            Attribute::EcParams(parameters),
            Attribute::Label(label.as_bytes().to_vec()),
            Attribute::Id(identifier.clone()),
        ];
        let private = [
            Attribute::Token(true),
            Attribute::Private(true),
            Attribute::Sensitive(true),
            Attribute::Extractable(false),
            Attribute::Sign(true),
            Attribute::Label(label.as_bytes().to_vec()),
            Attribute::Id(identifier),
        ];
        let (public, _) = self.session.generate_key_pair(&mechanism, &public, &private)?;
        self.read_public_key(public)?.ok_or_else(|| HsmError::UnsupportedKeyType {
            token: self.token.clone(),
            label: label.to_owned(),
        })
    }
}
