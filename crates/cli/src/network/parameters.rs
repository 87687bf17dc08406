//! `quorate network parameters`: the first network parameters and their updates.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use quorate_identity::{PartyName, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{NetworkParameters, SignedNodeInfo};
use quorate_network_services::Registry;
use quorate_network_services::parameters::{self, Changes, Notary};
use quorate_node_config::read_contract_policy;

use super::{ServiceLocation, read_document};
use crate::shell::output::OutputFormat;

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    location: ServiceLocation,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show the parameters in effect, the proposal, and which nodes have accepted it
    Show {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Set the first parameters of a new network
    Set(Values),
    /// Propose changes to the parameters in effect
    Propose {
        #[command(flatten)]
        values: Values,
        /// Notary to remove, which needs --notary-history. Its states must then move to its successor
        #[arg(long, value_name = "NAME")]
        remove_notary: Vec<PartyName>,
        /// Final history of a notary that is removed, as written by `quorate notary retire`
        #[arg(long, value_name = "DIR")]
        notary_history: Vec<PathBuf>,
        /// Distrust all signatures of this former notary, including past ones. This invalidates
        /// every state that has ever used it. With --notary-history, distrust only its earlier history
        #[arg(long, value_name = "NAME")]
        distrust_notary: Vec<PartyName>,
        /// Description of the change, for the operators who must accept it
        #[arg(long)]
        description: String,
        /// Earliest time for the flag day, such as 2027-01-31T02:00:00Z
        #[arg(long, value_name = "TIME")]
        deadline: Timestamp,
    },
    /// Withdraw the proposal
    Cancel,
    /// Put the proposal into effect, once its deadline has passed
    FlagDay,
}

#[derive(Args)]
struct Values {
    /// Non-validating notary to add: its node info file, or the name of a service identity or of a
    /// node that has published its node info
    #[arg(long, value_name = "FILE_OR_NAME")]
    notary: Vec<String>,
    /// Validating notary to add, given as for --notary
    #[arg(long, value_name = "FILE_OR_NAME")]
    validating_notary: Vec<String>,
    /// Minimum platform version that a node needs to participate
    #[arg(long)]
    minimum_platform_version: Option<u32>,
    /// Maximum size of a message between nodes, in bytes
    #[arg(long)]
    max_message_size: Option<u64>,
    /// Maximum size of a transaction, in bytes
    #[arg(long)]
    max_transaction_size: Option<u64>,
    /// Days after which a node that has stopped publishing its node info leaves the map
    #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(2..))]
    event_horizon: Option<u32>,
    /// File with the `trusted` and `retired` contracts, which replace those in the parameters
    #[arg(long, value_name = "FILE")]
    contracts: Option<PathBuf>,
}

impl Values {
    async fn changes(&self, registry: &Registry) -> Result<Changes> {
        let mut notaries = Vec::new();
        for (arguments, validating) in [(&self.notary, false), (&self.validating_notary, true)] {
            for argument in arguments {
                notaries.push((notary(argument, registry).await?, validating));
            }
        }
        Ok(Changes {
            notaries,
            minimum_platform_version: self.minimum_platform_version,
            max_message_size: self.max_message_size,
            max_transaction_size: self.max_transaction_size,
            event_horizon_days: self.event_horizon,
            contracts: self.contracts.as_deref().map(read_contract_policy).transpose()?,
            ..Changes::default()
        })
    }
}

async fn notary(argument: &str, registry: &Registry) -> Result<Notary> {
    let path = Path::new(argument);
    // A node's base directory is often named after its organisation.
    if !path.exists() || path.is_dir() {
        let known = super::members::certified_names(registry).await?;
        let name = argument.parse::<PartyName>()?.resolve(&known);
        return Ok(Notary::Name(name.with_context(|| format!("there is no file {argument}"))?));
    }
    let signed = SignedNodeInfo::decode(&read_document(path)?);
    let signed = signed.with_context(|| format!("{argument} is not a node info file"))?;
    Ok(Notary::NodeInfo(signed))
}

/// Resolves `names` among the current and former notaries.
async fn resolve_notaries(registry: &Registry, names: &[PartyName]) -> Result<Vec<X500Name>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let parameters = parameters::show(registry).await?.parameters;
    let current = parameters.notaries.into_iter().map(|it| it.identity.name);
    let former = parameters.former_notaries.into_iter().map(|it| it.identity.name);
    let known = Vec::from_iter(current.chain(former));
    names.iter().map(|name| Ok(name.resolve(&known)?)).collect()
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let Arguments { location, command } = arguments;
    location.run(async |it| execute(it, command).await).await
}

async fn execute(registry: &Registry, command: Command) -> Result<()> {
    match command {
        Command::Show { json: true } => crate::print_json(&parameters::show(registry).await?)?,
        Command::Show { json: false } => {
            let overview = serde_json::to_value(parameters::show(registry).await?)?;
            show!("{}", OutputFormat::Yaml.render(&overview));
        }
        Command::Set(values) => {
            report("Set", &parameters::set(registry, &values.changes(registry).await?).await?)
        }
        Command::Propose {
            values,
            remove_notary,
            notary_history,
            distrust_notary,
            description,
            deadline,
        } => {
            let changes = Changes {
                removed_notaries: resolve_notaries(registry, &remove_notary).await?,
                notary_histories: super::open_histories(&notary_history)?,
                distrusted_notaries: resolve_notaries(registry, &distrust_notary).await?,
                ..values.changes(registry).await?
            };
            let proposed = parameters::propose(registry, &changes, &description, deadline).await?;
            report("Proposed", &proposed);
            for name in &changes.removed_notaries {
                show!("removed notary: {name}");
            }
            for name in &changes.distrusted_notaries {
                show!("distrusted notary: {name}");
            }
        }
        Command::Cancel => {
            parameters::cancel(registry).await?;
            show!("Withdrew the proposal.");
        }
        Command::FlagDay => {
            let proposal = parameters::flag_day(registry).await?;
            report("Switched to", &proposal.parameters);
            for name in proposal.not_accepted_by {
                eprintln!("warning: {name} has not accepted them yet");
            }
        }
    }
    Ok(())
}

fn report(action: &str, parameters: &NetworkParameters) {
    let epoch = parameters.epoch;
    let hash = parameters.hash();
    show!("{action} the network parameters of epoch {epoch}, hash {hash}");
    for notary in &parameters.notaries {
        show!("notary: {}", notary.identity.name);
    }
    for notary in &parameters.former_notaries {
        show!("former notary: {notary}");
    }
    if parameters.notaries.is_empty() {
        eprintln!("warning: they list no notary");
    }
}
