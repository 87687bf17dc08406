//! The names and the serial number in a certificate.

use std::fmt;
use std::sync::Arc;

use x509_parser::prelude::{FromDer as _, X509Name};

use crate::name::X500Name;

/// The maximum number of characters displayed of a name that is not a legal name.
const MAX_DISPLAYED_CHARS: usize = 256;

/// The subject or issuer of a certificate.
#[derive(Clone, PartialEq, Eq)]
pub enum CertificateName {
    /// A legal name. Every certificate with a role has one as its subject.
    Legal(X500Name),
    /// Any other distinguished name, such as that of an external CA, in DER.
    Other(Arc<[u8]>),
}

impl CertificateName {
    pub(super) fn from_parsed(name: &X509Name<'_>) -> Self {
        X500Name::from_parsed(name).map_or_else(|_| Self::Other(name.as_raw().into()), Self::Legal)
    }

    /// Returns the name if it is a legal name.
    #[must_use]
    pub fn legal_name(&self) -> Option<&X500Name> {
        match self {
            Self::Legal(name) => Some(name),
            Self::Other(_) => None,
        }
    }
}

impl From<X500Name> for CertificateName {
    fn from(name: X500Name) -> Self {
        Self::Legal(name)
    }
}

impl PartialEq<X500Name> for CertificateName {
    fn eq(&self, other: &X500Name) -> bool {
        self.legal_name() == Some(other)
    }
}

impl fmt::Display for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let der = match self {
            Self::Legal(name) => return write!(f, "{name}"),
            Self::Other(der) => der,
        };
        // The name may come from an unauthenticated peer, and is written to logs.
        let text = X509Name::from_der(der).map(|(_, name)| name.to_string()).unwrap_or_default();
        let text = String::from_iter(text.chars().take(MAX_DISPLAYED_CHARS));
        write!(f, "{}", text.escape_debug())
    }
}

impl fmt::Debug for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// The number that identifies a certificate among those of its issuer. Its text form is
/// hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SerialNumber(Box<[u8]>);

impl SerialNumber {
    /// Creates a serial number from an unsigned big-endian integer.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let start = bytes.iter().position(|byte| *byte != 0);
        Self(start.map_or(&[0][..], |start| &bytes[start..]).into())
    }

    /// Returns the number in big-endian order, without leading zeros.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for SerialNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hex::encode_upper(&self.0))
    }
}
