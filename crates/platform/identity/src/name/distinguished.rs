//! Converts legal names to and from the DER distinguished names of certificates.

use x509_parser::asn1_rs::Any;
use x509_parser::prelude::FromDer;

use super::{Attribute, NameBuilder, NameError, X500Name, excerpt};
use crate::der;

impl Attribute {
    /// Returns the DER content of the attribute's object identifier, which has the form 2.5.4.x.
    const fn oid(self) -> [u8; 3] {
        let last = match self {
            Self::CommonName => 3,
            Self::Country => 6,
            Self::Locality => 7,
            Self::State => 8,
            Self::Organisation => 10,
            Self::OrganisationUnit => 11,
        };
        [0x55, 0x04, last]
    }
}

impl X500Name {
    /// Encodes the name as a DER distinguished name, in the attribute order of Corda's
    /// certificates: C, ST, L, O, OU, CN.
    #[must_use]
    pub fn to_der(&self) -> Vec<u8> {
        let mut names = Vec::new();
        for (attribute, value) in self.attributes_in_der_order() {
            let tag = match attribute {
                Attribute::Country => der::PRINTABLE_STRING,
                _ => der::UTF8_STRING,
            };
            let oid = der::element(der::OBJECT_IDENTIFIER, &attribute.oid());
            let pair = der::sequence(&[&oid, &der::element(tag, value.as_bytes())]);
            names.extend(der::element(der::SET, &pair));
        }
        der::element(der::SEQUENCE, &names)
    }

    /// Parses a DER-encoded distinguished name whose attributes may be in any order.
    ///
    /// # Errors
    /// Returns [`NameError::MalformedDer`] if the encoding is invalid or has trailing bytes, and
    /// another error if the attributes do not form a legal name.
    pub fn from_der(bytes: &[u8]) -> Result<Self, NameError> {
        let (rest, name) =
            x509_parser::x509::X509Name::from_der(bytes).map_err(|_| NameError::MalformedDer)?;
        if !rest.is_empty() {
            return Err(NameError::MalformedDer);
        }
        Self::from_parsed(&name)
    }

    pub(crate) fn from_parsed(name: &x509_parser::x509::X509Name<'_>) -> Result<Self, NameError> {
        if !is_complete_sequence(name.as_raw()) {
            return Err(NameError::MalformedDer);
        }
        let mut builder = NameBuilder::default();
        for rdn in name.iter_rdn() {
            let mut pairs = rdn.iter();
            let (Some(pair), None) = (pairs.next(), pairs.next()) else {
                return Err(NameError::MalformedDer);
            };
            let attribute = Attribute::ALL
                .into_iter()
                .find(|attribute| attribute.oid()[..] == *pair.attr_type().as_bytes())
                .ok_or_else(|| NameError::UnknownAttribute {
                    keyword: excerpt(&pair.attr_type().to_id_string()),
                })?;
            let value = pair.as_str().map_err(|_| NameError::MalformedDer)?;
            builder.set(attribute, value)?;
        }
        builder.build()
    }
}

/// Returns whether `der` is exactly one element whose content consists of complete elements. The
/// name parser silently stops at the first element that it cannot read, which could make two
/// different names look equal.
fn is_complete_sequence(der: &[u8]) -> bool {
    let Ok((&[], sequence)) = Any::from_der(der) else {
        return false;
    };
    let mut rest = sequence.data;
    while !rest.is_empty() {
        match Any::from_der(rest) {
            Ok((after, _)) => rest = after,
            Err(_) => return false,
        }
    }
    true
}
