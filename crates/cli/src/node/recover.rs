//! `quorate node recover`: fetches the transactions that a node has lost, and prints a report.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use quorate_flow::App;
use quorate_identity::PartyName;
use quorate_ledger::TxId;
use quorate_node::{NodeError, NodeOptions, RecoveryError};
use quorate_node_admin::recovery::{
    DepositReport, Examples, MemberReport, NotaryReport, OwnSignatureReport, RecoveryOptions,
    RecoveryReport, Start, StateTotals, UNDETECTABLE, recover_node,
};
use quorate_node_config::NodeConfiguration;
use quorate_runtime::operations::{Health, Readiness};
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_storage::{DatabaseUrl, Options, Store};

use super::{STOP_TIMEOUT, apps};
use crate::exit::Exit;
use crate::progress::Progress;

#[derive(Args)]
pub(super) struct Arguments {
    /// Report what will be recovered and what will be lost, without changing the database
    #[arg(long)]
    dry_run: bool,
    /// Keep flows and sessions. Use this only to complete an earlier recovery, and only if the
    /// database has not been restored or rolled back since
    #[arg(long, conflicts_with = "dry_run")]
    fetch_only: bool,
    /// Make a restored database usable without fetching what it has lost. No instance may be active,
    /// and the database must not hold a notary's spent states. Prefer a full recovery
    #[arg(long, conflicts_with_all = [
        "dry_run", "fetch_only", "take_over", "automatic", "observer_of", "accept", "member_timeout"
    ])]
    no_fetch: bool,
    /// Make running instances stop serving until the recovery has finished, instead of failing
    #[arg(long, conflicts_with = "dry_run")]
    take_over: bool,
    /// Run for `database.autoRecoverAfter`: do nothing unless the database is quarantined after lost commits
    #[arg(long, hide = true, conflicts_with_all = ["dry_run", "fetch_only", "take_over"])]
    automatic: bool,
    /// Trust this member to say which transactions the node observes. May be repeated
    #[arg(long, value_name = "NAME")]
    observer_of: Vec<PartyName>,
    /// Add the states of these held transactions to the vault
    #[arg(long, value_name = "TRANSACTION_ID", num_args = 1..)]
    accept: Vec<TxId>,
    /// Maximum time to spend on one member. What was recovered until then is kept
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = RecoveryOptions::default().member_timeout.as_secs()
    )]
    #[arg(value_parser = crate::seconds(0))]
    member_timeout: u64,
}

/// Runs a command that opens the node in this process, and then stops the node's tasks.
pub(super) async fn with_node_options<T>(
    configuration: NodeConfiguration,
    apps: Vec<Arc<dyn App>>,
    command: impl AsyncFnOnce(NodeOptions) -> T,
) -> T {
    let tasks = Tasks::new("");
    let options = NodeOptions {
        apps: apps::installed(&configuration, apps),
        configuration,
        release: crate::RELEASE.to_owned(),
        revision: crate::REVISION.to_owned(),
        clock: Clock::system(),
        entropy: Entropy::system(),
        metrics: Metrics::new(),
        health: Health::new(),
        readiness: Readiness::new(),
        tasks: tasks.clone(),
        notary_log: Some(Arc::new(quorate_notary_cluster::connect)),
    };
    let result = Box::pin(command(options)).await;
    tasks.stop(STOP_TIMEOUT).await;
    result
}

