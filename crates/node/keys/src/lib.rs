//! Loads and validates the keys in a node's certificates directory. In development mode, missing
//! keys are generated.
//!
//! Keys that do not match the configuration must fail here, at startup, and not later when peers
//! reject the node. Examples are a different legal name, an expired certificate, a wrong password,
//! or the development root outside development mode. File formats and certificate rules belong to
//! `quorate-identity`. Production nodes get their certificates by [`registration`], which makes
//! keys durable before it sends their CSR.
//!
//! Start reading at [`load_or_create`].

pub mod hsm;
pub mod registration;
pub mod renewal;
pub mod stored;
pub mod succession;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use quorate_atomic_file::SECRET_MODE;
use quorate_hsm::HsmError;
use quorate_identity::name::Attribute;
use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD, KeyProvider, KeyPurpose,
    NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE,
};
use quorate_identity::{
    Certificate, CertificateAuthority, DepositKey, Identity, IssueError, KeyStore, KeyStoreError,
    NodeKeys, PathError, RemoteError, SignatureScheme, UnixTime, X500Name,
};
use quorate_runtime::Secret;

use self::hsm::{CryptoServices, HsmKeyProvider};

/// The number of days before a certificate expires at which the node starts to log warnings.
pub const EXPIRY_WARNING_DAYS: i64 = 30;

/// The signature scheme of generated identity keys. Ed25519 is used because it is faster to verify.
pub const IDENTITY_SCHEME: SignatureScheme = SignatureScheme::Ed25519;

/// The key store with the keys of a first registration that has not finished.
const PENDING_REGISTRATION: &str = "pending-registration.json";

/// The name of the file that is locked while keys are generated in a directory.
const LOCK_FILE: &str = ".lock";

/// The configuration settings that concern a node's keys.
#[derive(Debug, Clone, Copy)]
pub struct KeyOptions<'a> {
    /// The node's certificates directory.
    pub directory: &'a Path,
    /// The node's legal name (`myLegalName`).
    pub legal_name: &'a X500Name,
    /// The name of the notary service that the node provides, alone or as one of several workers
    /// (`notary.serviceLegalName`). A notary without this name signs with its legal identity.
    pub notary_service: Option<&'a X500Name>,
    /// The password of the key stores (`keyStorePassword`).
    pub key_store_password: Option<&'a Secret>,
    /// The password of the trust store (`trustStorePassword`).
    pub trust_store_password: Option<&'a Secret>,
    /// Which keys are stored in an HSM. If `None`, all keys are stored in files.
    pub crypto_services: Option<&'a CryptoServices>,
    /// Whether development mode (`devMode`) is on. If so, passwords default to the well-known ones,
    /// missing keys are generated, and the development root is accepted.
    pub dev_mode: bool,
}

/// Formats an identity as its legal name and abbreviated public key.
pub fn describe_identity(identity: &Identity) -> String {
    describe_subject(identity.path().leaf())
}

/// Like [`describe_identity`], with the node's owning key, which a key succession does not change.
pub fn describe_owner(keys: &NodeKeys) -> String {
    describe_subject(keys.owning_path().leaf())
}

/// Like [`describe_identity`], for the identity that owns a certificate.
pub fn describe_subject(certificate: &Certificate) -> String {
    let subject = certificate.subject();
    match certificate.public_key() {
        Some(key) => format!("{subject} (key {})", key.to_string_short()),
        None => subject.to_string(),
    }
}

