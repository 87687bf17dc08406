//! `quorate app list` and `quorate app retire`, which call a running node over RPC.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use quorate_ledger::Timestamp;
use quorate_rpc::api::{AppStatus, InstalledApp};

use crate::shell::output::escape_controls;
use crate::shell::{ConnectionArgs, client_options, connect};

/// The poll interval while the node applies a retirement.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Args)]
pub(crate) struct RetireArgs {
    /// Name of the application
    name: String,
    /// Version to retire
    #[arg(value_name = "VERSION")]
    app_version: u32,
    /// Refuse upgrades from this version's contracts after this time, such as 2027-03-01T00:00:00Z.
    /// Set it if they have a flaw that can be exploited
    #[arg(long, value_name = "TIME")]
    upgrade_deadline: Option<Timestamp>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn list(args: ListArgs) -> Result<ExitCode> {
    let client = connect(client_options(&args.connection)?).await?;
    let listed = client.installed_apps().await?;
    let mut lines = Vec::from_iter(listed.apps.iter().flat_map(describe));
    for package in &listed.rejected {
        lines.push(format!("REJECTED {}: {}", package.file, package.reason));
    }
    let text = match args.json {
        true => serde_json::to_string_pretty(&listed)?,
        false => lines.join("\n"),
    };
    show!("{}", escape_controls(&text));
    Ok(ExitCode::SUCCESS)
}

fn describe(app: &InstalledApp) -> Vec<String> {
    let status = match app.status {
        AppStatus::Current => "current",
        AppStatus::Superseded => "superseded",
        AppStatus::Retired => "retired",
    };
    let origin = app.package.map_or(", built in", |_| "");
    let mut lines = vec![format!("{} {} ({status}{origin})", app.name, app.version)];
    lines.extend(app.package.map(|hash| format!("  package   {hash}")));
    lines.extend(app.contract_code.map(|hash| format!("  contract  {hash}")));
    lines.extend(app.signers.iter().map(|hash| format!("  signer    {hash}")));
    lines.extend(app.upgrade_deadline.map(|time| format!("  upgrades  until {time}")));
    lines
}

pub(super) async fn retire(args: RetireArgs) -> Result<ExitCode> {
    let name = args.name;
    let version = args.app_version;
    let deadline = args.upgrade_deadline;
    let options = client_options(&args.connection)?;
    let timeout = options.call_timeout;
    let client = connect(options).await?;
    // Check the permission to read the result before making a permanent change.
    client.installed_apps().await?;
    client.retire_app(name.clone(), version, deadline).await?;
    let is_target = |app: &&InstalledApp| app.package.is_some() && app.version == version;
    let is_applied = |app: &InstalledApp| {
        app.status == AppStatus::Retired && (deadline.is_none() || app.upgrade_deadline == deadline)
    };
    let applied = async {
        loop {
            let mut apps = client.installed_apps().await?.apps;
            apps.retain(|app| app.name == name);
            if apps.iter().filter(is_target).all(is_applied) {
                return anyhow::Ok(apps);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let pending = "the retirement is stored, but the node has not applied it yet; see its log";
    let apps = tokio::time::timeout(timeout, applied).await.context(pending)?.context(pending)?;
    show!("Retired version {version} of {name}.");
    match apps.iter().find(|app| app.status == AppStatus::Current) {
        Some(current) => show!("New flows use version {}.", current.version),
        None => show!("No new flows of {name} start until you install another version."),
    }
    show!("Running flows continue, and other nodes can still use this version.");
    let code = apps.iter().find(is_target).and_then(|app| app.contract_code);
    if code.is_some() {
        let mut usable = apps.iter().filter(|app| app.status != AppStatus::Retired);
        match usable.find(|app| app.contract_code == code) {
            Some(app) => show!(
                "The contracts of version {version} remain usable, because version {} has the same \
                 ones. No upgrade deadline applies until you retire that version too.",
                app.version
            ),
            None => {
                show!("States of version {version} cannot be spent until a contract upgrade.");
                let same_code = apps.iter().filter(|app| app.contract_code == code);
                show_remaining_risks(same_code.filter_map(|app| app.upgrade_deadline).min());
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn show_remaining_risks(deadline: Option<Timestamp>) {
    match deadline {
        Some(time) => show!(
            "Upgrades are accepted until {time}, even of states that exploit a flaw in these \
             contracts. States that miss the deadline must be issued again."
        ),
        None => show!(
            "If these contracts have a flaw, another member can still exploit it, upgrade the \
             result and send it to this node, because this retirement has no deadline. To end \
             that, repeat this command with --upgrade-deadline TIME."
        ),
    }
    show!(
        "Backchains with these contracts remain valid, unless refuseHistory is set in \
         cordapps.retired or the network's policy."
    );
}
