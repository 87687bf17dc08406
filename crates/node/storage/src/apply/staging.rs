//! Writes and deletes the staged data of backchain transfers.

use std::sync::Arc;

use quorate_flow::{TransferId, TransferStatus};

use super::{Batch, Control};
use crate::error::Error;
use crate::prepare::PreparedUnit;
use crate::sql::{Step, batch, int, values};

const WRITING: &str = "staging a backchain";

batch!(WRITE_TRANSFERS, 1, [id: Bytes, flow: Bytes, party: Text, state: Int, added: Int],
    "INSERT INTO backchain_transfers (transfer_id, flow_id, peer, status, staged_bytes, block)
     SELECT d.id, d.flow, d.party, d.state, d.added,
         (SELECT l.block FROM commit_logs l WHERE l.id = $1)
     FROM {rows} WHERE true
     ON CONFLICT (transfer_id) DO UPDATE SET status = excluded.status,
        staged_bytes = backchain_transfers.staged_bytes + excluded.staged_bytes");
batch!(WRITE_STAGED, 0, [id: Bytes, name: Bytes, content: Bytes],
    "INSERT INTO backchain_staging (transfer_id, name, content)
     SELECT d.id, d.name, d.content FROM {rows} WHERE true
     ON CONFLICT (transfer_id, name) DO UPDATE SET content = excluded.content");

pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), Error> {
    let mut transfers = Vec::new();
    let mut entries = Vec::new();
    for step in units.iter().flat_map(|unit| &unit.steps) {
        let Some(staged) = &step.staged else {
            continue;
        };
        // These codes are stored, and the queries in `crate::staging` test them.
        let status: i64 = match staged.status {
            TransferStatus::Sending => 0,
            TransferStatus::Receiving => 1,
            TransferStatus::Finished => 2,
        };
        let id = &staged.transfer.0;
        let size = int(staged.size())?;
        transfers.extend(values![id, &step.flow, &staged.peer, status, size]);
        for (key, value) in &staged.entries {
            entries.extend(values![id, key.as_slice(), value.as_slice()]);
        }
    }
    let log = values![&batch.position.log];
    batch.write(Step::batch(WRITING, &WRITE_TRANSFERS, log, transfers));
    batch.write(Step::batch(WRITING, &WRITE_STAGED, Vec::new(), entries));
    Ok(())
}

/// Deletes the entries of a transfer whose keys are less than `end`, or the whole transfer if `end`
/// is `None`. Returns the number of deleted rows.
pub(super) async fn delete(
    control: &mut Control<'_>,
    transfer: TransferId,
    end: Option<&[u8]>,
) -> Result<u64, Error> {
    let operation = "deleting a staged backchain";
    let id = &transfer.0;
    if let Some(end) = end {
        let sql = "DELETE FROM backchain_staging WHERE transfer_id = $1 AND name < $2";
        let parameters = values![id, end];
        return control.connection.execute(operation, sql, parameters).await;
    }
    let mut deleted = 0;
    for sql in [
        "DELETE FROM backchain_staging WHERE transfer_id = $1",
        "DELETE FROM backchain_transfers WHERE transfer_id = $1",
    ] {
        deleted += control.connection.execute(operation, sql, values![id]).await?;
    }
    Ok(deleted)
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&WRITE_TRANSFERS, &WRITE_STAGED]
}