/// The reason why a node has no usable keys.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeKeysError {
    /// A key store or trust store password is not configured, and the development default does not
    /// apply.
    #[error(
        "{option} is not configured; set it in node.conf (the well-known default applies only \
         with devMode = true)"
    )]
    PasswordMissing {
        /// The configuration key of the missing password.
        option: &'static str,
    },
    /// The notary service has the same legal name as the node.
    #[error(
        "notary.serviceLegalName is the same as myLegalName ({name}); give the service a \
         different name, or omit serviceLegalName to sign with the node's legal identity"
    )]
    ServiceNamedLikeNode {
        /// The legal name that is configured for both the node and its notary service.
        name: X500Name,
    },
    /// The node has no keys, and keys are generated automatically only in development mode.
    #[error(
        "there are no keys for {name} in {}: expected {NODE_KEY_STORE}, {SSL_KEY_STORE} and \
         {TRUST_STORE}. For a new node, run `quorate node register`. For an existing \
         node, copy the directory from its other instance or a backup. For development only, use \
         `quorate network bootstrap --dir DIR` or set devMode = true{}",
        .directory.display(),
        java_store_hint(.java_stores)
    )]
    Missing {
        /// The names of Corda's key stores that the directory contains.
        java_stores: Vec<&'static str>,
        /// The node's legal name.
        name: X500Name,
        /// The node's certificates directory.
        directory: PathBuf,
    },
    /// The node has no keys yet, because its first registration has not finished.
    #[error(
        "the registration in {} is unfinished; run `quorate node register` again to \
         resume it", .0.display()
    )]
    Unregistered(PathBuf),
    /// Only some of the key store files exist. The existing files are not overwritten.
    #[error(
        "the certificates directory {} is incomplete: {} is missing; restore it from a \
         backup, or move the directory away if these keys are no longer needed",
        .directory.display(), .missing.join(" and ")
    )]
    Incomplete {
        /// The node's certificates directory.
        directory: PathBuf,
        /// The names of the missing key store files.
        missing: Vec<&'static str>,
    },
    /// A key store cannot be read or written.
    #[error("cannot access the key stores of {name}")]
    KeyStore {
        /// The node's legal name.
        name: X500Name,
        /// The underlying error, which names the file.
        source: Box<KeyStoreError>,
    },
    /// The node's keys belong to a different legal name than the configured one.
    #[error(
        "the keys in {} belong to {found}, but myLegalName is {configured} ({}); correct \
         myLegalName, or use the certificates directory of {configured}",
        .directory.display(), differences(.configured, .found)
    )]
    LegalNameMismatch {
        /// The node's certificates directory.
        directory: PathBuf,
        /// The node's legal name in the configuration (`myLegalName`).
        configured: X500Name,
        /// The legal name in the node's certificate.
        found: X500Name,
    },
    /// The keys were issued under the insecure development root, but the node is not in development
    /// mode.
    #[error(
        "the keys in {} belong to the INSECURE development root, under which anyone can \
         issue certificates; with devMode = false, run `quorate node register` in a \
         new base directory",
        .directory.display()
    )]
    DevelopmentRoot {
        /// The node's certificates directory.
        directory: PathBuf,
    },
    /// The configuration names a notary service, but the key store has no key for it.
    #[error(
        "notary.serviceLegalName is {service}, but {} holds no key of that service; add it \
         with `quorate node register` (with --notary-key if another worker has it), \
         or with `quorate network bootstrap --dir DIR`",
        .directory.display()
    )]
    ServiceMissing {
        /// The node's certificates directory.
        directory: PathBuf,
        /// The name of the configured notary service.
        service: X500Name,
    },
    /// The notary service key in the key store belongs to a different name than the configured one.
    #[error(
        "notary.serviceLegalName is {configured}, but {} holds the key of the service \
         {found} ({}); correct serviceLegalName. The key must not be lost: that notary's \
         states cannot be spent without it",
        .directory.display(), differences(.configured, .found)
    )]
    ServiceNameMismatch {
        /// The node's certificates directory.
        directory: PathBuf,
        /// The notary's legal name in the configuration (`notary.serviceLegalName`).
        configured: X500Name,
        /// The legal name in the certificate of the stored notary service key.
        found: X500Name,
    },
    /// The node's certificates fail the validation that peers would apply.
    #[error("peers would reject the certificates in {}: {remedy}", .directory.display())]
    InvalidCertificates {
        /// The node's certificates directory.
        directory: PathBuf,
        /// Advice for the operator on how to replace or fix the node's invalid certificates.
        remedy: &'static str,
        /// The certificate path rule that is violated.
        source: Box<PathError>,
    },
    /// The HSM that stores the keys cannot be used.
    #[error("cannot use the HSM that stores the keys of {name}")]
    Hsm {
        /// The node's legal name.
        name: X500Name,
        /// The underlying HSM error.
        source: Box<HsmError>,
    },
    /// The HSM holds the legal identity key, but not the secret that was generated with it.
    #[error(
        "the HSM holds the identity key but not the secret key {label:?}, which encrypts the \
         node's deposits; copy it from the original token or a backup with the HSM's tools. Only \
         if no copy exists, run `quorate keys generate hsm`: earlier deposits then stay unreadable"
    )]
    DepositSecretMissing {
        /// The label of the missing secret key.
        label: String,
    },
    /// The workers of a notary service are configured to store the service key in different places,
    /// so one worker cannot access it.
    #[error(
        "the key of the notary service {service} is not where the configuration of {name} \
         expects it; all workers need the same key, so store it either in files on every \
         worker or in one HSM under one distributedNotaryKeyAlias"
    )]
    ServiceKeyNotShared {
        /// The legal name of the worker that lacks the key.
        name: X500Name,
        /// The legal name of the notary service whose key the worker lacks.
        service: X500Name,
        /// The error from the HSM, if the notary service key was looked up in one.
        source: Option<RemoteError>,
    },
    /// Keys or certificates could not be generated.
    #[error("cannot issue certificates for {name}")]
    Issue {
        /// The node's legal name.
        name: X500Name,
        /// The underlying key generation or signing error.
        source: Box<IssueError>,
    },
    /// The certificates directory cannot be created, locked or written to.
    #[error("cannot write to the certificates directory {}; check its owner and permissions",
        .directory.display())]
    Directory {
        /// The node's certificates directory.
        directory: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

fn java_store_hint(files: &[&str]) -> String {
    if files.is_empty() {
        return String::new();
    }
    format!(
        ". The directory contains Corda's {}, but Quorate does not read JKS files; register a node \
         that comes from Corda as a new node",
        files.join(", ")
    )
}

impl NodeKeysError {
    /// Returns whether a later start of the node may succeed with the same configuration, because
    /// the HSM is only temporarily unavailable.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Hsm { source, .. } => source.is_transient(),
            Self::KeyStore { source, .. } => {
                matches!(&**source, KeyStoreError::Hsm { source, .. } if source.transient)
            }
            _ => false,
        }
    }
}

