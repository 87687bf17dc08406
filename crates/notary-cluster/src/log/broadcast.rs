//! Submits records over one open Broadcast stream per orderer.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Status;
use quorate_notary::cluster::{LogError, MAX_RECORD_BYTES};
use quorate_orderer_admin::deliver_client::{DeliverError, NONCE_BYTES};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::chain::record_envelope;
use super::orderer::{Channel, Connection, ORDERER_TIMEOUT, Orderer, RECONNECT_DELAY, TaskScope};

/// The maximum total size of the envelopes that wait for one orderer's response, in bytes. Every
/// envelope contains a certificate, so this also limits their number.
const MAX_PENDING_BYTES: usize = 4 * MAX_RECORD_BYTES;

/// The maximum size of a Broadcast response, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Chooses an orderer for each record. Dropping it closes the streams.
pub(super) struct Broadcaster {
    channel: Arc<Channel>,
    /// One queue for each of the channel's orderers, in the same order.
    queues: Vec<Queue>,
    /// The index of the orderer that received the latest record.
    latest: AtomicUsize,
    _scope: TaskScope,
}

struct Queue {
    submissions: mpsc::UnboundedSender<(RawEnvelope, Reply)>,
    /// Limits the queue to [`MAX_PENDING_BYTES`].
    budget: Arc<Semaphore>,
}

/// Receives the outcome of one submission. It is dropped if the stream fails first.
struct Reply {
    outcome: oneshot::Sender<Result<(), DeliverError>>,
    _budget: OwnedSemaphorePermit,
}

type Submissions = mpsc::UnboundedReceiver<(RawEnvelope, Reply)>;

impl Broadcaster {
    pub(super) fn start(channel: &Arc<Channel>) -> Self {
        let scope = TaskScope(channel.tasks.child("notary broadcast"));
        let mut queues = Vec::new();
        for orderer in &channel.orderers {
            let (submissions, receiver) = mpsc::unbounded_channel();
            let task = keep_connected(channel.clone(), orderer.clone(), receiver);
            scope.spawn(&orderer.address, task);
            queues.push(Queue { submissions, budget: Arc::new(Semaphore::new(MAX_PENDING_BYTES)) });
        }
        Self { channel: channel.clone(), queues, latest: AtomicUsize::new(0), _scope: scope }
    }

    /// Submits `record` to the best orderer, and to the next one whenever that fails. If the future
    /// is dropped, the record may still be ordered.
    pub(super) async fn submit(&self, record: Vec<u8>, is_retry: bool) -> Result<(), LogError> {
        let channel = &self.channel;
        // If no orderer delivers blocks, the worker would never apply the record. Return the cause,
        // so that the worker's status shows it.
        let readable = channel.deliver_problem().map(LogError::Unavailable).map_or(Ok(()), Err);
        // Submit anyway if the channel may have lost blocks. The record then names a block that the
        // channel lacks, which halts the workers that follow the shorter channel.
        let is_behind = channel.orderers.iter().any(|it| it.health().is_behind);
        if !is_behind {
            readable.clone()?;
        }
        let nonce: [u8; NONCE_BYTES] = channel.entropy.bytes();
        let now = channel.clock.now_seconds();
        let envelope = record_envelope(record, &channel.name, &*channel.signer, &nonce, now)
            .map_err(|error| LogError::Unavailable(error.to_string()))?;
        let latest = self.latest.load(Ordering::Relaxed);
        let mut problems = Vec::new();
        for index in preference(&channel.orderers, latest, is_retry) {
            match self.submit_to(index, envelope.clone()).await {
                None => return readable,
                Some(problem) => problems.push(problem),
            }
        }
        Err(LogError::Unavailable(problems.join("; ")))
    }

    /// Submits an envelope to one orderer. Describes the problem unless the orderer accepts it.
    async fn submit_to(&self, index: usize, envelope: RawEnvelope) -> Option<String> {
        let orderer = &self.channel.orderers[index];
        let queue = &self.queues[index];
        let connection_problem = || orderer.health().broadcast_problem.clone();
        if let Some(problem) = connection_problem() {
            return Some(problem);
        }
        let address = &orderer.address;
        let size = u32::try_from(envelope.size()).unwrap_or(u32::MAX);
        let Ok(budget) = queue.budget.clone().try_acquire_many_owned(size) else {
            return Some(format!(
                "the orderer {address} is not responding: the limit of {MAX_PENDING_BYTES} \
                 pending bytes is reached"
            ));
        };
        self.latest.store(index, Ordering::Relaxed);
        let (outcome, response) = oneshot::channel();
        let reply = Reply { outcome, _budget: budget };
        // After shutdown this drops the reply, which is reported below.
        let _ = queue.submissions.send((envelope, reply));
        match response.await {
            Ok(outcome) => outcome.err().map(|error| error.to_string()),
            Err(_) => connection_problem().or_else(|| Some(orderer.call_failed(None).to_string())),
        }
    }
}

