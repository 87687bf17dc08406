//! Selects the CA that certifies the nodes of a network: the development CA or a private CA.
//!
//! A private CA is created if any node has `devMode = false`. It is stored with its private keys in
//! the bootstrapper's directory. No node can be added later without it, and anyone who has it can
//! admit any node.

use std::path::{Path, PathBuf};

use quorate_atomic_file::SECRET_MODE;
use quorate_identity::{
    Certificate, CertificateAuthority, KeyStoreError, TrustStore, UnixTime, X500Name,
};
use quorate_node_keys::IDENTITY_SCHEME;
use quorate_node_network::map::files::read;
use quorate_runtime::{Entropy, Secret};

use super::BootstrapError;
use super::plan::{NetworkPlan, ROOT_FILE};

/// The name of the file that holds the keys of a network's private CA.
const CA_FILE: &str = "authority.json";

/// The name of the file that holds the password of [`CA_FILE`].
const PASSWORD_FILE: &str = "authority.password";

/// The CA that certifies the nodes in this run of the network bootstrapper.
pub(crate) struct NetworkCa {
    ca: CertificateAuthority,
    kind: CaKind,
}

enum CaKind {
    Development,
    Private {
        file: PathBuf,
        /// The password of a newly generated CA that has not been saved yet.
        unsaved_password: Option<Secret>,
    },
}

impl NetworkCa {
    /// Returns the CA that certified the existing nodes. A new network gets the development CA if
    /// all nodes are in development mode, and a private CA otherwise. Writes nothing.
    ///
    /// `roots` come from the nodes' trust stores, and `claimed_roots` from node infos.
    pub(crate) fn select<'a>(
        plan: &NetworkPlan,
        roots: impl Iterator<Item = (&'a X500Name, &'a Certificate)>,
        claimed_roots: impl Iterator<Item = (&'a X500Name, &'a Certificate)>,
        work_dir: &Path,
        now: UnixTime,
        entropy: &Entropy,
    ) -> Result<Self, BootstrapError> {
        let file = work_dir.join(CA_FILE);
        let has_no_ca = matches!(file.try_exists(), Ok(false));
        let published = published_root(plan)?;
        // Node infos are not verified yet, so they must not override the operator's own files.
        let claimed = claimed_roots.filter(|_| has_no_ca && published.is_none());
        let mut roots = roots.chain(claimed);
        let first = roots.next();
        if let Some((first, root)) = first
            && let Some((second, other)) = roots.find(|(_, other)| *other != root)
        {
            return Err(BootstrapError::DifferentRoots {
                first: first.clone(),
                first_root: root.subject().clone(),
                second: second.clone(),
                second_root: other.subject().clone(),
            });
        }
        let first = first.map(|(_, root)| root).or(published.as_ref());
        let production_node = plan.nodes.iter().find(|node| !node.configuration.dev_mode);
        let development = match first {
            Some(root) => CertificateAuthority::is_development_root(root),
            None => production_node.is_none() && has_no_ca,
        };
        if development {
            if let Some(node) = production_node {
                return Err(BootstrapError::DevelopmentNetwork { node: node.name().clone() });
            }
            return Ok(Self { ca: CertificateAuthority::development(), kind: CaKind::Development });
        }
        let (ca, unsaved_password) = match (load(work_dir, &file)?, first) {
            (Some(ca), None) => (ca, None),
            (Some(ca), Some(root)) if ca.root() == root => (ca, None),
            (_, Some(root)) => {
                let root = root.subject().clone();
                return Err(BootstrapError::CaMissing { path: file, root });
            }
            (None, None) => {
                // Use a unique name, so that error messages can distinguish networks.
                let id = hex::encode(entropy.bytes::<4>());
                let name = X500Name::new(&format!("Bootstrapped Network {id}"), "London", "GB")
                    .expect("letters, digits and spaces are valid in an organisation name");
                let ca = CertificateAuthority::generate(&name, IDENTITY_SCHEME, now)?;
                let password = Secret::new(hex::encode(entropy.bytes::<32>()));
                (ca, Some(password))
            }
        };
        let kind = CaKind::Private { file, unsaved_password };
        Ok(Self { ca, kind })
    }

    /// Saves a newly generated CA to disk. Must be called before any certificate that the CA issues
    /// is stored.
    pub(crate) fn save(&self) -> Result<(), BootstrapError> {
        let CaKind::Private { file, unsaved_password: Some(password) } = &self.kind else {
            return Ok(());
        };
        let password_file = file.with_file_name(PASSWORD_FILE);
        quorate_atomic_file::replace(&password_file, password.expose().as_bytes(), SECRET_MODE)
            .map_err(BootstrapError::io(&password_file, "write"))?;
        let saved = self.ca.save(file, password.expose());
        saved.map_err(|source| ca_file_error(file, source))
    }

    pub(crate) fn certificate_authority(&self) -> &CertificateAuthority {
        &self.ca
    }

    pub(crate) fn root(&self) -> &Certificate {
        self.ca.root()
    }

    /// Returns a trust store with the root and no CRLs.
    pub(crate) fn trust(&self) -> TrustStore {
        self.ca.trust()
    }

    pub(crate) fn is_development(&self) -> bool {
        matches!(self.kind, CaKind::Development)
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        match &self.kind {
            CaKind::Development => vec![
                "the nodes have INSECURE DEVELOPMENT KEYS: anyone can issue certificates \
                 under the development root; for a private network, set devMode = false and \
                 passwords in the configurations, and bootstrap in a new directory"
                    .to_owned(),
            ],
            CaKind::Private { file, .. } => vec![format!(
                "{} holds the private keys of this network's CA, and its password is stored \
                 next to it; anyone who has both can admit nodes under any name. Keep that \
                 directory offline: it is needed only to run the bootstrapper again",
                file.display()
            )],
        }
    }
}

/// Returns the root that an earlier run has published to members without a directory.
fn published_root(plan: &NetworkPlan) -> Result<Option<Certificate>, BootstrapError> {
    let path = plan.public.as_ref().map(|public| public.join(ROOT_FILE));
    let Some(path) = path.filter(|path| path.exists()) else {
        return Ok(None);
    };
    let roots = Certificate::from_pem(&read(&path, "certificate")?);
    Ok(roots.map_err(BootstrapError::malformed(&path))?.pop())
}

fn load(work_dir: &Path, file: &Path) -> Result<Option<CertificateAuthority>, BootstrapError> {
    let password_file = work_dir.join(PASSWORD_FILE);
    if matches!(file.try_exists(), Ok(false)) {
        return Ok(None);
    }
    let password = std::fs::read_to_string(&password_file)
        .map_err(BootstrapError::io(&password_file, "read"))?;
    let password = Secret::new(password.trim());
    match CertificateAuthority::load(file, password.expose()) {
        Ok(ca) => Ok(Some(ca)),
        Err(KeyStoreError::Missing { .. }) => Ok(None),
        Err(source) => Err(ca_file_error(file, source)),
    }
}

fn ca_file_error(file: &Path, source: KeyStoreError) -> BootstrapError {
    let path = file.to_owned();
    let source = Box::new(source);
    BootstrapError::CaFile { path, source }
}
