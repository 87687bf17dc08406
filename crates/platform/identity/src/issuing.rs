//! Issues certificates with the key of an [`Identity`], which may be in an HSM.
//!
//! `rcgen` encodes the certificates, and this module supplies the names, the constraints of each
//! role and the role extension. [`crate::crl`] and [`crate::csr`] sign through the same adapter.

#![cfg(not(target_family = "wasm"))]

use std::sync::OnceLock;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyUsagePurpose, NameConstraints,
    PublicKeyData, SignatureAlgorithm, SigningKey as CertificateSigner,
};
use time::OffsetDateTime;

use crate::certificate::{
    CertRole, Certificate, CertificateError, CertificatePath, UnixTime, Validity,
};
use crate::der;
use crate::hash::SecureHash;
use crate::identity::Identity;
use crate::keys::{PublicKey, SignatureScheme};
use crate::name::{Attribute, NameError, X500Name};
use crate::signing::{RemoteError, SigningError, SigningKey, encode_for_x509};

/// The validity period of a node's legal identity and TLS certificates, in days (ten years, as in
/// Corda).
pub const NODE_CERTIFICATE_DAYS: i64 = 3_650;

/// The validity period of a generated CA's certificates, in days. Certificates issued by its
/// doorman get the same period, capped at the doorman's expiry. A node CA must outlive the
/// certificates that it issues, or it could not renew them.
pub const CA_CERTIFICATE_DAYS: i64 = 7_300;

/// The number of days by which new certificates are backdated, to tolerate peers whose clock is
/// behind.
pub const BACKDATING_DAYS: i64 = 1;

/// The numeric form of [`crate::certificate::ROLE_OID`], the object identifier of the role
/// extension.
pub(crate) const ROLE_OID_NUMBERS: &[u64] = &[1, 3, 6, 1, 4, 1, 50530, 1, 1];

/// The path length constraints (the number of subordinate CAs allowed) of the root, the doorman and
/// a node CA.
const ROOT_PATH_LENGTH: u8 = 2;
const DOORMAN_PATH_LENGTH: u8 = 1;
const NODE_CA_PATH_LENGTH: u8 = 0;

/// The reason why a certificate, a CRL or a CSR cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IssueError {
    /// A CA cannot issue a certificate, because its own has expired or is not valid yet.
    #[error("the certificate of the issuer {issuer} is only valid from {} to {}, but the current \
         time is {now}", .validity.not_before, .validity.not_after)]
    IssuerNotValid {
        /// The legal name of the issuing CA whose own certificate has expired or is not valid yet.
        issuer: X500Name,
        /// The validity period of the issuing CA's own certificate.
        validity: Validity,
        /// The time at which the CA was asked to issue a certificate.
        now: UnixTime,
    },
    /// The CA does not issue certificates with the requested role.
    #[error("this CA does not issue certificates with the role {role}")]
    RoleNotIssued {
        /// The requested certificate role.
        role: CertRole,
    },
    /// The name given for a new network CA is not a valid legal name once the common name (`CN`) of
    /// its root, doorman or network map signer is added.
    #[error("cannot derive the names of the network's CAs from {name}")]
    Name {
        /// The X.500 name that was given for the new network CA.
        name: X500Name,
        /// The reason why the network CA's name is invalid once a common name is added.
        source: NameError,
    },
    /// The HSM that holds the issuer's key failed to sign the certificate.
    #[error("cannot sign with the key of {issuer}")]
    Signing {
        /// The legal name of the issuing CA whose HSM key failed to sign a certificate.
        issuer: X500Name,
        /// The error that the HSM reported.
        source: SigningError,
    },
    /// The key provider, such as an HSM, failed to generate the key that was to be certified.
    #[error("cannot generate a key for {subject}")]
    Key {
        /// The legal name of the node for which a key could not be generated.
        subject: X500Name,
        /// The error that the key provider reported.
        source: RemoteError,
    },
    /// The certificate library failed to build the certificate.
    #[error("cannot build a certificate, CRL or CSR of {subject}: {reason}")]
    Build {
        /// The subject of the certificate that could not be built.
        subject: X500Name,
        /// The error message of the certificate library.
        reason: String,
    },
    /// The newly built certificate cannot be parsed by this crate.
    #[error("cannot parse the newly built certificate of {subject}")]
    ReadBack {
        /// The subject of the newly built certificate that could not be parsed.
        subject: X500Name,
        /// The reason why the newly built certificate could not be parsed.
        source: CertificateError,
    },
}

