//! Signing keys whose private key is either in this process or in an HSM.
//!
//! A [`SigningKey`] is a public key with a means of signing. One that is converted from a
//! [`KeyPair`] always signs successfully. One that is created with [`SigningKey::remote`] calls a
//! [`RemoteSigner`], such as an HSM, which may be unreachable. Callers must therefore handle
//! [`SigningError`].
//!
//! A signature from an HSM is normalised to low-S form and verified before it is used. This keeps
//! invalid signatures from leaving the node, and detects an HSM that holds an unexpected key.

#![cfg(not(target_family = "wasm"))]

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::sign::{Signer as TlsSigner, SigningKey as TlsSigningKey};
use rustls::{SignatureAlgorithm as TlsSignatureAlgorithm, SignatureScheme as TlsSignatureScheme};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::account::AccountId;
use crate::keys::{KeyPair, PublicKey, Signature, SignatureScheme};

/// The maximum number of TLS handshakes in this process that may wait for a remote signature at
/// once. Each one blocks a thread, and unauthenticated clients can start any number of handshakes.
/// With all its threads blocked, the runtime could not even deliver the awaited signatures.
const MAX_WAITING_HANDSHAKES: usize = 256;

/// The number of TLS handshakes that are currently waiting for a signature from an HSM or another
/// process.
static WAITING_HANDSHAKES: AtomicUsize = AtomicUsize::new(0);

/// The reason why a signing key failed to sign.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SigningError {
    /// The HSM is unreachable, is busy or timed out. A retry may succeed.
    #[error("signing with the key {key} is temporarily unavailable: {reason}")]
    Unavailable {
        /// The fingerprint of the public key for which signing failed.
        key: String,
        /// The error message of the remote signer.
        reason: String,
    },
    /// The HSM rejected the signing request. Retries will fail until an operator intervenes.
    #[error(
        "the HSM refused to sign with the key {key}, and retries will fail until the cause is \
         fixed: {reason}"
    )]
    Rejected {
        /// The fingerprint of the public key for which signing failed.
        key: String,
        /// The error message of the remote signer.
        reason: String,
    },
    /// The HSM returned a signature that does not match the expected public key.
    #[error(
        "the signature from the HSM does not match the key {key}; the HSM holds a different \
         key under this label"
    )]
    WrongKey {
        /// The fingerprint of the public key that the HSM's signature should have matched.
        key: String,
    },
}

impl SigningError {
    /// Returns whether retrying the signing request may succeed without operator intervention.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }
}

/// An error reported by a remote signer, such as an HSM.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct RemoteError {
    /// The error message for the operator. It never contains a PIN.
    pub reason: String,
    /// Whether retrying the request to the remote signer may succeed without operator intervention.
    pub transient: bool,
}

/// Signs with one private key that is held outside this process, for example in an HSM.
///
/// A call may block the thread until the signer's own timeout expires.
pub trait RemoteSigner: fmt::Debug + Send + Sync {
    /// Signs `message` and returns a 64-byte signature. For ECDSA, the result is R and S, 32 bytes
    /// each, over the SHA-256 hash of the message.
    ///
    /// # Errors
    /// Returns an error if signing fails. The error states whether a retry may succeed.
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, RemoteError>;
}

/// A public key together with a local or remote means of signing for it. Cheap to clone.
#[derive(Clone)]
pub struct SigningKey(KeyLocation);

#[derive(Clone)]
enum KeyLocation {
    Local(KeyPair),
    Remote { public: PublicKey, signer: Arc<dyn RemoteSigner> },
    // An account key or a fresh key, for which a plain key signs.
    Derived { public: PublicKey, plain: Arc<SigningKey> },
    // A key that a key succession has replaced, for which its party's signing key signs.
    Replaced { public: PublicKey, plain: Arc<SigningKey> },
}

impl From<KeyPair> for SigningKey {
    fn from(pair: KeyPair) -> Self {
        Self(KeyLocation::Local(pair))
    }
}

impl SigningKey {
    /// Creates a signing key whose private key is held by `signer`.
    #[must_use]
    pub fn remote(public: PublicKey, signer: Arc<dyn RemoteSigner>) -> Self {
        Self(KeyLocation::Remote { public, signer })
    }

