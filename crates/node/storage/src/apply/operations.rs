//! Runs a rare [`Operation`], whose unit is the only one in the database transaction.
//!
//! An operation reads and writes freely under the control row, before the unit's other changes and
//! the fence. Unless it excludes all writers, their commits continue meanwhile.

use quorate_flow::FlowStatus;
use quorate_identity::SecureHash;

use super::{
    Batch, BatchError, Control, Predictions, cleanup, deposits, flows, instances, notary,
    notary_repair, partitions, recordings, schedules,
};
use crate::error::{DriverError, Error, ErrorContext};
use crate::lease::{Fence, begin_operation};
use crate::prepare::PreparedRecording;
use crate::row_locks::exclude_writers;
use crate::sql::{Connection, int, values};
use crate::unit::{Cleanup, Committed, Operation, Outdated};
use crate::{QuarantineCause, commit_log};

const STORE_PACKAGE: &str = "INSERT INTO app_packages (hash, package) VALUES ($1, $2)
    ON CONFLICT (hash) DO UPDATE SET package = excluded.package";
const STORE_MODULE: &str = "INSERT INTO contract_modules (code, package) VALUES ($1, $2)
    ON CONFLICT (code) DO UPDATE SET package = excluded.package";

/// Returns whether `operation` changes rows in a way that the conditions of a commit do not detect.
fn excludes_writers(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::PauseFlows
            | Operation::OpenArchiveRun { .. }
            | Operation::Cleanup(Cleanup(Outdated::Archived(_) | Outdated::Imported(_)))
            | Operation::RecordRestore
            | Operation::LiftQuarantine
            | Operation::RepairNotary(_)
            | Operation::SealNotary
    )
}

/// Runs `operation` in the batch's transaction, which must be open.
pub(super) async fn run(
    batch: &mut Batch<'_>,
    operation: &Operation,
    imported: &[PreparedRecording],
    committed: &mut Committed,
) -> Result<(), BatchError> {
    let connection = &mut *batch.connection;
    begin_operation(connection, batch.fence).await?;
    if matches!(operation, Operation::RecordRestore) {
        // A release or a revocation also locks the lease before its logs.
        release_other_leases(connection, batch.fence).await?;
    }
    if excludes_writers(operation) {
        *batch.predictions = Predictions::default();
        exclude_writers(connection).await?;
    }
    let reading = "reading the time";
    let row = connection.fetch_one(reading, "SELECT {now}", values![]).await?;
    let now = row.ok_or_else(DriverError::no_row).context(reading)?.timestamp(0)?;
    let mut control =
        Control { connection, schemas: batch.written_schemas, imported, fence: batch.fence, now };
    dispatch(&mut control, operation, committed).await
}

async fn dispatch(
    control: &mut Control<'_>,
    operation: &Operation,
    committed: &mut Committed,
) -> Result<(), BatchError> {
    match operation {
        Operation::ClaimPartitions(set) => {
            committed.claimed = partitions::claim(control, *set).await?
        }
        Operation::ReleasePartitions(set) => partitions::release(control, *set).await?,
        Operation::PauseFlows => pause_flows(control).await?,
        Operation::Unschedule(states) => schedules::unschedule(control, states).await?,
        Operation::MarkForged { transactions, is_forged } => {
            recordings::mark_forged(control, transactions, *is_forged).await?;
        }
        Operation::MarkKeyLost { states, is_lost } => {
            recordings::mark_key_lost(control, states, *is_lost).await?;
        }
        Operation::ReviewOutputs(states) => recordings::review_outputs(control, states).await?,
        Operation::OpenArchiveRun { id, cutoff } => {
            super::archive::open_run(control, *id, *cutoff).await?;
        }
        Operation::CloseArchiveRun(id) => super::archive::close_run(control, *id).await?,
        Operation::StorePackages(packages) => {
            for (hash, package) in packages {
                store_package(control, STORE_PACKAGE, hash, package).await?;
            }
        }
        Operation::StoreContractModule(code, package) => {
            store_package(control, STORE_MODULE, code, package).await?;
        }
        Operation::Cleanup(rows) => {
            committed.removed_rows = cleanup::apply(control, &rows.0).await?
        }
        Operation::ExpireParcels(retention) => {
            committed.removed_rows = deposits::expire(control, *retention).await?;
        }
        Operation::RecordRestore => {
            record_restore(control).await?;
            pause_flows(control).await?;
            instances::forget_after_restore(control).await?;
        }
        Operation::LiftQuarantine => lift_quarantine(control).await?,
        Operation::ForgetClientTag(tag) => flows::forget_client_tag(control, tag).await?,
        Operation::RepairNotary(repair) => notary_repair::apply(control, repair).await?,
        Operation::SealNotary => notary::seal(control).await?,
    }
    Ok(())
}

