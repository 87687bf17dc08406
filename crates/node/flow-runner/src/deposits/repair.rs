//! The singleton job that deposits transactions again with a worker that has lost or missed them.
//!
//! Two database settings per worker hold its state, so a failover only restarts a repair.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_flow::Deposit;
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_node_network::deposit_queries::{MAX_PARCELS, StoreParcels};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::QueryError;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, UnitOfWork};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::parcel::{Item, Packer};
use super::{DepositContext, remember};
use crate::system::notary_workers;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_SIZE: u32 = 1_000;

/// The pause after a repair that has failed halfway. Each attempt uses quota.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// The time that a flow is given to record a transaction after its deposit.
const RECORDING_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum RepairError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Read(#[from] quorate_storage::Error),
    #[error(transparent)]
    Commit(#[from] CommitError),
}

/// The last state in which a worker was known to have lost nothing.
#[derive(PartialEq, Serialize, Deserialize)]
struct Confirmed {
    database: ([u8; 16], i64),
    end: u64,
    /// The workers of all notaries. One that leaves takes its copies along.
    workers: BTreeSet<X500Name>,
}

/// The period in which a worker has missed parcels that have only one copy.
#[derive(Serialize, Deserialize)]
struct Missed {
    first: Timestamp,
    last: Timestamp,
}

fn confirmed_setting(worker: &X500Name) -> String {
    format!("depositsConfirmed {worker}")
}

fn missed_setting(worker: &X500Name) -> String {
    format!("depositsMissed {worker}")
}

fn parse<T: DeserializeOwned>(setting: Option<&str>) -> Option<T> {
    serde_json::from_str(setting?).ok()
}

/// Returns the workers of all notaries.
pub fn all_workers(network: &NetworkSnapshot) -> BTreeSet<X500Name> {
    notary_workers(network).into_iter().map(|(_, worker)| worker).collect()
}

/// Returns the unit after which the node deposits its recent transactions with all workers again.
pub fn request(network: &NetworkSnapshot) -> UnitOfWork {
    let mut unit = UnitOfWork::new();
    unit.settings.extend(all_workers(network).iter().map(|it| (confirmed_setting(it), None)));
    unit
}

/// Notes durably that `workers` lack the transactions that flows are about to record.
pub(super) async fn note_missed(
    context: &DepositContext,
    workers: &[X500Name],
) -> Result<(), RepairError> {
    let now = context.store.recording_time().await?;
    let mut unit = UnitOfWork::new();
    for worker in workers {
        let name = missed_setting(worker);
        let earlier = parse::<Missed>(context.store.setting(&name).await?.as_deref());
        // An outage then costs one commit per second, and not one per request.
        if earlier.as_ref().is_none_or(|it| it.last + Duration::from_secs(1) < now) {
            let missed = Missed { first: earlier.map_or(now, |it| it.first), last: now };
            unit.settings.push((name, serde_json::to_string(&missed).ok()));
        }
    }
    if !unit.settings.is_empty() {
        context.writer.commit(unit).await?;
    }
    Ok(())
}

/// Runs for ever. Cancellation-safe.
pub async fn run(context: DepositContext) {
    loop {
        let workers = all_workers(&context.network.borrow());
        let mut checks = Vec::new();
        for worker in &workers {
            checks.push(check(&context, worker, &workers));
        }
        let mut pause = POLL_INTERVAL;
        let results = join_all(checks).await;
        for (worker, result) in workers.iter().zip(results) {
            // The writer and the health check report a database outage.
            if let Err(RepairError::Query(error)) = result {
                tracing::warn!(%worker, error = error_chain(&error), "cannot repair deposits");
                pause = FAILURE_PAUSE;
            }
        }
        sleep(pause).await;
    }
}

async fn check(
    context: &DepositContext,
    worker: &X500Name,
    workers: &BTreeSet<X500Name>,
) -> Result<(), RepairError> {
    let Ok(receipt) = context.peers.ask(worker, StoreParcels::default(), POLL_INTERVAL).await
    else {
        return Ok(());
    };
    let store = &context.store;
    let now = store.recording_time().await?;
    let oldest = now - Duration::from_secs(receipt.retention_seconds);
    let current =
        Confirmed { database: receipt.database, end: receipt.end, workers: workers.clone() };
    let confirmed = parse::<Confirmed>(store.setting(&confirmed_setting(worker)).await?.as_deref());
    let is_intact = confirmed.as_ref().is_some_and(|it| {
        it.database == current.database && it.end <= current.end && it.workers.is_subset(workers)
    });
    if !is_intact {
        deposit_since(context, worker, oldest).await?;
    }
    if confirmed.as_ref() != Some(&current) {
        let text = serde_json::to_string(&current).ok();
        context.writer.commit(UnitOfWork::setting(confirmed_setting(worker), text)).await?;
    }

    let name = missed_setting(worker);
    let text = store.setting(&name).await?;
    let Some(missed) = parse::<Missed>(text.as_deref()) else {
        return Ok(());
    };
    if missed.last + RECORDING_DELAY < now {
        deposit_since(context, worker, oldest.max(missed.first - RECORDING_DELAY)).await?;
        let latest = store.setting(&name).await?;
        // The worker may have missed more meanwhile.
        let rest = parse::<Missed>(latest.as_deref()).filter(|_| latest != text);
        let rest = rest.and_then(|it| serde_json::to_string(&Missed { first: now, ..it }).ok());
        let mut unit = UnitOfWork::setting(name.clone(), rest);
        unit.expected_settings.push((name, latest));
        context.writer.commit(unit).await?;
    }
    Ok(())
}

/// Deposits the transactions that were recorded at or after `since`, with their attachments.
async fn deposit_since(
    context: &DepositContext,
    worker: &X500Name,
    since: Timestamp,
) -> Result<(), RepairError> {
    let store = &context.store;
    let mut packer = Packer::default();
    let mut attachments = BTreeSet::new();
    let mut transactions = 0_u64;
    let mut after = None;
    loop {
        let mut page = store.transactions_to_deposit(after, PAGE_SIZE).await?;
        let Some((last, ..)) = page.last() else { break };
        after = Some(*last);
        page.retain(|(_, recorded_at, _)| *recorded_at >= since);
        for (id, _, states) in page {
            let Some(stored) = store.transactions(&[id]).await?.remove(&id) else { continue };
            for id in stored.transaction.wire().attachments() {
                if remember(&mut attachments, *id)
                    && let Some(attachment) = store.attachment(id).await?
                {
                    packer.add_item(&Item::Attachment(attachment.bytes));
                    flush(context, worker, &mut packer).await?;
                }
            }
            packer.add_item(&Item::Transaction(Deposit::new(&stored.transaction, states)));
            transactions += 1;
            if packer.0.len() >= MAX_PARCELS {
                flush(context, worker, &mut packer).await?;
            }
        }
    }
    flush(context, worker, &mut packer).await?;
    if transactions > 0 {
        tracing::info!(%worker, transactions, "deposited transactions again");
    }
    Ok(())
}

async fn flush(
    context: &DepositContext,
    worker: &X500Name,
    packer: &mut Packer,
) -> Result<(), QueryError> {
    for group in std::mem::take(packer).0.chunks(MAX_PARCELS) {
        context.peers.ask(worker, context.seal(group), QUERY_TIMEOUT).await?;
    }
    Ok(())
}
