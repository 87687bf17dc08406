//! `quorate app sign`, and the development key with which `quorate app build` signs.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use quorate_atomic_file::SECRET_MODE;
use quorate_identity::key_file::KeyFileError;
use quorate_identity::{KeyPair, KeyStore, SignatureScheme, key_file, pem};
use zeroize::Zeroizing;

use super::{read_package, write_package};
use crate::password_file;

const DEVELOPMENT_KEY_FILE: &str = "development-key.pem";
const PKCS8_LABEL: &str = "PRIVATE KEY";

#[derive(Args)]
pub(super) struct Arguments {
    /// The package, which is changed in place. Its hash stays the same
    package: PathBuf,
    /// Key store, PKCS#12 file or PEM file with an Ed25519 or P-256 private key
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Entry of the key store or PKCS#12 file
    #[arg(long)]
    alias: Option<String>,
    /// File whose first line is the password of the key store or PKCS#12 file
    #[arg(long)]
    password_file: Option<PathBuf>,
    /// Keep the existing signatures. By default they are removed, so that the development key
    /// cannot sign later versions
    #[arg(long)]
    add: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let mut package = read_package(&arguments.package)?;
    let password = password_file::read_or_empty(arguments.password_file.as_deref())?;
    let key = read_key(&arguments.key, &password, arguments.alias.as_deref())?;
    if arguments.add {
        package.add_signature(&key)?;
    } else {
        package.replace_signatures(&key);
    }
    write_package(&package, &arguments.package)?;
    show!("{} is signed by:", arguments.package.display());
    for signer in package.signers() {
        show!("  {}", signer.hash());
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the project's development key, which is generated on first use. A key shared by all
/// projects would let any developer sign a later version of any application.
pub(super) fn development_key(project: &Path) -> Result<KeyPair> {
    let path = project.join(DEVELOPMENT_KEY_FILE);
    if !path.exists() {
        let key = KeyPair::generate(SignatureScheme::Ed25519);
        let text = Zeroizing::new(pem::encode(PKCS8_LABEL, &key.to_pkcs8()));
        quorate_atomic_file::create_new(&path, text.as_bytes(), SECRET_MODE)
            .with_context(|| format!("cannot create {}", path.display()))?;
        eprintln!("Created the signing key {}. Do not commit it.", path.display());
    }
    read_key(&path, "", None)
}

fn read_key(path: &Path, password: &str, alias: Option<&str>) -> Result<KeyPair> {
    read_pkcs8(path, password, alias)
        .and_then(|der| Ok(KeyPair::from_pkcs8(&der)?))
        .with_context(|| format!("cannot use the signing key in {}", path.display()))
}

fn read_pkcs8(path: &Path, password: &str, alias: Option<&str>) -> Result<Zeroizing<Vec<u8>>> {
    let mut first_byte = Vec::new();
    // A pipe, such as the output of a secret manager, can be read only once.
    if path.is_file() {
        File::open(path)?.take(1).read_to_end(&mut first_byte)?;
    }
    let key = if first_byte == b"{" {
        let alias = alias.context("pass --alias; `quorate keys list` shows the aliases")?;
        KeyStore::read(path, password)?.private_key(alias).cloned()
    } else {
        match key_file::read_private_key(path, password, alias) {
            Err(KeyFileError::Ambiguous(aliases)) => bail!(
                "select one of the aliases {aliases:?} with --alias, or omit it for a file with one key"
            ),
            result => result?,
        }
    };
    key.context("found no private key")
}
