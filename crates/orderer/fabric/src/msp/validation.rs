//! Validates a certificate against an MSP: its chain, its revocation status and its organisational
//! units.

use std::fmt::Display;
use std::time::Duration;

use aws_lc_rs::digest;
use quorate_identity::x509::{
    Certificate, ChainOptions, ExtendedUsage, KeyKind, Pool, X509Error, build_chains,
    has_name_constraints_without_san,
};

use super::provider::Msp;
use super::{IdentityError, MspVersion, go_bytes};
use crate::proto::common::msp_role::MspRoleType;

/// The reason why a certificate has no acceptable chain in an MSP. The messages match Fabric's.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChainError {
    #[error(
        "An X509 certificate with Basic Constraint: Certificate Authority equals true cannot be \
         used as an identity"
    )]
    CaAsIdentity,
    #[error("the supplied identity is not valid: {0}")]
    Untrusted(#[source] X509Error),
    #[error("this MSP only supports a single validation chain, got {0}")]
    SeveralChains(usize),
    #[error("failed getting validation chain: {0}")]
    NoValidationChain(#[source] Box<ChainError>),
    #[error("could not obtain certification chain: {0}")]
    NoCertificationChain(#[source] Box<ChainError>),
    #[error("expected a chain of length at least 2, got {0}")]
    TooShort(usize),
    #[error(
        "invalid validation chain. Parent certificate should be a leaf of the certification tree \
         [{}]",
        go_bytes(.0.der())
    )]
    IssuerHasSubordinates(Certificate),
    #[error(
        "failed to traverse certificate verification chain for leaf or intermediate certificate, \
         with subject {}",
        .0.subject()
    )]
    NoIssuer(Certificate),
    #[error(transparent)]
    LowS(X509Error),
    #[error(
        "could not obtain Subject Key Identifier for signer cert: subjectKeyIdentifier not found \
         in certificate"
    )]
    IssuerWithoutKeyId,
    #[error(
        "could not obtain Authority Key Identifier for crl: authorityKeyIdentifier not found in \
         certificate"
    )]
    CrlWithoutKeyId,
    #[error("The certificate has been revoked")]
    Revoked,
    #[error("failed getting hash function options: hash function not recognized [{0}]")]
    UnknownHash(String),
}

