//! The Deliver service, which streams a channel's blocks to authorised clients.
//!
//! A client requests a range of blocks and receives them in order, including new blocks as they are
//! written. The request ends when the range is complete, the client loses read access, or the
//! channel loses its leader. The checks run in the same order as in Fabric, because clients can see
//! which check failed.
//!
//! Blocks are sent as the encoded bytes from the ledger. A stream holds at most one block and reads
//! the next only after the connection has accepted it, so a slow client delays only itself. A
//! client that waits for a new block uses memory only for its request.
//!
//! Start reading at [`DeliverService`].

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod request;
mod seek;
mod session;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use prost::Message as _;
use quorate_blockstore::{BlockStore, StoreError, StoredBlock};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Status;
use quorate_orderer_admin::grpc::DeliverResponse;
use quorate_runtime::Clock;
use quorate_runtime::metrics::IntCounter;
use quorate_runtime::tasks;
use tokio::sync::watch;

use crate::metrics::Deliver as DeliverMetrics;
use crate::transport::grpc::{Caller, Deliver, Requests, Responses};
use request::DeliverRequest;
use session::AccessSession;

/// The log target, named after the corresponding Fabric logger.
const LOG_TARGET: &str = "common.deliver";

/// The view of a channel that the Deliver service needs.
pub trait Channel: Send + Sync {
    /// Returns the current channel configuration. A new configuration must take effect before its
    /// config block is appended to the store, so that a client whose access the block revokes never
    /// receives that block.
    fn config(&self) -> Arc<ChannelConfig>;

    /// Returns the channel's block store.
    fn store(&self) -> &BlockStore;

    /// Returns a watch that is `true` while the channel's ledger may be stale, because a cluster of
    /// more than two consenters has no leader.
    ///
    /// The watch is closed when this orderer stops serving the channel, before any other task
    /// writes to the ledger. From then on, [`Channel::config`] is no longer current.
    fn outage(&self) -> watch::Receiver<bool>;

    /// Returns `true` if the channel serves only other orderers that replicate it, that is,
    /// `BEST_EFFORT` Deliver requests from members of its orderer organisations. All other requests
    /// get `NOT_FOUND`.
    fn is_orderers_only(&self) -> bool {
        false
    }
}

/// Looks up the channels that the Deliver service can serve.
pub trait Channels: Send + Sync + 'static {
    /// Returns the channel with the given ID.
    ///
    /// # Errors
    /// Returns the status to send to the client: `NOT_FOUND` if this orderer does not serve the
    /// channel, or `SERVICE_UNAVAILABLE` if it should serve the channel but currently cannot.
    fn channel(&self, id: &str) -> Result<Arc<dyn Channel>, Status>;
}

/// Settings of the Deliver service.
#[derive(Debug, Clone)]
pub struct DeliverOptions {
    /// `General.Authentication.TimeWindow`: the maximum difference between a request's timestamp
    /// and the orderer's clock.
    pub time_window: Duration,
    /// `General.Authentication.NoExpirationChecks`: whether expired identities are accepted.
    pub no_expiration_checks: bool,
    /// `General.TLS.ClientAuthRequired`: whether a request must contain the hash of its
    /// connection's TLS client certificate.
    pub tls_binding: bool,
}

/// The implementation of the Deliver service. Cheap to clone.
#[derive(Clone)]
pub struct DeliverService {
    inner: Arc<Inner>,
}

struct Inner {
    channels: Arc<dyn Channels>,
    options: DeliverOptions,
    clock: Clock,
    metrics: DeliverMetrics,
}

impl DeliverService {
    /// Creates a Deliver service that serves blocks from `channels`.
    pub fn new(
        channels: Arc<dyn Channels>,
        options: DeliverOptions,
        clock: Clock,
        metrics: &DeliverMetrics,
    ) -> Self {
        let metrics = metrics.clone();
        let inner = Arc::new(Inner { channels, options, clock, metrics });
        Self { inner }
    }
}

