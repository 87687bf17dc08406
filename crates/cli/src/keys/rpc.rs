//! `quorate keys generate rpc`: generates a self-signed certificate for the RPC server
//! and a trust file for its clients.

use std::path::Path;

use anyhow::{Context, Result, bail};
use clap::Args;
use quorate_identity::rpc_tls::RpcIdentity;
use quorate_runtime::net;

use crate::password_file;

/// The path of the RPC server's key store, relative to the base directory.
const KEY_STORE: &str = "certificates/rpcsslkeystore.json";

/// The path of the certificate file for clients, relative to the base directory.
const TRUST_FILE: &str = "certificates/export/rpcssltrust.pem";

#[derive(Args)]
pub(super) struct Arguments {
    /// Host name or IP address at which clients reach the node. Can be repeated
    #[arg(long = "host", default_value = "localhost")]
    hosts: Vec<String>,
    /// File whose first line is the password for the key store
    #[arg(long)]
    key_store_password_file: std::path::PathBuf,
}

pub(super) fn run(arguments: &Arguments, base_directory: &Path) -> Result<()> {
    let password = password_file::read_new(&arguments.key_store_password_file)?;
    let key_store = base_directory.join(KEY_STORE);
    let trust = base_directory.join(TRUST_FILE);
    for path in [&key_store, &trust] {
        if path.exists() {
            bail!("{} already exists; remove it to generate a new one", path.display());
        }
        if let Some(dir) = path.parent() {
            quorate_atomic_file::create_dir_all(dir)
                .with_context(|| format!("cannot create the directory {}", dir.display()))?;
        }
    }
    let hosts = Vec::from_iter(arguments.hosts.iter().map(|it| net::unbracketed(it).to_owned()));
    let identity = RpcIdentity::self_signed(&hosts, crate::now())?;
    identity.save(&key_store, &password)?;
    quorate_atomic_file::create_new(&trust, identity.certificates_pem().as_bytes(), 0o666)
        .with_context(|| format!("cannot create the trust file {}", trust.display()))?;
    show!("RPC server key store         : {}", key_store.display());
    show!("Trust file for clients       : {}", trust.display());
    show!("Clients connect with         : quorate shell --tls-trust {TRUST_FILE} …");
    show!("Add this to node.conf, and fill in the key store password:");
    show!();
    show!("rpcSettings {{");
    show!("    useSsl = true");
    show!("    ssl {{");
    show!("        keyStorePath = \"{KEY_STORE}\"");
    show!("        keyStorePassword = \"…\"");
    show!("    }}");
    show!("}}");
    Ok(())
}
