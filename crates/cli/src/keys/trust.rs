//! `quorate keys trust` and `distrust`: edit the root certificates in the trust store of a node or firewall.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use clap::Args;
use quorate_identity::key_store::{read_trust_store, write_trust_store};
use quorate_identity::node_keys::{KeyPurpose, NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE};
use quorate_identity::{Certificate, CertificatePath, KeyStore, TrustStore};
use quorate_node_config::NodeConfiguration;
use zeroize::Zeroizing;

use crate::password_file;
use crate::roots::{RootPassword, describe, refuse_development_root};

/// The minimum length of an abbreviated fingerprint.
const MIN_FINGERPRINT_DIGITS: usize = 8;

#[derive(Args)]
pub(super) struct StoreOptions {
    /// Use this trust store, such as a firewall's, instead of the one in node.conf
    #[arg(long, value_name = "FILE")]
    store: Option<PathBuf>,
    /// File whose first line is the password of --store
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The key store that is used with --store. Required by `distrust`
    #[arg(long, value_name = "FILE")]
    key_store: Option<PathBuf>,
    /// File whose first line is the password of --key-store
    #[arg(long, value_name = "FILE")]
    key_store_password_file: Option<PathBuf>,
}

/// A trust store, and the key stores whose certificates depend on it.
pub(super) struct Stores {
    trust_store: PathBuf,
    trust_store_password: Zeroizing<String>,
    key_stores: Vec<PathBuf>,
    key_store_password: Zeroizing<String>,
    dev_mode: bool,
}

impl Stores {
    pub(super) fn new(
        arguments: &StoreOptions,
        load: impl FnOnce() -> Result<NodeConfiguration>,
    ) -> Result<Self> {
        let key_password = arguments.key_store_password_file.as_deref();
        match (&arguments.store, &arguments.password_file, &arguments.key_store) {
            (Some(store), Some(password), key_store) => Ok(Self {
                trust_store: store.clone(),
                trust_store_password: password_file::read(password)?,
                key_stores: Vec::from_iter(key_store.clone()),
                key_store_password: password_file::read_or_empty(key_password)?,
                dev_mode: false,
            }),
            (None, None, None) => Ok(Self::of_node(&load()?)),
            _ => bail!("to use another trust store, pass both --store and --password-file"),
        }
    }

    pub(super) fn of_node(node: &NodeConfiguration) -> Self {
        let path = |file| node.certificates_directory.join(file);
        Self {
            trust_store: path(TRUST_STORE),
            trust_store_password: node.trust_store_password.expose().to_owned().into(),
            key_stores: vec![path(NODE_KEY_STORE), path(SSL_KEY_STORE)],
            key_store_password: node.key_store_password.expose().to_owned().into(),
            dev_mode: node.dev_mode,
        }
    }

    fn roots_in_use(&self, trust: &TrustStore) -> Result<Vec<Certificate>> {
        let mut roots = Vec::new();
        for file in &self.key_stores {
            let store = KeyStore::read(file, &self.key_store_password)?;
            for purpose in KeyPurpose::ALL {
                if let Some(ders) = store.certificates(purpose.alias()) {
                    roots.extend(trust.root_of(&CertificatePath::from_ders(ders)?).cloned());
                }
            }
        }
        Ok(roots)
    }

    /// Returns the trusted roots, and for each whether the key stores' certificates use it.
    pub(super) fn roots(&self) -> Result<Vec<(Certificate, bool)>> {
        let trust = read_trust_store(&self.trust_store, &self.trust_store_password)?;
        let in_use = self.roots_in_use(&trust)?;
        Ok(trust.roots().iter().map(|root| (root.clone(), in_use.contains(root))).collect())
    }

    /// Replaces the roots with those that `change` returns, and lists them.
    fn edit(&self, change: impl FnOnce(&TrustStore) -> Result<Vec<Certificate>>) -> Result<()> {
        let (path, _lock) = crate::keys::lock(&self.trust_store)?;
        let roots = change(&read_trust_store(&path, &self.trust_store_password)?)?;
        write_trust_store(&path, &self.trust_store_password, &TrustStore::new(roots)?)?;
        show!("{} now contains these roots:", path.display());
        print_roots(&self.roots()?);
        show!("Change each instance's copy in the same way, and restart them one at a time.");
        Ok(())
    }

    pub(super) fn add(&self, file: &Path, password: &RootPassword) -> Result<()> {
        let added = password.read_roots(file)?;
        refuse_development_root(&added, self.dev_mode)?;
        self.edit(|trust| Ok([trust.roots(), added.roots()].concat()))
    }

    pub(super) fn remove(&self, selector: &str) -> Result<()> {
        ensure!(
            !self.key_stores.is_empty(),
            "cannot check whether the root is in use; pass --key-store and \
             --key-store-password-file"
        );
        let prefix = fingerprint_prefix(selector)?;
        self.edit(|trust| {
            let is_selected =
                |root: &Certificate| root.fingerprint().to_string().starts_with(&prefix);
            let (selected, kept): (Vec<_>, _) =
                trust.roots().iter().cloned().partition(is_selected);
            let [root] = selected.as_slice() else {
                let count = selected.len();
                bail!("{count} roots match {selector}; see `quorate keys list`");
            };
            ensure!(
                !self.roots_in_use(trust)?.contains(root),
                "the root {} is in use by this node's own certificates; first get certificates \
                 under another root with `quorate keys renew --node-ca`",
                describe(root)
            );
            Ok(kept)
        })
    }
}

fn fingerprint_prefix(selector: &str) -> Result<String> {
    let digits = selector.replace(':', "").to_ascii_uppercase();
    if digits.len() >= MIN_FINGERPRINT_DIGITS && digits.chars().all(|c| c.is_ascii_hexdigit()) {
        return Ok(digits);
    }
    match RootPassword::default().read_roots(Path::new(selector))?.roots() {
        [root] => Ok(root.fingerprint().to_string()),
        _ => bail!("{selector} contains several roots; pass the fingerprint of one"),
    }
}

pub(super) fn print_roots(roots: &[(Certificate, bool)]) {
    for (root, in_use) in roots {
        let usage = if *in_use { ", in use" } else { "" };
        show!("{}, expires {}{usage}", describe(root), root.validity().not_after);
    }
}
