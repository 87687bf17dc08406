//! `quorate keys`: inspects and edits key stores, and hashes RPC passwords.
//!
//! The commands take files instead of a `node.conf`, so they also work for a firewall or a CA.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use quorate_atomic_file::SECRET_MODE;
use quorate_identity::password_hash::PasswordHash;
use quorate_identity::{KeyStore, KeyStoreError, key_file, x509};
use quorate_node_api::MAX_CREDENTIAL_BYTES;
use quorate_runtime::config::{PASSWORD_RULE, is_weak_password};

use crate::password_file;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the entries of a key store with their certificates
    List(StoreArguments),
    /// Add an entry from PKCS#12 or PEM files to a key store, which is created if necessary
    Import(ImportArguments),
    /// Write an entry of a key store to a new PKCS#12 or PEM file
    Export(ExportArguments),
    /// Change the password of key stores. If the command is interrupted, run it again
    ChangePassword(ChangePasswordArguments),
    /// Print an Argon2 hash to use as the password of an RPC user in node.conf
    HashPassword {
        /// File whose first line is the password
        #[arg(long)]
        password_file: PathBuf,
    },
}

#[derive(Args)]
struct StoreArguments {
    /// The key store, such as certificates/nodekeystore.json
    store: PathBuf,
    /// File whose first line is the password of the key store
    #[arg(long)]
    password_file: PathBuf,
}

impl StoreArguments {
    fn read(&self) -> Result<KeyStore> {
        let password = password_file::read(&self.password_file)?;
        Ok(KeyStore::read(&self.store, &password)?)
    }
}

#[derive(Args)]
struct ImportArguments {
    #[command(flatten)]
    target: StoreArguments,
    /// Alias of the entry in the key store
    #[arg(long)]
    alias: String,
    /// PKCS#12 or PEM file. Repeat the option if the key and the certificates are in separate files
    #[arg(long, required = true, value_name = "FILE")]
    from: Vec<PathBuf>,
    /// File whose first line is the password of the PKCS#12 file
    #[arg(long)]
    pkcs12_password_file: Option<PathBuf>,
    /// Entry to import from a PKCS#12 file that has several
    #[arg(long)]
    source_alias: Option<String>,
    /// Replace an existing entry, after a backup. Its key is kept only if the files contain none
    #[arg(long)]
    replace: bool,
}

#[derive(Args)]
struct ExportArguments {
    #[command(flatten)]
    source: StoreArguments,
    /// Alias of the entry in the key store
    #[arg(long)]
    alias: String,
    /// File to create
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Format of the file
    #[arg(long, value_enum, default_value_t = Format::Pkcs12)]
    format: Format,
    /// File whose first line is the password for the PKCS#12 file
    #[arg(long)]
    pkcs12_password_file: Option<PathBuf>,
    /// Omit the private key
    #[arg(long)]
    certificates_only: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    /// Encrypted with a password
    Pkcs12,
    /// Not encrypted
    Pem,
}

