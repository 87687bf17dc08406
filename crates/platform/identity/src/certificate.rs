//! Parses the certificates of a Corda-style network into the fields that path validation needs.
//!
//! A [`Certificate`] is only known to be well formed. [`crate::path`] decides whether it is
//! trusted. Parsing is strict: unknown critical extensions are rejected, as RFC 5280 requires.
//! A certificate with a role must have a legal name and an Ed25519 or P-256 key. One without a role
//! may belong to an external CA, which can have any name and also an RSA, P-384 or P-521 key.

#![cfg(not(target_family = "wasm"))]

mod fields;

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use borsh::{BorshDeserialize, BorshSerialize};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use x509_parser::extensions::{GeneralName, GeneralSubtree, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

pub use self::fields::{CertificateName, SerialNumber};
use crate::hash::SecureHash;
use crate::keys::{KeyError, PublicKey};
use crate::name::{NameError, X500Name};
pub use crate::validity::{UnixTime, Validity};
use crate::x509::reader::{Reader, explicit, unsigned};
use crate::x509::{self, KeyKind, Signed};
use crate::{der, pem};

/// The maximum size of a DER certificate, in bytes.
pub const MAX_CERTIFICATE_BYTES: usize = 16_384;

/// The maximum number of certificates in a path, including the root.
pub const MAX_PATH_CERTIFICATES: usize = 8;

/// The object identifier of Corda's certificate role extension, whose value is the role number.
pub const ROLE_OID: &str = "1.3.6.1.4.1.50530.1.1";

/// The role of a certificate in Corda's certificate hierarchy. The root, and any intermediate CAs
/// above the doorman, have no role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum CertRole {
    /// The intermediate CA that admits organisations to the network.
    DoormanCa = 1,
    /// The signer of the network parameters and the network map.
    NetworkMap = 2,
    /// The identity of a service that several nodes may share, such as a notary.
    ServiceIdentity = 3,
    /// A node's own CA, which is constrained to the node's legal name.
    NodeCa = 4,
    /// A certificate that authenticates a node's TLS connections. Its key cannot sign ledger
    /// transactions.
    Tls = 5,
    /// The identity that signs ledger transactions for an organisation.
    LegalIdentity = 6,
    /// A confidential identity: an organisation's key that is not published in the network map.
    ConfidentialLegalIdentity = 7,
    /// The role of a certificate that may sign the network parameters, but not the network map.
    NetworkParameters = 8,
}

impl CertRole {
    /// Returns the number that represents this role in the role extension.
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the role with the given number, or `None` if the number is unknown.
    #[must_use]
    pub const fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            1 => Self::DoormanCa,
            2 => Self::NetworkMap,
            3 => Self::ServiceIdentity,
            4 => Self::NodeCa,
            5 => Self::Tls,
            6 => Self::LegalIdentity,
            7 => Self::ConfidentialLegalIdentity,
            8 => Self::NetworkParameters,
            _ => return None,
        })
    }

    /// Returns whether a certificate with the role `parent` may issue a certificate with this role.
    /// `None` denotes the root or an intermediate CA above the doorman.
    #[must_use]
    pub const fn may_be_issued_by(self, parent: Option<Self>) -> bool {
        match self {
            Self::DoormanCa | Self::NetworkMap | Self::NetworkParameters => parent.is_none(),
            Self::ServiceIdentity | Self::NodeCa => matches!(parent, Some(Self::DoormanCa)),
            Self::Tls => matches!(parent, Some(Self::NodeCa)),
            Self::LegalIdentity => matches!(parent, Some(Self::NodeCa | Self::DoormanCa)),
            Self::ConfidentialLegalIdentity => matches!(parent, Some(Self::LegalIdentity)),
        }
    }
}

impl fmt::Display for CertRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DoormanCa => "doorman CA",
            Self::NetworkMap => "network map",
            Self::ServiceIdentity => "service identity",
            Self::NodeCa => "node CA",
            Self::Tls => "TLS",
            Self::LegalIdentity => "legal identity",
            Self::ConfidentialLegalIdentity => "confidential legal identity",
            Self::NetworkParameters => "network parameters",
        })
    }
}

