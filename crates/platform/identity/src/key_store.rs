//! Encrypted key store files, as kept in a node's `certificates` directory.
//!
//! A [`KeyStore`] is one JSON file, in which the certificates are readable and the private keys are
//! encrypted. One argon2id derivation per file yields an AES-256-GCM key. That key encrypts each
//! private key, and a check value that distinguishes a wrong password from a corrupt file. It also
//! authenticates the whole content, so that a certificate in a trust store cannot be replaced
//! without the password. A file is written to a temporary name with mode 0600, synced and renamed,
//! so a crash leaves either the old or the new file.
//!
//! [`crate::node_keys`] defines which keys a node keeps in which file.

#![cfg(not(target_family = "wasm"))]

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_atomic_file::SECRET_MODE;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::certificate::{Certificate, CertificateError, CertificatePath, MAX_PATH_CERTIFICATES};
use crate::hash::SecureHash;
use crate::identity::{Identity, KeyMismatch};
use crate::keys::{KeyError, KeyPair, PublicKey};
use crate::signing::{RemoteError, SigningKey};
use crate::trust::{TrustError, TrustStore};

/// The maximum size of a key store file, in bytes.
pub const MAX_KEY_STORE_BYTES: u64 = 1_048_576;

/// The maximum number of entries in a key store.
pub const MAX_ENTRIES: usize = 64;

/// The alias of the root CA, both in a trust store and in the CA's own key store.
pub(crate) const ROOT_ALIAS: &str = "cordarootca";

const FORMAT: &str = "quorate-key-store";
const FORMAT_VERSION: u32 = 1;
const KDF_ALGORITHM: &str = "argon2id";

/// The argon2id cost parameters for deriving a key store's encryption key from its password.
/// OWASP's password storage advice lists several settings of equal strength. This one was chosen
/// for speed, because a node reads three key stores at startup.
const KDF_MEMORY_KIB: u32 = 12 * 1024;
const KDF_ITERATIONS: u32 = 3;
const KDF_LANES: u32 = 1;
const SALT_BYTES: usize = 16;

/// The highest argon2id cost parameters that a key store file may specify, so that a malicious file
/// cannot exhaust memory or CPU.
const MAX_KDF_MEMORY_KIB: u32 = 256 * 1024;
const MAX_KDF_ITERATIONS: u32 = 16;
const MAX_KDF_LANES: u32 = 4;