/// Loads a node's keys and validates them as a peer would.
///
/// In development mode, missing keys are generated with a prominent warning. Certificates that
/// expire soon also cause a warning. See [`expiring_certificates`].
///
/// Blocks for some tens of milliseconds to read files and derive keys from passwords.
///
/// # Errors
/// Returns a [`NodeKeysError`] that describes how the keys differ from the configuration, and the
/// remedy.
pub fn load_or_create(options: &KeyOptions<'_>, now: UnixTime) -> Result<NodeKeys, NodeKeysError> {
    let dir = CertificatesDirectory::new(options)?;
    let mut found = dir.read()?;
    if options.dev_mode && dir.is_missing_keys(&found) {
        found = DirectoryContents::Keys(dir.generate_development_keys(now)?);
    }
    let keys = match found {
        DirectoryContents::Keys(keys) => keys,
        DirectoryContents::Partial(_) => return Err(dir.incomplete_error()),
        DirectoryContents::Empty => {
            let mut java_stores = vec!["nodekeystore.jks", "sslkeystore.jks", "truststore.jks"];
            java_stores.retain(|file| options.directory.join(file).exists());
            return Err(NodeKeysError::Missing {
                java_stores,
                name: options.legal_name.clone(),
                directory: options.directory.to_owned(),
            });
        }
    };
    dir.validate(&keys, now)?;
    if let (None, Some(service)) = (options.notary_service, keys.notary_service()) {
        tracing::warn!(
            directory = %options.directory.display(),
            service = %service.name(),
            "the key store holds a notary service key, but notary.serviceLegalName is not \
             configured, so this node does not offer the service"
        );
    }
    for certificate in expiring_certificates(&keys, now) {
        tracing::warn!(directory = %options.directory.display(), "{certificate}");
    }
    Ok(keys)
}

