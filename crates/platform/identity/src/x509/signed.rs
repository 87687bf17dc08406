//! The outer structure that certificates, CRLs and CSRs share.

use super::algorithm::SignatureAlgorithm;
use super::key::PublicKey;
use super::reader::{Element, Reader, SEQUENCE};

/// A DER value followed by a signature algorithm and a signature.
pub(crate) struct Signed<'a> {
    pub(crate) body: Element<'a>,
    pub(crate) algorithm: Element<'a>,
    signature: &'a [u8],
}

impl<'a> Signed<'a> {
    /// Splits `der` into its parts. Returns `None` for trailing data or an encoding other than DER.
    pub(crate) fn read(der: &'a [u8]) -> Option<Self> {
        let mut outer = Reader::new(der);
        let mut parts = Reader::new(outer.expect(SEQUENCE)?);
        let signed = Self {
            body: parts.expect_element(SEQUENCE)?,
            algorithm: parts.expect_element(SEQUENCE)?,
            signature: parts.byte_aligned_bit_string()?,
        };
        (outer.is_empty() && parts.is_empty()).then_some(signed)
    }

    /// Returns the signature algorithm, unless it is unknown or uses SHA-1.
    pub(crate) fn secure_algorithm(&self) -> Option<SignatureAlgorithm> {
        use SignatureAlgorithm::{EcdsaSha1, RsaSha1, Unknown};
        SignatureAlgorithm::read(self.algorithm.content)
            .filter(|algorithm| !matches!(algorithm, EcdsaSha1 | RsaSha1 | Unknown))
    }

    /// Returns whether the key with the given `SubjectPublicKeyInfo` made the signature.
    pub(crate) fn is_signed_by(&self, spki: &[u8]) -> bool {
        let (Some(algorithm), Ok(key)) = (self.secure_algorithm(), PublicKey::from_spki_der(spki))
        else {
            return false;
        };
        key.verify_signed(algorithm, self.body.raw, self.signature).is_ok()
    }
}