/// The reason why a certificate or a certificate path cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateError {
    /// The certificate is larger than [`MAX_CERTIFICATE_BYTES`].
    #[error(
        "the certificate has {length} bytes, which exceeds the limit of \
         {MAX_CERTIFICATE_BYTES} bytes"
    )]
    TooLarge {
        /// The size of the certificate, in bytes.
        length: usize,
    },
    /// The input is not a DER-encoded X.509 version 3 certificate, or has trailing bytes.
    #[error("the data is not a single DER-encoded X.509 version 3 certificate")]
    Malformed,
    /// The certificate has a role, but its subject is not a valid legal name.
    #[error("the subject of the certificate is not a valid legal name")]
    Name(#[source] NameError),
    /// The key of a certificate without a role is too weak or unsupported.
    #[error(
        "the key in the certificate of {0} is unsupported; a CA must use RSA with 2048 to 8192 \
         bits, P-256, P-384, P-521 or Ed25519"
    )]
    CaKey(CertificateName),
    /// The first certificate of a path cannot identify a party.
    #[error(
        "the certificate path starts with {0}, which lacks a legal name or an Ed25519 or P-256 \
         key; put the leaf certificate first"
    )]
    Leaf(CertificateName),
    /// The certificate's public key is malformed or uses an unsupported algorithm.
    #[error("the public key in the certificate of {subject} is invalid or unsupported")]
    Key {
        /// The subject of the certificate whose public key was rejected.
        subject: CertificateName,
        /// The reason why the public key was rejected.
        source: KeyError,
    },
    /// The certificate's signature is malformed or uses an unsupported algorithm.
    #[error(
        "the certificate of {subject} is signed with {algorithm}, but only Ed25519, and ECDSA \
         and RSA with SHA-256, SHA-384 or SHA-512, are supported"
    )]
    SignatureAlgorithm {
        /// The subject of the certificate whose signature is malformed or unsupported.
        subject: CertificateName,
        /// The object identifier of the signature algorithm.
        algorithm: String,
    },
    /// A certificate extension is duplicated, is malformed, or is critical but unknown.
    #[error("the extension {oid} of the certificate of {subject} is {problem}")]
    Extension {
        /// The subject of the certificate that has the rejected extension.
        subject: CertificateName,
        /// The object identifier of the rejected certificate extension, in dotted notation.
        oid: String,
        /// The reason why the certificate extension was rejected, such as `malformed`.
        problem: &'static str,
    },
    /// The PEM text is malformed or contains no certificate.
    #[error("the PEM text contains no valid certificate")]
    Pem,
    /// A certificate path is empty or longer than [`MAX_PATH_CERTIFICATES`].
    #[error(
        "a certificate path must have 1 to {MAX_PATH_CERTIFICATES} certificates, but this \
         path has {length}"
    )]
    PathLength {
        /// The number of certificates in the path.
        length: usize,
    },
}

/// An X.509 certificate, parsed into the fields that path validation needs. Cheap to clone. Two
/// certificates are equal if their DER encodings are equal.
#[derive(Clone)]
pub struct Certificate(Arc<CertificateFields>);

struct CertificateFields {
    der: CertificateDer<'static>,
    serial: SerialNumber,
    subject: CertificateName,
    issuer: CertificateName,
    /// The `SubjectPublicKeyInfo` in DER.
    spki: Vec<u8>,
    public_key: Option<PublicKey>,
    validity: Validity,
    extensions: Extensions,
}

#[derive(Default)]
pub(crate) struct Extensions {
    pub(crate) role: Option<CertRole>,
    pub(crate) is_ca: bool,
    pub(crate) max_intermediates: Option<u32>,
    pub(crate) signs_certificates: bool,
    pub(crate) signs_data: bool,
    pub(crate) signs_crls: bool,
    pub(crate) key_id: Option<Vec<u8>>,
    pub(crate) permitted: Option<Vec<X500Name>>,
    pub(crate) excluded: Vec<X500Name>,
}