impl Identity {
    /// Creates a root CA whose self-signed certificate is valid for [`CA_CERTIFICATE_DAYS`].
    ///
    /// # Errors
    /// Returns an error if `key` is in an HSM that fails to sign.
    pub fn create_root(
        name: &X500Name,
        key: SigningKey,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        Self::self_signed(name, key, ca_validity(now))
    }

    pub(crate) fn self_signed(
        name: &X500Name,
        key: SigningKey,
        validity: Validity,
    ) -> Result<Self, IssueError> {
        let spec = CertificateSpec::new(None, name, key.public(), validity);
        let root = issue(&spec, name, &key, None)?;
        let path = CertificatePath::new(vec![root]).expect("the root has a legal name");
        Ok(Self::new_unchecked(key, path))
    }

    /// Certifies `key` for [`CA_CERTIFICATE_DAYS`], or until this CA expires if that is earlier.
    /// A root certifies doormen and network map signers. A doorman certifies node CAs and service
    /// identities. Returns the new certificate followed by this CA's path.
    ///
    /// # Errors
    /// Returns an error for any other role, if this CA is not valid at `now`, or if signing fails.
    pub fn certify(
        &self,
        role: CertRole,
        name: &X500Name,
        key: &PublicKey,
        now: UnixTime,
    ) -> Result<CertificatePath, IssueError> {
        use CertRole::{DoormanCa, NetworkMap, NodeCa, ServiceIdentity};
        match (self.path().leaf().role(), role) {
            (None, DoormanCa | NetworkMap) | (Some(DoormanCa), NodeCa | ServiceIdentity) => {}
            _ => return Err(IssueError::RoleNotIssued { role }),
        }
        let validity = self.issued_validity(now, CA_CERTIFICATE_DAYS)?;
        self.issue(&CertificateSpec::new(Some(role), name, key, validity))
    }

    /// Issues a certificate for `subject`, signed by this identity. Returns the new certificate
    /// followed by this identity's certificate path.
    pub(crate) fn issue(
        &self,
        subject: &CertificateSpec<'_>,
    ) -> Result<CertificatePath, IssueError> {
        let leaf = issue(subject, self.name(), self.key(), Some(self.path().leaf()))?;
        let mut certificates = vec![leaf];
        certificates.extend_from_slice(self.path().certificates());
        CertificatePath::new(certificates)
            .map_err(|source| IssueError::ReadBack { subject: subject.name.clone(), source })
    }

    /// Certifies `key` for `role` under this identity's own name, and returns the resulting
    /// end-entity identity.
    pub(crate) fn issue_end_entity(
        &self,
        role: CertRole,
        key: SigningKey,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        let validity = self.issued_validity(now, NODE_CERTIFICATE_DAYS)?;
        let spec = CertificateSpec::new(Some(role), self.name(), key.public(), validity);
        let path = self.issue(&spec)?;
        Ok(Self::new_unchecked(key, path))
    }

    /// Returns the validity period for a certificate issued at `now`: `days` days, limited to the
    /// issuer's own validity period.
    fn issued_validity(&self, now: UnixTime, days: i64) -> Result<Validity, IssueError> {
        let issuer_validity = self.path().leaf().validity();
        if now < issuer_validity.not_before || now > issuer_validity.not_after {
            return Err(IssueError::IssuerNotValid {
                issuer: self.name().clone(),
                validity: issuer_validity,
                now,
            });
        }
        Ok(Validity {
            not_before: now.plus_days(-BACKDATING_DAYS).max(issuer_validity.not_before),
            not_after: now.plus_days(days).min(issuer_validity.not_after),
        })
    }
}

