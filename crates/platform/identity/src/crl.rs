//! Issues and parses X.509 certificate revocation lists (RFC 5280, section 5).
//!
//! A [`Crl`] is known to be signed by the key of its issuer. [`crate::TrustStore::add_crl`] decides
//! whether that issuer is trusted. Only complete CRLs are supported, and reason codes are ignored.

#![cfg(not(target_family = "wasm"))]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use borsh::{BorshDeserialize, BorshSerialize};
use rcgen::{CertificateRevocationListParams, Issuer, KeyIdMethod, RevokedCertParams};

use crate::certificate::{
    CertRole, Certificate, CertificateError, CertificateName, SerialNumber, UnixTime,
    check_path_length, decode_certificates, invalid_data,
};
use crate::hash::SecureHash;
use crate::identity::Identity;
use crate::issuing::{IssueError, build_error, date_time, sign_with};
use crate::path::PathError;
use crate::pem;
use crate::x509::RevocationList;

/// The maximum size of a CRL in DER, which is enough for about 29,000 revocations.
pub const MAX_CRL_BYTES: usize = 1 << 20;

const PEM_LABEL: &str = "X509 CRL";

/// The reason why a CRL is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CrlError {
    /// The CRL is larger than [`MAX_CRL_BYTES`].
    #[error("the CRL exceeds the limit of {MAX_CRL_BYTES} bytes")]
    TooLarge,
    /// The input cannot be parsed.
    #[error("the data is not an X.509 CRL in DER or PEM")]
    Malformed,
    /// The CRL never expires, or may list only some of the CA's revocations.
    #[error(
        "the CRL has no nextUpdate time or has a critical extension; supply a complete CRL, not a \
         delta CRL or one with an issuing distribution point"
    )]
    Unsupported,
    /// The issuer's certificates cannot be parsed.
    #[error("the certificates of the CRL's issuer are missing or invalid")]
    Certificates(#[from] CertificateError),
    /// The issuer's key did not make the signature, or the algorithm is insecure.
    #[error("the CRL was not signed by the key of {0} with a supported algorithm")]
    BadSignature(CertificateName),
    /// The issuer's role or key usage does not allow CRLs.
    #[error("{0} may not sign CRLs; that requires a doorman or a CA above it, with cRLSign")]
    NotACrlSigner(CertificateName),
    /// The issuer's certificate path is invalid.
    #[error("the issuer of the CRL is not trusted")]
    Issuer(#[from] PathError),
    /// The trust store has reached its limit of CAs, or of revocations by this CA.
    #[error("the trust store holds too many revocations, or CRLs of too many CAs")]
    TrustStoreFull,
}

/// One entry of a CRL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    /// The serial number of the revoked certificate.
    pub serial: SerialNumber,
    /// When the CA revoked it. This is only informative: every entry applies immediately.
    pub time: UnixTime,
}

/// A CRL with the certificates of its issuer. Cheap to clone.
///
/// The borsh form is the CRL's DER followed by a list of DER certificates.
#[derive(Clone, PartialEq, Eq)]
pub struct Crl(Arc<CrlFields>);

#[derive(PartialEq, Eq)]
struct CrlFields {
    der: Vec<u8>,
    issuer_path: Vec<Certificate>,
    number: Option<u64>,
    this_update: UnixTime,
    next_update: UnixTime,
    revoked: BTreeMap<SerialNumber, UnixTime>,
}

impl Crl {
    /// Signs a CRL that is current from `now` to `next_update`. `number` must increase with each
    /// CRL of `issuer`.
    ///
    /// # Errors
    /// Returns an error if `issuer` may not sign CRLs or fails to sign, if `next_update` is not
    /// after `now`, or if the CRL is too large.
    pub fn issue(
        issuer: &Identity,
        revoked: &[Revocation],
        number: u64,
        now: UnixTime,
        next_update: UnixTime,
    ) -> Result<Self, IssueError> {
        let ca = issuer.path().leaf();
        let key_id = ca.extensions().key_id.clone();
        let entries = revoked.iter().map(|entry| {
            date_time(entry.time).map(|revocation_time| RevokedCertParams {
                serial_number: entry.serial.as_bytes().to_vec().into(),
                revocation_time,
                reason_code: None,
                invalidity_date: None,
            })
        });
        let crl = sign_with(issuer.name(), issuer.key(), |key| {
            let params = CertificateRevocationListParams {
                this_update: date_time(now)?,
                next_update: date_time(next_update)?,
                crl_number: number.into(),
                issuing_distribution_point: None,
                revoked_certs: entries.collect::<Result<_, _>>()?,
                key_identifier_method: key_id
                    .map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
            };
            params.signed_by(&Issuer::from_ca_cert_der(ca.der(), key)?)
        })?;
        Self::from_der(crl.der().to_vec(), issuer.path().certificates().to_vec())
            .map_err(|error| build_error(issuer.name(), &error))
    }