impl Deliver for DeliverService {
    fn deliver(&self, caller: Caller, requests: Requests) -> Responses<DeliverResponse> {
        self.inner.metrics.streams_opened.inc();
        let stream = DeliverStream {
            service: self.inner.clone(),
            caller,
            requests,
            active: None,
            finished: false,
        };
        futures::stream::unfold(stream, DeliverStream::next_response).boxed()
    }
}

/// The state of one Deliver call. Each request on the call yields zero or more blocks followed by a
/// status.
struct DeliverStream {
    service: Arc<Inner>,
    caller: Caller,
    requests: Requests,
    active: Option<ActiveRequest>,
    finished: bool,
}

impl Drop for DeliverStream {
    fn drop(&mut self) {
        self.service.metrics.streams_closed.inc();
    }
}

impl DeliverStream {
    /// Produces the next response of the call. Dropping the future terminates the call.
    async fn next_response(mut self) -> Option<(Result<DeliverResponse, tonic::Status>, Self)> {
        if self.finished {
            return None;
        }
        let status = loop {
            if let Some(mut active) = self.active.take() {
                match active.next_block(&self.service, &self.caller).await {
                    Ok(block) => {
                        let response = DeliverResponse::Block(active.content(&block));
                        self.active = Some(active);
                        return Some((Ok(response), self));
                    }
                    Err(status) => {
                        active.request_metrics.is_success = status == Status::Success;
                        break status;
                    }
                }
            }
            let envelope = match self.requests.next().await? {
                Ok(envelope) => envelope,
                Err(status) => {
                    // The transport has already logged an oversized request.
                    if status.code() != tonic::Code::ResourceExhausted {
                        tracing::warn!(target: LOG_TARGET,
                            "Error reading from {}: {status}", self.caller.address);
                    }
                    self.finished = true;
                    return Some((Err(status), self));
                }
            };
            match self.service.start_request(&self.caller, &envelope) {
                Ok(active) => self.active = Some(active),
                Err(status) => break status,
            }
        };
        // Like Fabric, close the stream after any status other than `SUCCESS`.
        self.finished = status != Status::Success;
        Some((Ok(DeliverResponse::Status(status)), self))
    }
}

impl Inner {
    /// Validates and authorises a Deliver request before its first block is sent, and returns the
    /// request's streaming state or the rejection status.
    fn start_request(
        &self,
        caller: &Caller,
        envelope: &RawEnvelope,
    ) -> Result<ActiveRequest, Status> {
        let from = caller.address;
        let now = self.clock.now_micros();
        let request = DeliverRequest::parse(envelope).and_then(|request| {
            request.check_time(now, self.options.time_window)?;
            if self.options.tls_binding {
                request.check_tls_binding(caller.certificate.as_deref())?;
            }
            Ok(request)
        });
        let request = request.map_err(|error| {
            tracing::warn!(target: LOG_TARGET,
                "Rejecting deliver for {from} due to envelope validation error: {error}");
            Status::BadRequest
        })?;
        let id = request.channel_id().to_owned();
        let found = self.channels.channel(&id).and_then(|channel| {
            let is_visible =
                !channel.is_orderers_only() || self.is_orderer_request(&*channel, &request, now);
            is_visible.then_some(channel).ok_or(Status::NotFound)
        });
        let channel = found.inspect_err(|status| {
            // Log at debug level, because clients retry repeatedly while they wait for a channel to
            // be created.
            tracing::debug!(target: LOG_TARGET,
                "Rejecting deliver for {from} because channel {id} not found: {}",
                status.as_str_name());
        })?;
        self.admit(caller, id, channel, &request, now)
    }

    /// Returns `true` if a Deliver request is a `BEST_EFFORT` request from an authorised orderer.
    /// See [`Channel::is_orderers_only`].
    fn is_orderer_request(
        &self,
        channel: &dyn Channel,
        request: &DeliverRequest,
        now: i64,
    ) -> bool {
        let config = channel.config();
        let mut session = self.session(channel, request);
        request.seek_info().is_ok_and(|seek| seek::is_best_effort(&seek))
            && session.evaluate(&config, now).is_ok()
    }

    fn session(&self, channel: &dyn Channel, request: &DeliverRequest) -> AccessSession {
        AccessSession::new(
            request.signed.clone(),
            !self.options.no_expiration_checks,
            channel.is_orderers_only(),
        )
    }

