//! Obtains a node's certificates from a doorman, in steps that can be resumed after a crash.
//!
//! 1. [`Registration::open`] makes the keys to be certified durable, in a pending key store.
//! 2. The caller delivers each [`Registration::csr`], by HTTP or as a file.
//! 3. [`Registration::accept`] validates each reply and adds it to the pending key store.
//! 4. [`Registration::install`] writes the node's key stores, then deletes the pending files.
//!
//! Only the last step changes files that the node reads. All functions block.

mod error;

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;

use quorate_atomic_file::SECRET_MODE;
use quorate_identity::key_store::{Entry, read_trust_store};
use quorate_identity::node_keys::{
    KeyProvider as _, KeyPurpose, NODE_KEY_STORE, ReplacedIdentity, SSL_KEY_STORE, TRUST_STORE,
    load_replaced,
};
use quorate_identity::{
    CertRole, CertificatePath, Csr, Identity, KeyPair, KeyStore, NodeKeys, PublicKey, RemoteError,
    SignatureScheme, SigningKey, TrustStore, UnixTime, X500Name, validate_path,
};

pub use self::error::RegistrationError;
use super::{
    CertificatesDirectory, IDENTITY_SCHEME, KeyOptions, PENDING_REGISTRATION, back_up,
    load_or_create, succession,
};

type Result<T, E = RegistrationError> = std::result::Result<T, E>;

/// Locked for a whole registration, which can take days. The lock on the key stores is held only
/// briefly, so that other commands keep working.
const LOCK_FILE: &str = ".registration.lock";
const NODE_REQUEST_FILE: &str = "certificate-request-id.txt";
const NOTARY_REQUEST_FILE: &str = "notary-request-id.txt";

/// What a registration does with existing keys. None changes a notary key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Requests certificates only for the keys that the node does not have yet.
    Initial,
    /// Requests new certificates for the existing node CA and notary service keys.
    Renew,
    /// Replaces the node CA and TLS keys.
    ReplaceKeys,
    /// Also replaces the legal identity key, and writes the request for its key [`succession`].
    ReplaceIdentity,
}

impl Mode {
    fn pending_store(self) -> &'static str {
        match self {
            Self::Initial => PENDING_REGISTRATION,
            Self::Renew => "pending-renewal.json",
            Self::ReplaceKeys => "pending-key-replacement.json",
            Self::ReplaceIdentity => "pending-identity-replacement.json",
        }
    }

    fn replaces_keys(self) -> bool {
        matches!(self, Self::ReplaceKeys | Self::ReplaceIdentity)
    }
}

/// A key that the doorman must certify.
#[derive(Debug, Clone)]
pub struct Request {
    /// The name of the node or of its notary service.
    pub name: X500Name,
    /// [`CertRole::NodeCa`] or [`CertRole::ServiceIdentity`].
    pub role: CertRole,
    purpose: KeyPurpose,
    key: SigningKey,
    certified: Option<Identity>,
}

impl Request {
    /// Returns the key that the certificate must contain.
    #[must_use]
    pub fn public_key(&self) -> &PublicKey {
        self.key.public()
    }

    fn check(&self, path: CertificatePath, roots: &TrustStore, now: UnixTime) -> Result<Identity> {
        let found = validate_path(&path, roots, now, self.role).map_err(Box::new)?;
        if found != self.name {
            let expected = self.name.clone();
            return Err(RegistrationError::WrongName { found, expected });
        }
        Ok(Identity::new(self.key.clone(), path).map_err(Box::new)?)
    }

    fn id_file(&self) -> &'static str {
        match self.purpose {
            KeyPurpose::NotaryService => NOTARY_REQUEST_FILE,
            _ => NODE_REQUEST_FILE,
        }
    }

    /// Returns the text that follows the ID in its file. The ID is ignored if the name or key has
    /// changed since.
    fn id_suffix(&self) -> String {
        format!("\n{}\n{}\n", self.name, self.public_key().hash())
    }
}

/// A registration in progress. Each certificates directory has at most one.
pub struct Registration<'a> {
    dir: CertificatesDirectory<'a>,
    mode: Mode,
    /// The roots to which a reply may lead.
    roots: TrustStore,
    /// The node key store, as it was at the start. Empty for a new node.
    installed: KeyStore,
    pending: KeyStore,
    requests: Vec<Request>,
    generated_notary_key: Option<PublicKey>,
    _lock: File,
}

