//! MSP identities, and the matching of identities against policy principals.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::digest;
use prost::Message as _;
use quorate_identity::UnixTime;
use quorate_identity::x509::{Certificate, KeyKind, X509Error};

use super::cache::{VALIDATED, Validated, ValidationCache};
use super::definition::check_key_type;
use super::validation::{CertValidation, ChainError, Sanitised};
use super::{GO_PROTO_MALFORMED, IdentityError, Msp, MspVersion};
use crate::proto::common::msp_identity_anonymity::MspIdentityAnonymityType;
use crate::proto::common::msp_principal::Classification;
use crate::proto::common::msp_role::MspRoleType;
use crate::proto::common::{
    CombinedPrincipal, MspIdentityAnonymity, MspPrincipal, MspRole, OrganizationUnit,
};
use crate::proto::msp::SerializedIdentity;

/// The maximum nesting depth of combined principals. Fabric has no limit, but one is needed to
/// prevent stack overflow.
const MAX_PRINCIPAL_DEPTH: usize = 32;

/// A certificate combined with the MSP that it claims to belong to.
pub struct Identity {
    msp: Arc<Msp>,
    /// The certificate, with its signature normalised to low-S form.
    certificate: Certificate,
    id: String,
    validated: Arc<Validated>,
}

impl Msp {
    /// Creates an identity of this MSP from a PEM certificate. The identity may be invalid: see
    /// [`Identity::validate`]. The process verifies a member's certificate chain only once for each
    /// definition of its MSP.
    ///
    /// # Errors
    /// Returns [`IdentityError::Malformed`] if the input contains no certificate, the key type is
    /// unsupported, or the issuer cannot be found. Fabric also looks up the issuer at this stage.
    pub fn identity(self: &Arc<Self>, pem: &[u8]) -> Result<Identity, IdentityError> {
        let malformed = IdentityError::Malformed;
        if self.is_idemix() {
            return Err(malformed(format!(
                "the identities of MSP {} are anonymous credentials (idemix), which this orderer \
                 does not verify",
                self.id
            )));
        }
        let certificate = Certificate::from_pem(pem).map_err(|error| {
            malformed(match error {
                X509Error::NoPem => "could not decode the PEM structure".to_owned(),
                error => format!("parseCertificate failed: {error}"),
            })
        })?;
        check_key_type(&certificate).map_err(|error| {
            malformed(format!("failed to import certificate's public key: {error}"))
        })?;
        let no_chain = |error: ChainError| malformed(error.to_string());
        let (certificate, validated) = self.validate_once(certificate).map_err(no_chain)?;
        let id = self.hash_chain(std::slice::from_ref(&certificate)).map_err(no_chain)?;
        Ok(Identity { msp: self.clone(), certificate, id: hex::encode(id), validated })
    }

    /// Returns the low-S form of a certificate and its validation, from the cache if possible.
    fn validate_once(
        &self,
        certificate: Certificate,
    ) -> Result<(Certificate, Arc<Validated>), ChainError> {
        let key = ValidationCache::key(self, &certificate);
        if let Some(validated) = VALIDATED.get(&key) {
            let low_s = match &validated.low_s_signature {
                Some(signature) => {
                    certificate.with_signature(signature).map_err(ChainError::LowS)?
                }
                None => certificate,
            };
            return Ok((low_s, validated));
        }
        let Sanitised { certificate: low_s, chain } = self.sanitise(&certificate)?;
        let validated = Arc::new(Validated {
            low_s_signature: (low_s != certificate).then(|| low_s.signature().to_vec()),
            validation: self.validate_certificate(&low_s, chain),
        });
        VALIDATED.insert(key, &validated);
        Ok((low_s, validated))
    }
}

impl Identity {
    /// Returns the ID of the identity's MSP.
    #[must_use]
    pub fn msp_id(&self) -> &str {
        self.msp.id()
    }

    /// Returns the identifier of the identity within its MSP: the hash of its certificate, in
    /// lower-case hexadecimal.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the identity's certificate, with the issuer's signature normalised to low-S form.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the last second at which the identity's certificate is valid.
    #[must_use]
    pub fn expires_at(&self) -> UnixTime {
        self.certificate.not_after()
    }

    /// Returns the earliest expiry among the CAs in the identity's chain, if it has a chain.
    #[must_use]
    pub fn ca_expires_at(&self) -> Option<UnixTime> {
        let chain = self.msp.unique_chain(&self.certificate).ok()?;
        chain.iter().skip(1).map(Certificate::not_after).min()
    }