/// The contents of a certificate to be issued.
pub(crate) struct CertificateSpec<'a> {
    pub(crate) name: &'a X500Name,
    pub(crate) key: &'a PublicKey,
    pub(crate) role: Option<CertRole>,
    /// For a CA certificate, the number of subordinate CAs allowed. `None` for an end-entity
    /// certificate.
    pub(crate) path_length: Option<u8>,
    /// The name constraint of a CA certificate: the only subtree of names that the CA may certify.
    pub(crate) permitted: Option<&'a X500Name>,
    pub(crate) validity: Validity,
}

impl<'a> CertificateSpec<'a> {
    /// Describes a certificate with the constraints of `role`. `None` denotes a root.
    pub(crate) fn new(
        role: Option<CertRole>,
        name: &'a X500Name,
        key: &'a PublicKey,
        validity: Validity,
    ) -> Self {
        Self {
            name,
            key,
            role,
            path_length: path_length(role),
            permitted: (role == Some(CertRole::NodeCa)).then_some(name),
            validity,
        }
    }
}

/// Returns the path length constraint of a CA with the given role, or `None` for an end entity.
pub(crate) fn path_length(role: Option<CertRole>) -> Option<u8> {
    match role {
        None => Some(ROOT_PATH_LENGTH),
        Some(CertRole::DoormanCa) => Some(DOORMAN_PATH_LENGTH),
        Some(CertRole::NodeCa) => Some(NODE_CA_PATH_LENGTH),
        Some(_) => None,
    }
}

/// Returns the validity period of a root that is created at `now`.
pub(crate) fn ca_validity(now: UnixTime) -> Validity {
    Validity {
        not_before: now.plus_days(-BACKDATING_DAYS),
        not_after: now.plus_days(CA_CERTIFICATE_DAYS),
    }
}

/// Returns the subject and the extensions that a certificate and its CSR have in common.
pub(crate) fn profile(
    name: &X500Name,
    role: Option<CertRole>,
    path_length: Option<u8>,
) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.is_ca = IsCa::ExplicitNoCa;
    if let Some(length) = path_length {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    }
    if role == Some(CertRole::Tls) {
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    }
    if let Some(role) = role {
        params.custom_extensions = vec![CustomExtension::from_oid_content(
            ROLE_OID_NUMBERS,
            der::element(der::INTEGER, &[role.number()]),
        )];
    }
    params
}

/// Builds and signs a certificate without checking that the issuer may issue it. Callers and path
/// validation enforce those rules.
///
/// An external CA chooses the name encoding and key identifier in `issuer_certificate`. They are
/// copied from there, because other TLS libraries require an exact match.
pub(crate) fn issue(
    subject: &CertificateSpec<'_>,
    issuer: &X500Name,
    issuer_key: &SigningKey,
    issuer_certificate: Option<&Certificate>,
) -> Result<Certificate, IssueError> {
    let mut params = profile(subject.name, subject.role, subject.path_length);
    params.serial_number = Some(serial_number(subject, issuer).into());
    params.use_authority_key_identifier_extension = true;
    params.name_constraints = subject.permitted.map(|base| NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DirectoryName(distinguished_name(base))],
        excluded_subtrees: Vec::new(),
    });
    let certificate = sign_with(issuer, issuer_key, |key| {
        params.not_before = date_time(subject.validity.not_before)?;
        params.not_after = date_time(subject.validity.not_after)?;
        let issuer = match issuer_certificate {
            Some(certificate) => Issuer::from_ca_cert_der(certificate.der(), key)?,
            None => Issuer::new(profile(issuer, None, path_length(None)), key),
        };
        params.signed_by(&RcgenKey::new(subject.key, None), &issuer)
    })?;
    Certificate::from_der(certificate.der())
        .map_err(|source| IssueError::ReadBack { subject: subject.name.clone(), source })
}