impl<'a> Registration<'a> {
    /// Starts or resumes a registration.
    ///
    /// A new node will trust `roots`. For an existing node, they only restrict which of its roots
    /// may issue the reply. `notary_key` is the service identity of another worker of this notary.
    /// A replacement of keys resumes only if `resumed` is its [`Self::resume_code`].
    ///
    /// # Errors
    /// Returns an error if `mode` does not suit the directory's contents, or a key is unavailable.
    pub fn open(
        options: &'a KeyOptions<'a>,
        mode: Mode,
        roots: Option<TrustStore>,
        notary_key: Option<Entry>,
        resumed: Option<&str>,
        now: UnixTime,
    ) -> Result<Self> {
        let dir = CertificatesDirectory::new(options)?;
        let _stores = dir.lock()?;
        let lock = lock(&dir)?;
        check_mode(&dir, mode)?;
        let read = |file| KeyStore::read_or_new(&options.directory.join(file), dir.passwords.0);
        let pending_store = options.directory.join(mode.pending_store());
        let is_resumed = pending_store.exists();
        let mut this = Self {
            mode,
            roots: select_roots(&dir, roots)?,
            installed: read(NODE_KEY_STORE)?,
            pending: read(mode.pending_store())?,
            requests: Vec::new(),
            generated_notary_key: None,
            dir,
            _lock: lock,
        };
        if mode == Mode::ReplaceIdentity {
            // This fails before the doorman is asked, if the old secret is missing.
            this.outgoing_identity()?;
        } else if NodeKeys::exists_in(options.directory) {
            // Without this entry, `install` would give the node a different identity.
            let identity = this.installed_identity(KeyPurpose::LegalIdentity)?;
            identity.ok_or(RegistrationError::NoIdentity)?;
        }
        this.plan(KeyPurpose::NodeCa, Some(options.legal_name), None, now)?;
        this.plan(KeyPurpose::NotaryService, options.notary_service, notary_key, now)?;
        if is_resumed && this.resume_code().as_deref() != resumed {
            return Err(RegistrationError::UnconfirmedKey(pending_store));
        }
        if !is_resumed {
            if resumed.is_some() {
                return Err(RegistrationError::NothingToResume);
            }
            // The request IDs of an abandoned registration must not be resumed.
            this.remove(&[NODE_REQUEST_FILE, NOTARY_REQUEST_FILE])?;
            if mode.replaces_keys() {
                this.check_key_is_new(KeyPurpose::NodeCa, NODE_KEY_STORE, "clientCaKeyAlias")?;
                this.check_key_is_new(KeyPurpose::Tls, SSL_KEY_STORE, "tlsKeyAlias")?;
            }
        }
        if mode == Mode::ReplaceIdentity && !this.has_installed_node_ca()? {
            this.check_key_is_new(KeyPurpose::LegalIdentity, NODE_KEY_STORE, "identityKeyAlias")?;
        }
        if this.is_needed() {
            this.save_pending()?;
        }
        Ok(this)
    }

    /// Adds a request for the key of `purpose`, unless the node keeps its certificate.
    fn plan(
        &mut self,
        purpose: KeyPurpose,
        configured: Option<&X500Name>,
        imported: Option<Entry>,
        now: UnixTime,
    ) -> Result<()> {
        let installed = self.installed.entry(purpose.alias());
        let held = installed.map(path_of).transpose()?;
        let Some(name) = configured.or(held.as_ref().map(CertificatePath::name)) else {
            return imported.map_or(Ok(()), |_| Err(RegistrationError::NotANotary));
        };
        if let Some(held) = &held {
            if held.name() != name {
                let found = held.name().clone();
                let configured = name.clone();
                return Err(RegistrationError::OtherName { found, configured });
            }
            if let Some(entry) = &imported
                && path_of(entry)?.public_key() != held.public_key()
            {
                return Err(RegistrationError::OtherNotaryKey);
            }
        }
        let is_replaced = self.mode.replaces_keys() && purpose == KeyPurpose::NodeCa;
        let kept = installed.filter(|_| !is_replaced);
        if kept.is_some() && self.mode != Mode::Renew {
            return Ok(());
        }
        let pending = imported.as_ref().or(self.pending.entry(purpose.alias()));
        let mut request = Request {
            name: name.clone(),
            role: match purpose {
                KeyPurpose::NotaryService => CertRole::ServiceIdentity,
                _ => CertRole::NodeCa,
            },
            purpose,
            key: self.key(purpose, kept.or(pending))?,
            certified: None,
        };
        // An HSM may have held the key before this run.
        if purpose == KeyPurpose::NotaryService
            && kept.or(pending).is_none()
            && !self.dir.key_provider.is_in_hsm(purpose)
        {
            self.generated_notary_key = Some(request.public_key().clone());
        }
        if let Some(entry) = pending.filter(|entry| !entry.certificates.is_empty()) {
            match request.check(path_of(entry)?, &self.roots, now) {
                Err(error) if imported.is_some() => return Err(error),
                // A saved reply is requested again if the name or the roots have changed since.
                checked => request.certified = checked.ok(),
            }
        }
        self.requests.push(request);
        Ok(())
    }

