//! Runs a rare [`Operation`], whose unit is the only one in the database transaction.

use quorate_flow::FlowStatus;
use quorate_identity::SecureHash;

use super::{
    Batch, BatchError, cleanup, deposits, flows, instances, notary, notary_repair, partitions,
    recordings, schedules,
};
use crate::error::Error;
use crate::sql::{int, values};
use crate::unit::{Committed, Operation};

const STORE_PACKAGE: &str = "INSERT INTO app_packages (hash, package) VALUES ($1, $2)
    ON CONFLICT (hash) DO UPDATE SET package = excluded.package";
const STORE_MODULE: &str = "INSERT INTO contract_modules (code, package) VALUES ($1, $2)
    ON CONFLICT (code) DO UPDATE SET package = excluded.package";

pub(super) async fn run(
    batch: &mut Batch<'_>,
    operation: &Operation,
    committed: &mut Committed,
) -> Result<(), BatchError> {
    match operation {
        Operation::ClaimPartitions(set) => {
            committed.claimed = partitions::claim(batch, *set).await?
        }
        Operation::ReleasePartitions(set) => partitions::release(batch, *set).await?,
        Operation::PauseFlows => pause_flows(batch).await?,
        Operation::Unschedule(states) => schedules::unschedule(batch, states).await?,
        Operation::MarkForged { transactions, is_forged } => {
            recordings::mark_forged(batch, transactions, *is_forged).await?;
        }
        Operation::StorePackages(packages) => {
            for (hash, package) in packages {
                store_package(batch, STORE_PACKAGE, hash, package).await?;
            }
        }
        Operation::StoreContractModule(code, package) => {
            store_package(batch, STORE_MODULE, code, package).await?;
        }
        Operation::Cleanup(rows) => committed.removed_rows = cleanup::apply(batch, &rows.0).await?,
        Operation::ExpireParcels(retention) => {
            committed.removed_rows = deposits::expire(batch, *retention).await?;
        }
        Operation::RecordRestore => {
            record_restore(batch).await?;
            pause_flows(batch).await?;
            instances::forget_after_restore(batch).await?;
        }
        Operation::LiftQuarantine => lift_quarantine(batch).await?,
        Operation::ForgetClientTag(tag) => flows::forget_client_tag(batch, tag),
        Operation::RepairNotary(repair) => notary_repair::apply(batch, repair).await?,
        Operation::SealNotary => notary::seal(batch).await?,
    }
    Ok(())
}

async fn store_package(
    batch: &mut Batch<'_>,
    sql: &'static str,
    hash: &SecureHash,
    package: &[u8],
) -> Result<(), Error> {
    let row = values![hash.as_bytes(), package];
    batch.connection.execute("storing a package", sql, row).await.map(drop)
}

async fn pause_flows(batch: &mut Batch<'_>) -> Result<(), Error> {
    let sql = "UPDATE flows SET status = $1 WHERE finished_at IS NULL";
    let status = values![FlowStatus::Paused.name()];
    batch.connection.execute("pausing all flows", sql, status).await.map(drop)
}

async fn lift_quarantine(batch: &mut Batch<'_>) -> Result<(), Error> {
    let operation = "lifting the quarantine";
    let sql = "UPDATE database_state SET quarantine = NULL";
    batch.connection.execute(operation, sql, values![]).await?;
    // A recovery has ended all flows, unless it only fetched.
    let sql = "UPDATE transactions SET abandoned = 1 WHERE status = 0
               AND NOT EXISTS (SELECT 1 FROM flows WHERE finished_at IS NULL)";
    batch.connection.execute(operation, sql, values![]).await.map(drop)
}

/// Resets the message queues, advances the lease generation and voids all earlier evidence.
async fn record_restore(batch: &mut Batch<'_>) -> Result<(), Error> {
    for (sql, parameters) in [
        (
            "UPDATE outbox
             SET epoch = (SELECT p.epoch FROM outbox_peers p WHERE p.peer = outbox.peer)
             WHERE epoch IS NULL",
            values![],
        ),
        // One sequence number is skipped, so that the first message of the new epoch is not
        // mistaken for the next message of the old one.
        (
            "UPDATE outbox_peers SET epoch = {random16}, last_sequence = last_sequence + 1",
            values![],
        ),
        ("UPDATE inbound_epochs SET resumes = 1", values![]),
        // An instance that acquired the lease after the backup may still be running. Its lease
        // generation must not be issued again.
        (
            "UPDATE lease_history SET generation = generation + {now} / 1000000
             WHERE resource = $1 AND generation = $2",
            values![batch.fence.resource(), int(batch.fence.generation())?],
        ),
        // A holder that has not noticed the quarantine must not continue in a void term.
        (
            "UPDATE leases SET released = 1 WHERE resource <> $1 AND released = 0",
            values![batch.fence.resource()],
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
        batch.connection.execute(operation, sql, parameters).await?;
    }
    Ok(())
}
