//! `quorate notary snapshot`: creates, verifies and restores snapshots of a cluster's worker.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use indicatif::HumanBytes;
use quorate_identity::SecureHash;
use quorate_node::NodeOptions;
use quorate_node_admin::notary::snapshot::{self, Snapshot};

use crate::progress::Progress;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Write the worker's spent states to a new file. The worker may be running
    Create {
        /// The file to create, in an existing directory
        file: PathBuf,
    },
    /// Check that a snapshot is complete and authentic, with the worker's record keys
    Verify {
        /// The snapshot file
        file: PathBuf,
    },
    /// Load a snapshot into the new, wiped or rolled-back database of a stopped worker
    Restore {
        /// The snapshot file
        file: PathBuf,
    },
}

pub(super) async fn run(command: Command, node: NodeOptions) -> Result<ExitCode> {
    let progress = Progress::new();
    let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
    let (verb, snapshot) = match &command {
        Command::Create { file } => ("Created", snapshot::create(node, file, &on_progress).await),
        Command::Verify { file } => ("Verified", snapshot::verify(node, file, &on_progress).await),
        Command::Restore { file } => {
            ("Restored", snapshot::restore(node, file, &on_progress).await)
        }
    };
    drop(progress);
    let snapshot = snapshot?;
    print_snapshot(verb, &snapshot);
    match (command, snapshot.checkpoint.block()) {
        (Command::Restore { .. }, _) => {
            show!("Start the worker. It reads the later blocks from the channel.");
        }
        (_, Some(block)) => show!(
            "The channel can be pruned below block {block}, once every worker has applied that \
             block and this file is copied to another machine."
        ),
        (_, None) => show!("This snapshot precedes block 0, so no block can be pruned."),
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn print_snapshot(verb: &str, snapshot: &Snapshot) {
    let checkpoint = &snapshot.checkpoint;
    let history = snapshot.checkpoint.history();
    let path = snapshot.path.display();
    let size = HumanBytes(snapshot.size);
    show!("{verb} {path} ({size})");
    show!(
        "  {} transaction(s) and {} spent state(s) in {} page(s)",
        snapshot.transactions,
        snapshot.states,
        history.pages
    );
    if let Some(block) = checkpoint.block() {
        show!("  Block {block}");
    }
    show!("  Digest {}", history.digest);
    if checkpoint.initial_digest() != SecureHash::ZERO {
        show!("  Initial digest {}", checkpoint.initial_digest());
    }
}