    /// Parses a CRL and verifies its signature. `issuer_path` runs from the issuer to the root.
    ///
    /// # Errors
    /// Returns an error if the CRL is malformed or unsupported, or if the issuer did not or may not
    /// sign it.
    pub fn new(der_or_pem: &[u8], issuer_path: Vec<Certificate>) -> Result<Self, CrlError> {
        let der = pem::to_der(der_or_pem, PEM_LABEL).ok_or(CrlError::Malformed)?;
        Self::from_der(der, issuer_path)
    }

    fn from_der(der: Vec<u8>, issuer_path: Vec<Certificate>) -> Result<Self, CrlError> {
        if der.len() > MAX_CRL_BYTES {
            return Err(CrlError::TooLarge);
        }
        check_path_length(issuer_path.len())?;
        // `x509-parser` is not used, because it silently drops a list with a malformed entry.
        let list = RevocationList::from_der(&der).map_err(|_| CrlError::Malformed)?;
        let (Some(next_update), false) = (list.next_update, list.has_critical_extension) else {
            return Err(CrlError::Unsupported);
        };
        let issuer = &issuer_path[0];
        if !issuer.has_signed(&der) {
            return Err(CrlError::BadSignature(issuer.subject().clone()));
        }
        let usage = issuer.extensions();
        if !(usage.is_ca
            && usage.signs_crls
            && matches!(usage.role, None | Some(CertRole::DoormanCa)))
        {
            return Err(CrlError::NotACrlSigner(issuer.subject().clone()));
        }
        let entries = list.serials.iter();
        let revoked = entries.map(|(serial, time)| (SerialNumber::from_bytes(serial), *time));
        Ok(Self(Arc::new(CrlFields {
            der,
            issuer_path,
            number: list.number,
            this_update: list.this_update,
            next_update,
            revoked: revoked.collect(),
        })))
    }

    /// Parses the output of [`Crl::to_pem`].
    ///
    /// # Errors
    /// Returns the errors of [`Crl::new`], or an error if the certificates are missing.
    pub fn from_pem(text: &[u8]) -> Result<Self, CrlError> {
        Self::new(text, Certificate::from_pem(text)?)
    }

    /// Encodes the CRL, followed by the certificates of its issuer.
    #[must_use]
    pub fn to_pem(&self) -> String {
        let mut text = pem::encode(PEM_LABEL, self.der());
        text.extend(self.issuer_path().iter().map(Certificate::to_pem));
        text
    }

    /// Returns the X.509 CRL, without the issuer's certificates.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.0.der
    }

    /// Returns the SHA-256 hash of [`Crl::der`].
    #[must_use]
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256(self.der())
    }

    /// Returns the certificate whose key signed the CRL.
    #[must_use]
    pub fn issuer(&self) -> &Certificate {
        &self.0.issuer_path[0]
    }

    /// Returns the certificates from the issuer towards the root.
    #[must_use]
    pub fn issuer_path(&self) -> &[Certificate] {
        &self.0.issuer_path
    }

    /// Returns the CRL number, if there is one that fits in 64 bits.
    #[must_use]
    pub fn number(&self) -> Option<u64> {
        self.0.number
    }

    /// Returns when the CRL was issued.
    #[must_use]
    pub fn this_update(&self) -> UnixTime {
        self.0.this_update
    }

    /// Returns the last second before the CRL expires.
    #[must_use]
    pub fn next_update(&self) -> UnixTime {
        self.0.next_update
    }

    /// Returns the entries, sorted by serial number.
    #[must_use]
    pub fn revocations(&self) -> Vec<Revocation> {
        let entries = self.0.revoked.clone().into_iter();
        entries.map(|(serial, time)| Revocation { serial, time }).collect()
    }

    pub(crate) fn serials(&self) -> impl Iterator<Item = &SerialNumber> {
        self.0.revoked.keys()
    }

    /// Returns whether the CRL lists `serial`, which must be that of a certificate of its issuer.
    #[must_use]
    pub fn contains(&self, serial: &SerialNumber) -> bool {
        self.0.revoked.contains_key(serial)
    }

    /// Returns whether this CRL makes `other` redundant: it is signed by the same key, has all its
    /// entries and expires no earlier.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.issuer().key_hash() == other.issuer().key_hash()
            && self.next_update() >= other.next_update()
            && other.serials().all(|serial| self.contains(serial))
    }
}

impl fmt::Debug for Crl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Crl")
            .field("issuer", self.issuer().subject())
            .field("number", &self.0.number)
            .field("revoked", &self.0.revoked.len())
            .finish_non_exhaustive()
    }
}

impl BorshSerialize for Crl {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        let path = self.issuer_path().iter().map(|ca| &ca.der()[..]);
        (self.der(), Vec::from_iter(path)).serialize(writer)
    }
}

impl BorshDeserialize for Crl {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let length = u32::deserialize_reader(reader)? as usize;
        if length > MAX_CRL_BYTES {
            return Err(invalid_data(CrlError::TooLarge));
        }
        let mut der = vec![0; length];
        reader.read_exact(&mut der)?;
        Self::from_der(der, decode_certificates(reader)?).map_err(invalid_data)
    }
}