pub(super) async fn run(
    arguments: Arguments,
    configuration: NodeConfiguration,
    apps: Vec<Arc<dyn App>>,
) -> Result<ExitCode> {
    if arguments.no_fetch {
        return mark_restored(configuration, apps).await;
    }
    let options = RecoveryOptions {
        dry_run: arguments.dry_run,
        fetch_only: arguments.fetch_only,
        start: match (arguments.take_over, arguments.automatic) {
            (true, _) => Start::TakingOver,
            (_, true) => Start::IfCommitsAreLost,
            _ => Start::IfStopped,
        },
        observed: arguments.observer_of,
        accepted: arguments.accept.into_iter().collect(),
        member_timeout: Duration::from_secs(arguments.member_timeout),
        ..RecoveryOptions::default()
    };
    let database = configuration.database.store_options();
    let report = with_node_options(configuration, apps, async |node| {
        let progress = Progress::new();
        let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
        let recovering = recover_node(node, &options, &on_progress);
        progress.report_waiting(&options.pending, recovering).await
    });
    let report = match report.await {
        // Another instance has recovered the node.
        Err(RecoveryError::NotNeeded | RecoveryError::LeaseHeld { .. }) if arguments.automatic => {
            return Ok(ExitCode::SUCCESS);
        }
        // Behind a firewall, the command needs the running instance's P2P port.
        Err(
            error
            @ (RecoveryError::LeaseHeld { .. } | RecoveryError::Open(NodeError::Messaging(_))),
        ) if !arguments.take_over && !arguments.dry_run => {
            anyhow::bail!("{error}. To recover a running node, add --take-over")
        }
        Err(error) if arguments.take_over => {
            return Err(Box::pin(explain_quarantine(error, database)).await);
        }
        result => result?,
    };
    for member in &report.members {
        print_member(member, options.dry_run);
    }
    for file in &report.needed_archives {
        show!("NOT IMPORTED: {file}");
    }
    for members in &report.unasked {
        show!("NOT ASKED: {members}");
    }
    print_deposits(&report.deposits, options.dry_run);
    print_notary_failures(&report.notaries)?;
    if !options.dry_run {
        print_counts(&report);
    }
    print_signed(&report.signed)?;
    print_states(&report, options.dry_run)?;
    print_conclusion(&report, options.dry_run);
    Ok(exit_code(report.is_complete()))
}

async fn mark_restored(
    configuration: NodeConfiguration,
    apps: Vec<Arc<dyn App>>,
) -> Result<ExitCode> {
    let ended = with_node_options(configuration, apps, quorate_node::mark_restored).await?;
    show!(
        "Sessions with all peers have been reset, {ended} unfinished flow(s) have been ended with \
         an unknown outcome, and the node can run again. Its vault lacks all transactions since \
         the backup. To fetch them, run `quorate node recover --take-over --fetch-only`. Until \
         then, or until `quorate node acknowledge recovery`, a node with deposits refuses new \
         client ids."
    );
    Ok(ExitCode::SUCCESS)
}

/// Adds to the error of a failed `--take-over` that the node is still quarantined, if it is.
async fn explain_quarantine(error: RecoveryError, database: Options) -> anyhow::Error {
    use RecoveryError::{Commit, KeySuccession, NotReset, Notary};
    // These are refusals with their own remedies.
    if matches!(error, Notary | NotReset | KeySuccession) {
        return error.into();
    }
    let state = match is_quarantined(database).await {
        Ok(true) => "is",
        Err(_) if matches!(error, RecoveryError::Store(_) | Commit(_)) => "may be",
        Ok(false) | Err(_) => return error.into(),
    };
    anyhow::Error::new(error).context(format!(
        "the node {state} left quarantined and out of service; remove the cause and repeat this \
         command, which continues the recovery"
    ))
}

async fn is_quarantined(database: Options) -> Result<bool> {
    // Connecting would create the file.
    if matches!(&database.url, DatabaseUrl::Sqlite { path } if !path.exists()) {
        return Ok(false);
    }
    let store = Store::connect(database, Vec::new()).await?;
    let reason = store.quarantine_status().await;
    store.close().await;
    Ok(reason?.is_some())
}

/// Returns the exit code of a node's or a notary's recovery.
pub(super) fn exit_code(is_complete: bool) -> ExitCode {
    match is_complete {
        true => ExitCode::SUCCESS,
        false => Exit::Incomplete.into(),
    }
}

