//! Deletes outdated rows or, for a backfill, replaces them. Rows are addressed by key, so the cost
//! does not depend on the size of the database.

use super::{Batch, BatchError};
use crate::columns::id_rows;
use crate::sql::{Value, batch, values};
use crate::unit::{Epoch, Outdated};

batch!(DELETE_RPC_AUDIT, 0, [recorded: Int, id: Bytes],
    delete "rpc_audit", ["recorded_at", "invocation_id"],
    "recorded_at = {key d.recorded} AND invocation_id = d.id");
batch!(DELETE_FLOWS, 0, [flow: Bytes],
    "DELETE FROM flows WHERE finished_at IS NOT NULL AND flow_id {in d.flow}");
batch!(DELETE_EPOCHS, 1, [whom: Text, id: Bytes],
    // An epoch is deleted only if a later epoch starts where it ends. This proves that the old
    // epoch has received nothing since, and that the row with the peer's highest inbox sequence
    // number remains.
    delete "inbound_epochs", ["peer", "epoch"],
    "peer = {key d.whom} AND epoch = d.id AND (
         SELECT MAX(n.base) FROM inbound_epochs n WHERE n.peer = d.whom AND n.begun_at < $1
     ) >= base + sequence");

/// Returns the number of rows that were deleted.
pub(super) async fn apply(batch: &mut Batch<'_>, rows: &Outdated) -> Result<u64, BatchError> {
    Ok(match rows {
        Outdated::RpcAudit(outdated) => {
            let operation = "deleting expired RPC audit records";
            let rows = outdated.iter();
            let rows = rows.flat_map(|(at, id)| values![at.as_micros(), id]).collect();
            batch.write(operation, &DELETE_RPC_AUDIT, &[], rows).await?
        }
        Outdated::Epochs { superseded, before } => {
            let operation = "deleting superseded epochs of peers' queues";
            let before = [before.as_micros().into()];
            let rows = epoch_rows(superseded);
            batch.write(operation, &DELETE_EPOCHS, &before, rows).await?
        }
        Outdated::FlowChanges(up_to) => {
            let operation = "deleting outdated flow changes";
            let sql = "DELETE FROM flow_changes WHERE number <= $1";
            let deleted = batch.connection.execute(operation, sql, values![*up_to]);
            deleted.await?
        }
        Outdated::Flows(flows) => {
            let operation = "deleting expired flow results";
            let rows = id_rows(flows);
            batch.write(operation, &DELETE_FLOWS, &[], rows).await?
        }
        Outdated::Archived(pruning) => super::archive::prune(batch, pruning).await?,
        Outdated::Imported(import) => super::archive::import(batch, import).await?,
        Outdated::Staging(None) => 0,
        Outdated::Staging(Some((transfer, end))) => {
            super::staging::delete(batch, *transfer, end.as_deref()).await?
        }
        Outdated::Mapped(page) => page.write(batch.schemas, batch.connection).await?,
    })
}

fn epoch_rows(epochs: &[(String, Epoch)]) -> Vec<Value> {
    epochs.iter().flat_map(|(peer, epoch)| values![peer.as_str(), epoch]).collect()
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&DELETE_RPC_AUDIT, &DELETE_FLOWS, &DELETE_EPOCHS]
}
