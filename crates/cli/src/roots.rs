//! Reads and describes the root certificates that an operator passes to a command.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use quorate_identity::key_file::{self, KeyFileError};
use quorate_identity::key_store::read_trust_store;
use quorate_identity::{Certificate, CertificateAuthority, KeyStoreError, TrustStore};
use zeroize::Zeroizing;

use crate::password_file;

// Not a doc comment, which clap would use as the description of the enclosing command.
#[derive(Args, Default)]
#[group(multiple = false)]
pub(crate) struct RootPassword {
    /// Password of the file with the network's root. PEM needs none
    #[arg(short = 'p', long, value_name = "PASSWORD")]
    network_root_truststore_password: Option<Zeroizing<String>>,
    /// File whose first line is that password
    #[arg(long, value_name = "FILE")]
    network_root_truststore_password_file: Option<PathBuf>,
}

impl RootPassword {
    /// Reads root certificates from PEM, PKCS#12 or a trust store.
    pub(crate) fn read_roots(&self, file: &Path) -> Result<TrustStore> {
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

pub(crate) fn refuse_development_root(trust: &TrustStore, dev_mode: bool) -> Result<()> {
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