fn print_member(member: &MemberReport, dry_run: bool) {
    let name = &member.name;
    let missing = member.missing;
    let recovered = member.recovered;
    let counts = match dry_run {
        true => format!("{missing} missing; {recovered} recoverable, counting their backchains"),
        false => format!("{missing} missing; {recovered} recovered, counting their backchains"),
    };
    match &member.failure {
        None => show!("{name}: {counts}"),
        Some(reason) if missing == 0 => show!("{name}: DID NOT RESPOND: {reason}"),
        Some(reason) => show!("{name}: NOT FINISHED after {counts}: {reason}"),
    }
    if member.is_observed {
        show!("  The member is trusted to say which transactions this node observes.");
    }
    if member.unrecovered.count > 0 {
        show!("  {} could not be recorded:", member.unrecovered.count);
        print_examples(&member.unrecovered, |(tx, reason)| format!("{tx}: {reason}"));
    }
    if member.unlisted_held > 0 {
        show!("  {} more are held. Decide on those below to see them.", member.unlisted_held);
    }
    if member.archived > 0 {
        show!(
            "  The member has archived {} missing transaction(s). Ask its operator to run \
             `quorate node archive import`.",
            member.archived
        );
    }
    if member.unconfirmed_observations > 0 {
        show!(
            "  The member says that this node observes {} transaction(s). If that is true, add \
             --observer-of '{}' to keep other parties' states in the vault.",
            member.unconfirmed_observations,
            name.as_str().replace('\'', r"'\''")
        );
    }
}

fn print_deposits(deposits: &DepositReport, dry_run: bool) {
    let verb = if dry_run { "recoverable" } else { "recovered" };
    show!("Deposits with the notary: {} more {verb}", deposits.recovered);
    for (worker, reason) in &deposits.failures {
        show!("  NOT READ from {worker}: {reason}");
    }
    if !deposits.failures.is_empty() {
        show!("  Clients must not repeat requests until these are read, or they may run twice.");
    }
    if deposits.undecryptable > 0 {
        show!(
            "  NOT DECRYPTED: no key in the key store opens {} parcel(s). A thief has made them, or \
             this node under a key that is lost.",
            deposits.undecryptable
        );
    }
    if let Some(time) = deposits.expired_before {
        show!("  EXPIRED: the database is older than the oldest deposit, which is from {time}.");
    }
    for worker in &deposits.unrepaired {
        show!(
            "  NOT REPAIRED: {worker} was restored, replaced or removed, and this node had not yet \
             deposited its transactions again. A running node does that by itself."
        );
    }
    if deposits.unrecovered.count > 0 {
        show!("  {} could not be recorded:", deposits.unrecovered.count);
        print_examples(&deposits.unrecovered, |(tx, reason)| format!("{tx}: {reason}"));
    }
}

pub(super) fn print_examples<T>(examples: &Examples<T>, describe: impl Fn(&T) -> String) {
    for example in &examples.first {
        // The text may come from another member.
        show!("    {}", describe(example).replace(char::is_control, " "));
    }
    let others = examples.count - examples.first.len() as u64;
    if others > 0 {
        show!("    and {others} more");
    }
}

fn print_notary_failures(notaries: &NotaryReport) -> Result<()> {
    for (notary, totals) in &notaries.retired {
        show!(
            "{notary}: has RETIRED. Move these states to its successor with quorate.ChangeNotary:"
        );
        print_totals(totals)?;
    }
    for (notary, reason) in &notaries.failures {
        show!("{notary}: DID NOT RESPOND as a notary, so its states are unchecked: {reason}");
    }
    Ok(())
}

fn print_counts(report: &RecoveryReport) {
    let notaries = &report.notaries;
    let recovered: u64 = report.members.iter().map(|it| it.recovered).sum();
    show!("Transactions recovered: {}", recovered + report.deposits.recovered);
    show!(
        "In-flight transactions: {} final, {} void, {} still in flight",
        notaries.finalised,
        notaries.voided,
        notaries.in_flight
    );
    show!("Flows ended with an unknown outcome: {}", report.ended_flows);
}

