//! Issues certificates for development networks and for bootstrapping a network.
//!
//! [`CertificateAuthority`] is the top of the hierarchy: the root CA, the doorman and the network
//! map signer. It certifies the [`NodeKeys`](crate::NodeKeys) of nodes. A production network keeps
//! these three keys apart, and uses [`Identity::create_root`] and [`Identity::certify`] directly.

#![cfg(not(target_family = "wasm"))]

use std::path::Path;

use crate::certificate::{CertRole, Certificate, CertificatePath, UnixTime, Validity};
use crate::hash::SecureHash;
use crate::identity::Identity;
pub use crate::issuing::{BACKDATING_DAYS, CA_CERTIFICATE_DAYS, IssueError, NODE_CERTIFICATE_DAYS};
use crate::issuing::{CertificateSpec, ca_validity};
use crate::key_store::{KeyStoreError, KeyStoreReader, ROOT_ALIAS, write_identities};
use crate::keys::{KeyPair, PublicKey, SignatureScheme};
use crate::name::X500Name;
use crate::signing::SigningKey;
use crate::trust::TrustStore;

/// The CA of a network. It consists of the root that all members trust, the doorman that certifies
/// nodes, and the signer of the network map and the network parameters.
#[derive(Debug, Clone)]
pub struct CertificateAuthority {
    root: Identity,
    doorman: Identity,
    network_map: Identity,
}

impl CertificateAuthority {
    /// **INSECURE, FOR DEVELOPMENT ONLY.** Returns the CA that all nodes with `devMode = true`
    /// share.
    ///
    /// Its private keys are derived from constants in the source code, so *anyone* with the binary
    /// can issue certificates for any name and sign network parameters. It lets separately started
    /// development nodes trust each other without any setup. Its keys, dates and Ed25519 signatures
    /// are deterministic, so its certificates are byte-identical on every machine. A production
    /// node must reject this root, which [`CertificateAuthority::is_development_root`] detects.
    #[must_use]
    pub fn development() -> Self {
        // 2024-01-01 to 2124-01-01, longer than any development network will exist.
        let validity =
            Validity { not_before: UnixTime(1_704_067_200), not_after: UnixTime(4_859_740_800) };
        let key = |purpose: &str| {
            let seed = SecureHash::sha256_parts(&[DEVELOPMENT_SEED, purpose.as_bytes()]);
            KeyPair::ed25519_from_seed(seed.as_bytes())
        };
        let keys = [key("root"), key("doorman"), key("network map")];
        let name = X500Name::new("Quorate Development INSECURE", "London", "GB")
            .expect("the development CA has a valid name");
        Self::build(&name, keys, validity)
            .expect("the development CA is built from valid constants")
    }

    /// Returns whether `root` is the well-known root certificate of
    /// [`CertificateAuthority::development`].
    #[must_use]
    pub fn is_development_root(root: &Certificate) -> bool {
        root.public_key() == Self::development().root().public_key()
    }

    /// Generates a CA with new keys. The root, the doorman and the network map signer use `name`
    /// with different common names.
    ///
    /// # Errors
    /// Returns an error if certificates cannot be issued for `name`.
    pub fn generate(
        name: &X500Name,
        scheme: SignatureScheme,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        let keys = std::array::from_fn(|_| KeyPair::generate(scheme));
        Self::build(name, keys, ca_validity(now))
    }

    fn build(
        name: &X500Name,
        [root_key, doorman_key, network_map_key]: [KeyPair; 3],
        validity: Validity,
    ) -> Result<Self, IssueError> {
        let with_common_name = |common_name| {
            name.with_common_name(common_name)
                .map_err(|source| IssueError::Name { name: name.clone(), source })
        };
        let root = Identity::self_signed(&with_common_name("Root CA")?, root_key.into(), validity)?;
        let signer = |common_name, role, key: KeyPair| {
            let name = with_common_name(common_name)?;
            let spec = CertificateSpec::new(Some(role), &name, key.public(), validity);
            let path = root.issue(&spec)?;
            Ok(Identity::new_unchecked(key.into(), path))
        };
        Ok(Self {
            doorman: signer("Doorman CA", CertRole::DoormanCa, doorman_key)?,
            network_map: signer("Network Map", CertRole::NetworkMap, network_map_key)?,
            root,
        })
    }

