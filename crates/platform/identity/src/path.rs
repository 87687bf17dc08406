//! Validates certificate paths, which is how a legal name becomes trusted.
//!
//! The rules are those of RFC 5280 (signatures, validity, basic constraints, path length, key usage
//! and name constraints) plus Corda's role hierarchy: root, doorman, node CA, and below the node CA
//! a legal identity and a TLS certificate. The caller always states the expected role, so that a
//! stolen TLS key cannot sign transactions. CAs without a role are allowed only between the root
//! and the doorman or network map signer. A node CA certifies only its own name.
//!
//! All functions are pure and take the current time as an argument. [`crate::trust`] adds
//! revocation.

#![cfg(not(target_family = "wasm"))]

use crate::certificate::{CertRole, Certificate, CertificateName, SerialNumber, UnixTime};
use crate::name::X500Name;

/// The reason why a certificate path is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PathError {
    /// The certificate path contains only the root certificate, and no leaf to validate.
    #[error("the certificate path contains only the root certificate")]
    Empty,
    /// The path does not lead to the trusted root.
    #[error(
        "the certificate path of {subject} leads to {issuer}, not to this network's root \
         {root}; both sides must use certificates of the same network"
    )]
    UntrustedRoot {
        /// The subject of the leaf certificate.
        subject: CertificateName,
        /// The issuer of the last certificate in the path.
        issuer: CertificateName,
        /// The subject of the first trusted root.
        root: CertificateName,
    },
    /// A certificate's issuer is not the subject of the next certificate in the path.
    #[error(
        "the certificate of {subject} names {issuer} as its issuer, but the next certificate \
         in the path belongs to {next}"
    )]
    BrokenChain {
        /// The subject of the certificate whose issuer is not next in the path.
        subject: CertificateName,
        /// The issuer that the certificate names.
        issuer: CertificateName,
        /// The subject of the next certificate in the path.
        next: CertificateName,
    },
    /// A certificate's signature was not made with its issuer's key.
    #[error("the certificate of {subject} was not signed by the key of {issuer}")]
    BadSignature {
        /// The subject of the certificate whose signature is invalid.
        subject: CertificateName,
        /// The issuer that the certificate names.
        issuer: CertificateName,
    },
    /// A certificate in the path is not valid yet.
    #[error(
        "the certificate of {subject} is not valid before {not_before}, but the current time \
         is {now}; check the clocks"
    )]
    NotYetValid {
        /// The subject of the certificate that is not valid yet.
        subject: CertificateName,
        /// The start of the certificate's validity period.
        not_before: UnixTime,
        /// The time at which the certificate path was validated.
        now: UnixTime,
    },
    /// A certificate in the path has expired.
    #[error(
        "the certificate of {subject} expired at {not_after}, and the current time is {now}; \
         renew the certificate"
    )]
    Expired {
        /// The subject of the certificate that has expired.
        subject: CertificateName,
        /// The end of the certificate's validity period.
        not_after: UnixTime,
        /// The time at which the certificate path was validated.
        now: UnixTime,
    },
    /// A certificate was issued by a certificate that is not a CA.
    #[error("the certificate of {subject} was issued by {issuer}, which is not a CA")]
    NotACa {
        /// The name of the issuer that is not a CA.
        issuer: CertificateName,
        /// The subject of the issued certificate.
        subject: CertificateName,
    },
    /// The path violates the path length constraint of a CA.
    #[error("{issuer} allows {allowed} subordinate CAs, but the path has {found}")]
    TooLong {
        /// The name of the CA that has the path length constraint.
        issuer: CertificateName,
        /// The number of subordinate CAs that the constraint allows.
        allowed: u32,
        /// The number of subordinate CAs in the path.
        found: usize,
    },
    /// A certificate's subject violates the name constraints of a CA in the path.
    #[error("the name constraints of {issuer} do not permit the name {subject}")]
    NameNotPermitted {
        /// The name of the CA that has the name constraints.
        issuer: CertificateName,
        /// The subject name that is not permitted.
        subject: CertificateName,
    },
    /// A certificate has a Corda role that a CA with its issuer's role is not allowed to certify.
    #[error("the certificate of {subject} has the role {}, which cannot be issued by a \
         certificate with the role {}", role_text(*.role), role_text(*.issuer_role))]
    RoleHierarchy {
        /// The subject of the certificate whose role its issuer may not certify.
        subject: CertificateName,
        /// The Corda role of the rejected certificate, or `None` if it has none, like a root.
        role: Option<CertRole>,
        /// The role of the certificate's issuer.
        issuer_role: Option<CertRole>,
    },
    /// The leaf certificate does not have the expected role.
    #[error("the certificate of {subject} has the role {}, but the role {expected} is required",
        role_text(*.role))]
    WrongRole {
        /// The subject of the leaf certificate.
        subject: CertificateName,
        /// The role of the leaf certificate.
        role: Option<CertRole>,
        /// The role that the caller expected.
        expected: CertRole,
    },
    /// The key usage of the leaf certificate does not allow the signatures that its role makes.
    #[error("the certificate of {subject} does not allow signatures; it needs {required}")]
    KeyUsage {
        /// The subject of the leaf certificate.
        subject: CertificateName,
        /// The extension values that the role requires.
        required: &'static str,
    },
    /// A CRL lists a certificate in the path.
    #[error("the certificate of {subject} (serial {serial}) was revoked by {issuer}")]
    Revoked {
        /// The subject of the revoked certificate, which may be a CA above the leaf.
        subject: CertificateName,
        /// The CA that signed the CRL.
        issuer: CertificateName,
        /// The serial number of the revoked certificate.
        serial: SerialNumber,
    },
    /// A CRL that the trust store's policy requires is missing or too old.
    #[error(
        "cannot check the certificate of {subject}: the CRL of {issuer} is missing or has \
         expired, and crlCheckSoftFail is false or crlSoftFailPeriod has passed; obtain a current \
         CRL from the network operator"
    )]
    CrlUnavailable {
        /// The subject of the certificate whose status is unknown.
        subject: CertificateName,
        /// The CA whose CRL is required.
        issuer: CertificateName,
    },
}

