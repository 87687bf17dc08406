//! Creates and verifies PKCS#10 certificate signing requests (RFC 2986).
//!
//! As in Corda, the email address and the role are attributes of the request. A request also lists
//! the extensions that its role needs, for an external CA to copy. Quorate's own CAs never copy
//! requested extensions.

#![cfg(not(target_family = "wasm"))]

use rcgen::Attribute;

use crate::certificate::{CertRole, read_role};
use crate::issuing::{IssueError, ROLE_OID_NUMBERS, build_error, path_length, profile, sign_with};
use crate::keys::{KeyError, PublicKey};
use crate::name::{NameError, X500Name};
use crate::signing::SigningKey;
use crate::x509::reader::{Reader, explicit};
use crate::x509::{Signed, read_extension};
use crate::{der, pem};

/// The maximum size of a CSR in DER or PEM, in bytes.
pub const MAX_CSR_BYTES: usize = 16_384;

/// The maximum length of an email address (RFC 5321).
const MAX_EMAIL_BYTES: usize = 254;

const PEM_LABEL: &str = "CERTIFICATE REQUEST";

/// The object identifier of PKCS#9's `emailAddress`.
const EMAIL_OID_NUMBERS: &[u64] = &[1, 2, 840, 113_549, 1, 9, 1];

/// The object identifiers of `emailAddress`, `extensionRequest` and the role, as DER content bytes.
const OID_EMAIL: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x01];
const OID_EXTENSIONS: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x0e];
const OID_ROLE: &[u8] = &[0x2b, 0x06, 0x01, 0x04, 0x01, 0x83, 0x8a, 0x62, 0x01, 0x01];

