//! `quorate keys`: every command for the keys, certificates and passwords of nodes and firewalls.
//!
//! This module edits key stores that are given as files, so it also works for a firewall or a CA.
//! The submodules generate keys, or work on those that a `node.conf` configures.

mod fabric;
mod firewall;
mod node;
mod rpc;
mod trust;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use quorate_atomic_file::SECRET_MODE;
use quorate_identity::password_hash::PasswordHash;
use quorate_identity::{KeyStore, KeyStoreError, key_file, x509};
use quorate_node_api::MAX_CREDENTIAL_BYTES;
use quorate_node_keys::registration::Mode;
use quorate_runtime::config::{OnUnknownKeys, PASSWORD_RULE, is_weak_password};
use serde_json::json;

use self::trust::{StoreOptions, Stores};
use crate::node::configuration::NodeLocation;
use crate::node::registration::{self, RequestOptions};
use crate::password_file;
use crate::roots::RootPassword;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: NodeLocation,
    /// How to handle unknown configuration keys: fail, warn or ignore
    #[arg(long, global = true)]
    on_unknown_config_keys: Option<OnUnknownKeys>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List a key store's certificates and their expiry, or a node's trusted roots and HSM keys
    List {
        /// The key store, such as certificates/nodekeystore.json. Without it, the command lists the
        /// roots that the node in the base directory trusts, and the keys in its HSM
        #[arg(requires = "password_file")]
        store: Option<PathBuf>,
        /// File whose first line is the password of the key store
        #[arg(long, requires = "store")]
        password_file: Option<PathBuf>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Renew a node's certificates before they expire
    ///
    /// The node's own CA issues new identity and TLS certificates. The TLS key is replaced, and the
    /// identity key is kept. Running instances reload the certificates.
    #[command(group = ArgGroup::new("request_options").multiple(true).requires("node_ca").args([
        "network_root_truststore",
        "network_root_truststore_password",
        "network_root_truststore_password_file",
        "no_wait",
        "csr_out",
        "certificates",
    ]))]
    Renew {
        /// Also have the network's doorman certify the existing node CA and notary keys again.
        /// --no-wait, --csr-out and --certificates need this option
        #[arg(long)]
        node_ca: bool,
        #[command(flatten)]
        request: RequestOptions,
    },
    /// Replace a node's stolen or revoked keys, and have the network's doorman certify the new ones
    ///
    /// Replaces the node CA and TLS keys, after the network's operator has revoked them. The legal
    /// identity key is kept, unless --identity is given.
    Replace {
        /// Also replace a stolen legal identity key. The network's root must then sign a key succession
        #[arg(long)]
        identity: bool,
        /// Continue a replacement with the key whose fingerprint its first run printed
        #[arg(long, value_name = "KEY")]
        resume: Option<String>,
        #[command(flatten)]
        request: RequestOptions,
    },
    /// Add a root CA to the trust store of a node, or with --store to that of a firewall
    Trust {
        /// The root certificates: PEM, PKCS#12 or a trust store
        file: PathBuf,
        #[command(flatten)]
        password: RootPassword,
        #[command(flatten)]
        stores: StoreOptions,
    },
    /// Remove a root CA from the trust store of a node or firewall whose certificates no longer use it
    Distrust {
        /// The root's PEM file, or at least the first 8 digits of its fingerprint
        root: String,
        #[command(flatten)]
        stores: StoreOptions,
    },
    /// Generate keys: for RPC over TLS, for a firewall's links, in an HSM, or for a test ordering service
    #[command(subcommand)]
    Generate(Generate),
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

#[derive(Subcommand)]
enum Generate {
    /// Generate a TLS certificate for a node's RPC server and console, and a trust file for its clients
    Rpc(rpc::Arguments),
    /// Generate the key stores for one of a firewall's internal links
    ///
    /// The signing CA is discarded. To add a float, bridge or node, copy the existing key stores, or
    /// generate all of them again. Existing files are never overwritten.
    Firewall(firewall::Arguments),
    /// Generate a node's missing keys in its hardware security module (HSM). Existing keys are kept
    Hsm,
    /// Generate MSP and TLS directories for a test ordering service, like Fabric's cryptogen
    ///
    /// The private keys of all organisations are generated in one place, so do not use this for
    /// organisations that do not trust each other. `PublicKeyAlgorithm: ed25519` in `CA`, `Template`,
    /// `Users` or an entry of `Specs` selects Ed25519 instead of ECDSA. As in cryptogen, the
    /// administrator always has ECDSA keys.
    Fabric(fabric::Arguments),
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

pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let Arguments { location, on_unknown_config_keys, command } = arguments;
    let load = || location.load_configuration(on_unknown_config_keys.unwrap_or_default());
    if matches!(
        command,
        Command::List { store: Some(_), .. }
            | Command::Generate(Generate::Fabric(_))
            | Command::Import(_)
            | Command::Export(_)
            | Command::ChangePassword(_)
    ) {
        location.expect_unused()?;
    }
    match command {
        Command::List { store: Some(store), password_file: Some(password_file), json } => {
            let store = StoreArguments { store, password_file }.read()?;
            match json {
                true => list_as_json(&store)?,
                false => list(&store),
            }
        }
        Command::List { json, .. } => node::list(&load()?, json)?,
        Command::Renew { node_ca: false, .. } => node::renew(&load()?)?,
        Command::Renew { request, .. } => {
            return registration::run(Mode::Renew, request, None, None, load()?).await;
        }
        Command::Replace { identity, resume, request } => {
            let mode = if identity { Mode::ReplaceIdentity } else { Mode::ReplaceKeys };
            return registration::run(mode, request, None, resume.as_deref(), load()?).await;
        }
        Command::Trust { file, password, stores } => {
            Stores::new(&stores, load)?.add(&file, &password)?;
        }
        Command::Distrust { root, stores } => Stores::new(&stores, load)?.remove(&root)?,
        // The configuration may be invalid until it has the settings that this prints.
        Command::Generate(Generate::Rpc(arguments)) => {
            rpc::run(&arguments, &location.base_dir_without_config()?)?
        }
        Command::Generate(Generate::Firewall(arguments)) => {
            location.expect_no_file()?;
            firewall::run(&arguments, &location.base_directory)?;
        }
        Command::Generate(Generate::Hsm) => node::generate_in_hsm(&load()?)?,
        Command::Generate(Generate::Fabric(arguments)) => fabric::run(&arguments)?,
        Command::Import(arguments) => import(&arguments)?,
        Command::Export(arguments) => export(&arguments)?,
        Command::ChangePassword(arguments) => change_password(&arguments)?,
        Command::HashPassword { password_file } => hash_password(&password_file)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn list_as_json(store: &KeyStore) -> Result<()> {
    let mut entries = Vec::new();
    for alias in store.aliases() {
        let ders = store.certificates(alias).unwrap_or_default().iter();
        let certificates = ders.map(|der| match x509::Certificate::from_der(der) {
            Ok(certificate) => json!({
                "subject": certificate.subject(),
                "sha256": certificate.fingerprint().to_string(),
                "expires": certificate.not_after().to_string(),
            }),
            Err(error) => json!({ "error": error.to_string() }),
        });
        entries.push(json!({
            "alias": alias,
            "hasPrivateKey": store.private_key(alias).is_some(),
            "certificates": Vec::from_iter(certificates),
        }));
    }
    crate::print_json(&entries)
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