    /// Returns the key of `entry`, or a new key if there is no entry.
    fn key(&self, purpose: KeyPurpose, entry: Option<&Entry>) -> Result<SigningKey> {
        let provider = &self.dir.key_provider;
        let scheme = match purpose {
            KeyPurpose::Tls => SignatureScheme::EcdsaP256,
            _ => IDENTITY_SCHEME,
        };
        let Some(entry) = entry else {
            return Ok(provider.generate_key(purpose, scheme)?);
        };
        match (&entry.private_key, provider.is_in_hsm(purpose)) {
            (Some(pkcs8), false) => Ok(KeyPair::from_pkcs8(pkcs8)?.into()),
            (None, true) if entry.certificates.is_empty() => self.key(purpose, None),
            (None, true) => Ok(provider.find_key(purpose, path_of(entry)?.public_key())?),
            _ => Err(RegistrationError::KeyLocation(purpose.alias())),
        }
    }

    /// Returns whether an interrupted run has already written the key stores.
    fn has_installed_node_ca(&self) -> Result<bool> {
        let installed =
            self.installed.entry(KeyPurpose::NodeCa.alias()).map(path_of).transpose()?;
        let is_requested = |key| self.requests.iter().any(|it| it.public_key() == key);
        Ok(installed.as_ref().is_some_and(|path| is_requested(path.public_key())))
    }

    /// An HSM returns its existing key for an alias, which would be the compromised one.
    fn check_key_is_new(
        &self,
        purpose: KeyPurpose,
        store: &str,
        option: &'static str,
    ) -> Result<()> {
        let store = KeyStore::read_or_new(&self.path(store), self.dir.passwords.0)?;
        if let Some(entry) = store.entry(purpose.alias())
            && path_of(entry)?.public_key() == self.key(purpose, None)?.public()
        {
            return Err(RegistrationError::SameHsmKey(option));
        }
        Ok(())
    }

    fn installed_identity(&self, purpose: KeyPurpose) -> Result<Option<Identity>> {
        let Some(entry) = self.installed.entry(purpose.alias()) else {
            return Ok(None);
        };
        let key = self.key(purpose, Some(entry))?;
        Ok(Some(Identity::new(key, path_of(entry)?).map_err(Box::new)?))
    }

    /// Returns what the node must keep of its installed legal identity when that is replaced.
    fn outgoing_identity(&self) -> Result<ReplacedIdentity> {
        let entry = self.installed.entry(KeyPurpose::LegalIdentity.alias());
        let entry = entry.ok_or(RegistrationError::NoIdentity)?;
        let path = path_of(entry)?;
        let secret = match &entry.private_key {
            Some(pkcs8) => KeyPair::from_pkcs8(pkcs8)?,
            None => {
                let secret = self.dir.key_provider.secret_of(path.public_key());
                let secret = secret.map_err(RemoteError::from)?;
                KeyPair::ed25519_from_seed(&secret.ok_or(RegistrationError::OldSecretMissing)?)
            }
        };
        Ok(ReplacedIdentity { path, secret })
    }

    /// Returns the legal identity key to install, and the earlier identities.
    fn identity_keys(&self) -> Result<(SigningKey, Vec<ReplacedIdentity>)> {
        let purpose = KeyPurpose::LegalIdentity;
        let Some(installed) = self.installed.entry(purpose.alias()) else {
            return Ok((self.key(purpose, None)?, Vec::new()));
        };
        let mut replaced = load_replaced(self.dir.options.directory, self.dir.passwords.0)?;
        // A thief may have written any file here, so a replacement never reuses a stored key, not
        // even that of an interrupted run. An HSM returns the same key again.
        let key = self.key(purpose, (self.mode != Mode::ReplaceIdentity).then_some(installed))?;
        if key.public() != path_of(installed)?.public_key() {
            replaced.push(self.outgoing_identity()?);
        }
        Ok((key, replaced))
    }

    /// Returns the notary's key if [`Self::open`] has just generated it.
    #[must_use]
    pub fn generated_notary_key(&self) -> Option<&PublicKey> {
        self.generated_notary_key.as_ref()
    }