fn role_text(role: Option<CertRole>) -> String {
    role.map_or_else(|| "none".to_owned(), |role| role.to_string())
}

/// A certificate path, split into a trusted root and the certificates below it.
pub(crate) struct Chain<'a> {
    /// Leaf first. Empty if the path consists of the root.
    below: &'a [Certificate],
    root: &'a Certificate,
}

/// Returns the one of `roots` to which `path` claims to lead.
pub(crate) fn find_root<'a>(
    path: &[Certificate],
    roots: &'a [Certificate],
) -> Option<&'a Certificate> {
    let last = path.last()?;
    let included = roots.iter().find(|root| *root == last);
    // A self-issued certificate that is not trusted is a different root, even with the same name.
    if included.is_some() || last.role().is_none() && last.issuer() == last.subject() {
        return included;
    }
    let mut named = roots.iter().filter(|root| root.subject() == last.issuer());
    let first = named.next()?;
    Some(named.find(|root| last.is_issued_by(root)).unwrap_or(first))
}

impl<'a> Chain<'a> {
    /// Selects the root of `path`, and validates nothing else. Neither list may be empty.
    pub(crate) fn new(
        path: &'a [Certificate],
        roots: &'a [Certificate],
    ) -> Result<Self, PathError> {
        let root = find_root(path, roots).ok_or_else(|| PathError::UntrustedRoot {
            subject: path[0].subject().clone(),
            issuer: path[path.len() - 1].issuer().clone(),
            root: roots[0].subject().clone(),
        })?;
        let below = path.strip_suffix(std::slice::from_ref(root)).unwrap_or(path);
        Ok(Self { below, root })
    }

    /// Returns each certificate below the root with its issuer, leaf first.
    pub(crate) fn links(&self) -> impl DoubleEndedIterator<Item = (&Certificate, &Certificate)> {
        let issuer = |index: usize| self.below.get(index + 1).unwrap_or(self.root);
        (0..self.below.len()).map(move |index| (&self.below[index], issuer(index)))
    }

    /// Checks that the leaf has the role `expected` and the extensions which that role needs.
    pub(crate) fn check_leaf(&self, expected: CertRole) -> Result<(), PathError> {
        let leaf = self.below.first().ok_or(PathError::Empty)?;
        let subject = leaf.subject().clone();
        let role = leaf.role();
        if role != Some(expected) {
            return Err(PathError::WrongRole { subject, role, expected });
        }
        let usage = leaf.extensions();
        let is_ca = usage.is_ca && usage.signs_certificates;
        let (allowed, required) = match expected {
            CertRole::DoormanCa => {
                (is_ca && usage.signs_crls, "CA:TRUE and the key usages keyCertSign and cRLSign")
            }
            CertRole::NodeCa => (is_ca, "CA:TRUE and the key usage keyCertSign"),
            _ => (usage.signs_data, "the key usage digitalSignature"),
        };
        if !allowed {
            return Err(PathError::KeyUsage { subject, required });
        }
        if expected == CertRole::DoormanCa {
            // A doorman is useless unless every CA also allows the node CAs below it.
            for (position, ca) in self.below.iter().chain([self.root]).enumerate() {
                check_path_length(ca, position + 1)?;
            }
        }
        Ok(())
    }