/// Derives the key of the node's deposits from its legal identity's private key, or from the deposit
/// secret in its HSM. Blocks the calling thread.
///
/// # Errors
/// Returns an error if the HSM is unavailable or lacks the secret. A missing secret is not
/// generated, because it would differ from that of the node's other instances and earlier deposits.
pub fn deposit_key(options: &KeyOptions<'_>, keys: &NodeKeys) -> Result<DepositKey, NodeKeysError> {
    if let Some(pair) = keys.legal_identity().key().pair() {
        return Ok(DepositKey::from_key_pair(pair));
    }
    let hsm_error = |source: HsmError| NodeKeysError::Hsm {
        name: options.legal_name.clone(),
        source: Box::new(source),
    };
    let provider = HsmKeyProvider::open(options.crypto_services).map_err(hsm_error)?;
    let key = provider.deposit_key().map_err(hsm_error)?;
    key.ok_or_else(|| NodeKeysError::DepositSecretMissing {
        label: provider.aliases.deposit_secret(),
    })
}

/// Renews the node's identity and TLS certificates with its node CA. The TLS certificate also gets
/// a new key.
///
/// A running node reloads them. The old key stores are kept next to
/// the new ones, with the suffix [`BACKUP_SUFFIX`]. Returns the earliest expiry time among the
/// node's certificates.
///
/// # Errors
/// Returns a [`NodeKeysError`] if the node has no keys or the node CA's own certificate has
/// expired.
pub fn renew_certificates(
    options: &KeyOptions<'_>,
    now: UnixTime,
) -> Result<UnixTime, NodeKeysError> {
    let dir = CertificatesDirectory::new(options)?;
    let lock = dir.lock()?;
    let DirectoryContents::Keys(keys) = dir.read()? else {
        return Err(dir.incomplete_error());
    };
    dir.validate_names(&keys)?;
    let keys = keys.with_renewed_certificates(now).map_err(|source| dir.issue_error(source))?;
    dir.validate_certificates(&keys, now)?;
    dir.back_up_and_save(&keys)?;
    drop(lock);
    Ok(keys.expires_at())
}

/// The file name suffix of the key store backups that [`back_up`] creates.
pub const BACKUP_SUFFIX: &str = ".former";

/// Durably copies a key store to `NAME.former`, or else to the first unused `NAME.2.former`,
/// `NAME.3.former` and so on, because an older backup may hold the only copy of a key. Returns the
/// path of the copy, or of an earlier one with the same content.
pub fn back_up(store: &Path) -> io::Result<PathBuf> {
    let mut backup = store.as_os_str().to_owned();
    let mut number = 1;
    backup.push(BACKUP_SUFFIX);
    let content = fs::read(store)?;
    while fs::exists(&backup)? {
        // A write that keeps failing must not fill the directory.
        if fs::read(&backup).is_ok_and(|earlier| earlier == content) {
            return Ok(backup.into());
        }
        number += 1;
        backup = store.as_os_str().to_owned();
        backup.push(format!(".{number}{BACKUP_SUFFIX}"));
    }
    quorate_atomic_file::create_new(backup.as_ref(), &content, SECRET_MODE)?;
    Ok(backup.into())
}

