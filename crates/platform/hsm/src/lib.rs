//! Private keys that are generated and used in a hardware security module (HSM) and never leave it.
//!
//! The HSM is accessed through its vendor's PKCS#11 library. [`Hsm::open`] logs in,
//! [`Hsm::generate`] creates a labelled key pair, and [`Hsm::keys`] lists the key pairs.
//! [`Hsm::signing_key`] returns a [`SigningKey`], so that other code need not know about the HSM.
//!
//! An HSM can hang, restart or be unreachable for a long time. Library calls therefore run on
//! dedicated threads, and callers wait at most [`Options::timeout`]. At shutdown, a thread that
//! still hangs after one second is abandoned. After a connection error, a call is retried with a
//! new session, and then with a reinitialised library. If that also fails, the error is
//! [transient](HsmError::is_transient) and the next request tries again, so no restart is needed
//! when the HSM returns. A rejected PIN is never retried, because tokens lock after a few failed
//! logins.
//!
//! The PIN never appears in messages or `Debug` output.

mod error;
mod library;
mod token;
mod workers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cryptoki::object::ObjectClass;
use quorate_identity::{PublicKey, RemoteError, RemoteSigner, SignatureScheme, SigningKey};
use quorate_runtime::Secret;

pub use error::HsmError;
use token::KeyName;
use workers::WorkerPool;

/// The default timeout for one HSM request (`cryptoServiceTimeout`).
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The default number of concurrent HSM requests. Each uses its own PKCS#11 session.
pub const DEFAULT_SESSIONS: usize = 4;

/// The maximum number of PKCS#11 sessions that can be configured.
pub const MAX_SESSIONS: usize = 64;

/// The settings for connecting to an HSM token.
#[derive(Debug, Clone)]
pub struct Options {
    /// The path of the vendor's PKCS#11 library.
    pub library: PathBuf,
    /// The label of the token, which some vendors call a partition.
    pub token: String,
    /// The user PIN of the token.
    pub pin: Secret,
    /// The number of concurrent PKCS#11 sessions. The default is [`DEFAULT_SESSIONS`].
    pub sessions: usize,
    /// The timeout for one HSM request. The default is [`DEFAULT_TIMEOUT`].
    pub timeout: Duration,
}

/// A key pair stored in the HSM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredKey {
    /// The label of the key pair in the token.
    pub label: String,
    /// The public key of the pair.
    pub public: PublicKey,
}

/// A handle to one token of an HSM. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Hsm {
    token: String,
    workers: Arc<WorkerPool>,
}

impl Hsm {
    /// Connects and logs in to the token, so that a wrong library path, label or PIN is detected
    /// immediately. Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if the library cannot be loaded, the token is missing, the PIN is rejected
    /// or the HSM is unavailable.
    pub fn open(options: &Options) -> Result<Self, HsmError> {
        let hsm =
            Self { token: options.token.clone(), workers: Arc::new(WorkerPool::start(options)?) };
        hsm.workers.run(true, |_| Ok(()))?;
        Ok(hsm)
    }

    /// Returns the label of the PKCS#11 token that this handle is logged in to.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Lists the token's P-256 and Ed25519 key pairs, sorted by label. Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if the HSM is unavailable or does not respond in time.
    pub fn keys(&self) -> Result<Vec<StoredKey>, HsmError> {
        self.workers.run(true, |session| session.keys())
    }

    /// Returns the public key of the key pair with this label, or `None` if there is no such pair.
    /// Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if the HSM is unavailable, several keys have this label, or the key type is
    /// unsupported.
    pub fn public_key(&self, label: &str) -> Result<Option<PublicKey>, HsmError> {
        let label = label.to_owned();
        self.workers.run(true, move |session| session.public_key(&label))
    }

    /// Generates a key pair whose private key cannot be extracted, and returns the public key.
    /// Blocks the calling thread.
    ///
    /// # Errors
    /// Returns [`HsmError::LabelTaken`] if a key with this label exists, or another error if the
    /// HSM fails.
    pub fn generate(&self, label: &str, scheme: SignatureScheme) -> Result<PublicKey, HsmError> {
        let owned_label = label.to_owned();
        // This check also repairs a broken session. The generation itself must not be retried,
        // because that could create two keys.
        let exists = self.workers.run(true, move |session| session.has_label(&owned_label))?;
        if exists {
            return Err(HsmError::LabelTaken {
                token: self.token.clone(),
                label: label.to_owned(),
            });
        }
        let label = label.to_owned();
        self.workers.run(false, move |session| session.generate(&label, scheme))
    }

