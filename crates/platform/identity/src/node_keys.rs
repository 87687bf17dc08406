//! The keys of one node (its node CA, legal identity, TLS key and, for a notary, the service
//! identity) and its trusted roots, stored in three files in the `certificates` directory.
//!
//! The file names and aliases follow Corda's, so that operators can use Corda's documentation.
//! [`crate::key_store`] encrypts and replaces the files.

#![cfg(not(target_family = "wasm"))]

use std::path::Path;

use crate::ca::{CertificateAuthority, IssueError};
use crate::certificate::{CertRole, Certificate, CertificatePath, UnixTime};
use crate::deposit_key::DepositKey;
use crate::identity::Identity;
use crate::key_store::{self, HsmKeyLookup, KeyStore, KeyStoreError, KeyStoreReader};
use crate::keys::{KeyPair, PublicKey, SignatureScheme};
use crate::name::X500Name;
use crate::party::Party;
use crate::path::PathError;
use crate::signing::{RemoteError, SigningKey};
use crate::trust::{CrlPolicy, TrustStore, validate_path};

/// The name of the key store file for the node CA, the legal identity and the notary service
/// identity.
pub const NODE_KEY_STORE: &str = "nodekeystore.json";

/// The name of the key store file for the TLS key.
pub const SSL_KEY_STORE: &str = "sslkeystore.json";

/// The name of the trust store file, which contains the network's root certificates.
pub const TRUST_STORE: &str = "truststore.json";

/// The key store password of development nodes, the same as Corda's. Not a secret.
pub const DEVELOPMENT_KEY_STORE_PASSWORD: &str = "cordacadevpass";

/// The trust store password of development nodes, the same as Corda's. Not a secret.
pub const DEVELOPMENT_TRUST_STORE_PASSWORD: &str = "trustpass";

/// Identifies one of a node's keys by its use: node CA, legal identity, notary service or TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyPurpose {
    /// The node CA key, which certifies the node's other keys.
    NodeCa,
    /// The legal identity key, which signs ledger transactions.
    LegalIdentity,
    /// The key that signs on behalf of a notary service.
    NotaryService,
    /// The key that authenticates the node's TLS connections.
    Tls,
}

impl KeyPurpose {
    /// All uses of a node's keys: node CA, legal identity, notary service and TLS.
    pub const ALL: [Self; 4] = [Self::NodeCa, Self::LegalIdentity, Self::NotaryService, Self::Tls];

    /// Returns the key's alias in a key store, which is also its default label in an HSM.
    #[must_use]
    pub const fn alias(self) -> &'static str {
        match self {
            Self::NodeCa => "cordaclientca",
            Self::LegalIdentity => "identity-private-key",
            Self::NotaryService => "distributed-notary-private-key",
            Self::Tls => "cordaclienttls",
        }
    }
}

/// Generates and locates a node's private keys, which are kept either in files or in an HSM.
pub trait KeyProvider {
    /// Returns whether the key for `purpose` is kept in an HSM, in which case it must not be in a
    /// file.
    fn is_in_hsm(&self, purpose: KeyPurpose) -> bool;

    /// Returns a key to be certified for `purpose`. `scheme` is only a preference, because an HSM
    /// may not support it. If the HSM already has a key for `purpose`, that key is returned, so
    /// that an interrupted key generation can be completed.
    ///
    /// # Errors
    /// Returns an error if the HSM fails to generate or return the key.
    fn generate_key(
        &self,
        purpose: KeyPurpose,
        scheme: SignatureScheme,
    ) -> Result<SigningKey, RemoteError>;

    /// Finds the HSM key for `purpose` whose public key is `public`. Only called if
    /// [`is_in_hsm`](Self::is_in_hsm) returns `true` for `purpose`.
    ///
    /// # Errors
    /// Returns an error if the HSM has no such key or is unreachable.
    fn find_key(&self, purpose: KeyPurpose, public: &PublicKey) -> Result<SigningKey, RemoteError>;
}

/// A key provider that keeps all private keys in the key store files of the node's `certificates`
/// directory.
#[derive(Debug, Clone, Copy)]
pub struct FileKeyProvider;

impl KeyProvider for FileKeyProvider {
    fn is_in_hsm(&self, _purpose: KeyPurpose) -> bool {
        false
    }

    fn generate_key(
        &self,
        _purpose: KeyPurpose,
        scheme: SignatureScheme,
    ) -> Result<SigningKey, RemoteError> {
        Ok(KeyPair::generate(scheme).into())
    }

    fn find_key(
        &self,
        purpose: KeyPurpose,
        _public: &PublicKey,
    ) -> Result<SigningKey, RemoteError> {
        Err(RemoteError {
            reason: format!("no HSM is configured for the key {}", purpose.alias()),
            transient: false,
        })
    }
}

