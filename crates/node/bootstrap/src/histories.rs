//! Checks the final histories of retired notaries, and gives them to all nodes.

use std::path::Path;

use quorate_identity::X500Name;
use quorate_ledger::network::NetworkParameters;
use quorate_ledger::notary_history::Index;
use quorate_node_network::notary_history::{
    Export, HistoryError, NOTARY_HISTORIES_DIRECTORY, read_part, write_part,
};

use super::BootstrapError;
use super::parameters::ExistingParameters;
use super::plan::NetworkPlan;

/// Checks that a notary knew all `members` when it exported a new history. A notary that was
/// restored with old node infos cannot detect that it has lost the payments of later members.
pub(crate) fn check_members(
    exports: &[Export],
    parameters: &ExistingParameters,
    members: &[&X500Name],
) -> Result<(), BootstrapError> {
    let histories = Vec::from_iter(exports.iter().map(Export::index));
    for history in &histories {
        let of_notary = || histories.iter().filter(|it| it.notary == history.notary);
        let is_known = |name: &X500Name| of_notary().any(|it| it.members.contains(name));
        if !of_notary()
            .max_by_key(|it| it.transactions)
            .is_some_and(|it| parameters.has_history(it))
            && let Some(member) = members.iter().find(|name| !is_known(name))
        {
            return Err(BootstrapError::MemberNotAsked {
                notary: Box::new(history.notary.name.clone()),
                member: Box::new((*member).clone()),
            });
        }
    }
    Ok(())
}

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
