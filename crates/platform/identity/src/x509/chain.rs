//! Builds all valid chains from a certificate to the trusted roots, as Go's `Certificate.Verify`
//! does.
//!
//! All chains are returned, not just the best, because Fabric requires that there is exactly one.
//! The number of signature checks per search is limited.

use std::time::Duration;

use super::certificate::Certificate;
use super::extensions::GeneralName;
use super::{X509Error, policies};
use crate::validity::UnixTime;

/// The maximum number of signatures that one chain search verifies.
const MAX_SIGNATURE_CHECKS: usize = 100;

/// A set of certificates from which chains are built. Duplicates are stored once.
#[derive(Debug, Clone, Default)]
pub struct Pool(Vec<Certificate>);

impl Pool {
    /// Creates an empty certificate pool.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Adds a certificate unless the pool already contains it.
    pub fn add(&mut self, certificate: Certificate) {
        if !self.contains(&certificate) {
            self.0.push(certificate);
        }
    }

    /// Returns whether the pool contains exactly this certificate.
    #[must_use]
    pub fn contains(&self, certificate: &Certificate) -> bool {
        self.0.contains(certificate)
    }

    /// Returns the pool's certificates in insertion order.
    #[must_use]
    pub fn certificates(&self) -> &[Certificate] {
        &self.0
    }

    /// Returns the certificates whose subject is the issuer of `child`. Those with a matching key
    /// identifier come first.
    fn parents<'a>(&'a self, child: &Certificate) -> Vec<&'a Certificate> {
        let mut found: Vec<_> = self
            .0
            .iter()
            .filter(|candidate| candidate.raw_subject() == child.raw_issuer())
            .collect();
        found.sort_by_key(|candidate| {
            match (candidate.subject_key_id(), child.authority_key_id()) {
                (Some(key_id), Some(expected)) if key_id == expected => 0,
                (Some(_), Some(_)) => 2,
                _ => 1,
            }
        });
        found
    }
}

impl FromIterator<Certificate> for Pool {
    fn from_iter<I: IntoIterator<Item = Certificate>>(certificates: I) -> Self {
        let mut pool = Self::new();
        for certificate in certificates {
            pool.add(certificate);
        }
        pool
    }
}

/// The extended key usage that a certificate chain must allow for its leaf certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtendedUsage {
    /// The certificate chain need not allow any particular extended key usage.
    Any,
    /// TLS server authentication. This is Go's default, so MSP validation requires it too.
    Server,
    /// TLS client authentication.
    Client,
}

/// The trusted roots, intermediates, time and key usage against which a certificate is validated.
#[derive(Debug, Clone, Copy)]
pub struct ChainOptions<'a> {
    /// The trusted root certificates.
    pub roots: &'a Pool,
    /// The intermediate certificates that a chain may use.
    pub intermediates: &'a Pool,
    /// The time at which all certificates of a chain must be valid.
    pub at: UnixTime,
    /// How long a certificate is still accepted after it expires. Unlike moving `at` back, this
    /// also accepts newly issued certificates.
    pub grace: Duration,
    /// The extended key usage that all certificates of a chain must allow.
    pub usage: ExtendedUsage,
}

/// Returns all valid chains from `leaf` to a trusted root, each with the leaf first and the root
/// last. The result is never empty.
///
/// # Errors
/// Returns an error if there is no valid chain.
pub fn build_chains(
    leaf: &Certificate,
    options: &ChainOptions<'_>,
) -> Result<Vec<Vec<Certificate>>, X509Error> {
    check_in_chain(leaf, ChainPosition::Leaf, &[], options)?;
    let mut found = if options.roots.contains(leaf) {
        vec![vec![leaf.clone()]]
    } else {
        let mut search = ChainSearch { options, checks: 0 };
        search.extend(std::slice::from_ref(leaf))?
    };
    found.retain(|chain| policies::are_valid(chain));
    if found.is_empty() {
        return Err(X509Error::InvalidPolicies);
    }
    let usable: Vec<_> =
        found.into_iter().filter(|chain| allows_usage(chain, options.usage)).collect();
    if usable.is_empty() {
        return Err(X509Error::IncompatibleUsage);
    }
    Ok(usable)
}

struct ChainSearch<'a> {
    options: &'a ChainOptions<'a>,
    checks: usize,
}

