//! `quorate node verify`: verifies a node's ledger, and prints a report.

use std::process::ExitCode;

use anyhow::Result;
use quorate_node::NodeOptions;
use quorate_node_admin::recovery::verify_ledger;

use super::recover::{self, print_examples};
use crate::progress::Progress;

pub(super) async fn run(options: NodeOptions) -> Result<ExitCode> {
    let progress = Progress::new();
    let report =
        verify_ledger(options, &|stage, done, total| progress.update(stage, done, total)).await?;
    drop(progress);
    show!(
        "Final transactions: {}, and {} in flight that were skipped",
        report.transactions,
        report.in_flight
    );
    show!("Archived transactions, which were not checked: {}", report.archived);
    show!("Vault states: {}", report.states);
    if report.known_forgeries.count > 0 {
        show!("Known forgeries, whose outputs are unspendable: {}", report.known_forgeries.count);
        print_examples(&report.known_forgeries, ToString::to_string);
    }
    if let Some(reason) = &report.suspected_loss {
        show!(
            "NOT VERIFIED: the database is or will be quarantined, and may lack transactions: \
             {reason}. `quorate node recover --dry-run` lists them"
        );
    }
    if report.awaits_backfill {
        show!("NOT VERIFIED: indexes and applications' tables, until the node has backfilled them");
    }
    if report.unverified.count > 0 {
        show!("NOT VERIFIED: {} transaction(s)", report.unverified.count);
        print_examples(&report.unverified, String::clone);
    }
    if report.spent_elsewhere.count > 0 {
        show!(
            "NOT VERIFIED: {} state(s) spent by transactions that the node has not received; if they \
             do not arrive, run `quorate node recover`",
            report.spent_elsewhere.count
        );
        print_examples(&report.spent_elsewhere, ToString::to_string);
    }
    for (notary, reason) in &report.silent_notaries {
        show!("{notary}: DID NOT RESPOND as a notary, so its states are unchecked: {reason}");
    }
    if report.faults.count > 0 {
        show!("FAULTS: {}", report.faults.count);
        print_examples(&report.faults, String::clone);
        show!(
            "If a transaction is missing or only the notary disagrees, `quorate node recover` can \
             fetch what is missing. For damaged data, restore a backup or start with an empty \
             database, and then recover."
        );
        return Ok(ExitCode::FAILURE);
    }
    match report.is_complete() {
        true => show!("The ledger is consistent."),
        false => show!("No fault was found, but the check is incomplete."),
    }
    Ok(recover::exit_code(report.is_complete()))
}