#[derive(Args)]
struct ChangePasswordArguments {
    /// The key stores that share the password
    #[arg(required = true)]
    stores: Vec<PathBuf>,
    /// File whose first line is the current password
    #[arg(long)]
    password_file: PathBuf,
    /// File whose first line is the new password
    #[arg(long)]
    new_password_file: PathBuf,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    match &arguments.command {
        Command::List(arguments) => list(&arguments.read()?),
        Command::Import(arguments) => import(arguments)?,
        Command::Export(arguments) => export(arguments)?,
        Command::ChangePassword(arguments) => change_password(arguments)?,
        Command::HashPassword { password_file } => hash_password(password_file)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn list(store: &KeyStore) {
    for alias in store.aliases() {
        match store.private_key(alias) {
            Some(_) => show!("{alias}: private key"),
            None => show!("{alias}: certificates only"),
        }
        for der in store.certificates(alias).unwrap_or_default() {
            match x509::Certificate::from_der(der) {
                Ok(certificate) => {
                    show!("  {}", certificate.subject().replace(char::is_control, "?"));
                    show!(
                        "    expires {}, SHA-256 {}",
                        certificate.not_after(),
                        certificate.fingerprint()
                    );
                }
                Err(error) => show!("  cannot display the certificate: {error}"),
            }
        }
    }
}

fn import(arguments: &ImportArguments) -> Result<()> {
    let ImportArguments { target, alias, .. } = arguments;
    let source_password = password_file::read_or_empty(arguments.pkcs12_password_file.as_deref())?;
    let mut entry =
        key_file::read(&arguments.from, &source_password, arguments.source_alias.as_deref())?;
    let (path, _lock) = lock(&target.store)?;
    let password = if path.exists() {
        password_file::read(&target.password_file)?
    } else {
        password_file::read_new(&target.password_file)?
    };
    let mut store = KeyStore::read_or_new(&path, &password)?;
    if let Some(existing) = store.entry(alias) {
        ensure!(
            arguments.replace,
            "{} already has an entry \"{alias}\"; to overwrite it, pass --replace",
            path.display()
        );
        if entry.private_key.is_none() {
            entry = key_file::with_certificates(existing, entry.certificates)
                .with_context(|| format!("cannot replace the certificates of \"{alias}\""))?;
        }
        let backup = quorate_node_keys::back_up(&path)
            .with_context(|| format!("cannot back up {}", path.display()))?;
        show!("The previous key store is kept as {}.", backup.display());
    }
    store.insert_entry(alias, entry);
    store.write(&path, &password)?;
    show!("Imported \"{alias}\" into {}.", path.display());
    Ok(())
}

fn export(arguments: &ExportArguments) -> Result<()> {
    let ExportArguments { source, alias, to, .. } = arguments;
    let mut entry = source.read()?.entry(alias).cloned().with_context(|| {
        let store = source.store.display();
        format!("{store} has no entry \"{alias}\"; `quorate keys list` shows the aliases")
    })?;
    if arguments.certificates_only {
        entry.private_key = None;
    } else if entry.private_key.is_none() {
        bail!(
            "\"{alias}\" has no private key in the key store: it is a trusted certificate, or its \
             key is in an HSM and cannot be exported; pass --certificates-only"
        );
    }
    let create = |bytes: &[u8]| {
        quorate_atomic_file::create_new(to, bytes, SECRET_MODE)
            .with_context(|| format!("cannot create the new file {}", to.display()))
    };
    match (arguments.format, &arguments.pkcs12_password_file) {
        (Format::Pkcs12, Some(file)) => {
            let password = password_file::read_new(file)?;
            create(&key_file::to_pkcs12(&entry, alias, &password)?)?;
        }
        (Format::Pem, None) => create(key_file::to_pem(&entry).as_bytes())?,
        (Format::Pkcs12, None) => bail!("PKCS#12 needs a password; pass --pkcs12-password-file"),
        (Format::Pem, Some(_)) => bail!("PEM is not encrypted; omit --pkcs12-password-file"),
    }
    show!("Exported \"{alias}\" to {}.", to.display());
    Ok(())
}

/// Replaces each store atomically. A store that already has the new password is accepted, so a
/// second run completes an interrupted one.
fn change_password(arguments: &ChangePasswordArguments) -> Result<()> {
    let old = password_file::read(&arguments.password_file)?;
    let new = password_file::read_new(&arguments.new_password_file)?;
    let read = |path: &Path| match KeyStore::read(path, &old) {
        Err(KeyStoreError::WrongPassword { .. }) => KeyStore::read(path, &new),
        other => other,
    };
    for path in &arguments.stores {
        read(path).context("no key store was changed")?;
    }
    for path in &arguments.stores {
        let (path, _lock) = lock(path)?;
        read(&path)?.write(&path, &new)?;
        show!("{} has the new password.", path.display());
    }
    show!("Set the new password in each configuration that uses these files, before a restart.");
    Ok(())
}

fn hash_password(file: &Path) -> Result<()> {
    let password = password_file::read_new(file)?;
    ensure!(
        password.len() <= MAX_CREDENTIAL_BYTES,
        "the password is longer than {MAX_CREDENTIAL_BYTES} bytes; choose a shorter one"
    );
    // A node cannot detect a weak password behind a hash.
    ensure!(!is_weak_password(&password), "the password is easy to guess; {PASSWORD_RULE}");
    let hash = PasswordHash::generate(&password).context("cannot generate a random salt")?;
    Ok(crate::print(&format!("{hash}\n"))?)
}

/// Locks a key store's directory against other writers. Returns the store's path without symbolic
/// links, because replacing a link would leave its target unchanged.
pub(crate) fn lock(store: &Path) -> Result<(PathBuf, File)> {
    let context = || format!("cannot lock the directory of {}", store.display());
    let path = store.canonicalize().or_else(|_| std::path::absolute(store));
    let path = path.with_context(context)?;
    let directory = path.parent().with_context(context)?;
    let lock = quorate_node_keys::open_lock(directory).with_context(context)?;
    lock.lock().with_context(context)?;
    Ok((path, lock))
}