impl Certificate {
    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    /// Returns an error if the certificate is malformed or uses unsupported features.
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        if der.len() > MAX_CERTIFICATE_BYTES {
            return Err(CertificateError::TooLarge { length: der.len() });
        }
        let (_, parsed) =
            X509Certificate::from_der(der).map_err(|_| CertificateError::Malformed)?;
        let (signed, serial) = read_strictly(der).ok_or(CertificateError::Malformed)?;
        if parsed.version() != X509Version::V3 {
            return Err(CertificateError::Malformed);
        }
        let subject = CertificateName::from_parsed(parsed.subject());
        let issuer = CertificateName::from_parsed(parsed.issuer());
        let extensions = Extensions::read(&parsed, &subject)?;
        let has_role = extensions.role.is_some();
        if has_role && subject.legal_name().is_none() {
            X500Name::from_parsed(parsed.subject()).map_err(CertificateError::Name)?;
        }
        let spki = parsed.public_key().raw;
        let public_key = match PublicKey::from_spki_der(spki) {
            Ok(key) => Some(key),
            Err(source) if has_role => return Err(CertificateError::Key { subject, source }),
            Err(_) if is_external_ca_key(spki) => None,
            Err(_) => return Err(CertificateError::CaKey(subject)),
        };
        if signed.secure_algorithm().is_none() {
            let algorithm = parsed.signature_algorithm.algorithm.to_id_string();
            return Err(CertificateError::SignatureAlgorithm { subject, algorithm });
        }
        Ok(Self(Arc::new(CertificateFields {
            serial,
            spki: spki.to_vec(),
            subject,
            issuer,
            public_key,
            validity: Validity {
                not_before: UnixTime(parsed.validity().not_before.timestamp()),
                not_after: UnixTime(parsed.validity().not_after.timestamp()),
            },
            extensions,
            der: CertificateDer::from(der.to_vec()),
        })))
    }

    /// Parses all certificates in a PEM text, in order.
    ///
    /// # Errors
    /// Returns [`CertificateError::Pem`] if the text is malformed or contains no certificate, and
    /// another error if a certificate is invalid.
    pub fn from_pem(text: &[u8]) -> Result<Vec<Self>, CertificateError> {
        let mut certificates = Vec::new();
        for der in CertificateDer::pem_slice_iter(text) {
            let der = der.map_err(|_| CertificateError::Pem)?;
            certificates.push(Self::from_der(&der)?);
        }
        if certificates.is_empty() {
            return Err(CertificateError::Pem);
        }
        Ok(certificates)
    }

    /// Encodes the certificate as PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        pem::encode("CERTIFICATE", self.der())
    }

    /// Returns the DER encoding of the certificate.
    #[must_use]
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.0.der
    }

    /// Returns the name of the certificate's subject.
    #[must_use]
    pub fn subject(&self) -> &CertificateName {
        &self.0.subject
    }

    /// Returns the issuer name that the certificate states. The name is not verified.
    #[must_use]
    pub fn issuer(&self) -> &CertificateName {
        &self.0.issuer
    }

    /// Returns the certified public key, or `None` if it is neither an Ed25519 nor a P-256 key.
    #[must_use]
    pub fn public_key(&self) -> Option<&PublicKey> {
        self.0.public_key.as_ref()
    }

    /// Returns the SHA-256 hash of the `SubjectPublicKeyInfo`, which distinguishes CAs that have
    /// the same name.
    #[must_use]
    pub fn key_hash(&self) -> SecureHash {
        SecureHash::sha256(&self.0.spki)
    }

    /// Returns the number under which the issuer's CRL would list this certificate.
    #[must_use]
    pub fn serial(&self) -> &SerialNumber {
        &self.0.serial
    }

    /// Returns the validity period of the certificate.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.0.validity
    }

    /// Returns the certificate's role, or `None` for a CA above the doorman.
    #[must_use]
    pub fn role(&self) -> Option<CertRole> {
        self.0.extensions.role
    }

    /// Returns the certificate's fingerprint, the SHA-256 hash of its DER encoding.
    #[must_use]
    pub fn fingerprint(&self) -> SecureHash {
        SecureHash::sha256(self.der())
    }

    pub(crate) fn extensions(&self) -> &Extensions {
        &self.0.extensions
    }

    /// Returns whether this certificate names `issuer` and is signed with its key.
    #[must_use]
    pub fn is_issued_by(&self, issuer: &Self) -> bool {
        self.issuer() == issuer.subject() && issuer.has_signed(self.der())
    }

    /// Returns whether the certified key signed `der`, which is a certificate or a CRL.
    pub(crate) fn has_signed(&self, der: &[u8]) -> bool {
        Signed::read(der).is_some_and(|signed| signed.is_signed_by(&self.0.spki))
    }
}

/// Reads the parts for which `x509-parser` is too tolerant. The signature does not cover the outer
/// encoding, so only one form is accepted. A negative serial number could not be revoked.
fn read_strictly(der: &[u8]) -> Option<(Signed<'_>, SerialNumber)> {
    let signed = Signed::read(der)?;
    let mut fields = Reader::new(signed.body.content);
    fields.expect(explicit(0))?;
    let serial = SerialNumber::from_bytes(unsigned(fields.integer()?)?);
    (fields.element()?.raw == signed.algorithm.raw).then_some((signed, serial))
}