    /// Returns the fingerprint of the new node CA key, if this is a replacement of keys. The thief of the
    /// old keys may have planted a pending key store, so the operator must confirm it with this code.
    #[must_use]
    pub fn resume_code(&self) -> Option<String> {
        let node_ca = self.requests.iter().find(|it| it.purpose == KeyPurpose::NodeCa)?;
        self.mode.replaces_keys().then(|| node_ca.public_key().to_string_short())
    }

    /// Returns `false` if the node already has every certificate that the mode asks for.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns the requests that have no accepted reply yet.
    #[must_use]
    pub fn outstanding(&self) -> Vec<Request> {
        let open = self.requests.iter().filter(|it| it.certified.is_none());
        open.cloned().collect()
    }

    /// Signs the CSR of a request.
    ///
    /// # Errors
    /// Returns an error if `email` is invalid or the HSM fails.
    pub fn csr(&self, request: &Request, email: Option<&str>) -> Result<Csr> {
        Csr::create(&request.name, email, request.role, &request.key)
            .map_err(|source| self.dir.issue_error(source).into())
    }

    /// Returns the doorman's ID of a request, or `None` if no readable one is stored.
    #[must_use]
    pub fn request_id(&self, request: &Request) -> Option<String> {
        let text = fs::read_to_string(self.path(request.id_file())).ok()?;
        text.strip_suffix(&request.id_suffix()).map(str::to_owned)
    }

    /// Durably stores the doorman's ID of a request, or deletes it.
    ///
    /// # Errors
    /// Returns an error if the certificates directory cannot be written.
    pub fn set_request_id(&self, request: &Request, id: Option<&str>) -> Result<()> {
        let Some(id) = id else {
            return self.remove(&[request.id_file()]);
        };
        let text = format!("{id}{}", request.id_suffix());
        fail::fail_point!("registration::before_request_id");
        quorate_atomic_file::replace(&self.path(request.id_file()), text.as_bytes(), SECRET_MODE)
            .map_err(|source| self.dir.directory_error(source))?;
        fail::fail_point!("registration::after_request_id");
        Ok(())
    }

    /// Durably stores a reply. It is matched to a request by its role.
    ///
    /// # Errors
    /// Returns an error if the reply has the wrong name, role, key or root, or cannot be stored.
    pub fn accept(&mut self, reply: CertificatePath, now: UnixTime) -> Result<()> {
        let role = reply.leaf().role();
        let index = self.requests.iter().position(|it| Some(it.role) == role);
        // If no request has this role, checking against the first one reports that.
        let Some(request) = self.requests.get_mut(index.unwrap_or(0)) else {
            return Ok(());
        };
        request.certified = Some(request.check(reply, &self.roots, now)?);
        self.save_pending()
    }

    /// Issues the legal identity and TLS certificates and writes the key stores, after a
    /// [`back_up`] of the existing ones. Changes none of them if the registration is not needed.
    ///
    /// # Errors
    /// Returns an error if a request is outstanding, or the resulting keys are invalid or cannot be
    /// written.
    pub fn install(self, now: UnixTime) -> Result<NodeKeys> {
        let keys = match self.is_needed() {
            true => self.write_key_stores(now)?,
            false => load_or_create(self.dir.options, now)?,
        };
        self.remove(&[NODE_REQUEST_FILE, NOTARY_REQUEST_FILE, self.mode.pending_store()])?;
        Ok(keys)
    }

