//! Parses certificate revocation lists (CRLs).

use std::collections::HashMap;
use std::fmt;

use super::X509Error;
use super::algorithm::SignatureAlgorithm;
use super::certificate::{Certificate, read_time};
use super::extensions::{read_authority_key_id, read_extension};
use super::reader::{INTEGER, Reader, SEQUENCE, explicit, unsigned};
use crate::pem;
use crate::validity::UnixTime;

/// The maximum size of a DER-encoded CRL, which is enough for 400,000 certificates.
const MAX_CRL_BYTES: usize = 16 << 20;

/// The object identifier of the authority key identifier extension, `2.5.29.35`.
const OID_AUTHORITY_KEY_ID: &[u8] = &[0x55, 0x1d, 0x23];

/// The object identifier of the CRL number extension, `2.5.29.20`.
const OID_CRL_NUMBER: &[u8] = &[0x55, 0x1d, 0x14];

/// The certificate revocation list (CRL) of one CA. Its dates are parsed but not checked, because
/// Fabric ignores them.
pub struct RevocationList {
    signed: Vec<u8>,
    signature: Vec<u8>,
    signature_algorithm: SignatureAlgorithm,
    authority_key_id: Option<Vec<u8>>,
    /// The revocation time of each serial number.
    pub(crate) serials: HashMap<Vec<u8>, UnixTime>,
    pub(crate) this_update: UnixTime,
    pub(crate) next_update: Option<UnixTime>,
    pub(crate) number: Option<u64>,
    pub(crate) has_critical_extension: bool,
}

impl RevocationList {
    /// Parses a CRL from DER or from a PEM block labelled `X509 CRL`.
    ///
    /// # Errors
    /// Returns an error if the input is not a valid CRL in either form.
    pub fn read(bytes: &[u8]) -> Result<Self, X509Error> {
        if bytes.starts_with(b"-----BEGIN X509 CRL")
            && let Some((block, _)) = pem::first(bytes)
            && block.label == "X509 CRL"
        {
            return Self::from_der(&block.bytes);
        }
        Self::from_der(bytes)
    }

    pub(crate) fn from_der(der: &[u8]) -> Result<Self, X509Error> {
        let malformed = X509Error::Malformed("crl");
        if der.len() > MAX_CRL_BYTES {
            return Err(malformed);
        }
        let mut outer = Reader::new(der);
        let crl_content = outer.expect(SEQUENCE).ok_or(malformed.clone())?;
        if !outer.is_empty() {
            return Err(X509Error::TrailingData);
        }
        Self::read_parts(crl_content).ok_or(malformed)
    }

    fn read_parts(crl_content: &[u8]) -> Option<Self> {
        let mut parts = Reader::new(crl_content);
        let signed = parts.expect_element(SEQUENCE)?;
        let algorithm = parts.expect_element(SEQUENCE)?;
        let signature = parts.byte_aligned_bit_string()?;
        let mut fields = Reader::new(signed.content);
        if fields.next_is(INTEGER) {
            fields.integer()?;
        }
        if fields.expect_element(SEQUENCE)?.raw != algorithm.raw {
            return None;
        }
        let _issuer = fields.expect(SEQUENCE)?;
        let this_update = read_time(&mut fields)?;
        let mut next_update = None;
        if !fields.is_empty() && !fields.next_is(SEQUENCE) && !fields.next_is(explicit(0)) {
            next_update = Some(read_time(&mut fields)?);
        }
        let mut serials = HashMap::new();
        let mut revoked = Reader::new(fields.optional(SEQUENCE)?.unwrap_or_default());
        while !revoked.is_empty() {
            let mut entry = Reader::new(revoked.expect(SEQUENCE)?);
            let serial = entry.integer()?;
            let time = read_time(&mut entry)?;
            serials.extend(unsigned(serial).map(|serial| (serial.to_vec(), time)));
        }
        let mut authority_key_id = None;
        let mut number = None;
        let mut has_critical_extension = false;
        if let Some(content) = fields.optional(explicit(0))? {
            let mut list = Reader::new(Reader::new(content).expect(SEQUENCE)?);
            while !list.is_empty() {
                let (oid, critical, value) = read_extension(&mut list)?;
                has_critical_extension |= critical;
                if oid == OID_CRL_NUMBER {
                    number = read_number(value);
                }
                if oid == OID_AUTHORITY_KEY_ID && authority_key_id.is_none() {
                    // An extension without a key identifier yields an empty identifier.
                    let id = read_authority_key_id(value)?.unwrap_or_default();
                    authority_key_id = Some(id.to_vec());
                }
            }
        }
        (fields.is_empty() && parts.is_empty()).then_some(Self {
            signed: signed.raw.to_vec(),
            signature: signature.to_vec(),
            signature_algorithm: SignatureAlgorithm::read(algorithm.content)?,
            authority_key_id,
            serials,
            this_update,
            next_update,
            number,
            has_critical_extension,
        })
    }

    /// Returns the identifier of the key that signed the CRL, if the CRL states one.
    #[must_use]
    pub fn authority_key_id(&self) -> Option<&[u8]> {
        self.authority_key_id.as_deref()
    }

    /// Returns whether the CRL lists the certificate's serial number. The caller must check that
    /// the CRL and the certificate have the same issuer.
    #[must_use]
    pub fn contains(&self, certificate: &Certificate) -> bool {
        unsigned(certificate.serial()).is_some_and(|serial| self.serials.contains_key(serial))
    }

    /// Verifies the CRL's signature with the public key of `ca`.
    ///
    /// # Errors
    /// Returns an error if the signature is invalid.
    pub fn verify_signed_by(&self, ca: &Certificate) -> Result<(), X509Error> {
        ca.public_key().verify_allowing_sha1(
            self.signature_algorithm,
            &self.signed,
            &self.signature,
        )
    }
}

/// Parses a DER integer that fits in 64 bits.
fn read_number(der: &[u8]) -> Option<u64> {
    let append = |number: u64, digit: &u8| Some(number.checked_mul(256)? | u64::from(*digit));
    unsigned(Reader::new(der).integer()?)?.iter().try_fold(0, append)
}

impl fmt::Debug for RevocationList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevocationList")
            .field("revoked", &self.serials.len())
            .finish_non_exhaustive()
    }
}