/// The reason why a key store cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyStoreError {
    /// The key store file does not exist.
    #[error("the key store {} does not exist; correct the path or restore the file from a backup",
        .path.display())]
    Missing {
        /// The path of the key store.
        path: PathBuf,
    },
    /// An I/O error occurred while reading or writing the key store.
    #[error("the key store {} could not be {action}", .path.display())]
    Io {
        /// The path of the key store.
        path: PathBuf,
        /// What could not be done with the key store file: `read` or `written`.
        action: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is not in Quorate's key store format.
    #[error("{} is not a Quorate key store (Java key stores are not supported; `quorate keys \
         import` converts PKCS#12 and PEM); the file was not modified", .path.display())]
    UnknownFormat {
        /// The path of the file that was expected to be a key store.
        path: PathBuf,
    },
    /// The key store file is empty or truncated.
    #[error("the key store {} is empty or truncated; restore it from a backup of the \
         certificates directory", .path.display())]
    Truncated {
        /// The path of the key store.
        path: PathBuf,
    },
    /// The key store has an unsupported format version, probably from a newer release.
    #[error("the key store {} has format version {version}, but this release only reads version \
         {FORMAT_VERSION}; upgrade quorate", .path.display())]
    UnsupportedVersion {
        /// The path of the key store.
        path: PathBuf,
        /// The unsupported format version that the key store file states.
        version: u32,
    },
    /// The key store password is wrong.
    #[error("wrong password for the key store {}; check keyStorePassword and trustStorePassword",
        .path.display())]
    WrongPassword {
        /// The path of the key store.
        path: PathBuf,
    },
    /// The content of the key store is malformed or was modified after it was written.
    #[error("the key store {} is corrupt ({detail}); restore it from a backup of the \
         certificates directory", .path.display())]
    Corrupt {
        /// The path of the key store.
        path: PathBuf,
        /// A description of the corrupt part of the file.
        detail: String,
    },
    /// A required entry is missing from the key store.
    #[error("the key store {} has no entry \"{alias}\"", .path.display())]
    MissingEntry {
        /// The path of the key store.
        path: PathBuf,
        /// The alias of the entry that is missing from the key store.
        alias: String,
    },
    /// A certificate in the key store is invalid or unsupported.
    #[error("a certificate of the entry \"{alias}\" in the key store {} is invalid",
        .path.display())]
    Certificate {
        /// The path of the key store.
        path: PathBuf,
        /// The alias of the key store entry whose certificate was rejected.
        alias: String,
        /// The reason why the certificate was rejected.
        source: CertificateError,
    },
    /// A private key in the key store is invalid or unsupported.
    #[error("the private key of the entry \"{alias}\" in the key store {} is invalid",
        .path.display())]
    Key {
        /// The path of the key store.
        path: PathBuf,
        /// The alias of the key store entry whose private key was rejected.
        alias: String,
        /// The reason why the private key was rejected.
        source: KeyError,
    },
    /// The key store contains a private key that the configuration expects to be in an HSM.
    #[error(
        "the key store {} contains the private key \"{alias}\", but the configuration \
         expects that key in an HSM; keys cannot be moved into an HSM: certify a new identity \
         with a key generated by the HSM, or remove cryptoServiceName (for the TLS key: \
         tlsCryptoServiceConfig) to keep using the file",
        .path.display()
    )]
    KeyInFile {
        /// The path of the key store.
        path: PathBuf,
        /// The alias of the key store entry whose private key should be in an HSM.
        alias: String,
    },
    /// The private key of a key store entry is in an HSM, but no HSM is configured.
    #[error(
        "the key store {} contains the certificates of \"{alias}\", but the private key is \
         in an HSM; configure cryptoServiceName and cryptoServiceConf (for the TLS key: \
         tlsCryptoServiceConfig)",
        .path.display()
    )]
    KeyNotInFile {
        /// The path of the key store.
        path: PathBuf,
        /// The alias of the key store entry whose private key is in an HSM.
        alias: String,
    },
    /// The HSM did not provide access to the private key of a key store entry.
    #[error("cannot access the HSM key for the entry \"{alias}\" in the key store {}",
        .path.display())]
    Hsm {
        /// The path of the key store.
        path: PathBuf,
        /// The alias of the key store entry whose private key the HSM did not provide.
        alias: String,
        /// The error that the HSM reported.
        source: RemoteError,
    },
    /// The private key of a key store entry does not match the entry's certificate.
    #[error("the private key and the certificate of the entry \"{alias}\" in the key store {} do \
         not match", .path.display())]
    Mismatch {
        /// The path of the key store.
        path: PathBuf,
        /// The alias of the key store entry whose private key does not match its certificate.
        alias: String,
        /// The fingerprints of the certificate's public key and of the stored private key.
        source: KeyMismatch,
    },
    /// The certificates in a trust store cannot be used as roots.
    #[error("the trust store {} is invalid", .path.display())]
    Roots {
        /// The path of the trust store.
        path: PathBuf,
        /// The reason why the roots were rejected.
        source: TrustError,
    },
    /// The key store to be written has more than [`MAX_ENTRIES`] entries.
    #[error("cannot write the key store {}: {count} entries exceed the limit of {MAX_ENTRIES}",
        .path.display())]
    TooManyEntries {
        /// The path of the key store.
        path: PathBuf,
        /// The number of entries in the key store.
        count: usize,
    },
}

/// The decrypted content of a key store file: private keys and certificates, by alias.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct KeyStore {
    entries: BTreeMap<String, Entry>,
}

/// The certificates and the private key that are stored under one alias.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The certificates in DER, leaf first.
    pub certificates: Vec<Vec<u8>>,
    /// The private key in PKCS#8. `None` if the key store entry is only a trusted certificate, or
    /// if the key is in an HSM.
    pub private_key: Option<Zeroizing<Vec<u8>>>,
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("certificates", &self.certificates.len())
            .field("private_key", &self.private_key.is_some())
            .finish()
    }
}

impl KeyStore {
    /// Creates an empty key store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Stores a private key (PKCS#8) and its certificates (DER, leaf first) under `alias`,
    /// replacing any existing entry.
    pub fn insert_key(
        &mut self,
        alias: &str,
        private_key: Zeroizing<Vec<u8>>,
        certificates: Vec<Vec<u8>>,
    ) {
        self.insert(alias, certificates, Some(private_key));
    }

    fn insert(&mut self, alias: &str, certificates: Vec<Vec<u8>>, key: Option<Zeroizing<Vec<u8>>>) {
        let entry = Entry { certificates, private_key: key };
        self.insert_entry(alias, entry);
    }

    pub(crate) fn insert_identities(&mut self, identities: &[(&str, &Identity)]) {
        for (alias, identity) in identities {
            let private_key = identity.key().pair().map(KeyPair::to_pkcs8);
            self.insert(alias, identity.path().to_ders(), private_key);
        }
    }

    /// Stores `entry` under `alias`, replacing any existing entry.
    pub fn insert_entry(&mut self, alias: &str, entry: Entry) {
        self.entries.insert(alias.to_owned(), entry);
    }

    /// Removes the entry stored under `alias`, if there is one.
    pub fn remove(&mut self, alias: &str) {
        self.entries.remove(alias);
    }

    /// Returns the entry stored under `alias`.
    #[must_use]
    pub fn entry(&self, alias: &str) -> Option<&Entry> {
        self.entries.get(alias)
    }

    /// Returns the aliases of all entries, sorted.
    pub fn aliases(&self) -> impl Iterator<Item = &str> {
        self.entries.keys().map(String::as_str)
    }

    /// Returns the certificates (DER, leaf first) stored under `alias`.
    #[must_use]
    pub fn certificates(&self, alias: &str) -> Option<&[Vec<u8>]> {
        Some(&self.entries.get(alias)?.certificates)
    }

    /// Returns the private key (PKCS#8) stored under `alias`.
    #[must_use]
    pub fn private_key(&self, alias: &str) -> Option<&Zeroizing<Vec<u8>>> {
        self.entries.get(alias)?.private_key.as_ref()
    }

    /// Encrypts the key store and writes it to `path`, atomically replacing any existing file. The
    /// file is durable when this function returns.
    ///
    /// # Errors
    /// Returns [`KeyStoreError::Io`] if the file cannot be written, and
    /// [`KeyStoreError::TooManyEntries`] if the entry limit is exceeded.
    pub fn write(&self, path: &Path, password: &str) -> Result<(), KeyStoreError> {
        self.write_with_cost(path, password, KDF_MEMORY_KIB)
    }

    /// Like [`write`](Self::write), with a key derivation that takes no time and therefore does not
    /// protect the password. Use it only for tests and simulations.
    ///
    /// # Errors
    /// Returns the errors of [`write`](Self::write).
    pub fn write_unprotected(&self, path: &Path, password: &str) -> Result<(), KeyStoreError> {
        self.write_with_cost(path, password, Params::MIN_M_COST)
    }

    fn write_with_cost(
        &self,
        path: &Path,
        password: &str,
        memory_kib: u32,
    ) -> Result<(), KeyStoreError> {
        if self.entries.len() > MAX_ENTRIES {
            return Err(KeyStoreError::TooManyEntries {
                path: path.to_owned(),
                count: self.entries.len(),
            });
        }
        let sealed = self.seal(password, memory_kib);
        // A larger file could not be read again.
        if sealed.len() as u64 > MAX_KEY_STORE_BYTES {
            return Err(write_error(path, io::ErrorKind::FileTooLarge.into()));
        }
        quorate_atomic_file::replace(path, &sealed, SECRET_MODE)
            .map_err(|source| write_error(path, source))
    }

    /// Reads and decrypts a key store file.
    ///
    /// # Errors
    /// Returns an error if the file is missing, truncated, corrupt or not a key store, or if the
    /// password is wrong.
    pub fn read(path: &Path, password: &str) -> Result<Self, KeyStoreError> {
        SealedFile::parse(path, &read_limited(path)?)?.open(path, password)
    }

    /// Like [`KeyStore::read`], but returns an empty key store if the file does not exist.
    ///
    /// # Errors
    /// Returns an error if the file exists and cannot be read.
    pub fn read_or_new(path: &Path, password: &str) -> Result<Self, KeyStoreError> {
        match Self::read(path, password) {
            Err(KeyStoreError::Missing { .. }) => Ok(Self::new()),
            other => other,
        }
    }

    fn seal(&self, password: &str, memory_kib: u32) -> Vec<u8> {
        let mut salt = [0; SALT_BYTES];
        aws_lc_rs::rand::fill(&mut salt).expect("the system random generator does not fail");
        let kdf = Kdf {
            algorithm: KDF_ALGORITHM.to_owned(),
            memory_kib,
            iterations: KDF_ITERATIONS,
            lanes: KDF_LANES,
            salt: BASE64.encode(salt),
        };
        let key =
            kdf.derive(password, &salt).expect("the built-in key derivation parameters are valid");
        let entries = self.entries.iter().map(|(alias, entry)| {
            let seal_key = |private: &Zeroizing<Vec<u8>>| {
                seal_bytes(&key, &private_key_purpose(alias), private)
            };
            let certificates = entry.certificates.iter().map(|der| BASE64.encode(der));
            SealedEntry {
                alias: alias.clone(),
                certificates: certificates.collect(),
                private_key: entry.private_key.as_ref().map(seal_key),
            }
        });
        let mut sealed = SealedFile {
            format: FORMAT.to_owned(),
            version: FORMAT_VERSION,
            kdf,
            password_check: seal_bytes(&key, "password check", &[]),
            entries: entries.collect(),
            seal: String::new(),
        };
        sealed.seal = seal_bytes(&key, &sealed.content_purpose(), &[]);
        let mut text = serde_json::to_vec_pretty(&sealed)
            .expect("strings and numbers always serialise to JSON");
        text.push(b'\n');
        text
    }
}

/// The JSON structure of a key store file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SealedFile {
    format: String,
    version: u32,
    kdf: Kdf,
    password_check: String,
    entries: Vec<SealedEntry>,
    seal: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SealedEntry {
    alias: String,
    certificates: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    private_key: Option<String>,
}

/// The fields that every version of the key store format has, which are parsed before the rest.
#[derive(Deserialize)]
struct Header {
    format: String,
    version: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Kdf {
    algorithm: String,
    memory_kib: u32,
    iterations: u32,
    lanes: u32,
    salt: String,
}

impl Kdf {
    /// Derives the encryption key from the password. Returns `None` if the parameters are invalid
    /// or exceed the limits.
    fn derive(&self, password: &str, salt: &[u8]) -> Option<RandomizedNonceKey> {
        let acceptable = self.algorithm == KDF_ALGORITHM
            && self.memory_kib <= MAX_KDF_MEMORY_KIB
            && self.iterations <= MAX_KDF_ITERATIONS
            && self.lanes <= MAX_KDF_LANES;
        if !acceptable {
            return None;
        }
        let params = Params::new(self.memory_kib, self.iterations, self.lanes, None).ok()?;
        derive_key(params, password, salt)
    }
}

/// Derives an AES-256-GCM key from a password with argon2id. Returns `None` if argon2id rejects the
/// input, such as a salt that is too short.
pub(crate) fn derive_key(
    params: Params,
    password: &str,
    salt: &[u8],
) -> Option<RandomizedNonceKey> {
    let mut key = Zeroizing::new([0; 32]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(password.as_bytes(), salt, &mut *key)
        .ok()?;
    RandomizedNonceKey::new(&AES_256_GCM, &*key).ok()
}

impl SealedFile {
    fn parse(path: &Path, bytes: &[u8]) -> Result<Self, KeyStoreError> {
        let version = match serde_json::from_slice::<Header>(bytes) {
            Ok(header) if header.format == FORMAT => header.version,
            Err(error) if error.is_eof() => {
                return Err(KeyStoreError::Truncated { path: path.into() });
            }
            _ => return Err(KeyStoreError::UnknownFormat { path: path.into() }),
        };
        if version != FORMAT_VERSION {
            let path = path.to_owned();
            return Err(KeyStoreError::UnsupportedVersion { path, version });
        }
        let file: Self = serde_json::from_slice(bytes)
            .map_err(|error| corrupt(path, format!("line {}", error.line())))?;
        if file.entries.len() > MAX_ENTRIES {
            return Err(corrupt(path, "too many entries"));
        }
        Ok(file)
    }

    fn open(self, path: &Path, password: &str) -> Result<KeyStore, KeyStoreError> {
        let salt = BASE64.decode(&self.kdf.salt).map_err(|_| corrupt(path, "invalid salt"))?;
        let key = self
            .kdf
            .derive(password, &salt)
            .ok_or_else(|| corrupt(path, "invalid key derivation settings"))?;
        if open_bytes(&key, "password check", &self.password_check).is_none() {
            return Err(KeyStoreError::WrongPassword { path: path.into() });
        }
        if open_bytes(&key, &self.content_purpose(), &self.seal).is_none() {
            return Err(corrupt(path, "the integrity check failed"));
        }
        let mut store = KeyStore::new();
        for entry in self.entries {
            let alias = entry.alias;
            if entry.certificates.len() > MAX_PATH_CERTIFICATES {
                let detail = format!("too many certificates in entry \"{alias}\"");
                return Err(corrupt(path, detail));
            }
            let corrupt_entry = |problem| corrupt(path, format!("{problem} of entry \"{alias}\""));
            let open_key = |sealed: String| {
                open_bytes(&key, &private_key_purpose(&alias), &sealed)
                    .ok_or_else(|| corrupt_entry("cannot decrypt the private key"))
            };
            let private_key = entry.private_key.map(open_key).transpose()?;
            let certificates = entry.certificates.iter().map(|text| BASE64.decode(text));
            let certificates = certificates
                .collect::<Result<_, _>>()
                .map_err(|_| corrupt_entry("cannot decode the certificates"))?;
            store.insert(&alias, certificates, private_key);
        }
        Ok(store)
    }

    /// Returns the AES-GCM associated data that authenticates the whole key store file. It is
    /// derived from the hash of every other field of the file.
    fn content_purpose(&self) -> String {
        let content = serde_json::to_vec(&(
            &self.format,
            self.version,
            &self.kdf,
            &self.password_check,
            &self.entries,
        ))
        .expect("strings and numbers always serialise to JSON");
        format!("content {}", SecureHash::sha256(&content))
    }
}

fn private_key_purpose(alias: &str) -> String {
    format!("private key {alias}")
}

/// Encrypts `plain` and returns the nonce, ciphertext and tag in base64. `purpose` is authenticated
/// as associated data, so that one sealed value cannot be substituted for another.
fn seal_bytes(key: &RandomizedNonceKey, purpose: &str, plain: &[u8]) -> String {
    let mut bytes = plain.to_vec();
    let nonce = key
        .seal_in_place_append_tag(Aad::from(purpose.as_bytes()), &mut bytes)
        .expect("AES-GCM encryption of a short input does not fail");
    BASE64.encode([nonce.as_ref().as_slice(), &bytes].concat())
}

/// Decrypts a value produced by `seal_bytes`. Returns `None` if the key or the purpose is wrong, or
/// if the value was modified.
fn open_bytes(key: &RandomizedNonceKey, purpose: &str, sealed: &str) -> Option<Zeroizing<Vec<u8>>> {
    let bytes = Zeroizing::new(BASE64.decode(sealed).ok()?);
    let (nonce, sealed) = bytes.split_at_checked(NONCE_LEN)?;
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
    let mut sealed = Zeroizing::new(sealed.to_vec());
    let length = key.open_in_place(nonce, Aad::from(purpose.as_bytes()), &mut sealed).ok()?.len();
    sealed.truncate(length);
    Some(sealed)
}

fn write_error(path: &Path, source: io::Error) -> KeyStoreError {
    KeyStoreError::Io { path: path.to_owned(), action: "written", source }
}

fn corrupt(path: &Path, detail: impl Into<String>) -> KeyStoreError {
    let path = path.to_owned();
    let detail = detail.into();
    KeyStoreError::Corrupt { path, detail }
}

/// Parses the entries of one key store file and adds the file's path to every error.
pub(crate) struct KeyStoreReader {
    path: PathBuf,
    store: KeyStore,
}

impl KeyStoreReader {
    pub(crate) fn open(path: &Path, password: &str) -> Result<Self, KeyStoreError> {
        let store = KeyStore::read(path, password)?;
        let path = path.to_owned();
        Ok(Self { path, store })
    }

    pub(crate) fn contains(&self, alias: &str) -> bool {
        self.store.entries.contains_key(alias)
    }

    pub(crate) fn key_pair(&self, alias: &str) -> Result<KeyPair, KeyStoreError> {
        let path = self.path.clone();
        let alias = alias.to_owned();
        let Some(pkcs8) = self.store.private_key(&alias) else {
            return Err(KeyStoreError::MissingEntry { path, alias });
        };
        KeyPair::from_pkcs8(pkcs8).map_err(|source| KeyStoreError::Key { path, alias, source })
    }

    pub(crate) fn certificate_path(&self, alias: &str) -> Result<CertificatePath, KeyStoreError> {
        let path = self.path.clone();
        let alias = alias.to_owned();
        let Some(ders) = self.store.certificates(&alias) else {
            return Err(KeyStoreError::MissingEntry { path, alias });
        };
        CertificatePath::from_ders(ders).map_err(|source| KeyStoreError::Certificate {
            path,
            alias,
            source,
        })
    }

    /// Loads the identity stored under `alias`. The private key comes from the entry or, if
    /// `hsm_lookup` is given, from the HSM, where it is looked up by the certificate's public key.
    pub(crate) fn identity(
        &self,
        alias: &str,
        hsm_lookup: Option<&HsmKeyLookup<'_>>,
    ) -> Result<Identity, KeyStoreError> {
        let certificates = self.certificate_path(alias)?;
        let path = self.path.clone();
        let alias = alias.to_owned();
        let key = match (self.store.private_key(&alias), hsm_lookup) {
            (Some(_), None) => self.key_pair(&alias)?.into(),
            (None, Some(find)) => find(certificates.public_key()).map_err(|source| {
                KeyStoreError::Hsm { path: path.clone(), alias: alias.clone(), source }
            })?,
            (Some(_), Some(_)) => return Err(KeyStoreError::KeyInFile { path, alias }),
            (None, None) => return Err(KeyStoreError::KeyNotInFile { path, alias }),
        };
        Identity::new(key, certificates).map_err(|source| KeyStoreError::Mismatch {
            path,
            alias,
            source,
        })
    }
}

/// A function that finds the HSM key that belongs to a public key.
pub(crate) type HsmKeyLookup<'a> = dyn Fn(&PublicKey) -> Result<SigningKey, RemoteError> + 'a;

/// Writes identities to a key store, by alias, and keeps its other entries. For a private key that
/// is in an HSM, only the certificates are stored.
pub(crate) fn write_identities(
    path: &Path,
    password: &str,
    identities: &[(&str, &Identity)],
) -> Result<(), KeyStoreError> {
    let mut store = KeyStore::read_or_new(path, password)?;
    store.insert_identities(identities);
    store.write(path, password)
}

/// Reads the roots of a trust store: the first certificate of each entry whose alias starts with
/// `cordarootca`, in the order of the aliases.
///
/// # Errors
/// Returns an error if the file cannot be read, or has no root or an invalid one.
pub fn read_trust_store(path: &Path, password: &str) -> Result<TrustStore, KeyStoreError> {
    let store = KeyStore::read(path, password)?;
    let path = path.to_owned();
    let mut roots = Vec::new();
    for (alias, entry) in store.entries {
        if alias.starts_with(ROOT_ALIAS)
            && let Some(der) = entry.certificates.first()
        {
            match Certificate::from_der(der) {
                Ok(root) => roots.push(root),
                Err(source) => {
                    return Err(KeyStoreError::Certificate { path, alias, source });
                }
            }
        }
    }
    if roots.is_empty() {
        let alias = ROOT_ALIAS.to_owned();
        return Err(KeyStoreError::MissingEntry { path, alias });
    }
    TrustStore::new(roots).map_err(|source| KeyStoreError::Roots { path, source })
}

/// Replaces the roots in a trust store with those of `trust`, under the aliases `cordarootca`,
/// `cordarootca-2` and so on. Other entries are kept. CRLs are not stored.
///
/// # Errors
/// Returns an error if the file has another password or cannot be written.
pub fn write_trust_store(
    path: &Path,
    password: &str,
    trust: &TrustStore,
) -> Result<(), KeyStoreError> {
    let mut store = KeyStore::read_or_new(path, password)?;
    store.entries.retain(|alias, _| !alias.starts_with(ROOT_ALIAS));
    for (number, root) in (1..).zip(trust.roots()) {
        let alias = match number {
            1 => ROOT_ALIAS.to_owned(),
            _ => format!("{ROOT_ALIAS}-{number}"),
        };
        store.insert(&alias, vec![root.der().to_vec()], None);
    }
    store.write(path, password)
}

fn read_limited(path: &Path) -> Result<Vec<u8>, KeyStoreError> {
    let read_error = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => KeyStoreError::Missing { path: path.into() },
        _ => KeyStoreError::Io { path: path.to_owned(), action: "read", source },
    };
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_KEY_STORE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(read_error)?;
    if bytes.len() as u64 > MAX_KEY_STORE_BYTES {
        return Err(KeyStoreError::UnknownFormat { path: path.into() });
    }
    Ok(bytes)
}

/// Creates a directory and its parents, accessible only to the owner. An existing directory is left
/// unchanged.
pub(crate) fn create_private_dir(directory: &Path) -> Result<(), KeyStoreError> {
    if directory.is_dir() {
        return Ok(());
    }
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(directory).map_err(|source| write_error(directory, source))
}