/// Runs an `rcgen` operation that signs with the key of `signer`, and converts its error.
pub(crate) fn sign_with<T>(
    signer: &X500Name,
    key: &SigningKey,
    operation: impl FnOnce(&RcgenKey<'_>) -> Result<T, rcgen::Error>,
) -> Result<T, IssueError> {
    let key = RcgenKey::new(key.public(), Some(key));
    operation(&key).map_err(|error| match key.failure.into_inner() {
        Some(source) => IssueError::Signing { issuer: signer.clone(), source },
        None => build_error(signer, &error),
    })
}

pub(crate) fn build_error(subject: &X500Name, reason: &dyn std::error::Error) -> IssueError {
    IssueError::Build { subject: subject.clone(), reason: reason.to_string() }
}

pub(crate) fn date_time(time: UnixTime) -> Result<OffsetDateTime, rcgen::Error> {
    OffsetDateTime::from_unix_timestamp(time.0).map_err(|_| rcgen::Error::Time)
}

/// Derives a serial number from the certificate's names, key, role and validity, so that a
/// deterministic CA produces deterministic certificates.
fn serial_number(subject: &CertificateSpec<'_>, issuer: &X500Name) -> Vec<u8> {
    let hash = SecureHash::sha256_parts(&[
        issuer.as_str().as_bytes(),
        b"\n",
        subject.name.as_str().as_bytes(),
        b"\n",
        subject.key.hash().as_bytes(),
        &[subject.role.map_or(0, CertRole::number)],
        &subject.validity.not_before.0.to_be_bytes(),
        &subject.validity.not_after.0.to_be_bytes(),
    ]);
    let mut serial = hash.as_bytes()[..16].to_vec();
    // Make the number positive, with a non-zero first byte.
    serial[0] = (serial[0] & 0x7f) | 0x40;
    serial
}

fn distinguished_name(name: &X500Name) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    for (attribute, value) in name.attributes_in_der_order() {
        let kind = match attribute {
            Attribute::CommonName => DnType::CommonName,
            Attribute::OrganisationUnit => DnType::OrganizationalUnitName,
            Attribute::Organisation => DnType::OrganizationName,
            Attribute::Locality => DnType::LocalityName,
            Attribute::State => DnType::StateOrProvinceName,
            Attribute::Country => DnType::CountryName,
        };
        let value = match attribute {
            Attribute::Country => {
                let code = value.try_into();
                DnValue::PrintableString(code.expect("a country code is two capital letters"))
            }
            _ => DnValue::Utf8String(value.to_owned()),
        };
        distinguished.push(kind, value);
    }
    distinguished
}

/// Adapts a public or signing key to the key traits of the certificate library `rcgen`.
pub(crate) struct RcgenKey<'a> {
    scheme: SignatureScheme,
    bytes: Vec<u8>,
    signer: Option<&'a SigningKey>,
    /// The error from signing a certificate, kept for the caller because `rcgen`'s error type
    /// cannot carry it.
    failure: OnceLock<SigningError>,
}

impl<'a> RcgenKey<'a> {
    fn new(key: &PublicKey, signer: Option<&'a SigningKey>) -> Self {
        Self {
            scheme: key.scheme(),
            bytes: key.subject_public_key(),
            signer,
            failure: OnceLock::new(),
        }
    }
}

impl PublicKeyData for RcgenKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self.scheme {
            SignatureScheme::EcdsaP256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            SignatureScheme::Ed25519 => &rcgen::PKCS_ED25519,
        }
    }
}

impl CertificateSigner for RcgenKey<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signer = self.signer.ok_or(rcgen::Error::RemoteKeyError)?;
        match signer.sign(message) {
            Ok(signature) => Ok(encode_for_x509(self.scheme, &signature)),
            Err(error) => {
                let _ = self.failure.set(error);
                Err(rcgen::Error::RemoteKeyError)
            }
        }
    }
}
