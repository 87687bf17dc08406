//! `quorate network signers`: the keys of the doorman and the network map.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use quorate_identity::{CertificatePath, X500Name};
use quorate_network_services::root::write_public;
use quorate_network_services::signers::{self, KEY_STORE, SignerInfo, State};

use super::ServiceLocation;
use super::root::{describe_request, read_certificates};
use crate::now;
use crate::roots::describe;

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    location: ServiceLocation,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Generate new keys, unless some are pending, and write their CSRs for the root CA
    Request {
        /// X.500 name of the operator, such as "O=Operator, L=London, C=GB"
        #[arg(long)]
        name: X500Name,
        /// Directory for doorman.csr and network-map.csr
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Add the certificates of the pending keys, and make these keys current
    Import {
        /// PEM files with both certificates and those of the CAs above them, in any order
        #[arg(required = true)]
        certificates: Vec<PathBuf>,
    },
    /// List the pending, current and former signers
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a former doorman after its members have renewed. It then signs no more CRLs
    Retire {
        /// ID from `network signers list`
        id: String,
    },
}

pub(super) fn run(arguments: Arguments) -> Result<ExitCode> {
    let options = arguments.location.load()?.signer_options()?;
    let store = options.directory.join(KEY_STORE);
    let next_step =
        format!("Copy {} to every instance, and start or restart them.", store.display());
    match arguments.command {
        Command::Request { name, out } => {
            quorate_atomic_file::create_dir_all(&out)
                .with_context(|| format!("cannot create {}", out.display()))?;
            for (role, request) in signers::request(&options, &name, now())? {
                let file = out.join(role.as_str()).with_extension("csr");
                write_public(&file, &request.to_pem())?;
                show!("Wrote {} for {}", file.display(), describe_request(&request));
            }
        }
        Command::Import { certificates } => {
            let files = certificates.iter().map(|file| read_certificates(file));
            let certificates = files.collect::<Result<Vec<_>>>()?.concat();
            let signers = signers::import(&options, &certificates, now())?;
            let root = describe(&signers.trust().roots()[0]);
            show!("Imported the signers under the root {root}\n{next_step}");
        }
        Command::List { json: true } => {
            crate::print_json(&Vec::from_iter(signers::list(&options)?.iter().map(to_json)))?;
        }
        Command::List { json: false } => signers::list(&options)?.iter().for_each(print),
        Command::Retire { id } => {
            signers::retire(&options, &id)?;
            show!(
                "Retired {id}. Its certificates stay valid until it is revoked or \
                 members remove its root.\n{next_step}"
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn state_and_path(signer: &SignerInfo) -> (&'static str, Option<&CertificatePath>) {
    match &signer.state {
        State::Pending => ("pending", None),
        State::Current(path) => ("current", Some(path)),
        State::Former(path) => ("former", Some(path)),
    }
}

fn to_json(signer: &SignerInfo) -> serde_json::Value {
    let (state, path) = state_and_path(signer);
    serde_json::json!({
        "id": signer.id,
        "role": signer.role.as_str(),
        "state": state,
        "inHsm": signer.in_hsm,
        "name": path.map(CertificatePath::name),
        "serial": path.map(|path| path.leaf().serial().to_string()),
        "expires": path.map(|path| path.expires_at().to_string()),
    })
}

fn print(signer: &SignerInfo) {
    let (state, path) = state_and_path(signer);
    show!("{} {} {state}", signer.id, signer.role.as_str());
    show!("  key in:  {}", if signer.in_hsm { "HSM" } else { KEY_STORE });
    if let Some(path) = path {
        show!("  name:    {}", path.name());
        show!("  serial:  {}", path.leaf().serial());
        show!("  expires: {}", path.expires_at());
        for ca in &path.certificates()[1..] {
            show!("  under:   {}", describe(ca));
        }
    }
}
