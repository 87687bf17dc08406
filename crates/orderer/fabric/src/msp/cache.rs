//! The process-wide cache of certificates that an MSP has validated (decision 0068).
//!
//! A key covers the MSP's whole definition, including its CRLs. An entry therefore never becomes
//! wrong: after a change, the MSP uses other keys, and the old entries age out.

use std::sync::{Arc, LazyLock};

use quick_cache::Weighter;
use quick_cache::sync::Cache;
use quorate_identity::SecureHash;
use quorate_identity::x509::Certificate;

use super::IdentityError;
use super::provider::Msp;
use super::validation::CertValidation;

/// The memory limit of the cache, in bytes. It holds at least [`EXPECTED_ENTRIES`].
const MAX_BYTES: u64 = 40 * 1024 * 1024;
const EXPECTED_ENTRIES: usize = 100_000;

/// The memory of an entry without its variable parts, in bytes: the key, the cache's links and the
/// allocations.
const ENTRY_OVERHEAD: usize = 256;

pub(super) static VALIDATED: LazyLock<ValidationCache> =
    LazyLock::new(|| ValidationCache::new(MAX_BYTES));

/// What validating a certificate against an MSP has shown. It does not depend on the time.
pub(super) struct Validated {
    /// The low-S form of the issuer's signature, if the certificate has the other form.
    pub(super) low_s_signature: Option<Vec<u8>>,
    pub(super) validation: CertValidation,
}

#[derive(Clone)]
struct BytesUsed;

impl Weighter<SecureHash, Arc<Validated>> for BytesUsed {
    fn weight(&self, _key: &SecureHash, entry: &Arc<Validated>) -> u64 {
        let reason = match &entry.validation.result {
            Err(IdentityError::Rejected(reason)) => reason.capacity(),
            _ => 0,
        };
        let parts = [&entry.low_s_signature, &entry.validation.certifiers];
        let parts: usize = parts.into_iter().flatten().map(Vec::capacity).sum();
        (ENTRY_OVERHEAD + reason + parts) as u64
    }
}

/// Its eviction policy is scan-resistant: entries that are used once do not displace the others.
pub(super) struct ValidationCache(Cache<SecureHash, Arc<Validated>, BytesUsed>);

impl ValidationCache {
    fn new(max_bytes: u64) -> Self {
        Self(Cache::with_weighter(EXPECTED_ENTRIES, max_bytes, BytesUsed))
    }

    /// Returns the key of a certificate in an MSP. It covers the DER encoding, because any client
    /// can turn a member's certificate into countless PEM texts.
    pub(super) fn key(msp: &Msp, certificate: &Certificate) -> SecureHash {
        SecureHash::sha256_parts(&[msp.fingerprint.as_bytes(), certificate.der()])
    }

    pub(super) fn get(&self, key: &SecureHash) -> Option<Arc<Validated>> {
        self.0.get(key)
    }

    /// Adds an entry if a CA of the MSP has issued the certificate. A non-member can only replay
    /// such certificates, each with two forms of its signature.
    pub(super) fn insert(&self, key: SecureHash, entry: &Arc<Validated>) {
        if entry.validation.certifiers.is_some() {
            self.0.insert(key, Arc::clone(entry));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses a certificate with a high-S signature, as a message does. Returns whether it was cached.
    fn visit(cache: &ValidationCache, number: usize) -> bool {
        let key = SecureHash::sha256(&number.to_be_bytes());
        let is_cached = cache.get(&key).is_some();
        if !is_cached {
            let validation = CertValidation { result: Ok(()), certifiers: Some(vec![0; 32]) };
            let entry = Validated { low_s_signature: Some(vec![0; 72]), validation };
            cache.insert(key, &Arc::new(entry));
        }
        is_cached
    }

    fn misses(cache: &ValidationCache, numbers: std::ops::Range<usize>) -> usize {
        numbers.filter(|number| !visit(cache, *number)).count()
    }

    #[test]
    fn cache_holds_the_expected_number_of_identities() {
        let cache = ValidationCache::new(MAX_BYTES);
        misses(&cache, 0..EXPECTED_ENTRIES);
        assert_eq!(misses(&cache, 0..EXPECTED_ENTRIES), 0);
    }

    #[test]
    fn flood_of_new_identities_keeps_the_limit_and_the_working_set() {
        let limit = MAX_BYTES / 10;
        let cache = ValidationCache::new(limit);
        let working_set = 0..EXPECTED_ENTRIES / 20;
        misses(&cache, working_set.clone());
        misses(&cache, working_set.end..EXPECTED_ENTRIES);
        assert!(cache.0.weight() <= cache.0.capacity() && cache.0.capacity() <= limit + 4_096);
        assert_eq!(misses(&cache, working_set), 0);
    }
}
