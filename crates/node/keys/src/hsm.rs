//! Provides a node's private keys from its HSMs.
//!
//! Certificates stay in the certificates directory. Private keys are in the HSM, are found by
//! label, and are never written to a file. An existing key is always reused and never replaced, and
//! a missing key is generated in the HSM. [`list`] and [`generate`] implement
//! `quorate keys list` and `quorate keys generate hsm`.
//!
//! The legal identity has a *deposit secret* next to it, from which the deposit key is derived. ECDH
//! with the identity key would exclude Ed25519 keys, and keys that are permitted only to sign.

use quorate_flow::SigningRetries;
use quorate_hsm::{Hsm, HsmError, Options, StoredKey};
use quorate_identity::node_keys::{KeyProvider, KeyPurpose};
use quorate_identity::{DepositKey, KeyPair, PublicKey, RemoteError, SignatureScheme, SigningKey};

/// The message whose HMAC yields the deposit key. Changing it makes all deposits unreadable.
const DEPOSIT_KEY_CONTEXT: &[u8] = b"quorate deposit key";

/// Where the node's private keys are stored, and what happens when they are unavailable.
#[derive(Debug, Clone, Default)]
pub struct CryptoServices {
    /// The HSM that stores the node CA, legal identity and notary service keys. If `None`, they are
    /// stored in files.
    pub identity: Option<HsmConfiguration>,
    /// The HSM that stores the TLS key. If `None`, the key is stored in a file.
    pub tls: Option<HsmConfiguration>,
    /// The labels of the node's keys in the HSM.
    pub aliases: KeyAliases,
    /// The retry policy for a flow whose signing key is unavailable.
    pub flow_retries: SigningRetries,
}

/// The configuration of one HSM.
#[derive(Debug, Clone)]
pub struct HsmConfiguration {
    /// The settings for connecting to the HSM.
    pub options: Options,
    /// The signature scheme of identity keys generated in the HSM.
    pub scheme: SignatureScheme,
}

/// The label of each of the node's keys in an HSM.
#[derive(Debug, Clone)]
pub struct KeyAliases(pub [(KeyPurpose, String); 4]);

impl Default for KeyAliases {
    fn default() -> Self {
        Self(KeyPurpose::ALL.map(|purpose| (purpose, purpose.alias().to_owned())))
    }
}

impl KeyAliases {
    /// Returns the HSM label of the key used for `purpose`.
    #[must_use]
    pub fn get(&self, purpose: KeyPurpose) -> &str {
        let found = self.0.iter().find(|(candidate, _)| *candidate == purpose);
        found.map_or(purpose.alias(), |(_, alias)| alias)
    }

    /// Returns the HSM label of the deposit secret. No configured alias can contain a dot.
    #[must_use]
    pub fn deposit_secret(&self) -> String {
        deposit_secret_of(self.get(KeyPurpose::LegalIdentity))
    }
}

fn deposit_secret_of(identity_label: &str) -> String {
    format!("{identity_label}.deposit")
}

/// Logged-in connections to the configured HSMs. If no HSM is configured, keys are stored in files.
#[derive(Default)]
pub(crate) struct HsmKeyProvider {
    identity: Option<(Hsm, SignatureScheme)>,
    tls: Option<Hsm>,
    pub(crate) aliases: KeyAliases,
}

impl HsmKeyProvider {
    /// Logs in to the configured HSMs. Blocks the calling thread.
    pub(crate) fn open(services: Option<&CryptoServices>) -> Result<Self, HsmError> {
        let Some(services) = services else {
            return Ok(Self::default());
        };
        let identity = match &services.identity {
            Some(HsmConfiguration { options, scheme }) => Some((Hsm::open(options)?, *scheme)),
            None => None,
        };
        let tls = match &services.tls {
            Some(config) => Some(Hsm::open(&config.options)?),
            None => None,
        };
        Ok(Self { identity, tls, aliases: services.aliases.clone() })
    }

    fn hsm_for(&self, purpose: KeyPurpose) -> Option<&Hsm> {
        match purpose {
            KeyPurpose::Tls => self.tls.as_ref(),
            _ => self.identity.as_ref().map(|(hsm, _)| hsm),
        }
    }

    /// Derives the deposit key. Returns `None` if no HSM holds the deposit secret.
    pub(crate) fn deposit_key(&self) -> Result<Option<DepositKey>, HsmError> {
        let Some(hsm) = self.hsm_for(KeyPurpose::LegalIdentity) else {
            return Ok(None);
        };
        let secret = hsm.hmac(&self.aliases.deposit_secret(), DEPOSIT_KEY_CONTEXT)?;
        Ok(secret.as_deref().map(DepositKey::from_secret))
    }

    /// Returns the secret from which the deposit key of `identity` is derived, whatever its label.
    pub(crate) fn secret_of(&self, identity: &PublicKey) -> Result<Option<[u8; 32]>, HsmError> {
        let Some(hsm) = self.hsm_for(KeyPurpose::LegalIdentity) else {
            return Ok(None);
        };
        let Some(key) = hsm.keys()?.into_iter().find(|it| it.public == *identity) else {
            return Ok(None);
        };
        let secret = hsm.hmac(&deposit_secret_of(&key.label), DEPOSIT_KEY_CONTEXT)?;
        Ok(secret.and_then(|secret| secret.try_into().ok()))
    }

