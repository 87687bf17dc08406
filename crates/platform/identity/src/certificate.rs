//! Parses the certificates of a Corda-style network into the fields that path validation needs.
//!
//! A [`Certificate`] is only known to be well formed. [`crate::path`] decides whether it is
//! trusted. Parsing is strict: unknown critical extensions are rejected, as RFC 5280 requires, and
//! so are subjects and issuers that are not legal names.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use borsh::{BorshDeserialize, BorshSerialize};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use x509_parser::extensions::{GeneralName, GeneralSubtree, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::hash::SecureHash;
use crate::keys::{KeyError, PublicKey, SIGNATURE_BYTES, SignatureError, SignatureScheme};
use crate::name::{NameError, X500Name};
use crate::{der, pem};

/// The maximum size of a DER certificate, in bytes.
pub const MAX_CERTIFICATE_BYTES: usize = 16_384;

/// The maximum number of certificates in a path, including the root.
pub const MAX_PATH_CERTIFICATES: usize = 8;

/// The object identifier of Corda's certificate role extension, whose value is the role number.
pub const ROLE_OID: &str = "1.3.6.1.4.1.50530.1.1";

/// Object identifiers of signature algorithms.
const ED25519_OID: &str = "1.3.101.112";
const ECDSA_SHA256_OID: &str = "1.2.840.10045.4.3.2";

/// A point in time in seconds since the Unix epoch, which is the precision of certificates.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
#[serde(transparent)]
pub struct UnixTime(pub i64);

impl UnixTime {
    /// The number of seconds in a day.
    pub const DAY: i64 = 86_400;

    /// Adds `seconds`, which may be negative, saturating on overflow.
    #[must_use]
    pub const fn plus_seconds(self, seconds: i64) -> Self {
        Self(self.0.saturating_add(seconds))
    }

    /// Adds `days`, which may be negative, saturating on overflow.
    #[must_use]
    pub const fn plus_days(self, days: i64) -> Self {
        self.plus_seconds(days.saturating_mul(Self::DAY))
    }
}

impl From<std::time::SystemTime> for UnixTime {
    fn from(time: std::time::SystemTime) -> Self {
        let seconds =
            |duration: std::time::Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
        match time.duration_since(std::time::UNIX_EPOCH) {
            Ok(after) => Self(seconds(after)),
            Err(before) => Self(-seconds(before.duration())),
        }
    }
}

impl fmt::Display for UnixTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = OffsetDateTime::from_unix_timestamp(self.0)
            .ok()
            .and_then(|time| time.format(&Rfc3339).ok());
        match text {
            Some(text) => f.write_str(&text),
            None => write!(f, "{} s since 1970", self.0),
        }
    }
}

/// The validity period of a certificate. Both ends are inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The first second at which the certificate is valid.
    pub not_before: UnixTime,
    /// The last second at which the certificate is valid.
    pub not_after: UnixTime,
}