fn is_external_ca_key(spki: &[u8]) -> bool {
    x509::PublicKey::from_spki_der(spki)
        .is_ok_and(|key| matches!(key.kind(), KeyKind::Rsa | KeyKind::Ecdsa(_)) && !key.is_weak())
}

impl Extensions {
    fn read(
        parsed: &X509Certificate<'_>,
        subject: &CertificateName,
    ) -> Result<Self, CertificateError> {
        let mut extensions = Self::default();
        let mut seen = Vec::new();
        for extension in parsed.extensions() {
            let oid = extension.oid.to_id_string();
            let invalid = |problem| CertificateError::Extension {
                subject: subject.clone(),
                oid: oid.clone(),
                problem,
            };
            if seen.contains(&oid) {
                return Err(invalid("present more than once"));
            }
            match extension.parsed_extension() {
                _ if oid == ROLE_OID => {
                    extensions.role =
                        Some(read_role(extension.value).ok_or_else(|| invalid("an unknown role"))?);
                }
                ParsedExtension::BasicConstraints(constraints) => {
                    extensions.is_ca = constraints.ca;
                    extensions.max_intermediates = constraints.path_len_constraint;
                }
                ParsedExtension::KeyUsage(usage) => {
                    extensions.signs_certificates = usage.key_cert_sign();
                    extensions.signs_data = usage.digital_signature();
                    extensions.signs_crls = usage.crl_sign();
                }
                ParsedExtension::SubjectKeyIdentifier(id) => {
                    extensions.key_id = Some(id.0.to_vec())
                }
                ParsedExtension::NameConstraints(constraints) => {
                    let problem = "a name constraint on something other than complete legal names";
                    let names = |subtrees: &[GeneralSubtree<'_>]| {
                        read_subtrees(subtrees).ok_or_else(|| invalid(problem))
                    };
                    if let Some(permitted) = &constraints.permitted_subtrees {
                        extensions.permitted = Some(names(permitted)?);
                    }
                    if let Some(excluded) = &constraints.excluded_subtrees {
                        extensions.excluded = names(excluded)?;
                    }
                }
                // These extensions are recognised but not enforced, because the role is more
                // restrictive.
                ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::AuthorityKeyIdentifier(_) => {}
                ParsedExtension::ParseError { .. } => return Err(invalid("malformed")),
                _ if extension.critical => return Err(invalid("critical but unsupported")),
                _ => {}
            }
            seen.push(oid);
        }
        // An external CA without a key usage is unrestricted (RFC 5280, 6.1.4 n).
        if extensions.role.is_none() && matches!(parsed.key_usage(), Ok(None)) {
            extensions.signs_certificates = true;
            extensions.signs_crls = true;
        }
        Ok(extensions)
    }
}

pub(crate) fn read_role(value: &[u8]) -> Option<CertRole> {
    match value {
        [der::INTEGER, 1, number] => CertRole::from_number(*number),
        _ => None,
    }
}

fn read_subtrees(subtrees: &[GeneralSubtree<'_>]) -> Option<Vec<X500Name>> {
    subtrees
        .iter()
        .map(|subtree| match &subtree.base {
            GeneralName::DirectoryName(name) => X500Name::from_parsed(name).ok(),
            _ => None,
        })
        .collect()
}

impl PartialEq for Certificate {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.der() == other.der()
    }
}

impl Eq for Certificate {}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate")
            .field("subject", self.subject())
            .field("issuer", self.issuer())
            .field("role", &self.role())
            .finish_non_exhaustive()
    }
}

/// A list of certificates from the leaf (first) towards the root.
///
/// The root may be the last element or may be omitted, since the validator already has it. The
/// order is not checked until [`crate::validate_path`] runs. A path is serialised as a list
/// of DER byte strings in borsh and as a list of base64 strings in serde. Deserialisation enforces
/// the size limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificatePath(Vec<Certificate>);

impl CertificatePath {
    /// Creates a path from certificates, leaf first.
    ///
    /// # Errors
    /// Returns an error if the list is empty or too long, or if the leaf lacks a legal name or an
    /// Ed25519 or P-256 key.
    pub fn new(certificates: Vec<Certificate>) -> Result<Self, CertificateError> {
        check_path_length(certificates.len())?;
        let leaf = &certificates[0];
        if leaf.subject().legal_name().is_none() || leaf.public_key().is_none() {
            return Err(CertificateError::Leaf(leaf.subject().clone()));
        }
        Ok(Self(certificates))
    }

