//! A key store for the root CA or the signers, whose private keys may be in an HSM.
//!
//! An entry's alias is also the label of its key in the HSM. HSM keys are never replaced or deleted.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use quorate_hsm::{Hsm, HsmError};
use quorate_identity::key_store::Entry;
use quorate_identity::{
    CertificatePath, Identity, KeyPair, KeyStore, KeyStoreError, SignatureScheme, SigningKey,
};
use quorate_node_keys::hsm::HsmConfiguration;
use quorate_runtime::Secret;

/// Where the keys of the signers or of the root CA are stored.
#[derive(Debug, Clone)]
pub struct SignerOptions {
    /// The directory of the key store.
    pub directory: PathBuf,
    /// The password of the key store.
    pub password: Secret,
    /// The HSM in which new keys are generated. If `None`, they are written to the key store.
    pub hsm: Option<HsmConfiguration>,
}

/// The reason why the keys or files of a CA cannot be accessed.
#[derive(Debug, thiserror::Error)]
pub enum CaKeysError {
    /// The key store cannot be read or written, or has an invalid entry.
    #[error(transparent)]
    Store(Box<KeyStoreError>),
    /// The HSM is unavailable or misconfigured.
    #[error(transparent)]
    Hsm(#[from] HsmError),
    /// The private key with this alias cannot be found.
    #[error(
        "the private key {0} is neither in the key store nor in a configured HSM; check \
         cryptoServiceConf, or --hsm-config for the root CA"
    )]
    KeyMissing(String),
    /// A file or directory cannot be read, written or locked.
    #[error("cannot access {}", .0.display())]
    Io(PathBuf, #[source] io::Error),
}

impl From<KeyStoreError> for CaKeysError {
    fn from(error: KeyStoreError) -> Self {
        Self::Store(Box::new(error))
    }
}

/// Creates `directory` if necessary, and excludes other writers until the result is dropped.
pub(crate) fn lock(directory: &Path) -> Result<File, CaKeysError> {
    quorate_node_keys::open_lock(directory)
        .and_then(|file| file.lock().map(|()| file))
        .map_err(|source| CaKeysError::Io(directory.to_owned(), source))
}

/// An open key store. Changes are lost unless [`CaKeys::save`] is called.
pub(crate) struct CaKeys<'a> {
    options: &'a SignerOptions,
    path: PathBuf,
    store: KeyStore,
    /// Connected on first use, so that entries can be listed and removed without the HSM.
    hsm: Option<Hsm>,
}

impl<'a> CaKeys<'a> {
    /// Reads the key store called `file`. A missing file has no entries.
    pub(crate) fn read(options: &'a SignerOptions, file: &str) -> Result<Self, CaKeysError> {
        let path = options.directory.join(file);
        let store = KeyStore::read_or_new(&path, options.password.expose())?;
        Ok(Self { options, path, store, hsm: None })
    }

    pub(crate) fn save(&self) -> Result<(), CaKeysError> {
        Ok(self.store.write(&self.path, self.options.password.expose())?)
    }

    pub(crate) fn aliases(&self) -> impl Iterator<Item = &str> {
        self.store.aliases()
    }

    fn hsm(&mut self) -> Result<Option<&Hsm>, HsmError> {
        if let (None, Some(configuration)) = (&self.hsm, &self.options.hsm) {
            self.hsm = Some(Hsm::open(&configuration.options)?);
        }
        Ok(self.hsm.as_ref())
    }

    /// Adds an entry with a new key and no certificates. The key is P-256, which every external CA
    /// can certify, unless the HSM's configuration selects another scheme.
    pub(crate) fn generate(&mut self, alias: &str) -> Result<SigningKey, CaKeysError> {
        let configured = self.options.hsm.as_ref();
        let scheme = configured.map_or(SignatureScheme::EcdsaP256, |hsm| hsm.scheme);
        let key = match self.hsm()? {
            Some(hsm) => hsm.signing_key(alias, &hsm.generate(alias, scheme)?)?,
            None => KeyPair::generate(scheme).into(),
        };
        let entry =
            Entry { certificates: Vec::new(), private_key: key.pair().map(KeyPair::to_pkcs8) };
        self.store.insert_entry(alias, entry);
        Ok(key)
    }

    /// Returns an entry's key. A key in the file stays usable after an HSM is configured, so that a
    /// former doorman can still sign its CRL.
    pub(crate) fn key(&mut self, alias: &str) -> Result<SigningKey, CaKeysError> {
        if let Some(pkcs8) = self.store.private_key(alias) {
            let path = self.path.clone();
            let alias = alias.to_owned();
            let pair = KeyPair::from_pkcs8(pkcs8).map_err(|source| KeyStoreError::Key {
                path,
                alias,
                source,
            })?;
            return Ok(pair.into());
        }
        let missing = || CaKeysError::KeyMissing(alias.to_owned());
        let hsm = self.hsm()?.ok_or_else(missing)?;
        Ok(hsm.signing_key(alias, &hsm.public_key(alias)?.ok_or_else(missing)?)?)
    }

    pub(crate) fn is_in_hsm(&self, alias: &str) -> bool {
        self.store.private_key(alias).is_none()
    }

    /// Returns an entry's certificates, or `None` if its key is not certified yet.
    pub(crate) fn certificates(&self, alias: &str) -> Result<Option<CertificatePath>, CaKeysError> {
        let ders = self.store.certificates(alias).filter(|ders| !ders.is_empty());
        let path = self.path.clone();
        let alias = alias.to_owned();
        let parsed = ders.map(CertificatePath::from_ders).transpose();
        Ok(parsed.map_err(|source| KeyStoreError::Certificate { path, alias, source })?)
    }

    /// Combines an entry's key with its certificates.
    pub(crate) fn identity(
        &mut self,
        alias: &str,
        certificates: CertificatePath,
    ) -> Result<Identity, CaKeysError> {
        let identity = Identity::new(self.key(alias)?, certificates);
        let path = self.path.clone();
        let alias = alias.to_owned();
        Ok(identity.map_err(|source| KeyStoreError::Mismatch { path, alias, source })?)
    }

    pub(crate) fn set_certificates(&mut self, alias: &str, path: &CertificatePath) {
        let entry = Entry {
            certificates: path.to_ders(),
            private_key: self.store.private_key(alias).cloned(),
        };
        self.store.insert_entry(alias, entry);
    }

    pub(crate) fn remove(&mut self, alias: &str) {
        self.store.remove(alias);
    }
}