/// Returns the alias in the node key store of the legal identity that was replaced as the `index`th,
/// from 0.
#[must_use]
pub fn replaced_alias(index: usize) -> String {
    format!("replaced-identity-{index}")
}

/// A legal identity key that a key succession has replaced (decision 0069).
#[derive(Debug, Clone)]
pub struct ReplacedIdentity {
    /// Its last certificates, which are revoked.
    pub path: CertificatePath,
    /// Holds the secret of its [`DepositKey`]. It is the key itself, unless that was in an HSM.
    pub secret: KeyPair,
}

/// All private keys and certificates of one node, and the root certificates that the node trusts.
#[derive(Debug, Clone)]
pub struct NodeKeys {
    node_ca: Identity,
    legal_identity: Identity,
    /// Oldest first.
    replaced: Vec<ReplacedIdentity>,
    tls: Identity,
    notary_service: Option<Identity>,
    trust: TrustStore,
}

impl NodeKeys {
    /// Generates the keys of a node called `name` and has `ca` certify them. The legal identity and
    /// the node CA use `scheme`, of which Ed25519 is the faster to parse and verify. The TLS key is
    /// always P-256, which every peer supports.
    ///
    /// # Errors
    /// Returns an error if the CA's certificates are not valid at `now`.
    pub fn generate(
        ca: &CertificateAuthority,
        name: &X500Name,
        scheme: SignatureScheme,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        Self::generate_with(&FileKeyProvider, ca, name, scheme, now)
    }

    /// Like [`NodeKeys::generate`], but obtains the private keys from `provider`.
    ///
    /// # Errors
    /// Returns an error if the CA's certificates are not valid at `now`, or if the HSM fails to
    /// generate a key.
    pub fn generate_with(
        provider: &dyn KeyProvider,
        ca: &CertificateAuthority,
        name: &X500Name,
        scheme: SignatureScheme,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        let generate_key = |purpose, scheme| {
            provider
                .generate_key(purpose, scheme)
                .map_err(|source| IssueError::Key { subject: name.clone(), source })
        };
        let key = generate_key(KeyPurpose::NodeCa, scheme)?;
        let path = ca.certify(CertRole::NodeCa, name, key.public(), now)?;
        let node_ca = Identity::new_unchecked(key, path);
        let identity = generate_key(KeyPurpose::LegalIdentity, scheme)?;
        let tls = generate_key(KeyPurpose::Tls, SignatureScheme::EcdsaP256)?;
        Self::issue(node_ca, identity, tls, ca.trust(), now)
    }

    /// Has a certified node CA issue certificates for a legal identity key and a TLS key.
    ///
    /// # Errors
    /// Returns an error if the node CA's certificate is not valid at `now`, or its HSM fails.
    pub fn issue(
        node_ca: Identity,
        identity: SigningKey,
        tls: SigningKey,
        trust: TrustStore,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        Ok(Self {
            legal_identity: node_ca.issue_end_entity(CertRole::LegalIdentity, identity, now)?,
            tls: node_ca.issue_end_entity(CertRole::Tls, tls, now)?,
            replaced: Vec::new(),
            notary_service: None,
            trust,
            node_ca,
        })
    }

    /// Adds the identity of a notary service that this node provides, alone or together with other
    /// nodes.
    #[must_use]
    pub fn with_notary_service(mut self, service: Identity) -> Self {
        self.notary_service = Some(service);
        self
    }

    /// Sets the node's earlier legal identities, oldest first.
    #[must_use]
    pub fn with_replaced(mut self, replaced: Vec<ReplacedIdentity>) -> Self {
        self.replaced = replaced;
        self
    }

    /// Has the node CA reissue the legal identity and TLS certificates. The legal identity key
    /// stays the same. The TLS key is replaced unless it is in an HSM.
    ///
    /// # Errors
    /// Returns an error if the node CA's certificate is not valid at `now`.
    pub fn with_renewed_certificates(mut self, now: UnixTime) -> Result<Self, IssueError> {
        let tls = match self.tls.key().is_remote() {
            true => self.tls.key().clone(),
            false => KeyPair::generate(SignatureScheme::EcdsaP256).into(),
        };
        self.tls = self.node_ca.issue_end_entity(CertRole::Tls, tls, now)?;
        let identity = self.legal_identity.key().clone();
        self.legal_identity =
            self.node_ca.issue_end_entity(CertRole::LegalIdentity, identity, now)?;
        Ok(self)
    }

    /// Replaces the node CA and the legal identity, which must have the same keys as before. The TLS
    /// certificate is reissued, as by [`Self::with_renewed_certificates`].
    ///
    /// # Errors
    /// Returns an error if the certificate of `node_ca` is not valid at `now`.
    pub fn with_certificates(
        self,
        node_ca: Identity,
        legal_identity: Identity,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        Ok(Self { legal_identity, ..Self { node_ca, ..self }.with_renewed_certificates(now)? })
    }

