//! The command-line options that several benchmarks share.

use std::fmt;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use serde::Serialize;

use crate::local_network::{Engine, NetworkSpec, NodeSpec, Program};

/// Where the nodes of a benchmark keep their data.
#[derive(Args)]
pub(super) struct NetworkOptions {
    /// Database engine of the nodes
    #[arg(long, default_value = "sqlite")]
    pub(super) database: Engine,
    /// Create the network in this new or empty directory and keep it afterwards. PostgreSQL's files
    /// go to TMPDIR
    #[arg(long)]
    dir: Option<PathBuf>,
}

impl NetworkOptions {
    /// Describes a network of `nodes` with durable commits.
    pub(super) fn spec(&self, program: Program, nodes: Vec<NodeSpec>) -> NetworkSpec {
        NetworkSpec {
            program,
            directory: self.dir.clone(),
            keep: false,
            engine: self.database,
            durable: true,
            nodes,
        }
    }
}

/// Whether a benchmark prints its report as text or as JSON.
#[derive(Args)]
pub(super) struct OutputOptions {
    /// Print the report as one JSON object
    #[arg(long)]
    pub(super) json: bool,
}

impl OutputOptions {
    /// Prints `report` to standard output in the selected format.
    pub(super) fn print(&self, report: &(impl Serialize + fmt::Display)) -> Result<()> {
        if self.json {
            println!("{}", serde_json::to_string_pretty(report)?);
        } else {
            println!("{report}");
        }
        Ok(())
    }
}