async fn store_package(
    control: &mut Control<'_>,
    sql: &'static str,
    hash: &SecureHash,
    package: &[u8],
) -> Result<(), Error> {
    let row = values![hash.as_bytes(), package];
    control.connection.execute("storing a package", sql, row).await.map(drop)
}

async fn pause_flows(control: &mut Control<'_>) -> Result<(), Error> {
    let sql = "UPDATE flows SET status = $1 WHERE finished_at IS NULL";
    let status = values![FlowStatus::Paused.name()];
    control.connection.execute("pausing all flows", sql, status).await.map(drop)
}

async fn lift_quarantine(control: &mut Control<'_>) -> Result<(), Error> {
    let operation = "lifting the quarantine";
    let sql = "UPDATE database_state SET quarantine = NULL, quarantine_cause = $1";
    control.connection.execute(operation, sql, values![QuarantineCause::Other as i64]).await?;
    // A recovery has ended all flows, unless it only fetched.
    let sql = "UPDATE transactions SET abandoned = 1 WHERE status = 0
               AND NOT EXISTS (SELECT 1 FROM flows WHERE finished_at IS NULL)";
    control.connection.execute(operation, sql, values![]).await.map(drop)
}

/// Ends the terms on other resources for a restore. A holder that has not noticed the quarantine must
/// not continue in a void term. [`record_restore`] closes their logs.
async fn release_other_leases(connection: &mut Connection, fence: &Fence) -> Result<(), Error> {
    let operation = "recording the restore from a backup";
    let sql = "UPDATE leases SET released = 1 WHERE resource <> $1 AND released = 0";
    connection.execute(operation, sql, values![fence.resource()]).await.map(drop)
}

/// Resets the message queues, advances the lease generation and voids all earlier evidence.
async fn record_restore(control: &mut Control<'_>) -> Result<(), Error> {
    for (sql, parameters) in [
        // Queued messages keep their epochs.
        ("UPDATE outbound_streams SET epoch = {random16}", values![]),
        ("UPDATE inbound_streams SET resumes = 1", values![]),
        ("UPDATE former_epochs SET resumes = 1", values![]),
        // An instance that acquired the lease after the backup may still be running. Its lease
        // generation must not be issued again.
        (
            "UPDATE lease_history SET generation = generation + {now} / 1000000
             WHERE resource = $1 AND generation = $2",
            values![control.fence.resource(), int(control.fence.generation())?],
        ),
        // The lost terms were timed by another server, whose clock may have been ahead.
        (
            "UPDATE database_state SET timeline = NULL, valid_from = 1 + (
                 SELECT MAX(latest) FROM (
                     SELECT {now} AS latest
                     UNION ALL SELECT valid_from FROM database_state
                     UNION ALL SELECT newest_evidence FROM database_state
                     UNION ALL SELECT started_at FROM commit_logs WHERE is_latest = 1
                 ) AS bounds)",
            values![],
        ),
        ("UPDATE database_state SET incarnation = valid_from", values![]),
    ] {
        let operation = "recording the restore from a backup";
        control.connection.execute(operation, sql, parameters).await?;
    }
    commit_log::close_ended(control.connection).await
}
