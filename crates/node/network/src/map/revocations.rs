//! Adds CRLs to the node's trust store, and logs each revoked member once.
//!
//! Messaging shares the trust store and closes connections by itself. The active instance stores
//! the CRLs in the database.

use std::collections::BTreeSet;

use quorate_identity::{Crl, CrlError, PathError, TrustStore, UnixTime, X500Name};
use quorate_ledger::network::{NodeInfo, PartyAndCertificate};
use quorate_runtime::tasks::error_chain;

use super::snapshot::NetworkSnapshot;

/// The members that CRLs have removed from the network map.
pub(super) struct Revocations {
    trust: TrustStore,
    now: UnixTime,
    /// The trust store's CRL version and number of revoked certificates at the last update.
    seen: (u64, usize),
    names: BTreeSet<X500Name>,
}

impl Revocations {
    pub(super) fn new(trust: &TrustStore, now: UnixTime) -> Self {
        Self { trust: trust.clone(), now, seen: (0, 0), names: BTreeSet::new() }
    }

    /// Adds `crls`. Returns whether the trust store's CRLs have changed, so that the snapshot must
    /// be rebuilt. `network` supplies the names for the log, because a CRL has only serial numbers.
    pub(super) fn update(
        &mut self,
        crls: &[Crl],
        network: &NetworkSnapshot,
        now: UnixTime,
    ) -> bool {
        self.now = now;
        for crl in crls {
            match self.trust.add_crl(crl, now) {
                Ok(_) => {}
                // During a rotation, the network has CRLs of CAs that this node does not trust.
                Err(CrlError::Issuer(error)) => tracing::debug!(%error, "ignoring a CRL"),
                Err(error) => tracing::error!(error = error_chain(&error), "cannot apply a CRL"),
            }
        }
        // A name that is in the network again has a new certificate.
        self.names.retain(|name| network.party(name).is_none());
        let version = self.trust.crl_version();
        if version == self.seen.0 {
            return false;
        }
        let others = network.nodes().filter(|node| *node != network.own());
        let identities = others.flat_map(|node| &node.identities);
        let revoked = identities.filter(|identity| self.is_revoked(identity));
        let names: BTreeSet<_> = revoked.map(|identity| identity.name().clone()).collect();
        for name in &names {
            tracing::warn!(
                "the certificate of {name} is revoked; its connections are closed and refused, \
                 and flows that wait for it stay suspended until you kill them"
            );
        }
        let count = revoked_certificates(&self.trust);
        if names.is_empty() && count > self.seen.1 && !self.excludes(network.own()) {
            tracing::info!(count, "the network's CRLs list revoked certificates");
        }
        self.names.extend(names);
        self.seen = (version, count);
        true
    }

    /// Returns whether any certificate in a node info is revoked.
    pub(super) fn excludes(&self, node: &NodeInfo) -> bool {
        node.identities.iter().any(|it| self.is_revoked(it))
    }

    /// Returns the names of the revoked parties that this process has known.
    pub(super) fn names(&self) -> &BTreeSet<X500Name> {
        &self.names
    }

    fn is_revoked(&self, identity: &PartyAndCertificate) -> bool {
        let checked = self.trust.check_revocation(identity.path(), self.now);
        // An expired CRL must not empty the network map, which would fail flows.
        matches!(checked, Err(PathError::Revoked { .. }))
    }
}

/// Returns the number of distinct certificates on the CRLs of `trust`.
pub fn revoked_certificates(trust: &TrustStore) -> usize {
    let entries = trust.crls().into_iter().flat_map(|crl| {
        let issuer = crl.issuer().key_hash();
        let revocations = crl.revocations().into_iter();
        revocations.map(move |revocation| (issuer, revocation.serial))
    });
    entries.collect::<BTreeSet<_>>().len()
}