    /// Returns the means of signing for the [account key](PublicKey::for_account) with this `id`.
    #[must_use]
    pub fn for_account(&self, id: AccountId) -> Self {
        let plain = match &self.0 {
            KeyLocation::Derived { plain, .. } => Arc::clone(plain),
            KeyLocation::Local(_) | KeyLocation::Remote { .. } => Arc::new(self.clone()),
            KeyLocation::Replaced { public, plain } => {
                return plain.for_replaced(public.for_account(id));
            }
        };
        Self(KeyLocation::Derived { public: self.public().for_account(id), plain })
    }

    /// Returns the means of signing with this key for `replaced`, which a key succession has replaced.
    /// [`PublicKey::verify_for_replaced`] verifies its signatures.
    #[must_use]
    pub fn for_replaced(&self, replaced: PublicKey) -> Self {
        Self(KeyLocation::Replaced { public: replaced, plain: Arc::new(self.clone()) })
    }

    /// Returns the means of signing for the fresh key `public`, whose Ed25519 key is that of `pair`.
    pub(crate) fn fresh(public: PublicKey, pair: KeyPair) -> Self {
        Self(KeyLocation::Derived { public, plain: Arc::new(pair.into()) })
    }

    /// Returns the public key for which this signs.
    #[must_use]
    pub fn public(&self) -> &PublicKey {
        match &self.0 {
            KeyLocation::Local(pair) => pair.public(),
            KeyLocation::Remote { public, .. }
            | KeyLocation::Derived { public, .. }
            | KeyLocation::Replaced { public, .. } => public,
        }
    }

    /// Returns the key pair, or `None` if the private key is held outside this process, or if this is an
    /// account key, a fresh key or a replaced key.
    #[must_use]
    pub fn pair(&self) -> Option<&KeyPair> {
        match &self.0 {
            KeyLocation::Local(pair) => Some(pair),
            KeyLocation::Remote { .. }
            | KeyLocation::Derived { .. }
            | KeyLocation::Replaced { .. } => None,
        }
    }

    /// Returns whether the private key is held outside this process, in which case signing may
    /// block or fail.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        match &self.0 {
            KeyLocation::Local(_) => false,
            KeyLocation::Remote { .. } => true,
            KeyLocation::Derived { plain, .. } | KeyLocation::Replaced { plain, .. } => {
                plain.is_remote()
            }
        }
    }

    /// Signs a message. With a remote key, blocks until the HSM responds.
    ///
    /// # Errors
    /// Returns an error if the remote signer fails or returns an invalid signature. Local keys
    /// never fail.
    pub fn sign(&self, message: &[u8]) -> Result<Signature, SigningError> {
        let (public, signer) = match &self.0 {
            KeyLocation::Local(pair) => return Ok(pair.sign(message)),
            KeyLocation::Remote { public, signer } => (public, signer),
            KeyLocation::Derived { public, plain } => {
                return plain.sign(&public.signed_bytes(message));
            }
            KeyLocation::Replaced { public, plain } => {
                return plain.sign(&public.signed_bytes_when_replaced(message));
            }
        };
        let key = || public.to_string_short();
        let bytes = signer.sign(message).map_err(|error| {
            let key = key();
            let reason = error.reason;
            match error.transient {
                true => SigningError::Unavailable { key, reason },
                false => SigningError::Rejected { key, reason },
            }
        })?;
        let wrong_key = || SigningError::WrongKey { key: key() };
        let signature = match public.scheme() {
            SignatureScheme::Ed25519 => Signature::from_bytes(&bytes),
            SignatureScheme::EcdsaP256 => {
                let normalised = p256::ecdsa::Signature::from_slice(&bytes)
                    .map_err(|_| wrong_key())?
                    .normalize_s();
                Signature::from_bytes(&normalised.to_bytes())
            }
        }
        .map_err(|_| wrong_key())?;
        public.verify(message, &signature).map_err(|_| wrong_key())?;
        Ok(signature)
    }

    /// Converts the key to a rustls signing key for TLS handshakes.
    pub(crate) fn for_tls(&self) -> Arc<dyn TlsSigningKey> {
        match &self.0 {
            KeyLocation::Local(pair) => {
                // The bytes are borrowed, so that the only copy of the encoded key is the one that
                // is zeroised on drop.
                let pkcs8 = pair.to_pkcs8();
                let der = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(&pkcs8[..]));
                rustls::crypto::aws_lc_rs::sign::any_supported_type(&der)
                    .expect("the crypto provider supports Ed25519 and P-256")
            }
            KeyLocation::Remote { .. }
            | KeyLocation::Derived { .. }
            | KeyLocation::Replaced { .. } => Arc::new(RemoteTlsKey(self.clone())),
        }
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SigningKey")
            .field("public", self.public())
            .field("remote", &self.is_remote())
            .finish()
    }
}