    /// Returns a new trust store with this CA's root and no CRLs.
    #[must_use]
    pub fn trust(&self) -> TrustStore {
        self.root().clone().into()
    }

    /// Returns the identity that certifies and revokes the doorman and the network map signer.
    #[must_use]
    pub fn root_identity(&self) -> &Identity {
        &self.root
    }

    /// Returns the identity that certifies and revokes members.
    #[must_use]
    pub fn doorman(&self) -> &Identity {
        &self.doorman
    }

    /// Returns the root certificate, which the members of the network trust.
    #[must_use]
    pub fn root(&self) -> &Certificate {
        self.root.path().leaf()
    }

    /// Returns the identity that signs the network parameters and the network map.
    #[must_use]
    pub fn network_map(&self) -> &Identity {
        &self.network_map
    }

    /// Has the doorman certify `key` as a node CA ([`CertRole::NodeCa`]) or a service identity
    /// ([`CertRole::ServiceIdentity`]).
    ///
    /// # Errors
    /// Returns an error for any other role, or if the doorman's certificate is not valid at `now`.
    pub fn certify(
        &self,
        role: CertRole,
        name: &X500Name,
        key: &PublicKey,
        now: UnixTime,
    ) -> Result<CertificatePath, IssueError> {
        self.doorman.certify(role, name, key, now)
    }

    /// Generates a key and certifies it as the identity of a service, such as a notary. Every node
    /// that provides the service gets a copy through [`crate::NodeKeys::with_notary_service`].
    ///
    /// # Errors
    /// Returns an error if the doorman's certificate is not valid at `now`.
    pub fn service_identity(
        &self,
        name: &X500Name,
        scheme: SignatureScheme,
        now: UnixTime,
    ) -> Result<Identity, IssueError> {
        self.certify_service(name, KeyPair::generate(scheme).into(), now)
    }

    /// Like [`CertificateAuthority::service_identity`], but certifies an existing key.
    ///
    /// # Errors
    /// Returns an error if the doorman's certificate is not valid at `now`.
    pub fn certify_service(
        &self,
        name: &X500Name,
        key: SigningKey,
        now: UnixTime,
    ) -> Result<Identity, IssueError> {
        let path = self.certify(CertRole::ServiceIdentity, name, key.public(), now)?;
        Ok(Identity::new_unchecked(key, path))
    }

    /// Writes the CA, including all its private keys, to one key store file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn save(&self, path: &Path, password: &str) -> Result<(), KeyStoreError> {
        let identities = [
            (ROOT_ALIAS, &self.root),
            (DOORMAN_ALIAS, &self.doorman),
            (NETWORK_MAP_ALIAS, &self.network_map),
        ];
        write_identities(path, password, &identities)
    }

    /// Loads a CA from a key store written by [`CertificateAuthority::save`].
    ///
    /// # Errors
    /// Returns an error if the key store cannot be read or lacks an entry. The error states the
    /// cause and the remedy.
    pub fn load(path: &Path, password: &str) -> Result<Self, KeyStoreError> {
        let store = KeyStoreReader::open(path, password)?;
        Ok(Self {
            root: store.identity(ROOT_ALIAS, None)?,
            doorman: store.identity(DOORMAN_ALIAS, None)?,
            network_map: store.identity(NETWORK_MAP_ALIAS, None)?,
        })
    }
}

/// The aliases of the doorman and of the network map signer in the CA's key store.
const DOORMAN_ALIAS: &str = "cordaintermediateca";
const NETWORK_MAP_ALIAS: &str = "networkmap";

/// The seed of the development CA's keys. It is public on purpose: see
/// [`CertificateAuthority::development`].
const DEVELOPMENT_SEED: &[u8] = b"quorate development authority, version 1, INSECURE: ";
