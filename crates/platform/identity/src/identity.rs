//! A signing key with its certificate path. [`crate::ca`] issues identities, and
//! [`crate::key_store`] stores them in files.

#![cfg(not(target_family = "wasm"))]

use std::fmt;

use crate::certificate::CertificatePath;
use crate::name::X500Name;
use crate::party::Party;
use crate::signing::SigningKey;

/// A signing key together with the certificate path that states its owner and its role.
#[derive(Clone)]
pub struct Identity {
    key: SigningKey,
    path: CertificatePath,
}

/// The error returned when a private key does not match the leaf of a certificate path.
#[derive(Debug, thiserror::Error)]
#[error(
    "the public key in the certificate of {subject} ({certified}) does not match the private \
     key ({held})"
)]
pub struct KeyMismatch {
    /// The subject of the leaf certificate.
    pub subject: X500Name,
    /// The fingerprint of the public key in the certificate.
    pub certified: String,
    /// The fingerprint of the public key derived from the private key that was supplied.
    pub held: String,
}

impl Identity {
    /// Creates an identity from a signing key and its certificate path.
    ///
    /// # Errors
    /// Returns an error if the leaf certificate certifies a different key.
    pub fn new(key: impl Into<SigningKey>, path: CertificatePath) -> Result<Self, KeyMismatch> {
        let key = key.into();
        if path.public_key() != key.public() {
            return Err(KeyMismatch {
                subject: path.name().clone(),
                certified: path.public_key().to_string_short(),
                held: key.public().to_string_short(),
            });
        }
        Ok(Self { key, path })
    }

    /// Creates an identity without checking the key, for a certificate path that was just issued
    /// for that key.
    pub(crate) fn new_unchecked(key: SigningKey, path: CertificatePath) -> Self {
        Self { key, path }
    }

    /// Returns the identity's signing key.
    #[must_use]
    pub fn key(&self) -> &SigningKey {
        &self.key
    }

    /// Returns the identity's certificate path, leaf first and root last.
    #[must_use]
    pub fn path(&self) -> &CertificatePath {
        &self.path
    }

    /// Returns the legal name in the identity's leaf certificate.
    #[must_use]
    pub fn name(&self) -> &X500Name {
        self.path.name()
    }

    /// Returns the identity as a party: its legal name and public key.
    #[must_use]
    pub fn party(&self) -> Party {
        Party::new(self.name().clone(), self.key.public().clone())
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("name", self.name())
            .field("role", &self.path.leaf().role())
            .finish_non_exhaustive()
    }
}
