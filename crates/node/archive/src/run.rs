//! One attempt at a job.

use quorate_node_flow_runner::forgeries::Forgeries;
use quorate_runtime::Shutdown;
use quorate_storage::{RunId, Store, Writer};

use crate::pacer::Pacer;

/// The open run, and what its steps need. The database rejects its commits once another run has opened.
pub(crate) struct Run<'a> {
    pub(crate) id: RunId,
    /// The legal name of the node.
    pub(crate) node: &'a str,
    pub(crate) store: &'a Store,
    pub(crate) writer: &'a Writer,
    pub(crate) forgeries: &'a Forgeries,
    pub(crate) shutdown: &'a Shutdown,
    pub(crate) pacer: &'a Pacer,
}
