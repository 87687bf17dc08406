//! `quorate node acknowledge`: records that the operator knows of a loss or a departure.

use std::process::ExitCode;

use anyhow::Result;
use clap::ValueEnum;
use quorate_node::{NodeOptions, acknowledge};

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Subject {
    /// Clear the health warning about the last recovery, and decline its held transactions
    Recovery,
    /// Let later recoveries succeed without the members that have left the network by now
    FormerMembers,
}

pub(super) async fn run(subject: Subject, node: NodeOptions) -> Result<ExitCode> {
    match subject {
        Subject::Recovery => match acknowledge::recovery(node).await? {
            Some(warning) => show!("Acknowledged: {warning}."),
            None => show!("No recovery awaits an acknowledgement."),
        },
        Subject::FormerMembers => {
            let departures = acknowledge::former_members(node).await?;
            show!("Acknowledged {} former member(s).", departures.names.len());
            for name in &departures.names {
                show!("  {name}");
            }
            if departures.revoked_certificates > 0 {
                show!("Acknowledged {} revoked certificate(s).", departures.revoked_certificates);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
