//! The set of MSPs of a channel, with a cache of recently used identities.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use prost::Message as _;
use quorate_identity::UnixTime;
use quorate_identity::x509::Certificate;

use super::{GO_PROTO_MALFORMED, Identity, IdentityError, Msp};
use crate::proto::common::Consenter;
use crate::proto::msp::SerializedIdentity;

/// The maximum number of identities in a channel's identity cache.
pub const MAX_CACHED_IDENTITIES: usize = 1024;

/// The maximum size of a cached serialised identity, in bytes. Larger identities are parsed on
/// every use to save memory.
const MAX_CACHED_BYTES: usize = 8 * 1024;

/// All MSPs of a channel.
///
/// Identities are cached with their parsed keys and validation results, so a message from a known
/// sender costs one lookup and one signature verification. Only identities issued by a CA of the
/// channel are cached, so that non-members cannot evict members.
#[derive(Default)]
pub struct Membership {
    msps: BTreeMap<String, Arc<Msp>>,
    /// The encoded `SerializedIdentity` of each orderer that may sign blocks by its numeric ID.
    consenters: BTreeMap<u32, Bytes>,
    cache: RwLock<IdentityCache>,
}

impl Membership {
    /// Creates a channel's set of MSPs from `msps`. If two have the same ID, the later one wins.
    #[must_use]
    pub fn new(msps: impl IntoIterator<Item = Arc<Msp>>) -> Self {
        let by_id = msps.into_iter().map(|msp| (msp.id().to_owned(), msp));
        Self { msps: by_id.collect(), consenters: BTreeMap::new(), cache: RwLock::default() }
    }

    /// Adds the consenter mapping of the `Orderers` value. The first entry for an ID wins.
    pub(crate) fn add_consenters(&mut self, mapping: &[Consenter]) {
        for consenter in mapping.iter().rev() {
            let identity = SerializedIdentity {
                mspid: consenter.msp_id.clone(),
                id_bytes: consenter.identity.clone(),
            };
            self.consenters.insert(consenter.id, identity.encode_to_vec().into());
        }
    }

    /// Returns the encoded `SerializedIdentity` that the consenter mapping has for `id`.
    pub(crate) fn consenter(&self, id: u32) -> Option<Bytes> {
        self.consenters.get(&id).cloned()
    }

    /// Returns the channel's MSPs, ordered by ID.
    pub fn msps(&self) -> impl Iterator<Item = &Arc<Msp>> {
        self.msps.values()
    }

    /// Returns the MSP with the given ID, if the channel has one.
    #[must_use]
    pub fn msp(&self, id: &str) -> Option<&Arc<Msp>> {
        self.msps.get(id)
    }

    /// Resolves an encoded `SerializedIdentity` to an identity. The identity may be invalid: see
    /// [`Identity::validate`].
    ///
    /// # Errors
    /// Returns an error if the bytes are malformed or name an unknown MSP.
    pub fn identity(&self, serialized: &[u8]) -> Result<Arc<Identity>, IdentityError> {
        // Lock poisoning is ignored, because a panic cannot leave the cache in a harmful state.
        let read = || self.cache.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(identity) = read().get(serialized) {
            return Ok(identity);
        }
        let identity = Arc::new(self.parse_identity(serialized)?);
        if serialized.len() <= MAX_CACHED_BYTES && identity.has_chain() {
            let mut cache = self.cache.write().unwrap_or_else(PoisonError::into_inner);
            cache.insert(serialized, identity.clone());
        }
        Ok(identity)
    }

    /// Returns the last second at which the certificate in a `SerializedIdentity` is valid,
    /// regardless of its MSP. Returns `None` if the certificate cannot be parsed. In that case
    /// Fabric skips the expiry check and leaves the decision to the policy.
    #[must_use]
    pub fn expires_at(&self, serialized: &[u8]) -> Option<UnixTime> {
        if let Ok(identity) = self.identity(serialized) {
            return Some(identity.expires_at());
        }
        let parts = SerializedIdentity::decode(serialized).ok()?;
        let certificate = Certificate::from_pem(&parts.id_bytes).ok()?;
        Some(certificate.not_after())
    }

    fn parse_identity(&self, serialized: &[u8]) -> Result<Identity, IdentityError> {
        let parts = SerializedIdentity::decode(serialized).map_err(|_| {
            IdentityError::Malformed(format!(
                "could not deserialize a SerializedIdentity: {GO_PROTO_MALFORMED}"
            ))
        })?;
        let Some(msp) = self.msps.get(&parts.mspid) else {
            return Err(IdentityError::UnknownMsp { msp_id: parts.mspid });
        };
        msp.identity(&parts.id_bytes)
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Membership").field(&self.msps.keys()).finish()
    }
}

/// A cache of identities, keyed by their serialised form. Uses CLOCK eviction.
#[derive(Default)]
struct IdentityCache {
    entries: HashMap<Arc<[u8]>, CacheEntry>,
    queue: VecDeque<Arc<[u8]>>,
}

struct CacheEntry {
    identity: Arc<Identity>,
    referenced: AtomicBool,
}

impl IdentityCache {
    fn get(&self, serialized: &[u8]) -> Option<Arc<Identity>> {
        let entry = self.entries.get(serialized)?;
        // The flag is only written when it changes, to avoid contention between threads that read
        // the same entry.
        if !entry.referenced.load(Ordering::Relaxed) {
            entry.referenced.store(true, Ordering::Relaxed);
        }
        Some(entry.identity.clone())
    }

    fn insert(&mut self, serialized: &[u8], identity: Arc<Identity>) {
        if self.entries.contains_key(serialized) {
            return;
        }
        while self.entries.len() >= MAX_CACHED_IDENTITIES {
            let Some(oldest) = self.queue.pop_front() else {
                break;
            };
            match self.entries.get(&oldest) {
                Some(entry) if entry.referenced.swap(false, Ordering::Relaxed) => {
                    self.queue.push_back(oldest);
                }
                _ => {
                    self.entries.remove(&oldest);
                }
            }
        }
        let key: Arc<[u8]> = serialized.into();
        self.queue.push_back(key.clone());
        let entry = CacheEntry { identity, referenced: AtomicBool::new(false) };
        self.entries.insert(key, entry);
    }
}