/// Encodes a signature for X.509 and TLS, which use DER for ECDSA signatures.
pub(crate) fn encode_for_x509(scheme: SignatureScheme, signature: &Signature) -> Vec<u8> {
    match scheme {
        SignatureScheme::Ed25519 => signature.as_bytes().to_vec(),
        SignatureScheme::EcdsaP256 => p256::ecdsa::Signature::from_slice(signature.as_bytes())
            .expect("a verified signature is well formed")
            .to_der()
            .as_bytes()
            .to_vec(),
    }
}

/// Adapts a remote signing key for use in rustls handshakes.
#[derive(Debug)]
struct RemoteTlsKey(SigningKey);

impl TlsSigningKey for RemoteTlsKey {
    fn choose_scheme(&self, offered: &[TlsSignatureScheme]) -> Option<Box<dyn TlsSigner>> {
        offered
            .contains(&self.scheme())
            .then(|| Box::new(RemoteTlsKey(self.0.clone())) as Box<dyn TlsSigner>)
    }

    fn algorithm(&self) -> TlsSignatureAlgorithm {
        match self.0.public().scheme() {
            SignatureScheme::Ed25519 => TlsSignatureAlgorithm::ED25519,
            SignatureScheme::EcdsaP256 => TlsSignatureAlgorithm::ECDSA,
        }
    }
}

/// A permit for one TLS handshake to wait for a signature from an HSM or another process. It is
/// released on drop.
struct HandshakePermit;

impl HandshakePermit {
    /// Acquires a permit, or returns `None` if the limit of waiting handshakes is reached.
    fn try_acquire() -> Option<Self> {
        let already_waiting = WAITING_HANDSHAKES.fetch_add(1, Ordering::AcqRel);
        let permit = Self;
        (already_waiting < MAX_WAITING_HANDSHAKES).then_some(permit)
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        WAITING_HANDSHAKES.fetch_sub(1, Ordering::AcqRel);
    }
}

impl TlsSigner for RemoteTlsKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let Some(_permit) = HandshakePermit::try_acquire() else {
            return Err(rustls::Error::General(format!(
                "handshake rejected: {MAX_WAITING_HANDSHAKES} handshakes are already waiting \
                 for a signature"
            )));
        };
        self.0
            .sign(message)
            .map(|signature| encode_for_x509(self.0.public().scheme(), &signature))
            .map_err(|error| rustls::Error::General(error.to_string()))
    }

    fn scheme(&self) -> TlsSignatureScheme {
        match self.0.public().scheme() {
            SignatureScheme::Ed25519 => TlsSignatureScheme::ED25519,
            SignatureScheme::EcdsaP256 => TlsSignatureScheme::ECDSA_NISTP256_SHA256,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{RwLock, mpsc};
    use std::thread;
    use std::time::Duration;

    use super::*;

    /// A fake HSM that blocks while the test holds its lock.
    #[derive(Debug)]
    struct BlockingSigner {
        pair: KeyPair,
        busy: Arc<RwLock<()>>,
    }

    impl RemoteSigner for BlockingSigner {
        fn sign(&self, message: &[u8]) -> Result<Vec<u8>, RemoteError> {
            let _guard = self.busy.read().unwrap();
            Ok(self.pair.sign(message).as_bytes().to_vec())
        }
    }

    #[test]
    fn handshakes_waiting_for_hsm_are_limited() {
        let busy = Arc::new(RwLock::new(()));
        let pair = KeyPair::generate(SignatureScheme::Ed25519);
        let public = pair.public().clone();
        let hsm = BlockingSigner { pair, busy: busy.clone() };
        let key = SigningKey::remote(public, Arc::new(hsm)).for_tls();
        let (done, outcomes) = mpsc::channel();
        let busy_guard = busy.write().unwrap();
        for _ in 0..=MAX_WAITING_HANDSHAKES {
            let key = key.clone();
            let done = done.clone();
            thread::spawn(move || {
                let signer = key.choose_scheme(&[TlsSignatureScheme::ED25519]).unwrap();
                done.send(signer.sign(b"handshake").is_ok()).unwrap();
            });
        }
        // Only the handshake that exceeds the limit can have a result yet.
        let first = outcomes.recv_timeout(Duration::from_secs(30));
        drop(busy_guard);
        assert_eq!(first, Ok(false));
        for _ in 0..MAX_WAITING_HANDSHAKES {
            assert_eq!(outcomes.recv(), Ok(true));
        }
    }
}
