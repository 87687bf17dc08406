//! `quorate network requests`: the operator's decisions on certificate requests.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{ArgGroup, Args, Subcommand};
use quorate_ledger::Timestamp;
use quorate_network_services::Registry;
use quorate_network_services::doorman::{self, Kind, Review, Selection};
use serde_json::json;

use super::{ServiceLocation, print_table, read_document};

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    location: ServiceLocation,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the pending requests, with warnings about similar names
    List {
        /// Also list approved, rejected and revoked requests
        #[arg(long)]
        all: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Issue certificates. First confirm the request id with the applicant
    Approve {
        /// Request ids, or legal names for which exactly one request is pending
        #[arg(required = true, value_name = "REQUEST")]
        requests: Vec<String>,
        /// Approve a name even if it looks like a certified one
        #[arg(long)]
        allow_similar_name: bool,
    },
    /// Reject pending requests
    #[command(group(ArgGroup::new("selection").required(true)))]
    Reject {
        /// Request ids, or legal names for which exactly one request is pending
        #[arg(group = "selection", value_name = "REQUEST")]
        requests: Vec<String>,
        /// Reject all pending requests from this client, as `list` shows it
        #[arg(long, group = "selection")]
        client: Option<String>,
        /// Reject all pending requests
        #[arg(long, group = "selection")]
        all: bool,
        /// Reason that the applicants receive
        #[arg(long, default_value = "the network operator gave no reason")]
        reason: String,
    },
    /// Add a request from a file, and print its id
    Submit {
        /// CSR in PEM or DER, from `quorate node register --csr-out`
        file: PathBuf,
    },
    /// Write the certificates of an approved request to a PEM file
    Export {
        /// Request id, or a legal name or organisation for its newest certificate
        request: String,
        /// File to write, for `quorate node register --certificates`
        #[arg(long)]
        out: PathBuf,
    },
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let Arguments { location, command } = arguments;
    location.run(async |it| execute(it, command).await).await
}

async fn execute(registry: &Registry, command: Command) -> Result<()> {
    match command {
        Command::List { all, json } => list(registry, all, json).await?,
        Command::Approve { requests, allow_similar_name } => {
            for request in requests {
                let request = doorman::approve(registry, &request, allow_similar_name).await?;
                show!("Approved {} (request {})", request.name, request.id);
            }
        }
        Command::Reject { requests, client, all, reason } => {
            let mut selections = Vec::from_iter(requests.iter().map(|it| Selection::One(it)));
            selections.extend(client.as_deref().map(Selection::Client));
            selections.extend(all.then_some(Selection::All));
            for selection in selections {
                let rejected = doorman::reject(registry, selection, &reason).await?;
                if rejected.is_empty() {
                    show!("No such request is pending.");
                }
                for request in rejected {
                    show!("Rejected {} (request {})", request.name, request.id);
                }
            }
        }
        Command::Submit { file } => {
            let id = doorman::submit(registry, &read_document(&file)?, doorman::OPERATOR).await?;
            show!("{id}");
        }
        Command::Export { request, out } => {
            let path = doorman::certificates(registry, &request).await?;
            let written = std::fs::write(&out, path.to_pem());
            written.with_context(|| format!("cannot write {}", out.display()))?;
            show!("Wrote the certificates of {} to {}", path.name(), out.display());
        }
    }
    Ok(())
}

async fn list(registry: &Registry, all: bool, json: bool) -> Result<()> {
    let mut rows = Vec::new();
    let mut notes = Vec::new();
    for review in doorman::list(registry).await? {
        notes.extend(review.warnings());
        let Review { request, kind, similar_names, reuses_revoked_name } = review;
        let kind = match kind {
            None if !all => continue,
            None => None,
            Some(Ok(Kind::New)) => Some("new"),
            Some(Ok(Kind::Renewal)) => Some("renewal"),
            Some(Err(_)) => Some("conflict"),
        };
        rows.push(json!({
            "id": request.id,
            "name": request.name,
            "role": request.role.to_string(),
            "kind": kind,
            "key": request.key.to_string_short(),
            "status": request.status.as_str(),
            "since": Timestamp::from_seconds(request.changed_at.as_seconds()).to_string(),
            "client": request.client,
            "email": request.email,
            "similarNames": similar_names,
            "reusesRevokedName": reuses_revoked_name,
        }));
    }
    if json {
        return crate::print_json(&rows);
    }
    print_table(
        &["id", "name", "role", "kind", "key", "status", "since", "client", "email"],
        &rows,
    )?;
    for note in notes {
        eprintln!("warning: {note}");
    }
    Ok(())
}
