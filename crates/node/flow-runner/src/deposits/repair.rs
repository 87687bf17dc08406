//! The singleton job that deposits transactions again with a worker that has lost or missed them.
//!
//! Database settings hold its state for each worker, so a repair survives a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use prometheus::IntGauge;
use quorate_flow::{AttachmentHandle, Deposit, PIECE_BYTES, pieces};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{AttachmentId, Timestamp, TxId};
use quorate_node_network::deposit_queries::{MAX_PARCELS, Receipt, StoreParcels};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::QueryError;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{
    CommitError, DatabaseIncarnation, ListedTransaction, Store, UnitOfWork, Writer,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::parcel::{Item, Packer, RepairMark, attachment_cost};
use super::{DepositContext, remember};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_SIZE: u32 = 1_000;
const MARK_PREFIX: &str = "depositsRepaired ";

/// The number of transactions that are loaded at once. Each may have several megabytes.
const BATCH_SIZE: usize = 16;

/// A repair leaves the quota divided by this number to the peers, including their guaranteed parts.
const PEER_HEADROOM_DIVISOR: u64 = 8;

/// The pause after a repair that has failed halfway. Each attempt may use quota.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// The time that a flow is given to record a transaction after its deposit.
const RECORDING_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum RepairError {
    #[error("the rest of the quota is reserved; the notary must raise notary.maxDepositSize")]
    Reserved,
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
    database: DatabaseIncarnation,
    end: u64,
    /// The workers of all notaries. One that leaves takes its copies along.
    workers: BTreeSet<X500Name>,
    /// The parcels under a replaced key prove nothing, so they count as lost.
    signing_key: PublicKey,
}

impl Confirmed {
    fn is_intact_in(&self, later: &Self) -> bool {
        self.database == later.database
            && self.signing_key == later.signing_key
            && self.end <= later.end
            && self.workers.is_subset(&later.workers)
    }
}

/// The position of an unfinished repair of the whole retention period.
#[derive(Serialize, Deserialize)]
struct Cursor {
    /// The repair starts again if this state is no longer intact.
    reached: Confirmed,
    after: Option<TxId>,
}

impl Cursor {
    async fn save(&self, writer: &Writer, worker: &X500Name) -> Result<(), CommitError> {
        let unit = UnitOfWork::setting(cursor_setting(worker), serde_json::to_string(self).ok());
        writer.commit(unit).await.map(drop)
    }
}

/// The period in which a worker has missed parcels that have only one copy.
#[derive(Serialize, Deserialize)]
struct Missed {
    first: Timestamp,
    last: Timestamp,
}

/// An attachment of several pieces that a worker lacks. It is deposited after the transactions, so
/// that it cannot delay them or take their space.
#[derive(Serialize, Deserialize)]
struct Deferred {
    id: AttachmentId,
    noted_at: Timestamp,
}

fn deferred_prefix(worker: &X500Name) -> String {
    format!("depositsDeferred {worker}: ")
}

fn deferred_setting(worker: &X500Name, id: AttachmentId) -> String {
    format!("{}{id}", deferred_prefix(worker))
}

fn confirmed_setting(worker: &X500Name) -> String {
    format!("depositsConfirmed {worker}")
}

fn cursor_setting(worker: &X500Name) -> String {
    format!("depositsCursor {worker}")
}

fn missed_setting(worker: &X500Name) -> String {
    format!("depositsMissed {worker}")
}

/// Unlike [`missed_setting`], this one outlasts the repair.
fn last_missed_setting(worker: &X500Name) -> String {
    format!("depositsLastMissed {worker}")
}

fn mark_setting(worker: &X500Name) -> String {
    format!("{MARK_PREFIX}{worker}")
}

fn parse<T: DeserializeOwned>(setting: Option<&str>) -> Option<T> {
    serde_json::from_str(setting?).ok()
}

/// Returns the workers of all notaries.
pub fn all_workers(network: &NetworkSnapshot) -> BTreeSet<X500Name> {
    network.notaries().iter().flat_map(|it| network.serving_nodes(&it.identity.name)).collect()
}

/// Returns the position up to which the database knows the node's parcels on `worker`.
pub async fn known_position(
    store: &Store,
    worker: &X500Name,
) -> Result<u64, quorate_storage::Error> {
    let text = store.setting(&confirmed_setting(worker)).await?;
    Ok(parse::<Confirmed>(text.as_deref()).map_or(0, |confirmed| confirmed.end))
}

/// Returns the database's last repair mark for each current or former worker.
pub async fn stored_marks(store: &Store) -> Result<Vec<RepairMark>, quorate_storage::Error> {
    let texts = store.settings(MARK_PREFIX).await?;
    Ok(texts.iter().filter_map(|text| parse(Some(text.as_str()))).collect())
}

/// Returns whether a repair with one of `workers` is known to be needed, and has not finished.
pub async fn is_pending(
    store: &Store,
    workers: &BTreeSet<X500Name>,
) -> Result<bool, quorate_storage::Error> {
    for worker in workers {
        let has_missed = store.setting(&missed_setting(worker)).await?.is_some()
            || !store.settings(&deferred_prefix(worker)).await?.is_empty();
        let seen = parse::<Confirmed>(store.setting(&confirmed_setting(worker)).await?.as_deref());
        let mark = parse::<RepairMark>(store.setting(&mark_setting(worker)).await?.as_deref());
        let is_marked = seen
            .zip(mark)
            .is_some_and(|(seen, mark)| mark.database == seen.database && mark.workers == *workers);
        if has_missed || !is_marked {
            return Ok(!store.transactions_to_deposit(None, 1).await?.is_empty());
        }
    }
    Ok(false)
}

/// Notes durably that `workers` lack the transactions that are recorded from now on.
pub async fn note_missed<E: From<quorate_storage::Error> + From<CommitError>>(
    store: &Store,
    writer: &Writer,
    workers: &[X500Name],
) -> Result<(), E> {
    note(store, writer, workers, true).await
}

/// A repeated note is not `is_new`. Overlapping deposits would otherwise repeat each other's for ever.
async fn note<E: From<quorate_storage::Error> + From<CommitError>>(
    store: &Store,
    writer: &Writer,
    workers: &[X500Name],
    is_new: bool,
) -> Result<(), E> {
    let now = store.recording_time().await?;
    let mut unit = UnitOfWork::new();
    for worker in workers {
        let name = missed_setting(worker);
        let earlier = parse::<Missed>(store.setting(&name).await?.as_deref());
        // An outage then costs one commit per second, and not one per request.
        let is_old = |time: Timestamp| time + Duration::from_secs(1) < now;
        if earlier.as_ref().is_none_or(|it| is_old(it.last)) {
            let missed = Missed { first: earlier.map_or(now, |it| it.first), last: now };
            unit.settings.push((name, serde_json::to_string(&missed).ok()));
        }
        let name = last_missed_setting(worker);
        if is_new && parse(store.setting(&name).await?.as_deref()).is_none_or(is_old) {
            unit.settings.push((name, serde_json::to_string(&now).ok()));
        }
    }
    if !unit.settings.is_empty() {
        writer.commit(unit).await?;
    }
    Ok(())
}

/// Repeats [`note_missed`] for the workers that have missed or lost parcels during a deposit that took
/// `duration`. A repair covers only recorded transactions, so it may have overtaken that deposit.
pub(super) async fn note_missed_during(
    context: &DepositContext,
    duration: Duration,
) -> Result<(), RepairError> {
    let store = &context.store;
    let began = store.recording_time().await? - (duration + Duration::from_secs(1));
    let workers = all_workers(&context.network.borrow());
    let mut affected = Vec::new();
    for worker in workers {
        let last = store.setting(&last_missed_setting(&worker)).await?;
        if parse::<Timestamp>(last.as_deref()).is_some_and(|last| last >= began) {
            affected.push(worker);
        }
    }
    note(store, &context.writer, &affected, false).await
}

/// Runs for ever, and sets `quota_percent` to the highest use of a quota. Cancellation-safe.
pub async fn run(context: DepositContext, quota_percent: IntGauge) {
    loop {
        let workers = all_workers(&context.network.borrow());
        let mut queries = Vec::new();
        for worker in &workers {
            queries.push(context.store_with(worker, StoreParcels::default(), POLL_INTERVAL));
        }
        let receipts = join_all(queries).await;
        let percent = |it: &Receipt| (100.0 * it.used as f64 / it.quota as f64) as i64;
        quota_percent.set(receipts.iter().flatten().map(percent).max().unwrap_or(0));
        let mut pause = POLL_INTERVAL;
        for (worker, receipt) in workers.iter().zip(receipts) {
            let Ok(receipt) = receipt else { continue };
            let repairing = async {
                repair_lost(&context, worker, &receipt, &workers).await?;
                repair_missed(&context, worker, &receipt).await?;
                repair_deferred(&context, worker).await?;
                mark_repaired(&context, worker, &receipt, &workers).await
            };
            // The writer and the health check report a database outage.
            if let Err(error @ (RepairError::Query(_) | RepairError::Reserved)) = repairing.await {
                tracing::warn!(%worker, error = error_chain(&error), "cannot repair deposits");
                pause = FAILURE_PAUSE;
            }
        }
        sleep(pause).await;
    }
}

/// Deposits the whole retention period again if a worker is new, was restored or has left, or after a
/// key succession.
async fn repair_lost(
    context: &DepositContext,
    worker: &X500Name,
    receipt: &Receipt,
    workers: &BTreeSet<X500Name>,
) -> Result<(), RepairError> {
    let DepositContext { store, writer, .. } = context;
    let name = confirmed_setting(worker);
    let current = Confirmed {
        database: receipt.database,
        end: receipt.end,
        workers: workers.clone(),
        signing_key: context.signing_key.clone(),
    };
    let mut unit = UnitOfWork::setting(name.clone(), serde_json::to_string(&current).ok());
    let unfinished = parse::<Cursor>(store.setting(&cursor_setting(worker)).await?.as_deref());
    match (parse::<Confirmed>(store.setting(&name).await?.as_deref()), unfinished) {
        (Some(last), None) if last == current => return Ok(()),
        (Some(last), None) if last.is_intact_in(&current) => {}
        (last, unfinished) => {
            if last.as_ref().is_some_and(|it| it.signing_key != current.signing_key) {
                // The mark must be deposited again too.
                unit.settings.push((mark_setting(worker), None));
            }
            let has_run = last.is_some() || unfinished.is_some();
            let resumed = unfinished.filter(|it| it.reached.is_intact_in(&current));
            if has_run && resumed.is_none() {
                // Flows may be about to record transactions whose deposits are lost too.
                note_missed::<RepairError>(store, writer, std::slice::from_ref(worker)).await?;
                // The outdated mark shows the unfinished repair to a recovery without a backup.
                let mark = store.setting(&mark_setting(worker)).await?;
                if let Some(mark) = parse::<RepairMark>(mark.as_deref())
                    && mark.database != receipt.database
                {
                    deposit_mark(context, worker, mark).await?;
                }
            }
            let cursor = Cursor { reached: current, after: resumed.and_then(|it| it.after) };
            if has_run {
                cursor.save(writer, worker).await?;
            }
            deposit_since(context, worker, *receipt, Timestamp::EPOCH, Some(cursor)).await?;
            unit.settings.push((cursor_setting(worker), None));
        }
    }
    writer.commit(unit).await?;
    Ok(())
}

/// Deposits what a worker has missed, once it has stopped missing parcels.
async fn repair_missed(
    context: &DepositContext,
    worker: &X500Name,
    receipt: &Receipt,
) -> Result<(), RepairError> {
    let store = &context.store;
    let name = missed_setting(worker);
    let before = store.setting(&name).await?;
    let Some(missed) = parse::<Missed>(before.as_deref()) else {
        return Ok(());
    };
    let started = store.recording_time().await?;
    if started < missed.last + RECORDING_DELAY {
        return Ok(());
    }
    deposit_since(context, worker, *receipt, missed.first - RECORDING_DELAY, None).await?;
    // Keep what the worker has missed during this repair.
    let after = store.setting(&name).await?;
    let rest = parse::<Missed>(after.as_deref()).filter(|_| after != before);
    let rest = rest.and_then(|it| serde_json::to_string(&Missed { first: started, ..it }).ok());
    let mut unit = UnitOfWork::setting(name.clone(), rest);
    unit.expected_settings.push((name, after));
    context.writer.commit(unit).await?;
    Ok(())
}

/// Deposits each [`Deferred`] attachment that fits as a whole. Fails if any does not.
async fn repair_deferred(context: &DepositContext, worker: &X500Name) -> Result<(), RepairError> {
    let store = &context.store;
    loop {
        let texts = store.settings(&deferred_prefix(worker)).await?;
        let page = Vec::from_iter(texts.iter().filter_map(|text| parse(Some(text.as_str()))));
        if page.is_empty() {
            return Ok(());
        }
        let mut receipt =
            context.store_with(worker, StoreParcels::default(), QUERY_TIMEOUT).await?;
        let retention = Duration::from_secs(receipt.retention_seconds);
        let expired_before = store.recording_time().await? - retention;
        let mut has_skipped = false;
        for Deferred { id, noted_at } in page {
            if noted_at >= expired_before
                && let Some(attachment) = store.attachment(&id).await?
            {
                // A part of an attachment would only waste the quota.
                if check_space(&receipt, attachment_cost(attachment.handle.size)).is_err() {
                    has_skipped = true;
                    continue;
                }
                let mut packer = Packer::default();
                deposit_pieces(context, worker, attachment.handle, &mut packer, &mut receipt)
                    .await?;
            }
            context.writer.commit(UnitOfWork::setting(deferred_setting(worker, id), None)).await?;
        }
        if has_skipped {
            return Err(RepairError::Reserved);
        }
    }
}

/// Replaces a worker's outdated repair mark, unless it has yet to get what it has missed.
async fn mark_repaired(
    context: &DepositContext,
    worker: &X500Name,
    receipt: &Receipt,
    workers: &BTreeSet<X500Name>,
) -> Result<(), RepairError> {
    let store = &context.store;
    let name = mark_setting(worker);
    let last = parse::<RepairMark>(store.setting(&name).await?.as_deref());
    if last.is_some_and(|it| it.database == receipt.database && it.workers == *workers)
        || store.setting(&missed_setting(worker)).await?.is_some()
    {
        return Ok(());
    }
    let mark = RepairMark {
        worker: worker.clone(),
        database: receipt.database,
        workers: workers.clone(),
        made_at: store.recording_time().await?,
    };
    let text = serde_json::to_string(&mark).ok();
    deposit_mark(context, worker, mark).await?;
    context.writer.commit(UnitOfWork::setting(name, text)).await?;
    Ok(())
}

async fn deposit_mark(
    context: &DepositContext,
    worker: &X500Name,
    mark: RepairMark,
) -> Result<(), RepairError> {
    let mut packer = Packer::default();
    packer.add_item(&Item::Repaired(mark));
    context.store_with(worker, context.seal(&packer.0), QUERY_TIMEOUT).await?;
    Ok(())
}

/// Deposits the transactions that were recorded at or after `since`, with their small attachments.
async fn deposit_since(
    context: &DepositContext,
    worker: &X500Name,
    mut receipt: Receipt,
    since: Timestamp,
    mut cursor: Option<Cursor>,
) -> Result<(), RepairError> {
    check_space(&receipt, 0)?;
    let store = &context.store;
    let retention = Duration::from_secs(receipt.retention_seconds);
    let since = since.max(store.recording_time().await? - retention);
    let mut packer = Packer::default();
    let mut attachments = BTreeSet::new();
    let mut transactions = 0_u64;
    let mut after = cursor.as_ref().and_then(|it| it.after);
    loop {
        let mut page = store.transactions_to_deposit(after, PAGE_SIZE).await?;
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        // A submitter may have repeated its deposit long after it recorded the transaction.
        page.retain(|it| it.recorded_at >= since || it.is_in_flight);
        let ids = Vec::from_iter(page.iter().map(|it| it.id));
        let tags = store.client_tags(&ids).await?;
        let mut deliveries = store.deliveries_of(&ids).await?;
        let mut recipients = store.recipients_of(&ids).await?;
        let mut batch = BTreeMap::new();
        for (index, ListedTransaction { id, states, .. }) in page.into_iter().enumerate() {
            if index.is_multiple_of(BATCH_SIZE) {
                batch = store.transactions(&ids[index..ids.len().min(index + BATCH_SIZE)]).await?;
            }
            let Some(stored) = batch.remove(&id) else { continue };
            let mut has_new_attachment = false;
            for id in stored.transaction.wire().attachments() {
                if remember(&mut attachments, *id)
                    && let Some(attachment) = store.attachment(id).await?
                {
                    has_new_attachment = true;
                    let handle = attachment.handle;
                    if handle.size > PIECE_BYTES as u64 {
                        let deferred =
                            Deferred { id: *id, noted_at: store.recording_time().await? };
                        let text = serde_json::to_string(&deferred).ok();
                        let unit = UnitOfWork::setting(deferred_setting(worker, *id), text);
                        context.writer.commit(unit).await?;
                    } else {
                        deposit_pieces(context, worker, handle, &mut packer, &mut receipt).await?;
                    }
                }
            }
            let deposit = Deposit {
                client_tag: tags.get(&id).copied(),
                deliveries: deliveries.remove(&id).unwrap_or_default(),
                recipients: recipients.remove(&id).unwrap_or_default(),
                ..Deposit::new(&stored.transaction, states)
            };
            packer.add_item(&Item::Transaction(deposit));
            transactions += 1;
            if has_new_attachment || packer.0.len() >= MAX_PARCELS {
                flush(context, worker, &mut packer, &mut receipt).await?;
                if let Some(cursor) = &mut cursor {
                    // A receipt's position excludes its own parcels.
                    cursor.reached.end = cursor.reached.end.max(receipt.end.saturating_add(1));
                    cursor.after = Some(id);
                    cursor.save(&context.writer, worker).await?;
                }
            }
        }
    }
    flush(context, worker, &mut packer, &mut receipt).await?;
    if transactions > 0 {
        tracing::info!(%worker, transactions, "deposited transactions again");
    }
    Ok(())
}

async fn deposit_pieces(
    context: &DepositContext,
    worker: &X500Name,
    handle: AttachmentHandle,
    packer: &mut Packer,
    receipt: &mut Receipt,
) -> Result<(), RepairError> {
    for range in pieces(handle.size) {
        packer.add_item(&Item::read_piece(&context.store, handle, range).await?);
        flush(context, worker, packer, receipt).await?;
    }
    Ok(())
}

async fn flush(
    context: &DepositContext,
    worker: &X500Name,
    packer: &mut Packer,
    receipt: &mut Receipt,
) -> Result<(), RepairError> {
    for group in std::mem::take(packer).0.chunks(MAX_PARCELS) {
        let request = context.seal(group);
        let bytes = request.0.iter().map(|parcel| parcel.len() as u64).sum();
        check_space(receipt, bytes)?;
        *receipt = context.store_with(worker, request, QUERY_TIMEOUT).await?;
        // A receipt excludes its own parcels.
        receipt.used = receipt.used.saturating_add(bytes);
    }
    Ok(())
}

/// A repair may duplicate what the worker still has, and continues whenever parcels expire. It
/// leaves an eighth of the quota to the peers, who could otherwise never pay this node again.
fn check_space(receipt: &Receipt, bytes: u64) -> Result<(), RepairError> {
    if receipt.unreserved_bytes() <= receipt.quota / PEER_HEADROOM_DIVISOR + bytes {
        return Err(RepairError::Reserved);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_stops_before_peers_are_rejected() {
        let continues = |used, bytes| {
            let database = ([0; 16], 0);
            let receipt = Receipt { database, end: used, retention_seconds: 1, used, quota: 800 };
            check_space(&receipt, bytes).is_ok()
        };
        assert!(continues(599, 0) && continues(400, 199));
        assert!(!continues(600, 0) && !continues(400, 200));
    }
}
