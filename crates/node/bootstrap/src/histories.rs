//! Gives the final histories of retired notaries to all nodes.

use std::path::Path;

use quorate_ledger::network::NetworkParameters;
use quorate_ledger::notary_history::Index;
use quorate_node_network::notary_history::{
    Export, HistoryError, NOTARY_HISTORIES_DIRECTORY, read_part, write_part,
};

use super::plan::NetworkPlan;

/// Keeps `exports` in `work_dir` for nodes that are added later, and copies the histories that
/// `parameters` name from there to every node.
pub(crate) fn distribute(
    exports: &[Export],
    parameters: &NetworkParameters,
    plan: &NetworkPlan,
    work_dir: &Path,
) -> Result<(), HistoryError> {
    let kept = work_dir.join(NOTARY_HISTORIES_DIRECTORY);
    for part in exports.iter().flat_map(Export::parts) {
        write_part(&kept, &part?)?;
    }
    for former in &parameters.former_notaries {
        let index = Index::decode(&read_part(&kept, former.history)?)?;
        for hash in index.pages().into_iter().chain([former.history]) {
            let part = read_part(&kept, hash)?;
            for (base, _) in plan.destinations() {
                write_part(&base.join(NOTARY_HISTORIES_DIRECTORY), &part)?;
            }
        }
    }
    Ok(())
}
