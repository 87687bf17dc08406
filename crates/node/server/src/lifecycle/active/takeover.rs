//! Restores the unfinished flows of adopted partitions.
//!
//! Up to [`MAX_REPLAYED_FLOWS`] flows are replayed before the partitions serve requests. If there
//! are more, the driver first gets only a list of them, so that the outage stays short. A
//! background task then restores their headers, and each flow is replayed when it receives a
//! message or its timer fires.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{Checkpoint, FlowId, PartitionSet, StoredHeader};
use quorate_node_flow_runner::driver::DriverHandle;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Error, MAX_ROWS, Store};
use tokio::time::Instant;

use crate::error::NodeError;

/// The maximum number of flows that are replayed during an adoption. Replaying so few is quick, and
/// shows at once whether the installed applications can run them.
const MAX_REPLAYED_FLOWS: u32 = 100;

/// The number of headers that are read and restored at a time. New work waits for at most one page.
const HEADERS_PER_PAGE: usize = 500;

/// The delay before the background task repeats a failed database read.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Makes the unfinished flows of `set` known to the driver, and returns their number. The messages
/// of `set` may be delivered afterwards.
pub(crate) async fn take_over_flows(
    store: &Store,
    flows: &DriverHandle,
    set: PartitionSet,
) -> Result<usize, Error> {
    let mut ids: Vec<FlowId> = Vec::new();
    loop {
        let after = ids.last().copied();
        let page = store.unfinished_flow_origins(set, after).await?;
        let is_last = page.len() < MAX_ROWS as usize;
        if ids.is_empty() && page.len() <= MAX_REPLAYED_FLOWS as usize {
            if !page.is_empty() {
                replay_all(store, flows, set).await?;
            }
            return Ok(page.len());
        }
        ids.extend(page.iter().map(|(flow, ..)| *flow));
        flows.expect_flows(page).await;
        if is_last {
            break;
        }
    }
    let count = ids.len();
    let tasks = flows.tasks();
    let store = store.clone();
    let flows = flows.clone();
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("restore flows", async move {
        if let Some(Err(error)) = shutdown.run(restore_headers(&store, &flows, &ids)).await {
            shutdown.root().fail(Arc::new(NodeError::Store(error)));
        }
    });
    Ok(count)
}

/// Replays every unfinished flow of `set`, one page at a time.
async fn replay_all(store: &Store, flows: &DriverHandle, set: PartitionSet) -> Result<(), Error> {
    let mut after = None;
    loop {
        let page = store.unfinished_flows(set, after, MAX_REPLAYED_FLOWS);
        let page = page.await?;
        after = page.next;
        replay(flows, page.flows).await;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Restores flows with their journals. A flow whose rows are unreadable waits for an operator.
async fn replay(flows: &DriverHandle, checkpoints: Vec<Checkpoint>) {
    for checkpoint in &checkpoints {
        if let Some(damage) = &checkpoint.damage {
            tracing::error!(
                flow = %checkpoint.flow,
                damage,
                "cannot read a flow's database rows; repair the rows and retry the flow, or kill it"
            );
        }
    }
    flows.restore(checkpoints).await;
}

/// Restores the flows `ids` from their headers. A flow cannot run until it is restored, so its
/// header cannot change after it has been read.
async fn restore_headers(store: &Store, flows: &DriverHandle, ids: &[FlowId]) -> Result<(), Error> {
    let started = Instant::now();
    for page in ids.chunks(HEADERS_PER_PAGE) {
        let mut headers = Vec::new();
        let mut without_header = BTreeSet::from_iter(page.iter().copied());
        for (checkpoint, bytes) in read_with_retries(|| store.flow_headers(page)).await? {
            if let Some(header) = StoredHeader::decode(checkpoint, bytes as usize) {
                without_header.remove(&header.flow());
                headers.push(header);
            }
        }
        // A flow without a usable header is replayed now, which also reports damaged rows.
        let mut missing = Vec::new();
        for flow in without_header {
            match read_with_retries(|| store.checkpoint(flow)).await? {
                Some(checkpoint) => replay(flows, vec![checkpoint]).await,
                None => missing.push(flow),
            }
        }
        flows.restore_headers(headers, missing).await;
    }
    let flows = ids.len();
    let millis = started.elapsed().as_millis() as u64;
    tracing::info!(flows, millis, "restored the flows of adopted partitions");
    Ok(())
}

/// Repeats `read` while the database is unavailable. It needs no timeout, because an instance that
/// cannot renew its lease stops this task.
async fn read_with_retries<T, F>(read: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    loop {
        match read().await {
            Err(error) if error.is_transient() => {
                tracing::warn!(error = error_chain(&error), "cannot read flows, retrying");
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