/// The reason why a CSR is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CsrError {
    /// The input is larger than [`MAX_CSR_BYTES`].
    #[error("the CSR exceeds the limit of {MAX_CSR_BYTES} bytes")]
    TooLarge,
    /// The input cannot be parsed.
    #[error("the data is not a PKCS#10 CSR in DER or PEM")]
    Malformed,
    /// The subject is not a legal name.
    #[error("the subject of the CSR is not a valid legal name")]
    Name(#[from] NameError),
    /// The public key is malformed or has another algorithm.
    #[error("the key in the CSR is invalid or unsupported; use Ed25519 or P-256")]
    Key(#[from] KeyError),
    /// The request does not prove possession of the private key.
    #[error("the signature of the CSR does not match its public key; create the CSR again")]
    BadSignature,
    /// The role is unknown, or the request states different roles.
    #[error("the role in the CSR is unknown or ambiguous")]
    Role,
    /// The email address is unsafe to display.
    #[error("the email address must have at most {MAX_EMAIL_BYTES} printable ASCII characters")]
    Email,
}

/// A request to certify a key, with a verified signature by that key. The name, the role and the
/// email address are only claims.
#[derive(Debug, Clone)]
pub struct Csr {
    der: Vec<u8>,
    name: X500Name,
    email: Option<String>,
    role: CertRole,
    public_key: PublicKey,
}

impl Csr {
    /// Creates a request and signs it with `key`.
    ///
    /// # Errors
    /// Returns an error if the email address is invalid, or `key` is in an HSM that fails to sign.
    pub fn create(
        name: &X500Name,
        email: Option<&str>,
        role: CertRole,
        key: &SigningKey,
    ) -> Result<Self, IssueError> {
        let attribute = |oid, tag, value: &[u8]| Attribute {
            oid,
            values: der::element(der::SET, &der::element(tag, value)),
        };
        let mut attributes = vec![attribute(ROLE_OID_NUMBERS, der::INTEGER, &[role.number()])];
        if let Some(email) = email {
            attributes.push(attribute(EMAIL_OID_NUMBERS, der::IA5_STRING, email.as_bytes()));
        }
        let params = profile(name, Some(role), path_length(Some(role)));
        let request =
            sign_with(name, key, |key| params.serialize_request_with_attributes(key, attributes))?;
        Self::parse(request.der()).map_err(|error| build_error(name, &error))
    }

    /// Parses a request and verifies its signature.
    ///
    /// # Errors
    /// Returns an error that names the invalid part of the request.
    pub fn parse(der_or_pem: &[u8]) -> Result<Self, CsrError> {
        if der_or_pem.len() > MAX_CSR_BYTES {
            return Err(CsrError::TooLarge);
        }
        let der = pem::to_der(der_or_pem, PEM_LABEL).ok_or(CsrError::Malformed)?;
        let signed = Signed::read(&der).ok_or(CsrError::Malformed)?;
        let fields = Fields::read(signed.body.content).ok_or(CsrError::Malformed)?;
        let name = X500Name::from_der(fields.subject)?;
        let public_key = PublicKey::from_spki_der(fields.spki)?;
        if !signed.is_signed_by(fields.spki) {
            return Err(CsrError::BadSignature);
        }
        let role = match fields.roles[..] {
            [] => CertRole::NodeCa,
            [role] => read_role(role).ok_or(CsrError::Role)?,
            _ => return Err(CsrError::Role),
        };
        let email = fields.email;
        if email.len() > MAX_EMAIL_BYTES || !email.iter().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(CsrError::Email);
        }
        let email = (!email.is_empty()).then(|| String::from_utf8_lossy(email).into_owned());
        Ok(Self { der, name, email, role, public_key })
    }

    /// Returns the requested legal name.
    #[must_use]
    pub fn name(&self) -> &X500Name {
        &self.name
    }

    /// Returns the applicant's contact address, in printable ASCII.
    #[must_use]
    pub fn email(&self) -> Option<&str> {
        self.email.as_deref()
    }

    /// Returns the requested role. As in Corda, the default is [`CertRole::NodeCa`].
    #[must_use]
    pub fn role(&self) -> CertRole {
        self.role
    }

    /// Returns the key to be certified.
    #[must_use]
    pub fn public_key(&self) -> &PublicKey {
        &self.public_key
    }

    /// Returns the request as it is sent to a doorman.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the request as it is written to a file.
    #[must_use]
    pub fn to_pem(&self) -> String {
        pem::encode(PEM_LABEL, &self.der)
    }
}

/// The undecoded fields of a `CertificationRequestInfo`. `x509-parser` is not used, because it does
/// not expose the values of the email and role attributes.
struct Fields<'a> {
    subject: &'a [u8],
    spki: &'a [u8],
    email: &'a [u8],
    /// The roles in attributes and in requested extensions, without consecutive duplicates.
    roles: Vec<&'a [u8]>,
}

impl<'a> Fields<'a> {
    fn read(content: &'a [u8]) -> Option<Self> {
        let mut info = Reader::new(content);
        let version = info.integer()?;
        let subject = info.element()?.raw;
        let spki = info.element()?.raw;
        let mut email = &[][..];
        let mut roles = Vec::new();
        let mut attributes = Reader::new(info.expect(explicit(0))?);
        while !attributes.is_empty() {
            let mut attribute = Reader::new(attributes.expect(der::SEQUENCE)?);
            let oid = attribute.expect(der::OBJECT_IDENTIFIER)?;
            let values = attribute.expect(der::SET)?;
            match oid {
                OID_EMAIL => email = Reader::new(values).element()?.content,
                OID_ROLE => roles.push(values),
                OID_EXTENSIONS => {
                    let mut extensions = Reader::new(Reader::new(values).expect(der::SEQUENCE)?);
                    while !extensions.is_empty() {
                        let (oid, _, value) = read_extension(&mut extensions)?;
                        roles.extend((oid == OID_ROLE).then_some(value));
                    }
                }
                _ => {}
            }
        }
        roles.dedup();
        (version == [0] && info.is_empty()).then_some(Self { subject, spki, email, roles })
    }
}