/// The role of a certificate in Corda's certificate hierarchy. Root certificates have no role.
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
    /// `None` denotes the root.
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
    /// The certificate's subject or issuer is not a valid legal name.
    #[error("the {field} of the certificate is not a valid legal name")]
    Name {
        /// The certificate field that is not a valid legal name: `subject` or `issuer`.
        field: &'static str,
        /// The reason why the certificate's subject or issuer is not a valid legal name.
        source: NameError,
    },
    /// The certificate's public key is malformed or uses an unsupported algorithm.
    #[error("the public key in the certificate of {subject} is invalid or unsupported")]
    Key {
        /// The subject of the certificate whose public key was rejected.
        subject: X500Name,
        /// The reason why the public key was rejected.
        source: KeyError,
    },
    /// The certificate's signature is malformed or uses an unsupported algorithm.
    #[error(
        "the certificate of {subject} is signed with {algorithm}, but only Ed25519 and ECDSA \
         with SHA-256 are supported"
    )]
    SignatureAlgorithm {
        /// The subject of the certificate whose signature is malformed or unsupported.
        subject: X500Name,
        /// The object identifier of the signature algorithm.
        algorithm: String,
    },
    /// A certificate extension is duplicated, is malformed, or is critical but unknown.
    #[error("the extension {oid} of the certificate of {subject} is {problem}")]
    Extension {
        /// The subject of the certificate that has the rejected extension.
        subject: X500Name,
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
    signed: Range<usize>,
    signature_scheme: SignatureScheme,
    /// The issuer's signature as 64 raw bytes. An ECDSA signature is converted from the DER form
    /// that it has in the certificate.
    signature: [u8; SIGNATURE_BYTES],
    subject: X500Name,
    issuer: X500Name,
    public_key: PublicKey,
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
        let (rest, parsed) =
            X509Certificate::from_der(der).map_err(|_| CertificateError::Malformed)?;
        if !rest.is_empty()
            || parsed.version() != X509Version::V3
            || parsed.signature_algorithm != parsed.tbs_certificate.signature
        {
            return Err(CertificateError::Malformed);
        }
        let name = |field, name| {
            X500Name::from_parsed(name).map_err(|source| CertificateError::Name { field, source })
        };
        let subject = name("subject", parsed.subject())?;
        let issuer = name("issuer", parsed.issuer())?;
        let public_key = PublicKey::from_spki_der(parsed.public_key().raw).map_err(|source| {
            CertificateError::Key {
                subject: subject.clone(),
                source,
            }
        })?;
        let (signature_scheme, signature) =
            read_signature(&parsed).ok_or_else(|| CertificateError::SignatureAlgorithm {
                subject: subject.clone(),
                algorithm: parsed.signature_algorithm.algorithm.to_id_string(),
            })?;
        let extensions = Extensions::read(&parsed, &subject)?;
        let signed = parsed.tbs_certificate.as_ref();
        if der != encode_certificate(signed, signature_scheme, &parsed.signature_value.data) {
            return Err(CertificateError::Malformed);
        }
        let start = signed.as_ptr() as usize - der.as_ptr() as usize;
        Ok(Self(Arc::new(CertificateFields {
            signed: start..start + signed.len(),
            signature_scheme,
            signature,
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

    /// Returns the legal name of the certificate's subject.
    #[must_use]
    pub fn subject(&self) -> &X500Name {
        &self.0.subject
    }

    /// Returns the issuer name that the certificate states. The name is not verified.
    #[must_use]
    pub fn issuer(&self) -> &X500Name {
        &self.0.issuer
    }

    /// Returns the certified public key.
    #[must_use]
    pub fn public_key(&self) -> &PublicKey {
        &self.0.public_key
    }

    /// Returns the validity period of the certificate.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.0.validity
    }

    /// Returns the certificate's role, or `None` for a root certificate.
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

    /// Verifies this certificate's signature with the public key of `issuer`.
    pub(crate) fn verify_issued_by(&self, issuer: &Self) -> Result<(), SignatureError> {
        let key = issuer.public_key();
        if key.scheme() != self.0.signature_scheme {
            return Err(SignatureError::Mismatch {
                key: key.to_string_short(),
            });
        }
        key.verify_any_form(&self.0.der[self.0.signed.clone()], &self.0.signature)
    }
}

/// Builds the canonical DER encoding of a certificate from its signed part and its signature. The
/// signature does not cover the outer encoding, and the parser tolerates non-DER tags. The input is
/// therefore compared with this encoding, so that each certificate has only one accepted form.
fn encode_certificate(signed: &[u8], scheme: SignatureScheme, signature: &[u8]) -> Vec<u8> {
    // id-Ed25519 (RFC 8410) and ecdsa-with-SHA256 (RFC 5758), both without parameters.
    let algorithm: &[u8] = match scheme {
        SignatureScheme::Ed25519 => &[0x2b, 0x65, 0x70],
        SignatureScheme::EcdsaP256 => &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02],
    };
    let algorithm = der::sequence(&[&der::element(der::OBJECT_IDENTIFIER, algorithm)]);
    der::sequence(&[signed, &algorithm, &der::bit_string(signature)])
}

fn read_signature(
    parsed: &X509Certificate<'_>,
) -> Option<(SignatureScheme, [u8; SIGNATURE_BYTES])> {
    let bytes = &*parsed.signature_value.data;
    match parsed.signature_algorithm.algorithm.to_id_string().as_str() {
        ED25519_OID => Some((SignatureScheme::Ed25519, bytes.try_into().ok()?)),
        ECDSA_SHA256_OID => {
            let signature = p256::ecdsa::Signature::from_der(bytes).ok()?;
            Some((SignatureScheme::EcdsaP256, signature.to_bytes().into()))
        }
        _ => None,
    }
}

impl Extensions {
    fn read(parsed: &X509Certificate<'_>, subject: &X500Name) -> Result<Self, CertificateError> {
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
                | ParsedExtension::SubjectKeyIdentifier(_)
                | ParsedExtension::AuthorityKeyIdentifier(_) => {}
                ParsedExtension::ParseError { .. } => return Err(invalid("malformed")),
                _ if extension.critical => return Err(invalid("critical but unsupported")),
                _ => {}
            }
            seen.push(oid);
        }
        Ok(extensions)
    }
}

fn read_role(value: &[u8]) -> Option<CertRole> {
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
/// order is not checked until [`crate::path::validate_path`] runs. A path is serialised as a list
/// of DER byte strings in borsh and as a list of base64 strings in serde. Deserialisation enforces
/// the size limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificatePath(Vec<Certificate>);

impl CertificatePath {
    /// Creates a path from certificates, leaf first.
    ///
    /// # Errors
    /// Returns [`CertificateError::PathLength`] if the list is empty or too long.
    pub fn new(certificates: Vec<Certificate>) -> Result<Self, CertificateError> {
        check_path_length(certificates.len())?;
        Ok(Self(certificates))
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

fn check_path_length(length: usize) -> Result<(), CertificateError> {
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
        let invalid =
            |error: CertificateError| std::io::Error::new(std::io::ErrorKind::InvalidData, error);
        // Both lengths are checked against their limits before allocating.
        let count = u32::deserialize_reader(reader)? as usize;
        check_path_length(count).map_err(invalid)?;
        let mut certificates = Vec::with_capacity(count);
        for _ in 0..count {
            let length = u32::deserialize_reader(reader)? as usize;
            if length > MAX_CERTIFICATE_BYTES {
                return Err(invalid(CertificateError::TooLarge { length }));
            }
            let mut der = vec![0; length];
            reader.read_exact(&mut der)?;
            certificates.push(Certificate::from_der(&der).map_err(invalid)?);
        }
        Self::new(certificates).map_err(invalid)
    }
}
