//! `quorate notary`: initialises, recovers and resumes a notary's database of spent states. The
//! submodules have the commands for a notary cluster.

mod cluster;
mod seal;
mod snapshot;
mod status;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use quorate_flow::App;
use quorate_node_admin::notary::{self, Acceptance, NotaryCommandError, RetirementOptions};
use quorate_node_bootstrap::BootstrapReport;
use quorate_node_config::NodeConfiguration;
use quorate_node_network::peer_queries::PendingQueries;
use quorate_runtime::config::OnUnknownKeys;
use quorate_runtime::tasks::error_chain;

use super::configuration::{NodeLocation, load_options};
use super::recover::{exit_code, with_node_options};
use crate::progress::Progress;

/// How long the network bootstrapper tries to initialise a notary's database.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: NodeLocation,
    #[command(subcommand)]
    command: AnyCommand,
}

#[derive(Subcommand)]
enum AnyCommand {
    /// Show whether a running worker of a notary cluster signs, its position and its digest
    Status {
        /// Print the status as JSON
        #[arg(long)]
        json: bool,
    },
    #[command(flatten)]
    Node(Command),
    /// Generate a notary cluster, create its channel, add or remove a worker, or rotate its record key
    #[command(subcommand)]
    Cluster(cluster::Command),
}

#[derive(Subcommand)]
enum Command {
    /// Initialise a new notary: bind its database of spent states to its key
    ///
    /// Fails if the key has signed before.
    Init,
    /// Move to a notary cluster: permanently stop a database notary, and export its spent states
    ///
    /// There is no way back, so follow the guide "Migrate from a database notary". First generate the
    /// cluster under this notary's name. Afterwards, load the file into every worker with `quorate
    /// notary snapshot restore`.
    ///
    /// The notary must be active in the base directory. A repeated run needs no active instance,
    /// and gives the same digest.
    Seal(seal::Arguments),
    /// Permanently stop a notary that another one replaces, and export its final history for the
    /// network operator
    Retire {
        /// Retire although this node's own vault has unconsumed states, which are then lost
        #[arg(long)]
        abandon_vault: bool,
        /// Retire although some members have not confirmed that the database has their
        /// transactions. Any that it has lost become invalid
        #[arg(long)]
        accept_missing_members: bool,
        /// Retire although members hold signed transactions that the database lacks. They become
        /// invalid, so use this only if a thief has signed them
        #[arg(long)]
        stolen_key: bool,
        #[command(flatten)]
        timeout: MemberTimeout,
        /// A new or empty directory to write the history to
        #[arg(long = "to", value_name = "DIR")]
        output: PathBuf,
    },
    /// Back up or restore a worker of a notary cluster: create, verify or restore a snapshot
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// After a restore or a loss of data, quarantine the notary and rebuild its spent states from
    /// the members. Afterwards, run `resume`
    ///
    /// Exits with code 3 if a member did not respond, or if the notary has signed a double spend.
    Recover {
        /// Count what is missing, and write nothing
        #[arg(long)]
        dry_run: bool,
        /// Only respond to the recovery on another worker of this validating notary, until it resumes
        #[arg(long, conflicts_with = "dry_run")]
        serve: bool,
        #[command(flatten)]
        timeout: MemberTimeout,
    },
    /// Let the notary sign again after `recover`
    ///
    /// Asks the members once more, shows the result of the recovery, and lifts the quarantine.
    /// Fails unless each flaw of the recovery is accepted with its option.
    Resume {
        /// Resume although some members have not returned their transactions. A state that only
        /// they know as spent can then be spent again
        #[arg(long)]
        accept_missing_members: bool,
        /// Resume although the notary has signed two spends of a state
        #[arg(long)]
        accept_double_spends: bool,
        #[command(flatten)]
        timeout: MemberTimeout,
    },
}

#[derive(Args)]
struct MemberTimeout {
    /// Time after which a member is asked for no further page. What it has returned is kept
    #[arg(long, value_name = "SECONDS", default_value_t = notary::DEFAULT_MEMBER_TIMEOUT.as_secs())]
    #[arg(value_parser = crate::seconds(0))]
    member_timeout: u64,
}

impl MemberTimeout {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.member_timeout)
    }
}

