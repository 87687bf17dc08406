//! Decides when a renewal is due, and passes renewed certificates between the instances of a node.

use quorate_identity::{
    CertRole, CertificatePath, CrlPolicy, Identity, NodeKeys, PathError, TrustStore, UnixTime,
    validate_path,
};

use crate::registration::abandon_renewal;
use crate::{CertificatesDirectory, DirectoryContents, KeyOptions, NodeKeysError};

/// A renewal is due at most this many days before the expiry.
const MAX_LEAD_DAYS: i64 = 90;

/// The issuer that must renew a node's certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Issuer {
    /// The network's doorman, for the node CA and the notary service.
    Doorman,
    /// The node's own CA, for the legal identity and TLS.
    NodeCa,
}

/// Returns the issuer of a certificate that has less than a third of its validity left, and less than 90 days.
#[must_use]
pub fn due(keys: &NodeKeys, now: UnixTime) -> Option<Issuer> {
    let is_due = |identity: &Identity| {
        let validity = identity.path().leaf().validity();
        let lead = (validity.not_after.0 - validity.not_before.0) / 3;
        validity.not_after.0 - now.0 < lead.min(MAX_LEAD_DAYS * UnixTime::DAY)
    };
    let expiry = |identity: &Identity| identity.path().leaf().validity().not_after;
    // A certificate cannot outlast its issuer's.
    let can_be_extended = |identity: &Identity| expiry(identity) < expiry(keys.node_ca());
    if is_due(keys.node_ca()) || keys.notary_service().is_some_and(is_due) {
        Some(Issuer::Doorman)
    } else {
        let issued = [keys.legal_identity(), keys.tls()];
        issued.into_iter().any(|it| is_due(it) && can_be_extended(it)).then_some(Issuer::NodeCa)
    }
}

/// The certificates that all instances of a node have in common. They contain no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedCertificates {
    node_ca: CertificatePath,
    legal_identity: CertificatePath,
    notary_service: Option<CertificatePath>,
}

impl SharedCertificates {
    /// Separates the paths in the encoding.
    const SEPARATOR: &str = "\n\n";

    /// Returns the certificates of `keys`.
    #[must_use]
    pub fn of(keys: &NodeKeys) -> Self {
        Self {
            node_ca: keys.node_ca().path().clone(),
            legal_identity: keys.legal_identity().path().clone(),
            notary_service: keys.notary_service().map(|it| it.path().clone()),
        }
    }

    /// Encodes the paths as PEM.
    #[must_use]
    pub fn encode(&self) -> String {
        let texts = self.paths().map(|path| path.to_pem().trim().to_owned());
        Vec::from_iter(texts).join(Self::SEPARATOR)
    }

    /// Reverses [`Self::encode`]. It does not validate the paths.
    #[must_use]
    pub fn decode(text: &str) -> Option<Self> {
        let mut paths =
            text.split(Self::SEPARATOR).map(|pem| CertificatePath::from_pem(pem.as_bytes()));
        Some(Self {
            node_ca: paths.next()?.ok()?,
            legal_identity: paths.next()?.ok()?,
            notary_service: paths.next().transpose().ok()?,
        })
    }

    fn paths(&self) -> impl Iterator<Item = &CertificatePath> {
        [&self.node_ca, &self.legal_identity].into_iter().chain(&self.notary_service)
    }

    /// Returns whether these were issued after `other`. A later certificate may expire earlier, because
    /// its CA does.
    #[must_use]
    pub fn are_newer_than(&self, other: &Self) -> bool {
        let times = |it: &Self| {
            let validities = it.paths().map(|path| path.leaf().validity());
            Vec::from_iter(validities.map(|it| (it.not_before, it.not_after)))
        };
        times(self) > times(other)
    }

    /// Returns whether these and `other` certify different keys for the same purpose.
    #[must_use]
    pub fn have_other_keys_than(&self, other: &Self) -> bool {
        self.paths().zip(other.paths()).any(|(a, b)| a.public_key() != b.public_key())
    }

    /// Checks that the network has issued these to the node that has `keys`, possibly for other keys.
    ///
    /// # Errors
    /// Returns an error for the first path that belongs to another node, or that is not valid at `now`
    /// under the trust store of `keys`. A missing or overdue CRL is not an error.
    pub fn validate(&self, keys: &NodeKeys, now: UnixTime) -> Result<(), Box<PathError>> {
        let trust = keys.trust().clone().with_crl_policy(CrlPolicy::Lenient);
        for (path, role) in
            [(&self.node_ca, CertRole::NodeCa), (&self.legal_identity, CertRole::LegalIdentity)]
        {
            let name = validate_path(path, &trust, now, role)?;
            if name != *keys.name() {
                return Err(Box::new(PathError::NameNotPermitted {
                    issuer: keys.name().clone().into(),
                    subject: name.into(),
                }));
            }
        }
        if let Some(service) = &self.notary_service {
            validate_path(service, &trust, now, CertRole::ServiceIdentity)?;
        }
        Ok(())
    }

    /// Returns whether these are newer than those of `keys`, and certify the same names and keys.
    #[must_use]
    pub fn is_renewal_of(&self, keys: &NodeKeys) -> bool {
        let own = Self::of(keys);
        let subjects = |it: &Self| {
            let leaves =
                it.paths().map(|path| (path.public_key().clone(), path.leaf().subject().clone()));
            Vec::from_iter(leaves)
        };
        self.are_newer_than(&own)
            && subjects(self) == subjects(&own)
            && self.legal_identity.certificates()[1..] == *self.node_ca.certificates()
    }

    /// Writes these certificates and a new TLS certificate to the key stores, if they are a
    /// [renewal](Self::is_renewal_of) of those there. Returns whether they are. The old key stores
    /// are kept as by [`back_up`](crate::back_up). Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if they are not valid at `now` under `trust`, which must have the network's CRLs, or
    /// if the key stores cannot be read or written.
    pub fn install(
        &self,
        options: &KeyOptions<'_>,
        trust: &TrustStore,
        now: UnixTime,
    ) -> Result<bool, NodeKeysError> {
        let dir = CertificatesDirectory::new(options)?;
        let _lock = dir.lock()?;
        let DirectoryContents::Keys(keys) = dir.read()? else {
            return Err(dir.incomplete_error());
        };
        if !self.is_renewal_of(&keys) {
            return Ok(false);
        }
        let certify = |identity: &Identity, path: &CertificatePath| {
            Identity::new(identity.key().clone(), path.clone()).expect("the keys are the same")
        };
        let node_ca = certify(keys.node_ca(), &self.node_ca);
        let legal_identity = certify(keys.legal_identity(), &self.legal_identity);
        let service = keys.notary_service().zip(self.notary_service.as_ref());
        let service = service.map(|(identity, path)| certify(identity, path));
        let renewed = keys.with_certificates(node_ca, legal_identity, now);
        let mut renewed = renewed.map_err(|source| dir.issue_error(source))?;
        if let Some(service) = service {
            renewed = renewed.with_notary_service(service);
        }
        dir.validate(&renewed, now)?;
        dir.validate_certificates(&renewed.clone().with_trust(trust.clone()), now)?;
        dir.back_up_and_save(&renewed)?;
        // Discard the pending request, because its approval would install older certificates.
        abandon_renewal(options.directory).map_err(|source| dir.directory_error(source))?;
        Ok(true)
    }
}