    /// Generates a secret key for [`Hsm::hmac`] that cannot be extracted, unless one has this label.
    /// Returns whether it was generated. Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if the HSM is unavailable or does not support generic secret keys.
    pub fn ensure_secret(&self, label: &str) -> Result<bool, HsmError> {
        let name = KeyName::Label(label.to_owned());
        let found = self
            .workers
            .run(true, move |session| session.find_unique(ObjectClass::SECRET_KEY, &name))?;
        if found.is_some() {
            return Ok(false);
        }
        let label = label.to_owned();
        self.workers.run(false, move |session| session.generate_secret(&label))?;
        Ok(true)
    }

    /// Returns the HMAC-SHA-256 of `message` under the secret key with this label, or `None` if
    /// there is no such key. Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if the HSM is unavailable or several secret keys have this label.
    pub fn hmac(&self, label: &str, message: &[u8]) -> Result<Option<Vec<u8>>, HsmError> {
        let name = KeyName::Label(label.to_owned());
        let message = message.to_vec();
        self.workers.run(true, move |session| session.hmac(&name, &message))
    }

    /// Returns a signing key backed by the key pair with this label, after checking that its public
    /// key is `public`. Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if the key is missing or does not match `public`, or if the HSM is
    /// unavailable.
    pub fn signing_key(&self, label: &str, public: &PublicKey) -> Result<SigningKey, HsmError> {
        match self.public_key(label)? {
            Some(actual) if actual == *public => {}
            Some(actual) => {
                return Err(HsmError::KeyMismatch {
                    token: self.token.clone(),
                    label: label.to_owned(),
                    expected: public.to_string_short(),
                    actual: actual.to_string_short(),
                });
            }
            None => {
                return Err(HsmError::KeyMissing {
                    token: self.token.clone(),
                    label: label.to_owned(),
                });
            }
        }
        Ok(self.remote_key(KeyName::Label(label.to_owned()), public))
    }

    /// Returns a signing key backed by the private key whose `CKA_ID` is `id`, or `None` if there
    /// is none. If that key does not belong to `public`, signing fails. Blocks the calling thread.
    ///
    /// # Errors
    /// Returns an error if the HSM is unavailable or several private keys have this ID.
    pub fn signing_key_by_id(
        &self,
        id: &[u8],
        public: &PublicKey,
    ) -> Result<Option<SigningKey>, HsmError> {
        let name = KeyName::Id(id.to_vec());
        let key = self.remote_key(name.clone(), public);
        let found = self
            .workers
            .run(true, move |session| session.find_unique(ObjectClass::PRIVATE_KEY, &name))?;
        Ok(found.map(|_| key))
    }

    fn remote_key(&self, name: KeyName, public: &PublicKey) -> SigningKey {
        let signer = HsmSigner { hsm: self.clone(), name, scheme: public.scheme() };
        SigningKey::remote(public.clone(), Arc::new(signer))
    }
}

/// Signs with one private key in an HSM token.
#[derive(Debug)]
struct HsmSigner {
    hsm: Hsm,
    name: KeyName,
    scheme: SignatureScheme,
}

impl RemoteSigner for HsmSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, RemoteError> {
        let name = self.name.clone();
        let scheme = self.scheme;
        let message = message.to_vec();
        let sign = move || {
            self.hsm.workers.run(true, move |session| session.sign(&name, scheme, &message))
        };
        run_blocking(sign).map_err(RemoteError::from)
    }
}

impl From<HsmError> for RemoteError {
    fn from(error: HsmError) -> Self {
        Self {
            transient: error.is_transient(),
            reason: quorate_runtime::tasks::error_chain(&error),
        }
    }
}

/// Runs blocking work without stalling other async tasks. TLS handshakes sign on a Tokio worker
/// thread, so its other tasks are moved to another thread first.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    let is_multi_thread_runtime = Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_multi_thread_runtime { tokio::task::block_in_place(work) } else { work() }
}