    /// Encodes the identity as a `SerializedIdentity`, as Fabric does.
    #[must_use]
    pub fn serialized(&self) -> Vec<u8> {
        SerializedIdentity {
            mspid: self.msp_id().to_owned(),
            id_bytes: self.certificate.to_pem().into_bytes(),
        }
        .encode_to_vec()
    }

    /// Checks that the MSP accepts the identity's certificate chain, revocation status and
    /// organisational units. Does not check expiry.
    ///
    /// # Errors
    /// Returns [`IdentityError::Rejected`] if the MSP does not accept the identity.
    pub fn validate(&self) -> Result<(), IdentityError> {
        self.validation().result.clone()
    }

    fn validation(&self) -> &CertValidation {
        &self.validated.validation
    }

    /// Verifies a DER-encoded low-S signature over the hash of `message`. The hash is SHA-256
    /// unless the MSP configures another hash family. An Ed25519 key signs `message` itself.
    ///
    /// # Errors
    /// Returns [`IdentityError::Signature`] if the signature was not made by this identity.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> Result<(), IdentityError> {
        let key = self.certificate.public_key();
        let verified = match self.msp.signature_hash.as_str() {
            _ if key.kind() == KeyKind::Ed25519 => key.verify(message, signature),
            "SHA2" => key.verify(message, signature),
            "SHA3" => {
                let hash = digest::digest(&digest::SHA3_256, message);
                let hash = hash.as_ref().try_into();
                key.verify_hash(hash.expect("a SHA3-256 digest has 32 bytes"), signature)
            }
            other => {
                return Err(IdentityError::Signature(format!(
                    "failed getting hash function options: hash family not recognized [{other}]"
                )));
            }
        };
        verified.map_err(|error| {
            IdentityError::Signature(match error {
                X509Error::SignatureMismatch(_) => "The signature is invalid".to_owned(),
                error => format!("could not determine the validity of the signature: {error}"),
            })
        })
    }

    /// Checks that the identity is valid and satisfies a policy principal.
    ///
    /// # Errors
    /// Returns [`IdentityError::Rejected`] if the identity does not satisfy the principal.
    pub fn satisfies(&self, principal: &MspPrincipal) -> Result<(), IdentityError> {
        self.check_principal(&Principal::read(principal))
            .map_err(|mismatch| IdentityError::Rejected(mismatch.to_string()))
    }

    /// Returns whether the identity satisfies an already parsed policy principal, like
    /// [`Identity::satisfies`].
    pub(crate) fn matches(&self, principal: &Principal) -> bool {
        self.check_principal(principal).is_ok()
    }

    fn check_principal<'a>(
        &'a self,
        principal: &'a Principal,
    ) -> Result<(), PrincipalMismatch<'a>> {
        match principal {
            Principal::Role { msp_id, role } => {
                self.check_msp(msp_id)?;
                self.check_role(*role)
            }
            Principal::Unit { msp_id, name, certifiers } => {
                self.check_msp(msp_id)?;
                let validation = self.require_valid()?;
                let matches = validation.certifiers.as_deref() == Some(certifiers)
                    && self.certificate.units().contains(name);
                matches.then_some(()).ok_or(PrincipalMismatch::OtherIdentity)
            }
            Principal::Identity(serialized) => self.check_identity(serialized),
            Principal::Anonymity(_) if self.msp.version() < MspVersion::V1_3 => {
                Err(PrincipalMismatch::Classification(Classification::Anonymity))
            }
            Principal::Combined(_) if self.msp.version() < MspVersion::V1_3 => {
                Err(PrincipalMismatch::Classification(Classification::Combined))
            }
            Principal::Anonymity(expected) => match MspIdentityAnonymityType::try_from(*expected) {
                Ok(MspIdentityAnonymityType::Nominal) => Ok(()),
                Ok(MspIdentityAnonymityType::Anonymous) => Err(PrincipalMismatch::NotAnonymous),
                Err(_) => Err(PrincipalMismatch::Anonymity(*expected)),
            },
            Principal::Combined(principals) => {
                principals.iter().try_for_each(|principal| self.check_principal(principal))
            }
            Principal::Unreadable(reason) => Err(PrincipalMismatch::Unreadable(reason)),
        }
    }

    fn check_role(&self, number: i32) -> Result<(), PrincipalMismatch<'_>> {
        let has_admin_and_orderer_units =
            self.msp.version() >= MspVersion::V1_4_3 && self.msp.node_units.enforced;
        let role = MspRoleType::try_from(number).map_err(|_| PrincipalMismatch::Role(number))?;
        match role {
            MspRoleType::Member => self.require_valid().map(|_| ()),
            // Explicitly listed admins are not validated again, because they were validated with
            // the MSP definition.
            MspRoleType::Admin if self.msp.admins.contains(&self.certificate) => Ok(()),
            MspRoleType::Admin if !has_admin_and_orderer_units => {
                Err(PrincipalMismatch::NotListedAdmin)
            }
            MspRoleType::Orderer if !has_admin_and_orderer_units => {
                Err(PrincipalMismatch::Role(number))
            }
            MspRoleType::Client | MspRoleType::Peer | MspRoleType::Admin | MspRoleType::Orderer => {
                let validation = self.validation();
                if let Err(reason) = &validation.result {
                    return Err(PrincipalMismatch::InvalidInMsp(self.msp_id(), reason));
                }
                if self.msp.has_role(&self.certificate, validation, role) {
                    Ok(())
                } else {
                    Err(PrincipalMismatch::NotInRole(self, role))
                }
            }
        }
    }

    fn check_identity(&self, serialized: &[u8]) -> Result<(), PrincipalMismatch<'_>> {
        let unreadable = PrincipalMismatch::NotACertificate;
        let expected = SerializedIdentity::decode(serialized).map_err(|_| {
            unreadable(format!("could not deserialize a SerializedIdentity: {GO_PROTO_MALFORMED}"))
        })?;
        if expected.mspid != self.msp_id() {
            return Err(unreadable(format!(
                "expected MSP ID {}, received {}",
                self.msp_id(),
                expected.mspid
            )));
        }
        let expected = self.msp.identity(&expected.id_bytes);
        let expected = expected.map_err(|error| unreadable(error.to_string()))?;
        if expected.certificate != self.certificate {
            return Err(PrincipalMismatch::OtherIdentity);
        }
        self.require_valid().map(|_| ())
    }

    fn check_msp<'a>(&'a self, expected: &'a str) -> Result<(), PrincipalMismatch<'a>> {
        let actual = self.msp_id();
        if expected != actual {
            return Err(PrincipalMismatch::OtherMsp { expected, actual });
        }
        Ok(())
    }

    fn require_valid(&self) -> Result<&CertValidation, PrincipalMismatch<'_>> {
        let validation = self.validation();
        match &validation.result {
            Ok(()) => Ok(validation),
            Err(reason) => Err(PrincipalMismatch::Invalid(reason)),
        }
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.certificate.subject();
        write!(f, "Identity({}, {subject})", self.msp_id())
    }
}

