//! The roots that a process trusts, and the revocations that it has received.
//!
//! [`validate_path`] applies the rules of [`crate::path`] and then the CRLs. Callers fetch, store
//! and forward the CRLs.
//!
//! A revocation is bound to its issuer's key, and is never undone.

#![cfg(not(target_family = "wasm"))]

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use crate::certificate::{
    CertRole, Certificate, CertificateName, CertificatePath, SerialNumber, UnixTime,
};
use crate::crl::{Crl, CrlError};
use crate::hash::SecureHash;
use crate::name::X500Name;
use crate::path::{Chain, PathError, find_root};

/// The maximum number of roots in a trust store.
pub const MAX_ROOTS: usize = 8;

/// The maximum number of CAs whose CRLs are held. A root's CRL is accepted beyond this limit.
const MAX_CRL_ISSUERS: usize = 32;

/// The maximum number of CRLs of one CA that are kept for forwarding.
const MAX_CRLS_PER_ISSUER: usize = 8;

/// The maximum total size of the serial numbers that one CA has revoked.
const MAX_SERIAL_BYTES_PER_ISSUER: usize = 2 << 20;

/// The reason why certificates cannot be the roots of a trust store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TrustError {
    /// There is no root, or there are more than [`MAX_ROOTS`].
    #[error("a trust store must have 1 to {MAX_ROOTS} roots, but would have {0}")]
    RootCount(usize),
    /// The certificate is not a CA certificate, or has a role.
    #[error("the certificate of {0} cannot be a root; supply a CA certificate without a role")]
    NotARoot(CertificateName),
}

/// How a trust store treats a member's path without a current CRL. A revoked path is always
/// refused. The paths of network map signers need no CRL, because they deliver the CRLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrlPolicy {
    /// Accepts the path.
    Lenient,
    /// Refuses the path once its [doorman's CRL](TrustStore::doorman_crl) has been expired for this
    /// long. A network that has never had a CRL is not affected.
    SoftFail(Duration),
    /// Refuses the path without an unexpired CRL of its doorman, or with only expired CRLs of a CA
    /// above it.
    Strict,
}

impl CrlPolicy {
    /// Returns the last time at which a doorman's CRL is recent enough, if there is a limit.
    #[must_use]
    pub fn deadline(self, crl: &Crl) -> Option<UnixTime> {
        let period = match self {
            Self::Lenient => return None,
            Self::SoftFail(period) => period.as_secs(),
            Self::Strict => 0,
        };
        Some(UnixTime(crl.next_update().0.saturating_add_unsigned(period)))
    }
}

/// A fixed list of roots and a growing set of revocations. All clones share the revocations, so a
/// new CRL also applies to existing TLS configurations.
#[derive(Clone)]
pub struct TrustStore {
    roots: Arc<[Certificate]>,
    revocations: Arc<RwLock<Revocations>>,
    policy: CrlPolicy,
}

#[derive(Default)]
struct Revocations {
    by_issuer_key: BTreeMap<SecureHash, IssuerRevocations>,
    version: u64,
}

impl Revocations {
    fn doorman_crl(&self, doorman: &Certificate) -> Option<&Crl> {
        let own = self.by_issuer_key.get(&doorman.key_hash()).and_then(|held| held.crls.first());
        own.or_else(|| {
            let all = self.by_issuer_key.values().filter_map(|held| held.crls.first());
            let doormen = all.filter(|crl| crl.issuer().role() == Some(CertRole::DoormanCa));
            doormen.max_by_key(|crl| crl.next_update())
        })
    }
}

#[derive(Default)]
struct IssuerRevocations {
    /// The serial numbers of all CRLs that were ever added.
    serials: HashSet<SerialNumber>,
    /// The CRLs that no other covers, latest expiry first.
    crls: Vec<Crl>,
}

impl IssuerRevocations {
    fn is_current(&self, time: UnixTime) -> bool {
        self.crls.first().is_some_and(|crl| time <= crl.next_update())
    }