    /// Parses a path from PEM certificates, leaf first.
    ///
    /// # Errors
    /// Returns the errors of [`Certificate::from_pem`] and [`CertificatePath::new`].
    pub fn from_pem(text: &[u8]) -> Result<Self, CertificateError> {
        Self::new(Certificate::from_pem(text)?)
    }

    /// Encodes the certificates as PEM, leaf first.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.iter().map(Certificate::to_pem).collect()
    }

    /// Returns the legal name in the leaf certificate.
    #[must_use]
    pub fn name(&self) -> &X500Name {
        let name = self.leaf().subject().legal_name();
        name.expect("the leaf is checked on construction")
    }

    /// Returns the public key in the leaf certificate.
    #[must_use]
    pub fn public_key(&self) -> &PublicKey {
        let key = self.leaf().public_key();
        key.expect("the leaf is checked on construction")
    }

    /// Parses a path from DER-encoded certificates, leaf first.
    ///
    /// # Errors
    /// Returns an error if the list is empty or too long, or if a certificate is invalid.
    pub fn from_ders<D: AsRef<[u8]>>(ders: &[D]) -> Result<Self, CertificateError> {
        check_path_length(ders.len())?;
        let certificates = ders.iter().map(|der| Certificate::from_der(der.as_ref()));
        Self::new(certificates.collect::<Result<_, _>>()?)
    }

    /// Returns the DER encodings of the path's certificates, leaf first.
    #[must_use]
    pub fn to_ders(&self) -> Vec<Vec<u8>> {
        let ders = self.0.iter().map(Certificate::der);
        ders.map(|der| der.to_vec()).collect()
    }

    /// Returns the leaf certificate, the first in the path.
    #[must_use]
    pub fn leaf(&self) -> &Certificate {
        self.0.first().expect("a certificate path is never empty")
    }

    /// Returns all certificates of the path, leaf first.
    #[must_use]
    pub fn certificates(&self) -> &[Certificate] {
        &self.0
    }

    /// Returns the earliest expiry time of the certificates in the path.
    #[must_use]
    pub fn expires_at(&self) -> UnixTime {
        let expiries = self.0.iter().map(|c| c.validity().not_after);
        expiries.min().expect("a certificate path is never empty")
    }
}

pub(crate) fn check_path_length(length: usize) -> Result<(), CertificateError> {
    if length == 0 || length > MAX_PATH_CERTIFICATES {
        return Err(CertificateError::PathLength { length });
    }
    Ok(())
}

impl Serialize for CertificatePath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|c| BASE64.encode(c.der())))
    }
}

impl<'de> Deserialize<'de> for CertificatePath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let texts = <Vec<String> as Deserialize>::deserialize(deserializer)?;
        let ders: Result<Vec<_>, _> = texts.iter().map(|text| BASE64.decode(text)).collect();
        Self::from_ders(&ders.map_err(serde::de::Error::custom)?).map_err(serde::de::Error::custom)
    }
}

impl BorshSerialize for CertificatePath {
    fn serialize<W: std::io::Write>(&self, writer: &mut W) -> std::io::Result<()> {
        BorshSerialize::serialize(&self.to_ders(), writer)
    }
}

impl BorshDeserialize for CertificatePath {
    fn deserialize_reader<R: std::io::Read>(reader: &mut R) -> std::io::Result<Self> {
        Self::new(decode_certificates(reader)?).map_err(invalid_data)
    }
}

/// Decodes a borsh list of DER certificates. Checks both lengths before allocating.
pub(crate) fn decode_certificates(
    reader: &mut impl std::io::Read,
) -> std::io::Result<Vec<Certificate>> {
    let count = u32::deserialize_reader(reader)? as usize;
    check_path_length(count).map_err(invalid_data)?;
    let mut certificates = Vec::with_capacity(count);
    for _ in 0..count {
        let length = u32::deserialize_reader(reader)? as usize;
        if length > MAX_CERTIFICATE_BYTES {
            return Err(invalid_data(CertificateError::TooLarge { length }));
        }
        let mut der = vec![0; length];
        reader.read_exact(&mut der)?;
        certificates.push(Certificate::from_der(&der).map_err(invalid_data)?);
    }
    Ok(certificates)
}

pub(crate) fn invalid_data(
    error: impl std::error::Error + Send + Sync + 'static,
) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, error)
}