    fn admit(
        &self,
        caller: &Caller,
        id: String,
        channel: Arc<dyn Channel>,
        request: &DeliverRequest,
        now: i64,
    ) -> Result<ActiveRequest, Status> {
        // An early return drops this, which counts the request as failed.
        let request_metrics = RequestMetrics::new(&self.metrics, &id);
        let from = caller.address;
        let seek = request.seek_info().map_err(|error| {
            tracing::warn!(target: LOG_TARGET,
                "[channel: {id}] Received a signed deliver request from {from} with malformed \
                 seekInfo payload: {error}");
            Status::BadRequest
        })?;
        let outage = channel.outage();
        let best_effort = seek::is_best_effort(&seek);
        if !best_effort && is_unavailable(&outage) {
            tracing::warn!(target: LOG_TARGET,
                "[channel: {id}] Rejecting deliver request for {from} because of consenter error");
            return Err(Status::ServiceUnavailable);
        }
        let config = channel.config();
        let mut session = self.session(&*channel, request);
        session.evaluate(&config, now).map_err(|error| {
            tracing::warn!(target: LOG_TARGET,
                "[channel: {id}] Client {from} is not authorized: {error}");
            Status::Forbidden
        })?;
        let (Some(start), Some(stop)) = (&seek.start, &seek.stop) else {
            tracing::warn!(target: LOG_TARGET,
                "[channel: {id}] Received seekInfo message from {from} with missing start or stop");
            return Err(Status::BadRequest);
        };
        let oldest = channel.store().first_block();
        let height = channel.store().height();
        let (first, last) = seek::resolve(start, stop, oldest, height).map_err(|error| {
            if error.status != Status::NotFound {
                tracing::warn!(target: LOG_TARGET,
                    "[channel: {id}] Received invalid seekInfo message from {from}: {}",
                    error.reason);
            }
            error.status
        })?;
        Ok(ActiveRequest {
            height: channel.store().watch_height(),
            channel,
            id,
            next: Some(first),
            last,
            omits_data: seek::omits_data(&seek),
            fail_if_not_ready: seek::fails_if_not_ready(&seek),
            session,
            outage,
            best_effort,
            request_metrics,
        })
    }
}

/// A Deliver request whose blocks are being streamed.
struct ActiveRequest {
    channel: Arc<dyn Channel>,
    id: String,
    height: watch::Receiver<BlockNumber>,
    /// The number of the next block to send, or `None` after the last block was sent.
    next: Option<BlockNumber>,
    /// The number of the last block to send. If it is never reached, the request never completes.
    last: BlockNumber,
    /// Whether to fail the request instead of waiting when the next block does not exist yet.
    fail_if_not_ready: bool,
    /// Whether the requested content type is `HEADER_WITH_SIG`.
    omits_data: bool,
    session: AccessSession,
    outage: watch::Receiver<bool>,
    /// Whether the client accepts blocks even while the channel has no leader.
    best_effort: bool,
    request_metrics: RequestMetrics,
}

impl ActiveRequest {
    /// Returns the requested parts of a block. A config block is always sent whole, because the
    /// client needs it to verify the signatures of later blocks.
    fn content(&self, stored: &StoredBlock) -> Bytes {
        if self.omits_data {
            let mut block = stored.block();
            if !quorate_fabric::block::is_config(&block) {
                block.data = None;
                return block.encode_to_vec().into();
            }
        }
        stored.encoded().clone()
    }

    /// Returns the next block, or the final status of the request as the error value.
    /// Cancellation-safe.
    async fn next_block(
        &mut self,
        service: &Inner,
        caller: &Caller,
    ) -> Result<Arc<StoredBlock>, Status> {
        let Some(number) = self.next else {
            return Err(Status::Success);
        };
        self.wait_for_block(number, caller).await?;
        let block = self.read_block(number, caller).await?;
        let id = &self.id;
        let from = caller.address;
        // Check after reading the block: if this orderer's role in the channel has changed, the
        // block may have been written under a configuration that this stream cannot see.
        if self.outage.has_changed().is_err() {
            return Err(log_abort(id, from));
        }
        self.session.evaluate(&self.channel.config(), service.clock.now_micros()).map_err(
            |error| {
                tracing::warn!(target: LOG_TARGET,
                    "[channel: {id}] Client authorization revoked for deliver request from {from}: \
                     {error}");
                Status::Forbidden
            },
        )?;
        self.next = number.checked_next().filter(|_| number != self.last);
        self.request_metrics.sent.inc();
        tracing::debug!(target: LOG_TARGET,
            "[channel: {id}] Delivering block [{number}] for {from}");
        Ok(block)
    }