/// The reason why the OUs of a certificate are not acceptable. The messages match Fabric's.
#[derive(Debug, thiserror::Error)]
pub(super) enum OuError {
    #[error("certifiersIdentifier does not match: {units}, MSP: [{msp_id}]")]
    WrongCertifiers { units: String, msp_id: String },
    #[error(
        "the identity must be {roles} identity to be valid, not a combination of them. \
         OUs: {units}, MSP: [{msp_id}]"
    )]
    NotExactlyOneRole { roles: &'static str, units: String, msp_id: String },
    #[error("the identity certificate does not contain an Organizational Unit (OU)")]
    Missing,
    #[error("none of the identity's organizational units {units} are in MSP {msp_id}")]
    NotListed { units: String, msp_id: String },
    #[error("NodeOUs not activated. Cannot tell apart identities.")]
    NodeOusDisabled,
    #[error(
        "cannot test for classification, node ou for type [{role}], not defined, msp: [{msp_id}]"
    )]
    RoleUndefined { role: &'static str, msp_id: String },
    #[error("The identity does not contain OU [{role}], MSP: [{msp_id}]")]
    NotInRole { role: &'static str, msp_id: String },
}

/// The result of validating a certificate against an MSP. It does not depend on the time, so it can
/// be cached.
pub(super) struct CertValidation {
    pub(super) result: Result<(), IdentityError>,
    /// The hash of the CA chain that issued the certificate, or `None` if there is no valid chain.
    pub(super) certifiers: Option<Vec<u8>>,
}

/// The result of [`Msp::sanitise`].
pub(super) struct Sanitised {
    /// The certificate in low-S form.
    pub(super) certificate: Certificate,
    /// Its only chain to a root, if sanitising has needed it.
    pub(super) chain: Option<Vec<Certificate>>,
}

impl Msp {
    /// Validates a certificate, which must be in low-S form, against this MSP. `known_chain` is the
    /// one from [`Msp::sanitise`], whose signatures are not verified again.
    pub(super) fn validate_certificate(
        &self,
        certificate: &Certificate,
        known_chain: Option<Vec<Certificate>>,
    ) -> CertValidation {
        let rejected =
            |what: &str, error: &dyn Display| IdentityError::Rejected(format!("{what}: {error}"));
        let chain = match self.member_chain(certificate, known_chain) {
            Ok(chain) => chain,
            Err(error) => {
                return CertValidation {
                    result: Err(rejected("could not obtain certification chain", &error)),
                    certifiers: None,
                };
            }
        };
        let certifiers = self.hash_chain(&chain[1..]).ok();
        let unsupported = match certificate.public_key().kind() {
            KeyKind::Ed25519 if self.version < MspVersion::V3_0 => Some("Ed25519 is not supported"),
            // Fabric 2.5 lets an MSP list an administrator with an RSA key, who can never sign.
            KeyKind::Rsa if self.version >= MspVersion::V3_0 => Some("RSA is not supported"),
            _ => None,
        };
        if let Some(reason) = unsupported {
            let what = "could not validate identity's public key algorithm";
            let result = Err(rejected(what, &reason));
            return CertValidation { result, certifiers };
        }
        let result = match self.check_revocation(certificate, &chain) {
            Err(error) => {
                Err(rejected("could not validate identity against certification chain", &error))
            }
            Ok(()) => self
                .check_units(certificate, certifiers.as_deref())
                .map_err(|error| rejected("could not validate identity's OUs", &error)),
        };
        CertValidation { result, certifiers }
    }

    fn member_chain(
        &self,
        certificate: &Certificate,
        known_chain: Option<Vec<Certificate>>,
    ) -> Result<Vec<Certificate>, ChainError> {
        if certificate.is_ca() {
            return Err(ChainError::CaAsIdentity);
        }
        self.validation_chain(certificate, known_chain, 1)
    }

    /// Returns the only chain from a certificate to a root of this MSP. Fails unless the chain has
    /// at least two certificates and the CA at its index `parent` has no subordinate CAs.
    pub(super) fn validation_chain(
        &self,
        certificate: &Certificate,
        known_chain: Option<Vec<Certificate>>,
        parent: usize,
    ) -> Result<Vec<Certificate>, ChainError> {
        let chain = known_chain
            .map_or_else(|| self.unique_chain(certificate), Ok)
            .map_err(|error| ChainError::NoValidationChain(Box::new(error)))?;
        if chain.len() < 2 {
            return Err(ChainError::TooShort(chain.len()));
        }
        if self.internal_nodes.contains(chain[parent].der()) {
            return Err(ChainError::IssuerHasSubordinates(certificate.clone()));
        }
        Ok(chain)
    }

    /// Checks that a CA has exactly one chain to a root in the given certificate pools and is not
    /// revoked.
    pub(super) fn check_ca_chain(
        &self,
        ca: &Certificate,
        roots: &Pool,
        intermediates: &Pool,
    ) -> Result<(), ChainError> {
        let chain = unique_chain(ca, roots, intermediates)
            .map_err(|error| ChainError::NoCertificationChain(Box::new(error)))?;
        self.check_revocation(ca, &chain)
    }

    pub(super) fn unique_chain(
        &self,
        certificate: &Certificate,
    ) -> Result<Vec<Certificate>, ChainError> {
        unique_chain(certificate, &self.roots, &self.intermediates)
    }

    /// Returns the certificate with its ECDSA signature normalised to low-S form. Otherwise the two
    /// forms of one certificate would count as two identities.
    pub(super) fn sanitise(&self, certificate: &Certificate) -> Result<Sanitised, ChainError> {
        if !certificate.signature_algorithm().is_ecdsa() {
            return Ok(Sanitised { certificate: certificate.clone(), chain: None });
        }
        if certificate.is_ca() && certificate.verify_signed_by(certificate).is_ok() {
            let low_s = to_low_s(certificate, certificate)?;
            let self_pool: Pool = std::iter::once(low_s.clone()).collect();
            unique_chain(&low_s, &self_pool, &self.intermediates)?;
            return Ok(Sanitised { certificate: low_s, chain: None });
        }
        let mut chain = self.unique_chain(certificate)?;
        let Some(parent) = chain.get(1) else {
            return Err(ChainError::NoIssuer(certificate.clone()));
        };
        chain[0] = to_low_s(certificate, parent)?;
        Ok(Sanitised { certificate: chain[0].clone(), chain: Some(chain) })
    }

    fn check_revocation(
        &self,
        certificate: &Certificate,
        chain: &[Certificate],
    ) -> Result<(), ChainError> {
        let Some(issuer) = chain.get(1) else {
            return Ok(());
        };
        let key_id = issuer.subject_key_id();
        let key_id = key_id.ok_or(ChainError::IssuerWithoutKeyId)?;
        for list in &self.revocation_lists {
            let list_key_id = list.authority_key_id().ok_or(ChainError::CrlWithoutKeyId)?;
            // A CRL only applies if the certificate's issuer signed it.
            if list_key_id == key_id
                && list.contains(certificate)
                && list.verify_signed_by(issuer).is_ok()
            {
                return Err(ChainError::Revoked);
            }
        }
        Ok(())
    }

    fn check_units(
        &self,
        certificate: &Certificate,
        certifiers: Option<&[u8]>,
    ) -> Result<(), OuError> {
        // The OUs of a certificate are ignored if its certifiers identifier is unknown.
        let names = certifiers.map_or(&[][..], |_| certificate.units());
        let certifiers = certifiers.unwrap_or_default();
        self.check_listed_units(names, certifiers)?;
        if !self.node_units.enforced {
            return Ok(());
        }
        let mut found = 0;
        for name in names {
            let Some(unit) = self.node_units.all().find(|unit| unit.name == *name) else {
                continue;
            };
            if !unit.certifiers.is_empty() && unit.certifiers != certifiers {
                return Err(OuError::WrongCertifiers {
                    units: units_text(names, certifiers),
                    msp_id: self.id.clone(),
                });
            }
            found += 1;
        }
        if found != 1 {
            let roles = if self.version < MspVersion::V1_4_3 {
                "a client or a peer"
            } else {
                "a client, a peer, an orderer or an admin"
            };
            return Err(OuError::NotExactlyOneRole {
                roles,
                units: units_text(names, certifiers),
                msp_id: self.id.clone(),
            });
        }
        Ok(())
    }

    fn check_listed_units(&self, names: &[String], certifiers: &[u8]) -> Result<(), OuError> {
        let listed = |name: &String| {
            self.units
                .get(name)
                .is_some_and(|known| known.iter().any(|candidate| candidate == certifiers))
        };
        if self.units.is_empty() || names.iter().any(listed) {
            return Ok(());
        }
        Err(if names.is_empty() {
            OuError::Missing
        } else {
            OuError::NotListed { units: units_text(names, certifiers), msp_id: self.id.clone() }
        })
    }

    /// Checks that a certificate has the organisational unit that the MSP assigns to `role`. The
    /// caller must check that the certificate is valid.
    pub(super) fn check_role(
        &self,
        certificate: &Certificate,
        validation: &CertValidation,
        role: MspRoleType,
    ) -> Result<(), OuError> {
        if !self.node_units.enforced {
            return Err(OuError::NodeOusDisabled);
        }
        let Some(unit) = self.node_units.for_role(role) else {
            return Err(OuError::RoleUndefined {
                role: role.as_str_name(),
                msp_id: self.id.clone(),
            });
        };
        if validation.certifiers.is_some() && certificate.units().contains(&unit.name) {
            return Ok(());
        }
        Err(OuError::NotInRole { role: role.as_str_name(), msp_id: self.id.clone() })
    }

    /// Like [`Msp::check_role`], but returns a boolean and does not build an error message.
    pub(super) fn has_role(
        &self,
        certificate: &Certificate,
        validation: &CertValidation,
        role: MspRoleType,
    ) -> bool {
        self.node_units.enforced
            && validation.certifiers.is_some()
            && self
                .node_units
                .for_role(role)
                .is_some_and(|unit| certificate.units().contains(&unit.name))
    }

    pub(super) fn hash_chain(&self, chain: &[Certificate]) -> Result<Vec<u8>, ChainError> {
        let algorithm = match self.identifier_hash.as_str() {
            "SHA256" => &digest::SHA256,
            "SHA384" => &digest::SHA384,
            "SHA3_256" => &digest::SHA3_256,
            "SHA3_384" => &digest::SHA3_384,
            other => return Err(ChainError::UnknownHash(other.to_owned())),
        };
        let mut context = digest::Context::new(algorithm);
        for certificate in chain {
            context.update(certificate.der());
        }
        Ok(context.finish().as_ref().to_vec())
    }
}

/// Returns the only chain from a certificate to a root, validated at the start of the certificate's
/// own validity. Fails if there are several chains.
fn unique_chain(
    certificate: &Certificate,
    roots: &Pool,
    intermediates: &Pool,
) -> Result<Vec<Certificate>, ChainError> {
    let options = ChainOptions {
        roots,
        intermediates,
        at: certificate.not_before().plus_seconds(1),
        grace: Duration::ZERO,
        usage: ExtendedUsage::Server,
    };
    let mut found = build_chains(certificate, &options).map_err(ChainError::Untrusted)?;
    match (found.pop(), found.len()) {
        (Some(chain), 0) if has_name_constraints_without_san(&chain) => {
            Err(ChainError::Untrusted(X509Error::NameConstraintsWithoutNames))
        }
        (Some(chain), 0) => Ok(chain),
        (_, others) => Err(ChainError::SeveralChains(others + 1)),
    }
}

fn to_low_s(certificate: &Certificate, parent: &Certificate) -> Result<Certificate, ChainError> {
    let low_s = parent.public_key().to_low_s(certificate.signature());
    let Some(signature) = low_s.map_err(ChainError::LowS)? else {
        return Ok(certificate.clone());
    };
    let normalised = certificate.with_signature(&signature);
    normalised.map_err(ChainError::LowS)
}

/// Formats organisational units as Fabric does, each followed by the start of the issuing CA
/// chain's hash.
fn units_text(names: &[String], certifiers: &[u8]) -> String {
    let short = hex::encode_upper(certifiers.get(..8).unwrap_or(certifiers));
    let units = names.iter().map(|name| format!("{name}({short})"));
    format!("[{}]", units.collect::<Vec<_>>().join(" "))
}