/// The reason why an identity does not satisfy a principal. The message is formatted lazily,
/// because most policy evaluations never display it.
#[derive(Debug, thiserror::Error)]
enum PrincipalMismatch<'a> {
    #[error("the identity is a member of a different MSP (expected {expected}, got {actual})")]
    OtherMsp { expected: &'a str, actual: &'a str },
    #[error("The identities do not match")]
    OtherIdentity,
    #[error("{0}")]
    Invalid(&'a IdentityError),
    #[error("The identity is not valid under this MSP [{0}]: {1}")]
    InvalidInMsp(&'a str, &'a IdentityError),
    #[error("{}", missing_role_text(.0, *.1))]
    NotInRole(&'a Identity, MspRoleType),
    #[error("This identity is not an admin")]
    NotListedAdmin,
    #[error("Principal is anonymous, but X.509 MSP does not support anonymous identities")]
    NotAnonymous,
    #[error("invalid MSP role type {0}")]
    Role(i32),
    #[error("invalid principal type {}", i32::from(*.0))]
    Classification(Classification),
    #[error("Unknown principal anonymity type: {0}")]
    Anonymity(i32),
    #[error("{0}")]
    Unreadable(&'a PrincipalError),
    #[error("invalid identity principal, not a certificate: {0}")]
    NotACertificate(String),
}

fn missing_role_text(identity: &Identity, role: MspRoleType) -> String {
    let kind = match role {
        MspRoleType::Admin => "an admin".to_owned(),
        role => format!("a [{}]", role.as_str_name()),
    };
    let msp = &identity.msp;
    let text = format!("The identity is not {kind} under this MSP [{}]", msp.id());
    match msp.check_role(&identity.certificate, identity.validation(), role) {
        Ok(()) => text,
        Err(reason) => format!("{text}: {reason}"),
    }
}

/// A parsed policy principal. No identity satisfies a principal that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Principal {
    Role { msp_id: String, role: i32 },
    Unit { msp_id: String, name: String, certifiers: Vec<u8> },
    Identity(Vec<u8>),
    Anonymity(i32),
    Combined(Vec<Principal>),
    Unreadable(PrincipalError),
}

/// The reason why a principal cannot be decoded. The messages match Fabric's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PrincipalError {
    #[error("could not unmarshal {0} from principal: {GO_PROTO_MALFORMED}")]
    Malformed(&'static str),
    #[error("combined principals are nested more than {MAX_PRINCIPAL_DEPTH} levels deep")]
    TooDeep,
    #[error("No principals in CombinedPrincipal")]
    EmptyCombination,
    #[error("invalid principal type {0}")]
    UnknownType(i32),
}

/// Formats the principal in policy syntax where possible, such as `OrdererMSP.admin`.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Role { msp_id, role } => match MspRoleType::try_from(*role) {
                Ok(role) => write!(f, "{msp_id}.{}", role.as_str_name().to_lowercase()),
                Err(_) => write!(f, "{msp_id} with unknown role {role}"),
            },
            Self::Unit { msp_id, name, .. } => write!(f, "a member of OU {name} of {msp_id}"),
            Self::Identity(serialized) => match SerializedIdentity::decode(&serialized[..]) {
                Ok(identity) => match Certificate::from_pem(&identity.id_bytes) {
                    Ok(certificate) => write!(f, "{}: {}", identity.mspid, certificate.subject()),
                    Err(_) => write!(f, "a specific identity of {}", identity.mspid),
                },
                Err(_) => f.write_str("an identity that cannot be decoded"),
            },
            Self::Anonymity(_) => f.write_str("any non-anonymous identity"),
            Self::Combined(principals) => {
                for (index, principal) in principals.iter().enumerate() {
                    let separator = if index == 0 { "" } else { " and also " };
                    write!(f, "{separator}{principal}")?;
                }
                Ok(())
            }
            Self::Unreadable(reason) => write!(f, "an invalid principal ({reason})"),
        }
    }
}