    fn add(&mut self, crl: &Crl) -> Result<bool, CrlError> {
        let new = crl.serials().filter(|serial| !self.serials.contains(serial));
        let new = Vec::from_iter(new.cloned());
        if new.is_empty() && self.is_current(crl.next_update()) {
            return Ok(false);
        }
        let all = self.serials.iter().chain(&new);
        if all.map(|serial| serial.as_bytes().len()).sum::<usize>() > MAX_SERIAL_BYTES_PER_ISSUER {
            return Err(CrlError::TrustStoreFull);
        }
        self.serials.extend(new);
        self.crls.retain(|held| !crl.covers(held));
        let later = self.crls.partition_point(|held| held.next_update() > crl.next_update());
        self.crls.insert(later.min(MAX_CRLS_PER_ISSUER - 1), crl.clone());
        self.crls.truncate(MAX_CRLS_PER_ISSUER);
        Ok(true)
    }
}

impl TrustStore {
    /// Creates a trust store without CRLs. A root need not be self-signed. Duplicates are ignored.
    ///
    /// # Errors
    /// Returns an error unless there are 1 to [`MAX_ROOTS`] CA certificates without a role.
    pub fn new(mut roots: Vec<Certificate>) -> Result<Self, TrustError> {
        let mut seen = HashSet::new();
        roots.retain(|root| seen.insert(root.fingerprint()));
        if !(1..=MAX_ROOTS).contains(&roots.len()) {
            return Err(TrustError::RootCount(roots.len()));
        }
        match roots.iter().find(|root| root.role().is_some() || !root.extensions().is_ca) {
            Some(other) => Err(TrustError::NotARoot(other.subject().clone())),
            None => Ok(Self::new_unchecked(roots)),
        }
    }

    fn new_unchecked(roots: Vec<Certificate>) -> Self {
        Self { roots: roots.into(), revocations: Arc::default(), policy: CrlPolicy::Lenient }
    }

    /// Returns the roots in their original order. There is at least one.
    #[must_use]
    pub fn roots(&self) -> &[Certificate] {
        &self.roots
    }

    /// Returns the root to which `path` claims to lead, without validating the path.
    #[must_use]
    pub fn root_of(&self, path: &CertificatePath) -> Option<&Certificate> {
        find_root(path.certificates(), &self.roots)
    }