/// A certificate path that expires soon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiringCertificate {
    /// What the certificate is used for: `legal identity`, `TLS` or `notary service`.
    pub purpose: &'static str,
    /// The legal name in the certificate that expires soon.
    pub name: X500Name,
    /// The time at which the certificate path expires.
    pub expires: UnixTime,
    /// The number of whole days until the certificate path expires.
    pub days_left: i64,
}

impl std::fmt::Display for ExpiringCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "the {} certificate of {} expires in {} days, at {}; renew it before then, or \
             peers will reject this node",
            self.purpose, self.name, self.days_left, self.expires
        )
    }
}

/// Returns the node's certificates that expire within [`EXPIRY_WARNING_DAYS`] days.
#[must_use]
pub fn expiring_certificates(keys: &NodeKeys, now: UnixTime) -> Vec<ExpiringCertificate> {
    let identities = [
        ("legal identity", Some(keys.legal_identity())),
        ("TLS", Some(keys.tls())),
        ("notary service", keys.notary_service()),
    ];
    let expiring = identities.into_iter().filter_map(|(purpose, identity)| {
        let identity = identity?;
        let expires = identity.path().expires_at();
        let days_left = expires.0.saturating_sub(now.0).div_euclid(UnixTime::DAY);
        (days_left < EXPIRY_WARNING_DAYS).then(|| ExpiringCertificate {
            purpose,
            name: identity.name().clone(),
            expires,
            days_left,
        })
    });
    expiring.collect()
}

/// A node's certificates directory, with the configured passwords and HSMs needed to use it.
pub struct CertificatesDirectory<'a> {
    options: &'a KeyOptions<'a>,
    passwords: (&'a str, &'a str),
    key_provider: HsmKeyProvider,
}

/// The contents of a certificates directory.
#[allow(clippy::large_enum_variant, reason = "there is one value per node")]
pub enum DirectoryContents {
    /// None of the key store files exists.
    Empty,
    /// Key generation was interrupted. The trust store holds this root certificate, but there is no
    /// identity.
    Partial(Certificate),
    /// All key store files exist and were loaded.
    Keys(NodeKeys),
}

impl DirectoryContents {
    pub fn root(&self) -> Option<&Certificate> {
        match self {
            Self::Empty => None,
            Self::Partial(root) => Some(root),
            Self::Keys(keys) => Some(keys.root()),
        }
    }

    pub fn keys(&self) -> Option<&NodeKeys> {
        match self {
            Self::Keys(keys) => Some(keys),
            Self::Empty | Self::Partial(_) => None,
        }
    }
}