    /// Checks the validity periods, names, roles, constraints and signatures.
    pub(crate) fn validate(&self, now: UnixTime) -> Result<(), PathError> {
        // Run the cheap checks first, so that an invalid path from an unauthenticated client costs
        // no signature verification.
        for certificate in self.below.iter().chain([self.root]) {
            check_validity(certificate, now)?;
        }
        for (position, (certificate, issuer)) in self.links().enumerate() {
            check_issuer(certificate, issuer)?;
            check_ca_constraints(issuer, &self.below[..=position])?;
        }
        // Start at the root, so that a client cannot choose a key that is slow to verify with.
        for (certificate, issuer) in self.links().rev() {
            if !certificate.is_issued_by(issuer) {
                return Err(PathError::BadSignature {
                    subject: certificate.subject().clone(),
                    issuer: issuer.subject().clone(),
                });
            }
        }
        Ok(())
    }
}

fn check_path_length(ca: &Certificate, found: usize) -> Result<(), PathError> {
    match ca.extensions().max_intermediates {
        Some(allowed) if found > allowed as usize => {
            Err(PathError::TooLong { issuer: ca.subject().clone(), allowed, found })
        }
        _ => Ok(()),
    }
}

fn check_validity(certificate: &Certificate, now: UnixTime) -> Result<(), PathError> {
    let validity = certificate.validity();
    if now < validity.not_before {
        return Err(PathError::NotYetValid {
            subject: certificate.subject().clone(),
            not_before: validity.not_before,
            now,
        });
    }
    if now > validity.not_after {
        return Err(PathError::Expired {
            subject: certificate.subject().clone(),
            not_after: validity.not_after,
            now,
        });
    }
    Ok(())
}

/// Checks that a certificate's issuer name and role are consistent with its issuer. Does not verify
/// the signature.
fn check_issuer(certificate: &Certificate, issuer: &Certificate) -> Result<(), PathError> {
    if certificate.issuer() != issuer.subject() {
        return Err(PathError::BrokenChain {
            subject: certificate.subject().clone(),
            issuer: certificate.issuer().clone(),
            next: issuer.subject().clone(),
        });
    }
    let permitted = match certificate.role() {
        Some(role) => role.may_be_issued_by(issuer.role()),
        // Otherwise, a member could insert a CA without a role and certify its own doorman.
        None => issuer.role().is_none(),
    };
    if !permitted {
        return Err(PathError::RoleHierarchy {
            subject: certificate.subject().clone(),
            role: certificate.role(),
            issuer_role: issuer.role(),
        });
    }
    Ok(())
}

/// Checks that `issuer` is a CA and that its path length and name constraints allow `chain`, which
/// runs from the leaf to the certificate that `issuer` issued.
fn check_ca_constraints(issuer: &Certificate, chain: &[Certificate]) -> Result<(), PathError> {
    let extensions = issuer.extensions();
    let issued = chain.last().expect("the chain below an issuer is never empty");
    if !extensions.is_ca || !extensions.signs_certificates {
        return Err(PathError::NotACa {
            issuer: issuer.subject().clone(),
            subject: issued.subject().clone(),
        });
    }
    // The leaf does not count towards the path length, even if it is a CA.
    check_path_length(issuer, chain.len() - 1)?;
    for certificate in chain {
        let name = certificate.subject();
        let allowed = match name.legal_name() {
            Some(name) => {
                let is_within = |bases: &[X500Name]| bases.iter().any(|base| name.is_within(base));
                extensions.permitted.as_deref().is_none_or(is_within)
                    && !is_within(&extensions.excluded)
            }
            None => extensions.permitted.is_none() && extensions.excluded.is_empty(),
        };
        // A node CA's name constraint also covers longer names, which may belong to other members.
        if !allowed || issuer.role() == Some(CertRole::NodeCa) && name != issuer.subject() {
            return Err(PathError::NameNotPermitted {
                issuer: issuer.subject().clone(),
                subject: name.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
