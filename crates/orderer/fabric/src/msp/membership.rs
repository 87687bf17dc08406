//! The set of MSPs of a channel, and the expiry of a message's sender.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_identity::x509::Certificate;
use quorate_identity::{UnixTime, pem};

use super::{GO_PROTO_MALFORMED, Identity, IdentityError, Msp};
use crate::proto::common::Consenter;
use crate::proto::msp::SerializedIdentity;

/// All MSPs of a channel.
#[derive(Default)]
pub struct Membership {
    msps: BTreeMap<String, Arc<Msp>>,
    /// The encoded `SerializedIdentity` of each orderer that may sign blocks by its numeric ID.
    consenters: BTreeMap<u32, Bytes>,
}

impl Membership {
    /// Creates a channel's set of MSPs from `msps`. If two have the same ID, the later one wins.
    #[must_use]
    pub fn new(msps: impl IntoIterator<Item = Arc<Msp>>) -> Self {
        let by_id = msps.into_iter().map(|msp| (msp.id().to_owned(), msp));
        Self { msps: by_id.collect(), consenters: BTreeMap::new() }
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
        let parts = SerializedIdentity::decode(serialized).map_err(|_| {
            IdentityError::Malformed(format!(
                "could not deserialize a SerializedIdentity: {GO_PROTO_MALFORMED}"
            ))
        })?;
        let Some(msp) = self.msps.get(&parts.mspid) else {
            return Err(IdentityError::UnknownMsp { msp_id: parts.mspid });
        };
        msp.identity(&parts.id_bytes).map(Arc::new)
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Membership").field(&self.msps.keys()).finish()
    }
}

/// Returns the last second at which the certificate in a `SerializedIdentity` is valid, regardless
/// of its MSP. Returns `None` if the certificate cannot be parsed. In that case Fabric skips the
/// expiry check and leaves the decision to the policy.
#[must_use]
pub fn expires_at(serialized: &[u8]) -> Option<UnixTime> {
    let certificate = Certificate::from_der(&certificate_der(serialized)?).ok()?;
    Some(certificate.not_after())
}

/// Returns whether [`expires_at`] is before `now`. This runs for every message on every orderer,
/// so it parses the whole certificate only if its date has passed.
#[must_use]
pub fn has_expired(serialized: &[u8], now: UnixTime) -> bool {
    certificate_der(serialized).is_some_and(|der| {
        let has_passed = Certificate::peek_not_after(&der).is_some_and(|last| last < now);
        has_passed && Certificate::from_der(&der).is_ok()
    })
}

fn certificate_der(serialized: &[u8]) -> Option<Vec<u8>> {
    let parts = SerializedIdentity::decode(serialized).ok()?;
    Some(pem::first(&parts.id_bytes)?.0.bytes)
}