impl<'a> CertificatesDirectory<'a> {
    /// Takes the key store passwords from the configuration and logs in to any configured HSMs.
    pub fn new(options: &'a KeyOptions<'a>) -> Result<Self, NodeKeysError> {
        if options.notary_service == Some(options.legal_name) {
            return Err(NodeKeysError::ServiceNamedLikeNode { name: options.legal_name.clone() });
        }
        let choose = |configured: Option<&'a Secret>, development, option| match configured {
            Some(password) => Ok(password.expose()),
            None if options.dev_mode => Ok(development),
            None => Err(NodeKeysError::PasswordMissing { option }),
        };
        let passwords = (
            choose(options.key_store_password, DEVELOPMENT_KEY_STORE_PASSWORD, "keyStorePassword")?,
            choose(
                options.trust_store_password,
                DEVELOPMENT_TRUST_STORE_PASSWORD,
                "trustStorePassword",
            )?,
        );
        let key_provider = HsmKeyProvider::open(options.crypto_services).map_err(|source| {
            NodeKeysError::Hsm { name: options.legal_name.clone(), source: Box::new(source) }
        })?;
        Ok(Self { options, passwords, key_provider })
    }

    /// Reads the key stores in the certificates directory without validating them.
    pub fn read(&self) -> Result<DirectoryContents, NodeKeysError> {
        let missing_files = self.missing_files();
        if missing_files.is_empty() {
            let (key_store, trust_store) = self.passwords;
            let directory = self.options.directory;
            return NodeKeys::load_with(&self.key_provider, directory, key_store, trust_store)
                .map(DirectoryContents::Keys)
                .map_err(|source| self.key_store_error(source));
        }
        if self.options.directory.join(PENDING_REGISTRATION).exists() {
            return Err(NodeKeysError::Unregistered(self.directory()));
        }
        if missing_files.len() == 3 {
            return Ok(DirectoryContents::Empty);
        }
        // The trust store is written first and the identity last, so only that combination can
        // result from an interruption.
        let has_identity = !missing_files.contains(&NODE_KEY_STORE);
        if has_identity || missing_files.contains(&TRUST_STORE) {
            return Err(self.incomplete_error());
        }
        let trust_store = self.options.directory.join(TRUST_STORE);
        let store = KeyStore::read(&trust_store, self.passwords.1)
            .map_err(|source| self.key_store_error(source))?;
        let mut roots = store
            .aliases()
            .filter_map(|alias| Certificate::from_der(store.certificates(alias)?.first()?).ok());
        match (roots.next(), roots.next()) {
            (Some(root), None) => Ok(DirectoryContents::Partial(root)),
            _ => Err(self.incomplete_error()),
        }
    }

    /// Builds the error for missing key store files that cannot be regenerated without destroying
    /// existing keys.
    pub(crate) fn incomplete_error(&self) -> NodeKeysError {
        NodeKeysError::Incomplete { directory: self.directory(), missing: self.missing_files() }
    }

    /// Checks that the keys match the configuration and that peers would accept them.
    pub fn validate(&self, keys: &NodeKeys, now: UnixTime) -> Result<(), NodeKeysError> {
        self.validate_names(keys)?;
        if let (Some(service), None) = (self.options.notary_service, keys.notary_service()) {
            return Err(NodeKeysError::ServiceMissing {
                directory: self.directory(),
                service: service.clone(),
            });
        }
        self.validate_certificates(keys, now)
    }

    /// Validates the certificate paths as a peer would. This is part of
    /// [`CertificatesDirectory::validate`].
    pub fn validate_certificates(
        &self,
        keys: &NodeKeys,
        now: UnixTime,
    ) -> Result<(), NodeKeysError> {
        keys.validate(now).map_err(|source| NodeKeysError::InvalidCertificates {
            directory: self.directory(),
            remedy: remedy(&source, keys, now),
            source: Box::new(source),
        })
    }

    /// Checks that the legal names and root certificate in the key stores match the configuration.
    /// This is part of [`CertificatesDirectory::validate`].
    pub fn validate_names(&self, keys: &NodeKeys) -> Result<(), NodeKeysError> {
        let options = self.options;
        if keys.name() != options.legal_name {
            return Err(NodeKeysError::LegalNameMismatch {
                directory: self.directory(),
                configured: options.legal_name.clone(),
                found: keys.name().clone(),
            });
        }
        let roots = keys.trust().roots();
        if roots.iter().any(CertificateAuthority::is_development_root) && !options.dev_mode {
            return Err(NodeKeysError::DevelopmentRoot { directory: self.directory() });
        }
        match (options.notary_service, keys.notary_service()) {
            (Some(configured), Some(held)) if configured != held.name() => {
                Err(NodeKeysError::ServiceNameMismatch {
                    directory: self.directory(),
                    configured: configured.clone(),
                    found: held.name().clone(),
                })
            }
            _ => Ok(()),
        }
    }

    /// Writes the key stores and the trust store.
    pub fn save(&self, keys: &NodeKeys) -> Result<(), NodeKeysError> {
        let (key_store, trust_store) = self.passwords;
        keys.save(self.options.directory, key_store, trust_store)
            .map_err(|source| self.key_store_error(source))
    }

    fn back_up_and_save(&self, keys: &NodeKeys) -> Result<(), NodeKeysError> {
        for store in [SSL_KEY_STORE, NODE_KEY_STORE] {
            let path = self.options.directory.join(store);
            back_up(&path).map_err(|source| self.directory_error(source))?;
        }
        self.save(keys)
    }

    fn is_missing_keys(&self, found: &DirectoryContents) -> bool {
        let Some(keys) = found.keys() else {
            return true;
        };
        self.options.notary_service.is_some() && keys.notary_service().is_none()
    }

    /// Generates the missing keys. Keys are only ever generated under the development root.
    fn generate_development_keys(&self, now: UnixTime) -> Result<NodeKeys, NodeKeysError> {
        let options = self.options;
        // Two processes that start in the same directory must get the same keys.
        let lock = self.lock()?;
        let found = self.read()?;
        let complete = !self.is_missing_keys(&found);
        let keys = match found {
            // Either another process has just generated the keys, or they are production keys and
            // `validate` will report what is missing.
            DirectoryContents::Keys(keys)
                if complete || !CertificateAuthority::is_development_root(keys.root()) =>
            {
                return Ok(keys);
            }
            DirectoryContents::Keys(keys) => keys,
            DirectoryContents::Partial(root)
                if !CertificateAuthority::is_development_root(&root) =>
            {
                return Err(self.incomplete_error());
            }
            DirectoryContents::Partial(_) | DirectoryContents::Empty => {
                tracing::warn!(
                    name = %options.legal_name,
                    directory = %options.directory.display(),
                    "devMode: GENERATING INSECURE DEVELOPMENT KEYS for this node; anyone can \
                     issue certificates under the development root, so never hold anything of \
                     value on this node"
                );
                let ca = CertificateAuthority::development();
                self.generate_keys(&ca, now).map_err(|source| self.issue_error(source))?
            }
        };
        let keys = match options.notary_service {
            Some(service) => {
                tracing::warn!(%service,
                    "devMode: generating an INSECURE key for the notary service");
                let identity = self
                    .generate_service_identity(&CertificateAuthority::development(), service, now)
                    .map_err(|source| self.issue_error(source))?;
                keys.with_notary_service(identity)
            }
            None => keys,
        };
        self.save(&keys)?;
        drop(lock);
        Ok(keys)
    }

    /// Generates the node's keys, in the HSM if one is configured, and certifies them with `ca`.
    pub fn generate_keys(
        &self,
        ca: &CertificateAuthority,
        now: UnixTime,
    ) -> Result<NodeKeys, IssueError> {
        let name = self.options.legal_name;
        NodeKeys::generate_with(&self.key_provider, ca, name, IDENTITY_SCHEME, now)
    }

    /// Generates a notary service key, in the HSM if one is configured, and certifies it with `ca`.
    pub fn generate_service_identity(
        &self,
        ca: &CertificateAuthority,
        service: &X500Name,
        now: UnixTime,
    ) -> Result<Identity, IssueError> {
        let key = self
            .key_provider
            .generate_key(KeyPurpose::NotaryService, IDENTITY_SCHEME)
            .map_err(|source| IssueError::Key { subject: service.clone(), source })?;
        ca.certify_service(service, key, now)
    }

    /// Returns this node's copy of a notary service identity that another worker already holds.
    pub fn share_service(&self, service: &Identity) -> Result<Identity, NodeKeysError> {
        let not_shared_error = |source| NodeKeysError::ServiceKeyNotShared {
            name: self.options.legal_name.clone(),
            service: service.name().clone(),
            source,
        };
        let purpose = KeyPurpose::NotaryService;
        let in_hsm = self.key_provider.is_in_hsm(purpose);
        match (in_hsm, service.key().is_remote()) {
            (false, false) => Ok(service.clone()),
            (true, true) => {
                let found = self.key_provider.find_key(purpose, service.key().public());
                let key = found.map_err(|source| not_shared_error(Some(source)))?;
                Identity::new(key, service.path().clone()).map_err(|_| not_shared_error(None))
            }
            _ => Err(not_shared_error(None)),
        }
    }

    pub(crate) fn issue_error(&self, source: IssueError) -> NodeKeysError {
        NodeKeysError::Issue { name: self.options.legal_name.clone(), source: Box::new(source) }
    }

    fn key_store_error(&self, source: KeyStoreError) -> NodeKeysError {
        NodeKeysError::KeyStore { name: self.options.legal_name.clone(), source: Box::new(source) }
    }

    fn directory_error(&self, source: io::Error) -> NodeKeysError {
        let directory = self.directory();
        NodeKeysError::Directory { directory, source }
    }

    fn lock(&self) -> Result<File, NodeKeysError> {
        open_lock(self.options.directory)
            .and_then(|lock| lock.lock().map(|()| lock))
            .map_err(|source| self.directory_error(source))
    }

    fn directory(&self) -> PathBuf {
        self.options.directory.to_owned()
    }

    fn missing_files(&self) -> Vec<&'static str> {
        let directory = self.options.directory;
        let mut files = vec![NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE];
        // Do not treat an inaccessible directory as empty. The later read reports the real error.
        files.retain(|file| matches!(directory.join(file).try_exists(), Ok(false)));
        files
    }
}