    fn write_key_stores(&self, now: UnixTime) -> Result<NodeKeys> {
        let dir = &self.dir;
        if let Some(request) = self.outstanding().pop() {
            return Err(RegistrationError::Outstanding(request.name));
        }
        let _stores = dir.lock()?;
        if KeyStore::read_or_new(&self.path(NODE_KEY_STORE), dir.passwords.0)? != self.installed {
            return Err(RegistrationError::Changed);
        }
        let identity = |purpose| match self.requests.iter().find(|it| it.purpose == purpose) {
            Some(request) => Ok(request.certified.clone()),
            None => self.installed_identity(purpose),
        };
        let legal_identity = self.installed.entry(KeyPurpose::LegalIdentity.alias());
        let trust = match legal_identity {
            Some(_) => read_trust_store(&self.path(TRUST_STORE), dir.passwords.1)?,
            None => self.roots.clone(),
        };
        let (identity_key, replaced) = self.identity_keys()?;
        let mut keys = NodeKeys::issue(
            identity(KeyPurpose::NodeCa)?.expect("a missing node CA is always requested"),
            identity_key,
            self.key(KeyPurpose::Tls, None)?,
            trust,
            now,
        )
        .map_err(|source| dir.issue_error(source))?
        .with_replaced(replaced);
        if let Some(service) = identity(KeyPurpose::NotaryService)? {
            keys = keys.with_notary_service(service);
        }
        dir.validate(&keys, now)?;
        for store in [SSL_KEY_STORE, NODE_KEY_STORE].map(|file| self.path(file)) {
            if store.exists() {
                back_up(&store).map_err(|source| dir.directory_error(source))?;
            }
        }
        fail::fail_point!("registration::before_key_stores");
        dir.save(&keys)?;
        fail::fail_point!("registration::after_key_stores");
        if self.mode == Mode::ReplaceIdentity
            && let Some(request) = succession::request(&keys)
        {
            let file = dir.options.directory.join(succession::REQUEST_FILE);
            quorate_atomic_file::replace(&file, &request.encode(), SECRET_MODE)
                .map_err(|source| dir.directory_error(source))?;
        }
        Ok(keys)
    }

    fn save_pending(&mut self) -> Result<()> {
        for request in &self.requests {
            let certificates = request.certified.as_ref().map(|it| it.path().to_ders());
            let entry = Entry {
                certificates: certificates.unwrap_or_default(),
                private_key: request.key.pair().map(KeyPair::to_pkcs8),
            };
            self.pending.insert_entry(request.purpose.alias(), entry);
        }
        let file = self.path(self.mode.pending_store());
        fail::fail_point!("registration::before_pending_store");
        self.pending.write(&file, self.dir.passwords.0)?;
        fail::fail_point!("registration::after_pending_store");
        Ok(())
    }

    fn remove(&self, files: &[&str]) -> Result<()> {
        let remove = |file: &&str| match fs::remove_file(self.path(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        let removed = files.iter().try_for_each(remove);
        let synced = removed.and_then(|()| File::open(self.dir.options.directory)?.sync_all());
        Ok(synced.map_err(|source| self.dir.directory_error(source))?)
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.options.directory.join(file)
    }
}

fn path_of(entry: &Entry) -> Result<CertificatePath> {
    Ok(CertificatePath::from_ders(&entry.certificates).map_err(Box::new)?)
}

fn lock(dir: &CertificatesDirectory<'_>) -> Result<File> {
    let file = File::create(dir.options.directory.join(LOCK_FILE));
    let file = file.map_err(|source| dir.directory_error(source))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(RegistrationError::Running),
        Err(TryLockError::Error(source)) => Err(dir.directory_error(source).into()),
    }
}

/// Forgets an unfinished renewal, which has no new key. The next registration then ignores its request IDs.
pub(crate) fn abandon_renewal(directory: &std::path::Path) -> io::Result<()> {
    match fs::remove_file(directory.join(Mode::Renew.pending_store())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn check_mode(dir: &CertificatesDirectory<'_>, mode: Mode) -> Result<()> {
    let path = |file| dir.options.directory.join(file);
    if mode.replaces_keys() {
        // The node starts renewals by itself, and one must not delay the response to a theft.
        abandon_renewal(dir.options.directory).map_err(|source| dir.directory_error(source))?;
    }
    for other in [Mode::Initial, Mode::Renew, Mode::ReplaceKeys, Mode::ReplaceIdentity] {
        if other != mode && path(other.pending_store()).exists() {
            return Err(RegistrationError::Unfinished(path(other.pending_store())));
        }
    }
    if path(NODE_KEY_STORE).exists() {
        Ok(())
    } else if mode != Mode::Initial {
        Err(RegistrationError::NoIdentity)
    } else if path(SSL_KEY_STORE).exists() && !path(mode.pending_store()).exists() {
        // The node has lost its identity, and must not silently get a new one.
        Err(dir.incomplete_error().into())
    } else {
        Ok(())
    }
}

fn select_roots(dir: &CertificatesDirectory<'_>, given: Option<TrustStore>) -> Result<TrustStore> {
    let directory = dir.options.directory;
    if !NodeKeys::exists_in(directory) {
        return given.ok_or(RegistrationError::NoRoot);
    }
    let stored = read_trust_store(&directory.join(TRUST_STORE), dir.passwords.1)?;
    let mut roots = stored.roots().to_vec();
    roots.retain(|root| given.as_ref().is_none_or(|it| it.roots().contains(root)));
    TrustStore::new(roots).map_err(|_| RegistrationError::OtherNetwork(directory.to_owned()))
}
