//! Validates certificate paths, which is how a legal name becomes trusted.
//!
//! The rules are those of RFC 5280 (signatures, validity, basic constraints, path length, key usage
//! and name constraints) plus Corda's role hierarchy: root, doorman, node CA, and below the node CA
//! a legal identity and a TLS certificate. The caller always states the expected role, so that a
//! stolen TLS key cannot sign transactions.
//!
//! All functions are pure and take the current time as an argument. Revocation is not supported.

use crate::certificate::{CertRole, Certificate, CertificatePath, MAX_PATH_CERTIFICATES, UnixTime};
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
        subject: X500Name,
        /// The issuer of the last certificate in the path.
        issuer: X500Name,
        /// The subject of the trusted root.
        root: X500Name,
    },
    /// A certificate's issuer is not the subject of the next certificate in the path.
    #[error(
        "the certificate of {subject} names {issuer} as its issuer, but the next certificate \
         in the path belongs to {next}"
    )]
    BrokenChain {
        /// The subject of the certificate whose issuer is not next in the path.
        subject: X500Name,
        /// The issuer that the certificate names.
        issuer: X500Name,
        /// The subject of the next certificate in the path.
        next: X500Name,
    },
    /// A certificate's signature was not made with its issuer's key.
    #[error("the certificate of {subject} was not signed by the key of {issuer}")]
    BadSignature {
        /// The subject of the certificate whose signature is invalid.
        subject: X500Name,
        /// The issuer that the certificate names.
        issuer: X500Name,
    },
    /// A certificate in the path is not valid yet.
    #[error(
        "the certificate of {subject} is not valid before {not_before}, but the current time \
         is {now}; check the clocks"
    )]
    NotYetValid {
        /// The subject of the certificate that is not valid yet.
        subject: X500Name,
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
        subject: X500Name,
        /// The end of the certificate's validity period.
        not_after: UnixTime,
        /// The time at which the certificate path was validated.
        now: UnixTime,
    },
    /// A certificate was issued by a certificate that is not a CA.
    #[error("the certificate of {subject} was issued by {issuer}, which is not a CA")]
    NotACa {
        /// The name of the issuer that is not a CA.
        issuer: X500Name,
        /// The subject of the issued certificate.
        subject: X500Name,
    },
    /// The path violates the path length constraint of a CA.
    #[error("{issuer} allows {allowed} subordinate CAs, but the path has {found}")]
    TooLong {
        /// The name of the CA that has the path length constraint.
        issuer: X500Name,
        /// The number of subordinate CAs that the constraint allows.
        allowed: u32,
        /// The number of subordinate CAs in the path.
        found: usize,
    },
    /// A certificate's subject violates the name constraints of a CA in the path.
    #[error("the name constraints of {issuer} do not permit the name {subject}")]
    NameNotPermitted {
        /// The name of the CA that has the name constraints.
        issuer: X500Name,
        /// The subject name that is not permitted.
        subject: X500Name,
    },
    /// A certificate has a Corda role that a CA with its issuer's role is not allowed to certify.
    #[error("the certificate of {subject} has the role {}, which cannot be issued by a \
         certificate with the role {}", role_text(*.role), role_text(*.issuer_role))]
    RoleHierarchy {
        /// The subject of the certificate whose role its issuer may not certify.
        subject: X500Name,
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
        subject: X500Name,
        /// The role of the leaf certificate.
        role: Option<CertRole>,
        /// The role that the caller expected.
        expected: CertRole,
    },
    /// The key usage of the leaf certificate does not allow signatures.
    #[error("the key usage of the certificate of {subject} does not allow signatures")]
    KeyUsage {
        /// The subject of the leaf certificate.
        subject: X500Name,
    },
}

fn role_text(role: Option<CertRole>) -> String {
    role.map_or_else(|| "root".to_owned(), |role| role.to_string())
}

/// Validates that `path` leads to `trust_root` at time `now` and that its leaf has the role
/// `expected`. Returns the leaf's legal name, which is then proven to own the leaf's key.
///
/// # Errors
/// Returns an error that names the offending certificate and the violated rule.
pub fn validate_path(
    path: &CertificatePath,
    trust_root: &Certificate,
    now: UnixTime,
    expected: CertRole,
) -> Result<X500Name, PathError> {
    let mut chain = path.certificates();
    if let [rest @ .., last] = chain
        && last == trust_root
    {
        chain = rest;
    }
    let Some(leaf) = chain.first() else {
        return Err(PathError::Empty);
    };
    debug_assert!(
        chain.len() <= MAX_PATH_CERTIFICATES,
        "the path length is limited on construction"
    );

    // Run the cheap checks first, so that an invalid path from an unauthenticated client costs no
    // signature verification.
    check_leaf_and_root(leaf, chain, trust_root, expected)?;
    let issuers = || chain[1..].iter().chain([trust_root]);
    for certificate in chain.iter().chain([trust_root]) {
        check_validity(certificate, now)?;
    }
    for (position, (certificate, issuer)) in chain.iter().zip(issuers()).enumerate() {
        check_issuer(certificate, issuer)?;
        check_ca_constraints(issuer, &chain[..=position])?;
    }
    for (certificate, issuer) in chain.iter().zip(issuers()) {
        certificate
            .verify_issued_by(issuer)
            .map_err(|_| PathError::BadSignature {
                subject: certificate.subject().clone(),
                issuer: issuer.subject().clone(),
            })?;
    }
    Ok(leaf.subject().clone())
}

fn check_leaf_and_root(
    leaf: &Certificate,
    chain: &[Certificate],
    trust_root: &Certificate,
    expected: CertRole,
) -> Result<(), PathError> {
    let last = chain.last().expect("the chain contains at least the leaf");
    // The trusted root was already removed from the path, so a last certificate without a role is a
    // different root, even if it has the same name.
    if last.issuer() != trust_root.subject() || last.role().is_none() {
        return Err(PathError::UntrustedRoot {
            subject: leaf.subject().clone(),
            issuer: last.issuer().clone(),
            root: trust_root.subject().clone(),
        });
    }
    if leaf.role() != Some(expected) {
        return Err(PathError::WrongRole {
            subject: leaf.subject().clone(),
            role: leaf.role(),
            expected,
        });
    }
    if !leaf.extensions().signs_data {
        return Err(PathError::KeyUsage {
            subject: leaf.subject().clone(),
        });
    }
    Ok(())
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
    let permitted = certificate
        .role()
        .is_some_and(|role| role.may_be_issued_by(issuer.role()));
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
    let issued = chain
        .last()
        .expect("the chain below an issuer is never empty");
    if !extensions.is_ca || !extensions.signs_certificates {
        return Err(PathError::NotACa {
            issuer: issuer.subject().clone(),
            subject: issued.subject().clone(),
        });
    }
    // The leaf does not count towards the path length, even if it is a CA.
    let intermediates = chain.len() - 1;
    if let Some(allowed) = extensions.max_intermediates
        && intermediates > allowed as usize
    {
        return Err(PathError::TooLong {
            issuer: issuer.subject().clone(),
            allowed,
            found: intermediates,
        });
    }
    for certificate in chain {
        let name = certificate.subject();
        let permitted = extensions
            .permitted
            .as_ref()
            .is_none_or(|bases| bases.iter().any(|base| name.is_within(base)));
        if !permitted || extensions.excluded.iter().any(|base| name.is_within(base)) {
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