    /// Returns the node's legal name.
    #[must_use]
    pub fn name(&self) -> &X500Name {
        self.legal_identity.name()
    }

    /// Returns the node as a party: its legal name and its [owning key](Self::owning_key).
    #[must_use]
    pub fn party(&self) -> Party {
        Party::new(self.name().clone(), self.owning_key().clone())
    }

    /// Returns the key by which the ledger names the node. It is the node's first legal identity key.
    #[must_use]
    pub fn owning_key(&self) -> &PublicKey {
        self.owning_path().public_key()
    }

    /// Returns the last certificates of the [owning key](Self::owning_key).
    #[must_use]
    pub fn owning_path(&self) -> &CertificatePath {
        self.replaced.first().map_or(self.legal_identity.path(), |first| &first.path)
    }

    /// Returns the owning keys of the node and of its notary service, if it has one.
    pub fn owning_keys(&self) -> impl Iterator<Item = &PublicKey> {
        let service = self.notary_service.as_ref().map(|it| it.key().public());
        std::iter::once(self.owning_key()).chain(service)
    }

    /// Returns the node's earlier legal identities, oldest first.
    #[must_use]
    pub fn replaced(&self) -> &[ReplacedIdentity] {
        &self.replaced
    }

    /// Returns the secrets of the node's earlier legal identities, oldest first. A thief has them too.
    #[must_use]
    pub fn earlier_secrets(&self) -> Vec<DepositKey> {
        self.replaced.iter().map(|it| DepositKey::from_key_pair(&it.secret)).collect()
    }

    /// Returns the node CA, which may only certify the node's own name.
    #[must_use]
    pub fn node_ca(&self) -> &Identity {
        &self.node_ca
    }

    /// Returns the identity with which the node signs ledger transactions. After a key succession, its
    /// key differs from the [owning key](Self::owning_key).
    #[must_use]
    pub fn legal_identity(&self) -> &Identity {
        &self.legal_identity
    }

    /// Returns the identity that authenticates the node's TLS connections.
    #[must_use]
    pub fn tls(&self) -> &Identity {
        &self.tls
    }

    /// Returns the identity of the notary service, if the node provides one.
    #[must_use]
    pub fn notary_service(&self) -> Option<&Identity> {
        self.notary_service.as_ref()
    }

    /// Returns the legal identity, then that of the notary service if there is one, as in the node info.
    pub fn identities(&self) -> impl Iterator<Item = &Identity> {
        std::iter::once(self.legal_identity()).chain(self.notary_service())
    }

    /// Returns the roots and CRLs with which the node validates certificates.
    #[must_use]
    pub fn trust(&self) -> &TrustStore {
        &self.trust
    }

    /// Replaces the trust store.
    #[must_use]
    pub fn with_trust(mut self, trust: TrustStore) -> Self {
        self.trust = trust;
        self
    }

    /// Returns the trusted root of the node's legal identity, or the first root if it has none.
    #[must_use]
    pub fn root(&self) -> &Certificate {
        let own = self.trust.root_of(self.legal_identity.path());
        own.unwrap_or(&self.trust.roots()[0])
    }

    /// Returns the names under which peers can address this node: its legal name and the name of
    /// its notary service, if any.
    #[must_use]
    pub fn served_names(&self) -> Vec<X500Name> {
        let service = self.notary_service.as_ref().map(|s| s.name().clone());
        std::iter::once(self.name().clone()).chain(service).collect()
    }

    /// Validates the node's own certificate paths as a peer would, so that invalid certificates are
    /// detected at startup.
    ///
    /// # Errors
    /// Returns an error for the first path that is not valid at `now`.
    pub fn validate(&self, now: UnixTime) -> Result<(), PathError> {
        // A node must be able to start in order to fetch CRLs.
        let trust = &self.trust.clone().with_crl_policy(CrlPolicy::Lenient);
        let identity = self.legal_identity.path();
        validate_path(identity, trust, now, CertRole::LegalIdentity)?;
        let tls_name = validate_path(self.tls.path(), trust, now, CertRole::Tls)?;
        if tls_name != *self.name() {
            return Err(PathError::NameNotPermitted {
                issuer: self.name().clone().into(),
                subject: tls_name.into(),
            });
        }
        if let Some(service) = &self.notary_service {
            validate_path(service.path(), trust, now, CertRole::ServiceIdentity)?;
        }
        Ok(())
    }

    /// Returns the earliest expiry time of the node's certificates, so that operators can be warned
    /// in advance.
    #[must_use]
    pub fn expires_at(&self) -> UnixTime {
        self.identities()
            .chain([&self.tls])
            .map(|identity| identity.path().expires_at())
            .min()
            .expect("a node always has at least one certificate")
    }