impl Principal {
    pub(crate) fn read(principal: &MspPrincipal) -> Self {
        Self::read_nested(principal, 0).unwrap_or_else(Self::Unreadable)
    }

    fn read_nested(principal: &MspPrincipal, depth: usize) -> Result<Self, PrincipalError> {
        let bytes = principal.principal.as_slice();
        let malformed = PrincipalError::Malformed;
        let number = principal.principal_classification;
        Ok(match Classification::try_from(number) {
            Ok(Classification::Role) => {
                let role = MspRole::decode(bytes).map_err(|_| malformed("MSPRole"))?;
                Self::Role { msp_id: role.msp_identifier, role: role.role }
            }
            Ok(Classification::OrganizationUnit) => {
                let unit =
                    OrganizationUnit::decode(bytes).map_err(|_| malformed("OrganizationUnit"))?;
                Self::Unit {
                    msp_id: unit.msp_identifier,
                    name: unit.organizational_unit_identifier,
                    certifiers: unit.certifiers_identifier,
                }
            }
            Ok(Classification::Identity) => Self::Identity(bytes.to_vec()),
            Ok(Classification::Anonymity) => {
                let anonymity = MspIdentityAnonymity::decode(bytes)
                    .map_err(|_| malformed("MSPIdentityAnonymity"))?;
                Self::Anonymity(anonymity.anonymity_type)
            }
            Ok(Classification::Combined) => {
                if depth == MAX_PRINCIPAL_DEPTH {
                    return Err(PrincipalError::TooDeep);
                }
                let combined =
                    CombinedPrincipal::decode(bytes).map_err(|_| malformed("CombinedPrincipal"))?;
                if combined.principals.is_empty() {
                    return Err(PrincipalError::EmptyCombination);
                }
                let nested = combined.principals.iter();
                let nested = nested.map(|principal| Self::read_nested(principal, depth + 1));
                Self::Combined(nested.collect::<Result<_, _>>()?)
            }
            Err(_) => return Err(PrincipalError::UnknownType(number)),
        })
    }
}