    /// Generates the deposit secret if the key for `purpose` needs one, and returns whether it did.
    /// It precedes [`Self::ensure_key`], so that a crash leaves no identity without a secret.
    fn ensure_deposit_secret(&self, purpose: KeyPurpose) -> Result<bool, HsmError> {
        match (purpose, self.hsm_for(purpose)) {
            (KeyPurpose::LegalIdentity, Some(hsm)) => {
                hsm.ensure_secret(&self.aliases.deposit_secret())
            }
            _ => Ok(false),
        }
    }

    /// Finds or generates the HSM key for `purpose`. Returns its public key and whether it was
    /// generated, or `None` if no HSM stores keys for this purpose.
    fn ensure_key(&self, purpose: KeyPurpose) -> Option<Result<(PublicKey, bool), HsmError>> {
        let hsm = self.hsm_for(purpose)?;
        let scheme = match (purpose, &self.identity) {
            (KeyPurpose::Tls, _) | (_, None) => SignatureScheme::EcdsaP256,
            (_, Some((_, scheme))) => *scheme,
        };
        let alias = self.aliases.get(purpose);
        Some(match hsm.public_key(alias) {
            Ok(Some(public)) => Ok((public, false)),
            Ok(None) => hsm.generate(alias, scheme).map(|public| (public, true)),
            Err(error) => Err(error),
        })
    }
}

impl KeyProvider for HsmKeyProvider {
    fn is_in_hsm(&self, purpose: KeyPurpose) -> bool {
        self.hsm_for(purpose).is_some()
    }

    fn generate_key(
        &self,
        purpose: KeyPurpose,
        scheme: SignatureScheme,
    ) -> Result<SigningKey, RemoteError> {
        self.ensure_deposit_secret(purpose)?;
        let Some(ensured) = self.ensure_key(purpose) else {
            return Ok(KeyPair::generate(scheme).into());
        };
        let (public, generated) = ensured?;
        let alias = self.aliases.get(purpose);
        tracing::info!(alias, key = public.to_string_short(), generated, "using a key in the HSM");
        self.find_key(purpose, &public)
    }

    fn find_key(&self, purpose: KeyPurpose, public: &PublicKey) -> Result<SigningKey, RemoteError> {
        let hsm = self.hsm_for(purpose).ok_or_else(|| RemoteError {
            reason: "no HSM is configured for this key".to_owned(),
            transient: false,
        })?;
        Ok(hsm.signing_key(self.aliases.get(purpose), public)?)
    }
}

/// A key in one of the node's HSM tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedKey {
    /// The label of the token that holds the key.
    pub token: String,
    /// The key's label and public key.
    pub key: StoredKey,
    /// What this node uses the key for, or `None` if the node does not use it.
    pub purpose: Option<KeyPurpose>,
    /// Whether the HSM key was just generated, by `quorate keys generate hsm`.
    pub generated: bool,
    /// Whether that command generated the deposit secret of this legal identity key.
    pub generated_deposit_secret: bool,
}

/// Lists all keys in the configured HSM tokens. Blocks the calling thread.
///
/// # Errors
/// Returns an error if an HSM is unavailable.
pub fn list(services: &CryptoServices) -> Result<Vec<ListedKey>, HsmError> {
    let provider = HsmKeyProvider::open(Some(services))?;
    let mut listed: Vec<ListedKey> = Vec::new();
    let identity = provider.identity.as_ref().map(|(hsm, _)| hsm);
    for hsm in identity.into_iter().chain(&provider.tls) {
        if listed.iter().any(|known| known.token == hsm.token()) {
            continue;
        }
        for key in hsm.keys()? {
            let purpose = KeyPurpose::ALL.into_iter().find(|purpose| {
                let in_this_token = provider.hsm_for(*purpose).map(Hsm::token) == Some(hsm.token());
                in_this_token && provider.aliases.get(*purpose) == key.label
            });
            listed.push(ListedKey {
                token: hsm.token().to_owned(),
                key,
                purpose,
                generated: false,
                generated_deposit_secret: false,
            });
        }
    }
    Ok(listed)
}

/// Generates the node's missing keys in its HSMs. The notary service key is included only if
/// `with_service` is set. Blocks the calling thread.
///
/// # Errors
/// Returns an error if an HSM is unavailable or does not support the key type.
pub fn generate(services: &CryptoServices, with_service: bool) -> Result<Vec<ListedKey>, HsmError> {
    let provider = HsmKeyProvider::open(Some(services))?;
    let mut keys = Vec::new();
    for purpose in KeyPurpose::ALL {
        if purpose == KeyPurpose::NotaryService && !with_service {
            continue;
        }
        let generated_deposit_secret = provider.ensure_deposit_secret(purpose)?;
        let (Some(hsm), Some(ensured)) = (provider.hsm_for(purpose), provider.ensure_key(purpose))
        else {
            continue;
        };
        let (public, generated) = ensured?;
        keys.push(ListedKey {
            token: hsm.token().to_owned(),
            key: StoredKey { label: provider.aliases.get(purpose).to_owned(), public },
            purpose: Some(purpose),
            generated,
            generated_deposit_secret,
        });
    }
    Ok(keys)
}