    /// Returns whether `directory` contains a node's keys, which is the case once a first
    /// [`NodeKeys::save`] has completed.
    #[must_use]
    pub fn exists_in(directory: &Path) -> bool {
        directory.join(NODE_KEY_STORE).exists()
    }

    /// Writes the node's two key stores and its trust store to `directory`, creating it (mode 0700)
    /// if necessary. Entries with other aliases are kept.
    ///
    /// Each file is replaced atomically, and any mix of old and new files of the same node is
    /// consistent. The node key store is written last, because [`NodeKeys::exists_in`] checks for
    /// it.
    ///
    /// # Errors
    /// Returns an error if a file has another password or cannot be written.
    pub fn save(
        &self,
        directory: &Path,
        key_store_password: &str,
        trust_store_password: &str,
    ) -> Result<(), KeyStoreError> {
        key_store::create_private_dir(directory)?;
        let trust_store = directory.join(TRUST_STORE);
        key_store::write_trust_store(&trust_store, trust_store_password, &self.trust)?;

        let tls = [(KeyPurpose::Tls.alias(), &self.tls)];
        key_store::write_identities(&directory.join(SSL_KEY_STORE), key_store_password, &tls)?;

        let mut node = vec![
            (KeyPurpose::NodeCa.alias(), &self.node_ca),
            (KeyPurpose::LegalIdentity.alias(), &self.legal_identity),
        ];
        if let Some(service) = &self.notary_service {
            node.push((KeyPurpose::NotaryService.alias(), service));
        }
        let path = directory.join(NODE_KEY_STORE);
        let mut store = KeyStore::read_or_new(&path, key_store_password)?;
        store.insert_identities(&node);
        for (index, ReplacedIdentity { path, secret }) in self.replaced.iter().enumerate() {
            store.insert_key(&replaced_alias(index), secret.to_pkcs8(), path.to_ders());
        }
        store.write(&path, key_store_password)
    }

    /// Loads the node's two key stores and its trust store from `directory`. Call
    /// [`NodeKeys::validate`] to validate the certificates.
    ///
    /// # Errors
    /// Returns an error if a file cannot be loaded. The error states the file, the cause and the
    /// remedy.
    pub fn load(
        directory: &Path,
        key_store_password: &str,
        trust_store_password: &str,
    ) -> Result<Self, KeyStoreError> {
        Self::load_with(&FileKeyProvider, directory, key_store_password, trust_store_password)
    }

    /// Like [`NodeKeys::load`], but uses `provider` to locate private keys that are kept in an HSM.
    ///
    /// # Errors
    /// Returns an error if a file cannot be loaded, or if a private key is not where `provider`
    /// expects it.
    pub fn load_with(
        provider: &dyn KeyProvider,
        directory: &Path,
        key_store_password: &str,
        trust_store_password: &str,
    ) -> Result<Self, KeyStoreError> {
        let identity = |store: &KeyStoreReader, purpose: KeyPurpose| {
            let find = |public: &PublicKey| provider.find_key(purpose, public);
            let hsm_lookup = provider.is_in_hsm(purpose).then_some(&find as &HsmKeyLookup<'_>);
            store.identity(purpose.alias(), hsm_lookup)
        };
        let trust =
            key_store::read_trust_store(&directory.join(TRUST_STORE), trust_store_password)?;
        let ssl = KeyStoreReader::open(&directory.join(SSL_KEY_STORE), key_store_password)?;
        let tls = identity(&ssl, KeyPurpose::Tls)?;
        let node = KeyStoreReader::open(&directory.join(NODE_KEY_STORE), key_store_password)?;
        let notary_service = match node.contains(KeyPurpose::NotaryService.alias()) {
            true => Some(identity(&node, KeyPurpose::NotaryService)?),
            false => None,
        };
        Ok(Self {
            node_ca: identity(&node, KeyPurpose::NodeCa)?,
            legal_identity: identity(&node, KeyPurpose::LegalIdentity)?,
            replaced: read_replaced(&node)?,
            tls,
            notary_service,
            trust,
        })
    }
}

/// Reads the earlier legal identities from the node key store in `directory`, oldest first.
///
/// # Errors
/// Returns an error if the file or one of these entries cannot be read.
pub fn load_replaced(
    directory: &Path,
    password: &str,
) -> Result<Vec<ReplacedIdentity>, KeyStoreError> {
    read_replaced(&KeyStoreReader::open(&directory.join(NODE_KEY_STORE), password)?)
}

fn read_replaced(store: &KeyStoreReader) -> Result<Vec<ReplacedIdentity>, KeyStoreError> {
    let aliases = (0..).map(replaced_alias).take_while(|alias| store.contains(alias));
    let read = |alias: String| {
        let path = store.certificate_path(&alias)?;
        Ok(ReplacedIdentity { path, secret: store.key_pair(&alias)? })
    };
    aliases.map(read).collect()
}