impl ChainSearch<'_> {
    /// Returns all valid certificate chains to a trusted root that start with `partial_chain`.
    fn extend(
        &mut self,
        partial_chain: &[Certificate],
    ) -> Result<Vec<Vec<Certificate>>, X509Error> {
        let child = partial_chain.last().expect("a partial chain contains at least the leaf");
        let mut found = Vec::new();
        let mut failure = None;
        let mut hint = None;
        let roots = self.options.roots.parents(child).into_iter();
        let roots = roots.map(|root| (ChainPosition::Root, root));
        let intermediates = self.options.intermediates.parents(child).into_iter();
        let intermediates = intermediates.map(|ca| (ChainPosition::Intermediate, ca));
        for (position, candidate) in roots.chain(intermediates) {
            let is_in_chain = partial_chain.iter().any(|existing| {
                existing.raw_subject() == candidate.raw_subject()
                    && existing.public_key() == candidate.public_key()
                    && existing.extensions().names == candidate.extensions().names
            });
            if is_in_chain {
                continue;
            }
            self.checks += 1;
            if self.checks > MAX_SIGNATURE_CHECKS {
                failure = Some(X509Error::SignatureCheckLimit);
                break;
            }
            if let Err(error) = child.verify_signed_by(candidate) {
                hint.get_or_insert((error, candidate));
                continue;
            }
            if let Err(error) = check_in_chain(candidate, position, partial_chain, self.options) {
                hint.get_or_insert((error.clone(), candidate));
                failure = Some(error);
                continue;
            }
            let longer = [partial_chain, std::slice::from_ref(candidate)].concat();
            let chains = match position {
                ChainPosition::Root => Ok(vec![longer]),
                _ => self.extend(&longer),
            };
            match chains {
                Ok(chains) => {
                    failure = None;
                    found.extend(chains);
                }
                Err(error) => failure = Some(error),
            }
        }
        if !found.is_empty() {
            return Ok(found);
        }
        Err(failure.unwrap_or_else(|| {
            X509Error::UnknownAuthority(hint.map_or_else(String::new, |(error, candidate)| {
                let name = match candidate.common_name() {
                    "" => format!("serial:{}", candidate.serial_decimal()),
                    name => name.to_owned(),
                };
                format!(
                    " (possibly because of {:?} while trying to verify candidate authority \
                     certificate {name:?})",
                    error.to_string()
                )
            }))
        }))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChainPosition {
    Leaf,
    Intermediate,
    Root,
}

/// Checks that a certificate is valid as the next one after `partial_chain`, where `position` says
/// whether it is the leaf, an intermediate or the root.
fn check_in_chain(
    certificate: &Certificate,
    position: ChainPosition,
    partial_chain: &[Certificate],
    options: &ChainOptions<'_>,
) -> Result<(), X509Error> {
    let extensions = certificate.extensions();
    if extensions.unhandled_critical {
        return Err(X509Error::UnhandledCriticalExtension);
    }
    let now = options.at;
    let expired = |relation, limit| X509Error::Expired { now, relation, limit };
    if now < certificate.not_before() {
        return Err(expired("before", certificate.not_before()));
    }
    let grace = i64::try_from(options.grace.as_secs()).unwrap_or(i64::MAX);
    if now.0.saturating_sub(grace) > certificate.not_after().0 {
        return Err(expired("after", certificate.not_after()));
    }
    if position != ChainPosition::Leaf
        && let (Some(constraints), Some(leaf)) =
            (&extensions.name_constraints, partial_chain.first())
    {
        for name in &leaf.extensions().names {
            if let Some(reason) =
                constraint_violation(name, &constraints.permitted, &constraints.excluded)
            {
                return Err(X509Error::NameNotPermitted(reason));
            }
        }
    }
    if position == ChainPosition::Intermediate && !extensions.is_ca {
        return Err(X509Error::NotAuthorizedToSign);
    }
    if let Some(max_path) = extensions.max_path
        && partial_chain.len().saturating_sub(1) > usize::try_from(max_path).unwrap_or(usize::MAX)
    {
        return Err(X509Error::TooManyIntermediates);
    }
    Ok(())
}

fn allows_usage(chain: &[Certificate], usage: ExtendedUsage) -> bool {
    chain.iter().all(|certificate| {
        let Some(stated) = certificate.extensions().extended_usage else {
            return true;
        };
        stated.any
            || match usage {
                ExtendedUsage::Any => true,
                ExtendedUsage::Server => stated.server,
                ExtendedUsage::Client => stated.client,
            }
    })
}

/// Returns whether a chain violates an extra rule of Fabric (and of older Go versions): a CA with
/// name constraints must not certify a leaf that has a host name in its subject but no subject
/// alternative names.
#[must_use]
pub fn has_name_constraints_without_san(chain: &[Certificate]) -> bool {
    let Some((leaf, cas)) = chain.split_first() else {
        return false;
    };
    !leaf.has_alternative_names()
        && is_host_name(leaf.common_name())
        && cas.iter().any(Certificate::has_name_constraints)
}

fn is_host_name(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    !text.is_empty()
        && text.split('.').enumerate().all(|(index, label)| {
            let letters = label.bytes().enumerate().all(|(index, byte)| {
                byte.is_ascii_alphanumeric()
                    || byte == b'_'
                    || byte == b':'
                    || (byte == b'-' && index > 0)
            });
            !label.is_empty() && (letters || (index == 0 && label == "*"))
        })
}

/// Returns the reason why a name violates the name constraints, or `None` if the name is allowed.
fn constraint_violation(
    name: &GeneralName,
    permitted: &[GeneralName],
    excluded: &[GeneralName],
) -> Option<String> {
    let same_kind = |constraint: &&GeneralName| {
        std::mem::discriminant(*constraint) == std::mem::discriminant(name)
    };
    if let Some(constraint) = excluded
        .iter()
        .filter(same_kind)
        .find(|constraint| covers(constraint, name).unwrap_or(true))
    {
        return Some(format!("{name:?} is excluded by constraint {constraint:?}"));
    }
    let mut of_kind = permitted.iter().filter(same_kind).peekable();
    if of_kind.peek().is_some() && !of_kind.any(|constraint| covers(constraint, name) == Some(true))
    {
        return Some(format!("{name:?} is not permitted by any constraint"));
    }
    None
}

/// Returns whether a name constraint matches a name of the same kind. Returns `None` if the name
/// cannot be evaluated, which callers treat as a violation.
fn covers(constraint: &GeneralName, name: &GeneralName) -> Option<bool> {
    match (constraint, name) {
        (GeneralName::Dns(constraint), GeneralName::Dns(name)) => {
            Some(domain_covers(constraint, name))
        }
        (GeneralName::Email(constraint), GeneralName::Email(name)) => {
            let (_, host) = name.rsplit_once('@')?;
            Some(if constraint.contains('@') {
                constraint == name
            } else {
                domain_covers(constraint, host)
            })
        }
        (GeneralName::Uri(constraint), GeneralName::Uri(name)) => {
            let (_, rest) = name.split_once("://")?;
            let authority = rest.split(['/', '?', '#']).next()?;
            let host = authority.rsplit('@').next()?;
            if host.starts_with('[') {
                return None;
            }
            let host = host.split(':').next()?;
            if host.is_empty() || host.parse::<std::net::IpAddr>().is_ok() {
                return None;
            }
            Some(domain_covers(constraint, host))
        }
        (GeneralName::Ip(constraint), GeneralName::Ip(name)) => {
            let (network, mask) = constraint.split_at(constraint.len() / 2);
            let mut bytes = name.iter().zip(network).zip(mask);
            let matches = bytes.all(|((byte, network), mask)| byte & mask == network & mask);
            Some(network.len() == name.len() && matches)
        }
        _ => None,
    }
}

/// Returns whether `domain` equals `constraint` or is a subdomain of it. A constraint that starts
/// with a dot matches only subdomains.
fn domain_covers(constraint: &str, domain: &str) -> bool {
    if constraint.is_empty() {
        return true;
    }
    let (suffix, below_only) = match constraint.strip_prefix('.') {
        Some(suffix) => (suffix, true),
        None => (constraint, false),
    };
    let mut labels = domain.rsplit('.');
    let has_suffix = suffix.rsplit('.').all(|expected| {
        let label = labels.next();
        label.is_some_and(|label| label.eq_ignore_ascii_case(expected))
    });
    has_suffix && (!below_only || labels.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domain_constraints_match_whole_labels() {
        for (constraint, domain, covered) in [
            ("", "any.thing", true),
            ("org1.test", "org1.test", true),
            ("org1.test", "peer0.ORG1.test", true),
            ("org1.test", "notorg1.test", false),
            (".org1.test", "org1.test", false),
            (".org1.test", "peer0.org1.test", true),
            ("a.org1.test", "org1.test", false),
        ] {
            assert_eq!(domain_covers(constraint, domain), covered, "{constraint} {domain}");
        }
    }

    #[test]
    fn constraints_apply_to_names_of_same_kind() {
        let dns = |text: &str| GeneralName::Dns(text.to_owned());
        let uri = |text: &str| GeneralName::Uri(text.to_owned());
        let ip = |bytes: &[u8]| GeneralName::Ip(bytes.to_vec());
        let network = ip(&[10, 0, 0, 0, 255, 0, 0, 0]);
        for (name, permitted, is_allowed) in [
            (dns("peer0.org1.test"), dns("org1.test"), true),
            (dns("peer0.org2.test"), dns("org1.test"), false),
            (ip(&[10, 0, 0, 1]), dns("org1.test"), true),
            (ip(&[10, 9, 9, 9]), network.clone(), true),
            (ip(&[11, 0, 0, 1]), network, false),
            (uri("https://x.org1.test:80/y"), uri("org1.test"), true),
            (uri("nonsense"), uri("org1.test"), false),
        ] {
            let violation = constraint_violation(&name, &[permitted], &[]);
            assert_eq!(violation.is_none(), is_allowed, "{name:?}");
        }
        let permitted = [dns("org1.test")];
        let excluded = [dns("peer0.org1.test")];
        assert!(constraint_violation(&dns("peer0.org1.test"), &permitted, &excluded).is_some());
    }

    #[test]
    fn user_name_is_not_a_host_name() {
        assert!(is_host_name("peer0.org1.test"));
        assert!(is_host_name("*.org1.test."));
        assert!(!is_host_name("User1@org1.test"));
        assert!(!is_host_name("a..b") && !is_host_name("") && !is_host_name("-a"));
    }
}