pub(crate) async fn run(arguments: Arguments, apps: Vec<Arc<dyn App>>) -> Result<ExitCode> {
    let command = match arguments.command {
        AnyCommand::Status { json } => return status::run(&arguments.location, json).await,
        AnyCommand::Node(command) => command,
        AnyCommand::Cluster(command) => {
            arguments.location.expect_unused()?;
            return cluster::run(command, arguments.location.dev_mode).await;
        }
    };
    let configuration = arguments.location.load_configuration(OnUnknownKeys::default())?;
    with_node_options(configuration, apps, async |node| match command {
        Command::Init => {
            let unasked = notary::initialise(node, false).await?;
            for member in &unasked {
                let reason = member.failure.as_deref().unwrap_or_default();
                show!("{} could not be asked about this notary: {reason}", member.name);
            }
            show!("The notary's database is initialised.");
            if !unasked.is_empty() {
                show!(
                    "WARNING: {} member(s) could not confirm that this notary has never signed. \
                     That is expected in a new network, and until the network parameters list \
                     this notary. If it has ever signed, this database lacks its spent states, \
                     and the notary will sign DOUBLE SPENDS. In that case, stop all its \
                     instances now, because a waiting instance starts to sign by itself. Then \
                     restore the latest copy of its database, if there is one, and run \
                     `quorate notary recover`.",
                    unasked.len()
                );
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Seal(arguments) => seal::run(arguments, node).await,
        Command::Retire { abandon_vault, accept_missing_members, stolen_key, timeout, output } => {
            let member_timeout = timeout.duration();
            let accepted = RetirementOptions {
                abandon_vault,
                accept_missing_members,
                stolen_key,
                member_timeout,
            };
            retire(node, &output, accepted).await
        }
        Command::Snapshot(command) => snapshot::run(command, node).await,
        Command::Recover { serve: true, .. } => {
            show!("Responding to the recovery on another worker until the notary resumes.");
            notary::serve(node).await?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Recover { dry_run, timeout, .. } => {
            recover(node, dry_run, timeout.duration()).await
        }
        Command::Resume {
            accept_missing_members: missing_members,
            accept_double_spends: double_spends,
            timeout,
        } => {
            let accepted = Acceptance { missing_members, double_spends };
            let resumed = {
                let bar = Progress::new();
                let on_progress = |fraction| show_collected(&bar, fraction);
                notary::resume(node, accepted, timeout.duration(), &on_progress).await
            };
            if let Err(NotaryCommandError::NotAccepted(report, _)) = &resumed {
                show!("{report}");
            }
            show!("{}\nThe quarantine is lifted, and the notary may sign again.", resumed?);
            Ok(ExitCode::SUCCESS)
        }
    })
    .await
}

async fn retire(
    node: quorate_node::NodeOptions,
    output: &Path,
    accepted: RetirementOptions,
) -> Result<ExitCode> {
    let is_worker = node.configuration.notary_ordering().is_some();
    let export = {
        let progress = Progress::new();
        let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
        notary::retire(node, output, accepted, &on_progress).await?
    };
    show!("{export}");
    show!("Give {} to the network operator, and confirm the digest separately.", output.display());
    if is_worker {
        show!(
            "Run this command on every other worker too. The network operator needs all histories."
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn show_collected(bar: &Progress, fraction: f64) {
    let percent = (fraction * 100.0).round() as u64;
    bar.update("Collecting signed transactions (%)", percent, 100);
}

async fn recover(
    node: quorate_node::NodeOptions,
    dry_run: bool,
    member_timeout: Duration,
) -> Result<ExitCode> {
    let report = {
        let bar = Progress::new();
        let on_progress = |fraction| show_collected(&bar, fraction);
        let pending = PendingQueries::default();
        let recovering = notary::recover(node, dry_run, member_timeout, &on_progress, &pending);
        bar.report_waiting(&pending, recovering).await?
    };
    show!("{report}");
    let objections = report.objections(&Acceptance::default());
    for objection in &objections {
        show!("WARNING: {objection}");
    }
    match dry_run {
        true => show!("This was a dry run, so nothing was written."),
        false => show!("The notary stays quarantined until you run `quorate notary resume`."),
    }
    Ok(exit_code(objections.is_empty()))
}

/// Initialises the database of each notary whose key the bootstrapper has just generated. Prints
/// the command for every other new notary, and if the database cannot be used yet.
pub(crate) async fn initialise_new(report: &BootstrapReport, apps: &[Arc<dyn App>]) -> Result<()> {
    let mut handled = Vec::new();
    for node in report.nodes.iter().filter(|node| node.is_new_notary) {
        let Some(notary) = node.notary.as_ref().map(|notary| &notary.identity.name) else {
            continue;
        };
        let configuration = NodeConfiguration::load(&node.directory, None, &load_options())?;
        // Workers share one database. A notary in development mode initialises itself, and a
        // notary cluster needs no initialisation.
        let is_cluster = configuration.notary_ordering().is_some();
        if handled.contains(&notary) || configuration.dev_mode || is_cluster {
            continue;
        }
        handled.push(notary);
        if !node.has_new_notary_key {
            print_init_command(&node.directory);
            continue;
        }
        let initialised = with_node_options(configuration, apps.to_vec(), async |options| {
            let initialising = notary::initialise(options, true);
            let result = tokio::time::timeout(BOOTSTRAP_TIMEOUT, initialising).await;
            anyhow::Ok(result.context("the database does not respond")??)
        });
        match initialised.await {
            Ok(_) => show!("The database of the notary {notary} is initialised."),
            Err(error) => {
                let reason = error_chain(error.as_ref());
                show!("The database of the notary {notary} is not initialised yet: {reason}");
                print_init_command(&node.directory);
            }
        }
    }
    Ok(())
}

fn print_init_command(directory: &Path) {
    let directory = directory.display();
    show!("Before the new notary can sign, run: quorate notary init -b {directory}");
}