    /// Waits until block `number` is in the ledger.
    async fn wait_for_block(&mut self, number: BlockNumber, caller: &Caller) -> Result<(), Status> {
        let from = caller.address;
        let id = &self.id;
        if self.fail_if_not_ready && number >= self.channel.store().height() {
            return Err(Status::NotFound);
        }
        let best_effort = self.best_effort;
        // This also completes when the watch is closed, which means that this orderer no longer
        // serves the channel.
        let ends_request = |in_outage: &bool| *in_outage && !best_effort;
        let outage = async { drop(self.outage.wait_for(ends_request).await) };
        tokio::select! {
            biased;
            () = outage => Err(log_abort(id, from)),
            height = self.height.wait_for(|height| *height > number) => match height {
                Ok(_) => Ok(()),
                Err(_) => {
                    tracing::debug!(target: LOG_TARGET,
                        "[channel: {id}] Aborting deliver for request from {from}: the channel was \
                         removed");
                    Err(Status::ServiceUnavailable)
                }
            },
        }
    }

    async fn read_block(
        &self,
        number: BlockNumber,
        caller: &Caller,
    ) -> Result<Arc<StoredBlock>, Status> {
        let store = self.channel.store();
        if let Some(block) = store.read_recent(number) {
            return Ok(block);
        }
        let from_disk = store.clone();
        let result =
            tasks::blocking("read a block to deliver", move || from_disk.read(number)).await;
        let reason = match result {
            Ok(Ok(Some(block))) => return Ok(block),
            Ok(Ok(None)) => "the block is missing".to_owned(),
            // An operator pruned the requested block, so this is not a ledger failure.
            Ok(Err(error @ StoreError::Pruned { .. })) => {
                tracing::warn!(target: LOG_TARGET,
                    "[channel: {}] Rejecting deliver for {}: {error}", self.id, caller.address);
                return Err(Status::NotFound);
            }
            Ok(Err(error)) => tasks::error_chain(&error),
            Err(failure) => tasks::error_chain(&failure),
        };
        tracing::error!(target: LOG_TARGET,
            "[channel: {}] Error reading block {number} from the ledger: {reason}", self.id);
        Err(Status::ServiceUnavailable)
    }
}

fn log_abort(id: &str, from: SocketAddr) -> Status {
    tracing::warn!(target: LOG_TARGET,
        "[channel: {id}] Aborting deliver for request from {from} because of background error");
    Status::ServiceUnavailable
}

fn is_unavailable(outage: &watch::Receiver<bool>) -> bool {
    *outage.borrow() || outage.has_changed().is_err()
}

/// The metrics of one Deliver request. Dropping the value counts the request as completed.
struct RequestMetrics {
    is_success: bool,
    succeeded: IntCounter,
    failed: IntCounter,
    sent: IntCounter,
}

impl RequestMetrics {
    fn new(metrics: &DeliverMetrics, channel: &str) -> Self {
        const DATA_TYPE: &str = "block";
        const FILTERED: &str = "false";
        let labels = [channel, FILTERED, DATA_TYPE];
        metrics.requests_received.with(labels).inc();
        let completed = |success| {
            let labels = [channel, FILTERED, DATA_TYPE, success];
            metrics.requests_completed.with(labels)
        };
        Self {
            is_success: false,
            succeeded: completed("true"),
            failed: completed("false"),
            sent: metrics.blocks_sent.with(labels),
        }
    }
}

impl Drop for RequestMetrics {
    fn drop(&mut self) {
        if self.is_success {
            self.succeeded.inc();
        } else {
            self.failed.inc();
        }
    }
}