    /// Sets the policy of this handle and its future clones. The default is lenient.
    #[must_use]
    pub fn with_crl_policy(mut self, policy: CrlPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Returns the latest CRL of the doorman in `path`, or else that of any other doorman. That shows
    /// when CRLs last arrived, so blocking them does not exempt the members of a new doorman.
    #[must_use]
    pub fn doorman_crl(&self, path: &CertificatePath) -> Option<Crl> {
        let doorman =
            path.certificates().iter().find(|it| it.role() == Some(CertRole::DoormanCa))?;
        self.read().doorman_crl(doorman).cloned()
    }

    /// Applies a CRL, even an expired one. A later CRL cannot undo its revocations. Returns whether
    /// it has a new serial number or expires later than the other CRLs of its CA.
    ///
    /// # Errors
    /// Returns [`CrlError::Issuer`] if the issuer is not trusted at `now`, and
    /// [`CrlError::TrustStoreFull`] if a limit is reached.
    pub fn add_crl(&self, crl: &Crl, now: UnixTime) -> Result<bool, CrlError> {
        let chain = Chain::new(crl.issuer_path(), &self.roots)?;
        chain.validate(now)?;
        self.check_chain(&chain, now, CrlPolicy::Lenient)?;
        let key = crl.issuer().key_hash();
        let mut state = self.revocations.write().unwrap_or_else(PoisonError::into_inner);
        let issuers = &mut state.by_issuer_key;
        if issuers.len() >= MAX_CRL_ISSUERS
            && !issuers.contains_key(&key)
            && !self.roots.contains(crl.issuer())
        {
            return Err(CrlError::TrustStoreFull);
        }
        let changed = issuers.entry(key).or_default().add(crl)?;
        state.version += u64::from(changed);
        Ok(changed)
    }

    /// Returns the CRLs to store or forward: the latest of each CA, and up to seven others with
    /// serial numbers that it omits.
    #[must_use]
    pub fn crls(&self) -> Vec<Crl> {
        let state = self.read();
        let issuers = state.by_issuer_key.values();
        issuers.flat_map(|issuer| issuer.crls.clone()).collect()
    }

    /// Returns how often [`TrustStore::add_crl`] has returned `true`.
    #[must_use]
    pub fn crl_version(&self) -> u64 {
        self.read().version
    }

    /// Checks a path that [`validate_path`] has accepted before against the current CRLs. Verifies
    /// no signature, unless the path omits its root and several roots have that name.
    ///
    /// # Errors
    /// Returns [`PathError::Revoked`], [`PathError::CrlUnavailable`] under the [`CrlPolicy`], or
    /// [`PathError::UntrustedRoot`] if the path belongs to another trust store.
    pub fn check_revocation(&self, path: &CertificatePath, now: UnixTime) -> Result<(), PathError> {
        let chain = Chain::new(path.certificates(), &self.roots)?;
        self.check_chain(&chain, now, self.policy)
    }

    fn check_chain(
        &self,
        chain: &Chain<'_>,
        now: UnixTime,
        policy: CrlPolicy,
    ) -> Result<(), PathError> {
        let state = self.read();
        let mut outcome = Ok(());
        let mut is_member = false;
        for (certificate, ca) in chain.links() {
            let held = state.by_issuer_key.get(&ca.key_hash());
            let subject = certificate.subject().clone();
            let issuer = ca.subject().clone();
            if held.is_some_and(|held| held.serials.contains(certificate.serial())) {
                let serial = certificate.serial().clone();
                return Err(PathError::Revoked { subject, issuer, serial });
            }
            let is_doorman = ca.role() == Some(CertRole::DoormanCa);
            is_member |= is_doorman;
            let is_unavailable = match policy {
                CrlPolicy::Strict => is_member && held.map_or(is_doorman, |it| !it.is_current(now)),
                // Higher CAs are exempt. Their CRLs arrive together with the doorman's, and an
                // operator who forgets to renew one by hand must not stop the network.
                CrlPolicy::SoftFail(_) if is_doorman => {
                    let deadline = state.doorman_crl(ca).and_then(|crl| policy.deadline(crl));
                    deadline.is_some_and(|deadline| now > deadline)
                }
                CrlPolicy::SoftFail(_) | CrlPolicy::Lenient => false,
            };
            if is_unavailable {
                // Continue, because a revocation further up takes precedence.
                outcome = Err(PathError::CrlUnavailable { subject, issuer });
            }
        }
        outcome
    }

    fn read(&self) -> RwLockReadGuard<'_, Revocations> {
        self.revocations.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<Certificate> for TrustStore {
    /// Trusts a certificate that is known to be a root. Use [`TrustStore::new`] for input.
    fn from(root: Certificate) -> Self {
        Self::new_unchecked(vec![root])
    }
}

impl fmt::Debug for TrustStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrustStore")
            .field("roots", &self.roots)
            .field("policy", &self.policy)
            .finish_non_exhaustive()
    }
}

/// Validates that `path` leads to a root of `trust` at time `now`, that its leaf has the role
/// `expected`, and that none of its certificates is revoked. Returns the leaf's legal name, which
/// is then proven to own the leaf's key.
///
/// # Errors
/// Returns an error that names the offending certificate and the violated rule. Only an otherwise
/// valid path is reported as revoked.
pub fn validate_path(
    path: &CertificatePath,
    trust: &TrustStore,
    now: UnixTime,
    expected: CertRole,
) -> Result<X500Name, PathError> {
    let chain = Chain::new(path.certificates(), &trust.roots)?;
    chain.check_leaf(expected)?;
    chain.validate(now)?;
    trust.check_chain(&chain, now, trust.policy)?;
    Ok(path.name().clone())
}
