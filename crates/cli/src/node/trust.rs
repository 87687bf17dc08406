//! `quorate node trust`: edits the root certificates in the trust store of a node or firewall.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use quorate_identity::key_file::{self, KeyFileError};
use quorate_identity::key_store::{read_trust_store, write_trust_store};
use quorate_identity::node_keys::{KeyPurpose, NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE};
use quorate_identity::{
    Certificate, CertificateAuthority, CertificatePath, KeyStore, KeyStoreError, TrustStore,
};
use quorate_node_config::NodeConfiguration;
use zeroize::Zeroizing;

use crate::password_file;

/// The minimum length of an abbreviated fingerprint.
const MIN_FINGERPRINT_DIGITS: usize = 8;

#[derive(Args)]
pub(super) struct Arguments {
    /// Use this trust store, such as a firewall's, instead of the one in node.conf
    #[arg(long, global = true, value_name = "FILE")]
    store: Option<PathBuf>,
    /// File whose first line is the password of --store
    #[arg(long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The key store that is used with --store. Required by `remove`
    #[arg(long, global = true, value_name = "FILE")]
    key_store: Option<PathBuf>,
    /// File whose first line is the password of --key-store
    #[arg(long, global = true, value_name = "FILE")]
    key_store_password_file: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the trusted roots, and show which of them the node's own certificates use
    List,
    /// Trust further roots
    Add {
        /// PEM, PKCS#12 or a trust store
        file: PathBuf,
        #[command(flatten)]
        password: RootPassword,
    },
    /// Stop trusting a root that the node's own certificates do not use
    Remove {
        /// The root's PEM file, or at least the first 8 digits of its fingerprint
        root: String,
    },
}

// Not a doc comment, which clap would use as the description of the enclosing command.
#[derive(Args, Default)]
#[group(multiple = false)]
pub(super) struct RootPassword {
    /// Password of the file with the network's root. PEM needs none
    #[arg(short = 'p', long, value_name = "PASSWORD")]
    network_root_truststore_password: Option<Zeroizing<String>>,
    /// File whose first line is that password
    #[arg(long, value_name = "FILE")]
    network_root_truststore_password_file: Option<PathBuf>,
}

impl RootPassword {
    /// Reads root certificates from PEM, PKCS#12 or a trust store.
    pub(super) fn read_roots(&self, file: &Path) -> Result<TrustStore> {
        let password = match &self.network_root_truststore_password {
            Some(password) => password.clone(),
            None => {
                password_file::read_or_empty(self.network_root_truststore_password_file.as_deref())?
            }
        };
        let entry = key_file::read(&[file.to_owned()], &password, None);
        if let Err(KeyFileError::File(_, cause)) = &entry
            && matches!(**cause, KeyFileError::UnknownFormat)
        {
            match read_trust_store(file, &password) {
                Err(KeyStoreError::UnknownFormat { .. }) => {}
                Err(KeyStoreError::WrongPassword { .. }) => {
                    bail!("wrong password for {}; pass it with -p", file.display());
                }
                read => return Ok(read?),
            }
        }
        let context = || format!("{} must contain only root certificates", file.display());
        let mut roots = Vec::new();
        for der in entry?.certificates {
            roots.push(Certificate::from_der(&der).with_context(context)?);
        }
        TrustStore::new(roots).with_context(context)
    }
}

pub(super) fn refuse_development_root(trust: &TrustStore, dev_mode: bool) -> Result<()> {
    ensure!(
        dev_mode || !trust.roots().iter().any(CertificateAuthority::is_development_root),
        "anyone can issue certificates under the development root, so it requires devMode = true; \
         get the root from the network's operator"
    );
    Ok(())
}

/// Formats a CA's name and fingerprint, which the operator and the members compare.
pub(crate) fn describe(root: &Certificate) -> String {
    let subject = root.subject().to_string().replace(char::is_control, "?");
    format!("{subject} (SHA-256 {})", root.fingerprint())
}

/// A trust store, and the key stores whose certificates depend on it.
struct Stores {
    trust_store: PathBuf,
    trust_store_password: Zeroizing<String>,
    key_stores: Vec<PathBuf>,
    key_store_password: Zeroizing<String>,
    dev_mode: bool,
}

impl Stores {
    fn new(
        arguments: &Arguments,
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
            (None, None, None) => {
                let node = load()?;
                let path = |file| node.certificates_directory.join(file);
                Ok(Self {
                    trust_store: path(TRUST_STORE),
                    trust_store_password: node.trust_store_password.expose().to_owned().into(),
                    key_stores: vec![path(NODE_KEY_STORE), path(SSL_KEY_STORE)],
                    key_store_password: node.key_store_password.expose().to_owned().into(),
                    dev_mode: node.dev_mode,
                })
            }
            _ => bail!("to use another trust store, pass both --store and --password-file"),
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

    fn list(&self) -> Result<()> {
        let trust = read_trust_store(&self.trust_store, &self.trust_store_password)?;
        let in_use = self.roots_in_use(&trust)?;
        for root in trust.roots() {
            let usage = if in_use.contains(root) { ", in use" } else { "" };
            show!("{}, expires {}{usage}", describe(root), root.validity().not_after);
        }
        Ok(())
    }

    /// Replaces the roots with those that `change` returns, and lists them.
    fn edit(&self, change: impl FnOnce(&TrustStore) -> Result<Vec<Certificate>>) -> Result<()> {
        let (path, _lock) = crate::keys::lock(&self.trust_store)?;
        let roots = change(&read_trust_store(&path, &self.trust_store_password)?)?;
        write_trust_store(&path, &self.trust_store_password, &TrustStore::new(roots)?)?;
        show!("{} now contains these roots:", path.display());
        self.list()?;
        show!("Change each instance's copy in the same way, and restart them one at a time.");
        Ok(())
    }

    fn remove(&self, selector: &str) -> Result<()> {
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
                bail!("{count} roots match {selector}; see `quorate node trust list`");
            };
            ensure!(
                !self.roots_in_use(trust)?.contains(root),
                "the root {} is in use by this node's own certificates; first get certificates \
                 under another root with `quorate node initial-registration --renew`",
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

pub(super) fn run(
    arguments: &Arguments,
    load: impl FnOnce() -> Result<NodeConfiguration>,
) -> Result<ExitCode> {
    let stores = Stores::new(arguments, load)?;
    match &arguments.command {
        Command::List => stores.list()?,
        Command::Add { file, password } => {
            let added = password.read_roots(file)?;
            refuse_development_root(&added, stores.dev_mode)?;
            stores.edit(|trust| Ok([trust.roots(), added.roots()].concat()))?;
        }
        Command::Remove { root } => stores.remove(root)?,
    }
    Ok(ExitCode::SUCCESS)
}