/// Opens the lock file that guards the key stores in `directory`, creating the directory if
/// necessary.
///
/// A lock on the file is released when the file is closed or the process exits.
pub fn open_lock(directory: &Path) -> io::Result<File> {
    let mut builder = fs::DirBuilder::new();
    if !directory.is_dir() {
        builder.recursive(true).mode(0o700).create(directory)?;
        // Otherwise a power failure could lose the directory together with its synced files.
        File::open(directory.join(".."))?.sync_all()?;
    }
    File::options().create(true).truncate(false).write(true).open(directory.join(LOCK_FILE))
}

/// Returns whether the certificates that [`renew_certificates`] does not replace are all unexpired.
/// A [`PathError`] cannot show this, because it names only the first expired certificate.
fn is_renewable(keys: &NodeKeys, now: UnixTime) -> bool {
    let is_unexpired = |identity: &Identity| now <= identity.path().expires_at();
    now <= keys.root().validity().not_after
        && is_unexpired(keys.node_ca())
        && keys.notary_service().is_none_or(is_unexpired)
}

fn remedy(error: &PathError, keys: &NodeKeys, now: UnixTime) -> &'static str {
    match error {
        PathError::Expired { .. } if is_renewable(keys, now) => {
            "`quorate keys renew` issues new certificates for the same identity"
        }
        PathError::Expired { .. } => {
            "a CA or notary service certificate has expired, and the node cannot renew it; \
             request new certificates for the same keys from the network's CA with `quorate keys \
             renew --node-ca`"
        }
        PathError::NotYetValid { .. } => "check this host's clock",
        PathError::UntrustedRoot { .. } | PathError::BadSignature { .. } => {
            "truststore.json and the key stores must come from the same network"
        }
        _ => "request valid certificates from the network's CA",
    }
}

const ATTRIBUTES: [Attribute; 6] = [
    Attribute::CommonName,
    Attribute::OrganisationUnit,
    Attribute::Organisation,
    Attribute::Locality,
    Attribute::State,
    Attribute::Country,
];

/// Lists the attributes in which two X.500 names differ, to help the operator find a typing error.
fn differences(configured: &X500Name, found: &X500Name) -> String {
    let format_value = |value: Option<&str>| {
        value.map_or_else(|| "absent".to_owned(), |value| format!("\"{value}\""))
    };
    let differences: Vec<_> = ATTRIBUTES
        .into_iter()
        .filter(|attribute| configured.get(*attribute) != found.get(*attribute))
        .map(|attribute| {
            format!(
                "{}: configured {}, in the certificate {}",
                attribute.keyword(),
                format_value(configured.get(attribute)),
                format_value(found.get(attribute))
            )
        })
        .collect();
    differences.join("; ")
}