/// Returns the indexes of the orderers in the order in which to try them.
///
/// An orderer that has delivered the newest block is alive and in contact with the leader. On a
/// tie, the previously used orderer (`latest`) comes first. A retry puts that orderer last.
fn preference(orderers: &[Arc<Orderer>], latest: usize, is_retry: bool) -> Vec<usize> {
    let mut indexes: Vec<usize> = (latest..orderers.len()).chain(0..latest).collect();
    indexes.sort_by_cached_key(|&index| {
        let health = orderers[index].health();
        let is_excluded = is_retry && index == latest;
        (is_excluded, health.is_suspect(), Reverse(health.delivered))
    });
    indexes
}

/// Keeps a Broadcast stream to `orderer` open, and forwards `submissions` to it.
async fn keep_connected(
    channel: Arc<Channel>,
    orderer: Arc<Orderer>,
    mut submissions: Submissions,
) {
    loop {
        let mut pending = VecDeque::new();
        let error = match channel.connect(&orderer).await {
            Ok(connection) => loop {
                orderer.health().broadcast_problem = None;
                let result =
                    run_stream(&connection, &orderer, &mut submissions, &mut pending).await;
                {
                    let mut health = orderer.health();
                    health.failed_at = Some(Instant::now());
                    health.waiting_since = None;
                }
                match result {
                    Ok(()) => pending.clear(),
                    Err(error) => break error,
                }
            },
            Err(error) => error,
        };
        tracing::debug!("cannot submit notary records: {error}");
        // Store the problem before the replies are dropped, because their receivers read it.
        orderer.health().broadcast_problem = Some(error.to_string());
        drop(pending);
        while submissions.try_recv().is_ok() {}
        sleep(RECONNECT_DELAY).await;
    }
}

/// Runs one Broadcast call. Returns `Ok` when the orderer rejects an envelope, which ends the call
/// but leaves the connection usable.
async fn run_stream(
    connection: &Connection,
    orderer: &Orderer,
    submissions: &mut Submissions,
    pending: &mut VecDeque<(Instant, Reply)>,
) -> Result<(), DeliverError> {
    let (envelopes, requests) = futures::channel::mpsc::unbounded();
    let mut client = connection.client.grpc_client(MAX_RESPONSE_BYTES);
    // Fabric sends the response headers only with its first response, so envelopes must be sent
    // before the call is established.
    let call = async move { client.broadcast(requests).await };
    let mut responses = stream::once(call).try_flatten().boxed();
    loop {
        let waiting_since = pending.front().map(|(sent_at, _)| *sent_at);
        orderer.health().waiting_since = waiting_since;
        let deadline = waiting_since.unwrap_or_else(Instant::now) + ORDERER_TIMEOUT;
        tokio::select! {
            biased;
            response = responses.next() => {
                let response = match response {
                    Some(Ok(response)) => response,
                    end => return Err(orderer.call_failed(end.and_then(Result::err))),
                };
                let Some((_, reply)) = pending.pop_front() else {
                    let status = tonic::Status::internal("received a response without a request");
                    return Err(orderer.call_failed(Some(status)));
                };
                if response.status() != Status::Success {
                    let _ = reply.outcome.send(Err(DeliverError::BroadcastRejected {
                        address: orderer.address.clone(),
                        status: response.status().as_str_name(),
                        info: response.info,
                    }));
                    return Ok(());
                }
                let _ = reply.outcome.send(Ok(()));
            }
            () = sleep_until(deadline), if waiting_since.is_some() => {
                return Err(DeliverError::Timeout {
                    address: orderer.address.clone(),
                    timeout: GoDuration::from(ORDERER_TIMEOUT).to_string(),
                });
            }
            Some((envelope, reply)) = submissions.recv() => {
                // The worker has already resent a record for which it no longer waits.
                if !reply.outcome.is_closed() {
                    // If the call has ended, `responses` reports the reason.
                    let _ = envelopes.unbounded_send(envelope);
                    pending.push_back((Instant::now(), reply));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn orderers(delivered: [u64; 3]) -> [Arc<Orderer>; 3] {
        delivered.map(|delivered| {
            let orderer = Orderer::new("orderer:7050");
            orderer.health().delivered = delivered;
            Arc::new(orderer)
        })
    }

    #[test]
    fn orderer_with_the_newest_block_is_preferred() {
        assert_eq!(preference(&orderers([9, 9, 9]), 1, false), [1, 2, 0]);
        assert_eq!(preference(&orderers([9, 8, 0]), 2, false), [0, 1, 2]);
    }

    #[test]
    fn retry_chooses_another_orderer() {
        assert_eq!(preference(&orderers([9, 9, 9]), 1, true), [2, 0, 1]);
        assert_eq!(preference(&orderers([9, 0, 0]), 0, true), [1, 2, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_orderer_is_avoided() {
        let orderers = orderers([9, 9, 8]);
        orderers[0].health().waiting_since = Some(Instant::now());
        assert_eq!(preference(&orderers, 0, false), [0, 1, 2]);
        sleep(Duration::from_millis(500)).await;
        assert_eq!(preference(&orderers, 0, false), [1, 2, 0]);
        assert_eq!(preference(&orderers, 1, true), [2, 0, 1]);
    }
}
