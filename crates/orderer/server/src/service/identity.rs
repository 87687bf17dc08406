//! Loads the identity that signs blocks, with its private key in a file or in an HSM.
//!
//! A monitor probes the HSM, and the health check fails while the probes fail. A failed signature
//! is retried for a few seconds. In a longer outage, signing returns an error without waiting. The
//! registrar restarts the channels that stop for this reason.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_fabric::msp::{Identity, LocalMsp, SignError, Signer, msp_dir_warnings};
use quorate_hsm::{DEFAULT_SESSIONS, Hsm, HsmError, run_blocking};
use quorate_identity::{
    PublicKey, SecureHash, SignatureScheme, SigningError, SigningKey, UnixTime,
};
use quorate_runtime::operations::Health;
use quorate_runtime::tasks::{blocking, lock};
use quorate_runtime::{Clock, Tasks};
use tracing::{error, info, warn};

use super::{LOG_TARGET, OrdererError};
use crate::config::{General, Pkcs11};
use crate::registrar::{SIGNER_PROBE, SIGNER_PROBE_INTERVAL};

/// The timeout for one HSM request.
const HSM_TIMEOUT: Duration = Duration::from_secs(5);

/// The retries of one signature. The channel waits meanwhile, so together they are shorter than
/// Fabric's default election timeout of 5 s.
const MAX_RETRIES: u32 = 16;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The number of consecutive failed probes after which signatures are no longer retried.
const MAX_FAILED_PROBES: u32 = 5;

/// The length of an uncompressed P-256 point, which ends a `SubjectPublicKeyInfo`.
const POINT_BYTES: usize = 65;

/// The reason why the signing key in an HSM cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum HsmKeyError {
    /// The token cannot be opened or searched.
    #[error(transparent)]
    Hsm(#[from] HsmError),
    /// The signing certificate has a key of another type than P-256.
    #[error("the certificate in signcerts must have an ECDSA P-256 key")]
    UnsupportedKey,
    /// The token has no private key for the signing certificate.
    #[error(
        "the token has no private key with the ID {id} (hexadecimal) for the certificate with the \
         SKI {ski}; import the key with this ID, or specify its ID in KeyIds or AltID"
    )]
    KeyMissing {
        /// The `CKA_ID` that was searched for, in hexadecimal.
        id: String,
        /// The subject key identifier of the signing certificate, in hexadecimal.
        ski: String,
    },
    /// The key cannot sign, or does not belong to the signing certificate.
    #[error(transparent)]
    Signing(#[from] SigningError),
}

/// The orderer's signing identity.
pub(super) struct LocalIdentity {
    pub(super) signer: Arc<dyn Signer>,
    pub(super) expires_at: UnixTime,
    pub(super) ca_expires_at: Option<UnixTime>,
    hsm: Option<Arc<HsmSigner>>,
}

impl LocalIdentity {
    /// Loads the identity and checks that its key is usable. Blocks the calling thread.
    pub(super) fn load(general: &General) -> Result<Self, OrdererError> {
        let dir = &general.local_msp_dir;
        let msp_id = &general.local_msp_id;
        for warning in msp_dir_warnings(dir) {
            warn!(target: LOG_TARGET, "{warning}");
        }
        if let Some(options) = &general.bccsp.pkcs11 {
            let (_, identity) = LocalMsp::load_without_key(dir, msp_id)?;
            let signer = Arc::new(HsmSigner::open(options, &identity)?);
            return Ok(Self {
                expires_at: identity.expires_at(),
                ca_expires_at: identity.ca_expires_at(),
                hsm: Some(signer.clone()),
                signer,
            });
        }
        let key_store = general.bccsp.key_store.clone();
        let key_store = key_store.unwrap_or_else(|| dir.join("keystore"));
        let local = LocalMsp::load_with_key_store(dir, msp_id, &key_store)?;
        Ok(Self {
            expires_at: local.expires_at(),
            ca_expires_at: local.identity().ca_expires_at(),
            hsm: None,
            signer: Arc::new(local),
        })
    }