fn print_totals(totals: &StateTotals) -> Result<()> {
    for line in totals.lines() {
        show!("  {}", line.map_err(RecoveryError::TemporaryDirectory)?);
    }
    Ok(())
}

fn print_signed(signed: &OwnSignatureReport) -> Result<()> {
    if signed.is_damaged {
        show!(
            "DAMAGED: a part of an earlier recovery's report is unreadable. Use its printed copy."
        );
    }
    if signed.transactions.count == 0 {
        return Ok(());
    }
    show!(
        "The database lacked {} transaction(s) with this node's signature. Unless you have \
         restored or emptied it, a thief or a copy of the node has made them:",
        signed.transactions.count
    );
    print_examples(&signed.transactions, ToString::to_string);
    if !signed.created.is_empty() {
        show!("They have issued these amounts, and created or changed these other states:");
        print_totals(&signed.created)?;
        if signed.lacks_inputs {
            show!("These amounts may include payments, because some inputs were only in archives.");
        }
    }
    Ok(())
}

fn print_states(report: &RecoveryReport, dry_run: bool) -> Result<()> {
    let notaries = &report.notaries;
    let tense = if dry_run { "WILL BE " } else { "" };
    if !notaries.recoverable.is_empty() {
        show!("The transactions that spent these states will be recovered:");
        print_totals(&notaries.recoverable)?;
    }
    if notaries.spent_elsewhere.count > 0 {
        show!(
            "{tense}LOST: no member returned the transactions that spent these states, so the vault \
             lacks their outputs, such as change:"
        );
        print_totals(&notaries.lost)?;
        print_examples(&notaries.spent_elsewhere, ToString::to_string);
    }
    if !report.lost_with_key.is_empty() {
        show!(
            "{tense}LOST: the key store lacks the secret of the fresh keys that own these states:"
        );
        print_totals(&report.lost_with_key)?;
    }
    let forgeries = &notaries.forgeries;
    if forgeries.forged > 0 {
        show!("FORGED with a retired notary's key, so these states cannot be spent:");
        print_totals(&forgeries.forged_totals)?;
    }
    if forgeries.movable.count > 0 {
        show!(
            "Forgeries have consumed these genuine states. To get them back, move them to their \
             notary's successor with quorate.ChangeNotary:"
        );
        print_totals(&forgeries.movable_totals)?;
        print_examples(&forgeries.movable, ToString::to_string);
    }
    if !report.held.is_empty() {
        show!(
            "{tense}HELD: nothing proves that this node accepted these transactions, so they need consent:"
        );
        for (tx, description) in &report.held {
            show!("  {tx}: {description}");
        }
    }
    Ok(())
}

/// Prints the result, and only those next steps that can change it.
fn print_conclusion(report: &RecoveryReport, dry_run: bool) {
    match (report.is_complete(), dry_run) {
        (true, true) if !report.found_missing() => show!("Nothing is known to be missing."),
        (true, true) => show!("Everything that is known to be missing will be recovered."),
        (false, true) => show!(
            "The recovery will be INCOMPLETE. If the database has lost commits, prefer a newer copy."
        ),
        (true, false) => show!("Nothing is known to be missing, and the node can run again."),
        (false, false) => show!("The recovery is INCOMPLETE, but the node can run again."),
    }
    show!("Note that {UNDETECTABLE}.");
    if dry_run {
        show!("This was a dry run, so the database is unchanged.");
        return;
    }
    let again = "run `quorate node recover --take-over --fetch-only";
    if report.can_fetch_more() {
        show!("To fetch the rest, remove the causes above, {again}`.");
    }
    if !report.unasked.is_empty() {
        show!(
            "If the network map later lists a member that was not asked, {again}`. For members that \
             have left permanently, run `quorate node acknowledge former-members`."
        );
    }
    if !report.held.is_empty() {
        show!("To accept a held transaction, {again} --accept ID`.");
    }
    show!(
        "Compare the vault with your own records, and then clear the health warning with `quorate \
         node acknowledge recovery`."
    );
}
