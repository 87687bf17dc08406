//! `quorate network root`: the root CA, on an offline machine.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use quorate_identity::{Certificate, Csr, SecureHash, UnixTime, X500Name};
use quorate_ledger::network::KeySuccessionRequest;
use quorate_network_services::root::{
    CERTIFICATE_FILE, CRL_FILE, KEY_SUCCESSIONS_FILE, Root, write_public,
};
use quorate_network_services::signers::SignerOptions;
use quorate_node_config::load_hsm_file;
use quorate_runtime::Secret;

use super::key_successions::{describe_keys, read_request};
use super::read_document;
use crate::node::configuration::load_options;
use crate::password_file;
use crate::roots::describe;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Generate the root's key and the certificate that members trust
    Create {
        #[command(flatten)]
        location: Location,
        /// X.500 name of the root, such as "CN=Root CA, O=Operator, L=London, C=GB"
        #[arg(long)]
        name: X500Name,
    },
    /// Certify the keys from `network signers request`. Writes NAME.pem next to each NAME.csr
    Sign {
        #[command(flatten)]
        location: Location,
        /// CSRs in PEM or DER
        #[arg(required = true)]
        requests: Vec<PathBuf>,
    },
    /// Revoke doormen or network map signers, and write the root's CRL
    Revoke {
        #[command(flatten)]
        location: Location,
        /// Days until the CRL expires
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(i64).range(1..=7300))]
        days: i64,
        /// PEM files whose first certificate is revoked. Without any, the CRL is only renewed
        certificates: Vec<PathBuf>,
    },
    /// Sign a key succession, which gives all states of a member to its new identity key
    ReplaceKey {
        #[command(flatten)]
        location: Location,
        /// The member's request. Without one, the last key succession is only signed again
        #[arg(requires = "hash")]
        request: Option<PathBuf>,
        /// The hash of the request, which the member has confirmed outside the network
        #[arg(long, requires = "request")]
        hash: Option<SecureHash>,
    },
}

#[derive(Args)]
pub(super) struct Location {
    /// Directory of the root CA
    #[arg(long)]
    dir: PathBuf,
    /// File whose first line is the password of the root's key store
    #[arg(long)]
    password_file: PathBuf,
    /// Settings of the HSM that holds the root's key, in the format of cryptoServiceConf
    #[arg(long, value_name = "FILE")]
    hsm_config: Option<PathBuf>,
}

impl Location {
    fn options(&self, password: &str) -> Result<SignerOptions> {
        let load = |file| load_hsm_file(file, &load_options());
        Ok(SignerOptions {
            directory: self.dir.clone(),
            password: Secret::new(password),
            hsm: self.hsm_config.as_deref().map(load).transpose()?,
        })
    }

    fn open(&self) -> Result<Root> {
        let password = password_file::read(&self.password_file)?;
        Ok(Root::open(&self.options(&password)?)?)
    }
}

pub(super) fn run(command: Command) -> Result<ExitCode> {
    let now = crate::now();
    match command {
        Command::Create { location, name } => {
            let password = password_file::read_new(&location.password_file)?;
            let root = Root::create(&location.options(&password)?, &name, now)?;
            show!("Created the root {}", describe(root.certificate()));
            let file = location.dir.join(CERTIFICATE_FILE);
            show!(
                "Give {} to the members. Back up the directory and keep it offline.",
                file.display()
            );
        }
        Command::Sign { location, requests } => {
            let root = location.open()?;
            for file in &requests {
                sign(&root, file, now)
                    .with_context(|| format!("cannot sign {}", file.display()))?;
            }
        }
        Command::Revoke { location, days, certificates } => {
            let mut revoked = Vec::new();
            for file in &certificates {
                revoked.extend(read_certificates(file)?.into_iter().next());
            }
            let crl = location.open()?.revoke(&revoked, now, now.plus_days(days))?;
            for entry in crl.revocations() {
                show!("Serial {} was revoked at {}.", entry.serial, entry.time);
            }
            show!(
                "Wrote {}, which expires at {}. Publish a copy with `quorate network publish`.",
                location.dir.join(CRL_FILE).display(),
                crl.next_update()
            );
        }
        Command::ReplaceKey { location, request, hash } => {
            let request = request.as_deref().map(read_request).transpose()?;
            ensure!(
                request.as_ref().map(KeySuccessionRequest::hash) == hash,
                "the request has another hash than the member has confirmed; do not sign it"
            );
            for succession in location.open()?.replace_key(request)?.as_slice() {
                let content = succession.content();
                show!("Key succession {}: {}", content.number, describe_keys(&content.request()));
            }
            show!(
                "Wrote {}. Publish a copy with `quorate network publish`.",
                location.dir.join(KEY_SUCCESSIONS_FILE).display()
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn sign(root: &Root, file: &Path, now: UnixTime) -> Result<()> {
    let request = Csr::parse(&read_document(file)?)?;
    let reply = file.with_extension("pem");
    ensure!(reply != file, "the certificate would replace the CSR; rename the CSR to end in .csr");
    write_public(&reply, &root.sign(&request, now)?.to_pem())?;
    show!("Wrote {} for {}", reply.display(), describe_request(&request));
    Ok(())
}

pub(super) fn read_certificates(file: &Path) -> Result<Vec<Certificate>> {
    Certificate::from_pem(&read_document(file)?)
        .with_context(|| format!("cannot read {}", file.display()))
}

/// Includes the key's whole hash, so that the operator can detect a substituted CSR.
pub(super) fn describe_request(request: &Csr) -> String {
    let key = request.public_key().hash();
    format!("{} ({}, key {key})", request.name(), request.role())
}
