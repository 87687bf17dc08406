//! `quorate notary seal`: seals a database notary and exports it for a notary cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;
use quorate_node::NodeOptions;
use quorate_node::seal::SEAL_FILE;
use quorate_node_admin::notary;
use quorate_node_config::NodeConfiguration;

use super::snapshot::print_snapshot;
use crate::node::configuration::load_options;
use crate::progress::Progress;

#[derive(Args)]
pub(super) struct Arguments {
    /// The generated directory of any worker of the new cluster, for its node.conf and record keys
    #[arg(long, value_name = "DIR")]
    worker: PathBuf,
    /// The snapshot file to create, in an existing directory
    file: PathBuf,
}

pub(super) async fn run(arguments: Arguments, node: NodeOptions) -> Result<ExitCode> {
    let directory = crate::canonical_base_directory(&arguments.worker)?;
    let worker = NodeConfiguration::load(&directory, None, &load_options())
        .with_context(|| format!("cannot use the worker in {}", directory.display()))?;
    let seal_file = node.configuration.base_directory.join(SEAL_FILE);
    let snapshot = {
        let progress = Progress::new();
        let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
        notary::migrate(node, &worker, &arguments.file, &on_progress).await?
    };
    print_snapshot("Created", &snapshot);
    show!(
        "The database notary is sealed and never signs again. Next steps:\n\
         1. Copy {} to this node's directory in the network directory.\n\
         2. Run `quorate network bootstrap`, and copy each machine's directories to it.\n\
         3. Run `quorate notary snapshot restore` with the snapshot on every worker.\n\
         4. Start the orderers and the workers.\n\
         5. Copy additional-node-infos, including the empty files, to every member.",
        seal_file.display()
    );
    Ok(ExitCode::SUCCESS)
}