    /// Starts to monitor the HSM, if the key is in one. The health check returns the last probe's
    /// result, so that its unauthenticated clients cannot load the HSM.
    pub(super) fn monitor(&self, health: &Health, clock: &Clock, tasks: &Tasks) {
        let Some(signer) = self.hsm.clone() else {
            return;
        };
        let checked = signer.clone();
        health.register("HSM", move || std::future::ready(checked.check().map_err(Into::into)));
        let clock = clock.clone();
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("monitor the HSM", async move {
            while shutdown.run(clock.sleep(SIGNER_PROBE_INTERVAL)).await.is_some() {
                let signer = signer.clone();
                shutdown.run(blocking("probe the HSM", move || signer.probe())).await;
            }
        });
    }
}

struct HsmSigner {
    msp_id: String,
    creator: Bytes,
    key: SigningKey,
    /// The error of the last probe, if it failed.
    outage: Mutex<Option<SigningError>>,
    /// The number of probes that have failed since the last success.
    failed_probes: AtomicU32,
}

impl HsmSigner {
    fn open(options: &Pkcs11, identity: &Identity) -> Result<Self, HsmKeyError> {
        let spki = identity.certificate().public_key().spki_der();
        let public = PublicKey::from_spki_der(spki)
            .ok()
            .filter(|public| public.scheme() == SignatureScheme::EcdsaP256)
            .ok_or(HsmKeyError::UnsupportedKey)?;
        // Fabric derives the SKI from the key, and ignores the certificate's extension.
        let point = spki.last_chunk::<POINT_BYTES>().ok_or(HsmKeyError::UnsupportedKey)?;
        let hash = SecureHash::sha256(point);
        let ski = hex::encode(hash.as_bytes());
        let id = options.key_ids.get(&ski).or(options.alt_id.as_ref());
        let id = id.map_or(&hash.as_bytes()[..], String::as_bytes);
        let hsm = Hsm::open(&quorate_hsm::Options {
            library: options.library.clone(),
            token: options.label.clone(),
            pin: options.pin.clone(),
            sessions: DEFAULT_SESSIONS,
            timeout: HSM_TIMEOUT,
        })?;
        let Some(key) = hsm.signing_key_by_id(id, &public)? else {
            let id = hex::encode(id);
            return Err(HsmKeyError::KeyMissing { id, ski });
        };
        key.sign(SIGNER_PROBE)?;
        Ok(Self {
            msp_id: identity.msp_id().to_owned(),
            creator: identity.serialized().into(),
            key,
            outage: Mutex::default(),
            failed_probes: AtomicU32::new(0),
        })
    }

    fn check(&self) -> Result<(), SigningError> {
        lock(&self.outage).clone().map_or(Ok(()), Err)
    }

    fn probe(&self) {
        let failure = self.key.sign(SIGNER_PROBE).err();
        if failure.is_some() {
            self.failed_probes.fetch_add(1, Ordering::Relaxed);
        } else {
            self.failed_probes.store(0, Ordering::Relaxed);
        }
        let previous = std::mem::replace(&mut *lock(&self.outage), failure.clone());
        match (previous, failure) {
            (None, Some(error)) => error!(target: LOG_TARGET, "The HSM has failed: {error}"),
            (Some(_), None) => info!(target: LOG_TARGET, "The HSM is available again"),
            _ => {}
        }
    }
}

impl Signer for HsmSigner {
    fn creator(&self) -> Bytes {
        self.creator.clone()
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError> {
        // `SigningKey` converts the HSM's signature to low-S and verifies it.
        let attempt = || self.check().and_then(|()| self.key.sign(message));
        let mut signed = attempt();
        for retry in 0..MAX_RETRIES {
            match &signed {
                Ok(_) => break,
                Err(_) if self.failed_probes.load(Ordering::Relaxed) >= MAX_FAILED_PROBES => break,
                Err(error) if retry == 0 => {
                    warn!(target: LOG_TARGET, "Retrying a signature: {error}")
                }
                Err(_) => {}
            }
            run_blocking(|| std::thread::sleep(RETRY_INTERVAL));
            signed = attempt();
        }
        let signature = signed.map_err(|error| SignError {
            msp_id: self.msp_id.clone(),
            reason: error.to_string(),
        })?;
        let signature = p256::ecdsa::Signature::from_slice(signature.as_bytes())
            .expect("a verified signature is well formed");
        Ok(signature.to_der().as_bytes().to_vec())
    }
}
