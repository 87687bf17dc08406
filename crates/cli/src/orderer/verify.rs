//! `quorate orderer verify`: verifies stored chains block by block, without needing a running
//! orderer.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use quorate_blockstore::backup::{chain_dir, check_finished};
use quorate_blockstore::verify::{self, Report, Severity};
use quorate_runtime::tasks::error_chain;

use crate::exit::Exit;
use crate::progress::Progress;

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    ledgers: super::LedgerSelection,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

/// Verifies the stored blocks of the selected channels. The exit code is 0 if all are intact, 1 if
/// one is damaged and 3 if one could not be read.
pub(super) fn run(
    arguments: &Arguments,
    environment: &BTreeMap<String, String>,
) -> Result<ExitCode> {
    verify(arguments, environment).or_else(|error| Ok(Exit::Incomplete.report(error.as_ref())))
}

fn verify(arguments: &Arguments, environment: &BTreeMap<String, String>) -> Result<ExitCode> {
    let location = arguments.ledgers.location(environment)?;
    let mut reports = Vec::new();
    let mut all_readable = true;
    if let Err(error) = check_finished(&location, &arguments.ledgers.channels) {
        eprintln!("quorate: {}", error_chain(&error));
        all_readable = false;
    }
    for channel in arguments.ledgers.channels(&location)? {
        let report = match audit_chain(&location, &channel) {
            Ok(report) => report,
            // Continue with the remaining channels.
            Err(error) => {
                eprintln!("quorate: {}", error_chain(error.as_ref()));
                all_readable = false;
                continue;
            }
        };
        if !arguments.json {
            crate::print(&format_report(&report))?;
        }
        reports.push(report);
    }
    if arguments.json {
        crate::print_json(&reports)?;
    } else if reports.is_empty() && all_readable {
        show!("there are no channels in {}", location.display());
    }
    let intact = reports.iter().all(Report::is_intact);
    Ok(match (all_readable, intact) {
        (true, true) => ExitCode::SUCCESS,
        (_, false) => ExitCode::FAILURE,
        (false, true) => Exit::Incomplete.into(),
    })
}

/// Verifies one channel's stored blocks, showing progress if standard error is a terminal.
pub(super) fn audit_chain(location: &std::path::Path, channel: &str) -> Result<Report> {
    let report = Progress::of_bytes(&format!("verifying {channel}"), |progress| {
        verify::verify_chain(&chain_dir(location, channel), channel, progress)
    });
    report.with_context(|| format!("channel {channel}"))
}

/// Formats the result of verifying a channel's blocks as human-readable text.
pub(super) fn format_report(report: &Report) -> String {
    let Report { channel, first, height, configurations, head, unreported, .. } = report;
    let verdict = if report.is_intact() { "intact" } else { "DAMAGED" };
    let blocks = match height.checked_sub(1) {
        Some(last) if height > first => format!("blocks {first} to {last}"),
        _ => "no blocks".to_owned(),
    };
    let pruned = if *first > 0 { " (older blocks were pruned)" } else { "" };
    let head = head.as_deref().unwrap_or("none");
    let mut text = format!(
        "channel {channel}: {verdict}; {blocks}{pruned}, {configurations} configuration(s), \
         newest hash {head}\n"
    );
    for finding in &report.findings {
        let severity = match finding.severity {
            Severity::Damage => "damage",
            Severity::Note => "note",
        };
        text.push_str(&format!(
            "  {severity}: block {}, {} at offset {}: {}\n",
            finding.block,
            finding.path.display(),
            finding.offset,
            finding.message
        ));
    }
    if *unreported > 0 {
        text.push_str(&format!("  and {unreported} more findings\n"));
    }
    if !report.is_intact() {
        text.push_str(
            "  to repair it (see docs/how-to/repair-an-orderer.md, \"A damaged ledger\"): \
             restore the ledger from a backup. If there is no backup, make the running \
             orderer leave and rejoin the channel (`quorate channel remove`, then `join` with \
             the newest configuration block), so that it fetches the blocks from the other \
             orderers\n",
        );
    }
    text
}
