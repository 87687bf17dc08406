//! Deletes outdated rows or, for a backfill, replaces them. Rows are addressed by key, so the cost
//! does not depend on the size of the database.

use super::{BatchError, Control};
use crate::columns::id_rows;
use crate::sql::{batch, values};
use crate::unit::Outdated;

batch!(DELETE_RPC_AUDIT, 0, [recorded: Int, id: Bytes],
    delete "rpc_audit", ["recorded_at", "invocation_id"],
    "recorded_at = {key d.recorded} AND invocation_id = d.id");
batch!(DELETE_FLOWS, 0, [flow: Bytes],
    "DELETE FROM flows WHERE finished_at IS NOT NULL AND flow_id {in d.flow}");
batch!(DELETE_FLOW_HISTORY, 0, [flow: Bytes],
    "DELETE FROM flow_history WHERE flow_id {in d.flow}");
batch!(DELETE_PINS, 0, [item: Bytes, owner: Bytes],
    delete "pins", ["id", "holder"], "id = {key d.item} AND holder = d.owner");
batch!(DELETE_EPOCHS, 1, [whom: Text, part: Int, id: Bytes],
    delete "former_epochs", ["peer", "partition_id", "epoch"],
    "peer = {key d.whom} AND partition_id = d.part AND epoch = d.id AND ended_at < $1");

/// Returns the number of rows that were deleted.
pub(super) async fn apply(control: &mut Control<'_>, rows: &Outdated) -> Result<u64, BatchError> {
    Ok(match rows {
        Outdated::RpcAudit(outdated) => {
            let operation = "deleting expired RPC audit records";
            let rows = outdated.iter();
            let rows = rows.flat_map(|(at, id)| values![at.as_micros(), id]).collect();
            control.write(operation, &DELETE_RPC_AUDIT, &[], rows).await?
        }
        Outdated::Epochs { superseded, before } => {
            let operation = "deleting superseded epochs of peers' queues";
            let before = [before.as_micros().into()];
            let rows = superseded.iter();
            let rows = rows.flat_map(|(peer, part, epoch)| values![peer.as_str(), *part, epoch]);
            let rows = rows.collect();
            control.write(operation, &DELETE_EPOCHS, &before, rows).await?
        }
        Outdated::FlowChanges(up_to) => {
            let operation = "deleting outdated flow changes";
            let sql = "UPDATE database_state SET flow_changes_deleted = $1
                       WHERE singleton = 1 AND flow_changes_deleted < $1";
            control.connection.execute(operation, sql, values![*up_to]).await?;
            let sql = "DELETE FROM flow_changes WHERE number <= $1";
            let deleted = control.connection.execute(operation, sql, values![*up_to]);
            deleted.await?
        }
        Outdated::Flows(flows) => {
            let operation = "deleting expired flow results";
            let rows = id_rows(flows);
            control.write(operation, &DELETE_FLOWS, &[], rows).await?
        }
        Outdated::FlowHistory(flows) => {
            let operation = "deleting expired flow history";
            control.write(operation, &DELETE_FLOW_HISTORY, &[], id_rows(flows)).await?
        }
        Outdated::Archived(pruning) => super::archive::prune(control, pruning).await?,
        Outdated::Imported(import) => super::archive::import(control, import).await?,
        Outdated::Pins(pins) => {
            let rows = pins.iter().flat_map(|(item, holder)| values![&item[..], &holder[..]]);
            control.write("deleting outdated pins", &DELETE_PINS, &[], rows.collect()).await?
        }
        Outdated::Draft(content) => super::attachments::delete_draft(control, *content).await?,
        Outdated::Staging(None) => 0,
        Outdated::Staging(Some((transfer, end))) => {
            super::staging::delete(control, *transfer, end.as_deref()).await?
        }
        Outdated::Mapped(page) => page.write(control.connection).await?,
    })
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&DELETE_RPC_AUDIT, &DELETE_FLOWS, &DELETE_FLOW_HISTORY, &DELETE_EPOCHS, &DELETE_PINS]
}
