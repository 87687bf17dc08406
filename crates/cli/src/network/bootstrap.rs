//! `quorate network bootstrap`: creates a network from a directory of node configurations.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Result;
use clap::Args;
use quorate_flow::App;
use quorate_identity::PartyName;
use quorate_ledger::Timestamp;
use quorate_node_bootstrap::{BootstrapOptions, ProposalOptions, bootstrap};
use quorate_node_config::read_contract_policy;
use quorate_runtime::{Clock, Entropy};

#[derive(Args)]
pub(super) struct Arguments {
    /// Directory that contains the `*_node.conf` files, and the `nodeInfo-*` files of nodes whose
    /// keys are elsewhere
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Make this identity in a `nodeInfo-*` file a non-validating notary
    #[arg(long, value_name = "NAME")]
    notary: Vec<PartyName>,
    /// Make this identity in a `nodeInfo-*` file a validating notary
    #[arg(long, value_name = "NAME")]
    validating_notary: Vec<PartyName>,
    /// Minimum platform version that a node needs to participate
    #[arg(long)]
    minimum_platform_version: Option<u32>,
    /// Maximum size of a message between nodes, in bytes
    #[arg(long)]
    max_message_size: Option<u64>,
    /// Maximum size of a transaction, in bytes
    #[arg(long)]
    max_transaction_size: Option<u64>,
    /// Days for which nodes keep detecting duplicate messages from a peer that has reset its
    /// queues, in addition to their own `senderRetentionPeriodInDays`. Inactive nodes are never
    /// removed from the network map
    #[arg(long)]
    event_horizon: Option<u32>,
    /// File with the `trusted` and `retired` contracts, which replace those in the parameters
    #[arg(long, value_name = "FILE")]
    contracts: Option<PathBuf>,
    /// Final history of a notary that is removed, as written by `quorate notary retire`
    #[arg(long, value_name = "DIR")]
    notary_history: Vec<PathBuf>,
    /// Distrust all signatures of this former notary, including past ones. This invalidates
    /// every state that has ever used it. With --notary-history, distrust only its earlier history
    #[arg(long, value_name = "NAME")]
    distrust_notary: Vec<PartyName>,
    /// Propose the changed parameters instead of applying them immediately. Nodes can accept
    /// them until this time, such as 2027-01-31T02:00:00Z, when they take effect
    #[arg(long, value_name = "TIME")]
    propose_until: Option<Timestamp>,
    /// Description of the proposed change, for the operators who must accept it
    #[arg(long, requires = "propose_until", default_value = "")]
    description: String,
}

pub(super) async fn run(arguments: Arguments, apps: Vec<Arc<dyn App>>) -> Result<ExitCode> {
    let notaries = arguments.notary.into_iter().map(|name| (name, false));
    let validating = arguments.validating_notary.into_iter().map(|name| (name, true));
    let options = BootstrapOptions {
        notaries: notaries.chain(validating).collect(),
        directory: arguments.dir,
        minimum_platform_version: arguments.minimum_platform_version,
        max_message_size: arguments.max_message_size,
        max_transaction_size: arguments.max_transaction_size,
        event_horizon_days: arguments.event_horizon,
        contracts: arguments.contracts.as_deref().map(read_contract_policy).transpose()?,
        notary_histories: super::open_histories(&arguments.notary_history)?,
        distrusted_notaries: arguments.distrust_notary,
        proposal: arguments.propose_until.map(|update_deadline| ProposalOptions {
            description: arguments.description,
            update_deadline,
        }),
        load: crate::node::configuration::load_options(),
    };
    let report = bootstrap(&options, &Clock::system(), &Entropy::system())?;
    show!("{report}");
    crate::node::notary::initialise_new(&report, &apps).await?;
    Ok(ExitCode::SUCCESS)
}
